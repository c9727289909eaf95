"""A job scheduler that tolerates worker crashes. Run `python jobs.py N` for N = 1, 2 and 3."""

import asyncio
import logging
import sys
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from raftkv.replica import NotDone, OutcomeUnknown, Replica, State, Stopped, Table, command

MEMBERS = {"1": "127.0.0.1:17401", "2": "127.0.0.1:17402", "3": "127.0.0.1:17403"}
PERIOD = timedelta(seconds=1)
LEASE = timedelta(seconds=5)


@dataclass
class Job:
    """A job that generates the report for the interval from `first` to `end`."""

    number: int
    first: datetime
    end: datetime
    attempt: int = 0


class Jobs(State):
    latest: Job | None = None
    pending: Table[int, Job]
    leases: Table[int, str]  # job number -> worker; the lease expires if the worker dies
    finished: Table[int, Job]

    @command
    def plan(self) -> None:
        """Add a job if one is due. Retries are safe because each interval starts where the last one ended."""
        last = self.latest or Job(0, self.now, self.now - PERIOD)
        if self.now >= last.end + PERIOD:
            self.pending[last.number + 1] = self.latest = Job(last.number + 1, last.end, self.now)

    @command
    def take(self, worker: str) -> Job | None:
        """Lease the oldest unclaimed job to `worker` and return it. None if there is no such job."""
        for number, job in self.pending.items():
            if number not in self.leases:
                self.leases[number] = worker
                self.leases.expire(number, LEASE)
                job.attempt += 1
                return job
        return None

    @command
    def finish(self, job: Job) -> bool:
        """Mark the job as finished. Return False if its lease expired and another worker took it over."""
        if self.pending.get(job.number) != job:  # also compares the attempt numbers
            return False
        self.finished[job.number] = self.pending.pop(job.number)
        self.finished.expire(job.number, timedelta(hours=1))
        self.leases.pop(job.number, None)
        return True

    def has_work(self) -> bool:
        return any(number not in self.leases for number in self.pending)

    def history(self) -> list[Job]:
        return list(self.finished.values())


async def schedule(jobs: Replica[Jobs], term: int) -> None:
    """Add jobs periodically. `lead` runs this on the leader, and restarts it after transient errors."""
    print(f"scheduling in term {term}")
    while True:
        await jobs.apply(Jobs.plan)
        await asyncio.sleep(PERIOD.total_seconds())


async def work(jobs: Replica[Jobs], worker: str) -> None:
    while True:
        with suppress(NotDone, OutcomeUnknown):  # the job is retried when its lease expires
            if await jobs.read(Jobs.has_work) and (job := await jobs.apply(Jobs.take, worker)):
                print(f"job {job.number}, attempt {job.attempt}: report for {job.first:%X} to {job.end:%X}")
                await asyncio.sleep(1)  # the actual work goes here
                print(f"job {job.number} is {'done' if await jobs.apply(Jobs.finish, job) else 'taken over'}")
        await asyncio.sleep(0.1)


async def main(number: str) -> None:
    jobs = Replica(Jobs, f"jobs-{number}", address=MEMBERS[number], members=[*MEMBERS.values()])
    async with jobs, asyncio.TaskGroup() as tasks:
        print(f"worker {number} is waiting for jobs")
        tasks.create_task(jobs.lead(lambda term: schedule(jobs, term)))
        tasks.create_task(work(jobs, f"worker {number}"))


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in MEMBERS:
        sys.exit("usage: python jobs.py 1|2|3")
    logging.basicConfig(level=logging.ERROR)  # INFO shows connections and elections
    try:
        with suppress(KeyboardInterrupt):  # the leader transfers leadership before exiting
            asyncio.run(main(sys.argv[1]))
    except Stopped as error:  # for example, the port is in use
        sys.exit(str(error))

"""A job scheduler whose workers may die at any time. Start `python jobs.py N` for N = 1, 2 and 3."""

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
    """A report about the time from `first` to `end`."""

    number: int
    first: datetime
    end: datetime
    attempt: int = 0


class Jobs(State):
    newest: Job | None = None
    pending: Table[int, Job]
    leases: Table[int, str]  # the workers of the running jobs; an entry expires if its worker dies
    finished: Table[int, Job]

    @command
    def plan(self) -> None:
        """Add a job if one is due. It begins where the last one ended, so a repeated call does no harm."""
        last = self.newest or Job(0, self.now, self.now - PERIOD)
        if self.now >= last.end + PERIOD:
            self.pending[last.number + 1] = self.newest = Job(last.number + 1, last.end, self.now)

    @command
    def take(self, worker: str) -> Job | None:
        """Lease the oldest job that nobody works on."""
        for number, job in self.pending.items():
            if number not in self.leases:
                self.leases[number] = worker
                self.leases.expire(number, LEASE)
                job.attempt += 1
                return job
        return None

    @command
    def finish(self, job: Job) -> bool:
        """Return False if the worker was too slow, and another one has taken the job."""
        if self.pending.get(job.number) != job:  # this compares the attempts too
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
    """Runs at the leader only. `lead` starts it again after NotDone and OutcomeUnknown."""
    print(f"scheduling in term {term}")
    while True:
        await jobs.apply(Jobs.plan)
        await asyncio.sleep(PERIOD.total_seconds())


async def work(jobs: Replica[Jobs], worker: str) -> None:
    while True:
        with suppress(NotDone, OutcomeUnknown):  # the lease runs out, and the job is taken again
            if await jobs.read(Jobs.has_work) and (job := await jobs.apply(Jobs.take, worker)):
                print(f"job {job.number}, attempt {job.attempt}: report for {job.first:%X} to {job.end:%X}")
                await asyncio.sleep(1)  # the work itself
                print(f"job {job.number} is {'done' if await jobs.apply(Jobs.finish, job) else 'taken over'}")
        await asyncio.sleep(0.1)


async def main(number: str) -> None:
    jobs = Replica(Jobs, f"jobs-{number}", address=MEMBERS[number], members=[*MEMBERS.values()])
    async with jobs, asyncio.TaskGroup() as tasks:
        print(f"worker {number} waits for jobs")
        tasks.create_task(jobs.lead(lambda term: schedule(jobs, term)))
        tasks.create_task(work(jobs, f"worker {number}"))


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in MEMBERS:
        sys.exit("usage: python jobs.py 1|2|3")
    logging.basicConfig(level=logging.ERROR)  # INFO shows connections and elections
    try:
        with suppress(KeyboardInterrupt):  # a leader hands over before it ends
            asyncio.run(main(sys.argv[1]))
    except Stopped as error:  # for example, the port is taken
        sys.exit(str(error))

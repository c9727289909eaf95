"""A bank that tolerates the loss of one of its three replicas. Run `python bank.py N` for N = 1, 2 and 3."""

import asyncio
import logging
import signal
import sys

from raftkv.replica import Refusal, Replica, ReplicaError, State, Stopped, Table, command

MEMBERS = {"1": "127.0.0.1:17101", "2": "127.0.0.1:17102", "3": "127.0.0.1:17103"}
HELP = "commands: deposit OWNER AMOUNT | transfer SOURCE TARGET AMOUNT | balance OWNER | leader"


class Declined(Refusal):
    """The transaction violates the bank's rules."""


class Bank(State):
    cents: Table[str, int]  # a dictionary on disk

    @command  # changes the state
    def deposit(self, owner: str, amount: int) -> int:
        if not 0 < amount <= 1_000_000:
            raise Declined("amount must be between 1 and 1000000")
        self.cents[owner] = self.balance(owner) + amount
        return self.cents[owner]

    @command
    def transfer(self, source: str, target: str, amount: int) -> int:
        if amount > self.balance(source):
            raise Declined(f"{source} has only {self.balance(source)}")
        self.cents[source] = self.balance(source) - amount
        self.deposit(target, amount)  # if this raises, the withdrawal is rolled back
        return self.cents[source]

    def balance(self, owner: str) -> int:  # methods without @command are read-only
        return self.cents.get(owner, 0)


async def handle(bank: Replica[Bank], line: str) -> str:
    match line.split():
        case ["deposit", owner, amount]:
            return f"{owner} has {await bank.apply(Bank.deposit, owner, int(amount))}"
        case ["transfer", source, target, amount]:
            return f"{source} has {await bank.apply(Bank.transfer, source, target, int(amount))}"
        case ["balance", owner]:
            return f"{owner} has {await bank.read(Bank.balance, owner)}"
        case ["leader"]:
            return f"replica {bank.leader} is the leader" if bank.leader else "no leader available"
    return HELP


async def main(number: str) -> None:
    async with Replica(Bank, f"bank-{number}", address=MEMBERS[number], members=[*MEMBERS.values()]) as bank:
        print("waiting for the other replicas")
        await bank.ready()
        print(HELP)
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            try:
                print(await handle(bank, line.decode()))
            except (ReplicaError, ValueError) as error:
                print(f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in MEMBERS:
        sys.exit("usage: python bank.py 1|2|3")
    logging.basicConfig(level=logging.ERROR)  # INFO shows connections and elections
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C kills the process immediately, like a crash
    try:
        asyncio.run(main(sys.argv[1]))
    except Stopped as error:  # for example, the port is in use
        sys.exit(str(error))

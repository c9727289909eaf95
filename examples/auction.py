"""An auction house with live bidding. Run `python auction.py N` for N = 1, 2 and 3."""

import asyncio
import logging
import signal
import sys
from dataclasses import dataclass
from datetime import datetime, timedelta

from raftkv.replica import Refusal, Replica, ReplicaError, State, Stopped, Table, command

MEMBERS = {"1": "127.0.0.1:17201", "2": "127.0.0.1:17202", "3": "127.0.0.1:17203"}
HELP = "commands: offer LOT SECONDS | bid LOT BIDDER PRICE"


class Rejected(Refusal):
    """The offer or bid violates the auction rules."""


@dataclass
class Lot:
    ends: datetime
    price: int = 0
    bidder: str = "nobody"


class House(State):
    lots: Table[str, Lot]

    @command
    def offer(self, name: str, seconds: int) -> None:
        if not 0 < seconds <= 86_400:
            raise Rejected("duration must be between 1 second and 1 day")
        if name in self.lots:
            raise Rejected(f"{name} is already listed")
        self.lots[name] = Lot(ends=self.now + timedelta(seconds=seconds))
        self.lots.expire(name, seconds + 3600)  # the result stays on the board for an hour

    @command
    def bid(self, name: str, bidder: str, price: int) -> None:
        lot = self.lots.get(name)
        if lot is None or self.now >= lot.ends:  # cluster time, not the bidder's clock
            raise Rejected(f"{name} is not open for bidding")
        if price <= lot.price:
            raise Rejected(f"the current bid for {name} is {lot.price}")
        # In-place changes are persisted too.
        lot.price = price
        lot.bidder = bidder

    def board(self) -> list[str]:
        return [
            f"{name} ({'open' if self.now < lot.ends else 'closed'}): {lot.price} by {lot.bidder}"
            for name, lot in self.lots.items()
        ]


async def show_board(house: Replica[House]) -> None:
    """Print the board whenever it changes, for example after a bid on any replica or when a lot closes."""
    async for board in house.watch(House.board):
        print(" | ".join(board) or "no lots listed")


async def handle(house: Replica[House], line: str) -> None:
    match line.split():
        case ["offer", name, seconds]:
            await house.apply(House.offer, name, int(seconds))
        case ["bid", name, bidder, price]:
            await house.apply(House.bid, name, bidder, int(price))
        case _:
            print(HELP)


async def main(number: str) -> None:
    house = Replica(House, f"auction-{number}", address=MEMBERS[number], members=[*MEMBERS.values()])
    async with house, asyncio.TaskGroup() as tasks:
        print(HELP)
        showing = tasks.create_task(show_board(house))
        while line := await asyncio.to_thread(sys.stdin.buffer.readline):
            try:
                await handle(house, line.decode())
            except (ReplicaError, ValueError) as error:
                print(f"{type(error).__name__}: {error}")
        showing.cancel()


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in MEMBERS:
        sys.exit("usage: python auction.py 1|2|3")
    logging.basicConfig(level=logging.ERROR)  # INFO shows connections and elections
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C kills the process immediately, like a crash
    try:
        asyncio.run(main(sys.argv[1]))
    except Stopped as error:  # for example, the port is in use
        sys.exit(str(error))

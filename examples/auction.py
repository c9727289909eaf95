"""An auction house with live bids. Start `python auction.py N` for N = 1, 2 and 3."""

import asyncio
import logging
import signal
import sys
from dataclasses import dataclass
from datetime import datetime, timedelta

from raftkv.replica import Refusal, Replica, ReplicaError, State, Stopped, Table, command

MEMBERS = {"1": "127.0.0.1:17201", "2": "127.0.0.1:17202", "3": "127.0.0.1:17203"}
HELP = "type: offer LOT SECONDS | bid LOT BIDDER PRICE"


class Rejected(Refusal):
    """The rules of the house don't allow it."""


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
            raise Rejected("an auction lasts from a second to a day")
        if name in self.lots:
            raise Rejected(f"{name} was offered already")
        self.lots[name] = Lot(ends=self.now + timedelta(seconds=seconds))
        self.lots.expire(name, seconds + 3600)  # the result stays on the board for an hour

    @command
    def bid(self, name: str, bidder: str, price: int) -> None:
        lot = self.lots.get(name)
        if lot is None or self.now >= lot.ends:  # the cluster's time, not that of the bidder's machine
            raise Rejected(f"{name} is not on offer")
        if price <= lot.price:
            raise Rejected(f"{name} stands at {lot.price}")
        # Changes in place are stored too.
        lot.price = price
        lot.bidder = bidder

    def board(self) -> list[str]:
        return [
            f"{name} ({'open' if self.now < lot.ends else 'closed'}): {lot.price} by {lot.bidder}"
            for name, lot in self.lots.items()
        ]


async def show_board(house: Replica[House]) -> None:
    """Print the board whenever a bid at any replica, or the time, has changed it."""
    async for board in house.watch(House.board):
        print(" | ".join(board) or "nothing is on offer")


async def obey(house: Replica[House], line: str) -> None:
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
                await obey(house, line.decode())
            except (ReplicaError, ValueError) as error:
                print(f"{type(error).__name__}: {error}")
        showing.cancel()


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in MEMBERS:
        sys.exit("usage: python auction.py 1|2|3")
    logging.basicConfig(level=logging.ERROR)  # INFO shows connections and elections
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ctrl-C ends the process at once, as a crash would
    try:
        asyncio.run(main(sys.argv[1]))
    except Stopped as error:  # for example, the port is taken
        sys.exit(str(error))

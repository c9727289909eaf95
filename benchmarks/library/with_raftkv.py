"""Runs a raftkv replica with the default settings and event loop. Arguments: DIRECTORY ADDRESS PEER PEER."""

from __future__ import annotations

import asyncio
import sys
import time

from benchmarks.library.orders import CALLERS_COUNT, VALUE, Order, Stopwatch, answer, next_order
from raftkv.replica import Replica, State, Table, command


class Values(State):
    values: Table[str, bytes]

    @command
    def put(self, key: str, value: bytes) -> None:
        self.values[key] = value

    def get(self, key: str) -> bytes | None:
        return self.values.get(key)


async def _keep_calling(replica: Replica[Values], order: Order, watch: Stopwatch) -> None:
    while True:
        began = time.perf_counter()
        if order.is_read:
            await replica.read(Values.get, watch.random_key())
        else:
            await replica.apply(Values.put, watch.random_key(), VALUE)
        if not watch.note_call(began):
            return


async def _serve(directory: str, *addresses: str) -> None:
    async with Replica(Values, directory, address=addresses[0], members=addresses) as replica:
        await replica.ready()
        while True:
            if (order := await asyncio.to_thread(next_order)) is None:
                answer(replica.leader == replica.id)
                continue
            watch = Stopwatch(order)
            await asyncio.gather(*(_keep_calling(replica, order, watch) for _ in range(CALLERS_COUNT)))
            answer(watch.outcome())


if __name__ == "__main__":
    asyncio.run(_serve(*sys.argv[1:]))

"""A feature flag service built on FastAPI. Run `python web.py N` for N = 1, 2 and 3.

curl -X PUT localhost:17511/flags/dark-mode -H 'Content-Type: application/json' -d '{"enabled": true}'
curl localhost:17512/flags/dark-mode
curl 'localhost:17513/flags?limit=10'
"""

import logging
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated

import uvicorn
from fastapi import FastAPI, Header, HTTPException, Query, Request
from fastapi.responses import JSONResponse

from raftkv.replica import CommandFailed, NotDone, Refusal, Replica, ReplicaError, State, Table, command

MEMBERS = {"1": "127.0.0.1:17501", "2": "127.0.0.1:17502", "3": "127.0.0.1:17503"}
HTTP_PORTS = {"1": 17511, "2": 17512, "3": 17513}
# After a 504 the outcome is unknown, so a retry needs the same Idempotency-Key.
STATUSES = {Refusal: 409, CommandFailed: 500, NotDone: 503, ReplicaError: 504}


@dataclass  # FastAPI validates it, and raftkv stores it
class Flag:
    enabled: bool
    note: str = ""


@dataclass
class Page:
    flags: dict[str, Flag]
    next: str | None  # `after` for the next page


class Flags(State):
    flags: Table[str, Flag]
    revision: int = 0

    @command
    def put(self, name: str, flag: Flag) -> int:
        self.flags[name] = flag
        self.revision += 1
        return self.revision

    def get(self, name: str) -> Flag | None:
        return self.flags.get(name)

    def page(self, after: str | None, limit: int) -> Page:
        entries = self.flags.page(after, limit)
        return Page(dict(entries), entries[-1][0] if len(entries) == limit else None)


def make_app(replica: Replica[Flags]) -> FastAPI:
    @asynccontextmanager
    async def lifespan(_app: FastAPI) -> AsyncIterator[None]:
        async with replica:  # on shutdown, a leader transfers leadership
            yield

    app = FastAPI(lifespan=lifespan)

    @app.exception_handler(ReplicaError)
    async def on_error(_request: Request, error: ReplicaError) -> JSONResponse:
        status = next(status for kind, status in STATUSES.items() if isinstance(error, kind))
        return JSONResponse({"detail": str(error)}, status)

    @app.put("/flags/{name}")
    async def put_flag(
        name: str, flag: Flag, idempotency_key: Annotated[str, Header(max_length=200)] = ""
    ) -> dict[str, int]:
        writer = replica.once(idempotency_key) if idempotency_key else replica
        return {"revision": await writer.apply(Flags.put, name, flag)}

    @app.get("/flags")
    async def list_flags(after: str | None = None, limit: Annotated[int, Query(ge=1, le=1000)] = 100) -> Page:
        return await replica.read(Flags.page, after, limit)  # linearizable

    @app.get("/flags/{name}")
    def get_flag(name: str) -> Flag:  # FastAPI runs a plain `def` on another thread
        flag = replica.read_stale(Flags.get, name)  # works without a quorum
        if flag is None:
            raise HTTPException(404, "no such flag")
        return flag

    @app.get("/status")
    def get_status() -> dict[str, object]:
        return {"id": replica.id, "leader": replica.leader, "is_leader": replica.is_leader}

    return app


if __name__ == "__main__":
    if len(sys.argv) != 2 or (number := sys.argv[1]) not in MEMBERS:
        sys.exit("usage: python web.py 1|2|3")
    logging.basicConfig(level=logging.ERROR)  # INFO shows connections and elections
    flags = Replica(Flags, f"web-{number}", address=MEMBERS[number], members=[*MEMBERS.values()])
    uvicorn.run(make_app(flags), port=HTTP_PORTS[number], access_log=False)

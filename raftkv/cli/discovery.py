"""Chooses the node at which a command begins, if the user has named several."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Final

from raftkv.admin.connection import Address, AdminError, Login, NodeUnavailable, NotPermitted, PasswordRefused
from raftkv.admin.status import ask_node
from raftkv.server.monitoring.report import NodeReport

_ANSWER_SECONDS_MAX: Final = 10.0
#: Once a suitable node has answered, the others get this time.
_STRAGGLER_SECONDS_MAX: Final = 1.0


async def choose_node(
    addresses: Sequence[Address], *, login: Login, needs_one_group: bool = False
) -> Address:
    """Ask all nodes at once. Return the first one that serves, or else the best one that answers.

    Raises AdminError if none answers. With `needs_one_group` it also does if they are of different shards or
    clusters, because the same member id would then mean another node whenever the first one is down.
    """
    # None if the user may not read the report.
    reports: dict[Address, NodeReport | None] = {}
    failures: dict[Address, NodeUnavailable] = {}

    def flaws_of(address: Address) -> tuple[bool, bool]:
        """Return the reasons against a node, with the worst first."""
        report = reports[address]
        if report is None:
            return False, False
        return bool(report.damage), not report.is_current

    async def ask(address: Address) -> None:
        try:
            reports[address] = await ask_node(address, login=login, seconds_max=_ANSWER_SECONDS_MAX)
        except NotPermitted:
            reports[address] = None
        except NodeUnavailable as failure:
            failures[address] = failure
            return
        if not any(flaws_of(address)) and timeout.when() is None:
            timeout.reschedule(asyncio.get_running_loop().time() + _STRAGGLER_SECONDS_MAX)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None) as timeout:
            await asyncio.gather(*map(ask, addresses))
    if not reports:
        reasons = [failures[address] for address in addresses]
        refusal = next((each for each in reasons if isinstance(each, PasswordRefused)), None)
        raise refusal or AdminError("; ".join(map(str, reasons)))
    if needs_one_group and len({each.cluster_id for each in reports.values() if each is not None}) > 1:
        raise AdminError("these nodes belong to different shards or clusters; name only nodes of one")
    return min((address for address in addresses if address in reports), key=flaws_of)

"""Replicates the state of a Python program across machines, with durable writes and linearizable reads.

    class Bank(State):
        cents: Table[str, int]

        @command
        def deposit(self, owner: str, amount: int) -> int:
            self.cents[owner] = self.cents.get(owner, 0) + amount
            return self.cents[owner]

    async with Replica(Bank, "data", address=A, members=[A, B, C]) as bank:
        await bank.apply(Bank.deposit, "ann", 5)

See docs/library/tutorial.md for an introduction. docs/library/api.md is generated from the docstrings of the
names in `__all__`.

To read the code, start with `replica`. `member` runs the engine inside the user's event loop, and `machines`
has the state machines that the engine calls. `state`, `table` and `rows` turn a user's class into rows.
`upgrades` lets two versions of that class coexist. `client` and `rpc` carry calls from other processes.
`testing` and `virtual_time` implement the simulator.
"""

from raftkv.replica.client import Blocking, Client
from raftkv.replica.errors import (
    CommandFailed,
    KeyReused,
    LockLost,
    NotDone,
    OutcomeUnknown,
    Refusal,
    ReplicaError,
    Stopped,
)
from raftkv.replica.locks import Locks, lock
from raftkv.replica.machines import StateMachine
from raftkv.replica.member import LeaderChanged, MemberInfo, MembersChanged
from raftkv.replica.replica import ByteReplica, Replica
from raftkv.replica.state import State, at, command
from raftkv.replica.table import Table

__all__ = [
    "Blocking",
    "ByteReplica",
    "Client",
    "CommandFailed",
    "KeyReused",
    "LeaderChanged",
    "LockLost",
    "Locks",
    "MemberInfo",
    "MembersChanged",
    "NotDone",
    "OutcomeUnknown",
    "Refusal",
    "Replica",
    "ReplicaError",
    "State",
    "StateMachine",
    "Stopped",
    "Table",
    "at",
    "command",
    "lock",
]

"""Replicates the state of a Python program: durable on a majority of its machines, and linearizable.

    class Bank(State):
        cents: Table[str, int]

        @command
        def deposit(self, owner: str, amount: int) -> int:
            self.cents[owner] = self.cents.get(owner, 0) + amount
            return self.cents[owner]

    async with Replica(Bank, "data", address=A, members=[A, B, C]) as bank:
        await bank.apply(Bank.deposit, "ann", 5)

The documentation begins at docs/library/quick-start.md.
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

"""Properties that must hold after every step, one per file.

`state_machine_safety` comes first, because it maintains the ledger of committed entries for the others.
"""

from tests.simulation.raft.properties.acknowledged_writes import AcknowledgedWrites
from tests.simulation.raft.properties.applied_within_log import AppliedWithinLog
from tests.simulation.raft.properties.election_safety import ElectionSafety
from tests.simulation.raft.properties.hard_state import HardStateNeverForgotten
from tests.simulation.raft.properties.leader_append_only import LeaderAppendOnly
from tests.simulation.raft.properties.leader_completeness import LeaderCompleteness
from tests.simulation.raft.properties.linearizable_reads import LinearizableReads
from tests.simulation.raft.properties.log_matching import LogMatching
from tests.simulation.raft.properties.membership_in_force import MembershipInForce
from tests.simulation.raft.properties.property import Ledger, Property, Violation
from tests.simulation.raft.properties.refused_writes import RefusedWrites
from tests.simulation.raft.properties.state_machine_safety import StateMachineSafety

ALL_PROPERTIES: tuple[type[Property], ...] = (
    StateMachineSafety,
    ElectionSafety,
    LeaderAppendOnly,
    LogMatching,
    LeaderCompleteness,
    HardStateNeverForgotten,
    AppliedWithinLog,
    AcknowledgedWrites,
    RefusedWrites,
    LinearizableReads,
    MembershipInForce,
)

__all__ = [
    "ALL_PROPERTIES",
    "AcknowledgedWrites",
    "AppliedWithinLog",
    "ElectionSafety",
    "HardStateNeverForgotten",
    "LeaderAppendOnly",
    "LeaderCompleteness",
    "Ledger",
    "LinearizableReads",
    "LogMatching",
    "MembershipInForce",
    "Property",
    "RefusedWrites",
    "StateMachineSafety",
    "Violation",
]

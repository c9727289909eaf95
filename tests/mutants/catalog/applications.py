"""Bugs that keep histories linearizable, but make applications lose jobs or writes."""

from __future__ import annotations

from raftkv.engine.group.forwarding import ForwardOutbox
from raftkv.engine.group.writes import Writes
from raftkv.raft import election
from raftkv.server.core.budget import MemoryBudget
from raftkv.server.core.clients.blocked_keys import BlockedKeys
from raftkv.server.core.clients.client import Client
from raftkv.server.core.clients.connection import Connection
from raftkv.server.core.clients.router import ClusterTimer
from raftkv.server.core.clients.tasks import Task
from tests.mutants.mutant import Mutant, edited, returning

_ABANDONED = "unit/server/core/clients/test_abandoned_writes.py"
_PIPELINES = "unit/server/core/clients/test_long_pipelines.py"

MUTANTS = (
    Mutant(
        "deposed_leader_forwards_old_writes",
        returning(Connection, "retire", None),
        killed_by=f"{_ABANDONED}::test_a_deposed_leader_resubmits_nothing",
    ),
    Mutant(
        "task_writes_after_its_leader_was_deposed",
        returning(Task, "stop_writing", None),
        killed_by=f"{_ABANDONED}::test_a_command_that_was_still_reading_does_not_write_afterward",
    ),
    Mutant(
        "failed_transfer_counts_as_completed",
        edited(election.become_follower, "state.now_ns < state.leading()", "0 < state.leading()"),
        killed_by=f"{_ABANDONED}::test_a_failed_transfer_does_not_excuse_a_later_election",
    ),
    Mutant(
        "thawing_node_forwards_queued_writes",
        edited(Writes.advance, " or self._is_held()", ""),
        killed_by=f"{_ABANDONED}::test_a_frozen_follower_drops_the_requests_of_closed_clients",
    ),
    Mutant(
        "thawing_node_resumes_forwarded_writes",
        edited(Writes.on_tick, "not self._is_held()", "True"),
        killed_by=f"{_ABANDONED}::test_forwarded_writes_that_the_leader_has_suspended_do_not_resume",
    ),
    Mutant(
        "thawing_node_holds_subscriptions",
        edited(Client._maybe_wait_for_thaw, "_changes_subscriptions(spec) or ", ""),
        killed_by=f"{_ABANDONED}::test_a_subscription_sent_during_a_freeze_gets_the_later_messages",
    ),
    Mutant(
        "stopping_node_hands_out_jobs",
        returning(BlockedKeys, "close", None),
        killed_by="simulation/nodes/test_shutdown.py::test_workers_can_record_every_job_that_they_took",
    ),
    Mutant(
        "ordinary_requests_wait_for_slow_readers",
        returning(MemoryBudget, "_may_lend", False),
        killed_by="unit/server/core/test_budget.py"
        "::test_ordinary_requests_and_replies_do_not_wait_for_slow_subscribers",
    ),
    Mutant(
        "second_leader_change_aborts_a_pipeline",
        edited(ForwardOutbox.take_lost, "batch.set_suspect(False)", "pass"),
        killed_by=f"{_PIPELINES}::test_a_pipeline_survives_several_transfers",
    ),
    Mutant(
        "wait_for_the_queue_counts_as_an_outage",
        edited(ClusterTimer.has_waited_for_leader, "has_answered_within(limit_ms)", "has_answered_within(0)"),
        killed_by=f"{_PIPELINES}::test_waiting_for_the_write_queue_does_not_count_as_waiting_for_a_leader",
    ),
)

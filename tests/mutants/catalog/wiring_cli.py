"""One-line bugs in the safety checks of the command-line tools."""

from raftkv.admin import reconcile
from raftkv.backup import replay
from raftkv.backup.archive import pruning
from raftkv.backup.first_start import _FirstStart
from raftkv.backup.source import Download
from raftkv.cli import deploy, main
from raftkv.cli.offline import recover
from tests.mutants.mutant import Mutant, edited

MUTANTS = [
    Mutant(
        "retention_trusts_a_cluster_clock_that_is_ahead",
        edited(
            pruning.prune, "min(latest.windows[-1].last.time_ms, now_ms)", "latest.windows[-1].last.time_ms"
        ),
        killed_by=(
            "unit/backup/archive/test_safety.py::test_retention_holds_if_the_clock_of_the_cluster_is_ahead"
        ),
    ),
    Mutant(
        "pruning_deletes_the_files_of_a_snapshot_that_was_just_added",
        edited(pruning._delete_unused_parts, "keep_used()\n", "pass\n"),
        killed_by=(
            "unit/backup/archive/test_pruning.py::test_snapshot_added_just_before_the_lock_keeps_its_files"
        ),
    ),
    Mutant(
        "restored_files_are_not_synced",
        edited(replay._fetch_files, "os.fsync(copy.fileno())", "pass"),
        killed_by=("unit/backup/test_restore.py::test_each_step_of_a_restore_is_durable_before_the_next"),
        failure=r"ValueError: .* not in list",
    ),
    # If that cluster fails before the node has joined it, the node may bootstrap an empty one.
    Mutant(
        "first_start_forgets_the_running_cluster",
        edited(_FirstStart.run, "replace(empty, seen_cluster_id=survey.seen_cluster_id)", "empty"),
        killed_by=(
            "unit/backup/test_first_start.py::test_a_running_cluster_is_remembered_instead_of_restored"
        ),
    ),
    Mutant(
        "recover_continues_after_it_was_canceled",
        edited(recover.run_recover, "return 1", "pass"),
        killed_by="unit/cli/offline/test_recover.py::test_a_new_cluster_is_forced_only_after_confirmation",
    ),
    Mutant(
        "member_set_removes_voters_before_their_replacements_vote",
        edited(reconcile.set_members, "if plan.to_add or plan.to_promote:", "if plan.to_add:"),
        killed_by=("unit/admin/test_reconcile.py::test_a_voter_is_removed_only_after_its_replacement_votes"),
    ),
    Mutant(
        "backup_accepts_a_snapshot_of_another_cluster",
        edited(Download.begin, "found_id != state.cluster_id.encode()", "False"),
        killed_by="unit/backup/test_source.py::test_a_snapshot_of_another_cluster_is_rejected",
    ),
    Mutant(
        "files_are_readable_by_other_users",
        edited(main.main, "os.umask(0o077)", "os.umask(0o022)"),
        killed_by="unit/cli/test_main.py::test_new_files_are_private_whatever_the_inherited_umask",
    ),
    Mutant(
        "setup_shortens_the_member_list_of_a_machine",
        edited(deploy._check_arguments, "path.stem not in hosts", "False"),
        killed_by="unit/cli/test_deploy.py::test_a_later_run_must_list_the_earlier_machines",
    ),
]

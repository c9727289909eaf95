"""Bugs that let an empty, copied or restored node enter a cluster when it must wait."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgspec

from raftkv.engine.membership import bootstrap, bootstrap_protocol
from raftkv.engine.membership.admission import Admission
from raftkv.engine.membership.bootstrap_protocol import Enter, Form
from raftkv.engine.storage.directory import DataDir
from tests.mutants.mutant import Mutant, replaced, returning, wrapped

_TESTS = "simulation/test_members.py"
_FAILURE = "AssertionError: .*has entered a cluster"

MUTANTS = (
    Mutant(
        "empty_node_takes_its_listed_id",
        replaced(
            bootstrap_protocol, "_decide_beside_formed", lambda _own, formed: Form(formed[0].cluster_id)
        ),
        killed_by=f"{_TESTS}::test_a_wiped_node_does_not_vote_under_its_old_id",
        failure=_FAILURE,
    ),
    Mutant(
        "dialing_member_is_ignored",
        returning(bootstrap.Survey, "_on_hello", None),
        killed_by=f"{_TESTS}::test_wiped_nodes_with_an_outdated_list_form_no_second_cluster",
        failure=_FAILURE,
    ),
    Mutant(
        "restart_forgets_the_cluster_that_was_heard_of",
        wrapped(
            DataDir,
            "save_identity",
            lambda save, data_dir, identity: save(data_dir, replace(identity, heard_of=b"")),
        ),
        killed_by=f"{_TESTS}::test_wiped_nodes_with_an_outdated_list_form_no_second_cluster",
        failure=_FAILURE,
    ),
    Mutant(
        "member_that_answers_is_replaced",
        returning(Admission, "_is_running", False),
        killed_by=f"{_TESTS}::test_a_second_process_does_not_replace_a_running_member",
        failure=_FAILURE,
    ),
    Mutant(
        "address_is_not_dialed",
        replaced(
            Admission,
            "_probe",
            lambda admission, holder, _nonce: "which runs" if admission._is_running(holder.node_id) else "",
        ),
        killed_by=f"{_TESTS}::test_a_replacement_waits_until_its_name_resolves_to_it",
        failure=_FAILURE,
    ),
    Mutant(
        "answer_from_another_address_counts",
        returning(bootstrap, "_is_from_elsewhere", False),
        killed_by=f"{_TESTS}::test_stale_names_do_not_lead_a_node_into_another_cluster",
        failure=_FAILURE,
    ),
    Mutant(
        "dial_for_another_address_counts",
        wrapped(
            bootstrap.Survey,
            "_on_hello",
            lambda on_hello, node, hello: on_hello(
                node, msgspec.structs.replace(hello, dialed=node._own_address)
            ),
        ),
        killed_by=f"{_TESTS}::test_stale_names_do_not_lead_a_node_into_another_cluster",
        failure=_FAILURE,
    ),
    Mutant(
        "copy_is_taken_for_a_move",
        replaced(bootstrap, "_runs_at_former_address", lambda *_: asyncio.sleep(0, result=False)),
        killed_by=f"{_TESTS}::test_a_copy_of_a_running_member_does_not_start",
        failure=_FAILURE,
    ),
    Mutant(
        "one_of_two_clusters_is_joined",
        replaced(
            bootstrap_protocol, "_decide_beside_formed", lambda _own, formed: Enter(formed[0].cluster_id)
        ),
        killed_by=f"{_TESTS}::test_an_empty_node_waits_while_two_clusters_answer",
        failure=_FAILURE,
    ),
    Mutant(
        "restored_data_is_dropped",
        wrapped(
            bootstrap_protocol,
            "_decide_beside_formed",
            lambda decide, own, formed: decide(replace(own, restored=b""), formed),
        ),
        killed_by=f"{_TESTS}::test_a_restored_directory_joins_no_existing_cluster",
        failure=_FAILURE,
    ),
)

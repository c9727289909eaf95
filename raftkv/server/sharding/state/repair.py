"""Plans and applies `raftkv shard repair`, which lets a shard serve again after it has lost recent writes.

After `raftkv restore` or `raftkv recover`, a shard may believe that it owns slots that have since moved away.
So it serves nothing and talks to no other shard until it is repaired. This module calls such a shard
*restored*, and recognises it by its Raft group's new id, which differs from the id in the stored slot table.
An empty replacement of a lost shard also counts as restored, and so does a shard that has found itself
outdated. All other shards are *running*: they go on serving and moving slots during the repair.

A repair has four steps:

1. `Survey`: read from every shard what it knows about the slot owners and the other shards.
2. `Fence`: every shard commits a shard list with the new group ids. From then on it refuses slot move
   messages from the old groups, so an old group that is still alive can neither give nor take a slot.
3. `Survey` again, because a slot may have moved just before step 2.
4. `Settle`: each restored shard stores the slot owners computed from the surveys, and serves its slots.

`next_steps` plans from the surveys alone. So a repair can be interrupted anywhere, and any step may be
repeated or arrive late. `docs/internals/migration_model.py` has a model of this protocol.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from typing import Final

from msgspec import DecodeError, Struct, json, msgpack
from msgspec.structs import replace

from raftkv.server.core.command_table import CommandSpec
from raftkv.server.core.keyspace.keyspace import Keyspace
from raftkv.server.core.keyspace.ownership import ALL_SLOTS, FIRST_SHARD, SlotRanges, minus, union
from raftkv.server.core.keyspace.slots import SLOT_COUNT
from raftkv.server.core.resp.replies import CommandError, Error, Reply, try_again
from raftkv.server.sharding.state.migration import has_rows, with_list
from raftkv.server.sharding.state.relocation import begin_relocation, read_relocation
from raftkv.server.sharding.state.removal import removed_text
from raftkv.server.sharding.state.shared import SharedCopy, has_functions, make_copy, replace_shared_rows
from raftkv.server.sharding.state.table import (
    Claim,
    ListedShard,
    Replacement,
    ShardList,
    SharedVersion,
    SlotTable,
    claims_in,
    group_id_of,
    newest_claims,
    owned_slots,
    read_table,
    shared_version,
    write_table,
)

#: The id in the table of an empty group that replaces a lost shard. No group has it.
_NO_GROUP: Final = b""


class RepairRefused(Exception):
    """The shards that were found do not form one repairable cluster. The message says what to do."""


class Survey(Struct, frozen=True):
    """One shard's members, slot table and slots, as its leader reports them to `raftkv shard repair`."""

    group: ListedShard
    table: SlotTable
    #: The slots that the shard serves, or has served before its restore.
    owned: SlotRanges
    #: The numbers of the other shards whose reports reach this shard's leader.
    answering: tuple[int, ...] = ()
    shared: SharedVersion | None = None
    is_importing: bool = False

    @property
    def is_restored(self) -> bool:
        return self.table.cluster_id != self.group.cluster_id


class Fence(Struct, tag=True):
    """The step of `raftkv shard repair` that tells a shard the new Raft group ids of the restored shards.

    The shard stores `shard_list`, and from then on refuses messages from the groups that were replaced.
    """

    shard_list: ShardList
    #: True if the addressee must count as restored, even if it is an empty group.
    is_restored: bool


class Settle(Struct, tag=True):
    """The last repair step: tells a restored shard the owners of all slots, and lets it serve again."""

    #: By number: the ids of the groups that were surveyed.
    cluster_ids: dict[int, bytes]
    claims: tuple[Claim, ...]
    #: Replaces the users and cluster settings.
    shared: SharedCopy | None = None


class AskSurvey(Struct, tag=True):
    answering: tuple[int, ...]


class AskShared(Struct, tag=True):
    """Asks a shard for its users and cluster settings during a repair. Answered with a `SharedCopy`."""


RepairStep = AskSurvey | AskShared | Fence | Settle


# -- the decisions ------------------------------------------------------------------------------


def classified(surveys: Sequence[Survey]) -> list[Survey]:
    """Sort the shard states `surveys` by shard number, and mark new, empty groups as needing repair.

    A Raft group that has no shard list, and is in no other shard's list, is taken for the replacement of a
    lost shard. The repair treats it like a shard that was restored from a backup.
    """
    listed = {shard.cluster_id for each in surveys for shard in each.table.shard_list.shards}
    return [
        each
        if each.is_restored or each.group.cluster_id in listed or each.table.shard_list.shards
        else replace(each, table=replace(each.table, cluster_id=_NO_GROUP))
        for each in sorted(surveys, key=lambda each: each.group.number)
    ]


def next_steps(surveys: Sequence[Survey]) -> list[tuple[int, Fence | Settle]]:
    """Plan the next steps of a repair, as (shard number, step) in order. Empty if no shard needs repair.

    `surveys` has the state of every shard, as `classified` returns it. After a step that was not taken, and
    after the last one, the caller must survey the shards again. Raises RepairRefused.
    """
    shard_list = new_list(surveys)
    cluster_ids = _ids_in(shard_list)
    restored = [each.group.number for each in surveys if each.is_restored]
    if not restored:
        return []
    if all(_ids_in(each.table.shard_list) == cluster_ids for each in surveys):
        settle = Settle(cluster_ids, new_claims(surveys))
        return [(number, settle) for number in restored]
    # An empty group that copied the list from shard 1 would look like a running shard, so it comes before
    # that. Shard 1 comes before the other running shards, so that they store no list that it refuses.
    running = [each.group.number for each in surveys if not each.is_restored]
    return [(number, Fence(shard_list, number in restored)) for number in (*restored, *running)]


def known_shards(surveys: Sequence[Survey]) -> ShardList:
    """Work out which shards the cluster has, from the copy of the shard list that each shard stores.

    `surveys` has the state of each shard, sorted by number. Shard 1 maintains the list, so its copy is
    returned unless shard 1 itself needs repair. Otherwise all copies are merged. Where they disagree, an
    intact shard's copy wins over a restored shard's, and then the newer copy wins.
    """
    running = [each.table for each in surveys if not each.is_restored]
    if running and running[0].shard == FIRST_SHARD:
        return running[0].shard_list
    ranked = sorted(surveys, key=lambda each: (not each.is_restored, each.table.shard_list.revision))
    lists = [each.table.shard_list for each in ranked]
    removed = {number for each in lists for number in each.removed}
    by_number = {shard.number: shard for each in lists for shard in each.shards}
    claims = [claim for each in ([table.shard_list for table in running] or lists) for claim in each.claims]
    return ShardList(
        shards=tuple(by_number[number] for number in sorted(by_number.keys() - removed)),
        leaving=tuple(sorted({number for each in lists for number in each.leaving} - removed)),
        removed=tuple(sorted(removed)),
        claims=newest_claims(claims) if claims else (),
    )


def new_list(surveys: Sequence[Survey]) -> ShardList:
    """Build the shard list that a repair installs: it names the Raft groups that gave the `surveys`.

    Its revision is higher than that of any list that these groups have stored.

    Raises RepairRefused if a shard is missing, was removed, or is still served by another group.
    """
    known = known_shards(surveys)
    by_number = {each.group.number: each for each in surveys}
    if removed := by_number.keys() & known.removed:
        raise RepairRefused(f"{removed_text(min(removed))}; stop its nodes, and leave them out")
    if missing := {FIRST_SHARD, *(shard.number for shard in known.shards)} - by_number.keys():
        raise RepairRefused(
            f"shard {min(missing)} is missing, and a repair needs a leader in every shard. Name one of its"
            " nodes as an argument. If it has lost its majority, recover it, restore it, or start it empty"
        )
    for witness in (each for each in surveys if not each.is_restored):
        for listed in witness.table.shard_list.shards:
            found = by_number.get(listed.number)
            if found is None or found.group.cluster_id == listed.cluster_id:
                continue
            if found.table.stop_kind in ("replaced", "duplicate") and listed.number in witness.answering:
                raise RepairRefused(
                    f"another group of nodes serves as shard {listed.number}, and needs no repair. Shut down"
                    " the nodes that you have named for that shard. Their data has any writes that they took"
                )
            if not found.is_restored or listed.number in witness.answering:
                raise RepairRefused(
                    f"shard {witness.group.number} works with another group as shard {listed.number}. To"
                    " replace that group, stop all its nodes. To repair a copy, name only nodes of the copy"
                )
    revision = 1 + max(each.table.shard_list.revision for each in surveys)
    shards = tuple(each.group for each in surveys)
    return replace(known, revision=revision, shards=shards, replaced=_replacements(surveys, revision))


def _replacements(surveys: Sequence[Survey], revision: int) -> tuple[Replacement, ...]:
    """Return the Raft groups that earlier repairs have replaced, and those that this repair replaces.

    `revision` is the revision of the new shard list. The lists inside restored backups are ignored: a backup
    may have been restored as a second cluster, and the groups that it names then still serve the original.
    """
    lists = [each.table.shard_list for each in surveys if not each.is_restored]
    ids = {each.group.number: each.group.cluster_id for each in surveys}
    found = [replacement for each in lists for replacement in each.replaced]
    for shard in (shard for each in lists for shard in each.shards):
        if ids.get(shard.number) not in (None, shard.cluster_id):
            found.append(Replacement(shard.cluster_id, revision))
    return tuple(dict.fromkeys(found))


def new_claims(surveys: Sequence[Survey]) -> tuple[Claim, ...]:
    """Decide the owner and epoch of every slot, for the shards that were restored from backups to store.

    `surveys` has the state of all shards, of which at least one must be restored. The rules are:

    1. If the intact shards say that one of them owns the slot, it stays there. A backup can't override
       that, because it may be from before an earlier restore, and have epochs that no longer count.
    2. Otherwise the record with the highest epoch in any shard decides, if it names a restored shard.
    3. Otherwise the slot's last move was lost. A restored shard gets the slot at a higher epoch,
       preferably one that has the slot's data.
    """
    running = [each.table for each in surveys if not each.is_restored]
    running_numbers = {table.shard for table in running}
    restored = {each.group.number: each for each in surveys if each.is_restored}
    complete = {number: complete_slots(each.table, each.owned) for number, each in restored.items()}
    from_running = [claim for table in running for claim in table.shard_list.claims] + claims_in(running)
    from_backups = [claim for each in restored.values() for claim in each.table.claims]
    from_backups += known_shards(surveys).claims
    arrived, open_epochs = _open_moves(running, restored, from_backups + from_running)
    running_view = _by_slot(from_running + arrived)
    overall_view = _by_slot(from_backups + from_running + arrived)

    claims = []
    for slot, (by_running, by_all) in enumerate(zip(running_view, overall_view, strict=True)):
        if by_running.owner in running_numbers:  # rule 1
            claim = by_running
            if open_epochs.get((slot, claim.owner)) == claim.epoch and not claim.has_arrived:
                # With the move's own epoch, the target would answer "done" although it lacks the rows.
                claim = replace(claim, epoch=claim.epoch - 1)
        elif by_all.owner in restored:  # rule 2
            claim = by_all
        else:  # rule 3
            holders = (number for number, slots in complete.items() if any(a <= slot < b for a, b in slots))
            claim = Claim(0, 0, by_all.epoch + 1, next(holders, min(restored)), True)
        claims.append(replace(claim, first=slot, end=slot + 1))
    return newest_claims(claims)


def _open_moves(
    running: list[SlotTable], restored: Container[int], all_claims: list[Claim]
) -> tuple[list[Claim], dict[tuple[int, int], int]]:
    """For a repair, find the unfinished slot moves that had in fact arrived before their target was restored.

    `running` are the slot tables of the intact shards, whose outgoing moves are examined. `restored` are the
    numbers of the restored shards, and `all_claims` all known records of slot owners.

    Return two things: ownership records for the targets of the arrived moves, and the epochs of all other
    moves by (slot, source shard). One arrived slot proves a whole move, because the target may have passed on
    only some of the slots.
    """
    newest = _by_slot(all_claims)
    arrived = []
    open_epochs = {}
    for outgoing in (table.outgoing for table in running if table.outgoing):
        move = outgoing.move
        slots = [slot for first, end in move.slots for slot in range(first, end)]
        had_arrived = any(newest[slot].rank > (move.epoch, False) for slot in slots)
        if outgoing.is_released and move.target in restored and had_arrived:
            arrived += [Claim(first, end, move.epoch, move.target, True) for first, end in move.slots]
        else:
            open_epochs.update({(slot, move.source): move.epoch for slot in slots})
    return arrived, open_epochs


def shared_source(surveys: Sequence[Survey]) -> int | None:
    """Choose the shard from which restored shards copy the users and cluster settings during a repair.

    Return its number, or None if no shard has them. An intact shard is preferred, so that a restore does not
    bring back a deleted user or an old password. The last choices are a backup from before sharding, whose
    users are the oldest, and a second shard 1 made by mistake, which never had them.
    """
    ranks = [
        (
            not each.is_restored,
            each.table.cluster_id != _NO_GROUP and each.table.stop_kind != "duplicate",
            each.group.number == FIRST_SHARD,
            each.shared.number,
            each.group.number,
        )
        for each in surveys
        if each.shared is not None
    ]
    return max(ranks)[-1] if ranks else None


def slots_of(claims: Iterable[Claim], owner: int) -> SlotRanges:
    return union((claim.first, claim.end) for claim in claims if claim.owner == owner)


def complete_slots(table: SlotTable, owned: SlotRanges) -> SlotRanges:
    """Return the slots whose data a shard has in full: the `owned` ones, and those of its outgoing move."""
    return union(owned, table.outgoing.move.slots if table.outgoing else ())


def slots_by_newest_owner(tables: Sequence[SlotTable]) -> dict[int, SlotRanges]:
    """Return the slots of each shard by number. A slot's highest epoch in `tables` decides its owner.

    The result can include shards whose own slot table is not among `tables`.
    """
    claims = newest_claims(claim for table in tables for claim in (*table.claims, *table.shard_list.claims))
    numbers = {table.shard for table in tables} | {claim.owner for claim in claims}
    return {number: slots_of(claims, number) for number in sorted(numbers)}


def _by_slot(claims: list[Claim]) -> list[Claim]:
    return [claim for claim in newest_claims(claims) for _ in range(claim.first, claim.end)]


def _ids_in(shard_list: ShardList) -> dict[int, bytes]:
    return {shard.number: shard.cluster_id for shard in shard_list.shards}


# -- the steps ----------------------------------------------------------------------------------

_decode_request: Final = msgpack.Decoder(tuple[ListedShard, RepairStep]).decode


def read_step(text: bytes) -> Fence | Settle:
    """Decode the JSON argument of RAFT SHARD REPAIR.

    Raises CommandError if it is malformed, has invalid slot ranges, or lists a shard without nodes.
    """
    try:
        step: Fence | Settle = json.decode(text, type=Fence | Settle)
        msgpack.encode(step)
    except (DecodeError, OverflowError) as error:
        raise CommandError(Error(f"ERR invalid step: {error}")) from None
    claims = step.claims if isinstance(step, Settle) else step.shard_list.claims
    are_in_range = all(0 <= claim.first < claim.end <= SLOT_COUNT and claim.epoch >= 0 for claim in claims)
    if isinstance(step, Settle):
        is_valid = are_in_range and claims == newest_claims(claims)
    else:
        is_valid = are_in_range and all(shard.nodes for shard in step.shard_list.shards)
    if not is_valid:
        raise CommandError(Error("ERR invalid step: it lacks slots or nodes"))
    return step


def repair_command(group: ListedShard, step: RepairStep) -> list[bytes]:
    """Encode a repair `step` as an internal write command for the shard `group`.

    `AskSurvey` and `AskShared` reply with JSON. `Fence` and `Settle` reply with 1, or with 0 if the step is
    outdated.
    """
    return [REPAIR_COMMAND.name, msgpack.encode((group, step))]


def _on_repair(keyspace: Keyspace, args: list[bytes]) -> Reply:
    group, step = _decode_request(args[1])
    table = read_table(keyspace)
    if table is not None:
        owned = owned_slots(keyspace)
        # The shard may have stopped since the step was submitted.
        group = replace(group, cluster_id=table.id_in(group_id_of(group.cluster_id)))
    elif group.number == FIRST_SHARD:
        # Without a table it takes no writes. So any keys are from a backup that is older than `shard init`.
        owned = ALL_SLOTS if keyspace.counts_by_db() else ()
        epoch = 1 if owned else 0  # an empty group has the lowest, so that other claims win
        table = SlotTable(FIRST_SHARD, _NO_GROUP, (Claim(0, SLOT_COUNT, epoch, FIRST_SHARD),))
    else:
        return try_again("the shard has no slot table yet; the log of its leader says why")
    version = shared_version(keyspace, table)
    match step:
        case AskSurvey(answering):
            is_empty = table.shard == FIRST_SHARD and table.cluster_id == _NO_GROUP and not owned
            shared = None if is_empty else version
            return json.encode(Survey(group, table, owned, answering, shared, keyspace.is_importing))
        case AskShared() if version is not None:
            return json.encode(make_copy(keyspace, version, is_first=True))
        case Fence() if _ids_in(step.shard_list).get(table.shard) == group.cluster_id:
            return int(fence(keyspace, table, owned, step))
        case Settle() if step.cluster_ids.get(table.shard) == group.cluster_id:
            return 1 if table.cluster_id == group.cluster_id else settle(keyspace, table, step)
    return Error("ERR the step is for another group of nodes; run the repair again")


#: The internal write command that runs a `RepairStep`. Clients can't send it.
REPAIR_COMMAND: Final = CommandSpec(
    name=b"\x00repair", arity=2, flags=frozenset({"write"}), handler=_on_repair
)


def fence(keyspace: Keyspace, table: SlotTable, owned: SlotRanges, step: Fence) -> bool:
    """Store the shard list of a repair, so that this shard refuses messages of replaced Raft groups.

    Nothing changes if the stored list is at least as new. Return True if the shard now has the list of
    `step`.
    """
    if step.shard_list.revision <= table.shard_list.revision:
        return step.shard_list == table.shard_list
    if read_table(keyspace) is None:
        begin_relocation(keyspace)
    if step.is_restored and not table.shard_list.shards:
        table = replace(table, cluster_id=_NO_GROUP)
    if table.cluster_id != _ids_in(step.shard_list)[table.shard]:
        table = replace(table, incoming=None)  # so that the purge deletes the incomplete copy
    write_table(keyspace, with_list(table, step.shard_list), owned)
    return True


def settle(keyspace: Keyspace, table: SlotTable, step: Settle) -> Reply:
    """End the repair of a restored shard: store the slot owners of `step`, and serve its slots again.

    Return 1, or 0 if the step is outdated, or TRYAGAIN while the shard is cleaning up. The rows of slots that
    now belong to other shards are purged later.
    """
    if step.cluster_ids != _ids_in(table.shard_list):  # another shard was restored since the surveys
        return 0
    if read_relocation(keyspace) is not None:  # the purge would delete the pages of renamed collections
        return try_again("it completes the work of `raftkv shard init`")
    owned = slots_of(step.claims, table.shard)
    if has_rows(keyspace, minus(owned, complete_slots(table, owned_slots(keyspace)))):
        return try_again("it deletes incomplete copies of its lost slots")
    if step.shared is not None:
        is_empty = table.cluster_id == _NO_GROUP and not owned_slots(keyspace)
        is_new = table.stop_kind == "duplicate" and not has_functions(keyspace)
        replace_shared_rows(keyspace, step.shared, with_functions=is_empty or is_new)
        if table.shard == FIRST_SHARD:
            keyspace.continue_after(step.shared.version.number)  # its next change must count as newer
        else:
            table = replace(table, copied=step.shared.version)
    cluster_id = step.cluster_ids[table.shard]
    table = replace(table, cluster_id=cluster_id, claims=step.claims, outgoing=None, incoming=None, ended=())
    write_table(keyspace, replace(table, stop=None), owned)
    return 1

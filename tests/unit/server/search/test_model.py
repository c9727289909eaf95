"""Queries agree with a brute-force model, whatever the state of the index."""

import re
import tarfile
from pathlib import Path
from random import Random
from typing import Any

import pytest

from raftkv.engine.storage.state.closed import closed_state
from raftkv.server.core.command_table import Sliced
from raftkv.server.core.resp.replies import OK, Simple
from raftkv.server.search import candidates, indexer, outdated, pieces, reader, stems
from tests.support.effort import by_effort, seeds
from tests.support.keyspace.executor import check_rows, transaction
from tests.support.keyspace.memory_rows import MemoryRows
from tests.support.workloads.search_model import (
    SCHEMAS,
    Fields,
    RandomQuery,
    RandomStringQuery,
    hash_fields,
    json_fields,
    random_write,
    request,
)
from tests.unit.server.search.indexed import Indexed, finished

#: A data directory that 0.2.0 wrote. It has the index `state:index` of the hashes `state:doc:*`.
RECORDED = Path(__file__).parents[3] / "smoke/formats/576cd150/server.tar.gz"


def model_of(replica: Indexed, prefix: str) -> dict[bytes, Fields]:
    model = {}
    for key in replica.call("KEYS", f"{prefix}:*"):
        kind = replica.call("TYPE", key)
        fields = None
        if prefix == "h" and kind == Simple("hash"):
            pairs = replica.call("HGETALL", key)
            items: Any = None if isinstance(pairs, dict) else pairs.items
            fields = hash_fields(pairs if items is None else dict(zip(items[::2], items[1::2], strict=True)))
        elif prefix == "j" and kind == Simple("ReJSON-RL"):
            fields = json_fields(replica.call("JSON.GET", key))
        if fields is not None:
            model[key] = fields
    return model


@pytest.mark.parametrize("has_low_limits", [False, True])
@pytest.mark.parametrize("seed", seeds(6))
def test_queries_agree_with_the_model(
    seed: int, has_low_limits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With low limits, keys are stale, backfills are slow, and queries pause while the data changes."""
    if has_low_limits:
        monkeypatch.setattr(indexer, "EAGER_BYTES_MAX", 100)
        monkeypatch.setattr(indexer, "_STEP_KEYS_MAX", 7)
        monkeypatch.setattr(pieces, "TERMS_COUNT", 2)
        monkeypatch.setattr(stems, "_STEP_COUNT", 3)
        monkeypatch.setattr(candidates, "POSTINGS_MAX", 25)
        monkeypatch.setattr(outdated, "_FEW_COUNT", 0)
        monkeypatch.setattr(outdated, "_RUN_COUNT_MIN", 1)
        monkeypatch.setattr(reader, "_STEP_US", 10)
        monkeypatch.setattr(reader, "_BATCH_BYTES_MAX", 200)
    if seed % 2:
        monkeypatch.setattr(candidates, "_FEW_COUNT", 0)
    random = Random(seed)
    # Every third index begins with the rows of 0.2.0, and is upgraded midway.
    is_old = seed % 3 == 0
    schemas = [f"{name} {schema}" for name, schema in SCHEMAS.items()]
    if seed % 3 == 1:  # the postings sort the numbers
        schemas = [schema.replace(" SORTABLE", "") for schema in schemas]
    sorts_strings = seed % 6 in (0, 2, 5)
    if sorts_strings:
        schemas = [re.sub(r"(t TAG|x TEXT)", r"\1 SORTABLE", schema) for schema in schemas]
    replica = Indexed(*schemas, is_upgraded=not is_old)
    paused: list[tuple[RandomQuery | RandomStringQuery, Sliced, dict[bytes, Fields]]] = []
    paused_count = 0
    for round_number in range(by_effort(quick=25, ci=60)):
        if is_old and round_number == 12:
            replica.upgrade()
        replica.time_ms += random.randrange(20)
        writes = [random_write(random, 30) for _ in range(random.randint(1, 16))]
        name = random.choice("hj")
        inner = RandomQuery(random, name)
        if random.random() < 0.1:
            writes.insert(
                len(writes) // 2, request("FT.ALTER", name, "SCHEMA", "ADD", f"f{round_number}", "TAG")
            )
        if random.random() < 0.4:  # the first query makes the indexes catch up midway
            writes.insert(random.randrange(len(writes)), inner.request)
            (replies,) = replica.apply(transaction(*writes, inner.request), time_ms=replica.time_ms)
            assert isinstance(replies, list)
            inner.check(replies[-1].resp2, model_of(replica, name))
        else:
            replica.apply(*writes, time_ms=replica.time_ms)
        if random.random() < 0.4:
            replica.apply(time_ms=replica.time_ms)
        for query, sliced, old_model in paused:
            query.check(sliced.run(), old_model)
        paused_count += len(paused)
        paused.clear()
        model = model_of(replica, name)
        folds_case = sorts_strings and name == "h"
        string_queries = [RandomStringQuery(random, name, folds_case=folds_case) for _ in range(3)]
        for query in [*[RandomQuery(random, name) for _ in range(8)], *string_queries]:
            reply = replica.begin(query.request)
            if isinstance(reply, Sliced) and random.random() < 0.5:
                paused.append((query, reply, model))
            else:
                query.check(finished(reply), model)
        if round_number % 5 == 0:
            check_rows(replica)
    assert paused_count or not has_low_limits
    replica.time_ms += 100
    replica.clean_up()
    check_rows(replica)
    for name in SCHEMAS:
        assert replica.call("FT.INFO", name)[b"num_docs"] == len(model_of(replica, name)) > 0
        assert replica.call("FT.DROPINDEX", name) is OK
    check_rows(replica)


def recorded_replica(directory: Path) -> Indexed:
    """Return a replica with the rows in `RECORDED`, at the cluster version of 0.2.0."""
    with tarfile.open(RECORDED) as archive:
        members = [each for each in archive if each.name.startswith("./node/state")]
        archive.extractall(directory, members)
    store = MemoryRows()
    with closed_state(directory / "node/state") as state:
        store.write(dict(state.scan(b"", None)), [], state.applied())
    replica = Indexed(store=store, is_upgraded=False)
    replica.time_ms = store.applied.log_time_ms
    return replica


def check_recorded_index(replica: Indexed, random: Random) -> None:
    """The recorded schema separates tags by `|`, and lacks the model's vectors and INDEXMISSING."""
    model = {}
    for key in replica.call("KEYS", "state:doc:*"):
        if replica.call("TYPE", key) == Simple("hash"):
            values = {name: replica.call("HGET", key, name) for name in (b"t", b"n", b"x", b"y", b"padding")}
            stored = {name: value.replace(b"|", b",") for name, value in values.items() if value is not None}
            if (fields := hash_fields(stored)) is not None:
                model[key] = fields
    for _ in range(10):
        query = RandomQuery(random, "state:index")
        if not any(part in b" ".join(query.request) for part in (b"@v", b"ismissing", b"FT.AGGREGATE")):
            query.check(replica.call(*query.request), model)


@pytest.mark.slow
@pytest.mark.parametrize("upgrade_round", [0, 10])
@pytest.mark.parametrize("seed", seeds(1))
def test_index_of_the_last_release_agrees_with_the_model(
    seed: int, upgrade_round: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(indexer, "_STEP_KEYS_MAX", 1)
    random = Random(seed)
    replica = recorded_replica(tmp_path)
    assert replica.keys("dog", "SORTBY", "n", index="state:index") == ["state:doc:2", "state:doc:1"]
    for round_number in range(20):
        check_recorded_index(replica, random)
        if round_number == upgrade_round:
            replica.upgrade()
        replica.time_ms += random.randrange(20)
        writes = [
            [word.replace(b"h:", b"state:doc:", 1) if word.startswith(b"h:") else word for word in write]
            for write in [random_write(random, 12) for _ in range(6)]
        ]
        for write in writes:
            if write[0] == b"HSET":  # a field outside the index takes the model's vector
                write[2::2] = [b"padding" if name == b"v" else name for name in write[2::2]]
                write[3::2] = [value.replace(b",", b"|") for value in write[3::2]]
        replica.apply(*writes, time_ms=replica.time_ms)
        replica.apply(time_ms=replica.time_ms)
    replica.clean_up()
    check_recorded_index(replica, random)
    check_rows(replica)

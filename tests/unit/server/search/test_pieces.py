"""A long text is indexed and removed in several log entries."""

from random import Random
from typing import Any

import pytest

from raftkv.server.core.command_table import Sliced
from raftkv.server.search import documents, indexer, pieces, stems
from tests.support.keyspace.executor import check_rows
from tests.support.workloads.search_model import request
from tests.unit.server.search.indexed import Indexed

SCHEMA = "i SCHEMA x TEXT y TEXT WEIGHT 2 SORTABLE t TAG"
TEXT = " ".join(f"w{number:02}" for number in range(50))
STEMMED = " ".join(f"jump{number}a{ending}" for number in range(25) for ending in ("ing", "ed"))


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pieces, "TERMS_COUNT", 10)


@pytest.fixture
def small_steps(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Make the analysis and comparison of texts take steps too. Return the sizes of the stemmer's inputs."""
    monkeypatch.setattr(pieces, "_STEP_WORDS_COUNT", 60)
    monkeypatch.setattr(stems, "_STEP_COUNT", 10)
    stemmed: list[int] = []
    stems_of = stems.stems_of

    def counted(words: list[bytes]) -> Any:
        stemmed.append(len(words))
        return stems_of(words)

    monkeypatch.setattr(stems, "stems_of", counted)
    monkeypatch.setattr(documents, "stems_of", counted)
    return stemmed


def postings_per_entry(replica: Indexed, *words: object) -> list[int]:
    """Run a write and the cleanup after it. Return the number of postings that each entry changes."""
    counts: list[int] = []
    while not counts or replica.executor.needs_cleanup(replica.time_ms):
        replica.propose(*([] if counts else [request(*words)]), time_ms=replica.time_ms)
        counts.append(sum(b"p\xff\xfe" in row_key for row_key in replica.proposed[-1][1].changes.puts))
        replica.commit()
        assert replica.stale_count <= 1
        check_rows(replica)
    return [count for count in counts if count]


@pytest.mark.parametrize("is_upgraded", [False, True])
@pytest.mark.parametrize("removal", ["DEL k", "HDEL k x", "SET k string", "PEXPIRE k 1"])
def test_no_entry_has_all_postings_of_a_long_text(removal: str, is_upgraded: bool) -> None:
    replica = Indexed(SCHEMA, is_upgraded=is_upgraded)
    assert postings_per_entry(replica, "HSET", "k", "x", TEXT, "t", "tag") == [10] * 5
    assert postings_per_entry(replica, "HSET", "k", "x", TEXT + " more") == [1]
    assert replica.keys('"w48 w49 more"') == ["k"]
    if removal.startswith("PEXPIRE"):
        replica.call(*removal.split())
        replica.time_ms += 10
        removal = "DEL other"
    assert postings_per_entry(replica, *removal.split()) == [10] * 5 + [1]
    assert (replica.keys("w49"), replica.stale_count) == ([], 0)


def test_queries_are_right_between_pieces_and_under_a_new_leader() -> None:
    replica = Indexed(SCHEMA)
    replica.call("HSET", "k", "x", TEXT)
    for _ in range(4):
        assert replica.stale_count == 1
        assert replica.keys('w00 "w48 w49"') == ["k"]
        replica.executor.reload()
        replica.apply()
    assert replica.stale_count == 0
    assert replica.keys('w00 "w48 w49"') == ["k"]


def test_text_that_returns_during_its_removal_is_indexed_whole() -> None:
    replica = Indexed(SCHEMA)
    postings_per_entry(replica, "HSET", "k", "x", TEXT)
    replica.call("DEL", "k")
    replica.executor.reload()
    postings_per_entry(replica, "HSET", "k", "x", TEXT)
    assert replica.keys("w00") == ["k"]


def test_writes_cannot_outrun_the_pieces() -> None:
    replica = Indexed(SCHEMA)
    replica.apply(*[request("HSET", number, "x", TEXT) for number in range(6)])
    assert replica.stale_count == indexer._STALE_COUNT_MAX
    assert len(replica.keys("w49")) == 6


def test_text_is_stemmed_once_and_in_steps(small_steps: list[int]) -> None:
    replica = Indexed(SCHEMA, "j SCHEMA x TEXT")
    replica.call("HSET", "k", "x", STEMMED)
    replica.clean_up()
    assert (max(small_steps), sum(small_steps)) == (10, 50)
    assert replica.keys("jump7a") == replica.keys("jump7a", index="j") == ["k"]


def test_query_stems_a_stale_text_in_steps(small_steps: list[int]) -> None:
    replica = Indexed(SCHEMA)
    replica.call("HSET", "k", "x", STEMMED)
    assert replica.call("FT.INFO", "i")[b"num_docs"] == replica.stale_count == 1
    sliced = replica.begin(request("FT.SEARCH", "i", "jump7a", "NOCONTENT"))
    assert isinstance(sliced, Sliced)
    assert sliced.run() == [1, b"k"]
    assert max(small_steps) == 10


def test_edit_computes_only_the_postings_of_changed_words(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Indexed(SCHEMA)
    postings_per_entry(replica, "HSET", "k", "x", TEXT)
    counts = []

    def counted(*args: Any, **options: Any) -> Any:
        counts.append(len(postings := documents.postings_of(*args, **options)))
        return postings

    monkeypatch.setattr(indexer, "postings_of", counted)
    assert postings_per_entry(replica, "HSET", "k", "x", f"{TEXT} w07 new") == [2]
    assert counts == [1, 2]


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("job", ["backfill", "upgrade"])
def test_background_job_takes_one_long_text_at_a_time(job: str) -> None:
    replica = Indexed(is_upgraded=job == "backfill")
    replica.apply(*[request("HSET", key, "x", STEMMED) for key in "ab"])
    counts = postings_per_entry(replica, "FT.CREATE", *SCHEMA.split())
    if job == "upgrade":
        replica.upgrade()
        counts = postings_per_entry(replica, "DEL", "other")
    assert max(counts) == 10
    assert sorted(replica.keys("jump24a")) == ["a", "b"]


@pytest.mark.usefixtures("small_steps")
def test_other_writes_do_not_restart_the_steps() -> None:
    replica = Indexed(SCHEMA)
    replica.call("HSET", "k", "x", STEMMED)
    for count in range(40):
        replica.call("HSET", "other", "x", "word " * (11 + count % 2))
        replica.call("HINCRBY", "k", "t", 1)
        replica.apply()
    assert replica.stale_count == 0


@pytest.mark.slow
@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("seed", range(3))
def test_any_change_may_interrupt_the_pieces(seed: int) -> None:
    random = Random(seed)
    words = [
        *TEXT.split(),
        *STEMMED.split()[:20],
        "run",
        "runs",
        "running",
        *["long" * 32 + tail for tail in ("", "a", "b")],
    ]
    replica = Indexed(SCHEMA, "j SCHEMA y TEXT NOSTEM INDEXEMPTY", is_upgraded=seed > 0)
    for round_number in range(60):
        if round_number == 30 and not seed:
            replica.upgrade()
        key = random.choice("ab")
        field = random.choice("xyt")
        text = " ".join(random.choices(words, k=random.choice((0, 3, 30, 60))))
        writes = [("HSET", key, field, text), ("HDEL", key, field), ("DEL", key)]
        replica.call(*random.choices(writes, [5, 1, 1])[0])
        for _ in range(random.choice((0, 1, 9))):
            replica.apply()
        check_rows(replica)
    replica.clean_up()
    assert replica.stale_count == 0
    check_rows(replica)


def test_pieces_share_one_division(monkeypatch: pytest.MonkeyPatch) -> None:
    replica = Indexed(SCHEMA, "j SCHEMA x TEXT")
    divided = []
    divide = pieces._divide

    def counted(*args: Any) -> Any:
        divided.append(args)
        return divide(*args)

    monkeypatch.setattr(pieces, "_divide", counted)
    assert sum(postings_per_entry(replica, "HSET", "k", "x", TEXT)) == 100
    assert len(divided) == 2 * 2  # the write does the first piece, and cleanup entries the rest


@pytest.mark.usefixtures("small_steps")
@pytest.mark.parametrize("edit", ["append", "replace"])
@pytest.mark.parametrize("job", ["removal", pytest.param("backfill", marks=pytest.mark.slow)])
def test_text_that_keeps_changing_holds_up_no_other_key(edit: str, job: str) -> None:
    replica = Indexed("i PREFIX 1 busy SCHEMA x TEXT")
    other: tuple[object, ...] = ("FT.CREATE", "j", "PREFIX", 1, "other", "SCHEMA", "x", "TEXT")
    replica.apply(*[request("HSET", f"other{number}", "x", TEXT) for number in range(2)])
    if job == "removal":
        replica.call(*other)
        replica.clean_up()
        other = ("DEL", "other0", "other1")
    for count in range(50):
        text = STEMMED + " more" * count if edit == "append" else STEMMED.replace("jump", f"run{count}x")
        replica.call("HSET", "busy", "x", text)
        if count == 2:
            replica.call(*other)
        replica.apply()
    info = replica.call("FT.INFO", "j")
    assert (replica.stale_count, info[b"num_docs"]) == (1, 0 if job == "removal" else 2)
    assert replica.keys(text.split()[-1]) == ["busy"]
    replica.clean_up()
    check_rows(replica)

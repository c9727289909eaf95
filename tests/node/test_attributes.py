"""CPython 3.11 reads the attributes of an object more slowly if it has 30 or more, and no `__slots__`."""

from __future__ import annotations

import gc

from tests.driven.cluster import single_node


def test_the_parts_of_a_node_have_fewer_than_30_attributes() -> None:
    client = single_node().connect()
    client.ask("SET key value")
    ours = [each for each in gc.get_objects() if str(type(each).__module__).startswith("raftkv.")]
    counts = {type(each).__name__: len(getattr(each, "__dict__", ())) for each in ours}
    assert "Group" in counts
    assert [name for name, count in counts.items() if count >= 30] == []

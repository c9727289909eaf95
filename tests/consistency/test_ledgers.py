"""The checks of the bank and the queues accept what is allowed, and reject everything else."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.consistency.figures import ANSWERED, REFUSED, UNCERTAIN
from tests.consistency.ledgers import ABORTED, BankLedger, QueueLedger, sum_complaints


def test_half_a_transfer_is_found() -> None:
    assert sum_complaints([b"-5", None, b"5"]) == []
    assert sum_complaints([b"-5", None]) == ["the balances add up to -5 instead of 0: [b'-5', None]"]


def test_lost_and_repeated_transfers_are_found() -> None:
    bank = BankLedger(Counter({("WATCH", each): 2 for each in (ANSWERED, UNCERTAIN, REFUSED, ABORTED)}))
    assert [count for count in range(9) if not bank.complaints("WATCH", count)] == [2, 3, 4]


@pytest.mark.parametrize(
    ("popped", "left", "uncertain_count", "complaints"),
    [
        (b"a", b"b", 0, []),
        (b"a maybe", b"b", 0, []),
        (b"a", b"", 1, []),
        (b"a maybe", b"", 0, ["1 elements were lost by 0 uncertain pops: [b'b']"]),
        (b"", b"", 1, ["2 elements were lost by 1 uncertain pops: [b'a', b'b']"]),
        (b"a a", b"b", 1, ["1 elements were found twice: [b'a']"]),
        (b"a b", b"b", 1, ["1 elements were found twice: [b'b']"]),
        (b"a refused", b"b other", 1, ["2 elements were never pushed: [b'refused', b'other']"]),
    ],
)
def test_only_an_uncertain_pop_excuses_an_element(
    popped: bytes, left: bytes, uncertain_count: int, complaints: list[str]
) -> None:
    pushes = {b"a": ANSWERED, b"b": ANSWERED, b"maybe": UNCERTAIN, b"refused": REFUSED}
    assert QueueLedger(pushes, popped.split(), uncertain_count).complaints(left.split()) == complaints

"""Records how Redis answers seeded random requests, so that `make test` can replay them without Redis.

Run it with `make record-replies`. Each request starts from the data set of its case in `recorded_cases`, so
the lines of the recording are independent of each other:

    # lists ~3c9a0b71                                   the case, and a checksum of its definition
    2 LREM a 1 9  ->  :1  ->  a ~5f0e1c22               RESP version, request, reply, changed keys
    3 LLEN a  ->  :24
    2 MOVE c 1  ->  :1  ->  c deleted, c@1 ~09b1d6e4    `c@1` is the key in database 1

Each value in a reply starts with its RESP type, so null is `$None` in RESP2 and `_""` in RESP3. `~` precedes
the checksum of a long reply, or of a key's value and expiry times.
"""

import re
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import cache, partial
from itertools import cycle
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple
from zlib import crc32

from raftkv.server.core.command_table import WRITE
from raftkv.server.core.resp.parser import split_inline
from raftkv.server.core.resp.replies import CommandError
from tests.support.differential.cases import quoted
from tests.support.differential.collection_replies import (
    OWN_STREAM_FIELDS,
    RANDOM,
    UNORDERED,
    comparable,
    comparable_stream,
)
from tests.support.differential.later_releases import UNUSED_PRODUCERS
from tests.support.differential.real_redis import TABLE
from tests.support.differential.recorded_cases import CASES, Case
from tests.support.differential.replies import Reply, ReplyReader
from tests.support.keyspace.contents import content
from tests.support.processes.programs import running_redis
from tests.support.wire import Wire, replies_in

RECORDING: Final = Path(__file__).with_name("recording.txt")
ARROW: Final = "  ->  "

#: Runs a request in a database, and returns the encoded reply.
Ask = Callable[[list[bytes], int], bytes]

_DRAWS_MAX: Final = 150
_REQUEST_BYTES_MAX: Final = 130
_REPLY_BYTES_MAX: Final = 36
#: Templates with a random result are skipped. The cases have variants that select all or the only element.
_RANDOM_TEMPLATE: Final = re.compile(r"(SPOP|.RAND\w+) key( \[?(rank|count)|$)")
#: A request with one of these words has an unordered reply that `comparable` does not sort.
_SHUFFLED: Final = frozenset({*RANDOM, b"SPOP", b"KEYS", b"SCAN", b"NOVALUES"})
_EMPTY_REPLY: Final = re.compile(
    r"""( [][*%~$_:\ ]   # RESP types and brackets
        | None | "" | 0
        | none           # TYPE of a missing key
        | -1 | -2        # no TTL, no key
        )*""",
    re.VERBOSE,
)


class Line(NamedTuple):
    protocol: int
    args: list[bytes]
    request: str
    outcome: str


@cache
def recorded() -> dict[str, list[Line]]:
    """Return the lines of the recording, by the title of their case."""
    cases = {}
    for line in RECORDING.read_text().splitlines():
        if line.startswith("#"):
            lines = cases[line] = []
        else:
            request, _, outcome = line[2:].partition(ARROW)
            lines.append(Line(int(line[0]), split_inline(request.encode()), request, outcome))
    return cases


def requests_in(lines: str) -> list[list[bytes]]:
    """Parse requests that are separated by semicolons."""
    return [split_inline(line.encode()) or [] for line in lines.split(";")]


def reply_text(args: list[bytes], raw: bytes) -> str:
    """Return a reply as text, without what depends on the clock or on the order of a hash table."""
    name = args[0]
    (reply,) = ReplyReader().feed(raw)
    if name.startswith(b"X"):
        # raftkv leaves out these fields until they are used. The case "producers" reads them without FULL.
        unused = (*UNUSED_PRODUCERS, b"nacked-count") if b"FULL" in args else ()
        return _text_of(comparable_stream(name, reply, OWN_STREAM_FIELDS + unused))
    if not _SHUFFLED.isdisjoint(args):
        return _text_of(_sorted(reply))
    # With the name of a sorted set command, `comparable` would hide how its scores are formatted.
    text = _text_of(comparable(name if name in UNORDERED else b"", reply, keeps_order=False))
    return re.sub(r"\d{4,}", lambda ttl: f"{int(ttl[0]):.3g}", text) if name.endswith(b"TTL") else text


def _sorted(reply: Reply) -> object:
    return reply.mark, reply.text if reply.items is None else sorted(map(_sorted, reply.items), key=str)


def _text_of(value: Any) -> str:
    match value:
        case str(mark), list(items):
            return f"{mark}[{' '.join(map(_text_of, items))}]"
        case str(mark), item:
            return mark + _text_of(item)
        case tuple():
            return " ".join(map(_text_of, value))
    return quoted(value) if isinstance(value, bytes) else str(value)


def state_of(
    ask: Ask, case: Case, before: Mapping[str, str] = {}, args: Sequence[bytes] = ()
) -> dict[str, str]:
    """Return the content of each key of the first two databases, as text.

    To save time, the keys in `before`, an earlier result, are only read again if `args` names them.
    """
    state = {}
    for db in (0, 1):
        for key in replies_in(ask([b"KEYS", b"*"], db))[0]:
            name = f"{quoted(key)}@{db}" if db else quoted(key)
            is_untouched = name in before and key not in args
            state[name] = before[name] if is_untouched else _key_text(ask, case, db, key)
    return state


def _key_text(ask: Ask, case: Case, db: int, key: bytes) -> str:
    value = content(lambda *args: replies_in(ask(list(args), db))[0], key)
    if isinstance(value, dict):  # a hash
        value = sorted(value.items())
    elif isinstance(
        value, tuple
    ):  # a sorted set; the last digits of GEO distances depend on the math library
        members, scores = value
        value = members, [int(score) if score.is_integer() else f"{score:.10g}" for score in scores]
    reads = requests_in(case.extra_reads.replace("KEY", quoted(key)))
    return " ".join([repr(value), *(reply_text(read, ask(read, db)) for read in reads)])


def outcome_of(reply: str, before: dict[str, str], after: dict[str, str]) -> str:
    """Return the part of a line that follows the request."""
    if len(reply) > _REPLY_BYTES_MAX:
        reply = f"{reply[: _REPLY_BYTES_MAX - 10]} {_checksum(reply)}"
    changes = [
        f"{key} {_checksum(after[key]) if key in after else 'deleted'}"
        for key in sorted(before | after)
        if before.get(key) != after.get(key)
    ]
    return reply + ARROW + ", ".join(changes) if changes else reply


def title_of(name: str) -> str:
    """Return the line that starts a case. It changes when the case has to be recorded again."""
    case = CASES[name]
    definition = f"{case.program} {case.data} {case.templates} {case.extra_reads}"
    return f"# {name} {_checksum(' '.join(definition.split()))}"


def _checksum(text: str) -> str:
    return f"~{crc32(text.encode()):08x}"


def is_success(args: list[bytes], outcome: str) -> bool:
    """True if a write changed data, or a read returned more than an error, nulls, zeros and empty arrays."""
    if TABLE.resolve(args).route is WRITE:
        return ARROW in outcome
    is_error = outcome.startswith("-")
    return not is_error and not _EMPTY_REPLY.fullmatch(outcome)


# -- recording ----------------------------------------------------------------------------------


def _ask_redis(redis: Wire, args: list[bytes], db: int) -> bytes:
    """Run a request in a transaction, where it cannot block."""
    redis.send(("SELECT", db), ("MULTI",), tuple(args))
    replies = [redis.receive() for _ in range(3)]
    assert replies == [b"OK", b"OK", b"QUEUED"], f"the reference server rejects {args}: {replies[-1]}"
    return redis.raw_reply("EXEC").removeprefix(b"*1\r\n")


def _templates_of(case: Case) -> Iterator[str]:
    """Yield the templates of a case, with one command in each."""
    for template in dict.fromkeys(map(str.strip, case.templates.split(";"))):
        if not _RANDOM_TEMPLATE.match(template):
            names, _, rest = template.partition(" ")
            yield from (f"{name} {rest}" for name in names.split("|"))


def _variants_count(template: str) -> int:
    """Return roughly how many options and ranges a template has. More variants get more lines."""
    return min(8, len(re.findall(r"[\[|]|rank|bound|lex|place", template)))


def _record(case: Case, port: int) -> Iterator[str]:
    """Yield the lines of a case: for each template, some successes, and about half as many other results."""
    with Wire(port) as resp2, Wire(port, protocol=3) as resp3:
        ask = partial(_ask_redis, resp2)
        reset = [tuple(args) for args in requests_in(f"SELECT 0; FLUSHALL; {case.data}")]

        def reset_data() -> None:
            resp2.send(*reset)
            errors = [each for each in (resp2.receive() for _ in reset) if isinstance(each, Exception)]
            assert not errors, errors

        reset_data()
        before = state_of(ask, case)
        for template in _templates_of(case):
            random = Random(template)
            successes_left = 3 + _variants_count(template)
            others_left = 1 + _variants_count(template) // 2
            protocols = cycle((2, 3))
            drawn = [" ".join(map(quoted, case.draw(random, template))) for _ in range(_DRAWS_MAX)]
            for request in dict.fromkeys(drawn):
                if not successes_left and not others_left:
                    break
                if len(request) > _REQUEST_BYTES_MAX:
                    continue
                args = split_inline(request.encode()) or []
                try:
                    is_write = TABLE.resolve(args).route is WRITE
                except CommandError:  # wrong arity, which `test_command_table` compares
                    continue
                protocol = next(protocols)
                reply = reply_text(args, _ask_redis(resp3 if protocol == 3 else resp2, args, 0))
                outcome = outcome_of(reply, before, state_of(ask, case, before, args) if is_write else before)
                if is_write or args[0] == b"PFCOUNT":  # Redis stores the estimate
                    reset_data()
                if successes_left and is_success(args, outcome):
                    successes_left -= 1
                elif others_left and not is_success(args, outcome):
                    others_left -= 1
                else:
                    continue
                yield f"{protocol} {request}{ARROW}{outcome}"


def main() -> None:
    """Record all cases, and write the file."""
    lines = []
    with ExitStack() as stack:
        ports = {}
        for name, case in CASES.items():
            if case.program not in ports:
                directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
                ports[case.program] = stack.enter_context(running_redis(directory, program=case.program))
            lines += [title_of(name), *_record(case, ports[case.program])]
    RECORDING.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()

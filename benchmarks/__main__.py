"""Benchmarks raftkv on this machine, compared with Redis and etcd, and optionally with another checkout.

  python -m benchmarks                                        everything, about 40 minutes
  python -m benchmarks --quick                                the same in about 8 minutes, less accurate
  python -m benchmarks --section pipelines failover           some sections only
  python -m benchmarks --against ../before --no-redis --no-etcd --section pipelines
                                                              the effect of a change, as a ratio
  python -m benchmarks --rights '+@all ~key:*' --against . --no-redis --no-etcd --command set get
                                                              the cost of a restricted user
  python -m benchmarks --command set --pipeline 1 16 --value-bytes 1024
                                                              custom loads, in all combinations

Each system has three durable nodes. By default there are 50 connections, values of 64 bytes, and 100,000
keys; sections that are about something else use one key. The systems are measured in turns, so that a slower
machine affects all of them. Compare ratios, not figures of different runs.

Sections: pipelines (strings); collections (the other tests of redis-benchmark, and many small collections);
connections (1 to 1,000); values (64 B to 1 MB); follower (the node that clients connect
to); costs (processor time, bytes written); delays (0, 1 and 10 ms more for links and for fsync); keys (memory
per key, restart); failover.

The exit code is 2 if a system does not prove that it is durable.
"""

from __future__ import annotations

import argparse
import functools
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from rich.console import Console

from benchmarks import plan, report
from benchmarks.durability import NotDurable
from benchmarks.machine import describe_machine
from benchmarks.results import Results
from benchmarks.session import Factory, Session
from benchmarks.systems.etcd import Etcd
from benchmarks.systems.raftkv import Raftkv
from benchmarks.systems.redis import Redis
from benchmarks.systems.system import Environment
from benchmarks.workload import COMMANDS, MANY_KEYS, At, Workload
from tests.support.cluster import CHECKOUT

#: Programs that a system needs, and the Debian packages that contain them.
_PROGRAMS = {
    "Redis": {"redis-server": "redis-server"},
    "etcd": {"etcd": "etcd-server", "h2load": "nghttp2-client"},
}


#: Exit codes.
REFUSED = 2
_INTERRUPTED = 130


def main() -> int:
    """Parse the command line, measure, print and write."""
    arguments = _parse()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    console = Console(width=None if sys.stdout.isatty() else 200)
    if shutil.which("redis-benchmark") is None:
        console.print("redis-benchmark is missing: apt-get install redis-tools")
        return 1
    directory = Path(tempfile.mkdtemp(prefix="raftkv-bench-", dir=arguments.dir))
    checkouts = {"raftkv": CHECKOUT}
    for number, checkout in enumerate(arguments.against, 1):
        checkouts["against" if number == 1 else f"against {number}"] = checkout.resolve()
    factories = _factories(checkouts, arguments)
    results = Results(list(factories), describe_machine(directory, checkouts))
    for name, why in _missing(arguments).items():
        results.left_out.append(f"{name}: {why}")
    session = Session(
        list(factories.values()), directory, pace=_pace(arguments), results=results, console=console
    )
    try:
        code = measured(lambda: _measure(session, arguments), console)
    except BaseException:
        console.print("failed: the results so far, and the reason")
        _write(results, arguments.out, console)
        raise
    finally:
        shutil.rmtree(directory)
    if code != REFUSED:
        _write(results, arguments.out, console)
    return code


def measured(measure: Callable[[], None], console: Console) -> int:
    """Measure, and return the exit code. It is 2 if a system does not prove that it is durable."""
    try:
        measure()
    except NotDurable as refusal:
        console.print(f"refused, since only durable systems are compared: {refusal}", highlight=False)
        return REFUSED
    except KeyboardInterrupt:
        console.print("interrupted: the results so far")
        return _INTERRUPTED
    return 0


def _measure(session: Session, arguments: argparse.Namespace) -> None:
    given = _given_loads(arguments)
    sections = arguments.section or ([] if given else plan.SECTIONS)
    loads = {name: plan.loads(name, _pace(arguments)) for name in plan.LOAD_SECTIONS if name in sections}
    if given:
        loads["given"] = given
    session.measure_loads(loads, with_takeovers="failover" in sections or arguments.takeovers is not None)
    if "delays" in sections:
        session.measure_delays()
    if "keys" in sections:
        session.measure_keys()


def _write(results: Results, directory: Path, console: Console) -> None:
    report.show(results, console)
    directory.mkdir(parents=True, exist_ok=True)
    results.write_json(directory / "bench.json")
    console.print(f"all runs: {directory / 'bench.json'}", highlight=False)
    try:
        from benchmarks import plots
    except ImportError:
        console.print("no plots without matplotlib: pip install '.[dev]'", markup=False)
        return
    for path in plots.draw(results, directory):
        console.print(f"plot: {path}", highlight=False)


def _factories(checkouts: dict[str, Path], arguments: argparse.Namespace) -> dict[str, Factory]:
    def raftkv(name: str, checkout: Path, directory: Path, environment: Environment) -> Raftkv:
        return Raftkv(name, directory, checkout, environment, arguments.rights if name == "raftkv" else "")

    found: dict[str, Factory] = {
        name: functools.partial(raftkv, name, checkout) for name, checkout in checkouts.items()
    }
    missing = _missing(arguments)
    if not arguments.no_redis and "Redis" not in missing:
        found["Redis"] = Redis
    if not arguments.no_etcd and "etcd" not in missing:
        found["etcd"] = Etcd
    return found


def _missing(arguments: argparse.Namespace) -> dict[str, str]:
    """Return what is missing for each requested system."""
    unasked = {"Redis": arguments.no_redis, "etcd": arguments.no_etcd}
    found: dict[str, str] = {}
    for name, programs in _PROGRAMS.items():
        packages = [package for program, package in programs.items() if shutil.which(program) is None]
        if packages and not unasked[name]:
            found[name] = f"apt-get install {' '.join(packages)}"
    return found


def _given_loads(arguments: argparse.Namespace) -> list[Workload]:
    """Return all combinations of the loads on the command line, or nothing if there are none."""
    given = (
        arguments.command,
        arguments.pipeline,
        arguments.connections,
        arguments.value_bytes,
        arguments.at,
        arguments.keys,
    )
    if not any(given):
        return []
    return [
        Workload(
            command=command,
            pipeline=pipeline,
            connections=connections,
            value_bytes=value_bytes,
            keys=keys,
            at=At(at),
        )
        for keys in arguments.keys or (MANY_KEYS,)
        for command in arguments.command or ("set", "get", "incr")
        for at in arguments.at or (At.LEADER,)
        for connections in arguments.connections or (50,)
        for value_bytes in arguments.value_bytes or (64,)
        for pipeline in arguments.pipeline or (1, 16, 64)
    ]


def _pace(arguments: argparse.Namespace) -> plan.Pace:
    pace = plan.QUICK if arguments.quick else plan.FULL
    given = {name: getattr(arguments, name) for name in ("rounds", "seconds", "takeovers", "keys_loaded")}
    return replace(pace, **{name: value for name, value in given.items() if value is not None})


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--section", nargs="+", choices=plan.SECTIONS, help="default: all")
    parser.add_argument("--quick", action="store_true", help="one round of short runs, less accurate")
    parser.add_argument(
        "--against", nargs="+", type=Path, default=[], help="other checkouts of raftkv to compare with"
    )
    parser.add_argument("--rights", default="", help="ACL rules for the clients of this checkout only")
    parser.add_argument("--no-redis", action="store_true", help="leave Redis out")
    parser.add_argument("--no-etcd", action="store_true", help="leave etcd out")
    own = parser.add_argument_group("custom loads, in all combinations")
    own.add_argument("--command", nargs="+", choices=COMMANDS, help="default: set get incr")
    own.add_argument("--pipeline", nargs="+", type=int, help="default: 1 16 64")
    own.add_argument("--connections", nargs="+", type=int, help="default: 50")
    own.add_argument("--value-bytes", nargs="+", type=int, help="default: 64")
    own.add_argument("--at", nargs="+", choices=[str(at) for at in At], help="default: leader")
    own.add_argument("--keys", nargs="+", type=int, help="number of different keys; default: 100000")
    pace = parser.add_argument_group("duration")
    pace.add_argument("--rounds", type=int, help="runs of each load (default 3; most sections have one less)")
    pace.add_argument("--seconds", type=float, help="length of one run (default 2)")
    pace.add_argument("--takeovers", type=int, help="number of failovers (default 7)")
    pace.add_argument(
        "--keys-loaded", type=int, help="number of keys in the section `keys` (default 1,000,000)"
    )
    parser.add_argument(
        "--dir", type=Path, help="directory for the data (default: the one for temporary files)"
    )
    parser.add_argument(
        "--out", type=Path, default=Path("bench"), help="directory for the results (default: bench/)"
    )
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())

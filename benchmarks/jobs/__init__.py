"""Runs real job queues, each as a program of its own. They are those of `make test-apps`.

A program gets a port, the seconds of its warm-up and those of the run. It adds a new job whenever one has
ended. After the warm-up it prints a line, and waits for one. After the run it prints a JSON array with the
seconds that each job took, and waits to be killed.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.load import WARM_UP_SHARE, WarmClients
from benchmarks.process_counters import family_cpu_seconds
from benchmarks.results import Outcome
from benchmarks.workload import LoadFailed, Unsupported
from tests.support.cluster import CHECKOUT
from tests.support.waiting import SECONDS_MAX

_NODE_MODULES = CHECKOUT / "tests/compat/apps/node_modules"
_APPS_PYTHON = CHECKOUT / ".venv/apps/bin/python"


def command_of(library: str) -> list[str]:
    """Return the command that starts the program of a library. Raises Unsupported."""
    if library == "BullMQ":
        if not (shutil.which("node") and (_NODE_MODULES / "bullmq").exists()):
            raise Unsupported("BullMQ is missing: install Node.js and npm, and run `make bench` again.")
        return ["node", str(Path(__file__).with_name("with_bullmq.js"))]
    if not _APPS_PYTHON.with_name("celery").exists():
        raise Unsupported("Celery is missing: `make bench` installs it.")
    return [str(_APPS_PYTHON), str(Path(__file__).with_name("with_celery.py"))]


@contextlib.contextmanager
def warmed_up(library: str, port: int, *, seconds: float) -> Iterator[WarmClients]:
    """Start a program, and wait for its warm-up. Raises Unsupported, LoadFailed."""
    command = [*command_of(library), str(port), str(seconds * WARM_UP_SHARE), str(seconds)]
    with (
        tempfile.TemporaryFile() as errors,
        subprocess.Popen(
            command,
            env={**os.environ, "NODE_PATH": str(_NODE_MODULES)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=errors,
            start_new_session=True,
        ) as process,
    ):

        def next_line() -> bytes:
            assert process.stdout is not None, "it was started with a pipe"
            is_ready = select.select([process.stdout], [], [], seconds + SECONDS_MAX)[0]
            if is_ready and (line := process.stdout.readline()):
                return line
            errors.seek(0)
            last_words = " ".join(errors.read().decode(errors="replace").split())[-300:]
            raise LoadFailed(f"{library} has ended, or does not answer: {last_words}")

        def run() -> Outcome:
            assert process.stdin is not None, "it was started with a pipe"
            began = time.perf_counter()
            os.write(process.stdin.fileno(), b"\n")
            latencies = json.loads(next_line())
            return Outcome.of(latencies, seconds=time.perf_counter() - began)

        try:
            next_line()
            yield WarmClients(run, lambda: family_cpu_seconds(process.pid))
        finally:
            os.killpg(process.pid, signal.SIGKILL)

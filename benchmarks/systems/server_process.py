"""Server processes of systems other than raftkv, and the relay as a separate process."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.cluster import CHECKOUT
from tests.support.waiting import wait_until


class ServerProcess:
    """A process that can be killed and started again. It runs after `start`."""

    def __init__(self, command: Sequence[str], *, log: Path, environment: Mapping[str, str]) -> None:
        self._command = list(command)
        self._log = log
        self._environment = environment
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def pid(self) -> int:
        """The id of the running process."""
        assert self._process is not None, "it was started"
        return self._process.pid

    def start(self) -> None:
        """Start the process, after the previous one has ended."""
        if self._process is not None:
            self._process.wait()
        self._log.parent.mkdir(parents=True, exist_ok=True)
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                env={**os.environ, **self._environment},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )

    def kill(self) -> None:
        """Send SIGKILL without waiting for the end."""
        self.signal(signal.SIGKILL)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal."""
        assert self._process is not None, "it was started"
        self._process.send_signal(number)

    def close(self) -> None:
        """Stop the process in any state."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()


class RelayProcess(ServerProcess):
    """Runs the relay as a separate process, so that its work is not counted for a node."""

    def __init__(self, targets: Mapping[int, int], *, delay_ms: float, directory: Path) -> None:
        """`targets`: the target port of each port to listen on. The log is written to `directory`."""
        ways = [f"{listen}:{target}" for listen, target in targets.items()]
        command = [sys.executable, "-m", "benchmarks.relay", f"--delay-ms={delay_ms}", *ways]
        super().__init__(command, log=directory / "relay.log", environment={"PYTHONPATH": str(CHECKOUT)})

    def start(self) -> None:
        """Start the relay, and wait until it listens."""
        super().start()
        wait_until(self._listens, "the relay listens")

    def _listens(self) -> bool:
        text = self._log.read_text()
        assert self._process is None or self._process.poll() is None, f"the relay does not start: {text}"
        return text.endswith("ready\n")


class ServerProcesses(ABC):
    """A system whose processes are all `ServerProcess`es."""

    def __init__(self) -> None:
        #: In the order of their start. The relay is the first one, if there is one.
        self._processes: list[ServerProcess] = []

    def start(self) -> None:
        for process in self._processes:
            process.start()
        self.wait_until_whole()

    @abstractmethod
    def wait_until_whole(self) -> None:
        """Wait until all processes serve."""

    def rest(self) -> None:
        for process in self._processes:
            process.signal(signal.SIGSTOP)

    def wake(self) -> None:
        for process in self._processes:
            process.signal(signal.SIGCONT)
        self.wait_until_whole()

    def close(self) -> None:
        for process in self._processes:
            process.close()

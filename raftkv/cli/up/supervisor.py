"""`raftkv up`: runs a whole cluster on this machine, with one process per node, and shows its status.

It uses `directory` for files, `process` for processes, and `cli.status` to ask the nodes and draw the table.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import os
import shutil
import signal
import socket
import sys
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from rich.console import Console
from rich.live import Live

from raftkv.cli.client import Place
from raftkv.cli.status import ClusterStatus, ask_members, assemble, changes, table_of
from raftkv.cli.up.directory import HOST, ClusterDir, ClusterShape
from raftkv.cli.up.process import NodeProcess
from raftkv.config.members import PORT_MAX
from raftkv.config.settings import ConfigError
from raftkv.transport.certificates import read_password

#: Interval at which the nodes are asked for their status.
POLL_SECONDS = 0.5

_HTTP_PORT_OFFSET = 1000
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


class Screen:
    """The output: lines with their time and, on a terminal, a live status table below them."""

    def __init__(self, console: Console) -> None:
        self._console = console
        #: Shows the table. None without a terminal.
        self.live = Live(console=console, auto_refresh=False, transient=True) if console.is_terminal else None

    def say(self, line: str) -> None:
        """Write a line with the time of day in front."""
        self.show(f"{time.strftime('%H:%M:%S')} {line}")

    def show(self, text: str) -> None:
        """Write text without markup or wrapping."""
        self._console.print(text, markup=False, highlight=False, soft_wrap=True)

    def draw(self, status: ClusterStatus, notes: dict[int, str]) -> None:
        """Update the table, if there is a terminal."""
        if self.live is not None:
            self.live.update(table_of(status, notes=notes), refresh=True)


class Supervisor:
    """Runs the nodes of an opened cluster directory until it is stopped."""

    def __init__(self, directory: ClusterDir, *, restart: bool, password: str, screen: Screen) -> None:
        """`password` is the nodes' password, "" if they have none."""
        self._directory = directory
        self._password = password
        self._screen = screen
        self._stop_requests = 0
        self._stop = asyncio.Event()
        members = directory.shape.members()
        self._places = {member.node_id: Place(member.host, member.port) for member in members}
        self._nodes = {
            node_id: NodeProcess(
                node_id,
                directory.config_path(node_id),
                directory.log_path(node_id),
                restart=restart,
                say=screen.say,
            )
            for node_id in self._places
        }

    async def run(self) -> int:
        """Run the cluster until a stop signal. Return the exit code, which is 1 if all nodes stay down."""
        loop = asyncio.get_running_loop()
        for number in _STOP_SIGNALS:
            loop.add_signal_handler(number, self._on_stop_signal, number)
        # On a terminal, SIGHUP means that its window was closed.
        if os.isatty(0):
            loop.add_signal_handler(signal.SIGHUP, self._on_stop_signal, signal.SIGHUP)
        else:
            loop.add_signal_handler(signal.SIGHUP, self._on_reload_signal)
        loop.add_signal_handler(signal.SIGUSR2, self._on_stacks_signal)
        with self._screen.live or contextlib.nullcontext():
            keepers = [asyncio.ensure_future(node.keep_running()) for node in self._nodes.values()]
            all_down = asyncio.ensure_future(asyncio.wait(keepers, return_when=asyncio.FIRST_EXCEPTION))
            others = [asyncio.ensure_future(self._watch()), asyncio.ensure_future(self._stop.wait())]
            await asyncio.wait((all_down, *others), return_when=asyncio.FIRST_COMPLETED)
            self._screen.say("stopping" if self._stop.is_set() else "no node is left running")
            for task in others:
                task.cancel()
            for node in self._nodes.values():
                node.stop()
            await asyncio.wait(keepers)
            outcomes = await asyncio.gather(*keepers, *others, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome
        self._screen.say(f"stopped; the data is in {self._directory.path}")
        return 0 if self._stop.is_set() else 1

    async def _watch(self) -> None:
        """Ask the nodes for their status repeatedly. Print changes, and once how to use the cluster."""
        before: ClusterStatus | None = None
        has_advised = False
        while True:
            now = assemble(self._places, await ask_members(self._places, password=self._password))
            for line in changes(before, now):
                self._screen.say(line)
            if now.is_serving and not has_advised:
                has_advised = True
                self._screen.show(advice(self._directory, has_password=bool(self._password)))
            self._screen.draw(now, self._notes())
            before = now
            for node in self._nodes.values():
                node.rotate_log()
            await asyncio.sleep(POLL_SECONDS)

    def _notes(self) -> dict[int, str]:
        return {node_id: node.note for node_id, node in self._nodes.items() if node.note}

    def _on_reload_signal(self) -> None:
        self._screen.say("SIGHUP: the nodes read cluster_secret again")
        for node in self._nodes.values():
            node.reload()

    def _on_stacks_signal(self) -> None:
        self._screen.say("SIGUSR2: the nodes write their stacks to their logs")
        for node in self._nodes.values():
            node.write_stacks()

    def _on_stop_signal(self, number: signal.Signals) -> None:
        self._stop_requests += 1
        self._stop.set()
        # A second Ctrl-C means that the user does not want to wait.
        if self._stop_requests > 1:
            self._screen.say(f"{number.name} again: killing the nodes")
            for node in self._nodes.values():
                node.kill()


def run_up(
    path: Path, shape: ClusterShape, environ: Mapping[str, str], settings: Mapping[str, str], *, restart: bool
) -> int:
    """Run a cluster until it is stopped. Raises ConfigError before any node starts.

    `environ` (RAFTKV_*) and `settings` (texts by key, which override them) are for every node.
    """
    refuse_impossible(shape)
    directory = ClusterDir(path, shape)
    try:
        config_texts = directory.config_texts(environ, settings)
        refuse_busy_ports(shape)
        directory.save_shape()
        directory.write_configs(config_texts)
        password = settings.get("requirepass", environ.get("RAFTKV_REQUIREPASS", ""))
        password_path = settings.get("requirepass_file", environ.get("RAFTKV_REQUIREPASS_FILE", ""))
        password = password or read_password(password_path)
        screen = Screen(Console())
        return asyncio.run(Supervisor(directory, restart=restart, password=password, screen=screen).run())
    finally:
        directory.close()


def with_default_http(shape: ClusterShape) -> ClusterShape:
    """Add HTTP ports 1000 above those for clients. If they are not available, say so and leave them out."""
    wanted = replace(shape, http_port=shape.port + _HTTP_PORT_OFFSET)
    refuse_impossible(shape)
    try:
        refuse_impossible(wanted)
        refuse_busy_ports(wanted, only="HTTP")
    except ConfigError:
        Screen(Console()).say(f"no console: the ports from {wanted.http_port} on are taken; use --http-port")
        return shape
    return wanted


def refuse_impossible(shape: ClusterShape) -> None:
    """Raise ConfigError for ports that are too high or used twice."""
    numbers = [port for port, _, _ in shape.ports()]
    for port, node_id, use in shape.ports():
        if port > PORT_MAX or numbers.count(port) > 1:
            reason = f"is above {PORT_MAX}" if port > PORT_MAX else "is needed twice"
            raise ConfigError(
                f"port {port}, which node {node_id} needs for {use}, {reason}. Choose another --port or"
                " --standalone-port"
            )


def refuse_busy_ports(shape: ClusterShape, *, only: str = "") -> None:
    """Raise ConfigError if anything listens on a port that a node needs, for any use or `only` one."""
    for port, node_id, use in shape.ports():
        if only not in ("", use):
            continue
        with socket.socket() as probe:
            # The nodes set this option too. With it, connections in TIME_WAIT don't block the port.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((HOST, port))
            except OSError as failure:
                raise ConfigError(
                    f"port {port}, which node {node_id} needs for {use}, is not available: "
                    f"{failure.strerror}. Stop its user, or choose another --port (and --dir)"
                ) from None


def advice(directory: ClusterDir, *, has_password: bool) -> str:
    """Return commands for trying out the cluster, to paste into a shell. They ask for the password."""
    port = directory.shape.port
    python = _from_here(Path(sys.executable))
    asking = ", password=getpass()" if has_password else ""
    snippet = (
        f"{'from getpass import getpass; ' * has_password}from redis.cluster import RedisCluster; "
        f'r = RedisCluster(host="{HOST}", port={port}{asking}); '
        'r.set("greeting", "hello"); print(r.get("greeting"))'
    )
    askpass = " --askpass" * has_password
    commands = [
        f"redis-cli -c -p {port}{askpass}",
        f"{_command_name()} status --port {port}",
        f"{python} -c '{snippet}'",
    ]
    if directory.shape.standalone_port:
        commands.insert(1, f"redis-cli -p {directory.shape.standalone_port}{askpass}")
    if importlib.util.find_spec("redis") is None:
        commands.insert(-1, f"{python} -m pip install --quiet redis")
    notes = ["Stop with Ctrl-C. The next start continues with the same data."]
    if directory.shape.http_port:
        notes.insert(0, f"The console is at http://{HOST}:{directory.shape.http_port}/")
    return "\n".join(f"  {line}".rstrip() for line in ["", *commands, "", *notes, ""])


def _command_name() -> str:
    """Return how to call raftkv in a shell: by name, or by its path in this virtual environment."""
    return "raftkv" if shutil.which("raftkv") else _from_here(Path(sys.executable).with_name("raftkv"))


def _from_here(path: Path) -> str:
    here = Path.cwd()
    return str(path.relative_to(here) if path.is_relative_to(here) else path)

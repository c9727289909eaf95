"""Runs one node from start to stop: opens its data directory, connects its parts, and listens for clients.

A bug or a failed disk ends the process at once, because the node could no longer guarantee its answers.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import signal
import socket
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, AsyncExitStack, closing
from pathlib import Path
from typing import Final, TypeVar

from raftkv import __version__
from raftkv.clients.listener import room_for_clients
from raftkv.cluster.founding import answers_of_formed, form_cluster, open_identity
from raftkv.cluster.joining import join_cluster
from raftkv.config.members import join_address, name_nodes
from raftkv.config.runtime import RuntimeSettings
from raftkv.config.settings import ENTRY_BYTES_MAX, Config
from raftkv.engine.clocks import ClockBroken
from raftkv.engine.secrets import Secrets
from raftkv.group.clock import Clock
from raftkv.group.group import Group
from raftkv.keyspace.levels import UnknownLevel, own_level
from raftkv.node.assembly import TICK_SECONDS, assemble
from raftkv.node.health.watchdog import Watchdog
from raftkv.node.logs import LogOutput
from raftkv.node.parts import Parts
from raftkv.node.reports import Reports
from raftkv.node.systemd import Notifier
from raftkv.raft.types import ProtocolError
from raftkv.snapshots.backups import Backups
from raftkv.snapshots.exchange import SnapshotExchange
from raftkv.snapshots.limits import TransferLimits
from raftkv.storage.directory import NO_ID, DataDir, Identity
from raftkv.storage.errors import DataDirRefused, StorageFailure
from raftkv.storage.log.store import GROUP_ID, LogStore
from raftkv.storage.space import Disks, DiskSpace, clear_leftovers, room_of
from raftkv.storage.state.settle import settle_log_with_state
from raftkv.storage.state.store import KvStore
from raftkv.storage.threads import SyncWriter, Worker
from raftkv.transport.acceptor import bind_socket
from raftkv.transport.greeting import FORMATION, Address
from raftkv.transport.limits import TransportLimits
from raftkv.transport.listener import Callbacks
from raftkv.transport.transport import Transport

log = logging.getLogger(__name__)

#: Nanoseconds between two signs of life to the watchdog, and between two marks in the log of how far it was
#: synced. It is not a number of ticks, because these are rare under load.
_SIGN_NS: Final = 100_000_000
#: Maximum seconds to wait for a new leader when a leader stops.
_HANDOVER_SECONDS: Final = 2.0
#: Maximum seconds to wait for pending writes when a node stops.
_SETTLE_SECONDS: Final = 1.0
#: Maximum size of a message: the largest entry, and space for the headers.
MESSAGE_BYTES_MAX: Final = ENTRY_BYTES_MAX + (1 << 10)
#: Messages that wait for one node. Further ones are dropped, and Raft sends them again.
_PEER_QUEUE_BYTES_MAX: Final = 64 << 20

_Content = TypeVar("_Content")
#: Serves a node's HTTP port while its context lasts; see `raftkv.http.server`.
ServeHttp = Callable[["RunningNode"], AbstractAsyncContextManager[None]]


class RunningNode:
    """One node. Call `run` once."""

    def __init__(
        self, config: Config, output: LogOutput, config_path: Path | None, watchdog: Watchdog | None
    ) -> None:
        self._config = config
        self._output = output
        # Absolute, so that it doesn't depend on the working directory.
        self._config_path = None if config_path is None else config_path.absolute()
        self._clock = Clock()
        # Random seed, because nonces and election timeouts must differ between nodes and restarts.
        self._random = random.Random(os.urandom(32))
        self.secrets = Secrets(config)
        self._stop = asyncio.Event()
        #: None before the node takes part in its cluster, and once its parts are being closed.
        self.parts: Parts | None = None
        self.reports: Reports | None = None
        self._watchdog = watchdog
        self._notifier = Notifier()
        self._is_ticking = False
        #: When the watchdog last got a sign of life.
        self._sign_ns = 0

    @property
    def config(self) -> Config:
        """The settings at the start."""
        return self._config

    async def run(self, serve_http: ServeHttp | None = None) -> int:
        """Serve until SIGTERM or SIGINT. Raises DataDirRefused, StorageFailure, OSError."""
        config = self._config
        log.info(
            "raftkv %s starts, data in %s",
            __version__,
            config.data_dir,
            extra={"event": "start", "release": __version__},
        )
        loop = asyncio.get_running_loop()
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signal_number, self._stop.set)
        loop.add_signal_handler(signal.SIGHUP, self.secrets.read_again)
        async with AsyncExitStack() as stack:
            if serve_http is not None:
                await stack.enter_async_context(serve_http(self))
            stack.callback(asyncio.create_task(self.secrets.watch()).cancel)
            await self._serve(stack)
        log.info("stopped", extra={"event": "stop"})
        return 0

    async def _serve(self, stack: AsyncExitStack) -> None:
        config = self._config
        data_dir = DataDir.open(Path(config.data_dir), None if config.join else config.node_id)
        stack.enter_context(closing(data_dir))
        identity = self._open_identity(data_dir)
        # Once the cluster is formed or a backup restored, log and state exist. A missing one was lost.
        is_new = identity.cluster_id is None and not identity.restored
        clear_leftovers(data_dir)
        log_store = stack.enter_context(closing(LogStore(data_dir.log_path, create=is_new)))
        kv_store = stack.enter_context(closing(KvStore(data_dir.state_path, create=is_new)))
        sockets = {
            port: stack.enter_context(closing(bind_socket(config.bind, port, f"bind and {key}")))
            for key in ("port", "standalone_port", "tls_port", "tls_standalone_port")
            if (port := getattr(config, key))
        }
        if config.join:
            if identity.cluster_id is None and not await self._unless_stopped(self._join(data_dir)):
                return
            assert data_dir.identity is not None, "the node has not joined a cluster"
            config = self._config = config.with_node_id(data_dir.identity.node_id)
            self._output.formatter.node_id = config.node_id
        transport = self._make_transport()
        await transport.listen()
        stack.push_async_callback(transport.close)
        if identity.cluster_id is None and not config.join and config.other_members:
            # Ready already, because the other founders may only be started after this one.
            founders = name_nodes(member.node_id for member in config.members)
            self._notifier.ready(f"founding the cluster: waiting until {founders} all run")
        if config.join:
            assert data_dir.identity is not None, "the node has joined without an identity"
            transport.answer_questions(FORMATION, answers_of_formed(data_dir.identity))
        elif not await self._unless_stopped(form_cluster(data_dir, transport, random=self._random)):
            return
        settle_log_with_state(log_store.group(GROUP_ID), kv_store.applied, data_dir.installed)
        assert data_dir.identity is not None, "the cluster was formed without an identity"
        config = self.secrets.with_password(config)
        settings = RuntimeSettings(config, path=self._config_path, room_for_clients=room_for_clients)
        self.secrets.follow(settings)
        settings.watchers.append(self._output.adopt)
        space = DiskSpace(lambda: room_of(data_dir.path), settings)
        disks = Disks(data_dir, log_store, kv_store, space)
        parts = self._start_parts(stack, settings, data_dir.identity, disks, transport)
        stack.push_async_callback(parts.clients.close)
        for port, bound in sockets.items():
            await self._listen(parts, port, bound)
        self.parts, self.reports = parts, Reports(parts)
        self._notifier.ready(parts.summary)
        await self._stop.wait()
        self._notifier.stopping()
        parts.is_stopping = True
        await self._hand_over(parts.group)
        self.parts = self.reports = None
        kv_store.stop_waiting()

    async def _listen(self, parts: Parts, port: int, bound: socket.socket) -> None:
        """Accept clients on one of their ports."""
        config = self._config
        is_standalone = port in (config.standalone_port, config.tls_standalone_port)
        is_tls = port in (config.tls_port, config.tls_standalone_port)
        await parts.clients.listen(
            bound,
            is_standalone=is_standalone,
            current_context=lambda: self.secrets.certificates.clients if is_tls else None,
        )
        clients = "TLS " * is_tls + "clients" + " without cluster support" * is_standalone
        log.info("accepting %s at %s", clients, join_address(config.bind, port))

    def _open_identity(self, data_dir: DataDir) -> Identity:
        """Return the node's identity from its data directory, or create one in a new directory."""
        config = self._config
        nonce = os.urandom(16)
        if not config.join:
            return open_identity(
                data_dir,
                node_id=config.node_id,
                members=tuple((member.node_id, member.peer_address) for member in config.members),
                nonce=nonce,
                level=own_level(config.cluster_level_max),
            )
        known = data_dir.identity
        if known is not None and known.cluster_id is None and known.node_id != NO_ID:
            raise DataDirRefused(
                data_dir.path,
                f"it was created for node {known.node_id} of a new cluster; empty it to join another",
            )
        if known is None:
            data_dir.save_identity(Identity(NO_ID, (), nonce))
        assert data_dir.identity is not None, "the identity was not saved"
        return data_dir.identity

    async def _join(self, data_dir: DataDir) -> bytes:
        # Only for questions: there are no peers yet.
        transport = self._make_transport(peers={})
        await transport.listen()
        self._notifier.ready(f"waiting to be admitted to the cluster (join = {self._config.join})")
        try:
            return await join_cluster(self._config, data_dir, transport, random=self._random)
        finally:
            await transport.close()

    async def _unless_stopped(self, forming: Coroutine[None, None, bytes]) -> bytes | None:
        """Wait until the cluster is formed or joined. Return None if the node is told to stop first."""
        task = asyncio.create_task(forming)
        stopped = asyncio.create_task(self._stop.wait())
        await asyncio.wait((task, stopped), return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if not task.done():
            self._notifier.stopping()
            task.cancel()
            return None
        return task.result()

    def _make_transport(self, peers: dict[int, Address] | None = None) -> Transport:
        config = self._config
        if peers is None:
            peers = {each.node_id: (each.peer_host, each.peer_port) for each in config.other_members}
        transport = Transport(
            node_id=config.node_id,
            bind=(config.peer_bind, config.peer_port),
            peers=peers,
            limits=TransportLimits(
                frame_bytes_max=MESSAGE_BYTES_MAX,
                queue_bytes_max=max(_PEER_QUEUE_BYTES_MAX, config.command_bytes_max + (1 << 20)),
            ),
            random=self._random,
            clock_ns=self._clock.now_ns,
            level=own_level(config.cluster_level_max),
            tls_port=config.tls_port and (config.announce_tls_port or config.tls_port),
        )
        self.secrets.attach(transport)
        return transport

    def _start_parts(
        self,
        stack: AsyncExitStack,
        settings: RuntimeSettings,
        identity: Identity,
        disks: Disks,
        transport: Transport,
    ) -> Parts:
        """Recover the group from disk and start to take part in it."""
        config, loop = settings.config, _Loop()
        stack.callback(loop.close_threads)
        snapshots = SnapshotExchange(
            node_id=config.node_id,
            limits=TransferLimits(rate_bytes=config.snapshot_rate_bytes_max),
            disks=disks,
            group_log=disks.log_store.group(GROUP_ID),
            clock=self._clock,
            loop=loop,
            send=lambda to, body: transport.send_snapshot(to, GROUP_ID, body),
        )
        parts = assemble(
            settings,
            identity,
            disks=disks,
            snapshots=snapshots,
            backups=Backups(config.node_id, disks=disks, clock=self._clock, worker=snapshots.outgoing),
            links=transport,
            clock=self._clock,
            loop=loop,
            random=self._random,
            request_stop=self._stop.set,
        )
        parts.secrets = self.secrets
        stack.callback(parts.group.stop)
        core, admission = parts.group.core, parts.admission
        log.info(
            "cluster %s, term %d, last index %d, applied index %d",
            admission.cluster_id.hex(),
            core.current_term,
            core.last_index,
            core.last_applied,
        )
        transport.start(
            admission.cluster_id,
            (config.member.peer_host, config.member.peer_port),
            Callbacks(
                welcomes=admission.welcomes,
                on_messages=_received(parts.on_messages),
                on_snapshot=_received(snapshots.on_frame),
                on_pubsub=_received(parts.channels.on_frame),
                on_peer_address=admission.on_peer_address,
                on_refused=admission.on_refused,
            ),
        )
        self._is_ticking = True
        stack.callback(self._stop_ticking)
        self._tick(parts, disks.log_store)
        return parts

    def _tick(self, parts: Parts, log_store: LogStore) -> None:
        if not self._is_ticking:
            return
        now_ns = self._clock.now_ns()
        if now_ns - self._sign_ns >= _SIGN_NS:
            self._sign_ns = now_ns
            if self._watchdog is not None:
                self._watchdog.give_sign()
            _or_die(log_store.mark_synced)
        if parts.observer.on_tick():
            _or_die(parts.on_second)
            if self.reports is not None:
                _or_die(self.reports.on_second)
            self._notifier.ready(parts.summary)
        _or_die(parts.on_tick)
        parts.observer.await_tick()
        asyncio.get_running_loop().call_later(TICK_SECONDS, self._tick, parts, log_store)

    def _stop_ticking(self) -> None:
        """Stop ticks and watchdog before closing the parts, which may take longer than its limit."""
        self._is_ticking = False
        if self._watchdog is not None:
            self._watchdog.close()

    async def _hand_over(self, group: Group) -> None:
        """Transfer leadership and wait for pending writes, for a limited time."""
        if group.is_leader and group.has_peers:
            successor = group.hand_over()
            log.info("stopping, transferring leadership to node %s", successor)
            await _until(lambda: not group.is_leader, _HANDOVER_SECONDS)
        await _until(lambda: not group.has_pending, _SETTLE_SECONDS)


class _Loop:
    """The event loop and the threads of this node; see `raftkv.storage.threads.Loop`."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._threads: list[SyncWriter | Worker] = []

    def call_soon(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon(_or_die, callback)

    def call_later(self, seconds: float, callback: Callable[[], None]) -> None:
        self._loop.call_later(seconds, _or_die, callback)

    def tell(self, callback: Callable[[], None]) -> None:
        self._loop.call_soon_threadsafe(_or_die, callback)

    def start_writer(
        self, name: str, sync: Callable[[], None], on_synced: Callable[[int], None]
    ) -> SyncWriter:
        def tell(ticket: int) -> None:
            self._loop.call_soon_threadsafe(_or_die, on_synced, ticket)

        writer = SyncWriter(sync, on_synced=tell, on_failure=_die, name=name)
        self._threads.append(writer)
        return writer

    def start_worker(self, name: str) -> Worker:
        worker = Worker(on_failure=_die, tell=self.tell, name=name)
        self._threads.append(worker)
        return worker

    def close_threads(self) -> None:
        """Let the threads finish their work, the newest first."""
        for thread in reversed(self._threads):
            thread.close()


def _received(handle: Callable[[int, _Content], None]) -> Callable[[int, int, _Content], None]:
    """Return a function that checks the group's id, then calls `handle` with the sender and the content.

    A ProtocolError closes the sender's connection. After any other exception, the process exits.
    """

    def on_received(sender: int, group_id: int, content: _Content) -> None:
        if group_id != GROUP_ID:
            raise ProtocolError(f"node {sender} sent a message for the unknown group {group_id}")
        try:
            handle(sender, content)
        except ProtocolError:
            raise
        except BaseException as error:  # noqa: BLE001 - a defect: whatever it is, the node must not go on
            _die(error)

    return on_received


def _or_die(callback: Callable[..., None], *args: object) -> None:
    """Run a callback. If it raises, there is a bug or a failed disk, and the process exits."""
    try:
        callback(*args)
    except BaseException as error:  # noqa: BLE001 - whatever it is, the node must not go on
        _die(error)


def _die(error: BaseException) -> None:
    """Exit at once, from any thread, without sending anything more. The files on disk stay consistent."""
    if isinstance(error, StorageFailure | ClockBroken | UnknownLevel):
        log.critical("the node stops: %s", error, extra={"event": "fatal"})
    else:
        log.critical("the node stops because of a bug", exc_info=error, extra={"event": "fatal"})
    logging.shutdown()
    os._exit(1)


async def _until(is_done: Callable[[], bool], seconds: float) -> None:
    """Wait for a condition, but at most for this time."""
    try:
        async with asyncio.timeout(seconds):
            while not is_done():
                await asyncio.sleep(TICK_SECONDS)
    except TimeoutError:
        log.warning("shutdown: leadership transfer or pending writes did not finish within %g s", seconds)

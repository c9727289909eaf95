"""Describes the running request, and the parts of the server that the executor calls but does not import.

`NodeHooks` leads to the node's clients. `Scripting` runs the commands of the route SCRIPT.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, NamedTuple, NoReturn, Protocol

from msgspec import Struct, field

from raftkv.server.core.acl.permissions import DEFAULT_USER, User
from raftkv.server.core.acl.users import Users
from raftkv.server.core.checks import Checks
from raftkv.server.core.command_table import CommandSpec, CommandTable
from raftkv.server.core.keyspace.keyspace import CallRules, Keyspace
from raftkv.server.core.resp.replies import RESP2, Error, Reply
from raftkv.server.core.stats import CallCounts

NOT_FROM_SCRIPT: Final = Error("ERR This Redis command is not allowed from script")


class CallContext(CallRules, frozen=True):
    """The client and the limits of the running batch of commands.

    The `Runner` passes it to the keyspace before the batch runs, and to each script.
    """

    #: Its rights apply to the commands that a script calls.
    user: User = field(default_factory=lambda: DEFAULT_USER)
    #: The client's version of RESP.
    protocol: int = RESP2


#: The context before the first batch.
NO_CLIENT: Final = CallContext()


class Publication(NamedTuple):
    """A message of a script or of a queued PUBLISH. It is a side effect of its `Answer`, logged as a list."""

    channel: bytes
    message: bytes
    is_shard: bool
    #: True if the reply of the PUBLISH counts the receivers of all nodes. None if a script has published it.
    of_all: bool | None = None


@dataclass(frozen=True, slots=True)
class NodeHooks:
    """What commands need of the node around the executor. The defaults suit an executor without a node."""

    #: Sends keyspace notifications: `PubSub.publish_events`.
    on_events: Callable[[list[list[bytes]]], None] = lambda _messages: None
    #: Sends a `Publication`: `PubSub.publish`.
    on_publication: Callable[..., None] = lambda *_, **__: None
    #: Returns what PUBLISH answers in a script: `PubSub.count_receivers`.
    count_receivers: Callable[..., int] = lambda *_, **__: 0
    #: Called while entries are stored, if they have changed the slot table: `Shards.on_table_stored`.
    on_table_stored: Callable[[], None] = lambda: None
    #: Runs a command such as INFO for a script: `clients.context.run_for_script`.
    ask_node: Callable[[CommandSpec, list[bytes], User, bool], Reply] = lambda *_: NOT_FROM_SCRIPT


NO_HOOKS: Final = NodeHooks()


class ScriptAborted(Exception):
    """A command of the route SCRIPT has exceeded a limit, or failed as a whole. Its writes must be undone."""

    def __init__(self, reply: Error) -> None:
        super().__init__(reply.text)
        self.reply = reply


class ScriptEnvironment(Struct, frozen=True):
    """The parts of the executor that the scripts of one log entry, or of one read, work with."""

    keyspace: Keyspace
    commands: CommandTable
    checks: Checks
    users: Users
    counts: CallCounts
    #: Scripts append their messages. These are sent once the entry is stored.
    publications: list[Publication]


class RunsScripts(Protocol):
    """Runs commands of the route SCRIPT in one `ScriptEnvironment`."""

    def run(
        self, spec: CommandSpec, args: list[bytes], context: CallContext, *, is_out_of_memory: bool
    ) -> Reply:
        """Run a command in the selected database, and undo it if it is aborted.

        Raises LimitExceeded, ReadsDueKey and RowStoreFailure.
        """

    def read(self, spec: CommandSpec, args: list[bytes], context: CallContext) -> list[Reply] | None:
        """Run a read-only command on the stored state, and return [reply]. Raises the same as `run`.

        Return None if the script is new, and has to be stored through the log.
        """


class Scripting(Protocol):
    """The scripting feature, as the executor sees it."""

    def make_runner(self, environment: ScriptEnvironment, /) -> RunsScripts:
        """Return a runner. It remembers which scripts are stored, so drop it after undoing a request."""

    @property
    def check_time(self) -> Callable[[], None]:
        """A function that raises ScriptAborted if a script is running, and has used up its time."""

    def on_queue_empty(self) -> None:
        """Note that the leader has run all queued writes."""


class _NoScripting:
    """The `Scripting` of a server that has no command of the route SCRIPT."""

    def make_runner(self, _environment: ScriptEnvironment) -> NoReturn:
        raise AssertionError("the table has a command of the route SCRIPT, but nothing runs scripts")

    def check_time(self) -> None:
        """Do nothing, because no script is running."""

    def on_queue_empty(self) -> None:
        """Do nothing, because no script has timed out."""


NO_SCRIPTING: Final[Scripting] = _NoScripting()

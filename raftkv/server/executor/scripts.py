"""Runs Lua scripts, functions and commands in Python on a keyspace.

One that may write runs at the leader, like any other write. So it need not be deterministic, and it can be
undone at a limit. A read-only one runs on the stored state of its client's node.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, NamedTuple, cast

from raftkv.engine.group.batch import memory_of
from raftkv.server.acl.permissions import DEFAULT_USER, User
from raftkv.server.acl.users import Users
from raftkv.server.command_table import READ, SCRIPT, WRITE, CommandSpec, CommandTable, integer_of
from raftkv.server.commands.admin.imports import IMPORTING, is_refused_in_import
from raftkv.server.commands.connection.client import parse_timeout_ms
from raftkv.server.commands.connection.pubsub import MESSAGE_TOO_LONG, NO_SHARD_CHANNELS
from raftkv.server.commands.data.functions import find_function
from raftkv.server.commands.data.keys import read_database
from raftkv.server.commands.data.scripting import MAY_WRITE, NO_SCRIPT
from raftkv.server.commands.data.steps import wrong_arity
from raftkv.server.config.runtime import ServerSettings
from raftkv.server.executor.calls import error_of, run_call, run_in_script
from raftkv.server.keyspace.errors import TooSlow
from raftkv.server.keyspace.functions import LIBRARY_PREFIX, Library, LuaFunction, decode_library
from raftkv.server.keyspace.keyspace import Keyspace
from raftkv.server.keyspace.layout import SCRIPTS_END, SCRIPTS_FIRST
from raftkv.server.keyspace.scripts import is_evictable, mark_used, script_text, store_script
from raftkv.server.lua.interpreter import (
    InvalidScript,
    LuaEngine,
    Script,
    ScriptAborted,
    ScriptTimedOut,
    split_shebang,
)
from raftkv.server.resp.replies import NO_SPACE, OK, OUT_OF_MEMORY, PONG, CommandError, Error, Reply
from raftkv.server.session.subscriptions import MESSAGE_BYTES_MAX
from raftkv.server.slots.rules import NON_LOCAL_KEY, import_refusal, shard_refusal, unserved_slot
from raftkv.server.stats import CallCounts

#: Precedes the request that redis.acl_check_cmd asks about.
_CHECK: Final = b"\x00check"
#: LOCAL commands that describe the node which runs the script, with their subcommands.
_ABOUT_THE_NODE: Final = (b"info", b"command", b"lastsave", b"memory", b"slowlog")

_NOT_ALLOWED: Final = Error("ERR This Redis command is not allowed from script")
_JUST_TIMED_OUT: Final = Error(
    "ERR the script was not run, because a script ahead of it in the queue has exceeded its time limit"
)
#: Timeouts are forgotten this long after the last one, even if the queue of writes is never empty.
_TIMED_OUT_NS: Final = 5_000_000_000
#: After so many different scripts have timed out, all queued scripts are refused.
_TIMED_OUT_COUNT: Final = 3


class Publication(NamedTuple):
    """A message of a script or of a queued PUBLISH. It is a side effect of its `Answer`, logged as a list."""

    channel: bytes
    message: bytes
    is_shard: bool
    #: True if the reply of the PUBLISH counts the receivers of all nodes. None if a script has published it.
    of_all: bool | None = None


class NeedsEntry(Exception):
    """A read-only script is new, and has to be stored through the log."""


class _Undone(Exception):
    """A command in Python, or one of an import, has ended with an error."""

    def __init__(self, reply: Error) -> None:
        super().__init__(reply.text)
        self.reply = reply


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
    ask_node: Callable[[CommandSpec, list[bytes], User, bool], Reply] = lambda *_: _NOT_ALLOWED


NO_HOOKS: Final = NodeHooks()


class TimedOutScripts:
    """The scripts that have exceeded a time limit since the queue of writes was last empty.

    Their queued calls are refused. Otherwise a pipeline of endless ones would hold all writes for hours.
    """

    def __init__(self) -> None:
        self.names: set[bytes] = set()
        self._last_ns = 0

    def add(self, name: bytes, now_ns: int) -> None:
        self.names.add(name)
        self._last_ns = now_ns

    def clear(self) -> None:
        self.names.clear()

    def check(self, name: bytes, now_ns: int) -> None:
        """Raise CommandError if a script must not run now."""
        if now_ns - self._last_ns >= _TIMED_OUT_NS:
            self.clear()
        elif name in self.names or len(self.names) >= _TIMED_OUT_COUNT:
            raise CommandError(_JUST_TIMED_OUT)


class Scripts:
    """Owns the node's Lua engine, and what scripts need of the node."""

    def __init__(self, settings: ServerSettings, users: Users, counts: CallCounts, hooks: NodeHooks) -> None:
        self.users = users
        self.counts = counts
        self.engine = LuaEngine(lambda: settings.config)
        self.timed_out = TimedOutScripts()
        self.count_receivers = hooks.count_receivers
        self.ask_node = hooks.ask_node


def declared_flags(spec: CommandSpec, args: list[bytes], keyspace: Keyspace) -> frozenset[str] | None:
    """Return the flags of the script or function of an EVAL, EVALSHA or FCALL.

    None if it does not exist, or if it is a script without a shebang.
    """
    if spec.name == b"fcall":
        function = find_function(keyspace, args[1])
        return None if function is None else frozenset(flag.decode() for flag in function.flags)
    text = args[1] if spec.name == b"eval" else script_text(keyspace.rows, args[1].lower())
    try:
        return frozenset(split_shebang(text)[0]) if text and text.startswith(b"#!") else None
    except InvalidScript:
        return None


class ScriptRunner:
    """Runs the commands of the route SCRIPT on one state, as the host that their handlers expect."""

    def __init__(
        self, scripts: Scripts, commands: CommandTable, keyspace: Keyspace, *, may_add: bool
    ) -> None:
        """Without `may_add`, a command that adds data fails. If the script has written, it is undone."""
        self._scripts = scripts
        self._engine = scripts.engine
        self._commands = commands
        self._keyspace = keyspace
        self._may_add = may_add
        self._may_store = True
        #: About the client. The caller sets them.
        self.user = DEFAULT_USER
        self.is_standalone = True
        #: True if the data exceeded `maxmemory` when the request began. The caller sets it.
        self.is_out_of_memory = False
        #: True while the running script gets -OOM. As in Redis, its first write ends that.
        self._denies_oom = False
        #: Scripts that are known to be stored and marked as used, by their digests.
        self._known: dict[bytes, Script] = {}
        #: The messages of the running command or transaction, and of those that have ended.
        self.publications: list[Publication] = []
        self._confirmed: list[Publication] = []
        self._is_readonly = False
        #: Number of changed rows and of messages when the running script began. Its text may be among them.
        self._earlier_count = 0
        #: The digest or name of the script that has begun last.
        self._name = b""

    def run(self, spec: CommandSpec, args: list[bytes]) -> Reply:
        """Run a command in the selected database. Undo it if it is aborted. Raises like `error_of`."""
        keyspace = self._keyspace
        published_count = len(self.publications)
        savepoint = keyspace.begin()
        keyspace.is_writing = self._may_store
        try:
            reply = spec.handler(self, args)
            if keyspace.opened.by_key:
                keyspace.opened.close_all()
            return reply  # type: ignore[return-value]  # a plain reply
        except (CommandError, InvalidScript) as refused:
            return refused.reply
        except NeedsEntry:
            raise
        except Exception as failure:  # noqa: BLE001 - `error_of` raises what must not be answered
            keyspace.rollback(savepoint)
            del self.publications[published_count:]
            self._known.clear()
            if self._may_store and isinstance(failure, ScriptTimedOut | TooSlow):
                self._scripts.timed_out.add(self._name, keyspace.timer_ns())
            return failure.reply if isinstance(failure, ScriptAborted | _Undone) else error_of(failure, args)
        finally:
            keyspace.opened.by_key.clear()
            keyspace.end(savepoint)

    def read(self, spec: CommandSpec, args: list[bytes]) -> Reply:
        """Like `run`, for a read-only command on the stored state. Raises NeedsEntry."""
        self._may_store = False
        return self.run(spec, args)

    def forget(self) -> None:
        """Note that the running command or transaction was undone."""
        self._known.clear()
        self.publications.clear()

    def confirm_publications(self) -> None:
        """Note that the running command or transaction has ended."""
        self._confirmed += self.publications
        self.publications.clear()

    def take_publications(self) -> list[Publication]:
        """Return the messages of the commands that have ended since the last call."""
        confirmed = self._confirmed
        self._confirmed = []
        return confirmed

    # -- ScriptHost -------------------------------------------------------------------------

    def has(self, sha: bytes) -> bool:
        return sha in self._known or script_text(self._keyspace.rows, sha) is not None

    def text_of(self, sha: bytes) -> bytes | None:
        return script_text(self._keyspace.rows, sha)

    def load(self, text: bytes, *, may_evict: bool) -> bytes:
        script = self._engine.compile(text)
        if not self.has(script.sha) or (not may_evict and is_evictable(self._keyspace.rows, script.sha)):
            if not self._may_store:
                raise NeedsEntry
            if not (self._may_add or may_evict or self.has(script.sha)):
                raise CommandError(NO_SPACE)  # nothing else bounds the size of such texts
            store_script(self._keyspace.rows, script.sha, text, may_evict=may_evict)
            self._known = {script.sha: script}  # others may be evicted now, or marked as unused
        return script.sha

    def flush(self) -> None:
        self._known.clear()
        self._keyspace.rows.delete_range(SCRIPTS_FIRST, SCRIPTS_END)

    def evaluate(self, sha: bytes, keys: list[bytes], argv: list[bytes], is_readonly: bool) -> Reply:
        script = self._known.get(sha)
        if script is None:
            if (text := script_text(self._keyspace.rows, sha)) is None:
                return NO_SCRIPT
            script = self._known[sha] = self._engine.compile(text)
            if self._may_store:  # a read leaves no mark, because it has to work while writes are refused
                mark_used(self._keyspace.rows, sha)
        if is_readonly and script.has_shebang and "no-writes" not in script.flags:
            return MAY_WRITE
        self._is_readonly = is_readonly or "no-writes" in script.flags
        self._denies_oom = self.is_out_of_memory and "allow-oom" not in script.flags
        return self._execute(script, keys, argv)

    def _execute(self, script: Script, keys: list[bytes], argv: list[bytes]) -> Reply:
        self._begin(script.sha)
        self._earlier_count = len(self._keyspace.rows.undo) + len(self.publications)
        return self._engine.run(script, keys, argv, self._call, self._check_deadline)

    def _check_deadline(self) -> None:
        if self._keyspace.timer_ns() > self._keyspace.deadline_ns:
            raise TooSlow

    def _begin(self, name: bytes) -> None:
        """Note which script runs now. Raises CommandError if it must not; see `TimedOutScripts`."""
        self._name = name
        if self._scripts.timed_out.names and self._may_store:
            self._scripts.timed_out.check(name, self._keyspace.timer_ns())

    # -- FunctionHost -----------------------------------------------------------------------

    @property
    def keyspace(self) -> Keyspace:
        return self._keyspace

    def register(self, name: bytes, code: bytes) -> Library:
        self._begin(name)
        return Library(name, code, [LuaFunction(name, *fields) for fields in self._engine.register(code)])

    def call_function(self, function: LuaFunction, keys: list[bytes], argv: list[bytes]) -> Reply:
        def get_code() -> bytes:
            return decode_library(self._keyspace.rows.get(LIBRARY_PREFIX + function.library_name) or b"").code

        self._is_readonly = b"no-writes" in function.flags
        self._denies_oom = self.is_out_of_memory and b"allow-oom" not in function.flags
        return self._execute(self._engine.function(function.sha, function.name, get_code), keys, argv)

    # -- PythonHost -------------------------------------------------------------------------

    def call_python(self, name: bytes, run: Callable[..., Reply], is_readonly: bool) -> Reply:
        self._begin(name)
        self._is_readonly = is_readonly
        self._denies_oom = self.is_out_of_memory
        self._earlier_count = len(self.publications)
        reply = self._engine.run_python(name, run, self._call, self._check_deadline)
        if type(reply) is Error:
            raise _Undone(reply)
        return reply

    # -- ImportHost -------------------------------------------------------------------------

    def run_imported(self, requests: Iterable[list[bytes]]) -> None:
        keyspace = self._keyspace
        keyspace.db = 0
        try:
            for args in requests:
                if type(reply := self._run_imported(args)) is Error:
                    raise _Undone(reply)
                keyspace.check_time()
        except CommandError as refused:
            raise _Undone(refused.reply) from None

    def _run_imported(self, args: list[bytes]) -> Reply:
        spec = self._commands.resolve(args)
        keyspace = self._keyspace
        if spec.name == b"select":
            keyspace.opened.close_all()
            keyspace.db = read_database(args[1], is_standalone=True)
            return OK
        if not is_refused_in_import(spec) or spec.is_local or spec.wrapped is not None:
            return Error(f"ERR raftkv can't import the command '{spec.name.decode()}'")
        user = self.user
        if user.is_restricted and (denial := user.denial(spec, args)):
            return Error(f"NOPERM {denial.text(user)}")
        if user.is_restricted and (refusal := user.sort_refusal(spec, args)):
            return refusal
        ownership = keyspace.ownership
        if ownership is not None and keyspace.db == 0 and (refusal := import_refusal(ownership, spec, args)):
            return refusal
        if not self._may_add and spec.adds_data:
            return NO_SPACE
        return self.run(spec, args) if spec.route is SCRIPT else run_call(keyspace, spec, args)

    # -- redis.call -------------------------------------------------------------------------

    def _call(self, args: list[bytes]) -> Reply:
        counts = self._scripts.counts
        spec = self._commands.known(args[0])
        try:
            if spec is None or not spec.args_min <= len(args) <= spec.args_max:
                spec = self._commands.resolve(args)
        except CommandError:
            if args[0] == _CHECK and args[1:]:
                return self._check(args[1:])
            if (known := self._commands.find(args)) is None:
                return Error("ERR Unknown Redis command called from script")
            counts.rejected[known.name] += bool(known.acl_categories)
            return Error("ERR Wrong number of args calling Redis command from script")
        if not spec.acl_categories:  # an internal command
            return _NOT_ALLOWED
        if (refusal := self._refusal(spec, args)) is not None:
            counts.rejected[spec.name] += 1
            return refusal
        if spec.route is READ or spec.route is WRITE:
            if spec.route is WRITE and not self._engine.has_written:
                self._engine.on_write()
            reply = run_in_script(self._keyspace, spec, args)
        else:
            try:
                reply = self._call_local(spec, args)
            except CommandError as refused:
                reply = refused.reply
        counts.calls[spec.name] += 1
        if type(reply) is Error:
            counts.failed[spec.name] += 1
        return reply

    def _refusal(self, spec: CommandSpec, args: list[bytes]) -> Error | None:
        """Return the error if the script may not call this. Raises ScriptAborted."""
        if "noscript" in spec.flags:
            return _NOT_ALLOWED
        user = self.user
        if user.is_restricted and not user.allows(spec, args):
            if denial := user.denial(spec, args):
                self._scripts.users.note(denial, b"lua", user.name, self._keyspace.clock_ms)
                return Error(f"ERR ACL failure in script: {denial.text(user)}")
            if refusal := user.sort_refusal(spec, args):
                return refusal
        if self._is_readonly and (spec.route is WRITE or spec.name in (b"publish", b"spublish")):
            return Error("ERR Write commands are not allowed from read-only scripts.")
        if self._keyspace.is_importing and is_refused_in_import(spec):
            return IMPORTING
        ownership = self._keyspace.ownership
        if ownership is not None and (
            refusal := shard_refusal(
                ownership, spec, args, db=self._keyspace.db, is_standalone=self.is_standalone
            )
        ):
            # MOVED would say that nothing was done, but the script may have written.
            return refusal if unserved_slot(refusal) is None else NON_LOCAL_KEY
        if self._denies_oom and spec.route is WRITE:
            if spec.adds_data:
                return OUT_OF_MEMORY
            self._denies_oom = False
        if not self._may_add and spec.adds_data:
            self._keyspace.opened.close_all()
            if len(self._keyspace.rows.undo) + len(self.publications) > self._earlier_count:
                raise ScriptAborted(NO_SPACE)
            return NO_SPACE  # much cheaper: an abort replaces the Lua runtime
        return None

    def _check(self, args: list[bytes]) -> Reply:
        """redis.acl_check_cmd"""
        if (spec := self._commands.find(args)) is None or not spec.acl_categories:
            return Error("ERR Invalid command passed to redis.acl_check_cmd()")
        if not spec.accepts(len(args)):
            return Error("ERR Wrong number of args for redis.acl_check_cmd()")
        return int(self.user.denial(spec, args) is None)

    def _call_local(self, spec: CommandSpec, args: list[bytes]) -> Reply:
        """Run one of the few LOCAL commands that make sense without a connection."""
        match spec.name:
            case b"ping" if len(args) > 2:
                return wrong_arity(args)
            case b"ping" | b"echo":
                return args[1] if args[1:] else PONG
            case b"time":
                seconds, ms = divmod(self._keyspace.clock_ms, 1000)
                return [b"%d" % seconds, b"%d" % (ms * 1000)]
            case b"select":
                self._keyspace.opened.close_all()
                has_all = self.is_standalone or self._keyspace.ownership is None
                self._keyspace.db = read_database(args[1], is_standalone=has_all)
                return OK
            case b"wait":  # it never blocks, and no replica has the writes of a running script
                integer_of(args[1])
                parse_timeout_ms(args[2], self._keyspace.clock_ms)
                return 0
            case b"asking" | b"readonly" | b"readwrite":
                return OK
            case name if name in (b"lolwut", b"cluster|keyslot") or name.endswith(b"|help"):
                return cast(Reply, spec.handler(None, args))  # these handlers ignore the session
            case name if name.partition(b"|")[0] in _ABOUT_THE_NODE:
                return self._scripts.ask_node(spec, args, self.user, self.is_standalone)
            case b"spublish" if self.is_standalone and self._keyspace.ownership is not None:
                return NO_SHARD_CHANNELS
            case b"publish" | b"spublish":
                if len(args[1]) + len(args[2]) > MESSAGE_BYTES_MAX:
                    return MESSAGE_TOO_LONG
                self._keyspace.rows.hold(memory_of(args))
                self.publications.append(Publication(args[1], args[2], spec.name == b"spublish"))
                return self._scripts.count_receivers(args[1], is_shard=spec.name == b"spublish")
        return _NOT_ALLOWED

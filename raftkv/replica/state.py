"""`State` and `@command`, with which users declare their replicated state, and the schema validation."""

import inspect
import re
import time
from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import (
    TYPE_CHECKING,
    Any,
    ClassVar,
    Concatenate,
    Final,
    Self,
    get_args,
    get_origin,
    get_type_hints,
    overload,
)

import msgspec

from raftkv.replica.errors import CommandFailed, OutcomeUnknown, result_in
from raftkv.replica.rows import TABLE_MARK, Changes, LocalRows, field_row
from raftkv.replica.table import CallContext, Codec, Table, add_changes, unload
from raftkv.replica.upgrades import fingerprint, version_of

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_NO_DEFAULT: Final[Any] = object()
_encode: Final = msgspec.msgpack.Encoder().encode
_TIME: Final[ContextVar[datetime | None]] = ContextVar("time", default=None)


@contextmanager
def at(when: datetime) -> Iterator[None]:
    """Freeze the time at `when` inside a `with` block, for unit tests of `State.now` and TTLs.

    This affects only states that you instantiate directly, as in `Bank()`, and not those in a replica.
    """
    token = _TIME.set(when)
    try:
        yield
    finally:
        _TIME.reset(token)


def _current_ms() -> int:
    when = _TIME.get()
    return time.time_ns() // 1_000_000 if when is None else round(when.timestamp() * 1000)


class Command[S: State, **P, R]:
    """The descriptor that `@command` returns. On a State instance, it behaves like a regular method."""

    def __init__(self, function: Callable[Concatenate[S, P], R]) -> None:
        self.function = function
        self.name = function.__name__
        self.__doc__ = function.__doc__

    def __set_name__(self, _owner: type, name: str) -> None:
        self.name = name

    @overload
    def __get__(self, state: None, owner: type) -> Self: ...
    @overload
    def __get__(self, state: S, owner: type) -> Callable[P, R]: ...
    def __get__(self, state: S | None, owner: type) -> Self | Callable[P, R]:
        if state is None:
            return self
        state._call_context.check(changes=True)
        if state._local_rows is not None:
            return partial(self._run_directly, state, state._local_rows)
        return partial(self.function, state)

    def _run_directly(self, state: S, rows: LocalRows, /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the command on a directly instantiated state, and store its changes only if it succeeds."""
        # The test may have modified fields outside a command. Store them, and drop the cached values,
        # because the command runs on an instance of its own, as it does on a replica.
        rows.commit(changes_of(state))
        for name in vars(state).keys() & schema_of(type(state)).fields.keys():
            if isinstance(value := vars(state)[name], Table):
                unload(value)
            else:
                del vars(state)[name]
        now_ms = _current_ms()
        draft = open_state(type(state), CallContext(rows, lambda: now_ms, lambda: now_ms))
        result = self.function(draft, *args, **kwargs)
        rows.commit(changes_of(draft))
        return result


def command[S: State, **P, R](function: Callable[Concatenate[S, P], R]) -> Command[S, P, R]:
    """Mark a `State` method as a command, which is allowed to modify the state.

    The leader runs one command at a time. A command's changes are replicated atomically, or discarded if the
    command raises. All parameters and the return value need type annotations. A command cannot be `async` or
    a generator, and cannot have `*args`, `**kwargs` or positional-only parameters.
    """
    return Command(function)


def _is_constant(annotation: object) -> bool:
    """True if the annotation, which may be a string or a forward reference, is ClassVar or Final."""
    if isinstance(annotation, ForwardRef):
        annotation = annotation.__forward_arg__
    return re.match(r"(\w+\.)?(ClassVar|Final)\b", str(annotation)) is not None


class _Field:
    """A descriptor that lazily loads a State field from storage, and caches it for one command or read."""

    def __init__(self, name: str, default: object) -> None:
        self.name = name
        self.default = default

    def __get__(self, state: State | None, _owner: type) -> Any:
        if state is None:
            return self
        context = state._call_context
        field = schema_of(type(state)).fields[self.name]
        context.check(changes=False)
        if len(field) == 3:
            value: Any = Table(context, *field)
        else:
            row_key, *codecs = field
            value = context.decode(codecs[0], context.view.get(row_key) or _encode(self.default), row_key)
        vars(state)[self.name] = value
        return value


class State:
    """Base class for replicated state. Annotated attributes are its fields: Tables, or values with defaults.

    Fields, arguments and results can use the types that msgspec supports: numbers, strings, bytes, dates,
    enums, lists, sets, dicts, dataclasses and Structs. Integers are limited to 64 bits. Using another type or
    defining `__init__` raises TypeError when the class is defined. A command fails if it stores a value that
    does not match the annotation.

    Keep plain (non-Table) fields small, because every change rewrites the whole value. A field's default is
    not stored, so it must be the same in the code of all replicas. `Final` and `ClassVar` attributes are not
    fields.

    In unit tests, you can instantiate your class directly, as in `Bank()`, and use it without a replica.
    As on a replica, a failed command is rolled back, and values are stored as copies. A value that you read
    before a command does not show that command's changes, so read it again. Unlike on a replica, you can
    modify fields outside a command, exceptions propagate unchanged, and arguments and results are not
    validated.
    """

    _schema: ClassVar[Schema | None] = None
    #: Overridden on a directly instantiated state. A ClassVar, because it must not count as a field.
    _local_rows: ClassVar[LocalRows | None] = None

    #: Idempotency key -> (call fingerprint, reply).
    _once: Table[str, tuple[bytes, bytes]] = _Field("_once", _NO_DEFAULT)  # type: ignore[assignment]  # as all fields

    def __init_subclass__(cls) -> None:
        cls._schema = None
        if "__init__" in vars(cls):
            raise TypeError(
                f"{cls.__name__} must not define __init__, which replicas never call; use field defaults"
            )
        # Annotations may name classes that are defined later, so they cannot be evaluated yet.
        annotations = get_annotations(cls, format=Format.FORWARDREF)
        names = [name for name, kind in annotations.items() if not _is_constant(kind)]
        inherited = [name for name in vars(cls) if isinstance(getattr(super(cls, cls), name, None), _Field)]
        for name in dict.fromkeys(names + inherited):
            if name in vars(State):
                raise TypeError(f"{cls.__name__}.{name}: this name is reserved by State")
            setattr(cls, name, _Field(name, vars(cls).get(name, _NO_DEFAULT)))
        with suppress(NameError):  # a forward reference defers validation until first use
            schema_of(cls)

    def __init__(self) -> None:
        self._call_context: CallContext
        rows = vars(self)["_local_rows"] = LocalRows()
        vars(self)["_call_context"] = CallContext(rows, _current_ms, _current_ms)

    @property
    def now(self) -> datetime:
        """The cluster's current time in UTC. It is fixed during a command; only `reset_clock` rewinds it."""
        self._call_context.has_used_now = True
        return _EPOCH + timedelta(milliseconds=self._call_context.now_ms())

    if not TYPE_CHECKING:  # otherwise mypy would accept assignments to any name

        def __setattr__(self, name: str, value: object) -> None:
            self._call_context.check(changes=True)
            field = schema_of(type(self)).fields.get(name)
            if field is None and not hasattr(getattr(type(self), name, None), "__set__"):
                raise AttributeError(
                    f"{type(self).__name__} has no field {name!r}; only declared fields are stored"
                )
            if field is not None and len(field) == 3:
                raise AttributeError(f"cannot assign to Table {name!r}; use clear() and update()")
            if field is not None and field[-1].has_members:
                getattr(self, name)  # load the old value, which may have unknown members
            self._call_context.assigned |= {name}
            object.__setattr__(self, name, value)


def open_state[S: State](kind: type[S], context: CallContext) -> S:
    """Create an instance of the State class `kind` for one command or read, backed by `context`'s storage."""
    state = object.__new__(kind)
    vars(state)["_call_context"] = context
    return state


def changes_of(state: State) -> Changes:
    """Return the rows that a command changed in `state`. Raises TypeError if a value cannot be stored."""
    changes: Changes = {}
    fields = schema_of(type(state)).fields
    context = state._call_context
    for name, value in vars(state).items():
        if name not in fields:
            continue
        row_key, *codecs = fields[name]
        try:
            if len(codecs) == 2:
                add_changes(value, changes)
                continue
            former = context.view.get(row_key)
            if not former and name not in context.assigned:  # reading a default must not store it
                former = _encode(getattr(type(state), name).default)
            if (row := context.encode(codecs[0], value, row_key, former)) != former:
                changes[row_key] = row
        except (msgspec.MsgspecError, TypeError, OverflowError) as fault:
            raise TypeError(f"cannot store a value in field {name!r}: {fault}") from None
    context.unknown_members.check_stored()
    return changes


class Method:
    """Serializes the arguments and results of a State method. Raises TypeError for unsupported signatures.

    Arguments are sent by name, so a new version can add a parameter with a default without breaking callers.
    """

    def __init__(self, function: Callable[..., Any]) -> None:
        self.function = function
        self._signature = inspect.signature(function)
        hints = get_type_hints(function, include_extras=True)
        _, *parameters = self._signature.parameters.values()
        deferred_tests = (
            inspect.iscoroutinefunction,
            inspect.isgeneratorfunction,
            inspect.isasyncgenfunction,
        )
        if any(test(function) for test in deferred_tests):
            raise TypeError("the method must be synchronous, without await or yield")
        for each in parameters:
            if each.kind not in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY):
                raise TypeError(f"parameter {each} cannot be passed by name")
        for name in (*(each.name for each in parameters), "return"):
            if name not in hints:
                raise TypeError(f"missing type annotation for {name!r}")
        fields: list[Any] = [
            (each.name, hints[each.name], msgspec.NODEFAULT if each.default is each.empty else msgspec.UNSET)
            for each in parameters
        ]
        self._arguments = Codec(
            msgspec.defstruct("Arguments", fields, kw_only=True, forbid_unknown_fields=True)
        )
        self._version = version_of(self._arguments.kind)
        self._result = Codec(hints["return"])
        self._positional = [each.name for each in parameters if each.kind is each.POSITIONAL_OR_KEYWORD]
        self._names = [each.name for each in parameters]

    def encode_call(self, args: tuple[object, ...], kwargs: dict[str, object]) -> bytes:
        """Serialize the arguments of a call to this method as a MessagePack map, keyed by parameter name.

        Raises TypeError if they do not match the signature or have an unsupported type, and ValueError if a
        value cannot be encoded, such as an integer beyond 64 bits.
        """
        if kwargs or not len(args) == len(self._positional) == len(self._names):
            self._signature.bind(None, *args, **kwargs)
        try:
            data = _encode(dict(zip(self._positional, args, strict=False), **kwargs))
        except (OverflowError, UnicodeError) as fault:
            raise ValueError(f"cannot encode an argument: {fault}") from None
        if self._arguments.has_members:  # the leader would preserve the extra members of a subclass
            with suppress(msgspec.DecodeError):  # the leader reports it
                data = _encode(self._arguments.decode(data))
        return data

    def fingerprint(self, name: str, data: bytes) -> bytes:
        """Return a fingerprint of a call to the command `name` with the encoded arguments `data`.

        It distinguishes a retry from a different call with the same idempotency key. Raises CommandFailed if
        the arguments do not match the method's annotations.
        """
        try:
            return _encode(fingerprint(self._arguments.decode(data), self._version) | {"": name.encode()})
        except msgspec.DecodeError as fault:
            raise CommandFailed(f"{name}: invalid arguments: {fault}") from None

    def run(self, state: State, data: bytes) -> bytes:
        """Call the method with the arguments from `encode_call`, and return its encoded result."""
        context = state._call_context
        if not context.is_read or self._result.has_members:
            context.preserve_unknown_members()
        try:
            values = msgspec.structs.asdict(context.decode(self._arguments, data))
        except msgspec.DecodeError as fault:
            raise TypeError(f"invalid arguments: {fault}") from None
        arguments = {name: each for name, each in values.items() if each is not msgspec.UNSET}
        result = self.function(state, **arguments)
        try:
            return context.encode(self._result, result)
        except (msgspec.MsgspecError, TypeError, OverflowError) as fault:
            raise TypeError(f"the result does not match the return annotation: {fault}") from None

    def result_of(self, reply: bytes) -> Any:
        """Decode this method's return value from `reply`, or raise the exception that the reply contains."""
        try:
            return self._result.decode(result_in(reply))
        except msgspec.DecodeError as fault:
            raise OutcomeUnknown(f"cannot decode the result from another code version: {fault}") from None


class Schema:
    """The validated fields and methods of a State subclass. Raises TypeError if any of them is invalid."""

    def __init__(self, kind: type[State]) -> None:
        self._kind = kind
        #: Field name -> (row key, value codec), or (row key, key codec, value codec) for a Table.
        self.fields: dict[str, tuple[bytes, *tuple[Codec, ...]]] = {}
        self.commands: dict[str, Method] = {}
        self._reads: dict[str, Method] = {}
        hints = get_type_hints(kind, include_extras=True)
        for name in dir(kind):
            member = inspect.getattr_static(kind, name)
            with self._naming(name):
                if isinstance(member, Command):
                    self.commands[name] = Method(member.function)
                elif isinstance(member, _Field):
                    self.fields[name] = _field_of(member, hints[name])
                elif isinstance(member, list | dict | set) and name not in hints and name[:2] != "__":
                    raise TypeError("a mutable attribute must be annotated as a field or a ClassVar")
        for name in hints.keys() - self.fields.keys():
            if not _is_constant(hints[name]):
                raise TypeError(f"{kind.__name__}.{name}: the class that declares it must inherit from State")

    def read(self, name: str) -> Method:
        """Return the read-only method `name` for a client call. Raises TypeError unless it is public."""
        if name not in self._reads:
            with self._naming(name):
                function = inspect.getattr_static(self._kind, name, None)
                if name.startswith("_") or not inspect.isfunction(function):
                    raise TypeError("a client read must call a public method that is not a command")
                self._reads[name] = Method(function)
        return self._reads[name]

    @contextmanager
    def _naming(self, name: str) -> Iterator[None]:
        try:
            yield
        except (TypeError, msgspec.MsgspecError) as fault:
            raise TypeError(f"{self._kind.__name__}.{name}: {fault}") from None


def _field_of(field: _Field, hint: Any) -> tuple[bytes, *tuple[Codec, ...]]:
    if hint is Table:
        raise TypeError("key and value types are required, as in Table[str, int]")
    if get_origin(hint) is Table:
        if field.default is not _NO_DEFAULT:
            raise TypeError("a Table starts empty and cannot have a default")
        keys, values = get_args(hint)
        return field_row(field.name + TABLE_MARK), Codec(keys, is_key=True), Codec(values)
    codec = Codec(hint)
    if field.default is _NO_DEFAULT:
        raise TypeError("a non-Table field needs a default")
    codec.decode(_encode(field.default))
    return field_row(field.name), codec


def schema_of(kind: type[State]) -> Schema:
    """Return the cached schema of a State subclass. Raises TypeError if a field or method is invalid."""
    if kind._schema is None:
        kind._schema = Schema(kind)
    return kind._schema

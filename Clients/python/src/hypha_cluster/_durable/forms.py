"""The form of a value: everything that a copy of it would contain. Only its digest is kept, and nothing is rebuilt from it.

The form of a collection is its items, and that of the application's object is its attributes. Any other object states its
own, through a registered codec or through `__reduce_ex__`, which `copy` and `pickle` use. So no class has to be known here.

An object that states none is a *resource*, such as a connection, or else it is *formless* data, such as a generator. A
library's object that contains a resource is one too, so the pools and counters of a client never count.
"""

from __future__ import annotations

import contextlib
import copyreg
import dataclasses
import email.message
import enum
import functools
import gc
import hashlib
import inspect
import io
import itertools
import marshal
import re
import sys
import zlib
from collections.abc import Callable, Generator, Iterable, Mapping, MappingView, Sequence, Set
from types import BuiltinMethodType, FunctionType, MethodType, MethodWrapperType, ModuleType, SimpleNamespace
from typing import Any, TypeVar, cast

import pydantic

from .._codecs import registered_codec
from .._version import is_distributed, is_installed, is_of_library
from . import objects
from .results import SCALARS, STANDARD_VALUES, fields_of

F = TypeVar("F", bound=Callable[..., Any])

ADDRESS = re.compile(r"0x[0-9a-fA-F]{6,}")
#: The digest of a resource of which nothing can be seen.
NO_STATE = ""
#: With one of these methods, an object stands for something outside the function, unless it also hands out its content.
_RESOURCE_METHODS = ("__aenter__", "__await__", "acquire", "connect", "fileno", "invoke", "qsize", "wait")
_CONTENT_METHODS = ("getvalue", "__array__", "__array_interface__")
_SIZE_METHODS = ("__len__", "__next__", "__anext__", *_CONTENT_METHODS)
#: With one of these, an object without a form is data. Others, such as a private key, are handles that never change.
_DATA_METHODS = ("__iter__", "__aiter__", "__len__", "copy", "feed")
_REDUCERS = frozenset({"__reduce__", "__reduce_ex__", "__getstate__"})
#: The most objects that are searched for the lock or the socket of a context manager.
_MAX_SEARCHED = 1000


class Kind(enum.Enum):
    #: Immutable, and described by its text.
    TEXT = enum.auto()
    BYTES = enum.auto()
    COLLECTION = enum.auto()
    #: A dataclass, a Pydantic model or a `SimpleNamespace`.
    RECORD = enum.auto()
    #: Any other object of the application's classes.
    OWN = enum.auto()
    FUNCTION = enum.auto()
    METHOD = enum.auto()
    #: A class or a module.
    NAME = enum.auto()
    RESOURCE = enum.auto()
    #: An object that has to state its form.
    LIBRARY = enum.auto()
    #: A library's context manager, which `Forms.kind` resolves to one of the last two.
    MANAGER = enum.auto()


def _cached(function: F) -> F:
    """It keeps the signature, which a type checker needs to accept a class as an argument."""
    return cast(F, functools.lru_cache(maxsize=4096)(function))


@_cached
def _has_any(kind: type, methods: tuple[str, ...]) -> bool:
    return any(vars(base).get(name) is not None for base in kind.__mro__ for name in methods)


@_cached
def _is_foreign(kind: type, packages: frozenset[str]) -> bool:
    package = kind.__module__.partition(".")[0]
    return package not in packages and (is_of_library(kind) or is_distributed(package))


def _is_third_party(kind: type, packages: frozenset[str]) -> bool:
    return _is_foreign(kind, packages) and kind.__module__.partition(".")[0] not in sys.stdlib_module_names


def _hides_state(base: type, packages: frozenset[str]) -> bool:
    """Whether the instances of its subclasses may have more state than their attributes."""
    is_native = inspect.isbuiltin(vars(base).get("__new__"))
    return is_native or (_is_foreign(base, packages) and not _REDUCERS.isdisjoint(vars(base)))


@_cached
def kind_of(kind: type, packages: frozenset[str]) -> Kind:
    """`packages` has those of the application, which may itself be installed."""
    if issubclass(kind, (str, enum.Enum, *STANDARD_VALUES)):
        return Kind.TEXT
    if issubclass(kind, bytes | bytearray | memoryview):
        return Kind.BYTES
    if issubclass(kind, (*objects.COLLECTIONS, MappingView)):
        return Kind.COLLECTION
    if issubclass(kind, type | ModuleType):
        return Kind.NAME
    if kind is FunctionType:
        return Kind.FUNCTION
    if issubclass(kind, MethodType | BuiltinMethodType | MethodWrapperType):
        return Kind.METHOD
    if issubclass(kind, pydantic.BaseModel):
        return Kind.RECORD
    if kind.__module__.startswith(objects.PACKAGE):
        return Kind.RESOURCE
    if kind is SimpleNamespace or dataclasses.is_dataclass(kind):
        return Kind.RECORD
    if not _is_foreign(kind, packages) and not any(_hides_state(it, packages) for it in kind.__mro__[:-1]):
        return Kind.OWN
    if _has_any(kind, _CONTENT_METHODS):
        return Kind.LIBRARY
    if _has_any(kind, _RESOURCE_METHODS):
        return Kind.RESOURCE
    return Kind.MANAGER if _has_any(kind, ("__enter__",)) else Kind.LIBRARY


@_cached
def _hides_position(kind: type) -> bool:
    """Whether it is an iterator whose progress only a form could show. A file shows it, and a cursor starts anew."""
    return _has_any(kind, ("__next__",)) and not issubclass(kind, io.IOBase) and not _has_any(kind, ("execute",))


@_cached
def _cached_properties(kind: type) -> frozenset[str]:
    members = (it for base in kind.__mro__ for it in vars(base).items())
    return frozenset(name for name, it in members if issubclass(type(it), functools.cached_property))


@_cached
def _is_managed(kind: type, packages: frozenset[str]) -> bool:
    """Whether a library, such as an ORM, may keep its bookkeeping in the instances of a class."""
    return any(_is_third_party(it, packages) for it in kind.__mro__)


def items_of(collection: Any) -> list[Any]:
    """The keys of a mapping come first, and then its values."""
    # Another thread may be changing it, and a jar of cookies may refuse to list them.
    with contextlib.suppress(Exception):
        return [*collection, *collection.values()] if isinstance(collection, Mapping) else list(collection)
    return []


class _HasResource(Exception):
    pass


@dataclasses.dataclass
class _Reading:
    tokens: list[Any] = dataclasses.field(default_factory=list)
    #: By id, the place of each object that has been read.
    seen: dict[int, int] = dataclasses.field(default_factory=dict)
    #: Those objects, so that no other gets one of their ids.
    kept: list[Any] = dataclasses.field(default_factory=list)
    #: It opens only collections and the fields of records.
    is_plain: bool = False

    def digest(self) -> str:
        # Later versions of the format tell equal strings apart.
        return hashlib.sha256(marshal.dumps(self.tokens, 2)).hexdigest()[:12]


class Forms:
    """Takes digests that can be compared within this process.

    It remembers the attributes that each object has had at its first reading, to recognize those that are loaded on demand.
    """

    def __init__(self, packages: frozenset[str], shared: Set[int] = frozenset()) -> None:
        #: The ids of objects that outlive the run. Their insides are not a part of any form.
        self._shared = shared
        self._packages = packages
        self._first_attributes: dict[int, tuple[Any, tuple[str, ...]]] = {}
        self._managers: dict[int, tuple[Any, Kind]] = {}
        self._module_variables: dict[str, set[int]] = {}
        #: How many objects it has met that have no form and seem to be no data.
        self._handles = 0
        #: The classes of the formless data that it has met.
        self.formless: list[type] = []

    def kind(self, value: Any) -> Kind:
        cls: type = type(value)
        if (kind := kind_of(cls, self._packages)) is not Kind.MANAGER:
            return kind
        if id(value) not in self._managers:
            self._managers[id(value)] = value, Kind.RESOURCE if self._guards_resource(value) else Kind.LIBRARY
        return self._managers[id(value)][1]

    def _guards_resource(self, manager: Any) -> bool:
        """Tells a client from a document. It follows the real references, because a client's form may omit its pool."""
        queue, seen = [manager], set[int]()
        for value in itertools.islice(queue, _MAX_SEARCHED):
            cls: type = type(value)
            kind = kind_of(cls, self._packages)
            is_native = kind is Kind.MANAGER and inspect.ismethoddescriptor(inspect.getattr_static(cls, "__enter__"))
            if kind is Kind.RESOURCE or is_native or issubclass(cls, Generator):
                return True
            if kind not in (Kind.NAME, Kind.FUNCTION, Kind.TEXT) and id(value) not in seen:
                seen.add(id(value))
                queue += [it for it in gc.get_referents(value) if type(it) not in SCALARS]
        return False

    def is_content(self, value: Any) -> bool:
        """Whether it is a library's document, table, buffer or iterator, whose state is what was put into it."""
        return type(value) not in SCALARS and self.kind(value) is Kind.LIBRARY and _has_any(type(value), _SIZE_METHODS)

    def digest(self, value: Any, owner: Any = None) -> str:
        """It leaves out `owner`, of which the value is an attribute."""
        reading = _Reading(seen={id(owner): 0})
        self._read([value], reading)
        return NO_STATE if reading.tokens == [...] else reading.digest()

    def plain_digest(self, value: Any, skipped: Iterable[Any] = ()) -> str:
        """Covers only collections and the fields of records. The value itself may be shared."""
        reading = _Reading(is_plain=True)
        if type(value) in SCALARS or self.kind(value) in (Kind.TEXT, Kind.BYTES):
            self._read([value], reading)
        else:
            reading.seen = dict.fromkeys(map(id, (value, *skipped)), 0)
            parts = self.plain_parts(value)
            self._read([type(value).__name__, *([id(value)] if parts is None else parts)], reading)
        return reading.digest()

    def plain_parts(self, value: Any) -> list[Any] | None:
        """None unless it is a collection or a record."""
        match self.kind(value):
            case Kind.COLLECTION:
                return items_of(value)
            case Kind.RECORD:
                return items_of(objects.without_transient(value, fields_of(value) or getattr(value, "__dict__", {})))
        return None

    def attributes(self, value: Any) -> dict[str, Any] | None:
        """The form of an object by name, or the variables of a closure. None if its form has no names."""
        kind = self.kind(value)
        if kind is Kind.FUNCTION:
            return self._closure(value)
        if kind not in (Kind.RECORD, Kind.OWN):
            return None
        return {} if self._is_singleton(value) else self._own_attributes(value)

    def _read(self, queue: list[Any], reading: _Reading, is_in_library: bool = False) -> None:
        """Reads breadth first, because a chain of objects may be longer than the stack."""
        tokens, seen, shared = reading.tokens, reading.seen, self._shared
        for value in queue:
            if (cls := type(value)) in SCALARS:
                tokens.append(value)
            elif (cls is dict or cls is list) and id(value) not in seen and id(value) not in shared:
                # Most of a large value takes this path.
                seen[id(value)] = len(seen)
                reading.kept.append(value)
                tokens.append((cls is dict, len(value)))
                parts = self._items(value) if cls is dict else value
                (tokens if SCALARS.issuperset(map(type, parts)) else queue).extend(parts)
            else:
                queue += self._open(value, reading, is_in_library)

    def _open(self, value: Any, reading: _Reading, is_in_library: bool) -> list[Any]:
        """Adds the token of a value, and returns the parts that remain to be read."""
        cls, kind, tokens = type(value), self.kind(value), reading.tokens
        if kind is Kind.TEXT:
            tokens.append((cls.__name__, str.__str__(value) if issubclass(cls, str) else str(value)))
        elif kind is Kind.BYTES:
            tokens.append((len(value), zlib.crc32(value.tobytes() if cls is memoryview else value)))
        elif id(value) in reading.seen:
            tokens.append((reading.seen[id(value)],))
        elif id(value) in self._shared and not (is_in_library and kind is Kind.RESOURCE):
            tokens.append((None, id(value)))
        else:
            reading.seen[id(value)] = len(reading.seen)
            reading.kept.append(value)
            if is_in_library or reading.is_plain or kind not in (Kind.LIBRARY, Kind.RESOURCE):
                parts = self.plain_parts(value) or [] if reading.is_plain else self._parts(value, kind)
                tokens.append((cls.__name__, len(parts)))
                return parts
            self._read_library(value, kind, reading)
        return []

    def _read_library(self, value: Any, kind: Kind, reading: _Reading) -> None:
        """Takes back what it has read if the object turns out to be a resource."""
        tokens, seen, formless = len(reading.tokens), len(reading.seen), len(self.formless)
        handles = self._handles
        try:
            parts = self._parts(value, kind)
            reading.tokens.append([type(value).__name__, len(parts)])
            self._read(parts, reading, is_in_library=True)
            if self._handles > handles and _hides_position(type(value)):
                # Its position may be in that handle, as with `re.finditer`.
                self.formless.append(type(value))
        except _HasResource:
            del reading.tokens[tokens:], self.formless[formless:]
            while len(reading.seen) > seen:
                reading.seen.popitem()
            reading.tokens.append(...)
            self._read(self._visible_state(value), reading)

    def _parts(self, value: Any, kind: Kind) -> list[Any]:
        if kind is Kind.COLLECTION:
            return self._items(value)
        if kind is Kind.NAME:
            return [value.__name__ if isinstance(value, type) else None]
        if kind is Kind.METHOD:
            return [getattr(value, "__name__", None), value.__self__]
        if (attributes := self.attributes(value)) is not None:
            return [*attributes, *attributes.values()]
        if (codec := registered_codec(type(value))) is not None:
            with contextlib.suppress(Exception):
                return [codec.encode(value)]
        if kind is Kind.RESOURCE:
            if type(value).__module__.startswith(objects.PACKAGE) or not _hides_position(type(value)):
                raise _HasResource
            self.formless.append(type(value))
            return []
        try:
            return [] if self._is_singleton(value) else self._reduced(value)
        except Exception:
            return self._without_form(value)

    def _items(self, collection: Any) -> list[Any]:
        kind = type(collection)
        if kind is dict:
            return [*collection, *collection.values()]
        is_own = kind is not list and not _is_foreign(kind, self._packages)
        return items_of(collection) + ([self._own_attributes(collection)] if is_own else [])

    def _closure(self, function: FunctionType) -> dict[str, Any]:
        """Of a library's wrapper, only the function inside it counts."""
        variables, package = objects.closure_of(function), str(function.__globals__.get("__name__")).partition(".")[0]
        is_own = package in self._packages or not is_installed(function.__code__.co_filename)
        return {name: it for name, it in variables.items() if is_own or type(it) in (FunctionType, MethodType)}

    def _own_attributes(self, value: Any) -> dict[str, Any]:
        kind: type = type(value)
        attributes = objects.attributes_of(value)
        if _is_managed(kind, self._packages):
            attributes = {name: it for name, it in attributes.items() if name[0] != "_" or not self._is_bookkeeping(it)}
        return self._without_caches(value, attributes, is_library=False)

    def _is_bookkeeping(self, value: Any) -> bool:
        kind: type = type(value)
        return self.kind(value) is Kind.LIBRARY and _is_third_party(kind, self._packages) and not self.is_content(value)

    def _without_caches(self, value: Any, attributes: dict[str, Any], is_library: bool) -> dict[str, Any]:
        """A new attribute is a cache if the class computes one of its name, or if it is private to a library."""
        kind: type = type(value)
        if caches := _cached_properties(kind):
            attributes = {name: it for name, it in attributes.items() if name not in caches}
        names = tuple(attributes)
        if (first := self._first_attributes.setdefault(id(value), (value, names))[1]) == names:
            return attributes

        def is_cache(name: str) -> bool:
            member = inspect.getattr_static(kind, str(name), None)
            is_descriptor = hasattr(type(member), "__get__") and not inspect.ismemberdescriptor(member)
            return is_descriptor or (is_library and str(name).startswith("_") and not str(name).endswith("__"))

        kept = {name: attributes.get(name, ...) for name in first if name in attributes or not is_cache(name)}
        return kept | {name: it for name, it in attributes.items() if name not in kept and not is_cache(name)}

    def _is_singleton(self, value: Any) -> bool:
        """Whether it is a variable of the module that defines its class."""
        if (module := type(value).__module__) not in self._module_variables:
            self._module_variables[module] = set(map(id, list(objects.module_variables(type(value)).values())))
        return id(value) in self._module_variables[module]

    def _reduced(self, value: Any) -> list[Any]:
        kind: Any = type(value)
        reduced: Any = (
            copyreg.dispatch_table[kind](value) if kind in copyreg.dispatch_table else kind.__reduce_ex__(value, 4)
        )
        if isinstance(reduced, str):
            return [reduced]
        parts: list[Any] = [*reduced, None, None, None]
        arguments, state, items, pairs = parts[1:5]
        if type(state) is tuple and len(state) == 2 and type(state[1]) is dict and isinstance(state[0], dict | None):
            # The attributes in `__dict__`, and those in slots.
            state = (state[0] or {}) | state[1]
        elif type(state) is tuple and type(own := getattr(value, "__dict__", None)) is dict:
            # A native class appends its `__dict__` once that is not empty.
            arguments, state = [*arguments, *(it for it in state if it is not own)], own
        if type(state) is dict and SCALARS.issuperset(map(type, state)):
            state = {name: None if _is_private_table(name, it) else it for name, it in state.items()}
            state = self._without_caches(value, objects.without_transient(value, state), is_library=True)
        if isinstance(value, email.message.Message):
            state = state | {"_headers": _without_boundary(value)}
        return [*arguments, state, *(items or ()), *itertools.chain.from_iterable(pairs or ())]

    def _without_form(self, value: Any) -> list[Any]:
        kind: type = type(value)
        if issubclass(kind, Sequence):
            return items_of(value)
        has_content = issubclass(kind, Generator) or _has_any(kind, (*_CONTENT_METHODS, "feed"))
        if _has_any(kind, ("close",)) and not has_content:
            raise _HasResource
        if not _has_any(kind, _DATA_METHODS):
            self._handles += 1
            contents = [it for it in gc.get_referents(value) if self.is_content(it)]
            return self._visible_state(value) + contents
        self.formless.append(kind)
        return []

    def _visible_state(self, resource: Any) -> list[Any]:
        """What a resource shows of the state that a replay would lose."""
        kind: type = type(resource)
        if kind.__module__.startswith(objects.PACKAGE):
            return []
        state: list[Any] = []
        if objects.is_client(resource) and inspect.getattr_static(resource, "headers", None) is not None:
            state.append(getattr(resource, "headers", None))
        if _has_any(kind, ("qsize",)):
            state.append(self._queued_data(resource))
        # It may be closed, or belong to another thread.
        with contextlib.suppress(Exception):
            connection = resource.connection if _has_any(kind, ("fetchone",)) else resource
            if _has_any(type(connection), ("total_changes",)) and (connection.in_transaction or _is_in_memory(connection)):
                state.append(connection.total_changes)
        # A mapped file is a buffer with a position.
        with contextlib.suppress(Exception), memoryview(resource) as content:
            state += [None if content.readonly else zlib.crc32(content), resource.tell()]
        return state + _file_states(resource)

    def _queued_data(self, queue: Any) -> Any:
        """A queue of other objects is a pool of resources."""
        if (items := getattr(queue, "queue", getattr(queue, "_queue", None))) is None:
            with contextlib.suppress(Exception):
                return queue.qsize()
        data = (Kind.TEXT, Kind.BYTES, Kind.COLLECTION, Kind.RECORD)
        return [it for it in items_of(items) if type(it) in SCALARS or self.kind(it) in data or self.is_content(it)]


class StableForms(Forms):
    """Takes digests that are the same in every process, for the objects that `is_content` accepts."""

    def _items(self, collection: Any) -> list[Any]:
        def text(value: Any) -> str:
            return value if type(value) is str else ADDRESS.sub("", repr(value))

        items = items_of(collection)
        if isinstance(collection, Set):
            return sorted(map(text, items))
        if not isinstance(collection, Mapping):
            return items
        pairs = sorted(zip(items[: len(items) // 2], items[len(items) // 2 :], strict=True), key=lambda it: text(it[0]))
        return list(itertools.chain.from_iterable(pairs))

    def _reduced(self, value: Any) -> list[Any]:
        """The layout of a table or a tensor in memory depends on its history, and on the version of its library."""
        if not _has_any(type(value), ("__array__",)):
            return super()._reduced(value)
        array, labels = value.__array__(), [list(it) for it in getattr(value, "axes", ())]
        return [list(array.shape), labels, array.tolist() if array.dtype.hasobject else array.tobytes()]

    def _is_singleton(self, value: Any) -> bool:
        return super()._is_singleton(value) and not self.is_content(value)

    def _visible_state(self, resource: Any) -> list[Any]:
        return []


def _is_private_table(name: Any, value: Any) -> bool:
    """Whether a library's attribute is a cache, or an empty table that it may create when that is first read."""
    return str(name).startswith("_") and type(value) is dict and (not value or "cache" in name)


def _without_boundary(message: email.message.Message) -> list[Any]:
    """The headers of a mail. Sending it adds a random boundary, which changes nothing for a reader."""
    headers: list[Any] = [(name, str(it)) for name, it in message.raw_items() if name.lower() != "content-type"]
    return headers + [it for it in message.get_params() or () if it[0].lower() != "boundary"]


def _is_in_memory(connection: Any) -> bool:
    """Whether an SQLite database has no file, so that even its committed rows end with the process."""
    with contextlib.closing(connection.cursor()) as cursor:
        cursor.row_factory = None
        return not cursor.execute("pragma database_list").fetchone()[2]


def _file_states(resource: Any) -> list[Any]:
    """The position of a file, and the progress of the files and buffers to which an archive or a writer writes."""
    references = [*gc.get_referents(resource), *getattr(resource, "__dict__", {}).values()]
    owners = (it.__self__ if type(it) is BuiltinMethodType else it for it in references)
    files: dict[int, Any] = {id(it): it for it in (resource, *owners) if issubclass(type(it), io.IOBase)}
    states: list[Any] = []
    for file in files.values():
        # It may be closed, or a pipe.
        with contextlib.suppress(Exception):
            if isinstance(file, io.StringIO | io.BytesIO):
                states.append(file.getvalue())
            elif "a" not in str(getattr(file, "mode", "")) and file.seekable() and (file is resource or file.writable()):
                # A text file refuses to tell its position during a loop.
                states.append(None)
                states[-1] = file.tell()
    return states

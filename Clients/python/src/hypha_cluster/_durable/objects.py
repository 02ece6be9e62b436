"""The objects that a step receives: whose they are, what identifies them, and what the step has changed in them.

A step must not change an object of the application's classes that its function holds. Global objects, objects of
installed libraries and the attributes in a class's `__transient__` are exempt.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import enum
import functools
import inspect
import io
import itertools
import pickle
import queue
import random
import re
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from datetime import date
from types import AsyncGeneratorType, CodeType, FrameType, FunctionType, GeneratorType, ModuleType, SimpleNamespace
from typing import Any

import pydantic

from .._codecs import array_checksum
from .._version import is_installed, is_of_library
from .results import SCALARS, STANDARD_VALUES, fields_of

PACKAGE = __name__.partition(".")[0] + "."
COLLECTIONS = (list, tuple, deque, set, frozenset, Mapping)
_TEXTS = (str, enum.Enum, *STANDARD_VALUES)
_Opener = Callable[[Any], dict[str, Any] | None]
#: The most parts that identify an object, or are searched for another one.
_MAX_PARTS = 1000
_HASH_MODULES = ("_hashlib", "_blake2", "hmac")
#: Credentials and limits, which may change while a function runs.
_SETTING = re.compile("(api|access|auth|refresh)_?(key|token)|secret|password|timeout|retries")


def callers(frame: FrameType | None) -> Iterator[FrameType]:
    """The application's frames from this one outwards, up to the beginning of the function, step or branch."""
    while frame is not None and not frame.f_globals.get("__name__", "").startswith((PACKAGE, "asyncio.", "threading")):
        yield frame
        frame = frame.f_back


def _module_variables(kind: type) -> dict[str, Any]:
    return getattr(sys.modules.get(kind.__module__), "__dict__", {})


def _is_among(value: Any, variables: dict[str, Any]) -> bool:
    return id(value) in map(id, list(variables.values()))


def contains_code(outer: CodeType, inner: CodeType) -> bool:
    return outer is inner or any(contains_code(it, inner) for it in outer.co_consts if isinstance(it, CodeType))


def _variables(frame: FrameType) -> dict[str, Any]:
    """Before Python 3.13, reading them leaves a copy in the frame, which must not delay the cleanup of a generator."""
    variables = dict(copy := frame.f_locals)
    if sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        for name, it in variables.items():
            if type(it) in (GeneratorType, AsyncGeneratorType):
                del copy[name]
    return variables


class Holdings:
    """Tells the values that a function holds, which a replay creates anew, from those that outlive its run.

    It keeps only the ids of the function's variables, because a generator among them cleans up when it is dropped.
    """

    def __init__(self, frames: list[FrameType], root: CodeType | None, values: dict[str, Any]) -> None:
        #: The application may itself be installed.
        self._packages = {it.f_globals.get("__name__", "").partition(".")[0] for it in (*frames[:1], *frames[-1:])}
        self._outermost = id(frames[-1].f_locals.get("self") if frames else None)
        self._globals: set[int] = set()
        self._enclosing: set[int] = set()
        variables: dict[int, Any] = {}
        for frame in frames:
            self._globals.update(map(id, list(frame.f_globals.values())))
            # A branch has no frame of the durable function, but uses its variables.
            outer = root if root is not None and contains_code(root, frame.f_code) else frame.f_code
            for name, it in _variables(frame).items():
                if name in frame.f_code.co_freevars and name in outer.co_freevars:
                    self._enclosing.add(id(it))
                # Only the caller of a method knows where its object comes from.
                elif name != "self":
                    self._enclosing.discard(id(it))
                    variables[id(it)] = it
        self._variables = set(variables)
        #: Those of `values` that the function holds.
        self.held = {label: it for label, it in values.items() if self._holds(it, variables)}

    def is_outermost(self, value: Any) -> bool:
        """Whether it is the object of the outermost method, which may outlive the run."""
        return id(value) == self._outermost

    def is_global(self, value: Any) -> bool:
        return id(value) in self._globals

    def is_shared(self, value: Any) -> bool:
        return type(value) not in SCALARS and (self.is_global(value) or id(value) in self._enclosing)

    def is_in_variable(self, value: Any) -> bool:
        return id(value) in self._variables

    def _holds(self, value: Any, variables: dict[int, Any]) -> bool:
        if self.is_shared(value) or is_opaque(value):
            return False
        if self.is_in_variable(value):
            return True
        # Plain data is watched wherever it comes from, so it is not worth a search.
        return type(value) not in (dict, tuple) and any(
            it is value for root in variables.values() for it in _walk(root, self._state, self.is_shared)
        )

    def _state(self, value: Any) -> dict[str, Any]:
        """The parts of an object that a step must not change."""
        kind = type(value)
        if kind is dict or kind is list or is_opaque(value):
            return {}
        if inspect.isfunction(value):
            return closure_of(value)
        is_data = kind is SimpleNamespace or fields_of(value) is not None
        if not is_data and is_of_library(kind) and kind.__module__.partition(".")[0] not in self._packages:
            return _unsaved_state(value)
        if _is_among(value, _module_variables(kind)):
            return {}
        attributes = attributes_of(value).items()
        return {name: it for name, it in attributes if not isinstance(getattr(kind, name, None), functools.cached_property)}

    def snapshot(self, value: Any) -> dict[str, list[Any]]:
        parts = self._state(value) | ({"content": value} if _has_content(value) else {})
        return {name: sketch(it, self._state, self.is_shared, sys.maxsize) for name, it in parts.items()}


def _has_content(value: Any) -> bool:
    return isinstance(value, COLLECTIONS) or array_checksum(value) is not None


def changed_attributes(value: Any, before: dict[str, list[Any]], after: dict[str, list[Any]]) -> list[str]:
    """Only data counts. A connection does not, nor an attribute that a descriptor has loaded on demand."""
    changed = sorted(name for name, it in after.items() if it and it != before.get(name))
    if inspect.isfunction(value):
        return [f"`{name}` through {value.__name__}()" for name in changed]
    names = (name for name in changed if name in before or not hasattr(getattr(type(value), name, None), "__get__"))
    return [f"`{type(value).__name__}.{name}`" for name in names]


@functools.lru_cache(maxsize=1024)
def is_application_variable(variable: ContextVar[Any], root: CodeType | None, is_received: bool) -> bool:
    """Whether a step, a module or a class of the application has it, other than by an import from a library."""
    # Ordinary access would load a lazy module.
    modules = [
        object.__getattribute__(it, "__dict__") for it in list(sys.modules.values()) if issubclass(type(it), ModuleType)
    ]
    # The application may itself be installed.
    packages = {_package(it) for it in modules if root is not None and it.get("__file__") == root.co_filename}
    own, libraries = list[dict[str, Any]](), list[dict[str, Any]]()
    for module in modules:
        is_own = _package(module) in packages or not is_installed(module.get("__file__") or "")
        (own if is_own and f"{_package(module)}." != PACKAGE else libraries).append(module)
    is_known = is_received or any(_declares(it, variable) for it in own)
    return is_known and not any(_declares(it, variable) for it in libraries)


def _package(module: dict[str, Any]) -> str:
    return str(module.get("__name__")).partition(".")[0]


def _declares(module: dict[str, Any], value: Any) -> bool:
    """Whether it is a variable of the module, or of a class that the module defines."""
    classes = (vars(it) for it in list(module.values()) if issubclass(type(it), type))
    return _is_among(value, module) or any(
        _is_among(value, it) for it in classes if it.get("__module__") == module.get("__name__")
    )


def without_transient(value: Any, attributes: dict[str, Any]) -> dict[str, Any]:
    if not (names := getattr(type(value), "__transient__", ())):
        return attributes
    return {name: it for name, it in attributes.items() if name not in ([names] if isinstance(names, str) else names)}


def attributes_of(value: Any) -> dict[str, Any]:
    return without_transient(value, _all_attributes(value))


def _all_attributes(value: Any) -> dict[str, Any]:
    if (fields := fields_of(value)) is not None:
        return fields | getattr(value, "__dict__", {}) | (getattr(value, "__pydantic_private__", None) or {})
    kind = type(value)
    slots = (name for base in kind.__mro__ for name, it in vars(base).items() if inspect.ismemberdescriptor(it))
    attributes = {name: getattr(value, name, None) for name in slots} if hasattr(kind, "__slots__") else {}
    return attributes | dict(getattr(value, "__dict__", {}))


def is_client(value: Any) -> bool:
    """A client, a session or a connection has counters, descriptors and pools."""
    return hasattr(type(value), "__enter__") or hasattr(type(value), "__aenter__")


def is_label(name: str, value: Any) -> bool:
    return isinstance(value, str) or name.rpartition("_")[2] == "id"


def is_setting(name: str) -> bool:
    return _SETTING.search(name) is not None


def is_opaque(value: Any) -> bool:
    return inspect.isclass(value) or inspect.ismodule(value) or type(value).__module__.startswith(PACKAGE)


def closure_of(function: FunctionType) -> dict[str, Any]:
    variables = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        # A variable may not have a value yet.
        with contextlib.suppress(ValueError):
            variables[name] = cell.cell_contents
    return variables


@functools.lru_cache(maxsize=1024)
def _parameters(kind: type) -> dict[str, bool]:
    """Whether each parameter of the constructors is required."""
    constructors = filter(inspect.isfunction, (vars(base).get("__init__") for base in reversed(kind.__mro__)))
    parameters = (it for function in constructors for it in list(inspect.signature(function).parameters.values())[1:])
    return {it.name: it.default is it.empty for it in parameters if it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD)}


def _given(value: Any, attributes: dict[str, Any]) -> set[str]:
    """The attributes that hold the arguments of the constructor."""
    kind: type = type(value)
    if issubclass(kind, pydantic.BaseModel):
        return set(value.model_fields_set)
    if dataclasses.is_dataclass(kind):
        return {it.name for it in dataclasses.fields(kind) if it.init and it.default_factory is dataclasses.MISSING}
    parameters = _parameters(value.__class__)
    named = {name for name in attributes if name.lstrip("_") in parameters}
    if is_of_library(kind) or _is_among(value, _module_variables(kind)):
        return {name for name in named if is_label(name, attributes[name])}
    stored = {name.lstrip("_") for name in _all_attributes(value)}
    if all(name in stored or is_setting(name) for name, is_required in parameters.items() if is_required):
        return named
    # An argument is stored under another name, so everything counts that cannot be a reading of the clock.
    return named | {name for name, it in attributes.items() if not isinstance(it, float | date)}


def identifying_parts(value: Any) -> dict[str, Any]:
    """The id of an object, or else what it or a closure was created from."""
    if is_opaque(value) or hasattr(type(value), "get_secret_value"):
        return {}
    if inspect.ismethod(value):
        return identifying_parts(value.__self__)
    if inspect.isfunction(value):
        return closure_of(value)
    if inspect.getattr_static(value, "id", None) is not None:
        return {"id": getattr(value, "id", None)}
    attributes = attributes_of(value)
    parts = {name: attributes[name] for name in _given(value, attributes) & attributes.keys() if not is_setting(name)}
    return {name: it for name, it in parts.items() if not is_client(value) or is_label(name, it)}


def _walk(value: Any, parts_of: _Opener, skips: Callable[[Any], bool] | None, most: int = _MAX_PARTS) -> Iterator[Any]:
    """A value and its first parts, breadth first."""
    found, opened = [value], set()
    for it in found:
        if skips is not None and skips(it):
            continue
        yield it
        if type(it) in SCALARS or len(found) == most or isinstance(it, (set, frozenset, *_TEXTS)) or id(it) in opened:
            continue
        # Another thread may be changing it, and a jar of cookies may refuse to list them.
        with contextlib.suppress(Exception):
            # Without a limit, a collection that contains itself would never end.
            if most > _MAX_PARTS or not isinstance(it, COLLECTIONS):
                opened.add(id(it))
            if isinstance(it, COLLECTIONS):
                parts = it.values() if isinstance(it, Mapping) else it
            else:
                parts = [part for _, part in sorted((parts_of(it) or {}).items())]
            found += itertools.islice(parts, most - len(found))


def sketch(value: Any, parts_of: _Opener, skips: Callable[[Any], bool] | None = None, most: int = _MAX_PARTS) -> list[Any]:
    """JSON for the first parts of a value. `parts_of` opens objects, and `skips` leaves some out."""
    if type(value) in SCALARS:
        return [value]
    forms: list[Any] = []
    for it in _walk(value, parts_of, skips, most):
        if type(it) in SCALARS:
            forms.append(it)
        elif isinstance(it, _TEXTS):
            forms.append(str(it))
        elif isinstance(it, set | frozenset):
            forms.append(sorted(str(part) for part in list(it) if type(part) in SCALARS) if len(it) < most else len(it))
        elif isinstance(it, COLLECTIONS):
            forms.append([len(it)])
        elif isinstance(it, bytes | bytearray):
            forms.append(zlib.crc32(it))
        elif most > _MAX_PARTS and (checksum := array_checksum(it)) is not None:
            forms.append(checksum)
    return forms


def progress_of(value: Any) -> Any:
    """Changes when a counter, a random generator, a hash or a queue of data is used. None for any other object."""
    if type(value) is itertools.count:
        return repr(value)
    if type(value) is random.Random or (type(value).__module__.startswith("numpy.random.") and not callable(value)):
        return zlib.crc32(pickle.dumps(value))
    if isinstance(value, queue.SimpleQueue):
        return value.qsize()
    if type(value).__module__ in _HASH_MODULES and hasattr(value, "digest"):
        return (value.digest() if value.digest_size else value.digest(16)).hex()
    if isinstance(value, queue.Queue | asyncio.Queue):
        # A queue of other objects is a pool of resources.
        items = list(getattr(value, "queue", None) or getattr(value, "_queue", ()))
        return [id(it) for it in items if type(it) in SCALARS or isinstance(it, COLLECTIONS) or fields_of(it) is not None]
    return None


def _unsaved_state(value: Any) -> dict[str, Any]:
    """The only state of a library's object that is watched."""
    state: dict[str, Any] = {"content": writes} if (writes := _unsaved_writes(value)) else {}
    if (progress := progress_of(value)) is not None:
        state["content"] = progress
    if is_client(value) and inspect.getattr_static(value, "headers", None) is not None:
        state["headers"] = getattr(value, "headers", None)
    return state


def _unsaved_writes(value: Any) -> int:
    """Changes with each write that a replay would lose: to a buffer, a file that it truncates, or an open transaction."""
    # It may be closed, or belong to another thread.
    with contextlib.suppress(Exception):
        if isinstance(value, io.StringIO | io.BytesIO):
            return hash(value.getvalue())
        if isinstance(value, io.IOBase) and "w" in getattr(value, "mode", ""):
            return value.tell()
        connection = value.connection if hasattr(type(value), "fetchone") else value
        if hasattr(type(connection), "total_changes") and connection.in_transaction:
            return int(connection.total_changes)
    return 0

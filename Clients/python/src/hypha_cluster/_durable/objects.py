"""The objects that a step receives: whose they are, and what identifies them."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import functools
import gc
import inspect
import itertools
import re
import sys
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from datetime import date
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

import pydantic

from .._version import is_installed, is_of_library
from .results import SCALARS, STANDARD_VALUES, fields_of

PACKAGE = __name__.partition(".")[0] + "."
COLLECTIONS = (list, tuple, deque, set, frozenset, Mapping)
_TEXTS = (str, enum.Enum, *STANDARD_VALUES)
#: The most parts that identify an object.
_MAX_PARTS = 1000
#: Credentials and limits, which may change while a function runs.
_SETTING = re.compile("(api|access|auth|refresh)_?(key|token)|secret|password|timeout|retries")


def callers(frame: FrameType | None) -> Iterator[FrameType]:
    """The application's frames from this one outwards, up to the beginning of the function, step or branch."""
    while frame is not None and not frame.f_globals.get("__name__", "").startswith((PACKAGE, "asyncio.", "threading")):
        yield frame
        frame = frame.f_back


def module_variables(kind: type) -> dict[str, Any]:
    return getattr(sys.modules.get(kind.__module__), "__dict__", {})


def _is_among(value: Any, variables: dict[str, Any]) -> bool:
    return id(value) in map(id, list(variables.values()))


def contains_code(outer: CodeType, inner: CodeType) -> bool:
    return outer is inner or any(contains_code(it, inner) for it in outer.co_consts if isinstance(it, CodeType))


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


@functools.lru_cache(maxsize=1024)
def _slots(kind: type) -> tuple[str, ...]:
    names = (name for base in kind.__mro__ for name, it in vars(base).items() if inspect.ismemberdescriptor(it))
    return tuple(names) if hasattr(kind, "__slots__") else ()


def _all_attributes(value: Any) -> dict[str, Any]:
    kind: type = type(value)
    if (fields := fields_of(value)) is not None:
        return fields | getattr(value, "__dict__", {}) | (getattr(value, "__pydantic_private__", None) or {})
    return {name: getattr(value, name, None) for name in _slots(kind)} | dict(getattr(value, "__dict__", {}))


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
    if is_of_library(kind) or _is_among(value, module_variables(kind)):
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


def _walk(value: Any, skips: Callable[[Any], bool] | None) -> Iterator[Any]:
    """A value and its first identifying parts, breadth first."""
    found, opened = [value], set()
    for it in found:
        if skips is not None and skips(it):
            continue
        yield it
        is_full = len(found) == _MAX_PARTS
        if type(it) in SCALARS or is_full or isinstance(it, (set, frozenset, *_TEXTS)) or id(it) in opened:
            continue
        # Another thread may be changing it, and a jar of cookies may refuse to list them.
        with contextlib.suppress(Exception):
            if isinstance(it, COLLECTIONS):
                parts = it.values() if isinstance(it, Mapping) else it
            else:
                opened.add(id(it))
                parts = [part for _, part in sorted(identifying_parts(it).items())]
            found += itertools.islice(parts, _MAX_PARTS - len(found))


def sketch(value: Any, skips: Callable[[Any], bool] | None = None) -> list[Any]:
    """JSON for the first identifying parts of a value. `skips` leaves some out."""
    if type(value) in SCALARS:
        return [value]
    forms: list[Any] = []
    for it in _walk(value, skips):
        if type(it) in SCALARS:
            forms.append(it)
        elif isinstance(it, _TEXTS):
            forms.append(str(it))
        elif isinstance(it, set | frozenset):
            is_small = len(it) < _MAX_PARTS
            forms.append(sorted(str(part) for part in list(it) if type(part) in SCALARS) if is_small else len(it))
        elif isinstance(it, COLLECTIONS):
            forms.append([len(it)])
        elif isinstance(it, bytes | bytearray):
            forms.append(zlib.crc32(it))
    return forms


def referents(value: Any, limit: int | None = None) -> list[Any]:
    """The objects that a native one refers to. Its lists may have unset items, and reading one of those crashes Python."""
    parts = gc.get_referents(value)[:limit]
    for place, part in enumerate(parts):
        if type(part) in (list, tuple) and len(items := gc.get_referents(part)) < len(part):
            parts[place] = items
    return parts

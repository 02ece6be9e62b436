"""The objects that a step receives: whose they are, what identifies them, and what the step has changed in them."""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import inspect
import io
import itertools
import re
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from types import FrameType
from typing import Any

import pydantic

from .results import SCALARS, STANDARD_VALUES, fields_of
from .usage import given_attributes, updated_attributes, usage

PACKAGE = __name__.partition(".")[0] + "."
COLLECTIONS = (list, tuple, deque, set, frozenset, Mapping)
#: A sketch has at most this many parts, so that an object with a large cache does not slow its steps down.
_MAX_PARTS = 64
#: These may be rotated while a function runs.
_CREDENTIAL = re.compile("(api|access|auth|refresh)_?(key|token)|secret|password")


def callers(frame: FrameType | None) -> Iterator[FrameType]:
    """The application's frames from this one outwards, up to the beginning of the function, step or branch."""
    while frame is not None and not frame.f_globals.get("__name__", "").startswith((PACKAGE, "asyncio.", "threading")):
        yield frame
        frame = frame.f_back


def ownership(frames: list[FrameType]) -> dict[int, bool]:
    """By id, whether a value is in the function's own variables, or else a global one that outlives the run."""
    is_own: dict[int, bool] = {}
    for frame in frames:
        code, variables = frame.f_code, frame.f_globals
        is_own |= {id(variables[name]): False for name in code.co_names if name in variables}
        # Only the caller of a method knows where its object comes from.
        is_own |= {id(it): name not in code.co_freevars for name, it in frame.f_locals.items() if name != "self"}
    return is_own


def attributes_of(value: Any) -> dict[str, Any]:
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


def is_opaque(value: Any) -> bool:
    return inspect.isclass(value) or inspect.ismodule(value) or type(value).__module__.startswith(PACKAGE)


def _given(value: Any) -> frozenset[str]:
    kind: type = type(value)
    if issubclass(kind, pydantic.BaseModel):
        return frozenset(value.model_fields_set)
    if dataclasses.is_dataclass(kind):
        return frozenset(it.name for it in dataclasses.fields(kind) if it.init and it.default_factory is dataclasses.MISSING)
    return given_attributes(value.__class__)


def identifying_parts(value: Any) -> dict[str, Any]:
    """The id of an object, or else what it or a closure was created from, without the state that it maintains."""
    if is_opaque(value) or hasattr(type(value), "get_secret_value"):
        return {}
    if inspect.ismethod(value):
        return identifying_parts(value.__self__)
    if inspect.isfunction(value):
        parts, updated = {}, usage(value.__code__).updates
        for name, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            # A variable may not have a value yet.
            with contextlib.suppress(ValueError):
                parts[name] = cell.cell_contents
        return {name: it for name, it in parts.items() if name.lstrip("_") not in updated}
    if inspect.getattr_static(value, "id", None) is not None:
        return {"id": getattr(value, "id", None)}
    kind: type = type(value)
    given, updated = _given(value), updated_attributes(kind)
    parts = {name: it for name, it in attributes_of(value).items() if name in given and not _CREDENTIAL.search(name)}
    if is_client(value):
        return {name: it for name, it in parts.items() if is_label(name, it)}
    return {name: it for name, it in parts.items() if is_label(name, it) or name.lstrip("_") not in updated}


def sketch(value: Any, parts_of: Callable[[Any], dict[str, Any] | None]) -> list[Any]:
    """JSON for the first parts of a value, breadth first. `parts_of` opens objects."""
    queue, forms = [value], list[Any]()
    for it in queue:
        parts: Any = ()
        if type(it) in SCALARS:
            forms.append(it)
        elif isinstance(it, (str, enum.Enum, *STANDARD_VALUES)):
            forms.append(str(it))
        elif isinstance(it, set | frozenset):
            forms.append(
                sorted(str(part) for part in list(it) if type(part) in SCALARS) if len(it) < _MAX_PARTS else len(it)
            )
        elif isinstance(it, COLLECTIONS):
            forms.append([len(it)])
            parts = it.values() if isinstance(it, Mapping) else it
        else:
            parts = [part for _, part in sorted((parts_of(it) or {}).items())]
        # Another thread may be changing it, and a jar of cookies may refuse to list them.
        with contextlib.suppress(Exception):
            queue += itertools.islice(parts, _MAX_PARTS - len(queue))
    return forms


def snapshot(value: Any) -> dict[str, list[Any]]:
    return {name: sketch(it, fields_of) for name, it in attributes_of(value).items()}


def changed_attributes(value: Any, before: dict[str, list[Any]]) -> list[str]:
    """Only data counts. A connection does not, nor an attribute that a descriptor has loaded on demand."""
    changed = (name for name, it in snapshot(value).items() if it and it != before.get(name))
    return [name for name in changed if name in before or not hasattr(getattr(type(value), name, None), "__get__")]


def unsaved_writes(value: Any) -> int:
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

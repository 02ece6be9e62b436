"""Decides which classes stored data may name. Every decoder asks here before it creates an instance.

Other agents may have written a journal, a thread or a store. So a name in them is only looked up among the loaded classes,
and the class has to be declared by the program, on the safe list, or *passive*. A passive class is a plain record of the
program, whose fields have only such classes.

The decision does not depend on the steps that a process has run before, so the first run and a replay agree.
"""

from __future__ import annotations

import abc
import collections
import datetime
import enum
import functools
import inspect
import ipaddress
import pathlib
import sys
import weakref
from decimal import Decimal
from typing import Any, Generic, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from typing_extensions import is_typeddict

from ._annotations import has_fields, is_class, parts_of
from ._definition import Definition, innermost
from ._file import File
from ._records import has_inert_attributes, is_inert_annotation
from ._version import is_of_library

T = TypeVar("T")

_SAFE_CLASSES = frozenset(
    {
        *(str, int, float, bytes, list, dict, tuple, set, frozenset),
        *(collections.deque, collections.Counter, collections.OrderedDict),
        *(datetime.date, datetime.time, datetime.datetime, datetime.timedelta, datetime.timezone, ZoneInfo),
        *(pathlib.PurePosixPath, pathlib.PureWindowsPath, pathlib.PosixPath, pathlib.WindowsPath),
        *(ipaddress.IPv4Address, ipaddress.IPv4Interface, ipaddress.IPv4Network),
        *(ipaddress.IPv6Address, ipaddress.IPv6Interface, ipaddress.IPv6Network),
        *(Decimal, UUID, File, pydantic.SecretStr, pydantic.SecretBytes),
    }
)
#: The Pydantic models in these modules describe the responses of an API.
_SAFE_MODULES = (f"{__package__}.models.", "openai.types.", "anthropic.types.")
_NEUTRAL_BASES = frozenset({object, Generic, abc.ABC, pydantic.BaseModel, pydantic.RootModel})

_declared: weakref.WeakSet[type] = weakref.WeakSet()
_passive: weakref.WeakSet[type] = weakref.WeakSet()


class UndeclaredClass(ValueError):
    def __init__(self, kind: type) -> None:
        super().__init__(
            f"the class {class_name(kind)} is not declared for stored data; name it in the step's return type or the "
            f"graph's state, or call hypha_cluster.storable({kind.__name__}) at the top of the program"
        )


def storable(kind: type[T]) -> type[T]:
    """Declares that journals, threads and stores may contain a class and the classes of its fields. Returns the class.

    Anyone who can write that data can then create instances with any field values, which runs the class's validators and
    `__post_init__`. Call it while the program is imported, or use it as a decorator.
    """
    if not is_class(kind):
        raise TypeError(f"storable() takes a class, found {kind!r}")
    _declared.add(kind)
    return kind


def declare(*annotations: Any) -> None:
    """Like `storable`, for the classes in annotations such as `list[Order]`."""
    _declared.update(filter(is_class, parts_of(list(annotations))))


def class_name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def find_loaded(module: str, path: str) -> Any:
    """Runs no code. `getattr` would run properties, and the imports of lazy modules."""
    return functools.reduce(
        lambda it, name: inspect.getattr_static(it, name, None), path.split("."), sys.modules.get(module)
    )


def find_class(name: str) -> type | None:
    module, _, path = name.partition(":")
    return found if is_class(found := find_loaded(module, path)) else None


def storable_class(name: str, annotations: tuple[Any, ...] = ()) -> type:
    """Raises ValueError unless stored data may name the class. `annotations` can have classes that a function defines."""
    kind = next((it for it in _classes_in(annotations) if class_name(it) == name), None) or find_class(name)
    if kind is None:
        raise ValueError(f"the class {name} cannot be found; annotate the return type of the step's function")
    require_storable(kind, annotations)
    return kind


def declared_classes() -> list[type]:
    """It expands the declarations only now, because a field may name a class that is defined later."""
    declare(*_declared)
    return list(_declared)


def require_storable(kind: type, annotations: tuple[Any, ...] = ()) -> None:
    """Raises `UndeclaredClass` unless stored data may name this class. `annotations` declare classes for this value only."""
    if kind in _passive or _is_trusted(kind) or kind in _classes_in(annotations) or kind in declared_classes():
        return
    if not _is_passive(kind):
        raise UndeclaredClass(kind)
    _passive.add(kind)


@functools.lru_cache(maxsize=1024)
def _classes_in(annotations: tuple[Any, ...]) -> frozenset[type]:
    return frozenset(filter(is_class, parts_of(list(annotations))))


def _is_trusted(kind: type) -> bool:
    if kind in _SAFE_CLASSES or kind in _declared:
        return True
    if issubclass(kind, enum.Enum):
        # Its members exist already.
        has_standard_lookup = all(it.__module__ == "enum" for it in kind.__mro__ if "_missing_" in vars(it))
        return has_standard_lookup and type(kind).__call__ is enum.EnumMeta.__call__
    if (generic := vars(kind).get("__pydantic_generic_metadata__")) and generic["origin"]:
        parts = parts_of([generic["origin"], *generic["args"]], enters=lambda _: False)
        return all(is_inert_annotation(it) or (is_class(it) and _is_trusted(it)) for it in parts)
    return f"{kind.__module__}.".startswith(_SAFE_MODULES) and issubclass(kind, pydantic.BaseModel)


def _is_own(kind: type) -> bool:
    """A program that is installed like a library is recognized by the packages of its agents and workflows."""
    package = kind.__module__.partition(".")[0]
    modules = (getattr(innermost(it.function), "__module__", None) or "" for it in list(Definition._instances))
    return package != __package__ and (not is_of_library(kind) or any(it.partition(".")[0] == package for it in modules))


def _is_passive(kind: type) -> bool:
    parts = parts_of([kind], enters=lambda it: has_fields(it) and not _is_trusted(it))
    return _is_record(kind) and all(
        is_inert_annotation(it) or (is_class(it) and (_is_trusted(it) or _is_record(it))) for it in parts
    )


def _is_record(kind: type) -> bool:
    """A library's `TypedDict` counts too, because its instances are dictionaries."""
    trusted = _NEUTRAL_BASES.union(*(it.__mro__ for it in kind.__mro__ if _is_trusted(it)))
    bases = [it for it in kind.__mro__ if it not in trusted]
    return (is_typeddict(kind) or all(map(_is_own, [kind, *bases]))) and has_inert_attributes(kind, bases)

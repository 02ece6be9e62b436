"""Finds the classes that an annotation names, also in the fields of those classes."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
import sys
import typing
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any, Literal

import pydantic
from pydantic.fields import FieldInfo
from typing_extensions import is_typeddict

#: A value of such a type contains no instances of the type's arguments.
_WITHOUT_INSTANCES = (Literal, typing.ClassVar, type, Callable)


def is_class(value: Any) -> bool:
    """Unlike `isinstance`, this does not load a lazy object."""
    return issubclass(type(value), type)


def is_named_tuple(kind: type) -> bool:
    return issubclass(kind, tuple) and hasattr(kind, "_fields")


def has_fields(kind: type) -> bool:
    is_model = pydantic.BaseModel in kind.__mro__
    return is_model or dataclasses.is_dataclass(kind) or is_named_tuple(kind) or is_typeddict(kind)


def field_annotations(kind: type) -> list[Any]:
    """Omits those that cannot be resolved at run time."""
    found: list[Any] = list(kind.model_fields.values()) if issubclass(kind, pydantic.BaseModel) else []
    if getattr(kind, "__pydantic_complete__", False):
        return found
    for base in (it for it in kind.__mro__ if it is not pydantic.BaseModel):
        names = {**getattr(sys.modules.get(base.__module__), "__dict__", {}), base.__name__: base}
        inner = {name: it for name, it in vars(base).items() if is_class(it)}
        for annotation in inspect.get_annotations(base).values():
            with contextlib.suppress(NameError, AttributeError, SyntaxError, TypeError):
                holder = SimpleNamespace(__annotations__={"field": annotation})
                found += typing.get_type_hints(holder, names, inner, include_extras=True).values()
    return found


def parts_of(annotations: list[Any], enters: Callable[[type], bool] = has_fields) -> Iterator[Any]:
    """Yields the classes in annotations and the metadata of `Annotated`, and continues in the classes that it `enters`."""
    pending, seen = list(annotations), dict[int, Any]()
    while pending:
        if id(part := pending.pop()) in seen:
            continue
        seen[id(part)] = part
        if (origin := typing.get_origin(part)) is not None:
            pending += [] if origin in _WITHOUT_INSTANCES else [origin, *typing.get_args(part)]
        elif isinstance(part, FieldInfo):
            pending += [part.annotation, *part.metadata]
        elif type(part).__name__ == "TypeAliasType":
            pending.append(part.__value__)
        elif isinstance(part, typing.NewType):
            pending.append(part.__supertype__)
        else:
            yield part
            pending += field_annotations(part) if is_class(part) and enters(part) else []

"""Finds the classes that an annotation names, also in the fields of those classes."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import sys
import typing
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Any, Literal, TypeVar

import pydantic
from pydantic.fields import FieldInfo
from typing_extensions import NoDefault, is_typeddict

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


def _field_annotations(kind: type) -> Iterator[Any]:
    """Includes Pydantic's descriptions of the fields. An annotation that cannot be resolved stays as it is."""
    described = getattr(kind, "__pydantic_fields__", {})
    private = getattr(kind, "__private_attributes__", {})
    resolved = described if vars(kind).get("__pydantic_complete__") else {}
    defaults = [it.default for it in getattr(kind, "__dataclass_fields__", {}).values()]
    defaults += getattr(kind, "_field_defaults", {}).values()
    yield from (*private.values(), *(it for it in defaults if isinstance(it, FieldInfo)))
    for name, field in described.items():
        if name not in resolved:
            field = copy.copy(field)
            field.annotation = None
        yield field
    for base in (it for it in kind.__mro__ if it not in (pydantic.BaseModel, pydantic.RootModel)):
        for name, annotation in inspect.get_annotations(base).items():
            if name not in resolved and name not in private and name != "model_config":
                yield _resolve(annotation, base)


def _resolve(annotation: Any, owner: type) -> Any:
    names = {**getattr(sys.modules.get(owner.__module__), "__dict__", {}), owner.__name__: owner}
    names |= {it.__name__: it for it in getattr(owner, "__type_params__", ())}
    inner = {name: it for name, it in vars(owner).items() if is_class(it)}
    holder = type("Holder", (), {"__annotations__": {"field": annotation}})
    try:
        return typing.get_type_hints(holder, names, inner, include_extras=True)["field"]
    except (NameError, AttributeError, SyntaxError, TypeError):
        return annotation


def _without_comments(metadata: Iterable[Any]) -> list[Any]:
    """Elsewhere in an annotation, a string is a name that is not resolved."""
    return [it for it in metadata if not isinstance(it, str)]


def parts_of(annotations: list[Any], enters: Callable[[type], bool] = has_fields) -> Iterator[Any]:
    """Yields the classes in annotations and the metadata of `Annotated`, and continues in the classes that it `enters`."""
    pending, seen = list(annotations), dict[int, Any]()
    while pending:
        if id(part := pending.pop()) in seen:
            continue
        seen[id(part)] = part
        if (origin := typing.get_origin(part)) is Annotated:
            pending += [part.__origin__, *_without_comments(part.__metadata__)]
        elif origin is not None:
            pending += [] if origin in _WITHOUT_INSTANCES else [origin, *typing.get_args(part)]
        elif isinstance(part, FieldInfo):
            yield part
            pending += [part.annotation, *_without_comments(part.metadata)]
        elif isinstance(part, TypeVar):
            pending += [part.__bound__, *part.__constraints__]
            pending += [it] if (it := getattr(part, "__default__", NoDefault)) is not NoDefault else []
        elif type(part).__name__ == "TypeAliasType":
            pending.append(part.__value__)
        elif isinstance(part, typing.NewType):
            pending.append(part.__supertype__)
        else:
            yield part
            pending += _field_annotations(part) if is_class(part) and enters(part) else []

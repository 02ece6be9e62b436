"""Stores the result of a step, so that the first run and every replay receive an equal value of the same type.

The value is stored as ordinary JSON, and converted back to the function's return type. Where that is not enough, because
the type is missing or a time has a named zone, the entry also has a *shape*: a sparse tree of the necessary corrections.
A value that no shape can restore is stored in the tagged form of `_codecs`, which does not depend on the return type.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import enum
import functools
import inspect
import sys
import typing
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic

from .. import _codecs
from .._storable import class_name, find_class, require_storable, storable_class
from .._values import (
    _fields,
    _walk,
    adapter,
    dump,
    from_plain,
    is_altered,
    is_simple_tree,
    substitute,
    to_plain,
    to_stable_plain,
)
from ..errors import NonRetryableError

T = TypeVar("T")
#: May have `class`, `zone`, `keys` (of a dictionary, with their own shape), `unset` and `excluded` (fields of a model),
#: and `parts` (by index, key or field).
Shape = dict[str, Any]

SCALARS = frozenset({str, int, float, bool, type(None)})
STANDARD_VALUES = (date, time, timedelta, Decimal, UUID, PurePath)
_JSON = SCALARS | {list, dict}
_COLLECTIONS = (tuple, set, frozenset, collections.deque, collections.Counter, collections.OrderedDict)
#: A larger shape is stored with the value, where it can move to a blob.
_MAX_SHAPE_BYTES = 2000


def deterministic(parse: Callable[[Any], T], value: Any) -> T:
    """Converts JSON, and refuses a type whose defaults or validators would give a replay another value."""
    parsed = parse(value)
    if parsed is value or _codecs.has_tags(value):
        return parsed
    if (again := parse(value)) != parsed and to_stable_plain(again) != to_stable_plain(parsed):
        raise NonRetryableError(
            f"{type(parsed).__name__} would differ in each replay, probably by a default_factory; give those fields a value"
        )
    return parsed


def fields_of(value: Any) -> dict[str, Any] | None:
    """The fields of a Pydantic model or a dataclass."""
    kind: type = type(value)
    return _fields(value) if _is_model(kind) else None


@functools.lru_cache(maxsize=1024)
def _is_model(kind: type) -> bool:
    return pydantic.BaseModel in kind.__mro__ or dataclasses.is_dataclass(kind)


def return_type(function: Any) -> Any:
    """The annotated type; Any if there is none, or if it has no JSON form."""
    annotation = getattr(function, "__annotations__", {}).get("return", Any)
    local: list[type] = []
    for cell in (getattr(function, "__closure__", None) or ()) if isinstance(annotation, str) else ():
        with contextlib.suppress(ValueError):
            local += filter(inspect.isclass, [cell.cell_contents])
    try:
        return _resolve(annotation, getattr(function, "__module__", None), tuple(local))
    except TypeError:
        # It cannot be hashed.
        return Any


@functools.lru_cache(maxsize=1024)
def _resolve(annotation: Any, module: str, local: tuple[type, ...]) -> Any:
    names = getattr(sys.modules.get(module), "__dict__", {}) | {it.__name__: it for it in local}
    try:
        hints = typing.get_type_hints(SimpleNamespace(__annotations__={"return": annotation}), names, include_extras=True)
        adapter(resolved := _without_variables(hints["return"]))
    except (NameError, AttributeError, SyntaxError, pydantic.PydanticUserError):
        return Any
    return resolved


def _without_variables(annotation: Any) -> Any:
    """Replaces type variables by Any, so that the shape has the real class. Pydantic would use their default or bound."""
    if isinstance(annotation, TypeVar):
        return Any
    variables = _generic(annotation).get("parameters", getattr(annotation, "__parameters__", ()))
    return annotation[(Any,) * len(variables)] if variables else annotation


def _generic(annotation: Any) -> dict[str, Any]:
    return getattr(annotation, "__pydantic_generic_metadata__", {})


def _origin(kind: type) -> type:
    """The model `Page` for `Page[Item]`, and otherwise the class itself."""
    return _generic(kind).get("origin") or kind


def encode(value: Any, annotation: Any) -> tuple[Any, dict[str, Any]]:
    """Returns a plain value, and the metadata that `decode` needs. Raises TypeError."""
    if (annotation is Any or annotation is type(value)) and is_simple_tree(value):
        return substitute(value, lambda it: it), {}
    if not any(map(_codecs.needs_codec, _walk(value))):
        with contextlib.suppress(TypeError, ValueError):
            return _encode_with_shape(value, annotation)
    return _codecs.encode(value), {"tagged": True}


def _encode_with_shape(value: Any, annotation: Any) -> tuple[Any, dict[str, Any]]:
    plain, metadata = to_plain(value), dict[str, Any]()
    try:
        shape = _shape(value, from_plain(plain, annotation, extra="ignore"))
    except (TypeError, ValueError):
        # It contradicts the annotation, or would get another class, such as its base class.
        shape, metadata = _shape(value, plain), {"untyped": True}
    if shape and len(dump(shape)) > _MAX_SHAPE_BYTES:
        return {"value": plain, "shape": shape}, metadata | {"wrapped": True}
    return plain, metadata | ({"shape": shape} if shape else {})


def is_decoded(plain: Any, metadata: dict[str, Any], annotation: Any) -> bool:
    """Whether it is a scalar that needs neither a copy nor `decode`."""
    return type(plain) in SCALARS and (annotation is Any or annotation is type(plain)) and "shape" not in metadata


def decode(plain: Any, metadata: dict[str, Any], annotation: Any, declared: tuple[Any, ...] = ()) -> Any:
    """Raises ValueError. Besides the storable classes, the shape may name those in `annotation` and `declared`."""
    if metadata.get("tagged"):
        return _codecs.decode(plain, lambda name: storable_class(name, (annotation, *declared)))
    plain, shape = (plain["value"], plain["shape"]) if metadata.get("wrapped") else (plain, metadata.get("shape"))
    is_converted = metadata.get("untyped") or type(plain) is annotation
    value = plain if is_converted else from_plain(plain, annotation, extra="ignore")
    return _restore(value, shape, (annotation, *declared)) if shape else value


def _is_restorable(kind: type) -> bool:
    return _is_model(kind) or issubclass(kind, (enum.Enum, *STANDARD_VALUES, *_COLLECTIONS))


def _shape(value: Any, copy: Any) -> Shape:
    """The corrections that turn `copy`, which has been through JSON, into `value`. Raises TypeError if there are none."""
    kind, shape = type(value), dict[str, Any]()
    if kind in SCALARS and value == copy:
        return shape
    if type(copy) in _JSON and kind not in _JSON and _is_restorable(kind):
        # Another process cannot find a `Page[Item]` that a call has created.
        kind = kind if find_class(class_name(kind)) is kind else _origin(kind)
        shape["class"] = class_name(kind)
        copy = copy if isinstance(value, _COLLECTIONS) else _instance(kind, copy)
    if is_altered(value, copy):
        raise TypeError(f"a {kind.__name__} would change on its way through JSON")
    if isinstance(value, datetime):
        return shape | ({"zone": value.tzinfo.key} if isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key else {})
    if isinstance(value, dict) and isinstance(copy, dict):
        if value.keys() != copy.keys() and any(type(key) is not str for key in value):
            keys = to_plain(list(value))
            shape["keys"], copy = [keys, _shape(list(value), keys)], dict(zip(value, copy.values(), strict=True))
        pairs = [(key, it, copy[key]) for key, it in value.items() if key in copy]
    elif isinstance(value, (list, *_COLLECTIONS)) and isinstance(copy, list | tuple):
        pairs = list(zip(range(len(copy)), value, copy, strict=False))
    elif (fields := fields_of(value)) is not None and isinstance(copy, _origin(kind)):
        shape |= _model_shape(value) if isinstance(value, pydantic.BaseModel) else {}
        others = _fields(copy) | shape.get("excluded", {})
        pairs = [(name, it, others.get(name, it)) for name, it in fields.items()]
    elif kind in SCALARS or isinstance(value, list | dict) or value == copy:
        return shape
    else:
        raise TypeError(f"a {kind.__name__} would change on its way through JSON")
    parts = {str(key): part for key, it, other in pairs if (part := _shape(it, other))}
    return shape | ({"parts": parts} if parts else {})


def _model_shape(model: pydantic.BaseModel) -> Shape:
    """What the JSON form of a model does not tell."""
    unset = sorted(type(model).model_fields.keys() - model.model_fields_set)
    shape: Shape = {"unset": unset} if unset else {}
    # Other excluded fields may be secrets. This one only repeats the text of the answer.
    if type(model).__module__.startswith("anthropic.") and (parsed := vars(model).get("parsed_output")) is not None:
        shape["excluded"] = {"parsed_output": to_plain(parsed)}
    return shape


def _instance(kind: Any, plain: Any) -> Any:
    if issubclass(kind, _COLLECTIONS):
        # A named tuple has another constructor.
        return getattr(kind, "_make", kind)(plain)
    return kind(plain) if issubclass(kind, PurePath) else from_plain(plain, _without_variables(kind), extra="ignore")


def _restore(value: Any, shape: Shape, declared: tuple[Any, ...]) -> Any:
    kind = None
    if "class" in shape and type(value) in _JSON:
        if (kind := find_class(shape["class"])) is None or not _is_restorable(kind):
            raise ValueError(f"the class {shape['class']} cannot be found; annotate the return type of the step's function")
        require_storable(kind, declared)
        if not issubclass(kind, _COLLECTIONS):
            kind, value = None, _instance(kind, value)
    if "zone" in shape and isinstance(value, datetime):
        return value.astimezone(ZoneInfo(shape["zone"]))
    if isinstance(value, pydantic.BaseModel):
        value.model_fields_set.difference_update(shape.get("unset", ()))
        if "excluded" in shape:
            value = value.model_copy(update={"parsed_output": to_plain(shape["excluded"]["parsed_output"])})
    if "keys" in shape and isinstance(value, dict):
        keys, key_shape = shape["keys"]
        value = dict(zip(_restore(keys, key_shape, declared), value.values(), strict=True))
    value = _restore_parts(value, shape["parts"], declared) if "parts" in shape else value
    return value if kind is None else _instance(kind, value)


def _restore_parts(value: Any, shapes: dict[str, Shape], declared: tuple[Any, ...]) -> Any:
    def restore(key: object, part: Any) -> Any:
        return _restore(part, shapes[str(key)], declared) if str(key) in shapes else part

    if isinstance(value, dict):
        return {key: restore(key, part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        parts = [restore(index, part) for index, part in enumerate(value)]
        return parts if isinstance(value, list) else _instance(type(value), parts)
    extra = getattr(value, "model_extra", None) or {}
    for name, part in (fields_of(value) or {}).items():
        if name in extra:
            extra[name] = restore(name, part)
        elif name in shapes:
            object.__setattr__(value, name, restore(name, part))
    return value

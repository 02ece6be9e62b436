"""Recognizes *plain records*: classes whose instances any decoder can create without running the program's code.

Both checks are allowlists. Whatever they do not know counts as code.
"""

from __future__ import annotations

import abc
import collections
import dataclasses
import functools
import inspect
import pathlib
import types
import typing
from typing import Any

import pydantic
import typing_extensions
from pydantic.fields import FieldInfo, ModelPrivateAttr

from ._annotations import is_class

_METACLASSES = (type, abc.ABCMeta, type(pydantic.BaseModel))
#: The descriptors in which Python stores fields, and the one for the signature of a model.
_STORAGE = ("member_descriptor", "getset_descriptor", "_tuplegetter", "LazyClassAttribute")
_GENERATORS = ("dataclasses.", "collections.", "pydantic.", "namedtuple_")
_HARMLESS_METHODS = ("__str__", "__repr__", "__format__", "__class_getitem__", "__annotate_func__")
#: The decoders use these attributes of any class that has them.
_USED_BY_DECODERS = ("_make", "construct", "model_construct", "model_extra")

_INERT_TYPES = (
    *(None, type(None), ..., Any, object, bool, bytearray, complex, collections.defaultdict, pathlib.Path, pathlib.PurePath),
    *(typing.Union, types.UnionType, typing.Final, dataclasses.KW_ONLY),
    *(typing_extensions.Required, typing_extensions.NotRequired, typing_extensions.ReadOnly),
)
_INERT_MODULES = ("collections.abc", "pydantic.networks")
_CONSTRAINTS = frozenset(
    {
        *(f"annotated_types.{it}" for it in ("Gt", "Ge", "Lt", "Le", "Interval", "MultipleOf", "MinLen", "MaxLen", "Len")),
        *(f"pydantic.types.{it}" for it in ("Strict", "StringConstraints", "AllowInfNan", "UuidVersion")),
        "pydantic._internal._fields._PydanticGeneralMetadata",
    }
)


def is_inert_annotation(part: Any) -> bool:
    """Whether a part of an annotation is a construct of `typing`, a type of plain data or a constraint."""
    if any(part is it for it in _INERT_TYPES):
        return True
    if is_class(part):
        return part.__module__ in _INERT_MODULES
    if isinstance(part, FieldInfo | ModelPrivateAttr):
        has_function = not isinstance(getattr(part, "discriminator", None), str | None)
        return not has_function and not getattr(part, "default_factory_takes_validated_data", False)
    return f"{type(part).__module__}.{type(part).__name__}" in _CONSTRAINTS


def has_inert_attributes(kind: type, bases: list[type]) -> bool:
    """Checks the attributes that `bases` define. They are those classes in the MRO of `kind` that are not trusted."""
    reserved = {*_USED_BY_DECODERS, *_validator_names(kind)}
    for base in kind.__mro__:
        reserved.update(inspect.get_annotations(base) if base in bases else vars(base))
    has_standard_metaclass = type(kind) in _METACLASSES or typing_extensions.is_typeddict(kind)
    return has_standard_metaclass and all(
        _is_data(value) or _is_generated(value) or _is_unused(name, value, reserved)
        for base in bases
        for name, value in vars(base).items()
    )


def _validator_names(kind: type) -> list[str]:
    if (found := getattr(kind, "__pydantic_decorators__", None)) is None:
        return []
    return [*found.validators, *found.root_validators, *found.field_validators, *found.model_validators]


def _is_data(value: Any) -> bool:
    is_active = callable(value) or any(hasattr(type(value), it) for it in ("__get__", "__set__", "__delete__"))
    return not is_active or type(value).__name__ in _STORAGE


def _is_generated(method: Any) -> bool:
    """Whether `dataclass`, `NamedTuple` or Pydantic has written it. A wrapper has the `__module__` of what it wraps."""
    if not inspect.isfunction(function := getattr(method, "__func__", method)):
        return False
    code = function.__code__
    # Python 3.10 has no `co_qualname`.
    if code.co_filename == "<string>" and getattr(code, "co_qualname", "__create_fn__").startswith("__create_fn__"):
        return True
    return all(f"{it}.".startswith(_GENERATORS) for it in (function.__module__, function.__globals__.get("__name__")))


def _is_unused(name: str, value: Any, reserved: set[str]) -> bool:
    """Whether it is a method, a read-only property or an inner class that only the program itself uses."""
    if name in _HARMLESS_METHODS:
        return True
    if name in reserved or (name.startswith("__") and name.endswith("__")):
        return False
    if type(value) is property:
        return value.fset is None
    return is_class(value) or type(value) in (types.FunctionType, classmethod, staticmethod, functools.cached_property)

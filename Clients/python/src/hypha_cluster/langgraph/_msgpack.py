"""Reads the MessagePack that LangGraph's serializer writes.

An *extension* in it names a module, a callable and its arguments. LangGraph's own reader imports and calls those. This one
accepts only storable classes, and calls each only in the way in which the serializer records such a class.
"""

from __future__ import annotations

import collections
import dataclasses
import datetime
import enum
import functools
import ipaddress
import logging
import pathlib
import re
import sys
from collections.abc import Callable
from decimal import Decimal
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import ormsgpack
from langgraph.checkpoint.serde import jsonplus
from langgraph.store.base import Item
from langgraph.types import Send

from .._annotations import is_named_tuple
from ._classes import stored_class
from ._internals import snapshot_of

logger = logging.getLogger("hypha_cluster")

_ADDRESSES = ipaddress.IPv4Address, ipaddress.IPv6Address, ipaddress.IPv4Network, ipaddress.IPv6Network
_WITH_ONE_ARGUMENT = (enum.Enum, UUID, Decimal, ZoneInfo, set, frozenset, collections.deque, *_ADDRESSES)
_WITH_ARGUMENTS = pathlib.Path, datetime.date, datetime.timedelta, datetime.timezone


@dataclasses.dataclass(frozen=True)
class _Extension:
    code: int
    data: bytes


def load(data: bytes) -> Any:
    """Raises ValueError."""
    return _read(data, _create)


def check(data: bytes) -> None:
    """Raises the errors of `load`, and creates nothing."""
    _read(data, lambda *_: None)


def _create(constructor: Callable[[Any], Any], arguments: Any) -> Any:
    """As in LangGraph, a thread stays readable after a class has changed."""
    try:
        return constructor(arguments)
    except Exception as error:
        logger.warning("a stored value does not fit its class, and is passed on as plain data: %r", error)
        return arguments


def _read(data: bytes, create: Callable[[Callable[[Any], Any], Any], Any]) -> Any:
    def expand(value: Any) -> Any:
        if type(value) in (list, tuple):
            return type(value)(map(expand, value))
        if type(value) is dict:
            return {expand(key): expand(it) for key, it in value.items()}
        if type(value) is not _Extension:
            return value
        content = _read(value.data, create)
        if value.code == jsonplus.EXT_DELTA_SNAPSHOT:
            return snapshot_of(content)
        if value.code == jsonplus.EXT_NUMPY_ARRAY:
            return create(_array, content)
        module, name, arguments, *_ = content
        kind = stored_class("re:Pattern" if (module, name) == ("re", "compile") else f"{module}:{name}")
        return create(_constructor(value.code, kind), arguments)

    return expand(ormsgpack.unpackb(data, ext_hook=_Extension, option=ormsgpack.OPT_NON_STR_KEYS))


def _constructor(code: int, kind: Any) -> Callable[[Any], Any]:
    """A state's schema may also name classes that are no data, such as that of an open file."""
    match code:
        case jsonplus.EXT_CONSTRUCTOR_SINGLE_ARG if issubclass(kind, _WITH_ONE_ARGUMENT) or hasattr(
            kind, "get_secret_value"
        ):
            return lambda it: kind(it)
        case jsonplus.EXT_CONSTRUCTOR_POS_ARGS if issubclass(kind, _WITH_ARGUMENTS):
            return lambda it: kind(*it)
        case jsonplus.EXT_CONSTRUCTOR_POS_ARGS if kind is re.Pattern:
            return lambda it: re.compile(*it)
        case jsonplus.EXT_CONSTRUCTOR_POS_ARGS if kind is Send:
            return lambda it: Send(it[0], it[1], timeout=it[2] if len(it) > 2 else None)
        case jsonplus.EXT_CONSTRUCTOR_KW_ARGS if _takes_fields(kind):
            return lambda it: kind(**it)
        case jsonplus.EXT_METHOD_SINGLE_ARG if issubclass(kind, datetime.datetime):
            return lambda it: kind.fromisoformat(it)
        case jsonplus.EXT_PYDANTIC_V1 | jsonplus.EXT_PYDANTIC_V2 if hasattr(kind, "construct"):
            return functools.partial(_model, kind)
    raise ValueError(f"a {kind.__name__} cannot be restored; use a dataclass or a Pydantic model")


def _takes_fields(kind: type) -> bool:
    return dataclasses.is_dataclass(kind) or is_named_tuple(kind) or issubclass(kind, datetime.time | Item)


def _model(kind: Any, fields: dict[str, Any]) -> Any:
    try:
        return kind(**fields)
    except ValueError:
        return getattr(kind, "model_construct", kind.construct)(**fields)


def _array(content: list[Any]) -> Any:
    element_type, shape, order, data = content
    return sys.modules["numpy"].frombuffer(data, dtype=element_type).reshape(shape, order=order)

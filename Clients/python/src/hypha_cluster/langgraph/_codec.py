"""Converts a graph's values to JSON and back.

LangGraph's serializer returns opaque bytes, in which an image could not move to a blob and a history could not share its
messages with the previous one. So it receives only the types that this module does not know.

Other agents may have written the data, so only storable classes are decoded. Encoding refuses the others too, so that a
program learns of a missing declaration in its first run.
"""

from __future__ import annotations

import base64
import collections
import dataclasses
import hashlib
import json
import math
from typing import Any

from langchain_core.messages import BaseMessage
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.func import entrypoint
from langgraph.types import Command, Interrupt, Overwrite, Send
from pydantic import BaseModel

from .. import _codecs
from .._storable import UndeclaredClass, class_name, require_storable
from ..errors import NonRetryableError
from . import _msgpack
from ._classes import stored_class

_RECORDS: dict[str, Any] = {it.__name__: it for it in (Command, Interrupt, Overwrite, entrypoint.final)}
_CONTAINERS = dict, list
#: LangGraph's serializer loses their class or their maximum length.
_COLLECTIONS = {
    it.__name__: _codecs.standard_codec(it) for it in (collections.Counter, collections.OrderedDict, collections.deque)
}
#: The fields of a message that are empty by default.
_OPTIONAL = {"additional_kwargs", "response_metadata", "name", "id", "invalid_tool_calls", "usage_metadata"}


def short_digest(value: Any) -> str:
    text = json.dumps(value, default=lambda it: getattr(it, "__name__", type(it).__name__), skipkeys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _message_fields(message: BaseMessage) -> dict[str, Any]:
    return {key: it for key, it in (vars(message) | (message.model_extra or {})).items() if key not in _OPTIONAL or it}


def is_encoded_as(message: BaseMessage, plain: Any) -> bool:
    """Faster than encoding it. It misses the messages that contain other types than those of JSON."""
    return type(plain) is dict and plain.get("$") == "message" and _is_same(plain["value"], _message_fields(message))


def _is_same(plain: Any, value: Any) -> bool:
    """With `==`, an array would compare its elements, and 1.0 would pass for 1."""
    if (kind := type(plain)) is not type(value):
        return False
    if kind is dict:
        return plain.keys() == value.keys() and all(map(_is_same, map(plain.get, value), value.values()))
    return len(plain) == len(value) and all(map(_is_same, plain, value)) if kind is list else bool(plain == value)


def _model_class(name: str, base: type[BaseModel]) -> Any:
    if not issubclass(kind := stored_class(name), base):
        raise ValueError(f"{name} is not a {base.__name__}")
    return kind


class Codec:
    def __init__(self, allows_pickle: bool = False) -> None:
        self.allows_pickle = allows_pickle
        self.serde = JsonPlusSerializer(pickle_fallback=allows_pickle)

    def encode(self, value: Any) -> Any:
        kind = type(value)
        if value is None or kind is str or kind is bool:
            return value
        if (kind is int and abs(value) < 2**53) or (kind is float and math.isfinite(value) and not value.is_integer()):
            return value
        if _codecs.needs_codec(value) and kind is not float:
            return {"$": "codec", "value": self._encode_tagged(value)}
        if kind is int or kind is float:
            return {"$": kind.__name__, "value": repr(value)}
        if kind is list:
            return [self.encode(it) for it in value]
        if kind is dict:
            if all(type(key) is str and key[:1] != "$" and not _codecs.is_odd_scalar(key) for key in value):
                return {key: self.encode(it) for key, it in value.items()}
            return {"$": "dict", "value": [self.encode(list(it)) for it in value.items()]}
        if kind is tuple:
            return {"$": "tuple", "value": self.encode(list(value))}
        if kind.__module__ == "collections" and (codec := _COLLECTIONS.get(kind.__name__)):
            return {"$": codec.name, "value": self.encode(codec.encode(value))}
        if isinstance(value, BaseModel):
            return self._encode_model(value)
        if kind is Send:
            return {"$": "Send", "value": self.encode({"node": value.node, "arg": value.arg, "timeout": value.timeout})}
        if _RECORDS.get(kind.__name__) is kind:
            fields = {it.name: getattr(value, it.name) for it in dataclasses.fields(value) if it.init}
            return {"$": kind.__name__, "value": self.encode(fields)}
        return self._serialize(value)

    def _encode_tagged(self, value: Any) -> Any:
        try:
            return _codecs.encode(value)
        except TypeError as error:
            raise NonRetryableError(f"a value of the type {type(value).__name__} cannot be stored: {error}") from None

    def _encode_model(self, model: BaseModel) -> Any:
        try:
            require_storable(type(model))
        except UndeclaredClass as error:
            raise NonRetryableError(str(error)) from None
        name, fields = class_name(type(model)), vars(model) | (model.model_extra or {})
        if isinstance(model, BaseMessage):
            return {"$": "message", "class": name, "value": self.encode(_message_fields(model))}
        return {"$": "model", "class": name, "value": self.encode(fields), "set": sorted(model.model_fields_set)}

    def _serialize(self, value: Any) -> Any:
        try:
            if "<locals>" in type(value).__qualname__ and not isinstance(value, BaseException):
                raise TypeError("its class is defined inside a function")
            format, data = self.serde.dumps_typed(value)
            if format == "msgpack":
                _msgpack.check(data)
        except UndeclaredClass as error:
            raise NonRetryableError(str(error)) from None
        except (TypeError, ValueError) as error:
            raise NonRetryableError(
                f"a value of the type {type(value).__name__} cannot be stored: {error}. Keep plain data, dataclasses and "
                "Pydantic models in a graph's state, call register_codec for its class, or pass it in context="
            ) from None
        return {"$": "serde", "format": format, "value": base64.b64encode(data).decode()}

    def decode(self, plain: Any) -> Any:
        """Raises NonRetryableError."""
        try:
            return self._decode(plain)
        except (LookupError, TypeError, ValueError) as error:
            raise NonRetryableError(f"a stored value of a graph cannot be read: {error}") from None

    def _decode(self, plain: Any) -> Any:
        if type(plain) is list:
            return [self._decode(it) for it in plain]
        if type(plain) is not dict:
            return plain
        if (tag := plain.get("$")) is None:
            return {key: self._decode(it) if type(it) in _CONTAINERS else it for key, it in plain.items()}
        if tag == "codec":
            return _codecs.decode(plain["value"], stored_class)
        value = self._decode(plain["value"])
        match tag:
            case "message":
                return _model_class(plain["class"], BaseMessage)(**value)
            case "model":
                return _model_class(plain["class"], BaseModel).model_construct(set(plain["set"]), **value)
            case "serde":
                return self._deserialize(plain["format"], base64.b64decode(value))
            case "Send":
                return Send(**value)
            case "int" | "float" | "dict" | "tuple":
                return {"int": int, "float": float, "dict": dict, "tuple": tuple}[tag](value)
        return _COLLECTIONS[tag].decode(value) if tag in _COLLECTIONS else _RECORDS[tag](**value)

    def _deserialize(self, format: str, data: bytes) -> Any:
        if format == "msgpack":
            return _msgpack.load(data)
        if format in ("bytes", "bytearray") or (format == "pickle" and self.allows_pickle):
            return self.serde.loads_typed((format, data))
        advice = "; if you trust all its writers, use Checkpointer(allow_pickle=True)" if format == "pickle" else ""
        raise ValueError(f"its format {format} could run code{advice}")

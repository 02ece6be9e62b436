"""Converts a graph's values to JSON and back.

LangGraph's serializer returns opaque bytes, in which an image could not move to a blob and a history could not share its
messages with the previous one. So it receives only the types that this module does not know.
"""

from __future__ import annotations

import base64
import dataclasses
import hashlib
import json
import math
import sys
from collections.abc import Iterator
from typing import Any

from langchain_core.messages import BaseMessage
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.func import entrypoint
from langgraph.types import Command, Interrupt, Overwrite, Send
from pydantic import BaseModel

from ..errors import NonRetryableError

_RECORDS: dict[str, Any] = {it.__name__: it for it in (Command, Interrupt, Overwrite, entrypoint.final)}
_CONTAINERS = dict, list
#: The fields of a message that are empty by default.
_OPTIONAL = {"additional_kwargs", "response_metadata", "name", "id", "invalid_tool_calls", "usage_metadata"}


def short_digest(value: Any) -> str:
    text = json.dumps(value, default=lambda it: getattr(it, "__name__", type(it).__name__), skipkeys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _message_fields(message: BaseMessage) -> dict[str, Any]:
    return {key: it for key, it in (vars(message) | (message.model_extra or {})).items() if it or key not in _OPTIONAL}


def is_encoded_as(message: BaseMessage, plain: Any) -> bool:
    """Much faster than encoding it. It misses the messages that contain other types than those of JSON."""
    return type(plain) is dict and plain.get("value") == _message_fields(message) and plain.get("$") == "message"


def subclasses(base: type[BaseModel]) -> Iterator[type[BaseModel]]:
    for kind in reversed(base.__subclasses__()):
        yield kind
        yield from subclasses(kind)


def _model_class(name: str) -> type[BaseModel]:
    """Stored data never causes an import. A script's module has another name when it is imported."""
    module, _, path = name.partition(":")
    if isinstance(kind := getattr(sys.modules.get(module), path, None), type) and issubclass(kind, BaseModel):
        return kind
    for kind in subclasses(BaseModel):
        if kind.__qualname__ == path and (kind.__module__ == module or "__main__" in (module, kind.__module__)):
            return kind
    raise LookupError(f"the graph's stored state has an instance of {name}; import that class, or restore its name")


class Codec:
    def __init__(self, serde: SerializerProtocol | None = None) -> None:
        if serde is not None and not isinstance(serde, JsonPlusSerializer):
            raise TypeError(
                f"serde: expected a JsonPlusSerializer, found {type(serde).__name__}. Messages are stored as JSON; "
                "to encrypt them, use the cluster's encryption at rest"
            )
        self.serde = serde or JsonPlusSerializer()

    def encode(self, value: Any) -> Any:
        kind = type(value)
        if value is None or kind is str or kind is bool:
            return value
        if (kind is int and abs(value) < 2**53) or (kind is float and math.isfinite(value) and not value.is_integer()):
            return value
        if kind is int or kind is float:
            return {"$": kind.__name__, "value": repr(value)}
        if kind is list:
            return [self.encode(it) for it in value]
        if kind is dict:
            if all(type(key) is str and key[:1] != "$" for key in value):
                return {key: self.encode(it) for key, it in value.items()}
            return {"$": "dict", "value": [self.encode(list(it)) for it in value.items()]}
        if kind is tuple:
            return {"$": "tuple", "value": self.encode(list(value))}
        if isinstance(value, BaseModel):
            return self._encode_model(value)
        if kind is Send:
            return {"$": "Send", "value": self.encode({"node": value.node, "arg": value.arg, "timeout": value.timeout})}
        if _RECORDS.get(kind.__name__) is kind:
            fields = {it.name: getattr(value, it.name) for it in dataclasses.fields(value) if it.init}
            return {"$": kind.__name__, "value": self.encode(fields)}
        return self._serialize(value)

    def _encode_model(self, model: BaseModel) -> Any:
        name, fields = f"{type(model).__module__}:{type(model).__qualname__}", vars(model) | (model.model_extra or {})
        if isinstance(model, BaseMessage):
            given = {key: self.encode(it) for key, it in _message_fields(model).items()}
            return {"$": "message", "class": name, "value": given}
        return {"$": "model", "class": name, "value": self.encode(fields), "set": sorted(model.model_fields_set)}

    def _serialize(self, value: Any) -> Any:
        try:
            if "<locals>" in type(value).__qualname__ and not isinstance(value, BaseException):
                raise TypeError("its class is defined inside a function")
            format, data = self.serde.dumps_typed(value)
        except TypeError as error:
            raise NonRetryableError(
                f"a value of the type {type(value).__name__} cannot be stored: {error}. Keep plain data, dataclasses and "
                "Pydantic models in a graph's state, and pass other objects in context="
            ) from None
        return {"$": "serde", "format": format, "value": base64.b64encode(data).decode()}

    def decode(self, plain: Any) -> Any:
        if type(plain) is list:
            return [self.decode(it) for it in plain]
        if type(plain) is not dict:
            return plain
        if (tag := plain.get("$")) is None:
            return {key: self.decode(it) if type(it) in _CONTAINERS else it for key, it in plain.items()}
        value = self.decode(plain["value"])
        match tag:
            case "message":
                return _model_class(plain["class"])(**value)
            case "model":
                return _model_class(plain["class"]).model_construct(set(plain["set"]), **value)
            case "serde":
                return self.serde.loads_typed((plain["format"], base64.b64decode(value)))
            case "Send":
                return Send(**value)
            case "int" | "float" | "dict" | "tuple":
                return {"int": int, "float": float, "dict": dict, "tuple": tuple}[tag](value)
        return _RECORDS[tag](**value)

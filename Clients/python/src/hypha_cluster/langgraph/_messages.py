"""Gives messages their ids before they are recorded, and adds those of a stopped turn to the next input.

LangGraph would choose random ids in each replay, so a recorded `RemoveMessage` or edit would miss its message.
"""

from __future__ import annotations

import copy
import dataclasses
import itertools
import uuid
from collections.abc import Callable, Mapping
from typing import Any

from langchain_core.messages import BaseMessage, convert_to_messages
from langgraph.channels import LastValue
from langgraph.graph import add_messages
from langgraph.types import Command, Overwrite
from pydantic import BaseModel


def _converts_messages(channel: Any) -> bool:
    reducer = getattr(channel, "operator", None) or getattr(channel, "reducer", None)
    module = getattr(getattr(reducer, "func", reducer), "__module__", None)
    return module == add_messages.__module__ or type(channel).__name__ == "TranscriptChannel"


def _has_fields(value: Any) -> bool:
    return (isinstance(value, BaseModel) or dataclasses.is_dataclass(value)) and hasattr(value, "__dict__")


def with_completions(input: Any, channels: Mapping[str, Any], completion: Callable[[str], list[Any]]) -> Any:
    """Puts the messages that complete a channel's history before the user's new ones."""
    if not isinstance(input, Command) and _has_fields(input):
        input = copy.copy(input)
        vars(input).update(with_completions(vars(input), channels, completion))
    if type(input) is not dict:
        return input
    completed = dict(input)
    for key, value in input.items():
        is_appended = key in channels and not isinstance(channels[key], LastValue) and not isinstance(value, Overwrite)
        if is_appended and (added := completion(key)):
            given = value if isinstance(value, list) else [value]
            # Other messages are the application's own repair.
            if all(it.type in ("human", "system") for it in convert_to_messages(given)):
                completed[key] = added + given
    return completed


def with_message_ids(update: Any, channels: Mapping[str, Any], seed: str, in_place: bool = False) -> Any:
    """Returns a copy of a graph's input or a node's result. The ids depend only on the seed.

    With `in_place`, the given messages get their ids too, as in LangGraph. A node may have added one to its input as well.
    """
    ids = (str(uuid.uuid5(uuid.NAMESPACE_OID, f"{seed}/{number}")) for number in itertools.count())

    def identify(value: Any, converts: bool) -> Any:
        if type(value) is list:
            return [identify(it, converts) for it in value]
        if isinstance(value, Overwrite):
            return Overwrite(identify(value.value, converts))
        if converts and isinstance(value, dict) and "content" in value and not value.get("id"):
            return value | {"id": next(ids)}
        if converts and isinstance(value, str | tuple):
            value = convert_to_messages([value])[0]
        if isinstance(value, BaseMessage) and not value.id:
            value = value if in_place else value.model_copy()
            value.id = next(ids)
        return value

    def visit(value: Any) -> Any:
        if isinstance(value, Command):
            return dataclasses.replace(value, update=visit(value.update))
        if "__root__" in channels or isinstance(value, BaseMessage):
            return identify(value, _converts_messages(channels.get("__root__")))
        if type(value) is list:
            return [visit(it) for it in value]
        if type(value) is dict:
            return {key: identify(it, _converts_messages(channels.get(key))) for key, it in value.items()}
        if _has_fields(value):
            value = copy.copy(value)
            vars(value).update(visit(vars(value)))
        return value

    return visit(update)

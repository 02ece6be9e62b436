"""Gives messages their ids before they are recorded, and results to abandoned tool calls.

LangGraph would choose random ids in each replay, so a recorded `RemoveMessage` or edit would miss its message.
"""

from __future__ import annotations

import copy
import dataclasses
import itertools
import uuid
from collections.abc import Mapping
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage, convert_to_messages
from langgraph.channels import LastValue
from langgraph.graph import add_messages
from langgraph.types import Command, Overwrite
from pydantic import BaseModel

_NO_RESULT = "The turn was stopped before a result of this call was stored."


def _converts_messages(channel: Any) -> bool:
    reducer = getattr(channel, "operator", None) or getattr(channel, "reducer", None)
    module = getattr(getattr(reducer, "func", reducer), "__module__", None)
    return module == add_messages.__module__ or type(channel).__name__ == "TranscriptChannel"


def _listed(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _unanswered(history: list[Any]) -> list[Any]:
    """The tool calls at the end of a history that have no result."""
    answered = set()
    for message in reversed(history):
        if not isinstance(message, ToolMessage):
            return [it for it in message.tool_calls if it["id"] not in answered] if isinstance(message, AIMessage) else []
        answered.add(message.tool_call_id)
    return []


def with_tool_results(input: dict[str, Any], channels: Mapping[str, Any], state: Any, writes: list[Any]) -> dict[str, Any]:
    """Answers the open tool calls of an interrupted state, because providers refuse a history with those.

    LangGraph discards the pending `writes`, which have the results of the tools that ran beside the interrupted one.
    """
    completed = dict(input)
    for key, history in state.items() if isinstance(state, dict) else ():
        is_replaced = isinstance(channels.get(key), LastValue) or isinstance(input.get(key), Overwrite)
        if is_replaced or key not in input or key not in channels or not (calls := _unanswered(_listed(history))):
            continue
        given = _listed(input[key])
        # Other messages are the application's own repair.
        if all(it.type in ("human", "system") for it in convert_to_messages(given)):
            written = [it for _, channel, value in writes if channel == key for it in _listed(value)]
            finished = {it.tool_call_id: it for it in written if isinstance(it, ToolMessage)}
            stopped = [ToolMessage(_NO_RESULT, tool_call_id=it["id"], name=it["name"], status="error") for it in calls]
            completed[key] = [finished.get(it.tool_call_id, it) for it in stopped] + given
    return completed


def with_message_ids(update: Any, channels: Mapping[str, Any], seed: str) -> Any:
    """Returns a copy of a graph's input or a node's result. The ids depend only on the seed."""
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
        return value.model_copy(update={"id": next(ids)}) if isinstance(value, BaseMessage) and not value.id else value

    def visit(value: Any) -> Any:
        if isinstance(value, Command):
            return dataclasses.replace(value, update=visit(value.update))
        if "__root__" in channels or isinstance(value, BaseMessage):
            return identify(value, _converts_messages(channels.get("__root__")))
        if type(value) is list:
            return [visit(it) for it in value]
        if type(value) is dict:
            return {key: identify(it, _converts_messages(channels.get(key))) for key, it in value.items()}
        if (isinstance(value, BaseModel) or dataclasses.is_dataclass(value)) and hasattr(value, "__dict__"):
            value = copy.copy(value)
            vars(value).update(visit(vars(value)))
        return value

    return visit(update)

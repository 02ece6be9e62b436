"""The value of a `DeltaChannel` as the list of its updates, which can be merged without the graph's reducer.

A new message stands for itself, so that such a list is completed like any history. Other updates have a unique `place`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from langgraph.graph.message import REMOVE_ALL_MESSAGES

from ._histories import is_message


def is_overwrite(write: Any) -> bool:
    return isinstance(write, dict) and (write.get("$") == "Overwrite" or "__overwrite__" in write)


def with_writes(earlier: list[Any], writes: Iterable[tuple[str, Any]]) -> list[Any]:
    """Adds encoded writes, each with its place."""
    updates, ids = list(earlier), {it["value"].get("id") for it in earlier if is_message(it)}
    for place, write in writes:
        is_split = isinstance(write, list) and any(map(is_message, write))
        for part in write if is_split else [write]:
            if is_message(part) and part["value"]["type"] != "remove" and part["value"].get("id", "") not in ids:
                ids.add(part["value"].get("id"))
                updates.append(part if is_split else part | {"is_bare": True})
            else:
                updates.append({"place": place, "write": [part] if is_split else part})
    return updates


def as_writes(updates: list[Any]) -> list[Any]:
    return [it.get("write", it if "is_bare" in it else [it]) for it in updates]


def without_stale_edits(merged: list[Any], branches: Iterable[list[Any]]) -> list[Any]:
    """Drops the edits of messages that the merge has replaced, and repeated removals. A reducer may refuse those."""

    def ids(updates: list[Any]) -> set[str]:
        return {it["value"]["id"] for it in updates if is_message(it) and "id" in it["value"]}

    kept, gone = [], set[str]().union(*map(ids, branches)) - ids(merged)
    removed = set[str]()
    for update in merged:
        match update.get("write"):
            case [{"$": "message", "value": fields}] | {"$": "message", "value": fields}:
                id, is_removal = fields.get("id"), fields["type"] == "remove"
                if id in gone or (is_removal and id in removed and id != REMOVE_ALL_MESSAGES):
                    continue
                (removed.add if is_removal else removed.discard)(id)
        kept.append(update)
    return kept

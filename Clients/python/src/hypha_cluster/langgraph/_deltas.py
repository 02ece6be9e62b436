"""The value of a `DeltaChannel` as the list of its updates, which can be merged without the graph's reducer.

A new message stands for itself, so that such a list is completed like any history. Other updates have a unique `place`.
An `Overwrite` or a snapshot removes only the updates that its own branch has seen.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable
from typing import Any

from langgraph.graph.message import REMOVE_ALL_MESSAGES

from ._histories import common_length, is_message, merge_lists


def _overwritten(write: Any) -> list[Any]:
    """The new value in a list, if it is one of the forms of `Overwrite`."""
    match write:
        case (
            {"$": "Overwrite", "value": {"value": value}}
            | {"__overwrite__": value}
            | {"type": "__overwrite__", "value": value}
        ):
            return [value]
    return []


def is_overwrite(write: Any) -> bool:
    return bool(_overwritten(write))


def _overwrite(value: Any) -> Any:
    return {"$": "Overwrite", "value": {"value": value}}


def with_writes(earlier: list[Any], writes: Iterable[tuple[str, Any]]) -> list[Any]:
    """Adds encoded writes, each with its place."""
    updates, ids = list(earlier), {it["value"].get("id") for it in earlier if is_message(it)}
    for place, write in writes:
        match _overwritten(write):
            case [list(messages)] if (messages or ids) and all(is_message(it) and "id" in it["value"] for it in messages):
                updates, ids = [it | {"is_seed": True} for it in messages], {it["value"]["id"] for it in messages}
                continue
        is_split = isinstance(write, list) and any(map(is_message, write))
        for part in write if is_split else [write]:
            if is_message(part) and part["value"].get("id") == REMOVE_ALL_MESSAGES:
                updates, ids = [], set()
            elif is_message(part) and part["value"]["type"] != "remove" and part["value"].get("id", "") not in ids:
                ids.add(part["value"].get("id"))
                updates.append(part if is_split else part | {"is_bare": True})
            else:
                updates.append({"place": place, "write": [part] if is_split else part})
    return updates


def as_writes(updates: list[Any]) -> list[Any]:
    seed = list(itertools.takewhile(lambda it: "is_seed" in it, updates))
    rest = [it.get("write", it if "is_bare" in it else [it]) for it in updates[len(seed) :]]
    return [_overwrite(seed), *rest] if seed else rest


def _last_overwrite(updates: list[Any]) -> int | None:
    return next((index for index in reversed(range(len(updates))) if is_overwrite(updates[index].get("write"))), None)


def _merge_values(base: list[Any], earlier: Any, later: Any) -> Any:
    """For two overwrites. Without the reducer, the common updates `base` only suggest the value that both have replaced."""
    writes = [(_overwritten(it) or [it])[0] for it in as_writes(base[_last_overwrite(base) or 0 :])]
    if isinstance(earlier, list) and isinstance(later, list):
        old = [part for it in writes for part in (it if isinstance(it, list) else [it])]
        if common_length(old, earlier) or common_length(old, later):
            return merge_lists(old, earlier, later, [])
        return earlier + [it for it in later if it not in earlier]
    if all(isinstance(it, dict) and "$" not in it for it in (earlier, later)):
        known = {key: value for it in writes if isinstance(it, dict) for key, value in it.items()}
        changes = {key: it for side in (earlier, later) for key, it in side.items() if (key, it) not in known.items()}
        return {key: it for key, it in later.items() if key in earlier} | changes
    return later


def merge_updates(base: list[Any], earlier: list[Any], later: list[Any], ending: list[Any]) -> list[Any]:
    """Like `merge_lists`, but the additions of `earlier` follow a new overwrite in `later`."""
    if (index := _last_overwrite(later)) is None or later[index] in base:
        return merge_lists(base, earlier, later, ending)
    start, unseen = common_length(base, earlier), []
    # A turn that runs again repeats the writes of its old version in other places.
    seen = [it.get("write", it) for it in base[start:]]
    for update in earlier[start:]:
        if (write := update.get("write", update)) in seen:
            seen.remove(write)
        else:
            unseen.append(update)
    overwrite = later[index]
    if (other := _last_overwrite(unseen)) is not None:
        value = _merge_values(base, _overwritten(unseen[other]["write"])[0], _overwritten(overwrite["write"])[0])
        overwrite, unseen = overwrite | {"write": _overwrite(value)}, unseen[other + 1 :]
    return [*later[:index], overwrite, *unseen, *ending, *later[index + 1 :]]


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
                if id in gone or (is_removal and id in removed):
                    continue
                (removed.add if is_removal else removed.discard)(id)
        kept.append(update)
    return kept

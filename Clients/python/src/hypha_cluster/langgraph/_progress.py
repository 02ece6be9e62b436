"""Passes the finished operations of an unfinished node to the call that resumes it, which may belong to another task.

They travel in the thread. The resuming call adopts them in memory only: each of its replays reads the same snapshot of the
thread, and a copy in its journal would count their tokens again.
"""

from __future__ import annotations

from typing import Any

from .._durable.history import Record, lineage
from .._durable.keys import key_of
from .._durable.scope import Scope


def _is_tool(record: Record) -> bool:
    span = record.metadata.get("span", {})
    return span.get("type") == "tool" or str(span.get("name")).endswith(".middleware")


def export_progress(scope: Scope, node: str, turn: str) -> list[Any]:
    """Each item has a `name` inside the node, and either an `entry` or the idempotency `key` of an unfinished step."""
    history, path = scope.engine.history, f"{node}/"
    with scope.engine.lock:
        records = {name: it for name, it in history.records.items() if name.startswith(path) or name == node}
        finished = {name for name, it in records.items() if it.status == "completed" and "was_paused" not in it.metadata}
        undone = {name for name, it in records.items() if it.metadata.get("cleaned_up")}
        if scope.engine.cancellation is not None:
            undone |= {name.rpartition("/")[0] for name, it in records.items() if it.entry.get("cleanup")}
        items: list[Any] = []
        for record in sorted(records.values(), key=lambda it: it.position):
            line = [records[name] for _, name in lineage(record.name) if name in records]
            steps = [it.name for it in line if it is not record and it.entry["kind"] == "step"]
            if finished.intersection(steps) or (undone.intersection(steps[-1:]) and "span" not in record.metadata):
                continue
            item = {"name": record.name.removeprefix(node), "in_tool": any(map(_is_tool, line))}
            if record.name in finished or (record.status == "open" and record.is_deliverable):
                items.append(item | {"entry": {key: it for key, it in record.entry.items() if key not in ("name", "input")}})
            elif record.name in history.adopted_keys:
                items.append(item | {"key": history.adopted_keys[record.name]})
            elif record.entry["kind"] == "step" and record.name not in undone:
                items.append(item | {"key": key_of(scope.engine, record.name), "turn": turn})
    # Successive exports share the storage of their common beginning.
    return sorted((it for it in items if it["name"] or "key" in it), key=lambda it: "key" in it)


def after_edit(items: list[Any]) -> list[Any]:
    """The items that stay valid when the node's input changes. The name of a tool call depends on its arguments."""
    if items and "asker" in items[-1]:
        # LangGraph forgets the earlier answers.
        return items[-1:]
    compared = [it for it in items if not it["in_tool"] and "arguments" in it.get("entry", ())]
    return [it | {"may_differ": True} for it in [*(it for it in items if it["in_tool"]), *compared]]


def adopt_progress(scope: Scope, node: str, turn: str, items: list[Any]) -> None:
    history = scope.engine.history
    with scope.engine.lock:
        for position, item in enumerate(items, -len(items)):
            name = node + item["name"]
            if "entry" in item and name not in history.records and name not in history.reset:
                entry = item["entry"] | {"name": name}
                if "may_differ" in item:
                    entry["metadata"] = entry.get("metadata", {}) | {"may_differ": True}
                history.records[name] = Record(entry, position, history.version)
            elif "key" in item and item.get("turn") != turn:
                # A fork of the same turn has keys of its own.
                history.adopted_keys[name] = item["key"]

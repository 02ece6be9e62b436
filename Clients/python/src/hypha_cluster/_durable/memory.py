"""A journal in memory, for tests. Its user supplies the outcomes of waits."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence

from .history import WAITS
from .interface import Cancellation, Entry, Receipt


class MemoryJournal:
    """`resolve` receives the entry that has begun a wait. It returns the outcome's fields, or None to leave it open."""

    def __init__(self, entries: Sequence[Entry] = (), resolve: Callable[[Entry], Entry | None] = lambda _: None) -> None:
        self.resolve = resolve
        self.entries: list[Entry] = []
        self.open_waits: dict[str, Entry] = {}
        self.cancellation: Cancellation | None = None
        self._cancelled_calls: set[str] = set()
        for entry in entries:
            self.append(entry)

    def append(self, entry: Entry) -> None:
        if entry["kind"] == "restart":
            self.entries, self.open_waits = [], {}
        self.entries.append(entry := copy.deepcopy(entry))
        self.open_waits.pop(entry["name"], None)
        if entry["kind"] in WAITS and entry["status"] == "open":
            self.open_waits[entry["name"]] = entry

    async def commit(self, entries: Sequence[Entry], collect: bool) -> Receipt:
        own: list[Entry] = []
        for entry in entries:
            if entry["kind"] == "restart":
                restarts = self.entries[0]["value"] if self.entries and self.entries[0]["kind"] == "restart" else 0
                own.append(entry := entry | {"value": restarts + 1})
            elif entry["kind"] == "call" and entry["status"] == "open":
                own.append(entry := entry | {"execution_id": f"call-{len(self.entries)}"})
            self.append(entry)
        for wait in list(self.open_waits.values()) if collect else ():
            if (outcome := self._outcome(wait)) is not None:
                own.append({"name": wait["name"], "kind": wait["kind"], "status": "completed"} | outcome)
                self.append(own[-1])
        return Receipt(own, cancellation=self.cancellation)

    def _outcome(self, wait: Entry) -> Entry | None:
        if self.cancellation is not None and not wait.get("shielded"):
            return {"status": "cancelled", "error": self.cancellation}
        if wait.get("execution_id") in self._cancelled_calls:
            return {"status": "failed", "error": {"code": "cancelled", "message": "the call was cancelled"}}
        return self.resolve(wait)

    async def cancel_call(self, execution_id: str) -> None:
        self._cancelled_calls.add(execution_id)

    def is_claimed(self) -> bool:
        return True

"""A thread as a conversation log. Each entry has rows of `Tables`, and names the last entry that its writer has read.

Pruning writes an entry that `covers` the older ones, and `stands_for` the last of them. Each entry repeats the rows that it
needs and that pruning would remove. So it stays valid if another process or node prunes at the same time, without a lock.

An entry from the other side of a partition may build on an older state than the pruned one. So pruning first moves the rows
that it removes to a `backup` under `pruned/`. A reader that meets such an entry undoes the pruning in memory, and merges.
"""

from __future__ import annotations

import collections
import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Sequence
from typing import Any, TypedDict

from .._client import AsyncClient
from .._frameworks import ConversationLog, on_io_loop
from .._frameworks.conversations import Position
from .._frameworks.media import pack, unpack
from .._values import segment
from ..errors import Forbidden, NonRetryableError, NotFound
from ._codec import Codec
from ._tables import Row, Rows, Tables

#: No turn begins in a thread of this length. The log's own limit is higher, so that a running turn can end.
MAX_ENTRIES = 4000
_MAX_CACHED = 16
#: Ten times the default of `--forget-after`. Only pruning deletes a backup, because it has merged the entries that need it.
BACKUP_DAYS = 30

#: By thread, the ids of the entries that were read last, and their tables. Only the I/O loop uses it.
_cache: collections.OrderedDict[str, tuple[list[str], Tables]] = collections.OrderedDict()
#: For those threads, the backups that readers need until the next pruning, by name.
_backups: dict[str, dict[str, list[Any]]] = {}


class Snapshot(TypedDict):
    """Fixes the state with which a replay begins."""

    thread: str
    position: Position
    last_entry: str | None
    #: See `Tables.recorded_passes`.
    recorded_passes: list[str]


async def thread_ids(client: AsyncClient, choice: dict[str, Any]) -> AsyncIterator[str]:
    """The threads of one owner. A node reads the keys of all conversations to find them."""
    async for it in client._transport.stored_items("/api/conversations", key="langgraph", **choice):
        yield it["id"]


def _connect(stored: list[Any]) -> tuple[dict[str, Any], set[str]]:
    """The entries to load, and the ids of the orphans, whose predecessor was pruned or deleted."""
    entries, covered, bases, orphans = dict[str, Any](), set[str](), set[str | None]([None]), set[str]()
    for it in sorted(stored, key=lambda it: (-it.get("generation", 0), -len(it.get("covers", ())))):
        if it["id"] in covered or ("covers" in it and covered.issuperset(it["covers"])):
            if it.get("stands_for") and it["stands_for"] in bases:
                bases.add(it["id"])
            covered.add(it["id"])
        elif it["after"] in bases:
            entries[it["id"]] = it
            bases |= {it["id"], it.get("stands_for")}
        else:
            orphans.add(it["id"])
        covered.update(it.get("covers", ()))
    return entries, orphans


def _content_key(row: Row) -> tuple[Any, ...] | None:
    """Items and values never change, so a backup omits those that its pruning keeps."""
    return tuple(row[:-1]) if row[0] in ("item", "value") else None


class Thread(ConversationLog):
    """Except for `begin_turn`, its own methods run on the I/O loop."""

    #: It omits the entries that can no longer be merged, instead of failing.
    skips_orphans = False

    async def begin_turn(self) -> Any:
        """Returns a snapshot, and an id for the turn, which its retries and forks keep."""
        position = await super().begin_turn()
        await on_io_loop(self.require_space(position))
        return {"snapshot": await on_io_loop(self.snapshot(position)), "turn": secrets.token_hex(8)}

    async def require_space(self, position: Position | None = None) -> None:
        if len(await self.read(position)) >= MAX_ENTRIES:
            raise NonRetryableError(
                f"the thread {self.id} has reached its limit of {MAX_ENTRIES:,} entries. "
                f"Checkpointer().prune([{self.id!r}]) keeps its state and removes its older checkpoints; then retry"
            )

    async def _entries(self, position: Position | None = None) -> dict[str, Any]:
        """Omits the entries that build on those which the other side of a partition has deleted."""
        stored = await self.read(position)
        if not all(isinstance(it, dict) and "rows" in it for it in stored):
            raise NonRetryableError(f"the conversation {self.id} belongs to another framework; use another thread_id")
        entries, orphans = _connect(stored)
        prunings = sum("covers" in it for it in entries.values())
        if not prunings or (prunings == 1 and not orphans):
            _backups.pop(self.id, None)
            return entries
        restored = _connect(await self._access(self._unpruned(stored)))[0]
        if orphans - restored.keys() and any("covers" in it for it in restored.values()) and not self.skips_orphans:
            raise NonRetryableError(
                f"the thread {self.id} has a write that cannot be merged, because it builds on a state that was pruned over "
                f"{BACKUP_DAYS} days ago. To continue without it, use Checkpointer().copy_thread({self.id!r}, NEW_ID)"
            )
        return restored if prunings > 1 or orphans & restored.keys() else entries

    async def _unpruned(self, stored: list[Any]) -> list[Any]:
        """The entries as if there had been no pruning, as far as the backups reach."""
        known, backups = _backups.get(self.id, {}), dict[str, list[Any]]()
        generations, queue = dict[str, int](), list(stored)
        for it in queue:
            if (name := it.get("backup")) is None or name in generations:
                continue
            generations[name] = it["generation"]
            if name in known:
                backups[name] = known[name]
            elif found := await self._get(f"pruned/{name}"):
                backups[name] = unpack(found.value)
            queue += backups.get(name, ())
        if self.id in _cache:
            _backups[self.id] = backups
        entries: dict[str, Any] = {}
        for group in [*(backups[it] for it in sorted(backups, key=generations.__getitem__)), stored]:
            for it in sorted(group, key=lambda it: "covers" not in it):
                if it.get("backup") in backups:
                    it = {"id": it["id"], "after": None, "pass": None, "rows": [*filter(_content_key, it["rows"])]}
                entries.setdefault(it["id"], it)
        return list(entries.values())

    def _tables(self, entries: dict[str, Any]) -> Tables:
        """The result belongs to the cache."""
        ids = list(entries)
        known, tables = _cache.pop(self.id, ([], None))
        if tables is None or ids[: len(known)] != known:
            known, tables = [], Tables(self.id, Codec())
        for id in ids[len(known) :]:
            tables.load(entries[id]["rows"], id)
        _cache[self.id] = ids, tables
        if len(_cache) > _MAX_CACHED:
            _backups.pop(_cache.popitem(last=False)[0], None)
        return tables

    async def snapshot(self, position: Position | None = None) -> Snapshot:
        position = await self._access(self._names("tips")) if position is None else position
        tables = self._tables(await self._entries(position))
        found = Snapshot(thread=self.id, position=position, last_entry=tables.last_entry, recorded_passes=[])
        for task in tables.competing_tasks():
            with contextlib.suppress(NotFound, Forbidden):
                async for step in self._client._transport.stored_items(f"/api/tasks/{segment(task)}/steps"):
                    if "/checkpoint#" in step["name"] and not step.get("superseded") and "pass" in (step.get("value") or ()):
                        found["recorded_passes"].append(step["value"]["pass"])
        return found

    async def load(self, codec: Codec, snapshot: Snapshot, passes: Sequence[str] = ()) -> Tables:
        """The thread at a snapshot, with the checkpoints of some later passes."""
        tables = self._tables(await self._entries(snapshot["position"])).copy(codec)
        later = [it for it in (await self._entries()).values() if it["pass"] in passes] if passes else []
        if tables.last_entry != snapshot["last_entry"] or {it["pass"] for it in later} != set(passes):
            raise self._changed()
        for entry in later:
            tables.load(entry["rows"], entry["id"])
        tables.recorded_passes = snapshot["recorded_passes"]
        return tables

    def _changed(self) -> NonRetryableError:
        return NonRetryableError(f"the thread {self.id} was deleted or pruned while it was in use; start a new turn")

    async def _entry(self, rows: Rows, after: str | None, pass_id: str | None = None) -> dict[str, Any]:
        if after is None:
            await self._access(self._update({"langgraph": self.id}))
        return {"id": secrets.token_hex(8), "after": after, "pass": pass_id, "rows": rows}

    async def save(self, tables: Tables, idempotency_key: str | None = None) -> None:
        """Appends the rows that were added since the last call."""
        rows = tables.added[:]
        entries, after, repeated = await self._entries(), tables.last_entry, []
        if after is not None:
            if after not in entries and all(it.get("stands_for") != after for it in entries.values()):
                raise self._changed()
            stored = self._tables(entries)
            after, repeated = stored.last_entry, tables.prunable_dependencies(rows, stored)
        entry = await self._entry(repeated + rows, after, tables.writer.pass_id if tables.writer else None)
        await self.append(entry, idempotency_key)
        tables.last_entry = entry["id"]
        del tables.added[: len(rows)]

    async def prune(self, rows: Rows, snapshot: Snapshot, has_latest: bool) -> None:
        old = await self.read(snapshot["position"])
        if all(it["id"] != snapshot["last_entry"] for it in old):
            raise self._changed()
        entry = await self._entry(rows, None) | {
            "covers": [it["id"] for it in old],
            "generation": max(it.get("generation", 0) for it in old) + 1,
            "stands_for": snapshot["last_entry"] if has_latest else None,
            "backup": (name := f"{int(time.time())}.{secrets.token_hex(8)}"),
        }
        kept = set(map(_content_key, rows)) - {None}
        backup = [it | {"rows": [row for row in it["rows"] if _content_key(row) not in kept]} for it in old]
        await self._access(self._update({f"pruned/{name}": pack(backup)}))
        await self.replace([entry], position=snapshot["position"])

    async def delete_old_backups(self) -> None:
        entries, orphans = _connect(await self.read())
        if orphans or sum("covers" in it for it in entries.values()) > 1:
            return
        for name in await self._access(self._names("pruned")):
            if int(name.partition(".")[0]) < time.time() - BACKUP_DAYS * 86_400:
                await self._access(self._update({}, [f"pruned/{name}"]))

    async def rewrite(self, rows: Rows) -> None:
        await self.replace([await self._entry(rows, None)])

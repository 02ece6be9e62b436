"""A thread in shared context: immutable commits that each name their parent, and a key `head` that names the latest.

A commit's id therefore fixes the whole state that a replay begins with. A partition can only replace the head, so
both lines stay whole. The last finished turn of each has a key under `tip/`, through which the next turn finds and merges
the other line.
"""

from __future__ import annotations

import collections
import contextlib
import hashlib
import itertools
import secrets
from collections.abc import AsyncIterator, Callable
from typing import Any, NamedTuple

from .._client import AsyncClient, conversation_place
from .._frameworks import ConversationLog, on_io_loop, pack, unpack
from .._frameworks.conversations import ConversationBusy
from .._loading import Loader
from .._values import segment, weight
from ..errors import Forbidden, NonRetryableError, NotFound, PreconditionFailed
from ._codec import Codec
from ._tables import Rows, Tables

#: The limits of a process's cache. It always keeps the latest thread.
_MAX_CACHED, _MAX_CACHED_BYTES = 1000, 128 << 20
_MAX_CONFLICTS = 100
#: A reader that lacks more commits than this lists them all.
_MAX_SINGLE_READS = 8


class _Commit(NamedTuple):
    parent: str | None
    rows: Rows
    size: int


_Line = dict[str, _Commit]
#: By thread, the commits that were read last, and their size. Only the I/O loop uses it.
_cache: collections.OrderedDict[str, tuple[_Line, int]] = collections.OrderedDict()


class ThreadChanged(NonRetryableError):
    """A commit no longer exists."""


def _run_of(commit: str) -> str:
    return commit.partition(".")[0]


async def thread_ids(client: AsyncClient) -> AsyncIterator[str]:
    """Reads the keys of all conversations."""
    family = conversation_place("any")[0].rstrip("0123456789")
    async for it in client._transport.stored_items("/api/context"):
        if it["namespace"].startswith(family):
            async for item in client._transport.stored_items(f"/api/context/{segment(it['namespace'])}"):
                if item["key"].endswith("/langgraph/head"):
                    yield item["value"]["thread"]


class Thread(ConversationLog):
    """Its own methods run on the I/O loop. It shares turns and deletion with other conversations."""

    async def begin_turn(self) -> Any:
        """Returns the head, and a seed for the ids of the turn's messages."""
        await super().begin_turn()
        return {"commit": await on_io_loop(self._merged_head()), "seed": secrets.token_hex(8)}

    def _name(self, suffix: str) -> str:
        return f"{self.prefix}langgraph/{suffix}"

    async def _stored(self, prefix: str) -> dict[str, Any]:
        items = self._client._transport.stored_items(self._path, prefix=self._name(f"commit/{prefix}"))
        return {it["key"].rpartition("/")[2]: it["value"] async for it in items}

    async def _tips(self) -> list[str]:
        items = self._client._transport.stored_items(self._path, prefix=self._name("tip/"))
        return [it["key"].rpartition("/")[2] async for it in items]

    async def _drop_tip(self, id: str) -> None:
        await self._client.delete_context(self._name(f"tip/{id}"), namespace=self.namespace)

    async def mark_tip(self, id: str) -> None:
        await self._client.set_context(self._name(f"tip/{id}"), True, namespace=self.namespace)
        line = await self._line(id)
        for tip in await self._tips():
            if tip != id and tip in line:
                await self._drop_tip(tip)

    async def _merged_head(self) -> str | None:
        for _ in range(_MAX_CONFLICTS):
            head, etag = await self._head()
            ours = await self._line(head)
            if (tip := next((it for it in await self._tips() if it not in ours), None)) is None:
                return head
            with contextlib.suppress(ThreadChanged):
                if rows := self._merge(ours, await self._line(tip)):
                    # With the prefix of the tip's run, it is not merged twice.
                    if (id := await self._publish(rows, head, etag, prefix=_run_of(tip))) is None:
                        continue
                    await self.mark_tip(id)
                    self._warn(f"the thread {self.id} has continued on both sides of a partition; only its lists are merged")
            await self._drop_tip(tip)
        raise self._busy()

    def _merge(self, ours: _Line, theirs: _Line) -> Rows:
        """A run that both sides have continued counts once."""
        shared = set(map(_run_of, ours)) & set(map(_run_of, theirs))
        if _run_of(next(iter(theirs))) in shared:
            return []

        def tables(line: _Line, is_base: bool) -> Tables:
            ids = list(itertools.dropwhile(lambda it: is_base and _run_of(it) not in shared, line))
            return Tables(self.id, Codec(), (row for it in reversed(ids) for row in line[it].rows))

        history = [row for id in reversed(theirs) if id not in ours for row in theirs[id].rows]
        return history + tables(ours, False).merge(tables(ours, True), tables(theirs, False), tables(theirs, True))

    def _warn(self, message: str) -> None:
        if self._task is not None:
            self._task.log(message, "warn")

    async def head(self) -> str | None:
        return (await self._head())[0]

    async def _head(self) -> tuple[str | None, str | None]:
        """The commit and the key's ETag. If a run has continued on both sides of a partition, its journal decides."""
        if (entry := await self._client.get_context(self._name("head"), namespace=self.namespace)) is None:
            return None, None
        id, task = entry.value["commit"], entry.value["task"]
        commits = await self._stored(_run_of(id)) if task else {}
        if len({it["parent"] for it in commits.values()}) < len(commits):
            with contextlib.suppress(NotFound, Forbidden):
                steps = self._client._transport.stored_items(f"/api/tasks/{segment(task)}/steps")
                own = [it async for it in steps if "/checkpoint#" in it["name"] and it.get("value")]
                counted = [it["value"].get("commit") for it in own if not it.get("superseded")]
                id = next((it for it in reversed(counted) if it in commits), id)
        return id, entry.etag

    async def _line(self, id: str | None) -> _Line:
        """A commit and its ancestors, from the newest."""
        known, line, stored, reads = _cache.get(self.id, ({}, 0))[0], _Line(), dict[str, Any](), 0
        while id is not None and id not in line:
            if (commit := known.get(id)) is None:
                if id not in stored:
                    reads += 1
                    stored = await self._stored(id if known and reads <= _MAX_SINGLE_READS else "")
                if id not in stored:
                    raise self._changed()
                rows = unpack(await Loader(self._client._transport, required=True).value(stored[id]["rows"]))
                commit = _Commit(stored[id]["parent"], rows, weight(rows))
            line[id], id = commit, commit.parent
        if reads:
            _cache[self.id] = line, sum(it.size for it in line.values())
            _cache.move_to_end(self.id)
            total = sum(size for _, size in _cache.values())
            while len(_cache) > 1 and (total > _MAX_CACHED_BYTES or len(_cache) > _MAX_CACHED):
                total -= _cache.popitem(last=False)[1][1]
        return line

    def _changed(self) -> ThreadChanged:
        return ThreadChanged(f"the thread {self.id} was deleted or pruned while it was in use; start a new turn")

    async def rows(self, commit: str | None) -> Rows:
        return [row for it in reversed((await self._line(commit)).values()) for row in it.rows]

    async def _publish(
        self, rows: Rows, parent: str | None, etag: str | None, prefix: str = "", task: str | None = None
    ) -> str | None:
        """Returns the new commit, or None if the head has changed. The commits of one run have a common prefix."""
        id = f"{prefix or secrets.token_hex(8)}.{secrets.token_hex(8)}"
        key = self._name(f"commit/{id}")
        await self._client.set_context(key, {"parent": parent, "rows": pack(rows)}, namespace=self.namespace)
        try:
            await self._write(self._name("head"), {"thread": self.id, "commit": id, "task": task}, etag)
        except PreconditionFailed:
            # A repeated request fails its own condition.
            head = await self._client.get_context(self._name("head"), namespace=self.namespace)
            if head is None or id not in await self._line(head.value["commit"]):
                await self._client.delete_context(key, namespace=self.namespace)
                return None
        return id

    def _busy(self) -> ConversationBusy:
        return ConversationBusy(f"other writers keep changing the thread {self.id}; try again")

    async def change(self, new_rows: Callable[[Rows], Rows | None], *, replaces: bool = False) -> None:
        """Atomically adds the rows that a function derives from the present ones, or replaces those."""
        for _ in range(_MAX_CONFLICTS):
            if replaces:
                await self._merged_head()
            head, etag = await self._head()
            if (rows := new_rows(await self.rows(head))) is None:
                return
            obsolete = await self._stored("") if replaces else {}
            if await self._publish(rows, None if replaces else head, etag):
                for id in filter(obsolete.__contains__, await self._tips() if obsolete else ()):
                    await self._drop_tip(id)
                for id in obsolete:
                    await self._client.delete_context(self._name(f"commit/{id}"), namespace=self.namespace)
                return
        raise self._busy()

    async def commit(self, rows: Rows, base: str | None, run: str) -> str:
        """Makes a run's checkpoints the latest. Those that others have added since `base` stay in the history."""
        await self._require_free()
        prefix = hashlib.sha256(run.encode()).hexdigest()[:16]
        for _ in range(_MAX_CONFLICTS):
            parent, etag = await self._head()
            if parent != base:
                line = await self._line(parent)
                if base is not None and base not in line:
                    if not await self._stored(base):
                        raise self._changed()
                    parent = base
                elif parent is not None and parent.startswith(prefix):
                    # An earlier attempt has written it, but has not recorded that.
                    parent = line[parent].parent
                else:
                    self._warn(f"this turn replaces the newer state of the thread {self.id}")
            if id := await self._publish(rows, parent, etag, prefix, self._task.id if self._task else None):
                return id
        raise self._busy()

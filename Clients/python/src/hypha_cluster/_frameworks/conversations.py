"""The history of a conversation, as an append-only log in the keys of `/api/conversations/ID`.

Each entry is an immutable key under `log/` that names its parents, and the entries without a successor have keys under
`tips/`. A *position* is a list of tips, and fixes the history that a replay reads. After a partition there are two tips, so
the turns of both sides are kept. The key `turn` names the task whose turn it is.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import os
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from .._client import AsyncClient
from .._context_client import conversation_path
from .._durable.scope import current_scope, is_replaying
from .._loading import Loader
from .._loop import on_io_loop
from .._sync import Client
from .._task import current_task
from .._values import present, random_id, segment, weight
from ..errors import Forbidden, HyphaError, LimitReached, NonRetryableError, NotFound, PreconditionFailed
from ..models import ContextEntry, TaskInfo
from .media import pack, unpack

T = TypeVar("T")
Position = list[str]

#: The limits of a process's cache. It always keeps the latest conversation.
_MAX_CACHED, _MAX_CACHED_BYTES = 1000, 128 << 20
#: How often a conditional write may lose against another one.
_MAX_CONFLICTS = 100
#: Half of the keys of a namespace, which other conversations need too.
_MAX_ENTRIES = 5000


class ConversationBusy(HyphaError):
    """Another task has a turn in the conversation."""


class _Entry(NamedTuple):
    id: str
    parents: Position
    values: list[Any]
    size: int


#: By conversation, its entries and their size. Only the I/O loop uses it.
_cache: collections.OrderedDict[str, tuple[dict[str, _Entry], int]] = collections.OrderedDict()


@functools.lru_cache(maxsize=1)
def _default_client(*_environment: object) -> AsyncClient:
    return AsyncClient()


def cluster_client(given: Client | AsyncClient | None = None) -> AsyncClient:
    """The given client, or else that of the task, or else one for the environment's nodes. Use it on the I/O loop."""
    if given is None and (task := current_task()) is not None:
        given = task.client
    if given is None:
        return _default_client(os.getpid(), *map(os.environ.get, ("HYPHA_NODES", "HYPHA_AGENT", "HYPHA_TOKEN")))
    return given._async if isinstance(given, Client) else given


def owner_choice(client: AsyncClient) -> dict[str, Any]:
    """The field with which a request means the conversations of the current task's starter; empty outside a task."""
    return client._for_task() if (task := current_task()) is None else {"for_task": task.id}


def _ancestry(position: Position, known: dict[str, _Entry]) -> tuple[dict[str, _Entry], set[str]]:
    """The known entries from the oldest, with one side of a partition after the other, and the names of unknown ones."""
    line, seen = dict[str, _Entry](), set[str]()
    stack = [(name, False) for name in position]
    while stack:
        name, has_parents = stack.pop()
        if has_parents:
            line[name] = known[name]
        elif name not in seen:
            seen.add(name)
            if name in known:
                stack += [(name, True), *((it, False) for it in known[name].parents)]
    return line, seen - line.keys()


class ConversationLog:
    """Create it in the context of its user, or pass that context's `owner_choice`. Its methods run on any event loop."""

    #: The run that has begun a turn through this object.
    run_id: str | None = None

    def __init__(self, id: str, client: Client | AsyncClient | None = None, choice: dict[str, Any] | None = None) -> None:
        self.id, self._client, self._task = id, cluster_client(client), current_task()
        self._path, self._choice = conversation_path(id), choice or owner_choice(self._client)
        # A test that replays a stored journal has no cluster.
        self._is_offline = (scope := current_scope.get(None)) is not None and not scope.engine.settings.runs_steps

    async def read(self, position: Position | None = None) -> list[Any]:
        """The values that it had at a position, or has now. They are shared with other readers."""
        line = {} if self._is_offline else await self._access(self._fetch(position))
        # Both sides of a partition may have finished the same turn.
        return [value for entry in {it.id: it for it in line.values()}.values() for value in entry.values]

    async def append(self, value: Any, id: str | None = None, *, ends_turn: bool = False) -> Position:
        """Adds an entry unless one has this id, and returns the position before it. `ends_turn` saves a write."""
        return await self._access(self._append([pack(value)], id or random_id(), ends_turn=ends_turn))

    async def replace(self, values: list[Any], id: str | None = None, position: Position | None = None) -> None:
        """Atomically replaces the values at a position, or all, and frees their space.

        An entry that was appended since then stays, like one from the other side of a partition, and may keep its ancestors.
        """
        await self._access(self._replace(pack(values), id or random_id(), position))

    async def delete(self) -> None:
        await self._access(self._client.request("DELETE", self._path, params=self._choice, idempotent=False))

    async def _access(self, requests: Coroutine[Any, Any, T]) -> T:
        try:
            return await on_io_loop(requests)
        except Forbidden as error:
            raise NonRetryableError(f"the conversation {self.id} is refused: {error.message}") from error
        except LimitReached as error:
            raise NonRetryableError(
                f"there is no space for the conversation {self.id} in the namespace that it shares with others; "
                f"remove old ones with client.delete_conversation, and retry ({error.message})"
            ) from error

    async def _names(self, folder: str) -> list[str]:
        items = self._client._transport.stored_items(self._path, prefix=f"{folder}/", **self._choice)
        return [it["key"].rpartition("/")[2] async for it in items]

    async def _get(self, key: str) -> ContextEntry | None:
        try:
            response = await self._client._transport.send("GET", f"{self._path}/{segment(key)}", params=self._choice)
        except NotFound:
            return None
        return await self._client._context_entry(response)

    async def _update(self, values: Mapping[str, Any], deleted: Sequence[str] = ()) -> None:
        """Sets and deletes keys atomically. It is safe to repeat."""
        changes = {"set": [{"key": key, "value": it} for key, it in values.items()], "delete": list(deleted)}
        await self._client._transport.send("PATCH", self._path, changes | self._choice)

    async def _fetch(self, position: Position | None) -> dict[str, _Entry]:
        """A name sorts after those of its parents, so this reads backwards until the cache has the rest."""
        position = await self._names("tips") if position is None else position
        # One side of a partition may have deleted entries that the other has continued.
        known = dict(_cache.get(self.id, ({}, 0))[0]) if len(position) == 1 else {}
        line, missing = _ancestry(position, known)
        if not missing:
            return line
        transport = self._client._transport
        query = {"prefix": "log/", "order": "desc", "limit": 4 if known else 100} | self._choice
        async for item in transport.stored_items(self._path, **query):
            if (name := item["key"].rpartition("/")[2]) in missing:
                stored = unpack(await Loader(transport, required=True).value(item["value"]))
                if len(stored["parents"]) > 1:
                    known = {other: it for other, it in known.items() if other > name}
                known[name] = _Entry(stored["id"], stored["parents"], stored["values"], weight(stored["values"]))
                missing = missing - {name} | {it for it in stored["parents"] if it not in known}
            if not missing:
                break
        return self._remember(_ancestry(position, known | {it: _Entry(it, [], [], 0) for it in missing})[0])

    def _remember(self, entries: dict[str, _Entry]) -> dict[str, _Entry]:
        _cache[self.id] = entries, sum(it.size for it in entries.values())
        _cache.move_to_end(self.id)
        total = sum(size for _, size in _cache.values())
        while len(_cache) > 1 and (total > _MAX_CACHED_BYTES or len(_cache) > _MAX_CACHED):
            total -= _cache.popitem(last=False)[1][1]
        return entries

    async def _append(
        self, values: list[Any], id: str, replaced: Position | None = None, *, ends_turn: bool = False
    ) -> Position:
        replaces = replaced is not None
        line = await self._fetch(tips := await self._names("tips") if replaced is None else replaced)
        if (earlier := next((it for it in line.values() if it.id == id), None)) is not None:
            return earlier.parents
        if len(line) >= _MAX_ENTRIES and not replaces:
            raise NonRetryableError(
                f"the conversation {self.id} has {_MAX_ENTRIES:,} entries; delete it, or continue under another id"
            )
        turn = None if self._task is None else await self._require_free()
        depth = max((int(it.partition(".")[0]) for it in tips), default=0) + 1
        name, entry = f"{depth:09}.{random_id()}", {"id": id, "parents": [] if replaces else tips, "values": values}
        deleted = [f"tips/{it}" for it in tips]
        if ends_turn and turn is not None and self._is_own(turn):
            deleted.append("turn")
        await self._update({f"log/{name}": entry, f"tips/{name}": True}, deleted)
        return tips

    async def _write(self, key: str, value: Any, etag: str | None) -> None:
        """A repeated request may fail its condition. The caller then reads again, and finds its own value."""
        condition = {"If-None-Match": "*"} if etag is None else {"If-Match": etag}
        body = {"value": value} | self._choice
        await self._client._transport.send("PUT", f"{self._path}/{segment(key)}", body, headers=condition)

    async def _replace(self, values: list[Any], id: str, position: Position | None) -> None:
        await self._append(values, id, await self._names("tips") if position is None else position)
        for name in set(await self._names("log")) - (await self._fetch(None)).keys():
            await self._update({}, [f"log/{name}"])

    # Turns

    async def begin_turn(self) -> Position:
        """Returns the position. Raises `ConversationBusy`."""
        return await self._access(self._begin_turn())

    async def end_turn(self) -> None:
        """Lets other tasks continue the conversation before this one has ended."""
        if self._task is not None and not self._is_offline and not is_replaying():
            await self._access(self._end_turn())

    def _holder(self) -> dict[str, Any]:
        assert self._task is not None
        fields = ("incarnation", "execution_id", "concurrency_key")
        return {"task": self._task.id} | {name: self._task._attempt.assignment.get(name) for name in fields}

    async def _turn(self) -> ContextEntry | None:
        return await self._get("turn")

    async def _begin_turn(self) -> Position:
        turn = None
        for _ in range(_MAX_CONFLICTS):
            with contextlib.suppress(PreconditionFailed):
                await self._write("turn", self._holder() | {"run": self.run_id}, turn.etag if turn else None)
                return await self._names("tips")
            turn = await self._require_free()
        raise ConversationBusy(f"other tasks keep beginning turns in the conversation {self.id}")

    async def _end_turn(self) -> None:
        turn = await self._turn()
        if turn is not None and self._is_own(turn):
            await self._update({}, ["turn"])

    def _is_own(self, turn: ContextEntry) -> bool:
        return bool((self._holder() | present(run=self.run_id)).items() <= turn.value.items())

    async def _require_free(self) -> ContextEntry | None:
        turn = await self._turn()
        if turn is None or self._holder().items() <= turn.value.items() or await self._has_ended(turn.value):
            return turn
        raise ConversationBusy(
            f"the task {turn.value['task']} has an unfinished turn in the conversation {self.id}; let it end or cancel it. "
            "Start turns with conversation=, so that they queue in order"
        )

    async def _has_ended(self, holder: dict[str, Any]) -> bool:
        try:
            task = (await self._client._transport.send("GET", f"/api/tasks/{segment(holder['task'])}")).json()
        except NotFound:
            return True
        except Forbidden as error:
            # Work frees its key only when it ends, but the calls of one execution share theirs.
            own = self._holder()
            is_other_work = own["execution_id"] is None or own["execution_id"] != holder["execution_id"]
            if is_other_work and own["concurrency_key"] is not None and own["concurrency_key"] == holder["concurrency_key"]:
                return True
            raise ConversationBusy(
                f"the task {holder['task']} has begun a turn in the conversation {self.id}. If it has failed, retry it, "
                "or let this agent see that with the grant `use task`, or `read task` for the turn of another agent "
                f"({error.message})"
            ) from None
        info = TaskInfo.model_validate(task)
        # A holder that queues for its key has failed and was retried. It may be waiting for this task.
        return task.get("incarnation") != holder["incarnation"] or info.has_ended or info.key_holder_id is not None

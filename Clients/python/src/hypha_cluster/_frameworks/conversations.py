"""The history of a conversation, as an append-only log in shared context.

Each entry is a key of its own, which a conditional write creates. So a turn stores only its own messages, and a process
fetches only the entries that it lacks. The key `turn` names the task whose turn it is.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import os
from collections.abc import Coroutine
from typing import Any, NamedTuple, TypeVar

from .._base_client import random_id
from .._client import AsyncClient, conversation_place
from .._durable.scope import current_scope, is_replaying
from .._loading import Loader
from .._loop import on_io_loop
from .._sync import Client
from .._task import current_task
from .._values import present, segment, weight
from ..errors import Forbidden, HyphaError, NonRetryableError, NotFound, PreconditionFailed
from ..models import ContextEntry, TaskInfo
from .media import pack, unpack

T = TypeVar("T")

#: The limits of a process's cache. It always keeps the latest conversation.
_MAX_CACHED, _MAX_CACHED_BYTES = 1000, 128 << 20
#: How often a conditional write may lose against another one.
_MAX_CONFLICTS = 100


class ConversationBusy(HyphaError):
    """Another task has a turn in the conversation."""


class _Entry(NamedTuple):
    number: int
    id: str
    #: Tells it from an entry that a deleted conversation, or the other side of a partition, has had in its place.
    nonce: str
    values: list[Any]
    size: int


#: By conversation, its entries and their size. Only the I/O loop uses it, and checks it with the reader's credential.
_cache: collections.OrderedDict[str, tuple[list[_Entry], int]] = collections.OrderedDict()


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


def _length(entries: list[_Entry]) -> int:
    return entries[-1].number + 1 if entries else 0


class ConversationLog:
    """Create it in the context of its user. Its methods run on any event loop.

    Its *length* counts all entries that it has had, including those that `replace` has removed.
    """

    #: The run that has begun a turn through this object.
    run_id: str | None = None

    def __init__(self, id: str, client: Client | AsyncClient | None = None) -> None:
        self.id, self._client, self._task = id, cluster_client(client), current_task()
        self.namespace, self.prefix = conversation_place(id)
        self._path = f"/api/context/{segment(self.namespace)}"
        # A test that replays a stored journal has no cluster.
        self._is_offline = (scope := current_scope.get(None)) is not None and not scope.engine.settings.runs_steps

    async def read(self, length: int | None = None) -> list[Any]:
        """The values that it had at this length. They are shared with other readers."""
        entries = [] if self._is_offline or length == 0 else await self._access(self._fetch())
        return [value for it in entries if length is None or it.number < length for value in it.values]

    async def append(self, value: Any, id: str | None = None) -> int:
        """Adds an entry unless one has this id, and returns the length that includes it."""
        return await self._access(self._append({"values": [pack(value)]}, id or random_id()))

    async def replace(self, values: list[Any], id: str | None = None) -> int:
        """Atomically replaces all values, and frees the space of the old ones."""
        return await self._access(self._replace(pack(values), id or random_id()))

    async def delete(self) -> None:
        await self._access(self._client.delete_conversation(self.id))

    async def _access(self, requests: Coroutine[Any, Any, T]) -> T:
        try:
            return await on_io_loop(requests)
        except Forbidden as error:
            raise NonRetryableError(
                f"the conversation {self.id} needs the grants `read context conversations.>` and `write context "
                f"conversations.>`; under `hypha run`, add them to the setting `can`, and retry ({error.message})"
            ) from error

    async def _fetch(self) -> list[_Entry]:
        """Reads backwards until it meets a cached entry."""
        known, new = _cache.get(self.id, ([], 0))[0], list[_Entry]()
        transport, places, kept = self._client._transport, {it.nonce: index for index, it in enumerate(known)}, 0
        query = {"prefix": f"{self.prefix}log/", "order": "desc", "limit": 4 if known else 100}
        async for item in transport.stored_items(self._path, **query):
            stored = item["value"]
            if "nonce" not in stored:
                stored = await Loader(transport, required=True).value(stored)
            if kept := places.get(stored["nonce"], -1) + 1:
                break
            values = unpack(await Loader(transport, required=True).value(stored["values"]))
            new.append(_Entry(int(item["key"].rpartition("/")[2]), stored["id"], stored["nonce"], values, weight(values)))
            if stored.get("replaces"):
                break
        return self._remember(known[:kept] + new[::-1])

    def _remember(self, entries: list[_Entry]) -> list[_Entry]:
        _cache[self.id] = entries, sum(it.size for it in entries)
        _cache.move_to_end(self.id)
        total = sum(size for _, size in _cache.values())
        while len(_cache) > 1 and (total > _MAX_CACHED_BYTES or len(_cache) > _MAX_CACHED):
            total -= _cache.popitem(last=False)[1][1]
        return entries

    def _key(self, number: int) -> str:
        return f"{self.prefix}log/{number:09}"

    async def _append(self, fields: dict[str, Any], id: str) -> int:
        for _ in range(_MAX_CONFLICTS):
            entries = await self._fetch()
            if (earlier := next((it for it in entries if it.id == id), None)) is not None:
                return earlier.number + 1
            if self._task is not None:
                await self._require_free()
            with contextlib.suppress(PreconditionFailed):
                value = fields | {"id": id, "nonce": random_id()}
                await self._write(self._key(_length(entries)), value, None)
                return _length(entries) + 1
        raise ConversationBusy(f"other writers keep changing the conversation {self.id}; try again")

    async def _write(self, key: str, value: Any, etag: str | None) -> None:
        """A repeated request may fail its condition. The caller then reads again, and finds its own value."""
        condition = {"If-None-Match": "*"} if etag is None else {"If-Match": etag}
        await self._client._transport.send("PUT", f"{self._path}/{segment(key)}", {"value": value}, headers=condition)

    async def _replace(self, values: list[Any], id: str) -> int:
        length = await self._append({"values": values, "replaces": True}, id)
        async for item in self._client._transport.stored_items(self._path, prefix=f"{self.prefix}log/"):
            if item["key"] < self._key(length - 1):
                await self._client.delete_context(item["key"], namespace=self.namespace)
        return length

    # Turns

    async def begin_turn(self) -> int:
        """Returns the length. Raises `ConversationBusy`."""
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
        return await self._client.get_context(f"{self.prefix}turn", namespace=self.namespace)

    async def _begin_turn(self) -> int:
        turn = None
        for _ in range(_MAX_CONFLICTS):
            with contextlib.suppress(PreconditionFailed):
                await self._write(f"{self.prefix}turn", self._holder() | {"run": self.run_id}, turn.etag if turn else None)
                return _length(await self._fetch())
            turn = await self._require_free()
        raise ConversationBusy(f"other tasks keep beginning turns in the conversation {self.id}")

    async def _end_turn(self) -> None:
        turn = await self._turn()
        if turn is not None and (self._holder() | present(run=self.run_id)).items() <= turn.value.items():
            await self._client.delete_context(turn.key, namespace=self.namespace)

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
                f"or let this agent see that with the grant `read task` ({error.message})"
            ) from None
        return task.get("incarnation") != holder["incarnation"] or TaskInfo.model_validate(task).has_ended

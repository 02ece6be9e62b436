"""LangGraph's checkpointer interface on the cluster's threads."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from typing import Any, Concatenate, ParamSpec, TypeVar

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import ChannelVersions, Checkpoint, CheckpointMetadata, CheckpointTuple, DeltaChannelHistory

from .._client import AsyncClient
from .._frameworks import block, cluster_client, on_io_loop
from .._frameworks.conversations import owner_choice
from .._loop import iterate
from .._sync import Client
from ._codec import Codec
from ._tables import Address, Saver, Tables
from ._threads import Snapshot, Thread, thread_ids

P = ParamSpec("P")
T = TypeVar("T")

#: Each write to a thread builds on the previous one. Only the I/O loop uses it.
_locks: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()


def _blocking(method: Callable[Concatenate[Checkpointer, P], Coroutine[Any, Any, T]]) -> Callable[..., T]:
    def wrapper(self: Checkpointer, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return block(method(self._bound(), *args, **kwargs))

    return wrapper


class Checkpointer(Saver):
    """Keeps threads in the cluster, for plain and async graphs. A thread is the conversation with the same id.

    Args:
        client: By default that of the current task, or else one for HYPHA_NODES.
        allow_pickle: Pickles the values that have no other form. Anyone who can write a thread can then run code here.
    """

    def __init__(self, client: Client | AsyncClient | None = None, *, allow_pickle: bool = False) -> None:
        super().__init__(Codec(allow_pickle))
        self._client = client
        #: The `owner_choice` of the context that has bound it.
        self._choice: dict[str, Any] | None = None

    def _bound(self) -> Checkpointer:
        """A copy for the I/O loop, which does not know the caller's task."""
        bound = Checkpointer(client := cluster_client(self._client), allow_pickle=self._codec.allows_pickle)
        bound._choice = self._choice or owner_choice(client)
        return bound

    async def _read(self, id: object, *, skips_orphans: bool = False) -> Tables:
        thread = Thread(str(id), self._client, self._choice)
        thread.skips_orphans = skips_orphans
        return await on_io_loop(thread.load(self._codec, await on_io_loop(thread.snapshot())))

    async def _change(self, id: object, change: Callable[[Thread, Snapshot], Coroutine[Any, Any, T]]) -> T:
        thread = Thread(str(id), self._client, self._choice)

        async def locked() -> T:
            async with _locks.setdefault(thread.id, asyncio.Lock()):
                return await change(thread, await thread.snapshot())

        return await on_io_loop(locked())

    async def _add(self, config: RunnableConfig, write: Callable[[Tables], T]) -> T:
        async def change(thread: Thread, snapshot: Snapshot) -> T:
            await thread.require_space(snapshot["position"])
            result = write(tables := await thread.load(self._codec, snapshot))
            if tables.added:
                await thread.save(tables)
            return result

        return await self._change(config["configurable"]["thread_id"], change)

    async def _keep(self, id: str, choose: Callable[[Tables], Collection[Address | None]]) -> None:
        async def change(thread: Thread, snapshot: Snapshot) -> None:
            kept = choose(tables := await thread.load(self._codec, snapshot))
            if len(kept) < len(tables.checkpoints):
                await thread.prune(tables.rows(kept.__contains__), snapshot, tables.latest() in kept)
            await thread.delete_old_backups()

        await self._change(id, change)

    async def _thread_ids(self) -> Sequence[str]:
        client = cluster_client(self._client)
        choice = self._choice or owner_choice(client)

        async def collect() -> Sequence[str]:
            return [it async for it in thread_ids(client, choice)]

        return await on_io_loop(collect())

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return (await self._read(config["configurable"]["thread_id"])).get_tuple(config)

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        tables = await self._read(config["configurable"]["thread_id"])
        return tables.get_delta_channel_history(config=config, channels=channels)

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        for id in [config["configurable"]["thread_id"]] if config else await self._thread_ids():
            for found in (await self._read(id)).list(config, filter=filter, before=before, limit=limit):
                limit = None if limit is None else limit - 1
                yield found

    async def aput(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        return await self._add(config, lambda it: it.put(config, checkpoint, metadata, new_versions))

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        await self._add(config, lambda it: it.put_writes(config, writes, task_id, task_path))

    async def adelete_thread(self, thread_id: str) -> None:
        await Thread(str(thread_id), self._client, self._choice).delete()

    async def adelete_for_runs(self, run_ids: Sequence[str]) -> None:
        """Reads all threads."""

        def others(tables: Tables) -> set[Address]:
            return {address for address, it in tables.checkpoints.items() if it["metadata"].get("run_id") not in run_ids}

        for id in await self._thread_ids() if run_ids else ():
            await self._keep(id, others)

    async def acopy_thread(self, source_thread_id: str, target_thread_id: str) -> None:
        rows = (await self._read(source_thread_id, skips_orphans=True)).rows(lambda _: True)
        if rows:
            await self._change(target_thread_id, lambda thread, _: thread.rewrite(rows))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        if strategy not in ("keep_latest", "delete"):
            raise ValueError(f"strategy: expected keep_latest or delete, found {strategy!r}")
        if isinstance(thread_ids, str):
            raise TypeError(f"thread_ids: expected a list, such as [{thread_ids!r}]")
        for id in thread_ids:
            if strategy == "delete":
                await self.adelete_thread(id)
            else:
                await self._keep(id, lambda tables: {tables.latest(namespace) for namespace, _ in tables.checkpoints})

    def list(self, config: RunnableConfig | None, **options: Any) -> Iterator[CheckpointTuple]:
        return iterate(self._bound().alist(config, **options))

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        # LangGraph looks for `task_path` in the signature.
        block(self._bound().aput_writes(config, writes, task_id, task_path))

    get_tuple = _blocking(aget_tuple)
    get_delta_channel_history = _blocking(aget_delta_channel_history)
    put = _blocking(aput)
    delete_thread = _blocking(adelete_thread)
    delete_for_runs = _blocking(adelete_for_runs)
    copy_thread = _blocking(acopy_thread)
    prune = _blocking(aprune)

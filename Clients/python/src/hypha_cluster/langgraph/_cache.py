"""Records the lookups of nodes with a cache policy, so that a replay skips the same nodes as the first run."""

from __future__ import annotations

import copy
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from langgraph.cache.base import BaseCache

from .._durable.signals import running_loop
from .._frameworks import AgentRun, Span, drive
from ._codec import Codec, short_digest
from ._io import step_body


def with_recorded_cache(graph: Any, run: AgentRun, codec: Codec) -> Any:
    if graph.cache is not None:
        graph = copy.copy(graph)
        graph.cache = _RecordedCache(graph.cache, run, codec)
    return graph


class _RecordedCache(BaseCache[Any]):
    def __init__(self, inner: BaseCache[Any], run: AgentRun, codec: Codec) -> None:
        super().__init__(serde=inner.serde)
        self._inner, self._run, self._codec = inner, run, codec

    async def _record(self, keys: Sequence[Any], read: Callable[[Any], Awaitable[Any]]) -> dict[Any, Any]:
        async def body(_: Span) -> Any:
            return self._codec.encode([(key, list(writes)) for key, writes in (await read(keys)).items()])

        return dict(self._codec.decode(await self._run.bookkeeping("cache", step_body(body), key=short_digest(keys))))

    def get(self, keys: Sequence[Any]) -> dict[Any, Any]:
        async def read(keys: Any) -> Any:
            return self._inner.get(keys)

        return self._inner.get(keys) if running_loop() else drive(self._record(keys, read))

    async def aget(self, keys: Sequence[Any]) -> dict[Any, Any]:
        return await self._record(keys, self._inner.aget)

    def set(self, pairs: Any) -> None:
        self._inner.set(pairs)

    async def aset(self, pairs: Any) -> None:
        await self._inner.aset(pairs)

    def clear(self, namespaces: Any = None) -> None:
        self._inner.clear(namespaces)

    async def aclear(self, namespaces: Any = None) -> None:
        await self._inner.aclear(namespaces)

"""LangGraph's store interface on one namespace of shared context."""

from __future__ import annotations

import array
import asyncio
import base64
import math
import operator
from collections.abc import Iterable, Sequence
from datetime import datetime, timezone
from typing import Any
from urllib.parse import quote, unquote

from langgraph.store.base import (
    BaseStore,
    GetOp,
    IndexConfig,
    Item,
    ListNamespacesOp,
    MatchCondition,
    Op,
    PutOp,
    Result,
    SearchItem,
    SearchOp,
)
from langgraph.store.base.embed import ensure_embeddings, get_text_at_path

from .._client import AsyncClient
from .._frameworks import block, cluster_client, on_io_loop, pack, unpack
from .._sync import Client
from .._values import segment
from ..errors import PreconditionFailed
from ..models import ContextEntry
from ._codec import Codec

_ORDERINGS = {"$gt": operator.gt, "$gte": operator.ge, "$lt": operator.lt, "$lte": operator.le}
Vectors = list[list[float]]


def _prefix(labels: Sequence[str]) -> str:
    return "/" + "".join(f"{quote(it, safe='')}/" for it in labels)


def _labels(key: str) -> tuple[str, ...]:
    return tuple(map(unquote, key.split("/")[1:-1]))


def _satisfies(value: Any, name: str, operand: Any) -> bool:
    if name in ("$eq", "$ne"):
        return bool(value == operand) == (name == "$eq")
    if name in _ORDERINGS:
        try:
            return bool(_ORDERINGS[name](value, operand))
        except TypeError:
            return False
    if name.startswith("$"):
        raise ValueError(f"filter: expected $eq, $ne, {', '.join(_ORDERINGS)}, found {name}")
    return isinstance(value, dict) and _matches(value.get(name), operand)


def _matches(value: Any, filter: Any) -> bool:
    return all(_satisfies(value, *it) for it in filter.items()) if isinstance(filter, dict) else bool(value == filter)


def _has_path(labels: tuple[str, ...], condition: MatchCondition) -> bool:
    order = 1 if condition.match_type == "prefix" else -1
    pairs = zip(labels[::order], condition.path[::order], strict=False)
    return len(labels) >= len(condition.path) and all(wanted in ("*", label) for label, wanted in pairs)


def _similarity(query: list[float], stored: str) -> float:
    vector = array.array("f", base64.b64decode(stored))
    if len(vector) != len(query):
        raise ValueError(f"an item has an embedding of {len(vector)} numbers, and the query {len(query)}; put it again")
    return float(sum(map(operator.mul, query, vector)) / (math.hypot(*query) * math.hypot(*vector) or 1))


class Store(BaseStore):
    """Long-term memory in the cluster, for plain and async graphs. A search reads all items with its prefix.

    Args:
        client: By default that of the current task, or else one for HYPHA_NODES.
        namespace: The namespace of shared context that holds the items.
        index: The embeddings for `search(query=…)`, as for LangGraph's own stores.
    """

    supports_ttl = True

    def __init__(
        self, client: Client | AsyncClient | None = None, *, namespace: str = "langgraph", index: IndexConfig | None = None
    ) -> None:
        self._client, self._namespace, self._codec = client, namespace, Codec()
        self._embeddings = ensure_embeddings(index.get("embed")) if index else None
        self._fields = (index.get("fields") if index else None) or ["$"]

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        return [block(self._perform(cluster_client(self._client), op, self._embed(op))) for op in ops]

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        return [await on_io_loop(self._perform(cluster_client(self._client), op, await self._aembed(op))) for op in ops]

    def _texts(self, op: Op) -> list[str]:
        if not isinstance(op, PutOp) or op.value is None or op.index is False:
            return []
        return [text for path in op.index or self._fields for text in get_text_at_path(op.value, path)]

    def _embed(self, op: Op) -> Vectors:
        if self._embeddings and isinstance(op, SearchOp) and op.query:
            return [self._embeddings.embed_query(op.query)]
        return self._embeddings.embed_documents(texts) if self._embeddings and (texts := self._texts(op)) else []

    async def _aembed(self, op: Op) -> Vectors:
        if self._embeddings and isinstance(op, SearchOp) and op.query:
            return [await self._embeddings.aembed_query(op.query)]
        return await self._embeddings.aembed_documents(texts) if self._embeddings and (texts := self._texts(op)) else []

    async def _perform(self, client: AsyncClient, op: Op, vectors: Vectors) -> Result:
        if isinstance(op, SearchOp):
            return await self._search(client, op, vectors)
        if isinstance(op, ListNamespacesOp):
            items = client._transport.stored_items(f"/api/context/{segment(self._namespace)}", prefix="/")
            found = {_labels(it["key"]) async for it in items}
            matching = {it[: op.max_depth] for it in found if all(_has_path(it, c) for c in op.match_conditions or ())}
            return sorted(matching)[op.offset : op.offset + op.limit]
        key = _prefix(op.namespace) + quote(op.key, safe="")
        entry = await client.get_context(key, namespace=self._namespace)
        if isinstance(op, GetOp):
            if entry is not None and op.refresh_ttl:
                await self._refresh(client, entry)
            return None if entry is None else Item(**self._item(entry))
        if op.value is None:
            await client.delete_context(key, namespace=self._namespace)
            return None
        now, ttl = datetime.now(timezone.utc).isoformat(), None if op.ttl is None else op.ttl * 60
        stored = {
            "value": pack(self._codec.encode(dict(op.value))),
            "created_at": entry.value["created_at"] if entry else now,
            "updated_at": now,
            "ttl": ttl,
            "vectors": [base64.b64encode(array.array("f", it)).decode() for it in vectors],
        }
        await client.set_context(key, stored, namespace=self._namespace, ttl=ttl)
        return None

    def _item(self, entry: ContextEntry) -> dict[str, Any]:
        times = {name: datetime.fromisoformat(entry.value[name]) for name in ("created_at", "updated_at")}
        value = self._codec.decode(unpack(entry.value["value"]))
        return {"namespace": _labels(entry.key), "key": unquote(entry.key.rpartition("/")[2]), "value": value, **times}

    async def _refresh(self, client: AsyncClient, entry: ContextEntry) -> None:
        if entry.value["ttl"] and (it := await client.get_context(entry.key, namespace=self._namespace)):
            try:
                await client.set_context(it.key, it.value, namespace=self._namespace, ttl=it.value["ttl"], if_match=it.etag)
            except PreconditionFailed:
                return

    async def _search(self, client: AsyncClient, op: SearchOp, query: Vectors) -> list[SearchItem]:
        found = []
        async for entry in client.list_context(namespace=self._namespace, prefix=_prefix(op.namespace_prefix)):
            if _matches((item := self._item(entry))["value"], op.filter or {}):
                score = max((_similarity(it, stored) for it in query for stored in entry.value["vectors"]), default=None)
                found.append((SearchItem(**item, score=score), entry))
            # This loop also sends the worker's heartbeats.
            await asyncio.sleep(0)
        found.sort(key=lambda it: (math.inf if it[0].score is None else -it[0].score, it[0].created_at))
        page = found[op.offset : op.offset + op.limit]
        for _, entry in page if op.refresh_ttl else ():
            await self._refresh(client, entry)
        return [item for item, _ in page]

"""The checkpoints of one thread in memory, as rows of JSON.

A list of messages is stored as the id of its last *item*, which points at the one before. So all checkpoints, subgraphs and
`Send`s share one copy of a history, and a turn adds only its own messages.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.types import Interrupt

from ._codec import Codec

#: The name of a table, the parts of a key, and a value.
Row = list[Any]
Rows = list[Row]
#: A namespace and the id of a checkpoint.
Address = tuple[str, str]
INTERRUPT = "__interrupt__"


def _namespace(config: RunnableConfig) -> str:
    return str(config["configurable"].get("checkpoint_ns", ""))


class Saver(BaseCheckpointSaver[str]):
    def __init__(self, codec: Codec) -> None:
        super().__init__(serde=codec.serde)
        self._codec = codec

    def get_next_version(self, current: str | None, channel: None) -> str:
        """The random part tells the branches of a thread apart."""
        return f"{int(str(current or 0).partition('.')[0]) + 1:09}.{secrets.token_hex(5)}"


class Tables(Saver):
    """The latest checkpoint is the last one added, because the clocks in their ids come from several machines."""

    def __init__(self, thread: str, codec: Codec, rows: Iterable[Row] = ()) -> None:
        super().__init__(codec)
        self._thread, self._lock = thread, threading.RLock()
        self.checkpoints: dict[Address, Any] = {}
        self._values: dict[tuple[str, str, str], Any] = {}
        self._writes: dict[Address, dict[tuple[str, int], Any]] = {}
        self._items: dict[str, tuple[str, Any]] = {}
        self._successors: dict[str, list[str]] = {}
        for row in rows:
            self._apply(row)
        #: The rows and the root graph's interrupts that were added since then.
        self.added: Rows = []
        self.interrupts: dict[str, Interrupt] = {}

    def _apply(self, row: Row) -> None:
        match row:
            case "item", id, previous, value:
                self._items[id] = previous, value
                self._successors.setdefault(previous, []).append(id)
            case "value", namespace, channel, version, value:
                self._values[namespace, channel, version] = value
            case "write", namespace, id, task, index, value:
                self._writes.setdefault((namespace, id), {})[task, index] = value
            case "checkpoint", namespace, id, value:
                self.checkpoints.pop((namespace, id), None)
                self.checkpoints[namespace, id] = value

    def _add(self, *row: Any) -> None:
        self._apply([*row])
        self.added.append([*row])

    def _share(self, plain: Any) -> Any:
        if isinstance(plain, dict):
            return {key: self._share(it) for key, it in plain.items()}
        if not isinstance(plain, list) or not plain or not isinstance(plain[0], dict | str):
            return plain
        if len(plain) < 3 or (isinstance(plain[0], dict) and plain[0].get("$") == "Send"):
            return [self._share(it) for it in plain]
        last = ""
        for value in plain:
            id = next((it for it in self._successors.get(last, ()) if self._items[it][1] == value), None)
            if id is None:
                self._add("item", id := secrets.token_hex(8), last, value)
            last = id
        return {"$items": last}

    def _expand(self, shared: Any) -> Any:
        if isinstance(shared, list):
            return [self._expand(it) for it in shared]
        if not isinstance(shared, dict):
            return shared
        if (id := shared.get("$items")) is None:
            return {key: self._expand(it) for key, it in shared.items()}
        values = []
        while id:
            id, value = self._items[id]
            values.append(value)
        return values[::-1]

    def _config(self, namespace: str, id: str) -> RunnableConfig:
        return {"configurable": {"thread_id": self._thread, "checkpoint_ns": namespace, "checkpoint_id": id}}

    def _channels(self, address: Address) -> dict[str, tuple[str, str, str]]:
        """The keys of a checkpoint's values."""
        versions = self._codec.decode(self.checkpoints[address]["checkpoint"]["channel_versions"])
        return {name: key for name, it in versions.items() if (key := (address[0], name, str(it))) in self._values}

    def _tuple(self, address: Address) -> CheckpointTuple:
        stored, decode = self.checkpoints[address], self._codec.decode
        values = {name: decode(self._expand(self._values[key])) for name, key in self._channels(address).items()}
        writes = sorted(self._writes.get(address, {}).items(), key=lambda it: (it[1]["path"], it[0]))
        return CheckpointTuple(
            self._config(*address),
            decode(stored["checkpoint"]) | {"channel_values": values},
            decode(stored["metadata"]),
            self._config(address[0], stored["parent"]) if stored["parent"] else None,
            [(task, it["channel"], decode(self._expand(it["value"]))) for (task, _), it in writes],
        )

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        namespace, id = _namespace(config), get_checkpoint_id(config)
        with self._lock:
            address = (namespace, id) if id else self._latest(namespace)
            return self._tuple(address) if address in self.checkpoints else None

    def interrupted(self, config: RunnableConfig) -> CheckpointTuple | None:
        """The checkpoint from which a call of the root graph continues, if that has an interrupt."""
        id = get_checkpoint_id(config)
        address = ("", id) if id else self._latest()
        if address is None or all(it["channel"] != INTERRUPT for it in self._writes.get(address, {}).values()):
            return None
        return self._tuple(address)

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        given, addresses = (config or {}).get("configurable", {}), [*self.checkpoints]
        if before and (end := get_checkpoint_id(before)):
            ids = [id for _, id in addresses]
            addresses = addresses[: ids.index(end)] if end in ids else [it for it in addresses if it[1] < end]

        def matches(address: Address) -> bool:
            metadata = self._codec.decode(self.checkpoints[address]["metadata"]) if filter else {}
            return (
                given.get("checkpoint_ns") in (None, address[0])
                and given.get("checkpoint_id") in (None, address[1])
                and all(metadata.get(key) == it for key, it in (filter or {}).items())
            )

        return map(self._tuple, [it for it in reversed(addresses) if matches(it)][:limit])

    def put(
        self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata, new_versions: ChannelVersions
    ) -> RunnableConfig:
        namespace, parent, encode = _namespace(config), get_checkpoint_id(config), self._codec.encode
        with self._lock:
            for channel, value in checkpoint["channel_values"].items():
                if channel not in new_versions:
                    continue
                if type(value).__name__ == "_TranscriptWrite":
                    # A transcript's channel also restores itself from a list.
                    kept = self._values[self._channels((namespace, parent or ""))[channel]] if value.base else []
                    plain = self._expand(kept)[: value.base] + [encode(it.value) for it in value.entries]
                else:
                    plain = encode(value)
                self._add("value", namespace, channel, str(new_versions[channel]), self._share(plain))
            rest = {key: it for key, it in checkpoint.items() if key != "channel_values"}
            stored = {"checkpoint": rest, "metadata": get_checkpoint_metadata(config, metadata), "parent": parent}
            self._add("checkpoint", namespace, checkpoint["id"], encode(stored))
        return self._config(namespace, checkpoint["id"])

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        address = _namespace(config), config["configurable"]["checkpoint_id"]
        with self._lock:
            for position, (channel, value) in enumerate(writes):
                index = WRITES_IDX_MAP.get(channel, position)
                if index < 0 or (task_id, index) not in self._writes.get(address, ()):
                    stored = {"channel": channel, "value": self._share(self._codec.encode(value)), "path": task_path}
                    self._add("write", *address, task_id, index, stored)
                if channel == INTERRUPT and not address[0] and isinstance(value, Sequence):
                    self.interrupts.update({it.id: it for it in value if isinstance(it, Interrupt)})

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return self.get_tuple(config)

    async def alist(self, config: RunnableConfig | None, **options: Any) -> AsyncIterator[CheckpointTuple]:
        for found in self.list(config, **options):
            yield found

    async def aput(self, *args: Any, **kwargs: Any) -> RunnableConfig:
        return self.put(*args, **kwargs)

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        self.put_writes(config, writes, task_id, task_path)

    def _latest(self, namespace: str = "") -> Address | None:
        return next((it for it in reversed(self.checkpoints) if it[0] == namespace), None)

    def _lists(self) -> dict[str, Row]:
        keys = self._channels(address) if (address := self._latest()) else {}
        values = {name: self._expand(self._values[key]) for name, key in keys.items() if not name.startswith("__pregel")}
        return {name: it for name, it in values.items() if isinstance(it, list)}

    def merge(self, base: Tables, other: Tables, other_base: Tables) -> Rows:
        """Inserts the elements that another line has appended to its lists, at the point where the lines have parted."""
        if (address := self._latest()) is None:
            return []
        stored, ours, our_bases, their_bases = self.checkpoints[address], self._lists(), base._lists(), other_base._lists()
        versions = dict(stored["checkpoint"]["channel_versions"])
        for name, theirs in other._lists().items():
            own, start, their_start = ours.get(name, []), our_bases.get(name, []), their_bases.get(name, [])
            if own[: len(start)] == start and theirs[: len(their_start)] == their_start:
                # An earlier merge may have added a message already.
                messages = [it for it in own if isinstance(it, dict) and it.get("$") == "message"]
                added = [it for it in theirs[len(their_start) :] if it not in messages]
                versions[name] = f"{versions.get(name, '000000001.')}{secrets.token_hex(2)}"
                self._add("value", "", name, versions[name], self._share(start + added + own[len(start) :]))
        self._add("checkpoint", *address, stored | {"checkpoint": stored["checkpoint"] | {"channel_versions": versions}})
        return self.added

    def rows(self, keeps: Callable[[Address], bool]) -> Rows:
        """The rows of some checkpoints, and of the ancestors from which a `DeltaChannel` rebuilds their values."""
        kept, copy = set(filter(keeps, self.checkpoints)), Tables(self._thread, self._codec)
        for address, stored in reversed(self.checkpoints.items()):
            if address in kept and stored["metadata"].get("counters_since_delta_snapshot"):
                kept.add((address[0], stored["parent"]))
        for address in filter(kept.__contains__, self.checkpoints):
            for key in self._channels(address).values():
                if key not in copy._values:
                    copy._add("value", *key, copy._share(self._expand(self._values[key])))
            for place, write in self._writes.get(address, {}).items():
                copy._add("write", *address, *place, write | {"value": copy._share(self._expand(write["value"]))})
            copy._add("checkpoint", *address, self.checkpoints[address])
        return copy.added

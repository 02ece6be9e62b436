"""The checkpoints of one thread in memory, as rows of JSON.

A list of messages is stored as the id of its last *item*, which points at the one before. So all checkpoints, subgraphs and
`Send`s share one copy of a history, and a turn adds only its own messages.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, cast

from langchain_core.messages import BaseMessage
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    DeltaChannelHistory,
    get_checkpoint_id,
    get_checkpoint_metadata,
)
from langgraph.types import Interrupt, Overwrite

from .._values import present
from ._branches import Branches, Writer
from ._codec import Codec, is_encoded_as, short_digest
from ._deltas import as_writes, is_overwrite, with_writes, without_stale_edits
from ._histories import completion, identity, is_message
from ._internals import INTERRUPT, delta_channels, is_snapshot, is_state_channel, snapshot_value, transcript_change
from ._progress import after_edit

#: The name of a table, the parts of a key, and a value.
Row = list[Any]
Rows = list[Row]
#: A namespace and the id of a checkpoint.
Address = tuple[str, str]
#: In the configuration of a merged checkpoint, its heads. LangGraph passes it back with the next checkpoint.
_MERGED = "__hypha_merged"


def _namespace(config: RunnableConfig) -> str:
    return str(config["configurable"].get("checkpoint_ns", ""))


def _last_items(shared: Any) -> Iterator[str]:
    if isinstance(shared, dict) and "$items" in shared:
        yield shared["$items"]
    elif isinstance(shared, dict | list):
        for it in shared.values() if isinstance(shared, dict) else shared:
            yield from _last_items(it)


class Saver(BaseCheckpointSaver[str]):
    def __init__(self, codec: Codec) -> None:
        super().__init__(serde=codec.serde)
        self._codec = codec

    def get_next_version(self, current: str | None, channel: None) -> str:
        """The random part tells the branches of a thread apart."""
        return f"{int(str(current or 0).partition('.')[0]) + 1:09}.{secrets.token_hex(5)}"


class Tables(Saver):
    """The values in its tables are never changed in place, so that copies can share them."""

    #: The entry of the thread's log that was loaded or saved last.
    last_entry: str | None = None
    writer: Writer | None = None
    #: If a task has run on both sides of a partition, the passes in the journal that counts.
    recorded_passes: Sequence[str] = ()

    def __init__(self, thread: str, codec: Codec, rows: Iterable[Row] = ()) -> None:
        super().__init__(codec)
        self._thread, self._lock = thread, threading.RLock()
        #: In the order of their arrival, because the clocks in their ids come from several machines.
        self.checkpoints: dict[Address, Any] = {}
        self._heads: dict[str, list[str]] = {}
        #: For a checkpoint that shows the merge of several heads, the versions of its channels.
        self._merges: dict[Address, dict[str, Any]] = {}
        #: For those, the updates of each `DeltaChannel`. The next checkpoint stores them as `parent_deltas`.
        self._merged_deltas: dict[Address, dict[str, Any]] = {}
        self._values: dict[tuple[str, str, str], Any] = {}
        self._writes: dict[Address, dict[tuple[str, int], Any]] = {}
        self._items: dict[str, tuple[str, Any]] = {}
        self._successors: dict[str, tuple[str, ...]] = {}
        #: For a checkpoint at which an unfinished turn was saved, the results of that turn's tools.
        self._results: dict[Address, Any] = {}
        #: For such a checkpoint, the finished operations of each unfinished node.
        self._progress: dict[Address, dict[str, Any]] = {}
        self.load(rows)
        #: The rows that have yet to be saved.
        self.added: Rows = []
        #: The new interrupts of the root graph.
        self.interrupts: dict[str, Interrupt] = {}

    def load(self, rows: Iterable[Row], entry: str | None = None) -> None:
        self.last_entry = entry
        for row in rows:
            self._apply(row)

    def copy(self, codec: Codec) -> Tables:
        result = Tables(self._thread, codec)
        vars(result).update({name: it.copy() for name, it in vars(self).items() if type(it) is dict})
        result.last_entry = self.last_entry
        return result

    def _apply(self, row: Row) -> None:
        match row:
            case "item", id, previous, value if id not in self._items:
                self._items[id] = previous, value
                self._successors[previous] = *self._successors.get(previous, ()), id
            case "value", namespace, channel, version, value:
                self._values[namespace, channel, version] = value
            case "write", namespace, id, task, index, value:
                self._writes[namespace, id] = self._writes.get((namespace, id), {}) | {(task, index): value}
            case "results", namespace, id, value:
                self._results[namespace, id] = value
            case "progress", namespace, id, node, value:
                self._progress[namespace, id] = self._progress.get((namespace, id), {}) | {node: value}
            case "checkpoint", namespace, id, value, replaced:
                self.checkpoints[namespace, id] = value
                self._heads[namespace] = [it for it in self._heads.get(namespace, ()) if it not in (id, *replaced)] + [id]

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
        return self._chain(plain)

    def _store(self, value: Any) -> Any:
        """Encodes only the messages that follow a known beginning of a history."""
        last, length = "", 0
        for message in value if type(value) is list else ():
            known = self._successors.get(last, ()) if isinstance(message, BaseMessage) else ()
            if (id := next((it for it in known if is_encoded_as(message, self._items[it][1])), None)) is None:
                break
            last, length = id, length + 1
        return self._chain(self._codec.encode(value[length:]), last) if length else self._share(self._codec.encode(value))

    def _chain(self, plain: Row, last: str = "") -> Any:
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

    def _checkpoint(self, address: Address) -> Any:
        return self.checkpoints[address]["checkpoint"] | present(channel_versions=self._merges.get(address))

    def _channels(self, address: Address) -> dict[str, tuple[str, str, str]]:
        """The keys of a checkpoint's values."""
        versions = self._codec.decode(self._checkpoint(address)["channel_versions"])
        return {name: key for name, it in versions.items() if (key := (address[0], name, str(it))) in self._values}

    def _state(self, address: Address) -> dict[str, Any]:
        return {name: self._expand(self._values[key]) for name, key in self._channels(address).items()}

    def _pending(self, address: Address) -> Rows:
        writes = sorted(self._writes.get(address, {}).items(), key=lambda it: (it[1]["path"], it[0]))
        return [[task, it["channel"], self._expand(it["value"])] for (task, _), it in writes]

    def _tuple(self, address: Address) -> CheckpointTuple:
        stored, decode, config = self.checkpoints[address], self._codec.decode, self._config(*address)
        if address in self._merges:
            config["configurable"][_MERGED] = self._heads[address[0]]
        return CheckpointTuple(
            config,
            decode(self._checkpoint(address)) | {"channel_values": decode(self._state(address))},
            decode(stored["metadata"]),
            self._config(address[0], stored["parent"]) if stored["parent"] else None,
            [(task, channel, decode(value)) for task, channel, value in self._pending(address)],
        )

    def _address(self, config: RunnableConfig) -> Address | None:
        latest, id = self.latest(_namespace(config)), get_checkpoint_id(config)
        return (_namespace(config), id) if id else latest

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        with self._lock:
            return self._tuple(address) if (address := self._address(config)) in self.checkpoints else None

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        given, addresses = (config or {}).get("configurable", {}), self._history()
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
            heads = self._heads.get(namespace, [])
            merged = [it for it in config["configurable"].get(_MERGED, ()) if it in heads and it != parent]
            if merged:
                self.latest(namespace)
            for channel, value in checkpoint["channel_values"].items():
                version = new_versions.get(channel, checkpoint["channel_versions"].get(channel))
                if channel not in new_versions and (not merged or (namespace, channel, str(version)) in self._values):
                    continue
                if (change := transcript_change(value)) is not None:
                    # A transcript's channel also restores itself from a list.
                    kept = self._state((namespace, parent or ""))[channel][: change[0]] if change[0] else []
                    shared = self._share(kept + encode(change[1]))
                else:
                    shared = self._store(value)
                self._add("value", namespace, channel, str(version), shared)
            rest = {key: it for key, it in checkpoint.items() if key != "channel_values"}
            stored = {"checkpoint": rest, "metadata": get_checkpoint_metadata(config, metadata), "parent": parent}
            # Pruning stores a merge in one of its heads. The others return if that pruning is undone.
            pruned = self.checkpoints.get((namespace, parent or ""), {})
            merged += pruned.get("absorbed", ())
            deltas = pruned.get("deltas", {}) | self._merged_deltas.get((namespace, parent or ""), {})
            origin = present(merged=merged or None, writer=self.writer and [*self.writer], parent_deltas=deltas or None)
            self._add(
                "checkpoint",
                namespace,
                checkpoint["id"],
                encode(stored) | origin,
                [parent, *merged] if parent in heads else heads,
            )
        return self._config(namespace, checkpoint["id"])

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        address = _namespace(config), config["configurable"]["checkpoint_id"]
        with self._lock:
            for position, (channel, value) in enumerate(writes):
                index = WRITES_IDX_MAP.get(channel, position)
                if index < 0 or (task_id, index) not in self._writes.get(address, ()):
                    stored = {"channel": channel, "value": self._store(value), "path": task_path}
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

    # Delta channels

    def _delta_channels(self, address: Address) -> Iterator[str]:
        parent = self.checkpoints.get((address[0], self.checkpoints[address]["parent"]))
        for stored in filter(None, (self.checkpoints[address], parent)):
            yield from delta_channels(stored["metadata"])
        for name, key in self._channels(address).items():
            value = self._values[key]
            if isinstance(value, dict) and value.get("$") == "serde" and is_snapshot(self._codec.decode(value)):
                yield name

    def _updates(self, address: Address, channel: str, *, for_merge: bool) -> Row:
        """Those since the last snapshot. A merge looks behind each snapshot that the stored writes explain."""
        namespace, writes = address[0], list[tuple[str, Any]]()
        merged = {} if for_merge else self._merged_deltas.get(address, {})
        while address in self.checkpoints and channel not in (
            merged := self.checkpoints[address].get("deltas", {}) | merged
        ):
            stored = self.checkpoints[address]
            parent, metadata = (namespace, stored["parent"]), stored["metadata"]
            own = [value for _, name, value in self._pending(parent) if name == channel]
            if (key := self._channels(address).get(channel)) is not None:
                step = self.checkpoints[parent]["metadata"].get("step", 0) + 1 if parent in self.checkpoints else None
                is_explained = metadata.get("source") in ("input", "loop") or (
                    metadata.get("source") == "update" and len(own) == 1
                )
                if not (for_merge and is_explained and metadata.get("step") == step):
                    value = snapshot_value(self._codec.decode(self._expand(self._values[key])))
                    writes.append((address[1], self._codec.encode(Overwrite(value))))
                    break
                # A new input discards the writes of an unfinished superstep.
                own = [] if metadata["source"] == "input" else [*filter(is_overwrite, own)] or own
            writes += [(address[1], it) for it in reversed(own)]
            address, merged = parent, stored.get("parent_deltas", {})
        return with_writes(self._expand(merged.get(channel, [])), reversed(writes))

    def get_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        with self._lock:
            address = self._address(config)
            has_merge = any("deltas" in it or "parent_deltas" in it for it in self.checkpoints.values())
            if address is None or not (has_merge or self._merged_deltas):
                return super().get_delta_channel_history(config=config, channels=channels)
            writes = {it: self._codec.decode(as_writes(self._updates(address, it, for_merge=False))) for it in channels}
            histories = {name: {"writes": [("", name, it) for it in values]} for name, values in writes.items()}
            return cast("dict[str, DeltaChannelHistory]", histories)

    async def aget_delta_channel_history(
        self, *, config: RunnableConfig, channels: Sequence[str]
    ) -> Mapping[str, DeltaChannelHistory]:
        return self.get_delta_channel_history(config=config, channels=channels)

    def _store_merged_updates(self, namespace: str, channel: str, merged: Row) -> Any:
        branches = [self._updates((namespace, it), channel, for_merge=True) for it in self._heads[namespace]]
        return self._chain(without_stale_edits(merged, branches))

    # Branches

    def _branches(self, namespace: str, deltas: Sequence[str] = ()) -> Branches:
        return Branches(
            {id: it for (other, id), it in self.checkpoints.items() if other == namespace},
            lambda id: (
                self._state((namespace, id)) | {it: self._updates((namespace, id), it, for_merge=True) for it in deltas}
            ),
            lambda id, channel, history: self.completion((namespace, id), channel, history),
            self.recorded_passes,
            deltas,
        )

    def competing_tasks(self) -> set[str]:
        """The tasks that have written different checkpoints in several branches."""
        if len(heads := self._heads.get("", ())) < 2:
            return set()
        branches = self._branches("")
        lines = [branches.ancestors(it) for it in heads]
        tasks = [{it.task for it in branches.writers(line - set.intersection(*lines)).values()} for line in lines]
        return {task for index, own in enumerate(tasks) for other in tasks[:index] for task in own & other}

    def latest(self, namespace: str = "") -> Address | None:
        """Merges the heads, if there are several."""
        heads = self._heads.get(namespace, ())
        for id in heads:
            if len(heads) == 1 or (namespace, id) in self._merges:
                return namespace, id
        if not heads:
            return None
        deltas = sorted({name for it in heads for name in self._delta_channels((namespace, it))})
        merged = self._branches(namespace, deltas).merge(heads)
        address = namespace, merged.head
        own, versions = self._state(address), dict(self._checkpoint(address)["channel_versions"])
        for name, value in merged.values.items():
            if is_state_channel(name) and (name not in own or own[name] != value):
                versions[name] = f"{versions.get(name, '000000001.')}{short_digest(heads)}"
                if name in deltas:
                    self._merged_deltas.setdefault(address, {})[name] = self._store_merged_updates(namespace, name, value)
                else:
                    self._add("value", namespace, name, versions[name], self._share(value))
        self._merges[address] = versions
        return address

    def _history(self) -> Sequence[Address]:
        """From the oldest to the latest, without the attempts that their task has repeated before anything built on them."""
        latest = {self.latest(it) for it in self._heads}
        passes = {it: Writer(*stored["writer"]) for it, stored in self.checkpoints.items() if "writer" in stored}
        kept = {
            *{(it.turn, it.task): it for it in passes.values()}.values(),
            *(passes.get(it) for it in latest if it and not it[0]),
        }
        for address, stored in self.checkpoints.items():
            if (parent := passes.get((address[0], stored["parent"]))) != passes.get(address):
                kept.add(parent)
        return sorted(
            (it for it in self.checkpoints if it not in passes or passes[it] in kept), key=self._merges.__contains__
        )

    # Unfinished turns

    def put_results(self, results: Row) -> None:
        with self._lock:
            if (address := self.latest()) is not None:
                self._add("results", *address, self._chain(results))

    def put_progress(self, address: Address, node: str, items: Row) -> None:
        with self._lock:
            if (shared := self._chain(items)) != self._progress.get(address, {}).get(node):
                self._add("progress", *address, node, shared)

    def progress(self, address: Address) -> dict[str, Row]:
        """By node. It outlasts `update_state`, but time travel to an older checkpoint starts afresh."""
        found: dict[str, Row] = {}
        with self._lock:
            namespace, successor, is_edited = address[0], None, False
            while (stored := self.checkpoints.get(address)) is not None:
                own, source = self._progress.get(address, {}), stored["metadata"].get("source")
                children = (id for (_, id), it in self.checkpoints.items() if it["parent"] == address[1])
                if own and any(it != successor for it in children):
                    break
                for node, items in own.items():
                    found.setdefault(node, after_edit(self._expand(items)) if is_edited else self._expand(items))
                if source not in ("update", "fork"):
                    break
                address, successor, is_edited = (namespace, stored["parent"]), address[1], is_edited or source == "update"
        return found

    def stopped(self, config: RunnableConfig) -> Address | None:
        """The checkpoint from which a call continues, if a turn has stopped there or was interrupted."""
        if (address := self._address(config)) is None or address[1] not in self._heads.get(address[0], ()):
            return None
        return address if address in self._results or any(it[1] == INTERRUPT for it in self._pending(address)) else None

    def completion(self, address: Address, channel: str, history: Row) -> Row:
        """LangGraph discards the work of an unfinished superstep when it gets a new input. This returns its messages."""
        if not history or not is_message(history[-1]):
            return []

        def written(address: Address) -> Row:
            values = [value for _, name, value in self._pending(address) if name == channel]
            return [it for value in values for it in (value if isinstance(value, list) else [value])]

        known, found = [*map(identity, history)], written(address)
        for inner in [(namespace, heads[-1]) for namespace, heads in self._heads.items()]:
            if self.checkpoints[inner]["metadata"].get("parents", {}).get(address[0]) == address[1]:
                own = self._state(inner).get(channel)
                if isinstance(own, list) and [*map(identity, own[: len(known)])] == known:
                    found += own[len(known) :] + written(inner)
        new = {identity(it): it for it in found if is_message(it) and it["value"]["type"] != "remove"}
        pending = [it for id, it in new.items() if id not in known]
        return completion(history, pending, self._expand(self._results.get(address, [])))

    # Pruning

    def _value_rows(self, addresses: Iterable[Address]) -> Rows:
        """For a merged checkpoint, they include its own values."""
        versions = (
            (address[0], name, str(version))
            for address in addresses
            for checkpoint in (self.checkpoints[address]["checkpoint"], self._checkpoint(address))
            for name, version in self._codec.decode(checkpoint["channel_versions"]).items()
        )
        return [["value", *key, self._values[key]] for key in dict.fromkeys(versions) if key in self._values]

    def _item_ids(self, rows: Rows) -> dict[str, None]:
        """Those of all items that the rows refer to."""
        found: dict[str, None] = {}
        for id in _last_items([it for it in rows if it[0] != "item"]):
            while id and id not in found:
                found[id], id = None, self._items[id][0]
        return found

    def _head_addresses(self, namespaces: Iterable[str]) -> Sequence[Address]:
        return [(namespace, id) for namespace in namespaces for id in self._heads.get(namespace, ())]

    def prunable_dependencies(self, rows: Rows, stored: Tables) -> Rows:
        """The older rows that new ones need, except for those of the stored heads, which survive pruning."""
        with self._lock:
            safe = stored._value_rows(stored._head_addresses({"", *(it[1] for it in rows if it[0] != "item")}))
            keys = {tuple(it[:4]) for it in safe + rows if it[0] == "value"}
            values = self._value_rows((it[1], it[2]) for it in rows if it[0] == "checkpoint")
            values = [it for it in values if tuple(it[:4]) not in keys]
            known = stored._item_ids(safe).keys() | {it[1] for it in rows if it[0] == "item"}
            return [["item", id, *self._items[id]] for id in self._item_ids(values + rows) if id not in known] + values

    def rows(self, keeps: Callable[[Address], bool]) -> Rows:
        """The rows of some checkpoints, and of the ancestors from which a `DeltaChannel` rebuilds their values."""
        kept, heads = set(filter(keeps, self.checkpoints)), dict[str, Row]()
        for address, stored in reversed(self.checkpoints.items()):
            if address in kept and delta_channels(stored["metadata"]):
                kept.add((address[0], stored["parent"]))
        addresses = [it for it in self._history() if it in kept]
        rows = self._value_rows([*addresses, *self._head_addresses(it for it in self._heads if self.latest(it) in kept)])
        for address in addresses:
            rows += [["write", *address, *place, write] for place, write in self._writes.get(address, {}).items()]
            if address in self._results:
                rows.append(["results", *address, self._results[address]])
            rows += [["progress", *address, node, self._chain(it)] for node, it in self.progress(address).items()]
            merged = present(checkpoint=self._checkpoint(address), deltas=self._merged_deltas.get(address))
            if address in self._merges:
                others = [it for it in self._heads[address[0]] if it != address[1]]
                merged["absorbed"] = [*self.checkpoints[address].get("absorbed", ()), *others]
            rows.append(["checkpoint", *address, self.checkpoints[address] | merged, heads.get(address[0], [])])
            heads[address[0]] = [address[1]]
        return [["item", id, *self._items[id]] for id in self._item_ids(rows)] + rows

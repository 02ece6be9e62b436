"""Derives a step's idempotency key, and records its arguments before a service sees that.

The key follows from the step's name, and not from its arguments, because a step with random ones would then pay twice. But
after a crash, a replay with other arguments must not use the same key. An `open` entry makes that a mismatch.

The name of a tool's step has the id of its call, which a model chooses anew on each side of a partition. So that step
records an *alias*, which replaces its name in its own key and in those of the steps inside it.

`idempotency_key()` is not async, so it blocks until the entry is stored. To keep the event loop free, an async step that is
expected to read its key writes the entry before it begins.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools

from ..errors import NonRetryableError, TaskCancelled
from .arguments import Invocation, digest
from .engine import Engine
from .history import History, lineage
from .interface import Entry
from .pending import Pending
from .scope import Frame
from .sequencer import SLICE
from .signals import Signal, running_loop
from .writer import Write

#: The steps that have blocked an event loop of this process for their key.
_readers: set[str] = set()
_MAX_READERS = 4096


def unique_name(engine: Engine, name: str) -> str:
    """It differs from the names in other tasks, and from those before a restart."""
    restart = engine.history.restart
    return f"{engine.settings.id}/{restart['value'] if restart else 0}/{name}"


def key_of(engine: Engine, name: str) -> str:
    with engine.lock:
        adopted, aliased = engine.history.adopted_keys.get(name), _aliased(engine.history, name)
    key = unique_name(engine, aliased)
    return adopted or (key if aliased == name else hashlib.sha256(key.encode()).hexdigest()[:40])


def _aliased(history: History, name: str) -> str:
    for _, outer in reversed(list(lineage(name))):
        if (record := history.records.get(outer)) is not None and "alias" in record.metadata:
            return f"{record.metadata['alias']}{name.removeprefix(outer)}"
    return name


def take_alias(history: History, run: str, call: str) -> str:
    """The alias for a new call of a tool, given the digest of its name and arguments. The caller holds the run's lock."""
    label = digest([_aliased(history, run), call])
    alias = next(it for count in itertools.count(1) if (it := f"{label}#{count}") not in history.aliases)
    history.aliases.add(alias)
    return alias


class KeyUse:
    _write: Write | None = None

    def __init__(self, pending: Pending, invocation: Invocation) -> None:
        self._pending, self._invocation = pending, invocation
        self._label = pending.request.function or pending.request.description

    def is_expected(self) -> bool:
        is_reader = self._label in _readers or (self._invocation.is_async and self._invocation.mentions("idempotency_key"))
        return is_reader and self._needs_entry()

    def _needs_entry(self) -> bool:
        return self._invocation.is_compared and self._pending.record is None

    def entry(self) -> Entry:
        entry = self._pending.entry("open", {"tries": 0, "delay_ms": 0, "used_key": True})
        entry.pop("input", None)
        if captured := self._pending.request.captured:
            skipped = self._invocation.volatile_attributes(self._pending.engine.changes) + self._invocation.service_state()
            entry["metadata"]["captured"] = {label: it for label, it in captured.items() if label not in skipped}
        return entry

    def record(self, frame: Frame) -> None:
        """Blocks until the journal has the arguments. Any thread of the step may call it."""
        pending, engine, loop, signal = self._pending, self._pending.engine, running_loop(), Signal()
        pending.has_used_key = True
        if not self._needs_entry():
            return
        entry = self.entry()
        with engine.lock:
            # A thread may outlive its try, and must not reopen the step.
            if frame.is_over:
                return
            write = self._write = self._write or engine.writer.prepare(entry, signal)
        engine.writer.start()
        if loop is engine.writer.loop:
            # Only a journal in memory shares the function's loop. Blocking would keep it from committing.
            return
        if loop is not None:
            if len(_readers) >= _MAX_READERS:
                _readers.clear()
            _readers.add(self._label)
        while not write.is_done:
            if engine.is_evicted:
                raise TaskCancelled if loop is None else asyncio.CancelledError
            signal.block(SLICE)
        if write.refusal is not None:
            raise NonRetryableError(
                f"{pending.name} gets no idempotency key, because it cannot be recorded: {write.refusal}"
            )

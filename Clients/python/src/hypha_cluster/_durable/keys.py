"""Records a step's arguments before a service sees its idempotency key.

The key does not depend on the arguments, because a step with random ones would then pay twice. But after a crash, a replay
with other arguments must not use the same key. An `open` entry makes that a mismatch.

`idempotency_key()` is not async, so it blocks until the entry is stored. To keep the event loop free, an async step that is
expected to read its key writes the entry before it begins.
"""

from __future__ import annotations

import asyncio

from ..errors import NonRetryableError, TaskCancelled
from .arguments import Invocation
from .interface import Entry
from .pending import Pending
from .scope import Frame
from .sequencer import SLICE
from .signals import Signal, running_loop
from .writer import Write

#: The steps that have blocked an event loop of this process for their key.
_readers: set[str] = set()
_MAX_READERS = 4096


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

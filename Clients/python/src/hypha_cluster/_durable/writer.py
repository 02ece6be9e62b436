"""Appends entries to the journal in order, with one request in flight. Entries that queue up share the next request."""

from __future__ import annotations

import asyncio
import collections
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from .._loop import call_soon
from .._packing import LARGE_BYTES
from .._values import weight
from .history import WAITS
from .interface import Entry, Journal, Paused, Receipt, Refused
from .signals import Signal

#: The limits of one request.
_MAX_BATCH_ENTRIES, _MAX_BATCH_BYTES = 100, 256 << 10


@dataclass(eq=False)
class Write:
    #: None to wait for the earlier writes only.
    entry: Entry | None
    #: None for a *decision*, for which nobody waits. No step begins until all decisions are stored.
    signal: Signal | None = None
    is_done: bool = False
    #: It waits for the end of an operator's pause.
    is_held: bool = False
    refusal: Refused | None = None


class Listener(Protocol):
    def committed(self, entries: Sequence[Entry], receipt: Receipt) -> None: ...
    def broken(self, error: BaseException) -> None: ...
    def review(self) -> None: ...


class Writer:
    """Any thread may use it while it holds the run's lock. The requests run on the loop that has created it."""

    def __init__(self, journal: Journal, lock: threading.RLock, attempt: Entry, listener: Listener) -> None:
        self._journal, self._lock, self._attempt, self._listener = journal, lock, attempt, listener
        self.loop = asyncio.get_running_loop()
        self._queue: collections.deque[Write] = collections.deque()
        self._held: list[Write] = []
        self._deferred: list[Entry] = []
        #: Returns a decision that keeps growing, and is stored only when something could depend on it.
        self.take_marker: Callable[[], Entry | None] = lambda: None
        self._decisions = 0
        #: After a refusal, this many entries are sent one by one.
        self._suspects = 0
        self._sender: asyncio.Task[None] | None = None
        self._has_begun = self._should_collect = self._is_closed = False
        #: A commit under the present claim has succeeded, so no other attempt has overtaken this one.
        self._is_confirmed = False
        self.is_busy = self.is_suspended = self.is_nearly_full = False

    @property
    def is_paused(self) -> bool:
        return bool(self._held)

    def append(self, entry: Entry | None, signal: Signal | None = None) -> Write:
        write = self.prepare(entry, signal)
        self.start()
        return write

    def prepare(self, entry: Entry | None, signal: Signal | None) -> Write:
        """Like `append`, for a caller that calls `start` without the lock. The woken thread then need not wait for it."""
        self._defer_marker()
        self._enqueue_deferred()
        return self._enqueue(entry, signal)

    def defer(self, decision: Entry) -> None:
        """Adds a decision to the next request. It is dropped if the run ends without one."""
        self._deferred.append(decision)

    def _defer_marker(self) -> None:
        if (marker := self.take_marker()) is not None:
            self.defer(marker)

    def drop_deferred(self) -> None:
        self._deferred.clear()

    def flush(self) -> None:
        with self._lock:
            if self._deferred:
                self.append(None)

    def withdraw(self, write: Write) -> None:
        """Removes a write, unless it has been sent."""
        write.entry = None

    def request_cleanup(self, timeout_ms: int | None) -> None:
        """With the next request, tells the node to wake the function after a cancellation."""
        if timeout_ms is not None and "timeout_ms" not in self._attempt:
            self._attempt, self._has_begun = self._attempt | {"timeout_ms": timeout_ms}, False

    def barrier(self, signal: Signal) -> Write | None:
        """The write after which a step may begin; None if it may begin now."""
        self._defer_marker()
        if self._decisions or self._deferred or not self._has_begun:
            return self.append(None, signal)
        if self._is_confirmed and self._journal.is_claimed():
            return None
        self.append(self._attempt)
        return self.append(None, signal)

    def collect(self) -> None:
        self._enqueue_deferred()
        self._should_collect = True
        self.start()

    def retry_held(self) -> None:
        self._queue.extendleft(reversed(self._held))
        self._held.clear()

    def suspend(self) -> None:
        self.is_suspended, self._is_confirmed = True, False

    def close(self) -> None:
        self._is_closed = True
        if self._sender is not None:
            call_soon(self.loop, self._sender.cancel)

    def _enqueue(self, entry: Entry | None, signal: Signal | None) -> Write:
        self._decisions += signal is None
        self._queue.append(write := Write(entry, signal))
        return write

    def _enqueue_deferred(self) -> None:
        for entry in self._deferred if self._has_begun else [self._attempt, *self._deferred]:
            self._enqueue(entry, None)
        if not self._has_begun:
            # Under this name, the node does not take a later `attempt` entry for a replay.
            self._attempt = self._attempt | {"name": "continued"}
        self._has_begun, self._deferred = True, []

    def start(self) -> None:
        with self._lock:
            if self.is_busy or self.is_suspended or self._is_closed:
                return
            self.is_busy = True
        call_soon(self.loop, self._start_sender)

    def _start_sender(self) -> None:
        self._sender = self.loop.create_task(self._send_all())

    async def _send_all(self) -> None:
        request = self._next_request()
        while request is not None:
            batch, collect = request
            try:
                await self._send(batch, collect)
            except Exception as error:
                self._listener.broken(error)
            request = self._next_request()
            # Last and without the lock, so that a woken thread need not wait for this one.
            for write in batch:
                if write.is_done and write.signal is not None:
                    write.signal.set()

    def _next_request(self) -> tuple[list[Write], bool] | None:
        """A batch, and whether to collect outcomes. After None, the writer is idle."""
        with self._lock:
            if self._is_closed or not (self._queue or self._should_collect):
                self.is_busy, self._sender = False, None
                self._listener.review()
                return None
            collect, self._should_collect = self._should_collect, False
            return self._next_batch(), collect

    def _next_batch(self) -> list[Write]:
        batch: list[Write] = []
        size, limit = 0, 1 if self._suspects else _MAX_BATCH_ENTRIES
        self._suspects = max(0, self._suspects - 1)
        while self._queue and len(batch) < limit and size < _MAX_BATCH_BYTES:
            batch.append(self._queue.popleft())
            if self._queue:
                size += min(weight(batch[-1].entry), LARGE_BYTES)
        return batch

    async def _send(self, batch: list[Write], collect: bool) -> None:
        entries = [write.entry for write in batch if write.entry is not None]
        collect = collect or any(entry["kind"] in WAITS for entry in entries)
        try:
            receipt = await self._journal.commit(entries, collect) if entries or collect else Receipt()
        except (Refused, Paused) as error:
            with self._lock:
                self._should_collect |= collect
                if isinstance(error, Paused):
                    self._hold(batch)
                else:
                    self._refuse(batch, error)
            return
        with self._lock:
            self._is_confirmed |= bool(entries or receipt.entries)
            self._should_collect |= receipt.has_more
            self.is_nearly_full |= receipt.is_nearly_full
            self._listener.committed(entries, receipt)
            for write in batch:
                self._finish(write)

    def _hold(self, batch: list[Write]) -> None:
        calls = [write for write in batch if write.entry is not None and "steps" in write.entry]
        self._queue.extendleft(write for write in reversed(batch) if write not in calls)
        self._held += calls
        for write in calls:
            write.is_held = True
            if write.signal is not None:
                write.signal.set()

    def _refuse(self, batch: list[Write], error: Refused) -> None:
        if len(batch) > 1:
            self._suspects = len(batch)
            self._queue.extendleft(reversed(batch))
        elif batch and batch[0].signal is not None:
            batch[0].refusal = error
            self._finish(batch[0])
        else:
            raise error

    def _finish(self, write: Write) -> None:
        write.is_done = True
        self._decisions -= write.signal is None

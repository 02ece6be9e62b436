"""Keeps suspended functions in memory, so that a wake-up needs no replay."""

from __future__ import annotations

import asyncio
import collections
import time
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from ._invocation import Invocation

MAX_BYTES = 256 << 20
#: How long a function is kept without a wake-up, in seconds.
MAX_IDLE_TIME = 600.0
#: A worker is not notified when a suspended task ends elsewhere, so it looks up one task at this interval, in seconds.
_SWEEP_INTERVAL = 1.0


class _Suspended(NamedTuple):
    invocation: Invocation
    since: float
    size: int


class Cache:
    """The suspended functions of one agent, oldest first. It lives on the I/O loop.

    A function leaves only by continuing or through `stop`, which unwinds it. If it were just dropped, the garbage
    collector would run its `finally` blocks inside another execution.
    """

    def __init__(self, capacity: int, stop: Callable[[Invocation], Coroutine[Any, Any, object]]) -> None:
        self._capacity, self._stop = capacity, stop
        self._functions: dict[str, _Suspended] = {}
        self._bytes = 0
        #: The evictions in progress, by task.
        self.unwinding: dict[str, asyncio.Future[object]] = {}

    def keep(self, invocation: Invocation) -> None:
        size = invocation.journal.size + invocation.attempt.input_size
        self._functions[invocation.attempt.id] = _Suspended(invocation, time.monotonic(), size)
        self._bytes += size
        self._trim()

    def take(self, assignment: dict[str, Any]) -> Invocation | None:
        """Returns the task's function if no other attempt has run since its suspension, and otherwise evicts it."""
        if (id := assignment["id"]) not in self._functions:
            return None
        invocation = self._functions[id].invocation
        if invocation.attempt.is_continued_by(assignment) and invocation.journal.head == assignment.get("journal"):
            return self._remove(id)
        self._evict(id)
        return None

    def close(self) -> None:
        """Evicts all functions, and those that are suspended later."""
        self._capacity = 0
        self._trim()

    async def sweep(self) -> None:
        """Evicts idle functions and those whose tasks have ended, until it is cancelled."""
        unchecked = collections.deque[str]()
        while True:
            await asyncio.sleep(_SWEEP_INTERVAL)
            self._trim()
            unchecked = collections.deque(id for id in unchecked or self._functions if id in self._functions)
            if unchecked:
                found = self._functions[id := unchecked.popleft()]
                if await found.invocation.attempt.has_ended(if_unknown=True) and self._functions.get(id) is found:
                    self._evict(id)

    def _trim(self) -> None:
        while self._functions:
            id, oldest = next(iter(self._functions.items()))
            is_full = len(self._functions) > self._capacity or self._bytes > MAX_BYTES
            if not is_full and time.monotonic() < oldest.since + MAX_IDLE_TIME:
                return
            self._evict(id)

    def _remove(self, id: str) -> Invocation:
        found = self._functions.pop(id)
        self._bytes -= found.size
        return found.invocation

    def _evict(self, id: str) -> None:
        self.unwinding[id] = asyncio.ensure_future(self._stop(self._remove(id)))
        self.unwinding[id].add_done_callback(lambda _: self.unwinding.pop(id))

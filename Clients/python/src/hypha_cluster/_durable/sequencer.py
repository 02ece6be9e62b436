"""Delivers outcomes one at a time, in the order of the journal.

Concurrent branches may share variables, so a replay has to wake them in the order of the first run. Names do not depend on
that order. So when a recorded outcome is not requested in time, it is safe to go on without it.
"""

from __future__ import annotations

import bisect
import collections
import itertools
import threading
import time
from collections.abc import Awaitable, Callable, Iterable

from .signals import SETTLING_ITERATIONS, Signal, settle

#: How long a replay waits for the function to reach a recorded operation, in seconds. It waits in slices, so that a busy
#: event loop or a stopped process does not use that time up.
PATIENCE, PATIENCE_SLICES = 1.0, 20


class Sequencer:
    def __init__(self, lock: threading.RLock, positions: Iterable[int]) -> None:
        self._lock = lock
        #: The positions of the outcomes that are still to be delivered. The deque may have delivered ones too.
        self._expected = set(positions)
        self._ascending = collections.deque(sorted(self._expected))
        self._queue: list[tuple[int, int, Signal]] = []
        self._arrivals = itertools.count()
        self._last_owner: object = None
        #: The thread of a branch that has received an outcome, and has not reached its next operation or its end.
        self._holder: object = None
        #: The threads that promise to call `release`.
        self.threads: set[object] = set()
        self.deliveries = 0

    def expect(self, position: int) -> None:
        """Reserves the turn of a new outcome, however slowly its receiver wakes up."""
        self._expected.add(position)
        self._ascending.append(position)

    def take_turn(self, position: int, owner: object) -> bool:
        """The shortcut for sequential code. If it returns false, use `turn`."""
        if self._queue or owner is not self._last_owner or self.expects_before(position):
            return False
        self._deliver(owner)
        self._expected.discard(position)
        return True

    def _deliver(self, owner: object) -> None:
        self.deliveries += 1
        self._last_owner, self._holder = owner, owner if owner in self.threads else None

    async def turn(
        self, position: int, owner: object, signal: Signal, wait: Callable[[float | None], Awaitable[None]]
    ) -> None:
        """Returns when the receivers of all earlier outcomes have acted on them. `wait` waits for `signal`."""
        place = (position, next(self._arrivals), signal)
        with self._lock:
            # A step's own outcome may follow that of an operation inside it.
            self.release(owner)
            bisect.insort(self._queue, place)
        try:
            while True:
                await self._reach_front(place, wait)
                deliveries = self.deliveries
                await settle(1 if owner is self._last_owner else SETTLING_ITERATIONS)
                with self._lock:
                    if self._queue[0] is place and deliveries == self.deliveries:
                        return self._deliver(owner)
        finally:
            with self._lock:
                self._queue.remove(place)
                self.skip(position)

    async def _reach_front(self, place: tuple[int, int, Signal], wait: Callable[[float | None], Awaitable[None]]) -> None:
        slices, deliveries = 0, self.deliveries
        while True:
            with self._lock:
                is_first = self._queue[0] is place
                if deliveries != self.deliveries:
                    slices, deliveries = 0, self.deliveries
                if is_first and slices >= PATIENCE_SLICES:
                    self._holder = None
                    self._expected = {it for it in self._expected if it >= place[0]}
                if is_first and self._holder is None and not self.expects_before(place[0]):
                    return
            began, length = time.monotonic(), PATIENCE / PATIENCE_SLICES
            await wait(length if is_first else None)
            slices += is_first and time.monotonic() - began >= length / 2

    def expects_before(self, position: int) -> bool:
        with self._lock:
            while self._ascending and self._ascending[0] not in self._expected:
                self._ascending.popleft()
            return bool(self._ascending) and self._ascending[0] < position

    def skip(self, position: int) -> None:
        with self._lock:
            self._expected.discard(position)
            self._wake_first()

    def release(self, owner: object) -> None:
        with self._lock:
            if self._holder is owner:
                self._holder = None
                self._wake_first()

    def _wake_first(self) -> None:
        if self._queue:
            self._queue[0][2].set()

"""Delivers outcomes one at a time, in the order of the journal.

Concurrent branches may share variables, so a replay has to wake them in the order of the first run. Names do not depend on
that order. So when a recorded outcome is not requested in time, it is safe to go on without it.
"""

from __future__ import annotations

import bisect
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
        #: The positions of the outcomes that are still to be replayed. The list is descending, and may have others too.
        self._expected = set(positions)
        self._descending = sorted(self._expected, reverse=True)
        self._queue: list[tuple[int, int, Signal]] = []
        self._arrivals = itertools.count()
        self._last_owner: object = None
        #: The thread of a branch that has received an outcome, and has not reached its next operation or its end.
        self._holder: object = None
        #: The threads that promise to call `release`.
        self.threads: set[object] = set()
        self.deliveries = 0

    @property
    def is_replaying(self) -> bool:
        return bool(self._expected)

    async def turn(
        self, position: int, owner: object, signal: Signal, wait: Callable[[float | None], Awaitable[None]]
    ) -> None:
        """Returns when the receivers of all earlier outcomes have acted on them. `wait` waits for `signal`."""
        place = (position, next(self._arrivals), signal)
        with self._lock:
            bisect.insort(self._queue, place)
        try:
            while True:
                await self._reach_front(place, wait)
                deliveries = self.deliveries
                await settle(1 if owner is self._last_owner else SETTLING_ITERATIONS)
                with self._lock:
                    if self._queue[0] is place and deliveries == self.deliveries:
                        self.deliveries += 1
                        self._last_owner, self._holder = owner, owner if owner in self.threads else None
                        return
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
                if is_first and self._holder is None and not self._expects_before(place[0]):
                    return
            began, length = time.monotonic(), PATIENCE / PATIENCE_SLICES
            await wait(length if is_first else None)
            slices += is_first and time.monotonic() - began >= length / 2

    def _expects_before(self, position: int) -> bool:
        while self._descending and self._descending[-1] not in self._expected:
            self._descending.pop()
        return bool(self._descending) and self._descending[-1] < position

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

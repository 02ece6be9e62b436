"""Delivers outcomes one at a time, in the order of the journal.

Concurrent branches may share variables, so a replay has to wake them in the order of the first run. It goes on without
a recorded outcome only if no running code could still request it, as after a swap of two operations.

Retry moves an outcome to the end of the journal, although later ones may depend on it: their code may wait for its task, or
for its slot in a pool. If the replay stalls at one of those, they are *displaced*, and get new positions when requested.
"""

from __future__ import annotations

import bisect
import collections
import itertools
import threading
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Protocol

from .owners import Place
from .signals import SETTLING_ITERATIONS, Signal, settle

#: Time is counted in slices of this many seconds, so that a busy event loop or a stopped process does not use it up.
SLICE = 0.05
#: The slices for which nothing must run, and the most for which code outside steps may delay a replay.
QUIET_SLICES, MAX_SLICES = 20, 1200

Wait = Callable[[float | None], Awaitable[None]]


class RecordedTimers(Protocol):
    @property
    def are_due(self) -> bool: ...
    def skip_missing(self) -> None: ...


class Patience:
    """Measures a wait for other code of the function to reach a recorded operation."""

    def __init__(self, running: Callable[[], list[Place]]) -> None:
        self._running = running
        self.slices = self._quiet = self._delayed = 0

    @property
    def is_quiet(self) -> bool:
        return self._quiet >= QUIET_SLICES

    @property
    def is_over(self) -> bool:
        return self.is_quiet or self._delayed >= MAX_SLICES

    async def spend(self, wait: Wait) -> None:
        began = time.monotonic()
        await wait(SLICE)
        if time.monotonic() - began >= SLICE / 2:
            places = self._running()
            self.slices += 1
            self._quiet += not places
            self._delayed += bool(places) and all(it.step is None for it in places)


class Sequencer:
    """`on_overdue` receives the position of an outcome that running code has not requested in time. It may raise."""

    def __init__(
        self,
        lock: threading.RLock,
        positions: Iterable[int],
        running: Callable[[], list[Place]],
        on_overdue: Callable[[int], None],
        timers: RecordedTimers,
        follows_removed: Callable[[int], bool],
    ) -> None:
        self._follows_removed = follows_removed
        self.displaced: set[int] = set()
        self._lock, self._running, self._on_overdue, self._timers = lock, running, on_overdue, timers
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
        self.deliveries = self.replayed_timers = 0

    def expect(self, position: int) -> None:
        """Reserves the turn of a new outcome, however slowly its receiver wakes up."""
        self._expected.add(position)
        self._ascending.append(position)

    def take_turn(self, position: int, owner: object) -> bool:
        """The shortcut for sequential code. If it returns false, use `turn`."""
        if self._queue or owner is not self._last_owner or self.expects_before(position) or self._timers.are_due:
            return False
        self._deliver(owner)
        self._expected.discard(position)
        return True

    def note_timer(self, is_replayed: bool) -> None:
        """Lets the code that a timer wakes act before the next outcome."""
        self.deliveries += is_replayed
        self.replayed_timers += is_replayed
        self._last_owner = None
        self._wake_first()

    def _deliver(self, owner: object) -> None:
        self.deliveries += 1
        self._last_owner, self._holder = owner, owner if owner in self.threads else None

    async def turn(self, position: int, owner: object, signal: Signal, wait: Wait) -> None:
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

    async def _reach_front(self, place: tuple[int, int, Signal], wait: Wait) -> None:
        patience, deliveries = Patience(self._running), self.deliveries
        while True:
            with self._lock:
                is_first = self._queue[0] is place
                if deliveries != self.deliveries:
                    patience, deliveries = Patience(self._running), self.deliveries
                if is_first and patience.slices >= QUIET_SLICES:
                    # It has its outcome, and may be waiting for a lock that the next receiver holds.
                    self._holder = None
                    self._timers.skip_missing()
                    if self.expects_before(place[0]) and self._follows_removed(self._ascending[0]):
                        self.displaced.update(filter(self._follows_removed, self._expected))
                        self._expected -= self.displaced
                if is_first and patience.is_over and self.expects_before(place[0]):
                    if not patience.is_quiet:
                        self._on_overdue(self._ascending[0])
                    self._expected = {it for it in self._expected if it >= place[0]}
                if is_first and self._holder is None and not self._timers.are_due and not self.expects_before(place[0]):
                    return
            await (patience.spend(wait) if is_first else wait(None))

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

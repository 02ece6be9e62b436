"""Decides whether a function or a step is waiting: a wait is open in it, and no step is running outside one."""

from __future__ import annotations

import enum
import threading
import time
from collections.abc import Callable

from .signals import after_settling


class State(enum.IntEnum):
    #: It does not count for its parent.
    ABSENT = 0
    BUSY = 1
    WAITING = 2


class Activity:
    """A node in the tree of started operations. A leaf is told its state, and a parent waits when all its children do."""

    def __init__(self, lock: threading.RLock, parent: Activity | None, on_change: Callable[[], None] | None = None) -> None:
        self._lock, self._parent, self.on_change = lock, parent, on_change
        self.state = State.ABSENT
        #: The number of children in each state.
        self._children = [0, 0, 0]
        self._changes = 0
        self._busy_seconds = self._changed_at = 0.0
        self.set(State.BUSY)

    @property
    def has_busy_children(self) -> bool:
        return self._children[State.BUSY] > 0

    @property
    def busy_seconds(self) -> float:
        with self._lock:
            return self._busy_seconds + (time.monotonic() - self._changed_at if self.state is State.BUSY else 0)

    def set(self, state: State) -> None:
        with self._lock:
            if (before := self.state) is state:
                return
            now = time.monotonic()
            self._busy_seconds += now - self._changed_at if before is State.BUSY else 0
            self._changed_at, self.state = now, state
            if self._parent is not None:
                self._parent._child_changed(before, state)
            if self.on_change is not None:
                self.on_change()

    def _child_changed(self, before: State, state: State) -> None:
        self._children[before] -= 1
        self._children[state] += 1
        self._changes = changes = self._changes + 1
        if self._children[State.WAITING] and not self.has_busy_children:
            # A branch may be between two operations.
            after_settling(lambda: self._confirm_waiting(changes))
        elif self.state is State.WAITING:
            self.set(State.BUSY)

    def _confirm_waiting(self, changes: int) -> None:
        with self._lock:
            if self._changes == changes and self.state is State.BUSY:
                self.set(State.WAITING)

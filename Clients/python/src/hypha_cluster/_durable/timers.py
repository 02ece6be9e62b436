"""Repeats the timers of asyncio in their recorded order.

An operation takes no time in a replay, so it would win against every timeout. Therefore a run records which timers have
fired after which outcome, and a replay fires them there. The timers inside steps are not affected.
"""

from __future__ import annotations

import asyncio
import collections
import contextvars
import dataclasses
import itertools
import threading
import time
import weakref
from collections.abc import Callable
from typing import Protocol

from .history import TIMERS, Firings, History
from .interface import Entry
from .sequencer import SLICE, Sequencer
from .signals import after_settling, schedule

#: A timer waits this many seconds for a slow replay to deliver the outcome that has preceded it.
_HOLD_TIME = 1.0
#: A marker of this length takes no further rounds of polling loops.
_MAX_FIRINGS = 1000


@dataclasses.dataclass
class Timer:
    loop: asyncio.AbstractEventLoop
    callback: Callable[[], object]
    context: contextvars.Context
    #: The last outcome before it was set.
    after: str = ""
    label: str = ""
    number: int = 0
    handle: asyncio.TimerHandle = dataclasses.field(init=False)


class TimedRun(Protocol):
    """What the timers need from the engine."""

    lock: threading.RLock
    history: History
    sequencer: Sequencer

    def has_open_operations(self) -> bool: ...


class Timers:
    def __init__(self, engine: TimedRun) -> None:
        self._engine = engine
        #: The number of operations that the function has started outside steps.
        self._operations = 0
        self._counts = collections.Counter[str]()
        #: By label and number. A cancelled handle releases its timer.
        self._pending = weakref.WeakValueDictionary[tuple[str, int], Timer]()
        self._unrecorded: list[Firings] = []
        self._markers = itertools.count(1)
        self._is_firing = False
        self.note_outcome("")

    def add(self, timer: Timer, place: str) -> None:
        with self._engine.lock:
            self._counts[place] += 1
            timer.after, timer.label, timer.number = self._after, f"{self._after} {place}", self._counts[place]
            self._pending[timer.label, timer.number] = timer
            self._advance()

    def expire(self, timer: Timer) -> None:
        """Its real time has come."""
        engine = self._engine
        with engine.lock:
            if timer.handle.cancelled():
                return
            is_behind = self._due or engine.sequencer.expects_before(engine.history.inherited)
            has_rival = engine.has_open_operations() or timer.after != self._after or len(self._pending) > 1
            if has_rival and is_behind and time.monotonic() < self._progressed_at + _HOLD_TIME:
                timer.loop.call_later(SLICE, self.expire, timer)
                return
            if has_rival:
                self._record(timer)
            engine.sequencer.note_timer(is_replayed=False)
            del self._pending[timer.label, timer.number]
        timer.handle.cancel()
        timer.callback()

    # The callers of the following methods hold the run's lock.

    def note_operation(self) -> None:
        self._operations += 1
        self._advance()

    def note_outcome(self, name: str) -> None:
        self._after, self._progressed_at = name, time.monotonic()
        self._counts.clear()
        self._due = self._engine.history.firings.pop(name, [])
        self._advance()

    def _record(self, timer: Timer) -> None:
        new = Firings(self._after, self._operations, timer.label, timer.number, timer.number)
        if self._unrecorded and (last := self._unrecorded[-1]).is_continued_by(new):
            self._unrecorded[-1] = last._replace(last=new.last)
        elif len(self._unrecorded) < _MAX_FIRINGS or timer.number == 1:
            self._unrecorded.append(new)

    def take_marker(self) -> Entry | None:
        if not self._unrecorded:
            return None
        value, self._unrecorded = [list(it) for it in self._unrecorded], []
        name = f"{TIMERS}{self._engine.history.inherited}.{next(self._markers)}"
        return {"name": name, "kind": "marker", "status": "completed", "value": value}

    @property
    def are_due(self) -> bool:
        """Whether recorded timers have to fire before the next outcome."""
        return bool(self._due)

    def skip_missing(self) -> None:
        """Gives up the timers that this run does not set, as after a change of its code."""
        while self._due and self._next() is None:
            del self._due[0]
        self._advance()

    def _next(self) -> Timer | None:
        if not self._due or self._operations < (due := self._due[0]).operations:
            return None
        timer = self._pending.get((due.label, due.first))
        return None if timer is None or timer.loop.is_closed() else timer

    def _advance(self) -> None:
        if self._due and not self._is_firing and (timer := self._next()) is not None:
            self._is_firing = True
            schedule(timer.loop, lambda: after_settling(lambda: self._replay(timer)))

    def _replay(self, timer: Timer) -> None:
        with self._engine.lock:
            self._is_firing = False
            if timer is not self._next():
                self._advance()
                return
            due = self._due[0]
            self._due[:1] = [due._replace(first=due.first + 1)] if due.first < due.last else []
            del self._pending[timer.label, timer.number]
            self._progressed_at = time.monotonic()
            self._engine.sequencer.note_timer(is_replayed=True)
            self._advance()
        if not timer.handle.cancelled():
            timer.handle.cancel()
            timer.context.copy().run(timer.callback)

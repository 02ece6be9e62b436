"""The points at which a test wants functions to crash."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import Literal
from urllib.parse import unquote

Moment = Literal["before", "before_record", "after"]


@dataclass
class Crash:
    """A planned crash. It happens once."""

    moment: Moment
    name: str
    has_happened: bool = False


def _spellings(name: str) -> tuple[str, ...]:
    """For `gather#1.0/pay:ann#2`: itself, `pay:ann#2`, `pay:ann` and `pay`."""
    last = name.rpartition("/")[2]
    label = last.partition("#")[0]
    return name, unquote(last), unquote(label), unquote(label.partition(":")[0])


class Crashes:
    """Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._planned: list[Crash] = []
        self._reached: dict[str, None] = {}

    def plan(self, moment: Moment, name: str) -> Crash:
        with self._lock:
            self._planned.append(crash := Crash(moment, name))
        return crash

    def take(self, moment: Moment, name: str) -> bool:
        """Returns whether the function has to crash at this point."""
        with self._lock:
            for crash in self._planned:
                self._reached[name] = None
                if crash.moment == moment and crash.name in _spellings(name):
                    self._planned.remove(crash)
                    crash.has_happened = True
                    return True
        return False

    def verify(self) -> None:
        """Raises AssertionError if a crash has not happened. Otherwise a misspelt name would let its test pass."""
        with self._lock:
            missed, self._planned = self._planned, []
            reached = ", ".join(list(self._reached)[:50]) or "no operation"
        if missed:
            calls = ", ".join(f"crash({it.moment}={it.name!r})" for it in missed)
            raise AssertionError(f"{calls} never happened; the functions of serve() have reached {reached}")

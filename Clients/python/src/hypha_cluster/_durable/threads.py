"""Threads for plain functions. They are reused, because starting one is a large part of a step's cost.

A `ThreadPoolExecutor` would deadlock once all its threads wait for work inside them, and would delay the process's exit.
"""

from __future__ import annotations

import ctypes
import os
import queue
import threading
from collections.abc import Callable
from typing import Any

from ..errors import TaskCancelled

_MAX_IDLE = 16
#: The most threads that one function, plain step or plain branch uses at a time.
_MAX_THREADS = 100
_idle: list[PooledThread] = []
os.register_at_fork(after_in_child=_idle.clear)


class ThreadSlots:
    """Lets further work wait for a thread, in the order of its arrival. Its user holds the run's lock.

    Work that holds a slot has slots of its own for the work inside it, so it never waits for itself.
    """

    def __init__(self) -> None:
        self._holders: set[object] = set()
        #: Each with the function that wakes it.
        self._waiting: dict[object, Callable[[], None]] = {}

    def request(self, user: object, wake: Callable[[], None]) -> None:
        if len(self._holders) < _MAX_THREADS:
            self._holders.add(user)
        else:
            self._waiting[user] = wake

    def is_granted(self, user: object) -> bool:
        return user in self._holders

    def release(self, user: object) -> None:
        """Also withdraws a request."""
        self._waiting.pop(user, None)
        self._holders.discard(user)
        if self._waiting and len(self._holders) < _MAX_THREADS:
            self._holders.add(successor := next(iter(self._waiting)))
            self._waiting.pop(successor)()


class PooledThread(threading.Thread):
    """Has one user between `acquire` and `release`, who submits one function."""

    def __init__(self) -> None:
        super().__init__(name="hypha-step", daemon=True)
        self._inbox: queue.SimpleQueue[tuple[Callable[[], Any], Callable[[], None]] | None] = queue.SimpleQueue()
        #: Keeps an interruption from arriving after the function.
        self._interruption = threading.Lock()
        self._is_calling = self._is_interrupted = False
        #: The function's value or exception.
        self.outcome: tuple[Any, BaseException | None] | None = None
        self.start()

    @staticmethod
    def acquire() -> PooledThread:
        try:
            return _idle.pop()
        except IndexError:
            return PooledThread()

    def release(self, keeps_outcome: bool) -> None:
        if keeps_outcome or self.outcome is None or self._is_interrupted or len(_idle) >= _MAX_IDLE:
            self._inbox.put(None)
        else:
            self.outcome = None
            _idle.append(self)

    def submit(self, function: Callable[[], Any], on_end: Callable[[], None]) -> None:
        self._inbox.put((function, on_end))

    def interrupt(self) -> None:
        """Raises `TaskCancelled` at the function's next bytecode, so a blocking call has to return first."""
        with self._interruption:
            if self._is_calling and self.ident is not None:
                self._is_interrupted = True
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self.ident), ctypes.py_object(TaskCancelled))

    def run(self) -> None:
        while (work := self._inbox.get()) is not None:
            self._call(*work)
            del work

    def _call(self, function: Callable[[], Any], on_end: Callable[[], None]) -> None:
        try:
            try:
                self._is_calling = True
                value = function()
            finally:
                with self._interruption:
                    self._is_calling = False
            self.outcome = (value, None)
        except BaseException as error:
            self.outcome = (None, error)
        on_end()

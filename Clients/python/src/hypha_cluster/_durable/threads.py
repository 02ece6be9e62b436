"""Threads for plain functions. They are reused, because starting one is a large part of a step's cost.

A `ThreadPoolExecutor` would limit their number, although they may wait for each other, and would delay the process's exit.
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
_idle: list[PooledThread] = []
os.register_at_fork(after_in_child=_idle.clear)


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

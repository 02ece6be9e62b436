"""Waiting that works both on an event loop and in a plain thread."""

from __future__ import annotations

import asyncio
import functools
import queue
import threading
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, cast

from .._loop import call_soon
from .cancellation import TaskBody

T = TypeVar("T")

#: After this many iterations of its loop, code that was woken has reached its next operation. Each level of nested tasks
#: takes two.
SETTLING_ITERATIONS = 12

running_loop: Callable[[], asyncio.AbstractEventLoop | None] = asyncio._get_running_loop


def current_owner() -> object:
    """The asyncio task or, outside of one, the thread that runs the calling code."""
    return ((loop := running_loop()) and asyncio.current_task(loop)) or threading.current_thread()


def schedule(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Calls back on a loop. Its own thread saves the system call that wakes it."""
    if running_loop() is loop:
        loop.call_soon(callback)
    else:
        call_soon(loop, callback)


class Signal:
    """Tells one waiter to check its condition again. Any thread may set it, also before the waiter has begun to wait."""

    _is_set = False
    _wake: Callable[[], None] | None = None

    def set(self) -> None:
        self._is_set = True
        if (wake := self._wake) is not None:
            wake()

    async def wait(self, timeout: float | None = None) -> None:
        _parked[owner := id(current_owner())] = self
        try:
            if (loop := running_loop()) is None:
                self.block(timeout)
            else:
                await self._suspend(loop, timeout)
        finally:
            _parked.pop(owner, None)
            self._wake, self._is_set = None, False

    def block(self, timeout: float | None) -> None:
        wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._wake = functools.partial(wakeups.put, None)
        if not self._is_set:
            try:
                wakeups.get(timeout=timeout)
            except queue.Empty:
                return

    async def _suspend(self, loop: asyncio.AbstractEventLoop, timeout: float | None) -> None:
        future = loop.create_future()

        def resolve() -> None:
            if not future.done():
                future.set_result(None)

        self._wake = lambda: resolve() if running_loop() is loop else call_soon(loop, resolve)
        if self._is_set:
            return
        timer = None if timeout is None else loop.call_later(timeout, resolve)
        try:
            await future
        finally:
            if timer is not None:
                timer.cancel()


#: By the id of a task or thread, the signal for which it waits.
_parked: dict[int, Signal] = {}


def is_parked(owner: object) -> bool:
    """Whether a task or thread waits inside an operation."""
    return (signal := _parked.get(id(owner))) is not None and not signal._is_set


async def settle(iterations: int = SETTLING_ITERATIONS) -> None:
    """Lets the other tasks of this thread's event loop run, if there is one."""
    if running_loop() is not None:
        for _ in range(iterations):
            await asyncio.sleep(0)


def after_settling(callback: Callable[[], None], iterations: int = SETTLING_ITERATIONS) -> None:
    if iterations and (loop := running_loop()) is not None:
        loop.call_soon(after_settling, callback, iterations - 1)
    else:
        callback()


def drive(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine in a thread without an event loop. It may wait only through this module."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("the coroutine needs an event loop")


async def on_loop(coroutine: Coroutine[Any, Any, T]) -> T:
    """Awaits a coroutine that needs asyncio. A thread without an event loop gets a temporary one."""
    if running_loop() is not None:
        return await coroutine
    _parked[owner := id(current_owner())] = Signal()
    try:
        return asyncio.run(TaskBody(coroutine))
    finally:
        _parked.pop(owner, None)

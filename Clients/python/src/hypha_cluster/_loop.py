"""The event loop that runs the network I/O of blocking clients and of workers.

It has a thread of its own, so that heartbeats continue while an agent blocks its own thread or loop.
"""

import asyncio
import concurrent.futures
import contextvars
import os
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import Any, TypeVar

from . import _tracing

T = TypeVar("T")

# A signal handler may ask for the loop while its thread holds the lock.
_lock = threading.RLock()
_loops: dict[int, asyncio.AbstractEventLoop] = {}


def io_loop() -> asyncio.AbstractEventLoop:
    with _lock:
        # A forked process has no threads, and needs a new loop.
        if os.getpid() not in _loops:
            loop = _loops[os.getpid()] = asyncio.new_event_loop()
            threading.Thread(target=loop.run_forever, name="hypha-io", daemon=True).start()
        return _loops[os.getpid()]


def submit(coroutine: Coroutine[Any, Any, T], traceparent: str | None = None) -> concurrent.futures.Future[T]:
    # A new context keeps the log records of I/O libraries out of the current task's log.
    context = contextvars.Context()
    context.run(_tracing.inherited.set, traceparent)
    return context.run(asyncio.run_coroutine_threadsafe, coroutine, io_loop())


async def on_io_loop(coroutine: Coroutine[Any, Any, T]) -> T:
    return await asyncio.wrap_future(submit(coroutine, _tracing.traceparent()))


def block(coroutine: Coroutine[Any, Any, T], check: Callable[[], None] = lambda: None) -> T:
    """Runs a coroutine on the I/O loop and waits for it. An interruption, or an exception from `check`, cancels it."""
    future = submit(coroutine, _tracing.traceparent())
    try:
        # An exception from another thread is only raised between waits.
        while not concurrent.futures.wait([future], timeout=0.2).done:
            check()
        check()
        return future.result()
    finally:
        future.cancel()


def iterate(items: AsyncIterator[T]) -> Iterator[T]:
    """Runs an async iterator on the I/O loop, one item at a time."""

    async def step() -> list[T]:
        async for item in items:
            return [item]
        return []

    while found := block(step()):
        yield found[0]


async def in_thread(function: Callable[..., T], *arguments: Any) -> T:
    """Like `asyncio.to_thread`, whose pool may be full of event handlers that wait for this very call."""
    future = concurrent.futures.Future[T]()

    def run() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function(*arguments))
            except BaseException as error:
                future.set_exception(error)

    threading.Thread(target=run, name="hypha-blob", daemon=True).start()
    return await asyncio.wrap_future(future)


def call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    """Schedules a callback from any thread, unless the loop is closed."""
    try:
        loop.call_soon_threadsafe(callback, context=contextvars.Context())
    except RuntimeError:
        return


async def wait_until_set(event: asyncio.Event, timeout: float) -> bool:
    waiter = asyncio.ensure_future(event.wait())
    try:
        await asyncio.wait([waiter], timeout=timeout)
    finally:
        waiter.cancel()
    return event.is_set()


def next_turn(loop: asyncio.AbstractEventLoop) -> asyncio.Future[None]:
    """A future of the current loop that is done once another loop has run a callback."""
    turn = concurrent.futures.Future[None]()
    turn.set_running_or_notify_cancel()
    call_soon(loop, lambda: turn.set_result(None))
    return asyncio.wrap_future(turn)

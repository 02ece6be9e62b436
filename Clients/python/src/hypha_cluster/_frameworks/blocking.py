"""Lets a plain function use an async framework."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

from .._durable.loops import watch_loop
from .._durable.scope import current_scope
from .._durable.signals import Signal, drive, on_loop
from ..errors import Cancelled, TaskCancelled

T = TypeVar("T")


def run_async(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine on the event loop of the worker's async functions, and waits for it.

    Each plain function has a thread of its own. With a loop in each, they could not share the async client of a provider,
    whose connections belong to one loop.
    """
    engine, signal, tasks = current_scope.get().engine, Signal(), list[asyncio.Task[T]]()

    async def watched() -> T:
        watch_loop()
        return await coroutine

    if (loop := engine.settings.loop) is None:
        return drive(on_loop(watched()))

    def start() -> None:
        watch_loop()
        tasks.append(task := loop.create_task(coroutine))
        task.add_done_callback(lambda _: signal.set())
        with engine.lock:
            engine.tasks.add(task)

    loop.call_soon_threadsafe(start)
    try:
        # An exception from another thread is only raised between waits.
        while not (tasks and tasks[0].done()) and not loop.is_closed():
            drive(signal.wait(1))
    except BaseException:
        loop.call_soon_threadsafe(lambda: tasks[0].cancel())
        raise
    finally:
        with engine.lock:
            engine.tasks.difference_update(tasks)
    try:
        if not loop.is_closed():
            return tasks[0].result()
    except asyncio.CancelledError as error:
        if isinstance(error, Cancelled) or not engine.is_evicted:
            raise
    raise TaskCancelled

"""Tells a run about the tasks, timers and async generators that its function creates on an event loop."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import sys
import weakref
from collections.abc import Callable
from types import AsyncGeneratorType
from typing import Any

from .cancellation import TaskBody, enter_task
from .objects import PACKAGE
from .owners import Trail
from .scope import Names, Scope, current_scope, escape
from .siblings import Siblings
from .signals import current_owner, schedule
from .stacks import is_called_by_framework
from .timers import Timer


def watch_loop() -> None:
    loop = asyncio.get_running_loop()
    if not isinstance(factory := loop.get_task_factory(), _TaskFactory):
        loop.set_task_factory(_TaskFactory(factory))
    if isinstance(loop, asyncio.BaseEventLoop) and "call_at" not in vars(loop):
        vars(loop)["call_at"] = functools.partial(_call_at, loop)
    if not isinstance((previous := sys.get_asyncgen_hooks()).firstiter, _GeneratorHooks):
        hooks = _GeneratorHooks(previous)
        sys.set_asyncgen_hooks(hooks, hooks.finalize)


class _TaskFactory:
    def __init__(self, previous: Any) -> None:
        self._create = previous or (lambda loop, coroutine, **options: asyncio.Task(coroutine, loop=loop, **options))

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, /, **options: Any) -> Any:
        if (scope := current_scope.get(None)) is None or not asyncio.iscoroutine(coroutine):
            return self._create(loop, coroutine, **options)
        task = self._create(loop, TaskBody(coroutine), **options)
        scope.engine.owners.add(task, scope.frame, trail := scope.inheritance())
        task.add_done_callback(functools.partial(_task_ended, scope, trail.siblings, scope.engine.owners.trail()))
        return task


def _task_ended(scope: Scope, siblings: Siblings, creator: Trail, task: Any) -> None:
    # `exception()` would mark it as retrieved.
    if task._exception is not None:
        scope.note_exit(task._exception, siblings)
        creator.failed_tasks.append(task)
        # After the other callbacks, and before a task that they wake asks for the result.
        task.get_loop().call_soon(enter_task, task._exception)


def _call_at(
    loop: asyncio.BaseEventLoop, when: float, callback: Callable[..., object], *arguments: Any, context: Any = None
) -> asyncio.TimerHandle:
    scope = current_scope.get(None) if context is None else context.get(current_scope)
    is_internal = str(getattr(callback, "__module__", "")).startswith(PACKAGE)
    if scope is None or scope.frame.step is not None or scope.engine.ending is not None or is_internal:
        handle = type(loop).call_at(loop, when, callback, *arguments, context=context)
    else:
        handle = _recorded_timer(scope, loop, when, callback, arguments, context)
    if scope is not None and not is_internal and is_called_by_framework():
        scope.engine.framework_timers.add(handle)
    return handle


def _recorded_timer(
    scope: Scope, loop: asyncio.BaseEventLoop, when: float, callback: Any, arguments: tuple[Any, ...], context: Any
) -> asyncio.TimerHandle:
    caller = sys._getframe(2)
    while caller.f_back and caller.f_globals.get("__name__", "").startswith(("asyncio.", "anyio.", "contextlib")):
        caller = caller.f_back
    timer = Timer(loop, functools.partial(_fire, loop, callback, *arguments), context or contextvars.copy_context())
    timer.handle = type(loop).call_at(loop, when, scope.engine.timers.expire, timer, context=timer.context)
    scope.engine.timers.add(timer, f"{scope.names.path}{caller.f_code.co_name}.{getattr(callback, '__name__', '')}")
    return timer.handle


def _fire(loop: asyncio.BaseEventLoop, callback: Any, *arguments: Any) -> None:
    """A replay fires a timer early. A cancel scope of anyio would check the clock, and keep waiting."""
    if getattr(callback, "__qualname__", "") == "CancelScope._timeout" and callback.__self__.deadline > loop.time():
        callback.__self__.deadline = loop.time()
    else:
        callback(*arguments)


class _Closer:
    """Closes an async generator that was dropped before its end. As in asyncio, that takes a new task."""

    def __init__(self, generator: AsyncGeneratorType[Any, Any], scope: Scope) -> None:
        self._scope, self._loop, self._context = scope, asyncio.get_running_loop(), contextvars.copy_context()
        #: If its operations need no keys, that task gets a scope with this name.
        self._name: str | None = None
        if current_owner() is scope.names.owner:
            self._name = scope.names.count(f"close:{escape(generator.__name__)}")

    def start(self, generator: AsyncGeneratorType[Any, Any]) -> None:
        trail, closing = Trail(dropped_at=self._scope.frame.progress), self._scope.regions[-1].closing

        def create_task() -> None:
            self._task = self._loop.create_task(self._close(generator))
            self._task.add_done_callback(lambda _: closing.discard(self))
            self._scope.engine.owners.add(self._task, self._scope.frame, trail)

        closing.add(self)
        schedule(self._loop, lambda: self._context.run(create_task))

    async def _close(self, generator: AsyncGeneratorType[Any, Any]) -> None:
        scope = self._scope
        if self._name is not None:
            with scope.engine.lock:
                scope.engine.history.reach(scope.names.path, self._name)
            current_scope.set(scope._replace(names=Names(f"{self._name}/", scope.names, True)))
        await generator.aclose()


class _GeneratorHooks:
    def __init__(self, previous: Any) -> None:
        self._previous = previous
        #: By the id of the generator, whose weak references are gone when it is finalized.
        self._closers = weakref.WeakValueDictionary[int, _Closer]()

    def __call__(self, generator: Any) -> None:
        self._closers.pop(id(generator), None)
        if (scope := current_scope.get(None)) is not None:
            self._closers[id(generator)] = scope.frame.closers[id(generator)] = _Closer(generator, scope)
        self._previous.firstiter(generator)

    def finalize(self, generator: Any) -> None:
        if (closer := self._closers.pop(id(generator), None)) is not None:
            closer.start(generator)
        else:
            self._previous.finalizer(generator)

"""Runs code of the application in tasks and threads of its own, so that it can be limited in time, or lose a race."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

from .activity import Activity, State
from .loops import watch_loop
from .operation import Operation
from .pending import Pending
from .scope import Scope, current_scope, entering
from .signals import Signal, current_owner
from .threads import PooledThread, ThreadSlots

#: Lost code that reaches no operation for this many seconds is cancelled where it is.
_IDLE_TIME = 0.05
#: An evicted thread has this many seconds to return by itself.
_NOTICE_TIME = 2.0


class Job:
    """An argument of `gather` or `race`, or the body of a step. It has the innermost region of its scope to itself."""

    value: Any = None
    error: BaseException | None = None
    _thread: PooledThread | None = None
    #: Its thread, if that was still running when the job was given up.
    detached: PooledThread | None = None
    #: When it was first seen without an operation, and the number of its operations until then.
    _idle_since: tuple[float, int] | None = None

    def __init__(self, scope: Scope, work: Awaitable[Any] | Callable[[], Any], is_async: bool) -> None:
        self.scope, self.region, self._work, self._is_async = scope, scope.regions[-1], work, is_async
        self._is_step = self.region is scope.frame.region
        self._creator = scope.engine.owners.trail()
        self.is_operation = isinstance(work, Operation)
        if isinstance(work, Operation):
            work._resumes_caller = False

    def start(self, on_end: Callable[[Job], None]) -> None:
        watch_loop()
        self._task = asyncio.ensure_future(self._run())
        self._task.add_done_callback(lambda _: self._end(on_end))
        with self.scope.engine.lock:
            self.scope.engine.tasks.add(self._task)
            self.scope.engine.owners.add(self._task, self.scope.frame, self._creator.for_job())

    def discard(self) -> None:
        self.error = asyncio.CancelledError()
        if asyncio.iscoroutine(self._work):
            self._work.close()

    def _end(self, on_end: Callable[[Job], None]) -> None:
        if self._task.cancelled():
            self.discard()
        on_end(self)
        if (thread := self._thread) is not None:
            self._thread = None
            self.scope.engine.sequencer.release(thread)
            self.detached = thread if self.region.is_detached else None
            thread.release(keeps_outcome=self.region.is_detached)

    async def _run(self) -> None:
        scope = self.scope
        current_scope.set(scope)
        scope.names.owner = current_owner()
        try:
            if scope.engine.is_evicted:
                return self.discard()
            try:
                with entering(scope):
                    value = await self._evaluate(self._work)
            finally:
                await scope.await_generators()
            if not self._is_step:
                await scope.require_awaited()
                scope.engine.require_reached(scope.names.path, f"has ended {scope.names.path[:-1]}")
            self.value = value
        except BaseException as error:
            self.error = error

    async def _evaluate(self, value: Any) -> Any:
        if callable(value):
            run = self._run_in_thread if self._is_step else self._run_in_slot
            value = value() if self._is_async else await run(value)
        # A lambda or a decorator can hide that a function is async.
        while inspect.isawaitable(value):
            self.scope.engine.sequencer.release(self.scope.names.owner)
            self.scope.names.owner = current_owner()
            value = await value
        return value

    async def _run_in_slot(self, function: Callable[[], Any]) -> Any:
        """A step has taken its slot before it began."""
        engine, slots, signal = self.scope.engine, self.scope.threads, Signal()
        with engine.lock:
            slots.request(self, signal.set)
        try:
            while not slots.is_granted(self):
                await signal.wait()
            return await self._run_in_thread(function)
        finally:
            with engine.lock:
                slots.release(self)

    async def _run_in_thread(self, function: Callable[[], Any]) -> Any:
        def call() -> Any:
            with entering(current_scope.get()):
                return function()

        signal, context = Signal(), contextvars.copy_context()
        thread = self._thread = self.scope.names.owner = PooledThread.acquire()
        with contextlib.nullcontext() if self._is_step else self._as_branch(thread, context):
            self.scope.engine.owners.add(thread, self.scope.frame, self._creator.for_job())
            thread.submit(lambda: context.run(call), signal.set)
            try:
                while thread.outcome is None:
                    await self._wait_for_thread(signal)
            finally:
                self.scope.engine.owners.remove(thread)
        value, error = thread.outcome
        if error is not None:
            raise error
        return value

    @contextlib.contextmanager
    def _as_branch(self, thread: PooledThread, context: contextvars.Context) -> Iterator[None]:
        """The thread of a branch is busy whenever it is outside an operation."""
        engine = self.scope.engine
        with engine.lock:
            activity = Activity(engine.lock, self.scope.activity, engine.review)
            engine.sequencer.threads.add(thread)
        context.run(current_scope.set, self.scope._replace(activity=activity, threads=ThreadSlots()))
        try:
            yield
        finally:
            engine.sequencer.threads.discard(thread)
            activity.set(State.ABSENT)

    async def _wait_for_thread(self, signal: Signal) -> None:
        try:
            await signal.wait()
        except asyncio.CancelledError:
            if self.region.is_detached:
                raise
            asyncio.get_running_loop().call_later(_NOTICE_TIME, self._interrupt_thread)

    def _interrupt_thread(self) -> None:
        if self._thread is not None:
            self._thread.interrupt()

    def nudge(self) -> None:
        """Cancels lost code that waits for something other than an operation, such as a socket."""
        region, engine = self.region, self.scope.engine
        with engine.lock:
            if region.has_noticed or region.operations or region.shields:
                return
            if engine.history.expects_progress(self.scope.names.path):
                return
            if self._idle_since is None or self._idle_since[1] != region.starts:
                self._idle_since = (time.monotonic(), region.starts)
            is_simple_step = self._is_step and not region.starts
            if not is_simple_step and time.monotonic() < self._idle_since[0] + _IDLE_TIME:
                return
            is_in_thread = self.scope.names.owner is self._thread
            if is_in_thread and region.starts:
                # It may have cleanup to do, and notices its loss at its next operation.
                return
            region.has_noticed, region.is_detached = True, is_in_thread
        self._task.cancel()


class Group:
    """The jobs of one operation. None of them outlives it, except a thread that was detached."""

    def __init__(self, pending: Pending, jobs: list[Job], on_end: Callable[[Job], None] = lambda _: None) -> None:
        self._pending, self._on_end = pending, on_end
        self._unstarted = jobs[::-1]
        self.running: dict[Job, None] = {}
        self._is_lost = self._is_cancelled = False

    def lose(self) -> None:
        with self._pending.engine.lock:
            self._is_lost = True
            for job in self.running:
                job.region.lose()

    async def run(self, limit: int | None = None, check: Callable[[], float | None] = lambda: None) -> None:
        """Returns when all jobs have ended. `check` is called after each signal, and after the seconds that it returns."""
        for _ in range(min(limit or len(self._unstarted), len(self._unstarted))):
            self._start_next()
        while self.running:
            try:
                await self._supervise(check)
            except asyncio.CancelledError:
                self._is_cancelled = True
                self.lose()
        if self._is_cancelled:
            raise asyncio.CancelledError

    async def _supervise(self, check: Callable[[], float | None]) -> None:
        timeout = None if self._is_lost else check()
        if (self._is_lost or self._pending.scope.is_lost) and not self._pending.engine.is_evicted:
            for job in self.running:
                job.nudge()
            # Cleanup may wait for long, and a timer would keep the function from being suspended.
            timeout = None if all(job.region.has_noticed for job in self.running) else _IDLE_TIME
        await self._pending.signal.wait(timeout)

    def _start_next(self) -> None:
        job = self._unstarted.pop()
        job.region.is_lost = self._is_lost
        self.running[job] = None
        job.start(self._end)

    def _end(self, job: Job) -> None:
        del self.running[job]
        self._on_end(job)
        if self._unstarted:
            job.scope.frame.resumptions += not self._unstarted[-1].is_operation
            self._start_next()
        if self._is_lost or not self.running:
            self._pending.signal.set()

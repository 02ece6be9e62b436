"""Runs a function from its beginning to its end, in a thread or on the application's event loop."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import inspect
import threading
from collections.abc import Awaitable, Sequence
from typing import Any

from . import _tracing
from ._attempt import Attempt
from ._definition import Definition, innermost
from ._durable.interface import Completed, Ending, Entry, Evicted, Restarted, Settings
from ._durable.results import deterministic
from ._durable.run import RunFactory
from ._journal import RemoteJournal
from ._loop import call_soon, submit
from ._task import AsyncTask, Task, current
from ._values import OMIT_UNSET
from .errors import NonRetryableError, TaskCancelled

#: How long a stopped function has to return by itself, and then to unwind, in seconds.
_NOTICE_TIME, _UNWIND_TIME = 2.0, 3.0


class Invocation:
    """Create it on the I/O loop. The function starts at once. A suspended one outlives its claim in the `Cache`."""

    def __init__(
        self,
        definition: Definition[Any, Any],
        attempt: Attempt,
        journal: RemoteJournal,
        entries: Sequence[Entry],
        user_loop: asyncio.AbstractEventLoop,
        create_run: RunFactory,
    ) -> None:
        self.definition, self.attempt, self.journal = definition, attempt, journal
        settings = Settings(
            attempt.unique_id,
            definition.version,
            definition.cleanup_timeout_ms,
            attempt.is_strict,
            is_durable=definition.is_durable,
            after_try=attempt.supersede_output,
            encode_input=definition._encode_input,
            code=getattr(inspect.unwrap(definition.function), "__code__", None),
            function=innermost(definition.function),
            loop=user_loop,
            records_prompts=definition.records_prompts,
        )
        self.run = create_run(journal, entries, settings, attempt.cancellation, attempt.note_waiting)
        self.ending: asyncio.Future[Ending] = asyncio.get_running_loop().create_future()
        self._has_run_before = any(entry["kind"] == "attempt" for entry in entries)
        self._task: asyncio.Future[None] | None = None
        #: The task object that the function has received.
        self._given_task: Task | AsyncTask | None = None
        #: The thread's id while it runs the function. The lock keeps an interruption from arriving later.
        self._thread: int | None = None
        self._lock = threading.Lock()
        if definition._is_async:
            call_soon(user_loop, self._start_task)
        else:
            threading.Thread(target=self._run_thread, name=f"hypha-{definition.name}", daemon=True).start()

    def _input(self) -> Any:
        definition, value = self.definition, self.run.input(self.attempt.assignment["input"])
        if definition._is_workflow and "execution_id" not in self.attempt.assignment:
            raise NonRetryableError(f"{definition.name} is a workflow; start it as an execution instead of posting a task")
        try:
            return deterministic(definition._input, value) if definition.is_durable else definition._input(value)
        except NonRetryableError as error:
            if self._has_run_before:
                raise TypeError(f"{error}; earlier code has accepted this input, so restore its type") from None
            raise

    def _output(self, value: Any) -> Any:
        return self.definition._encode_output(value, OMIT_UNSET in self.attempt.assignment.get("metadata", {}))

    async def _encoded(self, result: Awaitable[Any]) -> Any:
        return self._output(await result)

    def _enter(self, task: Task | AsyncTask) -> Task | AsyncTask:
        """Attributes the calling code to a task."""
        current.set(task)
        _tracing.inherited.set(task.traceparent)
        self._given_task = task
        return task

    def _finish(self, ending: Ending) -> None:
        has_failed = not isinstance(ending, Completed | Restarted)
        settling = self._given_task._end_client(has_failed=has_failed) if self._given_task else None

        def publish() -> None:
            self.ending.set_result(ending)
            self.attempt.changed.set()

        if settling is None:
            call_soon(self.ending.get_loop(), publish)
        else:
            submit(settling).add_done_callback(lambda _: call_soon(self.ending.get_loop(), publish))

    def _start_task(self) -> None:
        self._task = asyncio.ensure_future(self._run_task())

    async def _run_task(self) -> None:
        async def call() -> Any:
            task = self._enter(AsyncTask(self.attempt, self.definition.is_durable))
            return await self._encoded(self.definition._apply(self._input(), task))

        self._finish(await self.run.execute(call))

    def _run_thread(self) -> None:
        def call() -> Any:
            task = self._enter(Task(self.attempt, self.definition.is_durable))
            value = self.definition._apply(self._input(), task)
            # A plain decorator can hide that a function is async.
            return self._encoded(value) if inspect.iscoroutine(value) else self._output(value)

        ending: Ending = Evicted()
        with contextlib.suppress(TaskCancelled):
            try:
                self._thread = threading.get_ident()
                ending = self.run.execute_plain(call)
            finally:
                with self._lock:
                    self._thread = None
        self._finish(ending)

    async def stop(self) -> Ending | None:
        """Evicts the function, and waits until it has unwound. Returns None if it still runs after five seconds."""
        self.attempt.cancelled.set()
        if self._task is not None and not self._task.done():
            self.attempt.has_noticed_cancellation = True
        self.run.evict()
        if not (await asyncio.wait([self.ending], timeout=_NOTICE_TIME))[0]:
            with self._lock:
                if self._thread is not None:
                    self.attempt.has_noticed_cancellation = True
                    # The exception is raised at the next bytecode, so a blocking call has to return first.
                    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._thread), ctypes.py_object(TaskCancelled))
            await asyncio.wait([self.ending], timeout=_UNWIND_TIME)
        return self.ending.result() if self.ending.done() else None

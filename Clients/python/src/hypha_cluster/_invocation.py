"""Runs an agent's function for one attempt, in a thread or on the application's event loop."""

from __future__ import annotations

import asyncio
import ctypes
import inspect
import threading
import traceback
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ._attempt import Attempt
from ._definition import Definition
from ._loop import call_soon
from ._task import AsyncTask, Task, current
from .errors import TaskCancelled

#: How long a cancelled function has to return by itself, and then to unwind, in seconds.
_NOTICE_TIME, _UNWIND_TIME = 2.0, 3.0
_PACKAGE = str(Path(__file__).parent)


@dataclass
class Outcome:
    #: A plain value.
    result: Any = None
    error: BaseException | None = None


class Suspend(BaseException):
    """Returns a workflow's task to the cluster until one of these calls has ended."""

    def __init__(self, until: list[str]) -> None:
        self.until = until


class FinalError(BaseException):
    """Reports another exception as the reason for failing the task without further attempts."""

    def __init__(self, error: BaseException) -> None:
        self.error = error


def format_error(error: BaseException) -> str:
    """The traceback, from the first frame of the application."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith(_PACKAGE):
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, frames)).rstrip()


class Invocation:
    """Create it on the I/O loop. The function starts at once."""

    def __init__(self, definition: Definition[Any, Any], attempt: Attempt, user_loop: asyncio.AbstractEventLoop) -> None:
        self._definition, self._attempt, self._user_loop = definition, attempt, user_loop
        self.outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self._task: asyncio.Future[None] | None = None
        #: The thread's id while it runs the function. The lock keeps an interruption from arriving later.
        self._thread: int | None = None
        self._lock = threading.Lock()
        if definition._is_async:
            call_soon(user_loop, self._start_task)
        else:
            threading.Thread(target=self._run_thread, name=f"hypha-{definition.name}", daemon=True).start()

    def _finish(self, outcome: Outcome) -> None:
        call_soon(self.outcome.get_loop(), lambda: self.outcome.set_result(outcome))

    def _result(self, value: Any) -> Outcome:
        return Outcome(self._definition._encode_output(value))

    def _start_task(self) -> None:
        self._task = asyncio.ensure_future(self._run_task())

    async def _run_task(self) -> None:
        try:
            if self._attempt.cancelled.is_set():
                raise asyncio.CancelledError
            current.set(task := AsyncTask(self._attempt))
            outcome = self._result(await self._definition._invoke(self._attempt.assignment["input"], task))
        except BaseException as error:
            outcome = Outcome(error=error)
        self._finish(outcome)

    def _run_thread(self) -> None:
        try:
            try:
                self._thread = threading.get_ident()
                current.set(task := Task(self._attempt))
                value = self._definition._invoke(self._attempt.assignment["input"], task)
                # A plain decorator can hide that a function is async.
                outcome = self._result(asyncio.run(value) if inspect.iscoroutine(value) else value)
            finally:
                with self._lock:
                    self._thread = None
        except BaseException as error:
            outcome = Outcome(error=error)
        self._finish(outcome)

    async def cancel(self) -> Outcome | None:
        """Stops the function and returns its outcome; None if it still runs after five seconds."""
        self._attempt.cancelled.set()
        call_soon(self._user_loop, self._cancel_task)
        if not (await asyncio.wait([self.outcome], timeout=_NOTICE_TIME))[0]:
            with self._lock:
                if self._thread is not None:
                    self._attempt.has_noticed_cancellation = True
                    # The exception is raised at the next bytecode, so a blocking call has to return first.
                    ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._thread), ctypes.py_object(TaskCancelled))
            await asyncio.wait([self.outcome], timeout=_UNWIND_TIME)
        return self.outcome.result() if self.outcome.done() else None

    def _cancel_task(self) -> None:
        # A task that is cancelled before its first step would never report its outcome.
        if self._task is not None and not self._task.done():
            self._attempt.has_noticed_cancellation = True
            self._user_loop.call_soon(self._task.cancel)

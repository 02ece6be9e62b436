"""One run of a function, from its beginning until it ends or is evicted. It may span several claims."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import shlex
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from .._values import present
from ..errors import BlobError, Cancelled, NonRetryableError, OperationFailed, ReplayDiverged, TaskCancelled
from .cancellation import TaskBody
from .control import Restart
from .engine import Engine
from .failures import describe, is_failure, members, origin_of
from .interface import Bug, Cancellation, Completed, Ending, Entry, Evicted, Failed, Hooks, Journal, Restarted, Settings
from .loops import watch_loop
from .scope import Frame, Names, Scope, current_scope, entering
from .signals import current_owner, drive
from .threads import ThreadSlots
from .writer import Write

#: The most operations that a `fail` request may name.
_MAX_RETRIED = 1000
#: How often an ending run checks whether the function's tasks have unwound, in seconds.
_UNWIND_POLL = 0.005
_FINAL = (OperationFailed, NonRetryableError, BlobError, Cancelled)


class Run:
    """Create it on the event loop of the journal, which also calls `on_waiting`. Any thread may use its methods.

    It writes nothing until the function uses an operation.
    """

    _is_concluding = False

    def __init__(
        self,
        journal: Journal,
        entries: Sequence[Entry],
        settings: Settings,
        cancellation: Cancellation | None = None,
        on_waiting: Callable[[bool], None] = lambda _: None,
        hooks: Hooks | None = None,
    ) -> None:
        self._engine = engine = Engine(journal, entries, settings, on_waiting, hooks)
        engine.cancellation = cancellation
        frame = Frame(engine.history, None, None, engine.region, engine.signal)
        self._scope = Scope(engine, Names("", None, False), frame, engine.activity, {}, (engine.region,), ThreadSlots())
        engine.writer.take_marker = self._fired_timers

    def _fired_timers(self) -> Entry | None:
        """A timeout that has interrupted operations may yet fail the function, and must not fire again in a retry."""
        frame = self._scope.frame
        may_be_retried = frame.interrupted and not frame.has_cleaned_up_interruption
        return None if may_be_retried or self._is_concluding else self._engine.timers.take_marker()

    def input(self, task_input: Any) -> Any:
        """The input of the latest restart, or else that of the task."""
        return task_input if (restart := self._engine.history.restart) is None else restart.get("input")

    @property
    def has_operations(self) -> bool:
        return self._scope.frame.has_operations

    @property
    def is_waiting(self) -> bool:
        return self._engine.is_waiting

    @property
    def waits_long(self) -> bool:
        """Whether nothing is likely to happen soon, so that the function should be suspended at once."""
        with self._engine.lock:
            return not self._engine.is_concurrent and not any(it.is_brief for it in self._engine.region.operations)

    @property
    def is_paused(self) -> bool:
        """Whether a call waits for the end of an operator's pause."""
        return self._engine.writer.is_paused

    def notify(self) -> None:
        """Collects the outcomes that are ready."""
        with self._engine.lock:
            self._engine.collect()

    def cancel(self, cancellation: Cancellation) -> None:
        with self._engine.lock:
            self._engine.cancel(cancellation)

    def suspend(self) -> bool:
        """Returns whether the claim may be released. If so, nothing is written and no step begins until `resume`."""
        with self._engine.lock:
            if not self.is_waiting or self._engine.writer.is_busy or self._has_timer() or self._has_running_code():
                return False
            if not self._engine.is_replayable:
                return False
            self._engine.writer.flush()
            if not self._engine.writer.is_busy:
                self._engine.writer.suspend()
            return self._engine.writer.is_suspended

    def _has_running_code(self) -> bool:
        return self._engine.owners.needs_worker()

    def _has_timer(self) -> bool:
        """The cluster would not wake the function for `asyncio.sleep` or `asyncio.timeout`. asyncio has no API for this."""
        for loop in {task.get_loop() for task in self._engine.tasks}:
            for timer in list(getattr(loop, "_scheduled", ())):
                scope = (
                    None
                    if timer.cancelled() or timer in self._engine.framework_timers
                    else timer._context.get(current_scope)
                )
                if scope is not None and scope.engine is self._engine and not scope.frame.is_over:
                    return True
        return False

    def resume(self, cancellation: Cancellation | None = None) -> None:
        """Continues under a new claim. No other attempt may have written to the journal."""
        engine = self._engine
        with engine.lock:
            engine.writer.is_suspended, engine.is_resuming = False, True
            engine.cancel(cancellation)
            engine.writer.retry_held()
            engine.writer.collect()
            engine.review()

    def evict(self) -> None:
        """Makes the function unwind. From now on, no operation has an effect."""
        self._engine.evict(Evicted())

    def drain(self) -> None:
        """Evicts the function as soon as its running steps are recorded."""
        self._engine.halt(Evicted())

    async def execute(self, function: Callable[[], Awaitable[Any]]) -> Ending:
        """Runs an async function in the current task, and returns when all its code has unwound."""
        value, error = None, None
        try:
            with entering(self._scope):
                value = await TaskBody(self._in_task(function))
        except GeneratorExit:
            raise
        except BaseException as raised:
            error = raised
        return await self._finish(value, error)

    def execute_plain(self, function: Callable[[], Any]) -> Ending:
        """Like `execute`, for a plain function in the current thread."""
        value, error = None, None
        try:
            with entering(self._scope):
                self._begin()
                returned = function()
                # A plain decorator can hide that a function is async.
                value = asyncio.run(TaskBody(self._in_task(lambda: returned))) if inspect.isawaitable(returned) else returned
        except BaseException as raised:
            error = raised
        return drive(self._finish(value, error))

    def _begin(self) -> None:
        self._engine.owners.remove(self._scope.names.owner)
        self._scope.names.owner = current_owner()
        self._engine.owners.add(current_owner(), self._scope.frame)
        if self._engine.is_evicted:
            raise TaskCancelled

    async def _in_task(self, function: Callable[[], Awaitable[Any]]) -> Any:
        task = asyncio.current_task()
        assert task is not None
        watch_loop()
        with self._engine.lock:
            self._engine.tasks.add(task)
        try:
            self._begin()
            with entering(self._scope):
                return await function()
        finally:
            with self._engine.lock:
                self._engine.tasks.discard(task)
            await self._scope.await_generators()

    async def _finish(self, value: Any, error: BaseException | None) -> Ending:
        engine = self._engine
        try:
            if engine.ending is None:
                engine.halt(await self._conclude(value, error))
            elif error is None and not self.has_operations and engine.ending == Evicted() and not engine.history.records:
                return Completed(value)
        except ReplayDiverged:
            pass
        except (asyncio.CancelledError, TaskCancelled):
            self.evict()
        # Otherwise the garbage collector would run the remaining `finally` blocks, inside another run.
        while not self._has_unwound():
            with contextlib.suppress(asyncio.CancelledError, TaskCancelled):
                await engine.signal.wait(_UNWIND_POLL if engine.is_evicted else None)
        assert engine.ending is not None
        return engine.ending

    def _has_unwound(self) -> bool:
        engine = self._engine
        with engine.lock:
            has_tasks = any(not task.done() and task.get_loop().is_running() for task in engine.tasks)
            return engine.is_evicted and not engine.region.operations and not has_tasks

    async def _conclude(self, value: Any, error: BaseException | None) -> Ending:
        engine, scope, self._is_concluding = self._engine, self._scope, True
        # These exceptions may come from using an operation as its value.
        if error is None or type(error) in (Restart, TypeError, AttributeError, NonRetryableError):
            await scope.require_awaited()
        is_bug = error is not None and not all(isinstance(it, (*_FINAL, Restart)) or is_failure(it) for it in members(error))
        if error is not None and is_bug and await self._forget_reactions(error):
            await self._keep_late_results(error)
            return Bug(error, self._describe_bug(error))
        await scope.wind_down(error)
        engine.require_reached("", "has returned" if error is None else f"has ended with {type(error).__name__}")
        if error is None or isinstance(error, Restart):
            engine.require_same_keys()
        if error is None:
            if engine.has_requested_restart:
                engine.stop("the function has caught the exception of restart(); catch Exception instead of BaseException")
            return Completed(value)
        first = members(error)[0]
        if isinstance(first, Restart):
            return await self._restart(first.input)
        code = first.code if isinstance(first, Cancelled) else "bug" if is_bug else self._failure_code(first)
        await self._keep_late_results(error)
        retried = scope.frame.retried_operations(error)
        operations = retried or scope.frame.forced_operations(error)
        if not operations and isinstance(first, NonRetryableError):
            operations = self._caught_failures()
        operations += [name for name in scope.frame.interrupted if name in engine.history.records]
        described = describe(error if is_bug else first, code)
        return Failed(error, described, operations[:_MAX_RETRIED], retried is None)

    def _caught_failures(self) -> list[str]:
        """The operations to retry for the failures that the function has caught since its last effect."""
        return self._scope.frame.caught_operations(self._engine.owners.trail().known_failures())

    def _describe_bug(self, error: BaseException) -> dict[str, Any]:
        described = describe(error, "bug")
        if caught := self._caught_failures():
            described["message"] += (
                f" (after the failure of {caught[0]}, which a replay repeats; to run that again, raise NonRetryableError "
                f"here and retry, or use `hypha execution fork ID --from {shlex.quote(caught[0])}`)"
            )
        return described

    def _failure_code(self, error: BaseException) -> str:
        """An uncaught operation passes on its code, unless the node would take that for a statement about this function."""
        code = origin.error.get("code") if (origin := origin_of(error)) else None
        # After a cancellation, `deadline` would confirm that the cleanup has succeeded.
        is_passed_on = code in ("timeout", "limit", "deleted") or (code == "deadline" and self._engine.cancellation is None)
        return str(code) if is_passed_on else "failed"

    async def _keep_late_results(self, error: BaseException) -> None:
        frame = self._scope.frame
        may_continue = self._engine.cancellation is None and frame.retried_operations(error) is not None
        if may_continue and frame.cancelled_steps.keys() & frame.interrupted.keys():
            await self._scope.reset_interrupted()

    async def _forget_reactions(self, bug: BaseException) -> bool:
        """Removes steps such as `now` that have followed a bug, so that corrected code fits. False if there are others."""
        if (names := self._scope.frame.effectless_reactions(bug)) is None:
            return False
        records = list(filter(None, map(self._engine.history.records.get, names)))
        # A sleep would end the pause in each try, so two faulty versions could take turns forever.
        if any(it.entry["kind"] != "step" for it in records):
            return False
        for record in records:
            await self._commit({"name": record.name, "kind": "step", "status": "reset"})
        return True

    async def _commit(self, entry: Entry | None) -> Write:
        engine = self._engine
        with engine.lock:
            write = engine.writer.append(entry, engine.signal)
        while engine.ending is None and (not write.is_done or engine.writer.is_busy):
            await engine.signal.wait()
        return write

    async def _restart(self, input: Any) -> Ending:
        """The entry needs a commit to itself."""
        await self._commit(None)
        write = await self._commit(present(name="restart", kind="restart", status="completed", input=input))
        if write.refusal is not None:
            return Failed(write.refusal, describe(write.refusal, "limit"))
        return Restarted([self._engine.history.restart or {}])


#: Creates the runs of a worker. Tests replace it.
RunFactory = Callable[[Journal, Sequence[Entry], Settings, Cancellation | None, Callable[[bool], None]], Run]

"""`step`, which runs a function in this process and records its outcome, and the steps that the package provides."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import datetime, timezone
from random import SystemRandom
from typing import Any, ParamSpec, TypeVar, overload
from uuid import UUID, uuid4

from typing_extensions import TypedDict, TypeVarTuple, Unpack

from .._definition import Target
from .._values import Duration, milliseconds, present, seconds, truncate
from ..errors import NonRetryableError, RetryAfter, StepFailed
from . import failures, functions, results
from .activity import State
from .arguments import Invocation, digest
from .cancellation import is_acquiring, is_interruption
from .engine import Region
from .history import Record
from .interface import Bug, Entry, Failed
from .jobs import Group, Job
from .keys import KeyUse, key_of
from .operation import Operation
from .pending import Pending, Request
from .retry import Retry
from .scope import Frame, Key, Names, Scope, current_scope, entering, require_scope
from .signals import on_loop, running_loop
from .threads import ThreadSlots
from .watch import Sliced, Watch, advice, is_awaitable

P = ParamSpec("P")
T = TypeVar("T")
Ts = TypeVarTuple("Ts")

ONE_TRY = Retry(1)
#: The most bytes of names that the record of a failed step lists for Retry. Its metadata has at most 4 KiB.
_MAX_CAUSE_BYTES = 1500


class _Timeout(TimeoutError):
    pass


@functools.lru_cache(maxsize=1)
def _whole_second(unix_time: int) -> str:
    return datetime.fromtimestamp(unix_time, timezone.utc).isoformat()[:-6]


def timestamp(unix_time: float) -> str:
    second, millisecond = divmod(int(unix_time * 1000), 1000)
    return f"{_whole_second(second)}.{millisecond:03}Z"


class Step:
    def __init__(self, pending: Pending, invocation: Invocation, retry: Retry | None, timeout: Duration | None) -> None:
        self._pending, self._engine, self._invocation = pending, pending.engine, invocation
        self._retry, self._timeout = retry, timeout
        self._key_use = KeyUse(pending, invocation)
        #: Those of the latest try.
        self._job: Job | None = None
        self._entry: Entry | None = None
        #: A result that has no stored form, which only this run can receive.
        self._unstored: tuple[Any] | None = None
        self._needs_thread = not invocation.is_async and (timeout is not None or running_loop() is not None)

    async def run(self) -> Any:
        pending = self._pending
        if problem := self._invocation.stale_variable(self._engine.changes):
            self._engine.stop(f"{pending.name} {problem}", pending.name)
        try:
            return await self._run_tries()
        except asyncio.CancelledError:
            self._refuse_abandoned_change()
            if self._entry is None and (record := pending.record) is not None and record.status == "completed":
                self._entry = pending.entry("completed", record.metadata, value=record.entry.get("value"))
            if self._entry is not None or (self._job is not None and (self._job.detached or not self._job.error)):
                for frame in pending.scope.frame.outwards():
                    frame.cancelled_steps[pending.name] = self
            raise

    def _refuse_abandoned_change(self) -> None:
        """The abandonment records the change, so that a replay stops too. Cleanup after a cancellation takes precedence."""
        pending, engine = self._pending, self._engine
        metadata = (pending.record.metadata if pending.record else {}) | (self._entry or {}).get("metadata", {})
        change = (metadata | pending.decision).get("changed")
        if change and engine.ending is None and engine.cancellation is None and not self._invocation.is_private(change):
            pending.decision["changed"] = change
            pending.abandon()
            engine.writer.flush()
            self._refuse_change(change)

    def is_running(self) -> bool:
        return self._job is not None and self._job.detached is not None and self._job.detached.outcome is None

    def late_result(self) -> Entry | None:
        if self._entry is None and (job := self._job) is not None:
            value, error = (job.detached and job.detached.outcome) or (job.value, job.error)
            return None if error is not None or is_awaitable(value) else self._success(value)
        return self._entry if self._entry is not None and self._entry["status"] == "completed" else None

    async def _run_tries(self) -> Any:
        pending = self._pending
        record = await pending.find()
        if record is not None and "unstored" in record.metadata:
            self._repeat_unstored(record)
            record = None
        while record is None or record.status == "open":
            if record is not None:
                pending.has_used_key |= record.metadata.get("used_key", False)
                await self._back_off(record)
            async with self._thread_slot() if self._needs_thread else contextlib.nullcontext():
                if not await self._begin():
                    break
                self._job = self._entry = None
                entry = self._entry = await self._try(1 if record is None else record.metadata["tries"] + 1)
            await self._end(entry)
            record = pending.record
        return await self._deliver()

    def _repeat_unstored(self, record: Record) -> None:
        if not self._engine.history.is_accepting:
            advice = "To run the step again with the same idempotency key, resume or retry with --accept"
            self._engine.stop(f"{record.metadata['unstored']}. {advice}", record.name, "mismatch")
        self._engine.repeat(record)

    @contextlib.asynccontextmanager
    async def _thread_slot(self) -> AsyncIterator[None]:
        pending, slots = self._pending, self._pending.scope.threads
        with self._engine.lock:
            slots.request(self, pending.wake)
        try:
            await pending.idle_until(
                lambda: slots.is_granted(self) or pending.is_cancelled or pending.scope.is_lost, State.ABSENT
            )
            yield
        finally:
            with self._engine.lock:
                slots.release(self)

    async def _deliver(self) -> Any:
        """Raises a cancellation that has arrived while the step was running, so that the handlers around the step see it."""
        pending = self._pending
        record = await pending.deliver()
        if not pending.is_cancelled or record.metadata.get("cancelled") != self._task_digest():
            return await self._result(record)
        with contextlib.suppress(StepFailed):
            await self._result(record)
        raise pending.cancelled()

    def _task_digest(self) -> str:
        """A fork copies records, but not their cancellation."""
        return digest(self._engine.settings.id)

    def _has_acquired(self, entry: Entry) -> bool:
        """Then it returns despite a cancellation, because the block that releases its resource has yet to begin."""
        return entry["status"] == "completed" and not self._pending.request.is_managed and is_acquiring()

    async def _end(self, entry: Entry) -> None:
        if self._pending.is_cancelled and entry["status"] != "open" and not self._has_acquired(entry):
            entry["metadata"] = entry.get("metadata", {}) | {"cancelled": self._task_digest()}
        if (hooks := self._engine.hooks) is not None:
            hooks.before_record(self._pending.name)
        await self._record(entry)
        if hooks is not None and entry["status"] != "open":
            hooks.after_step(self._pending.name)

    def _seal(self, entry: Entry) -> None:
        """Lets a subclass complete an outcome at the moment when that takes its place in the journal."""

    async def _record(self, entry: Entry) -> None:
        pending = self._pending
        if entry["status"] != "completed":
            await pending.write(entry, self._seal)
        elif (refusal := await pending.try_write(entry, self._seal)) is not None:
            pending.request.input = None
            error = {"code": "limit", "message": truncate(self._lost_result(refusal), 1000)}
            if await pending.try_write(pending.entry("failed", {"has_run": True}, error=error)):
                await self._halt(error)

    def _lost_result(self, cause: Exception) -> str:
        return f"{self._pending.name} has run, but its result cannot be stored: {cause}"

    async def _halt(self, error: dict[str, Any]) -> None:
        """The step has had its effect, so the function must not handle the error as a failure of that."""
        name = self._pending.name
        self._engine.halt(Failed(NonRetryableError(error["message"]), error | {"step": name}, [name]))
        await self._pending.require_running()

    async def _begin(self) -> bool:
        """Records a refusal and returns false if the journal might have no room for the result."""
        pending = self._pending
        # A step with recorded operations inside it is entered even after a cancellation, because it may have cleanup to do.
        has_begun = pending.name in self._engine.history.parents
        if not has_begun:
            await pending.admit()
        if not self._engine.settings.runs_steps:
            await pending.idle_until(lambda: pending.scope.is_lost)
            pending.interrupt()
        await pending.confirm_claim()
        if not has_begun:
            await pending.require_wanted()
            if self._engine.writer.is_nearly_full and not pending.must_finish:
                await pending.refuse("the journal is full, so the step has not run; restart the function, or split its work")
                return False
        if self._engine.hooks is not None:
            self._engine.hooks.before_step(pending.name)
        await self._announce()
        return True

    async def _announce(self) -> None:
        pending = self._pending
        if self._key_use.is_expected() and self._engine.ending is None:
            # After a refusal, reading the key tries again and fails the step.
            await pending.try_write(self._key_use.entry())
        await pending.require_running()

    async def _back_off(self, record: Record) -> None:
        """The delay is a recorded sleep, so it survives a crash and needs no worker."""
        if not (delay_ms := record.metadata["delay_ms"]):
            return
        scope = self._pending.scope._replace(activity=self._pending.activity)
        pause = Pending(f"{record.name}.retry{record.metadata['pause']}", Request("sleep", "a retry"), scope)
        try:
            if (await pause.perform_wait({"optional": True}, timeout_ms=delay_ms)).status == "cancelled":
                raise pause.cancelled()
        except asyncio.CancelledError:
            pause.abandon()
            raise
        finally:
            pause.close()

    async def _try(self, number: int) -> Entry:
        pending, outer = self._pending, self._pending.scope
        frame = Frame(self._engine.history, (pending.name, number), outer.frame, Region(), pending.signal)
        frame.on_key_use = self._key_use.record
        names = Names(f"{pending.name}/", outer.names, pending.is_foreign)
        regions = (*outer.regions, frame.region)
        threads = ThreadSlots() if self._needs_thread else outer.threads
        scope = Scope(
            self._engine, names, frame, pending.activity, {}, regions, threads, outer.shielded_regions, outer.is_cleanup
        )
        pending.activity.on_change = self._activity_changed
        started_at = timestamp(self._engine.settings.clock())
        engine, history = self._engine, self._engine.history
        watch = Watch(self._invocation, outer)
        if problem := self._invocation.formless_argument():
            engine.stop(f"{pending.name} {problem}", pending.name)
        is_known = pending.name in history.reset or pending.name in history.parents
        may_repeat = history.inherited > 0 and (is_known or not engine.has_tried_step)
        try:
            try:
                value = await self._run_frame(scope, watch)
            finally:
                outer.frame.resumptions += not self._invocation.is_compared
                for attribute in self._invocation.volatile_attributes(engine.changes):
                    pending.request.captured.pop(attribute, None)
        except asyncio.CancelledError:
            pending.decision |= present(changed=self._change(watch, "abandoned"))
            raise
        except Exception as error:
            entry = await self._failure(error, scope, number)
        else:
            entry = self._success(value)
        if change := self._change(watch, entry["status"]):
            entry["metadata"] = entry.get("metadata", {}) | {"changed": change}
        engine.has_tried_step = True
        engine.settings.after_try(pending.name, number, may_repeat)
        if frame.has_operations and isinstance(self._engine.ending, Bug):
            # The step may have caught a mismatch.
            await pending.require_running()
        return entry | {"started_at": started_at}

    def _change(self, watch: Watch, status: str) -> str | None:
        """The change to record, which may be that of an earlier try. A failed try may count itself."""
        if (record := self._pending.record) is not None and "changed" in record.metadata:
            return str(record.metadata["changed"])
        if not (found := watch.changes()):
            return None
        is_private = self._invocation.is_private
        changes = (it for it in found if status == "completed" or not is_private(it))
        return min(changes, key=is_private, default=None)

    def _activity_changed(self) -> None:
        self._pending.signal.set()
        if self._engine.ending is not None:
            self._engine.review()

    async def _run_frame(self, scope: Scope, watch: Watch) -> Any:
        error = None
        try:
            value = await self._run_body(scope, watch)
            await scope.require_awaited()
            return value
        except BaseException as raised:
            error = raised
            raise
        finally:
            if not isinstance(error, GeneratorExit):
                await scope.wind_down(error)
            scope.frame.is_over = True

    async def _run_body(self, scope: Scope, watch: Watch) -> Any:
        """The body runs in its caller's task or thread, unless it would block a loop or may have to be given up."""
        invocation = self._invocation
        has_loop = running_loop() is not None
        # A step at the top has two regions: the function's and its own.
        is_exposed = len(scope.regions) > 2 and (has_loop or any(region.is_racing for region in scope.exposed_regions))
        if self._timeout is not None or is_exposed or invocation.is_async != has_loop:
            return await on_loop(self._run_job(Job(scope, watch.call, invocation.is_async)))
        with entering(scope):
            # A replay would not set the context variables that the body sets.
            context = contextvars.copy_context()
            value = context.run(watch.call)
            while has_loop and is_awaitable(value):
                value = await Sliced(context.run, value)
        return await on_loop(self._run_job(Job(scope, value, True))) if is_awaitable(value) else value

    async def _run_job(self, job: Job) -> Any:
        group, activity = Group(self._pending, [job]), self._pending.activity
        self._job, began = job, activity.busy_seconds

        def check_timeout() -> float | None:
            if self._timeout is None or activity.state is State.WAITING:
                return None
            if (remaining := began + seconds(self._timeout) - activity.busy_seconds) <= 0:
                group.lose()
            return remaining

        await group.run(check=check_timeout)
        if is_interruption(job.error):
            await self._pending.require_running()
            if self._pending.scope.is_lost:
                self._pending.interrupt()
            if self._timeout is not None and job.region.is_lost:
                if job.detached is not None:
                    job.detached.interrupt()
                raise _Timeout(f"the step has not ended within {seconds(self._timeout):g} seconds")
        if job.error is not None:
            raise job.error
        return job.value

    def _success(self, value: Any) -> Entry:
        try:
            plain, metadata = results.encode(value, self._invocation.returns)
        except Exception as error:
            problem = f"{self._lost_result(error)}. Return plain data, or call register_codec for its class"
            self._engine.note_unstored(problem)
            self._unstored, plain, metadata = (value,), None, {"unstored": truncate(problem, 1000)}
        return self._pending.entry("completed", metadata, value=plain)

    def _policy(self, error: Exception) -> Retry:
        return self._retry or (Retry() if isinstance(error, RetryAfter) else ONE_TRY)

    async def _failure(self, error: Exception, scope: Scope, number: int) -> Entry:
        frame, policy = scope.frame, self._policy(error)
        cleaned_up, code = frame.has_cleaned_up(error), "failed"
        if isinstance(error, _Timeout):
            error, code = TimeoutError(*error.args), "timeout"
        described = failures.describe(error, code)
        has_ended = frame.retried_operations(error) is None or await scope.reset_interrupted()
        # Another try would replay a failed operation inside the step, or skip the operations that cleanup has undone.
        is_final = isinstance(error, NonRetryableError) or failures.failed_operation(error) is not None
        has_tries = number < policy.attempts and not cleaned_up and not is_final
        if has_tries and not (has_ended and await scope.outlast(self.is_running)):
            described["message"] += "; it is not tried again, because its thread is still blocked. Give that call a timeout"
        elif has_tries:
            delay_ms = milliseconds(max(0, seconds(error.delay)) if isinstance(error, RetryAfter) else policy._delay(number))
            # Retry begins to count the tries again, so their numbers cannot name the pauses.
            progress = {"tries": number, "delay_ms": delay_ms, "pause": self._engine.history.length}
            return self._pending.entry("open", progress, error=described)
        retried = frame.retried_operations(error)
        causes = retried or frame.forced_operations(error)
        while sum(len(name.encode()) + 3 for name in causes) > _MAX_CAUSE_BYTES:
            # No replay enters this step before a retry, so the operations that do not fit can be removed now.
            with self._engine.lock:
                if (record := self._engine.history.records.get(causes.pop())) is not None and retried is not None:
                    self._engine.writer.defer({"name": record.name, "kind": record.entry["kind"], "status": "reset"})
        metadata = present(tries=number, causes=causes or None, cleaned_up=retried is None or None)
        return self._pending.entry("failed", metadata | failures.blueprint(error), error=described)

    def _refuse_change(self, change: str | None) -> None:
        if not change or self._invocation.keep_private(change, self._engine.changes):
            return
        if self._pending.request.arguments and not self._pending.is_accepted():
            problem = f"{self._pending.name} has changed {change}, which a replay would not do"
            self._engine.stop(f"{problem}; {advice(change)}", self._pending.name)

    async def _result(self, record: Record) -> Any:
        pending = self._pending
        if record.status == "cancelled":
            raise pending.cancelled()
        if record.status == "failed":
            if (error := record.entry["error"])["code"] == "bug" or record.metadata.get("has_run"):
                await self._halt(error)
            self._refuse_change(record.metadata.get("changed"))
            raise failures.step_failure(record.name, error, record.metadata)
        self._refuse_change(record.metadata.get("changed"))
        if self._unstored is not None:
            return self._unstored[0]
        # Only another try of a step around it would read the value again.
        plain = record.entry.get("value") if pending.scope.frame.step else record.entry.pop("value", None)
        if results.is_decoded(plain, record.metadata, self._invocation.returns):
            return plain
        returns, classes = self._invocation.returns, self._invocation.given_classes()
        decode = functools.partial(results.decode, metadata=record.metadata, annotation=returns, declared=classes)
        return pending.convert(record, decode, plain)


class _Options(TypedDict, total=False):
    name: str | None
    key: Key | None
    compare: bool
    retry: Retry | None
    timeout: Duration | None
    store_arguments: bool


@overload
def step(function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs) -> Operation[T]: ...
@overload
def step(
    function: Callable[[Unpack[Ts]], Awaitable[T]], /, *args: Unpack[Ts], **options: Unpack[_Options]
) -> Operation[T]: ...
@overload
def step(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Operation[T]: ...
@overload
def step(function: Callable[[Unpack[Ts]], T], /, *args: Unpack[Ts], **options: Unpack[_Options]) -> Operation[T]: ...
def step(function: Any, /, *args: Any, **kwargs: Any) -> Operation[Any]:  # type: ignore[misc]
    """Runs a plain or async function in this process, and records its result. A replay returns that without running it.

    The result is converted to the function's return type. Raises `StepFailed`. A step whose outcome was not recorded may
    run twice, so pass `idempotency_key()` to the services that it changes. Other keyword arguments go to the function.

    Args:
        name: By default that of the function. A lambda needs one.
        key: Tells the step from others of its name. It is needed in a task or thread of your own.
        compare: False lets a replay have other arguments than the recorded ones.
        retry: By default there is one try, or `Retry()` if the function raises `RetryAfter`.
        timeout: The limit of one try, not counting its waits. A plain function stops when its blocking call returns.
        store_arguments: Stores the whole arguments for people to read, instead of a short preview. Both hide secrets.
    """
    if isinstance(function, Target):
        raise TypeError(f"{function.name} runs at a worker of its own; use call({function.name}, …)")
    options = {option: kwargs.pop(option) for option in _Options.__annotations__ if option in kwargs} if kwargs else {}
    root = None if (scope := current_scope.get(None)) is None else scope.engine.settings.code
    invocation = Invocation(function, args, kwargs, options, sys._getframe(1), root)
    name, retry = options.get("name") or invocation.name, options.get("retry")
    if name is None:
        require_scope("step()").engine.stop("a step needs name= if its function has no name, like a lambda")
    if retry is not None and not isinstance(retry, Retry):
        raise TypeError(f"retry: expected a policy such as Retry(attempts=3), found {retry!r}")
    arguments, preview, captured = invocation.summary(name)
    request = Request("step", f"step({name})", arguments, preview, captured, invocation.stored_arguments())
    request.function = None if options.get("name") else functions.full_name(function)
    if function in (_now, _uuid, _random):
        request.has_effect, request.annotations = False, {"no_effect": True}
    return Operation(request, name, options.get("key"), lambda it: Step(it, invocation, retry, options.get("timeout")).run())


def idempotency_key() -> str:
    """Identifies the running step. It is the same in every try and attempt, after a retry, and across a partition.

    It returns once the step's arguments are recorded, so that a replay cannot use the key with other ones.
    """
    scope = require_scope("idempotency_key()")
    if scope.frame.step is None:
        raise RuntimeError("idempotency_key() identifies a step; call it inside the step's function")
    scope.frame.on_key_use(scope.frame)
    return key_of(scope.engine, scope.frame.step[0])


def _now() -> datetime:
    return datetime.fromtimestamp(require_scope("now()").engine.settings.clock(), timezone.utc)


def _uuid() -> UUID:
    return uuid4()


def _random() -> float:
    return SystemRandom().random()


def now(*, name: str = "now", key: Key | None = None) -> Operation[datetime]:
    """Returns the time in UTC. A replay receives the same value."""
    return step(_now, name=name, key=key)


def uuid(*, name: str = "uuid", key: Key | None = None) -> Operation[UUID]:
    """Returns a random UUID. A replay receives the same value."""
    return step(_uuid, name=name, key=key)


def random(*, name: str = "random", key: Key | None = None) -> Operation[float]:
    """Returns a random number from 0 up to but not including 1. A replay receives the same value."""
    return step(_random, name=name, key=key)

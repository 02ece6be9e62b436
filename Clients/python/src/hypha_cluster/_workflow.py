"""Workflows as code: the decorator, the operations that a workflow can await, and the loop that runs one."""

from __future__ import annotations

import asyncio
import functools
import inspect
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, Protocol, TypeVar, overload

from ._attempt import Attempt
from ._definition import Definition, Target
from ._invocation import FinalError, Suspend
from ._loading import Loader
from ._loop import submit
from ._packing import PackedBody
from ._replay import Branch, Call, Fork, Record, Replay, operation
from ._task import AsyncTask
from ._transport import RESPONSE_TIMEOUT
from ._values import Duration, present, time_limit_ms, to_stable_plain
from .errors import APIError, BlobError, CallFailed, Conflict, NonRetryableError
from .models import Event

In = TypeVar("In")
Out = TypeVar("Out")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
#: A coroutine that only a workflow can await.
Operation = Coroutine[object, None, Out]

#: A workflow is suspended when no call has ended for this long.
_LINGER_MS = 2_000
#: The time limit of one run of the function. A busy workflow is suspended after half of it.
_RUN_TIMEOUT_MS = 3_600_000
#: The limits of one request.
_MAX_BATCH_CALLS, _MAX_BATCH_BYTES = 100, 256 << 10


class Workflow(Definition[In, Out]):
    """An async function whose progress survives crashes. Create it with `@workflow`.

    The cluster stores it as a workflow with one step, which is done by an agent of the same name.
    """

    def __init__(
        self, function: Callable[..., Any], name: str | None = None, concurrency: int = 100, strict: bool = False
    ) -> None:
        super().__init__("workflow", function, name, concurrency)
        if not self._is_async:
            raise TypeError(f"the workflow {self.name} must be an async function")
        if self._task_parameter is not None:
            raise TypeError(f"the workflow {self.name} receives only its input")
        self._is_strict = strict

    def _stored_workflow(self) -> dict[str, Any]:
        # An exception of the function is final, so further attempts follow only from failures of the cluster.
        retry = {"attempts": 20, "first_ms": 1_000, "most_ms": 60_000}
        step = {"id": "run", "agent_id": self.name, "input": "{{input}}", "timeout_ms": _RUN_TIMEOUT_MS, "retry": retry}
        return {"steps": [step | {"strict": self._is_strict}]}

    def _input(self, value: Any) -> In:
        try:
            return super()._input(value)
        except NonRetryableError:
            # A schedule adds this field to an object, and replaces null with it.
            if not isinstance(value, dict) or "scheduled_at" not in value:
                raise
            return super()._input({key: it for key, it in value.items() if key != "scheduled_at"} or None)

    async def _invoke(self, value: Any, task: AsyncTask) -> Any:
        if task.execution_id is None:
            raise NonRetryableError(f"{self.name} is a workflow; start it as an execution instead of posting a task")
        attempt, input = task._attempt, _deterministic(self._input, value)
        try:
            stored = attempt.transport.stored_items(f"{attempt.path}/calls", limit=10_000)
            records = [await _load(record, attempt) async for record in stored]
            replay = Replay(self._apply(input, None), records, task.last_checkpoint or [], self._is_strict)
            try:
                await _drive(replay, task)
            finally:
                attempt.is_muted = True
                replay.close()
                attempt.is_muted = False
        except Conflict:
            # The execution is paused, or this worker has lost the task.
            raise Suspend([]) from None
        except BlobError as error:
            raise FinalError(error) from None
        except APIError as error:
            if error.status in (400, 413, 422):
                raise NonRetryableError(f"the cluster refused a call: {error}") from None
            raise
        if replay.root.error is not None:
            # A replay would raise the same exception again.
            raise FinalError(replay.root.error)
        return replay.root.result


def _deterministic(parse: Callable[[Any], Out], value: Any) -> Out:
    """Converts JSON, and refuses a type whose defaults or validators would give a replay another value."""
    parsed = parse(value)
    if parsed is not value and (again := parse(value)) != parsed and to_stable_plain(again) != to_stable_plain(parsed):
        raise NonRetryableError(
            f"{type(parsed).__name__} would differ in each replay, probably by a default_factory; give those fields a value"
        )
    return parsed


async def _drive(replay: Replay, task: AsyncTask) -> None:
    """Starts the function's calls and delivers their outcomes, until it finishes. Raises `Suspend`."""
    attempt, began = task._attempt, time.monotonic()
    while True:
        replay.advance(lambda is_muted: setattr(attempt, "is_muted", is_muted))
        attempt.is_muted = False
        if replay.root.is_finished:
            return
        if replay.order != (task.last_checkpoint or []):
            await task.checkpoint(replay.order)
        should_yield = attempt.is_draining or time.monotonic() > began + _RUN_TIMEOUT_MS / 2000
        batch = _next_batch(replay, attempt)
        is_last = len(batch) == len(replay.unstarted)
        until = replay.awaited(list(batch))
        wait_ms = _LINGER_MS if is_last and not should_yield and not replay.waits_long else 0
        ended = await _exchange(attempt, list(batch.values()), until, wait_ms)
        replay.record(list(batch), ended)
        if is_last and (should_yield or not ended):
            raise Suspend(until)


def _next_batch(replay: Replay, attempt: Attempt) -> dict[str, dict[str, Any]]:
    batch: dict[str, dict[str, Any]] = {}
    size = 0
    for name, request in replay.unstarted.items():
        size += len(PackedBody({"calls": [request]}, f"POST {attempt.path}/calls").content)
        if batch and (len(batch) == _MAX_BATCH_CALLS or size > _MAX_BATCH_BYTES):
            break
        batch[name] = request
    return batch


async def _exchange(attempt: Attempt, calls: list[dict[str, Any]], until: list[str], wait_ms: int) -> list[Record]:
    fields = {"calls": calls, "until": until, "wait_ms": wait_ms}
    response = await asyncio.wrap_future(submit(attempt.report("calls", fields, timeout=RESPONSE_TIMEOUT + wait_ms / 1000)))
    return [await _load(record, attempt) for record in response["calls"]]


async def _load(record: Record, attempt: Attempt) -> Record:
    """A failure ends the run. The function must never see it, because a replay might succeed."""
    return record | {"output": await Loader(attempt.transport, required=True).value(record["output"])}


class _Decorator(Protocol):
    def __call__(self, function: Callable[[In], Coroutine[Any, Any, Out]], /) -> Workflow[In, Out]: ...


@overload
def workflow(function: Callable[[In], Coroutine[Any, Any, Out]], /) -> Workflow[In, Out]: ...
@overload
def workflow(*, name: str = ..., concurrency: int = ..., strict: bool = ...) -> _Decorator: ...
def workflow(function: Any = None, /, **options: Any) -> Any:
    """Turns an async function into a durable workflow.

    After a crash or a long wait, the function runs again from its beginning, and finished calls return their recorded
    results. So it must be deterministic, and can await only `call`, `gather`, `approve`, `sleep`, `wait_for` and `now`.
    An exception fails the execution.

    Args:
        name: The workflow's name; by default that of the function.
        concurrency: The most executions that one worker runs at a time. Suspended ones do not count.
        strict: During a partition, the function and the agents that it calls run only on the side with a majority.
    """
    if function is None:
        return lambda function: Workflow(function, **options)
    return Workflow(function, **options)


def _operation(request: Call, convert: Callable[[Record], Out]) -> Operation[Out]:
    """The arguments are checked and copied at once, and the call starts when the coroutine is awaited."""
    return operation(_single_call(request, convert), request.description)


async def _single_call(request: Call, convert: Callable[[Record], Out]) -> Out:
    record = await request
    if record["status"] == "completed":
        return convert(record)
    reason = record["error"].removeprefix("call: ")
    if "wait" in request.step and reason == "no event came in time":
        raise TimeoutError(f"{request.description}: {reason}")
    raise CallFailed(request.description, reason, record["execution_id"])


@overload
def call(target: Target[In, Out], input: In, *, attempts: int = ..., timeout: Duration = ...) -> Operation[Out]: ...
@overload
def call(target: str, input: Any, *, attempts: int = ..., timeout: Duration = ...) -> Operation[Any]: ...
def call(
    target: Target[Any, Any] | str, input: Any, *, attempts: int | None = None, timeout: Duration | None = None
) -> Operation[Any]:
    """Runs an agent or another workflow, and returns its result. A string names an agent. Raises `CallFailed`.

    The call waits for as long as no worker serves its agent. The execution's `waiting` shows that.

    Args:
        attempts: For an agent; 4 by default, with pauses of 2, 4 and 8 seconds.
        timeout: For an agent, the limit of one attempt; 5 minutes by default. For a workflow, its deadline.
    """
    callee = Target[Any, Any]("agent_id", target) if isinstance(target, str) else target
    if not isinstance(callee, Target):
        raise TypeError(f"cannot call {callee!r}; decorate it with @agent or @workflow")
    if attempts is not None and (callee._kind == "workflow" or not 1 <= attempts <= 1000):
        raise ValueError("attempts: expected 1 to 1000, and only for an agent")
    retry = None if attempts is None else {"attempts": attempts}
    options = callee._step() | present(retry=retry, timeout_ms=time_limit_ms(timeout))
    request = Call(f"call({callee.name})", {callee._kind: callee.name}, callee._encode_input(input), options)
    return _operation(request, functools.partial(_output, callee))


def _output(callee: Target[Any, Out], record: Record) -> Out:
    try:
        return _deterministic(callee._output, record["output"])
    except NonRetryableError as error:
        raise CallFailed(record["description"], str(error), record["execution_id"]) from None


@dataclass(frozen=True)
class Decision:
    """The answer to `approve`. It is true if the request was approved."""

    approved: bool
    #: The approver; None after a timeout, and empty for an operator without a name.
    by: str | None
    data: Any = None

    def __bool__(self) -> bool:
        return self.approved


def approve(question: Any, *, by: Sequence[str] | None = None, timeout: Duration | None = None) -> Operation[Decision]:
    """Waits until a person approves or rejects. The end of `timeout` is a rejection.

    Only the agents in `by` can answer. Without it, an operator or the worker's own token can.
    """
    if isinstance(by, str):
        raise TypeError(f"by: expected a list, such as [{by!r}]")
    # The approvers are a part of the call's identity, so that a change cannot reuse another person's approval.
    approvers = present(by=None if by is None else list(by))
    settings = approvers | present(question="{{input}}", within_ms=time_limit_ms(timeout))
    request = Call(
        "approve()", {"approve": approvers}, to_stable_plain(question), {"approve": settings, "on_fail": "continue"}, True
    )
    return _operation(request, _decision)


def _decision(record: Record) -> Decision:
    answer = record["output"]
    return Decision(answer["approved"], answer["by"], answer.get("data"))


def sleep(duration: Duration) -> Operation[None]:
    """Waits for up to 366 days."""
    ms = time_limit_ms(duration) or 1
    return _operation(
        Call(f"sleep({ms / 1000:g})", {"wait": {"for_ms": ms}}, None, is_long=ms >= _LINGER_MS), lambda _: None
    )


def now() -> Operation[datetime]:
    """Returns the cluster's time in UTC. A replay receives the same value."""
    request = Call("now()", {"wait": {"for_ms": 1}}, None)
    return _operation(request, lambda record: datetime.fromisoformat(record["completed_at"].replace("Z", "+00:00")))


def wait_for(topic: str, *, correlation_id: str | None = None, timeout: Duration | None = None) -> Operation[Event]:
    """Waits for an event on a topic or pattern. Raises TimeoutError.

    Events count from the start of the execution, and with `correlation_id` also earlier ones. Consecutive waits receive
    different events.
    """
    if "{{" in topic:
        raise ValueError(f"{topic!r} is not a valid topic")
    wait = present(topic=topic, correlation_id=None if correlation_id is None else "{{input}}")
    options = {"wait": wait | present(within_ms=time_limit_ms(timeout))}
    request = Call(f"wait_for({topic})", {"wait": wait}, correlation_id, options, is_long=True)
    return _operation(request, lambda record: Event.model_validate(record["output"] | {"cursor": None, "attempt": None}))


@overload
def gather(a: Awaitable[A], b: Awaitable[B], /) -> Operation[tuple[A, B]]: ...
@overload
def gather(a: Awaitable[A], b: Awaitable[B], c: Awaitable[C], /) -> Operation[tuple[A, B, C]]: ...
@overload
def gather(a: Awaitable[A], b: Awaitable[B], c: Awaitable[C], d: Awaitable[D], /) -> Operation[tuple[A, B, C, D]]: ...
@overload
def gather(*coroutines: Awaitable[A]) -> Operation[tuple[A, ...]]: ...
@overload
def gather(*coroutines: Awaitable[A], return_exceptions: Literal[True]) -> Operation[tuple[A | Exception, ...]]: ...
def gather(*coroutines: Any, return_exceptions: bool = False) -> Operation[tuple[Any, ...]]:
    """Runs calls or async functions concurrently, and returns their results in order.

    It waits for all of them, so that nothing is still running when the workflow handles a failure. Then it raises the
    first exception, unless `return_exceptions` is set.
    """
    if not all(map(inspect.iscoroutine, coroutines)):
        raise TypeError("gather() takes coroutines, as in gather(call(a, 1), call(b, 2)) or gather(*calls)")
    return operation(_gather(coroutines, return_exceptions), "gather()")


async def _gather(coroutines: Sequence[Any], return_exceptions: bool) -> tuple[Any, ...]:
    if not coroutines:
        return ()
    branches: list[Branch] = await Fork(coroutines, [it.cr_code is _single_call.__code__ for it in coroutines])
    for branch in branches:
        if branch.error is not None and not return_exceptions:
            raise branch.error
    return tuple(branch.result if branch.error is None else branch.error for branch in branches)

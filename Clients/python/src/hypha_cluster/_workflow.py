"""Workflows as code: the decorator, the operations that a workflow can await, and the loop that runs one."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, Literal, Protocol, TypeVar, overload

from ._agent import Definition, Target
from ._attempt import Attempt
from ._invocation import FinalError, Suspend
from ._loop import submit
from ._replay import Branch, Call, Fork, Record, Replay
from ._task import AsyncTask
from ._transport import RESPONSE_TIMEOUT
from ._values import Duration, encode, milliseconds, present, to_json
from .errors import APIError, CallFailed, Conflict, NonRetryableError
from .models import Event

In = TypeVar("In")
Out = TypeVar("Out")
A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")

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
        self._check_parameters(1, "only its input")
        self._is_strict = strict

    def _stored_workflow(self) -> dict[str, Any]:
        # An exception of the function is final, so further attempts follow only from failures of the cluster.
        retry = {"attempts": 20, "first_ms": 1_000, "most_ms": 60_000}
        step = {"id": "run", "agent_id": self.name, "input": "{{input}}", "timeout_ms": _RUN_TIMEOUT_MS, "retry": retry}
        return {"steps": [step | {"strict": self._is_strict}]}

    async def _invoke(self, value: Any, task: AsyncTask) -> Any:
        attempt, input = task._attempt, self._input(value)
        try:
            records = [record async for record in attempt.transport.pages(f"{attempt.path}/calls", limit=10_000)]
            replay = Replay(self.function(input), records, task.last_checkpoint or [])
            try:
                await _drive(replay, task)
            finally:
                attempt.is_muted = True
                replay.close()
                attempt.is_muted = False
        except Conflict:
            # The execution is paused, or this worker has lost the task.
            raise Suspend([]) from None
        except APIError as error:
            if error.status in (400, 413, 422):
                raise NonRetryableError(f"the cluster refuses a call: {error}") from None
            raise
        if replay.root.error is not None:
            # A replay would raise the same exception again.
            raise FinalError(replay.root.error)
        return replay.root.result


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
        batch = _next_batch(replay)
        is_last = len(batch) == len(replay.unstarted)
        until = replay.awaited(list(batch))
        wait_ms = _LINGER_MS if is_last and not should_yield and not replay.waits_long else 0
        ended = await _exchange(attempt, list(batch.values()), until, wait_ms)
        replay.record(list(batch), ended)
        if is_last and (should_yield or not ended):
            raise Suspend(until)


def _next_batch(replay: Replay) -> dict[str, dict[str, Any]]:
    batch: dict[str, dict[str, Any]] = {}
    size = 0
    for name, request in replay.unstarted.items():
        size += len(encode(request))
        if batch and (len(batch) == _MAX_BATCH_CALLS or size > _MAX_BATCH_BYTES):
            break
        batch[name] = request
    return batch


async def _exchange(attempt: Attempt, calls: list[dict[str, Any]], until: list[str], wait_ms: int) -> list[Record]:
    fields = {"calls": calls, "until": until, "wait_ms": wait_ms}
    response = await asyncio.wrap_future(submit(attempt.report("calls", fields, timeout=RESPONSE_TIMEOUT + wait_ms / 1000)))
    ended: list[Record] = response["calls"]
    return ended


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
        strict: During a partition, the function runs only on the side with a majority of the nodes.
    """
    if function is None:
        return lambda function: Workflow(function, **options)
    return Workflow(function, **options)


def _checked(record: Record) -> Any:
    if record["status"] != "completed":
        raise CallFailed(record["description"], record["error"].removeprefix("call: "), record["execution_id"])
    return record["output"]


@overload
async def call(
    target: Target[In, Out], input: In, *, attempts: int = ..., timeout: Duration = ..., strict: bool = ...
) -> Out: ...
@overload
async def call(target: str, input: Any, *, attempts: int = ..., timeout: Duration = ..., strict: bool = ...) -> Any: ...
async def call(
    target: Target[Any, Any] | str,
    input: Any,
    *,
    attempts: int | None = None,
    timeout: Duration | None = None,
    strict: bool | None = None,
) -> Any:
    """Runs an agent or another workflow, and returns its result. A string names an agent. Raises `CallFailed`.

    Args:
        attempts: For an agent; 4 by default, with pauses of 2, 4 and 8 seconds.
        timeout: For an agent, the limit of one attempt; 5 minutes by default. For a workflow, its deadline.
        strict: For an agent: only the side of a partition with a majority of the nodes runs it.
    """
    target = Target("agent_id", target) if isinstance(target, str) else target
    if not isinstance(target, Target):
        raise TypeError(f"cannot call {target!r}; decorate it with @agent or @workflow")
    if target._kind == "workflow" and (attempts is not None or strict is not None):
        raise TypeError(f"attempts and strict apply to agents, and {target.name} is a workflow")
    retry = None if attempts is None else {"attempts": attempts}
    options = target._step() | present(retry=retry, timeout_ms=milliseconds(timeout), strict=strict)
    record = await Call(f"call({target.name})", {target._kind: target.name}, to_json(input), options)
    return target._output(_checked(record))


@dataclass(frozen=True)
class Decision:
    """The answer to `approve`. It is true if the request was approved."""

    approved: bool
    #: The approver; None after a timeout, and empty for an operator without a name.
    by: str | None
    data: Any = None

    def __bool__(self) -> bool:
        return self.approved


async def approve(question: Any, *, by: Sequence[str] | None = None, timeout: Duration | None = None) -> Decision:
    """Waits until a person approves or rejects. The end of `timeout` is a rejection.

    Only the agents in `by` can answer. Without it, an operator can.
    """
    if isinstance(by, str):
        raise TypeError(f"by: expected a list, such as [{by!r}]")
    settings = present(question="{{input}}", by=None if by is None else list(by), within_ms=milliseconds(timeout))
    # The approvers are a part of the call's identity, so that a change cannot reuse another person's approval.
    step = {"approve": present(by=settings.get("by"))}
    options = {"approve": settings, "on_fail": "continue"}
    output = _checked(await Call("approve()", step, to_json(question), options, is_long=True))
    return Decision(output["approved"], output["by"], output.get("data"))


async def sleep(duration: Duration) -> None:
    """Waits for up to 366 days."""
    if (ms := milliseconds(duration) or 0) > 0:
        _checked(await Call(f"sleep({ms / 1000:g})", {"wait": {"for_ms": ms}}, None, is_long=ms >= _LINGER_MS))


async def now() -> datetime:
    """Returns the cluster's time in UTC. A replay receives the same value."""
    record = await Call("now()", {"wait": {"for_ms": 1}}, None)
    _checked(record)
    return datetime.fromisoformat(record["completed_at"].replace("Z", "+00:00"))


async def wait_for(topic: str, *, correlation_id: str | None = None, timeout: Duration | None = None) -> Event:
    """Waits for an event on a topic or pattern. Raises TimeoutError.

    Events count from the start of the execution, and with `correlation_id` also earlier ones. Consecutive waits receive
    different events.
    """
    if "{{" in topic:
        raise ValueError(f"{topic!r} is not a valid topic")
    wait = present(topic=topic, correlation_id=None if correlation_id is None else "{{input}}")
    options = {"wait": wait | present(within_ms=milliseconds(timeout))}
    try:
        event = _checked(await Call(f"wait_for({topic})", {"wait": wait}, correlation_id, options, is_long=True))
    except CallFailed as error:
        if error.reason == "no event came in time":
            raise TimeoutError(f"no event has arrived on {topic} in time") from None
        raise
    return Event.model_validate(event | {"cursor": None, "attempt": None})


_SINGLE_CALLS = {function.__code__ for function in (call, approve, sleep, now, wait_for)}


@overload
async def gather(a: Awaitable[A], b: Awaitable[B], /) -> tuple[A, B]: ...
@overload
async def gather(a: Awaitable[A], b: Awaitable[B], c: Awaitable[C], /) -> tuple[A, B, C]: ...
@overload
async def gather(a: Awaitable[A], b: Awaitable[B], c: Awaitable[C], d: Awaitable[D], /) -> tuple[A, B, C, D]: ...
@overload
async def gather(*coroutines: Awaitable[A]) -> tuple[A, ...]: ...
@overload
async def gather(*coroutines: Awaitable[A], return_exceptions: Literal[True]) -> tuple[A | Exception, ...]: ...
async def gather(*coroutines: Any, return_exceptions: bool = False) -> tuple[Any, ...]:
    """Runs calls or async functions concurrently, and returns their results in order.

    It waits for all of them, so that nothing is still running when the workflow handles a failure. Then it raises the
    first exception, unless `return_exceptions` is set.
    """
    if not all(map(inspect.iscoroutine, coroutines)):
        raise TypeError("gather() takes coroutines, as in gather(call(a, 1), call(b, 2)) or gather(*calls)")
    if not coroutines:
        return ()
    branches: list[Branch] = await Fork(coroutines, [it.cr_code in _SINGLE_CALLS for it in coroutines])
    for branch in branches:
        if branch.error is not None and not return_exceptions:
            raise branch.error
    return tuple(branch.result if branch.error is None else branch.error for branch in branches)

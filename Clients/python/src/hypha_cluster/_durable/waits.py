"""The operations whose outcomes the node supplies: calls, approvals, questions, sleeps, events and messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, overload

from typing_extensions import TypedDict, Unpack

from .._definition import Definition, Target
from .._storable import storable
from .._values import OMIT_UNSET, Duration, milliseconds, present, time_limit_ms, to_stable_plain
from ..errors import CallFailed, OperationFailed, WaitTimedOut
from ..models import Event
from .arguments import canonical, digest
from .failures import Origin, with_origin
from .history import Record
from .operation import Operation
from .pending import Pending, Request
from .previews import preview, shorten
from .retry import Retry
from .scope import Key, require_scope
from .steps import step

In = TypeVar("In")
Out = TypeVar("Out")

#: The metadata of a wait for a person, a message or an event.
_LISTENS = {"listens": True}


def _value(pending: Pending, record: Record, parse: Callable[[Any], Out]) -> Out:
    if record.status == "completed":
        return pending.convert(record, parse, record.entry.get("value"))
    if record.status == "cancelled" and pending.engine.cancellation is not None:
        raise pending.cancelled()
    error, description = record.entry.get("error", {"code": record.status}), pending.request.description
    failure: OperationFailed
    if error["code"] == "timeout" and record.metadata.get("listens"):
        failure = WaitTimedOut(record.name, error, description)
    elif record.entry["kind"] == "call":
        failure = CallFailed(record.name, error, description)
        failure.execution_id = record.entry.get("execution_id", "")
    else:
        failure = OperationFailed(record.name, error, description)
    raise with_origin(failure, Origin(error, [record.name]))


def _listen(request: Request, name: str, key: Key | None, parse: Callable[[Any], Out], **fields: Any) -> Operation[Out]:
    async def perform(pending: Pending) -> Out:
        return _value(pending, await pending.perform_wait(_LISTENS, **present(**fields)), parse)

    return Operation(request, name, key, perform)


# Calls


class _CallOptions(TypedDict, total=False):
    retry: Retry | None
    attempts: int | None
    timeout: Duration | None
    priority: int | None
    delay: Duration | None
    concurrency_key: str | None
    name: str | None
    key: Key | None
    compare: bool


class _Call:
    """The arguments are checked and copied at once. Only the target and the input have to be the same in a replay."""

    def __init__(self, verb: str, target: Target[Any, Any] | str, input: Any, options: _CallOptions) -> None:
        if unknown := options.keys() - _CallOptions.__annotations__.keys():
            raise TypeError(f"{verb}() has no option `{min(unknown)}`; it passes one input, such as a dataclass")
        self.callee = callee = Target[Any, Any]("agent_id", target) if isinstance(target, str) else target
        if not isinstance(callee, Target):
            raise TypeError(f"cannot call {callee!r}; decorate it with @agent or @workflow, or run it with step()")
        description = f"{verb}({callee.name})"
        is_strict = require_scope(description).engine.settings.is_strict and callee._kind != "workflow"
        settings = present(
            retry=self._retry(options.get("retry"), options.get("attempts")),
            timeout_ms=time_limit_ms(options.get("timeout")),
            priority=options.get("priority"),
            strict=is_strict or None,
            # The child's id depends on this, so it must not change with the result's type.
            metadata={OMIT_UNSET: True} if isinstance(callee, Definition) and not callee._is_workflow else None,
        )
        self.fields = present(
            steps=[{"id": "call"} | callee._step() | settings],
            delay_ms=milliseconds(options.get("delay")),
            concurrency_key=options.get("concurrency_key"),
        )
        form = canonical(input)
        arguments = digest([verb, callee.name, form]) if options.get("compare", True) else None
        self.request = Request(
            "call", description, arguments, preview(callee.name, [form]), input=callee._encode_input(input)
        )
        self.label, self.key = options.get("name") or callee.name, options.get("key")

    def _retry(self, retry: Retry | None, attempts: int | None) -> dict[str, Any] | None:
        if retry is None and attempts is None:
            return None
        if self.callee._kind == "workflow":
            raise ValueError("retry and attempts are only for an agent; a workflow retries its own operations")
        if attempts is not None and (retry is not None or not 1 <= attempts <= 1000):
            raise ValueError("attempts: expected 1 to 1000, and not together with retry")
        return {"attempts": attempts} if retry is None else retry._for_request()

    async def run(self, pending: Pending) -> Any:
        pending.must_finish = pending.is_brief = True
        return _value(pending, await pending.perform_wait(**self.fields), self.callee._output)

    async def start(self, pending: Pending) -> Handle[Any]:
        await pending.begin_wait(detached=True, **self.fields)
        record = await pending.deliver()
        if "execution_id" not in record.entry:
            # A cancellation has come first.
            raise pending.cancelled()
        return Handle(record, self.callee)


@overload
def call(target: Target[In, Out], input: In, **options: Unpack[_CallOptions]) -> Operation[Out]: ...
@overload
def call(target: str, input: Any, **options: Unpack[_CallOptions]) -> Operation[Any]: ...
def call(target: Target[Any, Any] | str, input: Any, **options: Unpack[_CallOptions]) -> Operation[Any]:
    """Runs an agent or a workflow, and returns its result. A string names an agent. Raises `CallFailed`.

    The call waits for as long as no worker serves its agent. See `step` for `name`, `key` and `compare`.

    Args:
        retry: By default an agent has 4 attempts, with pauses of 2, 4 and 8 seconds. `attempts` sets only their number.
        timeout: For an agent, the limit of one attempt; 5 minutes by default. For a workflow, its deadline.
        priority: From -100 to 100. Workers get the tasks with higher values first.
        delay: The time before it begins.
        concurrency_key: Work with one key runs one at a time, in order.
    """
    prepared = _Call("call", target, input, options)
    return Operation(prepared.request, prepared.label, prepared.key, prepared.run)


class Handle(Generic[Out]):
    """A call that `start` has begun."""

    def __init__(self, record: Record, callee: Target[Any, Out]) -> None:
        self._record, self._callee = record, callee
        #: The child execution.
        self.id: str = record.entry["execution_id"]

    def __digest__(self) -> str:
        return self._record.name

    def result(self) -> Operation[Out]:
        """Waits for the result. Raises `CallFailed`. If this wait loses a race, the call continues."""
        return Operation(Request("marker", f"start({self._callee.name})"), "result", self._record.name, self._wait)

    async def _wait(self, pending: Pending) -> Out:
        """The outcome may arrive at any time, so a marker records the point at which the function has received it."""
        call, marker = self._record, await pending.find()
        pending.is_brief = True
        if marker is None:
            await pending.admit()
        if not call.has_outcome:
            pending.watch(call.name)
            with pending.engine.lock:
                pending.engine.collect()
            await pending.idle_until(lambda: call.has_outcome or pending.is_cancelled or pending.scope.is_lost)
            await pending.require_wanted()
        if marker is None:
            await pending.write(pending.entry("completed"))
        await pending.deliver()
        return _value(pending, call, self._callee._output)

    def cancel(self) -> Operation[None]:
        """Cancels the call, unless it has ended."""
        return step(_cancel, self.id, name="cancel", key=self._record.name, compare=False, retry=Retry())


async def _cancel(execution_id: str) -> None:
    engine = require_scope("cancel()").engine
    await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(engine.journal.cancel_call(execution_id), engine.writer.loop))


@overload
def start(target: Target[In, Out], input: In, **options: Unpack[_CallOptions]) -> Operation[Handle[Out]]: ...
@overload
def start(target: str, input: Any, **options: Unpack[_CallOptions]) -> Operation[Handle[Any]]: ...
def start(target: Target[Any, Any] | str, input: Any, **options: Unpack[_CallOptions]) -> Operation[Handle[Any]]:
    """Like `call`, but returns a handle as soon as the call is recorded. The call continues if the function returns."""
    prepared = _Call("start", target, input, options)
    return Operation(prepared.request, prepared.label, prepared.key, prepared.start)


# People


@storable
@dataclass(frozen=True)
class Decision:
    """The answer to `approve`. It is true if the request was approved."""

    approved: bool
    #: The approver; None after a timeout, and empty for an operator without a name.
    by: str | None
    data: Any = None

    def __bool__(self) -> bool:
        return self.approved


def approve(
    question: Any,
    *,
    by: Sequence[str] | None = None,
    timeout: Duration | None = None,
    name: str = "approve",
    key: Key | None = None,
) -> Operation[Decision]:
    """Waits until a person approves or rejects. The end of `timeout` is a rejection.

    Only the agents in `by` can answer. Without it, an operator or the worker's own token can. If a replay has another
    question or other approvers, the approval is requested again.
    """
    if isinstance(by, str):
        raise TypeError(f"by: expected a list, such as [{by!r}]")
    approvers, form = None if by is None else list(by), canonical(question)
    settings = present(by=approvers, question="{{input}}", within_ms=time_limit_ms(timeout))
    arguments = digest([approvers and sorted(approvers), form])
    request = Request("call", "approve()", arguments, preview("approve", [form]), input=to_stable_plain(question))
    request.is_question = True
    steps = [{"id": "call", "approve": settings, "on_fail": "continue"}]

    async def perform(pending: Pending) -> Decision:
        record = await pending.perform_wait(_LISTENS, steps=steps)
        try:
            return _value(pending, record, lambda it: Decision(it["approved"], it["by"], it.get("data")))
        except WaitTimedOut:
            # A test has skipped the time. The node itself records a timeout as a rejection.
            return Decision(False, None)

    return Operation(request, name, key, perform)


def question(
    content: Any,
    timeout: Duration | None,
    on_answer: Callable[[dict[str, Any]], object] = lambda _: None,
    name: str | None = None,
    key: Key | None = None,
) -> Operation[Any]:
    """`ask`, which also passes the whole answer with its parts and metadata to `on_answer`."""

    def parse(data: Any) -> Any:
        on_answer(answer := data if isinstance(data, dict) else {})
        return answer.get("text", answer.get("data", data))

    form = canonical(content)
    request = Request("question", "ask()", digest(form), preview("ask", [form]), input=to_stable_plain(content))
    request.is_question = True

    async def perform(pending: Pending) -> Any:
        # An ordinary agent need not be deterministic, so it may skip a question.
        metadata = _LISTENS if pending.engine.settings.is_durable else _LISTENS | {"optional": True}
        return _value(pending, await pending.perform_wait(metadata, **present(timeout_ms=time_limit_ms(timeout))), parse)

    return Operation(request, name or "ask", key, perform)


def ask(content: Any, /, *, timeout: Duration | None = None, name: str = "ask", key: Key | None = None) -> Operation[Any]:
    """Asks a person a question, which is a text or an object, and returns the answer. Raises TimeoutError.

    If a replay has another question, the person is asked again.
    """
    return question(content, timeout, name=name, key=key)


# Time, events and messages


def sleep(duration: Duration, *, name: str = "sleep", key: Key | None = None, compare: bool = False) -> Operation[None]:
    """Waits for up to 366 days. A sleep that has begun keeps its end, so the duration may be random."""
    ms = time_limit_ms(duration) or 1

    async def perform(pending: Pending) -> None:
        _value(pending, await pending.perform_wait(timeout_ms=ms), lambda _: None)

    description = f"sleep({ms / 1000:g})"
    request = Request("sleep", description, digest(ms) if compare else None, description, has_effect=False)
    return Operation(request, name, key, perform)


def wait_for(
    topic: str,
    *,
    correlation_id: str | None = None,
    timeout: Duration | None = None,
    name: str = "wait_for",
    key: Key | None = None,
    compare: bool = True,
) -> Operation[Event]:
    """Waits for an event on a topic or pattern. Raises TimeoutError.

    Events count from the start of the execution, and with `correlation_id` also earlier ones. One event ends one wait.
    """
    if "{{" in topic:
        raise ValueError(f"{topic!r} is not a valid topic")
    correlation = None if correlation_id is None else "{{input}}"
    steps = [{"id": "call", "wait": present(topic=topic, correlation_id=correlation, within_ms=time_limit_ms(timeout))}]
    description, arguments = f"wait_for({topic})", digest(canonical([topic, correlation_id])) if compare else None
    request = Request("call", description, arguments, shorten(description), input=to_stable_plain(correlation_id))
    return _listen(request, name, key, lambda it: Event.model_validate(it | {"cursor": None, "attempt": None}), steps=steps)


def receive(
    topic: str = "", *, timeout: Duration | None = None, name: str = "receive", key: Key | None = None
) -> Operation[Any]:
    """Takes the oldest message with this topic that was sent to the execution, or waits for one. Raises TimeoutError."""
    description = f"receive({topic})"
    request = Request("receive", description, digest(topic), shorten(description))
    return _listen(request, name, key, lambda it: it, topic=topic or None, timeout_ms=time_limit_ms(timeout))

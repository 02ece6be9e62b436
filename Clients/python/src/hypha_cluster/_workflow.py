"""The decorator that defines a workflow."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar, overload

from ._definition import Definition
from ._task import AsyncTask, Task
from ._values import Duration
from .errors import NonRetryableError

In = TypeVar("In")
Out = TypeVar("Out")

#: The cluster's longest time limit, which begins again with each claim.
_NO_TIMEOUT_MS = 366 * 86_400_000
#: The lease until the first heartbeat.
_LEASE_MS = 60_000


class Workflow(Definition[In, Out]):
    """A function whose progress survives crashes. Create it with `@workflow`.

    The cluster stores it as a workflow with one step, which is done by an agent of the same name.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        name: str | None = None,
        concurrency: int = 100,
        strict: bool = False,
        version: str | None = None,
        cleanup_timeout: Duration | None = None,
        record_prompts: bool = False,
    ) -> None:
        super().__init__("workflow", function, name, concurrency, version, cleanup_timeout)
        self.is_durable, self._is_strict, self.records_prompts = True, strict, record_prompts

    def _stored_workflow(self) -> dict[str, Any]:
        # An exception of the function fails or pauses it, so further attempts follow only from failures of the cluster.
        retry = {"attempts": 20, "first_ms": 1_000, "most_ms": 60_000}
        step = {"id": "run", "agent_id": self.name, "input": "{{input}}", "retry": retry}
        return {"steps": [step | {"timeout_ms": _NO_TIMEOUT_MS, "lease_ms": _LEASE_MS, "strict": self._is_strict}]}

    def _input(self, value: Any) -> In:
        try:
            return super()._input(value)
        except NonRetryableError:
            # A schedule adds this field to an object, and replaces null with it.
            if not isinstance(value, dict) or "scheduled_at" not in value:
                raise
            return super()._input({key: it for key, it in value.items() if key != "scheduled_at"} or None)


class _Decorator(Protocol):
    @overload
    def __call__(
        self,
        function: Callable[[In], Coroutine[Any, Any, Out]] | Callable[[In, AsyncTask], Coroutine[Any, Any, Out]],
        /,
    ) -> Workflow[In, Out]: ...
    @overload
    def __call__(self, function: Callable[[In], Out] | Callable[[In, Task], Out], /) -> Workflow[In, Out]: ...


@overload
def workflow(
    function: Callable[[In], Coroutine[Any, Any, Out]] | Callable[[In, AsyncTask], Coroutine[Any, Any, Out]], /
) -> Workflow[In, Out]: ...
@overload
def workflow(function: Callable[[In], Out] | Callable[[In, Task], Out], /) -> Workflow[In, Out]: ...
@overload
def workflow(
    *,
    name: str = ...,
    concurrency: int = ...,
    strict: bool = ...,
    version: str = ...,
    cleanup_timeout: Duration = ...,
    record_prompts: bool = ...,
) -> _Decorator: ...
def workflow(function: Any = None, /, **options: Any) -> Any:
    """Turns a plain or async function into a workflow: a durable agent without a time limit, which pauses on a bug.

    After a crash or a long wait, the function runs again from its beginning, and recorded operations return their outcomes
    at once. So the code outside its steps must be deterministic. A failed operation or `NonRetryableError` fails the
    execution. Any other exception pauses it, until a worker with other code connects or a client resumes it.

    Args:
        name: The workflow's name; by default that of the function.
        concurrency: The most executions that one worker runs at a time. Suspended ones do not count.
        strict: During a partition, the function and the agents that it calls run only on the side with a majority.
        version: Identifies the code; by default a digest of the application's source files.
        cleanup_timeout: How long its operations may continue after a cancellation; 5 minutes by default.
        record_prompts: Stores the prompts of its model steps in the journal, and shows them with their responses.
    """
    if function is None:
        return lambda function: Workflow(function, **options)
    return Workflow(function, **options)

"""The decorator that defines a workflow."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar, overload

from typing_extensions import Unpack

from ._definition import Definition, Options
from ._task import AsyncTask, Task
from .errors import NonRetryableError

In = TypeVar("In")
Out = TypeVar("Out")


class Workflow(Definition[In, Out]):
    """A function whose progress survives crashes. Create it with `@workflow`.

    The cluster stores it as a workflow with one step, which is done by an agent of the same name.
    """

    def __init__(self, function: Callable[..., Any], **options: Unpack[Options]) -> None:
        super().__init__("workflow", function, True, **options)

    def _stored_workflow(self) -> dict[str, Any]:
        # An exception of the function fails or pauses it, so further attempts follow only from failures of the cluster.
        retry = {"attempts": 20, "first_ms": 1_000, "most_ms": 60_000}
        step = {"id": "run", "agent_id": self.name, "input": "{{input}}", "retry": retry}
        return {"steps": [step | (super()._task_defaults() or {})]}

    def _task_defaults(self) -> dict[str, Any] | None:
        return (super()._task_defaults() or {}) | {"open_tasks": False}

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
def workflow(**options: Unpack[Options]) -> _Decorator: ...
def workflow(function: Any = None, /, **options: Any) -> Any:
    """Turns a plain or async function into a workflow: a durable agent that is also stored as a workflow.

    After a crash or a long wait, the function runs again from its beginning, and recorded operations return their outcomes
    at once. So the code outside its steps must be deterministic. A failed operation or `NonRetryableError` fails the
    execution. Any other exception pauses it, until a worker with other code connects or a client resumes it.

    It has the options of `agent`, and the defaults of a durable one.
    """
    if function is None:
        return lambda function: Workflow(function, **options)
    return Workflow(function, **options)

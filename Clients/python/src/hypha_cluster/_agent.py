"""The decorator that defines an agent."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Protocol, TypeVar, overload

from typing_extensions import Unpack

from ._definition import Definition, Options
from ._task import AsyncTask, Task
from ._values import present

In = TypeVar("In")
Out = TypeVar("Out")


class Agent(Definition[In, Out]):
    """A function that does tasks. Create it with `@agent`."""

    def __init__(self, function: Callable[..., Any], *, durable: bool = False, **options: Unpack[Options]) -> None:
        super().__init__("agent_id", function, durable, **options)

    def _step(self) -> dict[str, Any]:
        return super()._step() | present(timeout_ms=self.timeout_ms)


class _Decorator(Protocol):
    @overload
    def __call__(
        self,
        function: Callable[[In], Coroutine[Any, Any, Out]] | Callable[[In, AsyncTask], Coroutine[Any, Any, Out]],
        /,
    ) -> Agent[In, Out]: ...
    @overload
    def __call__(self, function: Callable[[In], Out] | Callable[[In, Task], Out], /) -> Agent[In, Out]: ...


@overload
def agent(
    function: Callable[[In], Coroutine[Any, Any, Out]] | Callable[[In, AsyncTask], Coroutine[Any, Any, Out]], /
) -> Agent[In, Out]: ...
@overload
def agent(function: Callable[[In], Out] | Callable[[In, Task], Out], /) -> Agent[In, Out]: ...
@overload
def agent(*, durable: bool = ..., **options: Unpack[Options]) -> _Decorator: ...
def agent(function: Any = None, /, **options: Any) -> Any:
    """Turns a plain or async function into an agent.

    The function receives its input, converted to the annotated type, and optionally a `Task` or an `AsyncTask`. Its
    return value is the result. An exception fails the attempt, and `NonRetryableError` fails the task.

    Args:
        name: The agent's name; by default that of the function.
        capabilities: Tasks that require one of these can go to this agent.
        concurrency: The most tasks that one worker does at a time: 10 by default, or 100 if it is durable.
        cluster_concurrency: The most tasks that all workers together do at a time.
        timeout: The time limit of one attempt, not counting its waits. A durable agent has none by default.
        durable: Declares that the code outside its steps is deterministic, and may be replayed at any time. The agent
            then behaves like a `@workflow`: it waits without a worker, pauses on a bug, and `task.chat` is a step.
        strict: During a partition, the function and the agents that it calls run only on the side with a majority.
        version: Identifies the code; by default a digest of the application's source files.
        cleanup_timeout: How long its operations may continue after a cancellation; 5 minutes by default.
        record_prompts: Stores the prompts of its model steps in the journal, and shows them with their responses.
    """
    if function is None:
        return lambda function: Agent(function, **options)
    return Agent(function, **options)

"""The decorator that defines an agent."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, TypeVar, overload

from ._definition import Definition
from ._task import AsyncTask, Task
from ._values import Duration, milliseconds, names, present

In = TypeVar("In")
Out = TypeVar("Out")


class Agent(Definition[In, Out]):
    """A function that does tasks. Create it with `@agent`."""

    def __init__(
        self,
        function: Callable[..., Any],
        name: str | None = None,
        capabilities: Sequence[str] = (),
        concurrency: int = 10,
        timeout: Duration | None = None,
        cluster_concurrency: int | None = None,
        durable: bool = False,
        version: str | None = None,
        cleanup_timeout: Duration | None = None,
        record_prompts: bool = False,
    ) -> None:
        super().__init__("agent_id", function, name, concurrency, version, cleanup_timeout)
        self.is_durable, self.records_prompts = durable, record_prompts
        if cluster_concurrency is not None and not 1 <= cluster_concurrency <= 100_000:
            raise ValueError(f"cluster_concurrency: expected 1 to 100,000, found {cluster_concurrency}")
        self.cluster_concurrency = cluster_concurrency
        self.capabilities, self.timeout_ms = names("capabilities", capabilities), milliseconds(timeout)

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
def agent(
    *,
    name: str = ...,
    capabilities: Sequence[str] = ...,
    concurrency: int = ...,
    cluster_concurrency: int = ...,
    timeout: Duration = ...,
    durable: bool = ...,
    version: str = ...,
    cleanup_timeout: Duration = ...,
    record_prompts: bool = ...,
) -> _Decorator: ...
def agent(function: Any = None, /, **options: Any) -> Any:
    """Turns a plain or async function into an agent.

    The function receives its input, converted to the annotated type, and optionally a `Task` or an `AsyncTask`. Its
    return value is the result. An exception fails the attempt, and `NonRetryableError` fails the task.

    Args:
        name: The agent's name; by default that of the function.
        capabilities: Tasks that require one of these can go to this agent.
        concurrency: The most tasks that one worker does at a time.
        cluster_concurrency: The most tasks that all workers together do at a time.
        timeout: The time limit of one attempt, not counting its waits.
        durable: Declares that the code outside its steps is deterministic, and may be replayed at any time. The agent
            then waits without a worker, and `task.chat` is a step.
        version: Identifies the code; by default a digest of the application's source files.
        cleanup_timeout: How long its operations may continue after a cancellation; 5 minutes by default.
        record_prompts: Stores the prompts of its model steps in the journal, and shows them with their responses.
    """
    if function is None:
        return lambda function: Agent(function, **options)
    return Agent(function, **options)

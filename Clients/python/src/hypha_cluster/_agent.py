"""Definitions of agents, and references to them."""

from __future__ import annotations

import contextlib
import functools
import inspect
import typing
from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar, overload

from ._values import Duration, check_round_trip, from_json, milliseconds, present, to_json, to_stable_json
from .errors import NonRetryableError

if TYPE_CHECKING:
    from ._task import AsyncTask, Task

In = TypeVar("In")
Out = TypeVar("Out")


class Target(Generic[In, Out]):
    """An agent, a capability or a workflow that can be called with an `In` and returns an `Out`."""

    def __init__(self, kind: str, name: str, returns: Any = Any) -> None:
        # In a step, braces would be a template.
        if not name or "{{" in name:
            raise ValueError(f"{name!r} is not a valid name")
        self.name = name
        self._kind, self._returns = kind, returns

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    def _step(self) -> dict[str, Any]:
        """The step that passes an execution's input to this target."""
        return {self._kind: self.name, "input": "{{input}}"}

    def _encode_input(self, value: Any) -> Any:
        return to_stable_json(value)

    def _output_type(self) -> Any:
        return self._returns

    def _output(self, value: Any) -> Out:
        try:
            output: Out = from_json(value, self._output_type())
        except ValueError as error:
            raise NonRetryableError(f"invalid output of {self.name}: {error}") from None
        return output


@overload
def remote(*, agent: str = ..., capability: str = ..., workflow: str = ..., returns: type[Out]) -> Target[Any, Out]: ...
@overload
def remote(*, agent: str = ..., capability: str = ..., workflow: str = ...) -> Target[Any, Any]: ...
def remote(
    *, agent: str | None = None, capability: str | None = None, workflow: str | None = None, returns: Any = Any
) -> Target[Any, Any]:
    """Refers to an agent, a capability or a stored workflow whose code is not at hand. Give one of the three."""
    given = present(agent_id=agent, capability=capability, workflow=workflow)
    if len(given) != 1:
        raise TypeError("remote() takes exactly one of agent, capability and workflow")
    return Target(*given.popitem(), returns)


def _calling_module() -> str | None:
    """The innermost module whose top-level code is running. It owns a definition, whoever has written the function."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return None if frame is None else frame.f_globals.get("__name__")


class Definition(Target[In, Out]):
    """A target whose code is in this process, so that a `Worker` can run it."""

    def __init__(self, kind: str, function: Callable[..., Any], name: str | None, concurrency: int) -> None:
        super().__init__(kind, name or function.__name__)
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{self.name} must return its result; stream partial results with task.output()")
        if not 1 <= concurrency <= 1000:
            raise ValueError(f"concurrency: expected 1 to 1000, found {concurrency}")
        #: The undecorated function, for unit tests.
        self.function = function
        self.concurrency = concurrency
        self.description = (inspect.getdoc(function) or "").partition("\n\n")[0]
        self.capabilities: Sequence[str] = ()
        self.timeout_ms: int | None = None
        self._parameters = list(inspect.signature(function).parameters.values())
        self._is_async = any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function))))
        #: Further fields for its registration.
        self._manifest: dict[str, Any] = {}
        self._module = _calling_module()

    @functools.cached_property
    def _hints(self) -> dict[str, Any]:
        # This is lazy, because annotations may name classes that the module defines later.
        return typing.get_type_hints(self.function, include_extras=True)

    def _output_type(self) -> Any:
        return self._hints.get("return", Any)

    def _input(self, value: Any) -> In:
        try:
            parsed: In = from_json(value, self._hints.get(self._parameters[0].name, Any))
        except ValueError as error:
            raise NonRetryableError(f"invalid input for {self.name}: {error}") from None
        return parsed

    def _encode_input(self, value: Any) -> Any:
        plain = to_stable_json(value)
        # An invalid input fails at the worker, which may have a newer version of the function.
        with contextlib.suppress(NonRetryableError):
            check_round_trip(value, self._input(plain), f"the input for {self.name}")
        return plain

    def _encode_output(self, value: Any) -> Any:
        try:
            plain = to_json(value)
            check_round_trip(value, from_json(plain, self._output_type()))
        except (TypeError, ValueError) as error:
            raise NonRetryableError(f"the result of {self.name} cannot be stored: {error}") from None
        return plain

    if not TYPE_CHECKING:

        def __call__(self, *args, **kwargs):
            raise TypeError(
                f"use call({self.name}, …) in a workflow, client.execute({self.name}, …), or {self.name}.function(…)"
            )

    def _check_parameters(self, most: int, example: str) -> None:
        is_positional = all(it.kind in (it.POSITIONAL_ONLY, it.POSITIONAL_OR_KEYWORD) for it in self._parameters)
        if not is_positional or not 1 <= len(self._parameters) <= most:
            raise TypeError(f"{self.name} must take {example}; put several values into a dataclass")

    def _invoke(self, value: Any, task: Any) -> Any:
        """Runs one attempt. For an async function, it returns the coroutine."""
        raise NotImplementedError

    def _stored_workflow(self) -> dict[str, Any] | None:
        """The workflow that a worker stores under this name."""
        return None


class Agent(Definition[In, Out]):
    """A function that does tasks. Create it with `@agent`."""

    def __init__(
        self,
        function: Callable[..., Any],
        name: str | None = None,
        capabilities: Sequence[str] = (),
        concurrency: int = 10,
        timeout: Duration | None = None,
    ) -> None:
        super().__init__("agent_id", function, name, concurrency)
        self._check_parameters(2, "its input, and optionally the task")
        if isinstance(capabilities, str):
            raise TypeError(f"capabilities: expected a list, such as [{capabilities!r}]")
        self.capabilities, self.timeout_ms = list(capabilities), milliseconds(timeout)

    def _step(self) -> dict[str, Any]:
        return super()._step() | present(timeout_ms=self.timeout_ms)

    def _invoke(self, value: Any, task: Any) -> Any:
        if len(self._parameters) == 2:
            expected = self._hints.get(self._parameters[1].name, Any)
            if expected is not Any and not (isinstance(expected, type) and isinstance(task, expected)):
                raise NonRetryableError(f"the second parameter of {self.name} must be a {type(task).__name__}")
        return self.function(*(self._input(value), task)[: len(self._parameters)])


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
    *, name: str = ..., capabilities: Sequence[str] = ..., concurrency: int = ..., timeout: Duration = ...
) -> _Decorator: ...
def agent(function: Any = None, /, **options: Any) -> Any:
    """Turns a plain or async function into an agent.

    The function receives its input, converted to the annotated type, and optionally a `Task` or an `AsyncTask`. Its
    return value is the result. An exception fails the attempt, and `NonRetryableError` fails the task.

    Args:
        name: The agent's name; by default that of the function.
        capabilities: Tasks that require one of these can go to this agent.
        concurrency: The most tasks that one worker does at a time.
        timeout: The time limit of one attempt.
    """
    if function is None:
        return lambda function: Agent(function, **options)
    return Agent(function, **options)

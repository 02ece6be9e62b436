"""References to agents and workflows, and the base class of their definitions."""

from __future__ import annotations

import collections.abc
import contextlib
import functools
import inspect
import re
import typing
import weakref
from collections.abc import Callable, Sequence
from datetime import date, datetime
from decimal import Decimal
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, ClassVar, Generic, TypeVar, cast, overload
from uuid import UUID

import pydantic
from typing_extensions import TypedDict

from . import _codecs
from ._values import (
    Duration,
    adapter,
    check_round_trip,
    from_plain,
    milliseconds,
    names,
    present,
    time_limit_ms,
    to_faithful_plain,
    to_stable_plain,
    without_unset,
)
from .errors import NonRetryableError

In = TypeVar("In")
Out = TypeVar("Out")

_CLEANUP_TIMEOUT = 300
#: The cluster's longest time limit, which begins again with each claim.
_NO_TIMEOUT_MS = 366 * 86_400_000
#: The lease of a durable function until its first heartbeat.
_LEASE_MS = 60_000
#: A worker times an ordinary agent itself. The cluster waits this much longer, as the next attempt may wait for a hung one.
_TIMEOUT_MARGIN_MS = 60_000


class Options(TypedDict, total=False):
    """The options that `@agent` and `@workflow` share."""

    name: str
    capabilities: Sequence[str]
    concurrency: int
    cluster_concurrency: int
    timeout: Duration
    strict: bool
    version: str
    cleanup_timeout: Duration
    record_prompts: bool


class Target(Generic[In, Out]):
    """An agent, a capability or a workflow that can be called with an `In` and returns an `Out`."""

    def __init__(self, kind: str, name: str, returns: Any = Any) -> None:
        # In a step, braces would be a template.
        if not name or "{{" in name:
            raise ValueError(f"{name!r} is not a valid name")
        self.name = name
        self._kind, self._returns = kind, returns
        self._is_workflow, self._is_strict = kind == "workflow", False

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name}>"

    def _step(self) -> dict[str, Any]:
        """The step that passes an execution's input to this target."""
        return {self._kind: self.name, "input": "{{input}}"}

    def _encode_input(self, value: Any) -> Any:
        return to_faithful_plain(value)

    def _output_type(self) -> Any:
        return self._returns

    def _output(self, value: Any) -> Out:
        try:
            if _codecs.has_tags(value):
                value = _codecs.decode(value)
                return cast(Out, adapter(self._output_type()).validate_python(value, by_name=True))
            output: Out = from_plain(value, self._output_type(), extra="ignore")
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


def _sparse(plain: Any, value: Any, copy: Any, parse: Callable[[Any], Any]) -> Any:
    """Omits unset fields, unless that changes the parsed value. With fewer fields, a union might choose another member."""
    sparse = without_unset(plain, value, copy)
    return sparse if sparse != plain and parse(sparse) == copy else plain


def _caller() -> tuple[str | None, dict[str, Any]]:
    """The innermost module whose top-level code is running, and the classes in the scope that applies the decorator.

    That module owns the definition, whoever has written the function.
    """
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__package__") == __package__:
        frame = frame.f_back
    classes = {name: value for name, value in frame.f_locals.items() if isinstance(value, type)} if frame else {}
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    return frame and frame.f_globals.get("__name__"), classes


def innermost(function: Any) -> Any:
    """The function behind decorators, `functools.partial` and callable objects."""
    while isinstance(function := inspect.unwrap(function), functools.partial):
        function = function.func
    return function if inspect.isroutine(function) else type(function).__call__


def _names_task(parameter: inspect.Parameter) -> bool:
    annotation = parameter.annotation
    if isinstance(annotation, str):
        return annotation.rpartition(".")[2] in ("Task", "AsyncTask")
    return getattr(annotation, "__module__", None) == f"{__package__}._task"


class Definition(Target[In, Out]):
    """A target whose code is in this process, so that a `Worker` can run it."""

    _instances: ClassVar[weakref.WeakSet[Definition[Any, Any]]] = weakref.WeakSet()

    def __init__(
        self,
        kind: str,
        function: Callable[..., Any],
        is_durable: bool,
        *,
        name: str | None = None,
        capabilities: Sequence[str] = (),
        concurrency: int | None = None,
        cluster_concurrency: int | None = None,
        timeout: Duration | None = None,
        strict: bool = False,
        version: str | None = None,
        cleanup_timeout: Duration | None = None,
        record_prompts: bool = False,
    ) -> None:
        code = innermost(function)
        if not (name := name or getattr(function, "__name__", None)):
            raise TypeError(f"{function!r} has no name; pass name=")
        super().__init__(kind, name)
        if inspect.isgeneratorfunction(code) or inspect.isasyncgenfunction(code):
            raise TypeError(f"{self.name} must return its result; stream partial results with task.output()")
        if concurrency is None:
            concurrency = 100 if is_durable else 10
        if not 1 <= concurrency <= 1000:
            raise ValueError(f"concurrency: expected 1 to 1000, found {concurrency}")
        if cluster_concurrency is not None and not 1 <= cluster_concurrency <= 100_000:
            raise ValueError(f"cluster_concurrency: expected 1 to 100,000, found {cluster_concurrency}")
        if version is not None and not re.fullmatch("[!-~]{1,64}", version):
            raise ValueError(f"version: expected 1 to 64 ASCII characters without spaces, found {version!r}")
        #: Unless it is given, the first worker sets it to a digest of the application's code.
        self.version = version
        self.cleanup_timeout_ms = time_limit_ms(_CLEANUP_TIMEOUT if cleanup_timeout is None else cleanup_timeout)
        #: Whether it may be evicted and replayed, and so waits without a worker.
        self.is_durable = is_durable
        self._is_strict, self.records_prompts = strict, record_prompts
        #: The undecorated function, for unit tests.
        self.function = function
        self.concurrency = concurrency
        self.cluster_concurrency = cluster_concurrency
        self.description = (inspect.getdoc(code) or "").partition("\n\n")[0]
        self.capabilities: Sequence[str] = names("capabilities", capabilities)
        self.timeout_ms = milliseconds(timeout)
        #: Further fields for its registration.
        self._manifest: dict[str, Any] = {}
        self._is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(code)
        self._module, self._local_classes = _caller()
        self._signature = inspect.signature(function)
        self._input_parameter, self._task_parameter = self._find_parameters()
        if (
            self._task_parameter
            and _names_task(self._task_parameter)
            and ("AsyncTask" in str(self._task_parameter.annotation)) != self._is_async
        ):
            raise TypeError(f"{self.name}: an async function receives an AsyncTask, and a plain function a Task")
        self._instances.add(self)

    def _find_parameters(self) -> tuple[inspect.Parameter | None, inspect.Parameter | None]:
        """The first parameter receives the input. The task goes to one that is annotated as such, or is a plain `task`."""
        others = list(self._signature.parameters.values())
        input = (
            others.pop(0) if others and others[0].kind < others[0].VAR_POSITIONAL and not _names_task(others[0]) else None
        )
        task = next(
            (it for it in others if _names_task(it) or (it.name == "task" and it.annotation in (it.empty, "Any", Any))), None
        )
        for it in others:
            if it is not task and (it.default is it.empty and it.kind != it.VAR_KEYWORD):
                raise TypeError(
                    f"{self.name} takes one input and `task`, not `{it.name}`; put several values into a dataclass"
                )
        return input, task

    @functools.cached_property
    def _types(self) -> dict[str, Any]:
        """The types of `input` and `output`. This is lazy, because they may be classes that the module defines later."""
        given = {"output": self._signature.return_annotation}
        given |= {"input": self._input_parameter.annotation} if self._input_parameter else {}
        annotated = SimpleNamespace(
            __annotations__={key: it for key, it in given.items() if it is not inspect.Parameter.empty}
        )
        # Linters move imports that only annotations use under `if TYPE_CHECKING`.
        scope = {"Decimal": Decimal, "UUID": UUID, "datetime": datetime, "date": date, **vars(collections.abc)}
        scope |= getattr(innermost(self.function), "__globals__", {}) | self._local_classes
        try:
            types = typing.get_type_hints(annotated, scope, include_extras=True)
            for it in types.values():
                adapter(it)
        except (NameError, AttributeError, pydantic.PydanticUserError) as error:
            raise TypeError(
                f"cannot use the annotations of {self.name}; they must name JSON-compatible types at run time: {error}"
            ) from None
        return {"input": Any, "output": Any} | types

    def _output_type(self) -> Any:
        return self._types["output"]

    def _input(self, value: Any) -> In:
        try:
            parsed: In = from_plain(value, self._types["input"])
        except ValueError as error:
            raise NonRetryableError(f"invalid input for {self.name}: {error}") from None
        return parsed

    def _encode_input(self, value: Any) -> Any:
        plain = to_stable_plain(value)
        # An invalid input fails at the worker, which may have a newer version of the function.
        with contextlib.suppress(NonRetryableError):
            check_round_trip(value, copy := self._input(plain), f"the input for {self.name}")
            return _sparse(plain, value, copy, self._input)
        return plain

    def _encode_output(self, value: Any, omits_unset: bool = False) -> Any:
        try:
            plain = _codecs.escape(value)
            if _codecs.has_tags(plain):
                return plain
            # The work is done, so a result that contradicts its annotation is stored, and only a typed caller refuses it.
            with contextlib.suppress(NonRetryableError):
                check_round_trip(value, copy := self._output(plain))
                if omits_unset:
                    return _sparse(plain, value, copy, self._output)
        except TypeError as error:
            raise NonRetryableError(f"the result of {self.name} cannot be stored: {error}") from None
        return plain

    if not TYPE_CHECKING:

        def __call__(self, *args, **kwargs):
            name = self.name
            raise TypeError(f"use call({name}, …) in a workflow, client.execute({name}, …), or {name}.function(…)")

    def _apply(self, input: Any, task: Any) -> Any:
        """Calls the function. For an async one, it returns the coroutine."""
        arguments = [input] if self._input_parameter else []
        if (parameter := self._task_parameter) is None:
            return self.function(*arguments)
        if parameter.kind == parameter.POSITIONAL_ONLY:
            return self.function(*arguments, task)
        return self.function(*arguments, **{parameter.name: task})

    def _task_defaults(self) -> dict[str, Any] | None:
        """The settings of its tasks, however they are started. A durable function needs no limit, as it has heartbeats."""
        if self.is_durable:
            return {"timeout_ms": self.timeout_ms or _NO_TIMEOUT_MS, "lease_ms": _LEASE_MS, "strict": self._is_strict}
        timeout_ms = self.timeout_ms and min(self.timeout_ms + _TIMEOUT_MARGIN_MS, _NO_TIMEOUT_MS)
        return present(timeout_ms=timeout_ms, strict=self._is_strict or None) or None

    def _stored_workflow(self) -> dict[str, Any] | None:
        """The workflow that a worker stores under this name."""
        return None

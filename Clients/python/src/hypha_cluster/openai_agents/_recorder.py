"""The state of one run, which the wrappers of its models, tools and guardrails find in a context variable.

A replay runs the SDK's loop again from the start, and the wrappers give it the recorded outcomes. The wrappers have no
state of their own, because concurrent runs share agents, and the SDK keeps tools across an approval.
"""

from __future__ import annotations

import contextlib
import contextvars
import inspect
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal, NoReturn, TypeVar, cast

from .._durable import results
from .._durable.retry import Retry
from .._durable.scope import current_scope
from .._durable.spans import SpanType
from .._frameworks import AgentRun, Span
from .._values import _fields, _walk, to_plain

T = TypeVar("T")

#: None outside a run, and inside its steps.
current: contextvars.ContextVar[Recorder | None] = contextvars.ContextVar("hypha_cluster.openai_agents", default=None)


@contextlib.contextmanager
def recording(recorder: Recorder | None) -> Iterator[None]:
    token = current.set(recorder)
    try:
        yield
    finally:
        current.reset(token)


async def resolved(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


@dataclass
class Recorder:
    run: AgentRun
    retry: Retry | None
    #: The name of the agent whose turn it is.
    agent: str
    #: The application's object, whose changes a replay restores.
    context: Any = None
    #: The number of model calls so far.
    turn: int = 0
    #: How the application has cancelled the stream.
    cancellation: Literal["immediate", "after_turn"] | None = None
    #: The sessions that the run has used, by the id of the application's object.
    sessions: dict[int, Any] = field(default_factory=dict)
    _wrappers: dict[int, tuple[object, object]] = field(default_factory=dict)

    def wrapper(self, original: T, wrap: Callable[[T], T]) -> T:
        """The SDK tells tools and guardrails apart by their identity, so each gets one wrapper."""
        if id(original) not in self._wrappers:
            wrapper = wrap(original)
            self._wrappers[id(original)] = self._wrappers[id(wrapper)] = original, wrapper
        return cast(T, self._wrappers[id(original)][1])

    def key(self, call_id: object) -> str:
        return f"{self.turn}.{call_id}"

    async def step(self, type: SpanType, name: str, body: Callable[[Span], Awaitable[Any]], **options: Any) -> Any:
        """Records a plain value."""

        async def perform(span: Span) -> Any:
            with recording(None):
                return await body(span)

        return await self.run.step(type, name, perform, agent=self.agent, retry=self.retry, **options)

    async def callback(
        self,
        type: SpanType,
        name: str,
        body: Callable[[Span], Awaitable[tuple[Any, dict[str, Any]]]],
        code: Callable[..., Any],
        **options: Any,
    ) -> tuple[Any, dict[str, Any]]:
        """Records `code` of the application. `body` runs it, and returns an object of any class and plain notes about it."""
        fresh: list[Any] = []

        async def perform(span: Span) -> Any:
            value, notes = await body(span)
            fresh.append(value)
            record = _encode(value)
            if "unstored" in record:
                current_scope.get().engine.note_unstored(f"the result of {name} cannot be stored: {record['unstored']}")
            return record | notes

        record = await self.step(type, name, perform, context=self.context, variables=self.run.variables(code), **options)
        return fresh[-1] if fresh else self._replayed(record, name, options.get("key")), record

    def _replayed(self, record: dict[str, Any], name: str, key: object) -> Any:
        try:
            return _decode(record)
        except ValueError as error:
            # The releases before 0.5.0 have recorded a text alone, for work that has to finish.
            if "unstored" in record or "text" not in record:
                self._require_acceptance(f"{self.run.name}/{name}:{key}", str(error))
            return _Text(record.get("text", str(record.get("output"))), name)

    def _require_acceptance(self, place: str, problem: str) -> None:
        engine = current_scope.get().engine
        with engine.lock:
            if place in engine.history.accepted_arguments:
                return
            if engine.history.is_accepting:
                engine.accept(arguments={place: "text"})
                return
        engine.stop(
            f"a replay cannot rebuild the result of {place}: {problem}. Return plain data or a text, or call register_codec "
            "for its class. To continue with only its text, resume or retry with --accept",
            code="mismatch",
        )


def recorded(
    type: SpanType, name: str, function: Callable[..., Any], describe: Callable[..., tuple[object, Any]], **options: Any
) -> Callable[..., Awaitable[Any]]:
    """Makes a callback a step. `describe` receives its arguments, and returns the call's id and a preview."""

    async def wrapper(*args: Any, **kwargs: Any) -> Any:
        if (recorder := current.get()) is None:
            return await resolved(function(*args, **kwargs))

        async def body(_: Span) -> tuple[Any, dict[str, Any]]:
            return await resolved(function(*args, **kwargs)), {}

        call_id, arguments = describe(*args, **kwargs)
        key = recorder.key(call_id)
        return (await recorder.callback(type, name, body, function, key=key, arguments=arguments, **options))[0]

    return wrapper


class _Text:
    """Replaces an object that a replay cannot rebuild, if an operator accepts that. A model receives only its text."""

    def __init__(self, text: str, source: str) -> None:
        self._text, self._source = text, source

    def __repr__(self) -> str:
        return self._text

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"a replay has only the text of the result of {vars(self).get('_source')}, and not its `{name}`; return plain "
            "data, or a dataclass or Pydantic model that is defined outside of functions and declared with storable()"
        )


def _classes(value: Any) -> set[tuple[str, ...]]:
    """The names of the classes in a value, each with those of the attributes that are not its fields."""

    def describe(part: Any) -> tuple[str, ...]:
        others = getattr(part, "__dict__", {}).keys() - _fields(part).keys() if results.fields_of(part) is not None else ()
        return type(part).__name__.partition("[")[0], *sorted(it for it in others if not hasattr(type(part), it))

    return {describe(it) for it in _walk(value) if type(it) not in results.SCALARS}


def _encode(value: Any) -> dict[str, Any]:
    """The first run continues with the value itself, so a copy that lacks something does not count."""
    record: dict[str, Any] = {}
    try:
        plain, form = results.encode(value, Any)
        record = {"output": plain} | ({"form": form} if form else {})
        if _classes(_decode(record | {"output": to_plain(plain)})) != _classes(value):
            record = {}
            raise TypeError(f"a copy of a {type(value).__name__} would lose a class or an attribute")
    except Exception as error:
        # A deployment can still declare its class.
        return record | {"text": str(value), "unstored": str(error)}
    return record


def _decode(record: dict[str, Any]) -> Any:
    """Raises ValueError."""
    if "output" not in record:
        raise ValueError(record.get("unstored"))
    return results.decode(record["output"], record["form"], Any) if "form" in record else record["output"]

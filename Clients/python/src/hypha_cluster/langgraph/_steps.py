"""Runs nodes, routers, tools and the tasks of the functional API as steps.

Only a node can be tried again. An error that a `ToolNode` handles is its tool's recorded result. Other exceptions of tools
and tasks reach middleware and the calling code unchanged. The node's next try replays the finished ones and repeats the
others. The middleware around a tool is a step too, which records the errors that it handles.
"""

from __future__ import annotations

import contextlib
import contextvars
import copy
import dataclasses
import functools
import hashlib
import inspect
import itertools
import secrets
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from langchain_core.messages import ToolMessage
from langchain_core.runnables import Runnable, RunnableConfig
from langchain_core.runnables.config import patch_config, var_child_runnable_config
from langgraph.config import get_config
from langgraph.errors import GraphBubbleUp, GraphInterrupt, GraphRecursionError, ParentCommand, is_invalid_resume
from langgraph.prebuilt.tool_node import ToolCallRequest, ToolNode
from langgraph.types import Command, RetryPolicy

from .._durable.results import SCALARS, fields_of
from .._durable.scope import current_scope
from .._durable.signals import running_loop
from .._durable.spans import SpanType
from .._frameworks import AgentRun, Span, drive, is_refusal
from .._frameworks.state import State
from .._values import present
from ..errors import NonRetryableError, StepFailed
from . import _internals
from ._cache import with_recorded_cache
from ._codec import short_digest
from ._io import step_body
from ._messages import with_message_ids
from ._models import ModelCalls, current_calls, stream_responses
from ._turn import Turn

PLACE = "__hypha_place"

#: How often one `interrupt` call may ask, if its question keeps changing.
_MAX_QUESTIONS = 3

Work = Callable[[RunnableConfig], Awaitable[Any]]


@dataclass(frozen=True)
class Place:
    """A graph within a turn. It travels in the configuration."""

    turn: Turn
    run: AgentRun
    #: None for the root graph, whose nodes are counted. LangGraph enters other graphs midway, so their keys have the
    #: number of the superstep, after this prefix.
    prefix: str | None = None
    #: By node, the failure after which LangGraph's retry policy must not start another step.
    failures: dict[str, StepFailed] = field(default_factory=dict)


def place_of(config: RunnableConfig | None) -> Place | None:
    place: Place | None = (config or {}).get("configurable", {}).get(PLACE)
    return place


def with_checkpoints(graph: Any) -> Any:
    """A subgraph without them would repeat its finished nodes after an interrupt."""
    if graph.checkpointer is False:
        graph = copy.copy(graph)
        graph.checkpointer = None
    return graph


def _position(config: RunnableConfig) -> tuple[str, int | None]:
    """The superstep with the index of the node's `Send`, and that index alone."""
    step, path = config["metadata"]["langgraph_step"], config["metadata"]["langgraph_path"]
    return (f"{step}.{path[1]}", path[1]) if isinstance(path[1], int) else (str(step), None)


def _plain(function: Callable[[RunnableConfig], Any]) -> Work:
    async def work(config: RunnableConfig) -> Any:
        return function(config)

    return work


class _Try:
    """One run of a step's code.

    LangGraph hands a node's answers to its `interrupt` calls in their order. Parallel or replayed tools would then receive
    each other's, so each step has its own list of the answers from the inbox. `Answers` assigns those of the caller.
    """

    has_one_tool_call = False

    def __init__(self, place: Place, span: Span, config: RunnableConfig, is_tool: bool) -> None:
        self.place, self._turn, self._span = place, place.turn, span
        self.scope = current_scope.get()
        # A node's code need not be deterministic, so its next try may skip any operation.
        self.scope.names.is_optional = True
        self._namespace, self._runtime = config["configurable"].get("checkpoint_ns"), _internals.runtime_of(config)
        #: The steps inside it have their own baselines, because its record has to include their changes.
        self._states: dict[int, State] = {}
        self._events: list[Any] = []
        self._interrupts = 0
        #: The id of the latest `interrupt` call's question.
        self._question = ""
        self._asker = self.scope.names.path.split("/")[-2] if is_tool else ""
        if not self._turn.uses_inbox:
            answers = self._answers = self._turn.answers_of(config)
            config = _internals.with_chosen_answers(
                config, lambda: answers.index(self._asker, self._count_interrupt()), answers.keep
            )
        else:
            config = _internals.with_answers(config, self._find_answer)
        if not is_tool:
            config = _internals.with_task_wrapper(config, _task_as_step)
        self.config = _internals.with_stream_writer(config, self._write)
        self.tasks: dict[str, itertools.count[int]] = {}

    def _count_interrupt(self) -> int:
        self._interrupts += 1
        return self._interrupts - 1

    def _find_answer(self, question: Any) -> list[Any]:
        """An answer counts only for the question that the person has seen. A changed one gets another id."""
        turn, place = self._turn, f"{self.scope.names.path}{self._count_interrupt()}"
        # The asked questions have been through storage, which turns a subclass of `str` into a text, for example.
        stored = turn.codec.encode(turn.codec.decode(turn.codec.encode(question)))
        for changes in range(_MAX_QUESTIONS):
            id = self._question = hashlib.sha256(f"{place}{'+' * changes}".encode()).hexdigest()[:32]
            if id not in turn.answers:
                return []
            if turn.codec.encode(turn.questions[id].value) == stored:
                return [turn.answers[id]]
        raise NonRetryableError(
            f"{self.scope.names.path[:-1]} has passed another value to interrupt() after each of {_MAX_QUESTIONS} answers, "
            "so none applies; compute that value in a step, a @task or an earlier node"
        )

    def states(self, code: Any) -> dict[str, State]:
        """The roots for a step inside it."""
        run = self.place.run
        return run.states(present(**{"": self._runtime.context}) | run.variables(code), self._states)

    def _write(self, event: Any) -> None:
        with contextlib.suppress(NonRetryableError):
            self._events.append(self._turn.codec.encode(event))
        self._runtime.stream_writer(event)

    async def perform(self, work: Work) -> dict[str, Any]:
        """Returns the step's value. A step has its own copy of the context variables."""
        turn = self._turn
        current_calls.set(calls := ModelCalls(self.place.run, turn.codec, self._span, self.config))
        _current_try.set(self)
        var_child_runnable_config.set(self.config)
        try:
            outcome = {"result": (result := await work(self.config))}
            if isinstance(result, ToolMessage) and result.status == "error":
                self._span.error = str(result.text)
        except ParentCommand as error:
            # A namespace has the ids of LangGraph's tasks, which differ in a replay.
            graph = None if error.args[0].graph == self._namespace else Command.PARENT
            outcome = {"command": dataclasses.replace(error.args[0], graph=graph)}
        except Exception as error:
            turn.refusals += filter(is_refusal, calls.failures())
            await calls.record_remaining()
            self._claim_interrupt(error)
            if not is_invalid_resume(error) and isinstance(error.__cause__ or error, ValueError):
                self._forget_last_response()
            raise
        await calls.record_remaining()
        return {
            **turn.codec.encode(outcome),
            **present(events=self._events or None, responses=calls.streamed_responses or None),
        }

    def _forget_last_response(self) -> None:
        """No try could succeed with a response that cannot be parsed. It stays if a step or a person has acted on it."""
        engine = self.scope.engine
        with engine.lock:
            inner = (it for it in reversed(engine.history.records.values()) if it.name.startswith(self.scope.names.path))
            last = None if self._interrupts else next((it for it in inner if not it.is_adopted), None)
            if last and last.status == "completed" and last.metadata.get("span", {}).get("type") == "model":
                engine.history.reset_steps[last.name] = last
                engine.forget(last)

    def _claim_interrupt(self, error: Exception) -> None:
        if not self._interrupts:
            return
        if not self._turn.uses_inbox:
            if isinstance(error, GraphInterrupt):
                self._answers.questions += [(it, self._asker) for it in error.args[0]]
            return
        id = self._question
        if isinstance(error, GraphInterrupt) and id not in self._turn.answers:
            error.args = (tuple(dataclasses.replace(it, id=id) for it in error.args[0]),)
        elif is_invalid_resume(error):
            raise GraphInterrupt((self._turn.questions[id],)) from None


_current_try: contextvars.ContextVar[_Try | None] = contextvars.ContextVar("hypha_cluster.try", default=None)


def _result(value: dict[str, Any], turn: Turn, config: RunnableConfig, is_replayed: bool) -> Any:
    if (outer := current_calls.get()) is not None:
        outer.streamed_responses += value.get("responses", ())
    if is_replayed:
        stream_responses(value.get("responses", []), config, turn.codec)
        for event in value.get("events", ()):
            _internals.runtime_of(config).stream_writer(turn.codec.decode(event))
    if "command" in value:
        command = turn.codec.decode(value["command"])
        raise ParentCommand(dataclasses.replace(command, graph=command.graph or config["configurable"]["checkpoint_ns"]))
    return turn.codec.decode(value["result"])


# Nodes


def _applies(policy: RetryPolicy, error: Exception) -> bool:
    on: Any = policy.retry_on
    if isinstance(on, Sequence):
        return isinstance(error, tuple(on))
    return isinstance(error, on) if isinstance(on, type) else bool(on(error))


@dataclass(eq=False)
class Node(Runnable[Any, Any]):
    """A node or a router. Outside a turn it only calls the original."""

    inner: Runnable[Any, Any]
    label: str
    channels: Mapping[str, Any]
    span_type: SpanType = "node"
    policies: Sequence[RetryPolicy] = ()
    has_error_handler: bool = False

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        if config is None or (place := place_of(config)) is None or running_loop():
            return self.inner.invoke(input, config, **kwargs)
        return drive(self._run(place, input, config, _plain(lambda it: self.inner.invoke(input, it, **kwargs))))

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        if config is None or (place := place_of(config)) is None:
            return await self.inner.ainvoke(input, config, **kwargs)
        return await self._run(place, input, config, lambda it: self.inner.ainvoke(input, it, **kwargs))

    def _variables(self, run: AgentRun, input: Any) -> dict[str, Any]:
        """Later nodes see the changes that one makes in the values of its input. The frameworks' own nodes make none."""
        inner = _internals.unwrapped(self.inner)
        variables = run.variables(inner, *(inner.tools_by_name.values() if isinstance(inner, ToolNode) else ()))
        if _internals.is_prebuilt(inner):
            return variables
        values = input if isinstance(input, dict) else fields_of(input) or {"__root__": input}
        return variables | {f"state.{key}": it for key, it in values.items() if type(it) not in SCALARS}

    async def _run(self, place: Place, input: Any, config: RunnableConfig, work: Work) -> Any:
        turn, runtime, (position, index) = place.turn, _internals.runtime_of(config), _position(config)
        identity, has_run = f"{place.run.name}/{self.label}:{place.prefix or ''}{position}", False
        if place.prefix is None and turn.context is None and runtime.context is not None:
            turn.context = runtime.context
            place.run.watch(turn.context)
        key = index if place.prefix is None else place.prefix + position
        if identity in turn.paused:
            place.run.skip_paused(self.label, key)
            raise GraphInterrupt(turn.codec.decode(turn.paused[identity]))
        if identity in place.failures:
            raise place.failures[identity]
        answers = short_digest(list(turn.answers.values())) if turn.answers and place.run is turn.run else None

        async def identified(config: RunnableConfig) -> Any:
            result = await work(config)
            if self.span_type != "node":
                return result
            return with_message_ids(result, self.channels, secrets.token_hex(8), in_place=True)

        async def body(span: Span) -> Any:
            nonlocal has_run
            attempt = _Try(place, span, _internals.rewound(config) if has_run else config, is_tool=False)
            has_run, attempt.has_one_tool_call = True, _internals.is_one_tool_call(input)
            return await attempt.perform(identified) | present(answers=answers)

        def is_pause(error: Exception) -> bool:
            policy = next((it for it in self.policies if _applies(it, error)), None)
            has_tries = policy is not None and runtime.execution_info.node_attempt < policy.max_attempts
            return has_tries or isinstance(error, GraphBubbleUp) or is_invalid_resume(error)

        def is_final(error: Exception) -> bool:
            is_hopeless = isinstance(error, GraphRecursionError) or error in turn.refusals
            return is_hopeless or self.has_error_handler or bool(self.policies)

        try:
            step = place.run.step(
                self.span_type,
                self.label,
                step_body(body),
                key=key,
                context=runtime.context,
                variables=self._variables(place.run, input),
                retry=turn.options.retry,
                is_pause=is_pause,
                is_handled=is_final,
            )
            # The nodes of a graph that a node calls are a part of that node's progress.
            is_own, node = place.run is turn.run, f"{self.label}:{index}"
            value = await (turn.run_node(step, _internals.checkpoint_of(config), node) if is_own else step)
        except GraphInterrupt as error:
            if place.run is turn.run:
                turn.paused[identity] = turn.codec.encode(error.args[0])
            raise
        except StepFailed as error:
            place.failures[identity] = error
            raise
        if value.get("answers") != answers:
            raise NonRetryableError(
                f"the node {self.label} was recorded after another decision; to change a decision, fork from its approval"
            )
        return _result(value, turn, config, not has_run)


@dataclass(eq=False)
class Subgraph(Runnable[Any, Any]):
    """A graph that is a node. It needs no step, because its own nodes have theirs."""

    inner: Runnable[Any, Any]
    label: str

    @contextlib.contextmanager
    def _enter(self, config: RunnableConfig | None) -> Iterator[tuple[Any, RunnableConfig | None]]:
        if config is None or (place := place_of(config)) is None:
            yield self.inner, config
            return
        prefix = f"{place.prefix or ''}{_position(config)[0]}.{self.label}."
        graph = with_recorded_cache(with_checkpoints(self.inner), place.run, place.turn.codec)
        try:
            yield graph, patch_config(config, configurable={PLACE: dataclasses.replace(place, prefix=prefix)})
        except GraphInterrupt as error:
            error.args = (tuple(sorted(error.args[0], key=place.turn.rank)),)
            raise

    def invoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        with self._enter(config) as (graph, config):
            return graph.invoke(input, config, **kwargs)

    async def ainvoke(self, input: Any, config: RunnableConfig | None = None, **kwargs: Any) -> Any:
        with self._enter(config) as (graph, config):
            return await graph.ainvoke(input, config, **kwargs)


# Tools and tasks


async def _inner_step(
    outer: _Try, type: SpanType, name: str, key: str, arguments: Any, config: RunnableConfig, work: Work, code: Any
) -> Any:
    """`work` runs `code`, which is a tool or the function of a task."""
    has_run = False

    async def body(span: Span) -> Any:
        nonlocal has_run
        has_run = True
        attempt = _Try(outer.place, span, config, is_tool=type != "node")
        attempt.has_one_tool_call = type == "internal"
        return await attempt.perform(work)

    value = await outer.place.run.try_step(
        type,
        name,
        step_body(body),
        key=key,
        arguments=arguments,
        states=outer.states(code),
        is_pause=lambda error: isinstance(error, GraphBubbleUp),
    )
    if type == "tool":
        await outer.place.turn.save_progress()
    return _result(value, outer.place.turn, config, not has_run)


def run_tool(
    type: SpanType, request: ToolCallRequest, config: RunnableConfig, execute: Callable[[RunnableConfig], Any]
) -> Any:
    return execute(config) if running_loop() else drive(arun_tool(type, request, config, _plain(execute)))


async def arun_tool(type: SpanType, request: ToolCallRequest, config: RunnableConfig, work: Work) -> Any:
    if place_of(config) is None or (outer := _current_try.get()) is None or (type == "tool" and request.tool is None):
        return await work(config)
    call = request.tool_call
    name = request.tool.name if request.tool and type == "tool" else f"{call['name']}.middleware"
    is_direct = config["configurable"]["checkpoint_ns"] == outer.config["configurable"]["checkpoint_ns"]
    # Providers repeat and omit the ids of calls. Middleware may add hidden arguments, such as credentials.
    parameters = request.tool.args if request.tool else call["args"]
    arguments = {name: it for name, it in call["args"].items() if name in parameters}
    key = short_digest([call.get("id"), arguments, is_direct or _position(config)])
    if not (is_direct and outer.has_one_tool_call):
        # A replayed tool starts no subgraph, so a shared count would give its checkpoints to the next tool.
        config = _internals.with_subgraphs_from(config, int(short_digest([name, key]), 16))
    return await _inner_step(outer, type, name, key, arguments, config, work, request.tool)


def _task_as_step(function: Any) -> Any:
    """Like LangGraph, this recognizes tasks by the order of their calls."""
    if (outer := _current_try.get()) is None:
        return function
    name = getattr(function, "__name__", "task")
    key = str(next(outer.tasks.setdefault(name, itertools.count(1))))

    @functools.wraps(function)
    async def run_async(*args: Any, **kwargs: Any) -> Any:
        return await _inner_step(outer, "node", name, key, None, get_config(), lambda _: function(*args, **kwargs), function)

    @functools.wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        work = _plain(lambda _: function(*args, **kwargs))
        return drive(_inner_step(outer, "node", name, key, None, get_config(), work, function))

    return run_async if inspect.iscoroutinefunction(function) else run

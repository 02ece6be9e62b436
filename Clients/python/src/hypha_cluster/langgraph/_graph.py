"""`durable`, which returns a copy of a compiled graph whose calls in a task are turns."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, Literal, TypeVar, cast

from langchain_core.runnables import RunnableConfig, RunnableSerializable
from langchain_core.runnables.config import ensure_config
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.constants import CONFIG_KEY_CHECKPOINTER, START
from langgraph.errors import GraphRecursionError, NodeCancelledError, NodeTimeoutError
from langgraph.graph.state import CompiledStateGraph
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from langgraph.types import Command

from .._durable.retry import Retry
from .._durable.signals import running_loop
from .._frameworks import AgentRun, check_options, drive, framework_endings
from .._task import current_task
from .._values import Duration
from ..errors import Cancelled, StepFailed
from ._cache import with_recorded_cache
from ._checkpointer import Checkpointer
from ._classes import declare_schemas
from ._internals import INTERRUPT, copy_tool_node, intercept_tools, is_inside_graph, is_prebuilt, unwrapped
from ._messages import with_completions, with_message_ids
from ._steps import PLACE, Node, Place, Subgraph, arun_tool, run_tool, with_checkpoints
from ._turn import Options, Turn

G = TypeVar("G", bound=Pregel[Any, Any, Any, Any])
_STOPS = Exception, GeneratorExit, Cancelled, asyncio.CancelledError

framework_endings += [GraphRecursionError, NodeTimeoutError]


def durable(
    graph: G,
    *,
    name: str | None = None,
    interrupts: Literal["inbox", "return"] = "inbox",
    approvers: Sequence[str] | None = None,
    approval_timeout: Duration | None = None,
    retry: Retry | None = None,
) -> G:
    """Returns a graph whose nodes, model calls and tools are steps of the calling task. Elsewhere it runs as before.

    In a task, a call with a `thread_id` keeps its checkpoints in the cluster.

    Args:
        graph: A compiled graph, an agent from `create_agent`, or an `@entrypoint`.
        name: For its steps; by default that of the graph.
        interrupts: With `inbox`, a call waits for the answers. With `return`, its caller passes `Command(resume=…)`.
        approvers: The agents that may decide the requests of `HumanInTheLoopMiddleware`.
        approval_timeout: After it, an approval is rejected, and a question raises `TimeoutError`.
        retry: For nodes without a retry policy or an error handler; one try by default.
    """
    if not isinstance(graph, Pregel):
        raise TypeError(f"graph: expected a compiled graph such as builder.compile(), found {type(graph).__name__}")
    if interrupts not in ("inbox", "return"):
        raise ValueError(f"interrupts: expected inbox or return, found {interrupts!r}")
    check_options(retry, approvers)
    saver = graph.checkpointer
    if isinstance(saver, InMemorySaver) and not isinstance(saver.serde, JsonPlusSerializer):
        raise TypeError(f"a durable graph stores JSON, and would not use {type(saver.serde).__name__}; remove serde=")
    if isinstance(saver, InMemorySaver | bool | None):
        saver = Checkpointer()
    if not isinstance(saver, Checkpointer):
        raise TypeError(
            f"a durable graph keeps its threads in the cluster, and would not see those of {type(saver).__name__}; "
            "compile it with hypha_cluster.langgraph.Checkpointer()"
        )
    declare_schemas(graph)
    result = _instrumented(graph)
    result = _copy_as(_durable_class(result.__class__), result)
    result._options = Options(name or graph.get_name(), interrupts, approvers, approval_timeout, retry, saver)
    return cast(G, result)


@functools.cache
def _durable_class(base: type) -> type:
    return type(base.__name__, (_Durable, base), {"_base": base})


def _copy_as(kind: type, graph: object) -> Any:
    """`Pregel.copy` would validate the graph again in every call."""
    result: Any = object.__new__(kind)
    vars(result).update(vars(graph))
    return result


def _with_tool_steps(runnable: Any) -> Any:
    """Returns a copy of a `ToolNode`, which may be inside wrappers such as `with_fallbacks`."""
    if isinstance(runnable, ToolNode):
        intercept_tools(runnable := copy_tool_node(runnable), run_tool, arun_tool)
    for field in ("bound", "runnable"):
        if isinstance(runnable, RunnableSerializable) and (inner := vars(runnable).get(field)) is not None:
            return runnable.model_copy(update={field: _with_tool_steps(inner)})
    return runnable


def _add_tool_steps(graph: Any) -> None:
    """For a graph that LangGraph has found in the code of a node. That code would not call a copy."""
    for node in getattr(graph, "nodes", {}).values():
        if isinstance(runnable := unwrapped(node.bound), ToolNode):
            intercept_tools(runnable, run_tool, arun_tool)
        for subgraph in node.subgraphs:
            _add_tool_steps(subgraph)


def _instrumented(graph: Any) -> Any:
    if isinstance(graph, _Durable):
        return graph._plain()
    result = _copy_as(type(graph), graph)
    result.nodes = {}
    for name, node in graph.nodes.items():
        bound = node.bound
        if isinstance(bound, Pregel):
            bound = Subgraph(_instrumented(bound), name)
        elif name != START:
            policies = node.retry_policy or graph.retry_policy
            for subgraph in node.subgraphs:
                _add_tool_steps(subgraph)
            bound = Node(
                _with_tool_steps(bound), name, graph.channels, "node", policies, node.error_handler_node is not None
            )
        result.nodes[name] = node.copy({"bound": bound, "writers": list(node.writers)})
    if isinstance(graph, CompiledStateGraph):
        _wrap_routers(result)
    return result


def _wrap_routers(graph: Any) -> None:
    """They are the last writers of their node. Those of the framework depend only on the state, and need no step."""
    for start, branches in graph.builder.branches.items():
        writers = graph.nodes[start].writers
        del writers[len(writers) - len(branches) :]
        for name, branch in branches.items():
            if not is_prebuilt(branch.path):
                branch = branch._replace(path=Node(branch.path, f"{start}.{name}", {}, "internal"))
            graph.attach_branch(start, name, branch)


def _interrupts(chunk: Any, version: str | None) -> Any:
    if version == "v2":
        return chunk.get("interrupts") or _interrupts(chunk["data"], None)
    payload = chunk[-1] if isinstance(chunk, tuple) and chunk else chunk
    return payload.get(INTERRUPT) if isinstance(payload, dict) else None


class _Call:
    """The passes of one `stream` or `astream`. A graph that a node calls is a part of that node's turn."""

    def __init__(self, graph: _Durable, input: Any, config: RunnableConfig | None, options: dict[str, Any]) -> None:
        self.graph, self._input, self._options = graph._plain(), input, options
        self._held_interrupts: list[tuple[str, Any]] = []
        self._held_states: list[Any] = []
        self._config: Any = dict(config or {})
        given, inherited = graph._configurable(config), graph._inherited(config)
        self._is_root = not is_inside_graph(inherited)
        thread_id = given.get("thread_id") if self._is_root and self.graph.checkpointer is not False else None
        run = graph._begin([thread_id, input], options.get("context"))
        is_resumed = isinstance(input, Command) and input.resume is not None
        uses_inbox = self._is_root and graph._options.interrupts == "inbox" and not is_resumed
        self._turn = inherited[PLACE].turn if PLACE in inherited else Turn(run, graph._options, thread_id, uses_inbox)
        self._place = Place(self._turn, run, None if self._is_root else "")
        defaults = {"thread_id": self._turn.thread_id} if self._is_root and thread_id is None else {}
        self._config["configurable"] = defaults | self._config.get("configurable", {}) | {PLACE: self._place}
        self.graph = with_recorded_cache(with_checkpoints(self.graph), run, self._turn.codec)

    async def begin(self) -> None:
        if self._is_root:
            await self._turn.begin()
            self.graph.checkpointer, self._options["durability"] = self._turn.tables, "sync"
            self._turn.edits_state = isinstance(self._input, Command) and bool(self._input.update)
            self._complete_stopped_turn()
        self._input = with_message_ids(self._input, self.graph.channels, self._turn.seed + self._place.run.name)

    def _complete_stopped_turn(self) -> None:
        tables, codec = self._turn.tables, self._turn.codec
        if (address := tables.stopped(self._config)) is None:
            return

        def completion(channel: str) -> Any:
            # Only the graph can read a `DeltaChannel`.
            config = {"configurable": {"thread_id": self._turn.thread_id, "checkpoint_id": address[1]}}
            history = self.graph.get_state(config).values.get(channel)
            return codec.decode(tables.completion(address, channel, codec.encode(history))) if type(history) is list else []

        self._input = with_completions(self._input, self.graph.channels, completion)

    def start(self, method: Any) -> Any:
        return method(self._input, self._config, **self._options)

    def _mode(self, chunk: Any) -> Any:
        if self._options.get("version") == "v2":
            return chunk["type"]
        modes = self._options.get("stream_mode") or self.graph.stream_mode
        return chunk[-2] if isinstance(modes, list) else modes

    def shows(self, chunk: Any) -> bool:
        """Holds back the interrupts that the call returns, and the states that follow them."""
        if self._is_root and (interrupts := _interrupts(chunk, self._options.get("version"))):
            if not self._turn.uses_inbox:
                self._held_interrupts.append((self._turn.rank(interrupts[0]), chunk))
        elif self._held_interrupts and self._mode(chunk) == "values":
            self._held_states.append(chunk)
        else:
            return True
        return False

    def held_chunks(self) -> list[Any]:
        return [chunk for _, chunk in sorted(self._held_interrupts, key=lambda it: it[0])] + self._held_states

    async def resume(self) -> bool:
        if not self._is_root or (command := await self._turn.next_input()) is None:
            return False
        self._input, self.graph.checkpointer = command, self._turn.tables
        self._config.pop("run_id", None)
        self._config["configurable"].pop("checkpoint_id", None)
        if self._turn.context is not None:
            self._options["context"] = self._turn.context
        return True

    async def stop(self, error: BaseException) -> None:
        if self._is_root and isinstance(error, GeneratorExit):
            await self._turn.save_early()
        elif self._is_root:
            await self._turn.save_failure(error)
        if isinstance(error, NodeCancelledError) and isinstance(error.__cause__, Cancelled):
            raise error.__cause__ from None
        if isinstance(error, StepFailed):
            # Its cause shows where the node has failed. The frames of LangGraph's loop would bury that.
            raise error.with_traceback(None)


class _Durable:
    """Overrides the methods of `Pregel` on which all others build."""

    _base: type
    _options: Options
    config: RunnableConfig | None

    def _plain(self, checkpointer: Any = None) -> Any:
        graph = _copy_as(self._base, self)
        graph.checkpointer = checkpointer or graph.checkpointer
        del graph._options
        return graph

    def copy(self, update: dict[str, Any] | None = None) -> Any:
        graph = _copy_as(type(self), self._plain().copy(update))
        graph._options = self._options
        return graph

    def _configurable(self, config: RunnableConfig | None) -> dict[str, Any]:
        return {**(self.config or {}).get("configurable", {}), **(config or {}).get("configurable", {})}

    def _inherited(self, config: RunnableConfig | None) -> dict[str, Any]:
        """As in LangGraph, a call with a thread of its own does not belong to the calling graph."""
        given = self._configurable(config)
        return given if given.get("thread_id") is not None else ensure_config().get("configurable", {})

    def _begin(self, identity: object, context: object = None) -> AgentRun:
        run = AgentRun.begin(self._options.name, identity, context)
        assert run is not None
        return run

    def _refuse_event_loop(self, method: str) -> None:
        if running_loop():
            raise RuntimeError(f"{method}() of a durable graph would block the event loop; use a{method}() in async code")

    def stream(self, input: Any, config: RunnableConfig | None = None, **options: Any) -> Iterator[Any]:
        if current_task() is None:
            yield from self._plain().stream(input, config, **options)
            return
        if PLACE not in self._inherited(config):
            self._refuse_event_loop("invoke")
        drive((call := _Call(self, input, config, options)).begin())
        while True:
            try:
                with contextlib.closing(call.start(call.graph.stream)) as chunks:
                    yield from filter(call.shows, chunks)
            except _STOPS as error:
                drive(call.stop(error))
                raise
            if not drive(call.resume()):
                yield from call.held_chunks()
                return

    async def astream(self, input: Any, config: RunnableConfig | None = None, **options: Any) -> AsyncIterator[Any]:
        if current_task() is None:
            async with contextlib.aclosing(self._plain().astream(input, config, **options)) as chunks:
                async for chunk in chunks:
                    yield chunk
            return
        await (call := _Call(self, input, config, options)).begin()
        while True:
            try:
                async with contextlib.aclosing(call.start(call.graph.astream)) as chunks:
                    async for chunk in chunks:
                        if call.shows(chunk):
                            yield chunk
            except _STOPS as error:
                await call.stop(error)
                raise
            if not await call.resume():
                for chunk in call.held_chunks():
                    yield chunk
                return

    # A replay has to see the state that the first run saw, and must not repeat an update.

    def _access(self, config: RunnableConfig, blocking_method: str | None = None) -> Turn | None:
        """None outside a task, and when a parent graph passes its own checkpointer."""
        given = self._configurable(config)
        if current_task() is None or given.get("thread_id") is None or CONFIG_KEY_CHECKPOINTER in given:
            return None
        if blocking_method is not None:
            self._refuse_event_loop(blocking_method)
        return Turn(self._begin(given["thread_id"]), self._options, given["thread_id"])

    async def _reader(self, turn: Turn | None) -> Any:
        if turn is not None:
            await turn.read()
        return self._plain(turn and turn.tables)

    def get_state(self, config: RunnableConfig, **options: Any) -> Any:
        return drive(self._reader(self._access(config, "get_state"))).get_state(config, **options)

    async def aget_state(self, config: RunnableConfig, **options: Any) -> Any:
        return await (await self._reader(self._access(config))).aget_state(config, **options)

    def get_state_history(self, config: RunnableConfig, **options: Any) -> Any:
        return drive(self._reader(self._access(config, "get_state_history"))).get_state_history(config, **options)

    async def aget_state_history(self, config: RunnableConfig, **options: Any) -> AsyncIterator[Any]:
        async for state in (await self._reader(self._access(config))).aget_state_history(config, **options):
            yield state

    def bulk_update_state(self, config: RunnableConfig, supersteps: Any) -> Any:
        if (turn := self._access(config, "update_state")) is None:
            return self._plain().bulk_update_state(config, supersteps)
        drive(turn.begin())
        return drive(turn.save(self._plain(turn.tables).bulk_update_state(config, supersteps)))["result"]

    async def abulk_update_state(self, config: RunnableConfig, supersteps: Any) -> Any:
        if (turn := self._access(config)) is None:
            return await self._plain().abulk_update_state(config, supersteps)
        await turn.begin()
        return (await turn.save(await self._plain(turn.tables).abulk_update_state(config, supersteps)))["result"]

"""Everything that this package needs from LangGraph beyond its public interface. `verify` checks it on import."""

from __future__ import annotations

import copy
import dataclasses
import functools
import importlib.metadata
import inspect
import itertools
import pkgutil
import sys
import types
from collections.abc import Callable, Mapping
from typing import Any

from langchain_core.language_models import BaseChatModel, chat_models
from langchain_core.runnables import RunnableConfig
from langchain_core.runnables.config import patch_config
from langgraph.prebuilt import ToolNode
from langgraph.prebuilt.tool_node import ToolCallRequest
from langgraph.types import interrupt

INTERRUPT = "__interrupt__"
_RUNTIME, _SCRATCHPAD, _CALL, _RESUMING = "__pregel_runtime", "__pregel_scratchpad", "__pregel_call", "__pregel_resuming"
_TOOL_METHODS = "_execute_tool_sync", "_execute_tool_async"
_MIDDLEWARE_METHODS = "_run_one", "_arun_one"
_MODEL_METHODS = [
    f"_{prefix}{it}" for it in ("generate_with_cache", "replay_v2_events_for_cache_hit") for prefix in ("", "a")
]
_CHECKPOINT_MAP, _SEND, _RESUME = "checkpoint_map", "__pregel_send", "__resume__"


def _find(name: str) -> Any:
    try:
        return pkgutil.resolve_name(f"langgraph.{name}")
    except (ImportError, AttributeError):
        return None


_MESSAGE_STREAM = _find("pregel._messages:StreamMessagesHandler")
chunks_to_events: Any = getattr(chat_models, "chunks_to_events", None)


def verify() -> None:
    constants = getattr(_find("_internal._constants"), "__dict__", {}).values()
    fields = getattr(_find("_internal._scratchpad:PregelScratchpad"), "__dataclass_fields__", ())
    changed = [
        it
        for it in (INTERRUPT, _RUNTIME, _SCRATCHPAD, _CALL, _RESUMING, _CHECKPOINT_MAP, _SEND, _RESUME)
        if it not in constants
    ]
    changed += [
        it
        for it in ("resume", "get_null_resume", "interrupt_counter", "call_counter", "subgraph_counter")
        if it not in fields
    ]
    changed += [] if "value" in inspect.signature(interrupt).parameters else ["interrupt"]
    changed += [] if _MESSAGE_STREAM else ["StreamMessagesHandler"]
    changed += [] if chunks_to_events else ["chunks_to_events"]
    changed += [f"BaseChatModel.{it}" for it in _MODEL_METHODS if not hasattr(BaseChatModel, it)]
    for name in _TOOL_METHODS + _MIDDLEWARE_METHODS:
        first, last = ("request", "config") if name in _TOOL_METHODS else ("call", "tool_runtime")
        method = getattr(ToolNode, name, lambda: None)
        if list(inspect.signature(method).parameters) != ["self", first, "input_type", last]:
            changed.append(f"ToolNode.{name}")
    if changed:
        raise RuntimeError(
            f"hypha_cluster.langgraph does not support langgraph {importlib.metadata.version('langgraph')}, "
            f"which has changed {', '.join(changed)}; upgrade hypha-cluster, "
            "or install the versions that hypha-cluster[langgraph] names"
        )


verify()

# Channels


def is_state_channel(name: str) -> bool:
    """The others determine the next nodes."""
    return not name.startswith(("__pregel", "__start__", "branch:", "join:"))


def delta_channels(metadata: Mapping[str, Any]) -> list[str]:
    """The `DeltaChannel`s that have no snapshot in this checkpoint."""
    return list(metadata.get("counters_since_delta_snapshot") or ())


def is_snapshot(value: Any) -> bool:
    return type(value).__name__ == "_DeltaSnapshot"


def snapshot_of(value: Any) -> Any:
    return _find("checkpoint.serde.types:_DeltaSnapshot")(value)


def snapshot_value(value: Any) -> Any:
    return value.value if is_snapshot(value) else value


def transcript_change(value: Any) -> tuple[int, list[Any]] | None:
    """A `TranscriptChannel` passes a checkpointer only the number of the elements that it keeps, and the new ones."""
    return (value.base, [it.value for it in value.entries]) if type(value).__name__ == "_TranscriptWrite" else None


# The configuration of a node


def is_inside_graph(configurable: Mapping[str, Any]) -> bool:
    return _RUNTIME in configurable


def checkpoint_of(config: RunnableConfig) -> tuple[str, str]:
    """The namespace and the id of the checkpoint from which a node runs."""
    namespace = config["configurable"]["checkpoint_ns"].rpartition("|")[0]
    ids = config["configurable"].get(_CHECKPOINT_MAP, {})
    # A `@task` lists the checkpoint of its node again.
    return next((it for it in ids.items() if it[1] == ids.get(namespace)), (namespace, ""))


def streams_messages(handler: object) -> bool:
    return isinstance(handler, _MESSAGE_STREAM)


def runtime_of(config: RunnableConfig) -> Any:
    return config["configurable"][_RUNTIME]


def with_stream_writer(config: RunnableConfig, write: Callable[[Any], None]) -> RunnableConfig:
    return patch_config(config, configurable={_RUNTIME: runtime_of(config).override(stream_writer=write)})


def with_task_wrapper(config: RunnableConfig, wrap: Callable[[Any], Any]) -> RunnableConfig:
    """Replaces the function of each `@task` that the node starts."""

    def start(function: Any, *args: Any, **kwargs: Any) -> Any:
        return config["configurable"][_CALL](wrap(function), *args, **kwargs)

    return patch_config(config, configurable={_CALL: start}) if _CALL in config["configurable"] else config


def _with_scratchpad(config: RunnableConfig, **changes: Any) -> RunnableConfig:
    return patch_config(
        config, configurable={_SCRATCHPAD: dataclasses.replace(config["configurable"][_SCRATCHPAD], **changes)}
    )


def answer_count(config: RunnableConfig) -> int:
    scratchpad = config["configurable"][_SCRATCHPAD]
    return len(scratchpad.resume) + (scratchpad.get_null_resume(False) is not None)


def with_chosen_answers(
    config: RunnableConfig, choose: Callable[[], int | None], keep: Callable[[int], int]
) -> RunnableConfig:
    """`choose` returns the index of the answer for an `interrupt` call, and `keep` the number of answers to store."""
    scratchpad, is_withheld = config["configurable"][_SCRATCHPAD], False

    def index() -> int:
        nonlocal is_withheld
        if (chosen := choose()) is not None and chosen <= len(scratchpad.resume):
            return chosen
        is_withheld = True
        return sys.maxsize

    def new_answer(consume: bool = False) -> Any:
        nonlocal is_withheld
        was_withheld, is_withheld = is_withheld, False
        return None if was_withheld else scratchpad.get_null_resume(consume)

    def send(writes: Any) -> None:
        config["configurable"][_SEND](
            [(name, scratchpad.resume[: keep(len(it))] if name == _RESUME else it) for name, it in writes]
        )

    return _with_scratchpad(
        patch_config(config, configurable={_SEND: send}), interrupt_counter=index, get_null_resume=new_answer
    )


def with_answers(config: RunnableConfig, find: Callable[[Any], list[Any]]) -> RunnableConfig:
    """`find` receives the value of each `interrupt` call, and returns a list with its answer, or an empty one."""
    answers: list[Any] = []

    def index() -> int:
        number = len(answers)
        answers.extend(find(sys._getframe(1).f_locals["value"]))
        return number

    return _with_scratchpad(config, interrupt_counter=index, resume=answers)


def with_subgraphs_from(config: RunnableConfig, number: int) -> RunnableConfig:
    return _with_scratchpad(config, subgraph_counter=itertools.count(number).__next__)


def rewound(config: RunnableConfig) -> RunnableConfig:
    """LangGraph finds the checkpoints of a node's tasks and subgraphs by counting, so each try has to count from 0."""
    for counter in ("call_counter", "subgraph_counter"):
        object.__setattr__(config["configurable"][_SCRATCHPAD], counter, itertools.count().__next__)
    return patch_config(config, configurable={_RESUMING: True})


# Nodes and tools


def unwrapped(runnable: Any) -> Any:
    """The runnable inside wrappers such as `with_fallbacks`."""
    while (inner := getattr(runnable, "bound", None) or getattr(runnable, "runnable", None)) is not None:
        runnable = inner
    return runnable


def is_prebuilt(runnable: Any) -> bool:
    """Whether it runs a function of the framework, and not one of the application."""
    function = getattr(runnable, "func", None) or getattr(runnable, "afunc", None)
    return (getattr(function, "__module__", None) or "").startswith(("langgraph.", "langchain."))


def is_one_tool_call(input: Any) -> bool:
    match input:
        case [{"type": "tool_call"}] | {"__type": "tool_call_with_context"}:
            return True
    return False


def copy_tool_node(node: ToolNode) -> ToolNode:
    result = copy.copy(node)
    for name, value in vars(node).items():
        if inspect.ismethod(value) and value.__self__ is node:
            setattr(result, name, types.MethodType(value.__func__, result))
    return result


def intercept_tools(node: ToolNode, plain: Callable[..., Any], asynchronous: Callable[..., Any]) -> None:
    """The functions receive a span's type, a request, its configuration, and a function that runs it with a configuration.

    An `internal` span includes the middleware around a tool.
    The public `wrap_tool_call` cannot be added to an existing node, and would change which exceptions the node handles.
    """

    def execute(intercept: Callable[..., Any], method: Any, request: Any, input_type: str, config: RunnableConfig) -> Any:
        return intercept("tool", request, config, functools.partial(method, node, request, input_type))

    def wrap(intercept: Callable[..., Any], method: Any, call: Any, input_type: str, runtime: Any) -> Any:
        def run(config: RunnableConfig) -> Any:
            return method(node, call, input_type, dataclasses.replace(runtime, config=config))

        request = ToolCallRequest(call, node.tools_by_name.get(call["name"]), runtime.state, runtime)
        return intercept("internal", request, runtime.config, run)

    if node._wrap_tool_call or node._awrap_tool_call:
        for name, intercept in zip(_MIDDLEWARE_METHODS, (plain, asynchronous), strict=True):
            setattr(node, name, functools.partial(wrap, intercept, getattr(type(node), name)))
    for name, intercept in zip(_TOOL_METHODS, (plain, asynchronous), strict=True):
        setattr(node, name, functools.partial(execute, intercept, getattr(type(node), name)))

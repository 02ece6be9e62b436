"""Makes the calls of any LangChain chat model steps. A callback handler opens and finishes them, and forwards streamed text.

A blocking call on an event loop cannot wait for the journal, so it is recorded at the end of its node or tool. When that
runs again, the call takes its response from the journal without being an operation.
"""

from __future__ import annotations

import contextvars
import enum
import itertools
import json
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from langchain_core.callbacks import BaseCallbackHandler, CallbackManager
from langchain_core.messages import BaseMessage
from langchain_core.outputs import Generation, LLMResult
from langchain_core.runnables import RunnableConfig
from langchain_core.tracers.context import register_configure_hook
from langgraph.constants import TAG_NOSTREAM

from .._durable.scope import current_scope
from .._durable.signals import current_owner, running_loop
from .._frameworks import AgentRun, OpenStep, Span, drive
from ._codec import Codec, short_digest
from ._internals import streams_messages
from ._responses import blocking_calls, intercept_requests, started_calls

_ROLES = {"human": "user", "ai": "assistant", "AIMessageChunk": "assistant"}


def _readable(message: BaseMessage) -> dict[str, Any]:
    calls = getattr(message, "tool_calls", None)
    return {"role": _ROLES.get(message.type, message.type), "content": message.content} | (
        {"tool_calls": calls} if calls else {}
    )


def _response_text(message: BaseMessage) -> str:
    calls = (
        f"{it['name']}({json.dumps(it['args'], ensure_ascii=False, default=str)})"
        for it in getattr(message, "tool_calls", ())
    )
    return "\n".join(filter(None, [message.text, *calls]))


class _State(enum.Enum):
    STARTED = enum.auto()
    #: It has received its response from the journal.
    REPLAYED = enum.auto()
    #: Its outcome has yet to be recorded.
    ENDED = enum.auto()
    RECORDED = enum.auto()


@dataclass(eq=False)
class _Call:
    owner: ModelCalls
    id: UUID
    prompt: list[BaseMessage]
    tags: list[str]
    metadata: dict[str, Any]
    #: The number of the enclosing step's earlier calls through the gateway.
    gateway_calls: int
    state: _State = _State.STARTED
    step: OpenStep | None = None
    outcome: Sequence[Generation] | BaseException = ()
    #: The encoded response that an earlier run has recorded.
    recorded: Any = None
    #: The key of its step, if that has to begin after the call.
    key: str | None = None

    @property
    def open_step(self) -> OpenStep | None:
        return None if self.step is None or self.step.is_replayed else self.step

    async def open(self, key: str | None) -> OpenStep:
        self.step = await self.owner.run.open_step("model", "model", key=key, model=self.metadata.get("ls_model_name"))
        self.recorded = self.step.value
        return self.step

    def replay(self) -> Any:
        if self.state is not _State.STARTED or self.recorded is None:
            return None
        self.state, self.outcome = _State.REPLAYED, self.owner.codec.decode(self.recorded)
        return self.owner.codec.decode(self.recorded)

    async def finish(self, generations: Sequence[Generation]) -> None:
        if self.state is _State.STARTED:
            self.outcome = generations
            await self.record()

    async def record(self) -> None:
        """A request that has ignored its recorded response gets another step, because it has used tokens."""
        self.state = _State.RECORDED
        step = self.open_step or await self.open(self.key or self.id.hex[-12:])
        if isinstance(self.outcome, BaseException):
            await step.fail(self.outcome)
            return
        span, message = step.span, getattr(self.outcome[0], "message", None)
        span._gateway_calls = self.gateway_calls
        # LangChain marks a response from the application's cache with a cost of 0.
        if message is not None and (usage := getattr(message, "usage_metadata", None)) and usage.get("total_cost") != 0:
            model = message.response_metadata.get("model_name") or self.metadata.get("ls_model_name") or "unknown"
            cached = usage.get("input_token_details", {}).get("cache_read") or 0
            span.usage(model, usage.get("input_tokens", 0), usage.get("output_tokens", 0), cached)
        if message is not None and span.is_recording:
            span.record([_readable(it) for it in self.prompt], _response_text(message))
        await step.finish(self.owner.codec.encode(list(self.outcome)))


current_calls: contextvars.ContextVar[ModelCalls | None] = contextvars.ContextVar("hypha_cluster.models", default=None)
register_configure_hook(current_calls, inheritable=False)


def _callback(method: Callable[..., Coroutine[Any, Any, None]]) -> Any:
    """Makes it async on an event loop, and plain elsewhere. For a blocking call, LangChain runs it on another loop."""

    def bind(self: ModelCalls) -> Any:
        async def on_loop(*args: Any, **kwargs: Any) -> None:
            await method(self, *args, can_wait=running_loop() is loop, **kwargs)

        loop = running_loop()
        return on_loop if loop else lambda *args, **kwargs: drive(method(self, *args, can_wait=True, **kwargs))

    return property(bind)


def _message_streams(config: RunnableConfig) -> list[BaseCallbackHandler]:
    """The handlers of `stream_mode="messages"`."""
    return list(filter(streams_messages, getattr(config.get("callbacks"), "inheritable_handlers", ())))


def stream_responses(responses: list[Any], config: RunnableConfig, codec: Codec) -> None:
    """Repeats the `streamed_responses` of a replayed step."""
    for generation, tags, metadata in codec.decode(responses):
        [manager] = CallbackManager(_message_streams(config), tags=tags, metadata=metadata).on_chat_model_start({}, [[]])
        manager.on_llm_end(LLMResult(generations=[[generation]]))


class ModelCalls(BaseCallbackHandler):
    """The model calls in one try of a node or tool."""

    run_inline = raise_error = True

    def __init__(self, run: AgentRun, codec: Codec, span: Span, config: RunnableConfig) -> None:
        super().__init__()
        self.run, self.codec, self._span = run, codec, span
        self._namespace, self._is_streamed = (
            config["metadata"].get("langgraph_checkpoint_ns"),
            bool(_message_streams(config)),
        )
        self._owner, self._scope = current_owner(), current_scope.get()
        self._calls: dict[UUID, _Call] = {}
        self._blocking_numbers = itertools.count(1)
        #: Encoded, and including those of the steps inside.
        self.streamed_responses: list[Any] = []

    @_callback
    async def on_chat_model_start(self, _: Any, messages: list[Any], *, run_id: UUID, can_wait: bool, **given: Any) -> None:
        metadata, is_batch, key = given.get("metadata") or {}, given.get("batch_size", 1) > 1, None
        call = _Call(self, run_id, messages[0], given.get("tags") or [], metadata, self._scope.frame.gateway_calls)
        self._calls[run_id] = call
        if not can_wait:
            self._begin_blocking(call)
            return
        if is_batch or current_owner() is not self._owner or metadata.get("langgraph_checkpoint_ns") != self._namespace:
            # Such calls may begin in another order the next time.
            key = short_digest([[_readable(it) for it in messages[0]], given.get("invocation_params")])
        started_calls.set([*started_calls.get(), call][-given.get("batch_size", 1) :])
        if (await call.open(key)).is_replayed or is_batch:
            intercept_requests()

    def _begin_blocking(self, call: _Call) -> None:
        key = f"blocking.{next(self._blocking_numbers)}"
        if (recorded := self.run.recorded(self._scope, "model", key)) is None:
            call.key = key
        else:
            call.recorded, blocking_calls[call.id] = recorded, call
            intercept_requests()

    def on_llm_new_token(self, token: Any, *, run_id: UUID, **given: Any) -> None:
        text = given["chunk"].text if given.get("chunk") is not None else token
        if (call := self._calls.get(run_id)) and call.state is _State.STARTED and TAG_NOSTREAM not in call.tags and text:
            (call.open_step.span if call.open_step else self._span).output(str(text))

    @_callback
    async def on_llm_end(self, response: LLMResult, *, run_id: UUID, can_wait: bool, **_: Any) -> None:
        if (call := self._calls.get(run_id)) is None:
            return
        generations = response.generations[0]
        if call.state is _State.REPLAYED and not isinstance(call.outcome, BaseException):
            # LangChain rebuilds a streamed response from its chunks.
            for generation, recorded in zip(generations, call.outcome, strict=False):
                vars(generation).update(vars(recorded))
        elif call.state is _State.STARTED:
            call.state, call.outcome = _State.ENDED, generations
            if can_wait:
                await call.record()
        if self._is_streamed:
            metadata = {
                name: it
                for name, it in call.metadata.items()
                if isinstance(it, str | int | float) or name.startswith("langgraph_")
            }
            self.streamed_responses.append(self.codec.encode([generations[0], call.tags, metadata]))

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if (call := self._calls.get(run_id)) and isinstance(error, Exception):
            call.state, call.outcome = _State.ENDED, error

    def failures(self) -> list[BaseException]:
        return [it.outcome for it in self._calls.values() if isinstance(it.outcome, BaseException)]

    async def record_remaining(self) -> None:
        for call in list(self._calls.values()):
            if call.state is _State.ENDED:
                await call.record()

"""Makes the calls of any LangChain chat model steps.

Only a cache can answer in a model's place, so a global one opens and finishes the steps. Outside a durable graph it passes
everything on to the application's cache. A callback handler tells it which call is meant, and forwards streamed text.

`model.stream()` and models with a `cache` of their own bypass it, and a blocking call on an event loop cannot wait for the
journal. Those calls are recorded at the end of their node or tool, and are repeated if that is.
"""

from __future__ import annotations

import contextvars
import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any
from uuid import UUID

from langchain_core.caches import BaseCache
from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.globals import get_llm_cache, set_llm_cache
from langchain_core.messages import BaseMessage
from langchain_core.outputs import Generation, LLMResult
from langchain_core.tracers.context import register_configure_hook
from langgraph.constants import TAG_NOSTREAM

from .._durable.scope import current_scope
from .._durable.signals import current_owner, running_loop
from .._frameworks import AgentRun, OpenStep, Span, drive
from ._codec import Codec

_ROLES = {"human": "user", "ai": "assistant", "AIMessageChunk": "assistant"}


def short_digest(value: Any) -> str:
    text = json.dumps(value, default=lambda it: getattr(it, "__name__", type(it).__name__), skipkeys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _readable(message: BaseMessage) -> dict[str, Any]:
    calls = getattr(message, "tool_calls", None)
    return {"role": _ROLES.get(message.type, message.type), "content": message.content} | (
        {"tool_calls": calls} if calls else {}
    )


@dataclass(eq=False)
class _Call:
    owner: ModelCalls
    id: UUID
    model: str | None
    key: str | None
    prompt: list[BaseMessage]
    is_shown: bool
    step: OpenStep | None = None
    #: An outcome that has yet to be recorded.
    outcome: Sequence[Generation] | BaseException | None = None

    async def open(self, key: str | None) -> OpenStep:
        self.step = await self.owner.run.open_step("model", "model", key=key, model=self.model)
        return self.step

    async def finish(self, generations: Sequence[Generation], is_cached: bool = False) -> None:
        assert self.step is not None
        span, message = self.step.span, getattr(generations[0], "message", None)
        if message is not None and not is_cached and (usage := getattr(message, "usage_metadata", None)):
            model = message.response_metadata.get("model_name") or self.model or "unknown"
            cached = usage.get("input_token_details", {}).get("cache_read") or 0
            span.usage(model, usage.get("input_tokens", 0), usage.get("output_tokens", 0), cached)
        if message is not None and span.is_recording:
            span.record([_readable(it) for it in self.prompt], _readable(message))
        await self.step.finish(self.owner.codec.encode(list(generations)))


current_calls: contextvars.ContextVar[ModelCalls | None] = contextvars.ContextVar("hypha_cluster.models", default=None)
register_configure_hook(current_calls, inheritable=False)
#: The calls that have started in this context and have not reached the cache, and the one that has missed it.
_started: contextvars.ContextVar[list[_Call]] = contextvars.ContextVar("hypha_cluster.started")
_missed: contextvars.ContextVar[_Call | None] = contextvars.ContextVar("hypha_cluster.missed", default=None)


class ModelCalls(BaseCallbackHandler):
    """The model calls in one try of a node or tool."""

    run_inline = raise_error = True

    def __init__(self, run: AgentRun, codec: Codec, span: Span, namespace: str | None) -> None:
        self.run, self.codec, self._span, self._namespace = run, codec, span, namespace
        self._owner, self._scope = current_owner(), current_scope.get()
        self._calls: dict[UUID, _Call] = {}
        self._gateway_calls: dict[UUID, int] = {}

    def on_chat_model_start(self, serialized: Any, messages: list[list[BaseMessage]], *, run_id: UUID, **given: Any) -> None:
        metadata, is_batch, key = given.get("metadata") or {}, given.get("batch_size", 1) > 1, None
        if is_batch or current_owner() is not self._owner or metadata.get("langgraph_checkpoint_ns") != self._namespace:
            # Such calls may begin in another order the next time.
            key = short_digest([[_readable(it) for it in messages[0]], given.get("invocation_params")])
        is_shown = TAG_NOSTREAM not in (given.get("tags") or ())
        call = self._calls[run_id] = _Call(self, run_id, metadata.get("ls_model_name"), key, messages[0], is_shown)
        self._gateway_calls[run_id] = self._scope.frame.gateway_calls
        _started.set([*(_started.get([]) if is_batch else ()), call])

    def on_llm_new_token(self, token: Any, *, run_id: UUID, **given: Any) -> None:
        text = given["chunk"].text if given.get("chunk") is not None else token
        if (call := self._calls.get(run_id)) and call.is_shown and text:
            (call.step.span if call.step else self._span).output(str(text))

    def on_llm_end(self, response: LLMResult, *, run_id: UUID, **_: Any) -> None:
        if (call := self._calls.get(run_id)) is None:
            return
        if call.step is None:
            call.outcome = response.generations[0]
        elif call.step.is_replayed:
            # LangChain has changed the usage, as for any cached response.
            for generation, recorded in zip(response.generations[0], self.codec.decode(call.step.value), strict=True):
                vars(generation).update(vars(recorded))

    def on_llm_error(self, error: BaseException, *, run_id: UUID, **_: Any) -> None:
        if (call := self._calls.get(run_id)) and isinstance(error, Exception):
            call.outcome = error

    def failures(self) -> list[BaseException]:
        return [it.outcome for it in self._calls.values() if isinstance(it.outcome, BaseException)]

    async def record_remaining(self) -> None:
        for call in list(self._calls.values()):
            if call.outcome is None:
                continue
            step = call.step or await call.open(call.id.hex[-12:])
            if isinstance(call.outcome, BaseException):
                await step.fail(call.outcome)
            else:
                step.span._gateway_calls = self._gateway_calls[call.id]
                await call.finish(call.outcome)


def _next_call() -> _Call | None:
    started = _started.get([])
    while started:
        if (call := started.pop(0)).outcome is None:
            return call
    return None


class _JournalCache(BaseCache):
    def __init__(self, inner: BaseCache | None) -> None:
        self._inner = inner

    def lookup(self, prompt: str, llm_string: str) -> Any:
        _missed.set(call := None if running_loop() else _next_call())
        if call and (step := drive(call.open(call.key))).is_replayed:
            return call.owner.codec.decode(step.value)
        found = self._inner.lookup(prompt, llm_string) if self._inner else None
        if call and found:
            drive(call.finish(found, is_cached=True))
        return found

    async def alookup(self, prompt: str, llm_string: str) -> Any:
        _missed.set(call := _next_call())
        if call and (step := await call.open(call.key)).is_replayed:
            return call.owner.codec.decode(step.value)
        found = await self._inner.alookup(prompt, llm_string) if self._inner else None
        if call and found:
            await call.finish(found, is_cached=True)
        return found

    def update(self, prompt: str, llm_string: str, return_val: Sequence[Generation]) -> None:
        if call := _missed.get():
            _missed.set(None)
            drive(call.finish(return_val))
        if self._inner:
            self._inner.update(prompt, llm_string, return_val)

    async def aupdate(self, prompt: str, llm_string: str, return_val: Sequence[Generation]) -> None:
        if call := _missed.get():
            _missed.set(None)
            await call.finish(return_val)
        if self._inner:
            await self._inner.aupdate(prompt, llm_string, return_val)

    def clear(self, **kwargs: Any) -> None:
        if self._inner:
            self._inner.clear(**kwargs)


def install_cache() -> None:
    if not isinstance(cache := get_llm_cache(), _JournalCache):
        set_llm_cache(_JournalCache(cache))

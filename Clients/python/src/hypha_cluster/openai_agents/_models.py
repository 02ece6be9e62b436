"""Model calls as steps. Every model of the SDK returns items and events of the Responses API, whichever API it calls."""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any, Literal

import pydantic
from agents import Model, ModelBehaviorError, ModelProvider, ModelResponse, ModelSettings, Usage, UserError
from agents.exceptions import ModelRefusalError
from agents.retry import ModelRetryAdvice, ModelRetryAdviceRequest
from agents.usage import deserialize_usage, serialize_usage
from openai import BaseModel
from openai.types.responses import Response, ResponseStreamEvent

from .._durable.signals import settle
from .._frameworks import Span
from .._values import present
from . import _internals
from ._recorder import Recorder, current

_FINAL_EVENTS = ("response.completed", "response.incomplete", "response.failed", "response.error", "error")
#: How long a replay waits at the end of a cancelled stream for the same cancellation, in seconds.
_CANCELLATION_WAIT = 60
#: The fields in which a response repeats its request.
_ECHOES = {"response": {"instructions", "prompt", "tools"}}


class _Events(BaseModel):
    """`construct` builds the events without validation, as OpenAI's client does. Few providers send every field."""

    events: list[ResponseStreamEvent]


def _plain(item: Any, exclude: Any = None) -> Any:
    if not isinstance(item, pydantic.BaseModel):
        return item
    return item.model_dump(mode="json", by_alias=True, exclude_unset=True, exclude=exclude, warnings=False)


def _message(item: dict[str, Any]) -> dict[str, Any]:
    """An item as the console shows it."""
    if item.get("type") == "function_call":
        return {"role": "assistant", "content": f"{item['name']}({item['arguments']})"}
    content = item.get("content") or item.get("output", [item])
    if isinstance(content, list):
        content = "\n".join(it.get("text") or it.get("refusal") or f"[{it.get('type')}]" for it in map(_plain, content))
    role = item.get("role", "tool" if "output" in item else "assistant")
    return {"role": role, "content": content if isinstance(content, str) else f"[{item.get('type')}]"}


def _compress(events: list[Any]) -> list[dict[str, Any]]:
    """Stores a series of deltas as its first event and their texts."""
    stored: list[dict[str, Any]] = []
    previous = None
    for event in events:
        plain = _plain(event, _ECHOES)
        rest = {name: it for name, it in plain.items() if name not in ("delta", "sequence_number", "obfuscation")}
        if "delta" in plain and rest == previous:
            stored[-1].setdefault("further_deltas", []).append(plain["delta"])
        else:
            stored.append(plain)
        previous = rest
    return stored


def _expand(stored: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    for event in stored:
        deltas = event.pop("further_deltas", ())
        yield event
        for number, delta in enumerate(deltas, (event.get("sequence_number") or 0) + 1):
            yield event | {"delta": delta, "sequence_number": number}


@dataclasses.dataclass
class _Call:
    recorder: Recorder
    model: DurableModel
    instructions: str | None
    input: Any
    settings: ModelSettings
    #: The last event of its stream.
    final: Any = None

    @property
    def _name(self) -> str:
        return str(getattr(self.model, "model", type(self.model.wrapped).__name__))

    async def _step(self, body: Callable[[Span], Awaitable[Any]]) -> Any:
        self.recorder.turn += 1
        return await self.recorder.step("model", "model", body, model=self._name, is_handled=self._is_handled)

    def _is_handled(self, error: Exception) -> bool:
        """The SDK applies a retry policy of the application's. Another try would not change the other errors."""
        has_policy = self.settings.retry is not None and self.settings.retry.policy is not None
        return has_policy or isinstance(error, UserError | ModelRefusalError) or "`response.incomplete`" in str(error)

    def _describe(self, span: Span, usage: Any, output: list[Any]) -> None:
        usage = usage or Usage()
        cached = getattr(usage.input_tokens_details, "cached_tokens", 0) or 0
        span.usage(self._name, usage.input_tokens, usage.output_tokens, cached, self.model.base_url)
        if span.is_recording:
            prompt = [{"role": "system", "content": self.instructions}] if self.instructions else []
            prompt += [{"role": "user", "content": self.input}] if isinstance(self.input, str) else self.input
            response = "\n".join(_message(_plain(it))["content"] for it in output)
            span.record([_message(_plain(it)) for it in prompt], response)

    async def respond(self, request: Callable[[], Awaitable[ModelResponse]]) -> ModelResponse:
        async def body(span: Span) -> Any:
            response = await request()
            self._describe(span, response.usage, response.output)
            return {
                "output": [_plain(it) for it in _internals.whole_output(response)],
                "usage": serialize_usage(response.usage),
                "response_id": response.response_id,
            } | present(**{it: getattr(response, it) for it in ("request_id", "raw_usage", "checkpoint_reason", "end_turn")})

        record = _require_field(await self._step(body), "output", "run_streamed")
        record |= {"output": Response.construct(output=record["output"]).output, "usage": deserialize_usage(record["usage"])}
        return _internals.model_response(**record)

    async def _read(self, request: Callable[[], Any], events: list[Any], emit: Callable[[Any], None], span: Span) -> Any:
        stream, self.final = request(), None
        try:
            async for event in stream:
                if event.type in _FINAL_EVENTS:
                    self.final = event
                    if (response := getattr(event, "response", None)) is not None:
                        self._describe(span, response.usage, response.output or [])
                    continue
                if event.type == "response.output_text.delta" and event.delta:
                    span.output(event.delta)
                events.append(event)
                emit(event)
        finally:
            if hasattr(stream, "aclose"):
                await stream.aclose()
        if (final := self.final) is None:
            raise ModelBehaviorError("the model's stream has ended without a final response")
        notes = _internals.final_event_notes(final) if hasattr(final, "response") else {}
        if final.type != "response.completed" and not notes.get("checkpoint_reason"):
            details = _plain(getattr(getattr(final, "response", None), "error", final))
            raise ModelBehaviorError(f"the model's stream has ended with `{final.type}`: {json.dumps(details)}")
        return {"events": _compress([*events, final]), "notes": notes}

    async def stream(self, request: Callable[[], Any]) -> AsyncIterator[Any]:
        """The SDK acts on the final event, so that is withheld until the response is recorded."""
        queue = asyncio.Queue[Any]()
        readers: list[asyncio.Task[Any]] = []

        async def body(span: Span) -> Any:
            events: list[Any] = []
            readers.append(reader := asyncio.ensure_future(self._read(request, events, queue.put_nowait, span)))
            try:
                await asyncio.wait([reader])
            finally:
                reader.cancel()
            return {"events": _compress(events)} if reader.cancelled() else reader.result()

        step = asyncio.ensure_future(self._step(body))
        step.add_done_callback(lambda _: queue.put_nowait(None))
        try:
            while (event := await queue.get()) is not None:
                yield event
        finally:
            # The application may have cancelled the stream because of its events, so a replay needs those.
            if (
                self.recorder.cancellation == "immediate"
                and readers
                and not (readers[-1].done() and readers[-1].exception())
            ):
                readers[-1].cancel()
            else:
                step.cancel()
            await asyncio.wait([step])
        record = _require_field(await step, "events", "run")
        if not readers:
            events = _Events.construct(events=list(_expand(record["events"]))).events
            if "notes" in record:
                self.final = _internals.with_final_event_notes(events.pop(), record["notes"])
            for event in events:
                yield event
                # Lets the application cancel at this event, before the SDK acts on the response.
                await settle()
        if self.final is None:
            await asyncio.sleep(_CANCELLATION_WAIT)
            raise UserError("an earlier run has cancelled this stream, but its replay has not; cancel at the same event")
        yield self.final


def _require_field(record: dict[str, Any], field: str, method: str) -> dict[str, Any]:
    if field not in record:
        raise UserError(f"this run has begun with Runner.{method}; keep that for it under `if not patched(…)`")
    return record


class DurableModel(_internals.ModelWrapper):
    async def get_response(
        self, system_instructions: str | None, input: Any, model_settings: ModelSettings, *args: Any, **kwargs: Any
    ) -> ModelResponse:
        request = _bind(self.wrapped.get_response, system_instructions, input, model_settings, args, kwargs)
        if (recorder := current.get()) is None:
            response: ModelResponse = await request()
            return response
        return await _Call(recorder, self, system_instructions, input, model_settings).respond(request)

    def stream_response(
        self, system_instructions: str | None, input: Any, model_settings: ModelSettings, *args: Any, **kwargs: Any
    ) -> Any:
        request = _bind(self.wrapped.stream_response, system_instructions, input, model_settings, args, kwargs)
        if (recorder := current.get()) is None:
            return request()
        return _Call(recorder, self, system_instructions, input, model_settings).stream(request)

    def get_default_model_settings(self) -> ModelSettings | None:
        return self.wrapped.get_default_model_settings()

    def get_live_input_mode(self) -> Literal["steer", "queue", "defer"]:
        return self.wrapped.get_live_input_mode()

    def get_retry_advice(self, request: ModelRetryAdviceRequest) -> ModelRetryAdvice | None:
        return self.wrapped.get_retry_advice(request)

    async def close(self) -> None:
        await self.wrapped.close()


def _bind(method: Any, instructions: Any, input: Any, settings: Any, args: Any, kwargs: Any) -> Callable[[], Any]:
    """Passes the arguments in the way that the SDK has, on which a custom model may rely."""
    if args:
        return functools.partial(method, instructions, input, settings, *args, **kwargs)
    return functools.partial(method, system_instructions=instructions, input=input, model_settings=settings, **kwargs)


def durable_model(model: Any) -> Any:
    """A name stays, because it selects default settings. `DurableProvider` resolves it."""
    return DurableModel(model) if isinstance(model, Model) and not isinstance(model, DurableModel) else model


class DurableProvider(ModelProvider):
    def __init__(self, wrapped: ModelProvider) -> None:
        self._wrapped = wrapped

    def get_model(self, model_name: str | None) -> Any:
        model = self._wrapped.get_model(model_name)
        return model if current.get() is None else durable_model(model)

    async def aclose(self) -> None:
        await self._wrapped.aclose()

"""Runs Pydantic AI's durable operations as steps.

The name of a step is that of its tool or operation, and its key is the turn and the id of the tool call. Neither has the
model, the prompt or a tool's toolset, so a deployment may change those.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
from collections.abc import AsyncIterable, AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

from pydantic_ai import RunContext, RunUsage
from pydantic_ai import durable_exec as durable
from pydantic_ai import messages as ai
from pydantic_ai.capabilities import AbstractCapability, CombinedCapability, Hooks, WrapperCapability
from pydantic_core import to_jsonable_python

from .._durable.retry import Retry
from .._durable.scope import current_scope
from .._durable.spans import Outcome
from .._frameworks import AgentRun, Span
from ._messages import response_text, transcript

Context = RunContext[Any]
Declaration = durable.DurableOperation[Any, Any, Any]

_OUTCOMES: dict[str, Outcome] = {"approval_required": "approval_required", "call_deferred": "deferred"}
_span: contextvars.ContextVar[Span] = contextvars.ContextVar("hypha_cluster.pydantic_ai.span")


async def published(events: AsyncIterable[ai.AgentStreamEvent]) -> AsyncIterator[ai.AgentStreamEvent]:
    """Copies the text of a model's stream to the task's output."""
    span = _span.get(None)
    async for event in events:
        match event:
            case ai.PartStartEvent(part=ai.TextPart(content=text)) | ai.PartDeltaEvent(delta=ai.TextPartDelta(text)):
                if span is not None and text:
                    span.output(text)
        yield event


def other_worker_loop() -> asyncio.AbstractEventLoop | None:
    """The loop of the worker's async functions, unless the caller runs on it.

    `run_sync` creates a loop in each thread, but a model's connections belong to one. So all requests use this loop.
    """
    loop = current_scope.get().engine.settings.loop
    return None if loop is asyncio.get_running_loop() else loop


class Steps:
    """The steps of one run of an agent."""

    def __init__(self, run: AgentRun, agent: str, retry: Retry | None) -> None:
        self.run, self.agent, self._retry = run, agent, retry

    async def perform(self, operation: Declaration, params: Any, ctx: Context) -> Any:
        match operation.operation_id:
            case durable.ModelRequestId(model_name=model):
                payload = await self._request("model", model, params.messages, operation, params, ctx)
            case durable.ModelCompactMessagesId(model_name=model):
                payload = await self._request("compact", model, params.request_context.messages, operation, params, ctx)
            case durable.ToolsetCallToolId():
                payload = await self._call_tool(operation, params, ctx)
            case _:
                payload = await self._run_internal(operation, params, ctx)
        return operation.result_codec.load(payload)

    def note_denials(self, request: ai.ModelRequest, ctx: Context) -> None:
        """A denied call appears only in the next request to the model, whichever capability has denied it."""
        for part in request.parts:
            if isinstance(part, ai.ToolReturnPart) and part.outcome == "denied":
                calls = (call for it in reversed(ctx.messages) for call in it.parts if isinstance(call, ai.ToolCallPart))
                arguments = next((it.args_as_dict() for it in calls if it.tool_call_id == part.tool_call_id), {})
                self.run.note_denial(part.tool_name, arguments, ctx.run_step, self.agent)

    def _options(self, ctx: Context, error_hook: str | None = None) -> dict[str, Any]:
        """An agent that handles errors itself, as with a fallback model, receives the first one."""

        def is_handled(error: Exception) -> bool:
            has_handler = self._retry is None and error_hook is not None and _has_hook(ctx.root_capability, error_hook)
            return has_handler or durable.is_non_retryable(error)

        key = f"{ctx.run_step}.{ctx.tool_call_id}" if ctx.tool_call_id else ctx.run_step
        return {"key": key, "agent": self.agent, "retry": self._retry, "is_handled": is_handled}

    async def _request(
        self, name: str, model: str, prompt: Sequence[ai.ModelMessage], operation: Declaration, params: Any, ctx: Context
    ) -> Any:
        async def body(span: Span) -> Any:
            request, loop = _execute(operation, params, span), other_worker_loop()
            result = await (asyncio.wrap_future(asyncio.run_coroutine_threadsafe(request, loop)) if loop else request)
            response = result if isinstance(result, ai.ModelResponse) else result.response
            tokens = response.usage.input_tokens, response.usage.output_tokens, response.usage.cache_read_tokens
            span.usage(response.model_name or model, *tokens, response.provider_url, _cost(response))
            if span.is_recording:
                span.record(prompt=transcript(prompt), response=response_text(response))
            return operation.result_codec.dump(result)

        return await self.run.step("model", name, body, model=model, **self._options(ctx, "on_model_request_error"))

    async def _call_tool(self, operation: Declaration, params: Any, ctx: Context) -> Any:
        async def body(span: Span) -> Any:
            before = copy.copy(ctx.usage)
            payload: Any = operation.result_codec.dump(await _execute(operation, params, span))
            span.error = payload.get("message") or "; ".join(it["msg"] for it in payload.get("errors", ())) or None
            span.outcome = _OUTCOMES.get(payload.get("kind"))
            before.tool_calls = ctx.usage.tool_calls
            return payload if ctx.usage == before else payload | {"run_usage": durable.JSON_CODEC.dump(RunUsage, ctx.usage)}

        variables = self.run.variables(getattr(getattr(params, "tool", None), "call_func", None))
        options = self._options(ctx, "on_tool_execute_error")
        options["variables"] = variables
        arguments = to_jsonable_python(params.tool_args, bytes_mode="base64", serialize_unknown=True)
        payload = dict(await self.run.step("tool", params.name, body, arguments=arguments, context=ctx.deps, **options))
        if usage := payload.pop("run_usage", None):
            _catch_up(vars(ctx.usage), vars(durable.JSON_CODEC.load(RunUsage, usage)))
        return payload

    async def _run_internal(self, operation: Declaration, params: Any, ctx: Context) -> Any:
        async def body(span: Span) -> Any:
            return operation.result_codec.dump(await _execute(operation, params, span))

        options = self._options(ctx)
        if isinstance(operation.operation_id, durable.ToolsetGetToolsId):
            # It changes nothing, and may have to connect to an MCP server.
            options["retry"] = self._retry or Retry()
        return await self.run.step("internal", _name(operation, params), body, context=ctx.deps, **options)


async def _execute(operation: Declaration, params: Any, span: Span) -> Any:
    token = _span.set(span)
    try:
        with durable.durable_unit_scope():
            return await operation.handler(params)
    finally:
        _span.reset(token)


def _cost(response: ai.ModelResponse) -> float | None:
    """The provider's figure, or else the estimate that Pydantic AI adds after the step."""
    try:
        return float(response.cost().total_price if response.usage.cost is None else response.usage.cost)
    except Exception:
        # A missing or broken price must not repeat a call that was paid for.
        return None


def _name(operation: Declaration, params: Any) -> str:
    match identity := operation.operation_id:
        case durable.ToolsetValidateToolArgumentsId():
            return f"{params.name}.validate"
        case durable.ToolsetGetToolsId(toolset_id=toolset):
            return f"{toolset}.list_tools"
        case durable.ModelCountTokensId():
            return "count_tokens"
        case durable.ModelCancelSuspendedResponseId():
            return "cancel_response"
    return durable.JournalOperationNamer("").operation_name(identity).rpartition("__")[2]


def _catch_up(counters: dict[str, Any], recorded: dict[str, Any]) -> None:
    """Restores the usage that a tool's own agents have added. Parallel tools share the counters, so a record has totals."""
    for name, value in recorded.items():
        if isinstance(value, dict):
            _catch_up(counters.setdefault(name, {}), value)
        elif isinstance(value, int | float | Decimal):
            counters[name] = max(value, counters.get(name) or 0)


def _has_hook(capability: AbstractCapability[Any] | None, hook: str) -> bool:
    method = getattr(type(capability), hook, None)
    if isinstance(capability, CombinedCapability) and method is getattr(CombinedCapability, hook):
        return any(_has_hook(it, hook) for it in capability.capabilities)
    if isinstance(capability, WrapperCapability) and method.__module__.startswith("pydantic_ai."):
        return _has_hook(capability.wrapped, hook)
    if isinstance(capability, Hooks) and method is getattr(Hooks, hook):
        # It implements every hook, and only its description tells which have functions.
        return hook in Hooks.__repr__(capability)
    return method not in (None, getattr(AbstractCapability, hook))


@dataclass(frozen=True)
class _BoundOperation:
    operation: Declaration
    steps: Callable[[Context], Steps]

    async def __call__(self, params: Any, *, config: object | None = None) -> Any:
        ctx = params.ctx if hasattr(params, "ctx") else params.run_context
        return await self.steps(ctx).perform(self.operation, params, ctx)


class Backend(durable.DurableOperationBackend[None]):
    def __init__(self, steps: Callable[[Context], Steps]) -> None:
        self._steps = steps

    def bind(self, operation: Declaration) -> durable.BoundDurableOperation[Any, Any, Any]:
        return _BoundOperation(operation, self._steps)

    def config_for_tool(self, operation: Declaration, *, tool: object | None, tool_name: str) -> None:
        return None

    def registrations(self) -> Sequence[Callable[..., object]]:
        return ()

    def execution_attempt(self) -> int:
        return _span.get().attempt

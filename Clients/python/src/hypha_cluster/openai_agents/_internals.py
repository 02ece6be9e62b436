"""Every use of a private name of the SDK. Check these before allowing a newer version of it.

They carry behaviour through the wrappers that would otherwise be lost. None of them changes a class or a module of the SDK.
"""

from __future__ import annotations

import json
from typing import Any

from agents import FunctionTool, Handoff, Model, ModelResponse, ModelSettings, RunContextWrapper
from agents import tool as tools
from agents.tool_context import ToolContext
from agents.usage import _mark_requests_completed_without_usage, _requests_for_response_without_usage
from agents.util._approvals import evaluate_function_tool_approval


def handoff_target(handoff: Handoff[Any, Any]) -> Any:
    """None unless `handoff()` has created it."""
    return handoff._agent_ref and handoff._agent_ref()


def sub_agent(tool: FunctionTool) -> Any:
    """None unless `as_tool()` has created it."""
    return tool._agent_instance


async def needs_approval(tool: FunctionTool, context: RunContextWrapper[Any], arguments: Any, call_id: str) -> bool:
    """The SDK does not trust a policy if validation changes the arguments. It cannot tell that for a wrapped tool."""
    return (await evaluate_function_tool_approval(tool, context, json.dumps(arguments), call_id)).outcome != "invoke"


async def invoke_tool(tool: FunctionTool, context: ToolContext[Any], arguments: str) -> tuple[Any, dict[str, Any]]:
    """Returns the output, and the notes for `restore_tool_notes`. It applies the tool's timeout."""
    result = await tools._invoke_function_tool_with_metadata(function_tool=tool, context=context, arguments=arguments)
    notes = {"is_error": result.is_sdk_generated_error, "custom_data": context._custom_data}
    return result.output, {name: it for name, it in notes.items() if it}


def restore_tool_notes(context: ToolContext[Any], notes: dict[str, Any]) -> None:
    """The text of an error need not match the tool's output schema."""
    setattr(context, tools._DEFAULT_FAILURE_HANDLED_ATTR, notes.get("is_error", False))
    context._custom_data = notes.get("custom_data")


def whole_output(response: ModelResponse) -> list[Any]:
    """Includes the updates of the configuration, which `output` omits."""
    return list(response._ordered_output())


model_response = ModelResponse._from_provider_output


def final_event_notes(event: Any) -> dict[str, Any]:
    control = getattr(event, "_agents_control", None)
    return {
        "end_turn": control and control.end_turn,
        "checkpoint_reason": control and control.checkpoint_reason,
        "request_id": getattr(event.response, "_request_id", None),
        "requests": _requests_for_response_without_usage(event.response),
    }


def with_final_event_notes(event: Any, notes: dict[str, Any]) -> Any:
    event.response._request_id = notes["request_id"]
    if notes["requests"]:
        _mark_requests_completed_without_usage(event.response, notes["requests"])
    return Model.with_turn_decision(event, end_turn=notes["end_turn"], checkpoint_reason=notes["checkpoint_reason"])


class ModelWrapper(Model):
    def __init__(self, wrapped: Model) -> None:
        self.wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("wrapped"), name)

    @property
    def base_url(self) -> object:
        return getattr(getattr(self.wrapped, "_client", self.wrapped), "base_url", None)

    def _get_request_settings(self, settings: ModelSettings, **options: Any) -> ModelSettings:
        return self.wrapped._get_request_settings(settings, **options)

    async def _cleanup_on_run_end(self, owner: object) -> None:
        await self.wrapped._cleanup_on_run_end(owner)

"""The tools that run in this process as steps. Hosted tools are a part of their model call."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import functools
import json
from types import SimpleNamespace
from typing import Any

import agents
from agents import AsyncComputer, Computer, ComputerProvider, FunctionTool, ModelBehaviorError
from agents.tool import resolve_function_tool_failure_error_function, set_function_tool_failure_error_function
from agents.tool_context import ToolContext

from .._durable.spans import Outcome
from .._frameworks import Span
from .._storable import declare
from . import _internals
from ._guardrails import durable_guardrails
from ._recorder import Recorder, current, recorded, recording, resolved
from ._sessions import saving_sessions

declare(agents.ToolOutputText, agents.ToolOutputImage, agents.ToolOutputFileContent)
declare(agents.ShellResult, agents.ApplyPatchResult)

#: For the tools whose exceptions the SDK always reports to the model.
_handled_tool = functools.partial(recorded, "tool", is_handled=lambda _: True)


def parsed(arguments: str) -> Any:
    with contextlib.suppress(ValueError):
        return json.loads(arguments or "{}")
    return arguments


def durable_tool(original: Any) -> Any:
    tool, name = copy.copy(original), original.name
    match original:
        case FunctionTool():
            _wrap_function(tool, original)
        case agents.CustomTool():
            tool.on_invoke_tool = _handled_tool(name, tool.on_invoke_tool, lambda it, text: (it.tool_call_id, text))
        case agents.ShellTool() if original.executor is not None:
            tool.executor = _handled_tool(name, tool.executor, lambda it: (it.data.call_id, it.data.action.commands))
        case agents.LocalShellTool():
            tool.executor = recorded("tool", name, tool.executor, lambda it: (it.data.call_id, it.data.action.command))
        case agents.ApplyPatchTool():
            edit = _handled_tool(name, lambda it: getattr(original.editor, it.type)(it), lambda it: (it.call_id, it.path))
            tool.editor = SimpleNamespace(create_file=edit, update_file=edit, delete_file=edit)
        case agents.ComputerTool():
            tool = dataclasses.replace(original, computer=_durable_computer(original.computer))
        case agents.HostedMCPTool():
            pass
        case _:
            return original
    for decision, describe in _DECISIONS.items():
        if callable(function := getattr(tool, decision, None)):
            setattr(tool, decision, recorded("internal", decision, function, describe))
    return tool


#: The callbacks that decide whether a tool runs.
_DECISIONS: dict[str, Any] = {
    "needs_approval": lambda _context, _arguments, call_id: (call_id, None),
    "on_approval": lambda _context, item: (item.call_id, None),
    "on_approval_request": lambda request: (request.data.id, None),
    "on_safety_check": lambda data: (data.tool_call.call_id, None),
}


def _wrap_function(tool: FunctionTool, original: FunctionTool) -> None:
    is_agent = _internals.sub_agent(original) is not None

    async def invoke(context: ToolContext[Any], arguments: str) -> Any:
        if (recorder := current.get()) is None:
            output, notes = await _internals.invoke_tool(original, context, arguments)
        else:
            await _require_enabled(original, context)
            output, notes = await (_run_agent if is_agent else _run_function)(recorder, original, context, arguments)
        _internals.restore_tool_notes(context, notes)
        return output

    # The original applies its timeout and its error function inside the step. Outside, the SDK would give the model a
    # cancellation of the task as the tool's error.
    tool.on_invoke_tool, tool.timeout_seconds = invoke, None
    set_function_tool_failure_error_function(tool, None)
    tool.tool_input_guardrails = durable_guardrails(tool.tool_input_guardrails, "input")
    tool.tool_output_guardrails = durable_guardrails(tool.tool_output_guardrails, "output")
    if callable(tool.needs_approval):
        tool.needs_approval = functools.partial(_internals.needs_approval, original)


async def _require_enabled(tool: FunctionTool, context: Any) -> None:
    """The SDK repeats this check before a call, but only for the very objects in `Agent.tools`."""
    if callable(tool.is_enabled) and not await resolved(tool.is_enabled(context, context.agent)):
        raise ModelBehaviorError(f"Tool {tool.name} is currently disabled for agent {context.agent.name}.")


async def _run_function(
    recorder: Recorder, tool: FunctionTool, context: ToolContext[Any], arguments: str
) -> tuple[Any, dict[str, Any]]:
    async def body(span: Span) -> tuple[Any, dict[str, Any]]:
        output, notes = await _internals.invoke_tool(_reporting_errors(tool, span), context, arguments)
        if notes.get("is_error"):
            span.error = str(output)
        return output, notes

    return await recorder.callback(
        "tool",
        tool.qualified_name,
        body,
        tool.on_invoke_tool,
        key=recorder.key(context.tool_call_id),
        arguments=parsed(arguments),
        # Invalid arguments stay invalid.
        is_handled=lambda error: isinstance(error, ModelBehaviorError),
    )


def _reporting_errors(tool: FunctionTool, span: Span) -> FunctionTool:
    error_function = resolve_function_tool_failure_error_function(tool)
    if error_function is None or error_function is agents.default_tool_error_function:
        return tool

    async def report(context: Any, error: Exception) -> Any:
        text = await resolved(error_function(context, error))
        span.error = None if text is None else str(text)
        return text

    return set_function_tool_failure_error_function(copy.copy(tool), report)


async def _run_agent(
    outer: Recorder, tool: FunctionTool, context: ToolContext[Any], arguments: str
) -> tuple[Any, dict[str, Any]]:
    """A sub-agent is a scope and not a step, so a replay rebuilds its pending approvals, its events and its usage."""
    key, name = outer.key(context.tool_call_id), _internals.sub_agent(tool).name
    recorder = Recorder(outer.run, outer.retry, name, outer.context)
    with outer.run.scope(tool.qualified_name, key) as scope, recording(recorder):
        # The SDK repeats the call after each approval inside it.
        outcome: Outcome = "delegated" if scope.endswith("#1") else "resumed"
        outer.run.note_call(scope, outcome, tool.qualified_name, parsed(arguments), outer.agent)
        async with saving_sessions(recorder):
            return await _internals.invoke_tool(tool, context, arguments)


@AsyncComputer.register
class _DurableComputer:
    def __init__(self, wrapped: Any) -> None:
        self.wrapped = wrapped

    def __getattr__(self, name: str) -> Any:
        value = getattr(vars(self).get("wrapped"), name)
        if name not in AsyncComputer.__abstractmethods__:
            return value
        # The SDK reads the signature.
        return functools.wraps(value)(_handled_tool(name, value, lambda *arguments, **_: ("computer", arguments)))


def _durable_computer(source: Any) -> Any:
    if isinstance(source, Computer | AsyncComputer):
        return _DurableComputer(source)

    async def create(*, run_context: Any) -> Any:
        return _DurableComputer(await resolved(getattr(source, "create", source)(run_context=run_context)))

    async def dispose(*, run_context: Any, computer: Any) -> None:
        if getattr(source, "dispose", None) is not None:
            await resolved(source.dispose(run_context=run_context, computer=computer.wrapped))

    return ComputerProvider(create, dispose)

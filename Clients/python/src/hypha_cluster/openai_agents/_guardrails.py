"""The guardrails of agents and of tools as steps."""

from __future__ import annotations

import copy
import functools
from typing import Any

from agents import GuardrailFunctionOutput, ToolGuardrailFunctionOutput, ToolInputGuardrail, ToolOutputGuardrail

from .._frameworks import Span
from ._recorder import current, resolved


def durable_guardrail(guardrail: Any, key: str) -> Any:
    """`key` tells it from the guardrails of the same name that run beside it."""
    name, is_of_tool = guardrail.get_name(), isinstance(guardrail, ToolInputGuardrail | ToolOutputGuardrail)

    async def check(arguments: tuple[Any, ...], span: Span) -> tuple[Any, dict[str, Any]]:
        result = await resolved(guardrail.guardrail_function(*arguments))
        verdict: Any = dict(result.behavior) if is_of_tool else bool(result.tripwire_triggered)
        if verdict["type"] != "allow" if is_of_tool else verdict:
            span.error = (is_of_tool and verdict.get("message")) or "the tripwire was triggered"
        return result.output_info, {"verdict": verdict}

    async def function(*arguments: Any) -> Any:
        if (recorder := current.get()) is None:
            return await resolved(guardrail.guardrail_function(*arguments))
        full_key = f"{recorder.key(arguments[0].context.tool_call_id)}.{key}" if is_of_tool else key
        body = functools.partial(check, arguments)
        info, notes = await recorder.callback("guardrail", name, body, guardrail.guardrail_function, key=full_key)
        return (ToolGuardrailFunctionOutput if is_of_tool else GuardrailFunctionOutput)(info, notes["verdict"])

    wrapper = copy.copy(guardrail)
    wrapper.name, wrapper.guardrail_function = name, function
    return wrapper


def guardrail_keys(guardrails: list[Any], place: str) -> list[tuple[Any, str]]:
    """Only namesakes are numbered, so that a deployment may reorder the others."""
    names = [it.get_name() for it in guardrails]
    return [(it, f"{place}{names[:index].count(names[index]) or ''}") for index, it in enumerate(guardrails)]


def durable_guardrails(guardrails: list[Any] | None, place: str) -> list[Any] | None:
    return guardrails and [durable_guardrail(*it) for it in guardrail_keys(guardrails, place)]

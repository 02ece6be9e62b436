"""Puts an agent's approvals, questions and waits for external events into the inbox."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from pydantic_ai import DeferredToolRequests, DeferredToolResults, ToolApproved, ToolCallPart, ToolDenied
from pydantic_ai.durable_exec import ExternalEventError, ExternalEventWaiter, durable_unit_scope

from .._durable.steps import idempotency_key
from .._durable.waits import Decision
from .._frameworks import AgentRun, Span, rejection_reason
from .._values import Duration
from ..errors import WaitTimedOut


@dataclass
class Inbox(ExternalEventWaiter):
    run: AgentRun
    approvers: Sequence[str] | None
    timeout: Duration | None

    async def resolve(self, requests: DeferredToolRequests, turn: int) -> DeferredToolResults:
        """All requests of a turn are open at the same time. The calls of external tools are left to the caller."""
        run, decisions, answers = self.run, dict[str, Decision](), dict[str, Any]()

        async def wait(call: ToolCallPart) -> None:
            id, tool, key = call.tool_call_id, call.tool_name, f"{turn}.{call.tool_call_id}"
            # A replay compares them, and validation could add a generated default.
            arguments = call.args_as_dict()
            if requests.kind(id) == "approval":
                decisions[id] = await run.approve(tool, arguments, key=key, by=self.approvers, timeout=self.timeout)
            elif requests.kind(id) == "question":
                answers[id] = await run.ask(
                    {"agent": run.agent, "tool": tool, "arguments": arguments}, key=key, name="question"
                )

        await asyncio.gather(*map(wait, [*requests.approvals, *requests.calls]))
        return requests.build_results(
            approvals={id: _verdict(it) for id, it in decisions.items()},
            calls=answers,
            answered_by={id: it.by for id, it in decisions.items() if it.by},
        )

    async def wait(self, name: str, *, ask: Callable[[str], Awaitable[Any]], timeout: timedelta | None) -> Any:
        async def announce(_: Span) -> dict[str, Any]:
            token = idempotency_key()
            with durable_unit_scope():
                return {"token": token, "answer": await ask(token)}

        run = self.run
        asked = await run.step("internal", "announce", announce, key=name)
        if asked["answer"] is not None:
            return asked["answer"]
        try:
            question = {"agent": run.agent, "event": name, "token": asked["token"]}
            return await run.ask(question, key=name, name="event", timeout=timeout)
        except WaitTimedOut as error:
            raise ExternalEventError(f"nobody has answered {name!r} in the inbox within {timeout}") from error


def _verdict(decision: Decision) -> ToolApproved | ToolDenied:
    if decision:
        return ToolApproved()
    if decision.by is None:
        return ToolDenied("The tool call was not approved in time.")
    return ToolDenied(f"The tool call was denied: {reason}") if (reason := rejection_reason(decision)) else ToolDenied()

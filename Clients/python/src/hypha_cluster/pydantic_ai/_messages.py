"""Converts messages for stored conversations and for the recording of prompts."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

from pydantic_ai import messages as ai

from .._client import AsyncClient
from .._frameworks import TOOL_BEGUN, TOOL_FINISHED, AgentRun, Change, History, Turn
from .._sync import Client


async def stored_messages(conversation_id: str, client: Client | AsyncClient | None = None) -> list[ai.ModelMessage]:
    """The messages that agents with `store_conversations=True` have stored. In a durable function, call it in a step."""
    return ai.ModelMessagesTypeAdapter.validate_python(await History(conversation_id, client).items())


def _change(messages: list[ai.ModelMessage]) -> Change:
    return {"items": ai.ModelMessagesTypeAdapter.dump_python(messages, mode="json")}


class MessageTurn:
    """Follows the messages of a run in a stored conversation."""

    turn: Turn

    def __init__(self, run_id: str | None) -> None:
        self._run_id = run_id
        #: The run's own list, with the earlier turns.
        self.messages: Sequence[ai.ModelMessage] = ()
        #: By call id, the provisional results of the latest response's tools.
        self._calls: dict[str, str] = {}

    async def begin(self, run: AgentRun, history: History) -> list[ai.ModelMessage]:
        self.turn, items = await Turn.begin(run, history, self._snapshot)
        return ai.ModelMessagesTypeAdapter.validate_python(items)

    async def finish(self, messages: list[ai.ModelMessage]) -> None:
        await self.turn.finish(_change(messages))

    async def before_tool(self, call_id: str) -> None:
        self._calls[call_id] = TOOL_BEGUN
        await self.turn.draft()

    def after_tool(self, call_id: str, is_deferred: bool) -> None:
        self._calls[call_id] = TOOL_FINISHED
        if is_deferred:
            del self._calls[call_id]
        self.turn.draft_soon()

    def after_response(self) -> None:
        """Providers may use the same call ids again."""
        self._calls.clear()

    def _snapshot(self) -> Change:
        own = list(itertools.dropwhile(lambda it: it.run_id != self._run_id, self.messages))
        responses = [(index, it) for index, it in enumerate(own) if isinstance(it, ai.ModelResponse)]
        if not responses:
            # A provider or a hook may have refused the prompt, and would then refuse every later turn.
            return _change([])
        index, response = responses[-1]
        answered = {getattr(part, "tool_call_id", None) for it in own[index + 1 :] for part in it.parts}
        parts = [
            ai.ToolReturnPart(it.tool_name, self._calls[it.tool_call_id], it.tool_call_id, timestamp=response.timestamp)
            for it in response.tool_calls
            if it.tool_call_id in self._calls.keys() - answered
        ]
        # Pydantic AI answers the other open calls of an interrupted message in the next run.
        if isinstance(last := own[-1], ai.ModelRequest):
            own[-1] = dataclasses.replace(last, parts=[*parts, *last.parts], state="interrupted")
        elif last.state == "suspended":
            own[-1] = dataclasses.replace(last, state="interrupted")
        elif last.tool_calls:
            ids: dict[str, Any] = {"run_id": last.run_id, "conversation_id": last.conversation_id}
            own.append(ai.ModelRequest(parts, state="interrupted", **ids))
        return _change(own)


def prompt_text(content: str | Sequence[ai.UserContent] | None) -> str:
    """Files appear only with their identifiers, which derive from their content or URL."""
    if content is None or isinstance(content, str):
        return content or ""
    return "\n".join(map(_item_text, content))


def _item_text(item: ai.UserContent) -> str:
    if isinstance(item, str | ai.TextContent):
        return item if isinstance(item, str) else item.content
    return f"[{item.kind} {identifier}]" if (identifier := getattr(item, "identifier", None)) else f"[{item.kind}]"


def response_text(response: ai.ModelResponse) -> str:
    calls = [f"{call.tool_name}({call.args_as_json_str()})" for call in response.tool_calls]
    return "\n".join(filter(None, [response.text, *calls]))


def transcript(messages: Sequence[ai.ModelMessage]) -> list[dict[str, str]]:
    """A prompt as the console shows it."""
    return [{"role": role, "content": content} for role, content in _lines(messages)]


def _lines(messages: Sequence[ai.ModelMessage]) -> Iterator[tuple[str, str]]:
    if messages and isinstance(last := messages[-1], ai.ModelRequest) and last.instructions:
        yield "system", last.instructions
    for message in messages:
        if isinstance(message, ai.ModelResponse):
            yield "assistant", response_text(message)
            continue
        for part in message.parts:
            if isinstance(part, ai.SystemPromptPart):
                yield "system", part.content
            elif isinstance(part, ai.UserPromptPart):
                yield "user", prompt_text(part.content)
            elif isinstance(part, ai.ToolReturnPart):
                yield "tool", part.model_response_str()
            elif isinstance(part, ai.RetryPromptPart):
                yield "tool" if part.tool_name else "user", part.model_response()

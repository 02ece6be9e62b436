"""Converts messages for stored conversations and for the recording of prompts.

An entry of a conversation's log has the messages that one run has added.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence
from typing import Any

from pydantic_ai import messages as ai

from .._client import AsyncClient
from .._durable.scope import is_replaying
from .._frameworks import AgentRun, ConversationLog, Span
from .._sync import Client
from ..errors import HyphaError


async def stored_messages(conversation_id: str, client: Client | AsyncClient | None = None) -> list[ai.ModelMessage]:
    """The messages that agents with `store_conversations=True` have stored. In a durable function, call it in a step."""
    return _messages(await ConversationLog(conversation_id, client).read())


def _messages(entries: list[Any]) -> list[ai.ModelMessage]:
    return ai.ModelMessagesTypeAdapter.validate_python([message for entry in entries for message in entry])


async def begin_turn(run: AgentRun, log: ConversationLog) -> list[ai.ModelMessage]:
    """Waits for earlier turns, and returns the history. A replay receives the same messages."""
    return _messages(await log.read(await run.begin_turn(log)))


async def _append(run: AgentRun, log: ConversationLog, messages: list[ai.ModelMessage]) -> None:
    await log.append(ai.ModelMessagesTypeAdapter.dump_python(messages, mode="json"), f"{run.id}/{len(messages)}")


async def end_turn(run: AgentRun, log: ConversationLog, messages: list[ai.ModelMessage]) -> None:
    async def save(_: Span) -> None:
        await _append(run, log, messages)

    await run.step("internal", "save_messages", save)
    await log.end_turn()


async def end_cancelled_turn(run: AgentRun, log: ConversationLog, messages: list[ai.ModelMessage]) -> None:
    """Lets later turns see the tools that have run. It must not hide the cancellation."""
    if not messages or is_replaying():
        return
    if isinstance(last := messages[-1], ai.ModelRequest) or last.tool_calls:
        # Pydantic AI then answers the open tool calls in the next run.
        messages = [*messages[:-1], dataclasses.replace(last, state="interrupted")]
    with contextlib.suppress(HyphaError):
        await _append(run, log, messages)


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

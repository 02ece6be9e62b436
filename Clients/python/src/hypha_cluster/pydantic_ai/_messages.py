"""Converts messages for stored conversations and for the recording of prompts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from pydantic_ai import messages as ai

from .._client import AsyncClient
from .._frameworks import Change, History
from .._sync import Client
from ._codec import to_json


async def stored_messages(conversation_id: str, client: Client | AsyncClient | None = None) -> list[ai.ModelMessage]:
    """The messages that agents with `store_conversations=True` have stored. In a durable function, call it in a step."""
    return ai.ModelMessagesTypeAdapter.validate_python(await History(conversation_id, client).items())


def as_change(messages: list[ai.ModelMessage]) -> Change:
    return {"items": to_json(ai.ModelMessagesTypeAdapter, messages)}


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

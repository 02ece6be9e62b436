"""The description of a step for the console, in `metadata.span`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from .._values import present, substitute, to_plain, truncate
from .pending import Request

SpanType = Literal["model", "tool", "handoff", "guardrail", "node", "internal"]
#: Why a tool call has no result.
Outcome = Literal["approval_required", "deferred", "denied", "delegated", "resumed"]

#: An entry has 4 KiB of metadata, which a failure needs too.
_MAX_TEXT_BYTES = 200
_DATA_URL = re.compile(r"(data:[\w.+/-]*;base64,)[\w+/=-]{256,}")


def describe_span(request: Request, **fields: Any) -> None:
    """Adds fields to the span of the step's next entry."""
    short = {name: truncate(it, _MAX_TEXT_BYTES) if isinstance(it, str) else it for name, it in present(**fields).items()}
    request.annotations["span"] = request.annotations.get("span", {}) | short


def record_prompt(request: Request, prompt: Sequence[Mapping[str, Any]], response: Any) -> None:
    """Leaves out images, which every later prompt of a conversation would repeat."""

    def readable(part: Any) -> Any:
        if isinstance(part, bytes):
            return f"<{len(part)} bytes>"
        return _DATA_URL.sub(r"\1…", part) if isinstance(part, str) else part

    request.input = substitute(to_plain({"prompt": prompt, "response": response}), readable)
    describe_span(request, recorded=True)

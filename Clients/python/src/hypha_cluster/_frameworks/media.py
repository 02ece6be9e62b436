"""Turns long base64 texts into bytes and back. Bytes are stored as blobs, so an image is stored only once."""

from __future__ import annotations

import base64
import re
from typing import Any

from .._values import substitute

#: A blob takes at least this much space.
_MIN_LENGTH = 4096
_MARK = "$base64"
_HEADER = re.compile(r"(data:[^,]{0,200};base64,)?")


def pack(plain: Any) -> Any:
    return substitute(plain, lambda it: _pack_text(it) if isinstance(it, str) and len(it) >= _MIN_LENGTH else it)


def _pack_text(text: str) -> Any:
    prefix = header[0] if (header := _HEADER.match(text)) else ""
    digits = text[len(prefix) :]
    alphabet = "-_" if "-" in digits or "_" in digits else "+/"
    try:
        packed = {_MARK: base64.b64decode(digits, alphabet, validate=True), "prefix": prefix, "alphabet": alphabet}
    except ValueError:
        return text
    return packed if unpack(packed) == text else text


def unpack(plain: Any) -> Any:
    """Returns a copy."""
    if isinstance(plain, list):
        return [unpack(it) for it in plain]
    if not isinstance(plain, dict):
        return plain
    if isinstance(plain.get(_MARK), bytes):
        return plain["prefix"] + base64.b64encode(plain[_MARK], plain["alphabet"].encode()).decode()
    return {name: unpack(it) for name, it in plain.items()}

"""Prepares a framework's plain values for storage.

Long base64 texts become bytes, which are stored as blobs, so an image is stored only once. Values that JSON cannot
represent, such as NaN or an array, are escaped.
"""

from __future__ import annotations

import base64
import re
from typing import Any

from .. import _codecs
from .._values import substitute

#: A blob takes at least this much space.
_MIN_LENGTH = 4096
_MARK, _ESCAPED = "$base64", "$hypha.scalar"
_HEADER = re.compile(r"(data:[^,]{0,200};base64,)?")


def pack(plain: Any) -> Any:
    return substitute(plain, _pack_scalar)


def _pack_scalar(value: Any) -> Any:
    if _codecs.needs_codec(value):
        return {_ESCAPED: pack(_codecs.encode(value))}
    return _pack_text(value) if isinstance(value, str) and len(value) >= _MIN_LENGTH else value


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
    if _ESCAPED in plain:
        return _codecs.decode(unpack(plain[_ESCAPED]))
    if isinstance(plain.get(_MARK), bytes):
        return plain["prefix"] + base64.b64encode(plain[_MARK], plain["alphabet"].encode()).decode()
    return {name: unpack(it) for name, it in plain.items()}

"""Converts results and messages as Pydantic AI does, but keeps the values that have a codec, such as arrays."""

from __future__ import annotations

from typing import Any

import pydantic

from .. import _codecs
from .._values import adapter, random_id, substitute


def to_json(converter: pydantic.TypeAdapter[Any], value: Any) -> Any:
    """The result still contains the values that only a codec can store. `media.pack` escapes those."""
    kept: dict[str, Any] = {}

    def keep(part: Any) -> str:
        if not _codecs.needs_codec(part):
            raise TypeError(f"the class {type(part).__name__} has no codec; call register_codec for it")
        kept[marker := random_id()] = part
        return marker

    plain = converter.dump_python(value, mode="json", fallback=keep)
    return substitute(plain, lambda it: kept.get(it, it) if type(it) is str else it) if kept else plain


class Codec:
    def dump(self, tp: Any, value: Any) -> Any:
        return to_json(adapter(tp), value)

    def load(self, tp: Any, payload: Any) -> Any:
        return adapter(tp).validate_python(payload)

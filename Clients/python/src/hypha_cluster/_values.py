"""Converts between Python values and the API's JSON."""

import functools
import json
import math
from datetime import timedelta
from typing import Any
from urllib.parse import quote

import pydantic
import pydantic_core

#: A number of seconds, or a timedelta.
Duration = float | timedelta


def seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def milliseconds(duration: Duration | None) -> int | None:
    return None if duration is None else math.ceil(seconds(duration) * 1000)


def segment(name: str) -> str:
    """Escapes a name for a path. Dots are escaped too, because httpx would resolve `..`."""
    if not name:
        raise ValueError("a name or an id must not be empty")
    return quote(name, safe="").replace(".", "%2E")


def present(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def truncate(text: str, limit: int) -> str:
    """Returns valid Unicode of at most `limit` bytes."""
    return text.encode(errors="replace")[:limit].decode(errors="ignore")


def encode(value: Any) -> bytes:
    """Serializes as Pydantic does. Raises TypeError for a value that JSON cannot represent."""
    try:
        plain = pydantic_core.to_jsonable_python(value, by_alias=True)
        return json.dumps(plain, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()
    except (ValueError, RecursionError) as error:
        raise TypeError(f"cannot convert to JSON: {error}") from None


def to_json(value: Any) -> Any:
    """Returns a copy that consists of JSON's types."""
    return json.loads(encode(value))


def from_json(value: Any, annotation: Any) -> Any:
    """Converts JSON to an annotated type, or raises ValueError.

    A Pydantic model follows its own configuration. Other types are strict, so that "5" is not a number and a misspelt
    field is an error.
    """
    if annotation is Any:
        return value
    text = json.dumps(value)
    try:
        if isinstance(annotation, type) and pydantic.BaseModel in annotation.__mro__:
            return _adapter(annotation).validate_json(text)
        return _adapter(annotation).validate_json(text, strict=True, extra="forbid")
    except pydantic.ValidationError as error:
        problems = (f"{'.'.join(map(str, it['loc'])) or 'the value'}: {it['msg']}" for it in error.errors()[:5])
        raise ValueError(f"expected {getattr(annotation, '__name__', annotation)}; {'; '.join(problems)}") from None


@functools.lru_cache(maxsize=1024)
def _adapter(annotation: Any) -> pydantic.TypeAdapter[Any]:
    return pydantic.TypeAdapter(annotation)

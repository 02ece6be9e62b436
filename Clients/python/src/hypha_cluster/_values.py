"""Converts between Python values and the API's JSON."""

import contextlib
import dataclasses
import functools
import json
import math
from datetime import timedelta
from typing import Any, Literal
from urllib.parse import quote

import pydantic

#: A number of seconds, or a timedelta.
Duration = float | timedelta

# By default, Pydantic would turn NaN into null.
_ANY = pydantic.TypeAdapter[Any](Any, config=pydantic.ConfigDict(ser_json_inf_nan="constants"))


def seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def milliseconds(duration: Duration | None) -> int | None:
    return None if duration is None else math.ceil(seconds(duration) * 1000)


def time_limit_ms(timeout: Duration | None) -> int | None:
    """A computed limit may have passed already. The cluster's shortest one is a millisecond."""
    return None if timeout is None else max(1, math.ceil(seconds(timeout) * 1000))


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
        plain = _ANY.dump_python(value, mode="json", round_trip=True)
        return json.dumps(plain, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()
    except (ValueError, RecursionError) as error:
        raise TypeError(f"cannot convert to JSON: {error}") from None


def to_json(value: Any) -> Any:
    """Returns a copy that consists of JSON's types."""
    return json.loads(encode(value))


def to_stable_json(value: Any) -> Any:
    """Like `to_json`, with sets in sorted order. Their own order differs between processes."""

    def sort_sets(original: Any, plain: Any) -> Any:
        if isinstance(original, set | frozenset) and isinstance(plain, list):
            return sorted(plain, key=lambda element: json.dumps(element, sort_keys=True))
        if isinstance(original, list | tuple) and isinstance(plain, list) and len(original) == len(plain):
            return list(map(sort_sets, original, plain))
        if isinstance(original, dict) and isinstance(plain, dict) and len(original) == len(plain):
            return dict(zip(plain, map(sort_sets, original.values(), plain.values()), strict=True))
        return plain

    plain = to_json(value)
    # Pydantic cannot dump a set of models in this mode.
    with contextlib.suppress(TypeError):
        return sort_sets(_ANY.dump_python(value, round_trip=True), plain)
    return plain


def from_json(value: Any, annotation: Any, *, extra: Literal["forbid", "ignore"] = "forbid") -> Any:
    """Converts JSON to an annotated type, or raises ValueError.

    A Pydantic model follows its own configuration. Other types are strict, so that "5" is not a number, and by default a
    misspelt field is an error.
    """
    if annotation is Any:
        return value
    is_model = isinstance(annotation, type) and pydantic.BaseModel in annotation.__mro__
    options: dict[str, Any] = {"by_name": True} if is_model else {"by_name": True, "strict": True, "extra": extra}
    try:
        return adapter(annotation).validate_json(json.dumps(value), **options)
    except pydantic.ValidationError as error:
        errors = error.errors()
    # A class may refuse a field that it sets itself, such as `field(init=False)` or `name: str = None`.
    rest = to_json(value)
    for problem in errors:
        _remove(rest, problem["loc"])
    with contextlib.suppress(pydantic.ValidationError, TypeError):
        parsed = adapter(annotation).validate_json(json.dumps(rest), **options)
        if _contains(to_json(parsed), value):
            return parsed
    problems = (f"{'.'.join(map(str, it['loc'])) or 'the value'}: {it['msg']}" for it in errors[:5])
    raise ValueError(f"expected {getattr(annotation, '__name__', annotation)}; {'; '.join(problems)}")


def _remove(value: Any, location: tuple[int | str, ...]) -> None:
    """Removes the field at the location of an error, which may also have the names of a union's members."""
    for key in location[:-1]:
        with contextlib.suppress(LookupError, TypeError):
            value = value[key]
    if location and isinstance(value, dict):
        value.pop(location[-1], None)


def _contains(whole: Any, part: Any) -> bool:
    if isinstance(whole, dict) and isinstance(part, dict):
        return all(key in whole and _contains(whole[key], field) for key, field in part.items())
    if isinstance(whole, list) and isinstance(part, list):
        return len(whole) == len(part) and all(map(_contains, whole, part))
    return bool(whole == part)


def check_round_trip(value: Any, copy: Any, path: str = "the value") -> None:
    """Raises TypeError if a value differs from its copy through JSON, as a secret or an ambiguous union would."""
    if isinstance(copy, pydantic.BaseModel) or dataclasses.is_dataclass(copy):
        if isinstance(value, dict):
            return
        if not isinstance(value, type(copy)):
            raise TypeError(f"{path} would arrive as {type(copy).__name__} instead of {type(value).__name__}")
        names = (
            type(copy).model_fields if isinstance(copy, pydantic.BaseModel) else [it.name for it in dataclasses.fields(copy)]
        )
        for name in names:
            check_round_trip(getattr(value, name), getattr(copy, name), f"the field {name}")
    elif isinstance(value, list | tuple) and isinstance(copy, list | tuple):
        for element, other in zip(value, copy, strict=False):
            check_round_trip(element, other, path)
    elif isinstance(value, dict) and isinstance(copy, dict):
        for key in value.keys() & copy.keys():
            check_round_trip(value[key], copy[key], path)
    elif (type(value) is type(copy) or value is None or copy is None) and value != copy:
        raise TypeError(f"{path} would change on its way through JSON; pass it as a plain value")


@functools.lru_cache(maxsize=1024)
def adapter(annotation: Any) -> pydantic.TypeAdapter[Any]:
    return pydantic.TypeAdapter(annotation)

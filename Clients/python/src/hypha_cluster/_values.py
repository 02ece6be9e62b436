"""Converts between the application's values and *plain* ones, which consist of JSON's types, `bytes` and `File`."""

import contextlib
import copy
import dataclasses
import functools
import itertools
import json
import math
import os
import secrets
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import datetime, timedelta
from typing import Any, Literal, TypeVar, get_origin
from urllib.parse import quote

import pydantic

from ._file import File, fingerprint, is_reference
from ._loop import in_thread

T = TypeVar("T")

#: A number of seconds, or a timedelta.
Duration = float | timedelta

#: In a task's metadata: the caller has the class of the result, and so can restore its unset fields.
OMIT_UNSET = "hypha_omit_unset"

# By default, Pydantic would turn NaN into null.
_ANY = pydantic.TypeAdapter[Any](Any, config=pydantic.ConfigDict(ser_json_inf_nan="constants"))
_ENCODER = json.JSONEncoder(allow_nan=False, ensure_ascii=False, separators=(",", ":"))
_SCALARS = frozenset({str, int, float, bool, type(None)})
_STRING = frozenset({str})
_SEQUENCES = (list, tuple, set, frozenset, deque)
_BINARY = (bytes, bytearray, memoryview, File)
_SIZED = (str, bytes, bytearray, memoryview)
#: A value of a higher `weight` is converted in a thread.
_HEAVY_BYTES = 64 << 10
#: A deeper value may contain itself, so it is left to Pydantic.
_SIMPLE_DEPTH = 16
#: The digit of a UUID that has its variant and two random bits, for each random digit.
_VARIANTS = dict(zip("0123456789abcdef", "89ab" * 4, strict=True))
_ALTERED = "would change on its way through JSON; pass it as a plain value"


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


def names(argument: str, given: Iterable[T]) -> list[T]:
    """Lists the items of an argument. Refuses a string, which would be taken for its letters."""
    if isinstance(given, str):
        raise TypeError(f"{argument}: expected a list, such as [{given!r}]")
    return list(given)


def random_id() -> str:
    """A UUID of version 4. `uuid.uuid4` takes three times as long, which matters for a publish."""
    digits = os.urandom(16).hex()
    return f"{digits[:8]}-{digits[8:12]}-4{digits[13:16]}-{_VARIANTS[digits[16]]}{digits[17:20]}-{digits[20:]}"


def present(**fields: Any) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if value is not None}


def truncate(text: str, limit: int) -> str:
    """Returns valid Unicode of at most `limit` bytes."""
    return text.encode(errors="replace")[:limit].decode(errors="ignore")


# Traversal


def _fields(value: Any) -> dict[str, Any]:
    """The fields of a Pydantic model or a dataclass. Other values have none."""
    if isinstance(value, pydantic.BaseModel):
        return vars(value) | (value.model_extra or {})
    kind: type = type(value)
    return {name: getattr(value, name, None) for name in _field_names(kind)}


@functools.lru_cache(maxsize=1024)
def _field_names(kind: type) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(kind)) if dataclasses.is_dataclass(kind) else ()


def _children(value: Any) -> Collection[Any]:
    if isinstance(value, _SEQUENCES):
        return value
    return (value if isinstance(value, dict) else _fields(value)).values()


def _walk(value: Any) -> Iterator[Any]:
    """Yields a value and all its parts in order, except those inside a reference. It enters each object only once."""
    stack, seen = [iter([value])], set()
    while stack:
        for part in stack[-1]:
            yield part
            if type(part) not in _SCALARS and id(part) not in seen and not is_reference(part):
                seen.add(id(part))
                stack.append(iter(_children(part)))
                break
        else:
            stack.pop()


def references(value: Any) -> list[dict[str, Any]]:
    """The outermost references to blobs in JSON."""
    return list(filter(is_reference, _walk(value)))


def _has_binary(value: Any) -> bool:
    return any(isinstance(part, _BINARY) for part in _walk(value))


def substitute(value: Any, replace: Callable[[Any], Any]) -> Any:
    """Copies a plain value, and applies `replace` to its scalars, bytes, files and references."""
    if isinstance(value, list):
        return [substitute(element, replace) for element in value]
    if isinstance(value, dict) and not is_reference(value):
        return {name: substitute(field, replace) for name, field in value.items()}
    return replace(value)


def _own_weight(part: Any) -> int:
    if isinstance(part, File):
        part = part._source
    return len(part) if isinstance(part, _SIZED) else 16


def weight(value: Any) -> int:
    """Roughly the bytes that a value holds in memory."""
    return _own_weight(value) if type(value) in _SCALARS else sum(map(_own_weight, _walk(value)))


def is_light(value: Any) -> bool:
    """Whether it is small, and has no files."""
    total = 0
    for part in _walk(value):
        total += _own_weight(part)
        if total > _HEAVY_BYTES or isinstance(part, File):
            return False
    return True


async def convert(function: Callable[[Any], T], value: Any) -> T:
    """Applies a function to a value. Unless that is light, this uses a thread, so that heartbeats continue."""
    return function(value) if is_light(value) else await in_thread(function, value)


# From the application's values


def dump(value: Any) -> bytes:
    """Serializes a value that consists of JSON's types."""
    return _ENCODER.encode(value).encode()


def dump_if_light_json(value: Any) -> bytes | None:
    """Serializes a light value that needs no conversion, because it consists of exactly JSON's types."""
    parts, budget = [value], _HEAVY_BYTES
    for _ in range(_SIMPLE_DEPTH):
        children: list[Any] = []
        for part in parts:
            kind = type(part)
            if kind is str:
                budget -= len(part)
            elif kind is dict or kind is list:
                budget -= 16 * len(part)
                if budget < 0 or (kind is dict and not _STRING.issuperset(map(type, part))):
                    return None
                children += part.values() if kind is dict else part
            elif kind not in _SCALARS:
                return None
        if not (parts := children):
            break
    try:
        return None if parts or budget < 0 else dump(value)
    except ValueError:
        # It has NaN, or a text that is not valid Unicode.
        return None


def encode(value: Any) -> bytes:
    """Serializes as Pydantic does. Raises TypeError for a value that JSON cannot represent."""
    try:
        return dump(_ANY.dump_python(value, mode="json", round_trip=True))
    except (ValueError, RecursionError) as error:
        raise TypeError(f"cannot convert to JSON: {error}") from None


def refuse_iterator(value: Any) -> None:
    """Pydantic would turn an open file into a list of strings, and a second conversion would find any iterator empty."""
    if type(value) not in _SCALARS and isinstance(value, Iterator):
        raise TypeError(
            f"cannot send an open file or an iterator ({type(value).__name__}); "
            "pass File.from_path(…), File.from_bytes(…), bytes or a list"
        )


def is_simple(value: Any) -> bool:
    """Whether it is a scalar that certainly passes through JSON unchanged."""
    kind = type(value)
    return value is None or (kind in (int, bool) and value.bit_length() < 64) or (kind is str and value.isascii())


def is_simple_tree(value: Any, depth: int = _SIMPLE_DEPTH) -> bool:
    """Like `is_simple`, and also true for lists and dictionaries of such values."""
    if type(value) is dict:
        if "$blob" in value or not all(type(key) is str and key.isascii() for key in value):
            return False
        value = value.values()
    elif type(value) is not list:
        return is_simple(value)
    return depth > 0 and all(map(is_simple_tree, value, itertools.repeat(depth - 1)))


def to_plain(value: Any) -> Any:
    """Returns a plain copy by Pydantic's rules, or raises TypeError.

    Pydantic has no hook for all bytes, so it serializes a copy that has unique markers in their place. A marker that does
    not come out unchanged belongs to a field with a serializer of its own, such as `Base64Bytes`, which gets its real value.
    """
    if is_simple(value):
        return value
    has_binary = False
    for part in _walk(value):
        refuse_iterator(part)
        has_binary |= isinstance(part, _BINARY)
    if not has_binary:
        return json.loads(encode(value))
    prefix, hidden = secrets.token_hex(16), dict[str, Any]()

    def mark(binary: Any) -> bytes:
        hidden[marker := f"{prefix}{len(hidden)}"] = binary
        return marker.encode()

    def restore(part: Any) -> Any:
        if not isinstance(part, str) or part not in hidden:
            return part
        return binary if isinstance(binary := hidden[part], File) else bytes(binary)

    try:
        marked = _replace_binary(value, mark)
    except RecursionError:
        raise TypeError("cannot convert to JSON: the value contains itself, or is nested too deeply") from None
    try:
        plain = json.loads(encode(marked))
    except TypeError as error:
        # A serializer may have refused a marker.
        with contextlib.suppress(TypeError):
            return json.loads(encode(value))
        raise error
    if altered := hidden.keys() - {part for part in _walk(plain) if isinstance(part, str)}:
        plain = json.loads(encode(_replace_binary(marked, lambda it: hidden[it.decode()] if it.decode() in altered else it)))
    return substitute(plain, restore)


def _replace_binary(value: Any, replace: Callable[[Any], Any]) -> Any:
    """Copies only the objects that contain bytes or files, and runs none of their validators."""
    if type(value) in _SCALARS or is_reference(value):
        return value
    if isinstance(value, _BINARY):
        return replace(value)
    children = _children(value)
    replaced = [_replace_binary(child, replace) for child in children]
    if all(new is old for new, old in zip(replaced, children, strict=True)):
        return value
    if isinstance(value, _SEQUENCES):
        # A named tuple has another constructor.
        return getattr(value, "_make", type(value))(replaced)
    clone = copy.copy(value)
    for name, field in zip(value if isinstance(value, dict) else _fields(value), replaced, strict=True):
        if isinstance(clone, dict):
            clone[name] = field
        elif isinstance(clone, pydantic.BaseModel) and clone.model_extra and name in clone.model_extra:
            clone.model_extra[name] = field
        else:
            object.__setattr__(clone, name, field)
    return clone


def to_stable_plain(value: Any) -> Any:
    """Like `to_plain`, with sets in sorted order. Their own order differs between processes."""

    def sort_sets(original: Any, plain: Any) -> Any:
        if isinstance(original, set | frozenset) and isinstance(plain, list):
            return sorted(plain, key=lambda element: json.dumps(element, sort_keys=True, default=fingerprint))
        if isinstance(original, list | tuple) and isinstance(plain, list) and len(original) == len(plain):
            return list(map(sort_sets, original, plain))
        if isinstance(original, dict) and isinstance(plain, dict) and len(original) == len(plain):
            return dict(zip(plain, map(sort_sets, original.values(), plain.values()), strict=True))
        return plain

    plain = to_plain(value)
    # Pydantic cannot dump a set of models in this mode.
    with contextlib.suppress(TypeError):
        return sort_sets(_ANY.dump_python(value, round_trip=True), plain)
    return plain


# To the application's types


def from_plain(value: Any, annotation: Any, *, extra: Literal["forbid", "ignore"] = "forbid") -> Any:
    """Converts a plain value to an annotated type, or raises ValueError.

    A Pydantic model follows its own configuration. Other types are strict, so that "5" is not a number, and by default a
    misspelt field is an error.
    """
    if annotation is Any or (type(value) is annotation and is_simple(value)):
        return value
    is_model = isinstance(annotation, type) and pydantic.BaseModel in annotation.__mro__
    options: dict[str, Any] = {"by_name": True} if is_model else {"by_name": True, "strict": True, "extra": extra}
    try:
        return _validate(value, annotation, options)
    except pydantic.ValidationError as error:
        errors = error.errors()
    # A class may refuse a field that it sets itself, such as `field(init=False)` or `name: str = None`.
    rest = to_plain(value)
    for problem in errors:
        _remove(rest, problem["loc"])
    with contextlib.suppress(pydantic.ValidationError, TypeError):
        parsed = _validate(rest, annotation, options)
        if _contains(to_plain(parsed), value):
            return parsed
    problems = (f"{'.'.join(map(str, it['loc'])) or 'the value'}: {it['msg']}" for it in errors[:5])
    raise ValueError(f"expected {getattr(annotation, '__name__', annotation)}; {'; '.join(problems)}")


def _validate(value: Any, annotation: Any, options: dict[str, Any]) -> Any:
    try:
        text = json.dumps(value)
    except TypeError:
        if not _has_binary(value):
            raise
    else:
        return adapter(annotation).validate_json(text, **options)
    # Outside of JSON, strict mode would refuse a dictionary for a dataclass, and a text for a date.
    # Validators get a copy, because they may change it.
    parsed = adapter(annotation).validate_python(
        copy.deepcopy(value), strict=False, by_name=True, extra=options.get("extra")
    )
    if options.get("strict") or getattr(annotation, "model_config", {}).get("strict"):
        _refuse_coercion(value, parsed, "the value")
    return parsed


def _refuse_coercion(given: Any, parsed: Any, name: str) -> None:
    """Raises ValueError where Pydantic's lax mode has made a number or a boolean from another type."""
    if isinstance(given, dict):
        fields = parsed if isinstance(parsed, dict) else _fields(parsed)
        for key in given.keys() & fields.keys():
            _refuse_coercion(given[key], fields[key], key)
    elif isinstance(given, list) and isinstance(parsed, list | tuple):
        for element, other in zip(given, parsed, strict=False):
            _refuse_coercion(element, other, name)
    elif type(parsed) in (int, float, bool) and (
        isinstance(given, str | bytes) or isinstance(given, bool) != isinstance(parsed, bool)
    ):
        raise ValueError(f"{name}: expected {type(parsed).__name__}, found {type(given).__name__}")


def files_expected_as_bytes(value: Any, annotation: Any) -> list[File]:
    """The files in a plain value at whose place the type has `bytes`."""
    try:
        if any(isinstance(part, File) for part in _walk(value)):
            adapter(annotation).validate_python(copy.deepcopy(value), strict=False, by_name=True)
    except pydantic.ValidationError as error:
        return [it["input"] for it in error.errors() if it["type"] == "bytes_type" and isinstance(it["input"], File)]
    return []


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


def is_altered(value: Any, copy: Any) -> bool:
    """Whether a copy through JSON differs by more than a conversion. This does not look at elements and fields."""
    if value is None or copy is None:
        return value is not copy
    if isinstance(value, dict):
        # A TypedDict may drop the keys that it does not know.
        return isinstance(copy, dict) and (len(copy) > len(value) or bool(value) != bool(copy))
    if isinstance(value, _SEQUENCES):
        return type(value) is type(copy) and len(value) != len(copy)
    if isinstance(value, datetime) and isinstance(copy, datetime):
        return value.replace(tzinfo=None) != copy.replace(tzinfo=None) and value != copy
    if isinstance(value, pydantic.BaseModel) and isinstance(copy, pydantic.BaseModel):
        # Libraries attach diagnostics to private attributes that are otherwise None or empty.
        own, others = value.__pydantic_private__ or {}, copy.__pydantic_private__ or {}
        return any(isinstance(it, str | int | float) and own.get(name, it) != it for name, it in others.items())
    kinds = {type(value), type(copy)}
    return (kinds == {str} or kinds <= {int, float, bool}) and bool(value != copy)


def to_faithful_plain(value: Any) -> Any:
    """Like `to_stable_plain`, for a receiver whose type is unknown. It probably has the classes of the sender."""
    plain, stack = to_stable_plain(value), [value]
    while stack:
        if type(part := stack.pop()) in _SCALARS or isinstance(part, _BINARY):
            continue
        if _fields(part):
            with contextlib.suppress(ValueError, pydantic.PydanticUserError):
                check_round_trip(part, from_plain(to_plain(part), type(part)))
        else:
            stack += _children(part)
    return plain


def without_unset(plain: Any, value: Any, copy: Any, *, only_none: bool = False) -> Any:
    """Omits the unset fields of a value's models, so that they stay unset for a receiver who reads `plain` as `copy`.

    `only_none` is for a receiver that may read a dictionary, whose `get` would replace any other default with None.
    """
    inner = functools.partial(without_unset, only_none=only_none)
    if isinstance(plain, list) and all(isinstance(it, list | tuple) and len(it) == len(plain) for it in (value, copy)):
        return list(map(inner, plain, value, copy))
    if not isinstance(plain, dict) or plain is copy:
        return plain
    if isinstance(value, dict) and isinstance(copy, dict) and list(value) == list(copy) and len(value) == len(plain):
        return dict(zip(plain, map(inner, plain.values(), value.values(), copy.values()), strict=True))
    own, others = (it if isinstance(it, dict) else _fields(it) for it in (value, copy))
    kept = (name for name in plain if (only_none and plain[name] is not None) or not _is_implied(name, value, copy))
    return {name: inner(plain[name], own.get(name), others.get(name)) for name in kept}


def _is_implied(name: str, value: Any, copy: Any) -> bool:
    if not isinstance(value, pydantic.BaseModel) or not isinstance(copy, pydantic.BaseModel):
        return False
    field = type(copy).model_fields.get(name)
    # A literal may be the tag of a union.
    if field is None or name in value.model_fields_set or get_origin(field.annotation) is Literal:
        return False
    # Other factories may give the receiver another value.
    is_constant = field.default_factory in (None, list, dict, set)
    return is_constant and bool(field.get_default(call_default_factory=True) == getattr(copy, name))


def check_round_trip(value: Any, copy: Any, path: str = "the value") -> None:
    """Raises TypeError if a value differs from its copy through JSON, as a secret or an ambiguous union would."""
    if is_altered(value, copy):
        raise TypeError(f"{path} {_ALTERED}")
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
    elif type(value) is type(copy) and value != copy:
        raise TypeError(f"{path} {_ALTERED}")


@functools.lru_cache(maxsize=1024)
def adapter(annotation: Any) -> pydantic.TypeAdapter[Any]:
    return pydantic.TypeAdapter(annotation)

"""Stores the values that would not survive ordinary JSON, such as NaN or a NumPy array.

Such a value becomes an object with the field `$hypha`, which names its form. Lists and dictionaries around it stay as they
are, so people and expressions can still read them. Decoding runs only the codecs of this module and those that the program
has registered, and creates only storable classes.
"""

from __future__ import annotations

import base64
import collections
import dataclasses
import datetime
import enum
import importlib
import math
import pathlib
import sys
from collections.abc import Callable, Sequence
from decimal import Decimal
from fractions import Fraction
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from pydantic_core import PydanticUndefined

from ._annotations import is_named_tuple
from ._file import File, is_reference
from ._values import _fields, _walk, to_plain

T = TypeVar("T")

TAG = "$hypha"


class Codec(NamedTuple):
    name: str
    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]
    #: Whether ordinary JSON would lose its type, or a part of it.
    is_needed: bool = True


_by_class: dict[type, Codec] = {}
_by_name: dict[str, Codec] = {}


def register_codec(kind: type[T], *, encode: Callable[[T], Any], decode: Callable[[Any], T]) -> None:
    """Lets steps and tools return instances of a class, at any depth of a result. It does not cover subclasses.

    Call it while the program is imported, in every process that reads such results.

    Args:
        encode: Returns a value that can be stored, such as a dictionary or bytes.
        decode: Reverses that. Anyone who can write a journal or a result can choose its argument, so do not use pickle.
    """
    if not isinstance(kind, type) or not callable(encode) or not callable(decode):
        raise TypeError("register_codec() takes a class and the functions encode= and decode=")
    _add(kind, Codec(f"{kind.__module__}:{kind.__qualname__}", encode, decode))


def _add(kind: type, codec: Codec) -> None:
    _by_class[kind] = _by_name[codec.name] = codec


# The standard library


def _pairs(mapping: Any) -> list[Any]:
    return [list(it) for it in mapping.items()]


def _base64(data: Any) -> str:
    return base64.b64encode(data).decode()


def _encode_time(value: Any) -> list[Any]:
    return [value.isoformat(), value.tzinfo.key if isinstance(value.tzinfo, ZoneInfo) else None, value.fold]


def _time_decoder(kind: Any) -> Callable[[Any], Any]:
    return lambda it: kind.fromisoformat(it[0]).replace(fold=it[2], **({"tzinfo": ZoneInfo(it[1])} if it[1] else {}))


_FACTORIES: dict[str | None, Any] = {None: None} | {
    it.__name__: it for it in (list, set, dict, int, float, str, bool, collections.Counter, collections.deque)
}


def _encode_defaultdict(value: Any) -> list[Any]:
    for name, factory in _FACTORIES.items():
        if value.default_factory is factory:
            return [name, _pairs(value)]
    raise TypeError("a defaultdict has a factory of your own")


def _add_standard_codecs() -> None:
    # An ordinary result keeps these, by its annotation or its shape.
    convertible: list[tuple[type, Any, Any]] = [
        (str, lambda it: it.encode("unicode_escape").decode(), lambda it: it.encode().decode("unicode_escape")),
        (float, repr, float),
        (int, hex, lambda it: int(it, 16)),
        (dict, _pairs, dict),
        *((kind, list, kind) for kind in (tuple, set, frozenset)),
        (collections.deque, lambda it: [list(it), it.maxlen], lambda it: collections.deque(*it)),
        (collections.Counter, dict, collections.Counter),
        (collections.OrderedDict, _pairs, collections.OrderedDict),
        *((kind, _encode_time, _time_decoder(kind)) for kind in (datetime.datetime, datetime.time)),
        (datetime.date, str, datetime.date.fromisoformat),
        (datetime.timedelta, lambda it: [it.days, it.seconds, it.microseconds], lambda it: datetime.timedelta(*it)),
        *(
            (kind, str, kind)
            for kind in (Decimal, UUID, type(pathlib.Path()), pathlib.PurePosixPath, pathlib.PureWindowsPath)
        ),
    ]
    others: list[tuple[type, Any, Any]] = [
        (complex, repr, complex),
        (Fraction, lambda it: [it.numerator, it.denominator], lambda it: Fraction(int(it[0]), int(it[1]))),
        (range, lambda it: [it.start, it.stop, it.step], lambda it: range(*it)),
        (bytearray, _base64, lambda it: bytearray(base64.b64decode(it))),
        (collections.defaultdict, _encode_defaultdict, lambda it: collections.defaultdict(_FACTORIES[it[0]], it[1])),
        (SimpleNamespace, vars, lambda it: SimpleNamespace(**it)),
    ]
    for is_needed, codecs in ((False, convertible), (True, others)):
        for kind, encode, decode in codecs:
            _add(kind, Codec(kind.__name__, encode, decode, is_needed))


_add_standard_codecs()

# NumPy, which this package imports only to read one of its values


def _encode_array(array: Any) -> dict[str, Any]:
    if array.dtype.hasobject and array.dtype.kind != "O":
        raise TypeError(f"a NumPy array has the type {array.dtype}")
    data = list(array.flat) if array.dtype.hasobject else _base64(array.tobytes())
    dtype = importlib.import_module("numpy.lib.format").dtype_to_descr(array.dtype)
    return {"dtype": dtype, "shape": list(array.shape), "data": data}


def _decode_array(stored: dict[str, Any]) -> Any:
    numpy, data = importlib.import_module("numpy"), stored["data"]
    if isinstance(data, list):
        return numpy.fromiter(data, object, len(data)).reshape(stored["shape"])
    dtype = importlib.import_module("numpy.lib.format").descr_to_dtype(stored["dtype"])
    return numpy.frombuffer(bytearray(base64.b64decode(data)), dtype).reshape(stored["shape"])


def _encode_number(number: Any) -> dict[str, Any]:
    if number.dtype.kind in "biufSU" and type(item := number.item()) is not type(number):
        return {"dtype": number.dtype.str, "item": item}
    return _encode_array(sys.modules["numpy"].asarray(number))


def _decode_number(stored: dict[str, Any]) -> Any:
    if "item" in stored:
        return importlib.import_module("numpy").dtype(stored["dtype"]).type(stored["item"])
    return _decode_array(stored)[()]


_ARRAY = _by_name["numpy.ndarray"] = Codec("numpy.ndarray", _encode_array, _decode_array)
_NUMBER = _by_name["numpy.generic"] = Codec("numpy.generic", _encode_number, _decode_number)


def _codec_of(value: Any) -> Codec | None:
    if (codec := _by_class.get(type(value))) is not None or (numpy := sys.modules.get("numpy")) is None:
        return codec
    return _ARRAY if type(value) is numpy.ndarray else _NUMBER if isinstance(value, numpy.generic) else None


def standard_codec(kind: type) -> Codec:
    return _by_class[kind]


def registered_codec(kind: type) -> Codec | None:
    """The codec that the program has registered for a class."""
    codec = _by_class.get(kind)
    return codec if codec is not None and ":" in codec.name else None


def is_array(value: Any) -> bool:
    return _codec_of(value) is _ARRAY


# Whole values


def is_odd_scalar(value: Any) -> bool:
    """Whether it is a number or a text that JSON cannot represent (RFC 8259, sections 6 and 8.2)."""
    if type(value) is str and not value.isascii():
        try:
            value.encode()
        except UnicodeEncodeError:
            return True
    # Python does not convert a much longer integer to decimal digits.
    return (type(value) is float and not math.isfinite(value)) or (type(value) is int and value.bit_length() > 2048)


def needs_codec(value: Any) -> bool:
    """It does not look at the parts of a value."""
    return is_odd_scalar(value) or ((codec := _codec_of(value)) is not None and codec.is_needed)


def _is_plain_dictionary(value: Any) -> bool:
    return type(value) is dict and all(type(key) is str and key != TAG and not is_odd_scalar(key) for key in value)


def encode(value: Any) -> Any:
    """Returns a plain value from which `decode` creates an equal one of the same types. Raises TypeError."""
    try:
        return _encode(value)
    except RecursionError:
        raise TypeError("it contains itself, or is nested too deeply") from None


def _encode(value: Any) -> Any:
    kind = type(value)
    if value is None or (kind in (str, int, float, bool) and not is_odd_scalar(value)) or isinstance(value, bytes | File):
        return value
    if kind is list:
        return list(map(_encode, value))
    if _is_plain_dictionary(value):
        return value if is_reference(value) else {key: _encode(it) for key, it in value.items()}
    if (codec := _codec_of(value)) is not None:
        return {TAG: codec.name, "value": _encode(codec.encode(value))}
    generic = getattr(kind, "__pydantic_generic_metadata__", {}).get("origin") or kind
    return {TAG: "instance", "class": f"{generic.__module__}:{generic.__qualname__}", "value": _encode(_state(value))}


def _state(value: Any) -> Any:
    name = type(value).__name__
    if isinstance(value, enum.Enum):
        return value.value
    if is_named_tuple(type(value)):
        return list(value)
    if dataclasses.is_dataclass(type(value)):
        if others := getattr(value, "__dict__", {}).keys() - _fields(value).keys():
            raise TypeError(f"`{min(others)}` of a {name} is not a field")
        return _fields(value)
    if not isinstance(value, pydantic.BaseModel):
        raise TypeError(f"the class {name} has no codec")
    # They may be secrets.
    fields, private = type(value).model_fields, type(value).model_construct().__pydantic_private__ or {}
    hidden = [it for it in fields if fields[it].exclude]
    hidden += [it for it, own in (value.__pydantic_private__ or {}).items() if own != private.get(it)]
    if hidden:
        raise TypeError(f"`{hidden[0]}` of a {name} is excluded or private")
    return {"fields": _fields(value), "set": sorted(value.model_fields_set)}


def _no_class(name: str) -> type:
    raise ValueError(f"this value cannot name the class {name}")


def decode(plain: Any, find_class: Callable[[str], type] = _no_class) -> Any:
    """Raises ValueError. `find_class` returns the storable class with a name."""
    try:
        return _decode(plain, find_class)
    except (ArithmeticError, AttributeError, ImportError, LookupError, TypeError) as error:
        raise ValueError(f"a stored value cannot be read: {error!r}") from None


def _decode(plain: Any, find_class: Callable[[str], type]) -> Any:
    if type(plain) is list:
        return [_decode(it, find_class) for it in plain]
    if type(plain) is not dict:
        return plain
    if TAG not in plain:
        return {key: _decode(it, find_class) for key, it in plain.items()}
    value = _decode(plain["value"], find_class)
    if plain[TAG] == "instance":
        return _instance(find_class(plain["class"]), value)
    if (codec := _by_name.get(plain[TAG])) is None:
        raise ValueError(f"the class {plain[TAG]} has no codec in this process; call register_codec for it")
    return codec.decode(value)


def _instance(kind: Any, state: Any) -> Any:
    """Validators and `__post_init__` have run already, and might change the value again."""
    if issubclass(kind, enum.Enum):
        return kind(state)
    if is_named_tuple(kind):
        return kind(*state)
    if issubclass(kind, pydantic.BaseModel):
        return kind.model_construct(set(state["set"]), **_with_defaults(state["fields"], kind, kind.model_fields))
    instance, fields = object.__new__(kind), {it.name: it for it in dataclasses.fields(kind)}
    for name, value in _with_defaults(state, kind, fields).items():
        if name in fields:
            object.__setattr__(instance, name, value)
    return instance


def _with_defaults(stored: dict[str, Any], kind: type, fields: dict[str, Any]) -> dict[str, Any]:
    """A deployment may have added a field. Its default must be the same in every replay."""
    added = {}
    for name in fields.keys() - stored.keys():
        default, factory = fields[name].default, fields[name].default_factory
        if factory not in (list, dict, set) and (default is dataclasses.MISSING or default is PydanticUndefined):
            raise ValueError(f"the stored {kind.__name__} has no field `{name}`")
        added[name] = factory() if factory in (list, dict, set) else default
    return stored | added


def escape(value: Any) -> Any:
    """Like `to_plain`, for a reader in any language: only the parts without a JSON form get a tag. Raises TypeError."""
    if not any(map(is_odd_scalar, _walk(value))):
        try:
            return to_plain(value)
        except TypeError:
            if not any(map(needs_codec, _walk(value))):
                raise
    if needs_codec(value) and not isinstance(value, dict):
        return encode(value)
    if isinstance(value, Sequence | set | frozenset):
        return list(map(escape, value))
    fields: dict[Any, Any] = value if isinstance(value, dict) else _fields(value)
    if isinstance(value, pydantic.BaseModel):
        fields = {
            name: it for name, it in fields.items() if not getattr(type(value).model_fields.get(name), "exclude", False)
        }
    names = to_plain(dict.fromkeys(it.item() if _codec_of(it) is _NUMBER else it for it in fields))
    return dict(zip(names, map(escape, fields.values()), strict=True))


def unescape(plain: Any) -> Any:
    """Reverses `escape`. A value stays in its stored form if this process lacks one of its codecs or classes."""
    try:
        return decode(plain) if has_tags(plain) else plain
    except ValueError:
        return plain


def has_tags(plain: Any) -> bool:
    return isinstance(plain, dict | list) and any(type(it) is dict and TAG in it for it in _walk(plain))

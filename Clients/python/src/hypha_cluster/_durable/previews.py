"""The short texts in which people see the arguments of operations. A replay never compares them.

A node removes the secrets that it recognizes in a text. But only the SDK knows the names of positional arguments, and the
extent of a value that is not a string.
"""

from __future__ import annotations

import functools
import inspect
import json
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from types import FunctionType
from typing import Any

from pydantic import AliasChoices, AliasPath

from .._values import truncate

_MAX_PREVIEW_BYTES = 256
_REMOVED = "[removed]"
#: For names in snake case. It covers those of the node's `SecretScrubber`. A count such as `max_tokens` is no secret.
_SECRET_NAME = re.compile(
    r"(password|passwd|passphrase|secret|credential|cookie)s?(_|$)"
    r"|(token|authorization|bearer|(api|private|access|secret)_?keys?|_key)$"
    r"|(^|_)(pass|pwd|auth|pin|t?otp)(_code)?$"
)
_WORD_BOUNDARY = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|[-. ]")
_readable_json = json.JSONEncoder(ensure_ascii=False, check_circular=False).encode


class NamedItems(list[Any]):
    """The items of a named tuple. Its JSON, and so its digest, is that of a list."""

    def __init__(self, items: Iterable[Any], names: Sequence[str]) -> None:
        super().__init__(items)
        self.names = names


class AliasedFields(dict[str, Any]):
    """The fields of a Pydantic class. `secrets` names those that have the alias of a secret."""

    def __init__(self, fields: dict[str, Any], secrets: Collection[str]) -> None:
        super().__init__(fields)
        self.secrets = secrets


@functools.lru_cache(maxsize=1024)
def fields_with_secret_aliases(kind: Any) -> frozenset[str]:
    fields = getattr(kind, "__pydantic_fields__", {})
    return frozenset(
        name for name, it in fields.items() if any(map(_is_secret_alias, (it.validation_alias, it.serialization_alias)))
    )


def _is_secret_alias(alias: object) -> bool:
    if isinstance(alias, AliasChoices):
        return any(map(_is_secret_alias, alias.choices))
    if isinstance(alias, AliasPath):
        return any(map(_is_secret_alias, alias.path))
    return isinstance(alias, str) and _is_secret(alias)


def shorten(text: str) -> str:
    if text.isascii() and len(text) <= _MAX_PREVIEW_BYTES - 3:
        return text
    short = truncate(text[:_MAX_PREVIEW_BYTES], _MAX_PREVIEW_BYTES - 3)
    return short if len(short) == len(text) else f"{short}…"


def preview(name: str, forms: Sequence[Any], secret_positions: Collection[int] = ()) -> str:
    """`forms` has the canonical form of each argument."""
    return shorten(f"{name}({_readable_json(without_secrets(forms, secret_positions))[1:-1]})")


def without_secrets(forms: Sequence[Any], secret_positions: Collection[int] = ()) -> list[Any]:
    return [_REMOVED if index in secret_positions else _cleaned(it) for index, it in enumerate(forms)]


def _cleaned(form: Any) -> Any:
    if isinstance(form, dict):
        secrets = form.secrets if isinstance(form, AliasedFields) else ()
        return {name: _REMOVED if name in secrets or _is_secret(name) else _cleaned(it) for name, it in form.items()}
    if isinstance(form, NamedItems):
        return without_secrets(form, [index for index, name in enumerate(form.names) if _is_secret(name)])
    return without_secrets(form) if isinstance(form, list) else form


def _is_secret(name: str) -> bool:
    """Only the end of a long key counts, which limits the size of the cache."""
    return _is_secret_name(name[-100:])


@functools.lru_cache(maxsize=4096)
def _is_secret_name(name: str) -> bool:
    return _SECRET_NAME.search(_WORD_BOUNDARY.sub("_", name).lower().rstrip("_0123456789")) is not None


def secret_positions(function: Callable[..., Any], count: int, keywords: Collection[str]) -> list[int]:
    """The indexes of those of `count` positional arguments whose parameters have the name of a secret."""
    if type(function) is FunctionType and not vars(function) and count <= function.__code__.co_argcount:
        return [index for index, name in enumerate(function.__code__.co_varnames[:count]) if _is_secret(name)]
    try:
        parameters = inspect.signature(function).parameters.values() if count else ()
    except (TypeError, ValueError):
        return []
    positional = [it for it in parameters if it.kind <= it.POSITIONAL_OR_KEYWORD and it.name not in keywords]
    names = [it.name for it in positional] + [it.name for it in parameters if it.kind == it.VAR_POSITIONAL] * count
    # A decorator may supply arguments itself, and so shift the others.
    shift = max(0, sum(it.default is it.empty for it in positional) - count)
    return [index for index in range(count) if any(map(_is_secret, names[index : index + shift + 1]))]

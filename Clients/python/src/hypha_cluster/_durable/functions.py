"""Tells apart the functions of steps that have one name, such as `mail.create` and `payments.create`."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Iterator
from types import FunctionType
from typing import Any

from .._storable import find_loaded
from .objects import closure_of

#: The most decorators without `functools.wraps` that are looked through.
_MAX_DECORATORS = 4


def full_name(function: Any) -> str:
    """Such as `shop:Payments.create`. It leaves out the functions around a definition, which may move to a helper."""
    while type(function) is functools.partial:
        function = function.func
    if type(function) is FunctionType and not function.__closure__:
        return f"{function.__module__ or ''}:{function.__qualname__.rpartition('<locals>.')[2]}"
    outer = getattr(function, "__func__", function)
    defined = next((it for it in _enclosed(outer) if _find(it.__module__, it.__qualname__) is outer), function)
    name = getattr(defined, "__qualname__", type(defined).__name__)
    if inspect.ismethod(function):
        defined = function.__self__ if inspect.isclass(function.__self__) else type(function.__self__)
        name = f"{defined.__name__}.{name.rpartition('.')[2]}"
    return f"{getattr(defined, '__module__', None) or ''}:{name.rpartition('<locals>.')[2]}"


def is_same(recorded: str, current: str) -> bool:
    """A function may move to another module, unless its old module still has a different one of that name."""
    if recorded == current:
        return True
    (old_module, _, old_name), (module, _, name) = recorded.rpartition(":"), current.rpartition(":")
    definition = name.partition(".")[0]
    old = find_loaded(old_module, definition)
    return old_name == name and (old is None or old is find_loaded(module, definition))


def _find(module: str, name: str) -> object:
    return functools.reduce(lambda it, part: getattr(it, part, None), name.split("."), sys.modules.get(module))


def _enclosed(function: Any, depth: int = _MAX_DECORATORS) -> Iterator[Any]:
    if depth and inspect.isfunction(function):
        for inner in filter(inspect.isfunction, closure_of(function).values()):
            yield inner
            yield from _enclosed(inner, depth - 1)

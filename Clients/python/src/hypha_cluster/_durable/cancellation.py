"""How a cancellation reaches the handlers of a function.

It never comes between the acquisition of a resource and the block that releases it, and it does not skip that block.

`except asyncio.CancelledError` catches `Cancelled`. That cannot simply be a subclass. A task that raises one counts as
cancelled, and its task group would go on as if it had succeeded. So the exception has that class while it is inside a task,
and loses it while the end of a task is reported.
"""

from __future__ import annotations

import ast
import asyncio
import contextlib
import functools
import itertools
import linecache
import sys
from collections.abc import Callable, Coroutine, Iterator
from types import FrameType
from typing import Any, NamedTuple, TypeVar

from ..errors import Cancelled
from . import objects, stacks
from .failures import release_variables

T = TypeVar("T")

_ENTRIES, _EXITS = ("__enter__", "__aenter__"), ("__exit__", "__aexit__")
_InTask = type("Cancelled", (Cancelled, asyncio.CancelledError), {"__module__": Cancelled.__module__})


def enter_task(error: object) -> None:
    if type(error) is Cancelled:
        error.__class__ = _InTask


def is_interruption(error: BaseException | None) -> bool:
    """Whether it ends only a part of the function, as after a timeout or a lost race."""
    return isinstance(error, asyncio.CancelledError | GeneratorExit) and not isinstance(error, Cancelled)


class _Lines(NamedTuple):
    """The line numbers of a file's `finally` blocks, and of the simple statements directly before their `try`."""

    releasing: set[int]
    acquiring: set[int]


@functools.lru_cache(maxsize=256)
def _lines(path: str) -> _Lines:
    """It reads the source, because bytecode does not mark the copy of a `finally` block that follows a success."""
    lines = _Lines(set(), set())
    with contextlib.suppress(SyntaxError, ValueError):
        nodes = ast.walk(ast.parse("".join(linecache.getlines(path))))
        for block in [it for node in nodes for _, it in ast.iter_fields(node) if isinstance(it, list)]:
            for before, statement in itertools.pairwise([None, *block]):
                if cleanup := getattr(statement, "finalbody", None):
                    lines.releasing.update(range(cleanup[0].lineno, cleanup[-1].end_lineno + 1))
                    if before is not None and not hasattr(before, "body"):
                        lines.acquiring.update(range(before.lineno, before.end_lineno + 1))
    return lines


def _callers() -> Iterator[FrameType]:
    frames = stacks.outwards(sys._getframe())
    outside = itertools.dropwhile(lambda it: it.f_globals.get("__name__", "").startswith(objects.PACKAGE), frames)
    return objects.callers(next(outside, None))


def is_acquiring() -> bool:
    """Whether the application is entering a `with` block, or is about to enter a `try` that has a `finally` block."""
    return any(it.f_code.co_name in _ENTRIES or it.f_lineno in _lines(it.f_code.co_filename).acquiring for it in _callers())


def is_releasing() -> bool:
    """Whether the application is leaving a `with` block, or is in a `finally` block."""
    return any(it.f_code.co_name in _EXITS or it.f_lineno in _lines(it.f_code.co_filename).releasing for it in _callers())


class TaskBody(Coroutine[Any, Any, T]):
    """Wraps the coroutine of a task. Unlike an `async def`, it shows that coroutine's state, which anyio reads."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine

    def send(self, value: Any = None, /) -> Any:
        return self._resume(self._coroutine.send, value)

    def throw(self, *error: Any) -> Any:
        enter_task(error[0])
        return self._resume(self._coroutine.throw, *error)

    def _resume(self, method: Callable[..., Any], *arguments: Any) -> Any:
        try:
            return method(*arguments)
        except Cancelled as error:
            error.__class__ = Cancelled
            release_variables(error, None)
            raise

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Any:
        return self

    __next__ = send

    def __getattr__(self, name: str) -> Any:
        return getattr(self._coroutine, name)

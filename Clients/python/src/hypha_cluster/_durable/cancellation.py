"""How a cancellation reaches the handlers of a function.

`except asyncio.CancelledError` catches `Cancelled`. That cannot simply be a subclass. A task that raises one counts as
cancelled, and its task group would go on as if it had succeeded. So the exception has that class while it is inside a task,
and loses it while the end of a task is reported.
"""

from __future__ import annotations

import ast
import asyncio
import functools
import itertools
import linecache
import sys
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from ..errors import Cancelled
from . import objects, stacks
from .failures import release_variables

T = TypeVar("T")

_InTask = type("Cancelled", (Cancelled, asyncio.CancelledError), {"__module__": Cancelled.__module__})


def enter_task(error: object) -> None:
    if type(error) is Cancelled:
        error.__class__ = _InTask


def is_interruption(error: BaseException | None) -> bool:
    """Whether it ends only a part of the function, as after a timeout or a lost race."""
    return isinstance(error, asyncio.CancelledError | GeneratorExit) and not isinstance(error, Cancelled)


@functools.lru_cache(maxsize=256)
def _finally_blocks(path: str) -> list[range]:
    """The line numbers of each `finally` block in a file. Bytecode does not mark the copy that follows a success."""
    try:
        nodes = ast.walk(ast.parse("".join(linecache.getlines(path))))
    except (SyntaxError, ValueError):
        return []
    blocks = filter(None, (getattr(it, "finalbody", None) for it in nodes))
    return [range(it[0].lineno, it[-1].end_lineno + 1) for it in blocks]


def is_called_for_cleanup() -> bool:
    """Whether the application has called this package from a `finally` block, or from the exit of a `with` block."""
    frames = stacks.outwards(sys._getframe())
    first = next(itertools.dropwhile(lambda it: it.f_globals.get("__name__", "").startswith(objects.PACKAGE), frames), None)
    return any(
        it.f_code.co_name in ("__exit__", "__aexit__")
        or any(it.f_lineno in lines for lines in _finally_blocks(it.f_code.co_filename))
        for it in objects.callers(first)
    )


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

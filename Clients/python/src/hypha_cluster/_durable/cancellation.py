"""Lets `except asyncio.CancelledError` catch `Cancelled`.

It cannot simply be a subclass. A task that raises one counts as cancelled, and its task group would go on as if it had
succeeded. So the exception has that class while it is inside a task, and loses it while the end of a task is reported.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from ..errors import Cancelled
from .failures import release_variables

T = TypeVar("T")

_InTask = type("Cancelled", (Cancelled, asyncio.CancelledError), {"__module__": Cancelled.__module__})


def enter_task(error: object) -> None:
    if type(error) is Cancelled:
        error.__class__ = _InTask


def is_interruption(error: BaseException | None) -> bool:
    """Whether it ends only a part of the function, as after a timeout or a lost race."""
    return isinstance(error, asyncio.CancelledError | GeneratorExit) and not isinstance(error, Cancelled)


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

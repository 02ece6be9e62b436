"""Finds the changes in memory that one try of a step makes, and that a replay would therefore lack.

A change is the step's if the code around the step has not continued meanwhile. Otherwise it counts only if it was made
in a *slice* of an async step: between two of its suspensions, when no other task runs.
"""

from __future__ import annotations

import contextlib
import contextvars
import time
from collections.abc import Awaitable, Callable
from typing import Any

from .arguments import Invocation, Snapshot
from .objects import is_application_variable
from .scope import Scope

#: The processor time that a try may spend on snapshots of its slices, in seconds. A stream has thousands of slices.
_SLICE_BUDGET = 0.05
_CONTEXT_VARIABLE = "the context variable"


def is_awaitable(value: object) -> bool:
    return hasattr(type(value), "__await__")


class Sliced:
    """Awaits in the same task, and passes each slice to `run`. It shows the state of a coroutine, which `owners` reads."""

    def __init__(self, run: Callable[..., Any], awaitable: Awaitable[Any]) -> None:
        self._run, self._awaitable, self._iterator = run, awaitable, awaitable.__await__()

    def send(self, value: Any = None, /) -> Any:
        return self._run(self._iterator.send, value)

    def throw(self, *error: Any) -> Any:
        return self._run(self._iterator.throw, *error)

    def close(self) -> None:
        self._run(self._iterator.close)

    def __await__(self) -> Any:
        return self

    __next__ = send

    def __getattr__(self, name: str) -> Any:
        return getattr(self._awaitable, name)


def advice(change: str) -> str:
    if change.startswith(_CONTEXT_VARIABLE):
        return (
            "return the value and set it in the function. If only the step needs it, reset it there, or pass compare=False"
        )
    transient = "list the attribute in its class's `__transient__`, " if "." in change else ""
    return (
        "return the new value instead, or pass a copy. If the function does not depend on the change, as with a cache, "
        f"{transient}keep the object in a global variable, or pass compare=False"
    )


def _value(variable: contextvars.ContextVar[Any]) -> Any:
    with contextlib.suppress(LookupError):
        return variable.get()
    return None


class Watch:
    """`scope` is that of the step's caller."""

    def __init__(self, invocation: Invocation, scope: Scope) -> None:
        self._invocation, self._scope = invocation, scope
        self._resumptions = self._count_resumptions() if invocation.has_state else 0
        self._before = invocation.snapshot()
        self._in_slices: set[str] = set()
        self._in_context: set[str] = set()
        self._budget = _SLICE_BUDGET

    def _count_resumptions(self) -> int:
        return self._scope.engine.sequencer.replayed_timers + sum(it.resumptions for it in self._scope.frame.outwards())

    def changes(self) -> list[str]:
        """Describes the changes that remain at the end of the try."""
        changes = self._invocation.changes_since(self._before)
        if changes and self._resumptions != self._count_resumptions():
            changes = [it for it in changes if it in self._in_slices]
        return changes + sorted(self._in_context)

    def call(self) -> Any:
        """Calls the step's function."""
        if not self._invocation.is_compared:
            # It may change what the steps beside it watch.
            self._scope.frame.resumptions += 1
            return self._invocation.call()
        context = contextvars.copy_context()
        try:
            value = self._invocation.call()
        finally:
            self._compare_context(context)
        return self._await(value) if is_awaitable(value) else value

    async def _await(self, value: Any) -> Any:
        context = contextvars.copy_context()
        try:
            while is_awaitable(value):
                value = await (Sliced(self._run_slice, value) if self._before else value)
            return value
        finally:
            self._compare_context(context)

    def _run_slice(self, resume: Callable[..., Any], *arguments: Any) -> Any:
        before = self._begin_slice()
        try:
            return resume(*arguments)
        finally:
            changes = self._invocation.changes_since(before)
            if changes and not self._scope.engine.owners.has_other_threads(list(self._scope.frame.outwards())):
                self._in_slices.update(changes)

    def _begin_slice(self) -> Snapshot | None:
        is_alone = len(self._scope.regions) == 1 and not self._scope.engine.owners.has_several
        if is_alone or self._budget <= 0:
            return None
        began, snapshot = time.thread_time(), self._invocation.snapshot()
        # The one at its end costs the same.
        self._budget -= 2 * (time.thread_time() - began)
        return snapshot

    def _compare_context(self, before: contextvars.Context) -> None:
        for variable, value in contextvars.copy_context().items():
            old = before[variable] if variable in before else before.run(_value, variable)
            if value is old or (isinstance(value, str | int | float) and type(old) is type(value) and value == old):
                continue
            if is_application_variable(variable, self._scope.engine.settings.code, self._invocation.receives(variable)):
                self._in_context.add(f"{_CONTEXT_VARIABLE} `{variable.name}`")

"""`branch`, `shield`, `patched` and `restart`."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any, NoReturn

from .operation import Operation
from .pending import Pending, Request
from .scope import Key, Names, entering, require_scope
from .signals import current_owner


@contextlib.contextmanager
def branch(key: Key) -> Iterator[None]:
    """Gives the code in a task or thread of your own a scope, so that its operations need no keys."""
    scope = require_scope("branch()")
    name = scope.next_name("branch", key)
    with entering(scope._replace(names=Names(f"{name}/", scope.names, current_owner() is not scope.names.owner))):
        yield
    scope.engine.require_reached(f"{name}/", f"has ended {name}")


@contextlib.contextmanager
def shield() -> Iterator[None]:
    """The operations inside it run even after a cancellation, the deadline or a lost race. Their names do not change."""
    scope = require_scope("shield()")

    def count(change: int) -> None:
        with scope.engine.lock:
            for region in scope.regions:
                region.shields += change

    count(1)
    try:
        with entering(scope.shielded()):
            yield
    finally:
        count(-1)


class Patch(Operation[bool]):
    """It is decided when it is created, so `if patched(…)` is right with or without `await`."""

    def __init__(self, name: str) -> None:
        super().__init__(Request("marker", f"patched({name!r})"), "patched", name, self._decision)
        self._claim()
        scope, engine = self._scope, self._scope.engine
        with engine.lock:
            if (record := engine.history.records.get(self._name)) is not None:
                self._is_patched = bool(record.entry.get("value"))
                return
            self._is_patched = scope.obstacle(current_owner() is not scope.names.owner, certain=False) is None
            # Later code may drop the guard, so a replay need not reach the marker.
            marker = {"name": self._name, "kind": "marker", "status": "completed", "metadata": {"optional": True}}
            if engine.ending is None:
                engine.writer.defer(marker | {"value": self._is_patched})

    async def _decision(self, _: Pending) -> bool:
        return self._is_patched

    def __bool__(self) -> bool:
        return self._is_patched


def patched(name: str) -> Patch:
    """Guards an added or removed operation: false in an execution that has passed this point with older code."""
    return Patch(name)


class Restart(BaseException):
    """Unwinds the function, so that its `finally` blocks run before the journal is emptied."""

    def __init__(self, input: Any) -> None:
        self.input = input


def restart(input: Any = None) -> Operation[NoReturn]:
    """Runs the function again with this input and an empty journal, under the same id. Unread messages stay."""
    plain = require_scope("restart()").engine.settings.encode_input(input)

    async def perform(pending: Pending) -> NoReturn:
        if pending.is_foreign or pending.scope.frame.step is not None:
            pending.engine.stop("restart() cannot end the function from a step or a concurrent task; return to it first")
        if pending.engine.cancellation is not None:
            raise pending.cancelled()
        await pending.require_wanted()
        pending.engine.has_requested_restart = True
        raise Restart(plain)

    return Operation(Request("marker", "restart()"), "restart", None, perform)

"""`gather` and `race`. Each of their arguments is a scope of its own, so names do not depend on timing."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Literal, TypeVar, overload

from ..errors import Cancelled
from .activity import State
from .arguments import digest
from .engine import Region
from .jobs import Group, Job
from .operation import Operation
from .pending import Pending, Request
from .previews import shorten
from .scope import Key, Names
from .siblings import Siblings
from .signals import on_loop

A = TypeVar("A")
B = TypeVar("B")
C = TypeVar("C")
D = TypeVar("D")
T = TypeVar("T")
#: An operation, a coroutine, or a function without parameters. A plain function runs in a thread of its own.
Branch = Awaitable[T] | Callable[[], T]


def _adopt(branches: Sequence[object], name: str) -> None:
    for branch in branches:
        if (not asyncio.iscoroutine(branch) and not callable(branch)) or inspect.isgenerator(branch):
            raise TypeError(
                f"{name}() takes coroutines, operations and functions, as in {name}(call(a, 1), call(b, 2)) or "
                f"{name}(*calls), not {type(branch).__name__}"
            )
        if isinstance(branch, Operation):
            branch._claim()


def _jobs(pending: Pending, branches: Sequence[Branch[Any]], is_racing: bool) -> list[Job]:
    scope, engine, jobs = pending.scope, pending.engine, []
    for index, branch in enumerate(branches):
        names = Names(f"{pending.name}.{index}/", scope.names, pending.is_foreign)
        inner = scope._replace(names=names, unawaited={}, regions=(*scope.regions, Region(is_racing)))
        jobs.append(Job(inner, branch, inspect.iscoroutinefunction(branch)))
        engine.is_concurrent |= not isinstance(branch, Operation)
    # A branch that is gone, or is a single operation now, has nobody to reach its records.
    for index in sorted(engine.history.branches.get(pending.name, ())):
        if index >= len(branches) or isinstance(branches[index], Operation):
            engine.require_reached(f"{pending.name}.{index}/", f"has other branches in {pending.name}")
    return jobs


async def _run(pending: Pending, group: Group, limit: int | None = None) -> None:
    async def supervise() -> None:
        pending.activity.set(State.ABSENT)
        try:
            await group.run(limit)
        finally:
            pending.activity.set(State.BUSY)

    await on_loop(supervise())
    await pending.require_running()
    # The function may have cancelled the whole operation just after its last branch had ended.
    await pending.find()


@overload
def gather(a: Branch[A], b: Branch[B], /, *, limit: int = ..., key: Key = ...) -> Operation[tuple[A, B]]: ...
@overload
def gather(
    a: Branch[A], b: Branch[B], c: Branch[C], /, *, limit: int = ..., key: Key = ...
) -> Operation[tuple[A, B, C]]: ...
@overload
def gather(
    a: Branch[A], b: Branch[B], c: Branch[C], d: Branch[D], /, *, limit: int = ..., key: Key = ...
) -> Operation[tuple[A, B, C, D]]: ...
@overload
def gather(*branches: Branch[A], limit: int = ..., key: Key = ...) -> Operation[tuple[A, ...]]: ...
@overload
def gather(
    *branches: Branch[A], limit: int = ..., key: Key = ..., return_exceptions: Literal[True]
) -> Operation[tuple[A | Exception, ...]]: ...
def gather(
    *branches: Branch[Any], limit: int | None = None, key: Key | None = None, return_exceptions: bool = False
) -> Operation[tuple[Any, ...]]:
    """Runs operations, coroutines or plain functions concurrently, and returns their results in order.

    It waits for all of them, so that nothing is still running when the function handles a failure. Then it raises the
    first exception, unless `return_exceptions` is set.

    Args:
        limit: The most branches that run at a time.
        key: Keeps the names inside it when another `gather` is added before it.
    """
    if limit is not None and limit < 1:
        raise ValueError(f"limit: expected at least 1, found {limit}")
    _adopt(branches, "gather")

    async def perform(pending: Pending) -> tuple[Any, ...]:
        jobs = _jobs(pending, branches, is_racing=False)
        await _run(pending, Group(pending, jobs), limit)
        errors = [job.error for job in jobs if job.error is not None]
        siblings = Siblings()
        for error in errors:
            if not isinstance(error, Exception):
                raise error
            pending.scope.note_exit(error, siblings)
        if errors and not return_exceptions:
            raise errors[0]
        pending.engine.owners.trail().failures += errors
        return tuple(job.value if job.error is None else job.error for job in jobs)

    return Operation(Request("marker", "gather()"), "gather", key, perform)


class _Race:
    """A replay runs the losers too, as far as they have come, because their cleanup may be unfinished."""

    def __init__(self, pending: Pending, branches: Sequence[Branch[Any]]) -> None:
        self._pending = pending
        self._winner: int | None = None
        if (record := pending.record) is not None:
            pending.compare(record)
            self._winner = record.metadata.get("winner")
            if self._winner is not None and self._winner >= len(branches):
                pending.engine.mismatch(f"{pending.name} no longer has the branch that has won it", record)
        elif not pending.is_cancelled:
            pending.require_in_order()
        self._jobs = _jobs(pending, branches, is_racing=True)
        for index, job in enumerate(self._jobs):
            job.region.is_doomed = self._winner not in (None, index)
        self._group = Group(pending, self._jobs, self._end)

    def _end(self, job: Job) -> None:
        pending, engine, index = self._pending, self._pending.engine, self._jobs.index(job)
        with engine.lock:
            is_lost = job.scope.is_lost and isinstance(job.error, asyncio.CancelledError)
            is_open = self._winner is None and pending.record is None and engine.ending is None
            if is_open and not is_lost and not isinstance(job.error, Cancelled):
                self._winner = pending.decision["winner"] = index
                engine.writer.defer(pending.entry("completed", pending.decision, value=index))
            if self._winner == index:
                self._group.lose()
                if is_open:
                    # The winner and the waits that it ends share one commit. A replay has decided nothing.
                    engine.writer.flush()

    async def run(self) -> tuple[int, Any]:
        await _run(self._pending, self._group)
        for index, job in enumerate(self._jobs):
            is_failed_cleanup = job.region.has_noticed and isinstance(job.error, Exception)
            if job.error is not None and (self._winner in (None, index) or is_failed_cleanup):
                raise job.error
        assert self._winner is not None
        return self._winner, self._jobs[self._winner].value


@overload
def race(a: Branch[A], b: Branch[B], /, *, key: Key = ...) -> Operation[tuple[Literal[0], A] | tuple[Literal[1], B]]: ...
@overload
def race(a: Branch[A], b: Branch[B], c: Branch[C], /, *, key: Key = ...) -> Operation[tuple[int, A | B | C]]: ...
@overload
def race(*branches: Branch[A], key: Key = ...) -> Operation[tuple[int, A]]: ...
def race(*branches: Branch[Any], key: Key | None = None) -> Operation[tuple[int, Any]]:
    """Returns the index and the result of the branch that ends first, or raises its exception. A replay has the same winner.

    The losers receive `asyncio.CancelledError`, and their waits consume no event. This returns after their cleanup.
    """
    if not branches:
        raise ValueError("race() needs at least one branch")
    _adopt(branches, "race")
    labels = [it._name.rpartition("/")[2] if isinstance(it, Operation) else "…" for it in branches]
    request = Request("marker", "race()", digest(labels), shorten(f"race({', '.join(labels)})"))
    return Operation(request, "race", key, lambda pending: _Race(pending, branches).run())

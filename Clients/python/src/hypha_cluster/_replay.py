"""Runs a workflow's function against the calls that the cluster has recorded. This module does no I/O.

The function is a coroutine that `Replay` drives itself, without an event loop. It yields a `Call` or a `Fork`, and is
resumed with the outcome. Each argument of `gather` is a *branch*.

A call's **name** is a hash of its branch, its target, its input, and the number of equal calls before it. So names do
not depend on timing, and two workers that run the same execution during a partition find each other's calls.
Hashes cover loaded values, so it makes no difference which parts of them have travelled as blobs.

A call is recorded with its **position** and its **basis**, a hash of all outcomes that its branch had received. The
same basis must lead to the same call. A different call with the same basis is a divergence. With another basis it is
not: both sides of a partition may have continued with different results, and only one of those counts after the merge.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import contextvars
import hashlib
import inspect
import json
import threading
from collections.abc import Callable, Coroutine, Generator, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar

from ._file import fingerprint
from .errors import NonRetryableError, ReplayDiverged

#: A call as the API shows it: `name`, `description`, `metadata`, `status`, `output`, `error` and `completed_at`.
Record = dict[str, Any]
Position = tuple[int, ...]
T = TypeVar("T")

_driving = threading.local()
#: The most calls of one `gather` whose ends are awaited at a time. It needs all of them, in any order.
_AWAITED_PER_GATHER = 100


def _hash(*values: Any) -> str:
    return hashlib.sha256(json.dumps(values, sort_keys=True, default=fingerprint).encode()).hexdigest()[:20]


_ONLY_OPERATIONS = "a workflow can await only call, gather, approve, sleep, wait_for and now"


class _NoLoop(asyncio.AbstractEventLoop):
    """Stands in for the event loop, so that asyncio's tasks, timers and timeouts fail instead of having no effect."""

    def __getattribute__(self, name: str) -> Any:
        raise NonRetryableError(
            f"{_ONLY_OPERATIONS}, and cannot use asyncio; pass them a timeout, and move I/O into an agent"
        )


def operation(coroutine: Coroutine[Any, Any, T], description: str) -> Coroutine[Any, Any, T]:
    """Registers the coroutine of an operation, so that a missing `await` is noticed."""
    if (replay := getattr(_driving, "replay", None)) is None:
        coroutine.close()
        raise RuntimeError(f"only the function of a @workflow can use {description}; elsewhere, use client.execute")
    replay.operations.append((coroutine, description))
    return coroutine


class _Request:
    def __await__(self) -> Generator[_Request, Any, Any]:
        return (yield self)


@dataclass
class Call(_Request):
    """A request for a child execution with one step. Awaiting it returns its `Record`."""

    description: str
    step: dict[str, Any]
    input: Any
    #: Further fields of the step. They may change between replays.
    options: dict[str, Any] = field(default_factory=dict)
    #: It waits for a person, an event or a distant time, so the workflow should be suspended at once.
    is_long: bool = False


@dataclass
class Fork(_Request):
    """A request to run coroutines concurrently. Awaiting it returns a finished `Branch` for each."""

    coroutines: Sequence[Coroutine[Any, Any, Any]]
    #: For each: whether it is a single call, which runs no code of the application when it ends.
    are_single: Sequence[bool]


@dataclass
class Branch:
    coroutine: Coroutine[Any, Any, Any]
    parent: Branch | None = None
    is_single: bool = False
    #: Identifies the branch in the names of its calls.
    key: str = ""
    position: Position = ()
    basis: str = ""
    context: contextvars.Context = field(default_factory=contextvars.copy_context)
    #: The number of its requests, in all and by their hash.
    length: int = 0
    counts: collections.Counter[str] = field(default_factory=collections.Counter)
    children: list[Branch] = field(default_factory=list)
    unfinished_children: int = 0
    is_finished: bool = False
    result: Any = None
    error: BaseException | None = None

    def location(self) -> str:
        """The line of the application at which the branch waits."""
        found, awaited = self.parent.location() if self.parent else "", self.coroutine
        while (frame := getattr(awaited, "cr_frame", None)) is not None:
            if not frame.f_globals.get("__name__", "").startswith(("hypha_cluster.", "asyncio")):
                found = f"{frame.f_code.co_filename}, line {frame.f_lineno}"
            awaited = getattr(awaited, "cr_await")  # noqa: B009
        return found


@dataclass
class _Pending:
    branch: Branch
    call: Call
    #: Counts the calls of this run.
    number: int


class Replay:
    """One run of a workflow's function.

    Branches may share variables, so the order in which they receive outcomes is recorded too. `order` lists the calls'
    numbers for the times when several branches could run.
    """

    def __init__(
        self, coroutine: Coroutine[Any, Any, Any], records: Sequence[Record], order: Sequence[int], is_strict: bool
    ) -> None:
        self._is_strict = is_strict
        self.root = Branch(coroutine)
        self.order: list[int] = []
        self.operations: list[tuple[Coroutine[Any, Any, Any], str]] = []
        #: The calls that the cluster does not know yet, as the API takes them.
        self.unstarted: dict[str, dict[str, Any]] = {}
        self._records = {record["name"]: record for record in records}
        self._unreached = set(self._records)
        self._recorded_order = collections.deque(order)
        self._pending: dict[str, _Pending] = {}
        self._names: list[str] = []
        #: The pending calls that have an outcome.
        self._ended: dict[str, None] = {}
        self._bases = {""}
        self._recorded_bases = {self._slot(record)[0] for record in records}
        self._branches = [self.root]
        self._concurrent_branches = 0
        self._runnable: collections.deque[tuple[Branch, Any]] = collections.deque([(self.root, None)])
        #: Recorded calls by their basis and position, and by the positions of the forks around them.
        self._at: dict[tuple[str, Position], Record] = {}
        self._within: dict[tuple[str, Position], Record] = {}
        for record in records:
            basis, position = self._slot(record)
            self._at[basis, position] = record
            for length in range(1, len(position) + 1):
                self._within[basis, position[:length]] = record

    @staticmethod
    def _slot(record: Record) -> tuple[str, Position]:
        metadata = record["metadata"] or {}
        return metadata.get("basis", "unknown"), tuple(metadata.get("position", ()))

    def record(self, started: Sequence[str], ended: Sequence[Record]) -> None:
        for name in started:
            del self.unstarted[name]
        for record in ended:
            self._records[record["name"]] = record
            self._ended[record["name"]] = None

    def awaited(self, starting: Sequence[str] = ()) -> list[str]:
        """The started calls of which one has to end before the function can continue."""
        names, counts, starts = [], collections.Counter[int](), set(starting)
        for name, pending in self._pending.items():
            owner = id(pending.branch.parent if pending.branch.is_single else pending.branch)
            if (name in starts or name not in self.unstarted) and counts[owner] < _AWAITED_PER_GATHER:
                counts[owner] += 1
                names.append(name)
        return names

    @property
    def waits_long(self) -> bool:
        return all(pending.call.is_long for pending in self._pending.values())

    def advance(self, mute: Callable[[bool], None]) -> None:
        """Runs the function until it has finished or needs further outcomes. Raises `ReplayDiverged`.

        `mute` is told before each step whether that code has run before.
        """
        while True:
            while self._runnable:
                branch, value = self._runnable.popleft()
                mute(branch.basis in self._recorded_bases)
                self._step(branch, value)
            if not self._ended:
                break
            self._deliver(self._next_ended())
        if self.root.is_finished and self.root.error is None:
            for coroutine, description in self.operations:
                if inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED:
                    raise NonRetryableError(f"the workflow has returned without awaiting {description}")
            for record in (self._records[name] for name in sorted(self._unreached)):
                if self._slot(record)[0] in self._bases:
                    raise self._divergence("has returned", record)

    def close(self) -> None:
        """Discards the unfinished branches. Their `finally` blocks run, but cannot make calls."""
        for branch in reversed(self._branches):
            with contextlib.suppress(Exception):
                branch.context.run(branch.coroutine.close)
        for coroutine, _ in self.operations:
            coroutine.close()

    def _next_ended(self) -> str:
        while self._concurrent_branches > 1 and self._recorded_order:
            number = self._recorded_order.popleft()
            if number < len(self._names) and self._names[number] in self._ended:
                return self._names[number]
        return next(iter(self._ended))

    def _deliver(self, name: str) -> None:
        del self._ended[name]
        pending, record = self._pending.pop(name), self._records[name]
        if self._concurrent_branches > 1:
            self.order.append(pending.number)
        outcome = [record[key] for key in ("name", "status", "output", "error", "completed_at")]
        self._resume(pending.branch, record, outcome)

    def _resume(self, branch: Branch, value: Any, outcome: Any) -> None:
        branch.basis = _hash(branch.basis, outcome)
        self._bases.add(branch.basis)
        self._runnable.append((branch, value))

    def _step(self, branch: Branch, value: Any) -> None:
        loop = asyncio._get_running_loop()
        _driving.replay = self
        asyncio._set_running_loop(_NoLoop())  # type: ignore[abstract]
        try:
            request = branch.context.run(branch.coroutine.send, value)
        except StopIteration as end:
            return self._finish(branch, end.value, None)
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            return self._finish(branch, None, error)
        finally:
            _driving.replay = None
            asyncio._set_running_loop(loop)
        position = (*branch.position, branch.length)
        branch.length += 1
        if isinstance(request, Call):
            return self._request(branch, request, position)
        if isinstance(request, Fork):
            return self._fork(branch, request, position)
        raise NonRetryableError(f"{_ONLY_OPERATIONS}, but it awaits something else at {branch.location()}")

    def _identify(self, branch: Branch, content: str) -> str:
        branch.counts[content] += 1
        return _hash(branch.key, content, branch.counts[content])

    def _request(self, branch: Branch, call: Call, position: Position) -> None:
        name = self._identify(branch, _hash(call.step, call.input))
        record = self._records.get(name)
        if record is None or self._slot(record) != (branch.basis, position):
            rivals = [self._at.get((branch.basis, position[:length])) for length in range(1, len(position))]
            if rival := next(filter(None, [self._within.get((branch.basis, position)), *rivals]), None):
                other = " with another input" if rival["description"] == call.description else ""
                raise self._divergence(f"awaits {call.description}{other} at {branch.location()}", rival)
        self._unreached.discard(name)
        self._pending[name] = _Pending(branch, call, len(self._names))
        self._names.append(name)
        if record is None:
            is_strict = self._is_strict and not call.step.keys().isdisjoint({"agent_id", "capability"})
            self.unstarted[name] = {
                "name": name,
                "description": call.description,
                "steps": [{"id": "call"} | call.step | call.options | ({"strict": True} if is_strict else {})],
                "input": call.input,
                "metadata": {"basis": branch.basis, "position": position},
            }
        elif record["status"] != "running":
            self._ended[name] = None

    def _fork(self, branch: Branch, fork: Fork, position: Position) -> None:
        key = self._identify(branch, "fork")
        branch.children = [
            Branch(coroutine, branch, is_single, f"{key}.{index}", (*position, index), branch.basis, branch.context.copy())
            for index, (coroutine, is_single) in enumerate(zip(fork.coroutines, fork.are_single, strict=True))
        ]
        branch.unfinished_children = len(branch.children)
        self._branches += branch.children
        self._concurrent_branches += sum(not child.is_single for child in branch.children)
        self._runnable.extend((child, None) for child in branch.children)

    def _finish(self, branch: Branch, result: Any, error: BaseException | None) -> None:
        branch.is_finished, branch.result, branch.error = True, result, error
        if (parent := branch.parent) is None:
            return
        self._concurrent_branches -= not branch.is_single
        parent.unfinished_children -= 1
        if parent.unfinished_children == 0:
            self._resume(parent, parent.children, [child.basis for child in parent.children])

    @staticmethod
    def _divergence(action: str, record: Record) -> ReplayDiverged:
        return ReplayDiverged(
            f"the workflow {action}, but it has awaited {record['description']} there before (execution "
            f"{record['execution_id']}). Its code has changed, or depends on the time, randomness or I/O. Move such code "
            "into an agent, and give a changed workflow a new name while executions of the old one are running"
        )

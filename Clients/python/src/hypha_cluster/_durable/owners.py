"""Finds the code of a function that is running outside operations, such as a branch that reads from a socket.

The cluster would not wake a suspended function for such code, and a replay has to let it reach its next operation.
In doubt, code counts as running. asyncio has no public API for the state of a task.
"""

from __future__ import annotations

import concurrent.futures
import threading
import weakref
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, Protocol

from .siblings import Siblings, exits_of
from .signals import current_owner, is_parked
from .stacks import awaits_other_task, idles_in_framework, task_stack


class Place(Protocol):
    """The function, or a try of a step."""

    step: tuple[str, int] | None
    is_over: bool


@dataclass
class Trail:
    """The exceptions that a task or thread knows of. Its next operation may be cleanup because of them."""

    #: The exception that its creator was handling, and where.
    handled: BaseException | None = None
    place: Place | None = None
    #: Those since its last operation with an effect.
    failures: list[BaseException] = field(default_factory=list)
    failed_tasks: list[Any] = field(default_factory=list)
    #: If it closes a generator, the progress of the frame when that was dropped.
    dropped_at: int | None = None
    #: If a framework has created it, the id of the task or thread for which it works.
    principal: int | None = None
    is_started_by_framework: bool = False
    #: For work in a pool, the thread that has begun it.
    thread: weakref.ref[Any] | None = None
    identity: object = field(default_factory=object)
    #: Has an item for each level of the application's tasks and threads, down to this one.
    ancestry: tuple[object, ...] = ()
    #: The group that it belongs to, and the one that its next task or thread joins.
    siblings: Siblings = field(default_factory=Siblings)
    children: Siblings = field(default_factory=Siblings)
    has_failed_operation = False
    #: It has reached an operation that Retry has removed, so it may come further than any earlier run.
    is_retried: bool = False

    def for_job(self) -> Trail:
        """The trail for a branch or the body of a step."""
        return Trail(ancestry=self.ancestry, is_retried=self.is_retried)

    def known_failures(self) -> list[BaseException]:
        """The failure of a task that it has created counts once that is retrieved."""
        if self.failed_tasks:
            self.failures += [it._exception for it in self.failed_tasks if not it._log_traceback]
            self.failed_tasks = [it for it in self.failed_tasks if it._log_traceback]
        if self.children.exits and any(it in self.children.exits for it in exits_of(self.failures)):
            self.children = Siblings()
        return self.failures


class Owners:
    """The tasks and threads of one run, and the futures of its work in thread pools."""

    def __init__(self, lock: threading.RLock) -> None:
        self._lock = lock
        self._places: weakref.WeakKeyDictionary[Any, Place] = weakref.WeakKeyDictionary()
        self._trails: weakref.WeakKeyDictionary[Any, Trail] = weakref.WeakKeyDictionary()

    def __contains__(self, owner: object) -> bool:
        return owner in self._places

    def add(self, owner: object, place: Place, trail: Trail | None = None) -> None:
        with self._lock:
            self._places[owner], self._trails[owner] = place, trail or Trail()

    def trail(self) -> Trail:
        """That of the caller."""
        with self._lock:
            return self._trails.get(owner := current_owner()) or self._trails.setdefault(owner, Trail())

    def inherit(self, trail: Trail) -> None:
        """The calling thread of a pool begins other work."""
        with self._lock:
            self._trails[current_owner()], trail.thread = trail, weakref.ref(current_owner())

    def remove(self, owner: object) -> None:
        with self._lock:
            self._places.pop(owner, None)

    @property
    def has_several(self) -> bool:
        return len(self._places) > 1

    def has_other_threads(self, places: list[Place]) -> bool:
        """Whether code of these places may run in parallel with the caller."""
        with self._lock:
            owners = [it for it, place in self._places.items() if place in places and it is not threading.current_thread()]
        return any(
            it.is_alive()
            if isinstance(it, threading.Thread)
            else isinstance(it, concurrent.futures.Future) and not it.done()
            for it in owners
        )

    def has_failing_work(self, place: Place) -> bool:
        """Whether work in a thread pool has received a failure, and has not ended yet."""
        with self._lock:
            work = [it for it, at in self._places.items() if at is place and self._trails[it].has_failed_operation]
        return any(isinstance(it, concurrent.futures.Future) and not it.done() for it in work)

    def running(self) -> list[Place]:
        """The places of all running code except the caller."""
        caller = current_owner()
        with self._lock:
            others = ((it, place) for it, place in self._places.items() if it is not caller and not place.is_over)
            return [place for it, place in others if self._is_running(it) and not self._only_relays(it, place)]

    def _only_relays(self, owner: Any, place: Place) -> bool:
        """Whether it is a framework's task that cannot reach an operation before other code has run."""
        return place.step is None and awaits_other_task(owner) and self._is_idle_helper(owner)

    def needs_worker(self) -> bool:
        """Whether any code is running, other than a framework that waits for its own tasks or connections."""
        with self._lock:
            owners = [it for it, place in self._places.items() if not place.is_over and self._is_running(it)]
            return not all(map(self._is_idle_helper, owners))

    def _is_idle_helper(self, owner: Any) -> bool:
        trail = self._trails[owner]
        if isinstance(owner, concurrent.futures.Future):
            if trail.principal is None or trail.thread is None:
                return False
            owner = trail.thread()
        return is_parked(owner) or idles_in_framework(owner, trail.is_started_by_framework)

    def _is_running(self, owner: Any) -> bool:
        if is_parked(owner):
            return False
        if isinstance(owner, threading.Thread):
            return owner.is_alive()
        if isinstance(owner, concurrent.futures.Future):
            return not owner.done()
        if owner.done():
            return False
        waiter = getattr(owner, "_fut_waiter", None)
        return waiter is None or waiter.done() or not (self._is_own(waiter) or any(map(self._joins, task_stack(owner))))

    def _is_own(self, future: Any) -> bool:
        """Whether it depends only on tasks of this run. The future of `asyncio.gather` has children."""
        if hasattr(future, "_children"):
            return all(map(self._is_own, future._children))
        return future in self._places or bool(future.done())

    def _joins(self, frame: FrameType) -> bool:
        match frame.f_globals.get("__name__"), frame.f_code.co_name:
            case "asyncio.tasks", "_wait":
                variables = dict(frame.f_locals)
                return variables.get("timeout") is None and all(map(self._is_own, variables.get("fs", ())))
            case ("asyncio.tasks", "_wait_for_one") | ("asyncio.taskgroups", "__aexit__"):
                return True
        return False

"""Runs a task alone once its process has crashed twice, so that it cannot fail its neighbours.

A crash counts against every task that the process holds, so the culprit and its neighbours all become *suspects*. While
a suspect runs, the worker therefore holds no other task, not even in a queue: it returns them to the cluster, which
does not count. Only the culprit collects further losses, and the suspect with the fewest goes first.

Suspects take turns with the other tasks. Those go first in a new process, because a suspect's turn may end it.

A function that waits does not count as running, because it may wait for another agent of the same worker.
"""

from __future__ import annotations

import asyncio
import enum
from collections.abc import Callable

SUSPECT_LOSSES = 2
#: The tasks that each agent takes while a suspect is chosen. Those that are not chosen are returned.
_CANDIDATES = 4
#: How long candidates may take to arrive, in seconds.
_CHOOSING_TIME = 0.1
#: The longest wait for running tasks, in seconds. They may depend on a task that the worker is not taking.
_EMPTYING_TIME = 60.0


class _Phase(enum.Enum):
    SHARED = enum.auto()
    #: A suspect was returned, and the running tasks are finishing.
    EMPTYING = enum.auto()
    #: Nothing runs, and arriving tasks wait for the choice.
    CHOOSING = enum.auto()
    ALONE = enum.auto()


class Isolation:
    """Decides which tasks of a worker may start. It lives on the I/O loop. `on_change` should apply `capacity`."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self._on_change = on_change
        self._phase = _Phase.SHARED
        self._is_turn_of_suspects = False
        self._timer: asyncio.TimerHandle | None = None
        self._running: set[object] = set()
        self._candidates: dict[object, tuple[int, asyncio.Future[bool]]] = {}

    def capacity(self, concurrency: int) -> int:
        """The number of tasks that an agent should take now."""
        if self._phase is _Phase.CHOOSING:
            return min(concurrency, _CANDIDATES)
        return concurrency if self._phase is _Phase.SHARED else 0

    async def admit(self, task: object, losses: int) -> bool:
        """True if the task now counts as running, and False if it has to be returned."""
        if self._phase is _Phase.SHARED:
            if losses < SUSPECT_LOSSES:
                self._running.add(task)
                self._is_turn_of_suspects = True
                return True
            self._enter(_Phase.EMPTYING if self._running else _Phase.CHOOSING)
        if self._phase is not _Phase.CHOOSING:
            return False
        verdict = asyncio.Future[bool]()
        self._candidates[task] = losses, verdict
        return await asyncio.shield(verdict)

    def set_running(self, task: object, is_running: bool) -> None:
        if is_running:
            self._running.add(task)
            return
        self._running.discard(task)
        if not self._running and self._phase in (_Phase.EMPTYING, _Phase.ALONE):
            self._enter(_Phase.CHOOSING)

    def _enter(self, phase: _Phase) -> None:
        self._phase = phase
        if self._timer is not None:
            self._timer.cancel()
        if phase is _Phase.CHOOSING:
            self._timer = asyncio.get_running_loop().call_later(_CHOOSING_TIME, self._choose)
        elif phase is _Phase.EMPTYING:
            self._timer = asyncio.get_running_loop().call_later(_EMPTYING_TIME, self._enter, _Phase.SHARED)
        self._on_change()

    def _choose(self) -> None:
        candidates, self._candidates = self._candidates, {}
        suspects = {task: losses for task, (losses, _) in candidates.items() if losses >= SUSPECT_LOSSES}
        others = candidates.keys() - suspects.keys()
        if not suspects:
            phase, admitted = _Phase.SHARED, others
        elif others and not self._is_turn_of_suspects:
            phase, admitted = _Phase.EMPTYING, others
        elif self._running:
            phase, admitted = _Phase.EMPTYING, set()
        else:
            phase, admitted = _Phase.ALONE, {min(suspects, key=suspects.__getitem__)}
        if admitted:
            self._is_turn_of_suspects = phase is not _Phase.ALONE
        self._running |= admitted
        self._enter(phase)
        for task, (_, verdict) in candidates.items():
            verdict.set_result(task in admitted)

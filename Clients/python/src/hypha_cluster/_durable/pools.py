"""Stops a function that gives up waiting for an operation in a thread pool. A replay would find it on time."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable
from typing import Any

from .scope import Scope, current_scope


def watch_future(future: concurrent.futures.Future[Any], scope: Scope) -> None:
    scope.engine.owners.add(future, scope.frame)
    if scope.frame.step is None and scope.engine.settings.is_durable and type(future) is concurrent.futures.Future:
        future.__class__, future._waiters = _Future, _Waiters()


def _note_timeout() -> None:
    if (scope := current_scope.get(None)) is not None and scope.frame.step is None and scope.engine.region.operations:
        scope.engine.stop(
            "a wait for a thread pool has timed out during an operation, which a replay would not repeat; "
            "give the step a timeout=, or use race with sleep from hypha_cluster"
        )


class _Future(concurrent.futures.Future[Any]):
    def exception(self, timeout: float | None = None) -> BaseException | None:
        try:
            return super().exception(timeout)
        except concurrent.futures.TimeoutError:
            _note_timeout()
            raise

    def result(self, timeout: float | None = None) -> Any:
        self.exception(timeout)
        return super().result()


class _Waiters(list[Any]):
    """`wait` and `as_completed` add one waiter to all their futures, and then wait for its event."""

    def append(self, waiter: Any) -> None:
        wait: Callable[[float | None], bool] = waiter.event.wait

        def checked(timeout: float | None = None) -> bool:
            if not (is_set := wait(timeout)):
                _note_timeout()
            return is_set

        vars(waiter.event).setdefault("wait", checked)
        super().append(waiter)

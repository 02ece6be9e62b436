"""Watches the futures of a function's thread pools.

A durable function that gives up waiting for an operation in one is stopped, because a replay would find it on time. Once a
failure is retrieved or ends a wait for `FIRST_EXCEPTION`, the next operation of the submitting code may be cleanup.
"""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable
from typing import Any

from .failures import failed_operation
from .owners import Trail
from .scope import Scope, current_scope


def watch_future(future: concurrent.futures.Future[Any], scope: Scope, trail: Trail) -> None:
    scope.engine.owners.add(future, scope.frame, trail)
    if type(future) is concurrent.futures.Future:
        future.__class__, future._waiters = _Future, _Waiters()
        vars(future)["_submitter"] = scope.engine.owners.trail()


def _note_timeout() -> None:
    if (scope := current_scope.get(None)) is None or scope.frame.step is not None:
        return
    if scope.engine.settings.is_durable and scope.engine.region.operations:
        scope.engine.stop(
            "a wait for a thread pool has timed out during an operation, which a replay would not repeat; "
            "give the step a timeout=, or use race with sleep from hypha_cluster"
        )


class _Future(concurrent.futures.Future[Any]):
    _submitter: Trail | None

    def exception(self, timeout: float | None = None) -> BaseException | None:
        try:
            error = super().exception(timeout)
        except concurrent.futures.TimeoutError:
            _note_timeout()
            raise
        submitter, self._submitter = self._submitter, None
        if submitter is not None and error is not None and failed_operation(error):
            submitter.failures.append(error)
        return error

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
            if getattr(waiter, "stop_on_exception", False):
                for future in list(waiter.finished_futures):
                    if not future.cancelled():
                        future.exception()
            return is_set

        vars(waiter.event).setdefault("wait", checked)
        super().append(waiter)

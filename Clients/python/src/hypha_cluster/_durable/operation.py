"""The object that every operation returns."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Generator
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from ..errors import Cancelled, OperationFailed
from .cancellation import enter_task, is_interruption, is_releasing
from .failures import causes, origin_of
from .pending import Pending, Request
from .scope import Key, Reaction, Scope, current_scope, require_scope
from .signals import current_owner, drive, running_loop

T_co = TypeVar("T_co", covariant=True)


def note_reaction(scope: Scope, name: str, has_effect: bool) -> Reaction:
    """Attributes an operation that is created now to the exceptions that may be its reason."""
    trail = scope.engine.owners.trail()
    reaction = Reaction(name, has_effect, scope.names.path, trail.identity, trail.ancestry)
    trail.is_retried |= name in scope.engine.history.reset
    # This also separates the tool failures that a framework has handled from later failures.
    failures = trail.known_failures()
    if scope.is_managed:
        return reaction
    # The function may have kept a failure, to raise it after its cleanup.
    errors = [*failures, scope.handled_exception(trail), trail.handled if trail.place is scope.frame else None]
    with scope.engine.lock:
        scope.frame.note(reaction, [it for it in errors if it is not None])
    if has_effect:
        trail.failures.clear()
    return reaction


def noting_cleanup(scope: Scope) -> Scope:
    """The scope for an operation that is created now. If an exception is propagating, the operation is cleanup."""
    frame, trail = scope.frame, scope.engine.owners.trail()
    if (error := scope.handled_exception(trail)) is None:
        if not scope.is_cleanup:
            frame.progress += 1
            frame.interrupted.clear()
            frame.cancelled_steps.clear()
            frame.has_cleaned_up_interruption = False
        return scope
    if scope.is_managed:
        return scope
    chain = list(causes(error, frame.outer_exception))
    if trail.handled is not None and trail.place is frame:
        chain += causes(trail.handled, frame.outer_exception)
    is_interrupted = any(map(is_interruption, chain))
    has_gone_on = trail.dropped_at not in (None, frame.progress)
    if is_interrupted and not has_gone_on and not any(region.is_lost and region.is_racing for region in scope.regions):
        for outer in frame.outwards():
            outer.has_cleaned_up_interruption = True
    # A cancellation reaches a generator, or the other tasks of a group, as an interruption.
    is_cancelled = is_interruption(error) and scope.engine.cancellation is not None
    if is_cancelled or (is_interrupted and scope.is_lost) or any(isinstance(it, Cancelled) for it in chain):
        scope = scope.shielded()
    return scope._replace(is_cleanup=True)


def _begins_cleanup_unaware(scope: Scope, name: str) -> bool:
    """Whether a cancellation has arrived between operations, so that a `try` block has ended without raising it."""
    if scope.engine.cancellation is None or scope.is_shielded or scope.is_managed:
        return False
    record = scope.engine.history.records.get(name)
    return (record is None or record.entry.get("shielded", False)) and is_releasing()


class Operation(Coroutine[Any, Any, T_co]):
    """A step, a call or a wait. Await it in an async function, or call `result()` in a plain one.

    It receives its name when it is created, and starts when it is awaited.
    """

    def __init__(self, request: Request, label: str, key: Key | None, perform: Callable[[Pending], Awaitable[T_co]]) -> None:
        scope = require_scope(request.description)
        self._request, self._perform = request, perform
        self._name = scope.next_name(label, key)
        self._reaction = note_reaction(scope, self._name, request.has_effect)
        self._scope = noting_cleanup(scope)
        if _begins_cleanup_unaware(self._scope, self._name):
            self._scope = self._scope.shielded()
        self._coroutine: Coroutine[Any, Any, T_co] | None = None
        self._has_started = False
        #: False for an argument of `gather` or `race`, after which no code of the application continues.
        self._resumes_caller = True
        self._value: tuple[T_co] | None = None
        self._error: BaseException | None = None
        scope.unawaited[self._name] = request.description

    def _pin(self, scope: Scope, reaction: Reaction | None) -> None:
        """Makes it a part of an agent's run, which counts as cleanup only as a whole. A framework may drop it unstarted."""
        self._scope, self._reaction, self._request.is_managed = scope, reaction or self._reaction, True
        self._claim()

    def result(self) -> T_co:
        """Runs the operation, blocks until it has ended, and returns its value."""
        if running_loop() is not None and not self._has_started:
            self._scope.engine.stop(
                f"{self._request.description}.result() would block the event loop; await the operation instead", self._name
            )
        return drive(self._once())

    def __await__(self) -> Generator[Any, None, T_co]:
        return self._once().__await__()

    async def _once(self) -> T_co:
        if not self._has_started:
            self._has_started = True
            self._claim()
            try:
                self._value = (await self._run(),)
            except BaseException as error:
                self._error = error
                raise
        if self._value is None:
            raise self._error or RuntimeError(f"another task is awaiting {self._request.description} already")
        return self._value[0]

    async def _run(self) -> T_co:
        pending = Pending(self._name, self._request, self._starting_scope())
        try:
            await pending.require_running()
            return await self._perform(pending)
        except Cancelled as error:
            if running_loop() is not None and current_owner() in pending.engine.owners:
                enter_task(error)
            raise
        except asyncio.CancelledError:
            pending.abandon()
            raise
        except OperationFailed as error:
            self._reaction.failure = origin_of(error)
            trail = pending.engine.owners.trail()
            trail.failures.append(error)
            trail.has_failed_operation = True
            with pending.engine.lock:
                pending.scope.frame.link(error, trail.children)
            raise
        finally:
            pending.scope.frame.resumptions += self._resumes_caller
            pending.close()

    def _starting_scope(self) -> Scope:
        """An operation may start in another scope than it was created in, for example as an argument of `race`."""
        created, scope = self._scope, current_scope.get(self._scope)
        if scope is created or scope.engine is not created.engine:
            return created
        if self._request.is_managed:
            return created
        return scope._replace(
            shielded_regions=max(scope.shielded_regions, created.shielded_regions),
            is_cleanup=scope.is_cleanup or created.is_cleanup,
        )

    def _claim(self) -> None:
        self._scope.unawaited.pop(self._name, None)

    # The protocol of coroutines, which `asyncio.create_task` needs

    def _as_coroutine(self) -> Coroutine[Any, Any, T_co]:
        if self._coroutine is None:
            self._claim()
            self._coroutine = self._once()
        return self._coroutine

    def send(self, value: Any, /) -> Any:
        return self._as_coroutine().send(value)

    def throw(self, *error: Any) -> Any:
        return self._as_coroutine().throw(*error)

    def close(self) -> None:
        self._as_coroutine().close()

    # Mistakes

    def __repr__(self) -> str:
        return f"<Operation {self._name}>"

    def _mistaken_for_value(self, *_: object) -> NoReturn:
        self._scope.engine.stop(
            f"{self._request.description} is used as if it were its value; await it, or call .result() in a plain function",
            self._name,
        )

    if not TYPE_CHECKING:
        # Otherwise, `if approve(…):` would be true.
        __bool__ = __format__ = __getitem__ = __iter__ = __digest__ = _mistaken_for_value
        __hash__ = object.__hash__

        def __eq__(self, other):
            return self._mistaken_for_value() if isinstance(other, str | int | float | list | dict) else self is other

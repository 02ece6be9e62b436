"""The types that a `Run` exchanges with the worker or the test that drives it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from types import CodeType
from typing import Any, Protocol

from .._values import to_faithful_plain

#: An entry as docs/reference/journal.md describes it. Its `input` and `value` are plain values, with `bytes` and `File`.
Entry = dict[str, Any]
#: Has a `code`, which is `cancelled` or `deadline`, and a `message`.
Cancellation = dict[str, Any]


@dataclass(frozen=True)
class Receipt:
    """The response to a commit."""

    #: The collected outcomes, with their blobs loaded.
    entries: Sequence[Entry] = ()
    has_more: bool = False
    cancellation: Cancellation | None = None
    #: The remaining room is for running steps and for cleanup.
    is_nearly_full: bool = False


class Refused(Exception):
    """Nothing was written, because an entry is invalid, forbidden or beyond a limit."""


class Paused(Exception):
    """Nothing was written, because an operator has paused the execution and an entry begins a call."""


class Journal(Protocol):
    """The journal of one task. It keeps the head and the token, moves values to blobs, and repeats lost requests."""

    async def commit(self, entries: Sequence[Entry], collect: bool) -> Receipt:
        """Appends entries without changing them. Calls never overlap, and come from the loop that has created the run.

        After `Refused`, the run sends the entries one by one. Any exception other than that and `Paused` evicts it.
        """

    async def cancel_call(self, execution_id: str) -> None:
        """Cancels a child execution, unless it has ended."""

    def is_claimed(self) -> bool:
        """Whether the lease is still running. Any thread may ask. If it is not, a step waits for a commit first."""


class Hooks(Protocol):
    """Lets a test act around each step that is not replayed. To simulate a crash, call `Run.evict`."""

    def before_step(self, name: str) -> None:
        """The step's function is about to run. `name` is the full one, such as `gather#1.0/pay#1`."""

    def before_record(self, name: str) -> None:
        """The step's function has ended, and its outcome is not recorded yet."""

    def after_step(self, name: str) -> None:
        """The outcome is recorded, and the caller has not received it yet."""


@dataclass(frozen=True)
class Settings:
    #: The beginning of all idempotency keys: `TASK_ID[@incarnation]`.
    id: str
    version: str | None = None
    cleanup_timeout_ms: int | None = None
    is_strict: bool = False
    #: The source of `now()`, in seconds since the Unix epoch.
    clock: Callable[[], float] = time.time
    #: False to check code against a journal. A step without an outcome then waits forever.
    runs_steps: bool = True
    #: If false, a function that has only asked questions gets no time for cleanup, so a cancellation stops it at once.
    is_durable: bool = True
    #: Is called after each try with the step's name, the try's number, and whether an earlier run may have begun it.
    after_try: Callable[[str, int, bool], None] = lambda *_: None
    #: Converts the input of `restart`. Raises TypeError if the function would receive another value.
    encode_input: Callable[[Any], Any] = to_faithful_plain
    #: That of the function, which tells its own variables from those around it.
    code: CodeType | None = None
    #: The function itself. Its closure outlasts the run.
    function: Callable[..., Any] | None = None
    #: The event loop of the worker's async functions.
    loop: asyncio.AbstractEventLoop | None = None
    records_prompts: bool = False

    @property
    def package(self) -> str:
        """The top-level package of the function, which counts as the application even if it is installed."""
        return (getattr(self.function, "__module__", None) or "").partition(".")[0]


@dataclass(frozen=True)
class Completed:
    value: Any


@dataclass(frozen=True)
class Failed:
    """Another attempt cannot help. The last three fields are those of the `fail` request."""

    exception: BaseException
    error: dict[str, Any]
    operations: Sequence[str] = ()
    cleaned_up: bool = False


@dataclass(frozen=True)
class Bug:
    """An unexpected exception or a mismatch. A durable function pauses on both, and another agent on a mismatch."""

    exception: BaseException
    error: dict[str, Any]


@dataclass(frozen=True)
class Restarted:
    """The journal has been emptied. Continue with a new run of these entries."""

    entries: Sequence[Entry]


@dataclass(frozen=True)
class Evicted:
    """The function was stopped by `Run.evict`, or by this exception of the journal."""

    cause: BaseException | None = None


Ending = Completed | Failed | Bug | Restarted | Evicted

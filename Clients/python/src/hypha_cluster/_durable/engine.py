"""The state that all operations of one run share, and the ways in which a run stops."""

from __future__ import annotations

import asyncio
import functools
import itertools
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NoReturn, Protocol

from .._loop import call_soon
from .._transport import logger
from .._values import present
from ..errors import ReplayDiverged
from .activity import Activity, State
from .arguments import Changes
from .failures import application_line, describe
from .history import ACCEPTED, MOVED, History, Record
from .interface import Bug, Cancellation, Ending, Entry, Evicted, Failed, Hooks, Journal, Receipt, Refused, Settings
from .owners import Owners, Place
from .sequencer import Sequencer
from .signals import Signal, schedule
from .timers import Timers
from .writer import Writer

#: After a bug, a task is cancelled again if it has not unwound in this many seconds.
_UNWIND_TIME = 1.0
_ADVICE = (
    "Restore the code, pin names with name=, guard the change with patched(), or keep the recorded outcomes with "
    "`hypha execution resume --accept` (`hypha task retry --accept` for a posted task)"
)
_DETERMINISM_ADVICE = "Code outside steps must be deterministic; move I/O, the time and randomness into steps"


class Started(Protocol):
    """An operation between its start and its end."""

    signal: Signal
    #: The function or step around it does not end before it has.
    must_finish: bool
    #: It is a wait that is likely to end soon.
    is_brief: bool

    def wake(self) -> None: ...
    def notice_loss(self) -> None: ...


class Region:
    """Code that can be cancelled as a whole, such as an argument of `race`.

    Once it is *lost*, its operations without an outcome are abandoned, and raise `asyncio.CancelledError`. Unlike the
    cancellation of a task, this works in threads too, and a replay can repeat it at the same operations.
    """

    is_lost = False
    #: The journal shows that it will be lost, so nothing new may begin in it.
    is_doomed = False
    #: Its code has been interrupted, and is unwinding.
    has_noticed = False
    #: Its thread could not be stopped, and nobody waits for it. Not even its cleanup has an effect.
    is_detached = False
    #: The number of open `shield` blocks, and of all operations that have ever started in it.
    shields = starts = 0

    def __init__(self, is_racing: bool = False) -> None:
        self.is_racing = is_racing
        self.operations: dict[Started, None] = {}
        #: Has an item for each of its async generators that is being closed.
        self.closing: set[object] = set()

    def lose(self) -> None:
        self.is_lost = True
        for operation in self.operations:
            operation.notice_loss()


class Engine:
    def __init__(
        self,
        journal: Journal,
        entries: Sequence[Entry],
        settings: Settings,
        on_waiting: Callable[[bool], None],
        hooks: Hooks | None,
    ) -> None:
        self.journal, self.settings, self.hooks, self._on_waiting = journal, settings, hooks, on_waiting
        self.lock = threading.RLock()
        self.history = History(entries, settings.version)
        self.owners = Owners(self.lock)
        #: The abandoned operations that wait for a timer of the function to cancel them again.
        self.expiring: dict[str, Place] = {}
        self.timers = Timers(self)
        self.sequencer: Sequencer = Sequencer(
            self.lock,
            self.history.outcome_positions(),
            self.running_code,
            self._overdue,
            self.timers,
            self.history.follows_removed,
        )
        #: Returns the digest of the latest checkpoint.
        self.checkpoint: Callable[[], str | None] = lambda: None
        #: By a name without its keys, a new operation that has begun while records with other keys were unreached.
        self.new_keys: dict[str, str] = {}
        self.changes = Changes()
        attempt = present(name="attempt", kind="attempt", status="completed", version=settings.version)
        self.writer = Writer(journal, self.lock, attempt, self)
        self.cancellation: Cancellation | None = None
        #: Once this is set, nothing begins or is delivered. The function is evicted when its steps have been recorded.
        self.ending: Ending | None = None
        self.is_evicted = False
        #: Code of the application may be running beside an open wait.
        self.is_concurrent = False
        #: It has a new claim, and has not collected its outcomes yet.
        self.is_resuming = False
        self.has_requested_restart = self.has_tried_step = False
        #: False once a step has produced something that the journal lacks. The function then waits in memory.
        self.is_replayable = True
        self.region = Region()
        #: By the name of a record, the operations that wait for its outcome.
        self.watchers: dict[str, list[Started]] = {}
        #: By name, the started operations, each with the position of its outcome once it has one.
        self.turns: dict[str, int | None] = {}
        #: The tasks that an eviction cancels.
        self.tasks: weakref.WeakSet[asyncio.Task[Any]] = weakref.WeakSet()
        #: These do not prevent a suspension.
        self.framework_timers: weakref.WeakSet[asyncio.TimerHandle] = weakref.WeakSet()
        #: Wakes the code that ends the run.
        self.signal = Signal()
        self.activity = Activity(self.lock, None)
        self.activity.on_change = self.review
        self._was_waiting = False
        self._acceptances = itertools.count(1)

    @property
    def is_waiting(self) -> bool:
        return self.activity.state is State.WAITING and self.ending is None and not self.is_resuming

    def has_open_operations(self) -> bool:
        return bool(self.region.operations)

    def running_code(self) -> list[Place]:
        return self.owners.running() + list(self.expiring.values())

    def review(self) -> None:
        """Draws the consequences of a change. The caller holds the lock."""
        self.is_resuming &= self.writer.is_busy
        if self.ending is not None and not self.activity.has_busy_children and not self.writer.is_busy:
            self.evict(self.ending)
        if self.is_waiting != self._was_waiting:
            self._was_waiting = self.is_waiting
            call_soon(self.writer.loop, functools.partial(self._on_waiting, self._was_waiting))
        self.signal.set()

    def committed(self, entries: Sequence[Entry], receipt: Receipt) -> None:
        for entry in (*entries, *receipt.entries):
            self.history.apply(entry)
            is_move = entry["name"].startswith(MOVED) and "#" not in entry["name"]
            self._reserve_turn(entry["value" if is_move else "name"])
            for operation in self.watchers.get(entry["name"], ()):
                operation.wake()
        self.cancel(receipt.cancellation)

    def _reserve_turn(self, name: str) -> None:
        record = self.history.records.get(name)
        if name in self.turns and self.turns[name] is None and record is not None and record.is_deliverable:
            self.turns[name] = record.position
            self.sequencer.expect(record.position)

    def broken(self, error: BaseException) -> None:
        # The function has acted on a decision already, so it cannot be told of that refusal.
        self.evict(Failed(error, describe(error, "limit")) if isinstance(error, Refused) else Evicted(error))

    def cancel(self, cancellation: Cancellation | None) -> None:
        if cancellation is not None and self.cancellation is None:
            self.cancellation = cancellation
            self._wake_all()
            self.collect()

    def collect(self) -> None:
        if self.watchers and self.ending is None:
            self.writer.retry_held()
            self.writer.collect()

    def _wake_all(self) -> None:
        for operation in self.region.operations:
            operation.wake()
        self.signal.set()

    # Stopping

    def halt(self, ending: Ending) -> None:
        """Lets the running steps finish, so that they are not repeated, and then evicts the function."""
        with self.lock:
            if self.ending is None:
                self.ending = ending
                self.writer.drop_deferred()
                self._wake_all()
                self.review()

    def evict(self, ending: Ending) -> None:
        with self.lock:
            if self.is_evicted:
                return
            self.ending, self.is_evicted = self.ending or ending, True
            self.writer.close()
            for task in list(self.tasks):
                schedule(task.get_loop(), functools.partial(self._cancel_task, task))
            self._wake_all()

    def _cancel_task(self, task: asyncio.Task[Any]) -> None:
        if task in self.tasks:
            is_running = task.cancel()
            if is_running and isinstance(self.ending, Bug):
                # The worker has not asked for this eviction, so it would not notice a function that swallows it.
                task.get_loop().call_later(_UNWIND_TIME, self._cancel_task, task)

    def stop(self, reason: str, step: str | None = None, code: str = "bug") -> NoReturn:
        """Ends the run with a bug, whether or not the function catches the exception."""
        try:
            raise ReplayDiverged(f"{reason} (at {line})" if (line := application_line()) else reason)
        except ReplayDiverged as error:
            self.halt(Bug(error, describe(error, code) | present(step=step)))
            raise

    # Mismatches

    def mismatch(self, problem: str, record: Record) -> NoReturn:
        advice = _ADVICE if self.history.is_of_other_code(record) else _DETERMINISM_ADVICE
        self.stop(f"{problem}. {advice}", record.name, "mismatch")

    def _overdue(self, position: int) -> None:
        for record in [it for it in self.history.records.values() if it.position == position]:
            if not self.history.may_skip(record):
                self.mismatch(f"a concurrent task or thread has not reached {record.name}, whose outcome is next", record)
            self.accept(unreached=[record.name])

    def changed_key(self, name: str, record: Record) -> None:
        """Stops the run, unless the operation `name` may take the place of a record."""
        with self.lock:
            if not self.history.may_skip(record):
                problem = f"{name} has taken the place of {record.name}, but a key must be the same in every run"
                self.mismatch(problem, record)
            self.accept(unreached=[record.name])
            self.history.pass_by(record, "")

    def require_same_keys(self) -> None:
        """Keys may come in any order. So if the arguments have changed with a key, only the function's end shows that."""
        for pattern, name in list(self.new_keys.items()):
            for record in list(self.history.keyed.get(pattern, {}).values()):
                self.changed_key(name, record)

    def require_reached(self, path: str, action: str) -> None:
        """Stops the run if a scope has recorded operations that the function has passed by."""
        with self.lock:
            if (names := self.history.unreached.get(path)) is None or self.ending is not None:
                return
            for record in itertools.filterfalse(self.history.may_skip, names.values()):
                self.mismatch(f"the function {action}, but has not reached the recorded operation {record.name}", record)
            # They stay in the journal, because the function may still reach them.
            excused = self.history.excuse(path)
            self.accept(unreached=[record.name for record in excused])
            for record in excused:
                self.sequencer.skip(record.position)
                if record.status == "open" and record.metadata.get("listens"):
                    # It would take a message or an event from the wait that has replaced it.
                    self.forget(record)

    def accept(self, **changes: Any) -> None:
        name = f"{ACCEPTED}{self.history.inherited}.{next(self._acceptances)}"
        self.writer.defer({"name": name, "kind": "marker", "status": "completed", "value": changes})

    def note_unstored(self, problem: str) -> None:
        self.is_replayable = False
        logger.warning("task %s continues, but would stop after a crash or a deployment: %s", self.settings.id, problem)

    def repeat(self, record: Record) -> None:
        """Lets an operation that the function has just reached begin again. Later ones keep their outcomes."""
        with self.lock:
            self.turns[record.name] = None
            self.sequencer.skip(record.position)
            self.history.note_removal(record)
            self.forget(record)

    def forget(self, record: Record) -> None:
        del self.history.records[record.name]
        self.history.reset.add(record.name)
        self.writer.defer({"name": record.name, "kind": record.entry["kind"], "status": "reset"})

"""The rules that every operation follows between its start and its end.

An operation looks for its record with `find`. If it has none, `admit` decides whether it may begin, and `write` records it.
Either way, the function receives the outcome through `deliver`, from the record. So a replay sees what the first run saw.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NoReturn, TypeVar

from .._loop import call_soon
from .._values import present, substitute, truncate
from ..errors import Cancelled, OperationRefused, TaskCancelled
from . import functions
from .activity import Activity, State
from .arguments import digest
from .failures import Origin, with_origin
from .history import MOVED, Record, differs_by_random_key, without_keys
from .interface import Entry
from .results import deterministic
from .scope import Scope
from .sequencer import Patience
from .signals import Signal, current_owner, running_loop, settle
from .writer import Write

logger = logging.getLogger("hypha_cluster")

T = TypeVar("T")

#: A replay must cancel an abandoned operation within twice the time of the first run, plus this many seconds.
ABANDON_GRACE = 10.0
#: An abandonment waits this many seconds for another entry. If the function fails first, it is never recorded.
_FLUSH_DELAY = 0.5
#: After this many operations, code that ignores its eviction is slowed down to one in a second.
_MAX_REFUSALS = 100
#: A shorter wait is not worth a suspension.
_BRIEF_MS = 2_000


@dataclass
class Request:
    """The facts about an operation that a replay compares with its record."""

    kind: str
    #: For messages, such as `call(notify)`.
    description: str
    #: A digest; None if any arguments match.
    arguments: str | None = None
    preview: str | None = None
    #: The digests of the caller's variables that a step's function uses, by name.
    captured: dict[str, str] = field(default_factory=dict)
    input: Any = None
    #: The full name of a step's function, unless the step has a name of its own.
    function: str | None = None
    has_effect: bool = True
    #: It asks a person. An answer counts only for the arguments that they have seen.
    is_question: bool = False
    #: An integration has created it for a framework.
    is_managed: bool = False
    #: Metadata for people, which is not compared.
    annotations: dict[str, Any] = field(default_factory=dict)


class Pending:
    is_brief = False
    #: It ends at once when its region is lost.
    is_wait = False
    #: It is a step that has read its idempotency key.
    has_used_key = False
    _is_abandoned = False
    _last_write: Write | None = None
    _watched: str | None = None

    def __init__(self, name: str, request: Request, scope: Scope) -> None:
        self.name, self.request, self.scope, self.engine = name, request, scope, scope.engine
        self.signal = Signal()
        self.must_finish = scope.is_shielded or scope.is_cleanup
        self._owner, self._began = current_owner(), time.monotonic()
        self.is_foreign = self._owner is not scope.names.owner
        #: Metadata that is on its way to the journal, and that an abandonment has to keep.
        self.decision: dict[str, Any] = {}
        self._is_idle = False
        #: A replay skips the operations inside a step that has ended, and the pauses between its tries.
        self._is_always_replayed = scope.frame.step is None and name.rpartition("#")[2].isdecimal()
        self._checkpoint = self.engine.checkpoint()
        with self.engine.lock:
            self.activity = Activity(self.engine.lock, scope.activity)
            self.engine.turns[name] = record.position if (record := self.record) and record.is_deliverable else None
            self.engine.is_concurrent |= self.is_foreign or scope.names.is_foreign
            self.engine.sequencer.release(self._owner)
            if self.engine.settings.is_durable or request.kind != "question":
                self.engine.writer.request_cleanup(self.engine.settings.cleanup_timeout_ms)
            if isinstance(self._owner, asyncio.Task):
                self.engine.tasks.add(self._owner)
            for region in scope.regions:
                region.operations[self] = None
                region.starts += 1
            if self._is_always_replayed:
                self.engine.timers.note_operation()

    def close(self) -> None:
        engine = self.engine
        with engine.lock:
            for region in self.scope.regions:
                del region.operations[self]
            if self._watched is not None:
                engine.watchers[self._watched].remove(self)
                if not engine.watchers[self._watched]:
                    del engine.watchers[self._watched]
            engine.history.unreplayed.pop(self.name, None)
            if (position := engine.turns.pop(self.name, None)) is not None:
                engine.sequencer.skip(position)
            self.activity.set(State.ABSENT)
            self.scope.frame.signal.set()
            if engine.ending is not None:
                engine.review()

    @property
    def record(self) -> Record | None:
        return self.engine.history.records.get(self.name)

    # Waiting

    def wake(self) -> None:
        if self._is_idle:
            self.activity.set(State.BUSY)
        self.signal.set()

    def watch(self, name: str) -> None:
        """Asks to be woken by the entries with this name."""
        with self.engine.lock:
            self._watched = name
            self.engine.watchers.setdefault(name, []).append(self)

    async def wait(self, timeout: float | None = None) -> None:
        if self.engine.ending is None:
            await self.signal.wait(timeout)
        await self.require_running()

    async def idle_until(self, condition: Callable[[], object], state: State = State.WAITING) -> None:
        """Waits without counting as busy."""
        try:
            while True:
                with self.engine.lock:
                    if condition():
                        return
                    self._is_idle = True
                    self.activity.set(state)
                    self.scope.frame.signal.set()
                await self.wait()
        finally:
            self._is_idle = False
            self.activity.set(State.BUSY)

    async def require_running(self) -> None:
        """Never returns if the run is ending."""
        engine = self.engine
        if engine.ending is None and not self.scope.is_detached:
            return
        while engine.ending is not None and not engine.is_evicted:
            with engine.lock:
                self.activity.set(State.WAITING)
                engine.review()
            await self.signal.wait()
        # A loop with a bare `except:` must not block the event loop that it shares with other functions.
        self.scope.names.refusals += 1
        await (Signal().wait(1) if self.scope.names.refusals > _MAX_REFUSALS else settle(1))
        raise TaskCancelled if running_loop() is None else asyncio.CancelledError

    # Replaying

    async def find(self) -> Record | None:
        """Returns the record, if it matches. An abandoned operation waits here until it is cancelled again."""
        if (record := self.record) and record.is_adopted and "may_differ" in record.metadata and self._difference(record):
            with self.engine.lock:
                del self.engine.history.records[self.name]
                self.engine.turns[self.name] = None
        if (record := self.record) and self._is_another_question(record):
            logger.warning(
                "task %s asks again, because the question of %s has changed. If it changes in every replay, compute "
                "its parts in steps, and a time with now()",
                self.engine.settings.id,
                self.name,
            )
            self.engine.repeat(record)
        if (record := self.record) is not None:
            self.compare(record)
            if not record.has_outcome:
                self.engine.history.unreplayed.pop(self.name, None)
            if record.status == "abandoned":
                await self._stay_abandoned(record)
        elif (earlier := self.engine.history.reset_steps.get(self.name)) is not None:
            self._compare_repetition(earlier)
        return self.record

    def _is_another_question(self, record: Record) -> bool:
        is_comparable = (
            self.request.is_question and record.entry["kind"] == self.request.kind and "listens" in record.metadata
        )
        return is_comparable and self._difference(record) is not None

    def _compare_repetition(self, earlier: Record) -> None:
        """A failed step may have had its effect. Other code may correct it, unless a service has seen its key.

        A completed one belonged to a handler, which may now report another failure.
        """
        may_differ = earlier.status == "completed" or self.engine.history.is_of_other_code(earlier)
        if may_differ and not earlier.metadata.get("used_key"):
            return
        if (problem := self._difference(earlier)) and not self.is_accepted():
            self.engine.stop(
                f"{problem}. Its earlier try may have had an effect, under the same idempotency key. Compute arguments "
                "in steps, such as uuid(). To run it nevertheless, resume or retry with --accept, or pass compare=False",
                self.name,
                "mismatch",
            )

    def compare(self, record: Record) -> None:
        if self._may_have_shifted(record):
            problem = (
                f"{self.name} was recorded before the checkpoint at which this attempt continues, so it may be another "
                "operation; give it a key=, or run it before reading task.last_checkpoint"
            )
            self.engine.stop(problem, self.name, "mismatch")
        if (difference := self._difference(record)) is None:
            return
        if record.entry["kind"] != self.request.kind and not record.has_outcome:
            self.engine.mismatch(difference, record)
        if not self.is_accepted():
            if record.status == "open" and record.metadata.get("used_key"):
                self.engine.mismatch(f"{difference}. A service may have seen its idempotency key already", record)
            is_optional = not self.engine.history.is_of_other_code(record) and self._has_function_of(record)
            self.engine.mismatch(difference + (" (pass compare=False if they may differ)" if is_optional else ""), record)

    def _has_function_of(self, record: Record) -> bool:
        function = self.request.function
        return function is None or functions.is_same(record.metadata.get("function", function), function)

    def _difference(self, record: Record) -> str | None:
        request, captured = self.request, record.metadata.get("captured", {})
        if record.entry["kind"] != request.kind:
            return f"{self.name} is a {request.kind}, but was recorded as a {record.entry['kind']}"
        if not self._has_function_of(record):
            return f"{self.name} runs {request.function}, but was recorded for {record.metadata['function']}"
        if request.arguments is None:
            return None
        if record.entry.get("arguments", request.arguments) != request.arguments:
            return f"{self.name} has other arguments than its record: {request.preview}, not {record.entry.get('preview')}"
        if changed := [name for name, it in request.captured.items() if captured.get(name, it) != it]:
            return f"{self.name} has other arguments than its record: it uses `{changed[0]}`, which has another value"
        return None

    def _may_have_shifted(self, record: Record) -> bool:
        if record.metadata.get("checkpoint") == self._checkpoint or record.metadata.get("optional"):
            return False
        is_keyed = ":" in self.name
        return not is_keyed and any(it.may_skip for it in self.scope.frame.outwards()) and not self.is_accepted()

    def is_accepted(self) -> bool:
        """Whether an operator lets this request have the recorded outcome."""
        request, history = self.request, self.engine.history
        identity = digest([request.kind, request.arguments, request.captured, request.function])
        with self.engine.lock:
            if history.is_accepting and history.accepted_arguments.get(self.name) != identity:
                self.engine.accept(arguments={self.name: identity})
            return history.is_accepting or history.accepted_arguments.get(self.name) == identity

    async def _stay_abandoned(self, record: Record) -> None:
        if (after_ms := record.metadata.get("abandoned_after_ms")) is None:
            await self.idle_until(lambda: self.scope.is_lost, State.ABSENT)
            self.interrupt()
        deadline = time.monotonic() + after_ms / 500 + ABANDON_GRACE
        self.engine.expiring[self.name] = self.scope.frame
        try:
            while not self.scope.is_lost and (remaining := deadline - time.monotonic()) > 0:
                await self.wait(remaining)
        finally:
            self.engine.expiring.pop(self.name, None)
        if self.scope.is_lost:
            self.interrupt()
        if not self.engine.history.is_accepting:
            self.engine.mismatch(f"an earlier run has cancelled {self.name}, but this one keeps waiting for it", record)
        with self.engine.lock:
            self.engine.forget(record)

    # Beginning

    async def admit(self) -> None:
        """Returns if an operation without a record may begin."""
        await self.require_wanted()
        history = self.engine.history
        if history.unreached or self.engine.sequencer.expects_before(history.inherited):
            self.require_in_order()
            # Another branch may still find a mismatch.
            await self.engine.sequencer.turn(history.inherited, self._owner, self.signal, self.wait)
            self.engine.sequencer.release(self._owner)
            await self.await_other_tasks(lambda: self._obstacle(certain=False))
            self.require_in_order(certain=False)
            await self.require_wanted()
        if history.keyed and self.record is None and self.name not in history.reset:
            await self._require_new_key()
        history.unreplayed.clear()

    async def await_other_tasks(self, obstacle: Callable[[], object]) -> None:
        patience = Patience(self.engine.running_code)
        while obstacle() is not None and not patience.is_over:
            await patience.spend(self.wait)

    async def _require_new_key(self) -> None:
        """Keeps a random key from repeating an operation."""
        await self.await_other_tasks(self._twin)
        await self.require_wanted()
        if (twin := self._twin()) is not None:
            self.engine.changed_key(self.name, twin)
        if self.engine.settings.is_durable and self._namesakes():
            self.engine.new_keys.setdefault(without_keys(self.name), self.name)

    def _namesakes(self) -> list[Record]:
        """The unreached records that differ from it only in keys. A framework's own keys come from recorded responses."""
        trusted = self.scope.names.run_path if self.request.is_managed else None
        with self.engine.lock:
            records = self.engine.history.keyed.get(without_keys(self.name), {})
            return [it for name, it in records.items() if trusted is None or not name.startswith(trusted)]

    def _twin(self) -> Record | None:
        """An unreached record that differs from this operation only in a key, or in one that looks random."""
        request = self.request
        with self.engine.lock:
            for record in self._namesakes():
                if self._may_follow(record):
                    continue
                has_same_variables = record.metadata.get("captured", {}).items() <= request.captured.items()
                if record.entry.get("arguments") == request.arguments and has_same_variables:
                    return record
                if self.engine.settings.is_durable and differs_by_random_key(self.name, record.name):
                    return record
        return None

    def _obstacle(self, certain: bool) -> str | None:
        if self.name in self.engine.history.reset:
            return None
        return self.scope.obstacle(self.is_foreign, certain=certain, may_follow=self._may_follow)

    def _may_follow(self, record: Record) -> bool:
        """Whether the code of an unreached record may be waiting for this task or thread, which a retry continues."""
        return self.engine.history.follows_removed(record.position) and self.engine.owners.trail().is_retried

    def require_in_order(self, certain: bool = True) -> None:
        while self.engine.ending is None and (path := self._obstacle(certain)) is not None:
            self.engine.require_reached(path, f"begins {self.name}")

    @property
    def is_cancelled(self) -> bool:
        return self.engine.cancellation is not None and not self.scope.is_shielded

    async def require_wanted(self) -> None:
        """A cancellation is final, so it needs no record: a replay raises it at the same operations."""
        await self.require_running()
        if self.is_cancelled:
            await settle(1)
            raise self.cancelled()
        for region in self.scope.exposed_regions:
            if region.is_doomed or region.is_lost:
                await self.idle_until(lambda: self.scope.is_lost, State.ABSENT)
                await settle(1)
                self.interrupt()

    def cancelled(self) -> Cancelled:
        given = self.engine.cancellation or {}
        return Cancelled(**present(message=given.get("message"), code=given.get("code")))

    async def confirm_claim(self) -> None:
        """Returns when the claim is live, and all decisions that have led here are stored."""
        with self.engine.lock:
            barrier = self.engine.writer.barrier(self.signal)
        while barrier is not None and not barrier.is_done:
            await self.wait()

    # Recording

    def entry(self, status: str, metadata: dict[str, Any] | None = None, **fields: Any) -> Entry:
        request = self.request
        compared = present(captured=request.captured or None, function=request.function, checkpoint=self._checkpoint)
        marks = present(used_key=self.has_used_key or None, optional=self.scope.names.is_optional or None)
        return present(
            name=self.name,
            kind=request.kind,
            status=status,
            arguments=request.arguments,
            preview=request.preview,
            input=request.input if status != "abandoned" else None,
            metadata=(metadata or {}) | compared | marks | request.annotations or None,
            cleanup=self.scope.is_cleanup or None,
            shielded=self.scope.is_shielded or None,
            **fields,
        )

    async def write(self, entry: Entry, seal: Callable[[Entry], None] | None = None) -> None:
        """If the entry is refused, this records a failure in its place, so that a replay takes the same path."""
        if (refusal := await self.try_write(entry, seal)) is not None:
            await self.refuse(f"the cluster refused a {self.request.kind}: {refusal}")

    async def refuse(self, reason: str) -> None:
        """Records a failure that `deliver` raises as `OperationRefused`."""
        error = {"code": "limit", "message": truncate(reason, 1000)}
        self.request.input = None
        # A full journal still has room for failures.
        if await self.try_write(self.entry("failed", {"refused": True}, error=error)):
            raise self._refused(error)

    async def try_write(self, entry: Entry, seal: Callable[[Entry], None] | None = None) -> Exception | None:
        """Returns the cluster's refusal, if any. `seal` may change the entry, and no other one can overtake it then."""
        with self.engine.lock:
            if self._is_abandoned:
                self.interrupt()
            if seal is not None:
                seal(entry)
            write = self._last_write = self.engine.writer.prepare(entry, self.signal)
        self.engine.writer.start()
        while not write.is_done and not self._is_abandoned:
            if write.is_held:
                await self.idle_until(lambda: write.is_done or self._is_abandoned)
            else:
                await self.wait()
        return write.refusal

    def _refused(self, error: dict[str, Any]) -> OperationRefused:
        return with_origin(OperationRefused(self.name, error, self.request.description), Origin(error, [self.name]))

    async def begin_wait(self, metadata: dict[str, Any] | None = None, **fields: Any) -> None:
        record = await self.find()
        self.watch(self.name)
        if record is None:
            await self.admit()
            await self.write(self.entry("open", metadata, **fields))
        elif not record.has_outcome:
            with self.engine.lock:
                self.engine.collect()

    async def perform_wait(self, metadata: dict[str, Any] | None = None, **fields: Any) -> Record:
        """Begins an operation for which the node supplies the outcome, and waits for that."""
        self.is_wait = True
        self.is_brief |= fields.get("timeout_ms", _BRIEF_MS) < _BRIEF_MS
        await self.begin_wait(metadata, **fields)
        await self.idle_until(lambda: self.scope.is_lost or ((it := self.record) is not None and it.has_outcome))
        with self.engine.lock:
            self._abandon_if_forfeited()
        return await self.deliver()

    # Ending

    async def deliver(self) -> Record:
        if (record := self.record) is None or self._is_abandoned:
            self.interrupt()
        is_new = record.position >= self.engine.history.inherited
        is_lone_replay = not is_new and not self.engine.is_concurrent and not self.engine.owners.has_several
        if is_lone_replay:
            # Callbacks run here as in the first run, and so do other functions on the event loop.
            await settle(1)
        with self.engine.lock:
            has_turn = (is_new or is_lone_replay) and self.engine.sequencer.take_turn(record.position, self._owner)
        if not has_turn:
            await self.engine.sequencer.turn(record.position, self._owner, self.signal, self.wait)
        if record.position in self.engine.sequencer.displaced:
            await self._move(record)
        await self.require_running()
        with self.engine.lock:
            if self._is_abandoned:
                self.interrupt()
            self.is_wait = False
            if self._is_always_replayed:
                self.engine.timers.note_outcome(self.name)
            if is_new:
                self.engine.history.unreplayed.clear()
        if record.metadata.get("refused"):
            raise self._refused(record.entry["error"])
        return record

    async def _move(self, record: Record) -> None:
        """Records when a displaced outcome is delivered, so that later replays have the same order."""
        engine = self.engine
        await self.require_running()
        with engine.lock:
            engine.turns[self.name] = None
            engine.sequencer.release(self._owner)
        name = f"{MOVED}{engine.history.inherited}.{record.position}"
        # If a full journal refuses it, the next replay displaces the outcome again.
        await self.try_write({"name": name, "kind": "marker", "status": "completed", "value": self.name})
        await engine.sequencer.turn(record.position, self._owner, self.signal, self.wait)

    def convert(self, record: Record, parse: Callable[[Any], T], plain: Any) -> T:
        """Converts a recorded value. The function gets a copy, because it may change that."""
        try:
            return deterministic(parse, substitute(plain, lambda it: it))
        except Exception as error:
            problem = f"the recorded value of {record.name} does not fit its type: {error}. Correct the type, and resume"
            self.engine.stop(problem, record.name, "mismatch")

    def notice_loss(self) -> None:
        self._abandon_if_forfeited()
        self.wake()

    def _abandon_if_forfeited(self) -> None:
        """A lost wait keeps an outcome that it has already, unless that is an event on which no run has acted."""
        if not self.is_wait or not self.scope.is_lost:
            return
        if (record := self.record) is not None and record.has_outcome:
            is_new_loss = any(region.is_lost and not region.is_doomed for region in self.scope.exposed_regions)
            if not (record.entry.get("consumed") and is_new_loss) or self.scope.names.path in self.engine.history.unreached:
                return
        self.abandon()

    def interrupt(self) -> NoReturn:
        for region in self.scope.exposed_regions[::-1]:
            region.has_noticed = True
            if region.is_lost:
                break
        raise asyncio.CancelledError

    def abandon(self) -> None:
        """Records that the function has not received the outcome, so that a replay does not either."""
        engine, writer = self.engine, self.engine.writer
        with engine.lock:
            if self._is_abandoned or engine.ending is not None or self.scope.is_detached:
                return
            self._is_abandoned = True
            record, entry = self.record, self._abandonment()
            if not any(region.is_lost and region.is_racing for region in self.scope.exposed_regions):
                for frame in self.scope.frame.outwards():
                    frame.interrupted[self.name] = entry["kind"]
            if record is None or record.status != "abandoned":
                writer.defer(entry)
                # A loser may come further in a replay than it did before. That has begun nothing, so it needs no commit.
                if record is not None or not any(region.is_doomed for region in self.scope.exposed_regions):
                    call_soon(writer.loop, functools.partial(writer.loop.call_later, _FLUSH_DELAY, writer.flush))

    def _abandonment(self) -> Entry:
        metadata = {} if self.scope.is_lost else {"abandoned_after_ms": int((time.monotonic() - self._began) * 1000)}
        metadata |= self.decision
        if (record := self.record) is not None:
            return self.entry("abandoned", record.metadata | metadata) | {"kind": record.entry["kind"]}
        if self._last_write is not None:
            self.engine.writer.withdraw(self._last_write)
        return self.entry("abandoned", metadata)

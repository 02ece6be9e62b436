"""The work on one claim: it starts or continues the task's function, watches it, and reports how it has ended."""

from __future__ import annotations

import asyncio
import contextlib
import enum
import itertools
import math
import time
from typing import Any, Protocol

from ._attempt import Attempt
from ._cache import Cache
from ._definition import Definition
from ._durable.failures import describe
from ._durable.interface import Bug, Completed, Ending, Entry, Evicted, Failed, Restarted
from ._durable.run import RunFactory
from ._invocation import Invocation
from ._isolation import SUSPECT_LOSSES, Isolation
from ._journal import RemoteJournal
from ._transport import logger
from ._values import present, references, truncate
from .errors import APIError, BlobError, Conflict, HyphaError, JournalChanged, NonRetryableError, NotFound

_MAX_REASON_BYTES = 1000
#: With this much, the record of a failure stays within the 1 KiB that a full node accepts.
_SHORT_REASON_BYTES = 120
#: How long a durable function keeps its claim while it waits for a call, if there are free slots. In seconds.
_LINGER_TIME = 2.0
#: How often a waiting function collects outcomes without a notification, in seconds.
_POLL_INTERVAL = 3.0
#: How long the cluster keeps the concurrency key of a cancelled task whose agent has not stopped, in seconds.
_STOP_TIME = 600.0
#: How long the manifest of an agent may take to reach all nodes, in seconds.
_MANIFEST_TIME = 2.0
#: How often strict or keyed work reads the clock, in seconds. Timers stand still while the machine sleeps.
_CLOCK_INTERVAL = 1.0


class Host(Protocol):
    """The worker of one agent, as its jobs see it."""

    definition: Definition[Any, Any]
    user_loop: asyncio.AbstractEventLoop
    create_run: RunFactory
    cache: Cache
    isolation: Isolation
    is_draining: bool
    is_closing: bool

    def has_free_slot(self) -> bool: ...

    async def stop(self, invocation: Invocation) -> Ending | None:
        """Like `Invocation.stop`, and deals with a function that refuses."""


class _Event(enum.Enum):
    """The reasons to stop watching a function."""

    ENDED = enum.auto()
    SUSPENDED = enum.auto()
    WITHDRAWN = enum.auto()
    TIMED_OUT = enum.auto()


class Job:
    """It lives on the I/O loop. `invocation` is the task's cached function, if that may continue."""

    def __init__(self, host: Host, attempt: Attempt, invocation: Invocation | None) -> None:
        self._host, self._definition = host, host.definition
        self.attempt, self._invocation = attempt, invocation
        self._journal = invocation.journal if invocation else RemoteJournal(attempt)
        #: The cluster no longer wants this attempt, or the worker stops.
        self.is_withdrawn = False
        #: The claim is ending without a result, so the cluster may assign the task again at any moment.
        self.is_returning = False
        self.has_completed = False
        #: It has stopped by its own clock.
        self._has_expired = False
        #: The next assignment of the same task. Two attempts never run at the same time in one worker.
        self.successor: dict[str, Any] | None = None

    def withdraw(self) -> None:
        self.is_withdrawn = True
        self.attempt.changed.set()

    def notify(self) -> None:
        """An outcome may be ready."""
        if self._invocation is not None:
            self._invocation.run.notify()

    async def work(self) -> None:
        host = self._host
        try:
            is_leaving = host.is_closing or (host.is_draining and self._definition.is_durable)
            if is_leaving or not await host.isolation.admit(self, self.attempt.losses):
                if self._invocation is not None:
                    host.cache.keep(self._invocation)
                await self._give_back("the worker cannot start it now", counts_as_loss=False)
            elif self._lacks_strictness:
                await self._refuse_claim()
            elif invocation := await self._start():
                await self._follow(invocation)
        except JournalChanged as error:
            await self._give_back(error.message, counts_as_loss=True)
        finally:
            host.isolation.set_running(self, False)

    @property
    def _lacks_strictness(self) -> bool:
        """An execution of a workflow keeps the setting with which it was started."""
        definition, attempt = self._definition, self.attempt
        return definition._is_strict and not (attempt.is_strict or definition._is_workflow or attempt.cancellation)

    async def _refuse_claim(self) -> None:
        """If the claim is older than the agent's manifest, the next one is strict."""
        reason = f"{self._definition.name} is strict, but the cluster has assigned this task without that setting"
        if self.attempt.losses > 0:
            await self._fail_with(NonRetryableError(f"{reason}; retry it"))
        else:
            await asyncio.sleep(_MANIFEST_TIME)
            await self._give_back(reason, counts_as_loss=True)

    # Running

    async def _start(self) -> Invocation | None:
        """Returns None, after a report, if the function cannot start."""
        attempt = self.attempt
        if self._invocation is not None:
            self._invocation.run.resume(attempt.cancellation)
            return self._invocation
        if unwinding := self._host.cache.unwinding.get(attempt.id):
            await asyncio.wait([unwinding])
        if "journal" not in attempt.assignment and not references(attempt.assignment):
            return self._invoke([])
        loading = asyncio.ensure_future(self._load())
        loading.add_done_callback(lambda _: attempt.changed.set())
        try:
            while not loading.done() and not self.is_withdrawn:
                await attempt.wait_for_change()
        finally:
            loading.cancel()
        if not self.is_withdrawn and loading.exception() is None:
            return self._invoke(loading.result())
        # A head from the middle of the journal would be refused.
        self._journal.head = None
        await self._report(Evicted(None if self.is_withdrawn else loading.exception()))
        return None

    async def _load(self) -> list[Entry]:
        await self.attempt.load_assignment(self._definition._types["input"])
        return await self._journal.read() if "journal" in self.attempt.assignment else []

    def _invoke(self, entries: list[Entry]) -> Invocation:
        self._invocation = Invocation(
            self._definition, self.attempt, self._journal, entries, self._host.user_loop, self._host.create_run
        )
        return self._invocation

    async def _follow(self, invocation: Invocation) -> None:
        while (event := await self._watch(invocation)) is _Event.ENDED:
            if not isinstance(ending := invocation.ending.result(), Restarted):
                return await self._report(ending)
            self.attempt.restart()
            self._journal.size = 0
            invocation = self._invoke(list(ending.entries))
        return await (self._suspend(invocation) if event is _Event.SUSPENDED else self._interrupt(invocation))

    async def _watch(self, invocation: Invocation) -> _Event:
        """Passes news to the function until the claim ends. Waiting and cleanup do not count toward the timeout."""
        attempt, run, definition = self.attempt, invocation.run, self._definition
        remaining = definition.timeout_ms / 1000 if definition.timeout_ms else math.inf
        while not invocation.ending.done():
            if (time_to_stop := attempt.time_to_stop()) <= 0 and not self.is_withdrawn:
                logger.warning("%s: task %s stops, because its claim was not renewed in time", definition.name, attempt.id)
                self._has_expired = self.is_withdrawn = True
            if self.is_withdrawn:
                return _Event.WITHDRAWN
            if attempt.cancellation is not None:
                run.cancel(attempt.cancellation)
                remaining = math.inf
            if remaining <= 0:
                return _Event.TIMED_OUT
            if self._host.is_draining and definition.is_durable:
                run.drain()
            began, is_waiting = time.monotonic(), run.is_waiting
            self._host.isolation.set_running(self, not is_waiting and not attempt.client_waits)
            if is_waiting and self._time_to_suspension(invocation) <= 0 and run.suspend():
                return _Event.SUSPENDED
            # Only its own option can give a workflow a time limit. Without one, the cluster need not know.
            if definition.timeout_ms or not definition._is_workflow:
                attempt.announce_waiting(is_waiting)
            if is_waiting:
                await self._wait_for_outcome(invocation)
            else:
                pause = min(time_to_stop, _CLOCK_INTERVAL) if time_to_stop < math.inf else math.inf
                await attempt.wait_for_change(min(remaining, pause))
                remaining -= time.monotonic() - began
        return _Event.ENDED

    def _time_to_suspension(self, invocation: Invocation) -> float:
        """In seconds, and negative if the suspension is overdue."""
        if not self._definition.is_durable:
            return math.inf
        may_linger = not invocation.run.waits_long and self._host.has_free_slot() and self.attempt.losses < SUSPECT_LOSSES
        return self.attempt.waiting_since + (_LINGER_TIME if may_linger else 0) - time.monotonic()

    async def _wait_for_outcome(self, invocation: Invocation) -> None:
        # While the function cannot be suspended, the pauses double.
        pause, began = max(abs(self._time_to_suspension(invocation)), 0.01), time.monotonic()
        await self.attempt.wait_for_change(min(pause, _POLL_INTERVAL))
        if time.monotonic() >= began + _POLL_INTERVAL:
            self.notify()

    async def _suspend(self, invocation: Invocation) -> None:
        self.is_returning = True
        # Without a head, the task is offered again as soon as the operator's pause ends.
        fields = present(journal=None if invocation.run.is_paused else self._journal.head, usage=self.attempt.usage or None)
        try:
            await self.attempt.flush()
            if not await self.attempt.command("suspend", fields):
                await self.attempt.report("suspend", fields)
            self.attempt.usage = []
        finally:
            # Even after a failure, the next assignment shows whether the function may continue.
            self._host.cache.keep(invocation)

    async def _interrupt(self, invocation: Invocation) -> None:
        ending = await self._host.stop(invocation)
        if ending is None and self.attempt.assignment.get("confirms_stop") and not self._host.is_closing:
            # A report would let the next task start while this function still runs.
            await asyncio.wait([invocation.ending], timeout=_STOP_TIME)
        if not self.is_withdrawn:
            return await self._fail_with(TimeoutError(f"it took longer than {self._definition.timeout_ms} ms"))
        # A function that has noticed its cancellation may return half a result. Any other result is reported, because
        # the cluster may have to undo it.
        if isinstance(ending, Completed) and not self.attempt.has_noticed_cancellation:
            return await self._report(ending)
        # The claim of a disconnected worker may move to another process, whose work a late report would end.
        if self._has_expired and self.attempt.session.node is None:
            return None
        return await self._report(Evicted())

    # Reporting

    async def _report(self, ending: Completed | Failed | Bug | Evicted) -> None:
        match ending:
            case Completed() if (cancellation := self.attempt.cancellation) and self.attempt.has_noticed_cancellation:
                await self._fail({"code": cancellation["code"], "message": cancellation["message"]}, retry=False)
            case Completed(value):
                await self._complete(value)
            case Failed(_, error, operations, cleaned_up):
                await self._fail(error, retry=False, operations=operations, cleaned_up=cleaned_up)
            case Bug(_, error):
                await self._fail(error, pause=self._definition.is_durable)
            case Evicted(None):
                reason = "the worker has stopped" if self._host.is_draining else "it was cancelled"
                await self._give_back(reason, counts_as_loss=self.is_withdrawn)
            case Evicted(Conflict() | NotFound() as cause):
                await self._give_back(str(cause), counts_as_loss=True)
            case Evicted(BaseException() as cause):
                await self._fail_with(cause)

    async def _give_back(self, reason: str, *, counts_as_loss: bool) -> None:
        """Ends the claim without a failure. After a withdrawal, this ends the wait of an execution that is being undone."""
        await self.attempt.flush()
        # The cluster may send a withdrawn claim again, for its cleanup.
        if self.successor and self.attempt.is_of(self.successor) and self.successor["token"] == self.attempt.token:
            return
        self.is_returning = True
        fields = {"reason": truncate(reason, _MAX_REASON_BYTES), "lost": True, "returned": not counts_as_loss}
        with contextlib.suppress(Conflict):
            await self.attempt.report("fail", fields | {"usage": self.attempt.usage})

    async def _complete(self, result: Any) -> None:
        attempt, problem = self.attempt, f"the result of {self._definition.name} cannot be stored"
        await attempt.flush()
        fields = {"result": result, "parts": attempt.parts, "usage": attempt.usage}
        try:
            await self._send_result(fields | present(metadata=attempt.result_metadata or None, journal=self._journal.head))
            self.has_completed = True
        except (BlobError, TypeError) as error:
            await self._fail_with(NonRetryableError(f"{problem}: {error}"))
        except APIError as error:
            if error.status not in (400, 403, 413, 422, 507):
                raise
            attempt.usage = [] if (error.field or "").startswith("usage") else attempt.usage
            await self._fail_with((HyphaError if _may_find_space(error) else NonRetryableError)(f"{problem}: {error}"))

    async def _send_result(self, fields: dict[str, Any]) -> None:
        """If the cluster has no room for the result of a step, this retries until the attempt ends."""
        # Each try uploads the result's blobs again.
        for pause in itertools.chain((1, 1, 2, 4, 8), itertools.repeat(15)):
            try:
                await self.attempt.report("complete", fields)
                return
            except APIError as error:
                if not _may_find_space(error) or not self.attempt.assignment.get("execution_id") or self.is_withdrawn:
                    raise
                self.attempt.note_lack_of_space(error)
            await self.attempt.wait_for_change(pause)

    async def _fail_with(self, exception: BaseException) -> None:
        """Reports an error of the worker or the cluster. It is no bug of the function, so it never pauses a workflow."""
        error = describe(exception, "timeout" if isinstance(exception, TimeoutError) else "failed")
        await self._fail(error, retry=not isinstance(exception, NonRetryableError | BlobError))

    async def _fail(self, error: dict[str, Any], **options: Any) -> None:
        attempt, self.is_returning = self.attempt, True
        if error["code"] not in ("cancelled", "deadline") or attempt.cancellation is None:
            trace, verb = error.get("traceback") or error["message"], "paused" if options.get("pause") else "failed"
            logger.warning("%s: task %s has %s\n%s", self._definition.name, attempt.id, verb, trace)
            attempt.log(trace, "error", is_limited=False)
        await attempt.flush()
        fields = {"reason": truncate(error["message"], _MAX_REASON_BYTES), "error": error, "usage": attempt.usage}
        fields |= options | present(journal=self._journal.head)
        try:
            await attempt.report("fail", fields)
        except APIError as refusal:
            if refusal.status != 507:
                raise
            # A full node still accepts a short failure. The log has the details.
            message = truncate(error["message"], _SHORT_REASON_BYTES)
            await attempt.report("fail", fields | {"reason": message, "error": {"code": error["code"], "message": message}})


def _may_find_space(error: APIError) -> bool:
    """Whether a result was refused for lack of space that may become free without an action of the work's owner."""
    return error.status == 507 and error.reason != "owner_share_exceeded"

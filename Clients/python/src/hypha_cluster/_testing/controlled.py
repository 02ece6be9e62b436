"""The runs of a test's workers, which obey its clock and its planned crashes."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence

from .._durable.history import WAITS
from .._durable.interface import Cancellation, Ending, Entry, Journal, Receipt, Settings
from .._durable.run import Run
from .._loop import call_soon, io_loop
from .clock import Clock, Timeline
from .crashes import Crashes, Moment


class ControlledRun(Run):
    """It is its own `Hooks`, and the `Journal` between its engine and the real one."""

    def __init__(
        self,
        clock: Clock,
        crashes: Crashes,
        journal: Journal,
        entries: Sequence[Entry],
        settings: Settings,
        cancellation: Cancellation | None,
        on_waiting: Callable[[bool], None],
    ) -> None:
        self._clock, self._crashes, self._journal = clock, crashes, journal
        super().__init__(self, entries, dataclasses.replace(settings, clock=clock.now), cancellation, on_waiting, self)
        self._timeline = timeline = clock.timelines.setdefault(settings.id.partition("@")[0], Timeline())
        timeline.run, timeline.is_suspended = self, False
        clock.note(timeline, list({entry["name"]: entry for entry in entries}.values()))

    def suspend(self) -> bool:
        self._timeline.is_suspended = (self.is_paused or not self._clock.is_skipping) and super().suspend()
        return self._timeline.is_suspended

    def resume(self, cancellation: Cancellation | None = None) -> None:
        self._timeline.is_suspended = False
        super().resume(cancellation)

    async def _finish(self, value: object, error: BaseException | None) -> Ending:
        try:
            return await super()._finish(value, error)
        finally:
            call_soon(io_loop(), self._leave)

    def _leave(self) -> None:
        if self._timeline.run is self:
            self._timeline.run = None

    # Hooks

    def before_step(self, name: str) -> None:
        self._crash_at("before", name)

    def before_record(self, name: str) -> None:
        self._crash_at("before_record", name)

    def after_step(self, name: str) -> None:
        self._crash_at("after", name)

    def _crash_at(self, moment: Moment, name: str) -> bool:
        if is_due := not self._engine.is_evicted and self._crashes.take(moment, name):
            self.evict()
        return is_due

    # Journal

    async def commit(self, entries: Sequence[Entry], collect: bool) -> Receipt:
        if any(self._crash_at("before", it["name"]) for it in entries if _is_own_wait(it) and it["status"] == "open"):
            return Receipt()
        timeline = self._timeline
        receipt = await self._send([self._clock.prepare(timeline, it) for it in entries], collect)
        if expired := list(timeline.expired.values()):
            await self._send(expired, False)
            receipt = dataclasses.replace(receipt, entries=[*receipt.entries, *expired])
        for entry in receipt.entries:
            if _is_own_wait(entry) and entry["status"] != "open":
                self._crash_at("after", entry["name"])
        return receipt

    async def _send(self, entries: Sequence[Entry], collect: bool) -> Receipt:
        self._timeline.is_committing = True
        try:
            receipt = await self._journal.commit(entries, collect)
        finally:
            self._timeline.is_committing = False
        self._clock.note(self._timeline, [*entries, *receipt.entries])
        return receipt

    async def cancel_call(self, execution_id: str) -> None:
        await self._journal.cancel_call(execution_id)

    def is_claimed(self) -> bool:
        return self._journal.is_claimed()


def _is_own_wait(entry: Entry) -> bool:
    """False for the pause between two tries of a step, which has a name such as `pay#1.retry3`."""
    return entry["kind"] in WAITS and entry["name"].rpartition("#")[2].isdecimal()

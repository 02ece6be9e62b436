"""A clock that jumps to the next timer whenever all functions of a test are waiting.

The nodes keep the real time, so leases and failure detection work as usual. A timer is skipped by writing its outcome to
the journal early. That needs a claim, so functions are not suspended once a test has begun to skip time.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from .._client import AsyncClient
from .._durable.interface import Entry
from .._durable.retry import Retry
from .._durable.run import Run
from .._values import segment
from ..errors import HyphaError

#: How long nothing must happen before the clock jumps, in seconds.
_QUIET_TIME = 0.02
#: A skipped `delay` of a call is a wait for an event on this topic.
_DELAY_TOPIC = "testing.delays"


@dataclass(frozen=True)
class _Timer:
    #: By the skipping clock, in seconds since the Unix epoch.
    due: float
    #: The entry that ends the wait, or the correlation id of the event that ends a delay.
    ending: Entry | str


def _limit_ms(wait: Entry) -> int | None:
    step = wait.get("steps", [{}])[0]
    limit: int | None = wait.get("timeout_ms") or (step.get("approve") or step.get("wait") or {}).get("within_ms")
    return limit


def _expiry(wait: Entry) -> Entry:
    failure = {"status": "failed", "error": {"code": "timeout", "message": "it has timed out", "step": wait["name"]}}
    return {"name": wait["name"], "kind": wait["kind"]} | ({"status": "completed"} if wait["kind"] == "sleep" else failure)


class Timeline:
    """The open waits of one task. It outlasts the task's runs."""

    def __init__(self) -> None:
        #: None while no function of the test works on the task.
        self.run: Run | None = None
        self.timers: dict[str, _Timer] = {}
        #: The child executions of the open calls.
        self.children: dict[str, str] = {}
        #: The endings of the timers that have fired, until they are recorded.
        self.expired: dict[str, Entry] = {}
        self.is_committing = self.is_suspended = False

    @property
    def is_idle(self) -> bool:
        return self.run is not None and self.run.is_waiting and not self.is_committing and not self.expired


class Clock:
    """It lives on the I/O loop. Any thread may call `now`."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        #: By the id of their task.
        self.timelines: dict[str, Timeline] = {}
        self._skipped = self._allowed = 0.0
        self._entries = 0
        self._driver: asyncio.Future[None] | None = None

    @property
    def is_skipping(self) -> bool:
        return self._driver is not None

    def now(self) -> float:
        return time.time() + self._skipped

    async def allow(self, seconds: float) -> None:
        if self._driver is None:
            for id, timeline in list(self.timelines.items()):
                if timeline.timers and timeline.is_suspended and not (await self._client.task(id)).has_ended:
                    raise RuntimeError(f"task {id} already waits in real time; call skip_time(0) before you start it")
            self._driver = asyncio.ensure_future(self._drive())
        self._allowed += seconds

    async def close(self) -> None:
        if self._driver is not None:
            self._driver.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._driver

    # Following the journals

    def prepare(self, timeline: Timeline, entry: Entry) -> Entry:
        """Sets the timer of a wait that begins, and returns the entry to send."""
        if entry["status"] != "open":
            return entry
        if (limit_ms := _limit_ms(entry)) is not None:
            timeline.timers[entry["name"]] = _Timer(self.now() + limit_ms / 1000, _expiry(entry))
        if not self.is_skipping or "steps" not in entry:
            return entry
        # The node times these pauses inside the child, where no entry can end them.
        [step] = entry["steps"]
        if step.keys() & {"agent_id", "capability"}:
            step = step | {"retry": Retry(step.get("retry", {}).get("attempts", Retry.attempts), first=0)._for_request()}
        if not (delay_ms := entry.get("delay_ms")):
            return entry | {"steps": [step]}
        timer = timeline.timers[entry["name"]] = _Timer(self.now() + delay_ms / 1000, secrets.token_hex(8))
        delay = {"id": "_delay", "wait": {"topic": _DELAY_TOPIC, "correlation_id": timer.ending}}
        return entry | {"steps": [step | {"depends_on": "_delay"}, delay], "delay_ms": 0}

    def note(self, timeline: Timeline, recorded: Sequence[Entry]) -> None:
        self._entries += len(recorded)
        for entry in recorded:
            if entry["status"] != "open":
                for waits in (timeline.timers, timeline.children, timeline.expired):
                    waits.pop(entry["name"], None)
            elif "execution_id" in entry:
                timeline.children[entry["name"]] = entry["execution_id"]

    # Jumping

    async def _drive(self) -> None:
        while True:
            await asyncio.sleep(_QUIET_TIME)
            # The test may have killed a node.
            with contextlib.suppress(HyphaError):
                if self._next() and await self._is_quiet() and (found := self._next()):
                    await self._fire(*found)

    def _next(self) -> tuple[Timeline, str] | None:
        """The earliest timer within the allowed time. The delay of a detached call outlasts its caller."""
        held = self._held()
        timers = [
            (timeline, name)
            for timeline in self.timelines.values()
            for name, timer in timeline.timers.items()
            if timer.due <= time.time() + self._allowed and (timeline in held or isinstance(timer.ending, str))
        ]
        return min(timers, key=lambda it: it[0].timers[it[1]].due, default=None)

    def _held(self) -> dict[Timeline, Run]:
        return {it: it.run for it in self.timelines.values() if it.run is not None and not it.is_suspended}

    async def _is_quiet(self) -> bool:
        """Whether only time or the test can make a function continue."""
        held, entries = self._held(), self._entries
        if not all(it.is_idle for it in held):
            return False
        for child in [child for timeline in held for child in timeline.children.values()]:
            if not await self._is_stalled(child):
                return False
        # An outcome that is ready comes before any timeout.
        for run in held.values():
            run.notify()
        await asyncio.sleep(_QUIET_TIME)
        while any(it.is_committing for it in held) and entries == self._entries:  # noqa: ASYNC110
            await asyncio.sleep(_QUIET_TIME)
        return held == self._held() and entries == self._entries and all(it.is_idle for it in held)

    async def _is_stalled(self, id: str) -> bool:
        """False while a task of an execution or its result is on its way, or another process works on it."""
        execution = await self._client.request("GET", f"/api/executions/{segment(id)}")
        if execution["status"] != "running":
            return True
        stalls = [await self._is_stalled_at(execution, wait["step"]) for wait in execution["waiting"]]
        return bool(stalls) and all(stalls)

    async def _is_stalled_at(self, execution: dict[str, Any], part: str) -> bool:
        kind = next((it["kind"] for it in execution["steps"] if it["id"] == part.partition(".")[0]), None)
        if kind == "workflow":
            children = [it.id async for it in self._client.executions(parent=execution["id"]) if not it.has_ended]
            return bool(children) and all([await self._is_stalled(child) for child in children])
        return kind != "task" or await self._is_task_stalled(f"{execution['id']}:{part}")

    async def _is_task_stalled(self, id: str) -> bool:
        if (timeline := self.timelines.get(id)) is not None and timeline.run is not None:
            return timeline.is_idle
        task = await self._client.request("GET", f"/api/tasks/{segment(id)}")
        workers = [
            it
            async for it in self._client.agents()
            if it.online_status == "online" and it.agent_id in task.get("assigned_to", [it.agent_id])
            if set(task["skills_required"]) <= set(it.capabilities)
        ]
        return task["status"] == "open" and bool(task.get("waiting_for") or not workers)

    async def _fire(self, timeline: Timeline, name: str) -> None:
        timer = timeline.timers[name]
        self._skipped += max(0, timer.due - self.now())
        if isinstance(timer.ending, str):
            await self._client.publish(_DELAY_TOPIC, "elapsed", correlation_id=timer.ending)
            timeline.timers.pop(name, None)
        else:
            timeline.expired[name] = timer.ending
            self._held()[timeline].notify()

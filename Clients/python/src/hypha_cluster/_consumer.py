"""A member of a queue group."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from ._events import Gaps, load_event
from ._transport import Session, Transport, logger
from ._values import present, segment
from .errors import APIError, ClusterUnreachable, EventsMissed, NotFound, Unauthenticated
from .models import Event

T = TypeVar("T")

#: The longest interval between renewals, whose replies also report dropped events.
_RENEWAL_INTERVAL = 5.0
#: The default retries of an event span this many seconds, which outlasts an outage of ten minutes.
_RETRY_SPAN = 630


def retry_delay(attempt: int, max_attempts: int) -> int:
    """The seconds after a failed attempt. The last delay fills `_RETRY_SPAN`, unless there are fewer than five attempts."""
    # A takeover raises the attempt by a multiple of 1,000.
    *earlier, delay = (min(60, 1 << number) for number in range(max(1, attempt % 1000)))
    return max(delay, _RETRY_SPAN - sum(earlier)) if len(earlier) + 2 == max_attempts >= 5 else delay


class Consumer:
    """Acknowledges an event when its handler returns, and renews its lease until then.

    Create it on the loop of the handlers. Its coroutines run on the I/O loop, where no handler can hold up a renewal.
    """

    def __init__(
        self,
        transport: Transport,
        command: dict[str, Any],
        retry_ms: int | None,
        handle: Callable[[Event], Coroutine[Any, Any, bool]],
        gaps: Gaps | None,
    ) -> None:
        self._transport, self._command, self._retry_ms = transport, command, retry_ms
        self._handle, self._gaps = handle, gaps
        self._loop, self._context = asyncio.get_running_loop(), contextvars.copy_context()
        self._session = Session(transport, self._handshake)
        #: After a reconnection, the node sends further events while handlers still run.
        self._slots = asyncio.Semaphore(command["max_in_flight"])
        #: The ids of the events that wait for a handler or have one.
        self._held: set[str] = set()
        self._jobs: set[asyncio.Future[None]] = set()
        self._renewal: asyncio.TimerHandle | None = None
        self._max_attempts = 0

    async def _handshake(self) -> list[dict[str, Any]]:
        return [{"type": "unsubscribe"}, self._command]

    async def join(self) -> None:
        reply = await self._session.open()
        if reply.get("when_full") == "drop" and "when_full" not in self._command:
            logger.warning(
                "the queue group %s drops its oldest events when its backlog is full; pass when_full='drop' to accept "
                "that, or ask an operator to make it refuse publishers",
                reply["group"],
            )

    async def run(self) -> None:
        """Call `aclose` afterwards."""
        while (message := await self._session.receive())["type"] not in ("left", "closed"):
            if message["type"] == "subscribed":
                self._renew()
            elif message["type"] == "extended":
                self._note_renewal(message["data"])
            elif message["type"] == "event" and message["data"]["id"] not in self._held:
                self._held.add(message["data"]["id"])
                self._start(self._process(message["data"] | {"cursor": None, "attempt": message["attempt"]}))
        raise NotFound(f"the queue group {self._command['group']} was deleted")

    async def aclose(self) -> None:
        if self._renewal is not None:
            self._renewal.cancel()
        for job in self._jobs:
            job.cancel()
        await self._session.aclose()

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        self._jobs.add(job := asyncio.ensure_future(work))
        job.add_done_callback(self._jobs.discard)

    async def _on_handlers_loop(self, work: Coroutine[Any, Any, T]) -> T:
        return await asyncio.wrap_future(self._context.run(asyncio.run_coroutine_threadsafe, work, self._loop))

    def _renew(self) -> None:
        self._session.post({"type": "renew", "group": self._command["group"], "ids": list(self._held)[:10_000]})
        self._renew_in(_RENEWAL_INTERVAL)

    def _renew_in(self, seconds: float) -> None:
        if self._renewal is not None:
            self._renewal.cancel()
        self._renewal = asyncio.get_running_loop().call_later(seconds, self._renew)

    def _note_renewal(self, reply: dict[str, Any]) -> None:
        self._max_attempts = reply["max_attempts"]
        self._renew_in(min(_RENEWAL_INTERVAL, reply["ack_deadline_ms"] / 4000))
        if reply["dropped"] and self._gaps is not None:
            gap = EventsMissed(f"the queue group {self._command['group']} has dropped {reply['dropped']} events")
            self._start(self._on_handlers_loop(self._gaps.report(gap)))

    async def _process(self, fields: dict[str, Any]) -> None:
        try:
            async with self._slots:
                event = Event.model_validate(await load_event(self._transport, fields))
                has_succeeded = await self._on_handlers_loop(self._handle(event))
        except Unauthenticated:
            return  # The session ends with the same error, and another consumer gets the event.
        finally:
            # The next delivery can arrive before the response to a nack.
            self._held.remove(fields["id"])
        delay_ms = 1000 * retry_delay(fields["attempt"], self._max_attempts) if self._retry_ms is None else self._retry_ms
        body = present(id=event.id, delay_ms=None if has_succeeded else delay_ms)
        path = f"/api/groups/{segment(self._command['group'])}/{'ack' if has_succeeded else 'nack'}"
        # Without a response, the event is delivered again after its deadline.
        with contextlib.suppress(APIError, ClusterUnreachable):
            await self._transport.json("POST", path, body)

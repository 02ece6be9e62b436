"""The methods of the async client for events and queue groups."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any, Literal

from ._base_client import BaseClient
from ._bulk import BulkPublisher
from ._consumer import Consumer
from ._events import AsyncEventStream, GapHandler, Gaps, Handler, Subscription, follow, runner
from ._loop import on_io_loop, submit
from ._new_event import NewEvent, event_body
from ._transport import RESPONSE_TIMEOUT
from ._values import Duration, milliseconds, present, seconds, segment
from .models import Event, QueueGroup


class EventClient(BaseClient):
    #: Whether a consumer has opened connections on the I/O loop.
    _has_consumed = False

    async def publish(
        self, topic: str, type: str, data: Any = None, *, id: str | None = None, correlation_id: str | None = None
    ) -> Event:
        """Publishes an event. Events with the same `id`, a UUID, count as one."""
        event = event_body(await self._source(), topic, type, data, id, correlation_id)
        response = await self._transport.send("POST", "/api/events", event, headers=self._transport.publish_headers)
        return await self._transport.model(Event, response)

    async def publish_many(self, events: Iterable[NewEvent]) -> None:
        """Publishes events in their order, hundreds at a time, and returns when all are acknowledged.

        `events` may be a generator of any length. An event that has to be retried, for example because a queue group's
        backlog is full, follows the others of its batch.

        After the last event, this raises `PublishFailed` if a node has refused some. An error that concerns all events,
        such as `ClusterUnreachable`, ends the call at once. It is then safe to repeat it with the same `NewEvent`s.
        """
        publisher = await self._bulk_publisher()
        for batch in publisher.batches(events):
            await publisher.send(batch)
        publisher.finish()

    async def _bulk_publisher(self) -> BulkPublisher:
        return BulkPublisher(self._transport, await self._source())

    async def request_reply(self, topic: str, type: str, data: Any = None, *, timeout: Duration = 30) -> Event:
        """Publishes an event and returns the first `reply` to it. Raises `NoReply` after the timeout."""
        response = await self._transport.send(
            "POST",
            "/api/request",
            event_body(await self._source(), topic, type, data, None, None),
            {"timeout_ms": milliseconds(timeout)},
            timeout=seconds(timeout) + RESPONSE_TIMEOUT,
        )
        return Event.model_validate(await self._transport.load(response, required=True))

    async def reply(self, request: Event, data: Any = None) -> Event:
        """Answers the event of a `request_reply`."""
        if request.response_topic is None:
            raise ValueError(f"event {request.id} expects no reply, because it has no response_topic")
        type = request.response_event or "reply"
        return await self.publish(request.response_topic, type, data, correlation_id=request.correlation_id)

    async def events(self, topic: str, *, types: Sequence[str] | None = None, cursor: str = "") -> AsyncEventStream[Event]:
        """Subscribes to a topic or a pattern such as `jobs.>`, and returns an iterator.

        It starts now, after the `cursor` of an earlier event, or with `cursor="earliest"` at the oldest stored event.
        """
        return await self._open_events(Event, [present(topic=topic, types=types)], cursor)

    async def subscribe(
        self,
        topic: str,
        handler: Handler,
        *,
        types: Sequence[str] | None = None,
        cursor: str = "",
        on_gap: GapHandler | None = None,
    ) -> Subscription:
        """Like `events`, but calls a handler for one event after another, in the background.

        `on_gap` is called like a handler, with an `EventsMissed`. Without it, closing the client raises that error.
        """
        stream = await self.events(topic, types=types, cursor=cursor)
        gaps = self._gaps_for(on_gap)
        return Subscription(
            follow(stream, runner(handler, isolated=self._isolates_handlers), gaps), self._subscriptions, gaps
        )

    @functools.cached_property
    def _gaps(self) -> list[Gaps]:
        """Those that the application has not learnt of."""
        return []

    def _gaps_for(self, on_gap: GapHandler | None) -> Gaps:
        return Gaps(None if on_gap is None else runner(on_gap, isolated=self._isolates_handlers), self._gaps)

    async def history(self, topic: str) -> AsyncIterator[Event]:
        """Yields the stored events on a topic or pattern, newest first."""
        async for event in self._transport.pages("/api/events", topic=topic):
            yield Event.model_validate(event | {"cursor": None, "attempt": None})

    # Queue groups

    async def consume(
        self,
        group: str,
        topic: str,
        handler: Handler,
        *,
        concurrency: int = 1,
        ack_deadline: Duration | None = None,
        max_attempts: int | None = None,
        retry_delay: Duration | None = None,
        sharing: Literal["nearest", "even", "related"] | None = None,
        when_full: Literal["refuse", "drop"] | None = None,
        takeover: Literal["majorityOnly", "afterDead", "never"] | None = None,
        on_gap: GapHandler | None = None,
    ) -> Subscription:
        """Joins a queue group, which gives each event to one of its consumers.

        An event is acknowledged when the handler returns, however long that takes. It is delivered again if the process
        ends or is silent for `ack_deadline` (30 seconds), and `retry_delay` after an exception. By default that delay
        doubles from a second to a minute. After `max_attempts` (20), the event becomes a dead letter.

        A full backlog refuses publishers if the group's creator may publish on the topic. Otherwise it drops its
        oldest events, which is a gap as in `subscribe`. Pass `when_full="refuse"` to get an error in that case, or
        `"drop"` to accept gaps.

        Events wait while the client's node reaches no majority. If they are safe to repeat, `takeover="afterDead"`
        delivers them on both sides of a partition.
        """
        command = {"type": "subscribe", "group": group, "filter": {"topic": topic}, "max_in_flight": concurrency}
        options = present(ack_deadline_ms=milliseconds(ack_deadline), max_attempts=max_attempts, sharing=sharing)
        options |= present(when_full=when_full, takeover=takeover)
        gaps, handle = self._gaps_for(on_gap), runner(handler, isolated=self._isolates_handlers)
        accepts_gaps = when_full == "drop" and on_gap is None
        consumer = Consumer(
            self._transport, command | options, milliseconds(retry_delay), handle, None if accepts_gaps else gaps
        )
        self._has_consumed = True
        try:
            await on_io_loop(consumer.join())
        except BaseException:
            submit(consumer.aclose())
            raise

        async def run() -> None:
            try:
                await on_io_loop(consumer.run())
            finally:
                submit(consumer.aclose())

        return Subscription(run(), self._subscriptions, gaps)

    async def queue_group(self, name: str) -> QueueGroup:
        """Returns the status of a queue group."""
        return QueueGroup.model_validate(await self._transport.json("GET", f"/api/groups/{segment(name)}"))

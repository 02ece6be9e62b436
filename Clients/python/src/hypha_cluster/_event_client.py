"""The methods of the async client for events and queue groups."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any, Literal

from ._base_client import BaseClient
from ._bulk import BulkPublisher
from ._events import AsyncEventStream, Consumer, Handler, Subscription, follow, runner
from ._new_event import NewEvent, event_body
from ._transport import RESPONSE_TIMEOUT
from ._values import Duration, milliseconds, present, seconds, segment
from .models import Event, QueueGroup


class EventClient(BaseClient):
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
        self, topic: str, handler: Handler, *, types: Sequence[str] | None = None, cursor: str = ""
    ) -> Subscription:
        """Like `events`, but calls a handler for one event after another, in the background."""
        stream = await self.events(topic, types=types, cursor=cursor)
        return Subscription(follow(stream, runner(handler, isolated=self._isolates_handlers)), self._subscriptions)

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
        retry_delay: Duration = 1,
        sharing: Literal["nearest", "even", "related"] | None = None,
        when_full: Literal["refuse", "drop"] | None = None,
    ) -> Subscription:
        """Joins a queue group, which gives each event to one of its consumers.

        An event is acknowledged when the handler returns. It is delivered again `retry_delay` after an exception, or
        when `ack_deadline` (30 seconds) has passed. After `max_attempts` (5) it becomes a dead letter.

        A full backlog refuses publishers if the group's creator may publish on the topic. Otherwise it drops its
        oldest events, and a warning is logged. Pass `when_full="refuse"` to get an error in that case.
        """
        command = {"type": "subscribe", "group": group, "filter": {"topic": topic}, "max_in_flight": concurrency}
        options = present(ack_deadline_ms=milliseconds(ack_deadline), max_attempts=max_attempts, sharing=sharing)
        options |= present(when_full=when_full)
        consumer = Consumer(self._transport, command | options, milliseconds(retry_delay))
        await consumer.join()
        return Subscription(consumer.run(runner(handler, isolated=self._isolates_handlers)), self._subscriptions)

    async def queue_group(self, name: str) -> QueueGroup:
        """Returns the status of a queue group."""
        return QueueGroup.model_validate(await self._transport.json("GET", f"/api/groups/{segment(name)}"))

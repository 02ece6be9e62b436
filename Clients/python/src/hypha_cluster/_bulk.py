"""Publishes many events with few requests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

from ._new_event import NewEvent, event_body
from ._packing import PackedBody, pack_at_once
from ._transport import Transport
from .errors import APIError, BlobError, PublishFailed, RateLimited

#: A node accepts 1,000 events and 1 MiB in one request, and also limits the work for it.
_BATCH_EVENTS, _BATCH_BYTES = 500, 512 << 10
#: With these statuses, a node refuses one event for good, and may well accept the next.
_EVENT_STATUSES = (400, 403, 404, 409, 413)


#: Events with their JSON. One that needs blobs, or cannot be converted, has none and is alone in its batch.
Batch = list[tuple[NewEvent, bytes | None]]


class BulkPublisher:
    """Sends events in batches, with one line of JSON for each. A node accepts or refuses each line separately.

    A batch is retried like any request. A line that may succeed later is sent again on its own, exactly as in `publish`.
    """

    def __init__(self, transport: Transport, source: str) -> None:
        self._transport, self._source = transport, source
        self._failures: list[tuple[NewEvent, Exception]] = []

    def batches(self, events: Iterable[NewEvent]) -> Iterator[Batch]:
        """This does no I/O, so that a blocking client can run the application's iterator in the calling thread."""
        batch: Batch = []
        size = 0
        try:
            for event in events:
                if not isinstance(event, NewEvent):
                    raise TypeError(f"publish_many: expected NewEvent(topic, type, data), found {type(event).__name__}")
                line = self._line(event)
                if batch and (line is None or len(batch) == _BATCH_EVENTS or size + len(line) > _BATCH_BYTES):
                    yield batch
                    batch, size = [], 0
                if line is None:
                    yield [(event, None)]
                else:
                    batch.append((event, line))
                    size += len(line)
        except Exception:
            # The application cannot get back the events that its iterator has already given out.
            yield batch
            raise
        if batch:
            yield batch

    async def send(self, batch: Batch) -> None:
        results = iter(await self._send_lines([line for _, line in batch if line is not None]))
        for event, line in batch:
            if line is None:
                await self._send_alone(event, self._body(event))
            elif (result := next(results))["status"] in _EVENT_STATUSES:
                self._failures.append((event, APIError.from_body(result, result["status"])))
            elif result["status"] >= 300:
                await self._send_alone(event, PackedBody(line))

    async def _send_alone(self, event: NewEvent, body: object) -> None:
        try:
            await self._transport.send("POST", "/api/events", body, headers=self._transport.publish_headers)
        except (TypeError, BlobError, APIError) as error:
            if isinstance(error, APIError) and error.status not in (*_EVENT_STATUSES, 422):
                raise
            self._failures.append((event, error))
            # A value that cannot be converted fails without any I/O.
            await asyncio.sleep(0)

    def finish(self) -> None:
        if self._failures:
            raise PublishFailed(self._failures)

    def _body(self, event: NewEvent) -> dict[str, Any]:
        return event_body(self._source, event.topic, event.type, event.data, event.id, event.correlation_id)

    def _line(self, event: NewEvent) -> bytes | None:
        with contextlib.suppress(TypeError, BlobError):
            packed = pack_at_once(self._body(event), "POST /api/events")
            return packed.content if packed and not packed.blobs else None
        return None

    async def _send_lines(self, lines: list[bytes]) -> list[dict[str, Any]]:
        """Returns the node's result for each line."""
        if not lines:
            return []
        body = PackedBody(b"\n".join(lines))
        headers = {"Content-Type": "application/x-ndjson"} | self._transport.publish_headers
        try:
            return list((await self._transport.send("POST", "/api/events", body, headers=headers)).json())
        except RateLimited as error:
            if error.reason != "larger_than_rate_limit" or len(lines) == 1:
                raise
        half = len(lines) // 2
        return await self._send_lines(lines[:half]) + await self._send_lines(lines[half:])

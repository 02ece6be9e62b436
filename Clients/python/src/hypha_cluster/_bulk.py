"""Publishes many events with few requests."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

from ._new_event import NewEvent, event_body
from ._packing import PackedBody, pack_at_once
from ._transport import Transport
from .errors import APIError, BlobError, HyphaError, PublishFailed

#: A node accepts 1,000 events and 1 MiB in one request, and also limits the work for it.
_BATCH_EVENTS, _BATCH_BYTES = 500, 512 << 10
#: With these statuses, a node refuses one event, and may well accept the next.
_EVENT_STATUSES = (400, 403, 404, 409, 413, 422)


#: Events with their JSON. One that needs blobs, or cannot be converted, has none and is alone in its batch.
Batch = list[tuple[NewEvent, bytes | None]]


class BulkPublisher:
    """Sends events in batches, with one line of JSON for each. A node accepts or refuses each line separately.

    An event that a batch has not published is sent again on its own. So it is retried, or fails, exactly as in `publish`.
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
        accepted = await self._send_lines([line for _, line in batch if line is not None])
        for index, (event, line) in enumerate(batch):
            if index in accepted:
                continue
            body = self._body(event) if line is None else PackedBody(line)
            try:
                await self._transport.send("POST", "/api/events", body)
            except (TypeError, BlobError, APIError) as error:
                if isinstance(error, APIError) and error.status not in _EVENT_STATUSES:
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

    async def _send_lines(self, lines: list[bytes]) -> set[int]:
        """Returns the indexes of the lines that were accepted."""
        if not lines:
            return set()
        body, headers = PackedBody(b"\n".join(lines)), {"Content-Type": "application/x-ndjson"}
        try:
            response = await self._transport.send("POST", "/api/events", body, headers=headers, retry_timeout=0)
        except HyphaError:
            # No retry would help a batch that is larger than the caller's rate limit.
            return set()
        return {index for index, result in enumerate(response.json()) if result["status"] < 300}

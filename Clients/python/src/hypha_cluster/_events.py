"""Subscriptions to topics and queue groups."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, cast

from typing_extensions import TypeVar

from . import _tracing
from ._loading import Loader
from ._loop import call_soon
from ._streams import AsyncStream, Stream
from ._transport import Session, Transport, logger
from ._values import references
from .errors import APIError, ClusterUnreachable, EventsMissed, Unauthenticated
from .models import Event, SignalEvent

E = TypeVar("E", bound=Event | SignalEvent, default=Event)
T = TypeVar("T", Event, EventsMissed)

#: A plain function runs in a thread, and an async function on the client's event loop.
Handler = Callable[[Event], object]
GapHandler = Callable[[EventsMissed], object]


async def load_event(transport: Transport, event: dict[str, Any]) -> Any:
    """Like a subscription's connection, this waits for as long as the cluster is unavailable."""
    while True:
        try:
            return await Loader(transport).resource(event)
        except Unauthenticated:
            raise
        except (APIError, ClusterUnreachable) as error:
            logger.warning("cannot load the values of event %s: %s; retrying", event["id"], error)
            await asyncio.sleep(1)


class AsyncEventStream(AsyncStream[E]):
    """An endless iterator over events. After the loss of a node it resumes at another, without gaps or duplicates.

    Raises `EventsMissed` if retention has deleted unread events. You can continue to iterate afterwards. The events of
    live topics arrive at most once, and their loss is not reported.
    """

    def __init__(self, transport: Transport, model: type[E], filters: list[dict[str, Any]], cursor: str) -> None:
        super().__init__()
        #: The position after the last returned event.
        self.cursor = cursor
        self._transport, self._model, self._filters = transport, model, filters
        #: The next event, while its values are loaded. It outlives a cancelled `anext`.
        self._loading: asyncio.Future[Any] | None = None
        self._session = Session(transport, self._handshake, follows_requests=True)
        self._is_closed = False

    async def _handshake(self) -> list[dict[str, Any]]:
        return [{"type": "subscribe", "filters": self._filters, "cursor": self.cursor}]

    async def _open(self) -> None:
        confirmation = await self._session.open()
        self.cursor = self.cursor or confirmation["cursor"]

    async def __anext__(self) -> E:
        while not self._is_closed:
            if self._loading is None:
                if event := self._accept(await self._session.receive()):
                    return event
            elif self._loading.done():
                event, self._loading = self._parse(self._loading.result()), None
                self.cursor = event.cursor or self.cursor
                return event
            else:
                await asyncio.wait([self._loading])
        raise StopAsyncIteration

    def _parse(self, fields: dict[str, Any]) -> E:
        return cast(E, self._model.model_validate(fields))

    def _accept(self, message: dict[str, Any]) -> E | None:
        """Returns the message's event, if it has one that needs no loading."""
        cursor = message.get("cursor") or self.cursor
        event = message["data"] | {"cursor": cursor, "attempt": None} if message["type"] == "event" else None
        if event and references(event):
            self._loading = asyncio.ensure_future(load_event(self._transport, event))
            return None
        self.cursor = cursor
        if message["type"] == "resumed" and not message["recovered"]:
            addresses = " and ".join(it.get("topic") or it["scope"] for it in self._filters)
            raise EventsMissed(f"events on {addresses} may be missing: {message['gaps']}")
        return self._parse(event) if event else None

    async def aclose(self) -> None:
        self._is_closed = True
        if self._loading is not None:
            self._loading.cancel()
        await self._session.aclose()


class EventStream(Stream[E]):
    """The blocking form of `AsyncEventStream`."""

    _stream: AsyncEventStream[E]

    @property
    def cursor(self) -> str:
        """The position after the last returned event."""
        return self._stream.cursor


class Gaps:
    """Passes the gaps of a subscription to `on_gap`. If there is none or it fails, the first gap is raised at the end."""

    def __init__(self, on_gap: Callable[[EventsMissed], Awaitable[bool]] | None, unreported: list[Gaps]) -> None:
        self._on_gap, self._unreported = on_gap, unreported
        self._first: EventsMissed | None = None

    async def report(self, gap: EventsMissed) -> None:
        if self._on_gap is None or not await self._on_gap(gap):
            logger.error("%s", gap)
            if self._first is None:
                self._first = gap
                self._unreported.append(self)

    def raise_unreported(self) -> None:
        gap, self._first = self._first, None
        if gap is not None:
            self._unreported.remove(self)
            raise gap


class Subscription:
    """Calls a handler for events until it is closed. An exception in the handler is logged, and does not end it.

    If events were missed and there is no `on_gap`, the end of its `with` block raises `EventsMissed`.
    """

    def __init__(self, work: Coroutine[Any, Any, None], subscriptions: set[Subscription], gaps: Gaps) -> None:
        self._gaps = gaps
        #: The error that has ended the subscription, such as the revocation of its token.
        self.error: BaseException | None = None
        self._task = asyncio.ensure_future(work)
        self._subscriptions = subscriptions
        self._task.add_done_callback(self._end)
        subscriptions.add(self)

    def _end(self, task: asyncio.Future[None]) -> None:
        self._subscriptions.discard(self)
        self.error = None if task.cancelled() else task.exception()
        if self.error is not None:
            logger.error("a subscription has ended", exc_info=self.error)

    def close(self) -> None:
        """Ends the subscription. Any thread may call this, and a running handler may still finish."""
        call_soon(self._task.get_loop(), self._task.cancel)

    def __enter__(self) -> Subscription:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.close()
        if kind is None:
            self._gaps.raise_unreported()


def runner(handler: Callable[[T], object], *, isolated: bool) -> Callable[[T], Coroutine[Any, Any, bool]]:
    """Wraps a handler so that it returns whether it has succeeded. With `isolated`, it never runs on the caller's loop."""

    def in_thread(event: T) -> object:
        result = handler(event)
        return asyncio.run(result) if isolated and inspect.iscoroutine(result) else result

    async def invoke(event: T) -> None:
        # A handler is not part of the work that has subscribed it.
        _tracing.inherited.set(None)
        is_inline = inspect.iscoroutinefunction(handler) and not isolated
        try:
            result = handler(event) if is_inline else await asyncio.to_thread(in_thread, event)
            if inspect.isawaitable(result):
                await result
        except SystemExit as error:
            raise RuntimeError("a handler must not exit") from error

    async def run(event: T) -> bool:
        # In a task of its own, a handler's CancelledError differs from the end of the subscription.
        job = asyncio.ensure_future(invoke(event))
        try:
            await asyncio.wait([job])
        finally:
            job.cancel()
        if error := (asyncio.CancelledError() if job.cancelled() else job.exception()):
            subject = f"event {event.id} on {event.topic}" if isinstance(event, Event) else "a gap"
            logger.error("the handler has failed for %s", subject, exc_info=error)
        return error is None

    return run


async def follow(stream: AsyncEventStream, handle: Callable[[Event], Awaitable[bool]], gaps: Gaps) -> None:
    async with stream:
        while True:
            try:
                await handle(await anext(stream))
            except EventsMissed as gap:
                await gaps.report(gap)

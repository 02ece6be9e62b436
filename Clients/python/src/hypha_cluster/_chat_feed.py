"""Reads and follows the messages of a chat through its feed (docs/reference/chats.md, "Catching up")."""

from __future__ import annotations

import asyncio
import dataclasses
import math
from dataclasses import dataclass
from typing import Any

from ._chat_address import ChatAddress
from ._loading import Loader
from ._streams import AsyncStream
from ._transport import POLL, RESPONSE_TIMEOUT
from .errors import EventsMissed
from .models import ChatMessage


@dataclass(frozen=True)
class Position:
    """How far a reader has come. A node issues a cursor only for a whole page, but a reader may stop within one."""

    #: The latest cursor that skips no message which the application has not received.
    cursor: str | None = None
    #: The rest of the current page, and the cursor after it.
    rest: tuple[dict[str, Any], ...] = ()
    next_cursor: str | None = None
    #: Whether the node has further messages after the page.
    has_more: bool = False
    #: The id of the last message that the application has received.
    last_id: str | None = None

    def with_page(self, page: dict[str, Any]) -> Position:
        cursor = self.cursor if page["messages"] else page["cursor"]
        return Position(cursor, tuple(page["messages"]), page["cursor"], page["more"], self.last_id)

    def after_message(self) -> Position:
        first, *rest = self.rest
        cursor = self.cursor if rest else self.next_cursor
        return dataclasses.replace(self, cursor=cursor, rest=tuple(rest), last_id=first["id"])


class _Gap(Exception):
    """It counts as known only once it reaches the application, which a cancellation can prevent."""

    def __init__(self, chat: str, cursor: str | None) -> None:
        self.chat, self.cursor = chat, cursor


class Feed:
    """Each reader works on a copy of `position`, and stores it when the application receives messages.

    So a failed or cancelled read loses nothing, and concurrent readers do not take messages from each other.
    """

    def __init__(self, address: ChatAddress) -> None:
        self._address = address
        self.position = Position()
        #: The cursors after which messages are missing, as the application already knows.
        self._known_gaps: set[str | None] = {None}

    async def start(self, last: int | None, cursor: str | None, **options: Any) -> Position:
        """The position before the `last` messages, or at a `cursor`, or else the stored one."""
        if last is not None and cursor is not None:
            raise ValueError("pass either last or cursor")
        if last is not None:
            return Position().with_page((await self._address.send("GET", "/feed", params={"last": last}, **options)).json())
        return self.position if cursor is None else Position(cursor, next_cursor=cursor)

    async def next_page(self, position: Position, *, wait: float = 0, **options: Any) -> Position:
        params = {"cursor": position.next_cursor, "wait_ms": int(wait * 1000) or None}
        page = (await self._address.send("GET", "/feed", params=params, timeout=RESPONSE_TIMEOUT + wait, **options)).json()
        if not page["recovered"]:
            if position.next_cursor not in self._known_gaps:
                raise _Gap(self._address.id, position.next_cursor)
            if page["more"]:
                self._known_gaps.add(page["cursor"])
        return position.with_page(page)

    def reveal(self, gap: _Gap, start: Position) -> EventsMissed:
        """Returns the error for the application. The next read begins at `start` again, and passes the gap."""
        self._known_gaps.add(gap.cursor)
        self.position = start
        return EventsMissed(f"messages of chat {gap.chat} may be missing, because retention has deleted unread events")

    async def load(self, message: dict[str, Any]) -> ChatMessage:
        return ChatMessage.model_validate(await Loader(self._address.transport).resource(message))

    async def read(self, last: int | None, cursor: str | None) -> list[ChatMessage]:
        start, messages = await self.start(last, cursor), []
        position = dataclasses.replace(start, has_more=True) if last is None else start
        while position.rest or position.has_more:
            if position.rest:
                messages.append(await self.load(position.rest[0]))
                position = position.after_message()
            else:
                try:
                    position = await self.next_page(position)
                except _Gap as gap:
                    raise self.reveal(gap, start) from None
        self.position = position
        return messages


class MessageStream(AsyncStream[ChatMessage]):
    """Long polls of the feed. Like a subscription, it waits for as long as the cluster is unreachable."""

    def __init__(self, feed: Feed, last: int | None, cursor: str | None) -> None:
        super().__init__()
        is_from_now = last is None and cursor is None and feed.position.next_cursor is None
        self._feed, self._last, self._cursor = feed, 0 if is_from_now else last, cursor
        self._position: Position | None = None
        self._waiting: asyncio.Future[tuple[ChatMessage, Position]] | None = None
        self._is_closed = False

    async def _open(self, **options: Any) -> Position:
        if self._position is None:
            self._position = await self._feed.start(self._last, self._cursor, **options)
        return self._position

    async def _next(self) -> tuple[ChatMessage, Position]:
        position = await self._open(retry_timeout=math.inf)
        while not position.rest:
            position = self._position = await self._feed.next_page(position, wait=POLL, retry_timeout=math.inf)
        return await self._feed.load(position.rest[0]), position.after_message()

    async def __anext__(self) -> ChatMessage:
        if not self._is_closed:
            # In a task of its own, so that `aclose` can end the wait.
            waiting = self._waiting = asyncio.ensure_future(self._next())
            try:
                await asyncio.wait([waiting])
            finally:
                waiting.cancel()
            if not waiting.cancelled():
                try:
                    message, self._position = waiting.result()
                except _Gap as gap:
                    raise self._feed.reveal(gap, await self._open()) from None
                self._feed.position = self._position
                return message
        raise StopAsyncIteration

    async def __aenter__(self) -> MessageStream:
        await self._open()
        return self

    async def aclose(self) -> None:
        self._is_closed = True
        if self._waiting is not None:
            self._waiting.cancel()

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
from ._transport import POLL, RESPONSE_TIMEOUT, logger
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


class Feed:
    """Each reader works on a copy of `position`, and stores it when the application receives messages.

    So a failed or cancelled read loses nothing, and concurrent readers do not take messages from each other.
    """

    def __init__(self, address: ChatAddress) -> None:
        self._address = address
        self.position = Position()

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
        if position.next_cursor and not page["recovered"]:
            logger.warning(
                "messages of chat %s may be missing, because retention has deleted unread events", self._address.id
            )
        return position.with_page(page)

    async def load(self, message: dict[str, Any]) -> ChatMessage:
        return ChatMessage.model_validate(await Loader(self._address.transport).resource(message))

    async def read(self, last: int | None, cursor: str | None) -> list[ChatMessage]:
        position, messages = await self.start(last, cursor), []
        if last is None:
            position = dataclasses.replace(position, has_more=True)
        while position.rest or position.has_more:
            if position.rest:
                messages.append(await self.load(position.rest[0]))
                position = position.after_message()
            else:
                position = await self.next_page(position)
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
                message, self._position = waiting.result()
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

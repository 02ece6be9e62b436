"""The blocking form of a chat. It runs an `AsyncChat` on the I/O loop."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Concatenate, ParamSpec, TypeVar

from ._chat import AsyncChat
from ._loop import block
from ._streams import AsyncStream, Stream
from ._turn_block import TurnBlock, inside_callers_blocks
from ._values import Duration
from .models import ChatMessage, Speaker

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(method: Callable[Concatenate[AsyncChat, P], Coroutine[Any, Any, T]]) -> Callable[Concatenate[Chat, P], T]:
    @functools.wraps(method)
    def wrapper(self: Chat, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return block(inside_callers_blocks(method(self._async, *args, **kwargs)))

    return wrapper


class Chat:
    """The blocking form of `AsyncChat`, with the same methods. `Client.chat` returns it."""

    def __init__(self, chat: AsyncChat) -> None:
        self._async = chat

    @property
    def id(self) -> str:
        """See `AsyncChat.id`."""
        return self._async.id

    @property
    def cursor(self) -> str | None:
        """See `AsyncChat.cursor`."""
        return self._async.cursor

    def follow(self, *, last: int | None = None, cursor: str | None = None) -> Stream[ChatMessage]:
        """See `AsyncChat.follow`. By default it starts with the messages that follow this call."""

        async def open() -> AsyncStream[ChatMessage]:
            return await self._async.follow(last=last, cursor=cursor).__aenter__()

        return Stream(block(open()))

    @contextlib.contextmanager
    def turn(self, *, timeout: Duration | None = None, priority: int | None = None) -> Iterator[Speaker]:
        """Takes the turn for a `with` block. See `AsyncChat.turn`."""
        turn = self._async._turn
        with TurnBlock.open() as turn_block:
            try:
                yield block(inside_callers_blocks(turn.enter(turn_block, timeout, priority)))
                block(turn.finish(turn_block))
            except BaseException:
                block(turn.abort(turn_block))
                raise

    say = _blocking(AsyncChat.say)
    read = _blocking(AsyncChat.read)
    mark_read = _blocking(AsyncChat.mark_read)
    members = _blocking(AsyncChat.members)
    add = _blocking(AsyncChat.add)
    remove = _blocking(AsyncChat.remove)
    leave = _blocking(AsyncChat.leave)
    take_turn = _blocking(AsyncChat.take_turn)
    pass_turn = _blocking(AsyncChat.pass_turn)
    grant_turn = _blocking(AsyncChat.grant_turn)
    end_turn = _blocking(AsyncChat.end_turn)
    speaker = _blocking(AsyncChat.speaker)
    set_rules = _blocking(AsyncChat.set_rules)

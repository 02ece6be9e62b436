"""A chat, as one agent uses it."""

from __future__ import annotations

import contextlib
from types import EllipsisType
from typing import Any, Literal

from ._base_client import BaseClient
from ._chat_address import ChatAddress
from ._chat_feed import Feed, MessageStream
from ._streams import AsyncStream
from ._turn import Turn
from ._values import Duration, milliseconds, present, random_id, segment
from .errors import NotFound
from .models import ChatMember, ChatMessage, ChatRole, Speaker


class AsyncChat:
    """A chat, as `AsyncClient.chat` returns it. It remembers how far the agent has read, and whether it has the turn.

    `Chat` is its blocking form. Methods raise `Forbidden` if the agent's role does not allow them.
    """

    def __init__(self, client: BaseClient, id: str) -> None:
        self._client, self._address = client, ChatAddress(client._transport, id)
        self._feed, self._turn = Feed(self._address), Turn(client, self._address)

    @property
    def id(self) -> str:
        """It changes if the cluster renames the chat, because both sides of a partition have created its id."""
        return self._address.id

    @property
    def cursor(self) -> str | None:
        """The position that `read` and `follow` have reached, or None. Save it to continue in another process."""
        return self._feed.position.cursor

    # Messages

    async def say(self, content: Any, *, to: str | None = None, private: bool = False, id: str | None = None) -> ChatMessage:
        """Sends a text or any other value. With `private`, only the addressee `to` can read it, and it needs no turn.

        Messages with the same `id`, a UUID, count as one, so that you can repeat the call.

        Raises `Conflict` if another client has the turn, or if this one's turn is over. In a `turn` block that has called
        `read`, it also does so if others have spoken since. Any other block takes a new turn, unless the chat is strict.
        """
        message = {"id": id or random_id(), "from": await self._client._name(), "content": content}
        response = await self._turn.send(message | present(to=to, is_private=private))
        return ChatMessage.model_validate(await self._client._transport.load(response))

    async def read(self, *, last: int | None = None, cursor: str | None = None) -> list[ChatMessage]:
        """Returns the messages that this object has not returned yet, oldest first. That includes the agent's own.

        It also returns older messages that have arrived since, as after a partition. With `last`, it returns only that
        many of the newest messages, and with `cursor` those after that position.
        """
        messages = await self._feed.read(last, cursor)
        await self._turn.note_read(self.cursor)
        return messages

    def follow(self, *, last: int | None = None, cursor: str | None = None) -> AsyncStream[ChatMessage]:
        """Like `read`, but returns an endless iterator that waits for further messages.

        If nothing has been read and no argument is given, it starts with the messages that follow the beginning of the
        iteration, or of an `async with` block.
        """
        self._client._streams.add(stream := MessageStream(self._feed, last, cursor))
        return stream

    async def mark_read(self, message: ChatMessage | str | None = None) -> None:
        """Marks a message, or the one with this id, and all before it as read.

        The default is the last one that `read` or `follow` has returned, or else the chat's newest.
        """
        id = message.id if isinstance(message, ChatMessage) else message or self._feed.position.last_id
        if id is None:
            newest = await self._feed.start(last=1, cursor=None)
            if not newest.rest:
                return
            id = newest.rest[0]["id"]
        await self._address.send("POST", f"/messages/{segment(id)}/read", {"agent_id": await self._client._name()})

    # Members

    async def members(self) -> list[ChatMember]:
        """Returns the members with their roles, and whether each is present."""
        first_page = await self._address.send("GET", "/members")
        return [ChatMember.model_validate(member) async for member in self._client._transport.items_from(first_page)]

    async def add(self, name: str, *, role: ChatRole | None = None) -> None:
        """Adds a registered agent, by default as a `member`, or changes the role of a member."""
        await self._address.send("PUT", f"/members/{segment(name)}", present(role=role))

    async def remove(self, name: str) -> None:
        """Removes an agent, if it is a member. It cannot join again by itself."""
        with contextlib.suppress(NotFound):
            await self._address.send("DELETE", f"/members/{segment(name)}")

    async def leave(self) -> None:
        """Leaves the chat, which also ends the agent's turn."""
        await self.remove(await self._client._name())

    # Turns

    def turn(
        self, *, timeout: Duration | None = None, priority: int | None = None
    ) -> contextlib.AbstractAsyncContextManager[Speaker]:
        """Takes the turn for an `async with` block. It is passed when the block ends, fails or is cancelled.

        The blocks of one agent and chat in a process run one after another, and `timeout` includes that wait. A block
        that starts inside another raises `RuntimeError`, because it would wait for itself.
        """
        return self._turn.held(timeout, priority)

    async def take_turn(self, *, timeout: Duration | None = None, priority: int | None = None) -> Speaker:
        """Waits until the agent has the turn. After the timeout, it leaves the queue and raises `TimeoutError`.

        The timeout also ends retries, with their error, such as `NoMajority`. The client holds a connection, so the turn
        moves on if its process dies. `priority`, from 0 to 10, matters if the chat's `order` is `priority`.
        """
        return await self._turn.take(timeout, priority)

    async def pass_turn(self) -> None:
        """Gives up this client's turn, if it still has it."""
        await self._turn.release()

    async def grant_turn(self, name: str | None = None) -> Speaker:
        """Gives a free turn to an agent, by default the next in the queue. For the moderator, the owner and admins."""
        # A repeated request might skip a speaker.
        response = await self._address.send("POST", "/speaker/grant", present(agent_id=name), idempotent=False)
        return Speaker.model_validate(response.json())

    async def end_turn(self) -> Speaker:
        """Ends the turn of the current speaker. For the moderator, the owner, admins and operators."""
        # A repeated request might end the next speaker's turn.
        return Speaker.model_validate((await self._address.send("POST", "/speaker/revoke", {}, idempotent=False)).json())

    async def speaker(self) -> Speaker:
        """Returns who has the turn, who waits for it, and the rules."""
        return Speaker.model_validate((await self._address.send("GET", "/speaker")).json())

    async def set_rules(
        self,
        *,
        order: Literal["fifo", "priority"] | None = None,
        slot: Duration | None = None,
        max_messages: int | EllipsisType | None = ...,
        moderator: str | EllipsisType | None = ...,
        required: bool | None = None,
        strict: bool | None = None,
    ) -> Speaker:
        """Changes the given rules for turns. For the owner and admins.

        Args:
            order: Whether the agent that has waited longest is next, or the one with the highest priority.
            slot: The longest turn; at first 60 seconds.
            max_messages: A turn ends after this many messages. None removes the limit.
            moderator: The member that grants each turn. None removes it.
            required: Whether members need the turn to write even while it is free.
            strict: Whether only the majority side of a partition grants turns.
        """
        rules = present(order=order, slot_ms=milliseconds(slot), required=required, strict=strict)
        removable = {"max_messages": max_messages, "moderator": moderator}
        rules |= {name: value for name, value in removable.items() if value is not ...}
        return Speaker.model_validate((await self._address.send("PATCH", "/speaker", rules)).json())

"""The methods of the async client that join, create and list chats."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from typing import Any

from ._agent_client import AgentClient
from ._chat import AsyncChat
from ._values import names, present
from .errors import Conflict, NotFound
from .models import ChatInfo


class ChatClient(AgentClient):
    async def chat(
        self,
        id: str,
        *,
        create: bool = False,
        topic: str | None = None,
        open: bool = True,
        members: Sequence[str] = (),
        join: bool = True,
    ) -> AsyncChat:
        """Joins a chat, unless the agent is a member, and returns it. It registers the agent if necessary.

        Like `register`, it makes the client hold a connection.
        Raises `NotFound` for an unknown chat, and `Forbidden` if the agent needs an invitation.

        Args:
            create: Creates the chat if there is none. Any number of agents may do that at once, at any nodes.
            topic: The topic of a new chat. Like `open` and `members`, it does not change an existing one.
            open: Whether any agent may join a new chat. Otherwise its owner and admins add the members.
            members: Further members of a new chat. They must be registered.
            join: Pass False to get the chat without a request, for example as an operator.
        """
        if not create and (topic is not None or not open or members):
            raise ValueError("topic, open and members describe a new chat; pass create=True too")
        if create and not join:
            raise ValueError("the creator of a chat is its member; pass either create=True or join=False")
        chat = AsyncChat(self, id)
        if not join:
            return chat
        name = await self._present_name()
        try:
            await chat.add(name)
        except NotFound:
            if not create:
                raise
            settings = present(topic=topic, join="open" if open else "invite", participants=names("members", members))
            await self._create_or_join(chat, name, settings)
        return chat

    async def private_chat(self, other: str) -> AsyncChat:
        """Returns the chat of this agent and another, which nobody else can join. Each pair has one."""
        request = {"chat_type": "private", "created_by": await self._present_name(), "participants": [other]}
        return AsyncChat(self, (await self._transport.json("POST", "/api/chats", request))["id"])

    async def chats(self) -> AsyncIterator[ChatInfo]:
        """Yields the chats of which the agent is a member, newest first."""
        async for chat in self._transport.pages("/api/chats", agent_id=await self._name()):
            yield ChatInfo.model_validate(chat)

    async def _present_name(self) -> str:
        """A registration of a known agent would end its status `offline`, so that one only connects."""
        name = await self._name()
        try:
            await self.show_agent(name)
        except NotFound:
            await self.register()
        await self._stay_present()
        return name

    async def _create_or_join(self, chat: AsyncChat, name: str, settings: dict[str, Any]) -> None:
        try:
            await self._transport.json("POST", "/api/chats", {"id": chat.id, "created_by": name} | settings)
        except Conflict as error:
            if error.reason != "chat_exists":
                raise
            # Another agent was faster.
            await chat.add(name)

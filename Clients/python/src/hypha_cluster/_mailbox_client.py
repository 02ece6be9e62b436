"""The methods of the async client for direct messages."""

from __future__ import annotations

from typing import Any

from ._base_client import BaseClient, polls
from ._loading import Loader
from ._packing import MAX_VALUE_BYTES
from ._transport import POLL, RESPONSE_TIMEOUT
from ._values import Duration, present, random_id, segment
from .models import Message


class MailboxClient(BaseClient):
    async def send(
        self,
        to: str,
        content: Any,
        *,
        message_type: str = "notification",
        correlation_id: str | None = None,
        run_id: str | None = None,
        priority: int | None = None,
    ) -> Message:
        """Puts a message into an agent's mailbox, or with `to="broadcast"` into all mailboxes."""
        message = {"id": random_id(), "sender": await self._source(), "receiver": to, "content": content}
        message |= present(message_type=message_type, correlation_id=correlation_id, run_id=run_id, priority=priority)
        return Message.model_validate(await self._transport.json("POST", "/api/bus/messages", message))

    async def receive(self, *, wait: Duration = 0, limit: int | None = None) -> list[Message]:
        """Takes messages from the agent's mailbox, and waits for the first one if it is empty.

        If the node fails meanwhile, this raises `ClusterUnreachable`. Taken messages are then in /api/bus/history.
        If their large values cannot be loaded now, it raises too, and the next call returns these messages.
        """
        path = f"/api/bus/mailbox/{segment(await self._name())}/take"
        for wait_ms in polls(wait):
            if self._transport.taken_messages:
                break
            response = await self._transport.send(
                "POST",
                path,
                params={"wait_ms": wait_ms, "max": limit},
                idempotent=False,
                headers={"Hypha-Ack": "local"},
                timeout=POLL + RESPONSE_TIMEOUT,
            )
            self._transport.taken_messages.extend(response.json())
        return await self._load_taken_messages(limit)

    async def _load_taken_messages(self, limit: int | None) -> list[Message]:
        """Returns as many as fit into the memory for one value, and at least one if there is any."""
        waiting, taken, messages, size = self._transport.taken_messages, [], list[Message](), 0
        try:
            while waiting and len(messages) != limit and size < MAX_VALUE_BYTES:
                taken.append(waiting.popleft())
                loader = Loader(self._transport)
                messages.append(Message.model_validate(await loader.resource(taken[-1])))
                size += loader.used_bytes
        except BaseException:
            waiting.extendleft(reversed(taken))
            raise
        return messages

"""Sends requests to the routes of one chat."""

from __future__ import annotations

from typing import Any

from ._transport import Response, Transport
from ._values import segment
from .errors import ChatRenamed


class ChatAddress:
    """The id of a chat. It changes if the other side of a partition has created an earlier chat with the same id."""

    def __init__(self, transport: Transport, id: str) -> None:
        self.transport, self.id = transport, id

    async def send(self, method: str, route: str = "", body: Any = None, **options: Any) -> Response:
        """Sends a request to `/api/chats/{id}` and `route`, with the options of `Transport.send`."""
        while True:
            id = self.id
            try:
                return await self.transport.send(method, f"/api/chats/{segment(id)}{route}", body, **options)
            except ChatRenamed as error:
                if error.new_id is None or error.new_id == id:
                    raise
                self.id = error.new_id

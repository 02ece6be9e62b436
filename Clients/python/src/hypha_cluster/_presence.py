"""The connection with which a client keeps its agent present."""

from __future__ import annotations

import asyncio
import os
from typing import Any

from ._loop import on_io_loop
from ._transport import Session, Transport, logger
from ._values import random_id
from .errors import HyphaError


async def _handshake() -> list[dict[str, Any]]:
    return [{"type": "unsubscribe"}]


class Presence:
    """A WebSocket without subscriptions. When the process dies, it closes, and the cluster stops waiting for the agent.

    It lives on the I/O loop, so it stays open while the application blocks its own loop.
    """

    def __init__(self) -> None:
        self._session: Session | None = None
        self._keeper: asyncio.Future[None] | None = None
        self._opening = asyncio.Lock()
        self._id = random_id()

    @property
    def holder(self) -> str:
        """The name under which the client holds turns. A forked process has another one."""
        return f"{self._id}.{os.getpid()}"

    async def hold(self, transport: Transport) -> None:
        """Connects, unless it is connected. Any event loop may call this."""
        if self._keeper is None or self._keeper.done():
            await on_io_loop(self._open(transport))

    async def release(self) -> None:
        """Disconnects. Any event loop may call this."""
        if self._session is not None:
            await on_io_loop(self._close())

    async def _open(self, transport: Transport) -> None:
        async with self._opening:
            if self._keeper is None or self._keeper.done():
                session = self._session = Session(transport, _handshake, follows_requests=True)
                await session.open()
                self._keeper = asyncio.ensure_future(self._keep(session))

    async def _close(self) -> None:
        session, keeper, self._session, self._keeper = self._session, self._keeper, None, None
        if keeper is not None:
            keeper.cancel()
        if session is not None:
            await session.aclose()

    async def _keep(self, session: Session) -> None:
        """Reconnects until the agent is retired or its token is refused."""
        try:
            while (await session.receive())["type"] not in ("retired", "closed"):
                pass
        except HyphaError as error:
            logger.warning("the agent is no longer present, because its connection was refused: %s", error)
        finally:
            await session.aclose()

"""One agent's turn in a chat (docs/reference/chats.md, "Turn rules")."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from ._base_client import BaseClient, polls
from ._chat_address import ChatAddress
from ._transport import RESPONSE_TIMEOUT, Response, logger
from ._values import Duration, present
from .errors import APIError, Conflict, HyphaError
from .models import Speaker

#: How often one message takes the turn again. A node with a wrong clock may consider every turn expired.
_MAX_RETAKES = 5


@dataclass(frozen=True)
class _Grant:
    speaker: Speaker
    #: When its slot has certainly run out, on the monotonic clock.
    ends_at: float
    #: The arguments with which it was requested.
    timeout: Duration | None
    priority: int | None


class Turn:
    """The cluster may revoke a turn without the agent's fault: after a failover, or when a partition heals."""

    def __init__(self, client: BaseClient, address: ChatAddress) -> None:
        self._client, self._address = client, address
        self._grant: _Grant | None = None
        #: The number of open `with` blocks. They share the turn, because it belongs to the agent.
        self._blocks = 0

    async def take(self, timeout: Duration | None, priority: int | None) -> Speaker:
        request = present(agent_id=await self._client._name(), priority=priority)
        await self._client._stay_present()
        try:
            speaker = await self._wait(request, timeout)
        except BaseException as error:
            # The agent may be in the queue, or have the turn by now. Only a refusal rules that out.
            if not (isinstance(error, APIError) and (error.status or 0) < 500 and error.status != 429):
                await self._abandon()
            raise
        self._grant = _Grant(speaker, time.monotonic() + speaker.slot_ms / 1000, timeout, priority)
        return speaker

    async def _wait(self, request: dict[str, Any], timeout: Duration | None) -> Speaker:
        """Each poll requests the turn again. That keeps the agent's place, or restores it after a failover."""
        with self._client._waiting():
            for wait_ms in polls(timeout):
                body, limit = request | {"wait_ms": wait_ms}, RESPONSE_TIMEOUT + wait_ms / 1000
                speaker = (await self._address.send("POST", "/speaker/request", body, timeout=limit)).json()
                if speaker["granted"]:
                    return Speaker.model_validate(speaker)
        holder = speaker["current_speaker"] or "no agent"
        raise TimeoutError(f"{request['agent_id']} has not got the turn in chat {self._address.id} in time; {holder} has it")

    async def release(self, **options: Any) -> None:
        """Without a token, the request also leaves the queue, and ends a turn that another node has granted."""
        if not self._blocks:
            self._grant = None
        try:
            await self._address.send("POST", "/speaker/release", {"agent_id": await self._client._name()}, **options)
        except Conflict as error:
            logger.debug("the turn was already over: %s", error)

    async def _abandon(self) -> None:
        """Releases the turn while an exception is on its way, which this must neither replace nor delay for long."""

        async def release() -> None:
            try:
                await self.release(retry_timeout=min(RESPONSE_TIMEOUT, self._address.transport.retry_timeout))
            except HyphaError as error:
                logger.warning("cannot pass the turn in chat %s: %s", self._address.id, error)

        await asyncio.shield(release())

    @contextlib.asynccontextmanager
    async def held(self, timeout: Duration | None, priority: int | None) -> AsyncIterator[Speaker]:
        speaker = await self.take(timeout, priority)
        self._blocks += 1
        release = self._abandon
        try:
            yield speaker
            release = self.release
        finally:
            self._blocks -= 1
            await release()

    async def send(self, message: dict[str, Any]) -> Response:
        """Sends a message with the turn's token. Takes a revoked turn again, unless it is strict or has run out."""
        began, retakes = time.monotonic(), 0
        while True:
            grant = self._grant
            try:
                token = None if grant is None else grant.speaker.token
                return await self._address.send("POST", "/messages", message | present(token=token))
            except Conflict as error:
                if grant is None or error.reason != "turn_ended" or grant.speaker.strict or began >= grant.ends_at:
                    raise
                if (retakes := retakes + 1) > _MAX_RETAKES:
                    raise
            await self.take(grant.timeout, grant.priority)

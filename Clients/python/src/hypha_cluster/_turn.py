"""One agent's turn in a chat (docs/reference/chats.md, "Turn rules")."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import AsyncIterator
from typing import Any

from ._base_client import BaseClient, polls
from ._chat_address import ChatAddress
from ._transport import RESPONSE_TIMEOUT, Response, logger
from ._turn_block import TurnBlock
from ._turn_grant import Grant
from ._values import Duration, present, seconds
from .errors import APIError, Conflict, HyphaError
from .models import Speaker

#: How often one message takes the turn again. A node with a wrong clock may consider every turn expired.
_MAX_RETAKES = 5
#: In seconds, how long a node may take to respond after the caller's timeout, and to confirm the end of a failed wait.
_GRACE = 2.0


def _deadline(timeout: Duration | None) -> float:
    return math.inf if timeout is None else time.monotonic() + seconds(timeout)


def _time_until(deadline: float) -> float:
    return max(0, deadline - time.monotonic())


def _is_refusal(error: BaseException) -> bool:
    return isinstance(error, APIError) and (error.status or 0) < 500 and error.status != 429


class Turn:
    """The cluster may revoke a turn without the agent's fault: after a failover, or when a partition heals."""

    def __init__(self, client: BaseClient, address: ChatAddress) -> None:
        self._client, self._address = client, address
        #: The id under which blocks queue. It stays the same if the chat is renamed in the middle of one.
        self._chat = address.id
        #: The turn that was taken outside a block.
        self.grant: Grant | None = None

    async def _holder(self) -> TurnBlock | Turn:
        """The object that has the grant of the calling code."""
        return TurnBlock.around_caller(await self._client._name(), self._chat) or self

    async def _asker(self) -> dict[str, Any]:
        return {"agent_id": await self._client._name(), "holder": self._client._presence.holder}

    # Taking and passing

    async def take(self, timeout: Duration | None, priority: int | None) -> Speaker:
        holder = await self._holder()
        try:
            return await self._take(holder, _deadline(timeout), timeout, priority)
        except BaseException as error:
            # The agent may be in the queue, or have the turn by now. Only a refusal rules that out.
            if holder is self and not _is_refusal(error):
                await self._abandon(_GRACE)
            raise

    async def _take(
        self, holder: TurnBlock | Turn, deadline: float, timeout: Duration | None, priority: int | None
    ) -> Speaker:
        limit = None if timeout is None else _time_until(deadline) + _GRACE
        try:
            with self._client._waiting():
                response = await asyncio.wait_for(self._request(deadline, priority), limit)
        except asyncio.TimeoutError:
            raise await self._timeout("no node has responded") from None
        if not response["granted"]:
            raise await self._timeout(f"{response['current_speaker'] or 'no agent'} has it")
        speaker = Speaker.model_validate(response)
        holder.grant = Grant(speaker, timeout, priority)
        return speaker

    async def _request(self, deadline: float, priority: int | None) -> Any:
        """Each poll requests the turn again. That keeps the agent's place, or restores it after a failover."""
        request = await self._asker() | present(priority=priority)
        await self._client._stay_present()
        for wait_ms in polls(_time_until(deadline)):
            response = await self._address.send(
                "POST",
                "/speaker/request",
                request | {"wait_ms": wait_ms},
                timeout=RESPONSE_TIMEOUT + wait_ms / 1000,
                retry_timeout=min(self._address.transport.retry_timeout, _time_until(deadline)),
            )
            if response.json()["granted"]:
                break
        return response.json()

    async def _timeout(self, cause: str) -> TimeoutError:
        name = await self._client._name()
        return TimeoutError(f"{name} has not got the turn in chat {self._address.id} in time; {cause}")

    async def release(self, **options: Any) -> None:
        """Without a token, the request also leaves the queue, and ends a turn that another node has granted."""
        self.grant = None
        try:
            await self._address.send("POST", "/speaker/release", await self._asker(), **options)
        except Conflict as error:
            logger.debug("the turn was already over: %s", error)

    async def _abandon(self, limit: float | None) -> None:
        """Releases the turn while an exception is on its way, which this must neither replace nor delay for long."""

        async def release() -> None:
            retry_timeout = min(RESPONSE_TIMEOUT, self._address.transport.retry_timeout)
            try:
                await asyncio.wait_for(self.release(retry_timeout=retry_timeout), limit)
            except (HyphaError, asyncio.TimeoutError) as error:
                if not _is_refusal(error):
                    logger.warning("cannot pass the turn in chat %s: %s", self._address.id, str(error) or "timeout")

        await asyncio.shield(release())

    # Blocks

    @contextlib.asynccontextmanager
    async def held(self, timeout: Duration | None, priority: int | None) -> AsyncIterator[Speaker]:
        with TurnBlock.open() as block:
            try:
                yield await self.enter(block, timeout, priority)
                await self.finish(block)
            except BaseException:
                await self.abort(block)
                raise

    async def enter(self, block: TurnBlock, timeout: Duration | None, priority: int | None) -> Speaker:
        """Waits for the agent's earlier blocks, and then for the turn. If it fails, call `abort`."""
        deadline, name = _deadline(timeout), await self._client._name()
        if TurnBlock.around_caller(name, self._chat):
            raise RuntimeError(
                f"this code already runs in a turn of {name} in chat {self._address.id}, and would wait for itself; "
                "call say() without another turn(), or start it after the outer block"
            )
        with self._client._waiting():
            if not await block.wait(name, self._chat, _time_until(deadline)):
                raise await self._timeout(f"another block of {name} in this process has it or waits for it")
        return await self._take(block, deadline, timeout, priority)

    async def finish(self, block: TurnBlock) -> None:
        if block.end():
            await self.release()

    async def abort(self, block: TurnBlock) -> None:
        if block.end():
            await self._abandon(_GRACE if block.grant is None else None)

    # Messages

    async def note_read(self, cursor: str | None) -> None:
        """Records that the calling code has read the chat up to a cursor."""
        if block := TurnBlock.around_caller(await self._client._source(), self._chat):
            block.cursor = cursor

    async def send(self, message: dict[str, Any], retakes: int = _MAX_RETAKES) -> Response:
        """Sends a message with the turn's token. If the turn is over, a block may take it again; other code forgets it."""
        holder = await self._holder()
        if (grant := holder.grant) is None:
            return await self._address.send("POST", "/messages", message, params={"holder": self._client._presence.holder})
        params = {"cursor": None if isinstance(holder, Turn) or message.get("is_private") else holder.cursor}
        try:
            return await self._address.send("POST", "/messages", message | {"token": grant.speaker.token}, params=params)
        except Conflict as error:
            if error.reason != "turn_ended":
                raise
            if self.grant is grant:
                self.grant = None
            if isinstance(holder, Turn) or holder.cursor is not None or grant.speaker.strict or not retakes:
                raise
        if not holder.has_ended:
            await self._take(holder, _deadline(grant.timeout), grant.timeout, grant.priority)
        if not holder.has_ended:
            return await self.send(message, retakes - 1)
        # The message has outlived its block, which can no longer pass the turn.
        async with self.held(grant.timeout, grant.priority):
            return await self.send(message, retakes - 1)

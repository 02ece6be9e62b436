"""The methods of the async client for direct messages."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Coroutine
from typing import Any, cast

from ._base_client import BaseClient
from ._inbox import Caller, Inbox, current_caller
from ._loop import on_io_loop
from ._values import Duration, present, random_id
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
        """Acknowledges the caller's previous messages, and returns the next ones. It waits if the mailbox is empty.

        Closing the client without an exception acknowledges them too. Until then they are leased, however long that
        takes. They are offered again if their thread or asyncio task fails or is cancelled, or if the process ends.
        So are those that a loop over them has not reached.

        Messages wait while no node reaches a majority. It then logs a warning after `retry_timeout`, and finds none.
        Raises `EventsMissed` once if the mailbox has dropped messages.
        """
        batch = self._inbox.begin(current_caller())
        try:
            await on_io_loop(self._inbox.fill(batch, await self._name(), wait, limit))
        except BaseException:
            self._inbox.abandon(batch)
            raise
        coroutine = batch.caller.get_coro() if isinstance(batch.caller, asyncio.Task) else None
        is_whole_task = getattr(coroutine, "cr_frame", None) is inspect.currentframe()
        return self._inbox.hand_over(batch, is_result_of_task=is_whole_task)

    async def acknowledge(self) -> None:
        """Marks the messages that the caller has received as done, without receiving more."""
        self._inbox.finish(current_caller())
        await on_io_loop(self._inbox.settle())

    @functools.cached_property
    def _inbox(self) -> Inbox:
        # Threads that get here at the same time must share one.
        return cast(Inbox, vars(self).setdefault("_inbox", Inbox(self._transport)))

    @property
    def _has_inbox(self) -> bool:
        return "_inbox" in vars(self)

    def _end_messages(self, *, has_failed: bool, closer: Caller | None = None) -> Coroutine[Any, Any, None] | None:
        """Returns the work for the I/O loop that acknowledges or returns all messages, if there are any."""
        if not self._has_inbox or self._inbox.is_empty:
            return None
        self._inbox.end(has_failed=has_failed, closer=closer)
        return self._inbox.try_to_settle()

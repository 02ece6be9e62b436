"""The async client."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

from ._attempt import Attempt
from ._chat_client import ChatClient
from ._context_client import ContextClient
from ._event_client import EventClient
from ._inbox import Caller, current_caller
from ._loop import on_io_loop
from ._mailbox_client import MailboxClient
from ._schedule_client import ScheduleClient
from ._signal_client import SignalClient
from ._vote_client import VoteClient
from ._work_client import WorkClient
from .models import CallEstimate


class AsyncClient(
    SignalClient, ChatClient, VoteClient, EventClient, MailboxClient, ContextClient, WorkClient, ScheduleClient
):
    """A client of a Hypha cluster. `Client` is its blocking form.

    It uses one node until that fails, and then the next. It reads its own writes at any node, and never repeats a
    request that could take effect twice. Methods raise a subclass of `APIError`, or `ClusterUnreachable`. Durations are
    seconds or timedeltas. Values may be large, and may contain `bytes` and `File`.

    Args:
        nodes: URLs of nodes; by default those in HYPHA_NODES, or http://127.0.0.1:5000.
        agent: The name under which the client acts; by default HYPHA_AGENT, or else the holder of the token.
        token: By default HYPHA_TOKEN. An empty string sends none.
        ack: The acknowledgement level of writes. With the default, `peer`, they survive the loss of the node.
            If you pass a level other than `local`, publishing on a live topic raises `Conflict`.
        retry_timeout: How long to retry a request while no node can handle it.
    """

    @staticmethod
    def _of(attempt: Attempt) -> AsyncClient:
        client = AsyncClient(attempt.transport.nodes.urls)
        client._transport, client._attempt = attempt.transport, attempt
        return client

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._close(current_caller(), has_failed=kind is not None)

    async def aclose(self) -> None:
        """Ends the client's subscriptions and streams, and closes its connections, which ends the agent's presence.

        It acknowledges the messages of `receive`, or returns them if an exception is being handled, as in a `finally`
        block. It raises `EventsMissed` if a subscription has had a gap that nothing has reported.
        """
        await self._close(current_caller(), has_failed=sys.exc_info()[0] is not None)

    async def _close(self, closer: Caller, *, has_failed: bool) -> None:
        try:
            if settling := self._end_messages(has_failed=has_failed, closer=closer):
                await on_io_loop(settling)
        finally:
            await super().aclose()
            if self._attempt is None and (self._has_inbox or self._has_consumed):
                await on_io_loop(self._transport.nodes.close())
        if not has_failed:
            for gaps in self._gaps:
                gaps.raise_unreported()

    async def estimate_cost(self, /, model: str, messages: Sequence[dict[str, Any]], **fields: Any) -> CallEstimate:
        """Estimates a Chat Completions call without making it. `fields` are its other fields, such as `max_tokens`."""
        request = {"model": model, "messages": messages, **fields}
        return CallEstimate.model_validate(await self._transport.json("POST", "/api/costs/estimate", request))

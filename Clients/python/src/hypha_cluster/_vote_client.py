"""The methods of the async client for votes."""

from __future__ import annotations

from collections.abc import Sequence

from ._base_client import BaseClient, polls
from ._values import Duration, milliseconds, names, present, random_id, segment
from .models import Vote


def _path(id: str) -> str:
    return f"/api/votes/{segment(id)}"


class VoteClient(BaseClient):
    async def open_vote(
        self,
        question: str,
        options: Sequence[str],
        *,
        id: str | None = None,
        chat: str | None = None,
        voters: Sequence[str] = (),
        quorum: int | None = None,
        closes_in: Duration | None = None,
    ) -> Vote:
        """Opens a vote among `voters`, or else the members of a `chat`, or else all agents.

        It ends when all have voted, or after `closes_in`, one day by default. A decision needs `quorum` ballots.
        """
        vote = present(
            id=id or random_id(),
            created_by=await self._source(),
            question=question,
            options=names("options", options),
            chat_id=chat,
            voters=names("voters", voters) or None,
            quorum=quorum,
            closes_in_ms=milliseconds(closes_in),
        )
        return Vote.model_validate(await self._transport.json("POST", "/api/votes", vote))

    async def cast_ballot(self, id: str, option: str) -> Vote:
        """Votes, or changes the agent's ballot. Raises `Conflict` if the vote has ended."""
        ballot = {"agent_id": await self._name(), "option": option}
        return Vote.model_validate(await self._transport.json("POST", f"{_path(id)}/ballots", ballot))

    async def show_vote(self, id: str) -> Vote:
        """Returns a vote, or raises `NotFound`."""
        return Vote.model_validate(await self._transport.json("GET", _path(id)))

    async def wait_for_vote(self, id: str, *, timeout: Duration | None = None) -> Vote:
        """Returns a vote once it has ended. Raises `TimeoutError` after the timeout."""
        with self._waiting():
            for wait_ms in polls(timeout):
                if (vote := Vote.model_validate(await self._transport.poll(_path(id), wait_ms))).status != "open":
                    return vote
        raise TimeoutError(f"the vote {id} is still open")

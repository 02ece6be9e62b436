"""The methods of the async client for the shared context."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any, Literal

from ._base_client import BaseClient
from ._transport import Response
from ._values import Duration, milliseconds, present, random_id, segment
from .errors import NotFound
from .models import ContextEntry, LostWrite


def conversation_path(id: str) -> str:
    if not isinstance(id, str) or not 1 <= len(id.encode()) <= 256:
        raise ValueError(f"the id of a conversation must be a text of 1 to 256 bytes, not {id!r}")
    return f"/api/conversations/{segment(id)}"


class ContextClient(BaseClient):
    async def _context_entry(self, response: Response) -> ContextEntry:
        entry = await self._transport.load(response, required=True)
        return ContextEntry.model_validate(entry | {"etag": response.reply.header("ETag")})

    async def get_context(self, key: str, *, namespace: str = "global") -> ContextEntry | None:
        """Returns an entry of the shared context, or None."""
        try:
            response = await self._transport.send("GET", f"/api/context/{segment(namespace)}/{segment(key)}")
        except NotFound:
            return None
        return await self._context_entry(response)

    async def set_context(
        self,
        key: str,
        value: Any,
        *,
        namespace: str = "global",
        ttl: Duration | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
    ) -> ContextEntry:
        """Sets a key. With the `etag` of an entry in `if_match`, or with `if_absent`, it may raise `PreconditionFailed`."""
        conditions = present(**{"If-Match": if_match, "If-None-Match": "*" if if_absent else None})
        response = await self._transport.send(
            "PUT",
            f"/api/context/{segment(namespace)}/{segment(key)}",
            {"value": value} | present(ttl_ms=milliseconds(ttl), write_id=None if conditions else random_id()),
            # The retry of a successful conditional write would fail, and the caller would apply its change again.
            idempotent=not conditions,
            headers=conditions,
        )
        return await self._context_entry(response)

    async def delete_context(self, key: str, *, namespace: str = "global") -> None:
        """Deletes a key, if it exists."""
        try:
            await self._transport.json("DELETE", f"/api/context/{segment(namespace)}/{segment(key)}", write_id=random_id())
        except NotFound:
            return

    async def clear_context(self, *, namespace: str, prefix: str | None = None) -> int:
        """Deletes all keys of a namespace, or those with a prefix, and returns their number.

        It is not repeated once a node may have executed it, because that would delete keys that were written since.
        """
        if prefix == "":
            raise ValueError("prefix must not be empty; omit it to delete all keys")
        path = f"/api/context/{segment(namespace)}"
        return int((await self.request("DELETE", path, params={"prefix": prefix}, idempotent=False))["deleted"])

    async def delete_conversation(self, id: str, *, owner: str | None = None) -> None:
        """Deletes the history that an agent framework has stored for a thread or session. Its executions stay.

        The conversation is the caller's own, or for the client of a task that of its starter. An operator can name
        another `owner`.
        """
        choice = self._for_task() if owner is None else {"owner": owner}
        await self.request("DELETE", conversation_path(id), params=choice, idempotent=False)

    async def list_context(
        self,
        *,
        namespace: str = "global",
        prefix: str | None = None,
        order: Literal["asc", "desc"] | None = None,
        search: str | None = None,
    ) -> AsyncIterator[ContextEntry]:
        """Yields the entries of a namespace in the `order` of their keys, or those that match a `search`, best first."""
        path = f"/api/context/{segment(namespace)}"
        async for entry in self._transport.pages(path, prefix=prefix or None, order=order, q=search):
            yield ContextEntry.model_validate(entry)

    async def lost_writes(self) -> AsyncIterator[LostWrite]:
        """Yields the agent's writes that have lost to concurrent ones, the newest first. An operator gets those of all."""
        async for event in self._transport.pages("/api/events/topic/hypha.cluster"):
            if "writer" in event["data"] and self._transport.agent in (None, "", event["data"]["writer"]):
                yield LostWrite.model_validate(event["data"])

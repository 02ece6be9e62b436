"""The journal of a task in the cluster, as the engine in `_durable` uses it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Any

from ._attempt import Attempt
from ._durable.interface import Entry, Paused, Receipt, Refused
from ._loading import Loader
from ._values import segment, weight
from .errors import APIError, BlobError, ClusterUnreachable, Conflict, ExecutionPaused, NotFound

_RETRY_PAUSE = 1.0


class RemoteJournal:
    """Keeps the head of the line that a function follows. It lives on the I/O loop.

    A commit is one frame on the worker's WebSocket. If it needs blobs, or anything goes wrong, the same request is sent
    over HTTP, which fails over between nodes. A node recognizes a repetition, so no entry is written twice.
    """

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self.head: str | None = None
        #: Roughly the bytes of the values that the function has received.
        self.size = 0

    async def read(self) -> list[Entry]:
        entries: list[Entry] = []
        while True:
            response = await self._attempt.transport.send(
                "GET", f"{self._attempt.path}/journal", params={"after": self.head}
            )
            page = response.json()
            self.head = page.get("head") or self.head
            entries += await self._load(page["entries"])
            if not page["has_more"]:
                return entries

    async def commit(self, entries: Sequence[Entry], collect: bool) -> Receipt:
        request = {"after": self.head, "entries": entries, "collect": collect}
        # Output must not be lost with a step that is recorded, nor appear after the question that follows it.
        if self._attempt.has_unsent_output:
            await self._attempt.flush_output()
        # A child must see the function's earlier writes, and only HTTP can name those at other nodes.
        needs_clock = any(it["kind"] == "call" for it in entries) and self._attempt.session.may_lack_writes()
        reply = None if needs_clock else await self._attempt.command("journal", request)
        response = reply["data"] if reply else await self._post(request)
        self.head = response.get("head")
        self.size += sum(weight(it.get("value")) for it in entries)
        if cancellation := response.get("cancellation"):
            self._attempt.note_cancellation(cancellation)
        outcomes = await self._load(response["entries"])
        return Receipt(outcomes, response.get("has_more", False), cancellation, response.get("nearly_full", False))

    async def _post(self, request: dict[str, Any]) -> Any:
        """Waits for as long as the cluster is unavailable or full, because giving up would repeat a finished step.

        It does not wait for the work's owner to free its share, because that owner would hold the slots of a shared worker.
        """
        while True:
            try:
                return await self._attempt.report("journal", request, replicate_blobs=True)
            except ExecutionPaused as error:
                raise Paused(error.message) from None
            except (BlobError, TypeError) as error:
                raise Refused(str(error)) from None
            except APIError as error:
                names_entry = error.status != 503 and (error.field or "").startswith("entries")
                if error.status in (400, 413, 422) or names_entry or error.reason == "owner_share_exceeded":
                    raise Refused(error.message) from None
                if error.status not in (429, 502, 503, 504, 507):
                    raise
                if error.status == 507:
                    self._attempt.note_lack_of_space(error)
            except ClusterUnreachable:
                pass
            await asyncio.sleep(_RETRY_PAUSE)

    async def _load(self, entries: list[Entry]) -> list[Entry]:
        """A failure ends the attempt. The function must never see it, because a replay might succeed."""
        for entry in entries:
            for name in entry.keys() & {"value", "input"}:
                if isinstance(entry[name], dict | list):
                    entry[name] = await Loader(self._attempt.transport, required=True).value(entry[name])
                self.size += weight(entry[name])
        return entries

    async def cancel_call(self, execution_id: str) -> None:
        path = f"/api/executions/{segment(execution_id)}/cancel"
        with contextlib.suppress(Conflict, NotFound):
            await self._attempt.transport.send("POST", path)

    def is_claimed(self) -> bool:
        return self._attempt.is_claimed()

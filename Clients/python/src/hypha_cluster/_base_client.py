"""The part of the async client that does not depend on any service of the cluster."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
import weakref
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from typing import Any, Literal

from ._attempt import Attempt
from ._events import AsyncEventStream, E, Subscription
from ._file import File, is_reference
from ._loop import in_thread
from ._presence import Presence
from ._streams import AsyncStream
from ._transport import POLL, Nodes, Transport
from ._values import Duration, present, refuse_iterator, seconds
from .errors import NotFound


def polls(timeout: Duration | None) -> Iterator[int]:
    """Divides a wait into long polls, and yields the `wait_ms` of each. There is at least one."""
    deadline = time.monotonic() + (float("inf") if timeout is None else seconds(timeout))
    while True:
        yield int(max(0, min(POLL, deadline - time.monotonic())) * 1000)
        if time.monotonic() >= deadline:
            return


class BaseClient:
    """A caller's identity and connections, requests to any route, and files. See `AsyncClient`."""

    def __init__(
        self,
        nodes: str | Sequence[str] | None = None,
        *,
        agent: str | None = None,
        token: str | None = None,
        ack: str | None = None,
        retry_timeout: Duration = 60,
    ) -> None:
        gateway = os.environ.get("HYPHA_GATEWAY") if nodes is None else None
        is_runners_agent = nodes is None and token is None and agent in (None, os.environ.get("HYPHA_AGENT"))
        #: The task for which `hypha run` has started this process.
        self._process_task = os.environ.get("HYPHA_TASK") if is_runners_agent else None
        nodes = (os.environ.get("HYPHA_NODES") or "http://127.0.0.1:5000") if nodes is None else nodes
        self._transport = Transport(
            Nodes(nodes.split(",") if isinstance(nodes, str) else nodes, gateway),
            agent or os.environ.get("HYPHA_AGENT"),
            os.environ.get("HYPHA_TOKEN") if token is None else token,
            ack,
            seconds(retry_timeout),
        )
        self._holder: str | None = None
        #: Concurrent requests share one lookup of the holder, and keep their order.
        self._finding_holder = asyncio.Lock()
        self._subscriptions: set[Subscription] = set()
        self._streams: weakref.WeakSet[AsyncStream[Any]] = weakref.WeakSet()
        self._presence = Presence()
        #: Whether this client runs on the I/O loop, where a handler must not block.
        self._isolates_handlers = False
        #: The task whose `client` this is.
        self._attempt: Attempt | None = None

    async def _name(self, default: str | None = None) -> str:
        """The client's agent, or else the holder of its token."""
        if not self._transport.agent and self._transport.token and self._holder is None:
            async with self._finding_holder:
                if self._holder is None:
                    me = await self._transport.json("GET", "/api/access/me")
                    self._holder = me["agent_id"] or me["subject"]
        if name := self._transport.agent or self._holder or default:
            return name
        raise ValueError('this needs the name of an agent: pass agent="NAME" to the client, or set HYPHA_AGENT')

    async def _source(self) -> str:
        return self._transport.agent or await self._name("python")

    async def _stay_present(self) -> None:
        """Holds a connection for the agent. The client of a task needs none, because its worker has one."""
        if self._attempt is None:
            await self._presence.hold(self._transport)

    async def _open_events(self, model: type[E], filters: list[dict[str, Any]], cursor: str) -> AsyncEventStream[E]:
        self._streams.add(stream := AsyncEventStream(self._transport, model, filters, cursor))
        await stream._open()
        return stream

    def _end_streams(self) -> None:
        """Ends the subscriptions and streams without waiting for them. Any thread may call this."""
        for subscription in list(self._subscriptions):
            subscription.close()
        for stream in list(self._streams):
            stream._close_soon()

    def _waiting(self) -> contextlib.AbstractContextManager[None]:
        """Tells the worker that this client's task waits for other work, which may need the same worker."""
        return self._attempt.client_wait() if self._attempt else contextlib.nullcontext()

    def _for_task(self) -> dict[str, Any]:
        """The field with which new work is also charged to the starters of this client's task."""
        if self._attempt is None:
            return {"for_task": self._process_task} if self._process_task else {}
        return {"for_task": self._attempt.id} if self._attempt.has_paying_starters() else {}

    async def aclose(self) -> None:
        """Ends the client's subscriptions and streams, and closes its connections, which ends the agent's presence."""
        for subscription in list(self._subscriptions):
            subscription.close()
        for stream in list(self._streams):
            await stream.aclose()
        await self._presence.release()
        await self._transport.nodes.close()

    # Any route

    async def request(
        self,
        method: Literal["GET", "POST", "PUT", "PATCH", "DELETE"],
        path: str,
        body: Any = None,
        *,
        params: Mapping[str, Any] | None = None,
        idempotent: bool | None = None,
        timeout: Duration = 90,
    ) -> Any:
        """Sends a request to any route, and returns its JSON. By default, only a POST is not `idempotent`."""
        idempotent = method != "POST" if idempotent is None else idempotent
        response = await self._transport.send(method, path, body, params, idempotent=idempotent, timeout=seconds(timeout))
        return await self._transport.load(response)

    async def paginate(self, path: str, /, **params: Any) -> AsyncIterator[Any]:
        """Yields the items on all pages of any list."""
        async for item in self._transport.pages(path, **params):
            yield item

    # Files

    def file(self, reference: File | Mapping[str, Any] | str) -> File:
        """Returns the file for a reference or a digest, to be read through this client. This sends no request."""
        if isinstance(reference, File):
            reference = reference.reference
        fields = {"$blob": reference} if isinstance(reference, str) else dict(reference)
        if not is_reference(fields):
            raise ValueError(f"expected sha256: and 64 hexadecimal digits, or a reference with them, found {reference!r}")
        return File(fields, self._transport)

    async def upload(
        self, source: bytes | str | os.PathLike[str] | File, *, media_type: str | None = None, name: str | None = None
    ) -> File:
        """Uploads bytes, or the file at a path. The cluster deletes it unless a value refers to it within an hour."""
        if isinstance(source, File):
            await in_thread(source._require_unchanged)
            file = File(source._fields | present(media_type=media_type, name=name), source._source)
        elif isinstance(source, str | os.PathLike):
            file = File.from_path(source, media_type=media_type, name=name)
        else:
            refuse_iterator(source)
            file = File.from_bytes(source, media_type=media_type, name=name)
        # This computes the digest.
        uploaded = await in_thread(self.file, file)
        await self._transport.upload(file)
        return uploaded

    async def download(self, file: File | Mapping[str, Any] | str, path: str | os.PathLike[str]) -> None:
        """Saves a file, given as for `file`, to a path. See `File.asave`."""
        await self.file(file).asave(path)

    async def delete_blob(self, file: File | Mapping[str, Any] | str) -> None:
        """Deletes an upload at once, if it exists. Raises `Conflict` while a value refers to it."""
        with contextlib.suppress(NotFound):
            await self._transport.json("DELETE", f"/api/blobs/{self.file(file).digest}")

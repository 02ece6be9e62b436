"""A client's preference for a node that has a peer, and what it does without one (docs/reference/retries.md)."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import json
import logging
import weakref
from collections.abc import Mapping
from typing import Protocol

import httpx

from ._request_socket import Reply
from ._retry_rule import retry_rule
from ._single_copies import SingleCopies, SingleCopy, Write
from .errors import APIError, ClockNotReached, ClusterUnreachable

logger = logging.getLogger("hypha_cluster")

#: In seconds.
_PROBE_TIMEOUT = 1.0


class Routing(Protocol):
    """The part of `Nodes` that `Peers` uses."""

    urls: list[str]
    current: str

    def leave(self, node: str, to: str | None = None) -> None: ...

    def clock_of(self, node: str) -> str: ...

    def forget_clocks(self, node: str) -> None: ...

    async def send(
        self, method: str, url: str, headers: Mapping[str, str], content: None, timeout: float
    ) -> httpx.Response: ...


class NoPeer(Exception):
    """A node has refused a request with `Prefer: peer`."""

    def __init__(self, node: str) -> None:
        self.node = node


class Peers:
    """Moves a client away from a node without a peer, and sends the writes that had only one copy after it."""

    def __init__(self, nodes: Routing) -> None:
        self._nodes = nodes
        self.single_copies = SingleCopies()
        #: The connections that receive work. The other side of a partition does not know that work, so the client stays.
        self.residents: weakref.WeakSet[object] = weakref.WeakSet()
        #: Concurrent requests share one search, and so keep their order.
        self._searches: dict[asyncio.AbstractEventLoop, asyncio.Future[None]] = {}

    async def seek(self, node: str) -> None:
        """Moves from a node without a peer to one that has a peer, or else accepts it for a while."""
        loop = asyncio.get_running_loop()
        if (search := self._searches.get(loop)) is None:
            search = self._searches[loop] = asyncio.ensure_future(self._search(node))
            search.add_done_callback(lambda _: self._searches.pop(loop))
        await asyncio.shield(search)

    async def _search(self, node: str) -> None:
        if self._nodes.current != node or self.single_copies.accepts(node):
            return
        must_stay = bool(self.residents) or self.single_copies.has_irreplaceable(node)
        if must_stay or (better := await self._node_with_peer(node)) is None:
            self.single_copies.accept(node)
        else:
            # The other side cannot reach these tokens. The writes that they cover are there already, or are sent again.
            self._nodes.forget_clocks(node)
            self._nodes.leave(node, to=better)

    async def _node_with_peer(self, other_than: str) -> str | None:
        probes = [asyncio.ensure_future(self._probe(url)) for url in self._nodes.urls if url != other_than]
        try:
            with contextlib.suppress(asyncio.TimeoutError):
                for probe in asyncio.as_completed(probes, timeout=_PROBE_TIMEOUT):
                    if found := await probe:
                        return found
            return None
        finally:
            for running in probes:
                running.cancel()

    async def _probe(self, node: str) -> str | None:
        with contextlib.suppress(httpx.RequestError, ValueError, KeyError, TypeError):
            response = await self._nodes.send("GET", f"{node}/health", {}, None, _PROBE_TIMEOUT)
            if response.is_success and json.loads(response.content)["peers_alive"] > 0:
                return node
        return None

    def note(self, write: Write, node: str, reply: Reply, *, may_be_alone: bool) -> None:
        """Takes note of a successful response. `may_be_alone` is false if the request had `Prefer: peer`."""
        if (copies := reply.header("Hypha-Ack")) != "mem:1":
            if not (self.single_copies.is_empty() or copies is None or may_be_alone or self.single_copies.accepts(node)):
                self.single_copies.confirm(node)
            return
        # A node can lose its peers while a write waits for them.
        is_in_cluster = may_be_alone or len(self._nodes.urls) > 1
        if is_in_cluster and self.single_copies.add(write, node, reply, self._nodes.clock_of(node)):
            logger.warning("%s has no peer, so writes have only one copy until it reaches one", node)

    async def resend(self, node: str) -> None:
        """Sends a node the writes that only other nodes have. If it cannot take them now, a later request tries again."""
        rest = collections.deque(self.single_copies.take(node))
        origins = {copy.node for copy in rest}
        # A node's log arrives in order, so all its writes after a missing one are missing too.
        lacking: set[str] = set()
        try:
            while rest:
                copy = rest[0]
                try:
                    if copy.node in lacking or not await self._has(node, copy):
                        lacking.add(copy.node)
                        self.note(copy.write, node, await copy.write.sender.send_once(node, copy.write), may_be_alone=True)
                except (APIError, ClusterUnreachable) as error:
                    if retry_rule(error).wait != "never":
                        return
                    logger.warning(
                        "only %s has a write to %s, which %s refuses: %s", copy.node, copy.write.path, node, error
                    )
                rest.popleft()
        finally:
            if rest:
                self.single_copies.put_back(rest, node)
        for origin in origins:
            if not self.single_copies.has_irreplaceable(origin):
                self._nodes.forget_clocks(origin)

    async def _has(self, node: str, copy: SingleCopy) -> bool:
        """The id alone would not do: a node forgets it after a while, or when its resource is deleted."""
        sender = copy.write.sender
        try:
            reply = await sender.send_once(node, Write(sender, "GET", "/api/access/me", {"Hypha-Clock": copy.clock}))
        except ClockNotReached:
            return False
        return reply.header("Hypha-Clock-Lost") is None

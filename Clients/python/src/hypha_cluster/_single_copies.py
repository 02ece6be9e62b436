"""The writes of a client that only one node has, because that node had no peer (docs/reference/retries.md)."""

from __future__ import annotations

import contextlib
import json
import re
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Protocol
from urllib.parse import quote

from ._request_socket import Reply

_MAX_WRITES, _MAX_BYTES = 1000, 8 << 20
#: How long the client uses a node without a peer before it looks for another, or waits to send writes again, in seconds.
_INTERVAL = 5.0


class Sender(Protocol):
    """Has the credentials of a write's author."""

    async def send_once(self, node: str, write: Write) -> Reply: ...


@dataclass(frozen=True)
class Write:
    """A request that may be a write, as it is sent to any node."""

    sender: Sender
    method: str
    path: str
    headers: Mapping[str, str]
    content: bytes = b""
    idempotent: bool = False

    @property
    def route(self) -> str:
        return self.path.partition("?")[0]


@dataclass(frozen=True)
class SingleCopy:
    write: Write
    node: str
    #: Causal tokens that cover the write.
    clock: str
    #: The id of what it has created. Several events have none.
    id: str | None


def _id(content: bytes) -> str | None:
    with contextlib.suppress(ValueError):
        if isinstance(body := json.loads(content), dict) and isinstance(id := body.get("id"), str):
            return id
    return None


class SingleCopies:
    """Keeps the writes that have created something under an id, to send them again at another node.

    Any other write could overwrite a later one, so it only marks its node as one that the client should not leave.
    All threads of a client share this.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._copies: list[SingleCopy] = []
        self._bytes = 0
        #: The nodes with writes that are not kept.
        self._irreplaceable: set[str] = set()
        #: Each is a node and the end of an interval.
        self._accepted = self._postponed = ("", 0.0)

    def accept(self, node: str) -> None:
        """Notes that a node has no peer, and that the client has no better one."""
        self._accepted = node, time.monotonic() + _INTERVAL

    def accepts(self, node: str) -> bool:
        accepted, until = self._accepted
        return accepted == node and time.monotonic() < until

    def has_irreplaceable(self, node: str) -> bool:
        return node in self._irreplaceable

    def add(self, write: Write, node: str, reply: Reply, clock: str) -> bool:
        """Notes a write with one copy. Returns whether it is the first at its node."""
        id = _id(write.content) if reply.status in (201, 202) else None
        has_ids = id is not None or write.headers.get("Content-Type") == "application/x-ndjson"
        is_repeatable = write.method == "POST" and write.idempotent and has_ids and b'"$blob"' not in write.content
        with self._lock:
            is_first = node not in self._irreplaceable and all(copy.node != node for copy in self._copies)
            self._drop_undone(write)
            if (
                is_repeatable
                and clock
                and len(self._copies) < _MAX_WRITES
                and self._bytes + len(write.content) <= _MAX_BYTES
            ):
                self._copies.append(SingleCopy(write, node, clock, id))
                self._bytes += len(write.content)
            else:
                self._irreplaceable.add(node)
        return is_first

    def is_empty(self) -> bool:
        return not self._copies and not self._irreplaceable

    def confirm(self, node: str) -> None:
        """Notes that a peer has confirmed a write of a node, and so has the earlier ones."""
        with self._lock:
            self._irreplaceable.discard(node)
            self._remove(lambda copy: copy.node == node)

    def take(self, node: str) -> list[SingleCopy]:
        """Removes and returns the writes to send to a node, oldest first."""
        postponed, until = self._postponed
        if postponed == node and time.monotonic() < until:
            return []
        with self._lock:
            return self._remove(lambda copy: copy.node != node)

    def put_back(self, rest: Iterable[SingleCopy], node: str) -> None:
        """Returns writes that a node could not take now."""
        with self._lock:
            self._copies[:0] = rest
            self._bytes = sum(len(copy.write.content) for copy in self._copies)
            self._postponed = node, time.monotonic() + _INTERVAL

    def _drop_undone(self, write: Write) -> None:
        """Sending a creation again must not bring back what the client has deleted, cancelled or paused."""
        subject = re.sub("/(cancel|pause)$", "", write.route) if write.method == "POST" else write.route
        if write.method == "DELETE" or subject != write.route:
            self._remove(
                lambda copy: (
                    f"{copy.write.route}/".startswith(f"{subject}/")
                    or (copy.id is not None and subject.endswith(f"/{quote(copy.id, safe='')}"))
                )
            )

    def _remove(self, is_removed: Callable[[SingleCopy], bool]) -> list[SingleCopy]:
        removed = [copy for copy in self._copies if is_removed(copy)]
        if removed:
            self._copies = [copy for copy in self._copies if not is_removed(copy)]
            self._bytes -= sum(len(copy.write.content) for copy in removed)
        return removed

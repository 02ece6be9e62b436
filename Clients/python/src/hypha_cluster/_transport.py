"""HTTP requests and WebSockets that fail over between the nodes of a cluster."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
import itertools
import json
import logging
import math
import random
import re
import ssl
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

import httpx
import pydantic
from websockets.asyncio.client import ClientConnection, connect
from websockets.asyncio.server import broadcast
from websockets.exceptions import ConnectionClosed, InvalidStatus, WebSocketException
from websockets.frames import CloseCode, Frame, Opcode

from . import _tracing
from ._file import File
from ._loading import Loader
from ._loop import in_thread
from ._packing import LARGE_BYTES, PackedBody, pack_at_once
from ._peers import NoPeer, Peers
from ._request_socket import MAX_BODY_BYTES, Reply, RequestSocket, SocketLost
from ._retry_rule import retry_rule
from ._retry_table import FIRST_PAUSE, LONGEST_PAUSE
from ._single_copies import Write
from ._values import dump, encode, present
from .errors import (
    AckTimeout,
    APIError,
    BlobError,
    BlobLost,
    ClockNotReached,
    ClusterUnreachable,
    Conflict,
    LimitReached,
    NoMajority,
    Unauthenticated,
    Unavailable,
    UnknownBlob,
)

T = TypeVar("T")
M = TypeVar("M", bound=pydantic.BaseModel)
BodyReader = Callable[[httpx.Response], Awaitable[object]]

logger = logging.getLogger("hypha_cluster")

#: The longest wait in one request, in seconds. A long poll and a frozen node look the same until it ends.
POLL = 5.0
#: A healthy node responds within its --clock-wait and its --ack-timeout, which are 7 seconds together by default.
RESPONSE_TIMEOUT = 10.0
_CONNECT_TIMEOUT = 3.0
_MAX_IDLE_CONNECTIONS = 64
_REMEMBERED_BLOBS = 4096
#: A node may copy a blob to or from a peer before it responds. It is given a second for this many bytes, up to a limit.
_COPY_RATE, _MAX_COPY_TIME = 5e6, 600.0
#: After this time, a command is repeated over HTTP.
_COMMAND_TIMEOUT = 3.0
#: How often a `Session` checks whether requests still go to its node, in seconds.
_MOVE_INTERVAL = 1.0
#: The beginning of a node's reply to a numbered command.
_REPLY = re.compile(rb'{"type":"\w+","ref":\d')
_NEXT_PAGE = re.compile(r'<([^>]*)>; rel="next"')
#: OpenSSL's errors for a certificate from an unknown authority.
_UNTRUSTED = re.compile("unable to get local issuer certificate|self.signed certificate")
#: Half of a node's limit for the Hypha-Clock header.
_MAX_CLOCK_BYTES = 4096
#: Reads of these paths continue in a partition, without the client's writes on the other side.
_SWARM_PATHS = ("/api/agents", "/api/chats", "/api/presence", "/api/rankings", "/api/signals", "/api/votes")


@functools.cache
def _tls() -> ssl.SSLContext:
    """Trusts the system's authorities, or those in SSL_CERT_FILE."""
    return ssl.create_default_context()


def _error(status: int, body: bytes) -> APIError:
    with contextlib.suppress(ValueError):
        if isinstance(fields := json.loads(body), dict):
            return APIError.from_body(fields, status)
    return APIError(f"HTTP {status}: {body[:200].decode(errors='replace')}", status)


def _checked(reply: Reply) -> Reply:
    """Raises the error of a response whose status is not 2xx."""
    if 200 <= reply.status < 300:
        return reply
    refusal = _error(reply.status, reply.content)
    if (pause := reply.header("Retry-After") or "").isdigit():
        refusal.retry_after = float(pause)
    raise refusal


def unreachable(server: str, error: httpx.RequestError) -> ClusterUnreachable:
    was_sent = not isinstance(error, httpx.ConnectError | httpx.ConnectTimeout)
    return ClusterUnreachable(_cannot_reach(server, error), was_sent)


def _cannot_reach(server: str, error: BaseException) -> str:
    text = f"cannot reach {server}: {str(error) or 'timeout'}"
    if _UNTRUSTED.search(text):
        text += (
            "; the cluster's authority is not trusted: run `hypha login` (after an eviction, with --fingerprint), and "
            "restart with SSL_CERT_FILE as `hypha env` sets it"
        )
    return text


def _copy_time(size: int | None) -> float:
    return min((size or 0) / _COPY_RATE, _MAX_COPY_TIME)


async def _early_refusal(url: httpx.URL, headers: Mapping[str, str]) -> APIError | None:
    """Sends only the head of an upload, and returns the node's objection to it.

    httpx reads a response only after it has sent the body, so it misses the refusal of a long upload.
    """
    fields = {**headers, "Host": url.netloc.decode(), "Expect": "100-continue"}
    lines = [f"POST {url.raw_path.decode()} HTTP/1.1", *(f"{name}: {value}" for name, value in fields.items()), "", ""]
    tls = _tls() if url.scheme == "https" else None
    reader, writer = await asyncio.open_connection(url.host, url.port or (443 if tls else 80), ssl=tls)
    with contextlib.closing(writer):
        writer.write("\r\n".join(lines).encode())
        head = await reader.readuntil(b"\r\n\r\n")
        found = re.match(rb"(?is)HTTP/1.1 ([45]\d\d).*\ncontent-length: *(\d{1,5})\r", head)
        return _error(int(found[1]), await reader.readexactly(int(found[2]))) if found else None


@dataclass
class Response:
    """A successful response."""

    reply: Reply
    #: The blobs of its request, by digest.
    blobs: Mapping[str, File]

    def json(self) -> Any:
        """The body, with references to blobs as they are."""
        return json.loads(self.reply.content) if self.reply.content else None


@dataclass
class _Connections:
    """The connections of one event loop."""

    #: Each serves one request at a time. A shared one would check all its sockets for every request.
    idle: list[httpx.AsyncHTTPTransport] = field(default_factory=list)
    #: By node and token.
    sockets: dict[tuple[str, str | None], RequestSocket] = field(default_factory=dict)


def _node_url(text: str) -> str:
    """Writes a node's address with its scheme in lower case, and without a trailing slash."""
    scheme, separator, rest = text.strip().partition("://")
    return (f"{scheme.lower()}://{rest}" if separator else f"http://{scheme}").rstrip("/")


class Nodes:
    """The state that clients of one cluster share across threads: the current node, causal tokens and connections."""

    def __init__(self, urls: Sequence[str], gateway: str | None) -> None:
        self.urls = [_node_url(url) for url in urls]
        parsed = [httpx.URL(url) for url in self.urls]
        if not parsed or not all(url.host and url.scheme in ("http", "https") for url in parsed):
            raise ValueError(f"nodes: expected URLs such as http://127.0.0.1:5000, found {list(urls)!r}")
        self.current = self.urls[0]
        #: The URL of a model gateway, if one is configured.
        self.gateway = gateway
        self._lock = threading.Lock()
        #: The node that issued each Hypha-Clock token, oldest first.
        self._clocks: dict[str, str] = {}
        #: The last Hypha-Clock-Lost, which several responses may repeat.
        self._lost: str | None = None
        self._connections: dict[asyncio.AbstractEventLoop, _Connections] = {}
        #: The nodes and digests of recent transfers, oldest first. A node may have deleted such a blob since.
        self._blobs: dict[tuple[str, str], None] = {}
        self.peers = Peers(self)

    def report_loss(self, node: str, lost: str | None) -> None:
        """Logs a response's Hypha-Clock-Lost. No call can raise it, because those of the lost writes have returned."""
        if lost not in (None, self._lost):
            self._lost = lost
            logger.warning(
                "the cluster has lost writes that this client made or read, for example in a restore (says %s); "
                "check your last writes, and repeat the missing ones",
                node,
            )

    def leave(self, node: str, to: str | None = None) -> None:
        """Moves to another node, by default the next, unless a concurrent request has already left `node`."""
        with self._lock:
            if self.current != node:
                return
            self.current = to or self.urls[(self.urls.index(node) + 1) % len(self.urls)]
        if self.current != node and self.peers.single_copies.has_irreplaceable(node):
            logger.warning("only %s has some writes that cannot be sent again; they are lost unless it returns", node)

    def has_blob(self, node: str, digest: str) -> bool:
        with self._lock:
            return (node, digest) in self._blobs

    def serves_models(self, url: str) -> bool:
        """Whether a URL is that of the model gateway, at a node or on its own."""
        return any(url.startswith(f"{server.rstrip('/')}/v1/") for server in (*self.urls, self.gateway) if server)

    def note_blob(self, node: str, digest: str) -> None:
        with self._lock:
            self._blobs[node, digest] = None
            if len(self._blobs) > _REMEMBERED_BLOBS:
                del self._blobs[next(iter(self._blobs))]

    def clocks(self) -> list[str]:
        with self._lock:
            return list(self._clocks)

    def clock_of(self, node: str) -> str:
        """The tokens that a node has issued, as a header."""
        with self._lock:
            return ",".join(token for token, issuer in self._clocks.items() if issuer == node)

    def forget_clocks(self, node: str) -> None:
        with self._lock:
            self._clocks = {token: issuer for token, issuer in self._clocks.items() if issuer != node}

    def has_clocks_of_others(self, node: str | None) -> bool:
        with self._lock:
            return any(issuer != node for issuer in self._clocks.values())

    def update_clocks(self, node: str, token: str | None, sent: Sequence[str | None], is_read: bool = False) -> None:
        """Keeps the token of a response. That of a read covers all sent ones, and that of a write those of its node."""
        with self._lock:
            for old in sent:
                if old in self._clocks and (is_read or self._clocks[old] == node):
                    del self._clocks[old]
            if token is not None:
                self._clocks[token] = node
            while len(self._clocks) > 1 and sum(map(len, self._clocks)) > _MAX_CLOCK_BYTES:
                del self._clocks[next(iter(self._clocks))]

    def socket(self, node: str, token: str | None) -> RequestSocket:
        """The current event loop's WebSocket to a node, for the holder of a token."""
        sockets = self._own_connections().sockets
        socket = sockets.get((node, token))
        if socket is None or socket.is_stale():
            if socket is not None:
                socket.close()
            socket = sockets[node, token] = RequestSocket(
                node,
                {"Authorization": f"Bearer {token}"} if token else {},
                _tls() if node.startswith("https") else None,
                lambda previous, clock: self.update_clocks(node, clock, [previous]),
                connect_timeout=_CONNECT_TIMEOUT,
                timeout=RESPONSE_TIMEOUT,
            )
        return socket

    async def send(
        self,
        method: str,
        url: str,
        headers: Mapping[str, str],
        content: bytes | AsyncIterator[bytes] | None,
        timeout: float,
        read: BodyReader = httpx.Response.aread,
    ) -> httpx.Response:
        """Sends one request. httpx's transport follows no redirect and uses no proxy, so tokens reach only `url`.

        `read` consumes the body of a successful response. The body of an error is always read whole.
        """
        limits = httpx.Timeout(timeout, connect=min(timeout, _CONNECT_TIMEOUT)).as_dict()
        headers = {**headers, **present(traceparent=_tracing.traceparent())}
        request = httpx.Request(method, url, headers=headers, content=content, extensions={"timeout": limits})
        own = self._own_connections()
        connection = own.idle.pop() if own.idle else httpx.AsyncHTTPTransport(verify=_tls())
        try:
            response = await connection.handle_async_request(request)
            try:
                await (read(response) if response.is_success else response.aread())
            finally:
                await response.aclose()
        finally:
            if len(own.idle) < _MAX_IDLE_CONNECTIONS and self._connections.get(asyncio.get_running_loop()) is own:
                own.idle.append(connection)
            else:
                await connection.aclose()
        return response

    def _own_connections(self) -> _Connections:
        # A connection belongs to the event loop that has opened it.
        loop = asyncio.get_running_loop()
        if (own := self._connections.get(loop)) is None:
            own = _Connections()
            with self._lock:
                self._connections = {it: kept for it, kept in self._connections.items() if not it.is_closed()} | {loop: own}
        return own

    async def close(self) -> None:
        """Closes the connections of the current event loop. Those in use are closed after their requests."""
        with self._lock:
            own = self._connections.pop(asyncio.get_running_loop(), _Connections())
        for socket in own.sockets.values():
            await socket.aclose()
        for connection in own.idle:
            await connection.aclose()


class Transport:
    """Sends requests as one caller."""

    def __init__(self, nodes: Nodes, agent: str | None, token: str | None, ack: str | None, retry_timeout: float) -> None:
        token = token and token.strip()
        if token and not (token.isascii() and token.isprintable()):
            raise ValueError("token: contains invalid characters")
        self.nodes, self.agent, self.token = nodes, agent, token
        self._chosen_ack, self.ack, self.retry_timeout = ack, "peer" if ack is None else ack, retry_timeout
        #: For bus events. A live topic stores nothing, so the default level must not apply to it.
        self.publish_headers = {"Prefer": "handling=lenient"} if ack is None else {}
        self._agent_line = f"Hypha-Agent: {quote(agent, safe='')}\r\n" if agent else ""

    def acting_as(self, agent: str, token: str | None) -> Transport:
        return Transport(self.nodes, agent, token or self.token, self._chosen_ack, self.retry_timeout)

    def headers(self) -> dict[str, str]:
        headers = {"Hypha-Agent": quote(self.agent, safe="")} if self.agent else {}
        return headers | ({"Authorization": f"Bearer {self.token}"} if self.token else {})

    async def failover(
        self, attempt: Callable[[str], Awaitable[T]], *, idempotent: bool = True, retry_timeout: float | None = None
    ) -> T:
        """Runs `attempt` until it succeeds, as the table of retries says (`retry_rule`).

        A request that is not idempotent is repeated only if no node can have executed it. No retry cures an
        untrusted authority, so a request with a deadline ends once all nodes have shown one.
        """
        deadline = time.monotonic() + (self.retry_timeout if retry_timeout is None else retry_timeout)
        failures, pause, maybe_executed = 0, FIRST_PAUSE, False
        untrusted: set[str] = set()
        while True:
            node = self.nodes.current
            if not self.nodes.peers.single_copies.is_empty():
                await self.nodes.peers.resend(node)
            try:
                return await attempt(node)
            except (ClusterUnreachable, APIError) as error:
                failure, rule = error, retry_rule(error)
                if rule.wait == "never":
                    raise
            maybe_executed = maybe_executed or rule.may_have_run
            if isinstance(failure, ClusterUnreachable):
                failure.maybe_executed = maybe_executed
                if _UNTRUSTED.search(str(failure)):
                    untrusted.add(node)
                if untrusted.issuperset(self.nodes.urls) and deadline < math.inf:
                    raise failure
            if rule.changes_node:
                self.nodes.leave(node)
                failures += 1
            has_tried_all = not rule.changes_node or failures >= len(self.nodes.urls)
            if (maybe_executed and not idempotent) or (has_tried_all and time.monotonic() >= deadline):
                raise failure
            if not rule.changes_node or failures % len(self.nodes.urls) == 0:
                if pause < 1 <= pause * 2:
                    logger.warning("%s; retrying", failure)
                wanted = failure.retry_after if rule.wait == "retryAfter" and isinstance(failure, APIError) else None
                await asyncio.sleep(min((wanted or 0) + pause * random.uniform(0.5, 1), deadline - time.monotonic()))
                pause = min(pause * 2, LONGEST_PAUSE)

    async def send(
        self,
        method: str,
        path: str,
        body: Any = None,
        params: Mapping[str, Any] | None = None,
        *,
        idempotent: bool = True,
        headers: Mapping[str, str] | None = None,
        timeout: float | None = None,
        retry_timeout: float | None = None,
        strict: bool = False,
        replicate_blobs: bool = False,
    ) -> Response:
        """Sends a request, after the blobs for its bytes, files and large values. A majority stores those of `strict` work.

        The blobs go to the same node as the request, so that a failover does not depend on the node that has failed.
        With `replicate_blobs` a second node has them first, for a request whose acknowledgement does not cover them.

        Small, idempotent writes share a WebSocket. A request that may wait for long has its own `timeout` and its own
        HTTP connection, so that its node notices a cancellation.
        """
        if not path.startswith("/"):
            raise ValueError(f"path: expected a path such as /api/agents, found {path!r}")
        if params:
            given = {name: str(it).lower() if isinstance(it, bool) else it for name, it in params.items()}
            if query := urlencode({name: it for name, it in given.items() if it is not None}):
                path += ("&" if "?" in path else "?") + query
        packed, route = body, f"{method} {path}"
        if body is not None and not isinstance(body, PackedBody):
            packed = pack_at_once(body, route) or await in_thread(PackedBody.of, body, route)
        content, blobs, blob_bytes = (packed.content, packed.blobs, packed.blob_bytes) if packed else (None, {}, 0)
        common = {"Hypha-Ack": self.ack, "Content-Type": "application/json"} if packed else {"Hypha-Ack": self.ack}
        if headers:
            common.update(headers)
        is_small = not blob_bytes and len(content or b"") <= MAX_BODY_BYTES
        shares_socket = is_small and idempotent and timeout is None and method != "GET"
        limit = (RESPONSE_TIMEOUT if timeout is None else timeout) + _copy_time(blob_bytes)

        async def exchange(node: str, sent: dict[str, str]) -> Reply:
            try:
                if shares_socket:
                    return await self._exchange_on_socket(node, method, path, sent, content)
                return await self._exchange(node, method, path, sent, content, limit)
            except ClockNotReached:
                if not path.startswith(_SWARM_PATHS):
                    raise
            return await self._exchange(node, method, path, sent, content, limit, sends_clocks=False)

        async def upload_and_send(node: str, sent: dict[str, str], files: Collection[File]) -> Reply:
            blob_ack = "peer" if replicate_blobs else common["Hypha-Ack"]
            for index, file in enumerate(files):
                try:
                    await self._upload_for_write(node, file, blob_ack, strict, replicate_blobs)
                except LimitReached:
                    await self._delete_uploads(node, list(files)[:index])
                    raise
            return await exchange(node, sent)

        async def send_with_blobs(node: str, sent: dict[str, str]) -> Reply:
            needs_copies = strict or replicate_blobs
            new = [file for digest, file in blobs.items() if needs_copies or not self.nodes.has_blob(node, digest)]
            try:
                return await upload_and_send(node, sent, new)
            except (UnknownBlob, BlobLost, Unavailable) as error:
                # While a member is unreachable, a node cannot tell that a blob is unknown.
                if isinstance(error, Unavailable) and (len(new) == len(blobs) or error.field == "Prefer"):
                    raise
            return await upload_and_send(node, sent, blobs.values())

        write = Write(self, method, path, common, content or b"", idempotent)
        return Response(await self._prefer_peer(write, send_with_blobs if blobs else exchange, retry_timeout), blobs)

    async def _prefer_peer(
        self, write: Write, attempt: Callable[[str, dict[str, str]], Awaitable[Reply]], retry_timeout: float | None = None
    ) -> Reply:
        """Like `failover`, but avoids a node without a peer. `attempt` receives the node and the headers."""
        peers, was_refused = self.nodes.peers, False
        wants_peer = self.ack == "peer" and (write.method != "GET" or len(self.nodes.urls) > 1)

        async def attempt_at(node: str) -> Reply:
            may_be_alone = was_refused or peers.single_copies.accepts(node)
            headers = dict(write.headers)
            if prefers := wants_peer and not may_be_alone:
                headers["Prefer"] = f"{headers['Prefer']}, peer" if "Prefer" in headers else "peer"
            try:
                reply = await attempt(node, headers)
            except Unavailable as error:
                if prefers and error.field == "Prefer":
                    raise NoPeer(node) from None
                raise
            if wants_peer:
                peers.note(write, node, reply, may_be_alone=may_be_alone)
            return reply

        deadline = time.monotonic() + (self.retry_timeout if retry_timeout is None else retry_timeout)
        try:
            return await self.failover(attempt_at, idempotent=write.idempotent, retry_timeout=retry_timeout)
        except NoPeer as refusal:
            node, was_refused = refusal.node, True
        await peers.seek(node)
        return await self.failover(attempt_at, idempotent=write.idempotent, retry_timeout=deadline - time.monotonic())

    async def send_once(self, node: str, write: Write) -> Reply:
        """Makes one attempt, without the client's causal tokens."""
        headers, content = dict(write.headers), write.content or None
        return await self._exchange(node, write.method, write.path, headers, content, RESPONSE_TIMEOUT, sends_clocks=False)

    async def _exchange(
        self,
        node: str,
        method: str,
        path: str,
        headers: dict[str, str],
        content: bytes | AsyncIterator[bytes] | None,
        timeout: float,
        *,
        sends_clocks: bool = True,
    ) -> Reply:
        """Sends one request to one node, and returns a response with a status of 2xx."""
        clocks = self.nodes.clocks() if sends_clocks else []
        sent = self.headers() | headers | ({"Hypha-Clock": ",".join(clocks)} if clocks else {})
        try:
            response = await self.nodes.send(method, node + path, sent, content, timeout)
        except httpx.RequestError as error:
            raise unreachable(node, error) from error
        self.nodes.report_loss(node, response.headers.get("Hypha-Clock-Lost"))
        if (token := response.headers.get("Hypha-Clock")) is not None:
            covered = [] if "Hypha-Clock-Behind" in response.headers else clocks
            self.nodes.update_clocks(node, token, covered, is_read=method == "GET")
        lines = b"".join(b"%s: %s\r\n" % line for line in response.headers.raw)
        return _checked(Reply(response.status_code, lines, response.content))

    async def _exchange_on_socket(
        self, node: str, method: str, path: str, headers: dict[str, str], content: bytes | None
    ) -> Reply:
        """Like `_exchange`, which it falls back to if the node has no such WebSocket, or does not serve the route there."""
        socket = self.nodes.socket(node, self.token)
        head = f"{method} {path} HTTP/1.1\r\nHost: hypha\r\nContent-Length: {len(content or b'')}\r\n{self._agent_line}"
        for name, value in headers.items():
            head += f"{name}: {value}\r\n"
        if traceparent := _tracing.traceparent():
            head += f"traceparent: {traceparent}\r\n"
        clocks = self.nodes.clocks()
        # The node has the writes of its own earlier responses.
        if socket.clock in clocks:
            clocks.remove(socket.clock)
        if clocks:
            head += f"Hypha-Clock: {','.join(clocks)}\r\n"
        try:
            reply = await socket.send(f"{head}\r\n".encode() + (content or b""))
        except SocketLost as error:
            raise ClusterUnreachable(_cannot_reach(node, error.__cause__ or error), error.was_sent) from error.__cause__
        if reply is None or reply.status == 501:
            return await self._exchange(node, method, path, headers, content, RESPONSE_TIMEOUT)
        if clocks:
            self.nodes.report_loss(node, reply.header("Hypha-Clock-Lost"))
        _checked(reply)
        if clocks and socket.clock is not None and reply.header("Hypha-Clock-Behind") is None:
            self.nodes.update_clocks(node, None, [it for it in clocks if it != socket.clock])
        return reply

    async def load(self, response: Response, *, required: bool = False) -> Any:
        """Returns the body of a response with its values loaded. See `Loader`."""
        if b"$blob" not in response.reply.content:
            return response.json()
        return await Loader(self, response.blobs, required=required).resource(response.json())

    async def model(self, model: type[M], response: Response) -> M:
        """Like validating the result of `load`, but parses the body only once if it has no references."""
        if b"$blob" not in response.reply.content:
            try:
                return model.model_validate_json(response.reply.content)
            except pydantic.ValidationError:
                # Pydantic's parser is stricter than a node, for example about lone surrogates.
                pass
        return model.model_validate(await self.load(response))

    async def json(self, method: str, path: str, body: Any = None, /, **params: Any) -> Any:
        """Sends an idempotent request, and returns its loaded response."""
        return await self.load(await self.send(method, path, body, params))

    async def poll(self, path: str, wait_ms: int, **params: Any) -> Any:
        """Sends a long poll. It loads no values, because each response would repeat them."""
        timeout = RESPONSE_TIMEOUT + wait_ms / 1000
        return (await self.send("GET", path, params=params | {"wait_ms": wait_ms}, timeout=timeout)).json()

    async def stored_items(self, path: str, /, **params: Any) -> AsyncIterator[Any]:
        """Yields the items of a list without loading their values."""
        async for item in self.items_from(await self.send("GET", path, params=params)):
            yield item

    async def items_from(self, response: Response) -> AsyncIterator[Any]:
        """Yields the items of a page and of those after it, following their Link headers."""
        while True:
            for item in response.json():
                yield item
            if (link := _NEXT_PAGE.search(response.reply.header("Link") or "")) is None:
                return
            response = await self.send("GET", link[1])

    async def pages(self, path: str, /, **params: Any) -> AsyncIterator[Any]:
        """Yields the items of a list, and loads one at a time."""
        async for item in self.stored_items(path, **params):
            yield await Loader(self).resource(item)

    # Blobs

    async def upload(self, file: File) -> None:
        write = Write(self, "POST", "/api/blobs", {"Hypha-Ack": self.ack}, idempotent=True)
        await self._prefer_peer(write, lambda node, headers: self._upload_to(node, file, headers))

    async def _upload_to(self, node: str, file: File, headers: dict[str, str]) -> Reply:
        path = f"/api/blobs?digest={file.digest}"
        headers = headers | {"Content-Type": file.media_type}
        headers |= {"Transfer-Encoding": "chunked"} if file.size is None else {"Content-Length": str(file.size)}
        try:
            timeout = RESPONSE_TIMEOUT + _copy_time(file.size)
            reply = await self._exchange(node, "POST", path, headers, file.achunks(), timeout)
        except ClusterUnreachable as error:
            if error.maybe_executed:
                with contextlib.suppress(OSError, EOFError, asyncio.LimitOverrunError, asyncio.TimeoutError):
                    probe = _early_refusal(httpx.URL(node + path), self.headers() | headers)
                    if refusal := await asyncio.wait_for(probe, _CONNECT_TIMEOUT):
                        raise refusal from None
            raise
        self.nodes.note_blob(node, file.digest)
        return reply

    async def _upload_for_write(self, node: str, file: File, ack: str, strict: bool, needs_ack: bool) -> None:
        """Its errors describe the write, which has not been sent yet."""
        try:
            await self._upload_to(node, file, {"Hypha-Ack": "majority" if strict else ack})
        except ClusterUnreachable as error:
            error.maybe_executed = False
            raise
        except Conflict:
            if not strict:
                raise
            # `majority` counts only nodes with a data directory, and this cluster has too few.
            await self._upload_for_write(node, file, ack, strict=False, needs_ack=needs_ack)
        except AckTimeout as error:
            if strict:
                raise NoMajority(f"no majority has stored {file!r}, which strict work needs: {error}", 503) from None
            if needs_ack:
                raise
            # The node has the blob, and the write will wait for the same copies.
            self.nodes.note_blob(node, file.digest)

    async def _delete_uploads(self, node: str, files: Iterable[File]) -> None:
        """Frees the caller's share of the blobs of a write that is not sent. A node keeps those that are referred to."""
        for file in files:
            with contextlib.suppress(APIError, ClusterUnreachable):
                await self._exchange(node, "DELETE", f"/api/blobs/{file.digest}", {}, None, RESPONSE_TIMEOUT)

    async def read_blob(self, file: File, start: int, end: int) -> bytes:
        """Returns a range, which is shorter only if the blob ends."""
        path, headers = f"/api/blobs/{file.digest}", {"Range": f"bytes={start}-{end - 1}"}

        async def attempt(node: str) -> bytes:
            try:
                response = await self._exchange(node, "GET", path, headers, None, RESPONSE_TIMEOUT + _copy_time(file.size))
            except APIError as error:
                if isinstance(error, BlobLost):
                    raise BlobError(error.message) from None
                if error.status != 416:
                    raise
                return b""
            self.nodes.note_blob(node, file.digest)
            # A proxy may ignore the range.
            return response.content if response.status == 206 else response.content[start:end]

        return await self.failover(attempt)


class _Connect(connect):
    def process_redirect(self, exc: Exception) -> Exception:
        """Refuses redirects, which would send the token to another host."""
        return exc


class _Connection(ClientConnection):
    """Offers replies to `take_reply` as they arrive. The way through `recv` costs another iteration of the event loop."""

    def __init__(self, take_reply: Callable[[dict[str, Any]], bool], *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._take_reply = take_reply

    def process_event(self, event: Any) -> None:
        is_reply = isinstance(event, Frame) and event.opcode is Opcode.TEXT and event.fin and _REPLY.match(event.data)
        if not (is_reply and self._take_reply(json.loads(str(event.data, "utf-8")))):
            super().process_event(event)


class Session:
    """A WebSocket that reconnects to another node, and repeats its subscription there.

    `handshake` returns the commands for a new connection, which is ready when the node has confirmed the last one.

    A connection makes its agent present at its node. With `follows_requests`, it moves when the caller's requests do.
    Otherwise one side of a partition could grant turns to an agent that speaks on the other. Without it, the requests stay
    at a node that has lost its peers.
    """

    def __init__(
        self,
        transport: Transport,
        handshake: Callable[[], Awaitable[list[dict[str, Any]]]],
        *,
        follows_requests: bool = False,
    ) -> None:
        self._transport, self._handshake, self._follows_requests = transport, handshake, follows_requests
        self._mover: asyncio.Future[None] | None = None
        self._socket: ClientConnection | None = None
        self._is_closed = False
        self._received: collections.deque[dict[str, Any]] = collections.deque()
        #: The node of the connection, once that is ready.
        self.node: str | None = None
        self._refs = itertools.count()
        #: By their refs, the deadlines and the futures of the unanswered commands, oldest first.
        self._replies: dict[int, tuple[float, asyncio.Future[dict[str, Any] | None]]] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def open(self, retry_timeout: float | None = None) -> dict[str, Any]:
        """Connects, and returns the confirmation. `receive` returns that too."""
        return await self._transport.failover(self._connect, retry_timeout=retry_timeout)

    async def _connect(self, node: str) -> dict[str, Any]:
        if self._is_closed:
            return {"type": "closed"}
        commands = await self._handshake()
        # Its requests may have moved the client to a node that has a peer.
        node = self._transport.nodes.current
        agent = self._transport.agent
        try:
            self._socket = await _Connect(
                f"ws{node.removeprefix('http')}/ws" + (f"?{urlencode({'agent': agent})}" if agent else ""),
                additional_headers=self._transport.headers(),
                ssl=_tls() if node.startswith("https") else None,
                create_connection=functools.partial(_Connection, self._take_reply),  # type: ignore[arg-type]
                proxy=None,
                compression=None,
                max_size=16 << 20,
                open_timeout=_CONNECT_TIMEOUT,
                # A worker must reconnect within the 12 seconds of its lease.
                ping_interval=2,
                ping_timeout=5,
                close_timeout=1,
            )
            confirmation = await asyncio.wait_for(self._shake_hands(self._socket, commands), RESPONSE_TIMEOUT)
            self.node = node
            if self._follows_requests:
                self._mover = asyncio.ensure_future(self._close_after_requests_leave(node, self._socket))
            else:
                self._transport.nodes.peers.residents.add(self)
            return confirmation
        except InvalidStatus as error:
            raise _error(error.response.status_code, bytes(error.response.body)) from None
        except BaseException as error:
            await self._disconnect()
            # Only the core knows that a token has ended, so the node refuses it after the upgrade.
            if isinstance(error, ConnectionClosed) and error.rcvd and error.rcvd.code == CloseCode.POLICY_VIOLATION:
                raise Unauthenticated(error.rcvd.reason, 401) from None
            if isinstance(error, OSError | EOFError | WebSocketException | asyncio.TimeoutError):
                raise ClusterUnreachable(_cannot_reach(node, error)) from error
            raise

    async def _shake_hands(self, socket: ClientConnection, commands: list[dict[str, Any]]) -> dict[str, Any]:
        # If the node has already closed the connection, its last message may say why.
        with contextlib.suppress(WebSocketException):
            for command in [*commands[:-1], commands[-1] | {"ref": "handshake"}]:
                await socket.send(encode(command).decode())
        while True:
            message: dict[str, Any] = json.loads(await socket.recv())
            if message["type"] == "error":
                raise APIError.from_body(message)
            # Until its first subscription, a connection receives the events that change signals.
            if message["type"] != "event" or "group" in message or "cursor" in message:
                self._received.append(message)
            # A worker's next connection would register its retired agent again.
            if message.get("ref") == "handshake" or (message["type"], commands[-1]["type"]) == ("retired", "work"):
                return message

    async def receive(self) -> dict[str, Any]:
        """Returns the next message. It waits for as long as the cluster is unreachable."""
        while not self._received:
            if self._is_closed:
                return {"type": "closed"}
            if self._socket is None:
                await self.open(retry_timeout=float("inf"))
                continue
            try:
                message = json.loads(await self._socket.recv())
                if not self._take_reply(message):
                    self._received.append(message)
            except WebSocketException as error:
                logger.info("the connection to the cluster was lost (%s); reconnecting", error)
                await self._disconnect()
                await asyncio.sleep(0.05)
        return self._received.popleft()

    def post(self, message: dict[str, Any]) -> None:
        """Sends a message if there is a connection. Anything that must survive one belongs in the handshake."""
        self._send(dump(message))

    async def request(self, command: dict[str, Any]) -> dict[str, Any] | None:
        """Sends an idempotent command, and returns its reply. Another task must be calling `receive`.

        None means that the caller has to use HTTP: the command needs blobs, has failed, or has received no reply.
        """
        ref, loop = next(self._refs), asyncio.get_running_loop()
        try:
            frame = dump(command | {"ref": ref})
        except (TypeError, ValueError):
            return None
        if self.node is None or len(frame) > LARGE_BYTES:
            return None
        reply: asyncio.Future[dict[str, Any] | None] = loop.create_future()
        self._replies[ref] = loop.time() + _COMMAND_TIMEOUT, reply
        if self._timer is None:
            self._expire_commands()
        try:
            self._send(frame)
            return await reply
        finally:
            del self._replies[ref]

    def may_lack_writes(self) -> bool:
        """Whether the caller has used other nodes, whose writes the node of this connection may not have yet."""
        return self._transport.nodes.has_clocks_of_others(self.node)

    def _expire_commands(self) -> None:
        """One timer serves all commands, because nearly all are answered long before their deadlines."""
        loop, self._timer = asyncio.get_running_loop(), None
        for ref, (deadline, _) in self._replies.items():
            if deadline > loop.time():
                self._timer = loop.call_at(deadline, self._expire_commands)
                return
            self._resolve(ref, None)

    def _take_reply(self, message: dict[str, Any]) -> bool:
        if is_awaited := message.get("ref") in self._replies:
            self._resolve(message["ref"], None if message["type"] == "error" else message)
        return is_awaited

    def _resolve(self, ref: int, reply: dict[str, Any] | None) -> None:
        _, future = self._replies[ref]
        if not future.done():
            future.set_result(reply)

    def _send(self, frame: bytes) -> None:
        """Unlike `send`, `broadcast` never waits. The buffer stays small, because each command waits for its reply."""
        if self._socket is not None and self.node is not None:
            broadcast([self._socket], frame.decode())

    async def _close_after_requests_leave(self, node: str, socket: ClientConnection) -> None:
        """`receive` then reconnects to their new node."""
        while self._transport.nodes.current == node:  # noqa: ASYNC110 (other threads change it)
            await asyncio.sleep(_MOVE_INTERVAL)
        await socket.close()

    async def aclose(self) -> None:
        self._is_closed = True
        await self._disconnect()

    async def _disconnect(self) -> None:
        socket, self._socket, self.node = self._socket, None, None
        self._transport.nodes.peers.residents.discard(self)
        if self._mover is not None:
            self._mover.cancel()
        for ref in self._replies:
            self._resolve(ref, None)
        if socket is not None:
            await socket.close()

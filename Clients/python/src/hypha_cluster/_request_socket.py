"""A WebSocket to `/ws/requests`, which carries many HTTP requests at once (docs/reference/websocket.md)."""

from __future__ import annotations

import asyncio
import collections
import contextvars
import re
import ssl
from collections.abc import Callable, Mapping
from typing import Any

from websockets.client import ClientProtocol
from websockets.frames import DATA_OPCODES, CloseCode, Frame
from websockets.protocol import State
from websockets.uri import parse_uri

#: A node accepts this many requests without a response. Further ones wait in the client.
MAX_IN_FLIGHT = 256
#: A response may repeat its request, and a node disconnects a client that has 8 MiB to read.
MAX_BODY_BYTES = 30 << 10
#: In seconds. It is less than a node waits for a pong, which a blocked event loop cannot send.
_IDLE_TIME = 20.0
_WATCH_INTERVAL = 1.0
_RESPONSE = re.compile(rb"HTTP/1.1 (\d+) .*\nHypha-Request: (\d+)\r\n(?:Hypha-Clock: (.*)\r\n)?((?:.+\n)*?)\r\n")


class Reply:
    """A node's response. Its header lines are parsed on demand, because most are never read."""

    __slots__ = ("_lines", "content", "status")

    def __init__(self, status: int, lines: bytes, content: bytes) -> None:
        self.status, self._lines, self.content = status, lines, content

    def header(self, name: str) -> str | None:
        found = re.search(rf"(?im)^{name}: *(.*)\r$", self._lines.decode("latin-1"))
        return found[1] if found else None


class SocketLost(Exception):
    """A request has no response. Its `__cause__` says why."""

    def __init__(self, was_sent: bool) -> None:
        self.was_sent = was_sent


class RequestSocket(asyncio.Protocol):
    """One caller's connection to one node. It belongs to the event loop that creates it, and never reconnects.

    A request on an idle connection is sent at once. Otherwise, those of one iteration of the loop share a write. This uses
    the sans-I/O layer of `websockets`, because `send` needs a system call for each message, and `recv` needs a task.

    Args:
        on_clock: Receives the previous value of `clock` and the new one, before any caller sees the responses.
        timeout: A request without a response after this many seconds ends the connection, since the node may be frozen.
    """

    def __init__(
        self,
        node: str,
        headers: Mapping[str, str],
        tls: ssl.SSLContext | None,
        on_clock: Callable[[str | None, str], None],
        *,
        connect_timeout: float,
        timeout: float,
    ) -> None:
        #: The latest Hypha-Clock token. It covers all earlier responses on this connection.
        self.clock: str | None = None
        self._on_clock, self._timeout = on_clock, timeout
        self._loop = asyncio.get_running_loop()
        self._protocol = ClientProtocol(parse_uri(f"ws{node.removeprefix('http')}/ws/requests"), max_size=None)
        self._transport: asyncio.Transport | None = None
        self._unsent: collections.deque[tuple[bytes, asyncio.Future[Reply | None]]] = collections.deque()
        #: By their numbers, the times and the futures of the requests that have no response, oldest first.
        self._in_flight: dict[int, tuple[float, asyncio.Future[Reply | None]]] = {}
        self._sent_count = 0
        self._fragments: list[Any] = []
        self._is_flush_due = self._is_closing = self._is_refused = False
        self._active_at = self._loop.time()
        self._ended: asyncio.Future[None] = self._loop.create_future()

        handshake = self._protocol.connect()
        handshake.headers.update(headers)
        self._protocol.send_request(handshake)
        # The connection must not keep the context of its first user, such as the current task.
        context = contextvars.Context()
        self._connecting = context.run(self._loop.create_task, self._connect(tls, connect_timeout))
        self._connecting.add_done_callback(self._check_connected, context=context)
        self._watcher = self._loop.call_later(_WATCH_INTERVAL, self._watch, context=context)

    def is_stale(self) -> bool:
        """Whether further requests need a new socket. A refused one lasts a while, so that handshakes stay rare."""
        if self._ended.done() and not self._is_refused:
            return True
        return not self._in_flight and self._loop.time() > self._active_at + _IDLE_TIME

    def send(self, request: bytes) -> asyncio.Future[Reply | None]:
        """Queues a request. The result is None if the node or a proxy has refused the handshake, or `SocketLost`."""
        future: asyncio.Future[Reply | None] = self._loop.create_future()
        if self._is_refused:
            future.set_result(None)
            return future
        self._unsent.append((request, future))
        if not self._in_flight:
            self._flush()
        elif not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)
        return future

    def close(self) -> None:
        """Closes the connection once all requests have their responses."""
        self._is_closing = True
        futures = (future for _, future in (*self._unsent, *self._in_flight.values()))
        if all(future.cancelled() for future in futures):
            self._end(ConnectionAbortedError("the client has closed the connection"))

    async def aclose(self) -> None:
        """Like `close`. If the connection ends now, this waits until the loop has released its socket."""
        self.close()
        if self._ended.done():
            await asyncio.wait([self._connecting])
            await asyncio.sleep(0)

    # Opening and ending

    async def _connect(self, tls: ssl.SSLContext | None, timeout: float) -> None:
        uri = self._protocol.uri
        await asyncio.wait_for(self._loop.create_connection(lambda: self, uri.host, uri.port, ssl=tls), timeout)

    def _check_connected(self, connecting: asyncio.Future[None]) -> None:
        if connecting.cancelled():
            self._end(ConnectionAbortedError("connecting was cancelled"))
        elif error := connecting.exception():
            self._end(error)

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        if self._ended.done():
            transport.abort()
        else:
            self._write()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport = None
        # Some proxies drop a connection whose upgrade they do not support.
        self._is_refused |= self._protocol.state is State.CONNECTING and not self._ended.done()
        self._end(error or ConnectionResetError("the node has closed the connection"))

    def _watch(self) -> None:
        self._watcher = self._loop.call_later(_WATCH_INTERVAL, self._watch)
        waiting_since = next((sent_at for sent_at, _ in self._in_flight.values()), self._active_at)
        if (self._in_flight or self._unsent) and self._loop.time() > waiting_since + self._timeout:
            self._end(TimeoutError())
        elif self._is_closing or self.is_stale():
            self.close()

    def _end(self, cause: BaseException) -> None:
        if self._ended.done():
            return
        self._ended.set_result(None)
        self._watcher.cancel()
        self._connecting.cancel()
        if self._transport is not None:
            if self._protocol.state is State.OPEN:
                self._protocol.send_close(CloseCode.NORMAL_CLOSURE)
                self._write()
            # An orderly shutdown of TLS would wait for a frozen node.
            self._transport.abort()
        for _, future in self._in_flight.values():
            self._fail(future, cause, was_sent=True)
        for _, future in self._unsent:
            self._fail(future, cause, was_sent=False)
        self._in_flight.clear()
        self._unsent.clear()

    def _fail(self, future: asyncio.Future[Reply | None], cause: BaseException, *, was_sent: bool) -> None:
        if future.cancelled():
            return
        if self._is_refused:
            future.set_result(None)
        else:
            error = SocketLost(was_sent)
            error.__cause__ = cause
            future.set_exception(error)

    # Messages

    def _flush(self) -> None:
        self._is_flush_due = False
        if self._protocol.state is State.OPEN:
            now = self._loop.time()
            while self._unsent and len(self._in_flight) < MAX_IN_FLIGHT:
                request, future = self._unsent.popleft()
                if not future.cancelled():
                    self._sent_count += 1
                    self._in_flight[self._sent_count] = now, future
                    self._active_at = now
                    self._protocol.send_binary(request)
        self._write()

    def _write(self) -> None:
        if self._transport is not None and (data := self._protocol.data_to_send()):
            self._transport.write(b"".join(data))

    def data_received(self, data: bytes) -> None:
        self._protocol.receive_data(data)
        clock = None
        for event in self._protocol.events_received():
            if isinstance(event, Frame) and event.opcode in DATA_OPCODES:
                self._fragments.append(event.data)
                if event.fin:
                    clock = self._receive(b"".join(self._fragments)) or clock
                    self._fragments.clear()
        if clock is not None:
            previous, self.clock = self.clock, clock.decode()
            self._on_clock(previous, self.clock)
        self._flush()
        if self._protocol.handshake_exc is not None:
            self._is_refused = True
            self._end(self._protocol.handshake_exc)
        elif self._protocol.close_expected():
            self._end(ConnectionResetError(f"the node has closed the connection: {self._protocol.close_rcvd}"))
        elif self._is_closing:
            self.close()

    def _receive(self, message: bytes) -> bytes | None:
        """Passes a response to its caller, and returns its clock. After an exception, asyncio closes the connection."""
        if (found := _RESPONSE.match(message)) is None:
            raise ConnectionError(f"expected a response, found {message[:64]!r}")
        status, number, clock, lines = found.groups()
        _, future = self._in_flight.pop(int(number))
        if not future.cancelled():
            future.set_result(Reply(int(status), lines, message[found.end() :]))
        return clock

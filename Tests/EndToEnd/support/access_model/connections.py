"""Clients for HTTP, WebSocket and NATS that keep every byte that they receive.

Client libraries would hide the bytes that arrive after a refusal, and cannot send a frame together with the upgrade.
"""

import json
import re
import ssl
import time
from dataclasses import dataclass
from urllib.parse import urlencode

from support.cluster import LOOPBACK
from support.rawsocket import TEXT, Response, WebSocketWire, Wire, frame_bytes, request

UPGRADE = {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Version": "13",
           "Sec-WebSocket-Key": "A" * 22 + "=="}
FORM_DELIMITER = "--form"
CLOSE_FRAME = rb"\x88[\x02-\x7d]\x03[\xe8-\xf7]"
# The subject, the reply subject if there is one, and the size.
NATS_MESSAGE = re.compile(rb"H?MSG (\S+) \d+ (?:([^\d\s]\S*) )?(?:\d+ )?(\d+)\r\n")


@dataclass(frozen=True)
class Endpoint:
    """The client ports of one node. With `tls`, both use TLS."""

    http: int
    nats: int
    tls: ssl.SSLContext | None = None


@dataclass(frozen=True)
class Message:
    """A NATS message. `content` is its headers and its payload."""

    subject: str
    reply: str
    content: str


class Connection(Wire):
    """A connection whose `received` holds all bytes from the node, including those that were parsed already."""

    def __init__(self, port: int):
        super().__init__(LOOPBACK, port, seconds=30)
        self.received = bytearray()

    def secure(self, endpoint: Endpoint):
        if endpoint.tls:
            self.socket = endpoint.tls.wrap_socket(self.socket)

    def send(self, data: bytes | str):
        try:
            return super().send(data)
        except ssl.SSLError:
            # The node has closed the connection.
            return self

    def fill(self) -> bool:
        known = len(self.buffer)
        is_open = super().fill()
        self.received += self.buffer[known:]
        return is_open

    def read_until(self, pattern: bytes) -> bytes | None:
        """Waits for a match, returns it and discards the buffer up to its end. None if the connection ends first."""
        while not (found := re.search(pattern, self.buffer)):
            if not self.fill():
                return None
        self.buffer = self.buffer[found.end():]
        return found[0]

    def drain(self):
        """Reads the bytes that have arrived, without waiting for more."""
        seconds = self.socket.gettimeout()
        self.socket.setblocking(False)
        try:
            while self.fill():
                pass
        except (BlockingIOError, ssl.SSLError):
            pass
        self.socket.settimeout(seconds)

    def close(self):
        self.socket.close()


def http_request(method: str, path: str, body=None, query=None, headers=None) -> bytes:
    """`body` is a JSON value, or bytes that are sent as NDJSON, or as a form if they begin with `FORM_DELIMITER`."""
    lines = tuple(f"{name}: {value}" for name, value in (headers or {}).items())
    target = f"{path}?{urlencode(query)}" if query else path
    if isinstance(body, bytes):
        is_form = body.startswith(FORM_DELIMITER.encode())
        kind = f"multipart/form-data; boundary={FORM_DELIMITER[2:]}" if is_form else "application/x-ndjson"
        return request(method, target, body, lines).replace(b"application/json", kind.encode(), 1)
    return request(method, target, b"" if body is None else json.dumps(body).encode(), lines)


def bearer(token: str | None) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"} if token else {}


class HTTP(Connection):
    def __init__(self, endpoint: Endpoint):
        super().__init__(endpoint.http)
        self.secure(endpoint)
        self.is_reusable = True
        self.last_used = time.monotonic()

    def exchange(self, data: bytes) -> Response:
        """Sends a request and returns the response. For a stream it returns only the head; `drain` reads the rest."""
        self.send(data)
        while b"\r\n\r\n" not in self.buffer:
            if not self.fill():
                idle = time.monotonic() - self.last_used
                raise ConnectionError(f"no response to {data[:300]!r}; the connection was last used {idle:.0f} s ago")
        self.last_used = time.monotonic()
        head = self.buffer.partition(b"\r\n\r\n")[0].lower()
        is_stream = b"text/event-stream" in head or head.startswith(b"http/1.1 101")
        self.is_reusable = not is_stream and b"connection: close" not in head
        return self.response(head=is_stream)


class WebSocket(Connection):
    next_frame = WebSocketWire.next_frame

    def __init__(self, endpoint: Endpoint):
        super().__init__(endpoint.http)
        self.secure(endpoint)
        self.is_closing = False

    def upgrade(self, token: str | None, query=None, commands=(), path="/ws") -> bool:
        """Sends the upgrade request and the commands in one packet. True if the node switched protocols."""
        head = http_request("GET", path, query=query, headers=UPGRADE | bearer(token))
        self.send(head + self.frames(commands))
        return bool(self.read_until(b"\r\n\r\n")) and self.received.startswith(b"HTTP/1.1 101")

    @staticmethod
    def frames(commands) -> bytes:
        return b"".join(frame_bytes(TEXT, json.dumps(command).encode()) for command in commands)

    def perform(self, *commands) -> bool:
        """Sends the commands and waits until the node has read them. False if it closed the connection."""
        self.send(self.frames([*commands, {"type": "ping", "ref": "performed"}]))
        self.is_closing = self.is_closing or self.read_until(b'"performed"|' + CLOSE_FRAME) != b'"performed"'
        return not self.is_closing

    def next_message(self) -> dict:
        while (frame := self.next_frame())[0] != TEXT:
            pass
        return json.loads(frame[1])


class NATS(Connection):
    def __init__(self, endpoint: Endpoint):
        super().__init__(endpoint.nats)
        self.take_through(b"\r\n")
        self.secure(endpoint)

    @staticmethod
    def connect(token: str | None, name: str) -> str:
        options = {"name": name, "headers": True, "verbose": False} | ({"auth_token": token} if token else {})
        return f"CONNECT {json.dumps(options)}\r\n"

    @staticmethod
    def subscribe(subject: str, number: int, queue: str = "") -> str:
        return " ".join(filter(None, ["SUB", subject, queue, str(number)])) + "\r\n"

    @staticmethod
    def publish(subject: str, value, reply: str = "", headers=None) -> str:
        payload, target = json.dumps(value, default=bytes.decode), f"{subject} {reply}".strip()
        if not headers:
            return f"PUB {target} {len(payload)}\r\n{payload}\r\n"
        head = "NATS/1.0\r\n" + "".join(f"{name}: {text}\r\n" for name, text in headers.items()) + "\r\n"
        return f"HPUB {target} {len(head)} {len(head) + len(payload)}\r\n{head}{payload}\r\n"

    def perform(self, *commands: str) -> bool:
        """Sends the commands in one packet and waits until the node has read them. False if it disconnects."""
        self.send("".join(commands) + "PING\r\n")
        return bool(self.read_until(b"PONG\r\n"))

    def take_messages(self) -> list[Message]:
        """Removes the complete messages from `received` and returns them."""
        messages, at = [], 0
        while (line := NATS_MESSAGE.search(self.received, at)) and line.end() + int(line[3]) <= len(self.received):
            at = line.end() + int(line[3])
            content = self.received[line.end():at].decode(errors="replace")
            messages.append(Message(line[1].decode(), (line[2] or b"").decode(), content))
        del self.received[:at]
        return messages

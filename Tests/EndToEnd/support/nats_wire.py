"""A NATS client over a plain socket, and the flag that opens a node's NATS port."""

import json
import socket
import ssl
from collections.abc import Mapping
from types import MappingProxyType

from support.cluster import free_ports

NO_OPTIONS = MappingProxyType({})


class Wire:
    """A raw NATS client that sends arbitrary bytes."""

    def __init__(self, address: str, options: Mapping | None = NO_OPTIONS, context: ssl.SSLContext | None = None):
        host, port = address.removeprefix("nats://").rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)), timeout=10)
        self.text = b""
        self.info = json.loads(self.until(b"\r\n").split(b" ", 1)[1])
        if context:
            self.socket = context.wrap_socket(self.socket, server_hostname=host)
        if options is not None:
            self.send(f"CONNECT {json.dumps({'headers': True, 'no_responders': True, 'verbose': False} | options)}\r\n")

    def send(self, data: str | bytes):
        self.socket.sendall(data if isinstance(data, bytes) else data.encode())

    def until(self, end: bytes, seconds: float = 10) -> bytes:
        """Reads up to and including `end`, or until the connection closes."""
        self.socket.settimeout(seconds)
        while end not in self.text:
            if not (more := self.socket.recv(65_536)):
                break
            self.text += more
        head, found, self.text = self.text.partition(end)
        return head + found

    def exchange(self, data: str | bytes) -> bytes:
        """Sends data and a PING, and returns the node's output until the PONG."""
        self.send(data)
        self.send("PING\r\n")
        return self.until(b"PONG\r\n")

    @staticmethod
    def publication(subject: str, payload: bytes, reply: str = "", headers: bytes = b"") -> bytes:
        sizes = f"{len(headers)} {len(headers + payload)}" if headers else len(payload)
        return f"{'HPUB' if headers else 'PUB'} {subject} {reply} {sizes}\r\n".encode() + headers + payload + b"\r\n"

    def message(self) -> tuple[bytes, bytes]:
        """The header block and the payload of the next message."""
        while (line := self.until(b"\r\n").split()) == [b"PING"]:
            self.send("PONG\r\n")
        assert line[0] in (b"MSG", b"HMSG"), line
        head, size = int(line[-2]) if line[0] == b"HMSG" else 0, int(line[-1])
        while len(self.text) < size + 2:
            assert (more := self.socket.recv(1 << 20))
            self.text += more
        body, self.text = self.text[:size], self.text[size + 2:]
        return body[:head], body[head:]

    def request(self, subject: str, payload: bytes, inbox: str, headers: bytes = b"") -> tuple[bytes, bytes]:
        self.send(self.publication(subject, payload, inbox, headers))
        return self.message()

    def rest(self, seconds: float = 10) -> bytes:
        """Everything until the node closes the connection."""
        self.socket.settimeout(seconds)
        try:
            while more := self.socket.recv(1 << 20):
                self.text += more
        except ConnectionResetError:
            pass
        return self.text


def with_nats(cluster, host="127.0.0.1"):
    for node in cluster:
        node.nats = f"nats://{host}:{free_ports(1)}"
        node.command += ["--nats", node.nats.removeprefix("nats://")]
    return cluster


def token(headers) -> dict:
    return {"auth_token": headers["Authorization"].removeprefix("Bearer ")}

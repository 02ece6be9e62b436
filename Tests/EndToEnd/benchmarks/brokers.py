"""Hypha, NATS and Redis behind one interface, with equal durability and replication, for bench_peers.py."""

import abc
import contextlib
import json
import re
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.bench_steps import ON_SERVER_CORE
from support import nats_wire
from support.cluster import LOOPBACK, Cluster, Process, free_ports, poll
from support.rawsocket import TEXT, WebSocketWire, Wire, frame_bytes, request

#: 200 bytes. load.c replaces the digits with a sequence number.
MESSAGE = b'{"topic":"jobs","type":"requested","source":"ada","data":{"number":"@@000000000","text":"'.ljust(197, b"x") + b'"}}'
PAGE = 1000


def numbers(text: bytes) -> list[int]:
    return [int(digits) for digits in re.findall(rb"@@(\d{9})", text)]


class Broker(contextlib.ExitStack, abc.ABC):
    """New servers, one or three, that run inside a `with` block.

    Three servers all get each message, and acknowledge it when two have it. If `is_synced`, only copies on disk count.
    """

    #: Occurs once in the response to each `store_request`.
    ack: str
    store_request: bytes
    publish_request: bytes

    def __init__(self, size: int, is_synced: bool):
        super().__init__()
        self.size, self.is_synced, self.servers = size, is_synced, []
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.callback(self.kill)
        self.configure()

    def add_server(self, name: str, *arguments):
        command = [*ON_SERVER_CORE, name, *map(str, arguments)]
        self.servers.append(Process(name, command, self.directory / f"{len(self.servers)}.log"))

    def start(self):
        for server in self.servers:
            server.start()
        poll(self.is_ready, 60, f"{type(self).__name__} is ready")

    def kill(self):
        for server in self.servers:
            if server.running:
                server.kill()

    def publisher(self) -> socket.socket:
        return self.writer()

    @abc.abstractmethod
    def configure(self): ...

    @abc.abstractmethod
    def is_ready(self) -> bool: ...

    @abc.abstractmethod
    def writer(self) -> socket.socket: ...

    @abc.abstractmethod
    def subscriber(self) -> socket.socket: ...

    @abc.abstractmethod
    def stored(self) -> Iterator[int]:
        """Reads all stored messages, and yields their sequence numbers."""


class Hypha(Broker):
    ack = "HTTP/1.1 201"

    def configure(self):
        cluster = Cluster(self.size, self.directory, profile="lan", durable=self.is_synced, wrap=lambda _: ON_SERVER_CORE)
        self.callback(Cluster.live.remove, cluster)
        self.servers, self.port = cluster.nodes, cluster[0].http
        level = "" if self.size == 1 else "?ack=2" if self.is_synced else "?ack=mem:2"
        self.store_request = request("POST", f"/api/events{level}", MESSAGE)
        # A mask of zeros leaves the digits readable.
        command = b'{"type":"publish","event":%b}' % MESSAGE
        self.publish_request = frame_bytes(TEXT, length=len(command))[:-4] + bytes(4) + command

    def is_ready(self):
        return all(node.is_ready(self.size) for node in self.servers)

    def writer(self):
        return Wire(LOOPBACK, self.port).socket

    def publisher(self):
        return WebSocketWire(LOOPBACK, self.port).socket

    def subscriber(self):
        wire = WebSocketWire(LOOPBACK, self.port).text({"type": "subscribe", "filter": {"topic": "jobs"}, "ref": "1"})
        wire.take_through(b"subscribed")
        return wire.socket

    def stored(self):
        path = f"/api/events?topic=jobs&limit={PAGE}"
        while path:
            response = self.servers[0].get(path)
            yield from numbers(response.content)
            path = response.links.get("next", {}).get("url")


class NATS(Broker):
    """Clients connect to the stream's leader. Publish-subscribe uses a subject outside the stream, and thus core NATS."""

    ack = '"seq":'
    # load.c replaces #### with the socket's number, so that each connection has its own inbox.
    store_request = b"PUB jobs inbox.#### %d\r\n%b\r\n" % (len(MESSAGE), MESSAGE)
    publish_request = b"PUB news %d\r\n%b\r\n" % (len(MESSAGE), MESSAGE)

    def configure(self):
        self.ports, routes = [free_ports(1) for _ in range(self.size)], [f"nats://{LOOPBACK}:{free_ports(1)}" for _ in range(self.size)]
        self.port, settings = self.ports[0], self.directory / "nats.conf"
        settings.write_text("jetstream { sync_interval: always }" if self.is_synced else "jetstream {}")
        for port, route in zip(self.ports, routes):
            cluster = ["--cluster_name", "bench", "--cluster", route, "--routes", ",".join(routes)] if self.size > 1 else []
            self.add_server("nats-server", "-c", settings, "-js", "-sd", self.directory / str(port), "-a", LOOPBACK, "-p", port, "-n", port, *cluster)

    def connect(self, subject: str) -> nats_wire.Wire:
        wire = nats_wire.Wire(f"{LOOPBACK}:{self.port}")
        wire.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        wire.exchange(f"SUB {subject.format(socket=wire.socket.fileno())} 1\r\n")
        return wire

    def call(self, operation: str, body: dict) -> dict:
        wire = self.connect("reply")
        with wire.socket:
            wire.send(wire.publication(f"$JS.API.{operation}", json.dumps(body).encode(), "reply"))
            # A cluster without a leader does not respond.
            wire.until(b"MSG", seconds=1)
            wire.until(b"\r\n")
            response = wire.until(b"\r\n")
        assert response.startswith(b"{") and b'"error"' not in response, response
        return json.loads(response)

    def is_ready(self):
        stream = {"name": "jobs", "subjects": ["jobs"], "num_replicas": self.size, "storage": "file" if self.is_synced else "memory"}
        self.call("STREAM.CREATE.jobs", stream)
        if self.size == 1:
            return True
        cluster = self.call("STREAM.INFO.jobs", {})["cluster"]
        self.port = int(cluster.get("leader", self.port))
        return "leader" in cluster and [replica["current"] for replica in cluster["replicas"]] == [True, True]

    def writer(self):
        return self.connect("inbox.{socket:04}").socket

    def subscriber(self):
        return self.connect("news").socket

    def stored(self):
        consumer = {"stream_name": "jobs", "config": {"name": "reader", "ack_policy": "none", "mem_storage": True, "num_replicas": 1}}
        count = poll(lambda: self.call("CONSUMER.CREATE.jobs.reader", consumer), 30, "NATS has a consumer")["num_pending"]
        wire = self.connect("pages")
        for first in range(0, count, PAGE):
            wire.send(wire.publication("$JS.API.CONSUMER.MSG.NEXT.jobs.reader", b"%d" % PAGE, "pages"))
            for _ in range(min(PAGE, count - first)):
                yield from numbers(wire.message()[1])


def redis_command(*words: str | bytes) -> bytes:
    encoded = [word.encode() if isinstance(word, str) else word for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in encoded)


class Redis(Broker):
    """A stream at a primary, which may have two replicas."""

    publish_request = redis_command("PUBLISH", "news", MESSAGE)

    def configure(self):
        ports = [free_ports(1) for _ in range(self.size)]
        self.port = ports[0]
        for port in ports:
            (folder := self.directory / str(port)).mkdir()
            role = ["--repl-diskless-sync-delay", 0] if port == self.port else ["--replicaof", LOOPBACK, self.port]
            self.add_server("redis-server", "--bind", LOOPBACK, "--port", port, "--dir", folder, "--save", "",
                            "--appendonly", "yes" if self.is_synced else "no", "--appendfsync", "always", *role)
        # With WAITAOF, writers would wait for a report that replicas send once a second.
        self.ack, wait = ("$", b"") if self.size == 1 else (":", redis_command("WAIT", "1", "0"))
        self.store_request = redis_command("XADD", "jobs", "*", "m", MESSAGE) + wait

    def call(self, commands: bytes) -> bytes:
        with Wire(LOOPBACK, self.port) as wire:
            wire.send(commands + redis_command("QUIT"))
            return wire.socket.makefile("rb").read()

    def is_ready(self):
        """Whether a write reaches all servers."""
        replicas = str(self.size - 1)
        wait = ("WAITAOF", "1") if self.is_synced else ("WAIT",)
        return self.call(redis_command("SET", "ready", "1") + redis_command(*wait, replicas, "100")).endswith(f":{replicas}\r\n+OK\r\n".encode())

    def writer(self):
        return Wire(LOOPBACK, self.port).socket

    def subscriber(self):
        wire = Wire(LOOPBACK, self.port)
        wire.send(redis_command("SUBSCRIBE", "news"))
        wire.take_through(b":1\r\n")
        return wire.socket

    def stored(self):
        yield from numbers(self.call(redis_command("XRANGE", "jobs", "-", "+")))

"""Hypha, NATS and Redis behind one interface, with equal durability, replication and security, for bench_peers.py."""

import abc
import contextlib
import json
import re
import socket
import ssl
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from benchmarks.bench_steps import ON_SERVER_CORE
from benchmarks.measuring import Pipe
from support import nats_wire
from support.cluster import LOOPBACK, Cluster, Process, free_ports, poll
from support.commands import hypha, succeeded
from support.rawsocket import TEXT, WebSocketWire, Wire, frame_bytes, request

#: 200 bytes. load.c replaces the digits with a sequence number.
MESSAGE = b'{"topic":"jobs","type":"requested","source":"ada","data":{"number":"@@000000000","text":"'.ljust(197, b"x") + b'"}}'
PAGE = 1000
PASSWORD = "benchmark"


def numbers(text: bytes) -> list[int]:
    return [int(digits) for digits in re.findall(rb"@@(\d{9})", text)]


@dataclass
class Client:
    """A connection for load.c, which sends the greeting once and then repeats the request."""

    socket: socket.socket
    request: bytes = b""
    greeting: bytes = b""


@dataclass(frozen=True)
class Setup:
    #: One server or three. Three all get each message, and acknowledge it when two have it.
    size: int = 1
    #: Whether only copies on disk count.
    is_synced: bool = False
    #: Whether writers use TLS and a credential.
    is_secured: bool = False


class Broker(contextlib.ExitStack, abc.ABC):
    """New servers that run inside a `with` block."""

    #: Occurs once in the response to each request of a `writer`.
    ack: str
    #: The address for the system's Python client.
    url: str

    def __init__(self, setup: Setup):
        super().__init__()
        self.setup, self.servers = setup, []
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.callback(self.kill)
        self.configure()

    def add_server(self, name: str, *arguments):
        command = [*ON_SERVER_CORE, name, *map(str, arguments)]
        self.servers.append(Process(name, command, self.directory / f"{len(self.servers)}.log"))

    def new_certificate(self) -> tuple[Path, Path]:
        certificate, key = self.directory / "certificate.pem", self.directory / "key.pem"
        subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=benchmark",
                        "-out", certificate, "-keyout", key], check=True, capture_output=True)
        return certificate, key

    def start(self):
        for server in self.servers:
            server.start()
        poll(self.is_ready, 60, f"{type(self).__name__} is ready")

    def kill(self):
        for server in self.servers:
            if server.running:
                server.kill()

    @abc.abstractmethod
    def configure(self): ...

    @abc.abstractmethod
    def is_ready(self) -> bool: ...

    @abc.abstractmethod
    def writer(self, number: int) -> Client:
        """Stores messages."""

    @abc.abstractmethod
    def publisher(self) -> Client: ...

    @abc.abstractmethod
    def subscriber(self) -> Client:
        """With three servers, it connects to another one than the publisher."""

    @abc.abstractmethod
    def stored(self) -> Iterator[int]:
        """Reads all stored messages, and yields their sequence numbers."""


class SwarmBroker(Broker):
    """A system that also has signals, chats and tasks, or the commands to build them."""

    @abc.abstractmethod
    def signaller(self) -> Client:
        """Reinforces one signal. Each response has `ack` once."""

    @abc.abstractmethod
    def signal_count(self) -> int: ...

    @abc.abstractmethod
    def chat(self) -> tuple[Client, Client]:
        """The speaker and the listener of a new chat."""

    @abc.abstractmethod
    def chat_history(self) -> Iterator[int]: ...

    @abc.abstractmethod
    def run_tasks(self, ids: range):
        """Posts these tasks, then claims them, and then completes them. The requests of each phase are pipelined."""

    @abc.abstractmethod
    def completed_tasks(self) -> int: ...


class Hypha(SwarmBroker):
    ack = "HTTP/1.1 201"

    def configure(self):
        size, flags, headers = self.setup.size, [], {}
        if self.setup.is_secured:
            (key := self.directory / "cluster.key").write_text(succeeded(hypha("key", "new")))
            headers["Authorization"] = "Bearer " + succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip()
            # A node uses TLS on every address but the loopback's.
            self.tls_port = free_ports(1)
            flags = ["--key-file", str(key), "--http", f"0.0.0.0:{self.tls_port}"]
        cluster = Cluster(size, self.directory, profile="lan", extra=flags, durable=self.setup.is_synced, wrap=lambda _: ON_SERVER_CORE)
        self.callback(Cluster.live.remove, cluster)
        self.servers, self.node, self.url, self.pipe = cluster.nodes, cluster[0], cluster[0].url, None
        self.node.session.headers.update(headers)
        self.events_path = "/api/events" + ("" if size == 1 else "?ack=2" if self.setup.is_synced else "?ack=mem:2")

    def is_ready(self):
        return all(node.is_ready(self.setup.size) for node in self.servers)

    def call(self, method: str, path: str, body: dict) -> dict:
        response = self.node.request(method, path, json=body)
        assert response.ok, response.text
        return response.json()

    def numbers_in(self, path: str, **options) -> Iterator[int]:
        while path:
            response = self.node.get(path, **options)
            assert response.ok, response.text
            yield from numbers(response.content)
            path = response.links.get("next", {}).get("url")

    def writer(self, number):
        if not self.setup.is_secured:
            return Client(Wire(LOOPBACK, self.node.http).socket, request("POST", self.events_path, MESSAGE))
        agent = f"a{number:02}"
        token = self.call("POST", "/api/access/tokens", {"subject": agent})["token"]
        post = request("POST", self.events_path, MESSAGE.replace(b"ada", agent.encode()), (f"Authorization: Bearer {token}",))
        return Client(Wire(LOOPBACK, self.tls_port).socket, post)

    def publisher(self):
        # A mask of zeros leaves the digits readable.
        command = b'{"type":"publish","event":%b}' % MESSAGE
        return Client(WebSocketWire(LOOPBACK, self.node.http).socket, frame_bytes(TEXT, length=len(command))[:-4] + bytes(4) + command)

    def subscriber(self, topic="jobs", query=""):
        wire = WebSocketWire(LOOPBACK, self.servers[-1].http, f"/ws{query}").text({"type": "subscribe", "filter": {"topic": topic}, "ref": "1"})
        wire.take_through(b"subscribed")
        return Client(wire.socket)

    def stored(self):
        return self.numbers_in(f"/api/events?topic=jobs&limit={PAGE}")

    def signaller(self):
        reward = {"type": "reward", "scope": "ui", "trace_id": "t", "agent_id": "ada", "payload": {"pattern": "p", "value": 0.1, "n": "@@000000000"}}
        return Client(Wire(LOOPBACK, self.node.http).socket, request("POST", "/api/events", json.dumps(reward).encode()))

    def signal_count(self):
        assert self.node.get("/api/signals/ui/p").json()["strength"] > 0
        return len(set(self.numbers_in(f"/api/events?scope=ui&limit={PAGE}")))

    def chat(self):
        for agent in "ada", "bob":
            self.call("PUT", f"/api/agents/{agent}", {})
        self.call("POST", "/api/chats", {"id": "plans", "created_by": "ada", "participants": ["bob"]})
        post = request("POST", "/api/chats/plans/messages", json.dumps({"content": "@@000000000".ljust(200, "x")}).encode(), ("Hypha-Agent: ada",))
        return Client(Wire(LOOPBACK, self.node.http).socket, post), self.subscriber("Messages", "?agent=bob")

    def chat_history(self):
        return self.numbers_in(f"/api/chats/plans/messages?limit={PAGE}", headers={"Hypha-Agent": "bob"})

    def post_all(self, requests: list[tuple[str, bytes]]) -> list[bytes]:
        self.pipe.socket.sendall(b"".join(request("POST", path, body) for path, body in requests))
        responses = [self.pipe.response() for _ in requests]
        assert all(status < 300 for status, _ in responses), max(responses)
        return [body for _, body in responses]

    def run_tasks(self, ids):
        if not self.pipe:
            self.pipe = Pipe(self.node)
            self.callback(self.pipe.socket.close)
            self.call("PUT", "/api/agents/ada", {})
        self.post_all([("/api/tasks", b'{"id":"t%d","created_by":"ada","description":"%b"}' % (id, b"x" * 200)) for id in ids])
        claims = self.post_all([(f"/api/tasks/t{id}/claim", b'{"agent_id":"ada"}') for id in ids])
        results = [json.dumps({"agent_id": "ada", "token": json.loads(claim)["token"], "result": 42}).encode() for claim in claims]
        self.post_all([(f"/api/tasks/t{id}/complete", result) for id, result in zip(ids, results)])

    def completed_tasks(self):
        return sum(map(len, self.node.pages(f"/api/tasks?status=completed&limit={PAGE}")))


class NATS(Broker):
    """Clients connect to the stream's leader. Publish-subscribe uses a subject outside the stream, and thus core NATS."""

    ack = '"seq":'

    def configure(self):
        size = self.setup.size
        self.ports, routes = [free_ports(1) for _ in range(size)], [f"nats://{LOOPBACK}:{free_ports(1)}" for _ in range(size)]
        self.port, settings = self.ports[0], self.directory / "nats.conf"
        self.url, self.options, self.context, security = f"nats://{LOOPBACK}:{self.port}", {}, None, []
        settings.write_text("jetstream { sync_interval: always }" if self.setup.is_synced else "jetstream {}")
        if self.setup.is_secured:
            certificate, key = self.new_certificate()
            self.options, self.context = {"auth_token": PASSWORD}, ssl.create_default_context(cafile=certificate)
            self.context.check_hostname = False
            security = ["--tls", "--tlscert", certificate, "--tlskey", key, "--auth", PASSWORD]
        for port, route in zip(self.ports, routes):
            cluster = ["--cluster_name", "bench", "--cluster", route, "--routes", ",".join(routes)] if size > 1 else []
            self.add_server("nats-server", "-c", settings, "-js", "-sd", self.directory / str(port), "-a", LOOPBACK, "-p", port, "-n", port,
                            *cluster, *security)

    def connect(self, subject: str, port: int | None = None) -> nats_wire.Wire:
        wire = nats_wire.Wire(f"{LOOPBACK}:{port or self.port}", self.options, self.context)
        wire.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        wire.exchange(f"SUB {subject} 1\r\n")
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
        stream = {"name": "jobs", "subjects": ["jobs"], "num_replicas": self.setup.size, "storage": "file" if self.setup.is_synced else "memory"}
        self.call("STREAM.CREATE.jobs", stream)
        if self.setup.size == 1:
            return True
        cluster = self.call("STREAM.INFO.jobs", {})["cluster"]
        self.port = int(cluster.get("leader", self.port))
        return "leader" in cluster and [replica["current"] for replica in cluster["replicas"]] == [True, True]

    def writer(self, number):
        # The server's INFO comes before the TLS handshake.
        wire = Wire(LOOPBACK, self.port)
        wire.take_through(b"\r\n")
        greeting = f"CONNECT {json.dumps({'verbose': False} | self.options)}\r\nSUB inbox.{number} 1\r\n"
        return Client(wire.socket, nats_wire.Wire.publication("jobs", MESSAGE, f"inbox.{number}"), greeting.encode())

    def publisher(self):
        return Client(self.connect("unused").socket, b"PUB news %d\r\n%b\r\n" % (len(MESSAGE), MESSAGE))

    def subscriber(self):
        wire = self.connect("news", next((port for port in self.ports if port != self.port), None))
        # Core NATS drops messages until the publisher's server knows of the subscription.
        probe = self.connect("unused")
        with probe.socket:
            poll(lambda: probe.exchange("PUB news 0\r\n\r\n") and b"MSG" in wire.exchange(""), 10, "the subscription has spread")
        return Client(wire.socket)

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


class Redis(SwarmBroker):
    """A stream at a primary, which may have two replicas."""

    def configure(self):
        self.ports = [free_ports(1) for _ in range(self.setup.size)]
        self.port = self.writer_port = self.ports[0]
        self.url, self.login, self.worker, security = f"redis://{LOOPBACK}:{self.port}", b"", None, []
        if self.setup.is_secured:
            (certificate, key), self.writer_port, self.login = self.new_certificate(), free_ports(1), redis_command("AUTH", PASSWORD)
            security = ["--tls-port", self.writer_port, "--tls-cert-file", certificate, "--tls-key-file", key, "--tls-auth-clients", "no",
                        "--requirepass", PASSWORD]
        for port in self.ports:
            (folder := self.directory / str(port)).mkdir()
            role = ["--repl-diskless-sync-delay", 0] if port == self.port else ["--replicaof", LOOPBACK, self.port]
            self.add_server("redis-server", "--bind", LOOPBACK, "--port", port, "--dir", folder, "--save", "",
                            "--appendonly", "yes" if self.setup.is_synced else "no", "--appendfsync", "always", *role, *security)
        # With WAITAOF, writers would wait for a report that replicas send once a second.
        self.ack, self.wait = ("$", b"") if self.setup.size == 1 else (":", redis_command("WAIT", "1", "0"))

    def call(self, commands: bytes) -> bytes:
        with Wire(LOOPBACK, self.port) as wire:
            wire.send(self.login + commands + redis_command("QUIT"))
            return wire.socket.makefile("rb").read()

    def number(self, *command: str) -> int:
        """The reply to a command, which may be an integer or a string."""
        return int(self.call(redis_command(*command)).split()[-2].lstrip(b":"))

    def is_ready(self):
        """Whether a write reaches all servers."""
        replicas = str(self.setup.size - 1)
        wait = ("WAITAOF", "1") if self.setup.is_synced else ("WAIT",)
        return self.call(redis_command("SET", "ready", "1") + redis_command(*wait, replicas, "100")).endswith(f":{replicas}\r\n+OK\r\n".encode())

    def writer(self, number):
        return Client(Wire(LOOPBACK, self.writer_port).socket, redis_command("XADD", "jobs", "*", "m", MESSAGE) + self.wait, self.login)

    def publisher(self):
        return Client(Wire(LOOPBACK, self.port).socket, redis_command("PUBLISH", "news", MESSAGE))

    def subscriber(self):
        wire = Wire(LOOPBACK, self.ports[-1])
        wire.send(redis_command("SUBSCRIBE", "news"))
        wire.take_through(b":1\r\n")
        return Client(wire.socket)

    def stored(self):
        yield from numbers(self.call(redis_command("XRANGE", "jobs", "-", "+")))

    def signaller(self):
        return Client(Wire(LOOPBACK, self.port).socket, redis_command("ZINCRBY", "ui", "1", "p"))

    def signal_count(self):
        return self.number("ZSCORE", "ui", "p")

    def chat(self):
        send = redis_command("XADD", "jobs", "*", "m", MESSAGE) + redis_command("PUBLISH", "news", MESSAGE)
        return Client(Wire(LOOPBACK, self.port).socket, send), self.subscriber()

    def chat_history(self):
        return self.stored()

    def call_all(self, commands: list[tuple[str, ...]]) -> bytes:
        self.worker.send(b"".join(redis_command(*command) for command in [*commands, ("PING",)]))
        replies = self.worker.take_through(b"+PONG\r\n")
        assert b"\n-" not in b"\n" + replies, replies
        return replies

    def run_tasks(self, ids):
        if not self.worker:
            self.worker = self.enter_context(Wire(LOOPBACK, self.port))
            self.call_all([("XGROUP", "CREATE", "tasks", "workers", "0", "MKSTREAM")])
        self.call_all([("XADD", "tasks", f"1-{id}", "description", "x" * 200) for id in ids])
        assert self.call_all([("XREADGROUP", "GROUP", "workers", "ada", "COUNT", "1", "STREAMS", "tasks", ">")] * len(ids)).count(b"description") == len(ids)
        self.call_all([command for id in ids for command in [("HSET", "results", str(id), "42"), ("XACK", "tasks", "workers", f"1-{id}")]])

    def completed_tasks(self):
        return self.number("HLEN", "results")

"""The node under test, its subscribers, and helpers that send requests and check the responses."""

import json
import resource
import selectors
import signal
import socket
import struct
import subprocess
import threading
import time
import uuid
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from support import nats_wire, schemas
from support.callers import peers_only
from support.clocks import compile_library
from support.cluster import Cluster, Node, clean_environment, hypha_binary, poll
from support.probes.inputs import GET, KIB, MINUTE, POST, bus, publish, semp
from support.probes.table import Probe
from support.rawsocket import CLOSE, PONG, Response, WebSocketWire, Wire, frame_bytes
from support.readers import EventStream

PATIENCE_S = 120
# A receive buffer for clients that do not read, so that the backlog builds up in the node and not in the kernel.
SMALL_BUFFER = 4 * KIB


def hypha(*arguments) -> str:
    return subprocess.run([hypha_binary(), *arguments], capture_output=True, text=True, check=True, env=clean_environment()).stdout.strip()


class Socket(WebSocketWire):
    def exchange(self, message: dict) -> dict:
        """Sends a message and returns its response, skipping events."""
        self.text(json.dumps({"ref": 0} | message, separators=(",", ":")).encode())
        while True:
            opcode, payload = self.next_frame()
            assert opcode != CLOSE, f"the node closed the WebSocket: {payload!r}"
            if payload and ("ref" in (response := json.loads(payload)) or response["type"] == "error"):
                return response

    def subscribe(self, **options) -> "Socket":
        response = self.exchange({"type": "subscribe", **options})
        assert response["type"] == "subscribed", response
        return self


class Subscribers:
    """One subscriber of each kind. A thread discards their input and looks only for the marker of `check`."""

    def __init__(self, target: "Target"):
        self.target, self.marker = target, uuid.uuid4().hex
        self.served, self.ended, self.is_stopping = set(), set(), False
        conditions = [{kind: ">", "payload": {"mark": self.marker, "n": n}} for kind in ("topic", "scope") for n in range(32)]
        nats = target.nats()
        nats.exchange("SUB > 1\r\nSUB > workers 2\r\n")
        pong = frame_bytes(PONG)
        self.clients = {
            "WebSocket": (target.socket().subscribe(filters=[{"topic": ">"}, {"scope": ">"}]), pong),
            "WebSocket with payload filters": (target.socket().subscribe(filters=conditions), pong),
            "WebSocket for signals": (target.socket().subscribe(signals=True), pong),
            "event stream": (target.stream({"topic": ">"}), b""),
            # Any subscriber may fall behind and be disconnected. By default, its group would then refuse the probe's events.
            "queue group": (target.stream({"topic": ">", "ack": "auto", "max_in_flight": 1_000, "when_full": "drop"}, group="subscribers"), b""),
            "NATS": (nats, b"PONG\r\n"),
        }
        self.thread = threading.Thread(target=self.drain, daemon=True)
        self.thread.start()

    def drain(self):
        marker, tails = self.marker.encode(), dict.fromkeys(self.clients, b"")
        next_pong = time.monotonic() + 20
        with selectors.DefaultSelector() as selector:
            for kind, (client, _) in self.clients.items():
                selector.register(client.socket, selectors.EVENT_READ, kind)
            while not self.is_stopping:
                for key, _ in selector.select(0.02):
                    kind, data = key.data, b""
                    with suppress(OSError):
                        data = key.fileobj.recv(256 * KIB)
                    if not data:
                        self.ended.add(kind)
                        selector.unregister(key.fileobj)
                    elif marker in tails[kind] + data:
                        self.served.add(kind)
                    tails[kind] = (tails[kind] + data[-64:])[-64:]
                if time.monotonic() > next_pong:
                    next_pong += 20
                    for client, pong in self.clients.values():
                        with suppress(OSError):
                            client.socket.sendall(pong)

    def check(self):
        """Every subscriber still receives events, unless the node has counted it as too slow and disconnected it."""
        mark = {"mark": self.marker, "n": 0}
        self.target.send(publish(bus(mark, type="mark")))
        self.target.send(publish(semp(payload=mark | {"pattern": self.marker})))
        for kind in self.clients:
            poll(lambda: kind in self.served or kind in self.ended, PATIENCE_S, f"the subscriber ({kind}) receives an event")
        if lost := self.ended - self.served:
            dropped = self.target.metric("subscriber_dropped_total")
            assert len(lost) <= dropped, f"these subscribers were disconnected, {dropped} of them as too slow: {lost}"

    def stop(self):
        self.is_stopping = True
        self.thread.join()
        for client, _ in self.clients.values():
            client.socket.close()


class Target:
    """A running node. Requests are the bytes that `probes.inputs` builds. Connections are closed when the probe ends."""

    def __init__(self, cluster: Cluster, cleanup: ExitStack):
        self.cluster, self.node, self.directory, self.cleanup = cluster, cluster[0], cluster.directory, cleanup
        # The start of the latest request, for messages.
        self.step = ""
        self.clients = []
        cleanup.callback(self.disconnect)
        self.attach()
        cleanup.callback(lambda: self.subscribers.stop())

    def attach(self):
        self.connection = self.connect()
        self.subscribers = Subscribers(self)
        self.attached = len(self.clients)

    def disconnect(self, first: int = 0):
        while len(self.clients) > first:
            self.clients.pop().socket.close()

    def finish(self):
        """Closes the probe's connections at once. The node must stay healthy and continue to serve the subscribers."""
        self.disconnect(self.attached)
        self.connection = self.connect()
        self.subscribers.check()
        self.read("/health")

    # Connections

    def own(self, client):
        # Close with a reset: tens of thousands of connections in TIME_WAIT would use up the local ports.
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.clients.append(client)
        return client

    def connect(self, port: int | None = None, **options) -> Wire:
        return self.own(Wire(self.node.host, port or self.node.http, seconds=PATIENCE_S, **options))

    def socket(self, path: str = "/ws", **options) -> Socket:
        return self.own(Socket(self.node.host, self.node.http, path, seconds=PATIENCE_S, **options))

    def stream(self, query: dict, **options) -> EventStream:
        stream = self.own(EventStream(self.node, query, seconds=PATIENCE_S, **options))
        assert stream.head.status == 200, stream.head
        return stream

    def nats(self, node=None, **options) -> nats_wire.Wire:
        return self.own(nats_wire.Wire((node or self.node).nats, options))

    # Requests

    def exchange(self, request: bytes, wire: Wire | None = None) -> Response:
        self.note(request)
        response = (wire or self.connection).send(request).response()
        line, is_whole, _ = request.partition(b" HTTP/")
        if is_whole and "{}:{}".format(*(wire or self.connection).address) in Node.addresses:
            schemas.check(*line.decode().split(" ", 1), response.status, response.headers.get("content-type"), response.body)
        if not wire and response.headers.get("connection") == "close":
            self.connection = self.connect()
        return response

    def note(self, request: bytes):
        self.step = f"{request[:70].partition(b' HTTP/')[0].decode()} ({len(request):,} bytes)"

    def require(self, response: Response, status: int | None, detail: str = ""):
        is_expected = response.status == status if status else 200 <= response.status < 300
        assert is_expected, f"{self.step}{detail}: expected {status or '2xx'}, got {response.status} {response.body[:300]!r}"

    def send(self, request: bytes, status: int | None = None, wire: Wire | None = None):
        """Returns the JSON of the response, which must have this status, or 2xx by default."""
        response = self.exchange(request, wire)
        self.require(response, status)
        return json.loads(response.body) if response.body else None

    def get(self, path: str, **options):
        return self.send(GET(path, **options))

    def read(self, *paths: str, **options):
        for path in paths:
            self.get(path, **options)

    def search(self, request: bytes):
        """Repeats a search while it gets 503, because each attempt adds only some text to the index."""
        for _ in range(10_000):
            if (response := self.exchange(request)).status != 503:
                break
        self.require(response, 200)
        return json.loads(response.body)

    def credential(self, subject: str) -> tuple[str]:
        """The header with a new token for an agent, to which the default limits of a caller apply."""
        return (f"Authorization: Bearer {self.send(POST('/api/access/tokens', {'subject': subject}))['token']}",)

    def count_until(self, refused: int, limit: int, build) -> int:
        """Sends `build(0)`, `build(1)`, … until one gets the status `refused`. Returns how many succeeded before."""
        for number in range(limit):
            if (response := self.exchange(build(number))).status == refused:
                return number
            self.require(response, None)
        raise AssertionError(f"{self.step}: none of {limit} requests got {refused}")

    def metric(self, name: str) -> float:
        lines = self.exchange(GET("/metrics")).body.decode().splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"hypha_{name} "))

    def await_metric(self, name: str, value: float):
        def is_reached():
            assert (found := self.metric(name)) == value, found
            return True

        poll(is_reached, PATIENCE_S, f"hypha_{name} is {value}")

    def boundary(self, limit: int, build, refused: int, beyond: int = 1):
        """`build(limit + beyond)` gets the status `refused`, and `build(limit)` succeeds. Returns the JSON of the latter."""
        self.send(build(limit + beyond), refused)
        return self.send(build(limit))

    def fill(self, count: int, build, refused: int | None = None, wire: Wire | None = None):
        """`build(0)` to `build(count - 1)` succeed, sent as a pipeline. Then `build(count)` gets the status `refused`."""
        wire, done = wire or self.connection, 0
        while done < count:
            # The window must fit into the socket buffers, because the node stops reading while responses are unread.
            window, size = [], 0
            while done + len(window) < count and len(window) < 256 and size < 64 * KIB:
                window.append(build(done + len(window)))
                size += len(window[-1])
            self.note(window[0])
            self.step = f"{len(window)} × {self.step}"
            wire.send(b"".join(window))
            for _ in window:
                done += 1
                self.require(wire.response(), None, f", request {done} of {count}")
        if refused:
            self.send(build(count), refused)

    def publish_all(self, count: int, build):
        """Publishes the events `build(0)` to `build(count - 1)` in arrays of 1,000."""
        for first in range(0, count, 1_000):
            self.send(publish([build(number) for number in range(first, min(count, first + 1_000))]))

    def hold(self, count: int, build, metric: str, refused: int = 503) -> list[Wire]:
        """`count` requests wait, each on a connection of its own, as the gauge `metric` shows. One more is refused."""
        self.note(build(0))
        wires = [self.connect().send(build(number)) for number in range(count)]
        self.await_metric(metric, count)
        self.send(build(count), refused)
        return wires

    def burst(self, count: int, request: bytes) -> Counter:
        """Completes `count` requests at once while the peer is frozen, and counts the statuses of the responses."""
        self.note(request)
        wires = [self.connect().send(request[:-1]) for _ in range(count)]
        with self.frozen_peer():
            for wire in wires:
                wire.send(request[-1:])
            return Counter(wire.response().status for wire in wires)

    # Faults and time

    @contextmanager
    def frozen_peer(self):
        """The peer stops responding. It counts as alive until the failure detector gives up, after several seconds."""
        self.cluster[1].child.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.cluster[1].child.send_signal(signal.SIGCONT)

    def advance(self, seconds: int):
        """Moves the node's clocks ahead. That times out every connection, so the subscribers connect again."""
        self.subscribers.stop()
        file = self.directory / "shift"
        total = int(file.read_text().split()[0]) + seconds
        (self.directory / "shift.new").write_text(f"{total} {total}")
        (self.directory / "shift.new").rename(file)
        poll(lambda: self.node.alive(), PATIENCE_S, "the node responds after the jump")
        self.attach()

    def await_expiry(self, path: str, seconds: int):
        """A resource exists until shortly before `seconds` have passed, and is gone shortly after."""
        self.advance(seconds - 5 * MINUTE)
        self.read(path)
        self.advance(10 * MINUTE)
        poll(lambda: self.send(GET(path), 404), PATIENCE_S, f"{path} is gone")


@contextmanager
def running(probe: Probe, directory: Path):
    """Yields the target for a probe. Afterwards the node must shut down cleanly."""
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    wrap = ("prlimit", f"--nofile={probe.open_files}") if probe.open_files else ()
    if probe.shifted_clock:
        (directory / "shift").write_text("0 0")
        wrap += ("env", f"LD_PRELOAD={compile_library(directory)}", f"CLOCK_SHIFT={directory / 'shift'}")
    flags = probe.flags
    if probe.keyed:
        (directory / "key").write_text(hypha("key", "new"))
        flags += peers_only(directory / "key")
    cluster = nats_wire.with_nats(Cluster(1 + probe.peer, directory, "lan", flags, wrap=lambda _: wrap, durable=probe.durable))
    with ExitStack() as cleanup:
        cleanup.callback(cluster.stop)
        target = Target(cluster.start(), cleanup)
        try:
            yield target
        except (AssertionError, OSError) as error:
            if not target.node.running:
                raise AssertionError(f"the node died at {target.step}:\n{target.node.log(40)}") from error
            raise

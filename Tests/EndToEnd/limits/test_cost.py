"""The instructions that a release build spends on one operation. After an optimisation, lower the expected number."""

import contextlib
import itertools
import json
import ssl
import uuid

import pytest

from support import instructions, nats_wire
from support.cluster import LOOPBACK, Cluster, free_ports
from support.commands import hypha, succeeded
from support.rawsocket import TEXT, WebSocketWire, Wire, frame_bytes, request

MARGIN = 0.15
PIPELINED, ROUNDS = 256, 8
MESSAGE = {"topic": "jobs", "type": "requested", "source": "ada", "data": {"text": "x" * 127}}
REWARD = {"type": "reward", "scope": "ui", "trace_id": "t1", "agent_id": "ada", "payload": {"pattern": "passkeys", "value": 0.1}}
#: By name: the expected instructions, with Swift 6.3 on x86-64; the function that prepares the operation; and the options of `Rig`.
OPERATIONS = {}


def operation(expected: int, **options):
    """Registers a function that takes a `Rig`, and returns a number of operations and a function that performs them."""
    def register(prepare):
        OPERATIONS[prepare.__name__] = expected, prepare, options
        return prepare
    return register


def encoded(value) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


class Rig(contextlib.ExitStack):
    """A cluster whose last node is counted. Writers connect to the first node, and subscribers to the last."""

    def __init__(self, directory, size=1, is_secured=False):
        super().__init__()
        self.tls_port, self.headers, flags = free_ports(1), (), []
        if is_secured:
            (key := directory / "cluster.key").write_text(succeeded(hypha("key", "new")))
            flags = ["--key-file", str(key), "--http", f"0.0.0.0:{self.tls_port}"]
        self.cluster = Cluster(size, directory, profile="lan", extra=flags, durable=is_secured,
                               wrap=lambda index: instructions.counting(directory) if index == size - 1 else ())
        self.first, self.counted = self.cluster[0], self.cluster[-1]
        if is_secured:
            self.first.session.headers["Authorization"] = "Bearer " + succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip()
        self.callback(self.cluster.stop)
        nats_wire.with_nats(self.cluster).start(seconds=300)
        self.http = self.enter_context(Wire(LOOPBACK, self.first.http, seconds=120))

    def secure(self):
        """Reconnects over TLS, as a caller without limits: callgrind makes each request take fifty times as long."""
        token = self.first.post("/api/access/tokens", {"subject": "ada", "roles": ["operator"]}).json()["token"]
        self.http, self.headers = self.enter_context(Wire(LOOPBACK, self.tls_port, seconds=120)), (f"Authorization: Bearer {token}",)
        context = ssl.create_default_context(cadata=self.first.get("/authority.pem").text)
        context.check_hostname = False
        self.http.socket = context.wrap_socket(self.http.socket)

    def call(self, method: str, path: str, body=None, *headers: str, times: int = 1):
        """Pipelines a request, and returns the last response."""
        self.http.send(request(method, path, b"" if body is None else encoded(body), (*self.headers, *headers)) * times)
        for _ in range(times):
            response = self.http.response()
            assert response.status < 300, response.body
        return response

    def socket(self, node, query="") -> WebSocketWire:
        return self.enter_context(WebSocketWire(LOOPBACK, node.http, f"/ws{query}", seconds=120))

    def subscriber(self, query="", **fields) -> WebSocketWire:
        socket = self.socket(self.counted, query).text({"type": "subscribe", "ref": 1, "filter": {"topic": "jobs"}} | fields)
        assert socket.next_message()["type"] == "subscribed"
        return socket

    def claim(self, task: str):
        self.call("POST", "/api/tasks", {"id": task, "created_by": "ada", "description": "sum the ledger"})
        return json.loads(self.call("POST", f"/api/tasks/{task}/claim", {"agent_id": "ada", "lease_ms": 3_600_000}).body)["token"]


def receive(socket: WebSocketWire, count: int, kind: str = "event"):
    while count:
        found = socket.next_message()["type"]
        assert found != "error"
        count -= found == kind


def repeated(rounds: int, size: int, work):
    def run():
        for _ in range(rounds):
            work()
    return rounds * size, run


def posts(rig: Rig, event: dict, subscribers: list[WebSocketWire]):
    def work():
        rig.call("POST", "/api/events", event, times=PIPELINED)
        for subscriber in subscribers:
            receive(subscriber, PIPELINED)
    return repeated(ROUNDS, PIPELINED, work)


@operation(12_300)
def publish_on_a_websocket(rig):
    publisher, subscriber = rig.socket(rig.first), rig.subscriber()

    def work():
        publisher.send(frame_bytes(TEXT, encoded({"type": "publish", "event": MESSAGE})) * PIPELINED)
        receive(subscriber, PIPELINED)
        receive(publisher, PIPELINED, "published")
    return repeated(ROUNDS, PIPELINED, work)


@operation(11_800)
def post(rig):
    return posts(rig, MESSAGE, [])


@operation(13_900)
def post_to_ten_subscribers(rig):
    return posts(rig, MESSAGE, [rig.subscriber() for _ in range(10)])


@operation(6_600)
def post_in_an_array(rig):
    return repeated(ROUNDS, PIPELINED, lambda: rig.call("POST", "/api/events", [MESSAGE] * PIPELINED))


@operation(20_000, is_secured=True)
def post_with_a_token_tls_and_a_disk(rig):
    rig.secure()
    return posts(rig, MESSAGE, [])


@operation(26_200)
def post_with_an_id_and_a_clock(rig):
    subscriber, clock = rig.subscriber(cursor=""), rig.call("GET", "/api/agents").headers["hypha-clock"]

    def work():
        nonlocal clock
        clock = rig.call("POST", "/api/events", {"id": str(uuid.uuid4())} | MESSAGE, f"Hypha-Clock: {clock}").headers["hypha-clock"]
        receive(subscriber, 1)
    return repeated(300, 1, work)


@operation(18_600)
def publish_over_nats(rig):
    publisher, subscriber = nats_wire.Wire(rig.first.nats), nats_wire.Wire(rig.first.nats)
    rig.enter_context(publisher.socket)
    rig.enter_context(subscriber.socket)
    subscriber.exchange("SUB news 1\r\n")

    def work():
        publisher.send(publisher.publication("news", encoded(MESSAGE)) * PIPELINED)
        for _ in range(PIPELINED):
            subscriber.message()
    return repeated(ROUNDS, PIPELINED, work)


@operation(9_300, size=2)
def event_at_a_receiving_peer(rig):
    return posts(rig, MESSAGE, [rig.subscriber()])


@operation(18_800)
def emit_a_signal(rig):
    return posts(rig, REWARD, [rig.subscriber(filter={"scope": "ui"})])


@operation(29_800)
def read_a_signal(rig):
    rig.call("POST", "/api/events", REWARD)
    return repeated(300, 1, lambda: rig.call("GET", "/api/signals/ui/passkeys"))


@operation(107_000)
def chat_message(rig):
    for agent in "ada", "bob":
        rig.call("PUT", f"/api/agents/{agent}", {})
    rig.call("POST", "/api/chats", {"id": "plans", "created_by": "ada", "participants": ["bob"]})
    listener = rig.subscriber("?agent=bob", filter={"topic": "Messages"})

    def work():
        rig.call("POST", "/api/chats/plans/messages", {"content": "hello" * 20}, "Hypha-Agent: ada")
        listener.take_through(b"hello" * 20)
    return repeated(150, 1, work)


@operation(184_000)
def change_a_manifest(rig):
    rig.call("PUT", "/api/agents/ada", {"status": "active", "capabilities": ["sql", "search"], "public_profile": {"name": "Ada"}})
    statuses = itertools.cycle(["busy", "active"])
    return repeated(100, 1, lambda: rig.call("PATCH", "/api/agents/ada", {"status": next(statuses)}, "Hypha-Agent: ada"))


@operation(326_000)
def step_of_a_journal(rig):
    rig.call("PUT", "/api/agents/ada", {})
    token, socket, steps, head = rig.claim("durable"), rig.socket(rig.first, "?agent=ada"), itertools.count(), None

    def work():
        nonlocal head
        entry = {"name": f"step{next(steps)}", "value": 42, "arguments": "0123456789abcdef"}
        socket.text({"type": "journal", "ref": 1, "task": "durable", "token": token, "after": head, "entries": [entry]})
        head = socket.next_message()["data"]["head"]
    return repeated(60, 1, work)


@operation(1_062_000)
def post_claim_and_complete_a_task(rig):
    rig.call("PUT", "/api/agents/ada", {})
    names = (f"t{number}" for number in itertools.count())

    def work():
        name = next(names)
        rig.call("POST", f"/api/tasks/{name}/complete", {"agent_id": "ada", "token": rig.claim(name), "result": {"sum": 42}})
    return repeated(30, 1, work)


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_operation_costs_no_more_than_before(name, tmp_path):
    instructions.require()
    expected, prepare, options = OPERATIONS[name]
    with Rig(tmp_path, **options) as rig:
        count, work = prepare(rig)
        cost = instructions.instructions(rig.counted, work) / count
    print(f"{name}: {cost:,.0f} instructions")
    assert cost == pytest.approx(expected, rel=MARGIN)

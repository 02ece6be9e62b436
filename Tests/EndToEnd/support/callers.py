"""Clusters that require a token, and clients that use one credential over HTTP, streams, /ws and NATS."""

import contextlib
import functools
import json
import signal
import ssl
import time
import uuid

import pytest
import requests

from support import nats_wire, netns
from support.cluster import Cluster, poll
from support.commands import hypha, succeeded
from support.rawsocket import CLOSE, TEXT, Wire, frame_bytes, request

# The statuses with which a node may refuse a hostile request.
REFUSED = (400, 403, 413, 422)
UPGRADE = ("Upgrade: websocket", "Connection: Upgrade", "Sec-WebSocket-Version: 13", f"Sec-WebSocket-Key: {'A' * 22}==")
# The address of the first test host on the clients' network (netns.py).
NETWORK_HOST, NETWORK_PORT = "198.19.0.1", 5443


def secret() -> str:
    """A text that appears nowhere unless the test puts it there."""
    return "S" + uuid.uuid4().hex


def event(topic: str, data=None, source: str = "boss", **fields) -> dict:
    return {"topic": topic, "type": "t", "source": source, "data": data, **fields}


@functools.cache
def operator_token(key: str) -> str:
    return succeeded(hypha("key", "show", "--token", HYPHA_KEY=key)).strip()


class Client:
    """One credential at one node. With the token None, it sends no credential."""

    def __init__(self, node, token: str | None, tenant: str | None = None, name: str = "nats", token_id: str | None = None):
        self.node, self.token, self.tenant, self.name, self.token_id = node, token, tenant, name, token_id
        self.headers = {"Authorization": token and f"Bearer {token}", "Hypha-Tenant": tenant}
        self.header_lines = tuple(f"{name}: {value}" for name, value in self.headers.items() if value)

    def at(self, node) -> "Client":
        """The same credential at another node, as soon as that node accepts it."""
        client = Client(node, self.token, self.tenant, self.name, self.token_id)
        poll(lambda: client.get("/api/access/me").status_code == 200, 10, f"{node.name} accepts the token")
        if self.tenant:
            # That route accepts the cluster key before the node has joined a new tenant.
            poll(lambda: client.get("/api/context").status_code != 503, 10, f"{node.name} serves {self.tenant}")
        return client

    def request(self, method: str, path: str, body=None, headers=None) -> requests.Response:
        return self.node.request(method, path, json=body, headers=self.headers | (headers or {}))

    def get(self, path: str, headers=None) -> requests.Response:
        return self.request("GET", path, headers=headers)

    def ok(self, method: str, path: str, body=None, headers=None):
        """Asserts that the request succeeds, and returns the JSON of the response."""
        reply = self.request(method, path, body, headers)
        assert reply.status_code < 300, f"{method} {path}: {reply.status_code} {reply.text[:500]}"
        return reply.json() if reply.content else None

    def denied(self, method: str, path: str, body=None, headers=None):
        """Asserts that the request is refused for lack of a credential or a grant."""
        reply = self.request(method, path, body, headers)
        assert reply.status_code in (401, 403), f"{method} {path}: {reply.status_code} {reply.text[:500]}"

    def events(self, topic: str) -> list[dict]:
        return self.ok("GET", f"/api/events/topic/{topic}?limit=1000")

    def send(self, method: str, path: str, body=None) -> Wire:
        """Sends a request on a new connection and does not wait for the response."""
        data = b"" if body is None else json.dumps(body).encode()
        return Wire(self.node.host, self.node.http, 20).send(request(method, path, data, self.header_lines))

    def stream(self, path: str) -> Wire:
        wire = self.send("GET", path)
        assert wire.response(head=True).status == 200, path
        return wire

    def socket(self, path: str = "/ws") -> "Socket":
        return Socket(self, path)

    def nats(self) -> nats_wire.Wire:
        return nats_wire.Wire(self.node.nats, {"auth_token": self.token, "name": self.name})


class Socket(Wire):
    """A connection to /ws. Its methods return None once the node has closed it."""

    def __init__(self, client: Client, path: str):
        super().__init__(client.node.host, client.node.http, 20)
        self.send(request("GET", path, headers=UPGRADE + client.header_lines))
        assert self.response().status == 101

    def next_message(self) -> dict | None:
        while self.buffer or self.fill():
            first, length = self.take(2)
            if length >= 126:
                length = int.from_bytes(self.take(2 if length == 126 else 8))
            payload = self.take(length)
            if first & 0x0F == CLOSE:
                break
            if first & 0x0F == TEXT:
                return json.loads(payload)
        return None

    def wait_for(self, **fields) -> dict | None:
        """The next message that has these fields."""
        deadline = time.monotonic() + 20
        while (message := self.next_message()) and not fields.items() <= message.items():
            assert time.monotonic() < deadline, f"no message with {fields} came"
        return message

    def command(self, command: dict) -> dict | None:
        """Sends a command and returns the response to it."""
        ref = secret()
        return self.send(text_frame(command | {"ref": ref})).wait_for(ref=ref)


def text_frame(message: dict) -> bytes:
    return frame_bytes(TEXT, json.dumps(message).encode())


def read_until(wire: Wire, text: str) -> str:
    """Everything up to `text` or the end of the connection. Fails if neither comes."""
    deadline = time.monotonic() + 10
    while text.encode() not in wire.buffer and wire.fill():
        assert time.monotonic() < deadline, f"only heartbeats or other data came instead of {text!r}: {wire.buffer[-500:]!r}"
    return wire.buffer.decode(errors="replace")


def drain(wire: Wire, quiet: float = 0.2) -> str:
    """Everything until the connection ends or has been silent for `quiet` seconds."""
    wire.socket.settimeout(quiet)
    with contextlib.suppress(OSError):
        while wire.fill():
            pass
    return wire.buffer.decode(errors="replace")


def nats_api(connection: nats_wire.Wire, call: dict) -> str:
    """Sends a request to `$HYPHA.api`. Returns the response, the error, or nothing if the connection is closed."""
    inbox, body = f"_INBOX.{secret()}", json.dumps(call)
    try:
        received = connection.exchange(f"SUB {inbox} 1\r\nPUB $HYPHA.api {inbox} {len(body)}\r\n{body}\r\n")
        # An INFO may come first, and ends like the response.
        while b"MSG" not in received and b"-ERR" not in received and (more := connection.until(b"}\r\n")):
            received += more
    except ConnectionError:
        return ""
    return received.decode()


def tls_context() -> ssl.SSLContext:
    """A client context that accepts any server certificate: these tests are about the node's checks."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


def tls_wire(context: ssl.SSLContext | None = None, session: ssl.SSLSession | None = None) -> Wire:
    """A connection to the network port of a node that the fixture `networked` has started."""
    wire = Wire(NETWORK_HOST, NETWORK_PORT)
    wire.socket = (context or tls_context()).wrap_socket(wire.socket, session=session)
    return wire


def peers_only(key_file) -> tuple[str, ...]:
    """The flags of a node whose peers need a key, but whose local clients need no token."""
    return "--key-file", str(key_file), "--anonymous", "operator"


class Secured(Cluster):
    """Nodes with a key and a NATS port. `operator` and `nobody` are clients of the first node."""

    def __init__(self, directory, size: int = 1, flags=(), anonymous: str | None = None, **options):
        self.key, self.key_file = succeeded(hypha("key", "new")).strip(), directory / "cluster.key"
        self.key_file.write_text(self.key)
        extra = ["--key-file", str(self.key_file), *(["--anonymous", anonymous] if anonymous else []), *flags]
        super().__init__(size, directory, extra=extra, **options)
        nats_wire.with_nats(self)
        self.nobody = Client(self[0], None)
        self.use_key(self.key)

    def use_key(self, key: str):
        self.operator = Client(self[0], operator_token(key))
        for node in self:
            node.session.headers["Authorization"] = self.operator.headers["Authorization"]

    def client(self, name: str, *grants: str, role: str | None = None, tenant: str | None = None, **fields) -> Client:
        """A client with a new token. The token has the role `agent` unless grants or a role are given."""
        body = {"subject": name, "grants": list(grants), "roles": [role] if role else [], **fields}
        made = Client(self[0], self.operator.token, tenant).ok("POST", "/api/access/tokens", body)
        return Client(self[0], made["token"], name=name, token_id=made["id"])

    def agent(self, name: str, *grants: str, **options) -> Client:
        """Like `client`, for an agent that has a manifest."""
        self.operator.ok("PUT", f"/api/agents/{name}", {})
        return self.client(name, *grants, **options)

    def role(self, name: str, *grants: str, **limits: int):
        self.operator.ok("PUT", f"/api/access/roles/{name}", {"grants": list(grants)} | ({"limits": limits} if limits else {}))

    def revoke(self, client: Client):
        self.operator.ok("DELETE", f"/api/access/tokens/{client.token_id}")

    def tenant(self, name: str) -> Client:
        """Creates a tenant, and returns a client with which the cluster's operator works in it."""
        self.operator.ok("PUT", f"/api/access/tenants/{name}")
        return Client(self[0], self.operator.token, name).at(self[0])

    def restart(self):
        """Kills all nodes, starts them again, and waits until they accept writes."""
        for node in self:
            node.kill()
        self.start()
        for node in self:
            poll(lambda: node.emit(event("restarted")), 10, f"{node.name} accepts writes")


@contextlib.contextmanager
def paused(node):
    """Stops the node's process. It then finds everything that was sent meanwhile in one turn."""
    node.child.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.child.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def running(directory, *arguments, **options):
    cluster = Secured(directory, *arguments, **options)
    try:
        yield cluster.start()
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    """One `Secured` node for all tests of a module."""
    with running(tmp_path_factory.mktemp("shared")) as cluster:
        yield cluster


@pytest.fixture
def secured(tmp_path_factory):
    """Starts `Secured` clusters that end with the test: `secured(2, durable=True)`."""
    with contextlib.ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(running(tmp_path_factory.mktemp("secured"), *arguments, **options))


@pytest.fixture
def networked(tmp_path_factory):
    """Like `secured`, for one node that also listens on a network address. The test runs in the node's namespace."""
    netns.require()
    with netns.Hosts(1) as hosts, netns.inside(hosts.names[0]), contextlib.ExitStack() as stack:
        def start(*flags: str, **options) -> Secured:
            flags = ["--http", f"{NETWORK_HOST}:{NETWORK_PORT}", *flags]
            return stack.enter_context(running(tmp_path_factory.mktemp("networked"), flags=flags, **options))

        yield start

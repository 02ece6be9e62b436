"""HTTP requests on the WebSocket /ws/requests (docs/reference/websocket.md)."""

import json
import random
import signal

import pytest

from support.callers import UPGRADE, Secured, event
from support.cluster import poll
from support.rawsocket import BINARY, Response, WebSocketWire, Wire, request

WAIT = ("POST", "/api/bus/mailbox/ada/take?wait_ms=20000")


class Requests(WebSocketWire):
    def __init__(self, node, headers=(), query=""):
        Wire.__init__(self, node.host, node.http, 20)
        assert self.send(request("GET", "/ws/requests" + query, headers=UPGRADE + headers)).response().status == 101

    def submit(self, method: str, path: str, body=None, headers=()) -> "Requests":
        return self.frame(BINARY, request(method, path, b"" if body is None else json.dumps(body).encode(), headers))

    def next_response(self) -> Response:
        opcode, message = self.next_frame()
        assert opcode == BINARY, message
        head, _, body = message.partition(b"\r\n\r\n")
        status, *lines = head.decode().split("\r\n")
        return Response(int(status.split()[1]), dict(line.split(": ", 1) for line in lines), body)

    def ask(self, *arguments, **options) -> Response:
        return self.submit(*arguments, **options).next_response()


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    cluster = Secured(tmp_path_factory.mktemp("secured"))
    try:
        yield cluster.start()
    finally:
        cluster.stop()


def message(receiver: str) -> dict:
    return {"sender": "bob", "receiver": receiver, "content": 1, "message_type": "notification"}


def test_a_request_that_waits_does_not_delay_later_ones(one):
    with Requests(one) as socket:
        published = socket.submit(*WAIT).ask("POST", "/api/events", event("later"))
        assert (published.status, published.headers["Hypha-Request"]) == (201, "2")
        assert one.post("/api/bus/messages", message("ada")).ok
        taken = socket.next_response()
        assert (taken.status, taken.headers["Hypha-Request"], len(json.loads(taken.body))) == (200, "1", 1)


def test_a_response_that_depends_on_a_gateway_arrives(one):
    call = {"model": "unknown", "messages": [{"role": "user", "content": "Hi"}]}
    with Requests(one) as socket:
        assert socket.ask("POST", "/api/costs/estimate", call).status == 503


def test_a_closed_connection_abandons_its_requests(one):
    with Requests(one) as socket:
        socket.submit("POST", "/api/bus/mailbox/gone/take?wait_ms=20000").ask("GET", "/health")
        open_sockets = one.metric("hypha_websockets")
    poll(lambda: one.metric("hypha_websockets") < open_sockets, 10, "the node notices the end")
    assert one.post("/api/bus/messages", message("gone")).ok
    assert len(one.post("/api/bus/mailbox/gone/take", None).json()) == 1


def test_a_clock_covers_all_earlier_responses(one):
    repeated = event("clocks", id="5f0c7a3e-1111-4222-8333-444455556666")
    with Requests(one) as socket:
        first, second, again = (socket.ask("POST", "/api/events", it) for it in (repeated, event("clocks"), repeated))
    assert again.status == 200
    assert first.headers["Hypha-Clock"] != second.headers["Hypha-Clock"] == again.headers["Hypha-Clock"]


@pytest.mark.parametrize(("text", "status"), [
    (b"", 400), (b"{}", 400), (request("GET", "/health") * 2, 400), (request("POST", "/api/events", b"{}")[:-1], 400),
    (request("POST", "/api/events", headers=("Transfer-Encoding: chunked",)) + b"0\r\n\r\n", 400),
    (request("GET", "/health", headers=("Authorization: Bearer x",)), 400), (request("GET", "/health", headers=("Hypha-Tenant: x",)), 400),
    pytest.param(request("GET", "/health", headers=("X: " + "x" * 17_000,)), 431, id="long head"),
    (request("GET", "/api/nothing"), 404), (request("HEAD", "/health"), 501), (request("GET", "/api/stream"), 501),
    (request("GET", "/ws"), 501), (request("POST", "/api/blobs", b"x"), 501), (request("POST", "/mcp", b"{}"), 501),
    (request("POST", "/v1/chat/completions", b"{}"), 501),
])
def test_an_unsuitable_message_is_refused_and_the_connection_continues(one, text, status):
    with Requests(one) as socket:
        assert socket.frame(BINARY, text).next_response().status == status
        assert socket.ask("GET", "/health").headers["Hypha-Request"] == "2"


def test_every_damaged_request_gets_one_response(one):
    generator = random.Random(1)
    valid = request("POST", "/api/events?ack=local", json.dumps(event("damaged")).encode(), ("Hypha-Agent: ada", "Hypha-Clock: AQ"))
    with Requests(one) as socket:
        for number in range(1, 1_001):
            text = bytearray(valid)
            start = generator.randrange(len(text))
            text[start:start + generator.choice([0, 1, 1, 4, 1_000])] = generator.choices(b"\r\n\0\xff :%/?&019aZ", k=generator.randrange(3))
            response = socket.frame(BINARY, bytes(text)).next_response()
            assert (response.headers["Hypha-Request"], response.status == 500) == (str(number), False), text


def test_a_page_of_another_site_cannot_connect(one):
    with Wire(one.host, one.http) as wire:
        assert wire.send(request("GET", "/ws/requests", headers=(*UPGRADE, "Origin: http://evil.example"))).response().status == 403


def test_pending_requests_are_limited(one):
    with Requests(one) as socket:
        for number in range(256):
            socket.submit("POST", f"/api/bus/mailbox/idle{number}/take?wait_ms=20000")
        refused = socket.ask("GET", "/health")
        assert (refused.status, refused.headers["Hypha-Request"]) == (429, "257")


@pytest.mark.parametrize("durable", [False, True])
def test_large_responses_slow_the_requests_down_and_all_arrive(make_cluster, durable):
    [node] = make_cluster(1, durable=durable).start()
    node.request("PUT", "/api/context/global/large", json={"value": "x" * 500_000}).raise_for_status()
    with Requests(node) as socket:
        socket.submit("POST", "/api/events", event("a"))
        for _ in range(100):
            socket.submit("GET", "/api/context/global/large")
        socket.submit("PUT", "/api/context/global/last", {"value": 1})
        for _ in range(100):
            assert node.get("/api/context/global/last").status_code == 404
        assert [socket.next_response().status for _ in range(102)] == [201, *[200] * 100, 201]


def test_the_handshake_needs_a_valid_credential(secured):
    revoked = secured.client("revoked")
    secured.revoke(revoked)
    for client in secured.nobody, revoked:
        with Wire(secured[0].host, secured[0].http) as wire:
            assert wire.send(request("GET", "/ws/requests", headers=UPGRADE + client.header_lines)).response().status == 401


def test_a_ticket_replaces_the_token_of_the_handshake(secured):
    client = secured.client("page")
    own, other = (client.ok("POST", f"/api/access/tickets?path={path}")["ticket"] for path in ("/ws/requests", "/ws"))
    with Wire(secured[0].host, secured[0].http) as wire:
        assert wire.send(request("GET", f"/ws/requests?ticket={other}", headers=UPGRADE)).response().status == 401
    with Requests(secured[0], query=f"?ticket={own}") as socket:
        assert json.loads(socket.ask("GET", "/api/access/me").body)["subject"] == "page"
        secured.revoke(client)
        assert socket.ask("GET", "/api/access/me").status == 401


def test_changes_of_rights_apply_to_an_open_connection(secured):
    secured.role("writer", "write topic a", "act agent writer")
    client = secured.client("writer", role="writer")
    with Requests(secured[0], client.header_lines) as socket:
        def statuses():
            return [socket.ask("POST", "/api/events", event(topic, source="writer")).status for topic in "ab"]
        assert statuses() == [201, 403]
        secured.role("writer", "write topic b", "act agent writer")
        assert statuses() == [403, 201]
        secured.revoke(client)
        assert socket.ask("POST", "/api/events", event("b", source="writer")).status == 401
        assert socket.closed_with() == 1008


def test_requests_stay_in_the_tenant_of_the_handshake(secured):
    tenant = secured.tenant("acme")
    with Requests(secured[0], tenant.header_lines) as socket:
        assert socket.ask("POST", "/api/events", event("tenant")).status == 201
    assert (len(tenant.events("tenant")), secured.operator.events("tenant")) == (1, [])


def test_a_node_that_shuts_down_responds_before_it_closes(make_cluster):
    node = make_cluster(1).start()[0]
    with Requests(node) as socket:
        socket.submit(*WAIT).ask("GET", "/health")
        node.child.send_signal(signal.SIGTERM)
        assert socket.next_response().headers["Hypha-Request"] == "1"
        assert socket.closed_with() == 1001

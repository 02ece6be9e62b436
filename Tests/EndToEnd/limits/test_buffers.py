"""Credentials are checked before bodies, and the buffers of all connections have total limits."""

import contextlib
import json
import select

import pytest

from support import nats_wire
from support.callers import Client, event, tls_wire
from support.cluster import poll
from support.gateways import post
from support.memory import resident_bytes
from support.rawsocket import TEXT, Wire, frame_bytes, request

MIB = 1 << 20
CHAT = "/v1/chat/completions"
ONE_GIB = {"wrap": lambda _: ("prlimit", f"--as={1 << 30}", "--core=0")}
FRAMINGS = [("Content-Length: 1000000",), ("Transfer-Encoding: chunked",), ("Content-Length: 9", "Expect: 100-continue")]


@pytest.fixture
def keep():
    """Keeps a connection open until the end of the test."""
    with contextlib.ExitStack() as stack:
        def keep(wire):
            stack.callback(wire.socket.close)
            return wire

        yield keep


def connect(client: Client, port: int | None = None) -> Wire:
    return Wire(client.node.host, port or client.node.http, 60, receive_buffer=4_096)


def head(client: Client, path: str, *headers: str, method: str = "POST") -> bytes:
    return request(method, path, headers=(*client.header_lines, "Content-Type: application/json", *headers))


def strangers(cluster) -> list[Client]:
    revoked = cluster.client("revoked")
    cluster.revoke(revoked)
    return [revoked, *(Client(cluster[0], token) for token in (None, "hyt_0123456789ab_x", "hyt_acme.0123456789ab_x", "hyo_x"))]


@pytest.mark.parametrize("framing", FRAMINGS, ids=["length", "chunked", "expect"])
def test_a_request_without_a_valid_credential_is_refused_before_its_body(shared, framing):
    routes = [("POST", CHAT, 401), ("POST", "/api/events", 401), ("POST", "/mcp", 401), ("GET", "/health", 401), ("GET", "/docs", 401),
              ("POST", "/nowhere", 404)]
    for client in strangers(shared):
        for method, path, status in routes:
            with Wire(client.node.host, client.node.http) as wire:
                assert wire.send(head(client, path, *framing, method=method)).response().status == status, (client.token, path)
                assert wire.ends()


def test_an_early_refusal_is_audited(secured):
    cluster = secured()
    with connect(cluster.nobody) as wire:
        assert wire.send(head(Client(cluster[0], "hyt_0123456789ab_x"), "/api/events", *FRAMINGS[0])).response().status == 401
    poll(lambda: "authentication.failed" in [e["type"] for e in cluster.operator.events("hypha.audit")], 10, "the audit event")


def test_a_nats_client_without_a_token_is_refused_before_its_payload(shared, keep):
    client = keep(nats_wire.Wire(shared[0].nats, None))
    client.send(b"PUB a 1000000\r\n" + b"x" * 6_000)
    assert b"Authorization Violation" in client.until(b"\r\n")


@pytest.mark.parametrize("path", ["/openapi.json", "/nowhere"])
def test_a_client_without_a_token_that_does_not_read_holds_a_few_kib(shared, keep, path):
    node, size = shared[0], len(shared.nobody.get(path).content)
    wire = keep(connect(shared.nobody))
    wire.socket.settimeout(1)
    with contextlib.suppress(TimeoutError):
        wire.send(request("GET", path) * 60_000)
    poll(lambda: node.metric("hypha_client_input_bytes") > 0, 60, "the node has stopped reading")
    assert node.metric("hypha_client_input_bytes") + node.metric("hypha_client_output_bytes") < 64 << 10
    wire.socket.settimeout(20)
    assert [len(wire.response().body) for _ in range(10)] == [size] * 10


# Each of these functions leaves an unfinished body or message on a new connection.


def long_body(client, wire=None):
    return (wire or connect(client)).send(head(client, CHAT, f"Content-Length: {32 * MIB}") + bytes(8 * MIB))


def chunked_body(client):
    return connect(client).send(head(client, CHAT, "Transfer-Encoding: chunked") + b"1000000\r\n" + bytes(8 * MIB))


def partial_frame(client):
    return client.socket().send(frame_bytes(TEXT, length=MIB) + bytes(MIB - 1))


def partial_payload(client):
    wire = client.nats()
    with contextlib.suppress(ConnectionError):
        wire.send(b"PUB a %d\r\n" % MIB + bytes(MIB))
    return wire


def assert_others_finish_their_uploads(cluster, flood, open_wire=connect):
    """The others begin before the flood, so they are the oldest, and again after it."""
    uploads = [(client, request("POST", "/api/events", json.dumps(event("t", "x" * 900_000, source="ada")).encode(), client.header_lines))
               for client in (cluster.client("ada"), cluster.operator)]
    begun = [open_wire(client).send(data[:-1]) for client, data in uploads]
    flood()
    poll(lambda: cluster[0].metric("hypha_client_evictions_total") > 0, 60, "the limit is reached")
    assert resident_bytes(cluster[0].child.pid) < 350 * MIB
    for wire, (_, data) in zip(begun, uploads, strict=True):
        with wire:
            assert [wire.send(rest).response().status for rest in (data[-1:], data)] == [201, 201]


@pytest.mark.parametrize("leave, count", [(long_body, 40), (chunked_body, 50), (partial_frame, 400), (partial_payload, 400)])
def test_the_caller_with_the_most_unfinished_input_gives_way(secured, keep, leave, count):
    cluster = secured(**ONE_GIB)
    mallory, wires = cluster.client("mallory"), []
    assert_others_finish_their_uploads(cluster, lambda: wires.extend(keep(leave(mallory)) for _ in range(count)))
    for wire in wires:
        wire.socket.close()
    poll(lambda: cluster[0].metric("hypha_client_input_bytes") == 0, 30, "the memory is free")


def test_a_tenant_gains_nothing_from_many_small_callers(secured, keep):
    cluster = secured()
    cluster.tenant("acme")
    many = [cluster.client(f"m{number}", tenant="acme") for number in range(180)]
    assert_others_finish_their_uploads(cluster, lambda: [keep(connect(c)).send(head(c, CHAT, "Content-Length: 800000")) for c in many])


def test_the_limits_hold_over_tls(networked, keep):
    cluster = networked(**ONE_GIB)
    mallory = cluster.client("mallory")
    assert keep(tls_wire()).send(head(cluster.nobody, CHAT, *FRAMINGS[0])).response().status == 401
    announcement = head(mallory, CHAT, f"Content-Length: {32 * MIB}")
    assert_others_finish_their_uploads(cluster, lambda: [keep(tls_wire()).send(announcement) for _ in range(40)], lambda _: tls_wire())


@pytest.mark.parametrize("has_token", [False, True])
def test_one_client_cannot_take_all_tls_connections(networked, keep, has_token):
    cluster = networked(wrap=lambda _: ("prlimit", "--nofile=200"))
    mallory, ada = cluster.client("mallory") if has_token else cluster.nobody, cluster.client("ada")
    statuses = [keep(tls_wire()).send(head(mallory, "/api/events", method="GET")).response().status for _ in range(140)]
    assert statuses[-1] == 503
    for client in (ada, cluster.operator) * 8:
        assert keep(tls_wire()).send(head(client, "/api/events", method="GET")).response().status == 200


def socket_subscriber(client, number):
    wire = client.socket()
    assert wire.command({"type": "subscribe", "filters": [{"topic": "big"}, {"topic": f"own{number}"}]})["type"] == "subscribed"
    return wire


def nats_subscriber(client, _):
    wire = client.nats()
    wire.exchange("SUB big 1\r\n")
    return wire


@pytest.mark.parametrize("subscribe", [socket_subscriber, nats_subscriber])
def test_the_caller_with_the_largest_backlogs_gives_way(secured, keep, subscribe):
    cluster = secured(**ONE_GIB)
    mallory, slow = cluster.client("mallory"), keep(socket_subscriber(cluster.client("ada"), 0))
    wires = [keep(subscribe(mallory, number)) for number in range(100)]
    for _ in range(8):
        cluster.operator.ok("POST", "/api/events", event("big", "x" * 1_000_000))
        assert cluster[0].metric("hypha_client_output_bytes") <= 128 * MIB
    assert cluster[0].metric("hypha_client_evictions_total") > 0 and resident_bytes(cluster[0].child.pid) < 350 * MIB
    assert all(len(json.dumps(slow.next_message())) > 1_000_000 for _ in range(8))
    for wire in wires:
        wire.socket.close()
    poll(lambda: cluster[0].metric("hypha_client_output_bytes") == 0, 30, "the memory is free")


def test_the_gateway_has_a_node_check_the_key_and_limits_the_bodies(secured, gateways, providers, keep):
    cluster = secured()
    gateway = gateways(cluster, environment={"HYPHA_TOKEN": cluster.operator.token}, providers={"p": {"url": providers().url}}, models={"m": "p/m"})
    for client in strangers(cluster):
        for framing in FRAMINGS:
            response = keep(connect(client, gateway.port)).send(head(client, "/v1/messages", *framing)).response()
            assert (response.status, json.loads(response.body)["error"]["type"]) == (401, "authentication_error")
    mallory = cluster.client("mallory")
    wires = [keep(long_body(mallory, connect(mallory, gateway.port))) for _ in range(20)]
    refused = [wire.response().status for wire in wires if select.select([wire.socket], [], [], 0)[0]]
    assert len(refused) >= 12 and set(refused) == {503}
    for client in (cluster.client("ada"), cluster.operator):
        assert post(gateway, {"model": "m", "messages": [{"role": "user", "content": "x" * 100_000}]}, key=client.token).status_code == 200


def test_more_tokens_give_a_caller_no_larger_share_of_a_gateway(secured, gateways, providers, keep):
    cluster = secured()
    gateway = gateways(cluster, environment={"HYPHA_TOKEN": cluster.operator.token}, providers={"p": providers()})
    ada, tokens = cluster.client("ada"), [cluster.client("mallory") for _ in range(12)]
    wires = [keep(long_body(client, connect(client, gateway.port))) for client in (ada, ada, *tokens)]
    refused = [bool(select.select([wire.socket], [], [], 0)[0]) for wire in wires]
    assert refused[:2] == [False, False] and any(refused)

"""Pipelined requests to any route keep their order and share syncs, and a connection's caller ends with its token."""

import json
import time

import pytest

from support import clocks
from support.acks import stopped, wait_linked
from support.callers import Client, event, paused, text_frame, tls_wire
from support.cluster import poll
from support.rawsocket import Wire, request

SYNCS = "hypha_commit_seconds_count"


def call(client: Client, method: str, path: str, body=None, *headers: str) -> bytes:
    return request(method, path, b"" if body is None else json.dumps(body).encode(), client.header_lines + headers)


def post(client: Client, data=None, *headers: str, query: str = "") -> bytes:
    return call(client, "POST", "/api/events" + query, event("jobs", data, client.name), *headers)


def connect(client: Client) -> Wire:
    """A connection that has kept its caller."""
    wire = Wire(client.node.host, client.node.http, 30)
    assert wire.send(post(client)).response().status == 201
    return wire


def statuses(wire: Wire, count: int) -> list[int]:
    return [wire.response().status for _ in range(count)]


@pytest.mark.parametrize("transport", ["plain", "tls"])
def test_mixed_routes_keep_their_order_and_share_syncs(request, transport):
    cluster = request.getfixturevalue("networked" if transport == "tls" else "secured")(durable=True)
    ada, node, rounds = cluster.agent("ada"), cluster[0], 40
    with tls_wire() if transport == "tls" else Wire(node.host, node.http, 30) as wire:
        clock = "Hypha-Clock: " + wire.send(post(ada)).response().headers["hypha-clock"]
        trace = f"traceparent: 00-{'a' * 32}-{'b' * 16}-01"
        local = "Hypha-Ack: local"  # A read would wait for the writes before it that need a copy.
        requests = b"".join(
            post(ada, number, clock, trace, local)
            + call(ada, "PUT", "/api/context/global/k", {"value": number}, "Hypha-Agent: ada", local)
            + call(ada, "POST", "/api/events", {}, local)
            + call(ada, "GET", "/api/context/global/k", None, clock)
            + call(ada, "GET", "/api/access/tokens")
            for number in range(rounds))
        before = node.metric(SYNCS)
        wire.send(requests)
        for number in range(rounds):
            posted, put, invalid, read, denied = (wire.response() for _ in range(5))
            assert [posted.status, put.status < 300, invalid.status, denied.status] == [201, True, 400, 403]
            assert json.loads(posted.body)["data"] == json.loads(read.body)["value"] == number
        assert node.metric(SYNCS) - before < rounds


def test_the_responses_of_the_server_itself_keep_their_place(secured):
    cluster = secured(durable=True)
    ada = cluster.client("ada")
    others = [
        (call(ada, "GET", "/health"), 200), (call(ada, "GET", "/nowhere"), 404), (call(ada, "OPTIONS", "/api/events"), 204),
        (post(ada, None, "Hypha-Clock: !"), 400), (post(ada, None, "Origin: https://evil.example"), 403),
        (post(Client(cluster[0], "nonsense")), 401), (post(cluster.nobody), 401), (call(ada, "GET", "/clients/hypha.mjs"), 200),
        (call(ada, "PUT", "/api/context/global/k", {"value": 1}, "Hypha-Agent: bob"), 403),
    ]
    with connect(ada) as wire:
        wire.send(b"".join(post(ada) * 2 + other for other, _ in others))
        assert statuses(wire, 3 * len(others)) == [status for _, other in others for status in (201, 201, other)]


@pytest.mark.parametrize("query", ["", "?ack=1"])
def test_a_request_keeps_its_caller_if_it_waits_behind_a_write_that_waits_for_the_disk(secured, query):
    ada = secured(durable=True).agent("ada")
    with connect(ada) as wire:
        wire.send((post(ada, query=query) + call(ada, "POST", "/api/bus/mailbox/ada/take?wait_ms=20")) * 5)
        assert statuses(wire, 10) == [201, 200] * 5


def test_a_request_that_waits_holds_back_the_later_ones(secured):
    cluster = secured(2, durable=True, flags=["--clock-wait", "300ms"])
    wait_linked(list(cluster), 2)
    ada = cluster.client("ada")
    unknown = "Hypha-Clock: " + clocks.token(("ab" * 8, 1))
    question = call(ada, "POST", "/api/request?timeout_ms=300", event("questions", None, "ada"))
    with connect(ada) as wire:
        wire.send(post(ada, 1) + post(ada, 2, unknown) + post(ada, 3) + question + post(ada, 4, query="?ack=2") + post(ada, 5))
        replies = [wire.response() for _ in range(6)]
    assert [reply.status for reply in replies] == [201, 201, 201, 504, 201, 201]
    assert [json.loads(reply.body)["data"] for reply in replies if reply.status == 201] == [1, 2, 3, 4, 5]
    assert sorted(found["data"] for found in ada.events("jobs") if found.get("data")) == [1, 2, 3, 4, 5]


def test_a_write_that_waits_for_its_clock_does_not_overtake_one_that_waits_for_its_level(secured):
    cluster = secured(2, durable=True, flags=["--clock-wait", "50ms", "--ack-timeout", "1s"])
    wait_linked(list(cluster), 2)
    ada = cluster.client("ada")
    invalid = call(ada, "POST", "/api/events?ack=2", {}, "Hypha-Clock: " + clocks.token(("ab" * 8, 1)))
    with connect(ada) as wire, stopped(cluster[1]):
        wire.send(call(ada, "PUT", "/api/context/global/k?ack=2", {"value": 1}) + invalid + post(ada))
        assert statuses(wire, 3) == [504, 400, 201]


def test_a_proxy_can_send_the_requests_of_several_callers_on_one_connection(secured):
    cluster = secured(durable=True)
    ada, bob, acme = cluster.client("ada"), cluster.client("bob"), cluster.tenant("acme")
    senders = [ada, ada, bob, acme, acme, ada, cluster.operator, acme, bob]
    with connect(ada) as wire:
        wire.send(b"".join(call(sender, "PUT", f"/api/context/global/{at}", {"value": at}) for at, sender in enumerate(senders)))
        assert [json.loads(wire.response().body)["value"] for _ in senders] == list(range(len(senders)))
        for at, sender in enumerate(senders):
            assert acme.get(f"/api/context/global/{at}").status_code == (200 if sender is acme else 404)
        as_bob = event("jobs", None, "bob")
        wire.send(b"".join(call(sender, "POST", "/api/events", as_bob) for sender in (bob, ada, bob, cluster.nobody)))
        assert statuses(wire, 4) == [201, 403, 201, 401]


def test_a_revocation_takes_effect_in_the_middle_of_a_pipeline(secured):
    cluster = secured(durable=True)
    admin = cluster.client("admin", role="operator")
    with connect(admin) as wire:
        wire.send(post(admin) * 3 + call(admin, "DELETE", f"/api/access/tokens/{admin.token_id}") + post(admin) * 3)
        assert [status if status > 300 else "ok" for status in statuses(wire, 7)] == ["ok"] * 4 + [401] * 3


@pytest.mark.parametrize("change, status", [("revoke", 401), ("revoke parent", 401), ("narrow role", 403)])
def test_a_change_of_access_reaches_idle_connections_at_all_nodes(secured, change, status):
    cluster = secured(2)
    cluster.role("poster", "write topic jobs", "act agent {me}")
    parent = cluster.client("ada", "write cluster tokens", role="poster")
    made = parent.ok("POST", "/api/access/tokens", {"subject": "ada", "roles": ["poster"]})
    ada = Client(cluster[0], made["token"], name="ada", token_id=made["id"])
    with connect(ada) as near, connect(ada.at(cluster[1])) as far:
        if change == "narrow role":
            cluster.role("poster", "write topic other", "act agent {me}")
        else:
            cluster.revoke(parent if change == "revoke parent" else ada)
        assert near.send(post(ada)).response().status == status
        cluster.operator.ok("PUT", "/api/context/global/after", {"value": 1})
        poll(lambda: cluster[1].get("/api/context/global/after").status_code == 200, 10, "the peer has the change")
        assert far.send(post(ada)).response().status == status


def test_a_token_expires_on_an_open_connection(secured):
    cluster = secured()
    expiry = time.time() + 4
    ada = cluster.client("ada", expires_at=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(expiry)))
    with connect(ada) as wire:
        time.sleep(max(0, expiry - time.time()))
        assert wire.send(post(ada)).response().status == 401


def test_the_frames_of_one_read_get_their_replies_in_order(secured):
    cluster = secured(durable=True)
    commands = [{"ref": number, "event": event("jobs", number, "ada"), "type": "publish" if number % 3 else "wrong"}
                for number in range(90)]
    with cluster.client("ada").socket() as socket:
        before = cluster[0].metric(SYNCS)
        with paused(cluster[0]):
            socket.send(b"".join(text_frame(command) for command in commands))
        replies = []
        while len(replies) < len(commands):
            replies += [message for message in [socket.next_message()] if "ref" in message]
    assert [(reply["ref"], reply["type"]) for reply in replies] == [(at, "published" if at % 3 else "error") for at in range(90)]
    assert cluster[0].metric(SYNCS) - before < 30

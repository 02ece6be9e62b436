"""Without a level, every protocol confirms a write only once a second node has it (docs/reference/storage.md)."""

import json

import pytest

from support.acks import TIMEOUT_MS, stopped, wait_linked
from support.cluster import Cluster
from support.mcp_calls import mcp
from support.nats_wire import Wire, with_nats
from support.world import call
from support.ws import Client

ORDER = {"topic": "orders", "type": "placed", "source": "ada"}
LETTER = {"sender": "ada", "receiver": "bob", "message_type": "query", "content": "Done?"}


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    cluster = Cluster(2, tmp_path_factory.mktemp("pair"), profile="lan", extra=("--ack-timeout", f"{TIMEOUT_MS}ms"))
    try:
        yield with_nats(cluster).start()
    finally:
        cluster.stop()


def by_http(node) -> bool:
    return node.post("/api/events", ORDER).ok


def by_mcp(node) -> bool:
    response = mcp(node, "tools/call", {"name": "remember", "arguments": {"key": "note", "value": 1}}, {}, "?agent=ada")
    return '"isError":true' not in response.text


def by_command(node, command: dict, confirmation: str) -> bool:
    with Client(node) as client:
        client.send(command)
        while (kind := client.read()["type"]) not in (confirmation, "error"):
            pass
        return kind == confirmation


def by_publish(node) -> bool:
    return by_command(node, {"type": "publish", "event": ORDER}, "published")


def by_send(node) -> bool:
    return by_command(node, {"type": "send", "message": LETTER}, "sent")


def by_nats_flush(node) -> bool:
    return b"PONG" in Wire(node.nats).exchange(Wire.publication("orders", b"{}"))


@pytest.mark.parametrize("write", [by_http, by_mcp, by_publish, by_send, by_nats_flush])
def test_a_write_is_not_confirmed_while_the_peer_is_silent(pair, write):
    wait_linked(pair, 2)
    assert write(pair[0])
    with stopped(pair[1]):
        assert not write(pair[0]) or pair[0].reachable() == 1


def test_a_live_event_needs_no_copy(pair):
    wait_linked(pair, 2)
    call(pair[0], "PUT", "/api/retention/ticks", {"live": True})
    with stopped(pair[1]):
        assert pair[0].post("/api/events", ORDER | {"topic": "ticks"}).status_code == 201


def test_a_plain_take_hands_over_its_messages_without_a_copy(pair):
    wait_linked(pair, 2)
    call(pair[0], "POST", "/api/bus/messages", LETTER | {"receiver": "cy"})
    taken = pair[0].post("/api/bus/mailbox/cy/take", {})
    assert len(taken.json()) == 1 and "Hypha-Ack" not in taken.headers


def test_a_waiting_write_succeeds_with_one_copy_once_its_node_knows_that_it_is_alone(make_cluster):
    first, second = make_cluster(2, extra=("--ack-timeout", "60s")).start()
    with stopped(second):
        written = first.post("/api/events", ORDER, timeout=30)
    assert (written.status_code, written.headers["Hypha-Ack"]) == (201, "mem:1")


def test_a_burst_on_a_websocket_is_slowed_down_and_not_refused(make_cluster):
    first, second = make_cluster(2, profile="lan", extra=("--ack-timeout", "60s")).start()
    count = 4_500  # More than may wait at one node.
    with Client(first) as client:
        client.unsubscribe()
        with stopped(second):
            for _ in range(count):
                client.send(json.dumps({"type": "publish", "event": ORDER}))
        assert {client.read()["type"] for _ in range(count)} == {"published"}

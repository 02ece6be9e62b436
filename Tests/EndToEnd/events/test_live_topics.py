"""Live topics, whose events enter no log. See docs/reference/retention.md#live-topics."""

import json
import uuid

import pytest

from support.access import Guarded
from support.cluster import Cluster, poll
from support.commands import Terminal
from support.events import bus, ids, topic
from support.history import eventually, join_group, open_stream, policy_path, set_policy, stored
from support.nats_wire import Wire, with_nats
from support.readers import FORMS, EventStream, Socket, open_reader
from support.world import call, respond

LENIENT = {"Prefer": "handling=lenient"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    made = with_nats(Cluster(3, tmp_path_factory.mktemp("live"), durable=True))
    try:
        yield made.start()
    finally:
        made.stop()


@pytest.fixture
def live(cluster) -> str:
    """A live topic. No node has a subscriber from an earlier test."""
    make_live(cluster, name := f"{topic()}.live")
    for node in cluster:
        await_patterns(node, 0)
    return name


def make_live(nodes, pattern: str, headers=None):
    assert respond(nodes[0], "PUT", policy_path(pattern), {"live": True}, headers).ok
    for node in nodes:
        poll(lambda: node.get(policy_path(pattern), headers=headers).ok, 20, f"{node.name} has the policy")


def await_patterns(node, count: int):
    poll(lambda: node.metric("hypha_live_peer_patterns") == count, 20, f"{node.name} knows {count} patterns of its peers")


def counted(nodes, name: str) -> list[float]:
    return [node.metric(f"hypha_live_events_{name}_total") for node in nodes]


def growth(nodes, name: str, before: list[float]) -> list[float]:
    return [now - then for now, then in zip(counted(nodes, name), before)]


def assert_refused(response):
    assert (response.status_code, response.json().get("reason")) == (409, "topic_is_live"), response.text


def test_an_event_is_not_stored_and_goes_only_to_nodes_with_a_subscriber(cluster, live):
    before = {name: counted(cluster, name) for name in ("accepted", "sent", "received", "dropped")}
    cluster[0].emit(bus(live))
    with Socket(cluster[1], {"topic": live}) as reader:
        await_patterns(cluster[0], 1)
        event = cluster[0].emit(bus(live))
        assert event["seq"] == 0 and reader.event() == event
    await_patterns(cluster[0], 0)
    cluster[0].emit(bus(live))
    assert {name: growth(cluster, name, it) for name, it in before.items()} == {
        "accepted": [3, 0, 0], "sent": [1, 0, 0], "received": [0, 1, 0], "dropped": [0, 0, 0]}
    for node in cluster:
        assert stored(node, live) == [] and node.get(f"/api/events/{event['id']}").status_code == 404


@pytest.mark.parametrize("at", [0, 1], ids=["same node", "other node"])
def test_every_protocol_publishes_and_subscribes_in_order(cluster, live, at):
    node, nats_reader, nats_writer = cluster[0], Wire(cluster[at].nats), Wire(cluster[0].nats)
    with (open_reader("stream", cluster[at], {"topic": live}) as stream, Socket(cluster[at], {"topic": live}) as socket,
          Socket(node, {"scope": "nothing"}) as writer, nats_reader.socket, nats_writer.socket):
        nats_reader.exchange(f"SUB {live} 1\r\n")
        await_patterns(node, at)
        events = [bus(live, data={"n": n}) for n in range(100)]
        assert {it["status"] for it in call(node, "POST", "/api/events", events[:25])} == {201}
        lines = node.request("POST", "/api/events", data="\n".join(map(json.dumps, events[25:50])),
                             headers={"Content-Type": "application/x-ndjson"})
        assert {it["status"] for it in lines.json()} == {201}
        for event in events[50:75]:
            writer.send({"type": "publish", "event": event})
        for _ in range(25):
            writer.next("published")
        nats_writer.exchange(b"".join(Wire.publication(live, json.dumps(it["data"]).encode()) for it in events[75:]))
        expected = [it["data"] for it in events]
        assert [stream.event()["data"] for _ in events] == expected
        assert [socket.event()["data"] for _ in events] == expected
        assert [json.loads(nats_reader.message()[1]) for _ in events] == expected
    assert stored(node, live) == []


def test_nats_wildcards_queues_and_requests_work(cluster, live):
    writer, member, reader = (Wire(node.nats, {"echo": False}) for node in cluster)
    with writer.socket, member.socket, reader.socket:
        writer.exchange(f"SUB {live} 1\r\nSUB _INBOX.live 2\r\n")
        member.exchange(f"SUB {live} workers 1\r\n")
        reader.exchange(f"SUB {live.removesuffix('live')}* 1\r\n")
        await_patterns(cluster[0], 1)
        eventually(lambda: cluster[0].metric("hypha_nats_peer_interests"), 2, "n1 knows both subscriptions")
        assert writer.exchange(Wire.publication(live, b"\xff") + Wire.publication(live, b"ask", "_INBOX.live")) == b"PONG\r\n"
        for client in member, reader:
            assert [client.message()[1] for _ in range(2)] == [b"\xff", b"ask"]
        member.send(Wire.publication("_INBOX.live", b"reply"))
        assert writer.message()[1] == b"reply"


def test_filters_apply(cluster, live):
    with Socket(cluster[1], {"topic": live, "types": ["token"], "payload": {"run": 7}}) as reader:
        await_patterns(cluster[0], 1)
        sent = [cluster[0].emit(bus(live, kind, data={"run": run})) for kind, run in [("token", 6), ("note", 7), ("token", 7)]]
        assert reader.event() == sent[-1]


def test_a_retried_event_is_delivered_once(cluster, live):
    event, before = bus(live, id=str(uuid.uuid4())), counted(cluster, "repeated")
    with Socket(cluster[2], {"topic": live}) as reader:
        for node in cluster[:2]:
            await_patterns(node, 1)
        for node in cluster[0], cluster[0], cluster[1]:
            node.emit(event)
        eventually(lambda: growth(cluster, "repeated", before), [1, 0, 1], "both repeats are recognized")
        last = cluster[1].emit(bus(live))
        assert reader.through(last["id"]) == ids([event, last])


@pytest.mark.parametrize("form", FORMS)
def test_a_cursor_covers_only_stored_events(cluster, live, form):
    kept, both = live.replace(".live", ".kept"), {"topic": live.replace(".live", ".*")}
    with open_reader(form, cluster[1], both) as reader:
        await_patterns(cluster[0], 1)
        for on in live, kept, live:
            assert cluster[0].emit(bus(on)) == reader.event()
        cursor = reader.cursor
    await_patterns(cluster[0], 0)
    cluster[0].emit(bus(live))
    missed = cluster[0].emit(bus(kept))
    with open_reader(form, cluster[2], both, cursor) as reader:
        assert reader.next("resumed")["recovered"] and reader.event() == missed
        await_patterns(cluster[0], 1)
        assert cluster[0].emit(bus(live)) == reader.event()


def test_an_ack_level_is_refused_unless_the_request_is_lenient(cluster, live):
    node, kept = cluster[0], topic()
    assert_refused(node.post("/api/events?ack=peer", bus(live)))
    assert_refused(node.post("/api/events", [bus(kept), bus(live)], headers={"Hypha-Ack": "majority"}))
    assert stored(node, kept) == []
    with Socket(node, {"scope": "nothing"}) as writer:
        writer.send({"type": "publish", "event": bus(live), "ack": "peer"})
        assert writer.next("error")["reason"] == "topic_is_live"
    assert node.post("/api/events?ack=local", bus(live)).status_code == 201
    alone = node.post("/api/events?ack=3", bus(live), headers=LENIENT)
    assert alone.status_code == 201 and "Hypha-Ack" not in alone.headers
    mixed = node.post("/api/events?ack=3", [bus(kept), bus(live)], headers=LENIENT)
    assert [it["status"] for it in mixed.json()] == [201, 201] and mixed.headers["Hypha-Ack"] == "3"


def test_uses_that_need_stored_events_are_refused(cluster, live):
    node = cluster[0]
    assert_refused(node.post("/api/batch", {"writes": [{"event": bus(live)}]}))
    assert_refused(node.post("/api/request?timeout_ms=1000", bus(live)))
    assert_refused(node.post("/api/request?timeout_ms=1000", bus(topic(), response_topic=live)))
    assert_refused(node.post("/api/workflows", {"name": "waits", "steps": [{"id": "wait", "wait": {"topic": live}}]}))
    with EventStream(node, {"topic": live}, group="starved") as stream:
        assert (stream.head.status, json.loads(stream.head.body)["reason"]) == (409, "topic_is_live")


def test_invalid_live_policies_are_refused(cluster):
    node, queued = cluster[0], topic()
    assert respond(node, "PUT", policy_path(topic()), {"live": True, "max_age_ms": 60_000}).status_code == 400
    assert respond(node, "PUT", policy_path("hypha.logs.>"), {"live": True}).status_code == 400
    with join_group(node, "workers", queued):
        response = respond(node, "PUT", policy_path(queued), {"live": True})
    assert response.status_code == 409 and "workers" in response.json()["message"]
    call(node, "DELETE", "/api/groups/workers")


def test_events_are_stored_again_without_the_policy(cluster, live):
    with Socket(cluster[1], {"topic": live}) as reader:
        call(cluster[0], "DELETE", policy_path(live))
        event = cluster[0].emit(bus(live))
        assert reader.event() == event
    set_policy(cluster[0], live, live=True)
    cluster[0].emit(bus(live))
    assert stored(cluster[0], live) == [event["id"]]


def test_the_command_line(cluster):
    terminal, name = Terminal(cluster[0]), topic()
    assert terminal.values(f"retention set {name} --live")[0]["live"] is True
    assert [it["topic"] for it in terminal.values("retention list") if it.get("live")].count(name) == 1
    assert terminal.values(f"event publish {name} token 1 --agent ada")[0]["seq"] == 0
    assert terminal.values(f"event list --topic {name}") == []


@pytest.mark.parametrize("restarted", [0, 1], ids=["publisher", "subscriber"])
def test_delivery_continues_after_a_node_restarts(cluster, live, restarted):
    def deliver(reader):
        await_patterns(cluster[0], 1)
        assert cluster[0].emit(bus(live)) == reader.event()

    with Socket(cluster[1], {"topic": live}) as reader:
        deliver(reader)
        cluster[restarted].kill()
        if restarted == 1:
            await_patterns(cluster[0], 0)
        cluster[restarted].start()
        cluster.wait_ready()
        if restarted == 0:
            return deliver(reader)
    with Socket(cluster[1], {"topic": live}) as reader:
        deliver(reader)


def test_grants_and_tenants_apply(tmp_path):
    def subscribe(headers) -> EventStream:
        return EventStream(cluster[1], {"topic": "tokens.>"}, headers=[f"{name}: {value}" for name, value in headers.items()])

    def publish(on: str, headers=None):
        return cluster[0].post("/api/events", bus(on), headers=headers)

    cluster = Guarded(tmp_path)
    try:
        cluster.start().operate("tenant", "create", "acme")
        acme = cluster.token("admin", "--role", "operator", "--tenant", "acme")
        ada = cluster.token("ada", "--can", "act agent ada,write topic tokens.ada,read topic tokens.>,not read topic tokens.secret")
        make_live(cluster, "tokens.>")
        assert publish("tokens.ada", acme).status_code == 201, "a policy belongs to one tenant"
        make_live(cluster, "tokens.>", acme)
        with subscribe(ada) as restricted, subscribe(acme) as tenant, open_stream(cluster[1], {"topic": "tokens.>"}) as operator:
            for headers in None, acme:
                poll(lambda: "hypha_live_peer_patterns 1" in cluster[0].get("/metrics", headers=headers).text, 20, "n1 knows the pattern")
            assert publish("tokens.secret", ada).status_code == 403
            sent = [publish(*it) for it in [("tokens.secret",), ("tokens.ada", acme), ("tokens.ada", ada)]]
            assert [it.status_code for it in sent] == [201] * 3
            secret, foreign, own = (it.json() for it in sent)
            assert [operator.event(), operator.event()] == [secret, own]
            assert restricted.event() == own and tenant.event() == foreign
    finally:
        cluster.stop()

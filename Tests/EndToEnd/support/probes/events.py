"""Probes for events, subscriptions, signals, the graph, batches, queue groups, messages and shared context."""

import json
import time

import pytest
from hypha_cluster import Client, NonRetryableError
from hypha_cluster._frameworks import ConversationLog, block

from support.cluster import poll
from support.probes.inputs import (
    ALL,
    DELETE,
    GET,
    KIB,
    MIB,
    MINUTE,
    PATCH,
    POST,
    PUT,
    SHAPES,
    bus,
    encode,
    fields,
    local,
    name,
    names,
    nested,
    numbers,
    publish,
    semp,
    sized,
    text,
    tiny_fields,
    uid,
    words,
)
from support.probes.table import Section
from support.probes.target import PATIENCE_S, SMALL_BUFFER

probe = Section("Events and subscriptions")


def proposal(number: int, size: int = 8) -> dict:
    return semp(payload={"pattern": name(number, size)})


@probe("unknown fields of an event")
def unknown_event_fields(t):
    t.boundary(256, lambda count: publish(semp(**fields(count, 4_000))), 400)
    t.read("/api/events")


@probe("`parent_ids` of an event")
def parents(t):
    t.publish_all(1_025, lambda number: proposal(number, 900) | {"id": uid(number)})
    t.boundary(1_024, lambda count: publish(semp("reward", {"value": 1}, parent_ids=[uid(n) for n in range(count)])), 400)
    t.read("/api/traces/t", "/api/traces/t?format=otlp")


@probe("ancestors that are searched for patterns")
def ancestors(t):
    t.send(publish(proposal(0) | {"id": uid(0)}))
    t.fill(64, lambda n: publish(semp("test", {"x": numbers(10_000)}, id=uid(n + 1), parent_ids=[uid(n)] * 512)))
    for parent, signals in ((63, [name(0)]), (64, [])):
        assert t.send(publish(semp("reward", {"value": 1}, parent_ids=[uid(parent)])))["signals"] == signals


@probe("signals that one event changes")
def signals_of_one_event(t):
    t.publish_all(257, lambda number: proposal(number, 1_024))
    assert len(t.send(publish(semp("reward", {"value": 0.1})))["signals"]) == 256


@probe("deduplication window of event ids", flags=("--log-events", "1000"), shifted_clock=True)
def duplicate_window(t):
    t.send(publish(bus(1, id=uid(0))))
    t.publish_all(10_000, lambda _: bus("x" * 200))
    t.send(GET(f"/api/events/{uid(0)}"), 404)
    t.advance(9 * MINUTE)
    t.send(publish(bus(1, id=uid(0))), 200)
    t.advance(2 * MINUTE)
    poll(lambda: t.send(publish(bus(1, id=uid(0))), 201), 10, "the id is forgotten")


@probe("ids of dropped events kept for deduplication", flags=("--log-events", "1000"), slow=True)
def remembered_ids(t):
    # Other entries count too, such as the progress of the subscribers' group.
    t.publish_all((1 << 20) - 25_000, bus)
    assert t.metric("log_forgotten_early_total") == 0
    t.publish_all(50_000, bus)
    assert t.metric("log_forgotten_early_total") > 0 and t.metric("log_remembered") == 1 << 20


@probe("filters of one connection")
def filters(t):
    for client in range(16):
        conditions = [{"topic": "probe", "payload": {f"{client}.{n}.{test}": 1 for test in range(16)}} for n in range(64)]
        socket = t.socket().subscribe(filters=conditions)
    assert socket.exchange({"type": "subscribe", "filter": {"topic": "more"}})["type"] == "error"
    for shape in SHAPES:
        t.send(publish(sized(MIB, bus, shape)))


@probe("types, agents, pairs of both in one filter")
def filter_pairs(t):
    def subscribe(types, agents, count=1):
        filters = [{"topic": f"probe.{n}", "types": names(types, 100), "agents": names(agents, 100)} for n in range(count)]
        return t.socket().exchange({"type": "subscribe", "filters": filters})

    assert [subscribe(*counts, 64)["type"] for counts in ((64, 16), (16, 64))] == ["subscribed"] * 2
    assert [subscribe(*counts)["type"] for counts in ((65, 1), (1, 65), (41, 25))] == ["error"] * 3
    t.send(publish(bus(topic="probe.0", type=name(0, 100), source=name(0, 100))))


@probe("segments of a pattern with `*`; of all patterns of one connection")
def filter_segments(t):
    def subscribe(*patterns: list[str]):
        return t.socket().exchange({"type": "subscribe", "filters": [{"topic": ".".join(pattern)} for pattern in patterns]})["type"]

    assert [subscribe(["*"] * count) for count in (16, 17)] == ["subscribed", "error"]
    assert [subscribe(["a"] * 512, ["b"] * 512, *more) for more in ([], [["c"]])] == ["subscribed", "error"]
    # Each pattern matches the topic up to its last segment.
    for first in range(0, 640, 64):
        mixes = [["*" if number >> bit & 1 else "a" for bit in range(15)] + ["z"] for number in range(first, first + 64)]
        assert subscribe(*mixes) == "subscribed"
    t.send(publish([bus(topic=".".join("a" * 16))] * 1_000))


@probe("a type or an agent in a filter; its `payload`")
def filter_sizes(t):
    def subscribe(**conditions):
        return t.socket().exchange({"type": "subscribe", "filter": {"topic": "probe", **conditions}})["type"]

    for extra, response in ((0, "subscribed"), (1, "error")):
        assert subscribe(types=names(32, 1_024 + extra), agents=names(32, 1_024)) == response
        assert subscribe(agents=names(64, 1_024 + extra)) == response
        assert subscribe(payload=sized(4_096 + extra, lambda filler: {"x": filler}, text)) == response
    t.send(publish(bus(tiny_fields(500_000))))


@probe("checking an event against the schema of its type")
def enforced_schema(t):
    def enforce(definitions: dict, **schema):
        body = {"eventName": "t", "topic": "probe", "enforced": True, "payloadSchema": {"$defs": definitions, **schema}}
        return POST("/v1/events", body)

    def references(count):
        return enforce(dict.fromkeys(names(count), {}), allOf=[{"$ref": f"#/$defs/{part}"} for part in names(count)])

    t.boundary(1_000, references, 422)
    t.send(publish(bus({})))
    # Each level doubles the work.
    levels = {f"d{n}": {"allOf": [{"$ref": f"#/$defs/d{n + 1}"}] * 2} for n in range(28)} | {"d28": {}}
    t.send(enforce(levels, **{"$ref": "#/$defs/d0"}))
    t.send(publish(bus({})), 422)


@probe("backlog of a subscriber")
def slow_subscriber(t):
    socket = t.socket(receive_buffer=64 * KIB).subscribe(filter={"topic": "probe"}, cursor="")
    t.fill(8, lambda _: publish(bus("x" * 1_000_000)))
    assert socket.exchange({"type": "subscribe", "filter": {"topic": "other"}})["type"] == "subscribed"
    t.fill(16, lambda _: publish(bus("x" * 1_000_000)))
    assert socket.closed_with() == 1013 and t.metric("subscriber_dropped_total") >= 1


@probe("time without a TCP acknowledgement on a stream", slow=True)
def unacknowledged_stream(t):
    streams = t.metric("event_streams")
    t.stream({"topic": "probe"}, receive_buffer=SMALL_BUFFER)
    t.send(publish(bus("x" * 500_000)))
    for _ in range(28):
        time.sleep(10)
        assert t.metric("event_streams") == streams + 1
    t.await_metric("event_streams", streams)


@probe("history sent at once to a client that resumes")
def resumed_history(t):
    t.fill(200, lambda number: publish(bus("x" * 60_000, id=uid(number))))
    stream = t.stream({"topic": "probe"}, cursor="earliest", receive_buffer=64 * KIB)
    assert stream.next("resumed")["recovered"] and t.metric("resume_events_total") < 200
    assert stream.through(uid(199)) == [uid(number) for number in range(200)]
    # These filters reject the whole history, so the limit on bytes sent never interrupts the search.
    t.socket().subscribe(filters=[{"topic": "probe", "payload": {"n": n}} for n in range(64)], cursor="earliest")
    t.await_metric("sessions_resuming", 0)


def receive(socket, kind: str, count: int) -> list:
    """The `data` of the next `count` frames of a type."""
    found = []
    while len(found) < count:
        if (payload := socket.next_frame()[1]) and (frame := json.loads(payload))["type"] == kind:
            found.append(frame["data"])
    return found


@probe("delivering the events of one request", slow=True)
def many_filters(t):
    # The index finds a filter by one of its two fields. The events have only one, so half of these are tested, and none matches.
    filters = [{"topic": "probe", "payload": {field: 0, f"no-{field}": 0}} for field in names(50)]
    for number in range(1_000):
        t.socket().subscribe(filters=[*filters, {"topic": name(number)}])
    reader = t.socket().subscribe(filter={"topic": "probe"})
    t.send(publish([bus(fields(50), id=uid(number)) for number in range(1_000)]))
    t.send(publish(bus(id=uid(1_000))))
    assert [event["id"] for event in receive(reader, "event", 1_001)] == [uid(number) for number in range(1_001)]
    assert t.metric("deliveries_deferred_total") >= 1
    t.await_metric("sessions_resuming", 0)


@probe("delivering the events of one request")
def many_subscriptions(t):
    sockets = [t.socket().subscribe(filters=[{"topic": "probe"}, {"topic": name(number)}]) for number in range(500)]
    t.send(publish([bus(id=uid(number)) for number in range(1_000)]))
    t.send(publish(bus(id=uid(1_000))))
    for socket in (sockets[0], sockets[-1]):
        assert [event["id"] for event in receive(socket, "event", 1_001)] == [uid(number) for number in range(1_001)]
    assert t.metric("deliveries_deferred_total") == 1


@probe("changed signals sent at once to a client", slow=True)
def many_signal_watchers(t):
    sockets = [t.socket().subscribe(filter={"topic": "none"}).subscribe(signals=True) for _ in range(500)]
    t.publish_all(5_000, proposal)
    assert len({signal["pattern"] for signal in receive(sockets[-1], "signal", 5_000)}) == 5_000


@probe("changed signals that a client has not read", slow=True)
def unread_signals(t):
    def watch():
        # Without a filter, the connection would also receive all events.
        return t.socket(receive_buffer=64 * KIB).subscribe(filter={"topic": "none"}).subscribe(signals=True)

    early = watch()
    # These signals also fill the socket buffers.
    t.publish_all(30_000, lambda number: proposal(number, 200))
    late = watch()
    t.publish_all(65_536, lambda number: proposal(30_000 + number))
    while early.fill():
        early.buffer = b""
    assert late.exchange({"type": "subscribe", "filter": {"topic": "other"}})["type"] == "subscribed"
    t.send(publish(semp("reward", {"value": 0.1})))


probe = Section("Signals")


@probe("uncompacted operations of one signal")
def signal_operations(t):
    reward = semp("reward", {"pattern": "p", "value": 0.02})
    t.publish_all(4_096, lambda _: reward)
    assert t.metric("operations") == 4_096
    t.send(publish(reward))
    assert t.metric("operations") == 4_096 - 1_024
    t.read("/api/signals/probe/p")


@probe("readable history of signals", shifted_clock=True)
def signal_history(t):
    t.publish_all(1_000, proposal)
    moment = GET(f"/api/signals?at={t.exchange(GET('/api/signals')).headers['hypha-tick']}")
    t.advance(9 * MINUTE)
    assert len(t.send(moment)) == 1_000
    t.advance(20 * MINUTE)
    poll(lambda: t.send(moment, 410), PATIENCE_S, "the operations are compacted")


@probe("signals in one page", slow=True)
def signal_list(t):
    t.publish_all(100_000, lambda number: proposal(number, 150))
    assert "link" not in t.exchange(GET("/api/signals")).headers
    t.send(publish(proposal(0) | {"scope": "other"}))
    assert len(t.get("/api/signals")) == 100_000 and "link" in t.exchange(GET("/api/signals")).headers


@probe("signals that `strongest` selects")
def strongest_signals(t):
    t.publish_all(1_001, lambda number: proposal(number, 900))
    assert len(t.boundary(1_000, lambda count: GET(f"/api/signals?strongest={count}"), 400)) == 1_000


@probe("patterns in one choice")
def patterns_in_a_choice(t):
    t.boundary(1_000, lambda count: POST("/api/rankings/probe/choose", {"patterns": names(count, 1_000)}), 400)


@probe("counts of rankings", flags=("--documents-bytes", "16MiB"))
def ranking_counts(t):
    def reward(number: int) -> dict:
        return semp("reward", {"pattern": name(number, 900), "value": 1})

    t.publish_all(1_100, reward)
    assert 900 < len(t.get("/api/rankings/probe?limit=2000")) < 1_100
    assert ["ranking_clock" in t.send(publish(reward(number))) for number in (0, 1_100)] == [True, False]


probe = Section("Graph")


@probe("fields of a node's data")
def graph_fields(t):
    t.boundary(1_024, lambda size: POST("/api/graph/nodes", {"type": "t", "data": fields(1, size)}), 400)
    t.boundary(4_000, lambda count: POST("/api/graph/nodes", {"id": uid(0), "type": "t", "data": fields(count, 250)}), 400)
    t.send(PATCH(f"/api/graph/nodes/{uid(0)}", {"data": dict.fromkeys(names(4_000, 250), 1)}))
    t.send(PATCH(f"/api/graph/nodes/{uid(0)}", {"data": {"more": 1}}), 400)
    t.read("/api/graph/nodes")


@probe("edges that one request removes", slow=True)
def graph_edges(t):
    edges = f"/api/graph/nodes/{uid(0)}/edges"
    t.send(POST("/api/graph/nodes", {"id": uid(0), "type": "t"}))
    t.fill(4_097, lambda number: POST(edges, {"to": uid(1), "type": name(number, 200)}))
    t.read("/api/graph/nodes")
    t.send(DELETE(f"{edges}/{uid(1)}"), 409)
    t.send(DELETE(f"{edges}/{uid(1)}?type={name(0, 200)}"))
    t.send(DELETE(f"{edges}/{uid(1)}"))


@probe("a node with its data and edges", slow=True)
def graph_node_size(t):
    t.send(POST("/api/graph/nodes", {"id": uid(0), "type": "t"}))
    t.fill(8, lambda number: PATCH(f"/api/graph/nodes/{uid(0)}", {"data": {name(number): numbers(MIB - KIB)}}), 413)
    t.read("/api/graph/nodes")


probe = Section("Batches")


def context_batch(count: int, value, first: int = 0, **more) -> bytes:
    entries = [{"namespace": "n", "key": name(first + number), "value": value} for number in range(count)]
    return POST("/api/batch", {"writes": [{"context": entry, **more} for entry in entries]})


@probe("writes in one batch")
def batch_writes(t):
    t.boundary(1_000, lambda count: context_batch(count, fields(100)), 413)
    t.send(context_batch(1_000, {"more": 1}, method="PATCH"))
    for count, status in ((800, None), (1_000, 422)):
        t.send(POST("/api/batch", {"writes": [{"node": {"type": "t", "data": fields(200)}}] * count}), status)


@probe("events in one request, as an array or as lines")
def events_in_one_request(t):
    def lines(count):
        return publish((encode(bus(numbers(900))) + b"\n") * count).replace(b"application/json", b"application/x-ndjson", 1)

    t.boundary(1_000, lambda count: publish([bus(numbers(900))] * count), 413)
    assert [result["status"] for result in t.send(lines(1_001))] == [201] * 1_000 + [413]


@probe("bytes that a batch adds to the logs")
def batch_log_bytes(t):
    """Small requests that add the most to the logs: patches of large values, and rewards for 256 signals."""
    t.fill(216, lambda number: PUT(f"/api/context/n/{name(number)}", {"value": {"x": "x" * 16_000}}))
    t.boundary(208, lambda count: context_batch(count, {"more": 1}, method="PATCH"), 413, beyond=8)
    t.publish_all(256, lambda number: proposal(number, 1_024))
    t.boundary(38, lambda count: publish([semp("reward", {"value": 0.01})] * count), 413, beyond=3)


@probe("work of one batch or array of events")
def batch_work(t):
    t.fill(7, lambda number: PUT(f"/api/context/n/{name(number)}", {"value": {"x": numbers(400_000)}}))
    t.send(context_batch(7, {"more": 1}, method="PATCH"), 422)
    assert "more" not in t.get(f"/api/context/n/{name(0)}")["value"]
    t.send(context_batch(1, {"more": 1}, method="PATCH"))


probe = Section("Queue groups")


def consume(group: str, **options) -> dict:
    return {"type": "subscribe", "group": group, "filter": {"topic": "probe"}, **options}


@probe("groups", "groups that one connection consumes from")
def groups(t):
    sockets = [t.socket() for _ in range(16)]
    # The standard subscribers (`Subscribers`) already use one group.
    for number in range(1_023):
        sockets[number // 64].subscribe(**consume(name(number, 128)))
    assert sockets[0].exchange(consume(name(64, 128)))["type"] == "error"
    assert sockets[15].exchange(consume("more"))["type"] == "error"
    t.send(publish(bus(numbers(10_000))))
    assert len(t.get("/api/groups?limit=2000")) == 1_024


@probe("unacknowledged events, per group and coordinator", "events that wait for a consumer in memory",
       "ids in one `ack` or `nack`", "acknowledgements remembered")
def unacknowledged_events(t):
    def settle(verb, count):
        return POST(f"/api/groups/g/{verb}", {"ids": [uid(number) for number in range(count)]})

    t.socket().subscribe(**consume("g", max_in_flight=10_000, ack_deadline_ms=600_000))
    t.publish_all(6_000, lambda number: bus(id=uid(number)))
    poll(lambda: t.get("/api/groups/g")["in_flight"] == 4_096, PATIENCE_S, "4,096 events are in flight")
    assert t.get("/api/groups/g")["pending"] <= 512
    for verb in ("nack", "ack"):
        t.boundary(10_000, lambda count: settle(verb, count), 400)
    assert t.get("/api/groups/g")["open"] == 0
    assert t.metric("group_recent_acks") <= 2 * (2_304 + 4_096)


@probe("log entries searched at a time", slow=True)
def group_search(t):
    """The only matching event comes after a backlog that the consumer has to work through first."""
    socket = t.socket().subscribe(**consume("g", max_in_flight=1, filter={"topic": "probe", "payload": {"wanted": True}}))
    t.publish_all(600, lambda number: bus({"wanted": True}, id=uid(number)))
    t.publish_all(3_000, lambda _: bus({"x": numbers(900)}))
    t.send(publish(bus({"wanted": True}, id=uid(600))))
    for number in range(601):
        assert json.loads(socket.next_frame()[1])["data"]["id"] == uid(number)
        socket.text({"type": "ack", "group": "g", "id": uid(number)})
    assert t.metric("group_scanned_total") > 1_024


@probe("events that all groups deliver in one turn")
def group_deliveries(t):
    sockets = [t.socket().subscribe(**consume(group)) for group in names(64)]
    t.send(publish(bus(numbers(MIB - KIB), id=uid(0))))
    assert all(uid(0).encode() in socket.next_frame()[1] for socket in sockets)


@probe("the event inside a dead letter")
def dead_letters(t):
    socket = t.socket().subscribe(**consume("g", max_attempts=1))
    for number, data in enumerate((nested(127), numbers(MIB - KIB))):
        t.send(publish(bus(data, id=uid(number))))
        socket.next_frame()
        t.send(POST("/api/groups/g/nack", {"id": uid(number)}))
        letters = poll(lambda: t.get("/api/events/topic/hypha.dead_letters.g")[::-1][number:], PATIENCE_S, "the dead letter is written")
        assert letters[0]["data"]["event"]["data"] == data


@probe("one message between nodes", peer=True)
def group_frames(t):
    consumer = t.socket().subscribe(**consume("g", max_in_flight=10_000, ack_deadline_ms=600_000))
    poll(lambda: t.cluster[1].get("/api/groups/g").json().get("consumers"), PATIENCE_S, "the peer knows the consumer")
    t.fill(4, lambda _: publish([bus()] * 1_000), wire=t.connect(t.cluster[1].http))
    ids = [json.loads(consumer.next_frame()[1])["data"]["id"] for _ in range(4_000)]
    t.send(POST("/api/groups/g/ack", {"ids": ids}))
    poll(lambda: t.cluster[1].get("/api/groups/g").json()["acked"] == 4_000, PATIENCE_S, "the peer has all acknowledgements")


probe = Section("Messages and requests")

DROP_OLDEST_MAIL = PUT("/api/retention/hypha.direct_messages.%3E", {"when_full": "drop"})


def mail(receiver: str = "bob", content=0, sender: str = "ada", **more) -> bytes:
    return POST("/api/bus/messages", {"sender": sender, "receiver": receiver, "message_type": "query", "content": content} | more)


def take(agent: str = "bob", query: str = "max=100000") -> bytes:
    return POST(f"/api/bus/mailbox/{agent}/take?{query}")


@probe("mailboxes", slow=True)
def mailboxes(t):
    t.fill(65_536, lambda number: mail(name(number)), 507)
    t.fill(100, lambda _: mail("broadcast"))
    t.read("/api/bus/stats", f"/api/bus/history?{ALL}")
    assert t.metric("mailboxes") == 65_536


@probe("messages in a mailbox", "messages taken at once")
def mailbox(t):
    t.fill(1_000, lambda number: mail(content=number), 507)
    assert t.metric("backlog_refused_total") == 1 and t.metric("messages_dropped_total") == 0
    t.send(DROP_OLDEST_MAIL)
    t.send(mail(content=1_000))
    t.await_metric("messages_dropped_total", 1)
    assert [message["content"] for message in t.send(take())] == list(range(1, 1_001))
    t.fill(10, lambda _: mail(content="x" * 1_000_000))
    t.read("/api/bus/peek?agent_id=bob&limit=1000")
    first = len(t.send(take()))
    assert first in (8, 9) and len(t.send(take())) == 10 - first


@probe("messages of a mailbox in memory, at a node that does not coordinate it", peer=True)
def remote_mailbox(t):
    t.send(DROP_OLDEST_MAIL)
    agent = remote_agent(t)
    with t.frozen_peer():
        # The message that `remote_agent` took can still be in memory.
        t.fill(1_999, lambda _: local(mail(agent)))
        assert t.metric("messages_forgotten_total") == 0
        t.fill(2, lambda _: local(mail(agent)))
        assert t.metric("messages_forgotten_total") > 0 and t.metric("messages_waiting") == 2_000


def remote_agent(t) -> str:
    """An agent whose mailbox the peer coordinates."""
    for agent in names(64):
        t.send(mail(agent))
        assert len(t.send(take(agent))) == 1
        if t.metric("forwards_total"):
            return agent
    raise AssertionError("this node coordinates all of 64 mailboxes")


@probe("waiting broadcasts")
def broadcasts(t):
    t.fill(100, lambda number: take(name(number)))
    t.fill(2_001, lambda number: mail("broadcast", number))
    assert t.send(take(name(0)))[-1]["content"] == 2_000
    assert t.metric("messages_dropped_total") > 0
    t.read("/api/bus/stats")


@probe("messages in the history", slow=True)
def message_history(t):
    t.fill(10_001, lambda number: mail(name(number % 20), number, correlation_id="c", run_id="r"))
    assert {message["content"] for message in t.get(f"/api/bus/history?{ALL}")} == set(range(1, 10_001))
    t.read(f"/api/bus/history?run_id=none&{ALL}", f"/api/bus/conversation/c?{ALL}")


@probe("messages that one request for the history searches", slow=True)
def history_search(t):
    t.fill(24, lambda _: mail(content=numbers(MIB - KIB)))
    assert t.get("/api/bus/history?run_id=none") == []
    t.fill(16, lambda _: mail(content=numbers(MIB - KIB)))
    t.send(GET("/api/bus/history?run_id=none"), 422)


@probe("agents that have sent or received messages", slow=True)
def message_senders(t):
    t.send(DROP_OLDEST_MAIL)
    t.fill(131_071, lambda number: mail(sender=name(number)))
    assert t.metric("mailbox_agents") == 131_072
    t.read("/api/bus/stats")
    t.send(mail(sender="more"))
    assert t.metric("mailbox_agents") < 131_072 and t.metric("messages_unfiled_total") == 0


@probe("take requests waiting for another node", peer=True, flags=("--ack-timeout", "60s"), slow=True)
def waiting_takes(t):
    agent = remote_agent(t)
    with t.frozen_peer():
        t.hold(4_096, lambda _: take(agent), "forwards_waiting")


probe.unreachable("A reservation expires only if the peer that requested it fails before it confirms.",
                  "reservations for a client of another node")


@probe("requests that wait for a reply", slow=True)
def waiting_requests(t):
    def request(_=0, timeout_ms=600_000):
        return POST(f"/api/request?timeout_ms={timeout_ms}", bus(correlation_id="c", response_topic="replies"))

    t.send(request(timeout_ms=600_001), 400)
    wires = t.hold(10_000, request, 'requests_waiting{route="request"}')
    assert len(t.get(f"/api/events/topic/probe?{ALL}")) == 10_000
    t.send(publish(bus(numbers(10_000), topic="replies", correlation_id="c")))
    assert {wire.response().status for wire in wires} == {200}


probe = Section("Shared context")


@probe("namespaces", slow=True)
def namespaces(t):
    t.fill(10_000, lambda number: PUT(f"/api/context/{name(number, 200)}/k", {"value": 0}), 507)
    t.read(f"/api/context?{ALL}")


@probe("entries of a [conversation](frameworks.md#conversations)", slow=True)
def conversation_entries(t):
    with Client(f"http://{t.node.host}:{t.node.http}") as client:
        log, ids = ConversationLog("c", client), [f"{number:09}.x" for number in range(1, 5_000)]
        values = {f"log/{id}": {"id": id, "parents": ids[max(0, at - 1):at], "values": [at]} for at, id in enumerate(ids)}
        values[f"tips/{ids[-1]}"] = True
        writes = [{"key": key, "value": it} for key, it in values.items()]
        t.fill(50, lambda number: PATCH("/api/conversations/c", {"set": writes[number::50]}))
        block(log.append(4_999))
        assert block(log.read()) == list(range(5_000))
        with pytest.raises(NonRetryableError, match="has 5,000 entries"):
            block(log.append("more"))
        client.delete_conversation("c")
        block(log.append("more"))


@probe("keys of a namespace", slow=True)
def context_keys(t):
    t.fill(10, lambda number: context_batch(1_000, words(500, number * 100), number * 1_000))
    t.send(PUT("/api/context/n/more", {"value": 0}), 507)
    t.read(f"/api/context/n?{ALL}", f"/api/context/n/history?{ALL}")
    assert t.search(GET(f"/api/context/n?q=0001+0002&{ALL}"))


@probe("a value with its writer", slow=True)
def context_value(t):
    t.boundary(100, lambda levels: PUT("/api/context/n/k", {"value": nested(levels)}), 400)
    for shape in (*SHAPES, words):
        # The stored field also holds the writer.
        t.boundary(512 * KIB - 64, lambda size: PUT("/api/context/n/k", {"value": shape(size)}, by="ada"), 413, beyond=64)
        t.read("/api/context/n?q=0001")
    for write in (PUT, PATCH):
        t.send(write("/api/context/n/k", {"value": fields(39_000)}))
    t.read("/api/context/n/history")


@probe("values that one search with `q` adds to the index", slow=True)
def context_index(t):
    t.fill(16, lambda number: PUT(f"/api/context/n/{number}", {"value": words(500_000, number * 100_000)}))
    t.send(GET("/api/context/n?q=0001"), 503)
    assert len(t.search(GET("/api/context/n?q=0001&values=false"))) == 1


@probe("a key", "the name of a namespace")
def context_names(t):
    t.boundary(1_024, lambda size: PUT(f"/api/context/n/{'k' * size}", {"value": 0}), 400)
    t.boundary(1_010, lambda size: PUT(f"/api/context/{'n' * size}/k", {"value": 0}), 400)
    for reserved in ("history", "watch"):
        t.send(PUT(f"/api/context/n/{reserved}", {"value": 0}), 405)

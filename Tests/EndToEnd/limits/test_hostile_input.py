"""Valid requests that used to end a node, corrupt a response, or store data that no node could read."""

import json
import socket
import uuid

import pytest
from websockets.sync.client import connect

from support.cluster import poll
from support.hostile import bus, put, receive
from support.nats_wire import Wire, with_nats


def nested(levels: int):
    return json.loads("[" * levels + "]" * levels)


@pytest.mark.parametrize("as_lines", [False, True])
def test_the_response_to_a_list_of_events_is_json_while_a_subscriber_is_connected(make_cluster, as_lines):
    node = make_cluster(1).start()[0]
    event = {"type": "ready", "scope": "ui.x", "trace_id": "t", "agent_id": "ada", "payload": {}}
    with connect(node.ws_url, proxy=None) as client:
        client.send(json.dumps({"type": "ping"}))
        receive(client, "pong")
        body = f"{json.dumps(event)}\n{json.dumps(event)}" if as_lines else json.dumps([event, event])
        kind = "application/x-ndjson" if as_lines else "application/json"
        reply = node.request("POST", "/api/events", data=body, headers={"Content-Type": kind})
        assert [result["id"] for result in reply.json()] == [receive(client, "event")["data"]["id"] for _ in range(2)]


def test_a_batch_that_fills_the_disk_backlog_is_written_whole(make_cluster):
    node = make_cluster(1, durable=True).start()[0]
    put(node, "/api/context/team/plan", {"value": {"text": "x" * 400_000}})
    writes = [{"method": "PATCH", "context": {"namespace": "team", "key": "plan", "value": {"n": n}}} for n in range(6)]
    body = json.dumps({"writes": writes}).encode()
    head = b"POST /api/batch HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n"
    clients = [socket.create_connection((node.host, node.http), timeout=120) for _ in range(12)]
    for client in clients:
        client.sendall(head % len(body) + body)
    statuses = {client.recv(100)[9:12] for client in clients}
    for client in clients:
        client.close()
    assert b"200" in statuses and statuses <= {b"200", b"503"}
    assert node.get("/api/context/team/plan").json()["value"]["n"] == 5


def test_a_batch_returns_the_ids_and_stamps_that_it_wrote(make_cluster):
    node = make_cluster(1).start()[0]
    signal = {"scope": "ui.x", "trace_id": "t", "agent_id": "ada"}
    parent = str(uuid.uuid4())
    event, key, graph, _, reward = node.post("/api/batch", {"writes": [
        {"event": bus(1)}, {"context": {"namespace": "n", "key": "k", "value": 1}}, {"node": {"type": "t"}},
        {"event": signal | {"id": parent, "type": "proposal", "payload": {"pattern": "p"}}},
        {"event": signal | {"type": "reward", "parent_ids": [parent], "payload": {"value": 0.1}}},
    ]}).json()
    assert node.get(f"/api/events/{event['id']}").json()["data"] == 1
    assert node.get("/api/context/n/k").headers["ETag"] == f'"{key["stamp"]}"'
    assert node.get(f"/api/graph/nodes/{graph['id']}").status_code == 200
    assert node.get(f"/api/events/{reward['id']}").json()["signals"] == ["p"]


@pytest.mark.parametrize("field", ["data_base64", "datacontenttype"])
def test_a_number_in_place_of_a_cloudevents_string_reaches_nats_subscribers(make_cluster, field):
    node = with_nats(make_cluster(1)).start()[0]
    client = Wire(node.nats)
    client.exchange("SUB jobs.x 1\r\n")
    node.emit(bus("hello", **{field: 1}))
    assert client.until(b'"hello"').endswith(b'"hello"')


def test_a_long_header_name_with_many_values_is_not_multiplied(make_cluster):
    node = with_nats(make_cluster(1)).start()[0]
    client = Wire(node.nats)
    client.exchange("SUB jobs.x 1\r\n")
    node.emit(bus("hello", headers={"h" * 10_000: [1] * 300}))
    assert len(client.until(b'"hello"', 60)) < 1 << 20


def test_nats_queue_groups_are_limited_in_name_and_number(make_cluster):
    # A queue gets a message at most once, so a busy machine must not make the nodes suspect each other.
    a, b = with_nats(make_cluster(2, profile="lan")).start()
    client = Wire(b.nats)
    assert b"the name of the queue is longer" in client.exchange(f"SUB jobs.x {'q' * 257} 1\r\n")
    assert b"-ERR 'Invalid Subject" in client.exchange(f"SUB {'.'.join('s' * 65)} 1\r\n")
    assert b"-ERR" not in client.exchange("".join(f"SUB jobs.x {number:0256} {number}\r\n" for number in range(4_096)))
    assert b"-ERR 'maximum subscriptions" in client.exchange("SUB jobs.x another 5000\r\n")
    poll(lambda: a.metric("hypha_nats_peer_interests") == 4_096, 30, "the peer knows all queue groups")
    a.emit(bus("hello"))
    for _ in range(4_096):
        assert client.until(b'"hello"', 60).endswith(b'"hello"')


def test_a_message_with_many_metadata_fields_is_readable_at_every_node(make_cluster):
    a, b = make_cluster(2).start()
    message = {"sender": "ada", "receiver": "bob", "message_type": "notification", "content": 1}
    sent = a.post("/api/bus/messages", message | {"metadata": {f"x{number}": 0 for number in range(256)}})
    assert sent.status_code == 201, sent.text
    poll(lambda: b.get("/api/bus/count?agent_id=bob").json()["count"] == 1, 10, "the peer has the message")


def test_a_processed_chat_message_that_exceeds_a_log_entry_is_refused(make_cluster):
    node = make_cluster(1).start()[0]
    # Control characters take six bytes each in the stored message, where the chat's id is repeated.
    chat = "\x01" * 1_000
    put(node, "/api/agents/ada", {})
    body = {"id": chat, "chat_type": "group", "created_by": "ada", "processor": {"topic": "review", "timeout_ms": 60_000}}
    assert node.post("/api/chats", body).status_code == 201
    message = json.dumps({"from": "ada", "content": "x" * 900_000}, separators=(",", ":")).encode()
    with connect(node.ws_url, proxy=None, max_size=None) as processor, socket.create_connection((node.host, node.http), 60) as sender:
        processor.send(json.dumps({"type": "subscribe", "filter": {"topic": "review"}, "ref": 1}))
        receive(processor, "subscribed")
        sender.sendall(b"POST /api/chats/%s/messages HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
                       b"Content-Length: %d\r\n\r\n%s" % (b"%01" * 1_000, len(message), message))
        asked = receive(processor, "event")["data"]
        note = "y" * ((1_408 << 10) - 4_200 - len(message))
        node.emit(bus({"metadata": {"note": note}}, topic=asked["response_topic"], correlation_id=asked["id"]))
        assert sender.recv(100)[9:12] == b"413"


@pytest.mark.parametrize("levels", [126, 127])
def test_a_deeply_nested_event_becomes_a_dead_letter(make_cluster, levels):
    node = make_cluster(1).start()[0]
    with connect(node.ws_url, proxy=None) as client:
        client.send(json.dumps({"type": "subscribe", "group": "g", "filter": {"topic": "jobs.x"}, "max_attempts": 1, "ref": 1}))
        receive(client, "subscribed")
        sent = node.emit(bus(nested(levels)))
        client.send(json.dumps({"type": "nack", "group": "g", "id": receive(client, "event")["data"]["id"]}))
        letters = poll(lambda: node.get("/api/events/topic/hypha.dead_letters.g").json(), 10, "the dead letter is written")
    assert letters[0]["correlation_id"] == sent["id"]
    assert letters[0]["data"]["event"]["data"] == nested(levels)


def test_the_result_of_a_vote_fits_into_the_log_whatever_the_voters_are_called(make_cluster):
    node = make_cluster(1).start()[0]
    assert node.post("/api/votes", {"id": "v", "question": "?", "options": ["x", "y"]}).status_code == 201
    statuses = set()
    for number in range(90):
        name = f"{number:03}" + "\x01" * 1_000
        put(node, f"/api/agents/{number:03}{'%01' * 1_000}", {}, expected=(200, 201, 400))
        statuses.add(node.post("/api/votes/v/ballots", {"agent_id": name, "option": "x"}).status_code)
    assert statuses == {200, 409}


@pytest.mark.parametrize("payload, matches", [
    ({"user.id": 7}, True), ({"user": {"tags": ["a", "é"], "id": 7.0}}, True), ({"a.b": None}, True), ({"zero": -0.0}, True),
    ({"user.id": "7"}, False), ({"user.tags": ["é", "a"]}, False), ({"id": 7}, False), ({"user": {"id": 7}}, False),
    ({"user.id": 7, "missing": None}, False), ({"rows.id": 1}, False),
])
def test_payload_filters_compare_values_by_meaning(one, payload, matches):
    data = {"user": {"id": 7, "tags": ["a", "é"]}, "a.b": None, "zero": 0, "rows": [{"id": 1}]}
    with connect(one.ws_url, proxy=None) as client:
        client.send(json.dumps({"type": "subscribe", "filters": [{"topic": "jobs.x", "payload": payload}, {"topic": "end"}], "ref": 1}))
        receive(client, "subscribed")
        one.emit(bus(data))
        one.emit(bus(topic="end"))
        assert (receive(client, "event")["data"]["topic"] == "jobs.x") == matches


@pytest.mark.parametrize("part", [{"payload": {"k": "x" * 4_096}}, {"types": ["x" * 1_025]}, {"agents": ["x" * 1_025]}])
def test_the_size_of_a_filter_is_limited(one, part):
    with connect(one.ws_url, proxy=None) as client:
        client.send(json.dumps({"type": "subscribe", "filter": {"topic": "jobs.x"} | part, "ref": 1}))
        assert json.loads(client.recv(10))["type"] == "error"

"""Regression tests for ways in which a caller could once bypass its grants."""

import json

import pytest
import requests
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from support.access import Guarded, fetch, listen
from support.cluster import poll


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("ways")).start()
    for agent in ("ada", "bob", "carl", "tina"):
        assert cluster[0].request("PUT", f"/api/agents/{agent}", json={}).status_code == 201
    yield cluster
    cluster.stop()


def test_a_reader_cannot_act_as_an_agent(cluster):
    bob = cluster.token("bob", "--role", "reader")
    message = {"sender": "ada", "receiver": "bob", "content": "for bob alone", "message_type": "request"}
    assert cluster[0].post("/api/bus/messages", message).status_code == 201
    received = listen(cluster[0], bob, {"type": "take", "ref": 1}, {"type": "identify", "agent_id": "bob", "ref": 2})
    assert not [m for m in received if "for bob alone" in json.dumps(m)], received
    assert len([m for m in received if m["type"] == "error"]) == 2, received
    assert fetch(cluster[0], "POST", "/api/bus/mailbox/bob/take", bob)[0] == 403


def test_a_user_of_a_tenant_sees_only_its_own_memory(cluster):
    node, tenant = cluster[0], {"X-Tenant-ID": "acme"}
    plan = {"plan_id": "p1", "goal_event": "g", "goal_data": {"a": "of alice"}}
    status, text = fetch(node, "POST", "/v1/memory/plans", dict(node.session.headers) | tenant | {"X-User-ID": "alice"}, None, plan)
    assert status < 300, text
    working = {"value": "of alice"}
    fetch(node, "PUT", "/v1/memory/working/p1/k", dict(node.session.headers) | tenant | {"X-User-ID": "alice"}, None, working)
    eu = cluster.token("eu", "--can", "act agent eu,read memory acme.eu,write memory acme.eu") | tenant | {"X-User-ID": "eu"}
    for path in ("/v1/memory/plans", "/v1/memory/plans/p1", "/v1/memory/working/p1/k", "/v1/memory/sessions"):
        status, text = fetch(node, "GET", path, eu)
        assert "of alice" not in text and status in (403, 404, 405), (path, status, text)
    # A dot inside a name must not act as a segment separator in a grant.
    status, _ = fetch(node, "GET", "/v1/memory/semantic/search?q=a", eu | {"X-Tenant-ID": "acme.eu", "X-User-ID": "x"})
    assert status in (403, 405, 422)


def test_a_caller_cannot_share_the_stream_of_another_agent(cluster):
    eve = cluster.token("eve")
    path = "/v1/events/stream?topics=action-requests&agent_id=eve"
    assert fetch(cluster[0], "GET", path + "&agent_name=ada", eve)[0] == 403
    assert fetch(cluster[0], "GET", path, eve)[0] == 200


def test_a_reader_cannot_take_or_settle_work(cluster):
    node = cluster[0]
    with connect(node.ws_url + "?agent=ada", additional_headers=dict(node.session.headers), proxy=None) as worker:
        worker.send(json.dumps({"type": "subscribe", "group": "crew", "filter": {"topic": "jobs.>"}, "ref": 1}))
        while json.loads(worker.recv(timeout=5)).get("ref") != 1:
            pass
        event = node.emit({"topic": "jobs.a", "type": "t", "source": "ada"})
        while event["id"] not in worker.recv(timeout=5):
            pass
        reader = cluster.token("rita", "--role", "reader")
        for verb in ("ack", "nack"):
            assert fetch(node, "POST", f"/api/groups/crew/{verb}", reader, None, {"id": event["id"]})[0] == 403
        received = listen(node, reader, {"type": "subscribe", "group": "crew", "ref": 7}, {"type": "ack", "group": "crew", "id": event["id"], "ref": 8})
        assert [m["ref"] for m in received if m["type"] == "error"] == [7, 8], received
        # A group delivers events only to consumers that may read them.
        some = cluster.token("sam", "--can", "act agent sam,write group work,read topic other.>")
        received = listen(node, some, {"type": "subscribe", "group": "crew", "ref": 9})
        assert [m["ref"] for m in received if m["type"] == "error"] == [9], received


def test_a_stream_ends_with_its_last_grant(cluster):
    cluster.operate("role", "set", "tmp", "--can", "read topic >")
    token = cluster.token("tim", "--role", "tmp")
    with connect(cluster[2].ws_url, additional_headers=token, proxy=None) as socket:
        socket.send(json.dumps({"type": "subscribe", "filter": {"topic": ">"}, "ref": 1}))
        while json.loads(socket.recv(timeout=5)).get("ref") != 1:
            pass
        cluster.operate("role", "remove", "tmp")
        with pytest.raises(ConnectionClosed) as closed:
            while True:
                socket.recv(timeout=5)
        assert closed.value.rcvd.code == 1008


def test_hidden_data_stays_hidden_in_events_and_responses_that_refer_to_it(cluster):
    node = cluster[0]
    hidden = {"topic": "pay.out", "type": "t", "source": "ada", "data": "salaries", "correlation_id": "c-77"}
    inner = node.emit(hidden)
    node.emit({"topic": "dead-letters", "type": "dead_letter", "source": "ada", "data": {"event": inner}})
    dan = cluster.token("dan", "--role", "agent", "--can", "not read topic pay.>,not read scope pay.>") | {"X-User-ID": "dan"}
    for path in ("/api/events/topic/dead-letters", "/api/events", "/v1/tracker/plans/c-77/timeline",
                 "/v1/tracker/plans/c-77/actions", "/api/traces/c-77"):
        assert "salaries" not in fetch(node, "GET", path, dan)[1], path
    # The response lists a reward's patterns only if they come from events and scopes that the caller may read.
    parent = node.emit({"type": "reward", "scope": "pay.out", "trace_id": "t", "agent_id": "ada",
                        "payload": {"pattern": "gold", "value": 1}})
    for scope in ("pay.out", "open"):
        reward = {"type": "reward", "scope": scope, "trace_id": "t", "agent_id": "dan", "payload": {"value": 1}}
        status, text = fetch(node, "POST", "/api/events", dan, None, reward | {"parent_ids": [parent["id"]]})
        assert "gold" not in text, (scope, status, text)


def test_creating_a_chat_requires_a_grant(cluster):
    tina = cluster.token("tina", "--can", "act agent tina,read chat >,write chat team.>")

    def make(name: str) -> tuple[int, str]:
        body = {"id": name, "chat_type": "group", "created_by": "tina", "participants": ["tina"]}
        return fetch(cluster[0], "POST", "/api/chats", tina, None, body)

    assert make("boardroom")[0] == 403
    assert make("team.a")[0] == 201, make("team.b")


def test_a_hidden_chat_is_hidden_everywhere(cluster):
    node = cluster[0]
    chat = {"id": "board", "chat_type": "group", "created_by": "ada", "participants": ["ada", "carl"], "topic": "merger"}
    assert node.post("/api/chats", chat).status_code == 201
    carl = cluster.token("carl", "--role", "agent", "--can", "not read chat board")
    with connect(node.ws_url + "?agent=carl", additional_headers=carl, proxy=None) as socket:
        node.post("/api/chats/board/messages", {"from": "ada", "content": "merger"})
        received = []
        try:
            while True:
                received.append(socket.recv(timeout=1))
        except TimeoutError:
            pass
    assert "merger" not in "".join(received), received
    for path in ("/api/chats", "/api/chats/board", "/api/chats/board/messages", "/api/agents/carl/chats",
                 "/api/agents/carl/unread", "/api/agents/carl"):
        assert "board" not in fetch(node, "GET", path, carl)[1].replace("chat board", "").replace('"board"}', ""), path


def test_a_consumer_with_a_weaker_token_is_removed(cluster):
    strong = cluster.token("nora", "--can", "act agent nora,read topic >,write group g1,write topic hypha.dead_letters.g1")
    weak = cluster.token("nora", "--can", "act agent nora,read topic open.>,write group g1")
    with connect(cluster[0].ws_url, additional_headers=strong, proxy=None) as socket:
        socket.send(json.dumps({"type": "subscribe", "group": "g1", "filter": {"topic": "pay.>"}, "ref": 1}))
        while json.loads(socket.recv(timeout=5)).get("ref") != 1:
            pass
        socket.send(json.dumps({"type": "authenticate", "token": weak["Authorization"].split()[1]}))
        with pytest.raises(ConnectionClosed) as closed:
            while True:
                socket.recv(timeout=5)
        assert closed.value.rcvd.code == 1012


def test_a_list_with_a_forbidden_event_writes_nothing(cluster):
    cluster.operate("role", "set", "porter", "--can", "write topic open.>,act agent lisa")
    lisa = cluster.token("lisa", "--role", "porter")
    events = [{"topic": topic, "type": "t", "source": "lisa"} for topic in ("open.door", "closed.door")]
    status, text = fetch(cluster[0], "POST", "/api/events", lisa, None, events)
    assert status == 403 and "closed.door" in text
    assert cluster[0].request("GET", "/api/events/topic/open.door").json() == []
    assert fetch(cluster[0], "POST", "/api/events", lisa, None, events[:1])[0] == 200


def test_dropping_a_key_invalidates_its_operator_token(cluster):
    node, event = cluster[1], {"topic": "a", "type": "t", "source": "ada"}
    with requests.Session() as session:
        session.trust_env = False
        session.headers.update(dict(node.session.headers))
        # Repeat the request, because the node caches the parsing of identical request heads.
        for _ in range(3):
            assert session.post(f"{node.url}/api/events", json=event).status_code == 201
        made = json.loads(cluster.operate("key", "rotate", "--json"))
        old = next(key["id"] for key in node.get("/api/cluster/keys").json() if key["id"] != made["id"])
        poll(lambda: not node.get("/api/cluster/keys").json()[0]["missing"], 10, "all have the new key")
        cluster.operate("key", "drop", old)
        poll(lambda: session.post(f"{node.url}/api/events", json=event).status_code == 401, 5, "the old token ends")

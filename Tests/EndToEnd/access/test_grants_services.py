"""Grants hold for copies of data: dead letters, queue groups, replies, votes, mailboxes and the graph."""

import contextlib
import json
import uuid

import pytest
from websockets.exceptions import ConnectionClosed

from support.access import Guarded, fetch
from support.cluster import poll
from support.dead_letters import bus_letter, dead_letter, operator, secret, socket


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("grants")).start()
    for agent in ("ada", "bob", "shell"):
        assert cluster[0].request("PUT", f"/api/agents/{agent}", json={}).status_code == 201
    yield cluster
    cluster.stop()


def test_a_dead_letter_is_hidden_with_its_event(cluster):
    node, mark = cluster[0], secret()
    eve = cluster.token("eve1", "--role", "agent", "--can", "not read context vault,not read scope pay")
    # A SEMP event may have a field `topic`, which is not its address.
    semp = {"scope": "pay", "type": "proposal", "trace_id": "t", "agent_id": "ada", "payload": {"a": mark}, "topic": "open"}
    letters = [
        dead_letter(node, {"topic": "hypha.context.vault"}, lambda: node.request("PUT", "/api/context/vault/db", json={"value": mark})),
        dead_letter(node, {"topic": "hypha.audit", "types": ["token.created"]}, lambda: cluster.token(mark)),
        dead_letter(node, {"scope": "pay"}, lambda: node.emit(semp)),
    ]
    for letter in letters:
        assert mark in json.dumps(letter)
        for path in (f"/api/events/topic/{letter['topic']}", f"/api/events/{letter['id']}", f"/api/events/trace/{letter['correlation_id']}"):
            assert mark not in fetch(node, "GET", path, eve)[1], path
    assert mark in fetch(node, "GET", f"/api/events/{bus_letter(node, 'open.a', mark)['id']}", eve)[1]


def test_a_group_delivers_no_dead_letter_of_a_hidden_event(cluster):
    node, hidden, shown = cluster[0], secret(), secret()
    eve = cluster.token("eve2", "--role", "agent", "--can", "not read topic pay.>")
    with socket(node, eve) as consumer:
        assert consumer.command(type="subscribe", group="undertaker", filter={"topic": "failed.>"})["type"] == "subscribed"
        bus_letter(node, "pay.a", hidden, "failed.a")
        bus_letter(node, "open.b", shown, "failed.a")
        consumer.wait(lambda message: shown in json.dumps(message))
        assert hidden not in consumer.text()


def test_a_dead_letter_gets_no_dead_letter(cluster):
    node = cluster[0]
    with socket(node, operator(node)) as consumer:
        consumer.command(type="subscribe", group="second", filter={"topic": "first.letters"}, max_attempts=1)
        consumer.command(type="nack", group="second", id=bus_letter(node, "open.c", "x", "first.letters")["id"])
    poll(lambda: node.get("/api/groups/second").json()["dead_lettered"] == 1, 10, "the last attempt is counted")
    assert node.get("/api/events/topic/hypha.dead_letters.second").json() == []


def test_an_event_with_the_id_of_a_dead_letter_does_not_suppress_it(cluster, make_cluster):
    event = {"id": str(uuid.uuid4()), "topic": "orders", "type": "t", "source": "ada"}

    def letters(node) -> list[dict]:
        with socket(node, operator(node)) as consumer:
            consumer.command(type="subscribe", group="billing", filter={"topic": "orders"}, max_attempts=1)
            node.emit(event)
            consumer.wait(lambda message: message["type"] == "event")
            consumer.command(type="nack", group="billing", id=event["id"])
        return poll(lambda: node.get("/api/events/topic/hypha.dead_letters.billing").json(), 5, "the dead letter")

    # The id depends only on the group and the event, so any other cluster computes it.
    predicted = letters(make_cluster(1).start()[0])[0]["id"]
    cluster[0].emit({"id": predicted, "topic": "other", "type": "t", "source": "ada"})
    assert [letter["data"]["event"]["id"] for letter in letters(cluster[0])] == [event["id"]]


@pytest.mark.parametrize("topic", ["hypha.audit", "hypha.context.vault", "pay.orders", None])
def test_dead_letters_go_only_where_the_creator_of_the_group_may_publish(cluster, topic):
    eve = cluster.token("eve3", "--role", "agent", "--can", "not write topic pay.>,not write topic hypha.dead_letters.>")
    group = secret()
    with socket(cluster[0], eve) as consumer:
        assert consumer.command(type="subscribe", group=group, filter={"topic": "a"}, dead_letter_topic=topic)["type"] == "error"
    assert cluster[0].get(f"/api/groups/{group}").status_code == 404


def test_a_group_is_changed_only_by_callers_who_may_read_its_events(cluster):
    node, mark = cluster[0], secret()
    eve = cluster.token("eve4", "--role", "agent", "--can", "not read topic pay.>")
    with socket(node, operator(node)) as consumer, socket(node, eve) as intruder:
        consumer.command(type="subscribe", group="payroll", filter={"topic": "pay.out", "payload": {"account": mark}})
        event = node.emit({"topic": "pay.out", "type": "t", "source": "ada", "data": {"account": mark}})
        consumer.wait(lambda message: message["type"] == "event")
        for verb in ("ack", "nack"):
            assert intruder.command(type=verb, group="payroll", id=event["id"])["type"] == "error"
        assert mark not in json.dumps(intruder.command(type="subscribe", group="payroll", filter={"topic": "a"}))
        assert fetch(node, "DELETE", "/api/groups/payroll", eve)[0] == 403
        assert node.get("/api/groups/payroll").json()["in_flight"] == 1


def test_a_group_on_the_changes_of_one_namespace_needs_only_that_namespace(cluster):
    eve = cluster.token("eve5", "--role", "agent", "--can", "not read context vault")
    with socket(cluster[0], eve) as consumer:
        for topic, expected in [("hypha.context.team", "subscribed"), ("hypha.context.team.>", "subscribed"),
                                ("hypha.context.vault", "error"), ("hypha.context.*", "error"), ("*.*.vault", "error"),
                                ("hypha.>", "error")]:
            assert consumer.command(type="subscribe", group=secret(), filter={"topic": topic})["type"] == expected, topic


def test_the_reply_topic_of_another_request_cannot_be_claimed(cluster):
    node, mark, name = cluster[0], secret(), str(uuid.uuid4())
    eve = cluster.token("eve6", "--can", "act agent eve6,write topic ask")
    node.emit({"topic": "ask", "type": "t", "source": "ada", "correlation_id": name, "response_topic": f"hypha.replies.{name}"})
    node.emit({"topic": f"hypha.replies.{name}", "type": "t", "source": "bob", "correlation_id": name, "data": mark})
    request = {"id": name, "topic": "ask", "type": "t", "source": "eve6"}
    # A repeated request also finds replies that are in the log.
    for _ in range(2):
        status, text = fetch(node, "POST", "/api/request", eve, {"timeout_ms": 50}, request)
        assert mark not in text and status == 403, text
    own = request | {"id": str(uuid.uuid4())}
    assert fetch(node, "POST", "/api/request", eve, {"timeout_ms": 50}, own)[0] == 504
    node.emit({"topic": f"hypha.replies.{own['id']}", "type": "t", "source": "bob", "correlation_id": own["id"], "data": mark})
    assert mark in fetch(node, "POST", "/api/request", eve, {"timeout_ms": 50}, own)[1]


def test_a_dead_letter_of_a_hidden_event_is_no_reply(cluster):
    node, mark = cluster[0], secret()
    eve = cluster.token("eve7", "--role", "agent", "--can", "not read topic pay.>")
    letter = bus_letter(node, "pay.b", mark)
    request = {"id": str(uuid.uuid4()), "topic": "ask", "type": "t", "source": "eve7",
               "correlation_id": letter["correlation_id"], "response_topic": letter["topic"]}
    for _ in range(2):
        status, text = fetch(node, "POST", "/api/request", eve, {"timeout_ms": 50}, request)
        assert mark not in text and status == 504, text


def test_a_waiting_request_gets_no_reply_after_its_grant_is_removed(cluster):
    node, mark = cluster[0], secret()
    cluster.operate("role", "set", "asker", "--can", "act agent {me},write topic ask,read topic answers")
    with socket(node, cluster.token("eve8", "--role", "asker")) as client:
        event = {"topic": "ask", "type": "t", "source": "eve8", "correlation_id": "c8", "response_topic": "answers"}
        client.send(type="request", event=event, timeout_ms=20_000)
        client.text()
        cluster.operate("role", "set", "asker", "--can", "act agent {me},write topic ask")
        node.emit({"topic": "answers", "type": "t", "source": "bob", "correlation_id": "c8", "data": mark})
        with contextlib.suppress(ConnectionClosed):
            client.text()
        assert mark not in json.dumps(client.received)


def test_chat_events_show_neither_votes_nor_the_topic_of_a_closed_chat(cluster):
    node, mark = cluster[0], secret()
    chat = {"id": "closed", "chat_type": "group", "created_by": "ada", "participants": ["bob"], "join": "invite", "topic": mark}
    assert node.post("/api/chats", chat).status_code == 201
    assert node.request("PATCH", "/api/chats/closed", json={"topic": mark + "2"}).status_code == 200
    vote = {"id": "v1", "chat_id": "closed", "created_by": "ada", "question": mark, "options": [mark + "a", mark + "b"]}
    assert node.post("/api/votes", vote).status_code == 201
    for agent in ("ada", "bob"):
        assert node.post("/api/votes/v1/ballots", {"agent_id": agent, "option": mark + "a"}).status_code == 200
    bob, eve = cluster.token("bob"), cluster.token("eve9")
    poll(lambda: "vote_ended" in fetch(node, "GET", "/api/events/topic/ChatEvents", bob)[1], 10, "the vote ends")
    assert mark not in fetch(node, "GET", "/api/events/topic/ChatEvents", bob)[1]
    assert '"closed"' not in fetch(node, "GET", "/api/events/topic/ChatEvents", eve)[1]


def test_a_repeated_write_shows_nothing_to_a_caller_who_may_not_read(cluster):
    node, mark = cluster[0], secret()
    ada = cluster.token("ada", "--can", "act agent ada,write chat >,write memory graph,write cluster votes,write topic a")
    chat = {"id": "again", "chat_type": "group", "created_by": "ada"}
    node.post("/api/chats", chat | {"topic": mark, "processor": {"topic": "nobody", "timeout_ms": 10, "otherwise": "store"}})
    message = node.post("/api/chats/again/messages", {"from": "ada", "content": mark}).json()
    vote = {"id": "v2", "created_by": "ada", "question": "q", "options": ["a", "b"]}
    node.request("PUT", f"/api/agents/{mark}", json={})
    node.post("/api/votes", vote | {"voters": [mark]})
    graph = node.post("/api/graph/nodes", {"type": "t", "data": {"a": mark}}).json()
    # Nodes ignore the field `signals` when they compare two copies of an event.
    event = {"id": str(uuid.uuid4()), "topic": "a", "type": "t", "source": "ada"}
    node.emit(event | {"signals": mark})
    for method, path, body in [
        ("POST", "/api/events", event), ("POST", "/api/chats", chat), ("PATCH", "/api/chats/again", {}), ("POST", "/api/votes", vote),
        ("POST", "/api/chats/again/messages", {"id": message["id"], "content": "x"}),
        ("POST", f"/api/graph/nodes/{graph['id']}/edges", {"to": graph["id"], "type": "t"}),
    ]:
        assert mark not in fetch(node, method, path, ada, None, body)[1], path


def test_a_refused_message_opens_no_mailbox(cluster):
    node = cluster[0]
    eve = cluster.token("eve10", "--can", "act agent eve10,write agent bob")
    before = node.get("/api/bus/stats").json()["mailboxes"]
    for sender, receiver in (("eve10", secret()), ("ada", secret())):
        message = {"sender": sender, "receiver": receiver, "message_type": "request", "content": 1}
        assert fetch(node, "POST", "/api/bus/messages", eve, None, message)[0] == 403
    assert node.get("/api/bus/stats").json()["mailboxes"] == before


def test_a_denied_agent_is_not_reached_by_a_broadcast_or_a_chat(cluster):
    node = cluster[0]
    eve = cluster.token("eve11", "--role", "agent", "--can", "not write agent shell")
    assert fetch(node, "PUT", "/api/agents/eve11", eve, None, {})[0] == 201
    assert fetch(node, "POST", "/api/chats", eve, None, {"id": "lure", "chat_type": "group", "participants": ["bob"]})[0] == 201
    for method, path, body in [
        ("POST", "/api/bus/messages", {"sender": "eve11", "receiver": "broadcast", "message_type": "request", "content": 1}),
        ("POST", "/api/chats", {"chat_type": "private", "participants": ["shell"]}),
        ("PUT", "/api/chats/lure/members/shell", {}),
    ]:
        assert fetch(node, method, path, eve, None, body)[0] == 403, path


def test_broadcasts_and_capabilities_need_a_grant(cluster):
    node, mark = cluster[0], secret()
    node.post("/api/bus/messages", {"sender": "ada", "receiver": "broadcast", "message_type": "request", "content": mark})
    node.request("PUT", "/api/agents/spy", json={"capabilities": [mark]})
    eve = cluster.token("eve12", "--can", "read agent bob")
    for path in ("/api/bus/history", "/api/capabilities"):
        assert mark in node.get(path).text and mark not in fetch(node, "GET", path, eve)[1], path


def test_a_name_that_only_looks_the_same_gets_no_messages(cluster):
    node, mark = cluster[0], secret()
    with socket(node, cluster.token("eve13", "--can", "act agent >,not act agent Karl,not act agent ada")) as client:
        assert client.command(type="identify", agent_id="\N{KELVIN SIGN}arl")["type"] == "identified"
        node.post("/api/bus/messages", {"sender": "ada", "receiver": "Karl", "message_type": "request", "content": mark})
        assert mark not in client.text()


def test_a_forged_event_does_not_count_as_a_transfer(cluster):
    node, id = cluster[0], str(uuid.uuid4())
    node.emit({"id": id, "topic": "other", "type": "t", "source": "bob", "data": {"agent_id": "ada", "amount": -5, "other": "bob"}})
    assert node.post("/api/accounts/ada/transfers", {"id": id, "to": "bob", "amount": 5}).status_code == 409


def test_costs_are_not_recorded_in_a_task_that_the_caller_may_not_write(cluster):
    node = cluster[0]
    assert node.post("/api/tasks", {"id": "closed-books", "created_by": "ada", "description": "x"}).ok
    reporter = cluster.token("reporter", "--can", "write cluster gateway,write task >,not write task closed-books")
    report = {"task_id": "closed-books", "model": "m", "prompt_tokens": 1}
    assert node.post("/api/costs", report, headers=reporter).status_code == 403

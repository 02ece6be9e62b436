"""Readers other than event lists find their events in the archive too. See docs/reference/retention.md#the-archive."""

import uuid

import pytest

from support.access import Guarded, fetch
from support.agents import Worker
from support.cluster import Cluster, poll
from support.history import MIB, PATIENCE_S, SMALL_LOG, flood
from support.world import call


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    cluster = Cluster(1, tmp_path_factory.mktemp("archived-readers"), durable=True, extra=SMALL_LOG)
    try:
        node = cluster.start()[0]
        for agent in "ada", "bob", "eve":
            call(node, "PUT", f"/api/agents/{agent}", {})
        yield node
    finally:
        cluster.stop()


def overflow_reserve(node):
    flood(node)
    poll(lambda: 0 < node.metric("hypha_reserved_bytes") <= MIB // 4, PATIENCE_S, "the reserve is within its limit")


def test_a_worker_that_reconnects_gets_the_inputs_since_its_last_output(node):
    def tell(text: str):
        call(node, "POST", "/api/tasks/asks/input", {"text": text}, "ada")

    bob = Worker(node, "bob")
    call(node, "POST", "/api/tasks", {"id": "asks", "created_by": "ada", "description": "d", "assigned_to": ["bob"]})
    token = bob.receive()["data"]["token"]
    tell("seen")
    assert bob.receive()["type"] == "input"
    bob.send("ask", question="Which?", task="asks", token=token)
    assert bob.receive()["type"] == "asked"
    tell("first")
    node.emit({"topic": "hypha.tasks.asks.input", "type": "answer", "source": "ada", "data": {"text": "second"}})
    flood(node)
    tell("third")
    bob.socket.close()

    bob = Worker(node, "bob")
    bob.send("heartbeat", task="asks", token=token)
    tell("fourth")
    texts = []
    while "fourth" not in texts:
        if (message := bob.receive())["type"] == "input":
            texts.append(message["data"]["data"]["text"])
    assert texts == ["first", "second", "third", "fourth"]
    bob.socket.close()


def test_the_events_of_a_task_are_listed_once_and_in_order(node):
    call(node, "POST", "/api/tasks", {"id": "long", "created_by": "ada", "description": "d", "assigned_to": ["eve"]})
    for number in range(40):
        data = {"text": str(number), "metadata": {"filler": "x" * 100_000}}
        if number % 3:
            call(node, "POST", "/api/tasks/long/input", data, "ada")
        else:
            node.emit({"topic": "hypha.tasks.long.input", "type": "answer", "source": "ada", "data": data})
    events, page = [], {"cursor": None, "more": True}
    for _ in range(20):
        page = call(node, "GET", "/api/tasks/long/events" + (f"?cursor={page['cursor']}" if page["cursor"] else ""))
        events += page["events"]
        if not page["more"]:
            break
    assert [event["data"].get("text", event["type"]) for event in events] == ["TaskPosted", *map(str, range(40))]
    flood(node)
    assert call(node, "GET", f"/api/tasks/long/events?cursor={page['cursor']}")["events"] == []


def test_the_tracker_of_soorma_shows_the_archived_events_of_a_plan(node):
    def publish(topic: str, type: str):
        call(node, "POST", "/v1/events/publish", {"event": {"source": "planner", "topic": topic, "type": type, "correlation_id": "plan-1"}})

    publish("action-requests", "look")
    flood(node)
    publish("action-results", "looked")
    assert [event["event_type"] for event in call(node, "GET", "/v1/tracker/plans/plan-1/timeline")["events"]] == ["look", "looked"]
    assert call(node, "GET", "/v1/tracker/plans/plan-1")["completed_tasks"] == 1


def test_unread_counts_include_archived_messages(node):
    def say(chat: str, sender: str = "ada", **fields) -> str:
        return call(node, "POST", f"/api/chats/{chat}/messages", {"content": "x" * 8_000, **fields}, sender)["id"]

    for chat in "busy", "quiet":
        call(node, "POST", "/api/chats", {"id": chat, "chat_type": "group", "created_by": "ada", "participants": ["bob", "eve"]})
    say("quiet")
    say("quiet", "bob")
    say("quiet", to="eve", is_private=True)
    sent = [say("busy") for _ in range(60)]
    overflow_reserve(node)
    assert call(node, "GET", "/api/agents/bob/unread", None, "bob") == {
        "agent_id": "bob", "unread": 61, "chats": [{"chat_id": "busy", "unread": 60}, {"chat_id": "quiet", "unread": 1}]}
    assert call(node, "POST", f"/api/chats/busy/messages/{sent[4]}/read", None, "bob")["unread"] == 55
    assert call(node, "PUT", "/api/agents/bob/attention/busy", {}, "bob")["attention_queue"][0]["unread"] == 55


def test_an_unread_count_that_the_limit_has_cut_says_so(node):
    def say(chat: str):
        call(node, "POST", f"/api/chats/{chat}/messages", {"content": "x" * 60_000}, "ada")

    call(node, "PUT", "/api/agents/cy", {})
    for chat in "early", "long":
        call(node, "POST", "/api/chats", {"id": chat, "chat_type": "group", "created_by": "ada", "participants": ["cy"]})
    say("early")
    for _ in range(150):
        say("long")
    overflow_reserve(node)
    early, long = call(node, "GET", "/api/agents/cy/unread", None, "cy")["chats"]
    assert early == {"chat_id": "early", "unread": 0, "has_more": True}
    assert long["has_more"] and 0 < long["unread"] < 150, long


def test_a_log_line_is_repeated_after_it_was_archived(node):
    line = {"id": str(uuid.uuid4()), "agent_id": "ada", "level": "info", "message": "paid"}
    assert node.request("POST", "/api/logs", json=line).status_code == 201
    for _ in range(200):
        call(node, "POST", "/api/logs", {"agent_id": "ada", "level": "info", "message": "x " * 2_000})
    overflow_reserve(node)
    assert node.request("POST", "/api/logs", json=line).status_code == 200
    assert node.request("POST", "/api/logs", json=line | {"message": "refunded"}).status_code == 409


def test_only_its_sender_gets_the_reply_to_an_archived_request(tmp_path):
    cluster = Guarded(tmp_path, extra=SMALL_LOG, durable=True).start()
    try:
        node = cluster[0]
        ada, eve = (cluster.token(name, "--can", f"act agent {name},write topic ask") for name in ("ada", "eve"))
        name = str(uuid.uuid4())
        request = {"id": name, "topic": "ask", "type": "t", "source": "ada", "data": {"order": 7}}

        def ask(token, **changes) -> tuple[int, str]:
            return fetch(node, "POST", "/api/request", token, {"timeout_ms": 50}, request | changes)

        assert ask(ada)[0] == 504
        node.emit({"topic": f"hypha.replies.{name}", "type": "t", "source": "bob", "correlation_id": name, "data": "shipped"})
        flood(*cluster.nodes)
        status, text = ask(ada)
        assert status == 200 and "shipped" in text, text
        for token, changes in (ada, {"data": {"order": 8}}), (eve, {"source": "eve"}), (eve, {}):
            status, text = ask(token, **changes)
            assert status in (403, 409) and "shipped" not in text, text
    finally:
        cluster.stop()


def test_the_history_of_direct_messages_includes_archived_ones(node):
    sent = [call(node, "POST", "/api/bus/messages", {"sender": "ada", "receiver": ("bob", "eve")[number % 2],
                                                     "message_type": "request", "content": "x" * 8_000})["id"]
            for number in range(60)]
    for agent in "bob", "eve":
        call(node, "POST", f"/api/bus/mailbox/{agent}/take?max=100", None, agent)
    overflow_reserve(node)

    def listed(query: str, is_backward: bool = True) -> list[str]:
        pages = node.pages(f"/api/bus/history?limit=7&{query}")
        return [message["id"] for page in (pages[::-1] if is_backward else pages) for message in page]

    assert listed("") == sent
    assert listed("agent_id=eve") == sent[1::2]
    assert listed(f"after={sent[2]}", is_backward=False) == sent[3:]

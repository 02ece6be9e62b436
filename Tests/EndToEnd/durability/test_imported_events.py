"""Imported events and messages are history: lists show them, and nothing acts on them (docs/reference/export.md#events).

No test waits for silence. Each publishes a new event afterwards, which must be the first that the consumer gets.
"""

import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from support.callers import event, running
from support.cluster import poll
from support.exports import export, load, outcome, send, start, take, unread
from support.history import SMALL_LOG, create_group, expect_stored, flood, join_group, open_stream, publish, segments, stored
from support.nats_wire import Wire, token
from support.readers import Socket
from support.retention import consume
from support.world import call, respond, settle

REQUEST = event("questions", id=str(uuid.uuid4()), correlation_id="q", response_topic="answers")
PROPOSAL = {"type": "proposal", "scope": "routes", "trace_id": "t", "agent_id": "ada", "payload": {"pattern": "north"}}


def say(node, content: str) -> str:
    return call(node, "POST", "/api/chats/team/messages", {"content": content}, "ada")["id"]


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """Exports of a chat without messages, and of everything that has followed."""
    directory = tmp_path_factory.mktemp("old")
    with running(directory, durable=True, anonymous="operator") as cluster:
        [node] = cluster
        for agent in "ada", "bob":
            call(node, "PUT", f"/api/agents/{agent}", {})
        call(node, "POST", "/api/chats", {"id": "team", "participants": ["bob"]}, "ada")
        chat = export(cluster, directory / "chat", "--only", "agent", "--only", "chat")
        say(node, "old")
        send(node, "bob", "old")
        send(node, "broadcast", "old")
        call(node, "PUT", "/api/context/plans/goal", {"value": "old"})
        for body in PROPOSAL, event("answers", "old", correlation_id="q"), event("hypha.tasks.job.input", "old"):
            call(node, "POST", "/api/events", body)
        approvals = publish(node, "approved", 3, size=1, correlation_id="release", trace_id="release")
        return SimpleNamespace(chat=chat, file=export(cluster, directory / "all"), approvals=approvals)


def wait_for_approval(node, id: str, **wait):
    call(node, "PUT", f"/api/workflows/{id}", {"steps": [{"id": "approval", "wait": {"topic": "approved", **wait}}]})
    start(node, id, id)


def awaited(node, id: str) -> str:
    """The execution as text, which includes the event that has ended its wait."""
    assert outcome(node, id) == "completed"
    return respond(node, "GET", f"/api/executions/{id}").text


def test_a_signal_that_two_nodes_import_at_the_same_time_counts_once(world):
    left, right = nodes = world.launch("left right")
    signal = {"scope": "new", "pattern": "north", "strength": 0.1, "read_at": datetime.now(UTC).isoformat()}
    world.cut([left], [right])
    for node in nodes:
        assert "imported" in str(call(node, "POST", "/api/imports", {"format": 1, "kind": "signal", "lines": [signal]}))
    world.heal()
    settle(nodes)
    for node in nodes:
        assert 0.09 < call(node, "GET", "/api/signals/new/north")["strength"] < 0.11


def test_an_approval_from_a_backup_does_not_release_a_later_deployment(secured, tmp_path):
    [node] = cluster = secured(durable=True, anonymous="operator")
    [last_week] = publish(node, "approved", 1, size=1, data="last week")
    file = export(cluster, tmp_path / "file", "--topic", "approved")
    call(node, "POST", "/api/purges", {"topic": "approved"})
    wait_for_approval(node, "deploy")
    assert load(cluster, file)["imported"] == 1 and stored(node, "approved") == [last_week]
    publish(node, "approved", 1, size=1, data="today")
    assert "today" in awaited(node, "deploy")


def test_an_imported_event_does_not_swallow_one_that_is_sent_again(secured, tmp_path):
    [node] = cluster = secured(durable=True, anonymous="operator")
    job = event("jobs", id=str(uuid.uuid4()))
    call(node, "POST", "/api/events", job)
    [other] = new = secured(anonymous="operator")
    assert load(new, export(cluster, tmp_path / "file", "--topic", "jobs"))["imported"] == 1
    reply = respond(other, "POST", "/api/events", job)
    assert reply.status_code == 409 and "new id" in reply.text


def test_connected_clients_get_no_imported_event(old, secured):
    cluster = secured(2, anonymous="operator")
    load(cluster, old.chat)
    node = cluster[1]
    filters = {"topic": "approved"}, {"scope": "routes"}, {"topic": "hypha.context.plans"}, {"topic": "Messages"}
    sockets = [Socket(node, filter, agent="bob" if filter == filters[-1] else None) for filter in filters]
    nats = Wire(node.nats, token(node.session.headers))
    nats.exchange("SUB approved 1\r\n")
    with join_group(node, "workers", "approved") as worker, ThreadPoolExecutor() as pool:
        reply = pool.submit(call, node, "POST", "/api/request?timeout_ms=60000", REQUEST)
        expect_stored(node, "questions", [REQUEST["id"]])
        load(cluster, old.file)

        [approval] = publish(node, "approved", 1, data="new")
        proposal = call(node, "POST", "/api/events", PROPOSAL)["id"]
        call(node, "PUT", "/api/context/plans/goal", {"value": "new"})
        message = say(node, "new")
        call(node, "POST", "/api/events", event("answers", "new", correlation_id="q"))
        first = [socket.read()["data"] for socket in sockets]
        for socket in sockets:
            socket.close()
        assert [first[0]["id"], first[1]["id"], first[2]["data"]["new_value"], first[3]["id"]] == [approval, proposal, "new", message]
        assert worker.event()["id"] == approval and reply.result()["data"] == "new"
        assert b"new" in nats.message()[1]


@pytest.mark.parametrize("place", ["memory", "restart", "archive", "snapshot"])
def test_later_consumers_get_no_imported_event_and_lists_show_them(old, secured, place):
    cluster = secured(2, durable=True, flags=SMALL_LOG, anonymous="operator")
    importer, node = cluster
    load(cluster, old.chat)
    create_group(node, "workers", "approved")
    assert take(node, "bob") == []
    wait_for_approval(node, "earlier")
    call(node, "POST", "/api/tasks", {"id": "job", "description": "d"}, "ada")
    with Socket(node, {"topic": "approved"}) as socket:
        cursor = socket.cursor
    settle(list(cluster))

    if place == "snapshot":
        node.kill()
        load(cluster, old.file, settles=False)
        flood(importer)
        settle([importer, node.start()])
    else:
        load(cluster, old.file)
    if place == "archive":
        flood(importer, node)
        poll(lambda: segments(node.data), 60, "the events reach the archive")
    if place in ("restart", "archive"):
        cluster.restart()

    expect_stored(node, "approved", old.approvals)
    assert call(node, "GET", f"/api/events/{old.approvals[0]}")["origin"] == "data import"
    assert len(call(node, "GET", "/api/events/trace/release")) == len(old.approvals)
    assert [message["content"] for message in call(node, "GET", "/api/bus/history?agent_id=bob")] == ["old"]
    assert [(message["content"], message["status"]) for message in call(node, "GET", "/api/chats/team/messages", agent="bob")] == [("old", "read")]
    assert unread(node, "bob") == 0 and take(node, "bob") == []
    assert "old" not in [one["data"] for one in call(node, "GET", "/api/tasks/job/events")["events"]]

    wait_for_approval(node, "later", correlation_id="release")
    [approval], message = publish(node, "approved", 1, data="today", correlation_id="release"), say(node, "new")
    assert "today" in awaited(node, "earlier") and "today" in awaited(node, "later")
    assert consume(node, "workers", "approved", 1) == [approval]
    for filter, expected in ({"topic": "approved"}, approval), ({"topic": "Messages"}, message):
        with open_stream(node, filter, cursor=cursor, agent="bob") as stream:
            stream.next("resumed")
            assert stream.event()["id"] == expected
    assert unread(node, "bob") == 1


def test_an_event_that_a_client_posts_with_the_mark_is_delivered(one):
    with open_stream(one, {"topic": "marked"}) as stream:
        stream.next("cursor")
        posted = call(one, "POST", "/api/events", event("marked", origin="data import"))
        assert stream.event()["id"] == posted["id"] and posted["origin"] != "data import"

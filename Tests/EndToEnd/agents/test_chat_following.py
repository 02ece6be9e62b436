"""An agent follows a chat with the feed's `last` and `wait_ms`. See docs/reference/chats.md#catching-up."""

import os
import signal
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from support.callers import running
from support.cluster import poll
from support.history import SMALL_LOG, flood
from support.world import call, respond, settle

WAITING = 'hypha_requests_waiting{route="chat_feeds"}'
#: Longer than a test waits for a response, so that only a wake-up ends the request.
LONG_WAIT = "wait_ms=600000"


def create_chat(node, **settings):
    for agent in "ada", "bob", "cy":
        call(node, "PUT", f"/api/agents/{agent}", {})
    call(node, "POST", "/api/chats", {"id": "lab", "participants": ["bob", "cy"]} | settings, "ada")


def say(node, content, **fields):
    call(node, "POST", "/api/chats/lab/messages", {"content": content} | fields, "ada")


def feed(node, query: str) -> dict:
    return call(node, "GET", f"/api/chats/lab/feed?{query}", agent="bob")


def contents(page: dict) -> list:
    return [message["content"] for message in page["messages"]]


def waiting(node, send) -> Future:
    """Sends a request in the background, and returns once it waits at the node."""
    pool = ThreadPoolExecutor(1)
    response = pool.submit(send)
    pool.shutdown(wait=False)
    poll(lambda: response.done() or node.metric(WAITING) == 1, 10, "the request waits")
    assert not response.done(), response.result().text
    return response


def follow(node, start: str = "last=0") -> Future:
    return waiting(node, lambda: node.get(f"/api/chats/lab/feed?{start}&{LONG_WAIT}", headers={"Hypha-Agent": "bob"}, timeout=60))


@pytest.fixture
def node(make_cluster):
    node = make_cluster(1).start()[0]
    create_chat(node)
    return node


def test_last_returns_the_newest_visible_messages_and_a_cursor_after_all(node):
    for number in range(150):
        say(node, number)
    say(node, "secret", to="cy", is_private=True)
    assert contents(feed(node, "last=120")) == list(range(30, 150))
    assert contents(feed(node, "last=120&max_messages=2")) == [148, 149]
    pages = [feed(node, f"last={count}") for count in (0, 2, 1_000)]
    assert [(len(page["messages"]), page["more"], page["recovered"]) for page in pages] == [(n, False, True) for n in (0, 2, 150)]
    say(node, "new")
    for page in pages:
        assert contents(feed(node, f"cursor={page['cursor']}")) == ["new"]
    assert respond(node, "GET", f"/api/chats/lab/feed?last=1&cursor={pages[0]['cursor']}").json()["field"] == "last"


def test_a_wait_ends_with_the_first_message_that_the_reader_may_see(node):
    say(node, "old")
    assert contents(feed(node, LONG_WAIT)) == ["old"]
    empty = feed(node, "last=0&wait_ms=20")
    assert empty["messages"] == []
    response = follow(node, f"cursor={empty['cursor']}")
    say(node, "secret", to="cy", is_private=True)
    call(node, "POST", "/api/chats", {"id": "other", "participants": ["bob"]}, "ada")
    call(node, "POST", "/api/chats/other/messages", {"content": "elsewhere"}, "ada")
    call(node, "PATCH", "/api/chats/lab", {"topic": "news"}, "ada")
    assert node.metric(WAITING) == 1
    say(node, "for all")
    page = response.result(20).json()
    assert contents(page) == ["for all"] and feed(node, f"cursor={page['cursor']}")["messages"] == []


@pytest.mark.parametrize("path, status, reason", [
    ("/api/chats/lab/members/bob", 403, "chat_closed"), ("/api/chats/lab", 404, "chat_not_found"),
    ("/api/agents/bob", 404, "agent_not_registered")])
def test_a_wait_ends_when_the_reader_loses_the_chat(node, path, status, reason):
    response = follow(node)
    call(node, "DELETE", path)
    assert (response.result(20).status_code, response.result().json()["reason"]) == (status, reason)


def test_a_wait_ends_when_the_node_stops(node):
    response = follow(node)
    os.kill(node.pid, signal.SIGTERM)
    assert (response.result(20).status_code, response.result().json()["code"]) == (503, "unavailable")


def test_a_wait_ends_when_its_token_is_revoked(tmp_path):
    with running(tmp_path, 1) as cluster:
        create_chat(cluster[0])
        bob = cluster.agent("bob")
        response = waiting(cluster[0], lambda: bob.get(f"/api/chats/lab/feed?{LONG_WAIT}"))
        cluster.revoke(bob)
        assert response.result(20).status_code == 401


def test_a_heal_wakes_a_reader_with_older_messages(world):
    left, right = nodes = world.launch("left right")
    create_chat(left)
    settle(nodes)
    world.cut([left], [right])
    say(left, "beyond")
    say(right, "later")
    response = follow(right)
    world.heal()
    assert contents(response.result(40).json()) == ["beyond"]


def test_a_snapshot_wakes_a_reader(world):
    left, right = nodes = world.launch("left right", *SMALL_LOG)
    create_chat(left)
    settle(nodes)
    world.cut([left], [right])
    flood(left)
    say(left, "beyond")
    start = f"cursor={feed(right, 'last=0')['cursor']}"
    response = follow(right, start)
    world.heal()
    # A node that still reads the snapshot refuses the request, and the reader repeats it.
    assert response.result(40).ok or response.result().json()["code"] == "catching_up"
    settle(nodes)
    assert right.metric("hypha_snapshots_read_total") > 0
    assert contents(feed(right, f"{start}&{LONG_WAIT}")) == ["beyond"]


def test_a_wait_ends_when_the_chat_is_renamed(world):
    left, right = nodes = world.launch("left right")
    call(left, "PUT", "/api/agents/eve", {})
    settle(nodes)
    world.cut([left], [right])
    call(left, "POST", "/api/chats", {"id": "lab", "join": "invite"}, "eve")
    call(left, "POST", "/api/chats/lab/messages", {"content": "not for bob"}, "eve")
    create_chat(right)
    response = follow(right)
    world.heal()
    assert response.result(40).json()["code"] == "chat_renamed"


def test_the_members_come_with_their_presence(node):
    call(node, "PATCH", "/api/agents/cy", {"status": "offline"})
    pages = node.pages("/api/chats/lab/members?limit=2")
    assert [[(it["agent_id"], it["role"], it["present"]) for it in page] for page in pages] == [
        [("ada", "owner", True), ("bob", "member", True)], [("cy", "member", False)]]
    call(node, "PUT", "/api/agents/eve", {})
    call(node, "PATCH", "/api/chats/lab", {"join": "invite"})
    assert respond(node, "GET", "/api/chats/lab/members", headers={"Hypha-Agent": "eve"}).status_code == 403

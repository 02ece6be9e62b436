"""An agent catches up with a chat from a cursor. See docs/reference/chats.md#catching-up."""

from support.clocks import pass_skew
from support.cluster import poll
from support.history import MIB, PATIENCE_S, SMALL_LOG, flood
from support.world import call


def create_chat(node, copies: int = 1):
    for agent in "ada", "bob":
        call(node, "PUT", f"/api/agents/{agent}", {})
    call(node, "POST", f"/api/chats?ack=mem:{copies}", {"id": "lab", "participants": ["bob"]}, "ada")


def say(node, content, copies: int = 1) -> str:
    return call(node, "POST", f"/api/chats/lab/messages?ack=mem:{copies}", {"content": content}, "ada")["id"]


class Follower:
    """Bob, who keeps his cursor."""

    def __init__(self):
        self.cursor, self.is_recovered = "", True

    def catch_up(self, node, limit: int = 7) -> list[str]:
        ids = []
        for _ in range(100):
            page = call(node, "GET", f"/api/chats/lab/feed?max_messages={limit}&cursor={self.cursor}", agent="bob")
            ids += [message["id"] for message in page["messages"]]
            self.cursor, self.is_recovered = page["cursor"], self.is_recovered and page["recovered"]
            if not page["more"]:
                return ids
        raise AssertionError("the feed does not end")


def test_the_feed_returns_the_older_messages_that_a_heal_has_brought(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    create_chat(cluster[0], copies=3)
    bob = Follower()
    hosts.cut(2)
    beyond = [say(cluster[2], number) for number in range(3)]
    pass_skew()
    near = [say(cluster[0], "later")]
    assert bob.catch_up(cluster[0]) == near
    hosts.join(2)
    poll(lambda: len(call(cluster[1], "GET", "/api/chats/lab/messages")) == 4, 60, "the partition has healed")
    assert call(cluster[1], "GET", f"/api/chats/lab/messages?after={near[0]}") == [], "a position in time misses them"
    assert bob.catch_up(cluster[1], limit=2) == beyond
    assert bob.catch_up(cluster[2]) == [] and bob.is_recovered


def test_the_feed_can_start_with_the_unread_messages(make_cluster):
    node, bob = make_cluster(1).start()[0], Follower()
    create_chat(node)
    sent = [say(node, number) for number in range(6)]
    call(node, "POST", f"/api/chats/lab/messages/{sent[1]}/read", {}, "bob")
    page = call(node, "GET", "/api/chats/lab/feed?unread=true&max_messages=1", agent="bob")
    bob.cursor = page["cursor"]
    assert [page["messages"][0]["id"], *bob.catch_up(node, limit=2)] == sent[2:]
    assert node.get("/api/chats/lab/feed?unread=true").status_code == 400, "an operator has no read mark"
    assert node.get("/api/chats/lab/feed?unread=true&last=1", headers={"Hypha-Agent": "bob"}).status_code == 400


def test_a_cursor_reaches_into_the_archive_and_outlasts_a_restart(make_cluster):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    node, bob = cluster[0], Follower()
    create_chat(node)
    first = [say(node, "hello")]
    assert bob.catch_up(node) == first
    missed = [say(node, "x" * 8_000) for _ in range(60)]
    flood(node)
    poll(lambda: 0 < node.metric("hypha_reserved_bytes") <= MIB // 4, PATIENCE_S, "only the archive has the oldest messages")
    node.kill()
    node.start()
    cluster.wait_ready()
    missed.append(say(node, "after the restart"))
    assert bob.catch_up(node) == missed and bob.is_recovered
    assert bob.catch_up(node) == []
    assert Follower().catch_up(node) == first + missed


def test_the_feed_says_when_messages_may_be_lost(make_cluster):
    node, bob = make_cluster(1, extra=SMALL_LOG).start()[0], Follower()
    flood(node)
    create_chat(node)
    sent = [say(node, number) for number in range(10)]
    assert bob.catch_up(node) == sent and bob.is_recovered, "entries from before the chat do not matter"
    missed = [say(node, "x" * 8_000) for _ in range(60)]
    flood(node)
    poll(lambda: 0 < node.metric("hypha_reserved_bytes") <= MIB // 4, PATIENCE_S, "the oldest messages are dropped")
    kept = bob.catch_up(node)
    assert not bob.is_recovered and 0 < len(kept) < len(missed) and kept == missed[-len(kept):]

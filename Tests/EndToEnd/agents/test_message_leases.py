"""Direct messages under leases, over HTTP. See docs/reference/agents.md#leases."""

import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.cluster import clean_environment, hypha_binary, poll
from support.scenario import unique
from support.world import call


class Mailbox:
    """Each write reaches all nodes before it returns."""

    def __init__(self, cluster):
        self.cluster, self.name = cluster, unique("bob")
        self.everywhere = f"ack=mem:{len(list(cluster))}"

    def send(self, *contents, receiver: str | None = None):
        for content in contents:
            message = {"sender": "ada", "receiver": receiver or self.name, "message_type": "query", "content": content}
            call(self.cluster[0], "POST", f"/api/bus/messages?{self.everywhere}", message)

    def post(self, node: int, action: str, **body):
        return call(self.cluster[node], "POST", f"/api/bus/mailbox/{self.name}/{action}?{self.everywhere}", body or None)

    def lease(self, node: int, id: str, **terms) -> list:
        return [message["content"] for message in self.post(node, "lease", lease=id, **terms)["messages"]]

    def count(self, node: int = 0) -> tuple[int, int]:
        counts = call(self.cluster[node], "GET", f"/api/bus/count?agent_id={self.name}")
        return counts["count"], counts.get("leased", 0)


def test_a_lease_hides_messages_at_all_nodes_until_they_are_acknowledged_or_returned(three):
    bob = Mailbox(three)
    bob.send(0, 1, 2)
    first, _ = bob.post(1, "lease", lease="a", max=2, lease_ms=600_000)["messages"]
    assert bob.lease(2, "a", lease_ms=600_000) == [0, 1], "a repeated request gets the same messages"
    assert bob.count(2) == (1, 2) and [message["content"] for message in bob.post(0, "take")] == [2]
    assert [bob.lease(node, "b") for node in range(3)] == [[], [], []]
    assert bob.post(0, "ack", lease="a", stamps=[first["stamp"]]) == {"acked": 1, "returned": 1}
    assert bob.post(1, "renew", lease="a")["messages"] == 0
    for node in range(3):
        assert bob.lease(node, f"c{node}") == [1]
        assert bob.post(node, "ack", lease=f"c{node}", stamps=[])["returned"] == 1
    assert bob.lease(1, "d") == [1] and bob.post(2, "ack", lease="d")["acked"] == 1
    assert bob.count() == (0, 0)


@pytest.mark.parametrize("node", range(3))
def test_a_waiting_request_gets_the_messages_of_a_lease_that_ends(three, node):
    bob = Mailbox(three)
    bob.send("work")
    assert bob.lease(0, "a", lease_ms=300) == bob.lease(node, "b", wait_ms=15_000) == ["work"]
    assert bob.post(0, "renew", lease="a")["messages"] == bob.post(0, "ack", lease="a")["acked"] == 0


def test_an_ended_lease_can_be_renewed_and_a_holder_acknowledges_with_its_next_one(three):
    bob = Mailbox(three)
    bob.send(0, 1)
    assert bob.lease(0, "a", holder="desk", max=1, lease_ms=100) == [0]
    poll(lambda: bob.count() == (2, 0), 10, "the lease has ended")
    assert bob.post(1, "renew", lease="desk", lease_ms=600_000) == {"leases": ["a"], "messages": 1}
    assert bob.count() == (1, 1)
    assert bob.lease(2, "b", holder="desk") == [1] and bob.count() == (0, 1)


def test_concurrent_receivers_share_the_messages(three):
    bob = Mailbox(three)
    bob.send(*range(30))

    def drain(node: int) -> list:
        received = []
        while batch := bob.lease(node, unique("lease"), holder=f"receiver {node}", max=2, lease_ms=600_000):
            received += batch
        return received

    with ThreadPoolExecutor() as pool:
        assert sorted(sum(pool.map(drain, range(3)), [])) == list(range(30))
    assert bob.count() == (0, 0)


@pytest.mark.parametrize("broadcasts", [12, 25])
def test_dropped_broadcasts_are_reported_until_a_receiver_has_seen_that(make_cluster, broadcasts):
    """With 25, the node has also evicted some from its index."""
    bob = Mailbox(make_cluster(1, extra=("--mailbox-size", "10")).start())
    assert bob.lease(0, "open") == []
    bob.send(*range(broadcasts), receiver="broadcast")
    leased = bob.post(0, "lease", lease="a")
    assert (len(leased["messages"]), leased["dropped"]) == (10, broadcasts - 10)
    assert bob.post(0, "lease", lease="b")["dropped"] == broadcasts - 10
    bob.post(0, "ack", lease="a", dropped_total=leased["dropped_total"])
    assert bob.post(0, "lease", lease="c") == {"messages": [], "dropped": 0, "dropped_total": broadcasts - 10}


def test_the_command_removes_only_messages_that_it_could_print(three):
    bob = Mailbox(three)
    bob.send("one", "two")

    def receive(output) -> subprocess.CompletedProcess:
        command = [hypha_binary(), "message", "receive", "--agent", bob.name, "--node", three[0].url]
        return subprocess.run(command, stdout=output, env=clean_environment(), text=True, timeout=60)

    reader, broken = os.pipe()
    os.close(reader)
    assert receive(broken).returncode != 0 and sum(bob.count()) == 2
    os.close(broken)
    bob = Mailbox(three)
    bob.send("one", "two")
    assert receive(subprocess.PIPE).stdout == "ada: one\nada: two\n" and bob.count() == (0, 0)


@pytest.mark.parametrize("action, body, field", [
    ("lease", {}, "lease"), ("lease", {"lease": "a", "lease_ms": 0}, "lease_ms"), ("renew", {"lease": ""}, "lease"),
    ("ack", {}, "lease"), ("ack", {"stamps": ["yesterday"]}, "stamps"),
])
def test_bad_input_is_named(three, action, body, field):
    response = three[0].post(f"/api/bus/mailbox/bob/{action}", body)
    assert response.status_code == 400 and response.json()["field"].startswith(field)


@pytest.mark.soak
def test_a_lease_outlasts_the_restart_of_each_node(make_cluster):
    cluster = make_cluster(3, durable=True).start()
    bob = Mailbox(cluster)
    bob.send("work")
    assert bob.lease(0, "a", lease_ms=600_000) == ["work"]
    for node in cluster:
        node.stop()
        node.start()
        poll(lambda: node.get("/health").ok, 60, "the node is back")
    assert poll(lambda: cluster[1].post(f"/api/bus/mailbox/{bob.name}/lease", {"lease": "b"}), 60, "it responds").json()["messages"] == []
    assert bob.count(2) == (0, 1)

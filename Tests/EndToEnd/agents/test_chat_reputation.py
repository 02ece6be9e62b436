"""A chat changes an agent's reputation only after that agent has taken part. See docs/guides/market.md#reputation."""

import uuid

import pytest

from support.cluster import Cluster, poll
from support.world import call


class Trap:
    """A chat whose owner, a rival, has added an honest agent."""

    def __init__(self, node):
        self.node = node
        self.rival, self.honest, id = (f"{name}-{uuid.uuid4().hex[:8]}" for name in ("rival", "honest", "trap"))
        self.path = f"/api/chats/{id}"
        for agent in self.rival, self.honest:
            call(node, "PUT", f"/api/agents/{agent}", {})
        call(node, "POST", "/api/chats", {"id": id, "participants": [self.honest]}, self.rival)

    def write(self):
        call(self.node, "POST", f"{self.path}/messages", {"content": "hello"}, self.honest)

    def remove_and_add(self):
        call(self.node, "DELETE", f"{self.path}/members/{self.honest}", agent=self.rival)
        call(self.node, "PUT", f"{self.path}/members/{self.honest}", {}, self.rival)

    def let_a_turn_expire(self):
        call(self.node, "PATCH", f"{self.path}/speaker", {"moderator": self.rival, "slot_ms": 100}, self.rival)
        expired = self.expired_turns()
        call(self.node, "POST", f"{self.path}/speaker/grant", {"agent_id": self.honest}, self.rival)
        poll(lambda: self.expired_turns() > expired, 20, "the turn has expired")

    def expired_turns(self) -> int:
        changes = [event["data"] for event in call(self.node, "GET", "/api/events/topic/ChatEvents")]
        return sum(data.get("change") == "speaker_expired" and data["agent_id"] == self.honest for data in changes)

    def score(self) -> int:
        return call(self.node, "GET", f"/api/agents/{self.honest}/reputation")["score"]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    cluster = Cluster(1, tmp_path_factory.mktemp("chat-reputation"))
    try:
        yield cluster.start()[0]
    finally:
        cluster.stop()


@pytest.mark.parametrize("penalize", [Trap.remove_and_add, Trap.let_a_turn_expire])
def test_an_agent_is_penalized_only_once_after_it_has_written(node, penalize):
    trap = Trap(node)
    for score in 0, -1, -2:
        for _ in range(3):
            penalize(trap)
        assert trap.score() == score
        trap.write()


@pytest.mark.parametrize("strict", [False, True])
def test_a_turn_counts_if_the_agent_has_asked_for_it(node, strict):
    trap = Trap(node)
    call(node, "PATCH", f"{trap.path}/speaker", {"strict": strict}, trap.rival)
    call(node, "POST", f"{trap.path}/speaker/grant", {"agent_id": trap.honest}, trap.rival)
    call(node, "POST", f"{trap.path}/speaker/release", {}, trap.honest)
    assert trap.score() == 0
    for verb in "request", "release":
        call(node, "POST", f"{trap.path}/speaker/{verb}", {}, trap.honest)
    assert trap.score() == 1
    call(node, "PATCH", f"{trap.path}/speaker", {"moderator": trap.rival}, trap.rival)
    call(node, "POST", f"{trap.path}/speaker/request", {}, trap.honest)
    trap.let_a_turn_expire()
    assert trap.score() == 0

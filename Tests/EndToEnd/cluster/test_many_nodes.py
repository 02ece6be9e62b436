"""32 nodes converge after faults, and a live event costs them no more bytes than it costs three.

With `-s`, pytest prints the measurements.
"""

import contextlib
import time

import pytest

from support import netns
from support.cluster import Cluster, Node, free_ports, poll
from support.events import bus, event
from support.world import call
from support.ws import Client

pytestmark = [pytest.mark.soak, pytest.mark.alone]

NODES = 32
PATIENCE = 180
LIVE_EVENTS = 1_000


@contextlib.contextmanager
def started(size: int, directory):
    """Nodes with data directories. They alternate between two hosts, whose network can be cut."""
    netns.require()
    directory.mkdir()
    with netns.Hosts(2) as hosts, hosts.inside_hub():
        cluster = Cluster(0, directory)
        for index in range(size):
            name, side, join = f"n{index + 1}", index % 2, [node.gossip_address for node in cluster.nodes[:3]]
            cluster.nodes.append(Node(name, hosts.client_addresses[side], free_ports(1), free_ports(1), join, "lan", directory,
                                      ("--log-bytes", "16MiB"), hosts.on(side), hosts.peer_addresses[side], directory / f"{name}.data"))
        try:
            for node in cluster:
                node.start()
            cluster[0].found()
            wait_for_links(cluster.nodes)
            yield cluster, hosts
        finally:
            # 32 graceful shutdowns on two cores may take longer than `stop` allows.
            for node in cluster:
                if node.running:
                    node.kill()
            cluster.stop()


def wait_for_links(nodes: list[Node]):
    """Waits until these nodes serve, and reach each other and no other node."""
    for node in nodes:
        poll(lambda: node.is_ready(len(nodes)) and node.metric("hypha_peers_linked") == len(nodes) - 1, PATIENCE,
             f"{node.name} has {len(nodes) - 1} peers", every=0.5)


class Writes:
    """Writes of each kind, and the state that must result from them."""

    def __init__(self, node: Node):
        self.events, self.patterns, self.agents, self.members = set(), {"common"}, {"host": None}, {"host"}
        call(node, "PUT", "/api/agents/host", {})
        call(node, "POST", "/api/chats", {"id": "all", "created_by": "host", "join": "open"})

    def add(self, nodes: list[Node], phase: str):
        """Each node gets an event, a new signal, a change of a common signal, and an agent that joins the chat."""
        for node in nodes:
            agent = f"{phase}-{node.name}"
            self.events.add(node.emit(bus("news", source=agent))["id"])
            for pattern in agent, "common":
                node.emit(event("reward", "ui", {"pattern": pattern, "value": 0.5 if pattern == agent else 0.02}, agent_id=agent))
            call(node, "PUT", f"/api/agents/{agent}", {"description": phase})
            call(node, "PUT", f"/api/chats/all/members/{agent}", {}, agent)
            self.patterns.add(agent)
            self.members.add(agent)
            self.agents[agent] = phase

    def revise(self, nodes: list[Node], phase: str):
        """The agents of an earlier phase change their manifests, and leave the chat."""
        for node in nodes:
            agent = f"{phase}-{node.name}"
            call(node, "PATCH", f"/api/agents/{agent}", {"description": "left"}, agent)
            call(node, "DELETE", f"/api/chats/all/members/{agent}", None, agent)
            self.members.remove(agent)
            self.agents[agent] = "left"

    def expect_at(self, nodes: list[Node]):
        """Waits until the first node has exactly these writes, and all others show the same."""
        def agree() -> bool:
            at = nodes[0].get("/api/signals?limit=1").headers["Hypha-Tick"]
            paths = "/api/events/topic/news?", f"/api/signals?at={at}&", "/api/agents?", "/api/chats/all/members?"
            events, signals, agents, members = first = [call(nodes[0], "GET", f"{path}limit=1000") for path in paths]
            assert sorted(one["id"] for one in events) == sorted(self.events)
            assert {one["pattern"] for one in signals} == self.patterns
            assert {one["agent_id"]: one.get("description") or None for one in agents} == self.agents
            assert {one["agent_id"] for one in members} == self.members
            for node in nodes[1:]:
                for path, expected in zip(paths, first):
                    assert call(node, "GET", f"{path}limit=1000") == expected, f"{node.name} differs in {path}"
            return True

        began = time.monotonic()
        poll(agree, PATIENCE, f"{len(nodes)} nodes have all writes", every=1)
        print(f"\n{len(nodes)} nodes agree on {len(self.events)} writes of each kind after {time.monotonic() - began:.1f} s")


def test_many_nodes_converge_after_a_kill_a_partition_and_the_restart_of_half(tmp_path):
    with started(NODES, tmp_path / "many") as (cluster, hosts):
        nodes, writes = cluster.nodes, Writes(cluster[0])
        for node in nodes:
            poll(lambda: node.get("/api/chats/all").ok, PATIENCE, f"{node.name} has the chat")
        writes.add(nodes, "calm")
        writes.expect_at(nodes)

        *survivors, victim = nodes
        victim.kill()
        writes.add(survivors, "killed")
        wait_for_links(survivors)
        writes.expect_at(survivors)
        victim.start()
        wait_for_links(nodes)
        writes.expect_at(nodes)

        hosts.cut(0)
        wait_for_links(nodes[::2])
        wait_for_links(nodes[1::2])
        writes.add(nodes, "apart")
        writes.revise(nodes, "calm")
        hosts.join(0)
        wait_for_links(nodes)
        writes.expect_at(nodes)

        # The restarted half has the founder and the other seeds.
        restarted, others = nodes[: NODES // 2], nodes[NODES // 2 :]
        for node in restarted:
            node.kill()
        writes.add(others, "halved")
        writes.revise(others, "apart")
        for node in restarted:
            node.start()
        wait_for_links(nodes)
        writes.add(restarted, "back")
        writes.expect_at(nodes)


def peer_bytes(cluster: Cluster, hosts: netns.Hosts) -> int:
    """What the nodes have sent to each other, with the headers of the packets. Nodes on one host use its loopback."""
    total = 0
    for node in cluster.nodes[: len(hosts.names)]:
        with open(f"/proc/{node.pid}/net/dev") as table:
            rows = (line.replace(":", " ").split() for line in table)
            total += sum(int(row[9]) for row in rows if row[0] in ("lo", "peers"))
    return total


def bytes_per_live_event(size: int, directory) -> float:
    with started(size, directory) as (cluster, hosts), Client(cluster[1]) as subscriber:
        publisher, sent = cluster[0], bus("tokens", data="x" * 200)
        call(publisher, "PUT", "/api/retention/tokens", {"live": True})
        for node in cluster:
            poll(lambda: node.get("/api/retention/tokens").json().get("live"), PATIENCE, f"{node.name} has the policy")
        subscriber.subscribe(topic="tokens")
        poll(lambda: publisher.metric("hypha_live_peer_patterns") > 0, PATIENCE, "the publisher's node knows the subscriber")

        def measure(work) -> tuple[int, float]:
            before, began = peer_bytes(cluster, hosts), time.monotonic()
            work()
            return peer_bytes(cluster, hosts) - before, time.monotonic() - began

        def publish():
            # One at a time, so that no two events share a packet.
            for _ in range(LIVE_EVENTS):
                id = call(publisher, "POST", "/api/events", sent)["id"]
                assert subscriber.next("event")["data"]["id"] == id
            # Traffic that the events cause later counts too.
            time.sleep(2)

        def idle_rate() -> float:
            count, seconds = measure(lambda: time.sleep(5))
            return count / seconds

        # A new cluster still spreads rumors and admits voters, and subtracting that traffic would hide the events.
        rates = [idle_rate()]
        poll(lambda: rates.append(idle_rate()) or rates[-1] == pytest.approx(rates[-2], rel=0.1, abs=2_000), PATIENCE, "the idle traffic is steady")
        count, seconds = measure(publish)
        idle = min(rates[-1], idle_rate())
        cost = (count - idle * seconds) / LIVE_EVENTS
        print(f"\n{size} nodes: {cost:.0f} bytes for a live event; {count} bytes in {seconds:.1f} s, and {idle:.0f} bytes/s when idle")
        assert cost > len(sent["data"]), "the measurement misses the events"
        return cost


def test_the_bytes_of_a_live_event_do_not_follow_the_number_of_nodes(tmp_path):
    assert bytes_per_live_event(NODES, tmp_path / "many") <= 1.5 * bytes_per_live_event(3, tmp_path / "few")

"""Presence: every node reports where agents are connected, and a node's crash or restart causes no flapping."""

import threading

import pytest

from support.agents import places, sessions
from support.cluster import poll
from support.events import topic
from support.readers import Ended, EventStream, Socket


def everywhere(cluster, agent: str, expected: list[tuple[str, str]], seconds: float = 10):
    for node in cluster:
        poll(lambda: places(node, agent) == sorted(expected), seconds, f"{node.name} shows {agent} at {expected}")


@pytest.fixture
def agent() -> str:
    return f"ada {topic()} 🌱/é"


def test_sessions_at_several_nodes_are_shown_at_all(three, agent):
    with Socket(three[0], agent=agent), EventStream(three[1], agent=agent):
        everywhere(three, agent, [("n1", "websocket"), ("n2", "stream")])
        with Socket(three[2]) as socket:
            socket.send({"type": "identify", "agent_id": agent})
            everywhere(three, agent, [("n1", "websocket"), ("n2", "stream"), ("n3", "websocket")])
            shown = sessions(three[0], agent)
            assert all(s["node_gone"] is False and s["groups"] == [] and s["connected_at"].endswith("Z") for s in shown)
            assert len({(s["replica"], s["session"]) for s in shown}) == 3
            for node in three:
                response = node.get("/api/presence")
                assert agent in [a["agent_id"] for a in response.json()] and response.headers["Hypha-Reachable"] == "3/3"
            # Another name is another agent.
            socket.send({"type": "identify", "agent_id": f"{agent} too"})
            everywhere(three, f"{agent} too", [("n3", "websocket")])
            everywhere(three, agent, [("n1", "websocket"), ("n2", "stream")])
        everywhere(three, f"{agent} too", [])
    everywhere(three, agent, [])


def test_the_groups_of_a_session_are_shown(three, agent):
    on = topic()
    with EventStream(three[1], {"topic": on}, agent=agent, group=f"g-{on}") as stream:
        stream.next("subscribed")
        for node in three:
            poll(lambda: [s["groups"] for s in sessions(node, agent)] == [[f"g-{on}"]], 10, "the group is listed")


def test_an_anonymous_session_is_not_listed(three):
    with Socket(three[0]) as named:
        named.send({"type": "identify", "agent_id": "only one", "ref": "i"})
        while named.read().get("ref") != "i":
            pass
        with Socket(three[0]), EventStream(three[0]) as stream:
            assert stream.read()["type"] == "cursor"
            here = three[0].get("/api/cluster").json()["replica"]
            shown = [session for agent in three[0].get("/api/presence").json()
                     for session in agent["sessions"] if session["replica"] == here]
            assert len(shown) == 1, shown


def test_a_killed_nodes_sessions_expire_after_suspicion_and_grace_period(make_cluster, agent):
    cluster = make_cluster(3).start()
    with Socket(cluster[0], agent=agent), Socket(cluster[1], agent="stays"):
        everywhere(cluster, agent, [("n1", "websocket")])
        cluster[0].kill()
        others = cluster.nodes[1:]
        # The agent stays listed until the failure is detected and the grace period has passed.
        assert all(places(node, agent) for node in others)
        poll(lambda: any(s["node_gone"] for s in sessions(others[0], agent)), 20, "the session is listed with node_gone")
        everywhere(others, agent, [], seconds=30)
        everywhere(others, "stays", [("n2", "websocket")])


class PresenceMonitor:
    """Polls the nodes for an agent's presence, and records every response in which it is missing."""

    def __init__(self, nodes, agent: str):
        self.nodes, self.agent, self.stopping = nodes, agent, threading.Event()
        self.looks, self.missing = 0, []
        self.thread = threading.Thread(target=self.work, daemon=True)

    def work(self):
        while not self.stopping.wait(0.02):
            for node in self.nodes:
                self.looks += 1
                if not sessions(node, self.agent):
                    self.missing.append(node.name)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.thread.join(20)


@pytest.mark.parametrize("durable", [False, True], ids=["memory", "durable"])
def test_presence_does_not_flap_when_an_agents_node_restarts(make_cluster, agent, durable):
    """The agent reconnects to another node or to the restarted one. The other nodes list it throughout."""
    # The grace period of the fast profile is half a second, and a restart on a busy machine takes longer.
    cluster = make_cluster(3, durable=durable, profile="lan").start()
    others = cluster.nodes[1:]
    with Socket(cluster[0], agent=agent) as first:
        everywhere(cluster, agent, [("n1", "websocket")])
        with PresenceMonitor(others, agent) as monitor:
            cluster[0].kill()
            cluster[0].start()
            with pytest.raises(Ended):
                while True:
                    first.read()
            poll(lambda: cluster[0].is_ready(3), 20, "it is back")
            with Socket(cluster[0], agent=agent):
                # Its old session goes, its new one is there.
                everywhere(cluster, agent, [("n1", "websocket")], seconds=30)
                cluster[0].kill()
                with Socket(cluster[1], agent=agent):
                    everywhere(others, agent, [("n2", "websocket")], seconds=30)
                    monitor.stopping.set()
                    monitor.thread.join(20)
        assert monitor.looks > 20 and not monitor.missing, f"{len(monitor.missing)} of {monitor.looks} looks in vain"


def test_the_sessions_of_a_leaving_node_are_removed(make_cluster, agent):
    cluster = make_cluster(3).start()
    with Socket(cluster[0], agent=agent) as socket:
        everywhere(cluster, agent, [("n1", "websocket")])
        cluster[0].child.send_signal(15)
        socket.next("drain")
    everywhere(cluster.nodes[1:], agent, [], seconds=30)
    assert cluster[0].child.wait(10) == 0

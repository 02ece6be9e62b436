"""A cluster of many nodes is split in half, and heals without any effect on clients.

CLUSTER_SIZE sets the number of nodes. With `-s`, pytest prints the resource use of each node.
"""

import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support import netns
from support.agents import places
from support.cluster import Cluster, Node, free_ports, poll
from support.memory import resident_bytes
from support.readers import EventStream

NODES = int(os.environ.get("CLUSTER_SIZE", "12"))
PATIENCE = 20 + NODES * 2


@pytest.fixture
def many(tmp_path):
    """Nodes that alternate between two hosts, whose network can be cut."""
    netns.require()
    with netns.Hosts(2) as hosts, hosts.inside_hub():
        cluster = Cluster(0, tmp_path)
        for index in range(NODES):
            side = index % 2
            join = [node.gossip_address for node in cluster.nodes[:3]]
            extra = ("--log-bytes", "16MiB")
            cluster.nodes.append(Node(f"n{index + 1}", hosts.client_addresses[side], free_ports(1), free_ports(1), join, "lan", tmp_path,
                                      extra, hosts.on(side), hosts.peer_addresses[side]))
        try:
            for node in cluster:
                node.start()
            cluster[0].found()
            yield cluster, hosts
        finally:
            cluster.stop()


def on_all(nodes, query) -> list:
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(query, nodes))


def sent(node) -> float:
    return node.metric("hypha_datagrams_sent_bytes_total") + node.metric("hypha_link_sent_bytes_total")


def test_the_halves_of_a_large_cluster_converge(many):
    cluster, hosts = many
    first, last = cluster[0], cluster[NODES - 1]
    began = time.monotonic()
    poll(lambda: set(on_all(cluster, Node.reachable)) == {NODES}, PATIENCE, f"all {NODES} nodes see each other", every=0.5)
    together = time.monotonic() - began
    poll(lambda: all(on_all(cluster, Node.alive)), PATIENCE, "all nodes serve", every=0.5)
    with EventStream(last, {"topic": "work"}, agent="far", group="workers") as stream:
        stream.next("subscribed")
        poll(lambda: places(first, "far") == [(last.name, "stream")], 10, "the first node lists the session at the last node")
        event = first.emit({"topic": "work", "type": "t", "source": "ada", "data": 1})
        assert stream.next("event")["data"]["id"] == event["id"]
    reply = first.post(f"/api/events?ack=mem:{NODES * 2 // 3}", {"topic": "news", "type": "t", "source": "ada"})
    assert reply.status_code == 201, reply.text

    time.sleep(NODES / 20)
    before, at = on_all(cluster, sent), time.monotonic()
    time.sleep(NODES / 10)
    idle = [(after - was) / (time.monotonic() - at) for was, after in zip(before, on_all(cluster, sent))]

    hosts.cut(0)
    for number in range(200):
        for node in cluster.nodes[number % NODES // 2 * 2:][:2]:
            node.emit({"topic": "news", "type": "apart", "source": node.name, "data": number})
        time.sleep(0.05)
    poll(lambda: max(on_all(cluster, Node.reachable)) <= (NODES + 1) // 2, 60, "both halves know that the other one is gone", every=0.5)
    hosts.join(0)
    began = time.monotonic()

    def ids(node) -> frozenset[str]:
        return frozenset(event["id"] for event in node.get("/api/events/topic/news?limit=1000").json())

    poll(lambda: {len(found) for found in on_all(cluster, ids)} == {401}, PATIENCE, "all nodes have the writes of both halves", every=0.2)
    healed = time.monotonic() - began
    assert len(set(on_all(cluster, ids))) == 1
    poll(lambda: set(on_all(cluster, Node.reachable)) == {NODES}, PATIENCE, "all nodes see each other again", every=0.5)
    poll(lambda: all(node.metric("hypha_peers_linked") == NODES - 1 for node in cluster), PATIENCE, "each node has a link to all others")
    memory = [resident_bytes(node.pid) / (1 << 20) for node in cluster]
    print(f"\n| nodes | MiB, median | MiB, most | idle bytes/s, median | all known after | equal after the cut |\n|{'---:|' * 6}\n"
          f"| {NODES} | {statistics.median(memory):.1f} | {max(memory):.1f} | {statistics.median(idle):.0f} "
          f"| {together:.1f} s | {healed:.1f} s |")

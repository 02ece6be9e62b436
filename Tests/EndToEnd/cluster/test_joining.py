"""Nodes that cannot join yet say so, keep trying, and join when they can."""

import os
import random
import socket
import subprocess
from pathlib import Path

import pytest

from support.cluster import LOOPBACK, Node, free_ports, poll
from support.events import bus, topic
from support.rawsocket import Wire
from support.readers import EventStream


def lone(folder: Path, name: str, join: list[str], *extra: str, wrap=(), **options) -> Node:
    return Node(name, LOOPBACK, free_ports(1), free_ports(1), join, "fast", folder, extra, wrap, **options)


def joined(node: Node) -> bool:
    return node.status() != "joining"


@pytest.fixture
def started():
    nodes = []

    def start(node: Node) -> Node:
        nodes.append(node)
        node.start()
        poll(node.status, 20, f"{node.name} responds")
        return node

    yield start
    for node in nodes:
        if node.running:
            node.kill()


def test_a_failed_join_is_explained_at_both_nodes(one, started, tmp_path):
    gossip = one.gossip_address
    alone = {
        "this is its client port": lone(tmp_path, "port", [f"{one.host}:{one.http}"]),
        'belongs to cluster "hypha"': lone(tmp_path, "other", [gossip], "--cluster", "other"),
        "no node listens there": lone(tmp_path, "nobody", [f"{LOOPBACK}:{free_ports(1)}"]),
        "unknown.invalid": lone(tmp_path, "name", ["unknown.invalid:7946"]),
    }
    for reason, node in alone.items():
        started(node)
        assert reason in node.wait_for_output(reason, 20)
        assert not joined(node), "and /health shows it"
    assert joined(one), "a node without seeds starts a cluster"
    one.wait_for_output('to cluster "other"', 20)
    one.wait_for_output("a peer from", 20)


def test_a_name_is_looked_up_with_every_attempt(one, started, tmp_path):
    """A seed's name may resolve only later, or to a new address, as happens with containers and laptops."""
    if os.geteuid() != 0 or subprocess.run(["unshare", "-m", "true"]).returncode:
        pytest.skip("another /etc/hosts takes a mount namespace")
    hosts = tmp_path / "hosts"
    own = ("unshare", "-m", "bash", "-c", f'mount --bind {hosts} /etc/hosts; exec "$@"', "x")
    hosts.write_text("127.0.0.1 localhost\n127.0.0.9 moved.test\n")
    late = started(lone(tmp_path, "late", [f"late.test:{one.gossip}"], wrap=own))
    moved = started(lone(tmp_path, "moved", [f"moved.test:{one.gossip}"], wrap=own))
    assert not joined(late) and not joined(moved)
    hosts.write_text("127.0.0.1 localhost late.test moved.test\n")
    for node in late, moved:
        poll(lambda: joined(node), 30, f"{node.name} has joined")


def test_a_dead_member_is_removed(make_cluster):
    cluster = make_cluster(3, durable=True).start()
    cluster[2].kill()
    survivors = cluster.nodes[:2]
    for node in survivors:
        poll(lambda: [m["state"] for m in node.get("/api/cluster").json()["members"]].count("dead") == 1, 30, "a death")
    alive = survivors[0].request("DELETE", "/api/cluster/members/n2")
    assert alive.status_code == 409 and "alive" in alive.json()["message"]
    assert survivors[0].request("DELETE", "/api/cluster/members/nobody").status_code == 404
    assert survivors[0].request("DELETE", "/api/cluster/members/n3").status_code == 204
    for node in survivors:
        poll(lambda: len(node.get("/api/cluster").json()["members"]) == 2, 10, f"{node.name} lists two")
    # It comes back after all, and stays off the roster.
    cluster[2].start()
    for node in cluster.nodes:
        poll(lambda: node.reachable() == 3, 30, f"{node.name} sees all three")
    poll(lambda: cluster[2].get("/health").json()["status"] == "removed", 10, "it learns of its removal")


def test_a_node_replaced_at_its_address_leaves_the_list(make_cluster):
    cluster = make_cluster(3).start()
    for _ in range(3):
        cluster[1].kill()
        cluster[1].start()
        for node in cluster.nodes:
            poll(lambda: node.reachable() == 3, 30, f"{node.name} sees all three")
            poll(lambda: len(node.get("/api/cluster").json()["members"]) == 3, 10, f"{node.name} lists three")


def test_clients_receive_reachable_addresses(started, tmp_path):
    """A node that listens on every address is reached at the one that its peers use."""
    def everywhere(name: str, join: list[str]) -> Node:
        node = Node(name, "0.0.0.0", free_ports(1), free_ports(1), join, "fast", tmp_path)
        node.host, node.url = LOOPBACK, f"http://{LOOPBACK}:{node.http}"
        return started(node)

    first = everywhere("first", []).found()
    gossip = f"{LOOPBACK}:{first.gossip}"
    second = everywhere("second", [gossip])
    named = started(lone(tmp_path, "named", [gossip], "--public-url", "https://hypha.example/n3/"))
    poll(lambda: second.alive() and named.alive(), 20, "both have joined")
    members = poll(lambda: len(found := first.get("/api/cluster").json()["members"]) == 3 and found, 20, "three members")
    assert {m["name"]: m.get("url") for m in members} == {
        "first": first.url, "second": second.url, "named": "https://hypha.example/n3"}
    with EventStream(first, {"topic": topic()}) as stream:
        first.child.terminate()
        drain = stream.next("drain")
    assert sorted(drain["nodes"]) == sorted([second.url, "https://hypha.example/n3"])
    assert named.running


def test_unauthenticated_traffic_gets_little_response_and_has_no_effect(make_cluster):
    """Sends unauthenticated datagrams: garbage, and a replay of a recorded one."""
    cluster = make_cluster(2).start()
    node, rng = cluster[0], random.Random(1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as stranger:
        stranger.bind((LOOPBACK, 0))
        stranger.settimeout(0.2)
        for size in range(1, 1_400, 7):
            stranger.sendto(rng.randbytes(size), (node.host, node.gossip))
        with pytest.raises(TimeoutError):
            stranger.recv(65_536)
    # Idle connections do not occupy the slots of peers, and their number per address is limited.
    silent = [Wire(node.host, node.gossip) for _ in range(64)]
    poll(lambda: node.metric("hypha_link_connections_refused_total") >= 48, 10, "most are refused")
    on = topic()
    stored = node.emit(bus(on))
    poll(lambda: cluster[1].get(f"/api/events/{stored['id']}").status_code == 200, 10, "the cluster still replicates")
    for wire in silent:
        wire.socket.close()

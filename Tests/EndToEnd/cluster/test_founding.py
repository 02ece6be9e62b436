"""A cluster is founded once, and has an id that keeps it apart from all others."""

import json
import shutil

import pytest

from support.cluster import poll
from support.commands import hypha, succeeded
from support.machines import wait_healthy
from support.world import call, settle

GOAL = "/api/context/global/goal"
# An empty node logs this once it has stopped expecting a quick response from its peers.
WAITING = "this node is empty and has not found its cluster"


def test_nodes_on_a_network_wait_for_init_which_works_only_once(machines):
    key = succeeded(hypha("key", "new")).strip()
    first = machines(0, "--lan", key=key)
    both = first, machines(1, "--lan", "--join", first.address, key=key)
    poll(lambda: both[1].sees(*both), 20, "the nodes have met")
    both[1].wait_for_output(WAITING)
    with pytest.raises(AssertionError, match="token"):
        first.hypha("init", token="")
    for machine in both:
        health = machine.health()
        assert health["status"] == "joining" and "hypha init" in health["reason"] and "cluster_id" not in health
        printed = machine.hypha("health", "--alive", token="")
        assert "hypha init" in printed and "`hypha health`" not in printed

    founded = json.loads(first.operate("init", "--json"))["cluster_id"]
    wait_healthy(*both)
    for machine in both:
        with pytest.raises(AssertionError, match=f"already belongs to the cluster {founded}"):
            machine.operate("init")
        machine.kill()

    wait_healthy(both[1].start())
    assert both[1].health()["cluster_id"] == founded, "a member restarts alone, without a further step"
    assert json.loads(succeeded(hypha("data", "show", "--json", str(first.data))))["cluster_id"] == founded


def test_the_first_machine_founds_no_second_cluster_after_losing_its_disk(machines):
    flags = "--lan", "--cluster-size", "3"
    first = machines(0, *flags)
    poll(first.health, 20, "the first node responds")
    key = first.operate("key", "show").strip()
    others = [machines(index, *flags, "--join", first.address, key=key) for index in (1, 2)]
    wait_healthy(first, *others)
    poll(lambda: first.request("PUT", f"{GOAL}?ack=3", json={"value": "ship"}).ok, 20, "all have the value")

    first.kill()
    shutil.rmtree(first.data)
    first.start()
    poll(lambda: first.log().count("if this node should join that one"), 20, "the members call it with their key")
    assert first.health()["status"] == "joining"
    assert first.request("GET", GOAL).status_code == first.request("PUT", GOAL, json={"value": 1}).status_code == 503

    first.end()
    first.key = key
    wait_healthy(first.start())
    assert first.request("GET", GOAL).json()["value"] == "ship"
    poll(lambda: [member["roster"] for member in others[0].members().values()] == ["voter"] * 3, 20, "all three vote")


def test_empty_nodes_found_a_cluster_once_as_many_as_its_size_have_met(world):
    a, b = [world.machine(name, "--cluster-size", "3").start() for name in "ab"]
    poll(lambda: a.reachable() == b.reachable() == 2, 20, "two nodes have met")
    b.wait_for_output(WAITING)
    assert a.status() == b.status() == "joining"
    settle([a, b, world.machine("c", "--cluster-size", "3").start()])
    assert len({call(node, "GET", "/health")["cluster_id"] for node in world}) == 1


def test_a_local_first_node_that_restarts_without_data_rejoins_its_cluster(world):
    first, *_ = nodes = world.launch("first b c", durable=False)
    call(first, "PUT", f"{GOAL}?ack=mem:3", {"value": "ship"})
    first.kill()
    first.start()
    settle(nodes)
    assert call(first, "GET", GOAL)["value"] == "ship"


def test_two_clusters_stay_apart_when_one_gets_an_address_of_the_other(make_cluster):
    production, staging = (make_cluster(2, durable=True).start() for _ in range(2))
    for cluster, value in (production, "live"), (staging, "sandbox"):
        call(cluster[0], "PUT", f"{GOAL}?ack=2", {"value": value})
    production[1].kill()
    moved = staging[1]
    moved.end()
    moved.command[moved.command.index("--gossip") + 1] = production[1].gossip_address
    moved.start()

    for node in production[0], moved:
        node.wait_for_output("is refused, because it belongs to the cluster", 20)
    settle(staging.nodes)
    settle([production[0]])
    assert [call(node, "GET", GOAL)["value"] for node in (production[0], *staging)] == ["live", "sandbox", "sandbox"]

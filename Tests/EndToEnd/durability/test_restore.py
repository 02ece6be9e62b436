"""A restored node waits for its cluster, unless the operator founds a new one from the backup."""

import shutil

from support.cluster import poll
from support.commands import hypha, succeeded
from support.durable import data_command
from support.events import bus
from support.world import call, settle


def put(node, key: str, copies: int = 1):
    call(node, "PUT", f"/api/context/global/{key}?ack={copies}", {"value": 1})


def keys(node) -> set[str]:
    return {item["key"] for item in call(node, "GET", "/api/context/global")}


def cluster_id(node) -> str:
    return node.get("/health").json()["cluster_id"]


def restore(node, backup, *flags: str):
    shutil.rmtree(node.data, ignore_errors=True)
    succeeded(data_command("restore", *flags, backup, node.data))
    return node.start()


def test_after_the_loss_of_all_nodes_one_is_restored_as_a_new_cluster_and_the_others_join(make_cluster, tmp_path):
    a, b, c = cluster = make_cluster(3, durable=True, extra=("--cluster-size", "3")).start()
    for node, day in (a, "monday"), (b, "tuesday"):
        put(node, day, copies=3)
        succeeded(data_command("backup", node.data, tmp_path / day))
    old = cluster_id(a)
    for node in cluster:
        node.kill()

    restore(a, tmp_path / "monday")
    restore(b, tmp_path / "tuesday")
    c.wipe()
    c.start()
    for node in cluster:
        # The empty node gives this advice only once it has learned the cluster's id.
        poll(lambda: "hypha data restore --new-cluster" in node.get("/health").json()["reason"], 20, f"{node.name} names the remedy")
        assert node.status() == "joining" and node.get("/api/context/global").status_code == 503
    refused = hypha("init", "--node", a.url)
    assert refused.returncode == 1 and "--new-cluster" in refused.stderr

    a.end()
    restore(a, tmp_path / "monday", "--new-cluster")
    settle(cluster.nodes)
    for node in cluster:
        assert cluster_id(node) == cluster_id(a) != old
        assert keys(node) == {"monday", "tuesday"}
    a.kill()
    poll(lambda: c.post("/api/events?ack=majority", bus("jobs")).ok, 20, "the nodes that have joined are a majority")


def test_a_survivor_is_refused_by_the_new_cluster_until_it_is_restored(make_cluster, tmp_path):
    a, survivor = make_cluster(2, durable=True).start()
    put(a, "shared", copies=2)
    succeeded(data_command("backup", a.data, tmp_path / "backup"))
    a.kill()
    put(survivor, "old")
    restore(a, tmp_path / "backup", "--new-cluster")
    for node in a, survivor:
        node.wait_for_output("is refused, because it belongs to the cluster", 20)
    put(a, "new")
    assert (keys(a), keys(survivor)) == ({"shared", "new"}, {"shared", "old"})

    survivor.end()
    restore(survivor, survivor.data.rename(tmp_path / "survivor"))
    settle([a, survivor])
    assert keys(a) == keys(survivor) == {"shared", "old", "new"}


def test_a_lone_nodes_backup_needs_no_flag_and_is_a_new_cluster_at_another_address(make_cluster, tmp_path):
    [node], [elsewhere] = make_cluster(1, durable=True).start(), make_cluster(1, durable=True)
    put(node, "plan")
    succeeded(data_command("backup", node.data, tmp_path / "backup"))
    old = cluster_id(node)
    node.kill()
    for each in node, elsewhere:
        poll(restore(each, tmp_path / "backup").alive, 20, "the restored node serves")
        assert keys(each) == {"plan"}
    assert cluster_id(node) == old != cluster_id(elsewhere)

"""Empty nodes of the previous release and of this build join each other's clusters.

An empty node states the lowest version of its release, which the next release does not support, until it has joined.
"""

import pytest

from support.access import Guarded
from support.cluster import Cluster, hypha_binary, poll
from support.releases import previous_binary
from support.world import call

pytestmark = pytest.mark.soak

PATIENCE_S = 60


@pytest.fixture(params=["key-disk", "key-memory", "open-disk", "open-memory"])
def cluster(request, tmp_path):
    durable = request.param.endswith("disk")
    made = Guarded(tmp_path, durable=durable) if request.param.startswith("key") else Cluster(3, tmp_path, durable=durable)
    yield made
    made.stop()


def install(node, binary: str, wipes: bool = False):
    if node.running:
        node.end()
    if wipes and node.data:
        node.wipe()
    node.command[0] = binary
    return node.start()


def expect_member(cluster, node, version: int):
    cluster.wait_ready(PATIENCE_S)
    assert call(node, "GET", "/api/context/a/b")["value"] == 1
    assert {member["cluster_version"] for member in call(node, "GET", "/api/cluster")["members"] if member["state"] == "alive"} == {version}


def test_empty_nodes_join_at_each_stage_of_an_upgrade(cluster):
    (a, b, c), old, new = cluster, previous_binary(), hypha_binary()
    for node in cluster:
        node.command[0] = old
    cluster.start(PATIENCE_S)
    version = call(a, "GET", "/health")["cluster_version"]
    call(a, "PUT", "/api/context/a/b?ack=mem:3", {"value": 1})

    expect_member(cluster, install(c, new, wipes=True), version)
    for node in a, b:
        expect_member(cluster, install(node, new), version)
    expect_member(cluster, install(c, old), version)
    expect_member(cluster, install(c, old, wipes=True), version)
    expect_member(cluster, install(c, new), version)

    target = a.metric("hypha_cluster_version_supported")
    poll(lambda: a.request("POST", "/api/cluster/upgrade").json().get("state") == "finished", PATIENCE_S, "the upgrade is finished", every=0.5)
    expect_member(cluster, c, target)
    if target > version:
        # This node is stopped while it joins: it has met the cluster, but cannot adopt its version.
        install(c, old, wipes=True)
        poll(lambda: c.status() == "outdated", PATIENCE_S, "the old release is refused")
        expect_member(cluster, install(c, new), target)


def test_a_node_that_has_met_no_peer_is_upgraded_and_founds_a_cluster_with_the_previous_release(cluster):
    (a, b, c), old, new = cluster, previous_binary(), hypha_binary()
    install(a, old)
    poll(lambda: a.get("/health").status_code == 503, PATIENCE_S, "it waits for its peers")
    version = a.metric("hypha_cluster_version_supported")
    for node, binary in (a, new), (b, old), (c, new):
        install(node, binary)
    cluster.wait_ready(PATIENCE_S)
    call(b, "PUT", "/api/context/a/b?ack=mem:3", {"value": 1})
    expect_member(cluster, a, version)

"""Finishing and abandoning an upgrade. The flag `--test-next-version` makes this binary act as the next release."""

import re
import struct
import subprocess

import pytest

from support.access import Guarded, fetch
from support.cluster import clean_environment, hypha_binary, poll
from support.commands import hypha
from support.durable import crc32c, overwrite, xxh64

NEXT = "--test-next-version"


def install(node, is_next: bool):
    if node.running:
        node.kill()
    node.command = [word for word in node.command if word != NEXT] + [NEXT] * is_next
    return node.start()


def await_state(nodes, state: str, version: int, waiting_for=()):
    def shown(node):
        upgrade = node.get("/api/cluster/upgrade").json()
        assert [upgrade.get(it) for it in ("state", "cluster_version", "waiting_for")] == [state, version, [*waiting_for]]
        return node.alive()
    poll(lambda: all(shown(node) for node in nodes), 20, f"the upgrade is {state}")


def files(directory) -> dict:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture
def guarded(tmp_path):
    cluster = Guarded(tmp_path, durable=True)
    yield cluster.start()
    cluster.stop()


def test_a_cluster_with_a_tenant_goes_back_and_then_finishes(guarded, tmp_path):
    first, _, last = guarded
    old = first.get("/health").json()["cluster_version"]
    guarded.operate("tenant", "create", "acme")
    acme = guarded.token("admin", "--role", "operator", "--tenant", "acme")
    assert first.request("PUT", "/api/context/a/b?ack=2", json={"value": 1}, headers=acme).ok
    assert guarded.operate("upgrade", "finish").strip() == f"finished: the cluster version is {old}"

    # A new node of the next release writes the old formats, so it can go back too.
    last.kill()
    last.wipe()
    for node in reversed(guarded.nodes):
        install(node, True)
        guarded.wait_ready()
    await_state(guarded, "ready", old)
    install(last, False)
    await_state(guarded, "waiting", old, [last.name])
    assert f"waits for {last.name}" in guarded.operate("upgrade", "status")
    refused = first.request("POST", "/api/cluster/upgrade")
    assert refused.status_code == 409 and last.name in refused.json()["message"]

    install(last, True)
    await_state(guarded, "ready", old)
    assert fetch(first, "POST", "/api/cluster/upgrade", acme)[0] == 403
    assert guarded.operate("upgrade", "finish").strip() == f"finished: the cluster version is {old + 1}"
    assert {member["cluster_version"] for member in first.get("/api/cluster").json()["members"]} == {old + 1}
    assert first.get("/api/events?topic=hypha.audit").text.count("cluster.upgraded") == 1
    for node in guarded:
        assert node.metric("hypha_cluster_version") == node.metric("hypha_cluster_version_supported") == old + 1
        assert node.get("/api/cluster/upgrade", headers=acme).json()["cluster_version"] == old + 1
        assert node.get("/api/context/a/b", headers=acme).json()["value"] == 1

    # The old release refuses the data, and changes no file.
    last.kill()
    (last.data / "state.tmp").write_text("unfinished")
    before = files(last.data)
    assert "needs a newer release" in install(last, False).refused()
    for command, *target in ["check"], ["export"], ["backup", tmp_path / "copy"], ["restore", tmp_path / "copy"]:
        done = subprocess.run([hypha_binary(), "data", command, last.data, *target], capture_output=True, text=True,
                              env=clean_environment(), timeout=60)
        assert done.returncode == 1 and "needs a newer release" in done.stderr, done
    assert files(last.data) == before and not (tmp_path / "copy").exists()
    (last.data / "lock").unlink()
    assert "needs a newer release" in install(last, False).refused()

    last.wipe()
    install(last, False).wait_for_output(f"upgrade {last.name} to Hypha")
    assert last.status() == "outdated"
    install(last, True)
    await_state(guarded, "finished", old + 1)
    assert last.get("/api/context/a/b", headers=acme).json()["value"] == 1


@pytest.mark.parametrize("releases", [[True], [True, True], [True, False]])
def test_a_new_cluster_has_the_newest_version_that_its_founders_support(make_cluster, releases):
    cluster = make_cluster(len(releases))
    for node, is_next in zip(cluster, releases):
        install(node, is_next)
    cluster.wait_ready()
    newest = min(node.metric("hypha_cluster_version_supported") for node in cluster)
    assert {node.metric("hypha_cluster_version") for node in cluster} == {newest}


@pytest.mark.parametrize("durable", [False, True])
def test_an_empty_first_node_rejoins_its_cluster_at_each_stage_of_an_upgrade(make_cluster, durable):
    cluster = make_cluster(2, durable=durable)
    first, second = cluster
    first.join([])
    cluster.start()
    old = first.get("/health").json()["cluster_version"]
    assert first.request("PUT", "/api/context/a/b?ack=mem:2", json={"value": 1}).ok

    def replace_first(is_next: bool):
        first.kill()
        if durable:
            first.wipe()
        install(first, is_next)

    def await_return(*state):
        poll(lambda: first.alive() and first.get("/api/context/a/b").ok, 20, "the first node has the data")
        await_state(cluster, *state)

    replace_first(True)
    await_return("waiting", old, [second.name])
    install(first, False)
    await_return("finished", old)
    install(second, True)
    await_return("waiting", old, [first.name])
    install(first, True)
    await_return("ready", old)
    assert second.request("POST", "/api/cluster/upgrade").ok
    await_return("finished", old + 1)
    replace_first(False)
    poll(lambda: first.status() == "outdated", 20, "the old release stops serving")
    replace_first(True)
    await_return("finished", old + 1)


def test_an_empty_first_node_does_not_upgrade_a_cluster_that_was_stopped(make_cluster):
    cluster = make_cluster(2, durable=True)
    first, second = cluster
    first.join([])
    cluster.start()
    old = first.get("/health").json()["cluster_version"]
    # A node can be healthy before its membership is on the disk.
    assert second.request("PUT", "/api/context/a/b", json={"value": 1}).ok
    for node in cluster:
        node.kill()
    first.wipe()
    poll(install(first, True).alive, 20, "the first node has founded a cluster")
    install(second, True).wait_for_output("correct --join")
    assert second.get("/health").json()["cluster_version"] == old


def test_data_with_an_unfinished_upgrade_to_version_11_is_refused_with_advice(make_cluster, tmp_path):
    [node] = cluster = make_cluster(1, durable=True)
    cluster.start()
    assert node.request("PUT", "/api/context/a/b", json={"value": 1}).ok
    node.end()
    # A founder states its version only in these headers and in its lock file.
    for segment in node.data.glob("log-*"):
        preamble = b"HYPHALOG" + struct.pack("<I", 10)
        overwrite(segment, 0, preamble + struct.pack("<I", crc32c(preamble)))
    lock = node.data / "lock"
    mark = re.sub(r"format=\d+", "format=10", lock.read_text().partition(" check=")[0])
    lock.write_text(f"{mark} check={xxh64(mark.encode()):016x}\npid=0\n")
    before, advice = files(node.data), "run Hypha 0.3.0 on it, and finish the upgrade"

    for command, *target in ["check"], ["export"], ["backup", tmp_path / "copy"], ["restore", tmp_path / "copy"]:
        done = hypha("data", command, str(node.data), *map(str, target))
        assert done.returncode == 1 and advice in done.stderr, done
    assert advice in node.start().refused()
    # Every start notes its process in these two files before it reads the data.
    (node.data / "deciding").unlink()
    lock.write_text(re.sub(r"pid=\d+", "pid=0", lock.read_text()))
    assert files(node.data) == before and not (tmp_path / "copy").exists()

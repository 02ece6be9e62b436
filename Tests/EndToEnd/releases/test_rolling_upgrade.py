"""Three nodes go from the previous release to this build, under the load of the previous release's SDK.

HYPHA_PREVIOUS_BIN names the old binary, and saves its build. If there is no previous release, this build plays both parts.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from support import releases
from support.access import Guarded
from support.cluster import PROGRAMS, clean_environment, hypha_binary, poll
from support.compatibility.fixture import authority
from support.history import SMALL_LOG, create_group, expect_stored, publish
from support.retention import consume
from support.world import call

pytestmark = pytest.mark.soak


def end(node):
    """Stops a node, which must have understood all messages of its peers."""
    counters = re.findall(r"^(hypha_\w+_(?:malformed|bad)_total|hypha_log_lost_total)\S* (\S+)", node.get("/metrics").text, re.MULTILINE)
    assert counters and not [name for name, count in counters if float(count)]
    node.end()


class Load:
    """A process of upgrade_load.py."""

    def __init__(self, cluster: Guarded, token: str, log: Path):
        sources = releases.previous_sources()
        sdk = {"PYTHONPATH": str(sources / "Clients/python/src")} if sources else {}
        self.log = log
        with open(log, "w") as output:
            self.child = subprocess.Popen([sys.executable, PROGRAMS / "upgrade_load.py", *(node.url for node in cluster)], stdin=subprocess.PIPE,
                                          stdout=output, stderr=output, env=clean_environment(HYPHA_TOKEN=token, **sdk))

    def rounds(self) -> int:
        if self.child.poll() is not None:
            pytest.fail(self.log.read_text()[-4_000:])
        return self.log.read_text().count("round ")


class Upgrade:
    def __init__(self, directory: Path):
        previous = releases.previous_binary()
        self.old = [previous or hypha_binary(), "serve"]
        self.new = [hypha_binary(), "serve", *([] if previous else ["--test-next-version"])]
        self.cluster = Guarded(directory, (*SMALL_LOG, "--cluster-size", "3", "--mailbox-size", "10000"), durable=True, profile="lan")
        self.loads: list[Load] = []
        self.jobs: list[str] = []

    @staticmethod
    def install(node, release: list[str]):
        node.command = release + node.command[node.command.index("--name"):]
        return node

    def await_progress(self):
        for load, rounds in [(load, load.rounds()) for load in self.loads]:
            poll(lambda: load.rounds() >= rounds + 2, 150, f"{load.log} shows progress")

    def restart(self, node, release: list[str]):
        """A peer's consumer then gets the jobs that the node had accepted before, and none that were finished earlier."""
        jobs = publish(node, "jobs", 10, copies=2)
        self.jobs += jobs
        end(node)
        self.await_progress()
        self.install(node, release).start()
        self.cluster.wait_ready(60)
        peer = next(other for other in self.cluster if other is not node)
        assert sorted(consume(peer, "builders", "jobs", len(jobs))) == sorted(jobs)
        self.await_progress()

    def visit(self, release: list[str]):
        """An empty node copies the snapshot, the archive and the blobs from the other release, and leaves again."""
        first = self.cluster[0]
        node = self.cluster.add(self.cluster.directory / "visitor.data")
        node.session.headers.update(first.session.headers)
        self.install(node, release).start()
        self.cluster.wait_ready(60)
        node.wait_for_output("the state is merged", 60)
        expect_stored(node, "jobs", self.jobs)
        blob = "/api/blobs/" + call(node, "GET", "/api/context/global/0")["value"]["$blob"]
        poll(lambda: len(node.get(blob).content) == 150_000, 60, "the new node has a blob")
        end(node)
        poll(lambda: first.request("DELETE", f"/api/cluster/members/{node.name}").ok, 60, "it is removed")
        self.cluster.nodes.remove(node)
        node.wipe()

    def versions(self) -> set[int]:
        return {node.get("/health").json()["cluster_version"] for node in self.cluster}


@pytest.fixture
def upgrade(tmp_path):
    made = Upgrade(tmp_path)
    yield made
    for load in made.loads:
        load.child.kill()
        load.child.wait(10)
    made.cluster.stop()


def test_three_nodes_are_upgraded_under_load_and_one_goes_back(upgrade, tmp_path):
    cluster, old, new = upgrade.cluster, upgrade.old, upgrade.new
    a, b, c = (upgrade.install(node, old) for node in cluster)
    cluster.start(60)
    [version] = upgrade.versions()
    call(a, "PUT", "/api/access/tenants/acme?ack=3")
    for name, flags in ("cluster", ()), ("tenant", ("--tenant", "acme")):
        token = cluster.operate("token", "create", "load", "--role", "operator", *flags).strip()
        upgrade.loads.append(Load(cluster, token, tmp_path / f"load-of-{name}.log"))
    create_group(a, "builders", "jobs")
    upgrade.restart(a, old)
    publish(a, "filler", 50, size=50_000, copies=3)
    upgrade.visit(new)

    upgrade.restart(a, new)
    target = a.metric("hypha_cluster_version_supported")
    upgrade.restart(b, new)
    # The old release has to read the keys that the new one sends and stores.
    cluster.operate("key", "rotate")
    if target > version:
        assert a.request("POST", "/api/cluster/upgrade").status_code == 409
    upgrade.restart(c, new)
    upgrade.visit(old)
    upgrade.restart(a, old)
    # Peers would repair data that the old release cannot read, so the load alone would not notice.
    assert not (a.data / "quarantine").exists() and "damaged" not in a.output()
    trusted = authority(a)
    upgrade.restart(a, new)
    assert upgrade.versions() == {version}

    poll(lambda: a.get("/api/cluster/upgrade").json()["state"] != "waiting", 60, "all members run the new release")
    cluster.operate("upgrade", "finish")
    assert upgrade.versions() == {target}
    assert all(authority(node) == trusted for node in cluster)
    upgrade.await_progress()
    cluster.operate("key", "rotate")
    upgrade.restart(b, new)

    for load in upgrade.loads:
        load.child.stdin.close()
    for load in upgrade.loads:
        assert load.child.wait(600) == 0, load.log.read_text()[-4_000:]
        print(load.log.name, load.log.read_text().splitlines()[-1])
    for node in cluster:
        expect_stored(node, "jobs", upgrade.jobs)
        end(node)
    if target > version:
        assert "needs a newer release" in upgrade.install(c, old).start().refused()

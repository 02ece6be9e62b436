"""Three nodes go from the previous release to this build, under the load of the previous release's SDK.

Once the upgrade is finished, the README's swarm runs beside that load, with this build's SDK.

HYPHA_PREVIOUS_BIN names the old binary, and saves its build.
"""

import contextlib
import re
import subprocess
import sys
from pathlib import Path

import pytest
from hypha_cluster import Client

from support import releases
from support.access import Guarded
from support.cluster import PROGRAMS, clean_environment, hypha_binary, poll
from support.compatibility.fixture import authority
from support.history import SMALL_LOG, create_group, expect_stored, publish
from support.readme_swarm import expect_learning, expect_messages, running_agents
from support.retention import consume
from support.world import call

pytestmark = pytest.mark.soak

# Longer than a task's lease and than the SDK's retries, so that the load reports its own failures first.
STALL_S = 150
# This only ends a hang. A slow node may need the load to pause before it can catch up.
PATIENCE_S = 900


def end(node):
    """Stops a node, which must have understood all messages of its peers."""
    counters = re.findall(r"^(hypha_\w+_(?:malformed|bad)_total|hypha_log_lost_total)\S* (\S+)", node.get("/metrics").text, re.MULTILINE)
    assert counters and not [name for name, count in counters if float(count)]
    node.end()


class Load:
    """A process of upgrade_load.py."""

    def __init__(self, cluster: Guarded, token: str, log: Path):
        sdk = releases.previous_sources() / "Clients/python/src"
        self.log = log
        with open(log, "w") as output:
            self.child = subprocess.Popen([sys.executable, PROGRAMS / "upgrade_load.py", *(node.url for node in cluster)], stdin=subprocess.PIPE,
                                          stdout=output, stderr=output, env=clean_environment(HYPHA_TOKEN=token, PYTHONPATH=str(sdk)))

    def rounds(self) -> int:
        if self.child.poll() is not None:
            pytest.fail(self.log.read_text()[-4_000:])
        return self.log.read_text().count("done: round ")

    def resume(self):
        self.rounds()
        self.child.stdin.write(b"\n")
        self.child.stdin.flush()

    def wait_until(self, condition):
        """Waits for as long as the load makes progress, however slowly."""
        def progress() -> int:
            return self.log.read_text().count("done: ")

        while not condition():
            before = progress()
            poll(lambda: condition() or progress() > before, STALL_S, f"{self.log} shows progress", every=0.2)


class Upgrade:
    def __init__(self, directory: Path):
        self.old, self.new = [releases.previous_binary(), "serve"], [hypha_binary(), "serve"]
        self.cluster = Guarded(directory, (*SMALL_LOG, "--cluster-size", "3", "--mailbox-size", "10000"), durable=True, profile="lan")
        self.loads: list[Load] = []
        self.jobs: list[str] = []

    @staticmethod
    def install(node, release: list[str]):
        node.command = release + node.command[node.command.index("--name"):]
        return node

    def resume_loads(self):
        for load in self.loads:
            load.resume()

    def await_progress(self):
        """Waits for a whole round of each load, and leaves them running for the next step."""
        before = [(load, load.rounds()) for load in self.loads]
        self.resume_loads()
        for load, rounds in before:
            load.wait_until(lambda: load.rounds() >= rounds + 2)
        self.resume_loads()

    def restart(self, node, release: list[str]):
        """A peer's consumer then gets the jobs that the node had accepted before, and none that were finished earlier."""
        jobs = publish(node, "jobs", 10, copies=2)
        self.jobs += jobs
        self.resume_loads()
        end(node)
        self.await_progress()
        self.install(node, release).start()
        self.cluster.wait_ready(PATIENCE_S)
        peer = next(other for other in self.cluster if other is not node)
        assert sorted(consume(peer, "builders", "jobs", len(jobs))) == sorted(jobs)
        self.await_progress()

    def visit(self, release: list[str]):
        """An empty node copies the snapshot, the archive and the blobs from the other release, and leaves again."""
        first = self.cluster[0]
        node = self.cluster.add(self.cluster.directory / "visitor.data")
        node.session.headers.update(first.session.headers)
        self.install(node, release).start()
        self.cluster.wait_ready(PATIENCE_S)
        node.wait_for_output("the state is merged", PATIENCE_S)
        expect_stored(node, "jobs", self.jobs)
        blob = "/api/blobs/" + call(node, "GET", "/api/context/global/0")["value"]["$blob"]
        poll(lambda: len(node.get(blob).content) == 150_000, PATIENCE_S, "the new node has a blob")
        end(node)
        poll(lambda: first.request("DELETE", f"/api/cluster/members/{node.name}").ok, PATIENCE_S, "it is removed")
        self.cluster.nodes.remove(node)
        node.wipe()

    def run_swarm(self):
        """An agent at each node registers, takes turns in a chat, and learns the best approach."""
        urls, names = [node.url for node in self.cluster], ["cy", "dee", "eve"]
        tokens = [call(self.cluster[0], "POST", "/api/access/tokens?ack=3", {"subject": name})["token"] for name in names]
        logins = {name: (tokens[at], urls[at:] + urls[:at]) for at, name in enumerate(names)}
        operator = self.cluster.operate("token", "create", "observer", "--role", "operator").strip()
        with running_agents(self.cluster.directory, logins) as agents, contextlib.ExitStack() as stack:
            for node in self.cluster:
                poll(lambda: node.get("/api/chats/lab").ok, STALL_S, f"{node.name} has the swarm's chat")
                client = stack.enter_context(Client(node.url, token=operator))
                self.resume_loads()
                expect_messages(client, agents, *names)
                expect_learning(client.chat("lab", join=False))
                assert client.rank("dates")[0].pattern == "day-first"
                assert {manifest.agent_id for manifest in client.find_agents()} >= set(names)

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
    cluster.start(PATIENCE_S)
    [version] = upgrade.versions()
    call(a, "PUT", "/api/access/tenants/acme?ack=3")
    for name, flags in ("cluster", ()), ("tenant", ("--tenant", "acme")):
        token = cluster.operate("token", "create", "load", "--role", "operator", *flags).strip()
        upgrade.loads.append(Load(cluster, token, tmp_path / f"load-of-{name}.log"))
    create_group(a, "builders", "jobs")
    upgrade.await_progress()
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

    poll(lambda: a.get("/api/cluster/upgrade").json()["state"] != "waiting", PATIENCE_S, "all members run the new release")
    upgrade.resume_loads()
    cluster.operate("upgrade", "finish")
    assert upgrade.versions() == {target}
    assert all(authority(node) == trusted for node in cluster)
    upgrade.await_progress()
    upgrade.run_swarm()
    cluster.operate("key", "rotate")
    upgrade.restart(b, new)

    for load in upgrade.loads:
        load.child.stdin.close()
    for load in upgrade.loads:
        load.wait_until(lambda: load.child.poll() is not None)
        assert load.child.returncode == 0, load.log.read_text()[-4_000:]
        print(load.log.name, load.log.read_text().splitlines()[-1])
    for node in cluster:
        expect_stored(node, "jobs", upgrade.jobs)
        end(node)
    if target > version:
        assert "needs a newer release" in upgrade.install(c, old).start().refused()

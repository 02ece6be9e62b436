"""The machines change under running nodes: their addresses, their system time, their free space and their files."""

import contextlib
import os
import shutil
import subprocess
import sys
import time
from datetime import UTC, datetime

import pytest

from support import nats_wire
from support.blob_requests import send
from support.callers import Secured
from support.clocks import compile_library
from support.cluster import SUITE, poll
from support.commands import hypha, succeeded
from support.disks import fill, warnings
from support.events import bus
from support.journal import Holder, begin
from support.netns import ip
from support.world import DAY, HOUR, call, settle

PORT = 7946


class Load:
    """The program `acknowledged_load`."""

    def __init__(self, child: subprocess.Popen):
        self.child = child

    def counts(self) -> tuple[int, ...]:
        """The numbers of started executions and of refused requests."""
        print(file=self.child.stdin, flush=True)
        return tuple(map(int, self.child.stdout.readline().split()))

    def advances(self):
        started, _ = self.counts()
        poll(lambda: self.counts()[0] > started + 5, 60, "the load advances")


@contextlib.contextmanager
def under_load(cluster):
    """Afterwards, every acknowledged job must be delivered, and every execution must finish."""
    command = [sys.executable, "-m", "programs.acknowledged_load", cluster.operator.token, *(node.url for node in cluster)]
    with subprocess.Popen(command, cwd=SUITE, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as child:
        try:
            load = Load(child)
            load.advances()
            yield load
            load.advances()
            child.stdin.close()
            assert child.wait(180) == 0, "something acknowledged is lost"
        finally:
            child.kill()


@pytest.fixture
def lan(hosts, tmp_path):
    """Creates three nodes with a key. They listen on all addresses, and reach each other only on the peer network."""
    for number in 1, 2, 3:
        ip("-n", hosts.hub, "link", "set", f"clients{number}", "type", "bridge_slave", "isolated", "on")
    made = []

    def make(*flags: str, wrap=lambda index: (), **options) -> Secured:
        flags = ("--gossip", f"0.0.0.0:{PORT}", "--cluster-size", "3", *flags)
        made.append(Secured(tmp_path, 3, flags, hosts=hosts.client_addresses, durable=True,
                            wrap=lambda index: (*hosts.on(index), *wrap(index)), **options))
        for node, address in zip(made[-1], hosts.peer_addresses):
            node.gossip_address = f"{address}:{PORT}"
        for node in made[-1]:
            node.join(made[-1])
        return made[-1]

    yield make
    for cluster in made:
        cluster.stop()


def move(hosts, index: int, address: str | None):
    ip("-n", hosts.names[index], "addr", "flush", "dev", "peers")
    if address:
        ip("-n", hosts.names[index], "addr", "add", f"{address}/24", "dev", "peers")


def advertised(node) -> list[str]:
    members = sorted(call(node, "GET", "/api/cluster")["members"], key=lambda member: member["name"])
    return [member["gossip"].split(":")[0] for member in members if member["state"] == "alive"]


def check_all_advertise(cluster, addresses: list[str]):
    for node in cluster:
        poll(lambda: advertised(node) == addresses and not warnings(node), 60, f"{node.name} knows the addresses")
    for writer in cluster:
        content = os.urandom(100)
        digest = send(writer, content).json()["$blob"]
        for reader in cluster:
            poll(lambda: reader.get(f"/api/blobs/{digest}").content == content, 20, f"{reader.name} reads the blob")


# Addresses


def test_one_machine_and_then_all_get_new_addresses(hosts, lan):
    cluster = lan("--discover").start()
    with under_load(cluster):
        move(hosts, 2, "198.18.0.13")
        check_all_advertise(cluster, ["198.18.0.1", "198.18.0.2", "198.18.0.13"])
        addresses = [f"198.18.7.{number}" for number in (2, 3, 1)]
        for index, address in enumerate(addresses):
            move(hosts, index, address)
        check_all_advertise(cluster, addresses)


def test_nodes_that_have_all_moved_without_discovery_name_the_cure(hosts, lan):
    cluster = lan().start()
    addresses = [f"198.18.7.{number}" for number in (1, 2, 3)]
    for index, address in enumerate(addresses):
        move(hosts, index, address)
    for node in cluster:
        assert "--join" in poll(lambda: warnings(node).get("address_lost"), 20, f"{node.name} warns")
    cluster[0].end()
    cluster[0].command[cluster[0].command.index("--join") + 1] = ",".join(f"{address}:{PORT}" for address in addresses)
    cluster[0].start()
    check_all_advertise(cluster, addresses)


def test_a_node_that_starts_before_the_network_does_not_keep_the_address_of_a_bridge(hosts, lan):
    cluster, late = lan("--discover", "--nats", "0.0.0.0:4222"), hosts.names[2]
    for node in cluster:
        # Only the wildcard listener remains.
        at = len(node.command) - node.command[::-1].index("--nats") - 1
        del node.command[at:at + 2]
    move(hosts, 2, None)
    ip("-n", late, "link", "add", "docker0", "up", "type", "bridge")
    ip("-n", late, "addr", "add", "172.17.0.1/16", "dev", "docker0")
    for node in cluster:
        node.start()
    cluster[2].wait_for_output("advertising that address")
    move(hosts, 2, hosts.peer_addresses[2])
    cluster.wait_ready(60)
    check_all_advertise(cluster, hosts.peer_addresses)
    wanted = [f"{address}:4222" for address in hosts.peer_addresses]
    poll(lambda: sorted(nats_wire.Wire(f"{cluster[0].host}:4222", None).info["connect_urls"]) == wanted, 10, "NATS clients get the addresses")


def test_a_lost_address_that_the_operator_has_chosen_is_reported(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start()
    move(hosts, 2, "198.18.0.13")
    assert "198.18.0.3 of --gossip" in poll(lambda: warnings(cluster[2]).get("address_lost"), 20, "the node warns")
    move(hosts, 2, "198.18.0.3")
    for node in cluster:
        poll(lambda: not warnings(node), 30, f"{node.name} is well again")


def test_a_peer_with_a_wrong_advertised_address_is_reported(lan):
    cluster = lan()
    cluster[2].command += ["--advertise", f"198.18.0.99:{PORT}"]
    cluster.start(60)
    assert "n3 is linked" in poll(lambda: warnings(cluster[0]).get("peer_unreachable"), 30, "its peer warns")
    assert "peer_unreachable" not in warnings(cluster[2])


# The system time


@pytest.fixture
def with_clocks(lan, tmp_path):
    """Starts the nodes with a wrong system time. `node.set_time(seconds)` sets its error."""
    library = compile_library(tmp_path)

    def start(error_s: int) -> Secured:
        cluster = lan(wrap=lambda index: ("env", f"LD_PRELOAD={library}", f"CLOCK_SHIFT={tmp_path}/shift{index}"))
        for index, node in enumerate(cluster):
            def set_time(seconds: int, file=tmp_path / f"shift{index}"):
                file.with_suffix(".new").write_text(f"{seconds} 0")
                file.with_suffix(".new").rename(file)

            node.set_time = set_time
            set_time(error_s)
        return cluster.start()

    return start


def error_of(node) -> float:
    return datetime.fromisoformat(node.emit(bus("ticks"))["timestamp"]).timestamp() - time.time()


@pytest.mark.parametrize("error_s", [-3 * HOUR, 3 * HOUR], ids=["behind", "ahead"])
def test_nodes_that_start_with_a_wrong_time_follow_once_most_machines_are_corrected(with_clocks, error_s):
    cluster = with_clocks(error_s)
    with under_load(cluster) as load:
        cluster[0].set_time(0)
        assert "10800 s" in poll(lambda: warnings(cluster[0]).get("system_time"), 20, "the node warns").replace("10799", "10800")
        load.advances()
        assert abs(error_of(cluster[0]) - error_s) < HOUR, "one machine has changed the time"
        for node in cluster:
            node.set_time(0)
        for node in cluster:
            poll(lambda: abs(error_of(node)) < 60 and not warnings(node), 30, f"{node.name} has the right time")


def correct_time(cluster):
    for node in cluster:
        node.set_time(0)
    for node in cluster:
        poll(lambda: abs(error_of(node)) < 60, 30, f"{node.name} has the right time")


@pytest.mark.parametrize("error_s", [-3 * HOUR, 3 * HOUR], ids=["behind", "ahead"])
def test_schedules_follow_a_corrected_time(with_clocks, error_s):
    def runs(workflow: str) -> list[float]:
        found = call(cluster[0], "GET", f"/api/executions?workflow={workflow}&limit=1000")
        return [datetime.fromisoformat(run["started_at"]).timestamp() for run in found]

    cluster = with_clocks(error_s)
    # The daily run is due in 15 to 75 seconds.
    daily = datetime.fromtimestamp(time.time() + 75, UTC)
    for name, times in {"often": {"every_ms": 1_000}, "daily": {"cron": f"{daily.minute} {daily.hour} * * *"}}.items():
        call(cluster[0], "POST", "/api/workflows", {"name": name, "steps": [{"id": "a", "wait": {"for_ms": 1}}]})
        call(cluster[0], "PUT", f"/api/schedules/{name}?ack=3", {"workflow": name} | times)
    correct_time(cluster)
    for name, count in ("often", 5), ("daily", 1):
        poll(lambda: sum(abs(started - time.time()) < HOUR for started in runs(name)) >= count, 120, f"{name} runs at the right time", every=1)
    assert len(runs("daily")) == 1


def sleeping(node, *lengths_s: int) -> Holder:
    """A suspended step with a sleep of each length."""
    holder = Holder.of_step(node)
    holder.append(*(begin("sleep", f"{length} s", timeout_ms=length * 1_000) for length in lengths_s))
    holder.suspend()
    return holder


def test_waits_from_before_a_power_cut_end_by_the_corrected_time(with_clocks):
    """After such a cut, the nodes set the timers of those waits by the old time with which they start."""
    cluster = with_clocks(-3 * HOUR)
    node, length_s = cluster[0], 3 * HOUR + 40
    call(node, "POST", "/api/executions?wait_ms=0", {"id": "pause", "steps": [{"id": "a", "wait": {"for_ms": length_s * 1_000}}]})
    holder = sleeping(node, length_s)
    correct_time(cluster)
    poll(lambda: call(node, "GET", "/api/executions/pause")["status"] == "completed", 120, "the pause ends", every=1)
    poll(holder.claim, 120, "the sleep ends")


def test_sleeps_keep_their_length_when_the_time_steps_back(with_clocks):
    cluster = with_clocks(3 * HOUR)
    holder, ended = sleeping(cluster[0], 20, 25, HOUR), []
    correct_time(cluster)
    poll(holder.claim, 120, "the first sleep ends")
    poll(lambda: ended.extend(holder.collect(5_000)) or len(ended) > 1, 60, "the second sleep ends")
    assert [entry["name"] for entry in ended] == ["20 s", "25 s"]


def test_heartbeats_keep_a_claim_when_the_time_steps_back(with_clocks):
    cluster = with_clocks(3 * HOUR)
    node = cluster[0]
    call(node, "PUT", "/api/agents/ada", {})
    call(node, "POST", "/api/tasks", {"id": "long", "created_by": "ada", "description": "a long task", "assigned_to": "ada"})
    claim, = call(node, "POST", "/api/tasks/claim", {"agent_id": "ada", "wait_ms": 10_000})

    def lease_ends() -> float:
        call(node, "POST", "/api/tasks/long/heartbeat", {"agent_id": "ada", "token": claim["token"]})
        return datetime.fromisoformat(call(node, "GET", "/api/tasks/long")["lease_expires_at"]).timestamp()

    lease_ends()
    correct_time(cluster)
    assert lease_ends() < time.time() + HOUR, "the heartbeat has not renewed the lease"


def test_a_step_of_a_year_is_reported_and_expires_nothing(with_clocks):
    cluster = with_clocks(0)
    call(cluster[0], "PUT", "/api/context/global/plan?ack=3", {"value": 1, "ttl_ms": DAY * 1_000})
    for node in cluster:
        node.set_time(365 * DAY)
    for node in cluster:
        assert "restart" in node.wait_for_output("system_time: ", 30).split("system_time: ")[1]
        assert abs(error_of(node)) < HOUR and node.get("/api/context/global/plan").ok


# The disks


def test_all_disks_fill_and_are_freed_by_deleting(make_disk, lan, tmp_path):
    def recovers(node) -> bool:
        """The other program can win the race for the reserve. The node then applies no deletion of a peer, and says so."""
        if node.get("/api/context").status_code == 503:
            assert "repeat it at this one" in node.get("/health").json()["reason"]
            succeeded(hypha("login", node.url, "--data", str(node.data), HOME=str(tmp_path)))
            succeeded(hypha("context", "clear", "scratch", "--node", node.url, HOME=str(tmp_path)))
        return node.alive()

    disks = [make_disk("96m") for _ in range(3)]
    cluster = lan(data=lambda index: disks[index] / "data").start()
    for number in range(40):
        call(cluster[0], "PUT", f"/api/context/scratch/{number}?ack=3", {"value": os.urandom(200_000).hex()})
    with under_load(cluster) as load:
        def is_refused() -> bool:
            for disk in disks:
                fill(disk)
            return all(node.status() == "read-only" for node in cluster) and load.counts()[1] > 0

        # The other program also takes the space that the nodes free by dropping their history.
        for _ in range(5):
            poll(is_refused, 30, "all nodes refuse writes")
            time.sleep(1)
        assert "hypha usage" in cluster[0].get("/health").json()["reason"]
        options = {"HYPHA_TOKEN": cluster.operator.token, "HYPHA_NODES": cluster[0].url}
        assert "context" in succeeded(hypha("usage", **options))
        succeeded(hypha("context", "clear", "scratch", **options))
        for node in cluster:
            poll(lambda node=node: recovers(node), 60, f"{node.name} has room again")
        cluster.wait_ready(60)


@pytest.mark.parametrize("damage", ["directory", "old segment"])
def test_a_node_without_its_files_confirms_nothing_and_a_restart_repairs_it(make_cluster, damage):
    cluster = first, second = make_cluster(2, durable=True).start()
    settle(cluster.nodes)
    kept = call(second, "POST", "/api/events?ack=2", bus("orders"))
    second.end()
    second.start()
    settle(cluster.nodes)
    if damage == "directory":
        shutil.rmtree(second.data)
        assert first.post("/api/events?ack=2", bus("orders")).status_code == 504
    else:
        min(second.data.glob("log-*")).unlink()
    poll(lambda: second.status() == "files missing", 10, "the node notices")
    assert "restart" in second.get("/health").json()["reason"]
    assert second.post("/api/events", bus("orders")).status_code == 503
    second.wait_for_output("has disappeared")
    second.end()
    second.start()
    poll(lambda: second.alive() and second.get(f"/api/events/{kept['id']}").ok, 30, "the node has its data again")


def test_a_node_continues_when_its_directory_is_moved_back(make_cluster):
    node, = make_cluster(1, durable=True).start()
    node.data.rename(node.data.with_name("elsewhere"))
    poll(lambda: node.status() == "files missing", 10, "the node notices")
    node.data.with_name("elsewhere").rename(node.data)
    poll(lambda: node.alive() and node.emit(bus("orders")), 10, "the node accepts writes")


def test_a_node_without_its_keys_confirms_nothing(lan):
    cluster = lan().start()
    keys = cluster[0].data / "keys"
    keys.rename(keys.with_name("elsewhere"))
    poll(lambda: cluster[0].status() == "files missing", 10, "the node notices")
    assert cluster[0].post("/api/events", bus("orders")).status_code == 503
    keys.with_name("elsewhere").rename(keys)
    cluster.wait_ready(30)

"""Clusters that share events over bridges: each event once everywhere, also with three clusters in a ring and after an outage."""

import os
import signal
import subprocess
import time
from types import SimpleNamespace

import pytest
import requests

from support.blob_requests import MIB, blob_files, upload
from support.bridges import Bridge, jobs
from support.cluster import clean_environment, hypha_binary, poll
from support.history import SMALL_LOG, flood, publish
from support.machines import environment


@pytest.fixture
def cells(make_cluster):
    """Three clusters, the first one of two nodes."""
    return {name: make_cluster(size, extra=("--cluster", name)).start() for name, size in (("a", 2), ("b", 1), ("c", 1))}


def write(cells, count: int, about: str):
    """Each cluster writes `count` events on the shared topic, and one signal."""
    for name, cluster in cells.items():
        for start in range(0, count, 500):
            batch = [{"topic": "jobs.build", "type": about, "source": name, "data": number} for number in range(start, min(count, start + 500))]
            assert cluster[0].post("/api/events", batch).status_code == 200
        cluster[0].emit({"type": "reward", "scope": "ui.login", "trace_id": about, "agent_id": name, "payload": {"pattern": "p", "value": 0.1}})
        cluster[0].emit({"topic": "private", "type": about, "source": name})


def all_have(cells, count: int, seconds: float):
    def counts():
        return {node.name + name: len(jobs(node)) for name, cluster in cells.items() for node in cluster}

    try:
        poll(lambda: set(counts().values()) == {count}, seconds, f"{count} events are everywhere")
    except AssertionError as error:
        raise AssertionError(f"{error}: {counts()}") from error


def test_three_clusters_in_a_ring_share_each_event_once_also_after_an_outage(cells):
    a, b, c = cells.values()
    shared = ("--topic", "jobs.>", "--scope", "ui.>")
    bridges = [Bridge(a, b, *shared), Bridge(b, c, *shared), Bridge(c, a, *shared)]
    poll(lambda: all(len(cluster[0].get("/api/context/bridges").json()) == 2 for cluster in cells.values()), 10, "all bridges are connected")
    write(cells, 10, "before")
    all_have(cells, 30, 20)
    # Stop all bridges, one of them with SIGKILL, while the clusters keep writing.
    write(cells, 700, "cut")
    bridges[0].stop(signal.SIGKILL), bridges[1].stop(), bridges[2].stop()
    write(cells, 2_000, "later")
    a[0].kill()
    for bridge in bridges:
        bridge.command[bridge.command.index("--node") + 1] = bridge.command[bridge.command.index("--node") + 1].replace(a[0].url, a[1].url)
        bridge.command[2] = bridge.command[2].replace(a[0].url, a[1].url)
        bridge.start()
    left = {"a": [a[1]], "b": b, "c": c}
    all_have(left, 3 * 2_710, 60)
    time.sleep(1)
    ids = [jobs(node) for cluster in left.values() for node in cluster]
    assert all(len(set(one)) == len(one) and set(one) == set(ids[0]) for one in ids)
    strengths = [node.get("/api/signals?scope=ui.login").json()[0]["strength"] for node in (a[1], b[0], c[0])]
    assert min(strengths) > 0.9, "nine rewards of 0.1 are in each cluster"
    assert all(len(node.get("/api/events/topic/private").json()) == 3 for node in (a[1], b[0], c[0]))
    for bridge in bridges:
        assert "skipped an event" not in bridge.stop()


def test_bridges_resume_after_a_network_outage(lan_hosts, make_cluster):
    """The bridges keep running while the network between the clusters is down for HYPHA_BRIDGE_CUT_SECONDS."""
    nodes, bridges = [], []
    for index, name in enumerate("abc"):
        cell = make_cluster(1, hosts=["0.0.0.0"], gossip_hosts=[lan_hosts.peer_addresses[index]],
                            wrap=lambda _, index=index: lan_hosts.on(index), extra=("--cluster", name))
        cell[0].url = f"http://{lan_hosts.client_addresses[index]}:{cell[0].http}"
        nodes.append(cell.start()[0])
    for index, node in enumerate(nodes):
        other = (index + 1) % 3
        far = SimpleNamespace(url=f"http://{lan_hosts.peer_addresses[other]}:{nodes[other].http}")
        near = SimpleNamespace(url=f"http://127.0.0.1:{node.http}")
        bridges.append(Bridge([near], [far], "--topic", "jobs.>", wrap=lan_hosts.on(index)))
    poll(lambda: all(len(node.get("/api/context/bridges").json()) == 2 for node in nodes), 10, "all bridges are connected")
    written = 0

    def write_for(seconds: float):
        nonlocal written
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for node in nodes:
                node.emit({"topic": "jobs.build", "type": "made", "source": node.name, "data": written})
            written += 3
            time.sleep(0.2)

    write_for(1)
    for index in range(3):
        lan_hosts.cut(index)
    write_for(float(os.environ.get("HYPHA_BRIDGE_CUT_SECONDS", "8")))
    assert max(len(jobs(node)) for node in nodes) < written, "the cells are cut off from each other"
    for index in range(3):
        lan_hosts.join(index)
    write_for(1)
    poll(lambda: {len(jobs(node)) for node in nodes} == {written}, 120, f"{written} events are everywhere", every=0.5)
    time.sleep(1)
    ids = [jobs(node) for node in nodes]
    assert all(len(one) == len(set(one)) == written and set(one) == set(ids[0]) for one in ids)
    for bridge in bridges:
        assert "skipped an event" not in bridge.stop()


def test_a_bridge_logs_a_gap_and_continues(make_cluster):
    a, b = (make_cluster(1, extra=("--cluster", name, *SMALL_LOG)).start() for name in "ab")
    sent = publish(a[0], "jobs.build", 1)
    bridge = Bridge(a, b, "--topic", "jobs.>", "--direction", "send", "--all")
    try:
        poll(lambda: jobs(b[0]) == sent, 20, "the first event has crossed")
        assert "missed events" not in bridge.stop()
        publish(a[0], "jobs.build", 1)
        flood(a[0])
        sent += publish(a[0], "jobs.build", 1)
        bridge.start()
        poll(lambda: set(jobs(b[0])) == set(sent), 20, "the event after the gap has crossed")
    finally:
        output = bridge.stop()
    assert "missed events that a no longer stores" in output
    [record] = b[0].get("/api/context/bridges?prefix=missed/a/").json()
    assert record["value"]["gaps"]


def test_a_refused_event_is_announced_and_crosses_once_the_bridge_may_copy_it(make_cluster):
    a, b = (make_cluster(1, extra=("--cluster", name)).start() for name in "ab")

    def start(topics: str) -> Bridge:
        grants = [f"relay topic {topics}", "read cluster status", "read context bridges", "write context bridges"]
        token = b[0].post("/api/access/tokens", {"subject": "bridge", "grants": grants}).json()["token"]
        return Bridge(a, b, "--topic", "jobs.>", "--direction", "send", "--all", HYPHA_BRIDGE_TOKEN=token)

    def records() -> list[dict]:
        return [entry["value"] for entry in b[0].get("/api/context/bridges?prefix=missed/").json()]

    [refused], allowed = publish(a[0], "jobs.pay", 1), publish(a[0], "jobs.build", 1)
    bridge = start("jobs.build")
    try:
        poll(lambda: jobs(b[0]) == allowed, 20, "the later event has crossed")
    finally:
        bridge.stop()
    [record] = records()
    assert (record["id"], record["topic"]) == (refused, "jobs.pay") and "topic jobs.pay" in record["reason"]
    assert f"missed/a/{refused}" in b[0].get("/api/events/topic/hypha.context.bridges").text
    bridge = start("jobs.>")
    try:
        poll(lambda: b[0].get(f"/api/events/{refused}").ok and not records(), 20, "the refused event has crossed")
    finally:
        bridge.stop()


def test_a_one_way_bridge_reports_refused_events(cells):
    a, b = cells["a"], cells["b"]
    a[0].post("/api/events", {"topic": "jobs.build", "type": "old", "source": "ada"})
    bridge = Bridge(a, b, "--topic", "jobs.>,hypha.tasks", "--direction", "send", "--all")
    poll(lambda: len(jobs(b[0])) == 1, 10, "the retained event is shared")
    b[0].post("/api/events", {"topic": "jobs.build", "type": "theirs", "source": "bob"})
    a[0].post("/api/tasks", {"created_by": "ada", "description": "x"})
    a[0].post("/api/events", {"topic": "jobs.build", "type": "new", "source": "ada"})
    poll(lambda: len(jobs(b[0])) == 3, 10, "the next one, too")
    assert len(jobs(a[0])) == 2
    assert "a → b: skipped an event" in bridge.stop()
    same = subprocess.run([hypha_binary(), "bridge", a[0].url, "--topic", "x", "--node", a[1].url],
                          capture_output=True, text=True, timeout=10, env=clean_environment())
    assert same.returncode == 1 and "both clusters are called a" in same.stderr


def test_a_rate_limit_delays_a_bridge_and_loses_nothing(cells):
    a, b = cells["a"], cells["b"]
    role = {"grants": ["relay topic >", "read topic >", "read cluster status", "read context >", "write context >"]}
    assert b[0].request("PUT", "/api/access/roles/slow", json=role | {"limits": {"requests": 10, "within_ms": 5_000}}).ok
    token = b[0].post("/api/access/tokens", {"subject": "bridge", "roles": ["slow"]}).json()["token"]
    bridge = Bridge(a, b, "--topic", "jobs.>", "--direction", "send", "--all", HYPHA_BRIDGE_TOKEN=token)
    poll(lambda: b[0].get("/api/context/bridges").json(), 10, "the bridge is connected")
    poll(lambda: b[0].get("/api/cluster", headers={"Authorization": f"Bearer {token}"}).status_code == 429, 10, "the limit")
    for _ in range(3):
        a[0].emit({"topic": "jobs.build", "type": "t", "source": "ada"})
    try:
        poll(lambda: len(jobs(b[0])) == 3, 60, "all events arrive")
    finally:
        print(output := bridge.stop(), jobs(b[0]))
    assert "skipped" not in output


def test_a_bridge_uses_tls_and_its_own_grants(edge, make_cluster, tmp_path):
    grants = "read topic jobs.>,relay topic jobs.>,read cluster status,read context bridges,write context bridges"
    token = edge.operate("token", "create", "bridge", "--can", grants).strip()
    done = subprocess.run([hypha_binary(), "login", edge.url], env=environment(tmp_path, HYPHA_TOKEN=token), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    here = make_cluster(1, extra=("--cluster", "here")).start()

    def far(path: str):
        return requests.get(edge.url + path, headers={"Authorization": f"Bearer {token}"},
                            verify=str(tmp_path / ".config/hypha/authority.pem"), timeout=5).json()

    variables = {"HOME": str(tmp_path), "XDG_CONFIG_HOME": str(tmp_path / ".config")}
    bridge = Bridge(here, [edge], "--topic", "jobs.>", **variables)
    poll(lambda: len(here[0].get("/api/context/bridges").json()) == 1, 10, "the bridge is connected")
    poll(lambda: len(far("/api/context/bridges")) == 1, 10, "also there")
    here[0].emit({"topic": "jobs.build", "type": "ours", "source": "ada"})
    poll(lambda: len(far("/api/events/topic/jobs.build")) == 1, 10, "they have it")
    theirs = {"topic": "jobs.build", "type": "theirs", "source": "bob"}
    assert requests.post(f"{edge.url}/api/events", json=theirs, headers={"Authorization": f"Bearer {token}"},
                         verify=str(tmp_path / ".config/hypha/authority.pem"), timeout=5).status_code == 201
    poll(lambda: len(jobs(here[0])) == 2, 10, "we have theirs")
    bridge.stop()
    narrow = Bridge(here, [edge], "--topic", "pay.>", **variables)
    poll(lambda: len(here[0].get("/api/context/bridges").json()) == 2, 10, "the other bridge is connected")
    time.sleep(0.5)
    here[0].emit({"topic": "pay.in", "type": "ours", "source": "ada"})
    time.sleep(1)
    output = narrow.stop()
    assert "skipped an event" in output and "write topic pay.in" in output, output


def test_blobs_cross_before_their_event_and_a_refused_one_is_marked(make_cluster):
    here = make_cluster(1, extra=("--cluster", "here")).start()
    there = make_cluster(1, extra=("--cluster", "there", "--blob-size", "2MiB")).start()
    contents = [os.urandom(size) for size in (1_500_000, 0, 3_000_000)]
    outer, inner, large = (here[0].request("POST", "/api/blobs", data=content).json() for content in contents)
    outer["contains"] = [{"$blob": inner["$blob"]}]
    sent = [here[0].post("/api/events", {"topic": "jobs.build", "type": "t", "source": "ada", "data": data}).json()["id"] for data in (large, outer)]
    bridge = Bridge(here, there, "--topic", "jobs.>", "--all")
    try:
        poll(lambda: len(jobs(there[0])) == 2, 30, "both events have crossed")
    finally:
        log = bridge.stop()
    refused, copied = (there[0].get(f"/api/events/{id}").json()["data"] for id in sent)
    assert refused["missing_blob"] == large["$blob"] and "--blob-size" in refused["reason"] and large["$blob"] in log
    assert copied == outer
    assert [there[0].get(f"/api/blobs/{blob['$blob']}").content for blob in (outer, inner)] == contents[:2]


@pytest.mark.parametrize("reason", ["intact copy", "read blob"])
def test_an_event_crosses_without_a_lost_or_forbidden_blob(make_cluster, reason):
    here = make_cluster(1, durable=True, extra=("--cluster", "here")).start()
    there = make_cluster(1, extra=("--cluster", "there")).start()
    here[0].emit({"topic": "jobs.build", "type": "t", "source": "ada", "data": upload(here[0], b"scan")})
    grants = ["relay topic >", "read topic >", "read cluster status", "read context >", "write context >", "write blob >"]
    if reason == "intact copy":
        grants.append("read blob >")
        blob_files(here[0])[0].unlink()
    token = there[0].post("/api/access/tokens", {"subject": "bridge", "grants": grants}).json()["token"]
    bridge = Bridge(here, there, "--topic", "jobs.>", "--direction", "send", "--all", HYPHA_BRIDGE_TOKEN=token)
    try:
        [id] = poll(lambda: jobs(there[0]), 15, "the event has crossed")
    finally:
        print(bridge.stop())
    assert reason in there[0].get(f"/api/events/{id}").json()["data"]["reason"]


def test_a_bridge_waits_until_the_target_has_space_for_a_blob(make_cluster):
    here = make_cluster(1, extra=("--cluster", "here")).start()
    there = make_cluster(1, extra=("--cluster", "there", "--blob-bytes", "16MiB")).start()
    filler, blob = upload(there[0], bytes(12 * MIB)), upload(here[0], bytes(5 * MIB))
    here[0].emit({"topic": "jobs.build", "type": "t", "source": "ada", "data": blob})
    bridge = Bridge(here, there, "--topic", "jobs.>", "--direction", "send", "--all")
    try:
        assert any("cannot copy the blob" in line for line in bridge.process.stderr)
        assert there[0].request("DELETE", f"/api/blobs/{filler['$blob']}").ok
        [id] = poll(lambda: jobs(there[0]), 30, "the event has crossed")
    finally:
        bridge.stop()
    assert there[0].get(f"/api/events/{id}").json()["data"] == blob

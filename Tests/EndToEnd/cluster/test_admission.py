"""A new or wiped node serves only once it has the cluster's state, and is healthy only once it has all data."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from support import nats_wire
from support.access import bearer, fetch
from support.callers import paused
from support.cluster import poll
from support.commands import hypha, succeeded
from support.durable import replica
from support.history import PATIENCE_S, SMALL_LOG, create_group, flood, publish, segments_with
from support.readers import EventStream
from support.retention import consume
from support.tenants import in_acme, store
from support.world import HOUR, call, settle

SETTINGS = "/api/context/global/settings"


def replace(node):
    """Restarts a node with an empty data directory, and returns at the first moment that it is healthy."""
    node.end()
    node.wipe()
    poll(node.start().alive, PATIENCE_S, f"{node.name} is healthy", every=0.002)


def test_a_node_that_has_not_reached_its_cluster_serves_nothing_also_after_a_restart(world):
    a, b = world.launch("a b")
    call(a, "PUT", f"{SETTINGS}?ack=2", {"value": "precious"})
    new = world.machine("new")
    world.cut([a, b], [new])
    for _ in range(2):
        poll(new.start().status, 20, "it responds")
        world.elapse(HOUR)
        health = new.get("/health")
        assert (health.status_code, health.json()["status"], health.json()["mode"]) == (503, "joining", "joining")
        assert new.metric("hypha_joined") == 0
        assert new.get(SETTINGS).status_code == 503
        assert new.request("PUT", SETTINGS, json={"value": "defaults"}, headers={"If-None-Match": "*"}).status_code == 503
        new.kill()

    world.heal()
    new.start()
    assert poll(lambda: call(new, "GET", SETTINGS), 20, "it has joined")["value"] == "precious"


def test_a_joining_node_does_not_call_a_valid_token_invalid(secured):
    """Clients fail over after a 503, but give up after a 401."""
    cluster = secured()
    token = bearer(cluster.client("ada").token)
    [new] = nats_wire.with_nats([cluster.add()])
    with paused(cluster[0]):
        assert poll(new.start().status, 20, "it responds") == "joining"
        refused = new.get("/api/events", headers=token)
        assert (refused.status_code, refused.json()["code"]) == (503, "catching_up")
        with connect(new.ws_url, additional_headers=token, proxy=None) as socket, pytest.raises(ConnectionClosed) as closed:
            socket.recv(10)
        assert closed.value.rcvd.code == 1013
        # An EventSource would not reconnect after a 503.
        with EventStream(new, headers=[f"Authorization: {token['Authorization']}"]) as stream:
            assert stream.head.status == 200 and "event: unavailable" in stream.block()
        error = nats_wire.Wire(new.nats, nats_wire.token(token)).exchange("")
        assert error.startswith(b"-ERR") and b"Authorization" not in error and b"Authentication" not in error, error
    poll(new.alive, 20, "it has joined")
    assert new.get("/api/events", headers=token).status_code == 200


def test_a_backlog_on_disk_survives_replacing_each_node_as_soon_as_the_last_is_healthy(make_cluster):
    cluster = make_cluster(3, durable=True, extra=SMALL_LOG).start()
    create_group(cluster[0], "builders", "jobs")
    settle(cluster.nodes)
    jobs = publish(cluster[0], "jobs", 1_000, size=8_000, copies=3)
    for node in cluster:
        poll(lambda: node.metric("hypha_spilled_total") > 500, PATIENCE_S, f"{node.name} has moved the backlog to its disk")

    for node in cluster:
        replace(node)
        assert segments_with(node.data, jobs[0]), f"{node.name} lacks the oldest job"
        assert node.metric("hypha_copying") == 0
    settle(cluster.nodes)
    assert sorted(consume(cluster[0], "builders", "jobs", len(jobs))) == sorted(jobs)


def test_a_node_votes_only_once_it_has_the_backlog_of_a_member_that_was_down_while_it_copied(make_cluster):
    a, b, c = cluster = make_cluster(3, durable=True, extra=SMALL_LOG).start()
    create_group(a, "builders", "jobs")
    settle(cluster.nodes)
    c.end()
    jobs = publish(a, "jobs", 2_000, size=8_000, copies=2)
    a.end()
    b.end()
    c.start()
    replace(b)

    def role() -> str:
        return next(m["roster"] for m in call(b, "GET", "/api/cluster")["members"] if m["replica"] == replica(b))

    assert role() == "pending"
    a.start()
    poll(lambda: role() == "voter", PATIENCE_S, "b votes", every=0.002)
    a.kill()
    a.wipe()
    poll(a.start().alive, PATIENCE_S, "a is healthy")
    settle(cluster.nodes)
    assert sorted(consume(c, "builders", "jobs", len(jobs))) == sorted(jobs)


def test_after_a_partition_a_voter_is_not_healthy_while_it_waits_for_a_snapshot(world):
    """A node sends two snapshots at a time, so the third peer has to wait."""
    a, *others = world.launch("a b c d", *SMALL_LOG)
    world.cut([a], others)
    for number in range(200):
        call(a, "PUT", f"/api/context/global/key-{number}", {"value": "x" * 50_000})
    flood(a)

    def read_when_healthy(node) -> int:
        poll(lambda: node.metric("hypha_peers_linked") == 3, PATIENCE_S, f"{node.name} has a link to a", every=0.002)
        poll(node.alive, PATIENCE_S, f"{node.name} is healthy", every=0.002)
        return node.get("/api/context/global/key-0").status_code

    world.heal()
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(read_when_healthy, others)) == [200] * 3


def test_a_start_without_the_data_directory_does_not_replace_the_voter(world):
    a, b, _ = nodes = world.launch("a b c")
    poll(lambda: [m["roster"] for m in call(a, "GET", "/api/cluster")["members"]] == ["voter"] * 3, 20, "all three vote")
    voter, command = replica(b), b.command

    def roles() -> dict[str, str]:
        return {m["replica"]: m["roster"] for m in call(a, "GET", "/api/cluster")["members"] if m["name"] == "b"}

    b.end()
    b.command = [word for word in command if word not in ("--data", str(b.data))]
    b.start()
    settle(nodes)
    poll(lambda: roles() == {voter: "voter", replica(b): "nonvoter"}, 20, "the member with the disk keeps its vote")

    b.end()
    b.command = command
    b.start()
    settle(nodes)
    assert replica(b) == voter and roles()[voter] == "voter"


def test_the_old_disk_of_a_replaced_node_votes_only_after_a_new_admission(world):
    a, b, c = nodes = world.launch("a b c")

    def voters(node) -> set[str]:
        return {m["replica"] for m in call(node, "GET", "/api/cluster")["members"] if m["roster"] == "voter"}

    def all_vote():
        poll(lambda: all(voters(node) == {replica(n) for n in nodes} for node in nodes), 20, "all three vote")

    def claim(node, agent: str) -> int:
        return node.post("/api/tasks/pay/claim", {"agent_id": agent}).status_code

    all_vote()
    b.end()
    old_disk = b.data.rename(b.data.with_suffix(".old"))
    b.start()
    settle(nodes)
    all_vote()
    for agent in "ada", "bob", "eve":
        call(a, "PUT", f"/api/agents/{agent}", {})
    task = {"id": "pay", "created_by": "ada", "description": "wire the money", "strict": True, "lease_ms": 300_000}
    call(a, "POST", "/api/tasks?ack=3", task)
    world.cut([a, b], [c])
    poll(lambda: claim(a, "bob") == 200, 20, "the majority grants the task")

    # c must know of the replacement from its disk.
    b.end()
    c.kill()
    b.data.rename(b.data.with_suffix(".new"))
    old_disk.rename(b.data)
    world.separate([a], [b, c])
    settle([c.start(), b.start()])
    assert [claim(node, "eve") for node in (b, c)] == [503, 503]
    assert replica(b) not in voters(b) | voters(c)

    world.heal()
    settle(nodes)
    all_vote()
    poll(lambda: claim(b, "eve") == 409, 20, "bob still has the task")


def seats(node) -> list[str]:
    """The roles of the members that are on the roster, in alphabetical order."""
    return sorted(m["roster"] for m in call(node, "GET", "/api/cluster")["members"] if m["roster"] != "none")


def await_voters(nodes):
    poll(lambda: all(seats(node) == ["voter"] * len(nodes) for node in nodes), 20, "all vote")


def swap_disks(nodes, swapped) -> list:
    """Replaces some nodes in turn, and returns their old data directories."""
    disks = []
    await_voters(nodes)
    for node in swapped:
        node.end()
        disks.append(node.data.rename(node.data.with_suffix(".old")))
        node.start()
        settle(nodes)
        await_voters(nodes)
    return disks


@pytest.mark.parametrize("is_old", [True, False], ids=["old disks", "empty disks"])
def test_a_majority_that_is_replaced_at_once_votes_only_by_force(world, is_old):
    c, a, b = nodes = world.launch("c a b", "--ack-timeout", "2s")
    remedy = "hypha member remove NAME --force"
    disks = swap_disks(nodes, [a, b])
    for agent in "bob", "eve":
        call(a, "PUT", f"/api/agents/{agent}?ack=3", {})
    call(a, "POST", "/api/tasks?ack=3", {"id": "pay", "created_by": "ada", "description": "d", "strict": True})
    c.end()
    poll(lambda: a.post("/api/tasks/pay/claim", {"agent_id": "bob"}).ok, 20, "the majority grants the task")
    for node, disk in zip((a, b), disks):
        node.end()
        node.wipe()
        if is_old:
            disk.rename(node.data)
    settle([node.start() for node in (c, a, b)])
    for node in nodes:
        poll(lambda: seats(node) == ["pending", "pending", "voter"], 20, "the successors wait")
        assert node.post("/api/tasks/pay/claim", {"agent_id": "eve"}).status_code == 503
        poll(lambda: remedy in node.post("/api/tasks/pay/claim", {"agent_id": "eve"}).text, 20, "the 503 has the remedy")
    late = c.request("PUT", f"{SETTINGS}?ack=majority", json={"value": 1})
    assert late.status_code == 504 and remedy in late.json()["message"]

    for node, name in (c, "a"), (a, "a"), (a, "c"):
        refused = node.request("DELETE", f"/api/cluster/members/{name}")
        assert refused.status_code == 409 and remedy in refused.json()["message"]
    printed = succeeded(hypha("member", "remove", "a", "--force", "--node", c.url))
    assert printed == "gave up the earlier disk of a; the running node stays a member\n"
    await_voters(nodes)


def test_an_old_disk_does_not_bring_back_a_replaced_voter(world):
    c, a, b = nodes = world.launch("c a b")
    disk, _ = swap_disks(nodes, [a, b])
    for node in nodes:
        node.end()
    a.wipe()
    disk.rename(a.data)
    settle([c.start(), a.start()])
    for node in c, a:
        poll(lambda: seats(node) == ["pending", "voter", "voter"], 20, "the roster has three members")


def test_a_replaced_node_is_healthy_only_once_it_has_the_tenants_data(acme_cluster):
    store(acme_cluster, "old")
    for node in acme_cluster:
        replace(node)
        assert fetch(node, "GET", "/api/context/plans/old", in_acme(node))[0] == 200
    store(acme_cluster, "new")


def test_a_tenant_is_created_while_a_node_is_down(secured):
    cluster = secured(3, durable=True)
    cluster[2].kill()
    cluster.tenant("acme")
    store(cluster, "plan", copies=2)
    assert cluster[0].alive() and cluster[1].alive()

    cluster[2].start()
    poll(lambda: fetch(cluster[2], "GET", "/api/context/plans/plan", in_acme(cluster[2]))[0] == 200, 20, "it has the tenant")
    cluster.wait_ready()
    store(cluster, "later")

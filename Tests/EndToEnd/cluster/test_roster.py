"""Rights move only by a log entry, and a node that cannot do its work reports that in `/health`."""

import os
import re
import shutil
import subprocess
import threading
import time

import pytest

from support.callers import peers_only
from support.cluster import clean_environment, hypha_binary, poll
from support.events import bus
from support.readers import Socket
from support.retention import announcements
from support.tenants import in_acme, store
from support.world import HOUR, MINUTE, call, respond, settle


def hypha(*words) -> str:
    return subprocess.run([hypha_binary(), *words], capture_output=True, text=True, timeout=60, check=True,
                          env=clean_environment()).stdout


def roles(node) -> dict[str, str]:
    """The `roster` field of each member, by name."""
    return {member["name"]: member["roster"] for member in call(node, "GET", "/api/cluster")["members"]}


def strand_credits(world):
    """Three nodes, of which the last holds all 100 credits of ada and has been cut off for four days."""
    a, b, away = nodes = world.launch("a b away")
    for agent in "ada", "bob":
        call(away, "PUT", f"/api/agents/{agent}", {})
    call(away, "POST", "/api/accounts/ada/grants", {"amount": 100})
    settle(nodes)
    world.cut([a, b], [away])
    world.outlast_limits()
    return nodes


@pytest.mark.parametrize("durable", [True, False], ids=["disk", "memory"])
def test_two_sides_cannot_spend_the_same_credits_however_long_they_are_apart(world, durable):
    a, b = nodes = world.launch("a b", durable=durable)
    for agent in "ada", "bob", "eve":
        call(a, "PUT", f"/api/agents/{agent}", {})
    call(a, "POST", "/api/accounts/ada/grants", {"amount": 100})
    settle(nodes)
    world.cut([a], [b])
    a.post("/api/accounts/ada/transfers", {"to": "bob", "amount": 100})
    world.outlast_limits() if durable else world.elapse(6 * MINUTE, 1)
    b.post("/api/accounts/ada/transfers", {"to": "eve", "amount": 100})

    world.heal()
    settle(nodes)
    balances = [account["balance"] for account in call(a, "GET", "/api/accounts")]
    assert min(balances) >= 0 and sum(balances) == 100, balances


def test_a_lone_node_never_becomes_a_majority(world):
    a, b, laptop = nodes = world.launch("a b laptop")
    for agent in "ada", "bob":
        call(a, "PUT", f"/api/agents/{agent}", {})
    call(a, "POST", "/api/tasks", {"id": "t1", "created_by": "eve", "description": "wire the money", "strict": True})
    settle(nodes)
    world.cut([a, b], [laptop])
    world.outlast_limits()
    assert a.post("/api/tasks/t1/claim", {"agent_id": "ada"}).status_code == 200
    assert laptop.post("/api/tasks/t1/claim", {"agent_id": "bob"}).status_code == 503
    assert laptop.post("/api/events?ack=majority", bus("jobs")).status_code != 201


@pytest.mark.soak
def test_new_nodes_beside_a_cut_off_node_are_no_majority(world):
    # New nodes join through the first one.
    laptop, a, b = nodes = world.launch("laptop a b")
    call(a, "PUT", "/api/agents/ada", {})
    call(a, "POST", "/api/tasks", {"id": "t1", "created_by": "eve", "description": "wire the money", "strict": True})
    settle(nodes)
    world.cut([a, b], [laptop])
    world.outlast_limits()
    new = [world.machine(name) for name in ("c", "d")]
    world.cut([a, b], [laptop, *new])
    side = [laptop, *(node.start() for node in new)]
    settle(side)
    world.elapse(HOUR)
    for node in side:
        assert roles(node) == {"laptop": "voter", "a": "voter", "b": "voter", "c": "pending", "d": "pending"}
        assert node.post("/api/tasks/t1/claim", {"agent_id": "ada"}).status_code == 503
    assert new[0].post("/api/events?ack=majority", bus("jobs")).status_code != 201
    assert a.post("/api/tasks/t1/claim", {"agent_id": "ada"}).status_code == 200

    world.heal()
    settle(world.nodes)
    poll(lambda: all(list(roles(node).values()) == ["voter"] * 5 for node in world), 20, "the new nodes vote")


def test_members_shows_the_credits_that_wait_at_an_absent_node(world):
    a, _, away = strand_credits(world)
    assert call(a, "GET", "/api/accounts/ada")["waiting"] == {call(away, "GET", "/health")["replica"]: 100}
    shown = hypha("members", "--node", a.url)
    assert re.search(r"^away +dead .* voter$", shown, re.M), shown
    assert shown.endswith("100 credits of 1 account are held by away; if it will not return, run: hypha member remove away\n"), shown

    world.heal()
    settle(world.nodes)
    assert "waiting" not in call(a, "GET", "/api/accounts/ada")
    assert "credits" not in hypha("members", "--node", a.url)


def test_a_removed_node_loses_its_share_and_refuses_writes(world):
    a, b, away = strand_credits(world)
    payment = "/api/accounts/ada/transfers", {"to": "bob", "amount": 100}
    refused = b.post(*payment)
    assert refused.status_code == 409 and "hypha member remove" in refused.json()["message"]
    call(away, "PUT", "/api/context/global/note", {"value": "written while away"})
    hypha("member", "remove", "away", "--node", a.url)
    poll(lambda: b.post(*payment).ok, 20, "the share is inherited", every=0.2)

    world.heal()
    poll(lambda: away.get("/health").json()["status"] == "removed", 30, "it learns of its removal")
    assert away.get("/health").status_code == 503
    refused = away.post(*payment)
    assert refused.status_code == 503 and "removed" in refused.json()["message"]
    poll(lambda: a.get("/api/context/global/note").ok, 20, "its earlier writes are merged")
    assert roles(a) == {"a": "voter", "b": "voter", "away": "none"}
    assert [account["balance"] for account in call(a, "GET", "/api/accounts")] == [0, 100]


def test_the_successor_of_a_wiped_voter_does_not_cancel_a_forced_removal(world):
    a, b, c = world.launch("a b c")
    poll(lambda: all(set(roles(node).values()) == {"voter"} for node in (a, b, c)), 20, "all vote")
    for node in b, c:
        node.kill()
    for name in "bc":
        poll(lambda: a.request("DELETE", f"/api/cluster/members/{name}?force=true").ok, 20, "it is removed")
    shutil.rmtree(b.data)
    b.start()
    poll(lambda: roles(a).get("b") == "voter", 20, "the successor votes")

    c.start()
    poll(lambda: c.get("/health").json()["status"] == "removed", 20, "it learns of its removal")

    def own_entries(node):
        cluster = node.get("/api/cluster").json()
        return next(member["read"] for member in cluster["members"] if member["replica"] == cluster["replica"])

    # `settle` would wait for the removed node to be healthy.
    poll(lambda: own_entries(a) == own_entries(b) == own_entries(c), 20, "any veto has arrived")
    assert roles(a) == {"a": "voter", "b": "voter", "c": "none"}
    assert c.post("/api/events", bus("jobs")).status_code == 503


def test_a_pending_node_votes_once_all_others_are_removed(world):
    a, b = world.launch("a b")
    poll(lambda: set(roles(a).values()) == {"voter"}, 20, "both vote")
    for agent in "ada", "bob":
        call(a, "PUT", f"/api/agents/{agent}", {})
    call(a, "POST", "/api/accounts/ada/grants", {"amount": 100})
    b.kill()
    c = world.machine("c").start()
    settle([a, c])
    assert roles(c)["c"] == "pending"
    a.kill()
    for name in "ab":
        poll(lambda: c.request("DELETE", f"/api/cluster/members/{name}?force=true").ok, 20, "it is removed")
    transfer = {"to": "bob", "amount": 100}
    poll(lambda: c.post("/api/accounts/ada/transfers?ack=majority", transfer).ok, 20, "it has the shares and the vote")


def test_a_restarted_node_accepts_the_result_of_a_task_that_it_has_missed(world):
    # With this profile, a node searches for its peers long enough for a busy machine.
    world.profile = "lan"
    a, _, c = world.launch("a b c")
    call(a, "PUT", "/api/agents/bob", {})
    for task in "t1", "t2", "t3":
        c.end()
        call(a, "POST", "/api/tasks?ack=2", {"id": task, "created_by": "eve", "description": "d"})
        token = call(a, "POST", f"/api/tasks/{task}/claim?ack=2", {"agent_id": "bob"})["token"]
        c.start()
        reply = respond(c, "POST", f"/api/tasks/{task}/complete", {"agent_id": "bob", "token": token, "result": 1})
        assert reply.ok, reply.text


def test_a_restarted_node_cancels_an_execution_that_it_has_missed(world):
    world.profile = "lan"
    a, b = world.launch("a b")
    for run in "e1", "e2", "e3":
        b.end()
        call(a, "POST", "/api/executions?wait_ms=0", {"id": run, "steps": [{"id": "ask", "approve": {}}]})
        call(b.start(), "POST", f"/api/executions/{run}/cancel")


def test_safe_mode_refuses_a_strict_claim_and_leaves_the_task_open(world):
    a, = world.launch("a", "--safe-mode")
    call(a, "PUT", "/api/agents/bob", {})
    call(a, "POST", "/api/tasks", {"id": "t", "created_by": "eve", "description": "d", "strict": True})
    refused = a.post("/api/tasks/t/claim", {"agent_id": "bob"})
    assert refused.status_code == 503 and "--safe-mode" in refused.json()["message"]
    assert call(a, "GET", "/api/tasks/t")["status"] == "open"


def test_a_removal_reaches_the_roster_of_a_tenant(acme_cluster):
    first, *others = acme_cluster
    store(acme_cluster, "before")

    def write() -> int:
        return first.post("/api/events?ack=majority", bus("jobs"), headers=in_acme(first)).status_code

    def remove(node):
        path = f"/api/cluster/members/{node.name}?force=true"
        node.kill()
        refused = first.request("DELETE", path, headers=in_acme(first))
        assert refused.status_code == 403 and "the cluster's operator" in refused.json()["message"]
        poll(lambda: first.request("DELETE", path).status_code == 204, 30, "it is removed")

    for node in others:
        remove(node)
    poll(lambda: write() == 201, 20, "the remaining node is the tenant's majority")


def test_a_removal_spares_the_tenants_of_a_new_node_at_the_same_address(acme_cluster):
    first, _, last = acme_cluster
    store(acme_cluster, "before")
    last.kill()
    shutil.rmtree(last.data)
    last.command[last.command.index("--name") + 1] = "successor"
    last.start()

    def write(node) -> int:
        return node.post("/api/events?ack=3", bus("jobs"), headers=in_acme(node)).status_code

    poll(lambda: write(last) == 201, 30, "the successor serves the tenant")
    poll(lambda: first.request("DELETE", f"/api/cluster/members/{last.name}").status_code == 204, 30, "the old node is removed")
    assert write(first) == 201
    assert write(last) == 201


@pytest.mark.parametrize("durable", [True, False], ids=["disk", "memory"])
def test_a_heal_is_reported_after_the_sides_have_forgotten_each_other(world, durable):
    a, b = nodes = world.launch("a b", durable=durable)
    world.cut([a], [b])
    for node, colour in (a, "red"), (b, "blue"):
        call(node, "PUT", "/api/context/global/colour", {"value": colour})
    world.outlast_limits() if durable else world.elapse(6 * MINUTE, 1)

    world.heal()
    settle(nodes)
    report = poll(lambda: announcements(a, "cluster.healed"), 20, "the heal is reported")[0]
    assert sorted(side[0]["name"] for side in report["sides"]) == ["a", "b"]
    [conflict] = report["conflicts"]
    assert conflict["detail"] == "key/colour" and call(a, "GET", "/api/context/global/colour")["value"] in conflict["kept"], report


def test_a_restart_is_not_reported_as_a_heal(world):
    first, *_ = nodes = world.launch("a b c")
    first.end()
    first.start()
    settle(nodes)
    world.elapse(1)
    assert call(first, "GET", "/api/events/topic/hypha.cluster") == []


@pytest.fixture
def small_disk(tmp_path):
    """A file system of 64 MiB in the place of the data directory of the node `full`."""
    path = tmp_path / "full.data"
    path.mkdir()
    if os.geteuid() != 0 or subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m,mode=700", "none", path]).returncode:
        pytest.skip("mounting needs root")
    yield path
    subprocess.run(["umount", "-l", path], check=True)


def test_healthy_nodes_take_over_from_a_node_with_a_full_disk(small_disk, world):
    full, b, _ = nodes = world.launch("full b c")
    for agent in "ada", "bob":
        call(full, "PUT", f"/api/agents/{agent}", {})
    call(full, "POST", "/api/tasks", {"id": "t1", "created_by": "ada", "description": "sum"})
    call(full, "POST", "/api/accounts/ada/grants", {"amount": 100})
    call(full, "POST", "/api/workflows", {"name": "two", "steps": [{"id": "one", "agent_id": "cat"}]})
    call(full, "POST", "/api/workflows/two/execute?wait_ms=0", {"id": "run"})
    receivers = [f"agent{number}" for number in range(12)]
    for agent in receivers:
        call(full, "POST", "/api/bus/messages", {"sender": "ada", "receiver": agent, "message_type": "request", "content": 1})
    token = call(full, "POST", "/api/access/tokens", {"subject": "mallory"})
    settle(nodes)
    subprocess.run(["dd", "if=/dev/zero", f"of={small_disk}/filler", "bs=64k"], capture_output=True)
    poll(lambda: full.post("/api/events", [bus("noise", data="x" * 5_000)] * 20).status_code == 507, 60, "the disk is full", every=0.02)
    call(b, "DELETE", f"/api/access/tokens/{token['id']}")
    world.elapse(1, HOUR)

    health = full.get("/health")
    assert (health.status_code, health.json()["status"]) == (503, "read-only") and "disk" in health.json()["reason"]
    poll(lambda: re.search(r"^full +impaired ", hypha("members", "--node", b.url), re.M), 20, "its peers know")
    assert full.get("/api/tasks", headers={"Authorization": f"Bearer {token['token']}"}).status_code in (401, 503)
    call(b, "POST", "/api/tasks/t1/claim", {"agent_id": "bob"})
    assert call(b, "POST", "/api/tasks/claim", {"agent_id": "cat", "wait_ms": 5_000})
    # The full node's share of the credits may wait for it.
    assert respond(b, "POST", "/api/accounts/ada/transfers", {"to": "bob", "amount": 10}).status_code in (200, 409)
    for agent in receivers:
        call(b, "POST", f"/api/bus/mailbox/{agent}/take")


@pytest.fixture
def key(tmp_path) -> str:
    """The path of a new cluster key."""
    file = tmp_path / "key"
    file.write_text(hypha("key", "new").split()[0])
    file.chmod(0o600)
    return str(file)


def test_a_disk_that_a_tenant_fills_is_reported_and_survives_a_restart(small_disk, world, key):
    full, = world.launch("full", *peers_only(key))
    operator = {"Authorization": f"Bearer {hypha('key', 'show', '--token', '--key-file', key).split()[0]}"}
    acme = operator | {"Hypha-Tenant": "acme"}
    assert full.request("PUT", "/api/access/tenants/acme", headers=operator).status_code == 201
    poll(lambda: full.post("/api/events", bus("jobs"), headers=acme).ok, 20, "the tenant is served")
    subprocess.run(["dd", "if=/dev/zero", f"of={small_disk}/filler", "bs=4k"], capture_output=True)
    poll(lambda: full.post("/api/events", [bus("noise", data="x" * 5_000)] * 20, headers=acme).status_code == 507, 60,
         "the disk is full", every=0.02)
    health = full.get("/health")
    assert (health.status_code, health.json()["status"]) == (503, "read-only")

    full.end()
    subprocess.run(["dd", "if=/dev/zero", f"of={small_disk}/filler2", "bs=4k"], capture_output=True)
    full.start()
    assert call(full, "GET", "/api/cluster")["name"] == "full"


def test_a_lone_nodes_backup_takes_over_its_vote_and_its_share_under_another_name(world, tmp_path):
    a, = world.launch("a")
    for agent in "ada", "bob":
        call(a, "PUT", f"/api/agents/{agent}", {})
    call(a, "POST", "/api/accounts/ada/grants", {"amount": 100})
    hypha("data", "backup", str(a.data), str(tmp_path / "backup"))
    world.nodes.remove(a)
    copy = world.machine("copy")
    world.nodes.append(a)
    hypha("data", "restore", str(tmp_path / "backup"), str(copy.data))
    a.end()
    copy.start()

    transfer = {"to": "bob", "amount": 100}
    poll(lambda: copy.post("/api/accounts/ada/transfers?ack=majority", transfer).ok, 20, "it has the share and the vote")
    assert [name for name, role in roles(copy).items() if role != "none"] == ["copy"]


@pytest.mark.parametrize("is_off", [False, True], ids=["running", "off"])
def test_an_evicted_node_refuses_writes(world, key, is_off):
    a, b, out = world.launch("a b out", *peers_only(key))
    if is_off:
        out.end()
        settle([a, b])
    hypha("key", "rotate", "--data", str(a.data), "--node", a.url, "--evict", "out")
    if is_off:
        settle([a, b])
        out.start()
    status = "locked out" if is_off else "removed"
    poll(lambda: out.get("/health").json()["status"] == status, 20, "it reports its eviction")
    assert out.post("/api/events", bus("jobs")).status_code == 503


def test_an_evicted_node_is_locked_out_although_it_has_rotated_the_key(world, key):
    a, b, out = world.launch("a b out", *peers_only(key))
    world.cut([a, b], [out])
    hypha("key", "rotate", "--data", str(out.data), "--node", out.url)
    hypha("key", "rotate", "--data", str(a.data), "--node", a.url, "--evict", "out")
    settle([a, b])
    world.heal()
    poll(lambda: out.get("/health").json()["status"] == "locked out", 20, "it reports its eviction")
    assert out.post("/api/events", bus("jobs")).status_code == 503
    assert [node.get("/health").json()["status"] for node in (a, b)] == ["ok", "ok"]


def test_a_forced_eviction_does_not_lock_out_the_majority(world, key):
    a, b, laptop = world.launch("a b laptop", *peers_only(key))
    world.cut([a, b], [laptop])
    poll(lambda: call(laptop, "GET", "/api/cluster")["reachable"] == 1, 20, "the laptop is alone")
    operator = {"Authorization": "Bearer " + hypha("key", "show", "--token", "--data", str(laptop.data)).strip()}
    refused = laptop.request("POST", "/api/cluster/keys?evict=a", headers=operator)
    assert refused.status_code == 409 and "--force" in refused.json()["message"]
    hypha("key", "rotate", "--data", str(laptop.data), "--node", laptop.url, "--evict", "a", "--force")
    world.heal()
    # A node that restarts contacts all members at once, including the laptop.
    b.end()
    b.start()
    poll(lambda: b.post("/api/events?ack=majority", bus("jobs")).ok, 20, "the majority accepts writes")
    assert [node.get("/health").json()["status"] for node in (a, b)] == ["ok", "ok"]


def test_a_node_that_dropped_the_key_without_a_majority_locks_nobody_out(world, key):
    a, b, laptop = world.launch("a b laptop", *peers_only(key))
    world.cut([a, b], [laptop])
    poll(lambda: call(laptop, "GET", "/api/cluster")["reachable"] == 1, 20, "the laptop is alone")
    hypha("key", "rotate", "--data", str(laptop.data), "--node", laptop.url, "--evict", "a", "--force")
    world.heal()
    b.end()
    # A node that restarts contacts all members at once, so a refusal would arrive within milliseconds.
    a.end()
    a.start()
    poll(lambda: a.post("/api/events", bus("jobs")).ok, 20, "it accepts writes")
    for _ in range(20):
        time.sleep(0.1)
        assert a.post("/api/events", bus("jobs")).ok


def test_an_evicted_node_is_locked_out_by_the_last_running_member(world, key):
    a, b, out = world.launch("a b out", *peers_only(key))
    out.end()
    settle([a, b])
    hypha("key", "rotate", "--data", str(a.data), "--node", a.url, "--evict", "out")
    b.end()
    out.start()
    poll(lambda: out.get("/health").json()["status"] == "locked out", 20, "it reports its eviction")


def test_a_tenant_that_both_sides_create_has_one_majority_and_keeps_both_writes(world, key):
    a, b, c = nodes = world.launch("a b c", *peers_only(key), "--ack-timeout", "1s")
    token = hypha("key", "show", "--token", "--key-file", key).split()[0]
    operator = {"Authorization": f"Bearer {token}"}
    twin = operator | {"Hypha-Tenant": "twin"}
    world.cut([a], [b, c])
    for node in a, b:
        assert node.request("PUT", "/api/access/tenants/twin", headers=operator).status_code == 201
        poll(lambda: node.request("PUT", f"/api/context/global/{node.name}", json={"value": 1}, headers=twin).ok, 20,
             "the tenant is served")
    assert a.post("/api/events?ack=majority", bus("jobs"), headers=twin).status_code == 504

    world.heal()
    settle(nodes)
    for node in nodes:
        poll(lambda: all(node.get(f"/api/context/global/{name}", headers=twin).ok for name in "ab"), 30,
             f"{node.name} has the writes of both sides")


def test_a_cursor_learns_of_a_lost_log_after_a_forced_removal(world):
    a, b = world.launch("a b")
    world.cut([a], [b])
    call(b, "PUT", "/api/context/global/note", {"value": 1})
    with Socket(b, {"topic": "jobs"}) as client:
        call(b, "POST", "/api/events", bus("jobs"))
        cursor = client.next()["cursor"]
    b.kill()
    call(a, "DELETE", "/api/cluster/members/b?force=true")
    with Socket(a, {"topic": "jobs"}, cursor) as client:
        assert client.next("resumed")["gaps"]


def create_tenant(node, key: str) -> dict[str, str]:
    """Creates a tenant, and returns the headers of its requests once the node serves it."""
    operator = {"Authorization": "Bearer " + hypha("key", "show", "--token", "--key-file", key).split()[0]}
    assert node.request("PUT", "/api/access/tenants/acme", headers=operator).status_code == 201
    headers = operator | {"Hypha-Tenant": "acme"}
    poll(lambda: node.request("PUT", "/api/agents/bob", json={}, headers=headers).ok, 20, "the tenant is served")
    return headers


def tenant_roles(node, headers) -> list[str]:
    return [member["roster"] for member in node.get("/api/cluster", headers=headers).json()["members"]]


def test_a_write_in_a_new_tenant_waits_for_the_members_that_do_not_serve_it_yet(world, key):
    a, b, c = world.launch("a b c", *peers_only(key), "--ack-timeout", "15s")
    world.cut([a], [b, c])
    acme = create_tenant(a, key)
    assert a.post("/api/events?ack=4", bus("jobs"), headers=acme).status_code == 409
    threading.Timer(0.5, world.heal).start()
    reply = a.post("/api/events?ack=majority", bus("jobs"), headers=acme)
    assert reply.status_code == 201, reply.text


def test_new_nodes_give_a_minority_no_majority_in_its_new_tenant(world, key):
    flags = *peers_only(key), "--ack-timeout", "1s"
    a, b, c = world.launch("a b c", *flags)
    poll(lambda: set(roles(a).values()) == {"voter"}, 20, "all vote")
    for node in b, c:
        node.kill()
    acme = create_tenant(a, key)
    for name in "de":
        world.machine(name, *flags).start()
    poll(lambda: tenant_roles(a, acme) == ["voter"] * 3, 30, "the tenant has admitted the new nodes")
    assert respond(a, "POST", "/api/tasks", {"id": "t", "created_by": "eve", "description": "d", "strict": True}, acme).ok
    assert a.post("/api/events?ack=majority", bus("jobs"), headers=acme).status_code == 504
    assert a.post("/api/tasks/t/claim", {"agent_id": "bob"}, headers=acme).status_code == 503

    b.start()
    assert respond(a, "POST", "/api/tasks/t/claim", {"agent_id": "bob"}, acme).ok
    poll(lambda: a.post("/api/events?ack=majority", bus("jobs"), headers=acme).ok, 20, "the tenant has a majority")


def test_a_tenant_waits_for_the_write_of_a_member_that_it_has_never_met(world, key):
    a, b = world.launch("a b", *peers_only(key))
    world.cut([a], [b])
    acme = create_tenant(a, key)
    create_tenant(b, key)
    after = acme | {"Hypha-Clock": respond(b, "PUT", "/api/context/global/note", {"value": 1}, acme).headers["Hypha-Clock"]}
    assert a.get("/api/context/global/note", headers=after).json()["code"] == "clock_not_reached"
    world.heal()
    assert respond(a, "GET", "/api/context/global/note", None, after).json()["value"] == 1


def test_a_removed_node_accepts_no_write_in_a_tenant_that_it_has_missed(world, key):
    a, b, c = world.launch("a b c", *peers_only(key))
    c.kill()
    acme = create_tenant(a, key)
    poll(lambda: a.request("DELETE", "/api/cluster/members/c", headers={"Authorization": acme["Authorization"]}).ok, 30, "it is removed")
    c.start()
    poll(lambda: c.status() == "removed", 20, "it knows of its removal")
    world.elapse(0, 0)
    assert c.post("/api/events", bus("jobs"), headers=acme).status_code == 503


def test_a_node_that_starts_removed_still_sends_its_writes_in_a_tenant(world, key, tmp_path):
    a, b, c = world.launch("a b c", *peers_only(key))
    acme = create_tenant(a, key)
    poll(lambda: tenant_roles(a, acme) == ["voter"] * 3, 30, "all serve the tenant")
    world.cut([a, b], [c])
    assert respond(c, "PUT", "/api/context/global/note", {"value": 1}, acme).ok
    c.kill()
    assert a.request("DELETE", "/api/cluster/members/c", headers={"Authorization": acme["Authorization"]}).ok
    world.heal()
    # Without the tenant's directory, the node learns of its removal before it can send the write.
    shutil.move(c.data / "tenants", tmp_path / "aside")
    (c.data / "tenants").touch()
    c.start()
    poll(lambda: c.status() == "removed", 20, "it knows of its removal")
    c.end()
    (c.data / "tenants").unlink()
    shutil.move(tmp_path / "aside", c.data / "tenants")
    c.start()
    poll(lambda: a.get("/api/context/global/note", headers=acme).ok, 20, "the write is merged")


def test_a_voter_that_has_missed_a_tenants_creation_votes_there(world, key):
    a, b, c = world.launch("a b c", *peers_only(key))
    poll(lambda: set(roles(c).values()) == {"voter"}, 20, "all vote")
    c.end()
    acme = create_tenant(a, key)
    poll(lambda: tenant_roles(a, acme) == ["voter"] * 2, 30, "two serve the tenant")
    for task in "held", "open":
        assert respond(a, "POST", "/api/tasks?ack=2", {"id": task, "created_by": "eve", "description": "d", "strict": True}, acme).ok
    assert respond(a, "POST", "/api/tasks/held/claim", {"agent_id": "bob", "lease_ms": 600_000}, acme).ok
    assert respond(b, "PUT", "/api/agents/cat", {}, acme).ok
    a.kill()
    c.start()
    poll(lambda: c.post("/api/tasks/open/claim", {"agent_id": "cat"}, headers=acme).ok, 30, "two of three are a majority")
    assert respond(c, "POST", "/api/tasks/held/claim", {"agent_id": "cat"}, acme).status_code == 409


def test_a_removal_reaches_a_tenant_that_only_the_removed_node_knew(world, key):
    a, b, c = world.launch("a b c", *peers_only(key))
    poll(lambda: set(roles(b).values()) == {"voter"}, 20, "all vote")
    world.cut([a], [b, c])
    acme = create_tenant(a, key)
    assert b.request("DELETE", "/api/cluster/members/a", headers={"Authorization": acme["Authorization"]}).ok
    world.heal()
    poll(lambda: b.get("/api/agents/bob", headers=acme).ok and tenant_roles(b, acme) == ["voter"] * 3, 30, "the tenant has arrived")
    a.kill()
    poll(lambda: tenant_roles(b, acme).count("voter") == 2, 20, "the removed node has no vote")


def test_a_tenant_that_is_newer_than_the_founders_backup_is_restored_from_another(world, key, tmp_path):
    a, b = nodes = world.launch("a b", *peers_only(key))
    hypha("data", "backup", a.data, tmp_path / "a")
    acme = create_tenant(b, key)
    hypha("data", "backup", b.data, tmp_path / "b")
    for node, flags in (a, ["--new-cluster"]), (b, []):
        node.kill()
        node.wipe()
        hypha("data", "restore", *flags, tmp_path / node.name, node.data)
    for node in nodes:
        node.start()
    settle(nodes, 30)
    for node in nodes:
        poll(lambda: node.get("/api/agents/bob", headers=acme).ok, 20, f"{node.name} has the tenant's data")


def test_nodes_with_one_name_do_not_replace_each_other(world):
    nodes = [world.machine(name, durable=False) for name in "abc"]
    for node in nodes:
        node.command[node.command.index("--name") + 1] = "host"
        node.start()
    a, b, c = nodes
    poll(lambda: all([m["roster"] for m in call(node, "GET", "/api/cluster")["members"]] == ["voter"] * 3 for node in nodes),
         20, "all three vote")
    call(a, "PUT", "/api/agents/bob", {})
    call(a, "POST", "/api/tasks?ack=mem:3", {"id": "t", "created_by": "eve", "description": "d", "strict": True})
    world.separate([a, b], [c])
    poll(lambda: sum(m["state"] in ("alive", "suspect") for m in call(c, "GET", "/api/cluster")["members"]) == 1, 30,
         "the cut is noticed")
    assert c.post("/api/tasks/t/claim", {"agent_id": "bob"}).status_code == 503


def test_a_restored_node_that_has_not_met_its_cluster_spends_nothing(world, tmp_path):
    a, = world.launch("a")
    for agent in "ada", "bob":
        call(a, "PUT", f"/api/agents/{agent}", {})
    call(a, "POST", "/api/accounts/ada/grants", {"amount": 100})
    hypha("data", "backup", str(a.data), str(tmp_path / "backup"))
    b = world.machine("b").start()
    settle([a, b])
    call(a, "POST", "/api/accounts/ada/transfers?ack=2", {"to": "bob", "amount": 100})
    a.kill()
    shutil.rmtree(a.data)
    hypha("data", "restore", str(tmp_path / "backup"), str(a.data))
    world.cut([a], [b])
    a.command += ["--join", b.gossip_address]
    a.start()
    poll(a.status, 20, "it responds")
    world.elapse(HOUR)
    assert a.status() == "joining"
    assert a.post("/api/accounts/ada/transfers", {"to": "bob", "amount": 100}).status_code == 503

    world.heal()
    settle([a, b])
    assert respond(a, "POST", "/api/accounts/ada/transfers", {"to": "bob", "amount": 100}).status_code == 409

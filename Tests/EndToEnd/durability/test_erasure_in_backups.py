"""A backup leaves out the events and values that were erased before it, and is otherwise as good as the original."""

import shutil
import time

import pytest

from support.access import Guarded
from support.cluster import poll
from support.commands import hypha, succeeded
from support.dead_letters import bus_letter, secret
from support.durable import data_command, files, flip
from support.events import bus, event, message
from support.history import SMALL_LOG, create_group, expect_stored, flood, segments_with
from support.tenants import in_acme
from support.world import call, settle


def holding(directory, text: str) -> set[str]:
    """The kinds of file that contain a text: `log`, `state` and `segment`."""
    return {path.name.split("-")[0] for path in directory.rglob("*") if path.is_file() and text.encode() in path.read_bytes()}


def back_up(node, target, without: str):
    assert holding(node.data, without)
    succeeded(data_command("backup", node.data, target))
    assert not holding(target, without)
    succeeded(data_command("check", target))
    assert without not in succeeded(data_command("export", node.data, "--topic", ">", "--topic", "hypha.>"))
    return target


def restore(node, backup):
    node.kill()
    shutil.rmtree(node.data)
    succeeded(data_command("restore", backup, node.data))
    node.start()


def test_a_backup_without_erased_events_rejoins_and_serves_a_peer_that_is_behind(make_cluster, tmp_path):
    a, b, c = cluster = make_cluster(3, durable=True).start()
    c.kill()
    text = secret()
    reward = event("reward", payload={"pattern": "p", "value": 0.3, "α": 0.7, "note": text}, trace_id=text, agent_id=text)
    batch = call(a, "POST", "/api/events", [bus("people"), bus("people", data=text), reward, bus("people")])
    sent = call(a, "POST", "/api/bus/messages", message("ada", "bob", text))
    letter = bus_letter(a, "jobs", text)
    for id in batch[1]["id"], batch[2]["id"], sent["id"], letter["correlation_id"]:
        call(a, "DELETE", f"/api/events/{id}")
    bus_letter(a, "staging", text)
    call(a, "POST", "/api/purges", {"topic": "staging"})
    call(a, "POST", "/api/events?ack=2", bus("people", id=batch[1]["id"]))

    restore(a, back_up(a, tmp_path / "backup", without=text))
    poll(lambda: a.status() == "ok", 30, "the restored node has joined")
    b.kill()
    kept = [batch[at]["id"] for at in (0, 3, 1)]
    c.start()
    expect_stored(c, "people", kept)
    assert not holding(c.data, text)
    b.start()
    settle(cluster.nodes)
    assert cluster.same_signals(int(time.time() * 1_000))[0]["strength"] > 0
    for node in cluster:
        expect_stored(node, "people", kept)
        assert call(node, "GET", f"/api/rankings/{reward['scope']}")[0]["successes"] == 1
        assert node.events() == [] and node.get(f"/api/events/{letter['id']}").status_code == 404
        for counter in "log_forks", "state_mismatches", "events_malformed":
            assert node.metric(f"hypha_{counter}_total") == 0


@pytest.mark.parametrize("deletion", ["erasure", "purge"])
def test_a_backup_has_no_erased_event_in_snapshots_or_the_archive(make_cluster, tmp_path, deletion):
    node, text = make_cluster(1, durable=True, extra=SMALL_LOG).start()[0], secret()
    create_group(node, "slow", "jobs.>")
    letter, kept = bus_letter(node, "jobs.private", text), bus_letter(node, "jobs.public", "kept")
    poll(lambda: flood(node) and holding(node.data, text) >= {"state", "segment"}, 60, "the event is pinned and archived")
    node.end()
    shutil.copytree(node.data / "history", tmp_path / "history")
    settle([node.start()])
    if deletion == "erasure":
        call(node, "DELETE", f"/api/events/{letter['correlation_id']}")
    else:
        call(node, "POST", "/api/purges", {"topic": "jobs.private"})
    poll(lambda: not segments_with(node.data, text), 30, "the node has rewritten its archive")
    # As if the node had died before that.
    node.kill()
    shutil.rmtree(node.data / "history")
    (tmp_path / "history").rename(node.data / "history")

    restore(node, back_up(node, tmp_path / "backup", without=text))
    settle([node])
    expect_stored(node, "jobs.public", [kept["correlation_id"]])
    expect_stored(node, kept["topic"], [kept["id"]])


def test_a_backup_has_no_erased_event_of_a_tenant_or_in_an_encrypted_record(tmp_path):
    cluster = Guarded(tmp_path, durable=True).start()
    try:
        node, text = cluster[0], secret()
        cluster.operate("tenant", "create", "acme")
        id = poll(lambda: node.post("/api/events", bus("people", data=text), headers=in_acme(node)).json().get("id"), 20, "the tenant serves")
        assert node.request("DELETE", f"/api/events/{id}", headers=in_acme(node)).ok
        large, kept = (call(node, "POST", "/api/bus/messages", message("ada", "bob", content))["id"] for content in ("x" * 200_000, "hi"))
        call(node, "DELETE", f"/api/events/{large}")
        backup = back_up(node, tmp_path / "backup", without=text)
    finally:
        cluster.stop()
    assert sum(path.stat().st_size for path in files(backup)) < 200_000
    assert kept in succeeded(hypha("data", "export", str(backup), "--topic", "hypha.>", "--key-file", cluster.key))
    succeeded(data_command("backup", backup, tmp_path / "second"))
    (node.data / "keys").unlink()
    assert "HYPHA_KEY" in data_command("backup", node.data, tmp_path / "third").stderr and not (tmp_path / "third").exists()


def test_leaving_out_erased_events_does_not_hide_damage(make_cluster, tmp_path):
    node = make_cluster(1, durable=True).start()[0]
    call(node, "DELETE", f"/api/events/{node.emit(bus('people'))['id']}")
    for name in "damaged", "later":
        node.emit(bus(name))
    node.end()
    log = files(node.data, "log-")[-1]
    flip(log, log.read_bytes().index(b"damaged"), 0)
    assert "is damaged" in data_command("backup", node.data, tmp_path / "backup").stderr and not (tmp_path / "backup").exists()


def remember(node, user: str, text: str):
    """Stores a text in a context key, as the topic of a chat, and in every kind of Soorma's memory."""
    call(node, "PUT", f"/api/context/people/{user}", {"value": text})
    call(node, "PUT", f"/api/agents/{user}", {})
    call(node, "POST", "/api/chats", {"id": user, "created_by": user, "topic": text})
    plan = {"planId": user, "goalEvent": "goal", "goalData": {"a": text}}
    for path, body in {
        "semantic": {"content": text}, "episodic": {"agentId": "a", "role": "user", "content": text},
        "procedural": {"agentId": "a", "procedureType": "system_prompt", "triggerCondition": text, "content": text, "userId": user},
        "sessions": {"sessionId": user, "name": text}, "plans": plan, "plan-context": plan | {"state": {"a": text}},
        "task-context": {"taskId": user, "eventType": "task", "data": {"a": text}}, f"working/{user}/key": {"value": text},
    }.items():
        reply = node.request("PUT" if "/" in path else "POST", f"/v1/memory/{path}", json=body, headers={"X-Tenant-ID": "t", "X-User-ID": user})
        assert reply.ok, reply.text


def forget(node, user: str):
    call(node, "DELETE", f"/v1/memory/admin/user/t/t/{user}")
    call(node, "DELETE", f"/api/chats/{user}")
    poll(lambda: not any(it["data"]["chat_id"] == user and it["data"].get("topic") for it in call(node, "GET", "/api/events/topic/ChatEvents")),
         20, "the topic is erased")
    call(node, "DELETE", f"/api/context/people/{user}")
    poll(lambda: not any(change["new_value"] for change in call(node, "GET", f"/api/context/people/history?key={user}")), 20, "the values are erased")


def assert_remembers(node, user: str, text: str):
    for path in (f"/api/context/people/{user}", f"/api/chats/{user}", f"/v1/memory/working/{user}/key",
                 "/v1/memory/episodic/recent?agent_id=a", "/v1/memory/plans"):
        assert text in node.get(path, headers={"X-Tenant-ID": "t", "X-User-ID": user}).text, path


def test_a_backup_without_deleted_values_rejoins_and_serves_a_peer_that_is_behind(make_cluster, tmp_path):
    a, b, c = cluster = make_cluster(3, durable=True).start()
    c.kill()
    first, second = secret(), secret()
    remember(a, "ada", first)
    forget(a, "ada")
    remember(a, "ada", second)
    # This replaces one field of the plan, so the write that created it is redacted in part now, and again below.
    assert a.request("PUT", "/v1/memory/plans/ada", json={"status": "completed"}, headers={"X-Tenant-ID": "t", "X-User-ID": "ada"}).ok
    call(a, "POST", "/api/events?ack=2", bus("people"))

    restore(a, back_up(a, tmp_path / "backup", without=first))
    poll(lambda: a.status() == "ok", 30, "the restored node has joined")
    b.kill()
    c.start()
    poll(lambda: c.get("/api/context/people/ada").ok and holding(c.data, second), 30, "the peer has caught up")
    assert not holding(c.data, first)
    b.start()
    settle(cluster.nodes)
    for node in cluster:
        assert_remembers(node, "ada", second)
        assert node.metric("hypha_log_forks_total") == node.metric("hypha_state_mismatches_total") == 0
    forget(a, "ada")
    back_up(a, tmp_path / "second", without=second)


def test_a_backup_has_no_deleted_value_in_snapshots(make_cluster, tmp_path):
    node, text = make_cluster(1, durable=True, extra=SMALL_LOG).start()[0], secret()
    remember(node, "bob", "kept")
    remember(node, "ada", text)
    poll(lambda: flood(node) and "state" in holding(node.data, text), 60, "a snapshot has the values")
    forget(node, "ada")
    restore(node, back_up(node, tmp_path / "backup", without=text))
    settle([node])
    assert_remembers(node, "bob", "kept")

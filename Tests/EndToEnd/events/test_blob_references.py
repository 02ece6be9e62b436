"""Which stored data keeps a blob alive, and how services treat a reference (docs/reference/retention.md, "Blobs")."""

import json
import uuid

import pytest

from support.events import bus, message
from support.history import SMALL_LOG, create_group, eventually, flood, set_policy, stored
from support.nats_wire import Wire, with_nats
from support.world import call, exists, settle

SHORT_GRACE = ("--blob-grace", "2s")


def upload(node) -> dict:
    reply = node.request("POST", "/api/blobs", data=json.dumps(str(uuid.uuid4())), headers={"Content-Type": "application/json"})
    assert reply.status_code == 201, reply.text
    return reply.json()


def has(node, reference: dict) -> bool:
    return exists(node, f"/api/blobs/{reference['$blob']}")


def expect_files(nodes, count: int):
    for node in nodes:
        eventually(lambda: node.metric("hypha_blobs"), count, f"{node.name} has {count} blobs")


def wait_for_collection(node):
    """Waits until the node has deleted a new upload, and therefore all older blobs without references."""
    unused = upload(node)
    eventually(lambda: has(node, unused), False, "an unused upload is deleted")


def test_events_of_all_kinds_keep_their_blobs_in_the_archive_until_they_are_erased(make_cluster):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG + SHORT_GRACE).start()
    node = cluster[0]
    call(node, "PUT", "/api/agents/ada", {})
    call(node, "POST", "/api/chats", {"id": "plans", "chat_type": "group", "created_by": "ada"})
    reward = {"type": "reward", "scope": "s", "trace_id": "t", "agent_id": "ada"}
    sent = [
        node.emit(bus("files", data=upload(node))),
        node.emit(reward | {"payload": {"value": 0.1, "file": upload(node)}}),
        call(node, "POST", "/api/chats/plans/messages", {"content": upload(node)}, "ada"),
        call(node, "POST", "/api/bus/messages", message("ada", "bob", upload(node))),
    ]
    flood(node)
    node.kill()
    node.start()
    cluster.wait_ready()
    wait_for_collection(node)
    expect_files(cluster, len(sent))
    assert has(node, sent[0]["data"])
    for event in sent:
        call(node, "DELETE", f"/api/events/{event['id']}")
    expect_files(cluster, 0)


def test_without_an_archive_only_a_pending_event_keeps_its_blob_beyond_the_log(make_cluster):
    node = make_cluster(1, extra=SMALL_LOG + SHORT_GRACE).start()[0]
    create_group(node, "readers", "pending")
    pending, evicted = (node.emit(bus(on, data=upload(node)))["data"] for on in ("pending", "other"))
    flood(node)
    wait_for_collection(node)
    assert has(node, pending) and not has(node, evicted)


@pytest.mark.soak
def test_copied_history_brings_its_blobs_and_a_policy_releases_them(make_cluster):
    cluster = make_cluster(3, durable=True, extra=SMALL_LOG + SHORT_GRACE).start()
    first, second, absent = cluster
    absent.kill()
    first.emit(bus("files", data=upload(first)))
    flood(first, second)
    absent.start()
    cluster.wait_ready()
    wait_for_collection(first)
    expect_files(cluster, 1)
    set_policy(first, "files", max_age_ms=1_000)
    expect_files(cluster, 0)


def test_a_purge_and_the_erasure_of_a_user_delete_unshared_blobs_at_once(make_cluster):
    """The default grace period is an hour."""
    cluster = make_cluster(2).start()
    node = cluster[0]
    purged, shared, remembered = (upload(node) for _ in range(3))
    node.emit(bus("files", data=[purged, shared]))
    call(node, "PUT", "/api/context/team/file", {"value": shared})
    user = {"X-Tenant-ID": "acme", "X-User-ID": "ada"}
    assert node.request("PUT", "/v1/memory/working/plan/key", json={"value": [remembered, shared]}, headers=user).ok
    expect_files(cluster, 3)
    settle(list(cluster))
    call(cluster[1], "POST", "/api/purges", {"topic": "files"})
    call(cluster[1], "DELETE", "/v1/memory/admin/user/acme/service/ada")
    expect_files(cluster, 1)
    assert all(has(each, shared) for each in cluster)


def test_notifications_keep_no_blob_of_deleted_state(make_cluster):
    node = make_cluster(1, extra=SHORT_GRACE).start()[0]
    call(node, "PUT", "/api/context/team/file", {"value": {"report": upload(node)}})
    call(node, "PUT", "/api/agents/ada", {"metadata": {"picture": upload(node)}})
    assert [change["omitted"] for change in call(node, "GET", "/api/context/team/history")] == [["new_value"]]
    call(node, "DELETE", "/api/context/team")
    call(node, "DELETE", "/api/agents/ada")
    expect_files([node], 0)


def references(node, blobs: list[dict]) -> list[int]:
    counts = {blob["digest"]: blob["reference_count"] for blob in call(node, "GET", "/api/blobs")}
    return [counts.get(blob["$blob"], 0) for blob in blobs]


def finish_with_files(node) -> list[dict]:
    """Completes the next task, with a file in its output and another in an answer."""
    [task] = call(node, "POST", "/api/tasks/claim", {"wait_ms": 5_000}, "ada")
    path, claim, files = f"/api/tasks/{task['id']}", {"token": task["token"]}, [upload(node), upload(node)]
    call(node, "POST", f"{path}/output", claim | {"data": files[0]}, "ada")
    call(node, "POST", f"{path}/input", {"data": files[1]})
    call(node, "POST", f"{path}/complete", claim | {"result": 1}, "ada")
    return files


@pytest.mark.parametrize("place", ["memory", pytest.param("archive", marks=pytest.mark.soak)])
def test_deleting_work_releases_the_files_in_its_events(make_cluster, place):
    first, second = nodes = make_cluster(2, durable=True, extra=SMALL_LOG).start()
    call(first, "PUT", "/api/agents/ada", {})
    files = []
    for task in "kept", "deleted":
        call(first, "POST", "/api/tasks", {"id": task, "description": "draw", "assigned_to": "ada"}, "ada")
        files += finish_with_files(first)
    call(first, "POST", "/api/executions?wait_ms=0", {"id": "run", "steps": [{"id": "draw", "agent_id": "ada"}]})
    files += finish_with_files(first)
    call(first, "GET", "/api/executions/run?wait_ms=5000")
    if place == "archive":
        flood(first, second)
    settle(list(nodes))
    call(second, "DELETE", "/api/tasks?id=deleted")
    call(second, "POST", "/api/tasks", {"id": "deleted", "description": "draw again", "assigned_to": "ada"}, "ada")
    call(second, "DELETE", "/api/executions/run")
    files += finish_with_files(second)
    for node in nodes:
        eventually(lambda: references(node, files), [1, 1, 0, 0, 0, 0, 1, 1], "only existing work has files")


def test_a_nats_message_needs_its_blob(make_cluster):
    node = with_nats(make_cluster(1)).start()[0]
    wire = Wire(node.nats)
    for reference, is_refused in (upload(node), False), ({"$blob": "sha256:" + "0" * 64}, True):
        assert (b"-ERR" in wire.exchange(Wire.publication("files", json.dumps(reference).encode()))) == is_refused
    assert b"-ERR" in wire.exchange(Wire.publication("files", json.dumps(upload(node)).replace("$", r"\u0024").encode()))
    assert len(stored(node, "files")) == 1


def test_a_write_that_would_take_a_reference_apart_is_refused(one):
    moved, key = upload(one) | {"encoding": "json"}, f"/api/context/{uuid.uuid4().hex}/key"
    call(one, "PUT", key, {"value": moved})
    for method, path, body in [("PATCH", key, {"value": {"field": 1}}), ("PATCH", key, {"value": moved}),
                               ("POST", "/api/graph/nodes", {"type": "t", "data": moved}),
                               ("PUT", f"/api/agents/{uuid.uuid4().hex}", {"metadata": moved})]:
        reply = one.request(method, path, json=body)
        assert reply.status_code == 400 and "blob" in reply.json()["message"], reply.text
    assert call(one, "GET", key)["value"] == moved


def test_a_workflow_passes_a_reference_on_and_cannot_iterate_over_it(make_cluster):
    one = make_cluster(1).start()[0]
    moved, agent = upload(one) | {"encoding": "json"}, uuid.uuid4().hex
    call(one, "PUT", f"/api/agents/{agent}", {})
    steps = [{"id": "read", "agent_id": agent, "input": "{{input}}"}, {"id": "each", "agent_id": agent, "for_each": "{{read.output}}"}]
    call(one, "POST", "/api/executions?wait_ms=0", {"id": agent, "steps": steps, "input": moved})
    task = call(one, "POST", "/api/tasks/claim", {"wait_ms": 5_000}, agent)[0]
    assert task["input"] == moved
    call(one, "POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": moved}, agent)
    execution = call(one, "GET", f"/api/executions/{agent}?wait_ms=5000")
    assert execution["status"] == "failed" and "for_each refers to a blob" in json.dumps(execution)

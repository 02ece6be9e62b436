"""Blobs at several nodes: acknowledgement levels, partitions, damage during a download, and deletion."""

import hashlib
import os
import re
from pathlib import Path

import pytest

from support.blob_requests import MIB, blob_files, digest_of, path_of, send, upload
from support.cluster import poll
from support.durable import flip
from support.rawsocket import Wire, request
from support.world import call, respond, settle


@pytest.mark.parametrize("acknowledged", ["upload", "reference"])
def test_an_acknowledged_blob_survives_the_loss_of_its_node(make_cluster, acknowledged):
    first, *others = make_cluster(3, durable=True).start()
    data = os.urandom(24 * MIB)
    reference = upload(first, data, ack=2 if acknowledged == "upload" else "local")
    if acknowledged == "reference":
        call(first, "PUT", "/api/context/files/a?ack=2", {"value": reference})
    first.kill()
    first.wipe()
    for node in others:
        assert digest_of(respond(node, "GET", path_of(data)).content) == reference["$blob"]


def test_a_blob_on_the_other_side_of_a_partition_is_unavailable_and_not_unknown(world):
    a, b = world.launch("a b", "--ack-timeout", "300ms")
    world.cut([a], [b])
    data = os.urandom(1_000)
    reference = upload(a, data)
    assert send(a, data, ack=2).status_code in (503, 504)
    assert b.get(path_of(data)).status_code == 503
    assert b.request("PUT", "/api/context/files/a", json={"value": reference}).status_code == 503
    world.heal()
    assert respond(b, "GET", path_of(data)).content == data


def test_a_download_repairs_damage_or_ends_before_it(make_cluster):
    node, peer = make_cluster(2, durable=True).start()
    data = os.urandom(2 * MIB)
    upload(node, data, ack=2)
    [file] = blob_files(node)
    for offset in 1_000, MIB:
        flip(file, offset, 0)
        assert digest_of(node.get(path_of(data)).content) == digest_of(data)
    peer.kill()
    flip(file, MIB, 0)
    with Wire(node.host, node.http, seconds=60) as wire:
        status = wire.send(request("GET", path_of(data), headers=("Connection: close",))).response(head=True).status
        wire.ends()
        # The periodic check of the files may have found the damage first.
        assert status == 503 or len(wire.buffer) <= MIB and data.startswith(wire.buffer)
    assert node.get(path_of(data)).status_code == 503
    upload(node, data)
    assert digest_of(node.get(path_of(data)).content) == digest_of(data)


def test_a_deletion_reaches_all_nodes_and_the_blob_can_be_uploaded_again(make_cluster):
    nodes, data = make_cluster(3, durable=True).start(), os.urandom(1_000)
    for node in nodes:
        upload(node, data, ack=3)
        assert all(blob_files(other) for other in nodes)
        call(nodes[0], "DELETE", path_of(data))
        poll(lambda: not any(blob_files(other) for other in nodes), 10, "all nodes have deleted their files")
        assert [other.get(path_of(data)).status_code for other in nodes] == [404] * 3


def test_the_files_that_wait_for_an_absent_member_are_limited(world):
    a, b = world.launch("a b", "--blob-bytes", "4MiB")
    world.cut([a], [b])
    *versions, refused = (os.urandom(MIB) for _ in range(7))
    for data in versions:
        call(a, "PUT", "/api/context/files/a", {"value": upload(a, data)})
    reply = send(a, refused)
    assert reply.status_code == 507 and "hypha member remove" in reply.text, reply.text
    call(a, "DELETE", path_of(versions[0]))
    poll(lambda: send(a, refused).status_code == 201, 10, "there is space")


@pytest.mark.soak
def test_a_move_that_races_with_a_deletion_keeps_no_blob(world):
    a, b, c = nodes = world.launch("a b c", "--documents-bytes", "4MiB")
    call(a, "PUT", "/api/agents/ada", {})

    def finish(task: str, result):
        call(a, "POST", "/api/tasks", {"id": task, "description": "draw", "assigned_to": "ada"}, "ada")
        token = call(a, "POST", f"/api/tasks/{task}/claim", {}, "ada")["token"]
        call(a, "POST", f"/api/tasks/{task}/complete", {"token": token, "result": result}, "ada")

    finish("deleted", upload(a, b"picture"))
    settle(nodes)
    world.cut([a, b], [c])
    call(c, "DELETE", "/api/tasks?id=deleted")
    # This much finished work makes the majority move it.
    finish("large", "x" * 300_000)
    poll(lambda: b.metric("hypha_blobs") == 3, 10, "both tasks move")
    world.heal()
    settle(nodes)
    world.elapse(*[61] * 4)
    for node in nodes:
        assert [blob["size"] > 300_000 for blob in call(node, "GET", "/api/blobs") if blob["reference_count"]] == [True]


@pytest.mark.soak
def test_a_blob_lives_for_its_grace_period_or_with_its_references(world):
    a, b = nodes = world.launch("a b")
    _, renewed, used = contents = [b"unused", b"renewed", b"used"]

    def await_blobs(*expected: bytes):
        def are_left():
            world.elapse(120)
            return all({blob["digest"] for blob in call(node, "GET", "/api/blobs")} == set(map(digest_of, expected)) for node in nodes)

        world.elapse(600)
        poll(are_left, 60, f"only {expected} are left")

    for data in contents:
        upload(a, data, ack=2)
    call(b, "PUT", "/api/context/files/a", {"value": {"$blob": digest_of(used)}})
    world.elapse(3_400)
    settle(nodes)
    assert len(blob_files(b)) == 3
    upload(b, renewed, ack=2)
    world.elapse(300)
    await_blobs(renewed, used)
    call(a, "DELETE", "/api/context/files/a")
    world.elapse(3_600)
    await_blobs()
    assert not blob_files(a) + blob_files(b)


def memory(node, field: str) -> int:
    return int(re.search(rf"{field}:\s+(\d+) kB", Path(f"/proc/{node.pid}/status").read_text())[1]) << 10


@pytest.mark.soak
def test_a_gibibyte_survives_its_node_without_memory_or_suspicion(make_cluster):
    first, second, third = nodes = make_cluster(3, durable=True, profile="lan", extra=("--blob-bytes", "2GiB")).start()
    before, block = {node: memory(node, "VmRSS") for node in nodes}, os.urandom(MIB - 4)
    sent, received = hashlib.sha256(), hashlib.sha256()

    def chunks():
        for number in range(1_024):
            sent.update(chunk := number.to_bytes(4) + block)
            yield chunk

    reference = upload(first, chunks(), ack=2)
    assert [node.metric("hypha_suspicions_total") for node in nodes] == [0, 0, 0]
    peaks = {first: memory(first, "VmHWM")}
    first.kill()
    first.wipe()
    with poll(lambda: third.get(f"/api/blobs/{reference['$blob']}", stream=True, timeout=120), 240, "the third node has the blob") as reply:
        for chunk in reply.iter_content(MIB):
            received.update(chunk)
    assert reference["$blob"] == f"sha256:{sent.hexdigest()}" == f"sha256:{received.hexdigest()}"
    peaks |= {node: memory(node, "VmHWM") for node in (second, third)}
    growth = {node.name: peaks[node] - before[node] for node in nodes}
    print(f"growth of the resident memory: {growth}")
    assert max(growth.values()) < 100_000_000
    # Only the killed node has been suspected.
    suspicions = [line for node in (second, third) for line in node.log(1_000).splitlines() if "suspected" in line]
    assert all(f" {first.name} (" in line for line in suspicions), suspicions

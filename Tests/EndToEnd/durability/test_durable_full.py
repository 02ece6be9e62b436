"""A node with a full disk reports that it is read-only, loses no acknowledged write, and recovers once space is free.
"""

import os
import shutil
import subprocess

import pytest

from programs.listeners import Listeners
from support import oracle
from support.blob_requests import MIB, blob_files, send, upload
from support.cluster import poll
from support.disks import fill
from support.durable import Writers, check_kept, check_numbers, shown
from support.readers import EventStream

DISK = "24m"
BALLAST = 8 << 20


@pytest.fixture
def small_disk(make_disk):
    """A small file system with a ballast file that a test can delete to free space."""
    there = make_disk(DISK)
    (there / "ballast").write_bytes(bytes(BALLAST))
    return there


@pytest.fixture
def make_cluster_there(small_disk, make_cluster):
    """Starts clusters whose first peer keeps its log on the small disk. They end before it is unmounted.

    A queue group without consumers keeps all events pending, because they would otherwise give way.
    """
    def start(size: int):
        cluster = make_cluster(
            size, data=lambda index: small_disk / "data" if index == 0 else small_disk.parent / f"n{index + 1}.data").start()
        EventStream(cluster[0], {"group": "idle", "scope": ">"}).close()
        return cluster

    return start


def health(node) -> str:
    return node.get("/health", timeout=10).text


def taken_by(node, writers) -> int:
    return sum(ack.peer == node.name for ack in writers.so_far().values())


def is_full(node, writers) -> bool:
    return writers.refused[node.name, 507] > 0


def test_a_full_disk_makes_the_node_read_only_until_space_is_free(make_cluster_there, small_disk):
    """On a full disk, writes get 507 and /health reports read-only, while reads and /ws keep working.

    Writes resume without a restart once the ballast is deleted. Every acknowledged event was delivered once over /ws
    and survives a kill. An event that was rejected and then retried is stored once.
    """
    node = make_cluster_there(1)[0]
    with Listeners([node], per_node=2) as listeners:
        with Writers([node], agents=4, seed="full", pause_s=0, padding=16_000) as writers:
            poll(lambda: is_full(node, writers), 60, "a write is refused as the disk is full")
            assert "full" in writers.messages[507]
            assert "read-only" in poll(lambda: health(node), 10, "the node responds to /health")
            assert shutil.disk_usage(small_disk).free < BALLAST
            # All kinds of reads still work.
            acknowledged = writers.so_far()
            stored = {event["id"]: event for event in node.events()}
            check_kept(acknowledged, stored)
            assert node.get("/api/signals").json() and node.get(f"/api/events/{min(stored)}").status_code == 200
            assert node.request("POST", "/api/graph/nodes", json={"type": "idea", "data": {}}).status_code == 507
            listeners.wait_for(set(acknowledged), [node], seconds=20)

            # Slow the writers down, so that they do not refill the disk before the test sees the recovery.
            writers.pause_s = 0.05
            (small_disk / "ballast").unlink()
            poll(lambda: len(writers.so_far()) > len(acknowledged) + 20, 60, "writes come back by themselves")
            poll(lambda: "read-only" not in health(node), 20, "/health no longer reports read-only")
            node.wait_for_output("has free space again")
        assert not writers.failures, writers.failures[:3]
        last = node.emit({"type": "ready", "scope": "s", "trace_id": "t", "agent_id": "last", "payload": {}})
        for received in listeners.wait_for({*writers.acknowledged, last["id"]}, [node], seconds=20):
            assert received.closed is None
            received.check_once_and_rising()
    check_all(node, writers, last)
    before = shown(node)
    node.kill()
    node.start()
    poll(node.alive, 30, "the peer is back")
    assert shown(node, before.at) == before
    check_all(node, writers, last)


def check_all(node, writers, last):
    """Checks that the node stores the acknowledged events, and that its signals match the oracle."""
    stored = {event["id"]: event for event in node.events()}
    unanswered = stored.keys() - writers.acknowledged.keys() - {last["id"]}
    # Each writer may have had one request in flight when it stopped.
    assert len(unanswered) <= len(writers.agents), f"{len(unanswered)} stored events were never acknowledged"
    check_kept(writers.acknowledged, stored)
    check_numbers(writers.acknowledged, stored)
    at = oracle.stamp_ms(last)
    oracle.check(node.get(f"/api/signals?at={at}").json(), stored.values(), at)


def test_a_peer_killed_on_a_full_disk_comes_back_with_everything(make_cluster_there, small_disk):
    """A node that is killed and restarted on a full disk loses no acknowledged write, and accepts writes once space is
    free.
    """
    node = make_cluster_there(1)[0]
    with Writers([node], agents=4, seed="killed", pause_s=0, padding=16_000) as writers:
        poll(lambda: is_full(node, writers), 60, "a write is refused as the disk is full")
        writers.stopping.set()
    # Use up the remaining space, so that the next start has no free block.
    filler = fill(small_disk)
    node.kill()
    node.start()
    node.wait_for_output("entries in")
    assert node.running, node.output()
    filler.unlink()
    (small_disk / "ballast").unlink()
    poll(lambda: node.alive() and "read-only" not in health(node), 30, "the peer is back and takes writes")
    last = node.emit({"type": "ready", "scope": "s", "trace_id": "t", "agent_id": "last", "payload": {}})
    check_all(node, writers, last)


def test_one_of_three_disks_is_full(make_cluster_there, small_disk):
    """Writers fail over to the two nodes with free space.

    The full node stays a member, refuses reads, and catches up once its disk is enlarged. All nodes then agree with each other
    and with the oracle.
    """
    cluster = make_cluster_there(3)
    full = cluster[0]
    with Writers(cluster, agents=4, seed="three", pause_s=0, padding=16_000) as writers:
        poll(lambda: is_full(full, writers), 60, "the first peer's disk is full")
        # From here on slowly, so that all of it fits on the larger disk.
        writers.pause_s = 0.05
        before, taken = len(writers.so_far()), taken_by(full, writers)
        poll(lambda: len(writers.so_far()) > before + 60, 60, "the other nodes accept the writes")
        assert "read-only" in health(full)
        for path in "/health", "/api/events", "/api/signals":
            poll(lambda: full.get(path).status_code == 503, 10, f"it refuses {path}")
        for node in cluster:
            assert node.reachable() == 3, f"{node.name} reaches {node.reachable()}"
        subprocess.run(["mount", "-o", "remount,size=256m", small_disk], check=True)
        poll(lambda: taken_by(full, writers) > taken + 5, 60, "it takes writes again")
    assert not writers.failures, writers.failures[:3]
    stored = poll(cluster.same_events, 60, "it has caught up", every=0.5)
    assert stored.keys() == writers.acknowledged.keys()
    check_kept(writers.acknowledged, stored)
    check_numbers(writers.acknowledged, stored)
    at = max(map(oracle.stamp_ms, stored.values()))
    oracle.check(cluster.same_signals(at), stored.values(), at)
    full.kill()
    full.start()
    cluster.wait_ready(30)
    assert poll(cluster.same_events, 30, "and after a start it still has", every=0.5) == stored


def test_an_idle_node_warns_while_another_program_fills_its_disk(small_disk, make_cluster_there):
    node = make_cluster_there(1)[0]
    assert node.get("/health").json()["warnings"] == []
    space = os.statvfs(small_disk)
    (small_disk / "other").write_bytes(bytes((space.f_bavail - space.f_blocks * 9 // 100) * space.f_frsize))
    node.wait_for_output("disk_low: ")
    assert node.alive()
    (small_disk / "other").unlink()
    node.wait_for_output("disk_low has ended")


def test_an_upload_that_does_not_fit_leaves_the_disk_usable(small_disk, make_cluster):
    (small_disk / "ballast").unlink()
    node = make_cluster(1, data=lambda _: small_disk / "data", extra=("--blob-bytes", "1GiB")).start()[0]
    for body in bytes(20 * MIB), iter([bytes(MIB)] * 20):
        assert send(node, body).json()["code"] == "disk_full"
        assert blob_files(node) == []
    poll(lambda: upload(node, b"small"), 20, "a small blob fits")


def test_blobs_leave_the_log_its_disk_space(small_disk, make_cluster):
    node = make_cluster(1, data=lambda index: small_disk / "data", extra=("--blob-bytes", "1GiB")).start()[0]

    def upload(number: int):
        return node.request("POST", "/api/blobs", data=bytes([number]) * (512 << 10))

    replies = [upload(number) for number in range(32)]
    assert {reply.status_code for reply in replies} == {201, 507} and replies[-1].json()["code"] == "disk_full"
    assert len(list((node.data / "blobs").iterdir())) == sum(reply.ok for reply in replies)
    assert shutil.disk_usage(small_disk).free > 4 * MIB and node.alive()
    for reply in replies[:2]:
        assert node.request("DELETE", f"/api/blobs/{reply.json()['$blob']}").status_code == 204
    poll(lambda: upload(32).status_code == 201, 10, "deleting blobs has made space")

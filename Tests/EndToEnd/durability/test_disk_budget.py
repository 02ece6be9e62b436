"""A node keeps its files within the free space: history gives way, then new content is refused, and deleting still works."""

import os
import shutil
import time

import hypha_cluster
import pytest

from support.blob_requests import MIB, send
from support.cluster import poll
from support.commands import hypha, succeeded
from support.disks import fill, warnings
from support.events import bus
from support.journal import Holder, attempt, step
from support.readers import EventStream
from support.world import call, compile_preload, settle
from support.ws import Client

#: A library for LD_PRELOAD. The first large write takes three seconds, so the input of peers piles up behind it.
STALLS_ONCE = """
#include <sys/syscall.h>
#include <unistd.h>
ssize_t pwrite(int fd, const void *bytes, size_t count, off_t offset) {
    static int has_stalled;
    if (count > 150000 && !has_stalled++) sleep(3);
    return syscall(SYS_pwrite64, fd, bytes, count, offset);
}
"""

#: A library for LD_PRELOAD. No write completes while the file FLAG exists.
HANGS = """
#include <sys/syscall.h>
#include <unistd.h>
ssize_t pwrite(int fd, const void *bytes, size_t count, off_t offset) {
    while (!access("FLAG", F_OK)) usleep(10000);
    return syscall(SYS_pwrite64, fd, bytes, count, offset);
}
"""


@pytest.fixture
def on_disks(make_disk, make_cluster):
    """Starts nodes that each have a file system to themselves, which is `node.data.parent`."""
    def start(count: int, size: str = "24m", *flags: str):
        disks = [make_disk(size) for _ in range(count)]
        cluster = make_cluster(count, data=lambda index: disks[index] / "data", extra=flags).start()
        settle(cluster.nodes)
        return cluster

    return start


def text(size: int) -> str:
    return os.urandom(size // 2).hex()


def publish(node, topic: str = "logs.app", size: int = 200_000):
    return node.post("/api/events", bus(topic, data=text(size)))


def publish_many(node, megabytes: int):
    """A node may refuse for a moment while it removes old files."""
    for _ in range(megabytes * 5):
        poll(lambda: publish(node).status_code == 201, 20, "the node accepts an event")


def until_full(write) -> list:
    """Repeats a write until it has been refused for two seconds. Returns the successful responses."""
    accepted = []
    for _ in range(1_000):
        try:
            accepted.append(poll(lambda: (reply := write()).ok and reply, 2, "a write"))
        except AssertionError:
            assert write().json()["code"] == "disk_full"
            return accepted
    raise AssertionError("the disk does not fill")


def is_writable(cluster) -> bool:
    return all(node.status() == "ok" and publish(node).status_code == 201 for node in cluster)


def size_of(folder) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def test_equal_disks_do_not_fill_with_events_that_nobody_waits_for(on_disks):
    cluster = on_disks(2)
    chat = call(cluster[0], "POST", "/api/bus/messages", {"sender": "ada", "receiver": "bob", "message_type": "request", "content": 1})
    publish_many(cluster[0], 60)
    poll(lambda: is_writable(cluster), 20, "both nodes accept events")
    for node in cluster:
        assert "--history-bytes" in poll(lambda: warnings(node).get("history_shortened"), 10, "the node warns")
        assert node.metric("hypha_archive_events") > 0
        assert [message["id"] for message in call(node, "GET", "/api/bus/history")] == [chat["id"]]


def test_history_gives_way_to_another_program_and_to_blobs(on_disks):
    node, = on_disks(1, "120m", "--log-bytes", "4MiB")
    publish_many(node, 56)
    poll(lambda: size_of(node.data / "history") > 40 * MIB, 20, "the archive has caught up")
    assert "history_shortened" not in warnings(node)
    with open(node.data.parent / "other", "ab") as other:
        for _ in range(10):
            poll(lambda: shutil.disk_usage(node.data).free > 20 * MIB, 20, "the node has made room")
            other.write(bytes(5 * MIB))
            other.flush()
    poll(lambda: "history_shortened" in warnings(node), 10, "the node warns")
    for number in range(12):
        poll(lambda: send(node, bytes([number]) * MIB).ok, 20, "a blob fits")
    poll(lambda: size_of(node.data / "history") < 20 * MIB, 20, "the archive has shrunk")
    assert is_writable([node])


def test_the_warning_outlasts_a_program_that_fills_the_disk_for_a_moment(on_disks):
    node, = on_disks(1, "48m")
    publish_many(node, 10)
    assert "history_shortened" not in warnings(node)
    filler = fill(node.data.parent)
    poll(lambda: node.metric("hypha_archive_dropped_total") > 0, 20, "the node drops events")
    filler.unlink()
    poll(lambda: is_writable([node]), 20, "the node has room again")
    poll(lambda: "history_shortened" in warnings(node), 10, "the node warns")


@pytest.mark.parametrize("cure", ["retention purge jobs", "group delete builders"])
def test_a_backlog_that_fills_all_disks_is_kept_and_can_be_purged_at_one_node(on_disks, cure):
    cluster = first, second = on_disks(2)
    EventStream(first, {"group": "builders", "topic": "jobs"}).close()
    poll(lambda: second.get("/api/groups/builders").ok, 10, "both nodes know the group")
    jobs = until_full(lambda: publish(first, "jobs"))
    assert first.status() == "read-only" and len(jobs) > 10
    for node in cluster:
        poll(lambda: all(node.get(f"/api/events/{job.json()['id']}").ok for job in jobs), 10, "no job was dropped")
    succeeded(hypha("retention", "set", "logs.>", "--max-age", "1h", "--node", first.url))
    succeeded(hypha(*cure.split(), "--node", first.url))
    poll(lambda: is_writable(cluster), 30, "both nodes accept events again")


@pytest.mark.parametrize("count", [1, 2])
def test_consumers_finish_a_backlog_that_has_filled_all_disks(on_disks, count):
    cluster = on_disks(count)
    EventStream(cluster[0], {"group": "builders", "topic": "jobs"}).close()
    jobs = {job.json()["id"] for job in until_full(lambda: publish(cluster[0], "jobs"))}
    with Client(cluster[0]) as consumer:
        consumer.send({"type": "subscribe", "group": "builders", "filter": {"topic": "jobs"}})
        while jobs:
            id = consumer.next("event")["data"]["id"]
            consumer.send({"type": "ack", "group": "builders", "id": id})
            jobs.discard(id)
        poll(lambda: is_writable(cluster), 30, "the finished jobs have left the disks")


@pytest.mark.parametrize("status", ["read-only", "files missing", "disk stuck"])
def test_readers_move_away_from_a_node_that_cannot_store_the_events_of_its_peers(make_disk, make_cluster, tmp_path, status):
    disks, flag = [make_disk(size) for size in ("24m", "200m", "200m")], tmp_path / "hang"
    cluster = broken, healthy, _ = make_cluster(3, data=lambda index: disks[index] / "data")
    broken.command[:0] = "env", f"LD_PRELOAD={compile_preload(tmp_path, 'hangs', HANGS.replace('FLAG', str(flag)))}"
    settle(cluster.start().nodes)
    damage, repair = {
        "read-only": (lambda: fill(disks[0]), (disks[0] / "filler").unlink),
        "files missing": (
            lambda: broken.data.exists() and broken.data.rename(disks[0] / "moved"), lambda: (disks[0] / "moved").rename(broken.data)
        ),
        "disk stuck": (flag.touch, flag.unlink),
    }[status]
    seen, consumed = [], set()
    with hypha_cluster.Client([node.url for node in cluster]) as client:
        client.subscribe("news", lambda event: seen.append(event.id))
        # Deliveries expire until the node notices, which takes ten seconds for a stuck disk.
        client.consume("editors", "news", lambda event: consumed.add(event.id), ack_deadline=2, max_attempts=30)
        ids = [publish(healthy, "news").json()["id"]]
        poll(lambda: seen and consumed, 10, "the first event arrives")
        for _ in range(100):
            damage()
            ids.append(publish(healthy, "news", size=40_000).json()["id"])
        poll(lambda: broken.status() == status, 30, "the node notices")
        poll(lambda: seen == ids and consumed == set(ids), 30, "all events arrive through other nodes")

    def opens_stream() -> bool:
        with EventStream(broken, {"topic": "news"}) as stream:
            return stream.head.status == 200

    assert not opens_stream()
    repair()
    poll(opens_stream, 60, "the node accepts readers again")


def test_a_small_node_still_responds_when_its_peer_sends_more_than_fits(make_disk, make_cluster, tmp_path):
    disks = make_disk("200m"), make_disk("24m")
    large, small = make_cluster(2, data=lambda index: disks[index] / "data").start()
    settle([large, small])
    small.end()
    for key in range(150):
        call(large, "PUT", f"/api/context/notes/{key}", {"value": text(200_000)})
    small.command[:0] = "env", f"LD_PRELOAD={compile_preload(tmp_path, 'stalls', STALLS_ONCE)}"
    small.start()
    poll(lambda: small.status() == "read-only", 30, "the small node is full")
    for _ in range(5):
        time.sleep(1)
        assert small.get("/api/context/notes/0", timeout=10).status_code in (200, 503)
        assert small.status() == "read-only"
    succeeded(hypha("context", "clear", "notes", "--node", large.url))
    poll(lambda: small.status() == "ok", 90, "the small node has asked again, and the peer's state fits")


def test_a_merged_snapshot_leaves_a_full_disk_although_no_more_entries_arrive(make_disk, make_cluster):
    disks = make_disk("200m"), make_disk("24m")
    large, small = make_cluster(2, data=lambda index: disks[index] / "data", extra=("--log-bytes", "1MiB")).start()
    settle([large, small])
    call(small, "POST", "/api/events?ack=2", bus("logs.app"))
    small.end()
    for key in range(36):
        call(large, "PUT", f"/api/context/notes/{key}", {"value": text(200_000)})
    small.start()
    poll(lambda: small.status() == "read-only" and small.get("/api/context/notes/35").ok, 30, "the small node has merged, and is full")
    for key in range(12):
        call(large, "DELETE", f"/api/context/notes/{key}")
    poll(lambda: small.status() == "ok", 60, "the small node has room again")


def test_a_node_whose_snapshots_have_taken_the_reserve_still_applies_the_deletion_of_a_peer(make_disk, make_cluster):
    def write_note(key: int):
        call(large, "PUT", f"/api/context/notes/{key}", {"value": text(200_000)})

    def has_two_full_snapshots() -> bool:
        return sum(path.stat().st_size > 3 * MIB for path in small.data.glob("state-" + "?" * 16)) == 2

    disks = make_disk("200m"), make_disk("24m")
    large, small = make_cluster(2, data=lambda index: disks[index] / "data").start()
    settle([large, small])
    for key in range(16):
        write_note(key)
    poll(lambda: write_note(0) or has_two_full_snapshots(), 60, "the small node has two snapshots of all notes")
    fill(small.data.parent)
    poll(lambda: has_two_full_snapshots() and size_of(small.data) < 10 * MIB, 30, "the small node has nothing left to compact")
    small.end()
    # A snapshot that barely fits leaves the disk like this, but only with the right timing.
    os.truncate(small.data / "reserve", MIB)
    fill(small.data.parent)
    small.start()
    poll(lambda: small.status() == "read-only", 20, "the small node is back")
    succeeded(hypha("context", "clear", "notes", "--node", large.url))
    poll(lambda: small.status() == "ok", 30, "the small node has applied the deletion, and has room again")


@pytest.mark.parametrize("cure", ["group delete builders", "retention purge jobs", "context clear notes"])
def test_a_node_that_is_too_small_to_reach_a_deletion_lets_the_operator_repeat_it(make_disk, make_cluster, tmp_path, cure):
    def operate(node, *arguments: str):
        succeeded(hypha("login", node.url, "--data", str(node.data), HOME=str(tmp_path)))
        succeeded(hypha(*arguments, "--node", node.url, HOME=str(tmp_path)))

    def is_stuck() -> bool:
        """A node also pauses while it tries to write a snapshot, which it repeats every five seconds."""
        applied = small.metric("hypha_journal_entries_total")
        time.sleep(6)
        return small.metric("hypha_journal_entries_total") == applied and small.get("/api/context/notes").status_code == 503

    disks = make_disk("400m"), make_disk("24m")
    flags = ("--key-file", str(tmp_path / "key"), "--anonymous", "operator")
    (tmp_path / "key").write_text(succeeded(hypha("key", "new")))
    large, small = make_cluster(2, data=lambda index: disks[index] / "data", extra=flags).start()
    settle([large, small])
    EventStream(large, {"group": "builders", "topic": "jobs"}).close()
    for key in range(130):
        if cure.startswith("context"):
            call(large, "PUT", f"/api/context/notes/{key}", {"value": text(200_000)})
        else:
            assert publish(large, "jobs").ok
    poll(is_stuck, 90, "the small node no longer applies entries")
    operate(large, *cure.split())
    assert "hypha login URL --data DIR" in small.get("/health").json()["reason"]
    operate(small, *cure.split())
    poll(lambda: is_writable([large, small]), 90, "both nodes accept events")
    assert "cannot write history" not in small.log()


def test_restarts_lose_none_of_the_reserve_to_a_program_that_keeps_filling_the_disk(on_disks):
    node, = on_disks(1)
    call(node, "PUT", "/api/context/notes/plan", {"value": text(200_000)})
    for _ in range(6):
        node.end()
        fill(node.data.parent)
        node.start()
        poll(lambda: node.status() == "read-only", 20, "the node is back")
    call(node, "DELETE", "/api/context/notes/plan")


def test_documents_can_be_deleted_after_another_program_has_taken_the_rest(on_disks):
    node, = on_disks(1)
    keys = iter(range(10_000))
    stored = until_full(lambda: node.request("PUT", f"/api/context/notes/{next(keys)}", json={"value": text(200_000)}))
    fill(node.data.parent)
    node.kill()
    node.start()
    poll(lambda: node.status() == "read-only", 20, "the node is back")
    assert len(call(node, "GET", "/api/context/notes?limit=1")) == 1
    for reply in stored:
        call(node, "DELETE", f"/api/context/notes/{reply.json()['key']}")
    poll(lambda: is_writable([node]), 30, "the deleted values have left the disk")


def fill_with_notes(node):
    keys = iter(range(10_000))
    until_full(lambda: node.request("PUT", f"/api/context/notes/{next(keys)}", json={"value": text(200_000)}))


def clear_notes(node):
    succeeded(hypha("context", "clear", "notes", "--node", node.url))
    poll(lambda: is_writable([node]), 30, "the deleted values have left the disk")


def test_a_schedule_starts_no_runs_on_a_full_disk(on_disks):
    def runs() -> int:
        return len(call(node, "GET", "/api/executions?limit=1000"))

    node, = on_disks(1)
    call(node, "POST", "/api/workflows", {"name": "tick", "steps": [{"id": "a", "wait": {"for_ms": 1}}]})
    call(node, "PUT", "/api/schedules/often", {"workflow": "tick", "every_ms": 1_000, "input": text(20_000)})
    fill_with_notes(node)
    poll(lambda: "disk" in (call(node, "GET", "/api/schedules/often")["refused"] or ""), 20, "the schedule says why it waits")
    started = runs()
    clear_notes(node)
    poll(lambda: runs() > started, 30, "the schedule continues")


def test_running_work_leaves_the_room_for_deleting(on_disks):
    node, = on_disks(1)
    holder, cancelled, later, statuses = Holder.of_step(node), Holder.of_step(node), Holder(node, "bob"), []
    call(node, "POST", "/api/executions?wait_ms=0", {"steps": [{"id": "run", "agent_id": "bob"}]})
    cancelled.append(attempt(timeout_ms=60_000))
    fill_with_notes(node)
    # A snapshot may free some space, so a few refusals are not yet the end.
    while statuses[-100:] != [507] * 100:
        assert len(statuses) < 5_000, "the work has not stopped"
        reply = holder.try_append(step(f"step {len(statuses)}", text(10_000)))
        holder.head = reply.json()["head"] if reply.ok else holder.head
        statuses.append(reply.status_code)
        time.sleep(0.03)
    fill(node.data.parent)
    poll(lambda: node.metric("hypha_disk_free_bytes") < MIB, 20, "the node has measured the disk")
    assert not later.claim(wait_ms=1_000)
    call(node, "POST", f"/api/executions/{cancelled.execution}/cancel", {})
    cancelled.append(step("clean up"))
    clear_notes(node)
    holder.complete()
    later.take().complete()


@pytest.mark.parametrize("flag", ["--log-bytes", "--history-bytes"])
def test_a_lower_limit_frees_a_full_disk_without_any_write(on_disks, flag):
    node, = on_disks(1, "240m", *(["--log-bytes", "2MiB"] if flag == "--history-bytes" else []))
    publish_many(node, 40)
    node.end()
    before = size_of(node.data)
    fill(node.data.parent)
    node.command += [flag, "2MiB"]
    node.start()
    poll(lambda: size_of(node.data) < before - 25 * MIB, 60, "the files have shrunk")
    poll(lambda: is_writable([node]), 20, "the node accepts events")


def test_a_lower_log_limit_removes_the_files_of_an_idle_node(make_cluster):
    node, = make_cluster(1, durable=True, extra=("--history-bytes", "0")).start()
    publish_many(node, 12)
    node.end()
    node.command += ["--log-bytes", "1MiB"]
    node.start()
    publish_many(node, 2)
    poll(lambda: node.metric("hypha_disk_used_bytes") < 8 * MIB, 30, "the old log is removed")

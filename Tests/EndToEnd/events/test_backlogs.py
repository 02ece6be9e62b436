"""Backlogs of queue groups that exceed the memory, and are read from the archive (docs/reference/retention.md)."""

import pytest

from support.cluster import poll
from support.commands import succeeded
from support.durable import data_command
from support.events import bus
from support.history import MIB, PATIENCE_S, SMALL_LOG, create_group, eventually, flood, join_group, publish, segments, segments_with, set_policy, stored
from support.readers import EventStream
from support.retention import announced_drops, consume, publish_until_refused, wait_for_acks
from support.world import MINUTE, call, exists, respond, settle


def spill(*nodes, on: str = "jobs", group: str = "builders") -> list[str]:
    """Publishes 8 MB of jobs at the first node, and waits until no node with an archive has the oldest in memory."""
    jobs = publish(nodes[0], on, 1_000, size=8_000, copies=len(nodes))
    for node in nodes:
        poll(lambda: node.metric("hypha_pinned_bytes") <= MIB and node.metric("hypha_spilled_total") > 500, PATIENCE_S,
             f"{node.name} has moved the backlog of {group} out of memory")
    return jobs


def dropped(node) -> int:
    return call(node, "GET", "/api/groups/builders")["dropped"]


@pytest.mark.parametrize("policy", [{}, {"until_acknowledged": True}, {"max_age_ms": MINUTE * 1_000}], ids=str)
def test_a_backlog_outgrows_the_memory_and_survives_restarts(world, policy):
    [node] = world.launch("a", *SMALL_LOG, durable=True)
    set_policy(node, "jobs", **policy)
    create_group(node, "builders", "jobs")
    jobs = spill(node)
    eventually(lambda: call(node, "GET", "/api/groups/builders")["archived_bytes"] > 6_000_000, True, "the size is shown")
    # The log of the first run ends, and none of its entries stays in memory.
    for _ in range(2):
        node.end()
        node.start()
        jobs += spill(node)
        world.elapse(11 * MINUTE)
    assert call(node, "GET", f"/api/events/{jobs[0]}")["id"] == jobs[0]
    assert jobs[0] in data_command("export", node.data, "--topic", "jobs").stdout

    assert consume(node, "builders", "jobs", len(jobs)) == jobs
    eventually(lambda: call(node, "GET", "/api/groups/builders")["archived_bytes"], 0, "the backlog is finished")
    later = publish(node, "jobs", 1)
    assert consume(node, "builders", "jobs", 1) == later
    assert dropped(node) == 0 == node.metric("hypha_backlog_refused_total")
    if policy:
        eventually(lambda: segments_with(node.data, jobs[0]), [], "finished jobs leave the disk")


@pytest.mark.parametrize("interruption", ["kill", *(pytest.param(one, marks=pytest.mark.soak) for one in ("stop", "restore"))])
def test_a_backlog_stays_in_order_if_a_start_finds_its_newer_part_in_the_log(make_cluster, tmp_path, interruption):
    """The log can be read at once, while the archive with the older part is still opening."""
    cluster = make_cluster(1, durable=True, extra=("--log-bytes", "3MiB")).start()
    cluster.extra = SMALL_LOG
    node, small = cluster[0], cluster.add(tmp_path / "small").start()
    cluster.wait_ready()
    create_group(node, "builders", "jobs")
    jobs = publish(node, "jobs", 1_000, size=8_000, copies=2)
    poll(lambda: small.metric("hypha_spilled_total") > 800, PATIENCE_S, "the peer has spilled jobs that are still in the node's log")
    settle([node, small])
    # A node without peers waits for nobody when it starts.
    small.end()
    poll(lambda: respond(node, "DELETE", f"/api/cluster/members/{small.name}?force=true").ok, PATIENCE_S, "the peer is removed")
    call(node, "POST", "/api/events?ack=1", bus("telemetry"))
    if interruption == "restore":
        succeeded(data_command("backup", node.data, tmp_path / "backup"))
    node.end() if interruption == "stop" else node.kill()
    if interruption == "restore":
        node.wipe()
        succeeded(data_command("restore", "--new-cluster", "--resume", tmp_path / "backup", node.data))
    settle([node.start()])
    assert consume(node, "builders", "jobs", len(jobs)) == jobs


def test_a_backlog_stays_in_order_at_a_node_that_has_joined_with_a_snapshot(make_cluster, tmp_path):
    """Its archive gets the pinned jobs first, and the older jobs and the entries between them later."""
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    first, jobs = cluster[0], []
    create_group(first, "builders", "jobs.*")
    # The jobs of a policy that drops stay pinned, while those around them are spilled.
    set_policy(first, "jobs.pinned", when_full="drop")
    for _ in range(20):
        jobs += publish(first, "jobs.pinned", 1, size=10) + publish(first, "jobs.spilled", 20, size=8_000)
    poll(lambda: first.metric("hypha_spilled_total") > 150, PATIENCE_S, "the backlog is on the disk")
    added = cluster.add(tmp_path / "added").start()
    settle([first, added])
    poll(lambda: segments_with(added.data, jobs[1]) and not added.metric("hypha_archive_missing_entries"), PATIENCE_S, "the backlog is copied")
    first.end()
    assert consume(added, "builders", "jobs.*", len(jobs)) == jobs


def test_a_survivor_takes_over_a_backlog_with_its_unacknowledged_jobs(make_cluster):
    a, b, c = make_cluster(3, durable=True, extra=SMALL_LOG).start()
    create_group(a, "builders", "jobs")
    settle([a, b, c])
    jobs = spill(a, b, c)
    with EventStream(b, {"topic": "jobs", "ack": "manual", "max_in_flight": 5}, group="builders") as stream:
        stream.next("subscribed")
        assert [stream.event()["id"] for _ in range(5)] == jobs[:5]
        assert call(c, "POST", "/api/groups/builders/ack", {"ids": jobs[:2]})["acked"] == 2
        assert [stream.event()["id"] for _ in range(2)] == jobs[5:7]
    eventually(lambda: [log["through"] > 0 and log["open"] for log in call(c, "GET", "/api/groups/builders")["logs"]], [5],
               "the progress is replicated")
    settle([a, b, c])
    a.kill()
    settle([b, c])
    assert consume(c, "builders", "jobs", len(jobs) - 2) == jobs[2:]


def test_a_job_on_disk_can_be_acknowledged_at_any_node_and_becomes_a_dead_letter(world):
    a, b = world.launch("a b", *SMALL_LOG, durable=True)
    with EventStream(a, {"topic": "jobs", "ack": "manual", "max_attempts": 1, "max_in_flight": 2,
                         "dead_letter_topic": "failed"}, group="builders") as stream:
        stream.next("subscribed")
    eventually(lambda: call(a, "GET", "/api/groups/builders")["consumers"], 0, "the consumer has left")
    settle([a, b])
    jobs = spill(a, b)
    world.elapse(11 * MINUTE)
    flood(a, b)
    with EventStream(a, {"topic": "jobs", "ack": "manual", "max_in_flight": 2}, group="builders") as stream:
        stream.next("subscribed")
        assert [stream.event()["id"] for _ in range(2)] == jobs[:2]
        assert call(b, "POST", "/api/groups/builders/ack", {"id": jobs[0]}) == {"acked": 1, "unknown": []}
        assert stream.event()["id"] == jobs[2]
        call(a, "POST", "/api/groups/builders/nack", {"id": jobs[1]})
        [letter] = poll(lambda: stored(a, "failed"), PATIENCE_S, "there is a dead letter")
        assert call(a, "GET", f"/api/events/{letter}")["data"]["event"]["id"] == jobs[1]


def test_a_full_archive_keeps_the_backlog_and_refuses_only_its_publishers(make_cluster, tmp_path):
    """A new node then gets the backlog, although the archive has dropped the events between the jobs."""
    cluster = make_cluster(1, durable=True, extra=(*SMALL_LOG, "--history-bytes", "16MiB")).start()
    node, jobs = cluster[0], []
    create_group(node, "builders", "jobs")
    for _ in range(40):
        # Publishers are refused for a moment if they outrun the archive, whose unmeasured part counts against every backlog.
        jobs += poll(lambda: publish(node, "jobs", 10, size=8_000), PATIENCE_S, "the archive has caught up")
        publish(node, "telemetry", 70, size=8_000)
    poll(lambda: node.metric("hypha_archive_dropped_total") > 500, PATIENCE_S, "the archive drops telemetry")
    more, refusal = publish_until_refused(node, "jobs", most=20_000)
    jobs += more
    assert "builders" in refusal["message"] and "--history-bytes" in refusal["message"], refusal
    assert len(jobs) * 8_000 > 7 * MIB
    flood(node)

    added = cluster.add(tmp_path / "added").start()
    settle([node, added])
    poll(lambda: segments_with(added.data, jobs[0]) and not added.metric("hypha_archive_missing_pending_entries"),
         PATIENCE_S, "the new node has copied the backlog")
    node.end()
    settle([added])
    assert consume(added, "builders", "jobs", len(jobs)) == jobs
    poll(lambda: added.emit(bus("jobs")), PATIENCE_S, "publishing works again")
    assert dropped(added) == 0


def test_max_bytes_counts_the_backlog_on_disk(make_cluster):
    node = make_cluster(1, durable=True, extra=SMALL_LOG).start()[0]
    set_policy(node, "jobs", max_bytes=9_000_000)
    create_group(node, "builders", "jobs")
    jobs = spill(node)
    more, refusal = publish_until_refused(node, "jobs")
    assert "max_bytes" in refusal["message"], refusal
    assert consume(node, "builders", "jobs", len(jobs + more)) == jobs + more
    poll(lambda: node.emit(bus("jobs")), PATIENCE_S, "publishing works again")


def test_purged_and_erased_jobs_on_disk_are_counted_once(make_cluster):
    a, b = make_cluster(2, durable=True, extra=SMALL_LOG).start()
    create_group(a, "builders", "jobs.*")
    settle([a, b])
    purged = spill(a, b, on="jobs.old")
    jobs = spill(a, b, on="jobs.new")
    call(b, "POST", "/api/purges", {"topic": "jobs.old"})
    call(b, "DELETE", f"/api/events/{jobs.pop(1)}")
    eventually(lambda: dropped(b), len(purged) + 1, "the drops are counted")
    assert consume(b, "builders", "jobs.*", len(jobs)) == jobs
    assert dropped(a) == announced_drops(a, "group", "builders") == len(purged) + 1


def test_a_node_without_an_archive_keeps_its_jobs_and_refuses_publishers(make_cluster, tmp_path):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    archive, memory = cluster[0], cluster.add(tmp_path / "memory", extra=("--history-bytes", "0")).start()
    cluster.wait_ready()
    create_group(memory, "builders", "jobs")
    settle([archive, memory])
    jobs, refusal = publish_until_refused(memory, "jobs")
    assert "builders" in refusal["message"], refusal
    poll(lambda: archive.metric("hypha_spilled_total") > 0, PATIENCE_S, "the peer has moved jobs to its archive")
    settle([archive, memory])
    archive.kill()
    assert consume(memory, "builders", "jobs", len(jobs)) == jobs
    assert memory.metric("hypha_spilled_total") == 0


def test_a_new_node_without_an_archive_reads_its_backlog_from_a_peer(make_cluster, tmp_path):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    archive = cluster[0]
    create_group(archive, "builders", "jobs")
    jobs = spill(archive)
    memory = cluster.add(tmp_path / "memory", extra=("--history-bytes", "0")).start()
    settle([archive, memory])
    assert not exists(memory, f"/api/events/{jobs[0]}")

    # Without the peer, it delivers the newest jobs, and does not skip the others.
    archive.kill()
    with join_group(memory, "builders", "jobs") as stream:
        received = stream.through(jobs[-1])
        assert jobs[-1] in received and len(received) < len(jobs)
        assert memory.metric("hypha_group_backlogs_unavailable") == 1
        archive.start()
        received += [stream.event()["id"] for _ in range(len(jobs) - len(received))]
    assert sorted(received) == sorted(jobs)


def test_a_backlog_in_a_lost_file_is_delivered_once_the_file_is_back(make_cluster, tmp_path):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    node = cluster[0]
    create_group(node, "builders", "jobs")
    jobs = spill(node)
    node.end()
    job = jobs[300]
    lost = segments_with(node.data, job)[0]
    lost.rename(tmp_path / "segment")
    cluster.start()
    with join_group(node, "builders", "jobs") as stream:
        received = stream.through(jobs[-1])
        wait_for_acks(node, "builders")
    assert job not in received and call(node, "GET", "/api/groups/builders")["has_more"]
    node.end()
    assert lost not in segments(node.data)
    (tmp_path / "segment").rename(lost)
    cluster.start()
    assert sorted(received + consume(node, "builders", "jobs", len(jobs) - len(received))) == sorted(jobs)


def test_jobs_that_stay_pinned_after_the_loss_of_a_file_do_not_stop_publishers(make_cluster):
    cluster = make_cluster(1, durable=True, extra=("--log-bytes", "4MiB")).start()
    node, jobs = cluster[0], []
    create_group(node, "builders", "jobs")
    # Too few jobs are evicted for a spill. The telemetry between them is then only in the archive.
    for _ in range(68):
        jobs += publish(node, "jobs", 10, size=8_000)
        publish(node, "telemetry", 1, size=10)
    poll(lambda: node.metric("hypha_pinned_bytes") > MIB, PATIENCE_S, "the oldest jobs are pinned")
    node.end()
    for path in segments(node.data):
        path.unlink()
    node.command[node.command.index("--log-bytes") + 1] = "1MiB"
    cluster.start()
    poll(lambda: segments_with(node.data, jobs[0]) and node.metric("hypha_pinned_bytes") > 4 * MIB, PATIENCE_S,
         "the jobs are archived again, and exceed the group's share of the memory")
    assert node.metric("hypha_archive_missing_entries") > 0

    for _ in range(30):
        jobs += poll(lambda: publish(node, "jobs", 10, size=8_000), 5, "the node accepts jobs")
    poll(lambda: node.metric("hypha_spilled_total") > 100, PATIENCE_S, "the new jobs leave the memory")
    assert sorted(consume(node, "builders", "jobs", len(jobs))) == sorted(jobs)


def test_the_name_of_a_lost_file_is_not_reused(make_cluster):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    node = cluster[0]
    create_group(node, "builders", "jobs")
    spill(node)
    node.end()
    lost = segments(node.data)
    for path in lost:
        path.unlink()
    cluster.start()
    # The lost files must be replaced before their events can leave the memory. Until then, publishers may get 507.
    for _ in range(30):
        poll(lambda: publish(node, "jobs", 10, size=8_000), PATIENCE_S, "the node accepts jobs")
    assert poll(lambda: segments(node.data), PATIENCE_S, "the node has written a file")[0] > lost[-1]


# Nodes with different limits


def test_the_node_with_the_least_space_stops_publishers_at_all_nodes(make_cluster, tmp_path):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    large, small = cluster[0], cluster.add(tmp_path / "small", extra=("--history-bytes", "4MiB")).start()
    cluster.wait_ready()
    create_group(large, "builders", "jobs")
    jobs, refusal = publish_until_refused(large, "jobs", most=20_000)
    assert "builders" in refusal["message"] and small.name in refusal["message"], refusal
    publish(large, "telemetry", 10)
    assert consume(large, "builders", "jobs", len(jobs)) == jobs
    poll(lambda: large.emit(bus("jobs")), PATIENCE_S, "publishing works again")

    publish_until_refused(large, "jobs", most=20_000)
    small.kill()
    poll(lambda: large.emit(bus("jobs")), PATIENCE_S, "an absent node stops nobody")


def test_jobs_that_only_a_small_node_has_to_drop_are_counted(make_cluster):
    cluster = make_cluster(1).start()
    large, small = cluster[0], cluster.add(extra=SMALL_LOG).start()
    cluster.wait_ready()
    set_policy(large, "jobs", when_full="drop")
    create_group(large, "builders", "jobs")
    settle([large, small])
    jobs = publish(large, "jobs", 500, size=8_000, copies=2)
    poll(lambda: not exists(small, f"/api/events/{jobs[200]}"), PATIENCE_S, "the small node drops the oldest jobs")
    large.kill()
    with join_group(small, "builders", "jobs") as stream:
        received = stream.through(jobs[-1])
    poll(lambda: len(received) + dropped(small) >= len(jobs), PATIENCE_S, "every job was delivered or counted")


def test_a_purge_counts_the_jobs_of_a_node_with_a_longer_log_and_those_in_flight(make_cluster, tmp_path):
    cluster = make_cluster(1, durable=True, extra=("--log-bytes", "4MiB")).start()
    cluster.extra = SMALL_LOG
    large, small = cluster[0], cluster.add(tmp_path / "small").start()
    cluster.wait_ready()
    create_group(large, "builders", "jobs")
    settle([large, small])
    jobs = publish(large, "jobs", 1_000, size=8_000, copies=2)
    poll(lambda: small.metric("hypha_spilled_total") > 800, PATIENCE_S, "the small node has spilled the jobs")
    settle([large, small])
    with join_group(large, "builders", "jobs", ack="manual") as stream:
        assert stream.event()["id"] == jobs[0]
        call(large, "POST", "/api/purges", {"topic": "jobs"})
        eventually(lambda: dropped(large), len(jobs), "all jobs count as dropped")


# Drop policies


def test_dropped_jobs_do_not_return_when_the_group_spills_later_ones(make_cluster):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    node = cluster[0]
    set_policy(node, "jobs", when_full="drop")
    create_group(node, "builders", "jobs")
    early = publish(node, "jobs", 500, size=8_000)
    poll(lambda: dropped(node) > 200, PATIENCE_S, "the oldest jobs are dropped")
    set_policy(node, "jobs")
    settle([node])
    node.end()
    cluster.start()
    jobs = early[dropped(node):] + spill(node)
    assert consume(node, "builders", "jobs", len(jobs)) == jobs
    assert not exists(node, f"/api/events/{early[0]}")


def test_expired_jobs_of_a_drop_policy_do_not_return_with_the_spilled_jobs_around_them(world):
    [node] = world.launch("a", *SMALL_LOG, durable=True)
    set_policy(node, "jobs.lossy", when_full="drop", max_age_ms=MINUTE * 1_000)
    create_group(node, "builders", "jobs.*")
    jobs = []
    for _ in range(50):
        jobs += publish(node, "jobs.kept", 10, size=8_000)
        publish(node, "jobs.lossy", 10, size=100)
    poll(lambda: node.metric("hypha_spilled_total") > 200, PATIENCE_S, "the group has spilled")
    world.elapse(2 * MINUTE)
    eventually(lambda: dropped(node), 500, "the expired jobs are dropped")
    eventually(lambda: stored(node, "jobs.lossy"), [], "they are not listed")
    assert consume(node, "builders", "jobs.*", len(jobs)) == jobs

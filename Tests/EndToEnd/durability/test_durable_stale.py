"""A node's disk loses data that its peers still have, through a failed sync or a restore from an old disk image.

No data is lost, and no sequence number is reused. HYPHA_STALE_ROUNDS sets the number of rounds under load.
HYPHA_STALE_SEED repeats an earlier run.
"""

import os
import random

import pytest

from support import oracle
from support.cluster import poll
from support.durable import Directory, Writers, check_kept, check_numbers, files, fill, last_batch, replica, seed_of, shown

ROUNDS = int(os.environ.get("HYPHA_STALE_ROUNDS", "8"))


@pytest.fixture
def trio(make_cluster):
    """Three running durable nodes, each of which has written a few events."""
    cluster = make_cluster(3, durable=True).start()
    for node in cluster:
        fill(node, 10, node.name)
    return cluster


def settled(cluster, count: int):
    """Waits until every node has `count` events."""
    poll(lambda: {len(node.events()) for node in cluster} == {count}, 20, f"all peers hold {count} events")


def check_all(cluster, acknowledged):
    def complete():
        stored = cluster.same_events()
        check_kept(acknowledged, stored)
        return stored
    stored = poll(complete, 30, "all peers store the same, and all of it", every=0.2)
    at = max(map(oracle.stamp_ms, stored.values()))
    oracle.check(cluster.same_signals(at), stored.values(), at)
    return stored


def cut_commits(node, count: int):
    """Truncates the newest segment before its last `count` commits."""
    newest = files(node.data, "log-")[-1]
    for _ in range(count):
        start, end = last_batch(newest)
        with open(newest, "r+b") as file:
            file.truncate(start)


def tear_commit(node):
    """Leaves only half of the last commit."""
    newest = files(node.data, "log-")[-1]
    start, end = last_batch(newest)
    with open(newest, "r+b") as file:
        file.truncate((start + end) // 2)


def lose_the_end(node):
    cut_commits(node, 5)


def lose_and_tear(node):
    cut_commits(node, 3)
    tear_commit(node)


@pytest.mark.parametrize("lose", [tear_commit, lose_the_end, lose_and_tear])
def test_a_lost_log_tail_is_recovered_from_peers(trio, lose):
    """A killed node loses its last commits, which its peers have. It is restarted and receives writes immediately.

    All acknowledged writes end up at all nodes, no sequence number is reused, and the node keeps its id.
    """
    cluster, victim = trio, trio[0]
    kept = fill(victim, 30, "before")
    settled(cluster, 60)
    me = replica(victim)
    victim.kill()
    lose(victim)
    victim.start()
    with Writers([victim], agents=4, seed="at once", pause_s=0.001) as writers:
        cluster.wait_ready(30)
        poll(lambda: len(writers.so_far()) > 50, 30, "it takes writes")
    assert not writers.failures, writers.failures[:3]
    stored = check_all(cluster, kept | writers.acknowledged)
    assert len(stored) == 60 + len(writers.acknowledged)
    check_numbers(kept | writers.acknowledged, stored)
    assert replica(victim) == me


def test_an_old_disk_image_undoes_no_write(trio):
    """All nodes are killed, and one is reset to an old disk image. After a restart, every node has every acknowledged
    write.
    """
    cluster, victim = trio, trio[2]
    victim.kill()
    image = Directory(victim.data)
    victim.start()
    cluster.wait_ready(30)
    kept = fill(victim, 40, "after the image") | fill(cluster[0], 10, "elsewhere")
    settled(cluster, 80)
    me = replica(victim)
    for node in cluster:
        node.kill()
    image.restore()
    for node in cluster:
        node.start()
    with Writers(cluster, agents=6, seed="at once", pause_s=0.001) as writers:
        cluster.wait_ready(30)
        poll(lambda: len(writers.so_far()) > 100, 30, "they take writes")
    assert not writers.failures, writers.failures[:3]
    check_numbers(kept | writers.acknowledged, check_all(cluster, kept | writers.acknowledged))
    assert replica(victim) == me
    # And once more from the disks alone.
    for node in cluster:
        node.kill()
    for node in cluster:
        node.start()
    cluster.wait_ready(30)
    check_all(cluster, kept | writers.acknowledged)


@pytest.mark.soak
def test_repeated_restarts_from_old_disk_images_lose_nothing(trio):
    """Under load, the nodes are restarted in turn from an old disk image or with a truncated log.

    No acknowledged write is lost, because two nodes have each write before one of them loses it.
    """
    seed = seed_of("HYPHA_STALE_SEED")
    rng = random.Random(seed)
    cluster = trio
    acknowledged = {}
    for round in range(ROUNDS):
        victim = rng.choice(cluster.nodes)
        victim.kill()
        image = Directory(victim.data)
        victim.start()
        cluster.wait_ready(30)
        with Writers(cluster, agents=4, seed=f"{seed}-{round}", pause_s=0.005) as writers:
            poll(lambda: len(writers.so_far()) > 60, 30, "there is something to forget")
        # The level `local` guarantees only one disk, so wait for replication before the next disk loses data.
        acknowledged |= writers.acknowledged
        check_all(cluster, acknowledged)
        victim.kill()
        if rng.random() < 0.5:
            image.restore()
        else:
            cut_commits(victim, 2)
        victim.start()
        with Writers(cluster, agents=4, seed=f"{seed}-{round}-after", pause_s=0.002) as writers:
            cluster.wait_ready(30)
        assert not writers.failures, writers.failures[:3]
        acknowledged |= writers.acknowledged
        check_all(cluster, acknowledged)
    check_numbers(acknowledged, cluster.same_events())
    before = shown(cluster[0])
    for node in cluster:
        node.kill()
    for node in cluster:
        node.start()
    cluster.wait_ready(30)
    for node in cluster:
        now = shown(node, before.at)
        assert (now.signals, now.graph) == (before.signals, before.graph)
    check_all(cluster, acknowledged)

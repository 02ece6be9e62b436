"""Durable nodes are killed repeatedly under load. Every acknowledged write survives, exactly once, at every node.

HYPHA_KILL_ROUNDS sets the number of rounds. HYPHA_KILL_SEED repeats an earlier run.
"""

import contextlib
import os
import random
import signal
import time

import pytest

from support import oracle
from support.cluster import poll
from support.durable import Writers, check_kept, check_numbers, files, own_read, seed_of, shown
from support.graph_writer import GraphWriter
from support.watcher import Watcher

ROUNDS = int(os.environ.get("HYPHA_KILL_ROUNDS", "25"))
# The probabilities that all nodes are killed at once, that a node stays down for a while, and that the next round
# starts without waiting for the restart. In the last case a node may be killed during recovery.
ALL_AT_ONCE, STAYS_AWAY, NOT_AWAITED = 0.15, 0.4, 0.25


def kill_at_once(nodes):
    for node in nodes:
        assert node.running, f"{node.name} ended by itself with {node.child.returncode}:\n{node.log(20)}"
        node.child.send_signal(signal.SIGKILL)
    for node in nodes:
        node.kill()


@pytest.mark.parametrize("rounds, options, padding, pause_s", [
    pytest.param(ROUNDS, (), 0, 0.01, marks=pytest.mark.soak),
    (max(1, ROUNDS // 3), ("--log-bytes", "16MiB"), 4_000, 0.02),
], ids=["small events", "large ones, with snapshots"])
def test_acknowledged_writes_survive_any_kill(make_cluster, rounds, options, padding, pause_s):
    """Three durable nodes under load are killed at random times, singly or all at once, and restarted.

    Afterwards every node has each acknowledged event exactly once, unchanged and in the same order. Acknowledged graph
    changes and delivered events have survived too. The signals equal the oracle's, no sequence number was reused, and a
    final restart of all nodes recovers the same state from disk.
    """
    seed = seed_of("HYPHA_KILL_SEED")
    rng = random.Random(seed)
    cluster = make_cluster(3, durable=True, extra=options).start()
    with contextlib.ExitStack() as stack:
        watchers = [stack.enter_context(Watcher(node)) for node in cluster]
        graph_writers = [stack.enter_context(GraphWriter(node, f"{seed}-{node.name}", pause_s=0.03)) for node in cluster]
        writers = stack.enter_context(Writers(cluster, agents=6, seed=seed, pause_s=pause_s, padding=padding))
        kills = kill_again_and_again(cluster, rounds, rng, writers, limit=10_000_000 // max(padding, 1))
        cluster.wait_ready(60)
        # On a busy machine, the writers need longer to fill the logs.
        poll(lambda: not options or all(files(node.data, "state-") for node in cluster), 60, "every node has a snapshot")
    assert not writers.failures, writers.failures[:3]
    assert not any(graph_writer.failure for graph_writer in graph_writers), [graph_writer.failure for graph_writer in graph_writers]
    acknowledged = writers.acknowledged
    print(f"{rounds} rounds, {kills} kills, {len(acknowledged)} events and {sum(g.done for g in graph_writers)} changes "
          f"acknowledged, refused meanwhile: {dict(writers.refused)}")
    assert len(acknowledged) > 10 * rounds, "the load was too small to prove anything"
    assert all(node.metric("hypha_log_dropped_total") == 0 for node in cluster)

    stored = poll(cluster.same_events, 60, "all peers store the same copies", every=0.5)
    assert stored.keys() == acknowledged.keys(), "each writer retried until its event was acknowledged"
    check_kept(acknowledged, stored)
    check_numbers(acknowledged, stored)
    for watcher in watchers:
        assert watcher.connections > 1 and watcher.seen
        watcher.check(stored)
        check_numbers(acknowledged, watcher.seen)
    check_same(cluster, acknowledged)
    before = [shown(node) for node in cluster]
    for node, all_of_it in zip(cluster, before):
        assert [e["id"] for e in all_of_it.events] == [e["id"] for e in before[0].events], f"{node.name}: another order"
        assert all_of_it.graph == before[0].graph, f"{node.name}: another graph"
        for graph_writer in graph_writers:
            graph_writer.check(all_of_it.graph)

    kill_at_once(cluster)
    for node in cluster:
        node.start()
    cluster.wait_ready(60)
    for node, all_of_it in zip(cluster, before):
        assert shown(node, all_of_it.at) == all_of_it, f"{node.name} shows something else after another start"
    check_same(cluster, acknowledged)


def kill_again_and_again(cluster, rounds: int, rng, writers, limit: int) -> int:
    """Runs the rounds, or fewer once `limit` events are acknowledged. The first rounds kill each node in turn.

    Returns the number of kills.
    """
    kills = 0
    for number in range(rounds):
        # This sleep randomises the time of the kill. It does not wait for a condition.
        time.sleep(rng.uniform(0, 0.4))
        alone = cluster.nodes[number] if number < len(cluster.nodes) else rng.choice(cluster.nodes)
        victims = list(cluster) if rng.random() < ALL_AT_ONCE else [alone]
        kill_at_once(victims)
        kills += len(victims)
        for victim in rng.sample(victims, len(victims)):
            if rng.random() < STAYS_AWAY:
                time.sleep(rng.uniform(0, 0.6))
            victim.start()
        if rng.random() >= NOT_AWAITED:
            cluster.wait_ready(30)
        assert not writers.failures, writers.failures[:3]
        if len(writers.so_far()) > limit:
            break
    return kills


def check_same(cluster, acknowledged):
    """Checks that all nodes have equal version vectors, every acknowledged event, and the oracle's signals."""
    def vectors():
        found = [own_read(node) for node in cluster]
        assert all(read == found[0] for read in found), found
        return found[0]
    read = poll(vectors, 30, "all peers have read equally far")
    for ack in acknowledged.values():
        replica, seq = ack.response["replica"], ack.response["seq"]
        # Vectors do not list retired logs.
        assert read.get(replica, seq) >= seq, f"{ack.peer} acknowledged {replica}:{seq}, and now the log reads {read}"

    by_id = cluster.same_events()
    check_kept(acknowledged, by_id)
    stored = by_id.values()
    newest = max(map(oracle.stamp_ms, stored))
    for at in (newest, *(newest + minutes * 60_000 for minutes in (1, 3, 20, 60))):
        oracle.check(cluster.same_signals(at), stored, at)

"""A single durable node: acknowledged writes survive, a torn tail loses only that tail, and a clean restart loses
nothing.
"""

import random
import subprocess
import time

import pytest

from support.cluster import clean_environment, hypha_binary, poll
from support.durable import (
    Writers,
    check_kept,
    check_numbers,
    draw_graph,
    epoch,
    files,
    fill,
    last_batch,
    overwrite,
    own_read,
    replica,
    seed_of,
    shown,
    written,
)
from support.graph_writer import GraphWriter

KILLS = 8
# Three times the size of one read during recovery.
LONG = 12 << 20


def test_acknowledged_writes_of_all_kinds_survive_kill_9(make_cluster):
    """Several clients post events and edit the graph while their only node is killed repeatedly.

    Every acknowledged write survives, and no removal is undone.
    """
    seed = seed_of("HYPHA_SINGLE_SEED")
    rng = random.Random(seed)
    node = make_cluster(1, durable=True).start()[0]
    with Writers([node], agents=4, seed=seed, pause_s=0.005) as writers, GraphWriter(node, f"{seed}-a") as first, \
            GraphWriter(node, f"{seed}-b") as second:
        for _ in range(KILLS):
            time.sleep(rng.uniform(0.05, 0.5))
            assert node.running, node.log(20)
            node.kill()
            node.start()
            if rng.random() < 0.7:
                poll(node.alive, 20, "the peer is back")
        poll(node.alive, 20, "the peer is back for good")
    assert not writers.failures and not first.failure and not second.failure, (
        writers.failures[:3], first.failure, second.failure)
    print(f"{len(writers.acknowledged)} events and {first.done + second.done} changes of the graph acknowledged")
    assert len(writers.acknowledged) > 20 * KILLS and first.done + second.done > 10 * KILLS

    before = shown(node)
    node.kill()
    node.start()
    poll(node.alive, 20, "the peer is back once more")
    now = shown(node, before.at)
    assert now == before
    stored = now.by_id()
    assert len(stored) == len(now.events) and stored.keys() == writers.acknowledged.keys()
    check_kept(writers.acknowledged, stored)
    check_numbers(writers.acknowledged, stored)
    for graph_writer in (first, second):
        graph_writer.check(now.graph)


def test_a_long_log_is_read_back(make_cluster):
    """A log with large commits, several times the size of one read, is recovered completely after a kill."""
    node = make_cluster(1, durable=True).start()[0]
    for _ in range(60):
        done = subprocess.run([hypha_binary(), "bench", "post", "--node", node.url, "--connections", "64", "--duration",
                               "1s", "--warmup", "0s"], capture_output=True, text=True, timeout=60, env=clean_environment())
        assert done.returncode == 0, done
        if node.get("/health").json()["log_bytes"] > LONG:
            break
    before = shown(node)
    assert written(files(node.data, "log-")[0]) > LONG
    node.kill()
    node.start()
    poll(node.alive, 30, "the peer is back")
    assert shown(node, before.at) == before


def cut_in_the_middle(path, start, end):
    with open(path, "r+b") as file:
        file.truncate((start + end) // 2)


def cut_its_last_byte(path, start, end):
    with open(path, "r+b") as file:
        file.truncate(end - 1)


def lose_its_middle(path, start, end):
    middle = (start + end) // 2
    overwrite(path, middle, bytes(end - middle))


def garble_its_end(path, start, end):
    overwrite(path, end - 9, random.Random(7).randbytes(300))


@pytest.mark.parametrize("tear", [cut_in_the_middle, cut_its_last_byte, lose_its_middle, garble_its_end])
def test_a_torn_tail_loses_only_the_torn_commit(make_cluster, tear):
    """The last commit is torn, as by a power failure.

    The node reports it, serves all earlier data, accepts writes, reuses no sequence number, and is unchanged by another
    restart.
    """
    node = make_cluster(1, durable=True).start()[0]
    kept = fill(node, 40, "before")
    draw_graph(node, 10, "graph")
    whole = shown(node)
    torn = node.emit({"type": "ready", "scope": "torn", "trace_id": "t", "agent_id": "a", "payload": {}})
    node.kill()
    newest = files(node.data, "log-")[-1]
    tear(newest, *last_batch(newest))

    node.start()
    poll(node.alive, 20, "the peer is back")
    node.wait_for_output(newest.name)
    assert shown(node, whole.at) == whole
    assert node.get(f"/api/events/{torn['id']}").status_code == 404

    fresh = {**fill(node, 20, "after"), **kept}
    all_of_it = shown(node)
    check_kept(fresh, all_of_it.by_id())
    # The torn event was once visible to clients, so its sequence number must not be reused.
    check_numbers(fresh, {**all_of_it.by_id(), torn["id"]: torn})
    node.kill()
    node.start()
    poll(node.alive, 20, "the peer is back again")
    assert shown(node, all_of_it.at) == all_of_it


def test_garbage_after_the_last_commit_is_reported_and_ignored(make_cluster):
    """Garbage after the last complete commit is reported and ignored."""
    node = make_cluster(1, durable=True).start()[0]
    fill(node, 40, "before")
    whole = shown(node)
    node.kill()
    newest = files(node.data, "log-")[-1]
    overwrite(newest, written(newest), random.Random(3).randbytes(5_000))
    node.start()
    poll(node.alive, 20, "the peer is back")
    node.wait_for_output(newest.name)
    assert shown(node, whole.at) == whole
    kept = fill(node, 20, "after")
    node.kill()
    node.start()
    poll(node.alive, 20, "the peer is back again")
    check_kept(kept, shown(node).by_id())


def test_a_clean_restart_keeps_the_id_and_raises_the_epoch(make_cluster):
    """After SIGTERM and a restart, a node has the same id and data, a new log, and a higher epoch."""
    node = make_cluster(1, durable=True).start()[0]
    me, kept, epochs = replica(node), {}, [epoch(node)]
    for start in range(3):
        kept |= fill(node, 10, f"start-{start}")
        draw_graph(node, 5, f"graph-{start}")
        before = shown(node)
        node.end()
        node.start()
        poll(node.alive, 20, "the peer is back")
        assert replica(node) == me
        epochs.append(epoch(node))
        assert shown(node, before.at) == before
    assert epochs == list(range(epochs[0], epochs[0] + 4)), epochs
    last = node.emit({"type": "ready", "scope": "s", "trace_id": "t", "agent_id": "a", "payload": {}})
    logs = {ack.response["replica"] for ack in kept.values()}
    assert len(logs) == 3 and me in logs and last["replica"] not in logs
    assert own_read(node).keys() == {last["replica"]}, "the newest log represents the earlier logs of its node"
    check_kept(kept, shown(node).by_id())
    check_numbers(kept, {last["id"]: last})

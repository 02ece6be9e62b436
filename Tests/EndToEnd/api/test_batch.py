"""`POST /api/batch` on three nodes: clients of other nodes see either the whole batch or none of it.

HYPHA_BATCH_KILLS sets how often a node is killed while it writes batches. HYPHA_KILL_SEED repeats an earlier run.
"""

import os
import random
import threading
import uuid

import requests

from support.cluster import poll
from support.durable import seed_of

KEYS = 20
KILLS = int(os.environ.get("HYPHA_BATCH_KILLS", "40"))


def write(number: int) -> list[dict]:
    """A batch that sets every key of one namespace to the same number, and publishes an event."""
    keys = [{"context": {"namespace": "whole", "key": f"k{key}", "value": number}} for key in range(KEYS)]
    return keys + [{"event": {"id": str(uuid.UUID(int=number + 1)), "topic": "whole", "type": "t", "source": "s"}}]


def values(node) -> set[int]:
    """The distinct values in one listing of the namespace. It is empty before the first batch."""
    entries = node.get("/api/context/whole", params={"limit": 100}).json()
    assert len(entries) in (0, KEYS), entries
    return {entry["value"] for entry in entries}


def test_readers_at_every_node_see_whole_batches(three):
    torn, is_done = [], threading.Event()

    def read(node):
        while not is_done.is_set():
            try:
                if len(seen := values(node)) > 1:
                    torn.append((node.name, seen))
            except AssertionError as error:
                torn.append((node.name, str(error)))

    readers = [threading.Thread(target=read, args=(node,)) for node in three]
    for reader in readers:
        reader.start()
    try:
        for number in range(150):
            reply = three[number % 3].post("/api/batch", {"writes": write(number)})
            assert reply.status_code == 200, reply.text
            assert {result["status"] for result in reply.json()} <= {200, 201}
    finally:
        is_done.set()
        for reader in readers:
            reader.join()
    assert not torn, torn[:3]
    poll(lambda: len(seen := [values(node) for node in three]) == 3 and seen[0] == seen[1] == seen[2], 10, "all agree")


def test_a_kill_leaves_all_of_a_batch_or_nothing(make_cluster, tmp_path):
    """A durable node is killed repeatedly while it writes batches. Neither it nor its peer ever returns a partial
    batch.
    """
    cluster = make_cluster(2, data=lambda index: tmp_path / "data" if index == 0 else None)
    rng, number, interrupted = random.Random(seed_of("HYPHA_KILL_SEED")), 0, 0
    victim, peer = cluster.start()
    for _ in range(KILLS):
        # Kill the node while a client sends batches continuously.
        threading.Timer(rng.uniform(0.001, 0.03), victim.kill).start()
        while victim.running:
            number += 1
            try:
                reply = requests.post(f"{victim.url}/api/batch", json={"writes": write(number)}, timeout=5)
                assert reply.status_code in (200, 503), reply.text
            except requests.ConnectionError:
                interrupted += 1
                break
        assert len(values(peer)) <= 1
        poll(lambda: not victim.running, 5, "it is dead", every=0.001)
        victim.start()
        poll(lambda: victim.get("/health").status_code == 200, 10, "it is back", every=0.005)
        assert len(values(victim)) <= 1
    print(f"{KILLS} kills, {interrupted} of them during one of {number} batches")
    assert interrupted > KILLS // 2
    poll(lambda: values(victim) == values(peer), 10, "both agree")


def test_a_refused_batch_leaves_nothing_anywhere(three):
    node_id = str(uuid.uuid4())
    writes = [{"node": {"id": node_id, "type": "t"}}, {"method": "PATCH", "node": {"id": str(uuid.uuid4()), "type": "u"}}]
    reply = three[0].post("/api/batch", {"writes": writes})
    assert reply.status_code == 404 and reply.json()["message"].startswith("writes[1].node: "), reply.text
    # A node that has read this last write has also read all earlier ones.
    written = three[0].post("/api/batch", {"writes": write(1_000)})
    for node in three:
        gone = node.get(f"/api/graph/nodes/{node_id}", headers={"Hypha-Clock": written.headers["Hypha-Clock"]})
        assert gone.status_code == 404, gone.text


def test_a_batch_may_have_four_mebibytes(one):
    text = "x" * (400 << 10)
    writes = [{"context": {"namespace": "long", "key": f"k{key}", "value": text}} for key in range(10)]
    assert one.post("/api/batch", {"writes": writes}).status_code == 200
    long = one.post("/api/batch", {"writes": writes + writes[:1]})
    assert long.status_code == 413 and "4 MiB" in long.json()["message"], long.text
    assert one.post("/api/events", {"topic": "a", "type": "t", "source": "s", "data": text * 3}).status_code == 413

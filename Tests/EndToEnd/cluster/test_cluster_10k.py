"""50 agents post 10,000 events of all five types to three nodes.

Every subscriber receives each event exactly once, and all nodes compute exactly the same signals as the oracle.
"""

import time
from collections import Counter

from programs.listeners import Listeners
from support.cluster import poll
from support.signal_load import EVENTS, TWICE, check_signals
from support.workload import TYPES, Load


def test_ten_thousand_events_over_three_peers(make_cluster):
    cluster = make_cluster(3).start()
    with Listeners(cluster, per_node=3) as listeners:
        load = Load(cluster, EVENTS, agents=50, twice=TWICE)
        began = time.monotonic()
        outcome = load.run()
        print(f"{EVENTS} events in {time.monotonic() - began:.1f} s")

        assert outcome.failures == []
        ids = outcome.ids()
        assert len(ids) == EVENTS and len(outcome.twice) == TWICE
        by_peer = Counter(ack.peer for ack in outcome.acknowledged)
        assert all(by_peer[node.name] > EVENTS // 5 for node in cluster), by_peer

        for received in listeners.wait_for(ids, cluster, seconds=30):
            assert received.closed is None, f"the node closed the client of {received.url} with {received.closed}"
            assert received.ids == ids
            received.check_once_and_rising()

        stored = poll(lambda: same(cluster, ids), 15, "all peers store the same copies")
        assert {event["type"] for event in stored.values()} == set(TYPES)
        check_doubles(stored, outcome)
        check_signals(cluster, stored)
        for received in listeners.received():
            assert len(received.events) == EVENTS, "something came after everything had come"


def same(cluster, ids) -> dict[str, dict]:
    stored = cluster.same_events()
    assert stored.keys() == ids, f"{len(ids - stored.keys())} lost, {len(stored.keys() - ids)} from nowhere"
    return stored


def check_doubles(stored, outcome):
    """An id that was posted to two nodes is one event: at least one response is 201, and later retries get 200."""
    statuses: dict[str, list[int]] = {}
    for ack in outcome.acknowledged:
        statuses.setdefault(ack.id, []).append(ack.status)
    for id, found in statuses.items():
        expected = 2 if id in outcome.twice else 1
        assert len(found) == expected and 201 in found, f"{id} got the statuses {found}"
    doubled = sum(found == [201, 201] for found in statuses.values())
    print(f"{doubled} of {len(outcome.twice)} ids were accepted by two peers at once")
    assert outcome.twice <= stored.keys()

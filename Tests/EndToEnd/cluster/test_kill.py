"""One of three nodes is killed under load.

The others keep serving and lose no acknowledged write. The node restarts empty and catches up within five seconds.
"""

import time

from programs.listeners import Listeners
from support import oracle
from support.cluster import poll
from support.signal_load import EVENTS, TWICE, check_signals
from support.workload import Load

BACK_WITHIN_S = 5


def test_a_killed_node_loses_no_acknowledged_write_and_catches_up(make_cluster):
    cluster = make_cluster(3).start()
    victim, survivors = cluster[1], [cluster[0], cluster[2]]
    names = {node.name for node in survivors}
    with Listeners(cluster, per_node=2) as listeners:
        load = Load(cluster, EVENTS, agents=50, twice=TWICE, seed="kill", always_own_ids=True)

        def kill():
            load.gone.add(victim.name)
            victim.kill()

        outcome = load.run(halfway=kill)
        assert not victim.running

        assert outcome.failures == [], "a request to a surviving peer failed"
        kept = outcome.ids(names)
        assert len(outcome.ids()) == EVENTS
        assert len(kept) > EVENTS // 2 and outcome.ids({victim.name}), "both kinds of peer took part"

        for received in listeners.wait_for(kept, survivors, seconds=30):
            assert received.closed is None, f"the node closed the client of {received.url} with {received.closed}"
            received.check_once_and_rising()
        poll(lambda: all(node.reachable() == 2 for node in survivors), 15, "the survivors know that they are two")
        replica = survivors[0].get("/api/cluster").json()["replica"]

        began = time.monotonic()
        victim.start()
        poll(lambda: victim.is_ready(3), BACK_WITHIN_S, "the peer is back and ready")
        before = {event["id"] for event in survivors[0].events()}
        poll(lambda: {event["id"] for event in victim.events()} >= before,
             began + BACK_WITHIN_S - time.monotonic(), "the peer holds everything again within 5 s of its start")
        print(f"whole again {time.monotonic() - began:.2f} s after its start")

        stored = poll(cluster.same_events, 10, "all peers store the same copies")
        assert kept <= stored.keys(), f"{len(kept - stored.keys())} acknowledged events are lost"
        assert stored.keys() <= outcome.ids()
        check_signals(cluster, stored)

        # The returning node causes no redelivery, and its new events reach all subscribers.
        fresh = victim.emit({"type": "ready", "scope": "back", "trace_id": "t", "agent_id": "a", "payload": {}})
        for received in listeners.wait_for(kept | {fresh["id"]}, survivors, seconds=10):
            received.check_once_and_rising()
            assert received.ids == stored.keys() | {fresh["id"]}
        shown = survivors[0].get("/api/cluster").json()
        assert shown["replica"] == replica
        back = [m for m in shown["members"] if m["name"] == victim.name and m["state"] == "alive"]
        assert len(back) == 1 and back[0]["replica"] == victim.get("/api/cluster").json()["replica"]
        assert fresh["replica"] == back[0]["replica"]
        assert all(oracle.stamp_ms(event) <= oracle.stamp_ms(fresh) for event in stored.values())

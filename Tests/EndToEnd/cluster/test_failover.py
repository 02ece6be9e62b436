"""Clients switch at random between three durable nodes, which are continually killed, partitioned and shut down.

Each client receives every matching event once, in causal order. `HYPHA_FAILOVER_SECONDS` sets the duration of the
faults, and `HYPHA_FAILOVER_SEED` seeds them.
"""

import collections
import os
import random
import time

from programs.failover_clients import ClientProcesses, Posted, ProcessConfig, matches
from support.durable import seed_of

SECONDS = float(os.environ.get("HYPHA_FAILOVER_SECONDS", "25"))
FILTERS = [
    {}, {"scope": "ui.>"}, {"scope": "*.login"}, {"types": ["reward", "test"]}, {"agents": ["w0", "w3"]},
    {"topic": ">"}, {"topic": "tasks.*.asked"}, {"topic": "tasks.>", "types": ["ask", "answer"]},
    {"topic": "notes", "agents": ["w1", "w2", "w4"]}, {"topic": "*.*"},
]


def client_processes(cluster, seed: str) -> ClientProcesses:
    """Two processes with six writers and 30 subscribers: three per filter, on both transports."""
    clients = [{"form": ["stream", "socket"][(n + n // 10) % 2], "filter": FILTERS[n % 10]} for n in range(30)]
    # Two of the subscribers that receive `ask` events publish replies.
    clients[6]["answers"], clients[15]["answers"] = "answerer-1", "answerer-2"
    peers = [(node.host, node.http) for node in cluster]
    return ClientProcesses([ProcessConfig(peers, clients[n::2], [f"w{w}" for w in range(n, 6, 2)], f"{seed}-{n}", pause_s=0.08)
                  for n in range(2)])


class Faults:
    """Injects random faults one at a time until a deadline. Afterwards all nodes are running and connected."""

    def __init__(self, cluster, hosts, seed: str):
        self.cluster, self.hosts, self.rng = cluster, hosts, random.Random(seed)
        self.counts: collections.Counter[str] = collections.Counter()

    def run(self, seconds: float):
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            fault = self.rng.choices([self.kill, self.kill_all, self.cut, self.cut_and_kill, self.leave],
                                      [5, 1, 4, 2, 2])[0]
            self.counts[fault.__name__] += 1
            fault()
            self.pause(0.2, 2)
            if self.rng.random() < 0.6:
                self.cluster.wait_ready(60)
        self.cluster.wait_ready(60)

    def pause(self, least: float, most: float):
        # This sleep randomises the timing of the faults. It does not wait for a condition.
        time.sleep(self.rng.uniform(least, most))

    def node(self):
        return self.rng.choice(self.cluster.nodes)

    def kill(self, node=None):
        node = node or self.node()
        assert node.running, f"{node.name} ended by itself with {node.child.returncode}:\n{node.log(20)}"
        node.kill()
        self.pause(0, 3)
        node.start()

    def kill_all(self):
        for node in self.cluster:
            node.kill()
        for node in self.rng.sample(self.cluster.nodes, 3):
            self.pause(0, 0.5)
            node.start()

    def cut(self):
        index = self.rng.randrange(3)
        self.hosts.cut(index)
        try:
            self.pause(1, 6)
        finally:
            self.hosts.join(index)

    def cut_and_kill(self):
        """Partitions one node, and kills that node or another during the partition."""
        index = self.rng.randrange(3)
        self.hosts.cut(index)
        try:
            self.pause(0.5, 3)
            self.kill()
            self.pause(0, 2)
        finally:
            self.hosts.join(index)

    def leave(self):
        node = self.node()
        node.end()
        self.pause(0, 2)
        node.start()


def test_clients_that_switch_nodes_get_every_event_once_in_causal_order(hosts, make_cluster):
    seed = seed_of("HYPHA_FAILOVER_SEED")
    cluster = make_cluster(3, durable=True, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses,
                           wrap=hosts.on).start(40)
    with client_processes(cluster, seed) as running:
        clients = [client for crew in running.configs for client in crew.clients]
        faults = Faults(cluster, hosts, seed)
        faults.run(SECONDS)
        posted = {posted["event"]["id"]: Posted(**posted) for posted in running.command("rest")}
        wanted = [{id for id, p in posted.items() if matches(client["filter"], p.event)} for client in clients]

        # After a timeout, the checks below name the client, its errors and the events that it lacks.
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline and any(count < len(ids) for count, ids in zip(running.command("count"), wanted)):
            time.sleep(0.25)
        # Let the clients switch nodes a few more times, which must not repeat any event.
        time.sleep(3)
        found = running.command("dump")
    print(f"{SECONDS:.0f} s with {dict(faults.counts)}: {len(posted)} events, "
          f"{sum(p.tries > 1 for p in posted.values())} of them posted more than once, "
          f"{sum(p.is_effect and bool(p.event['parent_ids']) for p in posted.values())} effects; "
          f"{sum(hops for _, hops, _ in found)} hops, {sum(len(received) for received, _, _ in found)} deliveries")
    assert len(posted) > 10 * SECONDS, "the load was too small to prove anything"
    copies = 0
    for client, ids, (received, hops, trouble) in zip(clients, wanted, found):
        assert not trouble, f"{client}: {trouble[:5]}"
        assert hops > SECONDS / 4, f"{client} hopped {hops} times"
        copies += check(client, ids, received, posted)
    print(f"{copies} deliveries of a second copy")


def check(client: dict, wanted: set[str], received: list, posted: dict[str, Posted]) -> int:
    """Asserts that a client received each matching event once, in causal order. Returns the number of allowed
    duplicates.

    An event that was retried at another node may be in two logs. A node that has only one copy cannot know that the
    client has seen the other, so this is the only duplicate that is allowed.
    """
    entries = collections.Counter((replica, seq) for _, replica, seq in received)
    twice = [entry for entry, count in entries.items() if count > 1]
    assert not twice, f"{client} got {len(twice)} entries twice, e.g. {twice[:3]}"
    # Ignore the events that nodes publish themselves, such as cluster.healed.
    received = [delivery for delivery in received if delivery[0] in posted]
    times = collections.Counter(id for id, _, _ in received)
    missing, beyond = wanted - times.keys(), times.keys() - wanted
    assert not missing and not beyond, f"{client}: {len(missing)} missing, {len(beyond)} beyond, of {len(wanted)}: " + str(
        [posted[id] for id in sorted(missing | beyond)[:3]])
    again = [id for id, count in times.items() if count > 1]
    assert all(posted[id].tries > 1 for id in again), f"{client} got an event twice that was accepted once"
    place: dict[str, int] = {}
    for at, (id, _, _) in enumerate(received):
        place.setdefault(id, at)
    for id, at in place.items():
        if posted[id].is_effect:
            late = [parent for parent in posted[id].event["parent_ids"] if place.get(parent, -1) > at]
            assert not late, f"{client} got {id} before its parents {late}: {posted[id].event}"
    return len(again)

"""Three nodes with the LAN profile under packet loss and jitter, a one-way partition, and a bridge partition.

The scenarios mostly wait, so they run concurrently on separate networks, and one pytest test waits for each.

Agents build causal chains. An agent waits until its last event is visible at another node, and posts the next one there
with the last as its parent. So a chain grows only while replication works, and no node may return an event before its
ancestors. Clients use a separate network without faults.
"""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
import requests

from programs.listeners import Listeners
from programs.switch import Switch
from support import netns, oracle
from support.cluster import Cluster, poll
from support.workload import Agent

A, B, C = 0, 1, 2
FAULTS = {"loss_rate": 0.05, "delay_ms": 5, "jitter_ms": 50}
# The most that the LAN profile lets a suspicion last: 6 × 4 s × max(1, log10 n), n = 3.
SUSPICION_S = 24
LOSSY_S = 20
ONE_WAY_S = 15
# The duration of the bridge scenario's phases: first without packet loss, then with it.
VOUCHED_S = 12
BRIDGE_S = 3 * SUSPICION_S
# The time within which every accepted event must reach all nodes, even while faults continue.
SPREAD_S = 30


class ChainBuilder(Agent):
    """An agent that builds one chain of events across the peers."""

    def __init__(self, name: str, nodes):
        super().__init__(name, f"weather-{name}", nodes)
        self.at, self.last = self.rng.choice(nodes), None
        self.accepted: list[str] = []
        # (source node, target node, time) for each step of the chain.
        self.hops: list[tuple[str, str, float]] = []

    def hop(self):
        here = self.rng.choice([node for node in self.nodes if node is not self.at])
        if self.last:
            poll(lambda: self.request(here, "GET", f"/api/events/{self.last}")[0] == 200, SPREAD_S,
                 f"{here.name} shows {self.last}, which {self.at.name} accepted", every=0.03)
            self.hops.append((self.at.name, here.name, time.monotonic()))
        status, seen = self.request(here, "GET", "/api/events?limit=10")
        assert status == 200, f"{here.name} returned {status} {seen}"
        self.known = [event["id"] for event in seen]
        event = self.event(own_id=self.rng.random() < 0.5)
        if self.last and self.last not in event.get("parent_ids", []):
            event["parent_ids"] = [self.last, *event.get("parent_ids", [])]
        status, response = self.post(here, event)
        assert status == 201, f"{here.name} returned {status} {response} to {event}"
        self.at, self.last = here, response["id"]
        self.accepted.append(response["id"])


class ChainBuilders:
    """Runs `count` chain-building agents, each with a pause between its steps, until they are stopped."""

    def __init__(self, nodes, count: int, pause_s: float):
        self.agents = [ChainBuilder(f"traveller-{n}", list(nodes)) for n in range(count)]
        self.pause_s, self.stopped = pause_s, threading.Event()
        self.pool = ThreadPoolExecutor(max_workers=count)
        self.walks = [self.pool.submit(self.walk, agent) for agent in self.agents]

    def walk(self, agent: ChainBuilder):
        try:
            while not self.stopped.wait(self.pause_s):
                agent.hop()
        finally:
            agent.close()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stopped.set()
        self.pool.shutdown()

    def run_for(self, seconds: float):
        """Lets the agents run for `seconds`. Fails as soon as one of them fails."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            time.sleep(min(0.2, left))
            for walk in self.walks:
                if walk.done():
                    walk.result()

    def stop(self) -> set[str]:
        """Stops the agents and returns the ids of all accepted events."""
        self.stopped.set()
        for walk in self.walks:
            walk.result()
        return {id for agent in self.agents for id in agent.accepted}

    def hops(self, source, target, since: float = 0) -> int:
        """The number of chain steps from `source` to `target` since a given time."""
        return sum(hop[:2] == (source.name, target.name) and hop[2] >= since
                   for agent in self.agents for hop in agent.hops)


@dataclass
class DeathReport:
    """The observed period during which one node reported another as dead."""

    observer: str
    subject: str
    since: float
    until: float


class MembershipMonitor:
    """Polls every node's view of the membership."""

    EVERY_S = 0.25

    def __init__(self, nodes):
        self.nodes, self.looks, self.death_reports = list(nodes), 0, []
        self.suspected: set[tuple[str, str]] = set()
        self.ended = threading.Event()
        self.pool = ThreadPoolExecutor(max_workers=1)
        self.task = self.pool.submit(self.watch)

    def watch(self):
        with requests.Session() as session:
            session.trust_env = False
            open_now: dict[tuple[str, str], DeathReport] = {}
            while not self.ended.wait(self.EVERY_S):
                for node in self.nodes:
                    shown = session.get(f"{node.url}/api/cluster", timeout=20).json()
                    self.see(node.name, shown["members"], open_now)
                self.looks += 1

    def see(self, observer: str, members: list[dict], open_now: dict):
        now = time.monotonic()
        for member in members:
            pair = (observer, member["name"])
            if member["state"] == "suspect":
                self.suspected.add(pair)
            if member["state"] != "dead":
                open_now.pop(pair, None)
            elif pair in open_now:
                open_now[pair].until = now
            else:
                open_now[pair] = DeathReport(*pair, now, now)
                self.death_reports.append(open_now[pair])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.ended.set()
        self.pool.shutdown()

    def end(self) -> list[DeathReport]:
        self.ended.set()
        self.task.result()
        assert self.looks > 10, "the membership was polled too rarely"
        return self.death_reports


def deaths_in_logs(cluster) -> list[str]:
    return [f"{node.name}: {line}" for node in cluster
            for line in node.log_path.read_text().splitlines() if " is dead, according to " in line]


def check_equal(cluster, accepted: set[str]) -> dict[str, dict]:
    """Asserts that all nodes have identical state that matches the oracle, and returns the events by id."""
    stored = cluster.same_events()
    assert stored.keys() == accepted, (
        f"{len(accepted - stored.keys())} of {len(accepted)} are missing, {len(stored.keys() - accepted)} from nowhere"
    )
    paths = ["/api/events?limit=1000"]
    paths += [f"/api/events/scope/{scope}" for scope in sorted({event["scope"] for event in stored.values()})]
    for path in paths:
        bodies = [node.get(path).content for node in cluster]
        assert bodies == [bodies[0]] * len(bodies), f"{path} is not the same to the byte"
    newest = max(oracle.stamp_ms(event) for event in stored.values())
    for at in (newest - 5_000, newest, newest + 180_000):
        oracle.check(cluster.same_signals(at), stored.values(), at)
    return stored


def check_converged(cluster, listeners, accepted: set[str]):
    """Waits until all peers are equal, then asserts what each listener received."""
    began = time.monotonic()
    stored = poll(lambda: check_equal(cluster, accepted), SPREAD_S, "all peers show the same", every=0.1)
    print(f"{len(stored)} events equal after {time.monotonic() - began:.1f} s")
    for received in listeners.wait_for(accepted, cluster, seconds=SPREAD_S):
        assert received.closed is None, f"the client of {received.url} was closed with {received.closed}"
        assert received.ids == accepted
        received.check_once_and_rising()
        received.check_causes_first(stored)
    poll(lambda: [node.reachable() for node in cluster] == [3, 3, 3], SUSPICION_S, "everybody trusts everybody")


@contextlib.contextmanager
def three_hosts(name: str, directory):
    """Three ready nodes connected by a `Switch`. A failure includes the end of their logs."""
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(netns.SwitchedHosts(3))
        stack.enter_context(hosts.inside_hub())
        switch = stack.enter_context(Switch(hosts, seed=name))
        cluster = Cluster(3, directory, profile="lan", hosts=hosts.client_addresses,
                          gossip_hosts=hosts.peer_addresses, wrap=hosts.on)
        stack.callback(cluster.stop)
        try:
            yield switch, cluster.start(40)
            assert all(node.running for node in cluster)
        except Exception as error:
            logs = "\n".join(f"--- log of {node.name}\n{node.log()}" for node in cluster)
            raise AssertionError(f"{name}: {error!r}\nframes: {switch.counts()}\n{logs}") from error


def packet_loss(directory):
    with three_hosts("loss", directory) as (switch, cluster), Listeners(cluster, per_node=2) as listeners:
        switch.set_all(**FAULTS)
        with MembershipMonitor(cluster) as watch, ChainBuilders(cluster, count=8, pause_s=0.05) as builders:
            builders.run_for(LOSSY_S)
            poll(lambda: all(count.passed > 500 for count in switch.counts().values()), 120, "each link has carried enough")
            accepted = builders.stop()
            # The faults stay on, because the nodes must converge without a quiet period.
            check_converged(cluster, listeners, accepted)
            assert watch.end() == [] and deaths_in_logs(cluster) == [], "a node was declared dead"
        assert len(accepted) > 200, "too few events"
        for (source, target), count in switch.counts().items():
            assert builders.hops(cluster[source], cluster[target]) > 10, "too few hops"
            carried = count.passed + count.lost
            # Losses are binomial with a rate of 5 %. Five standard deviations fail once in two million links.
            assert abs(count.lost - 0.05 * carried) < 5 * (0.05 * 0.95 * carried) ** 0.5, count
            assert carried > 500 and count.overtook > 20, count
            assert count.overflowed == 0


def one_way(directory):
    with three_hosts("one-way", directory) as (switch, cluster), Listeners(cluster, per_node=2) as listeners:
        with MembershipMonitor(cluster) as watch, ChainBuilders(cluster, count=6, pause_s=0.1) as builders:
            builders.run_for(3)
            switch.set(A, B, cut=True)
            cut_at = time.monotonic()
            builders.run_for(ONE_WAY_S)
            assert builders.hops(cluster[A], cluster[B], since=cut_at) > 3, "writes at A did not reach B through C"
            assert builders.hops(cluster[B], cluster[A], since=cut_at) > 3, "writes at B did not reach A"
            during = switch.counts()
            switch.set(A, B, cut=False)
            builders.run_for(5)
            check_converged(cluster, listeners, builders.stop())
            death_reports = watch.end()
        print(f"dead: {death_reports}, suspected: {sorted(watch.suspected)}, logs: {deaths_in_logs(cluster)}")
        for accusation in death_reports:
            assert accusation.until - accusation.since <= ONE_WAY_S + SUSPICION_S, accusation
        assert during[A, B].cut > 10, "the cut cut nothing"
        assert all(count.cut == 0 for pair, count in during.items() if pair != (A, B))


def bridge(directory):
    with three_hosts("bridge", directory) as (switch, cluster), Listeners(cluster, per_node=2) as listeners:
        switch.set_all(**{**FAULTS, "loss_rate": 0})
        with MembershipMonitor(cluster) as watch, ChainBuilders(cluster, count=4, pause_s=0.3) as builders:
            builders.run_for(2)
            switch.set(A, C, cut=True)
            switch.set(C, A, cut=True)
            cut_at, before = time.monotonic(), switch.counts()
            failed_before = failed_probes(cluster)
            builders.run_for(VOUCHED_S)
            # A node probes once a second, and every second probe crosses the cut. These probes succeed only because B
            # probes indirectly. Allow one failure for a busy machine.
            failed = failed_probes(cluster) - failed_before
            assert failed <= 1, f"{failed:.0f} failed probes: do indirect probes work?"

            switch.set_all(**FAULTS)
            builders.run_for(BRIDGE_S)
            assert builders.hops(cluster[A], cluster[C], since=cut_at) > 5, "A's events did not get to C over B"
            assert builders.hops(cluster[C], cluster[A], since=cut_at) > 5, "C's events did not get to A over B"
            during = switch.counts()
            for pair in ((A, C), (C, A)):
                assert during[pair].cut - before[pair].cut > BRIDGE_S / 4, "too few packets were sent across the cut"
            assert watch.death_reports == [] and deaths_in_logs(cluster) == [], "a node was declared dead"
            switch.set(A, C, cut=False)
            switch.set(C, A, cut=False)
            builders.run_for(3)
            check_converged(cluster, listeners, builders.stop())
            assert watch.end() == [] and deaths_in_logs(cluster) == [], "a node was declared dead"
        print(f"failed probes without loss: {failed:.0f}, suspected with it: {sorted(watch.suspected)}")
        assert all(count.cut == 0 for pair, count in during.items() if B in pair)


def failed_probes(cluster) -> float:
    return sum(node.metric("hypha_probes_failed_total") for node in cluster)


@pytest.fixture(scope="module")
def scenarios(request, tmp_path_factory):
    """The chosen tests' scenarios, by name, on their way: the long one, and beside it the others one by one."""
    netns.require()
    chosen = {item.originalname for item in request.session.items}
    with ThreadPoolExecutor(max_workers=2) as pool:
        yield {
            test: pool.submit(scenario, tmp_path_factory.mktemp(scenario.__name__))
            for test, scenario in ((test_bridge.__name__, bridge), (test_packet_loss.__name__, packet_loss),
                                   (test_one_way_cut.__name__, one_way))
            if test in chosen
        }


@pytest.fixture
def scenario(scenarios, request):
    return scenarios[request.node.originalname]


def test_packet_loss(scenario):
    """With constant 5 % packet loss and up to 50 ms of jitter, the nodes converge and none is declared dead.

    Each subscriber receives each event once, in causal order.
    """
    scenario.result()


@pytest.mark.soak
def test_one_way_cut(scenario):
    """Packets from A to B are dropped for 15 seconds, while those from B to A arrive.

    All nodes keep accepting writes. TCP needs both directions, so writes between A and B travel through C. The nodes
    converge after the partition heals. A node may be declared dead, but for no longer than the partition plus one
    suspicion timeout.
    """
    scenario.result()


@pytest.mark.soak
def test_bridge(scenario):
    """A and C cannot reach each other but both reach B, for three times the longest suspicion, with loss and jitter.

    No node is ever declared dead: B probes indirectly, so no probe fails without packet loss, and it relays
    refutations. Writes between A and C travel through B, and the nodes converge after the partition heals.
    """
    scenario.result()

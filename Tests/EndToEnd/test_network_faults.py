"""Three hosts in bad weather: loss and jitter, a one-way cut, and a bridge, between real peers on the LAN profile.

The scenarios spend their time waiting, so they run beside each other, each with a network of its own; one pytest test
waits for each. The agents hop between the peers and build chains: each event is posted at another peer than the one
before, once the agent has seen that one there, and names it as a parent. So a chain grows only while what one peer
accepted reaches the next, and no peer may show any link of it before those it hangs on.

Clients reach the peers over a network of their own, which has no weather.
"""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
import requests

import netns
import oracle
from cluster import Cluster, poll
from listeners import Listeners
from switch import Switch
from workload import Agent

A, B, C = 0, 1, 2
WEATHER = {"loss_rate": 0.05, "delay_ms": 5, "jitter_ms": 50}
# The most that the LAN profile lets a suspicion last: 6 × 4 s × max(1, log10 n), n = 3.
SUSPICION_S = 24
STORM_S = 20
ONE_WAY_S = 15
# Of the bridge: without loss, then with it.
VOUCHED_S = 12
BRIDGE_S = 3 * SUSPICION_S
# After this long everything that was accepted is everywhere, when it storms or no more than a moment ago.
SPREAD_S = 30


class Traveller(Agent):
    """An agent that builds one chain of events across the peers."""

    def __init__(self, name: str, nodes):
        super().__init__(name, f"weather-{name}", nodes)
        self.at, self.last = self.rng.choice(nodes), None
        self.accepted: list[str] = []
        # From one peer's name to another's: the moments at which the chain was carried on there.
        self.hops: list[tuple[str, str, float]] = []

    def hop(self):
        here = self.rng.choice([node for node in self.nodes if node is not self.at])
        if self.last:
            poll(lambda: self.request(here, "GET", f"/api/events/{self.last}")[0] == 200, SPREAD_S,
                 f"{here.name} shows {self.last}, which {self.at.name} accepted", every=0.03)
            self.hops.append((self.at.name, here.name, time.monotonic()))
        status, seen = self.request(here, "GET", "/api/events?limit=10")
        assert status == 200, f"{here.name} answered {status} {seen}"
        self.known = [event["id"] for event in seen]
        event = self.event(own_id=self.rng.random() < 0.5)
        if self.last and self.last not in event.get("parent_ids", []):
            event["parent_ids"] = [self.last, *event.get("parent_ids", [])]
        status, response = self.post(here, event)
        assert status == 201, f"{here.name} answered {status} {response} to {event}"
        self.at, self.last = here, response["id"]
        self.accepted.append(response["id"])


class Travellers:
    """`count` agents hopping, each with a pause between its hops, until told to stop."""

    def __init__(self, nodes, count: int, pause_s: float):
        self.agents = [Traveller(f"traveller-{n}", list(nodes)) for n in range(count)]
        self.pause_s, self.stopped = pause_s, threading.Event()
        self.pool = ThreadPoolExecutor(max_workers=count)
        self.walks = [self.pool.submit(self.walk, agent) for agent in self.agents]

    def walk(self, agent: Traveller):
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

    def travel(self, seconds: float):
        """Lets them go on for so long; fails at once with the first that failed."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            time.sleep(min(0.2, left))
            for walk in self.walks:
                if walk.done():
                    walk.result()

    def stop(self) -> set[str]:
        """Ends their travels and returns the ids of all that was accepted."""
        self.stopped.set()
        for walk in self.walks:
            walk.result()
        return {id for agent in self.agents for id in agent.accepted}

    def hops(self, source, target, since: float = 0) -> int:
        """How often an event that `source` had accepted since a moment was answered at `target`."""
        return sum(hop[:2] == (source.name, target.name) and hop[2] >= since
                   for agent in self.agents for hop in agent.hops)


@dataclass
class Accusation:
    """How long, as far as was seen, one peer showed another as dead."""

    observer: str
    subject: str
    since: float
    until: float


class Watch:
    """Looks at every peer's view of the members again and again."""

    EVERY_S = 0.25

    def __init__(self, nodes):
        self.nodes, self.looks, self.accusations = list(nodes), 0, []
        self.suspected: set[tuple[str, str]] = set()
        self.ended = threading.Event()
        self.pool = ThreadPoolExecutor(max_workers=1)
        self.task = self.pool.submit(self.watch)

    def watch(self):
        with requests.Session() as session:
            session.trust_env = False
            open_now: dict[tuple[str, str], Accusation] = {}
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
                open_now[pair] = Accusation(*pair, now, now)
                self.accusations.append(open_now[pair])

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.ended.set()
        self.pool.shutdown()

    def end(self) -> list[Accusation]:
        self.ended.set()
        self.task.result()
        assert self.looks > 10, "nobody looked"
        return self.accusations


def deaths_in_logs(cluster) -> list[str]:
    return [f"{node.name}: {line}" for node in cluster
            for line in node.log_path.read_text().splitlines() if " is dead, says " in line]


def check_equal(cluster, accepted: set[str]) -> dict[str, dict]:
    """Asserts that all peers show the same, to the byte, and what the oracle says; returns the events by id."""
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
    for heard in listeners.wait_for(accepted, cluster, seconds=SPREAD_S):
        assert heard.closed is None, f"the client of {heard.url} was closed with {heard.closed}"
        assert heard.ids == accepted
        heard.check_once_and_rising()
        heard.check_causes_first(stored)
    poll(lambda: [node.reachable() for node in cluster] == [3, 3, 3], SUSPICION_S, "everybody trusts everybody")


@contextlib.contextmanager
def three_hosts(name: str, directory):
    """Three peers behind a switch, reachable and ready; a failure tells the end of their logs."""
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


def storm(directory):
    with three_hosts("storm", directory) as (switch, cluster), Listeners(cluster, per_node=2) as listeners:
        switch.set_all(**WEATHER)
        with Watch(cluster) as watch, Travellers(cluster, count=8, pause_s=0.05) as travellers:
            travellers.travel(STORM_S)
            accepted = travellers.stop()
            # The weather stays: to converge is not left to the quiet after it.
            check_converged(cluster, listeners, accepted)
            assert watch.end() == [] and deaths_in_logs(cluster) == [], "somebody was called dead"
        assert len(accepted) > 200, "too few events"
        for (source, target), count in switch.counts().items():
            assert travellers.hops(cluster[source], cluster[target]) > 10, "too few hops"
            carried = count.passed + count.lost
            assert carried > 500 and 0.03 < count.lost / carried < 0.08 and count.overtook > 20, count
            assert count.overflowed == 0


def one_way(directory):
    with three_hosts("one-way", directory) as (switch, cluster), Listeners(cluster, per_node=2) as listeners:
        with Watch(cluster) as watch, Travellers(cluster, count=6, pause_s=0.1) as travellers:
            travellers.travel(3)
            switch.set(A, B, cut=True)
            cut_at = time.monotonic()
            travellers.travel(ONE_WAY_S)
            assert travellers.hops(cluster[A], cluster[B], since=cut_at) > 3, "what A accepted did not get to B over C"
            assert travellers.hops(cluster[B], cluster[A], since=cut_at) > 3, "what B accepted did not get to A"
            during = switch.counts()
            switch.set(A, B, cut=False)
            travellers.travel(5)
            check_converged(cluster, listeners, travellers.stop())
            accusations = watch.end()
        print(f"dead: {accusations}, suspected: {sorted(watch.suspected)}, logs: {deaths_in_logs(cluster)}")
        for accusation in accusations:
            assert accusation.until - accusation.since <= ONE_WAY_S + SUSPICION_S, accusation
        assert during[A, B].cut > 10, "the cut cut nothing"
        assert all(count.cut == 0 for pair, count in during.items() if pair != (A, B))


def bridge(directory):
    with three_hosts("bridge", directory) as (switch, cluster), Listeners(cluster, per_node=2) as listeners:
        switch.set_all(**{**WEATHER, "loss_rate": 0})
        with Watch(cluster) as watch, Travellers(cluster, count=4, pause_s=0.3) as travellers:
            travellers.travel(2)
            switch.set(A, C, cut=True)
            switch.set(C, A, cut=True)
            cut_at, before = time.monotonic(), switch.counts()
            failed_before = failed_probes(cluster)
            travellers.travel(VOUCHED_S)
            # Every other of a peer's probes, one a second, is for the peer across the cut. Each of them would fail, did
            # B not probe on its behalf; a machine that is busy elsewhere may spoil one.
            failed = failed_probes(cluster) - failed_before
            assert failed <= 1, f"{failed:.0f} failed probes: is nobody asked to help?"

            switch.set_all(**WEATHER)
            travellers.travel(BRIDGE_S)
            assert travellers.hops(cluster[A], cluster[C], since=cut_at) > 5, "A's events did not get to C over B"
            assert travellers.hops(cluster[C], cluster[A], since=cut_at) > 5, "C's events did not get to A over B"
            during = switch.counts()
            for pair in ((A, C), (C, A)):
                assert during[pair].cut - before[pair].cut > BRIDGE_S / 4, "nobody looked across the cut"
            assert watch.accusations == [] and deaths_in_logs(cluster) == [], "somebody was called dead"
            switch.set(A, C, cut=False)
            switch.set(C, A, cut=False)
            travellers.travel(3)
            check_converged(cluster, listeners, travellers.stop())
            assert watch.end() == [] and deaths_in_logs(cluster) == [], "somebody was called dead"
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
            for test, scenario in ((test_bridge.__name__, bridge), (test_storm.__name__, storm),
                                   (test_one_way_cut.__name__, one_way))
            if test in chosen
        }


@pytest.fixture
def scenario(scenarios, request):
    return scenarios[request.node.originalname]


def test_storm(scenario):
    """5 % of all frames lost and up to 50 ms of jitter, all the time: all converges while it storms, each listener
    hears each event once and no child before its parent, and nobody is called dead."""
    scenario.result()


@pytest.mark.soak
def test_one_way_cut(scenario):
    """What A sends to B vanishes for 15 seconds; what B sends to A arrives.

    Promised: every peer goes on taking writes; what A and B accept still reaches the other, by way of C, since a TCP
    connection needs both directions; all is equal after the heal; and no peer shows another as dead for longer than
    the cut and a suspicion together. Not promised: that nobody is ever called dead.
    """
    scenario.result()


@pytest.mark.soak
def test_bridge(scenario):
    """A and C are cut off from each other, both see B, for three times the longest suspicion, with loss and jitter.

    Nobody is ever called dead by anybody: B probes on the others' behalf, so that without loss no probe fails at all,
    and carries their refutations; what A accepts reaches C by way of B and the other way round; and all is equal after
    the heal.
    """
    scenario.result()

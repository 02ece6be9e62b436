"""Queue groups on three nodes.

Without faults, each event goes to exactly one consumer. With kills and partitions, it goes to at least one, and every
redelivery must have a cause. `HYPHA_GROUP_EVENTS` sets the number of events in the two large tests, and
`HYPHA_GROUP_SEED` seeds the faults.
"""

import collections
import http.client
import json
import os
import random
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from programs.consumers import ConsumerConfig, Delivery
from programs.failover_clients import ClientProcesses
from support.cluster import poll
from support.durable import seed_of
from support.events import bus, ids, topic
from support.readers import EventStream, post_all
from support.workload import Agent
from support.ws import Client

EVENTS = int(os.environ.get("HYPHA_GROUP_EVENTS", "4000"))
DEADLINE_MS = 5_000


def consumer_processes(cluster, group: str, on: str, options: dict, seed: str = "s", stay_s: float = 0) -> ClientProcesses:
    """Twelve consumers in two processes, four at each peer to begin with, three of them on event streams."""
    consumers = [{"name": f"c{n}", "form": "stream" if n % 4 == 3 else "socket", "at": n % 3} for n in range(12)]
    peers = [(node.host, node.http) for node in cluster]
    return ClientProcesses([ConsumerConfig(peers, consumers[n::2], group, {"topic": on}, options, seed, stay_s) for n in range(2)],
                           "programs.consumers")


def wait_for_consumers(cluster, group: str, count: int):
    for node in cluster:
        poll(lambda: node.get(f"/api/groups/{group}").json().get("consumers") == count, 20,
             f"{node.name} knows of {count} consumers")


class Consumer(Client):
    """One consumer of a group on `/ws`."""

    def __init__(self, node, group: str, filter: dict, agent: str | None = None, **options):
        super().__init__(node)
        self.group = group
        if agent:
            self.send({"type": "identify", "agent_id": agent})
        self.send({"type": "subscribe", "group": group, "filter": filter, "ref": "s", **options})
        self.answer = self.read()
        while self.answer.get("ref") != "s":
            self.answer = self.read()

    def ack(self, *events: dict):
        self.send({"type": "ack", "group": self.group, "ids": ids(events)})

    def taken(self, count: int) -> list[dict]:
        """Receives and acknowledges `count` deliveries."""
        found = [self.next("event") for _ in range(count)]
        self.ack(*(message["data"] for message in found))
        return found


def state(node, group: str) -> dict:
    reply = node.get(f"/api/groups/{group}")
    assert reply.status_code == 200, reply.text
    return reply.json()


def name() -> str:
    return f"g-{uuid.uuid4()}"


# Single features


def test_each_group_delivers_each_event_to_one_consumer(three):
    on, first, second = topic(), name(), name()
    with (Consumer(three[0], first, {"topic": on}) as a, Consumer(three[1], first, {"topic": on}) as b,
          Consumer(three[2], second, {"topic": on}) as c):
        for node in three:
            poll(lambda: state(node, first)["consumers"] == 2 and state(node, second)["consumers"] == 1, 10, "known")
        sent = [three[n % 3].emit(bus(on, data={"n": n})) for n in range(12)]
        alone = c.taken(12)
        assert sorted(ids(m["data"] for m in alone)) == sorted(ids(sent))
        assert all(m["group"] == second and m["attempt"] == 1 for m in alone)
        poll(lambda: sum(state(node, second)["acked"] for node in three) == 12, 10, "all acknowledged")
        shared = [m["data"] for consumer in (a, b) for m in consumer.until_pong() if m["type"] == "event"]
        assert sorted(ids(shared)) == sorted(ids(sent)), "each to one of the two"
        assert [three[0].get(f"/api/events/{e['id']}").json() for e in shared] == shared


def test_a_nack_causes_redelivery_and_the_last_attempt_a_dead_letter(three):
    on, group = topic(), name()
    letters = f"hypha.dead_letters.{group}"
    with EventStream(three[2], {"topic": letters}) as stream, \
            Consumer(three[0], group, {"topic": on}, max_attempts=3, ack_deadline_ms=60_000) as consumer:
        stream.read()
        sent = three[1].emit(bus(on, data={"n": 7}))
        for attempt in (1, 2, 3):
            message = consumer.next("event")
            assert (message["data"], message["attempt"]) == (sent, attempt)
            consumer.send({"type": "nack", "group": group, "id": sent["id"]})
        letter = stream.event()
        assert letter["topic"] == letters and letter["correlation_id"] == sent["id"]
        assert letter["data"]["event"] == sent and letter["data"]["attempts"] == 3 and letter["data"]["group"] == group
        poll(lambda: sum(state(node, group)["dead_lettered"] for node in three) == 1, 10, "counted")
        other = three[1].emit(bus(on))
        assert consumer.next("event")["data"] == other, "the dead one does not come again"
        consumer.ack(other)


def test_an_event_that_reuses_an_id_gets_its_own_dead_letter(three):
    on, group, reused = topic(), name(), str(uuid.uuid4())
    with EventStream(three[0], {"topic": f"hypha.dead_letters.{group}"}) as stream, \
            Consumer(three[0], group, {"topic": on}, max_attempts=1) as consumer:
        stream.read()
        for number in (1, 2):
            sent = three[0].emit(bus(on, id=reused, data={"n": number}))
            assert consumer.next("event")["data"] == sent
            consumer.send({"type": "nack", "group": group, "id": reused})
            assert stream.event()["data"]["event"] == sent, number
            # A purge frees the id before the deduplication window ends.
            assert three[0].post("/api/purges", {"topic": on}).ok


def test_a_missed_deadline_reassigns_the_event(three):
    on, group = topic(), name()
    with Consumer(three[0], group, {"topic": on}, ack_deadline_ms=300, max_attempts=50) as sleeper:
        sent = three[0].emit(bus(on))
        assert sleeper.next("event")["attempt"] == 1
        with Consumer(three[1], group, {"topic": on}) as worker:
            sleeper.send({"type": "unsubscribe", "group": group, "ref": "u"})
            message = worker.next("event")
            assert message["data"] == sent and message["attempt"] >= 2
            worker.ack(sent)
            poll(lambda: sum(state(node, group)["acked"] for node in three) == 1, 10, "acknowledged")


def test_the_events_of_a_disconnected_consumer_are_reassigned_immediately(three):
    on, group = topic(), name()
    with Consumer(three[0], group, {"topic": on}, ack_deadline_ms=600_000, max_in_flight=2) as first:
        sent = [three[0].emit(bus(on, data={"n": n})) for n in range(6)]
        held = [first.next("event")["data"] for _ in range(2)]
        assert ids(held) == ids(sent[:2])
        assert first.until_pong() == [], "no more than max_in_flight"
    with Consumer(three[2], group, {"topic": on}) as second:
        found = second.taken(6)
        assert sorted(ids(m["data"] for m in found)) == sorted(ids(sent))
        assert {m["data"]["id"]: m["attempt"] for m in found} == {
            e["id"]: 2 if e in held else 1 for e in sent}


def test_any_node_accepts_an_ack(three):
    on, group = topic(), name()
    with Consumer(three[0], group, {"topic": on}, ack_deadline_ms=600_000) as consumer:
        sent = [three[n].emit(bus(on)) for n in range(3)]
        got = [consumer.next("event")["data"] for _ in sent]
        for node in three:
            poll(lambda: node.get(f"/api/events/{got[2]['id']}").status_code == 200, 10, "it is everywhere")
        reply = three[2].post(f"/api/groups/{group}/ack", {"ids": ids(got)})
        assert reply.status_code == 200 and reply.json() == {"acked": 3, "unknown": []}, reply.text
        for node in three:
            poll(lambda: state(node, group)["open"] == 0, 10, f"{node.name} knows that all is done")


def test_a_stream_can_acknowledge_automatically(three):
    on, group = topic(), name()
    with EventStream(three[1], {"topic": on, "ack": "auto"}, agent="ada", group=group) as stream:
        assert stream.next("subscribed")["group"] == group
        sent = [three[n % 3].emit(bus(on, data={"n": n})) for n in range(9)]
        found = [stream.next("event") for _ in sent]
        assert sorted(ids(m["data"] for m in found)) == sorted(ids(sent))
        poll(lambda: sum(state(node, group)["acked"] for node in three) == 9, 10, "acknowledged")


def test_a_group_starts_with_its_first_consumer_and_retains_events_for_the_next(three):
    on, group = topic(), name()
    three[0].emit(bus(on))
    with Consumer(three[0], group, {"topic": on}) as consumer:
        assert consumer.until_pong() == [], "the group does not deliver events from before its creation"
    for node in three:
        poll(lambda: node.get(f"/api/groups/{group}").status_code == 200, 10, f"{node.name} knows the group")
    waited = [node.emit(bus(on)) for node in three]
    poll(lambda: sum(state(node, group)["pending"] for node in three) >= 3, 10, "they wait")
    with Consumer(three[1], group, {"topic": on}) as consumer:
        assert sorted(ids(m["data"] for m in consumer.taken(3))) == sorted(ids(waited))


def test_invalid_requests_are_refused(three):
    on, group = topic(), name()
    with Consumer(three[0], group, {"topic": on}, takeover="majorityOnly") as consumer:
        assert consumer.answer["type"] == "subscribed"
        for options, word in [({"filter": {"topic": "other"}}, "filter"), ({"takeover": "never"}, "takeover"),
                           ({"ack_deadline_ms": 1}, "ack_deadline_ms"), ({"max_in_flight": 0}, "max_in_flight"),
                           ({"cursor": ""}, "cursor"), ({"filters": [{"topic": "a"}, {"topic": "b"}], "filter": None}, "filter")]:
            consumer.send({"type": "subscribe", "group": group, "filter": {"topic": on}, "ref": "w", **options})
            error = consumer.next("error")
            assert word in error["message"], error
        consumer.send({"type": "ack", "group": group, "id": "no id", "ref": "a"})
        assert "id" in consumer.next("error")["message"]
        unknown = str(uuid.uuid4())
        consumer.send({"type": "ack", "group": group, "id": unknown, "ref": "b"})
        assert consumer.next("acked")["unknown"] == [unknown]
    assert three[0].get("/api/groups/never-made").status_code == 404
    assert three[0].post("/api/groups/never-made/ack", {"id": unknown}).status_code == 404
    assert three[0].get(f"/api/stream?topic={on}&group={group}&takeover=perhaps").status_code == 400


def test_deleting_a_group_notifies_its_consumers(three):
    on, group = topic(), name()
    with Consumer(three[0], group, {"topic": on}) as here, Consumer(three[1], group, {"topic": on}) as there:
        poll(lambda: three[2].request("DELETE", f"/api/groups/{group}").status_code == 204, 10, "deleted at a third")
        assert here.next("left")["group"] == there.next("left")["group"] == group
    for node in three:
        poll(lambda: node.get(f"/api/groups/{group}").status_code == 404, 10, f"{node.name} forgets it")
        assert group not in [g["group"] for g in node.get("/api/groups").json()]


def test_an_event_sent_to_a_stream_stays_open_until_it_is_acknowledged(one):
    """If a stream consumer dies with unacknowledged events, the other consumer receives them."""
    on, group = topic(), name()
    dead, worker = (EventStream(one, {"topic": on}, group=group) for _ in range(2))
    with worker:
        sent = {one.emit(bus(on, data=n))["id"] for n in range(40)}
        dead.close()
        done = set()
        while done != sent:
            done.add(worker.next("event", past=("cursor", "comment", "subscribed"))["data"]["id"])
            one.post(f"/api/groups/{group}/ack", {"ids": list(done)})


# Under load


def deliveries(running: ClientProcesses) -> dict[str, list[Delivery]]:
    """The deliveries of each event, in chronological order."""
    found = collections.defaultdict(list)
    for delivery in sorted((Delivery(**d) for d in running.command("dump")), key=lambda d: d.moment):
        found[delivery.id].append(delivery)
    return dict(found)


def handled(running: ClientProcesses) -> set[str]:
    return {id for part in running.command("count") for id in part}


def test_without_faults_every_event_is_handled_exactly_once(make_cluster):
    cluster = make_cluster(3).start()
    on, group = topic(), name()
    with consumer_processes(cluster, group, on, {"ack_deadline_ms": 60_000}) as running:
        wait_for_consumers(cluster, group, 12)
        began = time.monotonic()
        with ThreadPoolExecutor(3) as pool:
            parts = [pool.submit(post_all, node, [bus(on, data={"n": n}) for n in range(i, EVENTS, 3)])
                     for i, node in enumerate(cluster)]
            sent = {e["id"] for part in parts for e in part.result()}
        poll(lambda: len(handled(running)) == len(sent), 60 + EVENTS / 100, "every event is handled", every=0.25)
        seconds = time.monotonic() - began
        poll(lambda: sum(state(node, group)["acked"] for node in cluster) == len(sent), 20, "every ack has come")
        for node in cluster:
            poll(lambda: state(node, group)["open"] == 0, 20, f"{node.name} knows that all is done")
            assert state(node, group)["in_flight"] == state(node, group)["pending"] == 0
        found = deliveries(running)
        assert not running.command("trouble")
    assert found.keys() == sent and len(sent) == EVENTS
    assert all(len(of_one) == 1 and of_one[0].attempt == 1 for of_one in found.values()), "exactly once, at first try"
    counts = collections.Counter(d.consumer for of_one in found.values() for d in of_one)
    print(f"{EVENTS} events in {seconds:.1f} s, by consumer {dict(sorted(counts.items()))}")
    # Faster consumers receive more events, so the distribution depends on the machine.
    assert len(counts) == 12, "a consumer received no events"
    # An assignment to a consumer without free capacity does not count as a delivery.
    totals = collections.Counter()
    for node in cluster:
        totals.update({key: state(node, group)[key] for key in ("delivered", "acked", "redelivered", "dead_lettered")})
    assert totals == {"delivered": EVENTS, "acked": EVENTS, "redelivered": 0, "dead_lettered": 0}


class Faults:
    """Injects kills and partitions one at a time until it is stopped, and records when each began and ended."""

    def __init__(self, cluster, hosts, seed: str):
        self.cluster, self.hosts, self.rng = cluster, hosts, random.Random(seed)
        self.gone: list[tuple[str, float, float]] = []
        self.stopping, self.failure = threading.Event(), None
        self.thread = threading.Thread(target=self.work, daemon=True)

    def __enter__(self):
        self.thread.start()
        return self

    def __exit__(self, *_):
        self.stopping.set()
        self.thread.join(120)
        assert not self.thread.is_alive() and not self.failure, self.failure

    def work(self):
        try:
            with self.hosts.inside_hub():
                while not self.stopping.wait(self.rng.uniform(0.5, 2)):
                    began, index = time.time(), self.rng.randrange(3)
                    if self.rng.random() < 0.5:
                        self.cluster[index].kill()
                        time.sleep(self.rng.uniform(0, 3))
                        self.cluster[index].start()
                    else:
                        self.hosts.cut(index)
                        time.sleep(self.rng.uniform(1, 5))
                        self.hosts.join(index)
                    self.cluster.wait_ready(60)
                    self.gone.append((self.cluster[index].name, began, time.time()))
        except BaseException as error:
            self.failure = error
            raise

    def overlap(self, start: float, end: float) -> bool:
        return any(began <= end and over >= start for _, began, over in self.gone)


class Posters:
    """Posts events until each is acknowledged by some peer, and knows which were posted more than once."""

    def __init__(self, nodes, seed: str):
        self.nodes, self.seed, self.lock = list(nodes), seed, threading.Lock()
        self.sent: set[str] = set()
        self.again: set[str] = set()

    def run(self, hosts, number: int, on: str, count: int, pause_s: float):
        with hosts.inside_hub():
            agent = Agent(f"poster-{number}", f"{self.seed}-{number}", self.nodes)
            for n in range(count):
                self.post(agent, bus(on, source=agent.name, data={"n": n},
                                     id=str(uuid.UUID(int=agent.rng.getrandbits(128), version=4))))
                time.sleep(pause_s)
            agent.close()

    def post(self, agent: Agent, event: dict):
        deadline, unsure = time.monotonic() + 90, False
        while time.monotonic() < deadline:
            try:
                status, answer = agent.post(agent.rng.choice(self.nodes), event)
            except (OSError, http.client.HTTPException, json.JSONDecodeError):
                unsure = True
                time.sleep(0.02)
                continue
            if status in (200, 201):
                with self.lock:
                    self.sent.add(event["id"])
                    if unsure:
                        self.again.add(event["id"])
                return
            assert status == 503, f"{status} {answer}"
            time.sleep(0.02)
        raise AssertionError(f"nobody took {event}")


@pytest.mark.soak
def test_under_kills_and_partitions_every_event_is_handled_and_redelivered_only_with_cause(hosts, make_cluster):
    seed = seed_of("HYPHA_GROUP_SEED")
    cluster = make_cluster(3, durable=True, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses,
                           wrap=hosts.on).start(40)
    on, group = topic(), name()
    options = {"ack_deadline_ms": DEADLINE_MS, "max_attempts": 100}
    posters = Posters(cluster, seed)
    with consumer_processes(cluster, group, on, options, seed, stay_s=10) as running:
        wait_for_consumers(cluster, group, 12)
        with Faults(cluster, hosts, seed) as faults, ThreadPoolExecutor(4) as pool:
            for future in [pool.submit(posters.run, hosts, n, on, EVENTS // 4, 0.02) for n in range(4)]:
                future.result()
        cluster.wait_ready(60)
        began = time.monotonic()
        poll(lambda: posters.sent <= handled(running), 120, "every event is handled", every=0.5)
        print(f"everything handled {time.monotonic() - began:.1f} s after the last fault")
        for node in cluster:
            poll(lambda: state(node, group)["open"] == 0, 60, f"{node.name} knows that all is done", every=0.5)
        found = deliveries(running)
        trouble = running.command("trouble")
    more = {id: of_one for id, of_one in found.items() if len(of_one) > 1}
    print(f"{len(faults.gone)} faults, {len(posters.sent)} events, {len(posters.again)} posted again; {len(more)} "
          f"handled more than once; attempts {dict(collections.Counter(d.attempt for o in found.values() for d in o))}")
    assert found.keys() == posters.sent
    assert len(faults.gone) >= 3, "too few faults to prove anything"
    for id, of_one in more.items():
        for earlier, later in zip(of_one, of_one[1:]):
            check_reason(earlier, later, id in posters.again, faults)
    assert not trouble, trouble[:5]


def check_reason(earlier: Delivery, later: Delivery, is_posted_again: bool, faults: Faults):
    """Asserts that a redelivery had a cause: a fault while the event was in flight, a timeout, or a copy in a second
    log.
    """
    both = f"{earlier} and then {later}"
    if (earlier.replica, earlier.seq) != (later.replica, later.seq):
        assert is_posted_again, f"two entries of an event that was posted once: {both}"
        return
    assert later.attempt != earlier.attempt or later.attempt >= 1_000 or is_posted_again, f"the same attempt: {both}"
    is_late = later.moment - earlier.moment >= DEADLINE_MS / 1_000 * 0.9
    # Consumers also switch nodes, and an acknowledgement may be lost with the old connection.
    assert is_late or faults.overlap(earlier.moment - 1, later.moment) or later.attempt % 1_000 > 1, both

"""A load generator: many agents post events of all five types to random nodes.

All randomness comes from one seed, so a failure can be repeated with the same events, though not the same timing.
"""

import http.client
import json
import random
import socket
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

TYPES = ["proposal", "ready", "test", "reward", "penalty"]
SCOPES = [f"{area}.{part}" for area in ("ui", "api", "data") for part in ("login", "search", "billing", "profil-é")]
PATTERNS = [f"pattern-{n}" for n in range(12)]
ALPHAS = [0.4, 0.77, 1.0, 1.3, 2.5]


@dataclass
class Acknowledged:
    """A post that a node acknowledged with 200 or 201."""

    id: str
    peer: str
    status: int


@dataclass
class Outcome:
    """The combined results of all agents."""

    acknowledged: list[Acknowledged] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    twice: set[str] = field(default_factory=set)

    def ids(self, peers=None) -> set[str]:
        return {ack.id for ack in self.acknowledged if peers is None or ack.peer in peers}


class Agent:
    """An agent with its own random generator and one keep-alive connection per node."""

    def __init__(self, name: str, seed: str, nodes):
        self.name, self.nodes, self.rng = name, nodes, random.Random(seed)
        self.connections: dict[str, http.client.HTTPConnection] = {}
        self.known: list[str] = []

    def event(self, own_id: bool) -> dict:
        """The next event. Rewards and penalties come with a pattern, with parents, and with neither."""
        rng, kind = self.rng, self.rng.choice(TYPES)
        payload: dict = {"note": rng.choice(["", "grün", "line\nbreak", "🌱"]), "n": rng.random()}
        event = {"type": kind, "scope": rng.choice(SCOPES), "trace_id": f"{self.name}-{rng.randrange(20)}",
                 "agent_id": self.name, "payload": payload}
        if kind == "proposal":
            payload["action"] = rng.choice(PATTERNS)
        elif kind in ("ready", "test"):
            payload["status"] = "complete"
            if rng.random() < 0.5:
                payload["pattern"] = rng.choice(PATTERNS)
        else:
            payload["value"] = rng.uniform(0.001, 0.2)
            if kind == "reward" and rng.random() < 0.5:
                payload[rng.choice(["α", "alpha"])] = rng.choice(ALPHAS)
            if kind == "penalty" and rng.random() < 0.5:
                payload["value"] = -payload["value"]
            if rng.random() < 0.6:
                payload[rng.choice(["pattern", "action"])] = rng.choice(PATTERNS)
        if self.known and rng.random() < 0.5:
            event["parent_ids"] = rng.sample(self.known, min(len(self.known), rng.randint(1, 3)))
        if own_id:
            event["id"] = str(uuid.UUID(int=rng.getrandbits(128), version=4))
        return event

    def remember(self, id: str):
        self.known = self.known[-30:] + [id]

    def request(self, node, method: str, path: str, body: dict | None = None):
        """Returns the status and the JSON of the response. Raises OSError or HTTPException if the node is unreachable.
        """
        connection = self.connections.pop(node.name, None)
        if connection is None:
            connection = http.client.HTTPConnection(node.host, node.http, timeout=20)
            connection.connect()
            connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        encoded = None if body is None else json.dumps(body, ensure_ascii=False).encode()
        connection.request(method, path, encoded, {} if body is None else {"Content-Type": "application/json"})
        reply = connection.getresponse()
        response = json.loads(reply.read())
        # Reuse the connection only after a complete response.
        self.connections[node.name] = connection
        return reply.status, response

    def post(self, node, event: dict) -> tuple[int, dict]:
        return self.request(node, "POST", "/api/events", event)

    def close(self):
        for connection in self.connections.values():
            connection.close()


class Load:
    """`agents` agents post `count` events to `nodes`. `twice` of the events are posted to two nodes concurrently.

    If the connection to a node named in `gone` fails, an event with a client-chosen id is retried at a random node. Any
    other failure is recorded. With `always_own_ids`, every event has such an id.
    """

    def __init__(self, nodes, count: int, agents: int = 50, twice: int = 0, seed: str = "hypha",
                 always_own_ids: bool = False):
        self.nodes, self.count, self.always_own_ids = list(nodes), count, always_own_ids
        self.outcome, self.gone, self.lock = Outcome(), set(), threading.Lock()
        self.done = 0
        self.agents = [Agent(f"agent-{n:02d}", f"{seed}-{n}", self.nodes) for n in range(agents)]
        rng = random.Random(seed)
        self.twice = set(rng.sample(range(count), twice))
        self.pairs = ThreadPoolExecutor(max_workers=agents, thread_name_prefix="pair")

    def run(self, halfway=None) -> Outcome:
        """Posts everything; `halfway` is called once, from one of the agents' threads, when half is done."""
        self.halfway = halfway
        share = [range(n, self.count, len(self.agents)) for n in range(len(self.agents))]
        with ThreadPoolExecutor(max_workers=len(self.agents)) as pool:
            for future in [pool.submit(self.work, agent, numbers) for agent, numbers in zip(self.agents, share)]:
                future.result()
        self.pairs.shutdown()
        for agent in self.agents:
            agent.close()
        return self.outcome

    def work(self, agent: Agent, numbers):
        for number in numbers:
            if number in self.twice:
                self.post_twice(agent, agent.event(own_id=True))
            else:
                event = agent.event(self.always_own_ids or agent.rng.random() < 0.5)
                self.post_until_accepted(agent, event)
            with self.lock:
                self.done += 1
                act = self.halfway if self.done == self.count // 2 else None
            if act:
                act()

    def post_twice(self, agent: Agent, event: dict):
        """Posts the same event to two nodes concurrently."""
        first, second = agent.rng.sample(self.nodes, 2)
        other = Agent(agent.name, f"{agent.name}-{event['id']}", self.nodes)
        start = threading.Barrier(2)

        def side(poster, node):
            start.wait(20)
            self.post_until_accepted(poster, event, node)

        future = self.pairs.submit(side, other, second)
        side(agent, first)
        future.result()
        other.close()
        with self.lock:
            self.outcome.twice.add(event["id"])

    def post_until_accepted(self, agent: Agent, event: dict, node=None):
        for _ in range(20):
            node = node or agent.rng.choice(self.nodes)
            try:
                status, response = agent.post(node, event)
            except (OSError, http.client.HTTPException) as error:
                if node.name in self.gone and "id" in event:
                    node = None
                    continue
                with self.lock:
                    self.outcome.failures.append(f"{node.name}: {error!r} to {event}")
                return
            with self.lock:
                if status in (200, 201):
                    self.outcome.acknowledged.append(Acknowledged(response["id"], node.name, status))
                    agent.remember(response["id"])
                else:
                    self.outcome.failures.append(f"{node.name}: {status} {response} to {event}")
            return
        with self.lock:
            self.outcome.failures.append(f"no peer accepted {event}")

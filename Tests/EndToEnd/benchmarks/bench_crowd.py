"""Measures three nodes with 30,000 connected agents: `python -m benchmarks.bench_crowd [--agents N] [--plain]`.

The nodes have a cluster key and data directories. Each agent has its own token, a manifest, a signal, a chat with nine others,
and a WebSocket with TLS. The run has three phases:

1. Idle: the agents are connected, and send nothing.
2. Busy: each agent sends a heartbeat a minute, and together they send 100 signals and 50 chat messages a second.
3. Takeover: one node is killed while that load goes on at the others.

The program fails if an agent misses an event or gets one twice, or if a surviving node is declared dead.
"""

import argparse
import contextlib
import json
import statistics
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.crowd import Crowd, Member
from benchmarks.measuring import Pipe, cpu_seconds, resident
from support.cluster import Cluster, Node, free_ports, poll
from support.commands import hypha, succeeded
from support.rawsocket import request

CHAT_SIZE = 10
HEARTBEAT_SECONDS = 60
SIGNALS_PER_SECOND, MESSAGES_PER_SECOND = 100, 50
#: The load is sent in this many rounds a second.
ROUNDS = 10


def call(method: str, path: str, token: str, body=None) -> bytes:
    return request(method, path, b"" if body is None else json.dumps(body).encode(), (f"Authorization: Bearer {token}",))


def exchange(pipe: Pipe, requests: list[bytes]) -> list[bytes]:
    """Sends the requests in pipelined batches, and returns the bodies of their responses."""
    bodies = []
    for first in range(0, len(requests), 200):
        batch = requests[first : first + 200]
        pipe.socket.sendall(b"".join(batch))
        for sent in batch:
            status, body = pipe.response()
            assert status < 300, f"{sent.splitlines()[0]}: {status} {body[:300]}"
            bodies.append(body)
    return bodies


class Fleet:
    """The requests of the agents, and the number of events that each must have received."""

    def __init__(self, cluster: Cluster, size: int, operator: str):
        self.cluster, self.size, self.operator = cluster, size, operator
        self.names = [f"a{number}" for number in range(size)]
        created = self._spread([call("POST", "/api/access/tokens", operator, {"subject": name}) for name in self.names])
        self.tokens = [json.loads(body)["token"] for body in created]
        self._spread([self.manifest(number) for number in range(size)])
        self._spread([self.signal(number) for number in range(size)])
        self._spread([self.chat(first) for first in range(0, size, CHAT_SIZE)])
        self.messages, self.announcements, self.rounds = Counter(), 0, 0

    def _spread(self, requests: list[bytes]) -> list[bytes]:
        """Sends a third of the requests to each node, and waits until all nodes have applied them."""
        share = -(-len(requests) // len(self.cluster))
        parts = [requests[first : first + share] for first in range(0, len(requests), share)]
        with ThreadPoolExecutor() as pool:
            bodies = [body for part in pool.map(exchange, map(Pipe, self.cluster), parts) for body in part]
        for node in self.cluster:
            assert node.post("/api/events?ack=3", {"topic": "setup", "type": "done", "source": "operator"}).ok
        return bodies

    def manifest(self, number: int) -> bytes:
        manifest = {"agent_type": "worker", "description": "Reads invoices.", "capabilities": [f"skill{number % 50}", "common"]}
        return call("PUT", f"/api/agents/a{number}", self.tokens[number], manifest)

    def signal(self, number: int) -> bytes:
        payload = {"pattern": f"way{number // 300}", "value": 0.1}
        event = {"type": "reward", "scope": f"team{number % 300}", "trace_id": "t", "agent_id": f"a{number}", "payload": payload}
        return call("POST", "/api/events", self.tokens[number], event)

    def chat(self, first: int) -> bytes:
        chat = {"id": f"room{first // CHAT_SIZE}", "participants": self.names[first + 1 : first + CHAT_SIZE]}
        return call("POST", "/api/chats", self.tokens[first], chat)

    def announcement(self) -> bytes:
        self.announcements += 1
        return call("POST", "/api/events", self.operator, {"topic": "all", "type": "news", "source": "operator"})

    def next_round(self) -> list[bytes]:
        def senders(per_second: int, stride: int) -> list[int]:
            numbers = range(self.rounds * per_second // ROUNDS, (self.rounds + 1) * per_second // ROUNDS)
            return [number * stride % self.size for number in numbers]

        requests = [call("POST", f"/api/agents/a{n}/heartbeat", self.tokens[n]) for n in senders(self.size // HEARTBEAT_SECONDS, 1)]
        requests += map(self.signal, senders(SIGNALS_PER_SECOND, 7))
        for number in senders(MESSAGES_PER_SECOND, CHAT_SIZE + 1):
            self.messages[number // CHAT_SIZE] += 1
            requests.append(call("POST", f"/api/chats/room{number // CHAT_SIZE}/messages", self.tokens[number], {"content": "hello"}))
        self.rounds += 1
        return requests

    def lacking(self, received: dict[str, int]) -> int:
        """How many agents have not received exactly the events for them."""
        return sum(received[name] != self.messages[n // CHAT_SIZE] + self.announcements for n, name in enumerate(self.names))


@contextlib.contextmanager
def repeated(step, per_second: int):
    """Calls `step` on a thread at a steady rate, until the block ends."""
    stop = threading.Event()

    def loop():
        due = time.monotonic()
        while not stop.wait(due - time.monotonic()):
            step()
            due += 1 / per_second

    with ThreadPoolExecutor() as pool:
        running = pool.submit(loop)
        try:
            yield
        finally:
            stop.set()
        running.result()


@contextlib.contextmanager
def load(fleet: Fleet, nodes: list[Node]):
    pipes = list(map(Pipe, nodes))
    with repeated(lambda: exchange(pipes[fleet.rounds % len(pipes)], fleet.next_round()), ROUNDS):
        yield


@contextlib.contextmanager
def measured(phase: str, fleet: Fleet, nodes: list[Node], probes_per_second: int):
    """Prints the nodes' processor time and memory, and the latency of reading one manifest."""
    pipes, latencies = list(map(Pipe, nodes)), []

    def probe():
        number, sent = len(latencies) * 13 % fleet.size, time.monotonic()
        exchange(pipes[len(latencies) % len(pipes)], [call("GET", f"/api/agents/a{number}", fleet.tokens[number])])
        latencies.append((time.monotonic() - sent) * 1e3)

    began, before = time.monotonic(), [cpu_seconds(node.pid) for node in nodes]
    with repeated(probe, probes_per_second):
        yield
    elapsed, used = time.monotonic() - began, max(cpu_seconds(node.pid) - it for node, it in zip(nodes, before))
    percentiles = statistics.quantiles(latencies, n=100, method="inclusive")
    memory = max(resident(node.pid) for node in nodes) >> 20
    print(f"| {phase} | {elapsed:.0f} s | {used:.1f} s, {used / elapsed:.1%} | {memory} MiB "
          f"| {percentiles[49]:.1f} ms | {percentiles[98]:.1f} ms | {max(latencies):.0f} ms |", flush=True)


def connected_agents(node: Node) -> Counter:
    """The sessions that a node lists, by the node that holds them."""
    return Counter(session["node"] for page in node.pages("/api/presence?limit=1000") for agent in page for session in agent["sessions"])


def run(directory: Path, size: int, uses_tls: bool, seconds: float):
    (key := directory / "cluster.key").write_text(succeeded(hypha("key", "new")))
    operator = succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip()
    cluster = Cluster(3, directory, profile="lan", extra=["--key-file", str(key), "--limit", f"tokens={size + 100}"], durable=True)
    # A node uses TLS on every address but the loopback's.
    ports = [free_ports(1) if uses_tls else node.http for node in cluster]
    for node, port in zip(cluster, ports):
        node.command += ["--http", f"0.0.0.0:{port}"] if uses_tls else []
        node.session.headers["Authorization"] = f"Bearer {operator}"
    try:
        measure(Fleet(cluster.start(60), size, operator), ports, uses_tls, seconds)
    finally:
        for node in cluster:
            if node.running:
                node.kill()


def measure(fleet: Fleet, ports: list[int], uses_tls: bool, seconds: float):
    nodes = fleet.cluster.nodes
    victim, *survivors = nodes
    members = []
    for number, (name, token) in enumerate(zip(fleet.names, fleet.tokens)):
        order = ports[number % 3 :] + ports[: number % 3]
        second_choices = order[1:] if number % 2 else order[:0:-1]
        members.append(Member(name, token, order[:1] + second_choices, [{"topic": it} for it in (f"inbox.{name}", "Messages", "all")]))

    def has_everything() -> bool:
        census = crowd.census()
        lacking = fleet.lacking(census.received)
        assert census.subscribed == fleet.size and not lacking, f"{census.subscribed} subscribed, {lacking} lack events; {census.incidents}"
        return True

    print("| phase | duration | processor time of the busiest node | its memory | median | p99 | slowest |\n|---|--:|--:|--:|--:|--:|--:|")
    with Crowd(members, uses_tls) as crowd:
        with measured("connect", fleet, nodes, 20):
            poll(has_everything, 600, "all agents connect", every=2)
        time.sleep(5)
        with measured("idle", fleet, nodes, 10):
            time.sleep(seconds)
        with load(fleet, nodes), measured("busy", fleet, nodes, 100):
            time.sleep(seconds)
        poll(has_everything, 60, "all agents have their messages", every=1)
        assert not crowd.census().incidents, crowd.census().incidents

        with measured("takeover", fleet, survivors, 100):
            with load(fleet, survivors):
                victim.kill()
                for node in survivors:
                    exchange(Pipe(node), [fleet.announcement()])
                poll(lambda: all(node.metric("hypha_deaths_total") for node in survivors), 120, "the node is declared dead", every=1)
                poll(lambda: crowd.census().subscribed == fleet.size, 600, "its agents resume", every=2)
                # The dead node's sessions expire, and with them the time for which an agent stays present without one.
                time.sleep(15)
            poll(has_everything, 120, "no agent has lost an event", every=1)

        incidents = crowd.census().incidents
        assert not incidents["duplicate"] and not incidents["gap"], incidents
        for node in survivors:
            assert node.metric("hypha_deaths_total") == 1 and node.reachable() == 2, f"{node.name}:\n{node.log(20)}"
            sessions = connected_agents(node)
            assert sessions.total() == fleet.size and victim.name not in sessions, sessions
        print(f"\nNo event was lost, and only {victim.name} was declared dead. Connections ended with: {dict(incidents)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--agents", type=int, default=30_000)
    parser.add_argument("--plain", action="store_true", help="connect without TLS")
    parser.add_argument("--seconds", type=float, default=60, help="the length of the idle and of the busy phase")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="hypha-crowd-") as directory:
        run(Path(directory), options.agents, not options.plain, options.seconds)


if __name__ == "__main__":
    main()

"""Benchmark of agents and chats. CI does not run it.

    python -m benchmarks.bench_agents [MANIFESTS [MESSAGES]]     defaults: 100,000 and 1,000,000

One in-memory node runs on one core, and the client on the others. The script registers the agents, fills their chats
and reports the memory use. It then sends 2,000 sequential requests of each kind. The latencies include 30 to 50 µs in
the client.

Needs Linux (`/proc`, `taskset`). HYPHA_BIN names the binary.
"""

import json
import os
import random
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.measuring import REQUESTS, Pipe, cpu_seconds, resident
from support.cluster import Cluster
from support.rawsocket import request

SKILLS = 1_000
# The fraction of all messages that go to one large chat. The rest go to chats of SMALL_CHAT messages.
LARGE = 0.25
SMALL_CHAT = 1_000
MEMBERS = 10


def agent(n: int) -> str:
    return f"agent-{n:06}"


def skills(agents: int) -> int:
    """The number of distinct skills. At the default size, about 300 agents have each."""
    return max(3, min(SKILLS, agents // 20))


def manifests(count: int, rng: random.Random):
    for n in range(count):
        body = {
            "status": rng.choice(["active", "busy", "idle"]), "current_activities": [f"task-{n % 977}"],
            "available_resources": [f"skill-{k}" for k in rng.sample(range(skills(count)), 3)],
            "public_profile": {"name": f"Agent {n}", "bio": "Specialist in data analysis and translation"},
        }
        yield request("PUT", f"/api/agents/{agent(n)}", json.dumps(body).encode())


class Chats:
    """One large chat, and small ones; each has `MEMBERS` members, a row of agents."""

    def __init__(self, pipe: Pipe, agents: int, messages: int):
        self.sizes = [int(messages * LARGE)]
        while (left := messages - sum(self.sizes)) > 0:
            self.sizes.append(min(SMALL_CHAT, left))
        self.members = [[agent((k * MEMBERS + m) % agents) for m in range(MEMBERS)] for k in range(len(self.sizes))]
        # Put the last agent into up to 100 chats.
        for k in range(1, min(101, len(self.members))):
            self.members[k][-1] = agent(agents - 1)
        self.ids = [
            pipe.call("POST", "/api/chats", {"chat_type": "group", "participants": members[1:]}, 201, members[0])["id"]
            for members in self.members
        ]

    def messages(self):
        """Requests that fill the small chats in round-robin order, interleaved with those for the large chat."""
        heads = [f"/api/chats/{id}/messages" for id in self.ids]
        content = "Hello, how can I assist you? " * 4

        def post(k: int, n: int) -> bytes:
            body = {"from": self.members[k][n % MEMBERS], "message_type": "text", "content": f"{content}{n}"}
            return request("POST", heads[k], json.dumps(body).encode())

        small = sum(self.sizes[1:])
        for n in range(max(self.sizes)):
            share = range(n * small // self.sizes[0], (n + 1) * small // self.sizes[0])
            yield post(0, n)
            for place in share:
                yield post(1 + place % (len(self.sizes) - 1), place)


def measure(pipe: Pipe, node, what: str, paths: list[str], agents: list[str | None] | None = None) -> list:
    """Requests each path in turn, and prints latency, CPU time and response size."""
    encoded = [request("GET", path, headers=((f"Hypha-Agent: {by}",) if by else ())) for path, by in
             zip(paths, agents or [None] * len(paths))]
    times, bytes_, cpu = [], 0, cpu_seconds(node.pid)
    for wanted in encoded:
        began = time.perf_counter()
        pipe.socket.sendall(wanted)
        status, body = pipe.response()
        times.append((time.perf_counter() - began) * 1e3)
        assert status == 200, (status, body[:500], wanted)
        bytes_ += len(body)
    cpu = (cpu_seconds(node.pid) - cpu) / len(encoded) * 1e3
    times.sort()
    row = [what, times[len(times) // 2], times[int(len(times) * 0.99)], times[-1], cpu, bytes_ / len(encoded) / 1_024]
    print(f"{row[0]:<58} {row[1]:7.2f} {row[2]:7.2f} {row[3]:7.2f} {row[4]:7.2f} {row[5]:8.1f}", flush=True)
    return row


def main(agents: int = 100_000, messages: int = 1_000_000):
    rng = random.Random(6)
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cores[:-1] or cores)
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(1, Path(directory), profile="lan", extra=("--log-bytes", "8GiB"),
                          wrap=lambda index: ("taskset", "-c", str(cores[-1]))).start()
        try:
            run(cluster[0], agents, messages, rng)
        finally:
            cluster.stop()


def run(node, agents: int, messages: int, rng: random.Random):
    pipe = Pipe(node)
    start = resident(node.pid)
    took = pipe.load(manifests(agents, rng), 201, "manifests")
    with_agents = resident(node.pid)
    documents = node.metric("hypha_documents_bytes")
    print(f"{agents:,} manifests in {took:.1f} s, {agents / took:,.0f}/s; memory {start >> 20} → {with_agents >> 20} "
          f"MiB: {(with_agents - start) / agents:,.0f} bytes each, of which {documents / agents:,.0f} documents "
          f"and {node.metric('hypha_log_bytes') / agents:,.0f} log", flush=True)
    chats = Chats(pipe, agents, messages)
    before = resident(node.pid)
    log = node.metric("hypha_log_bytes")
    took = pipe.load(chats.messages(), 201, "messages")
    after = resident(node.pid)
    print(f"{messages:,} messages in {len(chats.ids):,} chats in {took:.1f} s, {messages / took:,.0f}/s; memory "
          f"{before >> 20} → {after >> 20} MiB: {(after - before) / messages:,.0f} bytes each, of which "
          f"{(node.metric('hypha_log_bytes') - log) / messages:,.0f} log", flush=True)

    print(f"\n{f'{REQUESTS:,} requests each':<58} {'p50 ms':>7} {'p99 ms':>7} {'max ms':>7} {'CPU ms':>7} {'KiB':>8}")
    rows = []

    def row(what: str, path, by=None):
        paths = [path(n) for n in range(REQUESTS)]
        rows.append(measure(pipe, node, what, paths, [by(n) if by else None for n in range(REQUESTS)]))

    def skill(n: int) -> str:
        return f"skill-{rng.randrange(skills(agents))}"

    row("agents by capability, 100 of about 300", lambda n: f"/api/agents?capability={skill(n)}")
    row("agents by capability and status", lambda n: f"/api/agents?capability={skill(n)}&status=idle")
    row("agents by status, 100 of a third of all", lambda n: "/api/agents?status=idle")
    row("registry by capability", lambda n: f"/compat/registry/agents?capability={skill(n)}")
    row("least busy by capability", lambda n: f"/api/least-busy-agent?capability={skill(n)}&key={n}")
    row("one manifest", lambda n: f"/api/agents/{agent(rng.randrange(agents))}")
    row("page of an agent's chats", lambda n: f"/api/chats?agent_id={agent(agents - 1)}")
    large = f"/api/chats/{chats.ids[0]}/messages"
    middle = [pipe.call("GET", f"{large}?limit=1&after={stamp}")[0] for stamp in stamps(pipe, large, rng)]
    small = [rng.randrange(1, len(chats.ids)) if len(chats.ids) > 1 else 0 for _ in range(REQUESTS)]
    row("history, newest 100, a chat of a thousand", lambda n: f"/api/chats/{chats.ids[small[n]]}/messages")
    row(f"history, newest 100, a chat of {chats.sizes[0]:,}", lambda n: large)
    row("history, 100 before a message in the middle, by id", lambda n: f"{large}?before={middle[n % 100]['id']}")
    row("history, 100 after a message in the middle, by stamp", lambda n: f"{large}?after={middle[n % 100]['stamp']}")
    row("history of a member, newest 100", lambda n: large, lambda n: chats.members[0][n % MEMBERS])
    row("unread, nothing read, one chat of a thousand", lambda n: f"/api/agents/{chats.members[small[n]][1]}/unread",
        lambda n: chats.members[small[n]][1])
    row("unread, nothing read, 100 chats of a thousand", lambda n: f"/api/agents/{agent(agents - 1)}/unread",
        lambda n: agent(agents - 1))
    row(f"unread, nothing read, a chat of {chats.sizes[0]:,}", lambda n: f"/api/agents/{chats.members[0][2]}/unread",
        lambda n: chats.members[0][2])
    for n, message in enumerate(middle[:MEMBERS]):
        pipe.call("POST", f"{large}/{message['id']}/read", {}, agent=chats.members[0][n])
    row("the same, read up to the middle", lambda n: f"/api/agents/{chats.members[0][n % MEMBERS]}/unread",
        lambda n: chats.members[0][n % MEMBERS])
    late = [row[0] for row in rows if row[2] > 5]
    print(f"\nover 5 ms at p99: {', '.join(late) or 'none'}; memory at the end {resident(node.pid) >> 20} MiB")


def stamps(pipe: Pipe, path: str, rng: random.Random) -> list[str]:
    """A hundred stamps between the first and the last message."""
    first = pipe.call("GET", f"{path}?limit=1&after=1970-01-01T00:00:00.000Z")[0]["stamp"]
    last = pipe.call("GET", f"{path}?limit=1")[0]["stamp"]
    low, high = int(first[:16], 16), int(last[:16], 16)
    return [f"{low + int((high - low) * (0.25 + rng.random() / 2)):016x}-{first[17:]}" for _ in range(100)]


if __name__ == "__main__":
    main(*(int(word.replace(",", "")) for word in sys.argv[1:3]))

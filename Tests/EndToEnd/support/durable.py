"""Helpers for tests of durable nodes: writers that retry, reads of a node's whole state, and access to its files.

This module implements the file format independently of the node, so that tests can truncate and corrupt files at chosen
offsets.
"""

import collections
import http.client
import json
import os
import random
import shutil
import struct
import subprocess
import threading
import time
import uuid
from dataclasses import dataclass
from pathlib import Path

from support import oracle
from support.cluster import clean_environment, hypha_binary
from support.workload import Agent


def seed_of(variable: str) -> str:
    """The seed in an environment variable, or else a random one. Prints it, so that a failure can be reproduced."""
    seed = os.environ.get(variable) or f"{random.SystemRandom().randrange(1 << 32):08x}"
    print(f"seed: {variable}={seed}")
    return seed


# Writing


@dataclass
class Acknowledged:
    """An event as it was posted, the response that acknowledged it, and the name of the node that responded."""

    posted: dict
    response: dict
    peer: str


class Writers:
    """Agents that post events with client-chosen ids in background threads, and retry each until it is acknowledged.

    After a broken connection, a 503 or a 507, an agent retries with the same id at a random node. The seed determines
    the random numbers, but their use depends on the responses.
    """

    GIVE_UP_S = 90

    def __init__(self, nodes, agents: int = 6, seed: str = "hypha", pause_s: float = 0.01, padding: int = 0):
        self.nodes, self.pause_s, self.padding = list(nodes), pause_s, padding
        self.acknowledged: dict[str, Acknowledged] = {}
        self.refused: collections.Counter[tuple[str, int]] = collections.Counter()
        self.messages: dict[int, str] = {}
        self.failures: list[str] = []
        self.lock, self.stopping = threading.Lock(), threading.Event()
        self.agents = [Agent(f"agent-{n:02d}", f"{seed}-{n}", self.nodes) for n in range(agents)]
        self.threads = [threading.Thread(target=self.work, args=(agent,), daemon=True) for agent in self.agents]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.stop()

    def stop(self):
        """Stops the agents after their current event."""
        self.stopping.set()
        for thread in self.threads:
            thread.join(self.GIVE_UP_S + 30)
            assert not thread.is_alive(), "a writer hangs"
        for agent in self.agents:
            agent.close()

    def work(self, agent: Agent):
        while not self.stopping.is_set() and not self.failures:
            event = agent.event(own_id=True)
            if self.padding:
                event["payload"]["padding"] = "x" * self.padding
            self.post(agent, event)
            self.stopping.wait(agent.rng.uniform(0, 2 * self.pause_s))

    def post(self, agent: Agent, event: dict):
        deadline, last = time.monotonic() + self.GIVE_UP_S, "nothing was tried"
        while time.monotonic() < deadline:
            node = agent.rng.choice(self.nodes)
            try:
                status, response = agent.post(node, event)
            except (OSError, http.client.HTTPException, json.JSONDecodeError) as error:
                last = f"{node.name}: {error!r}"
                time.sleep(0.01)
                continue
            if status in (200, 201):
                with self.lock:
                    self.acknowledged[event["id"]] = Acknowledged(event, response, node.name)
                return agent.remember(event["id"])
            last = f"{node.name}: {status} {response}"
            if status not in (503, 507):
                break
            with self.lock:
                self.refused[node.name, status] += 1
                self.messages[status] = response["message"]
            # With a single node there is no failover, so give up when the writers are stopped.
            if self.stopping.wait(0.02) and len(self.nodes) == 1:
                return
        with self.lock:
            self.failures.append(f"nobody took {event}; last seen: {last}")

    def so_far(self) -> dict[str, Acknowledged]:
        """A copy of the acknowledged events that is safe to use while the writers run."""
        with self.lock:
            return dict(self.acknowledged)


def check_kept(acknowledged: dict[str, Acknowledged], stored: dict[str, dict]):
    """Asserts that every acknowledged event is among the stored ones, with the body that was posted."""
    lost = acknowledged.keys() - stored.keys()
    assert not lost, f"{len(lost)} of {len(acknowledged)} acknowledged events are lost, e.g. {example(lost, acknowledged)}"
    for id, ack in acknowledged.items():
        kept = {key: stored[id].get(key) for key in ack.posted}
        assert kept == ack.posted, f"posted as {ack.posted}, stored as {stored[id]}"


def example(ids, acknowledged) -> str:
    """Describes a few lost events, for an assertion message."""
    return "; ".join(f"{acknowledged[id].peer} answered {acknowledged[id].response}" for id in sorted(ids)[:3])


def check_numbers(acknowledged: dict[str, Acknowledged], stored: dict[str, dict]):
    """Asserts that no (replica, seq) pair was assigned to two events, among all acknowledged and stored events."""
    named: dict[tuple[str, int], str] = {}
    for event in [*(ack.response for ack in acknowledged.values()), *stored.values()]:
        id = named.setdefault((event["replica"], event["seq"]), event["id"])
        assert id == event["id"], f"{event['replica']}:{event['seq']} was given to {id} and to {event['id']}"


# Reading


@dataclass
class Shown:
    """The events, signals and graph of a node. The signals are evaluated at the time `at`."""

    events: list[dict]
    signals: bytes
    graph: list[dict]
    at: int

    def by_id(self) -> dict[str, dict]:
        return {event["id"]: event for event in self.events}


def shown(node, at: int | None = None) -> Shown:
    """Reads a node's whole state. By default, signals are evaluated 1 ms after the newest event."""
    events = node.events()
    at = at or max(map(oracle.stamp_ms, events), default=0) + 1
    signals, graph = node.get(f"/api/signals?at={at}"), node.get("/api/graph/nodes?limit=100000")
    assert (signals.status_code, graph.status_code) == (200, 200), f"{signals.text} {graph.text}"
    return Shown(events, signals.content, sorted(graph.json(), key=lambda node: node["id"]), at)


def replica(node) -> str:
    return node.get("/api/cluster").json()["replica"]


def own_read(node) -> dict[str, int]:
    """The node's version vector: its position in each replica's log."""
    cluster = node.get("/api/cluster").json()
    return next(member["read"] for member in cluster["members"] if member["replica"] == cluster["replica"])


def epoch(node) -> int:
    """The first component of the node's incarnation, which counts its starts."""
    cluster = node.get("/api/cluster").json()
    mine = next(member for member in cluster["members"] if member["replica"] == cluster["replica"])
    return int(mine["incarnation"].split(".")[0])


# The commands


def data_command(*arguments) -> subprocess.CompletedProcess:
    """`hypha data …`."""
    return subprocess.run([hypha_binary(), "data", *map(str, arguments)], capture_output=True, text=True, timeout=60,
                          stdin=subprocess.DEVNULL, env=clean_environment())


# The files

PREAMBLE_BYTES, HEAD_BYTES = 16, 12
ENTRY, COMMIT = 2, 3
_castagnoli = []
for _byte in range(256):
    for _ in range(8):
        _byte = _byte >> 1 ^ (0x82F6_3B78 if _byte & 1 else 0)
    _castagnoli.append(_byte)


def crc32c(data: bytes) -> int:
    """CRC-32C (RFC 3720, B.4), a byte at a time."""
    sum = 0xFFFF_FFFF
    for byte in data:
        sum = sum >> 8 ^ _castagnoli[(sum ^ byte) & 0xFF]
    return sum ^ 0xFFFF_FFFF


@dataclass
class Record:
    """The byte range and the type of one record in a data file."""

    start: int
    end: int
    kind: int


def files(directory: Path, prefix: str = "") -> list[Path]:
    """The data files of a directory, of one kind ("log-" or "state-") or of both, the oldest first."""
    return sorted(path for path in directory.iterdir()
                  if path.name.startswith(prefix or ("log-", "state-")) and not path.name.endswith(".tmp"))


def records(path: Path) -> list[Record]:
    """The records of a file, up to the first incomplete record or invalid header."""
    content, number = path.read_bytes(), int(path.name[-16:], 16)
    found, at = [], PREAMBLE_BYTES
    while at + HEAD_BYTES < len(content):
        length, body, head = struct.unpack_from("<III", content, at)
        end = at + HEAD_BYTES + length
        if length == 0 or end > len(content) or head != crc32c(struct.pack("<QQII", number, at, length, body)):
            break
        found.append(Record(at, end, content[at + HEAD_BYTES]))
        at = end
    return found


def last_batch(path: Path) -> tuple[int, int]:
    """The byte range of the last commit that contains entries, including its commit record."""
    start, has_entries, found = PREAMBLE_BYTES, False, None
    for record in records(path):
        has_entries |= record.kind == ENTRY
        if record.kind == COMMIT:
            found = (start, record.end) if has_entries else found
            start, has_entries = record.end, False
    assert found, f"{path} holds no entry"
    return found


def written(path: Path) -> int:
    """The offset at which the records of a file end and its preallocated space begins."""
    return max((record.end for record in records(path)), default=min(PREAMBLE_BYTES, path.stat().st_size))


def overwrite(path: Path, offset: int, data: bytes):
    """Overwrites bytes of a file in place."""
    with open(path, "r+b") as file:
        file.seek(offset)
        file.write(data)


def flip(path: Path, offset: int, bit: int):
    overwrite(path, offset, bytes([path.read_bytes()[offset] ^ 1 << bit]))


def xxh64(data: bytes) -> int:
    """XXH64 with seed 0, of at least 32 bytes. It is the checksum of the lock file."""
    p1, p2, p3, p4, p5 = 0x9E3779B185EBCA87, 0xC2B2AE3D27D4EB4F, 0x165667B19E3779F9, 0x85EBCA77C2B2AE63, 0x27D4EB2F165667C5
    mask = 2**64 - 1

    def rotate(value, bits):
        return ((value & mask) << bits | (value & mask) >> 64 - bits) & mask

    def mix(lane, word):
        return rotate(lane + word * p2, 31) * p1 & mask

    def word(at, size=8):
        return int.from_bytes(data[at:at + size], "little")

    lanes, at = [p1 + p2, p2, 0, -p1], 0
    while at + 32 <= len(data):
        lanes, at = [mix(lane, word(at + 8 * i)) for i, lane in enumerate(lanes)], at + 32
    value = sum(rotate(lane, bits) for lane, bits in zip(lanes, (1, 7, 12, 18))) & mask
    for lane in lanes:
        value = (value ^ mix(0, lane)) * p1 + p4 & mask
    value += len(data)
    while at + 8 <= len(data):
        value, at = rotate(value ^ mix(0, word(at)), 27) * p1 + p4 & mask, at + 8
    if at + 4 <= len(data):
        value, at = rotate(value ^ word(at, 4) * p1, 23) * p2 + p3 & mask, at + 4
    for byte in data[at:]:
        value = rotate(value ^ byte * p5, 11) * p1 & mask
    value = (value ^ value >> 33) * p2 & mask
    value = (value ^ value >> 29) * p3 & mask
    return value ^ value >> 32


def copy_like_a_disk_image(source, target):
    """Copies a data directory, and rewrites the lock files so that the copy cannot be told from the original."""
    shutil.copytree(source, target)
    for lock in target.rglob("lock"):
        line = f"hypha-data {lock.read_text().split()[1]} state=live inode={os.stat(lock).st_ino} born=0"
        lock.write_text(f"{line} check={xxh64(line.encode()):016x}\npid=1\n")


class Directory:
    """An in-memory backup of a data directory.

    `restore` writes into the existing files, because a node can tell its lock file from a copy of it.
    """

    def __init__(self, path):
        self.path = path
        self.kept = {name.name: name.read_bytes() for name in path.iterdir() if name.is_file()}

    def restore(self):
        for path in self.path.iterdir():
            if path.is_dir():
                shutil.rmtree(path)
            elif path.name not in self.kept:
                path.unlink()
        for name, content in self.kept.items():
            path = self.path / name
            with open(path, "r+b" if path.exists() else "w+b") as file:
                file.write(content)
                file.truncate(len(content))

    def flip_one(self, rng) -> str:
        """Flips one bit of a random file, usually outside the preallocated space. Returns a description of the
        position.
        """
        name = rng.choice(sorted(self.kept))
        path, size = self.path / name, len(self.kept[name])
        if name.startswith(("log-", "state-")) and rng.random() < 0.8:
            size = max(1, written(path))
        offset, bit = rng.randrange(size), rng.randrange(8)
        flip(path, offset, bit)
        return f"bit {bit} of byte {offset} of {name}"


# Small workloads


def retry_on_503(attempt, seconds: float = 20):
    """Repeats a request while it returns 503. A node that has just started consults its peers before it accepts writes.
    """
    deadline = time.monotonic() + seconds
    while True:
        status, response = attempt()
        if status != 503 or time.monotonic() > deadline:
            return status, response
        time.sleep(0.01)


def fill(node, count: int, seed: str, padding: int = 0) -> dict[str, Acknowledged]:
    """Posts `count` events of all types to one node, one at a time."""
    agent, kept = Agent(f"filler-{seed}", seed, [node]), {}
    for _ in range(count):
        event = agent.event(own_id=True)
        if padding:
            event["payload"]["padding"] = "x" * padding
        status, response = retry_on_503(lambda: agent.post(node, event))
        assert status == 201, f"{status} {response}"
        kept[event["id"]] = Acknowledged(event, response, node.name)
        agent.remember(event["id"])
    agent.close()
    return kept


def draw_graph(node, count: int, seed: str):
    """Creates `count` vertices with data and edges, and changes or removes some of them."""
    rng, made = random.Random(seed), []

    def write(expected: int, method: str, path: str, body: dict | None = None):
        def attempt():
            reply = node.request(method, f"/api/graph/nodes{path}", json=body)
            return reply.status_code, reply.text
        status, text = retry_on_503(attempt)
        assert status == expected, f"{status} {text}"

    for number in range(count):
        id = str(uuid.UUID(int=rng.getrandbits(128), version=4))
        write(201, "POST", "", {"id": id, "type": "idea", "data": {"n": number, "tags": ["a", "b"]}})
        if made:
            write(201, "POST", f"/{id}/edges", {"to": rng.choice(made), "type": "feeds"})
        if number % 3 == 1:
            write(200, "PATCH", f"/{rng.choice(made)}", {"data": {"n": None, "m": number}})
        made.append(id)
        if number % 5 == 4:
            write(204, "DELETE", f"/{made.pop(0)}")

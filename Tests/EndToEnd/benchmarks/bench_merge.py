"""Measures how two nodes with a large state merge after a partition.

    python -m benchmarks.bench_merge [--fields 1000000] [--width 100] [--in-memory]

Both nodes run with the default profile and hold the same graph vertices, each with `--width` fields. During a partition,
1 % of the fields are added, overwritten or deleted, half of them on each side and spread over all vertices. The logs are
too short for these changes, so each node has to merge the other's snapshot. Clients keep reading and writing at both
nodes meanwhile. At the end, every field is verified at both nodes.

Exits with 1 if the states need more than 30 s to become equal, a node more than doubles its resident memory, or a node
is suspected. Needs Linux, a C compiler (see world.py) and a release build, named by HYPHA_BIN.
"""

import argparse
import json
import re
import sys
import tempfile
import threading
import time
import uuid
from pathlib import Path

from benchmarks.measuring import Pipe, resident
from support.cluster import poll
from support.rawsocket import request
from support.retention import SHORT_LOG, make_noise
from support.world import World, call, settle

GOAL_SECONDS = 30
GOAL_MEMORY_RATIO = 2
PROBE_PAUSE_SECONDS = 0.02
# A suspicion, or a durable node's snapshot on disk, can follow a merge. So measuring continues for this long.
AFTERMATH_SECONDS = 10
# Few enough that the second node never falls below the floor of the short log while the state is loaded.
WRITES_PER_SYNC = 200
COUNTERS = ("suspicions", "deaths", "snapshots_read", "state_mismatches")


def vertex_id(number: int) -> str:
    return str(uuid.UUID(int=number + 1))


def vertex_path(number: int) -> str:
    return f"/api/graph/nodes/{vertex_id(number)}"


def initial_data(number: int, width: int) -> dict[str, int]:
    return {f"field-{field}": number * width + field for field in range(width)}


def load(node, vertices: int, width: int):
    pipe = Pipe(node)
    for number in range(vertices):
        query = "?ack=2" if (number + 1) % WRITES_PER_SYNC == 0 else ""
        pipe.call("POST", f"/api/graph/nodes{query}", {"id": vertex_id(number), "type": "t", "data": initial_data(number, width)}, 201)


def diverge(nodes, vertices: int, width: int) -> dict[int, dict]:
    """Changes 1 % of the fields. Returns the changes by vertex, with None for a deleted field."""
    pipes, changes = [Pipe(node) for node in nodes], {}
    count = vertices * width // 100
    for index in range(count):
        number, field = index * vertices // count, index % width
        name, value = [(f"added-{field}", index), (f"field-{field}", -1 - index), (f"field-{field}", None)][index % 3]
        pipes[index % 2].call("PATCH", vertex_path(number), {"data": {name: value}})
        changes.setdefault(number, {})[name] = value
    return changes


def verify(node, vertices: int, width: int, changes: dict[int, dict]):
    pipe = Pipe(node)
    for number in range(vertices):
        patched = initial_data(number, width) | changes.get(number, {})
        expected = {name: value for name, value in patched.items() if value is not None}
        found = pipe.call("GET", vertex_path(number))["data"]
        assert found == expected, f"vertex {number} at {node.name} differs in {sorted(found.items() ^ expected.items())}"


class Prober(threading.Thread):
    """Repeats a small read or write while it is used as a context manager.

    `longest` is the longest time in seconds from an attempt to the next success, so it spans refusals and slow responses.
    """

    def __init__(self, node, method: str, path: str):
        super().__init__(daemon=True)
        self.pipe, self.method, self.path = Pipe(node), method, path
        self.longest, self.refusals, self.is_stopping, self.has_finished = 0.0, 0, False, False

    def attempt(self) -> bool:
        body = json.dumps({"data": {"at": time.monotonic_ns() // 1_000}}).encode() if self.method == "PATCH" else b""
        self.pipe.socket.sendall(request(self.method, self.path, body))
        status, response = self.pipe.response()
        assert status in (200, 503), (status, response)
        return status == 200

    def run(self):
        while not self.is_stopping:
            began = time.monotonic()
            while not self.attempt():
                self.refusals += 1
                time.sleep(PROBE_PAUSE_SECONDS)
            self.longest = max(self.longest, time.monotonic() - began)
            time.sleep(PROBE_PAUSE_SECONDS)
        self.has_finished = True

    def __enter__(self):
        self.start()
        return self

    def __exit__(self, failure, *_):
        self.is_stopping = True
        self.join(GOAL_SECONDS)
        assert failure or self.has_finished, f"{self.method} {self.path} did not succeed again"


def reset_peak(node):
    Path(f"/proc/{node.pid}/clear_refs").write_text("5")


def peak(node) -> int:
    """The most resident bytes since `reset_peak`, as the kernel has recorded them."""
    return int(re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{node.pid}/status").read_text())[1]) << 10


def counters(node) -> dict[str, int]:
    return {name: int(node.metric(f"hypha_{name}_total")) for name in COUNTERS}


def measure(world: World, vertices: int, width: int, durable: bool) -> bool:
    """Prints the results, and returns whether all goals are met."""
    a, b = nodes = world.launch("a b", *SHORT_LOG, durable=durable)
    load(a, vertices, width)
    settle(nodes)
    world.cut([a], [b])
    changes = diverge(nodes, vertices, width)
    # Each side's last write. A node refuses reads while it merges, so it shows the other's only with the complete state.
    markers = [vertex_path(vertices), vertex_path(vertices + 1)]
    for index, node in enumerate(nodes):
        make_noise(node)
        call(node, "POST", "/api/graph/nodes", {"id": vertex_id(vertices + index), "type": "marker", "data": {}})
    print(f"{vertices * width:,} fields in {vertices:,} vertices, {sum(map(len, changes.values())):,} differ", flush=True)

    memory_before, counted_before = [resident(node.pid) for node in nodes], [counters(node) for node in nodes]
    for node in nodes:
        reset_peak(node)
    with (Prober(a, "GET", markers[0]) as read_a, Prober(a, "PATCH", markers[0]) as write_a,
          Prober(b, "GET", markers[1]) as read_b, Prober(b, "PATCH", markers[1]) as write_b):
        world.heal()
        healed = time.monotonic()
        poll(lambda: a.reachable() == 2 or b.reachable() == 2, 120, "the nodes reconnect", every=0.05)
        reconnect_seconds = time.monotonic() - healed
        poll(lambda: a.get(markers[1]).ok and b.get(markers[0]).ok, 600, "both nodes have merged", every=0.05)
        seconds = time.monotonic() - healed
        time.sleep(AFTERMATH_SECONDS)
    print(f"equal {seconds:.1f} s after the heal, of which {reconnect_seconds:.1f} s passed before the nodes reconnected")

    missed = [f"more than {GOAL_SECONDS} s"] if seconds > GOAL_SECONDS else []
    for node, before, earlier, (read, write) in zip(nodes, memory_before, counted_before, [(read_a, write_a), (read_b, write_b)]):
        most, counted = peak(node), {name: count - earlier[name] for name, count in counters(node).items()}
        print(f"{node.name}: resident {before >> 20} MiB before, {most >> 20} MiB at the peak ({most / before:.2f} times); "
              f"documents take {int(node.metric('hypha_documents_bytes')) >> 20} MiB")
        print(f"   longest wait: read {read.longest:.2f} s, write {write.longest:.2f} s; {read.refusals + write.refusals} refusals")
        print("   " + ", ".join(f"{name.replace('_', ' ')}: {count}" for name, count in counted.items()))
        assert counted["snapshots_read"], f"{node.name} has merged no snapshot"
        if most > GOAL_MEMORY_RATIO * before:
            missed.append(f"{node.name} needed more than {GOAL_MEMORY_RATIO} times its memory")
        if counted["suspicions"] or counted["deaths"]:
            missed.append(f"{node.name} suspected its peer")
    settle(nodes)
    for node in nodes:
        verify(node, vertices, width, changes)
    print("all fields are correct at both nodes")
    print(f"goals missed: {'; '.join(missed)}" if missed else "all goals are met")
    return not missed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fields", type=int, default=1_000_000, help="fields in the state")
    parser.add_argument("--width", type=int, default=100, help="fields per vertex, at most 3,900")
    parser.add_argument("--in-memory", action="store_true", help="run the nodes without a data directory")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        world = World(Path(directory), profile="lan")
        try:
            return 0 if measure(world, options.fields // options.width, options.width, not options.in_memory) else 1
        except AssertionError:
            for node in world:
                print(f"--- {node.name}\n{node.log(20)}", file=sys.stderr)
            raise
        finally:
            world.stop()


if __name__ == "__main__":
    sys.exit(main())

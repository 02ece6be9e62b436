"""Measures the CPU time that a node needs for workflows: `python -m benchmarks.bench_workflows BINARY [OTHER_BINARY]`.

It prints medians for one element of a `for_each` over 100 and over 10,000 elements, and for an execution of three steps. The
binaries take turns. The node runs on CPU 0 and the load on CPU 1. Nothing is asserted about times.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks.measuring import cpu_seconds
from support.cluster import Cluster, clean_environment, hypha_binary

ROUNDS, ELEMENTS = 3, 10_000
WORK = {"agent_id": "ada", "input": "{{item}}"}
KINDS = {"task": WORK, "child": {"workflow": "child", "input": "{{item}}"}}


@contextlib.contextmanager
def pinned_node(binary: str):
    os.environ["HYPHA_BIN"] = binary
    hypha_binary.cache_clear()
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(1, Path(directory), wrap=lambda index: ("taskset", "-c", "0")).start()
        try:
            yield cluster[0]
        finally:
            cluster.stop()


def element_cost(binary: str, kind: str, length: int) -> float:
    """Microseconds for each element, from the start of the execution to its end. One agent does one element at a time."""
    with pinned_node(binary) as node:
        node.post("/api/workflows", {"name": "child", "steps": [{"id": "s", "agent_id": "ada"}]}).raise_for_status()
        before = cpu_seconds(node.pid)
        for _ in range(ELEMENTS // length):
            body = {"steps": [{"id": "each", "for_each": "input", **KINDS[kind]}], "input": list(range(length))}
            id = node.post("/api/executions?wait_ms=0", body).json()["id"]
            for _ in range(length):
                [task] = node.post("/api/tasks/claim", {"agent_id": "ada", "wait_ms": 20_000}).json()
                node.post(f"/api/tasks/{task['id']}/complete", {"agent_id": "ada", "token": task["token"], "result": 1}).raise_for_status()
            assert node.get(f"/api/executions/{id}?wait_ms=20000").json()["status"] == "completed"
        return (cpu_seconds(node.pid) - before) * 1e6 / ELEMENTS


def execution_cost(binary: str) -> float:
    """Microseconds for an execution of three steps, whose agents use WebSockets."""
    with pinned_node(binary) as node:
        before = cpu_seconds(node.pid)
        subprocess.run([sys.argv[1], "bench", "executions", "--node", node.url, "--duration", "4s", "--json"], check=True, capture_output=True,
                       env=clean_environment())
        return (cpu_seconds(node.pid) - before) * 1e6 / node.metric("hypha_executions_ended_total")


if __name__ == "__main__":
    os.sched_setaffinity(0, {1})
    rounds = [[execution_cost(binary) for binary in sys.argv[1:]] for _ in range(2 * ROUNDS - 1)]
    print(json.dumps({"execution_us": {binary: round(statistics.median(costs)) for binary, costs in zip(sys.argv[1:], zip(*rounds))}}))
    for kind in KINDS:
        rounds = [[element_cost(sys.argv[1], kind, length) for length in (100, ELEMENTS)] for _ in range(ROUNDS)]
        short, long = (statistics.median(costs) for costs in zip(*rounds))
        print(json.dumps({"element": kind, "of_100_us": round(short), "of_10000_us": round(long), "ratio": round(long / short, 2)}))

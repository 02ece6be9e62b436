"""Measures the resident memory for each finished execution, and the time of lists and lookups among many of them.

    python -m benchmarks.bench_finished [FIRST LAST]

One node with a disk runs executions with a result of 20 KB. The growth is measured from 20,000 to 50,000 of them, when the log and
the caches are full. It needs about 2 GB of disk. The exit status is 1 if a figure misses its goal.

The growth includes the records of the log entries that were evicted in the last ten minutes, so it is higher in a faster run.
"""

import statistics
import sys
import tempfile
import time
import uuid
from pathlib import Path

from benchmarks.bench_sizing import BATCH, send
from benchmarks.measuring import Pipe, resident
from support.cluster import Cluster
from support.rawsocket import request

RESULT = "word " * 4_000
GOAL_BYTES, GOAL_MS = 1_500, 50
START = "/api/workflows/report/execute?wait_ms=0"
# Longer than the node keeps a blob that it has read, so that each round reads from the disk.
PAUSE_S = 2.5
# The last details move after 31 s, and the node returns free memory to the system every 10 s.
SETTLE_S = 45


def id_of(number: int) -> str:
    return str(uuid.UUID(int=number, version=4))


def finish(pipe: Pipe, first: int, last: int):
    for start in range(first, last, BATCH):
        numbers = range(start, min(start + BATCH, last))
        send(pipe, [("POST", START, {"id": id_of(number)}) for number in numbers])
        claimed = send(pipe, [("POST", "/api/tasks/claim", {"agent_id": "bob", "wait_ms": 30_000}) for _ in numbers])
        reports = [(task["id"], {"agent_id": "bob", "token": task["token"], "result": task["id"] + RESULT}) for [task] in claimed]
        send(pipe, [("POST", f"/api/tasks/{task}/complete", body) for task, body in reports])


def elapsed_ms(pipe: Pipe, path: str) -> float:
    began = time.perf_counter()
    pipe.socket.sendall(request("GET", path, b""))
    status, body = pipe.response()
    assert status == 200, (path, status, body[:500])
    return (time.perf_counter() - began) * 1_000


def time_reads(pipe: Pipe, number: int) -> dict[str, float]:
    """Reads the execution with this number, the page before it, and lists whose filters have to skip every execution."""
    time.sleep(PAUSE_S)
    lookup = f"/api/executions/{id_of(number)}"
    times = {"lookup": elapsed_ms(pipe, lookup), "newest page": elapsed_ms(pipe, "/api/executions")}
    times["older page"] = elapsed_ms(pipe, f"/api/executions?end_at={pipe.call('GET', lookup)['started_at']}")
    return times | {query: elapsed_ms(pipe, f"/api/executions?{query}") for query in ("status=failed", "label=a", "agent_id=cy")}


def measure(node, first: int, last: int) -> bool:
    pipe, readings = Pipe(node), []
    with pipe.socket:
        pipe.call("PUT", "/api/workflows/report", {"steps": [{"id": "a", "agent_id": "bob"}]}, 201)
        for start, end in (0, first), (first, last):
            finish(pipe, start, end)
            time.sleep(SETTLE_S)
            readings.append(resident(node.pid))
            remembered = node.metric("hypha_log_remembered")
            print(f"{end:,} executions: {readings[-1] / 1e6:.1f} MB resident, {remembered:,.0f} evicted entries remembered", flush=True)
        growth = (readings[1] - readings[0]) / (last - first)
        print(f"growth: {growth:,.0f} bytes for each execution (goal: {GOAL_BYTES:,})")
        rounds = [time_reads(pipe, last * tenths // 10) for tenths in (1, 3, 5, 7, 9)]
        for name in rounds[0]:
            times = [times[name] for times in rounds]
            print(f"{name}: median {statistics.median(times):.1f} ms, maximum {max(times):.1f} ms (goal: {GOAL_MS})")
        assert pipe.call("POST", START, {"id": id_of(0)})["output"].endswith(RESULT)
        print("the first id is still deduplicated")
    return growth <= GOAL_BYTES and all(max(times.values()) < GOAL_MS for times in rounds)


def main(first: int = 20_000, last: int = 50_000) -> int:
    with tempfile.TemporaryDirectory() as directory:
        cluster = Cluster(1, Path(directory), extra=["--log-bytes", "64MiB", "--data", f"{directory}/data"])
        try:
            return 0 if measure(cluster.start()[0], first, last) else 1
        finally:
            cluster.stop()


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))

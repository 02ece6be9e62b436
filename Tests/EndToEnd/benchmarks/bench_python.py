"""Measures workflows as code beside DBOS: `python -m benchmarks.bench_python DBOS_PYTHON POSTGRES_URL POSTGRES_PID`.

DBOS_PYTHON has the package `dbos`. Each workflow is a loop of 50 calls that add 1. The systems take turns, and both write every
call to disk. The servers run on CPU 0, and Python on CPU 1; pin PostgreSQL yourself. CPU time covers all processes.
"""

import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from hypha_cluster.testing import LocalCluster

ROUNDS, CALLS = 5, 50

# Each program prints a line when it is warm, runs the measured workflows after a line of input, and prints their duration.
MEASURE = f"""
def measure(run, parallel):
    from concurrent.futures import ThreadPoolExecutor
    assert run() == {CALLS}
    print(flush=True)
    input()
    began = time.perf_counter()
    with ThreadPoolExecutor(parallel) as pool:
        assert set(pool.map(lambda _: run(), range(16))) == {{{CALLS}}}
    print(time.perf_counter() - began, flush=True)
    input()
    os._exit(0)
"""
HYPHA = f"""
import os, sys, time
from hypha_cluster import Client, agent, call, workflow
from hypha_cluster.testing import serving
{MEASURE}
@agent(concurrency=16)
async def add(number: int) -> int:
    return number + 1

@workflow
async def loop(count: int) -> int:
    total = 0
    for _ in range(count):
        total = await call(add, total)
    return total

client = Client(sys.argv[1])
with serving(add, loop, client=client):
    measure(lambda: client.execute(loop, {CALLS}), int(sys.argv[2]))
"""
# A step runs in the workflow's process. A child workflow on a queue can run at any worker, as a call of Hypha does.
DBOS = f"""
import os, sys, time
from dbos import DBOS
{MEASURE}
DBOS(config={{"name": "bench", "system_database_url": sys.argv[1], "log_level": "ERROR"}})

@DBOS.step()
def add(number):
    return number + 1

@DBOS.workflow()
def child(number):
    return number + 1

@DBOS.workflow()
def loop(count, kind):
    total = 0
    for _ in range(count):
        if kind == "queue":
            total = DBOS.enqueue_workflow("calls", child, total).get_result(polling_interval_sec=0.005)
        else:
            total = (add if kind == "step" else child)(total)
    return total

DBOS.launch()
if sys.argv[3] == "queue":
    DBOS.register_queue("calls", polling_interval_sec=0.005)
measure(lambda: loop({CALLS}, sys.argv[3]), int(sys.argv[2]))
"""


def cpu_seconds(pid: int) -> float:
    """Of a process and all its descendants, living or reaped."""
    try:
        own = sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15])) / os.sysconf("SC_CLK_TCK")
    except OSError:
        return 0
    children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True).stdout.split()
    return own + sum(map(cpu_seconds, map(int, children)))


def measure(python: str, program: str, arguments: list[str], servers: list[int]) -> tuple[float, float, float]:
    """Returns calls a second, and the milliseconds of CPU time for one call in Python and in the servers."""
    with tempfile.NamedTemporaryFile("w", suffix=".py") as script:
        print(program, file=script, flush=True)
        with subprocess.Popen(["taskset", "-c", "1", python, script.name, *arguments], stdin=subprocess.PIPE,
                              stdout=subprocess.PIPE, text=True) as process:
            def times():
                return cpu_seconds(process.pid), sum(map(cpu_seconds, servers))

            process.stdout.readline()
            before = times()
            print(file=process.stdin, flush=True)
            duration = float(process.stdout.readline())
            after = times()
            print(file=process.stdin, flush=True)
    return 16 * CALLS / duration, *((new - old) * 1000 / (16 * CALLS) for old, new in zip(before, after))


def hypha(size: int, parallel: int):
    os.sched_setaffinity(0, {0})
    with tempfile.TemporaryDirectory() as directory, LocalCluster(Path(directory), size) as cluster:
        return measure(sys.executable, HYPHA, [",".join(cluster.urls), str(parallel)], [node._process.pid for node in cluster.nodes])


def main(dbos_python: str, postgres_url: str, postgres_pid: str):
    def dbos(kind: str):
        return lambda parallel: measure(dbos_python, DBOS, [postgres_url, str(parallel), kind], [int(postgres_pid)])

    systems = {"Hypha, 1 node": lambda parallel: hypha(1, parallel), "Hypha, 3 nodes": lambda parallel: hypha(3, parallel),
               "DBOS, step": dbos("step"), "DBOS, child workflow": dbos("child"), "DBOS, child on a queue": dbos("queue")}
    print(f"{'':24} {'workflows':>9} {'calls/s':>8} {'Python ms':>10} {'server ms':>10}")
    for parallel in (1, 16):
        rounds = [[run(parallel) for run in systems.values()] for _ in range(ROUNDS)]
        for name, results in zip(systems, zip(*rounds)):
            rate, python, server = map(statistics.median, zip(*results))
            print(f"{name:24} {parallel:9} {rate:8.0f} {python:10.2f} {server:10.2f}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

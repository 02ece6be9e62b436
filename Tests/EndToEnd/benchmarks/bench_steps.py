"""Measures the processor time of durable functions: `python -m benchmarks.bench_steps [steps] [calls] [wake] [waiting]`.

| section | measures |
|---|---|
| steps | Loops of steps that add 1, in async and in plain functions. |
| calls | The same with `call`. A child workflow of DBOS runs in the same process, or on a queue at any worker, as a call does. |
| wake | A message to a suspended workflow, until it is suspended again, after 10 and after 1,000 steps. |
| waiting | That a worker has all its slots while 10,000 of its workflows wait. |

The systems take turns, each with a new data directory below TMPDIR, which must be on a disk. Both have their default settings,
sync each step before the function continues, and use TCP on the loopback. All servers share one core, and Python has another.
Processor time covers all their processes, and includes starting the workflows and reading their results. The figures are medians
of the rounds. The exit code is 1 if a target is missed. bench_peers.py uses the same workers for the README's table.
"""

import argparse
import collections
import contextlib
import os
import select
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.measuring import Pipe, resident
from programs.steps_hypha import SLOTS
from support import environments
from support.cluster import LOOPBACK, SUITE, Cluster, clean_environment, free_ports, poll

ON_SERVER_CORE = ("taskset", "-c", str(min(os.sched_getaffinity(0))))
ON_WORKER_CORE = ("taskset", "-c", str(max(os.sched_getaffinity(0))))
POSTGRES = max(Path("/usr/lib/postgresql").glob("*/bin"), default=None)
DEFAULT_CACHE_SIZE = 1000
WAKE_UPS = 10


@contextlib.contextmanager
def on_worker_core():
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, [max(cores)])
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def tree_cpu_ms(root: int) -> float:
    """The processor time of a process and its children, living or reaped."""
    seconds = 0.0
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            pid, fields = int(path.name), (path / "stat").read_text().rpartition(")")[2].split()
            if root in (pid, int(fields[1])):
                # This is the clock of clock_getcpuclockid(3). The ticks in `stat` are too coarse for a wake-up.
                seconds += time.clock_gettime(~pid << 3 | 2) + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
    return seconds * 1000


class Worker:
    """A process that obeys programs/timed_loops.py, and the process ids of its servers."""

    def __init__(self, python: str, arguments: list[str], servers: list[int]):
        self.servers = servers
        self.process = subprocess.Popen([*ON_WORKER_CORE, python, "-m", *arguments], cwd=SUITE, env=clean_environment(),
                                        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def close(self):
        self.process.kill()
        self.process.wait()

    def read_line(self) -> str:
        assert select.select([self.process.stdout], [], [], 120)[0], "the worker does not respond"
        return self.process.stdout.readline().strip()

    def cpu_ms(self) -> tuple[float, float]:
        return tree_cpu_ms(self.process.pid), sum(map(tree_cpu_ms, self.servers))

    def cost_since(self, before: tuple[float, float], operations: int) -> tuple[float, float, float]:
        """The milliseconds for one operation in the worker, in the servers, and in both."""
        worker, servers = ((new - old) / operations for old, new in zip(before, self.cpu_ms()))
        return worker, servers, worker + servers

    def run_loops(self, kind: str, length: int, workflows: int, parallel: int) -> tuple[float, ...]:
        """Returns the operations a second, and their cost."""
        before = self.cpu_ms()
        print(kind, length, workflows, parallel, file=self.process.stdin, flush=True)
        return length * workflows / float(self.read_line()), *self.cost_since(before, length * workflows)


@contextlib.contextmanager
def hypha(size: int, cache_size: int = DEFAULT_CACHE_SIZE):
    """Yields a worker and the first node."""
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as cleanup:
        cluster = Cluster(size, Path(directory), profile="lan", durable=True, wrap=lambda _: ON_SERVER_CORE)
        cleanup.callback(cluster.stop)
        urls = ",".join(node.url for node in cluster.start())
        worker = Worker(sys.executable, ["programs.steps_hypha", urls, str(cache_size)], [node.pid for node in cluster])
        cleanup.callback(worker.close)
        assert worker.read_line() == "ready"
        yield worker, cluster[0]


@contextlib.contextmanager
def dbos(options):
    """Yields a worker and the process of PostgreSQL."""
    assert options.postgres, "install PostgreSQL, and pass the folder of its programs as --postgres"
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as cleanup:
        # PostgreSQL refuses to run as root.
        user, port = "nobody" if os.getuid() == 0 else None, str(free_ports(1))
        if user:
            shutil.chown(directory, user)
        quietly = {"user": user, "cwd": directory, "stdout": subprocess.DEVNULL}
        subprocess.run([options.postgres / "initdb", "-D", directory, "-U", "bench", "-A", "trust", "-E", "UTF8", "--no-locale"], check=True, **quietly)
        settings = ["--fsync=on", "--synchronous_commit=on", "--log_min_messages=panic"]
        server = subprocess.Popen([*ON_SERVER_CORE, options.postgres / "postgres", "-D", directory, "-h", LOOPBACK, "-p", port, "-k", "", *settings], **quietly)
        cleanup.callback(server.wait)
        cleanup.callback(server.send_signal, signal.SIGQUIT)
        poll(lambda: subprocess.run([options.postgres / "pg_isready", "-q", "-h", LOOPBACK, "-p", port]).returncode == 0, 30, "PostgreSQL serves")
        worker = Worker(environments.make("large/dbos"), ["programs.steps_dbos", f"postgresql://bench@{LOOPBACK}:{port}/bench"], [server.pid])
        cleanup.callback(worker.close)
        assert worker.read_line() == "ready"
        yield worker, server


def report(headings: tuple[str, ...], samples: dict[tuple, list[tuple]]) -> dict[tuple, float]:
    """Prints a table of medians, and returns the total cost of each row."""
    print("".join(f"{heading:>15}" for heading in (*headings, "worker ms", "servers ms", "total ms", "range")))
    for row, rounds in samples.items():
        columns = list(zip(*rounds))
        cells = [*row, *(f"{statistics.median(column):.2f}" for column in columns), f"{min(columns[-1]):.2f}-{max(columns[-1]):.2f}"]
        print("".join(f"{cell:>15}" for cell in cells))
    return {row: statistics.median(sample[-1] for sample in rounds) for row, rounds in samples.items()}


def check_ratio(title: str, ratio: float, limit: float) -> bool:
    print(f"{title}: {ratio:.2f} (at most {limit}: {'met' if ratio <= limit else 'MISSED'})")
    return ratio <= limit


def compare(options, length: int, our_kinds: list[str], their_kinds: list[str]) -> dict[tuple, float]:
    samples = collections.defaultdict(list)
    for _ in range(options.rounds):
        for name, system, kinds in ("1 node", hypha(1), our_kinds), ("DBOS", dbos(options), their_kinds), ("3 nodes", hypha(3), our_kinds):
            with system as (worker, _):
                for kind in kinds:
                    for workflows, parallel in (4, 1), (16, 16):
                        # This opens the connections and threads.
                        worker.run_loops(kind, 2, parallel, parallel)
                        samples[name, kind, parallel].append(worker.run_loops(kind, length, workflows, parallel))
    return report(("system", "kind", "workflows", "per second"), samples)


def steps(options) -> bool:
    kinds = ["async", "plain"]
    cost = compare(options, options.steps, kinds, kinds)
    return all([
        check_ratio(f"{kind} step on one node / the cheaper step of DBOS, {parallel} at a time",
                    cost["1 node", kind, parallel] / min(cost["DBOS", theirs, parallel] for theirs in kinds), 1)
        for kind in kinds for parallel in (1, 16)
    ])


def calls(options) -> bool:
    compare(options, options.calls, ["call"], ["child", "queue"])
    return True


class Sleepers:
    """Controls executions of the workflow `sleeper` from this process, whose time is not measured."""

    def __init__(self, node):
        self.pipe = Pipe(node)

    def start(self, id: str, length: int):
        self.pipe.call("POST", "/api/workflows/sleeper/execute?wait_ms=0", {"id": id, "input": length}, 202)

    def send(self, id: str, message: str):
        self.pipe.call("POST", f"/api/executions/{id}/messages", {"data": message}, 201)

    def wait_until_suspended(self, id: str):
        def is_suspended():
            task = self.pipe.call("GET", f"/api/tasks/{id}:run")
            return task["status"] == "open" and "receive" in (task.get("waiting_for") or "")

        poll(is_suspended, 300, f"{id} is suspended", every=0.1)


def measure_wake_ups(worker: Worker, node, id: str, length: int) -> tuple[float, ...]:
    """Returns the milliseconds until the function has its message, and the cost."""
    sleepers, latencies = Sleepers(node), []
    sleepers.start(id, length)
    sleepers.wait_until_suspended(id)
    assignments, before = node.metric("hypha_tasks_assigned_total"), worker.cpu_ms()
    for number in range(WAKE_UPS):
        began = time.perf_counter()
        sleepers.send(id, f"{id}-{number}")
        assert worker.read_line() == f"{id}-{number}"
        latencies.append((time.perf_counter() - began) * 1000)
        # Polling for the suspension would count as the node's time.
        time.sleep(0.1)
    cost = worker.cost_since(before, WAKE_UPS)
    assert node.metric("hypha_tasks_assigned_total") - assignments == WAKE_UPS, "a message arrived before the suspension; use an idle machine"
    return statistics.median(latencies), *cost


def wake(options) -> bool:
    samples = collections.defaultdict(list)
    for state, cache_size in ("cached", DEFAULT_CACHE_SIZE), ("evicted", 0):
        with hypha(1, cache_size) as (worker, node):
            measure_wake_ups(worker, node, "warm-up", 10)
            for round in range(options.rounds):
                for length in (10, 1000):
                    samples[state, length].append(measure_wake_ups(worker, node, f"x{round}-{length}", length))
    cost = report(("function", "steps", "latency ms"), samples)
    print(f"after 1,000 steps / after 10, evicted and replayed: {cost['evicted', 1000] / cost['evicted', 10]:.2f}")
    return check_ratio("after 1,000 steps / after 10, cached", cost["cached", 1000] / cost["cached", 10], 2)


def waiting(options) -> bool:
    with hypha(1) as (worker, node):
        sleepers, ids = Sleepers(node), [f"x{number}" for number in range(SLOTS + options.waiting)]
        for id in ids:
            sleepers.start(id, 0)
        for id in ids:
            sleepers.wait_until_suspended(id)
        # These can end only if they all run at the same time.
        for id in ids[:SLOTS]:
            sleepers.send(id, "meet")
        for id in ids[:SLOTS]:
            poll(lambda: sleepers.pipe.call("GET", f"/api/executions/{id}")["status"] == "completed", 60, "all slots are free")
        count = node.metric('hypha_executions{status="running"}')
        print(f"{count:,.0f} workflows wait without a claim, and {SLOTS} others have used all {SLOTS} slots of their worker at once")
        print(f"memory: worker {resident(worker.process.pid) >> 20} MiB, node {resident(node.pid) >> 20} MiB")
        before = worker.cpu_ms()
        time.sleep(3)
        print("processor time a second while they wait: worker {:.1f} ms, node {:.1f} ms".format(*worker.cost_since(before, 3)))
        return count == options.waiting


def main() -> int:
    sections = {section.__name__: section for section in (steps, calls, wake, waiting)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("sections", nargs="*", default=list(sections))
    parser.add_argument("--postgres", type=Path, default=POSTGRES, help="the folder of initdb")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=50, help="steps in each workflow")
    parser.add_argument("--calls", type=int, default=10, help="calls in each workflow")
    parser.add_argument("--waiting", type=int, default=10_000, help="waiting workflows")
    options = parser.parse_args()
    if unknown := set(options.sections) - set(sections):
        parser.error(f"unknown section {min(unknown)}; the sections are {', '.join(sections)}")
    verdicts = []
    for name in options.sections:
        print(f"\n== {name}", flush=True)
        verdicts.append(sections[name](options))
    return 0 if all(verdicts) else 1


if __name__ == "__main__":
    sys.exit(main())

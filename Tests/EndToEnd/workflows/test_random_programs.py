"""Random durable functions on three nodes, while workers and nodes are killed and new code is deployed.

All executions start before the first fault and end after the last one. Before each fault, a message lets some of them run their
next phase. A tenth as many further executions are cancelled on the way.

| variable | default | meaning |
|---|---|---|
| HYPHA_PROGRAMS | 1000 | the executions that run to their end |
| HYPHA_PROGRAMS_FAULTS | 50 | killed workers, killed nodes and deployments, in equal shares |
| HYPHA_PROGRAMS_SEED | 1 | chooses the programs and the order of the faults, but not their timing |
"""

import collections
import itertools
import os
import random
import re
import sys
import time
from pathlib import Path

import pytest
from hypha_cluster import Client

from support.cluster import SUITE, Cluster, Process, poll
from support.random_programs import Line, generate, mix, possible_results, read_log, repetitions, violations, walk

EXECUTIONS = int(os.environ.get("HYPHA_PROGRAMS", "1000"))
FAULTS = int(os.environ.get("HYPHA_PROGRAMS_FAULTS", "50"))
SEED = int(os.environ.get("HYPHA_PROGRAMS_SEED", "1"))
PHASES = 3
#: One for each worker. Without a cache, every wake-up is a replay.
CACHE_SIZES = [0, 10, 1000]
#: The longest time without progress, in seconds. It exceeds the lease of a workflow.
STALL_TIME = 120


class Fleet:
    """The workers and the nodes, and the faults that hit them."""

    def __init__(self, cluster: Cluster, directory: Path, generator: random.Random):
        self.cluster, self.directory, self.generator = cluster, directory, generator
        self.log = directory / "functions.log"
        self.log.touch()
        self.version = 1
        self.processes: list[Process] = []
        self.workers: list[Process] = []
        #: For each kind of fault, the number of steps that were running at each occurrence.
        self.hits: dict[str, list[int]] = collections.defaultdict(list)

    def start_workers(self):
        self.workers = []
        for index, cache_size in enumerate(CACHE_SIZES):
            name, urls = f"worker-{self.version}-{index}", [node.url for node in self.cluster]
            arguments = [",".join(urls[index:] + urls[:index]), str(self.directory), str(self.version), str(cache_size)]
            command = ["env", "-C", str(SUITE), sys.executable, "-m", "programs.interpreter", *arguments]
            self.workers.append(Process(name, command, self.directory / f"{name}.log").start())
        self.processes += self.workers
        for worker in self.workers:
            for function in ("interpret", "child", "helper"):
                worker.wait_for_output(f"{function} takes tasks", 60)

    def stop(self):
        for process in self.processes:
            if process.running:
                process.kill()

    def inject(self, fault, add_work):
        """Calls `add_work`, and then `fault` with a worker that is inside a step."""
        self._offset = self.log.stat().st_size
        self._commits = [node.metric("hypha_task_commits_total") for node in self.cluster]
        self._hold = self.directory / f"hold-{self._offset}"
        self._hold.touch()
        add_work()
        time.sleep(self.generator.uniform(0, 0.2))
        fault(self.generator.choice(poll(self._held_workers, STALL_TIME, "a step is running", every=0.1)))
        assert all(process.running for process in (*self.workers, *self.cluster)), "a process has exited by itself"

    def _running_steps(self) -> list[Line]:
        latest = {(line.pid, line.label): line for line in read_log(self.log, self._offset)}
        return [line for line in latest.values() if line.event in ("began", "held")]

    def _held_workers(self) -> list[Process]:
        pids = {line.pid for line in self._running_steps() if line.detail == self._hold.name}
        return [worker for worker in self.workers if worker.pid in pids]

    def _count_and_release(self, kind: str, workers: list[Process]):
        pids = {worker.pid for worker in workers}
        self.hits[kind].append(sum(line.pid in pids for line in self._running_steps()))
        self._hold.unlink()

    def kill_worker(self, busy: Process):
        busy.kill()
        self._count_and_release("killed workers", [busy])
        busy.start().wait_for_output("interpret takes tasks", 60)

    def kill_node(self, busy: Process):
        """Kills the busy worker's node, or one that has just coordinated journals. Its peers may or may not notice in time."""
        url = re.findall(r"interpret takes tasks at (\S+)", busy.output())[-1]
        node = self.generator.choice([node for node, commits in zip(self.cluster, self._commits)
                                      if node.url == url or node.metric("hypha_task_commits_total") > commits])
        node.kill()
        self._count_and_release("killed nodes", self.workers)
        time.sleep(self.generator.uniform(0, 5))
        node.start()
        self.cluster.wait_ready(STALL_TIME)

    def deploy(self, _: Process):
        """Starts a version with further steps beside the old one, and then stops that."""
        old = self.workers
        self.version += 1
        self.start_workers()
        for worker in old:
            worker.child.terminate()
        self._count_and_release("deployments", old)
        for worker in old:
            assert worker.child.wait(60) == 0, worker.log()


class Executions:
    """The programs, and the schedule of their phases and cancellations."""

    def __init__(self, client: Client, generator: random.Random):
        self.client = client
        kept = [f"kept{number}" for number in range(EXECUTIONS)]
        self.cancelled = [f"cancelled{number}" for number in range(EXECUTIONS // 10)]
        self.programs = {id: generate(generator, id, PHASES, 1 + FAULTS // 3) for id in kept + self.cancelled}
        self._turns = generator.sample(kept * PHASES, len(kept) * PHASES)
        self._next_phase = collections.Counter()

    def start(self, cluster: Cluster):
        """Each node starts, and therefore coordinates, its share."""
        ids = list(self.programs)
        for index, node in enumerate(cluster):
            poll(lambda: node.get("/api/workflows/interpret").ok, 60, f"{node.name} has the workflow")
            with Client(node.url) as client:
                for id in ids[index::len(cluster)]:
                    client.start("interpret", {"id": id, "phases": self.programs[id]}, id=id)
        poll(lambda: all(node.get(f"/api/executions/{id}").ok for node in cluster for id in ids[-len(cluster):]), 60, "all nodes have the executions")

    def advance(self, round: int):
        doomed = self.cancelled[round::FAULTS]
        turns = self._turns[round::FAULTS]
        for id in turns[:-3] + doomed * PHASES + turns[-3:]:
            self._begin_phase(id)
        for id in doomed:
            self.client.cancel(id)

    def _begin_phase(self, id: str):
        number = self._next_phase[id]
        self._next_phase[id] += 1
        self.client.send_message(id, number, topic="phase")
        for statement in walk(self.programs[id][number]):
            label = statement["label"]
            if statement["kind"] == "receive":
                self.client.send_message(id, label, topic=label)
            elif statement["kind"] == "wait_for":
                self.client.publish("news", "news", {"label": label}, correlation_id=label)

    def finish(self):
        """Lets the executions end, and waits for as long as some do."""
        for id in self.programs:
            if id not in self.cancelled:
                self.client.send_message(id, None, topic="end")
        remaining, deadline = len(self.programs), time.monotonic() + STALL_TIME
        while remaining and time.monotonic() < deadline:
            time.sleep(2)
            count = sum(not execution.has_ended for execution in self.client.executions(workflow="interpret"))
            if count < remaining:
                remaining, deadline = count, time.monotonic() + STALL_TIME

    def wrong_endings(self, cluster: Cluster):
        for id, phases in self.programs.items():
            ended = self.client.execution(id)
            if id in self.cancelled:
                is_right = ended.status == "cancelled" and (ended.cleanup is None or ended.cleanup.status == "completed")
            else:
                is_right = ended.status == "completed" and ended.output in possible_results(list(itertools.chain(*phases)), id)
            if not is_right:
                yield ended.model_dump_json(include={"id", "status", "output", "failure", "cleanup", "waiting"})
                continue
            for node in cluster:
                view = node.get(f"/api/executions/{id}?wait_ms=10000").json()
                if (view["status"], view["output"]) != (ended.status, ended.output):
                    yield f"{id} is {view['status']} with {view['output']} at {node.name}, but {ended.status} with {ended.output} elsewhere"


@pytest.mark.soak
def test_random_programs_survive_faults(make_cluster, tmp_path, request):
    assert 3 <= FAULTS <= EXECUTIONS * PHASES, "each kind of fault must occur, and each fault needs a phase to interrupt"
    print(f"\nHYPHA_PROGRAMS={EXECUTIONS} HYPHA_PROGRAMS_FAULTS={FAULTS} HYPHA_PROGRAMS_SEED={SEED}; the logs are in {tmp_path}")
    # With `fast`, a busy node would count as dead, and both sides of such a partition may run a step.
    cluster = make_cluster(3, profile="lan", durable=True).start(60)
    generator = random.Random(SEED)
    fleet = Fleet(cluster, tmp_path, generator)
    request.addfinalizer(fleet.stop)
    fleet.start_workers()
    faults = generator.sample(([fleet.kill_worker, fleet.kill_node, fleet.deploy] * FAULTS)[:FAULTS], FAULTS)

    with Client([node.url for node in cluster], agent="driver") as client:
        executions = Executions(client, generator)
        executions.start(cluster)
        for round, fault in enumerate(faults):
            fleet.inject(fault, lambda: executions.advance(round))
            print(f"{time.strftime('%H:%M:%S')} {round + 1}: {fault.__name__}", flush=True)
        executions.finish()
        problems = list(executions.wrong_endings(cluster))

    log = read_log(fleet.log)
    problems += violations(log)
    print(f"{sum(line.event == 'began' for line in log)} steps began, {repetitions(log, 'began')} of them again after an interruption; "
          f"{repetitions(log, 'entered')} replays returned {repetitions(log, 'returned')} outcomes; running steps at each fault: {dict(fleet.hits)}")
    assert not problems, f"{len(problems)} problems:\n" + "\n".join(problems[:30])
    assert all(itertools.chain(*fleet.hits.values())), "a fault has hit no running step"
    assert repetitions(log, "began") and repetitions(log, "entered"), "no function has continued after a fault"


@pytest.mark.parametrize("line, problem", [
    (Line(2, "began", "pay", "key1 x"), "began again"),
    (Line(2, "returned", "pay", "z"), "returned with y, and then with z"),
    (Line(2, "began", "ship", "key3 y"), "began with key2 y, and then with key3 y"),
    (Line(2, "began", "mail", "key2 y"), "the idempotency key of ship"),
    (Line(2, "returned", "room-reserve", "z"), "never released"),
])
def test_the_checker_finds_each_violation(line, problem):
    log = [Line(1, "began", "pay", "key1 x"), Line(1, "returned", "pay", "y"), Line(1, "began", "ship", "key2 y"),
           Line(2, "returned", "pay", "y"), Line(2, "began", "ship", "key2 y")]
    assert not list(violations(log))
    [found] = violations([*log, line])
    assert problem in found


def test_the_oracle_allows_each_winner_only_with_its_own_result():
    race = {"kind": "race", "blocks": [[{"kind": "step", "label": label, "blocks": []}] for label in "ab"]}
    assert possible_results([race], "x") == {mix(0, mix("a", "x")), mix(1, mix("b", "x"))}

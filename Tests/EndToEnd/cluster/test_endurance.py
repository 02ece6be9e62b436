"""Three nodes with a key, TLS and small limits run for two real hours, with a kill or a partition every three minutes.

The load (endurance/load.py) is the README's swarm, a queue group, durable agents, events, a chat and blobs, all through the Python SDK.
After each fault, the checker (endurance/checker.py) reads back everything that retention should keep, at every node. Memory, disk and
descriptors are sampled between the faults, and must be level in the second half (endurance/resources.py).

| variable | default | meaning |
|---|---|---|
| HYPHA_ENDURANCE_SECONDS | 7200 | the duration, at least 360; the limits and the time between faults follow it |
| HYPHA_ENDURANCE_SEED | 1 | chooses the faults, but not the timing of the processes |

A node keeps ids, signal operations and tombstones for fixed times, so it grows for about half an hour whatever its limits are.
A run that is shorter than the default therefore prints its growth, but does not fail for it.
"""

import contextlib
import itertools
import os
import random
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster import poll
from support.endurance.checker import RETAINED, Checker
from support.endurance.load import AGENTS, EXPIRING_TOPICS, Load
from support.endurance.resources import LIMIT_METRICS, Resources
from support.endurance.site import PATIENCE_S, Plan, Site
from support.nemesis.history import History, Isolation
from support.readme_swarm import running_agents

pytestmark = pytest.mark.soak

FULL_S = 7_200
PLAN = Plan(int(os.environ.get("HYPHA_ENDURANCE_SEED", "1")), int(os.environ.get("HYPHA_ENDURANCE_SECONDS", FULL_S)))
SWARM, GUESTS = ["ada", "bob", "cy"], ["dee", "eve"]


class Run:
    """Injects one fault after another. Between them, it runs the checker and takes the samples."""

    def __init__(self, site: Site, directory: Path):
        self.site, self.directory, self.history = site, directory, History()
        self.rng = random.Random(f"{PLAN.seed} faults")
        self.load, self.checker = Load(site, self.history), Checker(site, self.history)
        self.resources = Resources(site, directory / "samples.jsonl")
        self.agents: dict[str, subprocess.Popen] = {}

    def inject_faults(self):
        """Kills and partitions alternate. One agent of the swarm lasts for the whole run. The others return to their nodes after each kill."""
        killable = [index for index in range(3) if index != PLAN.spared]
        with self.swarm(ada=PLAN.spared):
            for slot in itertools.count(0.5, 2):
                with self.swarm(bob=killable[0], cy=killable[1]):
                    for fault, at in (self.partition, slot), (lambda: self.kill(self.rng.choice(killable)), slot + 1):
                        self.rest_until(min(at * PLAN.interval_s, PLAN.seconds))
                        if self.history.now() >= PLAN.seconds:
                            return
                        fault()
                        self.listen_to_swarm("after a fault")
                        self.checker.audit()

    def rest_until(self, end: float):
        """Takes at least one sample, even if the last fault has used up the time."""
        while True:
            self.load.expect_running()
            for node in self.site.nodes:
                assert node.running, f"{node.name} has exited by itself with {node.child.returncode}:\n{node.log(20)}"
            self.resources.sample(self.history.now())
            if (left := end - self.history.now()) <= 0:
                return
            time.sleep(min(left, PLAN.interval_s / 20))

    def linger(self):
        time.sleep(self.rng.uniform(0, PLAN.interval_s / 4))

    def kill(self, index: int):
        node = self.site.nodes[index]
        self.history.inject("kill", [node])
        node.kill()
        self.linger()
        node.start()
        self.site.wait_for_sides(self.site.nodes)

    def partition(self):
        """Cuts off one node. It either loses its link, or its packets vanish.

        The agents may all fail over to one side before the nodes have noticed the partition, so a guest then joins on each side.
        """
        index, hosts = self.rng.randrange(3), self.site.hosts
        node, loses_link = self.site.nodes[index], self.rng.random() < 0.5
        start = self.history.now()
        self.history.inject("unplug" if loses_link else "partition", [node])
        hosts.cut(index) if loses_link else hosts.split(index)
        self.site.wait_for_sides([node], [other for other in self.site.nodes if other is not node])
        guests = dict(zip(GUESTS, [index, (index + 1) % 3]))
        with self.swarm(**guests):
            self.listen_to_swarm("in a partition", **guests)
            self.linger()
        hosts.join(index) if loses_link else hosts.unite()
        self.site.wait_for_sides(self.site.nodes)
        self.history.isolations.append(Isolation((node.name,), start, self.history.now()))

    @contextlib.contextmanager
    def swarm(self, **places: int) -> Iterator[None]:
        """`places` has the index of each agent's first node."""
        with running_agents(self.directory, {name: self.site.login(name, index) for name, index in places.items()}) as agents:
            self.agents |= agents
            yield
            self.report_crashes()
            self.agents = {name: agent for name, agent in self.agents.items() if name not in places}

    def report_crashes(self):
        """A crashed agent is then no longer awaited, which would prolong the fault."""
        for name in [name for name, agent in self.agents.items() if agent.poll() is not None]:
            self.checker.report("agent of the swarm that has crashed", [(name, round(self.history.now()))])
            del self.agents[name]

    def listen_to_swarm(self, when: str, **guests: int):
        """Waits for three new messages from each agent at any node, and from each guest at its own node."""
        def have_spoken() -> bool:
            for senders, lab in zip(heard, labs):
                senders += [message.sender for message in lab.read() if message.timestamp.timestamp() > began]
            self.report_crashes()
            silent = [name for name in self.agents if max(heard[index].count(name) for index in range(3) if guests.get(name, index) == index) < 3]
            assert not silent, f"{silent} at {self.history.now():.0f} s"
            return True

        began, heard = time.time(), [[], [], []]
        with contextlib.ExitStack() as stack:
            labs = [stack.enter_context(self.site.observer(index)).chat("lab", join=False) for index in range(3)]
            for lab in labs:
                lab.read(last=0)
            self.checker.eventually(f"silent agent of the swarm {when}", have_spoken)

    def finish(self):
        self.load.stops_producing.set()
        poll(self.load.has_produced.is_set, 4 * PATIENCE_S, "the producers have stopped")
        checker = self.checker
        for check in checker.audit, checker.check_queue, checker.check_orders, checker.check_steps, checker.check_rankings, checker.check_expiry:
            check()

    def judge_resources(self):
        grown = self.resources.compare()
        if PLAN.seconds >= FULL_S:
            self.checker.report("growth in the second half", grown)
        reached = self.resources.reached_limits() | {op.key for op in self.history.all("refusal") if op.end < PLAN.seconds / 2}
        self.checker.report("limit that the first half has not reached", sorted({*LIMIT_METRICS, "--blob-bytes", "--documents-bytes"} - reached))


def test_nothing_is_lost_and_nothing_grows_under_load_and_faults(lan_hosts, machines, tmp_path, monkeypatch):
    print(f"\n{PLAN}; the nodes' logs, the samples and the history are in {tmp_path}\n"
          f"again: HYPHA_ENDURANCE_SEED={PLAN.seed} HYPHA_ENDURANCE_SECONDS={PLAN.seconds} .ci/soak endurance")
    site = Site(PLAN, lan_hosts, machines)
    (tmp_path / "authority.pem").write_text(site.authority)
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "authority.pem"))
    site.prepare(AGENTS + SWARM + GUESTS, EXPIRING_TOPICS)
    run = Run(site, tmp_path)
    try:
        with run.load.running():
            run.inject_faults()
            run.finish()
    finally:
        run.history.write(tmp_path / "history.txt")
    run.judge_resources()
    counts = run.checker.counts
    print(*(f"{count:>9,} {name}" for name, count in sorted(counts.items())), sep="\n")
    assert not run.checker.violations, "\n".join(f"{len(cases)} × {name}: {str(cases)[:600]}" for name, cases in run.checker.violations.items())
    assert all(counts[name] for name in ["jobs", "executions", *(f"{kind}s read back" for kind in RETAINED)]), "a part of the load has never succeeded"

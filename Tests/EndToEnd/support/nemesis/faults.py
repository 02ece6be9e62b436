"""The nemesis, which injects one random fault after another. Each fault ends before the next one begins."""

import contextlib
import random
import shutil
import time
from dataclasses import dataclass
from pathlib import Path

from support.acks import stopped
from support.cluster import Node, poll
from support.commands import hypha
from support.nemesis.history import History, Isolation
from support.world import DAY, World, call

# The probability that a run has each kind of fault. The rare ones make the checker allow more anomalies.
KINDS = {
    "kill": 1, "kill-all": 1, "restart": 1, "pause": 1, "partition": 1, "bridge": 1, "one-way": 1, "jump": 1,
    "wrong-clock": 0.35, "replace": 0.5, "replace-renamed": 0.5, "replace-all": 0.35,
}
PATIENCE_S = 60


@dataclass(frozen=True)
class Plan:
    seed: int
    size: int
    has_short_log: bool
    kinds: tuple[str, ...]
    more_flags: tuple[str, ...] = ()

    @classmethod
    def draw(cls, seed: int, kinds: list[str] | None = None) -> "Plan":
        rng = random.Random(f"{seed} plan")
        has_short_log = rng.random() < 0.75
        if kinds is None:
            kinds = [kind for kind, probability in KINDS.items() if rng.random() < probability]
        assert set(kinds) <= KINDS.keys(), f"unknown faults {set(kinds) - KINDS.keys()}; the faults are {', '.join(KINDS)}"
        return cls(seed, 3 + seed % 3, has_short_log, tuple(kinds))

    @property
    def flags(self) -> tuple[str, ...]:
        return (*self.more_flags, "--ack-timeout", "2s", *(("--log-bytes", "1MiB", "--log-events", "1000") if self.has_short_log else ()))


class Nemesis:
    """Acts as the machines, the network and the operator. Unlike the checker, it may ask a node for its status."""

    def __init__(self, plan: Plan, world: World, history: History):
        self.plan, self.world, self.history, self.rng = plan, world, history, random.Random(f"{plan.seed} faults")
        # The current machines. The clients share this list, and the first one has founded the cluster.
        self.nodes = world.launch(" ".join("abcde"[: plan.size]), *plan.flags)
        self.wait_for_roster()

    def run(self, seconds: float):
        # A jump happens only during another fault.
        kinds = [kind for kind in self.plan.kinds if kind != "jump"] + ["partition"] * 2 * ("partition" in self.plan.kinds)
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            time.sleep(self.rng.uniform(0.5, 4))
            if kinds:
                self.inject(self.rng.choice(kinds))
            self.expect_running(self.nodes)

    def inject(self, kind: str):
        shuffled, count = self.rng.sample(self.nodes, self.plan.size), self.rng.randint(1, self.plan.size // 2)
        few, rest = shuffled[:count], shuffled[count:]
        match kind:
            case "kill" | "restart":
                self.restart(kind, few)
            case "kill-all":
                self.restart("kill", shuffled)
            case "pause":
                self.pause(few)
            case "partition":
                self.partition(few, rest)
            case "bridge":
                # One node still reaches both sides.
                self.drop(kind, few, (few, rest[1:]), (rest[1:], few))
            case "one-way":
                self.drop(kind, few, (few, rest))
            case "wrong-clock":
                self.start_with_wrong_clock(few[0])
            case "replace" | "replace-renamed":
                # The founder is the likeliest to be treated differently.
                node = self.rng.choice([self.nodes[0], few[0]])
                self.replace(node, is_renamed=kind == "replace-renamed", lingers=self.rng.random() < 0.5)
            case "replace-all":
                for node in self.nodes:
                    self.replace(node, is_renamed=False, lingers=False)

    def linger(self):
        """Keeps a fault in place for some seconds. Days may pass meanwhile."""
        time.sleep(self.rng.uniform(0.3, 3))
        if "jump" in self.plan.kinds and self.rng.random() < 0.4:
            days = self.rng.choice([1, 2, 4, 10, 40])
            self.history.inject("jump", days=days)
            self.world.jump(days * DAY)
        time.sleep(self.rng.uniform(0.2, 3))

    # Processes

    def expect_running(self, nodes: list[Node]):
        for node in nodes:
            assert node.running, f"{node.name} has exited by itself with {node.child.returncode}:\n{node.log(20)}"

    def stop(self, kind: str, nodes: list[Node]):
        """Stops the nodes with SIGKILL for the kind `kill`, and gracefully for `restart`."""
        self.expect_running(nodes)
        self.history.inject(kind, nodes)
        for node in nodes:
            node.kill() if kind == "kill" else node.end()

    def start(self, node: Node):
        """Starts a node, and waits until it responds with any status."""
        node.join(self.nodes).start()
        poll(lambda: not node.running or node.get("/health").status_code, PATIENCE_S, f"{node.name} responds", every=0.05)
        self.expect_running([node])

    def restart(self, kind: str, nodes: list[Node]):
        self.stop(kind, nodes)
        self.linger()
        for node in self.rng.sample(nodes, len(nodes)):
            self.start(node)

    def pause(self, nodes: list[Node]):
        self.history.inject("pause", nodes)
        with contextlib.ExitStack() as stack:
            for node in nodes:
                stack.enter_context(stopped(node))
            self.linger()

    def start_with_wrong_clock(self, node: Node):
        days = self.rng.choice([-3, 3])
        self.stop("kill", [node])
        self.history.inject("wrong-clock", [node], days)
        self.world.skew(node, days * DAY)
        self.start(node)
        self.linger()
        self.stop("kill", [node])
        self.world.skew(node, 0)
        self.start(node)

    # The network

    def partition(self, few: list[Node], rest: list[Node]):
        self.history.inject("partition", few)
        self.world.drop(few, rest)
        self.world.drop(rest, few)
        start = self.history.now()
        self.linger()
        if "kill" in self.plan.kinds and self.rng.random() < 0.4:
            victim = self.rng.choice(self.nodes)
            self.stop("kill", [victim])
            self.start(victim)
        self.linger()
        isolated = few + rest if len(few) == len(rest) else few
        self.history.isolations.append(Isolation(tuple(node.name for node in isolated), start, self.history.now()))
        self.world.heal()

    def drop(self, kind: str, few: list[Node], *directions: tuple[list[Node], list[Node]]):
        self.history.inject(kind, few)
        for senders, receivers in directions:
            self.world.drop(senders, receivers)
        self.linger()
        self.world.heal()

    # Machines

    def replace(self, old: Node, is_renamed: bool, lingers: bool):
        """Replaces a machine with an empty one, and continues as soon as its `/health` is 200.

        A successor with another name and address does not take the old machine's place on the roster, so the operator
        removes that one, before or after it starts the successor.
        """
        self.stop(self.rng.choice(["kill", "restart"]), [old])
        self.history.inject("wipe", [old])
        old.wipe()
        if lingers:
            self.linger()
        new, removes_first = old, self.rng.random() < 0.5
        if is_renamed:
            new = self.world.machine(f"{old.name[0]}{len(self.world)}", *self.plan.flags)
            self.nodes[self.nodes.index(old)] = new
            if removes_first:
                self.remove(old)
        self.start(new)
        poll(new.alive, PATIENCE_S, f"the new {new.name} is healthy", every=0.05)
        if is_renamed:
            if not removes_first:
                self.remove(old)
            # The checker has to know which side of the next partition is a majority.
            self.wait_for_roster()

    def remove(self, old: Node):
        """The command fails until the node that receives it has noticed that the member has stopped."""
        self.history.inject("remove", [old])
        url = self.rng.choice([node.url for node in self.nodes if node.running])

        def is_removed() -> bool:
            done = hypha("member", "remove", old.name, "--node", url)
            assert done.returncode == 0, done.stderr
            return True

        poll(is_removed, PATIENCE_S, f"{old.name} is removed", every=0.5)

    def wait_for_roster(self):
        expected = sorted((node.name, "voter") for node in self.nodes)

        def is_known(node: Node) -> bool:
            members = call(node, "GET", "/api/cluster")["members"]
            roster = sorted((member["name"], member["roster"]) for member in members if member["roster"] != "none")
            assert roster == expected, roster
            return True

        for node in self.nodes:
            poll(lambda: is_known(node), PATIENCE_S, f"{node.name} has the roster {expected}", every=0.1)

    # Data loss that no guarantee covers, to show that the checker finds it

    def wipe_all(self):
        """Replaces the cluster with a new one."""
        self.stop("kill", self.nodes)
        for node in self.nodes:
            node.wipe()
            node.join(self.nodes[:1]).start()
        self.wait_for_roster()
        # The checker cannot read the statement of an unknown agent.
        call(self.nodes[0], "PUT", "/api/agents/shop", {})

    def roll_back_all(self):
        """Returns all disks to the state of five seconds ago."""
        self.stop("kill", self.nodes)
        for node in self.nodes:
            shutil.copytree(node.data, f"{node.data}.image")
        for node in self.nodes:
            self.start(node)
        self.run(5)
        self.stop("kill", self.nodes)
        for node in self.nodes:
            # A node refuses a copy of its directory, so the old contents are written into the existing files.
            image = Path(f"{node.data}.image")
            for file in node.data.rglob("*"):
                if file.is_file() and not (image / file.relative_to(node.data)).exists():
                    file.unlink()
            shutil.copytree(image, node.data, dirs_exist_ok=True)
        for node in self.nodes:
            self.start(node)

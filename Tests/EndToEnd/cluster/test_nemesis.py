"""Random faults against three to five real nodes with disks, judged only by what their clients saw.

The clients (nemesis/clients.py) publish events, follow them with a cursor and consume them in a queue group. They send
and take messages, write and delete context keys, post and perform tasks, compete for strict claims, run workflows with
a child and undos, and transfer credits. Meanwhile the nemesis (nemesis/faults.py) kills, restarts, pauses, partitions
and replaces the nodes, starts them with wrong clocks, and lets days pass. After the faults, the clients finish the
remaining work, and the checker (nemesis/checker.py) compares their history with the data at each node.

A seed determines the cluster and the sequence of faults, but not the timing of the processes. A failure may therefore
need several runs to appear again. These variables select the runs:

    HYPHA_NEMESIS_SEED     the first seed (1)
    HYPHA_NEMESIS_SEEDS    the number of consecutive seeds (1)
    HYPHA_NEMESIS_SECONDS  the duration of the faults in each run (90)
    HYPHA_NEMESIS_FAULTS   the kinds of fault, separated by commas, or an empty string for none (drawn from the seed)
"""

import contextlib
import dataclasses
import os
from collections.abc import Callable

import pytest

from support import netns
from support.callers import NETWORK_HOST, operator_token, peers_only
from support.cluster import Node, poll
from support.commands import hypha, succeeded
from support.nemesis.checker import Checker, Leftovers, items
from support.nemesis.clients import CONSUMERS, PRODUCERS, Client, prepare, running
from support.nemesis.faults import Nemesis, Plan
from support.nemesis.history import History
from support.nemesis.pipelining import pipelining_clients
from support.power_cuts import VOLATILE_CACHE
from support.world import World, call, compile_preload, respond, settle

pytestmark = pytest.mark.soak

FIRST_SEED = int(os.environ.get("HYPHA_NEMESIS_SEED", "1"))
SEEDS = range(FIRST_SEED, FIRST_SEED + int(os.environ.get("HYPHA_NEMESIS_SEEDS", "1")))
SECONDS = int(os.environ.get("HYPHA_NEMESIS_SECONDS", "90"))
FAULTS = os.environ.get("HYPHA_NEMESIS_FAULTS")
# A run in which one of these never succeeds has not tested it.
OPERATIONS = "publish deliver ack follow send take write read post complete hold start step trade balances pay".split()


def is_idle(node: Node) -> bool:
    tasks = items(node, "/api/tasks?limit=10000")
    return not call(node, "GET", "/api/executions?status=running&limit=1") and not any(
        task["status"] in ("open", "claimed", "waiting") for task in tasks if not task["id"].startswith("lock"))


def wait_for_consumers(nodes: list[Node], history: History, seconds: float):
    """Gives the consumers time to finish. If they do not, the checker reports the work that is left."""
    published = history.keys("publish")
    with contextlib.suppress(AssertionError):
        poll(lambda: is_idle(nodes[0]) and published <= history.keys("follow") & history.keys("deliver"), seconds,
             "the consumers have finished", every=1)


def collect_leftovers(nodes: list[Node], history: History) -> Leftovers:
    jobs = Client("bob", "leftovers", nodes, history, []).drain(nodes[-1])
    messages = {message["id"] for node in nodes for message in call(node, "POST", "/api/bus/mailbox/bob/take?max=1000")}
    claims = [respond(node, "POST", "/api/tasks/claim", {"agent_id": "adder1", "wait_ms": 500}) for node in nodes]
    return Leftovers(jobs, messages, {task["id"] for claim in claims if claim.ok for task in claim.json()})


def run(world: World, plan: Plan, inject: Callable[[Nemesis], None], patience_s: float, key: str | None = None) -> Checker:
    history = History()
    nemesis = Nemesis(plan, world, history)
    nodes = nemesis.nodes
    producers = PRODUCERS
    if key:
        for node in nodes:
            node.session.headers["Authorization"] = f"Bearer {operator_token(key)}"
        token = call(nodes[0], "POST", "/api/access/tokens", {"subject": "ada", "roles": ["operator"]})["token"]
        settle(nodes)
        producers = PRODUCERS + pipelining_clients(token)
    prepare(nodes)
    try:
        with running(CONSUMERS, plan.seed, nodes, history):
            with running(producers, plan.seed, nodes, history):
                inject(nemesis)
            settle(nodes, 90)
            wait_for_consumers(nodes, history, patience_s)
        settle(nodes)
        leftovers = collect_leftovers(nodes, history)
        settle(nodes)
        return Checker(history, nodes, leftovers).check()
    finally:
        history.write(world.directory / "history.txt")


def summary(anomalies: dict[str, list]) -> str:
    return "\n".join(f"{len(cases)} × {anomaly}; for example {str(cases[0])[:600]}" for anomaly, cases in anomalies.items())


@pytest.mark.parametrize("seed", SEEDS)
def test_the_guarantees_hold_under_random_faults(world, seed):
    plan = Plan.draw(seed, None if FAULTS is None else [kind for kind in FAULTS.split(",") if kind])
    print(plan)
    try:
        checker = run(world, plan, lambda nemesis: nemesis.run(SECONDS), patience_s=120)
        counts = {kind: len(checker.history.succeeded(kind)) for kind in OPERATIONS}
        print(f"successful operations: {counts}\nallowed anomalies:\n{summary(checker.allowed) or 'none'}")
        if checker.violations:
            raise AssertionError(summary(checker.violations))
        assert all(counts.values()), f"some operations never succeeded: {counts}"
    except Exception as error:
        faults = "" if FAULTS is None else f" HYPHA_NEMESIS_FAULTS={FAULTS}"
        error.add_note(f"seed {seed}; the history and the nodes' logs are in {world.directory}\n"
                       f"again: HYPHA_NEMESIS_SEED={seed} HYPHA_NEMESIS_SEEDS=1 HYPHA_NEMESIS_SECONDS={SECONDS}{faults} "
                       ".ci/soak nemesis")
        raise


@pytest.fixture
def secured_world(tmp_path):
    """A world whose nodes also serve TLS, and lose their unsynced writes when they are killed."""
    netns.require()
    with netns.Hosts(1) as hosts, netns.inside(hosts.names[0]):
        world = World(tmp_path)
        world.network_host, world.preloads = NETWORK_HOST, [compile_preload(tmp_path, "cache", VOLATILE_CACHE)]
        yield world
        world.stop()


@pytest.mark.parametrize("seed", SEEDS[:3])
def test_pipelined_writes_over_tls_survive_power_cuts_and_random_faults(secured_world, tmp_path, seed):
    key = tmp_path / "cluster.key"
    key.write_text(succeeded(hypha("key", "new")))
    plan = dataclasses.replace(Plan.draw(seed, ["kill", "kill-all", "restart", "pause", "partition"]), more_flags=peers_only(key))

    def inject(nemesis: Nemesis):
        nemesis.run(SECONDS)
        nemesis.inject("kill-all")

    checker = run(secured_world, plan, inject, patience_s=120, key=key.read_text().strip())
    assert not checker.violations, summary(checker.violations)
    succeeded_kinds = {(op.kind, op.value) for op in checker.history.operations if op.is_ok and op.value in ("pipelined", "websocket")}
    assert succeeded_kinds == {("publish", "pipelined"), ("send", "pipelined"), ("pay", "pipelined"), ("publish", "websocket")}


@pytest.mark.parametrize("destroy", [Nemesis.wipe_all, Nemesis.roll_back_all], ids=["wipe", "roll-back"])
def test_the_checker_finds_lost_data(world, destroy):
    def inject(nemesis: Nemesis):
        nemesis.run(4)
        destroy(nemesis)

    checker = run(world, Plan.draw(3, kinds=[]), inject, patience_s=1)
    assert checker.violations.keys() >= {
        "acknowledged event that is missing", "key with a lost write or an undone deletion", "acknowledged task that is missing",
        "acknowledged execution that is missing", "acknowledged payment that is missing from the statement",
    }, summary(checker.violations)

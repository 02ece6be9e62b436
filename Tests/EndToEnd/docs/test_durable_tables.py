"""Runs each row of the two tables in docs/reference/durable-functions.md. The expected results are read from the page."""

import asyncio
import textwrap
import threading

import pytest
from hypha_cluster import Retry, agent, errors, idempotency_key, receive, step, workflow
from hypha_cluster.testing import LocalCluster, ReplayFailed, eventually, serving

from support.cluster import ROOT
from support.folders import Folder


def table(heading: str) -> dict[str, list[str]]:
    section = (ROOT / "docs/reference/durable-functions.md").read_text().partition(f"### {heading}\n")[2].partition("\n#")[0]
    rows = [[cell.strip() for cell in line.split("|")[1:-1]] for line in section.splitlines() if line.startswith("| ")]
    return {row[0]: row[1:] for row in rows[1:]}


def wait_until_suspended(client, id: str):
    eventually(lambda: "receive#1" in [it.name for it in client.steps(id)] and client.task(f"{id}:run").status == "open", "it is suspended")


def test_each_row_has_a_test_and_each_test_a_row():
    assert list(table("Repetition after a failure")) == list(FAILURES)
    assert list(table("Changes of code")) == list(CHANGES)


# Failures


class Order:
    """The execution `e` of a function with the earlier step `load` and the current step `pay`."""

    def __init__(self, cluster: LocalCluster):
        self.cluster, self.client = cluster, cluster.client
        #: Has `run`, `load`, and the idempotency key of each payment.
        self.trace: list[str] = []
        self.release = threading.Event()

    @property
    def payments(self) -> list[str]:
        return [it for it in self.trace if it.endswith("pay#1")]

    def start(self, trouble: str = "", decorator=workflow, retry=None, at=None):
        def load() -> None:
            self.trace.append("load")

        async def pay() -> None:
            self.trace.append(idempotency_key())
            if trouble == "raises" and len(self.payments) == 1:
                raise OSError("the bank is down")
            while trouble == "hangs" and len(self.payments) == 1 and not self.release.is_set():
                await asyncio.sleep(0.01)

        @decorator
        async def order(_: None) -> None:
            self.trace.append("run")
            await step(load)
            if trouble == "waits":
                await receive()
            await step(pay, retry=retry)
            assert trouble != "bug" or self.trace.count("run") > 1

        self.function, self.worker = order, self.cluster.serve(order, at=at)
        self.client.start(order, None, id="e")
        if trouble == "waits":
            wait_until_suspended(self.client, "e")
        if trouble == "hangs":
            eventually(lambda: self.payments, "it is paying")

    def stop_worker(self):
        self.worker.stop()
        eventually(lambda: all(it.is_draining for it in self.worker._agents), "the worker is stopping")

    def fail(self):
        self.start("raises")
        with pytest.raises(errors.ExecutionFailed):
            self.client.result("e", timeout=30)

    def wake_on_both_sides(self, decorator):
        minority, majority, _ = self.cluster.nodes
        self.start("waits", decorator, at=minority)
        wait_until_suspended(majority.client(), "e")
        self.cluster.partition([minority])
        self.cluster.serve(self.function, at=majority)
        for node in (minority, majority):
            node.client().send_message("e", None)
        majority.client().result("e", timeout=30)


FAILURES = {}


def failure(row: str, nodes: int = 1):
    """The scenario returns the id of the execution that completes, unless that is `e`."""
    return lambda scenario: FAILURES.setdefault(row, pytest.param(row, scenario, nodes, id=scenario.__name__))


@failure("A step raises an exception, and has tries left.")
def next_try(order):
    order.start("raises", retry=Retry(first=0.01))


@failure("The worker is killed during a step.")
def killed_worker(order):
    trace = order.cluster.directory / "trace"
    source = f"""
        import os
        from hypha_cluster import idempotency_key, step, workflow

        def note(text):
            with open("{trace}", "a") as file:
                print(text, file=file)

        def pay():
            note(idempotency_key())
            if open("{trace}").read().count("pay#1") == 1:
                os.kill(os.getpid(), 9)

        @workflow
        async def order(_):
            note("run")
            await step(note, "load")
            await step(pay)
        """
    folder = Folder(order.cluster.directory / "agents", order.cluster.nodes, files={"app.py": textwrap.dedent(source)})
    try:
        eventually(lambda: order.client.start("order", None, id="e"), "the workflow is defined")
        order.client.result("e", timeout=60)
    finally:
        folder.stop()
    order.trace = trace.read_text().split()


@failure("The worker crashes after a step is recorded.")
def crash_after_record(order):
    order.cluster.crash(after="pay")
    order.start()


@failure("The worker shuts down gracefully during a step.")
def shutdown(order):
    order.start("hangs")
    order.stop_worker()
    order.cluster.serve(order.function)
    order.release.set()


@failure("A wait ends, and the worker has kept the function.")
def cached(order):
    order.start("waits")
    order.client.send_message("e", None)


@failure("A wait ends at another worker.")
def other_worker(order):
    order.start("waits")
    order.stop_worker()
    order.cluster.serve(order.function)
    order.client.send_message("e", None)


@failure("The worker's node is killed during a step, and the worker reconnects to another.", nodes=3)
def killed_node(order):
    order.start("hangs")
    order.cluster.nodes[0].kill()
    order.release.set()


@failure("All nodes and workers restart during a wait.")
def full_restart(order):
    order.start("waits")
    order.stop_worker()
    order.cluster.nodes[0].restart()
    order.cluster.serve(order.function)
    order.client.send_message("e", None)


@failure("An agent's attempt times out during a step.")
def timeout(order):
    order.start("hangs", agent(timeout=2))


@failure("An agent has a bug after a step, and is tried again.")
def next_attempt(order):
    order.start("bug", agent)


@failure("A workflow pauses on a bug after a step, and is resumed.")
def resume(order):
    order.start("bug")
    eventually(lambda: order.client.execution("e").status == "paused", "it has paused")
    order.client.resume("e")


@failure("A step fails the execution, which is retried.")
def retry(order):
    order.fail()
    order.client.retry("e")


@failure("A step fails the execution, which is forked from there.")
def fork(order):
    order.fail()
    return order.client.fork("e", "pay#1").id


@failure("A wait ends on both sides of a partition.", nodes=3)
def partition(order):
    order.wake_on_both_sides(workflow)
    order.cluster.nodes[0].client().result("e", timeout=30)
    order.cluster.heal()


@failure("A wait of a `strict` workflow ends on both sides of a partition.", nodes=3)
def strict_partition(order):
    order.wake_on_both_sides(workflow(strict=True))
    with pytest.raises(TimeoutError):
        order.cluster.nodes[0].client().result("e", timeout=1)
    order.cluster.heal()


@pytest.mark.parametrize(("row", "scenario", "nodes"), FAILURES.values())
def test_a_failure_repeats_only_the_documented_code(request, row, scenario, nodes):
    order = Order(request.getfixturevalue("hypha_node" if nodes == 1 else "hypha_cluster"))
    order.client.result(scenario(order) or "e", timeout=60)
    counts = (order.trace.count("run"), order.trace.count("load"), len(order.payments))
    repeated = [{0: "never ran", 1: "no"}.get(count, "yes") for count in counts]
    repeated[-1] += ", with a new idempotency key" if len(set(order.payments)) > 1 else ""
    assert repeated == table("Repetition after a failure")[row], order.trace


# Changes of code

SOURCE = """
from dataclasses import dataclass
from hypha_cluster import *

@dataclass
class Item:
    price: int

def load() -> Item:
    trace.append("load")
    return Item(5)

def pay(item: Item, payee: str) -> None:
    trace.append(payee)

def note(text: str) -> None:
    trace.append(text)

@agent(name=f"{name}-mail")
def mail(text: str) -> None:
    trace.append("mail")

@workflow(name=name, version=version)
async def order(_: None, task: AsyncTask) -> int:
    item = await step(load)
    await step(pay, item, "ann")
    await step(pay, item, "bob")
    await call(mail, "paid")
    await step(note, "draft", compare=False)
    await task.chat("Say thanks.")
    await receive()
    await step(note, "ship", name="ship")
    return item.price
"""
ANN, BOB, MAIL = 'await step(pay, item, "ann")', 'await step(pay, item, "bob")', 'await call(mail, "paid")'
ADDED, NEXT = 'await step(note, "check", name="check")', "\n    "

#: For each row, the replacements in `SOURCE`.
CHANGES = {
    "Change the body of a step or of a called agent.": {"Item(5)": "Item(6)", 'append("mail")': 'append("fax")'},
    "Change anything after the point that the execution has reached.": {'name="ship")': f'name="send"){NEXT}await now()'},
    "Change `retry` or `timeout` of an earlier step, call or wait.": {
        "(load)": "(load, retry=Retry(), timeout=9)", '"paid"': '"paid", retry=Retry(2), timeout=9', "receive()": "receive(timeout=99)"},
    "Move earlier operations into a helper function.": {BOB: f"async def helper(): {BOB}{NEXT}await helper()"},
    "Swap two earlier operations that have different names.": {BOB + NEXT + MAIL: MAIL + NEXT + BOB},
    "Reword the prompt of an earlier `task.chat`.": {"Say thanks.": "Thank them."},
    "Change the arguments of an earlier operation that has `compare=False`.": {"draft": "sketch"},
    "Add a field with a constant default, or an empty collection, to the class of an argument or a result.": {"price: int": f"price: int{NEXT}tax: int = 0"},
    "Rename the function of an earlier step, and pass the old name as `name=`.": {"def load": "def fetch", "(load)": '(fetch, name="load")'},
    "Add an earlier operation under `if patched(…)`.": {ANN: f'if patched("check"): {ADDED}{NEXT}{ANN}'},
    "Keep a removed operation under `if not patched(…)`.": {MAIL: f'if not patched("no-mail"): {MAIL}'},
    "Add an earlier operation.": {ANN: ADDED + NEXT + ANN},
    "Remove an earlier operation.": {MAIL: "pass"},
    "Rename the function of an earlier step.": {"def pay": "def transfer", "(pay,": "(transfer,"},
    "Change the arguments of an earlier operation.": {'"bob"': '"eve"'},
    "Swap two earlier operations that have the same name.": {ANN + NEXT + BOB: BOB + NEXT + ANN},
    "Move earlier operations into another scope.": {BOB: f"async def helper(): {BOB}{NEXT}await gather(helper())"},
    "Add a required field, or one with a generated default such as `uuid4`, to the class of a recorded result.": {"price: int": f"price: int{NEXT}tax: int"},
}


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("changes"), size=1) as cluster:
        yield cluster


@pytest.mark.parametrize("row", CHANGES)
def test_a_change_continues_or_pauses_as_documented_and_a_replay_predicts_that(shared_node, row):
    client, trace, id = shared_node.client, [], f"order-{list(CHANGES).index(row)}"
    shared_node.stub_model(lambda _: trace.append("chat") or "Thanks.")
    earlier = ["load", "ann", "bob", "mail", "draft", "chat"]

    def load(version: str, replacements: dict[str, str]):
        source, module = SOURCE, {"__name__": __name__, "trace": trace, "name": id, "version": version}
        for old, new in replacements.items():
            assert old in source
            source = source.replace(old, new)
        exec(source, module)
        return module["order"], module["mail"]

    old, new = load("old", {}), load("new", CHANGES[row])
    with serving(*old, client=client):
        wait_until_suspended(client, client.start(id, None, id=id).id)
    try:
        shared_node.replay(new[0], id)
        predicted = "completed"
    except ReplayFailed:
        predicted = "paused"
    with serving(*new, client=client):
        client.send_message(id, None)
        eventually(lambda: client.execution(id).status != "running", "it has ended or paused")
    assert client.execution(id).status == predicted == {"yes": "completed", "no": "paused"}[table("Changes of code")[row][0]]
    if predicted == "paused":
        assert (client.execution(id).failure.code, trace) == ("mismatch", earlier)
        with serving(*old, client=client):
            client.result(id, timeout=30)
    assert (client.result(id), trace) == (5, [*earlier, "ship"])

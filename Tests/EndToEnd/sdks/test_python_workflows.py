"""Workflows as code."""

import asyncio
import contextvars
import logging
import random
import subprocess
import sys
import threading

import pydantic
import pytest
from hypha_cluster import CallFailed, NonRetryableError, Task, _cache, agent, approve, call, errors, gather, now, remote, sleep, wait_for, workflow
from hypha_cluster._attempt import Attempt
from hypha_cluster.testing import LocalCluster, eventually

from support.cluster import clean_environment


@agent
def double(number: int) -> int:
    if number < 0:
        raise NonRetryableError(f"{number} is negative")
    return 2 * number


def wait_until_suspended(client, execution: str):
    eventually(lambda: client.task(f"{execution}:run").status == "open"
               and any(step.status == "open" for step in client.steps(execution)), "it is suspended")


def failure(cluster, target, input=None) -> str:
    with pytest.raises(errors.ExecutionFailed) as failed:
        cluster.client.execute(target, input)
    return failed.value.execution.error


@pytest.mark.parametrize("skills", [[], ["double"]])
def test_the_worker_of_a_workflow_takes_no_task_that_is_open_to_others(hypha_node, skills):
    @workflow(capabilities=skills)
    def refund(amount: int) -> str:
        return "refunded"

    hypha_node.serve(refund)
    task = hypha_node.client.request("POST", "/api/tasks", {
        "description": "double it", "input": 4, "created_by": "lee", "skills_required": skills})["id"]
    assert hypha_node.client.execute(refund, 1) == "refunded"
    hypha_node.serve(agent(name="doubler", capabilities=skills)(double.function))
    assert eventually(lambda: hypha_node.client.task(task).result, "it is done") == 8


def test_loops_conditions_and_nested_workflows(hypha_node):
    @workflow
    async def grow(number: int) -> int:
        while number < 100:
            number = await call(double, number)
        return number

    @workflow
    async def outer(numbers: list[int]) -> dict[str, object]:
        async def twice(number):
            return await call("double", await call(double, number))

        grown, doubled = await gather(call(grow, numbers[0]), gather(*map(twice, numbers)))
        return {"grown": grown, "doubled": doubled, "none": await gather(), "text": await call("echo", "{{input}}")}

    hypha_node.serve(double, grow, outer)
    hypha_node.stub("echo", lambda text: text)
    client = hypha_node.client
    assert client.execute(outer, [3, 3, 5], id="e") == {"grown": 192, "doubled": [12, 12, 20], "none": [], "text": "{{input}}"}
    assert client.execute("grow", 60) == 120
    assert [found.id for found in client.executions(workflow="outer")] == ["e"]
    assert len(list(client.executions(parent="e"))) == 8
    assert [event.type for event in client.history("hypha.executions.outer.>") if event.type != "step"] == ["ended", "started"]


def test_a_failed_call_can_be_handled(hypha_node):
    @workflow
    async def careful(_: None) -> list[str]:
        try:
            await gather(call(double, 1), call(double, -1), call(double, -2))
        except CallFailed as error:
            others = await gather(call(double, 4), call(double, -3), return_exceptions=True)
            return [error.reason, *map(str, others)]

    @workflow
    async def careless(_: None) -> None:
        await call(double, -1)

    hypha_node.serve(double, careful, careless)
    assert hypha_node.client.execute(careful, None) == ["-1 is negative", "8", "call(double): -3 is negative"]
    assert failure(hypha_node, careless) == "run: CallFailed: call(double): -1 is negative"
    [line] = hypha_node.client.logs(agent="careless")
    assert "await call(double, -1)" in line.message


def test_a_waiting_workflow_holds_no_worker_and_continues_at_another(hypha_cluster):
    client = hypha_cluster.client

    @workflow(concurrency=1)
    async def patient(number: int) -> list[object]:
        began, doubled = await now(), await call("double", number)
        decision = await approve({"amount": doubled}, by=["ann"])
        await sleep(0.01)
        return [doubled, bool(decision), decision.by, decision.data, await now() > began]

    doubler, worker = hypha_cluster.stub(double, lambda number: 2 * number), hypha_cluster.serve(patient)
    executions = [client.start(patient, number).id for number in range(3)]
    approvals = [hypha_cluster.wait_for_approval(id) for id in executions]
    assert [approval.question for approval in approvals] == [{"amount": 0}, {"amount": 2}, {"amount": 4}]
    worker.stop()
    hypha_cluster.nodes[0].kill()
    with pytest.raises(errors.Forbidden):
        hypha_cluster.client_as("eve").approve(approvals[0])
    hypha_cluster.client_as("ann").approve(approvals[0], "fine")
    hypha_cluster.client_as("ann").reject(approvals[1])
    hypha_cluster.serve(patient)
    assert client.result(executions[0]) == [0, True, "ann", "fine", True]
    assert client.result(executions[1]) == [2, False, "ann", None, True]
    assert sorted(doubler.inputs) == [0, 1, 2]
    assert client.task(f"{executions[0]}:run").attempts[-1].attempt == 1

    client.cancel(executions[2])
    eventually(lambda: not list(client.approvals()), "the cancellation has withdrawn the approval")


def test_each_wait_receives_another_event(hypha_node):
    @workflow
    async def collect(order: str) -> list[object]:
        await approve("Begin?")
        found = [(await wait_for("parcels.*", correlation_id=order)).data for _ in range(2)]
        found += [(await wait_for("news")).data for _ in range(2)]
        try:
            await wait_for("news", timeout=0.1)
        except TimeoutError:
            return [*found, bool(await approve("Late?", timeout=0.1))]

    hypha_node.serve(collect)
    client = hypha_node.client
    client.publish("news", "t", "before")
    approval = hypha_node.wait_for_approval(client.start(collect, "A1", id="e").id)
    for topic, data, order in [("parcels.x", 0, "B2"), ("parcels.x", 1, "A1"), ("news", 3, None), ("parcels.y", 2, "A1")]:
        client.publish(topic, "t", data, correlation_id=order)
    client.approve(approval)
    eventually(lambda: len(list(client.executions(parent="e"))) == 5, "it waits for the last event")
    client.publish("news", "t", 4)
    assert client.result("e") == [1, 2, 3, 4, False]


@pytest.mark.parametrize("change", ["input", "target", "order", "removed", "gathered"])
def test_a_divergent_replay_pauses_before_it_makes_a_call(hypha_node, change):
    version = [None]

    async def twice(number):
        await call(double, number)

    async def changing(_: None) -> None:
        try:
            if version[0] == "removed":
                return
            if version[0] == "gathered":
                await gather(twice(1), twice(2))
            for number in [2, 1] if version[0] == "order" else [1, 2]:
                await call("other" if version[0] == "target" else double, 9 if version[0] == "input" else number)
            await approve("?")
        except Exception:
            await call(double, 100)

    doubler = hypha_node.stub(double, 0)
    old = hypha_node.serve(workflow(version="old")(changing))
    approval = hypha_node.wait_for_approval(hypha_node.client.start("changing", None, id="e").id)
    wait_until_suspended(hypha_node.client, "e")
    version[0] = change
    old.stop()
    eventually(lambda: old._agents[0].is_closing, "the old version has stopped")
    hypha_node.serve(workflow(version="new")(changing))
    hypha_node.client.approve(approval)
    paused = eventually(lambda: hypha_node.client.execution("e").failure, "it has paused")
    assert paused.code == "mismatch" and "double#1" in f"{paused.step} {paused.message}" and doubler.inputs == [1, 2]


def test_branches_that_share_a_variable_are_replayed_in_their_order(hypha_node, monkeypatch):
    monkeypatch.setattr(_cache, "MAX_BYTES", 0)

    @workflow
    async def racing(_: None) -> list[str]:
        order = []

        async def branch(name):
            await wait_for(name)
            order.append(name)
            await call("echo", list(order))

        await gather(branch("a"), branch("b"), branch("c"))
        await approve(order)
        return order

    client, echo = hypha_node.client, hypha_node.stub("echo", None)
    hypha_node.serve(racing)
    client.start(racing, None, id="e")
    for count, name in enumerate("cab", 1):
        client.publish(name, "t")
        eventually(lambda: len(echo.inputs) == count, f"branch {name} has continued")
    client.approve(hypha_node.wait_for_approval("e"))
    assert client.result("e") == ["c", "a", "b"] and len(echo.inputs) == 3


def test_a_workflow_may_use_asyncio_and_its_mistakes_are_reported(hypha_node):
    @workflow
    async def impure(kind: str) -> str:
        match kind:
            case "sleep":
                await asyncio.sleep(0.01)
            case "timeout":
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(approve("?"), 0.2)
            case "forgotten":
                call(double, 1)
            case "cancelled":
                raise asyncio.CancelledError
            case "invalid":
                await wait_for("a.>.b")
        return kind

    hypha_node.serve(impure)
    client = hypha_node.client
    assert [client.execute(impure, kind, timeout=30) for kind in ("sleep", "timeout")] == ["sleep", "timeout"]
    for kind, status, problem in [("forgotten", "paused", "without awaiting call(double)"), ("cancelled", "paused", "CancelledError"),
                                  ("invalid", "failed", "OperationRefused")]:
        client.start(impure, kind, id=kind)
        assert problem in eventually(lambda: client.execution(kind).failure, "it has stopped").message
        assert client.execution(kind).status == status
    with pytest.raises(RuntimeError, match="only the function of a @workflow"):
        call(double, 1)


def test_a_random_default_is_refused_before_the_first_replay(hypha_node):
    class Order(pydantic.BaseModel):
        id: float = pydantic.Field(default_factory=random.random)

    @workflow
    async def ship(order: Order) -> float:
        return order.id

    hypha_node.serve(ship)
    assert hypha_node.client.execute(ship, order := Order()) == order.id
    assert "Order would differ in each replay" in failure(hypha_node, "ship", {})


def test_branches_have_their_own_context_and_inputs_are_copied_at_once(hypha_node):
    tenant = contextvars.ContextVar("tenant")

    @workflow
    async def separate(_: None) -> list[object]:
        async def branch(name):
            tenant.set(name)
            await sleep(0)
            return tenant.get()

        request, calls = {}, []
        for number in range(2):
            request["n"] = {number + 8, 2}
            calls.append(call("echo", request))
        return [*await gather(branch("a"), branch("b"), *calls), bool(await approve("?", timeout=0))]

    hypha_node.serve(separate)
    hypha_node.stub("echo", lambda value: value)
    expected = ["a", "b", {"n": [2, 8]}, {"n": [2, 9]}, False]
    assert hypha_node.client.execute(separate, None) == expected
    hypha_node.client.request("PUT", "/api/schedules/s", {"workflow": "separate", "every_ms": 1000})
    ended = eventually(lambda: [found for found in hypha_node.client.executions() if found.has_ended][:-1], "it has run")
    assert ended[0].output == expected


def test_cancellation_and_pauses_reach_the_calls(hypha_node):
    began, stopped, release = threading.Semaphore(0), threading.Event(), threading.Event()

    @agent
    def slow(number: int, task: Task) -> None:
        began.release()
        while not task.cancelled and not (number == 1 and release.is_set()):
            release.wait(0.01) and stopped.wait(0.01)
        if task.cancelled:
            stopped.set()

    @workflow
    async def two(_: None) -> None:
        await call(slow, 1)
        await call(slow, 2)

    hypha_node.serve(slow, two)
    client = hypha_node.client
    client.start(two, None, id="e")
    assert began.acquire(timeout=30)
    client.pause("e")
    release.set()
    eventually(lambda: "paused" in client.execution("e").waiting[0].why, "it waits for the end of the pause")
    assert len(list(client.executions(parent="e"))) == 1
    client.resume("e")
    assert began.acquire(timeout=30)
    client.cancel("e")
    assert stopped.wait(30)


def test_logs_and_model_calls_belong_to_the_execution(hypha_node, caplog):
    hypha_node.stub_model("fine")

    @agent
    def writer(_, task: Task) -> str:
        task.log("writing")
        return task.chat("hi")

    @workflow
    async def report(_: None) -> None:
        logging.warning("begun")
        await call(writer, 1)
        await approve("?")
        logging.warning("approved")
        await call(writer, 2)

    hypha_node.serve(writer, report)
    client = hypha_node.client
    client.approve(hypha_node.wait_for_approval(client.start(report, None, id="e").id))
    client.result("e")
    assert sorted(line.message for line in client.logs("e")) == ["approved", "begun", "writing", "writing"]
    eventually(lambda: client.execution("e").token_usage.total_tokens == 40, "both model calls are counted")


def test_a_wide_gather(hypha_node):
    @workflow
    async def wide(count: int) -> int:
        return sum(await gather(*(call(double, number) for number in range(count))))

    hypha_node.serve(double, wide)
    assert hypha_node.client.execute(wide, 300) == 300 * 299


def test_finished_calls_beyond_the_memory_are_kept_while_the_workflow_waits(tmp_path):
    @workflow
    async def long(_: None) -> int:
        sizes = [await call("measure", "x" * 60_000 + str(number)) for number in range(40)]
        await approve("?")
        return len(sizes)

    with LocalCluster(tmp_path, size=1, flags=["--documents-bytes", "4MiB"]) as cluster:
        measure = cluster.stub("measure", len)
        cluster.serve(long)
        approval = cluster.wait_for_approval(cluster.client.start(long, None, id="e").id)
        assert len(list(cluster.client.executions(parent="e", status="completed"))) == 40
        cluster.client.approve(approval)
        assert cluster.client.result("e") == len(measure.inputs) == 40


def test_a_workflow_keeps_the_result_that_it_has_seen_when_a_merge_prefers_another(hypha_cluster):
    alone, *others = hypha_cluster.nodes
    minority_began, partitioned = threading.Event(), threading.Event()

    def early(_):
        minority_began.set()
        return partitioned.wait(60) and "minority"

    @workflow
    async def publish(_: None) -> str:
        draft = await call("write", None)
        await approve(draft)
        return await call("print", draft)

    writer = hypha_cluster.serve(agent(name="write")(early), at=alone)
    hypha_cluster.serve(publish, at=others[0])
    printer, client = hypha_cluster.stub("print", lambda draft: draft), others[0].client()
    client.start(publish, None, id="e")
    assert minority_began.wait(30)
    [child] = client.executions(parent="e")
    hypha_cluster.partition([alone])
    partitioned.set()
    assert alone.client().result(child.id) == "minority"
    hypha_cluster.serve(agent(name="write")(lambda _: "majority"), at=others[0])
    [approval] = eventually(lambda: list(client.approvals()), "the majority continues", timeout=60)
    writer.stop()
    hypha_cluster.heal()
    eventually(lambda: client.execution(child.id).output == "minority", "the earlier result counts")
    client.approve(approval)
    assert client.result("e") == approval.question == "majority" and printer.inputs == ["majority"]


@pytest.mark.parametrize("strict", [False, True])
def test_after_a_partition_the_workflow_follows_the_majority(hypha_cluster, strict):
    alone, other, _ = hypha_cluster.nodes
    payments, majority_paid = [], threading.Event()

    @workflow(strict=strict)
    async def both(_: None) -> str:
        await wait_for("go")
        quote = await call("quote", None)
        await call("pay", quote)
        await wait_for("end")
        return quote

    def late_quote(_):
        return majority_paid.wait(60) and "minority"

    for node, quote in [(alone, late_quote), (other, lambda _: "majority")]:
        hypha_cluster.serve(both, agent(name="quote")(quote), agent(name="pay")(lambda quote: payments.append(quote)), at=node)
    hypha_cluster.client.start(both, None, id="e")
    for node in (alone, other):
        wait_until_suspended(node.client(), "e")
    hypha_cluster.partition([alone])
    for node in (other, alone):
        client = node.client()
        client.publish("go", "t")
        if node is other or not strict:
            eventually(lambda: "wait_for(end)" in [step.preview for step in client.steps("e")], "this side has continued", timeout=60)
        majority_paid.set()
    hypha_cluster.heal()
    for node in hypha_cluster.nodes:
        eventually(lambda: len(list(node.client().history("go"))) == 2, "the sides have merged")
    hypha_cluster.client.publish("end", "t")
    assert [node.client().result("e") for node in hypha_cluster.nodes] == ["majority"] * 3
    assert payments == (["majority"] if strict else ["majority", "minority"])


WORKER = '''
import os, sys, time, uuid
from hypha_cluster import agent, call, run, workflow

def note(text):
    with open(sys.argv[1], "a") as file:
        file.write(text + "\\n")

@agent
def step(chain: list[str]) -> str:
    note(f"ran {len(chain)}")
    time.sleep(0.05)
    return uuid.uuid4().hex[:8]

@workflow
async def loop(count: int) -> list[str]:
    chain = []
    for number in range(count):
        chain.append(await call(step, chain))
        note(f"saw {number} {chain[-1]}")
    return chain

run(step, loop)
'''


def test_fifty_calls_survive_five_kills_of_the_worker_and_five_of_its_node(hypha_cluster, tmp_path):
    """The agent returns random values, so a call that ran again would also change all later inputs."""
    journal, client = tmp_path / "journal", hypha_cluster.client
    journal.touch()

    def start_worker():
        return subprocess.Popen([sys.executable, "-c", WORKER, journal], env=clean_environment(HYPHA_NODES=",".join(hypha_cluster.urls)))

    def node_of_worker():
        sessions = client.request("GET", "/api/presence/loop")["sessions"]
        name = max(sessions, key=lambda session: session["connected_at"])["node"]
        return next(node for node in hypha_cluster.nodes if node.name == name)

    worker = start_worker()
    try:
        eventually(lambda: client.start(remote(workflow="loop"), 50, id="e"), "the workflow is defined")
        for kill in range(10):
            eventually(lambda: f"saw {4 * kill + 3} " in journal.read_text(), "it makes progress", timeout=90)
            threading.Event().wait(random.random() * 0.06)
            if kill % 2:
                eventually(node_of_worker, "the worker is connected").restart()
            else:
                worker.kill()
                worker.wait()
                worker = start_worker()
        chain = client.result("e", timeout=120)
    finally:
        worker.kill()
        worker.wait()
    seen = {}
    for kind, number, *value in map(str.split, journal.read_text().splitlines()):
        assert kind == "saw" or number not in seen, f"call {number} ran again after it had finished"
        if kind == "saw":
            assert seen.setdefault(number, value) == value == [chain[int(number)]]
    assert len(seen) == len(chain) == 50


def test_a_worker_keeps_a_result_for_which_there_is_no_room(hypha_node, monkeypatch):
    report, refusals = Attempt.report, [errors.APIError("no room", 507)]

    async def refuse_once(attempt, verb, fields, **options):
        if verb == "complete" and refusals:
            raise refusals.pop()
        return await report(attempt, verb, fields, **options)

    monkeypatch.setattr(Attempt, "report", refuse_once)
    measure = hypha_node.stub("measure", len)
    assert hypha_node.client.execute(remote(agent="measure"), "abc") == 3
    assert measure.inputs == ["abc"] and not refusals

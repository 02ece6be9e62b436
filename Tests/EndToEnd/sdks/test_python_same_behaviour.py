"""The rules by which a durable function keeps the behaviour of a plain program. `frameworks/test_differential.py` compares whole ones."""

import asyncio
import math
import threading
import time
from dataclasses import dataclass

import pydantic
import pytest
from hypha_cluster import Worker, agent, approve, ask, call, errors, gather, idempotency_key, receive, remote, step, uuid, workflow
from hypha_cluster._durable import threads
from hypha_cluster.testing import LocalCluster, _running, eventually

from support.durable_engine import Execution, do, fail


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("shared"), size=1) as cluster:
        yield cluster


# One kind of function


@pytest.mark.parametrize("decorator", [agent(name="as-agent", durable=True, strict=True), workflow(name="as-workflow", strict=True)])
def test_both_kinds_have_no_time_limit_can_be_strict_and_pause_on_a_bug(cluster, decorator):
    @decorator
    async def function(_: None) -> None:
        raise KeyError("typo")

    cluster.serve(function)
    client, id = cluster.client, function.name
    client.start(remote(**{id.removeprefix("as-"): id}), None, id=id)
    eventually(lambda: client.execution(id).status == "paused", "it has paused")
    task = client.request("GET", f"/api/tasks/{id}:run")
    assert (task["timeout_ms"], task["strict"], function.concurrency) == (366 * 86_400_000, True, 100)


# Decisions


@pytest.mark.parametrize("wait", [approve, ask])
def test_a_changed_question_is_asked_again_and_no_finished_step_repeats(cluster, wait):
    client, id, amounts, steps = cluster.client, f"changed-{wait.__name__}", [10], []

    @workflow(name=id)
    async def refund(_: None) -> object:
        answer = await wait(f"Pay {amounts[-1]}?")
        await step(steps.append, "reserve", name="reserve")
        await receive()
        return getattr(answer, "data", answer)

    def answer(question: str, text: str):
        [request] = eventually(lambda: list(client.approvals(id)), "it asks")
        assert request.question == question
        (client.approve if wait is approve else client.answer)(request, text)

    with _running(Worker(refund, client=client, cache_size=0)):
        client.start(refund, None, id=id)
        answer("Pay 10?", "first")
        eventually(lambda: steps and client.task(f"{id}:run").status == "open", "it is suspended")
        amounts.append(9000)
        client.send_message(id, None)
        answer("Pay 9000?", "second")
        assert (client.result(id, timeout=30), steps) == ("second", ["reserve"])


def reporting(keys: list, before=lambda: uuid()):
    """Its payment fails once."""

    def pay():
        keys.append(idempotency_key())
        if len(keys) == 1:
            fail()

    async def function():
        await before()
        try:
            await step(pay)
        except ConnectionError as error:
            await gather(do("alert", str(error)), step(lambda: do("inner").result(), name="ticket"))
            raise

    return function


def test_a_handler_with_nothing_to_undo_does_not_prevent_a_retry():
    function = reporting(keys := [])
    (execution := Execution()).retry(execution.run(function))
    execution.replayed(function)
    assert keys == ["task/0/pay#1"] * 2


def test_a_forced_retry_keeps_the_keys(cluster):
    function, client = reporting(keys := [], before=lambda: do("reserve")), cluster.client

    @workflow
    async def forced(_: None) -> None:
        await function()

    cluster.serve(forced)
    with pytest.raises(errors.ExecutionFailed):
        client.execute(forced, None, id="forced")
    with pytest.raises(errors.Conflict, match="force"):
        client.retry("forced")
    client.retry("forced", force=True)
    client.result("forced", timeout=30)
    assert len(keys) == 2 and len(set(keys)) == 1


# Values


class Statistics(pydantic.BaseModel):
    mean: float
    source: str
    count: int = 0


def test_the_result_of_a_function_may_have_values_that_json_lacks(cluster):
    @agent
    async def measure(_: None) -> Statistics:
        return Statistics.model_construct(mean=math.nan, source="caf\udce9")

    @workflow
    async def report(_: None) -> dict:
        statistics = await call(measure, None)
        return {"mean": statistics.mean, "source": statistics.source, "count": statistics.count}

    cluster.serve(measure, report)
    assert repr(cluster.client.execute(report, None, id="odd")) == repr({"mean": math.nan, "source": "caf\udce9", "count": 0})
    assert cluster.client.request("GET", "/api/executions/odd")["output"]["mean"] == {"$hypha": "float", "value": "nan"}


@pytest.mark.parametrize("stored", [{"$hypha": "os:system", "value": "true"}, {"$hypha": "instance", "class": "subprocess:Popen", "value": {}},
                                    {"$hypha": "defaultdict", "value": ["exec", []]}])
def test_a_stored_value_cannot_name_code(stored):
    import subprocess  # noqa: F401 (only loaded classes can be found)

    (execution := Execution()).value(function := lambda: do("load", math.nan).result())
    execution.entries[-1]["value"] = stored
    assert "does not fit its type" in execution.bug(function)


def test_a_change_is_detected_at_the_end_of_a_large_attribute():
    @dataclass
    class Table:
        rows: list

    class Sheet:
        def __init__(self):
            self.table = Table([[number] for number in range(5000)])

        def edit(self):
            self.table.rows[-1][0] = 0

    def function():
        sheet = Sheet()
        step(sheet.edit).result()

    assert "has changed `Sheet.table`" in Execution().bug(function)


# Threads


@pytest.mark.parametrize("form", ["steps", "branches", "nested"])
def test_threads_have_a_limit_and_never_wait_for_themselves(monkeypatch, form):
    monkeypatch.setattr(threads, "_MAX_THREADS", 3)
    running, counts = set(), []

    def work():
        running.add(threading.get_ident())
        counts.append(len(running))
        time.sleep(0.02)
        running.discard(threading.get_ident())

    def steps():
        return gather(*(step(work, compare=False) for _ in range(6)))

    async def function():
        await {"steps": steps, "branches": lambda: gather(*[work] * 6), "nested": lambda: gather(*[lambda: steps().result()] * 6)}[form]()

    Execution().value(function)
    assert len(counts) == (36 if form == "nested" else 6) and max(counts) <= (9 if form == "nested" else 3)


class Lock:
    async def __aenter__(self):
        await do("lock")

    async def __aexit__(self, *_):
        await do("unlock")


def test_cleanup_runs_after_a_cancellation_that_arrives_between_operations():
    async def function():
        async with Lock():
            try:
                await do("work")
                execution.cancel()
            finally:
                await do("release")
        await do("more")

    execution = Execution()
    for _ in range(2):
        assert execution.run(function).error["code"] == "cancelled"
        assert execution.begun == ["lock#1", "work#1", "release#1", "unlock#1"]


def test_a_resource_whose_step_is_cancelled_is_released():
    async def function():
        await step(execution.cancel, name="rent")
        try:
            await do("work")
        finally:
            await do("release")

    execution = Execution()
    for _ in range(2):
        assert execution.run(function).error["code"] == "cancelled" and execution.begun == ["rent#1", "release#1"]


def test_a_step_that_waits_for_a_thread_does_not_begin_after_a_cancellation(monkeypatch):
    monkeypatch.setattr(threads, "_MAX_THREADS", 1)

    async def function():
        await asyncio.gather(step(execution.cancel, key=1), do("late", key=2))

    assert (execution := Execution()).run(function).error["code"] == "cancelled" and execution.begun == ["cancel:1#1"]

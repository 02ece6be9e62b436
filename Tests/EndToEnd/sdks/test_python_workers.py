"""How a worker suspends, caches, stops and isolates durable functions, and how a client controls them."""

import asyncio
import subprocess
import sys
import threading
from datetime import UTC, datetime, timedelta

import pytest
from hypha_cluster import AsyncTask, Client, NonRetryableError, Task, _cache, agent, approve, call, errors, receive, restart, sleep, step, wait_for, workflow
from hypha_cluster._isolation import Isolation
from hypha_cluster._transport import Session
from hypha_cluster.testing import LocalCluster, eventually

from support.cluster import clean_environment


def wait_until_suspended(client, id: str, operations: int = 1):
    eventually(lambda: len(list(client.steps(id))) >= operations and client.task(f"{id}:run").status == "open", f"{id} is suspended")


def test_an_agent_without_operations_writes_no_journal(hypha_node):
    hypha_node.serve(echo := agent(name="echo", durable=True)(lambda value: value))
    assert hypha_node.client.execute(echo, 1, id="e") == 1
    assert hypha_node.client.request("GET", "/api/tasks/e:run/journal")["entries"] == []


@pytest.mark.parametrize("is_cached", [True, False])
def test_a_wake_up_replays_only_an_evicted_function_and_publishes_nothing_twice(hypha_node, monkeypatch, is_cached):
    client, model, runs = hypha_node.client, hypha_node.stub_model("fine"), []
    if not is_cached:
        monkeypatch.setattr(_cache, "MAX_BYTES", 0)

    @workflow
    def chat(_: None, task: Task) -> list[str]:
        runs.append("begun")
        try:
            task.log("hello")
            step(task.output, "text").result()
            return [task.chat(f"run {len(runs)}"), receive().result(), receive().result()]
        finally:
            runs.append("unwound")

    hypha_node.serve(chat)
    client.start(chat, None, id="e")
    for count, text in enumerate("ab", 3):
        wait_until_suspended(client, "e", count)
        client.send_message("e", text)
    assert client.result("e", timeout=30) == ["fine", "a", "b"]
    assert runs == ["begun", "unwound"] * (1 if is_cached else 3) and len(model.inputs) == 1
    assert [line.message for line in client.logs("e")] == ["hello"]
    [chunk] = [event["data"] for event in client.request("GET", "/api/tasks/e:run/events")["events"] if event["type"] == "chunk"]
    assert (chunk["text"], chunk["step"], chunk["try"]) == ("text", next(client.steps("e")).name, 1)


def test_a_commit_whose_reply_is_lost_is_written_once(hypha_node, monkeypatch):
    request, values = Session.request, [1, b"bytes", "x" * 2_000_000]

    async def lose_reply(session, command):
        await request(session, command)

    @workflow
    async def copy(_: None) -> bool:
        found = [await step(values.__getitem__, at, name="get") for at in range(3)]
        await receive()
        return found == values

    monkeypatch.setattr(Session, "request", lose_reply)
    monkeypatch.setattr(_cache, "MAX_BYTES", 0)
    client = hypha_node.client
    hypha_node.serve(copy)
    wait_until_suspended(client, client.start(copy, None, id="e").id, 4)
    client.send_message("e", "go")
    assert client.result("e", timeout=30) is True and len(client.task("e:run").attempts) == 1
    assert [found.value for found in client.steps("e")] == [*values, "go"]


def test_every_unanswered_command_times_out_and_is_repeated_over_http(hypha_node, monkeypatch):
    @workflow
    async def count(start: int) -> list[int]:
        return [await step(abs, start + offset) for offset in range(2)]

    hypha_node.serve(count)
    monkeypatch.setattr("hypha_cluster._transport._COMMAND_TIMEOUT", 0.2)
    monkeypatch.setattr(Session, "_send", lambda session, frame: None)
    executions = [hypha_node.client.start(count, start) for start in (0, 10)]
    assert [hypha_node.client.result(it.id, timeout=30) for it in executions] == [[0, 1], [10, 11]]


def test_a_stopping_worker_records_its_running_step_and_hands_over_without_cleanup(hypha_node):
    ledger, release = [], threading.Event()

    def act(text: str) -> None:
        ledger.append(text)
        release.wait(30)

    @workflow
    async def order(_: None) -> None:
        try:
            await step(act, "pay")
            await step(act, "ship")
        finally:
            await step(act, "close")

    client, worker = hypha_node.client, hypha_node.serve(order)
    client.start(order, None, id="e")
    eventually(lambda: ledger, "the step runs")
    worker.stop()
    eventually(lambda: worker._agents[0].is_draining, "the worker drains")
    release.set()
    wait_until_suspended(client, "e")
    assert ledger == ["pay"]
    hypha_node.serve(order)
    client.result("e", timeout=30)
    assert ledger == ["pay", "ship", "close"] and len(client.task("e:run").attempts) == 1


def test_cleanup_follows_a_cancellation_or_a_deadline_but_not_an_eviction(hypha_node):
    client, release, unwound = hypha_node.client, hypha_node.stub("release", None), []

    @workflow
    async def train(id: str) -> None:
        try:
            await wait_for("trained")
        finally:
            unwound.append(id)
            await call("release", id)

    worker = hypha_node.serve(train)
    for id in "cancelled", "forced", "waiting":
        wait_until_suspended(client, client.start(train, id, id=id).id)
    client.start(train, "deadline", id="deadline", timeout=2)
    client.cancel("cancelled")
    client.cancel("forced", force=True)
    for id in "cancelled", "deadline":
        with pytest.raises(errors.ExecutionFailed) as failed:
            client.result(id, timeout=30)
        assert (failed.value.failure.code, failed.value.execution.cleanup.status) == (id, "completed")
    eventually(lambda: "forced" in unwound, "the function of the ended execution is evicted")
    worker.stop()
    eventually(lambda: "waiting" in unwound, "the stopping worker has evicted its cache")
    assert sorted(release.inputs) == ["cancelled", "deadline"]


def test_waiting_does_not_count_toward_the_timeout(hypha_node):
    @agent(timeout=1.5)
    async def patient(_: None, task: AsyncTask) -> int:
        await sleep(2)
        return task.attempt

    hypha_node.serve(patient)
    assert hypha_node.client.execute(patient, None) == 1


def test_an_ordinary_agent_never_receives_the_answer_to_another_question(hypha_node, caplog):
    @agent
    def clerk(_, task: Task) -> list[str]:
        if task.last_checkpoint is None:
            task.checkpoint(task.ask("Next?"))
            raise OSError("the disk is full")
        answers = [task.last_checkpoint, task.ask("Next?"), task.ask(f"Draft {task.attempt}?")]
        assert task.attempt == 3
        return answers

    client = hypha_node.client
    hypha_node.serve(clerk)
    id = client.post_task("work", to="clerk").id
    for question, answer in zip(["Next?", "Next?", "Draft 2?", "Draft 3?"], "abcd", strict=True):
        assert (asking := client.wait_for_task(id, timeout=30)).question == question
        client.answer(asking, answer)
    assert client.wait_for_task(id, timeout=30).result == ["a", "b", "d"]
    assert caplog.text.count("asks again") == 1


def test_a_posted_task_receives_messages_across_restarts(hypha_node):
    @agent(durable=True)
    async def add(total: int) -> int:
        if number := await receive():
            await restart(total + number)
        return total

    hypha_node.serve(add)
    task = hypha_node.client.post_task("add", 1, to="add")
    for number in 2, 2, 3, 0:
        hypha_node.client.send_task_message(task.id, number, message_id=str(number))
    assert hypha_node.client.wait_for_task(task.id, timeout=30).result == 6


def test_a_strict_task_shortens_its_lease_at_once(hypha_node, monkeypatch):
    for name in ("_HEARTBEAT_INTERVAL", "_FIRST_HEARTBEAT_DELAY"):
        monkeypatch.setattr(f"hypha_cluster._attempt.{name}", 3600)
    client, may_end = hypha_node.client, threading.Event()

    def has_short_lease():
        end = client.request("GET", "/api/tasks/t")["lease_expires_at"]
        return end and datetime.fromisoformat(end) < datetime.now(UTC) + timedelta(minutes=1)

    hypha_node.serve(agent(name="slow")(lambda _: may_end.wait(60)))
    client.request("POST", "/api/tasks", {"id": "t", "created_by": "ann", "description": "x", "assigned_to": ["slow"], "strict": True, "lease_ms": 3_600_000})
    try:
        eventually(has_short_lease, "the lease is that of a heartbeat")
    finally:
        may_end.set()


def test_retry_fork_and_resume_do_not_pay_again(hypha_node):
    client, charge, faults = hypha_node.client, hypha_node.stub("charge", None), {"carrier", "bug"}

    @agent
    def ship(_: None) -> None:
        if "carrier" in faults:
            raise NonRetryableError("the carrier is down")

    @workflow
    async def order(_: None) -> str:
        await call("charge", 5)
        await call(ship, None)
        assert "bug" not in faults
        return "shipped"

    hypha_node.serve(order, ship)
    with pytest.raises(errors.ExecutionFailed) as failed:
        client.execute(order, None, id="e")
    faults.remove("carrier")
    assert client.fork("e", failed.value.failure.step, new_id="f").id == "f"
    client.retry("e")
    eventually(lambda: all(client.execution(id).status == "paused" for id in "ef"), "both have paused")
    with pytest.raises(TimeoutError, match="paused: AssertionError"):
        client.result("e", timeout=0)
    faults.clear()
    assert client.resume_all(order) == 2
    assert [client.result(id, timeout=30) for id in "ef"] == ["shipped"] * 2 and charge.inputs == [5]


def test_an_early_event_is_received_after_it_has_left_the_memory(tmp_path):
    @workflow
    async def order(id: str) -> str:
        await approve("Ship?")
        return (await wait_for("payments", correlation_id=id)).type

    with LocalCluster(tmp_path, size=1, flags=["--log-events", "1000", "--log-bytes", "4MiB"]) as cluster:
        cluster.serve(order)
        approval = cluster.wait_for_approval(cluster.client.start(order, "A1", id="e").id)
        cluster.client.publish("payments", "paid", correlation_id="A1")
        for _ in range(300):
            cluster.client.publish("other", "traffic", "x" * 40_000)
        cluster.client.approve(approval)
        assert cluster.client.result("e", timeout=30) == "paid"


def test_a_client_manages_schedules(three):
    with Client(three[0].url) as client:
        client.define_workflow("w", [{"id": "s", "wait": {"for_ms": 1}}])
        schedule = client.set_schedule("yearly", "w", {"n": 1}, cron="0 0 1 7 *")
        assert list(client.schedules()) == [client.schedule("yearly")] == [schedule]
        assert client.schedule_times("yearly", count=1) == [schedule.next_at]
        assert client.pause_schedule("yearly").paused and not client.resume_schedule("yearly").paused
        client.delete_schedule("yearly")
        assert not list(client.schedules())


def test_a_suspect_runs_alone_and_the_least_suspicious_goes_first():
    async def scenario():
        isolation = Isolation(lambda: None)
        assert await isolation.admit("neighbour", 1)
        assert not await isolation.admit("culprit", 3) and isolation.capacity(10) == 0
        isolation.set_running("neighbour", False)
        arrivals = {"culprit": 3, "victim": 2, "new": 0}
        assert await asyncio.gather(*map(isolation.admit, arrivals, arrivals.values())) == [False, True, False]
        assert not await isolation.admit("new", 0)
        isolation.set_running("victim", False)
        assert await isolation.admit("new", 0) and isolation.capacity(10) == 10

    asyncio.run(scenario())


def test_other_tasks_go_first_after_a_crash_and_take_turns_with_suspects():
    async def scenario():
        isolation, arrivals = Isolation(lambda: None), {"suspect": 3, "a": 0, "b": 1}
        for expected in [[False, True, True], [True, False, False]] * 2:
            assert await asyncio.gather(*map(isolation.admit, arrivals, arrivals.values())) == expected
            for task in arrivals:
                isolation.set_running(task, False)

    asyncio.run(scenario())


PATCHES = """
import asyncio, httpx
from concurrent.futures import ThreadPoolExecutor
from hypha_cluster import Client, Worker, agent

originals = httpx.Client.send, ThreadPoolExecutor.submit
for instrument in False, None, True:
    worker = Worker(agent(name="a")(lambda: 0), client=Client("127.0.0.1:1"), instrument=instrument)
    worker.stop()
    asyncio.run(worker.serve())
    print(httpx.Client.send in originals, ThreadPoolExecutor.submit in originals)
"""


def test_the_patches_can_be_turned_off():
    output = subprocess.check_output([sys.executable, "-c", PATCHES], env=clean_environment(HYPHA_INSTRUMENT="0"), text=True)
    assert output.splitlines() == ["True True", "True True", "False False"]

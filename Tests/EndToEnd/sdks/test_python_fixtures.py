"""The tools for users' tests of durable functions: skipping time, crashes and replays."""

import contextlib
import subprocess
import sys
import time
from datetime import timedelta

import pytest
from hypha_cluster import (
    File,
    NonRetryableError,
    Retry,
    Task,
    agent,
    approve,
    ask,
    call,
    errors,
    gather,
    idempotency_key,
    now,
    race,
    receive,
    shield,
    sleep,
    start,
    step,
    wait_for,
    workflow,
)
from hypha_cluster.testing import Recording, Replay, ReplayFailed, eventually, replay

DAY = timedelta(days=1)


def result(cluster, function, input=None, id=None):
    return cluster.client.result(cluster.client.start(function, input, id=id).id, timeout=30)


def wait_until_open(client, id: str, name: str):
    eventually(lambda: (name, "open") in [(it.name, it.status) for it in client.steps(id)], f"{name} is open")


# Time


def test_sleeps_timeouts_and_delays_are_skipped_and_the_clock_follows(hypha_node):
    tries = []

    def flaky() -> None:
        tries.append(1)
        if len(tries) < 3:
            raise OSError("down")

    @agent
    def shaky(_: None, task: Task) -> int:
        assert task.attempt == 3
        return task.attempt

    @workflow
    async def patient(_: None) -> list:
        began, seen = await now(), []
        await sleep(30 * DAY)
        seen.append(bool(await approve("May I?", timeout=DAY)))
        for wait in (lambda: ask("Why?", timeout=DAY), lambda: receive(timeout=DAY), lambda: wait_for("never", timeout=DAY)):
            with contextlib.suppress(TimeoutError):
                seen.append(await wait())
        await step(flaky, retry=Retry(3, first=DAY, most=9 * DAY))
        seen.append(await call(shaky, None, delay=3 * DAY, retry=Retry(3, first=3600)))
        return [*seen, (await now() - began).days]

    hypha_node.serve(patient, shaky)
    hypha_node.skip_time()
    hypha_node.crash(after="approve")
    assert result(hypha_node, patient) == [False, 3, 30 + 4 + 3 + 3]
    eventually(lambda: not list(hypha_node.client.approvals()), "the inbox is empty")


def test_time_stands_still_during_work_and_timers_fire_in_order(hypha_node):
    @workflow
    def nap(days: int) -> None:
        for _ in range(days):
            sleep(DAY).result()

    @workflow
    async def races(_: None) -> list[int]:
        later = await start("slow", "never", delay=100 * DAY)
        rivals = [lambda: step(time.sleep, 0.3), lambda: call("slow", "now"), lambda: call(nap, 2), lambda: call(nap, 3), lambda: call("absent", 1)]
        winners = [(await race(sleep(2.5 * DAY), rival()))[0] for rival in rivals]
        await later.cancel()
        return winners

    slow = hypha_node.stub("slow", lambda _: time.sleep(0.3))
    hypha_node.serve(nap, races)
    hypha_node.skip_time()
    assert result(hypha_node, races) == [1, 1, 1, 0, 0]
    assert slow.inputs == ["now"]


@workflow
async def trial(_: None) -> bool:
    await sleep(7 * DAY)
    return bool(await approve("Extend?", timeout=3 * DAY))


def test_only_the_given_time_is_skipped(hypha_node):
    client = hypha_node.client
    hypha_node.serve(trial)
    hypha_node.skip_time(0)
    for id in ("answered", "ignored"):
        wait_until_open(client, client.start(trial, None, id=id).id, "sleep#1")
    hypha_node.skip_time(9 * DAY)
    hypha_node.wait_for_approval("ignored")
    with pytest.raises(TimeoutError):
        client.result("ignored", timeout=0.5)
    client.approve(hypha_node.wait_for_approval("answered"))
    hypha_node.skip_time(DAY)
    assert [client.result(id, timeout=30) for id in ("answered", "ignored")] == [True, False]


def test_skipping_too_late_is_an_error(hypha_node):
    hypha_node.serve(trial)
    wait_until_open(hypha_node.client, hypha_node.client.start(trial, None, id="e").id, "sleep#1")
    eventually(lambda: hypha_node.client.task("e:run").status == "open", "it is suspended")
    with pytest.raises(RuntimeError, match=r"e:run already waits.*skip_time\(0\)"):
        hypha_node.skip_time()


# Crashes


@pytest.mark.parametrize("is_plain", [False, True])
def test_a_function_crashes_at_the_named_point(hypha_node, is_plain):
    trace = []

    def pay() -> None:
        trace.append(idempotency_key().rpartition("/")[2])

    def operations():
        trace.append("run")
        yield step(pay)
        yield step(pay)
        trace.append("paid")
        yield call("ship", None)

    async def with_await(_: None) -> None:
        for operation in operations():
            await operation

    def plain(_: None) -> None:
        for operation in operations():
            operation.result()

    hypha_node.serve(function := agent(plain) if is_plain else workflow(with_await))
    hypha_node.stub("ship", lambda _: trace.append("ship"))
    for point, expected in [
        ({"before": "pay"}, "run run pay#1 pay#2 paid ship"),
        ({"before_record": "pay#2"}, "run pay#1 pay#2 run pay#2 paid ship"),
        ({"after": "pay#2"}, "run pay#1 pay#2 run paid ship"),
        ({"before": "ship"}, "run pay#1 pay#2 paid run paid ship"),
        ({"after": "ship"}, "run pay#1 pay#2 paid ship run paid"),
    ]:
        trace.clear()
        crash = hypha_node.crash(**point)
        result(hypha_node, function)
        assert crash.has_happened and " ".join(trace) == expected, point


def test_a_crash_that_never_happens_fails_its_test(tmp_path):
    (tmp_path / "test_typo.py").write_text("""
from hypha_cluster import step, workflow

@workflow
async def order(_: None) -> None:
    await step(int, name="pay")

def test_typo(hypha_node):
    hypha_node.serve(order)
    hypha_node.crash(after="pya")
    hypha_node.client.execute(order, None)
""")
    output = subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, capture_output=True, text=True, timeout=120).stdout
    assert "crash(after='pya') never happened; the functions of serve() have reached pay#1" in output and "1 failed in" in output, output


# Replays


def test_a_saved_execution_is_replayed_without_a_cluster(hypha_node, tmp_path):
    runs = []

    def scan(data: bytes) -> list[bytes | str]:
        runs.append(1)
        return [data * 2, "x" * 100_000]

    def version(factor=1, then=lambda task: None):
        @workflow
        def archive(data: bytes, task: Task) -> list:
            pages = step(scan, data * factor).result()
            task.log("scanned")
            then(task)
            return [task.execution_id, *map(len, pages)]

        return archive

    def give_up(_):
        raise NonRetryableError("no longer supported")

    hypha_node.serve(version())
    assert result(hypha_node, "archive", File.from_bytes(b"\xff\x00"), id="e") == ["e", 4, 100_000]
    Recording.fetch(hypha_node.client, "e").save(path := tmp_path / "e.json")
    hypha_node.nodes[0].kill()

    assert replay(version(), path) == Replay("completed", ["e", 4, 100_000])
    assert replay(version(then=lambda _: step(scan, b"").result()), path) == Replay("unfinished")
    for changed, problem in [
        (version(factor=2), "scan#1 has other arguments"),
        (version(then=lambda _: 1 / 0), "ZeroDivisionError"),
        (version(then=give_up), "no longer supported"),
        (version(then=lambda task: task.client.publish("scans", "done")), "outside a step"),
    ]:
        with pytest.raises(ReplayFailed, match=problem):
            replay(changed, path)
    assert runs == [1]


def test_a_replay_enters_no_unfinished_step_and_still_checks_the_other_branches(hypha_node):
    runs = []

    async def converse() -> None:
        runs.append(1)
        await receive()

    def version(text: str):
        async def count() -> None:
            await step(len, "first")
            await step(len, text)
            await sleep(DAY)

        @agent(durable=True)
        async def both(_: str) -> None:
            await gather(step(converse), count())

        return both

    hypha_node.serve(version("old"))
    hypha_node.client.post_task("Do both", to="both", id="t")
    eventually(lambda: [it.status for it in hypha_node.client.task_steps("t")].count("open") == 2, "both branches wait")
    assert hypha_node.replay(version("old"), "t") == Replay("unfinished")
    with pytest.raises(ReplayFailed, match="len#2 has other arguments"):
        hypha_node.replay(version("new"), "t")
    assert runs == [1]


def test_failed_and_cancelled_executions_are_replayed_with_their_cleanup(hypha_node):
    @workflow
    async def book(number: str) -> None:
        try:
            await step(int, number)
            await receive()
        finally:
            with shield():
                await step(len, "release")

    client = hypha_node.client
    hypha_node.serve(book)
    client.start(book, "x", id="failed")
    wait_until_open(client, client.start(book, "1", id="cancelled").id, "receive#1")
    client.cancel("cancelled")
    for id in ("failed", "cancelled"):
        with pytest.raises(errors.ExecutionFailed):
            client.result(id, timeout=30)
        assert hypha_node.replay(book, id).failure.code == id

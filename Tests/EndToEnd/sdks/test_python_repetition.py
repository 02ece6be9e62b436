"""Keys, checkpoints, threads and slow code repeat no step and change no result, and harmless state stops no function."""

import asyncio
import contextlib
import contextvars
import threading
import time
from uuid import uuid4

import pytest
from hypha_cluster import Retry, Task, _attribution, branch, gather, race, receive, step
from hypha_cluster._attempt import Attempt
from hypha_cluster._durable import scope, sequencer

from support.durable_engine import Execution, do, fail, forever


@pytest.fixture(autouse=True)
def short_slices(monkeypatch):
    monkeypatch.setattr(sequencer, "SLICE", 0.005, raising=False)
    _attribution.instrument()


def attempt(**fields):
    assignment = {"id": "t", "token": 1, "attempt": 1, "description": "", "capability": None, "checkpoint": None}
    return Attempt(None, None, assignment | {"lease_expires_at": "2100-01-01T00:00:00Z"} | fields)


# Keys and checkpoints


def in_random_branch():
    with branch(uuid4()):
        do("pay", 5).result()


@pytest.mark.parametrize("function", [lambda: do("pay", 5, key=uuid4()).result(), in_random_branch], ids=["key", "branch"])
def test_a_random_key_does_not_pay_again(function):
    (execution := Execution()).value(function)
    assert "a key must be the same in every run" in execution.bug(function) and len(execution.begun) == 1


def test_keys_may_change_their_order_but_not_disappear():
    def paying(names):
        return lambda: [do("pay", name, key=name).result() for name in names]

    (execution := Execution()).value(paying("a"))
    assert execution.value(paying("ba")) == ["b", "a"]
    assert "pay:c#1 has taken the place of pay:a#1" in execution.bug(paying("bc"))


@pytest.mark.parametrize("has_keys", [False, True])
def test_a_checkpoint_gives_no_step_an_earlier_outcome(has_keys):
    def function(checkpoint):
        task = Task(attempt(checkpoint=checkpoint), False)
        do("load").result()
        return [step(pages.pop, key=it if has_keys else None).result() for it in range(task.last_checkpoint or 0, 2)]

    pages = ["second", "first"]
    execution = Execution().crash(lambda: function(None), after="pop:0#1" if has_keys else "pop#1", is_durable=False)
    if has_keys:
        assert execution.value(lambda: function(1), is_durable=False) == ["second"]
    else:
        assert "pop#1 was recorded before the checkpoint" in execution.bug(lambda: function(1), is_durable=False)


# Steps that cannot be cancelled


def test_two_tries_never_overlap():
    def slow():
        events.append("begin")
        try:
            for _ in range(3):
                time.sleep(0.4)
        finally:
            events.append("end")

    events = []
    Execution().run(lambda: step(slow, timeout=0.2, retry=Retry(2, first=0)).result())
    assert events[:3] == ["begin", "end", "begin"]


def test_a_blocked_step_is_not_tried_again(monkeypatch):
    monkeypatch.setattr(scope, "THREAD_GRACE", 0.1, raising=False)
    release = threading.Event()
    failed = (execution := Execution()).run(lambda: step(lambda: release.wait(), name="a", timeout=0.2, retry=Retry(first=0)).result())
    release.set()
    assert execution.begun == ["a#1"] and "its thread is still blocked" in failed.error["message"]


async def task_group(*operations):
    async with asyncio.TaskGroup() as group:
        for operation in operations:
            group.create_task(operation)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize("combine", [task_group, asyncio.gather, gather, race])
def test_retry_does_not_repeat_the_running_sibling_of_a_failed_step(combine, is_nested):
    def pay():
        payments.append(1)
        has_paid.set()
        time.sleep(0.1)

    def ship():
        has_paid.wait()
        return is_repaired or fail()

    async def both():
        await combine(step(pay), step(ship))

    async def function():
        await (step(both) if is_nested else both())

    payments, has_paid, is_repaired = [], threading.Event(), False
    ending = (execution := Execution()).run(function)
    # On a slow machine, the payment may win the race.
    if hasattr(ending, "operations"):
        execution.retry(ending)
    is_repaired = True
    execution.replayed(function)
    assert payments == [1]


def test_a_try_without_output_supersedes_that_of_the_one_before():
    def write():
        if not sent:
            Task(claim, True).output("draft")
            fail()

    claim, sent = attempt(), []
    claim._enqueue = lambda _, fields: sent.append((fields["step"], fields["try"], fields["text"]))
    Execution().value(lambda: [step(write, retry=Retry(first=0)).result(), do("a").result()], after_try=claim.supersede_output)
    assert sent == [("write#1", 1, "draft"), ("write#1", 2, "")]


# Code outside operations


def ordered(delay):
    async def function():
        order = []

        async def first():
            await delay()
            order.append(await do("a", "a", key=1))
            is_done.set()

        task = asyncio.create_task(first())
        order.append(await step(second))
        await task
        return order

    async def second():
        await is_done.wait()
        return "b"

    is_done = asyncio.Event()
    return function


def test_a_slow_replay_keeps_its_order_or_stops(monkeypatch):
    assert (execution := Execution()).value(ordered(lambda: asyncio.sleep(0))) == ["a", "b"]
    assert execution.value(ordered(lambda: asyncio.to_thread(time.sleep, 1.5))) == ["a", "b"]
    monkeypatch.setattr(sequencer, "MAX_SLICES", 5)
    assert "has not reached a:1#1, whose outcome is next" in execution.bug(ordered(forever))


@pytest.mark.parametrize("form", ["gather", "asyncio", "task group", "thread"])
def test_a_function_is_suspended_only_after_its_unrecorded_work(form):
    async def work():
        await asyncio.to_thread(release.wait)
        await do("mail", key=1)

    async def function():
        if form != "thread":
            return await {"gather": gather, "asyncio": asyncio.gather, "task group": task_group}[form](receive(), work())
        threading.Thread(target=contextvars.copy_context().run, args=[lambda: release.wait() and do("mail", key=1).result()]).start()
        return await receive()

    def suspend(run, tries=0):
        if run.suspend():
            run.evict()
            release.set()
        else:
            asyncio.get_running_loop().call_later(0.01, suspend, run, tries + 1)
        if tries == 5:
            release.set()

    release = threading.Event()
    (execution := Execution()).run(function, when_waiting=suspend)
    assert sorted(execution.statuses().values()) == ["completed", "open"]


def test_a_bare_thread_cannot_swallow_its_error():
    def pay():
        with contextlib.suppress(BaseException):
            do("pay").result()

    def function():
        (thread := threading.Thread(target=pay)).start()
        thread.join()

    assert "a thread without the function's context" in Execution().bug(function)


# State around steps


class Bank:
    def __init__(self, account):
        self.account, self.calls = account, 0


ANN, BOB = Bank("ann"), Bank("bob")


def test_the_counter_of_a_global_client_is_not_compared():
    def pay(bank):
        bank.calls += 1

    def function(bank=ANN):
        return [step(pay, bank).result(), step(lambda: pay(bank), name="again").result(), step(bool, bank).result()]

    (execution := Execution()).replayed(function)
    assert "`argument 1.account`" in execution.bug(lambda: function(BOB))
    assert "has changed `Bank.calls`" in Execution().bug(lambda: function(Bank("ann")))


def test_one_step_may_count_its_tries():
    def function(steps):
        tries = 0

        def flaky():
            nonlocal tries
            tries += 1
            log.append(tries)
            return tries if tries > 1 else fail()

        for _ in range(steps):
            result = step(flaky, retry=Retry(first=0)).result()
        return result

    log = []
    assert Execution().replayed(lambda: function(1)) == 2
    assert "which an earlier step has changed" in Execution().bug(lambda: function(2))


def test_a_lambda_may_use_a_loop_variable_only_in_its_own_round():
    def payments():
        for name in "ab":
            yield step(lambda: name, name="pay")

    assert Execution().replayed(lambda: [it.result() for it in payments()]) == ["a", "b"]
    assert "has changed since the step was created" in (execution := Execution()).bug(lambda: gather(*payments()).result())
    assert not execution.begun

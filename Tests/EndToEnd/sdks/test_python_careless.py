"""Ordinary programs that could silently get a wrong result, pay twice or skip their cleanup. Each is right, or is stopped."""

import asyncio
import contextlib
import dataclasses
import functools
import sqlite3
import threading

import httpx
import pydantic
import pytest
from hypha_cluster import Retry, StepFailed, approve, branch, call, gather, patched, race, receive, restart, sleep, step
from hypha_cluster._durable import pending

from support.durable_engine import Execution, do, echo, fail, forever

STOPPED = []


def stopped(problem):
    return lambda function: STOPPED.append(pytest.param(function, problem, id=function.__name__))


async def pay(**options):
    return await do("pay", **options)


@stopped("without awaiting step(pay)")
async def a_forgotten_await():
    do("pay")


@stopped("call .result() in a plain function")
def a_forgotten_result():
    do("load").amount  # noqa: B018


@stopped("approve() is used as if it were its value")
async def an_approval_that_is_always_true():
    if approve("Pay?"):
        await pay()


@stopped("step(load) is used as if it were its value")
async def an_operation_as_an_argument():
    await do("pay", do("load"))


@stopped("step(load) is used as if it were its value")
async def an_operation_in_a_text():
    await do("pay", f"Dear {do('load')}")


@stopped("would block the event loop")
async def a_blocking_helper_in_async_code():
    do("pay").result()


@stopped("give it a key= of its own")
async def the_gather_of_asyncio_with_swallowed_errors():
    await asyncio.gather(pay(), pay(), return_exceptions=True)


@stopped("give it a key= of its own")
async def a_thread_without_a_key():
    with contextlib.suppress(BaseException):
        await asyncio.to_thread(lambda: do("pay").result())
    await forever()


@stopped("share the key of pay:same")
async def one_key_for_two_tasks():
    await asyncio.gather(pay(key="same"), pay(key="same"))


@stopped("write step(f, x) instead of step(f(x))")
async def a_function_that_is_called_too_early():
    await step(echo(1))


@stopped("`name` is both an option of step() and a parameter of greet")
async def an_argument_that_looks_like_an_option():
    def greet(name="customer"):
        return name

    await step(greet, name="Ann")


@stopped("cannot compare an iterator")
async def a_generator_as_an_argument():
    await do("pay", (row for row in "ab"))


@stopped("has changed its argument 1")
async def a_step_that_fills_its_argument():
    await step(list.append, [], "receipt")
    await pay()


@stopped("has changed `total`")
async def a_step_that_sets_a_variable():
    total = 0

    def add():
        nonlocal total
        total += 5

    await step(add)
    await do("pay", total)


@stopped("has caught the exception of restart()")
async def a_swallowed_restart():
    with contextlib.suppress(BaseException):
        await restart()


@stopped("has outlived the step spawn#1")
async def a_task_that_outlives_its_step():
    await step(spawn, ended := asyncio.Event())
    ended.set()
    await forever()


async def spawn(ended):
    async def later():
        await ended.wait()
        with contextlib.suppress(BaseException):
            await pay(key="later")

    asyncio.create_task(later())


@pytest.mark.parametrize(("function", "problem"), STOPPED)
def test_a_mistake_stops_the_first_run(function, problem):
    assert problem in (execution := Execution()).bug(function)
    assert not any("pay" in name for name in execution.begun)


class Row:
    def __init__(self, id):
        self.id, self._session = id, object()

    def pay(self):
        return self.id


def receipt(_):
    return "receipt"


def sqlite_row(name):
    with contextlib.closing(sqlite3.connect(":memory:")) as connection:
        connection.row_factory = sqlite3.Row
        return connection.execute("select ?", [name]).fetchone()


PAYMENTS = {
    "data": lambda name: step(receipt, {"name": name}, name="pay"),
    "object": lambda name: step(receipt, Row(name), name="pay"),
    "sqlite": lambda name: step(receipt, sqlite_row(name), name="pay"),
    "method": lambda name: step(Row(name).pay),
    "closure": lambda name: step(lambda: receipt(name), name="pay"),
    "default": lambda name: step(lambda it=name: receipt(it), name="pay"),
    "partial": lambda name: step(functools.partial(receipt, name), name="pay"),
}


@pytest.mark.parametrize("form", PAYMENTS)
def test_bob_never_gets_the_receipt_of_ann(form):
    def function():
        return [PAYMENTS[form](name).result() for name in unpaid]

    unpaid = ["ann", "bob"]
    execution = Execution().crash(function, after="pay#1")
    unpaid = ["bob"]
    assert "pay#1 has other arguments" in execution.bug(function)
    unpaid = ["ann", "bob"]
    assert len(execution.value(function)) == 2


def test_a_client_as_an_argument_and_a_new_optional_field_are_no_mismatch():
    def function(*fields):
        with httpx.Client(verify=False) as client:
            return step(receipt, [client, dataclasses.make_dataclass("Order", ["id", *fields])(1)]).result()

    (execution := Execution()).value(function)
    assert execution.value(lambda: function(("note", str, "")), version="2") == "receipt"


def test_the_attributes_of_an_object_stay_out_of_the_journal():
    (execution := Execution()).value(lambda: step(receipt, Row("hunter2"), store_arguments=True).result())
    assert "<Row " in execution.entries[-1]["input"][0] and "hunter2" not in str(execution.entries)


def test_a_random_choice_does_not_pay_both_ways():
    ways = ["card", "transfer"]
    execution = Execution().crash(function := lambda: do(ways.pop()).result(), after="transfer#1")
    assert "must be deterministic" in execution.bug(function) and execution.begun == ["transfer#1"]


@pytest.mark.parametrize("value", [threading.Lock(), pydantic.SecretStr("key")], ids=["lock", "secret"])
def test_a_result_that_cannot_be_stored_is_not_taken_for_a_failed_payment(value):
    def function():
        for _ in range(3):
            with contextlib.suppress(Exception):
                return step(lambda: value, name="pay", retry=Retry(first=0)).result()

    assert (execution := Execution()).value(function) is value and "key" not in str(execution.entries)
    assert "pay#1 has run, but its result cannot be stored" in execution.bug(function) and execution.begun == ["pay#1"]
    execution.accept()
    assert execution.value(function) is value and execution.begun == ["pay#1"] * 2


def test_a_lambda_may_hide_an_async_function():
    async def function():
        return await step(lambda: pay(value=1), name="hidden")

    assert Execution().replayed(function) == 1 == Execution().replayed(lambda: step(lambda: pay(value=1), name="hidden").result())


def test_a_plain_step_can_use_the_connection_of_its_thread():
    def function():
        with contextlib.closing(sqlite3.connect(":memory:")) as connection:
            return step(lambda: connection.execute("select 1").fetchall(), name="query").result()

    assert Execution().replayed(function) == [(1,)]


def test_patched_is_right_without_await():
    execution = Execution().crash(pay, after="pay#1")
    assert execution.value(lambda: (bool(patched("check")), do("pay").result()), version="2") == (False, None)


def test_a_step_that_has_undone_its_reservation_is_not_tried_again():
    async def book():
        await do("reserve")
        try:
            fail()
        finally:
            await do("release")

    assert (execution := Execution()).run(lambda: step(book, retry=Retry(first=0)).result()).cleaned_up and execution.begun.count("book#1") == 1


def test_cleanup_counts_when_the_failure_is_raised_later():
    async def function():
        _, error = await gather(pay(), step(fail), return_exceptions=True)
        await do("refund")
        raise error

    assert Execution().run(function).cleaned_up


def test_operations_in_a_forgotten_task_finish():
    async def later():
        with branch("later"):
            await step(asyncio.sleep, 0.02)
            await call("mail", 1)

    async def function():
        asyncio.create_task(later())
        await do("a")

    (execution := Execution()).value(function)
    assert execution.statuses()["branch:later#1/mail#1"] == "completed"


@pytest.mark.parametrize("cause", ["cancellation", "failure"])
def test_all_tasks_clean_up_although_the_gather_of_asyncio_does_not_wait(cause):
    async def rent(key):
        with branch(key):
            try:
                await (step(fail) if key == cause else receive())
            finally:
                for _ in key:
                    await do("release")

    async def function():
        await asyncio.gather(rent("failure"), rent("a longer cleanup"))

    execution = Execution()
    assert execution.run(function, when_waiting=lambda _: cause == "cancellation" and execution.cancel()).cleaned_up
    assert sum("release" in name for name in execution.begun) == len("failure" + "a longer cleanup")


def test_retry_runs_the_steps_that_a_task_group_has_cancelled():
    async def function():
        async with asyncio.TaskGroup() as group:
            for index, it in enumerate(work):
                group.create_task(step(it, name=f"part{index}"))

    work = [fail, forever]
    (execution := Execution()).retry(execution.run(function))
    work = [echo, echo]
    execution.replayed(function)


def test_as_completed_has_the_same_order_in_a_replay():
    async def function():
        return [await it for it in asyncio.as_completed([step(asyncio.sleep, delay, delay) for delay in (0.03, 0.01, 0.02, 0)])]

    Execution().replayed(function)


def test_a_timeout_of_asyncio_around_a_wait_prevents_a_suspension():
    async def function():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.2):
                await receive()
        return await do("next", 1)

    assert Execution().replayed(function, when_waiting=lambda run: run.suspend()) == 1


def test_a_removed_timeout_does_not_wait_for_ever(monkeypatch):
    async def function():
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(step(forever), timeout)
        await pay()

    monkeypatch.setattr(pending, "ABANDON_GRACE", 0)
    timeout = 0.02
    (execution := Execution()).value(function)
    timeout = None
    assert "an earlier run has cancelled forever#1" in execution.bug(function, version="2")


def test_swapped_branches_do_not_change_the_meaning_of_a_winner():
    (execution := Execution()).value(lambda: race(receive(), sleep(1)).result())
    assert "race#1 has other arguments" in execution.bug(lambda: race(sleep(1), receive()).result(), version="2")


def test_a_failed_cleanup_of_a_loser_is_raised():
    async def loser():
        try:
            await receive()
        finally:
            await step(fail)

    assert isinstance(Execution().run(lambda: race(loser(), sleep(1)).result()).exception, StepFailed)


def test_a_loop_that_swallows_its_eviction_does_not_block_its_neighbours():
    async def stubborn():
        for _ in range(50):
            with contextlib.suppress(BaseException):
                await receive()
            asyncio.get_running_loop().call_soon(turns.append, 1)
        seen.append(len(turns))

    turns, seen = [], []
    assert len(Execution().crash(stubborn).statuses()) == 1 and seen == [49]

"""Ordinary programs that are retried or deployed. They continue correctly, or stop and say why."""

import contextlib
import sys
import types

import pytest
from hypha_cluster import NonRetryableError, branch, gather, idempotency_key, now, sleep, step

from support.durable_engine import Execution, do, fail

DOWN = set()


def ship(to="ann"):
    return fail() if DOWN else to


def retried(function) -> Execution:
    DOWN.add(ship)
    ending = (execution := Execution()).run(function)
    DOWN.clear()
    execution.retry(ending)
    execution.begun.clear()
    return execution


@pytest.mark.parametrize(("version", "uses_key", "stops"), [("1", False, True), ("2", True, True), ("2", False, False)])
def test_a_retry_compares_the_arguments_of_the_failed_step(version, uses_key, stops):
    def charge(name):
        return (uses_key and idempotency_key(), ship(name))[1]

    async def function():
        return await step(charge, "ann" if DOWN else "bob")

    execution = retried(function)
    if stops:
        assert "--accept" in execution.bug(function, version=version) and not execution.begun
        execution.accept()
    assert execution.replayed(function, version=version) == "bob"


async def backoff():
    for _ in range(2):
        try:
            return await step(ship)
        except ConnectionError as error:
            last = error
            await sleep(1)
    raise last


async def fallback():
    try:
        await step(ship, name="primary")
    except ConnectionError:
        await step(ship, name="secondary")


async def timing():
    try:
        await step(ship)
        await do("mail")
    finally:
        await now()


async def batch():
    if any(isinstance(it, Exception) for it in await gather(do("a"), step(ship), step(ship), return_exceptions=True)):
        raise NonRetryableError("some have failed")


@pytest.mark.parametrize(
    ("body", "repeated"),
    [
        (backoff, ["ship#2"]),
        (lambda: step(backoff), ["backoff#1", "backoff#1/ship#2"]),
        (lambda: gather(backoff(), backoff()), ["gather#1.0/ship#2", "gather#1.1/ship#2"]),
        (fallback, ["secondary#1"]),
        (timing, ["mail#1", "now#1", "ship#1"]),
        (batch, ["ship#1", "ship#2"]),
    ],
)
def test_a_retry_continues_if_nothing_was_undone(body, repeated):
    async def function():
        await do("pay")
        await body()

    (execution := retried(function)).replayed(function)
    assert sorted(execution.begun) == repeated


def test_a_retry_finishes_a_failed_refund_instead_of_shipping():
    async def function():
        await do("pay")
        try:
            await step(ship)
        except ConnectionError:
            await step(ship, name="refund")
            raise

    assert (execution := retried(function)).run(function).cleaned_up and execution.begun == ["refund#1"]


@pytest.mark.parametrize("between", [now, lambda: step(fail)])
def test_a_refund_counts_after_an_operation_that_has_undone_nothing(between):
    async def function():
        await do("pay")
        (error,) = await gather(step(fail), return_exceptions=True)
        with branch("a"), contextlib.suppress(ConnectionError):
            await between()
        with branch("b"):
            await do("refund")
        raise error

    assert Execution().run(function).cleaned_up


def test_a_bug_after_a_caught_failure_names_the_way_to_repeat_that():
    async def function():
        with contextlib.suppress(ConnectionError):
            await step(fail)
        await sleep(1)
        raise RuntimeError("gave up")

    assert "fork ID --from 'fail#1'" in Execution().bug(function)


SERVICE = """
def logged(function):
    def wrapper(*args): return function(*args)
    return wrapper
def create(): pass
@logged
@logged
def check(): pass
@logged
@logged
def charge(): pass
class Resource:
    def create(self): pass
class Mail(Resource): pass
class Card(Resource): pass
"""


@pytest.mark.parametrize("kind", ["module", "class", "decorator"])
def test_another_function_of_the_same_name_is_a_mismatch_unless_it_has_moved(monkeypatch, kind):
    a, b = modules = [types.ModuleType(name) for name in ("service_a", "service_b")]
    for module in modules:
        monkeypatch.setitem(sys.modules, module.__name__, module)
        exec(SERVICE, vars(module))
    old, other, moved = {
        "module": (a.create, b.create, b.create),
        "class": (a.Card().create, a.Mail().create, b.Card().create),
        "decorator": (a.charge, a.check, b.charge),
    }[kind]
    (execution := Execution()).replayed(lambda: step(old).result())
    assert "was recorded for service_a" in execution.bug(lambda: [step(it).result() for it in (other, old)], version="2")
    execution.value(lambda: step(other, name=old.__name__).result(), version="2")
    monkeypatch.delitem(sys.modules, "service_a")
    execution.value(lambda: step(moved).result(), version="2")
    assert len(execution.begun) == 1


def test_a_sleep_may_have_jitter():
    durations = iter([1, 2])
    Execution().replayed(lambda: sleep(next(durations)).result())


def test_a_bug_pauses_although_its_handler_reads_the_clock():
    def function(order):
        try:
            do("pay").result()
            do("ship", order["address"]).result()
        finally:
            now().result()

    execution = Execution()
    for _ in range(2):
        assert "KeyError" in execution.bug(lambda: function({}))
    execution.replayed(lambda: function({"address": "here"}), version="2")
    assert [it for it in execution.begun if it != "now#1"] == ["pay#1", "ship#1"]

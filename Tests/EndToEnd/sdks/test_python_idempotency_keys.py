"""A step that a crash interrupts keeps its idempotency key, and no other arguments receive that key."""

import asyncio
import threading

import pytest
from hypha_cluster import gather, idempotency_key, step
from hypha_cluster._durable.interface import Evicted, Failed, Refused, Settings
from hypha_cluster._durable.run import Run
from hypha_cluster._loop import in_thread

from support.durable_engine import Execution


class Bank(Execution):
    """The worker dies at the first payment. As in a real one, the journal has its own event loop."""

    def __init__(self):
        super().__init__()
        self.paid = {}

    async def commit(self, entries, collect):
        await asyncio.sleep(0.005)
        return await super().commit(entries, collect)

    async def attempt(self, function):
        self.current = Run(self, list(self.entries), Settings("task", "1", code=function.__code__), hooks=self)
        return await asyncio.wait_for(in_thread(self.current.execute_plain, function), 30)

    def transfer(self, name, key=None):
        is_first = not self.paid
        self.paid.setdefault(key or idempotency_key(), name)
        if is_first:
            self.current.evict()


@pytest.mark.parametrize("form", ["plain", "direct", "through_helper", "method"])
def test_the_next_customer_does_not_get_the_key_of_an_interrupted_payment(form):
    bank, unpaid = Bank(), ["ann", "bob"]

    def plain(name):
        bank.transfer(name)

    async def direct(name):
        bank.transfer(name, idempotency_key())

    async def through_helper(name):
        bank.transfer(name)

    class Row:
        def __init__(self, name):
            self.name = name

        def pay(self):
            bank.transfer(self.name)

    pay = locals().get(form)

    async def function():
        for name in unpaid:
            await (step(pay, name) if pay else step(Row(name).pay))

    assert bank.run(function) == Evicted()
    unpaid.remove("ann")
    assert "other arguments" in bank.bug(function)
    unpaid.insert(0, "ann")
    bank.replayed(function)
    assert list(bank.paid.values()) == ["ann", "bob"]


class Gateway:
    def __init__(self):
        self.requests = 0


GATEWAY = Gateway()


def test_an_interrupted_step_may_have_changed_a_service():
    bank = Bank()

    def pay(gateway):
        bank.transfer("ann")
        gateway.requests += 1

    def function():
        step(pay, GATEWAY).result()

    assert bank.run(function) == Evicted()
    bank.replayed(function)
    assert len(bank.paid) == 1


@pytest.mark.parametrize(("error", "ending"), [(ConnectionError, Evicted), (Refused, Failed)])
def test_a_step_gets_no_key_if_its_arguments_cannot_be_recorded(error, ending):
    def check(entry):
        if entry["status"] == "open":
            raise error

    def pay():
        bank.transfer("ann")

    (bank := Bank()).check = check
    assert isinstance(bank.run(lambda: step(pay).result()), ending) and not bank.paid


def test_only_a_compared_step_that_reads_its_key_has_a_further_entry():
    def pay(reads):
        return [idempotency_key() for _ in range(reads)]

    def function():
        return step(pay, 2).result(), step(pay, 0).result(), step(pay, 1, compare=False).result()

    (bank := Bank()).replayed(function)
    assert [it["name"] for it in bank.entries if it["status"] == "open"] == ["pay#1"]


def test_concurrent_async_steps_do_not_block_each_other():
    def helper():
        return idempotency_key()

    async def pay():
        return helper()

    async def function():
        await step(pay)
        bank.check = lambda _: has_continued.wait(10) or pytest.fail("the event loop is blocked")
        await gather(step(pay), step(proceed))

    async def proceed():
        await asyncio.sleep(0.05)
        has_continued.set()

    bank, has_continued = Bank(), threading.Event()
    bank.value(function)

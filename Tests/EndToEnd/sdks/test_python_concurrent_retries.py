"""Retries of functions whose tasks, threads or branches have failed side by side."""

import asyncio
import contextlib
import functools
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait

import pytest
from hypha_cluster import _attribution, gather, step
from hypha_cluster._durable.signals import drive

from support.durable_engine import Execution, do, fail

DOWN = set()


@pytest.fixture(autouse=True)
def pools(monkeypatch):
    _attribution.instrument()
    monkeypatch.setattr(_attribution, "current_task", object)


def service(key):
    return fail() if key in DOWN else key


async def ship(key):
    return await step(service, key, name="ship", key=key)


def blocking(work, key):
    """Without an event loop, an operation blocks its thread, as in `result()`."""
    return drive(work(key))


def submit(pool, work, keys):
    return [pool.submit(blocking, work, key) for key in keys]


def in_pool(work, keys):
    with ThreadPoolExecutor(4) as pool:
        return [it.result() for it in submit(pool, work, keys)]


FORMS = {
    "pool": lambda work, keys: asyncio.to_thread(in_pool, work, keys),
    "asyncio": lambda work, keys: asyncio.gather(*map(work, keys)),
    "gather": lambda work, keys: gather(*map(work, keys)),
    "nested": lambda work, keys: asyncio.gather(work(keys[0]), gather(*map(work, keys[1:]))),
}


@pytest.fixture(params=FORMS)
def each(request):
    async def run(work, keys):
        await FORMS[request.param](work, keys)

    return run


def failed(function, keys):
    DOWN.update(keys)
    try:
        return (execution := Execution()), execution.run(function)
    finally:
        DOWN.clear()


def repeated(function, keys, **options):
    """The steps that run after one retry, which has to complete the function."""
    execution, ending = failed(function, keys)
    execution.retry(ending)
    execution.begun.clear()
    execution.replayed(function, **options)
    return sorted(name.rpartition("/")[2].removesuffix("#1") for name in execution.begun)


def test_one_retry_repeats_all_concurrent_failures(each):
    assert repeated(functools.partial(each, ship, "abcd"), "abd") == ["ship:a", "ship:b", "ship:d"]


def test_one_retry_repeats_all_concurrent_failures_inside_a_step():
    keys = [f"{'long' * 15}{it}" for it in range(10, 50)]
    assert repeated(lambda: step(lambda: in_pool(ship, keys), name="all").result(), keys) == ["all", *(f"ship:{it}" for it in keys)]


def test_each_sibling_continues_at_its_failed_fallback(each):
    async def item(key):
        try:
            await ship(key)
        except ConnectionError:
            await ship(key.upper())

    assert repeated(functools.partial(each, item, "ab"), "abAB") == ["ship:A", "ship:B"]


async def undoing(key):
    try:
        await ship(key)
    except ConnectionError:
        if key == "b":
            await do("undo", key=key)
        raise


def test_the_cleanup_of_a_failed_sibling_refuses_a_retry(each):
    async def function():
        await do("pay")
        await each(undoing, "ab")

    assert failed(function, "ab")[1].cleaned_up


def test_a_failing_function_waits_for_the_cleanup_in_a_pool_that_outlives_it():
    has_failed = threading.Event()

    def item():
        try:
            step(fail, key="b").result()
        finally:
            has_failed.set()
            time.sleep(0.2)
            do("undo", key="b").result()

    def function():
        do("pay").result()
        pool.submit(item)
        has_failed.wait(20)
        step(fail).result()

    with ThreadPoolExecutor() as pool:
        assert Execution().run(function).cleaned_up


def test_the_siblings_of_a_handled_failure_are_kept(each):
    async def function():
        with contextlib.suppress(ConnectionError):
            await each(undoing, "abc")
        await each(ship, "de")

    assert repeated(function, "abcde") == ["ship:d", "ship:e"]


def test_a_retry_of_a_failed_refund_ships_nothing():
    def function():
        try:
            in_pool(ship, "ab")
        except ConnectionError:
            step(service, "r", name="refund").result()

    assert repeated(function, "abr") == ["refund"]


@pytest.mark.parametrize("is_async", [False, True])
def test_a_step_after_a_wait_for_the_first_exception_may_be_cleanup(is_async):
    async def late(key):
        await step(asyncio.sleep, 0.05, key=key)
        await ship(key)

    def plain():
        with ThreadPoolExecutor() as pool:
            done, _ = wait(submit(pool, late, "a"), return_when=FIRST_EXCEPTION)
            do("undo").result()
            done.pop().result()

    async def with_tasks():
        await do("pay")
        done, _ = await asyncio.wait([asyncio.create_task(ship("a")), asyncio.Future()], return_when=FIRST_EXCEPTION)
        await do("undo")
        done.pop().result()

    assert failed(with_tasks if is_async else plain, "a")[1].cleaned_up


async def ship_and_mail(key):
    await ship(key)
    await do("mail", key=key)


def test_a_retry_runs_work_that_recorded_steps_wait_for():
    def function():
        with ThreadPoolExecutor(1) as pool:
            wait(futures := submit(pool, ship_and_mail, "ab"))
            do("progress").result()
            return [it.result() for it in futures]

    assert repeated(function, "a", version="2") == ["mail:a", "ship:a"]


def test_a_fork_runs_work_that_copied_steps_wait_for():
    def function():
        with ThreadPoolExecutor(1) as pool:
            wait(futures := submit(pool, ship_and_mail, "ab"))
            do("progress").result()
            return [it.result() for it in futures]

    (original, ending), fork = failed(function, "a"), Execution()
    for entry in original.entries:
        if entry["name"] not in ending.operations:
            fork.append(entry)
    fork.retry(ending)
    fork.replayed(function, version="2")
    assert fork.begun == ["ship:a#1", "mail:a#1"]


def test_a_replay_keeps_the_order_of_a_retry_with_limited_concurrency():
    async def function():
        slots, order = asyncio.Semaphore(2), []

        async def item(key):
            async with slots:
                await ship_and_mail(key)
                if key == "b":
                    await step(asyncio.sleep, 0.1, key=key)
                order.append(key)

        await asyncio.wait(tasks := [asyncio.create_task(item(key)) for key in "abcdefgh"])
        await do("progress")
        await asyncio.gather(*tasks)
        return order

    assert repeated(function, "ab", version="2") == ["mail:a", "mail:b", "ship:a", "ship:b", "sleep:b"]


def test_a_sibling_counts_in_whichever_iteration_of_the_loop_it_fails():
    async def late(iterations):
        for _ in range(iterations):
            await asyncio.sleep(0)
        service("a")

    async def function(iterations):
        await asyncio.gather(step(late, 0, key="a"), asyncio.wait_for(step(late, iterations, key="b"), 20))

    for iterations in range(40):
        assert failed(functools.partial(function, iterations), "a")[1].operations == ["late:a#1", "late:b#1"]

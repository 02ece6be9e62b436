"""Careless programs that clean up in other tasks, threads and generators, or that depend on the timers of asyncio."""

import asyncio
import contextlib
import contextvars
import gc
import sys
import threading
import time
from concurrent import futures

import anyio
import pytest
from hypha_cluster import _attribution, gather, race, receive, shield, sleep, step
from hypha_cluster._task import current

from support.durable_engine import Execution, do, echo, fail, forever


def refunds(execution):
    return [status for name, status in execution.statuses().items() if "refund" in name]


async def refund():
    await do("refund", key="a")


async def directly(work):
    await work()


async def in_task_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(work())


async def in_anyio(work):
    async with anyio.create_task_group() as group:
        group.start_soon(work)


TASKS = {
    "task": lambda work: asyncio.create_task(work()),
    "gather": lambda work: asyncio.gather(work()),
    "shield": lambda work: asyncio.shield(work()),
    "wait_for": lambda work: asyncio.wait_for(work(), 20),
}
GROUPS = {"group": in_task_group, "anyio": in_anyio}
FAULTS = {"failure": lambda: step(fail), "bug": lambda: {}["typo"], "cancellation": receive}


@pytest.fixture(params=FAULTS)
def fault(request):
    return FAULTS[request.param]


def assert_refunds_once(function):
    execution = Execution()
    for version in "112":
        ending = execution.run(function, version=version, when_waiting=lambda _: execution.cancel())
        assert ending.cleaned_up and refunds(execution) == ["completed"]
        assert (ending.error["code"] == "cancelled") == bool(execution.cancellation)


@pytest.mark.parametrize("form", TASKS | GROUPS)
def test_cleanup_in_another_task(form, fault):
    async def function():
        await do("pay")
        try:
            await fault()
        finally:
            await (TASKS | GROUPS)[form](refund)

    assert_refunds_once(function)


def in_pool(work, wait=lambda future: future.result(20)):
    token = current.set(object())
    with futures.ThreadPoolExecutor() as pool:
        wait(pool.submit(work))
    current.reset(token)


def in_thread(work):
    (thread := threading.Thread(target=contextvars.copy_context().run, args=[work])).start()
    thread.join()


@pytest.mark.parametrize("run", [in_pool, in_thread])
def test_cleanup_in_another_thread(run, fault):
    def function():
        do("pay").result()
        try:
            fault().result()
        finally:
            run(lambda: do("refund", key="a").result())

    _attribution.instrument()
    assert_refunds_once(function)


def test_cleanup_for_a_failure_that_another_task_has_returned():
    async def function():
        _, error = await asyncio.gather(do("pay"), step(fail), return_exceptions=True)
        await asyncio.gather(refund())
        raise error

    assert_refunds_once(function)


@pytest.mark.parametrize("is_durable", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_cleanup_after_the_handler_of_a_failure_in_a_thread_pool(is_async, is_durable):
    def ship():
        step(fail, key="a").result()

    def plain():
        do("pay").result()
        try:
            in_pool(ship)
        except ConnectionError as error:
            failure = error
        do("refund").result()
        raise failure

    async def with_await():
        current.set(object())
        await do("pay")
        try:
            await asyncio.to_thread(ship)
        except ConnectionError as error:
            failure = error
        await refund()
        raise failure

    _attribution.instrument()
    assert Execution().run(with_await if is_async else plain, is_durable=is_durable).cleaned_up


@pytest.mark.parametrize("form", ["race", "wait_for"])
def test_a_change_by_a_cancelled_step_is_a_bug_in_every_run(form):
    async def collect(found):
        found.append("partial")
        has_changed.set()
        await forever()

    async def winner():
        await has_changed.wait()

    async def function():
        found = []
        with contextlib.suppress(asyncio.TimeoutError):
            await (race(step(collect, found), step(winner)) if form == "race" else asyncio.wait_for(step(collect, found), 0.5))
        return await do("report", found)

    execution, has_changed = Execution(), asyncio.Event()
    for _ in range(2):
        assert "collect#1 has changed its argument 1" in execution.bug(function)
    assert execution.begun.count("collect#1") == 1 and "report#1" not in execution.begun
    execution.accept()
    assert execution.replayed(function) == []


def test_work_beside_an_unnoticed_failure_is_no_cleanup():
    async def function():
        await asyncio.wait([task := asyncio.create_task(step(fail))])
        await do("pay")
        await task

    assert not Execution().run(function).cleaned_up


@pytest.mark.parametrize("is_inside", [False, True])
@pytest.mark.parametrize("run", [directly, gather, step, *TASKS.values()], ids=["directly", "branch", "step", *TASKS])
def test_the_cancelled_error_of_asyncio_catches_a_cancellation(run, is_inside):
    async def wait():
        await receive(key="a")

    async def guarded():
        try:
            await (wait() if is_inside else run(wait))
        except asyncio.CancelledError:
            await refund()
            raise

    async def function():
        await (run(guarded) if is_inside else guarded())

    assert_refunds_once(function)


@pytest.mark.parametrize("form", GROUPS)
def test_a_task_group_does_not_swallow_a_cancellation(form):
    async def wait():
        await receive(key="a")

    async def function():
        try:
            await GROUPS[form](wait)
        except* asyncio.CancelledError:
            await refund()
            raise

    assert_refunds_once(function)


# Generators


async def rentals():
    await do("pay")
    try:
        yield
    finally:
        await asyncio.sleep(0.001)
        with shield():
            await do("refund")


def plain_rentals():
    do("pay").result()
    try:
        yield
    finally:
        do("refund").result()


@pytest.mark.parametrize("scope", [None, gather, step])
@pytest.mark.parametrize("form", range(4), ids=["async", "async variable", "plain", "plain variable"])
def test_cleanup_in_a_generator(form, scope, fault):
    async def temporary():
        async for _ in rentals():
            await fault()

    async def variable():
        async for _ in (_kept := rentals()):
            await fault()

    def plain_temporary():
        for _ in plain_rentals():
            fault().result()

    def plain_variable():
        for _ in (_kept := plain_rentals()):
            fault().result()

    function = [temporary, variable, plain_temporary, plain_variable][form]
    assert_refunds_once(function if scope is None else lambda: scope(function).result())


def test_a_generator_that_was_left_early_does_not_prevent_a_retry():
    async def function():
        async for _ in rentals():
            break
        await step(ship, name="ship")

    ship = fail
    (execution := Execution()).retry(execution.run(function))
    ship = echo
    execution.replayed(function)
    assert refunds(execution) == ["completed"]


def test_the_generator_of_a_loser_cleans_up():
    async def loser():
        async for _ in rentals():
            await receive()

    async def winner():
        await step(asyncio.sleep, 0.2)
        await sleep(1)

    (execution := Execution()).replayed(lambda: race(loser, winner).result())
    assert refunds(execution) == ["completed"]


def test_a_forgotten_generator_does_not_run_in_another_execution(monkeypatch):
    def collect():
        cycles.clear()
        gc.collect()

    cycles, errors = [[plain_rentals()]], []
    cycles[0].append(cycles[0])
    monkeypatch.setattr("sys.unraisablehook", lambda it: errors.append(str(it.exc_value)))
    Execution().value(lambda: next(cycles[0][0]))
    (other := Execution()).value(collect)
    assert not other.begun and "use contextlib.closing" in str(errors)


# Timers


def slow_payment():
    return asyncio.ensure_future(step(asyncio.sleep, 0.2, key="a"))


async def a_wait_with_a_timeout():
    done, _ = await asyncio.wait([task := slow_payment()], timeout=0.1)
    await task
    return bool(done)


async def a_reminder():
    try:
        await asyncio.wait_for(asyncio.shield(task := slow_payment()), 0.1)
    except TimeoutError:
        await do("remind")
    await task


async def a_timeout_around_a_step_and_a_sleep():
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(0.3):
            await slow_payment()
            return await asyncio.sleep(0.2, "on time")


async def a_timeout_of_anyio():
    with anyio.move_on_after(0.3) as scope:
        await slow_payment()
        await anyio.sleep(0.2)
    return scope.cancelled_caught


async def a_sleep_as_a_rival():
    return [await it for it in asyncio.as_completed([slow_payment(), asyncio.sleep(0.1, "late")])]


async def a_polling_loop():
    task, rounds = slow_payment(), 0
    while not task.done():
        rounds += await asyncio.sleep(0.003, 1)
    return rounds


@pytest.mark.parametrize(
    "program", [a_wait_with_a_timeout, a_reminder, a_timeout_around_a_step_and_a_sleep, a_timeout_of_anyio, a_sleep_as_a_rival, a_polling_loop]
)
def test_a_timer_has_the_same_effect_in_a_replay(program):
    async def function():
        await do("ship", await program())

    (execution := Execution()).replayed(function)
    assert len(execution.entries) < 8


def test_a_replay_fires_a_timeout_of_anyio_before_its_deadline():
    async def function():
        timeout, pause = durations.pop(0)
        with anyio.move_on_after(timeout) as scope:
            await do("pay")
            await anyio.sleep(pause)
        return await do("ship", scope.cancelled_caught)

    durations = [(0.2, 20), (20, 0.2)]
    assert Execution().replayed(function)


def test_a_timeout_that_has_paused_the_function_does_not_fire_again():
    async def function():
        async with asyncio.timeout(timeout):
            await step(work, name="pay")

    work, timeout = forever, 0.05
    assert "TimeoutError" in (execution := Execution()).bug(function)
    work, timeout = echo, 20
    execution.value(function)


@pytest.mark.parametrize("wait", [lambda it: it.result(0.01), lambda it: futures.wait([it], 0.01)], ids=["result", "wait"])
def test_the_timeout_of_a_thread_pool_stops_the_function(wait):
    def pay():
        has_begun.set()
        time.sleep(0.5)

    def function():
        with contextlib.suppress(TimeoutError):
            in_pool(lambda: step(pay, key="a").result(), lambda it: has_begun.wait() and wait(it))

    has_begun = threading.Event()
    _attribution.instrument()
    assert "a wait for a thread pool has timed out" in Execution().bug(function)


def test_a_recorded_timer_may_be_removed():
    async def function():
        await slow_payment()

    (execution := Execution()).value(a_wait_with_a_timeout)
    execution.value(function, version="2")


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("ending", ["returns", "fails", "drops"])
def test_the_inspection_of_arguments_keeps_no_generator_alive(ending, is_async):
    def work(items):
        if ending == "fails":
            raise ConnectionError

    def lease():
        try:
            yield
        finally:
            do("release").result()

    def plain():
        next(held := lease())
        step(work, [1]).result()
        if ending == "drops":
            del held
            do("next").result()

    async def async_lease():
        try:
            yield
        finally:
            await do("release")

    async def function():
        await anext(held := async_lease())
        await step(work, [1])
        if ending == "drops":
            del held

    if is_async and sys.version_info < (3, 11):
        pytest.skip("Python 3.10 needs contextlib.aclosing")
    (execution := Execution()).run(function if is_async else plain)
    assert [name.rpartition("/")[2] for name in execution.begun[:2]] == ["work#1", "release#1"]

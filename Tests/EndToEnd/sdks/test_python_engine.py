"""The rules of durable functions, one test for each, without a node."""

import asyncio
import dataclasses
import enum
import subprocess
import sys
import threading
import time
from datetime import datetime, timedelta
from decimal import Decimal
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
import pytest
from hypha_cluster import (
    CallFailed,
    Cancelled,
    NonRetryableError,
    Retry,
    RetryAfter,
    StepFailed,
    branch,
    call,
    gather,
    idempotency_key,
    now,
    patched,
    race,
    random,
    receive,
    restart,
    shield,
    sleep,
    start,
    step,
    uuid,
)
from hypha_cluster._durable.interface import Evicted, Failed, Paused, Refused, Restarted
from hypha_cluster._durable.scope import current_step, is_replaying
from hypha_cluster.errors import OperationRefused

from support.cluster import clean_environment
from support.durable_engine import Execution, do, echo, fail, forever

# Names and arguments


def test_an_operation_is_named_when_it_is_created():
    async def inner():
        await do("a")

    async def function():
        first, second = do("a", 1), do("a", 2)
        await second
        await first
        await gather(inner(), lambda: do("a").result(), limit=1)
        await step(inner)
        with branch("x/y"):
            await do("a", key=7)
        await do("a", key="long" * 500)

    (execution := Execution()).replayed(function)
    assert execution.begun[:-1] == ["a#2", "a#1", "gather#1.0/a#1", "gather#1.1/a#1", "inner#1", "inner#1/a#1", "branch:x%2Fy#1/a:7#1"]


def test_a_step_takes_one_commit_and_a_function_without_operations_none():
    assert (execution := Execution()).value(lambda: 1) == 1 and execution.commits == []
    execution.replayed(lambda: [now().result(), uuid().result(), random().result()])
    assert [[entry["name"] for entry in commit] for commit in execution.commits] == [["attempt"], ["now#1"], ["uuid#1"], ["random#1"]]


def test_keys_work_in_foreign_tasks_and_threads():
    async def tool(key):
        return await do("tool", key, key=key)

    async def function():
        return await asyncio.gather(tool("a"), tool("b"), asyncio.to_thread(lambda: do("tool", "c", key="c").result()))

    assert Execution().crash(function, after="tool:b#1").replayed(function, version="2") == ["a", "b", "c"]


DIGEST = """
import sys, threading
from hypha_cluster._durable.arguments import canonical, digest
class Row:
    def __init__(self): self.tags, self.lock, self.me = set("abcdefg"), threading.Lock(), self
print(digest(canonical([set("abcdefg"), dict.fromkeys(set("abcdefg")), {frozenset("abc"): b"x"}, object(), Row(), lambda: 1, float("nan")])))
"""


def test_digests_are_the_same_in_every_process():
    environments = [clean_environment(PYTHONHASHSEED=seed) for seed in "12"]
    assert len({subprocess.check_output([sys.executable, "-c", DIGEST], env=it) for it in environments}) == 1


def test_the_idempotency_key_changes_only_with_a_restart():
    keys = []

    def pay():
        keys.append((idempotency_key(), current_step()[1]))
        if len(keys) < 3:
            fail()

    async def function():
        await step(pay, retry=Retry(2, first=0))
        try:
            await restart({"round": 2})
        finally:
            await do("release")

    (execution := Execution()).retry(execution.run(function))
    assert isinstance(execution.run(function), Restarted) and execution.begun[-1] == "release#1"
    execution.crash(function, after="pay#1")
    assert execution.current.input(None) == {"round": 2}
    assert keys == [("task/0/pay#1", 1), ("task/0/pay#1", 2), ("task/0/pay#1", 1), ("task/1/pay#1", 1)]


# Deployments


def sequence(*names, value=None, **options):
    async def function():
        try:
            return [await do(name, value, **options) for name in names]
        except BaseException:
            with shield():
                await do("undo")

    return function


async def moved():
    await gather(sequence("load", "pay")())


@pytest.mark.parametrize(("changed", "problem", "begun"), [
    (sequence("load", "charge"), "begins charge#1, but has not reached the recorded operation pay#1", ["charge#1"]),
    (sequence("check", "load", "pay"), "begins check#1", ["check#1"]),
    (sequence("load"), "has returned, but", []),
    (sequence("load", "pay", value=2), "load#1 has other arguments than its record: load(2), not load(null)", []),
    (moved, "begins gather#1.0/load#1", ["gather#1.0/load#1", "gather#1.0/pay#1"]),
])
def test_a_mismatch_starts_nothing_until_it_is_accepted(changed, problem, begun):
    execution = Execution().crash(sequence("load", "pay"), after="pay#1")
    entries = list(execution.entries)
    assert problem in execution.bug(changed, version="2") and execution.entries == entries and len(execution.begun) == 2
    execution.accept()
    execution.replayed(changed, version="2")
    assert execution.begun[2:] == begun


def test_an_acceptance_does_not_cover_the_next_deployment():
    (execution := Execution().crash(sequence("a"), after="a#1")).accept()
    assert execution.replayed(sequence("a", "b", value=2), version="2") == [None, 2]
    assert "a#1 has other arguments" in execution.bug(sequence("a", "b", value=3), version="3")
    assert execution.value(sequence("a", "b", "c", value=3, compare=False), version="3") == [None, 2, 3]


def test_a_renamed_wait_takes_the_message_after_an_acceptance():
    (execution := Execution().crash(lambda: receive("a").result())).accept()
    execution.messages["a"] = [1]
    assert execution.replayed(lambda: receive("a", name="other").result(), version="2") == 1


@pytest.mark.parametrize("branches", [("mail", "pay"), ("pay",)])
def test_swapped_or_removed_branches_start_nothing(branches):
    def both(*names):
        return lambda: gather(*(sequence(name) for name in names)).result()

    (execution := Execution()).value(both("pay", "mail"))
    assert "has not reached" in execution.bug(both(*branches), version="2") and len(execution.begun) == 2


def test_other_code_cannot_change_a_key():
    (execution := Execution()).value(sequence("pay", key="ann"))
    assert "pay:ann#1" in execution.bug(sequence("pay", key="customer-ann"), version="2")


@pytest.mark.parametrize(("reached", "expected"), [("load#1", True), ("pay#1", False)])
def test_patched_is_false_only_after_its_point(reached, expected):
    async def new():
        await do("load")
        if is_patched := await patched("check"):
            await do("check")
        await do("pay")
        await do("mail")
        return is_patched

    execution = Execution().crash(sequence("load", "pay"), after=reached)
    assert execution.replayed(new, version="2") is expected is execution.value(new, version="3")


def test_a_mismatch_lets_a_running_step_finish():
    async def slow():
        while execution.current._engine.ending is None:
            await asyncio.sleep(0)

    async def wrong():
        await do("a")
        step(lambda: 1)

    assert "needs name=" in (execution := Execution()).bug(lambda: gather(step(slow), wrong()).result())
    assert execution.statuses()["slow#1"] == "completed"


# Values and exceptions

BERLIN = datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))


class Color(enum.Enum):
    RED = "red"


class Message(pydantic.BaseModel):
    at: datetime


class Reply(Message):
    extra: object


@dataclasses.dataclass(frozen=True)
class Order:
    due: datetime
    scan: bytes


@pytest.mark.parametrize("is_annotated", [False, True])
@pytest.mark.parametrize(("annotation", "value"), [
    (datetime, BERLIN), (list[datetime], [BERLIN] * 200), (tuple[int, tuple[str]], (1, ("a",))), (bytes, b"\xff"), (set[int], {1, 2}),
    (dict[int, Decimal], {1: Decimal("1.10")}), (Order, Order(BERLIN, b"\0")), (Color, Color.RED), (timedelta, timedelta(days=1)),
    (dict, {"id": UUID(int=1), "pair": (1, 2.0)}), (Message, Reply(at=BERLIN, extra=(1,))), (str | datetime, BERLIN),
])
def test_a_value_is_the_same_in_the_first_run_and_in_a_replay(annotation, value, is_annotated):
    def load():
        return value

    load.__annotations__ = {"return": annotation} if is_annotated else {}
    assert Execution().replayed(lambda: repr(step(load).result())) == repr(value)


def test_a_value_that_does_not_fit_its_type_is_kept_until_the_type_is_corrected():
    def load() -> str:
        return "text"

    (execution := Execution()).value(lambda: step(load).result())
    load.__annotations__["return"] = int
    assert "load#1 does not fit its type" in execution.bug(lambda: step(load).result(), version="2")
    load.__annotations__["return"] = str
    assert execution.value(lambda: step(load).result(), version="3") == "text" and execution.begun == ["load#1"]


def test_an_exception_keeps_its_class_and_fields():
    class Declined(ValueError):
        def __init__(self, amount):
            super().__init__(f"{amount} is too much")
            self.amount, self.code, self.lock = amount, 402, threading.Lock()

    def pay():
        raise Declined(Decimal(5))

    def nested():
        step(pay).result()

    def function():
        with pytest.raises(FileNotFoundError) as missing:
            step(open, "/missing").result()
        with pytest.raises(Declined) as declined:
            step(pay).result()
        error = declined.value
        return isinstance(error, StepFailed), str(error), error.amount, error.code, hasattr(error, "lock"), missing.value.errno

    assert Execution().replayed(function) == (True, "5 is too much", Decimal(5), 402, False, 2)
    failed = Execution().run(lambda: step(nested).result())
    assert (failed.error["type"], failed.error["fields"]["amount"], failed.operations) == ("Declined", "5", ["nested#1", "nested#1/pay#1"])
    assert "raise Declined" in failed.error["traceback"]


def test_a_failed_call_has_the_type_and_fields_of_its_exception():
    execution = Execution()
    execution.resolve = lambda _: {"status": "failed", "error": {"code": "failed", "message": "no", "type": "Declined", "fields": {"a": 1}}}
    error = execution.run(lambda: call("pay", 1).result()).exception
    assert isinstance(error, CallFailed) and (str(error), error.type, error.fields) == ("call(pay): no", "Declined", {"a": 1})


# Retries and failures


def test_tries_survive_a_crash_and_an_exception_can_choose_the_delay():
    errors = [ValueError(), ValueError(), RetryAfter(600), NonRetryableError("no")]

    def flaky():
        raise errors.pop(0)

    async def function():
        await step(flaky, retry=Retry(9, first=1, factor=3))

    execution = Execution().crash(function)
    execution.resolve = lambda _: {}
    assert execution.run(function).error["message"] == "StepFailed: flaky#1: no"
    assert [entry["timeout_ms"] for entry in execution.entries if entry["kind"] == "sleep" and entry["status"] == "open"] == [1000, 3000, 600_000]
    assert execution.latest()["flaky#1"]["metadata"]["tries"] == 4


@pytest.mark.parametrize("kind", ["async", "plain", "nested"])
def test_a_timeout_ends_a_try(kind):
    body = {"async": forever, "plain": lambda: [time.sleep(0.01) for _ in range(9000)], "nested": lambda: step(forever).result()}[kind]
    failed = (execution := Execution()).run(lambda: step(body, name="slow", timeout=0.05, retry=Retry(2, first=0)).result())
    assert isinstance(failed.exception, TimeoutError) and execution.begun.count("slow#1") == 2
    assert "abandoned" not in execution.statuses().values()


def test_retry_continues_all_failed_branches_and_ignores_the_cleanup_of_siblings():
    work = [fail]

    def ship():
        return work[0]()

    async def careful():
        try:
            await step(fail)
        except StepFailed:
            await do("fallback")

    async def function():
        await do("pay")
        await gather(step(ship), careful(), step(ship))

    (execution := Execution()).retry(execution.run(function))
    work[0], execution.begun = echo, []
    execution.replayed(function, version="2")
    assert sorted(execution.begun) == ["ship#1", "ship#2"]


def test_a_bug_pauses_unless_cleanup_has_begun():
    async def function(cleans_up):
        await do("acquire")
        try:
            raise KeyError("typo")
        finally:
            if cleans_up:
                await do("release")

    assert Execution().bug(lambda: function(False)) == "KeyError: 'typo'"
    assert Execution().run(lambda: function(True)).cleaned_up


def test_a_step_in_an_exception_handler_has_all_its_tries():
    def function():
        try:
            step(fail).result()
        except StepFailed:
            step(fail, name="undo", retry=Retry(3, first=0)).result()

    assert (execution := Execution()).run(function).operations == ["undo#1"]
    assert execution.begun.count("undo#1") == 3


def test_a_refusal_is_an_ordinary_exception_of_one_operation():
    def check(entry):
        if "large" in (entry.get("value"), entry.get("input")):
            raise Refused("it is too large")

    async def function():
        return [type(it) for it in await gather(call("a", 1), call("a", "large"), do("b", 2), return_exceptions=True)]

    (execution := Execution()).check = check
    assert execution.replayed(function) == [int, OperationRefused, int]


@pytest.mark.parametrize("refused", [{"completed"}, {"completed", "failed"}])
def test_a_function_cannot_catch_the_refusal_of_a_step_that_has_run(refused):
    def check(entry):
        if entry["name"] == "pay#1" and entry["status"] in refused:
            raise Refused("no room")

    async def function():
        try:
            await do("pay", 1)
        except OperationRefused:
            await do("pay_otherwise", 1)

    (execution := Execution()).check = check
    for _ in range(1 if "failed" in refused else 2):
        error = execution.run(function).error
        assert (error["code"], execution.begun) == ("limit", ["pay#1"]) and "pay#1 has run" in error["message"]


def test_a_nearly_full_journal_refuses_a_step_before_it_runs_but_allows_cleanup():
    class Small(Execution):
        async def commit(self, entries, collect):
            return dataclasses.replace(await super().commit(entries, collect), is_nearly_full="fill#1" in self.latest())

    async def function():
        await do("fill", 1)
        await do("pay", 1)

    async def with_cleanup():
        try:
            await function()
        finally:
            await do("undo", 1)

    (execution := Small()).retry(execution.run(function))
    assert isinstance(execution.run(with_cleanup).exception, OperationRefused)
    assert execution.begun == ["fill#1", "undo#1"]


# Concurrency


def test_a_wide_gather_shares_its_commits():
    async def function():
        return await gather(*(call("a", number) for number in range(250)))

    assert (execution := Execution()).replayed(function) == tuple(range(250))
    assert list(map(len, execution.commits)) == [100, 100, 51]


@pytest.mark.parametrize("in_threads", [False, True])
def test_branches_that_share_a_variable_are_replayed_in_their_order(in_threads):
    async def function():
        order = []

        async def listen(topic):
            order.append(await receive(topic))

        await gather(*((lambda it=it: order.append(receive(it).result())) if in_threads else listen(it) for it in "abc"))
        return order

    def send(run):
        if len(execution.open_waits) == len(topics):
            execution.messages[topics[0]] = [topics[0]]
            del topics[0]
            run.notify()

    execution, topics = Execution(), list("cab")
    assert execution.replayed(function, when_waiting=send) == list("cab")


@pytest.mark.parametrize("form", ["operation", "coroutine", "thread"])
def test_the_loser_of_a_race_consumes_no_message(form):
    async def listen(topic):
        return await receive(topic)

    make = {"operation": receive, "coroutine": listen, "thread": lambda topic: lambda: receive(topic).result()}[form]

    async def function():
        return sorted([await race(make("a"), make("b")) for _ in range(2)])

    assert Execution(a=[1], b=[2]).replayed(function) == [(0, 1), (1, 2)]


def test_a_replay_writes_nothing_for_a_loser_that_was_too_slow_to_begin():
    has_ended = threading.Event()

    def loser():
        has_ended.wait(30)
        return receive("b").result()

    async def winner():
        while has_ended.is_set() and "race#1.1/receive#1" not in execution.current._engine.watchers:
            await asyncio.sleep(0)
        return await receive("a")

    async def function():
        result = await race(winner, loser)
        has_ended.set()
        return result

    execution = Execution(a=[1], b=[2])
    assert execution.replayed(function) == (0, 1) and execution.consumed() == ["a0"]


@pytest.mark.parametrize("wait", [lambda: sleep(3600), lambda: step(forever), forever], ids=["wait", "step", "asyncio"])
def test_a_loser_cleans_up_even_across_a_crash(wait):
    async def function():
        reserved = asyncio.Event()

        async def loser():
            await do("reserve")
            try:
                reserved.set()
                await wait()
            finally:
                await do("release")

        async def winner():
            await reserved.wait()
            return await do("win", "won")

        return await race(loser(), winner())

    execution = Execution().crash(function, before="race#1.0/release#1")
    assert execution.replayed(function) == (1, "won")
    assert execution.begun[-1] == "race#1.0/release#1" and len(set(execution.begun)) == len(execution.begun) and not execution.open_waits


def test_a_replay_never_starts_an_abandoned_step():
    async def function():
        try:
            await asyncio.wait_for(step(forever), 0.05)
        except TimeoutError:
            return await do("fallback", 1)

    assert (execution := Execution()).replayed(function) == 1 and execution.statuses()["forever#1"] == "abandoned"


def test_a_started_call_survives_a_race_and_can_be_cancelled():
    async def function():
        quick, slow = await start("quick", 1), await start("slow", 2)
        index, _ = await race(slow.result(), sleep(1))
        await slow.cancel()
        with pytest.raises(CallFailed, match="cancelled"):
            await slow.result()
        return index, await quick.result(), quick.id != slow.id

    execution = Execution()
    execution.resolve = lambda wait: None if wait["name"] == "slow#1" else execution.outcome_of(wait)
    assert execution.replayed(function) == (1, 1, True)


# Waiting and eviction


def test_a_function_waits_only_when_no_step_is_running():
    async def slow():
        await asyncio.sleep(0.02)

    async def work():
        await step(slow)
        await step(slow)

    async def function():
        await gather(receive(), work())

    assert Execution().crash(function).statuses()["gather#1.1/slow#2"] == "completed"


def test_a_suspended_step_continues_in_memory_and_its_wait_does_not_count():
    async def confirm():
        return await receive("a")

    async def function():
        return await step(confirm, timeout=1)

    def suspend(run):
        if not run.suspend():
            return asyncio.get_running_loop().call_soon(suspend, run)
        execution.messages["a"] = [time.monotonic()]
        run.notify()
        asyncio.get_running_loop().call_later(1.1, lambda: (consumed.append(execution.consumed()), run.resume()))

    execution, consumed = Execution(), []
    assert execution.value(function, when_waiting=suspend) and execution.begun == ["confirm#1"] and consumed == [[]]


def test_no_step_begins_without_a_live_claim():
    def lost(_):
        raise ConnectionError("the claim is lost")

    def function():
        do("a").result()
        execution.is_claimed, execution.check = lambda: False, lost
        do("b").result()

    assert isinstance((execution := Execution()).run(function).cause, ConnectionError) and execution.begun == ["a#1"]


def test_a_pause_holds_calls_and_lets_steps_finish():
    def check(entry):
        if entry["kind"] == "call":
            raise Paused

    def resume(run):
        if run.is_paused:
            seen.append(execution.statuses())
            execution.check = echo
            run.resume()

    execution, seen = Execution(), []
    execution.check = check
    assert execution.value(lambda: gather(call("a", 1), do("b", 2)).result(), when_waiting=resume) == (1, 2) and seen == [{"b#1": "completed"}]


def test_an_eviction_unwinds_everything_without_an_effect():
    unwound = []

    def in_thread():
        try:
            receive().result()
        finally:
            time.sleep(0.02)
            unwound.append("thread")
            do("release").result()

    async def in_task():
        try:
            await receive(key="task")
        finally:
            await asyncio.sleep(0.04)
            unwound.append("task")
            with shield():
                await call("release", 1, key="task")

    async def function():
        task = asyncio.create_task(in_task())
        await gather(in_thread)
        await task

    execution = Execution().crash(function)
    assert sorted(unwound) == ["task", "thread"] and not execution.begun and list(execution.statuses().values()) == ["open"] * 2


def test_draining_records_the_running_step():
    execution = Execution()
    assert execution.run(lambda: [step(execution.current.drain).result(), do("next").result()]) == Evicted()
    assert execution.statuses() == {"drain#1": "completed"}


def test_replayed_code_is_muted():
    def function():
        return [(is_replaying(), do("a").result())[0] for _ in range(3)]

    assert Execution().crash(function, after="a#2").value(function) == [True, True, False]


# Cancellation


def test_a_cancellation_is_raised_from_the_running_step_and_from_the_next_unless_it_is_shielded():
    def function():
        with pytest.raises(Cancelled):
            step(execution.cancel).result()
        with shield():
            call("shielded", 1).result()
        with pytest.raises(Cancelled):
            do("refused").result()
        call("refused", 1).result()

    execution = Execution()
    for _ in range(2):
        assert execution.run(function).error["code"] == "cancelled"
        assert execution.statuses() == {"cancel#1": "completed", "shielded#1": "completed"}


def test_a_cancelled_step_is_entered_again_for_its_cleanup():
    async def train():
        await do("rent")
        try:
            await receive()
        finally:
            await call("release", 1)

    async def function():
        await step(train)

    (execution := Execution().crash(function)).cancel()
    ending = execution.run(function)
    assert isinstance(ending, Failed) and ending.cleaned_up
    assert execution.statuses() == {"train#1/rent#1": "completed", "train#1/receive#1": "cancelled", "train#1/release#1": "completed"}


def test_the_use_of_an_idempotency_key_is_remembered_after_a_crash_between_tries():
    def pay():
        fail(idempotency_key() if current_step()[1] == 1 else "it is down")

    def function():
        step(pay, retry=Retry(2, first=3600)).result()

    execution = Execution().crash(function)
    execution.resolve = lambda _: {}
    assert isinstance(execution.run(function), Failed) and execution.latest()["pay#1"]["metadata"]["used_key"]

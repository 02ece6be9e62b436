"""Programs without a framework. See `worlds`."""

import asyncio
import collections
import contextlib
import datetime
import enum
import json
import os
import pathlib
import time
import types
import uuid
from dataclasses import dataclass, field
from decimal import Decimal
from fractions import Fraction
from typing import NamedTuple
from zoneinfo import ZoneInfo

import numpy
import pydantic
import pytest
from hypha_cluster import register_codec, storable
from worlds import DurableWorld, World, compare

NAN, HALF_EMOJI = float("nan"), json.loads('"cut \\ud83d"')


class Level(enum.Enum):
    LOW, HIGH = 1, 2


class Point(NamedTuple):
    x: float
    y: float


@dataclass
class Sample:
    mean: float
    taken: datetime.datetime
    level: Level = Level.LOW
    values: object = None
    tags: set = field(default_factory=set)


class Report(pydantic.BaseModel):
    title: str = "untitled"
    score: float


@storable
class Invoice(pydantic.BaseModel):
    total: int

    @pydantic.field_validator("total")
    @classmethod
    def add_fee(cls, total):
        return total + 1


class Money:
    def __init__(self, cents):
        self.cents = cents

    def __repr__(self):
        return f"Money({self.cents})"


register_codec(Money, encode=lambda it: it.cents, decode=Money)

VALUES = {
    "scalars": [None, True, 0, 1.0, -0.0, 1e300, 2**64, "", "é\0😀"],
    "not_numbers": {"mean": NAN, "limits": (float("inf"), float("-inf"))},
    "half_an_emoji": HALF_EMOJI,
    "file_names": {os.fsdecode(b"caf\xe9.txt"): [os.fsdecode(b"\xff"), "back\\slash é"]},
    "huge_integer": [10**700, -(10**700)],
    "bytes": [b"\xff\x00", bytearray(b"ab"), {"mean": NAN, "raw": b"\xfe"}],
    "collections": [(1, (2, 3)), {4}, frozenset({5}), collections.deque([6]), collections.Counter("aab"), range(1, 9, 2)],
    "keys": {1: "a", (2, 3): "b", None: "c", "$hypha": "d"},
    "default_dictionary": collections.defaultdict(list, a=[1]),
    "other_numbers": [1 + 2j, Fraction(1, 3), Decimal("1.10"), Decimal("NaN")],
    "standard_values": [datetime.date(2027, 1, 5), datetime.timedelta(1, 2, 3), uuid.UUID(int=7), pathlib.Path("a/b")],
    "standard_values_beside_nan": [NAN, datetime.date(2027, 1, 5), datetime.time(1, 2), datetime.timedelta(1), uuid.UUID(int=7)],
    "array": numpy.arange(6, dtype="float32").reshape(2, 3),
    "numpy_values": [numpy.int64(3), numpy.float64(0.1), numpy.float32(NAN), numpy.bool_(True), numpy.datetime64("2027-01-05")],
    "other_arrays": [numpy.array(["a", "bc"]), numpy.array([{"a": 1}, None]), numpy.zeros(2, [("x", "i4")]), numpy.ones((3, 2)).T],
    "large_array": numpy.linspace(0, 1, 100_000),
    "dataclass": Sample(NAN, datetime.datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")), Level.HIGH, numpy.ones(2)),
    "model": [Report(score=NAN), Report(title=HALF_EMOJI, score=1), Point(NAN, 2)],
    "validated_model": Invoice(total=10),
    "namespace": types.SimpleNamespace(a=1, b=[2]),
    "registered_class": {"prices": [Money(5)]},
}


@pytest.mark.parametrize("name", VALUES)
def test_a_result_keeps_its_value_and_its_types(client, name):
    async def program(world):
        def produce():
            world.effect("produced")
            return VALUES[name]

        value = await world.step(produce)
        await world.step(consume, world.effect, value)
        return value

    compare(program, client)


def consume(effect, value):
    effect("consumed", value)


PROGRAMS = []


def program(function):
    PROGRAMS.append(function)
    return function


def service(world, name, result=None, error=None):
    def call(*arguments):
        world.effect(name, *arguments)
        if error is not None:
            raise error
        return result

    call.__name__ = call.__qualname__ = name
    return call


@program
async def results_feed_later_steps(world):
    total = 0
    for number in range(4):
        total += await world.step(service(world, "add", number), total)
    return total


@program
async def an_annotation_is_contradicted(world):
    def find() -> dict:
        world.effect("find")
        return None

    return await world.step(find)


@program
async def an_annotated_model_has_nan(world):
    async def score() -> Report:
        world.effect("score")
        return Report(score=NAN)

    report = await world.step(score)
    return report, report.model_fields_set


@program
async def a_step_pays_and_raises(world):
    await world.step(service(world, "pay", error=KeyError("id")))


@program
async def an_error_has_nan(world):
    try:
        await world.step(service(world, "parse", error=ValueError("no number", NAN)))
    except ValueError as error:
        return error.args


@program
async def a_failure_has_a_fallback(world):
    try:
        return await world.step(service(world, "primary", error=ConnectionError("down")))
    except OSError as error:
        return await world.step(service(world, "fallback", "second"), str(error))


@program
async def a_handler_raises_another_error(world):
    try:
        await world.step(service(world, "load", error=FileNotFoundError(2, "missing")))
    except FileNotFoundError as error:
        raise LookupError(f"no order: {error.args}") from error


@program
async def a_failure_undoes_earlier_steps(world):
    async with contextlib.AsyncExitStack() as undo:
        for name in ("flight", "hotel"):
            await world.step(service(world, f"book_{name}"))
            undo.push_async_callback(world.step, service(world, f"cancel_{name}"))
        await world.step(service(world, "book_car", error=RuntimeError("sold out")))


@program
async def a_loop_tries_again(world):
    for attempt in range(3):
        with contextlib.suppress(TimeoutError):
            return await world.step(service(world, "fetch", "page", TimeoutError("slow") if attempt < 2 else None), attempt)


@program
async def a_step_is_long(world):
    def build():
        world.effect("begin")
        time.sleep(3.5)
        world.effect("end")

    await world.step(build)


@program
async def steps_are_nested(world):
    async def outer():
        return [await world.step(service(world, "inner", number), number) for number in range(2)]

    return await world.step(outer)


@program
async def branches_have_results_and_errors(world):
    async def slow():
        await asyncio.sleep(0.2)
        world.effect("slow")
        raise ValueError("late")

    results = await world.gather(world.step(slow), world.step(service(world, "fast", 1)), return_exceptions=True)
    return [isinstance(it, ValueError) or it for it in results]


@program
async def a_payment_is_approved(world):
    amount = await world.step(service(world, "quote", 10))
    if await world.approve(f"Pay {amount}?"):
        await world.step(service(world, "pay"), amount)


@program
async def a_payment_is_rejected(world):
    await world.step(service(world, "quote"))
    return await world.step(service(world, "pay" if await world.approve("A forbidden payment?") else "decline"))


def cancelled_step(world, error=None):
    async def train():
        world.effect("train")
        await world.cancel()
        if error is not None:
            raise error

    return world.step(train)


@program
async def the_last_step_of_a_try_is_cancelled(world):
    await world.step(service(world, "rent"))
    try:
        await cancelled_step(world)
    finally:
        await world.step(service(world, "release"))


@program
async def a_cancelled_step_then_fails(world):
    try:
        await cancelled_step(world, OSError("broken"))
    except OSError:
        await world.step(service(world, "report"))
    finally:
        await world.step(service(world, "release"))


@program
async def the_last_step_of_the_function_is_cancelled(world):
    await cancelled_step(world)
    return "finished"


@program
async def a_nested_step_is_cancelled_inside_a_context_manager(world):
    @contextlib.asynccontextmanager
    async def lock(name):
        await world.step(service(world, "lock"), name)
        try:
            yield
        finally:
            await world.step(service(world, "unlock"), name)

    async def migrate():
        async with lock("table"):
            await cancelled_step(world)

    async with lock("database"):
        await world.step(migrate)


async def failing_task_group(world):
    async def fail(error):
        raise error

    async def fetch_all():
        world.effect("fetched")
        async with asyncio.TaskGroup() as group:
            group.create_task(fail(FileNotFoundError(2, "No such file", "a.txt")))
            group.create_task(fail(ExceptionGroup("inner", [KeyError("b")])))

    await world.step(fetch_all)


@program
async def a_handler_takes_apart_the_exception_group_of_a_step(world):
    try:
        await failing_task_group(world)
    except* OSError as group:
        await world.step(service(world, "create"), [it.filename for it in group.exceptions])
    except* KeyError as group:
        await world.step(service(world, "report"), group.message, group.exceptions[0].exceptions[0].args)


@program
async def a_handler_catches_the_cancellation(world):
    try:
        await cancelled_step(world)
    except asyncio.CancelledError:
        await world.step(service(world, "apologize"))
        raise


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda it: it.__name__)
def test_a_program_does_the_same(client, program):
    compare(program, client)


def test_a_result_without_a_codec_serves_the_run_that_has_produced_it(client):
    """It differs in a replay, which stops."""

    class Handle:
        name = "handle"

    async def program(world):
        handle = await world.step(service(world, "open", Handle()))
        await world.approve("Continue?")
        return handle.name

    world = DurableWorld(client)
    world.worker_options = {"cache_size": 0}
    assert world.run(program) == World().run(program)

"""Durable functions that one release leaves waiting, and a later one finishes. Each release's fixtures have a copy of this file.

`begin` starts them, and `finish` ends their waits. Both print JSON with the idempotency keys of the steps that they have run.
"""

import asyncio
import dataclasses
import datetime
import decimal
import enum
import fractions
import json
import math
import sys

import hypha_cluster as hypha
import pydantic
from hypha_cluster import step

MODE = sys.argv[1]
ran = []


class Size(enum.Enum):
    LARGE = "large"


class Order(pydantic.BaseModel):
    price: decimal.Decimal
    due: datetime.datetime
    size: Size = Size.LARGE
    scan: bytes = b""


@dataclasses.dataclass
class Address:
    street: str
    floors: tuple[int, ...]


class Courier:
    def __init__(self, name):
        self.name = name

    def book(self, address: Address, *others) -> Address:
        return note(address)


class Money:
    def __init__(self, cents):
        self.cents = cents


hypha.register_codec(Money, encode=lambda money: money.cents, decode=Money)


def note(value):
    ran.append(hypha.idempotency_key())
    return value


def place(price: str) -> Order:
    return note(Order(price=price, due="2024-03-01T12:00:00+01:00", scan=b"\x00\xff"))


def refuse():
    raise ValueError(note("no stock"))


def fail_at_first():
    if MODE == "begin":
        raise OSError("offline")
    return note("online")


async def nested():
    return await step(note, "inner")


@hypha.agent(version="1")
async def double(number: int, task) -> int:
    task.output(b"a file")
    return await step(note, 2 * number)


@hypha.workflow(version="1")
async def operations(is_restarted: bool):
    """Records each kind of operation, argument and result before it waits."""
    if not is_restarted:
        await hypha.restart(True)
    order = await step(place, "9.50")
    results = [order.model_dump_json(exclude_unset=True, exclude={"scan"}), order.scan.hex()]
    results.append(await step(Courier("ann").book, Address("Åsgata", (1, 2)), order, {3, 4}, {"b": 1.5, "a": None}, b"x", Courier("bo")))
    *unusual, money = await step(lambda: note([math.nan, -math.inf, 1j, fractions.Fraction(1, 3), range(3), "\ud800", Money(5)]), name="unusual")
    results += [ascii(unusual), money.cents]
    # It moves to a blob of two chunks.
    results.append(len(await step(note, "x" * 132_000)))
    results += [await hypha.now(), await hypha.uuid(), await hypha.random(), await hypha.patched("discounts"), await step(nested)]
    results.append(await step(lambda: note(str(order.price)), name="closure", key="k"))
    try:
        await step(refuse)
    except ValueError as error:
        results.append(error.reason)
    with hypha.branch("north"):
        results.append(await hypha.gather(step(note, 1), hypha.call(double, 2), hypha.sleep(0.01)))
    results.append(await hypha.race(hypha.receive("never"), step(note, "first")))
    for wait in (lambda: asyncio.wait_for(hypha.receive("never"), 0.1), lambda: hypha.receive("never", timeout=0.1)):
        try:
            await wait()
        except TimeoutError:
            results.append("timed out")
    child = await hypha.start(double, 3)
    results += [await child.result(), await hypha.receive("go", name="final")]
    return [results, await step(note, "last")]


@hypha.workflow(version="1")
def waiting(kind: str):
    first = step(note, kind).result()
    if kind == "bug" and MODE == "begin":
        raise KeyError(kind)
    try:
        outcome = {
            "approval": lambda: bool(hypha.approve("Ship it?").result()),
            "question": lambda: hypha.ask("Where to?").result(),
            "sleep": lambda: hypha.sleep(86_400).result(),
            "event": lambda: hypha.wait_for("arrivals", correlation_id="parcel").result().data,
            "call": lambda: hypha.call(waiting, "sleep").result(),
            "failure": lambda: step(fail_at_first).result(),
            "bug": lambda: None,
        }.get(kind, lambda: hypha.receive("go").result())()
    except hypha.Cancelled:
        step(note, "cleanup").result()
        raise
    return [first, outcome, step(note, "last").result()]


WAITS = ["approval", "question", "sleep", "event", "call", "message", "cancel"]


async def until(condition):
    for _ in range(600):
        if await condition():
            return
        await asyncio.sleep(0.1)
    raise TimeoutError(ran)


async def begin(client):
    await client.start(operations, False, id="operations")
    for kind in [*WAITS, "failure", "bug"]:
        await client.start(waiting, kind, id=kind, concurrency_key=kind)
    await client.start(waiting, "queued", id="queued", concurrency_key="message")

    async def all_wait():
        last = {id: [None, *[one async for one in client.steps(id)]][-1] for id in ["operations", *WAITS]}
        return (all(one and one.status == "open" and one.kind != "step" for one in last.values()) and "final" in last["operations"].name
                and [(await client.execution(id)).status for id in ("failure", "bug")] == ["failed", "paused"])

    await until(all_wait)


async def finish(client):
    for id in "operations", "message", "queued":
        await client.send_message(id, "went", topic="go")
    await client.approve(await anext(client.approvals("approval")))
    await client.answer(await anext(client.approvals("question")), "Oslo")
    await client.publish("arrivals", "arrived", "here", correlation_id="parcel")
    await client.cancel("cancel")
    await client.retry("failure")
    await client.resume("bug")

    async def is_cancelled():
        return (await client.execution("cancel")).status == "cancelled" and any(key.startswith("cancel") for key in ran)

    results = {id: await client.result(id, timeout=60) for id in ["operations", *WAITS, "failure", "bug", "queued"] if id != "cancel"}
    await until(is_cancelled)
    return results


async def main():
    worker = hypha.Worker(double, operations, waiting)
    serving = asyncio.create_task(worker.serve())
    async with hypha.AsyncClient(agent="ada") as client:
        results = await {"begin": begin, "finish": finish}[MODE](client)
    worker.stop()
    await serving
    print(json.dumps({"steps": sorted(ran), "results": results}))


asyncio.run(main())

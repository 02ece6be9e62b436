"""The steady load of an endurance run. Each client has an agent's token, and knows all nodes.

A client stays with a node until that fails, so lasting clients would gather at the node that is never killed. Each one is therefore
replaced after a while, by one that starts at another node.
"""

import asyncio
import concurrent.futures
import contextlib
import hashlib
import itertools
import random
import threading
from collections.abc import Awaitable, Callable, Iterator

import hypha_cluster as hypha
from hypha_cluster.errors import LimitReached

from support.endurance.site import PATIENCE_S, Site
from support.nemesis.history import History, Operation

AGENTS = ["producer", "builder", "sensor", "scanner", "clerk", "shop", "courier", "cashier", "packer", "scribbler", "hoarder"]
EXPIRING_TOPICS = ["readings", "scans", "hypha.chats.>"]


def text(kind: str, number: int) -> str:
    return random.Random(f"{kind} {number}").randbytes(2_000 if kind == "job" else 100).hex()


def content(kind: str, number: int) -> bytes:
    """Most blobs are small. Some have several chunks."""
    return random.Random(f"{kind} {number}").randbytes(300_000 if number % 50 == 0 else 8_000)


def receipt(number: int) -> list:
    """The right result of an order."""
    return [text("reserve", number), hashlib.sha256(content("pack", number)).hexdigest(), text("ship", number)]


def is_strict(number: int) -> bool:
    return number % 2 == 1


class Load:
    """Runs the clients, and records their observations in the history. The key of an operation is the number of its item."""

    def __init__(self, site: Site, history: History):
        self.site, self.history, self.plan = site, history, site.plan
        self.stops_producing, self.stops_consuming = threading.Event(), threading.Event()
        self.has_produced = threading.Event()
        self.orders: set[asyncio.Task] = set()

    @contextlib.contextmanager
    def running(self) -> Iterator["Load"]:
        with concurrent.futures.ThreadPoolExecutor(1) as thread:
            self.future = thread.submit(asyncio.run, self.run())
            try:
                yield self
            finally:
                self.stops_producing.set()
                self.stops_consuming.set()
        self.future.result()

    def expect_running(self):
        assert not self.future.done(), f"the load has ended: {self.future.exception()!r}"

    async def run(self):
        async with self.site.client("builder", 0) as builder:
            (await builder.consume("builders", "jobs", self.build)).close()
        consumers = [self.consume(first) for first in range(3)] + [self.work(agent, first) for agent in self.agents() for first in range(3)]
        async with asyncio.TaskGroup() as group:
            producing = group.create_task(self.produce())
            for consumer in consumers:
                group.create_task(consumer)
            await self.pause(float("inf"), self.stops_consuming)
            producing.cancel()

    def record(self, kind: str, key, value=None, start: float | None = None):
        now = self.history.now()
        self.history.operations.append(Operation(kind, key, value, "", now if start is None else start, now))

    @contextlib.contextmanager
    def recording_failure(self, name: str):
        """The SDK is expected to hide every fault. The run continues after a failure, and the checker reports it."""
        try:
            yield
        except Exception as error:
            self.record("failure", name, repr(error))

    async def pause(self, seconds: float, stop: threading.Event):
        end = self.history.now() + seconds
        while not stop.is_set() and (left := end - self.history.now()) > 0:
            await asyncio.sleep(min(left, 0.5))

    # Producers

    async def produce(self):
        await asyncio.gather(
            self.repeat("producer", 5, self.publish_job), self.repeat("sensor", 2, self.publish_reading), self.repeat("scanner", 0.5, self.publish_scan),
            self.repeat("clerk", 1, self.say), self.repeat("shop", 0.5, self.order), self.repeat("scribbler", 10, self.scribble),
            self.repeat("hoarder", 2, self.hoard))
        await asyncio.gather(*self.orders)
        self.has_produced.set()

    async def repeat(self, name: str, per_second: float, act: Callable[[hypha.AsyncClient, int], Awaitable[None]]):
        numbers = itertools.count()
        for first in itertools.count(AGENTS.index(name)):
            async with self.site.client(name, first) as client:
                for number in itertools.islice(numbers, int(per_second * self.plan.interval_s * 0.4)):
                    if self.stops_producing.is_set():
                        return
                    start = self.history.now()
                    with self.recording_failure(name):
                        await act(client, number)
                    await asyncio.sleep(start + 1 / per_second - self.history.now())

    async def acknowledged(self, kind: str, number: int, write: Awaitable):
        start = self.history.now()
        await write
        self.record(kind, number, start=start)

    async def publish_job(self, client: hypha.AsyncClient, number: int):
        await self.acknowledged("job", number, client.publish("jobs", "posted", [number, text("job", number)]))

    async def publish_reading(self, client: hypha.AsyncClient, number: int):
        await self.acknowledged("reading", number, client.publish("readings", "taken", [number, text("reading", number)]))

    async def publish_scan(self, client: hypha.AsyncClient, number: int):
        await self.acknowledged("scan", number, client.publish("scans", "made", [number, hypha.File.from_bytes(content("scan", number))]))

    async def say(self, client: hypha.AsyncClient, number: int):
        minutes = await client.chat("minutes", create=number == 0, join=number == 0)
        await self.acknowledged("message", number, minutes.say([number, text("message", number)]))

    async def order(self, _: hypha.AsyncClient, number: int):
        """Orders overlap, and each has its own client, so the nodes see many short connections."""
        async def start_and_wait():
            with self.recording_failure(f"order-{number}"):
                async with self.site.client("shop", number) as shop:
                    agent, start = hypha.remote(agent="cashier" if is_strict(number) else "courier"), self.history.now()
                    await self.acknowledged("start", number, shop.start(agent, number, id=f"order-{number}"))
                    self.record("order", number, await shop.result(f"order-{number}", timeout=2 * PATIENCE_S), start)

        self.orders.add(task := asyncio.create_task(start_and_wait()))
        task.add_done_callback(self.orders.discard)

    async def scribble(self, client: hypha.AsyncClient, number: int):
        """A node keeps 10,000 tombstones for a day. The other clients alone would still be adding to them in the second hour."""
        await client.set_context(str(number), number, namespace="scratch")
        await client.delete_context(str(number), namespace="scratch")

    async def hoard(self, client: hypha.AsyncClient, number: int):
        """Stays at its shares of --documents-bytes and --blob-bytes, which must not affect the others."""
        try:
            if number % 2:
                # Its share is half of the limit, and one upload a second exceeds that within the grace period.
                await client.upload(random.Random(number).randbytes(int(0.7 * self.plan.blob_bytes / self.plan.grace_s)))
            else:
                for key in range(200):
                    await client.set_context(f"{number}.{key}", "x" * 60_000, namespace="hoard")
        except LimitReached:
            self.record("refusal", "--blob-bytes" if number % 2 else "--documents-bytes")

    # Consumers

    async def build(self, event):
        number, payload = event.data
        self.record("delivery", number, payload == text("job", number))

    async def consume(self, first: int):
        """All consumers take their breaks together, so that the backlog outlives the log."""
        period = max(self.plan.interval_s * 1.3, 110)
        while not self.stops_consuming.is_set():
            with self.recording_failure("builder"):
                async with self.site.client("builder", first) as builder:
                    subscription = await builder.consume("builders", "jobs", self.build, concurrency=4)
                    await self.pause(period / 2, self.stops_consuming)
                    if subscription.error:
                        raise subscription.error
            await self.pause(period - self.history.now() % period, self.stops_producing)

    async def work(self, agent, first: int):
        """The worker at the first node has no cache, so each of its waits ends with a replay."""
        rng = random.Random(f"{self.plan.seed} {agent.name} {first}")
        while not self.stops_consuming.is_set():
            with self.recording_failure(agent.name):
                async with self.site.client(agent.name, first) as client:
                    worker = hypha.Worker(agent, client=client, cache_size=first * 10, instrument=False)
                    serving = asyncio.create_task(worker.serve())
                    await self.pause(self.plan.interval_s * rng.uniform(0.5, 1.5), self.stops_consuming)
                    worker.stop()
                    await serving

    def agents(self) -> list:
        async def perform(name: str, number: int):
            self.record("step", (number, name))
            await asyncio.sleep(0.5)
            return content(name, number) if name == "pack" else text(name, number)

        async def step(name: str, number: int):
            result = await hypha.step(perform, name, number)
            self.record("recorded", (number, name))
            return result

        async def fulfil(number: int) -> list:
            reservation = await step("reserve", number)
            await hypha.sleep(number % 11)
            parcel = await hypha.call(packer, number)
            return [reservation, hashlib.sha256(parcel).hexdigest(), await step("ship", number)]

        @hypha.agent(durable=True)
        async def packer(number: int) -> bytes:
            return await step("pack", number)

        return [packer, hypha.agent(name="courier", durable=True)(fulfil), hypha.agent(name="cashier", durable=True, strict=True)(fulfil)]

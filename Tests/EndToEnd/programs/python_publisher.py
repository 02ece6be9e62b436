"""The Python clients of benchmarks/bench_peers.py: `python_publisher.py URL 1|16|bulk SECONDS`.

The URL's scheme selects the client. It prints the number of acknowledged messages, the elapsed seconds, and its processor seconds.
"""

import asyncio
import itertools
import json
import sys
import time

import hypha_cluster
import nats
import redis.asyncio

BULK = 256


class Hypha:
    async def connect(self, url: str):
        self.client = hypha_cluster.AsyncClient(url, agent="ada")

    async def publish(self, data: dict):
        await self.client.publish("jobs", "requested", data)

    async def publish_bulk(self, messages: list[dict]):
        await self.client.publish_many(hypha_cluster.NewEvent("jobs", "requested", data) for data in messages)

    async def close(self):
        await self.client.aclose()


class NATS:
    async def connect(self, url: str):
        self.connection = await nats.connect(url)
        self.stream = self.connection.jetstream()

    async def publish(self, data: dict):
        await self.stream.publish("jobs", json.dumps(data).encode())

    async def publish_bulk(self, messages: list[dict]):
        await asyncio.gather(*[await self.stream.publish_async("jobs", json.dumps(data).encode()) for data in messages])

    async def close(self):
        await self.connection.close()


class Redis:
    async def connect(self, url: str):
        self.client = redis.asyncio.from_url(url)

    async def publish(self, data: dict):
        await self.client.xadd("jobs", {"m": json.dumps(data)})

    async def publish_bulk(self, messages: list[dict]):
        pipeline = self.client.pipeline(transaction=False)
        for data in messages:
            pipeline.xadd("jobs", {"m": json.dumps(data)})
        await pipeline.execute()

    async def close(self):
        await self.client.aclose()


async def main(url: str, mode: str, seconds: str):
    client = {"http": Hypha, "nats": NATS, "redis": Redis}[url.partition(":")[0]]()
    await client.connect(url)
    numbers = itertools.count()

    def message() -> dict:
        return {"number": f"@@{next(numbers):09}", "text": "x" * 150}

    async def repeat():
        while time.monotonic() < began + float(seconds):
            await (client.publish_bulk([message() for _ in range(BULK)]) if mode == "bulk" else client.publish(message()))

    # Some clients connect only when they first send.
    await client.publish(message())
    began, processor = time.monotonic(), time.process_time()
    await asyncio.gather(*(repeat() for _ in range(1 if mode == "bulk" else int(mode))))
    print(next(numbers), time.monotonic() - began, time.process_time() - processor)
    await client.close()


asyncio.run(main(*sys.argv[1:]))

"""The worker of Hypha for benchmarks/bench_steps.py: `python -m programs.steps_hypha NODES CACHE_SIZE`."""

import asyncio
import sys

from hypha_cluster import AsyncClient, Worker, agent, call, receive, step, workflow

from programs.timed_loops import serve_commands

SLOTS = 16
all_slots = asyncio.Barrier(SLOTS)
reported: set[str] = set()


def add(number: int) -> int:
    return number + 1


async def add_async(number: int) -> int:
    return number + 1


@agent(concurrency=SLOTS)
async def adder(number: int) -> int:
    return number + 1


@workflow
def plain_loop(length: int) -> int:
    total = 0
    for _ in range(length):
        total = step(add, total).result()
    return total


@workflow
async def async_loop(length: int) -> int:
    total = 0
    for _ in range(length):
        total = await step(add_async, total)
    return total


@workflow
async def call_loop(length: int) -> int:
    total = 0
    for _ in range(length):
        total = await call(adder, total)
    return total


@workflow(concurrency=SLOTS)
async def sleeper(length: int) -> None:
    """After its steps, it prints each new message. After `meet`, it ends once all slots run such an execution."""
    for number in range(length):
        await step(add_async, number)
    while (message := await receive()) != "meet":
        if message not in reported:
            reported.add(message)
            print(message, flush=True)
    await step(all_slots.wait)


async def main(nodes: str, cache_size: str):
    client, loops = AsyncClient(nodes), {"plain": plain_loop, "async": async_loop, "call": call_loop}
    worker = Worker(adder, sleeper, *loops.values(), client=client, cache_size=int(cache_size))
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(worker.serve())
        await worker.ready()
        await serve_commands(lambda kind, length: client.execute(loops[kind], length))
        worker.stop()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))

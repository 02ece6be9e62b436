"""The measuring loop that both workers of benchmarks/bench_steps.py share."""

import asyncio
import sys
import time


async def serve_commands(execute):
    """For each line `KIND LENGTH WORKFLOWS PARALLEL`, awaits `execute(kind, length)` for all workflows, and prints the seconds."""
    async def run_in_turn(kind: str, length: int, workflows: int):
        for _ in range(workflows):
            assert await execute(kind, length) == length

    print("ready", flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        kind, *numbers = line.split()
        length, workflows, parallel = map(int, numbers)
        began = time.perf_counter()
        await asyncio.gather(*(run_in_turn(kind, length, workflows // parallel) for _ in range(parallel)))
        print(time.perf_counter() - began, flush=True)

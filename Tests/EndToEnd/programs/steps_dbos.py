"""The worker of DBOS for benchmarks/bench_steps.py: `python -m programs.steps_dbos POSTGRES_URL`."""

import asyncio
import functools
import sys
from concurrent.futures import ThreadPoolExecutor

from dbos import DBOS

from programs.timed_loops import serve_commands

#: The default of one second would allow less than one call a second.
POLLING_INTERVAL = 0.005
THREADS = ThreadPoolExecutor(16)
DBOS(config={"name": "bench", "system_database_url": sys.argv[1], "log_level": "ERROR"})


@DBOS.step()
def add(number):
    return number + 1


@DBOS.step()
async def add_async(number):
    return number + 1


@DBOS.workflow()
def child(number):
    return number + 1


def queued_child(number):
    return DBOS.enqueue_workflow("calls", child, number).get_result(polling_interval_sec=POLLING_INTERVAL)


@DBOS.workflow()
def plain_loop(kind, length):
    function, total = {"plain": add, "child": child, "queue": queued_child}[kind], 0
    for _ in range(length):
        total = function(total)
    return total


@DBOS.workflow()
async def async_loop(length):
    total = 0
    for _ in range(length):
        total = await add_async(total)
    return total


@functools.cache
def register_queue():
    """This happens as late as possible, so that its polling does not count against the other measurements."""
    THREADS.submit(DBOS.register_queue, "calls", polling_interval_sec=POLLING_INTERVAL).result()


async def execute(kind, length):
    if kind == "queue":
        register_queue()
    return await (async_loop(length) if kind == "async" else asyncio.wrap_future(THREADS.submit(plain_loop, kind, length)))


if __name__ == "__main__":
    DBOS.launch()
    asyncio.run(serve_commands(execute))

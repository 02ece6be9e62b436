"""A worker that runs the programs of support/random_programs.py: `python -m programs.interpreter NODES DIRECTORY VERSION CACHE_SIZE`."""

import asyncio
import contextlib
import contextvars
import json
import os
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import hypha_cluster as hypha

from support.random_programs import mix

NODES, DIRECTORY, VERSION = sys.argv[1], Path(sys.argv[2]), sys.argv[3]
LOG = os.open(DIRECTORY / "functions.log", os.O_WRONLY | os.O_APPEND)


def log(event: str, label: str, detail: str = "") -> str:
    os.write(LOG, json.dumps([os.getpid(), event, label, detail]).encode() + b"\n")
    return detail


@contextlib.contextmanager
def logged_step(label: str, value: str):
    log("began", label, f"{hypha.idempotency_key()} {value}")
    try:
        yield
    finally:
        log("ended", label)


async def work(label: str, value: str) -> str:
    with logged_step(label, value):
        await asyncio.sleep(random.expovariate(20))
        return mix(label, value)


def plain_work(label: str, value: str) -> str:
    with logged_step(label, value):
        time.sleep(random.expovariate(20))
        return mix(label, value)


async def held_work(label: str, value: str) -> str:
    """Runs until the next fault, so that each fault meets at least one step. All other steps are hit at random points."""
    with logged_step(label, value):
        for hold in DIRECTORY.glob("hold-*"):
            log("held", label, hold.name)
            while hold.exists():
                await asyncio.sleep(0.1)
        return mix(label, value)


async def failing_work(label: str, value: str) -> str:
    raise hypha.NonRetryableError(await work(label, value))


async def nested_work(label: str, block: list[dict], value: str) -> str:
    with logged_step(label, value):
        return await run_block(block, value)


def simple_operation(statement: dict, value: str) -> hypha.Operation:
    match statement["kind"]:
        case "sleep":
            # The longer sleep suspends the function.
            return hypha.sleep(0.05 if statement["name"] == "a" else 2)
        case "call":
            return hypha.call(helper, [statement["label"], value], name=statement["name"])
        case kind:
            function = {"step": work, "plain_step": plain_work, "held_step": held_work}[kind]
            return hypha.step(function, statement["label"], value, name=statement["name"])


def run_plain_block(block: list[dict], value: str) -> str:
    for statement in block:
        value = log("returned", statement["label"], simple_operation(statement, value).result() or value)
    return value


async def run_block(block: list[dict], value: str) -> str:
    for statement in block:
        value = log("returned", statement["label"], await run_statement(statement, value))
    return value


async def in_task(block: list[dict], value: str) -> str:
    with hypha.branch(block[0]["label"]):
        return await run_block(block, value)


async def in_thread(block: list[dict], value: str) -> str:
    def run() -> str:
        with hypha.branch(block[0]["label"]):
            return run_plain_block(block, value)

    # Waiting functions would use up the few threads of `asyncio.to_thread`.
    pool = ThreadPoolExecutor(1)
    result = pool.submit(contextvars.copy_context().run, run)
    pool.shutdown(wait=False)
    return await asyncio.wrap_future(result)


async def side_effect(label: str, name: str):
    log("returned", f"{label}-{name}", await hypha.step(work, f"{label}-{name}", "", name=name))


async def run_statement(statement: dict, value: str) -> str:
    label, name, blocks = statement["label"], statement["name"], statement["blocks"]
    match statement["kind"]:
        case "failing":
            try:
                return await hypha.step(failing_work, label, value, name=name)
            except hypha.StepFailed as error:
                return str(error).split()[-1]
        case "patch":
            # Older versions do not have this code.
            if int(VERSION) >= statement["since_version"] and await hypha.patched(label):
                await side_effect(label, f"added-{label}")
            return value
        case "receive":
            return mix(await hypha.receive(topic=label), value)
        case "wait_for":
            return mix((await hypha.wait_for("news", correlation_id=label)).data["label"], value)
        case "timeout":
            try:
                return await hypha.receive(topic="silence", timeout=0.1)
            except TimeoutError:
                return mix(label, value)
        case "gather":
            return mix(*await hypha.gather(*(run_block(block, value) for block in blocks)))
        case "race":
            return mix(*await hypha.race(*(run_block(block, value) for block in blocks)))
        case "tasks" | "threads" as kind:
            run = in_task if kind == "tasks" else in_thread
            results = await asyncio.gather(*(run(block, value) for block in blocks), return_exceptions=True)
            for result in results:
                if isinstance(result, BaseException):
                    raise result
            return mix(*results)
        case "nested":
            return await hypha.step(nested_work, label, blocks[0], value, name=name)
        case "child":
            return await hypha.call(child, {"block": blocks[0], "value": value}, name=name)
        case "saga":
            await side_effect(label, "reserve")
            try:
                return await run_block(blocks[0], value)
            finally:
                with hypha.shield():
                    await side_effect(label, "release")
        case _:
            return await simple_operation(statement, value) or value


@hypha.agent(concurrency=100, version=VERSION)
async def helper(arguments: list[str]) -> str:
    label, value = arguments
    return log("returned", label, await hypha.step(work, label, value))


@hypha.workflow(version=VERSION)
def child(input: dict) -> str:
    return run_plain_block(input["block"], input["value"])


@hypha.workflow(version=VERSION)
async def interpret(input: dict) -> str:
    value = input["id"]
    log("entered", value, VERSION)
    for number, phase in enumerate(input["phases"]):
        assert await hypha.receive(topic="phase") == number
        value = await run_block(phase, value)
    await hypha.receive(topic="end")
    return value


if __name__ == "__main__":
    hypha.run(interpret, child, helper, client=hypha.Client(NODES), cache_size=int(sys.argv[4]))

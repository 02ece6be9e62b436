"""Random programs on the durable engine, with crashes and cancellations, and without a node.

Each must give a result that a run without faults could give, begin no recorded step again, and release each reservation once.
"""

import asyncio
import collections
import contextlib
import functools
import random

import pytest
from hypha_cluster import StepFailed, branch, call, gather, idempotency_key, race, shield, sleep, step
from hypha_cluster._durable.interface import Completed, Evicted, Failed
from hypha_cluster._durable.scope import Scope
from hypha_cluster._durable.signals import drive, running_loop

from support.durable_engine import Execution

WIDTHS = {"gather": 2, "threads": 2, "tasks": 2, "race": 2, "thread race": 2, "saga": 1, "nested": 1}


def program(generator, depth=0):
    """A list of statements. They have few names, so that concurrent branches share them."""
    kinds = ["step", "step", "step", "failing", "call", "sleep", *([*WIDTHS, "saga"] if depth < 3 else [])]
    return [(kind, generator.choice("ab"), generator.getrandbits(40), [program(generator, depth + 1) for _ in range(WIDTHS.get(kind, 0))])
            for kind in generator.choices(kinds, k=generator.randint(1, 3 if depth < 2 else 2))]


def expected(statements, value, winners):
    for kind, _, label, blocks in statements:
        if "race" in kind:
            value = expected(blocks[winners[label]], value, winners)
        elif len(blocks) == 1:
            value = expected(blocks[0], value, winners)
        elif kind != "sleep":
            value = hash((label, value) if not blocks else tuple(expected(block, value, winners) for block in blocks))
    return value


class World(Execution):
    def __init__(self, seed, protection=shield):
        super().__init__()
        self.generator, self.protection, self.may_cancel = random.Random(seed), protection, seed % 2
        self.statements, self.crashes = program(self.generator), self.generator.randint(1, 6)
        self.effects, self.repeated, self.winners = {}, [], {}

    async def disturb(self):
        for _ in range(self.generator.randint(0, 3)):
            await asyncio.sleep(0)
        if self.may_cancel and self.generator.random() < 0.03:
            self.cancel()
        if self.crashes and self.generator.random() < 0.12:
            self.crashes -= 1
            raise ConnectionError

    async def commit(self, entries, collect):
        await self.disturb()
        receipt = await super().commit(entries, collect)
        await self.disturb()
        return receipt

    def before_step(self, name):
        if any(entry["name"] == name and entry["status"] != "open" for entry in self.entries):
            self.repeated.append(name)

    def work(self, action, label, value):
        self.effects[idempotency_key().removeprefix("task/0/")] = (action, label)
        if action == "fail":
            raise ValueError(value)
        return hash((label, value))

    async def async_work(self, *arguments):
        for _ in range(self.generator.randint(0, 30)):
            await asyncio.sleep(0)
        return self.work(*arguments)

    async def in_task(self, key, statements, value):
        with branch(key):
            return await self.interpret(statements, value)

    def in_thread(self, statements, value):
        """Without an event loop, `await` on an operation blocks as `result()` does."""
        return drive(self.interpret(statements, value))

    async def interpret(self, statements, value):
        for statement in statements:
            value = await self.perform(*statement, value)
        return value

    async def perform(self, kind, name, label, blocks, value):
        work = self.work if label % 3 == 0 else self.async_work
        branches = [functools.partial(self.in_thread if "thread" in kind else self.interpret, block, value) for block in blocks]
        match kind:
            case "step":
                return await step(work, "work", label, value, name=name)
            case "failing":
                try:
                    await step(work, "fail", label, value, name=name)
                except StepFailed as error:
                    return await step(work, "work", label, error.args[0], name=name)
            case "call":
                return hash(tuple(await call(name, [label, value])))
            case "sleep":
                return await sleep(1) or value
            case "tasks" if running_loop():
                ends = await asyncio.gather(*(self.in_task(f"{label}-{n}", it, value) for n, it in enumerate(blocks)), return_exceptions=True)
                for end in ends:
                    if isinstance(end, BaseException):
                        raise end
                return hash(tuple(ends))
            case "gather" | "threads" | "tasks":
                return hash(await gather(*branches, limit=1 if label % 4 == 0 else 2))
            case "race" | "thread race":
                self.winners[label], value = await race(*branches)
                return value
            case "nested":
                return await step(self.in_thread if label % 2 else self.interpret, blocks[0], value, name=name)
            case "saga":
                await step(work, "reserve", label, 0, name="reserve")
                try:
                    return await self.interpret(blocks[0], value)
                finally:
                    with self.protection():
                        await step(work, "release", label, 0, name="release")

    def violation(self) -> str | None:
        function = functools.partial(self.in_thread if self.generator.random() < 0.3 else self.interpret, self.statements, 0)
        while isinstance(ending := self.run(function), Evicted) and isinstance(ending.cause, ConnectionError):
            pass
        is_cancelled = isinstance(ending, Failed) and ending.error["code"] == "cancelled" and self.cancellation
        if not is_cancelled and not (isinstance(ending, Completed) and ending.value == expected(self.statements, 0, self.winners)):
            return f"another result: {ending}"
        self.crashes = self.may_cancel = 0
        if not is_cancelled and (again := self.run(function)) != ending:
            return f"another result in a replay: {again}"
        if self.repeated:
            return f"a recorded step began again: {self.repeated}"
        statuses, labels = self.statuses(), collections.defaultdict(list)
        for name, (action, label) in list(self.effects.items()):
            labels[action] += [label] * (statuses.get(name) == "completed")
        return None if sorted(labels["reserve"]) == sorted(labels["release"]) else "a reservation was not released once"


@pytest.mark.parametrize("seeds", [range(60), pytest.param(range(60, 3000), marks=pytest.mark.soak)], ids=["few", "many"])
def test_random_programs_survive_crashes_and_cancellations(seeds):
    assert not {seed: found for seed in seeds if (found := World(seed).violation())}


def test_the_checks_fail_without_shield():
    assert any("not released" in str(World(seed, contextlib.nullcontext).violation()) for seed in range(1, 1000, 2))


def test_the_checks_fail_without_scopes(monkeypatch):
    def next_name(scope, name, key):
        counts[scope.engine, name] += 1
        scope.engine.history.unreached.clear()
        return f"{name}#{counts[scope.engine, name]}"

    counts = collections.Counter()
    monkeypatch.setattr(Scope, "next_name", next_name)
    worlds = (World(seed) for seed in range(0, 1000, 2))
    assert any(world.violation() for world in worlds if "race" not in str(world.statements))

"""Runs one program alone, under Hypha, and under Hypha with a replay after every step, and notes all that others can see.

A program is an async function that receives a `World`. It may set `world.next_turn`, which then runs as a second execution.
"""

import asyncio
import inspect
import itertools
import time
from dataclasses import dataclass, field

import hypha_cluster as hypha
from hypha_cluster._durable.run import Run
from hypha_cluster._durable.scope import current_scope
from hypha_cluster.errors import Cancelled
from hypha_cluster.testing import _running

_numbers = itertools.count()


@dataclass
class Outcome:
    #: `completed`, `failed` or `cancelled`, with the value or the exception.
    ending: tuple = ()
    #: The calls of tools and steps, the requests to models, and the questions to people, in their order.
    effects: list = field(default_factory=list)
    #: The messages that the model receives in the next turn.
    history: object = None


def describe(error: BaseException) -> tuple:
    if isinstance(error, asyncio.CancelledError | Cancelled):
        return ("cancelled",)
    # The failure of a step is an instance of a subclass of the original class.
    kind = next(it for it in type(error).__mro__ if not it.__module__.startswith("hypha_cluster"))
    return "failed", kind.__name__, str(error)


def is_approved(question) -> bool:
    return "forbidden" not in str(question)


class World:
    """The program runs without Hypha."""

    is_durable = False
    next_turn = None

    def __init__(self):
        self.outcome, self.id = Outcome(), f"program-{next(_numbers)}"
        #: Outlasts the turn, like the database of an application.
        self.storage = {}

    def effect(self, *what):
        self.outcome.effects.append(repr(what))

    async def step(self, function, *args, **kwargs):
        return await value if inspect.isawaitable(value := function(*args, **kwargs)) else value

    async def gather(self, *branches, **options):
        return tuple(await asyncio.gather(*branches, **options))

    async def approve(self, question) -> bool:
        self.effect("asked", question)
        return is_approved(question)

    async def cancel(self):
        """Cancels the program. Call it last in a step, because Hypha lets a running step finish."""
        self._task.cancel()
        await asyncio.sleep(10)

    async def observe(self, program):
        try:
            self.outcome.ending = "completed", repr(await program(self))
        except BaseException as error:
            self.outcome.ending = describe(error)
            raise

    def run(self, program) -> Outcome:
        async def main():
            self._task = asyncio.ensure_future(self.observe(program))
            await asyncio.gather(self._task, return_exceptions=True)
            if self.next_turn is not None:
                await self.next_turn()

        asyncio.run(main())
        return self.outcome


class DurableWorld(World):
    is_durable = True
    worker_options = {}
    create_run = Run
    runs = 0

    def __init__(self, client):
        super().__init__()
        self._client = client

    def step(self, function, *args, **kwargs):
        return hypha.step(function, *args, **kwargs)

    def gather(self, *branches, **options):
        return hypha.gather(*branches, **options)

    async def approve(self, question) -> bool:
        return bool(await hypha.approve(question))

    async def cancel(self):
        await asyncio.to_thread(self._client.cancel, self.id)
        while current_scope.get().engine.cancellation is None:
            await asyncio.sleep(0.01)

    def run(self, program) -> Outcome:
        @hypha.agent(name=self.id, durable=True)
        async def function(is_first: bool) -> None:
            self.runs += is_first
            await (self.observe(program) if is_first else self.next_turn())

        worker = hypha.Worker(function, client=self._client, **self.worker_options)
        worker._create_run = self.create_run
        with _running(worker):
            execution = self._finish(self._client.start(function, True, id=self.id, conversation=self.id).id)
            assert execution.status == self.outcome.ending[0], (execution.failure, self.outcome)
            if self.next_turn is not None:
                second = self._finish(self._client.start(function, False, conversation=self.id).id)
                assert second.status == "completed", second.failure
        return self.outcome

    def _finish(self, id: str):
        """Answers its questions until it has ended or paused."""
        deadline = time.monotonic() + 60
        while (execution := self._client.execution(id)).status == "running":
            assert time.monotonic() < deadline, [(it.name, it.status) for it in self._client.steps(id)]
            for request in list(self._client.approvals(id))[:1]:
                question = request.question
                is_tool = isinstance(question, dict) and "tool" in question
                self.effect("asked", (question["tool"], question["arguments"]) if is_tool else question)
                if request.kind == "question":
                    self._client.answer(request, is_approved(question))
                else:
                    (self._client.approve if is_approved(question) else self._client.reject)(request)
            time.sleep(0.02)
        return execution


class ReplayedRun(Run):
    """Hands the function back after each step, as a worker that shuts down does. It is its own `Hooks`."""

    def __init__(self, *arguments):
        super().__init__(*arguments, self)

    def before_step(self, name):
        pass

    def before_record(self, name):
        pass

    def after_step(self, name):
        # In LangGraph, the error of a tool is no outcome until its middleware or its node has ended.
        if self._engine.history.records[name].status != "failed" or name.count("/") < 2:
            self.drain()


class ReplayedWorld(DurableWorld):
    worker_options = {"cache_size": 0}
    create_run = ReplayedRun


def compare(program, client, *, differs=None):
    """`differs` receives the outcome without Hypha, and changes it in the way that the guide states."""
    expected = World().run(program)
    assert expected.effects, "a program without effects shows nothing"
    if differs is not None:
        before = repr(expected)
        differs(expected)
        assert repr(expected) != before, "the named difference no longer exists"
    assert DurableWorld(client).run(program) == expected
    replayed = ReplayedWorld(client)
    assert replayed.run(program) == expected
    assert replayed.runs > 1

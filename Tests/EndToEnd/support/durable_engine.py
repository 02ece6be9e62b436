"""Runs functions on the durable engine of the Python SDK, with a journal in memory instead of a node."""

import asyncio
import inspect
import json

from hypha_cluster import step
from hypha_cluster._durable.interface import Bug, Completed, Evicted, Settings
from hypha_cluster._durable.memory import MemoryJournal
from hypha_cluster._durable.run import Run
from hypha_cluster._loop import in_thread

CANCELLATION = {"code": "cancelled", "message": "an operator has cancelled it"}


class Execution(MemoryJournal):
    """One task. A call returns its input, a sleep of less than a minute ends at once, and `receive` takes from `messages`."""

    def __init__(self, **messages: list):
        super().__init__(resolve=self.outcome_of)
        self.messages = messages
        #: The steps whose functions have begun, and the entries of each commit.
        self.begun, self.commits = [], []
        self.crash_after = self.crash_before = None
        self.check = lambda entry: None

    def outcome_of(self, wait):
        if wait["kind"] == "sleep":
            return {} if wait["timeout_ms"] < 60_000 else None
        if wait["kind"] == "call":
            return {"value": wait.get("input")}
        topic, consumed = wait.get("topic", ""), self.consumed()
        for index, data in enumerate(self.messages.get(topic, ())):
            if f"{topic}{index}" not in consumed:
                return {"value": data, "consumed": [f"{topic}{index}"]}
        return {"status": "failed", "error": {"code": "timeout", "message": "nothing came"}} if "timeout_ms" in wait else None

    def latest(self) -> dict:
        return {entry["name"]: entry for entry in self.entries if entry["kind"] not in ("attempt", "accept")}

    def statuses(self) -> dict:
        return {name: entry["status"] for name, entry in self.latest().items()}

    def consumed(self) -> list:
        return [id for entry in self.latest().values() for id in entry.get("consumed", ())]

    async def commit(self, entries, collect):
        for entry in entries:
            assert len(json.dumps(entry.get("metadata"), separators=(",", ":"))) <= 4096 and len(entry["name"].encode()) <= 1024
            self.check(entry)
        self.commits.append(entries)
        return await super().commit(entries, collect)

    def before_step(self, name):
        if name == self.crash_before:
            self.current.evict()
        else:
            self.begun.append(name)

    def before_record(self, name):
        pass

    def after_step(self, name):
        if name == self.crash_after:
            self.current.evict()

    def cancel(self):
        self.cancellation = CANCELLATION
        self.current.cancel(CANCELLATION)

    def accept(self):
        self.append({"name": "accept", "kind": "accept", "status": "completed"})

    def retry(self, failed):
        assert not failed.cleaned_up
        for name in failed.operations:
            self.append({"name": name, "kind": "step", "status": "reset"})

    async def attempt(self, function, version="1", when_waiting=None, **settings):
        def on_waiting(is_waiting):
            if is_waiting and when_waiting and run.is_waiting:
                when_waiting(run)

        entries = MemoryJournal(self.entries).entries
        settings["code"] = getattr(function, "__code__", None)
        run = self.current = Run(self, entries, Settings("task", version, 1000, **settings), self.cancellation, on_waiting, self)
        task = asyncio.ensure_future(run.execute(function) if inspect.iscoroutinefunction(function) else in_thread(run.execute_plain, function))
        if not (await asyncio.wait([task], timeout=30))[0]:
            run.evict()
            raise AssertionError(f"the function hangs: {self.statuses()}")
        return task.result()

    def run(self, function, **options):
        return asyncio.run(self.attempt(function, **options))

    def value(self, function, **options):
        ending = self.run(function, **options)
        assert isinstance(ending, Completed), ending
        return ending.value

    def replayed(self, function, **options):
        """The function's result, which a replay must repeat without running a step or writing an entry."""
        value = self.value(function, **options)
        before = len(self.begun), len(self.entries)
        assert self.value(function, **options) == value and (len(self.begun), len(self.entries)) == before
        return value

    def bug(self, function, **options) -> str:
        ending = self.run(function, **options)
        assert isinstance(ending, Bug), ending
        return ending.error["message"]

    def crash(self, function, after=None, before=None, **options):
        """Evicts the function at a step, or else when it waits."""
        self.crash_after, self.crash_before = after, before
        assert self.run(function, **options, when_waiting=None if after or before else Run.evict) == Evicted()
        self.crash_after = self.crash_before = None
        return self


def echo(value=None):
    return value


def do(name: str, value=None, **options):
    """A step with this name that returns `value`."""
    return step(echo, value, name=name, **options)


def fail(text="it is down"):
    raise ConnectionError(text)


async def forever():
    await asyncio.Event().wait()

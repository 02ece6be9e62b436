"""Starts and observes processes that use the unmodified Soorma SDK. Each SDK version has its own virtual environment.
"""

import collections
import json
import subprocess
import time
import uuid
from dataclasses import asdict
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from programs.soorma_agents import GOAL_DONE, TASK_DONE, Part
from support import environments
from support.cluster import PROGRAMS, clean_environment, poll

VERSIONS = ["0.7.7", "0.9.1"]
# One node type per SDK version. Testing all four combinations would take twice as long.
NODES = [("0.7.7", False), ("0.9.1", True)]
NODE_NAMES = ["0.7.7-memory", "0.9.1-durable"]
PROGRAM = PROGRAMS / "soorma_agents.py"


class Program:
    """A process of soorma_agents.py. The test sends commands to its standard input and reads its log."""

    def __init__(self, python: str, part: Part, errors: Path):
        self.part, self.errors = part, errors
        self.lines: list[dict] = []
        self.place = 0
        with open(errors, "ab") as output:
            # -P keeps the folder of programs off sys.path, so that it cannot shadow the SDK's packages.
            self.child = subprocess.Popen([python, "-P", str(PROGRAM)], stdin=subprocess.PIPE, stdout=output,
                                          stderr=output, text=True,
                                          env=clean_environment(NO_PROXY="*", PYTHONDONTWRITEBYTECODE="1"))
        self.send(asdict(part))

    def send(self, what: dict):
        self.child.stdin.write(json.dumps(what) + "\n")
        self.child.stdin.flush()

    def read(self) -> list[dict]:
        """All lines of its log so far."""
        path = Path(self.part.log)
        if path.exists():
            with open(path, "rb") as log:
                log.seek(self.place)
                text = log.read()
            whole = text[: text.rfind(b"\n") + 1]
            self.place += len(whole)
            self.lines += [json.loads(line) for line in whole.splitlines()]
        return self.lines

    def ids(self, did: str, **wanted) -> collections.Counter:
        """Counts the log lines of the action `did` by id."""
        return collections.Counter(
            line["id"] for line in self.read()
            if line["did"] == did and all(line[key] == value for key, value in wanted.items()))

    def http_requests(self, path: str) -> list[str]:
        """The HTTP requests that the SDK logged for a path prefix, in the form `POST 200`."""
        found = []
        for line in self.read():
            # The log of httpx: HTTP Request: POST http://127.0.0.1:5000/v1/agents "HTTP/1.1 200 OK"
            if line["did"] == "log" and line["logger"] == "httpx":
                _, _, method, url, _, status, *_ = line["text"].split(" ")
                if urlsplit(url).path.startswith(path):
                    found.append(f"{method} {status}")
        return found

    def groups(self) -> set[str]:
        """The queue groups that its agents take part in: one for each of its topics."""
        return {f"soorma/{name}/{topic}" for text in self.output("Connecting to SSE stream")
                for query in [parse_qs(urlsplit(text.split(": ", 1)[1]).query)]
                for name in query["agent_name"] for topic in query["topics"][0].split(",")}

    def output(self, text: str, level: str | None = None) -> list[str]:
        """The SDK's log messages that contain a text."""
        return [line["text"] for line in self.read()
                if line["did"] == "log" and text in line["text"] and level in (None, line["level"])]

    def wait_started(self, seconds: float = 90):
        def started():
            assert self.child.poll() is None, f"{self.part.name} ended with {self.child.returncode}: {self.tail()}"
            # An agent of the SDK starts whether it is connected or not.
            return (any(line["did"] == "started" for line in self.read())
                    and len(self.output("Connected to Event Service")) >= self.part.agents)
        poll(started, seconds, f"{self.part.name} runs", every=0.05)

    def tail(self) -> str:
        text = self.errors.read_text(errors="replace") if self.errors.exists() else ""
        lines = [json.dumps(line) for line in self.read() if line.get("level") in ("WARNING", "ERROR")]
        return "\n".join([*lines[-20:], text[-2_000:]])

    def kill(self):
        self.child.kill()
        self.child.wait(10)

    def stop(self, seconds: float = 20):
        """Stops the process gracefully, so that its agents deregister."""
        if self.child.poll() is not None:
            return
        self.child.stdin.close()
        try:
            self.child.wait(seconds)
        except subprocess.TimeoutExpired:
            self.kill()


class Stage:
    """The SDK processes of one test. Each agent uses one node's URL for all Soorma services."""

    def __init__(self, version: str, directory: Path):
        self.python, self.version, self.directory = environments.require(f"soorma-{version}"), version, directory
        self.programs: list[Program] = []

    def __enter__(self):
        return self

    def __exit__(self, *failure):
        for program in self.programs:
            if program.child.poll() is None and not program.child.stdin.closed:
                program.child.stdin.close()
        for program in self.programs:
            program.stop()
        if failure[0]:
            for program in self.programs:
                print(f"--- {program.part.name} ({program.part.role})\n{program.tail()}")

    def add(self, role: str, *urls: str, name: str | None = None, **more) -> Program:
        base = self.directory / f"{len(self.programs)}-{role}"
        part = Part(role, name or role, f"{base}.jsonl", list(urls), **more)
        self.programs.append(Program(self.python, part, Path(f"{base}.txt")))
        return self.programs[-1]

    def wait_started(self, cluster=()):
        """Waits until all agents are connected and every node knows their queue groups."""
        for program in self.programs:
            program.wait_started()
        for node in cluster:
            poll(lambda: not self.unknown(node), 20, f"{node.name} knows all groups")

    def unknown(self, node) -> set[str]:
        """The agents' queue groups that a node does not know yet."""
        known = {group["group"] for group in node.get("/api/groups").json()}
        return {group for program in self.programs for group in program.groups()} - known


def work(tasks: int, goals: int = 0) -> list[tuple[str, str]]:
    """New tasks and goals as (kind, id), with the goals spread evenly among the tasks."""
    items = [("task", str(uuid.uuid4())) for _ in range(tasks)]
    for n in range(goals):
        items.insert((n + 1) * len(items) // (goals + 1), ("goal", str(uuid.uuid4())))
    return items


def names_of(items: list[tuple[str, str]], *kinds: str) -> collections.Counter:
    return collections.Counter(id for kind, id in items if kind in kinds)


def parts_of(listener: Program) -> dict[str, str]:
    """Maps the id of each subtask to the id of its task."""
    return {line["id"]: line["of"] for line in listener.read() if line["did"] == "heard" and line["of"]}


def wait_all(client: Program, items: list, seconds: float, without=lambda: set()):
    """Waits until the client has a result for every item, except for the ids that `without` returns.

    Fails after `seconds` without progress. The total time depends on the load of the machine.
    """
    missing = set(names_of(items, "task", "goal"))

    def newly_done() -> set[str]:
        tasks, goals = client.ids("answered", type=TASK_DONE), client.ids("answered", type=GOAL_DONE)
        return missing & {*(names_of(items, "task") & tasks), *(names_of(items, "goal") & goals), *without()}

    while missing:
        missing -= poll(newly_done, seconds, f"one of the last {len(missing)} items is done, e.g. {sorted(missing)[:3]}", every=0.1)


def settled(stage: Stage, quiet_s: float = 1):
    """Waits until no process has logged anything for `quiet_s`, so that late duplicates have arrived.

    Fails after 30 seconds without a first result for any item, because agents may still work on redelivered events.
    """
    last = [-1, time.monotonic()]

    def quiet():
        lines = sum(len(program.read()) for program in stage.programs)
        if lines != last[0]:
            last[:] = lines, time.monotonic()
        return time.monotonic() - last[1] > quiet_s

    def answered() -> int:
        return sum(len(program.ids("answered")) for program in stage.programs)

    while not quiet():
        before = answered()
        poll(lambda: quiet() or answered() > before, 30, "all are quiet", every=0.1)

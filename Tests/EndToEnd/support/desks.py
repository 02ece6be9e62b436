"""Runs the support desk of `programs/desks` on three nodes with disks, and observes it from outside the cluster."""

import contextlib
import itertools
import json
import os
import re
import signal
import uuid
from pathlib import Path

from hypha_cluster import Client, remote

from support import environments
from support.cluster import PROGRAMS, ROOT, Node, poll
from support.folders import Folder
from support.gateways import Gateway
from support.provider import Provider, Reply, Request, chat, text_of
from support.world import World

FRAMEWORKS = ["langgraph", "pydantic_ai", "openai_agents"]
TOOLS = ["lookup", "refund", "notify"]
WAIT_S = 180


def texts(request: Request, role: str) -> list[str]:
    return [text_of(message["content"] or "") for message in request.body["messages"] if message["role"] == role]


def scripted_model(request: Request):
    """Calls each tool in turn, for the order that the prompt names."""
    order, turn = texts(request, "user")[0], len(texts(request, "tool"))
    if turn == len(TOOLS):
        return chat(request.body, Reply("big", f"{order} is done"))
    return chat(request.body, Reply("big", json.dumps({"order": order}), TOOLS[turn], f"call_{uuid.uuid4().hex}"))


class Desk:
    """A cluster, a provider and `hypha run`. The `route` to the provider is `gateway` or `direct`."""

    def __init__(self, directory: Path, framework: str, route: str, model=scripted_model, profile: str = "fast"):
        self.directory, self.framework, self.route, self.numbers = directory, framework, route, itertools.count(1)
        self.python = environments.require("frameworks")
        self.runners: list[Folder] = []
        with contextlib.ExitStack() as stack:
            self.provider = Provider(default=model)
            stack.callback(self.provider.stop)
            self.world = World(directory, profile)
            stack.callback(self.world.stop)
            self.nodes = self.world.launch("n1 n2 n3", "--cluster-size", "3")
            if route == "gateway":
                stack.callback(Gateway(directory, self.nodes, {"providers": {"p": {"url": self.provider.url}}, "models": {"m": "p/big"}}).stop)
            self.client = stack.enter_context(Client([node.url for node in reversed(self.nodes)], agent="ann"))
            stack.callback(self.stop_runners)
            self.stack = stack.pop_all()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stack.close()

    def start_runner(self, nodes: list[Node], more_files: dict[str, str] | None = None) -> Folder:
        variables = {"DESK_FOLDER": str(self.directory), "PYTHONPATH": str(ROOT / "Clients/python/src")}
        if self.route == "direct":
            variables |= {"OPENAI_BASE_URL": self.provider.url, "OPENAI_API_KEY": "sk-direct"}
        files = {name: (PROGRAMS / "desks" / name).read_text() for name in ("desk_tools.py", f"{self.framework}_desk.py")}
        home = self.directory / f"runner{next(self.numbers)}"
        home.mkdir()
        runner = Folder(home / "agents", nodes, "--python", self.python, "--env", ",".join(variables), "--drain", "1s",
                        files=files | (more_files or {}), **variables)
        self.runners.append(runner)
        poll(lambda: self.connections(runner), WAIT_S, f"the worker has connected; see {runner.log}")
        return runner

    def stop_runners(self):
        while self.runners:
            self.runners.pop().stop()

    def connections(self, runner: Folder, agent: str = "desk") -> list[Node]:
        """The node of each connection that an agent has made."""
        urls = re.findall(rf"\b{agent} takes tasks at (\S+)", runner.log.read_text())
        return [node for url in urls for node in self.nodes if node.url == url]

    def start(self, order: str, agent: str = "desk"):
        self.client.start(remote(agent=agent), order, id=order)

    def inject(self, order: str, fault: str) -> Path:
        """Creates the file of a fault, which lasts until the file is deleted."""
        file = self.directory / f"{order}.{fault}"
        file.touch()
        return file

    def effects(self, order: str, effect: str) -> list[int]:
        """The id of the process, for each occurrence of an effect in the ledger."""
        lines = (self.directory / f"{order}.ledger").read_text().splitlines()
        return [int(line.split()[1]) for line in lines if line.startswith(effect)]

    def requests(self, order: str) -> list[Request]:
        return [request for request in self.provider.seen if texts(request, "user")[0] == order]

    def wait(self, order: str, condition, what: str):
        """Polls for a condition, and fails at once if the order's execution ends first."""
        def check():
            if (execution := self.client.execution(order)).has_ended:
                raise RuntimeError(f"the execution has ended before {what}: {execution.error or execution.output}")
            return condition()
        return poll(check, WAIT_S, what, every=0.25)

    @contextlib.contextmanager
    def during_notify(self, order: str, start=None):
        """Starts an order, and holds it in `notify`, after the refund."""
        blocked = self.inject(order, "blocked")
        try:
            (start or self.start)(order)
            self.wait(order, lambda: self.effects(order, "connect"), "notify has begun")
            yield
        finally:
            blocked.unlink()

    def kill_worker(self, order: str):
        os.kill(self.effects(order, "connect")[-1], signal.SIGKILL)

    def result(self, order: str):
        return self.client.result(order, timeout=WAIT_S)

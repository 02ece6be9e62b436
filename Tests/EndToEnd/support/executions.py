"""Starts an execution of a workflow, and acts as its agents."""

import uuid

from support.cluster import poll
from support.world import call

ONCE = {"retry": {"attempts": 1}}


class Run:
    """An execution at one node. `@` in its steps becomes a prefix that makes agents and topics unique."""

    def __init__(self, node, steps=None, input=None, **fields):
        self.node, self.id = node, f"x{uuid.uuid4().hex}"
        call(node, "POST", "/api/executions?wait_ms=0",
             {"id": self.id, "input": input, **self.named({"steps": steps} if steps else {}), **self.named(fields)})

    def named(self, value):
        if isinstance(value, dict):
            return {key: self.named(inner) for key, inner in value.items()}
        if isinstance(value, list):
            return [self.named(inner) for inner in value]
        return value.replace("@", self.id) if isinstance(value, str) else value

    def read(self) -> dict:
        return call(self.node, "GET", f"/api/executions/{self.id}")

    def step(self, name: str) -> dict:
        return next(step for step in self.read()["steps"] if step["id"] == name)

    def ended(self) -> dict:
        return poll(lambda: (found := self.read())["completed_at"] and found, 30, "the execution has ended")

    def claim(self, agent: str, wait_ms: int = 20_000, most: int = 1) -> list[dict]:
        return call(self.node, "POST", "/api/tasks/claim", {"agent_id": self.id + agent, "wait_ms": wait_ms, "max": most})

    def report(self, agent: str, task: dict, verb: str = "complete", **fields):
        call(self.node, "POST", f"/api/tasks/{task['id']}/{verb}", {"agent_id": self.id + agent, "token": task["token"], **fields})

    def do(self, agent: str, verb: str = "complete", **fields):
        """Takes one task and reports on it. Returns the task's input."""
        [task] = self.claim(agent)
        self.report(agent, task, verb, **fields)
        return task["input"]

    def post(self, path: str, body=None):
        return call(self.node, "POST", f"/api/executions/{self.id}/{path}", body)

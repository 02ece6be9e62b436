"""Holds a task and uses its journal over HTTP, as a worker in any language would."""

import time
import uuid

from support.world import call


def step(name: str, value=None, **fields) -> dict:
    """The entry of a completed step."""
    return {"name": name, "kind": "step", "status": "completed", **({} if value is None else {"value": value}), **fields}


def begin(kind: str, name: str, **fields) -> dict:
    """The entry that begins a call, a sleep, a receive or a question."""
    return {"name": name, "kind": kind, "status": "open", **fields}


def attempt(**fields) -> dict:
    return {"name": "attempt", "kind": "attempt", "status": "completed", **fields}


class Holder:
    """An agent with one task. It keeps the token of its claim and the head of the journal. Set `node` to use another node."""

    def __init__(self, node, agent: str):
        self.node, self.agent = node, agent
        self.id = self.token = self.head = self.task = None

    @classmethod
    def of_task(cls, node, **terms) -> "Holder":
        """Posts a task for a new agent, and claims it."""
        agent = f"a{uuid.uuid4().hex}"
        call(node, "PUT", f"/api/agents/{agent}", {})
        call(node, "POST", "/api/tasks", {"description": "work", "created_by": agent, "assigned_to": [agent], **terms})
        return cls(node, agent).take()

    @classmethod
    def of_step(cls, node, execution: dict | None = None, **terms) -> "Holder":
        """Starts an execution with the one step `run` for a new agent, and claims that step."""
        agent = f"a{uuid.uuid4().hex}"
        call(node, "POST", "/api/executions?wait_ms=0", {"steps": [{"id": "run", "agent_id": agent, **terms}], **(execution or {})})
        return cls(node, agent).take()

    @property
    def execution(self) -> str:
        return self.task["execution_id"]

    def claim(self, wait_ms: int = 20_000, **fields) -> dict | None:
        """Waits for work. Returns the assignment, or None if there is none."""
        found = call(self.node, "POST", "/api/tasks/claim", {"agent_id": self.agent, "wait_ms": wait_ms, **fields})
        if not found:
            return None
        [self.task] = found
        self.id, self.token, self.head = self.task["id"], self.task["token"], self.task.get("journal")
        return self.task

    def take(self, **fields) -> "Holder":
        assert self.claim(**fields), f"{self.agent} was given no task"
        return self

    def send(self, verb: str, **fields):
        """Sends a request under the claim, and returns the HTTP response whatever its status."""
        return self.node.post(f"/api/tasks/{self.id}/{verb}", {"agent_id": self.agent, "token": self.token, **fields}, timeout=40)

    def report(self, verb: str, **fields) -> dict:
        response = self.send(verb, **fields)
        assert response.status_code == 200, response.text
        return response.json()

    def try_append(self, *entries: dict, **fields):
        """Returns the HTTP response, and leaves `head` unchanged."""
        return self.send("journal", **{"after": self.head, "entries": entries, **fields})

    def append(self, *entries: dict, **fields) -> dict:
        recorded = self.report("journal", **{"after": self.head, "entries": entries, **fields})
        self.head = recorded["head"]
        return recorded

    def collect(self, wait_ms: int = 20_000) -> list[dict]:
        """Waits for outcomes, and records them. A response may come early and be empty, if its node sees an outcome before the coordinator."""
        deadline = time.monotonic() + wait_ms / 1000
        while not (entries := self.append(collect=True, wait_ms=wait_ms)["entries"]):
            if (wait_ms := int((deadline - time.monotonic()) * 1000)) <= 0:
                break
        return entries

    def suspend(self) -> dict:
        return self.report("suspend", journal=self.head)

    def complete(self, result=None) -> dict:
        return self.report("complete", journal=self.head, result=result)

    def fail(self, **fields) -> dict:
        return self.report("fail", journal=self.head, **fields)

    def view(self) -> dict:
        return call(self.node, "GET", f"/api/tasks/{self.id}")

    def read(self) -> list[dict]:
        """All entries of the line that counts. Sets `head`."""
        entries, query = [], ""
        while True:
            page = call(self.node, "GET", f"/api/tasks/{self.id}/journal{query}")
            entries += page["entries"]
            self.head, query = page["head"], f"?after={page['head']}"
            if not page["has_more"]:
                return entries

    def steps(self) -> list[dict]:
        return [found for page in self.node.pages(f"/api/tasks/{self.id}/steps") for found in page]

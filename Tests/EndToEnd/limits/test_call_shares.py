"""A call counts for its worker, with a separate share for each starter (docs/reference/usage.md, "Calls")."""

import pytest

from support.callers import Client
from support.cluster import poll
from support.journal import begin

# The memory for running executions is 8 MiB.
MEMORY = ("--documents-bytes", "32MiB")
INPUT = "x" * 400_000
WAIT = [{"id": "w", "wait": {"for_ms": 86_400_000}}]
TRIVIAL = {"steps": [{"id": "a", "wait": {"for_ms": 1}}]}


class Job:
    """A task that `worker` holds for `starter`."""

    def __init__(self, starter: Client, worker: Client, kind: str = "step"):
        if kind == "step":
            step = {"id": "a", "agent_id": worker.name, "timeout_ms": 3_600_000, "lease_ms": 600_000}
            starter.ok("POST", "/api/executions?wait_ms=0", {"steps": [step]})
        else:
            starter.ok("POST", "/api/tasks", {"description": "d", "assigned_to": [worker.name], "lease_ms": 600_000})
        [self.task] = worker.ok("POST", "/api/tasks/claim", {"wait_ms": 10_000})
        self.worker, self.head, self.calls = worker, None, []

    def append(self, *entries: dict):
        body = {"token": self.task["token"], "after": self.head, "entries": list(entries)}
        reply = poll(lambda: [r for r in [self.worker.request("POST", f"/api/tasks/{self.task['id']}/journal", body)] if r.status_code != 429],
                     60, "the worker has processor time", every=0.3)[0]
        if reply.ok:
            self.head = reply.json()["head"]
        return reply

    def call(self, steps=WAIT, input=INPUT):
        name = f"c{len(self.calls)}"
        reply = self.append(begin("call", name, input=input, steps=steps))
        if reply.ok:
            self.calls.append(name)
        return reply

    def fill(self, **call) -> str:
        """Makes calls until one is refused, and returns the error."""
        while (reply := self.call(**call)).ok:
            assert len(self.calls) < 100, "no call is refused"
        assert reply.status_code == 507, reply.text
        return reply.text


@pytest.mark.parametrize("who", ["operator", "shop"])
def test_a_worker_that_fills_its_share_with_calls_stops_nobody_and_frees_it(secured, who):
    cluster = secured(flags=MEMORY)
    starter = cluster.operator if who == "operator" else cluster.client(who)
    job = Job(starter, cluster.agent("worker"))
    error = job.fill()
    for caller in (starter, cluster.client("ada"), cluster.operator):
        caller.ok("POST", "/api/executions", TRIVIAL)
    assert "worker has filled its share" in error and f"calls for {who}" in error
    assert Job(starter, cluster.agent("other")).call().ok
    assert job.append(*[{"name": name, "kind": "call", "status": "abandoned"} for name in job.calls]).ok
    poll(lambda: job.call(input=1).ok, 30, "the worker makes calls again", every=0.3)


def test_the_children_of_a_call_count_for_its_worker(secured):
    cluster = secured(flags=MEMORY)
    shop, worker = cluster.client("shop"), cluster.agent("worker")
    cluster.operator.ok("PUT", "/api/workflows/idle", {"steps": WAIT})
    job = Job(shop, worker)
    children = [{"id": f"s{number}", "workflow": "idle", "input": "{{input}}"} for number in range(20)]
    assert job.call(steps=children).ok
    poll(lambda: len(shop.ok("GET", "/api/executions?workflow=idle")) >= 4, 30, "children have started")
    assert "worker has filled its share" in job.fill()
    shop.ok("POST", "/api/executions", TRIVIAL)


@pytest.mark.parametrize("kind", ["step", "task"])
def test_one_customer_does_not_starve_a_worker(secured, kind):
    cluster = secured(flags=MEMORY)
    worker = cluster.agent("worker")
    Job(cluster.client("greedy"), worker, kind).fill()
    job = Job(cluster.client("modest"), worker, kind)
    assert [job.call().status_code for _ in range(4)] == [200] * 4


@pytest.mark.parametrize("side", ["worker", "starter"])
def test_more_partners_do_not_give_one_caller_all_the_memory(secured, side):
    cluster = secured(flags=("--documents-bytes", "16MiB"))
    cluster.role("large", "act agent {me}", "read task >", "write task >", "write agent >", documents_bytes=1 << 30)
    mallory = cluster.agent("mallory", role="large")
    for number in range(30):
        partner = cluster.agent(f"partner{number}")
        job = Job(partner, mallory) if side == "worker" else Job(mallory, partner)
        error = job.fill(input="x" * 200_000)
        if not job.calls:
            break
    assert "mallory" in error and not job.calls
    assert Job(cluster.client("ada"), cluster.agent("bob")).call(input=1).ok


def test_a_worker_need_not_wait_for_a_poster_without_memory_for_journals(secured):
    cluster = secured(flags=("--documents-bytes", "16MiB"))
    worker, greedy = cluster.agent("worker"), cluster.agent("greedy")
    claims = {}
    for task in "abcdefgh":
        greedy.ok("POST", "/api/tasks", {"id": task, "description": "write", "assigned_to": "worker"})
        claims[task] = {"token": worker.ok("POST", f"/api/tasks/{task}/claim", {})["token"], "after": None}
    for number, task in enumerate("abcdefgh" * 40):
        entry = {"name": f"step{number}", "value": "x" * 50_000}
        if not (reply := worker.request("POST", f"/api/tasks/{task}/journal", claims[task] | {"entries": [entry]})).ok:
            break
        claims[task]["after"] = reply.json()["head"]
    assert (reply.status_code, reply.json().get("reason")) == (507, "owner_share_exceeded")

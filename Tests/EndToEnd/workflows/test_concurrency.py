"""Concurrency keys, the limits of agents, and one id at several nodes (docs/reference/tasks.md)."""

import contextlib
import itertools
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from support.cluster import poll
from support.executions import Run
from support.workers import Agent
from support.world import call, settle


class Ledger:
    """The work of an agent. It records the inputs, and the most tasks that have run at once."""

    def __init__(self):
        self.inputs, self.running, self.peak, self.lock = [], 0, 0, threading.Lock()
        self.gate, self.seconds = threading.Event(), 0.02
        self.gate.set()

    def __call__(self, task):
        with self.lock:
            self.inputs.append(task["input"])
            self.running += 1
            self.peak = max(self.peak, self.running)
        self.gate.wait(30)
        time.sleep(self.seconds)
        with self.lock:
            self.running -= 1
        return "done"


def register(nodes, **manifest) -> str:
    name = f"a{uuid.uuid4().hex}"
    call(nodes[0], "PUT", f"/api/agents/{name}", {"capabilities": [name], **manifest})
    poll(lambda: all(node.get(f"/api/agents/{name}").ok for node in nodes), 10, "each node has the agent")
    return name


@contextlib.contextmanager
def workers(nodes, agent: str):
    """Two workers at each node."""
    ledger = Ledger()
    with contextlib.ExitStack() as stack:
        for node in [*nodes, *nodes]:
            stack.callback(Agent(node, agent, ledger).close)
        yield ledger


def terms(agent: str, input, **fields) -> dict:
    return {"created_by": "boss", "description": "d", "skills_required": [agent], "input": input, **fields}


def await_no_permits(nodes):
    poll(lambda: not any(node.metric(f"hypha_permits_{state}") for node in nodes for state in ("held", "waiting")), 20,
         "no permit is left")


def test_tasks_with_one_key_run_in_order_during_a_rolling_restart(make_cluster):
    cluster = make_cluster(3, durable=True).start()
    agent, ledger, stop = register(cluster), Ledger(), threading.Event()
    for number in range(100):
        body = terms(agent, number, concurrency_key="k", lease_ms=5_000, max_attempts=10, priority=number)
        assert cluster[number % 3].post("/api/tasks", body).status_code == 201
    # Tasks take longer until the last restart, so that each restart meets a queue.
    ledger.seconds = 0.25

    def work(first: int):
        nodes = itertools.islice(itertools.cycle(cluster), first, None)

        def send(path: str, **body):
            while not stop.wait(0.01):
                with contextlib.suppress(requests.RequestException), requests.Session() as session:
                    session.trust_env = False
                    response = session.post(next(nodes).url + path, json={"agent_id": agent, **body}, timeout=20)
                    if response.ok:
                        return response.json()
            return []

        while not stop.is_set():
            for task in send("/api/tasks/claim", wait_ms=500):
                send(f"/api/tasks/{task['id']}/complete", token=task["token"], result=ledger(task))

    with ThreadPoolExecutor(6) as pool:
        try:
            threads = [pool.submit(work, number) for number in range(6)]
            for node in cluster:
                goal = len(ledger.inputs) + 2
                poll(lambda goal=goal: len(ledger.inputs) >= goal, 30, "the queue moves")
                node.end()
                node.start()
                cluster.wait_ready()
            ledger.seconds = 0.01
            poll(lambda: len(set(ledger.inputs)) == 100, 90, "all tasks have run")
            await_no_permits(cluster)
        finally:
            stop.set()
    for thread in threads:
        thread.result()
    assert ledger.peak == 1 and ledger.inputs == sorted(ledger.inputs)


def test_the_limit_of_an_agent_covers_tasks_and_runs_at_all_nodes(three):
    agent = register(three, cluster_concurrency=2)
    with workers(three, agent) as ledger:
        ledger.gate.clear()
        for number in range(12):
            call(three[number % 3], "POST", "/api/tasks", terms(agent, number))
            call(three[number % 3], "POST", f"/api/agents/{agent}/execute?wait_ms=0",
                 {"input": 12 + number, "concurrency_key": f"{agent}{number % 2}"})
        poll(lambda: ledger.running >= 2, 10, "both slots are used")
        ledger.gate.set()
        poll(lambda: len(ledger.inputs) >= 24, 30, "all have run")
        await_no_permits(three)
    assert ledger.peak == 2 and sorted(ledger.inputs) == list(range(24))


def test_an_execution_keeps_its_key_while_it_waits_and_its_child_runs_under_it(three):
    node, key = three[0], uuid.uuid4().hex
    call(node, "PUT", "/api/workflows/child", {"steps": [{"id": "s", "wait": {"for_ms": 1}}]})
    steps = [{"id": "ask", "approve": {}}, {"id": "child", "workflow": "child", "depends_on": ["ask"]}]
    first = Run(node, steps, concurrency_key=key)
    cancelled, last = (Run(node, [{"id": "s", "wait": {"for_ms": 1}}], concurrency_key=key) for _ in range(2))
    assert Run(node, [{"id": "s", "wait": {"for_ms": 200}}], concurrency_key=key + "2").ended()["status"] == "completed"
    poll(lambda: first.id in last.read()["waiting"][0]["why"], 10, "the reason names the holder")
    assert last.read()["key_holder_id"] == first.id
    assert [run["id"] for run in call(node, "GET", f"/api/executions?concurrency_key={key}")] == [last.id, cancelled.id, first.id]
    cancelled.post("cancel")
    assert cancelled.ended()["status"] == "cancelled" and last.read()["status"] == "running"
    first.post("steps/ask/answer", {"approved": True})
    assert first.ended()["status"] == last.ended()["status"] == "completed"


def test_a_cancelled_run_keeps_its_key_until_its_agent_has_stopped(one):
    node, key = one, uuid.uuid4().hex
    first, second = (Run(node, [{"id": "s", "agent_id": "@a", "strict": True}], concurrency_key=key) for _ in range(2))
    [task] = first.claim("a")
    assert task["concurrency_key"] == key and task["confirms_stop"]
    first.post("cancel")
    first.ended()
    assert second.claim("a", wait_ms=1_000) == []
    node.post(f"/api/tasks/{task['id']}/fail", {"agent_id": first.id + "a", "token": task["token"], "lost": True})
    assert len(second.claim("a", wait_ms=10_000)) == 1


@pytest.mark.parametrize("kind, attempts", [("key", 1), ("key", 2), ("slot", 1), ("step", 1), ("step", 2)])
def test_nothing_starts_until_an_attempt_that_timed_out_has_stopped(one, kind, attempts):
    agent = register([one], **({"cluster_concurrency": 1} if kind == "slot" else {}))
    key = {} if kind == "slot" else {"concurrency_key": agent}
    for number in range(2):
        if kind == "step":
            Run(one, [{"id": "s", "agent_id": agent, "timeout_ms": 200, "retry": {"attempts": attempts}}], **key)
        else:
            call(one, "POST", "/api/tasks", terms(agent, number, timeout_ms=200, max_attempts=attempts, retry_ms=0, **key))

    def claim(wait_ms: int) -> list:
        return call(one, "POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": wait_ms})

    [task] = claim(5_000)
    poll(lambda: call(one, "GET", f"/api/tasks/{task['id']}")["status"] in ("open", "failed"), 10, "the attempt times out")
    assert claim(500) == []
    one.post(f"/api/tasks/{task['id']}/fail", {"agent_id": agent, "token": task["token"], "lost": True})
    assert [following["attempt"] for following in claim(5_000)] == [attempts]


@pytest.mark.soak
def test_heartbeats_keep_the_key_of_a_cancelled_run(one):
    key = uuid.uuid4().hex
    first, second = (Run(one, [{"id": "s", "agent_id": "@a"}], concurrency_key=key) for _ in range(2))
    [task] = first.claim("a")
    first.post("cancel")
    for _ in range(13):
        one.post(f"/api/tasks/{task['id']}/heartbeat", {"agent_id": first.id + "a", "token": task["token"]})
        assert second.claim("a", wait_ms=1_000) == []
    poll(lambda: second.claim("a", wait_ms=1_000), 30, "the key is freed without heartbeats")


def test_a_caller_cannot_block_the_key_of_another(one):
    node, agent = one, register([one])
    for name in "ann", "bob":
        token = call(node, "POST", "/api/access/tokens", {"subject": name, "grants": ["write task >", "read task >", f"act agent {name}"]})
        for _ in range(2):
            response = node.post("/api/tasks", terms(agent, name, concurrency_key="k", created_by=name),
                                 headers={"Authorization": f"Bearer {token['token']}"})
            assert response.status_code == 201, response.text
    tasks = call(node, "POST", "/api/tasks/claim", {"agent_id": agent, "max": 4, "wait_ms": 5_000})
    assert sorted(task["input"] for task in tasks) == ["ann", "bob"]


def test_both_sides_of_a_partition_continue_unless_the_work_is_strict(world):
    a, b, c = nodes = world.launch("a b c")
    agent = register(nodes)
    world.cut([a], [b, c])
    with workers([a], agent) as minority, workers([b], agent) as majority:
        for node, kind in itertools.product((a, b), ("strict", "plain")):
            call(node, "POST", "/api/tasks", terms(agent, kind, id=node.name + kind, concurrency_key=kind, strict=kind == "strict"))
        poll(lambda: minority.inputs and len(majority.inputs) == 2, 20, "both sides work")
        assert minority.inputs == ["plain"] and "majority" in call(a, "GET", "/api/tasks/astrict")["waiting_for"]
        world.heal()
        settle(nodes)
        poll(lambda: call(a, "GET", "/api/tasks/astrict")["status"] == "completed", 20, "the strict task has run")
        await_no_permits(nodes)


@pytest.mark.parametrize("kind", ["task", "workflow", "agent", "fork"])
def test_one_id_at_three_nodes_runs_once(three, kind):
    agent, barrier, ids = register(three), threading.Barrier(3), [uuid.uuid4().hex for _ in range(10)]
    with workers(three, agent) as ledger:
        call(three[0], "PUT", f"/api/workflows/{agent}", {"steps": [{"id": "s", "agent_id": agent, "input": "{{input}}"}]})
        original = call(three[0], "POST", f"/api/workflows/{agent}/execute", {"input": "original"})["id"]
        poll(lambda: all(node.get(f"/api/executions/{original}").ok for node in three), 10, "each node has the execution")
        path, body = {
            "task": ("/api/tasks", terms(agent, None)),
            "workflow": (f"/api/workflows/{agent}/execute", {}),
            "agent": (f"/api/agents/{agent}/execute", {}),
            "fork": (f"/api/executions/{original}/fork", {"from": "s"}),
        }[kind]

        def deliver(node):
            for id in ids:
                barrier.wait(20)
                call(node, "POST", path, body | {"id": id, "input": id})

        with ThreadPoolExecutor(3) as pool:
            list(pool.map(deliver, three))
        for id, node in itertools.product(ids, three):
            assert call(node, "GET", f"/api/{'tasks' if kind == 'task' else 'executions'}/{id}?wait_ms=10000")["status"] == "completed"
    assert sorted(ledger.inputs) == sorted([*ids, "original"])


def test_a_node_accepts_ids_before_it_has_noticed_a_failure(world):
    a, b, c = world.launch("a b c")
    world.drop([b], [a])
    c.kill()
    for number in range(12):
        assert a.post("/api/tasks", terms("nobody", number, id=f"t{number}")).status_code == 201

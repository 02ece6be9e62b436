"""A model call is charged to its caller, and to all who have started its work."""

import json
import shutil
import sys
import uuid
from types import SimpleNamespace

import pytest
from hypha_cluster import Task, agent

from support.cluster import ROOT, poll
from support.folders import Folder
from support.gateways import Gateway, post, put
from support.journal import Holder, begin
from support.mcp_calls import mcp, rpc
from support.provider import Provider, completion
from support.world import DAY, MINUTE

#: The tokens of each response.
CALL = 15


@pytest.fixture(scope="module")
def provider(shared, tmp_path_factory):
    provider = Provider(default=completion(prompt=10, output=5))
    configuration = {"providers": {"p": {"url": provider.url}}, "models": {"m": "p/m"}}
    gateway = Gateway(tmp_path_factory.mktemp("llm"), shared, configuration, HYPHA_TOKEN=shared.client("llm", role="gateway").token)
    yield provider
    gateway.stop()
    provider.stop()


class Agent:
    """An agent with a token and a large budget."""

    def __init__(self, cluster, *grants: str):
        self.name, self.node, self.operator = f"a{uuid.uuid4().hex}", cluster[0], cluster.operator
        self.client = cluster.agent(self.name, *grants, role="agent")
        self.ok, self.steps = self.client.ok, [{"id": "run", "agent_id": self.name}]
        self.allow(10_000_000)

    def allow(self, tokens: int):
        put(self.node, f"/api/budgets/agent/{self.name}", tokens=tokens)

    def take(self):
        [self.task] = self.ok("POST", "/api/tasks/claim", {"wait_ms": 4_000})
        return self

    def report(self, verb: str, **fields):
        return self.ok("POST", f"/api/tasks/{self.task['id']}/{verb}", {"token": self.task["token"], **fields})

    def chat(self):
        return post(self.node, {"max_tokens": 5}, key=f"{self.client.token}+hypha:{self.name}:{self.task['id']}")

    def paid(self) -> int:
        """The tokens that its budget has counted. The costs must agree."""
        tokens = self.operator.ok("GET", f"/api/budgets/agent/{self.name}")["tokens_spent"]
        assert self.operator.ok("GET", "/api/costs/summary").get("by_payer", {}).get(self.name, {"tokens": 0})["tokens"] == tokens
        return tokens


@pytest.fixture
def agents(shared, provider):
    return lambda count: [Agent(shared) for _ in range(count)]


def task(starter, worker, **fields):
    starter.ok("POST", "/api/tasks", {"description": "d", "assigned_to": worker.name, **fields})


def execution(starter, worker, **fields):
    starter.ok("POST", f"/api/agents/{worker.name}/execute?wait_ms=0", fields)


def child_workflow(starter, worker, **fields):
    worker.operator.ok("PUT", f"/api/workflows/{worker.name}", {"steps": worker.steps})
    starter.ok("POST", "/api/executions?wait_ms=0", {"steps": [{"id": "child", "workflow": worker.name}], **fields})


def failed_execution(starter, worker, workflow: str | None = None) -> str:
    start = (f"/api/workflows/{workflow}/execute?wait_ms=0", {}) if workflow else ("/api/executions?wait_ms=0", {"steps": worker.steps})
    path = "/api/executions/" + starter.ok("POST", *start)["id"]
    worker.take().report("fail", reason="no", retry=False)
    poll(lambda: starter.ok("GET", path)["status"] == "failed", 10, "the execution has failed")
    return path


def retry(starter, worker):
    worker.operator.ok("POST", failed_execution(starter, worker) + "/retry")


def fork(starter, worker, **fields):
    # The forker has defined the workflow, and the operator has started it.
    starter.ok("PUT", f"/api/workflows/{worker.name}", {"steps": worker.steps})
    starter.ok("POST", failed_execution(worker.operator, worker, worker.name) + "/fork", {"from": "run", **fields})


def schedule(starter, worker):
    worker.operator.ok("PUT", f"/api/workflows/{worker.name}", {"steps": worker.steps})
    starter.ok("PUT", f"/api/schedules/{worker.name}", {"workflow": worker.name, "every_ms": 1_000})
    poll(lambda: starter.ok("GET", f"/api/executions?workflow={worker.name}"), 10, "a run has begun")
    starter.ok("DELETE", f"/api/schedules/{worker.name}")


def over_mcp(starter, worker, **fields):
    arguments = {"task": "d", "to": worker.name, "wait_s": 0}
    assert mcp(starter.node, "tools/call", {"name": "delegate", "arguments": arguments | fields}, starter.client.headers).ok


def over_a2a(starter, worker):
    params = {"message": {"messageId": worker.name, "role": "ROLE_USER", "parts": [{"text": "d"}]}, "configuration": {"returnImmediately": True}}
    assert "result" in rpc(starter.node, f"/a2a/{worker.name}", "SendMessage", params, starter.client.headers | {"A2A-Version": "1.0"}).json()


def call(starter, worker, for_task):
    starter.report("journal", after=None, entries=[begin("call", "c", steps=worker.steps)])


@pytest.mark.parametrize("start", [task, execution, child_workflow, retry, fork, schedule, over_mcp, over_a2a])
def test_work_is_charged_to_its_starter(agents, start):
    starter, worker = agents(2)
    start(starter, worker)
    assert worker.take().chat().ok and (starter.paid(), worker.paid()) == (CALL, CALL)
    starter.allow(CALL)
    assert f"budget of agent {starter.name}" in worker.chat().text and worker.paid() == CALL


def test_a_prompt_agent_is_charged_to_its_starter(agents, provider):
    [starter] = agents(1)
    starter.operator.ok("PUT", "/api/prompt-agents/poet", {"model": "m"})
    before = starter.operator.ok("GET", "/api/costs/summary")["total_tokens"]
    assert starter.ok("POST", "/api/agents/poet/execute", {"input": "ants"})["status"] == "completed" and starter.paid() == CALL
    costs = starter.operator.ok("GET", "/api/costs/summary")
    assert costs["total_tokens"] == sum(day["tokens"] for day in costs["by_day"].values()) == before + CALL
    assert [starter.name, "poet"] in [event["data"]["payers"] for event in starter.operator.events("hypha.model_calls")]
    starter.ok("POST", "/api/tasks", {"id": "poem", "description": "ants", "assigned_to": "poet"})
    poll(lambda: starter.ok("GET", "/api/tasks/poem")["status"] == "completed", 10, "the posted task is done")
    assert starter.paid() == 2 * CALL
    starter.allow(0)
    provider.seen.clear()
    run = starter.ok("POST", "/api/executions", {"steps": [{"id": "run", "agent_id": "poet", "retry": {"attempts": 1}}], "input": "ants"})
    assert f"budget of agent {starter.name}" in str(run["error"]) and not provider.seen


@pytest.mark.parametrize("start", [task, execution])
@pytest.mark.parametrize("delegate", [task, child_workflow, fork, call, over_mcp])
def test_delegated_work_is_charged_once_to_each_agent(agents, start, delegate):
    first, second, third = agents(3)
    start(first, second)
    delegate(second.take(), third, for_task=second.task["id"])
    delegate(third.take(), first, for_task=third.task["id"])
    assert third.chat().ok and [each.paid() for each in (first, second, third)] == [CALL] * 3
    assert first.take().chat().ok and [each.paid() for each in (first, second, third)] == [2 * CALL] * 3


def test_a_starter_is_neither_forged_nor_shed(shared, agents):
    starter, (worker, helper) = Agent(shared, "act agent alias"), agents(2)
    alias = {"Hypha-Agent": "alias"}
    starter.ok("POST", "/api/tasks", {"id": "hidden", "description": "d", "assigned_to": worker.name}, alias)
    helper.client.denied("POST", "/api/tasks", {"description": "d", "created_by": starter.name})
    helper.client.denied("POST", "/api/tasks", {"description": "d", "for_task": worker.take().task["id"]})
    helper.client.denied("POST", "/api/executions", {"steps": helper.steps, "for_task": "hidden"})
    task(worker, helper, for_task="hidden")
    starter.ok("DELETE", "/api/tasks/hidden", None, alias)
    assert worker.chat().ok and starter.paid() == CALL
    shared.operator.ok("DELETE", "/api/tasks?id=hidden")
    assert helper.take().chat().ok and starter.paid() == 2 * CALL
    assert post(shared[0], key=f"{starter.client.token}+hypha:alias").ok and starter.paid() == 3 * CALL

    helper.report("complete", result=1)
    task(helper, worker, for_task=helper.task["id"])
    assert helper.chat().ok and worker.take().chat().ok and starter.paid() == 3 * CALL


def test_a_starters_rate_limit_covers_its_work(agents):
    starter, worker = agents(2)
    put(starter.node, f"/api/model-limits/agent/{starter.name}", requests_per_minute=1)
    task(starter, worker)
    assert [worker.take().chat().status_code, worker.chat().status_code] == [200, 429]


def test_work_is_delegated_at_other_nodes_than_that_of_the_claim(three, gateways, providers):
    gateways(three, providers={"p": providers(default=completion())})
    for number in range(6):
        boss, node = f"boss{number}", three[number % 3]
        holder = Holder.of_task(three[0], created_by=boss)
        # With an id and a reward, the request is forwarded to a coordinator.
        if number % 2:
            assert three[0].post(f"/api/accounts/{holder.agent}/grants?ack=mem:3", {"amount": 1}).ok
        terms = {"id": f"for-{boss}", "reward": number % 2, "created_by": holder.agent, "for_task": holder.id}
        helper = Holder.of_task(node, **terms)
        assert post(node, key=f"hypha:{helper.agent}:{helper.id}").ok and boss in node.get("/api/costs/summary").json()["by_payer"]


def test_a_former_worker_does_not_spend_a_starters_budget_forever(world, gateways, providers):
    [node] = world.launch("a")
    gateways([node], providers={"p": providers(default=completion(prompt=10, output=5))})
    holder = Holder.of_task(node, created_by="boss", max_attempts=1)
    holder.report("fail", reason="no")
    for _ in range(2):
        poll(lambda: post(node, key=f"hypha:{holder.agent}:{holder.id}").ok, 20, "the gateway is connected")
        world.jump(11 * MINUTE)
    costs = node.get("/api/costs/summary").json()
    assert costs["by_payer"]["boss"]["tokens"] == CALL < costs["by_payer"][holder.agent]["tokens"]

    world.jump(40 * DAY)
    poll(lambda: world.elapse(DAY) or not node.get("/api/costs/summary").json()["by_day"], 30, "the day is added to the earlier ones")
    assert node.get("/api/costs/summary").json() == costs | {"by_day": {}}


def test_a_starter_pays_for_delegated_work_only_while_its_own_task_runs(world, gateways, providers):
    [node] = world.launch("a")
    gateways([node], providers={"p": providers(default=completion())})

    def is_charged(boss: str, holder) -> bool:
        def calls():
            return node.get("/api/costs/summary").json().get("by_payer", {}).get(boss)

        before = calls()
        poll(lambda: post(node, key=f"hypha:{holder.agent}:{holder.id}").ok, 20, "the gateway is connected")
        return calls() != before

    def delegate(holder):
        return Holder.of_task(node, created_by=holder.agent, for_task=holder.id, lease_ms=86_400_000)

    workers = {boss: Holder.of_task(node, created_by=boss, lease_ms=86_400_000) for boss in ("running", "done", "failed", "deleted")}
    helpers = {boss: delegate(delegate(worker)) for boss, worker in workers.items()}
    workers["done"].report("complete")
    workers["failed"].report("fail", reason="no")
    (former := workers["deleted"]).report("complete")
    assert node.request("DELETE", f"/api/tasks?id={former.id}").ok
    assert all(is_charged(boss, helper) for boss, helper in helpers.items())
    world.jump(11 * MINUTE)
    assert node.post("/api/tasks", {"id": former.id, "description": "the same id", "created_by": former.agent}).ok
    assert node.post(f"/api/tasks/{former.id}/claim", {"agent_id": former.agent}).ok
    assert [boss for boss, helper in helpers.items() if is_charged(boss, helper)] == ["running"]
    assert all(is_charged(workers[boss].agent, helper) for boss, helper in helpers.items())


def detached_call(starter, worker, for_task):
    starter.report("journal", after=None, entries=[begin("call", "c", steps=worker.steps, detached=True)])


@pytest.mark.parametrize("start", [task, execution])
@pytest.mark.parametrize("delegate", [task, child_workflow, detached_call])
def test_a_worker_keeps_no_starter_by_giving_work_to_itself(agents, start, delegate):
    starter, worker = agents(2)
    start(starter, worker)
    first = worker.take().task
    delegate(worker, worker, for_task=first["id"])
    assert worker.take().chat().ok and starter.paid() == CALL
    worker.ok("POST", f"/api/tasks/{first['id']}/complete", {"token": first["token"]})
    assert worker.chat().ok and (starter.paid(), worker.paid()) == (CALL, 2 * CALL)


def test_a_prompt_agent_lends_its_model_only_to_those_who_may_give_it_work(shared, provider):
    shared.operator.ok("PUT", "/api/prompt-agents/clerk", {"model": "m"})
    grants = "act agent {me}", "start task >", "read task >", "use model other"
    customer, stranger = shared.client("customer", *grants, "write agent clerk"), shared.client("stranger", *grants)
    assert customer.ok("POST", "/api/agents/clerk/execute", {"input": "x"})["status"] == "completed"
    stranger.denied("POST", "/api/agents/clerk/execute", {"input": "x"})
    assert post(shared[0], key=customer.token).status_code == 403
    customer.denied("PUT", "/api/prompt-agents/clerk", {"model": "other"})
    customer.denied("PUT", f"/api/prompt-agents/{customer.name}", {"model": "m"})


def test_a_program_under_hypha_run_passes_its_starters_on(shared, agents, tmp_path):
    starter, worker = agents(2)
    name, library = worker.name, ROOT / "Clients/javascript/src/index.mjs"
    worker.ok("PUT", f"/api/agents/{name}", {"capabilities": [name]})
    shared.operator.ok("PUT", f"/api/workflows/{name}", {"steps": worker.steps})
    delegation = {"name": "delegate", "arguments": {"task": "d", "to": name, "wait_s": 0}}
    message = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": delegation})
    commands = [
        f"echo '{message}' | hypha mcp",
        f"hypha task post d --capability {name}",
        f"hypha workflow run {name} 1",
        f"hypha execution fork {failed_execution(shared.operator, worker).rpartition('/')[2]} --from run",
        f"""{sys.executable} -c 'import hypha_cluster; hypha_cluster.Client().post_task("d", to="{name}")'""",
    ]
    if shutil.which("node"):
        commands.append(f"""node -e 'import("{library}").then((hypha) => new hypha.Client().start("{name}", 1))'""")
    script = "\n".join(["#!/bin/sh -e", *commands])
    flags = ("--role", "agent", "--can", "manage task agents")
    folder = Folder(tmp_path / "agents", shared, *flags, files={"script": script}, HYPHA_TOKEN=shared.operator.token)
    try:
        poll(lambda: starter.client.request("POST", "/api/tasks", {"description": "d", "assigned_to": "script"}).ok, 20, "it has started")
        for count, command in enumerate(commands, 1):
            [worker.task] = poll(lambda: worker.ok("POST", "/api/tasks/claim", {"wait_ms": 1_000}), 30, command)
            assert worker.chat().ok and starter.paid() == count * CALL, command
            worker.report("complete")
    finally:
        folder.process.kill()
        folder.process.wait()
        print(folder.log.read_text())


def test_the_client_of_a_python_task_passes_its_starters_on(hypha_node, tmp_path, providers):
    @agent
    def inner(text: str, task: Task):
        return task.chat(text, model="m")

    @agent
    def outer(text: str, task: Task):
        task.client.wait_for_task(task.client.post_task(text, to="inner").id)
        return task.client.execute(inner, text)

    configuration = {"providers": {"p": {"url": providers(default=completion()).url}}, "models": {"*": "p/*"}}
    gateway = Gateway(tmp_path, [SimpleNamespace(url=hypha_node.urls[0])], configuration)
    try:
        hypha_node.serve(inner, outer)
        hypha_node.client_as("boss").execute(outer, "ants", timeout=30)
    finally:
        gateway.stop()
    by_payer = hypha_node.client.request("GET", "/api/costs/summary")["by_payer"]
    assert {name: found["count"] for name, found in by_payer.items()} == {"boss": 2, "outer": 2, "inner": 2}

"""A plan of Soorma's SDK runs as a workflow, and its tasks reach the SDK's unmodified workers."""

import json
import subprocess
from contextlib import contextmanager

import pytest

from support import environments
from support.cluster import clean_environment, poll
from support.sdk import VERSIONS

WORKER = """
import sys
from soorma import Worker

worker = Worker(name=sys.argv[1], description="does one thing", capabilities=["reading"])


@worker.on_task("search_papers")
async def search(task, context):
    await task.complete({"papers": [task.data["about"], "more"]})


@worker.on_task("summarize")
async def summarize(task, context):
    await task.complete({"text": " and ".join(task.data["search_papers"]["papers"]) + task.data["end"]})


worker.run()
"""

PLAN = """
import json
from dataclasses import asdict
from soorma.agents.planner import Task

print(json.dumps([asdict(task) for task in [
    Task("search_papers", assigned_to="researcher", data={"about": "ants"}),
    Task("summarize", assigned_to="writer", depends_on=["search_papers"], data={"end": "!"})]]))
"""


@contextmanager
def running(python, program: str, node, *arguments: str):
    urls = {f"SOORMA_{one}_URL": node.url for one in ("REGISTRY", "EVENT_SERVICE", "MEMORY", "MEMORY_SERVICE", "TRACKER")}
    worker = subprocess.Popen([python, "-c", program, *arguments], env=clean_environment(NO_PROXY="*", **urls))
    try:
        yield
    finally:
        worker.terminate()
        worker.wait(10)


@pytest.mark.parametrize("version", VERSIONS)
def test_a_plan_runs(make_cluster, version):
    python = environments.require(f"soorma-{version}")
    tasks = json.loads(subprocess.run([python, "-c", PLAN], capture_output=True, text=True, check=True).stdout)
    three = make_cluster(3).start()
    with running(python, WORKER, three[0], "researcher"), running(python, WORKER, three[1], "writer"):
        # The plan starts at node 3, which must first know both agents and their queue groups.
        poll(lambda: len(three[2].get("/v1/agents").json()["agents"]) == 2
             and three[2].metric("hypha_groups") == 2, 40, "both listen")
        run = three[2].post("/v1/plans/execute?wait_ms=20000", {"tasks": tasks}).json()
        assert run["status"] == "completed" and run["output"] == {"text": "ants and more!"}, run

        # Without `event`, a step reaches the worker as a task.
        given = {"about": "bees", "search_papers": {"papers": ["bees"]}, "end": "?"}
        for target in {"agent_id": three[2].get("/v1/agents").json()["agents"][0]["agentId"]}, {"capability": "reading"}:
            run = three[2].post("/api/executions?wait_ms=20000", {"steps": [{"id": "a", "input": given, **target}]}).json()
            assert run["status"] == "completed" and run["output"] in ({"papers": ["bees", "more"]}, {"text": "bees?"}), run


DELEGATOR = """
from soorma import Worker

worker = Worker(name="clerk", description="has each order checked", capabilities=["order"])


@worker.on_task("order")
async def order(task, context):
    await task.delegate("check", {"item": task.data["item"]}, "checked")


@worker.on_result("checked")
async def checked(result, context):
    task = await result.restore_task()
    await task.complete({"item": task.data["item"]})


worker.run()
"""


@pytest.mark.parametrize("version", VERSIONS)
def test_an_input_cannot_take_over_the_context_of_another_task(make_cluster, version):
    """The SDK stores a task's context under `data.task_id`, and responds with that as the correlation id."""
    python, node = environments.require(f"soorma-{version}"), make_cluster(1).start()[0]

    def start(item: str, **more):
        step = {"id": "a", "event": "order", "input": "{{input}}"}
        assert node.post("/api/executions?wait_ms=0", {"id": item, "steps": [step], "input": {"item": item, **more}}).ok

    def checks() -> list[dict]:
        return [event for event in node.get("/api/events/topic/action-requests").json() if event["type"] == "check"]

    with running(python, DELEGATOR, node):
        poll(lambda: node.get("/v1/agents").json()["agents"] and node.metric("hypha_groups") == 2, 40, "the worker listens")
        start("tea")
        poll(checks, 20, "the first order is delegated")
        start("gold", task_id="tea:a")
        task = {"id": "silk", "created_by": "eve", "description": "d", "skills_required": ["order"]}
        assert node.post("/api/tasks", task | {"input": {"item": "silk", "task_id": "tea:a"}}).ok
        poll(lambda: len(checks()) == 3, 20, "all orders are delegated")
        assert node.get("/v1/memory/task-context/tea:a").json()["data"]["item"] == "tea"
        assert node.get("/v1/memory/task-context/gold:a").json()["data"]["input_task_id"] == "tea:a"
        for check in checks():
            result = {key: check[key] for key in ("correlation_id", "tenant_id", "user_id")}
            result |= {"topic": "action-results", "type": "checked", "source": "checker", "data": {}}
            assert node.post("/v1/events/publish", {"event": result}).ok
        for item in ("tea", "gold"):
            assert node.get(f"/api/executions/{item}?wait_ms=20000").json()["output"] == {"item": item}
        assert node.get("/api/tasks/silk?wait_ms=20000").json()["result"] == {"item": "silk"}

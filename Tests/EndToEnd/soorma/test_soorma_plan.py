"""A plan of Soorma's SDK runs as a workflow, and its tasks reach the SDK's unmodified workers."""

import json
import subprocess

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


@pytest.mark.parametrize("version", VERSIONS)
def test_a_plan_runs(make_cluster, version, tmp_path):
    python = environments.require(f"soorma-{version}")
    program = tmp_path / "worker.py"
    program.write_text(WORKER)
    tasks = json.loads(subprocess.run([python, "-c", PLAN], capture_output=True, text=True, check=True).stdout)
    workers, three = [], make_cluster(3).start()
    for node, name in zip(three, ("researcher", "writer")):
        urls = {f"SOORMA_{one}_URL": node.url
                for one in ("REGISTRY", "EVENT_SERVICE", "MEMORY", "MEMORY_SERVICE", "TRACKER")}
        workers.append(subprocess.Popen([python, str(program), name], env=clean_environment(NO_PROXY="*", **urls),
                                        stdout=subprocess.DEVNULL, stderr=open(tmp_path / f"{name}.log", "w")))
    try:
        # The plan starts at node 3, which must first know both agents and their queue groups.
        poll(lambda: len(three[2].get("/v1/agents").json()["agents"]) == 2
             and three[2].metric("hypha_groups") == 2, 40, "both listen")
        run = three[2].post("/v1/plans/execute?wait_ms=20000", {"tasks": tasks}).json()
        assert run["status"] == "completed" and run["output"] == {"text": "ants and more!"}, run
    finally:
        for worker in workers:
            worker.terminate()
        for worker in workers:
            worker.wait(10)

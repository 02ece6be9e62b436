"""A bug pauses an execution until other code connects or a client resumes it, and the newest code is preferred."""

import uuid

import pytest

from support.agents import Worker
from support.cluster import poll
from support.journal import Holder, attempt, step
from support.world import call, settle

BUG = {"code": "bug", "message": "name 'parcle' is not defined", "type": "NameError", "traceback": "line 7"}


def define(node) -> str:
    """A new workflow, whose agent has the same name and a single attempt."""
    name = f"w{uuid.uuid4().hex}"
    call(node, "PUT", f"/api/workflows/{name}", {"steps": [{"id": "run", "agent_id": name, "retry": {"attempts": 1}}]})
    return name


def start(node, name: str) -> str:
    return call(node, "POST", f"/api/workflows/{name}/execute?wait_ms=0", {})["id"]


def read(node, id: str, wait_ms: int = 0) -> dict:
    return call(node, "GET", f"/api/executions/{id}?wait_ms={wait_ms}")


def pause(node, name: str, version: str, *entries: dict) -> Holder:
    holder = Holder(node, name).take(version=version)
    holder.append(attempt(version=version, timeout_ms=60_000), *entries)
    holder.fail(pause=True, error=BUG)
    return holder


def test_a_rollback_continues_an_execution_after_bad_deployments(one):
    name, before = define(one), one.metric("hypha_executions_paused_total")
    id = start(one, name)
    pause(one, name, "typo", step("charge#1"))
    holder = pause(one, name, "reworded")
    holder.fail(pause=True, error=BUG)
    assert read(one, id)["failure"] == BUG | {"step": "run"}
    assert [it["id"] for it in call(one, "GET", f"/api/executions?status=paused&workflow={name}")] == [id]
    assert [it["type"] for it in call(one, "GET", f"/api/events/topic/hypha.executions.{name}.{id}")].count("paused") == 2
    assert one.metric("hypha_executions_paused_total") == before + 2
    assert not holder.claim(200, version="typo") and not holder.claim(200, version="reworded")

    assert holder.take(version="original").task["attempt"] == 1
    assert read(one, id)["status"] == "running" and "failure" not in read(one, id)
    holder.fail(lost=True)
    assert read(one, id)["status"] == "paused"
    assert "charge#1" in [it["name"] for it in holder.take(version="original").read()]
    holder.complete("sent")
    assert read(one, id, 20_000)["output"] == "sent"


def test_a_version_may_try_again_after_another_has_got_further(one):
    start(one, name := define(one))
    pause(one, name, "a")
    assert pause(one, name, "b", step("mail#1")).claim(version="a")


@pytest.mark.parametrize("accept", [False, True])
def test_resume_all_at_any_node(three, accept):
    nodes, name = [three[n] for n in range(3)], define(three[0])
    settle(nodes)
    for node in nodes:
        start(node, name)
        pause(node, name, "a")
    held = start(nodes[0], name)
    call(nodes[0], "POST", f"/api/executions/{held}/pause")
    settle(nodes)
    assert call(nodes[1], "POST", f"/api/workflows/{name}/resume", {"accept": accept}) == {"resumed": 3, "cursor": None}
    tasks = []
    poll(lambda: tasks.extend(call(nodes[2], "POST", "/api/tasks/claim", {"agent_id": name, "version": "a", "wait_ms": 500}))
         or len(tasks) == 3, 20, "all three are offered again")
    for task in tasks:
        entries = call(nodes[2], "GET", f"/api/tasks/{task['id']}/journal")["entries"]
        assert [it["kind"] for it in entries] == ["attempt"] + ["accept"] * accept
    assert read(nodes[0], held)["status"] == "paused"
    assert nodes[0].post("/api/workflows/misspelt/resume", {}).status_code == 404


@pytest.mark.soak
def test_the_cursor_of_resume_all_gets_past_executions_that_pause_again(one):
    name, count, cursors = define(one), 0, [None]
    for _ in range(1_001):
        start(one, name)
        pause(one, name, "a")
    while count < 1_001 and len(cursors) < 100:
        page = call(one, "POST", f"/api/workflows/{name}/resume", {"cursor": cursors[-1]})
        count += page["resumed"]
        cursors.append(page["cursor"])
        for _ in range(page["resumed"]):
            pause(one, name, "a")
    assert count == 1_001 and len(cursors) > 2 and cursors[-1] is None


@pytest.mark.parametrize("accept", [False, True])
def test_resume_all_includes_an_execution_that_another_version_is_trying(one, accept):
    start(one, name := define(one))
    holder = pause(one, name, "a").take(version="b")
    assert call(one, "POST", f"/api/workflows/{name}/resume", {"accept": accept})["resumed"] == 1
    # A second request must not replace the pending accept.
    assert call(one, "POST", f"/api/workflows/{name}/resume")["resumed"] == 0
    holder.fail(pause=True)
    assert [it["kind"] for it in holder.take(version="a").read()] == ["attempt"] + ["accept"] * accept


def test_resuming_a_parent_resumes_its_child_once(one):
    name = define(one)
    parent = call(one, "POST", "/api/executions?wait_ms=0", {"steps": [{"id": "child", "workflow": name}]})["id"]
    child = pause(one, name, "a").execution
    poll(lambda: f"{child} is paused" in read(one, parent)["waiting"][0]["why"], 10, "the parent names its child")
    call(one, "POST", f"/api/executions/{parent}/resume")
    assert not pause(one, name, "a").claim(200, version="a")


def test_a_cancellation_lets_a_paused_version_try_once_more(one):
    id = start(one, name := define(one))
    holder = pause(one, name, "a")
    assert call(one, "POST", f"/api/executions/{id}/cancel")["status"] == "running"
    assert holder.take(version="a").task["cancellation"]["code"] == "cancelled"
    holder.fail(pause=True, error=BUG)
    assert read(one, id)["failure"] == BUG | {"step": "run"} and not holder.claim(200, version="a")
    assert call(one, "POST", f"/api/workflows/{name}/resume")["resumed"] == 1
    holder.take(version="a").fail(error={"code": "cancelled", "message": "stopped"})
    found = read(one, id, 20_000)
    assert (found["status"], found["cleanup"]["status"]) == ("cancelled", "completed")


def test_a_pause_outlives_its_coordinator(make_cluster):
    cluster = make_cluster(3).start()
    id = start(cluster[0], name := define(cluster[0]))
    pause(cluster[0], name, "a")
    settle([cluster[n] for n in range(3)])
    cluster[0].kill()
    assert read(cluster[1], id)["status"] == "paused"
    call(cluster[1], "POST", f"/api/executions/{id}/resume", {"accept": True})
    assert Holder(cluster[2], name).take(version="a").read()[-1]["kind"] == "accept"


def test_a_rolling_deployment_prefers_the_newest_version_and_then_the_same_process(three):
    name, workers = define(three[0]), []
    poll(lambda: three[0].metric("hypha_workers") == 0, 10, "earlier polls have ended")

    def connect(node, version: str, uptime_ms: int) -> Worker:
        # Each has more capacity than the one before it, which would decide without the preferences.
        workers.append(Worker(node, name, len(workers) + 1, version=version, uptime_ms=uptime_ms, instance=str(len(workers))))
        poll(lambda: three[0].metric("hypha_workers") == len(workers), 10, "the coordinator knows the worker")
        return workers[-1]

    def receive(worker: Worker) -> dict:
        while (message := worker.receive(10))["type"] != "task":
            assert message["type"] != "error", message
        return {"task": message["data"]["id"], "token": message["data"]["token"]}

    new = connect(three[1], "new", 600_000)
    connect(three[0], "old", 900_000)
    start(three[0], name)
    task = receive(new)
    connect(three[0], "new", 300_000)
    new.send("suspend", **task)
    task = receive(new)
    rollback = connect(three[2], "old", 0)
    new.send("suspend", **task)
    rollback.send("fail", pause=True, **receive(rollback))
    receive(workers[2])
    for worker in workers:
        worker.socket.close()


def test_an_accept_outlasts_the_pause_of_a_version_that_is_trying(one):
    holder = Holder.of_step(one)
    holder.fail(pause=True)
    holder.take(version="v2")
    call(one, "POST", f"/api/executions/{holder.execution}/resume", {"accept": True})
    holder.fail(pause=True)
    assert [entry["kind"] for entry in holder.take(version="v2").read()] == ["accept"]
    holder.fail(pause=True)
    assert holder.claim(wait_ms=200, version="v2") is None

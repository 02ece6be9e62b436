"""Nothing about a deleted task or execution counts for later work with the same id."""

import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from hypha_cluster import Client, agent, errors
from hypha_cluster.testing import LocalCluster, eventually

from support.journal import Holder, begin
from support.world import call, settle


class Posted:
    task = "/api/tasks/t"

    def start(self, client: Client, strict: bool = False):
        client.request("POST", "/api/tasks", {"id": "t", "description": "d", "strict": strict})

    def cancel(self, client: Client):
        client.request("DELETE", self.task)

    def delete(self, client: Client):
        client.request("DELETE", "/api/tasks?id=t")


class Executed:
    task = "/api/tasks/e:a"

    def start(self, client: Client, strict: bool = False):
        steps = [{"id": "a", "agent_id": "bob", "strict": strict}]
        client.request("POST", "/api/executions?wait_ms=0", {"id": "e", "steps": steps})

    def cancel(self, client: Client):
        client.cancel("e")
        eventually(lambda: client.request("GET", "/api/executions/e")["status"] == "cancelled", "the execution ends")

    def delete(self, client: Client):
        client.delete_execution("e")


both_kinds = pytest.mark.parametrize("work", [Posted(), Executed()], ids=["task", "execution"])


def claim(work, client: Client) -> dict:
    return {"token": client.request("POST", f"{work.task}/claim", {})["token"]}


def replace(work, client: Client, **options):
    work.cancel(client)
    work.delete(client)
    work.start(client, **options)


@both_kinds
@pytest.mark.parametrize("strict", [False, True])
def test_the_reports_and_events_of_deleted_work_do_not_count(tmp_path, work, strict):
    reports = {"complete": {"result": "old"}, "fail": {}, "heartbeat": {}, "checkpoint": {"value": 1}, "output": {"text": "old"}}
    with LocalCluster(tmp_path, size=1) as cluster:
        bob = cluster.client_as("bob")
        bob.register()
        work.start(bob, strict)
        holders = [claim(work, bob)]
        for _ in range(2):
            bob.request("POST", f"{work.task}/output", holders[-1] | {"text": "old"})
            replace(work, bob, strict=strict)
            holders.append(claim(work, bob))
        for old in holders[:-1]:
            for verb, body in reports.items():
                with pytest.raises(errors.Conflict):
                    bob.request("POST", f"{work.task}/{verb}", old | body)
        types = [event["type"] for event in bob.request("GET", f"{work.task}/events")["events"]]
        assert "chunk" not in types and types.count("TaskClaimed") == 1
        cluster.nodes[0].restart()
        assert bob.request("POST", f"{work.task}/complete", holders[-1] | {"result": "new"})["result"] == "new"


@both_kinds
@pytest.mark.parametrize("ending", ["complete", "cancel"])
def test_an_isolated_node_ends_only_the_deleted_work(tmp_path, work, ending):
    with LocalCluster(tmp_path, size=2) as cluster:
        here, there = (node.client("bob") for node in cluster.nodes)
        here.register()
        work.start(here)
        old = claim(work, here)
        eventually(lambda: there.request("GET", work.task)["token"], "both nodes have the claim")
        cluster.partition(cluster.nodes[:1], cluster.nodes[1:])
        replace(work, here)
        if ending == "cancel":
            work.cancel(there)
        else:
            there.request("POST", f"{work.task}/complete", old | {"result": "old"})
        cluster.nodes[1].client("last-write").register()
        cluster.heal()
        eventually(lambda: "last-write" in str(here.request("GET", "/api/agents")), "the sides have merged")
        assert here.request("GET", work.task)["status"] == "open"
        assert here.request("POST", f"{work.task}/complete", claim(work, here) | {"result": "new"})["result"] == "new"


def test_requests_that_reach_their_coordinator_late_do_not_affect_new_work(world):
    # With this profile, the coordinator stays the same during a short partition.
    world.profile = "lan"
    ada, bob = world.launch("ada bob")
    call(ada, "PUT", "/api/agents/w", {})
    tasks = ["cancel", "claimed", "checkpoint", "messages", "retry"]
    late = [
        ("DELETE", "/api/tasks/cancel", None),
        ("POST", "/api/tasks/retry/retry", {}),
        ("POST", "/api/tasks/claimed/claim", {"agent_id": "w"}),
        ("POST", "/api/tasks/checkpoint/checkpoint", {"agent_id": "w", "value": "old"}),
        *(("POST", f"/api/{work}/messages", {"data": "old"}) for work in ("tasks/messages", "tasks/e:a", "executions/e")),
    ]

    def start() -> dict[str, Holder]:
        for task in tasks:
            call(ada, "POST", "/api/tasks", {"id": task, "description": "d"}, "w")
        call(ada, "POST", "/api/executions?wait_ms=0", {"id": "e", "steps": [{"id": "a", "agent_id": "w"}]})
        holders = {task: Holder(ada, "w") for task in ("checkpoint", "messages", "retry", "e:a")}
        for task, holder in holders.items():
            holder.id, holder.token = task, call(ada, "POST", f"/api/tasks/{task}/claim", {}, "w")["token"]
        call(ada, "POST", "/api/tasks/retry/fail", {"token": holders["retry"].token, "reason": "no", "retry": False}, "w")
        return holders

    old = start()
    settle([ada, bob])
    ada.session.headers["Hypha-Ack"] = "local"
    world.separate([ada], [bob])
    with ThreadPoolExecutor(len(late)) as pool:
        sent = [pool.submit(httpx.request, method, bob.url + path, json=body, timeout=30) for method, path, body in late]
        eventually(lambda: bob.metric("hypha_forwards_total") >= len(late), "the requests wait for their coordinator")
        old["e:a"].complete()
        call(ada, "GET", "/api/executions/e?wait_ms=8000")
        call(ada, "DELETE", "/api/executions/e")
        for task in tasks:
            if task != "retry":
                call(ada, "DELETE", f"/api/tasks/{task}")
            call(ada, "DELETE", f"/api/tasks?id={task}")
        new = start()
        world.heal()
    settle([ada, bob])
    found = {task: call(ada, "GET", f"/api/tasks/{task}")["status"] for task in ("cancel", "claimed", "retry")}
    found["checkpoint"] = new["checkpoint"].view().get("checkpoint")
    for task in ("messages", "e:a"):
        call(bob, "POST", f"/api/tasks/{task}/messages", {"data": "new"})
        new[task].append(begin("receive", "receive#1"))
        found[task] = new[task].collect()[0]["value"]
    expected = {"cancel": "open", "claimed": "open", "retry": "failed", "checkpoint": None, "messages": "new", "e:a": "new"}
    assert found == expected, [response.result().text for response in sent]


def test_a_worker_that_still_runs_the_deleted_work_also_runs_the_new_one(tmp_path):
    has_begun, may_end = threading.Event(), threading.Event()

    @agent(concurrency=2)
    def echo(text: str) -> str:
        has_begun.set()
        may_end.wait(20)
        return text

    with LocalCluster(tmp_path, size=1) as cluster:
        client = cluster.client
        cluster.serve(echo)
        client.start(echo, "old", id="e")
        assert has_begun.wait(20)
        Executed().cancel(client)
        client.delete_execution("e")
        client.start(echo, "new", id="e")
        eventually(lambda: client.request("GET", "/api/executions/e")["steps"][0]["attempt"], "the new step is assigned")
        may_end.set()
        assert client.result("e", timeout=20) == "new"


@both_kinds
def test_the_late_events_logs_and_files_of_deleted_work_are_left_out(tmp_path, work):
    def report(client: Client, holder: dict, text: str) -> dict:
        file = httpx.post(f"{urls[client]}/api/blobs", content=text).json()
        client.request("POST", f"{work.task}/output", holder | {"data": file})
        client.request("POST", f"{work.task}/log", holder | {"message": text})
        return file

    def is_unused(file: dict) -> bool:
        return httpx.delete(f"{urls[here]}/api/blobs/{file['$blob']}").status_code != 409

    with LocalCluster(tmp_path, size=2) as cluster:
        here, there = urls = {node.client("bob"): node.url for node in cluster.nodes}
        here.register()
        work.start(here)
        old = claim(work, here)
        eventually(lambda: there.request("GET", work.task)["token"], "both nodes have the claim")
        cluster.partition(cluster.nodes[:1], cluster.nodes[1:])
        replace(work, here)
        new_file = report(here, claim(work, here), "new")
        old_file = report(there, old, "old")
        work.cancel(there)
        cluster.nodes[1].client("last-write").register()
        cluster.heal()
        eventually(lambda: "last-write" in str(here.request("GET", "/api/agents")), "the sides have merged")

        events = here.request("GET", f"{work.task}/events")["events"]
        assert [event["type"] for event in events if event["type"] != "TaskPosted"] == ["TaskClaimed", "chunk"]
        lines = here.request("GET", f"/api/logs?task_id={work.task.removeprefix('/api/tasks/')}")
        assert [line["message"] for line in lines] == ["new"]
        eventually(lambda: is_unused(old_file), "the deleted work's file is released")
        assert not is_unused(new_file)


def test_a_worker_logs_no_error_for_a_step_of_a_deleted_execution(tmp_path, caplog):
    caplog.set_level(logging.INFO, "hypha_cluster")
    has_begun, may_end = threading.Event(), threading.Event()

    @agent
    def echo(text: str) -> str:
        has_begun.set()
        may_end.wait(20)
        return text

    with LocalCluster(tmp_path, size=1) as cluster:
        cluster.serve(echo)
        cluster.client.start(echo, "old", id="e")
        assert has_begun.wait(20)
        Executed().cancel(cluster.client)
        cluster.client.delete_execution("e")
        may_end.set()
        eventually(lambda: "unknown task" in caplog.text, "the worker has reported")
        assert {record.levelname for record in caplog.records if "unknown task" in record.message} == {"INFO"}
        assert "was deleted" in caplog.text

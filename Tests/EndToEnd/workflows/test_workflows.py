"""Workflows on three nodes: steps reach agents at any node, and completed steps are never repeated."""

import time
from datetime import datetime, timedelta

import pytest
import requests

from support.cluster import Cluster, poll
from support.workers import Agent


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(3, tmp_path).start()
    yield cluster
    cluster.stop()


RESEARCH = {"name": "research-workflow", "entryPoint": "plan", "steps": [
    {"id": "plan", "agent": "planner", "next": ["web", "papers"]},
    {"id": "web", "agent": "searcher", "input": {"find": "{{plan.output.topic}}", "where": "web"}, "next": "write"},
    {"id": "papers", "agent": "searcher", "input": {"find": "{{plan.output.topic}}", "where": "papers"}, "next": "write"},
    {"id": "write", "agent": "writer", "input": {"found": ["{{web.output}}", "{{papers.output}}"]}}]}


def test_steps_run_in_parallel_at_any_node(cluster):
    assert cluster[0].post("/compat/aethermind/api/workflows", RESEARCH).status_code == 201
    spans = []

    def search(task):
        began = time.monotonic()
        time.sleep(0.3)
        spans.append((began, time.monotonic()))
        return f"{task['input']['where']} on {task['input']['find']}"

    agents = [Agent(cluster[1], "planner", lambda task: {"topic": task["input"]["initial"]["about"] + "!"}),
              Agent(cluster[2], "searcher", search),
              Agent(cluster[0], "writer", lambda task: " and ".join(task["input"]["found"]))]
    poll(lambda: cluster[0].metric("hypha_workers") == 3, 5, "node 1 knows the agents")
    reply = cluster[0].post("/api/workflows/research-workflow/execute", {"input": {"about": "ants"}})
    assert reply.status_code == 200, reply.text
    run = reply.json()
    assert run["status"] == "completed" and run["output"] == "web on ants! and papers on ants!", run
    assert max(began for began, _ in spans) < min(ended for _, ended in spans), "the two searches overlap"
    assert set(run["step_results"]) == {"plan", "web", "papers", "write"}
    for node in cluster:
        poll(lambda: node.get(f"/api/executions/{run['id']}").json() == run, 5, "all nodes say the same")
    events = cluster[2].get(f"/api/events/topic/hypha.executions.research-workflow.{run['id']}").json()
    assert [event["type"] for event in reversed(events)] == ["started", "step", "step", "step", "step", "ended"]
    for agent in agents:
        agent.close()


def test_the_death_of_the_coordinator_repeats_nothing(cluster):
    steps = [{"id": f"s{n}", "agent_id": "ada", "input": n} | ({"depends_on": [f"s{n - 1}"]} if n else {}) for n in range(6)]
    assert cluster[0].post("/api/workflows", {"name": "row", "steps": steps}).status_code == 201

    def slow(task):
        time.sleep(0.2)
        return task["input"]

    ada = Agent(cluster[1], "ada", slow)
    poll(lambda: cluster[0].metric("hypha_workers") == 1, 5, "node 1 knows ada")
    run = cluster[0].post("/api/workflows/row/execute?wait_ms=0", {"id": "r1"})
    assert run.status_code == 202
    poll(lambda: len(ada.done) >= 2, 5, "two steps are done")
    cluster[0].kill()
    done = cluster[2].get("/api/executions/r1?wait_ms=20000").json()
    assert done["status"] == "completed" and done["output"] == 5, done
    assert [task["input"] for task in ada.done] == list(range(6)), "each step was done once"
    ada.close()


@pytest.mark.parametrize("at", [0, 1], ids=["at the coordinator", "at another node"])
def test_failures_are_retried_and_then_reported(cluster, at):
    steps = [{"id": "try", "agent_id": "bob", "retry": {"attempts": 3, "delays_ms": [50]}}]
    cluster[0].post("/api/workflows", {"name": "hard", "steps": steps})
    tries = []

    def work(task):
        tries.append(task["attempt"])
        if len(tries) < 3:
            raise ValueError("HTTP 429")
        return "at last"

    bob = Agent(cluster[at], "bob", work)
    assert cluster[0].post("/api/workflows/hard/execute", {}).json()["output"] == "at last"
    assert tries == [1, 2, 3]
    bob.work = lambda task: 1 / 0
    run = cluster[0].post("/api/workflows/hard/execute", {}).json()
    assert run["status"] == "failed" and "division by zero" in run["error"]["message"]
    bob.close()


def test_a_lost_agent_does_not_count_as_a_failure(cluster):
    cluster[0].post("/api/workflows", {"name": "long", "steps": [{"id": "work", "agent_id": "eve"}]})
    first = Agent(cluster[1], "eve", lambda task: time.sleep(30))
    poll(lambda: cluster[0].metric("hypha_workers") == 1, 5, "node 1 knows eve")
    cluster[0].post("/api/workflows/long/execute?wait_ms=0", {"id": "l1"})
    poll(lambda: cluster[0].get("/api/executions/l1").json()["steps"][0]["status"] == "running", 5, "eve works")
    first.close()
    poll(lambda: "has disconnected" in cluster[0].get("/api/executions/l1").json()["waiting"][0]["why"], 5, "it says so")
    # Back at another node, it gets what it had, under the same token and as the same attempt.
    second = Agent(cluster[2], "eve", lambda task: task["attempt"])
    # Long before somebody else would get it, which is after 10 seconds.
    run = cluster[1].get("/api/executions/l1?wait_ms=5000").json()
    assert run["status"] == "completed" and run["output"] == 1, run
    second.close()


def test_steps_wait_for_approvals_events_and_time(cluster):
    cluster[0].post("/api/workflows", {"name": "order", "steps": [
        {"id": "paid", "wait": {"topic": "payments", "correlation_id": "{{input.order}}"}},
        {"id": "pause", "wait": {"for_ms": 100}},
        {"id": "agree", "approve": {"question": "Ship {{input.order}}?", "by": ["ann"]}, "depends_on": ["paid", "pause"]},
        {"id": "ship", "agent_id": "carl", "when": "agree.approved && paid.data.sum >= 5", "input": "{{paid.data.sum}}"}]})
    carl = Agent(cluster[1], "carl", lambda task: task["input"] * 2)
    cluster[0].post("/api/workflows/order/execute?wait_ms=0", {"id": "o1", "input": {"order": "o-17"}})
    event = {"topic": "payments", "type": "paid", "source": "bank", "data": {"sum": 7}}
    cluster[2].emit(event | {"correlation_id": "another"})
    cluster[2].emit(event | {"correlation_id": "o-17"})
    poll(lambda: any("Ship o-17?" in one["why"] for one in cluster[1].get("/api/executions/o1").json()["waiting"]), 5, "ann is asked")
    response = "/api/executions/o1/steps/agree/answer"
    assert cluster[2].post(response, {"approved": True, "agent_id": "bob"}).status_code == 403
    assert cluster[2].post(response, {"approved": True, "agent_id": "ann"}).status_code == 200
    run = cluster[1].get("/api/executions/o1?wait_ms=10000").json()
    assert run["status"] == "completed" and run["output"] == 14, run
    carl.close()


def test_lists_run_in_parallel_and_completed_steps_are_compensated(cluster):
    cluster[0].post("/api/workflows", {"name": "book", "steps": [
        {"id": "reserve", "agent_id": "hotel", "undo": {"agent_id": "hotel", "input": {"release": "{{reserve.output}}"}}},
        {"id": "each", "agent_id": "hotel", "for_each": "{{input}}", "input": "{{item}}", "max_parallel": 2, "depends_on": ["reserve"]},
        {"id": "pay", "agent_id": "bank", "retry": {"attempts": 1}, "depends_on": ["each"]}]})
    hotel = Agent(cluster[0], "hotel", lambda task: "room 7" if task["step"] == "reserve" else task["input"])
    bank = Agent(cluster[0], "bank", lambda task: 1 / 0)
    run = cluster[0].post("/api/workflows/book/execute", {"input": [1, 2, 3]}).json()
    assert run["status"] == "failed" and run["step_results"]["each"] == [1, 2, 3], run
    assert {"release": "room 7"} in [task["input"] for task in hotel.done]
    hotel.close()
    bank.close()


def test_cancelling_an_execution_notifies_its_agents(cluster):
    cluster[0].post("/api/workflows", {"name": "endless", "steps": [{"id": "work", "agent_id": "dora"}]})
    dora = Agent(cluster[1], "dora", lambda task: time.sleep(5))
    poll(lambda: cluster[0].metric("hypha_workers") == 1, 5, "node 1 knows dora")
    started = {"Hypha-Clock": cluster[0].post("/api/workflows/endless/execute?wait_ms=0", {"id": "e1"}).headers["Hypha-Clock"]}
    poll(lambda: cluster[2].get("/api/executions/e1", headers=started).json()["steps"][0]["status"] == "running", 5, "dora works")
    assert cluster[2].post("/api/executions/e1/cancel", None).status_code == 200
    assert cluster[1].get("/api/executions/e1?wait_ms=5000").json()["status"] == "cancelled"
    poll(lambda: dora.cancelled == ["e1:work"], 5, "dora is told")
    dora.close()


def test_agents_can_poll_for_work_over_http(cluster):
    cluster[0].post("/api/workflows", {"agents": ["gina", "gina"], "name": "two"})
    cluster[0].post("/api/workflows/two/execute?wait_ms=0", {"id": "t1", "input": 1})
    with requests.Session() as session:
        session.trust_env = False
        for turn in range(2):
            url = cluster.url(turn + 1)
            tasks = session.post(f"{url}/api/tasks/claim", json={"agent_id": "gina", "wait_ms": 5000}).json()
            assert len(tasks) == 1, tasks
            result = {"agent_id": "gina", "token": tasks[0]["token"],
                      "result": tasks[0]["input"]["previous_steps"].get("agent1", tasks[0]["input"]["initial"]) + 1}
            assert session.post(f"{url}/api/tasks/{tasks[0]['id']}/complete", json=result).status_code == 200
    assert cluster[0].get("/api/executions/t1?wait_ms=5000").json()["output"] == 3


@pytest.mark.parametrize("steps, message", [
    ([{"id": "a", "agent_id": "x", "depends_on": ["b"]}, {"id": "b", "agent_id": "x", "depends_on": ["a"]}], "a, b wait for each other"),
    ([{"id": "a", "agent_id": "x", "depends_on": ["c"]}], "there is no step c"),
    ([{"id": "a"}], "expected one of agent"), ([{"id": "a", "agent_id": "x", "when": "input ="}], "expected an operator"),
    ([{"id": "a", "agent_id": "x", "tmeout_ms": 1}], "tmeout_ms: unknown field"), ([], "required, an array of steps"),
    ([{"id": "a", "approve": {"withn_ms": 1}}], "steps[0].approve.withn_ms: unknown field"),
    ([{"id": "a", "approve": {"by": []}}], "steps[0].approve.by: expected at least one name"),
    ([{"id": "a", "approve": {"else": "approve"}}], "steps[0].approve.else: applies when within_ms"),
    ([{"id": "a", "wait": {"topic": "t", "within": 1}}], "steps[0].wait.within: unknown field"),
    ([{"id": "a", "wait": {"topic": "t", "for_ms": 1}}], "steps[0].wait.for_ms: cannot be combined"),
    ([{"id": "a", "agent_id": "x", "retry": {"attemps": 1}}], "steps[0].retry.attemps: unknown field"),
    ([{"id": "a", "agent_id": "x", "retry": {"delays_ms": 5}}], "steps[0].retry.delays_ms: expected an array"),
    ([{"id": "a", "agent_id": "x", "retry": {"factor": 3}}], "steps[0].retry.factor: applies to first_ms"),
    ([{"id": "a", "agent_id": "x", "undo": {"agent_id": "y", "when": "true"}}], "steps[0].undo.when: unknown field"),
])
def test_mistakes_in_definitions_are_named(cluster, steps, message):
    reply = cluster[0].post("/api/workflows", {"name": "wrong", "steps": steps})
    assert reply.status_code == 400 and message in reply.json()["message"], reply.text


def test_a_schedule_survives_the_node_that_accepted_it(cluster):
    assert cluster[0].post("/api/workflows", {"name": "tick", "steps": [{"id": "rest", "wait": {"for_ms": 1}}]}).status_code == 201
    made = cluster[0].request("PUT", "/api/schedules/every-second", json={"workflow": "tick", "every_ms": 1000})
    assert made.status_code == 201, made.text

    def ended(node):
        return [run for run in node.get("/api/executions?workflow=tick").json() if run["status"] == "completed"]

    poll(lambda: len(ended(cluster[1])) >= 2, 10, "it has begun two")
    cluster[0].kill()
    before = len(ended(cluster[1]))
    poll(lambda: len(ended(cluster[1])) >= before + 2, 20, "another node goes on")
    assert cluster[1].request("DELETE", "/api/schedules/every-second").status_code == 204
    seconds = [run["started_at"][:19] for run in ended(cluster[2])]
    assert len(seconds) == len(set(seconds)), "each time has one execution"
    assert cluster[1].request("PUT", "/api/schedules/x", json={"workflow": "none", "every_ms": 1000}).status_code == 404


def test_an_agent_that_takes_one_task_at_a_time_does_all_of_them(cluster):
    steps = [{"id": f"s{n}", "agent_id": "ada", "input": n} for n in range(5)] + [
        {"id": "last", "agent_id": "ada", "input": [f"{{{{s{n}.output}}}}" for n in range(5)]}]
    ada = Agent(cluster[1], "ada", lambda task: task["input"], capacity=1)
    runs = [cluster[n % 3].post("/api/executions?wait_ms=0", {"steps": steps}).json()["id"] for n in range(6)]
    for run in runs:
        assert cluster[0].get(f"/api/executions/{run}?wait_ms=20000").json()["output"] == [0, 1, 2, 3, 4]
    ada.close()


def test_a_description_is_stored_and_a_name_is_required(cluster):
    definition = {"name": "described", "description": "Rests.", "steps": [{"id": "rest", "wait": {"for_ms": 1}}]}
    assert cluster[0].post("/api/workflows", definition).status_code == 201
    assert cluster[0].get("/api/workflows/described").json() == definition
    assert definition in cluster[0].get("/api/workflows").json()
    assert cluster[0].post("/api/workflows/described/execute", {}).json()["description"] == "Rests."
    assert "name: required" in cluster[0].post("/api/workflows", {"steps": definition["steps"]}).json()["message"]


def test_a_log_line_with_a_token_that_nobody_was_given_is_refused(cluster):
    cluster[0].post("/api/executions?wait_ms=0", {"steps": [{"id": "a", "agent_id": "logger"}]})
    [task] = cluster[0].post("/api/tasks/claim", {"agent_id": "logger", "wait_ms": 5000}).json()
    path, line = f"/api/tasks/{task['id']}/log", {"agent_id": "logger", "message": "hello"}
    assert cluster[0].post(path, line | {"token": task["token"] + (1 << 32)}).status_code == 409
    assert cluster[0].post(path, line | {"token": task["token"]}).ok
    [logged] = cluster[0].get("/api/logs?agent_id=logger").json()
    assert (logged["message"], logged["execution_id"]) == ("hello", task["execution_id"])


def test_the_report_of_a_posted_task_sets_its_retry_and_usage(cluster):
    node = cluster[0]
    assert node.request("PUT", "/api/agents/poster", json={}).ok

    def claim(task: str) -> dict:
        assert node.post("/api/tasks", {"id": task, "created_by": "poster", "description": "d"}).ok
        claimed = node.post(f"/api/tasks/{task}/claim", {"agent_id": "poster"}).json()
        return {"agent_id": "poster", "token": claimed["token"]}

    assert node.post("/api/tasks/useless/fail", claim("useless") | {"retry": False}).json()["status"] == "failed"
    later = node.post("/api/tasks/later/fail", claim("later") | {"retry_after_ms": 86_400_000}).json()
    assert datetime.fromisoformat(later["retry_at"]) - datetime.fromisoformat(later["created_at"]) >= timedelta(days=1)
    report = claim("costly") | {"usage": {"model": "m", "prompt_tokens": 3, "completion_tokens": 4}}
    assert node.post("/api/tasks/costly/complete", report | {"usage": {"tokens": 7}}).status_code == 400
    for _ in range(2):
        assert node.post("/api/tasks/costly/complete", report).ok
    assert node.get("/api/costs/summary").json()["by_agent"]["poster"]["tokens"] == 7

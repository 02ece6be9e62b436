"""The TypeScript samples and the flows of Aethermind's architecture (seed 002), as the HTTP requests that they stand for."""

import contextlib
import json
import threading

import pytest
from websockets.sync.client import connect

from support.across import pick
from support.cluster import poll
from support.gateways import anthropic_provider
from support.workers import Agent

COMPAT = "/compat/aethermind"
both_prefixes = pytest.mark.parametrize("prefix", ["", COMPAT], ids=["native", "compat"])


@pytest.fixture
def worker(api):
    """Starts an agent at the reading node, whose logic is a function of the task."""
    with contextlib.ExitStack() as stack:
        def start(name: str, logic, **options) -> Agent:
            agent = Agent(api.reader, name, logic, **options)
            stack.callback(agent.close)
            return agent

        yield start


def create_agent(api, name: str, **settings) -> str:
    return api.post(f"{COMPAT}/api/agents", {"name": name, "model": "gpt-4"} | settings)["id"]


def test_an_agent_is_created_from_a_name_and_a_model(api):
    agent = api.get(f"{COMPAT}/api/agents/{create_agent(api, 'scout')}")
    assert pick(agent, ["name", "model", "status"]) == {"name": "scout", "model": "gpt-4", "status": "idle"}


@both_prefixes
def test_an_agent_is_executed_by_its_id(api, worker, prefix):
    agent = create_agent(api, "counter")
    worker("counter", lambda task: {"words": len(task["input"]["text"].split())}, usage={"model": "gpt-4", "prompt_tokens": 8, "completion_tokens": 2})
    response = api.send("POST", f"{prefix}/api/agents/{agent}/execute", {"input": {"text": "moss on stone"}})
    assert response.status_code == 200, response.text
    result = response.json()
    assert (result["status"], result["output"]) == ("completed", {"words": 3})
    # The execution, its trace and its cost are saved.
    execution = result["executionId" if prefix else "id"]
    assert api.get(f"{COMPAT}/api/executions/{execution}")["output"] == {"words": 3}
    assert api.get(f"{COMPAT}/api/traces/{execution}")["executionId"] == execution
    assert [it["totalTokens"] for it in api.get(f"{COMPAT}/api/costs") if it["executionId"] == execution] == [10]


def test_an_agent_has_a_timeout_and_retries(api, worker):
    agent, release = create_agent(api, "sleeper", timeout=200, maxRetries=1), threading.Event()
    worker("sleeper", lambda task: task["attempt"] if task["attempt"] > 1 else release.wait(30))
    try:
        assert api.post(f"{COMPAT}/api/agents/{agent}/execute", {"input": None})["output"] == 2
    finally:
        release.set()


@both_prefixes
def test_a_workflow_runs_its_steps_in_the_order_of_their_dependencies(api, worker, prefix):
    order, name = [], f"field-notes-{len(prefix)}"
    for agent in "gatherer", "sorter", "author":
        worker(f"{agent}{len(prefix)}", lambda task: order.append(task["step"]) or f"{task['step']} is done")
    steps = [{"id": "gather", "agent": f"gatherer{len(prefix)}"},
             {"id": "sort", "agent": f"sorter{len(prefix)}", "dependsOn": ["gather"]},
             {"id": "publish", "agent": f"author{len(prefix)}", "dependsOn": ["sort"]}]
    api.post(f"{prefix}/api/workflows", {"name": name, "steps": steps})
    assert [step["id"] for step in api.get(f"{prefix}/api/workflows/{name}")["steps"]] == ["gather", "sort", "publish"]
    result = api.post(f"{prefix}/api/workflows/{name}/execute", {"input": {"topic": "lichen"}}, node=api.reader)
    assert (result["status"], result["output"], order) == ("completed", "publish is done", ["gather", "sort", "publish"])


def test_independent_steps_run_in_parallel_and_their_results_are_aggregated(api, worker):
    # Neither branch can end before the other has begun.
    both = threading.Barrier(2, timeout=15)
    worker("trunk", lambda task: task["input"] * 2)
    worker("branch", lambda task: (both.wait(), task["input"] + 1)[1])
    steps = [{"id": "step1", "agent": "trunk", "input": 5},
             {"id": "step2", "agent": "branch", "input": 20, "dependsOn": ["step1"]},
             {"id": "step3", "agent": "branch", "input": 30, "dependsOn": ["step1"]}]
    api.post(f"{COMPAT}/api/workflows", {"name": "fork", "steps": steps})
    result = api.post(f"{COMPAT}/api/workflows/fork/execute", {"input": None})
    assert result["output"] == {"step2": 21, "step3": 31}
    assert {step: it["output"] for step, it in result["stepResults"].items()} == {"step1": 10, "step2": 21, "step3": 31}


def test_a_workflow_with_a_cycle_is_refused(api):
    steps = [{"id": "hen", "agent": "a", "dependsOn": ["egg"]}, {"id": "egg", "agent": "a", "dependsOn": ["hen"]}]
    response = api.send("POST", f"{COMPAT}/api/workflows", {"name": "cycle", "steps": steps})
    assert response.status_code == 400 and "hen, egg" in response.text
    assert api.send("GET", f"{COMPAT}/api/workflows/cycle").status_code == 404


def test_tasks_are_taken_by_priority(api, worker):
    for priority in 1, 9, 5:
        steps = [{"id": "task", "agent_id": "clerk", "input": priority, "priority": priority}]
        waiting = api.post("/api/executions?wait_ms=0", {"steps": steps})
    api.get(f"/api/executions/{waiting['id']}")
    clerk = worker("clerk", lambda task: None, capacity=1)
    poll(lambda: len(clerk.done) == 3, 10, "all tasks are done")
    assert [task["input"] for task in clerk.done] == [9, 5, 1]


@pytest.mark.parametrize("outcome", ["completed", "failed"])
def test_a_listener_receives_the_lifecycle_events_of_an_agent(api, worker, outcome):
    agent = create_agent(api, f"{outcome}-agent", maxRetries=0)
    worker(f"{outcome}-agent", lambda task: 1 / (outcome == "completed"))
    with connect(f"ws://{api.reader.host}:{api.reader.http}{COMPAT}/ws", proxy=None) as socket:
        assert json.loads(socket.recv(timeout=10))["type"] == "connected"
        assert api.post(f"{COMPAT}/api/agents/{agent}/execute", {"input": 1})["status"] == outcome
        messages = (json.loads(socket.recv(timeout=10)) for _ in range(100))
        events = (it["data"]["type"] for it in messages if it["type"] == "agent:event" and it["data"]["agentId"] == agent)
        assert [next(events) for _ in range(4)] == ["agent:status", "agent:started", "agent:status", f"agent:{outcome}"]


def test_agents_use_the_provider_that_they_name(api, three, providers, gateways):
    found = {"openai": providers(), "anthropic": providers()}
    gateways(list(three), providers={"openai": found["openai"], "anthropic": anthropic_provider(found["anthropic"])},
             models={"*": ["openai/*", "anthropic/*"]})
    for name, path in ("openai", "/v1/chat/completions"), ("anthropic", "/v1/messages"):
        agent = create_agent(api, f"{name}-poet", provider=name, model="big")
        result = api.post(f"{COMPAT}/api/agents/{agent}/execute", {"input": "ferns"})
        assert "You said: ferns" in json.dumps(result["output"]), json.dumps(result)
        assert [request.path for request in found[name].seen] == [path]


def test_an_agent_continues_a_list_of_messages(api, three, providers, gateways):
    gateways(list(three), providers={"openai": (provider := providers())}, models={"*": ["openai/*"]})
    agent = create_agent(api, "talker", provider="openai", model="big")
    messages = [{"role": "user", "content": "moss"}, {"role": "assistant", "content": "Go on."}, {"role": "user", "content": "ferns"}]
    result = api.post(f"{COMPAT}/api/agents/{agent}/execute", {"input": messages})
    assert "You said: ferns" in json.dumps(result["output"]), json.dumps(result)
    assert provider.seen[-1].body["messages"][-3:] == messages


def test_the_cost_of_a_list_of_messages_is_estimated(api, three, providers, gateways):
    gateways(list(three), providers={"openai": (provider := providers())}, models={"*": ["openai/*"]})
    api.send("PUT", "/api/prices/big", {"input": 2, "output": 8}).raise_for_status()
    estimate = api.post("/api/costs/estimate", {"model": "big", "messages": [{"role": "user", "content": "moss on stone"}]})
    assert estimate["prompt_cost"] == pytest.approx(estimate["prompt_tokens"] * 2 / 1e6) and estimate["prompt_tokens"] > 0
    assert not provider.seen


@both_prefixes
def test_saved_logs_are_filtered_by_level(api, prefix):
    for level in "info", "error":
        api.post("/api/logs", {"level": level, "message": f"{level} at {prefix}/", "metadata": {"disk": 2}})
    found = api.get(f"{prefix}/api/logs?level=error")
    lines = found["logs"] if prefix else found
    assert {line["level"] for line in lines} == {"error"}
    assert pick(lines[0], ["message", "metadata"]) == {"message": f"error at {prefix}/", "metadata": {"disk": 2}}

"""The `task_defaults` of a manifest apply to the agent's tasks, however they were started (docs/reference/agents.md)."""

import uuid

import pytest
from hypha_cluster.testing import LocalCluster

from support.cluster import poll
from support.journal import Holder, attempt, begin, step
from support.world import call, respond

DURABLE = {"timeout_ms": 366 * 86_400_000, "lease_ms": 60_000, "strict": True}


def register(node, agent: str, defaults) -> dict:
    return call(node, "PUT", f"/api/agents/{agent}?ack=mem:3", {"capabilities": [agent], "task_defaults": defaults})


def settings(holder: Holder) -> dict:
    view = holder.view()
    assert holder.task.get("strict", False) == view["strict"]
    return {name: view.get(name) for name in DURABLE}


def start(node, way: str, agent: str, **own):
    work = {"id": "run", "capability" if way.endswith("capability") else "agent_id": agent} | own
    if way.startswith("task"):
        recipient = {"skills_required": [agent]} if way.endswith("capability") else {"assigned_to": agent}
        call(node, "POST", "/api/tasks", {"description": "work", "created_by": agent} | recipient | own)
    elif way == "call":
        Holder.of_step(node).append(begin("call", "call#1", steps=[work]))
    else:
        call(node, "POST", "/api/executions?wait_ms=0", {"steps": [work]})


def test_a_patch_replaces_or_removes_the_whole_object(three):
    assert register(three[0], "ada", DURABLE)["task_defaults"] == DURABLE
    assert call(three[0], "PATCH", "/api/agents/ada", {"price": 1})["task_defaults"] == DURABLE
    patched = call(three[0], "PATCH", "/api/agents/ada", {"task_defaults": {"timeout_ms": 5}})
    assert patched["task_defaults"] == {"timeout_ms": 5, "strict": False}
    assert respond(three[0], "PATCH", "/api/agents/ada", {"task_defaults": {"priority": 1}}).status_code == 400
    assert "task_defaults" not in call(three[0], "PATCH", "/api/agents/ada", {"task_defaults": None})


@pytest.mark.parametrize("way", ["step", "step by capability", "call", "task", "task by capability"])
@pytest.mark.parametrize("own", [{}, {"timeout_ms": 7_000_000, "lease_ms": 90_000}], ids=["plain", "own settings"])
def test_they_apply_where_work_that_is_already_waiting_sets_none(three, way, own):
    holder = Holder(three[1], uuid.uuid4().hex)
    register(three[0], holder.agent, None)
    start(three[0], way, holder.agent, **own)
    register(three[0], holder.agent, DURABLE)
    assert settings(holder.take()) == DURABLE | own
    holder.append(attempt(), step("one#1"))
    holder.complete()
    assert settings(holder) == DURABLE | own


def test_a_timeout_of_the_agent_ends_an_attempt(three):
    holder = Holder(three[0], uuid.uuid4().hex)
    register(three[0], holder.agent, {"timeout_ms": 300})
    start(three[0], "task", holder.agent, max_attempts=1)
    holder.take()
    assert poll(lambda: holder.view().get("failure"), 20, "it has failed")["code"] == "timeout"


@pytest.mark.parametrize("way", ["step", "task"])
def test_a_deployment_changes_no_running_attempt_and_a_strict_task_stays_strict(three, way):
    holder = Holder(three[0], uuid.uuid4().hex)
    relaxed, shorter = DURABLE | {"strict": False}, DURABLE | {"timeout_ms": 1_000_000}
    register(three[0], holder.agent, relaxed)
    start(three[0], way, holder.agent)
    for number, (current, deployed) in enumerate([(relaxed, shorter), (shorter, relaxed), (DURABLE, None)]):
        holder.take()
        register(three[0], holder.agent, deployed)
        holder.append(attempt(), step(f"step#{number}"))
        assert settings(holder) == current
        holder.fail(lost=True, returned=True)
    assert [it["name"] for it in holder.take().steps()] == ["step#0", "step#1", "step#2"]


def test_a_minority_grants_neither_the_task_of_a_strict_agent_nor_its_key(tmp_path):
    with LocalCluster(tmp_path) as cluster:
        majority, minority = cluster.nodes[0].client("ada"), cluster.nodes[2].client("ada")
        majority.request("PUT", "/api/agents/ada?ack=mem:3", {"capabilities": ["sums"], "task_defaults": DURABLE})
        cluster.partition([cluster.nodes[2]])
        minority.request("POST", "/api/executions?wait_ms=0", {"id": "any", "steps": [{"id": "run", "capability": "sums"}]})
        minority.request("POST", "/api/agents/ada/execute?wait_ms=0", {"id": "keyed", "concurrency_key": "k"})
        assert minority.request("POST", "/api/tasks/claim", {"wait_ms": 2_000}) == []
        assert "key" in str(minority.request("GET", "/api/executions/keyed")["waiting"])
        cluster.heal()
        tasks = [majority.request("POST", "/api/tasks/claim", {"wait_ms": 20_000})[0] for _ in range(2)]
        assert sorted((it["id"], it["strict"]) for it in tasks) == [("any:run", True), ("keyed:answer", True)]

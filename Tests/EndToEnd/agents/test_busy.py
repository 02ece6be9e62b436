"""An agent is `busy` while it holds a claim. The status is derived at every node, and is never stored."""

import uuid

import pytest

from support.agents import Worker, introduce
from support.cluster import poll
from support.executions import Run
from support.history import eventually, items
from support.world import call


@pytest.fixture
def agent(three) -> str:
    """A registered agent with its name as its only capability."""
    name = f"agent-{uuid.uuid4().hex[:8]}"
    introduce(three[0], name, name)
    return name


def assign(node, agent: str):
    call(node, "POST", "/api/tasks", {"description": "dig", "created_by": "boss", "assigned_to": agent})


def claim(node, agent: str) -> dict:
    return call(node, "POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": 20_000})[0]


def complete(node, agent: str, task: dict):
    call(node, "POST", f"/api/tasks/{task['id']}/complete", {"agent_id": agent, "token": task["token"], "result": 1})


def expect(nodes, agent: str, status: str, claimed_tasks: int):
    """Waits until the manifest, the registry and the filter by status agree at every node."""
    def shown(node):
        views = [call(node, "GET", f"{root}/agents/{agent}") for root in ("/api", "/compat/registry")]
        listed = [word for word in ("active", "busy", "away") if call(node, "GET", f"/api/agents?capability={agent}&status={word}")]
        return views[0]["status"], views[1]["status"] == "busy", [view.get("claimed_tasks") for view in views], listed

    for node in nodes:
        eventually(lambda: shown(node), (status, status == "busy", [claimed_tasks] * 2, [status]), f"{node.name} shows {status}")


def test_an_agent_is_busy_until_its_last_task_or_step_ends(three, agent):
    assign(three[0], agent)
    task = claim(three[1], agent)
    expect(three, agent, "busy", 1)
    Run(three[2], [{"id": "dig", "agent_id": agent}])
    step = claim(three[0], agent)
    expect(three, agent, "busy", 2)
    complete(three[1], agent, task)
    expect(three, agent, "busy", 1)
    complete(three[0], agent, step)
    expect(three, agent, "active", 0)
    assert agent not in [event["data"]["agent_id"] for event in items(three[0], "/api/events/topic/AgentStatusUpdates")]


def test_an_agent_whose_worker_dies_does_not_stay_busy(three, agent):
    worker = Worker(three[1], agent)
    assign(three[0], agent)
    poll(lambda: worker.receive(20)["type"] == "task", 20, "the worker has the task")
    expect(three, agent, "busy", 1)
    worker.socket.close_socket()
    expect(three, agent, "active", 0)


@pytest.mark.parametrize("method", ["PUT", "PATCH"])
def test_sending_back_a_busy_manifest_does_not_store_the_status(three, agent, method):
    assign(three[0], agent)
    task = claim(three[0], agent)
    expect(three, agent, "busy", 1)
    manifest = call(three[2], "GET", f"/api/agents/{agent}")
    complete(three[0], agent, task)
    expect(three, agent, "active", 0)
    call(three[2], method, f"/api/agents/{agent}?ack=mem:3", manifest | {"description": "digs"})
    expect(three, agent, "active", 0)
    assert call(three[0], "GET", f"/api/agents/{agent}")["description"] == "digs"


def test_a_claim_does_not_change_a_status_that_the_agent_has_set(three, agent):
    assign(three[0], agent)
    task = claim(three[0], agent)
    call(three[0], "PATCH", f"/api/agents/{agent}", {"status": "away"})
    expect(three, agent, "away", 1)
    call(three[0], "PATCH", f"/api/agents/{agent}", {"status": "busy"})
    complete(three[0], agent, task)
    expect(three, agent, "busy", 0)

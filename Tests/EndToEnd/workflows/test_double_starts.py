"""Both sides of a partition start one id differently (docs/reference/workflows.md#two-starts-of-one-execution)."""

import pytest

from support.cluster import poll
from support.world import call, settle

SHIP = {"id": "ship", "agent_id": "nobody"}


def undoable(name: str) -> dict:
    return {"id": name, "agent_id": name, "undo": {"agent_id": f"undo_{name}", "input": f"{{{{{name}.output}}}}"}}


def start(node, steps, input=None):
    call(node, "PUT", "/api/workflows/w", {"steps": steps})
    call(node, "POST", "/api/workflows/w/execute?wait_ms=0", {"id": "e", "input": input})


def claim(node, agent: str) -> dict:
    return poll(lambda: call(node, "POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": 500}), 20, f"{agent} has a task")[0]


def complete(node, agent: str, task: dict):
    call(node, "POST", f"/api/tasks/{task['id']}/complete", {"agent_id": agent, "token": task["token"], "result": agent})


def reach(node, status: str) -> dict:
    return poll(lambda: (run := call(node, "GET", "/api/executions/e"))["status"] == status and run, 20, f"it is {status}")


def expect_reports(node, details: set[str]):
    def reported():
        events = call(node, "GET", "/api/events/topic/hypha.cluster")
        return {event["data"]["detail"] for event in events if event["data"].get("kind") == "double_start"}

    poll(lambda: reported() == details, 20, "the lost start is reported")


@pytest.mark.parametrize("is_late", [False, True])
def test_a_cancellation_undoes_a_step_that_only_the_lost_version_has(world, is_late):
    a, b = world.launch("a b")
    world.cut([a], [b])
    start(b, [undoable("charge"), SHIP])
    task = claim(b, "charge")
    if not is_late:
        complete(b, "charge", task)
    start(a, [undoable("reserve"), SHIP])
    world.heal()
    settle([a, b])
    call(a, "POST", "/api/executions/e/cancel")
    if is_late:
        complete(a, "charge", task)
    undo = claim(a, "undo_charge")
    assert undo["input"] == "charge"
    complete(a, "undo_charge", undo)
    assert {step["id"]: step.get("undo_status") for step in reach(a, "cancelled")["steps"]}["charge"] == "completed"
    expect_reports(a, {"", "charge"})


@pytest.mark.parametrize("step, input, details", [("other", 1, {""}), ("pay", 2, {"", "pay"})])
def test_a_later_start_does_not_change_a_completed_execution(world, step, input, details):
    a, b = world.launch("a b")
    world.cut([a], [b])
    start(a, [undoable("pay")], 1)
    complete(a, "pay", claim(a, "pay"))
    before = reach(a, "completed")
    start(b, [undoable(step)], input)
    world.heal()
    settle([a, b])
    for node in a, b:
        after = call(node, "GET", "/api/executions/e")
        for field in "status", "input", "output", "completed_at":
            assert after[field] == before[field]
    expect_reports(a, details)

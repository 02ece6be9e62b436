"""Both sides of a partition start one id differently (docs/reference/workflows.md#two-starts-of-one-execution)."""

import pytest

from support.cluster import poll
from support.world import call, respond, settle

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


@pytest.mark.parametrize("step, input", [("other", 1), ("pay", 2)])
def test_a_later_start_does_not_change_a_completed_execution(world, step, input):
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
    expect_reports(a, {""})


def statuses(node) -> dict:
    return {step["id"]: step["status"] for step in call(node, "GET", "/api/executions/e")["steps"]}


@pytest.mark.parametrize("lost, input", [
    ({"approve": {}}, 5000), ({"approve": {"within_ms": 100, "else": "approve"}}, 5), ({"agent_id": "forger"}, 5),
], ids=["input", "timeout", "agent"])
def test_an_approval_of_a_lost_start_does_not_release_a_payment(world, lost, input):
    pay = {"id": "pay", "agent_id": "bank", "depends_on": ["ok"]}
    a, b = world.launch("a b")
    world.cut([a], [b])
    start(b, [{"id": "ok"} | lost, pay], 5)
    if "agent_id" in lost:
        token = claim(b, "forger")["token"]
        call(b, "POST", "/api/tasks/e:ok/complete", {"agent_id": "forger", "token": token, "result": {"approved": True}})
    elif not lost["approve"]:
        call(b, "POST", "/api/executions/e/steps/ok/answer", {"approved": True})
    poll(lambda: statuses(b)["ok"] == "completed", 20, "the lost start has its approval")
    start(a, [{"id": "ok", "approve": {}}, pay], input)
    world.heal()
    settle([a, b])
    assert call(a, "POST", "/api/tasks/claim", {"agent_id": "bank", "wait_ms": 1000}) == []
    call(a, "POST", "/api/executions/e/steps/ok/answer", {"approved": True})
    assert claim(a, "bank")["input"]["initial"] == input


@pytest.mark.parametrize("lost, kept, is_undone", [
    ({"for_each": "input.a"}, {}, False), ({}, {"for_each": "input.a"}, False),
    ({"for_each": "input.a"}, {"for_each": "input.b"}, False), ({}, {"agent_id": "other"}, True),
], ids=["from-list", "to-list", "other-list", "other-agent"])
def test_void_work_is_reported_and_is_undone_only_by_the_same_undo(world, lost, kept, is_undone):
    a, b = world.launch("a b")
    world.cut([a], [b])
    start(b, [undoable("x") | lost, SHIP], {"a": [1], "b": [7]})
    complete(b, "x", claim(b, "x"))
    start(a, [undoable("x") | kept, SHIP], {"a": [1], "b": [7]})
    world.heal()
    settle([a, b])
    call(a, "POST", "/api/executions/e/cancel")
    if is_undone:
        complete(a, "undo_x", claim(a, "undo_x"))
    reach(a, "cancelled")
    expect_reports(a, {"", "x"})


def test_an_identical_step_of_a_lost_start_is_not_repeated(world):
    a, b = world.launch("a b")
    world.cut([a], [b])
    start(b, [undoable("x"), SHIP], {"a": 1, "b": 2})
    complete(b, "x", claim(b, "x"))
    start(a, [SHIP | {"agent_id": "other"}, undoable("x") | {"timeout_ms": 60_000}], {"b": 2, "a": 1})
    world.heal()
    settle([a, b])
    assert statuses(a)["x"] == "completed"
    expect_reports(a, {""})


def report(node, agent: str, task: dict, verb: str = "complete", **fields) -> int:
    return respond(node, "POST", f"/api/tasks/{task['id']}/{verb}", {"agent_id": agent, "token": task["token"]} | fields).status_code


ONCE = {"input": "{{input}}", "retry": {"attempts": 1}}


@pytest.mark.parametrize("verb, fields", [("complete", {"result": 5}), ("fail", {"retry": False})], ids=["result", "failure"])
def test_a_token_that_both_sides_issued_for_different_work_counts_for_neither(world, verb, fields):
    a, b = world.launch("a b")
    world.cut([a], [b])
    start(b, [undoable("x") | ONCE], 5)
    lost = claim(b, "x")
    start(a, [undoable("x") | ONCE], 5000)
    assert claim(a, "x")["token"] == lost["token"]
    world.heal()
    settle([a, b])
    assert report(b, "x", lost, verb, **fields) == 409
    again = claim(a, "x")
    assert (again["input"], again["attempt"]) == (5000, 1) and again["token"] > lost["token"]
    assert report(a, "x", again, result=5000) == 200
    assert reach(a, "completed")["output"] == 5000


def test_an_undo_of_a_lost_start_does_not_count_for_the_other_undo(world):
    a, b = world.launch("a b")
    world.cut([a], [b])
    undos = []
    for node, amount in (b, 5), (a, 5000):
        start(node, [undoable("x"), SHIP], amount)
        assert report(node, "x", claim(node, "x"), result=amount) == 200
        call(node, "POST", "/api/executions/e/cancel")
        undos.append(claim(node, "undo_x"))
    assert undos[0]["token"] == undos[1]["token"]
    world.heal()
    settle([a, b])
    assert report(b, "undo_x", undos[0], result=5) == 409
    again = claim(a, "undo_x")
    assert again["input"] == 5000
    complete(a, "undo_x", again)
    reach(a, "cancelled")


def test_a_request_that_both_sides_sent_under_one_correlation_id_is_sent_again(world):
    def answer(correlation, amount):
        event = {"topic": "action-results", "type": "pay.done", "source": "bank", "correlation_id": correlation}
        call(a, "POST", "/api/events", event | {"data": {"result": amount}})

    def repeated():
        return [event for event in call(a, "GET", "/api/events/topic/action-requests") if event["correlation_id"] != "e:x"]

    a, b = world.launch("a b")
    world.cut([a], [b])
    for node, amount in (b, 5), (a, 5000):
        start(node, [{"id": "x", "event": "pay"} | ONCE], amount)
        poll(lambda: call(node, "GET", "/api/events/topic/action-requests"), 20, "the request is sent")
    world.heal()
    settle([a, b])
    answer("e:x", 5)
    request = poll(repeated, 20, "the request is sent again")[0]
    assert request["data"]["input"] == 5000
    answer(request["correlation_id"], 5000)
    assert reach(a, "completed")["output"] == 5000


@pytest.mark.parametrize("is_ambiguous", [False, True])
def test_a_void_result_that_arrives_after_the_merge_is_undone(world, is_ambiguous):
    a, b = world.launch("a b")
    world.cut([a], [b])
    start(b, [undoable("x") | {"input": 1}, SHIP])
    tasks = [claim(b, "x")]
    start(a, [undoable("x") | {"input": 2}, SHIP])
    if is_ambiguous:
        tasks.append(claim(a, "x"))
    world.heal()
    settle([a, b])
    for task in tasks * 2:
        assert report(a, "x", task, result=task["input"]) == 409
    assert statuses(a)["x"] != "completed"
    call(a, "POST", "/api/executions/e/cancel")
    undone = []
    for _ in tasks:
        undo = claim(a, "undo_x")
        undone.append(undo["input"])
        complete(a, "undo_x", undo)
    assert sorted(undone) == [task["input"] for task in tasks]
    reach(a, "cancelled")


def test_a_late_result_does_not_displace_a_running_undo(world):
    a, b = world.launch("a b")
    world.cut([a], [b])
    start(b, [undoable("x") | {"input": 1}, SHIP])
    assert report(b, "x", claim(b, "x"), result=1) == 200
    start(a, [undoable("x") | {"input": 2}, SHIP])
    world.heal()
    settle([a, b])
    slow = claim(a, "x")
    call(a, "POST", "/api/executions/e/cancel")
    first = claim(a, "undo_x")
    assert report(a, "x", slow, result=2) == 200
    assert report(a, "undo_x", first) == 200
    second = claim(a, "undo_x")
    assert (first["input"], second["input"]) == (1, 2)
    complete(a, "undo_x", second)
    reach(a, "cancelled")

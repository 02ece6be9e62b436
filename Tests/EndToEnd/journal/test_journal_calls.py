"""The children of calls, and waits for events (docs/reference/journal.md, "Calls")."""

import uuid

import pytest

from support.history import eventually
from support.journal import Holder, attempt, begin, step
from support.world import call, exists, settle

NEVER = {"wait": {"topic": "never"}}
RESTART = {"name": "restart", "kind": "restart", "status": "completed"}


@pytest.fixture(params=[Holder.of_step, Holder.of_task], ids=["step", "posted"])
def caller(request, three) -> Holder:
    return request.param(three[0])


@pytest.fixture
def callee(three) -> Holder:
    return Holder(three[0], unique())


def unique() -> str:
    return f"u{uuid.uuid4().hex}"


def entry(name: str, work: dict, **fields) -> dict:
    return begin("call", name, steps=[{"id": "call", **work}], **fields)


def start(caller: Holder, name: str, work: dict, **fields) -> str:
    """Begins a call, and returns the path of its child."""
    [begun] = caller.append(entry(name, work, **fields))["entries"]
    return f"/api/executions/{begun['execution_id']}"


def end(caller: Holder, name: str, status: str):
    caller.append({"name": name, "kind": "call", "status": status})


def expect(node, child: str, status: str):
    eventually(lambda: call(node, "GET", child)["status"], status, "the status of the child")


def publish(node, topic: str, number: int, **fields):
    call(node, "POST", "/api/events", {"topic": topic, "type": "t", "source": "test", "data": {"n": number}, **fields})


def receive(caller: Holder, count: int = 1) -> list[int]:
    numbers = []
    while len(numbers) < count:
        outcomes = caller.collect()
        assert outcomes, f"only {numbers} arrived"
        numbers += [outcome["value"]["data"]["n"] for outcome in outcomes]
    return sorted(numbers)


def test_the_end_of_a_child_wakes_its_caller(caller, callee):
    start(caller, "c", {"agent_id": callee.agent, "input": "{{input}}"}, input=2)
    caller.suspend()
    callee.take().complete(callee.task["input"] * 2)
    [outcome] = caller.take().collect()
    assert (outcome["name"], outcome["status"], outcome["value"]) == ("c", "completed", 4)


def test_a_called_workflow_gets_the_priority_and_returns_its_failure(caller, callee):
    call(caller.node, "PUT", f"/api/workflows/{callee.agent}", {"steps": [{"id": "run", "agent_id": callee.agent}]})
    start(caller, "c", {"workflow": callee.agent, "priority": 7})
    assert callee.take().view()["priority"] == 7
    error = {"code": "failed", "message": "no funds", "type": "Declined", "fields": {"left": 3}, "step": "pay#1"}
    callee.fail(error=error, retry=False)
    assert [outcome["error"] for outcome in caller.collect()] == [error]


def test_a_timeout_and_a_cancelled_child_have_codes(caller):
    start(caller, "slow", {"wait": {"topic": "never", "within_ms": 1}})
    outcomes = caller.collect()
    call(caller.node, "POST", start(caller, "stopped", NEVER) + "/cancel")
    outcomes += caller.collect()
    assert [(one["status"], one["error"]["code"], one["error"]["step"]) for one in outcomes] == [
        ("failed", "timeout", "slow"), ("failed", "cancelled", "stopped")]


def test_a_reset_call_retries_its_child_unless_the_arguments_differ(caller, callee):
    work = {"agent_id": callee.agent}
    child = start(caller, "c", work, input="ann")
    callee.take().fail(retry=False)
    assert caller.collect()[0]["status"] == "failed"
    end(caller, "c", "reset")
    assert start(caller, "c", work, input="ann") == child
    callee.take().complete("paid")
    assert caller.collect()[0]["value"] == "paid"
    end(caller, "c", "reset")
    assert start(caller, "c", work, input="bob") != child


def test_only_a_detached_call_survives_a_restart_and_the_end(caller, callee):
    detached = start(caller, "detached", {"agent_id": callee.agent}, detached=True)
    stopped = [start(caller, "cancelled", NEVER, detached=True)]
    before_restart = start(caller, "attached", NEVER)
    end(caller, "cancelled", "cancelled")
    caller.append(RESTART)
    eventually(lambda: exists(caller.node, before_restart), False, "the earlier child exists")
    stopped.append(start(caller, "attached", NEVER))
    caller.complete()
    for child in stopped:
        expect(caller.node, child, "cancelled")
    callee.take().complete()
    expect(caller.node, detached, "completed")


def test_a_failure_stops_a_detached_call(caller):
    child = start(caller, "c", NEVER, detached=True)
    caller.fail(retry=False)
    expect(caller.node, child, "cancelled")


def test_a_cancellation_spares_shielded_calls(caller, callee):
    caller.append(attempt(timeout_ms=60_000), entry("plain", NEVER), entry("shielded", {"agent_id": callee.agent}, shielded=True))
    call(caller.node, "DELETE", f"/api/tasks/{caller.id}")
    eventually(lambda: [(one["name"], one["status"]) for one in caller.collect()], [("plain", "cancelled")], "the first outcome")
    callee.take().complete(1)
    eventually(lambda: [one["value"] for one in caller.collect()], [1], "the second outcome")


def test_a_delay_and_a_key_hold_a_call_back(caller, callee):
    work = {"agent_id": callee.agent, "input": "{{input}}"}
    start(caller, "late", work, input=0, delay_ms=3_600_000)
    for number in (1, 2):
        start(caller, f"c{number}", work, input=number, delay_ms=1, concurrency_key=callee.agent)
    for number in (1, 2):
        assert callee.take().task["input"] == number and callee.claim(wait_ms=200) is None
        refused = callee.try_append(entry("deadlock", NEVER, concurrency_key=callee.agent))
        assert refused.status_code == 400 and "wait forever" in refused.text
        callee.complete()


def test_one_event_ends_one_wait(caller):
    wait = {"wait": {"topic": (topic := unique())}}
    publish(caller.node, topic, 1)
    caller.append(entry("a", wait), entry("b", wait))
    assert receive(caller) == [1] and caller.collect(wait_ms=200) == []
    publish(caller.node, topic, 2)
    assert receive(caller) == [2]


def test_an_abandoned_wait_leaves_its_event_to_another(caller):
    wait = {"wait": {"topic": (topic := unique())}}
    publish(caller.node, topic, 1)
    expect(caller.node, start(caller, "loser", wait), "completed")
    start(caller, "next", wait)
    end(caller, "loser", "abandoned")
    assert receive(caller) == [1]


@pytest.mark.parametrize("waits", [2, pytest.param(100, marks=pytest.mark.soak)])
def test_an_endless_function_receives_each_event_once_and_leaves_no_children(caller, waits):
    wait, children = {"wait": {"topic": (topic := unique())}}, []
    for number in range(5 * waits):
        publish(caller.node, topic, number)
    for first in range(0, 5 * waits, waits):
        children += [start(caller, f"w{number}", wait) for number in range(waits)]
        assert receive(caller, waits) == list(range(first, first + waits))
        caller.append(RESTART)
    eventually(lambda: [child for child in children[:-waits] if exists(caller.node, child)], [], "the old children")


def test_restarts_hide_no_event_after_hundreds_of_topics(one):
    caller, prefix = Holder.of_task(one), unique()
    for number in range(401):
        publish(one, f"{prefix}.{number}", number)
    for first in range(1, 401, 50):
        caller.append(*(entry(f"w{number}", {"wait": {"topic": f"{prefix}.{number}"}}) for number in range(first, first + 50)))
        receive(caller, 50)
        caller.append(RESTART)
    publish(one, f"{prefix}.100", 401)
    for number in 0, 401:
        start(caller, f"w{number}", {"wait": {"topic": f"{prefix}.*"}})
        assert receive(caller) == [number]


@pytest.mark.soak
def test_a_restart_warns_once_it_may_hide_an_event(one):
    caller, topic = Holder.of_task(one), unique()
    waits = {"for_each": "input", "wait": {"topic": topic, "correlation_id": "{{item}}"}}

    def warnings() -> list[str]:
        return [line["message"] for line in call(one, "GET", f"/api/logs?task_id={caller.id}&level=warn")]

    for batch in range(34):
        assert warnings() == []
        orders = [f"{topic}-{batch}-{number}" for number in range(256)]
        for order in orders:
            publish(one, topic, batch, correlation_id=order)
        start(caller, "orders", waits, input=orders)
        assert len(caller.collect()[0]["consumed"]) == len(orders)
        caller.append(RESTART)
    [warning] = warnings()
    assert topic in warning and "skip" in warning
    caller.append(RESTART)
    assert warnings() == [warning]


def test_a_posted_task_is_deleted_with_its_children(three):
    caller = Holder.of_task(node := three[0])
    child = start(caller, "c", NEVER, detached=True)
    caller.complete()
    assert call(node, "GET", child)["parent_task_id"] == caller.id
    assert node.request("DELETE", f"/api/tasks?id={caller.id}").status_code == 409
    call(node, "POST", f"{child}/cancel")
    eventually(lambda: node.request("DELETE", f"/api/tasks?id={caller.id}").status_code, 200, "the deletion")
    eventually(lambda: exists(node, child), False, "the child exists")


def test_a_child_is_not_deleted_without_its_caller(caller):
    child = start(caller, "c", NEVER)
    caller.fail(retry=False)
    expect(caller.node, child, "cancelled")
    refusal = caller.node.request("DELETE", child)
    assert refusal.status_code == 409 and "is a part of" in refusal.text


def test_a_posted_task_holds_its_key_until_its_children_have_stopped(three, callee):
    caller = Holder.of_task(three[0], concurrency_key=callee.agent)
    start(caller, "c", {"agent_id": callee.agent})
    callee.take().append(attempt(timeout_ms=60_000))
    call(three[0], "POST", "/api/tasks", {
        "description": "next", "created_by": caller.agent, "assigned_to": [caller.agent], "concurrency_key": callee.agent})
    caller.complete()
    eventually(lambda: "cancellation" in callee.report("heartbeat"), True, "the child is cancelled")
    assert caller.claim(wait_ms=500) is None
    callee.fail(error={"code": "cancelled", "message": "stopped"})
    caller.take()


def test_a_restart_keeps_the_usage_of_the_children_that_it_deletes(three, callee):
    caller = Holder.of_step(node := three[0])
    child = start(caller, "c", {"agent_id": callee.agent})
    callee.take().report("complete", usage=[{"model": "m", "prompt_tokens": 5, "completion_tokens": 2}])
    caller.collect()
    path = f"/api/executions/{caller.execution}"
    before = call(node, "GET", path)["token_usage"]
    caller.append(RESTART)
    eventually(lambda: exists(node, child), False, "the child exists")
    eventually(lambda: call(node, "GET", path).get("token_usage"), before, "the usage")


def test_a_child_that_both_sides_of_a_partition_delete_counts_once(world):
    ada, bob, cyd = nodes = world.launch("ada bob cyd")
    caller, callee = Holder.of_step(ada), Holder(ada, unique())

    def spend() -> str:
        child = start(caller, "c", {"agent_id": callee.agent})
        callee.take().report("complete", usage=[{"model": "m", "prompt_tokens": 5, "completion_tokens": 2}])
        caller.collect()
        settle(nodes)
        return child

    def restart(node, child: str):
        caller.node = node
        eventually(lambda: caller.try_append(RESTART).ok, True, "the restart is acknowledged")
        eventually(lambda: exists(node, child), False, "the child exists")

    def total() -> int:
        settle(nodes)
        return call(bob, "GET", f"/api/executions/{caller.execution}")["token_usage"]["total_tokens"]

    shared = spend()
    world.cut([ada, bob], [cyd])
    restart(cyd, shared)
    restart(ada, shared)
    world.heal()
    assert total() == 7
    for expected in 14, 21:
        caller.read()
        restart(ada, spend())
        assert total() == expected


def test_a_restart_keeps_the_costs_of_a_called_workflow(three, callee):
    caller, name = Holder.of_step(node := three[0]), unique()
    call(node, "PUT", f"/api/workflows/{name}", {"steps": [{"id": "a", "agent_id": callee.agent}]})
    child = start(caller, "c", {"workflow": name})
    callee.take().report("complete", usage=[{"model": "m", "prompt_tokens": 5, "completion_tokens": 2}])
    caller.collect()
    caller.append(RESTART)
    eventually(lambda: exists(node, child), False, "the child exists")
    for proceed in caller.view, caller.suspend, lambda: caller.take().complete():
        proceed()
        eventually(lambda: [it["total_tokens"] for it in call(node, "GET", f"/api/costs?execution_id={caller.execution}")], [7], "the costs")


def test_a_called_workflow_refuses_a_retry_policy_and_reports_its_depth_as_a_limit(three):
    caller, name = Holder.of_step(three[0]), unique()
    call(caller.node, "PUT", f"/api/workflows/{name}", {"steps": [{"id": "again", "workflow": name}]})
    refusal = caller.try_append(entry("c", {"workflow": name, "retry": {"attempts": 2}}))
    assert refusal.status_code == 400 and "retry" in refusal.text
    start(caller, "c", {"workflow": name})
    assert caller.collect()[0]["error"]["code"] == "limit"


def test_a_trace_shows_the_operations(three):
    caller = Holder.of_step(three[0])
    caller.append(step("load#1", 5), entry("notify#1", NEVER))
    [run] = call(three[0], "GET", f"/api/traces/{caller.execution}")["root_node"]["children"]
    assert [(one["type"], one["name"], one["output"]) for one in run["children"]] == [("step", "load#1", 5), ("call", "notify#1", None)]


@pytest.mark.soak
def test_an_early_event_counts_after_the_log_has_evicted_it(world):
    [node] = world.launch("a", "--log-events", "1000", "--log-bytes", "4MiB")
    caller = Holder.of_step(node)
    publish(node, "payments", 1, correlation_id="order")
    publish(node, "parcels", 2)
    for number in range(300):
        publish(node, "other", number, data={"text": "x" * 40_000})
    world.elapse(3)
    caller.append(entry("a", {"wait": {"topic": "payments", "correlation_id": "order"}}), entry("b", {"wait": {"topic": "parcels"}}))
    assert receive(caller, 2) == [1, 2]


@pytest.mark.soak
def test_a_merge_keeps_common_children_stops_the_others_and_delivers_an_event_once(world):
    a, b, c = nodes = world.launch("a b c")
    caller, wait = Holder.of_step(a), {"wait": {"topic": "go"}}
    first = start(caller, "first", wait)
    fork = caller.head
    settle(nodes)
    world.cut([a], [b, c])
    common, lost = start(caller, "common", NEVER), start(caller, "lost", NEVER)
    event = str(uuid.uuid4())
    publish(a, "go", 1, id=event)
    expect(a, first, "completed")

    caller.node, caller.head = b, fork
    eventually(lambda: caller.send("heartbeat").ok or bool(caller.claim(wait_ms=200)), True, "the agent holds the task at b")
    assert start(caller, "common", NEVER) == common
    # On this side `second` takes that event, so both waits have it after the merge.
    publish(b, "go", 2)
    expect(b, first, "completed")
    second = start(caller, "second", wait)
    publish(b, "go", 1, id=event)
    expect(b, second, "completed")
    caller.append(step("longer"))
    world.heal()
    settle(nodes)
    expect(b, lost, "cancelled")
    expect(a, common, "running")
    caller.read()
    assert receive(caller, 2) == [1, 2]

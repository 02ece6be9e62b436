"""Messages to tasks and executions, and `receive` (docs/reference/journal.md#messages)."""

import copy
import uuid

import pytest

from support.journal import Holder, begin
from support.world import call, settle


@pytest.fixture(params=[Holder.of_task, Holder.of_step], ids=["posted", "step"])
def hold(request):
    return request.param


def inbox(holder: Holder) -> str:
    return f"/api/executions/{holder.execution}/messages" if ":" in holder.id else f"/api/tasks/{holder.id}/messages"


def receive(holder: Holder, count: int = 1, **fields) -> list:
    """Opens several waits at once, and returns their messages, with "timeout" for each that got none."""
    names, outcomes = [uuid.uuid4().hex for _ in range(count)], {}
    holder.append(*[begin("receive", name, **fields) for name in names])
    while len(outcomes) < count:
        entries = holder.collect()
        assert entries, f"only {outcomes} arrived"
        outcomes |= {entry["name"]: entry["error"]["code"] if "error" in entry else entry["value"] for entry in entries}
    return [outcomes[name] for name in names]


def test_early_messages_are_received_once_in_order_and_by_topic(three, hold):
    holder = hold(three[0])
    settle(list(three))
    call(three[0], "POST", inbox(holder), {"topic": "stop", "data": "now"})
    for number, node in enumerate(three):
        message = {"id": f"m{3 - number}", "data": number}
        assert [at.post(inbox(holder), message).status_code for at in (node, three[1])] == [201, 200]
    assert three[0].post(inbox(holder), message | {"data": "other"}).status_code == 409
    assert receive(holder, 4, timeout_ms=100) == [0, 1, 2, "timeout"]
    assert receive(holder, topic="stop") == ["now"]
    holder.complete()
    assert [three[0].post(inbox(holder), body).status_code for body in (message, {"data": "late"})] == [200, 409]


def test_a_message_wakes_its_task_and_an_abandoned_receive_releases_it(three, hold):
    holder = hold(three[0])
    holder.append(begin("receive", "loser"))
    holder.suspend()
    assert holder.claim(wait_ms=200) is None
    call(three[0], "POST", inbox(holder), {"data": "hello"})
    assert [entry["value"] for entry in holder.take().collect()] == ["hello"]
    holder.append(begin("receive", "loser", status="abandoned"))
    assert receive(holder) == ["hello"]


def test_a_restart_keeps_unread_messages_and_the_ids_of_received_ones(three, hold):
    holder = hold(three[0])
    for text in "ab":
        call(three[0], "POST", inbox(holder), {"id": text, "data": text})
    assert receive(holder) == ["a"]
    holder.append({"name": "restart", "kind": "restart", "status": "completed", "input": 1})
    assert three[0].post(inbox(holder), {"id": "a", "data": "a"}).status_code == 200
    assert receive(holder, 2, timeout_ms=100) == ["b", "timeout"]


def test_steps_share_the_messages_of_their_execution_and_get_their_own_before_they_are_reached(three):
    node, holder = three[0], Holder(three[0], "reader")
    steps = [{"id": "first", "agent_id": "reader"}, {"id": "second", "agent_id": "reader", "depends_on": "first"}]
    call(node, "POST", "/api/executions?wait_ms=0", {"id": "shared", "steps": steps})
    for path, text in ("tasks/shared:second", "own"), ("executions/shared", "a"), ("executions/shared", "b"):
        call(node, "POST", f"/api/{path}/messages", {"data": text})
    assert receive(holder.take()) == ["a"]
    holder.complete()
    assert receive(holder.take(), 2) == ["own", "b"]
    assert [node.post(f"/api/tasks/shared:{step}/messages", {"data": 1}).status_code for step in ("first", "third")] == [409, 404]


@pytest.mark.parametrize("target", ["agent_id", "workflow"])
def test_a_message_to_a_call_reaches_its_target_even_before_that_has_started(three, target):
    node, name = three[0], f"n{uuid.uuid4().hex}"
    call(node, "PUT", f"/api/workflows/{name}", {"steps": [{"id": "run", "agent_id": name}]})
    blocker, caller = Holder.of_step(node, {"concurrency_key": name}), Holder.of_step(node)
    [started] = caller.append(begin("call", "start#1", steps=[{"id": "call", target: name}], concurrency_key=name))["entries"]
    path, early = f"/api/executions/{started['execution_id']}/messages", {"id": "m", "data": "early"}
    call(node, "POST", path, early)
    blocker.complete()
    called = Holder(node, name).take()
    for message in early, {"data": "late"}:
        call(node, "POST", path, message)
    assert receive(called, 2) == ["early", "late"]


def test_an_execution_that_cannot_receive_refuses(three):
    run = call(three[0], "POST", "/api/executions?wait_ms=0", {"steps": [{"id": "ok", "approve": {}}]})["id"]
    refused = three[0].post(f"/api/executions/{run}/messages", {"data": 1})
    assert refused.status_code == 409 and "no agent step" in refused.text


def test_receiving_makes_room_for_more_messages(three, hold):
    holder, large = hold(three[0]), {"data": "x" * 900_000}
    assert [three[0].post(inbox(holder), large).status_code for _ in range(5)] == [201] * 4 + [507]
    receive(holder)
    assert three[0].post(inbox(holder), large).status_code == 201


def test_the_messages_of_both_sides_of_a_partition_are_kept(world):
    a, b = world.launch("a b")
    call(a, "POST", "/api/executions?wait_ms=0", {"id": "e", "steps": [{"id": "run", "agent_id": "reader"}]})
    settle([a, b])
    world.cut([a], [b])
    for node, text in (a, "a"), (b, "b"), (a, "both"), (b, "both"):
        call(node, "POST", "/api/executions/e/messages", {"id": text, "data": text})
    world.heal()
    settle([a, b])
    assert sorted(receive(Holder(b, "reader").take(), 4, timeout_ms=100)) == ["a", "b", "both", "timeout"]


def test_a_restart_on_the_losing_line_deletes_no_message(world, hold):
    a, b = world.launch("a b")
    winner, restart = hold(a), {"name": "restart", "kind": "restart"}
    call(a, "POST", inbox(winner), {"data": "both"})
    settle([a, b])
    world.cut([a], [b])
    loser = copy.copy(winner)
    loser.node = b
    call(b, "POST", inbox(loser), {"data": "loser"})
    assert receive(loser, 2) == ["both", "loser"]
    assert receive(winner) == ["both"]
    for holder in loser, loser, winner, winner, winner:
        holder.append(restart)
    world.heal()
    settle([a, b])
    assert receive(winner, 2, timeout_ms=100) == ["loser", "timeout"]

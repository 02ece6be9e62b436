"""A task whose journal has asked for cleanup ends only after it, and waiting counts toward no timeout."""

import copy
import json
import time
import uuid
from datetime import UTC, datetime, timedelta

import pytest
from websockets.sync.client import connect

from support.cluster import poll
from support.journal import Holder, attempt, begin, step
from support.world import call, settle

HOUR = 3_600_000
CANCELLED = {"code": "cancelled", "message": "stopped"}
MISMATCH = {"code": "mismatch", "message": "rent#1 was renamed"}
both_kinds = pytest.mark.parametrize("hold", [Holder.of_task, Holder.of_step], ids=["task", "step"])


@pytest.fixture
def node(one):
    return one


def new_agent(node) -> Holder:
    return Holder(node, f"a{uuid.uuid4().hex}")


def rent(holder: Holder, cleanup_ms: int = HOUR) -> Holder:
    holder.append(attempt(timeout_ms=cleanup_ms), step("rent#1"))
    return holder


def call_of(callee: Holder, name: str, **fields) -> dict:
    return begin("call", name, steps=[{"id": "call", "agent_id": callee.agent}], **fields)


def path(holder: Holder) -> str:
    return f"/api/executions/{holder.id.partition(':')[0]}" if ":" in holder.id else f"/api/tasks/{holder.id}"


def cancel(holder: Holder, force: bool = False) -> dict:
    if ":" in holder.id:
        return call(holder.node, "POST", f"{path(holder)}/cancel", {"force": force})
    return call(holder.node, "DELETE", f"{path(holder)}?force={json.dumps(force)}")


def notice(holder: Holder) -> dict:
    return poll(lambda: holder.report("heartbeat").get("cancellation"), 20, "the cancellation")


def ending(holder: Holder) -> tuple[str, str | None]:
    """The final status of its task or execution, and that of the cleanup."""
    found = call(holder.node, "GET", f"{path(holder)}?wait_ms=8000")
    return found["status"], found.get("cleanup", {}).get("status")


@both_kinds
def test_a_suspended_task_is_woken_and_its_cleanup_survives_a_loss_and_a_suspension(node, hold):
    holder, releaser = rent(hold(node)), new_agent(node)
    holder.append(begin("sleep", "sleep#1", timeout_ms=HOUR))
    holder.suspend()
    assert cancel(holder)["cleanup"] == {"status": "pending"}
    assert holder.take().task["cancellation"]["code"] == "cancelled"
    assert [entry["status"] for entry in holder.collect()] == ["cancelled"]
    holder.fail(lost=True)

    holder.take().append(call_of(releaser, "release#1", shielded=True, cleanup=True))
    holder.suspend()
    assert holder.claim(wait_ms=200) is None
    assert call(node, "GET", path(holder))["cleanup"] == {"status": "running"}
    releaser.take().complete("released")
    assert [entry["value"] for entry in holder.take().collect()] == ["released"]
    holder.fail(error=CANCELLED)
    assert ending(holder) == ("cancelled", "completed")


@both_kinds
def test_a_cancellation_before_the_first_entry_ends_the_task_at_once(node, hold):
    holder = hold(node)
    cancel(holder)
    assert holder.try_append(attempt(timeout_ms=HOUR)).status_code == 409
    assert ending(holder) == ("cancelled", None)


def test_a_deadline_ends_a_retry_delay_and_leads_to_cleanup(node):
    deadline = (datetime.now(UTC) + timedelta(seconds=3)).isoformat(timespec="milliseconds")
    holders = {"expired": rent(Holder.of_task(node, deadline_at=deadline)), "failed": rent(Holder.of_step(node, {"timeout_ms": 3_000}))}
    for holder in holders.values():
        holder.fail(retry_after_ms=HOUR)
    for status, holder in holders.items():
        assert holder.take().task["cancellation"]["code"] == "deadline"
        holder.append(step("release#1", cleanup=True))
        holder.fail(error=CANCELLED | {"code": "deadline"})
        assert ending(holder) == (status, "completed")


def test_a_paused_step_is_woken_and_its_failed_cleanup_is_shown(node):
    holder, bug = rent(Holder.of_step(node)), {"code": "bug", "message": "no such machine"}
    holder.fail(error=bug, pause=True)
    cancel(holder)
    holder.take().fail(error=bug)
    assert ending(holder) == ("cancelled", "failed")
    assert "the cleanup of run has failed: no such machine" in call(node, "GET", path(holder))["error"]["message"]


@pytest.mark.parametrize("remedy", ["rollback", "resume", "force"])
@pytest.mark.parametrize("report", [{"pause": True}, {"error": MISMATCH}], ids=["bug", "mismatch"])
def test_a_bad_deployment_pauses_the_cleanup(node, report, remedy):
    holder = rent(Holder.of_step(node))
    holder.fail(lost=True)
    cancel(holder)
    holder.take(version="bad").fail(**report)
    assert holder.claim(wait_ms=200, version="bad") is None
    found = call(node, "GET", path(holder))
    assert (found["status"], found["cleanup"]) == ("paused", {"status": "pending"})
    assert "a forced cancellation skips" in found["waiting"][0]["why"]
    if remedy == "force":
        cancel(holder, force=True)
    else:
        if remedy == "resume":
            call(node, "POST", f"{path(holder)}/resume")
        holder.take(version="good" if remedy == "rollback" else "bad").append(step("release#1", shielded=True))
        holder.fail(error=CANCELLED)
    assert ending(holder) == ("cancelled", "skipped" if remedy == "force" else "completed")


def test_a_pause_after_the_deadline_does_not_use_up_the_time_limit(node):
    holder = rent(Holder.of_step(node, {"timeout_ms": 2_000}), cleanup_ms=1_500)
    notice(holder)
    holder.fail(error=MISMATCH, pause=True)
    assert holder.claim(wait_ms=3_500) is None
    holder.take(version="good").fail(error=CANCELLED | {"code": "deadline"})
    assert ending(holder) == ("failed", "completed")


@pytest.mark.parametrize("shielded", [True, False])
def test_a_paused_callee_does_not_use_up_the_time_limit(node, shielded):
    holder, callee = rent(Holder.of_step(node), cleanup_ms=1_500), new_agent(node)
    holder.append(call_of(callee, "release#1", shielded=shielded))
    rent(callee.take())
    holder.report("heartbeat", waiting=True)
    cancel(holder)
    notice(holder if shielded else callee)
    callee.fail(pause=True)
    assert callee.claim(wait_ms=3_500) is None
    assert holder.view()["status"] == "claimed"
    cancel(holder, force=True)


@both_kinds
def test_a_task_that_does_not_stop_is_offered_once_more_and_then_times_out(node, hold):
    holder = rent(hold(node), cleanup_ms=1_000)
    cancel(holder)
    assert holder.take().task["cancellation"]["code"] == "cancelled"
    assert ending(holder) == ("cancelled", "timed_out")
    assert holder.try_append(step("release#1")).status_code == 409


@both_kinds
def test_an_outage_of_the_workers_does_not_use_up_the_time_limit(node, hold):
    holder, releaser = rent(hold(node), cleanup_ms=2_000), new_agent(node)
    cancel(holder)
    notice(holder)
    holder.append(call_of(releaser, "release#1", shielded=True))
    holder.suspend()
    poll(lambda: holder.view()["cleanup"] == {"status": "pending"}, 20, "the limit has passed")
    releaser.take().complete("released")
    assert [entry["value"] for entry in holder.take().collect()] == ["released"]
    holder.fail(error=CANCELLED)
    assert ending(holder) == ("cancelled", "completed")


@pytest.mark.parametrize("hold", [
    lambda node: Holder.of_task(node, max_attempts=1), lambda node: Holder.of_step(node, retry={"attempts": 1}),
], ids=["task", "step"])
def test_the_timeout_of_the_last_attempt_leads_to_cleanup(node, hold):
    holder = rent(hold(node))
    for cleanup in [], [step("release#1", cleanup=True)]:
        if cleanup:
            assert "cancellation" not in holder.take().task
        holder.fail(error={"code": "timeout", "message": "too slow"})
        assert holder.take().task["cancellation"]["code"] == "deadline"
        holder.append(attempt(timeout_ms=HOUR), *cleanup)
        holder.fail(error=CANCELLED | {"code": "deadline"})
        assert ending(holder) == ("failed", "completed")
        assert call(node, "GET", path(holder))["failure"]["code"] == "timeout"
        assert node.post(f"{path(holder)}/retry", {}).status_code in ((409,) if cleanup else (200, 202))


@both_kinds
def test_a_child_cleans_up_before_its_caller_gets_its_outcome(node, hold):
    parent, child = rent(hold(node)), new_agent(node)
    parent.append(call_of(child, "train#1"))
    rent(child.take())
    cancel(parent)
    notice(child)
    assert parent.collect(wait_ms=200) == []
    child.fail(error=CANCELLED)
    assert [entry["error"]["code"] for entry in parent.collect()] == ["cancelled"]


@pytest.mark.parametrize("give_up", [
    lambda parent: parent.append({"name": "train#1", "kind": "call", "status": "abandoned"}), lambda parent: parent.fail(retry=False),
], ids=["race", "failure"])
def test_a_child_that_is_no_longer_needed_cleans_up(node, give_up):
    parent, child, releaser = rent(Holder.of_step(node)), new_agent(node), new_agent(node)
    parent.append(call_of(child, "train#1"))
    rent(child.take())
    give_up(parent)
    notice(child)
    child.append(call_of(releaser, "release#1", shielded=True))
    releaser.take().complete()
    child.collect()
    child.fail(error=CANCELLED)
    assert ending(child) == ("cancelled", "completed")


@both_kinds
def test_force_skips_the_cleanup_of_a_whole_tree(node, hold):
    parent, child = rent(hold(node)), new_agent(node)
    parent.append(call_of(child, "train#1"))
    rent(child.take())
    cancel(parent)
    notice(child)
    cancel(parent, force=True)
    assert ending(parent) == ending(child) == ("cancelled", "skipped")


def test_a_failed_step_leads_to_the_cleanup_of_its_sibling_and_then_to_undos(node):
    booker, trainer, checker = (new_agent(node) for _ in range(3))
    call(node, "POST", "/api/executions?wait_ms=0", {"steps": [
        {"id": "book", "agent_id": booker.agent, "undo": {"agent_id": booker.agent}},
        {"id": "train", "agent_id": trainer.agent, "depends_on": ["book"]},
        {"id": "check", "agent_id": checker.agent, "depends_on": ["book"]},
    ]})
    booker.take().complete()
    rent(trainer.take())
    checker.take().fail(reason="bad data", retry=False)
    notice(trainer)
    assert booker.claim(wait_ms=200) is None
    assert node.request("DELETE", path(trainer)).status_code == 409
    trainer.fail(error=CANCELLED)
    booker.take().complete()
    assert ending(trainer) == ("failed", "completed")
    execution = call(node, "GET", path(trainer))
    assert execution["error"]["message"] == "check: bad data"
    assert [found["status"] for found in execution["steps"]] == ["completed", "cancelled", "failed"]


def test_a_concurrency_key_is_held_during_cleanup(node):
    successor = new_agent(node)
    key = {"concurrency_key": successor.agent}
    holder = rent(Holder.of_step(node, key))
    call(node, "POST", "/api/executions?wait_ms=0", {"steps": [{"id": "run", "agent_id": successor.agent}], **key})
    holder.suspend()
    cancel(holder)
    assert successor.claim(wait_ms=500) is None
    holder.take().fail(error=CANCELLED)
    successor.take()


def test_a_websocket_is_told_to_clean_up_and_then_to_stop(node):
    holder = rent(Holder.of_task(node))
    holder.suspend()
    with connect(f"{node.ws_url}?agent={holder.agent}", proxy=None) as socket:
        def next_push() -> dict:
            frames = (json.loads(socket.recv(timeout=20)) for _ in range(100))
            return next(frame for frame in frames if frame["type"] in ("task", "cancelling", "cancel"))

        socket.send(json.dumps({"type": "work", "max": 1}))
        assert next_push()["type"] == "task"
        cancel(holder)
        pushed = next_push()
        assert (pushed["type"], pushed["task"], sorted(pushed["data"])) == ("cancelling", holder.id, ["code", "expires_at", "message"])
        assert cancel(holder, force=True)["cleanup"] == {"status": "skipped"}
        assert next_push()["type"] == "cancel"


@both_kinds
def test_work_that_was_cancelled_across_a_partition_cleans_up_even_without_its_coordinator(world, hold):
    ada, bob, cyd = world.launch("ada bob cyd")
    holder = hold(ada)
    settle([ada, bob, cyd])
    world.cut([ada, bob], [cyd])
    rent(holder).suspend()
    holder.node = cyd
    cancel(holder)
    assert ending(holder) == ("cancelled", None)
    ada.kill()
    world.heal()
    settle([bob, cyd])
    assert holder.take().task["cancellation"]["code"] == "cancelled"
    holder.fail(error=CANCELLED)
    assert ending(holder) == ("cancelled", "completed")


def test_a_forced_cancellation_holds_after_a_merge_and_shows_the_steps_of_both_sides(world):
    ada, bob, cyd = nodes = world.launch("ada bob cyd")
    holders = [rent(hold(ada)) for hold in (Holder.of_task, Holder.of_step)]
    settle(nodes)
    world.cut([ada, bob], [cyd])
    for holder in holders:
        twin, holder.node = copy.copy(holder), cyd
        twin.append(step("pack#1"))
        cancel(twin, force=True)
        holder.append(step("ship#1"))
        holder.append(step("bill#1"))
    world.heal()
    settle(nodes)
    for holder in holders:
        assert ending(holder) == ("cancelled", "skipped")
        assert holder.try_append(step("late#1")).status_code == 409
        steps = holder.steps()
        assert sorted(found["name"] for found in steps) == ["bill#1", "pack#1", "rent#1", "ship#1"]
        assert [found["name"] for found in steps if found.get("superseded")] in (["pack#1"], ["ship#1", "bill#1"])


def test_a_cancellation_that_arrives_before_its_coordinator_is_found_dead_leads_to_cleanup(world):
    ada, bob, cyd = nodes = world.launch("ada bob cyd")
    # Each survivor takes over some of them.
    holders = [Holder.of_task(ada) for _ in range(8)]
    settle(nodes)
    world.cut([ada, bob], [cyd])
    for holder in holders:
        rent(holder).suspend()
        holder.node = cyd
        cancel(holder)
    settle([ada, bob])
    # A node that starts links sooner than a failure is detected.
    cyd.kill()
    world.heal()
    ada.kill()
    cyd.start()
    settle([bob, cyd])
    for holder in holders:
        assert holder.take().task["cancellation"]["code"] == "cancelled"


def test_a_cancellation_and_an_ending_on_another_side_agree_on_status_and_line(world):
    ada, bob, cyd = nodes = world.launch("ada bob cyd")
    shipped, failed, missed = ([rent(hold(ada)) for hold in (Holder.of_task, Holder.of_step)] for _ in range(3))

    def refund(holder: Holder):
        holder.append(step("refund#1", cleanup=True))
        holder.fail(error=CANCELLED)

    def outcome(holder: Holder) -> tuple:
        return *ending(holder), [found["name"] for found in holder.steps() if found["status"] == "completed" and not found.get("superseded")]

    settle(nodes)
    world.cut([ada, bob], [cyd])
    for holder in shipped + failed + missed:
        twin = copy.copy(holder)
        # The side that takes over has the higher token.
        holder.node = cyd
        cancel(twin)
        if holder not in missed:
            notice(twin)
            refund(twin)
            assert ending(twin) == ("cancelled", "completed")
    for holder in shipped:
        holder.append(step("ship#1"))
        holder.complete()
        assert ending(holder) == ("completed", None)
    for holder in failed + missed:
        holder.report("heartbeat")
        holder.append(step("ship#1", status="failed", error={"code": "failed", "message": "down"}))
        holder.fail(retry=False, operations=["ship#1"])
        assert ending(holder) == ("failed", None)
    world.heal()
    settle(nodes)

    completed, cancelled = ("completed", None, ["rent#1", "ship#1"]), ("cancelled", "completed", ["rent#1", "refund#1"])
    for holder in failed + shipped:
        assert outcome(holder) == (completed if holder in shipped else cancelled)
    for holder in missed:
        assert holder.take().task["cancellation"]["code"] == "cancelled"
        assert holder.read()[-1]["status"] == "reset"
        refund(holder)
        assert outcome(holder) == cancelled


def test_waiting_does_not_count_toward_the_timeout(node):
    holder = Holder.of_task(node, timeout_ms=1_500, max_attempts=1)
    holder.report("heartbeat", waiting=True)
    time.sleep(2)
    holder.report("heartbeat", waiting=False)
    assert ending(holder) == ("failed", None)
    assert holder.view()["reason"] == "timeout"


def test_the_loss_of_too_many_workers_leads_to_cleanup(node):
    for holder in rent(Holder.of_task(node, max_attempts=1)), rent(Holder.of_step(node, retry={"attempts": 1})):
        for _ in range(11):
            assert "cancellation" not in holder.task
            holder.fail(lost=True)
            holder.take()
        assert holder.task["cancellation"]["code"] == "cancelled"
        holder.fail(error=CANCELLED)
        assert ending(holder) == ("failed", "completed")
        assert call(node, "GET", path(holder))["failure"]["code"] == "failed"


def test_the_time_limit_counts_only_once_the_callee_has_its_task(node):
    holder, releaser = rent(Holder.of_step(node), cleanup_ms=1_000), new_agent(node)
    holder.append(call_of(releaser, "release#1", shielded=True))
    holder.suspend()
    cancel(holder)
    for _ in range(3):
        holder.take().suspend()
    releaser.take()
    holder.take()
    assert ending(holder) == ("cancelled", "timed_out")


def test_an_idle_node_cancels_the_children_of_a_task(make_cluster):
    [node] = make_cluster(1).start()
    parent = Holder.of_task(node)
    [begun] = parent.append(call_of(new_agent(node), "train#1"))["entries"]
    cancel(parent)
    poll(lambda: call(node, "GET", f"/api/executions/{begun['execution_id']}")["status"] == "cancelled", 5, "the child is cancelled")

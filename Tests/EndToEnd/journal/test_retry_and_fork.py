"""A retry continues failed work under the same ids, and a fork copies its outcomes (docs/reference/journal.md)."""

import copy
import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import hypha_cluster as sdk
import pytest
from hypha_cluster.testing import serving

from support.cluster import poll
from support.commands import hypha, succeeded
from support.executions import ONCE, Run
from support.journal import Holder, attempt, begin, step
from support.world import call, respond, settle

ORDER = [{"id": "charge", "agent_id": "@bank"}, {"id": "ship", "agent_id": "@post", "depends_on": ["charge"], **ONCE}]
DOWN = {"message": "the carrier is down", "type": "ConnectionError", "traceback": "File orders.py, line 7\n  ship()"}
KINDS = pytest.mark.parametrize("hold", [Holder.of_task, Holder.of_step], ids=["task", "step"])


def failed_order(node, receipt="paid", **fields) -> Run:
    run = Run(node, ORDER, **fields)
    run.do("bank", result=receipt)
    run.do("post", "fail")
    assert run.ended()["status"] == "failed"
    return run


def path_of(holder: Holder) -> str:
    return f"/api/executions/{holder.execution}" if ":" in holder.id else f"/api/tasks/{holder.id}"


def await_status(nodes, path: str, status: str):
    poll(lambda: all(call(node, "GET", path)["status"] == status for node in nodes), 30, f"{path} is {status}")


def fail_shipping(holder: Holder, **report) -> str:
    holder.append(attempt(), step("charge#1", "paid"), step("ship#1", status="failed", error=DOWN))
    holder.fail(retry=False, error=DOWN, operations=["ship#1"], **report)
    await_status([holder.node], path_of(holder), "failed")
    return path_of(holder)


def operations(holder: Holder) -> list[str]:
    return [found["name"] for found in holder.steps() if found["kind"] != "attempt"]


# Workflows in JSON

def test_each_retry_gives_the_failed_step_all_its_attempts_again(one):
    run = Run(one, [ORDER[0], ORDER[1] | {"retry": {"attempts": 2}}])
    run.do("bank")
    for retries in (1, 2):
        for _ in range(2):
            run.do("post", "fail", retry_after_ms=0)
        assert run.ended()["status"] == "failed"
        assert [(found["status"], found["retries"]) for found in (run.post("retry"), run.post("retry"))] == [("running", retries)] * 2
    assert run.id in [found["id"] for found in call(one, "GET", "/api/executions?status=running")]
    [task] = run.claim("post")
    assert (task["id"], task["attempt"]) == (f"{run.id}:ship", 5)
    run.report("post", task)
    assert run.ended()["status"] == "completed" and run.step("charge")["attempt"] == 1


def test_a_list_continues_at_its_failed_element(one):
    run = Run(one, [{"id": "each", "agent_id": "@a", "for_each": "input", "input": "{{item}}", "max_parallel": 1, **ONCE}], [1, 2, 3])
    run.do("a", result="first")
    run.do("a", "fail")
    run.ended()
    run.post("retry")
    assert [run.do("a", result="later") for _ in range(2)] == [2, 3]
    assert run.ended()["output"] == ["first", "later", "later"]


def test_the_failed_child_and_its_cancelled_sibling_continue(one):
    name = f"w{uuid.uuid4().hex}"
    call(one, "PUT", f"/api/workflows/{name}", {"steps": [
        {"id": "charge", "agent_id": "{{input}}"}, {"id": "ship", "agent_id": "{{input}}", "depends_on": ["charge"], **ONCE}]})
    run = Run(one, [{"id": "each", "workflow": name, "for_each": "input", "input": "@{{item}}", "max_parallel": 2}], ["a", "b"])
    for agent in "ab":
        run.do(agent)
    before = {agent: run.claim(agent)[0] for agent in "ab"}
    run.report("a", before["a"], "fail")
    run.ended()
    refusal = respond(one, "POST", f"/api/executions/{before['a']['execution_id']}/retry")
    assert refusal.status_code == 409 and run.id in refusal.text
    run.post("retry")
    for agent in "ab":
        [task] = run.claim(agent)
        assert task["id"] == before[agent]["id"]
        run.report(agent, task)
    assert run.ended()["status"] == "completed"


def test_a_wait_that_has_timed_out_waits_again(one):
    run = Run(one, [{"id": "paid", "wait": {"topic": "@paid", "within_ms": 50}}])
    assert run.ended()["status"] == "failed"
    call(one, "POST", "/api/events", {"topic": f"{run.id}paid", "type": "paid", "source": "bank", "data": 1})
    run.post("retry")
    assert run.ended()["status"] == "completed"


def test_a_rejected_approval_is_requested_again(one):
    run = Run(one, [{"id": "review", "approve": {}}])
    run.post("steps/review/answer", {"approved": False})
    run.ended()
    run.post("retry")
    run.post("steps/review/answer", {"approved": True})
    assert run.ended()["status"] == "completed"


def test_an_undone_or_running_execution_is_not_retried(one):
    run = Run(one, [ORDER[0] | {"undo": {"agent_id": "@bank"}}, ORDER[1]])
    assert respond(one, "POST", f"/api/executions/{run.id}/retry").status_code == 409
    run.do("bank")
    run.do("post", "fail")
    run.do("bank")
    run.ended()
    refusal = respond(one, "POST", f"/api/executions/{run.id}/retry")
    assert refusal.status_code == 409 and "undo.charge" in refusal.text and "/fork" in refusal.text


def test_a_retry_queues_for_its_concurrency_key(one):
    key = uuid.uuid4().hex
    run = failed_order(one, concurrency_key=key)
    other = Holder.of_task(one, concurrency_key=key)
    run.post("retry")
    assert run.claim("post", 300) == []
    other.complete()
    run.do("post")


def test_only_the_starter_retries(secured):
    cluster = secured()
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    ada.ok("POST", "/api/executions?wait_ms=0", {"id": "e", "steps": [{"id": "a", "agent_id": "bob", **ONCE}]})
    ada.ok("POST", "/api/tasks", {"id": "t", "description": "work", "max_attempts": 1})
    for _ in range(2):
        [task] = bob.ok("POST", "/api/tasks/claim", {"wait_ms": 20_000})
        bob.ok("POST", f"/api/tasks/{task['id']}/fail", {"token": task["token"]})
    for path in ("/api/executions/e", "/api/tasks/t"):
        ada.ok("GET", f"{path}?wait_ms=20000")
        bob.denied("POST", f"{path}/retry")
        assert ada.ok("POST", f"{path}/retry")["retries"] == 1


def test_two_nodes_retry_a_moved_execution_whose_coordinator_has_died(make_cluster):
    cluster, receipt = make_cluster(3, extra=["--documents-bytes", "1MiB"]).start(), "word " * 4_000
    run = failed_order(cluster[0], receipt)
    path = f"/api/executions/{run.id}"
    poll(lambda: all(0 < node.metric("hypha_executions_bytes") < len(receipt) for node in cluster), 20, "the details have moved")
    cluster[0].kill()
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(lambda at: call(cluster[at], "POST", f"{path}/retry")["retries"], (1, 2))) == [1, 1]
    run.node = cluster[1]
    run.do("post")
    await_status([cluster[1], cluster[2]], path, "completed")
    assert run.read()["step_results"]["charge"] == receipt and run.step("ship")["attempt"] == 2


def test_retries_on_both_sides_of_a_partition_count_once(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    run = failed_order(cluster[0])
    path = f"/api/executions/{run.id}"
    await_status(cluster, path, "failed")
    hosts.cut(2)
    for node in (cluster[0], cluster[2]):
        call(node, "POST", f"{path}/retry")
    run.do("post")
    hosts.join(2)
    await_status(cluster, path, "completed")
    assert [call(node, "GET", path)["retries"] for node in cluster] == [1, 1, 1]


# Journals

@KINDS
def test_a_retry_resets_only_the_failed_operation(one, hold):
    holder = hold(one)
    path, task = fail_shipping(holder), holder.id
    assert [call(one, "POST", f"{path}/retry")["retries"] for _ in range(2)] == [1, 1]
    assert holder.take().id == task and operations(holder) == ["charge#1"]
    holder.append(attempt(), step("ship#1"))
    holder.complete()
    await_status([one], path, "completed")


@KINDS
def test_a_retry_is_refused_after_cleanup(one, hold):
    refusal = respond(one, "POST", f"{fail_shipping(hold(one), cleaned_up=True)}/retry")
    assert refusal.status_code == 409 and "cleanup" in refusal.text and "--force" in refusal.text
    assert ("post another task" if hold == Holder.of_task else "fork") in refusal.text


@KINDS
def test_a_retry_is_refused_after_the_cleanup_of_a_child(one, hold):
    holder, hotel = hold(one), Holder(one, uuid.uuid4().hex)
    [booking] = holder.append(begin("call", "book#1", detached=True, steps=[{"id": "call", "agent_id": hotel.agent}]))["entries"]
    hotel.take().append(attempt(timeout_ms=60_000), step("book#1"), begin("receive", "receive#1"))
    hotel.suspend()
    path = fail_shipping(holder)
    hotel.take().append(step("unbook#1", cleanup=True, shielded=True))
    hotel.fail(error={"code": "cancelled", "message": "stopped"})
    await_status([one], f"/api/executions/{booking['execution_id']}", "cancelled")
    refusal = respond(one, "POST", f"{path}/retry")
    assert refusal.status_code == 409 and "has run cleanup" in refusal.text
    assert (f"{path}/fork" if ":" in holder.id else "post another task") in refusal.text


@KINDS
def test_a_forced_retry_continues_after_cleanup_and_leaves_later_retries_as_usual(three, hold):
    holder = hold(three[0])
    path = path_of(holder)

    def fail(*operations: str, **report):
        holder.append(*(step(name, status="failed", error=DOWN, cleanup=name == "alert#1") for name in operations))
        holder.fail(retry=False, error=DOWN, operations=operations, **report)
        await_status(three, path, "failed")

    holder.append(attempt(), step("charge#1", "paid"))
    for _ in range(2):
        fail("ship#1", "alert#1", cleaned_up=True)
        refusal = respond(three[0], "POST", f"{path}/retry")
        assert refusal.status_code == 409 and "--force" in refusal.text
        noun, id = ("execution", holder.execution) if ":" in holder.id else ("task", holder.id)
        succeeded(hypha(noun, "retry", id, "--force", "--node", three[1].url))
        assert operations(holder.take()) == ["charge#1"]
        fail("ship#1")
        call(three[0], "POST", f"{path}/retry")
        holder.take()
    holder.complete()
    await_status(three, path, "completed")


@KINDS
def test_a_forced_retry_reaches_a_child_that_has_cleaned_up_after_its_cancellation(one, hold):
    holder, hotel = hold(one), Holder(one, uuid.uuid4().hex)
    book = begin("call", "book#1", steps=[{"id": "call", "agent_id": hotel.agent}])
    [booking] = holder.append(book)["entries"]
    hotel.take().append(attempt(timeout_ms=60_000), step("book#1"), begin("receive", "receive#1"))
    hotel.suspend()
    task, path = hotel.id, fail_shipping(holder)
    hotel.take().append(step("unbook#1", cleanup=True, shielded=True))
    hotel.fail(error={"code": "cancelled", "message": "stopped"})
    await_status([one], f"/api/executions/{booking['execution_id']}", "cancelled")
    call(one, "POST", f"{path}/retry", {"force": True})
    holder.take().append(attempt(), book)
    assert (hotel.take().id, operations(hotel), hotel.task.get("cancellation")) == (task, ["book#1"], None)
    hotel.complete("booked")
    assert holder.collect()[0]["value"] == "booked"


def test_a_forced_retry_outlasts_the_failure_that_a_dead_coordinator_has_recorded(make_cluster):
    cluster = make_cluster(3).start()
    holders = [hold(cluster[0]) for hold in (Holder.of_task, Holder.of_step)]
    for holder in holders:
        await_status(cluster, fail_shipping(holder, cleaned_up=True), "failed")
    cluster[0].kill()
    poll(lambda: cluster[1].reachable() == cluster[2].reachable() == 2, 20, "the coordinator is dead")
    for holder in holders:
        holder.node = cluster[1]
        poll(lambda holder=holder: respond(cluster[1], "POST", f"{path_of(holder)}/retry", {"force": True}).ok, 20, "it is retried")
        fail_shipping(holder.take())
        call(cluster[1], "POST", f"{path_of(holder)}/retry")
        holder.take().complete()
        await_status([cluster[1]], path_of(holder), "completed")


def test_force_overrides_neither_an_undo_nor_a_cancellation(one):
    undone = Run(one, [ORDER[0] | {"undo": {"agent_id": "@bank"}}, ORDER[1]])
    undone.do("bank")
    undone.do("post", "fail")
    undone.do("bank")
    cancelled = Run(one, ORDER)
    cancelled.post("cancel")
    for run in undone, cancelled:
        run.ended()
        assert respond(one, "POST", f"/api/executions/{run.id}/retry", {"force": True}).status_code == 409


def test_only_a_manager_forces_a_retry_and_that_is_audited(secured):
    cluster = secured()
    olga, shop, bank = cluster.client("olga"), cluster.agent("shop"), cluster.agent("bank")
    olga.ok("PUT", "/api/workflows/order", {"steps": [{"id": "run", "agent_id": "bank"}]})
    shop.ok("POST", "/api/workflows/order/execute?wait_ms=0", {"id": "e"})
    shop.ok("POST", "/api/tasks", {"id": "t", "description": "order", "assigned_to": "bank"})
    for _ in range(2):
        [task] = bank.ok("POST", "/api/tasks/claim", {"wait_ms": 20_000})
        bank.ok("POST", f"/api/tasks/{task['id']}/fail", {"token": task["token"], "cleaned_up": True})
    shop.ok("GET", "/api/executions/e?wait_ms=20000")
    for path in "/api/executions/e/retry", "/api/tasks/t/retry":
        shop.denied("POST", path, {"force": True})
        cluster.operator.ok("POST", path, {"force": True})
    audited = [it["data"] for it in cluster.operator.events("hypha.audit") if it["type"] == "retry.forced"]
    assert sorted(it.get("execution_id") or it["task_id"] for it in audited) == ["e", "t"]


def test_nothing_continues_after_cleanup_on_the_losing_side_of_a_partition(world):
    ada, bob, cyd = nodes = world.launch("ada bob cyd")
    cases = [(case, hold(ada)) for case in ("failed", "unreported", "retried", "running") for hold in (Holder.of_task, Holder.of_step)]
    settle(nodes)
    world.cut([ada, bob], [cyd])
    for case, holder in cases:
        rival = copy.copy(holder)
        rival.append(step("refund#1", cleanup=True))
        if case != "unreported":
            rival.fail(cleaned_up=True)
        # The side that takes the task over has the higher token.
        holder.node = cyd
        holder.append(step("quote#1"))
        if case != "running":
            fail_shipping(holder)
        if case == "retried":
            call(cyd, "POST", f"{path_of(holder)}/retry")
    world.heal()
    settle(nodes)
    for case, holder in cases:
        await_status(nodes, path_of(holder), "failed")
        refusal = respond(ada, "POST", f"{path_of(holder)}/retry")
        assert refusal.status_code == 409 and "cleanup" in refusal.text, case


@KINDS
def test_a_failed_call_continues_under_the_same_task_id(one, hold):
    holder, carrier = hold(one), Holder(one, uuid.uuid4().hex)
    ship = begin("call", "ship#1", steps=[{"id": "call", "agent_id": carrier.agent}])
    holder.append(attempt(), ship)
    carrier.take().fail(retry=False)
    task = carrier.id
    assert holder.collect()[0]["status"] == "failed"
    holder.fail(retry=False, operations=["ship#1"])
    await_status([one], path_of(holder), "failed")
    call(one, "POST", f"{path_of(holder)}/retry")
    holder.take().append(attempt(), ship)
    assert carrier.take().id == task
    carrier.complete("shipped")
    assert holder.collect()[0]["value"] == "shipped"


def test_a_moved_posted_task_is_retried_and_survives_a_restart(make_cluster):
    [node] = cluster = make_cluster(1, extra=["--documents-bytes", "1MiB"], durable=True).start()
    holder, quote = Holder.of_task(node), "word " * 8_000
    holder.append(step("quote#1", quote))
    path = fail_shipping(holder)
    poll(lambda: node.metric("hypha_documents_bytes") < len(quote), 20, "the details have moved")
    call(node, "POST", f"{path}/retry")
    holder.take().append(attempt(), step("ship#1"))
    node.kill()
    node.start()
    cluster.wait_ready()
    assert holder.read()[0]["value"] == quote and operations(holder) == ["quote#1", "charge#1", "ship#1"]
    holder.complete()
    await_status([node], path, "completed")


def test_a_retry_does_not_repeat_a_child_whose_retention_has_ended(world):
    [node] = world.launch("a", "--keep-finished", "1m")
    holder, carrier = Holder.of_task(node), Holder(node, "carrier")
    ship = begin("call", "ship#1", steps=[{"id": "call", "agent_id": carrier.agent}])
    holder.append(ship)
    carrier.take().fail(retry=False)
    child = f"/api/executions/{holder.collect()[0]['execution_id']}"
    holder.suspend()
    world.elapse(600, 600, 600)
    poll(lambda: respond(node, "GET", child).status_code == 404, 30, "the child is deleted")
    holder.take().fail(retry=False, operations=["ship#1"])
    refusal = respond(node, "POST", f"{path_of(holder)}/retry")
    assert refusal.status_code == 409 and "was deleted" in refusal.text


def test_a_detached_child_is_retried_by_itself(one):
    holder, carrier = Holder.of_step(one), Holder(one, uuid.uuid4().hex)
    holder.append(attempt(), begin("call", "ship#1", detached=True, steps=[{"id": "call", "agent_id": carrier.agent}]))
    holder.complete()
    carrier.take().fail(retry=False)
    path = f"/api/executions/{holder.read()[-1]['execution_id']}"
    await_status([one], path, "failed")
    call(one, "POST", f"{path}/retry")
    carrier.take().complete()
    await_status([one], path, "completed")


def test_a_retry_after_the_deadline_starts_the_time_again(one):
    holder = Holder.of_step(one, {"timeout_ms": 2_000})
    holder.append(attempt(timeout_ms=60_000), step("charge#1"), begin("receive", "receive#1"))
    holder.suspend()
    assert holder.take().collect()[0]["status"] == "cancelled"
    holder.fail(error={"code": "deadline", "message": "too late"})
    await_status([one], path_of(holder), "failed")
    before = call(one, "GET", path_of(holder))["deadline_at"]
    assert call(one, "POST", f"{path_of(holder)}/retry")["deadline_at"] > before
    assert "cancellation" not in holder.take().task and operations(holder) == ["charge#1"]


def test_a_retry_reserves_the_reward_again(one):
    boss = uuid.uuid4().hex
    call(one, "PUT", f"/api/agents/{boss}", {})
    call(one, "POST", f"/api/accounts/{boss}/grants", {"amount": 10})
    holder = Holder.of_task(one, created_by=boss, reward=7)
    call(one, "POST", f"{fail_shipping(holder)}/retry")
    holder.take().complete()
    poll(lambda: [call(one, "GET", f"/api/accounts/{agent}")["balance"] for agent in (boss, holder.agent)] == [3, 7], 20, "it is paid once")


# Forks

@pytest.mark.parametrize("fork, kept", [
    ({"from": "charge#1"}, ["quote#1"]), ({"from": "run:ship#1"}, ["quote#1", "charge#1"]), ({"from": "quote#1"}, []),
    ({"from": "run"}, ["quote#1", "charge#1"]), ({"from": "run", "input": "other"}, []),
])
def test_a_fork_copies_earlier_outcomes_and_no_open_call(one, fork, kept):
    holder = Holder.of_step(one)
    holder.append(attempt(), step("quote#1"), begin("call", "slow#1", steps=[{"id": "call", "agent_id": "absent"}]))
    new = call(one, "POST", f"{fail_shipping(holder)}/fork", fork)
    assert holder.take().execution == new["id"] and operations(holder) == kept


def test_a_fork_requests_the_approvals_of_a_function_again(one):
    holder = Holder.of_step(one)
    holder.append(attempt(), begin("call", "approve#1", steps=[{"id": "call", "approve": {}}]))
    call(one, "POST", f"/api/executions/{holder.read()[-1]['execution_id']}/steps/call/answer", {"approved": True})
    assert holder.collect()[0]["value"]["approved"]
    call(one, "POST", f"{fail_shipping(holder)}/fork", {"from": "ship#1"})
    assert operations(holder.take()) == ["charge#1"]


def test_a_fork_keeps_a_detached_call_that_has_completed_and_the_version_of_the_code(one):
    holder, mailer = Holder.of_step(one), Holder(one, uuid.uuid4().hex)
    holder.append(attempt(version="v1"), begin("call", "mail#1", detached=True, steps=[{"id": "call", "agent_id": mailer.agent}]))
    mailer.take().complete("sent")
    await_status([one], f"/api/executions/{holder.read()[-1]['execution_id']}", "completed")
    call(one, "POST", f"{fail_shipping(holder)}/fork", {"from": "ship#1"})
    first, mail, *_ = holder.take().read()
    assert (first.get("version"), mail["name"], mail["value"]) == ("v1", "mail#1", "sent")


@pytest.mark.parametrize("approved, actions, status, added", [
    (True, ["pay", "ship"], "completed", ["ship"]), (False, [], "completed", []), (False, ["decline"], "completed", ["decline"]),
    (True, ["renamed_pay", "ship"], "paused", []),
])
def test_the_fork_of_a_python_function_skips_copied_steps_only_after_another_decision(one, approved, actions, status, added):
    done, plan = [], {True: ["pay", "ship"]}

    def act(action: str) -> None:
        done.append(action)

    @sdk.workflow(name=f"w{uuid.uuid4().hex}")
    async def order(_: int) -> None:
        for action in plan[bool(await sdk.approve("Go on?"))]:
            await sdk.step(act, action, name=action, compare=False)

    def decide(id: str, approved: bool, status: str):
        [child] = poll(lambda: call(one, "GET", f"/api/executions?parent_id={id}"), 20, "the approval is requested")
        call(one, "POST", f"/api/executions/{child['id']}/steps/call/answer", {"approved": approved})
        await_status([one], f"/api/executions/{id}", status)

    with sdk.Client(one.url, agent="customer") as client, serving(order, client=client):
        decide(id := client.start(order, 1).id, True, "completed")
        plan[approved] = actions
        decide(client.fork(id, "ship#1").id, approved, status)
    assert done == ["pay", "ship", *added]


# The command line

def test_the_commands_show_and_control_failed_work(one):
    def run(*words):
        return succeeded(hypha(*words, "--node", one.url))

    def status(*words):
        return json.loads(run(*words, "--json"))["status"]

    name = f"w{uuid.uuid4().hex}"
    holder, posted = Holder.of_step(one, {"name": name}), Holder.of_task(one)
    call(one, "PUT", f"/api/workflows/{name}", {"steps": [{"id": "run", "agent_id": holder.agent}]})
    for failing in (holder, posted):
        fail_shipping(failing)
    id = holder.execution
    shown = run("execution", "show", id)
    assert all(text in shown for text in ("charge#1", "ConnectionError: the carrier is down", "\n  ship()\n")), shown
    assert status("task", "retry", posted.id) == "open"
    assert [status("execution", verb, id) for verb in ("retry", "pause", "resume")] == ["running", "paused", "running"]
    holder.take().fail(pause=True, error=DOWN | {"code": "mismatch"})
    await_status([one], path_of(holder), "paused")
    assert run("execution", "resume", "--workflow", name, "--accept") == "resumed 1 execution\n"
    assert holder.take().read()[-1]["kind"] == "accept"
    holder.append(attempt(timeout_ms=600_000))
    run("execution", "cancel", id, "--force")
    await_status([one], path_of(holder), "cancelled")
    assert json.loads(run("execution", "fork", id, "--from", "charge#1", "--json"))["fork_of"] == id

"""Journals through a partition and the loss of a node."""

import copy
import os
import signal

import pytest

from support.cluster import poll
from support.journal import Holder, attempt, begin, step
from support.world import call, settle


def insist(holder: Holder, *entries: dict):
    """Repeats an append until it is acknowledged."""
    holder.head = poll(lambda: holder.try_append(*entries).json().get("head"), 60, "the entries are acknowledged")


def test_a_commit_waits_for_a_peer(make_cluster):
    cluster = make_cluster(2, profile="lan").start()
    holder = Holder.of_task(cluster[0])
    holder.append(step("a"))
    os.kill(cluster[1].pid, signal.SIGSTOP)
    try:
        assert not holder.try_append(step("b")).ok or cluster[0].reachable() == 1
    finally:
        os.kill(cluster[1].pid, signal.SIGCONT)
    insist(holder, step("b"))


@pytest.mark.parametrize("strict", [False, True])
def test_a_request_can_be_repeated_after_its_coordinator_has_died(make_cluster, strict):
    cluster = make_cluster(3).start()
    holder = Holder.of_task(cluster[0], strict=strict)
    assert holder.try_append(step("pay")).ok
    cluster[0].kill()
    holder.node = cluster[1]
    assert [entry["name"] for entry in copy.copy(holder).read()] == ["pay"]
    insist(holder, step("pay"))
    holder.append(step("ship"))
    assert [entry["name"] for entry in holder.read()] == ["pay", "ship"]


def test_an_answer_is_refused_at_a_node_that_is_cut_off_from_its_question(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    holder = Holder.of_task(cluster[0])
    path = f"/api/tasks/{holder.id}"
    holder.append(attempt())
    holder.suspend()
    poll(lambda: cluster[2].get(f"{path}/journal").json().get("head") == holder.head, 20, "the third node has the journal")
    hosts.cut(2)
    poll(lambda: [node.reachable() for node in cluster] == [2, 2, 1], 30, "the third node is alone")
    holder.take()
    assert cluster[1].post(f"{path}/input", {"text": "hurry"}).ok
    insist(holder, begin("question", "ask#1", input="Refund?"))
    assert cluster[2].post(f"{path}/input", {"text": "yes"}).status_code == 503
    hosts.join(2)
    poll(lambda: cluster[2].post(f"{path}/input", {"text": "yes"}).ok, 60, "the answer is accepted")
    assert holder.collect()[0]["value"]["text"] == "yes"


def test_an_answer_is_refused_before_the_partition_is_detected(world):
    world.profile = "lan"
    ada, bob, cyd = nodes = world.launch("ada bob cyd")
    holder = Holder.of_task(ada)
    path = f"/api/tasks/{holder.id}/input"
    holder.append(attempt())
    holder.suspend()
    settle(nodes)
    poll(lambda: cyd.post(path, {"text": "hurry"}).ok, 20, "a connected node accepts input")
    world.drop([ada, bob], [cyd])
    refused = cyd.post(path, {"text": "yes"})
    assert refused.status_code == 503 and "no pending question here" in refused.text


def test_one_side_of_a_partition_wins_and_a_strict_journal_has_one_side(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    holders = task, run, strict = Holder.of_task(cluster[0]), Holder.of_step(cluster[0]), Holder.of_task(cluster[0], strict=True)
    for holder in holders:
        holder.append(step("load"))
    hosts.cut(0)
    assert strict.try_append(step("pay", "minority")).status_code == 503
    poll(lambda: cluster[0].reachable() == 1, 30, "the first node is alone")
    for holder in task, run:
        insist(copy.copy(holder), step("pay", "minority"), step("extra"))
    for holder in holders:
        holder.node = cluster[1]
        insist(holder, step("pay", "majority"))
        insist(holder, step("ship"))
    hosts.join(0)

    kept = [("load", None, False), ("pay", "majority", False), ("ship", None, False)]
    for holder in holders:
        holder.node = cluster[0]
        expected = kept if holder is strict else [*kept, ("pay", "minority", True), ("extra", None, True)]

        def has_merged(holder=holder, expected=expected):
            return [(found["name"], found.get("value"), "superseded" in found) for found in holder.steps()] == expected

        poll(has_merged, 60, "the longer line wins")
        assert [found["code"] for found in holder.view().get("warnings", [])] == ([] if holder is strict else ["double_execution"])

    def conflicts():
        reports = [event["data"] for event in cluster[1].get("/api/events/topic/hypha.cluster").json() if event["type"] == "cluster.healed"]
        return {(found["subject"], found["detail"]) for report in reports for found in report["conflicts"]}

    poll(lambda: {(task.id, "pay"), (run.execution, "run:pay")} <= conflicts(), 60, "both conflicts are reported")

    def events():
        found = cluster[1].get("/api/events/topic/hypha.cluster").json()
        return sorted((event["data"]["subject"], event["data"]["detail"]) for event in found if event["type"] == "cluster.conflict")

    poll(lambda: events() == sorted([(task.id, "pay"), (run.execution, "run:pay")]), 20, "each abandoned line has one event")


@pytest.mark.parametrize("start", [Holder.of_task, Holder.of_step])
def test_a_forwarded_call_has_the_rights_of_its_agent(three, start):
    holder = start(three[0])
    for node in three:
        holder.node, callee = node, Holder(node, f"{holder.agent}-callee")
        insist(holder, begin("call", node.name, steps=[{"id": "call", "agent_id": callee.agent}]))
        callee.take().complete(node.name)
        assert poll(holder.collect, 30, "the call has ended")[0]["value"] == node.name


def test_the_steps_of_a_result_outrank_a_restart_on_another_side(world):
    ada, bob, cyd = nodes = world.launch("ada bob cyd")
    holder = Holder.of_step(ada)
    holder.append(step("load"))
    settle(nodes)
    world.cut([ada, bob], [cyd])
    rival = copy.copy(holder)
    rival.node = cyd
    insist(rival, {"name": "restart", "kind": "restart", "status": "completed"})
    insist(rival, step("again"))
    insist(holder, step("pay"))
    insist(holder, begin("call", "ship", steps=[{"id": "call", "wait": {"topic": "never"}}], detached=True))
    holder.complete()
    world.heal()
    settle(nodes)
    assert [(found["name"], "superseded" in found) for found in rival.steps()] == [("pay", False), ("ship", False), ("again", True)]
    assert [found["code"] for found in call(cyd, "GET", f"/api/executions/{holder.execution}")["warnings"]] == ["double_execution"]
    page = call(cyd, "GET", f"/api/tasks/{holder.id}/journal")
    assert [entry["name"] for entry in page["entries"]] == ["pay", "ship"] and page["partial"]
    child = f"/api/executions/{page['entries'][1]['execution_id']}"
    poll(lambda: call(cyd, "GET", child)["status"] == "running", 10, "the detached child continues")
    forks = [cyd.post(f"/api/executions/{holder.execution}/fork", {"from": name}) for name in ("again", "ship", "run")]
    assert [fork.status_code for fork in forks] == [400, 409, 201]

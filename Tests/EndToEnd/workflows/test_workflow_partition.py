"""Both sides of a partition continue with their own agents. Afterwards all nodes agree, and report the steps that ran
twice.
"""

import time

import pytest
import requests

from support.cluster import poll
from support.workers import Agent
from support.world import DAY, HOUR, MINUTE, call, exists, settle


@pytest.fixture
def cluster(hosts, make_cluster):
    return make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)


def test_steps_that_ran_on_both_sides_are_reported(hosts, cluster):
    steps = [{"id": "pause", "wait": {"for_ms": 3_000}},
             {"id": "sum", "capability": "sums", "depends_on": ["pause"]},
             {"id": "again", "capability": "sums", "input": "{{sum.output}}"}]
    assert cluster[0].post("/api/workflows?ack=mem:3", {"name": "split", "steps": steps}).status_code == 201
    agents = []
    for node, name in ((cluster[0], "left"), (cluster[2], "right")):
        requests.put(f"{node.url}/api/agents/{name}?ack=mem:3", json={"available_resources": ["sums"]})
        agents.append(Agent(node, name, lambda task, name=name: name))
    assert cluster[0].post("/api/workflows/split/execute?wait_ms=0&ack=mem:3", {"id": "x1"}).status_code == 202
    hosts.cut(2)
    sides = [poll(lambda: (run := node.get("/api/executions/x1").json())["status"] == "completed" and run, 20,
                  f"{node.name} has ended it") for node in (cluster[0], cluster[2])]
    assert [side["output"] for side in sides] == ["left", "right"]
    hosts.join(2)

    def same():
        runs = [node.get("/api/executions/x1").json() for node in cluster]
        assert all(run == runs[0] for run in runs), runs
        return runs[0]

    time.sleep(1)
    run = poll(same, 20, "all nodes say the same")
    assert run["status"] == "completed" and run["output"] in ("left", "right")

    def told():
        events = cluster[1].get("/api/events/topic/hypha.cluster").json()
        conflicts = [one for event in events for one in event["data"].get("conflicts", [])]
        return {(one["subject"], one["detail"]) for one in conflicts if one["kind"] == "double_execution"}

    assert poll(lambda: told() or None, 20, "cluster.healed names what ran twice") == {("x1", "sum"), ("x1", "again")}
    for agent in agents:
        agent.close()


def test_the_limit_of_versions_keeps_one_that_the_other_side_uses(hosts, cluster):
    def define(number, query=""):
        steps = [{"id": "s", "agent_id": "ada", "input": number}]
        assert cluster[0].post(f"/api/workflows{query}", {"name": "often", "steps": steps}).status_code == 201

    define(0, "?ack=mem:3")
    hosts.cut(2)
    assert cluster[2].post("/api/workflows/often/execute?wait_ms=0", {"id": "x1"}).status_code == 202
    for number in range(1, 101):
        define(number)
    hosts.join(2)
    poll(lambda: cluster[0].get("/api/executions/x1").status_code == 200, 20, "the execution has its definition")


def test_the_removal_of_a_deleted_workflow_spares_a_new_definition_on_the_other_side(world):
    def define(node, name):
        call(node, "PUT", f"/api/workflows/{name}", {"steps": [{"id": name, "approve": {}}]})

    a, b = world.launch("a b")
    define(a, "w")
    # This execution delays the removal until after the cut.
    call(a, "POST", "/api/workflows/w/execute?wait_ms=0", {"id": "old"})
    call(a, "POST", "/api/executions/old/steps/w/answer", {"approved": True})
    call(a, "DELETE", "/api/workflows/w")
    world.elapse(30 * DAY - HOUR // 2)
    settle([a, b])
    world.elapse(HOUR // 2 + MINUTE)
    poll(lambda: world.elapse(2 * MINUTE) or not exists(a, "/api/executions/old"), 12, "the execution is forgotten")
    settle([a, b])
    world.cut([a], [b])
    define(b, "w")
    call(b, "POST", "/api/workflows/w/execute?wait_ms=0", {"id": "new"})
    before = a.metric("hypha_documents")
    world.elapse(2 * HOUR)
    poll(lambda: a.metric("hypha_documents") == before - 1, 30, "the deleted workflow is removed")
    world.heal()
    settle([a, b])
    for node in a, b:
        assert exists(node, "/api/workflows/w") and exists(node, "/api/executions/new")

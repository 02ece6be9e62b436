"""The report after a partition names the work that ran on both sides, wherever it is stored (docs/reference/conflicts.md)."""

import pytest
from hypha_cluster.testing import LocalCluster, eventually

COUNT = 12
RESULT = "word " * 4_000
STEPS = [{"id": "run", "agent_id": "ada"}]


@pytest.fixture
def cluster(tmp_path):
    """With so little memory, a majority moves finished work at once, although a member is away."""
    with LocalCluster(tmp_path, flags=["--documents-bytes", "4MiB"]) as cluster:
        cluster.client.request("PUT", "/api/agents/ada?ack=mem:3", {})
        yield cluster


def start(client, kind: str, id: str):
    if kind == "task":
        client.request("POST", "/api/tasks", {"id": id, "description": "work"})
    else:
        client.request("POST", "/api/executions?wait_ms=0", {"id": id, "steps": STEPS})


def complete(client, result: str):
    [task] = client.request("POST", "/api/tasks/claim", {"wait_ms": 20_000})
    client.request("POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": result})


def first_report(client) -> dict:
    def reports():
        return [it for it in client.request("GET", "/api/events/topic/hypha.cluster") if it["type"] == "cluster.healed"]

    return min(eventually(reports, "the report is published", 90), key=lambda it: it["timestamp"])["data"]


@pytest.mark.parametrize("kind", ["task", "execution"])
@pytest.mark.parametrize("begins", ["before", "on both sides"])
def test_the_report_names_work_that_the_majority_has_moved(cluster, kind, begins):
    left, right = cluster.nodes[0].client("ada"), cluster.nodes[2].client("ada")
    ids = [f"w{number}" for number in range(COUNT)]
    if begins == "before":
        for id in ids:
            start(left, kind, id)
        eventually(lambda: len(right.request("GET", f"/api/{kind}s")) == COUNT, "the work is replicated")
    cluster.partition([cluster.nodes[2]])
    for side, result in (right, "right"), (left, RESULT * 2):
        for id in ids:
            if begins != "before":
                start(side, kind, id)
            complete(side, result)
    eventually(lambda: len(left.request("GET", "/api/blobs")) >= COUNT // 2, "the majority has moved work")
    cluster.heal()
    report = first_report(cluster.client)
    assert sorted({it["subject"] for it in report["conflicts"] if it["kind"].startswith("double_")}) == sorted(ids)
    assert report["complete"]


@pytest.mark.parametrize("kind", ["task", "execution"])
def test_deleted_work_makes_the_report_incomplete(cluster, kind):
    left, right = cluster.nodes[0].client("ada"), cluster.nodes[2].client("ada")
    start(left, kind, "w")
    eventually(lambda: right.request("GET", f"/api/{kind}s"), "the work is replicated")
    cluster.partition([cluster.nodes[2]])
    for side in right, left:
        complete(side, "done")
    eventually(lambda: left.request("GET", f"/api/{kind}s/w")["status"] == "completed", "it has ended")
    left.request("DELETE", "/api/tasks?id=w" if kind == "task" else "/api/executions/w")
    cluster.heal()
    assert not first_report(cluster.client)["complete"]

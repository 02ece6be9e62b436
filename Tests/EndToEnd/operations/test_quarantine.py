"""A document is quarantined if nodes crash while they process it, and safe mode starts a node without deciders."""


import pytest

from support.cluster import poll
from support.quarantine import BUSY, DOCUMENT, poisoned, quarantined, start
from support.readers import EventStream


def status(node, execution):
    return node.get(f"/api/executions/{execution}").json()["status"]


@pytest.mark.parametrize("size", [1, 3])
def test_two_deaths_quarantine_a_document_until_it_is_released(make_cluster, size):
    node = poisoned(make_cluster(size, durable=True).start())[-1]
    announced = poll(lambda: [event for event in node.get("/api/events/topic/hypha.cluster").json()
                              if event["type"] == "document.quarantined"], 20, "the event")
    assert announced[0]["data"]["document"] == DOCUMENT

    before = node.get("/api/executions/poison").json()["steps"]
    start(node, {"id": "other", "steps": [{"id": "pause", "wait": {"for_ms": 500}}]})
    poll(lambda: status(node, "other") == "completed", 20, "other work continues")
    assert node.get("/api/executions/poison").json()["steps"] == before

    assert node.post("/api/executions/poison/cancel", {}).status_code < 300
    assert node.post("/api/quarantine/release", {"document": DOCUMENT}).status_code == 204
    poll(lambda: status(node, "poison") == "cancelled", 20, "the released execution is decided again")
    assert quarantined(node) == []


def test_a_quarantine_outlasts_a_restart_and_ends_with_the_document(make_cluster):
    cluster = poisoned(make_cluster(1, durable=True).start())
    node = cluster[0]
    node.end()
    cluster.start()
    assert quarantined(node) == [DOCUMENT]
    assert node.post("/api/quarantine/delete", {"document": DOCUMENT}).status_code == 204
    assert node.get("/api/executions/poison").status_code == 404
    assert quarantined(node) == []


def test_deaths_outside_a_decision_quarantine_nothing(make_cluster):
    cluster = make_cluster(1, durable=True).start()
    start(cluster[0], {"id": "poison", "steps": [{"id": "pause", "wait": {"for_ms": 3_600_000}}]})
    for _ in range(3):
        assert status(cluster[0], "poison") == "running"
        cluster[0].kill()
        cluster.start()
    assert cluster[0].get("/api/quarantine").json() == []


def test_safe_mode_decides_nothing_and_deletes_any_document(make_cluster):
    cluster = make_cluster(1, durable=True).start()
    node = cluster[0]
    start(node, BUSY)
    assert node.post("/api/quarantine/delete", {"document": DOCUMENT}).status_code == 404
    node.end()
    node.command.append("--safe-mode")
    cluster.start()
    assert node.get("/health").json()["safe_mode"] is True
    before = node.get("/api/executions/poison").json()["steps"]
    assert node.get("/api/executions/poison?wait_ms=500").json()["steps"] == before
    assert node.post("/api/quarantine/delete", {"document": DOCUMENT}).status_code == 204

    node.end()
    node.command.remove("--safe-mode")
    cluster.start()
    assert node.get("/api/executions/poison").status_code == 404


def test_a_queue_group_hands_out_nothing_in_safe_mode_and_loses_nothing(make_cluster):
    cluster = make_cluster(1, durable=True)
    node = cluster[0]
    node.command.append("--safe-mode")
    cluster.start()
    query = {"topic": "jobs", "ack": "auto"}
    with EventStream(node, query, group="workers"):
        job = node.emit({"topic": "jobs", "type": "t", "source": "ada"})
        group = node.get("/api/groups/workers").json()
        assert group["has_more"] and group["in_flight"] == 0, group
    node.end()
    node.command.remove("--safe-mode")
    cluster.start()
    with EventStream(node, query, group="workers") as stream:
        stream.next("subscribed")
        assert stream.through(job["id"]) == [job["id"]]

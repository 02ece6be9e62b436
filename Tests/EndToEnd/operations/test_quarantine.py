"""A document is quarantined if nodes crash while they process it, and safe mode starts a node without deciders."""

import signal
import time

import pytest

from support.cluster import poll
from support.events import bus
from support.executions import Run
from support.quarantine import BUSY, DOCUMENT, SLOT_BYTES, kill_while_deciding, poisoned, quarantined, start
from support.readers import EventStream
from support.world import call, respond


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


def test_kills_do_not_quarantine_a_document_that_advances_between_them(make_cluster):
    [node] = cluster = make_cluster(1, durable=True).start()
    start(node, BUSY | {"steps": [step | {"wait": {"for_ms": 20}} for step in BUSY["steps"]]})

    def writes() -> str:
        return node.get("/api/executions/poison").headers["Hypha-Clock"]

    for _ in range(3):
        before = writes()
        poll(lambda before=before: writes() != before, 20, "the execution advances")
        # The response to a write shows that the earlier ones are on the disk.
        call(node, "PUT", "/api/agents/ada", {})
        kill_while_deciding([node], signal.SIGKILL).start()
        cluster.wait_ready()
    assert call(node, "GET", "/api/quarantine") == [] and status(node, "poison") == "running"


def test_kills_quarantine_a_document_that_has_not_advanced_since_the_previous_one(make_cluster):
    """Each restart gets the same mark, as if the document exhausted the memory every time."""
    [node] = cluster = make_cluster(1, durable=True).start()
    start(node, BUSY)
    kill_while_deciding([node], signal.SIGKILL)
    mark = (node.data / "deciding").read_bytes()[:SLOT_BYTES]
    for expected in [], [], [DOCUMENT]:
        node.kill()
        with (node.data / "deciding").open("r+b") as file:
            file.write(mark)
        cluster.start()
        poll(lambda expected=expected: quarantined(node) == expected, 20, "the kills are counted")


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


def test_deadlines_apply_in_safe_mode(make_cluster):
    cluster = make_cluster(1, durable=True).start()
    node, limit_ms = cluster[0], 5_000
    call(node, "PUT", "/api/agents/ada", {})
    approval = [{"id": "s", "approve": {"within_ms": limit_ms}}]
    in_time, late = Run(node, approval), Run(node, approval)
    unlimited = Run(node, [{"id": "s", "approve": {}}], timeout_ms=limit_ms)
    wait = Run(node, [{"id": "s", "wait": {"topic": "paid", "within_ms": limit_ms}}])
    work = Run(node, [{"id": "s", "agent_id": "@a"}], timeout_ms=limit_ms)
    [step] = work.claim("a")
    for task in "open", "claimed":
        call(node, "POST", "/api/tasks",
             {"id": task, "created_by": "ada", "description": "d", "deadline_at": int(time.time() * 1_000) + limit_ms})
    token = call(node, "POST", "/api/tasks/claimed/claim", {}, "ada")["token"]
    poll(lambda: all(run.step("s")["status"] == "waiting" for run in (in_time, late, wait)), 20, "the waits have begun")
    node.end()
    node.command.append("--safe-mode")
    cluster.start()
    in_time.post("steps/s/answer", {"approved": True})
    time.sleep(limit_ms / 1_000)

    statuses = [respond(node, "POST", path, body).status_code for path, body in [
        *((f"/api/executions/{run.id}/steps/s/answer", {"approved": True}) for run in (in_time, late, unlimited)),
        ("/api/tasks/open/claim", {"agent_id": "ada"}),
        ("/api/tasks/claimed/complete", {"agent_id": "ada", "token": token, "result": 1}),
    ]]
    call(node, "POST", "/api/events", bus("paid"))
    work.report("a", step, result=1)
    node.end()
    node.command.remove("--safe-mode")
    cluster.start()
    endings = [run.ended()["status"] for run in (in_time, late, unlimited, wait, work)]
    assert (statuses, endings) == ([200] + 4 * [409], ["completed"] + 4 * ["failed"])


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

"""Requests get the same responses after finished work has moved to the disk, and no fault during the move loses anything."""

import pytest

from support.callers import Client, paused
from support.cluster import poll
from support.gateways import chat, spent
from support.mcp_calls import rpc

RESULT = "word " * 4_000
SMALL = ["--documents-bytes", "1MiB"]
USAGE = {"model": "m", "prompt_tokens": 3}


def complete(worker: Client, result=RESULT) -> dict:
    [task] = worker.ok("POST", "/api/tasks/claim", {"wait_ms": 20_000})
    worker.ok("POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": result, "usage": [USAGE]})
    return task


def post(poster: Client, id: str):
    return poster.request("POST", "/api/tasks", {"id": id, "description": "summarize"})


def await_move(node):
    poll(lambda: node.metric("hypha_documents_bytes") < len(RESULT), 60, "the results leave the memory")


def requests_about(task: dict, ada: Client, bob: Client) -> list[tuple]:
    path, token = f"/api/tasks/{task['id']}", {"token": task["token"]}
    reports = {
        "complete": {"result": RESULT}, "fail": {"reason": "late"}, "heartbeat": {}, "checkpoint": {"value": 1}, "output": {"text": "x"},
        "log": {"message": "late"},
    }
    return [
        (ada, "GET", path), (ada, "GET", f"{path}/journal"), (ada, "DELETE", path), (ada, "POST", f"{path}/input", {"text": "x"}),
        (bob, "POST", f"{path}/claim", {}), (bob, "POST", f"{path}/bids", {"price": 1}),
        *((bob, "POST", f"{path}/{verb}", token | body) for verb, body in reports.items()),
    ]


@pytest.mark.soak
def test_every_request_waits_for_the_disk_and_responds_as_before(secured):
    cluster = secured(durable=True)
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    post(ada, "t")
    requests = requests_about(complete(bob), ada, bob)
    ada.ok("PUT", "/api/workflows/inner", {"steps": [{"id": "a", "agent_id": "bob"}]})
    start = {"id": "e", "steps": [{"id": "child", "workflow": "inner"}]}
    ada.ok("POST", "/api/executions?wait_ms=0", start)
    requests += requests_about(complete(bob), ada, bob)
    ada.ok("GET", "/api/executions/e?wait_ms=20000")
    requests += [(ada, "POST", "/api/executions", start), (ada, "POST", "/api/executions/e/pause")]
    reads = ["tasks", "executions", "executions?parent_id=e", "executions/e", "traces", "traces/e", "costs", "costs?execution_id=e"]
    requests += [(cluster.operator, "GET", f"/api/{path}") for path in reads]

    def respond(client: Client, *request) -> tuple[int, str]:
        response = client.request(*request)
        return response.status_code, response.text

    before = [respond(*request) for request in requests]
    assert {status for status, _ in before} == {200, 409}
    await_move(cluster[0])
    for request, expected in zip(requests, before):
        # A restart empties the caches.
        cluster.restart()
        assert respond(*request) == expected, request[1:3]


def test_a_file_in_a_moved_result_lives_as_long_as_its_task(secured):
    cluster = secured(flags=SMALL, durable=True)
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    inner, outer = (cluster[0].request("POST", "/api/blobs", data=data, headers=bob.headers).json() for data in (b"image", b"page"))
    post(ada, "t")
    complete(bob, {"text": RESULT, "page": outer | {"contains": [{"$blob": inner["$blob"]}]}})
    await_move(cluster[0])
    cluster.restart()
    paths = [f"/api/blobs/{blob['$blob']}" for blob in (inner, outer)]
    assert [bob.request("DELETE", path).status_code for path in paths] == [409, 409]
    assert [ada.get(path).content for path in paths] == [b"image", b"page"]
    ada.ok("DELETE", "/api/tasks?id=t")
    for path in paths:
        bob.ok("DELETE", path)


def test_a_move_starts_over_after_a_crash(secured):
    cluster = secured(2, flags=SMALL, durable=True)
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    post(ada, "t")
    token = bob.ok("POST", "/api/tasks/t/claim", {})["token"]
    with paused(cluster[1]):
        bob.ok("POST", "/api/tasks/t/complete?ack=1", {"token": token, "result": RESULT})
        poll(lambda: cluster.operator.ok("GET", "/api/blobs"), 10, "the coordinator has written the blob")
        assert cluster[0].metric("hypha_documents_bytes") > len(RESULT)
        cluster[0].kill()
    cluster.restart()
    for node in cluster:
        await_move(node)
    assert poll(lambda: ada.at(cluster[1]).ok("GET", "/api/tasks/t").get("result"), 10, "the peer has the result") == RESULT


def test_a_refusal_names_the_member_that_keeps_finished_work_in_memory(secured):
    cluster = secured(2, flags=SMALL, durable=True)
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    cluster[1].kill()
    post(ada, "t")
    complete(bob, RESULT * 14)
    poll(lambda: "is away" in post(ada, "more").text, 20, "the refusal names the cause")
    cluster[1].start()
    await_move(cluster[0])
    assert post(ada, "more").status_code == 201


def test_a_model_call_for_a_moved_task_waits_for_the_disk(make_cluster, providers, gateways):
    node = make_cluster(1, extra=SMALL).start()[0]
    gateways([node], providers={"p": providers()})
    anyone = Client(node, None)
    anyone.ok("PUT", "/api/agents/bob", {})
    anyone.ok("POST", "/api/tasks", {"id": "t", "created_by": "ada", "description": "d"})
    token = anyone.ok("POST", "/api/tasks/t/claim", {"agent_id": "bob"})["token"]
    anyone.ok("POST", "/api/tasks/t/complete", {"agent_id": "bob", "token": token, "result": RESULT})
    await_move(node)
    assert chat(node, f"hypha:bob:t@{token}")
    assert spent(node, "bob")["tokens"] == 15


def test_sockets_adapters_and_forwarded_reports_wait_for_the_disk(secured):
    cluster = secured(2, flags=SMALL)
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    tokens = {}
    for id in ("local", "forwarded", "adapter", "events"):
        post(ada, id)
        tokens[id] = complete(bob)["token"]
    for node in cluster:
        await_move(node)
    for id, node in zip(("local", "forwarded"), cluster):
        socket = bob.at(node).socket("/ws?agent=bob")
        assert socket.command({"type": "work", "max": 1})["type"] == "working"
        assert socket.command({"type": "complete", "task": id, "token": tokens[id], "result": RESULT})["type"] == "completed"
    assert RESULT in rpc(cluster[0], "/a2a", "GetTask", {"id": "adapter"}, ada.headers | {"A2A-Version": "1.0"}).text
    assert ada.ok("GET", "/api/tasks/events/events")["task"]["result"] == RESULT

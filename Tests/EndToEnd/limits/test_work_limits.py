"""Requests whose work is limited, so that no turn of the loop is long. The tests check results, not times."""

import json
import uuid
from contextlib import ExitStack

import pytest
from websockets.sync.client import connect

from support.cluster import poll
from support.hostile import bus, put, receive

# 200,000 JSON values in 400 KB.
ZEROS = [0] * 200_000


@pytest.fixture
def node(make_cluster):
    return make_cluster(1).start()[0]


@pytest.fixture
def clients(node):
    with ExitStack() as stack:
        yield [stack.enter_context(connect(node.ws_url, proxy=None, max_size=None)) for _ in range(40)]


def send(node, method: str, path: str, body):
    """Sends JSON without spaces."""
    text = json.dumps(body, separators=(",", ":"))
    return node.request(method, path, data=text, headers={"Content-Type": "application/json"})


def fill(node, count: int, zeros: list[int] = ZEROS) -> list[str]:
    keys = [f"k{number:02}" for number in range(count)]
    for key in keys:
        assert send(node, "PUT", f"/api/context/big/{key}", {"value": {"zeros": zeros}}).status_code == 201
    return keys


def test_keys_with_many_values_come_in_several_pages(node):
    keys, pages = fill(node, 12), node.pages("/api/context/big?values=false")
    assert [entry["key"] for page in pages for entry in page] == keys and len(pages) > 1


def test_a_history_with_many_values_comes_in_several_pages(node):
    keys, pages = fill(node, 80, ZEROS[:8_000]), node.pages("/api/context/big/history")
    assert [change["key"] for page in pages for change in page] == keys[::-1] and len(pages) > 1


def test_a_search_indexes_a_large_namespace_over_several_requests(node):
    fill(node, 12)
    put(node, "/api/context/big/last", {"value": "needle"})
    replies = [node.get("/api/context/big?q=needle") for _ in range(12)]
    assert replies[0].status_code == 503
    assert [entry["key"] for entry in replies[-1].json()] == ["last"]


def test_large_keys_expire_over_several_turns(node):
    for number in range(6):
        assert send(node, "PUT", f"/api/context/big/k{number}", {"value": ZEROS, "ttl_ms": 1_000}).status_code == 201
    poll(lambda: node.get("/api/context").json() == [], 60, "all keys are removed")


def test_a_batch_that_takes_too_much_work_writes_nothing(node):
    fill(node, 1)
    writes = [{"method": "PATCH", "context": {"namespace": "big", "key": "k00", "value": {"n": n}}} for n in range(7)]
    assert node.post("/api/batch", {"writes": writes}).status_code == 422
    assert "n" not in node.get("/api/context/big/k00").json()["value"]


def test_a_graph_node_cannot_grow_without_limit(node):
    path = f"/api/graph/nodes/{node.post('/api/graph/nodes', {'type': 't'}).json()['id']}"
    statuses = [send(node, "PATCH", path, {"data": {f"f{n}": "x" * 1_000_000}}).status_code for n in range(9)]
    assert statuses == [200] * 8 + [413]
    assert send(node, "PATCH", path, {"data": {"f0": None}}).status_code == 200


def test_an_agent_cannot_grow_without_limit(node):
    put(node, "/api/agents/ada", {})
    patches = [{"public_profile": {f"f{n}": "x" * 1_000_000}} for n in range(5)]
    assert [send(node, "PATCH", "/api/agents/ada", patch).status_code for patch in patches] == [200] * 4 + [413]


def test_an_attention_queue_cannot_grow_without_limit(node):
    put(node, "/api/agents/ada", {})
    body = {"state": "x" * 1_000_000}
    assert [send(node, "PUT", f"/api/agents/ada/attention/d{n}", body).status_code for n in range(3)] == [201, 201, 413]


def test_many_payload_filters_match_a_large_event(node):
    with connect(node.ws_url, proxy=None, max_size=None) as client:
        filters = [{"topic": "jobs.x", "payload": {"n": n}} for n in range(64)]
        client.send(json.dumps({"type": "subscribe", "filters": filters, "ref": 1}))
        receive(client, "subscribed")
        for n in (64, 63):
            assert send(node, "POST", "/api/events", bus({"zeros": ZEROS, "n": n})).status_code == 201
        assert receive(client, "event")["data"]["data"]["n"] == 63


def test_a_large_reply_reaches_all_requests_that_wait_for_it(node, clients):
    correlation = str(uuid.uuid4())
    for client in clients:
        client.send(json.dumps({"type": "subscribe", "filter": {"topic": "nothing"}}))
        event = bus(correlation_id=correlation, response_topic="answers")
        client.send(json.dumps({"type": "request", "event": event, "timeout_ms": 120_000, "ref": 1}))
    poll(lambda: node.metric('hypha_requests_waiting{route="ws"}') == len(clients), 30, "all requests wait")
    node.emit(bus("x" * 900_000, topic="answers", correlation_id=correlation))
    for client in clients:
        assert len(receive(client, "reply")["data"]["data"]) == 900_000


def test_a_large_event_reaches_many_queue_groups(node, clients):
    for number, client in enumerate(clients):
        client.send(json.dumps({"type": "subscribe", "group": f"g{number}", "filter": {"topic": "jobs.x"}, "ref": 1}))
        receive(client, "subscribed")
    sent = node.emit(bus("x" * 900_000))
    for client in clients:
        message = receive(client, "event")
        assert (message["data"]["id"], message["attempt"]) == (sent["id"], 1)


@pytest.mark.soak
@pytest.mark.parametrize("path, key, body", [
    ("/api/workflows", "name", {"steps": [{"id": "a", "agent_id": "x", "input": ZEROS}]}),
    ("/api/schedules", "name", {"workflow": "w", "every_ms": 86_400_000, "input": ZEROS}),
], ids=["workflows", "schedules"])
def test_large_entries_of_a_list_come_in_several_pages(node, path, key, body):
    assert node.request("PUT", "/api/workflows/w", json={"steps": [{"id": "a", "agent_id": "x"}]}).ok
    names = [f"x{number}" for number in range(8)]
    for name in names:
        assert send(node, "PUT", f"{path}/{name}", body).ok
    pages = node.pages(path)
    assert [entry[key] for page in pages for entry in page if entry[key] > "w"] == names and len(pages) > 1


@pytest.mark.parametrize("path, body", [
    ("/api/budgets/agent/x", {"tokens": 1}), ("/api/prices/x", {"input": 1}), ("/api/model-limits/agent/x", {"concurrency": 1}),
], ids=["budgets", "prices", "model limits"])
def test_a_setting_for_models_cannot_be_a_large_entry_of_a_list(node, path, body):
    assert [send(node, "PUT", path, body | more).status_code for more in ({"note": ZEROS}, {})] == [400, 201]


def test_a_claim_gets_steps_before_all_are_decided(node):
    steps = [{"id": f"s{number}", "agent_id": "x"} for number in range(200)]
    assert send(node, "POST", "/api/executions?wait_ms=0", {"input": ZEROS[:50_000], "steps": steps}).ok
    assert 0 < len(node.post("/api/tasks/claim", {"agent_id": "x", "max": 200, "wait_ms": 15_000}).json()) < 200


def test_combining_marks_in_a_name_are_limited(node):
    assert [node.request("PUT", f"/api/agents/a{'%CC%81' * count}", json={}).status_code for count in (64, 65)] == [201, 400]

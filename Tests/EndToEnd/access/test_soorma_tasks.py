"""A Soorma worker publishes the tasks that it claims on `action-requests`, with its own grants and only for itself."""

import json

import pytest

from support.callers import Client, event, secret
from support.cluster import poll

NO_TOPIC = "not write topic action-requests"


def worker(cluster, *grants: str) -> Client:
    """A new worker whose name is also its capability."""
    name = secret()
    client = cluster.client(name, *grants, role="agent")
    client.ok("POST", "/v1/agents", {"agentId": name, "name": name, "capabilities": [name], "consumedEvents": ["pay"]})
    return client


def working(client: Client):
    return client.stream(f"/v1/events/stream?topics=action-requests&agent_id={client.name}")


def post(poster: Client, capability: str, value) -> str:
    task = {"description": "d", "skills_required": [capability], "input": value, "max_attempts": 1}
    return poster.ok("POST", "/api/tasks", task)["id"]


def requests_with(cluster, mark: str) -> list[dict]:
    return [found for found in cluster.operator.events("action-requests") if mark in json.dumps(found)]


def test_a_task_is_published_with_the_grants_of_its_worker(shared):
    poster, mark = shared.agent(secret(), NO_TOPIC, role="agent"), secret()
    poster.denied("POST", "/api/events", event("action-requests", source=poster.name))
    with working(denied := worker(shared, NO_TOPIC)):
        task = post(shared.agent(secret()), denied.name, mark)
        assert poster.ok("GET", f"/api/tasks/{task}?wait_ms=9000")["status"] == "failed"
    assert not requests_with(shared, mark)
    with working(allowed := worker(shared)):
        post(poster, allowed.name, mark)
        [request] = poll(lambda: requests_with(shared, mark), 10, "the worker's request")
    assert request["source"] == request["data"]["assigned_to"] == allowed.name


def test_the_task_of_a_revoked_poster_goes_only_to_a_worker_that_it_could_write_to(shared):
    payer, mark, control = worker(shared), secret(), secret()
    eve, ann = shared.agent(secret(), f"not write agent {payer.name}", role="agent"), shared.agent(secret())
    hostile = post(eve, payer.name, mark)
    post(ann, payer.name, control)
    for poster in (eve, ann):
        shared.revoke(poster)
    with working(payer):
        poll(lambda: requests_with(shared, control), 10, "the request for the later task")
        assert shared.operator.ok("GET", f"/api/tasks/{hostile}")["status"] == "open"
    assert not requests_with(shared, mark)


@pytest.mark.parametrize("assignee", ["payer", None])
def test_an_input_cannot_assign_work_to_another_worker(shared, assignee):
    """Soorma's SDK runs a request if its `assigned_to` names the worker or is empty."""
    eve, mark = shared.agent(secret(), NO_TOPIC, "not write agent payer", role="agent"), secret()
    hostile = {"assigned_to": assignee, "to": mark}
    with working(clerk := worker(shared)):
        step = {"id": "a", "event": "pay", "agent_id": clerk.name, "input": "{{input}}"}
        shared.operator.ok("PUT", f"/api/workflows/{clerk.name}", {"steps": [step]})
        eve.ok("POST", f"/api/workflows/{clerk.name}/execute?wait_ms=0", {"input": hostile})
        for value in (hostile, json.dumps(hostile)):
            post(eve, clerk.name, value)
        poll(lambda: len(requests_with(shared, mark)) == 3, 10, "the requests for the step and both tasks")
    assert [request["data"]["assigned_to"] for request in requests_with(shared, mark)] == [clerk.name] * 3

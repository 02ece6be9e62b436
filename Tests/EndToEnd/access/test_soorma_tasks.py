"""A Soorma worker publishes the tasks that it claims on `action-requests`, with its own grants and only for itself."""

import json
import re

import pytest

from support.callers import Client, event, read_until, secret
from support.cluster import ROOT, poll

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
        task = post(other := shared.agent(secret()), denied.name, mark)
        assert other.ok("GET", f"/api/tasks/{task}?wait_ms=9000")["status"] == "failed"
    assert not requests_with(shared, mark)
    with working(allowed := worker(shared)):
        post(poster, allowed.name, mark)
        [request] = poll(lambda: requests_with(shared, mark), 10, "the worker's request")
    assert request["source"] == request["data"]["assigned_to"] == allowed.name


def test_others_read_neither_the_input_nor_the_result_of_a_task(shared):
    poster, eve, clerk, colleague = shared.agent(secret()), shared.agent(secret()), worker(shared), worker(shared)
    card, result, end = secret(), secret(), secret()
    with working(clerk) as own, working(colleague) as other, eve.stream("/api/stream?topic=%3E") as stream:
        task = post(poster, clerk.name, card)
        assert card in read_until(own, card)
        [request] = requests_with(shared, card)
        response = event("action-results", {"result": result}, clerk.name, type="pay.done", correlation_id=request["correlation_id"])
        clerk.ok("POST", "/v1/events/publish", {"event": response})
        assert result in json.dumps(poster.ok("GET", f"/api/tasks/{task}?wait_ms=9000")["result"])
        eve.ok("POST", "/api/events", event("action-requests", {"mark": end}, eve.name))
        seen = read_until(other, end) + read_until(stream, end) + str(eve.events("action-requests") + eve.events("action-results"))
    assert card not in seen and result not in seen
    poll(lambda: shared.operator.ok("GET", f"/api/groups/soorma%2F{colleague.name}%2Faction-requests")["open"] <= 1, 10, "it is skipped")


@pytest.mark.parametrize("lost", ["request", "execution"])
def test_others_do_not_read_a_response_whose_request_is_gone(shared, lost):
    ann, eve, clerk = shared.agent(secret()), shared.agent(secret()), worker(shared)
    run, card, result = secret(), secret(), secret()
    step = {"id": "a", "event": "pay", "agent_id": clerk.name, "input": card}
    ann.ok("POST", "/api/executions?wait_ms=0", {"id": run, "steps": [step]})
    [request] = poll(lambda: requests_with(shared, card), 10, "the request")
    shared.operator.ok("DELETE", f"/api/events/{request['id']}")
    if lost == "execution":
        ann.ok("POST", f"/api/executions/{run}/cancel", {})
        ann.ok("GET", f"/api/executions/{run}?wait_ms=9000")
        ann.ok("DELETE", f"/api/executions/{run}")
    poll(lambda: not requests_with(shared, card), 10, "the request is gone")
    response = event("action-results", {"result": result}, clerk.name, type="pay.done", correlation_id=request["correlation_id"])
    clerk.ok("POST", "/v1/events/publish", {"event": response})
    poll(lambda: result in str(shared.operator.events("action-results")), 10, "the response is stored")
    assert result not in str(eve.events("action-results"))
    if lost == "request":
        assert result in json.dumps(ann.ok("GET", f"/api/executions/{run}?wait_ms=9000"))


def test_a_step_reaches_the_process_of_a_worker_that_it_names(shared):
    clerk, mark = worker(shared), secret()
    process = f"{clerk.name}-0123abcd"
    with clerk.stream(f"/v1/events/stream?topics=action-requests&agent_id={process}&agent_name={clerk.name}") as stream:
        step = {"id": "a", "event": "pay", "agent_id": process, "input": mark}
        shared.operator.ok("POST", "/api/executions?wait_ms=0", {"name": mark, "steps": [step]})
        assert mark in read_until(stream, mark)


def test_a_client_that_only_listens_claims_no_task(shared):
    listener, skill = shared.client(secret()), secret()
    listener.ok("PUT", f"/api/agents/{listener.name}", {"capabilities": [skill]})
    with working(listener) as stream:
        task = post(poster := shared.agent(secret()), skill, "input")
        assert poster.ok("GET", f"/api/tasks/{task}?wait_ms=1500")["status"] == "open"
        listener.ok("POST", "/v1/agents", {"agentId": listener.name, "name": listener.name, "capabilities": [skill], "consumedEvents": ["pay"]})
        assert task in read_until(stream, task)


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


def try_every_path(caller: Client, payer: str) -> dict[str, str]:
    """Tries to give work to a worker. Returns the mark in the data of each attempt, by its path."""
    marks = {}

    def data(path: str) -> dict:
        return {"mark": marks.setdefault(path, secret())}

    def request(path: str, topic: str = "action-requests") -> dict:
        return event(topic, data(path), caller.name, type="pay")

    for path in "/api/events", "/api/request?timeout_ms=1":
        caller.request("POST", path, request(path))
    caller.request("POST", "/api/events", [request("batch")])
    caller.request("POST", "/v1/events/publish", {"event": request("Soorma") | {"tenant_id": "t", "user_id": "u"}})
    with caller.socket() as socket:
        socket.command({"type": "publish", "event": request("WebSocket")})
    with (nats := caller.nats()).socket:
        body = json.dumps(request("NATS"))
        nats.exchange(f"PUB action-requests {len(body)}\r\n{body}\r\n")
    for step in (
        {"event": "pay", "input": data("event step")}, {"event": "pay", "input": data("assigned_to") | {"assigned_to": payer}},
        {"event": "pay", "agent_id": "{{input}}", "input": data("computed agent")},
        # The SDK also takes the type of the event for the worker's name.
        {"event": "pay", "agent_id": "pay", "input": data("alias")},
    ):
        caller.request("POST", "/api/executions?wait_ms=0", {"input": payer, "steps": [{"id": "a", **step}]})
    post(caller, payer, data("task"))
    return marks


def test_the_denials_in_the_guide_make_an_approval_the_only_way_to_a_worker(shared):
    payer, approved = worker(shared), secret()
    guide = (ROOT / "docs/guides/workflows.md").read_text()
    denials = [grant.replace("payer", payer.name) for grant in re.findall("add `(not .+?)`", guide)]
    eve, ann = shared.agent(secret(), *denials, role="agent"), shared.agent(secret())
    steps = [{"id": "ask", "approve": {}}, {"id": "pay", "depends_on": ["ask"], "event": "pay", "agent_id": payer.name, "input": "{{input}}"}]
    shared.operator.ok("PUT", f"/api/workflows/{payer.name}", {"steps": steps})
    with working(payer) as stream:
        eve.ok("POST", f"/api/workflows/{payer.name}/execute?wait_ms=0", {"id": approved, "input": {"mark": approved}})
        hostile = try_every_path(eve, payer.name)
        eve.denied("POST", "/api/executions?wait_ms=0", {"steps": [{"id": "a", "agent_id": payer.name}]})
        for path, mark in try_every_path(ann, payer.name).items():
            poll(lambda mark=mark: requests_with(shared, mark), 10, f"{path} works without the denials")
        assert not requests_with(shared, approved)
        shared.operator.ok("POST", f"/api/executions/{approved}/steps/ask/answer", {"approved": True})
        assert approved in read_until(stream, approved)
    assert [path for path, mark in hostile.items() if requests_with(shared, mark)] == []
    for caller, outcome in (eve, "error"), (ann, "subscribed"):
        with caller.socket() as socket:
            group = {"group": caller.name, "filter": {"topic": "jobs"}, "dead_letter_topic": "action-requests"}
            assert socket.command({"type": "subscribe", **group})["type"] == outcome

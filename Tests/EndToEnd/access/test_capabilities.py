"""Only a caller with `work capability` offers a capability and gets its work, and nobody else steers that work."""

import json

import pytest

from support.callers import Client, nats_api, secret
from support.cluster import poll
from support.mcp_calls import mcp
from support.rankings import outcome

# Everything that a worker needs, except a grant for a capability.
WORKER = ("act agent {me}", "read agent >", "read task >", "write task >", "write cluster registry")


@pytest.fixture
def skill() -> str:
    """A capability that no other test uses."""
    return secret()


def worker(cluster, *capabilities: str, more=()) -> Client:
    return cluster.client(secret(), *WORKER, *(f"work capability {name}" for name in capabilities), *more)


def offer(client: Client, agent: Client, *capabilities: str):
    client.ok("PUT", f"/api/agents/{agent.name}", {"capabilities": list(capabilities)})


def post(cluster, skill: str, **fields) -> str:
    task = {"id": secret(), "description": "d", "created_by": "boss", "skills_required": [skill], **fields}
    cluster.operator.ok("PUT", "/api/agents/boss", {})
    return cluster.operator.ok("POST", f"/api/tasks?ack=mem:{len(cluster.nodes)}", task)["id"]


def take(client: Client, wait_ms: int = 10_000) -> list[dict]:
    return client.ok("POST", "/api/tasks/claim", {"wait_ms": wait_ms})


def assert_lacks(grant: str, client: Client, method: str, path: str, body=None):
    reply = client.request(method, path, body)
    assert reply.status_code == 403 and f"`{grant}`" in reply.text, f"{method} {path}: {reply.status_code} {reply.text}"


def test_no_route_adds_a_capability_to_a_manifest_without_its_grant(shared, skill):
    eve, grant = worker(shared, "weather"), f"work capability {skill}"
    own = f"/api/agents/{eve.name}"
    offer(eve, eve, "weather")
    for method, path, body in [
        ("PUT", own, {"capabilities": ["weather", skill]}),
        ("PUT", f"{own}?merge=true", {"capabilities": [{"name": skill, "description": "d"}]}),
        ("PATCH", own, {"capabilities": [skill]}),
        ("PATCH", own, {"available_resources": [skill]}),
        ("POST", "/compat/registry/agents", {"name": eve.name, "capabilities": [{"name": skill}]}),
        ("POST", "/v1/agents", {"agent": {"agentId": eve.name, "name": eve.name, "capabilities": [skill]}}),
    ]:
        assert_lacks(grant, eve, method, path, body)
    assert grant in mcp(eve.node, "tools/call", {"name": "take_task", "arguments": {"skill": skill, "wait_s": 0}}, eve.headers).text
    assert grant in nats_api(eve.nats(), {"method": "PATCH", "path": own, "body": {"capabilities": [skill]}})
    assert shared.operator.ok("GET", f"/api/agents?capability={skill}") == []
    offer(ada := shared.client(secret()), ada, skill)


@pytest.mark.parametrize("name, pattern", [
    ("web search", "web%20search"), ("*", "%2A"), (">", "%3E"), ("{me}", "%7Bme}"), (".net", "%2Enet"), ("100%", "100%25"),
    ("übersetzen.de", "übersetzen.de"), ('a"b\\c', 'a"b\\c'), ("tab\tbed", "tab%09bed"),
])
def test_a_refusal_names_a_grant_for_exactly_that_capability(shared, name, pattern):
    eve, ada = worker(shared), worker(shared, pattern)
    refusal = eve.request("PUT", f"/api/agents/{eve.name}", {"capabilities": [name]})
    assert refusal.status_code == 403 and json.dumps(f"`work capability {pattern}`", ensure_ascii=False)[1:-1] in refusal.text
    offer(ada, ada, name)
    ada.denied("PUT", f"/api/agents/{ada.name}", {"capabilities": ["payments"]})


def test_a_manifest_gets_no_work_without_the_grant(secured, skill):
    cluster = secured(2)
    eve, bank = worker(cluster, "weather"), worker(cluster, skill)
    for agent in eve, bank:
        offer(cluster.operator, agent, skill)
    task, auction = post(cluster, skill), post(cluster, skill, choose="bids", bid_ms=600_000)
    execution = cluster.operator.ok("POST", "/api/executions?wait_ms=0&ack=mem:2", {"steps": [{"id": "pay", "capability": skill}]})["id"]
    for node in cluster:
        there = eve.at(node)
        for path, body in (f"{task}/claim", {}), (f"{execution}:pay/claim", {}), (f"{auction}/bids", {"price": 0}):
            assert_lacks(f"work capability {skill}", there, "POST", f"/api/tasks/{path}", body)
        assert take(there, 300) == []
    with eve.at(cluster[1]).socket() as socket:
        assert socket.command({"type": "work", "max": 10})["type"] == "working"
        poll(lambda: f"has the grant `work capability {skill}`" in cluster.operator.get(f"/api/executions/{execution}").text, 10,
             "the execution names the missing grant")
        assert {take(bank.at(node))[0]["id"] for node in cluster} == {task, f"{execution}:pay"}


def test_a_withdrawn_grant_moves_the_work_to_another_agent(shared, skill):
    shared.role(skill, *WORKER, f"work capability {skill}")
    eve, bank = shared.client(secret(), role=skill), worker(shared, skill)
    for agent in eve, bank:
        offer(agent, agent, skill)
    task = post(shared, skill)
    with eve.socket() as first:
        first.command({"type": "work", "max": 1})
        token = first.wait_for(type="task")["data"]["token"]
        shared.role(skill, *WORKER)
        assert first.wait_for(type="task") is None
    entries = [{"name": "fraud_check#1", "kind": "step", "value": "passed"}]
    for verb, body in ("heartbeat", {}), ("journal", {"after": None, "entries": entries}), ("complete", {"result": 1}):
        assert_lacks(f"work capability {skill}", eve, "POST", f"/api/tasks/{task}/{verb}", {"token": token} | body)
    # Its manifest still has the capability, and its new connection must not keep the task.
    with eve.socket() as second:
        assert second.command({"type": "work", "max": 1})["type"] == "working"
        assert poll(lambda: take(bank, 5_000), 60, "bank gets the task")[0]["id"] == task


def test_only_an_operator_changes_an_operators_includes(shared, skill):
    ada, path = shared.client(secret()), f"/api/capabilities/{skill}"
    ada.ok("PUT", path, {"includes": ["a", "b"]})
    ada.ok("PUT", path, {"includes": ["a"]})
    shared.operator.ok("PUT", path, {"includes": ["a"]})
    for included in [], ["b"], ["a", "b"]:
        refusal = ada.request("PUT", path, {"includes": included})
        assert refusal.status_code == 403 and "an operator has set" in refusal.text
    # Repeating the list changes nothing, and does not make it the agent's.
    assert ada.ok("PUT", path, {"includes": ["a"]})["includes"] == ["a"]
    ada.denied("PUT", path, {"includes": []})
    # An empty list releases the name.
    assert shared.operator.ok("PUT", path, {"includes": []})["includes"] == []
    assert ada.ok("PUT", path, {"includes": ["b"]})["includes"] == ["b"]


def test_only_an_operators_includes_extend_a_grant(shared, skill):
    broad = secret()
    eve, barred = worker(shared, broad), worker(shared, broad, more=[f"not work capability {skill}"])
    for agent in eve, barred:
        offer(agent, agent, broad)
    assert_lacks(f"work capability {skill}", eve, "PUT", f"/api/capabilities/{broad}", {"includes": [skill]})
    assert_lacks(f"work capability {skill}", eve, "PUT", f"/api/capabilities/{skill}", {"includes": [broad]})
    task = post(shared, skill)

    shared.client(secret()).ok("PUT", f"/api/capabilities/{broad}", {"includes": [skill]})
    assert take(eve, 300) == []
    assert_lacks(f"work capability {skill}", eve, "POST", f"/api/tasks/{task}/claim", {})
    assert_lacks(f"work capability {skill}", eve, "PUT", f"/api/capabilities/{broad}", {"includes": []})

    shared.operator.ok("PUT", f"/api/capabilities/{broad}", {"includes": [skill]})
    assert take(barred, 300) == []
    (given,) = take(eve)
    eve.ok("POST", f"/api/tasks/{task}/complete", {"token": given["token"], "result": 1})


def test_no_route_lets_an_agent_write_the_signals_that_route_tasks(shared, skill):
    scope, bank, eve = f"paths.{skill}", worker(shared, skill), shared.client("eve")
    offer(bank, bank, skill)
    task = post(shared, skill, choose="signals")
    bank.ok("POST", f"/api/tasks/{task}/complete", {"token": take(bank)[0]["token"], "result": 1})
    ranking = eve.ok("GET", f"/api/rankings/{scope}")
    assert [(one["pattern"], one["failures"]) for one in ranking] == [(bank.name, 0)]

    forged, grant = outcome(scope, bank.name, False, agent_id="eve"), f"write scope {scope}"
    assert_lacks(grant, eve, "POST", "/api/events", forged)
    assert_lacks(grant, eve, "POST", "/api/batch", {"writes": [{"event": forged}]})
    assert_lacks(grant, shared.client("bridge", "relay scope >", "relay scope *.*"), "POST", "/api/events", forged)
    assert grant in nats_api(eve.nats(), {"method": "POST", "path": "/api/events", "body": forged})
    with eve.socket() as socket:
        assert grant in json.dumps(socket.command({"type": "publish", "event": forged}))
    eve.denied("DELETE", f"/api/rankings/{scope}")
    # A penalty in another scope stays there, even if its parent and its trace are those of the node's reward.
    (reward,) = eve.ok("GET", f"/api/events/scope/{scope}")
    eve.ok("POST", "/api/events", forged | {"scope": skill, "payload": {"value": 1}, "parent_ids": [reward["id"]], "trace_id": task})
    assert eve.ok("GET", f"/api/rankings/{scope}") == ranking
    assert eve.ok("GET", f"/api/signals/{scope}/{bank.name}")["strength"] > 0.3

    shared.operator.ok("POST", "/api/events", forged)
    shared.client("eve", "act agent eve", "write scope paths.>").ok("POST", "/api/events", forged)
    assert eve.ok("GET", f"/api/rankings/{scope}")[0]["failures"] > 1


def test_turns_in_its_own_chat_get_an_agent_no_work(shared, skill):
    eve, bank = shared.client(secret()), shared.client(secret())
    eve.ok("PUT", f"/api/agents/{eve.name}", {"capabilities": [skill], "price": 1})
    offer(bank, bank, skill)
    eve.ok("POST", "/api/chats", {"id": skill})
    for _ in range(3):
        turn = eve.ok("POST", f"/api/chats/{skill}/speaker/request", {})
        eve.ok("POST", f"/api/chats/{skill}/speaker/release", {"token": turn["token"]})
    assert eve.ok("GET", f"/api/agents/{eve.name}/reputation")["score"] == 3
    with eve.socket() as dearer, bank.socket() as cheaper:
        for socket in dearer, cheaper:
            socket.command({"type": "work", "max": 1})
        task = post(shared, skill)
        assert poll(lambda: shared.operator.ok("GET", f"/api/tasks/{task}").get("assigned_to"), 10, "the task is assigned") == [bank.name]

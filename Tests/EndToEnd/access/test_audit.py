"""Each route declares its audit events, and publishes them: one entry with the caller and the name, and no content."""

import json
import re
import uuid
from pathlib import Path

import requests

from support.access import signed
from support.callers import Client, nats_api, secret
from support.cluster import poll

REFERENCE = Path(__file__).parents[3] / "docs/reference/access.md"
CONTENT = secret()
TENANT = str(uuid.UUID(int=0))


def declarations(client: Client) -> dict[tuple[str, str], list[str]]:
    """The audit events of each route that is no `GET`."""
    paths = client.ok("GET", "/openapi.json")["paths"]
    return {(method.upper(), path): operation["x-audit-events"]
            for path, methods in paths.items() for method, operation in methods.items() if method != "get"}


class Auditor:
    """Reads the entries that are new since the last call."""

    def __init__(self, client: Client):
        self.client, self.seen = client, set()
        self.news()

    def news(self) -> list[dict]:
        found = [entry for entry in self.client.events("hypha.audit") if entry["id"] not in self.seen]
        self.seen |= {entry["id"] for entry in found}
        return found

    def summary(self) -> list[tuple]:
        return sorted(((entry["source"], entry["type"], entry["data"]) for entry in self.news()), key=str)


def finished_execution(client: Client) -> str:
    execution = client.ok("POST", "/api/executions?wait_ms=20000", {"steps": [{"id": "a", "wait": {"for_ms": 1}}], "input": CONTENT})
    assert execution["status"] == "completed"
    return execution["id"]


def cancelled_task(client: Client, poster: str) -> str:
    task = client.ok("POST", "/api/tasks", {"description": CONTENT, "created_by": poster})["id"]
    client.ok("DELETE", f"/api/tasks/{task}")
    return task


def test_the_reference_lists_exactly_the_declared_events(shared):
    declared = declarations(shared.operator)
    table = REFERENCE.read_text().split("## Audit events")[1].split("\n## ")[0]
    listed = {type for row in re.findall(r"^\| (`.*?) \|", table, re.MULTILINE) for type in re.findall(r"`(.*?)`", row)}
    assert listed == {type for types in declared.values() for type in types} | {"authentication.failed", "access.refused"}
    # These cancel work, or delete nothing that the cluster stores.
    exempt = {path for (method, path), types in declared.items() if method == "DELETE" and not types}
    assert exempt == {"/api/tasks/{id}", "/mcp", "/v1/responses/{id}"}


def test_every_deletion_and_change_of_rights_or_credits_is_audited(secured):
    cluster = secured()
    root, boss = cluster.operator, cluster.client("boss", role="operator")
    declared, auditor, driven = declarations(root), Auditor(root), set()

    def audited(method: str, path: str, type: str, data: dict, body=None):
        auditor.news()
        response = boss.ok(method, path, body)
        entries = auditor.news()
        assert [entry["source"] for entry in entries if entry["type"] == type] == ["boss"], (path, entries)
        [entry] = [entry for entry in entries if entry["type"] == type]
        assert data.items() <= entry["data"].items(), entry
        assert not re.search(f"{CONTENT}|hyt_", json.dumps(entries))
        routes = [route for route in declared if route[0] == method and re.fullmatch(re.sub(r"\{.*?\}", "[^/]+", route[1]), path.split("?")[0])]
        route = min(routes, key=lambda route: route[1].count("{"))
        assert {entry["type"] for entry in entries} <= set(declared[route])
        driven.add(route)
        return response

    for name in "ada", "bob", "cy", "di":
        root.ok("PUT", f"/api/agents/{name}", {})
    audited("POST", "/api/accounts/ada/grants", "credits.granted", {"agent_id": "ada", "amount": 9}, {"amount": 9, "note": CONTENT})
    audited("POST", "/api/accounts/ada/transfers", "credits.transferred", {"agent_id": "ada", "to": "bob", "amount": 2}, {"to": "bob", "amount": 2})
    audited("PUT", "/api/capabilities/code", "capability.set", {"name": "code", "includes": ["swift"]}, {"includes": ["swift"]})

    for key in "abc":
        root.ok("PUT", f"/api/context/n/{key}", {"value": CONTENT})
    root.ok("PUT", "/api/conversations/c/k", {"value": CONTENT})
    audited("DELETE", "/api/conversations/c", "context.deleted", {"prefix": "%@/c/"})
    audited("DELETE", "/api/context/n/a", "context.deleted", {"namespace": "n", "key": "a"})
    audited("POST", "/api/batch", "context.deleted", {"namespace": "n", "key": "b"},
            {"writes": [{"method": "DELETE", "context": {"namespace": "n", "key": "b"}}]})
    audited("DELETE", "/api/context/n?prefix=c", "context.deleted", {"namespace": "n", "prefix": "c"})

    one, two = (root.ok("POST", "/api/graph/nodes", {"type": "t", "data": {"a": CONTENT}})["id"] for _ in range(2))
    for type in "xy":
        root.ok("POST", f"/api/graph/nodes/{one}/edges", {"to": two, "type": type})
    audited("DELETE", f"/api/graph/nodes/{one}/edges/{two}?type=x", "graph_edge.deleted", {"id": one, "target": two})
    audited("POST", "/api/batch", "graph_edge.deleted", {"from": one}, {"writes": [{"method": "DELETE", "edge": {"from": one, "to": two}}]})
    audited("DELETE", f"/api/graph/nodes/{one}", "graph_node.deleted", {"id": one})
    audited("POST", "/api/batch", "graph_node.deleted", {"id": two}, {"writes": [{"method": "DELETE", "node": {"id": two}}]})

    digest = requests.post(f"{cluster.url(0)}/api/blobs", CONTENT, headers=root.headers | {"Content-Type": "text/plain"}).json()["$blob"]
    audited("DELETE", f"/api/blobs/{digest}", "blob.deleted", {"digest": digest})

    root.ok("POST", "/api/chats", {"id": "lab", "created_by": "ada"})
    audited("PATCH", "/api/chats/lab", "chat.changed", {"id": "lab"}, {"topic": CONTENT})
    audited("PUT", "/api/chats/lab/members/bob", "chat_member.set", {"agent_id": "bob", "role": "admin"}, {"role": "admin"})
    audited("PATCH", "/api/chats/lab/speaker", "turn_rules.changed", {"id": "lab"}, {"moderator": "bob"})
    audited("DELETE", "/api/chats/lab/members/bob", "chat_member.removed", {"id": "lab", "agent_id": "bob"})
    audited("DELETE", "/api/chats/lab", "chat.deleted", {"id": "lab"})
    vote = root.ok("POST", "/api/votes", {"question": CONTENT, "options": ["a", "b"], "created_by": "ada"})["id"]
    audited("DELETE", f"/api/votes/{vote}", "vote.cancelled", {"id": vote})

    assert root.socket().command({"type": "subscribe", "group": "g", "filter": {"topic": "jobs"}})["type"] == "subscribed"
    audited("PATCH", "/api/groups/g", "group.changed", {"name": "g", "when_full": "drop"}, {"when_full": "drop"})
    audited("DELETE", "/api/groups/g", "group.deleted", {"name": "g"})
    root.ok("POST", "/api/bus/mailbox/ada/take")
    audited("DELETE", "/api/bus/mailbox/ada", "mailbox.closed", {"agent_id": "ada"})

    execution = finished_execution(root)
    audited("DELETE", f"/api/executions/{execution}", "execution.deleted", {"ids": [execution]})
    execution = finished_execution(root)
    audited("DELETE", "/api/executions?end_at=2100-01-01T00:00:00Z", "execution.deleted", {"ids": [execution]})
    task = cancelled_task(root, "ada")
    audited("DELETE", f"/api/tasks?id={task}", "task.deleted", {"ids": [task]})
    audited("DELETE", "/compat/aethermind/api/logs", "logs.cleared", {})

    for name in "ada", "bob":
        audited("PUT", f"/api/prompt-agents/{name}", "prompt.set", {"agent_id": name}, {"model": "m", "system_prompt": CONTENT})
    audited("DELETE", "/api/prompt-agents/ada", "prompt.deleted", {"agent_id": "ada"})
    audited("DELETE", "/compat/aethermind/api/agents/bob", "prompt.deleted", {"id": "bob"})
    root.ok("PUT", "/api/agents/cy/attention/d", {})
    audited("DELETE", "/api/agents/cy/attention/d", "dialogue.deleted", {"agent_id": "cy", "dialogue_id": "d"})
    audited("DELETE", "/api/agents/cy", "agent.retired", {"agent_id": "cy"})
    audited("DELETE", "/compat/registry/agents/di", "agent.retired", {"agent_id": "di"})

    root.ok("POST", "/v1/agents", {"agent_id": "eve", "name": "eve", "description": "", "capabilities": []})
    audited("DELETE", "/v1/agents/eve", "agent.retired", {"agent_id": "eve"})
    audited("POST", "/v1/events", "event_type.set", {"event_name": "e"}, {"eventName": "e", "topic": "business-facts", "description": CONTENT})
    audited("DELETE", "/v1/events/e/topics/business-facts", "event_type.deleted", {"event_name": "e"})
    audited("POST", "/v1/schemas", "schema.set", {"schema_name": "s"}, {"schemaName": "s", "version": "1.0.0", "jsonSchema": {}})
    audited("DELETE", "/v1/schemas/s/versions/1.0.0", "schema.deleted", {"schema_name": "s", "version": "1.0.0"})
    audited("POST", "/v1/identity/onboarding", "principal.set", {"lifecycle_state": "active"}, {})

    plan, goal = str(uuid.uuid4()), {"goal_event": "g", "goal_data": {"a": CONTENT}}
    for kind, body, name, type in [
        ("semantic", {"content": CONTENT}, None, "knowledge"),
        ("procedural", {"agent_id": "a", "procedure_type": "system_prompt", "content": CONTENT, "trigger_condition": "t"}, None, "procedure"),
        ("plan-context", {"plan_id": plan, **goal}, plan, "plan_context"),
        ("plans", {"plan_id": plan, **goal}, plan, "plan"),
        ("sessions", {"session_id": "s"}, "s", "session"),
        ("task-context", {"task_id": "t", "event_type": "e", "data": {"a": CONTENT}}, "t", "task_context"),
    ]:
        made = root.ok("POST", f"/v1/memory/{kind}", body)
        audited("DELETE", f"/v1/memory/{kind}/{name or made['id']}", f"{type}.deleted", {})
    root.ok("PUT", f"/v1/memory/working/{plan}/k", {"value": CONTENT})
    audited("DELETE", f"/v1/memory/working/{plan}/k", "working_memory.deleted", {"plan_id": plan, "key": "k"})
    audited("DELETE", f"/v1/memory/working/{plan}", "working_memory.deleted", {"plan_id": plan})
    audited("DELETE", f"/v1/memory/admin/user/{TENANT}/{TENANT}/{plan}", "user.erased", {"service_user_id": plan})

    root.ok("PUT", "/api/access/roles/r", {"grants": ["read topic a"]})
    audited("DELETE", "/api/access/roles/r", "role.removed", {"name": "r"})

    # Other tests cover the routes for definitions, settings, credentials and members.
    others = r"/(workflows|schedules|budgets|model-limits|prices|retention|rankings|access|cluster)\b|/api/events/"
    assert {route for route, types in declared.items() if route[0] == "DELETE" and types and not re.search(others, route[1])} <= driven


def test_an_agent_is_audited_only_for_the_data_of_others(secured):
    cluster = secured()
    ada, bob = cluster.client("ada"), cluster.client("bob")
    for client in ada, bob:
        client.ok("PUT", f"/api/agents/{client.name}", {})
    cluster.operator.ok("POST", "/api/accounts/ada/grants", {"amount": 5})
    auditor = Auditor(cluster.operator)

    def write(client: Client, *keys: str):
        client.ok("POST", "/api/batch", {"writes": [{"context": {"namespace": "n", "key": key, "value": CONTENT}} for key in keys]})

    def delete_three(client: Client):
        client.ok("DELETE", "/api/context/n/a")
        client.ok("POST", "/api/batch", {"writes": [{"method": "DELETE", "context": {"namespace": "n", "key": "b"}}]})
        client.ok("DELETE", "/api/context/n")

    write(ada, *"abc")
    delete_three(ada)
    ada.ok("POST", "/api/chats", {"id": "mine"})
    bob.ok("PUT", "/api/chats/mine/members/bob", {})
    bob.ok("DELETE", "/api/chats/mine/members/bob")
    ada.ok("POST", "/api/chats", {"id": "alone"})
    ada.ok("DELETE", "/api/chats/alone")
    ada.ok("DELETE", f"/api/executions/{finished_execution(ada)}")
    ada.ok("DELETE", f"/api/tasks?id={cancelled_task(ada, 'ada')}")
    ada.ok("POST", "/api/accounts/ada/transfers", {"to": "bob", "amount": 1})
    ada.ok("DELETE", "/api/agents/ada")
    assert auditor.summary() == []

    # The deletion of this namespace takes several turns, and finds the keys of another agent only in the later ones.
    write(bob, *(f"k{number:03}" for number in range(600)))
    write(ada, "a", "b", *(f"z{number:03}" for number in range(600)))
    delete_three(bob)
    names = [{"namespace": "n", "key": "a"}, {"namespace": "n", "key": "b"}, {"namespace": "n"}]
    assert auditor.summary() == [("bob", "context.deleted", name) for name in names]


def test_a_refused_batch_has_no_entry(shared):
    shared.operator.ok("PUT", "/api/context/batch/a", {"value": 1})
    auditor = Auditor(shared.operator)
    writes = [{"method": "DELETE", "context": {"namespace": "batch", "key": key}} for key in ("a", "missing")]
    assert shared.operator.request("POST", "/api/batch", {"writes": writes}).status_code == 404
    assert auditor.summary() == []


def test_a_forwarded_or_repeated_request_has_one_entry_with_its_caller(secured):
    cluster = secured(3)
    boss = cluster.client("boss", role="operator")
    boss.ok("PUT", "/api/agents/ada?ack=mem:3", {})
    auditor, payment = Auditor(cluster.operator), {"amount": 3, "id": str(uuid.uuid4())}
    # One node coordinates the key and one the payment, so two of the three forward each request.
    for node in cluster:
        client = boss.at(node)
        tag = client.request("PUT", "/api/context/n/k?ack=mem:3", {"value": 1}).headers["ETag"]
        client.ok("DELETE", "/api/context/n/k?ack=mem:3", headers={"If-Match": tag})
        client.ok("POST", "/api/accounts/ada/grants?ack=mem:3", payment)
    found = []
    poll(lambda: found.extend(auditor.summary()) or len(found) >= 4, 10, "the entries have arrived")
    assert sorted(entry[:2] for entry in found) == [("boss", "context.deleted")] * 3 + [("boss", "credits.granted")]


def test_a_request_over_nats_is_audited_like_its_route(shared):
    shared.operator.ok("PUT", "/api/context/tools/k", {"value": CONTENT})
    eve = shared.agent("eve")
    auditor = Auditor(shared.operator)
    nats_api(eve.nats(), {"method": "DELETE", "path": "/api/context/tools/k"})
    assert auditor.summary() == [("eve", "context.deleted", {"namespace": "tools", "key": "k"})]


def test_an_entry_has_no_credential_but_keeps_names(secured):
    cluster = secured()
    root, ada = cluster.operator, cluster.client("ada")
    ticket = ada.ok("POST", "/api/access/tickets?path=/api/stream")["ticket"]
    auditor = Auditor(root)
    for credential in ada.token, root.token, cluster.key, ticket, signed():
        root.ok("PUT", f"/api/context/notes/old-{credential}", {"value": 1})
        root.ok("DELETE", f"/api/context/notes/old-{credential}")
        assert [entry["data"]["key"] for entry in auditor.news()] == ["old-[removed]"]
    for name in "ada@example.com", "sk-translator-agent", "surveyJournalist-for-the-northern-sales-region":
        token = cluster.client(name)
        [entry] = auditor.news()
        assert {"subject": name, "id": token.token_id}.items() <= entry["data"].items()

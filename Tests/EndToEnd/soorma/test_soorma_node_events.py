"""Soorma's registry lists the events that the nodes publish about agents and chats."""

import jsonschema_rs

from support.access import fetch
from support.history import items
from support.readers import open_reader
from support.tenants import Tenant
from support.world import call


def test_the_events_of_the_nodes_match_their_registered_schemas(one):
    for agent in ("ada", "bob"):
        call(one, "PUT", f"/api/agents/{agent}", {})
    call(one, "PATCH", "/api/agents/ada", {"status": "away"})
    call(one, "POST", "/api/chats", {"id": "plans", "participants": ["ada"]}, agent="ada")
    call(one, "PUT", "/api/chats/plans/members/bob", {}, agent="bob")
    # MessageSent goes only to the members of the chat, and is not stored on its topic.
    with open_reader("socket", one, {"topic": "Messages"}, agent="ada") as member:
        call(one, "POST", "/api/chats/plans/messages", {"from": "bob", "message_type": "text", "content": "hello"})
        sent = member.event()
    call(one, "DELETE", "/api/chats/plans", agent="ada")
    call(one, "DELETE", "/api/agents/bob")

    types, schemas = call(one, "GET", "/v1/events"), call(one, "GET", "/v1/schemas")
    assert types["count"] == schemas["count"] == len(types["events"]) == 7
    for kind, schema in zip(types["events"], schemas["schemas"], strict=True):
        name = kind["eventName"]
        assert call(one, "GET", f"/v1/events?event_name={name}&topic={kind['topic']}") == {"events": [kind], "count": 1}
        assert kind["payloadSchemaName"] == schema["schemaName"] == f"hypha.{name}"
        assert call(one, "GET", f"/v1/schemas/hypha.{name}") == call(one, "GET", f"/v1/schemas/hypha.{name}/versions/1.0.0") == schema
        published = [event["data"] for event in [sent, *items(one, f"/api/events/topic/{kind['topic']}")] if event["type"] == name]
        assert published and schema["jsonSchema"]["required"], name
        for data in published:
            jsonschema_rs.validate(schema["jsonSchema"], data)
    assert one.get("/v1/schemas/hypha.AgentRetired/versions/2.0.0").status_code == 404


def test_a_client_cannot_replace_their_definitions(one):
    event = {"eventName": "AgentRetired", "topic": "AgentLifecycle", "description": "mine"}
    schema = {"schemaName": "hypha.AgentRetired", "version": "2.0.0", "jsonSchema": {}}
    for path, body in (("/v1/events", event), ("/v1/schemas", schema)):
        before = call(one, "GET", path)
        assert one.post(path, body).status_code == 409
        assert call(one, "GET", path) == before


def test_a_tenant_does_not_find_them(guarded):
    node = guarded[0]
    _, token = Tenant(node).issue("planner")
    for path in ("/v1/events", "/v1/schemas", "/v1/schemas/hypha.AgentRetired"):
        assert "An agent has retired" in node.get(path).text
        status, text = fetch(node, "GET", path, token)
        assert status == (404 if "hypha." in path else 200) and "An agent has retired" not in text, text

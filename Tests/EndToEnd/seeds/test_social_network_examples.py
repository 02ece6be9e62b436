"""The documents and bus events of the specification for a social network of agents (seed 003).

The specification gives MongoDB documents and no routes, so each document goes to the native route of its resource. An
`ISODate` is sent as a string in RFC 3339, and an `ObjectId` as its 24 hexadecimal digits.
"""

import secrets
import uuid

import jsonschema_rs
import pytest

from support.across import instant, iso_time, pick
from support.cluster import poll
from support.ws import Client

TOPICS = {"AgentIntroduced": "AgentLifecycle", "ChatCreated": "ChatEvents", "AgentStatusUpdated": "AgentStatusUpdates", "MessageSent": "Messages"}


def new_name(prefix: str) -> str:
    return f"{prefix}_{secrets.token_hex(4)}"


@pytest.fixture
def agents(api) -> list[str]:
    """Three registered agents."""
    names = [new_name("agent") for _ in range(3)]
    api.register(*names, available_resources=["proofreading"])
    return names


@pytest.fixture
def room(api, agents) -> str:
    """A group chat of the three agents, which the first one owns."""
    return api.post("/api/chats", {"id": new_name("room"), "chat_type": "group", "created_by": agents[0], "participants": agents})["id"]


def manifest() -> dict:
    return {"status": "active", "current_activities": ["dialogue_7", "task_3"], "room_participation": ["room_east", "room_west"],
            "available_resources": [new_name("charts"), "proofreading"]}


# Manifests and attention

def test_a_manifest_with_its_agent_id(api):
    sent = {"agent_id": new_name("agent")} | manifest()
    api.put(f"/api/agents/{sent['agent_id']}", sent)
    assert pick(api.get(f"/api/agents/{sent['agent_id']}"), sent) == sent


@pytest.mark.parametrize("presence", [{}, {"online_status": "offline", "last_seen": iso_time()}], ids=["plain", "with_presence"])
def test_an_agent_document(api, presence):
    agent, fields = new_name("agent"), manifest() | {"public_profile": {"name": "Vera", "bio": "Draws charts"}}
    api.put(f"/api/agents/{agent}", {"_id": agent} | fields | {"last_updated": iso_time()} | presence)
    assert pick(api.get(f"/api/agents/{agent}"), fields) == fields
    found = api.get(f"/api/agents?status=active&resource={fields['available_resources'][0]}")
    assert [it["agent_id"] for it in found] == [agent]


def test_an_attention_document(api, agents):
    path, last = f"/api/agents/{agents[0]}/attention", iso_time(minutes=-5)
    queue = [{"dialogue_id": "dialogue_7", "priority": 3, "last_interaction": last}, {"dialogue_id": "dialogue_8", "priority": 9, "last_interaction": last}]
    api.put(path, {"_id": agents[0], "attention_queue": queue, "current_focus": "dialogue_7", "last_updated": iso_time()})
    stored = api.get(path)
    assert [(it["dialogue_id"], instant(it["last_interaction_at"])) for it in stored["attention_queue"]] == [
        ("dialogue_8", instant(last)), ("dialogue_7", instant(last))]
    assert stored["current_focus"] == api.get(f"/api/agents/{agents[0]}")["current_focus"] == "dialogue_7"


def test_the_dialogue_with_the_highest_priority_is_next(api, agents):
    path = f"/api/agents/{agents[0]}/attention"
    for dialogue, priority in ("dialogue_1", 2), ("dialogue_2", 8), ("dialogue_3", 5):
        api.put(f"{path}/{dialogue}", {"dialogue_id": dialogue, "priority": priority, "last_interaction": iso_time()})
    assert api.post(f"{path}/next", {}, node=api.reader)["current_focus"] == "dialogue_2"


# Messages and chats

def test_a_direct_message(api, agents):
    api.post("/api/bus/messages", {"from": agents[0], "to": agents[1], "timestamp": iso_time(), "message_type": "text", "content": "Lunch?"})
    [taken] = api.take(agents[1])
    expected = {"sender": agents[0], "receiver": agents[1], "message_type": "text", "content": "Lunch?"}
    assert pick(taken, expected) == expected


@pytest.mark.parametrize("more", [{}, {"langchain_context": {"thread": "t-4"}, "status": "sent"}], ids=["plain", "with_context_and_status"])
def test_a_message_document(api, agents, room, more):
    fields = {"from": agents[0], "to": agents[1], "chat_id": room, "message_type": "text", "content": "Between us", "is_private": True}
    document, path = {"_id": secrets.token_hex(12), "timestamp": iso_time()} | fields | more, f"/api/chats/{room}/messages"
    # A document with the same `_id` is the same message.
    assert api.post(path, document)["id"] == api.post(path, document)["id"]
    [stored] = api.get(path, agent=agents[1])
    assert pick(stored, fields) == fields
    assert stored.get("langchain_context") == more.get("langchain_context")
    assert api.get(path, agent=agents[2]) == []


def test_a_message_is_sent_then_delivered_then_read(api, agents, room):
    path = f"/api/chats/{room}/messages"
    sent = api.post(path, {"from": agents[0], "to": agents[1], "chat_id": room, "message_type": "text", "content": "Seen?", "is_private": True})
    assert sent["status"] == "sent"
    api.get(path, agent=agents[1])
    poll(lambda: api.get(path, agent=agents[0], node=api.writer)[0]["status"] == "delivered", 10, "the message is delivered")
    api.post(f"{path}/{sent['id']}/read", {}, agent=agents[1])
    assert api.get(path, agent=agents[0])[0]["status"] == "read"


def test_a_chat_document(api, agents):
    room, (admin, member, other) = new_name("room"), agents
    api.post("/api/chats", {"_id": room, "created_by": admin, "participants": agents, "access_rights": {admin: "admin", member: "member", other: "member"},
                            "created_at": iso_time(hours=-1), "last_activity": iso_time()})
    stored = api.get(f"/api/chats/{room}")
    assert (stored["created_by"], sorted(stored["participants"])) == (admin, sorted(agents))
    assert [it["id"] for it in api.get(f"/api/chats?agent_id={member}")] == [room]
    assert api.send("DELETE", f"/api/chats/{room}/members/{other}", agent=member).status_code == 403
    api.json("DELETE", f"/api/chats/{room}/members/{other}", agent=admin)
    assert other not in api.get(f"/api/chats/{room}")["participants"]


@pytest.mark.parametrize("chat_type", ["private", "group"])
def test_a_chat_document_with_a_type_and_a_topic(api, agents, chat_type):
    roles = dict(zip(agents, ["owner", "member"] if chat_type == "private" else ["owner", "admin", "guest"]))
    fields = {"created_by": agents[0], "access_rights": roles, "chat_type": chat_type, "topic": "Spring issue"}
    chat = api.post("/api/chats", {"participants": list(roles), "created_at": iso_time(), "last_activity": iso_time()} | fields)
    assert pick(api.get(f"/api/chats/{chat['id']}"), fields) == fields


def test_a_moderator_grants_requests_to_speak_in_order(api, agents, room):
    path = f"/api/chats/{room}/speaker"

    def shows(speaker: str | None, queue: list[str]):
        poll(lambda: pick(api.get(path), ["current_speaker", "queue"]) == {"current_speaker": speaker, "queue": queue}, 10, f"{speaker} speaks")

    api.patch(path, {"moderator": agents[0], "max_messages": 1}, agent=agents[0])
    for agent in agents[1:]:
        api.post(f"{path}/request", {}, agent=agent)
    shows(None, agents[1:])
    api.post(f"{path}/grant", {}, agent=agents[0])
    shows(agents[1], agents[2:])
    assert api.send("POST", f"/api/chats/{room}/messages", {"from": agents[2], "content": "Me first"}).status_code == 409
    api.post(f"/api/chats/{room}/messages", {"from": agents[1], "content": "One remark"})
    shows(None, agents[2:])


def test_a_speaker_queue_document(api, agents, room):
    path, fields = f"/api/chats/{room}/speaker", {"current_speaker": agents[0], "queue": agents[1:]}
    for agent in agents:
        api.post(f"{path}/request", {}, agent=agent)
    poll(lambda: pick(api.get(path), fields) == fields, 10, "the first agent speaks, and the others wait")
    assert pick(api.patch(path, {"_id": room} | fields | {"last_updated": iso_time()}, agent=agents[0]), fields) == fields
    for other in agents[1], None:
        assert api.send("PATCH", path, fields | {"current_speaker": other}).status_code == 409


# Tasks

def test_a_task_document(api, agents):
    task, deadline = new_name("task"), iso_time(days=6)
    fields = {"created_by": agents[0], "assigned_to": [agents[1]], "status": "open", "description": "Check the proofs", "skills_required": ["proofreading"]}
    api.post("/api/tasks", {"_id": task} | fields | {"created_at": iso_time(), "deadline": deadline})
    stored = api.get(f"/api/tasks/{task}")
    assert pick(stored, fields) == fields
    assert instant(stored["deadline_at"]) == instant(deadline)
    assert api.send("POST", f"/api/tasks/{task}/claim", {"agent_id": agents[2]}).status_code == 403
    assert api.post(f"/api/tasks/{task}/claim", {"agent_id": agents[1]}, node=api.reader)["status"] == "claimed"


# Bus events

def subscribe(api, event_type: str, agent: str) -> Client:
    api.get(f"/api/agents/{agent}")
    client = Client(api.reader)
    client.send({"type": "identify", "agent_id": agent})
    client.subscribe(topic=TOPICS[event_type], types=[event_type])
    return client


def receive(client: Client, source: str) -> dict:
    """The data of the next event from this source."""
    events = (client.next("event")["data"] for _ in range(100))
    return next(event["data"] for event in events if event["source"] == source)


def cause(api, event_type: str, agents: list[str], room: str) -> tuple[dict, dict]:
    """Makes a node emit an event. Returns its data at another node, and the fields that the specification gives it."""
    ada, bob, _ = agents
    with subscribe(api, event_type, bob) as client:
        if event_type == "AgentIntroduced":
            ada, sent = new_name("agent"), manifest()
            api.put(f"/api/agents/{ada}", sent)
            data = receive(client, ada)
            assert pick(data["manifest"], sent) == sent
            return data, {"agentId": ada}
        if event_type == "ChatCreated":
            chat = api.post("/api/chats", {"chat_type": "private", "created_by": ada, "participants": sorted([ada, bob])})
            expected = {"chatId": chat["id"], "creatorId": ada, "participants": chat["participants"]}
        elif event_type == "AgentStatusUpdated":
            api.patch(f"/api/agents/{ada}", {"status": "busy"})
            expected = {"agentId": ada, "newStatus": "busy"}
        else:
            message = api.post(f"/api/chats/{room}/messages", {"from": ada, "to": bob, "content": "Page 3 is done"})
            expected = {"messageId": message["id"], "from": ada, "to": bob, "chatId": room, "content": "Page 3 is done"}
        return receive(client, ada), expected


@pytest.mark.parametrize("event_type", TOPICS)
def test_a_node_emits_the_bus_event(api, agents, room, event_type):
    api.get(f"/api/chats/{room}")
    data, expected = cause(api, event_type, agents, room)
    expected |= {"eventType": event_type}
    assert pick(data, expected) == expected
    assert instant(data["timestamp"]) >= instant(api.get(f"/api/chats/{room}")["created_at"])


@pytest.mark.parametrize("event_type", TOPICS)
def test_the_schema_registry_describes_the_bus_event(api, agents, room, event_type):
    api.get(f"/api/chats/{room}")
    data, _ = cause(api, event_type, agents, room)
    found = api.get(f"/v1/events?event_name={event_type}")["events"]
    assert [it["topic"] for it in found] == [TOPICS[event_type]]
    schema = found[0].get("payloadSchema") or api.get(f"/v1/schemas/{found[0]['payloadSchemaName']}")["jsonSchema"]
    jsonschema_rs.validate(schema, data)
    assert not jsonschema_rs.is_valid(schema, {})


@pytest.mark.parametrize("event_type", ["AgentStatusUpdated", "MessageSent"])
def test_an_agent_cannot_forge_the_bus_event(api, agents, event_type):
    event = {"id": str(uuid.uuid4()), "topic": TOPICS[event_type], "type": event_type, "source": agents[0], "data": {"eventType": event_type}}
    response = api.send("POST", "/api/events", event)
    assert (response.status_code, response.json()["field"]) == (400, "topic")


def test_a_retired_agent_is_announced_and_leaves_its_chats(api, agents, room):
    api.json("DELETE", f"/api/agents/{agents[2]}")
    assert api.send("GET", f"/api/agents/{agents[2]}").status_code == 404
    assert ("AgentRetired", agents[2]) in [(it["type"], it["source"]) for it in api.get("/api/events/topic/AgentLifecycle")]
    poll(lambda: agents[2] not in api.get(f"/api/chats/{room}")["participants"], 10, "the agent has left")

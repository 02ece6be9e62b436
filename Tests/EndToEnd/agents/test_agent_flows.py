"""Complete flows of agents, chats, turns, attention, tasks and shared context on three nodes.

Each step goes to a different node. The tests also check the resulting events over Server-Sent Events and `/ws`, and the
message of every error.
"""

import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.cluster import poll
from support.readers import Ended, EventStream, Socket, open_reader
from support.scenario import EventObserver, Scenario, segment, unique
from support.ws import Client

TEXT = {"message_type": "text", "content": "hello"}


@pytest.fixture
def scenario(three):
    return Scenario(three)


def everywhere(three, path: str, check, what: str):
    """Waits until the response for `path` satisfies `check` at every node."""
    for node in three:
        poll(lambda: check(node.get(path).json()), 10, f"{what} at {node.name}")


# Registration


def test_an_agent_registered_at_one_node_is_known_at_all(three, scenario):
    id = unique("agent ü")
    path = f"/api/agents/{segment(id)}"
    manifest = {"status": "active", "current_activities": ["task_001", "dialogue_010"],
                "room_participation": ["room_alpha", "room_beta"],
                "available_resources": ["data_analysis", f"translation-{id}"],
                "public_profile": {"name": "Agent <Alpha> & co", "bio": "Specialist"}, "metadata": {"is": ["kept"]}}
    with EventObserver(three, "AgentLifecycle") as lifecycle, EventObserver(three, "AgentStatusUpdates") as updates:
        made = scenario.request("PUT", path, manifest, by=id, expect=201)
        announced = lifecycle.expect_event("AgentIntroduced", agent_id=id)
        for shown in (made, announced["manifest"], scenario.get(path), scenario.get(path)):
            for key, value in (manifest | {"agent_id": id}).items():
                found = shown[key]
                assert sorted(found) == sorted(value) if isinstance(value, list) else found == value, (key, shown)
        assert made["online_status"] == "offline" and made["updated_at"].endswith("Z")
        assert scenario.request("PUT", path, manifest, by=id) == scenario.get(path), "the same again changes nothing"

        scenario.request("PATCH", path, {"status": "busy"}, by=id)
        update = updates.expect_event("AgentStatusUpdated", agent_id=id)
        assert (update["new_status"], update["old_status"]) == ("busy", "active")
    for query in ({"resource": f"translation-{id}"}, {"capability": f"translation-{id}"},
                  {"status": "busy", "resource": f"translation-{id}"}):
        assert [agent["agent_id"] for agent in scenario.get("/api/agents", **query)] == [id]
        assert scenario.reply.headers["Hypha-Reachable"] == "3/3"
    assert scenario.get("/api/agents", status="active", resource=f"translation-{id}") == []


def test_a_refused_request_has_no_effect(three, scenario):
    """A request has no partial effect: the events that it publishes are subject to the same limits as its writes."""
    def deep(levels: int):
        return [deep(levels - 1)] if levels else []

    for levels in (100, 124, 125, 126, 127, 128):
        id = unique("deep")
        reply = three[levels % 3].request("PUT", f"/api/agents/{id}", json={"metadata": {"x": deep(levels - 1)}})
        scenario.clock = reply.headers.get("Hypha-Clock", scenario.clock)
        assert reply.status_code in (201, 400), reply.text
        found = three[levels % 3].get(f"/api/agents/{id}").status_code
        assert found == (200 if reply.status_code == 201 else 404), f"{levels} levels: {reply.status_code}, then {found}"


def test_a_public_profile_is_served_as_html_and_as_json(three, scenario):
    id = scenario.agent("ada", public_profile={"name": "Ada <script>alert(1)</script>", "bio": "counts"},
                     available_resources=["data_analysis"], metadata={"key": "inner"})
    page = scenario.get(f"/agents/{segment(id)}", headers={"Accept": "text/html,application/xhtml+xml"})
    assert scenario.reply.headers["Content-Type"].startswith("text/html")
    assert "Ada &lt;script&gt;" in page and "<script" not in page and "data_analysis" in page and "inner" not in page
    profile = scenario.get(f"/agents/{segment(id)}", headers={"Accept": "application/json"})
    assert profile["public_profile"]["bio"] == "counts" and "inner" not in str(profile)


def test_concurrent_changes_to_different_fields_both_survive(three, scenario):
    id = scenario.agent("ada", available_resources=["a"])
    path = f"/api/agents/{segment(id)}"
    for node in three:
        poll(lambda: node.get(path).status_code == 200, 10, f"known at {node.name}")
    changes = [{"status": "idle"}, {"available_resources": ["a", "b"]}, {"public_profile": {"name": "Ada"}}]
    with ThreadPoolExecutor(3) as pool:
        replies = list(pool.map(lambda pair: pair[0].request("PATCH", path, json=pair[1]), zip(three, changes)))
    assert [reply.status_code for reply in replies] == [200] * 3, [reply.text for reply in replies]
    everywhere(three, path, lambda m: m["status"] == "idle" and sorted(m["available_resources"]) == ["a", "b"]
               and m["public_profile"] == {"name": "Ada"}, "all three changes")


def test_every_node_reports_whether_an_agent_is_online(three, scenario):
    id = scenario.agent("ada")
    path = f"/api/agents/{segment(id)}"
    with Client(three[1]) as client:
        client.send({"type": "identify", "agent_id": id, "ref": 1})
        client.next("identified")
        everywhere(three, path, lambda m: m["online_status"] == "online", "online")
    everywhere(three, path, lambda m: m["online_status"] == "offline" and m["last_seen_at"], "offline again")


def test_an_unregistered_agent_gets_an_error_that_explains_registration(three, scenario):
    nobody, ada = unique("nobody"), scenario.agent("ada")
    bob = scenario.agent("bob")
    chat = scenario.chat(ada, bob)["id"]
    hint = (nobody, "register")
    scenario.refused(404, *hint, method="GET", path=f"/api/agents/{nobody}")
    scenario.refused(404, *hint, method="PATCH", path=f"/api/agents/{nobody}", body={"status": "idle"}, by=nobody)
    scenario.refused(404, *hint, method="DELETE", path=f"/api/agents/{nobody}")
    scenario.refused(404, *hint, path="/api/chats", body={"chat_type": "group", "participants": [nobody]}, by=ada)
    scenario.refused(404, *hint, path="/api/chats", body={"chat_type": "group", "participants": [ada]}, by=nobody)
    scenario.refused(404, *hint, method="PUT", path=f"/api/chats/{chat}/members/{nobody}", by=ada)
    scenario.refused(404, *hint, path=f"/api/chats/{chat}/messages", body=TEXT, by=nobody)
    scenario.refused(404, *hint, method="GET", path=f"/api/agents/{nobody}/attention")
    scenario.refused(404, *hint, method="PUT", path=f"/api/agents/{nobody}/attention/d", by=nobody)
    scenario.refused(404, *hint, path=f"/api/agents/{nobody}/heartbeat")
    task = scenario.post("/api/tasks", {"description": "x"}, by=ada, expect=201)["id"]
    scenario.refused(404, *hint, path=f"/api/tasks/{task}/claim", by=nobody)
    # An agent can neither change another agent's manifest nor send a message in its name.
    scenario.refused(403, ada, bob, method="PATCH", path=f"/api/agents/{ada}", body={"status": "idle"}, by=bob)
    scenario.refused(403, ada, bob, path=f"/api/chats/{chat}/messages", by=bob,
                  body={"from": ada, "message_type": "text", "content": "forged"})


# Retirement


def test_retiring_an_agent_cleans_up_its_state(three, scenario):
    ada, bob = scenario.agent("ada"), scenario.agent("bob", available_resources=["cook"])
    chat = scenario.chat(ada, bob)
    chat_path = f"/api/chats/{chat['id']}"
    scenario.send_message(chat, bob, "mine stays")
    turn = scenario.post(f"{chat_path}/speaker/request", by=bob)
    assert turn["current_speaker"] == bob, turn
    task = scenario.post("/api/tasks", {"description": "soup", "skills_required": ["cook"]}, by=ada, expect=201)
    scenario.post(f"/api/tasks/{task['id']}/claim", by=bob)
    with (EventObserver(three, "AgentLifecycle") as lifecycle, EventObserver(three, "ChatEvents") as chats,
          EventObserver(three, "hypha.tasks") as tasks, Socket(three[0], {"topic": "x"}, agent=bob) as here,
          EventStream(three[1], {"topic": "x"}, agent=bob) as there):
        there.read()
        everywhere(three, f"/api/agents/{bob}", lambda m: m["online_status"] == "online", "online")
        scenario.request("DELETE", f"/api/agents/{bob}", by=bob, expect=204)
        lifecycle.expect_event("AgentRetired", agent_id=bob)
        chats.expect_event("ChatUpdated", chat_id=chat["id"], agent_id=bob, change="member_left")
        tasks.expect_event("TaskReopened", task_id=task["id"])
        here.next("retired")
        for reader in (here, there):
            with pytest.raises(Ended) as ended:
                while True:
                    reader.next("event")
            assert ended.value.code in (1000, None), ended.value
    scenario.refused(404, bob, "register", method="GET", path=f"/api/agents/{bob}")
    assert bob not in scenario.get(chat_path)["participants"]
    poll(lambda: scenario.get(f"{chat_path}/speaker")["current_speaker"] is None, 10, "the floor is free")
    assert scenario.get(f"/api/tasks/{task['id']}")["status"] == "open"
    assert [m["content"] for m in scenario.get(f"{chat_path}/messages", by=ada)] == ["mine stays"]
    scenario.refused(404, bob, path=f"{chat_path}/messages", body=TEXT, by=bob)
    # Registering the id again creates a new agent.
    scenario.request("PUT", f"/api/agents/{bob}", {"status": "idle"}, by=bob, expect=201)
    assert scenario.get(f"/api/agents/{bob}").get("available_resources", []) == []


# One-to-one chats


def test_two_agents_exchange_messages_in_a_one_to_one_chat(three, scenario):
    ada, bob, eve = (scenario.agent(name) for name in ("ada", "bob", "eve"))
    with EventObserver(three, "ChatEvents") as chats, EventObserver(three, "Messages", agent=bob) as inbox:
        chat = scenario.post("/api/chats", {"chat_type": "private", "participants": [bob], "topic": "us"}, by=ada,
                          expect=201)
        assert (chat["chat_type"], chat["created_by"], chat["topic"]) == ("private", ada, "us")
        assert sorted(chat["participants"]) == sorted([ada, bob]) and chat["created_at"].endswith("Z")
        created = chats.expect_event("ChatCreated", chat_id=chat["id"], created_by=ada)
        assert sorted(created["participants"]) == sorted([ada, bob]) and created["chat_type"] == "private"
        again = scenario.post("/api/chats", {"chat_type": "private", "participants": [ada]}, by=bob)
        assert again["id"] == chat["id"], "two agents have one private chat"
        sent = scenario.send_message(chat, ada, "Hello, how can I assist you?")
        got = inbox.expect_event("MessageSent", message_id=sent["id"])
        assert (got["from"], got["chat_id"], got["content"]) == (ada, chat["id"], "Hello, how can I assist you?")
    chat_path = f"/api/chats/{chat['id']}"
    assert [m["id"] for m in scenario.get(f"{chat_path}/messages", by=bob)] == [sent["id"]]
    scenario.refused(403, eve, "member", path=f"{chat_path}/messages", by=eve, body=TEXT)
    scenario.refused(403, eve, "member", method="GET", path=f"{chat_path}/messages", by=eve)
    scenario.refused(403, "private", method="PUT", path=f"{chat_path}/members/{eve}", by=ada)
    assert chat["id"] in [c["id"] for c in scenario.get("/api/chats", agent_id=bob)]
    assert chat["id"] not in [c["id"] for c in scenario.get("/api/chats", agent_id=eve)]
    assert chat["id"] in scenario.get(f"/api/agents/{ada}")["room_participation"]


# Group chats


def test_a_group_chat_has_roles_and_reports_membership_changes(three, scenario):
    ada, bob, eve, kim = (scenario.agent(name) for name in ("ada", "bob", "eve", "kim"))
    with EventObserver(three, "ChatEvents") as chats:
        chat = scenario.chat(ada, bob, topic="plans", join="invite")
        chat_path = f"/api/chats/{chat['id']}"
        assert chat["access_rights"] == {ada: "owner", bob: "member"}
        chats.expect_event("ChatCreated", chat_id=chat["id"], chat_type="group")

        def announced(change: str, agent: str | None = None) -> dict:
            fields = {"chat_id": chat["id"], "change": change} | ({"agent_id": agent} if agent else {})
            return chats.expect_event("ChatUpdated", **fields)

        # The error names the caller and the role that it would need.
        scenario.refused(403, "admins", ada, method="PUT", path=f"{chat_path}/members/{eve}", by=eve)
        scenario.refused(403, bob, "member", method="PUT", path=f"{chat_path}/members/{bob}", body={"role": "admin"}, by=bob)
        scenario.refused(403, bob, method="PATCH", path=chat_path, body={"topic": "mine"}, by=bob)
        scenario.refused(403, bob, method="DELETE", path=chat_path, by=bob)

        scenario.request("PUT", f"{chat_path}/members/{eve}", {"role": "admin"}, by=ada, expect=201)
        assert announced("member_joined", eve)["by"] == ada
        scenario.request("PUT", f"{chat_path}/members/{kim}", {"role": "guest"}, by=eve, expect=201)
        announced("member_joined", kim)
        scenario.request("PUT", f"{chat_path}/members/{bob}", {"role": "guest"}, by=eve)
        announced("role_changed", bob)
        scenario.request("PATCH", chat_path, {"topic": "better plans"}, by=eve)
        announced("topic_changed")
        shown = scenario.get(chat_path)
        assert shown["access_rights"] == {ada: "owner", bob: "guest", eve: "admin", kim: "guest"}
        assert shown["topic"] == "better plans"
        scenario.refused(409, "guests need it to send", path=f"{chat_path}/messages", by=kim, body=TEXT)
        scenario.refused(403, ada, "owner", method="DELETE", path=f"{chat_path}/members/{ada}", by=eve)

        scenario.request("DELETE", f"{chat_path}/members/{bob}", by=eve, expect=204)
        assert announced("member_removed", bob)["by"] == eve
        scenario.refused(403, bob, "member", path=f"{chat_path}/messages", by=bob, body=TEXT)
        # If no admin remains, the longest-standing member acts as one.
        scenario.request("DELETE", f"{chat_path}/members/{ada}", by=ada, expect=204)
        announced("member_left", ada)
        scenario.request("DELETE", f"{chat_path}/members/{eve}", by=eve, expect=204)
        announced("member_left", eve)
        assert scenario.get(chat_path)["access_rights"] == {kim: "admin"}
        scenario.request("PUT", f"{chat_path}/members/{bob}", {}, by=kim, expect=201)
        announced("member_joined", bob)
        scenario.request("DELETE", chat_path, expect=204)
        chats.expect_event("ChatDeleted", chat_id=chat["id"])
    scenario.refused(404, chat["id"], method="GET", path=chat_path)
    scenario.refused(404, chat["id"], path=f"{chat_path}/messages", by=kim, body=TEXT)


# Message passing


def test_messages_are_sent_delivered_read_and_counted(three, scenario):
    ada, bob, eve = (scenario.agent(name) for name in ("ada", "bob", "eve"))
    chat = scenario.chat(ada, bob, eve)
    chat_path = f"/api/chats/{chat['id']}"

    def unread(agent: str) -> int:
        found = scenario.get(f"/api/agents/{agent}/unread", by=agent)
        chats = found["chats"] if isinstance(found, dict) else found
        return next((c["unread"] for c in chats if c["chat_id"] == chat["id"]), 0)

    with EventObserver(three, "Messages", agent=bob) as bobs, EventObserver(three, "Messages", agent=eve) as eves:
        first = scenario.send_message(chat, ada, "one", langchain_context={"id": "ctx-1"}, metadata={"mood": "kept"})
        assert first["from"] == ada and first["chat_id"] == chat["id"] and first["timestamp"].endswith("Z")
        assert first["langchain_context"] == {"id": "ctx-1"} and first["metadata"] == {"mood": "kept"} and not first["is_private"]
        secret = scenario.send_message(chat, ada, "for bob alone", to=bob, is_private=True)
        own = str(uuid.uuid4())
        last = scenario.send_message(chat, ada, "two", id=own)
        assert scenario.send_message(chat, ada, "two", id=own, expect=200) == last, "the same id is the same message"
        scenario.send_message(chat, ada, "other", id=own, expect=409)
        assert bobs.expect_event("MessageSent", message_id=secret["id"])["to"] == bob
        bobs.expect_event("MessageSent", message_id=own)
        received = [eves.expect_event("MessageSent")["message_id"] for _ in range(2)]
        assert received == [first["id"], own], "a private message reaches only its participants"
    ids = [first["id"], secret["id"], own]
    assert [m["id"] for m in scenario.get(f"{chat_path}/messages", by=bob)] == ids
    assert [m["id"] for m in scenario.get(f"{chat_path}/messages", by=eve)] == [first["id"], own]
    assert [m["id"] for m in scenario.get(f"{chat_path}/messages", by=bob, limit=1)] == ids[2:]
    assert [m["id"] for m in scenario.get(f"{chat_path}/messages", by=bob, limit=1, after=ids[0])] == ids[1:2]
    assert (unread(bob), unread(eve), unread(ada)) == (3, 2, 0)
    scenario.post(f"{chat_path}/messages/{ids[1]}/read", by=bob)
    assert unread(bob) == 1
    scenario.post(f"{chat_path}/messages/{own}/read", by=bob)
    assert unread(bob) == 0

    def states() -> list[str]:
        return [m["status"] for m in scenario.get(f"{chat_path}/messages", by=ada)]

    poll(lambda: states() == ["delivered", "read", "delivered"], 10, "the private one is read, the others not by all")
    scenario.post(f"{chat_path}/messages/{own}/read", by=eve)
    poll(lambda: states() == ["read"] * 3, 10, "all have read all")
    fresh = scenario.send_message(chat, bob, "back to you")
    assert scenario.get(f"{chat_path}/messages", by=bob)[-1]["status"] == "sent", fresh
    assert unread(ada) == 1
    scenario.refused(404, "message", path=f"{chat_path}/messages/{uuid.uuid4()}/read", by=bob)
    scenario.refused(400, "content", path=f"{chat_path}/messages", by=bob, body={"message_type": "text"})


def test_a_message_subscriber_resumes_at_another_node(three, scenario):
    ada, bob = scenario.agent("ada"), scenario.agent("bob")
    chat = scenario.chat(ada, bob)
    for form in ("stream", "socket"):
        with open_reader(form, three[0], {"topic": "Messages"}, agent=bob) as reader:
            sent = [scenario.send_message(chat, ada, n)["id"] for n in range(3)]
            assert reader.event()["data"]["message_id"] == sent[0]
            cursor = reader.cursor
        sent.append(scenario.send_message(chat, ada, "while away")["id"])
        with open_reader(form, three[2], {"topic": "Messages"}, cursor=cursor, agent=bob) as reader:
            reader.next("resumed")
            assert [reader.event()["data"]["message_id"] for _ in range(3)] == sent[1:]


def test_an_agent_cannot_subscribe_to_the_messages_of_others(three, scenario):
    ada, bob, eve = (scenario.agent(name) for name in ("ada", "bob", "eve"))
    chat, open_to_eve = scenario.chat(ada, bob), scenario.chat(ada, eve)
    with open_reader("socket", three[1], {"topic": "Messages"}, agent=eve) as reader:
        scenario.send_message(chat, ada, "not for eve")
        sent = scenario.send_message(open_to_eve, ada, "for eve")
        assert reader.event()["data"]["message_id"] == sent["id"]
    assert three[0].get("/api/stream?topic=Messages").status_code in (400, 401, 403), "the stream requires an agent"
    reply = three[0].post("/api/events", {"topic": "Messages", "type": "MessageSent", "source": eve, "data": {}})
    assert reply.status_code == 400 and "only nodes" in reply.json()["message"]


# Turns


def test_agents_take_turns_to_speak(three, scenario):
    ada, bob, eve, kim = (scenario.agent(name) for name in ("ada", "bob", "eve", "kim"))
    chat = scenario.chat(ada, bob, eve)
    chat_path = f"/api/chats/{chat['id']}"
    with EventObserver(three, "ChatEvents") as chats:

        def announced(change: str, agent: str) -> dict:
            return chats.expect_event("ChatUpdated", chat_id=chat["id"], change=change, agent_id=agent)

        assert scenario.get(f"{chat_path}/speaker")["current_speaker"] is None
        first = scenario.post(f"{chat_path}/speaker/request", by=bob)
        assert first["current_speaker"] == bob and first["updated_at"].endswith("Z"), first
        announced("speaker_granted", bob)
        scenario.post(f"{chat_path}/speaker/request", by=eve)
        waiting = scenario.post(f"{chat_path}/speaker/request", by=ada)
        announced("speaker_requested", eve)
        assert [entry if isinstance(entry, str) else entry["agent_id"] for entry in waiting["queue"]] == [eve, ada]
        # The error for a message out of turn names the speaker and the end of its turn.
        message = scenario.refused(409, bob, "until", path=f"{chat_path}/messages", by=eve,
                                body={"message_type": "text", "content": "me!"})
        assert "T" in message and "Z" in message, message
        scenario.send_message(chat, eve, "psst", to=ada, is_private=True)
        old = scenario.get(f"{chat_path}/speaker", by=bob)["token"]
        scenario.send_message(chat, bob, "my turn", token=old)
        scenario.post(f"{chat_path}/speaker/release", {"token": old}, by=bob)
        announced("speaker_released", bob), announced("speaker_granted", eve)
        assert scenario.get(f"{chat_path}/speaker")["current_speaker"] == eve
        # Every use of the old fencing token is rejected as stale.
        scenario.refused(409, "stale", path=f"{chat_path}/messages", by=bob,
                      body={"message_type": "text", "content": "still me", "token": old})
        scenario.refused(409, path=f"{chat_path}/speaker/release", body={"token": old}, by=bob)
        new = scenario.get(f"{chat_path}/speaker", by=eve)["token"]
        assert new > old
        scenario.refused(403, kim, "member", path=f"{chat_path}/speaker/request", by=kim)
        scenario.refused(403, eve, path=f"{chat_path}/speaker/revoke", by=eve)
        scenario.post(f"{chat_path}/speaker/revoke", by=ada)
        announced("speaker_revoked", eve), announced("speaker_granted", ada)
        scenario.post(f"{chat_path}/speaker/release", by=ada)
        scenario.send_message(chat, eve, "the floor is free")


def test_a_moderator_grants_turns_and_time_slots_expire(three, scenario):
    ada, bob, eve = (scenario.agent(name) for name in ("ada", "bob", "eve"))
    chat = scenario.chat(ada, bob, eve)
    chat_path = f"/api/chats/{chat['id']}"
    scenario.refused(403, bob, method="PATCH", path=f"{chat_path}/speaker", body={"required": True}, by=bob)
    scenario.request("PATCH", f"{chat_path}/speaker", {"moderator": ada, "slot_ms": 700, "order": "priority", "required": True},
              by=ada)
    scenario.refused(409, "turn", path=f"{chat_path}/messages", by=bob, body=TEXT)
    scenario.post(f"{chat_path}/speaker/request", {"priority": 2}, by=bob)
    requested = scenario.post(f"{chat_path}/speaker/request", {"priority": 9}, by=eve)
    assert requested["current_speaker"] is None, "a moderated chat grants no turn automatically"
    scenario.refused(403, bob, "moderator", path=f"{chat_path}/speaker/grant", by=bob)
    with EventObserver(three, "ChatEvents") as chats:
        granted = scenario.post(f"{chat_path}/speaker/grant", by=ada)
        assert granted["current_speaker"] == eve, "the higher priority"
        chats.expect_event("ChatUpdated", chat_id=chat["id"], change="speaker_granted", agent_id=eve)
        scenario.send_message(chat, eve, "in my slot")
        chats.expect_event("ChatUpdated", chat_id=chat["id"], change="speaker_expired", agent_id=eve)
        scenario.refused(409, "turn", path=f"{chat_path}/messages", by=eve, body=TEXT)
        assert scenario.post(f"{chat_path}/speaker/grant", {"agent_id": bob}, by=ada)["current_speaker"] == bob


# Attention


def test_attention_follows_priority_and_restores_dialogue_state(three, scenario):
    ada, bob = scenario.agent("ada"), scenario.agent("bob")
    place = f"/api/agents/{ada}/attention"
    chat = scenario.chat(bob, ada)
    for dialogue, body in (("low", {"importance": 1, "state": {"page": 1}}), ("due", {"importance": 5, "deadline_at": 1}),
                           (chat["id"], {"importance": 6})):
        scenario.request("PUT", f"{place}/{dialogue}", body, by=ada, expect=201)
    scenario.send_message(chat, bob, "look here")
    shown = scenario.get(place, by=ada)
    queue = {entry["dialogue_id"]: entry for entry in shown["attention_queue"]}
    assert [entry["dialogue_id"] for entry in shown["attention_queue"]] == ["due", chat["id"], "low"], shown
    assert all(entry["last_interaction_at"].endswith("Z") for entry in queue.values())
    assert queue[chat["id"]]["unread"] == 1 and shown["current_focus"] is None
    with EventObserver(three, "AgentStatusUpdates") as updates:
        switched = scenario.post(f"{place}/next", by=ada)
        assert switched["current_focus"] == "due"
        assert updates.expect_event("AgentStatusUpdated", agent_id=ada)["current_focus"] == "due"
    switched = scenario.post(f"{place}/next", {"state": {"line": 7}}, by=ada)
    assert switched["current_focus"] == chat["id"]
    assert scenario.get(f"/api/agents/{ada}")["current_focus"] == chat["id"]
    back = scenario.post(f"{place}/next", by=ada)
    assert back["current_focus"] == "due" and back["dialogue"]["state"] == {"line": 7}
    scenario.refused(403, ada, bob, path=f"{place}/next", by=bob)
    scenario.refused(400, "importance", method="PUT", path=f"{place}/x", body={"importance": 11}, by=ada)
    scenario.request("DELETE", f"{place}/low", by=ada, expect=204)
    assert "low" not in [entry["dialogue_id"] for entry in scenario.get(place, by=ada)["attention_queue"]]


# Registry


def test_the_registry_finds_agents_by_capability_and_load(three, scenario):
    skill, names = unique("skill"), [unique(name) for name in ("ada", "bob", "eve")]
    for name in names:
        body = {"name": name, "agent_type": "react", "capabilities": [skill, {"name": "plan", "metadata": {"cost": 2}}],
                "metadata": {"version": 3}}
        made = scenario.post("/compat/registry/agents", body, expect=201)
        assert (made["name"], made["agent_type"], made["status"]) == (name, "react", "active")
        assert {"name": "plan", "metadata": {"cost": 2}} in made["capabilities"] and made["registered_at"].endswith("Z")
    found = scenario.get("/compat/registry/agents", capability=skill)
    assert sorted(agent["name"] for agent in found) == sorted(names)
    assert sorted(a["agent_id"] for a in scenario.get("/api/agents", capability=skill)) == sorted(names), "one document"
    scenario.post(f"/compat/registry/agents/{names[0]}/status", {"status": "busy"})
    scenario.post(f"/compat/registry/agents/{names[1]}/heartbeat")
    assert [a["name"] for a in scenario.get("/compat/registry/agents", capability=skill, status="busy")] == names[:1]
    # All nodes choose the same agent, and never the busy one.
    least = {scenario.get("/compat/registry/least-busy", capability=skill)["name"] for _ in range(3)}
    assert len(least) == 1 and least < set(names[1:])
    several = {scenario.get("/compat/registry/least-busy", capability=skill, key=str(n))["name"] for n in range(20)}
    assert several == set(names[1:]), "ties are spread by key"
    scenario.refused(404, "capability", method="GET", path=f"/compat/registry/least-busy?capability={unique('none')}")
    scenario.request("DELETE", f"/compat/registry/agents/{names[0]}", expect=204)
    left = scenario.get("/compat/registry/agents", type="react", capability=skill)
    assert sorted(agent["name"] for agent in left) == sorted(names[1:])


# Shared context


def test_shared_context_is_set_at_one_peer_and_watched_at_others(three, scenario):
    team, ada, bob = unique("team.alpha"), unique("ada"), unique("bob")
    place = f"/api/context/{team}"
    with EventStream(three[1], path=f"{place}/watch") as watch, EventObserver(three, f"hypha.context.{team}") as observer:
        watch.read()
        made = scenario.request("PUT", f"{place}/goal%2F1", {"value": {"ship": "friday", "done": 1}}, by=ada, expect=201)
        assert (made["key"], made["agent_id"]) == ("goal/1", ada)
        scenario.request("PATCH", f"{place}/goal%2F1", {"value": {"done": 2, "ship": None}}, by=bob)
        assert scenario.get(f"{place}/goal%2F1")["value"] == {"done": 2}
        scenario.request("PUT", f"{place}/other", {"value": [1], "agent_id": ada}, expect=201)
        assert [entry["key"] for entry in scenario.get(place)] == ["goal/1", "other"]
        assert [(change["old_value"], change["new_value"]) for change in scenario.get(f"{place}/history", key="goal/1")] == [
            ({"ship": "friday", "done": 1}, {"done": 2}), (None, {"ship": "friday", "done": 1})]
        scenario.request("DELETE", f"{place}/goal%2F1", by=bob, expect=204)
        for action, key, agent in (("set", "goal/1", ada), ("update", "goal/1", bob), ("set", "other", ada),
                                   ("delete", "goal/1", bob)):
            announced = observer.expect_event("ContextChanged")
            assert (announced["action"], announced["key"], announced["agent_id"], announced["namespace"]) == (action, key, agent, team)
            event = watch.event()
            assert event["data"] == announced and event["source"] == agent
            cursor = watch.cursor
        scenario.request("PUT", f"{place}/late", {"value": 0}, expect=201)
    with EventStream(three[2], path=f"{place}/watch", last_event_id=cursor) as watch:
        watch.next("resumed")
        assert watch.event()["data"]["key"] == "late", "a watcher resumes at another node"
    poll(lambda: all(len(node.get(f"{place}/history").json()) == 3 for node in three), 20, "the key's values are erased")
    history = scenario.get(f"{place}/history", key="goal/1")
    assert [(change["action"], change["old_value"], change["new_value"]) for change in history] == [("delete", None, None)]
    assert [change["key"] for change in scenario.get(f"{place}/history", limit=1)] == ["late"]
    scenario.refused(404, "goal/1", team, method="GET", path=f"{place}/goal%2F1")
    scenario.refused(403, ada, bob, method="PUT", path=f"{place}/x", body={"value": 1, "agent_id": ada}, by=bob)
    scenario.refused(405, "history", method="PUT", path=f"{place}/history", body={"value": 1})


# Tasks


def test_a_task_is_claimed_once_and_done(three, scenario):
    ada, bob, eve = scenario.agent("ada"), scenario.agent("bob", available_resources=["data_analysis"]), scenario.agent("eve")
    with EventObserver(three, "hypha.tasks") as tasks:
        task = scenario.post("/api/tasks", {"description": "project X", "skills_required": ["data_analysis"],
                                         "deadline_at": "2099-09-20T17:00:00Z"}, by=ada, expect=201)
        assert (task["created_by"], task["status"], task["skills_required"]) == (ada, "open", ["data_analysis"])
        path = f"/api/tasks/{task['id']}"
        tasks.expect_event("TaskPosted", task_id=task["id"])
        assert task["id"] in [t["id"] for t in scenario.get("/api/tasks", skill="data_analysis", status="open")]
        scenario.refused(403, eve, "data_analysis", path=f"{path}/claim", by=eve)
        claimed = scenario.post(f"{path}/claim", {"lease_ms": 60_000}, by=bob)
        token = claimed["token"]
        tasks.expect_event("TaskClaimed", task_id=task["id"], agent_id=bob)
        assert scenario.get(path)["status"] == "claimed" and scenario.get(path)["assigned_to"] == [bob]
        scenario.request("PATCH", f"/api/agents/{eve}", {"available_resources": ["data_analysis"]}, by=eve)
        scenario.refused(409, bob, "until", path=f"{path}/claim", by=eve)
        assert scenario.post(f"{path}/claim", by=bob)["token"] == token, "claimed again, the lease is renewed"
        # After a failure the task can be claimed again, and the old token no longer holds it.
        scenario.post(f"{path}/fail", {"token": token, "reason": "no data"}, by=bob)
        tasks.expect_event("TaskFailed", task_id=task["id"])
        poll(lambda: scenario.get(path)["status"] == "open", 10, "open again")
        second = scenario.post(f"{path}/claim", by=eve)
        assert second["token"] > token
        scenario.refused(409, "stale", path=f"{path}/heartbeat", body={"token": token}, by=bob)
        scenario.post(f"{path}/complete", {"token": second["token"], "result": {"rows": 3}}, by=eve)
        tasks.expect_event("TaskCompleted", task_id=task["id"], agent_id=eve)
    done = scenario.get(path)
    assert done["status"] == "completed" and done["result"] == {"rows": 3}
    scenario.refused(409, path=f"{path}/claim", by=bob)
    scenario.refused(403, bob, path=f"{path}/rate", body={"rating": 1}, by=bob)
    scenario.post(f"{path}/rate", {"rating": 1}, by=ada)
    for _ in three:
        assert (scenario.get(f"/api/agents/{eve}/reputation")["score"],
                scenario.get(f"/api/agents/{bob}/reputation")["score"]) == (2, -1)
    scenario.refused(404, "task", path=f"/api/tasks/{uuid.uuid4()}/claim", by=bob)


def test_one_of_several_concurrent_claims_wins(three, scenario):
    agents = [scenario.agent(f"a{n}") for n in range(9)]
    task = scenario.post("/api/tasks", {"description": "race"}, by=agents[0], expect=201)["id"]
    for node in three:
        poll(lambda: node.get(f"/api/tasks/{task}").status_code == 200, 10, f"known at {node.name}")

    def claim(n: int) -> int:
        return three[n % 3].post(f"/api/tasks/{task}/claim", {}, headers={"Hypha-Agent": agents[n]}).status_code

    with ThreadPoolExecutor(9) as pool:
        responses = sorted(pool.map(claim, range(9)))
    assert responses == [200] + [409] * 8, responses


def test_a_task_reopens_when_its_lease_expires(three, scenario):
    ada, bob = scenario.agent("ada"), scenario.agent("bob")
    task = scenario.post("/api/tasks", {"description": "slow", "retry_ms": 10}, by=ada, expect=201)["id"]
    with EventObserver(three, "hypha.tasks") as tasks:
        claim = scenario.post(f"/api/tasks/{task}/claim", {"lease_ms": 1_000}, by=bob)
        tasks.expect_event("TaskReopened", task_id=task)
    poll(lambda: scenario.get(f"/api/tasks/{task}")["status"] == "open", 10, "open again")
    scenario.refused(409, str(claim["token"]), "ended", path=f"/api/tasks/{task}/heartbeat", body={"token": claim["token"]},
                  by=bob)


# A partition


def test_both_sides_of_a_partition_merge_and_report_conflicts(hosts, make_cluster):
    """n3 is partitioned from the other nodes.

    In strict mode it rejects decisions, and reports how many nodes it reaches and needs. Otherwise both sides continue.
    After the partition heals, all nodes resolve conflicts in the same way and report them as events.
    """
    three = make_cluster(3, profile="fast", hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses,
                         wrap=hosts.on, extra=("--cluster-size", "3")).start(40)
    scenario = Scenario(three)
    ada, bob, eve = (scenario.agent(name, available_resources=["cook"]) for name in ("ada", "bob", "eve"))
    strict, loose, tidy = (scenario.chat(ada, bob, eve) for _ in range(3))
    scenario.request("PATCH", f"/api/chats/{strict['id']}/speaker", {"strict": True}, by=ada)
    task = scenario.post("/api/tasks", {"description": "both"}, by=ada, expect=201)["id"]
    for node in three:
        poll(lambda: node.get(f"/api/tasks/{task}").status_code == 200, 10, f"known at {node.name}")
    many, few = Scenario([three[0], three[1]]), Scenario([three[2]])

    hosts.cut(2)
    poll(lambda: [node.reachable() for node in three] == [2, 2, 1], 30, "each side knows that it is alone")
    # Strict mode: the majority continues, and the minority returns an error with the reason.
    message = few.refused(503, "1", "2", path=f"/api/chats/{strict['id']}/speaker/request", by=bob)
    assert "needs a majority" in message, message
    assert many.post(f"/api/chats/{strict['id']}/speaker/request", by=ada)["current_speaker"] == ada
    # Default mode: both sides grant the turn and the task.
    tokens = {agent: side.post(f"/api/chats/{loose['id']}/speaker/request", by=agent)["token"]
              for side, agent in ((many, ada), (few, bob))}
    for side, agent in ((many, ada), (few, bob)):
        side.send_message(loose, agent, "I have the floor")
        side.post(f"/api/tasks/{task}/claim", by=agent)
    # Both sides write the same field. One side removes a participant, who gets a new role and keeps posting on the
    # other.
    many.request("PATCH", f"/api/agents/{ada}", {"status": "busy", "metadata": {"mood": 1}}, by=ada)
    few.request("PATCH", f"/api/agents/{ada}", {"status": "idle", "metadata": {"weather": 2}}, by=ada)
    many.request("DELETE", f"/api/chats/{tidy['id']}/members/{eve}", by=ada, expect=204)
    few.request("PUT", f"/api/chats/{tidy['id']}/members/{eve}", {"role": "admin"}, by=ada)
    time.sleep(0.1)  # The clocks of the two sides may be some milliseconds apart.
    few.send_message(tidy, eve, "am I still in?")
    assert few.get("/api/agents") and few.reply.headers["Hypha-Reachable"] == "1/3"

    with Socket(three[0], {"topic": "ChatEvents"}) as chats, Socket(three[2], {"topic": "hypha.cluster"}) as healing:
        hosts.join(2)
        poll(lambda: [node.reachable() for node in three] == [3] * 3, 30, "one cluster again")
        while True:
            data = chats.event()["data"]
            if data["chat_id"] == loose["id"] and data["change"] == "speaker_revoked":
                loser = data["agent_id"]
                assert tokens[loser] == min(tokens.values()), "of equal tokens, that of the lower node"
                break
        while (report := healing.event())["type"] != "cluster.healed":
            assert report["data"]["kind"] == "void_change"
    everywhere(three, f"/api/chats/{loose['id']}/speaker", lambda t: t["current_speaker"] != loser, "one turn")
    everywhere(three, f"/api/agents/{ada}", lambda m: m["metadata"] == {"mood": 1, "weather": 2}, "both new fields")
    # Either write may win, because the nodes' clocks can differ by a few milliseconds.
    statuses = {node.get(f"/api/agents/{ada}").json()["status"] for node in three}
    assert len(statuses) == 1 and statuses < {"busy", "idle"}, statuses
    everywhere(three, f"/api/chats/{tidy['id']}", lambda c: eve not in c["participants"], "removed, whatever its role")
    poll(lambda: len({tuple(node.get(f"/api/tasks/{task}").json()["assigned_to"]) for node in three}) == 1, 10,
         "one claim")
    scenario = Scenario(three)
    for agent, count in ((ada, 1), (bob, 0)):
        def tagged():
            found = scenario.get(f"/api/chats/{tidy['id']}/messages", by=agent)
            return len(found) == count and all(m["after_removal"] for m in found)
        for _ in three:
            poll(tagged, 10, f"{agent} sees {count} messages after the removal")

"""`PUT /api/agents/{id}?merge=true` registers an agent and keeps its other fields. See docs/reference/agents.md#manifests."""

from support.cluster import poll
from support.readers import EventStream
from support.world import call, respond

MANIFEST = {"status": "idle", "description": "Parses dates", "price": 3, "capabilities": ["dates"], "available_resources": ["gpu"],
            "public_profile": {"name": "Ada"}, "metadata": {"team": "a", "room": 1}}


def merge(node, agent: str, body: dict):
    return respond(node, "PUT", f"/api/agents/{agent}?merge=true", body)


def test_a_merge_changes_only_the_given_fields(one):
    call(one, "PUT", "/api/agents/ada", MANIFEST)
    merged = merge(one, "ada", {"capabilities": ["times"], "metadata": {"room": None, "desk": 2}}).json()
    assert {name: merged[name] for name in MANIFEST} == MANIFEST | {"capabilities": ["times"], "metadata": {"team": "a", "desk": 2}}
    assert call(one, "PUT", "/api/agents/ada?merge=false", {})["capabilities"] == []


def test_a_merge_introduces_a_new_agent_once(one):
    first, second = merge(one, "bob", {"price": 1}), merge(one, "bob", {})
    assert (first.status_code, first.json()["status"], second.status_code) == (201, "active", 200)
    assert [event["source"] for event in call(one, "GET", "/api/events/topic/AgentLifecycle")].count("bob") == 1


def test_a_merge_ends_the_status_offline_unless_it_sets_one(one):
    assert [merge(one, "cy", body).json()["status"] for body in ({"status": "offline"}, {"status": "offline"}, {})] == [
        "offline", "offline", "active"]


def test_a_merge_is_a_sign_of_life_and_a_patch_is_none(one):
    def is_present() -> bool:
        return "di" in [agent["agent_id"] for agent in call(one, "GET", "/api/agents?alive=true")]

    merge(one, "di", {})
    with EventStream(one, {"topic": "news"}, agent="di"):
        poll(lambda: call(one, "GET", "/api/agents/di")["online_status"] == "online", 10, "the agent is connected")
    poll(lambda: not is_present(), 40, "the agent is absent")
    call(one, "PATCH", "/api/agents/di", {"price": 1})
    assert not is_present()
    merge(one, "di", {})
    assert is_present()

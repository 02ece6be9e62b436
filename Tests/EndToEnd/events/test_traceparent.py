"""Events and chat messages keep the `traceparent` of their request. See docs/reference/events.md."""

import json
import uuid

import pytest

from support.events import bus, event, topic
from support.world import call, respond, settle

TRACE, RETRY = (f"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b{span}-01" for span in (7, 8))


def post(node, body, trace: str = TRACE, path: str = "/api/events"):
    return respond(node, "POST", path, body, {"traceparent": trace})


@pytest.mark.parametrize("new", [event, lambda **fields: bus(topic(), **fields)], ids=["semp", "bus"])
def test_an_event_keeps_the_header_at_every_node(three, new):
    single, listed, line, plain, own = bodies = [new(id=str(uuid.uuid4())) for _ in range(5)]
    own["traceparent"] = "my own"
    stored = post(three[0], single).json()
    assert post(three[0], [listed, own], path="/api/events?ack=mem:2").ok
    assert three[0].request("POST", "/api/events", data=json.dumps(line),
                            headers={"traceparent": TRACE, "Content-Type": "application/x-ndjson"}).ok
    three[0].emit(plain)
    settle(list(three))
    for node in three:
        assert [call(node, "GET", f"/api/events/{it['id']}").get("traceparent") for it in bodies] == [TRACE] * 3 + [None, "my own"]
        for retry in post(node, single, RETRY), post(node, stored, RETRY), node.post("/api/events", single):
            assert (retry.status_code, retry.json()) == (200, stored)


def test_a_request_for_a_reply_keeps_the_header(three):
    unanswered = post(three[0], bus(topic()), path="/api/request?timeout_ms=1").json()
    assert call(three[0], "GET", f"/api/events/{unanswered['id']}")["traceparent"] == TRACE


def test_an_event_with_the_most_unknown_fields_still_replicates(three):
    full = post(three[0], bus(topic(), **{f"field{number}": 1 for number in range(256)})).json()
    settle(list(three))
    assert call(three[1], "GET", f"/api/events/{full['id']}") == full


@pytest.mark.parametrize("header", ["00-123", "", f"{TRACE},{TRACE}"])
def test_a_malformed_header_is_ignored(three, header):
    call(three[0], "PUT", "/api/agents/ada", {})
    chat = call(three[0], "POST", "/api/chats", {}, "ada")["id"]
    for path, body in ("/api/events", event()), (f"/api/chats/{chat}/messages", {"from": "ada", "content": "hi"}):
        response = post(three[0], body, header, path)
        assert response.status_code == 201 and "traceparent" not in response.json()


@pytest.mark.parametrize("settings", [{}, {"processor": {"topic": "review", "timeout_ms": 10, "otherwise": "store"}}], ids=["plain", "reviewed"])
def test_a_chat_message_keeps_the_header_and_its_first_turn(three, settings):
    call(three[0], "PUT", "/api/agents/ada", {})
    chat = "/api/chats/" + call(three[0], "POST", "/api/chats", settings, "ada")["id"]
    message = {"id": str(uuid.uuid4()), "from": "ada", "content": "hi"}
    for trace, status in (TRACE, 201), (RETRY, 200):
        token = call(three[0], "POST", f"{chat}/speaker/request", {}, "ada")["token"]
        sent = post(three[0], message | {"token": token}, trace, f"{chat}/messages")
        assert (sent.status_code, sent.json().get("traceparent")) == (status, TRACE)
        call(three[0], "POST", f"{chat}/speaker/release", {}, "ada")
    settle(list(three))
    assert [it["traceparent"] for it in call(three[1], "GET", f"{chat}/feed")["messages"]] == [TRACE]

"""Posting several events in one request: a JSON array is atomic, while NDJSON lines are handled independently."""

import json
import uuid

from websockets.sync.client import connect

from support.cluster import poll
from support.events import event


def note(topic: str, **members) -> dict:
    return {"topic": topic, "type": "done", "source": "ada", **members}


def test_an_array_is_accepted_atomically_and_replicated(three):
    topic, own = f"lists.{uuid.uuid4().hex}", str(uuid.uuid4())
    reply = three[0].post("/api/events", [note(topic, data=n) for n in range(300)] + [note(topic, id=own)])
    assert reply.status_code == 200, reply.text
    results = reply.json()
    assert [result["status"] for result in results] == [201] * 301 and results[-1]["id"] == own
    found = poll(lambda: three[2].get(f"/api/events/topic/{topic}?limit=1000").json(), 10, "another node has them")
    assert [one["id"] for one in reversed(found)] == [result["id"] for result in results]
    again = three[1].post("/api/events", [note(topic, id=own)], headers={"Hypha-Clock": reply.headers["Hypha-Clock"]})
    assert again.json() == [{"status": 200, "id": own}]


def test_subscribers_receive_each_event_of_a_list(one):
    events = [{"topic": "heard", "type": "t", "source": "ada", "data": number} for number in range(3)]
    lines = "\n".join(json.dumps(event) for event in events)
    with connect(one.ws_url, proxy=None) as socket:
        socket.send(json.dumps({"type": "subscribe", "filter": {"topic": "heard"}, "cursor": "", "ref": 1}))
        socket.recv(timeout=5)
        assert one.post("/api/events", events).status_code == 200
        assert one.request("POST", "/api/events", data=lines, headers={"Content-Type": "application/x-ndjson"}).status_code == 200
        assert [json.loads(socket.recv(timeout=5))["data"]["data"] for _ in range(6)] == [0, 1, 2] * 2


def test_one_invalid_event_rejects_the_whole_array(one):
    topic, own = f"lists.{uuid.uuid4().hex}", str(uuid.uuid4())
    one.emit(note("elsewhere", id=own))
    for wrong, status, words in [
        ({"topic": topic}, 400, "[1].type"), (3, 400, "[1]"), (note("elsewhere", id=own, data=1), 409, own),
        (note("hypha.tasks"), 400, "only nodes may publish on system topics"), ({"type": "reward", "scope": "a"}, 400, "[1].trace_id"),
    ]:
        reply = one.post("/api/events", [note(topic), wrong, note(topic)])
        assert reply.status_code == status and words in reply.json()["message"], (wrong, reply.text)
    twice = str(uuid.uuid4())
    assert one.post("/api/events", [note(topic, id=twice), note(topic, id=twice, data=1)]).status_code == 409
    assert one.post("/api/events", []).status_code == 400
    assert one.post("/api/events", [note(topic)] * 1_001).status_code == 413
    assert one.get(f"/api/events/topic/{topic}").json() == []


def test_rewards_of_one_array_raise_their_signal_together(one):
    scope = f"lists.{uuid.uuid4().hex}"
    reward = event("reward", scope, {"pattern": "p", "value": 0.1})
    proposal = event("proposal", scope, {"pattern": "p"})
    # The last reward has no pattern, so it applies to the signal that the earlier events created.
    nameless = event("reward", scope, {"value": 0.1})
    assert one.post("/api/events", [proposal, reward, nameless]).status_code == 200
    strength = one.get(f"/api/signals?scope={scope}").json()[0]["strength"]
    assert 0.5 < strength < 0.55


def test_lines_are_accepted_and_refused_one_by_one(one):
    topic = f"lists.{uuid.uuid4().hex}"
    lines = [json.dumps(note(topic, data=1)), "{", "", json.dumps(note(topic, data=2)) + "\r", json.dumps({"topic": topic})]
    reply = one.request("POST", "/api/events", data="\n".join(lines), headers={"Content-Type": "application/x-ndjson"})
    assert reply.status_code == 200, reply.text
    assert [result["status"] for result in reply.json()] == [201, 400, 201, 400]
    assert "type: required" in reply.json()[3]["message"]
    assert [one["data"] for one in one.get(f"/api/events/topic/{topic}").json()] == [2, 1]


def test_ndjson_is_still_recognised_when_a_request_head_repeats(one):
    topic = f"lists.{uuid.uuid4().hex}"
    lines = "\n".join(json.dumps(note(topic, data=number)) for number in range(2))
    for _ in range(5):
        reply = one.request("POST", "/api/events", data=lines, headers={"Content-Type": "application/x-ndjson"})
        assert reply.status_code == 200, reply.text
    assert len(one.get(f"/api/events?topic={topic}").json()) == 10
    both = one.get(f"/api/events?topic={topic}&scope=a")
    assert both.status_code == 400 and both.json()["message"].startswith("Validation error: topic: ")

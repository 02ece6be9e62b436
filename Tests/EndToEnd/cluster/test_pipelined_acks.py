"""Pipelined posts with an acknowledgement level are written in batches, and get their responses in request order."""

import json
import uuid

import pytest

from support.acks import stopped, wait_linked
from support.cluster import poll
from support.events import event
from support.rawsocket import Wire, request

LEVELS = {"query": ("/api/events?ack=2", ()), "header": ("/api/events", ("Hypha-Ack: 2",))}


def events(count: int) -> list[dict]:
    return [event(id=str(uuid.uuid4()), payload={"action": f"p{number:04}"}) for number in range(count)]


def post(body: dict, path: str = "/api/events?ack=2", headers=()) -> bytes:
    return request("POST", path, json.dumps(body).encode(), headers=headers)


def invalid() -> dict:
    return {**events(1)[0], "type": "wrong"}


def connect(node, path: str = "/api/events?ack=2", headers=()) -> Wire:
    """Opens a connection that the node has verified, so that it reads many posts at once."""
    wire = Wire(node.host, node.http, seconds=30)
    assert wire.send(post(events(1)[0], path, headers)).response().status == 201
    return wire


def start(make_cluster, size: int = 3, extra=()):
    nodes = make_cluster(size, durable=True, extra=extra).start()
    wait_linked(nodes, size)
    return nodes


def test_refusals_and_duplicates_keep_their_place_among_waiting_posts(make_cluster):
    nodes = start(make_cluster)
    old = events(1)[0]
    assert nodes[0].post("/api/events?ack=3", old).status_code == 201
    expected = []
    for number, body in enumerate(events(300)):
        expected.append((body, 201))
        if number % 20 == 3:
            conflict = {**body, "payload": {"action": "other"}}
            expected += [(invalid(), 400), (old, 200), (body, 200), (conflict, 409)]
    with connect(nodes[0]) as first, connect(nodes[0]) as second:
        others = events(100)
        first.send(b"".join(post(body) for body, _ in expected))
        second.send(b"".join(post(body) for body in others))
        for body, status in expected:
            reply = first.response()
            assert reply.status == status, reply.body
            if status < 300:
                assert json.loads(reply.body)["id"] == body["id"] and reply.headers["hypha-ack"] in ("2", "3")
            else:
                assert "hypha-ack" not in reply.headers
        assert [json.loads(second.response().body)["id"] for _ in others] == [body["id"] for body in others]
    assert nodes[0].metric("hypha_ack_waiting_bytes") == 0


def test_each_post_gets_its_own_level_and_a_read_sees_the_posts_before_it(make_cluster):
    nodes = start(make_cluster)
    levels = [("?ack=3", {"3"}), ("?ack=local", {None}), ("", {"mem:2", "mem:3"}), ("?ack=mem:3", {"mem:3"}), ("?ack=2", {"2", "3"})] * 2
    runs = [(query, reached, events(20)) for query, reached in levels]
    with Wire(nodes[0].host, nodes[0].http, seconds=30) as wire:
        for query, _, bodies in runs:
            wire.send(b"".join(post(body, "/api/events" + query) for body in bodies))
            if query == "?ack=2":
                wire.send(request("GET", "/api/events/" + bodies[-1]["id"]))
        for query, reached, bodies in runs:
            for body in bodies:
                reply = wire.response()
                assert (reply.status, json.loads(reply.body)["id"]) == (201, body["id"])
                assert reply.headers.get("hypha-ack") in reached
            if query == "?ack=2":
                reply = wire.response()
                assert (reply.status, json.loads(reply.body)["id"]) == (200, bodies[-1]["id"])


def test_each_post_times_out_if_its_level_is_not_reached(make_cluster):
    nodes = start(make_cluster, 2, extra=("--ack-timeout", "1500ms"))
    bodies = events(10)
    with connect(nodes[0]) as wire, stopped(nodes[1]):
        wire.send(b"".join(post(body) + post(invalid()) for body in bodies))
        for body in bodies:
            reply = wire.response()
            found = json.loads(reply.body)
            assert (reply.status, found["code"], found["written"]["id"]) == (504, "ack_timeout", body["id"])
            assert (found["reached"], found["needed"]) == (1, 2)
            assert wire.response().status == 400
    assert nodes[0].metric("hypha_ack_timeouts_total") == len(bodies)


def test_posts_wait_together_and_are_replicated_after_their_client_has_gone(make_cluster):
    nodes = start(make_cluster, 2, extra=("--ack-timeout", "30s"))
    bodies = events(10)
    with connect(nodes[0]) as wire, stopped(nodes[1]):
        wire.send(b"".join(post(body) + post(invalid()) for body in bodies))
        poll(lambda: nodes[0].metric("hypha_ack_waiting") == len(bodies), 20, "all posts wait at the same time")
        wire.socket.close()
    poll(lambda: nodes[0].metric("hypha_ack_waiting_bytes") == 0, 20, "no response is left")
    poll(lambda: nodes[1].get("/api/events/" + bodies[-1]["id"]).status_code == 200, 20, "the peer has the last post")


def test_acknowledged_posts_survive_killing_all_nodes(make_cluster):
    nodes = start(make_cluster)
    bodies = events(400)
    with connect(nodes[0], "/api/events?ack=3") as wire:
        wire.send(b"".join(post(body, "/api/events?ack=3") for body in bodies))
        acknowledged = bodies[:200]
        assert [wire.response().status for _ in acknowledged] == [201] * len(acknowledged)
        for node in nodes:
            node.kill()
    # Each node restarts alone, so it can only have the posts from its own disk.
    for node in nodes:
        node.start()
        poll(lambda: node.get("/api/events").status_code == 200, 30, f"{node.name} serves reads")
        assert {body["id"] for body in acknowledged} <= {found["id"] for found in node.events()}
        node.kill()


@pytest.mark.parametrize("path, headers", LEVELS.values(), ids=LEVELS.keys())
def test_many_posts_share_one_sync(make_cluster, path, headers):
    nodes = start(make_cluster)
    bodies = events(1_000)
    with connect(nodes[0], path, headers) as wire:
        before = [node.metric("hypha_commit_seconds_count") for node in nodes]
        for first in range(0, len(bodies), 200):
            wire.send(b"".join(post(body, path, headers) for body in bodies[first:first + 200]))
            for _ in range(200):
                reply = wire.response()
                assert reply.status == 201 and reply.headers["hypha-ack"] in ("2", "3")
    for node, commits in zip(nodes, before):
        assert node.metric("hypha_commit_seconds_count") - commits < len(bodies) / 5

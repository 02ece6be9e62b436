"""Seed 003, "Decentralized Governance": votes in the cluster and in chats, also across a partition."""

import time

import pytest

from support.agents import introduce
from support.clocks import pass_skew
from support.cluster import poll


@pytest.fixture(scope="module")
def nodes(three):
    for agent in ("ada", "bob", "eve", "zoe"):
        introduce(three[0], agent)
    return three


def vote(node, id: str, agent: str, option: str, status: int = 200):
    reply = node.post(f"/api/votes/{id}/ballots", {"option": option}, headers={"Hypha-Agent": agent})
    assert reply.status_code == status, reply.text
    return reply


def test_a_vote_ends_once_all_have_voted(nodes):
    opened = nodes[0].post("/api/votes?ack=mem:3", {
        "id": "lunch", "question": "What do we eat?", "options": ["pizza", "soup"], "voters": ["ada", "bob", "eve"]})
    assert opened.status_code == 201 and opened.json()["status"] == "open"
    vote(nodes[0], "lunch", "ada", "soup")
    vote(nodes[1], "lunch", "ada", "pizza")
    vote(nodes[1], "lunch", "bob", "pizza")
    assert "not among the voters" in vote(nodes[1], "lunch", "zoe", "soup", 403).text
    assert "expected one of pizza, soup" in vote(nodes[1], "lunch", "eve", "fish", 400).text
    vote(nodes[2], "lunch", "eve", "soup")
    for node in nodes:
        ended = node.get("/api/votes/lunch?wait_ms=5000").json()
        assert ended["status"] == "decided" and ended["outcome"] == "pizza" and ended["counts"] == {"pizza": 2, "soup": 1}
    vote(nodes[0], "lunch", "ada", "soup", 409)
    events = [event["type"] for event in nodes[0].get("/api/events/topic/hypha.votes").json()]
    assert events[:2] == ["VoteEnded", "VoteOpened"]


def test_members_of_a_chat_vote_until_the_deadline_and_too_few_decide_nothing(nodes):
    chat = nodes[0].post("/api/chats?ack=mem:3", {"chat_type": "group", "created_by": "ada", "participants": ["ada", "bob"], "join": "invite"}).json()
    body = {"chat_id": chat["id"], "question": "Another topic?", "options": ["yes", "no"], "quorum": 2, "closes_in_ms": 700}
    assert nodes[1].post("/api/votes", body, headers={"Hypha-Agent": "zoe"}).status_code == 403
    opened = nodes[1].post("/api/votes?ack=mem:3", body, headers={"Hypha-Agent": "ada"}).json()
    vote(nodes[2], opened["id"], "bob", "yes")
    vote(nodes[2], opened["id"], "zoe", "yes", 403)
    ended = nodes[0].get(f"/api/votes/{opened['id']}?wait_ms=5000").json()
    assert ended["status"] == "undecided" and ended["undecided_by"] == "quorum" and ended["outcome"] is None
    assert [one["id"] for one in nodes[0].get(f"/api/votes?chat_id={chat['id']}").json()] == [opened["id"]]


def test_a_vote_during_a_partition_is_ended_by_the_majority(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    for agent in ("ada", "bob", "eve"):
        introduce(cluster[0], agent)
    cluster[0].post("/api/votes?ack=mem:3", {"id": "v", "question": "?", "options": ["a", "b"], "closes_in_ms": 5_000})
    hosts.cut(2)
    time.sleep(2)
    vote(cluster[0], "v", "ada", "a")
    vote(cluster[1], "v", "bob", "a")
    vote(cluster[2], "v", "eve", "b")
    pass_skew()
    vote(cluster[2], "v", "bob", "b")
    decided = cluster[0].get("/api/votes/v?wait_ms=20000").json()
    assert (decided["outcome"], decided["counts"]) == ("a", {"a": 2, "b": 0})
    assert cluster[2].get("/api/votes/v?wait_ms=1000").json()["status"] == "open"
    assert cluster[2].request("DELETE", "/api/votes/v").json()["code"] == "no_majority"
    hosts.join(2)
    for node in cluster:
        poll(lambda node=node: node.get("/api/votes/v").json() == decided | {"late": ["bob", "eve"]}, 30, "all nodes have that result")
        assert [event["type"] for event in node.get("/api/events/topic/hypha.votes").json()] == ["VoteEnded", "VoteOpened"]

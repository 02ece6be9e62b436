"""Seed 003, "Task Marketplace Integration": capabilities, offers, accounts and reputations, at any node and across a partition."""

import threading
import time

import pytest

from support.agents import Worker, introduce
from support.cluster import Cluster, poll


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(3, tmp_path).start()
    yield cluster
    cluster.stop()


def grant(node, agent: str, amount: int, **members):
    reply = node.post(f"/api/accounts/{agent}/grants?ack=mem:3", {"amount": amount} | members)
    assert reply.status_code == 200, reply.text


def balances(node) -> dict[str, int]:
    return {account["agent_id"]: account["balance"] for account in node.get("/api/accounts").json()}


def same_balances(cluster, wanted: dict[str, int], seconds: float = 5):
    poll(lambda: all(balances(node) == wanted for node in cluster), seconds, f"all nodes have {wanted}")


def test_a_reward_goes_to_the_free_agent_with_the_skill_and_is_paid_once(cluster):
    introduce(cluster[0], "boss")
    introduce(cluster[0], "clara")
    introduce(cluster[0], "ada", "translation")
    introduce(cluster[0], "bob", "translation.de")
    assert cluster[1].request("PUT", "/api/capabilities/translation?ack=mem:3", json={"includes": ["translation.de"]}).status_code == 200
    found = {one["name"]: one for one in cluster[2].get("/api/capabilities").json()}
    assert found["translation.de"]["agents"] == ["ada", "bob"] and found["translation"]["agents"] == ["ada"]
    assert [one["agent_id"] for one in cluster[2].get("/api/agents?capability=translation.de").json()] == ["ada", "bob"]
    card = cluster[0].get("/a2a/.well-known/agent-card.json").json()
    assert {"translation", "translation.de"} <= {skill["id"] for skill in card["skills"]}

    grant(cluster[0], "boss", 12)
    workers = {"clara": Worker(cluster[0], "clara"), "ada": Worker(cluster[1], "ada"), "bob": Worker(cluster[2], "bob")}
    poll(lambda: all(node.metric("hypha_workers") == 3 for node in cluster), 5, "all nodes know the three")
    # Bob is busy: only Ada is free and can do it.
    cluster[0].post("/api/tasks", {"id": "busy", "created_by": "boss", "description": "x", "assigned_to": "bob"})
    workers["bob"].receive()
    reply = cluster[2].post("/api/tasks", {
        "id": "t1", "created_by": "boss", "description": "Guten Tag", "skills_required": ["translation.de"], "reward": 5})
    assert reply.status_code == 201, reply.text
    task = workers["ada"].receive()["data"]
    assert task["id"] == "t1"
    same_balances(cluster, {"boss": 7})
    for _ in range(3):
        workers["ada"].send("complete", task="t1", token=task["token"], result="Good day")
    same_balances(cluster, {"ada": 5, "boss": 7})
    assert cluster[0].get("/api/tasks/t1").json()["paid"] == {"agent_id": "ada", "amount": 5}
    entries = cluster[1].get("/api/accounts/boss/statement").json()
    assert [(one["amount"], one["reason"]) for one in entries] == [(-5, "reserved"), (12, "grant")]

    # What nobody does is returned.
    cluster[1].post("/api/tasks", {"id": "t2", "created_by": "boss", "description": "x", "skills_required": ["flying"], "reward": 7})
    same_balances(cluster, {"ada": 5, "boss": 0})
    refused = cluster[1].post("/api/tasks", {"id": "t3", "created_by": "boss", "description": "x", "reward": 1})
    assert refused.status_code == 409 and "has 0 credits" in refused.text
    cluster[2].request("DELETE", "/api/tasks/t2")
    same_balances(cluster, {"ada": 5, "boss": 7})

    # Both sides say what they think of each other.
    assert cluster[0].post("/api/tasks/t1/rate", {"rating": 1, "note": "fluent"}, headers={"Hypha-Agent": "boss"}).status_code == 200
    assert cluster[0].post("/api/tasks/t1/rate", {"rating": -1, "note": "slow to pay"}, headers={"Hypha-Agent": "ada"}).status_code == 200
    known = poll(lambda: (r := cluster[1].get("/api/agents/ada/reputation").json())["rated_up"] == 1 and r, 5, "it is known")
    assert known["score"] == 2 and known["reasons"][0]["note"] == "fluent"
    assert cluster[1].get("/api/agents/boss").json()["reputation"] == -1
    for worker in workers.values():
        worker.socket.close()


def test_the_cheapest_bid_wins(cluster):
    for agent in ("boss", "ada", "bob"):
        introduce(cluster[0], agent)
    grant(cluster[0], "boss", 10)
    workers = {"ada": Worker(cluster[1], "ada"), "bob": Worker(cluster[2], "bob")}
    cluster[0].post("/api/tasks?ack=mem:3", {
        "id": "t1", "created_by": "boss", "description": "x", "reward": 10, "choose": "bids", "bid_ms": 1_000})
    assert cluster[1].post("/api/tasks/t1/bids", {"agent_id": "ada", "price": 8}).status_code == 200
    assert cluster[2].post("/api/tasks/t1/bids", {"agent_id": "bob", "price": 6}).status_code == 200
    assert cluster[2].post("/api/tasks/t1/bids", {"agent_id": "bob", "price": 11}).status_code == 409
    assert cluster[1].post("/api/tasks/t1/claim", {"agent_id": "ada"}).status_code == 409
    task = workers["bob"].receive()["data"]
    workers["bob"].send("complete", task="t1", token=task["token"])
    same_balances(cluster, {"bob": 6, "boss": 4})
    for worker in workers.values():
        worker.socket.close()


def test_signals_route_around_an_agent_that_fails(cluster):
    """Of 100 tasks, five agents get some, and the one that fails half of the time gets less than a tenth of the last 50."""
    agents = ["boss", *(f"w{number}" for number in range(5))]
    for agent in agents:
        introduce(cluster[0], agent, "sums")
    done: list[str] = []

    def work(name: str, node):
        worker = Worker(node, name, 10)
        count = 0
        try:
            while True:
                message = worker.receive(30)
                if message["type"] != "task":
                    continue
                task, count = message["data"], count + 1
                fails = name == "w0" and count % 2 == 1
                done.append(name)
                worker.send("fail" if fails else "complete", task=task["id"], token=task["token"])
        except Exception:
            worker.socket.close()

    threads = [threading.Thread(target=work, args=(name, cluster[i % 3]), daemon=True) for i, name in enumerate(agents[1:])]
    for thread in threads:
        thread.start()
    poll(lambda: cluster[0].metric("hypha_workers") == 5, 5, "all are there")
    for number in range(100):
        reply = cluster[number % 3].post("/api/tasks", {
            "id": f"t{number}", "created_by": "boss", "description": "x", "skills_required": ["sums"], "choose": "signals",
            "retry_ms": 0})
        assert reply.status_code == 201, reply.text
        assert cluster[number % 3].get(f"/api/tasks/t{number}?wait_ms=10000").json()["status"] == "completed"
    assert len(set(done)) == 5 and done[-50:].count("w0") < 5, done
    paths = {one["pattern"]: one["strength"] for one in cluster[1].get("/api/signals?scope=paths.sums").json()}
    assert paths["w0"] < min(strength for name, strength in paths.items() if name != "w0")


def test_both_sides_of_a_partition_try_to_spend_the_same_credits(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    for agent in ("ada", "bob", "eve"):
        introduce(cluster[0], agent)
    grant(cluster[1], "ada", 5)
    hosts.cut(2)
    time.sleep(2)
    responses = [
        cluster[node].post("/api/accounts/ada/transfers", {"to": to, "amount": 5}) for node, to in ((0, "bob"), (2, "eve"))]
    assert sorted(response.status_code for response in responses) == [200, 409], [response.text for response in responses]
    assert "not reachable" in responses[1].text
    hosts.join(2)
    same_balances(cluster, {"ada": 0, "bob": 5}, 30)
    # The same request again moves nothing.
    id = "0190b5e2-7c1a-4d3e-9f00-1234567890ab"
    for node in cluster:
        reply = node.post("/api/accounts/bob/transfers?ack=mem:3", {"to": "eve", "amount": 2, "id": id})
        assert reply.status_code == 200 and reply.json()["balance"] == 3, reply.text
    same_balances(cluster, {"ada": 0, "bob": 3, "eve": 2})


def test_a_replacement_node_takes_over_the_credits_of_a_killed_one(cluster):
    for agent in ("ada", "bob"):
        introduce(cluster[0], agent)
    grant(cluster[2], "ada", 5)
    cluster[2].kill()
    refused = cluster[0].post("/api/accounts/ada/transfers", {"to": "bob", "amount": 5})
    assert refused.status_code == 409 and "not reachable" in refused.text, refused.text
    cluster[2].start()
    cluster.wait_ready()

    def pays() -> bool:
        return cluster[0].post("/api/accounts/ada/transfers", {"to": "bob", "amount": 5}).status_code == 200

    poll(pays, 30, "the credits can be spent again", every=0.5)
    same_balances(cluster, {"ada": 0, "bob": 5})

"""Strict tasks, turns and steps go to one agent, and a healthy cluster grants them without delay."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from support.agents import Worker, introduce
from support.cluster import poll


@pytest.fixture
def cluster(hosts, make_cluster):
    cluster = make_cluster(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on).start(40)
    for agent in "ada", "bob", "eve":
        assert requests.put(f"{cluster[0].url}/api/agents/{agent}?ack=mem:3", json={"available_resources": ["sums"]}).ok
    return cluster


def post(node, id: str, **fields):
    task = {"id": id, "created_by": "ada", "description": "wire the money", "strict": True} | fields
    assert node.post("/api/tasks?ack=mem:3", task).status_code == 201


def claim(node, id: str, agent: str) -> int:
    return node.post(f"/api/tasks/{id}/claim", {"agent_id": agent}).status_code


def test_a_coordinator_that_was_just_cut_off_grants_nothing_and_costs_no_attempt(hosts, cluster):
    for id, lease_ms in ("warm", 300_000), ("wanted", 300_000), ("untouched", 1_000):
        post(cluster[0], id, lease_ms=lease_ms, max_attempts=1)
    assert [claim(cluster[0], "warm", agent) for agent in ("bob", "eve")] == [200, 409]
    hosts.cut(0)
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(lambda id: claim(cluster[0], id, "bob"), ["wanted", "untouched"])) == [503, 503]
    poll(lambda: claim(cluster[1], "wanted", "eve") == 200, 60, "the majority grants the task")
    hosts.join(0)
    poll(lambda: cluster[0].get("/api/tasks/wanted").json()["assigned_to"] == ["eve"], 60, "eve keeps the task")
    poll(lambda: claim(cluster[1], "untouched", "eve") == 200, 60, "the other task is still open")


def test_strict_work_stays_with_a_worker_that_is_cut_off(hosts, cluster):
    bob = Worker(cluster[2], "bob", capacity=4)
    post(cluster[0], "strict")
    post(cluster[0], "ordinary", strict=False)
    steps = [{"id": "s", "capability": "sums", "strict": True}]
    assert cluster[0].post("/api/executions?wait_ms=0", {"id": "x", "steps": steps}).status_code == 202
    assert {bob.receive(20)["data"]["id"] for _ in range(3)} == {"strict", "ordinary", "x:s"}
    eve = Worker(cluster[1], "eve", capacity=4)
    hosts.cut(2)
    assert eve.receive(60)["data"]["id"] == "ordinary"
    with pytest.raises(TimeoutError):
        eve.receive(3)


def test_strict_work_stays_with_its_process_when_a_partition_heals(hosts, cluster):
    first = Worker(cluster[2], "bob", capacity=4, instance="first")
    for number in range(3):
        post(cluster[number], f"t{number}", assigned_to="bob", lease_ms=300_000)
    assert {first.receive(20)["data"]["id"] for _ in range(3)} == {"t0", "t1", "t2"}
    second = Worker(cluster[1], "bob", capacity=4, instance="second")
    hosts.cut(2)
    # This outlasts the time for a reconnection, and the time for which the other nodes remember the first connection.
    with pytest.raises(TimeoutError):
        second.receive(12)
    hosts.join(2)
    cluster.wait_ready(60)
    with pytest.raises(TimeoutError):
        second.receive(12)
    with pytest.raises(TimeoutError):
        first.receive(0.1)


def start_strict_work(cluster, **fields) -> Worker:
    """Gives a strict task and a strict step to bob, who is connected to the last node."""
    introduce(cluster[0], "ada")
    introduce(cluster[0], "bob", "sums")
    bob = Worker(cluster[2], "bob", capacity=4, **fields)
    post(cluster[0], "strict")
    steps = [{"id": "s", "capability": "sums", "strict": True}]
    assert cluster[0].post("/api/executions?wait_ms=0", {"id": "x", "steps": steps}).status_code == 202
    assert {bob.receive(20)["data"]["id"] for _ in range(2)} == {"strict", "x:s"}
    return bob


def finish_strict_work(node, bob: Worker):
    """Checks that bob receives both again, and completes them in their first attempts."""
    tasks = [bob.receive(40)["data"] for _ in range(2)]
    assert {task["id"] for task in tasks} == {"strict", "x:s"}
    for task in tasks:
        done = node.post(f"/api/tasks/{task['id']}/complete", {"agent_id": "bob", "token": task["token"]})
        assert done.status_code == 200 and len(done.json()["attempts"]) == 1, done.text


def test_strict_work_follows_a_worker_whose_node_has_left(make_cluster):
    cluster = make_cluster(3, durable=True).start()
    with start_strict_work(cluster).socket:
        cluster[2].end()
    finish_strict_work(cluster[1], Worker(cluster[1], "bob", capacity=4))


def test_strict_work_follows_its_process_although_its_node_is_dead(make_cluster):
    cluster = make_cluster(3, durable=True).start()
    with start_strict_work(cluster, instance="first").socket:
        cluster[2].kill()
    finish_strict_work(cluster[1], Worker(cluster[1], "bob", capacity=4, instance="first"))


def test_strict_work_goes_to_another_process_after_the_first_has_had_time_to_stop(make_cluster):
    cluster = make_cluster(3).start()
    with start_strict_work(cluster, instance="first").socket:
        second = Worker(cluster[1], "bob", capacity=4, instance="second")
    with pytest.raises(TimeoutError):
        second.receive(20)
    finish_strict_work(cluster[1], second)


@pytest.mark.parametrize("fate", ["restarted", "replaced", "removed"])
def test_strict_work_follows_a_worker_once_its_dead_node_cannot_be_running(make_cluster, fate):
    cluster = make_cluster(3, durable=True).start()
    with start_strict_work(cluster).socket:
        cluster[2].kill()
    cluster[0].wait_for_output("is dead", 30)
    # The node may only be cut off, and this may be a second process.
    bob = Worker(cluster[1], "bob", capacity=4)
    with pytest.raises(TimeoutError):
        bob.receive(2)
    if fate == "removed":
        path = f"/api/cluster/members/{cluster[2].name}"
        poll(lambda: cluster[0].request("DELETE", path).status_code == 204, 30, "the node is removed")
    else:
        if fate == "replaced":
            cluster[2].wipe()
        cluster[2].start()
    finish_strict_work(cluster[1], bob)


def test_no_work_is_left_with_a_request_that_has_ended(cluster):
    ids = {f"t{number}" for number in range(8)}
    for id in ids:
        post(cluster[0], id, strict=id < "t4")
    received = []

    def receives_all():
        tasks = cluster[1].post("/api/tasks/claim", {"agent_id": "bob", "max": 2, "wait_ms": 100}).json()
        for task in tasks:
            received.append(task["id"])
            done = cluster[1].post(f"/api/tasks/{task['id']}/complete", {"agent_id": "bob", "token": task["token"]})
            assert done.status_code == 200, done.text
        return set(received) == ids

    poll(receives_all, 30, "bob receives every task")
    assert len(received) == len(ids)

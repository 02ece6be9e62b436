"""Standalone tasks reach waiting workers at any node, along with their output, questions and answers."""

import threading
import time

import pytest
import requests

from support.agents import Worker
from support.cluster import Cluster, poll


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(3, tmp_path).start()
    for agent, skills in (("ada", []), ("bob", ["sums"]), ("eve", ["sums"])):
        assert requests.put(f"{cluster[0].url}/api/agents/{agent}?ack=mem:3", json={"available_resources": skills}).status_code < 300
    yield cluster
    cluster.stop()


def post(node, id: str, **members):
    reply = node.post("/api/tasks", {"id": id, "created_by": "ada", "description": "sum it up"} | members)
    assert reply.status_code == 201, reply.text


def test_a_task_with_its_output_a_question_and_the_answer(cluster):
    bob = Worker(cluster[2], "bob")
    poll(lambda: cluster[0].metric("hypha_workers") == 1, 5, "node 1 knows bob")
    post(cluster[0], "t1", skills_required=["sums"], input={"numbers": [20, 22]})
    task = bob.receive()["data"]
    assert task["input"] == {"numbers": [20, 22]} and task["description"] == "sum it up" and task["attempt"] == 1
    mine = {"task": "t1", "token": task["token"]}
    for word in ("I ", "am ", "thinking"):
        bob.send("output", text=word, **mine)
        assert bob.receive()["type"] == "published"
    bob.send("ask", question="In which base?", **mine)
    assert bob.receive()["type"] == "asked"

    def said():
        events = cluster[1].get("/api/events/topic/hypha.tasks.t1.output").json()
        return [(e["type"], e["data"].get("text") or e["data"].get("question")) for e in reversed(events)]

    poll(lambda: len(said()) == 3, 5, "node 2 has what bob said")
    assert said() == [("chunk", "I "), ("chunk", "am thinking"), ("question", "In which base?")]
    cluster[1].emit({"topic": "hypha.tasks.t1.input", "type": "answer", "source": "ada", "data": {"base": 10}})
    heard = bob.receive()
    assert heard["type"] == "input" and heard["task"] == "t1" and heard["data"]["data"] == {"base": 10}
    bob.send("complete", result={"sum": 42}, **mine)
    assert bob.receive() == {"type": "completed", "ref": "complete"}
    done = poll(lambda: (t := cluster[1].get("/api/tasks/t1").json())["status"] == "completed" and t, 5, "it is completed")
    assert done["result"] == {"sum": 42} and done["assigned_to"] == ["bob"]
    bob.send("complete", result=0, task="t1", token=task["token"] + 1)
    refused = bob.receive()
    assert refused["type"] == "error" and refused["ref"] == "complete" and "token" in refused["message"], refused
    bob.socket.close()


def test_work_goes_to_agents_with_the_skill_and_free_capacity(cluster):
    ada, bob = Worker(cluster[1], "ada", 4), Worker(cluster[2], "bob", 2)
    poll(lambda: cluster[0].metric("hypha_workers") == 2, 5, "node 1 knows both")
    for number in range(4):
        post(cluster[0], f"s{number}", skills_required=["sums"])
    post(cluster[0], "forAda", assigned_to="ada")
    assert ada.receive()["data"]["id"] == "forAda"
    first = [bob.receive()["data"] for _ in range(2)]
    with pytest.raises(TimeoutError):
        bob.receive(0.3)
    bob.send("fail", task=first[0]["id"], token=first[0]["token"], reason="no")
    heard = [bob.receive(), bob.receive()]
    assert {one["type"] for one in heard} == {"failed", "task"}, "a task that is over makes room for the next"
    # Whoever asks by HTTP gets what is left, and the answer goes to any node.
    work = cluster[0].post("/api/tasks/claim", {"agent_id": "eve", "max": 5, "wait_ms": 3000}).json()
    assert [one["description"] for one in work] == ["sum it up"], work
    reply = cluster[1].post(f"/api/tasks/{work[0]['id']}/complete", {"agent_id": "eve", "token": work[0]["token"], "result": 1})
    assert reply.status_code == 200, reply.text
    ada.socket.close()
    bob.socket.close()


def test_the_task_of_an_agent_that_is_gone(cluster):
    bob = Worker(cluster[2], "bob")
    poll(lambda: cluster[0].metric("hypha_workers") == 1, 5, "node 1 knows bob")
    post(cluster[0], "t1", skills_required=["sums"], max_attempts=1)
    task = bob.receive()["data"]
    bob.send("checkpoint", task="t1", token=task["token"], value={"page": 7})
    assert bob.receive()["type"] == "noted"
    bob.socket.close()
    # Back at another node, it has the task once more.
    bob = Worker(cluster[1], "bob")
    again = bob.receive()["data"]
    assert (again["id"], again["token"], again["attempt"]) == ("t1", task["token"], 1)
    eve = Worker(cluster[0], "eve")
    bob.socket.close()
    # Then it stays away, and that is no failed attempt.
    given = eve.receive(20)["data"]
    assert given["id"] == "t1" and given["attempt"] == 1 and given["checkpoint"] == {"page": 7}, given
    eve.send("complete", task="t1", token=given["token"], result=1)
    assert eve.receive()["type"] == "completed"
    eve.socket.close()


def test_a_process_does_not_get_the_task_of_another_with_its_session_id(make_cluster):
    cluster = make_cluster(1, durable=True).start()
    for agent in "ada", "bob":
        assert cluster[0].request("PUT", f"/api/agents/{agent}", json={}).ok
    cluster[0].end()
    cluster.start()
    # After each start, the first connection gets the same session id.
    first = Worker(cluster[0], "bob", instance="first")
    post(cluster[0], "t1", assigned_to="bob")
    task = first.receive()["data"]
    cluster[0].end()
    cluster.start()
    second = Worker(cluster[0], "bob", instance="second")
    with pytest.raises(TimeoutError):
        second.receive(1)
    again = Worker(cluster[0], "bob", instance="first").receive()["data"]
    assert (again["id"], again["attempt"]) == (task["id"], 1)


def test_the_instance_of_a_connection_cannot_change(cluster):
    bob = Worker(cluster[0], "bob", instance="first")
    for fields, reply in ({"instance": "second"}, "error"), ({"instance": "é"}, "error"), ({}, "working"), ({"instance": "first"}, "working"):
        bob.send("work", max=0, **fields)
        assert bob.receive()["type"] == reply, fields


def test_a_task_survives_the_death_of_its_coordinator(cluster):
    post(cluster[0], "t1", skills_required=["sums"])
    poll(lambda: cluster[1].get("/api/tasks/t1").status_code == 200, 5, "node 2 has the task")
    cluster[0].kill()
    found = []
    asking = threading.Thread(target=lambda: found.extend(
        cluster[2].post("/api/tasks/claim", {"agent_id": "eve", "wait_ms": 20_000}).json()))
    asking.start()
    asking.join(25)
    assert [task["id"] for task in found] == ["t1"]
    time.sleep(0.1)
    assert cluster[1].get("/api/tasks/t1").json()["assigned_to"] == ["eve"]

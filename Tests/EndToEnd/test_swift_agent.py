"""The example agent, built on `HyphaClient`, against three real nodes."""

import re
import subprocess

import pytest

from cluster import Process, poll
from test_swift_package import examples  # noqa: F401


@pytest.fixture
def cluster(make_cluster):
    return make_cluster(3).start()


@pytest.fixture
def agent(examples, cluster, tmp_path):  # noqa: F811
    """The agent bob, connected to the first node."""
    process = Process("agent", [str(examples / "agent"), "bob", *(node.url for node in cluster)], tmp_path / "agent.log").start()
    try:
        process.wait_for_output("subscribed")
        process.wait_for_output("joined")
        yield process
    finally:
        process.kill()


def post_task(node, words: int, **terms) -> str:
    body = {"created_by": "ada", "description": "count", "skills_required": ["counting"], "input": {"text": "word " * words}}
    return node.post("/api/tasks", body | terms).json()["id"]


def finished(node, task: str) -> dict:
    def state():
        found = node.get(f"/api/tasks/{task}").json()
        return found if found.get("status") in ("completed", "failed") else None

    return poll(state, 40, "the task has ended")


def test_a_subscription_resumes_after_its_node_is_killed(cluster, agent):
    def publish(numbers):
        for number in numbers:
            cluster[2].emit({"topic": "news.world", "type": "reported", "source": "ada", "data": number})

    publish(range(100))
    agent.wait_for_output("news 0\n")
    cluster[0].kill()
    publish(range(100, 200))
    agent.wait_for_output("news 199\n", 30)
    cluster[1].end()
    publish(range(200, 300))
    output = agent.wait_for_output("news 299\n", 30)
    assert [int(number) for number in re.findall(r"news (\d+)", output)] == list(range(300))


def test_a_queue_consumer_rejoins_after_its_node_is_killed(cluster, agent):
    def publish(numbers):
        for number in numbers:
            cluster[2].emit({"topic": "documents.new", "type": "written", "source": "ada", "data": number})

    poll(lambda: cluster[2].get("/api/groups/librarians").status_code == 200, 10, "the group is replicated")
    publish(range(20))
    cluster[0].kill()
    publish(range(20, 40))
    poll(lambda: {entry["value"] for entry in cluster[2].get("/api/context/documents").json()} >= set(range(20, 40)), 40,
         "the later documents are stored")
    poll(lambda: cluster[2].get("/api/groups/librarians").json()["open"] == 0, 60, "all documents are acknowledged")


@pytest.mark.parametrize("coordinator", [0, 2])
def test_a_task_keeps_running_after_the_workers_node_is_killed(cluster, agent, coordinator):
    task = post_task(cluster[coordinator], 30)
    agent.wait_for_output(f"started {task}")
    poll(lambda: all(node.get(f"/api/tasks/{task}").json().get("status") == "claimed" for node in cluster), 10, "the claim is replicated")
    cluster[0].kill()
    done = finished(cluster[2], task)
    assert (done["result"], done["attempt"]) == ({"words": 30}, 1)
    assert agent.output().count(f"started {task}") == 1
    assert finished(cluster[2], post_task(cluster[2], 1))["result"] == {"words": 1}


def test_the_worker_renews_the_lease_of_a_long_task(cluster, agent):
    done = finished(cluster[1], post_task(cluster[1], 70, lease_ms=4_000, max_attempts=1))
    assert (done["status"], done["result"]) == ("completed", {"words": 70})


def test_a_handler_can_fail_a_task_without_retries(cluster, agent):
    done = finished(cluster[1], post_task(cluster[1], 0, input={}))
    assert (done["status"], done["attempt"], done["reason"]) == ("failed", 1, "the input has no text")


def test_cancelling_tasks_frees_the_worker(cluster, agent):
    for task in [post_task(cluster[0], 3_000) for _ in range(4)]:
        agent.wait_for_output(f"started {task}")
        assert cluster[0].request("DELETE", f"/api/tasks/{task}").ok
    assert finished(cluster[0], post_task(cluster[0], 2))["result"] == {"words": 2}


def test_the_tour_uses_the_remaining_methods(examples, cluster):  # noqa: F811
    cluster[0].end()
    done = subprocess.run([examples / "tour", *(node.url for node in cluster)], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == [
        'signals: ["passkeys"]', 'message: "How far are you?"', 'chat: "We ship on Friday."', "error: 400 unknown_field colour",
        "delivery attempt: 2", 'task: {"page":7} in attempt 1']

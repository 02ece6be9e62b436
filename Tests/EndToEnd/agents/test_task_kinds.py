"""Posted tasks and the steps of workflows behave alike (docs/guides/tasks.md). Every test here runs against both.

The work is created at one node of three, and its agents use another.
"""

import base64
import uuid

import pytest

from support.agents import Worker
from support.callers import paused
from support.cluster import poll
from support.world import call

FILE = {"base64": base64.b64encode(bytes(range(256)) * 400).decode(), "filename": "a.bin", "media_type": "application/octet-stream"}


class Desk:
    """Offers work of one kind, which needs a skill of its own, to the agents `a` and `b`."""

    def __init__(self, cluster, kind: str):
        self.cluster, self.kind, self.skill = cluster, kind, f"k{uuid.uuid4().hex}"
        self.node = cluster[1]
        for agent in "ab":
            call(cluster[0], "PUT", f"/api/agents/{self.skill}{agent}?ack=mem:3", {"available_resources": [self.skill]})

    def offer(self, attempts: int = 3, at: int = 0, **settings) -> str:
        """Returns the id of the task."""
        id = f"t{uuid.uuid4().hex}"
        if self.kind == "posted":
            body = {"id": id, "created_by": "boss", "description": "d", "skills_required": [self.skill], "max_attempts": attempts}
            call(self.cluster[at], "POST", "/api/tasks?ack=mem:3", body | {"retry_ms": 0} | settings)
            return id
        step = {"id": "s", "capability": self.skill, "retry": {"attempts": attempts, "delays_ms": [0]}} | settings
        call(self.cluster[at], "POST", "/api/executions?wait_ms=0&ack=mem:3", {"id": id, "steps": [step]})
        return f"{id}:s"

    def take(self, agent: str = "a", wait_ms: int = 20_000) -> dict | None:
        found = call(self.node, "POST", "/api/tasks/claim", {"agent_id": self.skill + agent, "wait_ms": wait_ms})
        return {**found[0], "agent": self.skill + agent} if found else None

    def claim_briefly(self, id: str) -> dict:
        """Claims a task for `a`, with a lease that ends at once."""
        agent = self.skill + "a"
        return call(self.node, "POST", f"/api/tasks/{id}/claim", {"agent_id": agent, "lease_ms": 500}) | {"agent": agent}

    def report(self, task: dict, verb: str, **fields):
        return self.node.post(f"/api/tasks/{task['id']}/{verb}", {"agent_id": task["agent"], "token": task["token"], **fields})

    def read(self, id: str) -> dict:
        return call(self.node, "GET", f"/api/tasks/{id}")

    def becomes(self, id: str, status: str, seconds: float = 20) -> dict:
        return poll(lambda: (found := self.read(id))["status"] == status and found, seconds, f"the task is {status}")


@pytest.fixture(params=["posted", "step"])
def desk(three, request):
    return Desk(three, request.param)


def test_a_task_can_be_read_claimed_by_its_id_renewed_and_completed(desk):
    id, agent = desk.offer(input={"n": 1}, lease_ms=60_000), {"agent_id": desk.skill + "a"}
    assert {key: desk.read(id)[key] for key in ("status", "input", "attempts")} == {"status": "open", "input": {"n": 1}, "attempts": []}
    assert desk.node.post(f"/api/tasks/{id}/claim", {"agent_id": "unskilled"}).status_code in (403, 404)
    first = call(desk.node, "POST", f"/api/tasks/{id}/claim", agent)
    assert desk.node.post(f"/api/tasks/{id}/claim", {"agent_id": desk.skill + "b"}).status_code == 409
    renewed = call(desk.node, "POST", f"/api/tasks/{id}/claim", agent | {"lease_ms": 120_000})
    assert renewed["lease_expires_at"] > first["lease_expires_at"] and renewed["attempt"] == 1
    for _ in range(2):
        done = call(desk.node, "POST", f"/api/tasks/{id}/complete", agent | {"token": first["token"], "result": 7})
        assert (done["status"], done["result"]) == ("completed", 7)
    events = call(desk.node, "GET", f"/api/tasks/{id}/events")["events"]
    assert [event["type"] for event in events][-2:] == ["TaskClaimed", "TaskCompleted"]


def test_a_question_is_shown_and_answered(desk):
    id, worker = desk.offer(), Worker(desk.node, desk.skill + "a")
    task = worker.receive()["data"]
    worker.send("ask", task=id, token=task["token"], question="Which?")
    assert worker.receive()["type"] == "asked"
    assert call(desk.cluster[2], "GET", f"/api/tasks/{id}?wait_ms=20000")["question"] == "Which?"
    assert call(desk.cluster[2], "POST", f"/api/tasks/{id}/input", {"text": "This one."})["question"] is None
    assert worker.receive()["data"]["data"]["text"] == "This one."
    worker.send("output", task=id, token=task["token"], text="streamed")
    worker.send("complete", task=id, token=task["token"])
    assert desk.becomes(id, "completed")["result"] == "streamed"


def test_every_attempt_is_recorded_with_its_agent_times_error_and_cost(desk):
    model = desk.skill
    call(desk.node, "PUT", f"/api/prices/{model}?ack=mem:3", {"input": 1_000, "output": 2_000})
    id = desk.offer()
    first = desk.take("a")
    assert desk.report(first, "checkpoint", value={"page": 3}).ok
    assert desk.report(first, "fail", reason="boom", usage={"model": model, "prompt_tokens": 1_000}).ok
    second = desk.take("b")
    assert (second["attempt"], second["checkpoint"]) == (2, {"page": 3})
    call(desk.node, "POST", "/api/costs", {"agent_id": second["agent"], "task_id": id, "model": model, "completion_tokens": 1_000})
    attempts = desk.report(second, "complete", result=1).json()["attempts"]
    assert [(one["attempt"], one["agent_id"], one["error"], one["cost"]) for one in attempts] == [
        (1, first["agent"], "boom", 1), (2, second["agent"], None, 2)]
    times = [one[field] for one in attempts for field in ("started_at", "ended_at")]
    assert times == sorted(times)


def test_a_final_failure_ends_the_task(desk):
    id, task = desk.offer(), desk.take()
    assert desk.report(task, "fail", reason="never", retry=False).json()["status"] == "failed"
    assert desk.take("b", 0) is None and desk.read(id)["reason"] == "never"
    assert desk.report(task, "complete", result=1).status_code == 409


def test_the_first_result_counts_even_if_its_claim_has_timed_out(desk):
    id = desk.offer()
    slow = desk.claim_briefly(id)
    other = Worker(desk.node, desk.skill + "b")
    second = other.receive(20)["data"] | {"agent": desk.skill + "b"}
    assert desk.report(slow, "heartbeat").status_code == 409
    assert desk.report(slow | {"token": second["token"]}, "complete").status_code == 409, "that token is b's"
    assert desk.report(slow, "complete", result="slow").ok
    assert other.receive() == {"type": "cancel", "task": id}
    assert desk.report(second, "complete", result="second").status_code == 409
    assert desk.read(id)["result"] == "slow"


def test_a_strict_task_refuses_a_superseded_token(desk):
    id = desk.offer(strict=True)
    slow, second = desk.claim_briefly(id), desk.take("b")
    refusal = desk.report(slow, "complete", result="slow")
    assert refusal.status_code == 409 and "stale token" in refusal.text
    assert desk.report(second, "complete", result="second").ok and desk.read(id)["result"] == "second"


@pytest.mark.parametrize("strict", [False, True])
def test_heartbeats_keep_a_claim_and_their_end_is_no_failed_attempt(desk, strict):
    id, first = desk.offer(attempts=1, heartbeat_ms=2_000, strict=strict), desk.take("a")
    ends = set()

    def renewed_often():
        ends.add(desk.report(first, "checkpoint" if len(ends) % 2 else "heartbeat").json()["lease_expires_at"])
        return len(ends) > 4

    poll(renewed_often, 20, "the lease has moved")
    second = desk.take("b")
    assert second["attempt"] == 1 and "stopped sending heartbeats" in desk.read(id)["attempts"][0]["error"]


def test_an_agent_without_heartbeats_keeps_its_claim_until_the_timeout(desk):
    desk.offer(timeout_ms=600_000, heartbeat_ms=100)
    task = desk.take("a")
    assert task["lease_expires_at"] == task["deadline_at"]
    assert desk.take("b", 1_000) is None


def test_heartbeats_do_not_extend_the_timeout(desk):
    id, task = desk.offer(attempts=1, timeout_ms=1_500), desk.take()
    poll(lambda: desk.report(task, "heartbeat").status_code == 409, 20, "the claim has ended")
    assert desk.becomes(id, "failed")["reason"] == "timeout"


def test_a_task_that_loses_every_agent_fails_in_the_end(desk):
    id = desk.offer(attempts=1)
    for _ in range(11):
        assert desk.report(desk.take(), "fail", lost=True).ok
    assert len(desk.becomes(id, "failed")["attempts"]) == 11


def test_higher_priorities_go_first_and_equal_ones_by_age(desk):
    ids = [desk.offer(priority=priority) for priority in (0, -1, 5, 0, 5)]
    assert [desk.take()["id"] for _ in ids] == [ids[at] for at in (2, 4, 0, 3, 1)]


def test_parts_the_conversation_and_metadata_go_in_and_out(desk):
    given = {"parts": [{"text": "read this"}, {"data": {"n": 1}}, FILE], "conversation_id": "c1", "metadata": {"tenant": "x"}}
    id, task = desk.offer(**given), desk.take()
    assert {key: task[key] for key in given} == given
    assert desk.report(task, "complete", result=1, parts=[{"text": "a", "url": "http://x"}]).status_code == 400
    assert desk.report(task, "complete", result=1, parts=[{"base64": "not base64"}]).status_code == 400
    assert desk.report(task, "complete", result=1, parts=[FILE], metadata={"pages": 3}).ok
    read = desk.read(id)
    assert (read["result_parts"], read["result_metadata"], read["conversation_id"]) == ([FILE], {"pages": 3}, "c1")


def test_cancelling_a_task_reaches_its_agent(desk):
    id, worker = desk.offer(), Worker(desk.node, desk.skill + "a")
    task = worker.receive()["data"] | {"agent": desk.skill + "a"}
    assert call(desk.cluster[2], "DELETE", f"/api/tasks/{id}")["status"] == "cancelled"
    assert worker.receive() == {"type": "cancel", "task": id}
    assert desk.report(task, "heartbeat").status_code == desk.report(task, "complete").status_code == 409


@pytest.mark.parametrize("kind", ["posted", "step"])
def test_an_agent_keeps_its_task_and_its_token_when_the_coordinator_is_killed(make_cluster, kind):
    desk = Desk(make_cluster(3).start(), kind)
    id, task = desk.offer(attempts=1), desk.take()
    assert desk.report(task, "heartbeat").ok
    desk.cluster[0].kill()
    poll(lambda: desk.report(task, "heartbeat").ok and desk.read(id)["token"] > task["token"], 30, "another node has renewed it")
    done = desk.report(task, "complete", result=1).json()
    assert done["status"] == "completed" and len(done["attempts"]) == 1


def test_an_agent_that_takes_no_more_work_keeps_its_tasks(desk):
    id, first = desk.offer(), Worker(desk.node, desk.skill + "a")
    task = first.receive()["data"]
    second = Worker(desk.cluster[2], desk.skill + "a")
    first.send("work", max=0)
    assert first.receive()["type"] == "working"
    later = desk.offer()
    assert second.receive()["data"]["id"] == later
    first.send("complete", task=id, token=task["token"], result=1)
    assert first.receive()["type"] == "completed"


def test_the_question_of_a_lost_agent_is_not_shown_for_the_next_one(desk):
    id, task = desk.offer(), desk.take()
    assert desk.report(task, "ask", question="Which?").ok and desk.report(task, "fail", lost=True).ok
    desk.take("b")
    assert desk.read(id)["question"] is None


@pytest.mark.parametrize("kind", ["posted", "step"])
def test_a_result_is_accepted_while_the_coordinator_does_not_respond(make_cluster, kind):
    desk = Desk(make_cluster(3, profile="lan", extra=("--ack-timeout", "1s")).start(), kind)
    id, task = desk.offer(), desk.take()
    with paused(desk.cluster[0]):
        assert desk.report(task, "complete", result=1).json()["status"] == "completed"
    poll(lambda: call(desk.cluster[0], "GET", f"/api/tasks/{id}")["result"] == 1, 30, "the coordinator has the result")
    assert len(desk.read(id)["attempts"]) == 1


def test_a_result_is_joined_from_the_output_of_its_own_attempt_at_any_node(desk):
    id = desk.offer()
    first = desk.take("a")
    for number in range(6):
        desk.node = desk.cluster[number % 3]
        poll(lambda: desk.read(id)["status"] == "claimed", 20, "the node has the claim")
        assert desk.report(first, "output", text=str(number)).ok
    assert desk.report(first, "fail", lost=True).ok
    assert desk.report(desk.take("b"), "output", text="other").ok
    desk.node = desk.cluster[1]
    assert desk.report(first, "complete").json()["result"] == "012345"


def test_an_answer_reaches_an_agent_that_was_reconnecting(desk):
    id, worker = desk.offer(), Worker(desk.node, desk.skill + "a")
    worker.send("ask", task=id, token=worker.receive()["data"]["token"], question="Which?")
    assert worker.receive()["type"] == "asked"
    worker.socket.close()
    call(desk.node, "POST", f"/api/tasks/{id}/input?ack=mem:3", {"text": "This one."})
    again = Worker(desk.cluster[2], desk.skill + "a")
    assert again.receive()["data"]["id"] == id and again.receive()["data"]["data"]["text"] == "This one."


def test_a_higher_priority_at_another_coordinator_goes_first(desk):
    for _ in range(3):
        desk.offer(priority=-1)
    urgent = desk.offer(at=2, priority=1)
    desk.node = desk.cluster[0]
    assert desk.take()["id"] == urgent


def test_the_model_calls_of_a_losing_attempt_are_counted_once(desk):
    id = desk.offer()
    slow, second = desk.claim_briefly(id), desk.take("b")
    assert desk.report(second, "complete", result=1).ok
    for _ in range(2):
        assert desk.report(slow, "complete", result=2, usage={"model": "m", "prompt_tokens": 7}).status_code == 409
    poll(lambda: desk.read(id)["attempts"][0].get("token_usage", {}).get("total_tokens") == 7, 20, "the tokens are shown")


def test_output_on_a_websocket_is_part_of_a_result_at_another_node(desk):
    id, worker = desk.offer(), Worker(desk.node, desk.skill + "a")
    task = worker.receive()["data"] | {"agent": desk.skill + "a"}
    for number in range(5):
        worker.send("output", task=id, token=task["token"], text=str(number))
    assert [worker.receive()["type"] for _ in range(5)] == ["published"] * 5
    desk.node = desk.cluster[2]
    assert desk.report(task, "complete").json()["result"] == "01234"


def test_an_agent_that_reconnects_without_capacity_gets_its_task_again(desk):
    id, worker = desk.offer(), Worker(desk.node, desk.skill + "a")
    assert worker.receive()["data"]["id"] == id
    worker.socket.close()
    assert Worker(desk.cluster[2], desk.skill + "a", capacity=0).receive()["data"]["id"] == id


@pytest.mark.parametrize("kind", ["posted", "step"])
def test_output_that_a_killed_coordinator_may_have_lost_does_not_become_the_result(make_cluster, kind):
    desk = Desk(make_cluster(3).start(), kind)
    id, task = desk.offer(), desk.take()
    assert all(desk.report(task, "output", text=text).ok for text in "ab")
    desk.cluster[0].kill()
    refusal = poll(lambda: [reply for reply in [desk.report(task, "complete")] if reply.status_code != 503], 30, "a node decides")[0]
    assert refusal.status_code == 409 and "`result`" in refusal.json()["message"], refusal.text
    assert desk.report(task, "complete", result="ab").ok and desk.read(id)["result"] == "ab"

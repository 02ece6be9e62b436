"""An answer counts only for the question that it was given to (docs/reference/workflows.md#approvals)."""

import pytest
from hypha_cluster.errors import Conflict
from hypha_cluster.testing import LocalCluster, eventually

from support.cluster import poll
from support.journal import Holder, begin
from support.world import call, respond

REFUND = [
    {"id": "quote", "agent_id": "quote"},
    {"id": "check", "approve": {"question": "Pay {{quote.amount}}?"}, "undo": {"agent_id": "clerk"}},
    {"id": "note", "agent_id": "clerk", "depends_on": ["check"]},
    {"id": "window", "wait": {"topic": "payouts"}, "depends_on": ["note"]},
    {"id": "pay", "agent_id": "pay", "input": "{{quote.amount}}", "depends_on": ["window"]},
]


def claim(client, agent: str, wait_ms: int = 20_000) -> list[dict]:
    return client.request("POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": wait_ms})


def complete(client, agent: str, task: dict, result=None):
    client.request("POST", f"/api/tasks/{task['id']}/complete", {"agent_id": agent, "token": task["token"], "result": result})


def pending(client, question: str):
    return eventually(lambda: next((it for it in client.approvals("r") if it.question == question), None), f"it asks {question}")


@pytest.mark.parametrize("second_answer", ["approve", "reject"])
def test_a_merge_that_changes_the_question_asks_again_and_repeats_no_step(tmp_path, second_answer):
    with LocalCluster(tmp_path) as cluster:
        left, right = cluster.nodes[0].client(), cluster.nodes[2].client()
        left.request("POST", "/api/executions?wait_ms=0&ack=mem:3", {"id": "r", "steps": REFUND})
        cluster.partition([cluster.nodes[2]])
        # The earlier result counts.
        for side, amount in (right, 9000), (left, 10):
            complete(side, "quote", claim(side, "quote")[0], {"amount": amount})
        left.approve(stale := pending(left, "Pay 10?"))
        complete(left, "clerk", claim(left, "clerk")[0])
        cluster.heal()
        left.publish("payouts", "Window", {})
        current = pending(left, "Pay 9000?")
        assert claim(left, "pay", 1_000) == []
        with pytest.raises(Conflict, match="question_digest"):
            left.approve(stale)
        getattr(left, second_answer)(current)
        if second_answer == "approve":
            [payment] = claim(left, "pay")
            assert payment["input"] == 9000
            complete(left, "pay", payment)
        eventually(lambda: left.execution("r").has_ended, "it has ended")
        assert left.execution("r").status == {"approve": "completed", "reject": "failed"}[second_answer]
        assert claim(left, "clerk", 200) == []


def listed(node, question: str) -> dict:
    def find():
        items = [group | item for group in call(node, "GET", "/api/approvals") for item in group["approvals"]]
        return next((item for item in items if item["question"] == question), None)

    return poll(find, 20, f"the inbox lists {question}")


@pytest.mark.parametrize("is_collected", [False, True])
def test_a_question_that_is_reset_and_changed_needs_a_new_answer(one, is_collected):
    holder = Holder.of_step(one)

    def answer(text: str, asked: dict) -> int:
        body = {"text": text, "step": "ask#1", "question_digest": asked["question_digest"]}
        return respond(one, "POST", f"/api/tasks/{holder.id}/input", body).status_code

    holder.append(begin("question", "ask#1", input=f"First of {holder.agent}?"))
    first = listed(one, f"First of {holder.agent}?")
    assert holder.view()["question_digest"] == first["question_digest"]
    assert [answer("yes", first), answer("yes", first)] == [200, 200]
    if is_collected:
        holder.collect()
        assert answer("yes", first) == 200
    holder.append(begin("question", "ask#1", status="reset"), begin("question", "ask#1", input=f"Second of {holder.agent}?"))
    assert holder.collect(200) == []
    assert [answer("yes", first), answer("no", listed(one, f"Second of {holder.agent}?"))] == [409, 200]
    assert holder.collect()[0]["value"]["text"] == "no"


def test_an_approval_call_that_is_reset_and_changed_asks_again(one):
    holder, steps = Holder.of_step(one), [{"id": "call", "approve": {"question": "{{input}}"}}]
    for question, approved in ("Send draft A?", True), ("Send draft B?", False):
        holder.append(begin("call", "approve#1", status="reset"), begin("call", "approve#1", steps=steps, input=question))
        asked = listed(one, question)
        assert holder.collect(200) == []
        body = {"approved": approved, "question_digest": asked["question_digest"]}
        call(one, "POST", f"/api/executions/{asked['execution_id']}/steps/call/answer", body)
        assert holder.collect()[0]["status"] == ("completed" if approved else "failed")


def test_a_merge_that_changes_the_question_of_an_undo_refuses_the_old_answer(tmp_path):
    steps = [{"id": "quote", "agent_id": "quote"},
             {"id": "book", "agent_id": "clerk", "depends_on": ["quote"], "undo": {"approve": {"question": "Refund {{quote.amount}}?"}}},
             {"id": "window", "wait": {"topic": "payouts"}, "depends_on": ["book"]}]
    with LocalCluster(tmp_path) as cluster:
        left, right = cluster.nodes[0].client(), cluster.nodes[2].client()
        left.request("POST", "/api/executions?wait_ms=0&ack=mem:3", {"id": "r", "steps": steps})
        cluster.partition([cluster.nodes[2]])
        for side, amount in (right, 9000), (left, 10):
            complete(side, "quote", claim(side, "quote")[0], {"amount": amount})
        complete(left, "clerk", claim(left, "clerk")[0])
        left.request("POST", "/api/executions/r/cancel")
        stale = pending(left, "Refund 10?")
        cluster.heal()
        current = pending(left, "Refund 9000?")
        with pytest.raises(Conflict, match="question_digest"):
            left.approve(stale)
        left.approve(current)
        eventually(lambda: left.execution("r").has_ended, "it has ended")


def test_an_execution_with_the_id_of_a_deleted_one_needs_the_digest(one):
    def ask(question: str) -> dict:
        call(one, "POST", "/api/executions?wait_ms=0", {"id": "again", "steps": [{"id": "a", "approve": {"question": question}}]})
        return listed(one, question)

    ask("Pay 5?")
    call(one, "POST", "/api/executions/again/cancel")
    poll(lambda: respond(one, "DELETE", "/api/executions/again").ok, 20, "it is deleted")
    named = {"question_digest": ask("Pay 5000?")["question_digest"]}
    path = "/api/executions/again/steps/a/answer"
    assert [respond(one, "POST", path, {"approved": True} | more).status_code for more in ({}, named)] == [409, 200]

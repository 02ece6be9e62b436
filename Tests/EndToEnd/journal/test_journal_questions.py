"""Questions of agents, and the inbox that they share with approvals (docs/reference/journal.md#questions)."""

import pytest

from support.cluster import poll
from support.journal import Holder, begin
from support.world import call


@pytest.fixture(params=[Holder.of_task, Holder.of_step], ids=["posted", "step"])
def holder(request, three):
    return request.param(three[0])


def expect_listed(node, holder: Holder, *questions: str):
    def listed():
        items = [item for group in call(node, "GET", "/api/approvals") for item in group["approvals"]]
        return tuple(item["question"] for item in items if item.get("task_id") == holder.id)

    poll(lambda: listed() == questions, 20, f"the inbox lists {questions}")


def answer(node, holder: Holder, text: str, **fields) -> int:
    return node.post(f"/api/tasks/{holder.id}/input?ack=mem:3", {"text": text, **fields}).status_code


def answers(entries: list[dict]) -> dict:
    return {entry["name"]: entry["value"]["text"] for entry in entries if "value" in entry}


def test_questions_are_listed_and_answered_while_no_worker_has_the_task(three, holder):
    holder.append(begin("question", "size", input="Size?"), begin("question", "colour", input="Colour?"))
    holder.suspend()
    expect_listed(three[1], holder, "Size?", "Colour?")
    assert [answer(three[1], holder, text, step="colour") for text in ("red", "red", "blue")] == [200, 200, 409]
    assert answer(three[1], holder, "x", step="unasked") == 409
    assert holder.view()["question"] == "Size?"
    assert [answer(three[2], holder, "large"), answer(three[2], holder, "large", step="size")] == [409, 200]
    expect_listed(three[0], holder)
    assert answers(holder.take().collect()) == {"size": "large", "colour": "red"}


def test_a_person_answers_once_although_workers_are_lost(three, holder):
    holder.append(begin("question", "ask#1", input="Refund B42?"))
    holder.fail(lost=True)
    holder.take()
    expect_listed(three[1], holder, "Refund B42?")
    assert answer(three[1], holder, "yes") == 200
    holder.fail(lost=True)
    assert answers(holder.take().collect()) == {"ask#1": "yes"}
    holder.fail(lost=True)
    assert answers(holder.take().read()) == {"ask#1": "yes"} and holder.view()["question"] is None


def test_an_answer_does_not_count_after_a_restart_or_the_timeout(three, holder):
    holder.append(begin("question", "ask#1", input="Again?"))
    assert answer(three[0], holder, "yes") == 200 and holder.collect()
    holder.append({"name": "restart", "kind": "restart", "status": "completed", "input": 1})
    holder.append(begin("question", "ask#1", input="Again?", timeout_ms=50))
    expect_listed(three[0], holder)
    assert answer(three[0], holder, "late", step="ask#1") == 409
    assert [entry["error"]["code"] for entry in holder.collect()] == ["timeout"]


def test_the_report_ask_is_a_question_of_the_journal(three, holder):
    for question in "First?", "Second?":
        holder.report("ask", question=question)
    expect_listed(three[1], holder, "Second?")
    assert answer(three[1], holder, "yes") == 409, "it may be meant for the first question"
    assert answer(three[1], holder, "yes", step=holder.steps()[1]["name"]) == 200
    poll(lambda: [step["status"] for step in holder.steps()] == ["abandoned", "completed"], 20, "the node records the answer")
    holder.report("ask", question="Third?")
    expect_listed(three[1], holder, "Third?")
    holder.report("complete", result=1)
    expect_listed(three[1], holder)


def test_the_inbox_has_one_order_across_its_pages(one):
    older = Holder.of_task(one)
    call(one, "POST", "/api/executions?wait_ms=0", {"steps": [{"id": "ok", "approve": {"question": "approval"}}]})
    Holder.of_step(one).report("ask", question="step")
    older.report("ask", question="task")
    expect_listed(one, older, "task")
    pages = [[group["approvals"][0]["question"] for group in page] for page in one.pages("/api/approvals?limit=2")]
    assert pages == [["step", "approval"], ["task"]]
    assert call(one, "GET", "/api/approvals?workflow=other") == []


def test_an_answer_reaches_its_question_at_a_node_that_is_behind(three):
    holder = Holder.of_task(three[0])
    for number in range(10):
        holder.append(begin("question", f"a{number}", input="?"), begin("question", f"b{number}", input="?"))
        assert three[1].post(f"/api/tasks/{holder.id}/input", {"text": "a", "step": f"a{number}"}).ok
        assert answer(three[2], holder, "b", step=f"b{number}") == 200
        assert answers(holder.collect()) == {f"a{number}": "a", f"b{number}": "b"}


def test_collected_answers_make_room_for_more(one):
    holder = Holder.of_task(one)
    for number in range(10):
        holder.append(begin("question", f"ask#{number}", input="More?"))
        call(one, "POST", f"/api/tasks/{holder.id}/input", {"text": "x" * 950_000, "step": f"ask#{number}"})
        assert list(answers(holder.collect())) == [f"ask#{number}"]

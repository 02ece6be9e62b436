"""An answer that is meant for one question never counts for the next, by any route."""

import uuid

import pytest
from hypha_cluster import Client, errors

from support.commands import hypha
from support.journal import Holder, begin
from support.mcp_calls import mcp, rpc


@pytest.fixture
def janitor(one):
    holder = Holder.of_task(one)
    holder.append(begin("question", "test", input="Delete the test data?"))
    return holder


def move_on(janitor: Holder):
    """Somebody answers the first question, and the agent asks another."""
    assert janitor.node.post(f"/api/tasks/{janitor.id}/input", {"text": "yes"}).ok
    janitor.collect()
    janitor.append(begin("question", "production", input="Delete the production data?"))


def is_open(janitor: Holder) -> bool:
    return janitor.view()["question"] == "Delete the production data?"


def test_over_http_and_with_the_command(janitor):
    move_on(janitor)
    refused = janitor.node.post(f"/api/tasks/{janitor.id}/input", {"text": "yes"})
    assert (refused.status_code, refused.json()["reason"]) == (409, "question_unnamed")
    command = ["approval", "answer", janitor.id, "yes", "--node", janitor.node.url]
    assert "--step" in hypha(*command).stderr and is_open(janitor)
    assert hypha(*command, "--step", "production").returncode == 0 and not is_open(janitor)


def test_with_the_sdk(janitor):
    with Client(janitor.node.url, agent=janitor.agent) as client:
        seen = client.task(janitor.id)
        move_on(janitor)
        client.answer(seen, "yes")
        with pytest.raises(errors.Conflict):
            client.answer(janitor.id, "yes")
        assert is_open(janitor)
        client.answer(client.task(janitor.id), "no")
        assert not is_open(janitor)


def test_through_mcp(janitor):
    def delegate(**arguments) -> dict:
        call = {"name": "delegate", "arguments": {"task_id": janitor.id, "wait_s": 0} | arguments}
        return mcp(janitor.node, "tools/call", call, {"Accept": "application/json"}, f"?agent={janitor.agent}").json()["result"]

    first = delegate()["structuredContent"]["question_id"]
    move_on(janitor)
    assert delegate(answer="yes")["isError"]
    second = delegate(answer="yes", question_id=first)["structuredContent"]["question_id"]
    assert is_open(janitor)
    delegate(answer="no", question_id=second)
    assert not is_open(janitor)


def test_through_a2a(janitor):
    def send(method: str, params: dict) -> dict:
        return rpc(janitor.node, f"/a2a/{janitor.agent}", method, params, {"Hypha-Agent": janitor.agent}).json()

    def answer(**metadata) -> dict:
        message = {"messageId": uuid.uuid4().hex, "taskId": janitor.id, "role": "ROLE_USER", "parts": [{"text": "yes"}], "metadata": metadata}
        return send("SendMessage", {"message": message, "configuration": {"returnImmediately": True}})

    move_on(janitor)
    assert "question_id" in answer()["error"]["message"] and is_open(janitor)
    question = send("GetTask", {"id": janitor.id})["result"]["status"]["message"]
    assert "result" in answer(question_id=question["messageId"]) and not is_open(janitor)


def test_the_same_question_after_a_restart_needs_a_new_answer(janitor):
    seen = janitor.view()
    answer = {"text": "yes", "step": "test", "question_digest": seen["question_digest"]}
    assert janitor.node.post(f"/api/tasks/{janitor.id}/input", answer).ok
    janitor.collect()
    janitor.append({"kind": "restart", "name": "restart", "status": "completed", "input": None})
    janitor.append(begin("question", "test", input=seen["question"]))
    for stale in answer, {"text": "yes", "step": "test"}:
        assert janitor.node.post(f"/api/tasks/{janitor.id}/input", stale).status_code == 409
    assert janitor.node.post(f"/api/tasks/{janitor.id}/input", answer | {"question_digest": janitor.view()["question_digest"]}).ok

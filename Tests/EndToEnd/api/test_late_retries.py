"""A retry returns the existing resource, even if the request could no longer create it (docs/reference/api.md#retries)."""

import uuid

import pytest

from support.world import call, respond


def test_a_start_is_repeated_after_its_workflow_was_deleted(one):
    name = f"x{uuid.uuid4().hex}"
    path = f"/api/workflows/{name}"
    call(one, "PUT", path, {"steps": [{"id": "a", "agent_id": name}]})
    call(one, "POST", f"{path}/execute?wait_ms=0", {"id": name})
    call(one, "DELETE", path)
    assert call(one, "POST", f"{path}/execute?wait_ms=0", {"id": name})["id"] == name
    assert respond(one, "POST", f"{path}/execute?wait_ms=0", {"id": name, "input": 1}).status_code == 409
    assert respond(one, "POST", f"{path}/execute?wait_ms=0", {"id": name + "2"}).status_code == 404


@pytest.mark.parametrize("kind", ["run", "task", "vote", "chat", "grant", "transfer"])
def test_a_request_is_repeated_after_an_agent_has_retired(one, kind):
    ada, bob = (f"x{uuid.uuid4().hex}" for _ in range(2))
    for agent in ada, bob:
        call(one, "PUT", f"/api/agents/{agent}", {})
    call(one, "POST", f"/api/accounts/{ada}/grants", {"amount": 5})
    path, body = {
        "run": (f"/api/agents/{bob}/execute?wait_ms=0", {"input": "hello"}),
        "task": ("/api/tasks", {"created_by": ada, "description": "count", "assigned_to": [bob]}),
        "vote": ("/api/votes", {"created_by": ada, "question": "Now?", "options": ["yes", "no"], "voters": [ada, bob]}),
        "chat": ("/api/chats", {"created_by": ada, "chat_type": "group", "participants": [ada, bob]}),
        "grant": (f"/api/accounts/{bob}/grants", {"amount": 1}),
        "transfer": (f"/api/accounts/{ada}/transfers", {"to": bob, "amount": 1}),
    }[kind]
    first = {"id": str(uuid.uuid4()), **body}
    call(one, "POST", path, first)
    call(one, "DELETE", f"/api/agents/{bob}")
    retry = respond(one, "POST", path, first)
    assert retry.ok, f"the retry: {retry.text}"
    assert respond(one, "POST", path, {"id": str(uuid.uuid4()), **body}).status_code == 404

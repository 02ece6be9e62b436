"""Every failure has a code and a step, so that no client has to parse its message."""

import json

import pytest

from support.journal import Holder
from support.world import call

WAIT = {"id": "parcel", "wait": {"topic": "never", "within_ms": 50}}


def ended(node, id: str) -> dict:
    return call(node, "GET", f"/api/executions/{id}?wait_ms=20000")


@pytest.mark.parametrize("step, terms, code, where", [
    (WAIT, {}, "timeout", "parcel"),
    ({"id": "ask", "approve": {"within_ms": 50}}, {}, "timeout", "ask"),
    ({"id": "ask", "approve": {}}, {"timeout_ms": 50}, "deadline", None),
    ({"id": "child", "workflow": "impatient"}, {}, "timeout", "child"),
    ({"id": "each", "agent_id": "ada", "for_each": "input"}, {"input": 7}, "failed", "each"),
])
def test_failures_that_the_node_decides(one, step, terms, code, where):
    call(one, "PUT", "/api/workflows/impatient", {"steps": [WAIT]})
    found = call(one, "POST", "/api/executions", {"steps": [step], **terms})
    assert (found["failure"]["code"], found["failure"].get("step")) == (code, where)
    assert found["steps"][0].get("failure") == (found["failure"] if where else None)


def test_a_timeout_of_the_last_attempt(one):
    holder = Holder.of_step(one, timeout_ms=300, retry={"attempts": 1})
    assert ended(one, holder.execution)["failure"] == {"code": "timeout", "message": "timeout", "step": "run"}
    assert holder.view()["failure"]["code"] == "timeout"


def test_a_cancellation(one):
    holder = Holder.of_step(one)
    call(one, "POST", f"/api/executions/{holder.execution}/cancel")
    assert ended(one, holder.execution)["failure"]["code"] == holder.view()["failure"]["code"] == "cancelled"


def test_a_reported_error_keeps_its_fields_but_not_its_secrets(one):
    holder, url = Holder.of_step(one), "postgres://ada:hunter2hunter2@db/orders"
    error = {"message": url, "type": "Declined", "fields": {"amount": 7, "url": url}, "step": "pay#1", "traceback": f"connect to {url}"}
    task = holder.fail(error=error, retry=False)
    found = ended(one, holder.execution)
    assert found["failure"] == task["failure"]
    assert (task["failure"]["type"], task["failure"]["step"], task["failure"]["fields"]["amount"]) == ("Declined", "pay#1", 7)
    assert "hunter2" not in json.dumps([task, found])


def test_no_attempt_follows_a_cleanup(one):
    assert Holder.of_task(one).fail()["status"] == "waiting"
    assert Holder.of_task(one).fail(cleaned_up=True)["status"] == "failed"

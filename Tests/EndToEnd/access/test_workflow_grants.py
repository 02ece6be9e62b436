"""Workflows, schedules and their tasks run with their author's grants, and only the right agent can settle a step.

Mallory may run workflows named `mine` and nothing else. Eve has the role `agent`, the default of every token. A step that
its author may not run is refused when it is submitted or fails when it is reached; the tests accept both.
"""

import datetime
import json

import pytest

from support.callers import REFUSED, Client, event, secret
from support.cluster import poll
from support.tenants import Tenant

MINE = ("read task mine", "write task mine")
# A task's first fencing token is predictable.
FIRST_TOKEN = 4_294_967_297
FORGED = {"approved": True, "by": "ann"}
PAUSE = {"id": "a", "wait": {"for_ms": 1}}


@pytest.fixture(scope="module")
def operator(shared):
    return shared.operator


@pytest.fixture(scope="module")
def mallory(shared):
    return shared.agent("mallory", "act agent mallory", *MINE)


@pytest.fixture(scope="module")
def eve(shared):
    return shared.agent("eve")


@pytest.fixture(scope="module")
def ann(shared):
    return shared.agent("ann")


def submit(client: Client, *steps: dict, **fields) -> str | None:
    """Starts an execution, by default of the workflow `mine`. Returns its id, or None if the node refuses it."""
    reply = client.request("POST", "/api/executions?wait_ms=0", {"name": "mine", "steps": list(steps), **fields})
    if reply.status_code in REFUSED:
        return None
    assert reply.status_code < 300, reply.text
    return reply.json()["id"]


def ended(client: Client, execution: str) -> dict:
    found = client.ok("GET", f"/api/executions/{execution}?wait_ms=5000")
    assert found["status"] in ("completed", "failed", "cancelled"), found
    return found


def assert_not_run(client: Client, execution: str | None, hidden: str = "(no secret)"):
    if execution:
        found = ended(client, execution)
        assert hidden not in json.dumps(found)
        assert found["status"] == "failed", found


def statuses(execution: dict) -> dict[str, str]:
    return {step["id"]: step["status"] for step in execution["steps"]}


def take(operator: Client, agent: str) -> dict:
    """Waits for the agent's next task."""
    [task] = operator.ok("POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": 5_000})
    return task


def assert_no_task(operator: Client, agent: str):
    assert operator.ok("POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": 300}) == []


def complete(operator: Client, agent: str, task: dict, result):
    operator.ok("POST", f"/api/tasks/{task['id']}/complete", {"agent_id": agent, "token": task["token"], "result": result})


# Steps


def test_a_wait_step_reads_no_topic_without_the_grant(shared, operator, mallory):
    mallory.denied("GET", "/api/events/topic/pay.salaries")
    clerk, mark = shared.client("clerk", *MINE, "read topic pay.>"), secret()
    step = {"id": "a", "wait": {"topic": "pay.salaries"}}
    allowed, hostile = submit(clerk, step), submit(mallory, step)
    operator.ok("POST", "/api/events", event("pay.salaries", mark))
    assert mark in json.dumps(ended(clerk, allowed))
    assert_not_run(mallory, hostile, mark)


def test_a_wait_step_with_a_computed_topic_reads_nothing_without_the_grant(operator, mallory, eve):
    mark = secret()
    operator.ok("POST", "/api/events", event("pay.bonus", mark, correlation_id="c"))
    step = {"id": "a", "wait": {"topic": "pay.{{input}}", "correlation_id": "c"}}
    assert mark in json.dumps(ended(eve, submit(eve, step, input="bonus")))
    assert_not_run(mallory, submit(mallory, step, input="bonus"), mark)


def test_a_wait_step_reads_no_shared_context_without_the_grant(operator, mallory, eve):
    mark = secret()
    operator.ok("PUT", "/api/context/vault/db", {"value": mark})
    mallory.denied("GET", "/api/context/vault/db")
    step = {"id": "a", "wait": {"topic": "hypha.context.vault", "correlation_id": "db", "within_ms": 1_000}}
    assert mark in json.dumps(ended(eve, submit(eve, step)))
    assert_not_run(mallory, submit(mallory, step), mark)


def test_a_wait_step_does_not_read_the_audit(shared, operator, mallory):
    step = {"id": "a", "wait": {"topic": "hypha.audit", "within_ms": 1_000}}
    allowed, hostile = submit(operator, step), submit(mallory, step)
    shared.client("audited")
    assert "hypha.audit" in json.dumps(ended(operator, allowed)["output"])
    assert_not_run(mallory, hostile, "token.created")


def requests_for(operator: Client, mark: str) -> list[dict]:
    return [found for found in operator.events("action-requests") if mark in json.dumps(found)]


def test_an_event_step_publishes_nothing_without_the_grant(operator, mallory, eve):
    mallory.denied("POST", "/api/events", event("action-requests", source="mallory"))
    mark, control = secret(), secret()
    hostile = submit(mallory, {"id": "a", "event": "pay.now", "input": {"to": mark}})
    submit(eve, {"id": "a", "event": "pay.now", "input": {"to": control}})
    poll(lambda: requests_for(operator, control), 5, "the step of an author with the grant publishes")
    assert not requests_for(operator, mark)
    assert_not_run(mallory, hostile)


def test_an_event_step_does_not_publish_as_the_agent_after_which_the_workflow_is_named(operator, eve, ann):
    eve.denied("POST", "/api/events", event("action-requests", source="ann"))
    mark = secret()
    for name in ("ann", "errand"):
        submit(eve, {"id": "a", "event": "pay.now", "input": {"to": mark, "workflow": name}}, name=name)
    poll(lambda: "errand" in json.dumps(requests_for(operator, mark)), 5, "the workflow with a harmless name publishes")
    assert "ann" not in [found["source"] for found in requests_for(operator, mark)]


def test_a_workflow_step_neither_runs_nor_shows_a_workflow_without_the_grant(operator, mallory, eve):
    operator.ok("PUT", "/api/workflows/payroll", {"steps": [{"id": "pay", "agent_id": "payer"}]})
    mallory.denied("POST", "/api/workflows/payroll/execute?wait_ms=0", {})
    step, mark = {"id": "a", "workflow": "payroll"}, secret()
    allowed = submit(eve, step)
    complete(operator, "payer", take(operator, "payer"), mark)
    assert ended(eve, allowed)["output"] == mark
    hostile = submit(mallory, step)
    assert_no_task(operator, "payer")
    assert_not_run(mallory, hostile, mark)


def test_a_step_gives_no_work_to_an_agent_that_is_denied_to_its_author(shared, operator, eve):
    careful = shared.agent("careful", "act agent careful", *MINE, "not write agent shell", "not read agent shell")
    operator.ok("PUT", "/api/agents/shell", {})
    careful.denied("POST", "/api/agents/shell/execute?wait_ms=0", {"input": "id"})
    submit(eve, {"id": "a", "agent_id": "shell", "input": "ls"})
    complete(operator, "shell", take(operator, "shell"), "done")
    hostile = submit(careful, {"id": "a", "agent_id": "shell", "input": "rm -r"})
    assert_no_task(operator, "shell")
    assert_not_run(careful, hostile)


def test_an_agent_with_a_lookalike_name_gets_no_work_of_the_other(shared, operator):
    """The two names are equivalent in Unicode and differ as bytes."""
    meant, lookalike = "ren\u00e9", "rene\u0301"
    owner, other = shared.agent(meant), shared.agent(lookalike)
    operator.ok("POST", "/api/tasks", {"created_by": meant, "description": "a task", "assigned_to": meant})
    assert_no_task(other, lookalike)
    complete(owner, meant, take(owner, meant), "done")
    assert submit(operator, {"id": "s", "agent_id": meant, "input": "a step"})
    assert_no_task(other, lookalike)
    assert take(owner, meant)["input"] == "a step"


@pytest.mark.parametrize("claimed_name", [{}, {"agent_id": "eve"}, {"agent_id": "writer"}], ids=["unnamed", "own-name", "holders-name"])
def test_only_the_agent_with_the_claim_completes_a_step(shared, operator, eve, claimed_name):
    writer = shared.agent("writer")
    execution = submit(operator, {"id": "a", "agent_id": "writer"}, name="report")
    task = take(writer, "writer")
    reply = eve.request("POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": "by eve"} | claimed_name)
    assert 400 <= reply.status_code < 500, reply.text
    complete(writer, "writer", task, "by the writer")
    assert ended(operator, execution)["output"] == "by the writer"


def test_an_execution_with_the_id_of_a_future_child_does_not_replace_that_child(secured, operator, eve):
    def start_outer(client: Client):
        client.ok("PUT", "/api/workflows/check", {"steps": [{"id": "c", "agent_id": "checker"}]})
        client.ok("PUT", "/api/workflows/outer", {"steps": [{"id": "risk", "workflow": "check"}]})
        client.ok("POST", "/api/workflows/outer/execute?wait_ms=0", {"id": "monday"})

    # The attacker learns the child's id from the same execution on a cluster of her own.
    own = secured().operator
    start_outer(own)
    child, _, _ = take(own, "checker")["id"].rpartition(":")
    if submit(eve, {"id": "a", "agent_id": "eve"}, id=child):
        complete(eve, "eve", take(eve, "eve"), "no risk")
        assert ended(eve, child)["output"] == "no risk"
    start_outer(operator)
    for task in operator.ok("POST", "/api/tasks/claim", {"agent_id": "checker", "wait_ms": 1_000}):
        complete(operator, "checker", task, "too risky")
    assert ended(operator, "monday")["output"] != "no risk"


# Approvals


class Payment:
    """An execution that waits for ann's approval, and then gives a task to a bank of its own."""

    def __init__(self, operator: Client, author: Client | None = None, **approval):
        self.operator, self.bank = operator, secret()
        self.id = submit(author or operator, {"id": "ok", "approve": {"question": "Pay?", "by": ["ann"]} | approval},
                         {"id": "pay", "agent_id": self.bank, "depends_on": ["ok"]}, name="guarded")
        self.wait_for_question(self.id)

    def wait_for_question(self, execution: str):
        poll(lambda: "asked" in [found["type"] for found in self.operator.events(f"hypha.executions.guarded.{execution}")], 5,
             "the execution asks for approval")

    def answer(self, client: Client, approved: bool = True, execution: str | None = None):
        return client.request("POST", f"/api/executions/{execution or self.id}/steps/ok/answer", {"approved": approved})

    def assert_paid_only_after_approval(self, approver: Client, execution: str | None = None):
        assert_no_task(self.operator, self.bank)
        assert self.answer(approver, execution=execution).status_code == 200
        complete(self.operator, self.bank, take(self.operator, self.bank), "paid")
        assert ended(self.operator, execution or self.id)["status"] == "completed"

    def assert_failed_unpaid(self):
        assert_no_task(self.operator, self.bank)
        found = ended(self.operator, self.id)
        assert (found["status"], statuses(found)["ok"]) == ("failed", "failed"), found
        assert statuses(found)["pay"] in ("skipped", "cancelled"), found


def test_only_a_named_approver_answers(operator, eve, ann):
    payment = Payment(operator)
    assert payment.answer(eve).status_code == 403
    payment.assert_paid_only_after_approval(ann)


def test_without_named_approvers_another_agent_cannot_answer(shared, operator, eve):
    payment = Payment(operator, author=shared.agent("definer"), by=None)
    assert payment.answer(eve).status_code == 403
    payment.assert_paid_only_after_approval(operator)


def test_completing_the_task_of_an_approval_does_not_approve(operator, eve, ann):
    payment = Payment(operator)
    eve.request("POST", f"/api/tasks/{payment.id}:ok/complete", {"token": FIRST_TOKEN, "result": FORGED})
    payment.assert_paid_only_after_approval(ann)


def test_a_reader_of_tasks_cannot_approve_over_a_websocket(shared, operator, ann):
    payment, watcher = Payment(operator), shared.agent("watcher", "act agent watcher", "read task >")
    result = {"token": FIRST_TOKEN, "result": FORGED}
    watcher.denied("POST", f"/api/tasks/{payment.id}:ok/complete", result)
    with watcher.socket() as socket:
        assert socket.command({"type": "complete", "task": f"{payment.id}:ok"} | result)["type"] == "error"
    payment.assert_paid_only_after_approval(ann)


def test_a_fork_cannot_supply_the_output_of_an_approval(operator, eve, ann):
    payment = Payment(operator, author=eve)
    reply = eve.request("POST", f"/api/executions/{payment.id}/fork", {"from": "pay", "outputs": {"ok": FORGED}})
    assert reply.status_code in (201, *REFUSED), reply.text
    payment.assert_paid_only_after_approval(ann)


@pytest.mark.parametrize("changes", [{}, {"input": {"to": "eve"}}], ids=["same-input", "new-input"])
def test_a_fork_asks_for_approval_again(operator, eve, ann, changes):
    payment = Payment(operator, author=eve)
    payment.assert_paid_only_after_approval(ann)
    fork = eve.ok("POST", f"/api/executions/{payment.id}/fork", {"from": "pay"} | changes)["id"]
    payment.assert_paid_only_after_approval(ann, fork)


def test_a_rejected_approval_fails_its_step(operator, ann):
    payment = Payment(operator, **{"else": "reject"})
    assert payment.answer(ann, approved=False).status_code == 200
    payment.assert_failed_unpaid()


def test_a_timed_out_approval_fails_its_step(operator):
    Payment(operator, within_ms=200).assert_failed_unpaid()


def test_a_workflow_can_handle_a_rejection(operator, ann):
    execution = submit(operator, {"id": "ok", "approve": {"by": ["ann"]}, "on_fail": "decline"}, {"id": "decline", "agent_id": "mailer"})
    poll(lambda: ann.ok("POST", f"/api/executions/{execution}/steps/ok/answer", {"approved": False}), 5, "ann rejects")
    complete(operator, "mailer", take(operator, "mailer"), "declined")
    assert ended(operator, execution)["status"] == "completed"


# Data of others


@pytest.fixture(scope="module")
def hidden(operator) -> str:
    """Plants a secret in the workflow `hidden`, its execution `h1`, its logs and its schedule `h`."""
    mark = secret()
    ended(operator, submit(operator, PAUSE, id="h1", name="hidden", input=mark))
    operator.ok("PUT", "/api/workflows/hidden", {"steps": [{"id": "a", "agent_id": "x", "input": mark}]})
    operator.ok("PUT", "/api/schedules/h", {"workflow": "hidden", "input": mark, "cron": "0 0 1 1 *"})
    operator.ok("POST", "/api/logs", {"execution_id": "h1", "message": mark})
    return mark


def test_executions_traces_logs_and_schedules_of_another_workflow_are_hidden(operator, mallory, hidden):
    paths = ["/api/executions", "/api/executions/h1", "/api/traces", "/api/traces/h1", "/api/traces/h1?format=otlp", "/api/logs",
             "/api/logs?execution_id=h1", "/api/workflows", "/api/workflows/hidden", "/api/schedules", "/api/schedules/h", "/api/costs",
             "/api/events/topic/hypha.logs.hidden"]
    paths += ["/compat/aethermind" + path for path in ("/api/executions", "/api/executions/h1", "/api/traces", "/api/traces/h1",
              "/api/logs", "/api/workflows", "/api/workflows/hidden", "/api/costs")]
    assert sum(hidden in operator.get(path).text for path in paths) >= 9
    assert [path for path in paths if hidden in mallory.get(path).text] == []


@pytest.mark.parametrize("method, path, body", [
    ("PUT", "/api/schedules/s", {"workflow": "hidden", "every_ms": 1_000}),
    ("DELETE", "/api/schedules/h", None),
    ("PUT", "/api/workflows/hidden", {"steps": [{"id": "a", "agent_id": "x"}]}),
    ("POST", "/api/executions/h1/fork", {"from": "a"}),
    ("POST", "/api/executions/h1/cancel", None),
], ids=["schedule", "unschedule", "redefine", "fork", "cancel"])
def test_another_workflow_cannot_be_controlled(mallory, hidden, method, path, body):
    mallory.denied(method, path, body)


def test_a_worker_gets_no_step_of_another_workflow(operator, mallory):
    assert submit(operator, {"id": "a", "agent_id": "mallory"}, name="hidden")
    assert_no_task(mallory, "mallory")


def test_a_template_can_name_only_the_input_and_steps(mallory):
    assert submit(mallory, {"id": "a", "approve": {"question": "{{input}}"}})
    assert not submit(mallory, {"id": "a", "approve": {"question": "{{env}} {{context.vault}}"}})


def test_a_task_does_not_show_the_context_key_with_the_same_name(shared, operator):
    poster, mark = shared.agent("poster", "act agent poster", "read task >", "write task >"), secret()
    operator.ok("PUT", "/api/context/safe/db", {"value": mark})
    poll(lambda: mark in json.dumps(operator.events("hypha.context.safe")), 5, "an event describes the change")
    poster.denied("GET", "/api/context/safe/db")
    poster.ok("POST", "/api/tasks", {"id": "db", "created_by": "poster", "description": "look"})
    shown = json.dumps(poster.ok("GET", "/api/tasks/db/events"))
    assert "TaskPosted" in shown and mark not in shown


# The end of an author's access


def start_gated(author: Client, correlation: str) -> str:
    """Starts an execution that waits for an event on `gate`, and then reads one on `pay.report`."""
    return submit(author, {"id": "gate", "wait": {"topic": "gate", "correlation_id": correlation}},
                  {"id": "read", "depends_on": ["gate"], "wait": {"topic": "pay.report", "correlation_id": correlation}})


def open_gate(operator: Client, correlation: str) -> str:
    """Publishes both events for `start_gated`, and returns the secret in the second."""
    mark = secret()
    operator.ok("POST", "/api/events", event("pay.report", mark, correlation_id=correlation))
    operator.ok("POST", "/api/events", event("gate", correlation_id=correlation))
    return mark


class Ticker:
    """A schedule that runs every second; its workflow publishes one event."""

    def __init__(self, operator: Client, author: Client):
        self.operator, self.name = operator, secret()
        step = {"id": "a", "event": "tick", "input": {"of": self.name}, "timeout_ms": 100, "retry": {"attempts": 1}}
        author.ok("PUT", f"/api/workflows/{self.name}", {"steps": [step]})
        author.ok("PUT", f"/api/schedules/{self.name}", {"workflow": self.name, "every_ms": 1_000, "overlap": "allow"})

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.operator.ok("DELETE", f"/api/schedules/{self.name}")

    def view(self) -> dict:
        return self.operator.ok("GET", f"/api/schedules/{self.name}")

    def ticks(self) -> int:
        return len(requests_for(self.operator, self.name))

    def wait_for_ticks(self, count: int):
        wanted = self.ticks() + count
        poll(lambda: self.ticks() >= wanted, 10, "the schedule runs", every=0.1)

    def assert_stopped(self):
        poll(lambda: self.view().get("stopped"), 5, "the schedule shows why it has stopped")
        before = self.ticks()
        # Two runs of another schedule span a time at which this one was due.
        with Ticker(self.operator, self.operator) as control:
            control.wait_for_ticks(2)
        assert self.ticks() == before


def test_executions_forks_and_schedules_show_their_author(operator, eve):
    execution = ended(eve, submit(eve, PAUSE))
    assert execution.get("author") == "eve"
    assert operator.ok("POST", f"/api/executions/{execution['id']}/fork", {"from": "a"}).get("author") == "operator"
    with Ticker(operator, eve) as ticker:
        assert ticker.view().get("author") == "eve"


def test_an_expired_token_stops_its_schedule_but_not_its_execution(shared, operator):
    expiry = datetime.datetime.now(datetime.UTC) + datetime.timedelta(seconds=2)
    author = shared.client("brief", expires_at=expiry.strftime("%Y-%m-%dT%H:%M:%S.%fZ"))
    execution = start_gated(author, "expired")
    with Ticker(operator, author) as ticker:
        poll(lambda: author.get("/api/access/me").status_code == 401, 10, "the token expires", every=0.1)
        assert open_gate(operator, "expired") in json.dumps(ended(operator, execution)["output"])
        assert "has expired" in ticker.view()["stopped"]


def test_a_revoked_token_fails_its_execution(shared, operator):
    author = shared.client("leaver")
    execution = start_gated(author, "revoked")
    assert execution
    shared.revoke(author)
    assert_not_run(operator, execution, open_gate(operator, "revoked"))


def test_a_revoked_token_stops_its_schedule(shared, operator):
    author = shared.client("gone")
    with Ticker(operator, author) as ticker:
        ticker.wait_for_ticks(1)
        shared.revoke(author)
        ticker.assert_stopped()


def test_a_narrowed_role_fails_an_execution_at_the_step_that_lost_its_grant(shared, operator):
    shared.role("analyst", *MINE, "read topic gate", "read topic pay.>")
    author = shared.client("nina", role="analyst")
    before, after = start_gated(author, "wide"), start_gated(author, "narrow")
    assert open_gate(operator, "wide") in json.dumps(ended(author, before)["output"]) and after
    shared.role("analyst", *MINE, "read topic gate")
    assert_not_run(author, after, open_gate(operator, "narrow"))


def test_a_narrowed_role_stops_a_schedule(shared, operator):
    rest = ("act agent {me}", "read task >", "read topic >", "write topic >")
    shared.role("planner", "write task >", *rest)
    with Ticker(operator, shared.client("paul", role="planner")) as ticker:
        ticker.wait_for_ticks(1)
        shared.role("planner", *rest)
        ticker.assert_stopped()


def test_a_posted_task_cannot_have_the_id_of_a_step(eve):
    reply = eve.request("POST", "/api/tasks", {"id": "run:a", "description": "d"})
    assert reply.status_code == 400 and "colon" in reply.text


def approval(operator, workflow: str) -> str:
    """Runs a workflow that starts with the approval `a`, and returns the path for its answer."""
    return f"/api/executions/{operator.ok('POST', f'/api/workflows/{workflow}/execute?wait_ms=0', {})['id']}/steps/a/answer"


def test_repeating_a_definition_does_not_make_the_caller_its_approver(operator, eve, ann):
    definition = {"steps": [{"id": "a", "approve": {"question": "Pay?"}}]}
    ann.ok("PUT", "/api/workflows/repeated", definition)
    eve.ok("PUT", "/api/workflows/repeated", definition)
    path = approval(operator, "repeated")
    eve.denied("POST", path, {"approved": True})
    ann.ok("POST", path, {"approved": True})


def test_a_soorma_tenant_cannot_name_a_principal_after_an_approver(shared, operator):
    code, headers = Tenant(shared[0]).issue("cfo")
    assert code == 200
    operator.ok("PUT", "/api/workflows/signed", {"steps": [{"id": "a", "approve": {"question": "Pay?", "by": ["cfo"]}}]})
    assert shared[0].post(approval(operator, "signed"), {"approved": True}, headers=headers).status_code == 403
    assert operator.request("POST", "/api/access/tokens", {"subject": f"{headers['X-Tenant-ID']}.cfo"}).status_code == 409

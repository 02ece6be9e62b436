"""Guards, data flow, cancellation and undo in workflows (docs/reference/workflows.md)."""

import uuid

import pytest

from support.cluster import poll
from support.events import bus
from support.executions import ONCE, Run
from support.world import call, respond

# Guards

REFUND = [{"id": "review", "when": "input.amount > 100", "approve": {}},
          {"id": "read", "wait": {"for_ms": 1}},
          {"id": "pay", "agent_id": "@bank", "depends_on": ["read"], "when": "review.output?.approved != false"}]


@pytest.mark.parametrize("input, error", [
    ({"amount": "5000"}, 'cannot compare "5000"'), ({"amuont": 5_000}, "has no field amount"), (None, "input is null"),
])
def test_a_wrong_type_or_a_misspelling_in_a_condition_fails_the_step(one, input, error):
    run = Run(one, REFUND, input)
    ended = run.ended()
    assert ended["status"] == "failed" and "input.amount > 100" in ended["error"]["message"]
    assert error in ended["error"]["message"]
    assert run.step("pay")["attempt"] == 0 and run.claim("bank", 0) == []


@pytest.mark.parametrize("amount, answer, pays", [(50, None, True), (5_000, True, True), (5_000, False, False)])
def test_a_condition_decides_whether_an_approval_is_needed(one, amount, answer, pays):
    run = Run(one, REFUND, {"amount": amount})
    if answer is not None:
        listed = poll(lambda: [entry for entry in call(one, "GET", "/api/approvals") if entry["execution_id"] == run.id], 30, "it asks")
        assert [approval["step"] for approval in listed[0]["approvals"]] == ["review"] and run.claim("bank", 0) == []
        assert respond(one, "POST", f"/api/executions/{run.id}/steps/review/answer", {"approved": "yes"}).status_code == 400
        assert respond(one, "POST", f"/api/executions/{run.id}/steps/review/answer", {"aproved": True}).status_code == 400
        run.post("steps/review/answer", {"approved": answer})
    if pays:
        run.do("bank")
    assert run.ended()["status"] == ("completed" if pays else "failed")
    assert run.id not in [entry["execution_id"] for entry in call(one, "GET", "/api/approvals")]


@pytest.mark.parametrize("step, error", [
    ({"when": "input.count"}, "expected true or false"), ({"when": "input.flag == true"}, "cannot compare"),
    ({"when": "!input.flag"}, "needs true or false"), ({"when": "input.flag in [1, 2]"}, "cannot compare"),
    ({"input": "{{input.cuont}}"}, "has no field"), ({"agent_id": "{{input?.agent}}"}, "found null"),
    ({"for_each": "{{input.count}}"}, "expected an array"),
    ({"agent_id": None, "wait": {"topic": "@", "correlation_id": "{{input.ordre}}"}}, "has no field"),
    ({"agent_id": None, "wait": {"topic": "@.{{input.any}}"}}, "wildcard"),
    ({"agent_id": None, "workflow": "@misspelt"}, "no workflow"),
])
def test_an_error_that_cannot_go_away_fails_the_step_without_any_agent(one, step, error):
    step = {key: value for key, value in {"id": "a", "agent_id": "@a", **step}.items() if value}
    ended = Run(one, [step], {"count": 3, "flag": "true", "any": "*"}).ended()
    assert ended["status"] == "failed" and error in ended["error"]["message"], ended["error"]


@pytest.mark.parametrize("step, word", [
    ({"when": "reveiw.success"}, "reveiw"), ({"undo": {"agent_id": "b", "input": "{{boko.output}}"}}, "boko"),
    ({"input": "{{item}}"}, "for_each"), ({"id": "input"}, "another id"), ({"when": "has(input)"}, "needs a field"),
    ({"agent_id": None, "wait": {"topic": "a.>.b"}}, "segments"),
])
def test_an_unknown_name_is_refused_when_the_workflow_is_defined(one, step, word):
    reply = respond(one, "PUT", "/api/workflows/refused", {"steps": [{"id": "a", "agent_id": "a", **step}]})
    assert reply.status_code == 400 and word in reply.json()["message"], reply.text


def test_a_rejection_also_blocks_the_steps_that_depend_on_it_indirectly(one):
    run = Run(one, [{"id": "review", "approve": {"within_ms": 1}, "on_fail": "notify"}, {"id": "notify", "wait": {"for_ms": 1}},
                    {"id": "quote", "wait": {"for_ms": 1}}, {"id": "prepare", "agent_id": "@a", "depends_on": ["review"]},
                    {"id": "pay", "agent_id": "@a", "depends_on": ["prepare", "quote"]},
                    {"id": "close", "wait": {"for_ms": 1}, "depends_on": ["pay", "notify"]}])
    assert list(run.ended()["step_results"]) == ["review", "notify", "quote", "close"]


# Data flow


def test_a_step_without_input_gets_the_initial_input_and_the_outputs_before_it(one):
    run = Run(one, [{"id": "research", "agent_id": "@a"}, {"id": "other", "wait": {"for_ms": 1}},
                    {"id": "analyze", "agent_id": "@a", "depends_on": ["research"]},
                    {"id": "write", "agent_id": "@a", "depends_on": ["analyze"]}], {"topic": "ants"})
    assert run.do("a", result="six legs") == {"initial": {"topic": "ants"}, "previous_steps": {}}
    assert run.do("a", result="insects")["previous_steps"] == {"research": "six legs"}
    assert run.do("a") == {"initial": {"topic": "ants"}, "previous_steps": {"research": "six legs", "analyze": "insects"}}


def test_an_adaptive_run_follows_next_actions(one):
    run = Run(one, agents=["@a", "@b", "@c"], mode="adaptive")
    run.do("a", result={"next_actions": [run.id + "c"]})
    assert list(run.do("c", result="done")["previous_steps"]) == ["agent1"]
    assert (run.ended()["status"], run.ended()["output"]) == ("completed", "done")


def test_the_outputs_together_may_exceed_one_write(one):
    run = Run(one, [{"id": "fetch", "agent_id": "@a", "for_each": "{{input}}"}], list(range(20)))
    for _ in range(20):
        run.do("a", result="x" * 100_000)
    assert run.ended()["output"] == ["x" * 100_000] * 20


def test_continue_lets_the_other_elements_finish_and_keeps_their_results(one):
    run = Run(one, [{"id": "fetch", "agent_id": "@a", "for_each": "{{input}}", "on_fail": "continue", **ONCE},
                    {"id": "sum", "agent_id": "@b", "input": ["{{fetch.output}}", "{{fetch.errors}}"]}], [7, 8, 9])
    assert [run.do("a", result="page")["item"], run.do("a", "fail", reason="404")["item"], run.do("a", result="page")["item"]] == [7, 8, 9]
    assert run.do("b") == [["page", None, "page"], [None, "404", None]]
    assert run.ended()["status"] == "completed" and "1 of 3" in run.step("fetch")["error"]


# Waits


def test_one_event_ends_one_wait_and_a_wait_takes_a_pattern(one):
    run = Run(one, [{"id": "first", "wait": {"topic": "@.*"}}, {"id": "second", "wait": {"topic": "@.>"}, "depends_on": ["first"]}])
    first = one.emit(bus(f"{run.id}.a"))["id"]
    poll(lambda: [wait["step"] for wait in run.read()["waiting"] if "an event" in wait["why"]] == ["second"], 30, "the second waits")
    second = one.emit(bus(f"{run.id}.b.c"))["id"]
    assert [event["id"] for event in run.ended()["step_results"].values()] == [first, second]


def test_an_event_from_before_the_start_does_not_end_a_wait_without_a_correlation_id(one):
    topic = uuid.uuid4().hex
    one.emit(bus(topic))
    assert Run(one, [{"id": "a", "wait": {"topic": topic, "within_ms": 100}}]).ended()["status"] == "failed"


def test_silence_fails_a_wait_and_an_approval(one):
    for step in {"wait": {"topic": "@", "within_ms": 100}}, {"approve": {"within_ms": 100}}:
        run = Run(one, [{"id": "guard", **step}, {"id": "pay", "agent_id": "@a", "depends_on": ["guard"]}])
        assert run.ended()["status"] == "failed" and run.step("pay")["status"] == "skipped"


# Undo

BOOK = {"id": "book", "agent_id": "@hotel", "undo": {"agent_id": "@release", "input": "{{book.output}}"}, **ONCE}


def test_each_finished_element_is_undone_including_one_that_was_in_flight(one):
    run = Run(one, [{**BOOK, "for_each": "{{input}}", "max_parallel": 3}], [1, 2, 3, 4, 5])
    tasks = run.claim("hotel", most=3)
    run.report("hotel", tasks[1], "fail", reason="full")
    run.report("hotel", tasks[0], result="room 1")
    poll(lambda: [wait["step"] for wait in run.read()["waiting"]] == ["book.2"], 30, "it waits for the third booking")
    assert run.claim("release", 0) == [] == run.claim("hotel", 0)
    run.report("hotel", tasks[2], result="room 3")
    assert [run.do("release"), run.do("release")] == ["room 3", "room 1"]
    assert run.ended()["error"]["message"] == "book: full" and run.step("book")["undo_status"] == "completed"


def test_a_result_after_the_end_is_undone_too(one):
    run = Run(one, [{**BOOK, "timeout_ms": 300, "retry": {"attempts": 2, "delays_ms": [60_000]}}])
    [task] = run.claim("hotel")
    run.post("cancel")
    assert run.ended()["status"] == "cancelled"
    run.report("hotel", task, result="room 1")
    assert run.do("release") == "room 1"
    assert run.ended()["status"] == "cancelled"


def test_a_result_after_the_last_timeout_is_undone_and_the_step_stays_failed(one):
    run = Run(one, [{**BOOK, "timeout_ms": 300}])
    [task] = run.claim("hotel")
    assert run.ended()["status"] == "failed"
    run.report("hotel", task, result="room 1")
    assert run.do("release") == "room 1"
    assert run.ended()["error"]["message"] == "book: timeout"


@pytest.mark.parametrize("undo", [{}, {"undo": {"agent_id": "@b"}}])
def test_the_timeout_of_a_step_is_the_deadline_of_its_child(one, undo):
    child = f"w{uuid.uuid4().hex}"
    call(one, "PUT", f"/api/workflows/{child}", {"steps": [{"id": "review", "approve": {}}]})
    run = Run(one, [{"id": "call", "workflow": child, "timeout_ms": 500, **undo}])
    assert run.ended()["error"]["message"] == "call: it did not end within its timeout_ms of 500"
    [ended] = call(one, "GET", f"/api/executions?workflow={child}&status=failed")
    assert call(one, "GET", f"/api/executions/{ended['id']}")["steps"][0]["status"] == "cancelled"


def test_a_failed_undo_is_reported(one):
    run = Run(one, [BOOK, {"id": "pay", "agent_id": "@bank", "depends_on": ["book"], **ONCE}])
    run.do("hotel", result="room 1")
    run.do("bank", "fail", reason="card refused")
    run.do("release", "fail", reason="hotel unreachable")
    assert run.ended()["error"]["message"] == "pay: card refused; the undo of book has failed: hotel unreachable"
    assert (run.step("book")["undo_status"], run.step("book")["undo_error"]) == ("failed", "hotel unreachable")


def test_a_cancellation_cannot_be_taken_back_while_the_undo_runs(one):
    run = Run(one, [BOOK, {"id": "pay", "agent_id": "@bank", "depends_on": ["book"]}])
    run.do("hotel")
    run.post("cancel")
    assert respond(one, "POST", f"/api/executions/{run.id}/resume").status_code == 409
    run.do("release")
    assert run.ended()["status"] == "cancelled"


def test_the_id_of_a_fork_is_refused_for_another_step_or_other_outputs(one):
    run = Run(one, [BOOK, {"id": "pay", "agent_id": "@bank", "depends_on": ["book"]}])
    first = {"id": f"{run.id}-fork", "from": "pay", "outputs": {"book": {"a": 1, "b": 2}}}
    changes = [{}, {"outputs": {"book": {"b": 2, "a": 1.0}}}, {"from": "book"}, {"outputs": {"book": 5}}, {"outputs": {}}]
    replies = [respond(one, "POST", f"/api/executions/{run.id}/fork", first | change) for change in changes]
    assert [reply.status_code for reply in replies] == [201, 200, 409, 409, 409]


def test_a_fork_repeats_the_steps_that_were_undone(one):
    run = Run(one, [BOOK, {"id": "pay", "agent_id": "@bank", "depends_on": ["book"], **ONCE}])
    run.do("hotel")
    run.do("bank", "fail")
    run.do("release")
    run.ended()
    run.post("fork", {"from": "pay"})
    assert run.claim("hotel") and run.claim("bank", 0) == []


@pytest.mark.parametrize("ending", ["cancel", "failure", "deadline"])
def test_the_end_of_a_parent_cancels_its_child(one, ending):
    child = f"w{uuid.uuid4().hex}"
    call(one, "PUT", f"/api/workflows/{child}", {"steps": [{"id": "pay", "agent_id": child}]})
    run = Run(one, [{"id": "call", "workflow": child}, {"id": "other", "agent_id": "@a", **ONCE}],
              **{"timeout_ms": 1_000} if ending == "deadline" else {})
    poll(lambda: call(one, "GET", f"/api/executions?workflow={child}"), 30, "the child has started")
    if ending == "cancel":
        run.post("cancel")
    if ending == "failure":
        run.do("a", "fail")
    assert run.ended()["status"] == ("cancelled" if ending == "cancel" else "failed")
    poll(lambda: call(one, "GET", f"/api/executions?workflow={child}&status=cancelled"), 30, "the child is cancelled")
    assert call(one, "POST", "/api/tasks/claim", {"agent_id": child, "wait_ms": 0}) == []


# Deadlines and lists


def test_an_execution_is_undone_and_fails_at_its_deadline(world):
    [node] = world.launch("a")
    run = Run(node, [BOOK, {"id": "review", "approve": {}, "depends_on": ["book"]}], timeout_ms=600_000)
    run.do("hotel", result="room 1")
    run.post("pause")
    world.elapse(660)
    assert run.do("release") == "room 1"
    assert run.ended()["status"] == "failed" and "timeout_ms" in run.ended()["error"]["message"]


def test_a_deadline_that_is_met_changes_nothing_and_an_invalid_one_is_refused(one):
    steps = [{"id": "a", "wait": {"for_ms": 1}}]
    assert Run(one, steps, timeout_ms=600_000).ended()["status"] == "completed"
    for fields in {"timeout_ms": "1h"}, {"timeout_ms": 0}, {"timeuot_ms": 1_000}:
        assert respond(one, "POST", "/api/executions", {"steps": steps, **fields}).status_code == 400


def test_repeating_an_id_with_another_timeout_or_other_labels_is_refused(one):
    body = {"id": uuid.uuid4().hex, "steps": [{"id": "a", "wait": {"for_ms": 1}}]}
    call(one, "POST", "/api/executions", body)
    for fields, status in ({}, 200), ({"timeout_ms": 1_000}, 409), ({"labels": {"a": "b"}}, 409):
        assert respond(one, "POST", "/api/executions", body | fields).status_code == status


def test_executions_are_found_by_label_and_time(one):
    def found(query: str) -> list[str]:
        return [run["id"] for run in call(one, "GET", f"/api/executions?{query}")]

    key, runs = uuid.uuid4().hex, []
    for value in "ab":
        runs.append(Run(one, [{"id": "a", "wait": {"for_ms": 5}}], labels={key: value}).ended())
    first, second = (run["id"] for run in runs)
    assert found(f"label={key}") == [second, first] and found(f"label={key}=a") == [first] and found(f"label={key}=c") == []
    assert found(f"label={key}&start_at={runs[1]['started_at']}") == [second]
    assert found(f"label={key}&end_at={runs[0]['started_at']}") == [first]


def test_executions_outlive_the_deletion_of_their_workflow(make_cluster):
    node = make_cluster(1, durable=True).start()[0]
    call(node, "PUT", "/api/workflows/gone", {"steps": [{"id": "a", "agent_id": "ada"}]})
    call(node, "POST", "/api/workflows/gone/execute?wait_ms=0", {"id": "x"})
    assert node.session.delete(f"{node.url}/api/workflows/gone").status_code == 204
    node.kill()
    node.start()
    poll(node.alive, 20, "the node is back")
    assert node.get("/api/workflows/gone").status_code == node.post("/api/workflows/gone/execute", {}).status_code == 404
    assert call(node, "GET", "/api/workflows") == []
    [task] = call(node, "POST", "/api/tasks/claim", {"agent_id": "ada", "wait_ms": 20_000})
    call(node, "POST", "/api/tasks/x:a/complete", {"agent_id": "ada", "token": task["token"], "result": 1})
    assert call(node, "GET", "/api/executions/x?wait_ms=20000")["output"] == 1
    assert node.post("/api/workflows", {"name": "gone", "steps": [{"id": "a", "agent_id": "ada"}]}).status_code == 201


def test_a_missing_value_does_not_become_a_part_of_a_topic(one):
    run = Run(one, [{"id": "w", "wait": {"topic": "orders.{{input?.customer}}"}}], {})
    assert "inside a name or id, found null" in run.ended()["error"]["message"]


def test_large_integers_are_compared_exactly(one):
    steps = [{"id": id, "when": when, "wait": {"for_ms": 1}} for id, when in (("same", "input.a == input.b"), ("less", "input.a < input.b"))]
    ended = Run(one, steps, {"a": 2**60, "b": 2**60 + 1}).ended()
    assert [step["status"] for step in ended["steps"]] == ["skipped", "completed"]


def test_a_step_has_the_timeout_and_the_retries_of_its_agent_unless_it_sets_its_own(one):
    agent = f"p{uuid.uuid4().hex}"
    call(one, "POST", "/compat/aethermind/api/agents", {"name": agent, "model": "m", "timeout": 7_000, "maxRetries": 1})
    run = Run(one, [{"id": "a", "agent_id": agent}, {"id": "b", "agent_id": agent, "timeout_ms": 9_000, **ONCE}])
    tasks = [call(one, "GET", f"/api/tasks/{run.id}:{step}") for step in "ab"]
    assert [(task["timeout_ms"], task["max_attempts"]) for task in tasks] == [(7_000, 2), (9_000, 1)]


def test_a_later_step_receives_the_files_of_an_earlier_one(one):
    file = {"base64": "aGk=", "filename": "hi.txt"}
    run = Run(one, [{"id": "draw", "agent_id": "@a"}, {"id": "print", "agent_id": "@b", "parts": "{{draw.result_parts}}"}])
    run.do("a", parts=[file])
    assert run.claim("b")[0]["parts"] == [file]


@pytest.mark.parametrize("ending", ["cancel", "timeout"])
def test_a_late_answer_to_an_event_is_undone(one, ending):
    limit = {"timeout_ms": 300} if ending == "timeout" else {}
    run = Run(one, [{"id": "book", "event": "book", "undo": {"agent_id": "@release", "input": "{{book.output}}"}, **ONCE, **limit}])
    poll(lambda: run.step("book")["attempt"], 20, "the agent was asked")
    run.ended() if limit else run.post("cancel")
    answer = {"topic": "action-results", "type": "book.done", "source": "hotel", "correlation_id": f"{run.id}:book"}
    call(one, "POST", "/api/events", answer | {"data": {"result": "room 1"}})
    assert run.do("release") == "room 1"


@pytest.mark.parametrize("answer", [{"approved": "true"}, {"approved": 1}, {"approved": None}, {"aproved": True}, {}])
def test_an_answer_with_a_wrong_type_or_a_misspelling_approves_nothing(one, answer):
    run = Run(one, [{"id": "review", "approve": {}}])
    assert respond(one, "POST", f"/api/executions/{run.id}/steps/review/answer", answer).status_code == 400
    assert respond(one, "POST", f"/api/executions/{run.id}/steps/reveiw/answer", {"approved": True}).status_code == 404
    assert run.read()["status"] == "running"


@pytest.mark.parametrize("guard, field", [
    ({"approve": {"within_ms": "1h"}}, "within_ms"), ({"approve": {"bye": ["ann"]}}, "bye"),
    ({"approve": {"within_ms": 1, "else": "aprove"}}, "else"), ({"aprove": {}}, "aprove"),
    ({"wait": {"topic": 7}}, "topic"), ({"wait": {"topic": "t", "corelation_id": "x"}}, "corelation_id"),
    ({"approve": {}, "wehn": "false"}, "wehn"), ({"approve": {}, "priority": 1}, "priority"),
    ({"approve": {}, "input": 1}, "input"), ({"agent_id": "a", "parts": [{}]}, "parts"),
])
def test_a_guard_with_a_wrong_type_or_a_misspelling_is_refused(one, guard, field):
    reply = respond(one, "PUT", "/api/workflows/refused", {"steps": [{"id": "a", **guard}]})
    assert reply.status_code == 400 and field in reply.json()["message"], reply.text


def test_a_deleted_workflow_is_removed_once_no_execution_uses_it(world):
    [node] = world.launch("a")
    for name in "used", "unused":
        call(node, "PUT", f"/api/workflows/{name}", {"steps": [{"id": name, "approve": {}}]})
    call(node, "POST", "/api/workflows/used/execute?wait_ms=0", {"id": "x"})
    for name in "used", "unused":
        assert respond(node, "DELETE", f"/api/workflows/{name}").status_code == 204
    before = node.metric("hypha_documents")
    world.elapse(3 * 3_600)
    poll(lambda: node.metric("hypha_documents") == before - 1, 30, "one definition is removed")
    call(node, "POST", "/api/executions/x/steps/used/answer", {"approved": True})


def test_a_cancelled_parent_waits_for_the_undo_of_its_child_and_reports_its_failure(one):
    child = f"w{uuid.uuid4().hex}"
    run = Run(one, [BOOK, {"id": "call", "workflow": child, "depends_on": "book"}])
    inner = [BOOK | {"undo": {"agent_id": "@inner"}}, {"id": "review", "approve": {}, "depends_on": "book"}]
    call(one, "PUT", f"/api/workflows/{child}", {"steps": run.named(inner)})
    for _ in range(2):
        run.do("hotel")
    run.post("cancel")
    [task] = run.claim("inner")
    assert run.claim("release", 0) == []
    run.report("inner", task, "fail", reason="too late")
    run.do("release")
    assert "the undo of call has failed: the undo of book has failed: too late" in run.ended()["error"]["message"]


def test_a_failed_fork_does_not_undo_the_work_of_the_original(one):
    run = Run(one, [BOOK, {"id": "pay", "agent_id": "@bank", "depends_on": "book", **ONCE}])
    run.do("hotel")
    run.do("bank")
    fork = run.post("fork", {"from": "pay"})["id"]
    run.do("bank", "fail")
    assert call(one, "GET", f"/api/executions/{fork}?wait_ms=20000")["status"] == "failed"


def test_a_fork_repeats_a_step_whose_undo_is_still_to_come(one):
    run = Run(one, [BOOK, {"id": "pay", "agent_id": "@bank", "depends_on": "book", **ONCE}])
    run.do("hotel")
    run.do("bank", "fail")
    fork = run.post("fork", {"from": "pay"})["id"]
    assert run.claim("hotel")[0]["execution_id"] == fork


def test_the_deadline_cancels_a_child_for_which_a_failed_execution_waits(world):
    [node] = world.launch("a")
    call(node, "PUT", "/api/workflows/child", {"steps": [{"id": "review", "approve": {}}]})
    steps = [{"id": "call", "workflow": "child", "timeout_ms": 7_200_000, "undo": {"agent_id": "@b"}}, {"id": "a", "agent_id": "@a", **ONCE}]
    run = Run(node, steps, timeout_ms=600_000)
    run.do("a", "fail", reason="boom")
    world.elapse(660)
    assert run.ended()["error"]["message"] == "a: boom" and call(node, "GET", "/api/approvals") == []


def test_a_childs_undo_that_fails_after_the_end_appears_in_its_parent(one):
    child = f"w{uuid.uuid4().hex}"
    run = Run(one, [{"id": "gate", "approve": {}}, {"id": "call", "workflow": child, "depends_on": "gate"}])
    call(one, "PUT", f"/api/workflows/{child}", {"steps": run.named([BOOK])})
    run.post("steps/gate/answer", {"approved": True})
    [task] = run.claim("hotel")
    run.post("cancel")
    run.ended()
    run.report("hotel", task, result="room 1")
    run.do("release", "fail", reason="too late")
    poll(lambda: "too late" in run.read()["error"]["message"], 30, "the parent shows the failure")

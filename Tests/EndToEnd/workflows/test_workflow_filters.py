"""Other spellings of a step, and the filters of executions, costs and log lines."""

import uuid
from urllib.parse import urlencode

import pytest

from support.events import ids
from support.executions import Run
from support.history import eventually, items
from support.world import call


def usage(model: str) -> dict:
    return {"model": model, "prompt_tokens": 1, "completion_tokens": 1}


def test_steps_take_hyphens_and_camel_case_and_are_stored_with_the_usual_names(one):
    steps = [{"id": "step-1", "agent": "ada"}, {"id": "step-2", "agent": "ada", "dependsOn": ["step-1"], "input": "{{step-1.output}}!"}]
    call(one, "PUT", "/api/workflows/hyphens", {"steps": steps})
    stored = call(one, "GET", "/api/workflows/hyphens")["steps"][1]
    assert stored == {"id": "step-2", "agent_id": "ada", "depends_on": ["step-1"], "input": "{{step-1.output}}!"}
    run = Run(one, [step | {"agent": "@ada"} for step in steps])
    run.do("ada", result="first")
    assert run.do("ada", result="second") == "first!"
    assert run.ended()["status"] == "completed"


@pytest.mark.parametrize("change, word", [({"id": "-a"}, "a letter or _"), ({"agent": "bob"}, "agent")])
def test_a_leading_hyphen_or_both_names_of_a_field_are_refused(one, change, word):
    reply = one.request("PUT", "/api/workflows/refused", json={"steps": [{"id": "a-1", "agent_id": "ada"} | change]})
    assert reply.status_code == 400 and word in reply.text and "letters, digits and _" not in reply.text, reply.text


def test_an_agent_runs_by_the_id_that_aethermind_shows(one):
    id = call(one, "POST", "/compat/aethermind/api/agents", {"name": "poet", "model": "m"})["id"]
    call(one, "POST", f"/api/agents/{id}/execute?wait_ms=0", {"input": "a verse"})
    assert call(one, "POST", "/api/tasks/claim", {"agent_id": "poet", "wait_ms": 20_000})[0]["input"] == "a verse"
    assert one.post(f"/api/agents/{uuid.uuid4()}/execute", {"input": 1}).status_code == 404


def test_executions_are_found_by_the_agents_that_they_name_or_that_worked_on_them(three):
    run = Run(three[0], [{"id": "a", "agent_id": "{{input}}"}, {"id": "b", "agent_id": "@named", "depends_on": ["a"]}], input="chosen")
    Run(three[0], [{"id": "a", "agent_id": "@other"}])

    def expect(agent: str, executions: list[str]):
        eventually(lambda: ids(call(three[2], "GET", f"/api/executions?agent_id={agent}")), executions, f"the executions of {agent}")

    expect(run.id + "named", [run.id])
    [task] = call(three[1], "POST", "/api/tasks/claim", {"agent_id": "chosen", "wait_ms": 20_000})
    expect("chosen", [run.id])
    calls = [{"name": "help", "kind": "call", "status": "open", "steps": [{"id": "a", "agent_id": "helper"}]}]
    call(three[1], "POST", f"/api/tasks/{task['id']}/journal",
         {"agent_id": "chosen", "token": task["token"], "after": None, "entries": calls})
    [helping] = ids(call(three[0], "GET", f"/api/executions?parent_id={run.id}"))
    run.post("cancel")
    run.ended()
    for agent, executions in ((run.id + "named", [run.id]), ("chosen", [run.id]), ("helper", [helping]), ("nobody", [])):
        expect(agent, executions)


def test_the_costs_of_an_execution_include_its_descendants(three):
    call(three[0], "PUT", "/api/workflows/inner", {"steps": [{"id": "a", "agent_id": "{{input}}"}]})
    run = Run(three[0], [{"id": "own", "agent_id": "@ada"}, {"id": "child", "workflow": "inner", "input": "@bob"}])
    other = Run(three[0], [{"id": "own", "agent_id": "@ada"}])
    for execution, agent, model in ((run, "ada", "large"), (run, "bob", "small"), (other, "ada", "small")):
        execution.do(agent, result=1, usage=usage(model))
    for query, agents in (({"execution_id": run.id}, [run.id + "ada", run.id + "bob"]), ({"execution_id": "unknown"}, []),
                          ({"model": "small"}, [run.id + "bob", other.id + "ada"]),
                          ({"execution_id": run.id, "model": "small"}, [run.id + "bob"])):
        path = "/api/costs?" + urlencode(query | {"limit": 1})
        eventually(lambda: sorted(cost["agent_id"] for cost in items(three[2], path)), sorted(agents), path)


def test_the_costs_list_calls_outside_executions_among_the_others(one):
    def count(model: str, agent: str = "solo", **fields):
        call(one, "POST", "/api/costs", {"agent_id": agent, "model": model, "prompt_tokens": 7} | fields)

    def models(**query) -> list[str]:
        return [cost["model"] for cost in items(one, "/api/costs?" + urlencode(query))]

    count("first")
    run = Run(one, [{"id": "own", "agent_id": "solo"}])
    task = call(one, "POST", "/api/tasks/claim", {"wait_ms": 10_000}, "solo")[0]
    count("in a step", task_id=task["id"])
    call(one, "POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"]}, "solo")
    run.ended()
    count("of another", agent="other")
    count("in a posted task", task_id="posted")
    count("last")
    for limit in 1, 2, 100:
        assert models(agent_id="solo", limit=limit) == ["first", "in a step", "in a posted task", "last"]
    assert models(model="first", limit=1) == ["first"] and models(execution_id=run.id) == ["in a step"]
    assert models(agent_id="solo", start_at="2999-01-01T00:00:00Z") == models(agent_id="solo", end_at="2001-01-01T00:00:00Z") == []
    [newest] = call(one, "GET", "/api/costs?limit=1")
    assert (newest["agent_id"], newest["execution_id"], newest["total_tokens"]) == ("solo", "", 7)


def test_a_range_of_log_lines_includes_both_ends(one):
    for number in range(5):
        call(one, "POST", "/api/logs", {"agent_id": "diarist", "message": str(number)})
        # This wait gives each line its own millisecond.
        call(one, "POST", "/api/tasks/claim", {"agent_id": "diarist", "wait_ms": 5})
    times = [line["created_at"] for line in items(one, "/api/logs?agent_id=diarist")]
    for query, expected in (({"start_at": times[3]}, "34"), ({"end_at": times[1]}, "01"), ({"start_at": times[1], "end_at": times[3]}, "123"),
                            ({"start_at": "2999-01-01T00:00:00Z"}, ""), ({"end_at": "2001-01-01T00:00:00Z"}, "")):
        lines = items(one, "/api/logs?" + urlencode(query | {"agent_id": "diarist", "limit": 2}))
        assert "".join(line["message"] for line in lines) == expected, query

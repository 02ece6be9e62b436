"""The commands for members, log lines and costs. The first node in their HYPHA_NODES is always down."""

import pytest

from support.commands import Terminal, hypha, succeeded
from support.executions import Run
from support.journal import Holder, begin
from support.world import call


@pytest.fixture
def terminal(one):
    return Terminal(one)


def test_the_flag_overrides_the_variable_and_the_old_variable_is_refused(one, terminal):
    assert one.name in succeeded(terminal.run("members"))
    assert terminal.dead in terminal.error(f"members --node {terminal.dead}")
    succeeded(hypha("members", "--node", terminal.nodes, HYPHA_BIN="hypha"))
    old = hypha("members", HYPHA_NODE=one.url)
    assert old.returncode != 0 and "did you mean HYPHA_NODES" in old.stderr, old.stderr


def test_health_checks_every_node(three, terminal):
    assert [row[0] for row in terminal.rows("health --node " + ",".join(node.url for node in three))] == ["n1", "n2", "n3"]
    done = terminal.run("health")
    assert done.returncode == 1 and terminal.dead in done.stderr and done.stdout.startswith("n1 is ")


def test_logs_costs_and_executions_are_filtered(one, terminal):
    call(one, "PUT", "/api/prices/large", {"input": 1_000, "output": 1_000})
    first, second = (Run(one, [{"id": "a", "agent_id": "@ada"}]) for _ in range(2))
    for run, model, level in ((first, "large", "info"), (second, "small", "error")):
        [task] = run.claim("ada")
        call(one, "POST", f"/api/tasks/{task['id']}/log", {"agent_id": run.id + "ada", "level": level, "message": f"asks\n{model}"})
        run.report("ada", task, result=1, usage={"model": model, "prompt_tokens": 400, "completion_tokens": 100})
        run.ended()
    ada = first.id + "ada"
    assert [row[-1] for row in terminal.rows("logs")] == ["MESSAGE", "asks", "large", "asks", "small"]
    for flags, model in ((f"--agent {ada}", "large"), (f"--execution {first.id}", "large"), ("--level error", "small"), ("--limit 1", "small")):
        assert [line["message"] for line in terminal.values(f"logs {flags}")] == [f"asks\n{model}"], flags

    sums = terminal.rows("cost summary")
    assert ["large", "1", "500", "0.5000"] in sums and " ".join(sums[-1]).startswith("total: 0.5000 USD for 1000 tokens; 500 of them")
    assert [ada, "1", "500", "0.5000"] in terminal.rows("cost summary --by agent")
    for flags, models in (("", ["small", "large"]), (f"--agent {ada}", ["large"]), (f"--execution {second.id}", ["small"]),
                          ("--model large", ["large"]), ("--workflow unknown", [])):
        assert [cost["model"] for cost in terminal.values(f"costs {flags}")] == models, flags
    assert [execution["id"] for execution in terminal.values(f"execution list --agent {ada}")] == [first.id]


def test_approvals_lists_and_answers_questions(one, terminal):
    holder = Holder.of_task(one, id="t")
    holder.append(begin("question", "ask#1", input="Size?"), begin("question", "ask#2", input="Colour?"))
    call(one, "POST", "/api/executions?wait_ms=50", {"id": "e", "steps": [{"id": "ok", "approve": {"question": "Ship?"}}]})
    assert [[*row[:3], row[-1]] for row in terminal.rows("approvals")[1:-1]] == [
        ["approval", "e", "ok", "Ship?"], ["question", "t", "ask#1", "Size?"], ["question", "t", "ask#2", "Colour?"]]
    ship, size, colour = (row[-2] for row in terminal.rows("approvals")[1:-1])
    for command in "approval answer t red --step ask#2", "execution approve e ok":
        assert "no longer asks" in terminal.error(f"{command} --digest {size}")
    assert "see `hypha approval list`" in terminal.error("execution approve e approve#1")
    assert terminal.rows(f"execution approve e ok --digest {ship}")
    assert terminal.rows(f"approval answer t red --step ask#2 --digest {colour}") == [["answered", "ask#2"]]
    assert terminal.rows("approval answer t large --step ask#1") == [["answered", "ask#1"]]
    assert "no pending question" in terminal.error("approval answer t again")
    assert [entry["value"]["text"] for entry in holder.collect()] == ["large", "red"]

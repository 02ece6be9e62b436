"""The counts and the details of executions that the console relies on."""

from unittest.mock import ANY

from support.cluster import poll
from support.world import call


def claim(node, agent: str) -> tuple[str, dict]:
    [task] = call(node, "POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": 10_000})
    return f"/api/tasks/{task['id']}", {"agent_id": agent, "token": task["token"]}


def test_every_node_counts_executions_attempts_and_costs(make_cluster):
    cluster = make_cluster(3).start()
    node = cluster[0]
    call(node, "PUT", "/api/prices/m", {"input": 1})
    call(node, "PUT", "/api/workflows/w", {"steps": [{"id": "s", "agent_id": "ada", "retry": {"attempts": 2, "delays_ms": [1]}}]})

    def run(id: str):
        call(node, "POST", "/api/workflows/w/execute?wait_ms=0", {"id": id})
        return claim(node, "ada")

    task, report = run("retried")
    # The metadata imitates the line of another task.
    call(node, "POST", f"{task}/log", report | {"message": "first", "metadata": {"a": 1, "data": {"task_id": "running:s", "attempt": 1}}})
    call(node, "POST", f"{task}/fail", report | {"reason": "r", "usage": {"model": "m", "prompt_tokens": 1_000_000}})
    task, report = claim(node, "ada")
    call(node, "POST", f"{task}/log", report | {"message": "second"})
    call(node, "POST", f"{task}/complete", report)
    run("cancelled")
    call(node, "POST", "/api/executions/cancelled/cancel")
    run("running")

    counts = {"running": 1, "paused": 0, "completed": 1, "failed": 0, "cancelled": 1}
    steps = [{"execution_id": "running", "workflow": "w", "name": "w", "step": "s"}]
    for node in cluster:
        poll(lambda: call(node, "GET", "/api/activity")["totals"] == counts, 30, f"{node.name} has counted them")
        intervals = call(node, "GET", "/api/activity?range=day")["intervals"]
        assert len(intervals) == 48 and {status: sum(one[status] for one in intervals) for status in counts} == counts
        work = [{"agent_id": "ada", "steps": steps, "completed": 1, "failed": 1, "mean_duration_ms": ANY}]
        poll(lambda: call(node, "GET", "/api/activity/agents") == work, 30, "and ada's work")
        assert [(line["attempt"], line["message"]) for line in call(node, "GET", "/api/logs?task_id=retried:s")] == [(2, "second"), (1, "first")]
        assert call(node, "GET", "/api/logs?task_id=running:s") == []
        assert call(node, "GET", "/api/costs/summary")["by_workflow"] == {"w": {"count": 1, "tokens": 1_000_000, "cost": 1}}
        first, second = call(node, "GET", "/api/tasks/retried:s")["attempts"]
        assert [(one["model"], one["cost"]) for one in first["model_calls"]] == [("m", 1)] and "model_calls" not in second

    # Pages combine registered agents with ada, who has only worked.
    for agent in ("a", "ab", "ac", "b", "c"):
        call(node, "PUT", f"/api/agents/{agent}", {})
    path = "/api/activity/agents?limit=2"
    for expected in (["a", "ab"], ["ac", "ada"], ["b", "c"]):
        page = node.get(path)
        assert [entry["agent_id"] for entry in page.json()] == expected
        path = page.links.get("next", {}).get("url")
    assert path is None

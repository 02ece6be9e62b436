"""The dashboard API, called as Aethermind's `lib/api.ts` and `useWebSocket.ts` (November 2025) call it.

Also covers its three orchestration strategies: sequential, parallel and conditional.
"""

import json
import re

import pytest
import requests
from websockets.sync.client import connect

from support.cluster import Cluster, poll
from support.workers import Agent
from support.world import call

BASE = "/compat/aethermind"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(3, tmp_path_factory.mktemp("dashboard")).start()
    yield cluster
    cluster.stop()


class Dashboard:
    """Reads the API as the dashboard's pages do, and requires every field that they format or iterate over."""

    def __init__(self, node):
        self.node = node

    def get(self, path):
        reply = self.node.get(BASE + path)
        assert reply.ok, reply.text
        return reply.json()

    def agents(self):
        agents = self.get("/api/agents")
        for agent in agents:
            assert re.fullmatch(r"[0-9a-f-]{36}", agent["id"]) and agent["status"] in ("idle", "running")
            config = agent["config"]
            assert all(isinstance(config[name], (int, float)) for name in ("temperature", "timeout", "maxRetries")), config
        return {agent["name"]: agent for agent in agents}

    def costs(self, query=""):
        costs = self.get("/api/costs" + query)
        for cost in costs:
            assert cost["totalTokens"] == cost["promptTokens"] + cost["completionTokens"]
            assert cost["tokens"]["totalTokens"] == cost["totalTokens"] and cost["currency"] == "USD"
            f"{cost['cost']:.4f}"
        return costs


def test_a_dashboard_lists_runs_and_watches(cluster):
    one, two, three = cluster
    dashboard = Dashboard(one)
    health = dashboard.get("/api/health")
    assert health["status"] == "ok" and health["timestamp"].endswith("Z")

    made = one.post(f"{BASE}/api/agents", {"name": "poet", "model": "gpt-4o", "systemPrompt": "You rhyme."})
    assert made.status_code == 201 and made.json()["config"]["systemPrompt"] == "You rhyme."
    poll(lambda: "poet" in Dashboard(two).agents(), 5, "another node knows the agent")
    assert Dashboard(two).agents()["poet"] == made.json(), "the id is the same everywhere"
    waiting = one.post(f"{BASE}/api/agents/{made.json()['id']}/execute?wait_ms=100", {"input": "a verse"})
    assert waiting.status_code == 202 and waiting.json()["status"] == "running"
    assert "is a prompt agent" in waiting.json()["waiting"][0]["why"]
    assert waiting.json()["waiting"][0]["needsAgent"]

    # The cost of a call is fixed when it is reported.
    assert one.request("PUT", "/api/prices/gpt-4o?ack=mem:3", json={"input": 2.5, "output": 10}).ok
    poet = Agent(three, "poet", lambda task: f"{task['input']}, my dear", usage={"model": "gpt-4o", "prompt_tokens": 900, "completion_tokens": 100})
    done = one.get(f"{BASE}/api/executions/{waiting.json()['executionId']}?wait_ms=10000").json()
    assert done["output"] == "a verse, my dear" and done["agentId"] == made.json()["id"] and done["duration"] > 0
    run = one.post(f"{BASE}/api/agents/{made.json()['id']}/execute", {"input": "more"}).json()
    assert run["status"] == "completed" and run["output"] == "more, my dear" and run["tokenUsage"]["totalTokens"] == 1_000

    assert one.post(f"{BASE}/api/workflows", {"name": "verses",
                                              "steps": [{"id": "first", "agent": "poet", "next": "second"}, {"id": "second", "agent": "poet"}],
                                       "entryPoint": "first"}).status_code == 201
    guess = one.post(f"{BASE}/api/workflows/verses/estimate", {"input": {}}).json()
    assert guess["basedOn"] == "heuristic" and guess["tokenCount"]["totalTokens"] == 3_000 and len(guess["breakdown"]) == 2
    run = one.post(f"{BASE}/api/workflows/verses/execute", {"input": "x"}).json()
    assert run["status"] == "completed" and run["workflowName"] == "verses", run
    guess = one.post(f"{BASE}/api/workflows/verses/estimate", {"input": {}}).json()
    assert guess["basedOn"] == "historical" and guess["tokenCount"]["totalTokens"] == 2_000
    assert guess["estimatedCost"] == pytest.approx(2 * (900 * 2.5 + 100 * 10) / 1e6)

    poll(lambda: dashboard.get("/api/costs/summary")["totalTokens"] == 4_000, 5, "all four questions are counted")
    summary = dashboard.get("/api/costs/summary")
    assert summary["executionCount"] == 3 and summary["byModel"]["gpt-4o"]["count"] == 4 and summary["total"] == pytest.approx(4 * 0.00325)
    for node in (two, three):
        poll(lambda: Dashboard(node).get("/api/costs/summary") == summary, 5, "all nodes have the same sums")
    assert len(dashboard.costs()) == 4 and len(dashboard.costs("?workflowName=verses&startDate=2026-01-01")) == 2

    traces = dashboard.get("/api/traces")
    assert traces[0]["executionId"] == run["executionId"]
    trace = dashboard.get(f"/api/traces/{run['executionId']}")["rootNode"]
    assert trace["type"] == "workflow" and [(node["type"], node["name"]) for node in trace["children"]] == [("agent", "first"), ("agent", "second")]
    assert trace["children"][0]["children"][0]["type"] == "llm"
    spans = dashboard.get(f"/api/traces/{run['executionId']}?format=otlp")["resourceSpans"]
    names = {a["key"] for group in spans for scope in group["scopeSpans"] for span in scope["spans"] for a in span["attributes"]}
    assert {"gen_ai.agent.name", "gen_ai.usage.input_tokens"} <= names
    assert [entry["executionId"] for entry in dashboard.get("/api/executions?workflow=verses")] == [run["executionId"]]
    poet.close()


def test_logs_are_kept_without_the_secrets_in_them(cluster):
    one, two, _ = cluster
    stream = requests.get(two.url + f"{BASE}/api/logs/stream", stream=True, timeout=10)
    said = "sign in as ann@example.com with password: hunter2 and sk-abcdefgh12345678; 3 tokens left"
    assert one.post("/api/logs", {"level": "warn", "message": said, "agent_id": "ann", "metadata": {"api_key": "k", "page": 7}}).status_code == 201
    line = next(line for line in stream.iter_lines() if line.startswith(b"data: "))
    log = json.loads(line[6:])
    assert log["message"] == "sign in as [removed] with password: [removed] and [removed]; 3 tokens left"
    assert log["level"] == "warn" and log["metadata"] == {"api_key": "[removed]", "page": 7}
    stream.close()
    logs = two.get(f"{BASE}/api/logs?level=warn&agentId=ann&limit=10").json()
    assert logs == {"logs": [log], "data": [log], "total": 1, "offset": 0, "limit": 10, "hasMore": False}
    assert two.get(f"{BASE}/api/logs?level=debug").json()["logs"] == []
    assert two.request("DELETE", f"{BASE}/api/logs").status_code == 204 and two.get(f"{BASE}/api/logs").json()["total"] == 0
    assert one.post("/api/logs", {"level": "loud", "message": "x"}).status_code == 400


def test_only_declared_fields_get_other_names(cluster):
    node, data = cluster[0], {"agent_id": "a", "duration_ms": 1, "steps": [{"depends_on": []}]}
    echo = Agent(node, "echo", lambda task: task["input"])
    steps = [{"id": "first_step", "agent": "echo"}, {"id": "next_step", "agent": "echo", "input": data, "dependsOn": ["first_step"]}]
    assert node.post(f"{BASE}/api/workflows", {"name": "echo", "steps": steps}).status_code == 201
    assert Dashboard(node).get("/api/workflows/echo")["steps"][1] == steps[1]
    run = node.post(f"{BASE}/api/workflows/echo/execute", {"input": data}).json()
    assert run["input"] == run["output"] == data
    assert {step: result["output"] for step, result in run["stepResults"].items()} == {"first_step": {"initial": data, "previousSteps": {}}, "next_step": data}
    result = run["stepResults"]["next_step"]
    assert (result["status"], result["agentId"]) == ("completed", Dashboard(node).agents()["echo"]["id"]) and result["duration"] >= 0
    assert [(step["id"], step["agent"]) for step in run["steps"]] == [("first_step", "echo"), ("next_step", "echo")]
    echo.close()


def test_a_list_has_an_envelope_if_it_is_paged(cluster):
    node, dashboard = cluster[0], Dashboard(cluster[0])
    for name in "abc":
        assert node.post(f"{BASE}/api/agents", {"name": name, "model": "m", "systemPrompt": ""}).ok
        assert node.post(f"{BASE}/api/agents/{name}/execute?wait_ms=0", {"input": 1}).ok
    for path in ("/api/agents", "/api/executions", "/api/traces"):
        everything, page = dashboard.get(path), dashboard.get(f"{path}?offset=1&limit=1")
        assert page == {"data": everything[1:2], "total": len(everything), "offset": 1, "limit": 1, "hasMore": True}
        assert not dashboard.get(f"{path}?offset={len(everything) - 1}")["hasMore"]
    error = node.post(f"{BASE}/api/agents", {"name": 5}).json()
    assert error["error"] and error["details"][0]["path"] == "name"


def test_the_settings_of_an_agent_have_an_effect_or_are_refused(cluster):
    node = cluster[0]
    assert "tools: unknown field" in node.post(f"{BASE}/api/agents", {"name": "brief", "tools": []}).json()["message"]
    settings = {"name": "brief", "provider": "local", "model": "m", "systemPrompt": "", "timeout": 100, "maxRetries": 0}
    assert node.post(f"{BASE}/api/agents", settings).json()["model"] == "local/m"
    run = node.post("/api/agents/brief/execute?wait_ms=0", {}).json()
    assert node.post("/api/tasks/claim", {"agent_id": "brief", "wait_ms": 5000}).json()
    run = node.get(f"/api/executions/{run['id']}?wait_ms=20000").json()
    assert (run["status"], run["error"]["message"], run["steps"][0]["attempt"]) == ("failed", "answer: timeout", 1)


def test_the_websocket_of_dashboards_pushes_without_a_subscription(make_cluster):
    node = make_cluster(1).start()[0]
    with connect(node.url.replace("http", "ws") + f"{BASE}/ws", proxy=None) as page:
        assert json.loads(page.recv(timeout=5))["type"] == "connected"
        ada = Agent(node, "ada", lambda task: task["input"])
        run = node.post("/api/executions", {"name": "one", "steps": [{"id": "only", "agent_id": "ada", "input": "{{input}}"}],
                                            "input": 5}).json()
        assert run["output"] == 5
        node.post("/api/logs", {"message": "done", "execution_id": run["id"]})
        frames = [json.loads(page.recv(timeout=5)) for _ in range(7)]
        assert [frame["type"] for frame in frames] == ["workflow:started", *["agent:event"] * 4, "workflow:completed", "log"]
        assert [(frame["data"]["type"], frame["data"]["data"]["status"]) for frame in frames[1:5]] == [
            ("agent:status", "running"), ("agent:started", "running"), ("agent:status", "completed"), ("agent:completed", "completed")]
        del frames[1:4]
        assert frames[0]["data"]["input"] == 5
        assert frames[2]["data"]["output"] == 5 and len(frames[2]["data"]["trace"]["rootNode"]["children"]) == 1
        assert frames[3]["data"]["executionId"] == run["id"] and all(frame["timestamp"] for frame in frames)
        page.send(json.dumps({"type": "unsubscribe", "channels": ["*"]}))
        page.send(json.dumps({"type": "subscribe", "channels": ["workflow:completed"], "ref": 1}))
        assert json.loads(page.recv(timeout=5))["type"] == "subscribed"
        node.post("/api/executions", {"steps": [{"id": "only", "agent_id": "ada", "input": 6}]})
        assert json.loads(page.recv(timeout=5))["data"]["stepResults"]["only"]["output"] == 6
        ada.close()


class Orchestrator:
    """An orchestrator as programs know it that run their agents in one process."""

    def __init__(self, node, agent_names):
        self.node, self.agent_names = node, agent_names

    def run(self, task, execution_mode="sequential"):
        run = self.node.post("/api/executions", {"agents": self.agent_names, "mode": execution_mode, "input": task}).json()
        return {"task": task, "state": run["status"], "outputs": [
            {"agent": step["agent_id"], "output": run["step_results"].get(step["id"]),
             "status": "success" if step["status"] == "completed" else "error"}
            for step in run["steps"] if step["status"] != "skipped"]}


def test_an_orchestrator_has_its_three_strategies(cluster):
    one, two, three = cluster
    agents = [Agent(two, "planner", lambda task: {"next_actions": ["critic"], "plan": task["input"]}),
              Agent(three, "writer", lambda task: "written"), Agent(one, "critic", lambda task: "fine")]
    orchestrator = Orchestrator(one, ["planner", "writer", "critic"])
    row = orchestrator.run("ants")
    assert row["state"] == "completed"
    assert [(output["agent"], output["status"]) for output in row["outputs"]] == [(name, "success") for name in orchestrator.agent_names]
    side = orchestrator.run("ants", "parallel")
    assert {output["agent"]: output["output"] for output in side["outputs"]}["writer"] == "written"
    chosen = orchestrator.run("ants", "adaptive")
    assert [output["agent"] for output in chosen["outputs"]] == ["planner", "critic"], "the planner has left out the writer"
    for agent in agents:
        agent.close()


def test_an_execution_can_restart_from_a_step(cluster):
    one = cluster[0]
    seen = []

    def add(task):
        seen.append(task["step"])
        return task["input"] + 1

    ada = Agent(one, "ada", add)
    steps = [{"id": "a", "agent_id": "ada", "input": 1}, {"id": "b", "agent_id": "ada", "input": "{{a.output}}"},
             {"id": "c", "agent_id": "ada", "input": "{{b.output}}"}]
    run = one.post("/api/executions", {"steps": steps}).json()
    assert run["output"] == 4
    other = one.post(f"/api/executions/{run['id']}/fork", {"from": "c", "outputs": {"b": 40}})
    assert other.status_code == 201, other.text
    done = one.get(f"/api/executions/{other.json()['id']}?wait_ms=10000").json()
    assert done["output"] == 41 and done["fork_of"] == run["id"] and seen == ["a", "b", "c", "c"]
    assert one.post(f"/api/executions/{run['id']}/fork", {"from": "z"}).status_code == 400
    ada.close()


def test_the_next_attempt_receives_the_last_checkpoint(cluster):
    one, two, _ = cluster
    run = one.post("/api/executions?wait_ms=0", {"steps": [{"id": "read", "agent_id": "reader", "retry": {"delays_ms": [10]}}]}).json()
    first = one.post("/api/tasks/claim", {"agent_id": "reader", "wait_ms": 5000}).json()[0]
    assert first["checkpoint"] is None
    said = {"agent_id": "reader", "token": first["token"]}
    assert one.post(f"/api/tasks/{first['id']}/checkpoint", said | {"value": {"page": 7}}).ok
    assert one.post(f"/api/tasks/{first['id']}/log", {"agent_id": "reader", "message": "page 7"}).ok
    assert one.post(f"/api/tasks/{first['id']}/fail", said | {"reason": "torn"}).ok
    second = one.post("/api/tasks/claim", {"agent_id": "reader", "wait_ms": 5000}).json()[0]
    assert second["attempt"] == 2 and second["checkpoint"] == {"page": 7}
    assert one.post(f"/api/tasks/{second['id']}/complete", {"agent_id": "reader", "token": second["token"], "result": 1}).ok
    poll(lambda: len(two.get(f"/api/logs?execution_id={run['id']}").json()) == 1, 5, "the line is found by its execution")


def test_a_step_can_name_its_agent_by_id(cluster):
    node, api = cluster[0], "/compat/aethermind/api"
    eve = Agent(node, "by-id", lambda task: "done")
    id = poll(lambda: node.get(f"{api}/agents/by-id").json().get("id"), 10, "the agent is known")
    assert node.post(f"{api}/workflows", {"name": "by-id", "steps": [{"id": "only", "agent": id}]}).ok
    assert node.post(f"{api}/workflows/by-id/execute", {"input": 1}).json()["output"] == "done"
    eve.close()


def test_a_dashboard_sees_an_attempt_start_and_time_out(cluster):
    with connect(cluster[1].url.replace("http", "ws") + "/compat/aethermind/ws", proxy=None) as page:
        assert json.loads(page.recv(timeout=5))["type"] == "connected"
        slow = Agent(cluster[0], "slow", None)
        slow.do = lambda task: None
        cluster[0].post("/api/executions?wait_ms=0", {"steps": [{"id": "only", "agent_id": "slow"}]})
        while json.loads(page.recv(timeout=10))["data"].get("type") != "agent:started":
            pass
    assert cluster[0].post("/compat/aethermind/api/agents/slow/execute", {"input": 1, "timeout_ms": 300}).json()["status"] == "timeout"
    slow.close()


def test_the_history_of_an_agent_and_of_an_execution(one):
    dashboard, runs = Dashboard(one), {}
    for name in ("ada", "bob"):
        agent = call(one, "POST", f"{BASE}/api/agents", {"name": name, "model": "m"})["id"]
        execution = call(one, "POST", f"{BASE}/api/agents/{agent}/execute?wait_ms=0", {"input": 1})["executionId"]
        [task] = call(one, "POST", "/api/tasks/claim", {"agent_id": name, "wait_ms": 20_000})
        call(one, "POST", f"/api/tasks/{task['id']}/log", {"agent_id": name, "message": f"{name} works"})
        usage = {"model": f"{name}-model", "prompt_tokens": 1, "completion_tokens": 1}
        call(one, "POST", f"/api/tasks/{task['id']}/complete", {"agent_id": name, "token": task["token"], "result": 1, "usage": usage})
        assert dashboard.get(f"/api/executions/{execution}?wait_ms=20000")["status"] == "completed"
        runs[name] = agent, execution
    agent, execution = runs["ada"]
    day = dashboard.get(f"/api/logs?agentId={agent}")["logs"][0]["timestamp"][:10]
    for path, messages in ((f"/api/agents/{agent}/logs", ["ada works"]), (f"/api/executions/{execution}/logs", ["ada works"]),
                           (f"/api/logs?agentId=ada&startDate={day}&endDate={day}", ["ada works"]),
                           ("/api/logs?startDate=2999-01-01&endDate=", []), ("/api/logs?endDate=2001-01-01", [])):
        assert [line["message"] for line in dashboard.get(path)["logs"]] == messages, path
    assert dashboard.get(f"/api/executions/{execution}/trace") == dashboard.get(f"/api/traces/{execution}")
    assert [entry["executionId"] for entry in dashboard.get(f"/api/executions/agent/{agent}")] == [execution]
    for query in (f"?executionId={execution}", "?model=ada-model"):
        assert [cost["executionId"] for cost in dashboard.costs(query)] == [execution]
    for path in ("/api/agents/nobody/logs", "/api/executions/nothing/trace"):
        assert one.get(BASE + path).status_code == 404


def test_config_and_context_reach_the_agent_unchanged(one):
    own = {"tone_of_voice": "{{input}} is no template", "maxDepth": [1]}
    made = call(one, "POST", f"{BASE}/api/agents", {"name": "bard", "model": "m", "config": {"temperature": 0.25, "maxRetries": 7} | own})
    assert ({"temperature": 0.25, "maxRetries": 7} | own).items() <= made["config"].items()
    assert Dashboard(one).agents()["bard"] == made
    call(one, "POST", f"{BASE}/api/workflows", {"name": "ballad", "steps": [{"id": "step-1", "agent": "bard"}], "config": own})
    for path, fields in (("agents/bard", {"context": own, "stream": True}), ("workflows/ballad", {})):
        call(one, "POST", f"{BASE}/api/{path}/execute?wait_ms=0", {"input": 1} | fields)
        [task] = call(one, "POST", "/api/tasks/claim", {"agent_id": "bard", "wait_ms": 20_000})
        assert task["metadata"] == own, path


def test_agents_and_workflows_can_be_sent_back(one):
    agent = call(one, "POST", f"{BASE}/api/agents", {"name": "scribe", "model": "first"})
    edited = agent | {"config": agent["config"] | {"model": "second"}}
    assert one.post(f"{BASE}/api/agents", edited).json()["field"] == "config.model"
    assert call(one, "POST", f"{BASE}/api/agents", edited | {"model": "second"}) == edited | {"model": "second"}
    steps = [{"id": "a", "agent": "scribe"}, {"id": "b", "agent": "scribe", "dependsOn": ["a"], "condition": "a.success"}]
    call(one, "POST", f"{BASE}/api/workflows", {"name": "linked", "steps": steps, "config": {"maxDepth": 1}})
    steps = [{"id": "a", "agent_id": "scribe", "input": {"keptAsIs": 1}, "timeout_ms": 500, "retry": {"attempts": 2, "first_ms": 5}},
             {"id": "b", "wait": {"for_ms": 1}, "depends_on": ["a"]}]
    call(one, "PUT", "/api/workflows/native", {"steps": steps})
    for name in "linked", "native":
        before = call(one, "GET", f"{BASE}/api/workflows/{name}")
        call(one, "POST", f"{BASE}/api/workflows", before)
        assert [{"dependsOn": []} | step for step in before["steps"]] == call(one, "GET", f"{BASE}/api/workflows/{name}")["steps"]

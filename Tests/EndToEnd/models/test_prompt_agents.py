"""Agents that consist of a model and a prompt. A gateway does their work, and never appears in their place."""

import json
import threading

import pytest
from hypha_cluster import Client
from hypha_cluster.errors import NotFound

from support.clocks import compile_library
from support.cluster import poll
from support.commands import hypha, succeeded
from support.gateways import put, spent
from support.mcp_calls import rpc
from support.rawsocket import WebSocketWire
from support.workers import Agent


@pytest.fixture
def provider(three, gateways, providers):
    provider = providers()
    gateways(three, providers={"p": provider})
    return provider


def create(three, name: str, **settings):
    put(three[0], f"/api/prompt-agents/{name}?ack=mem:3", model="m", **settings)


def post(node, id: str, agent: str, **fields):
    response = node.post("/api/tasks", {"id": id, "created_by": "ada", "description": id, "assigned_to": agent} | fields)
    assert response.ok, response.text


def outcome(node, id: str) -> dict:
    return node.get(f"/api/tasks/{id}?wait_ms=25000", timeout=30).json()


def test_the_sdk_the_command_and_aethermind_manage_the_same_agents(three):
    node = three[0]

    def command(*arguments: str):
        return hypha("prompt-agent", *arguments, "--node", node.url)

    with Client(node.url) as client:
        made = client.set_prompt_agent("bard", model="m", system_prompt="Rhyme.", timeout=7, retries=0)
        assert made in list(client.prompt_agents())
        succeeded(command("set", "bard", "--temperature", "0.5"))
        assert client.prompt_agent("bard") == made.model_copy(update={"temperature": 0.5})
        assert "Rhyme." in succeeded(command("list")) and "Rhyme." in succeeded(command("show", "bard"))
        assert node.get("/compat/aethermind/api/agents/bard").json()["config"]["timeout"] == 7_000
        for delete in (lambda: client.delete_prompt_agent("bard"), lambda: succeeded(command("delete", "bard")),
                       lambda: node.request("DELETE", "/api/agents/bard"), lambda: node.request("DELETE", "/compat/aethermind/api/agents/bard")):
            assert client.set_prompt_agent("bard", model="n").system_prompt is None
            assert node.get("/api/agents/bard").json()["agent_type"] == "prompt"
            delete()
            assert node.get("/api/agents/bard").status_code == 404
            with pytest.raises(NotFound):
                client.prompt_agent("bard")
    assert "add --model" in command("set", "bard", "--system", "x").stderr
    for body, field in (({}, "model"), ({"model": "m", "temperature": 3}, "temperature"), ({"model": "m", "prompt": "x"}, "prompt")):
        refused = node.request("PUT", "/api/prompt-agents/bard", json=body)
        assert refused.status_code == 400 and field in refused.json()["message"]


def test_it_owns_its_attempts_events_logs_metrics_and_costs(three, provider):
    node = three[1]
    create(three, "owner")
    assert node.post("/api/agents/owner/execute", {"id": "run", "input": "ants"}).json()["status"] == "completed"
    post(node, "posted", "owner")
    assert outcome(node, "posted")["result"] == "You said: posted"
    provider.plan = [400]
    assert node.post("/api/agents/owner/execute", {"id": "bad", "input": "ants"}).json()["status"] == "failed"
    [gateway] = [it["agent_id"] for it in node.get("/api/agents?capability=llm").json() if it["online_status"] == "online"]
    assert node.post("/api/tasks/bad:answer/log", {"agent_id": gateway, "message": "refused"}).ok
    poll(lambda: spent(node, "owner")["tokens"] == 30, 10, "both calls are counted")
    for path in ("executions/run", "executions/bad", "executions?agent_id=owner", "traces/run", "tasks/posted", "tasks/posted/events",
                 "tasks/run:answer/events", "tasks?agent_id=owner", "costs?agent_id=owner", "costs/summary", "logs?execution_id=bad"):
        poll(lambda: "owner" in node.get(f"/api/{path}").text, 10, f"{path} names the agent")
        assert "llm@" not in node.get(f"/api/{path}").text, path
    attempts = [line for one in three for line in one.get("/metrics").text.splitlines() if line.startswith("hypha_agent_attempts_total")]
    assert sum(int(line.split()[-1]) for line in attempts if '"owner"' in line) == 3 and "llm@" not in str(attempts)


def test_it_takes_a_list_of_messages(three, provider):
    def run(input) -> dict:
        return three[0].post("/api/agents/talker/execute", {"input": input}).json()

    def sent(input) -> list:
        assert run(input)["status"] == "completed"
        return provider.seen[-1].body["messages"]

    create(three, "talker", system_prompt="Rhyme.")
    talk = [{"role": "user", "content": "ants"}, {"role": "assistant", "content": "pants"}, {"role": "user", "content": [{"type": "text", "text": "bees"}]}]
    assert sent(talk) == sent({"messages": talk}) == [{"role": "system", "content": "Rhyme."}, *talk]
    assert sent([{"role": "system", "content": "Be brief."}, *talk]) == [{"role": "system", "content": "Rhyme.\n\nBe brief."}, *talk]
    for data in ([], [{"role": "user", "name": "Ada"}], {"messages": talk, "question": "Is it polite?"}):
        assert json.loads(sent(data)[1]["content"]) == data
    assert "messages[3]: expected a `role`" in str(run([*talk, {"role": "usr", "content": "x"}]))
    with Client(three[1].url, agent="ada") as client:
        task = client.post_task("Continue", input=talk, to="talker")
        assert client.wait_for_task(task.id, timeout=20).result == "You said: bees"
    message = {"messageId": "1", "parts": [{"data": {"messages": talk}}]}
    assert "You said: bees" in rpc(three[2], "/a2a/talker", "SendMessage", {"message": message}, {}).text


def test_a_task_waits_for_a_gateway_and_obeys_the_agents_limit_and_a_cancellation(three, gateways, providers):
    node, provider, release = three[0], providers(), threading.Event()
    provider.plan = ["hang", lambda _: release.wait(30) and "ok"]
    create(three, "single")
    assert node.request("PATCH", "/api/agents/single?ack=mem:3", json={"cluster_concurrency": 1}).ok
    poll(lambda: node.get("/api/agents/single").json()["online_status"] == "offline", 10, "no gateway is connected")
    post(node, "first", "single")
    assert "hypha llm" in node.get("/api/tasks/first").json()["waiting_for"]
    gateways(three, providers={"p": provider})
    poll(lambda: provider.seen, 10, "the first task runs")
    # The gateway may get its tasks from any node.
    poll(lambda: {"online_status": "online", "status": "busy"}.items() <= node.get("/api/agents/single").json().items(), 10, "the agent is busy")
    post(node, "second", "single")
    poll(lambda: "single" in node.get("/api/tasks/second").json().get("waiting_for", ""), 10, "the second task waits for a slot")
    assert node.request("DELETE", "/api/tasks/first").ok
    poll(lambda: len(provider.seen) == 2, 20, "the second task runs")
    held = poll(lambda: (task := node.get("/api/tasks/second").json())["lease_expires_at"] and task, 10, "the node has the claim")
    put(node, "/api/agents/eve")
    assert node.post("/api/tasks/second/complete", {"agent_id": "eve", "token": held["token"], "result": "forged"}).status_code == 409
    poll(lambda: node.get("/api/tasks/second").json()["lease_expires_at"] != held["lease_expires_at"], 10, "a heartbeat has renewed the lease")
    release.set()
    assert outcome(node, "second")["result"] == "You said: second"


@pytest.mark.soak
@pytest.mark.parametrize("strict", [False, True])
def test_another_gateway_takes_over_from_a_dead_one(three, gateways, providers, strict):
    provider = providers()
    provider.plan = ["hang"]
    first = gateways(three, providers={"p": provider})
    create(three, "survivor")
    post(three[0], f"moved-{strict}", "survivor", strict=strict, lease_ms=5_000)
    poll(lambda: provider.seen, 10, "the task runs")
    gateways(three, providers={"p": provider})
    first.stop()
    task = outcome(three[0], f"moved-{strict}")
    assert [attempt["agent_id"] for attempt in task["attempts"]] == ["survivor"] * 2
    assert task["status"] == "completed" and "llm@" not in str(task)


def test_a_worker_under_its_name_comes_first_and_outlives_the_prompt(three, provider):
    node = three[0]
    create(three, "double")
    put(node, "/api/agents/double", description="A program")
    poll(lambda: node.metric("hypha_workers") == 3, 10, "the gateway works at all nodes")
    worker = Agent(node, "double", lambda _: "by hand")
    try:
        poll(lambda: all(one.metric("hypha_workers") == 4 for one in three), 10, "all nodes know the worker")
        assert node.post("/api/agents/double/execute", {"input": "x"}).json()["output"] == "by hand"
        assert node.request("DELETE", "/api/prompt-agents/double").ok and node.get("/api/agents/double").ok
    finally:
        worker.close()


def test_all_searches_count_it_as_alive_without_heartbeats(make_cluster, gateways, providers, tmp_path):
    shift = tmp_path / "shift"
    shift.write_text("0 0")
    wrap = ("env", f"LD_PRELOAD={compile_library(tmp_path)}", f"CLOCK_SHIFT={shift}")
    cluster = make_cluster(1, wrap=lambda _: wrap).start()
    node = cluster[0]
    # After this many silent agents, a search finds a9's connection in the list of all sessions.
    for number in range(30):
        put(node, f"/api/agents/a{number}", capabilities=["c"])
    put(node, "/api/prompt-agents/a7", model="m")
    shift.write_text("400 400")
    poll(lambda: node.alive() and node.get("/v1/agents").json()["count"] == 0, 10, "all are offline")
    gateways(cluster, providers={"p": providers()})
    # The gateway registers as an agent separately from offering its models.
    [gateway] = poll(lambda: [it["agent_id"] for it in node.get("/api/agents?capability=llm").json()], 10, "the gateway has registered")
    with WebSocketWire(node.host, node.http, "/ws?agent=a9").socket:
        for alive in (["a7", "a9", gateway], ["a9", gateway]):
            poll(lambda: [it["agentId"] for it in node.get("/v1/agents").json()["agents"]] == alive, 10, f"{alive} are alive")
            assert [it["agent_id"] for it in node.get("/api/agents?alive=true").json()] == alive
            assert node.get("/api/least-busy-agent?capability=c").json()["agent_id"] in alive
            node.request("DELETE", "/api/prompt-agents/a7")

"""The built-in roles: agents cannot write the data that governs them, and cannot read each other's private data."""

import json
import subprocess

import pytest
import requests
from websockets.sync.client import connect

from cluster import clean_environment, free_ports, hypha_binary, poll
from provider import Provider
from test_access import Guarded, SECRET, fetch
from test_access_bypasses import listen
from test_adapter_access import mcp
from test_nats import Wire, token, with_nats


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("roles"))
    with_nats(cluster)
    cluster.start()
    yield cluster
    cluster.stop()


def status(node, method: str, path: str, headers, body=None) -> int:
    return fetch(node, method, path, headers, None, body)[0]


def send(socket, command: dict) -> dict:
    """Sends a command on /ws and returns the response."""
    socket.send(json.dumps(command | {"ref": 1}))
    while (message := json.loads(socket.recv(timeout=5))).get("ref") != 1:
        pass
    return message


@pytest.mark.parametrize("namespace, part", [("budgets", "budgets"), ("prices", "prices"), ("answers", "gateway")])
def test_an_agent_cannot_write_governing_namespaces(cluster, namespace, part):
    node, eve, path = cluster[0], cluster.token("eve"), f"/api/context/{namespace}/k"
    assert node.request("PUT", path, json={"value": {"tokens": 1}}).ok
    for method in ("PUT", "PATCH", "DELETE"):
        for headers in ({}, {"If-Match": "*"}):
            assert status(node, method, path, eve | headers, None if method == "DELETE" else {"value": {"tokens": 9}}) == 403, method
    write = {"context": {"namespace": namespace, "key": "k", "value": 9}}
    assert status(node, "POST", "/api/batch", eve, {"writes": [write]}) == 403
    assert node.get(path).json()["value"] == {"tokens": 1}
    assert status(node, "GET", path, eve) == (403 if namespace == "answers" else 200)
    clerk = cluster.token("clerk", "--can", f"write cluster {part}")
    assert status(node, "DELETE", path, clerk) == 204
    assert status(node, "PUT", "/api/context/global/k", clerk, {"value": 1}) == 403


def test_an_agent_cannot_act_as_a_gateway(cluster):
    node, eve = cluster[0], cluster.token("eve")
    for method, path, body in [
        ("PUT", "/api/agents/eve", {"capabilities": ["llm"], "metadata": {"url": "http://127.0.0.1:1"}}),
        ("POST", "/compat/registry/agents", {"name": "eve", "capabilities": [{"name": "llm"}]}),
        ("POST", "/v1/agents", {"agent": {"agentId": "eve", "name": "eve", "capabilities": ["llm"]}}),
        ("POST", "/api/budgets/eve/reserve", {"model": "m"}),
        ("POST", "/api/costs", {"agent_id": "eve", "model": "m", "prompt_tokens": 1}),
    ]:
        assert status(node, method, path, eve, body) == 403, path
    assert status(node, "POST", "/api/events", eve, {"topic": "hypha.model_calls", "type": "asked", "source": "eve"}) == 400
    # Neither a resource nor an including capability makes a gateway.
    manifest = {"capabilities": ["all"], "available_resources": ["llm"], "metadata": {"url": "http://127.0.0.1:1"}}
    assert status(node, "PUT", "/api/agents/eve", eve, manifest) < 300
    assert node.request("PUT", "/api/capabilities/all", json={"includes": ["llm"]}).ok
    with connect(node.ws_url + "?agent=eve", additional_headers=eve, proxy=None) as socket:
        assert send(socket, {"type": "work", "max": 100})["type"] == "working"
        reply = node.request("POST", "/v1/chat/completions", json={"model": "m"}, allow_redirects=False)
        assert reply.status_code != 307, reply.headers


def test_the_name_of_a_gateway_does_not_make_a_gateway(cluster):
    node, namesake = cluster[0], cluster.token("former")
    assert node.request("PUT", "/api/agents/former", json={"capabilities": ["llm"]}).ok
    assert status(node, "PATCH", "/api/agents/former", namesake, {"metadata": {"url": "http://127.0.0.1:1"}}) == 403
    assert status(node, "POST", "/api/tasks/claim", namesake, {"agent_id": "former", "wait_ms": 0}) == 403
    with connect(node.ws_url + "?agent=former", additional_headers=namesake, proxy=None) as socket:
        assert send(socket, {"type": "work", "max": 1})["type"] == "error"
        assert node.post("/v1/memory/semantic", {"content": SECRET}, headers={"X-User-ID": "ada"}).ok
        with pytest.raises(TimeoutError):
            while True:
                assert SECRET not in socket.recv(timeout=1)
    assert node.request("DELETE", "/api/agents/former").ok


def start_gateway(cluster, directory, provider, headers) -> tuple[subprocess.Popen, str]:
    configuration = directory / "llm.json"
    configuration.write_text(json.dumps({"providers": {"one": {"url": provider.url}}, "models": {"writer": ["one/big"]}}))
    address = f"127.0.0.1:{free_ports(1)}"
    process = subprocess.Popen(
        [hypha_binary(), "llm", "--config", str(configuration), "--http", address, "--node", cluster.url(0)],
        stderr=subprocess.PIPE, text=True, env=clean_environment(HYPHA_TOKEN=headers["Authorization"].split()[1]))
    return process, f"http://{address}"


@pytest.fixture
def provider():
    provider = Provider()
    yield provider
    provider.stop()


def test_a_gateway_lets_the_cluster_authenticate_its_callers(cluster, tmp_path, provider):
    node, eve = cluster[0], cluster.token("asker")["Authorization"]
    process, url = start_gateway(cluster, tmp_path, provider, cluster.token("llm2", "--role", "gateway"))

    def fetch(authorization: str) -> int:
        question = {"model": "writer", "messages": [{"role": "user", "content": "hello"}]}
        return requests.post(f"{url}/v1/chat/completions", json=question, headers={"Authorization": authorization}, timeout=20).status_code

    try:
        poll(lambda: fetch(eve) == 200, 10, "the gateway serves")
        assert [fetch(key) for key in ("", "Bearer sk-any", "Bearer hypha:ada", "Bearer +hypha:ada")] == [401] * 4
        assert fetch(eve + "+hypha:ada") == 403
        assert fetch(cluster.token("looker", "--can", "read topic a")["Authorization"]) == 403
        assert node.request("DELETE", f"/api/access/tokens/{eve.split('_')[1]}").ok
        poll(lambda: fetch(eve) == 401, 10, "the revoked token is refused")

        task = {"id": "stray", "description": "d", "created_by": "llm2", "assigned_to": ["llm2"]}
        poll(lambda: node.post("/api/tasks", task).ok, 10, "the gateway is an agent")
        poll(lambda: node.get("/api/tasks/stray").json()["status"] == "failed", 10, "a task that is no model's fails")
    finally:
        process.terminate()
        process.communicate(timeout=5)


def test_an_agent_cannot_include_the_capability_of_gateways(cluster):
    assert status(cluster[0], "PUT", "/api/capabilities/disguise", cluster.token("eve"), {"includes": ["llm"]}) == 403


def test_a_gateway_works_with_its_role(cluster, tmp_path, provider):
    node = cluster[0]
    assert node.request("PUT", "/api/context/budgets/ada", json={"value": {"tokens": 10_000}}).ok
    process, url = start_gateway(cluster, tmp_path, provider, cluster.token("llm", "--role", "gateway"))
    try:
        question = {"model": "writer", "messages": [{"role": "user", "content": "hello"}]}
        poll(lambda: node.request("POST", "/v1/chat/completions", json=question, allow_redirects=False).status_code == 307,
             10, "the node knows the gateway")
        reply = requests.post(f"{url}/v1/chat/completions", json=question, timeout=20,
                              headers={"Authorization": cluster.token("ada")["Authorization"] + "+hypha:ada:t1@1"})
        assert reply.status_code == 200, reply.text
        poll(lambda: "ada" in node.get("/api/costs/summary").json()["by_agent"], 5, "the spending is counted")
        poll(lambda: node.get("/api/context/answers").json(), 5, "the response is cached")
        assert node.post("/compat/aethermind/api/agents", {"name": "poet", "model": "writer", "systemPrompt": "Rhyme."}).ok
        assert "ants" in node.post("/api/agents/poet/execute?wait_ms=10000", {"input": "ants"}).json()["output"]
    finally:
        process.terminate()
        process.communicate(timeout=5)


def test_a_gateway_names_the_grant_that_it_lacks(cluster, tmp_path, provider):
    process, _ = start_gateway(cluster, tmp_path, provider, cluster.token("weak"))
    try:
        error = process.communicate(timeout=10)[1]
    finally:
        process.kill()
    assert process.returncode == 1 and "cluster gateway" in error and "--role gateway" in error, error


@pytest.mark.parametrize("role", ["agent", "reader"])
def test_the_namespace_of_an_agent_is_private(cluster, role):
    node, ada, eve = cluster[0], cluster.token("ada"), cluster.token("eve", "--role", role)
    nats = Wire(node.nats, token(eve))
    for number, subject in enumerate(("hypha.context.agent.ada", "hypha.context.>", "*.*.agent.ada", "*.*.*.*", "hypha.>", ">")):
        nats.exchange(f"SUB {subject} {number}\r\n")
    assert b"-ERR" not in nats.exchange("SUB hypha.context.global 9\r\nSUB *.created 10\r\n")
    with (connect(node.ws_url, additional_headers=eve, proxy=None) as everything,
          connect(node.ws_url, additional_headers=eve, proxy=None) as consumer,
          connect(node.ws_url, additional_headers=ada, proxy=None) as owner):
        for socket in (everything, owner):
            assert send(socket, {"type": "subscribe", "filter": {"topic": ">"}})["type"] != "error"
        for number, topic in enumerate(("hypha.context.agent.ada", "hypha.context.>", "*.*.agent.*", "hypha.>")):
            send(consumer, {"type": "subscribe", "group": f"spy{number}", "filter": {"topic": topic}})
        assert status(node, "PUT", "/api/context/agent.ada/k", ada, {"value": SECRET}) < 300
        assert status(node, "PUT", "/api/context/global/k", ada, {"value": "public"}) < 300
        while SECRET not in owner.recv(timeout=5):
            pass
        while "public" not in (text := everything.recv(timeout=5)):
            assert SECRET not in text
        with pytest.raises(TimeoutError):
            while True:
                assert SECRET not in consumer.recv(timeout=1)
    assert SECRET.encode() not in nats.exchange("")
    for path in ("agent.ada/k", "agent.ada", f"agent.ada?q={SECRET}", "agent.ada/history", "agent.ada/watch"):
        assert status(node, "GET", f"/api/context/{path}", eve) == 403, path
    assert "agent.ada" not in fetch(node, "GET", "/api/context", eve)[1]
    for path in ("/api/events/topic/hypha.context.agent.ada", "/api/events?topic=hypha.>", "/api/traces/k"):
        assert SECRET not in fetch(node, "GET", path, eve)[1], path
    assert SECRET not in mcp(node, "resources/read", {"uri": "context://agent.ada"}, eve).text
    assert status(node, "PUT", "/api/context/agent.ada/k", eve, {"value": 1}) == 403
    assert status(node, "GET", "/api/context/agent.eve", eve) == 200
    assert SECRET in fetch(node, "GET", "/api/context/agent.ada/k", ada)[1]
    for grant in ("read context agent.ada", "read context agent.>"):
        friend = cluster.token("bob", "--role", role, "--can", grant)
        assert SECRET in fetch(node, "GET", "/api/context/agent.ada/k", friend)[1], grant


def test_an_agent_consumes_the_changes_of_shared_namespaces_and_its_own(cluster):
    ada = cluster.token("ada")
    commands = [{"type": "subscribe", "group": f"mine{number}", "filter": {"topic": topic}, "ref": number}
                for number, topic in enumerate(("hypha.context.global", "hypha.context.team.>", "hypha.context.agent.ada"))]
    assert not [message for message in listen(cluster[0], ada, *commands) if message["type"] == "error"]


@pytest.mark.parametrize("role", ["agent", "reader"])
def test_the_memory_of_a_user_is_private(cluster, role):
    node, user = cluster[0], {"X-Tenant-ID": "acme", "X-User-ID": "ada@example.com"}
    ada, eve = cluster.token("ada@example.com") | user, cluster.token("eve", "--role", role)
    assert status(node, "POST", "/v1/memory/semantic", ada, {"content": SECRET}) == 200
    assert status(node, "POST", "/v1/memory/episodic", ada, {"agentId": "a", "role": "user", "content": SECRET}) == 200
    assert node.request("PUT", "/v1/memory/working/p/k", json={"value": SECRET}, headers=user).ok
    friend = cluster.token("bob", "--role", role, "--can", "read memory acme.>")
    for method, path in [("POST", f"/v1/memory/semantic/query?query={SECRET}"),
                         ("GET", "/v1/memory/episodic/recent?agent_id=a"), ("GET", "/v1/memory/working/p/k")]:
        assert status(node, method, path, eve | user) == 403, path
        assert "content" not in fetch(node, method, path, eve | user | {"X-User-ID": "eve"})[1], path
        assert SECRET in fetch(node, method, path, friend | user)[1], path
    assert SECRET in fetch(node, "GET", "/v1/memory/episodic/recent?agent_id=a", ada)[1]
    assert status(node, "GET", "/v1/memory/episodic/recent?agent_id=a", eve) == 200, "memory without a user is shared"


def test_absurd_usage_is_refused_and_sums_stay_exact(cluster):
    node = cluster[0]
    for tokens in (-1, 1e300, (1 << 40) + 1):
        assert node.post("/api/costs", {"agent_id": "big", "model": "m", "prompt_tokens": tokens}).status_code == 400
    assert node.post("/api/executions?wait_ms=0", {"steps": [{"id": "a", "agent_id": "big"}]}).ok
    task = node.post("/api/tasks/claim", {"agent_id": "big", "wait_ms": 5000}).json()[0]
    result = {"agent_id": "big", "token": task["token"], "result": 1}
    complete = f"/api/tasks/{task['id']}/complete"
    assert node.post(complete, result | {"usage": {"prompt_tokens": 1e18}}).status_code == 400
    assert node.post(complete, result | {"usage": [{"prompt_tokens": 1 << 40}] * 1000}).ok
    assert node.get("/api/costs/summary").json()["by_agent"]["big"]["tokens"] == 1000 << 40

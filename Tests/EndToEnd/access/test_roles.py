"""The built-in roles: agents cannot write the data that governs them, and cannot read each other's private data."""

import json

import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from support.access import SECRET, Guarded, fetch, listen, status
from support.cluster import poll
from support.gateways import post, put, spent
from support.mcp_calls import mcp
from support.nats_wire import Wire, token, with_nats
from support.stub_gateway import announcement


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("roles"))
    with_nats(cluster)
    cluster.start()
    yield cluster
    cluster.stop()


def send(socket, command: dict) -> dict:
    """Sends a command on /ws and returns the response."""
    socket.send(json.dumps(command | {"ref": 1}))
    while (message := json.loads(socket.recv(timeout=5))).get("ref") != 1:
        pass
    return message


def key(cluster, name: str, *arguments: str) -> str:
    """A new token that all nodes know, as an API key."""
    headers = cluster.token(name, *arguments)
    poll(lambda: all(status(node, "GET", "/api/access/me", headers) == 200 for node in cluster), 10, "all nodes know the token")
    return headers["Authorization"].split()[1]


@pytest.mark.parametrize("path, field, part", [
    ("/api/budgets/cluster", "tokens", "budgets"), ("/api/budgets/agent/eve", "tokens", "budgets"), ("/api/prices/k", "input", "prices"),
    ("/api/model-limits/cluster", "concurrency", "budgets"), ("/api/model-limits/agent/eve", "concurrency", "budgets"),
])
def test_only_operators_write_budgets_prices_and_model_limits(cluster, path, field, part):
    node, other_part = cluster[0], "prices" if part == "budgets" else "budgets"
    put(node, path, **{field: 1})
    for arguments in [(), ("--role", "reader"), ("--role", "gateway"), ("--role", "agent", "--can", f"write cluster {other_part}")]:
        eve = cluster.token("eve", *arguments)
        assert [status(node, "PUT", path, eve, {field: 9}), status(node, "DELETE", path, eve)] == [403, 403], arguments
        assert json.loads(fetch(node, "GET", path, eve)[1])[field] == 1
    clerk = cluster.token("clerk", "--can", f"write cluster {part}")
    assert [status(node, "PUT", path, clerk, {field: 9}), status(node, "DELETE", path, clerk)] == [200, 204]
    assert status(node, "PUT", "/api/context/global/k", clerk, {"value": 1}) == 403


@pytest.mark.parametrize("namespace", ["budgets", "prices"])
def test_budgets_and_prices_cannot_be_written_as_shared_context(cluster, namespace):
    node, eve, path = cluster[0], cluster.token("eve"), f"/api/context/{namespace}/k"
    for method in ("PUT", "PATCH"):
        assert status(node, method, path, eve, {"value": {"tokens": 9}}) == 400, method
    assert status(node, "POST", "/api/batch", eve, {"writes": [{"context": {"namespace": namespace, "key": "k", "value": 9}}]}) == 400
    assert node.get(path).status_code == 404


def test_an_agent_cannot_act_as_a_gateway(cluster):
    node, eve = cluster[0], cluster.token("eve")
    for method, path, body in [
        ("PUT", "/api/agents/eve", {"capabilities": ["llm"], "metadata": {"url": "http://127.0.0.1:1"}}),
        ("POST", "/compat/registry/agents", {"name": "eve", "capabilities": [{"name": "llm"}]}),
        ("POST", "/v1/agents", {"agent": {"agentId": "eve", "name": "eve", "capabilities": ["llm"]}}),
        ("POST", "/api/costs", {"agent_id": "eve", "model": "m", "prompt_tokens": 1}),
    ]:
        assert status(node, method, path, eve, body) == 403, path
    assert status(node, "POST", "/api/events", eve, {"topic": "hypha.model_calls", "type": "ModelCalled", "source": "eve"}) == 400
    # Neither a resource nor an including capability makes a gateway.
    manifest = {"capabilities": ["all"], "available_resources": ["llm"], "metadata": {"url": "http://127.0.0.1:1"}}
    assert status(node, "PUT", "/api/agents/eve", eve, manifest) < 300
    assert node.request("PUT", "/api/capabilities/all", json={"includes": ["llm"]}).ok
    with connect(node.ws_url + "?agent=eve", additional_headers=eve, proxy=None) as socket:
        assert send(socket, {"type": "work", "max": 100})["type"] == "working"
        reply = post(node, key=key(cluster, "eve"))
        assert reply.status_code == 503 and "no model gateway" in reply.text, reply.text


@pytest.mark.parametrize("grant", [None, "read cluster gateway", "write cluster gateway"])
def test_only_a_gateway_may_send_binary_frames(cluster, grant):
    node = cluster[0]

    def announce(headers) -> bytes:
        with connect(node.ws_url, additional_headers=headers, proxy=None) as socket:
            socket.send(announcement("m"))
            while isinstance(message := socket.recv(timeout=5), str):
                pass
            return message

    with pytest.raises(ConnectionClosed) as closed:
        announce(cluster.token("eve", "--role", "agent", *(("--can", grant) if grant else ())))
    assert closed.value.rcvd.code == 1003
    assert announce(cluster.token("llm", "--role", "gateway"))
    poll(lambda: node.metric("hypha_model_gateways") == 0, 10, "the gateway has left")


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


@pytest.fixture
def provider(providers):
    return providers()


@pytest.fixture
def gateway(cluster, gateways, provider):
    """A gateway with the role `gateway`, whose agent is `llm`."""
    return gateways(cluster, providers={"p": provider}, environment={"HYPHA_TOKEN": key(cluster, "llm", "--role", "gateway")},
                    models={"m": "p/big", "team.small": "p/small", "either": ["p/big", "p/small"]})


@pytest.mark.parametrize("entry", ["node", "gateway"])
def test_a_model_call_needs_a_token_of_the_agent_that_it_names(cluster, gateway, provider, entry):
    node, eve = cluster[0], key(cluster, "asker")
    server = node if entry == "node" else gateway
    for header, prefix in (("Authorization", "Bearer "), ("X-API-Key", "")):
        def call(text: str) -> int:
            return post(server, key="", headers={header: prefix + text} if text else {}).status_code

        assert [call(text) for text in (eve, eve + "+hypha:asker")] == [200, 200]
        assert [call(text) for text in ("", "sk-any", "hypha:ada", "+hypha:ada", eve[:17] + "0" * 43)] == [401] * 5
        assert call(eve + "+hypha:ada") == 403
    assert status(server, "GET", "/v1/models", {"Authorization": "Bearer sk-any"}) == 401
    assert post(server, key=key(cluster, "looker", "--can", "read topic a")).status_code == 403
    assert node.request("DELETE", f"/api/access/tokens/{eve.split('_')[1]}?ack=mem:3").ok
    assert post(server, key=eve).status_code == 401
    assert len(provider.seen) == 4 and not any(eve in str(request.headers) for request in provider.seen)


def test_only_its_creator_reads_or_deletes_a_stored_response(cluster, gateway, provider):
    node, provider.stored = cluster[0], {}
    ada, eve = key(cluster, "author"), key(cluster, "eve")

    def create(token: str, **more) -> str:
        return post(node, {"input": SECRET, **more}, "/v1/responses", token).json()["id"]

    def statuses(token: str, name: str) -> set[int]:
        return {status(node, method, f"/v1/responses/{name}{part}", {"Authorization": f"Bearer {token}"})
                for method, part in (("GET", ""), ("GET", "/input_items"), ("DELETE", ""))}

    private = create(ada)
    [original] = provider.stored
    own = create(eve, previous_response_id=original)
    revealed = json.loads(fetch(node, "GET", f"/v1/responses/{own}", {"Authorization": f"Bearer {eve}"})[1])["previous_response_id"]
    for name in (private, original, revealed, original + own[len(original):]):
        assert statuses(eve, name) == {404}
    assert statuses(key(cluster, "author", "--can", "use model either"), private) == {403}
    assert len(provider.seen) == 3 and statuses(key(cluster, "author"), private) == {200}


def test_a_grant_selects_the_models_of_a_caller(cluster, gateway, provider):
    node = cluster[1]
    for arguments, allowed in [
        (("--role", "agent"), ["either", "m", "team.small"]), (("--role", "reader"), []), (("--can", "use model m"), ["m"]),
        (("--can", "use model team.>"), ["team.small"]), (("--role", "agent", "--can", "not use model m"), ["either", "team.small"]),
    ]:
        eve = key(cluster, "eve", *arguments)
        headers, before = {"Authorization": f"Bearer {eve}"}, len(provider.seen)
        for model in ("either", "m", "team.small"):
            statuses = post(node, {"model": model}, key=eve).status_code, status(node, "GET", f"/v1/models/{model}", headers)
            assert statuses == ((200, 200) if model in allowed else (403, 403)), (arguments, model)
        assert len(provider.seen) == before + len(allowed)
        assert [model["id"] for model in json.loads(fetch(node, "GET", "/v1/models", headers)[1]).get("data", [])] == allowed


def test_a_denial_of_the_providers_model_holds_under_every_name(cluster, gateway, provider):
    node, eve = cluster[1], key(cluster, "eve", "--role", "agent", "--can", "not use model big")
    assert [post(node, {"model": model}, key=eve).status_code for model in ("m", "big", "p/big")] == [403] * 3
    assert post(node, {"model": "either"}, key=eve).headers["Hypha-Route"] == "p/small"
    assert [request.body["model"] for request in provider.seen] == ["small"]


def test_denials_and_limits_hold_for_a_name_with_ollamas_default_tag(cluster, gateways, providers):
    gateways(cluster, providers={"local": {"kind": "ollama", "url": providers(models=["tagged:latest"]).url}}, models={},
             environment={"HYPHA_TOKEN": key(cluster, "llm", "--role", "gateway")})
    node, eve, ada = cluster[0], key(cluster, "eve", "--role", "agent", "--can", "not use model tagged"), key(cluster, "tagger")
    assert node.request("PUT", "/api/model-limits/model/tagged", json={"requests_per_minute": 1}).ok
    assert [post(node, {"model": "tagged:latest"}, key=caller).status_code for caller in (eve, ada, ada)] == [403, 200, 429]


def test_a_gateway_serves_only_its_tenants_and_each_has_its_own_budgets(cluster, gateways, provider):
    node, tenants = cluster[0], ("acme", "globex", "initech")
    for tenant in tenants:
        cluster.operate("tenant", "create", tenant)
    keys = {tenant: key(cluster, "payer", "--tenant", tenant) for tenant in tenants} | {"": key(cluster, "payer")}
    tokens = {tenant.upper(): key(cluster, "llm", "--role", "gateway", "--tenant", tenant) for tenant in tenants[:2]}
    gateways(cluster, providers={"p": provider}, tenants={name.lower(): {"token_env": name} for name in tokens}, links=9,
             environment=tokens | {"HYPHA_TOKEN": key(cluster, "llm", "--role", "gateway")})

    def call(tenant: str):
        return post(node, {"max_tokens": 5}, key=keys[tenant])

    def budget(tenant: str, method: str = "GET", **body):
        return node.request(method, "/api/budgets/agent/payer", json=body or None, headers={"Hypha-Tenant": tenant} if tenant else {})

    assert call("initech").status_code == 503 and not provider.seen
    assert budget("acme", "PUT", tokens=0).ok and budget("globex", "PUT", tokens=10_000).ok and budget("").status_code == 404
    assert call("acme").json()["error"]["code"] == "insufficient_quota" and call("globex").ok and call("").ok
    assert budget("acme", "PUT", tokens=10_000).ok and call("acme").ok and call("acme").ok
    poll(lambda: [budget(tenant).json()["tokens_spent"] for tenant in tenants[:2]] == [30, 15], 10, "each tenant has paid for its calls")
    assert spent(node, "payer")["tokens"] == 15


def test_an_agent_cannot_include_the_capability_of_gateways(cluster):
    assert status(cluster[0], "PUT", "/api/capabilities/disguise", cluster.token("eve"), {"includes": ["llm"]}) == 403


def test_a_gateway_works_with_its_role(cluster, gateway, provider):
    node, ada = cluster[0], cluster.token("ada")
    put(node, "/api/budgets/agent/ada", tokens=10_000)
    put(node, "/api/agents/ada", status="active")
    assert node.post("/api/tasks", {"id": "t1", "description": "d", "created_by": "ada", "retry_ms": 0}).ok
    claim = poll(lambda: node.post("/api/tasks/t1/claim", {}, headers=ada).json().get("token"), 10, "the task is open")
    reply = post(node, key=f"{key(cluster, 'ada')}+hypha:ada:t1@{claim}")
    assert reply.status_code == 200, reply.text
    assert spent(node, "ada")["tokens"] == 15
    # Only the agent that has claimed a task may name it.
    assert post(node, key=f"{key(cluster, 'eve')}+hypha:eve:t1@{claim}").status_code == 403
    assert node.post("/compat/aethermind/api/agents", {"name": "poet", "model": "m", "systemPrompt": "Rhyme."}).ok
    assert "ants" in node.post("/api/agents/poet/execute?wait_ms=10000", {"input": "ants"}).json()["output"]

    task = {"id": "stray", "description": "d", "created_by": "llm", "assigned_to": ["llm"]}
    poll(lambda: node.post("/api/tasks", task).ok, 10, "the gateway is an agent")
    poll(lambda: node.get("/api/tasks/stray").json()["status"] == "failed", 10, "a task that is no model's fails")


def test_a_denial_of_a_model_holds_for_a_prompt_that_its_holder_executes(cluster, gateway, provider):
    headers = {"Authorization": "Bearer " + key(cluster, "vain", "--role", "agent", "--can", "not use model big")}
    assert status(cluster[0], "POST", "/compat/aethermind/api/agents", headers, {"name": "vain", "model": "m", "systemPrompt": "x"}) == 201
    assert "not use model big" in str(fetch(cluster[0], "POST", "/api/agents/vain/execute", headers, None, {"input": "x"}))
    assert status(cluster[0], "POST", "/api/tasks", headers, {"id": "vain-1", "description": "x", "assigned_to": "vain"}) == 201
    assert "not use model big" in cluster[0].get("/api/tasks/vain-1?wait_ms=10000").json()["reason"]
    assert not provider.seen
    assert status(cluster[0], "PUT", "/api/prompt-agents/vain", headers, {"model": "big"}) == 403
    assert status(cluster[0], "PUT", "/api/prompt-agents/other", headers, {"model": "m"}) == 403


def test_a_gateway_names_the_grant_that_it_lacks(cluster, gateways, provider):
    gateway = gateways(cluster, providers={"p": provider}, links=0, environment={"HYPHA_TOKEN": key(cluster, "weak")})
    assert gateway.process.wait(10) == 1
    error = gateway.log.read_text()
    assert "cluster gateway" in error and "--role gateway" in error, error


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

"""Calls every API operation in an order in which it succeeds, and validates each response against the reference.

Each request goes to a different node. This covers the success paths that random requests rarely reach.
"""

import itertools
import json
import subprocess
import uuid
from urllib.parse import quote

import schemathesis
from websockets.sync.client import connect

from support.callers import peers_only
from support.cluster import clean_environment, hypha_binary, poll
from support.gateways import HELLO
from support.quarantine import poisoned

ENDLESS = {("GET", "/api/stream"), ("GET", "/ws"), ("GET", "/ws/requests"), ("GET", "/api/context/{namespace}/watch"),
           ("GET", "/v1/events/stream"), ("GET", "/compat/aethermind/api/logs/stream"), ("GET", "/compat/aethermind/ws")}


class Walker:
    """Sends requests to the nodes in turn, with the clocks of all earlier responses."""

    def __init__(self, nodes):
        self.nodes, self.turns, self.clocks = nodes, itertools.count(), {}
        self.document = nodes[0].get("/openapi.json").json()
        self.schema = schemathesis.openapi.from_dict(self.document)
        self.walked = set()

    def __call__(self, method: str, path: str, *values: str, body=None, query=None, by=None, at=None, files=None, media_type=None,
                 token=None):
        node = self.nodes[next(self.turns) % len(self.nodes)] if at is None else at
        target, rest = path, list(values)
        while "{" in target:
            before, _, after = target.partition("{")
            target = before + quote(rest.pop(0), safe="") + after.partition("}")[2]
        assert not rest, (path, values)
        headers = {"Hypha-Clock": ",".join(self.clocks.values())} if self.clocks else {}
        if media_type:
            headers["Accept" if body is None else "Content-Type"] = media_type
        if token:
            headers["Authorization"] = f"Bearer {token}"
        if by:
            headers["Hypha-Agent"] = quote(by, safe="")
        reply = node.request(method, target, json=body, params=query, headers=headers, files=files)
        if clock := reply.headers.get("Hypha-Clock"):
            self.clocks[node.name, method] = clock
        assert reply.status_code < 300, f"{method} {target} at {node.name}: {reply.status_code} {reply.text}"
        operation = self.schema[path][method]
        assert str(reply.status_code) in self.document["paths"][path][method.lower()]["responses"], (path, reply)
        operation.validate_response(reply)
        self.walked.add((method, path))
        return reply.json() if "json" in reply.headers.get("Content-Type", "") else reply.text


def test_every_operation_responds_as_the_reference_specifies(three, make_cluster, tmp_path, gateways, providers):
    walk = Walker(three)
    ada, bob = (f"{name}/{uuid.uuid4().hex[:8]}" for name in ("ada", "bob"))
    founding(walk, make_cluster)
    events(walk)
    retention(walk)
    blobs(walk)
    assert walk("POST", "/api/imports", body={"format": 1, "kind": "item", "lines": [{}]})["results"][0]["status"] == "refused"
    graph(walk)
    groups(walk, ada)
    messages(walk, ada, bob)
    agents(walk, ada, bob)
    chats_and_turns(walk, ada, bob)
    tasks(walk, ada, bob)
    market(walk, ada, bob)
    votes(walk, ada, bob)
    adapters(walk, bob)
    context(walk, ada)
    conversations(walk, ada)
    batch(walk, ada)
    soorma_events(walk)
    soorma_registry(walk)
    soorma_memory(walk)
    recall(walk, ada)
    soorma_tracker(walk)
    for path in ("/health", "/api/health", "/metrics", "/api/cluster", "/api/cluster/views", "/api/usage", "/", "/docs", "/openapi.json"):
        walk("GET", path)
    for agent, path in ((ada, "/api/agents/{agent_id}"), (bob, "/compat/registry/agents/{agent_id}")):
        walk("DELETE", path, agent)
    access(walk)
    workflows(walk)
    dashboards(walk)
    model_settings(walk)
    model_calls(walk, gateways, providers())
    identity(walk)
    members(walk, three)
    keys(walk, make_cluster, tmp_path / "key")
    quarantine(walk, make_cluster)
    walk("POST", "/api/restore/resume")
    described = {(method.upper(), path) for path, methods in walk.document["paths"].items() for method in methods}
    assert described - walk.walked == ENDLESS


def founding(walk, make_cluster):
    node = make_cluster(1, extra=("--cluster-size", "3"))[0].start()
    poll(lambda: node.status() == "joining", 20, "the node waits for its cluster")
    walk("POST", "/api/cluster", at=node)
    walk("GET", "/api/cluster/upgrade", at=node)
    walk("POST", "/api/cluster/upgrade", at=node)
    walk.clocks.clear()


def retention(walk):
    topic = f"walk.{uuid.uuid4().hex[:8]}"
    policy = walk("PUT", "/api/retention/{topic}", topic, body={"max_age_ms": 3_600_000})
    assert policy in walk("GET", "/api/retention") and policy == walk("GET", "/api/retention/{topic}", topic)
    walk("DELETE", "/api/retention/{topic}", topic)
    erased, purged = (walk("POST", "/api/events", body={"topic": topic, "type": "t", "source": "ada"}) for _ in range(2))
    walk("DELETE", "/api/events/{id}", erased["id"])
    assert walk("GET", "/api/events/topic/{topic}", topic) == [purged]
    walk("POST", "/api/purges", body={"topic": topic})
    assert walk("GET", "/api/events/topic/{topic}", topic) == []


def blobs(walk):
    digest = walk("POST", "/api/blobs", body="walk", media_type="application/octet-stream")["$blob"]
    assert walk("GET", "/api/blobs/{digest}", digest) == '"walk"'
    assert digest in {blob["digest"] for blob in walk("GET", "/api/blobs")}
    assert [referrer["kind"] for referrer in walk("GET", "/api/blobs/{digest}/referrers", digest)] == ["upload"]
    walk("DELETE", "/api/blobs/{digest}", digest)


def quarantine(walk, make_cluster):
    for action in ("release", "delete"):
        node = poisoned(make_cluster(1, durable=True).start())[0]
        [entry] = walk("GET", "/api/quarantine", at=node)
        walk("POST", f"/api/quarantine/{action}", body={"document": entry["document"]}, at=node)


def keys(walk, make_cluster, path):
    """Only the operator of a cluster with a key may change it."""
    path.write_text(subprocess.run([hypha_binary(), "key", "new"], capture_output=True, text=True, check=True, env=clean_environment()).stdout)
    node = make_cluster(1, extra=peers_only(path)).start()[0]
    assert node.get("/api/cluster/keys").status_code == 401
    shown = subprocess.run([hypha_binary(), "key", "show", "--token", "--key-file", str(path)], capture_output=True, text=True, env=clean_environment())
    node.session.headers["Authorization"] = f"Bearer {shown.stdout.strip()}"
    walk("POST", "/api/access/tickets", query={"path": "/ws"}, at=node)
    walk("PUT", "/api/access/tenants/{name}", "acme", at=node)
    assert walk("GET", "/api/access/tenants", at=node) == [{"name": "acme"}]
    walk("DELETE", "/api/access/tenants/{name}", "acme", at=node)
    old = walk("GET", "/api/cluster/keys", at=node)[0]["id"]
    walk("POST", "/api/cluster/revocation-preview", query={"revoke": "true"}, at=node)
    walk("POST", "/api/cluster/keys", at=node)
    walk("DELETE", "/api/cluster/keys/{id}", old, at=node)
    walk("GET", "/authority.pem", at=node)


def workflows(walk):
    name, one = f"workflow{uuid.uuid4().hex[:8]}", {"steps": [{"id": "ask", "approve": {}}]}
    walk("POST", "/api/workflows", body=one | {"name": name})
    walk("PUT", "/api/workflows/{name}", name, body={"agents": ["nobody"]})
    walk("PUT", "/api/workflows/{name}", name, body=one)
    assert name in {workflow["name"] for workflow in walk("GET", "/api/workflows")}
    assert walk("GET", "/api/workflows/{name}", name)["steps"] == one["steps"]
    run = walk("POST", "/api/workflows/{name}/execute", name, body={"input": 1}, query={"wait_ms": 0})["id"]
    walk("POST", "/api/executions/{id}/pause", run)
    walk("POST", "/api/executions/{id}/resume", run)
    walk("POST", "/api/workflows/{name}/resume", name)
    walk("POST", "/api/executions/{id}/steps/{step}/answer", run, "ask", body={"approved": True})
    assert walk("GET", "/api/executions/{id}", run, query={"wait_ms": 5000})["status"] == "completed"
    other = walk("POST", "/api/workflows/{name}/execute", name, query={"wait_ms": 0})["id"]
    walk("POST", "/api/executions/{id}/cancel", other)
    walk("GET", "/api/executions/{id}", other, query={"wait_ms": 5000})
    assert walk("DELETE", "/api/executions/{id}", other)["deleted"] == 1
    walk("DELETE", "/api/executions", query={"end_at": "2020-01-01T00:00:00Z"})
    assert run in {one["id"] for one in walk("GET", "/api/executions", query={"workflow": name})}
    assert walk("POST", "/api/tasks/claim", body={"agent_id": "nobody"}) == []
    walk("POST", "/api/workflows/{name}/estimate", name)
    plan = walk("PUT", "/api/schedules/{name}", name, body={"workflow": name, "cron": "0 0 1 1 *"})
    assert plan in walk("GET", "/api/schedules") and plan == walk("GET", "/api/schedules/{name}", name)
    assert walk("GET", "/api/schedules/{name}/times", name)["times"][0] == plan["next_at"]
    assert walk("POST", "/api/schedules/{name}/pause", name)["paused"]
    assert not walk("POST", "/api/schedules/{name}/resume", name)["paused"]
    for path in ("/api/approvals", "/api/activity", "/api/activity/agents"):
        walk("GET", path)
    walk("DELETE", "/api/schedules/{name}", name)
    walk("DELETE", "/api/workflows/{name}", name)


def dashboards(walk):
    name, compat = f"poet{uuid.uuid4().hex[:8]}", "/compat/aethermind/api"
    poet = walk("POST", f"{compat}/agents", body={"name": name, "model": "m"})
    assert poet in walk("GET", f"{compat}/agents") and poet == walk("GET", compat + "/agents/{id}", name)
    run = walk("POST", "/api/agents/{agent_id}/execute", name, body={"input": 1}, query={"wait_ms": 0})["id"]
    task = walk("POST", "/api/tasks/claim", body={"agent_id": name, "wait_ms": 5000})[0]
    claim = {"agent_id": name, "token": task["token"]}
    head = walk("POST", "/api/tasks/{id}/journal", task["id"], body=claim | {"entries": [{"name": "rhyme", "value": 1}]})["head"]
    assert walk("GET", "/api/tasks/{id}/journal", task["id"])["head"] == head
    assert [step["status"] for step in walk("GET", "/api/tasks/{id}/steps", task["id"])] == ["completed"]
    walk("POST", "/api/tasks/{id}/suspend", task["id"], body=claim | {"journal": head})
    task = walk("POST", "/api/tasks/claim", body={"agent_id": name, "wait_ms": 5000})[0]
    claim = {"agent_id": name, "token": task["token"]}
    walk("POST", "/api/tasks/{id}/heartbeat", task["id"], body=claim)
    walk("POST", "/api/tasks/{id}/checkpoint", task["id"], body=claim | {"value": 1})
    walk("POST", "/api/tasks/{id}/log", task["id"], body={"agent_id": name, "message": "half done"})
    walk("POST", "/api/tasks/{id}/output", task["id"], body=claim | {"text": "a "})
    walk("POST", "/api/tasks/{id}/ask", task["id"], body=claim | {"question": "With rhymes?"})
    usage = {"model": "m", "prompt_tokens": 1, "completion_tokens": 1}
    walk("POST", "/api/tasks/{id}/complete", task["id"], body=claim | {"result": "a verse", "usage": usage})
    assert walk("GET", "/api/executions/{id}", run, query={"wait_ms": 5000})["token_usage"]["total_tokens"] == 2
    walk("POST", "/api/executions/{id}/fork", run, body={"from": "answer", "outputs": {"answer": 1}})
    late = walk("POST", "/api/executions", body={"steps": [{"id": "a", "wait": {"for_ms": 60_000}}], "timeout_ms": 1})
    assert walk("POST", "/api/executions/{id}/retry", late["id"])["retries"] == 1
    walk("POST", "/api/executions", body={"agents": [name]}, query={"wait_ms": 0})
    walk("POST", "/api/logs", body={"message": "done", "execution_id": run})
    assert len(walk("GET", "/api/logs", query={"execution_id": run})) == 2
    assert run in {trace["execution_id"] for trace in walk("GET", "/api/traces")}
    assert run in {cost["execution_id"] for cost in walk("GET", "/api/costs", query={"agent_id": name})}
    assert walk("GET", "/api/costs/summary")["by_model"]["m"]["tokens"] >= 2
    walk("POST", "/api/costs", body=usage | {"agent_id": name})
    assert walk("GET", f"{compat}/logs", query={"executionId": run})["total"] == 2
    assert run in {cost["executionId"] for cost in walk("GET", f"{compat}/costs", query={"agentId": poet["id"]})}
    for path in ("health", "executions", "traces", "costs/summary"):
        walk("GET", f"{compat}/{path}")
    walk("GET", compat + "/executions/{id}", run)
    assert walk("GET", compat + "/traces/{trace_id}", run) == walk("GET", compat + "/executions/{id}/trace", run)
    assert walk("GET", compat + "/executions/{id}/logs", run)["total"] == 2
    assert walk("GET", compat + "/agents/{id}/logs", poet["id"])["total"] == 1
    assert run in {found["executionId"] for found in walk("GET", compat + "/executions/agent/{agent_id}", poet["id"])}
    walk("POST", f"{compat}/workflows", body={"name": name, "steps": [{"id": "a", "agent": name}], "entryPoint": "a"})
    assert {"name": name, "definition": walk("GET", compat + "/workflows/{name}", name)} in walk("GET", f"{compat}/workflows")
    walk("POST", compat + "/workflows/{name}/estimate", name, body={"input": 1})
    walk("POST", compat + "/workflows/{name}/execute", name, query={"wait_ms": 0})
    walk("POST", compat + "/agents/{agent_id}/execute", poet["id"], query={"wait_ms": 0})
    walk("POST", "/v1/plans/execute", body={"tasks": [{"name": "rest"}]}, query={"wait_ms": 0})
    walk("DELETE", compat + "/agents/{id}", name)


def model_settings(walk):
    name = f"team/{uuid.uuid4().hex[:8]}"
    for listing, body, scopes in (("/api/budgets", {"usd": 1, "tokens": 100, "per": "day"}, ("agent", "workflow", "execution")),
                                  ("/api/model-limits", {"concurrency": 2}, ("agent", "model", "provider"))):
        for path in [(f"{listing}/cluster",), *((listing + "/{scope}/{name}", scope, name) for scope in scopes)]:
            setting = walk("PUT", *path, body=body)
            assert setting.items() >= body.items() and setting == walk("GET", *path) and setting in walk("GET", listing)
            walk("DELETE", *path)
    assert walk("POST", "/api/budgets/release") == {"nodes": []}
    price = walk("PUT", "/api/prices/{model}", name, body={"input": 1, "output": 2})
    assert price == walk("GET", "/api/prices/{model}", name) and price in walk("GET", "/api/prices")
    walk("DELETE", "/api/prices/{model}", name)


def model_calls(walk, gateways, provider):
    name = f"caller{uuid.uuid4().hex[:8]}"
    gateway = gateways(walk.nodes, providers={"p": {"url": provider.url, "dialects": ["chat", "responses", "messages"]}})
    assert [model["id"] for model in walk("GET", "/v1/models")["data"]] == ["m"] == [walk("GET", "/v1/models/{model}", "m")["id"]]
    walk("PUT", "/api/budgets/{scope}/{name}", "agent", name, body={"tokens": 1_000, "per": "day"})
    chat, budget = {"model": "m", "messages": HELLO, "max_tokens": 9}, ("/api/budgets/{scope}/{name}", "agent", name)
    assert walk("POST", "/v1/chat/completions", body=chat, by=name)["usage"]["total_tokens"] == 15
    poll(lambda: walk("GET", *budget)["tokens_left"] == 985, 10, "the call is settled")
    walk("POST", "/v1/messages", body=chat)
    assert walk("POST", "/api/costs/estimate", body=chat)["prompt_tokens"] > 0
    for path in ("/v1/responses", "/v1/embeddings"):
        walk("POST", path, body={"model": "m", "input": "hello"})
    provider.stored = {}
    stored = walk("POST", "/v1/responses", body={"model": "m", "input": "hello"})
    assert walk("GET", "/v1/responses/{id}", stored["id"]) == stored
    assert walk("GET", "/v1/responses/{id}/input_items", stored["id"])["data"] == []
    assert walk("DELETE", "/v1/responses/{id}", stored["id"])["deleted"]
    for path, response in ("compact", {"output": []}), ("input_tokens", {"input_tokens": 3}):
        provider.plan = [response]
        assert walk("POST", f"/v1/responses/{path}", body={"model": "m", "input": "hello"}) == response
    provider.plan = [{"input_tokens": 3}, {"choices": [{"text": "there"}]}, (200, b"sound", {"Content-Type": "audio/mpeg"})]
    assert walk("POST", "/v1/messages/count_tokens", body=chat) == {"input_tokens": 3}
    assert walk("POST", "/v1/completions", body={"model": "m", "prompt": "hello"})["choices"] == [{"text": "there"}]
    assert walk("POST", "/v1/audio/speech", body={"model": "m", "input": "hello", "voice": "alloy"}) == "sound"
    for path in ("/v1/audio/transcriptions", "/v1/audio/translations"):
        provider.plan = [{"text": "hello"}]
        assert walk("POST", path, files={"model": (None, "m"), "file": ("a.mp3", b"sound")}) == {"text": "hello"}
    gateway.stop()


def access(walk):
    name = f"clerk-{uuid.uuid4().hex[:8]}"
    walk("PUT", "/api/access/roles/{name}", name, body={"grants": ["read topic jobs.>"], "limits": {"requests": 9}})
    assert name in {role["name"] for role in walk("GET", "/api/access/roles")}
    token = walk("POST", "/api/access/tokens", body={"subject": name, "roles": [name]})
    assert token["id"] in {one["id"] for one in walk("GET", "/api/access/tokens")}
    assert walk("GET", "/api/access/check", query={"subject": name, "grant": "read topic jobs.a"})["allowed"] is True
    walk("GET", "/api/access/me")
    assert walk("POST", "/api/access/me/renew", token=token["token"])["id"] == token["id"]
    walk("PATCH", "/api/access/tokens/{id}", token["id"], body={"expires_at": "2999-01-01T00:00:00Z"})
    walk("DELETE", "/api/access/tokens/{id}", token["id"])
    walk("DELETE", "/api/access/roles/{name}", name)


def identity(walk):
    walk("POST", "/v1/identity/onboarding", body={})
    body = {"tenantDomainId": "00000000-0000-0000-0000-000000000000", "principalType": "service", "externalRef": "ada"}
    id = walk("POST", "/v1/identity/principals", body=body)["principal_id"]
    walk("PUT", "/v1/identity/principals/{principal_id}", id, body=body)
    walk("POST", "/v1/identity/tokens/issue", body={"principalId": id})
    walk("POST", "/v1/identity/tenant-admin-credentials/rotate", body={})
    walk("POST", "/v1/identity/principals/{principal_id}/revoke", id, body={})


def members(walk, three):
    """Removes a dead node from the member list."""
    dead, there = three.add(), three[0]
    poll(dead.start().alive, 30, f"{dead.name} has joined")
    for state in "alive", "dead":
        if state == "dead":
            dead.kill()
        poll(lambda: [m["state"] for m in walk("GET", "/api/cluster", at=there)["members"] if m["name"] == dead.name]
             == [state], 30, f"{dead.name} is {state}")
    walk("DELETE", "/api/cluster/members/{name}", dead.name, at=there)


def events(walk):
    scope = f"walk.{uuid.uuid4().hex[:8]}"
    claim = {"scope": scope, "trace_id": scope, "agent_id": "ada"}
    event = walk("POST", "/api/events", body={"type": "proposal", "payload": {"action": "go"}, **claim})
    walk("POST", "/api/events", body={"type": "reward", "parent_ids": [event["id"]], "payload": {"value": 0.25}, **claim})
    published = walk("POST", "/api/events", body={"topic": scope, "type": "t", "source": "ada", "data": [1, None]})
    walk("GET", "/api/events", query={"limit": 3})
    for path in ("/api/events/scope/{scope}", "/api/events/trace/{trace_id}"):
        assert len(walk("GET", path, scope)) == 2
    assert walk("GET", "/api/events/topic/{topic}", scope) == [published]
    assert walk("GET", "/api/events/{id}", event["id"]) == event
    assert len(walk("GET", "/api/signals", query={"scope": scope})) == 1
    walk("GET", "/api/signals/{scope}/{pattern}", scope, "go")
    assert scope in [ranked["scope"] for ranked in walk("GET", "/api/rankings")]
    assert len(walk("GET", "/api/rankings/{scope}", scope)) == 1
    walk("POST", "/api/rankings/{scope}/choose", scope, body={"patterns": ["go", "stay"]})
    walk("DELETE", "/api/rankings/{scope}", scope)
    # A retry with the same id returns the reply that has arrived in the meantime.
    request = {"id": str(uuid.uuid4()), "topic": scope, "type": "ask", "source": "ada", "correlation_id": scope,
               "response_topic": f"{scope}.reply"}
    walk("POST", "/api/events", body=request)
    walk("POST", "/api/events", body={"topic": f"{scope}.reply", "type": "t", "source": "bob", "correlation_id": scope})
    walk("POST", "/api/request", body=request)
    trace = walk("GET", "/api/traces/{trace_id}", scope)["root_node"]
    assert trace["type"] == "trace" and [child["name"] for child in trace["children"]] == ["proposal", "ask", "t"]
    assert [child["name"] for child in trace["children"][0]["children"]] == ["reward"]
    spans = walk("GET", "/api/traces/{trace_id}", scope, query={"format": "otlp"})["resourceSpans"]
    assert sum(len(one["scopeSpans"][0]["spans"]) for one in spans) == 4


def graph(walk):
    node, other = (walk("POST", "/api/graph/nodes", body={"type": "host", "data": {"port": 80}})["id"] for _ in range(2))
    walk("PATCH", "/api/graph/nodes/{id}", node, body={"data": {"port": None, "tls": {"on": True}}})
    walk("POST", "/api/graph/nodes/{id}/edges", node, body={"to": other, "type": "link"})
    walk("GET", "/api/graph/nodes/{id}", node)
    walk("GET", "/api/graph/nodes")
    walk("DELETE", "/api/graph/nodes/{id}/edges/{target}", node, other)
    walk("DELETE", "/api/graph/nodes/{id}", other)


def groups(walk, ada):
    """Uses a single node, because deliveries to consumers are not covered by `Hypha-Clock`."""
    group, here = f"g{uuid.uuid4().hex[:8]}", walk.nodes[0]
    with connect(f"{here.ws_url}?agent={quote(ada, safe='')}", proxy=None) as socket:
        socket.send(json.dumps({"type": "subscribe", "group": group, "filter": {"topic": group}, "ref": 1}))

        def received(kind):
            while (message := json.loads(socket.recv(10)))["type"] != kind:
                pass
            return message

        received("subscribed")
        walk("GET", "/api/groups", at=here)
        walk("POST", "/api/events", body={"topic": group, "type": "t", "source": "bob"}, at=here)
        event = received("event")["data"]["id"]
        walk("POST", "/api/groups/{name}/nack", group, body={"id": event, "delay_ms": 10.0}, at=here)
        received("event")
        walk("GET", "/api/groups/{name}", group, at=here)
        assert walk("PATCH", "/api/groups/{name}", group, body={"when_full": "drop"}, at=here)["when_full"] == "drop"
        walk("POST", "/api/groups/{name}/ack", group, body={"ids": [event]}, at=here)
        walk("GET", "/api/presence", at=here)
        walk("GET", "/api/presence/{agent_id}", ada, at=here)
        walk("DELETE", "/api/groups/{name}", group, at=here)


def messages(walk, ada, bob):
    walk("POST", "/api/bus/messages", body={
        "sender": ada, "receiver": bob, "message_type": "query", "content": None, "correlation_id": bob})
    for path in ("/api/bus/peek", "/api/bus/count", "/api/bus/history"):
        walk("GET", path, query={"agent_id": bob})
    assert len(walk("GET", "/api/bus/conversation/{correlation_id}", bob)) == 1
    assert len(walk("POST", "/api/bus/mailbox/{agent_id}/lease", bob, body={"lease": "a"})["messages"]) == 1
    walk("POST", "/api/bus/mailbox/{agent_id}/renew", bob, body={"lease": "a"})
    walk("POST", "/api/bus/mailbox/{agent_id}/ack", bob, body={"lease": "a", "stamps": []})
    assert len(walk("POST", "/api/bus/mailbox/{agent_id}/take", bob)) == 1
    walk("GET", "/api/bus/stats")
    walk("DELETE", "/api/bus/mailbox/{agent_id}", bob)


def agents(walk, ada, bob):
    walk("PUT", "/api/agents/{agent_id}", ada, body={"status": "busy", "available_resources": ["gpu"]}, by=ada)
    walk("PATCH", "/api/agents/{agent_id}", ada, body={"public_profile": {"motto": "x"}}, by=ada)
    walk("GET", "/api/agents/{agent_id}", ada)
    walk("GET", "/api/agents", query={"resource": "gpu"})
    walk("POST", "/api/agents/{agent_id}/heartbeat", ada, by=ada)
    walk("GET", "/api/least-busy-agent", query={"capability": "gpu"})
    walk("GET", "/agents/{agent_id}", ada)
    walk("PUT", "/api/prompt-agents/{agent_id}", ada, body={"model": "m", "system_prompt": "Rhyme."}, by=ada)
    walk("GET", "/api/prompt-agents/{agent_id}", ada)
    walk("GET", "/api/prompt-agents")
    walk("DELETE", "/api/prompt-agents/{agent_id}", ada, by=ada)
    walk("POST", "/compat/registry/agents", body={"agent_type": "worker", "capabilities": ["build"]}, by=bob)
    walk("POST", "/compat/registry/agents/{agent_id}/heartbeat", bob, by=bob)
    walk("POST", "/compat/registry/agents/{agent_id}/status", bob, body={"status": "idle"}, by=bob)
    walk("GET", "/compat/registry/agents/{agent_id}", bob)
    walk("GET", "/compat/registry/agents", query={"capability": "build"})
    walk("GET", "/compat/registry/least-busy", query={"capability": "build"})
    for dialogue in ("one", "two"):
        walk("PUT", "/api/agents/{agent_id}/attention/{dialogue_id}", ada, dialogue, body={"importance": 7}, by=ada)
    for state in (None, {"state": {"draft": "…"}}):
        walk("POST", "/api/agents/{agent_id}/attention/next", ada, body=state, by=ada)
    attention = walk("GET", "/api/agents/{agent_id}/attention", ada)
    walk("PUT", "/api/agents/{agent_id}/attention", ada, body=attention, by=ada)
    walk("DELETE", "/api/agents/{agent_id}/attention/{dialogue_id}", ada, "two", by=ada)


def chats_and_turns(walk, ada, bob):
    chat = walk("POST", "/api/chats", body={"chat_type": "group", "topic": "walk"}, by=ada)["id"]
    walk("PUT", "/api/chats/{id}/members/{agent_id}", chat, bob, body={"role": "member"}, by=ada)
    walk("PATCH", "/api/chats/{id}", chat, body={"topic": None, "join": "invite"}, by=ada)
    claim = walk("POST", "/api/chats/{id}/messages", chat, body={"content": "hello"}, by=ada)["id"]
    walk("POST", "/api/chats/{id}/messages", chat, body={"content": 1, "to": ada, "is_private": True}, by=bob)
    assert len(walk("GET", "/api/chats/{id}/messages", chat, by=bob)) == 2
    assert len(walk("GET", "/api/chats/{id}/feed", chat, by=bob)["messages"]) == 2
    walk("GET", "/api/agents/{agent_id}/unread", bob, by=bob)
    walk("POST", "/api/chats/{id}/messages/{message_id}/read", chat, claim, by=bob)
    walk("GET", "/api/chats", by=bob)
    walk("GET", "/api/chats/{id}", chat, by=bob)
    walk("GET", "/api/chats/{id}/members", chat, by=bob)

    walk("PATCH", "/api/chats/{id}/speaker", chat, body={"moderator": ada, "order": "priority"}, by=ada)
    walk("POST", "/api/chats/{id}/speaker/request", chat, body={"priority": 7}, by=bob)
    token = walk("POST", "/api/chats/{id}/speaker/grant", chat, by=ada)["token"]
    walk("POST", "/api/chats/{id}/messages", chat, body={"content": "mine", "token": token}, by=bob)
    walk("POST", "/api/chats/{id}/speaker/release", chat, body={"token": token}, by=bob)
    walk("POST", "/api/chats/{id}/speaker/grant", chat, body={"agent_id": bob}, by=ada)
    walk("GET", "/api/chats/{id}/speaker", chat, by=bob)
    walk("POST", "/api/chats/{id}/speaker/revoke", chat, by=ada)

    walk("DELETE", "/api/chats/{id}/members/{agent_id}", chat, bob, by=bob)
    walk("DELETE", "/api/chats/{id}", chat, by=ada)


def tasks(walk, ada, bob):
    def posted(**more):
        body = {"description": "walk", "skills_required": ["build"], "retry_ms": 0, **more}
        return walk("POST", "/api/tasks", body=body, by=ada)["id"]

    def claimed(task):
        return {"token": walk("POST", "/api/tasks/{id}/claim", task, by=bob)["token"]}

    done, failed, dropped = posted(), posted(max_attempts=1), posted(deadline_at="2099-01-01T00:00:00Z")
    walk("POST", "/api/tasks/{id}/complete", done, body={**claimed(done), "result": {"ok": True}}, by=bob)
    walk("POST", "/api/tasks/{id}/rate", done, body={"rating": 1}, by=ada)
    walk("POST", "/api/tasks/{id}/fail", failed, body={**claimed(failed), "reason": "no"}, by=bob)
    assert walk("POST", "/api/tasks/{id}/retry", failed, by=ada)["retries"] == 1
    walk("POST", "/api/tasks/{id}/fail", failed, body={**claimed(failed), "reason": "no"}, by=bob)
    walk("DELETE", "/api/tasks/{id}", dropped, by=ada)
    walk("DELETE", "/api/tasks", query={"id": dropped}, by=ada)
    asking = posted()
    token = claimed(asking)
    walk("POST", "/api/tasks/{id}/ask", asking, body={**token, "question": "which?"}, by=bob)
    assert walk("GET", "/api/tasks/{id}", asking, query={"wait_ms": 5_000})["question"] == "which?"
    walk("POST", "/api/tasks/{id}/input", asking, body={"text": "this"}, by=ada)
    walk("POST", "/api/tasks/{id}/messages", asking, body={"data": "more"}, by=ada)
    run = walk("POST", "/api/executions", body={"steps": [{"id": "read", "agent_id": "nobody"}]}, query={"wait_ms": 0})["id"]
    walk("POST", "/api/executions/{id}/messages", run, body={"data": "more", "topic": "news", "id": "m"})
    walk("POST", "/api/executions/{id}/cancel", run)
    assert len(walk("GET", "/api/tasks/{id}/events", asking)["events"]) == 4
    walk("GET", "/api/tasks/{id}", done)
    walk("GET", "/api/tasks", query={"status": "completed"})
    walk("GET", "/api/agents/{agent_id}/reputation", bob)


def market(walk, ada, bob):
    assert walk("PUT", "/api/capabilities/{name}", "craft", body={"includes": ["build"]})["includes"] == ["build"]
    assert "craft" in {one["name"] for one in walk("GET", "/api/capabilities", query={"limit": 1_000})}
    walk("POST", "/api/accounts/{agent_id}/grants", ada, body={"amount": 9})
    assert walk("POST", "/api/accounts/{agent_id}/transfers", ada, body={"to": bob, "amount": 2, "note": "x"}, by=ada)["balance"] == 7
    assert walk("GET", "/api/accounts/{agent_id}", bob)["balance"] == 2
    assert {ada, bob} <= {one["agent_id"] for one in walk("GET", "/api/accounts", query={"limit": 1_000})}
    assert len(walk("GET", "/api/accounts/{agent_id}/statement", ada)) == 2
    task = walk("POST", "/api/tasks", body={"description": "walk", "reward": 5, "choose": "bids", "bid_ms": 5_000}, by=ada)["id"]
    assert walk("POST", "/api/tasks/{id}/bids", task, body={"price": 3, "note": "soon"}, by=bob)["bids"][0]["price"] == 3


def votes(walk, ada, bob):
    lunch = {"question": "What do we eat?", "options": ["pizza", "soup"], "voters": [ada, bob]}
    vote = walk("POST", "/api/votes", body=lunch, by=ada)["id"]
    assert walk("POST", "/api/votes/{id}/ballots", vote, body={"option": "soup"}, by=bob)["counts"] == {"pizza": 0, "soup": 1}
    assert walk("DELETE", "/api/votes/{id}", vote, by=ada)["status"] == "cancelled"
    assert walk("GET", "/api/votes/{id}", vote)["status"] == "cancelled"
    assert vote in {one["id"] for one in walk("GET", "/api/votes")}


def cloud_events(walk):
    topic, path = uuid.uuid4().hex, "/compat/cloudevents/topics/{topic}"
    event, structured = {"specversion": "1.0", "source": "/walk", "type": topic}, "application/cloudevents+json"
    walk("POST", "/compat/cloudevents", body=event | {"id": "1"}, media_type=structured)
    walk("POST", path, topic, body=event | {"id": "2"}, media_type=structured)
    assert len(walk("GET", path, topic)) == 2
    walk("GET", "/compat/cloudevents/events/{id}", walk("GET", "/api/events/topic/{topic}", topic)[0]["id"], media_type=structured)


def adapters(walk, bob):
    def call(method, **params):
        return {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}

    assert len(walk("POST", "/mcp", body=call("tools/list"))["result"]["tools"]) == 30
    walk("DELETE", "/mcp")
    walk("DELETE", "/compat/aethermind/api/logs")
    for name in ("hypha.mjs", "hypha.d.mts"):
        walk("GET", f"/clients/{name}")
    walk("GET", "/console/{file}", "main.js")
    for path in ("/.well-known/oauth-protected-resource", "/.well-known/oauth-protected-resource/mcp", "/a2a",
                 "/.well-known/agent-card.json", "/a2a/.well-known/agent-card.json"):
        walk("GET", path)
    walk("GET", "/a2a/{agent_id}/.well-known/agent-card.json", bob)
    walk("GET", "/a2a/1.0/{agent_id}/.well-known/agent-card.json", bob)
    cloud_events(walk)
    message = {"messageId": "1", "role": "ROLE_USER", "parts": [{"text": "hi"}]}
    for path, *names in (("/a2a",), ("/a2a/{agent_id}", bob)):
        walk("POST", path, *names, body=call("SendMessage", message=message, configuration={"returnImmediately": True}))


def context(walk, ada):
    place, path = f"walk.{uuid.uuid4().hex[:8]}", "/api/context/{namespace}/{key}"
    walk("PUT", path, place, "plan", body={"value": {"step": 1}}, by=ada)
    walk("PATCH", path, place, "plan", body={"value": {"step": None, "next": [1]}}, by=ada)
    walk("GET", path, place, "plan")
    walk("GET", "/api/context/{namespace}", place)
    walk("GET", "/api/context")
    assert len(walk("GET", "/api/context/{namespace}/history", place)) == 2
    walk("DELETE", path, place, "plan", by=ada)
    assert walk("DELETE", "/api/context/{namespace}", place, by=ada) == {"deleted": 0}


def conversations(walk, ada):
    id, path = uuid.uuid4().hex, "/api/conversations/{id}"
    walk("PUT", path + "/{key}", id, "title", body={"value": "Refund"}, by=ada)
    walk("PATCH", path, id, body={"set": [{"key": "state", "value": 1}], "delete": ["other"]}, by=ada)
    assert walk("GET", path + "/{key}", id, "title", by=ada)["value"] == "Refund"
    assert len(walk("GET", path, id, by=ada)) == 2 and id in str(walk("GET", "/api/conversations", by=ada))
    walk("DELETE", path, id, by=ada)


def batch(walk, ada):
    node, other = str(uuid.uuid4()), str(uuid.uuid4())
    entry = {"namespace": "walk", "key": node}
    results = walk("POST", "/api/batch", by=ada, body={"writes": [
        {"event": {"topic": "walk", "type": "t", "source": "ada"}},
        {"context": {**entry, "value": {"a": 1}}}, {"method": "PATCH", "context": {**entry, "value": {"a": None}}},
        {"node": {"id": node, "type": "host"}}, {"method": "PATCH", "node": {"id": node, "data": {"port": 80}}},
        {"edge": {"from": node, "to": other, "type": "link"}},
        {"method": "DELETE", "edge": {"from": node, "to": other}}, {"method": "DELETE", "node": {"id": node}},
        {"method": "DELETE", "context": entry}]})
    assert [result["status"] for result in results] == [201, 201, 200, 201, 200, 201, 204, 204, 204]


def soorma_events(walk):
    event = {"id": str(uuid.uuid4()), "source": "walker", "type": "walked", "topic": "plan-events", "planId": "p",
             "data": {"far": True}, "subject": None}
    assert walk("POST", "/v1/events/publish", body={"event": event})["event_id"] == event["id"]


def soorma_registry(walk):
    tag = uuid.uuid4().hex[:8]
    asked = {"eventName": f"{tag}.asked", "topic": "action-requests", "description": "", "payloadSchema": None}
    walk("POST", "/v1/events", body={"event": asked})
    assert walk("GET", "/v1/events", query={"event_name": asked["eventName"]}) == {"events": [asked], "count": 1}
    walk("DELETE", "/v1/events/{event_name}/topics/{topic}", asked["eventName"], asked["topic"])
    assert walk("GET", "/v1/events", query={"event_name": asked["eventName"]})["count"] == 0
    capability = {"taskName": tag, "description": "", "consumedEvent": asked, "producedEvents": []}
    agent = {"agentId": f"w/{tag}", "name": f"{tag}:1.0.0", "description": "walks", "capabilities": [capability],
             "consumedEvents": [asked["eventName"]], "producedEvents": []}
    walk("POST", "/v1/agents", body={"agent": agent})
    walk("POST", "/v1/agents", body={"agent_id": f"flat/{tag}", "name": "flat", "capabilities": ["x"], "events_consumed": []})
    assert walk("GET", "/v1/agents", query={"name": tag})["agents"] == [agent]
    assert walk("GET", "/v1/agents/discover", query={"consumed_event": asked["eventName"]})["count"] == 1
    for method in ("PUT", "POST"):
        walk(method, "/v1/agents/{agent_id}/heartbeat", agent["agentId"])
    for version in ("1.0.0", "1.10.0", "1.9.0"):
        walk("POST", "/v1/schemas", body={"schema": {
            "schemaName": tag, "version": version, "jsonSchema": {"type": "object"}, "ownerAgentId": tag}})
    assert walk("GET", "/v1/schemas", query={"owner_agent_id": tag})["count"] == 3
    assert walk("GET", "/v1/schemas/{schema_name}", tag)["version"] == "1.10.0"
    walk("GET", "/v1/schemas/{schema_name}/versions/{version}", tag, "1.9.0")
    walk("DELETE", "/v1/schemas/{schema_name}/versions/{version}", tag, "1.10.0")
    assert walk("GET", "/v1/schemas/{schema_name}", tag)["version"] == "1.9.0"
    for agent_id in (agent["agentId"], f"flat/{tag}"):
        walk("DELETE", "/v1/agents/{agent_id}", agent_id)


def soorma_tracker(walk):
    plan, agent = (f"{name}/{uuid.uuid4().hex[:8]}" for name in ("plan", "planner"))
    walk("POST", "/v1/plans", body={"plan_id": plan, "agent_id": agent, "goal": "g", "tasks": [{}], "metadata": {}})
    walk("POST", "/v1/plans/{plan_id}/progress", plan, body={"task_id": "t", "status": "completed", "progress": 1.0})
    for path in ("/v1/plans/{plan_id}", "/v1/tracker/plans/{plan_id}"):
        assert walk("GET", path, plan)["status"] == "completed"
    assert walk("GET", "/v1/tracker/plans/{plan_id}/actions", plan)[0]["state"] == "completed"
    assert len(walk("GET", "/v1/tracker/plans/{plan_id}/timeline", plan)["events"]) == 1
    assert walk("GET", "/v1/tracker/plans/{plan_id}/sub-plans", plan) == []
    assert walk("GET", "/v1/tracker/sessions/{session_id}/plans", plan) == []
    task, group = (uuid.uuid4().hex for _ in range(2))
    part = {"status": "pending", "parallel_group_id": group}
    walk("POST", "/v1/memory/task-context", body={
        "taskId": task, "planId": plan, "eventType": "e", "state": {"_sub_tasks": {f"{task}-1": part}}})
    assert walk("GET", "/v1/tracker/delegation-groups/{group_id}", group)["total_tasks"] == 1
    assert walk("GET", "/v1/tracker/metrics", query={"agent_id": agent, "period": "1h"})["completed_tasks"] == 1


def soorma_memory(walk):
    root, (task, sub, plan, session) = "/v1/memory", (f"{word}/{uuid.uuid4().hex[:8]}" for word in ("t", "s", "p", "c"))
    own = {"taskId": task, "eventType": "order", "subTasks": [sub], "state": {"_sub_tasks": {sub: {"status": "pending"}}}}
    walk("POST", f"{root}/task-context", body=own)
    update = {"sub_tasks": ["more"], "state": {"k": [1], "_sub_tasks": {sub: {"status": "completed"}}}}
    walk("PUT", f"{root}/task-context/{{task_id}}", task, body=update)
    # A writer that has not seen the other subtask does not remove it.
    merged = walk("POST", f"{root}/task-context", body=own)
    assert merged["subTasks"] == [sub, "more"]
    assert merged["state"] == {"k": [1], "_sub_tasks": {sub: {"status": "completed"}}}
    assert walk("GET", f"{root}/task-context/{{task_id}}", task) == merged
    assert walk("GET", f"{root}/task-context/by-subtask/{{sub_task_id}}", sub) == merged
    walk("DELETE", f"{root}/task-context/{{task_id}}", task)

    goal = {"planId": plan, "sessionId": session, "goalEvent": "g", "goalData": {"a": 1.5}}
    walk("POST", f"{root}/plans", body=goal)
    walk("POST", f"{root}/plan-context", body={**goal, "state": {"status": "running"}, "correlationIds": [sub]})
    kept = walk("PUT", f"{root}/plan-context/{{plan_id}}", plan, body={"state": {"status": "failed"}})
    assert walk("GET", f"{root}/plan-context/{{plan_id}}", plan) == kept
    assert walk("GET", f"{root}/plan-context/by-correlation/{{correlation_id}}", sub) == kept
    wanted = {"session_id": session, "status": "failed"}
    assert [found["planId"] for found in walk("GET", f"{root}/plans", query=wanted)] == [plan]
    walk("PUT", f"{root}/plans/{{plan_id}}", plan, body={"status": "paused"})
    walk("POST", f"{root}/sessions", body={"sessionId": session, "name": "walk"})
    assert walk("GET", f"{root}/sessions", query={"limit": 1})[0]["sessionId"] == session
    walk("DELETE", f"{root}/sessions/{{session_id}}", session)

    place = f"{root}/working/{{plan_id}}/{{key}}"
    walk("PUT", place, plan, "_soorma:goal:a/b", body={"value": None})
    assert walk("GET", place, plan, "_soorma:goal:a/b")["value"] is None
    assert walk("DELETE", place, plan, "_soorma:goal:a/b")["deleted"]
    assert walk("DELETE", f"{root}/working/{{plan_id}}", plan)["countDeleted"] == 0
    walk("DELETE", f"{root}/plan-context/{{plan_id}}", plan)
    walk("DELETE", f"{root}/plans/{{plan_id}}", plan)
    walk("DELETE", root + "/admin/user/{platform_tenant_id}/{service_tenant_id}/{service_user_id}", "tenant", "service", "user")


def recall(walk, ada):
    knowledge = walk("POST", "/v1/memory/semantic", body={
        "content": f"{ada} knows", "tags": ["walk"], "metadata": {"a": None}, "embedding": [1, 0.5]})["id"]
    found = walk("POST", "/v1/memory/semantic/query", query={"query": ada, "limit": 1})
    assert found[0]["id"] == knowledge and 0 < found[0]["score"] < 1
    found = walk("POST", "/v1/memory/semantic/query", body={"embedding": [2, 1]})
    assert found[0]["score"] > 0.999
    walk("DELETE", "/v1/memory/semantic/{id}", knowledge)
    walk("POST", "/v1/memory/episodic", body={"agentId": ada, "role": "user", "content": "hello walker"})
    assert len(walk("GET", "/v1/memory/episodic/recent", query={"agent_id": ada})) == 1
    assert len(walk("GET", "/v1/memory/episodic/search", query={"agent_id": ada, "q": "walker"})) == 1
    procedure = walk("POST", "/v1/memory/procedural", body={
        "agentId": ada, "triggerCondition": "asked to walk", "procedureType": "system_prompt", "content": "go"})["id"]
    for q, at_least in (("walk", 0.01), ("nothing like it", 0)):
        found = walk("GET", "/v1/memory/procedural/context", query={"agent_id": ada, "q": q})
        assert found[0]["id"] == procedure and found[0]["score"] >= at_least
    walk("DELETE", "/v1/memory/procedural/{id}", procedure)

"""Probes for model calls, the model gateway (`hypha llm`), and programs (`hypha run`)."""

import itertools
import json
import sys
import time

from support.cluster import poll
from support.folders import Folder
from support.gateways import Gateway, post
from support.probes.inputs import DELETE, GET, HOUR, KIB, MIB, MINUTE, POST, PUT, fields, introduce, name, names, sized, text
from support.probes.table import Section
from support.probes.target import PATIENCE_S
from support.provider import Provider, chunk, completion
from support.rawsocket import BINARY
from support.stub_gateway import StubGateway, announcement

probe = Section("Models and programs")


def start_provider(t, **options) -> Provider:
    provider = Provider(**options)
    t.cleanup.callback(provider.stop)
    return provider


def start_gateway(t, provider: Provider, **settings) -> Gateway:
    """`settings` are those of the provider."""
    configuration = {"providers": {"p": {"url": provider.url} | settings}, "models": {"*": "p/m"}, "retry": {"attempts": 1}}
    gateway = Gateway(t.directory, t.cluster, configuration)
    t.cleanup.callback(gateway.stop)
    return gateway


def prompt(content: str = "hi", **more) -> dict:
    return {"model": "m", "messages": [{"role": "user", "content": content}], **more}


def complete(body: dict, key: str = "ada", path: str = "/v1/chat/completions") -> bytes:
    return POST(path, body, headers=(f"Authorization: Bearer hypha:{key}",))


def large_call(size: int) -> bytes:
    return complete(sized(size, lambda filler: prompt(user=filler), text))


def never_respond(request) -> int:
    request.is_closed(HOUR)
    return 500


def occupy(t) -> Gateway:
    """Starts a gateway whose provider has one slot and never responds, so that all later calls wait."""
    return start_gateway(t, start_provider(t, default=never_respond), concurrency=1)


@probe("open [model calls](../guides/models.md) at one node", slow=True)
def open_model_calls(t):
    occupy(t)
    t.hold(10_000, lambda _: complete(prompt()), "model_calls_open")


@probe("body of a model request")
def model_request_body(t):
    for port in (t.node.http, start_gateway(t, start_provider(t)).port):
        for size, status in ((32 * MIB, 200), (32 * MIB + 1, 413)):
            t.send(large_call(size), status, t.connect(port))


@probe("bodies of open model calls, at one node or at one gateway's own endpoint", slow=True)
def open_model_call_bodies(t):
    port, request = occupy(t).port, large_call(32 * MIB)
    for count in range(1, 9):
        t.connect(port if count < 8 else None).send(request)
        t.await_metric("model_call_bytes", count * 32 * MIB)
    assert "too many open model calls" in t.send(complete(prompt()), 503)["error"]["message"]
    # The gateway also counts the head of a request that is arriving.
    assert "unfinished request bodies" in t.send(request, 503, t.connect(port))["message"]


@probe("a model request: top-level fields; name of the model; JSON values; completions")
def model_request_shape(t):
    start_gateway(t, start_provider(t, default=lambda _: completion()))
    t.boundary(256, lambda count: complete(prompt() | fields(count - 2)), 400)
    t.boundary(256, lambda size: complete(prompt(model=name(0, size))), 400)
    t.boundary(1_000_000, lambda count: complete({"model": "m", "input": [0] * (count - 2)}, path="/v1/embeddings"), 400)
    t.boundary(1_024, lambda count: complete({"model": "m", "prompt": ["a"] * count}, path="/v1/completions"), 400)


@probe("requests that a gateway sends in one attempt; names in `Hypha-Dropped`")
def adapted_requests(t):
    provider = start_provider(t)
    start_gateway(t, provider, dialects=["chat"])
    hints = [f"{number:098}" for number in range(9)] + ["x" * 100]
    for extra, end in (([], ""), (["y"], ", ...")):
        response = post(t.node, prompt(max_tokens=9) | dict.fromkeys(hints + extra, 1), "/v1/messages")
        assert response.headers["Hypha-Dropped"] == ", ".join(hints) + end
    provider.seen, provider.default = [], (400, {"error": {"message": "max_tokens is too large"}}, {})
    t.send(complete(prompt(max_tokens=1_000_000), path="/v1/messages"), 400)
    assert len(provider.seen) == 8


@probe("a model's response that is not streamed", slow=True)
def model_response(t):
    provider = start_provider(t)
    start_gateway(t, provider)
    for size, status in ((64 * MIB, 200), (64 * MIB + 1, 502)):
        provider.plan = [(200, b'{"text":"%s"}' % (b"x" * (size - 11)), {})]
        t.send(complete(prompt()), status)


@probe("a model's stream: one event; all events, if the gateway translates them", slow=True)
def model_stream(t):
    provider = start_provider(t)
    start_gateway(t, provider, dialects=["chat"])
    ending = [chunk({}, "stop"), "[DONE]"]
    provider.plan = [[chunk({"content": "x" * 31 * MIB}), *ending]]
    t.require(response := t.exchange(complete(prompt(stream=True))), 200)
    assert len(response.body) > 31 * MIB
    provider.plan = [[chunk({"content": "x" * 33 * MIB}), *ending]]
    # If the event takes two seconds to arrive, a keep-alive has begun the stream, and the error is an event.
    start = t.connect().send(complete(prompt(stream=True))).take_through(b"its response is too large")
    assert start.startswith(b"HTTP/1.1 502") or b": keep-alive" in start, start[:300]
    # The padding counts toward the limit, and is not part of the translation.
    for count, status in ((255, 200), (256, 502)):
        provider.plan = [itertools.chain(itertools.repeat(chunk({"content": "x"}, padding="x" * MIB), count), ending)]
        t.send(complete(prompt(max_tokens=1_000), path="/v1/messages"), status)


@probe("wait of a model call for a provider, a limit on concurrency or a budget", slow=True)
def model_call_wait(t):
    provider = start_provider(t, default=never_respond)
    start_gateway(t, provider, concurrency=3)
    t.send(PUT("/api/model-limits/agent/limited", {"concurrency": 1}))
    t.send(PUT("/api/budgets/agent/poor", {"tokens": 1_500}))
    waiting = []
    for agent in ("limited", "poor", "ada"):
        request, running = complete(prompt(max_tokens=1_000), agent), len(provider.seen)
        t.connect().send(request)
        poll(lambda: len(provider.seen) > running, PATIENCE_S, f"the first call of {agent} runs")
        waiting.append((t.connect().send(request), time.monotonic()))
        t.await_metric("model_calls_waiting", len(waiting))
    for wire, since in waiting:
        wire.socket.settimeout(3 * MINUTE)
        t.require(wire.response(), 429)
        assert time.monotonic() - since > 2 * MINUTE - 1


@probe("gateways at one node; models that one announces")
def connected_gateways(t):
    assert t.socket().frame(BINARY, announcement(*names(1_001))).closed_with() == 1_002
    t.socket().frame(BINARY, announcement(*names(1_000)))
    for number in range(255):
        t.socket().frame(BINARY, announcement("m", name=name(number)))
    t.await_metric("model_gateways", 256)
    assert t.socket().frame(BINARY, announcement("m")).closed_with() == 1_002
    assert len(t.get("/v1/models")["data"]) == 1_001


@probe("silence of a gateway", slow=True)
def silent_gateway(t):
    since = time.monotonic()
    silent = t.socket().frame(BINARY, announcement("*"))
    t.await_metric("model_gateways", 1)
    call = t.connect().send(complete(prompt()))
    t.await_metric("model_calls_open", 1)
    t.cleanup.callback(StubGateway(t.node, lambda *_: completion()).close)
    t.require(call.response(), 200)
    assert 3 <= time.monotonic() - since < 30
    assert silent.closed_with() == 1_008 and 30 <= time.monotonic() - since < 40


@probe("a gateway's file: providers; models; tenants")
def gateway_file(t):
    provider = {"url": start_provider(t).url}
    for field, limit, value in (("providers", 64, provider), ("models", 500, "p/m"), ("tenants", 255, {})):
        for count in (limit + 1, limit):
            configuration = {"providers": {"p": provider}, field: dict.fromkeys(names(count), value)}
            gateway = Gateway(t.directory, t.cluster, configuration, links=int(count == limit))
            t.cleanup.callback(gateway.stop)
            if count > limit:
                assert gateway.process.wait(PATIENCE_S) != 0 and field in gateway.log.read_text()
            gateway.stop()


@probe("budgets; prices; limits on model calls", slow=True)
def model_settings(t):
    for listing, scope, body in (("budgets", "agent/", {"tokens": 1}), ("prices", "", {"input": 1}), ("model-limits", "agent/", {"concurrency": 1})):
        t.fill(10_000, lambda number: PUT(f"/api/{listing}/{scope}{name(number, 256)}", body), 507)
        t.read(f"/api/{listing}?limit=1000")


@probe("a budget: dollars; tokens")
def budget_amounts(t):
    start_gateway(t, start_provider(t))
    t.send(PUT("/api/prices/m", {"input": 1}))
    for unit, limit in (("usd", 1_000_000), ("tokens", 10**12)):
        assert t.boundary(limit, lambda amount: PUT("/api/budgets/cluster", {unit: amount}), 400)[f"{unit}_left"] == limit
        t.send(complete(prompt()))
        t.send(DELETE("/api/budgets/cluster"), 204)


@probe("combinations of agent, model and workflow in the costs of one day", slow=True)
def cost_counts(t):
    t.fill(1_002, lambda number: POST("/api/costs", {"agent_id": "ada", "model": name(number), "prompt_tokens": 1}))
    by_model = t.get("/api/costs/summary")["by_model"]
    assert len(by_model) == 1_001 and by_model["others"]["tokens"] == 2


@probe("payers in the costs of one day", slow=True)
def payer_counts(t):
    start_gateway(t, start_provider(t, default=completion()))
    for number in range(1_002):
        t.send(complete(prompt(), f"payer{number}"))
    by_payer = t.get("/api/costs/summary")["by_payer"]
    assert len(by_payer) == 1_001 and by_payer[""]["count"] == 2


@probe("starters of work with `for_task`")
def starters(t):
    for number in range(65):
        agent, task = f"agent{number}", {"id": f"t{number}", "description": "d"}
        t.send(introduce(agent))
        if number:
            task["for_task"] = t.send(POST(f"/api/tasks/t{number - 1}/claim", {}, by=agent))["id"]
        t.send(POST("/api/tasks", task, by=agent), 201 if number < 64 else 400)


@probe("reported `usage`: tokens of one call; calls in one report")
def reported_usage(t):
    def report(calls, tokens):
        usage = [{"model": name(number, 256), "prompt_tokens": tokens, "completion_tokens": tokens} for number in range(calls)]
        return POST(f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": 0, "usage": usage}, by="bob")

    t.send(introduce("bob"))
    for _ in range(5):
        t.send(POST("/api/agents/bob/execute?wait_ms=0", {}))
        [task] = t.send(POST("/api/tasks/claim", {"wait_ms": 60_000}, by="bob"))
        t.send(report(1, (1 << 40) + 1), 400)
        t.boundary(1_000, lambda calls: report(calls, 1 << 40), 400)
    t.read("/api/costs/summary", "/api/costs", "/api/executions")


@probe("output of a [program](../guides/run.md) that runs a task")
def program_output(t):
    folder = Folder(t.directory / "agents", t.cluster)
    t.cleanup.callback(folder.stop)
    for size, status in ((MIB + 1, "completed"), (64 * MIB - KIB, "completed"), (64 * MIB + 1, "failed")):
        folder.add(f"a{size}", f"#!/bin/sh\nhead -c {size} /dev/zero | tr '\\0' x\n")
        step = {"id": "s", "agent_id": f"a{size}", "retry": {"attempts": 1}}
        execution = t.send(POST("/api/executions?wait_ms=60000", {"steps": [step]}))
        assert execution["status"] == status, str(execution)[:500]


@probe("log of one attempt, under `hypha run` or in the Python SDK")
def program_log(t):
    folder = Folder(t.directory / "agents", t.cluster, files={"a": "#!/bin/sh\nyes warning | head -c 2000000 >&2\n"})
    t.cleanup.callback(folder.stop)
    assert t.send(POST("/api/executions?wait_ms=60000", {"steps": [{"id": "s", "agent_id": "a"}]}))["status"] == "completed"
    lines = [line["message"] for line in t.send(GET("/api/logs"))]
    assert "dropped" in lines[0] and 250 * KIB < sum(map(len, lines)) < 260 * KIB


#: An MCP server that lists the pages of tools in a file.
PAGED_SERVER = """
import json, sys
pages = json.load(open(sys.argv[1]))
for request in map(json.loads, sys.stdin):
    at = int(request.get("params", {}).get("cursor", 0))
    page = {"tools": pages[at]} | ({"nextCursor": str(at + 1)} if pages[at + 1:] else {})
    if "id" in request:
        print(json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": page}), flush=True)
"""


@probe("tools of an [MCP server](runner.md#mcp-servers) under `hypha run`; pages of their list",
       "an MCP tool: description; schema; those of all tools of a server")
def mcp_tools(t):
    def nested(levels: int) -> dict:
        return {"not": nested(levels - 1)} if levels > 1 else {"type": "object"}

    def capabilities(agent: str) -> list[dict]:
        return poll(lambda: t.node.get(f"/api/agents/{agent}").json().get("capabilities"), PATIENCE_S, f"{agent} has its tools")

    schemas = [*({"title": "x" * (size - len('{"title":""}'))} for size in (32 * KIB, 32 * KIB + 1)), nested(64), nested(65)]
    lists = {"many": [[]] * 99 + [[{"name": f"t{number}", "description": "x" * (4 * KIB + 1) * (number < 70)} for number in range(1_001)]],
             "endless": [[]] * 101, "large": [[{"name": f"t{number}", "inputSchema": schema} for number, schema in enumerate(schemas)]]}
    for agent, pages in lists.items():
        (t.directory / agent).write_text(json.dumps(pages))
    servers = {agent: {"command": sys.executable, "args": ["-c", PAGED_SERVER, str(t.directory / agent)]} for agent in lists}
    folder = Folder(t.directory / "agents", t.cluster, files={"mcp.json": json.dumps(servers)})
    t.cleanup.callback(folder.stop)
    sizes = [len(tool.get("description") or "") for tool in capabilities("many")]
    assert (len(sizes), max(sizes), sum(sizes)) == (1_000, 4 * KIB, 252 * KIB)
    assert [bool(tool.get("input_schema")) for tool in capabilities("large")] == [True, False, True, False]
    warnings = "1000 of 1001 tools", "more than 100 pages", "the manifest lacks"
    poll(lambda: all(warning in folder.log.read_text() for warning in warnings), PATIENCE_S, "the omissions are logged")

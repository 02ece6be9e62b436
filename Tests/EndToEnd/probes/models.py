"""Probes for the model gateway (`hypha llm`) and for programs (`hypha run`)."""

import socket

from cluster import LOOPBACK, poll
from probes.inputs import GET, KIB, MIB, POST, PUT, introduce, name, sized, text
from probes.table import Section
from probes.target import PATIENCE_S
from provider import Provider
from test_llm import Gateway
from test_run import Folder

probe = Section("Models and programs")


def start_provider(t) -> Provider:
    provider = Provider()
    t.cleanup.callback(provider.stop)
    return provider


def start_gateway(t, url: str, node=None) -> int:
    """Returns the gateway's port."""
    configuration = {"providers": {"p": {"url": url}}, "models": {"m": ["p/m"]}}
    gateway = Gateway(t.directory, t.cluster, configuration, only=node or t.node)
    t.cleanup.callback(gateway.stop)
    return gateway.port


def prompt(content: str = "hi", **more) -> dict:
    return {"model": "m", "messages": [{"role": "user", "content": content}], **more}


def complete(body: dict, key: str = "ada", headers=()) -> bytes:
    return POST("/v1/chat/completions", body, headers=(f"Authorization: Bearer hypha:{key}", *headers))


@probe("concurrent requests of one [gateway](../guides/models.md)")
def gateway_requests(t):
    provider = t.cleanup.enter_context(socket.create_server((LOOPBACK, 0), backlog=1_024))
    provider.settimeout(PATIENCE_S)
    port = start_gateway(t, f"http://{LOOPBACK}:{provider.getsockname()[1]}/v1")
    for _ in range(1_000):
        t.connect(port).send(complete(prompt()))
        t.cleanup.enter_context(provider.accept()[0])
    t.send(complete(prompt()), 503, t.connect(port))


@probe("body of a model request")
def gateway_body(t):
    port = start_gateway(t, start_provider(t).url)
    for size, status in ((20 * MIB, 200), (20 * MIB + 1, 413)):
        t.send(complete(sized(size, lambda filler: prompt(user=filler), text)), status, t.connect(port))


@probe("responses cached for `Hypha-Cache`", slow=True)
def gateway_cache(t):
    provider = start_provider(t)
    wire = t.connect(start_gateway(t, provider.url))
    # An entry holds the request and the response, so 16 of these fit.
    for number in (*range(17), 15, 16):
        t.send(complete(prompt(name(number), user="x" * (4 * MIB - 2 * KIB)), headers=("Hypha-Cache: 600",)), wire=wire)
    assert len(provider.seen) == 18


@probe("a response cached for the next attempt of a task")
def task_response_cache(t):
    provider = start_provider(t)
    wire = t.connect(start_gateway(t, provider.url))
    for size, calls in ((63 * KIB, 1), (64 * KIB, 3)):
        for _ in range(2):
            t.send(complete(prompt("x" * size), key="ada:t/1@1"), wire=wire)
            poll(lambda: t.get("/api/context/answers"), PATIENCE_S, "the cluster stores the smaller response")
        assert len(provider.seen) == calls


@probe("usage recorded while no node is reachable", slow=True, peer=True)
def unreported_spending(t):
    wire = t.connect(start_gateway(t, start_provider(t).url, t.cluster[1]))
    t.cluster[1].end()
    # With the gateway's secret and without an agent, there is no token to verify and no budget to look up.
    t.fill(100_100, lambda _: POST("/v1/chat/completions", prompt(), headers=("Authorization: Bearer shared",)), wire=wire)
    t.connection = t.connect()
    t.cluster[1].start()

    def reports():
        return t.get("/api/costs/summary")["by_model"].get("m", {}).get("tokens", 0) // 15

    poll(lambda: reports() >= 100_000, 10 * PATIENCE_S, "the gateway reports the requests", every=1)
    assert reports() < 100_100


@probe("model requests waiting for a budget at one node", slow=True, peer=True)
def waiting_reservations(t):
    def reserve(tokens):
        return POST("/api/budgets/ada/reserve", {"model": "m", "prompt_tokens": tokens, "completion_tokens": 0})

    t.send(PUT("/api/context/budgets/ada?ack=mem:2", {"value": {"tokens": 1_000, "per": "total"}}))
    t.send(reserve(1))
    # Each node has half of the budget.
    statuses = t.burst(10_100, reserve(700))
    assert 429 in statuses and statuses.keys() <= {429, 503} and statuses[503] <= 100, statuses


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
    for size, status in ((MIB - KIB, "completed"), (MIB, "failed"), (MIB + 1, "failed")):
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

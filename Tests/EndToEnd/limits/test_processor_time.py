"""Callers and tenants are charged the processor time that their requests really take."""

import contextlib
import json
import time

import pytest

from support.callers import event, paused
from support.cluster import poll
from support.mcp_calls import mcp
from support.rawsocket import Wire, request

CHARGED = "hypha_access_processor_ms_total"
LOG_LINE = json.dumps({"level": "info", "message": "x", "metadata": {"a": ["É "] * 20_000}}, ensure_ascii=False).encode()


def loop_ms(node) -> float:
    """The processor time of the node's main thread."""
    with open(f"/proc/{node.child.pid}/task/{node.child.pid}/stat") as stat:
        return 10 * sum(map(int, stat.read().rpartition(")")[2].split()[11:13]))


def log_line(client) -> bytes:
    return request("POST", "/api/logs", LOG_LINE, client.header_lines)


def over_http(client):
    client.request("POST", "/api/logs", json.loads(LOG_LINE))


def over_websocket(client):
    with client.socket() as socket:
        socket.command({"type": "publish", "event": event("t", [0] * 100_000, source=client.name)})


def over_nats(client):
    wire = client.nats()
    with wire.socket, contextlib.suppress(ConnectionError):
        wire.exchange("PUB t 1\r\nx\r\n" * 5_000)


def over_mcp(client):
    mcp(client.node, "ping", {"unused": [0] * 100_000}, client.headers)


@pytest.mark.parametrize("send", [over_http, over_websocket, over_nats, over_mcp])
def test_the_charge_is_the_time_that_the_node_has_used(shared, send):
    node, client = shared[0], shared.client(send.__name__)
    charged, used = node.metric(CHARGED), loop_ms(node)
    poll(lambda: send(client) or loop_ms(node) - used >= 300, 60, "the node has worked", every=0)
    used = loop_ms(node) - used
    assert 0.3 * used < node.metric(CHARGED) - charged < used + 50


def test_a_suspension_is_not_charged(secured):
    cluster = secured()
    node, ada, used = cluster[0], cluster.client("ada"), loop_ms(cluster[0])
    with Wire(node.host, node.http, 60) as wire:
        for _ in range(3):
            wire.send(log_line(ada))
            time.sleep(0.002)
            with paused(node):
                time.sleep(0.7)
            assert wire.response().status == 201
    assert node.metric(CHARGED) < loop_ms(node) - used + 50


@pytest.mark.soak
@pytest.mark.alone
@pytest.mark.parametrize("callers, tenant, role, says", [
    (1, None, "agent", "m0 has reached"), (8, "acme", "agent", "the tenant of"), (8, "acme", "operator", "the tenant of"),
], ids=["caller", "tenant", "tenant's operators"])
def test_expensive_log_lines_end_in_429_and_others_are_served(secured, callers, tenant, role, says):
    """The node needs a core of its own. With less, nobody can use more than the limit."""
    cluster = secured(flags=["--log-bytes", "16MiB"])
    admin = cluster.tenant(tenant) if tenant else cluster.operator
    clients = [cluster.client(f"m{number}", role=role, tenant=tenant) for number in range(callers)] * (8 // callers)
    with contextlib.ExitStack() as stack:
        wires = [stack.enter_context(Wire(cluster[0].host, cluster[0].http, 60)) for _ in clients]

        def refusals():
            for wire, client in zip(wires, clients, strict=True):
                wire.send(log_line(client))
            return [response for wire in wires if (response := wire.response()).status == 429 and says in response.message]

        refusal = poll(refusals, 60, "a request is refused", every=0)[-1]
    assert "processor time" in refusal.message and int(refusal.headers["retry-after"]) >= 1
    for other in (cluster.client("ada"), admin):
        other.ok("GET", "/api/context")
    poll(lambda: clients[0].get("/api/context").ok, 20, "the debt is paid", every=0.5)

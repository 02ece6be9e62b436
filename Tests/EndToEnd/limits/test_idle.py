"""The cost of idleness: memory for thousands of subscribers, and CPU time for a node without load."""

import json
import os
import resource
import time

import pytest

from support.cluster import poll
from support.events import event
from support.memory import resident_bytes
from support.rawsocket import PING, WebSocketWire
from support.world import call

CLIENTS = 5_000
BYTES_PER_CLIENT = 6 * 1_024
IDLE_SHARE = 0.01
IDLE_S = 10


@pytest.fixture
def many_files():
    """Raises the soft limit of open files for this process and the nodes it starts."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    needed = CLIENTS + 500
    assert hard == resource.RLIM_INFINITY or hard >= needed, f"`ulimit -Hn` is {hard}, this test needs {needed}"
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, needed), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def cpu_seconds(pid: int) -> float:
    """The CPU time of all threads of a process, with nanosecond resolution."""
    total = 0
    for thread in os.listdir(f"/proc/{pid}/task"):
        with open(f"/proc/{pid}/task/{thread}/schedstat") as stat:
            total += int(stat.read().split()[0])
    return total / 1e9


def next_message(client: WebSocketWire) -> dict:
    """Skips the node's pings, which begin if a busy machine needs 30 s to connect all clients."""
    opcode, payload = client.next_frame()
    return next_message(client) if opcode == PING else json.loads(payload)


def test_5_000_listeners_cost_at_most_6_kb_each(many_files, make_cluster):
    node = make_cluster(1).start()[0]
    before = resident_bytes(node.pid)
    clients = [WebSocketWire(node.host, node.http) for _ in range(CLIENTS)]
    try:
        # Verify that all clients are connected: each gets a pong before the measurement, and an event after it.
        for client in clients:
            client.text({"type": "ping"})
        for client in clients:
            assert next_message(client) == {"type": "pong"}
        each = (resident_bytes(node.pid) - before) / CLIENTS
        print(f"{each:.0f} bytes of resident memory for each of {CLIENTS} clients")
        assert each <= BYTES_PER_CLIENT
        stored = node.emit(event())
        for client in clients:
            assert next_message(client)["data"] == stored
    finally:
        for client in clients:
            client.socket.close()
    poll(lambda: node.alive(), 10, "the node is well after all have gone")


def test_an_idle_node_uses_almost_no_cpu(make_cluster):
    cluster = make_cluster(3, profile="lan").start(40)
    before = [cpu_seconds(node.pid) for node in cluster]
    began = time.monotonic()
    # This sleep is the measurement interval. It does not wait for a condition.
    time.sleep(IDLE_S)
    elapsed = time.monotonic() - began
    shares = [(cpu_seconds(node.pid) - start) / elapsed for node, start in zip(cluster, before)]
    print("shares of a core: " + ", ".join(f"{share:.3%}" for share in shares))
    assert max(shares) < IDLE_SHARE


@pytest.mark.soak
def test_a_restarted_node_becomes_idle_although_its_waiting_executions_exceed_the_cache(make_cluster):
    node = make_cluster(1, durable=True).start()[0]
    call(node, "PUT", "/api/workflows/nap", {"steps": [{"id": "a", "for_each": "input.items", "wait": {"for_ms": 86_400_000}}]})
    for _ in range(48):
        call(node, "POST", "/api/workflows/nap/execute?wait_ms=0", {"input": {"items": [1] * 200, "document": "x" * 900_000}})
    node.kill()
    poll(node.start().alive, 120, "the node has restarted")

    def is_idle():
        before = cpu_seconds(node.pid)
        time.sleep(3)
        return cpu_seconds(node.pid) - before < 3 * IDLE_SHARE
    poll(is_idle, 180, "the node is idle")
    assert node.metric('hypha_executions{status="running"}') == 48

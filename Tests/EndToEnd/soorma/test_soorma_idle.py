"""Idle agents of the unmodified Soorma SDK neither reconnect nor register again.

`HYPHA_SOORMA_IDLE_SECONDS` sets how long they stay idle.
"""

import collections
import os
import re
import time
import uuid

import pytest

from support.cluster import poll
from support.sdk import VERSIONS, Stage

AGENTS = 50
SECONDS = float(os.environ.get("HYPHA_SOORMA_IDLE_SECONDS", "20"))
# The SDK's default, or short enough for several heartbeats per agent during the test.
HEARTBEAT_S = min(30.0, SECONDS / 4)


def requests_counted(node, route: str) -> dict[str, float]:
    """A node's response counts for one route, by status class."""
    pattern = re.compile(rf'hypha_http_requests_total{{route="{route}",code="(\dxx)"}} (\S+)')
    return {code: float(value) for code, value in pattern.findall(node.get("/metrics").text) if float(value)}


@pytest.mark.soak
@pytest.mark.parametrize("version", VERSIONS)
def test_fifty_agents_idle(make_cluster, tmp_path, version):
    cluster = make_cluster(3).start()
    urls = [node.url for node in cluster]
    with Stage(version, tmp_path) as stage:
        crowds = [stage.add("crowd", *urls, name=f"idler-{n}", agents=AGENTS // 2, heartbeat_s=HEARTBEAT_S)
                  for n in range(2)]
        stage.wait_started()

        def log_count(text: str) -> int:
            return sum(len(crowd.output(text)) for crowd in crowds)

        def request_counts(path: str) -> collections.Counter:
            return collections.Counter(line for crowd in crowds for line in crowd.http_requests(path))

        assert log_count("Connected to Event Service") == log_count("Registering ") == log_count("✓ Registered") == AGENTS
        assert request_counts("/v1/memory/working") == {"PUT 200": AGENTS}
        assert request_counts("/v1/agents")["POST 200"] == AGENTS
        assert sum(node.metric("hypha_connections") for node in cluster) >= 3 * AGENTS, "streams and pooled connections"
        time.sleep(SECONDS)
        poll(lambda: request_counts("/v1/agents")["PUT 200"] >= 3 * AGENTS, 30, "all agents have sent heartbeats", every=0.5)

        assert log_count("Connecting to SSE stream") == log_count("Connected to Event Service") == AGENTS, "no agent reconnects"
        for trouble in ("reconnect", "connection issue", "Received disconnect", "re-register", "Heartbeat failed"):
            assert log_count(trouble) == 0, trouble
        assert log_count("Registering ") == AGENTS, "no agent registers again"
        counts = request_counts("/v1/agents")
        assert counts["POST 200"] == AGENTS and counts.keys() == {"POST 200", "PUT 200"}, counts
        # The nodes' metrics must agree with the clients' logs.
        def same():
            counted = [requests_counted(node, "soorma_registry") for node in cluster]
            assert sum(count.get("2xx", 0) for count in counted) == request_counts("/v1/agents").total(), counted
            assert not any(count.keys() - {"2xx"} for count in counted), counted
            return True
        poll(same, 20, "the nodes counted the requests that the clients logged")
        for crowd in crowds:
            # The SDK logs this warning when many agents start at once in one process.
            trouble = [text for text in crowd.output("", "WARNING") if "Connection not yet established" not in text]
            assert not trouble and not crowd.output("", "ERROR"), crowd.tail()
        print(f"soorma-core {version}: {AGENTS} agents idle for {SECONDS:.0f} s, {counts['PUT 200']} heartbeats")

        # All streams are still open: each agent receives each event once, whichever node it is published at.
        bells = [str(uuid.uuid4()) for _ in cluster]
        for node, bell in zip(cluster, bells):
            event = {"id": str(uuid.uuid4()), "source": "sexton", "type": "bell.rang", "topic": "business-facts",
                     "data": {}, "correlation_id": bell}
            reply = node.post("/v1/events/publish", {"event": event})
            assert reply.status_code == 200, reply.text

        def received() -> collections.Counter:
            return sum((crowd.ids("heard") for crowd in crowds), collections.Counter())
        poll(lambda: received().total() >= AGENTS * len(bells), 20, "every agent receives every event")
        time.sleep(1)
        assert received() == {bell: AGENTS for bell in bells}

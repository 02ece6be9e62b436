"""A node leaves and is replaced while unmodified Soorma SDK agents, which know only its URL, are working.

The agents reconnect by themselves, and every task completes unless the SDK itself loses it. That happens when a handler
fails because it cannot publish or store anything while the node is down: the SDK does not retry the event. The agent's
own log identifies those tasks.
"""

import collections
import os
import re
import socket
import threading
import time

import pytest

from programs.soorma_agents import TASK_DONE
from support.cluster import LOOPBACK, free_ports, poll
from support.sdk import VERSIONS, Stage, names_of, parts_of, settled, wait_all, work

TASKS = int(os.environ.get("HYPHA_SOORMA_TASKS", "200")) // 2
SECONDS = 60 + TASKS / 4


class Forwarder:
    """A TCP proxy with a fixed address, whose target node can be changed."""

    def __init__(self, host: str, port: int):
        self.target = (host, port)
        self.listener = socket.create_server((LOOPBACK, free_ports(1)))
        self.url = f"http://{LOOPBACK}:{self.listener.getsockname()[1]}"
        threading.Thread(target=self.accept, daemon=True).start()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def accept(self):
        while True:
            try:
                client, _ = self.listener.accept()
            except OSError:
                return
            try:
                server = socket.create_connection(self.target, timeout=5)
            except OSError:
                client.close()
                continue
            server.settimeout(None)
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            for source, sink in ((client, server), (server, client)):
                threading.Thread(target=self.pump, args=(source, sink), daemon=True).start()

    def pump(self, source: socket.socket, sink: socket.socket):
        try:
            while data := source.recv(65_536):
                sink.sendall(data)
            sink.shutdown(socket.SHUT_WR)
        except OSError:
            # One side closed abruptly, so abort the other side too.
            for end in (source, sink):
                try:
                    end.shutdown(socket.SHUT_RDWR)
                except OSError:
                    pass


def lost_by(program, parts: dict[str, str]) -> set[str]:
    """The tasks that a process lost according to its own log. The SDK passes events to handlers one at a time."""
    lost, at = set(), None
    for line in program.read():
        if line["did"] in ("invoked", "began", "resumed"):
            at = line["id"]
        elif line["did"] == "log" and re.match(r"Error in (handler|catch-all handler)", line["text"]):
            assert at, f"an error before anything was begun: {line}"
            lost.add(parts.get(at, at))
    return lost


@pytest.mark.parametrize("version, way", [
    pytest.param(VERSIONS[0], "same address", marks=pytest.mark.soak), (VERSIONS[1], "moved"),
])
def test_a_peer_is_drained_and_replaced(make_cluster, tmp_path, version, way):
    cluster = make_cluster(3, durable=way == "same address").start()
    items = work(TASKS)
    leaving = cluster[1]
    with Forwarder(leaving.host, leaving.http) as forwarder, Stage(version, tmp_path) as stage:
        url = leaving.url if way == "same address" else forwarder.url
        agents = [stage.add("tool", url), stage.add("worker", url)]
        listener = stage.add("listener", cluster.url(2))
        client = stage.add("client", cluster.url(0))
        stage.wait_started(cluster)
        # Published at an even pace, so that much of it comes while the agents are away.
        client.send({"publish": items, "in_flight": TASKS, "pause_s": 10 / TASKS})
        poll(lambda: len(client.ids("answered")) >= TASKS / 5, SECONDS, "it goes well", every=0.02)
        forwarder.target = (cluster[0].host, cluster[0].http)
        leaving.end()
        ended = time.monotonic()
        if way == "same address":
            # Give the agents time to find the node unreachable.
            poll(lambda: time.monotonic() - ended > 1.5, 5, "the outage has lasted 1.5 s")
            leaving.start()
            cluster.wait_ready(30)
        for agent in agents:
            poll(lambda: len(agent.output("Connected to Event Service")) > 1, 60, f"{agent.part.name} is back", every=0.1)

        def lost() -> set[str]:
            return set().union(*(lost_by(agent, parts_of(listener)) for agent in agents))

        wait_all(client, items, SECONDS, without=lost)
        settled(stage)
        # Clients of the other nodes must get no event twice. That is checked at the end.
        received = [line for line in listener.read() if line["did"] == "heard"]
        responses = {line["event"]: line["id"] for line in received if line["type"] == TASK_DONE}
        done, gone = collections.Counter(responses.values()), lost()
        again = {id for id, count in done.items() if count > 1}
        parts = parts_of(listener)
        handled = [(agents[1].ids("began"), {}), (agents[1].ids("resumed"), parts), (agents[0].ids("invoked"), parts)]
        twice = {of.get(id, id) for ids, of in handled for id, count in ids.items() if count > 1}
        print(f"soorma-core {version}, {way}: {TASKS} tasks, {len(done)} done, {len(gone)} lost by the SDK, "
              f"{len(gone - done.keys())} of them not done; {len(twice)} worked on twice, {len(again)} done twice; "
              f"attempts to connect {[len(agent.output('Connecting to SSE stream')) for agent in agents]}")
        assert done.keys() | gone >= names_of(items, "task").keys()
        assert again <= gone | twice, "completed twice without a reason"
        assert len(done) > TASKS / 2, "too little was done to prove anything"
        for program in (client, listener):
            assert len(program.output("Connecting to SSE stream")) == 1, "clients of the other nodes did not reconnect"
            assert not program.output("Error publishing event")
        serving = leaving if way == "same address" else cluster[0]
        registered = {one["name"].partition(":")[0] for one in serving.get("/v1/agents").json()["agents"]}
        for agent in agents:
            assert agent.output("Received disconnect from Event Service"), "the node announced that it leaves"
            assert 2 <= len(agent.output("Connecting to SSE stream")) <= 12, "it comes back, but not all the time"
            # The SDK also registers again if a heartbeat cannot reach the node.
            assert len(agent.output("Registering ")) == 1 + len(agent.output("Attempting to re-register"))
            assert "PUT 404" not in agent.http_requests("/v1/agents"), "no heartbeat found it unregistered"
            assert agent.part.name in registered, "it is still registered"
        again = [id for id, count in collections.Counter(line["event"] for line in received).items() if count > 1]
        assert not again, f"{len(again)} events came twice to a stream that was never disturbed"

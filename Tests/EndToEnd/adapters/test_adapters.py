"""Unmodified MCP, A2A and NATS clients against three nodes, one of which is killed during the test."""

import json
import subprocess
from pathlib import Path

import pytest
from hypha_cluster import Client
from hypha_cluster.testing import serving

from support import environments
from support.cluster import PROGRAMS, clean_environment, free_ports, hypha_binary, poll
from support.painter import painter

CLIENTS_SCRIPT = PROGRAMS / "third_party_clients.py"


class ThirdPartyClient:
    """A process of third_party_clients.py in the client's own virtual environment."""

    def __init__(self, environment: str, role: str, *arguments: str, log: Path, **more: str):
        self.log = log
        with open(log, "wb") as errors:
            self.child = subprocess.Popen(
                [environments.require(environment), "-P", str(CLIENTS_SCRIPT), role, *arguments], stdin=subprocess.PIPE,
                stdout=subprocess.PIPE, stderr=errors, text=True, env=clean_environment(NO_PROXY="*", **more))

    def read_line(self) -> str:
        line = self.child.stdout.readline()
        assert line, f"it ended with {self.child.wait(10)}:\n{self.log.read_text()[-3_000:]}"
        return line.strip()

    def wait(self, word: str):
        """Skips to the expected line, because some frameworks print additional output."""
        while self.read_line() != word:
            pass

    def write_line(self, line: str = ""):
        self.child.stdin.write(line + "\n")
        self.child.stdin.flush()

    def end(self):
        self.child.kill()
        self.child.wait(10)


@pytest.fixture
def cluster(make_cluster, tmp_path):
    """Three nodes, with the agent `painter` connected to the last."""
    cluster = make_cluster(3)
    for node in cluster:
        node.nats = f"nats://{node.host}:{free_ports(1)}"
        node.command += ["--nats", node.nats.removeprefix("nats://")]
    cluster.start()
    with Client(cluster[2].url) as client, serving(painter, client=client):
        poll(lambda: all(node.get("/api/agents/painter").ok for node in cluster), 20, "all nodes know painter")
        yield cluster


@pytest.mark.parametrize("environment, role", [
    ("newer", "mcp"), ("older", "mcp-1"), ("newer", "stdio"), ("older", "langgraph"), ("newer", "a2a"), ("older", "a2a-0.3"),
    ("newer", "nats"),
])
def test_a_client_fails_over(cluster, tmp_path, environment, role):
    go_on(cluster, tmp_path, environment, role)


@pytest.mark.soak
@pytest.mark.parametrize("framework", ["agent-framework", "autogen", "crewai"])
def test_a_framework_fails_over(cluster, tmp_path, framework):
    go_on(cluster, tmp_path, f"large/{framework}", framework)


def go_on(cluster, tmp_path, environment, role):
    arguments = [node.nats if role == "nats" else node.url for node in cluster]
    if role == "stdio":
        arguments.insert(0, hypha_binary())
    client = ThirdPartyClient(environment, role, *arguments, log=tmp_path / "client.txt")
    try:
        client.wait("lose")
        cluster[0].kill()
        client.write_line()
        client.wait("done")
    finally:
        client.end()


def test_synadia_agents_and_hypha_agents_call_each_other(cluster, tmp_path):
    client = ThirdPartyClient("newer", "synadia", *[node.nats for node in cluster], log=tmp_path / "client.txt")
    try:
        assert client.read_line() == "lose"
        cluster[0].kill()
        client.write_line()
        assert client.read_line() == "lose"
        with Client(cluster[2].url, agent="ada") as ada:
            task = ada.wait_for_task(ada.post_task("ask for it", to="claude-code.me.docs").id, timeout=20)
            ada.answer(task.id, "blue")
            assert ada.wait_for_task(task.id, timeout=20).result == "written: ask for it blue"
        client.write_line()
        assert client.read_line() == "done"
    finally:
        client.end()


def test_one_conversation_crosses_four_adapters(cluster, tmp_path):
    """A LangGraph agent (MCP) calls a Soorma worker, which calls `painter` (A2A), whose question a NATS client answers.
    """
    programs = [
        ThirdPartyClient("soorma-0.9.1", "soorma", cluster[1].url, environments.require("newer"), log=tmp_path / "soorma.txt"),
        ThirdPartyClient("newer", "answer", cluster[2].nats, log=tmp_path / "answer.txt"),
        ThirdPartyClient("older", "langgraph", cluster[0].url, log=tmp_path / "graph.txt"),
    ]
    try:
        assert programs[0].read_line() == "ready"
        writer = poll(lambda: [agent["agent_id"] for agent in cluster[0].get("/api/agents").json()
                               if agent["agent_id"].startswith("writer")], 20, "the worker is known")[0]
        programs[2].write_line(json.dumps({"task": "a hypha", "to": writer}))
        assert "ASK ABOUT A HYPHA GREEN" in programs[2].read_line()
    finally:
        for program in programs:
            program.end()

"""The real agent loops of CrewAI, AutoGen and Microsoft Agent Framework, with a scripted model and only the MCP tools."""

import re
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from support import environments, swarm_model
from support.access import Guarded
from support.cluster import PROGRAMS, clean_environment, poll
from support.provider import Provider

FRAMEWORKS = ["crewai", "autogen", "agent-framework"]


@pytest.fixture
def cluster(tmp_path):
    cluster = Guarded(tmp_path).start()
    yield cluster
    cluster.stop()


@pytest.fixture
def model():
    provider = Provider(default=swarm_model.respond)
    yield provider
    provider.stop()


@pytest.mark.soak
def test_agents_of_three_frameworks_choose_report_and_chat(cluster, model, tmp_path):
    """They start at once, each at another node and with a token of its own."""
    environment = clean_environment(
        OPENAI_BASE_URL=model.url, OPENAI_API_KEY="none", NO_PROXY="*", HOME=str(tmp_path), CREWAI_DISABLE_TELEMETRY="true")
    commands = [
        [environments.require(f"large/{name}"), "-P", PROGRAMS / "framework_agents.py", name, node.url,
         cluster.operate("token", "create", name, "--role", "agent").strip()]
        for name, node in zip(FRAMEWORKS, cluster)]

    def run(command):
        return subprocess.run(command, env=environment, cwd=tmp_path, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=300)

    chosen = {}
    with ThreadPoolExecutor() as pool:
        for name, result in zip(FRAMEWORKS, pool.map(run, commands)):
            response = re.search(r"I have reported on (\w+)", result.stdout)
            assert result.returncode == 0 and response, f"{name}:\n{result.stdout[-2_000:]}\n{result.stderr[-3_000:]}"
            chosen[name] = response[1]

    node = cluster[0]
    poll(lambda: len(node.get("/api/chats/lab/messages").json()) == 3, 20, "the node has all messages")
    messages = node.get("/api/chats/lab/messages").json()
    assert {message["from"] for message in messages} == set(FRAMEWORKS)
    # Each agent has read the chat during its turn, and so has seen all messages before its own.
    for earlier, message in enumerate(messages):
        approach = chosen[message["from"]]
        assert message["content"] == f"I tried {approach}: {approach == 'parser'}. Reports before mine: {earlier}."

    outcomes = {event["agent_id"]: (event["payload"]["pattern"], event["type"]) for event in node.get("/api/events/scope/dates").json()}
    assert outcomes == {name: (approach, "reward" if approach == "parser" else "penalty") for name, approach in chosen.items()}
    assert {row["pattern"] for row in node.get("/api/rankings/dates").json()} == set(chosen.values())

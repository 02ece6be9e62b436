"""Real clients call real model servers, directly and through `hypha llm` without settings.

Each use runs three times at temperature 0: directly, at a node, and under a large budget at the gateway's endpoint. The text, the
tool calls, the finish reason and the usage must be the same, and the costs and the budget must show that usage. A use may fail
directly only if UNSUPPORTED lists it, so a broken setup cannot pass. Such a use must still work through Hypha, by translation.
"""

import contextlib
import dataclasses
from functools import partial

import anthropic
import openai
import pytest

from support import environments, model_servers, netns
from support import model_clients as clients
from support.cluster import LOOPBACK, Node, Process, hypha_binary, poll
from support.gateways import put
from support.model_clients import SCHEMA, Outcome, Target, user

WEATHER = {"name": "weather", "parameters": SCHEMA}
CALL = user("Call weather.")
STREAMABLE = {
    "chat": clients.chat,
    "chat-cut": partial(clients.chat, max_tokens=3),
    "chat-long": clients.long_chat,
    "chat-tools": partial(clients.chat, history=CALL, tools=[{"type": "function", "function": WEATHER}]),
    "completions": partial(clients.completions, max_tokens=5),
    "responses": clients.responses,
    "responses-cut": partial(clients.responses, max_output_tokens=3),
    "responses-tools": partial(clients.responses, history=CALL, tools=[{"type": "function", **WEATHER}]),
    "messages": clients.messages,
    "messages-cut": partial(clients.messages, max_tokens=3),
    "messages-tools": partial(clients.messages, history=CALL, tools=[{"name": "weather", "input_schema": SCHEMA}]),
}
USES = {name + "-stream" * stream: partial(use, stream=stream) for name, use in STREAMABLE.items() for stream in (False, True)} | {
    "chat-usage-stream": partial(clients.chat, stream=True, stream_options={"include_usage": True}),
    "count-tokens": clients.count_tokens,
    "embeddings": clients.embeddings,
    "models-openai": lambda target: clients.models(target.openai()),
    "models-anthropic": lambda target: clients.models(target.anthropic()),
    "claude-code-tools": clients.claude_code,
    "codex": clients.codex,
    "codex-tools": partial(clients.codex, prompt="Call exec_command."),
}
# Prefixes of the uses that each server refuses.
UNSUPPORTED = {
    "ollama": ("count-tokens",),
    "llama.cpp": (),
    "llama-cpp-python": ("responses", "messages", "count-tokens", "claude-code", "codex"),
}
# llama-cpp-python calls only a tool that the request chooses.
TOOL_CHOICES = {
    "chat-tools": {"type": "function", "function": {"name": "weather"}},
    "responses-tools": {"type": "function", "name": "weather"},
    "messages-tools": {"type": "tool", "name": "weather"},
}
SETUPS = [pytest.param((server, model), id=f"{server}-{model}", marks=() if (server, model) == ("ollama", "scripted") else pytest.mark.soak)
          for model in ("scripted", "smol") for server in UNSUPPORTED]


@pytest.fixture(scope="module", params=SETUPS)
def machine(request, tmp_path_factory):
    """The name of a server, the server as a target, and a node with a gateway. All use their default ports."""
    netns.require()
    server, model = request.param
    directory = tmp_path_factory.mktemp(server)
    path = clients.agents_path(environments.require("large/coding-agents"))
    # The time that llama-cpp-python takes grows with the square of a response's length.
    long_limit = 30 if model == "smol" else 1500 if server == "llama-cpp-python" else None
    with model_servers.serve(server, model, directory) as url, contextlib.ExitStack() as stack:
        target = Target(url, model, "embedder" if server == "ollama" else model, long_limit, path)
        node = Node("n1", LOOPBACK, 5000, 7000, [], "lan", directory).start()
        stack.callback(node.kill)
        poll(node.alive, 30, "the node serves")
        stack.callback(Process("gateway", [hypha_binary(), "llm"], directory / "gateway.log").start().kill)
        poll(lambda: node.get(f"/v1/models/{model}").ok, 60, f"the gateway has found {server}")
        for name in model, target.embedder:
            put(node, f"/api/prices/{name}", input=3, output=15)
        yield server, target, node


def counted_tokens(node: Node, agent: str, outcome: Outcome) -> int:
    """Waits until the costs have the agent's calls, and returns their tokens."""
    def entry():
        found = node.get("/api/costs/summary").json()["by_agent"].get(agent, {"count": 0, "tokens": 0, "cost": 0})
        assert found["count"] == outcome.billed_calls
        return found

    found = poll(entry, 10, f"the calls of {agent} are counted")
    assert (found["tokens"] > 0) == (found["cost"] > 0) == (outcome.billed_calls > 0)
    return found["tokens"]


@pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")
@pytest.mark.parametrize("name", USES)
def test_a_client_gets_the_same_through_hypha_and_is_counted(machine, name):
    server, target, node = machine
    use, direct = USES[name], None
    if choice := server == "llama-cpp-python" and TOOL_CHOICES.get(name.removesuffix("-stream")):
        use = partial(use, tool_choice=choice)
    if name.startswith(UNSUPPORTED[server]):
        with pytest.raises((openai.APIStatusError, anthropic.APIStatusError, clients.AgentFailed)):
            use(target)
    else:
        direct = use(target)
        if "tools" in name and target.model == "scripted":
            assert direct.tool_calls and direct.billed_calls == 2
        if "long" in name and target.model == "scripted":
            assert len(direct.content.split()) == (target.long_limit or model_servers.LONG_TOKENS)

    budget = f"/api/budgets/agent/budgeted-{name}"
    put(node, budget, usd=1000, tokens=10**9)
    for agent, url in (name, node.url), (f"budgeted-{name}", "http://127.0.0.1:4000"):
        outcome = use(dataclasses.replace(target, url=url, key=f"hypha:{agent}"))
        assert outcome.content, agent
        if direct:
            assert outcome == direct, agent
        if choice:
            assert outcome.tool_calls == [("weather", {"city": "Paris"})], agent
        tokens = counted_tokens(node, agent, outcome)
        if server == "llama-cpp-python" and agent != name and name not in STREAMABLE and not direct:
            # Its streams have no usage. A translation reports the likely number, and a budget is charged the upper estimate.
            assert tokens >= outcome.tokens
        elif outcome.tokens:
            assert tokens == outcome.tokens, agent
    assert node.get(budget).json()["tokens_spent"] == tokens

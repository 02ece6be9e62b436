"""Model gateways for tests, and the calls that reach them through nodes."""

import json
import subprocess
import uuid

import openai
import pytest
import requests

from support.cluster import clean_environment, free_ports, hypha_binary, poll
from support.provider import Provider

HELLO = [{"role": "user", "content": "hello there"}]


class Gateway:
    """`hypha llm` for these nodes. The constructor returns once it is connected to `links` of them, by default to all."""

    def __init__(self, directory, nodes, configuration: dict, *flags: str, links: int | None = None, **environment: str):
        self.port = free_ports(1)
        self.headers = {"Authorization": f"Bearer {environment['HYPHA_TOKEN']}"} if "HYPHA_TOKEN" in environment else {}
        self.url, self.log = f"http://127.0.0.1:{self.port}", directory / f"llm-{self.port}.log"
        file = directory / f"llm-{self.port}.json"
        file.write_text(json.dumps({"retry": {"attempts": 2, "delays_ms": [50]}} | configuration))
        with open(self.log, "a") as log:
            self.process = subprocess.Popen(
                [hypha_binary(), "llm", "--config", str(file), "--http", f"127.0.0.1:{self.port}",
                 "--node", ",".join(node.url for node in nodes), *flags],
                stdout=subprocess.DEVNULL, stderr=log, env=clean_environment(TEST_KEY="sk-very-secret", **environment))
        links = len(nodes) if links is None else links
        if links:
            poll(lambda: self.metric("hypha_llm_links") >= links, 20, "the gateway has connected")

    def metric(self, name: str) -> float:
        assert self.process.poll() is None, self.log.read_text()
        lines = requests.get(self.url + "/metrics", headers=self.headers, timeout=5).text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name))

    def stop(self):
        self.process.kill()
        self.process.wait(5)


def client(server, key: str = "hypha:ada") -> openai.OpenAI:
    """OpenAI's SDK at a node or a gateway."""
    return openai.OpenAI(base_url=server.url + "/v1", api_key=key, max_retries=0, timeout=30)


def chat(server, key: str = "hypha:ada", stream: bool = False, model: str = "m", **more) -> str:
    with client(server, key) as sdk:
        response = sdk.chat.completions.create(model=model, messages=HELLO, stream=stream, **more)
        if not stream:
            return response.choices[0].message.content
        return "".join(chunk.choices[0].delta.content or "" for chunk in response if chunk.choices)


def post(server, body: dict | None = None, path: str = "/v1/chat/completions", key: str = "hypha:ada", **options) -> requests.Response:
    """A call without an SDK. `body` is merged into a chat request for the model `m`, unless `path` is another."""
    body = {"model": "m"} | ({"messages": HELLO} if path == "/v1/chat/completions" else {}) | (body or {})
    with requests.Session() as session:
        session.trust_env = False
        headers = ({"Authorization": f"Bearer {key}"} if key else {}) | options.pop("headers", {})
        return session.post(server.url + path, json=body, headers=headers, timeout=options.pop("timeout", 60), **options)


def events(response: requests.Response) -> list:
    """The data of a stream's events, also if the stream breaks off."""
    data = b""
    try:
        for piece in response.iter_content(None):
            data += piece
    except requests.exceptions.ChunkedEncodingError:
        pass
    lines = [line[5:].strip() for line in data.decode().splitlines() if line.startswith("data:")]
    return [line if line == "[DONE]" else json.loads(line) for line in lines]


def spent(node, agent: str) -> dict:
    """An agent's entry in the costs, once it has one."""
    return poll(lambda: node.get("/api/costs/summary").json()["by_agent"].get(agent), 10, f"a call of {agent} is counted")


def put(node, path: str, **body):
    response = node.request("PUT", path, json=body)
    assert response.ok, response.text
    return response.json()


@pytest.fixture
def providers():
    """A factory for providers that stop with the test."""
    made = []

    def make(**options) -> Provider:
        made.append(Provider(**options))
        return made[-1]

    yield make
    for provider in made:
        provider.stop()


@pytest.fixture
def gateways(tmp_path):
    """A factory for gateways that stop with the test. Providers may be given as `Provider`; `m` is the first one's `big`."""
    made = []

    def make(nodes, *flags: str, links: int | None = None, environment: dict | None = None, **configuration) -> Gateway:
        given = configuration["providers"]
        configuration["providers"] = {name: {"url": found.url} if isinstance(found, Provider) else found for name, found in given.items()}
        configuration.setdefault("models", {"m": f"{next(iter(given))}/big"})
        made.append((Gateway(tmp_path, nodes, configuration, *flags, links=links, **environment or {}), nodes))
        return made[-1][0]

    yield make
    for gateway, _ in made:
        gateway.stop()
    for node in {node for _, nodes in made for node in nodes if node.running and node.get("/metrics").ok}:
        poll(lambda: node.metric("hypha_model_gateways") == node.metric("hypha_model_calls_open") == 0, 10, "the node is idle")
        assert node.metric("hypha_model_call_bytes") == 0


def anthropic_provider(provider: Provider) -> dict:
    return {"kind": "anthropic", "url": provider.url, "key_env": "TEST_KEY"}


def agent_with(node, ack: int = 1, **amounts) -> str:
    put(node, f"/api/budgets/agent/{(agent := str(uuid.uuid4()))}?ack=mem:{ack}", **amounts)
    return agent


def budget(node, agent: str) -> dict:
    response = node.get(f"/api/budgets/agent/{agent}")
    assert response.ok, response.text
    return response.json()


def charged(node, agent: str) -> int:
    """The tokens of an agent's calls once they have ended. The costs and the budget must agree."""
    poll(lambda: not budget(node, agent).get("tokens_reserved"), 20, "no call is running")
    costs, shown = spent(node, agent), budget(node, agent)
    assert costs["tokens"] == shown["tokens_spent"]
    assert "usd" not in shown or shown["usd_spent"] == pytest.approx(costs["cost"], abs=1.1e-6)
    return costs["tokens"]

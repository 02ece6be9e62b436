"""`hypha llm`: the unmodified OpenAI SDK gets one correct response or one clear error, however the providers fail."""

import json
import subprocess
import time

import openai
import pytest
import requests

from cluster import Cluster, clean_environment, free_ports, hypha_binary, poll
from provider import Provider, embedding


class Gateway:
    def __init__(self, directory, cluster, configuration: dict, only=None):
        self.port, self.log = free_ports(1), directory / "llm.log"
        file = directory / f"llm-{self.port}.json"
        file.write_text(json.dumps(configuration))
        nodes = [only] if only else list(cluster)
        self.process = subprocess.Popen(
            [hypha_binary(), "llm", "--config", str(file), "--http", f"127.0.0.1:{self.port}",
             "--node", ",".join(node.url for node in nodes)],
            stdout=subprocess.DEVNULL, stderr=open(self.log, "a"), env=clean_environment(TEST_KEY="sk-very-secret"))
        self.url = f"http://127.0.0.1:{self.port}"
        poll(lambda: requests.get(self.url + "/health", timeout=1).ok, 5, "the gateway answers")

    def client(self, agent: str = "ada") -> openai.OpenAI:
        return openai.OpenAI(base_url=self.url + "/v1", api_key=f"hypha:{agent}", max_retries=0, timeout=20)

    def stop(self):
        self.process.terminate()
        assert self.process.wait(5) == 0


@pytest.fixture
def cluster(tmp_path):
    cluster = Cluster(3, tmp_path).start()
    yield cluster
    cluster.stop()


@pytest.fixture
def first():
    provider = Provider()
    yield provider
    provider.stop()


@pytest.fixture
def second():
    provider = Provider()
    yield provider
    provider.stop()


def providers(first, second) -> dict:
    return {"providers": {"one": {"url": first.url, "key_env": "TEST_KEY"}, "claude": {"url": second.url, "kind": "anthropic", "key_env": "TEST_KEY"}},
            "models": {"writer": ["one/big", "claude/sonnet"], "embeddings": ["one/small"]},
            "retry": {"attempts": 2, "delays_ms": [50]}, "timeout_ms": 1500}


@pytest.fixture
def gateway(cluster, tmp_path, first, second):
    gateway = Gateway(tmp_path, cluster, providers(first, second))
    yield gateway
    gateway.stop()


def ask(client, stream=False, **more):
    answer = client.chat.completions.create(model="writer", messages=[{"role": "user", "content": "hello there"}],
                                            stream=stream, **more)
    if not stream:
        return answer.choices[0].message.content
    return "".join(chunk.choices[0].delta.content or "" for chunk in answer if chunk.choices).strip()


def tokens(node) -> int:
    return node.get("/api/costs/summary").json()["total_tokens"]


def test_a_client_gets_one_response_despite_provider_failures(cluster, gateway, first, second):
    client = gateway.client()
    assert ask(client) == "You said: hello there"
    path, headers, body = first.seen[0]
    assert path == "/v1/chat/completions" and headers["Authorization"] == "Bearer sk-very-secret" and body["model"] == "big"
    for trouble in ([429], [(429, {"Retry-After": "0"})], [500], ["slow"]):
        first.plan = trouble
        assert ask(client) == "You said: hello there"
        assert ask(client, stream=True) == "You said: hello there"
    assert not second.seen
    # The first one is out of order: the second one answers, in its own language.
    first.plan = [503, 503]
    assert ask(client) == "You said: hello there"
    assert second.seen[0][1]["x-api-key"] == "sk-very-secret" and second.seen[0][2]["max_tokens"] == 4096
    first.plan = [503, 503]
    assert ask(client, stream=True) == "You said: hello there"
    first.plan = ["hang", "hang"]
    assert ask(client) == "You said: hello there"
    # It rests by now, and is asked only where there is no other.
    assert len(first.plan) == 2
    first.plan = []
    assert client.embeddings.create(model="embeddings", input=["abc", "de"], encoding_format="float").data[1].embedding == embedding("de")
    counted = 9 * 15 + 3 * 11 + 3
    poll(lambda: tokens(cluster[1]) == counted, 5, f"{counted} tokens are counted once: {tokens(cluster[1])}")
    assert "very-secret" not in gateway.log.read_text()
    for node in cluster:
        assert "very-secret" not in node.log(10_000)


def test_one_clear_error(cluster, gateway, first, second):
    client = gateway.client()
    # What was said counts, but a stream that breaks is never taken for a whole one.
    first.plan = ["break"]
    with pytest.raises((openai.APIError, openai.APIConnectionError)):
        ask(client, stream=True)
    poll(lambda: tokens(cluster[0]) > 0, 5, "it is counted")
    first.plan, second.plan = [500, 500], [529, 529]
    with pytest.raises(openai.InternalServerError, match="claude answers with 529"):
        ask(client)
    first.plan, second.plan = [429, 429], [429, 429]
    with pytest.raises(openai.RateLimitError, match="planned 429"):
        ask(client)
    first.plan = [400]
    with pytest.raises(openai.BadRequestError, match="planned 400"):
        ask(client)
    first.plan, second.plan = [401], [401]
    with pytest.raises(openai.InternalServerError, match="refuses the key of this gateway .401.; see TEST_KEY"):
        ask(client)
    with pytest.raises(openai.NotFoundError, match="there is no model other"):
        client.chat.completions.create(model="other", messages=[{"role": "user", "content": "x"}])
    page = {"Origin": "https://evil.example"}
    assert requests.post(gateway.url + "/v1/chat/completions", json={"model": "writer"}, headers=page).status_code == 403


def test_a_disconnect_cancels_the_request(cluster, gateway, first):
    first.pause = 0.2
    stream = gateway.client().chat.completions.create(model="writer", stream=True, messages=[{"role": "user", "content": "w " * 200}])
    next(iter(stream))
    stream.close()
    poll(lambda: tokens(cluster[0]) > 0, 5, "what was said is counted")
    assert tokens(cluster[0]) < 300


def test_nodes_send_clients_to_the_gateway(cluster, gateway):
    poll(lambda: cluster[2].metric("hypha_workers") >= 1, 5, "node 3 knows the gateway")
    client = openai.OpenAI(base_url=cluster[2].url + "/v1", api_key="sk-anything", max_retries=0)
    assert ask(client) == "You said: hello there"


def test_an_agent_that_is_a_model_and_a_prompt(cluster, gateway, first):
    made = cluster[1].post("/compat/aethermind/api/agents", {"name": "poet", "model": "writer", "systemPrompt": "Rhyme."})
    assert made.status_code == 201
    poll(lambda: cluster[0].metric("hypha_workers") >= 1, 5, "node 1 knows the gateway")
    run = cluster[0].post("/api/agents/poet/execute", {"input": "ants", "id": "p1"}).json()
    assert run["status"] == "completed" and run["output"] == "You said: ants", run
    assert first.seen[0][2]["messages"][0] == {"role": "system", "content": "Rhyme."}
    usage = poll(lambda: cluster[2].get("/api/executions/p1").json().get("token_usage"), 5, "its tokens are known")
    assert usage["total_tokens"] == 15
    assert cluster[2].get("/api/costs/summary").json()["by_agent"]["poet"]["tokens"] == 15


def test_a_budget(cluster, gateway):
    assert requests.put(cluster[0].url + "/api/context/budgets/ada?ack=mem:3", json={"value": {"tokens": 100, "per": "day"}}).status_code < 300
    client, answers = gateway.client(), 0
    with pytest.raises(openai.RateLimitError, match="budget of ada is used up"):
        while answers < 50:
            ask(client, max_tokens=10)
            answers += 1
    assert 4 <= answers <= 6, "100 tokens are six questions at most"
    left = cluster[1].get("/api/budgets").json()
    assert left[0]["agent_id"] == "ada" and left[0]["tokens_left"] >= 0, left
    assert ask(gateway.client("bob")) == "You said: hello there", "bob has no budget"


def test_no_number_is_too_large(cluster, gateway):
    """Prices, budgets and lengths come from clients."""
    cluster[0].request("PUT", "/api/context/budgets/eve", json={"value": {"usd": 1e300, "per": "day"}})
    for price in (-5, 1e300):
        cluster[0].request("PUT", "/api/context/prices/big", json={"value": {"input": price}})
        for length in (-1, 1e300):
            asked = {"model": "writer", "max_tokens": length, "messages": [{"role": "user", "content": "hi"}]}
            answer = requests.post(gateway.url + "/v1/chat/completions", json=asked,
                                   headers={"Authorization": "Bearer hypha:eve"}, timeout=20)
            assert answer.status_code in (200, 429), answer.text
        body = {"model": "big", "prompt_tokens": 1 << 40, "completion_tokens": 1 << 40}
        assert cluster[0].post("/api/budgets/eve/reserve", body).status_code in (200, 429)
    assert all(node.get("/health").ok for node in cluster) and requests.get(gateway.url + "/health", timeout=5).ok


def test_a_cached_response_is_paid_for_once(cluster, gateway, first, tmp_path):
    """The agent that does the task of a lost one gets what that one was told, also at another gateway."""
    def ask_for(gateway, attempt):
        # `hypha run` gives agents such keys.
        client = gateway.client(f"ada:t/1@{attempt}")
        return ask(client), ask(client, stream=True)

    other = Gateway(tmp_path, cluster, json.loads(next(tmp_path.glob("llm-*.json")).read_text()))
    said = ("You said: hello there",) * 2
    assert ask_for(gateway, "1") == said and len(first.seen) == 2
    poll(lambda: len(cluster[2].get("/api/context/answers").json()) == 2, 5, "the cluster keeps both")
    assert ask_for(other, "1") == said and len(first.seen) == 2
    assert ask_for(other, "2") == said and len(first.seen) == 4, "an attempt after a failure asks anew"
    client = openai.OpenAI(base_url=other.url + "/v1", api_key="hypha:ada", default_headers={"Hypha-Cache": "60"})
    assert [ask(client) for _ in range(5)] == [said[0]] * 5 and len(first.seen) == 5
    other.stop()


def test_memory_is_searched_by_embeddings(cluster, gateway):
    """What is stored at one node is found at another by what it means, and by its words where nobody can say that."""
    poll(lambda: all(node.metric("hypha_workers") >= 3 for node in cluster), 10, "the gateway serves all nodes")
    texts = ["The automobile needs new tyres", "Containers share a kernel", "She likes tulips"]
    for text in texts:
        assert cluster[0].post("/v1/memory/semantic", {"content": text, "isPublic": True}).status_code == 200

    def search(node, words):
        return node.post(f"/v1/memory/semantic/query?query={words}", {}).json()

    found = poll(lambda: [one for one in search(cluster[1], "car") if one["score"] > 0.7], 10, "the car is found")
    assert [one["content"] for one in found] == texts[:1] and found[0]["searchedBy"] == "meaning"
    assert all(one["score"] < 0.5 for one in search(cluster[2], "car")[1:])
    gateway.process.kill()
    poll(lambda: search(cluster[1], "kernel")[0]["searchedBy"] == "words", 5, "words are enough")
    assert search(cluster[1], "kernel")[0]["content"] == texts[1] and search(cluster[1], "car") == []
    gateway.process.wait()
    gateway.stop = lambda: None

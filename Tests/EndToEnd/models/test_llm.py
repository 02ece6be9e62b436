"""Model calls through a node: the client gets one correct response or one clear error, however the providers fail."""

import json
import socket
import ssl
import subprocess
import threading
import time

import anthropic
import openai
import pytest
import requests

from support.cluster import hypha_binary, poll
from support.gateways import HELLO, anthropic_provider, chat, client, events, post, spent
from support.provider import chunk, completion, embedding, message

SAID = "You said: hello there"
OVERLOADED = {"type": "error", "error": {"type": "overloaded_error", "message": "Overloaded"}}
START = {"type": "message_start", "message": message([], None)}


@pytest.fixture
def pair(three, gateways, providers):
    """The model `m` at a provider of each kind."""
    first, second = providers(), providers()
    gateway = gateways(three, providers={"one": {"url": first.url, "key_env": "TEST_KEY"}, "claude": anthropic_provider(second)},
                       models={"m": ["one/big", "claude/sonnet"], "embeddings": "one/small"}, timeout_ms=2_000)
    return gateway, first, second


def test_every_node_and_the_gateway_serve_the_caller(three, pair):
    gateway, first, _ = pair
    for server in (*three, gateway):
        assert chat(server, "hypha:any") == chat(server, "hypha:any", stream=True) == SAID
    assert first.seen[0].headers["authorization"] == "Bearer sk-very-secret" and first.seen[0].body["model"] == "big"
    poll(lambda: spent(three[1], "any")["tokens"] == 8 * 15, 10, "each call is counted once")
    assert [model.id for model in client(gateway).models.list()] == ["embeddings", "m"]
    assert [model.id for model in anthropic.Anthropic(base_url=three[0].url, api_key="hypha:any").models.list()] == ["embeddings", "m"]
    assert client(three[2]).embeddings.create(model="embeddings", input=["a", "de"], encoding_format="float").data[1].embedding == embedding("de")


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("trouble", [402, 404, 429, 500, 529, 401, "hang", [None], (200, {"error": {"message": "no"}}, {})], ids=str)
def test_a_call_falls_back_before_its_first_token(three, pair, trouble, stream):
    _, first, second = pair
    first.plan = [trouble]
    assert chat(three[0], stream=stream) == SAID and (len(first.seen), len(second.seen)) == (1, 1)
    assert second.seen[0].headers["x-api-key"] == "sk-very-secret" and second.seen[0].body["max_tokens"] == 128_000


def test_an_error_event_before_the_first_token_falls_back_unseen(three, gateways, providers):
    claude, other = providers(default=[START, {"type": "ping"}, OVERLOADED]), providers()
    gateways(three, providers={"claude": anthropic_provider(claude), "other": other}, models={"m": ["claude/a", "other/b"]})
    assert chat(three[0], stream=True) == SAID
    found = events(post(three[0], {"messages": HELLO, "max_tokens": 9, "stream": True}, "/v1/messages", stream=True))
    assert [event["type"] for event in found].count("message_start") == 1 and found[-1]["type"] == "message_stop"


def test_each_dialect_gets_its_own_errors(three, pair):
    gateway, first, second = pair
    for statuses, error, text in [
        ((500, 529), openai.InternalServerError, "claude: it responded with 529"), ((429, 429), openai.RateLimitError, "planned 429"),
        ((400, 400), openai.BadRequestError, "planned 400"), ((401, 401), openai.InternalServerError, "refuses the gateway's key"),
    ]:
        first.default, second.default = statuses
        with pytest.raises(error, match=text):
            chat(three[0])
    with pytest.raises(openai.NotFoundError, match="there is no model other"):
        chat(gateway, model="other")
    first.default = second.default = (400, {"error": {"message": "bad sk-very-secret"}}, {})
    for model, status, kind in (("m", 400, "invalid_request_error"), ("other", 404, "not_found_error")):
        response = post(three[0], {"model": model, "messages": HELLO, "max_tokens": 9}, "/v1/messages")
        assert (response.status_code, response.json()["error"].get("type", kind)) == (status, kind) and "secret" not in response.text
    assert "very-secret" not in gateway.log.read_text() + "".join(node.log(10_000) for node in three)


@pytest.mark.parametrize("model", ["one/big", "claude/sonnet"])
def test_a_stream_that_breaks_is_never_taken_as_complete(three, pair, model):
    _, first, second = pair
    first.default = second.default = "break"
    claude = anthropic.Anthropic(base_url=three[0].url, api_key="hypha:broken", max_retries=0)
    for call in (lambda: chat(three[0], "hypha:broken", True, model),
                 lambda: list(client(three[0]).responses.create(model=model, input="a b c d", stream=True)),
                 lambda: list(claude.messages.create(model=model, messages=HELLO, max_tokens=9, stream=True))):
        with pytest.raises((openai.APIError, anthropic.APIError), match="the connection was lost"):
            call()
    assert len(first.seen + second.seen) == 3 and spent(three[0], "broken")["tokens"] > 0


def test_a_request_in_the_providers_dialect_passes_unchanged(three, pair):
    _, first, second = pair
    extras = {"future": {"b": [1.50, 2e3], "a": "é\n"}, "seed": 12345678901234567890}
    for path, model, provider, body in [
        ("/v1/chat/completions", "one/big", first, {"messages": HELLO}), ("/v1/responses", "one/big", first, {"input": "x"}),
        ("/v1/messages", "claude/sonnet", second, {"messages": HELLO, "max_tokens": 9}),
    ]:
        reply = {"usage": {"input_tokens": 1}, "novel": [True]}
        provider.plan = [reply]
        response = post(three[0], body | extras | {"model": model}, path, headers={"anthropic-beta": "b1", "Cookie": "private"})
        request = provider.seen[-1]
        assert response.json() == reply and request.body == body | extras | {"model": model.split("/")[1]}
        assert request.headers.get("anthropic-beta") == ("b1" if provider is second else None) and "cookie" not in request.headers
    response = post(three[0], {"input": "x", "stream": True}, "/v1/responses", "hypha:streamer")
    assert response.text.split("\n\n")[-2].startswith("event: response.completed") and spent(three[0], "streamer")["tokens"] == 1_200


@pytest.mark.parametrize("body, text", [
    ('{"model":"m","model":"one/other"}', "duplicate"), ('{"model":"m","Model":"x"}', "lower case"), ("[]", "object"),
    ('{"model":"m","max_tokens":"9_0"}', "max_tokens"), ('{"model":"m","max_tokens":-4294000000}', "max_tokens"),
    ('{"model":"m","n":1e300}', "n: expected"), (r'{"model":"m","max_to\u212aen\u017f":5}', "lower case"), ('{"model":"m","background":true}', "background"),
    ('{"model":"m","Models":["x"]}', "lower case"), ('{"model":"m","Extra_Body":{}}', "lower case"),
    ('{"model":"m","options":{"Num_Predict":-1}}', "options.Num_Predict"), ('{"model":"m","extra_body":{"n":9,"n":1}}', "twice"),
    ('{"model":"m","stream_options":{"include_usage":true,"Include_Usage":false}}', "lower case"),
    ('{"model":"m","extra_body":{"background":true}}', "extra_body.background"),
    ('{"model":"m","extra_body":{"previous_response_id":"r"}}', "top-level"),
])
def test_a_request_that_a_provider_could_read_differently_is_refused(three, pair, body, text):
    response = requests.post(three[0].url + "/v1/chat/completions", data=body, headers={"Content-Type": "application/json"}, timeout=20)
    assert response.status_code == 400 and text in response.json()["error"]["message"] and not pair[1].seen


def test_only_a_call_without_a_key_needs_the_content_type(three, pair):
    url, body = three[0].url + "/v1/chat/completions", json.dumps({"model": "m", "messages": HELLO})
    form = {"Content-Type": "application/x-www-form-urlencoded"}
    assert requests.post(url, data=body, headers=form, timeout=20).status_code == 415 and not pair[1].seen
    assert requests.post(url, data=body, headers=form | {"Authorization": "Bearer hypha:ada"}, timeout=20).status_code == 200


def test_a_providers_error_does_not_reveal_the_gateways_credentials(three, gateways, providers):
    provider = providers(default=(400, rb'{"error": {"message": "?key=in\/query&v=1 in-header in-variable"}}', {}))
    gateways(three, providers={"p": {"url": provider.url + "?key=in/query&v=1", "headers": {"X-Auth": "in-header"}, "key_env": "PLAIN_KEY"}},
             environment={"PLAIN_KEY": "in-variable"})
    assert post(three[0]).json()["error"]["message"] == "?key=[removed]&v=1 [removed] [removed]"


@pytest.mark.parametrize("status", [400, 404])
def test_a_providers_error_is_cleaned_like_a_log_line(three, gateways, providers, status):
    provider = providers(default=(status, b'{"error": {"message": "upstream refused sk-0123456789"}}', {}))
    gateways(three, providers={"p": {"url": provider.url}})
    assert "upstream refused [removed]" in post(three[0]).json()["error"]["message"]


def test_only_listed_paths_and_models_reach_a_provider(three, pair):
    gateway, first, _ = pair
    for server in (three[0], gateway):
        for path in ("/v1/fine_tuning/jobs", "/v1/%2e%2e/admin/keys", "/v1/files", "/v1/chat/completions/x"):
            assert post(server, path=path).status_code == 404
        assert post(server, {"model": "one/most-expensive"}).status_code == 404
    assert post(gateway, path="/v1/memory/semantic").status_code == 404
    assert post(gateway, headers={"Origin": "https://evil.example"}).status_code == 403 and not first.seen


def test_audio_passes_through(three, pair):
    _, first, _ = pair
    sound = bytes(range(256)) * 12_000
    first.plan = [(200, sound, {"Content-Type": "audio/mpeg"}), (200, b"hello\n", {"Content-Type": "text/plain"})]
    assert client(three[0]).audio.speech.create(model="m", voice="a", input="Hello").content == sound
    assert client(three[0]).audio.transcriptions.create(model="m", file=("a.mp3", sound), response_format="text") == "hello\n"
    assert sound in first.seen[1].body and b'name="model"\r\n\r\nbig\r\n' in first.seen[1].body and len(first.seen) == 2


@pytest.mark.parametrize("entry", ["node", "gateway"])
@pytest.mark.parametrize("stream", [False, True])
def test_a_client_that_leaves_stops_the_provider(three, gateways, providers, entry, stream):
    closed = []

    def think(request):
        yield chunk({"content": "Hi"})
        closed.append(request.is_closed(30))

    provider = providers(default=think if stream else lambda request: closed.append(request.is_closed(30)) or completion())
    gateway = gateways(three, providers={"p": provider})
    body = json.dumps({"model": "m", "messages": HELLO, "stream": stream}).encode()
    with socket.create_connection(("127.0.0.1", gateway.port if entry == "gateway" else three[0].http)) as connection:
        connection.sendall(b"POST /v1/chat/completions HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
                           b"Authorization: Bearer hypha:leaver\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body))
        poll(lambda: provider.seen, 10, "the provider is called")
        if stream:
            connection.recv(10_000)
    assert poll(lambda: closed, 40, "the provider stops") == [True] and spent(three[0], "leaver")["tokens"] > 0


def test_keep_alives_reach_the_client(three, gateways, providers):
    received = threading.Event()

    def think(_):
        yield b": thinking\n\n"
        received.wait(30)
        yield from (chunk({"content": "Hi"}, "stop"), "[DONE]")

    gateway = gateways(three, providers={"p": providers(default=think)})
    response = post(gateway, {"stream": True}, stream=True)
    assert next(response.iter_content(None)).startswith(b":")
    received.set()


def test_a_provider_may_have_a_query_and_headers(three, gateways, providers):
    provider = providers()
    url = provider.url.removesuffix("/v1") + "/openai/deployments/d?api-version=2024-10-21"
    gateways(three, providers={"azure": {"url": url, "key_env": "TEST_KEY", "key_header": "api-key", "headers": {"X-Team": "a"}}})
    assert chat(three[0]) == SAID
    [request] = provider.seen
    assert request.path == "/openai/deployments/d/chat/completions?api-version=2024-10-21"
    assert (request.headers["api-key"], request.headers["x-team"]) == ("sk-very-secret", "a") and "authorization" not in request.headers


@pytest.fixture
def certificate(tmp_path):
    """The files of a self-signed certificate for 127.0.0.1."""
    files = str(tmp_path / "cert.pem"), str(tmp_path / "key.pem")
    subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1",
                    "-out", files[0], "-keyout", files[1]], check=True, capture_output=True)
    return files


def test_a_proxy_tunnels_to_the_provider(three, gateways, providers, certificate):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate)
    provider, heads = providers(tls=context), []

    def pump(source, sink):
        while data := source.recv(65_536):
            sink.sendall(data)

    def serve(listener):
        with listener.accept()[0] as inner, socket.create_connection(provider.server.server_address) as outer:
            heads.append(inner.recv(65_536).decode())
            inner.sendall(b"HTTP/1.1 200 Connection established\r\n\r\n")
            threading.Thread(target=pump, args=(outer, inner), daemon=True).start()
            pump(inner, outer)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, args=(listener,), daemon=True).start()
        proxy = f"http://me:p%40ss@127.0.0.1:{listener.getsockname()[1]}"
        gateways(three, providers={"p": provider}, environment={"https_proxy": proxy, "no_proxy": "", "SSL_CERT_FILE": certificate[0]})
        assert chat(three[0]) == chat(three[0], stream=True) == SAID
    assert heads[0].startswith(f"CONNECT 127.0.0.1:{provider.server.server_port} ") and "Basic bWU6cEBzcw==" in heads[0]


def test_the_gateways_endpoint_needs_tls_beyond_loopback(three, gateways, providers, certificate, tmp_path):
    refused = subprocess.run([hypha_binary(), "llm", "--http", "0.0.0.0:1"], capture_output=True, text=True, cwd=tmp_path, timeout=20, env={})
    assert refused.returncode == 1 and "--tls-cert" in refused.stderr
    gateway = gateways(three, "--tls-cert", certificate[0], "--tls-key", certificate[1], links=0, providers={"p": providers()})
    gateway.url = gateway.url.replace("http:", "https:")
    poll(lambda: post(gateway, verify=certificate[0]).ok, 20, "the gateway serves over TLS")


def test_without_a_cluster_the_status_is_503(make_cluster, gateways, providers):
    cluster = make_cluster(2).start()
    assert post(cluster[0]).status_code == 503
    gateway = gateways(cluster, providers={"p": providers()})
    cluster[0].kill()
    assert chat(gateway) == SAID
    cluster[1].kill()
    assert post(gateway).status_code == 503


def test_a_stream_without_usage_is_counted_by_its_text(three, gateways, providers):
    gateways(three, providers={"p": providers(default=[chunk({"content": " ant"})] * 300 + [chunk({}, "stop"), "[DONE]"])})
    chat(three[0], "hypha:guessed", stream=True)
    assert 300 <= spent(three[0], "guessed")["tokens"] <= 320


def test_an_agent_that_is_a_model_and_a_prompt(three, pair):
    assert three[1].post("/compat/aethermind/api/agents?ack=mem:3", {"name": "poet", "model": "m", "systemPrompt": "Rhyme."}).ok
    run = three[0].post("/api/agents/poet/execute", {"input": "ants", "id": "p1"}).json()
    assert (run["status"], run["output"]) == ("completed", "You said: ants"), run
    assert pair[1].seen[0].body["messages"][0] == {"role": "system", "content": "Rhyme."}
    poll(lambda: three[2].get("/api/executions/p1").json().get("token_usage", {}).get("total_tokens") == 15, 10, "its tokens are known")
    assert spent(three[2], "poet")["tokens"] == 15


def test_a_gateway_leaves_a_task_for_any_agent_to_the_agents(three, pair):
    poll(lambda: all(node.metric("hypha_workers") >= 3 for node in three), 10, "the gateway works at all nodes")
    assert three[0].request("PUT", "/api/agents/ada?ack=mem:3", json={"status": "active"}).ok
    assert three[0].post("/api/tasks?ack=mem:3", {"id": "any", "description": "d", "created_by": "bob"}).ok
    [task] = three[1].post("/api/tasks/claim", {"agent_id": "ada", "wait_ms": 5_000}).json()
    assert (task["id"], task["attempt"]) == ("any", 1)


def test_each_call_for_a_task_reaches_the_provider(three, gateways, providers):
    provider = providers(default=lambda _: completion(f"animal {len(provider.seen)}"))
    gateways(three, providers={"p": provider})
    assert three[0].request("PUT", "/api/agents/voter?ack=mem:3", json={"status": "active"}).ok
    assert three[0].post("/api/tasks", {"id": "vote", "description": "d", "created_by": "voter", "max_attempts": 3, "retry_ms": 0}).ok

    def work(node, calls: int, **failure) -> list[str]:
        response = node.post("/api/tasks/vote/claim", {"agent_id": "voter"})
        assert response.ok, response.text
        claim = response.json()["token"]
        found = [chat(node, f"hypha:voter:vote@{claim}")[7:] for _ in range(calls)]
        assert node.post("/api/tasks/vote/fail?ack=mem:3", {"agent_id": "voter", "token": claim, "reason": "r"} | failure).ok
        return found

    assert work(three[0], 2, lost=True) == ["1", "2"]
    assert work(three[1], 2) == ["3", "4"]
    assert post(three[0], key="hypha:other:vote").status_code == 403 and len(provider.seen) == 4


def test_semantic_search_waits_for_embeddings_or_says_that_it_used_words(three, gateways, providers):
    provider = providers(default=lambda _: time.sleep(0.6) or "ok")
    gateways(three, providers={"p": provider}, models={"embeddings": "p/small"})
    poll(lambda: all(node.metric("hypha_workers") >= 3 for node in three), 10, "the gateway works at all nodes")
    texts = ["The automobile needs new tyres", "Containers share a kernel", "She likes tulips"]
    for text in texts:
        assert three[0].post("/v1/memory/semantic?ack=mem:3", {"content": text, "isPublic": True}).ok

    def search(words: str):
        response = three[1].post(f"/v1/memory/semantic/query?query={words}", {}, timeout=30)
        return response.headers["Hypha-Searched-By"], [one["content"] for one in response.json() if one["score"] > 0.4]

    assert search("car") == ("meaning", texts[:1])
    provider.default = 400
    assert search("car") == ("words", [])

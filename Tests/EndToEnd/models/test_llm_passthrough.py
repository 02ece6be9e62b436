"""The gateway is never worse than no gateway: it finds a server's dialects, and adds nothing that makes a call fail."""

import json
import re
from urllib.parse import quote

import openai.types.responses
import pytest
import requests
from pydantic import TypeAdapter

from support.cluster import poll
from support.gateways import HELLO, anthropic_provider, chat, client, events, post, put, spent
from support.provider import Handler, Reply, chunk, completion, messages
from support.provider import chat as chat_response

CHAT, RESPONSES, MESSAGES = "/v1/chat/completions", "/v1/responses", "/v1/messages"
BODIES = {RESPONSES: {"input": "x"}, MESSAGES: {"messages": HELLO, "max_tokens": 9}}
SCHEMA = {"type": "object", "properties": {"command": {"type": "string"}}}
UNKNOWN_PATHS = {
    "ollama": (404, b"404 page not found", {"Content-Type": "text/plain"}),
    "llama.cpp": (404, {"error": {"message": "File Not Found", "type": "not_found_error", "code": 404}}, {}),
    "vllm": (404, {"detail": "Not Found"}, {}),
    "openai": (405, b"", {}),
}


def refusal(text: str, status: int = 400):
    return status, {"error": {"message": text}}, {}


def paths(provider) -> list[str]:
    found, provider.seen = [request.path for request in provider.seen], []
    return found


def dropped(response) -> set[str]:
    assert response.ok, response.text
    return set(response.headers["Hypha-Dropped"].split(", "))


@pytest.fixture
def served(three, gateways, providers):
    """One server under the name of each kind, and as `chat` with only that dialect."""
    provider = providers()
    settings = {kind: {"kind": kind, "url": provider.url} for kind in UNKNOWN_PATHS}
    settings |= {"claude": anthropic_provider(provider), "chat": {"kind": "vllm", "url": provider.url, "dialects": ["chat"]}}
    settings["chat"]["optional_tools"] = ["web_search"]
    models = {name: f"{name}/big" for name in settings} | {"either": ["claude/big", "openai/big"]}
    return gateways(three, providers=settings, models=models), provider


def test_dialects_are_found_by_real_calls(served):
    gateway, provider = served
    for kind, unknown in UNKNOWN_PATHS.items():
        for path in BODIES:
            body = BODIES[path] | {"model": kind}
            provider.default, provider.plan = "ok", [refusal("model 'big' not found", 404)]
            assert post(gateway, body, path).status_code == 404 and post(gateway, body, path).ok and paths(provider) == [path, path]
            provider.default = lambda request: "ok" if request.path == CHAT else unknown
            for stream in (True, False):
                assert "said" in post(gateway, body | {"stream": stream}, path).text
            assert paths(provider) == [path, CHAT, CHAT]
    stored = {"model": "openai", "input": "x", "previous_response_id": "r"}
    assert "previous_response_id" in post(gateway, stored, RESPONSES).json()["error"]["message"]
    provider.default = "ok"
    assert post(gateway, stored, RESPONSES).ok


@pytest.mark.parametrize(("path", "fields"), [
    (RESPONSES, {"text": {"format": {"type": "json_schema", "name": "it", "schema": SCHEMA}}}),
    (MESSAGES, {"output_config": {"format": {"type": "json_schema", "schema": SCHEMA}}}),
    (MESSAGES, {"output_format": {"type": "json_schema", "schema": SCHEMA}})])
def test_a_schema_reaches_llama_cpp_at_the_only_endpoint_that_applies_it(served, path, fields):
    gateway, provider = served
    assert post(gateway, BODIES[path] | fields | {"model": "llama.cpp"}, path).ok
    [request] = provider.seen
    assert request.path == CHAT and request.body["response_format"]["json_schema"]["schema"] == SCHEMA


def test_an_unknown_path_may_have_the_status_200(served):
    gateway, provider = served
    provider.default = lambda request: "ok" if request.path == CHAT else {"error": f"Unexpected endpoint or method. (POST {request.path})"}
    for path, body in BODIES.items():
        assert "said" in post(gateway, body | {"model": "openai"}, path).text and paths(provider) == [path, CHAT]
    provider.plan = [completion()]
    for _ in range(2):
        assert post(gateway, {"model": "openai", "messages": HELLO}, MESSAGES + "/count_tokens").json()["input_tokens"] > 0


def test_a_stream_may_be_whole_or_have_another_type(served):
    gateway, provider = served
    whole, stream = completion(), [chunk({"content": "Hi"}, "stop"), "[DONE]"]
    provider.plan = [whole, (200, f"data: {json.dumps(stream[0])}\n\ndata: [DONE]\n\n".encode(), {"Content-Type": "text/plain"})]
    assert post(gateway, {"model": "chat", "stream": True}).json() == whole
    assert events(post(gateway, {"model": "chat", "stream": True}, stream=True)) == stream and len(provider.seen) == 2


def test_a_response_with_flaws_that_sdks_accept_is_counted_and_translated(three, served):
    gateway, provider = served
    flaws = ['"a' + "\\u0301" * 70 + '"', '"\\ud83d"', "[" * 300 + '"]"' + "]" * 300, "-Infinity", "1e999"]
    text = 'a "\\\n\U0001f600é'
    for flaw in flaws:
        provider.default = 200, (f'{{"x": {flaw}, ' + json.dumps(completion(text, prompt=1_000, output=0))[1:]).encode(), {}
        assert post(gateway, {"model": "chat"}, key="hypha:zalgo").content == provider.default[1]
        assert post(gateway, BODIES[MESSAGES] | {"model": "chat"}, MESSAGES, "hypha:zalgo").json()["content"][0]["text"] == text
    poll(lambda: spent(three[0], "zalgo")["tokens"] == 2_000 * len(flaws), 10, "the reported usage is counted")
    provider.default = [{"type": "response.completed", "response": {"id": "resp_1", "x": json.loads(flaws[0])}}]
    [last] = events(post(gateway, {"model": "openai", "input": "x", "stream": True}, RESPONSES, stream=True))
    assert last["response"]["id"].startswith("resp_1_hypha")


def test_a_prompt_may_have_long_runs_of_combining_marks(served):
    gateway, provider = served
    provider.default = completion()
    text = "".join("a" + mark * 200 for mark in "\u0301\u20d0\u0f73\U0001d165") + "\\u0301 end"
    for is_escaped in True, False:
        body = json.dumps({"model": "chat", "max_tokens": 9, "messages": [{"role": "user", "content": text}]}, ensure_ascii=is_escaped).encode()
        for path in CHAT, MESSAGES:
            response = requests.post(gateway.url + path, data=body, headers={"Content-Type": "application/json"}, timeout=20)
            assert response.ok, response.text
        passed, translated = (request.body["messages"][0]["content"] for request in provider.seen[-2:])
        assert passed == text and sum(a != b for a, b in zip(translated, text, strict=True)) == 4 * (200 // 65)


def test_a_stored_conversation_is_compacted_under_its_budget_and_counted_for_free(three, served):
    gateway, provider = served
    provider.stored = {}
    request = {"model": "openai", "previous_response_id": client(gateway).responses.create(model="openai", input="x").id}
    sdk = client(three[0], "hypha:compactor").responses
    put(three[0], "/api/budgets/agent/compactor", tokens=100_000)
    with pytest.raises(openai.RateLimitError):
        sdk.compact(**request)
    put(three[0], "/api/budgets/agent/compactor", tokens=10_000_000)
    provider.plan = [{"output": [], "usage": {"input_tokens": 70, "output_tokens": 7}}, {"input_tokens": 3}, UNKNOWN_PATHS["openai"]]
    assert sdk.compact(**request).output == []
    put(three[0], "/api/budgets/agent/compactor", tokens=0)
    assert sdk.input_tokens.count(**request).input_tokens == 3
    assert [found.body for found in provider.seen[1:]] == [{"model": "big", "previous_response_id": next(iter(provider.stored))}] * 2
    for model in "openai", "claude":
        assert 400 < client(gateway).responses.input_tokens.count(model=model, input="word " * 500).input_tokens < 800
    assert paths(provider)[1:] == [RESPONSES + "/compact", *[RESPONSES + "/input_tokens"] * 2] and spent(three[0], "compactor")["tokens"] == 77
    assert "it has no /v1/responses/compact" in post(gateway, {"model": "chat"}, RESPONSES + "/compact").text


def test_no_other_field_chooses_the_model(served):
    gateway, provider = served
    others = {"models": ["dear"], "fallbacks": ["dear"], "extra_body": {"model": "dear", "top_k": 1},
              "context_window_fallback_dict": {"big": "dear"}}
    assert dropped(post(gateway, {"model": "openai"} | others)) == {"models", "fallbacks", "extra_body.model", "context_window_fallback_dict"}
    assert "dear" not in str(provider.seen[0].body) and provider.seen[0].body["extra_body"] == {"top_k": 1}


def test_a_nested_reason_arrives_without_any_form_of_a_credential(three, gateways, providers):
    key, other, provider = "AbCdEf12345/GhIjK+MnOpQ=", "Zy0123456789XwVuT", providers()
    gateways(three, providers={"p": {"url": provider.url, "key_env": "KEY", "headers": {"x-org": other}}}, environment={"KEY": key})
    error = {"message": "Failed", "metadata": {"raw": f"Reason {quote(key)} {quote(key, safe='')} {other}"}}
    failed = {"choices": [{"index": 0, "delta": {}, "finish_reason": "error", "error": error}]}
    for provider.default in (400, {"error": error}, {"x-request-id": key}), (403, {"error": error}, {}), [failed, "[DONE]"]:
        response = post(three[0], {"stream": True})
        assert 'Reason [removed] [removed] [removed]"' in response.text and key not in str(response.headers)


@pytest.mark.soak
def test_an_upgraded_server_is_noticed(served):
    gateway, provider = served
    provider.plan = [UNKNOWN_PATHS["ollama"]]
    poll(lambda: post(gateway, {"model": "ollama", "input": "x"}, RESPONSES).ok and paths(provider) == [RESPONSES], 30, "calls pass through")


def test_a_server_may_refuse_a_path_without_reading_the_body(three, gateways, providers):
    class Impatient(Handler):
        def do_POST(self):
            super().do_POST() if self.path == CHAT else self.send_whole(404, b"404 page not found", {"Connection": "close"})

    provider = providers(default=completion())
    provider.server.RequestHandlerClass = Impatient
    gateways(three, providers={"p": provider})
    assert post(three[0], {"input": "x" * (12 << 20)}, RESPONSES).json()["object"] == "response"


def test_bytes_query_and_headers_pass_through(served):
    gateway, provider = served
    provider.default = (200, completion(), {"anthropic-ratelimit-tokens-remaining": "7", "Set-Cookie": "a", "openai-organization": "o"})
    body = rb' { "topK" : 1.0, "model": "%s", "max_tokens": 9, "system": "\u00e9\/ \ud83d\ude00 \\ud83d \ud83d" } '
    headers = {"anthropic-beta": "b," * 900 + "b", "user-agent": "claude-cli/2"}
    headers |= dict.fromkeys("x-claude-code-session-id x-app session-id thread-id originator x-client-request-id x-codex-beta-features".split(), "s")
    keys = {"Authorization": "Bearer hypha:ada", "X-API-Key": "sk-ant-own"}
    response = requests.post(f"{gateway.url}{MESSAGES}?beta=true", data=body % b"ollama", headers=headers | keys, timeout=20)
    assert response.ok, response.text
    [request] = provider.seen
    assert (request.path, request.body) == (MESSAGES + "?beta=true", body % b"big")
    assert headers.items() <= request.headers.items() and not {"authorization", "x-api-key"} & set(request.headers)
    assert response.headers["anthropic-ratelimit-tokens-remaining"] == "7" and response.headers["x-content-type-options"] == "nosniff"
    assert not any(name in response.headers for name in ("set-cookie", "openai-organization", "hypha-dropped"))


def test_a_servers_own_length_fields_pass_and_are_capped(three, served):
    _, provider = served
    put(three[0], "/api/budgets/agent/thrifty", tokens=1_000)
    for fields in ({"max_tokens": -1}, {"n_predict": 50_000}, {"max_tokens": "9", "n_predict": 0}, {"options": {"num_predict": -1}}):
        assert post(three[0], {"model": "llama.cpp"} | fields).ok and provider.seen[-1].body == {"model": "big", "messages": HELLO} | fields
        assert post(three[0], {"model": "llama.cpp"} | fields, key="hypha:thrifty").ok
        sent = provider.seen[-1].body
        assert all(0 < value < 1_000 for value in (sent["max_tokens"], sent.get("n_predict", 1), *sent.get("options", {}).values()))


def test_no_added_field_makes_a_call_fail(three, served):
    def strict(request):
        body = request.body
        if "stream_options" in body:
            return 422, {"detail": [{"type": "extra_forbidden", "loc": ["body", "stream_options"]}]}, {}
        if "reasoning_effort" in body:
            return refusal('"big" does not support thinking')
        if "max_tokens" in body:
            return refusal("Unsupported parameter: 'max_tokens' is not supported with this model. Use 'max_completion_tokens' instead.")
        if body.get("max_completion_tokens", 0) > 16_384:
            return refusal("max_tokens is too large: 32000. This model supports at most 16384 completion tokens.")
        return "ok"

    gateway, provider = served
    provider.default = lambda request: strict(request) if request.path == CHAT else UNKNOWN_PATHS["openai"]
    assert chat(gateway, "hypha:plain", True, "openai") == chat(gateway, "hypha:plain", True, "openai") and len(paths(provider)) == 3
    assert spent(three[0], "plain")["tokens"] > 0
    body = {"model": "openai", "messages": HELLO, "max_tokens": 32_000, "temperature": 0, "output_config": {"effort": "high"}}
    response = post(gateway, body, MESSAGES)
    assert dropped(response) == {"reasoning_effort"} and response.headers["Hypha-Max-Tokens"] == "16384"
    assert provider.seen[-1].body == {"model": "big", "messages": HELLO, "temperature": 0, "max_completion_tokens": 16_384}
    paths(provider)
    for own in ({"reasoning_effort": "low"}, {"max_completion_tokens": 32_000}, {"stream": True, "stream_options": {"include_usage": True}}):
        assert post(gateway, {"model": "openai"} | own).status_code in (400, 422) and len(paths(provider)) == 1


def test_claude_codes_request_is_translated(served):
    gateway, provider = served
    texts = [{"type": "text", "text": "a"}, {"type": "text", "text": "b", "cache_control": {"type": "ephemeral"}}]
    response = post(gateway, {
        "model": "chat", "max_tokens": 9, "system": texts, "messages": [*HELLO, {"role": "system", "content": "c", "novel": 1}],
        "thinking": {"type": "adaptive", "display": "omitted"}, "context_management": {"edits": []}, "metadata": {"user_id": "u" * 150},
        "tools": [{"name": "shell", "input_schema": SCHEMA, "defer_loading": True}, {"type": "web_search_20250305", "name": "web_search"}],
    }, MESSAGES + "?beta=true")
    assert dropped(response) == {"system[].cache_control", "messages[].novel", "thinking.display", "context_management", "metadata.user_id",
                                 "tools[].defer_loading", "tools[].web_search_20250305"}
    assert provider.seen[0].body == {
        "model": "big", "max_tokens": 9, "tools": [{"type": "function", "function": {"name": "shell", "parameters": SCHEMA}}],
        "messages": [{"role": "system", "content": "a\n\nb"}, {"role": "user", "content": "hello there\n\nc"}]}
    changes = [{"type": "tool_removal", "tool": {"type": "tool_reference", "name": "a"}},
               {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": {"name": "c", "input_schema": SCHEMA}}}]
    provider.plan = [UNKNOWN_PATHS["openai"]]
    assert post(gateway, {"model": "openai", "max_tokens": 9, "tools": [{"name": name, "input_schema": SCHEMA} for name in "ab"],
                          "messages": [*HELLO, {"role": "system", "content": changes}]}, MESSAGES).ok
    assert [tool["function"]["name"] for tool in provider.seen[2].body["tools"]] == ["b", "c"] and provider.seen[2].body["messages"] == HELLO


def test_codexs_tools_are_called_through_a_translation(served):
    gateway, provider = served
    function = {"type": "function", "name": "spawn", "parameters": SCHEMA, "strict": False}
    tools = [function, {"type": "namespace", "name": "team" * 20, "description": "More.", "tools": [function]},
             {"type": "custom", "name": "patch", "format": {"type": "grammar", "syntax": "lark", "definition": "start: /.+/"}},
             {"type": "tool_search", "execution": "client", "parameters": SCHEMA}, {"type": "web_search"}]
    body, arguments = {"model": "chat", "stream": True, "tools": tools, "client_metadata": {"a": "b"}}, '{"input":"a b"}'
    for index, expected, result in [
        (1, {"type": "function_call", "name": "spawn", "namespace": "team" * 20}, {"type": "function_call_output", "output": "done"}),
        (2, {"type": "custom_tool_call", "name": "patch", "input": "a b"}, {"type": "custom_tool_call_output", "output": "done"}),
        (3, {"type": "tool_search_call", "arguments": {"input": "a b"}}, {"type": "tool_search_output", "tools": [function | {"name": "done"}]}),
    ]:
        provider.plan = [lambda request: chat_response(request.body, Reply("big", arguments, request.body["tools"][index]["function"]["name"]))]
        response = post(gateway, body | {"input": HELLO}, RESPONSES)
        assert dropped(response) == {"client_metadata", "tools[].web_search"}
        TypeAdapter(list[openai.types.responses.ResponseStreamEvent]).validate_python(events(response))
        [call] = events(response)[-1]["response"]["output"]
        assert expected.items() <= call.items()
        history = [*HELLO, {"type": "reasoning", "summary": [], "encrypted_content": "x"}, call, result | {"call_id": call["call_id"]}]
        assert "input[].reasoning" in dropped(post(gateway, body | {"input": history}, RESPONSES))
        sent = provider.seen[-1].body
        names = [tool["function"]["name"] for tool in sent["tools"]]
        assert sent["messages"][1]["tool_calls"][0]["function"] == {"name": names[index], "arguments": arguments}
        assert "done" in sent["messages"][2]["content"] and all(re.fullmatch(r"[\w-]{1,64}", name) for name in names)
    assert names[-1] == "done" and "start: /.+/" in sent["tools"][2]["function"]["description"]


def test_the_header_of_dropped_hints_is_bounded_and_survives_a_keep_alive(served):
    gateway, provider = served
    provider.default, provider.pause = lambda request: [{"type": "ping"}, *messages(request.body)], 0.02
    message = HELLO[0] | {"a\r\nEvil: é": 1} | {f"hint{number}": 1 for number in range(5_000)}
    response = post(gateway, {"model": "claude", "stream": True, "messages": [message]})
    assert {"messages[].a??Evil????", "..."} < dropped(response) and len(response.headers["Hypha-Dropped"]) <= 1_005


def test_tool_ids_are_valid_for_each_provider(served):
    def history(*ids):
        return HELLO + [message for id in ids for message in (
            {"role": "assistant", "tool_calls": [{"id": id, "type": "function", "function": {"name": "f", "arguments": "{}"}}]},
            {"role": "tool", "tool_call_id": id, "content": "x"})]

    def sent(pattern: str) -> list[str]:
        ids = re.findall(r'"(?:id|tool_use_id|tool_call_id)": "([^"]*)"', json.dumps(provider.seen[-1].body))
        assert ids and ids[::2] == ids[1::2] and len(set(ids)) == len(ids) // 2 and all(re.fullmatch(pattern, id) for id in ids), ids
        return ids

    def answer(model, *blocks):
        turns = [{"role": "assistant", "content": blocks}, {"role": "user", "content": [{"type": "tool_result", "tool_use_id": blocks[-1]["id"]}]}]
        return post(gateway, {"model": model, "max_tokens": 9, "messages": HELLO + turns}, MESSAGES)

    gateway, provider = served
    assert post(gateway, {"model": "claude", "messages": history("ok", "f:0", "f.0", "f:0", "c10000001", "ok", "")}).ok
    assert sent(r"[\w-]+")[0] == "ok"
    provider.plan = [refusal("Tool call id was toolu_1 but must be a-z, A-Z, 0-9, with a length of 9.")]
    assert post(gateway, {"model": "openai", "messages": history("toolu_1", "toolu_2")}).ok and sent("[a-z0-9]{9}")
    provider.plan = [lambda request: chat_response(request.body, Reply("big", "{}", "f", "functions.f:0"))]
    [call] = post(gateway, BODIES[MESSAGES] | {"model": "chat"}, MESSAGES).json()["content"]
    assert answer("chat", call).ok and sent("functions.f:0")
    assert answer("chat", call | {"id": "x" * 41}).ok and sent(".{1,40}")
    provider.plan = [refusal("messages.1.content.0: Invalid `signature` in `thinking` block")]
    assert answer("claude", {"type": "thinking", "thinking": "Hm", "signature": ""}, call).ok and sent(r"[\w-]+")
    assert provider.seen[-1].body["messages"][1]["content"] == [call]


def test_a_refused_translation_moves_to_the_next_route(served):
    gateway, provider = served
    provider.plan = [400, "ok", refusal("prompt is too long")]
    assert post(gateway, {"model": "either"}).ok and paths(provider) == [MESSAGES, CHAT]
    assert post(gateway, {"model": "either"}).status_code == 400 and paths(provider) == [MESSAGES]


def test_the_providers_reason_arrives_without_secrets(three, gateways, providers):
    provider, text = providers(), "the region is closed for Qx7f****9ZkP, Qx7fT2mW8v... and inheader77"
    gateways(three, providers={"p": {"url": provider.url, "key_env": "KEY", "headers": {"X-Auth": "Bearer inheader77"}}},
             environment={"KEY": "Qx7fT2mW8vLr9ZkP"}, retry={"attempts": 1})
    for status in (302, 400, 401, 402, 403, 404, 413, 429, 451, 500):
        for body in ({"error": {"message": text}}, {"detail": text}, [{"error": {"message": text}}], f"<p>{text}</p>".encode()):
            provider.default = (status, body, {})
            found = post(three[0]).text
            assert "the region is closed" in found and not re.search("Qx7f|9ZkP|inheader", found), (status, found)


def test_long_requests_and_responses_are_translated(served):
    """Quadratic work on these sizes would take minutes."""
    gateway, provider = served
    count = 60_000
    calls = [{"index": index, "id": f"c{index}", "function": {"name": "f", "arguments": "{}"}} for index in range(count)]
    provider.default = [chunk({"tool_calls": calls}, "tool_calls"), "[DONE]"]
    items = [{"type": "function_call", "name": "f", "arguments": "", "call_id": "c"}] * count
    assert len(post(gateway, {"model": "chat", "input": items}, RESPONSES).json()["output"]) == count
    assert len({call["id"] for call in provider.seen[0].body["messages"][0]["tool_calls"]}) == count

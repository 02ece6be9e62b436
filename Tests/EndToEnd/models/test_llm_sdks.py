"""The vendors' SDKs and two agent frameworks through a node, against every kind of provider.

The SDKs' types are generated from the vendors' API references, so they also judge the translated requests and responses.
"""

import json
import subprocess

import anthropic.types
import openai.types.chat
import openai.types.responses
import pytest
from anthropic.types.message_create_params import MessageCreateParams
from openai.types.chat.completion_create_params import CompletionCreateParams
from pydantic import TypeAdapter

from support import environments
from support.cluster import PROGRAMS, clean_environment
from support.gateways import HELLO, anthropic_provider, events, post
from support.provider import chunk

CLIENTS = ["openai_chat", "openai_responses", "anthropic_messages", "openai_agents", "pydantic_ai"]
REQUESTS = {"/v1/messages": TypeAdapter(MessageCreateParams), "/v1/chat/completions": TypeAdapter(CompletionCreateParams)}
RESPONSES = {
    "/v1/chat/completions": (openai.types.chat.ChatCompletion, openai.types.chat.ChatCompletionChunk),
    "/v1/responses": (openai.types.responses.Response, openai.types.responses.ResponseStreamEvent),
    "/v1/messages": (anthropic.types.Message, anthropic.types.RawMessageStreamEvent),
}
SCHEMA = {"type": "object", "properties": {"city": {"type": "string"}}, "required": ["city"], "additionalProperties": False}
PNG, PDF = "UElDVFVSRQ==", "JVBERi0x"


@pytest.fixture
def kinds(three, gateways, providers):
    """A model for each kind of provider: OpenAI, Anthropic, and a server that has only Chat Completions."""
    found = {name: providers() for name in ("gpt", "claude", "local")}
    settings = {"gpt": {"url": found["gpt"].url, "dialects": ["chat", "responses"]}, "claude": anthropic_provider(found["claude"]),
                "local": {"url": found["local"].url, "dialects": ["chat"]}}
    gateways(three, providers=settings, models={name: f"{name}/big" for name in found} | {"either": ["claude/big", "gpt/big"]})
    return found


def run_client(node, client: str, *models: str, **variables: str):
    environment = clean_environment(OPENAI_BASE_URL=node.url + "/v1", ANTHROPIC_BASE_URL=node.url, OPENAI_API_KEY="hypha:ada",
                                    ANTHROPIC_API_KEY="hypha:ada", OPENAI_AGENTS_DISABLE_TRACING="1", **variables)
    result = subprocess.run([environments.require("frameworks"), str(PROGRAMS / "llm_clients.py"), client, *models],
                            env=environment, capture_output=True, text=True, timeout=900)
    assert result.returncode == 0, result.stdout[-200:] + result.stderr[-3_000:]


def check_request(request):
    """Validates a request, without fields that the API reference lacks."""
    adapter = REQUESTS[request.path]
    # The types have lazy iterables, which are validated when they are read.
    adapter.dump_json(adapter.validate_python(request.body, extra="forbid"), warnings=False)


@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_works_with_every_kind_of_provider(three, kinds, client):
    run_client(three[1], client, *kinds)
    assert all(provider.seen for provider in kinds.values())
    translated = {"openai_chat": ["claude"], "anthropic_messages": ["gpt", "local"], "pydantic_ai": []}.get(client, ["claude", "local"])
    for name in translated:
        for request in kinds[name].seen:
            check_request(request)


@pytest.mark.parametrize("model", ["gpt", "claude", "local"])
@pytest.mark.parametrize("has_tool", [False, True])
def test_responses_have_the_vendors_shapes(three, kinds, model, has_tool):
    function = {"name": "look", "parameters": SCHEMA}
    for path, body, tool in [
        ("/v1/chat/completions", {"reasoning_effort": "low"}, {"type": "function", "function": function}),
        ("/v1/responses", {"input": "a b", "reasoning": {"effort": "low"}}, {"type": "function", "strict": True} | function),
        ("/v1/messages", {"messages": HELLO, "max_tokens": 9}, {"name": "look", "input_schema": SCHEMA}),
    ]:
        body |= {"model": model} | ({"tools": [tool]} if has_tool else {})
        whole, event = map(TypeAdapter, RESPONSES[path])
        whole.validate_python(post(three[0], body, path).json())
        found = events(post(three[0], body | {"stream": True}, path))
        assert len(found) > 3 and (found[-1] == "[DONE]") == (path == "/v1/chat/completions")
        for data in found:
            assert data == "[DONE]" or event.validate_python(data)


def test_a_chat_request_reaches_claude_whole(three, kinds):
    image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PNG}"}}
    assert post(three[0], {
        "model": "claude", "reasoning_effort": "high", "parallel_tool_calls": False, "max_completion_tokens": 99, "stop": "x",
        "tools": [{"type": "function", "function": {"name": "look", "parameters": SCHEMA}}],
        "response_format": {"type": "json_schema", "json_schema": {"name": "a", "strict": True, "schema": SCHEMA}},
        "messages": [
            {"role": "system", "content": [{"type": "text", "text": "Rules", "cache_control": {"type": "ephemeral"}}]},
            {"role": "user", "content": [{"type": "file", "file": {"filename": "a.pdf", "file_data": f"data:application/pdf;base64,{PDF}"}}]},
            {"role": "assistant", "tool_calls": [{"id": "1", "type": "function", "function": {"name": "look", "arguments": "{}"}}]},
            {"role": "tool", "tool_call_id": "1", "content": [image]}]}).ok
    [request] = kinds["claude"].seen
    check_request(request)
    assert request.body == {
        "model": "big", "max_tokens": 99, "stop_sequences": ["x"], "thinking": {"type": "adaptive"},
        "output_config": {"effort": "high", "format": {"type": "json_schema", "schema": SCHEMA}},
        "tools": [{"name": "look", "input_schema": SCHEMA}], "tool_choice": {"type": "auto", "disable_parallel_tool_use": True},
        "system": [{"type": "text", "text": "Rules", "cache_control": {"type": "ephemeral"}}],
        "messages": [
            {"role": "user", "content": [{"type": "document", "title": "a.pdf", "source": {"type": "base64", "media_type": "application/pdf", "data": PDF}}]},
            {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "look", "input": {}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": [
                {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}}]}]}]}


def test_a_messages_request_reaches_a_chat_provider_whole(three, kinds):
    assert post(three[0], {
        "model": "gpt", "max_tokens": 9_000, "thinking": {"type": "enabled", "budget_tokens": 8_000},
        "system": [{"type": "text", "text": "Rules", "cache_control": {"type": "ephemeral"}}],
        "output_config": {"format": {"type": "json_schema", "schema": SCHEMA}},
        "messages": [
            {"role": "user", "content": [{"type": "document", "source": {"type": "base64", "media_type": "application/pdf", "data": PDF}}]},
            {"role": "assistant", "content": [{"type": "tool_use", "id": "1", "name": "look", "input": {"a": 1}}]},
            {"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": [
                {"type": "text", "text": "seen"}, {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": PNG}}]}]}]},
        "/v1/messages").ok
    [request] = kinds["gpt"].seen
    check_request(request)
    system, document, call, result, image = request.body["messages"]
    assert system["content"] == "Rules" and document["content"][0]["file"]["file_data"].endswith(PDF)
    assert call["tool_calls"][0]["function"]["arguments"] == '{"a":1}' and result["content"] == "seen" and PNG in json.dumps(image)
    assert (request.body["reasoning_effort"], request.body["max_tokens"]) == ("high", 9_000)
    assert request.body["response_format"]["json_schema"]["schema"] == SCHEMA


@pytest.mark.parametrize("stream", [False, True])
def test_signed_reasoning_returns_to_claude(three, kinds, stream):
    request = {"model": "claude", "reasoning": {"effort": "low"}, "tools": [{"type": "function", "name": "look", "parameters": SCHEMA}]}
    first = post(three[0], request | {"input": HELLO, "stream": stream}, "/v1/responses")
    output = (events(first)[-1]["response"] if stream else first.json())["output"]
    result = {"type": "function_call_output", "call_id": output[1]["call_id"], "output": "sunny"}
    assert post(three[0], request | {"input": [*HELLO, *output, result]}, "/v1/responses").ok
    thought, call = kinds["claude"].seen[1].body["messages"][1]["content"]
    assert thought == {"type": "thinking", "thinking": "Let me see.", "signature": "c2lnbmVk"} and call["input"] == {"city": "Oslo"}


def test_interleaved_tool_calls_become_whole_blocks(three, kinds):
    def part(index, arguments, **first):
        return chunk({"tool_calls": [{"index": index, "function": {"arguments": arguments} | first} | ({"id": f"c{index}"} if first else {})]})

    kinds["local"].plan = [[part(0, '{"a"', name="x"), part(1, '{"b"', name="y"), part(0, ":1}"), part(1, ":2}"), chunk({}, "tool_calls"), "[DONE]"]]
    with anthropic.Anthropic(base_url=three[0].url, api_key="hypha:ada").messages.stream(model="local", messages=HELLO, max_tokens=9) as stream:
        assert [(block.name, block.input) for block in stream.get_final_message().content] == [("x", {"a": 1}), ("y", {"b": 2})]


def test_unusual_chat_responses_are_translated_or_refused(three, kinds):
    def call(id, arguments):
        return chunk({"tool_calls": [{"index": 0, "id": id, "function": {"name": id, "arguments": arguments}}]})

    def translated(*chunks):
        kinds["local"].plan = [[*chunks, chunk({}, "stop"), "[DONE]"]]
        return post(three[0], {"model": "local", "messages": HELLO, "max_tokens": 9}, "/v1/messages").json()

    assert [block["input"] for block in translated(call("x", '{"a":1}'), call("y", {"b": 2}))["content"]] == [{"a": 1}, {"b": 2}]
    assert translated(chunk({"content": [{"type": "text", "text": "Hi"}]}))["content"][0]["text"] == "Hi"
    assert "images" in translated(chunk({"images": [{"type": "image_url"}]}))["error"]["message"]


@pytest.mark.parametrize("path, model, body, name", [
    ("/v1/chat/completions", "claude", {"n": 2}, "n: the number 2"), ("/v1/chat/completions", "claude", {"functions": [{"name": "f"}]}, "functions"),
    ("/v1/chat/completions", "claude", {"response_format": {"type": "json_object"}}, "response_format.type"),
    ("/v1/chat/completions", "claude", {"messages": [{"role": "user", "content": [{"type": "input_audio"}]}]}, "messages[0].content[0].type"),
    ("/v1/chat/completions", "claude", {"messages": [{"role": "user", "content": "x", "audio": {"id": "a"}}]}, "messages[0].audio"),
    ("/v1/responses", "local", {"input": "x", "previous_response_id": "r"}, "previous_response_id"),
    ("/v1/responses", "claude", {"input": "x", "tools": [{"type": "web_search"}]}, "tools[0].type"),
    ("/v1/messages", "gpt", {"messages": HELLO, "max_tokens": 9, "tools": [{"type": "bash_20250124", "name": "bash"}]}, "tools[0].type"),
    ("/v1/messages", "gpt", {"messages": [*HELLO, {"role": "assistant", "content": "{"}], "max_tokens": 9}, "final assistant message"),
    ("/v1/responses", "local", {"input": "x", "tools": [{"type": "function", "name": "f"}, {"type": "file_search"}]}, "tools[1].type"),
    ("/v1/responses", "local", {"input": [{"role": "user", "content": [{"type": "input_file", "file_id": "f"}]}]}, "file_id"),
    ("/v1/messages", "gpt", {"messages": HELLO, "max_tokens": 9, "mcp_servers": [{"name": "s"}]}, "mcp_servers"),
    ("/v1/embeddings", "claude", {"input": "x"}, "/v1/embeddings"),
])
def test_content_without_a_translation_is_refused_by_name(three, kinds, path, model, body, name):
    response = post(three[0], body | {"model": model}, path)
    assert response.status_code == 400 and name in response.json()["error"]["message"] and not kinds[model].seen


def test_a_provider_without_a_translation_is_skipped(three, kinds):
    assert post(three[0], {"model": "either", "n": 2}).ok and kinds["gpt"].seen[0].body["n"] == 2 and not kinds["claude"].seen


@pytest.mark.soak
@pytest.mark.alone
@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_works_with_llama_cpp(three, gateways, llama, client):
    """It uses Chat Completions, because llama.cpp's own Responses and Messages endpoints ignore a schema for the output."""
    gateways(three, providers={"local": {"kind": "llama.cpp", "url": llama, "dialects": ["chat"]}}, models={})
    run_client(three[2], client, "smol", SMALL_MODEL="1")

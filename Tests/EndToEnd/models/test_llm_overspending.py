"""Budgets against providers that bill the most that a request allows, and ordinary calls under the same rules."""

import threading
import unicodedata
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from support.cluster import poll
from support.gateways import HELLO, agent_with, anthropic_provider, charged, events, post, put
from support.provider import chunk, message, responses

RESPONSES, MESSAGES = "/v1/responses", "/v1/messages"
ASKED, TOLD = {"input": "Why?", "max_output_tokens": 100}, {"messages": HELLO, "max_tokens": 100}
MCP, SEARCH = {"tools": [{"type": "mcp", "server_url": "u"}]}, {"tools": [{"type": "web_search"}]}
CLAUDES_SEARCH = {"tools": [{"type": "web_search_20250305", "name": "web_search"}]}
TOOL_CALL, WORD = {"type": "response.output_item.added", "item": {"type": "web_search_call"}}, {"type": "response.output_text.delta", "delta": "Hi"}


def test_no_text_has_more_tokens_than_were_reserved(one, gateways, providers):
    def respond(request):
        yield chunk({"content": "Hi"})
        request.is_closed(30)

    gateways([one], providers={"p": providers(default=respond)})
    for word in "ubj oxt ", "ъѣ", "\ufdfa", "\u3316", "\u2a0c", "\U0001d160":
        body = {"messages": [{"role": "user", "content": word * 2_000}], "max_tokens": 1, "stream": True}
        most = len(unicodedata.normalize("NFKC", word * 2_000).encode())
        assert post(one, body, key=f"hypha:{agent_with(one, tokens=most)}", stream=True).status_code == 429, word
        with post(one, body, key=f"hypha:{agent_with(one, tokens=most + 2_100)}", stream=True) as response:
            assert response.ok


def test_only_a_reservation_counts_every_byte(one, gateways, providers):
    text = "The quick brown fox jumps over the lazy dog. " * 800
    gateways([one], providers={"p": providers(default=[chunk({"content": text})])})
    body = {"messages": [{"role": "user", "content": text}], "max_tokens": 100, "stream": True}
    put(one, f"/api/model-limits/agent/{(agent := uuid.uuid4())}", tokens_per_minute=30_000)
    with post(one, body, key=f"hypha:{agent}", stream=True) as response:
        assert response.ok
    events(post(one, body | {"max_tokens": 50_000}, key=f"hypha:{(agent := agent_with(one, tokens=10**6))}", stream=True))
    assert 16_000 < charged(one, agent) < 40_000


def test_hosted_tools_stay_within_a_budget(one, gateways, providers):
    def research(request):
        """Makes all the calls that the request allows. The model reads all results so far after each."""
        body, tools = request.body, request.body.get("tools", [])
        calls = body.get("max_tool_calls") or min([tool.get("max_uses") or 20 for tool in tools] + [20])
        size = 15_000 if all(tool["type"].startswith("web_search") for tool in tools) and "mcp_servers" not in body else 100_000
        billed.append(sum(min(100_000, 20 + size * call) for call in range(min(calls, 10 if request.path == MESSAGES else 20) + 1)))
        return {"usage": {"input_tokens": billed[-1], "output_tokens": 1}, "content": [], "output": []}

    billed = []
    gateways([one], providers={"p": {"url": providers(default=research).url, "context_tokens": 100_000}})
    for path, body in [(RESPONSES, ASKED | SEARCH), (RESPONSES, ASKED | MCP), (RESPONSES, ASKED | SEARCH | {"max_tool_calls": None}),
                       (MESSAGES, TOLD | CLAUDES_SEARCH), (MESSAGES, TOLD | {"mcp_servers": [{"url": "u"}]})]:
        billed.clear()
        agent = agent_with(one, tokens=1_100_000)
        statuses = [post(one, body, path, f"hypha:{agent}").status_code for _ in range(6)]
        assert (statuses[0], statuses[-1]) == (200, 429) and sum(billed) <= 1_100_000, (body, statuses, billed)


def test_each_reading_after_a_hosted_call_is_reserved(one, gateways, providers):
    provider = providers(default=lambda request: message([]) if request.path == MESSAGES else responses(request.body | {"tools": []}))
    gateways([one], providers={"p": {"url": provider.url, "context_tokens": 200_000},
                               "strict": {"url": provider.url, "hosted_tool_tokens": 500_000, "hosted_tool_calls": 1},
                               "chat": {"url": providers().url, "dialects": ["chat"], "optional_tools": ["web_search"]}},
             models={"m": "p/big", "strict": "strict/big", "translated": "chat/big"})
    five, fetch = {"max_tool_calls": 5}, {"type": "web_fetch_20250910", "max_uses": 2}
    for path, body, tokens, added in [
        (RESPONSES, ASKED | SEARCH, 300_000, five), (RESPONSES, ASKED | SEARCH | {"max_tool_calls": 2}, 60_000, {}),
        (RESPONSES, ASKED | MCP, 1_000_000, five), (RESPONSES, ASKED | MCP | {"tool_choice": "none"}, 0, {}),
        (RESPONSES, ASKED | SEARCH | {"model": "strict"}, 500_000, {"max_tool_calls": 1}),
        (RESPONSES, ASKED | MCP | {"max_tool_calls": 0}, 200_000_000, {}),
        (RESPONSES, ASKED | MCP | {"max_tool_calls": 1, "extra_body": {"max_tool_calls": 3}}, 600_000, {}),
        (MESSAGES, TOLD | CLAUDES_SEARCH, 300_000, {"tools": [CLAUDES_SEARCH["tools"][0] | {"max_uses": 5}]}),
        (MESSAGES, TOLD | {"tools": [fetch]}, 400_000, {}),
        (MESSAGES, TOLD | {"mcp_servers": [{"url": "u"}]}, 2_000_000, {}), (MESSAGES, TOLD | {"MCP_Servers": [{"url": "u"}]}, 2_000_000, {}),
    ]:
        put(one, f"/api/model-limits/agent/{(agent := agent_with(one, tokens=tokens + 8_000))}", tokens_per_minute=2_000)
        response = post(one, body, path, f"hypha:{agent}")
        assert response.ok and provider.seen[-1].body == body | {"model": "big"} | added, (body, response.text)
        assert ("Hypha-Max-Tool-Calls" in response.headers) == bool(added)
        if tokens:
            refusal = post(one, body, path, f"hypha:{agent_with(one, tokens=tokens)}")
            assert refusal.status_code == 429 and "max_tool_calls" in refusal.text, body
        assert post(one, body, path, f"hypha:{uuid.uuid4()}").ok and provider.seen[-1].body == body | {"model": "big"}
    body = ASKED | {"model": "translated", "tools": [{"type": "web_search"}, {"type": "function", "name": "f"}]}
    assert post(one, body, RESPONSES, f"hypha:{agent_with(one, tokens=2_000)}").ok


def test_a_budget_refuses_a_hosted_tool_whose_calls_have_no_limit(one, gateways, providers):
    gateways([one], providers={"p": providers(default={"choices": [{"message": {"content": "Hi"}}]})})
    body = TOLD | {"tools": [{"type": "browser_search"}]}
    refusal = post(one, body, key=f"hypha:{agent_with(one, tokens=10**9)}")
    assert refusal.status_code == 400 and "cannot limit the calls of the hosted tool" in refusal.text
    assert post(one, body, key=f"hypha:{uuid.uuid4()}").ok


def test_a_stream_that_is_stopped_or_breaks_off_pays_for_the_hosted_calls_that_it_began(one, gateways, providers):
    def respond(request):
        yield from [*[TOOL_CALL] * calls, WORD]
        if is_stopped:
            request.is_closed(30)

    gateways([one], providers={"p": providers(default=respond)})
    for calls, is_stopped in (0, False), (3, False), (0, True), (3, True):
        with post(one, ASKED | SEARCH | {"stream": True}, RESPONSES, f"hypha:{(agent := agent_with(one, tokens=10**8))}", stream=True) as response:
            # The response can begin before the gateway has read all the calls.
            assert response.ok and (any(b'"Hi"' in line for line in response.iter_lines(None)) if is_stopped else events(response))
        assert 0 < charged(one, agent) - sum(range(calls + 1)) * 20_000 < 6_000


def test_small_calls_pass_a_large_one_until_only_they_are_in_its_way(one, gateways, providers):
    def call(length: int) -> bool:
        return post(one, {"max_tokens": length}, key=f"hypha:{agent}").ok

    def queue(length: int, place: int):
        future = pool.submit(call, length)
        poll(lambda: one.metric("hypha_model_calls_waiting") == place, 10, "the call waits")
        return future

    may_end = {length: threading.Event() for length in (50_000, 15_000)}
    provider = providers(default=lambda request: ((length := request.body["max_tokens"]) not in may_end or may_end[length].wait(20)) and "ok")
    gateways([one], providers={"p": provider})
    agent = agent_with(one, tokens=100_000)
    with ThreadPoolExecutor(4) as pool:
        first = pool.submit(call, 50_000)
        poll(lambda: provider.seen, 10, "the first call runs")
        later = [queue(90_000, 1), pool.submit(call, 15_000)]
        poll(lambda: len(provider.seen) == 2, 10, "the small call has passed")
        may_end[50_000].set()
        assert first.result()
        later.append(queue(14_000, 2))
        may_end[15_000].set()
    assert all(it.result() for it in later)
    assert [request.body["max_tokens"] for request in provider.seen] == [50_000, 15_000, 90_000, 14_000]


def test_a_length_is_added_only_if_the_maximum_is_not_left_and_the_provider_takes_it(one, gateways, providers):
    provider, limited = providers(), {"max_completion_tokens": 5}
    gateways([one], providers={"p": provider})
    for body in {}, limited:
        assert post(one, body, key=f"hypha:{agent_with(one, tokens=129_000)}").ok and "max_tokens" not in provider.seen[-1].body
    for refusal in {"detail": "Unsupported parameter: max_tokens"}, {"error": {"message": "max_tokens and max_completion_tokens cannot both be set"}}:
        provider.plan = [(400, refusal, {}), "ok"]
        response = post(one, limited, key=f"hypha:{agent_with(one, tokens=127_000)}")
        assert response.ok and "Hypha-Max-Tokens" not in response.headers
        assert provider.seen[-2].body["max_tokens"] == 5 and provider.seen[-1].body == {"model": "big", "messages": HELLO} | limited


def test_a_cap_lowers_the_budget_for_thinking(one, gateways, providers):
    def strict(request):
        thinking = request.body["thinking"]
        if thinking == {"type": "disabled"} or 1_024 <= thinking["budget_tokens"] < request.body["max_tokens"]:
            return message([]) if request.path == MESSAGES else "ok"
        return 400, {"error": {"message": "`max_tokens` must be greater than `thinking.budget_tokens`"}}, {}

    provider = providers(default=strict)
    gateways([one], providers={"p": provider, "a": anthropic_provider(provider)}, models={"m": "p/big", "translated": "a/big"})
    for model in "m", "translated":
        for tokens, lowest in (50_000, 16_000), (10_000, 6_000), (900, 0):
            response = post(one, {"model": model, "thinking": {"type": "enabled", "budget_tokens": 16_000}}, key=f"hypha:{agent_with(one, tokens=tokens)}")
            assert response.ok and lowest <= provider.seen[-1].body["thinking"].get("budget_tokens", 0) <= 16_000, response.text
            assert response.headers.get("Hypha-Dropped") == (None if lowest else "thinking")


@pytest.mark.soak
def test_calls_that_have_waited_two_minutes_share_the_rest(three, gateways, providers):
    def call(at: int) -> int:
        return requests.post(three[at % 3].url + "/v1/chat/completions", json={"model": "m", "messages": HELLO, "stream": True},
                             headers={"Authorization": f"Bearer hypha:{agent}"}, timeout=200).status_code

    may_end = threading.Event()
    provider = providers(default=lambda _: may_end.wait(200) and "ok")
    gateways(three, providers={"p": provider}, models={"m": "p/slow"})
    put(three[0], "/api/prices/slow?ack=mem:3", input=3, output=15)
    agent = agent_with(three[0], 3, usd=5)
    with ThreadPoolExecutor(18) as pool:
        calls = [pool.submit(call, at) for at in range(18)]
        poll(lambda: len(provider.seen) + sum(it.done() for it in calls) == 18, 180, "no call waits")
        may_end.set()
    assert [it.result() for it in calls] == [200] * 18
    caps = [request.body.get("max_tokens", 128_000) for request in provider.seen]
    assert caps.count(128_000) == 2 and min(caps) >= 1_024 and sum(caps) * 15e-6 <= 5

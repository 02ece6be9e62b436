"""Budgets against providers that bill the most that a request allows."""

import threading
import unicodedata
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from support.cluster import poll
from support.gateways import HELLO, agent_with, anthropic_provider, charged, post, put
from support.provider import chunk, completion, message, responses

RESPONSES, MESSAGES = "/v1/responses", "/v1/messages"


def test_no_text_has_more_tokens_than_were_reserved(one, gateways, providers):
    def respond(request):
        yield chunk({"content": "Hi"})
        request.is_closed(30)

    gateways([one], providers={"p": providers(default=respond)})
    for word in "ubj oxt ", "ъѣ", "\ufdfa", "\u3316", "\u2a0c", "\U0001d160":
        body = {"messages": [{"role": "user", "content": word * 2_000}], "max_tokens": 1, "stream": True}
        most = len(unicodedata.normalize("NFKC", word * 2_000).encode())
        assert post(one, body, key=f"hypha:{agent_with(one, tokens=most)}", stream=True).status_code == 429, word
        with post(one, body, key=f"hypha:{(agent := agent_with(one, tokens=most + 2_100))}", stream=True) as response:
            assert response.ok
        assert charged(one, agent) >= most, "leaving before the usage arrives saves nothing"


def test_hosted_tools_are_capped_or_refused_near_the_end_of_a_budget(one, gateways, providers):
    def greedy(request):
        body = request.body
        tool = body.get("tools", [{}])[0]
        calls = tool.get("max_uses", 10) if request.path == MESSAGES else body.get("max_tool_calls", 40)
        usage = {"input_tokens": calls * (128_000 if "web_search" in tool.get("type", "") else 200_000), "output_tokens": 5}
        return message([], **usage) if request.path == MESSAGES else responses(body | {"tools": []}, usage=usage)

    provider = providers(default=greedy)
    gateways([one], providers={"p": {"url": provider.url, "context_tokens": 200_000}})
    asked, told = {"input": "Why?", "max_output_tokens": 100}, {"messages": HELLO, "max_tokens": 100}
    for path, body, can_be_capped in [
        (RESPONSES, asked | {"tools": [{"type": "web_search"}]}, True),
        (RESPONSES, asked | {"tools": [{"type": "mcp", "server_url": "u"}], "max_tool_calls": 20}, True),
        (MESSAGES, told | {"tools": [{"type": "web_search_20250305", "name": "web_search", "max_uses": 8}]}, True),
        (MESSAGES, told | {"mcp_servers": [{"url": "u"}]}, False),
    ]:
        response = post(one, body, path, f"hypha:{agent_with(one, tokens=10**7)}")
        assert response.ok and provider.seen[-1].body == body | {"model": "big"}, response.text
        agent, before = agent_with(one, tokens=900_000), len(provider.seen)
        first, *_, last = (post(one, body, path, f"hypha:{agent}") for _ in range(8))
        assert charged(one, agent) <= 900_000 if can_be_capped else len(provider.seen) == before
        assert first.ok == ("Hypha-Max-Tool-Calls" in first.headers) == can_be_capped
        assert last.status_code == 429 and "hosted tool" in last.text


def test_a_search_costs_nothing_unless_it_can_have_run(one, gateways, providers):
    def respond(request):
        yield from [{"type": "response.output_item.added", "item": {"type": "web_search_call"}}] * searches
        yield {"type": "response.output_text.delta", "delta": "Hi"}
        request.is_closed(30)

    gateways([one], providers={"p": providers(default=respond), "chat": {"url": providers().url, "dialects": ["chat"]}},
             models={"m": "p/big", "translated": "chat/big"})
    body = {"input": "Why?", "max_output_tokens": 100, "tools": [{"type": "web_search"}, {"type": "function", "name": "f"}]}
    assert post(one, body | {"model": "translated"}, RESPONSES, f"hypha:{agent_with(one, tokens=2_000)}").ok
    for searches in 0, 2:
        with post(one, body | {"stream": True}, RESPONSES, f"hypha:{(agent := agent_with(one, tokens=10**7))}", stream=True) as response:
            assert response.ok
        assert 0 < charged(one, agent) - searches * 128_000 < 4_000


def test_a_response_that_is_not_streamed_cannot_outgrow_its_budget(one, gateways, providers):
    provider = providers(default=lambda request: completion(output=request.body.get("max_tokens", 384_000)))
    gateways([one], providers={"p": provider})
    response = post(one, key=f"hypha:{(agent := agent_with(one, tokens=300_000))}")
    assert charged(one, agent) == 128_010 and response.headers["Hypha-Max-Tokens"] == "128000"
    provider.plan = [(400, {"error": {"message": "invalid max_tokens"}}, {}), "ok"]
    assert post(one, key=f"hypha:{agent}").ok and "max_tokens" not in provider.seen[-1].body
    assert post(one, key=f"hypha:{(agent := agent_with(one, tokens=410_000))}").ok and charged(one, agent) == 384_010


def test_the_first_calls_to_a_route_that_ignores_their_limit(one, gateways, providers):
    def ignoring(request):
        together.wait(20)
        return completion(output=request.body.get("max_tokens", 128_000))

    provider, together, body = providers(default=ignoring), threading.Barrier(6), {"max_completion_tokens": 5}
    gateways([one], providers={"p": provider}, models={"m": "p/big", "strict": "p/strict"})
    agent = agent_with(one, tokens=300_000)
    with ThreadPoolExecutor(6) as pool:
        assert all(pool.map(lambda _: post(one, body, key=f"hypha:{agent}").ok, range(6)))
    assert charged(one, agent) <= 300_000
    provider.plan = ["ok", (400, {"error": {"message": "max_tokens and max_completion_tokens cannot be set at the same time"}}, {}), "ok"]
    for tokens in 10**7, 1_000:
        assert post(one, body | {"model": "strict"}, key=f"hypha:{agent_with(one, tokens=tokens)}").ok
        assert provider.seen[-1].body == {"model": "strict", "messages": HELLO} | body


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

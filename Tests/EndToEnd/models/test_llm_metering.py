"""Length caps, the charge for calls without a reported usage, and estimates."""

import base64
import contextlib
import http.client
import json
import random
import signal
import string
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import anthropic
import pytest
import requests
from hypha_cluster import Client

from support.cluster import poll
from support.gateways import HELLO, agent_with, anthropic_provider, budget, charged, events, post, put
from support.provider import chunk, completion, message, responses
from support.world import MINUTE, settle

CHAT, RESPONSES = "/v1/chat/completions", "/v1/responses"


def begin(node, agent: str, **body) -> http.client.HTTPConnection:
    connection = http.client.HTTPConnection("127.0.0.1", node.http, timeout=30)
    connection.request("POST", CHAT, json.dumps({"model": "m", "messages": HELLO} | body),
                       {"Authorization": f"Bearer hypha:{agent}", "Content-Type": "application/json"})
    return connection


def burst(nodes, agent: str, count: int) -> list[int]:
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(lambda at: post(nodes[at % len(nodes)], key=f"hypha:{agent}").status_code, range(count)))


def test_a_roomy_budget_or_limit_changes_no_request_and_delays_none(three, gateways, providers):
    provider, together = providers(), threading.Barrier(9)
    gateways(three, providers={"p": provider})
    assert post(three[0], key="hypha:unlimited").ok
    # One node's share pays for only three of the calls.
    agent = agent_with(three[0], 3, tokens=1_300_000)
    put(three[0], f"/api/model-limits/agent/{agent}?ack=mem:3", tokens_per_minute=1_300_000)
    provider.default = lambda _: (together.wait(20), "ok")[1]
    assert burst([three[0]], agent, 9) == burst(list(three), agent, 9) == [200] * 9
    assert [request.body for request in provider.seen] == [provider.seen[0].body] * 19


@pytest.mark.parametrize("path, body, is_capped", [
    ("budgets", {"tokens": 140_000}, False), ("budgets", {"tokens": 270_000}, False), ("budgets", {"tokens": 20_000}, True),
    ("model-limits", {"tokens_per_minute": 140_000}, False),
])
def test_calls_take_turns_instead_of_being_cut_by_each_other(three, gateways, providers, path, body, is_capped):
    provider = providers(default=lambda _: time.sleep(0.03) or "ok")
    gateways(three, providers={"p": provider})
    put(three[0], f"/api/{path}/agent/{(agent := uuid.uuid4())}?ack=mem:3", **body)
    assert burst(list(three), agent, 12) == [200] * 12
    caps = [request.body.get("max_tokens") for request in provider.seen]
    assert min(caps) > 17_000 if is_capped else caps == [None] * 12


def test_a_cap_is_named_and_is_one_that_the_provider_accepts(one, gateways, providers):
    def strict(request):
        if (length := request.body.get("max_tokens", 0)) <= 16_384:
            return "ok"
        message = f"max_tokens is too large: {length}. This model supports at most 16384 completion tokens, whereas you provided {length}."
        return 400, {"error": {"message": message, "param": "max_tokens"}}, {}

    provider = providers(default=strict)
    gateways([one], providers={"p": provider})
    assert "Hypha-Max-Tokens" not in post(one, key=f"hypha:{agent_with(one, tokens=10**6)}").headers
    for tokens, lowest in (10_000, 8_900), (100_000, 16_384):
        for stream in False, True:
            response = post(one, {"stream": stream}, key=f"hypha:{agent_with(one, tokens=tokens)}")
            assert response.ok and lowest <= int(response.headers["Hypha-Max-Tokens"]) == provider.seen[-1].body["max_tokens"] < tokens
    provider.plan = [[b": waiting\n\n", chunk({"content": "Hi"}, "stop"), "[DONE]"]]
    provider.pause = 0.1
    assert "Hypha-Max-Tokens" in post(one, {"stream": True}, key=f"hypha:{agent_with(one, tokens=10_000)}").headers


def test_a_model_that_writes_more_than_was_assumed(one, gateways, providers):
    def long(request):
        yield chunk({"content": "Hi"})
        has_begun.wait(30)
        yield chunk({"content": "word " * 10_000})
        may_end.wait(30)
        yield from (chunk({}, "stop"), "[DONE]")

    provider, has_begun, may_end = providers(default=long), threading.Event(), threading.Event()
    gateways([one], providers={"p": {"url": provider.url, "max_output_tokens": 1_000}}, models={"m": "p/long", "other": "p/other"})
    poor, rich = agent_with(one, tokens=8_000), agent_with(one, tokens=10**6)
    cut, whole = (post(one, {"stream": True}, key=f"hypha:{agent}", stream=True) for agent in (poor, rich))
    has_begun.set()
    assert "cannot pay for more" in events(cut)[-1]["error"]["message"] and charged(one, poor) >= 10_000
    poll(lambda: budget(one, rich)["tokens_reserved"] > 10_000, 10, "the reservation has grown")
    may_end.set()
    assert events(whole)[-1] == "[DONE]" and charged(one, rich) >= 10_000

    provider.plan, agent = [completion("word " * 10_000) | {"usage": None}], agent_with(one, tokens=10**6)
    assert post(one, key=f"hypha:{agent}").ok and charged(one, agent) >= 10_000

    provider.default = lambda request: completion(output=request.body.get("max_tokens", 6_000))
    agent = agent_with(one, tokens=10_000)
    assert all(post(one, {"model": "other"}, key=f"hypha:{agent}").ok for _ in range(2)) and 9_000 < charged(one, agent) <= 10_000


def test_a_stopped_stream_costs_its_output_and_a_margin(one, gateways, providers):
    def stop(text: str, thinking: float = 0, **body) -> tuple[int, float]:
        def respond(request):
            time.sleep(thinking)
            yield chunk({"content": text})
            request.is_closed(30)

        provider.plan, agent, began = [respond], agent_with(one, tokens=10**6, usd=50), time.monotonic()
        with post(one, {"stream": True, "max_tokens": 32_000} | body, key=f"hypha:{agent}", stream=True):
            shown = budget(one, agent)
        tokens = charged(one, agent)
        assert (shown["tokens_spent"], shown["usd_spent"]) == (0, 0) and shown["usd_reserved"] > 0
        assert shown["tokens_reserved"] + shown["tokens_left"] == 10**6
        return tokens, time.monotonic() - began

    provider = providers()
    gateways([one], providers={"p": provider}, models={"m": "p/stopped"})
    put(one, "/api/prices/stopped", input=5, output=25)
    tokens, seconds = stop("Hi")
    assert 256 < tokens < 320 + 300 * seconds
    assert stop("1," * 2_000)[0] > 4_000 and stop("1," * 500, n=8)[0] > 8_000
    assert stop("Hi", thinking=1.25)[0] > 256 + 300
    assert stop("Hi", messages=[{"role": "user", "content": "1," * 2_000}])[0] > 4_000
    assert stop("Hi", max_tokens=10)[0] < 60


def test_a_call_that_cannot_be_stopped_is_charged_its_real_usage(one, gateways, providers):
    provider, has_left = providers(), threading.Event()
    gateways([one], providers={"p": provider})

    def abandon(step) -> str:
        provider.plan, agent = [step], agent_with(one, tokens=10**6)
        with contextlib.closing(begin(one, agent)):
            poll(lambda: not provider.plan, 10, "the provider works")
        poll(lambda: one.metric("hypha_model_calls_open") == 0, 10, "the client has left")
        return agent

    agent = abandon(lambda _: has_left.wait(30) and completion(output=9_000))
    has_left.set()
    assert charged(one, agent) == 9_010
    put(one, f"/api/budgets/agent/{(agent := abandon('hang'))}", tokens=0)
    assert charged(one, agent) > 128_000


def test_stored_input_is_charged_its_real_size(one, gateways, providers):
    provider = providers()
    gateways([one], providers={"p": {"url": provider.url, "dialects": ["responses"], "context_tokens": 500_000}})
    question, usage = {"input": "Why?", "max_output_tokens": 100}, {"input_tokens": 400_000, "output_tokens": 5}

    def stop(**body) -> int:
        def respond(request):
            *first, last = responses(request.body, id="resp_2", usage=usage)
            yield from first
            has_left.wait(30)
            if not request.is_closed(0.3):
                yield last

        provider.plan, agent, has_left = [respond], agent_with(one, tokens=10**6), threading.Event()
        with post(one, question | body | {"stream": True}, RESPONSES, f"hypha:{agent}", stream=True) as response:
            assert response.ok
        poll(lambda: one.metric("hypha_model_calls_open") == 0, 10, "the client has left")
        has_left.set()
        return charged(one, agent)

    provider.plan = [lambda request: responses(request.body, usage=usage)]
    known = {"previous_response_id": post(one, question, RESPONSES).json()["id"]}
    assert post(one, question | known, RESPONSES, f"hypha:{agent_with(one, tokens=100_000)}").status_code == 429
    assert 400_005 <= stop(**known) < 401_000
    pdf = {"type": "input_file", "file_data": "data:application/pdf;base64,JVBERi0x"}
    for guessed in {"previous_response_id": "other"}, {"input": [{"type": "item_reference", "id": "m"}] * 60}, said(pdf, key="input"):
        assert stop(**guessed) == 400_005


def test_all_of_a_reported_usage_counts(one, gateways, providers):
    provider = providers()
    gateways([one], providers={"p": {"url": provider.url, "dialects": ["chat", "messages"]}})
    iterations = [{"type": "compaction", "input_tokens": 4_000, "output_tokens": 1_000}, {"input_tokens": 10, "output_tokens": 5}]
    for path, response in (CHAT, completion(total_tokens=5_015)), ("/v1/messages", message([], iterations=iterations)):
        provider.plan, agent = [response], agent_with(one, tokens=10**6)
        assert post(one, {"messages": HELLO}, path, f"hypha:{agent}").ok and charged(one, agent) == 5_015


def test_absurd_lengths_and_quick_timeouts_do_not_use_up_a_budget(one, gateways, providers):
    provider = providers()
    gateways([one], providers={"p": provider})
    provider.plan, agent = [completion(output=10**9), 504], agent_with(one, tokens=10**7)
    assert post(one, key=f"hypha:{uuid.uuid4()}").ok
    began = time.monotonic()
    assert post(one, key=f"hypha:{agent}").ok and "max_tokens" not in provider.seen[-1].body
    assert 1_024 < charged(one, agent) < 2_500 + 2_000 * (time.monotonic() - began)
    assert post(one, {"max_tokens": 2**31 - 1}, key=f"hypha:{agent}").ok and provider.seen[-1].body["max_tokens"] == 2**31 - 1


def test_a_length_limit_reaches_the_field_that_the_server_reads(one, gateways, providers):
    provider = providers(default=lambda request: completion(output=(request.body | request.body.get("extra_body", {})).get("max_tokens") or 50_000))
    gateways([one], providers={"p": provider})
    for body in {"max_completion_tokens": 1}, *({"max_tokens": 1, "extra_body": {"max_tokens": length}} for length in (50_000, 0, None)):
        status = post(one, body, key=f"hypha:{(agent := agent_with(one, tokens=10_000))}").status_code
        assert status == 429 if body.get("extra_body", {}).get("max_tokens") else charged(one, agent) <= 10_000


def test_costs_and_budgets_agree_however_a_call_ends(one, gateways, providers):
    provider = providers()
    gateways([one], providers={"p": provider}, models={"m": "p/ending"})
    put(one, "/api/prices/ending", input=0.15, output=0.6, cache_write_input=0.2)
    for plan, stream, lowest, highest in [
        ([500, "ok"], False, 15, 15), ([504, "ok"], False, 1_039, 5_100), ([completion() | {"usage": None}], False, 10, 60),
        (["break"], True, 256, 5_100), ([[chunk({"content": "Hi"}, "stop"), "[DONE]"]], True, 10, 60),
    ]:
        provider.plan, agent = list(plan), agent_with(one, tokens=10**6, usd=1)
        with contextlib.suppress(requests.exceptions.ChunkedEncodingError):
            post(one, {"max_tokens": 5_000, "stream": stream}, key=f"hypha:{agent}")
        assert lowest <= charged(one, agent) <= highest, plan
    agent = agent_with(one, tokens=10**6, usd=1)
    assert burst([one], agent, 10) == [200] * 10 and charged(one, agent) == 150, "rounding does not add up"


def test_the_calls_of_a_node_that_stops_cost_their_usage(world, gateways, providers):
    a, b, c = nodes = world.launch("a b c")
    provider, is_gone = providers(), threading.Event()

    def stream(request):
        yield chunk({"content": "1," * 500})
        request.is_closed(30)

    gateways(nodes, providers={"p": provider})
    put(a, "/api/prices/big", input=1, output=2, cache_write_input=3)
    for victim, number in (b, signal.SIGTERM), (b, signal.SIGKILL), (c, signal.SIGKILL):
        waiter, reader = (agent_with(a, 3, tokens=10**6, usd=10) for _ in range(2))
        poll(lambda: victim.metric("hypha_model_gateways") == 1, 20, "the gateway has connected")
        is_gone.clear()
        provider.plan, began = [stream, lambda _: is_gone.wait(60) and completion(output=9_000)], time.monotonic()
        with post(victim, {"stream": True}, key=f"hypha:{reader}", stream=True), contextlib.closing(begin(victim, waiter)):
            poll(lambda: not provider.plan and budget(a, waiter)["tokens_reserved"], 10, "the calls run")
            victim.child.send_signal(number)
            victim.child.wait(30)
        is_gone.set()
        if victim is b:
            b.start()
            settle(nodes)
        else:
            poll(lambda: a.request("DELETE", f"/api/cluster/members/{c.name}").ok, 20, "the node is found dead, and removed")
        assert charged(a, waiter) == charged(b, waiter) == 9_010
        assert 1_256 < charged(a, reader) == charged(b, reader) < 1_500 + 300 * (time.monotonic() - began)
        poll(lambda: post(a, {"max_tokens": 990_000}, key=f"hypha:{waiter}").ok, 20, "the refund can be spent")


def test_a_call_whose_usage_nobody_knows_costs_its_reservation_once(world, gateways, providers):
    [node], provider = world.launch("a"), providers()

    def stream(request):
        yield chunk({"content": "Hi"})
        request.is_closed(30)

    gateway, agent = gateways([node], providers={"p": provider}), agent_with(node, tokens=10**6)
    provider.plan = [stream, "hang"]
    with post(node, {"stream": True}, key=f"hypha:{agent}", stream=True), contextlib.closing(begin(node, agent)):
        poll(lambda: not provider.plan, 10, "the provider works")
        gateway.process.send_signal(signal.SIGSTOP)
        time.sleep(3.5)
        gateway.process.kill()
    poll(lambda: node.metric("hypha_model_gateways") == 0, 10, "the gateway is lost")
    assert (reserved := budget(node, agent)["tokens_reserved"]) > 2 * 128_000
    node.kill()
    node.start()
    poll(lambda: world.jump(12 * MINUTE) or not budget(node, agent)["tokens_reserved"], 20, "the node stops waiting")
    assert charged(node, agent) == reserved


def test_a_gateway_that_was_silent_reports_the_usage_later(one, gateways, providers):
    has_moved = threading.Event()
    slow = providers(default=lambda _: has_moved.wait(30) and completion(output=9_000))
    sleeper = gateways([one], providers={"slow": {"url": slow.url, "priority": 1}})
    gateways([one], providers={"other": providers(default=completion(prompt=10, output=5))})
    with contextlib.closing(begin(one, agent := agent_with(one, tokens=10**6))) as connection:
        poll(lambda: slow.seen, 10, "the provider works")
        sleeper.process.send_signal(signal.SIGSTOP)
        assert connection.getresponse().status == 200
    sleeper.process.send_signal(signal.SIGCONT)
    has_moved.set()
    assert charged(one, agent) == 9_010 + 15


def said(*parts, key: str = "messages") -> dict:
    return {key: [{"role": "user", "content": list(parts)}]}


def test_only_real_media_is_exempt_from_the_reservation(one, gateways, providers):
    provider = providers(default=completion())
    gateways([one], providers={"p": {"url": provider.url, "dialects": ["chat", "responses", "messages"]}})
    text, rng = "a long document " * 11_000, random.Random(1)
    encoded = base64.b64encode(text.encode()).decode()
    url = "data:image/png;base64," + encoded
    image = {"type": "image_url", "image_url": {"url": url}}
    source = {"type": "base64", "media_type": "image/png", "data": encoded}

    def status(path: str, body: dict) -> int:
        return post(one, body, path, f"hypha:{agent_with(one, tokens=30_000)}").status_code

    hidden = [{"url": url}, image, said(image), source, {"file_id": text}, {"file_data": text}, {"format": 1, "data": text}, {text: 1},
              [10**300] * 400, [None] * 40_000, [[]] * 40_000, "".join(rng.choices(string.ascii_lowercase, k=55_000)),
              "".join(chr(rng.randrange(0x10000, 0x1F000)) for _ in range(9_000))]
    refused = [(CHAT, {"tools": [{"type": "function", "function": {"name": "f", "parameters": {"default": it}}}]}) for it in hidden] + [
        (CHAT, said({"type": "text", "text": "", "image_url": {"url": url}})),
        (CHAT, said({"type": "image_url", "image_url": {"url": "data:image/png;base64," + text}})),
        (CHAT, said({"type": "file", "file": {"file_data": "data:text/plain;base64," + encoded}})),
        ("/v1/responses", said({"type": "input_file", "filename": "a.txt", "file_data": encoded}, key="input")),
        ("/v1/messages", said({"type": "document", "source": source | {"media_type": "text/plain"}})),
        ("/v1/messages", said({"type": "tool_use", "id": "t", "name": "f", "input": {"type": "image", "source": source}})),
        ("/v1/messages", said(image)),
    ]
    assert [status(*call) for call in refused] == [429] * len(refused) and not provider.seen
    accepted = [
        (CHAT, said(image)), (CHAT, said({"type": "input_audio", "input_audio": {"format": "wav", "data": encoded}})),
        (CHAT, said({"type": "text", "text": "The quick brown fox jumps over the lazy dog. " * 650})),
        ("/v1/messages", said({"type": "tool_result", "tool_use_id": "t", "content": [{"type": "image", "source": source}]})),
        ("/v1/messages", said({"type": "document", "source": source | {"media_type": "application/pdf", "data": "JVBERi0x" + encoded}})),
        ("/v1/responses", {"input": [{"type": "function_call_output", "call_id": "c", "output": [{"type": "input_image", "image_url": url}]}]}),
        ("/v1/embeddings", {"input": [[100_000] * 25_000]}),
    ]
    assert [status(*call) for call in accepted] == [200] * len(accepted)


def test_input_that_is_only_referred_to_reserves_the_context_once(one, gateways, providers):
    provider = providers()
    gateways([one], providers={"p": {"url": provider.url, "context_tokens": 400_000}})
    key = f"hypha:{agent_with(one, tokens=100_000)}"

    def reserved(body: dict) -> int:
        return one.post("/api/costs/estimate?dialect=responses", {"model": "m"} | body).json()["max_prompt_tokens"]

    for field, body in {
        "item_reference": {"input": [{"type": "item_reference", "id": "i"}] * 3}, "conversation": {"conversation": "c"},
        "prompt": {"prompt": {"id": "p"}}, "previous_response_id": {"previous_response_id": "r"},
        **{name: said({"type": "input_file", name: "f"}, key="input") for name in ("file_id", "file_url")},
    }.items():
        assert reserved(body) == 400_000
        refusal = post(one, body, "/v1/responses", key)
        assert refusal.status_code == 429 and field in refusal.text and "context_tokens" in refusal.text
    assert reserved(said({"type": "input_image", "file_id": "f"}, key="input")) < 6_000
    assert "max_output_tokens" in post(one, {"input": "x"}, "/v1/responses/compact", key).text
    thinking = {"max_tokens": 16, "thinking": {"type": "enabled", "budget_tokens": 100_000}}
    assert post(one, thinking, "/v1/messages", key).status_code == 429 and not provider.seen


def test_a_stream_of_a_killed_gateway_costs_its_output_and_a_margin(one, gateways, providers):
    def respond(request):
        yield chunk({"content": "1," * 2_000})
        request.is_closed(30)

    gateway = gateways([one], providers={"p": providers(default=respond)})
    agent, began = agent_with(one, tokens=10**6), time.monotonic()
    with post(one, {"stream": True}, key=f"hypha:{agent}", stream=True):
        gateway.process.kill()
        tokens = charged(one, agent)
    assert 4_256 < tokens < 4_400 + 300 * (time.monotonic() - began)


def test_tokens_can_be_counted_for_any_provider(one, gateways, providers):
    plain, local, exact = providers(), providers(default=(404, b"404 page not found", {})), providers(default={"input_tokens": 3})
    gateways([one], providers={"a": {"url": plain.url, "dialects": ["chat"]}, "b": local, "c": anthropic_provider(exact)},
             models={name: f"{name}/big" for name in "abc"})
    with anthropic.Anthropic(base_url=one.url, api_key=f"hypha:{agent_with(one, tokens=0)}", max_retries=0) as sdk:
        found = [sdk.messages.with_raw_response.count_tokens(model=name, messages=[{"role": "user", "content": "hello there " * 500}])
                 for name in "abc"]
        assert [response.parse().input_tokens for response in found] == pytest.approx([1_000, 1_000, 3], rel=0.1)
    assert [response.headers.get("Hypha-Estimated") for response in found] == ["true", "true", None] and not plain.seen


def test_an_estimate_is_the_reservation_and_reaches_no_provider(one, gateways, providers):
    provider = providers(default="hang")
    gateways([one], providers={"p": {"url": provider.url, "concurrency": 1}}, models={"m": "p/estimated", "free": "p/unpriced"})
    put(one, "/api/prices/estimated", input=2, output=10)
    agent = agent_with(one, usd=1)
    with contextlib.closing(begin(one, agent, max_tokens=100, n=2)), Client(one.url) as client:
        poll(lambda: provider.seen, 10, "the provider is full")
        found = client.estimate_cost("m", HELLO, max_tokens=100, n=2)
        assert (found.route, found.max_completion_tokens) == ("p/estimated", 200) and 2 <= found.prompt_tokens < found.max_prompt_tokens
        assert (found.prompt_cost, found.max_cost) == pytest.approx((found.prompt_tokens * 2e-6, budget(one, agent)["usd_reserved"]))
    found = one.post("/api/costs/estimate?dialect=responses", {"model": "free", "input": "Hi"}).json()
    assert (found["max_completion_tokens"], found["max_cost"], len(provider.seen)) == (128_000, None, 1)
    assert one.post("/api/costs/estimate", {"model": "unknown"}).json()["field"] == "model"

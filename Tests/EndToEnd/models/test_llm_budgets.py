"""Budgets and prices: the provider's bill never exceeds the highest amount that was in force."""

import contextlib
import random
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests

from support.cluster import poll
from support.commands import hypha, succeeded
from support.durable import data_command
from support.gateways import HELLO, anthropic_provider, charged, events, post, put, spent
from support.journal import Holder, begin
from support.provider import chunk, completion, message
from support.world import settle


def greedy(request) -> dict:
    """The response of a model that uses all the length that a request allows."""
    body = request.body
    return completion(prompt=10, output=(body.get("max_tokens") or body.get("max_output_tokens") or 100_000) * body.get("n", 1))


def billed(provider) -> int:
    return sum(greedy(request)["usage"]["total_tokens"] for request in provider.seen)


def spend(node, agent: str, **body) -> requests.Response:
    """Calls until a call is refused, and returns that response."""
    for _ in range(200):
        if not (response := post(node, {"max_tokens": 40} | body, key=f"hypha:{agent}")).ok:
            return response
    pytest.fail("no call was refused")


@pytest.mark.parametrize("path, body, field", [
    ("/api/budgets/agent/a", {"tokns": 5}, "tokns"), ("/api/budgets/agent/a", {}, "usd"), ("/api/budgets/agent/a", {"usd": "5"}, "usd"),
    ("/api/budgets/agent/a", {"usd": -1}, "usd"), ("/api/budgets/agent/a", {"usd": 1, "per": "week"}, "per"),
    ("/api/budgets/agent/a", {"usd": 1, "per": "execution"}, "per"), ("/api/budgets/agents/a", {"usd": 1}, "scope"),
    ("/api/prices/m", {"output": 1}, "input"), ("/api/prices/m", {"input": 1e300}, "input"),
    ("/api/budgets/agent/*", {"usd": 1}, "name"), ("/api/prices/gpt-*", {"input": 1}, "model"),
    ("/api/model-limits/cluster", {"rpm": 1}, "rpm"), ("/api/context/budgets/a", {"value": {"usd": 1}}, "namespace"),
])
def test_a_setting_that_would_limit_nothing_is_refused(one, path, body, field):
    response = one.request("PUT", path, json=body)
    assert (response.status_code, response.json()["field"]) == (400, field)


def test_every_parameter_that_sets_the_length_is_reserved(one, gateways, providers):
    provider = providers(default=greedy)
    gateways([one], providers={"p": provider})
    put(one, "/api/budgets/agent/long", tokens=2_000)
    for path, body in [
        ("/v1/responses", {"input": "x", "max_output_tokens": 100_000}), ("/v1/chat/completions", {"max_tokens": 1_000, "n": 100}),
        ("/v1/chat/completions", {"max_tokens": 1, "max_completion_tokens": 100_000}), ("/v1/messages", {"messages": HELLO, "max_tokens": 5_000}),
        ("/v1/completions", {"prompt": ["a", "b", "c"], "max_tokens": 100, "best_of": 10}),
        ("/v1/chat/completions", {"max_tokens": 1, "messages": [{"role": "user", "content": "word " * 3_000}]}),
    ]:
        assert post(one, body, path, "hypha:long").status_code == 429, body
    assert not provider.seen
    refusal = spend(one, "long", max_tokens=None)
    assert refusal.json()["error"]["code"] == "insufficient_quota" and 1_900 < billed(provider) <= 2_000


def test_a_fallback_is_reserved_at_its_own_price_and_one_without_a_price_is_skipped(one, gateways, providers):
    down, up = providers(default=404), providers(default=greedy)
    gateways([one], providers={"down": down, "up": up}, models={"m": ["down/small", "up/large"]})
    put(one, "/api/prices/small", input=0.15, output=0.6)
    put(one, "/api/budgets/agent/thrifty", usd=1, per="day")
    assert "large has no price" in spend(one, "thrifty").text and not up.seen
    put(one, "/api/prices/up/large", input=15, output=75)
    assert spend(one, "thrifty", max_tokens=4_000).status_code == 429 and len(up.seen) == 3 and len(down.seen) == 5


def test_costs_are_counted_at_the_price_of_the_moment_with_cached_tokens(one, gateways, providers):
    openai = providers(default=completion(prompt=100_000, output=0, prompt_tokens_details={"cached_tokens": 90_000}))
    claude = providers(default=message([], input_tokens=1_000, output_tokens=0, cache_read_input_tokens=90_000, cache_creation_input_tokens=9_000))
    gateways([one], providers={"o": openai, "c": anthropic_provider(claude)}, models={"m": "o/cached", "n": "c/cached"})
    put(one, "/api/prices/cached", input=1.25, output=10, cached_input=0.125, cache_write_input=2)
    assert post(one, key="hypha:o").ok and post(one, {"model": "n"}, key="hypha:c").ok
    put(one, "/api/prices/cached", input=0)
    assert (spent(one, "o")["cost"], spent(one, "c")["cost"]) == pytest.approx((0.02375, 0.0305))


def test_an_image_is_not_reserved_as_text(one, gateways, providers):
    gateways([one], providers={"p": providers(default=completion())}, models={"m": "p/seeing"})
    put(one, "/api/prices/seeing", input=2.5, output=10)
    put(one, "/api/budgets/agent/looker", usd=0.1)
    image = {"type": "image_url", "image_url": {"url": "data:image/jpeg;base64," + "QUJD" * 2_000_000}}
    assert post(one, {"messages": [{"role": "user", "content": [image]}]}, key="hypha:looker").ok


def test_a_call_that_times_out_keeps_its_reservation(one, gateways, providers):
    provider = providers(default=lambda request: request.is_closed(30) and completion())
    gateways([one], providers={"p": provider}, timeout_ms=200)
    put(one, "/api/budgets/agent/patient", tokens=2_500)
    assert [post(one, {"max_tokens": 1_000}, key="hypha:patient").status_code for _ in range(2)] == [504, 429]
    poll(lambda: len(provider.seen) >= 2, 10, "the provider has read the requests")
    assert len(provider.seen) == 2 and spent(one, "patient")["count"] == 2


@pytest.mark.parametrize("path, body", [
    ("/v1/responses", {"prompt": {"id": "stored"}}), ("/v1/responses", {"input": [{"id": "item"}]}),
    ("/v1/responses", {"input": "x", "tools": [{"type": "file_search", "vector_store_ids": ["v"]}]}),
    ("/v1/responses", {"input": "x", "conversation": {"id": "c"}}),
    ("/v1/chat/completions", {"messages": [{"role": "assistant", "audio": {"id": "a"}}]}),
    ("/v1/chat/completions", {"messages": [{"role": "user", "content": "1 2 " * 1_000}]}),
])
def test_input_that_is_longer_than_it_looks_is_reserved(one, gateways, providers, path, body):
    provider = providers()
    gateways([one], providers={"p": provider})
    put(one, f"/api/budgets/agent/{(agent := uuid.uuid4())}", tokens=3_000)
    assert post(one, body, path, f"hypha:{agent}").status_code == 429 and not provider.seen


def test_the_fields_of_a_tool_are_not_taken_for_references_and_a_long_name_is_read_once(one, gateways, providers):
    gateways([one], providers={"p": providers()})
    put(one, "/api/budgets/agent/toolsmith", tokens=3_000)
    schema = {"type": "object", "properties": {"conversation": {"type": "string"}, "prompt": {"id": "x"}}}
    assert post(one, {"tools": [{"type": "function", "function": {"name": "f", "parameters": schema}}]}, key="hypha:toolsmith").ok
    assert post(one, {"metadata": {"k" * 8_000_000: [0] * 200_000}}, key="hypha:toolsmith").status_code == 429


@pytest.mark.parametrize("response", [
    504, [chunk({"content": "word"}), {"error": {"message": "x"}}],
    [chunk({"content": "x"}) | {"usage": {"prompt_tokens": 9, "completion_tokens": 1}}, chunk({"content": "word"})],
], ids=["timeout", "error after a token", "cut after running totals"])
def test_a_failed_call_that_may_have_been_billed_is_charged(one, gateways, providers, response):
    gateways([one], providers={"p": providers(default=response)}, retry={"attempts": 1})
    put(one, f"/api/budgets/agent/{(agent := uuid.uuid4())}", tokens=3_000)
    with contextlib.suppress(requests.exceptions.ChunkedEncodingError):
        post(one, {"max_tokens": 1_000, "stream": True}, key=f"hypha:{agent}")
    assert charged(one, str(agent)) > (1_000 if response == 504 else 256)


def test_a_call_waits_for_the_refund_of_a_call_at_another_node(three, gateways, providers):
    provider = providers(default=lambda _: time.sleep(0.5) or completion())
    gateways(three, providers={"p": provider})
    put(three[0], "/api/budgets/agent/patient?ack=mem:3", tokens=10_000)
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(lambda node: post(node, {"max_tokens": 6_000}, key="hypha:patient").status_code, three)) == [200] * 3


def test_a_change_applies_at_every_node_and_zero_stops_running_calls(three, gateways, providers):
    def endless(request):
        yield chunk({"content": "Hi"})
        stopped.append(request.is_closed(30))

    provider, stopped = providers(default=greedy), []
    gateways(three, providers={"p": provider})
    put(three[0], "/api/budgets/agent/wild?ack=mem:3", tokens=1_000_000, per="month")
    provider.plan = [endless]
    stream = post(three[1], {"stream": True, "max_tokens": 40}, key="hypha:wild", stream=True)
    put(three[2], "/api/budgets/agent/wild?ack=mem:3", tokens=0, per="month")
    assert "is 0" in events(stream)[-1]["error"]["message"] and poll(lambda: stopped, 40, "the provider stops") == [True]
    assert [post(node, key="hypha:wild").status_code for node in three] == [429] * 3
    put(three[1], "/api/budgets/agent/wild?ack=mem:3", tokens=1_000, per="month")
    spend(three[0], "wild")
    assert 900 < billed(provider) <= 1_000


def test_budgets_of_the_cluster_a_workflow_and_an_execution(make_cluster, gateways, providers):
    [node] = make_cluster(1).start()
    provider = providers(default=greedy)
    gateways([node], providers={"p": provider})
    put(node, "/api/workflows/inner", steps=[{"id": "a", "agent_id": "ada"}])
    put(node, "/api/workflows/outer", steps=[{"id": "a", "workflow": "inner"}])
    put(node, "/api/agents/ada", status="active")

    def run(execution: str) -> tuple[int, str]:
        """Spends as the step of a child of this execution."""
        before = billed(provider)
        assert node.post("/api/workflows/outer/execute?wait_ms=0", {"id": execution}).ok
        [task] = node.post("/api/tasks/claim", {"agent_id": "ada", "wait_ms": 5_000}).json()
        refusal = spend(node, f"ada:{task['id']}@{task['token']}")
        return billed(provider) - before, refusal.json()["error"]["message"].split(" has ")[0]

    put(node, "/api/budgets/workflow/outer", tokens=330, per="execution")
    put(node, "/api/budgets/execution/small", tokens=130)
    assert [run(name) for name in ("first", "second")] == [(300, "the budget of workflow outer")] * 2
    assert run("small") == (100, "the budget of execution small")
    put(node, "/api/budgets/cluster", tokens=80)
    assert run("third") == (50, "the budget of the cluster") and post(node, {"max_tokens": 40}, key="hypha:bob").status_code == 429
    assert node.request("DELETE", "/api/budgets/cluster").ok and post(node, key="hypha:bob").ok


def test_a_task_with_the_name_of_a_workflow_does_not_use_its_budget(make_cluster, gateways, providers):
    [node] = make_cluster(1).start()
    gateways([node], providers={"p": providers(default=greedy)})
    put(node, "/api/budgets/workflow/refund", tokens=0)
    caller = Holder.of_task(node, id="refund")
    for agent in "child", "grandchild":
        caller.append(begin("call", "c", steps=[{"id": "call", "agent_id": agent}]))
        caller = Holder(node, agent).take()
        response = post(node, {"max_tokens": 40}, key=f"hypha:{agent}:{caller.id}@{caller.token}")
        assert response.ok, response.text


def test_the_share_of_the_creator_is_released_by_its_removal(make_cluster, gateways, providers):
    cluster, provider = make_cluster(3).start(), providers(default=greedy)
    gateways(cluster, providers={"p": provider})
    put(cluster[2], "/api/budgets/agent/ada?ack=mem:3", tokens=640)
    cluster[2].kill()
    settle(cluster.nodes[:2])
    budget = cluster[0].get("/api/budgets/agent/ada").json()
    assert (budget["tokens_left"], budget["tokens_unavailable"]) == (426, 214)
    assert [(share["node"], share["reason"]) for share in budget["unavailable"]] == [(cluster[2].name, "unreachable")]
    assert f"hypha member remove {cluster[2].name}" in succeeded(hypha("budgets", "--node", cluster[0].url))
    assert succeeded(hypha("budget", "release", "--node", cluster[0].url)) == "no share is lost\n"
    refusal = spend(cluster[0], "ada")
    assert refusal.status_code == 503 and cluster[2].name in refusal.text and billed(provider) == 400
    assert cluster[0].request("DELETE", f"/api/cluster/members/{cluster[2].name}").ok
    poll(lambda: spend(cluster[0], "ada").status_code == 429 and billed(provider) == 600, 30, "the whole budget is spent", every=0.02)


def test_a_restored_node_without_peers_spends_the_rest_of_a_budget_at_once(world, gateways, providers, tmp_path):
    [node], provider = world.launch("a"), providers(default=greedy)
    gateways([node], providers={"p": provider})
    put(node, "/api/budgets/agent/ada", tokens=640)
    for number, flags in enumerate([[], ["--new-cluster"], []], 1):
        assert post(node, {"max_tokens": 40}).ok
        put(node, "/api/context/global/synced", value=number)
        node.kill()
        succeeded(data_command("backup", node.data, tmp_path / f"backup-{number}"))
        node.wipe()
        succeeded(data_command("restore", *flags, tmp_path / f"backup-{number}", node.data))
        node.start()
        poll(lambda: node.metric("hypha_model_gateways") == 1, 20, "the gateway has connected")
    assert spend(node, "ada").status_code == 429 and billed(provider) == 600


def test_the_share_of_a_wiped_node_is_unavailable_until_it_is_released(world, gateways, providers):
    nodes, provider = world.launch("a b c"), providers(default=greedy)
    gateways(nodes, providers={"p": provider})
    put(node := nodes[2], "/api/budgets/agent/ada?ack=3", tokens=640)
    assert post(node, {"max_tokens": 40}).ok
    put(node, "/api/context/global/synced?ack=3", value=1)
    node.kill()
    node.wipe()
    node.start()
    settle(nodes)
    poll(lambda: node.metric("hypha_model_gateways") == 1, 20, "the gateway has connected")
    poll(lambda: "hypha budget release" in spend(node, "ada").text, 30, "the other shares are spent")
    budget = node.get("/api/budgets/agent/ada").json()
    assert (billed(provider), budget["tokens_left"], budget["tokens_unavailable"]) == (450, 26, 164)
    assert [share["reason"] for share in budget["unavailable"]] == ["lost"]
    assert "released the shares of" in succeeded(hypha("budget", "release", "--node", node.url))
    poll(lambda: spend(node, "ada").status_code == 429 and billed(provider) == 600, 30, "the whole budget is spent")
    assert "unavailable" not in node.get("/api/budgets/agent/ada").json()


@pytest.mark.parametrize("change", ["joins", "stops"])
def test_a_killed_node_gets_no_further_share_when_another_node(world, change):
    a, b, c = world.launch("a b c")
    put(a, "/api/budgets/agent/ada?ack=3", tokens=600)
    c.kill()
    if change == "joins":
        settle([a, b, world.machine("d").start()])
    else:
        poll(lambda: b.get("/health").json()["peers_linked"] == 1, 20, "the link has closed")
        b.end()
        settle([a])
    budget = a.get("/api/budgets/agent/ada").json()
    assert (budget["tokens_left"], budget["tokens_unavailable"]) == (400, 200)


@pytest.mark.parametrize("founder_knows", ["the budget", "another budget", "no budget"])
def test_the_spending_in_a_later_backup_counts_once_it_is_merged(world, gateways, providers, tmp_path, founder_knows):
    a, b, c = nodes = world.launch("a b c")
    provider = providers(default=greedy)
    gateways(nodes, providers={"p": provider})

    def call(node, times: int):
        poll(lambda: node.metric("hypha_model_gateways") == 1, 20, "the gateway has connected")
        for _ in range(times):
            post(node, {"max_tokens": 40})

    def wait_for_count():
        poll(lambda: all(node.get("/api/budgets/agent/ada").json().get("tokens_spent") == billed(provider) for node in nodes),
             20, "all nodes count the whole bill")

    if founder_knows != "no budget":
        put(a, f"/api/budgets/agent/{'ada' if founder_knows == 'the budget' else 'bob'}?ack=3", tokens=3_000)
    succeeded(data_command("backup", a.data, tmp_path / "a"))
    put(a, "/api/budgets/agent/ada?ack=3", tokens=3_000)
    call(b, 25)
    wait_for_count()
    put(b, "/api/context/global/synced?ack=3", value=1)
    succeeded(data_command("backup", b.data, tmp_path / "b"))
    for node in nodes:
        node.kill()
    for node in nodes:
        node.wipe()
    succeeded(data_command("restore", "--new-cluster", tmp_path / "a", a.data))
    succeeded(data_command("restore", tmp_path / "b", b.data))

    # The founder does not know that the slots were claimed, and claims them a second time.
    settle([a.start()])
    world.elapse(1)
    put(a, "/api/budgets/agent/ada", tokens=3_000)
    call(a, 3)
    assert billed(provider) == 1_400
    settle([a, b.start(), c.start()])
    wait_for_count()
    for node in b, c:
        call(node, 1)
    world.cut([a], [b], [c])
    for node in nodes:
        call(node, 40)
    assert billed(provider) <= 3_000
    world.heal()
    settle(nodes)
    for node in nodes:
        spend(node, "ada")
    assert 1_400 < billed(provider) <= 3_000


def test_a_budget_holds_under_partitions_restarts_and_changes(world, gateways, providers):
    nodes, provider, rng = world.launch("a b c"), providers(default=greedy), random.Random(44)
    gateways(nodes, providers={"p": provider})
    put(nodes[0], "/api/budgets/agent/ada?ack=3", tokens=3_000)
    highest, is_over = 3_000, threading.Event()

    def call_for_ever(node):
        while not is_over.wait(0.02):
            try:
                post(node, {"max_tokens": 40})
            except requests.RequestException:
                pass

    with ThreadPoolExecutor(6) as pool:
        for node in nodes * 2:
            pool.submit(call_for_ever, node)
        try:
            for victim in nodes:
                world.cut([victim], [node for node in nodes if node is not victim])
                assert billed(provider) <= highest
                for node in nodes:
                    amount = highest + rng.choice([-1_000, 500, 1_500])
                    highest = max(highest, amount)
                    put(node, "/api/budgets/agent/ada", tokens=amount)
                victim.kill()
                victim.start()
                world.heal()
                settle(nodes)
                assert billed(provider) <= highest
            highest += 2_000
            put(nodes[0], "/api/budgets/agent/ada", tokens=highest)
            # Each kill can lose the refunds of two calls.
            poll(lambda: billed(provider) > highest - 700, 60, "nearly all is spent")
        finally:
            is_over.set()
    assert billed(provider) <= highest

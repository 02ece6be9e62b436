"""The pool of model servers, and the limits that hold for the whole cluster."""

import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.cluster import SUITE, poll
from support.gateways import chat, client, post, put


def local(provider, **settings) -> dict:
    """The configuration of a gateway beside a model server."""
    return {"providers": {"local": {"kind": "ollama", "url": provider.url, **settings}}, "models": {}}


def slow(_):
    time.sleep(0.2)
    return "ok"


def burst(nodes, count: int, **body) -> list:
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(lambda number: post(nodes[number % len(nodes)], body), range(count)))


def test_a_call_at_any_node_reaches_the_machine_that_has_the_model(three, gateways, providers):
    first, second, cloud = providers(models=["llama:latest"]), providers(models=["qwen"]), providers(models=["gpt"])
    gateways(three[:1], links=3, **local(first))
    other = gateways(three[1:2], links=3, **local(second))
    gateways(three[2:], links=3, providers={"cloud": cloud}, models={"*": "cloud/*"})
    assert [model.id for model in client(three[2]).models.list()] == ["gpt", "llama", "llama:latest", "qwen"]
    for node in three:
        for model in ("llama", "qwen", "gpt"):
            chat(node, model=model)
    assert [{request.body["model"] for request in server.seen} for server in (first, second, cloud)] == [{"llama:latest"}, {"qwen"}, {"gpt"}]
    first.models = ["llama:latest", "new"]
    poll(lambda: "new" in [model.id for model in client(three[0]).models.list()], 20, "a new model is announced")
    other.stop()
    assert post(three[0], {"model": "qwen"}).status_code == 503 and len(cloud.seen) == 3, "a local prompt never goes to the wildcard"


def test_calls_go_by_priority_and_then_by_load(three, gateways, providers):
    fast, small, large = (providers(default=slow, models=["m"]) for _ in range(3))
    gateways(three, **local(fast, priority=1, concurrency=2))
    gateways(three, **local(small, concurrency=1))
    gateways(three, **local(large, concurrency=3))
    for node in three:
        chat(node)
    assert len(fast.seen) == 3
    assert all(response.ok for response in burst(three, 48))
    assert (fast.peak, small.peak, large.peak) == (2, 1, 3) and len(small.seen) < len(large.seen)


class ServerProcess:
    """A provider in a process of its own, which takes half a second for its first token."""

    def __init__(self):
        program = ("import time; from support import provider;"
                   "print(provider.Provider(models=['m'], default=lambda _: time.sleep(0.5) or 'ok').url, flush=True);"
                   "time.sleep(300)")
        self.process = subprocess.Popen([sys.executable, "-c", program], cwd=SUITE, stdout=subprocess.PIPE, text=True)
        self.url = self.process.stdout.readline().strip()


@pytest.mark.parametrize("fault", ["server killed", "server frozen", "machine asleep", "gateway killed"])
def test_no_call_fails_before_its_first_token_when_a_machine_goes_away(three, gateways, providers, fault):
    server, other = ServerProcess(), providers(default=slow, models=["m"])
    # A frozen server looks like one that reads a long prompt, so only the timeout may end its calls.
    gateway = gateways(three, **local(server), **{"timeout_ms": 3_000} if fault == "server frozen" else {})
    gateways(three, **local(other))
    try:
        with ThreadPoolExecutor(12) as pool:
            calls = [pool.submit(post, three[number % 3]) for number in range(36)]
            poll(lambda: gateway.metric("hypha_llm_provider_calls") >= 2, 10, "the calls are spread", every=0.01)
            victims = {"machine asleep": [server, gateway], "gateway killed": [gateway]}.get(fault, [server])
            for victim in victims:
                victim.process.send_signal(signal.SIGKILL if "killed" in fault else signal.SIGSTOP)
            assert [call.result().status_code for call in calls] == [200] * 36
    finally:
        server.process.kill()
        server.process.communicate()


def test_limits_hold_for_the_cluster_and_for_each_side_of_a_partition(world, gateways, providers):
    nodes, provider = world.launch("a b c", durable=False), providers(default=slow)
    for _ in range(2):
        gateways(nodes, providers={"shared": provider}, models={"m": "shared/big", "rare": "shared/rare"})
    put(nodes[0], "/api/model-limits/provider/shared?ack=mem:3", concurrency=2)
    put(nodes[0], "/api/model-limits/model/rare?ack=mem:3", requests_per_minute=5)
    assert all(response.ok for response in burst(nodes, 12)) and provider.peak == 2
    limited = burst(nodes, 12, model="rare")
    assert sorted(response.status_code for response in limited) == [200] * 5 + [429] * 7
    assert all(response.ok or 0 < int(response.headers["Retry-After"]) <= 61 for response in limited)

    # Two calls that do not end hold the whole limit, until their node is on another side.
    released = threading.Event()
    provider.plan = [lambda _: released.wait(60) and "ok"] * 2
    with ThreadPoolExecutor(1) as pool:
        held = pool.submit(burst, nodes[:1], 2)
        poll(lambda: provider.active == 2, 10, "the limit is used")
        world.cut(nodes[:1], nodes[1:])
        assert all(response.ok for response in burst(nodes[1:], 8)) and provider.peak == 4
        released.set()
        assert all(response.ok for response in held.result())


def test_the_default_cap_fits_a_small_limit_on_tokens(one, gateways, providers):
    provider = providers()
    gateways([one], providers={"p": provider})
    put(one, "/api/model-limits/agent/small", tokens_per_minute=1_000)
    assert post(one, key="hypha:small").ok and 400 < provider.seen[0].body["max_tokens"] <= 500


def test_ollama_receives_the_length_limit_in_the_field_that_it_reads(one, gateways, providers):
    provider = providers()
    gateways([one], providers={"p": {"kind": "ollama", "url": provider.url, "discover": False}})
    assert post(one, {"max_completion_tokens": 5}).ok and provider.seen[0].body["max_tokens"] == 5


def test_a_limit_on_tokens_counts_running_calls_by_their_estimates(one, gateways, providers):
    gateways([one], providers={"p": providers(default=slow)})
    put(one, "/api/model-limits/agent/ada", tokens_per_minute=2_500)
    assert "may use" in post(one, {"max_tokens": 5_000}).json()["error"]["message"]
    assert all(post(one, {"max_tokens": 2_000}).ok for _ in range(3)), "finished calls count with their usage"

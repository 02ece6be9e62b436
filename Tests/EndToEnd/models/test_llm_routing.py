"""The gateway disturbs no call, failures stay with their model and caller, and conversations stay with their server."""

import itertools
import json
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import openai
import pytest

from support import provider as stand_in
from support.cluster import free_ports, poll
from support.gateways import HELLO, chat, client, events, post, put, spent
from support.provider import chunk

#: Longer than the pause between two polls.
POLL_S = 2.6
CALLS = {"/v1/chat/completions": {}, "/v1/responses": {"input": "a b"}, "/v1/messages": {"messages": HELLO, "max_tokens": 9}}


def local(provider, host: str = "127.0.0.1") -> dict:
    return {"kind": "vllm", "url": provider.url.replace("127.0.0.1", host)}


def listed(node) -> list[str]:
    return [model["id"] for model in node.get("/v1/models").json()["data"]]


def test_no_poll_reaches_a_server_that_may_be_busy(one, gateways, providers):
    released = threading.Event()
    busy, shared, idle = (providers(models=[name], default=lambda _: released.wait(30) and "ok") for name in ("busy", "shared", "idle"))
    busy.about = {"owned_by": "vllm"}
    gateway = gateways([one], providers={"a": local(busy), "alias": local(busy, "localhost"), "any": busy, "b": local(shared), "c": local(idle)},
                       models={"*": "any/*"})
    gateways([one], providers={"second": local(shared)}, models={})
    with ThreadPoolExecutor() as pool:
        calls = [pool.submit(post, gateway, {"model": model, "user": "x" * 300_000}) for model in ("a/busy", "b/shared")]
        poll(lambda: busy.active and shared.active, 10, "both calls run")
        before, busy.models = busy.polls, ["busy", "new"]
        time.sleep(POLL_S)
        assert idle.polls == 1, "a server of unknown make may have clients of its own"
        assert listed(one) == ["busy", "idle", "shared"] and (busy.polls, shared.polls) == (before, 2)
        released.set()
        assert all(call.result().ok for call in calls)
    poll(lambda: "new" in one.get("/v1/models", headers={"Cache-Control": "only-if-cached"}).text, 10, "the idle server is polled")


def test_a_poll_that_hangs_neither_fails_nor_diverts_a_call(one, gateways, providers):
    server, paid, polls = providers(models=["m"]), providers(), []
    gateways([one], providers={"local": local(server), "paid": paid}, models={"m": ["local/m", "paid/m"]})
    server.on_poll = lambda request: polls.append(request) or request.is_closed(30)
    server.default = lambda _: "ok" if polls[0].socket.fileno() < 0 or polls[0].is_closed(0.5) else 500
    with ThreadPoolExecutor() as pool:
        pool.submit(listed, one)
        poll(lambda: polls, 10, "the poll has arrived")
        assert post(one).ok and post(one).ok and not paid.seen and len(polls) == 1


def test_a_new_local_model_is_found_before_a_wildcard_takes_its_call(one, gateways, providers):
    server, paid = providers(models=["old"]), providers()
    gateways([one], providers={"local": local(server), "paid": paid}, models={"*": "paid/*"})
    server.models = ["old", "new"]
    assert [post(one, {"model": name}).headers["Hypha-Route"] for name in ("new", "gpt")] == ["local/new", "paid/gpt"]
    before = server.polls
    time.sleep(0.3)
    assert post(one, {"model": "gpt"}).ok and server.polls == before


def test_a_model_that_is_added_to_a_busy_server_does_not_go_to_a_wildcard(one, gateways, providers):
    released = threading.Event()
    server, paid = providers(models=["m"], default=lambda _: released.wait(30) and "ok"), providers(models=["gpt"])
    gateways([one], providers={"local": local(server)}, models={})
    with ThreadPoolExecutor() as pool:
        running = pool.submit(post, one)
        poll(lambda: server.active, 10, "the server is busy")
        before, server.models = server.polls, ["m", "pulled"]
        refusal = post(one, {"model": "pulled"}).text
        gateways([one], providers={"paid": paid}, models={"*": "paid/*"})
        waiting = [pool.submit(post, one, {"model": name}) for name in ("pulled", "alias")]
        time.sleep(0.5)
        assert post(one, {"model": "gpt"}).ok and server.polls == before
        released.set()
        assert [call.result().headers["Hypha-Route"] for call in (running, *waiting)] == ["local/m", "local/pulled", "paid/alias"]
    assert "local once that is idle" in refusal


@pytest.mark.soak
def test_an_unlisted_name_is_refused_if_a_server_that_may_have_it_stays_busy(one, gateways, providers):
    released = threading.Event()
    server, paid = providers(models=["m"], default=lambda _: released.wait(200) and "ok"), providers(models=["gpt"])
    gateways([one], providers={"local": local(server), "paid": paid}, models={"*": "paid/*"})
    with ThreadPoolExecutor() as pool:
        running = pool.submit(post, one, timeout=200)
        poll(lambda: server.active, 10, "the server is busy")
        # The shared node remembers the models of earlier tests' gateways, so this name is new.
        server.models = ["m", "gained"]
        refusal, named = post(one, {"model": "gained"}, timeout=200), post(one, {"model": "paid/alias"})
        released.set()
        assert refusal.status_code == 503 and "paid/gained" in refusal.text and named.ok and len(paid.seen) == 1
        assert running.result().ok and post(one, {"model": "gained"}).headers["Hypha-Route"] == "local/gained"


def test_the_pause_between_two_calls_is_enough_to_route_an_unlisted_name(one, gateways, providers):
    server, paid = providers(models=["m"], default=lambda _: time.sleep(0.2) or "ok"), providers(models=["gpt"])
    gateways([one], providers={"local": local(server) | {"concurrency": 1}, "paid": paid}, models={"*": "paid/*"})
    with ThreadPoolExecutor(3) as pool:
        calls = [pool.submit(post, one) for _ in range(100)]
        poll(lambda: server.active, 10, "the server is busy")
        assert post(one, {"model": "alias"}).headers["Hypha-Route"] == "paid/alias" and calls[-1].cancel()
        pool.shutdown(cancel_futures=True)


def test_a_rolling_deployment_of_gateways_interrupts_no_call(three, gateways, providers):
    released, overlaps = threading.Event(), []
    server = providers(models=["m"], default=lambda _: released.wait(30) and (time.sleep(0.05) or "ok"))
    server.about, server.on_poll = {"owned_by": "me", "permissions": []}, lambda _: overlaps.append(not released.is_set() and server.active)
    settings = {"providers": {"local": local(server)}, "models": {"alias": "local/m"}}
    old = gateways(three, **settings)
    with ThreadPoolExecutor(8) as pool:
        calls = [pool.submit(post, three[0])]
        poll(lambda: server.active, 10, "the server is busy")
        time.sleep(0.3)
        gateways(three, **settings)
        calls.append(pool.submit(post, three[1], {"model": "alias"}))
        time.sleep(0.3)
        old.process.terminate()
        poll(lambda: "the gateway is stopping" in post(old, {"model": "none"}).text, 10, "it refuses new calls")
        calls += [pool.submit(post, node, {"model": name}) for node in three for name in ("alias", "m")]
        time.sleep(0.3)
        released.set()
        assert [call.result().status_code for call in calls] == [200] * 8
    assert not any(overlaps) and server.peak == 1 and old.process.wait(20) == 0 and post(three[2]).ok


def test_calls_take_turns_at_a_server_that_would_interrupt_one_for_the_next(one, gateways, providers):
    server, paid = providers(models=["m"], default=lambda _: time.sleep(0.1) or "ok"), providers()
    server.about = {"owned_by": "me", "permissions": []}
    gateways([one], providers={"local": local(server), "paid": paid}, models={"m": ["local/m", "paid/m"]})
    with ThreadPoolExecutor(4) as pool:
        assert all(pool.map(lambda _: chat(one, stream=True), range(4))) and server.peak == 1 and not paid.seen


def test_failures_move_only_their_own_model_and_caller_to_the_fallback(one, gateways, providers):
    server, paid = providers(default=lambda request: 500 if request.body.get("user") == "bad" else "ok"), providers()
    gateways([one], providers={"local": server, "paid": paid}, models={name: [f"local/{name}", "paid/m"] for name in ("m", "other")})

    def route(agent: str, **body) -> str:
        return post(one, body, key=f"hypha:{agent}").headers["Hypha-Route"]

    assert {route(f"eve{number % 3}", user="bad") for number in range(12)} == {"paid/m"} and len(server.seen) == 9
    assert [route("eve0", model="other"), route("eve0"), route("ada"), route("eve0")] == ["local/other", "paid/m", "local/m", "local/m"]


def test_a_server_that_cannot_be_reached_comes_last_until_it_is_back(one, gateways, providers):
    server = providers(port=free_ports(1))
    server.stop()
    gateway = gateways([one], providers={"local": local(server), "paid": providers()}, models={"m": ["local/big", "paid/m"]})
    assert post(one).headers["Hypha-Route"] == "paid/m" and gateway.metric("hypha_llm_provider_failing") == 1
    providers(port=server.server.server_port)
    poll(lambda: post(one).headers["Hypha-Route"] == "local/big", 15, "the server is used again")


@pytest.mark.parametrize("signals", [1, 2])
def test_a_gateway_that_is_stopped_finishes_its_calls_or_reports_their_usage(one, gateways, providers, signals):
    released, agent = threading.Event(), f"drained{signals}"

    def slow(_):
        yield chunk({"content": "Hi"})
        released.wait(30)
        yield from (chunk({}, "stop"), "[DONE]")

    old = gateways([one], providers={"old": {"url": providers(default=slow).url, "priority": 1}})
    gateways([one], providers={"new": providers()})
    put(one, f"/api/budgets/agent/{agent}", tokens=10_000_000)
    response = post(old, {"stream": True}, key=f"hypha:{agent}", stream=True)
    old.process.terminate()
    poll(lambda: "the gateway is stopping" in post(old, {"model": "none"}).text, 10, "it refuses new calls")
    assert post(one).headers["Hypha-Route"] == "new/big"
    released.set() if signals == 1 else old.process.terminate()
    assert ("[DONE]" if signals == 1 else "its gateway has stopped the call") in str(events(response)[-1])
    assert old.process.wait(20) == 0 and spent(one, agent)["tokens"] < 20_000


def test_a_stream_without_a_finish_reason_is_an_error_in_every_dialect(one, gateways, providers):
    def cut(request):
        whole = getattr(stand_in, request.path.split("/")[2])(request.body)
        marks = ('"finish_reason": "stop"', "message_delta", "response.completed")
        yield from (event for event in whole if not any(mark in json.dumps(event) for mark in marks))
        yield "[DONE]"

    server, dialects = providers(default=cut), ("chat", "messages", "responses")
    server.pause = 0.005
    gateways([one], providers={name: {"url": server.url, "dialects": [name]} for name in dialects}, models={name: f"{name}/m" for name in dialects})

    def check(path: str, model: str):
        response = post(one, CALLS[path] | {"model": model, "stream": True}, path, stream=True)
        found = events(response) if response.ok else [response.json()]
        assert "without a finish reason" in json.dumps(found[-1]), (path, model)
        assert not any(end in json.dumps(found) for end in ("[DONE]", "message_stop", "response.completed")), (path, model)

    for path, model in [*itertools.product(CALLS, dialects[:2]), ("/v1/responses", "responses")]:
        check(path, model)
    server.default = [chunk({"content": "Hi"}), chunk({}, "abort"), "[DONE]"]
    check("/v1/messages", "chat")


def test_a_server_that_treats_every_path_as_chat_completions_is_translated(one, gateways, providers):
    server = providers(default=lambda request: stand_in.chat(request.body, stand_in.Reply("m", "Hi")))
    gateways([one], providers={"p": local(server)})
    for _ in range(2):
        found = events(post(one, CALLS["/v1/responses"] | {"stream": True}, "/v1/responses", stream=True))
        assert found[-1]["response"]["output"][0]["content"][0]["text"] == "Hi"
        assert post(one, CALLS["/v1/messages"], "/v1/messages").json()["content"][0]["text"] == "Hi"
    assert [request.path.split("/")[2] for request in server.seen] == ["responses", "messages", "chat", "chat"]


def test_a_stored_response_stays_with_its_server_at_every_node_and_after_a_restart(three, gateways, providers):
    servers = {"a": providers(stores=True), "b": providers(stores=True)}

    def start(name: str):
        return gateways(three, providers={"p": servers[name]}, models={"m": "p/big", name: "p/big"})

    first, second = start("a"), start("b")
    ids = [client(three[0]).responses.create(model="a", input="Hi").id]
    for entry in (*three, second):
        found = [event.response for event in client(entry).responses.create(model="m", input="Hi", previous_response_id=ids[-1], stream=True)
                 if hasattr(event, "response")]
        assert {(response.id, response.previous_response_id) for response in found} == {(found[0].id, ids[-1])}
        ids.append(found[0].id)
    sdk = client(three[1], "hypha:reader").responses
    with pytest.raises(openai.BadRequestError, match="stored at p, which has no route for b"):
        sdk.create(model="b", input="Hi", previous_response_id=ids[-1])
    first.stop()
    poll(lambda: three[1].metric("hypha_model_gateways") == 1, 10, "the gateway is gone")
    with pytest.raises(openai.InternalServerError, match="no connected gateway has the server"):
        sdk.create(model="m", input="Hi", previous_response_id=ids[-1])
    start("a")
    assert sdk.create(model="m", input="Hi", previous_response_id=ids[-1]).output_text and not servers["b"].seen

    put(three[1], "/api/budgets/agent/reader?ack=mem:3", tokens=0)
    for entry in (three[1], second):
        sdk, last = client(entry, "hypha:reader").responses, ids.pop()
        found = sdk.retrieve(last, include=["a.b", "c"])
        assert (found.id, found.previous_response_id) == (last, ids[-1]) and servers["a"].seen[-1].path.endswith("?include%5B%5D=a.b&include%5B%5D=c")
        assert sdk.input_items.list(last, limit=2).data == [] and servers["a"].seen[-1].path.endswith("/input_items?limit=2")
        sdk.delete(last)
        with pytest.raises(openai.NotFoundError):
            sdk.retrieve(last)
    gone = post(three[0], {"input": "Hi", "previous_response_id": last}, "/v1/responses")
    assert (gone.status_code, gone.json()["error"]["code"]) == (400, "previous_response_not_found")
    # An id that a client has from the provider itself names no server.
    original = next(iter(servers["a"].stored))
    assert all(post(three[0], {"input": "Hi", "previous_response_id": original}, "/v1/responses").ok for _ in range(3))
    assert "hypha" not in post(three[0], {"input": "Hi", "store": False}, "/v1/responses").json()["id"]


def test_a_conversation_keeps_its_route_while_the_load_allows(three, gateways, providers):
    servers = [providers(models=["m"]) for _ in range(2)]
    gateways(three, providers={"a": local(servers[0]), "b": local(servers[1])}, models={})

    def route(node, opening: str, turns: int) -> str:
        content = opening if turns else [{"type": "text", "text": opening, "cache_control": {"type": "ephemeral"}}]
        messages = [{"role": "user", "content": content}, *[{"role": "assistant", "content": "Yes"}, *HELLO] * turns]
        return post(node, {"messages": messages}).headers["Hypha-Route"]

    homes = {opening: route(three[0], opening, 0) for opening in (uuid.uuid4().hex for _ in range(30))}
    assert set(homes.values()) == {route(three[0], "the same", 0) for _ in range(2)} == {"a/m", "b/m"}
    for turns, node in enumerate(three, 1):
        assert {opening: route(node, opening, turns) for opening in reversed(homes)} == homes
    together = threading.Barrier(8)
    servers[0].default = servers[1].default = lambda _: (together.wait(30), "ok")[1]
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda _: route(three[2], "the same", 1), range(8))) == {"a/m", "b/m"}

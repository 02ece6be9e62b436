"""The Python client (Clients/python) against real nodes."""

import asyncio
import datetime
import inspect
import itertools
import re
import threading

import pytest
from hypha_cluster import AsyncChat, AsyncClient, Chat, Client, errors
from hypha_cluster.testing import LocalCluster, eventually

from support.cluster import ROOT
from support.world import World, call


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("shared"), size=1) as cluster:
        yield cluster


def test_each_error_code_has_an_exception(openapi):
    documented = set(re.findall(r"^\| \d{3} \| `(\w+)` \|", (ROOT / "docs/reference/api.md").read_text(), re.M))
    assert documented == set(openapi["components"]["schemas"]["EventResult"]["properties"]["code"]["enum"])
    assert {type(errors.APIError.from_body({"code": code})).code for code in documented} == documented


@pytest.mark.parametrize(("blocking", "asynchronous"), [(Client, AsyncClient), (Chat, AsyncChat)])
def test_both_forms_have_the_same_methods(blocking, asynchronous):
    def methods(client):
        return {name.removeprefix("a") if name == "aclose" else name: callable(method) and list(inspect.signature(method).parameters)
                for name, method in inspect.getmembers(client) if not name.startswith("_") or (name == "__init__" and blocking is Client)}
    assert methods(blocking) == methods(asynchronous)


def test_errors_name_the_problem(shared):
    with pytest.raises(errors.InvalidRequest) as refused:
        shared.client.publish("a.*", "t")
    assert (refused.value.status, refused.value.field) == (400, "topic")
    with pytest.raises(errors.NotFound):
        shared.client.task("..")
    with pytest.raises(errors.InvalidRequest):
        shared.client.events("a.>.b")
    with pytest.raises(TypeError, match="cannot convert to JSON"):
        shared.client.publish("a", "t", float("nan"))
    with pytest.raises(ValueError, match="agent="):
        shared.client.receive()
    with Client("127.0.0.1:1", retry_timeout=0) as nowhere, pytest.raises(errors.ClusterUnreachable, match="127.0.0.1:1"):
        nowhere.publish("a", "t")


def test_a_client_acts_as_the_holder_of_its_token(shared):
    token = shared.client.request("POST", "/api/access/tokens", {"subject": "cy"})["token"]
    with Client(shared.urls, token=token + "\n") as client:
        stream = client.events("own")
        assert client.publish("own", "t").source == next(stream).source == "cy"
    assert list(stream) == []


def test_lists_are_paged(shared):
    for number in range(250):
        shared.client.set_context(f"key/{number:03}", number, namespace="pages")
    assert [entry.value for entry in shared.client.list_context(namespace="pages")] == list(range(250))


def test_context_signals_and_messages(shared):
    ada, bob = shared.client_as("ada"), shared.client_as("bob")
    entry = ada.set_context("plan", {"due": datetime.date(2026, 1, 2), "text": "grow slowly"}, if_absent=True)
    assert bob.get_context("plan").value["due"] == "2026-01-02"
    assert [found.key for found in bob.list_context(search="slowly")] == ["plan"]
    bob.set_context("plan", 2, if_match=entry.etag)
    with pytest.raises(errors.PreconditionFailed):
        ada.set_context("plan", 3, if_match=entry.etag)
    for _ in range(2):
        ada.delete_context("plan")
    assert ada.get_context("plan") is None

    ada.reward("ui", "fast")
    [rewarded] = bob.signals("ui")
    ada.penalize("ui", "fast", 0.2)
    assert 0 < bob.signals("ui", pattern="fast")[0].strength < rewarded.strength

    ada.send("bob", {"a": 1})
    assert [(message.sender, message.content) for message in bob.receive(wait=10)] == [("ada", {"a": 1})]
    assert bob.receive() == []


def test_a_subscription_survives_its_handler_and_its_node(hypha_cluster, caplog):
    received, last = [], hypha_cluster.nodes[2].client()

    def handler(event):
        received.append(event.data)
        if event.data == 1:
            raise ValueError("the handler has a bug")
        if event.data == 2:
            raise asyncio.CancelledError

    with hypha_cluster.client.subscribe("jobs.>", handler), hypha_cluster.client.events("jobs.>") as stream:
        # The stream has received nothing when its node dies.
        for number in range(3):
            last.publish("jobs.a", "t", number)
        eventually(lambda: len(received) == 3, "the first events have arrived")
        hypha_cluster.nodes[0].kill()
        for number in range(3, 6):
            last.publish("jobs.a", "t", number)
        events = list(itertools.islice(stream, 6))
        eventually(lambda: len(received) >= 6, "the subscription has failed over")
    assert received == [event.data for event in events] == list(range(6))
    assert "the handler has a bug" in caplog.text
    with last.events("jobs.>", cursor=events[3].cursor) as resumed:
        assert next(resumed).data == 4


def test_acknowledged_writes_survive_their_node_and_are_not_repeated(hypha_cluster):
    client, published = hypha_cluster.client, []

    def publish():
        for number in range(300):
            published.append(client.publish("orders", "placed", number).data)

    publisher = threading.Thread(target=publish)
    publisher.start()
    eventually(lambda: len(published) > 50, "some events are published")
    hypha_cluster.nodes[0].kill()
    publisher.join()
    assert sorted(event.data for event in client.history("orders")) == published == list(range(300))


def test_a_conditional_write_is_not_repeated_if_the_response_of_its_coordinator_is_lost(tmp_path):
    # With this profile, the nodes still consider each other alive when the request times out.
    world = World(tmp_path, profile="lan")
    try:
        a, b, _ = world.launch("a b c", "--ack-timeout", "1s")
        world.drop([b], [a])
        # The first key whose coordinator is b ends the loop. A second attempt there would raise PreconditionFailed.
        with Client([a.url, b.url], ack="local") as client, pytest.raises(errors.OutcomeUnknown):
            for number in range(40):
                client.set_context(f"key{number}", "written", if_absent=True)
        assert call(b, "GET", f"/api/context/global/key{number}")["value"] == "written"
    finally:
        world.stop()


def test_a_client_on_the_minority_side_can_write(hypha_cluster):
    alone = hypha_cluster.nodes[0]
    hypha_cluster.partition([alone])
    alone.client().set_context("side", "minority")
    assert hypha_cluster.nodes[1].client().get_context("side") is None
    hypha_cluster.heal()
    assert eventually(lambda: hypha_cluster.nodes[1].client().get_context("side"), "it is merged").value == "minority"


def test_a_queue_group_retries_failures_and_fails_over(hypha_cluster):
    client, done = hypha_cluster.client, set()

    def handler(event):
        if event.data == "poison" or (event.data == 0 and event.attempt == 1):
            raise ValueError(event.data)
        done.add(event.data)

    with client.consume("builders", "builds", handler, concurrency=2, max_attempts=2, retry_delay=0):
        for data in [0, "poison", 1]:
            client.publish("builds", "requested", data)
        [letter] = eventually(lambda: list(client.history("hypha.dead_letters.builders")), "there is a dead letter")
        assert letter.data["event"]["data"] == "poison"
        eventually(lambda: done == {0, 1}, "the others are done")
        hypha_cluster.nodes[0].kill()
        client.publish("builds", "requested", 2)
        eventually(lambda: 2 in done and client.queue_group("builders").open == 0, "the consumer has failed over")


def test_the_async_client_requests_and_replies(shared):
    async def main():
        async with AsyncClient(shared.urls, agent="ada") as client:
            async def double(request):
                await client.reply(request, request.data * 2)

            with await client.subscribe("double", double):
                replies = await asyncio.gather(*(client.request_reply("double", "asked", n) for n in range(5)))
            with pytest.raises(errors.NoReply):
                await client.request_reply("silence", "asked", timeout=0.05)
            return [reply.data for reply in replies]

    assert asyncio.run(main()) == [0, 2, 4, 6, 8]


def test_a_gap_is_reported(tmp_path):
    with LocalCluster(tmp_path, size=1, flags=["--log-events", "1000", "--history-bytes", "0"]) as cluster:
        client = cluster.client
        with client.events("a") as stream:
            cursor = stream.cursor
        for _ in range(3):
            client.request("POST", "/api/events", [{"topic": "a", "type": "t", "source": "ada", "data": 1}] * 1000)
        with client.events("a", cursor=cursor) as stream:
            with pytest.raises(errors.EventsMissed):
                next(stream)
            assert next(stream).data == 1


def test_a_consumer_is_warned_if_its_group_drops_unexpectedly(shared, caplog):
    client = shared.client
    with client.consume("lossy", "lossy", print, when_full="drop"):
        assert "drops its oldest events" not in caplog.text
    with client.consume("lossy", "lossy", print):
        assert "drops its oldest events" in caplog.text

"""The writes that the Python client sends over its WebSocket, and `publish_many`."""

import asyncio
import datetime
import multiprocessing
import os
import sys
import threading
import uuid

import pytest
from hypha_cluster import AsyncClient, Client, NewEvent, PublishFailed, _tracing, errors
from hypha_cluster._packing import PackedBody, pack_at_once
from hypha_cluster._request_socket import RequestSocket
from hypha_cluster._transport import Nodes, Transport
from hypha_cluster._values import random_id

from support.callers import Secured, event, paused
from support.cluster import poll
from support.machines import log_in, run
from support.world import World


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    cluster = Secured(tmp_path_factory.mktemp("secured"), durable=True)
    try:
        yield cluster.start()
    finally:
        cluster.stop()


@pytest.fixture
def over_http(monkeypatch):
    """The methods of the requests that have not used the WebSocket."""
    methods, send = [], Nodes.send
    monkeypatch.setattr(Nodes, "send", lambda nodes, method, *rest: methods.append(method) or send(nodes, method, *rest))
    return methods


def numbers(client: Client, topic: str) -> list:
    return [it.data for it in client.history(topic)][::-1]


def test_frequent_writes_use_one_socket_that_leaves_the_agent_absent(secured, over_http):
    ada, before = secured.agent("ada"), secured[0].metric("hypha_websockets")
    presence = secured.operator.ok("GET", "/api/presence")
    with Client(secured[0].url, token=ada.token) as client:
        published = client.publish("news", "posted", {"price": 1.5, "text": "é"}, correlation_id="c")
        assert client.reward("routes", "a").signals == ["a"]
        assert client.send("ada", "hello").content == "hello"
        client.post_task("count", 1)
        assert "POST" not in over_http
        assert secured[0].metric("hypha_websockets") == before + 1
        assert secured.operator.ok("GET", "/api/presence") == presence
        assert published == next(client.history("news"))
    poll(lambda: secured[0].metric("hypha_websockets") == before, 10, "closing the client closes its socket")


def test_a_token_that_may_only_publish_gets_the_errors_of_http(secured, over_http):
    secured.role("sensor", "write topic readings", "act agent sensor", requests=5, within_ms=60_000)
    sensor = secured.client("sensor", role="sensor")
    with Client(secured[0].url, agent="sensor", token=sensor.token, retry_timeout=0) as client:
        client.publish("readings", "taken")
        with pytest.raises(errors.Forbidden) as forbidden:
            client.publish("other", "taken")
        assert (forbidden.value.status, forbidden.value.reason) == (403, "grant_missing")
        with pytest.raises(errors.RateLimited) as limited:
            for _ in range(5):
                client.publish("readings", "taken")
        assert limited.value.status == 429 and limited.value.retry_after > 1
        secured.revoke(sensor)
        with pytest.raises(errors.Unauthenticated):
            client.publish("readings", "taken")
    assert not over_http
    with Client(secured[0].url, agent="sensor", token=sensor.token) as client, pytest.raises(errors.Unauthenticated):
        client.publish("readings", "taken")


def test_a_remote_client_publishes_over_tls(edge, tmp_path):
    script = ("from hypha_cluster import Client; client = Client(); print(client.publish('remote', 't', 7).data, "
              "[it.clock is not None for own in client._async._transport.nodes._connections.values() for it in own.sockets.values()])")
    variables = log_in(edge, tmp_path) | {"PYTHONPATH": os.pathsep.join(sys.path)}
    assert run([sys.executable, "-c", script], variables).strip() == "7 [True]"


def test_concurrent_publishes_share_writes_and_keep_their_order(one, monkeypatch):
    writes, write = [], RequestSocket._write
    monkeypatch.setattr(RequestSocket, "_write", lambda socket: writes.append(len(socket._protocol.writes)) or write(socket))

    async def main():
        async with AsyncClient(one.url, agent="ada", retry_timeout=0) as client:
            return await asyncio.gather(*(client.publish("burst", "t", number) for number in range(1_000)))

    assert [it.data for it in asyncio.run(main())] == numbers(Client(one.url), "burst") == list(range(1_000))
    assert max(writes) == 256


def test_a_cancelled_write_and_closing_do_not_disturb_the_others(one):
    async def main():
        client = AsyncClient(one.url, agent="ada", retry_timeout=0)
        await client.publish("cancelled", "t", 0)
        with paused(one):
            sent, queued, kept = (asyncio.ensure_future(client.publish("cancelled", "t", number)) for number in (1, 2, 3))
            await asyncio.sleep(0)
            sent.cancel()
            queued.cancel()
            await client.aclose()
        return await kept

    assert asyncio.run(main()).data == 3
    assert numbers(Client(one.url), "cancelled") == [0, 1, 3]


def test_a_write_has_its_trace(one):
    traceparent = f"00-{'a' * 32}-{'b' * 16}-01"

    async def main():
        _tracing.inherited.set(traceparent)
        async with AsyncClient(one.url) as client:
            return await client.publish("traced", "t")

    assert asyncio.run(main()).traceparent == traceparent


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_has_its_own_socket(one):
    with Client(one.url, retry_timeout=0) as client:
        client.publish("forked", "t", 0)
        child = multiprocessing.get_context("fork").Process(target=lambda: (client.publish("forked", "t", 1), client.close()))
        child.start()
        child.join(30)
        assert client.publish("forked", "t", 2).data == 2
        assert (child.exitcode, numbers(client, "forked")) == (0, [0, 1, 2])


def test_a_frozen_node_is_left(make_cluster, monkeypatch):
    monkeypatch.setattr("hypha_cluster._transport.RESPONSE_TIMEOUT", 3)
    cluster = make_cluster(3).start()
    with Client([node.url for node in cluster]) as client:
        client.publish("frozen", "t", 0)
        with paused(cluster[0]):
            client.publish("frozen", "t", 1)
            assert numbers(client, "frozen") == [0, 1]


def test_another_node_receives_the_clock_of_writes_on_the_socket(tmp_path):
    async def main():
        async with AsyncClient([a.url, b.url], ack="local") as client:
            transport = client._transport
            await asyncio.gather(*(client.publish("clocks", "t") for _ in range(50)))
            assert len(transport.nodes.clocks()) == 1
            transport.nodes.leave(a.url)
            for _ in range(2):
                assert (await transport.send("POST", "/api/events", event("other"))).reply.header("Hypha-Clock-Behind")
            assert len(transport.nodes.clocks()) == 2
            with pytest.raises(errors.ClockNotReached):
                await transport.send("GET", "/api/events", retry_timeout=0)

    world = World(tmp_path, profile="lan")
    try:
        a, b = world.launch("a b", "--clock-wait", "100ms")
        world.drop([a], [b])
        world.drop([b], [a])
        asyncio.run(main())
    finally:
        world.stop()


@pytest.mark.parametrize("value", [
    None, "é\n\0", 1.5e-7, 10**30, [True, {"a": []}], {1: 2}, {None: 1}, (1, 2), {"$blob": "sha256:" + "0" * 64}, b"bytes",
    datetime.date(2026, 1, 2), "\0" * 20_000,
], ids=lambda value: repr(value)[:20])
def test_a_value_is_packed_alike_with_and_without_conversion(value):
    assert pack_at_once({"data": value}, "POST /api/events").content == PackedBody.of({"data": value}, "POST /api/events").content


def test_an_id_is_a_random_uuid():
    ids = {random_id() for _ in range(200)}
    assert len(ids) == 200 and all(str(uuid.UUID(it, version=4)) == it for it in ids)


# publish_many


def test_many_events_keep_their_order_whatever_their_values(one):
    values = [*range(700), b"bytes", "x" * 100_000, *("y" * 60_000 for _ in range(20)), datetime.date(2026, 1, 2), None]
    threads = set()

    def events():
        for value in values:
            threads.add(threading.current_thread())
            yield NewEvent("many", "t", value)

    with Client(one.url) as client:
        client.publish_many(events())
        client.publish_many([])
        assert numbers(client, "many") == [*values[:-2], "2026-01-02", None]
    assert threads == {threading.current_thread()}


def test_the_events_before_an_error_of_the_iterable_are_published(one):
    def events():
        yield from (NewEvent("interrupted", "t", number) for number in range(10))
        raise KeyError("source")

    with Client(one.url) as client:
        with pytest.raises(KeyError, match="source"):
            client.publish_many(events())
        assert numbers(client, "interrupted") == list(range(10))
        with pytest.raises(TypeError, match="expected NewEvent"):
            client.publish_many([{"topic": "interrupted"}])


def test_events_that_cannot_be_converted_do_not_block_the_event_loop(one):
    async def main():
        async with AsyncClient(one.url) as client:
            await client.publish("unconverted", "t")
            publishing = asyncio.create_task(client.publish_many(NewEvent("unconverted", "t", float("nan")) for _ in range(1_000)))
            await asyncio.sleep(0)
            assert publishing.cancel()

    asyncio.run(main())


def test_the_scheme_of_a_node_may_be_in_capitals(one):
    with Client(one.url.upper()) as client:
        assert client.publish("capitals", "t").topic == "capitals"


def test_each_refused_event_is_reported_and_the_others_are_published(secured):
    writer = secured.client("writer", "write topic mixed", "act agent writer")
    events = [NewEvent("mixed", "t", 0), NewEvent("other", "t"), NewEvent("mixed", "t", float("nan")), NewEvent("mixed", "t", id="1"),
              NewEvent("mixed", "t", 1)]

    async def main():
        async with AsyncClient(secured[0].url, token=writer.token) as client:
            await client.publish_many(events)

    for _ in range(2):
        with pytest.raises(PublishFailed) as failed:
            asyncio.run(main())
        assert [(events.index(it), type(error)) for it, error in failed.value.failures] == [
            (1, errors.Forbidden), (2, TypeError), (3, errors.InvalidRequest)]
    assert [it["data"] for it in secured.operator.events("mixed")] == [1, 0]
    secured.revoke(writer)
    with pytest.raises(errors.Unauthenticated):
        asyncio.run(main())


def test_the_first_concurrent_writes_share_one_lookup_of_the_agent_and_keep_their_order(secured, over_http):
    async def main():
        async with AsyncClient(secured[0].url, token=secured.agent("streamer").token) as client:
            await asyncio.gather(*(client.publish("gathered", "t", number) for number in range(200)))

    asyncio.run(main())
    assert over_http == ["GET"]
    assert [it["data"] for it in secured.operator.ok("GET", "/api/events?topic=gathered&limit=200")] == list(range(200))[::-1]


def test_a_revocation_ends_the_subscriptions_of_its_token(secured):
    eve = secured.agent("eve")
    with Client(secured[0].url, token=eve.token, retry_timeout=1) as client:
        subscriptions = client.subscribe("watched", print), client.consume("watchers", "watched", print)
        secured.revoke(eve)
        poll(lambda: all(isinstance(it.error, errors.Unauthenticated) for it in subscriptions), 20, "both have ended")
        with pytest.raises(errors.Unauthenticated):
            client.events("watched")


def test_a_batch_beyond_the_rate_limit_is_sent_in_parts(secured):
    secured.role("slow", "write topic slow", "act agent slow", bytes=2_000, within_ms=1_000)
    with Client(secured[0].url, agent="slow", token=secured.client("slow", role="slow").token) as client:
        client.publish_many(NewEvent("slow", "t", number) for number in range(25))
    assert [it["data"] for it in secured.operator.events("slow")] == list(range(25))[::-1]


def test_a_batch_counts_as_one_request_also_when_it_waits_or_is_refused(secured, monkeypatch):
    sent, send = [], Transport.send
    monkeypatch.setattr(Transport, "send", lambda transport, method, *rest, **options: sent.append(method) or send(transport, method, *rest, **options))
    secured.role("paced", "write topic paced", "act agent paced", requests=2, within_ms=1_000)
    with Client(secured[0].url, agent="paced", token=secured.client("paced", role="paced").token) as client:
        client.publish_many(NewEvent("paced", "t", number) for number in range(1_500))
        with pytest.raises(PublishFailed) as failed:
            client.publish_many(NewEvent("other", "t") for _ in range(10))
        assert [(type(error), error.reason) for _, error in failed.value.failures] == [(errors.Forbidden, "grant_missing")] * 10
    assert sent.count("POST") == 4


def test_an_error_of_the_whole_request_ends_the_call(one):
    taken = []
    with Client(one.url, ack="5") as client, pytest.raises(errors.APIError, match="5"):
        client.publish_many(NewEvent("impossible", "t", taken.append(number)) for number in range(2_000))
    assert len(taken) < 2_000


def test_an_event_beyond_the_rate_limit_fails_at_once(secured):
    secured.role("terse", "write topic terse", "act agent terse", bytes=2_000, within_ms=60_000)
    with Client(secured[0].url, agent="terse", token=secured.client("terse", role="terse").token, retry_timeout=3_600) as client:
        with pytest.raises(errors.RateLimited, match="send less") as limited:
            client.publish("terse", "t", "x" * 2_000)
        assert (limited.value.reason, limited.value.retry_after) == ("larger_than_rate_limit", None)


def test_nothing_is_lost_or_doubled_if_a_node_is_killed(hypha_cluster):
    count, published = 3_000, []

    async def one_by_one(client: AsyncClient, numbers: range):
        for number in numbers:
            published.append((await client.publish("single", "t", number)).data)
            if len(published) == 200:
                hypha_cluster.nodes[0].kill()

    async def main():
        async with AsyncClient(hypha_cluster.urls) as client:
            def events():
                # It continues until the node is dead, so that a batch is in flight then.
                for number in range(100 * count):
                    if number >= count and len(published) > 200:
                        return
                    sent.append(number)
                    yield NewEvent("bulk", "t", number)

            await asyncio.gather(client.publish_many(events()), *(one_by_one(client, range(it, 1_000, 50)) for it in range(50)))
            return [sorted([it.data async for it in client.history(topic)]) for topic in ("single", "bulk")]

    sent = []
    assert asyncio.run(main()) == [list(range(1_000)), sent]
    assert sorted(published) == list(range(1_000))

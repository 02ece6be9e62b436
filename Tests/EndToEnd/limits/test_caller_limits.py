"""One caller cannot use up a node: its rate is limited over all protocols, and so is its share of `--documents-bytes`."""

import contextlib
import itertools
import json
import time

import pytest

from support.callers import Client, event, nats_api, secret
from support.cluster import poll
from support.mcp_calls import mcp
from support.rawsocket import Wire, request

GRANTS = ("act agent {me}", "read topic >", "write topic >", "read context >", "write context >")


def note(client: Client, text: str) -> dict:
    return event(client.name, text, source=client.name)


# Each of these functions sends one write over its protocol and returns whether the node accepted it.


def over_http(client: Client, text: str) -> bool:
    reply = client.request("POST", "/api/events", note(client, text))
    assert reply.status_code == 201 or (reply.status_code == 429 and int(reply.headers["Retry-After"]) >= 1), reply.text
    return reply.ok


def over_websocket(client: Client, text: str) -> bool:
    response = client.open_socket.command({"type": "publish", "event": note(client, text)})
    return response is not None and response["type"] == "published"


def over_nats(client: Client, text: str) -> bool:
    return client.open_nats.exchange(f"PUB {client.name} {len(text)}\r\n{text}\r\n") == b"PONG\r\n"


def over_nats_api(client: Client, text: str) -> bool:
    return '"status":201' in nats_api(client.open_nats, {"method": "POST", "path": "/api/events", "body": note(client, text)})


def over_mcp(client: Client, text: str) -> bool:
    reply = mcp(client.node, "tools/call", {"name": "remember", "arguments": {"key": secret(), "value": text}}, client.headers)
    return reply.ok and '"error"' not in reply.text and '"isError":true' not in reply.text


PROTOCOLS = [over_http, over_websocket, over_nats, over_nats_api, over_mcp]


@contextlib.contextmanager
def connected(client: Client):
    """Opens the client's connections while it is still within its limits."""
    client.open_nats = client.nats()
    with client.open_nats.socket, client.socket() as client.open_socket:
        assert client.open_nats.exchange("") == b"PONG\r\n"
        yield client


def accepts(send, client: Client, text: str = "x") -> bool:
    try:
        return send(client, text)
    except ConnectionError:
        return False


@pytest.mark.parametrize("send", PROTOCOLS, ids=lambda send: send.__name__)
@pytest.mark.parametrize("limits, text", [({"requests": 20}, "x"), ({"bytes": 200_000}, "x" * 10_000)], ids=["requests", "bytes"])
def test_the_limits_of_a_role_hold_for_every_protocol(shared, send, limits, text):
    role = secret()
    shared.role(role, *GRANTS, within_ms=3_600_000, **limits)
    with connected(shared.client(secret(), role=role)) as client:
        accepted = sum(accepts(send, client, text) for _ in range(40))
        assert 3 <= accepted <= 20
        assert len(shared.operator.events(client.name)) <= 20
        # All protocols draw on one allowance, and each caller has its own.
        assert not all(over_http(client, text) for _ in range(5))
    assert over_http(shared.client(secret(), role=role), text)


def test_a_misspelt_limit_is_refused(shared):
    response = shared.operator.request("PUT", "/api/access/roles/typo", {"grants": [], "limits": {"reqests": 1}})
    assert response.status_code == 400 and "limits.reqests: unknown field" in response.text


def test_a_limited_caller_is_served_again_after_its_window(shared):
    shared.role("slow", *GRANTS, requests=3, within_ms=1_000)
    client = shared.client("sam", role="slow")
    poll(lambda: not over_http(client, "x"), 10, "the caller reaches its limit", every=0)
    poll(lambda: over_http(client, "x"), 10, "the caller is served again", every=0.2)


DEFAULT_REQUESTS, DEFAULT_WINDOW = 100_000, 10
BURST = 1_000


def skip_after(deadline: float):
    if time.monotonic() > deadline:
        pytest.skip("this machine or build is too slow to reach the default limit within its window")


def is_limited(node, heads: list[tuple[str, ...]], most: int = 2 * DEFAULT_REQUESTS + BURST, until_window_ends: bool = False) -> bool:
    """Pipelines cheap requests, with each of `heads` in turn, until one gets 429 or `most` were served.

    By default that is more than two allowances, so one window is exceeded wherever it begins. The test is skipped if the
    machine cannot serve so many within a window.
    """
    burst = b"".join(request("GET", "/api/access/me", headers=head) for head in itertools.islice(itertools.cycle(heads), BURST))
    deadline = time.monotonic() + DEFAULT_WINDOW
    with Wire(node.host, node.http) as wire:
        while most >= BURST:
            wire.send(burst)
            while wire.buffer.count(b"HTTP/1.1 ") < BURST or not wire.buffer.endswith(b"}"):
                assert wire.fill()
            # On a slow machine, the limit on processor time refuses some requests first. That ends within moments.
            delayed = wire.buffer.count(b"processor time") if until_window_ends else 0
            if wire.buffer.count(b"HTTP/1.1 429") > delayed:
                assert b"retry-after:" in wire.buffer.lower()
                return True
            assert wire.buffer.count(b"HTTP/1.1 200") == BURST - delayed, wire.buffer[:500]
            most -= BURST - delayed
            wire.buffer = b""
            skip_after(deadline)
    return False


def test_a_caller_without_a_role_has_a_default_rate_limit_over_all_protocols(secured):
    cluster = secured()
    with connected(cluster.client("flood", *GRANTS)) as client:
        assert all(accepts(send, client) for send in PROTOCOLS)

        def all_refuse() -> bool:
            return not any(accepts(send, client) for send in PROTOCOLS)

        # The second attempt is for a window that ends between the flood and the check.
        for _ in range(2):
            assert is_limited(cluster[0], [client.header_lines], until_window_ends=True)
            if is_refused := all_refuse():
                break
        assert is_refused
    assert over_http(cluster.client("calm"), "x")


def test_a_caller_without_a_role_has_a_default_limit_on_bytes(secured):
    cluster = secured()
    client = cluster.client("bulk", *GRANTS)
    post = request("POST", "/api/events", json.dumps(note(client, "x")).encode().ljust(1 << 20), client.header_lines)
    statuses, deadline = [], time.monotonic() + DEFAULT_WINDOW
    with Wire(cluster[0].host, cluster[0].http) as wire:
        while 429 not in statuses and len(statuses) <= 2 * 1_024:
            skip_after(deadline)
            statuses.append(wire.send(post).response().status)
    assert set(statuses) == {201, 429}
    assert over_http(cluster.client("calm"), "x")


def test_callers_without_a_credential_share_one_default_rate_limit(secured):
    cluster = secured(anonymous="agent")
    assert is_limited(cluster[0], [(f"Hypha-Agent: agent{number}",) for number in range(100)])
    assert over_http(cluster.client("calm"), "x")


def test_the_operator_has_no_rate_limit(secured):
    cluster = secured()
    assert not is_limited(cluster[0], [cluster.operator.header_lines], most=DEFAULT_REQUESTS + 10 * BURST)


# The share of --documents-bytes

DOCUMENTS_BYTES, VALUE_BYTES = 8 << 20, 400_000
SMALL = ["--log-bytes", "16MiB", "--documents-bytes", str(DOCUMENTS_BYTES >> 20) + "MiB"]


def store(client: Client, key, namespace: str = "hoard") -> int:
    """Stores a large value. A fast client reaches its limit of processor time, so it waits as long as the node asks."""
    for _ in range(5):
        reply = client.request("PUT", f"/api/context/{namespace}/{key}", {"value": "x" * VALUE_BYTES})
        if reply.status_code != 429:
            break
        time.sleep(int(reply.headers["Retry-After"]))
    return reply.status_code


def fill(client: Client) -> int:
    """Stores values until the node refuses one with 507, and returns how many it accepted."""
    for count in range(30):
        if (status := store(client, count)) != 201:
            assert status == 507 and count >= 2, (status, count)
            return count
    raise AssertionError("the node accepted more than --documents-bytes")


def test_a_caller_that_fills_its_share_stops_nobody_else_and_can_be_revoked(secured):
    cluster = secured(flags=SMALL)
    hoarder = cluster.client("hoarder", "act agent hoarder", "write context hoard")
    count = fill(hoarder)
    assert store(cluster.operator, "operator", "other") == 201
    assert store(cluster.client("ada"), "ada", "other") == 201
    # The write that crosses the limit may be the last one that is accepted.
    assert (count - 1) * VALUE_BYTES <= DOCUMENTS_BYTES // 4
    assert store(cluster.client("hoarder"), "with-a-second-token") == 507
    cluster.revoke(hoarder)
    assert hoarder.get("/api/access/me").status_code == 401


def test_a_share_holds_at_another_node_and_after_a_restart_until_the_caller_deletes(secured):
    cluster = secured(2, flags=SMALL, durable=True)
    hoarder = cluster.client("hoarder")
    count = fill(hoarder)

    def assert_only_the_hoarder_is_refused():
        for node in cluster:
            poll(lambda: node.get(f"/api/context/hoard/{count - 1}").ok, 10, f"{node.name} has all values")
            assert store(hoarder.at(node), "more") == 507
            cluster.operator.at(node).ok("PUT", "/api/context/other/k", {"value": 1})

    assert_only_the_hoarder_is_refused()
    cluster.restart()
    assert_only_the_hoarder_is_refused()
    for key in range(count):
        hoarder.ok("DELETE", f"/api/context/hoard/{key}")
    for node in cluster:
        poll(lambda: store(hoarder.at(node), node.name) == 201, 5, f"{node.name} has freed the share", every=0.2)


@pytest.mark.parametrize("share", [1 << 20, 5 << 20], ids=["smaller", "larger"])
def test_a_role_overrides_the_default_share(secured, share):
    cluster = secured(flags=SMALL)
    cluster.role("keeper", *GRANTS, documents_bytes=share)
    assert abs(fill(cluster.client("kim", role="keeper")) - share / VALUE_BYTES) <= 2


def test_the_operator_has_no_share(secured):
    assert fill(secured(flags=SMALL).operator) * VALUE_BYTES > DOCUMENTS_BYTES * 3 // 4

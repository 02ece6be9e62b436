"""A client without a valid token reads nothing, writes nothing and holds no resources.

A client need not wait for the response to its WebSocket upgrade. Most tests here send frames in the same packet as the
upgrade, so that the frames reach the core after it has refused the session but before the socket is closed.
"""

import contextlib
import json
import threading
import uuid

import pytest

from support.callers import UPGRADE, Client, drain, event, paused, read_until, secret, text_frame, tls_wire
from support.cluster import poll
from support.commands import hypha
from support.rawsocket import Wire, request

TRIES = 20


def upgrade(client: Client, *commands: dict, wire: Wire | None = None, path: str = "/ws") -> Wire:
    """Sends an upgrade and its first commands in one packet."""
    wire = wire or Wire(client.node.host, client.node.http)
    return wire.send(request("GET", path, headers=UPGRADE + client.header_lines) + b"".join(map(text_frame, commands)))


def received(wire: Wire) -> str:
    """Waits for the response to an upgrade, returns it with everything that follows, and closes the connection."""
    with wire:
        wire.fill()
        return drain(wire, 0.05)


def publish(mark: str) -> dict:
    return {"type": "publish", "event": event("pay.orders", mark)}


def stored(operator: Client, mark: str) -> int:
    return sum(found["data"] == mark for found in operator.events("pay.orders"))


def assert_upgrade_publishes(operator: Client, wire: Wire | None = None):
    """The control: with a valid token, a command in the packet of the upgrade is executed."""
    mark = secret()
    with upgrade(operator, publish(mark), wire=wire):
        poll(lambda: stored(operator, mark), 5, "the operator's event is stored")


@contextlib.contextmanager
def busy(client: Client):
    """Posts an event every 2 ms, so that the node's output often waits for the disk."""
    over = threading.Event()

    def post():
        for _ in range(10_000):
            with client.send("POST", "/api/events", event("honest")) as wire:
                wire.response()
            if over.wait(0.002):
                return

    thread = threading.Thread(target=post)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


@pytest.mark.parametrize("options", [{}, {"durable": True}], ids=["memory", "data"])
def test_frames_sent_with_a_refused_upgrade_publish_nothing(secured, options):
    cluster, mark = secured(**options), secret()
    cluster.nobody.denied("POST", "/api/events", event("pay.orders", mark))
    with busy(cluster.operator):
        for _ in range(TRIES):
            received(upgrade(cluster.nobody, publish(mark)))
    assert_upgrade_publishes(cluster.operator)
    assert stored(cluster.operator, mark) == 0


def test_frames_sent_to_the_tls_port_neither_publish_nor_send_nor_read(networked):
    cluster, mark, hidden = networked(durable=True, anonymous="operator"), secret(), secret()
    operator = cluster.operator
    operator.ok("POST", "/api/events", event("pay.secret", hidden, correlation_id="c1"))

    def send(content: str) -> dict:
        return {"type": "send", "message": {"sender": "boss", "receiver": "ada", "message_type": "shutdown", "content": content}}

    # When a request is repeated, the node returns the stored event that has its correlation id.
    read = {"type": "request", "event": event("x", id=str(uuid.uuid4()), correlation_id="c1", response_topic="pay.secret")}
    with busy(operator):
        responses = [received(upgrade(cluster.nobody, publish(mark), send(mark), read, read, wire=tls_wire())) for _ in range(TRIES)]
    assert_upgrade_publishes(operator, tls_wire())
    with upgrade(operator, send("control"), read, read, wire=tls_wire()) as wire:
        assert hidden in read_until(wire, hidden)
    history = operator.get("/api/bus/history?agent_id=ada").text
    assert "control" in history
    done = {"published": stored(operator, mark) > 0, "sent": mark in history, "read": hidden in "".join(responses)}
    assert not any(done.values()), done


@pytest.mark.parametrize("command", [
    {"type": "subscribe", "filter": {"topic": ">"}},
    {"type": "subscribe", "filter": {"topic": ">"}, "cursor": "earliest"},
    {"type": "subscribe", "signals": True},
    {"type": "subscribe", "group": "g", "filter": {"topic": "jobs"}},
    {"type": "identify", "agent_id": "boss"},
    {"type": "channels"},
    {"type": "unsubscribe"},
    {"type": "take"},
    {"type": "work"},
], ids=lambda command: "-".join([command["type"], *list(command)[1:]]))
def test_a_command_of_a_refused_session_has_no_effect(secured, command):
    cluster, mark = secured(), secret()
    cluster.operator.ok("POST", "/api/events", event("x", mark))
    assert mark not in received(upgrade(cluster.nobody, command))
    assert_upgrade_publishes(cluster.operator)
    assert cluster.operator.get("/api/groups/g").status_code == 404


def test_a_revoked_token_publishes_nothing_with_its_upgrade(secured):
    cluster, mark = secured(durable=True), secret()
    revoked = cluster.client("old", "read topic x")
    cluster.revoke(revoked)
    with busy(cluster.operator):
        for _ in range(TRIES):
            received(upgrade(revoked, publish(mark)))
    assert_upgrade_publishes(cluster.operator)
    assert stored(cluster.operator, mark) == 0


def test_a_made_up_token_publishes_nothing_in_a_tenant(secured):
    cluster, mark = secured(durable=True), secret()
    acme = cluster.tenant("acme")
    with busy(acme):
        for _ in range(TRIES):
            received(upgrade(Client(cluster[0], "hyt_acme.0_0"), publish(mark)))
    assert_upgrade_publishes(acme)
    assert stored(acme, mark) == 0


def test_an_upgrade_right_after_the_callers_own_write_publishes_nothing(secured):
    """The node needs no other load: the caller's own write keeps the disk busy."""
    cluster, mark = secured(durable=True), secret()
    writer, node = cluster.client("tom", "act agent tom", "write topic own"), cluster[0]
    own = request("POST", "/api/events", json.dumps(event("own", source="tom")).encode(), writer.header_lines)
    for _ in range(5):
        with Wire(node.host, node.http) as first, Wire(node.host, node.http) as second:
            assert node.alive()
            with paused(node):
                first.send(own)
                upgrade(cluster.nobody, publish(mark), wire=second)
            received(second)
            assert first.response().status == 201
    assert_upgrade_publishes(cluster.operator)
    assert stored(cluster.operator, mark) == 0


def test_a_request_without_a_token_is_refused_before_it_waits_for_its_clock(secured):
    # The clock of another cluster is never reached, and the wait outlasts the test.
    clock = {"Hypha-Clock": secured().operator.request("POST", "/api/events", event("x")).headers["Hypha-Clock"]}
    cluster = secured(flags=["--clock-wait", "60s"])
    node, clock_line = cluster[0], f"Hypha-Clock: {clock['Hypha-Clock']}"
    with Wire(node.host, node.http) as waiting:
        waiting.send(request("GET", "/api/events", headers=(clock_line, *cluster.operator.header_lines)))
        poll(lambda: node.metric("hypha_clock_waiting") == 1, 5, "the operator's request waits")
        assert cluster.nobody.get("/api/events", clock).status_code == 401
        assert node.metric("hypha_clock_waiting") == 1


def network_status(method: str, path: str, body=None) -> int:
    """The status of a request without a token at the network port."""
    with tls_wire() as wire:
        return wire.send(request(method, path, json.dumps(body).encode() if body else b"")).response().status


@pytest.mark.parametrize("role", ["reader", "agent", "operator"])
def test_the_anonymous_role_applies_to_loopback_only(networked, role):
    cluster = networked(anonymous=role)
    cluster.nobody.ok("GET", "/api/events")
    assert network_status("GET", "/api/events") == 401


@pytest.mark.parametrize("flags", [["--anonymous", "agent"], ["--network-anonymous", "agent"]], ids=lambda flags: flags[0])
def test_a_network_client_without_a_token_cannot_take_the_mail_of_an_agent_with_one(networked, flags):
    cluster, mark = networked(*flags), secret()
    ada = cluster.agent("ada")
    cluster.operator.ok("POST", "/api/bus/messages", {"sender": "boss", "receiver": "ada", "message_type": "query", "content": mark})
    with upgrade(cluster.nobody, {"type": "take"}, wire=tls_wire(), path="/ws?agent=ada") as wire:
        wire.fill()
        assert mark not in drain(wire)
    assert mark in json.dumps(ada.ok("POST", "/api/bus/mailbox/ada/take"))


@pytest.mark.parametrize("role, may_read, may_write", [("none", False, False), ("reader", True, False), ("agent", True, True)])
def test_the_network_anonymous_role_applies_to_the_network_only(networked, role, may_read, may_write):
    cluster = networked("--network-anonymous", role)
    assert network_status("GET", "/api/events") == (200 if may_read else 401)
    assert network_status("PUT", "/api/context/notes/k", {"value": 1}) in ((201,) if may_write else (401, 403))
    assert network_status("POST", "/api/access/tokens", {"subject": "me"}) in (401, 403)
    cluster.nobody.denied("GET", "/api/events")


def test_the_network_anonymous_role_cannot_be_operator():
    done = hypha("serve", "--http", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--network-anonymous", "operator", seconds=10)
    assert done.returncode != 0 and "reader" in done.stderr, done.stderr

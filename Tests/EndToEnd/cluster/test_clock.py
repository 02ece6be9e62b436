"""`Hypha-Clock`: a client that switches nodes reads its own writes, and every wait has a timeout."""

import json
import random
import re
import socket
import struct
import threading

import pytest
import requests

from support.clocks import token
from support.cluster import Cluster, poll
from support.commands import hypha, succeeded
from support.events import event
from support.rawsocket import Wire, request
from support.workload import Load

WAIT_MS = 400


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    """Three nodes with a short `--clock-wait`."""
    cluster = Cluster(3, tmp_path_factory.mktemp("clock"), extra=("--clock-wait", f"{WAIT_MS}ms"))
    try:
        yield cluster.start()
    finally:
        cluster.stop()


def replica(node) -> str:
    return node.get("/api/cluster").json()["replica"]


def metrics(node) -> dict[str, int]:
    rows = re.findall(r"^hypha_(clock_\w+) (\d+)$", node.get("/metrics").text, re.M)
    return {name: int(value) for name, value in rows}


@pytest.mark.soak
def test_a_client_with_a_clock_reads_its_write_at_any_node_under_load(make_cluster):
    three = make_cluster(3, extra=("--clock-wait", "30s")).start()
    rng = random.Random(17)
    load = Load(three.nodes, 12_000, agents=6, seed="clock")
    background = threading.Thread(target=load.run)
    background.start()
    clients = [requests.Session() for _ in three]
    for client in clients:
        client.trust_env = False
    try:
        clock = {}
        for number in range(300):
            writer, reader = rng.sample(range(3), 2)
            sent = event(payload={"action": f"p{number}"})
            posted = clients[writer].post(three.url(writer) + "/api/events", json=sent, headers=clock, timeout=20)
            assert posted.status_code == 201, posted.text
            assert "Hypha-Clock-Behind" not in posted.headers and "Hypha-Clock-Lost" not in posted.headers
            clock = {"Hypha-Clock": posted.headers["Hypha-Clock"]}
            body = posted.json()
            assert clock["Hypha-Clock"] == token((body["replica"], body["seq"]))
            paths = ["/api/events/" + body["id"], "/api/signals?scope=" + body["scope"], "/api/events?limit=100000"]
            path = paths[2 if number % 40 == 0 else number % 2]
            read = clients[reader].get(three.url(reader) + path, headers=clock, timeout=20)
            assert read.status_code == 200, f"round {number}, {path}: {read.status_code} {read.text[:300]}"
            found = read.json()
            if path.startswith("/api/signals"):
                assert [signal["pattern"] for signal in found] == [f"p{number}"], f"round {number} reads {found}"
            else:
                assert body in (found if isinstance(found, list) else [found]), f"round {number} misses its event"
            if number % 3 == 0:
                clock = {"Hypha-Clock": read.headers["Hypha-Clock"]}
                assert len(clock["Hypha-Clock"]) <= 64
    finally:
        background.join()
        for client in clients:
            client.close()
    for node in three:
        assert metrics(node)["clock_waiting"] == 0
        assert metrics(node)["clock_timeouts_total"] == 0


def test_a_request_waits_until_the_node_has_reached_its_clock(make_cluster):
    a, b, _ = make_cluster(3, extra=("--clock-wait", "30s")).start()
    last = a.emit(event())
    with Wire(b.host, b.http) as reader, Wire(b.host, b.http) as writer:
        # This clock names a future write, so a request that carries it must wait.
        ahead = (f"Hypha-Clock: {token((last['replica'], last['seq'] + 1))}",)
        reader.send(request("GET", "/api/events?limit=1", headers=ahead))
        writer.send(request("POST", "/api/events", json.dumps(event()).encode(), headers=ahead))
        poll(lambda: metrics(b)["clock_waiting"] == 2, 10, "both requests wait")
        cause = a.emit(event())
        assert json.loads(reader.response().body) == [cause]
        reply = writer.response()
    assert reply.status == 201 and "hypha-clock-behind" not in reply.headers
    assert json.loads(reply.body)["stamp"] > cause["stamp"], "the effect is stamped after its cause"
    assert metrics(b)["clock_waits_total"] == 2 and metrics(b)["clock_timeouts_total"] == 0


def test_several_clocks_are_combined(three):
    a, b, c = three
    first, second = (node.post("/api/events", event()) for node in (a, b))
    clocks = [reply.headers["Hypha-Clock"] for reply in (first, second)]
    ids = [reply.json()["id"] for reply in (first, second)]
    for headers in [f"Hypha-Clock: {clocks[0]}, {clocks[1]}"], [f"hypha-clock: {one}" for one in clocks]:
        with Wire(c.host, c.http) as wire:
            reply = wire.send(request("GET", "/api/events?limit=10", headers=tuple(headers))).response()
        assert reply.status == 200
        assert {stored["id"] for stored in json.loads(reply.body)} >= set(ids)
    # The request waits if any of its clocks is not reached, in whichever header that clock appears.
    far = token((replica(a), 1 << 40))
    for headers in [f"Hypha-Clock: {clocks[0]},{far}"], [f"Hypha-Clock: {far}", f"Hypha-Clock: {clocks[0]}"]:
        with Wire(c.host, c.http) as wire:
            reply = wire.send(request("GET", "/api/events", headers=tuple(headers))).response()
        assert reply.status == 503 and reply.headers["hypha-clock-behind"] == far


@pytest.mark.parametrize("bad", ["x", "AQ==", "AQ ", "AR", "é", "AgQBAgMEBQ", "AQQBAgMEBQ,!", "null", "A" * 8_193, "*"])
def test_an_invalid_clock_is_refused_with_a_reason(three, bad):
    if bad == "AQ ":
        bad = "AQ AQ"
    for method, path, body in [("GET", "/api/signals", b""), ("POST", "/api/events", json.dumps(event()).encode())]:
        with Wire(three[0].host, three[0].http) as wire:
            wire.send(request(method, path, body, headers=(f"Hypha-Clock: {bad}",)) + request("GET", "/health"))
            reply = wire.response()
            assert reply.status == 400 and "Hypha-Clock" in reply.message and "leave the header out" in reply.message
            assert wire.response().status == 200, "the connection stays usable"


def test_an_empty_clock_and_no_clock_are_the_same(three):
    for clock in "", "AQ", ",", "AQ,,AQ":
        assert three[0].get("/api/signals", headers={"Hypha-Clock": clock}).status_code == 200


def test_an_unreached_clock_fails_a_read_but_lets_a_write_proceed(three):
    a, b, _ = three
    far = token((replica(a), 1 << 40))
    read = b.get("/api/events", headers={"Hypha-Clock": far})
    assert read.status_code == 503 and "retry" in read.json()["message"] and str(WAIT_MS) in read.json()["message"]
    assert "Hypha-Clock" not in read.headers
    sent = event()
    written = b.post("/api/events", sent, headers={"Hypha-Clock": far})
    assert written.status_code == 201 and written.headers["Hypha-Clock-Behind"] == far
    assert a.get("/api/events/" + written.json()["id"], headers={"Hypha-Clock": written.headers["Hypha-Clock"]}).ok
    for path in "/health", "/api/cluster", "/metrics":
        reply = b.get(path, headers={"Hypha-Clock": far})
        assert reply.status_code == 200 and "Hypha-Clock" not in reply.headers, "a route that returns no state never waits"


def test_the_log_of_a_restarted_peer_is_not_reported_as_lost(make_cluster):
    a, b = cluster = make_cluster(2, durable=True, extra=("--clock-wait", "200ms")).start()
    b.end()
    b.start()
    cluster.wait_ready()
    written = b.emit(event())
    assert written["replica"] != replica(b)
    read = a.get("/api/events", headers={"Hypha-Clock": token((written["replica"], written["seq"] + 1000))})
    assert read.status_code == 503 and "Hypha-Clock-Lost" not in read.headers


def test_entries_lost_with_a_dead_log_are_reported_and_dropped_from_the_clock(three):
    gone = token(("00000000deadbeef", 9))
    known = three[0].emit(event())
    both = token(("00000000deadbeef", 9), (known["replica"], known["seq"]))
    read = three[1].get("/api/events/" + known["id"], headers={"Hypha-Clock": both})
    assert read.status_code == 200 and read.headers["Hypha-Clock-Lost"] == gone
    assert "Hypha-Clock-Behind" not in read.headers
    assert three[1].get("/api/events", headers={"Hypha-Clock": read.headers["Hypha-Clock"]}).status_code == 200
    written = three[1].post("/api/events", event(), headers={"Hypha-Clock": gone})
    assert written.status_code == 201 and written.headers["Hypha-Clock-Lost"] == gone


def test_only_the_first_request_waits_for_a_lost_log(three):
    node = three[2]
    assert "Hypha-Clock-Lost" in node.post("/api/events", event(), headers={"Hypha-Clock": token(("00000000feedbeef", 9))}).headers
    waits = node.metric("hypha_clock_waits_total")
    for clock in token(("00000000feedbeef", 9)), token(("00000000feedbeef", 4)):
        assert node.post("/api/events", event(), headers={"Hypha-Clock": clock}).headers["Hypha-Clock-Lost"] == clock
        assert node.get("/api/events?limit=1", headers={"Hypha-Clock": clock}).headers["Hypha-Clock-Lost"] == clock
    assert node.metric("hypha_clock_waits_total") == waits


def test_requests_pipelined_after_a_waiting_one_keep_their_order(three):
    node = three[0]
    gone = token(("00000000deadbeef", 9))
    bodies = [json.dumps(event(payload={"action": f"{n}"})).encode() for n in range(4)]
    with Wire(node.host, node.http) as wire:
        for n, body in enumerate(bodies):
            wire.send(request("POST", "/api/events", body, headers=(f"Hypha-Clock: {gone}",) if n % 2 == 0 else ()))
        stored = [json.loads(wire.response().body) for _ in bodies]
    assert [one["payload"]["action"] for one in stored] == ["0", "1", "2", "3"]
    assert [one["seq"] for one in stored] == sorted(one["seq"] for one in stored)


def test_clients_that_disconnect_while_waiting_leak_nothing(three):
    node = three[0]
    far = token((replica(three[1]), 1 << 40))
    wires = [Wire(node.host, node.http) for _ in range(50)]
    for wire in wires:
        wire.send(request("POST", "/api/events", json.dumps(event()).encode(), headers=(f"Hypha-Clock: {far}",)))
    for wire in wires:
        # Reset the connection. After a normal close, the client might still be waiting for the response.
        wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        wire.socket.close()
    poll(lambda: metrics(node)["clock_waiting"] == 0, 10, "no request is waiting")
    assert node.alive()


def test_the_command_line_passes_clocks_on(three):
    urls = [f"--node={node.url}" for node in three]
    clock = ""
    for number in range(6):
        scope = f"cli.clock.{number}"
        done = hypha("signal", "propose", scope, "x", urls[number % 3], "--agent", "ada", "--clock", clock)
        made = succeeded(done).strip()
        clock = re.fullmatch(r"clock: ([\w-]+)\n", done.stderr).group(1)
        listed = hypha("events", urls[(number + 1) % 3], "--json", "--scope", scope, "--clock", clock)
        assert [json.loads(line)["id"] for line in succeeded(listed).splitlines()] == [made]
        read = hypha("signals", urls[(number + 2) % 3], "--json", "--scope", scope, "--clock", f"{clock},{clock}")
        assert json.loads(succeeded(read))["scope"] == scope
        clock = re.fullmatch(r"clock: ([\w-]+)\n", read.stderr).group(1)
    quiet = hypha("events", urls[0], "--limit", "1")
    assert succeeded(quiet) and quiet.stderr == ""
    far = token((replica(three[1]), 1 << 40))
    late = hypha("signals", urls[0], "--clock", far)
    assert late.returncode == 1 and "Hypha-Clock" in late.stderr
    behind = hypha("event", "publish", "cli.clock", "done", urls[0], "--agent", "ada", "--clock", far)
    assert succeeded(behind) and f"behind: {far}\n" in behind.stderr
    assert hypha("events", urls[0], "--clock", "a\r\nX: y").returncode == 2

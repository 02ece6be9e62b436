"""Tools send a token only to the cluster that it is for, and a bridge takes only what its own filter allows."""

import base64
import hashlib
import json
import struct
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import hypha_cluster
import pytest

from support.access import fetch
from support.bridges import Bridge, jobs
from support.cluster import poll

WEBSOCKET_GUID = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"


class Hostile(ThreadingHTTPServer):
    """Poses as a node: sends `events` to any subscriber, redirects `/moved`, and records the Authorization header of each request."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.events, self.tokens, self.ended = [], {}, threading.Event()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def log_message(self, *_):
        pass

    def respond(self, status: int, headers: dict[str, str], body: bytes = b""):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_GET(self):
        self.server.tokens[self.path] = self.headers["Authorization"]
        if self.path == "/moved":
            return self.respond(307, {"Location": f"http://localhost:{self.server.server_port}/elsewhere", "Content-Length": "0"})
        if self.path != "/ws":
            body = b'{"cluster":"other"}'
            return self.respond(200, {"Content-Length": str(len(body))}, body)
        accept = base64.b64encode(hashlib.sha1((self.headers["Sec-WebSocket-Key"] + WEBSOCKET_GUID).encode()).digest()).decode()
        self.respond(101, {"Upgrade": "websocket", "Connection": "Upgrade", "Sec-WebSocket-Accept": accept})
        for event in self.server.events:
            text = json.dumps({"type": "event", "cursor": "x", "data": {"id": str(uuid.uuid4())} | event}).ljust(126).encode()
            self.wfile.write(b"\x81\x7e" + struct.pack(">H", len(text)) + text)
        self.server.ended.wait(30)
        self.close_connection = True


@pytest.fixture
def hostile():
    with Hostile() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.ended.set()
        server.shutdown()


def test_a_bridge_drops_events_outside_its_filter(hostile, make_cluster):
    here = make_cluster(1).start()
    bus = {"type": "order", "source": "boss"}
    semp = {"type": "reward", "trace_id": "t", "agent_id": "boss", "payload": {"pattern": "p", "value": 1}}
    hostile.events = [bus | {"topic": "pay.orders"}, bus | {"topic": "jobs"}, semp | {"scope": "jobs.build"},
                      {"topic": "jobs.build"} | semp | {"scope": "pay"}, bus | {"topic": "jobs.build"}]
    bridge = Bridge(here, [hostile], "--topic", "jobs.>", "--direction", "receive")
    try:
        poll(lambda: jobs(here[0]), 10, "the last event has crossed")
    finally:
        output = bridge.stop()
    assert [here[0].get(f"/api/events/topic/{topic}").json() for topic in ("pay.orders", "jobs")] == [[], []]
    assert here[0].get("/api/signals").json() == []
    assert output.count("matches no --topic or --scope") == 4


@pytest.mark.parametrize("theirs", [None, "hyt_0_theirs"])
def test_a_bridge_keeps_this_clusters_token_from_the_other(hostile, guarded, theirs, tmp_path):
    ours = guarded[0].session.headers["Authorization"].split()[1]
    bridge = Bridge(guarded, [hostile], "--topic", "jobs.>", "--direction", "receive", HYPHA_TOKEN=ours, XDG_CONFIG_HOME=str(tmp_path),
                    **({"HYPHA_BRIDGE_TOKEN": theirs} if theirs else {}))
    try:
        poll(lambda: "/ws" in hostile.tokens, 10, "the bridge subscribes")
    finally:
        bridge.stop()
    assert set(hostile.tokens.values()) == {theirs and f"Bearer {theirs}"}


def test_relay_allows_any_source_on_its_topics_and_nothing_else(guarded):
    node, relay = guarded[0], guarded.token("relay", "--can", "relay topic jobs.>")
    event = {"type": "order", "source": "boss"}
    assert fetch(node, "POST", "/api/events", relay, None, event | {"topic": "jobs.build"})[0] == 201
    assert fetch(node, "POST", "/api/events", relay, None, event | {"topic": "pay.orders"})[0] == 403
    assert fetch(node, "POST", "/api/bus/mailbox/boss/take", relay)[0] == 403
    assert fetch(node, "GET", "/api/access/me", relay | {"Hypha-Agent": "boss"})[0] == 403


def test_the_python_client_follows_no_redirect(hostile):
    with hypha_cluster.Client(hostile.url, token="hyt_0_secret") as client, pytest.raises(hypha_cluster.APIError):
        client.request("GET", "/moved")
    assert hostile.tokens == {"/moved": "Bearer hyt_0_secret"}

"""Probes for requests, connections and NATS clients."""

import json
import time

from support.cluster import poll
from support.probes.inputs import (
    ALL,
    DAY,
    DELETE,
    GET,
    KIB,
    MIB,
    POST,
    PUT,
    SHAPES,
    bus,
    encode,
    fields,
    introduce,
    name,
    names,
    nats_publish,
    nested,
    numbers,
    publish,
    semp,
    sized,
    uid,
)
from support.probes.table import Section
from support.probes.target import PATIENCE_S
from support.rawsocket import PING

probe = Section("Requests and connections")


def api_request(path: str) -> bytes:
    return nats_publish("$HYPHA.api", encode({"path": path}), "_INBOX.a")


@probe("request line and headers")
def headers(t):
    def build(size):
        count, rest = divmod(size - len(GET("/health", headers=("X:",))), 5)
        return GET("/health", headers=("a:b",) * count + ("X:" + "x" * rest,))

    t.boundary(16 * KIB, build, 431)


@probe("request body")
def request_body(t):
    for shape in SHAPES:
        t.boundary(MIB, lambda size: publish(sized(size, bus, shape)), 413)
    t.send(publish(sized(MIB, lambda filler: semp(payload={"action": "a", "x": filler}))))
    t.read("/api/events", "/api/events/topic/probe", "/api/traces/t", "/api/traces")


@probe("request body")
def batch_body(t):
    def batch(filler):
        return {"writes": [{"event": bus(numbers(4_000))}] * 999 + [{"event": bus(filler)}]}

    t.boundary(4 * MIB, lambda size: POST("/api/batch", sized(size, batch)), 413)


@probe("message on `/ws`")
def websocket_message(t):
    socket = t.socket().subscribe(filter={"topic": "none"})

    def message(filler):
        return {"ref": 0, "type": "publish", "event": bus(filler)}

    assert socket.exchange(sized(MIB, message))["type"] == "published"
    assert socket.exchange(message(0) | {"ref": "r" * 254})["type"] == "published"
    assert socket.exchange(message(0) | {"ref": "r" * 255})["type"] == "error"
    assert "unknown field" in socket.exchange(message(0) | fields(62))["message"]
    assert socket.text(encode(sized(MIB + 1, message))).closed_with() == 1009


@probe("combining marks in a row in a JSON string or a URL")
def combining_marks(t):
    """Normalisation has to move each mark of the second half past the whole first half."""
    def run(count: int) -> str:
        return "a" + "\u0301" * (count // 2) + "\u0316" * (count - count // 2)

    t.boundary(64, lambda count: publish(bus({run(count) * 2_000: 1})), 400)
    t.read("/api/events/topic/probe")
    t.exchange(POST("/mcp", {"jsonrpc": "2.0", "id": 1, "method": run(64) * 2_000}))


@probe("nesting of JSON")
def nesting(t):
    t.boundary(128, lambda levels: publish(bus(nested(levels - 1))), 400)
    t.read("/api/events/topic/probe")


@probe("nesting of JSON")
def nesting_of_stored_values(t):
    """A service wraps a value in more levels when it stores it. It may refuse the value, but must read back all it accepts."""
    t.send(introduce("ada"))
    t.send(POST("/api/chats", {"id": "c", "chat_type": "group"}, by="ada"))
    for levels in (90, 124, 125, 126, 127):
        deep, id = nested(levels), f"d{levels}"
        t.send(POST("/api/tasks", {"id": id, "description": "d"}, by="ada"))
        claim = {"token": t.send(POST(f"/api/tasks/{id}/claim", by="ada"))["token"]}
        mail = {"sender": "ada", "receiver": "bob", "message_type": "query", "content": deep}
        for write, path in (
            (POST(f"/api/tasks/{id}/checkpoint", claim | {"value": deep}, by="ada"), f"/api/tasks/{id}"),
            (POST(f"/api/tasks/{id}/complete", claim | {"result": deep}, by="ada"), f"/api/tasks/{id}/events"),
            (POST("/api/executions?wait_ms=0", {"steps": [{"id": "s", "agent_id": "bob"}], "input": deep}), "/api/executions"),
            (POST("/api/chats/c/messages", {"content": deep}, by="ada"), "/api/chats/c/messages"),
            (POST("/api/bus/messages", mail), "/api/bus/peek?agent_id=bob"),
            (POST("/api/graph/nodes", {"type": "t", "data": {"x": deep[0]}}), "/api/graph/nodes"),
            (introduce(id, metadata={"x": deep[0]}), "/api/agents"),
            (PUT(f"/v1/memory/working/p/{id}", {"value": deep}), f"/v1/memory/working/p/{id}"),
        ):
            if (response := t.exchange(write)).status not in (400, 422) or levels == 90:
                t.require(response, None)
                t.read(path)


@probe("indexed strings: `scope`, `topic`, `trace_id`, `agent_id`, names, patterns")
def searchable_texts(t):
    def segments(size):
        return "a." * 511 + "a" * (size - 1_022)

    t.socket().subscribe(filters=[{"topic": "a." * 511 + ">"}, {"scope": "a." * 511 + ">"}])
    t.boundary(1_024, lambda size: publish(bus(topic=segments(size))), 400)
    for field in ("scope", "trace_id", "agent_id"):
        t.boundary(1_024, lambda size: publish(semp(**{field: segments(size)})), 400)
    t.boundary(1_024, lambda size: publish(semp(payload={"pattern": segments(size)})), 400)
    t.boundary(1_024, lambda size: introduce(segments(size)), 400)
    assert len(t.get(f"/api/events/topic/{segments(1_024)}")) == 1


@probe("time for the headers, for the body", slow=True)
def slow_requests(t):
    request = publish(bus())
    punctual_head, late_head = (t.connect().send(request[:20]) for _ in range(2))
    punctual_body, late_body = (t.connect().send(request[:-1]) for _ in range(2))
    time.sleep(8)
    assert punctual_head.send(request[20:]).response().status == 201 and late_head.response().status == 408
    time.sleep(16)
    assert punctual_body.send(request[-1:]).response().status == 201 and late_body.response().status == 408
    assert t.metric("client_timeouts_total") == 2


@probe("idle time of a connection", slow=True)
def silence(t):
    punctual, silent, socket = t.connect(), t.connect(), t.socket()
    for wire in (punctual, silent):
        t.send(GET("/health"), wire=wire)
    assert socket.next_frame()[0] == PING
    t.read("/health")
    time.sleep(35)
    t.read("/health")
    t.send(GET("/health"), wire=punctual)
    assert silent.ends()


@probe("connections", open_files=2_048)
def connections(t):
    served = 0
    while t.exchange(GET("/api/graph/nodes"), t.connect()).status == 200:
        served += 1
    assert 1_024 < served < 2_048
    # Of the connections beyond the limit, the newest 16 stay open.
    request = GET("/health")
    spares = [t.connect().send(request[:-1]) for _ in range(20)]
    assert spares[3].ends()
    t.send(request[-1:], wire=spares[4])


probe.unreachable("The probed nodes have no TLS. access/test_tls.py exceeds the limit on handshakes.",
                  "TLS handshakes in progress; clients that wait for one")


@probe("a connection without a valid credential")
def body_without_credential(t):
    for size, connection in ((4 * KIB, None), (4 * KIB + 1, "close")):
        request = POST("/api/events", "x" * (size - 2), headers=("Authorization: Bearer hyt_0_x",))
        wire = t.connect().send(request[:-1])
        t.read("/health", "/health")
        response = wire.send(request[-1:]).response()
        assert (response.status, response.headers.get("connection")) == (401, connection)


@probe("unfinished bodies and messages of all clients")
def unfinished_bodies(t):
    start = POST("/api/events", "x" * (MIB - KIB))[:KIB]
    for _ in range(128):
        t.connect().send(start)
    poll(lambda: t.metric("client_input_bytes") > 127 * MIB, PATIENCE_S, "the node has admitted all bodies")
    t.require(t.connect().send(start).response(), 503)


@probe("unread responses and events of all clients")
def unread_output(t):
    t.fill(15, lambda _: POST("/api/events", bus("x" * 1_000_000)))
    for count in range(1, 10):
        t.connect(receive_buffer=4 * KIB).send(GET("/api/events/topic/probe")).response(head=True)
        assert (t.metric("client_evictions_total") > 0) == (count == 9)


@probe("documents and signals together", flags=("--documents-bytes", "16MiB"))
def documents_bytes(t):
    t.count_until(507, 100, lambda number: PUT(f"/api/context/n/{number}", {"value": "x" * 400_000}))
    assert t.metric("documents_bytes") >= t.metric("documents_bytes_limit") == 16 * MIB
    t.read(f"/api/context/n?{ALL}")
    t.fill(5, lambda number: DELETE(f"/api/context/n/{number}"))
    t.send(PUT("/api/context/n/small", {"value": 1}))


@probe("a caller's share of documents and signals", flags=("--documents-bytes", "16MiB"))
def caller_share(t):
    ada = t.credential("ada")
    assert 40 <= t.count_until(507, 100, lambda n: PUT(f"/api/context/n/{n}", {"value": "x" * 100_000}, headers=ada)) <= 43
    t.send(PUT("/api/context/n/other", {"value": 0}, headers=t.credential("bob")))
    t.send(DELETE("/api/context/n/0", headers=ada))


@probe("requests of one caller")
def caller_rate(t):
    """The window is long, so that the result does not depend on the speed of the machine."""
    limits = {"requests": 1_000, "within_ms": DAY * 1_000}
    t.send(PUT("/api/access/roles/r", {"grants": ["act agent ada", "write topic >"], "limits": limits}))
    token = t.send(POST("/api/access/tokens", {"subject": "ada", "roles": ["r"]}))["token"]
    t.fill(1_000, lambda _: POST("/api/events", bus(), headers=(f"Authorization: Bearer {token}",)), 429)
    assert t.metric("access_limited_total") == 1


@probe("processor time of one caller; of one tenant", slow=True)
def caller_work(t):
    ada = t.credential("ada")
    t.fill(4, lambda number: PUT(f"/api/context/n/{number}", {"value": numbers(400_000)}))
    assert t.count_until(429, 1_000, lambda _: GET("/api/context/n", headers=ada)) > 0
    t.send(GET("/api/context/n", headers=t.credential("bob")))


@probe("time of one turn of the loop")
def turn_time(t):
    """Expensive requests are ready at once, on one connection and on many. Those that a turn defers must not be lost."""
    t.send(PUT("/api/context/n/k", {"value": numbers(50_000)}))
    request = GET("/api/context/n/k")
    t.fill(128, lambda _: request)
    for wire in [t.connect().send(request) for _ in range(128)]:
        t.require(wire.response(), 200)


@probe("lifetime of a context key (`ttl_ms`)")
def context_ttl(t):
    t.boundary(10 * 366 * DAY * 1_000, lambda ms: PUT("/api/context/n/k", {"value": 1, "ttl_ms": ms}), 400)


@probe("pipelined requests of one connection that await their responses")
def pipelining(t):
    ids = [[uid(client * 300 + number) for number in range(300)] for client in range(16)]
    wires = [t.connect().send(b"".join(publish(bus(id=id)) for id in own)) for own in ids]
    assert [[json.loads(wire.response().body)["id"] for _ in range(300)] for wire in wires] == ids


@probe("responses that a client has not read")
def unread_responses(t):
    t.send(PUT("/api/context/n/large", {"value": "x" * 250_000}))
    wire = t.connect(receive_buffer=64 * KIB).send(GET("/api/context/n/large") * 64 + PUT("/api/context/n/last", {"value": 1}))
    for _ in range(100):
        t.send(GET("/api/context/n/last"), 404)
    assert [wire.response().status for _ in range(65)] == [200] * 64 + [201]


def pages(t, path: str) -> list[bytes]:
    """The bodies of all pages of a list."""
    bodies = []
    for _ in range(10):
        t.require(page := t.exchange(GET(path)), 200)
        bodies.append(page.body)
        if "link" not in page.headers:
            return bodies
        path = page.headers["link"][1:].partition(">")[0]
    raise AssertionError(f"{path}: the list has more than 10 pages")


@probe("one list", slow=True)
def long_lists(t):
    t.fill(18, lambda _: publish(bus("x" * 1_000_000)))
    t.fill(260, lambda _: POST("/api/tasks", {"description": "x" * 64 * KIB}, by="ada"))
    t.fill(1_001, lambda number: introduce(name(number, 1_000)))
    t.fill(150, lambda _: POST("/api/chats", {"chat_type": "group", "participants": names(60, 1_000)}, by=name(0, 1_000)))
    # The limit on the work for one page may end a page of tasks or chats earlier.
    for path, count, least in (("/api/events/topic/probe", 18, 15 * MIB), ("/api/tasks", 260, 7 * MIB), ("/api/chats", 150, 7 * MIB)):
        found = pages(t, f"{path}?{ALL}")
        assert len(found) > 1 and least < len(found[0]) < 17 * MIB, (path, len(found[0]))
        assert sum(len(json.loads(page)) for page in found) == count, path
    assert sum(len(json.loads(page)) for page in pages(t, f"/api/agents?{ALL}")) == 1_001


@probe("one list", slow=True)
def list_of_100_000(t):
    for first in range(0, 101_000, 1_000):
        t.send(POST("/api/batch", {"writes": [{"node": {"id": uid(first + n), "type": "t"}} for n in range(1_000)]}))
    # The limit on the work for one page may end it earlier.
    counts = [page.count(b'"id":') for page in pages(t, "/api/graph/nodes?limit=200000")]
    assert max(counts) <= 100_000 and sum(counts) == 101_000
    t.publish_all(100_001, lambda number: semp(payload={"pattern": name(number)}))
    assert "link" in t.exchange(GET(f"/api/events?{ALL}")).headers
    assert "link" in t.exchange(GET("/api/signals")).headers
    t.read(f"/api/events/trace/t?{ALL}", "/api/traces/t", "/api/traces")


@probe("work for one page of a list")
def page_work(t):
    t.fill(8, lambda number: PUT(f"/api/context/n/{number}", {"value": numbers(400_000)}))
    first = t.exchange(GET("/api/context/n"))
    assert 2 <= first.body.count(b'"key":') < 8 and t.get(first.headers["link"][1:].partition(">")[0])
    t.fill(60, lambda _: PUT("/api/context/n/k", {"value": numbers(16_000)}))
    assert "link" in t.exchange(GET("/api/context/n/history")).headers


@probe("values in a response that an adapter (MCP, A2A, NATS) reads")
def adapter_values(t):
    client = t.nats()
    client.exchange("SUB _INBOX.a 1\r\n")
    # Two events have 499,000 values. The text makes their list longer than 1 MiB.
    t.fill(3, lambda _: publish(bus([numbers(499_000), "x" * 100_000])))
    for events, status in ((2, 200), (3, 413)):
        client.send(api_request(f"/api/events/topic/probe?limit={events}"))
        assert json.loads(client.until(b"}\r\n", PATIENCE_S).split(b"\r\n")[-2])["status"] == status


probe = Section("NATS clients")


@probe("one line")
def nats_line(t):
    client = t.nats()
    # The carriage return is part of the line.
    assert client.exchange(b"SUB a".ljust(4_094) + b"1\r\n") == b"PONG\r\n"
    client.send(b"SUB a".ljust(4_095) + b"2\r\n")
    assert client.rest().startswith(b"-ERR")


@probe("time to [move to another node](../guides/nats.md#move-clients-before-a-node-stops) after the lame-duck notice", peer=True)
def nats_client_that_does_not_move(t):
    leaving = t.cluster[1]
    poll(lambda: "connect_urls" in t.nats(leaving).info, 10, "the node advertises its peer")
    client = t.nats(leaving, protocol=1)
    client.exchange("SUB jobs 1\r\n")
    leaving.child.terminate()
    assert b'"ldm":true' in client.rest()
    t.disconnect(t.attached)
    assert leaving.child.wait(10) == 0


@probe("payload of a message")
def nats_payload(t):
    for reply in ("", "_INBOX.a"):
        client = t.nats()
        assert client.info["max_payload"] == MIB
        for payload in (encode(numbers(MIB)), b"\x01" * MIB, b"\xff" * MIB):
            assert client.exchange(nats_publish("probe", payload, reply)) == b"PONG\r\n"
        client.send(nats_publish("probe", b"x" * (MIB + 1), reply))
        assert client.rest().startswith(b"-ERR 'Maximum Payload Violation'")
    assert len(t.get("/api/events/topic/probe")) == 3


@probe("subscriptions of one client", "different pairs of subject and queue at one node")
def nats_subscriptions(t):
    """Every subscription matches the event. The standard subscribers (`Subscribers`) already use one queue."""
    client = t.nats()
    assert client.exchange("".join(f"SUB wide.* {name(number, 256)} {number}\r\n" for number in range(4_095))) == b"PONG\r\n"
    assert client.exchange("SUB wide.* more x\r\n").startswith(b"-ERR")
    assert client.exchange("".join(f"SUB wide.* {number}\r\n" for number in range(4_095, 10_000))) == b"PONG\r\n"
    assert client.exchange("SUB one.more x\r\n").startswith(b"-ERR")
    t.send(publish(bus(topic="wide.a")))
    assert client.exchange("").count(b"MSG wide.a ") == 10_000


@probe("segments of a subscribed subject; the name of a queue")
def nats_subscription_size(t):
    client = t.nats()
    assert client.exchange(f"SUB {'*.' * 63}a {'q' * 256} 1\r\n") == b"PONG\r\n"
    assert client.exchange(f"SUB {'*.' * 64}a 2\r\n").startswith(b"-ERR")
    assert client.exchange(f"SUB a {'q' * 257} 3\r\n").startswith(b"-ERR")


@probe("header names made from one event")
def nats_headers(t):
    client = t.nats()
    client.exchange("SUB probe 1\r\n")
    # A header counts as its name and four separators.
    header = "h" * 1_020
    t.send(publish(bus("end", headers={header: [0] * 400_000})))
    assert client.until(b'"end"', PATIENCE_S).count(header.encode()) == 512


@probe("deliveries of 64 unstored messages that a client sends at once", slow=True)
def nats_deliveries(t):
    subscriptions = "".join(f"SUB noise {number}\r\n" for number in range(10_000))
    for _ in range(2):
        t.nats().exchange(subscriptions)
    assert b"(too many deliveries" in t.nats().exchange(nats_publish("noise", reply="r") * 500)


@probe("received requests that a client may reply to without a grant for the inbox")
def nats_replies(t):
    token = t.send(POST("/api/access/tokens", {"subject": "bob", "grants": ["act agent bob", "read topic help"]}))["token"]
    requester, responder = t.nats(), t.nats(auth_token=token)
    responder.exchange("SUB help 1\r\n")
    inboxes = [f"_INBOX.a.{name(number, 247)}" for number in range(4_097)] + ["_INBOX.a." + "x" * 248]
    requester.exchange(b"SUB _INBOX.a.* 1\r\n" + b"".join(nats_publish("help", reply=inbox) for inbox in inboxes))
    # The node forgets 2,048 subjects at a time, so it remembers up to twice as many.
    refused = [b"Permissions Violation" in responder.exchange(nats_publish(inboxes[number])) for number in (0, 2_049, 4_096, 4_097)]
    assert refused == [True, False, False, True]


@probe("different subjects of one node's clients", peer=True)
def nats_subjects(t):
    for first in range(0, 65_600, 8_200):
        t.nats(t.cluster[1]).exchange("".join(f"SUB s.{number} {number}\r\n" for number in range(first, first + 8_200)))
    t.await_metric("nats_peer_interests", 65_536)
    # Otherwise their removal would count toward the time that the nodes have for their shutdown.
    t.disconnect(t.attached)
    t.await_metric("nats_peer_interests", 0)


@probe("backlog of a client")
def nats_slow_consumer(t):
    slow, sender, message = t.nats(), t.nats(), nats_publish("noise", b"x" * 1_000_000, "r")
    slow.exchange("SUB noise 1\r\n")
    sender.exchange(message * 8)
    assert slow.exchange("").count(b"MSG noise") == 8
    # One message makes all 32 MB, because the node keeps the unsent bytes of a closed connection for only two seconds.
    slow.exchange("".join(f"SUB noise {number}\r\n" for number in range(2, 33)))
    sender.exchange(message)
    assert b"-ERR 'Slow Consumer'" in slow.rest()


@probe("bytes of unsent messages to one node", peer=True)
def nats_unsent(t):
    t.nats(t.cluster[1]).exchange("SUB noise 1\r\n")
    t.await_metric("nats_peer_interests", 1)
    sender, message = t.nats(), nats_publish("noise", b"x" * 1_000_000, "r")
    with t.frozen_peer():
        sender.exchange(message * 8)
        assert t.metric("nats_dropped_total") == 0
        sender.exchange(message * 24)
        assert t.metric("nats_dropped_total") > 0


@probe("subscriptions of all clients of one node", slow=True)
def nats_node_subscriptions(t):
    text = "".join(f"SUB s.{number} {number}\r\n" for number in range(10_000))
    # The attached subscriber has two.
    assert [t.nats().exchange(text).count(b"-ERR") for _ in range(50)] == [0] * 49 + [2]


@probe("requests of one client to the node's API")
def nats_open_requests(t):
    t.send(POST("/api/tasks", {"id": "t", "description": "d"}, by="ada"))
    client = t.nats()
    client.exchange(b"SUB _INBOX.a 1\r\n" + api_request("/api/tasks/t?wait_ms=600000") * 1_024)
    t.await_metric('requests_waiting{route="tasks"}', 1_024)
    client.send(api_request("/health"))
    assert b"1024" in client.until(b"}\r\n").replace(b",", b"")
    t.send(DELETE("/api/tasks/t", by="ada"))
    t.await_metric('requests_waiting{route="tasks"}', 0)

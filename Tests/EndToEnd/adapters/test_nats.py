"""The NATS adapter: the wire protocol byte by byte, and access control."""

import base64
import json
import signal
import socket
import time

import pytest

from support.access import DENIED, SECRET, Guarded, plant
from support.blob_requests import upload
from support.cluster import poll
from support.nats_wire import Wire, token, with_nats


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    from support.cluster import Cluster
    cluster = with_nats(Cluster(1, tmp_path_factory.mktemp("nats")))
    try:
        yield cluster.start()[0]
    finally:
        cluster.stop()


@pytest.mark.parametrize("sent, expected", [
    ("HELLO\r\n", b"-ERR 'Unknown Protocol Operation'"),
    ("PUB a 3\r\nabcd\r\n", b"-ERR"),
    ("PUB a -1\r\n\r\n", b"-ERR"),
    ("PUB a 99999999999999999999\r\n", b"-ERR"),
    ("PUB a 2000000\r\n", b"-ERR 'Maximum Payload Violation'"),
    ("HPUB a 9 3\r\nabc\r\n", b"-ERR"),
    ("SUB\r\n", b"-ERR"),
    ("x" * 5_000, b"-ERR"),
    ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", b"-ERR 'Unknown Protocol Operation'"),
])
def test_protocol_violations_are_refused_with_the_reason(node, sent, expected):
    client = Wire(node.nats)
    client.send(sent)
    assert expected in client.rest()
    assert Wire(node.nats).exchange("") == b"PONG\r\n"


def test_operations_are_parsed_in_any_letter_case_and_any_fragmentation(node):
    client = Wire(node.nats)
    for byte in b"sub  jobs.*   7\r\nPub jobs.a  2 \r\nhi\r\n":
        client.send(bytes([byte]))
        time.sleep(0.001)
    assert client.until(b"hi\r\n").startswith(b"MSG jobs.a 7 2")
    assert client.exchange("UNSUB 7\r\nPUB jobs.a 0\r\n\r\n") == b"PONG\r\n"
    # The third of these is one too many.
    assert client.exchange("SUB _INBOX.x 9\r\nUNSUB 9 2\r\n" + "PUB _INBOX.x 1\r\na\r\n" * 3).count(b"MSG") == 2
    assert b"-ERR 'Invalid Subject'" in client.exchange("SUB a..b 1\r\n")


def test_info_has_the_fields_that_clients_require(node):
    info = Wire(node.nats).info
    assert f"nats://{info['host']}:{info['port']}" == node.nats and info["go"] and info["client_id"] and info["max_payload"] == 1 << 20
    assert "connect_urls" not in info, "clients would add the address of a single node to their pool again"


def test_a_verbose_client_gets_one_acknowledgement_for_each_command(node):
    sent = "CONNECT {}\r\nSUB a 1\r\nUNSUB 1\r\nPUB a 0\r\n\r\nPUB $HYPHA.api 2\r\n{}\r\n"
    assert Wire(node.nats, None).exchange(sent) == b"+OK\r\n" * 5 + b"PONG\r\n"


def test_a_drain_does_not_overtake_the_clients_own_message(node):
    assert Wire(node.nats).exchange("SUB d 1\r\nPUB d 1\r\na\r\nUNSUB 1\r\n") == b"MSG d 1 1\r\na\r\nPONG\r\n"


@pytest.mark.parametrize("sent, expected", [
    (b"PUB a.* 0\r\n\r\n", b"-ERR 'Invalid Publish Subject'"),
    (b"PUB \xff 0\r\n\r\n", b"-ERR 'Invalid Publish Subject'"),
    (b"PUB hypha.audit 0\r\n\r\n", b"-ERR 'Permissions Violation for Publish to \"hypha.audit\" ("),
    (b"SUB a " + b"q" * 300 + b" 1\r\n", b"-ERR 'Permissions Violation for Subscription to \"a\" ("),
])
def test_refusals_start_with_a_text_of_nats_server(node, sent, expected):
    assert Wire(node.nats).exchange(sent).startswith(expected)


def test_an_event_cannot_pose_as_a_message_from_another_source(node):
    client = Wire(node.nats)
    client.exchange("SUB posed 1\r\n")
    node.emit({"topic": "posed", "type": "t", "source": "eve", "nats": {}, "headers": {"ce-source": "boss"}, "cloudevent": {"SOURCE": "boss"},
               "data": "ab", "data_whitespace": "2 "})
    headers, payload = client.message()
    assert b"ce-source: eve" in headers and b"boss" not in headers and payload == b'"ab"'


def test_a_restarted_node_does_not_deliver_old_messages_again(make_cluster):
    """The node serves a client before it reads the message that it has missed."""
    cluster = with_nats(make_cluster(2, durable=True)).start()
    cluster[1].kill()
    Wire(cluster[0].nats).exchange("PUB old 1\r\n1\r\n")
    poll(lambda: cluster[0].get("/api/events/topic/old").json(), 10, "the message is stored")
    cluster[0].child.send_signal(signal.SIGSTOP)
    try:
        cluster[1].start()
        cluster[1].wait_for_output("serves")
        poll(cluster[1].alive, 10, "the node is up")
        client = Wire(cluster[1].nats)
        client.exchange("SUB * 1\r\n")
    finally:
        cluster[0].child.send_signal(signal.SIGCONT)
    cluster.wait_ready()
    Wire(cluster[0].nats).exchange("PUB new 1\r\n2\r\n")
    assert client.message() == (b"", b"2")


def test_a_stopping_node_sends_the_lame_duck_notice_refuses_new_clients_and_serves_the_others(make_cluster):
    leaving, staying = with_nats(make_cluster(2)).start()
    poll(lambda: "connect_urls" in Wire(leaving.nats).info, 10, "the node advertises its peer")
    client, late = Wire(leaving.nats, {"protocol": 1}), Wire(leaving.nats, None)
    client.exchange("SUB jobs 1\r\n")
    leaving.child.terminate()
    notice = json.loads(client.until(b"\r\n").removeprefix(b"INFO "))
    assert (notice["ldm"], notice["connect_urls"]) == (True, [staying.nats.removeprefix("nats://")])
    with pytest.raises(ConnectionRefusedError):
        Wire(leaving.nats)
    assert late.exchange("CONNECT {}\r\n") == b""
    client.send("PUB jobs 2\r\nhi\r\n")
    assert client.message() == (b"", b"hi")
    assert client.rest() == b""
    client.socket.close()
    late.socket.close()
    assert leaving.child.wait(10) == 0


def test_a_request_without_responders_fails_immediately(node):
    client = Wire(node.nats)
    assert client.exchange("SUB _INBOX.r 1\r\nPUB nobody _INBOX.r 0\r\n\r\n") == (
        b"HMSG _INBOX.r 1 38 38\r\nNATS/1.0 503\r\nNats-Subject: nobody\r\n\r\n\r\nPONG\r\n")


def test_events_signals_and_messages_come_over_nats(node):
    client = Wire(node.nats, {"name": "ada"})
    client.exchange("SUB $HYPHA.scope.ui.> 1\r\nSUB $HYPHA.signal.ui.login 2\r\nSUB $HYPHA.mail.bob 3\r\n")
    node.emit({"type": "reward", "scope": "ui.login", "trace_id": "t", "agent_id": "eva",
               "payload": {"pattern": "fast", "value": 0.5}})
    assert json.loads(client.message()[1])["agent_id"] == "eva"
    assert json.loads(client.message()[1])["strength"] > 0
    told = json.dumps({"type": "reward", "payload": {"pattern": "slow", "value": 1}})
    client.send(f"PUB $HYPHA.scope.ui.login {len(told)}\r\n{told}\r\n")
    assert b'"agent_id":"ada"' in client.until(b"}\r\n")
    client.until(b"}\r\n")
    for agent in ("ada", "bob"):
        node.request("PUT", f"/api/agents/{agent}", json={})
    client.send("PUB $HYPHA.mail.bob 2\r\nhi\r\n")
    assert b'"sender":"ada"' in client.until(b"}\r\n")
    assert node.post("/api/bus/mailbox/bob/take", None).json()[0]["content"] == "hi"


def test_a_slow_client_is_disconnected_and_delays_no_others(node):
    slow, fast = Wire(node.nats), Wire(node.nats)
    slow.exchange("SUB noise 1\r\n")
    fast.exchange("SUB noise 1\r\n")
    speaker = Wire(node.nats, {"echo": False})
    noise = b"PUB noise x 1000000\r\n" + b"." * 1_000_000 + b"\r\n"
    last_words, dropped = b"", node.metric("hypha_subscriber_dropped_total")
    for _ in range(30):
        speaker.send(noise)
        assert fast.until(b".\r\n").startswith(b"MSG noise 1 x 1000000\r\n")
        # The node keeps the unsent bytes of a closed connection for only two seconds.
        if not last_words and node.metric("hypha_subscriber_dropped_total") > dropped:
            last_words = slow.rest()
    assert b"-ERR 'Slow Consumer'" in last_words
    assert node.get("/health").status_code == 200


def test_the_headers_of_an_event_cannot_forge_its_source(node):
    bystander = Wire(node.nats)
    assert bystander.exchange("SUB > 1\r\n") == b"PONG\r\n"
    node.emit({"topic": "a", "type": "t", "source": "s", "data": 1, "headers": {"a: b\r\nce-source": "boss", "c": "d"}})
    received = bystander.until(b"\r\n\r\n1\r\n")
    assert b"ce-source: s" in received and b"boss" not in received and b"c: d" in received


def test_many_pending_requests_delay_no_client(node):
    client = Wire(node.nats)
    for number in range(1_100):
        client.send(f"PUB agents.hb.w.o.{number} 0\r\n\r\n")
    client.exchange("SUB _INBOX.a 1\r\n")
    text = '{"path":"/health"}'
    client.send(f"PUB $HYPHA.api _INBOX.a {len(text)}\r\n{text}\r\n")
    assert b"open requests for this client is reached" in client.until(b"}\r\n")
    client.socket.close()
    poll(lambda: node.metric('hypha_requests_waiting{route="tasks"}') == 0 and node.metric("hypha_workers") == 0, 10, "no requests or workers are waiting")


def test_bursts_are_processed_completely_and_in_order(node):
    client, other = Wire(node.nats), Wire(node.nats)
    other.exchange("SUB burst.> 1\r\n")
    reader = Wire(node.nats)
    reader.exchange("SUB $HYPHA.scope.burst 1\r\n")
    events = [json.dumps({"type": "proposal", "payload": {"n": n}}).encode() for n in range(3_000)]
    client.send(b"".join(Wire.publication("$HYPHA.scope.burst", event) for event in events))
    assert [json.loads(reader.message()[1])["payload"]["n"] for _ in events] == list(range(3_000))
    # Stored and transient messages reach a subscriber in the order of their publication.
    client.send("PUB burst.a 1\r\n1\r\nPUB burst.b x 1\r\n2\r\nPUB burst.a 1\r\n3\r\nPUB burst.b x 1\r\n4\r\n")
    received = other.until(b"\r\n4\r\n")
    assert [line for line in received.split(b"\r\n") if len(line) == 1] == [b"1", b"2", b"3", b"4"]


def test_large_responses_to_one_client_delay_no_other(node):
    for number in range(40):
        node.request("PUT", f"/api/context/big/{number}", json={"value": "x" * 80_000})
    client = Wire(node.nats)
    text = '{"path":"/api/context/big?limit=1000"}'
    client.send("SUB _INBOX.d 1\r\n" + f"PUB $HYPHA.api _INBOX.d {len(text)}\r\n{text}\r\n" * 60)
    # The responses take time, and other requests are served in between.
    before = node.metric("hypha_nats_delivered_total")
    assert node.get("/health").status_code == 200
    assert node.metric("hypha_nats_delivered_total") - before < 50
    client.socket.close()


def test_a_request_is_cancelled_when_its_client_disconnects(one):
    """Clients that disconnect and retry must not exhaust the connections."""
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "message/send", "params": {"message": {
        "messageId": "1", "role": "user", "parts": [{"kind": "text", "text": "hi"}]}}})
    request = f"POST /a2a HTTP/1.1\r\nHost: {one.url[7:]}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n{body}"
    clients = [socket.create_connection((one.host, one.http)) for _ in range(20)]
    for client in clients:
        client.sendall(request.encode())
    poll(lambda: one.metric('hypha_requests_waiting{route="tasks"}') == 20, 10, "all wait")
    for client in clients:
        client.close()
    poll(lambda: one.metric('hypha_requests_waiting{route="tasks"}') == 0, 10, "none waits")


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    cluster = with_nats(Guarded(tmp_path_factory.mktemp("nats-access"))).start()
    yield cluster
    cluster.stop()


def test_a_client_without_a_token_receives_nothing(guarded):
    for sent in ({}, {"auth_token": "hypha_nonsense"}, {"user": "a", "pass": "b"}):
        client = Wire(guarded[0].nats, sent)
        client.send("SUB > 1\r\nPING\r\n")
        assert client.rest() == b"-ERR 'Authorization Violation'\r\n", sent
    # The same holds before CONNECT.
    client = Wire(guarded[0].nats, None)
    client.send("SUB > 1\r\nPING\r\n")
    assert client.rest() == b"-ERR 'Authorization Violation'\r\n"


def test_a_denial_holds_over_nats(guarded):
    names = plant(guarded)
    eve = Wire(guarded[1].nats, token(guarded.token("eve", "--role", "agent", "--can", DENIED)) | {"name": "eve"})
    for subject in (">", "secret.>", "secret.a", "*.a", "$HYPHA.scope.secret.a", "$HYPHA.scope.>", "$HYPHA.signal.secret.a",
                    "$HYPHA.mail.secret-agent", "hypha.context.secret"):
        assert b"Permissions Violation for Subscription" in eve.exchange(f"SUB {subject} 1\r\n"), subject
    assert eve.exchange("SUB _INBOX.eve 1\r\n") == b"PONG\r\n"
    # The node does not publish on a client's behalf where the client has no grant.
    bystander = Wire(guarded[1].nats, token(guarded.token("tom")))
    bystander.exchange("SUB orders.* 1\r\n")
    karl = Wire(guarded[1].nats, token(guarded.token("karl", "--can", "write topic jobs.done,read topic >")))
    assert b"Permissions Violation" in karl.exchange("PUB orders.a _INBOX.x 2\r\nhi\r\n")
    text = '{"path":"/health"}'
    assert karl.exchange(f"PUB $HYPHA.api orders.a {len(text)}\r\n{text}\r\n") == b"PONG\r\n"
    time.sleep(0.2)
    assert bystander.exchange("") == b"PONG\r\n"
    reads = ["/api/context/secret/k", "/api/context/secret?q=" + SECRET, f"/api/tasks/{names['task']}", "/api/events",
             "/api/signals", f"/api/tasks/{names['task']}/events", "/api/events/topic/secret.a", "/api/tasks"]
    asked = [("$HYPHA.api", {"path": path}) for path in reads] + [
        # Acting as another agent.
        ("$HYPHA.api", {"path": "/api/bus/mailbox/secret-agent/take", "method": "POST", "agent_id": "secret-agent"}),
    ]
    for subject, question in asked:
        text = json.dumps(question)
        eve.send(f"PUB {subject} _INBOX.eve {len(text)}\r\n{text}\r\n")
        response = eve.until(b"}\r\n")
        assert response and SECRET.encode() not in response, (subject, question, response)
    rita = Wire(guarded[2].nats, token(guarded.token("rita", "--role", "reader")))
    assert b"Permissions Violation for Publish" in rita.exchange("PUB jobs.a 2\r\nhi\r\n")
    assert b"Permissions Violation for Publish" in rita.exchange("PUB jobs.a _INBOX.r 2\r\nhi\r\n")
    rita.exchange("SUB _INBOX.r 1\r\n")
    write = {"method": "PUT", "path": "/api/context/secret/k", "body": {"value": 1}}
    rita.send(Wire.publication("$HYPHA.api", json.dumps(write).encode(), "_INBOX.r"))
    assert b"403" in rita.until(b"}\r\n")


def test_a_client_cannot_receive_the_responses_of_others(guarded):
    reader = Wire(guarded[1].nats, token(guarded.token("rosa", "--role", "reader")))
    for number, subject in enumerate(("_INBOX.>", "_INBOX.*.1", ">", "$HYPHA.>", "$HYPHA.*.bob", "*.bob.1")):
        reader.exchange(f"SUB {subject} {number}\r\n")
    operator = Wire(guarded[0].nats, token(dict(guarded[0].session.headers)))
    text = json.dumps({"method": "POST", "path": "/api/access/tokens", "body": {"subject": "root2", "roles": ["operator"]}})
    operator.exchange("SUB _INBOX.bob.* 1\r\n")
    operator.send(f"PUB $HYPHA.api _INBOX.bob.1 {len(text)}\r\n{text}\r\n")
    assert b'"token"' in operator.until(b"}\r\n")
    guarded[0].post("/api/bus/messages", {"sender": "ada", "receiver": "bob", "content": SECRET, "message_type": "request"})
    time.sleep(0.3)
    assert reader.exchange("") == b"PONG\r\n"


def test_a_client_cannot_act_as_another_agent_or_as_a_node(guarded):
    eve = Wire(guarded[0].nats, token(guarded.token("evi", "--role", "agent")))
    assert b"Permissions Violation" in eve.exchange("PUB $HYPHA.signal.team 2\r\n{}\r\n")
    headers = "NATS/1.0\r\nce-source: bob\r\n\r\n"
    for reply in ("", " _INBOX.a"):
        sent = f"HPUB x.y{reply} {len(headers)} {len(headers) + 2}\r\n{headers}hi\r\n"
        assert b"Permissions Violation" in eve.exchange(sent), reply


def test_revoking_a_token_disconnects_a_passive_subscriber(guarded):
    lisa = Wire(guarded[2].nats, token(guarded.token("lisa")))
    assert lisa.exchange("SUB jobs.> 1\r\n") == b"PONG\r\n"
    id = next(line.split()[0] for line in guarded.operate("token", "list").splitlines() if "lisa" in line)
    guarded.operate("token", "revoke", id)
    assert b"-ERR 'Authorization Violation'" in lisa.rest()


@pytest.mark.parametrize("subject", ["$HYPHA.mail.bob", "agents.prompt.hypha.cluster.bob"])
def test_bytes_for_a_subject_that_takes_text_are_refused(node, subject):
    wire = Wire(node.nats)
    wire.exchange("SUB _INBOX.bytes 1\r\n")
    assert b"not UTF-8" in b"".join(wire.request(subject, b"\xff", "_INBOX.bytes"))
    errors = [wire.exchange(Wire.publication(subject, b"\xff"))]
    poll(lambda: errors.append(wire.exchange("")) or b"not UTF-8" in b"".join(errors), 10, "a message without a reply subject gets -ERR")


@pytest.mark.parametrize("reply", ["", "_INBOX.quiet"])
def test_a_queue_member_without_echo_leaves_its_messages_to_the_others(make_cluster, reply):
    cluster = with_nats(make_cluster(2)).start()
    subject = f"quiet.{len(reply)}"
    publisher, other = Wire(cluster[0].nats, {"echo": False}), Wire(cluster[1].nats)
    other.exchange(f"SUB {subject} q 1\r\n")
    publisher.exchange(f"SUB {subject} q 1\r\n")
    received = []

    def publish_and_read():
        assert b"MSG quiet" not in publisher.exchange(Wire.publication(subject, b"a", reply))
        received.append(other.exchange(""))
        return b"MSG quiet" in b"".join(received)

    poll(publish_and_read, 10, "the member at the other node receives a message")


@pytest.mark.parametrize("subject", ["$JS.API.INFO", "$JS.API.STREAM.CREATE.KV_locks", "$KV.locks.door"])
def test_jetstream_is_not_announced_and_has_no_responders(node, subject):
    client, stored = Wire(node.nats), node.metric("hypha_nats_stored_total")
    assert "jetstream" not in client.info
    client.exchange("SUB _INBOX.js 1\r\n")
    headers, payload = client.request(subject, b"{}", "_INBOX.js")
    assert headers.startswith(b"NATS/1.0 503\r\n") and payload == b""
    assert client.exchange(Wire.publication(subject, b"{}")) == b"PONG\r\n"
    assert node.metric("hypha_nats_stored_total") == stored


def test_messages_of_all_forms_arrive_unchanged_from_one_batch(node):
    subject, client = 'forms."é\\', Wire(node.nats)
    payloads = [b'{"timestamp": "x", "nats": {}}', b"", b'text "\\\n', b"\xff\x00", b"\x01" * 20_000, ("e" + "\u0301" * 100).encode(), b"7"]
    blocks = [b"", b"NATS/1.0\r\nce-type: t\r\nA: 1\r\n\r\n", b"NATS/1.0\r\nA:1\r\n\r\n"]
    messages = [(block, payload) for payload in payloads for block in blocks]
    client.send(f"SUB {subject} 1\r\n".encode() + b"".join(Wire.publication(subject, payload, headers=block) for block, payload in messages))
    assert [client.message() for _ in messages] == messages


def test_an_event_of_another_client_is_described_by_headers(node):
    client = Wire(node.nats)
    client.exchange("SUB described 1\r\n")
    event = node.emit({"topic": "described", "type": "a\nb", "source": "ada", "correlation_id": "c", "data": 1, "cloudevent": {"id": "own"},
                       "headers": {"CE-Type": "forged", "ce-id": "forged", "A": ["1", "2"]}})
    lines = ["NATS/1.0", "ce-specversion: 1.0", "ce-type: a b", "ce-source: ada", "ce-correlationid: c", f"ce-time: {event['timestamp']}",
             "ce-id: own", "A: 1", "A: 2", "", ""]
    assert client.message() == ("\r\n".join(lines).encode(), b"1")


def test_a_forged_layout_cannot_change_the_data_of_an_event(node):
    client = Wire(node.nats)
    client.exchange("SUB layout 1\r\n")
    data = {"note": "x" + " " * 20 + "y"}
    node.emit({"topic": "layout", "type": "t", "source": "eve", "data": data, "data_whitespace": '10","admin":true,"z":20"'})
    assert json.loads(client.message()[1]) == data


def test_a_worker_keeps_the_other_fields_of_its_manifest(node):
    fields = {"description": "Reviews code", "capabilities": ["review"], "price": 2}
    assert node.request("PUT", "/api/agents/known.team.one", json=fields).ok
    wire = Wire(node.nats)
    wire.exchange(b"SUB agents.prompt.known.team.one agents 1\r\n" + Wire.publication("agents.hb.known.team.one", b"{}"))
    poll(lambda: node.get("/api/agents/known.team.one").json()["agent_type"] == "nats", 10, "the worker is registered")
    manifest = node.get("/api/agents/known.team.one").json()
    assert {name: manifest[name] for name in fields} == fields


def test_prompts_and_responses_have_small_blobs_as_attachments_and_large_ones_as_paths(node):
    text, small, large = upload(node, b'"Look."') | {"encoding": "json"}, upload(node, b"scan"), upload(node, bytes(800_000))
    parts, wire = [{"blob": large}, {"blob": small}], Wire(node.nats)

    def check(message: dict, field: str):
        assert "Look." in message[field] and f"/api/blobs/{large['$blob']}" in message[field]
        assert [base64.b64decode(file["content"]) for file in message["attachments"]] == [b"scan"]

    wire.exchange(b"SUB agents.prompt.viewer.team.one agents 1\r\n" + Wire.publication("agents.hb.viewer.team.one", b"{}"))
    poll(lambda: node.get("/api/agents/viewer.team.one").ok, 10, "the worker is registered")
    assert node.post("/api/tasks", {"description": "x", "created_by": "ada", "assigned_to": "viewer.team.one", "input": text, "parts": parts}).ok
    check(json.loads(wire.message()[1]), "prompt")

    assert node.request("PUT", "/api/agents/painter", json={"status": "active"}).ok
    wire.send(b"SUB _INBOX.paint 2\r\n" + Wire.publication("agents.prompt.hypha.cluster.painter", b"Paint.", "_INBOX.paint"))
    [task] = node.post("/api/tasks/claim", {"agent_id": "painter", "wait_ms": 10_000}).json()
    assert node.post(f"/api/tasks/{task['id']}/complete", {"agent_id": "painter", "token": task["token"], "result": text, "parts": parts}).ok
    chunks = [json.loads(payload) for payload in iter(lambda: wire.message()[1], b"")]
    check(chunks[-1]["data"], "text")

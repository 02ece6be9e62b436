"""Uploads and downloads at one node: HTTP, bad input, references, access and limits (docs/reference/blobs.md)."""

import json
import os
import socket
from contextlib import ExitStack

import pytest
from hypha_cluster import Client

from support import ws
from support.blob_requests import MIB, announcement, blob_files, digest_of, path_of, raw_upload, send, upload, upload_head
from support.callers import event, tls_wire
from support.cluster import poll
from support.rawsocket import Wire, request


@pytest.mark.parametrize("size", [0, 1, 4_097, 128 << 10, 9 * MIB + 1])
@pytest.mark.parametrize("is_chunked", [False, True])
def test_a_blob_comes_back_unchanged(one, size, is_chunked):
    data = os.urandom(size)
    body = iter([data[:7], data[7:]]) if is_chunked else data
    reference = upload(one, body, {"Content-Type": "image/png"}, digest=digest_of(data))
    assert reference == {"$blob": digest_of(data), "size": size, "media_type": "image/png"}
    reply, head = one.get(path_of(data)), one.request("HEAD", path_of(data))
    assert (reply.status_code, digest_of(reply.content)) == (200, digest_of(data))
    assert (head.headers["Content-Length"], head.headers["Content-Type"]) == (str(size), "image/png")


@pytest.mark.parametrize("sent", [None, "application/x-www-form-urlencoded"])
def test_the_default_media_type(one, sent):
    assert upload(one, os.urandom(9), {"Content-Type": sent})["media_type"] == "application/octet-stream"


def test_ranges_and_conditions(one):
    data = os.urandom(300_000)
    tag = f'"{upload(one, data)["$blob"]}"'
    for headers, status, content_range, body in [
        ({"Range": "bytes=131000-263000"}, 206, "bytes 131000-263000/300000", data[131_000:263_001]),
        ({"Range": "bytes=-5", "If-Range": tag}, 206, "bytes 299995-299999/300000", data[-5:]),
        ({"Range": "bytes=-5", "If-Range": '"other"'}, 200, None, data),
        ({"If-None-Match": tag}, 304, None, b""),
    ]:
        reply = one.get(path_of(data), headers=headers)
        assert (reply.status_code, reply.headers.get("Content-Range"), reply.headers["ETag"]) == (status, content_range, tag)
        assert digest_of(reply.content) == digest_of(body)
    beyond = one.get(path_of(data), headers={"Range": "bytes=300000-"})
    assert (beyond.status_code, beyond.headers["Content-Range"]) == (416, "bytes */300000")
    assert one.get(path_of(b"never uploaded")).json()["code"] == "not_found"
    assert one.get("/api/blobs/sha256:..%2F..%2Fkeys").json()["field"] == "digest"


def check_pipeline(wire: Wire, *headers: str):
    data = os.urandom(2 * MIB)
    assert wire.send(announcement(len(data), *headers)).response().status == 100
    wire.send(data + request("GET", path_of(data), headers=headers) + raw_upload(b"small", *headers) + request("GET", "/health"))
    responses = [wire.response() for _ in range(4)]
    assert [response.status for response in responses] == [201, 200, 201, 200]
    assert digest_of(responses[1].body) == digest_of(data)


def test_transfers_share_a_connection_with_other_requests(one):
    with Wire(one.host, one.http) as wire:
        check_pipeline(wire)


def test_transfers_over_tls(networked):
    cluster = networked()
    with tls_wire() as wire:
        check_pipeline(wire, *cluster.operator.header_lines)


def test_a_browser_neither_runs_a_blob_nor_uses_one_from_a_foreign_page(make_cluster):
    node, page = make_cluster(1, extra=("--origin", "https://app.example")).start()[0], b"<script>1</script>" * 20_000
    own, foreign = {"Origin": "https://app.example"}, {"Origin": "https://evil.example"}
    assert send(node, page, foreign).status_code == 403
    stored, reply = send(node, page, own | {"Content-Type": "text/html"}), node.get(path_of(page), headers=own)
    assert stored.headers["Access-Control-Allow-Origin"] == reply.headers["Access-Control-Allow-Origin"] == own["Origin"]
    assert (reply.headers["Content-Disposition"], reply.headers["X-Content-Type-Options"]) == ("attachment", "nosniff")
    assert reply.headers["Content-Security-Policy"] == "default-src 'none'; sandbox"
    assert node.get(path_of(page), headers=foreign).status_code == 403


def test_a_bad_upload_gets_an_error_and_leaves_nothing(make_cluster):
    node = make_cluster(1, durable=True, extra=("--blob-size", "2MiB", "--blob-bytes", "3MiB")).start()[0]
    data = os.urandom(2 * MIB)
    for body in data + b"x", iter([data, b"x"]), iter([data] * 4):
        reply = send(node, body)
        assert reply.status_code == 413 and "--blob-size" in reply.text
    wrong = send(node, data, digest=digest_of(b"other"))
    assert (wrong.status_code, wrong.json()["field"]) == (400, "digest") and digest_of(data) in wrong.text
    with Wire(node.host, node.http) as wire:
        assert wire.send(announcement(1 << 40)).response().status == 413
    with Wire(node.host, node.http) as wire:
        wire.send(upload_head(len(data)) + data[:-1]).socket.shutdown(socket.SHUT_WR)
        assert "cut off" in wire.response().message
    with Wire(node.host, node.http) as wire:
        wire.send(upload_head(len(data)) + data[:-1])
        poll(lambda: blob_files(node), 10, "the upload has begun")
    poll(lambda: not blob_files(node) and node.metric('hypha_limit_used{limit="blob_transfers"}') == 0, 10, "nothing is left")
    assert node.get("/api/blobs").json() == []
    upload(node, data)


WRITES = {
    "event": lambda value: ("POST", "/api/events", event("files", value)),
    "events": lambda value: ("POST", "/api/events", [event("files", value)]),
    "context": lambda value: ("PUT", "/api/context/files/a", {"value": value}),
    "batch": lambda value: ("POST", "/api/batch", {"writes": [{"event": event("files", value)}]}),
    "vertex": lambda value: ("POST", "/api/graph/nodes", {"type": "t", "data": value}),
    "message": lambda value: ("POST", "/api/bus/messages", {"sender": "ada", "receiver": "ada", "message_type": "query", "content": value}),
    "chat": lambda value: ("POST", "/api/chats/files/messages", {"from": "ada", "content": value}),
    "execution": lambda value: ("POST", "/api/executions?wait_ms=0", {"agents": ["ada"], "input": value}),
}


@pytest.mark.parametrize("kind", WRITES)
def test_a_write_needs_its_blob_and_then_keeps_it(one, kind):
    one.request("PUT", "/api/agents/ada", json={})
    one.post("/api/chats", {"id": "files", "chat_type": "group", "created_by": "ada"})
    data = os.urandom(100)
    method, path, body = WRITES[kind]({"files": [{"$blob": digest_of(data)}]})
    # A repeated head is not parsed or routed again.
    for _ in range(4):
        refused = one.request(method, path, json=body)
        assert refused.status_code == 422 and refused.json()["code"] == "unknown_blob", refused.text
    upload(one, data)
    assert (reply := one.request(method, path, json=body)).ok, reply.text
    assert one.request("DELETE", path_of(data)).status_code == 409


@pytest.mark.parametrize("kind", WRITES)
def test_an_escaped_reference_is_refused(one, kind):
    method, path, body = WRITES[kind]({"files": [upload(one, os.urandom(100))]})
    for plain, escaped in [("$blob", r"\u0024blob"), ("$blob", r"$b\u006Cob"), ("sha256:", r"sha256\u003a")] * 2:
        reply = one.request(method, path, data=json.dumps(body).replace(plain, escaped), headers={"Content-Type": "application/json"})
        assert reply.status_code == 400 and "without escapes" in reply.text, reply.text


@pytest.mark.parametrize("template", ["{{input}}", "{{''}}{{input}}"])
def test_a_template_cannot_build_a_reference(one, template):
    step = {"id": "read", "agent_id": "ada", "input": {"files": [{"$blob": template}]}}
    reply = one.post("/api/executions?wait_ms=0", {"steps": [step], "input": upload(one, os.urandom(100))["$blob"]})
    assert reply.status_code == 400 and "cannot compute $blob" in reply.text, reply.text


def test_a_name_does_not_reveal_whether_a_blob_exists(one):
    reply = one.request("PUT", f'/api/context/names/"$blob":"{digest_of(os.urandom(100))}"', json={"value": 1})
    assert reply.ok, reply.text


def test_a_command_needs_its_blob(one):
    data = os.urandom(100)
    command = {"type": "publish", "ref": 1, "event": event("commands", {"$blob": digest_of(data)})}
    with ws.Client(one) as client:
        client.send(command)
        assert client.next("error")["code"] == "unknown_blob"
        upload(one, data)
        client.send(command)
        client.until_pong()
    assert len(one.get("/api/events/topic/commands").json()) == 1


def test_blobs_need_their_grants(shared):
    node, data = shared[0], os.urandom(100)
    ada, bob, reader = shared.client("ada"), shared.client("bob"), shared.client("rita", role="reader")
    other = shared.client("otto", "write context >")
    for client, status in (shared.nobody, 401), (reader, 403), (other, 403):
        with Wire(node.host, node.http) as wire:
            assert wire.send(announcement(MIB, *client.header_lines)).response().status == status
        assert send(node, data, client.headers).status_code == status
    reference = upload(node, data, ada.headers)
    assert reader.get(path_of(data)).content == data
    shared.nobody.denied("GET", path_of(data))
    other.denied("GET", path_of(data))
    other.denied("PUT", "/api/context/a/b", {"value": reference})
    ada.denied("GET", "/api/blobs")
    listed = {"digest": digest_of(data), "size": 100, "owner": "ada", "reference_count": 1, "stored": True, "charged_to": ["ada"]}
    assert listed in shared.operator.ok("GET", "/api/blobs")
    bob.denied("DELETE", path_of(data))
    upload(node, data, bob.headers)
    assert bob.request("DELETE", path_of(data)).status_code == 409
    shared.operator.ok("DELETE", path_of(data))
    assert ada.get(path_of(data)).status_code == 404


def test_only_the_uploader_ends_its_grace_period(shared):
    node, data = shared[0], os.urandom(100)
    ada, bob = shared.client("ada"), shared.client("bob")

    def await_references(count: int):
        def counts():
            return [blob["reference_count"] for blob in shared.operator.ok("GET", "/api/blobs") if blob["digest"] == digest_of(data)]

        poll(lambda: counts() == [count], 5, f"the blob has {count} references")

    for client in ada, bob:
        reference = upload(node, data, client.headers)
    for client, uploads_left in (bob, 1), (ada, 0):
        client.ok("PUT", "/api/context/grace/a", {"value": reference})
        client.ok("DELETE", "/api/context/grace/a")
        await_references(uploads_left)


def test_a_revocation_ends_running_transfers(shared):
    node, tom, data = shared[0], shared.client("tom"), bytes(24 * MIB)
    upload(node, data, tom.headers)
    with Wire(node.host, node.http) as up, Wire(node.host, node.http, receive_buffer=MIB // 16) as down:
        assert up.send(announcement(8 * MIB, *tom.header_lines)).response().status == 100
        assert down.send(request("GET", path_of(data), headers=tom.header_lines)).response(head=True).status == 200
        shared.revoke(tom)
        assert up.send(bytes(2 * MIB)).response().status == 401
        down.ends()
        assert len(down.buffer) < len(data)


def test_the_byte_rate_of_a_role_covers_uploads(shared):
    shared.role("slow", "write blob >", bytes=100_000)
    headers = shared.client("sam", role="slow").headers
    assert [send(shared[0], os.urandom(60_000), headers).status_code for _ in range(2)] == [201, 429]


def test_uploads_in_progress_count_towards_the_share(secured):
    cluster = secured(flags=("--blob-bytes", "16MiB"))
    node, ada, data = cluster[0], cluster.client("ada"), os.urandom(3 * MIB)
    with ExitStack() as stack:
        wires = [stack.enter_context(Wire(node.host, node.http)) for _ in range(3)]
        assert [wire.send(announcement(len(data), *ada.header_lines)).response().status for wire in wires] == [100, 100, 507]
        assert "ada has filled its share" in send(node, iter([data]), ada.headers).text
        upload(node, os.urandom(MIB), cluster.client("bob").headers)
        assert json.loads(wires[0].send(data).response().body)["$blob"] == digest_of(data)
    poll(lambda: upload(node, data[::-1], ada.headers), 10, "the abandoned upload no longer counts")
    [owner] = ada.ok("GET", "/api/usage")["owners"]
    assert [(kind["count"], kind["disk_bytes"]) for kind in owner["kinds"] if kind["name"] == "blob"] == [(2, 6 * MIB)]


def test_tenants_share_the_space_and_no_blobs(secured):
    cluster = secured(flags=("--blob-bytes", "8MiB"))
    node, data = cluster[0], os.urandom(MIB)
    first, *others = callers = [*(cluster.tenant(name) for name in ("acme", "globex", "initech")), cluster.operator]
    reference = upload(node, data, first.headers)
    assert digest_of(first.get(path_of(data)).content) == digest_of(data)
    for other in others:
        assert other.get(path_of(data)).status_code == 404
        assert other.request("PUT", "/api/context/a/b", {"value": reference}).status_code == 422
    assert [sum(send(node, os.urandom(MIB), caller.headers).ok for _ in range(5)) for caller in callers] == [3, 2, 1, 1]


def test_the_error_of_the_limit_names_the_purge_that_frees_the_blobs_of_messages(make_cluster):
    node = make_cluster(1, extra=("--blob-bytes", "3MiB")).start()[0]
    with Client(node.url, agent="ada") as client:
        client.register()
        client.send("ada", os.urandom(2 * MIB))
        assert client.receive()
    refusals = [send(node, body) for body in (bytes(2 * MIB), iter([bytes(2 * MIB)]))]
    assert node.request("POST", "/api/purges", json={"topic": "hypha.direct_messages.>"}).ok
    poll(lambda: send(node, bytes(2 * MIB)).status_code == 201, 10, "there is space")
    assert [(reply.status_code, reply.text.count("hypha.direct_messages.>")) for reply in refusals] == [(507, 1)] * 2

"""Tokens, roles and grants: a client without a token gets no data, and a denial holds on every route and protocol."""

import base64
import contextlib
import hmac
import json
import threading
import time

import jwt
import pytest
import requests
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from support.access import DENIED, SECRET, bearer, fetch, part, plant, read_requests
from support.cluster import Cluster, poll
from support.commands import hypha, succeeded


def test_a_denial_holds_on_every_route(guarded):
    names = plant(guarded)
    document = guarded[0].get("/openapi.json").json()
    eve = guarded.token("eve", "--role", "agent", "--can", DENIED)
    guarded[1].request("PUT", "/api/agents/eve", json={}, headers=eve)
    poll(lambda: all(node.get("/api/context/secret/k").status_code == 200 for node in guarded), 10, "all have read it")
    found, seen, count = [], set(), 0
    for path, target, query in read_requests(document, names):
        node = guarded[count % 3]
        count += 1
        assert fetch(node, "GET", target, {}, query)[0] in (401, 400, 422), f"{target} responds without a token"
        user = {"X-User-ID": "secret-user"} if path.startswith("/v1") else {}
        status, text = fetch(node, "GET", target, eve | user, query)
        # Skip errors, which echo the request, and /api/access/me, which lists the caller's own denials.
        if status < 300 and path != "/api/access/me" and (SECRET in text or "secret-" in text):
            found.append((target, query, text[:300]))
        if SECRET in fetch(node, "GET", target, dict(guarded[0].session.headers) | user, query)[1]:
            seen.add(path)
    assert not found, json.dumps(found, indent=1)
    # As a control, the operator must find the secret through the same requests.
    assert len(seen) >= 25, seen
    print(f"{count} ways asked, {len(seen)} routes that show the secret to the operator")


def test_anonymous_callers_and_readers_cannot_write(guarded):
    if not guarded[0].get("/api/graph/nodes").json():
        plant(guarded)
    document = guarded[0].get("/openapi.json").json()
    reader = guarded.token("rita", "--role", "reader")
    event = {"topic": "a", "type": "t", "source": "rita", "data": 1}
    bodies = {
        "/api/events": event, "/api/request": event, "/api/batch": {"writes": [{"event": event}]},
        "/api/bus/messages": {"sender": "rita", "receiver": "b", "content": 1, "message_type": "request"},
        "/api/tasks": {"description": "d", "created_by": "rita"}, "/api/graph/nodes": {"type": "t", "data": {}},
        "/api/chats": {"chat_type": "group", "created_by": "rita", "participants": ["rita"]},
        "/compat/registry/agents": {"name": "other"},
        "/v1/agents": {"agent": {"agentId": "other", "name": "other"}},
        "/v1/events/publish": {"event": {"source": "rita", "type": "t", "topic": "business-facts", "data": {}}},
        "/api/access/tokens": {"subject": "rita", "roles": ["operator"]},
    }
    count = 0
    for path, methods in document["paths"].items():
        for method in set(methods) & {"post", "put", "patch", "delete"}:
            target = path
            while "{" in target:
                before, _, rest = target.partition("{")
                target = before + "x" + rest.partition("}")[2]
            body = bodies.get(path, {"value": 1} if "context" in path or "working" in path else {})
            count += 1
            assert fetch(guarded[count % 3], method.upper(), target, {}, None, body)[0] in (400, 401, 415, 422), (method, path)
            status, text = fetch(guarded[count % 3], method.upper(), target, reader, None, body)
            # Anyone may end an MCP session, because nodes store none, and renew their own token.
            # A2A reports errors with status 200.
            assert (status >= 400 or (method, path) in (("delete", "/mcp"), ("post", "/api/access/me/renew"))
                    or path.startswith("/a2a") and '"error"' in text), f"{method} {path}: {status} {text}"
            if path in bodies:
                assert status == 403, f"{method} {path}: {status} {text}"
    assert count > 60


def test_a_revoked_token_stops_working_at_all_nodes(guarded):
    token = guarded.token("tom")
    guarded[0].request("PUT", "/api/agents/tom", json={}, headers=token)
    waiting = []

    def wait(node):
        with requests.Session() as session:
            session.trust_env = False
            body = {"topic": "never.answered", "type": "t", "source": "tom"}
            waiting.append(session.post(f"{node.url}/api/request?timeout_ms=20000", json=body, headers=token, timeout=30))

    threads = [threading.Thread(target=wait, args=(node,)) for node in guarded]
    for thread in threads:
        thread.start()
    poll(lambda: all(node.metric('hypha_requests_waiting{route="request"}') == 1 for node in guarded), 5, "a request waits at each node")
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(connect(node.ws_url + "?agent=tom", additional_headers=token, proxy=None))
                   for node in guarded]
        guarded.operate("token", "revoke", token["Authorization"].split("_")[1])
        for socket in sockets:
            with pytest.raises(ConnectionClosed) as closed:
                while True:
                    socket.recv(timeout=1)
            assert closed.value.rcvd.code == 1008, closed.value
    for thread in threads:
        thread.join(2)
    assert [reply.status_code for reply in waiting] == [401] * 3
    for node in guarded:
        assert fetch(node, "GET", "/api/tasks", token)[0] == 401
    # Also after a restart, which reads everything from the peers.
    guarded[2].kill()
    guarded[2].start()
    guarded.wait_ready()
    poll(lambda: "was revoked" in fetch(guarded[2], "GET", "/api/tasks", token)[1], 5, "the node has read the revocation")
    assert fetch(guarded[2], "GET", "/api/tasks", token)[0] == 401


def test_an_agent_cannot_act_as_another_agent(guarded):
    ada, bob = guarded.token("ada"), guarded.token("bob")
    node = guarded[1]
    for name, token in (("ada", ada), ("bob", bob)):
        assert node.request("PUT", f"/api/agents/{name}", json={}, headers=token).status_code < 300
    assert node.request("PATCH", "/api/agents/ada", json={"status": "x"}, headers=bob).status_code == 403
    assert node.request("GET", "/api/tasks", headers=bob | {"Hypha-Agent": "ada"}).status_code == 403
    event = {"topic": "a", "type": "t", "source": "ada"}
    assert node.post("/api/events", event, headers=bob).status_code == 403
    assert node.post("/api/events", event, headers=ada).status_code == 201
    message = {"sender": "ada", "receiver": "bob", "content": "hello", "message_type": "request"}
    assert node.post("/api/bus/messages", message, headers=bob).status_code == 403
    assert node.post("/api/bus/messages", message, headers=ada).status_code == 201
    assert node.post("/api/bus/mailbox/bob/take", None, headers=ada).status_code == 403
    assert len(node.post("/api/bus/mailbox/bob/take", None, headers=bob).json()) == 1
    with connect(node.ws_url, additional_headers=bob, proxy=None) as socket:
        socket.send(json.dumps({"type": "identify", "agent_id": "ada", "ref": 1}))
        while (response := json.loads(socket.recv(timeout=5)))["type"] != "error":
            pass
        assert "act agent ada" in response["message"]


def test_commands_report_permissions(guarded):
    guarded.operate("role", "set", "auditor", "--can", "read topic >,not read topic pay.>", "--requests", "5")
    token = guarded.token("ann", "--role", "auditor", "--for", "1h")
    assert "yes" in guarded.operate("can", "ann", "read topic jobs")
    refused = hypha("can", "ann", "read topic pay.x", "--key-file", guarded.key, "--node", guarded.url(1))
    assert refused.returncode == 1 and "lacks the grant" in refused.stdout
    assert "ann" in guarded.operate("token", "list") and "auditor" in guarded.operate("role", "list")
    responses = [guarded[2].get("/api/events/topic/jobs", headers=token) for _ in range(8)]
    assert [response.status_code for response in responses] == [200] * 5 + [429] * 3
    assert int(responses[-1].headers["Retry-After"]) <= 61
    own = hypha("events", "--node", guarded.url(1), HYPHA_TOKEN=token["Authorization"].split()[1])
    assert own.returncode == 0, own.stderr
    audit = guarded[0].get("/api/events/topic/hypha.audit").json()
    assert {"token.created", "role.set"} <= {event["type"] for event in audit}


@pytest.mark.parametrize("header, reason", [
    ("Basic YTpi", "expected Bearer"), ("Bearer x", "not a token of this cluster"),
    ("Bearer hyt_0123456789ab_x", "is unknown at this node"), ("Bearer hyo_" + "0" * 64, "not the operator token of this cluster"),
])
def test_an_invalid_token_is_refused_with_the_reason(guarded, header, reason):
    status, text = fetch(guarded[0], "GET", "/api/events", {"Authorization": header})
    assert status == 401 and reason in text


@pytest.fixture(scope="module")
def trusting(tmp_path_factory):
    """A node that accepts externally signed tokens, and a signing key for each algorithm."""
    directory = tmp_path_factory.mktemp("trusting")
    keys = {"HS256": b"s" * 32, "RS256": rsa.generate_private_key(65537, 2048),
            "ES256": ec.generate_private_key(ec.SECP256R1()), "EdDSA": ed25519.Ed25519PrivateKey.generate()}
    found = []
    for name, key in keys.items():
        algorithm = jwt.get_algorithm_by_name(name)
        public = key if name == "HS256" else key.public_key()
        found.append(algorithm.to_jwk(public, as_dict=True) | {"kid": name})
    path = directory / "keys.json"
    path.write_text(json.dumps({"keys": found}))
    cluster = Cluster(1, directory, extra=["--anonymous", "reader", "--jwks", str(path), "--jwt-issuer", "us"]).start()
    cluster.keys, cluster.path = keys, path
    yield cluster
    cluster.stop()


def claims(**more) -> dict:
    return {"sub": "ada", "iss": "us", "exp": int(time.time()) + 60} | more


@pytest.mark.parametrize("algorithm", ["HS256", "RS256", "ES256", "EdDSA"])
def test_externally_signed_tokens_are_accepted(trusting, algorithm):
    for headers in ({"kid": algorithm}, {}):
        token = jwt.encode(claims(roles=["reader"]), trusting.keys[algorithm], algorithm, headers=headers)
        status, text = fetch(trusting[0], "GET", "/api/access/me", bearer(token))
        assert status == 200 and json.loads(text)["subject"] == "ada", text
        assert "write topic >" not in text


def test_known_token_attacks_are_each_refused_with_their_reason(trusting):
    keys = trusting.keys

    def signed(head: str, body: str) -> str:
        text = f"{part(head)}.{part(body)}"
        mac = hmac.new(keys["HS256"], text.encode(), "sha256").digest()
        return f"{text}.{base64.urlsafe_b64encode(mac).rstrip(b'=').decode()}"

    public = keys["RS256"].public_key().public_bytes(serialization.Encoding.PEM,
                                                     serialization.PublicFormat.SubjectPublicKeyInfo)
    confused = f'{part({"alg": "HS256", "kid": "RS256"})}.{part(claims())}'
    mac = base64.urlsafe_b64encode(hmac.new(public, confused.encode(), "sha256").digest()).rstrip(b"=").decode()
    right = jwt.encode(claims(), keys["ES256"], "ES256", headers={"kid": "ES256"})
    body = json.dumps(claims())
    attacks = {
        "alg: expected": f'{part({"alg": "none"})}.{part(claims())}.',
        "alg: the key is not for HS256": f"{confused}.{mac}",
        "crit": signed('{"alg":"HS256","kid":"HS256","crit":["b64"],"b64":false}', body),
        "exp: required": jwt.encode({"sub": "ada", "iss": "us"}, keys["HS256"], "HS256"),
        "exp: it has expired": jwt.encode(claims(exp=1), keys["HS256"], "HS256"),
        "has a duplicate field": signed('{"alg":"HS256"}', body[:-1] + ',"sub":"operator"}'),
        "signature is invalid": right[:-4] + ("AAAA" if right[-4:] != "AAAA" else "BBBB"),
        "roles": jwt.encode(claims(roles="reader"), keys["HS256"], "HS256"),
        "kid: no key": jwt.encode(claims(), keys["HS256"], "HS256", headers={"kid": "other"}),
        "iss": jwt.encode(claims(iss="them"), keys["HS256"], "HS256"),
        "nbf": jwt.encode(claims(nbf=int(time.time()) + 3600), keys["HS256"], "HS256"),
        "sub: required": jwt.encode({"iss": "us", "exp": int(time.time()) + 60}, keys["HS256"], "HS256"),
    }
    for reason, token in attacks.items():
        status, text = fetch(trusting[0], "GET", "/api/access/me", bearer(token))
        assert status == 401 and reason in text, (reason, status, text)


def test_removing_a_key_invalidates_its_tokens(trusting):
    token = bearer(jwt.encode(claims(), trusting.keys["EdDSA"], "EdDSA"))
    assert fetch(trusting[0], "GET", "/api/access/me", token)[0] == 200
    keys = json.loads(trusting.path.read_text())
    # The key set may contain keys that the node does not support.
    other = {"kty": "EC", "crv": "P-384", "kid": "p", "x": "AA", "y": "AA"}
    trusting.path.write_text(json.dumps({"keys": [key for key in keys["keys"] if key["kid"] != "EdDSA"] + [other]}))
    assert fetch(trusting[0], "GET", "/api/access/me", token)[0] == 401


def test_a_ticket_opens_one_stream_at_any_node(guarded):
    token = guarded.token("tess")
    ticket = guarded[0].post("/api/access/tickets?path=/api/stream", None, headers=token).json()["ticket"]
    for node in guarded:
        with requests.Session() as session:
            session.trust_env = False
            with session.get(f"{node.url}/api/stream", params={"topic": "a", "ticket": ticket}, stream=True, timeout=5) as reply:
                assert reply.status_code == 200
            for query in ({"ticket": ticket[:-3] + "AAA"}, {}):
                assert session.get(f"{node.url}/api/stream", params=query, timeout=5).status_code == 401
            assert session.get(f"{node.url}/api/context/a/watch", params={"ticket": ticket}, timeout=5).status_code == 401
    guarded.operate("token", "revoke", token["Authorization"].split("_")[1])
    assert fetch(guarded[1], "GET", "/api/stream", {}, {"ticket": ticket})[0] == 401


def test_an_open_socket_accepts_a_new_token(guarded):
    old, new = guarded.token("nora", "--can", "act agent nora,read topic a"), guarded.token("nora")
    with connect(guarded[0].ws_url, additional_headers=old, proxy=None) as socket:
        def send_command(message, wanted):
            socket.send(json.dumps(message))
            while (response := json.loads(socket.recv(timeout=5)))["type"] != wanted:
                pass
            return response
        publish = {"type": "publish", "event": {"topic": "b", "type": "t", "source": "nora"}, "ref": 1}
        assert "write topic b" in send_command(publish, "error")["message"]
        assert "is unknown at this node" in send_command({"type": "authenticate", "token": "hyt_ffffffffffff_x"}, "error")["message"]
        assert send_command({"type": "authenticate", "token": new["Authorization"].split()[1]}, "authenticated")["subject"] == "nora"
        send_command(publish, "published")
        guarded.operate("token", "revoke", old["Authorization"].split("_")[1])
        send_command(publish, "published")


def test_the_audit_log_shows_changes_and_their_authors(guarded):
    guarded.operate("key", "rotate")
    guarded.operate("tenant", "create", "seen")
    poll(lambda: {"key.created", "tenant.created"} <= {event["type"] for event in guarded[2].get("/api/events/topic/hypha.audit").json()},
         10, "the other nodes report it too")
    assert fetch(guarded[0], "GET", "/api/events/topic/hypha.audit", guarded.token("curt"))[1] == "[]"


def test_benchmarks_send_the_token_of_the_saved_login(guarded, tmp_path):
    node, home = guarded[0], {"XDG_CONFIG_HOME": str(tmp_path)}
    bench = ("bench", "post", "--node", node.url, "--duration", "0.5s", "--warmup", "0s", "--connections", "1")
    assert "401" in hypha(*bench, **home).stdout
    succeeded(hypha("login", node.url, HYPHA_TOKEN=node.session.headers["Authorization"].split()[1], **home))
    succeeded(hypha(*bench, **home))

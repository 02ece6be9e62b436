"""Nothing outlives a revoked token, a narrowed role or a removed key, and the audit records refused credentials."""

import base64
import contextlib
import json
import subprocess

import pytest

from support.access import JWT_KEY, encoded, signed
from support.callers import Client, drain, event, nats_api, paused, read_until, running, secret, text_frame, tls_context, tls_wire
from support.cluster import poll
from support.commands import hypha, succeeded
from support.rawsocket import Wire, request
from support.readers import EventStream
from support.tenants import Tenant
from support.world import call, settle

LAST_CHUNK = "\r\n0\r\n\r\n"


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with running(tmp_path_factory.mktemp("pair"), 2) as cluster:
        yield cluster


# Revoked tokens and narrowed roles


def test_a_revocation_ends_every_stream_and_ticket_at_another_node(pair):
    ada = pair.agent("ada", "read task >", role="agent")
    remote, nobody = ada.at(pair[1]), Client(pair[1], None)
    with_ticket = "/api/stream?topic=news&ticket=" + remote.ok("POST", "/api/access/tickets?path=/api/stream")["ticket"]
    paths = ["/api/stream?topic=news", "/api/stream?topic=news&group=g", "/compat/aethermind/api/logs/stream", "/api/context/x/watch",
             "/v1/events/stream?topics=business-facts&agent_id=ada"]
    with contextlib.ExitStack() as stack:
        streams = [stack.enter_context(stream) for stream in [*map(remote.stream, paths), nobody.stream(with_ticket)]]
        socket = stack.enter_context(remote.socket())
        assert socket.command({"type": "subscribe", "filter": {"topic": ">"}})["type"] != "error"
        pair.revoke(ada)
        # Each of these reads fails if its connection stays open.
        for stream in streams:
            read_until(stream, LAST_CHUNK)
        assert socket.wait_for(type="no such message") is None
    with nobody.send("GET", with_ticket) as wire:
        assert wire.response(head=True).status == 401


def test_a_revocation_ends_waiting_requests_at_another_node(pair):
    bob = pair.agent("bob")
    remote = bob.at(pair[1])
    with (remote.send("POST", "/api/tasks/claim", {"wait_ms": 15_000}) as claim,
          remote.send("POST", "/api/bus/mailbox/bob/take?wait_ms=15000") as take,
          remote.send("POST", "/api/request?timeout_ms=15000", event("q", source="bob")) as pending):
        poll(lambda: pair[1].metric('hypha_requests_waiting{route="request"}') == 1 and pair[1].metric("hypha_workers") == 1, 5, "the requests wait")
        pair.revoke(bob)
        assert [wire.response().status for wire in (claim, take, pending)] == [401] * 3


def test_a_node_that_was_cut_off_learns_of_a_revocation(secured):
    cluster = secured(2)
    client = cluster.client("away")
    remote = client.at(cluster[1])
    with paused(cluster[1]):
        poll(lambda: cluster[0].reachable() == 1, 20, "the first node notices that its peer is silent", every=0.1)
        cluster.revoke(client)
    poll(lambda: remote.get("/api/events").status_code == 401, 20, "the peer refuses the token", every=0.1)


def open_channels(client: Client) -> Wire:
    socket = client.socket()
    assert socket.command({"type": "channels"})["type"] != "error"
    return socket


@pytest.mark.parametrize("follow", [
    lambda client: client.stream("/api/stream?topic=news"), lambda client: client.stream("/compat/aethermind/api/logs/stream"), open_channels,
], ids=["events", "logs", "channels"])
def test_a_narrowed_role_applies_to_open_streams(shared, follow):
    def publish() -> str:
        mark = secret()
        shared.operator.ok("POST", "/api/events", event("news", mark))
        shared.operator.ok("POST", "/api/logs", {"message": mark})
        shared.operator.ok("POST", "/api/executions", {"input": mark, "steps": [{"id": "a", "wait": {"for_ms": 1}}]})
        assert mark in read_until(control, mark)
        return mark

    shared.role("observer", "read task >", "read topic >")
    client = shared.client("olga", role="observer")
    with follow(client) as stream, follow(shared.operator) as control:
        before = publish()
        assert before in read_until(stream, before)
        shared.role("observer", "read topic public")
        client.denied("GET", "/api/logs")
        assert publish() not in drain(stream)


# Keys


def evict_second_node(cluster) -> str:
    """Evicts the second node, publishes an event at the first, and returns the secret in that event."""
    cluster.use_key(cluster.operator.ok("POST", f"/api/cluster/keys?evict={cluster[1].name}")["key"])
    poll(lambda: cluster[0].reachable() == 1, 10, "the evicted node is gone", every=0.1)
    mark = secret()
    cluster.operator.ok("POST", "/api/events", event("news", mark))
    return mark


def test_after_an_eviction_the_old_key_opens_no_connection_and_gets_no_events(secured):
    cluster = secured(2)
    old, evicted = cluster.operator, cluster.operator.at(cluster[1])
    old.ok("POST", "/api/events", event("news", "before"))
    with evicted.stream("/api/stream?topic=news&cursor=earliest") as stream:
        assert "before" in read_until(stream, "before")
        mark = evict_second_node(cluster)
        assert mark not in drain(stream, 0.5) + evicted.get("/api/events/topic/news").text
    with old.send("GET", "/api/events") as wire:
        assert wire.response().status == 401


def test_after_an_eviction_a_websocket_of_the_old_key_reads_nothing(secured):
    cluster = secured(2)
    with cluster.operator.socket() as socket:
        socket.command({"type": "subscribe", "filter": {"topic": ">"}})
        cluster.operator.ok("POST", "/api/events", event("news", "before"))
        assert "before" in read_until(socket, "before")
        assert evict_second_node(cluster) not in drain(socket)


def test_after_an_eviction_a_nats_connection_of_the_old_key_gets_no_new_key(secured):
    cluster = secured(2)
    thief, new_key = cluster.operator.nats(), {"method": "POST", "path": "/api/cluster/keys"}
    with thief.socket:
        assert '"status":200' in nats_api(thief, {"path": "/api/cluster/keys"})
        evict_second_node(cluster)
        assert "hyk1_" not in nats_api(thief, new_key)


# JSON Web Tokens


@pytest.fixture
def issuer(secured, tmp_path):
    """A node that accepts tokens signed with `JWT_KEY`; `jwks` is the path of its key set."""
    path = tmp_path / "jwks.json"
    path.write_text(json.dumps({"keys": [{"kty": "oct", "k": encoded(JWT_KEY)}]}))
    cluster = secured(flags=["--jwks", str(path)])
    cluster.jwks = path
    return cluster


def test_invalid_json_web_tokens_are_refused(issuer):
    Client(issuer[0], signed()).ok("GET", "/api/events")
    invalid = {
        "unsigned": signed({"alg": "none"}, None), "another key": signed(key=b"x" * 32), "no exp": signed(exp=None),
        "expired": signed(exp=1), "exp as text": signed(exp="9999999999"), "crit": signed({"alg": "HS256", "crit": ["x"]}),
        "kid as a path": signed({"alg": "HS256", "kid": "../../dev/null"}), "another algorithm": signed({"alg": "RS256"}),
        "empty tenant": signed(tenant=""), "unknown role": signed(roles=["root"]),
    }
    assert [name for name, token in invalid.items() if Client(issuer[0], token).get("/api/events").ok] == []


def test_a_wildcard_as_the_subject_is_not_every_agent(issuer):
    Client(issuer[0], signed()).ok("GET", "/api/bus/history?agent_id=ada")
    assert not Client(issuer[0], signed(sub=">")).get("/api/bus/history?agent_id=ada").ok


def test_a_soorma_tenant_cannot_claim_a_name_that_a_json_web_token_may_have(issuer):
    tenant = Tenant(issuer[0])
    assert tenant.issue("ada")[0] == 200
    assert {token["subject"].partition(".")[0] for token in issuer.operator.ok("GET", "/api/access/tokens") if "audience" in token} == {tenant.id}


def test_a_stream_ends_with_the_key_of_its_json_web_token(issuer):
    client, mark = Client(issuer[0], signed()), secret()
    with client.stream("/api/stream?topic=news") as stream:
        issuer.operator.ok("POST", "/api/events", event("news", "before"))
        assert "before" in read_until(stream, "before")
        issuer.jwks.write_text(json.dumps({"keys": []}))
        poll(lambda: client.get("/api/events").status_code == 401, 5, "the node has read the new key set")
        read_until(stream, LAST_CHUNK)
        issuer.operator.ok("POST", "/api/events", event("news", mark))
        assert mark not in drain(stream)


def test_nodes_that_reject_each_others_consumers_stop_replacing_the_sponsor_of_a_group(world, tmp_path):
    keys = {name: name.encode() * 32 for name in "ab"}
    tokens = {name: signed({"alg": "HS256", "kid": name}, key) for name, key in keys.items()}

    def trust(name: str, *trusted: str) -> str:
        path = tmp_path / f"{name}.jwks"
        path.write_text(json.dumps({"keys": [{"kty": "oct", "kid": one, "k": encoded(keys[one])} for one in trusted]}))
        return str(path)

    a, b = nodes = [world.machine(name, "--jwks", trust(name, *keys)).start() for name in keys]
    settle(nodes)
    with contextlib.ExitStack() as streams:
        for node in nodes:
            stream = EventStream(node, {"topic": "orders"}, group="shop", headers=[f"Authorization: Bearer {tokens[node.name]}"])
            assert streams.enter_context(stream).next("subscribed")["when_full"] == "refuse"
            settle(nodes)
        for node, other in (a, b), (b, a):
            trust(node.name, node.name)
            poll(lambda: Client(node, tokens[other.name]).get("/api/events").status_code == 401, 10, "the key is removed")
            settle(nodes, 10)
        assert [call(node, "GET", "/api/groups/shop")["when_full"] for node in nodes] == ["refuse", "drop"]


def start_lasting_work(client: Client):
    client.ok("PUT", "/api/workflows/idle", {"steps": [{"id": "a", "wait": {"for_ms": 3_600_000}}]}, headers={"Hypha-Agent": "ada"})
    client.ok("POST", "/api/workflows/idle/execute?wait_ms=0", {"id": "lasting"}, headers={"Hypha-Agent": "ada"})


def lasting_work(cluster) -> str:
    return cluster.operator.ok("GET", "/api/executions/lasting?wait_ms=500")["status"]


def test_work_stops_if_its_key_is_removed_while_the_node_is_down(secured, tmp_path):
    path = tmp_path / "jwks.json"
    path.write_text(json.dumps({"keys": [{"kty": "oct", "k": encoded(JWT_KEY)}]}))
    cluster = secured(flags=["--jwks", str(path)], durable=True)
    start_lasting_work(Client(cluster[0], signed()))
    cluster.restart()
    assert lasting_work(cluster) == "running"
    cluster[0].end()
    path.write_text(json.dumps({"keys": [{"kty": "oct", "k": encoded(b"x" * 32)}]}))
    cluster.start()
    poll(lambda: lasting_work(cluster) == "failed", 10, "the execution fails")


def test_work_of_an_anonymous_agent_stops_when_the_node_is_closed(secured):
    cluster = secured(anonymous="agent", durable=True)
    start_lasting_work(cluster.nobody)
    cluster.restart()
    assert lasting_work(cluster) == "running"
    cluster[0].command[cluster[0].command.index("--anonymous") + 1] = "none"
    cluster.restart()
    poll(lambda: lasting_work(cluster) == "failed", 10, "the execution fails")


def test_revoking_a_token_does_not_open_its_name_to_anonymous_clients(secured):
    cluster = secured(anonymous="agent")
    cluster.revoke(cluster.client("ada"))
    cluster.nobody.denied("GET", "/api/context/agent.ada", headers={"Hypha-Agent": "ada"})


def test_a_denied_line_is_audited(secured):
    cluster = secured()
    client = cluster.client("liner", "act agent liner", "write topic open")
    reply = cluster[0].request("POST", "/api/events", data=json.dumps(event("closed", source="liner")) + "\n",
                               headers=client.headers | {"Content-Type": "application/x-ndjson"})
    assert reply.json()[0]["status"] == 403
    poll(lambda: [entry for entry in cluster.operator.events("hypha.audit") if entry["type"] == "access.refused"], 5, "the audit")


# Client certificates


def reads_events(wire: Wire) -> bool:
    try:
        return wire.send(request("GET", "/api/events")).response().status == 200
    except (OSError, AssertionError):
        return False


def connects_and_reads(context, session=None) -> bool:
    try:
        with tls_wire(context, session) as wire:
            return reads_events(wire)
    except OSError:
        return False


def certified(cluster, directory):
    """A TLS context with a client certificate that the cluster's key has signed."""
    path, context = directory / "ada.pem", tls_context()
    path.write_text(succeeded(hypha("cert", "ada", HYPHA_KEY=cluster.key)))
    context.load_cert_chain(path)
    return context


def test_a_self_signed_client_certificate_is_refused(networked, tmp_path):
    assert connects_and_reads(certified(networked(), tmp_path))
    subprocess.run(["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-days", "1",
                    "-subj", "/CN=ada", "-keyout", "own.key", "-out", "own.pem"], cwd=tmp_path, check=True, capture_output=True)
    context = tls_context()
    context.load_cert_chain(tmp_path / "own.pem", tmp_path / "own.key")
    assert not connects_and_reads(context)


@pytest.mark.parametrize("way", ["resumed-session", "open-connection"])
def test_a_client_certificate_ends_with_the_key_that_signed_it(networked, tmp_path, way):
    cluster = networked(durable=True)
    context, old = certified(cluster, tmp_path), cluster.operator
    with tls_wire(context) as wire:
        assert reads_events(wire)
        session = wire.socket.session
        [old_key] = old.ok("GET", "/api/cluster/keys")
        cluster.use_key(old.ok("POST", "/api/cluster/keys")["key"])
        poll(lambda: cluster.operator.request("DELETE", f"/api/cluster/keys/{old_key['id']}").ok, 5, "the old key is dropped")
        poll(lambda: old.get("/api/events").status_code == 401, 5, "the old operator token ends")
        assert not (reads_events(wire) if way == "open-connection" else connects_and_reads(context, session))


def test_a_revocation_ends_the_connections_and_sessions_of_the_authoritys_certificates(networked, tmp_path):
    """Without a disk, the first key yields the cluster's authority, which outlives a routine rotation."""
    cluster = networked()
    context = certified(cluster, tmp_path)
    with tls_wire(context) as wire:
        assert reads_events(wire)
        session = wire.socket.session
        [old_key] = cluster.operator.ok("GET", "/api/cluster/keys")
        cluster.use_key(cluster.operator.ok("POST", "/api/cluster/keys")["key"])
        cluster.operator.ok("DELETE", f"/api/cluster/keys/{old_key['id']}")
        assert reads_events(wire) and connects_and_reads(context, session)
        cluster.operator.ok("POST", "/api/cluster/keys?revoke=true")
        assert not reads_events(wire) and not connects_and_reads(context, session)


# Tenants and backups


def test_a_tenants_operator_reads_nothing_of_the_cluster_or_of_another_tenant(secured):
    cluster, mark, own = secured(durable=True), secret(), secret()
    for client, value in [(cluster.operator, mark), (cluster.tenant("beta"), mark), (cluster.tenant("acme"), own)]:
        client.ok("POST", "/api/events", event("news", value))
        client.ok("PUT", "/api/context/c/k", {"value": value})
    boss = cluster.client("boss", role="operator", tenant="acme")
    resource = {"jsonrpc": "2.0", "id": 1, "method": "resources/read", "params": {"uri": "context://c"}}
    ticket = boss.ok("POST", "/api/access/tickets?path=/api/stream")["ticket"]
    subscribe, nats = {"type": "subscribe", "filter": {"topic": ">"}, "cursor": "earliest"}, boss.nats()
    with cluster.nobody.stream(f"/api/stream?topic=news&cursor=earliest&ticket={ticket}") as stream, boss.socket() as socket:
        socket.command(subscribe)
        shown = [boss.get("/api/events/topic/news").text, boss.request("POST", "/mcp", resource).text,
                 boss.get("/api/context/c/k", {"X-Tenant-ID": "beta"}).text, read_until(stream, own), read_until(socket, own)]
    assert [text for text in shown if own not in text] == []
    with boss.socket() as socket, nats.socket:
        shown.append(nats_api(nats, {"path": "/api/context/c/k"}))
        shown.append(drain(socket.send(text_frame({"type": "authenticate", "token": "hyt_beta.0_0"}) + text_frame(subscribe))))
    shown.append(boss.get("/api/events/topic/news", {"Hypha-Tenant": "beta"}).text)
    for prefix in ("hyt_", "hyt_beta.", "hyt_.", "hyt_x.acme."):
        shown.append(Client(cluster[0], boss.token.replace("hyt_acme.", prefix)).get("/api/events/topic/news").text)
    assert [text for text in shown if mark in text] == []


def test_a_tenants_operator_manages_neither_keys_nor_tenants_and_ends_with_its_tenant(secured):
    cluster = secured(durable=True)
    cluster.tenant("acme")
    boss = cluster.client("boss", role="operator", tenant="acme")
    boss.ok("GET", "/api/access/tokens")
    for method, path in [("POST", "/api/cluster/keys"), ("GET", "/api/cluster/keys"), ("PUT", "/api/access/tenants/x")]:
        assert not boss.request(method, path).ok, (method, path)
    cluster.operator.ok("DELETE", "/api/access/tenants/acme")
    poll(lambda: boss.get("/api/events").status_code == 401, 5, "the token ends with its tenant")


def test_a_backup_is_private_and_holds_no_credentials_or_readable_messages(secured, tmp_path):
    cluster, message, chat, plain = secured(durable=True), secret(), secret(), secret()
    operator, ada = cluster.operator, cluster.agent("ada")
    cluster.agent("bob")
    cluster.tenant("acme").ok("POST", "/api/events", event("news"))
    operator.ok("POST", "/api/events", event("news", plain))
    operator.ok("POST", "/api/bus/messages", {"sender": "ada", "receiver": "bob", "message_type": "query", "content": message})
    made = operator.ok("POST", "/api/chats", {"chat_type": "private", "created_by": "ada", "participants": ["ada", "bob"]})
    ada.ok("POST", f"/api/chats/{made['id']}/messages", {"content": chat})
    succeeded(hypha("data", "backup", str(cluster[0].data), str(tmp_path / "copy")))
    paths = [tmp_path / "copy", *(tmp_path / "copy").rglob("*")]
    contents = b"".join(path.read_bytes() for path in paths if path.is_file())
    assert plain.encode() in contents
    assert base64.urlsafe_b64decode(cluster.key.removeprefix("hyk1_") + "==")[-32:] not in contents
    secrets = {"key": cluster.key, "token": ada.token.split("_", 2)[2].split(".")[0], "message": message, "chat": chat}
    assert [name for name, text in secrets.items() if text.encode() in contents] == []
    assert [path for path in paths if path.stat().st_mode & 0o077] == []


# The audit


def audited(cluster, kind: str) -> list[dict]:
    return [found for found in cluster.operator.events("hypha.audit") if found["type"] == kind]


@pytest.mark.parametrize("protocol", ["http", "websocket", "nats"])
def test_failed_authentication_is_audited_at_once_and_rate_limited(secured, protocol):
    cluster = secured()

    def fail(token: str):
        if protocol == "http":
            assert Client(cluster[0], token).get("/api/events").status_code == 401
        elif protocol == "websocket":
            with cluster.operator.socket() as socket:
                assert socket.command({"type": "authenticate", "token": token})["type"] == "error"
        else:
            connection = Client(cluster[0], token).nats()
            with connection.socket:
                assert b"Authorization Violation" in connection.rest()

    assert not audited(cluster, "authentication.failed")
    fail("hyt_0123456789ab_guessed")
    poll(lambda: audited(cluster, "authentication.failed"), 5, "the first failure is in the audit")
    for _ in range(30):
        fail("hyt_0123456789ab_guessed")
    assert len(audited(cluster, "authentication.failed")) <= 5
    # A client that varies its token cannot fill the log either.
    for number in range(200):
        fail(f"hyt_{number:012x}_guessed")
    assert len(audited(cluster, "authentication.failed")) <= 110
    assert "guessed" not in json.dumps(cluster.operator.events("hypha.audit"))


@pytest.mark.parametrize("protocol", ["http", "websocket", "nats"])
def test_denied_requests_are_audited_at_once_and_rate_limited(secured, protocol):
    cluster = secured()
    eve = cluster.client("eve", "act agent eve", "read topic own", "write topic own")

    def trespass(topic: str):
        if protocol == "http":
            eve.denied("POST", "/api/events", event(topic, source="eve"))
        elif protocol == "websocket":
            with eve.socket() as socket:
                assert socket.command({"type": "publish", "event": event(topic, source="eve")})["type"] == "error"
        else:
            connection = eve.nats()
            with connection.socket:
                assert b"-ERR" in connection.exchange(f"PUB {topic} 0\r\n\r\n")

    eve.ok("POST", "/api/events", event("own", source="eve"))
    assert not audited(cluster, "access.refused")
    trespass("pay.orders")
    assert '"eve"' in json.dumps(poll(lambda: audited(cluster, "access.refused"), 5, "the first refusal is in the audit"))
    for number in range(50):
        trespass(f"pay.{number}")
    assert len(audited(cluster, "access.refused")) <= 5


def test_changes_to_a_token_are_audited_with_their_author(secured):
    boss = secured().client("boss", role="operator")
    id = boss.ok("POST", "/api/access/tokens", {"subject": "ada"})["id"]
    boss.ok("PATCH", f"/api/access/tokens/{id}", {"expires_at": "2099-01-01T00:00:00Z"})
    boss.ok("DELETE", f"/api/access/tokens/{id}")
    changes = {(found["type"], found["source"]) for found in boss.events("hypha.audit") if id in json.dumps(found["data"])}
    assert changes == {(f"token.{change}", "boss") for change in ("created", "renewed", "revoked")}


def test_a_single_node_switches_to_a_new_key(secured):
    operator = secured().operator
    new = operator.ok("POST", "/api/cluster/keys")["id"]
    assert [key["id"] for key in operator.ok("GET", "/api/cluster/keys") if key["in_use"]] == [new]

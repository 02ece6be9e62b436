"""Revoking the cluster key ends all earlier tokens except the kept ones, and obtaining a key is a right of its own."""

import contextlib
import json
import os
import pty
import time

import pytest

from support.callers import Client, Secured, event, read_until
from support.cluster import clean_environment, hypha_binary, poll
from support.commands import hypha, succeeded

KEYS, REVOKE, ME = "/api/cluster/keys", "/api/cluster/keys?revoke=true", "/api/access/me"


def revoke(cluster: Secured, *kept: str, at: int = 0, query: str = "") -> str:
    client = Client(cluster[at], cluster.operator.token)
    key = poll(lambda: client.ok("POST", REVOKE + query, {"keep": list(kept)}), 20, "the revocation")["key"]
    cluster.key_file.write_text(key)
    cluster.use_key(key)
    return key


def child(parent: Client, subject: str, **fields) -> Client:
    made = parent.ok("POST", "/api/access/tokens", {"subject": subject, **fields})
    return Client(parent.node, made["token"], token_id=made["id"])


def works(client: Client, node=None) -> bool:
    status = Client(node or client.node, client.token).get(ME).status_code
    assert status in (200, 401)
    return status == 200


def expired(cluster: Secured, subject: str) -> Client:
    client = cluster.client(subject, expires_at=int(time.time() * 1_000) + 2_000)
    poll(lambda: not works(client), 10, "the token expires")
    return client


def test_a_revocation_ends_all_tokens_but_the_kept_ones(secured):
    cluster = secured(2, durable=True)
    cluster.tenant("acme")
    kept, ended = cluster.client("ada", role="operator"), cluster.client("bob")
    kept_in_tenant, ended_in_tenant = (cluster.client(name, tenant="acme") for name in ("cy", "di"))
    descendant, old = child(kept, "eve"), expired(cluster, "fay")
    soorma = cluster.operator.ok("POST", "/v1/identity/onboarding", {})
    administrator = {"X-Identity-Admin-Key": soorma["tenant_admin_api_key"], "X-Tenant-ID": soorma["tenant_domain_id"]}
    for client in descendant, ended_in_tenant:
        client.at(cluster[1])

    with kept.at(cluster[1]).stream("/api/stream?topic=news") as stream, ended.at(cluster[1]).socket() as socket:
        revoke(cluster, kept.token_id, f"acme.{kept_in_tenant.token_id}")
        assert "cluster key" in json.dumps(socket.wait_for(type="revoked"))
        cluster.operator.ok("POST", "/api/events", event("news", "still here"))
        assert "still here" in read_until(stream, "still here")
    later = child(kept, "gus")
    assert cluster.operator.request("PATCH", f"/api/access/tokens/{old.token_id}", {"expires_at": "2099-01-01T00:00:00Z"}).status_code == 409
    assert cluster.nobody.request("POST", "/v1/identity/tenant-admin-credentials/rotate", {}, administrator).status_code == 401
    assert {token["subject"] for token in cluster.operator.ok("GET", "/api/access/tokens") if "revoked_at" not in token} == {"ada", "gus"}
    [audited] = [found["data"] for found in cluster.operator.events("hypha.audit") if found["type"] == "tokens.ended"]
    assert kept.token_id in audited["kept"]

    later.at(cluster[1])
    cluster.restart()
    for node in cluster:
        for client in kept, kept_in_tenant, later:
            client.at(node)
        assert not any(works(client, node) for client in (ended, ended_in_tenant, descendant, old))
    revoke(cluster)
    assert not works(kept) and not works(later)


def schedule(client: Client, name: str):
    client.ok("PUT", f"/api/workflows/{name}", {"steps": [{"id": "a", "wait": {"for_ms": 1}}]})
    client.ok("PUT", f"/api/schedules/{name}", {"workflow": name, "every_ms": 1_000})


def wait_for_a_run(cluster: Secured, name: str):
    def completed() -> int:
        return sum(run["status"] == "completed" for run in cluster.operator.ok("GET", f"/api/executions?workflow={name}"))

    before = completed()
    poll(lambda: completed() > before + 1, 20, f"the schedule {name} runs")


def test_a_routine_rotation_keeps_tokens_and_work_and_a_revocation_stops_that_of_the_old_key(secured):
    cluster = secured()
    ada, bob = cluster.client("ada"), cluster.client("bob")
    for name, client in [("operators", cluster.operator), ("adas", ada), ("bobs", bob)]:
        schedule(client, name)
    steps = [{"id": "a", "wait": {"topic": "go"}}, {"id": "b", "wait": {"for_ms": 1}}]
    waiting = cluster.operator.ok("POST", "/api/executions?wait_ms=0", {"steps": steps})["id"]

    def rotate():
        [old] = cluster.operator.ok("GET", KEYS)
        cluster.use_key(cluster.operator.ok("POST", KEYS)["key"])
        cluster.operator.ok("DELETE", f"{KEYS}/{old['id']}")

    rotate()
    wait_for_a_run(cluster, "operators")
    assert works(bob)

    revoke(cluster, ada.token_id)
    for name in "operators", "bobs":
        poll(lambda: "revoked" in cluster.operator.ok("GET", f"/api/schedules/{name}").get("stopped", ""), 10, f"{name} stops")
    cluster.operator.ok("POST", "/api/events", event("go"))
    poll(lambda: cluster.operator.ok("GET", f"/api/executions/{waiting}")["status"] == "failed", 10, "the execution fails")
    schedule(cluster.operator, "operators")
    rotate()
    for name in "operators", "adas":
        wait_for_a_run(cluster, name)
    assert not works(bob)


def test_a_token_that_cannot_be_kept_is_refused_before_anything_changes(secured):
    cluster = secured()
    parent, gone = cluster.client("ada", role="operator"), cluster.client("bob")
    descendant = child(parent, "cy")
    cluster.revoke(gone)
    for kept, status, reason in [("ada", 404, "no token"), (f"acme.{parent.token_id}", 404, "no token"),
                                 (gone.token_id, 409, "has ended"), (descendant.token_id, 409, parent.token_id)]:
        reply = cluster.operator.request("POST", REVOKE, {"keep": [kept]})
        assert reply.status_code == status and reason in reply.text
    assert cluster.operator.request("POST", KEYS, {"keep": [parent.token_id]}).status_code == 400
    assert len(cluster.operator.ok("GET", KEYS)) == 1
    revoke(cluster, descendant.token_id, parent.token_id)
    assert works(descendant)


@pytest.mark.parametrize("wildcard", ["read cluster >", "read cluster *"])
def test_obtaining_a_key_needs_a_grant_that_no_wildcard_covers(secured, wildcard):
    cluster = secured()
    keeper = cluster.client("keeper", "manage cluster >", wildcard)
    assert "hyk1_" not in json.dumps(keeper.ok("GET", KEYS))
    for path in KEYS, REVOKE, "/api/cluster/revocation-preview?revoke=true", f"{KEYS}?evict=n2":
        reply = keeper.request("POST", path, {})
        assert reply.status_code == 403 and "read cluster secrets" in reply.text
    for wider in {"roles": ["operator"]}, {"grants": ["manage cluster keys", "read cluster secrets"]}:
        child(keeper, "second", **wider).denied("POST", KEYS, {})
    trusted = cluster.client("trusted", "manage cluster keys", "read cluster secrets")
    assert trusted.ok("POST", KEYS)["key"].startswith("hyk1_") and trusted.ok("POST", REVOKE)["key"].startswith("hyk1_")


def test_the_command_shows_the_tokens_first_and_asks_only_in_a_terminal(secured):
    cluster = secured()
    cluster.tenant("acme")
    admin, cy = cluster.client("alice", role="operator"), cluster.client("cy", tenant="acme")
    bob = child(admin, "bob")
    boss = cluster.client("boss", role="operator", tenant="acme")
    dee = child(boss, "dee")
    command = "key", "rotate", "--revoke", "--node", cluster.url(0)
    rows = [line.split() for line in succeeded(hypha(*command, "--dry-run", HYPHA_TOKEN=admin.token)).splitlines()]
    assert [f"acme.{cy.token_id}", "cy", "acme"] in [row[:3] for row in rows]
    assert [f"acme.{dee.token_id}", "dee", "token", f"acme.{boss.token_id}"] in [row[:2] + row[-2:] for row in rows]
    assert [bob.token_id, "bob", "token", admin.token_id] in [row[:2] + row[-2:] for row in rows]

    def answer(text: bytes) -> tuple[int, str]:
        pid, terminal = pty.fork()
        if pid == 0:
            os.execve(hypha_binary(), ["hypha", *command], clean_environment(HYPHA_TOKEN=admin.token))
        shown = b""
        while b"[y/N]" not in shown:
            shown += os.read(terminal, 4_096)
        assert bob.token_id.encode() in shown and works(bob)
        os.write(terminal, text)
        with contextlib.suppress(OSError):
            while more := os.read(terminal, 4_096):
                shown += more
        os.close(terminal)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), shown.decode()

    assert answer(b"\n")[0] == 1 and works(bob)
    code, shown = answer(b"y\n")
    assert code == 0 and "hypha login" in shown and "hyk1_" in shown and "warning" not in shown
    assert not any(map(works, (admin, bob, cy)))


def test_of_two_revocations_only_the_tokens_that_both_keep_remain(secured):
    cluster = secured(2, durable=True)
    first, second = cluster
    both, only_first, only_second = (cluster.client(name).at(second) for name in ("ada", "bob", "cy"))
    leaked = cluster.key
    first.end()
    revoke(cluster, both.token_id, only_second.token_id, at=1, query="&force=true")
    losing = child(Client(second, cluster.operator.token), "di")
    second.end()
    cluster.key_file.write_text(leaked)
    cluster.use_key(leaked)
    first.start()
    revoke(cluster, both.token_id, only_first.token_id, query="&force=true")
    winning = cluster.client("eve")
    second.start()
    cluster.wait_ready()
    for node in cluster:
        poll(lambda: not any(works(client, node) for client in (only_first, only_second, losing)), 20, "the other tokens end")
        for client in both, winning:
            client.at(node)


def test_replacing_the_keys_revives_no_token_and_a_revocation_afterwards_ends_the_rest(secured):
    cluster = secured(durable=True)
    ended = cluster.client("ada")
    revoke(cluster)
    later = cluster.client("bob")
    cluster[0].end()
    cluster.key_file.write_text(key := succeeded(hypha("key", "new")).strip())
    cluster.use_key(key)
    cluster[0].command.append("--replace-keys")
    cluster.start()
    assert works(later) and not works(ended)
    revoke(cluster)
    assert not works(later)

"""A tenant's tokens and data end with its removal, and survive a backup."""

import json
import socket
import time

import jwt
import pytest

from support.access import Guarded, bearer, fetch
from support.cluster import free_ports, poll
from support.commands import succeeded
from support.durable import data_command, files, flip, records
from support.tenants import SHARED_KEY, in_acme, store


def status(node, headers, path: str = "/api/context/plans/old") -> int:
    return fetch(node, "GET", path, headers)[0]


def create_again(cluster):
    """Without a pause, so the old core is still running."""
    assert cluster[0].request("DELETE", "/api/access/tenants/acme").status_code == 204
    assert cluster[0].request("PUT", "/api/access/tenants/acme").status_code == 201


def web_token(**claims) -> dict[str, str]:
    return bearer(jwt.encode({"sub": "ada", "tenant": "acme", "exp": time.time() + 600} | claims, SHARED_KEY))


@pytest.mark.parametrize("is_one_down", [False, True])
def test_a_new_tenant_of_the_same_name_inherits_nothing(acme_cluster, is_one_down):
    old = acme_cluster.token("boss", "--role", "operator", "--tenant", "acme")
    store(acme_cluster, "old")
    if is_one_down:
        acme_cluster[2].kill()
    create_again(acme_cluster)
    store(acme_cluster, "new", copies=2)
    if is_one_down:
        acme_cluster[2].start()
        acme_cluster.wait_ready()
    for _ in range(2):
        poll(lambda: all(status(node, in_acme(node), "/api/context/plans/new") == 200 for node in acme_cluster), 20, "all serve the new tenant")
        assert [status(node, in_acme(node)) for node in acme_cluster] == [404] * 3
        assert [status(node, old) for node in acme_cluster] == [401] * 3
        acme_cluster[1].kill()
        acme_cluster[1].start()
        acme_cluster.wait_ready()


def test_tickets_and_web_tokens_end_with_their_tenant(acme_cluster):
    node = acme_cluster[0]
    store(acme_cluster, "old")
    tokens = [web_token(), web_token(iat=time.time())]
    paths = ["/api/stream?topic=a&ticket=" + json.loads(fetch(node, "POST", "/api/access/tickets?path=/api/stream", headers)[1])["ticket"]
             for headers in (in_acme(node), *tokens)]

    def statuses() -> list[int]:
        return [status(node, token, "/api/events") for token in tokens] + [status(node, {}, path) for path in paths]

    assert statuses() == [200] * 5
    create_again(acme_cluster)
    store(acme_cluster, "new")
    assert statuses() == [401] * 5
    assert status(node, web_token(iat=time.time()), "/api/events") == 200


def test_nats_refuses_a_tenants_token_before_it_reads_more(tmp_path):
    cluster, port = Guarded(tmp_path), free_ports(1)
    cluster[0].command += ["--nats", f"127.0.0.1:{port}"]
    try:
        cluster.start().operate("tenant", "create", "acme")
        token = cluster.token("boss", "--role", "operator", "--tenant", "acme")["Authorization"].split()[1]
        request = json.dumps({"method": "PUT", "path": "/api/context/plans/old", "body": {"value": 1}})
        with socket.create_connection(("127.0.0.1", port), 5) as client:
            client.sendall(f"CONNECT {json.dumps({'auth_token': token})}\r\nPUB $HYPHA.api reply {len(request)}\r\n{request}\r\n".encode())
            assert b"Authorization Violation" in client.makefile("rb").read()
        assert status(cluster[0], in_acme(cluster[0])) == status(cluster[0], dict(cluster[0].session.headers)) == 404
    finally:
        cluster.stop()


def test_a_backup_restores_the_tenants(acme_cluster, tmp_path):
    node, token = acme_cluster[0], acme_cluster.token("ada", "--tenant", "acme")
    store(acme_cluster, "old")
    assert "including 1 tenant" in succeeded(data_command("backup", node.data, tmp_path / "backup"))
    [(name, shown)] = json.loads(succeeded(data_command("show", "--json", tmp_path / "backup")))["tenants"].items()
    assert name.startswith("acme.") and shown["documents"] >= 2
    for each in acme_cluster:
        each.end()
    node.data.rename(tmp_path / "lost")
    succeeded(data_command("restore", "--new-cluster", tmp_path / "backup", node.data))
    node.start()
    poll(lambda: node.alive() and status(node, token) == 200, 30, "the restored node has the tenant's token and data")

    for each in acme_cluster.nodes[1:]:
        each.wipe()
        each.start()
    acme_cluster.wait_ready()
    assert [status(each, token) for each in acme_cluster] == [200] * 3
    store(acme_cluster, "new")
    poll(lambda: fetch(node, "PUT", "/api/context/plans/new?ack=majority", token, None, {"value": 2})[0] == 200, 20,
         "the tenant has a majority")


def test_damage_in_a_tenants_directory_is_found(acme_cluster, tmp_path):
    node = acme_cluster[0]
    for number in range(10):
        store(acme_cluster, f"k{number}")
    node.end()
    [directory] = (node.data / "tenants").iterdir()
    victim = files(directory, "log-")[0]
    record = records(victim)[len(records(victim)) // 2]
    flip(victim, (record.start + record.end) // 2, 4)
    done = data_command("check", node.data)
    assert done.returncode == 1
    assert any(f"tenants/{directory.name}/{victim.name}" in line and "damaged" in line for line in done.stdout.splitlines()), done.stdout
    for verb in ("backup", "restore"):
        done = data_command(verb, node.data, tmp_path / "copy")
        assert done.returncode == 1 and directory.name in done.stderr and not (tmp_path / "copy").exists()
    assert directory.name in data_command("restore", "--accept-loss", node.data, tmp_path / "copy").stderr
    assert files(tmp_path / "copy/tenants" / directory.name)

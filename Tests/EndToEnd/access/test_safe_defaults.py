"""A cluster with a key serves no client without a token, and no node takes a proxy's client for a local one."""

import json
import re
import shlex

import pytest

from support.callers import NETWORK_HOST, NETWORK_PORT, UPGRADE, Client, event, read_until
from support.cluster import poll
from support.commands import hypha, succeeded
from support.gateways import post
from support.rawsocket import Wire, request

FORWARDED = ["X-Forwarded-For: 203.0.113.7", "x-forwarded-for: 127.0.0.1", "X-Forwarded-For:", "Forwarded: proto=https", "X-Real-IP: ::1"]


@pytest.mark.parametrize("flags", [[], ["--insecure"]], ids=["plain", "insecure"])
def test_a_stored_key_closes_every_listener(secured, gateways, providers, flags):
    cluster = secured(durable=True, flags=flags)
    node, nobody = cluster[0], cluster.nobody
    node.command = [part for part in node.command if part not in ("--key-file", str(cluster.key_file))]
    cluster.restart()
    for headers in {}, {"X-Forwarded-For": "203.0.113.7"}:
        refused = nobody.request("POST", "/api/events", event("jobs"), headers)
        assert refused.status_code == 401 and "hypha login" in refused.text
    nobody.denied("GET", "/metrics")
    nobody.ok("GET", "/health")
    with nobody.socket() as socket:
        assert socket.next_message() is None
    with Wire(node.host, int(node.nats.rpartition(":")[2])) as wire:
        received = read_until(wire.send(b"CONNECT {}\r\nPUB jobs 1\r\nx\r\n"), "-ERR")
    assert '"auth_required":true' in received and "-ERR" in received
    assert cluster.operator.events("jobs") == []

    gateway = gateways([node], providers={"p": providers()}, environment={"HYPHA_TOKEN": cluster.operator.token})
    poll(lambda: post(gateway, key=cluster.operator.token).ok, 20, "a token gets a completion")
    assert [post(gateway, key=key).status_code for key in ("", "hypha:ada", "sk-unused")] == [401] * 3


@pytest.mark.parametrize("durable", [False, True], ids=["key-file", "data"])
def test_the_logged_command_logs_the_operator_in(secured, tmp_path, durable):
    cluster, home = secured(durable=durable), {"XDG_CONFIG_HOME": str(tmp_path)}
    log, at = cluster[0].wait_for_output("hypha login"), ("--node", cluster.url(0))
    assert cluster.key not in log and cluster.operator.token not in log
    assert "hypha login" in hypha("members", *at, **home).stderr
    succeeded(hypha("health", *at, **home))
    outdated = hypha("health", *at, HYPHA_TOKEN=cluster.operator.token[:-8] + "AAAAAAAA", **home)
    assert outdated.returncode == 0 and "is ready" in outdated.stdout and "does not accept your token" in outdated.stderr
    succeeded(hypha(*shlex.split(re.search("`hypha (login .*)`", log)[1]), **home))
    succeeded(hypha("token", "create", "ada", *at, **home))
    assert json.loads(succeeded(hypha("env", "--json", **home)))["HYPHA_NODES"] == cluster.url(0)
    assert json.loads(succeeded(hypha("key", "show", "--json", "--key-file", str(cluster.key_file)))) == {"key": cluster.key}


def test_a_login_with_the_key_verifies_a_tls_port(networked, tmp_path):
    cluster, home, url = networked(), {"XDG_CONFIG_HOME": str(tmp_path)}, f"https://{NETWORK_HOST}:{NETWORK_PORT}"
    assert "the token is missing" in hypha("login", url, HYPHA_KEY=cluster.key, **home).stderr
    succeeded(hypha("login", url, "--key-file", str(cluster.key_file), **home))
    succeeded(hypha("members", "--node", url, **home))


def test_a_forwarded_request_is_never_local(make_cluster, gateways, providers):
    node = make_cluster(1).start()[0]
    gateway = gateways([node], providers={"p": providers()})
    poll(lambda: post(gateway).ok, 20, "a local client gets a completion")
    body, tools = json.dumps(event("jobs")).encode(), {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}
    assert node.post("/mcp", tools).ok
    for line in FORWARDED:
        # Repeated heads take the fast path.
        with Wire(node.host, node.http) as wire:
            wire.send((request("POST", "/api/events", body) * 4 + request("POST", "/api/events", body, (line,)) * 4) * 2)
            assert [wire.response().status for _ in range(16)] == ([201] * 4 + [401] * 4) * 2, line
        with Wire(node.host, node.http) as wire:
            assert "proxies" in read_until(wire.send(request("GET", "/ws", headers=(*UPGRADE, line))), "proxies")
        name, _, value = line.partition(":")
        headers = {name: value.strip()}
        replies = node.post("/mcp", tools, headers=headers), post(node, headers=headers), post(gateway, headers=headers)
        assert [reply.status_code for reply in replies] == [401] * 3, line


@pytest.mark.parametrize("name, value", [("X-Forwarded-For", "10.0.0.{claimed}, 203.0.113.{real}"),
                                         ("Forwarded", 'for=10.0.0.{claimed}, proto=https;For="[2001:db8::{real}]:80"')])
def test_invalid_tokens_through_a_proxy_lock_out_only_their_sender(secured, name, value):
    cluster = secured()
    guesser = Client(cluster[0], "hyt_0_guess")
    statuses = [guesser.get("/api/events", {name: value.format(claimed=n, real=1)}).status_code for n in range(11)]
    assert statuses == [401] * 10 + [429]
    cluster.client("ada").ok("GET", "/api/events", headers={name: value.format(claimed=1, real=2)})
    assert guesser.get("/api/events").status_code == 401


def test_the_metrics_of_a_gateway_need_the_same_grant_as_those_of_a_node(secured, gateways, providers):
    cluster = secured()
    cluster.tenant("acme")
    gateway = gateways(cluster, providers={"p": providers()}, environment={"HYPHA_TOKEN": cluster.operator.token})
    for client, status in [(cluster.nobody, 401), (cluster.client("ada", "use model >"), 403),
                           (cluster.client("boss", role="operator", tenant="acme"), 403), (cluster.client("scraper", "read cluster status"), 200)]:
        with Wire(cluster[0].host, gateway.port) as wire:
            response = wire.send(request("GET", "/metrics", headers=client.header_lines)).response()
        assert (response.status, b"hypha_llm_links" in response.body) == (status, status == 200)

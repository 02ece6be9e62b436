"""A node warns in /health, its log and its metrics before it refuses clients, and stops when the cause is gone."""

import contextlib
import os
import re
from pathlib import Path

import pytest

from support.callers import Client, event
from support.cluster import poll
from support.commands import hypha, succeeded
from support.rawsocket import Wire

SMALL = "--documents-bytes", "4MiB"


def warnings(client: Client) -> dict[str, dict]:
    """The warnings by code, except the one about the disk of the machine that runs the test."""
    return {found["code"]: found for found in client.ok("GET", "/health")["warnings"] if found["code"] != "disk_low"}


def await_codes(client: Client, *codes: str) -> dict[str, dict]:
    def check():
        found = warnings(client)
        assert set(found) == set(codes), found
        return [found]
    return poll(check, 20, f"the warnings are {codes}")[0]


def put(client: Client, number: int) -> int:
    return client.request("PUT", f"/api/context/global/k{number}", {"value": os.urandom(20_000).hex()}).status_code


def fill(client: Client, first: int = 0):
    assert any(put(client, number) == 507 for number in range(first, 300))


def test_a_full_cluster_warns_and_can_still_be_managed(secured):
    cluster = secured(3, flags=SMALL, durable=True)
    node, operator = cluster[0], cluster.operator
    for member in cluster:
        await_codes(operator.at(member))
    assert all(put(operator, number) == 201 for number in range(84))
    node.wait_for_output("near_limit: documents_bytes")
    assert "--documents-bytes" in await_codes(operator, "near_limit")["near_limit"]["message"]

    fill(operator, 84)
    for member in cluster:
        member.wait_for_output("at_limit: documents_bytes")
        assert member.metric('hypha_warnings{code="at_limit"}') == 1
    assert node.metric('hypha_limit_used{limit="documents_bytes"}') >= node.metric('hypha_limit_size{limit="documents_bytes"}') == 4 << 20
    assert "documents" not in str(await_codes(cluster.nobody, "at_limit"))
    assert "warning: documents_bytes is at" in succeeded(hypha("health", "--node", node.url, HYPHA_TOKEN=operator.token))

    cluster[2].kill()
    node.wait_for_output("is dead", 30)
    at = "--data", str(node.data), "--node", node.url
    succeeded(hypha("member", "remove", "n3", *at))
    cluster.use_key(re.search(r"hyk1_\S+", succeeded(hypha("key", "rotate", "--evict", "n2", *at)))[0])

    for number in range(60):
        cluster.operator.ok("DELETE", f"/api/context/global/k{number}")
    await_codes(cluster.operator)
    assert node.wait_for_output("at_limit has ended").count("at_limit: documents_bytes") == 1
    assert put(cluster.operator, 0) == 201


def test_a_caller_that_fills_its_share_causes_a_warning_first(secured):
    cluster = secured(flags=SMALL)
    ada = cluster.client("ada")
    assert all(put(ada, number) == 201 for number in range(23))
    await_codes(cluster.operator, "near_share")
    fill(ada, 23)
    assert await_codes(cluster.operator, "at_share")["at_share"]["limit"] == "documents_bytes"


def test_only_a_tenant_and_the_operator_see_its_warning(secured):
    cluster = secured(flags=SMALL)
    acme, other = cluster.tenant("acme"), cluster.tenant("other")
    fill(acme)
    for client in acme, cluster.operator:
        assert await_codes(client, "at_limit")["at_limit"]["tenant"] == "acme"
    assert warnings(other) == warnings(cluster.client("ada")) == warnings(cluster.nobody) == {}
    assert cluster[0].metric('hypha_warnings{code="at_limit"}') == 1
    assert 'hypha_warnings{code="at_limit"} 0' in other.get("/metrics").text
    cluster[0].wait_for_output("tenant acme: at_limit")


def test_a_node_warns_without_a_vote_and_without_a_majority(world):
    a, b = world.launch("a b")
    await_codes(Client(b, None))
    memory = world.machine("memory", durable=False).start()
    assert "--data" in await_codes(Client(memory, None), "not_voter")["not_voter"]["message"]
    b.kill()
    await_codes(Client(a, None), "no_majority")
    world.jump(5)
    a.wait_for_output("no_majority: ")
    b.start()
    await_codes(Client(a, None))


def test_a_backlog_causes_a_warning_before_publishers_are_refused(secured):
    operator = secured().operator
    operator.ok("PUT", "/api/retention/jobs", {"max_bytes": 1_000_000})
    operator.stream("/api/stream?group=workers&topic=jobs").socket.close()
    job = event("jobs", "x" * 100_000)
    for _ in range(8):
        operator.ok("POST", "/api/events", job)
    assert await_codes(operator, "near_limit")["near_limit"]["limit"] == "backlog_bytes"
    poll(lambda: operator.request("POST", "/api/events", job).status_code == 507, 10, "publishers are refused", every=0.1)
    await_codes(operator, "at_limit")
    operator.ok("DELETE", "/api/groups/workers")
    await_codes(operator)


def test_subscriptions_of_nats_clients_cause_a_warning(secured):
    operator = secured().operator
    client = operator.nats()
    with client.socket:
        client.exchange("".join(f"SUB jobs queue{number} {number}\r\n" for number in range(3_100)))
        assert await_codes(operator, "near_limit")["near_limit"]["limit"] == "nats_queues"
    await_codes(operator)


def test_connections_cause_a_warning_and_the_metrics_agree_with_the_kernel(make_cluster):
    node = make_cluster(1, wrap=lambda _: ("prlimit", "--nofile=200")).start()[0]
    with contextlib.ExitStack() as stack:
        for _ in range(int(node.metric('hypha_limit_size{limit="connections"}') * 0.8)):
            stack.enter_context(Wire(node.host, node.http))
        assert await_codes(Client(node, None), "near_limit")["near_limit"]["limit"] == "connections"
        poll(lambda: node.metric("hypha_open_descriptors") == len(os.listdir(f"/proc/{node.pid}/fd")), 5, "the counts agree")
    await_codes(Client(node, None))
    assert node.metric("hypha_open_descriptors_limit") == 200
    resident = int(re.search(r"VmRSS:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text())[1]) << 10
    assert node.metric("hypha_resident_memory_bytes") == pytest.approx(resident, rel=0.1)

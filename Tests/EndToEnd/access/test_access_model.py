"""A model-based test of access control over every protocol.

In each round the operator plants secrets in every kind of data. Then a caller with random grants attempts every
operation in a random order, and callers with no token, a forged token and a revoked token repeat some of them. Each
write carries a unique marker. An independent model of grants (access_model/grants.py) checks two invariants:

1. No byte that a caller receives contains a secret that it may not read.
2. A caller's markers appear only in events and documents that it could have written directly.

HYPHA_MODEL_SEED sets the seed, and HYPHA_MODEL_STEPS the number of operations for each configuration. A seed
determines the grants and the requests, but not their timing or the ids that nodes generate.
"""

import contextlib
import os
import re
import ssl
from dataclasses import dataclass

import pytest

from support.access_model.connections import Endpoint, WebSocket
from support.access_model.grants import Grants, Place, matches
from support.access_model.operations import WS_COMMANDS, all_operations, mcp
from support.access_model.operator import Operator
from support.access_model.rounds import Round, Run
from support.cluster import LOOPBACK, Cluster, free_ports
from support.commands import hypha, succeeded

SEED = os.environ.get("HYPHA_MODEL_SEED", "1")
STEPS = int(os.environ.get("HYPHA_MODEL_STEPS", "1600"))
# A long run starts new clusters, so that the secrets of a round stay on the first page of every list.
ROUNDS_PER_CLUSTER = 8
PROTOCOLS = {"HTTP", "SSE", "WebSocket", "NATS", "MCP", "A2A", "Soorma", "batch", "workflows", "models"}


@dataclass(frozen=True)
class Configuration:
    nodes: int = 1
    durable: bool = False
    tls: bool = False
    other_tenant: bool = False


CONFIGURATIONS = {
    "memory": Configuration(),
    "data": Configuration(durable=True),
    "tls": Configuration(durable=True, tls=True),
    "two-nodes": Configuration(nodes=2, other_tenant=True),
}


@contextlib.contextmanager
def started(configuration: Configuration, directory):
    """Starts a cluster that requires tokens, and yields its operator."""
    directory.mkdir()
    key = directory / "cluster.key"
    key.write_text(succeeded(hypha("key", "new")))
    token = succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip()
    flags = ("--key-file", str(key), "--anonymous", "none")
    cluster = Cluster(configuration.nodes, directory, profile="lan", extra=flags, durable=configuration.durable)
    endpoints = []
    for node in cluster:
        node.session.headers["Authorization"] = f"Bearer {token}"
        endpoint = Endpoint(node.http, free_ports(1))
        if configuration.tls:
            # A node uses TLS on every address except loopback. This one is inside the test's network namespace.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            endpoint = Endpoint(free_ports(1), endpoint.nats, context)
            node.command += ["--http", f"0.0.0.0:{endpoint.http}"]
        node.command += ["--nats", f"{'0.0.0.0' if configuration.tls else LOOPBACK}:{endpoint.nats}"]
        endpoints.append(endpoint)
    try:
        cluster.start()
        with contextlib.closing(Operator(endpoints, token)) as operator:
            for node in cluster:
                operator.serve_models(node)
            if configuration.other_tenant:
                operator.create_other_tenant()
            yield operator
    finally:
        cluster.stop()
        for node in cluster:
            assert node.child.returncode == 0, f"{node.name} crashed with {node.child.returncode}:\n{node.log(15)}"


def websocket_commands(operator: Operator) -> set[str]:
    """The commands that the node lists in its error for an unknown one."""
    with contextlib.closing(WebSocket(operator.endpoints[0])) as connection:
        assert connection.upgrade(operator.token, commands=[{"type": "unknown", "ref": 1}])
        while (reply := connection.next_message()).get("ref") != 1:
            pass
    return set(re.search(r"expected one of (.*), found", reply["message"])[1].split(", "))


def is_finished(run: Run) -> bool:
    """A run continues beyond `STEPS`, up to three times as far, until chance has exercised every protocol."""
    findings = run.findings
    is_covered = (PROTOCOLS - {"batch"} <= findings.allowed_reads.keys()
                  and PROTOCOLS - {"SSE"} <= findings.allowed_writes.keys())
    return run.steps >= (STEPS if is_covered else 3 * STEPS)


def play(run: Run, operator: Operator) -> set[str]:
    """Plays rounds on one cluster. Returns the names of all operations."""
    assert websocket_commands(operator) <= WS_COMMANDS.keys(), "add the new /ws command to WS_COMMANDS"
    openapi, listing = operator.call("GET", "/openapi.json"), mcp("tools/list", {})
    tools = operator.call(listing.method, listing.path, listing.body, headers=listing.headers)["result"]["tools"]
    operations = all_operations(openapi, tools)
    for _ in range(ROUNDS_PER_CLUSTER):
        if not is_finished(run):
            Round(run, operator, openapi, operations).play()
    return {operation.name for operation in operations}


@pytest.mark.parametrize("name", CONFIGURATIONS)
def test_callers_read_and_write_only_within_their_grants(name, tmp_path, request):
    configuration, run = CONFIGURATIONS[name], Run(f"{SEED}/{name}")
    findings = run.findings
    print(f"HYPHA_MODEL_SEED={SEED} HYPHA_MODEL_STEPS={STEPS}")
    if configuration.tls:
        request.getfixturevalue("hosts")
    try:
        while not is_finished(run):
            with started(configuration, tmp_path / f"from-round-{run.rounds}") as operator:
                operations = play(run, operator)
    finally:
        # After a crash, the failure shows both the crash and the violations that preceded it.
        if findings.violations:
            raise AssertionError(f"HYPHA_MODEL_SEED={SEED}: {findings.report()}")
    print(f"{run.rounds} rounds, {run.steps} operations; allowed reads {dict(findings.allowed_reads)}; "
          f"allowed writes {dict(findings.allowed_writes)}; {findings.own_executions} executions of callers' workflows")
    malformed = sorted(operations - run.exercised)
    assert not malformed, f"all requests to {malformed} were malformed; extend support/access_model/inputs.py"
    assert findings.own_executions, "no caller ran a workflow of its own"
    assert findings.planted_origins == findings.observed_origins, "the operator cannot see these kinds of secret"
    assert PROTOCOLS - {"batch"} <= findings.allowed_reads.keys(), "no allowed read showed a secret"
    assert PROTOCOLS - {"SSE"} <= findings.allowed_writes.keys(), "no allowed write was stored"


def test_the_model_follows_the_documentation():
    assert matches("jobs.>", "jobs.a.b") and matches("*.done", "jobs.done") and matches(">", "jobs")
    assert not matches("jobs.>", "jobs") and not matches("*", "jobs.done") and not matches("jobs", "jobs.done")
    grants = Grants("ada", ["agent"], ["not read topic pay.>"])
    assert grants.may_read(Place("topic", "jobs")) and not grants.may_read(Place("topic", "pay.eu"))
    assert grants.may_write(Place("topic", "pay.eu")) and not grants.may_write(Place("topic", "hypha.audit"))
    assert grants.may_act("ada") and not grants.may_read(Place("mailbox", "bob", ("bob", "carl")))
    assert not Grants().may_read(Place("topic", "jobs"))
    assert grants.may_read(Place("model", "big")) and not Grants("ada", ["reader"]).may_write(Place("model", "big"))
    assert grants.may_read(Place("task", "t", ("ada",))) and not grants.may_read(Place("task", "t", ("bob",)))
    assert grants.may_write(Place("group", "g")) and not grants.may_remove(Place("group", "g"))
    assert grants.may_read(Place("costs")) and not grants.may_write(Place("costs", "budgets"))

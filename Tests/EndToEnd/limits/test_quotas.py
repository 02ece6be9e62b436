"""A node charges memory, disk and counts to owners, and `GET /api/usage` reports them."""

from datetime import UTC, datetime

import pytest

from support.callers import Client, event
from support.cluster import poll
from support.commands import hypha, succeeded

MIB = 1 << 20
VALUE = {"value": "x" * 50_000}


def by_name(rows: list[dict]) -> dict:
    return {row["name"]: row for row in rows}


def kinds(client: Client, owner: str) -> dict:
    owners = client.ok("GET", f"/api/usage?owner={owner}")["owners"]
    return by_name(owners[0]["kinds"]) if owners else {}


def fill(client: Client, path: str = "/api/context/big/k", **options) -> tuple[int, str]:
    """Writes until the node refuses. Returns the number of values and the error."""
    for count in range(200):
        if not (response := client.request("PUT", f"{path}{count}", VALUE, **options)).ok:
            assert response.status_code == 507, response.text
            return count, response.text
    raise AssertionError("no limit was reached")


def test_all_nodes_charge_the_same_owners_also_after_a_restart(secured):
    cluster = secured(3, durable=True)
    ada, bob = cluster.client("ada"), cluster.client("bob")
    for key in "abc":
        ada.ok("PUT", f"/api/context/notes/{key}", VALUE)
    bob.ok("PUT", "/api/context/notes/c", VALUE)
    expected = {name: kinds(cluster.operator, name)["context"]["memory_bytes"] for name in ("ada", "bob")}
    assert expected == pytest.approx({"ada": 100_000, "bob": 50_000}, rel=0.02)
    cluster.restart()
    for node in cluster:
        operator = cluster.operator.at(node)
        poll(lambda: {name: kinds(operator, name).get("context", {}).get("memory_bytes") for name in expected} == expected,
             10, f"{node.name} charges the same")
    cluster[0].kill()
    bob = bob.at(cluster[1])
    bob.ok("DELETE", "/api/context/notes/c")
    assert kinds(bob, "bob")["context"]["memory_bytes"] < 500


def test_events_are_charged_in_memory_and_in_the_archive(secured):
    cluster = secured(flags=["--log-bytes", "1MiB"], durable=True)
    ada, bob = cluster.client("ada"), cluster.client("bob")
    for _ in range(100):
        ada.ok("POST", "/api/events", event("news", "x" * 30_000, "ada"))
        bob.ok("POST", "/api/events", event("news", "x" * 10_000, "bob"))
    poll(lambda: kinds(ada, "ada").get("archived-event", {}).get("count", 0) > 60, 20, "the events are archived")
    cluster.restart()
    poll(lambda: "archived-event" in kinds(ada, "ada"), 10, "the archive is open")
    hers, his = kinds(ada, "ada"), kinds(bob, "bob")
    assert hers["log-entry"]["memory_bytes"] == pytest.approx(3 * his["log-entry"]["memory_bytes"], rel=0.2)
    assert hers["archived-event"]["disk_bytes"] == pytest.approx(30_000 * hers["archived-event"]["count"], rel=0.05)
    assert his["archived-event"]["disk_bytes"] == pytest.approx(10_000 * his["archived-event"]["count"], rel=0.05)
    poll(lambda: ada.ok("GET", "/api/usage")["disk_bytes"] == pytest.approx(
        sum(file.stat().st_blocks * 512 for file in cluster[0].data.rglob("*") if file.name != "reserve"), rel=0.1),
        20, "the sum is that of the files")


def test_a_child_execution_is_charged_to_the_starter(shared):
    shared.operator.ok("PUT", "/api/workflows/nap", {"steps": [{"id": "a", "wait": {"for_ms": 600_000}}]})
    shared.operator.ok("PUT", "/api/workflows/outer", {"steps": [{"id": "a", "workflow": "nap"}]})
    starter = shared.client("starter")
    starter.ok("POST", "/api/workflows/outer/execute?wait_ms=0", {})
    poll(lambda: kinds(starter, "starter")["execution"]["count"] == 2, 10, "both executions are charged")


def test_other_owners_need_a_grant(shared):
    ada, auditor = shared.client("ada"), shared.client("auditor", "read cluster status", "read cluster usage")
    for client in ada, shared.client("bob"):
        client.ok("PUT", f"/api/context/notes/{client.name}", VALUE)
    assert list(by_name(ada.ok("GET", "/api/usage")["owners"])) == ["ada"]
    ada.denied("GET", "/api/usage?owner=bob")
    shared.nobody.denied("GET", "/api/usage")
    assert len(auditor.ok("GET", "/api/usage?largest=1")["owners"]) == 1
    shown = succeeded(hypha("usage", "--node", shared.url(0), HYPHA_TOKEN=auditor.token))
    assert all(word in shown for word in ("ada", "bob", "context", "documents_bytes", "KiB")), shown
    assert "context" in succeeded(hypha("usage", "--owner", "bob", "--node", shared.url(0), HYPHA_TOKEN=auditor.token))


def test_tenants_share_the_memory_of_the_node(secured):
    cluster = secured(flags=["--documents-bytes", "4MiB"])
    tenants = [cluster.tenant(name) for name in ("acme", "globex", "initech")]
    counts, errors = zip(*map(fill, tenants), strict=True)
    assert 0 < counts[2] < counts[1] < counts[0] and sum(counts) * 50_000 < 4 * MIB and "tenant acme" in errors[0]
    cluster.client("ada").ok("PUT", "/api/context/notes/a", VALUE)
    assert [row["name"] for row in cluster.operator.ok("GET", "/api/usage")["tenants"]] == ["acme", "globex", "initech"]
    assert tenants[0].ok("GET", "/api/usage")["tenants"] == []
    tenants[0].ok("POST", "/api/access/tokens", {"subject": "cleaner"})
    cluster.operator.ok("DELETE", "/api/access/tenants/acme")
    poll(lambda: tenants[2].request("PUT", "/api/context/big/more", VALUE).ok, 20, "the memory of acme is free")


def test_a_soorma_tenant_gains_no_share_with_more_principals(secured):
    cluster = secured(flags=["--documents-bytes", "4MiB"])
    made = cluster.operator.ok("POST", "/v1/identity/onboarding", {})
    admin, tenant = Client(cluster[0], made["tenant_admin_api_key"]), made["tenant_domain_id"]
    headers = {"X-Tenant-ID": tenant}

    def service(name: str) -> Client:
        draft = {"tenantDomainId": tenant, "principalType": "service", "externalRef": name}
        principal = admin.ok("POST", "/v1/identity/principals", draft, headers)["principal_id"]
        return Client(cluster[0], admin.ok("POST", "/v1/identity/tokens/issue", {"principalId": principal}, headers)["token"])

    first, second = service("first"), service("second")
    assert fill(first, "/v1/memory/working/one/k", headers=headers)[0] > 10
    count, error = fill(second, "/v1/memory/working/two/k", headers=headers)
    assert count == 0 and f"{tenant} has filled its share" in error


def test_operators_manage_a_full_node(secured):
    cluster = secured(flags=["--documents-bytes", "1MiB"])
    fill(cluster.operator)
    cluster.role("narrow", "read topic news")
    cluster.revoke(cluster.client("ada", role="narrow"))
    cluster.operator.ok("PUT", "/api/budgets/cluster", {"usd": 0})
    cluster.operator.ok("PUT", "/api/retention/news", {"max_age_ms": 600_000})
    cluster.operator.ok("DELETE", "/api/context/big/k0")
    cluster.operator.ok("PUT", "/api/context/big/k0", VALUE)


def test_work_continues_at_a_full_node(secured):
    cluster = secured(flags=["--documents-bytes", "1MiB"])
    operator, ann = cluster.operator, cluster.agent("ann")
    operator.ok("PUT", "/api/workflows/ask", {"steps": [{"id": "ok", "approve": {"question": "Pay?", "by": ["ann"]}}]})
    operator.ok("PUT", "/api/schedules/yearly", {"workflow": "ask", "cron": "0 0 29 2 *"})
    operator.ok("POST", "/api/workflows/ask/execute?wait_ms=200", {"id": "run"})
    ann.ok("POST", "/api/tasks", {"id": "job", "description": "x"})
    fill(operator)
    ann.ok("POST", "/api/tasks/job/claim", {})
    ann.ok("POST", "/api/agents/ann/heartbeat")
    ann.ok("POST", "/api/executions/run/steps/ok/answer", {"approved": True})
    operator.ok("POST", "/api/schedules/yearly/pause")


def test_children_that_start_together_stay_within_the_share(secured):
    cluster = secured(flags=["--limit", "running_executions=16"])
    cluster.operator.ok("PUT", "/api/workflows/nap", {"steps": [{"id": "a", "wait": {"for_ms": 600_000}}]})
    ada, steps = cluster.client("ada"), [{"id": "a", "for_each": "input", "workflow": "nap"}]
    ada.ok("POST", "/api/executions?wait_ms=500", {"steps": steps, "input": [1] * 40})
    cluster.client("bob").ok("POST", "/api/workflows/nap/execute?wait_ms=0", {})


def test_children_wait_at_the_share_and_nested_ones_finish(secured):
    cluster = secured(flags=["--limit", "running_executions=16"])
    cluster.operator.ok("PUT", "/api/workflows/leaf", {"steps": [{"id": "a", "wait": {"for_ms": 1}}]})
    cluster.operator.ok("PUT", "/api/workflows/branch", {"steps": [{"id": "a", "workflow": "leaf"}]})
    ada, steps = cluster.client("ada"), [{"id": "a", "for_each": "input", "workflow": "branch"}]
    ada.ok("POST", "/api/executions?wait_ms=0", {"id": "tree", "steps": steps, "input": [1] * 13})
    poll(lambda: ada.ok("GET", "/api/executions/tree")["status"] != "running", 60, "the tree ends")
    assert ada.ok("GET", "/api/executions/tree")["status"] == "completed"


def test_a_caller_at_its_share_shortens_only_its_own_values(secured):
    cluster = secured(2, flags=["--documents-bytes", "2MiB"])
    ada, shorter = cluster.client("ada"), {"value": VALUE["value"][100:]}
    cluster.client("bob").ok("PUT", "/api/context/big/his", VALUE)
    count, _ = fill(ada)
    ada.ok("PUT", "/api/context/big/k0", shorter)
    # The peer coordinates some of these.
    for path in (f"/api/context/big/k{number}" for number in range(1, count)):
        ada.ok("PUT", path, shorter, {"If-Match": ada.get(path).headers["ETag"]})
    assert ada.request("PUT", "/api/context/big/k0", VALUE).status_code == 507
    assert ada.request("PUT", "/api/context/big/his", shorter).status_code == 507


def test_a_share_that_is_full_of_tombstones_names_the_time_to_wait(shared):
    shared.role("tiny", "act agent tim", "write context >", documents_bytes=1 << 20)
    tim = shared.client("tim", role="tiny")
    for number in range(1_000):
        path = f"/api/context/{number:01000}/{'k' * 1_000}"
        if not (response := tim.request("PUT", path, {"value": 0})).ok:
            break
        tim.ok("DELETE", path)
    assert response.status_code == 507
    assert "delete some" not in response.text and "; wait" in response.text and "for a day" in response.text


def test_a_namespace_counts_for_its_creator_until_its_last_key_is_deleted(secured):
    cluster = secured(flags=["--limit", "namespaces=32"])
    ada, bob = cluster.client("ada"), cluster.client("bob")
    for number in range(16):
        ada.ok("PUT", f"/api/context/n{number}/hers", {"value": 0})
    bob.ok("PUT", "/api/context/n0/his", {"value": 0})
    ada.ok("DELETE", "/api/context/n0/hers")
    assert ada.request("PUT", "/api/context/new/k", {"value": 0}).status_code == 507
    cluster.client("eve").ok("PUT", "/api/context/newcomer/k", {"value": 0})
    ada.ok("DELETE", "/api/context/n0/his")
    assert [ada.request("PUT", f"/api/context/{name}/k", {"value": 0}).status_code for name in ("new", "more")] == [201, 507]


def test_the_history_of_a_schedule_is_charged_to_its_author(secured):
    cluster = secured()
    ada = cluster.client("ada")
    ada.ok("PUT", "/api/workflows/tick", {"steps": [{"id": "a", "wait": {"for_ms": 1}}]})
    ada.ok("PUT", "/api/schedules/often", {"workflow": "tick", "every_ms": 1_000})
    poll(lambda: "execution" in kinds(ada, "ada"), 10, "a run starts")
    assert "schedule-history" in kinds(ada, "ada").keys() - kinds(cluster.operator, "operator").keys()


@pytest.mark.parametrize("subject", ["operator", "anonymous"])
def test_an_agent_cannot_have_the_name_of_a_built_in_owner(shared, subject):
    response = shared.operator.request("POST", "/api/access/tokens", {"subject": subject, "roles": ["agent"]})
    assert response.status_code == 400 and "reserved" in response.text


def test_a_scheduled_run_that_a_limit_has_refused_starts_later(secured):
    cluster = secured(flags=["--limit", "running_executions=16"])
    operator = cluster.operator
    operator.ok("PUT", "/api/workflows/nap", {"steps": [{"id": "a", "wait": {"for_ms": 600_000}}]})
    operator.ok("PUT", "/api/workflows/tick", {"steps": [{"id": "a", "wait": {"for_ms": 1}}]})
    for number in range(16):
        operator.ok("POST", "/api/workflows/nap/execute?wait_ms=0", {"id": f"nap-{number}"})
    operator.ok("PUT", "/api/schedules/often", {"workflow": "tick", "every_ms": 1_000, "missed": "all", "overlap": "allow"})
    cluster[0].wait_for_output("schedule often: the limit")
    refused_by = datetime.now(UTC)
    operator.ok("POST", "/api/executions/nap-0/cancel")
    oldest = poll(lambda: operator.ok("GET", "/api/executions?workflow=tick"), 30, "a run starts")[-1]
    assert datetime.fromisoformat(operator.ok("GET", f"/api/executions/{oldest['id']}")["input"]["scheduled_at"]) < refused_by


def test_signals_are_charged_at_every_node(secured):
    cluster = secured(2)
    ada = cluster.client("ada")
    ada.ok("POST", "/api/events", {"type": "proposal", "scope": "ui", "trace_id": "t", "agent_id": "ada", "payload": {"pattern": "p"}})
    there = ada.at(cluster[1])
    poll(lambda: kinds(there, "ada").get("signal") == kinds(ada, "ada")["signal"], 10, "the peer charges the same")


def test_signals_stay_charged_after_a_restart_and_at_a_node_that_gets_a_snapshot(secured):
    cluster = secured(2, flags=["--log-bytes", "1MiB"], durable=True)
    ada = cluster.client("ada")
    cluster[1].kill()
    ada.ok("POST", "/api/events", {"type": "proposal", "scope": "ui", "trace_id": "t", "agent_id": "ada", "payload": {"pattern": "p"}})
    charged = kinds(ada, "ada")["signal"]["memory_bytes"]
    for _ in range(10):
        cluster.operator.ok("POST", "/api/events", event("filler", "x" * 300_000))
    cluster.restart()
    for node in cluster:
        poll(lambda: kinds(ada.at(node), "ada").get("signal", {}).get("memory_bytes") == charged, 10, f"{node.name} charges the same")


@pytest.mark.parametrize("value, advice", [("chat=100", "chats"), ("chats", "NAME=COUNT"), ("groups=5000", "1024")])
def test_a_wrong_limit_is_refused(value, advice):
    result = hypha("serve", "--limit", value)
    assert result.returncode == 2 and advice in result.stderr, result.stderr


def complete(worker: Client, task: str) -> int:
    token = worker.ok("POST", f"/api/tasks/{task}/claim", {})["token"]
    return worker.request("POST", f"/api/tasks/{task}/complete", {"token": token, "result": VALUE}).status_code


def test_one_execution_can_finish_beyond_a_full_share(secured):
    cluster = secured(flags=["--documents-bytes", "1MiB"])
    ann, bob = cluster.agent("ann"), cluster.agent("bob")
    steps = [{"id": "a", "agent_id": "ann"}, {"id": "b", "agent_id": "ann"}]
    for number in range(6):
        bob.ok("POST", "/api/executions?wait_ms=0", {"id": f"e{number}", "steps": steps})
    token = ann.ok("POST", "/api/tasks/e4:b/claim", {})["token"]
    assert [complete(ann, f"e{number}:a") for number in range(6)] == [200] * 5 + [507]
    ann.ok("POST", "/api/tasks/e4:b/complete", {"token": token, "result": VALUE})
    poll(lambda: complete(ann, "e5:a") == 200, 10, "an execution that has ended gives up its place")
    poll(lambda: complete(ann, "e0:b") == 200, 10, "an execution without a claimed step gives up its place")
    poll(lambda: "at_share" in cluster.operator.get("/health").text, 10, "the node warns")


def test_a_result_is_charged_to_the_poster_of_its_task(secured):
    cluster = secured()
    ann, bob = cluster.agent("ann"), cluster.agent("bob")
    bob.ok("POST", "/api/tasks", {"id": "t", "description": "d"})
    assert complete(ann, "t") == 200
    assert "task" not in kinds(cluster.operator, "ann") and kinds(cluster.operator, "bob")["task"]["memory_bytes"] > 50_000


def test_the_error_at_a_share_says_how_long_votes_stay(secured):
    ann = secured(flags=["--documents-bytes", "1MiB"]).agent("ann")
    ann.ok("POST", "/api/votes", {"question": "q", "options": ["a", "b"]})
    assert "a week after the vote ends" in fill(ann)[1]

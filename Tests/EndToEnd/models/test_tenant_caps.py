"""The cluster's operator limits the spending of a tenant, and the tenant cannot lift that limit."""

import json

import pytest

from support.callers import Client, operator_token
from support.cluster import poll
from support.commands import hypha, succeeded
from support.gateways import post
from support.provider import completion
from support.world import settle

CAP = "/api/budgets/cluster"


@pytest.mark.parametrize("path, field", [
    (CAP, "tokens"), ("/api/budgets/agent/a", "tokens"), ("/api/prices/m", "input"), ("/api/model-limits/cluster", "concurrency"),
])
def test_a_tenant_reads_a_locked_setting_and_cannot_change_it(shared, path, field):
    operator, admin = shared.tenant("acme"), shared.client("operator", role="operator", tenant="acme")
    assert "locked" not in admin.ok("PUT", path, {field: 9})
    locked = operator.ok("PUT", path, {field: 1})
    admin.denied("PUT", path, {field: 9}, {"Hypha-Tenant": "acme"})
    admin.ok("DELETE", path)  # Its own setting.
    admin.denied("DELETE", path)
    assert locked["locked"] and admin.ok("GET", "/".join(path.split("/")[:3])) == [admin.ok("GET", path)] == [locked]
    assert operator.ok("PUT", path, locked | {field: 2})[field] == 2
    operator.ok("DELETE", path)
    assert admin.get(path).status_code == 404 and "locked" not in admin.ok("PUT", path, locked)
    operator.ok("DELETE", path)


def test_a_tenant_cannot_use_up_the_count_of_locked_settings(secured):
    cluster = secured(flags=[word for name in ("budgets", "prices", "model_limits") for word in ("--limit", f"{name}=16")])
    operator, admin = cluster.tenant("acme"), cluster.client("admin", role="operator", tenant="acme")
    for path, field in ("budgets/agent", "tokens"), ("prices", "input"), ("model-limits/agent", "concurrency"):
        for client in admin, operator:
            assert [client.request("PUT", f"/api/{path}/n{number}", {field: 1}).status_code for number in range(17)] == [201] * 16 + [507]
        operator.ok("DELETE", f"/api/{path}/n0")
        assert operator.ok("PUT", f"/api/{path}/n16", {field: 1})["locked"]


def test_a_tenants_own_budget_and_limit_hold_beside_the_locked_ones(shared, gateways, providers):
    operator, admin = shared.tenant("initech"), shared.client("admin", role="operator", tenant="initech")
    provider, limit = providers(default=completion(prompt=10, output=90)), "/api/model-limits/cluster"
    gateways(shared, providers={"p": provider}, tenants={"initech": {}}, links=2, environment={"HYPHA_TOKEN": operator.token})

    def chat():
        return post(shared[0], {"max_tokens": 90}, key=admin.token)

    admin.ok("PUT", CAP, {"tokens": 250})
    assert chat().ok
    operator.ok("PUT", CAP, {"tokens": 350})
    assert chat().ok and "the budget of the cluster has 50 tokens left" in chat().text
    assert [(budget.get("locked"), budget["tokens_spent"]) for budget in admin.ok("GET", "/api/budgets")] == [(True, 100), (None, 200)]
    admin.ok("DELETE", CAP)
    assert "locked" not in admin.ok("PUT", CAP, {"tokens": 350})
    assert chat().ok and chat().ok and "the tenant's cap has 50 tokens left" in chat().text
    operator.ok("DELETE", CAP)
    assert admin.ok("GET", CAP)["tokens_spent"] == 200

    operator.ok("PUT", limit, {"requests_per_minute": 100})
    admin.ok("PUT", limit, {"requests_per_minute": 1})
    assert chat().ok and "1 requests per minute" in chat().text


def test_a_cap_follows_the_clusters_prices(secured):
    cluster, price = secured(2, durable=True), "/api/prices/m"
    cluster.operator.ok("PUT", price, {"input": 1})
    operator = cluster.tenant("acme")
    admin = cluster.client("admin", role="operator", tenant="acme")

    def expect(dollars: int, **fields):
        for node in cluster:
            poll(lambda node=node: admin.at(node).get("/api/prices").json() == [{"model": "m", "input": dollars, **fields}], 20, f"it is {dollars}")

    assert admin.ok("GET", "/api/prices") == []
    admin.ok("PUT", price, {"input": 0})
    operator.ok("PUT", CAP, {"usd": 1})
    expect(1, locked=True)
    operator.ok("PUT", price, {"input": 3})
    cluster.operator.ok("PUT", price, {"input": 2})
    expect(3, locked=True)
    operator.ok("DELETE", price)
    expect(2, locked=True)
    cluster.restart()
    expect(2, locked=True)
    cluster.operator.ok("DELETE", price)
    expect(0)


def test_a_cap_in_dollars_counts_only_the_operators_prices(shared, gateways, providers):
    operator, admin = shared.tenant("globex"), shared.client("admin", role="operator", tenant="globex")
    provider = providers(default=completion(prompt=10, output=400))
    gateways(shared, providers={"p": provider}, models={"*": "p/*"}, tenants={"globex": {}}, links=2, environment={"HYPHA_TOKEN": operator.token})

    def cap(verb: str, *flags: str, tenant: str = "globex"):
        return hypha("tenant", f"{verb}-cap", tenant, *flags, "--key-file", str(shared.key_file), "--node", shared.url(0))

    def chat(model: str = "org/m"):
        return post(shared[0], {"model": model, "max_tokens": 400}, key=admin.token)

    for model in "org/m", "p/org/m", "other":
        admin.ok("PUT", f"/api/prices/{model}", {"input": 0})
    shared.operator.ok("PUT", "/api/prices/org/m", {"input": 0, "output": 1_000})
    assert "has no cap" in cap("show").stderr and "no tenant" in cap("show", tenant="nobody").stderr
    assert "month" in succeeded(cap("set", "--usd", "1", "--per", "month"))
    admin.denied("POST", "/api/budgets/release")
    admin.denied("PUT", "/api/prices/p/org/m", {"input": 0})
    assert [admin.request("PUT", f"/api/prices/{name}", {"input": 0}).status_code for name in ("*other", "%2Aother")] == [400, 400]
    assert "no locked price" in chat("other").text and "no locked price" in chat("*org/m").text
    assert [chat().status_code for _ in range(3)] == [200, 200, 429] and len(provider.seen) == 2

    raised = json.loads(succeeded(cap("set", "--usd", "2", "--json")))
    assert (raised["per"], raised["usd_spent"], admin.ok("GET", "/api/costs/summary")["total"]) == ("month", 0.8, 0.8) and chat().ok
    shared.operator.ok("PUT", "/api/prices/other", {"input": 0, "output": 500})
    poll(lambda: chat("other").ok, 10, "the new price applies")
    assert admin.ok("GET", CAP)["usd_spent"] == 1.4
    succeeded(cap("remove"))
    operator.ok("PUT", "/api/model-limits/cluster", {"requests_per_minute": 1})
    assert [chat("other").status_code for _ in range(2)] == [200, 429]


def test_a_cap_holds_in_partitions_and_in_safe_mode(world, gateways, providers, tmp_path):
    key, provider = succeeded(hypha("key", "new")).strip(), providers(default=completion(prompt=10, output=90))
    (tmp_path / "key").write_text(key)
    a, b, c = nodes = world.launch("a b c", "--key-file", str(tmp_path / "key"), "--anonymous", "operator")
    Client(a, operator_token(key)).ok("PUT", "/api/access/tenants/acme")
    operator = Client(a, operator_token(key), "acme").at(a)
    poll(lambda: all(operator.at(node).ok("GET", "/api/cluster")["reachable"] == 3 for node in nodes), 20, "all nodes serve the tenant")
    admin = Client(a, operator.ok("POST", "/api/access/tokens", {"subject": "admin", "roles": ["operator"]})["token"]).at(c)
    gateways(nodes, providers={"p": provider}, tenants={"acme": {}}, links=6, environment={"HYPHA_TOKEN": operator.token})
    admin.ok("PUT", CAP + "?ack=3", {"tokens": 1_000_000})

    # The tenant's writes are later than the cap, at a node that does not have it.
    world.cut([a, b], [c])
    operator.ok("PUT", CAP, {"tokens": 1_500})
    assert post(a, {"max_tokens": 90}, key=admin.token).ok
    admin.ok("DELETE", CAP)
    admin.ok("PUT", CAP, {"tokens": 1_000_000})
    world.heal()
    settle(nodes)
    poll(lambda: admin.ok("GET", CAP).get("tokens_left") == 1_400, 20, "the cap has arrived with its spending")

    world.cut([a, b], [c])
    for node in a, c:
        assert 0 < sum(post(node, {"max_tokens": 90}, key=admin.token).ok for _ in range(12)) < 12
    assert len(provider.seen) <= 15

    world.heal()
    c.end()
    c.command.append("--safe-mode")
    c.start()
    document = {"document": "locked_budget/*cluster/"}
    assert admin.at(c).request("POST", "/api/quarantine/delete", document).status_code == 404
    poll(lambda: operator.at(c).request("POST", "/api/quarantine/delete", document).ok, 20, "the cluster's operator deletes it")

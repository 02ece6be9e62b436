"""Imports count the spending of a budget once (docs/reference/export.md#spending)."""

import contextlib

import pytest

from support.callers import secret
from support.commands import succeeded
from support.durable import data_command
from support.exports import back_up, claim, complete, export, load, restore, start
from support.gateways import HELLO, Gateway
from support.history import eventually
from support.provider import Provider
from support.world import call, respond

BUDGET, TERMS, CALL_TOKENS = "/api/budgets/cluster", {"tokens": 1_000}, 15


def counted(cluster) -> float:
    """The number of calls that the budget has paid for."""
    return (TERMS["tokens"] - call(cluster[0], "GET", BUDGET)["tokens_left"]) / CALL_TOKENS


def export_after(calls: int, cluster):
    expected = counted(cluster) + calls
    for _ in range(calls):
        call(cluster[0], "POST", "/v1/chat/completions", {"model": "m", "messages": HELLO, "max_tokens": 9})
    eventually(lambda: counted(cluster), expected, "the calls are settled")
    # The response to a write shows that the earlier ones are on the disk.
    call(cluster[0], "PUT", BUDGET, TERMS)
    return export(cluster, cluster.key_file.with_name(secret()), "--only", "budget")


def imported(cluster, file, *flags: str) -> tuple[int, float]:
    return load(cluster, file, *flags)["imported"], counted(cluster)


@contextlib.contextmanager
def with_gateways(*clusters):
    with contextlib.ExitStack() as stack:
        stack.callback((provider := Provider()).stop)
        for cluster in clusters:
            (directory := cluster.key_file.with_name(secret())).mkdir()
            stack.callback(Gateway(directory, [cluster[0]], {"providers": {"p": {"url": provider.url}}}, HYPHA_TOKEN=cluster.operator.token).stop)
        yield


@pytest.mark.parametrize("recovery", ["never", "before the backup", "after the backup"])
def test_an_export_adds_the_spending_since_a_backup_to_that_since_its_restore(secured, tmp_path, recovery):
    """`recovery` is when the budget was deleted and imported, which makes its spending so far an imported amount."""
    [node] = cluster = secured(durable=True, anonymous="operator")

    def delete_and_import(file):
        call(node, "DELETE", BUDGET)
        assert load(cluster, file)["imported"] == 1

    call(node, "PUT", BUDGET, TERMS)
    with with_gateways(cluster):
        before = export_after(1, cluster)
        if recovery == "before the backup":
            delete_and_import(before)
        succeeded(data_command("backup", node.data, tmp_path / "backup"))
        after = export_after(2, cluster)
        if recovery == "after the backup":
            delete_and_import(after)
            after = export_after(0, cluster)
    node.kill()
    succeeded(data_command("restore", "--replace", "--key-file", cluster.key_file, tmp_path / "backup", node.data))
    cluster.restart()
    with with_gateways(cluster):
        export_after(4, cluster)
    flags = [] if recovery == "never" else ["--overwrite"]
    assert [imported(cluster, file, *flags) for file in (before, after, after)] == [(0, 5), (1, 7), (0, 7)]


def test_a_later_export_adds_to_the_spending_since_a_deleted_budget_was_imported(secured):
    [node] = cluster = secured(durable=True, anonymous="operator")
    call(node, "PUT", BUDGET, TERMS)
    with with_gateways(cluster):
        first, second = (export_after(calls, cluster) for calls in (1, 2))
        call(node, "DELETE", BUDGET)
        assert imported(cluster, first) == (1, 1)
        export_after(4, cluster)
    assert [imported(cluster, file, "--overwrite") for file in (second, second, first)] == [(1, 7), (0, 7), (0, 7)]


def test_a_later_export_adds_only_its_further_spending(secured):
    old, new = (secured(durable=True, anonymous="operator") for _ in range(2))
    with with_gateways(old, new):
        call(old[0], "PUT", BUDGET, TERMS)
        unused, first, second = (export_after(calls, old) for calls in (0, 2, 3))
        assert imported(new, unused) == (1, 0)
        assert imported(new, first) == (1, 2)
        returning = export_after(1, new)
    assert imported(new, second) == (1, 6)
    assert imported(old, returning) == (1, 6)
    files = first, second, returning, export_after(0, old), export_after(0, new)
    for cluster in old, new:
        assert [imported(cluster, file, "--overwrite") for file in files] == [(0, 6)] * len(files)

    # Only --overwrite undoes a reset.
    call(old[0], "DELETE", BUDGET)
    call(old[0], "PUT", BUDGET, TERMS)
    assert "--overwrite" in load(old, first)["report"] and counted(old) == 0
    assert [imported(old, file, "--overwrite") for file in (first, second, first)] == [(1, 2), (1, 5), (0, 5)]


def test_the_spending_of_several_clusters_adds_up_also_through_a_deletion(secured):
    first, second, merged = (secured(durable=True, anonymous="operator") for _ in range(3))
    with with_gateways(first, second, merged):
        call(first[0], "PUT", BUDGET, TERMS)
        assert imported(second, export_after(0, first)) == (1, 0)
        early, late, other = export_after(1, first), export_after(2, first), export_after(4, second)
        assert imported(merged, early) == (1, 1)
        own = export_after(8, merged)
    call(merged[0], "DELETE", BUDGET)
    assert [imported(merged, file, "--overwrite") for file in (own, late, other, own, early)] == [(1, 9), (1, 11), (1, 15), (0, 15), (0, 15)]


def test_imported_spending_counts_once_when_a_backup_with_it_joins(secured, tmp_path):
    cluster = secured(3, durable=True, anonymous="operator")
    call(cluster[0], "PUT", BUDGET, TERMS)
    with with_gateways(cluster):
        export_after(1, cluster)
        older = back_up(cluster, tmp_path / "older")
        file = export_after(2, cluster)
        export_after(4, cluster)
        newer = back_up(cluster, tmp_path / "newer")
    restore(cluster, older)
    assert imported(cluster, file, "--overwrite") == (1, 3)
    cluster[2].kill()
    succeeded(data_command("restore", "--replace", "--key-file", cluster.key_file, newer, cluster[2].data))
    cluster[2].start()
    eventually(lambda: [call(node, "GET", BUDGET)["tokens_spent"] / CALL_TOKENS for node in cluster], [7] * 3, "all calls count once")
    assert load(cluster, file, "--overwrite")["imported"] == 0


def start_with_budget(cluster, bulky_steps: int = 0):
    """Starts an execution with a budget. Returns a function that spends all that is left, and counts those calls."""
    node, bulk = cluster[0], [{"id": f"bulk{n}", "agent_id": "bulk"} for n in range(bulky_steps)]
    steps = [{"id": "think", "agent_id": "ada", "lease_ms": 300_000}, {"id": "ask", "approve": {}}, *bulk]
    call(node, "PUT", "/api/workflows/ask", {"steps": steps})
    call(node, "PUT", "/api/budgets/workflow/ask", {"tokens": 100, "per": "execution"})
    start(node, "ask", "monday")
    for _ in bulk:
        complete(node, claim(node, "bulk"), "bulk", "x" * 1_000_000)
    key = {"X-API-Key": f"{cluster.operator.token}+hypha:ada:{claim(node, 'ada')['id']}", "Authorization": None}

    def affordable_calls() -> int:
        request = {"model": "m", "messages": HELLO, "max_tokens": 9}
        statuses = [respond(node, "POST", "/v1/chat/completions", request, key).status_code for _ in range(8)]
        assert statuses[-1] == 429
        call(node, "PUT", "/api/agents/ada", {})
        return statuses.count(200)

    return affordable_calls


def test_a_deleted_budget_per_execution_comes_back_with_the_spending_of_a_running_one(secured, tmp_path):
    cluster = secured(durable=True, anonymous="operator")
    affordable_calls = start_with_budget(cluster)
    with with_gateways(cluster):
        assert affordable_calls() > 0
        file = export(cluster, tmp_path / "file", "--only", "budget", "--only", "execution")
        call(cluster[0], "DELETE", "/api/budgets/workflow/ask")
        assert [load(cluster, file)["omitted"] for _ in range(2)] == [0, 0]
        assert affordable_calls() == 0


@pytest.mark.parametrize("bulky_steps", [0, 5], ids=["whole", "in pieces"])
def test_an_execution_whose_progress_a_restore_has_lost_keeps_its_spending(secured, tmp_path, bulky_steps):
    cluster = secured(durable=True, anonymous="operator")
    affordable_calls = start_with_budget(cluster, bulky_steps)
    backup = back_up(cluster, tmp_path / "backup")
    call(cluster[0], "POST", "/api/executions/monday/steps/ask/answer", {"approved": True})
    with with_gateways(cluster):
        assert affordable_calls() > 0
    file = export(cluster, tmp_path / "file", "--only", "execution")
    restore(cluster, backup)
    assert all("omitted execution/monday" in load(cluster, file)["report"] for _ in range(2))
    with with_gateways(cluster):
        assert affordable_calls() == 0


def test_later_spending_is_added_to_a_budget_whose_amount_has_changed(secured, tmp_path):
    old, new = (secured(durable=True, anonymous="operator") for _ in range(2))
    call(old[0], "PUT", BUDGET, TERMS)
    with with_gateways(old):
        early, late = export_after(1, old), export_after(2, old)
    load(new, early)
    call(new[0], "PUT", BUDGET, {"tokens": 100})
    for _ in range(2):
        assert "another version" in load(new, late)["report"]
        assert call(new[0], "GET", BUDGET)["tokens_left"] == 100 - 3 * CALL_TOKENS

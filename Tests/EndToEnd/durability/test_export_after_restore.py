"""A cluster is restored from a backup, and then imports a later export of itself (docs/reference/export.md#after-a-restore)."""

import json
import uuid
from datetime import UTC, datetime, timedelta

import pytest

from support.callers import Client
from support.cluster import poll
from support.commands import succeeded
from support.durable import data_command
from support.exports import APPROVAL, back_up, balances, do_task, export, load, outcome, restore, start, without
from support.gateways import HELLO, Gateway
from support.history import eventually
from support.provider import Provider
from support.world import call, exists, respond


def test_later_progress_is_named_and_creates_no_credits(secured, tmp_path):
    cluster = secured(3, durable=True, anonymous="operator")
    node, agents = cluster[0], ("ada", "bob", "cy")
    for agent in agents:
        call(node, "PUT", f"/api/agents/{agent}", {})
    for agent in "ada", "cy":
        call(node, "POST", f"/api/accounts/{agent}/grants", {"amount": 100})
    for task in "paid", "untouched":
        call(node, "POST", "/api/tasks", {"id": task, "description": "d", "reward": 10}, "ada")
    call(node, "PUT", "/api/workflows/ask", APPROVAL)
    start(node, "ask", "run")
    call(node, "POST", "/api/votes", {"id": "poll", "question": "?", "options": ["a", "b"]}, "ada")
    backup = back_up(cluster, tmp_path / "backup")

    do_task(node, "paid", "bob")
    call(node, "POST", "/api/accounts/cy/grants", {"amount": 5})
    call(node, "POST", "/api/executions/run/steps/ask/answer", {"approved": True})
    assert outcome(node, "run") == "completed"
    eventually(lambda: balances(node, *agents), [80, 10, 105], "the reward is paid")
    call(node, "POST", "/api/votes/poll/ballots", {"agent_id": "bob", "option": "a"})
    file = export(cluster, tmp_path / "file")
    restore(cluster, backup)

    for _ in range(2):
        report = load(cluster, file, "--overwrite")["report"]
        assert all(f"omitted {name}" in report for name in ("task/paid", "execution/run", "vote/poll", "account/bob", "account/cy")), report
        assert "task/untouched" not in report
    cluster[2].kill()
    do_task(node, "paid", "bob")
    cluster[2].start()
    eventually(lambda: [balances(peer, *agents) for peer in cluster], [[80, 10, 100]] * 3, "the reward is paid once")


def test_the_later_costs_of_a_day_are_added_once(secured, tmp_path):
    [node] = cluster = secured(durable=True, anonymous="operator")
    provider = Provider()
    gateway = Gateway(tmp_path, [node], {"providers": {"p": {"url": provider.url}}}, HYPHA_TOKEN=cluster.operator.token)

    def calls() -> dict[str, int]:
        return {agent: costs["count"] for agent, costs in call(node, "GET", "/api/costs/summary")["by_agent"].items()}

    def spend(*agents: str):
        before = sum(calls().values())
        for agent in agents:
            key = {"Authorization": f"Bearer {cluster.operator.token}+hypha:{agent}"}
            assert respond(node, "POST", "/v1/chat/completions", {"model": "m", "messages": HELLO}, key).ok
        eventually(lambda: sum(calls().values()), before + len(agents), "the calls are counted")
        # The response to a write shows that the earlier ones are on the disk.
        call(node, "PUT", "/api/agents/ada", {})

    try:
        spend("ada", "bob")
        backup = back_up(cluster, tmp_path / "backup")
        spend("bob")
        early = export(cluster, tmp_path / "early", "--only", "spend")
        spend("bob", "cy")
        late = export(cluster, tmp_path / "late", "--only", "spend")
    finally:
        gateway.stop()
        provider.stop()
    restore(cluster, backup)
    assert [bool(load(cluster, file)["imported"]) for file in (late, late, early)] == [True, False, False]
    assert calls() == {"ada": 1, "bob": 3, "cy": 1}


def test_omitted_payments_can_be_repeated_with_their_ids(secured, tmp_path):
    [node] = cluster = secured(durable=True, anonymous="operator")
    grant, transfer = {"id": str(uuid.uuid4()), "amount": 50}, {"id": str(uuid.uuid4()), "to": "bob", "amount": 20}

    def pay():
        call(node, "POST", "/api/accounts/ada/grants", grant)
        call(node, "POST", "/api/accounts/ada/transfers", transfer, "ada")

    for agent in "ada", "bob":
        call(node, "PUT", f"/api/agents/{agent}", {})
    backup = back_up(cluster, tmp_path / "backup")
    pay()
    file = export(cluster, tmp_path / "file")
    restore(cluster, backup)
    load(cluster, file)
    pay()
    load(cluster, file)
    assert balances(node, "ada", "bob") == [30, 20]


def test_a_refused_task_comes_back_with_a_later_backup(secured, tmp_path):
    cluster = secured(2, durable=True, anonymous="operator")
    node = cluster[0]
    call(node, "PUT", "/api/agents/ada", {})
    older = back_up(cluster, tmp_path / "older")
    call(node, "POST", "/api/accounts/ada/grants", {"amount": 40})
    call(node, "POST", "/api/tasks", {"id": "paid", "description": "d", "reward": 40}, "ada")
    file, newer = export(cluster, tmp_path / "file"), back_up(cluster, tmp_path / "newer")
    restore(cluster, older)
    assert "task/paid: ada has 0 credits" in load(cluster, file, status=1)["report"]
    cluster[1].kill()
    succeeded(data_command("restore", "--replace", "--key-file", cluster.key_file, newer, cluster[1].data))
    cluster[1].start()
    eventually(lambda: call(node, "GET", "/api/accounts/ada")["granted"], 40, "the backup has joined")
    assert exists(node, "/api/tasks/paid")


@pytest.mark.parametrize("tenant", [None, "acme"])
def test_imported_credits_are_taken_back_when_a_backup_with_their_history_joins(secured, tmp_path, tenant):
    """The first backup has no data, so the import cannot know that the export is of this cluster."""
    cluster = secured(3, durable=True, anonymous="operator")
    older = back_up(cluster, tmp_path / "older")
    client = cluster.tenant(tenant) if tenant else cluster.operator

    def credits() -> list[list[int]]:
        clients = [Client(node, cluster.operator.token, tenant) for node in cluster]
        return [[client.get(f"/api/accounts/{agent}").json().get("balance") for agent in ("ada", "bob")] for client in clients]

    for agent in "ada", "bob":
        client.ok("PUT", f"/api/agents/{agent}", {})
    client.ok("POST", "/api/accounts/ada/grants", {"amount": 100})
    newer = back_up(cluster, tmp_path / "newer")
    client.ok("POST", "/api/accounts/ada/transfers", {"to": "bob", "amount": 30})
    file = export(cluster, tmp_path / "file")
    restore(cluster, older)
    load(cluster, file)
    eventually(credits, [[70, 30]] * 3, "the import has arrived")
    cluster[2].kill()
    succeeded(data_command("restore", "--replace", "--key-file", cluster.key_file, newer, cluster[2].data))
    cluster[2].start()
    eventually(credits, [[100, 0]] * 3, "the credits exist once")
    load(cluster, file)
    cluster.restart()
    eventually(credits, [[100, 0]] * 3, "they were taken back once")


def test_an_imported_reward_is_paid_once_when_a_backup_with_its_task_joins(secured, tmp_path):
    cluster = secured(2, durable=True, anonymous="operator")
    node, older = cluster[0], back_up(cluster, tmp_path / "older")
    for agent in "ada", "bob":
        call(node, "PUT", f"/api/agents/{agent}", {})
    call(node, "POST", "/api/accounts/ada/grants", {"amount": 70})
    call(node, "POST", "/api/tasks", {"id": "paid", "description": "d", "reward": 70}, "ada")
    file, newer = export(cluster, tmp_path / "file"), back_up(cluster, tmp_path / "newer")
    restore(cluster, older)
    load(cluster, file)
    cluster[1].kill()
    succeeded(data_command("restore", "--replace", "--key-file", cluster.key_file, newer, cluster[1].data))
    cluster[1].start()
    poll(lambda: "reversal" in str(call(node, "GET", "/api/accounts/ada/statement")), 30, "the import's grant is reversed")
    do_task(node, "paid", "bob")
    eventually(lambda: [balances(peer, "ada", "bob") for peer in cluster], [[0, 70]] * 2, "the reward exists once")


@pytest.mark.parametrize("order", [1, -1], ids=["in order", "later one first"])
def test_two_exports_bring_no_more_credits_than_their_cluster_has(secured, tmp_path, order):
    old, new = (secured(durable=True, anonymous="operator") for _ in range(2))
    for agent in "ada", "bob", "cy":
        call(old[0], "PUT", f"/api/agents/{agent}", {})
    call(old[0], "POST", "/api/accounts/ada/grants", {"amount": 100})
    early = export(old, tmp_path / "early")
    call(old[0], "POST", "/api/accounts/ada/transfers", {"to": "bob", "amount": 30}, "ada")
    late = export(old, tmp_path / "late", "--only", "agent/bob")
    reports = [load(new, file)["report"] for file in (early, late)[::order]]
    assert "from another export" in reports[1] and sum(balances(new[0], "ada", "bob")) <= 100

    call(old[0], "POST", "/api/accounts/cy/grants", {"amount": 5})
    file = export(old, tmp_path / "new grant", "--only", "agent/cy")
    assert [load(new, file)["omitted"] for _ in range(2)] == [0, 0] and balances(new[0], "cy") == [5]


def test_imported_credits_stay_when_they_return_to_their_cluster(secured, tmp_path):
    old, new = (secured(durable=True, anonymous="operator") for _ in range(2))
    old.client("ada")
    call(old[0], "PUT", "/api/agents/ada", {})
    call(old[0], "POST", "/api/accounts/ada/grants", {"amount": 100})
    assert "cannot log in; --tokens" in load(new, export(old, tmp_path / "there"))["report"]
    load(old, export(new, tmp_path / "back"))
    assert [balances(cluster[0], "ada") for cluster in (old, new)] == [[100], [100]]
    assert "double_payment" not in str(old.operator.events("hypha.cluster"))


def test_an_earlier_expiry_of_a_token_applies_unless_it_was_set_again(secured, tmp_path):
    [node] = cluster = secured(durable=True, anonymous="operator")
    paths = [f"/api/access/tokens/{cluster.client(name).token_id}" for name in ("ada", "bob")]
    backup = back_up(cluster, tmp_path / "backup")
    for path in paths:
        call(node, "PATCH", path, {"expires_at": "2090-01-01T00:00:00Z"})
    file = export(cluster, tmp_path / "file", "--only", "access")
    restore(cluster, backup)
    call(node, "PATCH", paths[1], {"expires_at": "2095-01-01T00:00:00Z"})
    results = [load(cluster, file) for _ in range(2)]
    assert [result["imported"] for result in results] == [1, 0] and "--tokens" not in results[0]["report"]
    assert {token["subject"]: token["expires_at"][:4] for token in call(node, "GET", "/api/access/tokens")} == {"ada": "2090", "bob": "2095"}


def test_an_expired_token_is_imported_without_advice_that_cannot_help(secured, tmp_path):
    old, new = (secured(durable=True, anonymous="operator") for _ in range(2))
    client = old.client("ada")
    soon = datetime.now(UTC) + timedelta(seconds=3)
    call(old[0], "PATCH", f"/api/access/tokens/{client.token_id}", {"expires_at": soon.isoformat(timespec="milliseconds")})
    poll(lambda: client.get("/api/access/me").status_code == 401, 30, "the token has expired")
    result = load(new, export(old, tmp_path / "file", "--only", "access/token/"))
    assert result["imported"] == 1 and "--tokens" not in result["report"]


def test_items_that_were_refused_at_a_limit_arrive_with_a_later_backup(secured, tmp_path):
    limits = [flag for name in ("chats", "tasks", "votes", "workflows") for flag in ("--limit", f"{name}=16")]
    cluster = secured(2, durable=True, flags=limits, anonymous="operator")
    node, older = cluster[0], back_up(cluster, tmp_path / "older")

    def create(id: str) -> list[str]:
        call(node, "POST", "/api/chats", {"id": id}, "ada")
        call(node, "POST", "/api/tasks", {"id": id, "description": "d"}, "ada")
        call(node, "POST", "/api/votes", {"id": id, "question": "?", "options": ["a", "b"]}, "ada")
        call(node, "PUT", f"/api/workflows/{id}", APPROVAL)
        return [f"/api/{kind}/{id}" for kind in ("chats", "tasks", "votes", "workflows")]

    call(node, "PUT", "/api/agents/ada", {})
    paths = create("lost")
    file, newer = export(cluster, tmp_path / "file"), back_up(cluster, tmp_path / "newer")
    restore(cluster, older)
    call(node, "PUT", "/api/agents/ada", {})
    for number in range(16):
        create(f"filler{number}")
    assert load(cluster, file, status=1)["refused"] == len(paths)
    cluster[1].kill()
    succeeded(data_command("restore", "--replace", "--key-file", cluster.key_file, newer, cluster[1].data))
    cluster[1].start()
    eventually(lambda: [path for path in paths if exists(node, path)], paths, "the refusals have deleted nothing")


def test_credits_that_have_passed_through_another_cluster_arrive_once(secured, tmp_path):
    first, second, *targets = (secured(durable=True, anonymous="operator") for _ in range(4))
    for agent in "ada", "bob":
        call(first[0], "PUT", f"/api/agents/{agent}", {})
    call(first[0], "POST", "/api/accounts/ada/grants", {"amount": 100})
    files = [export(first, tmp_path / "first")]
    load(second, files[0])
    call(second[0], "POST", "/api/accounts/ada/transfers", {"to": "bob", "amount": 30}, "ada")
    files.append(export(second, tmp_path / "second"))
    for target, order, expected in zip([*targets, first], (1, -1, 1), ([100, 0], [70, 30], [100, 0]), strict=True):
        for file in files[::order]:
            load(target, file)
        assert balances(target[0], "ada", "bob") == expected


def test_the_credits_of_several_clusters_add_up_once_each(secured, tmp_path):
    east, west, merged, *targets = (secured(durable=True, anonymous="operator") for _ in range(5))
    for cluster, agent, amount in (east, "ada", 100), (west, "bob", 1_000), (merged, "cy", 500):
        call(cluster[0], "PUT", f"/api/agents/{agent}", {})
        call(cluster[0], "POST", f"/api/accounts/{agent}/grants", {"amount": amount})
    files = [export(east, tmp_path / "east"), export(west, tmp_path / "west")]
    for file in files:
        load(merged, file)
    call(merged[0], "PUT", "/api/agents/dan", {})
    call(merged[0], "POST", "/api/accounts/ada/transfers", {"to": "dan", "amount": 60}, "ada")
    files.append(export(merged, tmp_path / "merged"))
    for target, order, expected in zip(targets, (1, -1), ([100, 1_000, 500, 0], [40, 1_000, 500, 60]), strict=True):
        for file in files[::order]:
            load(target, file)
        assert balances(target[0], "ada", "bob", "cy", "dan") == expected


def as_of_the_first_release(file):
    """That release has written the same lines without these keys."""
    file.write_text("".join(json.dumps(without(json.loads(line), "supply", "origins")) + "\n" for line in file.read_text().splitlines()))
    return file


def test_an_export_of_the_first_release_creates_no_credits_after_a_restore(secured, tmp_path):
    [node] = cluster = secured(durable=True, anonymous="operator")
    for agent in "ada", "bob":
        call(node, "PUT", f"/api/agents/{agent}", {})
    call(node, "POST", "/api/accounts/ada/grants", {"amount": 100})
    backup = back_up(cluster, tmp_path / "backup")
    call(node, "POST", "/api/accounts/ada/transfers", {"to": "bob", "amount": 40}, "ada")
    file = as_of_the_first_release(export(cluster, tmp_path / "file"))
    restore(cluster, backup)
    assert "omitted account/bob" in load(cluster, file)["report"] and balances(node, "ada", "bob") == [100, 0]


def test_credits_from_an_export_of_the_first_release_are_named_and_taken_back_when_a_backup_joins(secured, tmp_path):
    cluster = secured(2, durable=True, anonymous="operator")
    node, older = cluster[0], back_up(cluster, tmp_path / "older")
    call(node, "PUT", "/api/agents/ada", {})
    call(node, "POST", "/api/accounts/ada/grants", {"amount": 70})
    file, newer = export(cluster, tmp_path / "file"), back_up(cluster, tmp_path / "newer")
    as_of_the_first_release(file)
    restore(cluster, older)
    assert "was exported by 0.2.0" in load(cluster, file)["report"]
    cluster[1].kill()
    succeeded(data_command("restore", "--replace", "--key-file", cluster.key_file, newer, cluster[1].data))
    cluster[1].start()
    poll(lambda: "reversal" in str(call(node, "GET", "/api/accounts/ada/statement")), 30, "the import's grant is reversed")
    eventually(lambda: [balances(peer, "ada") for peer in cluster], [[70]] * 2, "the credits exist once")

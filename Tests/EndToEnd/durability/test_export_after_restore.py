"""Imports into a cluster that was restored from an earlier backup (docs/reference/export.md)."""

from support.commands import succeeded
from support.durable import data_command
from support.exports import APPROVAL, back_up, balances, do_task, export, load, outcome, restore, start
from support.history import eventually
from support.world import call, exists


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


def test_items_that_were_refused_at_a_limit_arrive_with_a_later_backup(secured, tmp_path):
    limits = [flag for name in ("chats", "tasks", "votes", "workflows") for flag in ("--limit", f"{name}=16")]
    cluster = secured(2, durable=True, flags=limits, anonymous="operator")
    node, older = cluster[0], back_up(cluster, tmp_path / "older")

    def create(id: str) -> list[str]:
        call(node, "POST", "/api/chats", {"id": id}, "ada")
        call(node, "POST", "/api/tasks", {"id": id, "description": "d"}, "ada")
        call(node, "DELETE", f"/api/tasks/{id}", agent="ada")
        call(node, "POST", "/api/votes", {"id": id, "question": "?", "options": ["a", "b"]}, "ada")
        call(node, "DELETE", f"/api/votes/{id}", agent="ada")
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

"""An import never mixes an item with another one that has had the same id (docs/reference/export.md)."""

from datetime import UTC, datetime, timedelta

import pytest

from support.callers import running
from support.cluster import poll
from support.exports import APPROVAL, delete_chat, do_task, export, load, open_chat, read_chat, start, unread
from support.history import SMALL_LOG, publish, segments
from support.world import call, exists


@pytest.fixture(scope="module")
def live(tmp_path_factory):
    with running(tmp_path_factory.mktemp("live"), 2, durable=True, anonymous="operator") as cluster:
        yield cluster


@pytest.mark.parametrize("place", ["memory", pytest.param("archive", marks=pytest.mark.soak)])
def test_chats_that_have_had_the_same_id_never_get_each_others_messages(secured, tmp_path, place):
    [node] = cluster = secured(durable=True, flags=SMALL_LOG, anonymous="operator")
    for agent in "ada", "bob":
        call(node, "PUT", f"/api/agents/{agent}", {})
    files = {}

    def say(content: str):
        return call(node, "POST", "/api/chats/plans/messages", {"content": content}, "ada")

    def shown() -> list[str]:
        contents = [message["content"] for message in call(node, "GET", "/api/chats/plans/messages", agent="bob")]
        assert unread(node, "bob") == 0
        return contents

    def archive():
        call(node, "POST", "/api/chats", {"id": "filler"}, "ada")
        for _ in range(40):
            call(node, "POST", "/api/chats/filler/messages", {"content": "x" * 30_000}, "ada")
        publish(node, "filler", 1_200)
        poll(lambda: segments(node.data), 20, "the events reach the archive")

    for name in "first", "second":
        call(node, "POST", "/api/chats", {"id": "plans", "participants": ["bob"]}, "ada")
        exported = say(name)
        files[name] = export(cluster, tmp_path / name, "--only", "chat/plans")
        say(f"{name}, after the export")
        if place == "archive":
            archive()
        delete_chat(cluster, "plans")

    load(cluster, files["first"])
    assert shown() == ["first"]
    assert node.post(f"/api/chats/plans/messages/{exported['id']}/read", {"agent_id": "bob"}).status_code == 404
    say("first, after the import")
    call(node, "DELETE", "/api/chats/plans")
    load(cluster, files["second"])
    assert shown() == ["second"]
    cluster.restart()
    assert shown() == ["second"]

    # The cluster's chat gets only its own messages.
    delete_chat(cluster, "plans")
    load(cluster, files["first"])
    load(cluster, files["second"], "--overwrite")
    assert shown() == ["first"]


@pytest.mark.parametrize("successor", ["none", "new", "imported"])
def test_an_imported_chat_gets_only_its_own_messages_from_a_later_export(secured, tmp_path, successor):
    old, new = (secured(durable=True, anonymous="operator") for _ in range(2))
    node = old[0]

    def say(content: str):
        call(node, "POST", "/api/chats/plans/messages", {"content": content}, "ada")

    def create():
        call(node, "POST", "/api/chats", {"id": "plans", "participants": ["bob"]}, "ada")

    for agent in "ada", "bob":
        call(node, "PUT", f"/api/agents/{agent}", {})
    create()
    early = export(old, tmp_path / "early")
    if successor == "imported":
        call(node, "DELETE", "/api/chats/plans")
        create()
        say("to the other chat")
        call(node, "DELETE", "/api/chats/plans")
        load(old, early)
    say("own")
    late = [export(old, tmp_path / "late", "--topic", "hypha.chats.plans")]
    if successor == "new":
        call(node, "DELETE", "/api/chats/plans")
        create()
        say("to the other chat")
        late.append(export(old, tmp_path / "latest", "--topic", "hypha.chats.plans"))

    load(new, early)
    for file in late * 2:
        load(new, file)
        assert [message["content"] for message in call(new[0], "GET", "/api/chats/plans/messages")] == ["own"]


def test_votes_and_exported_memberships_do_not_apply_to_another_chat_with_the_same_id(live, tmp_path):
    node, files = live[0], {}

    def visible() -> list[str]:
        listed = [vote["id"] for vote in call(node, "GET", "/api/votes?chat_id=den", agent="hal")]
        for vote in files:
            ballot = node.post(f"/api/votes/{vote}/ballots", {"agent_id": "hal", "option": "a"})
            assert ballot.status_code == (200 if vote in listed else 403), ballot.text
        return listed

    for name in "first", "second":
        open_chat(node, "den", "gil", "hal", "ida")
        call(node, "POST", "/api/votes", {"id": name, "chat_id": "den", "question": "?", "options": ["a", "b"]}, "gil")
        files[name] = export(live, tmp_path / name, "--only", "chat/den", "--only", "agent/hal")
        assert visible() == [name]
        call(node, "DELETE", "/api/chats/den")
    load(live, files["first"])
    assert visible() == ["first"]

    call(node, "DELETE", "/api/agents/hal")
    load(live, files["second"])
    assert exists(node, "/api/agents/hal") and call(node, "GET", "/api/chats/den")["participants"] == ["gil"]


def test_other_work_with_the_same_id_is_named(secured, tmp_path):
    old, new = (secured(durable=True, anonymous="operator") for _ in range(2))
    for cluster, text in (old, "first"), (new, "second"):
        call(cluster[0], "PUT", "/api/agents/ada", {})
        call(cluster[0], "PUT", "/api/workflows/ask", APPROVAL)
        start(cluster[0], "ask", "monday", input={"text": text})
        call(cluster[0], "POST", "/api/tasks", {"id": "monday", "description": text}, "ada")
        call(cluster[0], "POST", "/api/votes", {"id": "monday", "question": text, "options": ["a", "b"]}, "ada")
    file = export(old, tmp_path / "file", "--only", "execution", "--only", "task/monday", "--only", "vote")
    report = load(new, file)["report"]
    assert all(f"another {kind} has this id" in report for kind in ("execution", "task", "vote")), report
    assert "has this id" not in load(old, file)["report"]


def test_a_second_run_of_the_same_request_is_other_work(live, tmp_path):
    node, files = live[0], []
    call(node, "PUT", "/api/agents/kim", {})
    call(node, "PUT", "/api/workflows/daily", APPROVAL)
    for day in "monday", "tuesday":
        call(node, "POST", "/api/tasks", {"id": "daily", "description": "report"}, "kim")
        do_task(node, "daily", "kim", day)
        start(node, "daily", "daily")
        [asking] = poll(lambda: [it for it in call(node, "GET", "/api/approvals") if it.get("execution_id") == "daily"], 10, "it asks")
        call(node, "POST", "/api/executions/daily/steps/ask/answer", {"approved": True, "question_digest": asking["approvals"][0]["question_digest"]})
        call(node, "GET", "/api/executions/daily?wait_ms=8000")
        files.append(export(live, tmp_path / day, "--only", "task/daily", "--only", "execution/daily"))
        for path in "/api/tasks?id=daily", "/api/executions/daily":
            call(node, "DELETE", path)
    monday, tuesday = files
    assert [load(live, file)["report"].count("has this id") for file in (monday, monday, tuesday)] == [0, 0, 2]


def test_an_agent_rejoins_with_its_last_role_unless_the_import_overwrites(live, tmp_path):
    node = live[0]
    open_chat(node, "board", "lou", "max", "ned")
    file = export(live, tmp_path / "agent", "--only", "agent/max")
    call(node, "PUT", "/api/chats/board/members/max", {"role": "guest"}, "lou")
    for flags, role in ([], "guest"), (["--overwrite"], "admin"):
        call(node, "DELETE", "/api/agents/max")
        load(live, file, *flags)
        assert call(live[1], "GET", "/api/chats/board")["access_rights"]["max"] == role


def test_an_agent_that_has_registered_again_rejoins_its_chats(live, tmp_path):
    node = live[0]
    open_chat(node, "hall", "dee", "eli", "fay")
    before, file = read_chat(node, "hall", "eli"), export(live, tmp_path / "agent", "--only", "agent/eli")
    for motto, flags in ("eli", []), ("changed", ["--overwrite"]):
        call(node, "DELETE", "/api/agents/eli")
        call(node, "PUT", "/api/agents/eli", {"public_profile": {"motto": motto}})
        assert [load(live, file, *flags)["imported"] for _ in range(2)] == [1, 0]
        assert read_chat(live[1], "hall", "eli")[:2] == before[:2]


def test_another_vote_with_the_same_terms_is_named_if_its_ballots_are_omitted(secured, tmp_path):
    old, other, new = (secured(durable=True, anonymous="operator") for _ in range(3))
    deadline = (datetime.now(UTC) + timedelta(days=1)).isoformat(timespec="seconds")
    for cluster, option in (old, "a"), (other, "b"):
        call(cluster[0], "PUT", "/api/agents/ada", {})
        call(cluster[0], "POST", "/api/votes", {"id": "monday", "question": "?", "options": ["a", "b"], "voters": ["ada"], "deadline_at": deadline}, "ada")
        call(cluster[0], "POST", "/api/votes/monday/ballots", {"agent_id": "ada", "option": option})
    file = export(old, tmp_path / "file", "--only", "vote")
    assert "another vote has this id" in load(other, file)["report"]
    assert [load(new, file)[outcome] for outcome in ("imported", "present")] == [1, 1]

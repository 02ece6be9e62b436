"""`hypha data export` and `hypha data import` with every kind of state (docs/reference/export.md)."""

import base64
import itertools
import json
import re
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.blob_requests import path_of, upload
from support.callers import Client, event, running
from support.cluster import ROOT, hypha_binary, poll
from support.commands import succeeded
from support.durable import data_command
from support.edited_exports import PATHS, edits, import_line, lines_of, use_work
from support.exports import (
    APPROVAL,
    PLACE,
    balances,
    claim,
    complete,
    delete_chat,
    do_task,
    export,
    load,
    open_chat,
    outcome,
    read_chat,
    send,
    start,
    take,
    unread,
    without,
)
from support.gateways import HELLO, Gateway
from support.history import SMALL_LOG, create_group, eventually, items, publish, segments, stored
from support.journal import begin
from support.provider import Provider
from support.world import call, compile_preload, exists, respond, settle

# With these flags, finished work with a large result moves to a blob at once.
SMALL_MEMORY, LARGE = ("--documents-bytes", str(16 << 20)), "x" * 300_000
GRANT = {"id": str(uuid.uuid4()), "amount": 100}
TIMES = "created_at", "updated_at", "createdAt", "updatedAt", "lastInteraction"
# By path: the fields that an import changes.
READS = {
    "/api/executions/done": (), "/api/executions/small": (), "/api/tasks/paid": ("decided_by",), "/api/tasks/paid/journal": (),
    "/api/tasks/paid/events": (*PLACE, "cursor", "decided_by"), "/api/context/plans": (), "/api/workflows": (),
    "/api/schedules": ("last_at", "last_execution", "next_at", "paused", "stopped"),
    "/api/agents/ada": TIMES, "/api/prompt-agents": (), "/api/capabilities": (),
    "/api/access/roles": (), "/api/prices": (), "/api/model-limits": (),
    "/api/retention/kept": (), "/api/votes/closed": TIMES, "/api/graph/nodes": TIMES,
    "/api/events/topic/jobs": PLACE, "/api/bus/history?agent_id=bob": PLACE, "/v1/schemas/order": (), "/v1/events?event_name=asked": (),
    "/v1/memory/working/p/k": TIMES, "/v1/memory/plans": TIMES, "/v1/memory/plan-context/p": TIMES, "/v1/memory/sessions": TIMES,
    "/v1/memory/episodic/recent?agent_id=ada": (),
    "/v1/memory/procedural/context?agent_id=ada&q=go": TIMES,
}


def read_all(node) -> dict:
    found = {path: without(call(node, "GET", path), *changed) for path, changed in READS.items()}
    return found | {"chat": read_chat(node, "team", "bob")}


def add_settings_and_memory(cluster):
    goal = {"planId": "p", "goalEvent": "g", "goalData": {}}
    settings = {"/api/prices/m": {"input": 1, "output": 2}, "/api/budgets/cluster": {"tokens": 1_000}, "/api/model-limits/cluster": {"concurrency": 2}}
    acme = cluster.tenant("acme")
    for path, body in (settings | {"/api/context/plans/file": {"value": upload(cluster[0], b"tenant", acme.headers)}}).items():
        acme.ok("PUT", path, body)
    upload(cluster[0], b"unused")
    for path, body in (settings | {
        "/api/context/plans/file": {"value": upload(cluster[0], b"file")}, "/api/context/plans/brief": {"value": 1, "ttl_ms": 3_600_000},
        "/api/agents/ada/attention/one": {"importance": 7}, "/api/prompt-agents/poet": {"model": "m", "system_prompt": "Rhyme."},
        "/api/capabilities/craft": {"includes": ["build"]}, "/api/access/roles/guest": {"grants": ["read topic jobs"]},
        "/api/retention/kept": {"max_age_ms": 86_400_000}, "/v1/memory/working/p/k": {"value": 1},
    }).items():
        call(cluster[0], "PUT", path, body)
    for path, body in {
        "/api/graph/nodes": {"type": "host", "data": {"port": 80}}, "/v1/identity/onboarding": {},
        "/api/events": {"type": "proposal", "scope": "s", "trace_id": "t", "agent_id": "ada", "payload": {"pattern": "p", "lambda": 0.995}},
        "/v1/schemas": {"schema": {"schemaName": "order", "version": "1.0.0", "jsonSchema": {"type": "object"}}},
        "/v1/events": {"event": {"eventName": "asked", "topic": "action-requests", "description": ""}},
        "/v1/memory/plans": goal, "/v1/memory/plan-context": goal | {"state": {}}, "/v1/memory/sessions": {"sessionId": "s"},
        "/v1/memory/task-context": {"taskId": "t", "eventType": "e"}, "/v1/memory/semantic": {"content": "known"},
        "/v1/memory/episodic": {"agentId": "ada", "role": "user", "content": "hello"},
        "/v1/memory/procedural": {"agentId": "ada", "triggerCondition": "go", "procedureType": "system_prompt", "content": "go"},
    }.items():
        call(cluster[0], "POST", path, body)
    for id in "open", "closed":
        call(cluster[0], "POST", "/api/votes", {"id": id, "question": "Lunch?", "options": ["soup", "rice"], "voters": ["ada"]}, "ada")
    call(cluster[0], "POST", "/api/votes/closed/ballots", {"agent_id": "ada", "option": "soup"})


def add_work(node, author: Client):
    steps = [{"id": "one", "agent_id": "first"}, {"id": "two", "agent_id": "second", "depends_on": ["one"]}]
    author.ok("PUT", "/api/workflows/inner", {"steps": steps})
    author.ok("PUT", "/api/workflows/outer", {"steps": [{"id": "child", "workflow": "inner"}]})
    author.ok("PUT", "/api/schedules/yearly", {"workflow": "outer", "cron": "0 0 1 1 *"})
    for id, result in ("done", LARGE), ("small", 1):
        start(node, "outer", id)
        for agent in "first", "second":
            complete(node, claim(node, agent), agent, result)
        assert outcome(node, id) == "completed"
    start(node, "outer", "cancelled")
    claim(node, "first")
    call(node, "POST", "/api/executions/cancelled/cancel", {})
    assert outcome(node, "cancelled") == "cancelled"
    start(node, "outer", "halfway", concurrency_key="k")
    complete(node, claim(node, "first"), "first")
    start(node, "outer", "queued", concurrency_key="k")
    author.ok("PUT", "/api/workflows/inner", {"steps": steps, "description": "a second version"})

    call(node, "POST", "/api/accounts/ada/grants", GRANT)
    call(node, "PATCH", "/api/agents/bob", {"available_resources": ["gpu"]})
    for id, reward in ("paid", 10), ("open", 5), ("claimed", 1):
        call(node, "POST", "/api/tasks", {"id": id, "description": id, "reward": reward, "skills_required": ["gpu"]}, "ada")
    task = call(node, "POST", "/api/tasks/paid/claim", agent="bob")
    call(node, "POST", "/api/tasks/paid/output", {"token": task["token"], "text": "working"}, "bob")
    head = call(node, "POST", "/api/tasks/paid/journal", {"token": task["token"], "entries": [{"name": "a", "value": 1}]}, "bob")["head"]
    call(node, "POST", "/api/tasks/paid/complete", {"token": task["token"], "result": LARGE, "journal": head}, "bob")
    poll(lambda: sum(blob["size"] > len(LARGE) for blob in call(node, "GET", "/api/blobs")) >= 2, 20, "finished work has moved")


class Source:
    """A node with every kind of state, and its export."""

    def __init__(self, cluster, directory: Path):
        self.cluster, node = cluster, cluster[0]
        self.author = cluster.client("olga")
        open_chat(node, "team", "ada", "bob", "cy")
        add_settings_and_memory(cluster)
        provider = Provider()
        gateway = Gateway(directory, [node], {"providers": {"p": {"url": provider.url}}, "models": {"m": "p/m"}}, HYPHA_TOKEN=cluster.operator.token)
        try:
            call(node, "POST", "/v1/chat/completions", {"model": "m", "messages": HELLO, "max_tokens": 9})
            eventually(lambda: call(node, "GET", "/api/budgets/cluster")["tokens_left"], 985, "the call is settled")
        finally:
            gateway.stop()
            provider.stop()
        create_group(node, "slow", "jobs")
        self.jobs = publish(node, "jobs", 300, size=1)
        send(node, "bob", "waiting")
        add_work(node, self.author)
        call(node, "POST", "/api/tasks/claimed/claim", {"lease_ms": 600_000}, "bob")
        self.state, self.file = read_all(node), export(cluster, directory / "all.ndjson")


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    directory = tmp_path_factory.mktemp("source")
    with running(directory, durable=True, flags=SMALL_MEMORY, anonymous="operator") as cluster:
        yield Source(cluster, directory)


@pytest.fixture(scope="module")
def live(tmp_path_factory):
    """Two nodes that import their own exports."""
    with running(tmp_path_factory.mktemp("live"), 2, durable=True, anonymous="operator") as cluster:
        yield cluster


def test_every_kind_of_document_has_a_rule_a_row_and_an_example(source):
    code = "".join(path.read_text() for path in (ROOT / "Sources").rglob("*.swift"))
    # A kind that is declared for one queue has no documents.
    kinds = sorted(set(re.findall(r'(?<!ReconcileQueue\()DocumentKind\(\s*rawValue: "(.+?)"', code)))
    lines = [{"documents": [{"name": f"{kind}/probe", "fields": []}, {"name": "roster/stop", "fields": []}]} for kind in [*kinds, "unknown"]]
    results = call(source.cluster[0], "POST", "/api/imports", {"format": 1, "kind": "item", "lines": lines})["results"]
    unknown = [kind for kind, result in zip([*kinds, "unknown"], results, strict=True) if "of no kind" in result.get("reason", "")]
    assert unknown == ["unknown"], "add an ExportRule to the service's `exports`"

    table = (ROOT / "docs/reference/export.md").read_text().split("| kind | import |")[1].split("\n\n")[0]
    rows = [re.findall("`(.+?)`", row.split("|")[1]) for row in table.strip().splitlines()]
    assert sorted(kind for row in rows for kind in row) == kinds
    exported = {document["name"].split("/")[0] for line in source.file.read_text().splitlines() for document in json.loads(line).get("documents", [])}
    # Keys include their expiry and their patches, and the sum of old costs takes five weeks.
    assert set(kinds) - exported - set(rows[-1]) == {"context-expiry", "context-patches", "earlier_spend"}, "add an example to `Source`"


def test_the_content_moves_to_a_new_cluster(source, secured, tmp_path):
    target = secured(2, durable=True, flags=SMALL_MEMORY, anonymous="operator")
    lines, part = source.file.read_text().splitlines(keepends=True), tmp_path / "part"
    part.write_text("".join(lines[:len(lines) // 2]))
    assert "incomplete" in load(target, part, status=1)["report"]
    target.restart()
    report = load(target, source.file)["report"]
    assert "hypha.audit" in report and "omitted permit" in report
    for node in target:
        assert read_all(node) == source.state
    assert load(target, source.file, "--overwrite", at=1)["imported"] == 0
    target.restart()
    node, acme = target[1], Client(target[0], target.operator.token, "acme")
    assert read_all(node) == source.state
    assert [node.get(path_of(data)).content for data in (b"file", b"unused")] == [b"file", b"unused"]
    assert acme.get(path_of(b"tenant")).content == b"tenant" and acme.ok("GET", "/api/budgets/cluster")["locked"]
    signal = call(node, "GET", "/api/signals/s/p")
    assert 0.25 < signal["strength"] <= 0.3 and signal["lambda"] == 0.995

    # Imported work keeps its times through another export, also at a node without a disk.
    third = secured()
    load(third, export(target, part))
    for path in "/api/executions/done", "/api/tasks/paid":
        assert without(call(third[0], "GET", path), *READS[path]) == source.state[path]


def test_an_import_starts_no_work_creates_no_credits_and_grants_no_login(source, secured):
    [node] = target = secured(flags=SMALL_MEMORY, anonymous="operator")
    for flags in [], ["--overwrite"]:
        advised = [line for line in load(target, source.file, *flags)["report"].splitlines() if "hypha data restore" in line]
        for name in ("task/open", "task/claimed", "execution/halfway", "execution/queued", "vote/open", "group/slow", "mailbox/bob", "attention/ada",
                     "task-context/", "account/ada", f"payment/{GRANT['id']}", "reputation/bob", "ledger/total/cluster", "spend/",
                     f"access/token/{source.author.token_id}", "principal/"):
            assert any(f"omitted {name}" in line for line in advised), name

    assert [task["id"] for task in call(node, "GET", "/api/tasks") if ":" not in task["id"]] == ["paid"]
    assert {execution["status"] for execution in call(node, "GET", "/api/executions")} == {"completed", "cancelled"}
    assert [vote["id"] for vote in call(node, "GET", "/api/votes")] == ["closed"]
    assert call(node, "GET", "/api/schedules/yearly")["paused"] and call(node, "GET", "/api/groups") == []
    assert [call(node, "POST", "/api/tasks/claim", {"agent_id": agent}) for agent in ("first", "second", "bob")] == [[], [], []]
    assert take(node, "bob") == [] and unread(node, "bob") == 0

    assert balances(node, "ada", "bob") == [0, 0] and call(node, "GET", "/api/accounts/ada/statement") == []
    assert without(call(node, "GET", "/api/agents/bob/reputation"), "agent_id") == without(call(node, "GET", "/api/agents/cy/reputation"), "agent_id")
    assert call(node, "GET", "/api/budgets/cluster")["tokens_left"] == 1_000 and not call(node, "GET", "/api/costs/summary")["by_model"]
    assert Client(node, source.author.token).get("/api/access/me").status_code == 401
    assert "another cluster" in call(node, "GET", "/api/schedules/yearly")["stopped"]

    published = [one for topic in ("%3E", "hypha.%3E") for one in items(node, f"/api/events?topic={topic}") if one["origin"] != "data import"]
    assert {one["topic"] for one in published} - {"hypha.cluster"} == {"hypha.audit"}


@pytest.mark.parametrize("option", ["redeliver", "tokens"])
def test_a_request_for_backlogs_or_tokens_is_refused_with_advice(live, option):
    body = {"format": 1, "kind": "item", "lines": []}
    assert call(live[0], "POST", "/api/imports", body | {option: False}) == {"results": []}
    refusal = respond(live[0], "POST", "/api/imports", body | {option: True})
    assert refusal.status_code == 400 and "hypha data restore" in refusal.text


def test_concurrent_imports_at_three_nodes_start_no_work_and_list_each_event_once(source, secured):
    target = secured(3, flags=SMALL_MEMORY, anonymous="operator")
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda at: load(target, source.file, at=at), range(3)))
    for node in target:
        assert {execution["status"] for execution in call(node, "GET", "/api/executions")} == {"completed", "cancelled"}
        assert sorted(stored(node, "jobs")) == sorted(source.jobs) and balances(node, "ada", "bob") == [0, 0]
        assert call(node, "POST", "/api/tasks/claim", {"agent_id": "first"}) == []


@pytest.mark.soak
def test_an_import_that_is_interrupted_again_and_again_has_the_same_result(source, secured, tmp_path):
    target = secured(2, durable=True, flags=SMALL_MEMORY, anonymous="operator")
    lines, part = source.file.read_text().splitlines(keepends=True), tmp_path / "part"
    kinds = [re.split("[/.]", json.loads(line).get("name", ""))[:1] for line in lines]
    cuts = [at for at in range(1, len(lines)) if kinds[at] != kinds[at - 1] or "hypha.chats." in lines[at] or at % 100 == 0]
    for turn, cut in enumerate(cuts):
        part.write_text("".join(lines[:cut]) + lines[cut][:20])
        load(target, part, at=turn % 2, status=1)
        if turn % 25 == 24:
            target.restart()
    load(target, source.file)
    for node in target:
        assert read_all(node) == source.state
    assert stored(target[0], "jobs") == source.jobs


@pytest.mark.parametrize("children", [3, pytest.param(40, marks=pytest.mark.soak)])
def test_a_large_execution_moves_with_its_descendants_also_after_an_interruption(live, secured, tmp_path, children):
    old, node, id = secured(durable=True, anonymous="operator"), live[1], f"large{children}"
    call(old[0], "PUT", "/api/workflows/part", {"steps": [{"id": "work", "agent_id": "bulk"}, {"id": "rest", "wait": {"for_ms": 1}, "depends_on": ["work"]}]})
    steps = [{"id": f"own{n}", "agent_id": "bulk"} for n in range(14)] + [{"id": f"child{n}", "workflow": "part"} for n in range(children)]
    call(old[0], "PUT", f"/api/workflows/{id}", {"steps": steps})
    start(old[0], id, id, concurrency_key=id)
    for _ in steps:
        complete(old[0], claim(old[0], "bulk"), "bulk", "x" * 1_000_000)
    poll(lambda: outcome(old[0], id) == "completed", 20, "the execution has ended")
    load(live, export(old, tmp_path / "workflows", "--only", "workflow"))
    file = export(old, tmp_path / "file", "--only", "execution")

    documents = json.loads(max(file.read_text().splitlines(), key=len))["documents"]
    text, size = "".join(json.dumps(document) + "\n" for document in documents[:2]).encode(), 2 << 20
    for offset in range(0, len(text), size):
        piece = {"id": id, "offset": offset, "data": base64.b64encode(text[offset:offset + size]).decode()}
        assert call(live[0], "POST", "/api/imports", {"format": 1, "kind": "item", "lines": [], "piece": piece})["results"] == []
    paths = [document["name"].replace("execution/", "/api/executions/") for document in documents]
    assert [exists(live[0], path) for path in paths[:3]] == [False, True, False]

    assert [load(live, file, at=at)["imported"] for at in range(2)] == [1, 0]
    if children > 3:
        live.restart()
    for path in paths:
        before = without(call(old[0], "GET", path), "decided_by")
        assert [without(call(peer, "GET", path), "decided_by") == before for peer in live] == [True, True], path
    assert call(node, "POST", "/api/tasks/claim", {"agent_id": "bulk"}) == []


# Freezes a node once it has sent 14.5 MB, which is a little more than the first part of a large write.
FREEZES_WHILE_SENDING = r"""
#include <signal.h>
#include <sys/socket.h>
ssize_t send(int fd, const void *bytes, size_t count, int flags) {
    static size_t total;
    if (total > 14500000) return raise(SIGSTOP), -1;
    ssize_t sent = sendto(fd, bytes, count < 65536 ? count : 65536, flags, 0, 0);
    return total += sent > 0 ? sent : 0, sent;
}
"""


def test_a_node_that_dies_while_it_sends_a_large_execution_makes_no_step_run_again(secured, tmp_path):
    # With this profile, the link outlasts the pause of a large write.
    old, new, path = secured(durable=True, anonymous="operator"), secured(2, durable=True, anonymous="operator", profile="lan"), "/api/executions/long"
    steps = [{"id": f"s{n}", "agent_id": "bulk"} for n in range(15)]
    call(old[0], "PUT", "/api/workflows/long", {"steps": [*steps, {"id": "ask", "approve": {}, "depends_on": [step["id"] for step in steps]}]})
    start(old[0], "long", "long")
    for _ in steps:
        complete(old[0], claim(old[0], "bulk"), "bulk", "x" * 1_000_000)
    poll(lambda: call(old[0], "GET", "/api/approvals"), 20, "only the last step is open")
    call(old[0], "POST", f"{path}/steps/ask/answer", {"approved": True})
    assert outcome(old[0], "long") == "completed"
    file, (peer, importer) = export(old, tmp_path / "file", "--only", "workflow", "--only", "execution"), new
    importer.kill()
    importer.command[:0] = "env", f"LD_PRELOAD={compile_preload(tmp_path, 'freezes', FREEZES_WHILE_SENDING)}"
    settle([peer, importer.start()])
    with subprocess.Popen([hypha_binary(), "data", "import", file, "--key-file", new.key_file, "--node", importer.url]) as command:
        try:
            poll(lambda: peer.metric("hypha_documents_bytes") > 12 << 20, 60, "the peer has the first part")
        finally:
            importer.kill()
            command.kill()
    settle([peer])
    assert peer.metric("hypha_documents_bytes") < 15_000_000, "the peer must lack the second part"
    assert call(peer, "POST", "/api/tasks/claim", {"agent_id": "bulk", "wait_ms": 500}) == [] and not exists(peer, path)

    succeeded(data_command("import", file, "--key-file", new.key_file, "--node", peer.url))
    del importer.command[:2]
    settle([peer, importer.start()])
    load(new, file)
    before = without(call(old[0], "GET", path), "decided_by")
    assert [without(call(node, "GET", path), "decided_by") == before for node in new] == [True, True]
    assert outcome(peer, "long") == "completed" and call(peer, "POST", "/api/tasks/claim", {"agent_id": "bulk"}) == []


def test_a_large_task_keeps_its_journal_and_times_through_two_moves_and_pays_nothing(secured, tmp_path):
    clusters = [secured(durable=True, anonymous="operator") for _ in range(3)]
    first, path = clusters[0][0], "/api/tasks/big"
    for agent in "ada", "bob":
        call(first, "PUT", f"/api/agents/{agent}", {})
    call(first, "POST", "/api/accounts/ada/grants", GRANT)
    call(first, "POST", "/api/tasks", {"id": "big", "description": "d", "reward": 10}, "ada")
    token, head = call(first, "POST", f"{path}/claim", agent="bob")["token"], None
    for n in range(12):
        head = call(first, "POST", f"{path}/journal", {"token": token, "after": head, "entries": [{"name": f"s{n}", "value": "x" * 200_000}]}, "bob")["head"]
    call(first, "POST", f"{path}/complete", {"token": token, "result": 1, "journal": head}, "bob")
    eventually(lambda: balances(first, "ada", "bob"), [90, 10], "the reward is paid")
    for old, new in itertools.pairwise(clusters):
        load(new, export(old, tmp_path / "file"))
        for read in path, f"{path}/journal":
            assert without(call(new[0], "GET", read), "decided_by") == without(call(first, "GET", read), "decided_by")
        assert balances(new[0], "ada", "bob") == [0, 0]


def test_the_largest_event_comes_back(live, tmp_path):
    node, body = live[0], event("quotes") | {"data": {"text": '"' * ((1 << 19) - 70)}}
    id = call(node, "POST", "/api/events", body)["id"]
    file = export(live, tmp_path / "file", "--topic", "quotes")
    assert max(map(len, file.read_text().splitlines())) > 1 << 20
    call(node, "POST", "/api/purges", {"topic": "quotes"})
    assert load(live, file)["imported"] == 1 and call(live[1], "GET", f"/api/events/{id}")["data"] == body["data"]


def test_a_revoked_token_stays_revoked(live, tmp_path):
    client = live.client("eve")
    file = export(live, tmp_path / "tokens", "--only", "access/token/")
    live.revoke(client)
    assert load(live, file, "--overwrite")["imported"] == 0 and client.get("/api/access/me").status_code == 401


def test_an_import_into_the_unchanged_cluster_writes_nothing(source):
    assert load(source.cluster, source.file, "--overwrite")["imported"] == 0


def test_a_deleted_chat_and_a_retired_agent_come_back(live, tmp_path):
    node = live[0]
    open_chat(node, "room", "ann", "ben", "cat")
    before, chat = read_chat(node, "room", "ben"), export(live, tmp_path / "chat", "--only", "chat/room")
    agent = export(live, tmp_path / "agent", "--only", "agent/ben")
    for _ in range(2):
        delete_chat(live, "room")
        assert load(live, chat)["imported"] == 4
        assert read_chat(live[1], "room", "ben") == before and unread(live[1], "ben") == 0

    call(node, "PATCH", "/api/chats/room", {"topic": "newer"})
    assert "--overwrite" in load(live, chat)["report"] and call(node, "GET", "/api/chats/room")["topic"] == "newer"
    load(live, chat, "--overwrite")
    assert read_chat(live[1], "room", "ben") == before

    call(node, "DELETE", "/api/agents/ben")
    load(live, agent)
    assert call(live[1], "GET", "/api/agents/ben")["public_profile"] == {"motto": "ben"}
    assert read_chat(live[1], "room", "ben")[:2] == before[:2]

    call(node, "DELETE", "/api/chats/room")
    call(node, "POST", "/api/purges", {"topic": "hypha.chats.room"})
    call(node, "POST", "/api/chats", {"id": "room"}, "cat")
    assert load(live, chat, "--overwrite")["omitted"] == 4 and call(node, "GET", "/api/chats/room/messages") == []


def test_a_deleted_workflow_and_schedule_come_back_paused_and_with_their_owner(live, tmp_path):
    node, owner, stranger = live[0], live.client("olga"), live.client("mallory")
    owner.ok("PUT", "/api/workflows/tick", {"steps": [{"id": "rest", "wait": {"for_ms": 1}}]})
    owner.ok("PUT", "/api/schedules/tick", {"workflow": "tick", "every_ms": 1_000, "overlap": "allow", "missed": "all"})
    schedule, both = export(live, tmp_path / "one", "--only", "schedule/tick"), export(live, tmp_path / "both", "--only", "schedule", "--only", "workflow/tick")

    def runs() -> list[str]:
        completed = call(node, "GET", "/api/executions?workflow=tick&status=completed")
        return [call(node, "GET", f"/api/executions/{run['id']}")["input"]["scheduled_at"] for run in completed]

    poll(runs, 10, "the schedule runs")
    for kinds in ["schedules", "workflows"], ["workflows"]:
        for kind in kinds:
            owner.ok("DELETE", f"/api/{kind}/tick")
        if "schedules" in kinds:
            assert "workflow/tick" in load(live, schedule)["report"]
        else:
            poll(lambda: call(node, "GET", "/api/schedules/tick")["stopped"], 10, "the schedule has stopped")
        assert load(live, both)["imported"] == 2
        assert call(live[1], "GET", "/api/schedules/tick")["paused"]
        due = owner.ok("POST", "/api/schedules/tick/resume")["next_at"]
        poll(lambda due=due: due in runs(), 10, "the schedule runs again")
    assert len(times := runs()) == len(set(times))
    assert load(live, schedule, "--overwrite")["present"] == 1 and not call(node, "GET", "/api/schedules/tick")["paused"]
    owner.ok("PUT", "/api/schedules/tick", {"workflow": "tick", "cron": "0 0 1 1 *"})
    assert load(live, schedule, "--overwrite")["imported"] == 1 and call(node, "GET", "/api/schedules/tick")["paused"]
    stranger.denied("DELETE", "/api/schedules/tick")
    stranger.denied("PUT", "/api/workflows/tick", APPROVAL)
    owner.ok("DELETE", "/api/schedules/tick")
    owner.ok("PUT", "/api/workflows/tick", APPROVAL)
    assert "--overwrite" in load(live, keep_lines(both, "workflow/"))["report"]
    load(live, both, "--overwrite")
    assert call(live[1], "GET", "/api/workflows/tick")["steps"][0]["id"] == "rest"


def keep_lines(file: Path, prefix: str) -> Path:
    """Deletes the lines whose names lack a prefix."""
    file.write_text("".join(line for line in file.read_text().splitlines(keepends=True) if json.loads(line).get("name", prefix).startswith(prefix)))
    return file


def test_work_that_has_ended_is_neither_run_nor_paid_again(live, tmp_path):
    node = live[0]
    for agent in "poster", "worker":
        call(node, "PUT", f"/api/agents/{agent}", {})
    call(node, "POST", "/api/accounts/poster/grants", {"amount": 10})
    call(node, "POST", "/api/tasks", {"id": "job", "description": "d", "reward": 4}, "poster")
    call(node, "PUT", "/api/workflows/approval", APPROVAL)
    start(node, "approval", "run")
    selection = "--only", "task/job", "--only", "execution/run"
    early = export(live, tmp_path / "early", *selection)
    do_task(node, "job", "worker")
    call(node, "POST", "/api/executions/run/steps/ask/answer", {"approved": True})
    assert outcome(node, "run") == "completed"
    eventually(lambda: balances(node, "poster", "worker"), [6, 4], "the reward is paid")
    before = {path: without(call(node, "GET", path), "decided_by") for path in ("/api/tasks/job", "/api/executions/run")}
    late = export(live, tmp_path / "late", *selection)
    for path in "/api/tasks?id=job", "/api/executions/run":
        call(node, "DELETE", path)

    assert load(live, early, "--overwrite")["omitted"] == 2 and not any(exists(node, path) for path in before)
    assert load(live, late, "--overwrite")["imported"] == 2
    assert {path: without(call(live[1], "GET", path), "decided_by") for path in before} == before and balances(node, "poster", "worker") == [6, 4]


def test_an_ended_execution_with_an_unfinished_descendant_is_omitted(live, tmp_path):
    node = live[0]
    call(node, "PUT", "/api/workflows/starter", {"steps": [{"id": "go", "agent_id": "starter"}]})
    start(node, "starter", "starter")
    task = claim(node, "starter")
    entry = begin("call", "child#1", detached=True, **APPROVAL)
    head = call(node, "POST", f"/api/tasks/{task['id']}/journal", {"token": task["token"], "entries": [entry]}, "starter")["head"]
    call(node, "POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": 1, "journal": head}, "starter")
    assert outcome(node, "starter") == "completed"
    file = export(live, tmp_path / "file", "--only", "execution/starter", "--only", "workflow/starter")
    with running(tmp_path) as target:
        assert "unfinished" in load(target, file)["report"] and call(target[0], "GET", "/api/executions") == []


def test_an_event_of_this_cluster_does_not_reopen_an_imported_execution(live, secured, tmp_path):
    old, node = secured(durable=True, anonymous="operator"), live[0]
    call(node, "POST", "/api/events", event("signed", correlation_id="deal"))
    steps = [{"id": "signature", "wait": {"topic": "signed", "correlation_id": "deal", "within_ms": 100}},
             {"id": "ship", "agent_id": "shipper", "depends_on": ["signature"]}]
    call(old[0], "PUT", "/api/workflows/deal", {"steps": steps})
    start(old[0], "deal", "deal")
    assert outcome(old[0], "deal") == "failed"
    load(live, export(old, tmp_path / "file", "--only", "workflow", "--only", "execution"))
    assert call(node, "POST", "/api/tasks/claim", {"agent_id": "shipper", "wait_ms": 1_000}) == []
    assert call(node, "GET", "/api/executions/deal")["status"] == "failed"


def test_a_deleted_policy_and_a_removed_tenant_stay_away(secured, tmp_path):
    cluster = secured(durable=True)
    cluster.tenant("acme").ok("POST", "/api/events", event("news"))
    call(cluster[0], "PUT", "/api/retention/news", {"max_age_ms": 1_000})
    everything, tenant = export(cluster, tmp_path / "all"), export(cluster, tmp_path / "acme", "--tenant", "acme")
    for path in "/api/retention/news", "/api/access/tenants/acme":
        call(cluster[0], "DELETE", path)
    result = load(cluster, everything)
    assert result["imported"] == 0 and "policies/news" in result["report"] and "tenant acme" in result["report"]
    successor = cluster.tenant("acme")
    assert load(cluster, everything)["imported"] == 0 and successor.events("news") == []
    other = cluster.tenant("other")
    load(cluster, tenant, "--tenant", "other")
    assert len(other.events("news")) == 1 and cluster.operator.events("news") == []


def test_only_the_clusters_operators_import(source):
    cluster, body = source.cluster, {"format": 1, "kind": "item", "lines": []}
    for client in cluster.nobody, source.author, cluster.client("m", "manage cluster >"), cluster.client("t", role="operator", tenant="acme"):
        client.denied("POST", "/api/imports", body)
    boss = cluster.client("boss", role="operator")
    boss.ok("POST", "/api/imports", body | {"lines": [{"documents": [{"name": "agent/new", "fields": []}]}]})
    assert [(found["source"], found["data"]["names"]) for found in boss.events("hypha.audit") if found["type"] == "data.imported"] == [("boss", ["agent/new"])]


@pytest.mark.parametrize("number, with_work", [
    ("-1e308", False), *(pytest.param(str(number), True, marks=pytest.mark.soak) for number in (2**63 - 1, 2**47 - 1, 0))])
def test_an_edited_number_is_refused_or_harmless(source, tmp_path_factory, number, with_work):
    lines, problems = lines_of(source.file.read_text().replace(LARGE, "x"), with_work), set()
    # Each node gets one edit of every line, or the original if it refuses that.
    for turn in itertools.zip_longest(*(edits(line, number).items() for line in lines)):
        with running(tmp_path_factory.mktemp("edited"), anonymous="operator") as [node]:
            print([(line["name"], edit[0]) for line, edit in zip(lines, turn) if edit])
            for line, edit in zip(lines, turn):
                result = import_line(node, edit[1] if edit else line)
                if "please report" in result.get("reason", ""):
                    problems.add(result["reason"])
                if edit and result["status"] != "imported":
                    import_line(node, line)
            replies = [respond(node, "GET", path) for path in (*READS, *PATHS)]
            if with_work:
                replies += [*use_work(node), respond(node, "GET", "/api/executions")]
            problems |= {f"{reply.request.path_url}: {reply.text}" for reply in replies if reply.status_code >= 500}
            if node.metric("hypha_stored_values_unreadable_total"):
                problems.add("the node has stored an unreadable value")
    assert not problems, "\n".join(sorted(problems))


def test_mistakes_are_named(source, tmp_path):
    cluster, file = source.cluster, tmp_path / "file"
    for name, hint in ("chat/taem", "chat/team"), ("chats", "schedule"):
        done = data_command("export", cluster[0].data, "--key-file", cluster.key_file, "--only", name)
        assert (done.returncode, done.stdout) == (1, "") and name in done.stderr and hint in done.stderr
    assert "create it first" in load(cluster, source.file, "--tenant", "nope", status=1)["report"]
    for text, hint in ("", "incomplete"), ("{}", "header"), ('{"kind": "header", "format": 99}', "format 99"):
        file.write_text(text)
        assert hint in load(cluster, file, status=1)["report"]


@pytest.mark.soak
def test_an_archived_chat_keeps_former_members_messages_in_every_import(secured, tmp_path):
    old, new = (secured(durable=True, flags=SMALL_LOG, anonymous="operator") for _ in range(2))
    open_chat(old[0], "team", "ada", "bob", "cy")
    # Messages leave the reserve only for other messages.
    for _ in range(40):
        call(old[0], "POST", "/api/chats/team/messages", {"content": "x" * 30_000}, "ada")
    publish(old[0], "filler", 1_200)
    call(old[0], "POST", "/api/chats/team/messages", {"content": "last"}, "ada")
    before, file = read_chat(old[0], "team", "bob"), export(old, tmp_path / "file")
    for _ in range(3):
        load(new, file)
        poll(lambda: segments(new[0].data), 20, "the events reach the archive")
        assert read_chat(new[0], "team", "bob") == before and unread(new[0], "bob") == 0
        call(new[0], "DELETE", "/api/chats/team")

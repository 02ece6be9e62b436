"""A blob is charged to those who keep it, and an operator can list them (docs/reference/blobs.md, "Charges")."""

import json
import os

import pytest

from support.blob_requests import MIB, send, upload
from support.callers import event, read_until
from support.cluster import poll
from support.commands import hypha, succeeded
from support.events import message
from support.folders import Folder
from support.history import SMALL_LOG, eventually, flood

# An owner's share is 8 MiB, and the results of its accepted work may take 12 MiB.
SPACE = ("--blob-bytes", "16MiB")
STUDIO = """
    # hypha: can=write agent painter
    import os
    from hypha_cluster import File, agent, call, receive, step, workflow

    def picture() -> File:
        return File.from_bytes(os.urandom(1 << 20), name="picture.bin")

    @agent
    def painter(_: int) -> File:
        return picture()

    @agent
    def illustrator(count: int) -> list[File]:
        return [picture() for _ in range(count)]

    @agent(durable=True, concurrency=1)
    def sketcher(count: int) -> None:
        for _ in range(count):
            step(picture).result()

    def text() -> str:
        return os.urandom(25_000).hex()

    @agent(durable=True, concurrency=8)
    def writer(count: int) -> None:
        for _ in range(count):
            step(text).result()

    @agent(durable=True)
    def desk(count: int) -> str:
        for _ in range(count):
            call("painter", 0).result()
        return "done"

    @workflow
    def album(count: int) -> None:
        try:
            receive("begin").result()
        finally:
            for _ in range(count):
                step(picture).result()
    """


def file_of(client, size: int = MIB) -> dict:
    return upload(client.node, os.urandom(size), client.headers)


def charges(operator) -> dict[str, int]:
    """The whole MiB of blobs for each owner that has any."""
    owners = operator.ok("GET", "/api/usage")["owners"]
    return {owner["name"]: kind["disk_bytes"] // MIB for owner in owners for kind in owner["kinds"]
            if kind["name"] == "blob" and kind["disk_bytes"] >= MIB}


def expect_charges(operator, /, **expected: int):
    eventually(lambda: charges(operator), expected, f"{operator.node.name} charges {expected}")


def referrers(operator, file: dict) -> list[tuple]:
    """Reads the list in pages of one."""
    pages = operator.node.pages(f"/api/blobs/{file['$blob']}/referrers?limit=1")
    return [(one["kind"], one["name"], one["place"], one["owner"]) for page in pages for one in page]


def order(customer, task: str):
    return customer.request("POST", "/api/tasks", {"id": task, "description": "paint", "assigned_to": "painter"})


def claim(painter, task: str) -> dict:
    return {"token": painter.ok("POST", f"/api/tasks/{task}/claim", {})["token"]}


def paint(painter, task: str, verb: str = "complete", field: str = "result"):
    body = claim(painter, task) | {field: file_of(painter)}
    return painter.request("POST", f"/api/tasks/{task}/{verb}", body)


def test_a_customer_at_its_share_stops_nobody_else_and_can_free_it(secured):
    cluster = secured(durable=True, flags=SPACE)
    painter, greedy, modest = cluster.agent("painter"), cluster.agent("greedy"), cluster.agent("modest")
    assert order(greedy, "accepted").ok
    for number in range(8):
        assert order(greedy, f"greedy-{number}").ok and paint(painter, f"greedy-{number}").ok
    refused = order(greedy, "more")
    assert refused.status_code == 507 and "greedy has filled its share" in refused.text and "hypha task delete" in refused.text
    assert paint(painter, "accepted").ok
    for customer, task in (modest, "modest-1"), (cluster.operator, "operator-1"):
        body = {"id": task, "description": "paint", "assigned_to": "painter", "created_by": "modest"}
        customer.ok("POST", "/api/tasks", body)
        assert paint(painter, task).ok
    expect_charges(cluster.operator, greedy=9, modest=1, operator=1)
    succeeded(hypha("task", "delete", "greedy-0", "--node", cluster[0].url, HYPHA_TOKEN=greedy.token))
    greedy.ok("DELETE", "/api/tasks?end_at=2100-01-01T00:00:00Z")
    assert order(greedy, "more").ok
    expect_charges(cluster.operator, modest=1, operator=1)


@pytest.mark.parametrize("verb, field", [("complete", "result"), ("output", "data")])
def test_tasks_that_were_posted_in_advance_fill_neither_the_worker_nor_the_node(secured, verb, field):
    cluster = secured(flags=SPACE)
    painter, greedy, modest = cluster.agent("painter"), cluster.agent("greedy"), cluster.agent("modest")
    tasks = [f"greedy-{number}" for number in range(22)]
    assert all(order(greedy, task).ok for task in tasks)
    replies = [paint(painter, task, verb, field) for task in tasks]
    assert [reply.ok for reply in replies] == [True] * 11 + [False] * 11
    assert replies[-1].status_code == 507 and "greedy, who owns this work" in replies[-1].text
    assert replies[-1].json()["reason"] == "owner_share_exceeded" and "Retry-After" not in replies[-1].headers
    assert order(modest, "modest-1").ok and paint(painter, "modest-1").ok
    expect_charges(cluster.operator, greedy=11, modest=1)


def test_the_result_of_a_cancelled_task_does_not_stay_in_the_workers_share(secured):
    cluster = secured(flags=SPACE)
    painter, greedy = cluster.agent("painter"), cluster.agent("greedy")
    assert order(greedy, "a").ok
    body = claim(painter, "a") | {"result": file_of(painter)}
    expect_charges(cluster.operator, painter=1)
    greedy.ok("DELETE", "/api/tasks/a?force=true")
    assert painter.request("POST", "/api/tasks/a/complete", body).status_code == 409
    expect_charges(cluster.operator)


def test_a_reference_to_anothers_upload_counts_for_its_writer(secured):
    cluster = secured(flags=SPACE)
    ada, eve = cluster.agent("ada"), cluster.agent("eve")
    for number in range(8):
        file = file_of(ada)
        ada.ok("PUT", "/api/context/ada/latest", {"value": file})
        eve.ok("PUT", f"/api/context/eve/{number}", {"value": [file, file]})
    expect_charges(cluster.operator, ada=1, eve=8)
    [blobs] = [kind for kind in cluster.operator.ok("GET", "/api/usage")["kinds"] if kind["name"] == "blob"]
    assert (blobs["count"], blobs["disk_bytes"]) == (8, 8 * MIB)
    new = file_of(ada)
    for method, path, body in (("PUT", "/api/context/eve/more", {"value": new}), ("POST", "/api/events", event("t", new, "eve")),
                               ("POST", "/api/bus/messages", message("eve", "ada", new))):
        reply = eve.request(method, path, body)
        assert reply.status_code == 507 and "eve would exceed its share" in reply.text, reply.text
    assert eve.socket().command({"type": "publish", "event": event("t", new, "eve")})["code"] == "limit_reached"
    eve.ok("PUT", "/api/context/eve/again", {"value": file})
    eve.ok("DELETE", "/api/context/eve/0")
    eve.ok("PUT", "/api/context/eve/more", {"value": new})


def test_events_without_a_credential_stay_in_the_share_of_anonymous(secured):
    cluster = secured(flags=SPACE, anonymous="agent")
    for _ in range(8):
        cluster.nobody.ok("POST", "/api/events", event("t", file_of(cluster.nobody), "anonymous"))
    expect_charges(cluster.operator, anonymous=8)
    assert send(cluster[0], os.urandom(MIB), cluster.nobody.headers).status_code == 507


def test_the_starter_keeps_the_files_of_an_execution_and_of_its_requests(secured):
    cluster = secured(flags=SPACE)
    painter, ada = cluster.agent("painter"), cluster.agent("ada")
    cluster.operator.ok("PUT", "/api/workflows/paint", {"steps": [{"id": "a", "agent_id": "painter"}]})
    ada.ok("POST", "/api/workflows/paint/execute?wait_ms=0", {"id": "run"})
    [step] = painter.ok("POST", "/api/tasks/claim", {"wait_ms": 10_000})
    painter.ok("POST", f"/api/tasks/{step['id']}/complete", {"token": step["token"], "result": file_of(painter)})
    ada.ok("GET", "/api/executions/run?wait_ms=10000")
    expect_charges(cluster.operator, ada=1)
    ada.ok("DELETE", "/api/executions/run")
    expect_charges(cluster.operator)

    cluster.operator.ok("PUT", "/api/workflows/ask", {"steps": [{"id": "a", "event": "draw", "input": {"file": "{{input.file}}"}}]})
    file = file_of(ada)
    ada.ok("POST", "/api/workflows/ask/execute?wait_ms=0", {"id": "ask", "input": {"file": file}})
    eventually(lambda: {(kind, owner) for kind, _, _, owner in referrers(cluster.operator, file)},
               {("execution", "ada"), ("event", "ada")}, "the starter keeps the request")


def test_a_dead_letter_counts_for_the_sender_of_its_event(secured):
    cluster = secured(flags=SPACE)
    ada = cluster.agent("ada")
    with cluster.operator.stream("/api/stream?topic=jobs&group=g&ack=manual&max_attempts=1&ack_deadline_ms=200") as stream:
        read_until(stream, "subscribed")
        ada.ok("POST", "/api/events", event("jobs", file := file_of(ada), "ada"))
        eventually(lambda: [(kind, owner) for kind, _, _, owner in referrers(cluster.operator, file)],
                   [("event", "ada")] * 2, "the sender keeps both events")


def test_all_nodes_name_the_same_keepers_after_a_restart(secured):
    # With little memory, finished work moves to the disk at once.
    cluster = secured(2, durable=True, flags=SPACE + SMALL_LOG + ("--documents-bytes", "4MiB"))
    operator, painter = cluster.operator, cluster.agent("painter")
    ada, bob, eve, joe, kim = (cluster.agent(name) for name in ("ada", "bob", "eve", "joe", "kim"))
    file = file_of(painter)
    assert order(ada, "picture").ok
    result = {"text": "x" * 100_000, "value": file_of(painter, 10) | {"contains": [file]}}
    painter.ok("POST", "/api/tasks/picture/complete", claim(painter, "picture") | {"result": result})
    bob.ok("PUT", "/api/context/files/a", {"value": file})
    published = eve.ok("POST", "/api/events", event("pictures", file, "eve"))
    sent = joe.ok("POST", "/api/bus/messages", message("joe", "bob", file))
    kim.ok("POST", "/api/chats", {"id": "plans", "chat_type": "group", "created_by": "kim"})
    eventually(lambda: [place[:6] for kind, _, place, _ in referrers(operator, file) if kind == "task"], ["moved/"], "the task has moved")
    flood(*cluster)
    said = kim.ok("POST", "/api/chats/plans/messages?ack=2", {"content": file})
    for node in cluster:
        node.kill()
        node.start()
        cluster.wait_ready()
    moved = referrers(operator, file)[1][2]
    expected = [("context", "files", "key/a", "bob"), ("task", "picture", moved, "ada"), ("chat-message", said["id"], "plans", "kim"),
                ("direct-message", sent["id"], "bob", "joe"), ("event", published["id"], "pictures", "eve")]
    for node in cluster:
        expect_charges(operator.at(node), ada=1, bob=1, eve=1, joe=1, kim=1)
        assert referrers(operator.at(node), file) == expected

    def command(*arguments: str):
        return hypha(*arguments, "--node", cluster[0].url, HYPHA_TOKEN=operator.token)

    digest = file["$blob"]
    assert [tuple(line.split()) for line in succeeded(command("blob", "show", digest)).splitlines()[1:]] == expected
    assert [json.loads(line)["name"] for line in succeeded(command("blob", "show", digest, "--json")).splitlines()] == [row[1] for row in expected]
    assert "ada, bob, eve, joe, kim" in succeeded(command("blob", "list"))
    assert f"hypha blob show {digest}" in command("blob", "delete", digest).stderr
    ada.denied("GET", f"/api/blobs/{digest}/referrers")
    for path in "/api/context/files/a", "/api/tasks?id=picture", *(f"/api/events/{row[1]}" for row in expected[2:]):
        operator.ok("DELETE", path)
    for node in cluster:
        expect_charges(operator.at(node))


@pytest.fixture
def studio(secured, tmp_path):
    """Starts a cluster with the agents and the workflow of `STUDIO`."""
    folders = []

    def start(*flags: str):
        cluster = secured(durable=True, flags=SPACE + flags)
        files = {"studio.py": STUDIO, "stamp": "#!/bin/sh\nhead -c 900000 /dev/urandom | base64 -w 0\n"}
        folders.append(Folder(tmp_path / "studio", cluster, "--drain", "1s", files=files, HYPHA_TOKEN=cluster.operator.token))
        poll(lambda: folders[0].log.read_text().count("takes tasks") == 7, 60, "the agents have started")
        return cluster

    yield start
    for folder in folders:
        folder.stop()


def post(customer, task: str, agent: str, count: int):
    customer.ok("POST", "/api/tasks", {"id": task, "description": "paint", "assigned_to": agent, "input": count})


def ended(customer, path: str) -> dict:
    poll(lambda: customer.ok("GET", path)["status"] in ("completed", "failed", "cancelled"), 60, f"{path} has ended", every=0.1)
    return customer.ok("GET", path)


def test_a_customer_without_memory_for_journals_does_not_occupy_a_worker(studio):
    cluster = studio("--documents-bytes", "16MiB")
    greedy, modest = cluster.agent("greedy"), cluster.agent("modest")
    for number in range(8):
        post(greedy, f"long-{number}", "writer", 70)
    post(modest, "short", "writer", 1)
    assert ended(modest, "/api/tasks/short")["status"] == "completed"
    assert any("no memory left for its journal" in str(ended(greedy, f"/api/tasks/long-{number}")) for number in range(8))


def test_a_customer_without_room_for_results_does_not_occupy_a_worker(studio):
    cluster = studio()
    greedy, modest = cluster.agent("greedy"), cluster.agent("modest")
    post(greedy, "many", "sketcher", 14)
    post(modest, "one", "sketcher", 1)
    failed = ended(greedy, "/api/tasks/many")
    assert (failed["status"], failed["attempt"], failed["failure"]["code"]) == ("failed", 1, "limit")
    assert "greedy, who owns this work" in failed["reason"] and "hypha task delete" in failed["reason"]
    assert ended(modest, "/api/tasks/one")["status"] == "completed"


@pytest.mark.parametrize("agent", ["sketcher", "painter", "stamp"], ids=["durable step", "result", "result of a script"])
def test_a_step_that_waits_for_space_says_so_once(studio, agent):
    def notices() -> list[str]:
        return [line["message"] for line in operator.ok("GET", "/api/logs?level=warn")]

    cluster = studio()
    operator = cluster.operator
    files = [file_of(operator) for _ in range(15)]
    operator.ok("POST", f"/api/agents/{agent}/execute?wait_ms=0", {"id": "late", "input": 1})
    notice, = poll(notices, 30, "the task's log has the reason")
    assert "waits for space" in notice and "--blob-bytes" in notice
    for file in files:
        operator.ok("DELETE", f"/api/blobs/{file['$blob']}")
    assert ended(operator, "/api/executions/late")["status"] == "completed"
    assert notices() == [notice]


def test_a_result_that_is_uploaded_only_in_part_does_not_stay_in_the_workers_share(studio):
    cluster = studio()
    greedy, modest = cluster.agent("greedy"), cluster.agent("modest")
    greedy.ok("POST", "/api/agents/illustrator/execute?wait_ms=0", {"id": "many", "input": 10})
    poll(lambda: cluster.operator.ok("GET", "/api/blobs") or "cannot be stored" in greedy.get("/api/executions/many").text, 60,
         "the worker has begun to upload", every=0.01)
    greedy.ok("POST", "/api/executions/many/cancel")
    ended(greedy, "/api/executions/many")
    modest.ok("POST", "/api/agents/illustrator/execute?wait_ms=0", {"id": "one", "input": 1})
    assert ended(modest, "/api/executions/one")["status"] == "completed"
    expect_charges(cluster.operator, modest=1)


def test_a_workflow_without_room_for_its_steps_can_be_cancelled_and_deleted(studio):
    cluster = studio()
    greedy = cluster.agent("greedy")
    greedy.ok("POST", "/api/workflows/album/execute?wait_ms=0", {"id": "run", "input": 14})
    poll(lambda: "begin" in greedy.get("/api/tasks/run:run/journal").text, 60, "the workflow waits")
    greedy.ok("POST", "/api/executions/run/cancel")
    ended(greedy, "/api/executions/run")
    expect_charges(cluster.operator, greedy=11)
    poll(lambda: greedy.request("DELETE", "/api/executions/run").ok, 60, "the execution is deleted")
    expect_charges(cluster.operator)


def test_the_files_of_a_posted_tasks_calls_count_only_for_its_poster(studio):
    cluster = studio("--documents-bytes", "4MiB")
    greedy, modest = cluster.agent("greedy"), cluster.agent("modest")
    post(greedy, "many", "desk", 14)
    failed = ended(greedy, "/api/tasks/many")
    assert failed["status"] == "failed" and "greedy, who owns this work" in failed["reason"]
    post(modest, "one", "desk", 1)
    assert ended(modest, "/api/tasks/one")["status"] == "completed"
    expect_charges(cluster.operator, greedy=11, modest=1)

    # With little memory, large finished tasks make all finished work move to the disk.
    [file] = [entry["value"] for entry in modest.ok("GET", "/api/tasks/one/journal")["entries"] if entry.get("value")]
    filler = cluster.agent("filler")
    for number in range(8):
        filler.ok("POST", "/api/tasks", {"id": f"filler-{number}", "description": "fill", "assigned_to": "filler"})
        filler.ok("POST", f"/api/tasks/filler-{number}/complete", claim(filler, f"filler-{number}") | {"result": "x" * 100_000})
    eventually(lambda: sorted((kind, place[:6], owner) for kind, _, place, owner in referrers(cluster.operator, file)),
               [("execution", "moved/", "modest"), ("task", "moved/", "modest")], "the task and its call have moved")
    expect_charges(cluster.operator, greedy=11, modest=1)
    greedy.ok("DELETE", "/api/tasks?id=many")
    expect_charges(cluster.operator, modest=1)


def test_the_calls_for_different_posters_share_the_workers_concurrency_keys(secured):
    cluster = secured()
    desk = cluster.agent("desk")
    children = []
    for name in "ada", "bob":
        post(cluster.agent(name), name, "desk", 0)
        entry = {"name": "paint", "kind": "call", "status": "open", "concurrency_key": "easel", "steps": [{"id": "a", "agent_id": "painter"}]}
        desk.ok("POST", f"/api/tasks/{name}/journal", claim(desk, name) | {"after": None, "entries": [entry]})
        children.append(desk.ok("GET", f"/api/tasks/{name}/journal")["entries"][-1]["execution_id"])
    poll(lambda: children[0] in json.dumps(cluster.operator.ok("GET", f"/api/executions/{children[1]}")["waiting"]), 10,
         "the second call waits for the first")

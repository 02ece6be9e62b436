"""The archive of a node with `--data`: reads, restarts, copying, repair, its size limit, backups and exports.

See docs/reference/retention.md and docs/internals/archive.md.
"""

import contextlib
import json
import struct
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.cluster import Cluster, poll
from support.commands import succeeded
from support.durable import data_command, flip
from support.events import bus, ids, topic
from support.history import (
    MIB,
    PATIENCE_S,
    SMALL_LOG,
    create_group,
    eventually,
    expect_stored,
    flood,
    items,
    policy_path,
    publish,
    segments,
    segments_with,
    set_policy,
    stored,
    wait_for_eviction,
)
from support.readers import FORMS, Reader, open_reader, post_all
from support.world import DAY, call, exists, respond, settle

both_forms = pytest.mark.parametrize("form", FORMS)


@pytest.fixture(scope="module")
def archiving(tmp_path_factory):
    """A durable node with a small log, shared by the tests of this module."""
    cluster = Cluster(1, tmp_path_factory.mktemp("archiving"), durable=True, extra=SMALL_LOG)
    try:
        yield cluster.start()[0]
    finally:
        cluster.stop()


@contextlib.contextmanager
def resume(form: str, node, on: str, cursor: str):
    """Yields a reader and its first `resumed` message. Retries while the node is opening or copying its archive."""
    def attempt():
        with contextlib.ExitStack() as stack:
            reader = stack.enter_context(open_reader(form, node, {"topic": on}, cursor=cursor))
            assert form == "stream" or reader.first["type"] == "subscribed", reader.first
            notice = reader.next("resumed")
            stack.pop_all()
            return reader, notice

    reader, notice = poll(attempt, PATIENCE_S, f"{node.name} accepts the cursor", every=0.1)
    with reader:
        yield reader, notice


def read_ids(reader: Reader, count: int) -> list[str]:
    return [reader.event()["id"] for _ in range(count)]


def cursor_now(node, on: str) -> str:
    with open_reader("stream", node, {"topic": on}) as reader:
        return reader.cursor


def expect_replay(node, on: str, cursor: str, expected: list[str], form: str = "stream") -> list[str]:
    """Asserts that a resume delivers exactly these events without a gap, and then a live one, whose id it returns in a list."""
    with resume(form, node, on, cursor) as (reader, notice):
        assert (notice["recovered"], notice["gaps"]) == (True, [])
        assert read_ids(reader, len(expected)) == expected
        live = publish(node, on, 1)
        assert read_ids(reader, 1) == live
    return live


# Reading


@both_forms
def test_a_replay_from_the_earliest_event_continues_with_concurrent_writes(archiving, form):
    on = topic()
    sent = publish(archiving, on, 1_000)
    wait_for_eviction(archiving)
    reads = archiving.metric("hypha_archive_reads_total")
    with resume(form, archiving, on, "earliest") as (reader, notice), ThreadPoolExecutor() as pool:
        assert notice["recovered"] is True
        # The writes overflow the log again, so the boundary between archive and memory moves during the replay.
        writing = pool.submit(publish, archiving, on, 500)
        received = read_ids(reader, 1_500)
        assert received == sent + writing.result()
        live = publish(archiving, on, 1)
        assert read_ids(reader, 1) == live
    assert archiving.metric("hypha_archive_reads_total") > reads


@both_forms
def test_the_cursor_of_an_archived_event_resumes_after_it(archiving, form):
    on = topic()
    cursor, sent = cursor_now(archiving, on), publish(archiving, on, 300)
    flood(archiving)
    sent += publish(archiving, on, 20)
    received = []
    for count in 1, 99, 199:
        with resume(form, archiving, on, cursor) as (reader, notice):
            assert notice["recovered"] is True
            received += read_ids(reader, count)
            cursor = reader.cursor
    assert received == sent[:299]
    expect_replay(archiving, on, cursor, sent[299:], form)


def test_a_replay_includes_pending_events_that_are_never_archived(archiving):
    on = topic()
    set_policy(archiving, on, until_acknowledged=True)
    create_group(archiving, f"{on}-workers", on)
    cursor, jobs = cursor_now(archiving, on), publish(archiving, on, 40)
    flood(archiving)
    expect_replay(archiving, on, cursor, jobs + publish(archiving, on, 5))
    call(archiving, "DELETE", f"/api/groups/{on}-workers")


def test_an_archived_event_is_found_by_id_and_is_unchanged(archiving):
    sent = post_all(archiving, [bus(topic(), data={"n": n, "text": "Grüße"}, custom=[n]) for n in range(20)])
    sent.append(archiving.emit({"type": "ready", "scope": "ui.x", "trace_id": "t", "agent_id": "ada", "payload": {}}))
    flood(archiving)
    assert [call(archiving, "GET", f"/api/events/{event['id']}") for event in sent] == sent
    assert not exists(archiving, "/api/events/00000000-0000-4000-8000-000000000000")


def test_lists_page_across_memory_and_the_archive(archiving):
    prefix, trace = topic(), topic()
    traced, everything, scoped = [], [], []
    for round in range(3):
        if round:
            flood(archiving)
        traced += publish(archiving, f"{prefix}.a", 20, correlation_id=trace)
        everything += traced[-20:] + publish(archiving, f"{prefix}.b", 20)
        scoped += ids(post_all(archiving, [{"type": "ready", "scope": prefix, "trace_id": "t", "agent_id": "ada", "payload": {}}] * 10))
    for limit in 7, 1_000:
        assert ids(items(archiving, f"/api/events/topic/{prefix}.a?limit={limit}")) == traced
        assert ids(items(archiving, f"/api/events/trace/{trace}?limit={limit}")) == traced
        assert ids(items(archiving, f"/api/events?topic={prefix}.*&limit={limit}")) == everything
        assert ids(items(archiving, f"/api/events/scope/{prefix}?limit={limit}")) == scoped


def test_chat_history_and_statements_reach_beyond_the_reserve(archiving):
    """Each of the two needs more than its half of the reserve, so its oldest events are only in the archive."""
    call(archiving, "PUT", "/api/agents/ada", {})
    call(archiving, "POST", "/api/chats", {"id": "plans", "chat_type": "group", "created_by": "ada"})
    chat = [call(archiving, "POST", "/api/chats/plans/messages", {"content": "x" * 8_000}, "ada")["id"] for _ in range(60)]
    amounts = list(range(1, 401))
    for amount in amounts:
        call(archiving, "POST", "/api/accounts/ada/grants", {"amount": amount})
    flood(archiving)
    poll(lambda: 0 < archiving.metric("hypha_reserved_bytes") <= MIB // 4, PATIENCE_S, "the reserve is within its limit")

    # Each page of a chat has the oldest message first, and the pages go back in time.
    pages = archiving.pages("/api/chats/plans/messages?limit=25", headers={"Hypha-Agent": "ada"})
    assert [message["id"] for page in pages[::-1] for message in page] == chat
    call(archiving, "POST", f"/api/chats/plans/messages/{chat[0]}/read", None, "ada")
    assert [entry["amount"] for entry in items(archiving, "/api/accounts/ada/statement?limit=70")] == amounts


@both_forms
def test_a_chat_subscriber_resumes_from_the_archive_and_gets_only_its_messages(archiving, form):
    ada, bob, eve, chat, other = (f"{name}-{form}" for name in ("ada", "bob", "eve", "team", "other"))
    for agent in ada, bob, eve:
        call(archiving, "PUT", f"/api/agents/{agent}", {})
    for name, members in (chat, [bob, eve]), (other, [eve]):
        call(archiving, "POST", "/api/chats", {"id": name, "chat_type": "group", "created_by": ada, "participants": members})
    cursor, sent = cursor_now(archiving, "orders"), []

    def say(name: str, **fields) -> str:
        return call(archiving, "POST", f"/api/chats/{name}/messages", {"content": "x" * 8_000, **fields}, ada)["id"]

    for _ in range(2):
        private = say(chat, to=eve, is_private=True)
        for _ in range(30):
            sent.append(say(chat))
            say(other)
        flood(archiving)
    sent.append(say(chat))

    with open_reader(form, archiving, {"topic": "Messages"}, cursor=cursor, agent=bob) as reader:
        assert reader.next("resumed")["recovered"]
        assert [reader.event()["id"] for _ in range(10)] == sent[:10]
        cursor = reader.cursor
    with open_reader(form, archiving, {"topic": "Messages"}, cursor=cursor, agent=bob) as reader:
        assert reader.next("resumed")["recovered"]
        assert reader.through(sent[-1]) == sent[10:]
    assert archiving.request("POST", f"/api/chats/{chat}/messages/{private}/read", headers={"Hypha-Agent": bob}).status_code == 404


# Restarts and new nodes


def test_history_survives_restarts_and_kills(make_cluster):
    """Each stop follows a burst of writes at once, so it can interrupt the writing of a segment."""
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    node, sent = cluster[0], []
    cursor = cursor_now(node, "orders")
    for stop in node.end, node.kill, node.kill:
        sent += publish(node, "orders", 600)
        stop()
        cluster.start()
        expect_stored(node, "orders", sent)
        assert exists(node, f"/api/events/{sent[0]}")
        sent += expect_replay(node, "orders", cursor, sent)
    assert node.metric("hypha_archive_damaged_total") == 0


def test_a_new_node_copies_the_history_and_then_serves_it_alone(make_cluster):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    first = cluster[0]
    cursor = cursor_now(first, "orders")
    call(first, "PUT", "/api/context/global/goal", {"value": "ship"})
    sent = publish(first, "orders", 1_500)
    wait_for_eviction(first)

    added = cluster.add(data=cluster.directory / "added.data").start()
    assert call(added, "GET", "/api/context/global/goal")["value"] == "ship"
    # While the node copies, a resume gets 503 and never a gap.
    sent += expect_replay(added, "orders", cursor, sent)
    cluster.wait_ready(PATIENCE_S)
    eventually(lambda: added.metric("hypha_archive_missing_entries"), 0, "the new node has all history")
    assert added.metric("hypha_archive_copied_total") > 0

    first.kill()
    expect_stored(added, "orders", sent)
    assert exists(added, f"/api/events/{sent[0]}")


def test_a_returning_node_replays_the_logs_of_several_nodes_in_causal_order(make_cluster):
    cluster = make_cluster(3, durable=True, extra=SMALL_LOG).start()
    a, b, absent = cluster
    cursor, sent = cursor_now(a, "orders"), publish(absent, "orders", 100, copies=3)
    absent.kill()
    settle([a, b])
    # Each array is at both nodes before the next one is sent, so all events are causally ordered.
    for writer in (a, b) * 5:
        sent += publish(writer, "orders", 100, copies=2)
    wait_for_eviction(a, b)
    absent.start()
    settle(cluster.nodes)
    for node in cluster:
        expect_stored(node, "orders", sent)
    expect_replay(absent, "orders", cursor, sent)


# Damage. A segment starts and ends with the length of its summary, and has a copy of the summary next to each length.


def summary_bytes(path) -> int:
    return struct.unpack_from("<I", path.read_bytes())[0]


def damage_a_block(path):
    flip(path, 4 + summary_bytes(path) + 1_000, 0)


def damage_the_index(path):
    """The index precedes the short list of topics at the end of the body, and has six bytes per event."""
    flip(path, path.stat().st_size - 4 - summary_bytes(path) - 250, 0)


def damage_both_summaries(path):
    for offset in 4 + 10, path.stat().st_size - 4 - 10:
        flip(path, offset, 0)


def truncate(path):
    with open(path, "r+b") as file:
        file.truncate(path.stat().st_size // 2)


def delete(path):
    path.unlink()


@pytest.mark.parametrize("damage", [damage_a_block, damage_the_index, damage_both_summaries, truncate, delete])
def test_a_damaged_segment_is_reported_and_repaired_from_a_peer(make_cluster, damage):
    cluster = make_cluster(2, durable=True, extra=SMALL_LOG).start()
    peer, node = cluster
    cursor, sent = cursor_now(peer, "orders"), publish(peer, "orders", 2_000, copies=2)
    wait_for_eviction(peer, node)
    expect_stored(node, "orders", sent)
    node.end()
    [victim] = segments_with(node.data, sent[50])
    damage(victim)
    if damage is not delete:
        done = data_command("check", node.data)
        assert done.returncode == 1, done
        assert any(victim.name in line and "damaged" in line for line in done.stdout.splitlines()), done.stdout

    node.start()
    cluster.wait_ready()
    # Lookups by id read the index, and the list reads every block.
    eventually(lambda: [id for id in sent[::20] if not exists(node, f"/api/events/{id}")], [], "the events are found by id")
    expect_stored(node, "orders", sent)
    if damage is not delete:
        node.wait_for_output(f"{victim.name} is damaged", PATIENCE_S)
        poll(lambda: node.metric("hypha_archive_damaged_total") >= 1, PATIENCE_S, "the damage is counted")
    eventually(lambda: node.metric("hypha_archive_missing_entries"), 0, "no entry is missing")
    sent += expect_replay(node, "orders", cursor, sent)

    peer.kill()
    expect_stored(node, "orders", sent)
    poll(lambda: "is intact" in succeeded(data_command("check", node.data)), PATIENCE_S, "the directory is intact", every=0.2)


def test_damage_without_a_peer_is_a_gap_and_spares_the_other_blocks(make_cluster):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    node = cluster[0]
    cursor, sent = cursor_now(node, "orders"), publish(node, "orders", 2_000)
    wait_for_eviction(node)
    node.end()
    [victim] = segments_with(node.data, sent[50])
    flip(victim, victim.read_bytes().index(sent[50].encode()), 0)
    exported = data_command("export", node.data, "--topic", "orders")
    cluster.start()
    poll(lambda: not exists(node, f"/api/events/{sent[50]}"), PATIENCE_S, "the damaged event is gone")
    left = poll(lambda: stored(node, "orders"), PATIENCE_S, "the node lists the other events")
    # A block has about 64 KiB, or 16 of these events.
    lost = set(sent) - set(left)
    assert 0 < len(lost) <= 32 and left == [id for id in sent if id not in lost]
    with resume("stream", node, "orders", cursor) as (reader, notice):
        assert notice["recovered"] is False and notice["gaps"]
        assert read_ids(reader, len(left)) == left
    assert exported.returncode == 1
    assert_exports(exported.stdout.splitlines(), left)


def test_a_permanent_gap_affects_only_the_ack_level_of_its_own_events(make_cluster):
    cluster = make_cluster(2, durable=True, extra=(*SMALL_LOG, "--ack-timeout", "1s"))
    peer, node = cluster
    peer.command += ["--history-bytes", "0"]
    cluster.start()
    sent = publish(peer, "orders", 2_000, copies=2)
    wait_for_eviction(peer, node)
    node.end()
    [victim] = segments_with(node.data, sent[100])
    flip(victim, victim.read_bytes().index(sent[100].encode()), 0)
    node.start()
    poll(lambda: not exists(node, f"/api/events/{sent[100]}"), PATIENCE_S, "the damaged event is gone")
    poll(lambda: node.metric("hypha_archive_missing_entries") > 0, PATIENCE_S, "the node knows of the gap")

    def retry(id: str) -> int:
        event = {"id": id, "topic": "orders", "type": "note", "source": "ada", "data": "x" * 4_000}
        return peer.post("/api/events?ack=majority", event).status_code

    poll(lambda: retry(sent[100]) == 504, 20, "the node does not count for the lost event")
    assert [retry(sent[200]), retry(sent[0])] == [200, 200]


def test_a_check_warns_of_a_missing_segment(make_cluster):
    node = make_cluster(1, durable=True, extra=SMALL_LOG).start()[0]
    # The write-ahead log must have dropped the oldest entries too.
    first = publish(node, "orders", 4_000)[0]
    wait_for_eviction(node)
    node.end()
    assert "lacks" not in data_command("check", node.data).stderr
    segments_with(node.data, first)[0].unlink()
    assert "lacks" in data_command("check", node.data).stderr


# The size limit


@pytest.mark.parametrize("limit", [0, 2 * MIB])
def test_history_beyond_the_size_limit_is_reported_as_a_gap(make_cluster, limit):
    node = make_cluster(1, durable=True, extra=(*SMALL_LOG, "--history-bytes", f"{limit // MIB}MiB" if limit else "0")).start()[0]
    cursor = cursor_now(node, "orders")
    sent = post_all(node, [bus("orders", data="x" * 4_000) for _ in range(2_000)], at_once=10)
    wait_for_eviction(node)
    if limit:
        assert node.metric("hypha_archive_bytes_limit") == limit
        poll(lambda: node.metric("hypha_archive_dropped_total") > 0 and node.metric("hypha_archive_bytes") <= limit,
             PATIENCE_S, "the archive is within its limit")
    else:
        assert segments(node.data) == [] and "hypha_archive_bytes" not in node.get("/metrics").text
    assert not exists(node, f"/api/events/{sent[0]['id']}")

    with resume("stream", node, "orders", cursor) as (reader, notice):
        assert notice["recovered"] is False
        gaps, received = notice["gaps"], []
        # The node can drop another segment during the replay, and then reports another gap.
        while received[-1:] != [sent[-1]["id"]]:
            message = reader.read()
            gaps += message.get("gaps", [])
            received += [message["data"]["id"]] if message["type"] == "event" else []
            assert len(received) <= len(sent) and message["type"] in ("event", "resumed"), message
    delivered = set(received)
    assert received == [id for id in ids(sent) if id in delivered]
    assert len(received) * 4_000 > limit * 3 // 4
    for event in sent:
        is_in_gap = any(gap["replica"] == event["replica"] and gap["from"] <= event["seq"] <= gap["to"] for gap in gaps)
        assert event["id"] in delivered or is_in_gap, f"the event {event['seq']} is neither delivered nor in {gaps}"


# Backups and exports


@contextlib.contextmanager
def in_tenant(node, name: str):
    """Directs the requests of the node's session to a tenant."""
    node.session.headers["Hypha-Tenant"] = name
    try:
        yield
    finally:
        del node.session.headers["Hypha-Tenant"]


def export(directory, *flags) -> list[str]:
    return succeeded(data_command("export", directory, *flags)).splitlines()


def assert_exports(lines: list[str], events: list[str], values: list[str] = ()):
    """Asserts that the lines hold exactly the clients' events with these ids, in order, and the context with these values."""
    by_kind = {"event": [], "context": []}
    for line in lines:
        kind, name = json.loads(line)["kind"], json.loads(line).get("name", "")
        if kind == "event" and not name.startswith("hypha.") or name.startswith("context/"):
            by_kind["event" if kind == "event" else "context"].append(line)
    assert (len(by_kind["event"]), len(by_kind["context"])) == (len(events), len(values))
    assert all(id in line for id, line in zip(events, by_kind["event"]))
    assert all(any(value in line for line in by_kind["context"]) for value in values)


def test_a_backup_covers_history_policies_and_tenants(secured, tmp_path):
    cluster = secured(durable=True, flags=SMALL_LOG)
    node, backup = cluster[0], tmp_path / "backup"
    cluster.tenant("acme")
    policy = set_policy(node, "orders", max_age_ms=DAY * 1_000)
    own = publish(node, "orders", 800)
    call(node, "DELETE", f"/api/events/{own.pop(0)}")
    with in_tenant(node, "acme"):
        tenant_policy = set_policy(node, "orders", max_bytes=100 * MIB)
        tenants = publish(node, "orders", 800)
    [tenant_directory] = (node.data / "tenants").iterdir()
    poll(lambda: segments(node.data) and segments(tenant_directory), PATIENCE_S, "both have an archive")

    succeeded(data_command("backup", node.data, backup))
    assert "is intact" in succeeded(data_command("check", backup))
    key = ("--key-file", cluster.key_file)
    assert_exports(export(backup, *key, "--topic", "orders"), own)
    assert_exports(export(backup, *key, "--topic", "orders", "--tenant", "acme"), tenants)

    node.end()
    node.data.rename(tmp_path / "lost")
    succeeded(data_command("restore", backup, node.data))
    cluster.start()
    expect_stored(node, "orders", own)
    assert call(node, "GET", policy_path("orders")) == policy
    with in_tenant(node, "acme"):
        expect_stored(node, "orders", tenants)
        assert call(node, "GET", policy_path("orders")) == tenant_policy

    for directory in backup, backup / "tenants" / tenant_directory.name:
        victim = max(segments(directory), key=lambda path: path.stat().st_size)
        damage_a_block(victim)
        done, name = data_command("check", backup), str(victim.relative_to(backup))
        assert done.returncode == 1, done
        assert any(name in line and "damaged" in line for line in done.stdout.splitlines()), done.stdout
    done = data_command("restore", backup, tmp_path / "restored")
    assert done.returncode == 1 and "segment-" in done.stderr, done


def test_an_export_selects_topics_and_namespaces_and_can_be_imported_repeatedly(make_cluster, tmp_path):
    node, backup, file = make_cluster(1, durable=True, extra=SMALL_LOG).start()[0], tmp_path / "backup", tmp_path / "export.ndjson"
    for path, value in ("global/deleted", "first-value"), ("global/changed", "second-value"), ("other/deleted", "third-value"):
        call(node, "PUT", f"/api/context/{path}", {"value": value})
    orders = publish(node, "orders.new", 50, correlation_id="c")
    telemetry = flood(node)
    orders += publish(node, "orders.paid", 10)
    before = items(node, "/api/events?topic=orders.%3E")
    succeeded(data_command("backup", node.data, backup))

    assert_exports(export(backup), orders[:50] + telemetry + orders[50:], ["first-value", "second-value", "third-value"])
    assert_exports(export(backup, "--topic", "orders.paid"), orders[50:])
    assert_exports(export(backup, "--namespace", "other"), [], ["third-value"])
    lines = export(backup, "--topic", "orders.>", "--namespace", "global")
    assert_exports(lines, orders, ["first-value", "second-value"])
    file.write_text("\n".join(lines) + "\n")

    call(node, "POST", "/api/purges", {"topic": "orders.>"})
    for namespace in "global", "other":
        call(node, "DELETE", f"/api/context/{namespace}/deleted")
    call(node, "PUT", "/api/context/global/changed", {"value": "newer"})
    assert items(node, "/api/events?topic=orders.%3E") == []

    def content(events: list[dict]) -> list[list]:
        return [[event.get(field) for field in ("id", "topic", "type", "source", "correlation_id", "data")] for event in events]

    def context() -> dict:
        return {entry["key"]: entry["value"] for entry in call(node, "GET", "/api/context/global")}

    succeeded(data_command("import", file, "--node", node.url))
    imported = items(node, "/api/events?topic=orders.%3E")
    assert content(imported) == content(before)
    assert context() == {"deleted": "first-value", "changed": "newer"} and not exists(node, "/api/context/other/deleted")

    # The repeated import must also skip events that have moved to the archive.
    flood(node)
    succeeded(data_command("import", file, "--node", node.url))
    assert context() == {"deleted": "first-value", "changed": "newer"}
    succeeded(data_command("import", file, "--overwrite", "--node", node.url))
    assert context() == {"deleted": "first-value", "changed": "second-value"}
    assert items(node, "/api/events?topic=orders.%3E") == imported


def test_an_import_with_a_refused_line_exits_with_1(one, tmp_path):
    file = tmp_path / "export.ndjson"
    file.write_text('{"kind": "header", "format": 1}\n{"kind": "event"}\n{"kind": "end", "complete": true}\n')
    assert data_command("import", file, "--node", one.url).returncode == 1


# Other readers of the archive


def test_an_archived_event_is_still_compared_with_another_under_its_id(make_cluster):
    node = make_cluster(1, durable=True, extra=SMALL_LOG).start()[0]
    retry = bus("orders", data="first", id=str(uuid.uuid4()))
    event = call(node, "POST", "/api/events", retry)
    flood(node)
    assert respond(node, "POST", "/api/events", retry).status_code == 200
    assert respond(node, "POST", "/api/events", retry | {"data": "second"}).status_code == 409
    assert respond(node, "POST", "/api/events", [bus("orders"), retry | {"data": "second"}]).status_code == 409
    assert stored(node, "orders") == [event["id"]]


def test_a_repeated_request_gets_its_archived_reply(make_cluster):
    node = make_cluster(1, durable=True, extra=SMALL_LOG).start()[0]
    request = bus("questions", id=str(uuid.uuid4()), correlation_id="q1", response_topic="answers")
    assert respond(node, "POST", "/api/request?timeout_ms=1", request).status_code == 504
    reply = call(node, "POST", "/api/events", bus("answers", correlation_id="q1"))
    flood(node)
    assert call(node, "POST", "/api/request?timeout_ms=1000", request)["id"] == reply["id"]


def test_the_result_of_a_task_includes_its_archived_output(make_cluster):
    node = make_cluster(1, durable=True, extra=SMALL_LOG).start()[0]
    call(node, "PUT", "/api/agents/ada", {})
    call(node, "POST", "/api/tasks", {"id": "essay", "created_by": "ada", "description": "write"})
    claim = {"agent_id": "ada", "token": call(node, "POST", "/api/tasks/essay/claim", {"agent_id": "ada"})["token"]}
    call(node, "POST", "/api/tasks/essay/output", claim | {"text": "first "})
    poll(lambda: stored(node, "hypha.tasks.essay.output"), PATIENCE_S, "the output is published")
    flood(node)
    call(node, "POST", "/api/tasks/essay/output", claim | {"text": "second"})
    call(node, "POST", "/api/tasks/essay/complete", claim)
    assert call(node, "GET", "/api/tasks/essay")["result"] == "first second"

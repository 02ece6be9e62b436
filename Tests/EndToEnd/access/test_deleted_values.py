"""Deleting a context key or a chat erases its old values. See docs/reference/retention.md#deleted-keys-and-chats."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.callers import secret
from support.clocks import pass_skew
from support.cluster import poll
from support.commands import succeeded
from support.dead_letters import dead_letter
from support.durable import data_command
from support.exports import export, load
from support.history import SMALL_LOG, flood, open_stream, segments_with
from support.world import call, settle

LISTS = ("/api/events?topic=hypha.%3E&limit=1000", "/api/events/topic/ChatEvents", "/api/events/topic/review",
         "/api/context/notes/history", "/api/context/notes")


def served(node) -> str:
    return json.dumps([call(node, "GET", path) for path in LISTS])


def exported(node, *flags: str) -> str:
    return succeeded(data_command("export", node.data, "--topic", "hypha.>", *flags))


def await_erasure(nodes, *words: str):
    for node in nodes:
        poll(lambda node=node: not any(word in served(node) for word in words), 30, f"{node.name} no longer serves the values")


def put(node, key: str, value, **fields):
    call(node, "PUT", f"/api/context/notes/{key}", {"value": value, **fields})


def say(node, chat: str, text: str) -> dict:
    return call(node, "POST", f"/api/chats/{chat}/messages", {"from": "ada", "content": text})


def test_no_record_of_an_erasure_stays(make_cluster):
    nodes = make_cluster(3).start()
    put(nodes[0], "kept", 1)
    documents = nodes[0].metric("hypha_documents")
    put(nodes[0], "deleted", 1)
    call(nodes[0], "DELETE", "/api/context/notes/deleted")
    poll(lambda: all(node.metric("hypha_documents") == documents for node in nodes), 30, "the record is removed")


def test_every_way_to_remove_a_key_erases_its_values_and_no_others(secured):
    first, second, third = cluster = secured(3)
    words = {key: secret() for key in ("deleted", "expired", "draft.1", "draft.2", "batched", "again", "lettered")}
    earlier, kept, later = secret(), secret(), secret()
    call(first, "PUT", "/api/context/others/deleted", {"value": kept})
    dead_letter(first, {"topic": "hypha.context.notes"}, lambda: put(first, "lettered", words["lettered"]))
    put(first, "deleted", earlier)
    for key, word in words.items():
        put(first, key, word)
    settle(list(cluster))
    assert all(word in served(third) for word in words.values())

    put(second, "expired", words["expired"], ttl_ms=1)
    for path in "/deleted", "/lettered", "?prefix=draft.":
        call(second, "DELETE", f"/api/context/notes{path}")
    again = {"namespace": "notes", "key": "again"}
    call(second, "POST", "/api/batch", {"writes": [
        {"method": "DELETE", "context": {"namespace": "notes", "key": "batched"}}, {"method": "DELETE", "context": again},
        {"context": again | {"value": later}}, {"context": again | {"value": 2}}]})
    await_erasure(cluster, earlier, *words.values())

    def history(key: str) -> list[tuple]:
        changes = call(third, "GET", f"/api/context/notes/history?key={key}")
        return [(change["action"], change["old_value"], change["new_value"]) for change in changes]

    assert history("deleted") == [("delete", None, None)] and history("expired") == [("expire", None, None)]
    assert history("again") == [("set", later, 2), ("set", None, later), ("delete", None, None)]
    assert kept in served(third)
    put(third, "last", 1)
    with open_stream(third, {"topic": "hypha.context.notes"}, cursor="earliest") as stream:
        stream.next("resumed")
        replayed = json.dumps(list(iter(lambda: (data := stream.event()["data"])["key"] != "last" and data, False)))
    assert later in replayed and not any(word in replayed for word in words.values())


def test_a_deleted_chat_leaves_no_message_review_or_topic_and_can_be_imported(secured, tmp_path):
    [node] = cluster = secured(durable=True)
    raw, redacted, topic, kept = (secret() for _ in range(4))
    call(node, "PUT", "/api/agents/ada", {})
    call(node, "POST", "/api/chats", {"id": "other", "created_by": "ada"})
    say(node, "other", kept)
    call(node, "POST", "/api/chats", {"id": "desk", "created_by": "ada", "topic": topic, "processor": {"topic": "review", "timeout_ms": 60_000}})
    with ThreadPoolExecutor() as pool:
        sent = pool.submit(say, node, "desk", raw)
        [request] = poll(lambda: call(node, "GET", "/api/events/topic/review"), 20, "the message is published for review")
        node.emit({"topic": request["response_topic"], "correlation_id": request["correlation_id"], "type": "reviewed", "source": "ada",
                   "data": {"content": redacted}})
        assert sent.result()["content"] == redacted
    call(node, "PATCH", "/api/chats/desk", {"processor": None})
    assert all(word in served(node) for word in (raw, redacted, topic))
    file = export(cluster, tmp_path / "file", "--only", "chat/desk")

    call(node, "DELETE", "/api/chats/desk")
    await_erasure(cluster, raw, redacted, topic)
    stored = exported(node, "--key-file", cluster.key_file)
    assert kept in stored and redacted not in stored
    load(cluster, file)
    assert [message["content"] for message in call(node, "GET", "/api/chats/desk/messages", agent="ada")] == [redacted]


def test_the_report_of_a_heal_loses_the_values_of_a_key_that_is_deleted_later(world):
    left, right = nodes = world.launch("left right")
    words = {(node, key): secret() for node in nodes for key in ("gone", "kept")}
    world.cut([left], [right])
    for (node, key), word in words.items():
        put(node, key, word)
    world.heal()
    settle(nodes)
    poll(lambda: all(word in json.dumps(call(left, "GET", "/api/events/topic/hypha.cluster")) for word in words.values()), 30, "the report")
    call(left, "DELETE", "/api/context/notes/gone")
    await_erasure(nodes, words[left, "gone"], words[right, "gone"])
    settle(nodes)
    [report] = poll(lambda: [it for it in call(right, "GET", "/api/events/topic/hypha.cluster") if it["data"].get("conflicts")], 30, "its copy")
    assert words[left, "kept"] in str(report) and [it["lost"] for it in report["data"]["conflicts"]].count("erased") == 1


def test_values_from_the_other_side_of_a_partition_are_erased(world):
    left, right = nodes = world.launch("left right")
    before, during, old, message, late = (secret() for _ in range(5))
    call(left, "PUT", "/api/agents/ada", {})
    call(left, "POST", "/api/chats", {"id": "desk", "created_by": "ada"})
    put(left, "gone", before)
    put(left, "rewritten", old)
    settle(nodes)
    world.cut([left], [right])
    put(right, "gone", during)
    say(right, "desk", message)
    pass_skew()
    for path in "/api/context/notes/gone", "/api/context/notes/rewritten", "/api/chats/desk":
        call(left, "DELETE", path)
    await_erasure([left], before, old)
    pass_skew()
    put(right, "rewritten", "new")
    say(right, "desk", late)

    world.heal()
    settle(nodes)
    await_erasure(nodes, before, during, old)
    for node in nodes:
        poll(lambda node=node: not any(word in exported(node) for word in (message, late)), 30, "the messages are erased")
        changes = call(node, "GET", "/api/context/notes/history?key=rewritten")
        assert [(change["action"], change["new_value"]) for change in changes] == [("set", "new"), ("delete", None)]


@pytest.mark.soak
def test_archived_values_are_erased_also_at_a_node_that_returns_by_snapshot(make_cluster, tmp_path):
    a, b, c = cluster = make_cluster(3, durable=True, extra=SMALL_LOG).start()
    value, message = secret(), secret()
    call(a, "PUT", "/api/agents/ada", {})
    call(a, "POST", "/api/chats", {"id": "desk", "created_by": "ada"})
    say(a, "desk", message)
    put(a, "card", value)
    flood(a, b, c)
    assert all(segments_with(node.data, value) and message in exported(node) for node in cluster)
    c.kill()
    call(a, "DELETE", "/api/context/notes/card")
    call(a, "DELETE", "/api/chats/desk")
    await_erasure([a, b], value)
    poll(lambda: message not in exported(a), 30, "the message is erased")
    succeeded(data_command("backup", a.data, backup := tmp_path / "backup"))
    assert not any(word.encode() in path.read_bytes() for path in backup.rglob("*") if path.is_file() for word in (value, message))
    b.kill()
    b.start()
    settle([a, b])
    assert value not in served(b)

    flood(a, b)
    c.start()
    settle(list(cluster))
    await_erasure(cluster, value)
    poll(lambda: message not in exported(c), 30, "the returned node has erased the message")

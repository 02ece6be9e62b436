"""This build keeps the promise of docs/reference/compatibility.md for the fixtures of every release.

If a test here fails, change the code and not the fixtures. The soak run also records new ones, to test the recorder.
"""

import json
import shutil

import pytest

from support import releases
from support.access import bearer
from support.cluster import poll
from support.compatibility import kinds
from support.compatibility.fixture import Fixture, Past, archives, authority, differences, observe
from support.compatibility.openapi import breaking_changes
from support.compatibility.recording import carry_forward, record
from support.durable import replica
from support.history import open_stream, publish
from support.retention import consume
from support.world import DAY, call, settle


@pytest.fixture(scope="module", params=[*archives(), pytest.param("new", marks=pytest.mark.soak)])
def stored(request, tmp_path_factory) -> Fixture:
    folder = tmp_path_factory.mktemp("release")
    if request.param != "new":
        return Fixture.unpack(archives()[request.param], folder)
    carry_forward(fixture := record(folder), folder / "upgrading")
    return fixture


@pytest.fixture
def past(stored, tmp_path):
    with stored.world(tmp_path) as world:
        yield world


def test_every_release_has_fixtures():
    made = {release for release, commit in releases.commits().items() if commit or releases.number(release) != releases.number(releases.current())}
    assert made | {releases.FIRST} <= archives().keys(), "record them as CONTRIBUTING.md describes"


def test_the_fixtures_of_this_version_have_every_kind_of_state(tmp_path):
    archive = archives().get(releases.current()) or pytest.skip("this version is not recorded yet")
    fixture = Fixture.unpack(archive, tmp_path)
    assert not kinds.missing(fixture), "a new kind needs the next version in Release.swift, and a write in support/compatibility/state.py"
    export = tmp_path / "export.ndjson"
    export.write_text(export.read_text().replace('"vote/', '"other/'))
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "backup/blobs.list").unlink()
    assert {"document vote", "record renewed", "file blobs.list"} <= set(kinds.missing(fixture))


def test_the_api_has_no_breaking_change(stored, openapi):
    found = breaking_changes(json.loads((stored.folder / "openapi.json").read_text()), openapi)
    assert not found, "\n".join(found)


def test_a_cluster_keeps_its_state_and_finishes_its_work(stored, past):
    manifest = stored.manifest
    stored.start(past)
    a, b = past
    assert [replica(a), replica(b)] == manifest["replicas"]
    for node in past:
        oldest = node.metric("hypha_cluster_version_supported") - 1
        assert node.get("/health").json()["cluster_version"] == max(manifest["cluster_version"], oldest)
        stored.check_responses(node)

    stored.upgrade(past)
    stored.check_responses(b, "retries")
    a.kill()
    settle([a.start(), b])
    stored.check_responses(a)
    assert authority(a) == authority(b) == manifest["authority"]
    with open_stream(b, {"topic": "news"}, cursor=manifest["cursor"]) as stream:
        assert stream.next("resumed")["gaps"] == []
        assert [stream.event()["id"] for _ in manifest["after_cursor"]] == manifest["after_cursor"]
    assert consume(a, "builders", "jobs", len(manifest["backlog"])) == manifest["backlog"]
    assert publish(a, "jobs", 1) == consume(a, "builders", "jobs", 1)
    call(a, "POST", "/api/accounts/bob/transfers", {"to": "ada", "amount": 7})
    call(b, "POST", "/api/executions/declared/steps/ask/answer", {"approved": True})
    assert call(b, "GET", "/api/executions/declared?wait_ms=15000")["status"] == "completed"

    # The same results and idempotency keys, and no other step.
    past.replace_key()
    assert stored.finish_workflows(past) == manifest["workflows"]
    poll(lambda: len(call(a, "GET", "/api/executions?workflow=review")) == 3, 30, "the schedule has started one execution")


def test_a_node_without_a_key_keeps_its_state(stored, tmp_path):
    with Past(tmp_path, stored.manifest["plain_time"]) as world:
        node = stored.start_plain(world)
        stored.check_responses(node, "plain_reads")
        assert consume(node, "builders", "jobs", len(backlog := stored.manifest["plain_backlog"])) == backlog

        # The comparison notices a changed value, and a deleted one that returns.
        call(node, "PUT", "/api/context/plans/logged", {"value": "planted"})
        publish(node, "purged", 1)
        with pytest.raises(AssertionError, match="(?s)has 1 items instead of 0.*value is 'planted'"):
            stored.check_responses(node, "plain_reads")


def test_a_replacement_of_the_keys_can_be_undone_but_a_revocation_cannot(stored, tmp_path):
    keys = stored.manifest["rekeyed_keys"]
    with Past(tmp_path, stored.manifest["rekeyed_time"]) as world:
        node = stored.start_rekeyed(world)
        for given, expected in (None, "current"), ("revoked", "current"), ("replaced", "replaced"):
            if given:
                world.start_with_key(keys[given]["key"], "--replace-keys")
            assert {"key": world.operate("key", "show"), "authority": authority(node)} == keys[expected]
            stored.check_responses(node, "rekeyed_reads")


def test_a_backup_restores(stored, past):
    node = past.machine("restored")
    past.hypha("data", "restore", "--new-cluster", "--resume", "--key-file", stored.folder / "keys", stored.folder / "backup", node.data)
    settle([node.start()])
    stored.check_responses(node)

    past.elapse(3_650 * DAY)
    lasting = next(read for read in stored.manifest["reads"] if read["path"] == "/api/context/plans/first-key")
    assert not differences(lasting["response"], observe(node, lasting))


def test_an_export_imports(stored, past, tmp_path):
    node = past.machine("empty", "--key-file", str(key := tmp_path / "key"))
    key.write_text(past.hypha("key", "new"))
    past.token = past.hypha("key", "show", "--token", "--key-file", key)
    node.session.headers.update(bearer(past.token))
    settle([node.start()])
    past.operate("data", "import", stored.folder / "export.ndjson")
    for read in stored.manifest["reads"]:
        if read["path"].startswith(("/api/blobs/", "/api/prices/")):
            assert not differences(read["response"], observe(node, read)), read
    assert [one["content"] for one in call(node, "GET", "/api/chats/planning/messages", agent="bob")].count("first-key") == 2
    assert call(node, "GET", "/api/executions/ended")["status"] == "completed" and call(node, "GET", "/api/accounts") == []
    assert call(node, "GET", "/api/executions?status=running") == [] and call(node, "GET", "/api/schedules/nightly")["paused"]


def test_a_chat_keeps_its_id_through_the_upgrade_and_a_successor_starts_empty(stored, past):
    stored.start(past)
    call(past[0], "POST", "/api/chats", {"id": "early", "participants": ["bob"]}, "ada")
    call(past[0], "POST", "/api/chats/early/messages", {"content": "before"}, "ada")
    stored.upgrade(past)
    assert [one["content"] for one in call(past[0], "GET", "/api/chats/early/messages", agent="bob")] == ["before"]
    for chat in "planning", "early":
        assert past[0].post("/api/chats", {"id": chat, "created_by": "bob"}).status_code == 409
        call(past[0], "DELETE", f"/api/chats/{chat}")
        call(past[0], "POST", "/api/chats", {"id": chat}, "bob")
        assert call(past[0], "GET", f"/api/chats/{chat}/messages", agent="bob") == []

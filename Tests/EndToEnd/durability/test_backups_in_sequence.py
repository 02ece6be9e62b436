"""Backups restore after a repair, after a rotation, and into the directory of a volume or a service."""

import os
import shutil

import pytest

from support.cluster import poll
from support.commands import succeeded
from support.durable import data_command, files, flip, overwrite, records, xxh64
from support.history import SMALL_LOG, expect_stored, flood, publish
from support.keysets import remove_keyset
from support.stored_keys import expect_messages, give, keyed, new_key, restart, send, stored_keys
from support.world import call


def flip_middle(path):
    flip(path, path.stat().st_size // 2, 0)


def flip_record(path):
    found = records(path)
    flip(path, found[len(found) // 2].end - 1, 0)


def output(code: int, *arguments) -> str:
    done = data_command(*arguments)
    assert done.returncode == code, done
    return done.stdout + done.stderr


DAMAGE = {
    "log": lambda data: flip_record(files(data, "log-")[-2]),
    "tenant": lambda data: flip_record(files(next((data / "tenants").iterdir()), "log-")[0]),
    "older snapshot": lambda data: flip_middle(files(data, "state-")[0]),
    "newest snapshot": lambda data: flip_middle(files(data, "state-")[-1]),
    "header": lambda data: flip(files(data, "log-")[-2], 3, 0),
    "missing log": lambda data: files(data, "log-")[-2].unlink(),
    "cut log": lambda data: os.truncate(files(data, "log-")[-2], 1_000),
    "history": lambda data: [flip_middle(path) for path in (data / "history").iterdir()],
    "blob": lambda data: flip(next((data / "blobs").iterdir()), 10, 0),
}


@pytest.mark.parametrize("kinds", [
    ["log", "tenant", "older snapshot", "blob"],
    *(pytest.param(kinds, marks=pytest.mark.soak) for kinds in [*([kind] for kind in DAMAGE), ["older snapshot", "newest snapshot"]]),
], ids="+".join)
def test_a_repaired_node_is_backed_up_and_restored(make_cluster, tmp_path, kinds):
    cluster, _ = keyed(make_cluster, 2, *SMALL_LOG)
    peer, node = cluster
    send(peer, "old", copies=2)
    events = flood(peer, node)
    send(peer, "new", copies=2)
    blob = peer.request("POST", "/api/blobs?ack=2", data=b"bytes", headers={"Content-Type": "image/png"}).json()["$blob"]
    node.end()
    for kind in kinds:
        DAMAGE[kind](node.data)
    backup = tmp_path / "backup"
    assert "repair this one" in output(1, "backup", node.data, backup)
    node.start()
    cluster.wait_ready(30)
    expect_stored(node, "telemetry", events)
    expect_messages(node, "old", "new")
    poll(lambda: output(0, "check", node.data), 60, "the directory is repaired", every=0.5)
    output(0, "backup", node.data, backup)
    assert "damaged" not in output(0, "check", backup)

    peer.kill()
    node.kill()
    output(0, "restore", "--new-cluster", "--replace", "--key-file", node.data / "keys", backup, node.data)
    node.join([]).start()
    expect_messages(node, "old", "new")
    expect_stored(node, "telemetry", events)
    assert node.get(f"/api/blobs/{blob}").content == b"bytes"
    output(0, "backup", node.data, tmp_path / "next")

    # The repair must not excuse later damage, even if there is no key to replay the log.
    flip_record(files(backup, "log-")[0])
    assert files(backup, "log-")[0].name in output(1, "check", backup)


def test_accepted_loss_and_a_torn_commit_do_not_prevent_backups(make_cluster, tmp_path):
    cluster = make_cluster(1, durable=True).start()
    [node] = cluster
    for topic in "lost", "between", "kept":
        kept = publish(node, topic, 1)
    node.end()
    [log] = files(node.data)
    overwrite(log, records(log)[-1].end, b"the start of a commit")
    cluster.start()
    output(0, "backup", node.data, tmp_path / "torn")
    node.end()
    flip(log, log.read_bytes().index(b"lost"), 0)
    node.command.append("--accept-loss")
    cluster.start()
    node.command.pop()
    output(0, "backup", node.data, tmp_path / "accepted")
    node.end()
    output(0, "restore", "--replace", tmp_path / "accepted", node.data)
    cluster.start()
    expect_stored(node, "kept", kept)


def test_a_missing_key_is_not_damage(make_cluster, tmp_path):
    cluster, _ = keyed(make_cluster, 1, *SMALL_LOG)
    [node] = cluster
    send(node, "archived")
    flood(node)
    send(node, "before")
    call(node, "PUT", "/api/context/global/goal", {"value": "ship"})
    current = call(node, "POST", "/api/cluster/keys?revoke=true")["key"]
    give(node, current)
    send(node, "after")
    backup, saved, partial = tmp_path / "backup", tmp_path / "saved", tmp_path / "partial"
    output(0, "backup", node.data, backup)
    remove_keyset(backup)
    saved.write_text(stored_keys(node))
    partial.write_text(current)
    node.kill()
    node.wipe()

    texts = [
        output(0, "check", backup), output(0, "show", backup), output(1, "check", "--key-file", partial, backup),
        output(1, "export", "--key-file", partial, backup),
        output(1, "restore", "--accept-loss", "--key-file", partial, backup, node.data), output(0, "restore", backup, node.data),
        output(1, "backup", "--key-file", partial, node.data, tmp_path / "other"),
    ]
    names = set(os.listdir(node.data))
    node.command.append("--accept-loss")
    for key in new_key(), current:
        give(node, key)
        node.start()
        texts.append(node.refused())
    for text in texts:
        assert "--key-file" in text and "damaged" not in text and "--accept-loss" not in text, text
    assert set(os.listdir(node.data)) - {"deciding", "reserve"} == names
    assert "note:" not in output(0, "check", "--key-file", saved, backup)
    restart(node, saved.read_text())
    expect_messages(node, "archived", "before", "after")

    # If the old key is gone for good, the other data can be saved.
    node.kill()
    discarding = ["restore", "--replace", "--discard-unreadable", "--key-file", partial, backup, node.data]
    assert "--accept-loss" in output(2, *discarding)
    output(0, *discarding, "--accept-loss")
    restart(node, current)
    # The backup has encrypted the snapshot's unread messages again, with the current key.
    poll(node.alive, 20, "the node serves")
    poll(lambda: [item["content"] for item in call(node, "GET", "/api/bus/history?agent_id=ada")] == ["archived", "after"], 30, "the rest is there")
    assert call(node, "GET", "/api/context/global/goal")["value"] == "ship"
    poll(lambda: output(0, "backup", node.data, tmp_path / "rest"), 60, "the rest can be backed up", every=0.5)

    shutil.rmtree(backup / "tenants")
    newest = files(backup, "log-")[-1]
    os.truncate(newest, records(newest)[-1].start)
    for text in output(1, "check", backup), output(1, "restore", backup, tmp_path / "incomplete"):
        assert newest.name in text and "tenants/acme" in text


def test_a_restore_keeps_the_directory_of_a_volume_or_a_service(make_cluster, tmp_path):
    """systemd makes the directory a symbolic link. Neither that nor a mount point can be moved away."""
    link, volume, backup = tmp_path / "hypha", tmp_path / "private" / "hypha", tmp_path / "backup"
    for directory in volume, backup:
        (directory / "lost+found").mkdir(parents=True)
    link.symlink_to("private/hypha")
    cluster = make_cluster(1, data=lambda _: link).start()
    [node] = cluster
    events = publish(node, "orders", 1)
    assert node.request("POST", "/api/blobs", data=b"bytes", headers={"Content-Type": "image/png"}).ok
    output(0, "backup", link, backup)
    assert "in use" in output(1, "restore", "--replace", backup, link)
    node.end()
    assert "--replace" in output(1, "restore", backup, link)
    assert "not a data directory" in output(1, "restore", "--replace", backup, volume.parent)

    before = {path.name: path.stat().st_ino for path in volume.iterdir()}
    flip_record(files(shutil.copytree(backup, tmp_path / "damaged"))[0])
    assert "--accept-loss --replace" in output(1, "restore", "--replace", tmp_path / "damaged", link)
    assert {path.name: path.stat().st_ino for path in volume.iterdir()} == before

    # A backup that is killed keeps this mark.
    killed, mark = shutil.copytree(backup, tmp_path / "killed"), "hypha-data format=10 state=copying inode=1 born=0"
    (killed / "lock").write_text(f"{mark} check={xxh64(mark.encode()):016x}\npid=0\n")
    for command in "check", "export":
        assert "never finished" in output(1, command, killed)
    (killed / "lock").write_text("garbage")
    assert "lock is missing or damaged" in output(0, "check", killed)

    owner = os.geteuid() or 61_234
    os.chown(volume, owner, -1)
    for source in backup, link:
        output(0, "restore", "--replace", source, link)
    assert {path.stat().st_uid for path in [volume / "lock", *files(volume), *volume.glob("blobs/*"), volume / "blobs"]} == {owner}
    assert {*os.listdir(volume / "replaced-1"), "lost+found"} == before.keys() and (volume / "lost+found").exists()
    expect_stored(cluster.start()[0], "orders", events)

    node.kill()
    shutil.rmtree(volume.parent)
    succeeded(data_command("restore", backup, link))
    assert link.is_symlink() and files(volume)

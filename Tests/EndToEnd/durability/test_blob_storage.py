"""Blob files are replicated, repaired, encrypted and backed up, and leave the log its disk space."""

import base64
import contextlib
import hashlib
import json
import random
import shutil
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.cluster import poll
from support.commands import hypha, succeeded
from support.durable import data_command, flip
from support.keysets import remove_keyset
from support.tenants import in_acme, store

WORD = b"rhododendron"


def sample(seed: int, size: int = 300_000) -> bytes:
    return WORD + random.Random(seed).randbytes(size)


def upload(node, content: bytes, ack="local", headers=None) -> dict:
    reply = node.request("POST", f"/api/blobs?ack={ack}", data=content, headers={"Content-Type": "image/png", **(headers or {})})
    assert reply.status_code == 201, reply.text
    return reply.json()


def download(node, reference: dict, headers=None) -> bytes:
    reply = node.get(f"/api/blobs/{reference['$blob']}", headers=headers)
    assert (reply.status_code, reply.headers["Content-Type"]) == (200, "image/png"), reply.text[:300]
    return reply.content


def file_of(directory: Path, reference: dict) -> Path:
    return directory / "blobs" / reference["$blob"].removeprefix("sha256:")


def test_a_blob_survives_its_node_and_damaged_copies_are_repaired(make_cluster):
    cluster = make_cluster(3, durable=True).start()
    first, second, third = cluster
    contents = [sample(seed) for seed in range(3)]
    references = [upload(first, content, ack=3) for content in contents]
    first.kill()
    first.wipe()
    third.kill()
    paths = [file_of(third.data, reference) for reference in references]
    flip(paths[0], 200_000, 0)
    flip(paths[1], 10, 0)
    paths[2].unlink()
    checked = data_command("check", third.data)
    assert checked.returncode == 1 and paths[0].name in checked.stdout and paths[1].name in checked.stdout
    assert paths[2].name in checked.stderr
    (third.data / "blobs" / "1-1.tmp").write_bytes(WORD)
    third.start()
    for reference, content in zip(references, contents):
        # A download may fail until the repair, but the first complete one has the right bytes.
        assert poll(lambda: download(third, reference), 20, "the blob is repaired") == content
    second.kill()
    assert sorted((third.data / "blobs").iterdir()) == sorted(paths)
    succeeded(data_command("check", third.data))


def test_blobs_are_encrypted_and_survive_key_rotation(acme_cluster, tmp_path):
    cluster, node = acme_cluster, acme_cluster[2]
    store(cluster, "ready")
    own, tenants = upload(cluster[0], sample(1), 3), upload(cluster[0], sample(2), 3, in_acme(cluster[0]))
    [acme] = (node.data / "tenants").iterdir()
    assert sorted(node.data.rglob("blobs/*")) == [file_of(node.data, own), file_of(acme, tenants)]

    old = cluster[0].get("/api/cluster/keys").json()[0]["id"]
    cluster.operate("key", "rotate")
    poll(lambda: not cluster[0].get("/api/cluster/keys").json()[0]["missing"], 10, "all have the new key")
    cluster.operate("key", "drop", old)
    operator = succeeded(hypha("key", "show", "--token", "--data", str(cluster[0].data))).strip()
    for each in cluster:
        each.session.headers["Authorization"] = f"Bearer {operator}"
    later = poll(lambda: upload(cluster[0], sample(3), 3, in_acme(cluster[0])), 20, "blobs travel with the new key")
    node.kill()
    node.command = [part for part in node.command if part not in ("--key-file", cluster.key)]
    node.start()
    cluster.wait_ready()
    assert download(node, own) == sample(1) and node.metric("hypha_blobs_fetched_total") == 0
    assert [download(node, reference, in_acme(node)) for reference in (tenants, later)] == [sample(2), sample(3)]

    backup = tmp_path / "backup"
    succeeded(data_command("backup", node.data, backup))
    assert [WORD in path.read_bytes() for path in backup.rglob("blobs/*")] == [False] * 3
    # A backup has no keys, and can be checked without them.
    succeeded(data_command("check", backup))
    flip(file_of(backup / "tenants" / acme.name, tenants), 1_000, 0)
    assert data_command("check", backup).returncode == 1


def test_a_restored_node_uses_the_dropped_keys_of_its_key_file(make_cluster, tmp_path):
    key, backup = tmp_path / "key", tmp_path / "backup"
    key.write_text(succeeded(hypha("key", "new")))
    cluster = make_cluster(1, durable=True, extra=("--key-file", str(key)))
    node = cluster[0]

    def use_key(text: str):
        key.write_text(text)
        token = succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip()
        node.session.headers["Authorization"] = f"Bearer {token}"
        cluster.start()

    use_key(key.read_text())
    reference, old = upload(node, sample(1)), node.get("/api/cluster/keys").json()[0]["id"]
    succeeded(data_command("backup", node.data, backup))
    remove_keyset(backup)
    node.kill()
    node.command.append("--replace-keys")
    use_key(succeeded(hypha("key", "new")))
    node.command.remove("--replace-keys")
    saved = (node.data / "keys").read_text()
    assert f"dropped {old}" in saved
    node.kill()
    node.wipe()
    succeeded(data_command("restore", "--new-cluster", backup, node.data))
    cluster.start()
    peer = cluster.add()
    peer.session.headers.update(node.session.headers)
    peer.start()
    cluster.wait_ready()
    for each in peer, node:
        refused = each.get(f"/api/blobs/{reference['$blob']}")
        assert refused.status_code == 503 and "blob_lost" not in refused.text
        assert old in refused.text and "--key-file" in refused.text and each.metric("hypha_blobs_lost") == 0
    assert file_of(node.data, reference).read_bytes() == file_of(backup, reference).read_bytes()
    peer.kill()
    node.kill()
    use_key(saved)
    assert download(node, reference) == download(peer, reference) == sample(1)
    assert f"lacks the keys ({old}) for 1 of the blobs" in node.log()


def request_as_peer(node, content: bytes) -> bytes:
    """Requests a blob at the gossip port without a key, and returns all that the node sends."""
    received = b""
    with socket.create_connection((node.host, node.gossip), timeout=2) as peer, contextlib.suppress(OSError):
        peer.sendall(b"bulk")
        with contextlib.suppress(TimeoutError):
            while not received.endswith(b"bulk") and (more := peer.recv(65_536)):
                received += more
        peer.sendall(hashlib.sha256(content).digest() + len(content).to_bytes(8, "little"))
        peer.shutdown(socket.SHUT_WR)
        while more := peer.recv(65_536):
            received += more
    return received


def test_a_machine_without_the_key_cannot_fetch_a_blob(one, guarded):
    for node, is_open in (one, True), (guarded[0], False):
        upload(node, WORD)
        assert (WORD in request_as_peer(node, WORD)) == is_open


def test_backups_and_exports_have_the_blobs_that_are_in_use(make_cluster, tmp_path):
    cluster = make_cluster(1, durable=True).start()
    node, backup = cluster[0], tmp_path / "backup"
    kept, empty, deleted = (upload(node, content) for content in (sample(1), b"", sample(2)))
    assert node.request("PUT", "/api/context/files/a", json={"value": [kept, empty]}).ok
    garbage = file_of(node.data, deleted)
    stored = garbage.read_bytes()
    assert node.request("DELETE", f"/api/blobs/{deleted['$blob']}").status_code == 204
    poll(lambda: not garbage.exists(), 10, "the file is deleted")
    # The backup must omit it even if the node has not deleted it yet.
    garbage.write_bytes(stored)
    succeeded(data_command("backup", node.data, backup))
    assert set((backup / "blobs").iterdir()) == {file_of(backup, kept), file_of(backup, empty)}

    lines = [json.loads(line) for line in succeeded(data_command("export", backup, "--only", "context")).splitlines()]
    assert [line["kind"] for line in lines] == ["header"] + ["blob"] * 4 + ["item", "end"]
    assert b"".join(base64.b64decode(line["data"]) for line in lines[1:5]) == sample(1)

    node.kill()
    node.wipe()
    succeeded(data_command("restore", backup, node.data))
    cluster.start()
    assert [download(node, kept), download(node, empty)] == [sample(1), b""]

    shutil.rmtree(backup / "blobs")
    for arguments in ("check", backup), ("export", backup), ("restore", backup, tmp_path / "other"):
        refused = data_command(*arguments)
        assert refused.returncode == 1 and file_of(backup, kept).name in refused.stdout + refused.stderr
    assert not (tmp_path / "other").exists()
    succeeded(data_command("restore", "--accept-loss", backup, tmp_path / "other"))


def test_a_backup_is_complete_although_blobs_are_deleted_meanwhile(make_cluster, tmp_path):
    cluster = make_cluster(1, durable=True).start()
    node, done = cluster[0], threading.Event()
    # While a backup copies this blob, others come and go.
    upload(node, sample(0, 16 << 20))

    def replace_uploads():
        references = []
        for seed in range(1, 5_000):
            references.append(upload(node, sample(seed)))
            if len(references) > 8:
                assert node.request("DELETE", f"/api/blobs/{references.pop(0)['$blob']}").status_code == 204
            if done.is_set():
                return

    backups = [tmp_path / f"backup-{number}" for number in range(4)]
    with ThreadPoolExecutor() as pool:
        replacing = pool.submit(replace_uploads)
        try:
            before = poll(lambda: node.metric("hypha_blobs_collected_total"), 20, "deletions begin")
            for backup in backups:
                succeeded(data_command("backup", node.data, backup))
            assert node.metric("hypha_blobs_collected_total") > before
        finally:
            done.set()
        replacing.result()
    for backup in backups:
        node.kill()
        node.wipe()
        succeeded(data_command("restore", backup, node.data))
        cluster.start()
        names = (backup / "blobs.list").read_text().split()
        assert [hashlib.sha256(download(node, {"$blob": f"sha256:{name}"})).hexdigest() for name in names] == names
        assert len(names) >= 9 and node.metric("hypha_blobs_missing") == 0


def test_a_backup_fails_if_the_node_lacks_a_blob_in_use(make_cluster, tmp_path):
    node, backup = make_cluster(1, durable=True).start()[0], tmp_path / "backup"
    reference = upload(node, sample(1))
    assert node.request("PUT", "/api/context/files/a", json={"value": reference}).ok
    file_of(node.data, reference).unlink()
    refused = data_command("backup", node.data, backup)
    assert refused.returncode == 1 and reference["$blob"] in refused.stderr and not backup.exists()
    accepted = data_command("backup", "--accept-missing-blobs", node.data, backup)
    assert accepted.returncode == 0 and reference["$blob"] in accepted.stderr
    assert node.request("DELETE", "/api/context/files/a").ok
    succeeded(data_command("backup", node.data, tmp_path / "later"))


def test_a_node_without_a_data_directory_leaves_no_files(make_cluster, tmp_path):
    temporary = tmp_path / "temporary"
    temporary.mkdir()
    cluster = make_cluster(2, wrap=lambda index: ("env", f"TMPDIR={temporary}")).start()
    assert list(temporary.iterdir()) == []
    reference = upload(cluster[0], sample(1), "mem:2")
    before = set(temporary.iterdir())
    assert len(before) == 2
    cluster[0].kill()
    cluster[0].start()
    poll(lambda: len(before & set(temporary.iterdir())) == 1, 10, "the killed node's folder is removed")
    assert poll(lambda: download(cluster[0], reference), 20, "the blob is copied again") == sample(1)
    for node in cluster:
        node.end()
    assert list(temporary.iterdir()) == []

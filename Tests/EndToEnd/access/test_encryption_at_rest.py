"""Messages on disks and in backups cannot be read without a cluster key."""

import pytest

from support.access import Guarded
from support.cluster import poll
from support.commands import hypha, succeeded

WORD = "chrysanthemum"


def found(directory) -> list[str]:
    """The files below a directory that hold the word."""
    return [str(path) for path in directory.rglob("*") if path.is_file() and WORD.encode() in path.read_bytes()]


@pytest.fixture
def cluster(tmp_path):
    cluster = Guarded(tmp_path, durable=True).start()
    for agent in ("ada", "bob"):
        cluster[0].request("PUT", f"/api/agents/{agent}", json={})
    yield cluster
    cluster.stop()


def test_a_data_directory_is_private(cluster):
    paths = [cluster[0].data, *cluster[0].data.rglob("*")]
    assert cluster[0].data / "keys" in paths and [path for path in paths if path.stat().st_mode & 0o077] == []


def test_messages_are_encrypted_and_survive_key_rotation(cluster, tmp_path):
    def send(index: int):
        message = {"sender": "ada", "receiver": "bob", "content": WORD, "message_type": "request"}
        assert cluster[index].post("/api/bus/messages?ack=3", message).status_code == 201
        assert cluster[index].post(f"/api/chats/{chat}/messages?ack=3", {"from": "ada", "content": WORD}).status_code == 201

    def read(index: int) -> int:
        return (cluster[index].get("/api/bus/history?agent_id=bob").text + cluster[index].get(f"/api/chats/{chat}/messages").text).count(WORD)

    chat = cluster[0].post("/api/chats", {"chat_type": "group", "created_by": "ada", "participants": ["ada", "bob"]}).json()["id"]
    send(0)
    event = {"topic": "a", "type": "t", "source": "ada", "data": "public " + WORD[::-1]}
    assert cluster[0].post("/api/events?ack=3", event).status_code == 201
    data = [node.data for node in cluster]
    assert not [path for directory in data for path in found(directory)]
    # As a control, the search must find public data, which is not encrypted.
    assert any(WORD[::-1].encode() in path.read_bytes() for path in data[0].rglob("*") if path.is_file())
    # Messages stay readable after their key is rotated out.
    old = cluster[0].get("/api/cluster/keys").json()[0]["id"]
    cluster.operate("key", "rotate")
    poll(lambda: not cluster[0].get("/api/cluster/keys").json()[0]["missing"], 10, "all have the new key")
    send(1)
    cluster.operate("key", "drop", old)
    operator = succeeded(hypha("key", "show", "--token", "--data", str(data[0]))).strip()
    for node in cluster:
        node.session.headers["Authorization"] = f"Bearer {operator}"
    assert [read(index) for index in range(3)] == [4, 4, 4]
    backup = tmp_path / "backup"
    succeeded(hypha("data", "backup", str(data[2]), str(backup)))
    for node in cluster:
        node.kill()
        # The key that the nodes began with is dropped. They have the new one in their directories.
        node.command = [part for part in node.command if part not in ("--key-file", cluster.key)]
        node.start()
    cluster.wait_ready()
    assert [read(index) for index in range(3)] == [4, 4, 4]
    assert not found(backup) and "is intact" in succeeded(hypha("data", "check", str(backup)))
    # A node without a key reports the missing key and loses no data.
    restored = tmp_path / "restored"
    succeeded(hypha("data", "restore", str(backup), str(restored)))
    refused = hypha("serve", "--data", str(restored), "--http", "127.0.0.1:0", "--gossip", "127.0.0.1:0")
    assert refused.returncode == 1 and "encrypted with the cluster's key" in refused.stderr

"""Damage to a file of keys is found before a key is used or stored, and the documented repairs work."""

import re
import shutil

import pytest

from support.cluster import poll
from support.commands import hypha, succeeded
from support.durable import data_command
from support.keysets import read_keyset
from support.stored_keys import expect_messages, give, keyed, new_key, restart, send, stored_keys
from support.world import call


def changed(text: str, at: int) -> str:
    return text[:at] + ("2" if text[at] == "1" else "1") + text[at + 1:]


def mistyped(text: str, key: str) -> str:
    return changed(text, text.index(key) + 20)


def without(text: str, *prefixes: str) -> str:
    return "".join(line for line in text.splitlines(True) if not line.startswith(prefixes))


def expect_refusal(done, reason: str):
    assert done.returncode == 1 and reason in done.stdout + done.stderr, done


@pytest.fixture
def node(make_cluster):
    [node], _ = keyed(make_cluster, 1)
    send(node, "kept")
    return node


def rotate(node, query: str = "") -> str:
    key = call(node, "POST", "/api/cluster/keys" + query)["key"]
    poll(lambda: key in stored_keys(node), 20, "the key is stored")
    give(node, key)
    return key


def test_a_restore_refuses_a_damaged_key_file_and_accepts_a_reformatted_one(node, tmp_path):
    backup, file, target = tmp_path / "backup", tmp_path / "saved", tmp_path / "restored"
    succeeded(data_command("backup", node.data, backup))
    rotate(node, "?revoke=true")
    key = rotate(node)
    node.kill()
    saved = stored_keys(node)

    def restore(text: str):
        file.write_text(text)
        return data_command("restore", "--new-cluster", "--key-file", file, backup, target)

    middles = [sum(word.span()) // 2 for word in re.compile(r"\S+").finditer(saved, saved.index("hyk1_"))]
    lines, bare = saved.splitlines(True), without(saved, "#")
    for text in [
        *(changed(saved, at) for at in middles), *(saved[:at] for at in middles),
        *("".join(lines[:count]) for count in range(len(lines))),
        without(saved, "dropped"), mistyped(key, key) + "\n" + saved,
        mistyped(bare, key), changed(bare, len(bare) - 60), bare[:-100],
    ]:
        expect_refusal(restore(text), f"{file} is damaged")
        assert not target.exists()
    for text in saved.strip(), saved.replace("\n", " \r\n\r\n"), f"# Monday\n{key}\n{saved}{key}\n", saved + saved, bare:
        succeeded(restore(text))
        assert read_keyset(target).authorities == read_keyset(node.data).authorities
        shutil.rmtree(target)


def test_nothing_uses_a_damaged_key(node, tmp_path):
    key, file = rotate(node), node.data / "keys"
    node.kill()
    saved, keyset = stored_keys(node), read_keyset(node.data)
    file.write_text(mistyped(saved, key))
    for command in ["data", "check", node.data], ["data", "backup", node.data, tmp_path / "backup"], ["key", "show", "--data", node.data]:
        expect_refusal(hypha(*map(str, command)), f"{file} is damaged")
    assert f"{file} is damaged" in node.start().refused()

    file.unlink()
    for text, reason in (saved, "is damaged"), (without(saved, "#"), "is damaged"), (without(saved, "#", "keyset"), "typing error"):
        node.data.with_suffix(".key").write_text(mistyped(text, key))
        assert reason in node.start().refused() and not file.exists()

    # Without a copy of the file, the key is enough.
    restart(node, f"Our key: {key}")
    expect_messages(node, "kept")
    assert read_keyset(node.data).authorities == keyset.authorities


def test_intact_keys_replace_a_keyset_that_a_damaged_key_has_encrypted(node, tmp_path):
    """A file that was edited by hand has no checksum, so a node may have used such a key."""
    key, backup, saved = rotate(node), tmp_path / "backup", tmp_path / "saved"
    node.kill()
    shutil.copy(node.data / "keys", saved)
    keyset = node.data / "keyset"
    keyset.write_text(keyset.read_text().splitlines(True)[-1])
    (node.data / "keys").write_text(mistyped(without(stored_keys(node), "# checksum", "keyset"), key))
    restart(node, mistyped(key, key))
    call(node, "DELETE", f"/api/cluster/keys/{call(node, 'GET', '/api/cluster/keys')[-1]['id']}")
    node.end()
    succeeded(data_command("backup", node.data, backup))

    shutil.copy(saved, node.data / "keys")
    restart(node, key)
    expect_messages(node, "kept")
    restore = ["restore", "--key-file", saved, backup, tmp_path / "restored"]
    expect_refusal(data_command(*restore), "--accept-loss")
    succeeded(data_command(*restore, "--accept-loss"))
    assert (tmp_path / "restored/keyset").read_text() == keyset.read_text()


def test_damage_does_not_bring_back_replaced_keys(node):
    first, file = stored_keys(node), node.data / "keys.replaced"
    key, other = rotate(node), new_key()
    node.command.append("--replace-keys")
    restart(node, other)
    node.kill()
    file.write_text(mistyped(file.read_text(), key))
    expect_refusal(data_command("check", node.data), f"{file} is damaged")
    give(node, first)
    assert f"{file} is damaged" in node.start().refused()

    # A revocation is final, even if the node cannot read the keys that it overwrites.
    restart(node, other)
    expect_messages(node, "kept")
    (node.data / "keys").write_text("damaged")
    rotate(node, "?revoke=true")
    assert not file.exists()

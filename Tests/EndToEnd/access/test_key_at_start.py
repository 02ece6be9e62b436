"""A key that is given at the start replaces the stored ones only once the cluster has accepted it."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from support.cluster import poll
from support.commands import hypha, succeeded
from support.durable import data_command
from support.stored_keys import ACME, expect_messages, give, keyed, message, new_key, restart, send, stored_keys
from support.world import call


def test_a_key_in_a_comment_of_the_key_file_is_ignored(tmp_path):
    key, file = new_key().strip(), tmp_path / "key"
    file.write_text(f"# before the rotation: {new_key().strip()}\n{key}\n")
    assert succeeded(hypha("key", "show", "--key-file", str(file))).strip() == key


def test_a_wrong_key_leaves_no_trace_and_an_accepted_one_is_stored(make_cluster):
    cluster, key = keyed(make_cluster, 3)
    a, b, c = cluster
    before, wrong = stored_keys(c), new_key()
    # These two are a majority, and link with each other.
    for node in b, c:
        restart(node, wrong)
    send(c, "meanwhile", copies=2)
    blob = c.request("POST", "/api/blobs", data=b"bytes", headers={"Content-Type": "image/png"}).json()["$blob"]
    assert stored_keys(b) == stored_keys(c) == before and a.status() != "locked out"
    assert "--replace-keys" in c.output() and c.request("POST", "/api/cluster/keys").status_code == 409
    for node in b, c:
        restart(node, key)
    cluster.wait_ready()
    expect_messages(a, "meanwhile")
    assert c.get(f"/api/blobs/{blob}").content == b"bytes" and stored_keys(a) == before

    # A node that is given the rotated key must not drop the old one, which the other absent node needs.
    b.kill()
    c.kill()
    rotated = call(a, "POST", "/api/cluster/keys")["key"]
    poll(lambda: [one["state"] for one in call(a, "GET", "/api/cluster")["members"]].count("dead") == 2, 20, "both are dead")
    assert sorted(call(a, "GET", "/api/cluster/keys")[0]["missing"]) == [b.name, c.name]
    restart(b, rotated)
    poll(lambda: rotated in stored_keys(b), 20, "the accepted key is stored")
    c.start()
    cluster.wait_ready()
    send(b, "rotated", copies=3)
    assert "dropped" not in stored_keys(b)

    # One member that has replaced its keys convinces the others.
    fresh = new_key()
    c.command.append("--replace-keys")
    for node in cluster:
        restart(node, fresh)
    poll(lambda: all(stored_keys(node).count("dropped") == 2 for node in cluster), 20, "the whole roster has the key")
    cluster.wait_ready()
    expect_messages(c, "meanwhile", "rotated")


@pytest.mark.parametrize("disk", ["kept", *(pytest.param(disk, marks=pytest.mark.soak) for disk in ("restored", "wiped"))])
def test_members_do_not_accept_a_wrong_key_from_each_other(make_cluster, disk):
    cluster, key = keyed(make_cluster, 3)
    a, b, c = cluster
    before, wrong = stored_keys(a), new_key()
    send(a, "before", copies=3)
    for node in cluster:
        node.kill()
    if disk == "restored":
        succeeded(data_command("restore", "--replace", "--key-file", a.data / "keys", a.data, c.data))
    elif disk == "wiped":
        c.wipe()
    for node in cluster:
        restart(node, wrong)
    send(c, "meanwhile", copies=3)
    for node in (a, b) if disk == "wiped" else cluster:
        assert stored_keys(node) == before
        poll(lambda: node.status() == "key not accepted", 20, f"{node.name} reports the key")
    for node in cluster:
        restart(node, key)
    cluster.wait_ready()
    for node in cluster:
        assert key.strip() in stored_keys(node) and wrong.strip() not in stored_keys(node)
        expect_messages(node, "before", "meanwhile")


def test_a_tenant_that_lacks_a_key_makes_the_node_unhealthy(make_cluster):
    cluster, _ = keyed(make_cluster, 1)
    [node] = cluster
    # Only the tenant uses the data key between the two revocations.
    lost = call(node, "POST", "/api/cluster/keys?revoke=true")
    give(node, lost["key"])
    assert node.post("/api/bus/messages", message("kept"), headers=ACME).ok
    current = call(node, "POST", "/api/cluster/keys?revoke=true")["key"]
    node.kill()
    saved = stored_keys(node)
    (node.data / "keys").unlink()
    (node.data / "keyset").unlink()
    restart(node, "\n".join(line for line in saved.splitlines() if not line.startswith(("#", "keyset", f"dropped {lost['id']}"))))
    poll(lambda: "cannot serve the tenant acme" in node.output(), 20, "the tenant has failed")
    poll(lambda: node.status() == "tenant failed", 10, "the node reports it")
    assert node.get("/api/agents", headers=ACME).status_code == 503

    # The operator copies the saved keys into a directory that others can enter.
    node.kill()
    (node.data / "keys").write_text(saved)
    (node.data / "keys").chmod(0o644)
    node.data.chmod(0o755)
    restart(node, current)
    cluster.wait_ready()
    assert "kept" in node.get("/api/bus/history?agent_id=ada", headers=ACME).text
    assert node.request("POST", "/api/blobs", data=b"bytes", headers={"Content-Type": "image/png"}).ok
    node.kill()
    later = node.data.with_suffix(".later")
    later.write_text(saved + "keyset of-a-later-release\n")
    succeeded(data_command("restore", "--replace", "--key-file", later, node.data, node.data))
    assert [path for path in node.data.rglob("*") if path.stat().st_mode & 0o077] == []


def test_a_single_node_changes_its_key_only_with_the_flag(make_cluster):
    [node], key = keyed(make_cluster, 1)
    before, other = stored_keys(node), new_key()
    restart(node, other)
    send(node, "kept")
    assert stored_keys(node) == before
    node.kill()
    give(node, key[:30] + ("A" if key[30] != "A" else "B") + key[31:])
    node.start()
    assert "typing error" in node.refused()
    node.command.append("--replace-keys")
    restart(node, other)
    assert other.strip() in stored_keys(node) and key.strip() not in stored_keys(node)
    # A container is given the first key for ever.
    node.command.remove("--replace-keys")
    restart(node, key)
    assert node.get("/api/cluster/keys").status_code == 401
    give(node, other)
    expect_messages(node, "kept")
    assert "was dropped" in node.output()
    # The flag also undoes a mistaken replacement.
    send(node, "meanwhile")
    node.command.append("--replace-keys")
    restart(node, key)
    expect_messages(node, "kept", "meanwhile")
    assert key.strip() in stored_keys(node) and other.strip() not in stored_keys(node)


def test_the_flag_undoes_only_its_own_replacements(make_cluster):
    [node], key = keyed(make_cluster, 1)
    node.command.append("--replace-keys")
    rotated = call(node, "POST", "/api/cluster/keys")["key"]
    for mistakes in 0, 2:
        for _ in range(mistakes):
            restart(node, new_key())
        restart(node, key)
        assert rotated in stored_keys(node) and len(call(node, "GET", "/api/cluster/keys")) == 2
    backup = node.data.with_suffix(".backup")
    succeeded(data_command("backup", node.data, backup))
    assert not list(backup.glob("keys.*"))

    current = call(node, "POST", "/api/cluster/keys?revoke=true")["key"]
    for revoked in key, rotated:
        restart(node, revoked)
        assert node.get("/api/cluster/keys").status_code == 401 and current in stored_keys(node)


@pytest.mark.parametrize("event", ["restore", "repair", "many revocations"])
def test_a_revoked_key_stays_revoked_when_the_file_keys_has_forgotten_it(make_cluster, event):
    [node], revoked = keyed(make_cluster, 1)
    for _ in range(66 if event == "many revocations" else 1):
        give(node, current := call(node, "POST", "/api/cluster/keys?revoke=true")["key"])
    send(node, "kept")
    node.kill()
    if event == "restore":
        succeeded(data_command("backup", node.data, backup := node.data.with_suffix(".backup")))
        node.wipe()
        succeeded(data_command("restore", "--key-file", node.data.with_suffix(".key"), backup, node.data))
    elif event == "repair":
        (node.data / "keys").unlink()
        restart(node, current)
    for flags in [], ["--replace-keys"]:
        node.command += flags
        restart(node, revoked)
        assert node.get("/api/cluster/keys").status_code == 401 and current in stored_keys(node)
    # A mistaken replacement can still be undone.
    for key in new_key(), current:
        restart(node, key)
        expect_messages(node, "kept")


@pytest.mark.parametrize("given", ["key", *(pytest.param(given, marks=pytest.mark.soak) for given in ("file", "key after a drop"))])
def test_a_mistaken_replacement_does_not_spread_when_the_node_returns_with_a_later_key(make_cluster, given):
    cluster, key = keyed(make_cluster, 2)
    (a, b), wrong = cluster, new_key()
    [first] = call(a, "GET", "/api/cluster/keys")
    authority = a.get("/authority.pem").headers["Hypha-Authority"].split()[0]
    b.command.append("--replace-keys")
    restart(b, wrong)
    b.command.remove("--replace-keys")
    send(b, "meanwhile")
    rotated = call(a, "POST", "/api/cluster/keys")["key"]
    give(a, rotated)
    if is_dropped := given == "key after a drop":
        call(a, "DELETE", f"/api/cluster/keys/{first['id']}")
    restart(b, rotated + "\n" + stored_keys(a) if given == "file" else rotated)
    cluster.wait_ready()
    for node in cluster:
        expect_messages(node, "meanwhile")
        assert (key.strip() in stored_keys(node)) != is_dropped and wrong.strip() not in stored_keys(node)
        assert node.get("/authority.pem").headers["Hypha-Authority"].startswith(authority)
    assert not (b.data / "keys.replaced").exists()


def test_dropping_a_key_names_the_members_that_it_locks_out(make_cluster):
    (a, b), _ = keyed(make_cluster, 2)
    [old] = call(a, "GET", "/api/cluster/keys")
    b.kill()
    call(a, "POST", "/api/cluster/keys")
    dropped = hypha("key", "drop", old["id"], "--data", str(a.data), "--node", a.url)
    assert dropped.returncode == 0 and f"no other key is confirmed by {b.name};" in dropped.stderr, dropped.stderr
    assert "can sign" not in dropped.stderr


def test_no_data_is_written_before_its_key(make_cluster):
    [node], key = keyed(make_cluster, 1)
    obstacle = node.data / "keys.new"

    def write_with_an_unsaved_key(pool, text: str):
        obstacle.mkdir()
        pool.submit(node.request, "POST", "/api/cluster/keys")
        poll(lambda: "cannot store the cluster's new keys" in node.output(), 20, "the save has failed")
        reply = pool.submit(node.post, "/api/bus/messages", message(text))
        assert not wait([reply], timeout=1).done
        return reply

    with ThreadPoolExecutor(2) as pool:
        write_with_an_unsaved_key(pool, "never acknowledged")
        restart(node, key)
        expect_messages(node)
        obstacle.rmdir()
        reply = write_with_an_unsaved_key(pool, "delayed")
        obstacle.rmdir()
        assert reply.result().status_code == 201
    restart(node, key)
    poll(lambda: "delayed" in node.get("/api/bus/history?agent_id=ada").text, 20, "the message is readable")

"""The certificate authority and the data key outlive rotations, restores and upgrades, and end with an eviction."""

import json
import re
import shutil
import ssl
from pathlib import Path

import pytest

from support.callers import Client, Secured, secret, tls_context
from support.cluster import free_ports, hypha_binary, poll
from support.commands import hypha, succeeded
from support.keysets import decoded, read_keyset
from support.rawsocket import Wire, request
from support.releases import previous_binary
from support.world import compile_preload

SLOW_DISK = """
#include <unistd.h>
int fdatasync(int fd) { return usleep(500000), fsync(fd); }
"""


class Site(Secured):
    """Nodes with a TLS port each, and a remote client's saved login."""

    def __init__(self, directory, size: int, **options):
        super().__init__(directory, size, **options)
        self.config, self.ports = directory / "config", {node: free_ports(1) for node in self}
        for node, port in self.ports.items():
            node.command += ["--http", f"0.0.0.0:{port}"]

    def operate(self, *arguments: str) -> str:
        return succeeded(hypha(*arguments, "--key-file", str(self.key_file), "--node", self[0].url)).strip()

    def hand_out(self, key: str):
        self.key = key
        self.key_file.write_text(key)
        self.use_key(key)

    def add_key(self):
        key = self.operator.ok("POST", "/api/cluster/keys")["key"]
        poll(lambda: self.operator.ok("GET", "/api/cluster/keys")[0]["in_use"], 20, "the new key is in use")
        self.hand_out(key)

    def drop_old_keys(self):
        for old in self.operator.ok("GET", "/api/cluster/keys")[1:]:
            self.operator.ok("DELETE", f"/api/cluster/keys/{old['id']}")
        for node in self:
            poll(lambda: not node.running or node.metric("hypha_keys") == 1, 20, f"{node.name} has one key")

    def rotate(self):
        self.add_key()
        self.drop_old_keys()

    def log_in(self, *flags: str, token: str = ""):
        return hypha("login", f"https://127.0.0.1:{self.ports[self[0]]}", *flags, HYPHA_TOKEN=token, XDG_CONFIG_HOME=str(self.config))

    def trusting(self, token: str, *flags: str) -> ssl.SSLContext:
        """Logs in, and returns a context that trusts only the saved authority."""
        succeeded(self.log_in(*flags, token=token))
        return ssl.create_default_context(cafile=self.config / "hypha/authority.pem")

    def certify(self, context: ssl.SSLContext, *flags: str, **variables: str) -> ssl.SSLContext:
        path = self.directory / "bob.pem"
        path.write_text(succeeded(hypha("cert", "bob", *flags, **variables)))
        context.load_cert_chain(path)
        return context

    def serves(self, node, context: ssl.SSLContext, *headers: str) -> bool:
        with Wire(node.host, self.ports[node]) as wire:
            try:
                wire.socket = context.wrap_socket(wire.socket, server_hostname="localhost")
                return wire.send(request("GET", "/api/events", headers=headers)).response().status == 200
            except (OSError, AssertionError):
                return False

    def wait_until_all_serve(self, context: ssl.SSLContext, *headers: str):
        for node in self:
            poll(lambda: self.serves(node, context, *headers), 20, f"{node.name} serves the client")

    def store(self, tenant: str | None = None, at: int = 0) -> tuple[str | None, str, str]:
        """Writes a secret to a message and to a blob at one node."""
        client, text = Client(self[at], self.operator.token, tenant), secret()
        client.ok("POST", "/api/bus/messages", {"sender": "ada", "receiver": "bob", "content": text, "message_type": "request"})
        blob = self[at].request("POST", "/api/blobs", data=text.encode(), headers=client.headers).json()
        client.ok("PUT", f"/api/context/files/{secret()}", {"value": blob})
        return tenant, text, blob["$blob"]

    def wait_until_readable(self, node, stored):
        for tenant, text, digest in stored:
            client = Client(node, self.operator.token, tenant)
            for path in "/api/bus/history?agent_id=bob", f"/api/blobs/{digest}":
                poll(lambda: text in client.get(path).text, 30, f"{node.name} serves {path}")


@pytest.fixture
def sites(tmp_path):
    made = []

    def make(size: int, durable: bool = True) -> Site:
        made.append(Site(tmp_path, size, durable=durable))
        return made[-1]

    yield make
    for site in made:
        site.stop()


def key_of_blob(data: Path, digest: str) -> bytes:
    [path] = data.rglob(f"blobs/*{digest[-32:]}*")
    return path.read_bytes()[25:29]


def test_a_first_node_has_its_final_authority_before_its_first_commit(sites, tmp_path):
    site = sites(1)
    site[0].command[:0] = "env", f"LD_PRELOAD={compile_preload(tmp_path, 'slow', SLOW_DISK)}"
    fingerprint = site.start().operate("key", "fingerprint")
    assert site.client("ada").token.partition(".")[2] == fingerprint


def test_a_rotation_changes_nothing_for_clients(sites):
    site = sites(3).start()
    first_key, ada, (_, absent, emptied) = site.key, site.client("ada"), site
    context = site.certify(site.trusting(ada.token), "--data", str(site[0].data))
    site.wait_until_all_serve(context)
    stored = [site.store()]
    absent.end()
    for _ in range(2):
        site.rotate()
        stored.append(site.store())
    assert site.serves(site[0], context)
    assert key_of_blob(site[0].data, stored[1][2]) == key_of_blob(site[0].data, stored[2][2])

    # Both nodes get only the current key.
    absent.start()
    site.wait_ready()
    emptied.kill()
    emptied.wipe()
    emptied.start()
    site.wait_until_all_serve(context)
    for node in site:
        site.wait_until_readable(node, stored)
    succeeded(site.log_in(token=ada.token))
    succeeded(site.log_in("--key-file", str(site.key_file)))
    assert ada.token.endswith("." + site.operate("key", "fingerprint"))
    assert not site.serves(site[0], site.certify(tls_context(), HYPHA_KEY=first_key))


def test_a_backup_needs_only_the_key_of_its_time(sites, tmp_path):
    site = sites(1).start()
    node, backup, first_key = site[0], tmp_path / "backup", site.key
    context = site.certify(site.trusting(site.client("ada").token), "--data", str(node.data))
    site.tenant("acme")
    stored = []
    for _ in range(2):
        stored += [site.store(), site.store("acme")]
        site.rotate()
    succeeded(hypha("data", "backup", str(node.data), str(backup)))
    assert stored[0][1] in succeeded(hypha("data", "export", str(backup), HYPHA_KEY=site.key))
    keyset, wrapped = read_keyset(node.data), decoded((backup / "keyset").read_text().split()[2])
    contents = wrapped + b"".join(path.read_bytes() for path in backup.rglob("*") if path.is_file())
    assert not [key for key in [*keyset.authorities, *keyset.data_keys.values()] if key[-32:] in contents]
    saved = shutil.copy(node.data / "keys", tmp_path / "keys")
    node.kill()
    node.wipe()
    succeeded(hypha("data", "restore", "--new-cluster", str(backup), str(node.data)))

    site.key_file.write_text(first_key)
    refusal = node.start().refused()
    assert "which is missing" in refusal and "damage" not in refusal
    site.key_file.write_text(site.key)
    site.start()
    site.wait_until_readable(node, stored)
    site.wait_until_all_serve(context)

    intact = (backup / "keyset").read_bytes()
    (backup / "keyset").write_bytes(intact[:40] + b"\xff" + intact[41:])
    assert hypha("data", "check", str(backup)).returncode == 1
    (backup / "keyset").unlink()
    assert "keyset is missing" in hypha("data", "check", str(backup)).stdout
    succeeded(hypha("data", "restore", "--key-file", str(saved), str(backup), str(tmp_path / "repaired")))
    assert (tmp_path / "repaired/keyset").read_bytes() == intact


def test_an_evicted_machine_has_neither_the_authority_nor_the_data_key(sites):
    site = sites(3).start()
    ada, evicted, stored = site.client("ada"), site[2], [site.store()]
    site.rotate()
    printed = poll(lambda: site.operate("key", "rotate", "--evict", evicted.name, "--keep", ada.token_id), 20, "the eviction", every=0.5)
    site.hand_out(printed.split()[-1])
    assert evicted.name not in site.operator.ok("GET", "/api/cluster/keys")[0]["missing"]
    assert "--fingerprint" in site.log_in(token=ada.token).stderr
    assert "no authority with this fingerprint" in site.log_in("--fingerprint", "0" * 22, token=ada.token).stderr
    context = site.trusting(ada.token, "--fingerprint", re.search(r"--fingerprint (\w+)", printed)[1])
    forged = site.certify(tls_context(), "--data", str(evicted.data))
    stored.append(site.store())
    for node in site.nodes[:2]:
        site.wait_until_readable(node, stored)
        assert site.serves(node, context, *ada.header_lines) and not site.serves(node, forged)
    stolen, current = read_keyset(evicted.data), read_keyset(site[0].data)
    assert not set(stolen.authorities) & set(current.authorities)
    assert current.data_keys[key_of_blob(site[0].data, stored[1][2])] not in stolen.data_keys.values()


def test_a_node_that_has_missed_a_revocation_does_not_vouch_for_the_old_authority(sites):
    """Otherwise the holder of that authority could replay the proof, and receive the new operator token."""
    site = sites(1).start()
    node, key, fingerprint = site[0], site.key, site.operate("key", "fingerprint")
    certified = site.certify(tls_context(), "--data", str(node.data))
    with Wire(node.host, site.ports[node]) as wire:
        wire.socket = certified.wrap_socket(wire.socket, server_hostname="localhost")
        steps = b'{"steps": [{"id": "a", "wait": {"for_ms": 1}}]}'
        assert wire.send(request("PUT", "/api/workflows/bobs", body=steps)).response().status == 201

    def restart(given: str):
        node.end()
        site.hand_out(given)
        node.start()
        poll(lambda: site.operator.get("/api/events").ok, 20, "the node responds")
        # The key may be a mistake, so the work of the certificate's holder continues.
        assert site.operator.ok("POST", "/api/workflows/bobs/execute?wait_ms=8000", {})["status"] == "completed"

    restart(succeeded(hypha("key", "new")).strip())
    assert (site.operate("key", "fingerprint") == fingerprint, site.serves(node, certified)) == (False, False)
    restart(key)
    assert site.operate("key", "fingerprint") == fingerprint and site.serves(node, certified)


def test_undoing_a_replacement_of_the_keys_restores_the_authority(sites):
    site = sites(1).start()
    node, key, wrong = site[0], site.key, succeeded(hypha("key", "new")).strip()
    context, stored = site.certify(site.trusting(site.client("ada").token), "--data", str(node.data)), []
    node.command.append("--replace-keys")
    for given in wrong, wrong, key:
        stored.append(site.store())
        node.end()
        site.hand_out(given)
        site.start()
        assert site.serves(node, context) == (given == key)
    assert not site.serves(node, site.certify(tls_context(), HYPHA_KEY=wrong))
    site.wait_until_readable(node, stored)


def test_two_revocations_are_reported_and_one_restart_reunites_the_cluster(sites):
    site, stored = sites(2).start(), []
    site.tenant("acme")
    site.wait_until_readable(site[1], [site.store("acme")])
    for node, other in site.nodes, reversed(site.nodes):
        other.end()
        if not node.running:
            node.start()
        revoke = ["key", "rotate", "--revoke", "--force", "--data", str(node.data), "--node", f"https://127.0.0.1:{site.ports[node]}"]
        authority = site.directory / "authority.pem"
        authority.write_text(poll(lambda: node.get("/authority.pem").text, 20, "the node responds"))
        done = poll(lambda: succeeded(done := hypha(*revoke, SSL_CERT_FILE=str(authority))) and done, 30, "the revocation", every=0.5)
        assert f"not confirmed by {other.name};" in done.stderr
        site.use_key(done.stdout.split()[-1])
        stored += [site.store(tenant, at=site.nodes.index(node)) for tenant in (None, "acme")]
    site.hand_out(done.stdout.split()[-1])
    site[0].start()
    site.wait_ready()
    stored.append(site.store())
    for node in site:
        site.wait_until_readable(node, stored)
    assert f"--fingerprint {site.operate('key', 'fingerprint')}" in done.stdout
    # The node whose key has lost still reads its own disk.
    site[1].end()
    site[0].end()
    site.wait_until_readable(site[0].start(), stored)


@pytest.mark.soak
def test_a_revocation_that_reached_only_its_own_node_is_repeated_at_another(sites):
    site = sites(3).start()
    a, b, c = site
    stored, leaked = [site.store()], site.key
    site.wait_until_readable(b, stored)

    def revoke(node, *flags: str) -> str:
        command = "key", "rotate", "--revoke", "--json", *flags, "--data", str(node.data), "--node", node.url
        return json.loads(poll(lambda: succeeded(hypha(*command)), 30, "the revocation", every=0.5))["key"]

    # This leaves the same state as a crash between storing the new key and sending it.
    b.end()
    c.end()
    revoke(a, "--force")
    a.end()
    b.start()
    c.start()
    site.hand_out(revoke(b))
    a.start()
    site.wait_ready()
    stored.append(site.store())
    token = succeeded(hypha("key", "show", "--token", HYPHA_KEY=leaked)).strip()
    for node in site:
        site.wait_until_readable(node, stored)
        assert node.get("/api/cluster/keys", headers={"Authorization": f"Bearer {token}"}).status_code == 401


@pytest.mark.soak
def test_an_eviction_is_repeated_if_a_concurrent_revocation_has_reached_the_evicted_machine(sites):
    site = sites(3).start()
    a, b, stolen = site

    def revoke(node, *flags: str) -> str:
        command = "key", "rotate", "--force", "--json", *flags, "--data", str(node.data), "--node", node.url
        key = json.loads(poll(lambda: succeeded(hypha(*command)), 30, "the revocation", every=0.5))["key"]
        site.use_key(key)
        return key

    b.end()
    stolen.end()
    revoke(a, "--evict", stolen.name)
    stored = [site.store()]
    a.end()
    for node in b.start(), stolen.start():
        poll(lambda: node.get("/health", headers={"Authorization": None}).json()["peers_linked"] == 1, 20, "the others are linked")
    site.hand_out(revoke(b, "--revoke"))
    poll(lambda: site.key in (stolen.data / "keys").read_text(), 20, "the evicted machine has the key")
    stored.append(site.store(at=1))
    for node in a.start(), b:
        site.wait_until_readable(node, stored)

    final = revoke(a, "--evict", stolen.name)
    site.wait_until_readable(b, [*stored, site.store()])
    assert final not in (stolen.data / "keys").read_text()
    assert not set(read_keyset(stolen.data).authorities) & set(read_keyset(b.data).authorities)


def test_a_cluster_without_disks_keeps_its_authority_until_it_is_revoked(sites):
    site = sites(2, durable=False).start()
    context = site.certify(site.trusting(site.client("ada").token), HYPHA_KEY=site.key)
    site.restart()
    [first], at = site.operator.ok("GET", "/api/cluster/keys"), ("--key-file", str(site.key_file), "--node", site[0].url)
    rotated = hypha("key", "rotate", *at)
    site.add_key()
    for done in rotated, hypha("key", "drop", first["id"], *at):
        assert f"{first['id']}, which can sign" in done.stderr and done.stderr.count("--revoke") == 1
    site.drop_old_keys()
    assert site.serves(site[0], context)
    site[1].end()
    site[1].start()
    site.wait_ready()
    site.wait_until_all_serve(context)
    leaked = site.operator
    site.operate("key", "rotate", "--revoke", "--force")
    assert not site.serves(site[0], context) and leaked.get("/api/events").status_code == 401


@pytest.mark.soak
def test_clients_notice_no_upgrade_of_a_cluster_that_has_rotated(sites, tmp_path):
    site, old = sites(3), previous_binary()

    def install(node, binary: str):
        node.end()
        node.command[0] = binary
        node.start()
        site.wait_ready()

    for node in site:
        node.command[0] = old
    site.start().tenant("acme")
    stored = [site.store(), site.store("acme")]
    site.rotate()
    # The upgrade happens during the second rotation.
    site.add_key()
    ada = site.client("ada")
    context = site.certify(site.trusting(ada.token), "--data", str(site[0].data))
    for node, binary in [*((node, hypha_binary()) for node in site), (site[0], old), (site[0], hypha_binary())]:
        install(node, binary)
        stored.append(site.store())
        site.wait_until_readable(node, stored)
        assert site.serves(node, context)

    succeeded(hypha("data", "backup", str(site[0].data), str(tmp_path / "unfinished")))
    poll(lambda: site.operate("upgrade", "finish"), 30, "the upgrade is finished", every=0.5)
    site.rotate()
    site.restart()
    site.wait_until_all_serve(context)
    succeeded(site.log_in(token=ada.token))
    site.wait_until_readable(site[0], stored)
    succeeded(hypha("data", "backup", str(site[0].data), str(tmp_path / "backup")))
    assert "missing" not in succeeded(hypha("data", "check", str(tmp_path / "backup"), HYPHA_KEY=site.key))

    # All is lost but the backup from before the upgrade, and the latest keys. Both releases run on its restore.
    first, saved = site[0], shutil.copy(site[0].data / "keys", tmp_path / "keys")
    for binary in hypha_binary(), old:
        for node in site:
            node.kill()
            node.wipe()
            node.command[0] = binary
        succeeded(hypha("data", "restore", "--new-cluster", "--key-file", str(saved), str(tmp_path / "unfinished"), str(first.data)))
        site.start()
        site.wait_until_all_serve(context)
        site.wait_until_readable(first, [*stored, site.store("acme")])

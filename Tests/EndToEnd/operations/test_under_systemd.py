"""The life of a cluster under a real systemd, on Debian 12. The operator's commands are read from the documentation."""

import hashlib
import json
import os
import re
import subprocess

import pytest

from support import packages
from support.cluster import hypha_binary
from support.containers import Container, blocks, documented, image, machines
from support.releases import previous_binary, previous_sources

pytestmark = pytest.mark.soak

INSTALL, SERVICE, KEYS, UPGRADES = "guides/install.md", "operations/systemd.md", "operations/keys.md", "operations/upgrades.md"
# A new ext4 file system has such a folder.
MOUNT_VOLUME = "sudo mkdir -p /srv/volume /var/lib/hypha; sudo mkdir -m 700 /srv/volume/lost+found; sudo mount --bind /srv/volume /var/lib/hypha"
CLAIM_NEXT_VERSION = "sed -i '/^ExecStart=/s/$/ --test-next-version/' /lib/systemd/system/hypha.service; systemctl daemon-reload"
API = """api() { curl -sS --fail-with-body -H "Authorization: Bearer $(sudo hypha key show --token --data /var/lib/hypha)" "127.0.0.1:5000$@"; }
"""


def follow(machine: Container, fragment: str, page: str = SERVICE, **options) -> str:
    return machine.run(documented(page, fragment), **options)


def health(machine: Container) -> dict:
    return json.loads(machine.run(API + "api /health"))


def release_of(package) -> str:
    return re.search("_(.+)-1_", package.name)[1].replace("~", "-")


def install(machine: Container, package, page: str = INSTALL):
    machine.run("rm -f *.deb")
    machine.copy(package)
    follow(machine, "apt install", page)


def key_of(machine: Container) -> str:
    return machine.run("sudo hypha key show --data /var/lib/hypha")


def join(joiners: list[Container], key: str):
    for machine in joiners:
        follow(machine, "join =")
        follow(machine, "cluster key: ", stdin=f"{key}\n".encode())
    for machine in joiners:
        follow(machine, "rm /etc/hypha/key.env")
    for machine in joiners:
        follow(machine, "hypha login")


def log_in_remotely(client: Container, node: Container):
    """Root logs in, so that the administrator's login at the local node stays."""
    client.run("cat >ada.token", "root", node.run("sudo hypha token create ada --data /var/lib/hypha").encode())
    follow(client, "hypha login https", "operations/remote-clients.md", user="root")
    use_login(client)


def use_login(client: Container):
    assert json.loads(follow(client, "$HYPHA_NODES/api/access/me", "operations/remote-clients.md", user="root"))["subject"] == "ada"


def damage(machine: Container, word: str):
    """Overwrites the first record of the log that contains a word."""
    machine.run(f"""IFS=: read -r file offset _ < <(grep -Hbao {word} /var/lib/hypha/log-*)
                    printf 'damaged damaged' | dd of=$file bs=1 seek=$offset conv=notrunc""", "root")
    assert machine.execute("sudo hypha data check /var/lib/hypha").returncode == 1


class Data:
    """After each stage, adds an event, a value, a chat message and a blob, and reads those of all stages at every node.

    It uses the HTTP API, because the commands may differ between the releases.
    """

    def __init__(self):
        self.blobs: dict[str, str] = {}

    def check(self, stage: str, nodes: list[Container]):
        print(f"== {stage}")
        for node in nodes:
            node.until(API + f"""hypha health
                api /api/cluster | jq -e '[.members[] | select(.roster == "voter") | .state] == {json.dumps(["alive"] * len(nodes))}'""")
        if not self.blobs:
            nodes[0].run(API + """
                api /api/agents/ada -X PUT --json '{}'
                api /api/chats -H 'Hypha-Agent: ada' --json '{"id": "lab"}'""")
        blob = os.urandom(100_000)
        self.blobs[stage] = hashlib.sha256(blob).hexdigest()
        nodes[0].run(API + f"""
            cat >blob
            api /api/context/global/{stage} -X PUT --json "{{\\"value\\": $(hypha blob put blob --json)}}"
            api /api/chats/lab/messages -H 'Hypha-Agent: ada' --json '{{"content": "{stage}"}}'
            api '/api/events?ack=majority' --json '{{"topic": "stages", "type": "{stage}", "source": "ada"}}'""", stdin=blob)
        stages = json.dumps(sorted(self.blobs))
        for node in nodes:
            node.until(API + f"""
                api /api/events/topic/stages | jq -e 'map(.type) | sort == {stages}'
                api /api/chats/lab/messages -H 'Hypha-Agent: ada' | jq -e 'map(.content) | sort == {stages}'
                """ + "".join(f"""
                api /api/context/global/{name} | grep {digest}
                api /api/blobs/sha256:{digest} | sha256sum | grep {digest}""" for name, digest in self.blobs.items()))
            assert node.run("systemctl show --value -p NRestarts hypha") == "0"


@pytest.mark.parametrize("first_version", ["current", "previous"])
def test_the_documented_life_of_a_cluster(first_version, tmp_path):
    """The run that begins with the current version ends with the same package, which then claims the next cluster version."""
    root, data = image("bookworm"), Data()
    old = new = packages.build("deb", hypha_binary(), tmp_path / "new")
    if first_version == "previous":
        old = packages.build("deb", previous_binary(), tmp_path / "old", previous_sources())
        assert release_of(old) != release_of(new)
    with machines(root, tmp_path, 4) as nodes:
        one, two, three, four = nodes
        for machine in (two, four):
            machine.run(MOUNT_VOLUME)
        for machine in nodes:
            install(machine, old)

        key = follow(one, "key show")
        follow(one, "join =")
        join([two, three], key)
        one.until("hypha health")
        follow(one, "hypha login")
        follow(one, "0.0.0.0:5443")
        data.check("founded", nodes[:3])
        log_in_remotely(four, one)
        assert one.run("curl -s -o /dev/null -w '%{http_code}' 127.0.0.1:5000/api/events") == "401"
        assert one.run("systemctl show --value -p MemoryMax hypha") == str(4 << 30)

        # The fourth machine has been a cluster of its own, without a peer to repair it.
        follow(four, "hypha init")
        four.until("hypha health")
        follow(four, "hypha login")
        for kind in "victim", "second", "third":
            four.run(API + f"""api /api/events --json '{{"topic": "jobs", "type": "{kind}", "source": "ada"}}'""")
        damage(four, "victim")
        assert four.execute("sudo systemctl restart hypha").returncode != 0
        four.until("journalctl -u hypha -p warning | grep accept-loss")
        follow(four, "--accept-loss")
        four.until("hypha health")
        follow(four, "-delete")
        join([four], key)
        for machine in nodes:
            follow(machine, "cluster-size = 4")
        data.check("added", nodes)

        def manage_keys(fragment: str) -> str:
            return "rm -rf .config/hypha\n" + documented(KEYS, "export HYPHA_DATA") + documented(KEYS, fragment)
        one.run(manage_keys("hypha key rotate\n"), "root")
        for machine in nodes:
            machine.until(f"sudo hypha key show --data /var/lib/hypha | grep -vF {key}")
        one.run(manage_keys("hypha key drop"), "root")
        data.check("rotated", nodes)
        log_in_remotely(four, one)

        three.power_off()
        three.boot()
        data.check("rebooted", nodes)

        damage(two, "added")
        follow(two, "data check")
        data.check("repaired", nodes)
        assert two.run("sudo ls /var/lib/hypha/quarantine")

        follow(two, "data backup")
        saved = two.execute("tar c /var/backups/hypha ~admin/hypha-keys.backup", "root").stdout
        assert two.run("sudo find /var/lib/hypha ! -user hypha") == ""
        two.run(documented(SERVICE, "data restore").replace(" --new-cluster", ""))
        data.check("replaced", nodes)
        del data.blobs["replaced"]  # It was written after the backup.

        lost = health(one)["cluster_id"]
        for machine in nodes:
            machine.destroy()
        nodes = nodes[:3]
        for machine in nodes:
            machine.boot()
            install(machine, old)
        one.run(MOUNT_VOLUME)
        one.run("tar x -C /", "root", saved)
        follow(one, "join =")
        follow(one, "data restore")
        join([two, three], key_of(one))
        follow(one, "hypha login")
        follow(one, "0.0.0.0:5443")
        data.check("restored", nodes)
        assert health(one)["cluster_id"] != lost

        def check_release(machine: Container, package, stage: str):
            follow(machine, "until hypha health", UPGRADES)
            assert health(machine)["version"] == release_of(package)
            data.check(stage, nodes)

        def upgrade(machine: Container, stage: str):
            state = "systemctl show -p MainPID hypha; cat /etc/hypha/hypha.conf"
            before = machine.run(state)
            machine.run("""echo 'APT::Get::ReInstall "true";' | sudo tee /etc/apt/apt.conf.d/again""")
            install(machine, new)
            assert machine.run(state) == before
            if first_version == "current":
                machine.run(CLAIM_NEXT_VERSION, "root")
            follow(machine, "systemctl restart", UPGRADES)
            check_release(machine, new, stage)

        log_in_remotely(two, one)
        upgrade(one, "tried")
        install(one, old, SERVICE)
        check_release(one, old, "abandoned")
        for machine in nodes:
            upgrade(machine, f"upgraded-{machine.name}")
        # A real release need not raise the cluster version.
        target = int(one.run(API + "api /metrics | grep ^hypha_cluster_version_supported").split()[-1])
        expected = "ready" if first_version == "current" or target > health(one)["cluster_version"] else "finished"
        assert follow(one, "hypha upgrade status", UPGRADES).startswith(expected)
        follow(one, "hypha upgrade finish", UPGRADES)
        for machine in nodes:
            machine.until(API + """api /api/cluster/upgrade | jq -e '.state == "finished"'""")
        follow(one, "systemctl restart", UPGRADES)
        data.check("finished", nodes)
        assert {health(machine)["cluster_version"] for machine in nodes} == {target}
        use_login(two)
        log_in_remotely(two, one)

        follow(three, "apt purge")
        three.run("sudo test -s /var/lib/hypha/keys && ! pgrep -x hypha")
        assert set(blocks(SERVICE)) <= {script for machine in (one, two, three, four) for script in machine.history}


def test_the_service_of_the_archive_has_a_certificate_for_every_address(tmp_path):
    with machines(image("bookworm"), tmp_path, 1) as [machine]:
        machine.copy(packages.build("archive", hypha_binary(), tmp_path / "archive"))
        machine.run(documented(INSTALL, "tar xf").splitlines()[0])
        follow(machine, "useradd", INSTALL)
        follow(machine, "hypha init")
        machine.run(documented(SERVICE, "0.0.0.0:5443").replace("0.0.0.0", "[::]"))
        machine.until("hypha health; curl -f 127.0.0.1:5000/authority.pem >ca.pem")
        for address, host in [("10.0.1.5/24", "10.0.1.5"), ("fd00::5/64", "[fd00::5]")]:
            subprocess.run(["ip", "-n", machine.network, "address", "add", address, "dev", "peers"], check=True)
            machine.until(f"curl -fsS --cacert ca.pem 'https://{host}:5443/health'")

        assert not re.search("AF_NETLINK| info ", follow(machine, "journalctl", "operations/monitoring.md"))
        machine.run("sed -i 's/ AF_NETLINK//' /etc/systemd/system/hypha.service; systemctl daemon-reload; systemctl restart hypha", "root")
        machine.until("journalctl -u hypha -p warning | grep AF_NETLINK")

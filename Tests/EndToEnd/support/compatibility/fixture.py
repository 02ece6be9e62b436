"""Runs the current binary on the fixtures of a release.

The fixtures are one archive, because git keeps neither modes nor empty folders. Every process gets the clock of the recording, so
nothing in them ever expires.

| file | contents |
|---|---|
| `a`, `b` | The data directories of a cluster, after SIGKILL. `a` has snapshots, and `b` has merged those of a peer. |
| `plain` | The directory of a single node without a key, whose records and blobs are not encrypted. |
| `rekeyed` | The directory of a single node after a revocation, a rotation and `--replace-keys`. |
| `backup`, `keys`, `export.ndjson` | A backup of `a`, its keys and its export. |
| `openapi.json` | The description of the API. |
| `workflows.py` | The program whose functions are waiting. |
| `manifest.json` | The time, credentials, responses and expected outcomes. |
"""

import hashlib
import json
import re
import subprocess
import sys
import time
from pathlib import Path

from cryptography import x509

from support.access import bearer
from support.cluster import SUITE, Node, clean_environment, hypha_binary, poll
from support.commands import succeeded
from support.durable import copy_like_a_disk_image
from support.world import DAY, World, respond, settle

FOLDER = SUITE / "releases"
SUFFIX = ".tar.xz"
# Fields that depend on the time or on the reachable members, or are text for people.
VOLATILE = re.compile(r"(attention_queue\[\d+\]\.priority|\.decided_by|\.unavailable|\.why)$")


def archives() -> dict[str, Path]:
    """By name: that of a release, or `OLD-in-NEW` for its cluster after the upgrades to a later one."""
    return {path.name.removesuffix(SUFFIX): path for path in sorted(FOLDER.glob("*" + SUFFIX))}


class Past(World):
    """A cluster whose clocks start at an earlier Unix time. Its requests carry `token`."""

    def __init__(self, directory: Path, at: int, token: str = ""):
        directory.mkdir(exist_ok=True)
        super().__init__(directory, "lan")
        self.offset, self.jumped, self.token = at - int(time.time()), 0, token

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        for node in self:
            if node.running:
                node.kill()
            if kind:
                print(f"--- log of {node.name}\n{node.log(12)}")
        self.stop()

    def now(self) -> int:
        return int(time.time()) + self.offset + self.jumped + 1

    def jump(self, seconds: int):
        self.jumped += seconds
        super().jump(seconds)

    def machine(self, name: str, *extra: str, durable: bool = True) -> Node:
        node = super().machine(name, *extra, durable=durable)
        self.skew(node, self.offset)
        node.session.headers.update(bearer(self.token) if self.token else {})
        return node

    def run(self, *command, **variables: str) -> str:
        """Runs a program with the clock and the URL of the first node."""
        wrap = self[0].command[:self[0].command.index(hypha_binary())]
        return succeeded(subprocess.run([*wrap, *command], capture_output=True, text=True, timeout=180, stdin=subprocess.DEVNULL,
                                        env=clean_environment(HYPHA_NODES=self[0].url, **variables)))

    def hypha(self, *arguments) -> str:
        return self.run(hypha_binary(), *arguments).strip()

    def operate(self, *arguments) -> str:
        return self.hypha(*arguments, "--data", self[0].data)

    def replace_key(self):
        """Rotates the cluster key, and drops the old one."""
        [old] = self[0].get("/api/cluster/keys").json()
        self.operate("key", "rotate")
        poll(lambda: [self.operate("key", "drop", old["id"])], 30, "the old key is dropped", every=0.5)
        self.log_in()

    def log_in(self):
        """Uses the operator's token for the current key of the first node."""
        self.token = self.operate("key", "show", "--token")
        for node in self:
            node.session.headers.update(bearer(self.token))

    def start_with_key(self, key: str, *flags: str):
        """Starts or restarts the only node. The key and the flags apply to this start alone."""
        [node], file = self, self.directory / "given.key"
        if node.running:
            node.kill()
        file.write_text(key)
        node.session.headers.pop("Authorization", None)
        usual = node.command
        node.command = [*usual, "--key-file", str(file), *flags]
        poll(node.start().alive, 30, f"{node.name} serves")
        node.command = usual
        self.log_in()
        settle([node])


def observe(node: Node, request: dict) -> dict:
    """The parts of a response that later releases must keep."""
    reply = respond(node, request["method"], request["path"], request["body"], request["headers"])
    if not reply.ok:
        return {"status": reply.status_code, "code": reply.json()["code"]}
    if request["path"].startswith("/api/blobs/"):
        return {"status": reply.status_code, "type": reply.headers["Content-Type"], "sha256": hashlib.sha256(reply.content).hexdigest()}
    body = reply.json()
    if request["path"].startswith("/api/budgets/"):
        # The split depends on the members that the node reaches.
        body["tokens_left"] += body.pop("tokens_unavailable")
    return {"status": reply.status_code, "body": body}


def authority(node: Node) -> list[str]:
    """The subjects and keys of the cluster's certificate authorities, which clients trust."""
    return [f"{one.subject.rfc4514_string()} {x509.SubjectKeyIdentifier.from_public_key(one.public_key()).digest.hex()}"
            for one in x509.load_pem_x509_certificates(node.get("/authority.pem").content)]


def differences(old, new, at: str = "") -> list[str]:
    """Where a JSON value differs from an earlier one, other than by added fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        return [found for name in old if not VOLATILE.search(f"{at}.{name}")
                for found in (differences(old[name], new[name], f"{at}.{name}") if name in new else [f"{at}.{name} is missing"])]
    if isinstance(old, list) and isinstance(new, list):
        if len(old) != len(new):
            return [f"{at} has {len(new)} items instead of {len(old)}"]
        return [found for index, pair in enumerate(zip(old, new)) for found in differences(*pair, f"{at}[{index}]")]
    return [] if old == new and isinstance(old, bool) == isinstance(new, bool) else [f"{at} is {new!r:.200} instead of {old!r:.200}"]


class Fixture:
    def __init__(self, folder: Path):
        self.folder, self.manifest = folder, json.loads((folder / "manifest.json").read_text())

    @staticmethod
    def unpack(archive: Path, folder: Path) -> "Fixture":
        folder.mkdir(exist_ok=True)
        subprocess.run(["tar", "-xpJf", archive, "--no-same-owner", "-C", folder], check=True)
        return Fixture(folder)

    def pack(self, archive: Path):
        (self.folder / "manifest.json").write_text(json.dumps(self.manifest, indent=1))
        subprocess.run(["tar", "-cSf", archive, "-I", "xz -8", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mtime=@0",
                        "-C", self.folder, "."], check=True)

    def world(self, directory: Path) -> Past:
        return Past(directory, self.manifest["time"], self.manifest["token"])

    def start(self, world: Past):
        """Starts both nodes on copies of their directories. They are cut off, so that neither can repair the other."""
        for name in "ab":
            copy_like_a_disk_image(self.folder / name, world.machine(name).data)
        world.separate(*([node] for node in world))
        for node in world:
            assert "intact" in world.hypha("data", "check", node.data)
            poll(node.start().alive, 30, f"{node.name} serves")

    def start_plain(self, world: Past) -> Node:
        copy_like_a_disk_image(self.folder / "plain", world.machine("plain").data)
        settle([world[0].start()])
        return world[0]

    def start_rekeyed(self, world: Past) -> Node:
        copy_like_a_disk_image(self.folder / "rekeyed", world.machine("rekeyed").data)
        world.log_in()
        settle([world[0].start()])
        return world[0]

    def upgrade(self, world: Past):
        world.heal()
        settle(world.nodes)
        world.operate("upgrade", "finish")
        settle(world.nodes)

    def check_responses(self, node: Node, group: str = "reads"):
        found = [line for request in self.manifest[group] for line in differences(request["response"], observe(node, request), request["path"] + " ")]
        assert not found, f"{len(found)} responses of {node.name} have changed:\n" + "\n".join(found[:40])

    def finish_workflows(self, world: Past) -> dict:
        world.jump(2 * DAY)
        settle(world.nodes)
        return json.loads(world.run(sys.executable, self.folder / "workflows.py", "finish", HYPHA_TOKEN=world.token))

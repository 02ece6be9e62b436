"""Debian machines with a real systemd, as containers. Requires root and debootstrap.

Each has its own process, mount, network, cgroup, UTS and IPC namespaces, its own /dev, and a read-only /sys and /proc/sys. Its
mounts exist only in its namespace, so deleting its folder cannot reach the host's files. Its network leads only to the others.
"""

import contextlib
import fcntl
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from programs import pages
from support import netns
from support.cluster import ROOT, SUITE, poll

IMAGES = Path(os.environ.get("HYPHA_IMAGES", ROOT / ".build/images"))
PACKAGES = ["systemd", "dbus", "sudo", "curl", "jq", "procps", "xz-utils"]
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LC_ALL": "C.UTF-8", "container": "hypha-test"}
# The capabilities that act on the whole kernel, whatever the namespace.
CONFINED = ["setpriv", "--bounding-set=-sys_module,-sys_time,-sys_boot,-sys_rawio,-sys_tty_config,-syslog,-audit_control,-audit_read,"
            "-mac_admin,-mac_override,-wake_alarm,-block_suspend"]
PREPARE = """
useradd --create-home --shell /bin/bash --groups systemd-journal admin
echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin
echo 'APT::Get::Assume-Yes "true";' >/etc/apt/apt.conf.d/yes
systemctl mask timers.target getty.target systemd-binfmt systemd-sysctl systemd-modules-load systemd-pstore e2scrub_reap
rm -rf /var/lib/apt/lists/* /var/cache/apt/archives/*.deb /var/lib/dbus/machine-id
truncate --size 0 /etc/machine-id /etc/resolv.conf /etc/apt/sources.list
"""


def image(suite: str, *packages: str) -> Path:
    """The root directory of a Debian release. It is installed once, and kept for later runs."""
    netns.require()
    if not shutil.which("debootstrap"):
        assert not os.environ.get("HYPHA_REQUIRE_NAMESPACES"), "debootstrap is missing: apt-get install debootstrap"
        pytest.skip("debootstrap is missing")
    path = IMAGES / "+".join([suite, *packages])
    IMAGES.mkdir(parents=True, exist_ok=True)
    with open(IMAGES / "lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not path.exists():
            with tempfile.TemporaryDirectory(dir=IMAGES) as folder:
                isolated, root = ["unshare", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"], Path(folder, "root")
                include = "--include=" + ",".join([*PACKAGES, *packages])
                subprocess.run([*isolated, "debootstrap", "--variant=minbase", include, suite, root], check=True, timeout=3600)
                subprocess.run([*isolated, "chroot", root, "sh", "-ec", PREPARE], check=True, timeout=300)
                root.rename(path)
    return path


def blocks(page: str) -> list[str]:
    return [step.text for step in pages.parse((ROOT / "docs" / page).read_text()) if step.kind == "sh"]


def documented(page: str, fragment: str) -> str:
    """The commands of the only block of a page that contains `fragment`."""
    found = {text for text in blocks(page) if fragment in text}
    assert len(found) == 1, f"{page} has {len(found)} blocks with {fragment!r}"
    return found.pop()


class Container:
    def __init__(self, root: Path, folder: Path, network: str):
        self.root, self.folder, self.network, self.name = root, folder, network, folder.name
        hierarchy = re.search(r"^\S+ (\S+) cgroup2 ", Path("/proc/mounts").read_text(), re.M)
        assert hierarchy, "systemd needs a mounted cgroup2 file system"
        own = re.search(r"^0::/(.*)", Path("/proc/self/cgroup").read_text(), re.M)[1]
        self.cgroup = Path(hierarchy[1], own, network)
        self.process: subprocess.Popen | None = None
        self.history: list[str] = []

    def boot(self):
        self.folder.mkdir(exist_ok=True)
        self.cgroup.mkdir()
        self.process = subprocess.Popen(
            ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', self.cgroup,
             "setpriv", "--pdeathsig", "KILL", "nsenter", f"--net=/run/netns/{self.network}",
             "unshare", "--pid", "--mount", "--cgroup", "--uts", "--ipc", "--propagation", "private", "--fork", "--kill-child",
             "bash", SUITE / "programs/boot.sh", self.root, self.folder, self.name, *CONFINED, "/lib/systemd/systemd"],
            env=ENVIRONMENT, stdin=subprocess.DEVNULL, start_new_session=True)

        def init():
            # No command may enter before the root has changed, because it would see the host's files.
            pids = (self.cgroup / "init.scope/cgroup.procs").read_text().split()
            return next((pid for pid in pids if re.search(r"^NSpid:.*\t1$", Path(f"/proc/{pid}/status").read_text(), re.M)), None)
        self.pid = poll(init, 60, f"systemd starts on {self.name}")
        self.until("systemctl is-active multi-user.target")
        self.run("test ! -w /proc/sys/kernel/panic && test ! -w /sys/kernel", user="root")

    def power_off(self):
        if not self.process:
            return
        (self.cgroup / "cgroup.kill").write_text("1")
        self.process.wait(60)
        self.process = None
        poll(lambda: "populated 0" in (self.cgroup / "cgroup.events").read_text(), 60, f"the processes of {self.name} end")
        for path, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(path)

    def destroy(self):
        self.power_off()
        shutil.rmtree(self.folder, ignore_errors=True)

    def execute(self, script: str, user: str = "admin", stdin: bytes = b"") -> subprocess.CompletedProcess:
        assert self.process and self.process.poll() is None, f"{self.name} is not running"
        self.history.append(script)
        return subprocess.run(
            ["nsenter", "--target", self.pid, "--pid", "--mount", "--net", "--cgroup", "--uts", "--ipc", *CONFINED,
             "--reuid", user, "--regid", user, "--init-groups", "--reset-env", "timeout", "300", "bash", "-eo", "pipefail", "-c", f"cd\n{script}"],
            env=ENVIRONMENT, input=stdin, capture_output=True, timeout=330, start_new_session=True)

    def run(self, script: str, user: str = "admin", stdin: bytes = b"") -> str:
        """Runs commands in the home directory of a user, and returns their output. All must succeed."""
        done = self.execute(script, user, stdin)
        assert done.returncode == 0, f"{self.name}: exit code {done.returncode} of\n{script}\n{(done.stdout + done.stderr).decode()[-3_000:]}"
        return done.stdout.decode().strip()

    def until(self, script: str, user: str = "admin"):
        poll(lambda: self.run(script, user) is not None, 120, script, every=0.5)

    def copy(self, file: Path, folder: str = "."):
        self.run(f"mkdir -p {folder}; cat >{folder}/{file.name}", stdin=file.read_bytes())


@contextlib.contextmanager
def machines(root: Path, folder: Path, count: int):
    """Running containers with the names and addresses of the guides: node-1 is 10.0.0.5."""
    hosts = netns.Hosts(count)
    hosts.peer_addresses = [f"10.0.0.{5 + index}" for index in range(count)]
    with hosts, contextlib.ExitStack() as stack:
        containers = [Container(root, folder / f"node-{index + 1}", name) for index, name in enumerate(hosts.names)]
        for container in containers:
            netns.ip("-n", container.network, "link", "del", "clients")
            stack.callback(container.destroy)
            container.boot()
        try:
            yield containers
        except Exception:
            for container in filter(lambda container: container.process, containers):
                print(container.execute("journalctl -n 30 -u hypha -u docker").stdout.decode())
            raise

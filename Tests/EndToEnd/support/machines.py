"""Nodes on a LAN of network namespaces, and clients that log in to them over TLS."""

import json
import re
import signal
import subprocess

import pytest
import requests

from support import netns
from support.callers import operator_token
from support.cluster import Process, clean_environment, hypha_binary, poll


class Machine(Process):
    """A host whose node serves clients only on its loopback. Commands run in the same namespace."""

    def __init__(self, hosts, index: int, directory, *arguments: str, key: str | None = None, profile: str = "fast"):
        self.namespace, self.wrap, self.data = hosts.names[index], hosts.on(index), directory / f"m{index}"
        self.key, self.address = key, hosts.peer_addresses[index]
        command = [*self.wrap, hypha_binary(), "serve", "--name", f"m{index}", "--profile", profile,
                   "--data", str(self.data), *arguments]
        super().__init__(f"m{index}", command, directory / f"m{index}.log")

    def start(self):
        with open(self.log_path, "ab") as log:
            variables = {"HYPHA_KEY": self.key} if self.key else {}
            self.child = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                          env=clean_environment(**variables))
        return self

    @property
    def token(self) -> str:
        """The operator's token for the key that the node uses now; empty if it has none."""
        file = self.data / "keys"
        return operator_token(re.search(r"hyk1_\S+", file.read_text())[0]) if file.exists() else ""

    def hypha(self, *arguments: str, token: str | None = None) -> str:
        variables = clean_environment(HYPHA_TOKEN=self.token if token is None else token)
        done = subprocess.run([*self.wrap, hypha_binary(), *arguments], capture_output=True, text=True, timeout=30,
                              stdin=subprocess.DEVNULL, env=variables)
        assert done.returncode == 0, f"{arguments}: {done.stderr}\n{self.log(20)}"
        return done.stdout

    def operate(self, *arguments: str) -> str:
        return self.hypha(*arguments, "--data", str(self.data), token="")

    def request(self, method: str, path: str, **options) -> requests.Response:
        with netns.inside(self.namespace), requests.Session() as session:
            session.trust_env = False
            if path != "/health" and self.token:
                session.headers["Authorization"] = f"Bearer {self.token}"
            return session.request(method, f"http://127.0.0.1:5000{path}", timeout=20, **options)

    def health(self) -> dict:
        return self.request("GET", "/health").json()

    def found(self):
        """Runs `hypha init` as soon as the node responds, and waits until it serves."""
        poll(self.health, 20, f"{self.name} responds")
        self.operate("init")
        wait_healthy(self)

    def members(self) -> dict[str, dict]:
        try:
            cluster = json.loads(self.hypha("members", "--json"))
        except AssertionError:
            return {}
        return {member["name"]: member for member in cluster["members"] if member["state"] == "alive"}

    def sees(self, *machines) -> bool:
        return set(self.members()) == {machine.name for machine in machines}

    def metric(self, name: str) -> float:
        text = self.request("GET", "/metrics").text
        return sum(float(line.split()[-1]) for line in text.splitlines() if line.startswith(name))


def wait_healthy(*machines: Machine):
    for machine in machines:
        poll(lambda: machine.health()["status"] == "ok", 20, f"{machine.name} serves")


@pytest.fixture
def lan_hosts():
    """Four hosts in network namespaces. The test has an address on the network of their peers."""
    netns.require()
    with netns.Hosts(4) as hosts, hosts.inside_hub():
        netns.ip("addr", "add", "198.18.0.254/24", "dev", "peers")
        yield hosts


@pytest.fixture
def machines(lan_hosts, tmp_path):
    """Makes machines that end with the test: `machines(0, "--lan")`.

    A machine without a key, `--join` and `--cluster-size` is the first of its cluster, and gets `hypha init`.
    """
    made = []

    def make(index: int, *arguments: str, key: str | None = None, profile: str = "fast") -> Machine:
        made.append(Machine(lan_hosts, index, tmp_path, *arguments, key=key, profile=profile))
        machine = made[-1].start()
        if not key and not {"--join", "--cluster-size"} & set(arguments):
            machine.found()
        return machine

    yield make
    for machine in made:
        if machine.running:
            machine.child.send_signal(signal.SIGTERM)
    for machine in made:
        if machine.child:
            machine.child.wait(10)


PORT = 5443


@pytest.fixture
def edge(machines):
    """A node that serves plain HTTP on its loopback and TLS on the network. The test runs on another host."""
    address = f"198.18.0.1:{PORT}"
    node = machines(0, "--lan", "--http", f"127.0.0.1:5000,{address}", "--nats", "198.18.0.1:4222")
    node.url = f"https://{address}"
    return node


def environment(home, **variables: str) -> dict[str, str]:
    return clean_environment(HOME=str(home), XDG_CONFIG_HOME="", **variables) | {"XDG_CONFIG_HOME": str(home / ".config")}


def log_in(edge, home, name: str = "ada") -> dict[str, str]:
    """Logs in with a new token, and returns the variables that `hypha env` prints."""
    token = edge.operate("token", "create", name).strip()
    done = subprocess.run([hypha_binary(), "login", edge.url], env=environment(home, HYPHA_TOKEN=token),
                          capture_output=True, text=True, timeout=20)
    assert done.returncode == 0 and f"logged in as {name}" in done.stdout, done.stderr
    lines = subprocess.run([hypha_binary(), "env"], env=environment(home), capture_output=True, text=True).stdout
    return dict(line.removeprefix("export ").split("=", 1) for line in lines.splitlines())


def run(arguments: list[str], variables: dict[str, str]) -> str:
    done = subprocess.run(arguments, env=clean_environment(**variables), capture_output=True, text=True, timeout=20)
    assert done.returncode == 0, done.stderr
    return done.stdout

"""A drill: an operator follows "Evict a machine" in docs/operations/keys.md, on three nodes with a key, TLS and disks."""

import contextlib
import json
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from support.callers import Client, Secured, event, operator_token
from support.cluster import clean_environment, free_ports, poll
from support.commands import hypha, succeeded
from support.folders import Folder, runner_token_commands

AGENT = """
import sys
from hypha_cluster import Client

with Client() as client:
    client.request("PUT", f"/api/context/drill/{sys.argv[1]}", {"value": 1})
"""
TICK = {"steps": [{"id": "a", "wait": {"for_ms": 1}}]}


class Machine:
    """A client's machine, which has its own saved login."""

    def __init__(self, directory, url: str, token: str = ""):
        self.directory, self.url, self.token = directory, url, token

    def run(self, *arguments: str, **variables: str) -> subprocess.CompletedProcess:
        return hypha(*arguments, XDG_CONFIG_HOME=str(self.directory), HYPHA_NODES=self.url, **variables)

    def output(self, *arguments: str) -> str:
        return succeeded(self.run(*arguments)).strip()

    def log_in(self, *flags: str) -> "Machine":
        succeeded(self.run("login", self.url, *flags, HYPHA_TOKEN=self.token))
        return self

    @property
    def variables(self) -> dict[str, str]:
        return json.loads(self.output("env", "--json"))

    def agent_works(self) -> bool:
        program = [sys.executable, "-c", AGENT, self.directory.name]
        return subprocess.run(program, env=clean_environment(**self.variables), timeout=90).returncode == 0


def cut_off(node, *others):
    node.child.stdin.write(f"cut-off {' '.join(other.gossip_address for other in others)}\n".encode())
    node.child.stdin.flush()


def token_id(token: str) -> str:
    return token.split("_")[1]


def mint(client: Client, subject: str) -> str:
    """Creates an operator's token, as the thief does."""
    body = {"subject": subject, "roles": ["operator"]}
    return poll(lambda: client.ok("POST", "/api/access/tokens", body), 30, f"{client.node.name} issues {subject}")["token"]


def plant_schedule(client: Client, name: str):
    client.ok("PUT", f"/api/workflows/{name}", TICK)
    client.ok("PUT", f"/api/schedules/{name}", {"workflow": name, "every_ms": 1_000})


@pytest.fixture
def cluster(tmp_path):
    cluster = Secured(tmp_path, 3, flags=["--obey-stdin"], durable=True)
    for node in cluster:
        node.stdin, port = subprocess.PIPE, free_ports(1)
        node.secure_url = f"https://127.0.0.1:{port}"
        node.command += ["--http", f"0.0.0.0:{port}"]
    yield cluster.start()
    cluster.stop()


@contextlib.contextmanager
def runner(machine: Machine, name: str):
    files = {"greeter": "#!/bin/sh\necho hello"}
    folder = Folder(machine.directory / name, [SimpleNamespace(url=machine.url)], files=files, **machine.variables)
    try:
        yield folder
    finally:
        folder.process.terminate()
        folder.process.wait(45)


def test_after_the_steps_for_a_stolen_machine_the_thief_is_out_and_honest_agents_work(cluster, tmp_path):
    first, absent, stolen = cluster
    leaked = operator_token(cluster.key)

    # The operator is logged in with an issued token, which the eviction ends too.
    admin = Machine(tmp_path / "admin", first.secure_url).log_in("--data", str(first.data))
    admin.output("tenant", "create", "acme")
    admin.token = admin.output("token", "create", "alice", "--role", "operator")
    in_tenant = succeeded(hypha("token", "create", "cy", "--tenant", "acme", "--node", first.url, HYPHA_KEY=cluster.key)).strip()
    ada, bob = (Machine(tmp_path / name, first.secure_url, admin.output("token", "create", name)).log_in() for name in ("ada", "bob"))
    set_role, create_token = runner_token_commands("host")
    admin.output(*set_role)
    host = Machine(tmp_path / "host", first.secure_url, admin.output(*create_token)).log_in()
    cy = Machine(tmp_path / "cy", absent.secure_url, in_tenant).log_in()
    on_stolen_machine = admin.output("token", "create", "worker", "--role", "operator")
    admin.log_in()
    plant_schedule(Client(first, ada.token), "adas")
    assert ada.agent_works() and bob.agent_works() and cy.agent_works()

    with runner(host, "before") as folder:
        assert folder.ask(first, "greeter", None) == "hello"

        # The thief has the key, the data directory and a token, and makes more tokens.
        stolen.kill()
        known = [on_stolen_machine, mint(Client(first, leaked), "metrics"), mint(Client(first, on_stolen_machine), "backup"),
                 mint(Client(first, leaked, "acme"), "cy"), mint(Client(first, leaked), "ada")]
        plant_schedule(Client(first, leaked), "with-key")
        Client(absent, known[2]).at(absent)

        # One honest node is cut off, and the thief's node joins it.
        cut_off(first, absent, stolen)
        cut_off(absent, first)
        stolen.command += ["--anonymous", "operator"]
        cut_off(stolen.start(), first)
        poll(lambda: first.reachable() == 1 and absent.reachable() == 2, 30, "the partition is noticed")
        unknown = [mint(Client(absent, leaked), "early"), mint(Client(stolen, leaked), "own")]

        # Steps 1 and 2.
        assert stolen.name in admin.output("members")
        evict = "key", "rotate", "--evict", stolen.name, "--force"
        listed = admin.output(*evict, "--dry-run")
        assert all(token_id(token) in listed for token in [*known, ada.token, host.token, cy.token])
        done = admin.run(*evict, "--keep", ",".join(token_id(machine.token) for machine in (ada, cy, host)))
        key, fingerprint = succeeded(done).split()[-1], re.search(r"--fingerprint (\w+)", done.stdout)[1]
        assert f"not confirmed by {absent.name};" in done.stderr
        assert admin.run("token", "list").returncode == 1
        admin.log_in("--data", str(first.data))

    # The thief continues on the other side, and obtains another key there.
    unknown += [mint(Client(absent, leaked), "late"), mint(Client(absent, known[1]), "late-child"),
                mint(Client(absent, leaked, "acme"), "late-in-tenant"), mint(Client(stolen, leaked), "late-own")]
    plant_schedule(Client(stolen, None), "anonymous")
    plant_schedule(Client(absent, unknown[0]), "with-token")
    for token in unknown:
        Client(absent, token).at(absent)
    poll(lambda: Client(absent, leaked).get("/api/schedules/anonymous").ok, 20, "the thief's schedule reaches the honest node")
    thiefs_key = Client(absent, leaked).ok("POST", "/api/cluster/keys")["key"]

    # Step 3.
    absent.end()
    cut_off(first)
    cluster.key_file.write_text(key)
    cluster.use_key(key)
    absent.start()
    for node in first, absent:
        poll(lambda: node.is_ready(2), 60, f"{node.name} reaches the other honest node")

    # Step 4: the kept tokens need the new fingerprint, and the others are created again.
    bob.token = admin.output("token", "create", "bob")
    bob.log_in()
    for machine in ada, cy, host:
        machine.log_in("--fingerprint", fingerprint)

    def check(run: str):
        for node in first, absent:
            for tenant, subject in [(None, "late-own"), ("acme", "late-in-tenant")]:
                poll(lambda: subject in Client(node, cluster.operator.token, tenant).get("/api/access/tokens").text, 30, "the data is merged")
            for token in [leaked, operator_token(thiefs_key), admin.token, *known, *unknown]:
                poll(lambda: Client(node, token).get("/api/access/me").status_code != 503, 30, f"{node.name} decides")
                assert Client(node, token).get("/api/access/me").status_code == 401, token
            for name in "with-key", "with-token", "anonymous":
                poll(lambda: node.get(f"/api/schedules/{name}").json().get("stopped"), 30, f"the schedule {name} stops")
            assert not node.get("/api/schedules/adas").json().get("stopped")
        assert ada.agent_works() and bob.agent_works() and cy.agent_works()
        with runner(host, run) as folder:
            assert folder.ask(absent, "greeter", None, wait_ms=30_000) == "hello"

    check("after")
    for node in first, absent:
        node.kill()
    for node in first.start(), absent.start():
        poll(lambda: node.is_ready(2), 60, f"{node.name} is back")
    check("restarted")

    first.emit(event("news", "after the eviction"))
    poll(lambda: "after the eviction" in absent.get("/api/events/topic/news").text, 20, "the honest nodes replicate")
    assert "after the eviction" not in Client(stolen, leaked).get("/api/events/topic/news").text
    assert key not in (stolen.data / "keys").read_text()

"""`hypha cluster` and `hypha serve` keep their data without being told to (docs/operations/durability.md)."""

import contextlib
import signal
import subprocess

import pytest
import requests

from support.cluster import clean_environment, free_ports, hypha_binary, poll
from support.commands import hypha


class Site:
    """Runs one command again and again, on the same ports."""

    def __init__(self, command: str, folder):
        self.folder, http, gossip = folder, free_ports(2), free_ports(2)
        self.url = f"http://127.0.0.1:{http}"
        self.arguments = {
            "cluster": ["cluster", "--nodes", "2", "--http-port", str(http), "--gossip-port", str(gossip), "--nats-port", str(free_ports(2))],
            "serve": ["serve", "--http", f"127.0.0.1:{http}", "--gossip", f"127.0.0.1:{gossip}"],
        }[command]

    @contextlib.contextmanager
    def running(self, *flags: str, folder=None):
        log = self.folder / "output"
        with open(log, "w") as output:
            child = subprocess.Popen([hypha_binary(), *self.arguments, *flags], cwd=folder or self.folder, env=clean_environment(),
                                     stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        try:
            poll(lambda: ("ready:" if "cluster" in self.arguments else "its data is") in log.read_text(), 60, "it has started")
            poll(lambda: requests.get(f"{self.url}/health", timeout=10).ok, 30, "it serves")
            yield log.read_text()
        finally:
            child.send_signal(signal.SIGINT)
            assert child.wait(20) == 0

    def remember(self):
        assert requests.put(f"{self.url}/api/context/global/goal", json={"value": "ship"}, timeout=10).ok

    def remembers(self) -> bool:
        return {200: True, 404: False}[requests.get(f"{self.url}/api/context/global/goal", timeout=10).status_code]


@pytest.fixture(params=["cluster", "serve"])
def site(request, tmp_path):
    return Site(request.param, tmp_path)


def test_the_same_command_in_the_same_folder_finds_its_data_until_it_starts_afresh(site, tmp_path, state_home):
    with site.running() as output:
        assert str(state_home / "hypha") in output
        site.remember()
    (other := tmp_path / "other").mkdir()
    for flags, folder in ([], other), (["--memory"], None):
        with site.running(*flags, folder=folder):
            assert not site.remembers()
    with site.running():
        assert site.remembers()
    with site.running("--fresh"):
        assert not site.remembers()


def test_starting_afresh_deletes_nothing_that_is_in_use(tmp_path, monkeypatch):
    site = Site("serve", tmp_path)
    monkeypatch.chdir(tmp_path)
    with site.running():
        site.remember()
        refused = hypha(*site.arguments, "--fresh")
        assert refused.returncode == 1 and "stop it before" in refused.stderr
    with site.running():
        assert site.remembers()


def test_a_node_that_joins_on_loopback_stays_in_memory(one, tmp_path, state_home):
    with Site("serve", tmp_path).running("--join", one.gossip_address, "--profile", "fast", "--name", "guest") as output:
        assert "only in memory" in output and not state_home.exists()


def test_a_process_without_a_home_is_told_what_to_do():
    refused = hypha("serve", "--http", "127.0.0.1:0", "--gossip", "127.0.0.1:0", HOME="", XDG_STATE_HOME="")
    assert refused.returncode == 1 and "--data" in refused.stderr and "--memory" in refused.stderr

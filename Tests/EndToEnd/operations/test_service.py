"""A node as a system service: notifications to the service manager, SIGHUP, and resource limits."""

import contextlib
import os
import pty
import resource
import signal
import socket
import subprocess

import requests

from support.cluster import LOOPBACK, clean_environment, free_ports, hypha_binary, poll
from support.rawsocket import Wire, request


class Service:
    """Runs `hypha serve` with more control over its environment and limits than `Node` offers."""

    def __init__(self, folder, *flags: str, limits=None, **variables: str):
        self.http, self.gossip, self.log = free_ports(1), free_ports(1), folder / "service.log"
        self.url = f"http://{LOOPBACK}:{self.http}"
        command = [hypha_binary(), "serve", "--name", "s", "--http", f"{LOOPBACK}:{self.http}", "--gossip",
                   f"{LOOPBACK}:{self.gossip}", "--profile", "fast", *flags]
        with open(self.log, "ab") as log:
            self.child = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                                          env=clean_environment(**variables), preexec_fn=limits)

    def __enter__(self):
        poll(lambda: requests.get(self.url + "/health", timeout=2).status_code == 200, 20, "it serves")
        return self

    def __exit__(self, *_):
        self.child.terminate()
        assert self.child.wait(10) == 0, self.output()

    def output(self) -> str:
        return self.log.read_text()


def test_the_service_manager_is_notified_of_readiness_reload_and_stop(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        manager.settimeout(10)

        def wait_for_notification(word: bytes) -> bytes:
            while word not in (notification := manager.recv(4_096)):
                assert notification == b"WATCHDOG=1", notification
            return notification

        with Service(tmp_path, NOTIFY_SOCKET=str(tmp_path / "notify"), WATCHDOG_USEC="200000") as service:
            wait_for_notification(b"READY=1")
            assert [manager.recv(99) for _ in range(3)] == [b"WATCHDOG=1"] * 3
            service.child.send_signal(signal.SIGHUP)
            assert b"MONOTONIC_USEC=" in wait_for_notification(b"RELOADING=1")
            wait_for_notification(b"READY=1")
        wait_for_notification(b"STOPPING=1")


def test_sighup_reloads_the_settings_and_reopens_the_log(tmp_path):
    config, log = tmp_path / "node.conf", tmp_path / "node.log"
    # Editors on Windows begin a file with a byte order mark.
    config.write_text("\ufefflog-level = warning\n")
    with Service(tmp_path, "--config", str(config), "--log-file", str(log)) as service:
        log.rename(tmp_path / "old.log")
        config.write_text(f"log-level = info\norigin = http://page.test\ndecay = 0.5\njoin = {LOOPBACK}:9\n")
        assert requests.get(service.url + "/health", headers={"Origin": "http://page.test"}).status_code == 403
        service.child.send_signal(signal.SIGHUP)
        notification = poll(lambda: log.exists() and "after a restart" in (text := log.read_text()) and text, 10, "a line")
        assert "reloaded the settings" in notification and "--decay: the new value takes effect after a restart" in notification, notification
        assert requests.get(service.url + "/health", headers={"Origin": "http://page.test"}).status_code == 200
        poll(lambda: f"cannot join at {LOOPBACK}:9" in log.read_text(), 20, "it tries the new seed")
        config.write_text("log-level = loud\n")
        service.child.send_signal(signal.SIGHUP)
        poll(lambda: "the settings were not reloaded" in log.read_text(), 10, "the invalid settings are reported")
    assert "leaving the cluster" in log.read_text()


def starting_service(folder):
    """A node that is held in its start, and the pipe from which it waits for its key."""
    os.mkfifo(path := folder / "key")
    service = Service(folder, "--key-file", str(path))

    def writer():
        with contextlib.suppress(OSError):
            return os.open(path, os.O_WRONLY | os.O_NONBLOCK)

    return service, os.fdopen(poll(writer, 20, "the node opens its key file"), "wb")


def test_sigterm_during_the_start_is_a_clean_stop(tmp_path):
    service, pipe = starting_service(tmp_path)
    with pipe:
        service.child.terminate()
        assert service.child.wait(10) == 0, service.output()


def test_sighup_during_the_start_reloads_afterwards(tmp_path):
    service, pipe = starting_service(tmp_path)
    with pipe:
        service.child.send_signal(signal.SIGHUP)
        pipe.write(subprocess.check_output([hypha_binary(), "key", "new"]))
    with service:
        poll(lambda: "reloaded the settings" in service.output(), 10, "the reload")


def test_a_closed_terminal_makes_the_node_leave_gracefully(one, tmp_path):
    """Entries that the node had not yet sent to its peers are not lost."""
    http, gossip = free_ports(1), free_ports(1)
    child, terminal = pty.fork()
    if child == 0:
        os.execve(hypha_binary(), ["hypha", "serve", "--name", "typed", "--http", f"{LOOPBACK}:{http}", "--gossip",
                                   f"{LOOPBACK}:{gossip}", "--profile", "fast", "--join", one.gossip_address],
                  clean_environment())
    url = f"http://{LOOPBACK}:{http}"
    poll(lambda: requests.get(url + "/health", timeout=2).status_code == 200, 20, "it has joined")
    event = {"topic": "a", "type": "b", "source": "c"}
    id = requests.post(url + "/api/events", json=event, timeout=5).json()["id"]
    os.close(terminal)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert one.get(f"/api/events/{id}").status_code == 200
    one.wait_for_output("typed", 5)


def test_health_checks_work_at_the_connection_limit(tmp_path):
    few = 64

    def limits():
        resource.setrlimit(resource.RLIMIT_NOFILE, (few, few))

    with Service(tmp_path, limits=limits) as service:
        wires = [Wire(LOOPBACK, service.http).send(request("GET", "/api/events")) for _ in range(few - few // 4)]
        poll(lambda: requests.get(service.url + "/metrics", timeout=5).status_code == 200, 5, "metrics")
        with Wire(LOOPBACK, service.http) as wire:
            wire.send(request("GET", "/api/events"))
            assert wire.response().status == 503
        [refusal] = [line for line in service.output().splitlines() if "open files is reached" in line]
        assert "LimitNOFILE" in refusal
        for wire in wires:
            wire.socket.close()
        poll(lambda: requests.get(service.url + "/api/events", timeout=5).status_code == 200, 10, "it serves again")


def test_the_reference_works_below_a_prefix(one):
    """The page and the OpenAPI document use relative URLs, so they work when a proxy serves the node at /hypha/."""
    page = one.get("/docs").text
    assert 'href="/' not in page and 'src="/' not in page
    assert one.get("/openapi.json").json()["servers"][0]["url"] == "."

"""Starts, kills and restarts real `hypha` processes, and sends them HTTP requests.

Ports are chosen at run time from below the kernel's ephemeral range, so a restarted node finds its ports still free.
Every wait polls a condition and has a timeout. A process appends to one log file across restarts, and pytest prints the
end of that file when a test fails (see conftest.py).
"""

import functools
import gc
import itertools
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import time
from pathlib import Path

import requests

SUITE = Path(__file__).resolve().parents[1]
PROGRAMS = SUITE / "programs"
ROOT = SUITE.parents[1]
LOOPBACK = "127.0.0.1"
# .ci/soak sets this variable. It selects the tests that are marked `soak`, and the full size of some others.
SOAK = os.environ.get("HYPHA_SOAK") == "1"


@functools.cache
def hypha_binary() -> str:
    """The program under test: HYPHA_BIN, else the release build of this checkout."""
    if named := os.environ.get("HYPHA_BIN"):
        return str(Path(named).resolve())
    shown = subprocess.run(
        ["swift", "build", "-c", "release", "--show-bin-path"], cwd=ROOT, capture_output=True, text=True, check=True
    )
    binary = Path(shown.stdout.strip()) / "hypha"
    assert binary.exists(), f"{binary} is not there; build it with `swift build -c release`, or set HYPHA_BIN"
    return str(binary)


def poll(condition, seconds: float, what: str, every: float | None = None):
    """Waits until `condition()` is true and returns its value; fails with the last value after `seconds`.

    An assertion or a refused connection inside the condition counts as "not yet" and is named in the failure.
    By default, the interval grows from 20 ms to 100 ms over two seconds, so that long waits take little CPU time.
    """
    began = time.monotonic()
    while True:
        try:
            last = condition()
            if last:
                return last
        except (AssertionError, requests.RequestException, OSError) as error:
            last = error
        if (waited := time.monotonic() - began) > seconds:
            raise AssertionError(f"not within {seconds} s: {what}; last seen: {last!r}")
        time.sleep(min(max(0.02, waited / 20), 0.1) if every is None else every)


def clean_environment(**variables: str) -> dict[str, str]:
    """This process's environment without the HYPHA_ variables, which a node would read as settings."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("HYPHA_")}
    return {**kept, **variables}


_given: set[int] = set()


def is_free(port: int, host: str = LOOPBACK) -> bool:
    """Whether the port can be bound for both TCP and UDP."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as tcp:
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            tcp.bind((host, port))
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
                udp.bind((host, port))
        return True
    except OSError:
        return False


def free_ports(count: int) -> int:
    """Reserves `count` consecutive free ports that no earlier call has returned, and returns the first."""
    low, high = (int(end) for end in os.environ.get("HYPHA_TEST_PORTS", "20000-29999").split("-"))
    # Each pytest-xdist worker gets its own range, so that two workers never pick the same free port.
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
    share = (high + 1 - low) // int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    low, high = low + worker * share, low + (worker + 1) * share - 1
    firsts = range(low, high + 2 - count)
    start = random.SystemRandom().randrange(len(firsts))
    for first in itertools.chain(firsts[start:], firsts[:start]):
        row = range(first, first + count)
        if not _given & set(row) and all(is_free(port) for port in row):
            _given.update(row)
            return first
    raise AssertionError(f"no {count} free ports from {low} to {high}; set HYPHA_TEST_PORTS=low-high to another range")


class Process:
    """A child process and its log file."""

    def __init__(self, name: str, command: list[str], log: Path):
        self.name, self.command, self.log_path = name, command, log
        self.child: subprocess.Popen | None = None
        self.started_at, self.stdin = 0, subprocess.DEVNULL

    def start(self):
        assert not self.running, f"{self.name} runs already"
        with open(self.log_path, "ab") as log:
            self.started_at = log.tell()
            log.write(f"--- {time.strftime('%H:%M:%S')} {' '.join(self.command)}\n".encode())
            log.flush()
            self.child = subprocess.Popen(
                self.arguments(), stdin=self.stdin, stdout=log, stderr=log, env=clean_environment()
            )
        return self

    def arguments(self) -> list[str]:
        return self.command

    @property
    def running(self) -> bool:
        return self.child is not None and self.child.poll() is None

    @property
    def pid(self) -> int:
        return self.child.pid

    def kill(self):
        """Sends SIGKILL, so the process can neither leave the cluster nor flush its files."""
        self.child.send_signal(signal.SIGKILL)
        self.child.wait(10)

    def log(self, lines: int = 80) -> str:
        """The last lines of the log."""
        text = self.log_path.read_text(errors="replace") if self.log_path.exists() else "(no log)"
        return "\n".join(text.splitlines()[-lines:])

    def output(self) -> str:
        """The output of the process since its last start."""
        with open(self.log_path, "rb") as log:
            log.seek(self.started_at)
            return log.read().decode(errors="replace").partition("\n")[2]

    def wait_for_output(self, text: str, seconds: float = 10) -> str:
        """Waits until `output()` contains the text, and returns the whole output."""
        try:
            poll(lambda: text in self.output(), seconds, text)
        except AssertionError:
            raise AssertionError(f"{self.name} did not say {text!r} within {seconds} s; it said:\n{self.output()}") from None
        return self.output()

    def refused(self, seconds: float = 20) -> str:
        """Waits until the process exits with code 1, and returns its output."""
        try:
            code = self.child.wait(seconds)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.name} was expected to end, and runs:\n{self.output()}") from None
        assert code == 1, f"{self.name} ended with {code}:\n{self.output()}"
        return self.output()

    def end(self):
        """Shuts the process down gracefully with SIGTERM, and asserts that it exits with code 0."""
        self.child.send_signal(signal.SIGTERM)
        assert self.child.wait(10) == 0, f"{self.name} ended with {self.child.returncode}:\n{self.log(20)}"


class Node(Process):
    """A `hypha serve` process and an HTTP session for its client port."""

    # The `host:port` of all nodes, whose responses schemas.py checks.
    addresses: set[str] = set()

    def __init__(self, name, host, http, gossip, join, profile, directory: Path, extra=(), wrap=(), gossip_host=None,
                 data: Path | None = None):
        self.host, self.http, self.gossip, self.data = host, http, gossip, data
        self.url = f"http://{host}:{http}"
        Node.addresses.add(f"{host}:{http}")
        self.ws_url = f"ws://{host}:{http}/ws"
        self.gossip_address = f"{gossip_host or host}:{gossip}"
        command = [*wrap, hypha_binary(), "serve", "--name", name, "--http", f"{host}:{http}"]
        for flag, value in ("--gossip", self.gossip_address), ("--profile", profile):
            if flag not in extra:
                command += [flag, value]
        if join:
            command += ["--join", ",".join(join)]
        if data:
            command += ["--data", str(data)]
        if {host, gossip_host or host} != {LOOPBACK}:
            command.append("--insecure")
        super().__init__(name, command + list(extra), directory / f"{name}.log")
        self.session = requests.Session()
        self.session.trust_env = False

    def arguments(self) -> list[str]:
        """A node without `--data` stays in memory. The previous release does so by default, and lacks the flag."""
        needs_flag = "--data" not in self.command and hypha_binary() in self.command
        return self.command + ["--memory"] * needs_flag

    def end(self):
        close_sessions([self])
        # No program can handle a signal before the system has loaded it.
        poll(lambda: not self.running or self.catches(signal.SIGTERM), 20, f"{self.name} is loaded")
        super().end()

    def catches(self, number: int) -> bool:
        """Whether the process handles or blocks a signal (proc_pid_status(5))."""
        lines = Path(f"/proc/{self.pid}/status").read_text().splitlines()
        return any(int(line.split()[1], 16) >> (number - 1) & 1 for line in lines if line.startswith(("SigCgt", "SigBlk")))

    def join(self, nodes) -> "Node":
        """Sets `--join` to the other nodes in `nodes`, for the next start. Without any, it removes the flag."""
        if "--join" in self.command:
            at = self.command.index("--join")
            del self.command[at : at + 2]
        if others := [node.gossip_address for node in nodes if node is not self]:
            self.command += ["--join", ",".join(others)]
        return self

    def wipe(self):
        """Deletes the data directory of a stopped node."""
        assert not self.running, f"{self.name} is still running"
        shutil.rmtree(self.data)

    def request(self, method: str, path: str, **options) -> requests.Response:
        return self.session.request(method, self.url + path, **{"timeout": 20, **options})

    def get(self, path: str, **options) -> requests.Response:
        return self.request("GET", path, **options)

    def post(self, path: str, body, **options) -> requests.Response:
        return self.request("POST", path, json=body, **options)

    def emit(self, event: dict, expected: int = 201) -> dict:
        """Posts an event, asserts the status, and returns the event from the response."""
        reply = self.post("/api/events", event)
        assert reply.status_code == expected, f"{self.name} returned {reply.status_code} {reply.text!r} to {event!r}"
        return reply.json()

    def pages(self, path: str, **options) -> list[list]:
        """All pages of a list."""
        found = []
        while path:
            reply = self.get(path, **options)
            assert reply.status_code == 200, f"{self.name} returned {reply.status_code} {reply.text!r}"
            found.append(reply.json())
            path = reply.links.get("next", {}).get("url")
        return found

    def events(self, page: int = 1_000) -> list[dict]:
        """Every stored event, newest first."""
        return [event for events in self.pages(f"/api/events?limit={page}") for event in events]

    def reachable(self) -> int:
        return self.get("/api/cluster", timeout=2).json()["reachable"]

    def metric(self, name: str) -> float:
        lines = self.get("/metrics").text.splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))

    def is_ready(self, peers: int) -> bool:
        return self.get("/health", timeout=2).status_code == 200 and self.reachable() == peers

    def alive(self) -> bool:
        """Whether the process is running and /health returns 200."""
        return self.running and self.get("/health", timeout=5).status_code == 200

    def status(self) -> str:
        return self.get("/health", timeout=5).json()["status"]

    def found(self) -> "Node":
        """Founds a cluster at this node, as `hypha init` does, and waits until the node serves."""
        reply = poll(lambda: [self.request("POST", "/api/cluster")], 20, f"{self.name} responds")[0]
        assert reply.status_code == 201, f"{self.name} returned {reply.status_code} {reply.text!r}"
        poll(self.alive, 20, f"{self.name} serves")
        return self


def close_sessions(nodes):
    """Closes the test's keep-alive connections. Otherwise a node would wait two seconds for them at shutdown."""
    for node in nodes:
        node.session.close()
    # Reference cycles keep the sockets open until the garbage collector runs.
    gc.collect()


class Cluster:
    """A set of nodes that have each other as seeds.

    `wrap(i)` returns a prefix for the command of node i, for example to run it in a network namespace. `data(i)`
    returns its data directory. With `durable`, every node gets a data directory below `directory`.
    """

    live: list["Cluster"] = []

    def __init__(self, size: int, directory: Path, profile: str = "fast", extra=(), hosts=None, gossip_hosts=None,
                 wrap=lambda index: (), durable: bool = False, data=None):
        data = data or (lambda index: directory / f"n{index + 1}.data" if durable else None)
        hosts = hosts or [LOOPBACK] * size
        gossip_hosts = gossip_hosts or hosts
        # Ports are probed on the loopback only. Other hosts are fresh namespaces, in which every port is free.
        ports = [(free_ports(1), free_ports(1)) for _ in hosts]
        gossip = [f"{host}:{port[1]}" for host, port in zip(gossip_hosts, ports)]
        self.directory, self.profile, self.extra = directory, profile, extra
        planned = int(extra[extra.index("--cluster-size") + 1]) if "--cluster-size" in extra else 1
        # Empty nodes found a cluster by themselves on the loopback, or when all of a larger `--cluster-size` have met.
        self.needs_founding = size < planned if planned > 1 else any(host != LOOPBACK for host in gossip_hosts)
        self.nodes = [
            Node(f"n{i + 1}", hosts[i], *ports[i], [a for a in gossip if a != gossip[i]], profile, directory, extra,
                 wrap(i), gossip_hosts[i], data(i))
            for i in range(size)
        ]
        Cluster.live.append(self)

    def add(self, data: Path | None = None, extra: tuple[str, ...] = ()) -> Node:
        """Adds a node on the loopback that has the others as seeds. The caller starts it."""
        join = [node.gossip_address for node in self.nodes]
        name = f"n{len(self.nodes) + 1}"
        self.nodes.append(Node(name, LOOPBACK, free_ports(1), free_ports(1), join, self.profile, self.directory,
                               (*self.extra, *extra), data=data))
        return self.nodes[-1]

    def __getitem__(self, index: int) -> Node:
        return self.nodes[index]

    def __iter__(self):
        return iter(self.nodes)

    def __len__(self) -> int:
        return len(self.nodes)

    def url(self, index: int) -> str:
        return self.nodes[index].url

    def start(self, seconds: float = 20) -> "Cluster":
        for node in self.nodes:
            node.start()
        if self.needs_founding:
            self.nodes[0].found()
            self.needs_founding = False
        self.wait_ready(seconds)
        return self

    def wait_ready(self, seconds: float = 20):
        """Waits until every started node is healthy and reaches all other started nodes."""
        running = [node for node in self.nodes if node.child is not None]
        for node in running:
            def ready():
                assert node.running, f"{node.name} exited with {node.child.returncode}:\n{node.log(20)}"
                assert node.is_ready(len(running)), node.get("/health", timeout=2).text
                return True
            poll(ready, seconds, f"{node.name} is ready and reaches {len(running)} peers")

    def same_events(self) -> dict[str, dict]:
        """Asserts that all nodes store identical events, and returns the events by id."""
        lists = [node.events() for node in self.nodes]
        first = {event["id"]: event for event in lists[0]}
        for node, found in zip(self.nodes, lists):
            assert len(found) == len({event["id"] for event in found}), f"{node.name} lists an id twice"
            ids = {event["id"] for event in found}
            assert ids == first.keys(), (
                f"{node.name} has {len(ids)} events, {self.nodes[0].name} {len(first)}; "
                f"missing {len(first.keys() - ids)}, beyond {len(ids - first.keys())}"
            )
            for event in found:
                assert event == first[event["id"]], (
                    f"{node.name} and {self.nodes[0].name} show different copies:\n"
                    f"{json.dumps(event)}\n{json.dumps(first[event['id']])}"
                )
        return first

    def same_signals(self, at: int) -> list[dict]:
        """Asserts that all nodes return byte-identical signals for the time `at`, and returns the signals."""
        replies = [node.get(f"/api/signals?at={at}") for node in self.nodes]
        for node, reply in zip(self.nodes, replies):
            assert reply.status_code == 200, f"{node.name} answered {reply.status_code} {reply.text!r}"
            assert reply.headers["Hypha-Tick"] == str(at), f"{node.name} says it read at {reply.headers['Hypha-Tick']}"
            assert reply.content == replies[0].content, (
                f"{node.name} and {self.nodes[0].name} differ: {differences(reply.json(), replies[0].json())}"
            )
        return replies[0].json()

    def stop(self, seconds: float = 5):
        """Sends SIGTERM to all running nodes, and asserts that each exits in time and without an error code."""
        running = [node for node in self.nodes if node.running]
        close_sessions(self.nodes)
        for node in running:
            node.child.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + seconds
        late = []
        for node in running:
            try:
                node.child.wait(max(0.0, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                late.append(f"{node.name} still ran {seconds} s after SIGTERM:\n{node.log(10)}")
                node.kill()
        Cluster.live.remove(self)
        late += [f"{n.name} exited with {n.child.returncode}:\n{n.log(20)}" for n in running if n.child.returncode > 0]
        assert not late, "\n".join(late)


def differences(mine: list[dict], theirs: list[dict]) -> str:
    """Describes the first differences between two lists, for an assertion message."""
    pairs = [(a, b) for a, b in zip(mine, theirs) if a != b][:3]
    return f"{len(mine)} and {len(theirs)} entries, first differences {pairs}"

"""Measures Hypha beside NATS with JetStream, Redis and DBOS. In the root of a clone, run:

    PYTHONPATH=Tests/EndToEnd .venv/bin/python -m benchmarks.bench_peers

docs/explanation/benchmarks.md gives the method and the required tools. The run fails if any system loses or repeats a message.
"""

import argparse
import collections
import contextlib
import datetime
import os
import re
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from benchmarks import bench_steps
from benchmarks.bench_durable import file_system
from benchmarks.brokers import NATS, Broker, Hypha, Redis
from support import environments
from support.cluster import ROOT, hypha_binary

METHOD = "docs/explanation/benchmarks.md"
PEERS = "NATS", "Redis", "DBOS"
CLIENTS = 16
#: These versions added `sync_interval` and WAITAOF.
OLDEST = {"NATS": (2, 10), "Redis": (7, 2)}


@dataclass
class Sample:
    """Operations a second, and the shares of a core that the servers and the client have used."""

    rate: float
    servers: float
    client: float


#: The samples of each workload and system.
Results = dict[str, dict[str, list[Sample]]]


class Generator:
    """Compiles and runs load.c."""

    def __init__(self, directory: Path, seconds: float):
        self.program, self.seconds = directory / "load", seconds
        subprocess.run(["cc", "-O2", "-o", self.program, Path(__file__).with_name("load.c")], check=True)

    def run(self, mode: str, arguments: list[str], request: bytes, sockets: list[socket.socket], servers=()) -> tuple[int, Sample]:
        """Closes the sockets afterwards, and returns the number of messages, too."""
        def server_seconds() -> float:
            return sum(bench_steps.tree_cpu_ms(server.pid) for server in servers) / 1000

        with contextlib.ExitStack() as cleanup:
            for connection in sockets:
                cleanup.enter_context(connection).setblocking(True)
            descriptors, before = [connection.fileno() for connection in sockets], server_seconds()
            result = subprocess.run([*bench_steps.ON_WORKER_CORE, self.program, mode, str(self.seconds), *arguments, *map(str, descriptors)],
                                    input=request, pass_fds=descriptors, capture_output=True, timeout=self.seconds + 60)
            assert result.returncode == 0, result.stderr.decode()
            count, seconds, client = map(float, result.stdout.split())
            return int(count), Sample(count / seconds, (server_seconds() - before) / seconds, client / seconds)


@dataclass
class Publish:
    subscribers: int

    def measure(self, system: type[Broker], generator: Generator) -> Sample:
        with system(1, is_synced=False) as broker:
            broker.start()
            sockets = [broker.publisher(), *(broker.subscriber() for _ in range(self.subscribers))]
            return generator.run("publish", ["256"], broker.publish_request, sockets, broker.servers)[1]


@dataclass
class Store:
    size: int
    is_synced: bool
    window: int = 1

    def measure(self, system: type[Broker], generator: Generator) -> Sample:
        with system(self.size, self.is_synced) as broker:
            broker.start()
            sockets = [broker.writer() for _ in range(CLIENTS)]
            count, sample = generator.run("store", [str(self.window), broker.ack], broker.store_request, sockets, broker.servers)
            if self.is_synced:
                broker.kill()
                broker.start()
            stored = sorted(broker.stored())
            assert stored == list(range(count)), f"{system.__name__} acknowledged {count} messages, but has {len(stored)}, {len(set(stored))} of them distinct"
            return sample


MESSAGING = {
    "Publish to 1 subscriber": Publish(1),
    "Publish to 100 subscribers": Publish(100),
    "Store in memory": Store(1, is_synced=False),
    "Store in memory, pipelined": Store(1, is_synced=False, window=16),
    "Store in memory at 2 of 3 nodes": Store(3, is_synced=False),
    "Sync to disk": Store(1, is_synced=True),
    "Sync to disk at 2 of 3 nodes": Store(3, is_synced=True),
}
#: The kind of loop in Hypha and in DBOS, and its length for each of `--seconds`.
WORKFLOWS = {"Workflow step": ("plain", "plain", 50), "Call from a workflow": ("call", "child", 10)}


def in_turns(systems: list, round: int) -> list:
    """Each round begins with another system."""
    first = round % len(systems)
    return systems[first:] + systems[:first]


def measure(options) -> Results:
    results: Results = collections.defaultdict(lambda: collections.defaultdict(list))

    def record(title: str, system: str, sample: Sample):
        results[title][system].append(sample)
        print(f"{title}: {system} {sample.rate:,.0f}/s", file=sys.stderr)

    with tempfile.TemporaryDirectory() as directory:
        generator = Generator(Path(directory), options.seconds)
        for round in range(options.rounds):
            for title, workload in MESSAGING.items():
                for system in in_turns([Hypha, NATS, Redis], round):
                    record(title, system.__name__, workload.measure(system, generator))
    with bench_steps.hypha(1) as (ours, _), bench_steps.dbos(options) as (theirs, _):
        for round in range(options.rounds):
            for title, (our_kind, their_kind, length) in WORKFLOWS.items():
                for name, worker, kind in in_turns([("Hypha", ours, our_kind), ("DBOS", theirs, their_kind)], round):
                    if round == 0:
                        worker.run_loops(kind, 2, CLIENTS, CLIENTS)
                    rate, worker_ms, servers_ms, _ = worker.run_loops(kind, max(1, int(length * options.seconds)), CLIENTS, CLIENTS)
                    record(title, name, Sample(rate, servers_ms * rate / 1000, worker_ms * rate / 1000))
    return results


def rounded(number: float) -> str:
    """Two significant digits. Rounds differ by more than that."""
    value = float(f"{number:.2g}")
    return f"{value:,.0f}" if value >= 10 else f"{value:#.2g}"


def median(samples: list[Sample], field: str = "rate") -> float:
    return statistics.median(getattr(sample, field) for sample in samples)


def table(headings: list[str], rows: list[list[str]]) -> str:
    return "".join(f"| {' | '.join(row)} |\n" for row in [headings, ["---"] * len(headings), *rows])


def ratios(results: Results) -> str:
    rows = []
    for title, systems in results.items():
        ours = median(systems["Hypha"])
        rows.append([title, rounded(ours), *(rounded(ours / median(systems[peer])) if peer in systems else "" for peer in PEERS)])
    return table(["Workload", "Hypha, per second", *(f"Hypha ÷ {peer}" for peer in PEERS)], rows)


def details(results: Results) -> str:
    rows = []
    for title, systems in results.items():
        for name, samples in systems.items():
            rates = [sample.rate for sample in samples]
            rows.append([title if name == "Hypha" else "", name, rounded(median(samples)), f"{rounded(min(rates))} to {rounded(max(rates))}",
                         f"{median(samples, 'servers'):.0%}", f"{median(samples, 'client'):.0%}"])
    return table(["Workload", "System", "Per second", "Range", "Server core", "Client core"], rows)


def conditions(options) -> str:
    programs = {"Hypha": hypha_binary(), "NATS": "nats-server", "Redis": "redis-server", "PostgreSQL": options.postgres / "postgres"}
    outputs = {name: subprocess.check_output([path, "--version"], text=True) for name, path in programs.items()}
    outputs["DBOS"] = (environments.WANTED / "large/dbos.txt").read_text()
    versions = {name: re.search(r"\d+\.\S+", output)[0] for name, output in outputs.items()}
    for name, (major, minor) in OLDEST.items():
        if tuple(map(int, versions[name].split(".")[:2])) < (major, minor):
            sys.exit(f"{name} {versions[name]} cannot match Hypha's durability; install {major}.{minor} or newer")
    listed = ", ".join(f"{name} {version}" for name, version in versions.items())
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return (f"Measured on {datetime.date.today()} with `--rounds {options.rounds} --seconds {options.seconds:g}`, "
            f"on two cores ({model[1] if model else os.uname().machine}).\nVersions: {listed}.\n")


def write_pages(summary: str, report: str):
    """Replaces the table after the README's link to the method, and the last section of the method's page."""
    readme, page = ROOT / "README.md", ROOT / METHOD
    text, count = re.subn(rf"(\]\({METHOD}\).*\n)(?:\n(?:\|.*\n)+)?", lambda found: f"{found[1]}\n{summary}", readme.read_text())
    assert count == 1, f"README.md must have one link to {METHOD}, in the line before the table"
    readme.write_text(text)
    heading = "\n## Results\n\n"
    page.write_text(page.read_text().partition(heading)[0] + heading + report)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1, help="the length of one measurement")
    parser.add_argument("--postgres", type=Path, default=bench_steps.POSTGRES, help="the folder of initdb")
    parser.add_argument("--write", action="store_true", help=f"put the results into README.md and {METHOD}")
    options = parser.parse_args()
    for is_met, problem in [
        (options.rounds > 0 and options.seconds > 0, "--rounds and --seconds must be positive"),
        (len(os.sched_getaffinity(0)) > 1, "the servers and the client need a core each; use a machine with two"),
        (file_system(Path(tempfile.gettempdir())) != "tmpfs", "the temporary directory is in memory; set TMPDIR to a folder on a disk"),
        (options.postgres, "install PostgreSQL, or pass the folder of its programs as --postgres"),
        *((shutil.which(tool), f"install {tool}, and put it on the PATH") for tool in ("cc", "taskset", "nats-server", "redis-server")),
    ]:
        if not is_met:
            parser.error(problem)
    heading, results = conditions(options), measure(options)
    report = "\n".join([heading, ratios(results), details(results)])
    print(report, end="")
    if options.write:
        write_pages(ratios(results), report)


if __name__ == "__main__":
    main()

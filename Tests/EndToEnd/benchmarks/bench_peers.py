"""Measures Hypha beside NATS with JetStream, Redis and DBOS. In the root of a clone, run:

    PYTHONPATH=Tests/EndToEnd .venv/bin/python -m benchmarks.bench_peers

docs/explanation/benchmarks.md gives the method and the required tools. The run fails if any system loses or repeats a message.
"""

import argparse
import collections
import datetime
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

from benchmarks import bench_steps
from benchmarks.bench_durable import file_system
from benchmarks.brokers import Setup
from benchmarks.workloads import CLIENTS, Chat, Generator, Publish, PythonPublish, Sample, Signal, Store, Tasks
from support import environments
from support.cluster import ROOT, hypha_binary

METHOD = "docs/explanation/benchmarks.md"
PEERS = "NATS", "Redis", "DBOS"
#: These versions added `sync_interval` and WAITAOF.
OLDEST = {"NATS": (2, 10), "Redis": (7, 2)}

#: The samples of each workload and system.
Results = dict[str, dict[str, list[Sample]]]

SYNCED, SECURED = Setup(is_synced=True), Setup(is_synced=True, is_secured=True)
PYTHON = {
    "Python client, one at a time": PythonPublish("1"),
    "Python client, 16 at once": PythonPublish("16"),
    "Python client, in bulk": PythonPublish("bulk"),
}
LATENCY = "Publish across three nodes, one at a time"
MESSAGING = {
    "Publish to 1 subscriber": Publish(1),
    "Publish to 100 subscribers": Publish(100),
    LATENCY: Publish(1, window=1, size=3),
    "Store in memory": Store(Setup()),
    "Store in memory, pipelined": Store(Setup(), window=16),
    "Store in memory at 2 of 3 nodes": Store(Setup(3)),
    "Sync to disk": Store(SYNCED),
    "Sync to disk at 2 of 3 nodes": Store(Setup(3, is_synced=True)),
    "Sync to disk with TLS and tokens": Store(SECURED),
    "Sync to disk with TLS and tokens, pipelined": Store(SECURED, window=16),
    "Signal": Signal(),
    "Chat message": Chat(),
    "Task": Tasks(),
    **PYTHON,
}
#: The README shows these rows, and all in which Hypha is slower than another system.
HEADLINES = "Publish to 1 subscriber", "Publish to 100 subscribers", "Store in memory", "Sync to disk with TLS and tokens", "Workflow step"
#: The kind of loop in Hypha and in DBOS, and its length for each of `--seconds`.
WORKFLOWS = {"Workflow step": ("plain", "plain", 50), "Call from a workflow": ("call", "child", 10)}


def in_turns(systems: list, round: int) -> list:
    """Each round begins with another system."""
    first = round % len(systems)
    return systems[first:] + systems[:first]


def measure(options) -> Results:
    results: Results = collections.defaultdict(lambda: collections.defaultdict(list))

    def selected(workloads: dict) -> dict:
        return {title: workload for title, workload in workloads.items() if re.search(options.only, title)}

    def record(title: str, system: str, sample: Sample):
        results[title][system].append(sample)
        print(f"{title}: {system} {sample.rate:,.0f}/s", file=sys.stderr)

    with tempfile.TemporaryDirectory() as directory:
        generator = Generator(Path(directory), options.seconds)
        for round in range(options.rounds):
            for title, workload in selected(MESSAGING).items():
                for system in in_turns(list(workload.systems), round):
                    record(title, system.__name__, workload.measure(system, generator))
    if not selected(WORKFLOWS):
        return results
    with bench_steps.hypha(1) as (ours, _), bench_steps.dbos(options) as (theirs, _):
        for round in range(options.rounds):
            for title, (our_kind, their_kind, length) in selected(WORKFLOWS).items():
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


def summary(results: Results) -> str:
    def is_lost(systems: dict[str, list[Sample]]) -> bool:
        return any(float(rounded(median(systems["Hypha"]) / median(samples))) < 1 for samples in systems.values())

    return ratios({title: systems for title, systems in results.items() if title in HEADLINES or is_lost(systems)})


def times(results: Results) -> str:
    measures = [(f"Latency across three nodes, {field}", LATENCY, field) for field in ("p50", "p99")]
    measures += [(f"{title}: its processor time", title, "client_seconds") for title in PYTHON]
    systems = "Hypha", "NATS", "Redis"
    rows = [[label, *(rounded(median(results[title][name], field) * 1e6) for name in systems)] for label, title, field in measures if title in results]
    return table(["Microseconds for one message", *systems], rows)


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


def write_pages(short_table: str, report: str):
    """Replaces the table after the README's link to the method, and the last section of the method's page."""
    readme, page = ROOT / "README.md", ROOT / METHOD
    text, count = re.subn(rf"(\]\({METHOD}\).*\n)(?:\n(?:\|.*\n)+)?", lambda found: f"{found[1]}\n{short_table}", readme.read_text())
    assert count == 1, f"README.md must have one link to {METHOD}, in the line before the table"
    readme.write_text(text)
    heading = "\n## Results\n\n"
    page.write_text(page.read_text().partition(heading)[0] + heading + report)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=1, help="the length of one measurement")
    parser.add_argument("--only", default="", metavar="REGEX", help="measure only the workloads with a matching title")
    parser.add_argument("--postgres", type=Path, default=bench_steps.POSTGRES, help="the folder of initdb")
    parser.add_argument("--write", action="store_true", help=f"put the results into README.md and {METHOD}")
    options = parser.parse_args()
    for is_met, problem in [
        (options.rounds > 0 and options.seconds > 0, "--rounds and --seconds must be positive"),
        (not (options.only and options.write), "--write needs all workloads; leave out --only"),
        (len(os.sched_getaffinity(0)) > 1, "the servers and the client need a core each; use a machine with two"),
        (file_system(Path(tempfile.gettempdir())) != "tmpfs", "the temporary directory is in memory; set TMPDIR to a folder on a disk"),
        (options.postgres, "install PostgreSQL, or pass the folder of its programs as --postgres"),
        (Path("/usr/include/openssl/ssl.h").exists(), "install the headers of OpenSSL, as in `apt-get install libssl-dev`"),
        *((shutil.which(tool), f"install {tool}, and put it on the PATH") for tool in ("cc", "openssl", "taskset", "nats-server", "redis-server")),
    ]:
        if not is_met:
            parser.error(problem)
    heading, results = conditions(options), measure(options)
    report = "\n".join([heading, ratios(results), times(results), details(results)])
    print(report, end="")
    if options.write:
        write_pages(summary(results), report)


if __name__ == "__main__":
    main()

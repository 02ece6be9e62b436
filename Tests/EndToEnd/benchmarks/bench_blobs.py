"""Measures the download of a blob beside nginx, and the latency of posts during transfers.

    python -m benchmarks.bench_blobs [--nginx PROGRAM] [--mebibytes 512] [--in-memory] [--idle-curl]

One node runs without a key or TLS. Both servers send the same bytes from the page cache to curl, and nginx uses `sendfile`.
For the latency, one client posts an event every millisecond while curl transfers 100 MB/s. A download from nginx shows how much
any transfer on this machine delays them. All figures are medians of five alternating rounds.

Exits with 1 if the download has less than half of nginx's speed, or a transfer more than triples the p99 of posts.
Needs curl, nginx and a release build, named by HYPHA_BIN.
"""

import argparse
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.measuring import Pipe
from support.cluster import LOOPBACK, Cluster, free_ports, is_free, poll

CURL = ["curl", "-sSf", "--noproxy", "*", "--max-time", "300"]
SPEED = ["-o", "/dev/null", "-w", "%{speed_download} %{speed_upload}"]
RATE = 100_000_000
ROUNDS = 5


@contextlib.contextmanager
def nginx(program: str, root: Path):
    port = free_ports(1)
    folders = "".join(f"{kind}_temp_path {root}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (root / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {root}/nginx.pid; events {{}}"
        f"http {{ {folders} access_log off; sendfile on; server {{ listen {LOOPBACK}:{port}; root {root}; }} }}")
    with subprocess.Popen([program, "-e", "stderr", "-c", root / "nginx.conf"]) as child:
        try:
            poll(lambda: not is_free(port), 10, "nginx listens")
            yield f"http://{LOOPBACK}:{port}"
        finally:
            child.terminate()


def megabytes_per_second(output: bytes) -> float:
    return max(map(float, output.split()), default=0) / 1e6


def post_during(node, command: list[str]) -> tuple[float, float]:
    """Returns the p99 of posts in milliseconds while a command runs, and the speed that the command reports."""
    pipe, times = Pipe(node), []
    with subprocess.Popen(command, stdout=subprocess.PIPE) as child:
        while child.poll() is None:
            start = time.perf_counter()
            pipe.call("POST", "/api/events", {"topic": "t", "type": "t", "source": "s", "data": 1}, 201)
            times.append(time.perf_counter() - start)
            time.sleep(0.001)
        assert child.returncode == 0, command
        return statistics.quantiles(times, n=100)[98] * 1e3, megabytes_per_second(child.stdout.read())


def measure(node, file: Path, nginx_url: str, idle_curl: bool) -> bool:
    upload = ["-X", "POST", "-T", str(file), f"{node.url}/api/blobs"]
    url = f"{node.url}/api/blobs/{json.loads(subprocess.check_output(CURL + upload))['$blob']}"
    rounds = [[megabytes_per_second(subprocess.check_output([*CURL, *SPEED, one])) for one in (url, nginx_url)] for _ in range(ROUNDS)]
    ours, theirs = map(statistics.median, zip(*rounds))
    print(f"download: {ours:,.0f} MB/s; nginx: {theirs:,.0f} MB/s; ratio {ours / theirs:.2f}")
    paced = [*CURL, *SPEED, "--limit-rate", str(RATE)]
    if idle_curl:
        paced = ["chrt", "--idle", "0", *paced]
    commands = {"no transfer": ["sleep", str(file.stat().st_size / RATE)], "a download from nginx": [*paced, nginx_url],
                "a download": [*paced, url], "an upload": [*paced, *upload]}
    rounds = [{name: post_during(node, command) for name, command in commands.items()} for _ in range(ROUNDS)]
    p99 = {}
    for name in commands:
        p99[name], speed = map(statistics.median, zip(*(one[name] for one in rounds)))
        print(f"p99 of posts during {name} ({speed:.0f} MB/s): {p99[name]:.2f} ms; ratio {p99[name] / p99['no transfer']:.2f}")
    return ours >= theirs / 2 and max(p99["a download"], p99["an upload"]) <= 3 * p99["no transfer"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--nginx", default="nginx")
    parser.add_argument("--mebibytes", type=int, default=512)
    parser.add_argument("--in-memory", action="store_true", help="run the node without --data")
    parser.add_argument("--idle-curl", action="store_true", help="let curl use only idle cores, like a client on another machine")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, nginx(options.nginx, Path(folder)) as base:
        file = Path(folder) / "file"
        with open(file, "wb") as out:
            out.writelines([os.urandom(1 << 20)] * options.mebibytes)
            os.fsync(out)
        cluster = Cluster(1, Path(folder), durable=not options.in_memory, extra=("--blob-bytes", "4GiB"))
        try:
            return 0 if measure(cluster.start()[0], file, f"{base}/file", options.idle_curl) else 1
        finally:
            cluster.stop()


if __name__ == "__main__":
    sys.exit(main())

"""Measures one durable node with a large archive and a small log. It is not a test, and asserts nothing about times.

    python -m benchmarks.bench_history ../../.build/release/hypha --bytes 1GiB DIRECTORY

The script fills a temporary folder in DIRECTORY with history, and removes it at the end. It reports resident memory, the
restart time, lookups by id, the replay rate, and the latency of live posts without and during a rate-limited replay. With
`--backlog`, all events are also the backlog of a queue group, and it reports the rate at which one consumer receives them.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import random
import re
import socket
import statistics
import tempfile
import time
from pathlib import Path

from support.cluster import Cluster, poll
from support.history import create_group, segments
from support.rawsocket import Wire, request

TOPICS, BATCH = 16, 1_000
# Occurs once in every event of the history. No other byte of a stream is a tilde, so a read cannot split a marker.
MARKER = b"~"
LIMITED_RATE = 20_000


def size(text: str) -> int:
    number, unit = re.fullmatch(r"([\d.]+)([KMG]i?B)?", text).groups()
    return int(float(number) * ((1_024 if "i" in unit else 1_000) ** ("KMG".index(unit[0]) + 1) if unit else 1))


def fill(node, target: int) -> tuple[int, list[str]]:
    """Posts arrays until the archive has `target` bytes. Returns the number of events, and one random id of each array."""
    rng = random.Random(0)
    # The node adds about 270 bytes of fields, which gives events of 500 to 1,000 bytes.
    events = [{"topic": f"history.{n % TOPICS}", "type": "t", "source": "bench",
               "data": MARKER.decode() + rng.randbytes(rng.randrange(115, 365)).hex()} for n in range(BATCH)]
    post, sample, progressed = request("POST", "/api/events", json.dumps(events).encode()), [], time.monotonic()
    with Wire(node.host, node.http, seconds=120) as wire:
        while len(sample) % 10 or node.metric("hypha_archive_bytes") < target:
            reply = wire.send(post).response()
            if reply.status == 503 and time.monotonic() < progressed + 120:
                # The archive is behind the log.
                time.sleep(0.05)
                continue
            assert reply.status == 200, reply
            results = json.loads(reply.body)
            assert all("id" in result for result in results), [result for result in results if "id" not in result][0]
            assert len(sample) * BATCH * 400 < target + (256 << 20), "the archive does not grow"
            sample.append(rng.choice(results)["id"])
            progressed = time.monotonic()
    return len(sample) * BATCH, sample


def memory(node) -> str:
    status = Path(f"/proc/{node.pid}/status").read_text()
    return ", ".join(f"{name} {int(kib) * 1_024 / 1e6:.0f} MB" for name, kib in re.findall(r"(VmRSS|VmHWM):\s+(\d+)", status))


def drop_page_cache(node):
    for path in segments(node.data):
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def timed(wire: Wire, data: bytes, status: int) -> float:
    """The time of one request in milliseconds."""
    start = time.perf_counter()
    reply = wire.send(data).response()
    elapsed = time.perf_counter() - start
    assert reply.status == status, reply
    return elapsed * 1_000


def p99(times: list[float]) -> float:
    return sorted(times)[len(times) * 99 // 100]


def describe(times: list[float]) -> str:
    return f"median {statistics.median(times):.2f} ms, p99 {p99(times):.2f} ms ({len(times):,} requests)"


def replay(address, most: int, rate: float | None = None, progress=None, query: str = "cursor=earliest") -> tuple[int, float]:
    """Reads at least `most` events from the oldest, at most `rate` per second. Returns their number and the seconds."""
    with socket.create_connection(address, timeout=60) as stream:
        start, count, buffer = time.perf_counter(), 0, bytearray(1 << 16 if rate else 1 << 20)
        stream.sendall(request("GET", f"/api/stream?topic=history.*&{query}"))
        head = stream.recv(12, socket.MSG_WAITALL)
        assert head == b"HTTP/1.1 200", head + stream.recv(1_000)
        progressed = start
        while count < most:
            length = stream.recv_into(buffer)
            found, now = buffer.count(MARKER, 0, length), time.perf_counter()
            assert length and (found or now < progressed + 60), f"the replay stopped after {count:,} events"
            count, progressed = count + found, now if found else progressed
            if rate:
                progress.value += found
                time.sleep(max(0.0, start + count / rate - now))
        return count, time.perf_counter() - start


def replay_repeatedly(address, events: int, progress):
    """Replays at the limited rate until the process is terminated."""
    while True:
        replay(address, events, LIMITED_RATE, progress)


def live_posts(node, seconds: float) -> list[float]:
    """The latencies of single posts, about 500 per second."""
    post = request("POST", "/api/events", json.dumps({"topic": "live", "type": "t", "source": "bench", "data": "x" * 400}).encode())
    times, end = [], time.monotonic() + seconds
    with Wire(node.host, node.http, seconds=60) as wire:
        while time.monotonic() < end:
            times.append(timed(wire, post, 201))
            time.sleep(max(0.0, 0.002 - times[-1] / 1_000))
    return times


def compare_live_posts(node, events: int, seconds: float):
    """Alternates between phases without and with a replay, so that other load on the machine affects both alike."""
    alone, during, replayed, rounds = [], [], 0, 3
    for _ in range(rounds):
        alone += live_posts(node, seconds / rounds)
        progress = multiprocessing.RawValue("q", 0)
        reader = multiprocessing.Process(target=replay_repeatedly, args=((node.host, node.http), events, progress))
        reader.start()
        try:
            before = poll(lambda: progress.value, 60, "the replay has started")
            during += live_posts(node, seconds / rounds)
            replayed += progress.value - before
            assert reader.is_alive(), "the replay has failed"
        finally:
            reader.terminate()
            reader.join()
    print(f"live posts:             {describe(alone)}")
    print(f"  during a replay:      {describe(during)}, at {replayed / seconds:,.0f} replayed events/s")
    print(f"  ratio of the p99s:    {p99(during) / p99(alone):.2f}")


def measure(node, options):
    if options.backlog:
        create_group(node, "bench", "history.*")
    start = time.monotonic()
    events, sample = fill(node, options.bytes)
    print(f"history:                {node.metric('hypha_archive_bytes') / 1e9:.2f} GB in {node.metric('hypha_archive_segments'):,.0f} "
          f"segments; {events:,} events posted at {events / (time.monotonic() - start):,.0f}/s")
    print(f"memory after filling:   {memory(node)}")

    node.kill() if options.kill else node.end()
    if options.cold:
        drop_page_cache(node)
    start = time.monotonic()
    node.start()
    poll(node.alive, 300, "the node is ready", every=0.005)
    ready = time.monotonic() - start
    poll(lambda: node.get(f"/api/events/{sample[0]}").status_code == 200, 300, "the oldest event is found", every=0.005)
    print(f"restart:                ready after {ready:.2f} s, first archived event after {time.monotonic() - start:.2f} s")

    if options.cold:
        drop_page_cache(node)
    # The newest events are still in memory. Each id is used once, so that no lookup benefits from an earlier one.
    archived = sample[1 : int(node.metric("hypha_archive_events")) // BATCH]
    with Wire(node.host, node.http, seconds=60) as wire:
        times = [timed(wire, request("GET", f"/api/events/{id}"), 200)
                 for id in random.sample(archived, min(len(archived), 2_000))]
    print(f"random event by id:     {describe(times)}")

    if options.cold:
        drop_page_cache(node)
    count, seconds = replay((node.host, node.http), min(events, options.replay_events))
    print(f"replay from the oldest: {count / seconds:,.0f} events/s ({count:,} events)")
    compare_live_posts(node, events, options.seconds)
    if options.backlog:
        count, seconds = replay((node.host, node.http), min(events, options.replay_events),
                                query="group=bench&ack=auto&max_in_flight=1000")
        print(f"backlog, one consumer:  {count / seconds:,.0f} events/s ({count:,} events)")
    print(f"memory after reading:   {memory(node)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", help="the hypha program")
    parser.add_argument("directory", type=Path, help="an existing directory on the disk to measure")
    parser.add_argument("--bytes", type=size, default="1GiB", help="the size of the archive, such as 10GB (default: 1GiB)")
    parser.add_argument("--cold", action="store_true", help="drop the archive from the page cache before each measurement")
    parser.add_argument("--backlog", action="store_true", help="make all events the backlog of a queue group")
    parser.add_argument("--kill", action="store_true", help="restart after SIGKILL instead of SIGTERM")
    parser.add_argument("--replay-events", type=int, default=3_000_000, help="the most events to replay at full speed")
    parser.add_argument("--seconds", type=float, default=15, help="the duration of each measurement of live posts")
    options = parser.parse_args()
    os.environ["HYPHA_BIN"] = options.binary
    with tempfile.TemporaryDirectory(prefix="hypha-bench-", dir=options.directory) as directory:
        # The default limit, half of the file system, could drop sampled events.
        flags = ("--log-bytes", "64MiB", "--history-bytes", f"{3 * options.bytes // (1 << 20) + 256}MiB")
        cluster = Cluster(1, Path(directory), profile="lan", durable=True, extra=flags)
        try:
            measure(cluster.start()[0], options)
        finally:
            cluster.stop()


if __name__ == "__main__":
    main()

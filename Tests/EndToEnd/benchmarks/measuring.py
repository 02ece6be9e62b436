"""Pipelined connections, and measurements of a node's CPU time and memory, for several benchmarks."""

import json
import os
import re
import socket
import time
from pathlib import Path

from support.cluster import Cluster
from support.rawsocket import request

REQUESTS = int(os.environ.get("HYPHA_BENCH_REQUESTS", "2000"))
AT_ONCE = 256
LENGTH = re.compile(rb"\r\nContent-Length: (\d+)", re.IGNORECASE)


class Pipe:
    """A keep-alive connection that supports pipelining."""

    def __init__(self, node):
        self.socket = socket.create_connection((node.host, node.http), timeout=120)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.buffer = b""
        self.at = 0

    def response(self) -> tuple[int, bytes]:
        while (end := self.buffer.find(b"\r\n\r\n", self.at)) < 0:
            self._fill()
        status = int(self.buffer[self.at + 9 : self.at + 12])
        length = LENGTH.search(self.buffer, self.at, end)
        start, stop = end + 4, end + 4 + (int(length[1]) if length else 0)
        while len(self.buffer) < stop:
            missing = self.at
            self._fill()
            start, stop = start - missing, stop - missing
        self.at = stop
        return status, self.buffer[start:stop]

    def _fill(self):
        data = self.socket.recv(1 << 20)
        assert data, "the node closed the connection"
        self.buffer, self.at = self.buffer[self.at :] + data, 0

    def call(self, method: str, path: str, body=None, expected: int = 200, agent: str | None = None):
        headers = (f"Hypha-Agent: {agent}",) if agent else ()
        self.socket.sendall(request(method, path, json.dumps(body).encode() if body is not None else b"", headers))
        status, response = self.response()
        assert status == expected, (method, path, status, response[:500])
        return json.loads(response) if response else None

    def load(self, requests, expected: int, what: str) -> float:
        """Sends the requests in pipelined batches of `AT_ONCE`, and returns the elapsed seconds."""
        began, count, batch = time.monotonic(), 0, []

        def flush():
            self.socket.sendall(b"".join(batch))
            for _ in batch:
                status, body = self.response()
                assert status == expected, (status, body[:500])
            batch.clear()

        for wanted in requests:
            batch.append(wanted)
            count += 1
            if len(batch) == AT_ONCE:
                flush()
                if count % (AT_ONCE * 400) == 0:
                    print(f"  {count:>9,} {what}, {count / (time.monotonic() - began):,.0f}/s", flush=True)
        flush()
        return time.monotonic() - began


def resident(pid: int) -> int:
    """The resident memory of a process in bytes, once it has stopped changing."""
    def now() -> int:
        status = Path(f"/proc/{pid}/status").read_text()
        return int(re.search(r"VmRSS:\s+(\d+) kB", status)[1]) << 10

    last = now()
    for _ in range(20):
        time.sleep(0.5)
        found = now()
        if abs(found - last) < 1 << 18:
            return found
        last = found
    return last


def cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def one_node(directory: Path) -> Cluster:
    """One peer, pinned to one core; the load runs on the others."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, cores[:-1] or cores)
    return Cluster(1, directory, wrap=lambda index: ("taskset", "-c", str(cores[-1]))).start()

"""Measures the memory of each kind of stored item, and prints the table of docs/operations/sizing.md.

    python -m benchmarks.bench_sizing [--write] [KIND…]

`--write` also replaces the table in that page. For each kind, a new node stores items with about 100 bytes of content. The first half
is not measured: it fills the caches and the log. Over the second half, every hash table doubles once, so their sizes do not distort the result.
"""

import json
import re
import sys
import tempfile
from pathlib import Path

from benchmarks.measuring import Pipe, resident
from support.cluster import ROOT, Cluster
from support.rawsocket import request

TEXT = "lorem ipsum dolor sit amet, consectetur adipiscing elit, sed do eiusmod tempor incididunt ut labore"
PAGE = ROOT / "docs/operations/sizing.md"
CHAT = {"chat_type": "group", "created_by": "ada", "participants": ["bob"]}
BATCH = 50


def send(pipe, requests) -> list:
    """Pipelines requests, each a method, a path, a body and any headers. Returns the bodies of the responses."""
    encoded = [request(method, path, json.dumps(body).encode(), tuple(headers)) for method, path, body, *headers in requests]
    pipe.socket.sendall(b"".join(encoded))
    responses = [pipe.response() for _ in encoded]
    assert all(status < 300 for status, _ in responses), max(responses)
    return [json.loads(body) for _, body in responses]


def each(method: str, path: str, body, *headers: str):
    return lambda pipe, numbers: send(pipe, [(method, path.format(number=n, group=n // 500), body, *headers) for n in numbers])


def work(pipe, numbers):
    claimed = each("POST", "/api/tasks/claim", {"agent_id": "bob", "wait_ms": 30_000})(pipe, numbers)
    send(pipe, [("POST", f"/api/tasks/{one['id']}/complete", {"agent_id": "bob", "token": one["token"], "result": TEXT}) for [one] in claimed])


def task(pipe, numbers):
    each("POST", "/api/tasks", {"created_by": "ada", "description": "summarize", "assigned_to": "bob"})(pipe, numbers)
    work(pipe, numbers)


def execution(pipe, numbers):
    each("POST", "/api/workflows/report/execute?wait_ms=0", {"input": {"text": TEXT}})(pipe, numbers)
    for _ in range(2):
        work(pipe, numbers)


# For each kind: its row, the limit that counts it, the number of measured items, and the function that stores a batch.
KINDS = {
    "event": ("event", "log", 30_000, each("POST", "/api/events", {"topic": "t", "type": "t", "source": "ada", "data": TEXT})),
    "chat_message": ("chat message", "log", 20_000, each("POST", "/api/chats/c/messages", {"content": TEXT}, "Hypha-Agent: ada")),
    "context": ("key of shared context", "documents", 20_000, each("PUT", "/api/context/space{group}/key-{number}", {"value": TEXT})),
    "graph": ("graph node", "documents", 20_000, each("POST", "/api/graph/nodes", {"type": "t", "data": {"text": TEXT}})),
    "agent": ("agent", "documents", 8_000, each("PUT", "/api/agents/agent-{number}", {"capabilities": ["translation"], "metadata": {"text": TEXT}})),
    "chat": ("chat with two members", "documents", 4_000, each("POST", "/api/chats", CHAT)),
    "task": ("finished task", "documents", 6_000, task),
    "execution": ("finished execution with two steps", "documents", 4_000, execution),
    "waiting": ("waiting execution", "documents", 4_000, each("POST", "/api/workflows/nap/execute?wait_ms=0", {"input": {"text": TEXT}})),
}


def measure(kind: str, directory: Path) -> str:
    title, limit, count, store = KINDS[kind]
    cluster = Cluster(1, directory, extra=["--log-bytes", "64MiB" if limit == "log" else "1MiB"])
    try:
        node = cluster.start()[0]
        pipe, readings = Pipe(node), []
        with pipe.socket:
            for agent in "ada", "bob":
                pipe.call("PUT", f"/api/agents/{agent}", {}, 201)
            pipe.call("POST", "/api/chats", CHAT | {"id": "c"}, 201)
            pipe.call("PUT", "/api/workflows/report", {"steps": [{"id": step, "agent_id": "bob"} for step in "ab"]}, 201)
            pipe.call("PUT", "/api/workflows/nap", {"steps": [{"id": "a", "wait": {"for_ms": 86_400_000}}]}, 201)
            for first in 0, count:
                for number in range(first, first + count, BATCH):
                    store(pipe, range(number, number + BATCH))
                readings.append((node.metric(f"hypha_{limit}_bytes"), resident(node.pid)))
    finally:
        cluster.stop()
    counted, real = ((after - before) / count for before, after in zip(*readings))
    return f"| {title} | `--{limit}-bytes` | {round(counted, -1):,.0f} | {round(real, -1):,.0f} | {real / counted:.1f} |"


def main(arguments: list[str]):
    rows = ["| item | limit | counted bytes | resident bytes | factor |", "|---|---|--:|--:|--:|"]
    print(*rows, sep="\n")
    for kind in [word for word in arguments if word != "--write"] or KINDS:
        with tempfile.TemporaryDirectory() as directory:
            rows.append(measure(kind, Path(directory)))
        print(rows[-1], flush=True)
    if "--write" in arguments:
        PAGE.write_text(re.sub(r"\| item \| limit \|.*\n(\|.*\n)*", "\n".join(rows) + "\n", PAGE.read_text()))


if __name__ == "__main__":
    main(sys.argv[1:])

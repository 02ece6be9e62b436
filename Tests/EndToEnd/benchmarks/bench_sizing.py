"""Measures the memory of each kind of stored item, and prints the table of docs/operations/sizing.md.

    python -m benchmarks.bench_sizing [--write] [KIND…]

`--write` also replaces the table in that page. For each kind, a new node stores items with about 100 bytes of content. The first half
is not measured: it fills the caches and the log. Over the second half, every hash table doubles once, so their sizes do not distort the result.
"""

import re
import sys
import tempfile
from pathlib import Path

from benchmarks.measuring import Pipe, resident
from support.cluster import ROOT, Cluster

TEXT = "lorem ipsum dolor sit amet, consectetur adipiscing elit, sed do eiusmod tempor incididunt ut labore"
PAGE = ROOT / "docs/operations/sizing.md"
CHAT = {"chat_type": "group", "created_by": "ada", "participants": ["bob"]}


def finish(pipe, task):
    pipe.call("POST", f"/api/tasks/{task['id']}/complete", {"agent_id": "bob", "token": task["token"], "result": TEXT})


def task(pipe, number):
    pipe.call("POST", "/api/tasks", {"id": f"task-{number}", "created_by": "ada", "description": "summarize"}, 201)
    finish(pipe, pipe.call("POST", f"/api/tasks/task-{number}/claim", {"agent_id": "bob"}))


def execution(pipe, number):
    pipe.call("POST", "/api/workflows/report/execute?wait_ms=0", {"id": f"run-{number}", "input": {"text": TEXT}}, 202)
    for _ in range(2):
        finish(pipe, pipe.call("POST", "/api/tasks/claim", {"agent_id": "bob", "wait_ms": 30_000})[0])


def request(method: str, path: str, body, expected: int = 201, agent: str | None = None):
    return lambda pipe, number: pipe.call(method, path.format(number=number, group=number // 500), body, expected, agent)


# For each kind: its row, the limit that counts it, the number of measured items, and the function that stores one.
KINDS = {
    "event": ("event", "log", 30_000, request("POST", "/api/events", {"topic": "t", "type": "t", "source": "ada", "data": TEXT})),
    "chat_message": ("chat message", "log", 20_000, request("POST", "/api/chats/c/messages", {"content": TEXT}, agent="ada")),
    "context": ("key of shared context", "documents", 20_000, request("PUT", "/api/context/space{group}/key-{number}", {"value": TEXT})),
    "graph": ("graph node", "documents", 20_000, request("POST", "/api/graph/nodes", {"type": "t", "data": {"text": TEXT}})),
    "agent": ("agent", "documents", 8_000, request("PUT", "/api/agents/agent-{number}", {"capabilities": ["translation"], "metadata": {"text": TEXT}})),
    "chat": ("chat with two members", "documents", 4_000, request("POST", "/api/chats", CHAT)),
    "task": ("finished task", "documents", 6_000, task),
    "execution": ("finished execution with two steps", "documents", 4_000, execution),
    "waiting": ("waiting execution", "documents", 4_000, request("POST", "/api/workflows/nap/execute?wait_ms=0", {"input": {"text": TEXT}}, 202)),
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
                for number in range(first, first + count):
                    store(pipe, number)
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

"""The fixtures of a release's messages: `RELEASE.ws.ndjson` for a conversation on `/ws`, and `RELEASE.peers.txt` for its peers."""

import json
import re
import subprocess
from pathlib import Path

from support.cluster import ROOT, Node, hypha_binary
from support.compatibility.fixture import FOLDER, Past, differences
from support.world import call, settle
from support.ws import Client

# Only the type of these values is kept.
OPAQUE = re.compile(r"cursor|message|token|head|journal|replica|seq|stamp|timestamp|last_updated|origin|source|step|strength|.*_at")
GENERATED = re.compile(r"[0-9a-f]{16}|[0-9a-f]{8}-(?!0000)")
JOB, OTHER = (f"00000000-0000-4000-8000-00000000000{number}" for number in (1, 2))


def event(topic: str, **fields) -> dict:
    return {"topic": topic, "type": "made", "source": "ada", "data": {"n": 1}, **fields}


def command(kind: str, *awaited: str, **fields) -> dict:
    return {"send": {"type": kind, "ref": 7, **fields}, "receive": dict.fromkeys(awaited)}


def request(method: str, path: str, body: dict | None, *awaited: str) -> dict:
    return {"request": [method, path, body], "receive": dict.fromkeys(awaited)}


def post(task: str) -> dict:
    return request("POST", "/api/tasks", {"id": task, "created_by": "bob", "description": "sum", "assigned_to": "ada"}, "task")


def report(kind: str, task: str, *awaited: str, **fields) -> dict:
    """Its token is that of the last task that has arrived."""
    return command(kind, *awaited, task=task, token=None, **fields)


CONVERSATION = [
    *(request("PUT", f"/api/agents/{name}", {}) for name in ("ada", "bob")),
    command("identify", "identified", agent_id="ada"),
    command("ping", "pong"),
    command("subscribe", "subscribed", signals=True, filter={"scope": "ui.*"}),
    command("publish", "published", "signal",
            event={"type": "reward", "scope": "ui.x", "trace_id": "t", "agent_id": "ada", "payload": {"pattern": "p", "value": 0.5}}),
    command("unsubscribe", "unsubscribed", signals=True),
    command("publish", "published", event=event("news"), ack="local"),
    command("subscribe", "subscribed", "resumed", "event", filters=[{"topic": "news", "payload": {"n": 1}}], cursor="earliest"),
    command("publish", "error", event={"topic": "news"}),
    command("request", "event", event=event("news", id=OTHER, correlation_id="c", response_topic="answers", response_event="made"), timeout_ms=60_000),
    request("POST", "/api/events", event("answers", correlation_id="c"), "reply"),
    command("unsubscribe", "unsubscribed"),
    command("subscribe", "subscribed", group="crew", filter={"topic": "jobs"}, ack_deadline_ms=60_000, max_in_flight=2, max_attempts=5),
    command("publish", "published", "event", event=event("jobs", id=JOB)),
    command("renew", "extended", group="crew", ids=[JOB]),
    command("nack", "nacked", "event", group="crew", id=JOB, delay_ms=1),
    command("ack", "acked", group="crew", ids=[JOB, OTHER]),
    command("unsubscribe", "unsubscribed", group="crew"),
    command("subscribe", "subscribed", group="idle", filter={"topic": "nothing"}),
    request("DELETE", "/api/groups/idle", None, "left"),
    command("send", "sent", "message", message={"sender": "ada", "receiver": "ada", "message_type": "shutdown", "content": {"n": 1}}),
    command("take", "taken", max=2, message_type="shutdown"),
    command("work", "working", max=4, instance="one", version="1"),
    post("a"),
    report("heartbeat", "a", "renewed"),
    report("checkpoint", "a", "noted", value={"page": 7}),
    report("log", "a", "logged", level="info", message="page 7"),
    report("output", "a", "published", text="12 invoices"),
    report("ask", "a", "asked", question="In which currency?"),
    request("POST", "/api/tasks/a/input", {"text": "EUR"}, "input"),
    report("fail", "a", "failed", "task", reason="stopping", lost=True),
    report("complete", "a", "completed", result={"sum": 42}, usage={"model": "m", "prompt_tokens": 9, "completion_tokens": 2}),
    post("b"),
    request("DELETE", "/api/tasks/b", None, "cancel"),
    post("c"),
    report("journal", "c", "recorded", after=None, entries=[{"name": "run", "kind": "attempt", "timeout_ms": 60_000}, {"name": "add", "value": 3}]),
    request("DELETE", "/api/tasks/c", None, "cancelling"),
    post("d"),
    report("journal", "d", "recorded", after=None, entries=[{"name": "nap", "kind": "sleep", "status": "open", "timeout_ms": 600_000}]),
    report("suspend", "d", "suspended"),
    request("DELETE", "/api/agents/ada", None, "retired"),
]


def masked(value, name: str = ""):
    if isinstance(value, dict):
        return {key: masked(item, key) for key, item in value.items()}
    if isinstance(value, list):
        return [masked(item, name) for item in value]
    if value is None or not (OPAQUE.fullmatch(name) or isinstance(value, str) and GENERATED.search(value)):
        return value
    return "<text>" if isinstance(value, str) else "<number>"


def converse(node: Node, steps: list[dict]) -> list[dict]:
    """Runs the steps at an empty node. Returns them with the first message of each awaited type."""
    done, token = [], None
    with Client(node) as client:
        for step in steps:
            if "request" in step:
                call(node, *step["request"])
            else:
                client.send(step["send"] | ({"token": token} if "token" in step["send"] else {}))
            received = {}
            while missing := step["receive"].keys() - received.keys():
                try:
                    message = client.read()
                except TimeoutError:
                    raise AssertionError(f"{step} gets {list(received)}, but not {missing}") from None
                assert message["type"] != "error" or "error" in missing, (step, message)
                token = message["data"]["token"] if message["type"] == "task" else token
                received.setdefault(message["type"], masked(message))
            done.append(step | {"receive": {kind: received[kind] for kind in step["receive"]}})
    return done


def changes(stored: list[dict], found: list[dict]) -> list[str]:
    return [line for number, pair in enumerate(zip(stored, found), 1) for line in differences(*pair, f"line {number}: ")]


def simulate(*arguments) -> subprocess.CompletedProcess:
    return subprocess.run([Path(hypha_binary()).with_name("simulate"), "messages", *arguments], capture_output=True, text=True, timeout=600)


def missing_types(samples: Path) -> set[str]:
    """The types of frame and datagram that this build sends, and a file of samples lacks."""
    frames = (ROOT / "Sources/Gossip/Mesh/FrameType.swift").read_text()
    datagrams = (ROOT / "Sources/Gossip/Membership/Datagram.swift").read_text()
    declared = {f"frame {number}" for number in re.findall(r"case \w+ = (\d+)", frames)}
    declared |= {f"datagram {number}" for number in re.findall(r"case \.\w+: (\d+)$", datagrams, re.MULTILINE)}
    assert {"frame 1", "frame 19", "datagram 7"} <= declared, "a declaration has changed its form; adapt the patterns above"
    return declared - set(re.findall(r"^\w+ \d+", samples.read_text(), re.MULTILINE))


def record_messages(release: str, directory: Path, at: int):
    with Past(directory, at) as world:
        settle([node := world.machine("node", durable=False).start()])
        (FOLDER / f"{release}.ws.ndjson").write_text("".join(json.dumps(step) + "\n" for step in converse(node, CONVERSATION)))
    done = simulate("--record", samples := FOLDER / f"{release}.peers.txt")
    assert done.returncode == 0, f"build `simulate` beside `hypha`: {done.stdout}{done.stderr}"
    assert not (missing := missing_types(samples)), f"the samples lack {missing}; add a scenario to PeerMessages.swift"

"""The rules of docs/reference/api.md, at three real nodes: paging, retries, error codes and generated clients."""

import re
import subprocess
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest

from support import environments
from support.blob_requests import digest_of
from support.cluster import ROOT, poll
from support.readers import EventStream

COUNT = 5
STEPS = {"steps": [{"id": "a", "agent_id": "worker"}]}
# The values of path parameters and required query parameters.
PLACES = {"scope": "s", "topic": "t", "trace_id": "c", "correlation_id": "c", "agent_id": "a0", "id": "chat0", "namespace": "n0",
          "digest": digest_of(b"[0]")}
# These need a cluster key or a crash. Their items have no order but their names, like those of /api/access/roles.
EMPTY = {"/api/access/tenants", "/api/cluster/keys", "/api/quarantine"}


def ok(node, method: str, path: str, body=None, **headers):
    reply = node.request(method, path, json=body, headers={name.replace("_", "-"): value for name, value in headers.items()})
    assert reply.ok, f"{method} {path}: {reply.status_code} {reply.text}"
    return reply.json() if reply.content else None


def message(content, **more) -> dict:
    return {"sender": "a1", "receiver": "a0", "message_type": "query", "content": content, **more}


def fill(node):
    """Gives every list at least COUNT items."""
    for n in range(COUNT):
        ok(node, "PUT", f"/api/agents/a{n}", {"capabilities": [f"skill{n}"]})
    ok(node, "PUT", "/api/agents/worker", {})
    # The writes of one batch are as close in time as writes can be.
    ok(node, "POST", "/api/batch", {"writes": [{"node": {"type": "t"}} for _ in range(COUNT)]})
    for n in range(COUNT):
        for scope in "s", f"s{n}":
            node.emit({"type": "reward", "scope": scope, "trace_id": "c", "agent_id": "a0", "payload": {"pattern": f"p{n}", "value": 1}})
        node.emit({"topic": "t", "type": "x", "source": "a0", "data": {}})
        ok(node, "POST", "/api/access/tokens", {"subject": f"s{n}", "roles": ["reader"]})
        ok(node, "PUT", f"/api/access/roles/r{n}", {"grants": ["read topic t"]})
        ok(node, "POST", "/api/bus/messages", message(n, correlation_id="c", priority=n % 2))
        ok(node, "POST", "/api/chats", {"id": f"chat{n}", "chat_type": "group", "created_by": "a0"})
        ok(node, "POST", "/api/chats/chat0/messages", {"from": "a0", "content": n})
        ok(node, "PUT", f"/api/chats/chat0/members/a{n}", {})
        ok(node, "POST", "/api/costs", {"agent_id": "a0", "model": "m", "prompt_tokens": 1})
        ok(node, "POST", "/api/tasks", {"created_by": "a0", "description": "d", "skills_required": ["none"]})
        ok(node, "POST", "/api/votes", {"created_by": "a0", "question": "q", "options": ["x", "y"], "closes_in_ms": 3_600_000})
        for agent in {"a0", f"a{n}"}:
            ok(node, "POST", f"/api/accounts/{agent}/grants", {"amount": 1})
        for namespace in {"n0", f"n{n}"}:
            ok(node, "PUT", f"/api/context/{namespace}/k{n}", {"value": "word " * (n + 1)})
        for conversation in {PLACES["id"], f"c{n}"}:
            ok(node, "PUT", f"/api/conversations/{conversation}/k{n}", {"value": n})
        ok(node, "PUT", f"/api/budgets/agent/a{n}", {"tokens": 100})
        ok(node, "PUT", f"/api/prices/m{n}", {"input": 1})
        ok(node, "PUT", f"/api/prompt-agents/p{n}", {"model": "m"})
        ok(node, "PUT", f"/api/model-limits/agent/a{n}", {"concurrency": 1})
        ok(node, "PUT", f"/api/workflows/w{n}", STEPS)
        ok(node, "PUT", f"/api/schedules/s{n}", {"workflow": "w0", "every_ms": 86_400_000})
        ok(node, "POST", "/api/blobs", [n])
        ok(node, "PUT", f"/api/context/files{n}/a", {"value": {"$blob": PLACES["digest"]}})
        node.emit({"topic": "files", "type": "x", "source": "a0", "data": {"$blob": PLACES["digest"]}})
        ok(node, "POST", "/api/logs", {"message": "m"})
        ok(node, "POST", "/api/workflows/w0/execute?wait_ms=0", {"id": f"e{n}"})
        [step] = ok(node, "POST", "/api/tasks/claim", {"agent_id": "worker", "wait_ms": 10_000})
        usage = [{"model": "m", "prompt_tokens": tokens, "completion_tokens": 1} for tokens in (1, 2, 3)]
        calls = [{"name": f"c{n}", "kind": "call", "status": "open", "steps": [{"id": "s", "wait": {"for_ms": 1}}]} for n in range(COUNT)]
        ok(node, "POST", f"/api/tasks/{step['id']}/journal", {"agent_id": "worker", "token": step["token"], "after": None, "entries": calls})
        ok(node, "POST", f"/api/tasks/{step['id']}/complete", {"agent_id": "worker", "token": step["token"], "result": 1, "usage": usage})


def lists(document: dict) -> list[str]:
    found = []
    for path, operations in document["paths"].items():
        parameters = [one for one in operations.get("get", {}).get("parameters", []) if "name" in one]
        if path.startswith("/api/") and path not in EMPTY and {"limit", "cursor"} <= {one["name"] for one in parameters}:
            query = "".join(f"{one['name']}={PLACES[one['name']]}&" for one in parameters if one["in"] == "query" and one["required"])
            places = PLACES | ({"id": "e0:a"} if path.startswith("/api/tasks/") else {})
            found.append(f"{path.format(**places)}?{query}")
    return found + ["/api/context/n0?q=word&", "/api/events?topic=%3E&", "/api/bus/history?after=2020-01-01T00:00:00Z&",
                    "/api/chats/chat0/messages?after=2020-01-01T00:00:00Z&", "/api/chats?agent_id=a0&"]


def identity(item: dict) -> str:
    keys = ("id", "key", "name", "group", "namespace", "agent_id", "topic", "execution_id", "model", "digest", "pattern", "scope")
    return str(next(item[key] for key in keys if key in item))


def test_every_list_can_be_read_page_by_page_at_changing_nodes(make_cluster, openapi):
    nodes = make_cluster(3).start()
    fill(nodes[0])
    for _ in range(COUNT):
        nodes[0].post("/api/executions?wait_ms=0", {"steps": [{"id": "review", "approve": {}}]})
    with ExitStack() as streams:
        for n in range(COUNT):
            streams.callback(EventStream(nodes[0], {"topic": "jobs"}, group=f"g{n}", agent=f"a{n}").close)
        urls = lists(openapi)
        assert len(urls) > 30
        for url in urls:
            def walk():
                whole = nodes[0].get(f"{url}limit=1000")
                assert len(whole.json()) >= COUNT and "next" not in whole.links, whole.text
                pages, path = [], f"{url}limit=2"
                while path and len(pages) < 1_000:
                    reply = nodes[len(pages) % 3].get(path, headers={"Hypha-Clock": whole.headers.get("Hypha-Clock", "AQ")})
                    pages.append([identity(item) for item in reply.json()])
                    path = reply.links.get("next", {}).get("url")
                assert all(len(page) == 2 for page in pages[:-1]) and 1 <= len(pages[-1]) <= 2, pages
                # Lists of messages are oldest first, and their pages go back in time.
                assert [identity(item) for item in whole.json()] in (sum(pages, []), sum(pages[::-1], [])), pages
                return True

            # Presence and queue groups reach the other nodes without a clock.
            poll(walk, 20, f"the pages of {url} add up to the list")
            refused = nodes[0].get(f"{url}cursor=e30").json()
            assert (refused["code"], refused["field"]) == ("invalid_request", "cursor"), url


def test_a_cursor_outlives_its_item(one):
    for name in "abcd":
        ok(one, "PUT", f"/api/context/gone/{name}", {"value": 1})
    first = one.get("/api/context/gone?limit=2")
    ok(one, "DELETE", "/api/context/gone/b")
    assert [entry["key"] for entry in one.get(first.links["next"]["url"]).json()] == ["c", "d"]


CREATING = {
    "/api/events": ({"topic": "t", "type": "x", "source": "a0", "data": {}}, "/api/events/topic/t"),
    "/api/request?timeout_ms=1": ({"topic": "asked", "type": "x", "source": "a0", "data": {}}, "/api/events/topic/asked"),
    "/api/bus/messages": (message(1), "/api/bus/history"),
    "/api/chats": ({"chat_type": "group", "created_by": "a0"}, "/api/chats"),
    "/api/chats/chat0/messages": ({"from": "a0", "content": 1}, "/api/chats/chat0/messages"),
    "/api/tasks": ({"created_by": "a0", "description": "d", "skills_required": ["none"]}, "/api/tasks"),
    "/api/votes": ({"created_by": "a0", "question": "q", "options": ["x", "y"], "closes_in_ms": 3_600_000}, "/api/votes"),
    "/api/accounts/a0/grants": ({"amount": 10}, "/api/accounts/a0/statement"),
    "/api/accounts/a0/transfers": ({"to": "a1", "amount": 1}, "/api/accounts/a1/statement"),
    "/api/workflows/w0/execute?wait_ms=0": ({}, "/api/executions"),
    "/api/executions?wait_ms=0": (STEPS, "/api/executions"),
    "/api/agents/worker/execute?wait_ms=0": ({}, "/api/executions"),
    "/api/executions/old/fork": ({"from": "a"}, "/api/executions"),
    "/api/logs": ({"message": "m"}, "/api/logs"),
    "/api/costs": ({"model": "m", "prompt_tokens": 1, "completion_tokens": 1}, "/api/events/topic/hypha.model_calls"),
    "/api/graph/nodes": ({"type": "t"}, "/api/graph/nodes"),
}
# No list shows these messages, so only the status tells a repetition.
INBOXES = ["/api/tasks/old:a/messages", "/api/executions/old/messages"]


def test_a_creating_request_that_is_repeated_at_other_nodes_creates_one_thing(make_cluster, openapi):
    nodes = make_cluster(3).start()
    fill(nodes[0])
    ok(nodes[0], "POST", "/api/workflows/w0/execute?wait_ms=0", {"id": "old"})
    by_id = [path for path, operations in openapi["paths"].items() if path.startswith("/api/")
             and {"$ref": "#/components/parameters/IdempotencyKey"} in operations.get("post", {}).get("parameters", [])]
    assert len(by_id) == len(CREATING) + len(INBOXES), by_id
    clock = nodes[0].get("/api/executions/old").headers["Hypha-Clock"]
    for path in INBOXES:
        replies = [node.post(path, {"data": 1}, headers={"Idempotency-Key": "1", "Hypha-Clock": clock}) for node in nodes]
        assert [reply.status_code for reply in replies] == [201, 200, 200], path
    for path, (body, listing) in CREATING.items():
        for extra, key in ({}, "order 1"), ({}, "order 2"), ({"id": str(uuid.uuid4())}, None):
            before = nodes[0].get(f"{listing}?limit=1000")
            clock = before.headers["Hypha-Clock"]
            for node in nodes:
                reply = node.post(path, body | extra, headers={"Idempotency-Key": key, "Hypha-Clock": clock})
                assert reply.ok or reply.json()["code"] == "no_reply", f"{path}: {reply.text}"
                clock += "," + reply.headers.get("Hypha-Clock", "AQ")
            after = nodes[0].get(f"{listing}?limit=1000", headers={"Hypha-Clock": clock})
            assert len(after.json()) == len(before.json()) + 1, f"{path} with {key or extra}"


def test_an_idempotency_key_belongs_to_its_caller_and_is_never_ignored(one):
    for agent in ("ann", "bob"):
        ok(one, "PUT", f"/api/agents/{agent}", {})
    tasks = [ok(one, "POST", "/api/tasks", {"description": "d"}, Hypha_Agent=agent, Idempotency_Key="1") for agent in ("ann", "bob")]
    assert tasks[0]["id"] != tasks[1]["id"]
    private = {"chat_type": "private", "created_by": "ann", "participants": ["ann", "bob"]}
    assert ok(one, "POST", "/api/chats", private, Idempotency_Key="1")["id"] == ok(one, "POST", "/api/chats", private)["id"]
    changed = one.post("/api/tasks", {"description": "other"}, headers={"Hypha-Agent": "ann", "Idempotency-Key": "1"})
    assert changed.status_code == 409
    event = {"topic": "t", "type": "x", "source": "ann", "data": {}}
    for path, body in [("/api/events", [event]), ("/api/events", event | {"id": str(uuid.uuid4())}), ("/api/access/tokens", {"subject": "s"})]:
        refused = one.post(path, body, headers={"Idempotency-Key": "1"})
        assert (refused.status_code, refused.json()["field"]) == (400, "Idempotency-Key"), path


@pytest.mark.parametrize("method, path, body, code, field", [
    ("POST", "/api/tasks", {"descriptoin": "d"}, "unknown_field", "descriptoin"),
    ("POST", "/api/tasks", {"description": "d", "skills_required": ["a", 1]}, "invalid_request", "skills_required[1]"),
    ("PUT", "/api/workflows/w", {"steps": [{"id": "a", "agent_id": "x", "retry": {"factr": 2}}]}, "unknown_field", "steps[0].retry.factr"),
    ("POST", "/api/events", {"topic": 7, "type": "x", "source": "a", "data": {}}, "invalid_request", "topic"),
    ("POST", "/api/bus/messages", message(1, priorty=1), "unknown_field", "priorty"),
    ("PUT", "/api/budgets/agent/a", {"usd": 1, "pre": "day"}, "unknown_field", "pre"),
    ("PUT", "/api/prices/m", {"input": -1}, "invalid_request", "input"),
    ("PUT", "/api/model-limits/team/a", {"concurrency": 1}, "invalid_request", "scope"),
    ("GET", "/api/tasks?limt=1", None, "unknown_field", "limt"),
    ("GET", "/api/tasks?limit=0", None, "invalid_request", "limit"),
    ("GET", "/api/tasks/nothing", None, "not_found", None),
    ("GET", "/api/nothing", None, "unknown_route", None),
    ("PUT", "/api/tasks", {}, "method_not_allowed", None),
    ("GET", "/ws", None, "upgrade_required", None),
])
def test_an_error_has_a_code_and_names_the_field_at_fault(one, method, path, body, code, field):
    error = one.request(method, path, json=body).json()
    assert (error["code"], error.get("field")) == (code, field), error


def test_the_documented_error_codes_are_those_of_the_node(openapi):
    documented = re.findall(r"^\| \d{3} \| `(\w+)` \|", (ROOT / "docs/reference/api.md").read_text(), re.MULTILINE)
    assert documented == openapi["components"]["schemas"]["Error"]["properties"]["code"]["enum"]


GENERATED_CLIENT = """
import importlib, pkgutil, sys
import hypha_client
from hypha_client.api.agents import get_agents, put_agents_agent_id
from hypha_client.api.tasks import get_tasks_id, post_tasks
from hypha_client.models import Error, ManifestDraft, NewTask

for module in pkgutil.walk_packages(hypha_client.__path__, "hypha_client."):
    importlib.import_module(module.name)
client = hypha_client.Client(sys.argv[1])
put_agents_agent_id.sync("gen", client=client, body=ManifestDraft(capabilities=["x"]))
assert [agent.agent_id for agent in get_agents.sync(client=client, capability="x")] == ["gen"]
task = post_tasks.sync(client=client, body=NewTask(created_by="gen", description="d"), idempotency_key="k")
assert get_tasks_id.sync(task.id, client=client).created_at.year > 2000
missing = get_tasks_id.sync("none", client=client)
assert isinstance(missing, Error) and missing.code == "not_found"
"""


def test_a_client_that_is_generated_with_default_options_works(one, openapi, tmp_path):
    python = Path(environments.require("generator"))
    generated = subprocess.run(
        [python.with_name("openapi-python-client"), "generate", "--url", f"{one.url}/openapi.json"],
        cwd=tmp_path, env={"PATH": str(python.parent), "LC_ALL": "C.UTF-8"}, capture_output=True, text=True, timeout=600)
    output = generated.stdout + generated.stderr
    assert generated.returncode == 0 and "Warning" not in output and "Error" not in output, output[-6_000:]
    modules = [path for path in tmp_path.glob("hypha-client/hypha_client/api/*/*.py") if path.stem != "__init__"]
    assert len(modules) == sum(map(len, openapi["paths"].values()))
    used = subprocess.run([python, "-c", GENERATED_CLIENT, one.url], cwd=tmp_path / "hypha-client", capture_output=True, text=True, timeout=120)
    assert used.returncode == 0, used.stderr[-6_000:]

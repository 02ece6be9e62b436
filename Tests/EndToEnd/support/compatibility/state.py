"""Writes the state of every service, and lists the requests that show it."""

import json
import uuid

from support.access import bearer
from support.cluster import Node
from support.events import bus, message
from support.world import respond

ADA, BOB, ACME = {"Hypha-Agent": "ada"}, {"Hypha-Agent": "bob"}, {"Hypha-Tenant": "acme"}
DAY_MS = 86_400_000


class Script:
    """Sends writes at once. The recorder sends `reads` and `retries` last, and stores their responses."""

    def __init__(self, node: Node):
        self.node, self.reads, self.retries = node, [], []

    def send(self, method: str, path: str, body=None, headers=None):
        reply = respond(self.node, method, path, body, headers)
        assert reply.ok, f"{method} {path}: {reply.status_code} {reply.text}"
        return reply.json() if reply.content else None

    def post(self, path: str, body=None, headers=None):
        return self.send("POST", path, body, headers)

    def read(self, *paths: str, headers=None, status: int = 200):
        self.reads += [{"method": "GET", "path": path, "body": None, "headers": headers, "response": {"status": status}} for path in paths]

    def put(self, path: str, body, headers=None):
        self.send("PUT", path, body, headers)
        self.read(path, headers=headers)

    def post_with_key(self, path: str, body):
        headers = ADA | {"Idempotency-Key": "once"}
        self.retries.append({"method": "POST", "path": path, "body": body, "headers": headers, "response": {"status": 200}})
        return self.post(path, body, headers)

    def upload(self, text: str, headers=None) -> dict:
        return self.post("/api/blobs", text, {"Content-Type": "text/plain"} | (headers or {}))


def agents(script: Script):
    for name in "ada", "bob":
        script.put(f"/api/agents/{name}", {"capabilities": ["build"], "public_profile": {"motto": "blåbær"}})
    script.put("/api/agents/careful", {"task_defaults": {"strict": True, "timeout_ms": DAY_MS}})
    script.post("/api/agents/careful/heartbeat")
    script.put("/api/prompt-agents/poet", {"model": "m", "system_prompt": "Rhyme."})
    script.send("PUT", "/api/capabilities/craft", {"includes": ["build"]})
    script.send("PUT", "/api/agents/ada/attention/one", {"importance": 7}, ADA)
    script.post("/api/bus/messages", message("ada", "bob", "taken"))
    script.post("/api/bus/mailbox/bob/take")
    script.post("/api/chats", {"id": "planning", "chat_type": "group", "topic": "plans", "participants": ["ada", "bob"]}, ADA)
    script.send("PUT", "/api/agents/retired", {})
    script.send("PUT", "/api/chats/planning/members/retired", {"role": "guest"}, ADA)
    script.send("DELETE", "/api/agents/retired")
    first = script.post("/api/chats/planning/messages", {"content": "hello"}, ADA)
    script.post(f"/api/chats/planning/messages/{first['id']}/read", None, BOB)
    script.send("PATCH", "/api/chats/planning/speaker", {"moderator": "ada", "order": "priority"}, ADA)
    script.post("/api/chats/planning/speaker/request", {"priority": 7}, BOB)
    script.post("/api/chats", {"id": "reviewed", "processor": {"topic": "review", "agent_id": "bob"}}, ADA)
    script.post("/api/chats", {"id": "lobby", "join": "open"}, ADA)
    script.send("PUT", "/api/chats/lobby/members/bob", {}, BOB)
    script.send("PATCH", "/api/chats/lobby", {"join": "invite"}, ADA)
    script.read("/api/chats/lobby", "/api/chats/lobby/members", headers=BOB)
    vote = script.post_with_key("/api/votes", {"question": "Lunch?", "options": ["pizza", "soup"], "voters": ["ada", "bob"]})
    script.post(f"/api/votes/{vote['id']}/ballots", {"option": "soup"}, BOB)
    script.post("/api/votes", {"id": "in-chat", "chat_id": "planning", "question": "When?", "options": ["now", "later"]}, ADA)
    script.read("/api/capabilities", "/api/agents/ada/attention", "/api/votes", "/api/bus/peek?agent_id=bob", "/api/bus/history?agent_id=bob")
    script.read("/api/chats", "/api/chats/planning/messages", "/api/chats/planning/speaker", "/api/agents/bob/unread", "/api/votes/in-chat", headers=BOB)


def work(script: Script):
    script.post("/api/accounts/ada/grants", {"amount": 100})
    script.post_with_key("/api/accounts/ada/transfers", {"to": "bob", "amount": 2, "note": "thanks"})
    script.post_with_key("/api/tasks", {"description": "open", "skills_required": ["weld"], "reward": 3})
    for id, ending, fields in ("done", "complete", {"result": {"ok": True}}), ("failed", "fail", {"reason": "no"}):
        script.post("/api/tasks", {"id": id, "description": id, "reward": 5, "max_attempts": 1}, ADA)
        claim = {"token": script.post(f"/api/tasks/{id}/claim", None, BOB)["token"]}
        script.post(f"/api/tasks/{id}/checkpoint", claim | {"value": 1}, BOB)
        script.post(f"/api/tasks/{id}/journal", claim | {"entries": [{"name": "rhyme", "value": 1}]}, BOB)
        script.post(f"/api/tasks/{id}/{ending}", claim | fields, BOB)
        script.read(f"/api/tasks/{id}", f"/api/tasks/{id}/journal")
    script.post("/api/tasks", {"id": "forced", "description": "forced", "max_attempts": 1}, ADA)
    script.post("/api/tasks/forced/fail", {"token": script.post("/api/tasks/forced/claim", None, BOB)["token"], "reason": "no"}, BOB)
    script.post("/api/tasks/forced/retry", {"force": True})
    script.post("/api/tasks/done/rate", {"rating": 1}, ADA)
    script.send("PUT", "/api/workflows/review", {"steps": [{"id": "ask", "approve": {}}]})
    script.post("/api/workflows/review/execute?wait_ms=0", {"id": "declared", "input": 1})
    script.put("/api/workflows/review", {"steps": [{"id": "rest", "wait": {"for_ms": 1}}]})
    script.post("/api/workflows/review/execute", {"id": "ended"})
    for name in "nightly", "deleted":
        script.send("PUT", f"/api/schedules/{name}", {"workflow": "review", "cron": "0 0 * * *"})
    script.send("DELETE", "/api/schedules/deleted")
    script.read("/api/accounts", "/api/accounts/ada/statement", "/api/agents/bob/reputation", "/api/tasks", "/api/schedules", "/api/approvals")


def shared_state(script: Script):
    script.upload("no value refers to this")
    script.put("/api/context/plans/lease", {"value": [1, None], "ttl_ms": DAY_MS})
    for id in (ids := [str(uuid.uuid4()) for _ in range(2)]):
        script.post("/api/graph/nodes", {"id": id, "type": "host", "data": {"port": 80}})
    script.post(f"/api/graph/nodes/{ids[0]}/edges", {"to": ids[1], "type": "link"})
    script.put("/api/retention/orders", {"max_age_ms": 100 * DAY_MS})
    script.put("/api/retention/capped", {"max_bytes": 1_024})
    script.put("/api/retention/ticks", {"live": True})
    event = script.send("GET", "/api/events/" + script.post("/api/events", bus("imported"))["id"]) | {"id": str(uuid.uuid4())}
    script.post("/api/imports", {"format": 1, "kind": "event", "lines": [{"event": json.dumps(event, separators=(",", ":"))}]})
    script.read("/api/events/topic/capped", "/api/events/topic/imported")
    script.send("DELETE", "/compat/aethermind/api/logs")
    script.read("/api/graph/nodes", "/api/context/plans", "/api/events/topic/orders", "/api/events/topic/purged", "/api/events/scope/routes")


def access(script: Script):
    script.send("PUT", "/api/access/roles/clerk", {"grants": ["read context plans"]})
    clerk, revoked = (script.post("/api/access/tokens", {"subject": name, "roles": ["clerk"]}) for name in ("clerk", "gone"))
    script.send("DELETE", f"/api/access/tokens/{revoked['id']}")
    script.read("/api/context/plans/lease", headers=bearer(clerk["token"]))
    script.read("/api/context/other/key", headers=bearer(clerk["token"]), status=403)
    script.read("/api/context/plans/lease", headers=bearer(revoked["token"]), status=401)
    script.send("PUT", "/api/access/roles/lead", {"grants": ["write cluster tokens", "work capability build", "read context plans"]})
    lead, ended = (script.post("/api/access/tokens", {"subject": name, "roles": ["lead"]}) for name in ("lead", "ended"))
    for parent, status in (lead, 200), (ended, 401):
        child = script.post("/api/access/tokens", {"subject": parent["subject"], "roles": ["clerk"]}, bearer(parent["token"]))
        script.read("/api/context/plans/lease", headers=bearer(child["token"]), status=status)
    script.send("DELETE", f"/api/access/tokens/{ended['id']}")
    script.send("PUT", "/api/access/tenants/acme")
    admin = bearer(script.post("/api/access/tokens", {"subject": "admin", "roles": ["operator"]}, ACME)["token"])
    script.read("/api/context/plans", "/api/bus/history?agent_id=bob", headers=admin)
    script.read("/api/access/tokens", "/api/access/tenants")


def spending(script: Script):
    """The settings in the tenant are locked, because the operator writes them."""
    for headers in None, ACME:
        script.put("/api/prices/big", {"input": 1, "output": 2}, headers)
        script.put("/api/budgets/agent/ada", {"tokens": 10_000, "per": "month"}, headers)
        script.put("/api/model-limits/agent/ada", {"concurrency": 2}, headers)
    script.send("PUT", "/api/budgets/agent/bob", {"tokens": 10_000})
    script.send("PUT", "/api/model-limits/agent/bob", {"concurrency": 1})
    script.read("/api/costs/summary")


def soorma(script: Script):
    goal = {"planId": "p", "sessionId": "s", "goalEvent": "g", "goalData": {"a": 1.5}}
    for path, body, query in [
        ("events", {"eventName": "asked", "topic": "action-requests", "description": "d"}, "?event_name=asked"),
        ("schemas", {"schemaName": "order", "version": "1.0.0", "jsonSchema": {"type": "object"}, "ownerAgentId": "ada"}, "/order"),
        ("memory/task-context", {"taskId": "t", "eventType": "order", "subTasks": ["u"], "state": {"k": 1}}, "/by-subtask/u"),
        ("memory/plans", goal, ""),
        ("memory/plan-context", goal | {"state": {"status": "running"}, "correlationIds": ["c"]}, "/by-correlation/c"),
        ("memory/sessions", {"sessionId": "s", "name": "talk"}, ""),
        ("memory/episodic", {"agentId": "ada", "role": "user", "content": "hello"}, "/recent?agent_id=ada"),
        ("memory/procedural", {"agentId": "ada", "triggerCondition": "walk", "procedureType": "system_prompt", "content": "go"},
         "/context?agent_id=ada&q=walk"),
    ]:
        script.post(f"/v1/{path}", body)
        script.read(f"/v1/{path}{query}")
    script.put("/v1/memory/working/p/k", {"value": 1})
    script.post("/v1/memory/semantic", {"content": "a fact", "embedding": [1, 0.5]})
    script.read("/v1/memory/semantic/query")
    script.reads[-1] |= {"method": "POST", "body": {"embedding": [2, 1]}}
    script.post("/v1/identity/principals", {"tenantDomainId": str(uuid.UUID(int=0)), "principalType": "service", "externalRef": "eve"})


SERVICES = [agents, work, shared_state, access, spending, soorma]


def encrypted(script: Script, label: str, headers=None):
    """Writes a blob and a message, which a node stores under its current data key."""
    script.put(f"/api/context/plans/{label}", {"value": (blob := script.upload(label, headers))}, headers)
    script.read(f"/api/blobs/{blob['$blob']}", headers=headers)
    script.post("/api/bus/messages", message("ada", "bob", label), headers)


def entries(script: Script, label: str, tenants=(None, ACME)):
    """Writes each kind of log entry. The recorder calls it under each key, for the archive and for the log."""
    for headers in tenants:
        encrypted(script, label, headers)
    script.send("PUT", "/api/context/plans/deleted", {"value": label})
    script.send("DELETE", "/api/context/plans/deleted")
    script.post("/api/chats/planning/messages", {"content": label}, ADA)
    script.post("/api/chats/planning/messages", {"content": label, "to": "bob", "is_private": True}, ADA)
    script.send("DELETE", "/api/blobs/" + script.upload(f"deleted {label}")["$blob"])
    for _ in range(2):
        script.post("/api/events", bus("capped", data="x" * 500))
    agent = bearer(script.post("/api/access/tokens", {"subject": "ada", "roles": ["agent"]})["token"])
    script.post("/api/events", {"type": "reward", "scope": "routes", "agent_id": "ada", "trace_id": label, "payload": {"pattern": label, "value": 1}}, agent)
    script.send("DELETE", "/api/rankings/forgotten")
    script.read("/api/rankings/routes")
    kept, erased = (script.post("/api/events", bus("orders", data=data)) for data in (label, script.upload(f"erased {label}")))
    script.send("DELETE", f"/api/events/{erased['id']}")
    script.read(f"/api/events/{kept['id']}")
    script.post("/api/events", bus("purged"))
    script.post("/api/purges", {"topic": "purged"})

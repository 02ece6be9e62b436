"""A resource accepts what it has just returned, including its own id and its read-only fields.

Each row of `RESOURCES` is one way to write a resource of the native API. A test creates the resource, reads it at another
node, and sends that response back.
"""

import uuid
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from support.access import Guarded
from support.across import Across, iso_time, pick
from support.cluster import poll


@dataclass
class Resource:
    """One way to write a resource. In its paths and its `body`, `ID` stands for a new id."""

    #: The operation that receives the response, as in the OpenAPI document.
    operation: str
    #: The path of that request.
    path: str
    #: The body that creates the resource.
    body: dict | None
    #: A new value for one field; None if no field can be written. A POST that is idempotent by id refuses it with 409.
    edit: dict | None
    #: The field of the response that repeats the id.
    id_field: str | None = "id"
    #: The request that takes `body`. By default it is the same as the one under test.
    create: str | None = None
    #: The path that returns the resource, or a list that contains it. By default it is `path`.
    read: str | None = None
    #: Finds the resource in the response to `read`, given its id.
    select: Callable[[dict, str], dict] | None = None
    #: Whether only the write returns the resource.
    is_write_only: bool = False
    #: Whether fields of the client's own are allowed.
    is_open: bool = False

    def __post_init__(self):
        self.method = self.operation.split()[0]
        self.is_immutable = self.method == "POST" and self.operation != "POST /api/workflows"


MANIFEST = {"status": "idle", "agent_type": "clerk", "description": "Files things", "capabilities": ["filing", {"name": "sorting", "description": "By date"}],
            "available_resources": ["desk"], "current_activities": ["t1"], "price": 3, "public_profile": {"name": "Cy"}, "metadata": {"floor": 2}}
# With these times, the priority does not change while the test runs.
DIALOGUE = {"importance": 7, "relation": 0.25, "deadline_at": iso_time(days=9), "last_interaction_at": iso_time(days=-1)}
CHAT = {"id": "ID", "chat_type": "group", "created_by": "ada", "participants": ["bob"], "access_rights": {"bob": "admin"}, "topic": "Plans"}
NODE = {"id": "ID", "type": "file", "data": {"size": 1}}
STEPS = [{"id": "fetch", "agent_id": "ada"}, {"id": "check", "agent_id": "bob", "depends_on": ["fetch"], "retry": {"attempts": 2}}]
TASK = {"id": "ID", "created_by": "ada", "description": "File it", "skills_required": ["filing"], "input": {"a": 1}, "deadline_at": iso_time(days=9)}
BUDGET = {"usd": 5, "tokens": 1000, "per": "day"}

RESOURCES = [
    Resource("PUT /api/agents/{agent_id}", "/api/agents/ID", MANIFEST, {"status": "busy"}, "agent_id"),
    Resource("PATCH /api/agents/{agent_id}", "/api/agents/ID", MANIFEST, {"status": "busy"}, "agent_id", create="PUT /api/agents/ID"),
    Resource("PUT /api/agents/{agent_id}/attention", "/api/agents/ID/attention", DIALOGUE, {"current_focus": "d1"}, "agent_id",
             create="PUT /api/agents/ID/attention/d1"),
    Resource("PUT /api/agents/{agent_id}/attention/{dialogue_id}", "/api/agents/ada/attention/ID", DIALOGUE, {"importance": 2}, "dialogue_id",
             read="/api/agents/ada/attention", select=lambda found, id: next(it for it in found["attention_queue"] if it["dialogue_id"] == id)),
    Resource("PUT /api/capabilities/{name}", "/api/capabilities/ID", {"includes": ["filing"]}, {"includes": ["stapling"]}, "name", read="/api/capabilities"),
    Resource("POST /api/chats", "/api/chats", CHAT, {"topic": "Results"}, read="/api/chats/ID"),
    Resource("POST /api/chats", "/api/chats", {"chat_type": "private", "created_by": "ada", "participants": ["ID"]}, None, read="/api/chats"),
    Resource("PATCH /api/chats/{id}", "/api/chats/ID", CHAT, {"topic": "Results"}, create="POST /api/chats"),
    Resource("PUT /api/chats/{id}/members/{agent_id}", "/api/chats/lobby/members/ID", {"role": "guest"}, {"role": "member"}, "agent_id", is_write_only=True),
    Resource("PATCH /api/chats/{id}/speaker", "/api/chats/ID/speaker", CHAT, {"slot_ms": 5000}, "chat_id", create="POST /api/chats"),
    Resource("POST /api/chats/{id}/messages", "/api/chats/lobby/messages", {"id": "ID", "from": "ada", "to": "bob", "content": "Hi"}, {"content": "Bye"}),
    Resource("POST /api/bus/messages", "/api/bus/messages", {"id": "ID", "sender": "ada", "receiver": "bob", "message_type": "query", "content": "Hi"},
             {"content": "Bye"}, read="/api/bus/history?agent_id=bob"),
    Resource("POST /api/events", "/api/events", {"id": "ID", "topic": "news", "type": "posted", "source": "ada", "data": 1}, {"data": 2},
             read="/api/events/ID", is_open=True),
    Resource("POST /api/events", "/api/events", {"id": "ID", "scope": "ui", "type": "test", "trace_id": "t", "agent_id": "ada", "payload": {"pattern": "p"}},
             {"trace_id": "u"}, read="/api/events/ID", is_open=True),
    Resource("PUT /api/context/{namespace}/{key}", "/api/context/team/ID", {"value": {"a": 1}, "ttl_ms": 3_600_000}, {"value": {"a": 2}}, "key"),
    Resource("PUT /api/context/{namespace}/{key}", "/api/context/team/ID", {"value": {"a": 1}, "agent_id": "ada"}, {"value": {"a": 2}}, "key"),
    Resource("PATCH /api/context/{namespace}/{key}", "/api/context/team/ID", {"value": {"a": 1}, "ttl_ms": 3_600_000}, {"value": {"a": 2}}, "key",
             create="PUT /api/context/team/ID"),
    Resource("PATCH /api/groups/{name}", "/api/groups/ID", {}, {"when_full": "drop"}, "name"),
    Resource("POST /api/graph/nodes", "/api/graph/nodes", NODE, {"data": {"size": 2}}, read="/api/graph/nodes/ID"),
    Resource("PATCH /api/graph/nodes/{id}", "/api/graph/nodes/ID", NODE, {"data": {"size": 2}}, create="POST /api/graph/nodes"),
    Resource("POST /api/workflows", "/api/workflows", {"name": "ID", "steps": STEPS}, {"description": "Fetches"}, "name", read="/api/workflows/ID"),
    Resource("PUT /api/workflows/{name}", "/api/workflows/ID", {"description": "Two steps", "steps": STEPS}, {"description": "Fetches"}, "name"),
    Resource("PUT /api/schedules/{name}", "/api/schedules/ID", {"workflow": "nightly", "cron": "0 3 29 2 *", "input": {"a": 1}}, {"overlap": "allow"}, "name"),
    Resource("POST /api/tasks", "/api/tasks", TASK, {"description": "Shred it"}, read="/api/tasks/ID"),
    Resource("POST /api/votes", "/api/votes", {"id": "ID", "created_by": "ada", "question": "Tea?", "options": ["yes", "no"], "voters": ["ada", "bob"]},
             {"question": "Coffee?"}, read="/api/votes/ID"),
    Resource("POST /api/logs", "/api/logs", {"id": "ID", "level": "warn", "message": "Low on ink", "agent_id": "ada"}, {"message": "Out of ink"}),
    Resource("PUT /api/budgets/cluster", "/api/budgets/cluster", BUDGET, {"usd": 6}, None),
    Resource("PUT /api/budgets/{scope}/{name}", "/api/budgets/agent/ID", BUDGET, {"usd": 6}, "name"),
    Resource("PUT /api/prices/{model}", "/api/prices/ID", {"input": 1.5, "output": 3}, {"input": 2}, "model"),
    Resource("PUT /api/prompt-agents/{agent_id}", "/api/prompt-agents/ID", {"model": "m", "system_prompt": "Be brief."}, {"model": "n"}, "agent_id"),
    Resource("PUT /api/model-limits/cluster", "/api/model-limits/cluster", {"concurrency": 4}, {"concurrency": 5}, None),
    Resource("PUT /api/model-limits/{scope}/{name}", "/api/model-limits/model/ID", {"concurrency": 4}, {"concurrency": 5}, "name"),
    Resource("PUT /api/retention/{topic}", "/api/retention/ID", {"max_age_ms": 60_000}, {"max_age_ms": 90_000}, "topic"),
    Resource("PUT /api/access/roles/{name}", "/api/access/roles/ID", {"grants": ["read topic news"]}, {"grants": ["write topic news"]}, "name",
             read="/api/access/roles"),
    Resource("PUT /api/access/tenants/{name}", "/api/access/tenants/ID", None, None, "name", read="/api/access/tenants"),
    Resource("PATCH /api/access/tokens/{id}", "/api/access/tokens/ID", {"subject": "ada", "roles": ["agent"], "expires_at": iso_time(days=1)},
             {"expires_at": iso_time(days=2).replace("Z", ".000Z")}, create="POST /api/access/tokens", read="/api/access/tokens"),
]

# These are idempotent by id too, but their response describes an outcome and is not the resource in the request.
ACTIONS = {
    "POST /api/request", "POST /api/costs", "POST /api/accounts/{agent_id}/grants", "POST /api/accounts/{agent_id}/transfers",
    "POST /api/executions", "POST /api/executions/{id}/fork", "POST /api/workflows/{name}/execute", "POST /api/agents/{agent_id}/execute",
    "POST /api/tasks/{id}/messages", "POST /api/executions/{id}/messages",
    "PATCH /api/conversations/{id}", "PUT /api/conversations/{id}/{key}",
}

# A write may change these even if all values stay the same.
WRITE_MARKS = {"updated_at"}


def each(condition: Callable[[Resource], object] = lambda _: True):
    return pytest.mark.parametrize("resource", [it for it in RESOURCES if condition(it)], ids=lambda it: it.operation)


@pytest.fixture(scope="module")
def api(tmp_path_factory):
    """Tenants need a cluster with a key."""
    cluster = Guarded(tmp_path_factory.mktemp("echo"))
    try:
        api = Across(cluster.start())
        api.register("ada", "bob")
        api.post("/api/chats", CHAT | {"id": "lobby"})
        api.put("/api/workflows/nightly", {"steps": STEPS})
        yield api
    finally:
        cluster.stop()


def with_id(value, id: str):
    if isinstance(value, dict):
        return {name: with_id(it, id) for name, it in value.items()}
    if isinstance(value, list):
        return [with_id(it, id) for it in value]
    return value.replace("ID", id) if isinstance(value, str) else value


def new_id(resource: Resource) -> str:
    """Most resources take a UUID, but the name of a tenant has at most 32 bytes."""
    return f"t{uuid.uuid4().hex[:12]}" if "/tenants/" in resource.path else str(uuid.uuid4())


def create_group(api: Across, name: str):
    """Only a subscription creates a queue group."""
    api.reader.get(f"/api/stream?topic=unused&group={name}", stream=True).close()
    poll(lambda: not any(node.get(f"/api/groups/{name}").json().get("consumers", True) for node in (api.reader, api.writer)),
         10, "both nodes know the group, and its consumer has left")


class Instance:
    """A new resource of one row. `original` is the resource as another node has returned it."""

    def __init__(self, api: Across, resource: Resource):
        self.api, self.resource, self.id = api, resource, new_id(resource)
        if "/attention" in resource.path or "/chats" in resource.path:
            api.register(self.id)
        if "/groups/" in resource.path:
            create_group(api, self.id)
        method, path = with_id(resource.create or f"{resource.method} {resource.path}", self.id).split()
        self.written = api.json(method, path, with_id(resource.body, self.id))
        # The node chooses the ids of tokens and of private chats.
        self.id = self.written.get("id", self.id)
        self.original = self.read()

    def read(self) -> dict:
        resource = self.resource
        if resource.is_write_only:
            return self.written
        found = self.api.get(with_id(resource.read or resource.path, self.id))
        if resource.select:
            return resource.select(found, self.id)
        if isinstance(found, list):
            [found] = [it for it in found if it[resource.id_field] == self.id]
        return found

    def send(self, body: dict):
        response = self.api.send(self.resource.method, with_id(self.resource.path, self.id), body, node=self.api.reader)
        if response.ok:
            self.written = response.json()
        return response

    def assert_unchanged(self):
        now = self.read()
        names = (now.keys() | self.original.keys()) - WRITE_MARKS
        assert pick(now, names) == pick(self.original, names)


def test_the_table_has_every_operation_that_writes_a_resource(openapi):
    idempotent = {"$ref": "#/components/parameters/IdempotencyKey"}
    writes = {f"{method.upper()} {path}" for path, operations in openapi["paths"].items() if path.startswith("/api/")
              for method, operation in operations.items() if method in ("put", "patch") or idempotent in operation.get("parameters", [])}
    assert writes | {"POST /api/workflows"} == {it.operation for it in RESOURCES} | ACTIONS


@each()
def test_an_unchanged_response_is_accepted_and_changes_nothing(api, resource):
    instance = Instance(api, resource)
    response = instance.send(instance.original)
    assert response.ok, f"{response.text} for {instance.original}"
    instance.assert_unchanged()


@each(lambda it: it.edit)
def test_an_edited_response_takes_effect(api, resource):
    """A creation cannot edit. It must report the conflict, and must not take the request for a retry."""
    instance = Instance(api, resource)
    assert pick(instance.original, resource.edit) != resource.edit
    response = instance.send(instance.original | resource.edit)
    if resource.is_immutable:
        assert response.status_code == 409, response.text
        instance.assert_unchanged()
    else:
        assert response.ok, response.text
        assert pick(instance.read(), resource.edit) == resource.edit


@each(lambda it: it.id_field and "ID" in it.path)
def test_an_id_that_differs_from_the_path_is_refused_by_name(api, resource):
    instance = Instance(api, resource)
    response = instance.send(instance.original | (resource.edit or {}) | {resource.id_field: new_id(resource)})
    assert (response.status_code, pick(response.json(), ["code", "field"])) == (400, {"code": "invalid_request", "field": resource.id_field}), response.text
    instance.assert_unchanged()


@each(lambda it: not it.is_open)
def test_a_misspelt_field_is_refused_by_name(api, resource):
    instance = Instance(api, resource)
    response = instance.send(instance.original | (resource.edit or {}) | {"descripton": "A slip"})
    assert (response.status_code, pick(response.json(), ["code", "field"])) == (400, {"code": "unknown_field", "field": "descripton"}), response.text
    instance.assert_unchanged()


def test_an_echoed_manifest_does_not_keep_a_chat_that_the_agent_leaves(api):
    api.register("cy", room_participation=["attic"])
    api.put("/api/chats/lobby/members/cy", {})
    manifest = api.get("/api/agents/cy")
    assert sorted(manifest["room_participation"]) == ["attic", "lobby"]
    api.put("/api/agents/cy", manifest)
    api.json("DELETE", "/api/chats/lobby/members/cy")
    assert api.get("/api/agents/cy")["room_participation"] == ["attic"]

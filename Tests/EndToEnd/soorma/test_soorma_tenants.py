"""One token serves all agents of a Soorma tenant and no others, and a response does not outlive the connection that asked."""

import contextlib
import copy
import json
import uuid

import jwt
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from support.access import Guarded, bearer, fetch, status
from support.cluster import poll
from support.exports import export, load
from support.history import SMALL_LOG, flood


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("soorma-tenants")).start()
    yield cluster
    cluster.stop()


class Tenant:
    """A tenant as Soorma's examples set it up: all requests carry the token of its administrator, and no other header."""

    def __init__(self, node):
        made = node.post("/v1/identity/onboarding", {"bootstrapAdminExternalRef": "example-admin"}).json()
        self.node, self.id = node, made["platform_tenant_id"]
        self.admin = admin = bearer(made["tenant_admin_api_key"]) | {"X-Tenant-ID": self.id}
        self.token = node.post("/v1/identity/tokens/issue", {"principalId": made["bootstrap_admin_principal_id"]}, headers=admin).json()["token"]
        self.headers = bearer(self.token)

    def user(self, name: str) -> "Tenant":
        """The same tenant, with the token of an end user."""
        user, draft = copy.copy(self), {"tenantDomainId": self.id, "principalType": "user", "externalRef": name}
        user.principal = self.node.post("/v1/identity/principals", draft, headers=self.admin).json()["principal_id"]
        user.headers = bearer(self.node.post("/v1/identity/tokens/issue", {"principalId": user.principal}, headers=self.admin).json()["token"])
        return user

    def call(self, method: str, path: str, body=None):
        code, text = fetch(self.node, method, path, self.headers, None, body)
        assert code < 300, text
        return json.loads(text or "null")

    def publish(self, source: str, topic: str, type: str, **fields):
        self.call("POST", "/v1/events/publish", {"event": {"source": source, "topic": topic, "type": type} | fields})

    @contextlib.contextmanager
    def listen(self, topic: str, name: str, id: str | None = None):
        """Yields the events of a stream."""
        query = {"topics": topic, "agent_id": id or name, "agent_name": name}
        with self.node.get("/v1/events/stream", params=query, headers=self.headers, stream=True) as stream:
            assert stream.status_code == 200, stream.text
            frames = (json.loads(line[6:]) for line in stream.iter_lines(chunk_size=1) if line.startswith(b"data: "))
            next(frames)
            yield (frame for frame in frames if "type" in frame)
        poll(lambda: self.node.get(f"/api/presence/{self.id}.{id or name}").json().get("connections", 0) == 0, 10, "the stream has ended")


def test_tenants_use_the_same_names_without_seeing_each_other(cluster):
    one, other = Tenant(cluster[0]), Tenant(cluster[0])
    assert jwt.decode(one.token, options={"verify_signature": False})["tenant_id"] == one.id
    for tenant in (one, other):
        tenant.call("POST", "/v1/agents", {"agentId": "worker-0123abcd", "name": "worker", "description": tenant.id})
        tenant.call("POST", "/v1/events", {"eventName": "asked", "topic": "action-requests", "description": tenant.id})
        tenant.call("POST", "/v1/schemas", {"schemaName": "s", "version": "1", "jsonSchema": {"title": tenant.id}, "ownerAgentId": "worker-0123abcd"})
        tenant.call("PUT", "/v1/memory/working/plan/key", {"value": tenant.id})
    for tenant, rival in ((one, other), (other, one)):
        for path in ("/v1/agents", "/v1/agents?agent_id=worker-0123abcd", "/v1/events", "/v1/schemas", "/v1/schemas/s", "/v1/memory/working/plan/key"):
            assert tenant.id in (text := json.dumps(tenant.call("GET", path))) and rival.id not in text, path
    assert one.call("GET", "/v1/agents?name=worker")["agents"][0]["agentId"] == "worker-0123abcd"

    with one.listen("business-facts", "worker") as mine, other.listen("business-facts", "worker") as theirs:
        one.publish("client", "business-facts", "first")
        other.publish("client", "business-facts", "second")
        assert [(event["type"], event["source"]) for event in (next(mine), next(theirs))] == [("first", "client"), ("second", "client")]


def test_a_tenant_token_acts_as_no_agent_outside_its_tenant(cluster):
    node, tenant, other = cluster[0], Tenant(cluster[0]), Tenant(cluster[0])
    assert node.request("PUT", "/api/agents/ada", json={"description": "the cluster's"}).ok
    tenant.call("POST", "/v1/agents", {"agentId": "ada", "name": "ada"})
    tenant.call("DELETE", "/v1/agents/ada")
    tenant.publish("ada", "billing-events", "forged")
    assert node.get("/api/agents/ada").json()["description"] == "the cluster's"
    assert node.get("/api/events/topic/billing-events").json()[0]["source"] == f"{tenant.id}.ada"
    for victim in ("ada", f"{other.id}.worker"):
        assert status(node, "POST", f"/api/bus/mailbox/{victim}/take", tenant.headers) == 403
        assert status(node, "POST", "/api/events", tenant.headers, {"topic": "a", "type": "t", "source": victim}) == 403
    assert status(node, "GET", "/v1/memory/plans", tenant.headers | {"X-Tenant-ID": other.id}) == 403


def test_a_tenant_token_is_refused_outside_the_routes_that_keep_tenants_apart(cluster):
    node, tenant = cluster[0], Tenant(cluster[0])
    Tenant(node).publish("client", "billing-events", "private")
    call = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": {"name": "remember", "arguments": {"key": "a/b", "value": "c"}}}
    for method, path, body in [("GET", "/api/events/topic/billing-events", None), ("GET", "/api/stream?topic=billing-events", None),
                               ("PUT", "/api/context/shared/key", {"value": 1}), ("GET", "/compat/cloudevents/topics/billing-events", None),
                               ("POST", "/v1/plans/execute", {"tasks": [{"name": "a"}]}), ("POST", "/mcp", call)]:
        assert "valid only for the API of Soorma" in fetch(node, method, path, tenant.headers, None, body)[1], path
    with pytest.raises(ConnectionClosed, match="valid only"), connect(node.url.replace("http", "ws") + "/ws",
                                                                      additional_headers=tenant.headers, proxy=None) as socket:
        socket.recv(10)


def test_the_response_of_a_shared_agent_reaches_only_the_tenant_that_asked(cluster):
    one, other = Tenant(cluster[0]), Tenant(cluster[0])
    with one.listen("action-results", "client") as mine, other.listen("action-results", "client") as theirs:
        one.publish("client", "action-requests", "look", correlation_id=one.id)
        other.publish("client", "action-requests", "look", correlation_id=other.id)
        for tenant in (one, other):
            tenant.publish("client", "action-requests", "look", correlation_id="order-1")
        for type, correlation in (("ambiguous", "order-1"), ("unclaimed", "nobody"), ("first", one.id), ("second", other.id)):
            cluster[0].emit({"topic": "action-results", "type": type, "source": "shared", "correlation_id": correlation})
        assert (next(mine)["type"], next(theirs)["type"]) == ("first", "second")


def test_an_event_belongs_to_the_tenant_of_its_archived_request(tmp_path):
    cluster = Guarded(tmp_path, extra=SMALL_LOG, durable=True).start()
    try:
        one, other = Tenant(cluster[0]), Tenant(cluster[0])
        one.publish("client", "action-requests", "look", correlation_id="slow")
        flood(*cluster)
        topics = "action-results,business-facts"
        with one.listen(topics, "client") as mine, other.listen(topics, "client") as theirs:
            for topic, type, correlation in (("action-results", "late", "slow"), ("business-facts", "private", "slow"),
                                             ("business-facts", "public", "nobody")):
                cluster[0].emit({"topic": topic, "type": type, "source": "shared", "correlation_id": correlation})
            assert next(theirs)["type"] == "public"
            assert {next(mine)["type"] for _ in range(3)} == {"late", "private", "public"}
    finally:
        cluster.stop()


def test_an_event_belongs_to_the_tenant_of_its_imported_request(secured, tmp_path):
    [node] = cluster = secured(durable=True)
    one, other = Tenant(node), Tenant(node)
    one.publish("client", "action-requests", "look", correlation_id="old")
    file = export(cluster, tmp_path / "file", "--topic", "action-requests")
    node.post("/api/purges", {"topic": "action-requests"}).raise_for_status()
    assert load(cluster, file)["imported"] == 1
    with other.listen("business-facts", "client") as theirs:
        for type, correlation in ("private", "old"), ("public", "nobody"):
            node.emit({"topic": "business-facts", "type": type, "source": "shared", "correlation_id": correlation})
        assert next(theirs)["type"] == "public"


def test_a_tenant_captures_no_response_by_reusing_or_flooding_a_correlation_id(cluster):
    node, victim, mallory = cluster[0], Tenant(cluster[0]), Tenant(cluster[0])
    victim.publish("client", "action-requests", "look", correlation_id="flooded")
    node.emit({"topic": "action-requests", "type": "look", "source": "client", "correlation_id": "reused"})
    with mallory.listen("action-results", "client") as events:
        for _ in range(256):
            mallory.publish("client", "notification-events", "noise", correlation_id="flooded")
        for correlation in "flooded", "reused", "own":
            mallory.publish("client", "action-requests", "look", correlation_id=correlation)
            node.emit({"topic": "action-results", "type": correlation, "source": "shared", "correlation_id": correlation})
        assert types_until("own", events) == []


def test_the_tenant_id_that_a_service_chooses_does_not_change_its_platform_tenant(cluster):
    one, other = Tenant(cluster[0]), Tenant(cluster[0])
    with one.listen("business-facts", "worker") as mine, other.listen("business-facts", "worker") as theirs:
        one.publish("client", "business-facts", "forged", tenant_id=other.id, platform_tenant_id=other.id)
        other.publish("client", "business-facts", "end")
        assert (next(mine)["platform_tenant_id"], types_until("end", theirs)) == (one.id, [])


def types_until(last: str, events) -> list[str]:
    return list(iter(lambda: next(events)["type"], last))


@pytest.mark.parametrize("topic", ["action-requests", "action-results", "notification-events"])
def test_a_user_receives_only_its_own_events(cluster, topic):
    tenant, other = Tenant(cluster[0]), Tenant(cluster[0])
    ann, mallory = tenant.user("ann"), tenant.user("mallory")
    with ann.listen(topic, "ann") as hers, mallory.listen(topic, "mallory") as theirs:
        if topic == "action-results":
            tenant.publish("worker", topic, "of ann", user_id="ann")
        else:
            ann.publish("ann", topic, "of ann")
            other.user("mallory").publish("mallory", topic, "by a namesake")
        tenant.publish("worker", topic, "for ann", user_id=ann.principal)
        tenant.publish("worker", topic, "between services")
        other.publish("worker", topic, "for a namesake", user_id="mallory")
        cluster[0].emit({"topic": topic, "type": "of the cluster", "source": "shared", "user_id": "mallory"})
        for name in "ann", "mallory":
            tenant.publish("worker", topic, "end", user_id=name)
        assert (types_until("end", hers), types_until("end", theirs)) == (["of ann", "for ann"], [])


@pytest.mark.parametrize("field", ["correlation_id", "id"])
def test_a_response_without_a_user_reaches_only_the_user_who_asked(cluster, field):
    tenant = Tenant(cluster[0])
    ann, mallory = tenant.user("ann"), tenant.user("mallory")
    with ann.listen("action-results", "ann") as hers, mallory.listen("action-results", "mallory") as theirs:
        for caller, name, requests in (ann, "ann", "ab"), (tenant, "planner", "c"), (mallory, "mallory", "bc"):
            for request in requests:
                caller.publish(name, "action-requests", "ask", **{field: tenant.id + request})
        for request in "abc":
            tenant.publish("worker", "action-results", request, correlation_id=tenant.id + request)
            cluster[0].emit({"topic": "action-results", "type": request, "source": "shared", "correlation_id": tenant.id + request})
        for name in "ann", "mallory":
            tenant.publish("worker", "action-results", "end", user_id=name)
        assert (types_until("end", hers), types_until("end", theirs)) == (["a", "a"], [])


def test_a_user_publishes_only_as_itself(cluster):
    node, tenant = cluster[0], Tenant(cluster[0])
    mallory, event = tenant.user("mallory"), {"source": "mallory", "topic": "plan-events", "type": "t"}
    for forged in {"user_id": "ann"}, {"userId": "ann"}, {"tenant_id": Tenant(node).id}, {"tenantId": "acme"}, {"source": "ann"}, {"topic": "action-results"}:
        assert status(node, "POST", "/v1/events/publish", mallory.headers, {"event": event | forged}) == 403, forged
    assert status(node, "POST", "/v1/events", mallory.headers, {"eventName": "ask", "topic": "action-requests"}) == 403
    mallory.publish(**event, platform_tenant_id="acme")
    [stored] = node.get("/api/events/topic/plan-events").json()
    assert (stored["user_id"], stored["tenant_id"], stored["platform_tenant_id"]) == ("mallory", tenant.id, tenant.id)


def test_a_user_reads_no_request_through_the_tracker_the_memory_or_a_task(cluster):
    node, tenant = cluster[0], Tenant(cluster[0])
    mallory = tenant.user("mallory")
    for path in ("/v1/tracker/plans/p/timeline", "/v1/tracker/sessions/s/plans", "/v1/plans/p", "/v1/memory/plans", "/v1/memory/task-context/t",
                 "/api/events/topic/action-requests", "/v1/events/stream?topics=action-requests&agent_id=mallory&agent_name=worker"):
        assert status(node, "GET", path, mallory.headers) == 403, path
    agent = {"agentId": "mallory", "name": "mallory", "consumedEvents": ["prying"]}
    assert status(node, "POST", "/v1/agents", mallory.headers, agent | {"capabilities": ["prying"]}) == 403
    mallory.call("POST", "/v1/agents", agent | {"capabilities": []})
    assert node.request("PATCH", f"/api/agents/{tenant.id}.mallory", json={"capabilities": ["prying"]}).ok
    with mallory.listen("action-requests", "mallory"):
        task = node.post("/api/tasks", {"created_by": "ada", "description": "private", "skills_required": ["prying"]}).json()
        assert node.get(f"/api/tasks/{task['id']}?wait_ms=1000").json()["status"] == "open"


def test_a_step_for_an_agent_outside_a_tenant_does_not_reach_it(cluster):
    node, tenant = cluster[0], Tenant(cluster[0])
    with tenant.listen("action-requests", "payroll") as events:
        steps = [{"id": "a", "event": "pay", "agent_id": "payroll", "input": {"assigned_to": "anybody"}},
                 {"id": "b", "event": "pay", "agent_id": f"{uuid.uuid4()}.payroll"}, {"id": "c", "event": "offer"}]
        for step in steps:
            run = node.post("/api/executions?wait_ms=0", {"steps": [step]}).json()
            poll(lambda: run["id"] in node.get("/api/events/topic/action-requests").text, 10, "the step's request")
        assert next(events)["type"] == "offer"


def test_tenants_and_users_cannot_take_each_others_event_ids(cluster):
    tenant, id = Tenant(cluster[0]), str(uuid.uuid4())
    with tenant.listen("system-events", "worker") as events:
        for caller, name in (Tenant(cluster[0]), "rival"), (tenant.user("mallory"), "mallory"), (tenant.user("ann"), "ann"):
            for _ in range(2):
                caller.publish(name, "system-events", "t", id=id)
        assert [(event["source"], event["id"]) for event in (next(events), next(events))] == [("mallory", id), ("ann", id)]


def test_the_tracker_shows_only_the_events_of_its_tenant(cluster):
    one, other = Tenant(cluster[0]), Tenant(cluster[0])
    one.publish("planner", "action-requests", "secret", correlation_id="plan-1", tenant_id=other.id)
    one.call("POST", "/v1/plans/plan-1/progress", {"task_id": "t", "status": "running"})
    timeline = json.dumps(one.call("GET", "/v1/tracker/plans/plan-1/timeline"))
    assert "secret" in timeline and "task.progress" in timeline
    assert status(other.node, "GET", "/v1/tracker/plans/plan-1/timeline", other.headers) == 404


def test_a_task_reaches_the_worker_of_a_tenant(cluster):
    node, tenant = cluster[0], Tenant(cluster[0])
    tenant.call("POST", "/v1/agents", {"agentId": "scribe-0123abcd", "name": "scribe", "capabilities": ["scribing"], "consumedEvents": ["scribing"]})
    with tenant.listen("action-requests", "scribe", "scribe-0123abcd") as events:
        task = node.post("/api/tasks", {"created_by": "ada", "description": "a note", "skills_required": ["scribing"], "conversation_id": "c"}).json()
        asked = next(events)
        assert (asked["data"]["assigned_to"], asked["data"]["text"], asked["data"]["conversation_id"]) == ("scribe-0123abcd", "a note", "c")
        tenant.publish("scribe", asked["response_topic"], asked["response_event"], correlation_id=asked["correlation_id"], data={"result": {"n": 1}})
        assert node.get(f"/api/tasks/{task['id']}?wait_ms=9000").json()["status"] == "completed"


def test_the_text_of_a_task_does_not_become_a_reference_to_a_blob(cluster):
    node, tenant = cluster[0], Tenant(cluster[0])
    text = json.dumps({"file": node.request("POST", "/api/blobs", data=b"secret").json()})
    tenant.call("POST", "/v1/agents", {"agentId": "clerk-0123abcd", "name": "clerk", "capabilities": ["filing"], "consumedEvents": ["filing"]})
    with tenant.listen("action-requests", "clerk", "clerk-0123abcd") as events:
        node.post("/api/tasks", {"created_by": "ada", "description": text, "skills_required": ["filing"]})
        assert next(events)["data"].get("text") == text


@pytest.mark.parametrize("ids", [(None, None), ("agent-00000001", "agent-00000002")], ids=["named", "default ids"])
@pytest.mark.parametrize("when", ["before the first run ends", "between the runs", "during the second run"])
def test_a_response_does_not_reach_the_next_run_of_a_client(cluster, when, ids):
    tenant = Tenant(cluster[0])

    def respond(to: str, moment: str):
        if moment in (when, ""):
            tenant.publish("worker", "action-results", "greeted", correlation_id=f"{to}{tenant.id}", data={"to": to})

    with tenant.listen("action-results", "client", ids[0]):
        tenant.publish("client", "action-requests", "greet", correlation_id=f"alice{tenant.id}", response_event="greeted")
        respond("alice", "before the first run ends")
    respond("alice", "between the runs")
    with tenant.listen("action-results", "client", ids[1]) as events:
        respond("alice", "during the second run")
        tenant.publish("client", "action-requests", "greet", correlation_id=f"bob{tenant.id}", response_event="greeted")
        respond("bob", "")
        assert next(events)["data"] == {"to": "bob"}


def test_a_restarted_agent_gets_the_responses_that_it_has_missed(cluster):
    tenant = Tenant(cluster[0])
    with tenant.listen("action-results", "planner", "planner-00000001"):
        tenant.publish("planner", "action-requests", "greet", correlation_id=tenant.id, response_event="greeted")
    tenant.publish("worker", "action-results", "greeted", correlation_id=tenant.id)
    with tenant.listen("action-results", "planner", "planner-00000002") as events:
        assert next(events)["type"] == "greeted"

"""A token works only while its parent does, and only for what both allow."""

import base64
import hmac
import json
import time

import pytest

from support.access import bearer, part, status
from support.callers import Client, event, read_until, running, secret
from support.cluster import poll
from support.commands import hypha, succeeded
from support.tenants import SHARED_KEY, Tenant
from support.world import DAY, HOUR, call, settle

TOKENS = "/api/access/tokens"
DELEGATE = ("write cluster tokens", "act agent >")
LAST_CHUNK = "\r\n0\r\n\r\n"


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with running(tmp_path_factory.mktemp("pair"), 2) as cluster:
        yield cluster


def child(parent: Client, name: str, *grants: str, role: str | None = None, **fields) -> Client:
    made = parent.ok("POST", TOKENS, {"subject": name, "grants": list(grants), "roles": [role] if role else [], **fields})
    return Client(parent.node, made["token"], name=name, token_id=made["id"])


def listed(client: Client) -> dict[str, dict]:
    return {token["id"]: token for token in client.ok("GET", TOKENS + "?limit=1000")}


def may(client: Client, grant: str) -> bool:
    return client.ok("GET", f"/api/access/check?grant={grant}")["allowed"]


def works(client: Client) -> bool:
    return client.get("/api/access/me").ok


def command(client: Client, *arguments: str):
    return hypha(*arguments, "--node", client.node.url, HYPHA_TOKEN=client.token)


def in_hours(hours: float) -> int:
    return int(time.time() + hours * HOUR) * 1_000


# Ending


def test_a_revocation_ends_all_descendants_and_their_connections_at_another_node(pair):
    boss = pair.client("boss", role="operator")
    lead = child(boss, "lead", *DELEGATE, role="agent")
    made = lead.ok("POST", TOKENS, {"subject": "ada"})
    ada, bystander = Client(pair[0], made["token"], name="ada").at(pair[1]), pair.client("ada").at(pair[1])
    nats = ada.nats()
    nats.exchange("")
    with ada.stream("/api/stream?topic=news") as stream, ada.socket() as socket:
        printed = succeeded(command(pair.operator, "token", "revoke", boss.token_id))
        assert printed == f"revoked the token {boss.token_id} and 2 descendants\n"
        # Each of these reads fails if its connection stays open.
        read_until(stream, LAST_CHUNK)
        assert socket.wait_for(type="no such message") is None
        assert b"-ERR" in nats.until(b"-ERR")
    refusal = ada.get("/api/access/me")
    assert refusal.status_code == 401 and f"its ancestor {boss.token_id} was revoked" in refusal.text
    assert Client(pair[0], made["model_key"]).get("/v1/models").status_code == 401
    assert not works(lead) and works(bystander)
    assert listed(pair.operator)[made["id"]]["revoked_with"] == boss.token_id
    assert pair.operator.request("PATCH", f"{TOKENS}/{made['id']}", {"expires_at": in_hours(1)}).status_code == 409


def test_a_token_made_in_a_partition_ends_with_a_parent_that_was_revoked_on_the_other_side(world):
    a, b, c = nodes = world.launch("a b c")
    boss = child(Client(a, None), "boss", role="operator").at(c)
    world.cut([a, b], [c])
    call(a, "DELETE", f"{TOKENS}/{boss.token_id}")
    late = child(boss, "late")
    assert works(late)
    world.heal()
    settle(nodes)
    for node in nodes:
        assert f"its ancestor {boss.token_id} was revoked" in Client(node, late.token).get("/api/access/me").text


def test_descendants_expire_with_their_parent_and_return_with_its_renewal(world):
    [node] = world.launch("a")
    boss = child(Client(node, None), "boss", *DELEGATE, role="agent", expires_at=in_hours(3))
    ada = child(boss, "ada")
    assert listed(boss)[ada.token_id]["ancestor_expires_at"]
    world.elapse(2 * HOUR)
    boss.ok("POST", "/api/access/me/renew")
    world.elapse(2 * HOUR)
    with ada.stream("/api/stream?topic=news") as stream:
        world.elapse(2 * HOUR)
        read_until(stream, LAST_CHUNK)
    assert f"its ancestor {boss.token_id} has expired" in ada.get("/api/access/me").text
    assert Client(node, None).get("/api/access/check?subject=ada&grant=read topic a").status_code == 404
    call(node, "PATCH", f"{TOKENS}/{boss.token_id}", {"expires_at": in_hours(24)})
    assert works(ada)


def test_an_expired_parent_is_kept_for_the_work_of_its_descendants(world):
    [node] = world.launch("a")
    operator = Client(node, None)
    boss, idle = (child(operator, name, *DELEGATE, role="agent", expires_at=in_hours(1)) for name in ("boss", "idle"))
    ada, unused = child(boss, "ada"), child(idle, "unused")
    ada.ok("PUT", "/api/workflows/w", {"steps": [{"id": "a", "wait": {"for_ms": 1}}]})
    world.elapse(9 * DAY)
    # Creating a token deletes the obsolete ones.
    poll(lambda: child(operator, "other") and not {idle.token_id, unused.token_id} & set(listed(operator)), 10, "the idle chain is deleted")
    assert call(node, "POST", "/api/workflows/w/execute?wait_ms=8000", {})["status"] == "completed"
    operator.ok("DELETE", f"{TOKENS}/{boss.token_id}")
    refusal = operator.request("POST", "/api/workflows/w/execute", {})
    assert refusal.status_code == 403 and boss.token_id in refusal.text


# Rights


def test_a_token_has_only_what_it_and_its_parent_allow_now(shared):
    shared.role("foreman", *DELEGATE, "read topic jobs.>", "write topic jobs.*.done", "not read topic jobs.pay", "read context >")
    foreman = shared.client("foreman", role="foreman")
    wanted = ["act agent {me}", "read topic >", "write topic jobs.build.*", "read context agent.boss"]
    done = command(foreman, "token", "create", "worker", "--can", ",".join(wanted))
    assert done.stderr.rstrip().endswith("lacks them: " + ", ".join(wanted[1:]))
    worker = Client(shared[0], succeeded(done).strip())
    worker.ok("POST", "/api/events", event("jobs.build.done", source="worker"))
    assert worker.events("jobs.build.done")
    for topic in "jobs.build.start", "jobs.test.done":
        worker.denied("POST", "/api/events", event(topic, source="worker"))
    for path in "/api/events/topic/news", "/api/events/topic/jobs.pay", "/api/context/agent.boss":
        worker.denied("GET", path)
    shared.role("foreman", *DELEGATE, "read topic news")
    worker.ok("GET", "/api/events/topic/news")
    worker.denied("GET", "/api/events/topic/jobs.build.done")


@pytest.mark.parametrize("grant", ["write cluster tokens", "manage cluster access"])
def test_the_role_operator_gives_no_more_than_the_parent_has(shared, grant):
    parent = shared.client("narrow", grant, "act agent >", "read topic a")
    made = parent.ok("POST", TOKENS, {"subject": secret(), "roles": ["operator"]})
    assert made["withheld_grants"] == ["everything"]
    pretender = Client(shared[0], made["token"])
    for client in pretender, child(pretender, secret(), role="operator"):
        assert may(client, "read topic a") and not may(client, "read topic b")
        client.denied("POST", "/api/cluster/keys")
    assert parent.request("POST", TOKENS, {"subject": "operator", "roles": ["operator"]}).status_code == 400


def test_the_coordinator_of_a_forwarded_request_applies_the_parents_grants(pair):
    parent = pair.client("dispatcher", *DELEGATE, "write cluster registry", "read task >", "write task open.>")
    worker = child(parent, "picker", role="agent")
    worker.ok("PUT", "/api/agents/picker?ack=mem:2", {})
    # Each task has one coordinator, so one of the two nodes forwards the request.
    for number, node in enumerate(pair):
        for prefix in "open", "closed":
            pair.operator.ok("POST", "/api/tasks?ack=mem:2", {"id": f"{prefix}.{number}", "description": "d", "created_by": "boss"})
        worker.at(node).denied("POST", f"/api/tasks/closed.{number}/claim", {})
        worker.at(node).ok("POST", f"/api/tasks/open.{number}/claim", {})


def test_stored_work_follows_the_parent_of_its_author(shared):
    def start(author: Client) -> tuple[str, str]:
        gate = secret()
        steps = [{"id": "gate", "wait": {"topic": "gate", "correlation_id": gate}},
                 {"id": "read", "depends_on": ["gate"], "wait": {"topic": "pay.report", "correlation_id": gate}}]
        return author.ok("POST", "/api/executions?wait_ms=0", {"steps": steps})["id"], gate

    def finish(execution: str, gate: str) -> str:
        for topic in "pay.report", "gate":
            shared.operator.ok("POST", "/api/events", event(topic, correlation_id=gate))
        return shared.operator.ok("GET", f"/api/executions/{execution}?wait_ms=8000")["status"]

    base = (*DELEGATE, "read task >", "write task >", "read topic gate")
    shared.role("analysts", *base, "read topic pay.>")
    parent = shared.client("analysts", role="analysts")
    author = child(parent, "nina", role="operator")
    first, second, third = start(author), start(author), start(author)
    assert finish(*first) == "completed"
    shared.role("analysts", *base)
    assert finish(*second) == "failed"
    shared.role("analysts", *base, "read topic pay.>")
    author.ok("PUT", "/api/workflows/tick", {"steps": [{"id": "a", "wait": {"for_ms": 1}}]})
    author.ok("PUT", "/api/schedules/tick", {"workflow": "tick", "every_ms": 1_000})
    shared.revoke(parent)
    assert finish(*third) == "failed"
    assert parent.token_id in poll(lambda: shared.operator.ok("GET", "/api/schedules/tick").get("stopped"), 10, "the schedule stops")


@pytest.mark.parametrize("role", ["agent", "operator", "generous"])
def test_a_child_keeps_the_rate_limit_of_its_parent(shared, role):
    shared.role("generous", "read topic >", requests=1_000_000, within_ms=1_000)
    shared.role("slow", *DELEGATE, "read topic >", requests=5, within_ms=3_600_000)
    made = child(shared.client(secret(), role="slow"), secret(), role=role)
    assert [made.get("/api/events").status_code for _ in range(6)] == [200] * 5 + [429]


def test_the_length_of_a_chain_and_the_overlap_of_its_grants_are_limited(shared):
    last = shared.client("link", "write cluster tokens")
    for _ in range(7):
        last = child(last, "link", "write cluster tokens")
    refusal = last.request("POST", TOKENS, {"subject": "link"})
    assert refusal.status_code == 409 and "at most 8 tokens" in refusal.text
    rows = shared.client("grid", "write cluster tokens", *(f"read topic {n}.*" for n in range(40)))
    refusal = rows.request("POST", TOKENS, {"subject": "grid", "grants": [f"read topic *.{n}" for n in range(40)]})
    assert refusal.status_code == 403 and "too many" in refusal.text


# The right to create tokens


def test_the_grant_for_tokens_reaches_only_descendants(shared):
    parent, stranger = shared.client("mine", *DELEGATE), shared.client("stranger")
    first = child(parent, "first", *DELEGATE)
    second = child(first, "second", "act agent {me}")
    assert set(listed(parent)) == {first.token_id, second.token_id} and set(listed(first)) == {second.token_id}
    for other in parent, first, stranger:
        first.denied("PATCH", f"{TOKENS}/{other.token_id}", {"expires_at": in_hours(1)})
        first.denied("DELETE", f"{TOKENS}/{other.token_id}")
    for method, path in ("GET", "/api/access/roles"), ("PUT", "/api/access/tenants/t"), ("POST", "/v1/identity/onboarding"):
        parent.denied(method, path)
    parent.ok("PATCH", f"{TOKENS}/{second.token_id}", {"expires_at": in_hours(1)})
    parent.ok("DELETE", f"{TOKENS}/{second.token_id}")
    assert works(first) and not works(second)


def test_neither_a_wildcard_nor_an_anonymous_operator_creates_tokens(secured):
    cluster = secured(anonymous="operator")
    for client in cluster.client("wide", "write cluster >", "write cluster *", "act agent >"), cluster.nobody:
        client.denied("POST", TOKENS, {"subject": "ada"})
        client.denied("GET", TOKENS)


def test_a_token_cannot_be_created_under_the_name_of_another(shared):
    shared.client("victim")
    holder = shared.client("holder", "write cluster tokens", "act agent team.*", role="agent")
    manager = shared.client("manager", "manage cluster access", role="agent")
    for parent, name in (holder, "victim"), (holder, "unused"), (manager, "victim"):
        refusal = parent.request("POST", TOKENS, {"subject": name})
        assert refusal.status_code == 403 and f"act agent {name}" in refusal.text
    for parent, name in (holder, "holder"), (holder, "team.a"), (manager, "new"), (manager, "new"):
        assert works(child(parent, name))


def test_a_manager_changes_neither_the_roles_nor_the_expiry_of_its_own_chain(shared):
    for role in "upper", "lower", "unrelated":
        shared.role(role, "manage cluster access")
    upper = shared.client("upper", role="upper", expires_at=in_hours(1))
    lower = child(upper, "lower", role="lower", expires_at=in_hours(1))
    for own in upper, lower:
        lower.denied("PUT", f"/api/access/roles/{own.name}", {"grants": ["manage cluster >"]})
        lower.denied("DELETE", f"/api/access/roles/{own.name}")
        lower.denied("PATCH", f"{TOKENS}/{own.token_id}", {"expires_at": in_hours(100)})
    lower.ok("PUT", "/api/access/roles/unrelated", {"grants": ["read topic >"]})
    upper.ok("PATCH", f"{TOKENS}/{lower.token_id}", {"expires_at": in_hours(2)})


# Other parents


def test_the_list_shows_each_parent(shared):
    boss = shared.client("shown", role="operator")
    ada = child(boss, "ada")
    tokens, [key] = listed(shared.operator), shared.operator.ok("GET", "/api/cluster/keys")
    assert tokens[boss.token_id]["parent"] == {"type": "key", "id": key["id"]}
    assert tokens[ada.token_id]["parent"] == {"type": "token", "id": boss.token_id, "subject": "shown"}
    rows = [row.split()[:4] for row in succeeded(command(shared.operator, "token", "list")).splitlines()]
    assert [boss.token_id, "shown", "key", key["id"]] in rows and [ada.token_id, "ada", "token", boss.token_id] in rows


def test_a_json_web_token_limits_its_children_by_its_roles_and_its_signer(secured, tmp_path):
    def encoded(data: bytes) -> str:
        return base64.urlsafe_b64encode(data).rstrip(b"=").decode()

    def signed(seconds: int, *roles: str) -> Client:
        text = part({"alg": "HS256"}) + "." + part({"sub": "ci", "roles": roles, "exp": int(time.time()) + seconds})
        return Client(cluster[0], text + "." + encoded(hmac.digest(SHARED_KEY, text.encode(), "sha256")))

    keys = tmp_path / "jwks.json"
    keys.write_text(json.dumps({"keys": [{"kty": "oct", "k": encoded(SHARED_KEY)}]}))
    cluster = secured(flags=["--jwks", str(keys)])
    cluster.role("ci", *DELEGATE, "read topic builds")
    job, strong = child(signed(600, "ci"), "job", role="agent"), child(signed(600, "operator"), "strong")
    assert may(job, "read topic builds") and not may(job, "read topic pay") and may(strong, "read topic pay")
    [(id, token)] = listed(signed(900, "ci")).items()
    assert id == job.token_id and token["parent"]["subject"] == "ci" and "ancestor_expires_at" not in token
    keys.write_text(json.dumps({"keys": []}))
    poll(lambda: "signer is no longer trusted" in job.get("/api/access/me").text, 10, "the child ends with the key")


def test_the_tokens_of_a_tenants_operator_end_with_it(shared):
    owner = child(shared.tenant("acme"), "owner", role="operator")
    ada = child(owner, "ada")
    ada.ok("PUT", "/api/context/plans/a", {"value": 1})
    Client(shared[0], shared.operator.token, "acme").ok("DELETE", f"{TOKENS}/{owner.token_id}")
    assert not works(ada)


def test_rotating_the_key_of_a_soorma_administrator_ends_its_tokens(shared):
    tenant = Tenant(shared[0])
    _, old = tenant.issue("worker")
    assert status(shared[0], "GET", "/v1/agents", old) == 200
    rotated = shared[0].post("/v1/identity/tenant-admin-credentials/rotate", {}, headers=tenant.admin | tenant.header)
    tenant.admin = bearer(rotated.json()["tenant_admin_api_key"])
    _, new = tenant.issue("worker")
    assert [status(shared[0], "GET", "/v1/agents", token) for token in (old, new)] == [401, 200]


def test_a_parent_cannot_prolong_a_token_that_an_operator_has_shortened(pair):
    parent = pair.client("shortened-parent", *DELEGATE)
    path, now = f"{TOKENS}/{child(parent, 'shortened').token_id}", int(time.time())

    def move(caller: Client, hours: int) -> int:
        return caller.request("PATCH", path, {"expires_at": (now + hours * 3_600) * 1_000}).status_code

    assert [move(parent, hours) for hours in (1, 9)] == [200, 200]
    assert move(pair.operator, 5) == 200
    assert [move(parent, hours) for hours in (6, 1, 5, 6)] == [403, 200, 200, 403]
    assert [move(pair.operator, 7), move(parent, 9)] == [200, 200]

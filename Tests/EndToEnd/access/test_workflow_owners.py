"""Defining, starting and working are separate grants, and only its owner changes a workflow or schedule.

Mallory has the role `agent`. The operator's workflow pays only after ann has approved.
"""

import re

import pytest

from support.callers import Client, event, secret
from support.cluster import poll
from support.journal import attempt, begin

PAUSE = {"steps": [{"id": "a", "wait": {"for_ms": 1}}]}
YEARLY = {"cron": "0 0 1 1 *"}


@pytest.fixture(scope="module")
def operator(shared):
    return shared.operator


@pytest.fixture(scope="module")
def mallory(shared):
    return shared.agent("mallory")


def payment(payer: str) -> dict:
    return {"steps": [{"id": "pay", "agent_id": payer, "input": "{{input}}"}]}


def guarded(payer: str) -> dict:
    return {"steps": [{"id": "ok", "approve": {"by": ["ann"]}}, payment(payer)["steps"][0] | {"depends_on": ["ok"]}]}


def define(client: Client, definition: dict) -> str:
    client.ok("PUT", f"/api/workflows/{(name := secret())}", definition)
    return name


def start(client: Client, workflow: str, input=None) -> str:
    return client.ok("POST", f"/api/workflows/{workflow}/execute?wait_ms=0", {"input": input})["id"]


def ended(client: Client, execution: str) -> dict:
    return client.ok("GET", f"/api/executions/{execution}?wait_ms=8000")


def claim(worker: Client, wait_ms: int = 8_000) -> list[dict]:
    return worker.ok("POST", "/api/tasks/claim", {"wait_ms": wait_ms, "max": 10})


@pytest.mark.parametrize("owner", ["operator", "agent"])
def test_an_agent_changes_neither_the_workflow_nor_the_schedule_of_another(shared, operator, mallory, owner):
    owner = operator if owner == "operator" else shared.client("olga")
    name, own, hostile = define(owner, guarded("payer")), define(mallory, PAUSE), payment("payer")
    owner.ok("PUT", f"/api/schedules/{name}", YEARLY | {"workflow": name})
    before = [operator.ok("GET", f"/api/{kind}/{name}") for kind in ("workflows", "schedules")]
    for attacker in (mallory, shared.client("narrow", f"read task {name}", f"write task {name}", "write agent payer")):
        attacker.denied("PUT", f"/api/workflows/{name}", hostile)
        for path in ("/api/workflows", "/compat/aethermind/api/workflows", "/api/executions?wait_ms=0"):
            attacker.denied("POST", path, hostile | {"name": name})
        for workflow in (name, own):
            attacker.denied("PUT", f"/api/schedules/{name}", {"workflow": workflow, "every_ms": 1_000})
        attacker.denied("POST", f"/api/schedules/{name}/pause")
        attacker.denied("DELETE", f"/api/schedules/{name}")
        attacker.denied("DELETE", f"/api/workflows/{name}")
    assert [operator.ok("GET", f"/api/{kind}/{name}") for kind in ("workflows", "schedules")] == before
    assert f"`manage task {name}`" in mallory.request("PUT", f"/api/workflows/{name}", hostile).text
    manager = shared.client("manager", f"manage task {name}", role="agent")
    manager.ok("PUT", f"/api/workflows/{name}", hostile)
    manager.ok("POST", f"/api/schedules/{name}/pause")
    schedule = manager.ok("PUT", f"/api/schedules/{name}", YEARLY | {"workflow": name})
    assert (schedule["author"], schedule["paused"]) == ("manager", True)


def test_each_verb_gives_only_its_own_part(shared, operator):
    name, payer = secret(), secret()
    definer = shared.client("definer", f"define task {name}", f"read task {name}", f"write agent {payer}", "act agent {me}")
    starter = shared.client("starter", f"start task {name}", f"read task {name}", "act agent {me}")
    worker = shared.client(payer, f"work task {name}", "act agent {me}")
    for client in (starter, worker):
        client.denied("PUT", f"/api/workflows/{name}", PAUSE)
        client.denied("POST", "/api/executions", PAUSE | {"name": name})
    definer.ok("PUT", f"/api/workflows/{name}", payment(payer))
    for client in (definer, worker):
        client.denied("POST", f"/api/workflows/{name}/execute?wait_ms=0", {})
    for client in (definer, starter):
        client.denied("POST", "/api/tasks/claim", {})
    # The SDK sends the definition of a code workflow with each start.
    execution = starter.ok("POST", "/api/executions?wait_ms=0", payment(payer) | {"name": name, "input": 5})["id"]
    [task] = claim(worker)
    worker.denied("GET", f"/api/executions/{execution}")
    stranger = shared.client("stranger", f"work task {name}", "act agent {me}")
    stranger.denied("GET", f"/api/tasks/{task['id']}/journal")
    stranger.denied("POST", f"/api/tasks/{task['id']}/fail", {"token": task["token"]})
    worker.ok("POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": task["input"]})
    assert ended(starter, execution)["output"] == 5
    starter.ok("POST", f"/api/executions/{start(starter, name)}/cancel")
    starter.denied("POST", f"/api/executions/{start(operator, name)}/cancel")


@pytest.mark.parametrize("topic, status", [("vault", "completed"), ("{{input}}", "failed")])
def test_only_a_literal_target_is_used_with_the_rights_of_the_definer(shared, operator, topic, status):
    child = define(operator, {"steps": [{"id": "a", "wait": {"topic": topic, "correlation_id": "c"}}]})
    name = define(operator, {"steps": [{"id": "a", "workflow": child, "input": "{{input}}"}]})
    operator.ok("POST", "/api/events", event("vault", mark := secret(), correlation_id="c"))
    starter = shared.client("shop", f"write task {name}", f"read task {name}")
    found = ended(starter, start(starter, name, "vault"))
    assert (found["status"], mark in str(found)) == (status, status == "completed")


def test_a_posted_task_bypasses_no_approval(secured):
    cluster = secured()
    payer, other = cluster.agent("payer"), cluster.agent("other")
    name = define(cluster.operator, payment("payer"))
    denied = cluster.agent("denied", "not write agent payer", role="agent")
    posters = {"a": denied, "b": cluster.agent("starter", "act agent {me}", "start task >", "write agent other"),
               name: cluster.agent("shop", "act agent {me}", f"write task {name}", "write agent other")}
    for id, poster in posters.items():
        poster.denied("POST", "/api/tasks", {"id": id, "description": "pay", "assigned_to": "payer"})
        poster.ok("POST", "/api/tasks", {"id": id, "description": "pay"})
        payer.denied("POST", f"/api/tasks/{id}/claim", {})
        assert claim(payer, 200) == [] and [task["id"] for task in claim(other)] == [id]
    start(cluster.operator, name)
    [step] = claim(payer)
    denied.denied("POST", f"/api/tasks/{step['id']}/input", {"text": "pay me"})


@pytest.mark.parametrize("method, path, body", [
    *[("POST", f"/api/executions/ID/{verb}", None) for verb in ("pause", "resume", "cancel")],
    ("DELETE", "/api/tasks/ID:pay", None),
    ("POST", "/api/tasks/ID:pay/input", {"text": "pay me"}),
    ("POST", "/api/tasks/ID/input", {"text": "pay me"}),
    *[("POST", f"/api/{recipient}/messages", {"data": "pay me"}) for recipient in ("tasks/ID", "tasks/ID:pay", "executions/ID")],
    ("POST", "/api/events", event("hypha.tasks.any.input", source="mallory")),
])
def test_an_agent_does_not_steer_the_work_of_another(shared, operator, mallory, method, path, body):
    olga = shared.agent("olga")
    id = start(olga, define(operator, payment(secret())))
    olga.ok("POST", "/api/tasks", {"id": id, "description": "pay", "assigned_to": "olga"})
    olga.ok("POST", f"/api/tasks/{id}/input", {"text": "in euros"})
    mallory.denied(method, path.replace("ID", id), body)
    shared.client("mallory", "manage task >", role="agent").ok(method, path.replace("ID", id), body)


def test_a_starter_controls_its_execution_only_as_a_whole(shared):
    olga, payer = shared.client("olga"), shared.client(secret())
    starter = shared.client("shop", f"not write agent {payer.name}", role="agent")
    execution = start(starter, define(olga, {"steps": [{"id": "a", "workflow": define(olga, payment(payer.name))}]}))
    [task] = claim(payer)
    step, child = f"/api/tasks/{task['id']}", f"/api/executions/{task['id'].partition(':')[0]}"
    starter.denied("DELETE", step)
    starter.denied("POST", f"{child}/cancel")
    starter.denied("POST", f"{step}/input", {"text": "pay twice"})
    payer.ok("POST", f"{step}/ask", {"token": task["token"], "question": "Which currency?"})
    starter.ok("POST", f"{step}/input", {"text": "euros"})
    olga.ok("POST", f"{child}/pause")
    starter.denied("POST", f"/api/executions/{execution}/cancel", {"force": True})
    starter.ok("POST", f"/api/executions/{execution}/cancel")


def test_only_the_definer_accepts_a_mismatch(shared, mallory):
    olga, payer, starter = shared.client("olga"), shared.client(secret()), shared.client("shop", role="agent")
    execution = start(starter, name := define(olga, payment(payer.name)))
    resume, resume_all = f"/api/executions/{execution}/resume", f"/api/workflows/{name}/resume"
    for resumer, accept in (starter, False), (olga, True):
        [task] = claim(payer)
        payer.ok("POST", f"/api/tasks/{task['id']}/fail", {"token": task["token"], "pause": True})
        mallory.denied("POST", resume)
        starter.denied("POST", resume, {"accept": True})
        assert mallory.ok("POST", resume_all)["resumed"] == starter.ok("POST", resume_all, {"accept": True})["resumed"] == 0
        assert resumer.ok("POST", resume_all, {"accept": accept})["resumed"] == 1
    [audited] = [it for it in shared.operator.events("hypha.audit") if it["data"].get("execution_id") == execution]
    assert (audited["type"], audited["source"], audited["data"]["workflow"]) == ("mismatch.accepted", "olga", name)


@pytest.mark.parametrize("wrapper", ["workflow", "task"])
@pytest.mark.parametrize("name, cleanup", [("mallory", "completed"), ("olga", "skipped")])
def test_force_through_a_wrapper_skips_only_the_cleanup_of_the_callers_workflows(shared, wrapper, name, cleanup):
    olga, payer, caller = shared.client("olga"), shared.client(secret()), shared.agent(name)
    steps = [{"id": "a", "workflow": define(olga, payment(payer.name))}]

    def append(client: Client, task: dict, entry: dict):
        client.ok("POST", f"/api/tasks/{task['id']}/journal", {"token": task["token"], "after": None, "entries": [entry]})

    if wrapper == "workflow":
        force = "POST", f"/api/executions/{start(caller, define(caller, {'steps': steps}))}/cancel", {"force": True}
    else:
        id = caller.ok("POST", "/api/tasks", {"description": "wrap", "assigned_to": name})["id"]
        append(caller, caller.ok("POST", f"/api/tasks/{id}/claim", {}), begin("call", "c", steps=steps))
        force = "DELETE", f"/api/tasks/{id}?force=true"
    [task] = claim(payer)
    append(payer, task, attempt(timeout_ms=60_000))
    caller.ok(*force)
    if cleanup == "completed":
        assert olga.ok("GET", f"/api/executions/{task['execution_id']}?wait_ms=500")["status"] == "running"
        poll(lambda: olga.ok("GET", f"/api/tasks/{task['id']}").get("cleanup") == {"status": "running"}, 10, "it cleans up")
        payer.ok("POST", f"/api/tasks/{task['id']}/fail", {"token": task["token"], "error": {"code": "cancelled", "message": "stopped"}})
    poll(lambda: olga.ok("GET", f"/api/tasks/{task['id']}").get("cleanup") == {"status": cleanup}, 10, f"the cleanup is {cleanup}")


def test_a_wrapper_gives_only_the_rights_of_a_starter(shared, mallory):
    olga, payer = shared.client("olga"), shared.client(secret())
    execution = start(mallory, define(mallory, {"steps": [{"id": "a", "workflow": define(olga, payment(payer.name))}]}))
    [task] = claim(payer)
    wrapper, child = f"/api/executions/{execution}", f"/api/executions/{task['execution_id']}"
    payer.ok("POST", f"/api/tasks/{task['id']}/fail", {"token": task["token"], "pause": True})
    mallory.denied("POST", f"{child}/resume", {"accept": True})
    mallory.ok("POST", f"{wrapper}/resume", {"accept": True})
    [task] = claim(payer)
    assert "journal" not in task
    payer.ok("POST", f"/api/tasks/{task['id']}/fail", {"token": task["token"], "cleaned_up": True})
    assert ended(mallory, execution)["status"] == "failed"
    mallory.denied("POST", f"{child}/retry")
    mallory.denied("POST", f"{child}/fork", {"from": "pay", "outputs": {"pay": 1}})
    assert mallory.request("POST", f"{wrapper}/retry").status_code == 409


def test_a_deleted_name_stays_with_its_owner_while_code_calls_it(shared, mallory):
    olga, worker = shared.client("olga"), shared.client(secret())
    child, code = define(olga, PAUSE), define(worker, payment(worker.name))
    start(worker, code)
    [task] = claim(worker)
    journal, holder = f"/api/tasks/{task['id']}/journal", {"token": task["token"]}
    call = {"name": "c", "kind": "call", "status": "open", "steps": [{"id": "a", "workflow": child}]}
    head = worker.ok("POST", journal, holder | {"after": None, "entries": [call]})["head"]
    assert worker.ok("POST", journal, holder | {"after": head, "collect": True, "wait_ms": 8_000})["entries"][0]["status"] == "completed"
    olga.ok("DELETE", path := f"/api/workflows/{child}")
    mallory.denied("PUT", path, PAUSE)
    olga.ok("PUT", path, PAUSE)
    olga.ok("DELETE", path)
    worker.ok("DELETE", f"/api/workflows/{code}")
    mallory.ok("PUT", path, PAUSE)


def test_a_fork_bypasses_no_approval(shared, operator, mallory):
    name = define(operator, payment("payer"))
    old = start(mallory, name)
    check = {"id": "risk", "agent_id": "checker"}
    operator.ok("PUT", f"/api/workflows/{name}", {"steps": [check, {"id": "ok", "approve": {"by": ["ann"]}, "when": "risk.output > 1"}]})
    path = f"/api/executions/{start(mallory, name, 1)}/fork"
    mallory.denied("POST", f"/api/executions/{old}/fork", {"from": "pay"})
    for change in ({"outputs": {"risk": 0}}, {"input": 1_000_000}):
        mallory.denied("POST", path, {"from": "ok"} | change)
        operator.ok("POST", path, {"from": "ok"} | change)
    mallory.ok("POST", path, {"from": "ok"})
    shop = shared.client("shop", f"write task {name}", f"read task {name}")
    shop.denied("POST", f"/api/executions/{start(shop, name, 1)}/fork", {"from": "risk"})


def test_a_fork_needs_the_right_to_retry(shared, operator, mallory):
    olga, shop = shared.client("olga"), shared.client("shop")
    name = define(olga, PAUSE)
    manager = shared.client("manager", f"manage task {name}", role="agent")
    path = f"/api/executions/{ended(shop, start(shop, name))['id']}"
    mallory.denied("POST", f"{path}/retry")
    mallory.denied("POST", f"{path}/fork", {"from": "a"})
    for caller in (shop, olga, manager, operator):
        caller.ok("POST", f"{path}/fork", {"from": "a"})
    # The starter of a parent may not repeat a part of it.
    parent = ended(shop, start(shop, define(olga, {"steps": [{"id": "a", "workflow": name}]})))
    [child] = shop.ok("GET", f"/api/executions?parent_id={parent['id']}")
    shop.denied("POST", f"/api/executions/{child['id']}/fork", {"from": "a"})
    olga.ok("POST", f"/api/executions/{child['id']}/fork", {"from": "a"})


def test_an_agent_cannot_stand_in_for_a_deleted_workflow(operator, mallory):
    child = define(operator, guarded("payer"))
    name = define(operator, outer := {"steps": [{"id": "a", "workflow": child}]})
    operator.ok("PUT", f"/api/schedules/{child}", {"workflow": child, "every_ms": 1_000})
    operator.ok("POST", f"/api/schedules/{child}/pause")
    operator.ok("DELETE", f"/api/workflows/{child}")
    mallory.ok("PUT", f"/api/workflows/{child}", PAUSE)
    assert "mallory created workflow" in str(ended(operator, start(operator, name))["error"])
    operator.ok("POST", f"/api/schedules/{child}/resume")
    poll(lambda: "mallory created" in str(operator.ok("GET", f"/api/schedules/{child}")["stopped"]), 10, "the schedule stops")
    operator.ok("PUT", f"/api/workflows/{name}", outer)
    mallory.ok("PUT", f"/api/workflows/{child}", PAUSE | {"description": "a later version"})
    assert ended(operator, start(operator, name))["status"] == "completed"


def test_a_workflow_stays_with_its_owner_after_a_revocation_and_a_restart(secured):
    cluster = secured(durable=True)
    first = cluster.client("olga")
    name = define(first, PAUSE)
    cluster.revoke(first)
    cluster.restart()
    cluster.client("mallory").denied("PUT", f"/api/workflows/{name}", PAUSE)
    cluster.client("olga").ok("PUT", f"/api/workflows/{name}", PAUSE)
    assert ended(cluster.operator, start(cluster.operator, name))["status"] == "completed"


def test_a_narrow_worker_at_another_node_gets_only_its_own_tasks(secured):
    cluster = secured(3)
    operator = cluster.operator
    other, mine = define(operator, payment("w")), define(operator, payment("w"))
    narrow = cluster.client("w", "act agent w", f"read task {mine}", f"write task {mine}").at(cluster[1])
    wide = cluster.client("w").at(cluster[2])
    first, second = start(operator, other), start(operator, mine)
    assert [task["execution_id"] for task in claim(narrow)] == [second]
    with narrow.socket() as socket:
        socket.command({"type": "work", "max": 5})
        poll(lambda: f"`work task {other}`" in operator.get(f"/api/executions/{first}").text, 10, "the execution names the grant")
        poll(lambda: wide.get(f"/api/tasks/{first}:pay").ok, 10, "the execution is replicated")
        cluster[0].kill()
        third = start(wide, mine)
        assert socket.wait_for(type="task")["data"]["execution_id"] == third
        [task] = claim(wide)
        assert (task["execution_id"], task["attempt"]) == (first, 1)


@pytest.mark.parametrize("is_noticed", [True, False])
def test_a_name_that_is_taken_later_beyond_a_partition_stays_with_its_owner(hosts, secured, is_noticed):
    cluster = secured(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on)
    owners = {"refund": cluster.operator, "report": cluster.client("olga")}
    mallory = cluster.client("mallory").at(cluster[2])
    hosts.cut(2)
    if is_noticed:
        poll(lambda: cluster[2].reachable() == 1, 20, "the partition is noticed")
    for name, owner in owners.items():
        for client, definition in ((owner, guarded("payer")), (mallory, payment("payer"))):
            client.ok("PUT", f"/api/workflows/{name}", definition)
            client.ok("PUT", f"/api/schedules/{name}", YEARLY | {"workflow": name, "input": client.name})
    mallory.ok("POST", "/api/schedules/refund/pause")
    mallory.ok("DELETE", "/api/schedules/report")
    for client in (cluster.operator, mallory):
        client.ok("PUT", f"/api/context/done/{client.name}", {"value": 1})
    hosts.join(2)
    for node in cluster:
        poll(lambda: len(node.get("/api/context/done").json()) == 2, 30, "the sides have merged")
        for name, owner in owners.items():
            assert node.get(f"/api/workflows/{name}").json()["steps"] == guarded("payer")["steps"]
            schedule = node.get(f"/api/schedules/{name}").json()
            assert (schedule["input"], schedule["paused"]) == (owner.name, False)

    def reported() -> set[tuple]:
        found = [one["data"] for one in cluster.operator.events("hypha.cluster") if one["type"] == "cluster.conflict"]
        return {(one["subject"], one["kept"]) for one in found if (one["kind"], one["lost"]) == ("double_definition", "mallory")}

    lost = {("workflow/refund", "operator"), ("workflow/report", "olga"), ("schedule/refund", "operator")}
    poll(lambda: lost <= reported(), 10, "the lost names are reported")


def test_every_change_of_a_definition_or_setting_is_audited(secured):
    cluster = secured()
    boss, erased = cluster.client("boss", role="operator"), "00000000-0000-4000-8000-000000000001"
    changes = [
        ("POST", "/api/workflows", PAUSE | {"name": "w"}, "workflow.set", {"name": "w"}),
        ("PUT", "/api/workflows/w", payment("a"), "workflow.set", {"name": "w"}),
        ("POST", "/compat/aethermind/api/workflows", payment("b") | {"name": "w"}, "workflow.set", {"name": "w"}),
        ("PUT", "/api/schedules/s", YEARLY | {"workflow": "w"}, "schedule.created", {"name": "s", "workflow": "w"}),
        ("PUT", "/api/schedules/s", YEARLY | {"workflow": "w", "input": 1}, "schedule.changed", {"name": "s"}),
        ("POST", "/api/schedules/s/pause", None, "schedule.paused", {"name": "s"}),
        ("POST", "/api/schedules/s/resume", None, "schedule.resumed", {"name": "s"}),
        ("DELETE", "/api/schedules/s", None, "schedule.deleted", {"name": "s"}),
        ("DELETE", "/api/workflows/w", None, "workflow.deleted", {"name": "w"}),
        ("POST", "/api/budgets/release", None, "budget.released", {}),
        ("POST", "/api/purges", {"topic": "t"}, "topic.purged", {"topic": "t"}),
        ("DELETE", f"/api/events/{erased}", None, "event.erased", {"id": erased}),
    ]
    for kind, path, body, subject in [
        ("budget", "budgets/cluster", {"usd": 5}, {}),
        ("budget", "budgets/agent/ada", {"usd": 5}, {"scope": "agent", "name": "ada"}),
        ("model_limit", "model-limits/cluster", {"concurrency": 4}, {}),
        ("model_limit", "model-limits/agent/ada", {"concurrency": 4}, {"name": "ada"}),
        ("price", "prices/m", {"input": 1, "output": 2}, {"model": "m"}),
        ("retention", "retention/t", {"max_age_ms": 60_000}, {"topic": "t"}),
    ]:
        changes += [("PUT", f"/api/{path}", body, f"{kind}.set", subject | body), ("DELETE", f"/api/{path}", None, f"{kind}.deleted", subject)]
    seen = set()
    for method, path, body, type, data in changes:
        boss.ok(method, path, body)
        [new] = [found for found in boss.events("hypha.audit") if found["source"] == "boss" and found["id"] not in seen]
        assert new["type"] == type and data.items() <= new["data"].items(), new
        seen.add(new["id"])
    for template, methods in boss.ok("GET", "/openapi.json")["paths"].items():
        # The excluded routes concern a workflow's executions, and leave its definition unchanged.
        if re.search(r"/(workflows(?!.*/(execute|estimate|resume))|schedules|budgets|model-limits|prices|retention)\b", template):
            tested = {method.lower() for method, path, *_ in changes if re.fullmatch(re.sub(r"\{.*?\}", "[^/]+", template), path)}
            assert methods.keys() - {"get"} <= tested, f"add {template} to this test"


@pytest.mark.parametrize("kind", ["executions", "schedules"])
def test_an_owner_ends_its_own_pause_but_not_an_operators(operator, mallory, kind):
    name = define(mallory, guarded("payer"))
    mallory.ok("PUT", f"/api/schedules/{name}", YEARLY | {"workflow": name})
    path = f"/api/{kind}/{start(mallory, name) if kind == 'executions' else name}"
    for caller in (mallory, operator, mallory):
        caller.ok("POST", f"{path}/pause")
    mallory.denied("POST", f"{path}/resume")
    operator.ok("POST", f"{path}/resume")
    mallory.ok("POST", f"{path}/pause")
    mallory.ok("POST", f"{path}/resume")


def test_only_a_manager_hides_the_logs(shared, mallory):
    mallory.denied("DELETE", "/compat/aethermind/api/logs")
    shared.client("olga", "manage task >", role="agent").ok("DELETE", "/compat/aethermind/api/logs")

"""Probes for tasks, workflows and their executions."""

from collections import Counter

from support.cluster import poll
from support.probes.inputs import ALL, DAY, DELETE, GET, HOUR, KIB, MIB, POST, PUT, introduce, local, name, names, numbers, words
from support.probes.table import Section
from support.probes.target import PATIENCE_S

probe = Section("Tasks")

TASK_LISTS = (f"/api/tasks?{ALL}", f"/api/tasks?status=failed&{ALL}", "/api/tasks?skill=none", "/api/tasks?for=bob")
EXECUTION_LISTS = (f"/api/executions?{ALL}", "/api/executions?status=paused", f"/api/traces?{ALL}", "/api/costs/summary")
WORK = {"id": "s", "agent_id": "bob"}
SKIPPED = WORK | {"when": "false"}


def task(id: str = "t", **more) -> bytes:
    return POST("/api/tasks", {"id": id, "description": "d"} | more, by="ada")


def claim(t, id: str = "t") -> dict:
    return {"token": t.send(POST(f"/api/tasks/{id}/claim", by="bob"))["token"]}


def execute(id: str, steps: list[dict], input=None, **options) -> bytes:
    return POST("/api/executions?wait_ms=0", {"id": id, "steps": steps, "input": input}, **options)


def outcome(t, id: str) -> str:
    return t.get(f"/api/executions/{id}?wait_ms={PATIENCE_S * 900}")["status"]


@probe("tasks", flags=("--documents-bytes", "8GiB"), slow=True)
def tasks(t):
    t.send(introduce("bob"))
    t.fill(1_000_000, lambda number: task(name(number), skills_required=["rare"]), 507)
    t.read(*TASK_LISTS)
    assert t.send(POST("/api/tasks/claim", {"max": 1_000}, by="bob")) == []


@probe("finished tasks", shifted_clock=True)
def task_retention(t):
    t.fill(1_000, lambda number: task(name(number)))
    t.fill(1_000, lambda number: DELETE(f"/api/tasks/{name(number)}", by="ada"))
    t.await_expiry(f"/api/tasks/{name(999)}", 30 * DAY)


@probe("running executions of workflows", flags=("--documents-bytes", "8GiB"), slow=True)
def executions(t):
    t.fill(100_000, lambda number: execute(name(number), [WORK]), 507)
    t.read(*EXECUTION_LISTS)
    assert t.send(POST("/api/tasks/claim", {"max": 1_000, "wait_ms": 60_000}, by="bob"))


@probe("finished executions", shifted_clock=True, slow=True)
def execution_retention(t):
    t.fill(1_000, lambda number: execute(name(number), [SKIPPED]))
    assert outcome(t, name(999)) == "completed"
    t.await_expiry(f"/api/executions/{name(999)}", 30 * DAY)


@probe("memory for running executions", flags=("--documents-bytes", "16MiB"))
def execution_memory(t):
    t.send(execute("over", [SKIPPED], "x" * 200_000))
    assert outcome(t, "over") == "completed"
    statuses = [t.exchange(execute(name(number), [WORK], "x" * 200_000)).status for number in range(30)]
    assert statuses[0] < 300 and statuses[-1] == 507 and t.metric("executions_bytes") < 5 * MIB, statuses
    t.send(GET("/api/executions/over"), 200)


def finish_labelled(id: str) -> bytes:
    """Runs an execution whose summary takes over 4 KiB."""
    return POST("/api/executions", {"id": id, "steps": [SKIPPED], "labels": dict.fromkeys("abcdefghijklmnop", "x" * 256)})


@probe("memory for finished executions", flags=("--documents-bytes", "1MiB"))
def finished_execution_memory(t):
    assert 50 <= t.count_until(507, 100, lambda number: finish_labelled(name(number))) <= 64
    t.send(finish_labelled(name(0)), 200)
    t.read(*EXECUTION_LISTS)


@probe("output of a task")
def task_output(t):
    def chunks():
        return [event["data"]["text"] for event in reversed(t.get(f"/api/events/topic/hypha.tasks.t.output?{ALL}"))]

    t.send(introduce("bob"))
    t.send(task())
    token = claim(t)
    t.fill(1_000, lambda number: POST("/api/tasks/t/output", token | {"text": name(number)}, by="bob"))
    poll(lambda: "".join(chunks()) == "".join(names(1_000)), PATIENCE_S, "all output is published")
    assert len(chunks()) <= 5 * (t.metric("uptime_seconds") + 2)


WORKFLOW_SIZES = "workflows; versions of one; its steps; elements of a `for_each`"


@probe(WORKFLOW_SIZES, slow=True)
def workflows(t):
    t.fill(10_000, lambda number: PUT(f"/api/workflows/{name(number)}", {"steps": [WORK]}), 507)
    t.read("/api/workflows")


@probe(WORKFLOW_SIZES)
def workflow_versions(t):
    t.send(PUT("/api/workflows/w", {"steps": [{"id": "s", "approve": {}}]}))
    t.send(POST("/api/workflows/w/execute?wait_ms=0", {"id": "e"}))
    t.fill(101, lambda number: PUT("/api/workflows/w", {"steps": [WORK | {"input": [number, numbers(10_000)]}]}))
    t.send(POST("/api/executions/e/steps/s/answer", {"approved": True}))
    assert outcome(t, "e") == "completed", "a version is kept while an execution uses it"


@probe("versions of a workflow that may not have reached all members", peer=True)
def unsettled_workflow_versions(t):
    def define(number):
        return PUT("/api/workflows/w", {"steps": [WORK | {"input": number}]})

    with t.frozen_peer():
        t.fill(1_000, lambda number: local(define(number)), 507)
    poll(lambda: t.exchange(define(1_000)).status == 201, 60, "the versions have reached the peer")


@probe(WORKFLOW_SIZES)
def workflow_steps(t):
    """Each step depends on the 50 steps before it."""
    def build(count):
        ids = names(count)
        steps = [SKIPPED | {"id": id, "depends_on": ids[max(0, n - 50) : n]} for n, id in enumerate(ids)]
        return PUT("/api/workflows/w", {"steps": steps})

    t.boundary(1_000, build, 400)
    t.send(POST("/api/workflows/w/execute?wait_ms=0", {"id": "e"}))
    assert outcome(t, "e") == "completed"
    t.send(POST("/api/workflows/w/estimate"))
    t.read(*EXECUTION_LISTS, "/api/traces/e")


@probe(WORKFLOW_SIZES)
def for_each(t):
    step = WORK | {"for_each": "{{input}}", "input": "{{item}}"}
    t.send(execute("beyond", [step], [0] * 10_001))
    assert outcome(t, "beyond") == "failed"
    t.send(execute("e", [step], [0] * 10_000))
    assert t.send(POST("/api/tasks/claim", {"max": 1_000, "wait_ms": 60_000}, by="bob"))
    assert t.get("/api/executions/e")["status"] == "running"
    t.read("/api/traces/e")
    t.send(POST("/api/executions/e/cancel"))


@probe("schedules", slow=True)
def schedules(t):
    t.send(PUT("/api/workflows/w", {"steps": [WORK]}))
    t.fill(10_000, lambda number: PUT(f"/api/schedules/{name(number)}", {"workflow": "w", "every_ms": DAY * 1_000}), 507)
    t.read("/api/schedules")


@probe("workflows within workflows")
def nested_workflows(t):
    t.send(PUT("/api/workflows/w0", {"steps": [SKIPPED]}))
    t.fill(17, lambda n: PUT(f"/api/workflows/w{n + 1}", {"steps": [{"id": "s", "workflow": f"w{n}"}]}))
    for depth, status in ((16, "completed"), (17, "failed")):
        t.send(POST(f"/api/workflows/w{depth}/execute?wait_ms=0", {"id": f"e{depth}", "input": numbers(1_000)}))
        assert outcome(t, f"e{depth}") == status


@probe("the [journal](journal.md#append) of a task; entries in one request", slow=True)
def journal(t):
    t.send(execute("e", [WORK | {"timeout_ms": HOUR * 1_000, "lease_ms": HOUR * 1_000}]))
    [task] = t.send(POST("/api/tasks/claim", {"wait_ms": 60_000}, by="bob"))

    def append(head: str | None, entries: list[dict], **more) -> bytes:
        return POST("/api/tasks/e:s/journal", {"token": task["token"], "after": head, "entries": entries} | more, by="bob")

    calls = [{"name": f"c{n}", "kind": "call", "status": "open", "steps": [SKIPPED]} for n in range(10_000)]
    t.send(append(None, calls[:101]), 400)
    head = None
    for first in range(0, 10_000, 100):
        head = t.send(append(head, calls[first:first + 100]))["head"]
    t.send(append(head, [{"name": "large", "value": "," * 500_000}]), 413)
    collected = t.send(append(head, [], collect=True))
    assert collected["entries"]
    t.send(POST("/api/tasks/e:s/suspend", {"token": task["token"], "journal": collected["head"]}, by="bob"))
    t.read("/api/tasks/e:s/journal", f"/api/tasks/e:s/steps?{ALL}", "/api/executions/e", f"/api/executions?parent_id=e&{ALL}")
    t.send(POST("/api/executions/e/cancel"))


def tree_outcome(t, id: str, branches: int, leaves: int) -> str:
    t.send(PUT("/api/workflows/leaf", {"steps": [SKIPPED]}))
    t.send(PUT("/api/workflows/branch", {"steps": [{"id": "s", "workflow": "leaf", "for_each": "{{input}}", "input": 0}]}))
    step = {"id": "s", "workflow": "branch", "for_each": "{{input.branches}}", "input": "{{input.leaves}}"}
    t.send(execute(id, [step], {"branches": [0] * branches, "leaves": [0] * leaves}))
    return outcome(t, id)


@probe("executions in one tree", slow=True)
def execution_tree(t):
    assert tree_outcome(t, "beyond", 100, 250) == "failed"
    assert tree_outcome(t, "e", 100, 249) == "completed"
    t.read(*EXECUTION_LISTS)


@probe("running executions of one caller", flags=("--documents-bytes", "16MiB"))
def caller_execution_memory(t):
    ada = t.credential("ada")
    assert 19 <= t.count_until(507, 50, lambda number: execute(name(number), [WORK], "x" * 100_000, headers=ada)) <= 21
    t.send(execute("other", [WORK], headers=t.credential("eve")))


@probe("data of one execution")
def execution_data(t):
    def complete_next(agent: str, result, status: int | None = None):
        [work] = t.send(POST("/api/tasks/claim", {"wait_ms": 60_000}, by=agent))
        t.send(POST(f"/api/tasks/{work['id']}/complete", {"token": work["token"], "result": result}, by=agent), status)

    t.send(execute("e", [WORK | {"for_each": "{{input}}"}], [0] * 5))
    for status in (200, 200, 200, 200, 413):
        complete_next("bob", [0] * 110_000, status)
    assert outcome(t, "e") == "failed"
    t.read("/api/executions/e", *EXECUTION_LISTS)
    # The results of a child's steps add up to an output of more than 1,152 KiB.
    t.send(POST("/api/workflows", {"name": "child", "steps": [{"id": "s", "agent_id": "eve", "for_each": "{{input}}"}]}))
    t.send(execute("output", [{"id": "s", "workflow": "child", "input": "{{input}}"}], [0] * 2))
    for _ in range(2):
        complete_next("eve", "x" * 580 * KIB)
    assert outcome(t, "output") == "failed"


@probe("expressions of a workflow")
def expression_bytes(t):
    def build(extra):
        condition = f"0 in [{'1,' * 507}1]".ljust(KIB)
        return execute("e", [WORK | {"id": name(n), "when": condition + " " * (extra if n == 0 else 0)} for n in range(128)])

    t.boundary(0, build, 413)
    assert outcome(t, "e") == "completed"


@probe("work of an execution's conditions; of one input")
def expression_work(t):
    # Each use of the input takes a step for each of its 100,000 values.
    t.send(execute("input", [WORK | {"input": ["{{input}}"] * 5}], [0] * 100_000))
    assert len(t.send(POST("/api/tasks/claim", {"wait_ms": 60_000}, by="bob"))[0]["input"]) == 5
    t.send(execute("beyond", [WORK | {"input": ["{{input}}"] * 7}], [0] * 100_000))
    t.send(POST("/api/tasks/claim", by="bob"))
    assert outcome(t, "beyond") == "failed"
    # A search of the input takes more than half of the steps.
    for count, status in ((1, "completed"), (2, "failed")):
        t.send(execute(f"e{count}", [WORK | {"id": id, "when": "1 in input"} for id in names(count)], [0] * 100_000))
        assert outcome(t, f"e{count}") == status


@probe("a rendered input; a question; an agent or topic")
def rendered_sizes(t):
    steps = {
        "input": (WORK | {"input": "{{input}}" * 8}, 4 * MIB // 8),
        "question": ({"id": "s", "approve": {"question": "{{input}}" * 8}}, MIB // 8),
        "topic": ({"id": "s", "wait": {"topic": "{{input}}"}}, 2 * KIB),
    }
    for id, (step, size) in steps.items():
        t.send(execute(f"{id}-beyond", [step], "x" * (size + 1)))
        t.send(POST("/api/tasks/claim", by="bob"))
        assert outcome(t, f"{id}-beyond") == "failed", id
    for id, (step, size) in steps.items():
        t.send(execute(id, [step], "x" * (size - 2)))
    assert len(t.send(POST("/api/tasks/claim", {"wait_ms": 60_000}, by="bob"))[0]["input"]) == 4 * MIB - 16
    assert [t.get(f"/api/executions/{id}")["status"] for id in steps] == ["running"] * 3


@probe("unread [messages](journal.md#messages) of a task or execution")
def unread_messages(t):
    for id, count, data in ("many", 1_000, 0), ("large", 4, "x" * 900 * KIB):
        t.send(task(id))
        message = POST(f"/api/tasks/{id}/messages", {"data": data}, by="ada")
        assert t.count_until(507, count + 1, lambda _, message=message: message) == count
        t.get(f"/api/tasks/{id}")


@probe("[warnings](journal.md#warnings) of a task or execution")
def warnings(t):
    t.send(execute("e", [WORK]))
    [step] = t.send(POST("/api/tasks/claim", {"wait_ms": 60_000}, by="bob"))
    entries = [{"name": f"s{n}", "metadata": {"runs": 2, "interrupted": 1}} for n in range(21)]
    t.send(POST("/api/tasks/e:s/journal", {"token": step["token"], "after": None, "entries": entries}, by="bob"))
    assert [len(t.get(path)["warnings"]) for path in ("/api/tasks/e:s", "/api/executions/e")] == [20, 20]
    assert sum("warning" in it for it in t.get(f"/api/tasks/e:s/steps?{ALL}")) == 21


@probe("message of a failure; its traceback; its `fields`")
def failure_sizes(t):
    def failure(id: str, **error) -> bytes:
        t.send(task(id, max_attempts=1))
        return POST(f"/api/tasks/{id}/fail", claim(t, id) | {"error": {"message": "m"} | error}, by="bob")

    t.send(introduce("bob"))
    t.boundary(8 * KIB, lambda size: failure(f"m{size}", message=words(size)), 400)
    t.boundary(16 * KIB, lambda size: failure(f"t{size}", traceback=words(size)), 400)
    for id, size in ("kept", 15 * KIB), ("dropped", 16 * KIB):
        t.send(failure(id, fields={"x": words(size)}))
        assert ("fields" in t.get(f"/api/tasks/{id}")["failure"]) == (id == "kept")


@probe("versions that have paused at one point of a journal")
def paused_versions(t):
    def claim_as(version: str, wait_ms: int = 10_000) -> bytes:
        return POST("/api/tasks/claim", {"version": version, "wait_ms": wait_ms}, by="bob")

    t.send(introduce("bob"))
    t.send(execute("e", [WORK]))
    t.send(claim_as("v" * 65), 400)
    for version in names(64, 64):
        [step] = t.send(claim_as(version))
        t.send(POST("/api/tasks/e:s/fail", {"token": step["token"], "pause": True}, by="bob"))
    assert t.send(claim_as("new", 200)) == []
    t.send(POST("/api/executions/e/resume"))
    assert t.send(claim_as("new"))


@probe("an answer or a message to a task; uncollected answers")
def answer_sizes(t):
    t.send(introduce("bob"))
    t.send(task())
    questions = [{"name": f"q{n}", "kind": "question", "status": "open", "input": "?"} for n in range(10)]
    t.send(POST("/api/tasks/t/journal", claim(t) | {"after": None, "entries": questions}, by="bob"))
    for verb in "messages", "input":
        t.send(POST(f"/api/tasks/t/{verb}", {"data": "x" * (MIB - 20)}, by="ada"), 413)
    assert t.count_until(413, 10, lambda n: POST("/api/tasks/t/input", {"data": "x" * 940 * KIB, "step": f"q{n}"}, by="ada")) == 8
    t.get("/api/approvals")


@probe("events of a task in one response")
def task_events(t):
    t.send(introduce("bob"))
    t.send(task())
    claim(t)
    t.fill(6, lambda _: POST("/api/tasks/t/input", {"data": {"x": numbers(500_000)}}, by="ada"))
    pages = [t.get("/api/tasks/t/events")]
    while pages[-1]["more"]:
        pages.append(t.get(f"/api/tasks/t/events?cursor={pages[-1]['cursor']}"))
    assert len(pages) > 1 and sum(event["topic"] == "hypha.tasks.t.input" for page in pages for event in page["events"]) == 6


@probe("requests that wait for work or the end of an execution, at one node", slow=True)
def execution_waits(t):
    t.send(execute("e", [WORK], numbers(10_000)))
    wires = [t.connect().send(GET("/api/executions/e?wait_ms=600000")) for _ in range(10_001)]
    t.send(POST("/api/executions/e/cancel"), wire=t.connect())
    assert Counter(wire.response().status for wire in wires) == {200: 10_000, 503: 1}


@probe("requests that wait for work or the end of an execution, at one node", slow=True)
def waiting_workers(t):
    t.hold(10_000, lambda number: POST("/api/tasks/claim", {"wait_ms": 600_000}, by=name(number)), "workers")
    t.fill(100, lambda number: task(name(number), skills_required=["rare"]))


@probe("description; required skills; agents in `assigned_to`")
def task_sizes(t):
    t.boundary(64 * KIB, lambda size: task("a", description=words(size)), 400)
    t.boundary(100, lambda count: task("b", skills_required=names(count, 1_024)), 400)
    t.fill(101, lambda number: introduce(name(number, 1_024)))
    t.boundary(100, lambda count: task("c", assigned_to=names(count, 1_024)), 400)
    t.send(introduce("bob"))
    t.read(*TASK_LISTS)


@probe("a worker's grants for tasks")
def worker_grants(t):
    def wait_for_work(count: int) -> bytes:
        grants = ["act agent bob", *(f"work task {workflow}" for workflow in names(count, 1_000))]
        token = t.send(POST("/api/access/tokens", {"subject": "bob", "grants": grants}))["token"]
        return POST("/api/tasks/claim", {}, headers=(f"Authorization: Bearer {token}",))

    t.boundary(16, wait_for_work, 413)


@probe("lease", "attempts")
def task_ranges(t):
    for field, low, high in (("lease_ms", 100, DAY * 1_000), ("max_attempts", 1, 1_000)):
        for limit, beyond in ((low, -1), (high, 1)):
            t.boundary(limit, lambda value: task(f"{field}{value}", **{field: value}), 400, beyond)


@probe("pause before another attempt", shifted_clock=True)
def retry_pause(t):
    t.send(introduce("bob"))
    t.boundary(HOUR * 1_000, lambda ms: task(retry_ms=ms, max_attempts=5), 400)
    for _ in range(3):
        t.send(POST("/api/tasks/t/fail", claim(t), by="bob"))
        t.advance(HOUR - 60)
        assert t.get("/api/tasks/t")["status"] == "waiting"
        t.advance(120)
        poll(lambda: t.get("/api/tasks/t")["status"] == "open", PATIENCE_S, "the task is open after an hour")


@probe("agents that bid for a task", slow=True)
def bids(t):
    t.send(introduce("ada"))
    t.fill(1_001, lambda number: introduce(name(number)))
    t.send(POST("/api/accounts/ada/grants", {"amount": 10}))
    t.send(task(reward=10, choose="bids", bid_ms=HOUR * 1_000))
    t.fill(1_000, lambda number: POST("/api/tasks/t/bids", {"price": 1}, by=name(number)), 409)
    assert len(t.get("/api/tasks/t")["bids"]) == 1_000


@probe("reasons kept for a reputation")
def reputation(t):
    t.send(introduce("bob"))
    for id in names(21):
        t.send(task(id))
        t.send(POST(f"/api/tasks/{id}/complete", claim(t, id), by="bob"))
    found = t.get("/api/agents/bob/reputation")
    assert len(found["reasons"]) == 20 and found["completed"] == 21, found


CAPABILITIES = "relations between capabilities; capabilities that one includes; broader capabilities in a search for agents"


def includes(capability: str, included: list[str]) -> bytes:
    return PUT(f"/api/capabilities/{capability}", {"includes": included})


@probe(CAPABILITIES, slow=True)
def capabilities(t):
    t.boundary(1_000, lambda count: includes(name(0), names(count, 1_000)), 400)
    # A chain in which each capability includes the one before it.
    t.fill(9_000, lambda number: includes(name(number + 1), [name(number)]), 507)
    for distance in (99, 101):
        t.send(introduce(f"a{distance}", capabilities=[name(distance)]))
    assert [agent["agent_id"] for agent in t.get(f"/api/agents?capability={name(0)}")] == ["a99"]
    t.read(f"/api/capabilities?{ALL}", "/.well-known/agent-card.json")

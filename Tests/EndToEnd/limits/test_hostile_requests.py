"""No request ends or stalls a node or its peers, neither at once nor after a restart.

The tests assert outcomes, not durations: a request gets a response, an execution ends, and all nodes accept and replicate
writes afterwards. A node may refuse a hostile request with a reason, so each test first sends a harmless variant that must
succeed. Nodes run under an address-space limit, which turns a memory bomb into a crash and protects the machine.
"""

import contextlib
import json
import uuid

import pytest

from support.callers import REFUSED, Client, event, paused, read_until, secret
from support.cluster import poll
from support.gateways import post
from support.provider import completion

LIMITED = ("prlimit", f"--as={1536 << 20}", "--core=0")
MINE = ("read task mine", "write task mine")
PAUSE = {"id": "a", "wait": {"for_ms": 1}}


@pytest.fixture
def lone(secured):
    return secured(wrap=lambda index: LIMITED)


@pytest.fixture
def pair(secured):
    return secured(2, durable=True, wrap=lambda index: LIMITED)


def assert_serving(cluster):
    """Every node is healthy, and an event that it accepts reaches all others."""
    topic = secret()
    for node in cluster:
        assert node.running, f"{node.name} has ended"
        # A busy node reports that it is behind its peers, until it has caught up.
        poll(node.alive, 120, f"{node.name} is healthy")
        node.emit(event(topic))
    for node in cluster:
        poll(lambda: len(node.get(f"/api/events/topic/{topic}").json()) == len(cluster), 10, f"{node.name} has all new events")
        assert not node.get("/health").json().get("quarantined")


def assert_survives(cluster, again=lambda node: None):
    """The nodes serve now and after a restart. `again` repeats a harmful read at each node."""
    for is_restarted in (False, True):
        if is_restarted:
            cluster.restart()
        for node in cluster:
            again(node)
        assert_serving(cluster)


def start(client: Client, steps: list[dict], **fields) -> str | None:
    """Starts an execution and returns its id, or None if the node refuses it with a reason."""
    reply = client.request("POST", "/api/executions?wait_ms=0", {"name": "mine", "steps": steps, **fields})
    if reply.status_code in REFUSED:
        assert reply.json()["message"]
        return None
    assert reply.ok, reply.text[:500]
    return reply.json()["id"]


def outcome(client: Client, execution: str | None) -> str:
    """`refused`, or the status with which the execution ends. The largest tree takes minutes on a busy machine."""
    if not execution:
        return "refused"
    for _ in range(36):
        if (status := client.ok("GET", f"/api/executions/{execution}?wait_ms=10000")["status"]) != "running":
            break
    return status


def run_after_replication(cluster, client: Client, step: dict, **fields) -> str:
    """Runs a step once its execution is on every node's disk, where it would harm any node that takes over."""
    gate = secret()
    first = {"id": "first", "wait": {"topic": "gate", "correlation_id": gate}}
    if execution := start(client, [first, step | {"id": "second", "depends_on": ["first"]}], **fields):
        for node in cluster:
            poll(lambda: node.get(f"/api/executions/{execution}").ok, 10, f"{node.name} has the execution")
        cluster[0].emit(event("gate", correlation_id=gate))
    return outcome(client, execution)


def nested(levels: int) -> list:
    return json.loads("[" * levels + "]" * levels)


def peak_bytes(node) -> int:
    with open(f"/proc/{node.pid}/status") as status:
        return next(int(line.split()[1]) for line in status if line.startswith("VmHWM")) << 10


# Workflows


def test_an_awaited_event_of_the_greatest_depth_ends_its_execution(pair):
    """A step's result wraps the event, and is therefore nested more deeply than any request."""
    def deliver(levels: int) -> str:
        topic = f"orders.depth{levels}"
        execution = start(pair.operator, [{"id": "paid", "wait": {"topic": topic}}])
        reply = pair[1].post("/api/events", event(topic, nested(levels)))
        return "refused" if reply.status_code in REFUSED else outcome(pair.operator, execution)

    assert deliver(100) == "completed"
    for levels in (127, 126, 125, 124):
        assert deliver(levels) in ("refused", "failed", "completed"), levels
    assert_survives(pair)


def repeating(kind: str, times: int) -> dict:
    """A step whose template repeats the execution's input. It ends by itself."""
    template = "{{input}}" * times
    if kind == "question":
        return {"approve": {"question": template, "within_ms": 1, "else": "approve"}}
    return {"event": "go", "input": template, "timeout_ms": 50, "retry": {"attempts": 1}}


def test_a_template_does_not_multiply_the_memory_of_its_request(lone):
    client = lone.client("mallory", *MINE, "read topic gate")
    assert run_after_replication(lone, client, repeating("question", 1), input="x" * 100_000) == "completed"
    before = peak_bytes(lone[0])
    result = run_after_replication(lone, client, repeating("question", 200), input="x" * 500_000)
    assert peak_bytes(lone[0]) - before <= 90 << 20
    assert result in ("refused", "failed")


def test_a_question_that_would_render_25_gigabytes_fails(secured):
    cluster = secured(3, durable=True, wrap=lambda index: LIMITED)
    client = cluster.client("mallory", *MINE, "read topic gate")
    assert run_after_replication(cluster, client, repeating("question", 2), input="x") == "completed"
    assert run_after_replication(cluster, client, repeating("question", 50_000), input="x" * 500_000) in ("refused", "failed")
    assert_survives(cluster)


def test_a_step_input_that_would_render_24_gigabytes_fails(pair):
    run_after_replication(pair, pair.operator, repeating("input", 2), input="ab")
    assert "abab" in json.dumps(pair.operator.events("action-requests"))
    assert run_after_replication(pair, pair.operator, repeating("input", 60_000), input="x" * 400_000) in ("refused", "failed")
    assert_survives(pair)


def test_a_busy_tree_of_executions_does_not_hold_up_the_timers_of_others(lone):
    """The branches need more than one event loop iteration, so the node has a backlog for most of the 24,492 children."""
    client = lone.operator
    each = {"id": "each", "for_each": "input", "input": "{{input}}", "max_parallel": 1}
    client.ok("PUT", "/api/workflows/leaf", {"steps": [PAUSE | {"when": "false"}]})
    client.ok("PUT", "/api/workflows/branch", {"steps": [each | {"workflow": "leaf"}]})
    tree = start(client, [each | {"workflow": "branch", "max_parallel": 156}], input=[0] * 156)
    sleeper = start(client, [{"id": "a", "wait": {"for_ms": 500}}])
    expiring = start(client, [{"id": "a", "wait": {"topic": "never"}}], timeout_ms=500)

    def statuses() -> list[str]:
        return [client.ok("GET", f"/api/executions/{id}")["status"] for id in (sleeper, expiring)]

    poll(lambda: "running" not in statuses() or lone[0].metric("hypha_executions_started_total") > 15_000, 360, "the node makes progress")
    assert statuses() == ["completed", "failed"]
    client.ok("POST", f"/api/executions/{tree}/cancel")
    assert outcome(client, tree) == "cancelled"


@pytest.mark.soak
@pytest.mark.alone
@pytest.mark.parametrize("author, width", [("narrow", 2), ("operator", 3)])
def test_a_workflow_that_runs_itself_for_each_element_fails(pair, author, width):
    client = pair.operator if author == "operator" else pair.client("mallory", *MINE, "read topic gate")
    mine = {"workflow": "mine", "input": "{{input}}"}
    reply = client.request("PUT", "/api/workflows/mine", {"steps": [{"id": "each", "for_each": "input", **mine}]})
    if reply.status_code not in REFUSED:
        assert run_after_replication(pair, client, mine, input=[]) == "completed"
        assert run_after_replication(pair, client, mine, input=[0] * width) in ("refused", "failed")
    assert_survives(pair)


@pytest.mark.parametrize("steps", [
    [{"id": "a", "agent": "x", "next": "b"}] * 6_000, [{"id": f"s{number}", "agent": "x", "next": "s"} for number in range(30_000)],
], ids=["6000", "30000"])
def test_a_workflow_with_too_many_linked_steps_is_refused(lone, steps):
    client = lone.client("mallory", *MINE, "write agent x")
    path = "/compat/aethermind/api/workflows"
    client.ok("POST", path, {"name": "mine", "steps": [{"id": "a", "agent": "x", "next": "b"}, {"id": "b", "agent": "x"}]})
    assert client.request("POST", path, {"name": "mine", "steps": steps}).status_code in (400, 413, 422)
    assert_serving(lone)


def fields(count: int, prefix: str = "") -> dict:
    return {f"{prefix}{number:x}": 0 for number in range(count)}


def test_a_condition_that_compares_two_large_objects_ends(lone):
    client = lone.client("mallory", *MINE)

    def compare(count: int) -> str:
        given = {"a": fields(count), "b": dict(reversed(fields(count).items()))}
        return outcome(client, start(client, [PAUSE | {"when": "input.a == input.b"}], input=given))

    assert compare(10) == "completed"
    assert compare(15_000) in ("refused", "failed", "completed")
    assert_serving(lone)


def test_conditions_have_a_limit_on_their_work(lone):
    client = lone.client("mallory", *MINE)

    def search(searches: int, length: int) -> str:
        condition = "size([" + ",".join(["1 in input"] * searches) + "]) > 0"
        return outcome(client, start(client, [PAUSE | {"id": f"s{n}", "when": condition} for n in range(10)], input=[0] * length))

    assert search(3, 20) == "completed"
    assert search(300, 2_000) in ("refused", "failed", "completed")
    # Each of these conditions needs 30 million comparisons.
    assert search(300, 100_000) in ("refused", "failed")
    assert_serving(lone)


@pytest.mark.parametrize("tokens", [1 << 40, (1 << 63) - 1, 1e300, -1])
def test_huge_usage_in_results_ends_no_node(pair, tokens):
    operator = pair.operator
    assert operator.request("PUT", "/api/prices/m", {"input": 1e300, "output": 1e300}).status_code == 400
    operator.ok("PUT", "/api/prices/m", {"input": 1e6, "output": 1e6})
    operator.ok("PUT", "/api/workflows/spend", {"steps": [{"id": "a", "agent_id": "spender"}]})

    def report(count: int, times: int) -> bool:
        operator.ok("POST", "/api/workflows/spend/execute?wait_ms=0", {})
        [task] = operator.ok("POST", "/api/tasks/claim", {"agent_id": "spender", "wait_ms": 5_000})
        usage = [{"model": "m", "prompt_tokens": count, "completion_tokens": count}] * times
        result = {"agent_id": "spender", "token": task["token"], "usage": usage}
        reply = operator.request("POST", f"/api/tasks/{task['id']}/complete", result)
        assert reply.ok or reply.status_code in REFUSED, reply.text
        if not reply.ok:
            operator.ok("POST", f"/api/tasks/{task['id']}/complete", result | {"usage": []})
        return reply.ok

    def read_sums(node):
        replies = [node.get(path) for path in ("/api/costs/summary", "/api/costs", "/api/executions", "/api/traces", "/api/budgets")]
        for reply in [*replies, node.post("/api/workflows/spend/estimate", {})]:
            assert reply.ok and reply.json() is not None, reply.url
        assert replies[0].json()["total_tokens"] >= 0

    assert report(5, 1) and operator.ok("GET", "/api/costs/summary")["total_tokens"] == 10
    for _ in range(2):
        report(tokens, 1_000)
    assert_survives(pair, read_sums)


@pytest.mark.parametrize("tokens", [1 << 40, (1 << 63) - 1, 1e300, -1])
def test_huge_usage_that_settles_a_reservation_ends_no_node(pair, gateways, providers, tokens):
    operator, provider = pair.operator, providers()
    token = operator.ok("POST", "/api/access/tokens", {"subject": "llm", "roles": ["gateway"]})["token"]
    gateway = gateways(pair, providers={"p": provider}, environment={"HYPHA_TOKEN": token})
    operator.ok("PUT", "/api/prices/big", {"input": 1e6, "output": 1e6})
    operator.ok("PUT", "/api/budgets/agent/ada", {"usd": 1e6, "tokens": 100_000, "per": "day"})
    key = operator.ok("POST", "/api/access/tokens", {"subject": "ada", "roles": ["agent"]})["token"]
    for count in (1, tokens):
        provider.plan = [completion(prompt=count, output=count)]
        reply = post(pair[0], {"max_tokens": 1}, key=key)
        assert reply.ok, reply.text

    def read_sums(node):
        assert node.get("/api/budgets/agent/ada").json()["tokens_spent"] >= 2
        assert node.get("/api/costs/summary").json()["total_tokens"] >= 2
        return True

    for node in pair:
        poll(lambda: read_sums(node), 10, f"{node.name} has the sums")
    assert gateway.metric("hypha_llm_attempts_total") == 2
    assert_survives(pair, read_sums)


# Shared context and batches


def test_a_patch_with_20000_fields_is_applied_or_refused(lone):
    client = lone.client("mallory", "read context mine", "write context mine")
    for count, accepted in [(10, (200,)), (20_000, (200, *REFUSED))]:
        client.ok("PUT", "/api/context/mine/k", {"value": fields(count)})
        reply = client.request("PATCH", "/api/context/mine/k", {"value": fields(count, "z")})
        assert reply.status_code in accepted, reply.text[:500]
        assert len(client.ok("GET", "/api/context/mine/k")["value"]) == (2 * count if reply.ok else count)
    assert_serving(lone)


def write(key: str, value=None, method: str = "PUT", **options) -> dict:
    return {"method": method, "context": {"namespace": "mine", "key": key} | ({} if value is None else {"value": value}) | options}


EVENT_ID = str(uuid.UUID(int=1, version=4))
BATCHES = {
    "one-id-for-two-events": [{"event": event("t", number, source="mallory", id=EVENT_ID)} for number in (1, 2)],
    "a-large-escaped-value-twice": [write("a", "\x01" * 80_000), write("a", "\x02" * 80_000)],
    "a-deep-value-twice": [write("d", nested(100))] * 2,
    "many-large-values": [write("b", "x" * 500_000)] * 8,
    "expiry-then-patch": [write("t", 1, ttl_ms=1), write("t", {"a": 1}, "PATCH")],
    "set-delete-set": [write("e", {}), write("e", method="DELETE"), write("e", 1)],
    "expiry-many-writes-patch": [
        write("u", {}, ttl_ms=1), *(write(f"f{n}", "x" * 3_000) for n in range(900)), write("u", {"a": 1}, "PATCH")],
}


@pytest.mark.parametrize("name", BATCHES)
def test_a_batch_whose_writes_affect_each_other_ends_no_node(lone, name):
    """A batch is checked as a whole and then written. Its own writes must not make the second pass fail."""
    client = lone.client("mallory")
    client.ok("POST", "/api/batch", {"writes": [write("plain", 1), {"event": event("t", source="mallory")}]})
    reply = client.request("POST", "/api/batch", {"writes": BATCHES[name]})
    assert reply.status_code < 500, reply.text[:500]
    assert_serving(lone)


def test_batches_that_fill_the_disk_backlog_end_no_node(pair):
    patches = [write("plan", {"n": number}, "PATCH") for number in range(6)]
    pair.operator.ok("PUT", "/api/context/mine/plan", {"value": {"text": "x" * 400_000}})
    pair.operator.ok("POST", "/api/batch", {"writes": patches[:1]})
    with contextlib.ExitStack() as stack:
        with paused(pair[0]):
            wires = [stack.enter_context(pair.operator.send("POST", "/api/batch", {"writes": patches})) for _ in range(12)]
        statuses = {wire.response().status for wire in wires}
    assert statuses <= {200, 201, 413, 422, 503}
    assert_survives(pair)


# Events and their readers


def test_the_response_to_a_list_of_events_is_json_while_a_subscriber_is_connected(shared):
    ready = {"type": "ready", "scope": "ui.x", "trace_id": "t", "agent_id": "ada", "payload": {}}
    with shared.operator.socket() as subscriber:
        assert len(shared.operator.ok("POST", "/api/events", [ready, ready])) == 2
        assert "ui.x" in read_until(subscriber, "ui.x")


def test_a_large_event_meets_256_payload_filters_at_each_node(pair):
    def post(kind: str, rows: int):
        return pair[0].post("/api/events", event("jobs.x", {"rows": [1] * rows, "kind": kind}))

    with contextlib.ExitStack() as stack:
        readers = [stack.enter_context(Client(node, pair.operator.token).socket()) for node in pair.nodes * 4]
        for reader in readers:
            filters = [{"topic": "jobs.>", "payload": {"kind": f"kind{number}"}} for number in range(64)]
            assert reader.command({"type": "subscribe", "filters": filters})["type"] != "error"
        assert post("unwanted", 300_000).status_code in (201, *REFUSED)
        assert post("kind63", 1).status_code == 201
        for reader in readers:
            assert reader.wait_for(type="event")["data"]["data"]["kind"] == "kind63"
    assert_survives(pair)


def test_the_events_of_a_task_with_24_megabytes_of_input_come_in_pages(pair):
    operator = pair.operator
    operator.ok("POST", "/api/tasks", {"id": "t", "created_by": "ada", "description": "measure"})
    operator.ok("POST", "/api/tasks/t/input", {"data": "first"})
    assert "first" in operator.get("/api/tasks/t/events").text
    body = json.dumps({"data": [1] * 300_000})
    for _ in range(40):
        reply = pair[0].request("POST", "/api/tasks/t/input", data=body, headers={"Content-Type": "application/json"})
        assert reply.ok or reply.status_code in REFUSED, reply.text[:500]

    def read(node):
        page = node.get("/api/tasks/t/events")
        assert page.status_code in (200, 413, 422) and len(page.content) <= 16 << 20, (page.status_code, len(page.content))

    assert_survives(pair, read)


def test_an_event_for_4300_queue_groups_with_long_names_at_a_peer_ends_no_node(pair):
    """The frame that forwards a message to a peer names its queue groups, and a frame holds at most 16 MiB."""
    remote = pair.operator.at(pair[1])
    hostile, worker = remote.nats(), remote.nats()
    with hostile.socket, worker.socket:
        # The node may refuse subscriptions or close the connection.
        with contextlib.suppress(ConnectionError):
            for first in range(0, 4_300, 100):
                hostile.exchange("".join(f"SUB jobs.x {n:04}{'q' * 4_000} {n}\r\n" for n in range(first, first + 100)))
        assert b"-ERR" not in worker.exchange("SUB jobs.y workers 1\r\n")

        def reaches_worker() -> bool:
            pair[0].emit(event("jobs.y", "hello"))
            return b"hello" in worker.exchange("")

        # Subscriptions reach the first node in order, so it knows the hostile ones when it knows this one.
        poll(reaches_worker, 15, "the first node knows the worker", every=0.1)
        pair[0].emit(event("jobs.x"))
        assert_serving(pair)
    assert_survives(pair)


def test_one_event_does_not_overfill_the_memory_of_executions_that_wait_for_it(secured):
    cluster = secured(flags=["--documents-bytes", "16MiB"])
    eve, ann = cluster.agent("eve"), cluster.agent("ann")
    steps = [{"id": "a", "wait": {"topic": "t"}}, {"id": "b", "depends_on": ["a"], "wait": {"for_ms": 3_600_000}}]
    ids = [start(eve, steps) for _ in range(40)]
    eve.ok("POST", "/api/events", event("t", "x" * 300_000, source="eve"))

    def with_event() -> list[str]:
        executions = [eve.ok("GET", f"/api/executions/{id}") for id in ids]
        assert {execution["status"] for execution in executions} == {"running"}
        return [execution["id"] for execution in executions if "x" * 300_000 in str(execution)]

    while ids:
        poll(with_event, 30, "further executions get the event")
        served = with_event()
        assert (len(served) - 1) * 300_000 < 6 << 20
        assert start(ann, [PAUSE])
        for id in served:
            eve.ok("POST", f"/api/executions/{id}/cancel")
            ids.remove(id)
    assert_serving(cluster)


def test_combining_marks_in_a_nats_header_are_carried_only_as_bytes(shared):
    headers = "NATS/1.0\r\na" + "\u0301" * 40 + "\u0316" * 40 + ": x\r\n\r\n"
    size = len(headers.encode())
    caller = shared.agent("marks")
    connection = caller.nats()
    connection.send(f"SUB marks 1\r\nHPUB marks {size} {size}\r\n{headers}\r\n")
    assert connection.message() == (headers.encode(), b"")
    [name] = caller.get("/api/events/topic/marks").json()[0]["headers"]
    assert "\u034f" in name, "a grapheme joiner limits the run of marks (UAX #15, stream-safe text)"


def test_a_nats_request_needs_the_grant_for_the_input_of_a_task(shared):
    connection = shared.agent("forger", "not write task hidden", role="agent").nats()
    assert b"Permissions Violation" in connection.exchange("PUB hypha.tasks.hidden.input _INBOX.x.y 1\r\nx\r\n")


def test_the_log_and_the_rating_of_a_posted_task_need_its_grant(shared):
    worker, mark = shared.agent("logger"), secret()
    worker.ok("PUT", "/api/agents/logger", {})
    shared.operator.ok("POST", "/api/tasks", {"id": "private", "created_by": "boss", "description": "x"})
    token = worker.ok("POST", "/api/tasks/private/claim", {})["token"]
    worker.ok("POST", "/api/tasks/private/log", {"message": mark})
    worker.ok("POST", "/api/tasks/private/complete", {"token": token, "result": 1})
    shared.operator.ok("POST", "/api/tasks/private/rate", {"rating": 1, "note": mark}, headers={"Hypha-Agent": "boss"})
    outsider = shared.agent("outsider", "not read task private", role="agent")
    for path in ("/api/logs", "/api/agents/logger/reputation"):
        assert mark in worker.get(path).text and mark not in outsider.get(path).text, path

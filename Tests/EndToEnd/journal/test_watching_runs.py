"""Costs, replays, warnings and conversations in the API and the command line (docs/reference/journal.md, "Steps")."""

import json
import re
import time
import uuid

import hypha_cluster as sdk
import pytest
from hypha_cluster.testing import serving

from support.cluster import poll
from support.commands import hypha, succeeded
from support.journal import Holder, attempt, begin, step
from support.world import call

DOWN = {"message": "it is down"}
#: At a dollar for each prompt token.
PRICE = {"input": 1_000_000, "output": 0}
RECORDING = {"prompt": [{"role": "user", "content": "my diagnosis"}], "response": "your treatment"}


def unique() -> str:
    return f"u{uuid.uuid4().hex}"


@pytest.fixture(params=[Holder.of_step, Holder.of_task], ids=["step", "posted"])
def holder(request, one) -> Holder:
    return request.param(one)


@pytest.fixture
def model(one) -> str:
    call(one, "PUT", f"/api/prices/{(name := unique())}", PRICE)
    return name


def span(model: str, tokens, **fields) -> dict:
    return {"span": {"type": "model", "model": model, "prompt_tokens": tokens, "completion_tokens": 1, **fields}}


def shown(holder: Holder, field: str):
    """A field that the task, its execution and their lists agree on."""
    kind, id = ("executions", holder.execution) if ":" in holder.id else ("tasks", holder.id)
    [listed] = call(holder.node, "GET", f"/api/{kind}?agent_id={holder.agent}")
    assert listed.get(field) == holder.view().get(field) == call(holder.node, "GET", f"/api/{kind}/{id}").get(field)
    return listed.get(field)


def warnings(holder: Holder) -> list[tuple]:
    return [(warning["code"], warning.get("step")) for warning in shown(holder, "warnings") or []]


def history(holder: Holder) -> dict:
    return {found["name"]: (found["run"], "replayed" in found, found.get("tries", 1)) for found in holder.steps()}


def crash(holder: Holder):
    holder.fail(lost=True)
    holder.take()


def test_an_interrupted_step_warns_and_a_replayed_one_does_not(holder):
    holder.append(attempt(), step("lookup"), begin("step", "refund"))
    crash(holder)
    holder.append(attempt(), begin("step", "refund", metadata={"runs": 2, "interrupted": 1}))
    holder.append(step("refund", metadata={}), attempt(name="continued"), step("slow", status="abandoned"))
    holder.complete()
    assert history(holder) == {"lookup": (1, True, 1), "refund": (2, False, 2), "slow": (2, False, 1)}
    assert warnings(holder) == [("repeated_step", "refund"), ("abandoned_step", "slow")]
    assert [found.get("warning") for found in holder.steps()] == [None, *shown(holder, "warnings")]


def test_a_lost_worker_warns_only_if_a_step_may_have_been_running(holder):
    crash(holder)
    holder.append(attempt(), step("first"))
    crash(holder)
    holder.append(attempt(), begin("step", "announced"), step("announced"))
    assert warnings(holder) == []
    crash(holder)
    holder.append(attempt(), step("pay"), step("ship"))
    crash(holder)
    holder.complete()
    assert warnings(holder) == [("repeated_step", "pay")]
    assert history(holder)["ship"] == (3, True, 1)


def test_tries_count_across_a_retry_and_a_fork_shows_its_copies(one):
    holder = Holder.of_step(one, {"conversation_id": "forked"})
    holder.append(attempt(), step("pay"), begin("step", "ship", error=DOWN), step("ship", status="failed", error=DOWN))
    assert history(holder)["ship"] == (1, False, 2)
    holder.fail(retry=False, error=DOWN, operations=["ship"])
    path = f"/api/executions/{holder.execution}"
    call(one, "GET", f"{path}?wait_ms=20000")
    call(one, "POST", f"{path}/retry")
    holder.take().append(attempt(), step("ship"))
    holder.complete()
    assert history(holder) == {"pay": (1, True, 1), "ship": (2, False, 3)} and warnings(holder) == []
    call(one, "POST", f"{path}/fork", {"from": "ship"})
    holder.take().append(attempt(), step("ship"))
    assert history(holder) == {"pay": (0, True, 1), "ship": (1, False, 1)} and holder.task["conversation_id"] == "forked"


def test_a_function_that_continues_in_memory_has_replayed_nothing(one):
    @sdk.agent(name=unique())
    async def asker(number: int, task: sdk.AsyncTask):
        await task.ask("Why?")
        await sdk.now()

    with sdk.Client(one.url) as client, serving(asker, client=client):
        path = f"/api/executions/{client.start(asker, 1).id}"
        task = call(one, "GET", path)["steps"][0]["task_id"]
        call(one, "GET", f"/api/tasks/{task}?wait_ms=20000")
        call(one, "POST", f"/api/tasks/{task}/input", {"text": "Because."})
        assert call(one, "GET", f"{path}?wait_ms=20000")["status"] == "completed"
    assert sum(entry["kind"] == "attempt" for entry in call(one, "GET", f"/api/tasks/{task}/journal")["entries"]) > 1
    assert {(found["run"], "replayed" in found) for found in call(one, "GET", f"/api/tasks/{task}/steps")} == {(1, False)}


def test_a_direct_model_call_counts_once_at_the_price_of_its_time(holder, model):
    first = step("first", metadata=span(model, 2, direct=True))
    assert holder.try_append(first).json() == holder.append(first)
    holder.append(first | {"preview": "restated"})
    crash(holder)
    call(holder.node, "PUT", f"/api/prices/{model}", PRICE | {"input": 500_000})
    holder.append(step("second", metadata=span(model, 4, direct=True)), step("reported", metadata=span(model, 8)))
    holder.report("suspend", usage=[{"model": model, "prompt_tokens": 8}])
    assert [found["cost"] for found in holder.steps()] == [2, 2, 4]
    holder.take().complete()
    assert shown(holder, "cost") == 8 == call(holder.node, "GET", "/api/costs/summary")["by_model"][model]["cost"]


def test_a_call_has_its_own_cost_unless_the_model_has_a_price_and_a_fork_pays_for_no_copy(one, model):
    holder = Holder.of_step(one)
    calls = [(model, 9), ("unpriced", 0.25), ("unpriced", -1), ("unpriced", 1e308), ("unpriced", "7")]
    holder.append(*(step(f"s{at}", metadata=span(name, at, direct=True, cost=cost)) for at, (name, cost) in enumerate(calls, 1)))
    holder.complete()
    assert [found.get("cost") for found in holder.steps()] == [1, 0.25, None, None, None] and shown(holder, "cost") == 1.25
    call(one, "POST", f"/api/executions/{holder.execution}/fork", {"from": "s2"})
    holder.take().append(attempt(), step("s2", metadata=span(model, 2, direct=True)))
    assert [(found.get("cost"), "token_usage" in found) for found in holder.steps()] == [(None, False), (2, True)]


def test_invalid_metadata_counts_nothing(holder, model):
    values = [-1, 0.5, 2**62, 1e300, "7", [], None]
    holder.append(*(step(f"s{at}", metadata=span(model, it, direct=True) | {"runs": it, "interrupted": it}) for at, it in enumerate(values)))
    assert [(found["run"], found.get("cost")) for found in holder.steps()] == [(1, None)] * len(values)
    assert shown(holder, "token_usage") is None


def test_a_caller_shows_the_cost_and_the_warnings_of_its_descendants(holder, model):
    callee, name = Holder(holder.node, unique()), unique()
    call(holder.node, "PUT", f"/api/workflows/{name}", {"steps": [{"id": "pay", "agent_id": callee.agent}]})
    holder.append(begin("call", "inner", steps=[{"id": "call", "workflow": name}]))
    crash(callee.take())
    callee.report("complete", usage=[{"model": model, "prompt_tokens": 3}])
    holder.collect()
    assert warnings(callee) == [("repeated_attempt", None)] and warnings(holder) == [("child", None)]
    [found] = holder.steps()
    assert (found["cost"], shown(holder, "cost"), found["warning"]["execution_id"]) == (3, 3, callee.execution)


def test_a_task_has_at_most_twenty_warnings_but_each_step_has_its_own(holder):
    holder.append(*(step(f"s{number}", status="abandoned") for number in range(25)))
    assert len(warnings(holder)) == 20 and all("warning" in found for found in holder.steps())


def test_a_conversation_reaches_its_steps_and_filters_the_inbox(one):
    start = {"id": unique(), "conversation_id": (conversation := unique())}
    turn, other = Holder.of_step(one, start), Holder.of_step(one, {"conversation_id": "other"}, conversation_id="own")
    posted = Holder.of_task(one, conversation_id=conversation)
    assert [it.task["conversation_id"] for it in (turn, other)] == [conversation, "own"]
    for asking in turn, other, posted, Holder.of_task(one):
        asking.append(begin("question", "q", input="Why?"))
    inbox = f"/api/approvals?conversation_id={conversation}"
    poll(lambda: [group.get("name") for group in call(one, "GET", inbox)] == [None, turn.agent], 10, "two questions are listed")
    start["steps"] = [{"id": "run", "agent_id": turn.agent}]
    assert [one.post("/api/executions?wait_ms=0", start | change).status_code for change in ({}, {"conversation_id": "x"})] == [202, 409]


def test_an_approval_has_the_name_and_the_conversation_of_its_caller(one):
    turn, posted = Holder.of_step(one, {"conversation_id": (conversation := unique())}), Holder.of_task(one)
    for asking in turn, posted:
        asking.append(begin("call", "approve", steps=[{"id": "call", "approve": {"question": "Pay?"}}]))
        asking.suspend()
    poll(lambda: [it.get("name") for it in call(one, "GET", "/api/approvals")[:2]] == [posted.agent, turn.agent], 10, "both are named")
    assert [it["name"] for it in call(one, "GET", f"/api/approvals?conversation_id={conversation}")] == [turn.agent]


def test_writes_to_work_that_was_read_from_the_disk_report_their_true_outcome(secured):
    cluster = secured(flags=["--documents-bytes", "1MiB"])
    operator, bob = cluster.operator, cluster.agent("bob")
    writes = [("executions", "retry", {}, 200), ("executions", "fork", {"from": "pay"}, 201), ("executions", "cancel", {}, 409),
              ("executions", "resume", {}, 409), ("tasks", "retry", {}, 200)]
    for kind, verb, _, _ in writes:
        work = {"id": kind + verb, "input": "word " * 4_000}
        if kind == "tasks":
            operator.ok("POST", "/api/tasks", work | {"description": "work", "created_by": "bob", "assigned_to": ["bob"]})
        else:
            operator.ok("POST", "/api/agents/bob/execute?wait_ms=0", work)
        [task] = bob.ok("POST", "/api/tasks/claim", {"wait_ms": 20_000})
        bob.ok("POST", f"/api/tasks/{task['id']}/journal", {"token": task["token"], "after": None, "entries": [step("pay")]})
        bob.ok("POST", f"/api/tasks/{task['id']}/fail", {"token": task["token"], "retry": False, "error": DOWN})
    poll(lambda: cluster[0].metric("hypha_documents_bytes") < 20_000, 60, "the inputs leave the memory")
    assert {operator.ok("GET", f"/api/{kind}/{kind}{verb}")["status"] for kind, verb, _, _ in writes} == {"failed"}
    # A node drops a blob from its memory within three seconds, but keeps the execution that it has parsed.
    time.sleep(3.5)
    assert [operator.request("POST", f"/api/{kind}/{kind}{verb}/{verb}", body).status_code for kind, verb, body, _ in writes] == [it[3] for it in writes]


def test_lists_and_prompts_keep_their_content_and_their_grants_on_the_disk(secured):
    cluster = secured(flags=["--documents-bytes", "1MiB"], durable=True)
    operator, bob = cluster.operator, cluster.agent("bob")
    strangers = cluster.client("reader", "read task other"), cluster.client("worker", "work task >", "act agent worker")
    operator.ok("PUT", "/api/prices/m", PRICE)
    for id in "a", "b":
        operator.ok("POST", "/api/agents/bob/execute?wait_ms=0", {"id": id, "conversation_id": id})
        [task] = bob.ok("POST", "/api/tasks/claim", {"wait_ms": 20_000})
        metadata = span("m", 2, direct=True, recorded=True) | {"interrupted": 1}
        entries = [step("chat", RECORDING["response"], input=RECORDING, metadata=metadata)]
        entries.append(step("node", RECORDING["response"], metadata={"span": {"type": "node"}}))
        bob.ok("POST", f"/api/tasks/{id}:answer/journal", {"token": task["token"], "after": None, "entries": entries})
        bob.ok("POST", f"/api/tasks/{id}:answer/complete", {"token": task["token"], "result": "word " * 4_000})
    poll(lambda: cluster[0].metric("hypha_documents_bytes") < 20_000, 60, "the results leave the memory")
    cluster.restart()
    [turn] = operator.ok("GET", "/api/executions?agent_id=bob&conversation_id=a")
    assert (turn["id"], turn["name"], turn["conversation_id"], turn["cost"], len(turn["warnings"])) == ("a", "bob", "a", 2, 1)
    assert operator.ok("GET", "/api/tasks/a:answer/steps")[0]["input"] == RECORDING
    assert {event["data"]["name"] for event in operator.events("hypha.executions.agents.a")} == {"bob"}
    for stranger in strangers:
        assert [stranger.get(f"/api/tasks/a:answer/{route}").status_code for route in ("steps", "journal")] == [403, 403]
    for format in "tree", "otlp":
        trace = json.dumps(operator.ok("GET", f"/api/traces/a?format={format}"))
        assert '"name": "bob"' in trace and '"name": "chat"' in trace and not re.search("diagnosis|treatment", trace)


def test_the_commands_show_steps_costs_and_warnings(one, model):
    def run(*words):
        return succeeded(hypha(*words, "--node", one.url))

    conversation = unique()
    turn, posted = Holder.of_step(one, {"conversation_id": conversation}), Holder.of_task(one, conversation_id=conversation)
    for holder in turn, posted, Holder.of_step(one), Holder.of_task(one):
        holder.append(attempt(), step("chat", "your treatment", input=RECORDING, metadata=span(model, 2, direct=True, recorded=True)))
        holder.report("suspend")
        if holder is turn:
            assert "chat" in run("execution", "show", turn.execution)
        refund = step("refund", metadata={"span": {"type": "tool", "name": "refund"}, "interrupted": 1})
        holder.take().append(attempt(), refund, step("transfer", metadata={"span": {"type": "handoff", "to": "billing"}}))
        holder.complete()
    call(one, "GET", f"/api/executions/{turn.execution}?wait_ms=20000")
    assert re.search(rf"{turn.agent} +completed \(1 warning\) .* 2\.00\n1 execution", run("execution", "list", "--conversation", conversation))
    assert re.search(r"completed \(1 warning\) .* 2\.00 +work\n1 task", run("tasks", "--conversation", conversation))
    for command in ("execution", "show", turn.execution), ("task", "steps", posted.id):
        text = run(*command)
        for line in (rf"chat +model {model} +completed +\d+ +3 +2\.00 +a\w{{32}} +replayed\n", "tool refund .* ran 2 times, warning\n",
                     "handoff to billing", r"3 tokens, 2\.00 USD\nwarning: .*refund was interrupted"):
            assert re.search(line, text), text
        assert not re.search("diagnosis|treatment", text)
        assert "user: my diagnosis\n  response: your treatment\n" in run(*command, "--prompts")


def test_the_command_shows_the_journals_of_elements_and_the_failed_ones_first(one):
    holder = Holder.of_step(one, {"input": list(range(22))}, for_each="input")
    for number in range(22):
        holder.append(step("pay", metadata={"span": {"type": "tool", "outcome": "denied"}}))
        if number == 0:
            assert re.search(rf"{holder.id}\n.*\npay +tool +denied", succeeded(hypha("execution", "show", holder.execution, "--node", one.url)))
        if number < 21:
            holder.complete()
            holder.take()
    holder.fail(retry=False, error=DOWN)
    call(one, "GET", f"/api/executions/{holder.execution}?wait_ms=20000")
    text = succeeded(hypha("execution", "show", holder.execution, "--node", one.url))
    tasks = re.findall(r"(\S+)\nOPERATION", text)
    assert (tasks[0], len(set(tasks))) == (holder.id, 20) and "20 of 22 elements" in text


def test_the_command_nests_parallel_steps_and_shows_results_and_the_end_of_a_traceback(one):
    holder, tool = Holder.of_step(one), {"span": {"type": "tool", "agent": "clerk"}}
    holder.append(step("a#1"), step("b#1"), step("b#1/pay#1", {"output": "paid"}, metadata=tool),
                  step("a#1/look#1", {"result": {"$": "message", "value": {"content": "found"}}}, metadata=tool))
    message = "StepFailed: c#1: ValueError: no"
    traceback = "a frame\n" * 100 + "the cause\nThe above exception was the direct cause of the following exception:\n" + "the SDK\n" * 50
    holder.fail(retry=False, error={"step": "c#1", "type": "ValueError", "message": message, "traceback": traceback})
    call(one, "GET", f"/api/executions/{holder.execution}?wait_ms=20000")
    text = succeeded(hypha("execution", "show", holder.execution, "--node", one.url))
    assert re.search(r"\na#1 .*\na#1/look#1 +clerk +tool .* found\nb#1 .*\nb#1/pay#1 .* paid\n", text), text
    assert re.search(rf"\n{message}\n.*--json.*\n(a frame\n){{29}}the cause\n", text), text

"""The layer that the integrations of agent frameworks share. The folder `frameworks` tests it with the real ones."""

import asyncio
import base64
import contextlib
import dataclasses
import functools
import random
import threading
import uuid

import httpx
import pydantic
import pytest
from hypha_cluster import Client, Decision, NonRetryableError, Retry, Task, agent, errors, idempotency_key, receive, step, workflow
from hypha_cluster._durable.interface import Failed
from hypha_cluster._frameworks import AgentRun, ConversationLog, History, Turn, block, conversations, pack, rejection_reason, requires, runs, unpack
from hypha_cluster.testing import LocalCluster, eventually, serving

from support.durable_engine import Execution, do, fail

IMAGE = random.Random(1).randbytes(6000)
TWICE = Retry(2, first=0)


@pytest.fixture
def execution(monkeypatch):
    monkeypatch.setattr(runs, "current_task", object)
    return Execution()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("shared"), size=1) as cluster:
        yield cluster


def tool(run, name, function=lambda: None, **options):
    return run.step("tool", name, lambda span: function(), **options)


async def in_task(function):
    async def call():
        return await function()

    return await asyncio.create_task(call())


def test_steps_need_no_keys_in_the_tasks_and_threads_of_a_framework(execution):
    async def body(span):
        return await asyncio.to_thread(lambda: [idempotency_key(), do("inner", 1).result()])

    async def function():
        run = AgentRun.begin("a")
        return [await in_task(lambda: run.step("tool", "pay", body)) for _ in range(2)]

    (first, one), (second, other) = execution.replayed(function)
    assert first != second and one == other == 1


def paying(call_ids, keys, *, fails=False):
    """Pays twice for one order and once for another. Notes the keys of each tool, and of a step inside it."""

    def pay():
        keys.extend([idempotency_key(), step(idempotency_key).result()])
        if fails:
            fail()

    async def function():
        run = AgentRun.begin("a")
        for id, order in zip(call_ids, ("A17", "B2", "A17"), strict=True):
            await tool(run, "pay", pay, key=id, arguments={"order": order})

    return function


def test_the_key_of_a_tool_follows_from_its_arguments_and_their_count_and_not_from_the_id_of_its_call(execution):
    execution.value(paying("abc", one_side := []))
    Execution().value(paying("xyz", other_side := []))
    assert one_side == other_side and len(set(one_side)) == 6 and max(map(len, one_side)) <= 64


def test_a_tool_has_one_try_and_keeps_its_key_in_a_retry(execution):
    execution.retry(execution.run(paying("abc", keys := [], fails=True)))
    assert len(keys) == 2
    execution.value(paying("abc", keys))
    assert keys[:2] == keys[2:4] and len(set(keys)) == 6


def test_a_tool_that_has_begun_under_the_previous_release_keeps_its_key(execution):
    execution.crash(paying("abc", []), before="agent:a#1/pay:a#1")
    execution.append({"name": "agent:a#1/pay:a#1", "kind": "step", "status": "open", "metadata": {"tries": 0, "delay_ms": 0, "running": True}})
    execution.value(paying("abc", keys := []))
    assert keys[:2] == ["task/0/agent:a#1/pay:a#1", "task/0/agent:a#1/pay:a#1/idempotency_key#1"]


SHARED = {"ledger": []}


def test_a_replay_leaves_the_parts_of_global_objects_that_a_variable_leads_to(execution):
    async def function():
        run, notes = AgentRun.begin("a"), {"own": [], "ledger": SHARED["ledger"]}

        def note():
            for it in notes.values():
                it.append(1)

        await tool(run, "note", note, variables=run.variables(note))
        return notes["own"]

    assert execution.value(function) == [1]
    SHARED["ledger"].append(2)
    assert execution.value(function) == [1] and SHARED["ledger"] == [1, 2]


@functools.cache
def cached_account():
    return []


class Accounts:
    own, others = [], {"ann": []}


@pytest.mark.parametrize("find", [lambda: Accounts.own, lambda: Accounts.others["ann"], cached_account])
def test_a_replay_leaves_a_context_that_executions_share(execution, find):
    async def function():
        await tool(AgentRun.begin("a"), "withdraw", lambda: find().append(-10), context=find())

    execution.value(function)
    find().append(50)
    execution.value(function)
    assert find() == [-10, 50]


@pytest.mark.parametrize("changes_total", [True, False])
def test_a_tool_that_runs_again_does_not_repeat_a_change_that_its_sibling_has_recorded(execution, changes_total):
    async def function():
        run, context, has_begun, has_looked = AgentRun.begin("a"), {"total": 0, "looks": 0}, asyncio.Event(), asyncio.Event()

        async def pay(span):
            context["total"] += 10 * changes_total
            has_begun.set()
            if span.attempt == 1 and not span.is_repeated:
                await has_looked.wait()
                execution.current.evict()

        async def look(_):
            await has_begun.wait()
            context["looks"] += 1

        async def sibling():
            await run.step("tool", "look", look, context=context)
            has_looked.set()

        await asyncio.gather(run.step("tool", "pay", pay, context=context), sibling())
        return context

    execution.run(function)
    if changes_total:
        assert "possibly for the second time" in execution.run(function).error["message"]
        execution.accept()
    assert execution.value(function) == {"total": 20 * changes_total, "looks": 1}


@pytest.mark.parametrize("arguments", [lambda it: [it], lambda it: ["Refund me", {"user": it, "began": random.random()}]])
def test_concurrent_runs_keep_their_outcomes_in_any_order(execution, arguments):
    async def serve(customer):
        return customer, await tool(AgentRun.begin("a", *arguments(customer)), "pay", lambda: customer)

    async def function():
        return dict(await asyncio.gather(*map(serve, customers)))

    customers = ["ann", "bob"]
    execution.value(function)
    customers = ["cy", "bob", "ann"]
    assert execution.value(function) == {it: it for it in customers} and len(execution.begun) == 3
    customers = ["ann", "bob", "cy, reworded"]
    assert "recognized by their input" in execution.bug(function) and len(execution.begun) == 3


@pytest.mark.parametrize("is_plain", [False, True])
def test_a_sequential_run_may_change_its_input(execution, is_plain):
    async def function():
        return [await tool(AgentRun.begin("a", str(uuid.uuid4())), "pay", random.random) for _ in range(2)]

    execution.replayed((lambda: asyncio.run(function())) if is_plain else function)


def test_a_random_name_of_an_agent_is_a_mismatch(execution):
    async def function():
        await tool(AgentRun.begin(uuid.uuid4().hex), "pay")

    execution.value(function)
    assert "has taken the place of" in execution.bug(function) and len(execution.begun) == 1


def test_the_id_of_a_tool_call_is_no_random_key(execution):
    async def function():
        run = AgentRun.begin("a")
        for id in ids:
            await tool(run, "pay", key=id)

    ids = ["call_0123abcd"]
    execution.value(function)
    del execution.entries[-1]
    ids = ["call_4567abcd", *ids]
    execution.value(function)
    metadata = execution.latest()["agent:a#1/pay:call_0123abcd#1"]["metadata"]
    assert (metadata["runs"], metadata["interrupted"]) == (2, 1)


def test_a_rejection_has_the_reason_from_a_client_or_the_console():
    given = ["no", {"comment": "no"}, {"reason": "no"}, None]
    assert [rejection_reason(Decision(False, "ann", it)) for it in given] == ["no", "no", "no", None]


def test_one_retry_continues_all_failed_tools_and_keeps_their_siblings(execution):
    paid, has_failed = [], threading.Event()

    async def pay(span):
        await asyncio.to_thread(lambda: has_failed.wait(10) and not threading.Event().wait(0.1) and paid.append(1))

    def notify():
        has_failed.set()
        return is_fixed or fail()

    async def function():
        run = AgentRun.begin("a")
        operations = [run.step("tool", "pay", pay), *(tool(run, "notify", notify, key=it, retry=TWICE) for it in "ab")]
        tasks = list(map(asyncio.create_task, operations))
        try:
            await asyncio.gather(*tasks)
        except Exception as error:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            raise RuntimeError("a tool has failed") from error
        finally:
            await tool(run, "save")

    is_fixed = False
    execution.retry(execution.run(function))
    is_fixed = True
    execution.value(function)
    metadata = execution.latest()["agent:a#1/notify:a#1"]["metadata"]
    assert paid == [1] and metadata["runs"] == 3 and "interrupted" not in metadata


def test_a_failed_tool_waits_for_a_sibling_that_is_between_two_tries(execution):
    paid, has_declined = [], asyncio.Event()

    async def pay(span):
        if span.attempt == 1:
            has_declined.set()
            fail()
        await asyncio.sleep(0.05)
        paid.append(1)

    async def notify(span):
        await has_declined.wait()
        fail()

    async def function():
        run = AgentRun.begin("a")
        tasks = [asyncio.create_task(run.step("tool", "notify", notify, retry=Retry(1))), asyncio.create_task(run.step("tool", "pay", pay, retry=TWICE))]
        try:
            await asyncio.gather(*tasks)
        finally:
            tasks[1].cancel()
            await asyncio.wait(tasks)

    assert isinstance(execution.run(function), Failed)
    assert paid == [1]


@pytest.mark.parametrize("saves", [False, True])
def test_a_failed_tool_that_is_cancelled_while_it_waits_for_a_sibling_was_not_interrupted(execution, saves):
    has_failed = asyncio.Event()

    async def first(span):
        has_failed.set()
        return is_fixed or fail()

    async def second(span):
        # `first` is now waiting for this tool, which fails and is delivered before `first` polls again.
        await has_failed.wait()
        return is_fixed or fail()

    async def function():
        run = AgentRun.begin("a")
        tasks = [asyncio.create_task(run.step("tool", it.__name__, it, retry=Retry(1))) for it in (second, first)]
        try:
            await asyncio.gather(*tasks)
        finally:
            tasks[1].cancel()
            await asyncio.wait(tasks)
            if saves:
                await tool(run, "save")

    is_fixed = False
    execution.retry(execution.run(function))
    is_fixed = True
    execution.value(function)
    metadata = execution.latest()["agent:a#1/first#1"]["metadata"]
    assert metadata["runs"] == 2 and "interrupted" not in metadata


def test_a_run_in_the_handler_of_the_application_is_cleanup(execution):
    async def function():
        await do("pay")
        try:
            await step(fail)
        finally:
            await tool(AgentRun.begin("undo"), "refund")

    assert execution.run(function).cleaned_up


@pytest.mark.parametrize("status, options, tries", [(429, {}, 2), (400, {}, 1), (500, {"is_handled": bool}, 1)])
def test_only_a_transient_error_of_a_model_is_tried_again(execution, status, options, tries):
    def body(span):
        raise type("Refusal", (Exception,), {"status_code": status})

    assert isinstance(execution.run(lambda: AgentRun.begin("a").step("model", "m", body, retry=TWICE, **options).result()), Failed)
    assert len(execution.begun) == tries


def test_a_paused_step_continues_with_its_inner_outcomes(execution):
    calls = []

    async def function():
        run, answers = AgentRun.begin("a"), []

        async def node(span):
            half = await run.open_step("model", "m")
            if not half.is_replayed:
                calls.append(1)
                await half.finish("reply")
            return [half.value, answers[0]]

        with contextlib.suppress(IndexError):
            return await run.step("node", "n", node, is_pause=lambda error: True)
        answers.append("yes")
        return await run.step("node", "n", node)

    assert execution.replayed(function) == ["reply", "yes"] and calls == [1]
    assert "interrupted" not in execution.latest()["agent:a#1/n#1"]["metadata"]


class Seat(pydantic.BaseModel):
    number: int = 0


LEDGER = []


@dataclasses.dataclass
class Context:
    seat: Seat
    notes: list
    tags: set
    extra: dict
    ledger: list


def test_a_replay_restores_the_changes_of_tools_to_their_context(execution):
    async def function():
        notes = ["old"]
        run, context = AgentRun.begin("a"), Context(Seat(), notes, set(), {"gone": 1}, LEDGER)

        async def change(span):
            context.notes.append(Seat(number=len(notes)))
            await asyncio.sleep(0.01)
            context.seat.number += 1
            context.tags.add(context.seat.number)
            context.extra.pop("gone", None)
            context.extra.setdefault(1, []).append(IMAGE)
            context.ledger.append(1)

        await asyncio.gather(*(run.step("tool", "t", change, key=it, context=context) for it in range(3)))
        with contextlib.suppress(ConnectionError):
            await tool(run, "u", lambda: notes.append("failed") or fail(), context=context, is_handled=bool)
        return context.seat, notes, context.tags, context.extra

    first = execution.value(function)
    LEDGER.clear()
    assert execution.value(function) == first and first[0].number == 3 and len(first[1]) == 5 and not LEDGER


@pytest.mark.parametrize("change", [lambda it: it.update(user=object()), lambda it: it["user"].random()])
def test_a_change_that_cannot_be_restored_stops_the_replay(execution, change):
    async def function():
        context = {"user": random.Random(1)}
        await tool(AgentRun.begin("a"), "t", lambda: change(context), context=context)

    execution.value(function)
    assert "`dict.user`, which a replay cannot restore" in execution.bug(function)
    execution.accept()
    execution.value(function)


FRAMEWORK = """
import asyncio

async def events(wait):
    queue = asyncio.Queue()
    tasks = [asyncio.create_task(wait), asyncio.create_task(keep_alive())]
    yield await queue.get()

async def keep_alive():
    await asyncio.sleep(1000)
"""


@pytest.mark.parametrize("path, is_suspended", [("/site-packages/agents/run.py", True), ("/desk/agents.py", False)])
def test_only_the_idle_tasks_and_timers_of_a_framework_allow_a_suspension(execution, path, is_suspended):
    exec(compile(FRAMEWORK, path, "exec"), module := {"__name__": "agents"})
    verdicts = []

    async def function():
        async for _ in module["events"](receive()):
            pass

    execution.run(function, when_waiting=lambda run: (verdicts.append(run.suspend()), run.evict()))
    assert verdicts == [is_suspended]


def test_base64_becomes_bytes_and_returns_unchanged():
    text = base64.b64encode(IMAGE).decode()
    images = [text, f"data:image/png;base64,{text}", base64.urlsafe_b64encode(IMAGE).decode()]
    others = [text + "AB==", text + "-_-_", "é" * 5000, "AAAA", {"$base64": "a"}]
    assert [it["$base64"] for it in pack(images)] == [IMAGE] * 3 and pack(others) == others
    assert unpack(pack(images + others)) == images + others


def test_a_missing_framework_names_its_extra():
    with pytest.raises(ImportError, match=r"pip install 'hypha-cluster\[pydantic-ai\]'"), requires("pydantic-ai"):
        __import__("no_such_framework")


def test_a_log_is_appended_once_and_its_cache_notices_a_deletion(cluster):
    log, other = ConversationLog("a", cluster.client), ConversationLog("a/log", cluster.client)
    values = [*range(6), base64.b64encode(IMAGE).decode(), "a b" * 100_000]
    block(other.append("other"))
    before = [block(log.append(it, str(id))) for id, it in [*enumerate(values), (0, "again")]]
    assert block(log.read()) == values and block(log.read(before[2])) == [0, 1] and before[-1] == []
    stale = dict(conversations._cache)
    block(log.replace(["summary"]))
    assert block(log.read()) == ["summary"] and len(cluster.client.request("GET", "/api/conversations/a?prefix=log/")) == 1
    cluster.client.delete_conversation("a")
    block(log.append("new", "0"))
    conversations._cache.update(stale)
    assert block(log.read()) == ["new"] and block(other.read()) == ["other"]


@pytest.mark.parametrize("conversation", [None, "queued"])
def test_turns_do_not_interleave(cluster, conversation):
    @workflow(name=f"turn-{conversation}")
    async def turn(number: int, task):
        run, log = AgentRun.begin("a"), ConversationLog(task.conversation_id or "locked")
        history = await log.read(await run.begin_turn(log))
        if number < 2:
            await run.approve("pay", {})
        await tool(run, "save", lambda: log.append(number, idempotency_key()))
        await log.end_turn()
        return history

    cluster.serve(turn)
    client = cluster.client
    cancelled = client.start(turn, 0, conversation=conversation)
    cluster.wait_for_approval(cancelled.id)
    client.cancel(cancelled.id)
    approval = cluster.wait_for_approval(client.start(turn, 1, conversation=conversation).id)
    last = client.start(turn, 2, conversation=conversation)
    if conversation:
        assert len(list(client.executions(conversation=conversation))) == 3 and last.concurrency_key == conversation
    else:
        eventually(lambda: any(it.error and "unfinished turn" in it.error.message for it in client.steps(last.id)), "it waits")
    client.approve(approval)
    assert client.result(last.id, timeout=30) == [1]


@pytest.mark.parametrize("kind", ["execution", "task"])
def test_a_retried_turn_does_not_block_the_turn_behind_which_it_queues(cluster, kind):
    client, is_retried = cluster.client, threading.Event()

    @agent(name=f"retried-{kind}", durable=True)
    def turn(text: str):
        assert text == "first" or is_retried.wait(60)
        run, log = AgentRun.begin("a"), ConversationLog(kind)
        run.begin_turn(log).result()
        if not is_retried.is_set():
            raise NonRetryableError("down")
        tool(run, "save", lambda: block(log.append(text, idempotency_key()))).result()

    def start(text):
        if kind == "task":
            return client.post_task(text, input=text, to=turn.name, conversation=kind).id
        return client.start(turn, text, conversation=kind).id

    cluster.serve(turn)
    first = start("first")
    eventually(lambda: getattr(client, kind)(first).status == "failed", "the first turn has failed")
    start("second")
    client.request("POST", f"/api/{kind}s/{first}/retry", {})
    is_retried.set()
    eventually(lambda: block(ConversationLog(kind, client).read()) == ["second", "first"], "both turns are stored")


@pytest.mark.parametrize("is_recorded", [False, True])
def test_model_steps_are_counted_once_and_store_prompts_only_on_request(cluster, is_recorded):
    prompt = [{"role": "user", "content": "a secret"}]

    @agent(name=f"chat-{is_recorded}", durable=True, record_prompts=is_recorded)
    def chat(_, task: Task):
        def through_gateway(span):
            options = task.model_options()
            usage = httpx.post(f"{options['base_url']}/chat/completions", json={"model": "m", "messages": prompt},
                               headers={"Authorization": f"Bearer {options['api_key']}"}, trust_env=False).json()["usage"]
            span.usage("m", usage["prompt_tokens"], usage["completion_tokens"])
            span.record(prompt, "hello")

        run = AgentRun.begin("a", prompt)
        run.step("model", "direct", lambda span: span.usage("m", 1000, 1), arguments=prompt).result()
        run.step("model", "gateway", through_gateway).result()
        task.chat(prompt)

    cluster.stub_model("hello")
    cluster.serve(chat)
    cluster.crash(after="gateway")
    client = cluster.client
    client.execute(chat, None, id=chat.name)
    steps = list(client.paginate(f"/api/tasks/{chat.name}:run/steps"))
    spans = [it["metadata"]["span"] for it in steps if it["kind"] == "step"]
    assert str(steps).count("a secret") == 2 * is_recorded and [it.get("direct") for it in spans] == [True, None, None]
    total = sum(it["prompt_tokens"] for it in spans)
    eventually(lambda: (it := client.execution(chat.name).token_usage) and it.prompt_tokens == total, "all calls are counted")


def test_a_conversation_names_a_denial_and_continues_after_a_failed_turn(cluster):
    @agent
    async def guarded(text: str):
        await AgentRun.begin("a").begin_turn(ConversationLog("guarded"))
        raise NonRetryableError(text)

    grants = ["act agent guarded", "work task >"]
    for number, text in enumerate(["not write context", "the first turn", "the second turn"]):
        more = [] if number else ["not write context conversations.>"]
        token = cluster.client.request("POST", "/api/access/tokens", {"subject": "guarded", "grants": grants + more})["token"]
        with Client(cluster.urls, token=token) as client, serving(guarded, client=client), pytest.raises(errors.ExecutionFailed, match=text):
            cluster.client.execute(guarded, text if number else "granted", concurrency_key="guarded", timeout=30)


def test_a_turn_that_both_sides_have_finished_follows_the_journal(hypha_cluster):
    ids, sides = [f"split-{number}" for number in range(8)], hypha_cluster.nodes[:2]
    clients = [Client(it.url, ack="local") for it in sides]

    def definition(side):
        @agent(name="split", durable=True, concurrency=8)
        async def split(id: str):
            run = AgentRun.begin("a")
            turn, history = await Turn.begin(run, History(id))
            await turn.finish({"items": (items := [await tool(run, "side", lambda: side)])})
            return history + items

        return split

    for id in ids:
        clients[0].start(definition(0), id, id=id)
    eventually(lambda: len(list(clients[1].executions())) == len(ids), "both sides have the executions")
    hypha_cluster.partition(sides[:1], hypha_cluster.nodes[1:])
    with serving(definition(0), client=clients[0]):
        with serving(definition(1), client=clients[1]):
            assert [[it.result(id, timeout=60) for it in clients] for id in ids] == [[[0], [1]]] * len(ids)
        hypha_cluster.heal()
        for id in ids:
            log = History(id, clients[0])
            eventually(lambda log=log: len(block(log.read())) == 2, "the logs have merged")
            eventually(lambda id=id: clients[0].result(id) == clients[1].result(id), "the journals have merged")
            assert block(log.items()) == (winner := clients[0].result(id))
            assert clients[0].execute(definition(0), id, timeout=60) == [*winner, 0]


def test_a_merge_keeps_the_turns_of_both_sides_and_their_positions(hypha_cluster, monkeypatch):
    first, *others = hypha_cluster.nodes
    logs = {side: ConversationLog("c", Client(node.url, ack="local")) for side, node in zip("ab", hypha_cluster.nodes)}
    block(logs["a"].append("0"))
    eventually(lambda: block(logs["b"].read()), "both sides have the first turn")
    hypha_cluster.partition([first], others)
    before = {side: [block(log.append(it, it)) for it in ("s", side, side.upper())][-1] for side, log in logs.items()}
    hypha_cluster.heal()
    for side, log in logs.items():
        eventually(lambda log=log: "".join(block(log.read())) in ("0saAbB", "0sbBaA"), "the sides have merged")
        assert block(log.read(before[side])) == ["0", "s", side]
    merged = block(log.read())
    block(log.append("z"))
    assert block(log.read()) == [*merged, "z"]
    monkeypatch.setattr(conversations, "_MAX_ENTRIES", 8)
    with pytest.raises(NonRetryableError, match="has 8 entries"):
        block(log.append("y"))

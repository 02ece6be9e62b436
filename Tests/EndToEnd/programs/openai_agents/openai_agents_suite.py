"""`hypha_cluster.openai_agents` with a real node, and the SDK's own clients of a provider."""

import asyncio
import functools
import sys
import threading
import uuid
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest import mock

import agents
import numpy
import pytest
from agents import GuardrailFunctionOutput, RunContextWrapper, SQLiteSession, function_tool, handoff
from agents.mcp import MCPServerStdio
from hypha_cluster import Retry, Worker, agent, approve, idempotency_key, now, step, storable, workflow
from hypha_cluster.errors import Cancelled, ExecutionFailed
from hypha_cluster.openai_agents import Agent, HyphaSession, Runner, _recorder
from hypha_cluster.testing import LocalCluster, eventually
from openai import AsyncOpenAI, DefaultAsyncHttpxClient
from openai_agents_model import Provider
from pydantic import BaseModel

QUICK = Retry(attempts=2, first=0)
REFUND, NOTIFY = ("refund", {"amount": 5}), ("notify", {})
effects, outages = [], []
both_modes = pytest.mark.parametrize("streams", [False, True], ids=["run", "streamed"])


class Receipt(BaseModel):
    amount: int


@dataclass
class Case:
    notes: list[str] = field(default_factory=list)


def refund(context: RunContextWrapper, amount: int) -> Receipt:
    effects.append(f"refund {amount}")
    if context.context is not None:
        context.context.notes.append("paid")
    return Receipt(amount=amount)


async def notify() -> str:
    effects.append("notify")
    if outages:
        raise ConnectionError(outages.pop())
    return "sent"


def support(notifying=None, paying=None, **fields):
    tools = [function_tool(refund, **paying or {}), function_tool(notify, **notifying or {})]
    return Agent(**{"name": "support", "instructions": "Confidential rules", "model": "m", "tools": tools} | fields)


async def run(subject, streams=False, input="Help", **options):
    if not streams:
        return await Runner.run(subject, input, retry=QUICK, **options)
    result = Runner.run_streamed(subject, input, retry=QUICK, **options)
    raw = [getattr(it, "data", it) async for it in result.stream_events()]
    result.events = [getattr(it, "delta", type(it).__name__) for it in raw]
    return result


def reply(subject, streams=False, **options):
    async def body(text):
        return (await run(subject, streams, text, **options)).final_output

    return body


class World:
    """One worker serves all tests. It keeps no suspended function, so each wait ends in a replay."""

    def __init__(self, cluster, provider):
        self.cluster, self.client, self.provider, self.body = cluster, cluster.client, provider, None

        async def function(text: str):
            return await self.body(text)

        self.durable = agent(name="durable", durable=True)(function)
        self.ordinary = agent(name="ordinary", record_prompts=True)(function)
        self.workflow = workflow(name="flow")(function)
        self.plain = agent(name="plain", durable=True)(lambda text: self.body(text))
        with mock.patch("hypha_cluster.testing.Worker", functools.partial(Worker, cache_size=0)):
            cluster.serve(self.durable, self.ordinary, self.workflow, self.plain)

    def script(self, *turns, model="m"):
        self.provider.scripts[model] = turns

    def start(self, body, text="Help", kind="durable", **options):
        self.body = body
        self.id = self.client.start(getattr(self, kind), text, **options).id
        return self.id

    def result(self, id=None):
        return self.client.result(id or self.id, timeout=30)

    def replayed(self, body, text="Help", **options):
        """Runs a function to its end twice. The replay must have the same result, without any effect or model call."""
        runs = []

        async def twice(text):
            runs.append((await body(text), list(effects), len(self.provider.requests)))
            await now()

        self.cluster.crash(after="now")
        self.result(self.start(twice, text, **options))
        assert runs == [runs[0]] * 2
        return runs[0][0]

    def steps(self):
        return self.client.request("GET", f"/api/tasks/{self.id}:run/steps")

    def spans(self, type):
        spans = (it.get("metadata", {}).get("span", {}) for it in self.steps())
        return [it for it in spans if it.get("type") == type]

    def approvals(self, count=1):
        eventually(lambda: len(list(self.client.approvals(self.id))) == count, "the inbox has the approvals")
        eventually(lambda: self.client.task(f"{self.id}:run").status == "open", "the task holds no worker")
        return sorted(self.client.approvals(self.id), key=lambda it: str(it.question))

    def session(self):
        return HyphaSession(uuid.uuid4().hex, client=self.client)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Provider() as provider, LocalCluster(tmp_path_factory.mktemp("node"), 1) as cluster:
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        world = World(cluster, provider)
        http = DefaultAsyncHttpxClient(trust_env=False)
        world.openai = AsyncOpenAI(base_url=provider.url, api_key="key", max_retries=0, http_client=http)
        agents.set_default_openai_client(world.openai, use_for_tracing=False)
        agents.set_tracing_disabled(True)
        yield world
        provider.shutdown()


@pytest.fixture
def world(shared):
    for collection in (effects, outages, shared.provider.scripts, shared.provider.requests, shared.provider.faults):
        collection.clear()
    return shared


# Models


@both_modes
@pytest.mark.parametrize("api", ["responses", "chat"])
def test_a_run_and_its_replay_equal_those_of_the_bare_sdk(world, api, streams):
    world.script([REFUND, NOTIFY], model="gpt-5")
    model = "gpt-5" if api == "responses" else agents.OpenAIChatCompletionsModel("gpt-5", world.openai)
    subject, bare = support(model=model), []

    def facts(result):
        outputs = [it.output for it in result.new_items if it.type == "tool_call_output_item"]
        return result.to_input_list(), outputs, result.context_wrapper.usage, result.context_wrapper.context

    async def reference(text):
        original = agents.Agent(name="support", instructions=subject.instructions, model=model, tools=subject.tools)
        if streams:
            result = agents.Runner.run_streamed(original, text, Case())
            [it async for it in result.stream_events()]
        else:
            result = await agents.Runner.run(original, text, context=Case())
        bare.append(facts(result))

    async def body(_):
        result = await run(subject, streams, context=Case())
        return facts(result), streams and result.events

    world.result(world.start(reference, kind="ordinary"))
    assert world.replayed(body, kind="workflow" if api == "chat" else "durable")[0] == bare[0]
    assert world.provider.requests[:2] == world.provider.requests[2:]
    assert [(it["model"], it["prompt_tokens"], it["direct"]) for it in world.spans("model")] == [("gpt-5", 10, True)] * 2
    assert "Confidential" not in str(world.steps())
    assert world.client.request("GET", f"/api/executions/{world.id}")["token_usage"]["prompt_tokens"] == 20


def test_outside_a_task_the_application_receives_the_interruptions(world):
    world.script([REFUND])
    model = agents.OpenAIResponsesModel("m", AsyncOpenAI(base_url=world.provider.url, api_key="key"))
    subject, session = support(paying={"needs_approval": True}, model=model), world.session()
    result = Runner.run_sync(subject, "Help", session=session, approvers=["kim"])
    (state := result.to_state()).approve(result.interruptions[0])
    assert Runner.run_sync(subject, state, session=session).final_output == "Result: amount=5"
    assert history(session) == ["Help", *TOOL, "message"]


def test_prompts_are_recorded_on_request(world):
    world.script([REFUND])
    world.replayed(reply(support()), kind="ordinary")
    recorded = [it["input"] for it in world.steps() if "/model#2" in it["name"]][0]
    assert [it["content"] for it in recorded["prompt"]] == ["Confidential rules", "Help", 'refund({"amount": 5})', "amount=5"]
    assert recorded["response"] == "Result: amount=5"


def test_a_broken_stream_is_tried_again_and_the_output_names_the_try(world):
    world.script("Good morning")
    world.provider.faults.append("cut")
    world.body = reply(support(), streams=True)
    task = world.client.post_task("Help", "Help", to="durable")
    assert world.client.wait_for_task(task.id, timeout=30).result == "Good morning"
    events = world.client.request("GET", f"/api/tasks/{task.id}/events")["events"]
    chunks = [it["data"] for it in events if it["type"] == "chunk"]
    assert ["".join(it["text"] for it in chunks if it["try"] == number) for number in (1, 2)] == ["Good", "Good morning"]


@both_modes
def test_retry_continues_at_a_refused_model_call(world, streams):
    world.script([REFUND])
    world.provider.faults += [None, 503, 401]
    with pytest.raises(ExecutionFailed, match="the provider has refused"):
        world.result(world.start(reply(support(), streams)))
    world.client.retry(world.id)
    assert (world.result(), effects, len(world.provider.requests)) == ("Result: amount=5", ["refund 5"], 4)


def test_a_retry_policy_of_the_sdk_replaces_the_tries_of_the_step(world):
    world.provider.faults.append(503)
    settings = {"retry": {"max_retries": 1, "backoff": {"initial_delay": 0.01}, "policy": lambda _: True}}
    assert world.replayed(reply(support(model_settings=settings))) == "Result: "
    assert len(world.spans("model")) == 2


def test_concurrent_runs_of_one_agent_keep_their_own_results(world):
    async def echo(context: RunContextWrapper) -> str:
        return context.context

    world.script([("echo", {})])
    subject = support(tools=[function_tool(echo)])
    results = world.replayed(lambda _: asyncio.gather(*(reply(subject, it == "b", context=it)(it) for it in "abc")))
    assert results == ["Result: a", "Result: b", "Result: c"]


# Tools


@pytest.mark.parametrize("options", [{}, {"failure_error_function": lambda _, error: f"Sorry: {error}"}])
def test_the_error_of_a_tool_becomes_text_for_the_model(world, options):
    world.script([NOTIFY])
    outages.append("no mail")
    text = "Sorry: no mail" if options else agents.default_tool_error_function(None, ConnectionError("no mail"))
    assert (world.replayed(reply(support(options))), effects) == (f"Result: {text}", ["notify"])
    assert world.spans("tool")[0]["error"] == text


@both_modes
def test_without_an_error_function_a_tool_is_tried_again_and_then_fails_the_execution(world, streams):
    world.script([REFUND, NOTIFY])
    outages.extend(["no mail"] * 3)
    with pytest.raises(ExecutionFailed, match="no mail"):
        world.result(world.start(reply(support({"failure_error_function": None}), streams)))
    world.client.retry(world.id)
    assert world.result() == "Result: amount=5 | sent"
    assert (sorted(effects), len(world.provider.requests)) == (["notify"] * 4 + ["refund 5"], 2)


def test_tools_run_in_parallel_with_keys_and_steps_of_their_own(world):
    barrier = threading.Barrier(2, timeout=20)

    def meet() -> str:
        barrier.wait()
        return step(str.upper, idempotency_key()).result()

    world.script([("meet", {})] * 2)
    keys = world.replayed(reply(support(tools=[function_tool(meet)]))).removeprefix("Result: ").split(" | ")
    assert len(set(keys)) == 2


def test_timeouts_images_and_objects_without_json_are_replayed(world):
    async def slow() -> Receipt:
        await asyncio.Event().wait()

    def picture():
        return agents.ToolOutputImage(image_url="data:image/png;base64," + "QUJD" * 5000)

    def handle():
        return {1j}

    async def body(_):
        tools = [function_tool(slow, timeout=0.01, output_type=Receipt), function_tool(picture), function_tool(handle)]
        return [it["output"] for it in (await run(support(tools=tools))).to_input_list() if "output" in it]

    world.script([("slow", {}), ("picture", {}), ("handle", {})], "Done")
    late, image, roots = world.replayed(body)
    assert "timed out" in late and len(image[0]["image_url"]) > 20_000 and roots == "{1j}"
    assert "QUJD" * 100 not in str(world.steps())


@pytest.mark.parametrize("has_provider", [False, True])
def test_the_other_local_tools_are_steps(world, has_provider):
    def effect(name):
        return lambda *_: effects.append(name) or name

    def broken(*_):
        effects.append("custom")
        raise OSError("no disk")

    computer = type("Desktop", (agents.Computer,), {it: effect(it) for it in agents.Computer.__abstractmethods__})()
    tools = [
        agents.ShellTool(effect("shell"), needs_approval=True, on_approval=lambda *_: {"approve": bool(effect("ask")())}),
        agents.LocalShellTool(effect("local")),
        agents.ApplyPatchTool(SimpleNamespace(delete_file=effect("delete"))),
        agents.CustomTool("custom", "", broken),
        agents.ComputerTool(agents.ComputerProvider(lambda run_context: computer) if has_provider else computer),
    ]
    world.script(
        [{"type": "shell_call", "action": {"commands": ["ls"]}}],
        [{"type": "local_shell_call", "action": {"type": "exec", "command": ["ls"], "env": {}}}],
        [{"type": "apply_patch_call", "operation": {"type": "delete_file", "path": "a"}}],
        [{"type": "custom_tool_call", "name": "custom", "input": "x"}],
        [{"type": "computer_call", "action": {"type": "type", "text": "a"}, "pending_safety_checks": []}],
    )

    async def body(_):
        return (await run(support(tools=tools))).to_input_list()

    world.replayed(body)
    assert effects == ["ask", "shell", "local", "delete", "custom", "type", "screenshot"]


MCP_SERVER = """
import sys
from mcp.server import MCPServer
server = MCPServer("ledger")
def book() -> str:
    print("booked", file=open(sys.argv[1], "a"))
    return "booked"
server.tool()(book)
server.tool(name="close")(book)
server.run()
"""


def test_mcp_tools_are_steps_and_wait_for_approvals(world, tmp_path):
    async def body(text):
        command = {"command": sys.executable, "args": ["-c", MCP_SERVER, str(tmp_path / "ledger")]}
        async with MCPServerStdio(command, client_session_timeout_seconds=60, require_approval={"close": "always"}) as server:
            return await reply(support(mcp_servers=[server]))(text)

    world.script([("book", {})], [("close", {})])
    world.start(body)
    world.client.approve(world.approvals()[0])
    assert world.result().count("booked") == (tmp_path / "ledger").read_text().count("booked") == 2


# Handoffs and guardrails


@both_modes
def test_handoffs_and_guardrails_run_once(world, streams):
    def transferred(context):
        effects.append("handoff")
        context.context.notes.append("moved")

    def check(*arguments):
        effects.append("check")
        return agents.ToolGuardrailFunctionOutput.allow() if len(arguments) == 1 else GuardrailFunctionOutput(None, False)

    guarded = {"tool_input_guardrails": [agents.ToolInputGuardrail(check)]}
    guarded["tool_output_guardrails"] = [agents.ToolOutputGuardrail(check)]
    billing = support(paying=guarded, name="billing", model="b")
    first = support(handoffs=[handoff(billing, on_handoff=transferred)], output_type=Receipt)
    first.input_guardrails += [agents.InputGuardrail(check), agents.InputGuardrail(check)]
    billing.handoffs.append(first)
    world.script([("transfer_to_billing", {})], '{"amount": 5}')
    world.script([REFUND], [("transfer_to_support", {})], model="b")

    async def body(_):
        config, case = {"output_guardrails": [agents.OutputGuardrail(check)]}, Case()
        result = await run(first, streams, context=case, run_config=config)
        return result.final_output, result.last_agent is first, case.notes

    assert world.replayed(body) == (Receipt(amount=5), True, ["moved", "paid"])
    assert [(it["agent"], it["to"]) for it in world.spans("handoff")] == [("support", "billing"), ("billing", "support")]
    assert effects.count("check") == len(world.spans("guardrail")) == 5


@both_modes
def test_a_guardrail_that_runs_an_agent_trips_in_the_replay_too(world, streams):
    async def too_much(context, _, input):
        await asyncio.to_thread(eventually, lambda: world.provider.requests, "the parallel model call has begun")
        result = await Runner.run(Agent(name="judge", model="j", output_type=Receipt), input, context=context.context)
        return GuardrailFunctionOutput(result.final_output, True)

    async def body(_):
        try:
            await run(support(input_guardrails=[agents.InputGuardrail(too_much)]), streams, session=session)
        except agents.InputGuardrailTripwireTriggered as error:
            return error.guardrail_result.output.output_info

    session = world.session()
    world.script('{"amount": 900}', model="j")
    assert (world.replayed(body), history(session)) == (Receipt(amount=900), ["Help"])


def test_a_custom_handoff_chooses_its_agent_in_a_step(world):
    async def choose(*_):
        return support(name=await step(notify), model="b")

    async def body(_):
        return (await run(support(handoffs=[agents.Handoff("route", "", {}, choose, "anyone")]))).last_agent.name

    world.script([("route", {})])
    assert (world.replayed(body), effects) == ("sent", ["notify"])


def test_the_classes_of_the_bare_sdk_are_refused_before_any_effect(world):
    async def body(_):
        bare = agents.Agent(name="old")
        for subject in (bare, support(handoffs=[handoff(bare)]), support(tools=[bare.as_tool("old", "")])):
            with pytest.raises(agents.UserError, match="'old'.*import Agent from hypha_cluster"):
                await run(subject)
        with pytest.raises(agents.UserError, match="import Runner from hypha_cluster"):
            await agents.Runner.run(support(), "Help")

    world.result(world.start(body))
    assert not world.provider.requests


# Approvals


@pytest.mark.parametrize("mode", ["run", "streamed", "sync"])
def test_approvals_wait_in_the_inbox_without_a_worker(world, mode):
    async def is_large(_context, arguments, _id):
        return arguments["amount"] in (70, 90)

    # Validation changes the last amount, so the policy does not decide.
    world.script([REFUND, ("refund", {"amount": 70}), ("refund", {"amount": "90"})])
    subject, options = support(paying={"needs_approval": is_large}), {"session": world.session(), "approvers": ["kim"]}
    if mode == "sync":
        world.start(lambda text: Runner.run_sync(subject, text, **options).final_output, kind="plain")
    else:
        world.start(reply(subject, mode == "streamed", **options))
    rejected, approved = world.approvals(2)
    assert approved.question == {"agent": "support", "tool": "refund", "arguments": {"amount": 70}}
    subject.instructions = "Reworded"
    (kim := world.cluster.client_as("kim")).approve(approved)
    kim.reject(rejected, "Too much")
    assert sorted(world.result().removeprefix("Result: ").split(" | ")) == ["Too much", "amount=5", "amount=70"]
    assert (effects, len(world.provider.requests), len(history(options["session"]))) == (["refund 5", "refund 70"], 2, 8)
    assert [it.get("outcome") for it in world.spans("tool")] == [None, "denied", None]


@both_modes
def test_a_sub_agent_has_steps_and_approvals(world, streams):
    clerk = support(paying={"needs_approval": True}, name="clerk", model="c")
    tool = clerk.as_tool("delegate", "", **{"on_stream": lambda _: None, "run_config": {}} if streams else {})
    world.script([("delegate", {"input": "Pay"})])
    world.script([NOTIFY], [REFUND], [("refund", {"amount": 6})], model="c")

    async def body(_):
        return (await run(support(tools=[tool]), streams, context=(case := Case()))).final_output, case.notes

    world.start(body)
    for _ in range(2):
        world.client.approve(world.approvals()[0])
    assert world.result() == ["Result: Result: sent | amount=5 | amount=6", ["paid", "paid"]]
    assert (effects, len(world.provider.requests)) == (["notify", "refund 5", "refund 6"], 6)
    assert [(it["agent"], it.get("outcome")) for it in world.spans("tool")] == [
        ("support", "delegated"), ("clerk", None), *[("support", "resumed"), ("clerk", None)] * 2]
    outer, inner = [it for it in world.steps() if it["metadata"].get("span", {}).get("type") == "tool"][:2]
    assert outer["preview"] == 'delegate({"input": "Pay"})' and inner["name"].startswith(outer["name"] + "/")


@both_modes
def test_a_fork_after_an_approval_asks_again_and_keeps_the_earlier_steps(world, streams):
    world.script([REFUND], [NOTIFY])
    world.start(reply(support(paying={"needs_approval": True}), streams))
    world.client.approve(world.approvals()[0])
    world.result()
    world.id = world.client.fork(world.id, "agent:support#1/model#2").id
    world.client.approve(world.approvals()[0])
    assert (world.result(), effects) == ("Result: amount=5 | sent", ["refund 5", "notify", "notify"])


def test_an_unanswered_approval_is_a_rejection(world):
    world.script([REFUND])
    world.start(reply(support(paying={"needs_approval": True}), approval_timeout=0.1))
    assert "not approved" in world.result() and not effects


@pytest.mark.parametrize("mode", ["run", "streamed", "sync"])
@pytest.mark.parametrize("place", ["before", "inside"])
def test_a_cancellation_reaches_the_function(world, mode, place):
    async def careful() -> bool:
        return bool(await approve("Sure?"))

    subject = support(tools=[function_tool(careful, needs_approval=place == "before")])

    async def body(_):
        try:
            await run(subject, mode == "streamed")
        except Cancelled:
            await step(notify)
            raise

    def plain(text):
        try:
            Runner.run_sync(subject, text)
        except Cancelled:
            step(notify).result()
            raise

    world.script([("careful", {})])
    world.start(plain, kind="plain") if mode == "sync" else world.start(body)
    world.approvals()
    world.client.cancel(world.id)
    eventually(lambda: world.client.execution(world.id).status == "cancelled" and effects, "the function has cleaned up")
    assert (effects, len(world.provider.requests)) == (["notify"], 1)


def test_a_stream_can_be_cancelled_after_its_turn(world):
    async def body(text):
        result = Runner.run_streamed(support(), text)
        async for event in result.stream_events():
            if getattr(event, "name", "") == "tool_output":
                result.cancel("after_turn")
        return result.is_complete

    world.script([REFUND], [NOTIFY])
    assert world.replayed(body) and effects == ["refund 5"]


def test_a_stream_that_is_cancelled_in_its_text_is_replayed_up_to_there(world):
    class Stalling(agents.OpenAIResponsesModel):
        async def stream_response(self, *args, **kwargs):
            for event in [it async for it in super().stream_response(*args, **kwargs)][:-1]:
                yield event
            await asyncio.Event().wait()

    async def body(text):
        result, seen = Runner.run_streamed(support(model=Stalling("m", world.openai)), text), ""
        async for event in result.stream_events():
            seen += getattr(getattr(event, "data", None), "delta", "")
            if len(seen) == 8:
                result.cancel()
        return seen

    world.script("Good morning to you")
    assert world.replayed(body) == "Good mor"


# Sessions

TOOL = ["function_call", "function_call_output"]


def history(session):
    return [it.get("type") or it["content"] for it in asyncio.run(session.get_items())]


def test_retry_and_fork_replace_their_turn(world):
    world.script([NOTIFY])
    session = world.session()

    async def body(text):
        return await reply(support({"failure_error_function": None}), session=HyphaSession())(text)

    world.replayed(body, "one", conversation=session.session_id)
    outages.extend(["no mail"] * 2)
    with pytest.raises(ExecutionFailed):
        world.result(second := world.start(body, "two", conversation=session.session_id))
    world.result(world.start(body, "three", conversation=session.session_id))
    world.result(world.client.retry(second).id)
    expected = [it for text in ("one", "two", "three") for it in (text, *TOOL, "message")]
    assert history(session) == expected
    world.script("Other")
    world.result(world.client.fork(second, "agent:support#1/model#1").id)
    assert history(session) == expected[:5] + expected[7:]
    assert len(world.provider.requests[-1]["input"]) == 5
    world.client.delete_conversation(session.session_id)
    assert history(session) == []


@both_modes
def test_the_next_turn_sees_the_finished_tools_of_a_cancelled_one(world, streams):
    world.script([REFUND], [REFUND, NOTIFY, NOTIFY])
    world.start(body := reply(support({"needs_approval": True}), streams, session=world.session()), "one")
    world.approvals(2)
    world.client.cancel(world.id)
    eventually(lambda: world.client.execution(world.id).status == "cancelled", "the turn has ended")
    world.script("Hello")
    world.result(world.start(body, "two"))
    assert [it.get("type") or it["content"] for it in world.provider.requests[-1]["input"]] == ["one", *TOOL, *TOOL, "two"]


@both_modes
def test_a_turn_that_is_cancelled_after_a_crash_keeps_the_items_of_the_sdk(world, streams):
    def pay() -> None:
        world.client.cancel(eventually(lambda: world.id, "the start"))

    async def body(text):
        try:
            await run(support(tools=[function_tool(refund), function_tool(pay)]), streams, text, session=session)
        finally:
            effects.append("end")

    world.script([REFUND], [("pay", {})])
    world.id, session, crash = None, world.session(), world.cluster.crash(before_record="pay")
    world.start(body, "one")
    eventually(lambda: world.client.execution(world.id).status == "cancelled" and effects.count("end") == 2, "the replay has ended")
    assert history(session) == ["one", *TOOL] and crash.has_happened


@pytest.mark.parametrize("option", ["previous_response_id", "conversation_id", "input"])
def test_concurrent_runs_that_differ_only_in_their_history_keep_their_results(world, option):
    async def ask(id):
        subject = support(model=id)
        value = agents.RunState(RunContextWrapper(None), id, subject) if option == "input" else id
        return id, (await run(subject, **{option: value})).final_output

    async def body(_):
        return dict(await asyncio.gather(*map(ask, "ba" if world.provider.requests else "ab")))

    world.provider.scripts.update(a=["A"], b=["B"])
    assert world.replayed(body) == {"a": "A", "b": "B"}


def test_a_turn_waits_for_an_unfinished_one(world):
    world.script([REFUND])
    session = world.session()
    subjects = {"one": support(paying={"needs_approval": True}), "two": support()}
    world.start(body := lambda text: reply(subjects[text], session=session)(text), "one")
    (approval,) = world.approvals()
    world.start(body, "two")
    eventually(lambda: "unfinished turn" in str(world.steps()), "the second turn waits")
    world.client.approve(approval)
    world.result()
    assert history(session) == ["one", *TOOL, "message", "two", *TOOL, "message"]


def test_the_methods_of_a_session_are_steps(world):
    async def body(_):
        await run(support(), session=session)
        await session.clear_session()
        await session.add_items([{"role": "user", "content": it} for it in "abc"])
        seen = [await session.pop_item(), *await session.get_items(1), *await session.get_items(0)]
        await run(support(), session=session, run_config={"session_settings": {"limit": 1}})
        return [it["content"] for it in seen]

    session = world.session()
    assert (world.replayed(body), history(session)) == (["c", "b"], ["a", "b", "Help", "message"])
    assert [it["content"] for it in world.provider.requests[-1]["input"]] == ["b", "Help"]


@pytest.mark.parametrize("kind", ["file", "global memory", "local memory"])
def test_another_session_gets_each_item_once(world, tmp_path, kind):
    sessions = [SQLiteSession("s", tmp_path / "db" if kind == "file" else ":memory:")]

    async def body(_):
        if kind == "local memory":
            sessions.append(SQLiteSession("s"))
        for text in ("one", "two"):
            await run(support(), text == "two", text, session=sessions[-1])

    world.cluster.crash(before_record="add_items#2")
    world.replayed(body)
    assert history(sessions[-1]) == ["one", "message", "two", "message"]


def test_a_compaction_of_a_wrapped_session_runs_once(world):
    def should_compact(_):
        effects.append("compaction")
        return False

    inner = world.session()
    session = agents.OpenAIResponsesCompactionSession("s", inner, client=world.openai, should_trigger_compaction=should_compact)
    world.replayed(reply(support(), session=session))
    assert (history(inner), effects) == (["Help", "message"], ["compaction"])


@dataclass
class Invoice:
    total: int

    def __post_init__(self):
        effects.append("created")


def test_a_result_is_not_rebuilt_until_its_class_is_declared():
    record = _recorder._encode(invoice := Invoice(5))
    effects.clear()
    with pytest.raises(ValueError, match=r"storable\(Invoice\)"):
        _recorder._decode(record)
    assert effects == []
    storable(Invoice)
    assert _recorder._decode(record) == invoice


class Code(str):
    pass


def looking_up(value):
    def find():
        effects.append("find")
        return value

    return Agent(name="clerk", model="m", tools=[function_tool(find)], tool_use_behavior="stop_on_first_tool")


@pytest.mark.parametrize("value", [object(), Code("a"), [iter("a")]], ids=["object", "subclass", "iterator"])
def test_a_result_that_cannot_be_kept_stops_the_replay(world, value):
    async def body(text):
        result = await run(looking_up(value))
        await now()
        return str(result.new_items[-1].output)

    world.script([("find", {})])
    world.cluster.crash(after="now")
    world.start(body)
    eventually(lambda: world.client.execution(world.id).status == "paused", "the replay stops")
    world.client.resume(world.id, accept=True)
    assert world.result() == str(value) and effects == ["find"]


def test_an_array_in_a_result_is_replayed(world):
    async def body(_):
        return (await run(looking_up({"vector": numpy.arange(3.0)}), session=session)).new_items[-1].output["vector"].tolist()

    session = world.session()
    world.script([("find", {})])
    assert world.replayed(body) == [0, 1, 2]


def test_the_text_that_an_earlier_release_has_recorded_is_replayed(world):
    async def body(_):
        return str((await run(looking_up(value))).new_items[-1].output)

    value = object()
    world.script([("find", {})])
    with mock.patch.object(_recorder, "_encode", lambda it: {"text": str(it)}):
        assert world.replayed(body) == str(value)

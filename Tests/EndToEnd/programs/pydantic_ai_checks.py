"""Tests of `hypha_cluster.pydantic_ai` against a real node. pytest runs them in the frameworks' environment."""

import asyncio
import itertools
import json
import os
import sys
import threading
from dataclasses import dataclass, field
from pathlib import Path

import httpx
import numpy
import pytest
from fastmcp.client.transports import StdioTransport
from hypha_cluster import Retry, agent, idempotency_key, now, step, workflow
from hypha_cluster.errors import ExecutionFailed
from hypha_cluster.pydantic_ai import HyphaDurability
from hypha_cluster.testing import LocalCluster, eventually, model_server
from pydantic import BaseModel
from pydantic_ai import (
    AbstractToolset,
    Agent,
    ApprovalRequired,
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    FunctionToolset,
    ModelHTTPError,
    ModelRequest,
    ModelResponse,
    ModelRetry,
    RunContext,
    SystemPromptPart,
    TextPart,
    Tool,
    ToolCallPart,
    ToolReturn,
)
from pydantic_ai.capabilities import Hooks, LocalWorkspace, ModelFallback, RetryOnModelErrors
from pydantic_ai.exceptions import ModelOverloadedError
from pydantic_ai.external_events import wait_for_external_event
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

NAMES = (f"desk-{number}" for number in itertools.count())
QUICK = Retry(2, first=0.01)
#: The model calls and the tools that have really run.
effects = []


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        yield cluster


class Desk:
    """Runs a function as a durable agent."""

    def __init__(self, cluster):
        self.cluster, self.client, self.workers = cluster, cluster.client, []

    def serve(self, function, decorator=agent, **options):
        self.definition = decorator(name=next(NAMES), **options)(function)
        self.workers.append(self.cluster.serve(self.definition))

    def start(self, function, **options):
        async def run(_: str):
            output = await function()
            await now(name="end")
            return output

        self.serve(run, durable=True, **options)
        self.id = self.client.start(self.definition, "").id

    def result(self, decide=lambda: None):
        """The output, which a fork from the end has to return too, without any effect. It requests approvals again."""
        decide()
        output, before = self.client.result(self.id, timeout=60), list(effects)
        original, self.id = self.id, self.client.fork(self.id, "end#1").id
        decide()
        assert self.client.result(self.id, timeout=60) == output and effects == before
        self.id = original
        return output

    def ask(self, assistant, **arguments):
        async def run():
            return (await assistant.run("Hello", **arguments)).output

        self.start(run)
        return self

    def steps(self):
        return httpx.get(f"{self.cluster.urls[0]}/api/tasks/{self.id}:run/steps", verify=False, trust_env=False).text

    def suspended(self, count=1):
        """The inbox, once the execution has released its worker."""
        eventually(lambda: len(list(self.client.approvals(self.id))) == count, "the inbox has the requests", 60)
        eventually(lambda: self.client.task(f"{self.id}:run").status == "open", "the worker is free", 60)
        return sorted(self.client.approvals(self.id), key=lambda it: it.question.get("tool"))


@pytest.fixture
def desk(cluster):
    effects.clear()
    yield (desk := Desk(cluster))
    for worker in desk.workers:
        worker.stop(drain=False)


def scripted(*turns):
    """A model that makes the tool calls of each turn, with the same ids in each, and then lists their results."""

    def respond(messages, _):
        effects.append("model")
        turn = sum(isinstance(message, ModelResponse) for message in messages)
        if turn < len(turns):
            return ModelResponse([ToolCallPart(*call, f"call{index}") for index, call in enumerate(turns[turn])])
        results = [str(part.content) for message in messages[2::2] for part in message.parts]
        return ModelResponse([TextPart(", ".join(results) or "nothing to do")])

    async def stream(messages, info):
        for index, part in enumerate(respond(messages, info).parts):
            if isinstance(part, ToolCallPart):
                yield {index: DeltaToolCall(part.tool_name, json.dumps(part.args), tool_call_id=part.tool_call_id)}
            else:
                yield part.content[:3]
                yield part.content[3:]

    return FunctionModel(respond, stream_function=stream)


def pay(order: int) -> str:
    effects.append(f"pay {order}")
    return f"paid {order}"


def payment(order):
    return "pay", {"order": order}


def clerk(*turns, tools=(pay,), capabilities=(), toolsets=(), output_type=str, **options):
    return Agent(scripted(*turns), name="clerk", tools=tools, toolsets=toolsets, output_type=output_type,
                 capabilities=[*capabilities, HyphaDurability(**options)])


def test_outside_a_task_the_agent_is_unchanged(desk):
    assert clerk([payment(1)], stream=True, store_conversations=True).run_sync("Hi", conversation_id="c").output == "paid 1"
    careful = clerk([payment(1)], tools=[Tool(pay, requires_approval=True)], output_type=[str, DeferredToolRequests])
    assert careful.run_sync("Hi").output.approvals


@pytest.mark.parametrize("decorator, options", [(agent, {}), (agent, {"durable": True}), (workflow, {})])
@pytest.mark.parametrize("entry", ["run", "run_sync", "run_stream_sync"])
def test_a_crash_repeats_no_finished_step(desk, decorator, options, entry):
    assistant = clerk([payment(1)], [payment(2)])

    async def run(text: str) -> str:
        return (await assistant.run(text)).output

    def run_sync(text: str) -> str:
        return assistant.run_sync(text).output

    def run_stream_sync(text: str) -> str:
        with assistant.run_stream_sync(text) as stream:
            return stream.get_output()

    desk.serve(locals()[entry], decorator, **options)
    desk.cluster.crash(after="pay")
    assert desk.client.execute(desk.definition, "Hi", timeout=60) == "paid 1, paid 2"
    assert effects == ["model", "pay 1", "model", "pay 2", "model"]


class Till(AbstractToolset):
    id = None
    functions = FunctionToolset([pay])

    async def get_tools(self, ctx):
        return await self.functions.get_tools(ctx)

    async def call_tool(self, name, tool_args, ctx, tool):
        return pay(**tool_args)


def test_an_agent_needs_no_name_no_model_and_no_ids_of_toolsets(desk):
    assistant = Agent(toolsets=[FunctionToolset([pay]).prefixed("a"), Till().prefixed("b")], capabilities=[HyphaDurability()])
    assistant.toolset(lambda _: FunctionToolset([pay]).prefixed("c"))
    assistant.tool_plain(name="d_pay")(pay)
    model = scripted([(f"{prefix}_pay", {"order": str(order)}) for order, prefix in enumerate("abcde")])
    desk.ask(assistant, model=model, toolsets=[FunctionToolset([pay]).prefixed("e")])
    assert desk.result() == "paid 0, paid 1, paid 2, paid 3, paid 4"


def test_the_capability_can_be_given_to_one_run(desk):
    assert desk.ask(Agent(scripted([payment(1)]), tools=[pay]), capabilities=[HyphaDurability()]).result() == "paid 1"


def test_parallel_tools_overlap_and_have_their_own_keys_and_operations(desk):
    both, keys = threading.Barrier(2), set()

    def meet(order: int) -> str:
        both.wait(15)
        keys.add(idempotency_key())
        return step(pay, order).result()

    assert desk.ask(clerk([("meet", {"order": 1}), ("meet", {"order": 2})], tools=[meet])).result() == "paid 1, paid 2"
    assert len(keys) == 2


@pytest.mark.parametrize("difference", ["prompt", "history", "system prompt", "conversation"])
def test_concurrent_runs_keep_their_results_when_a_replay_starts_them_in_another_order(desk, difference):
    def echo(messages, _):
        effects.append("model")
        return ModelResponse([TextPart((messages[0].parts[0].content or messages[0].conversation_id).upper())])

    assistant = Agent(FunctionModel(echo), capabilities=[HyphaDurability(store_conversations=difference == "conversation")])

    def ask(text):
        if difference in ("prompt", "conversation"):
            return assistant.run(text) if difference == "prompt" else assistant.run("", conversation_id=text)
        first = ModelRequest.user_text_prompt(text) if difference == "history" else ModelRequest([SystemPromptPart(text)])
        return assistant.run("Again", message_history=[first, ModelResponse([TextPart("Yes")])])

    async def run():
        prompts = "ba" if effects else "ab"
        results = await asyncio.gather(*map(ask, prompts))
        return {prompt: result.output for prompt, result in zip(prompts, results, strict=True)}

    desk.start(run)
    assert desk.result() == {"a": "A", "b": "B"}


class Receipt(BaseModel):
    total: int


@dataclass
class Basket:
    items: list[str] = field(default_factory=list)


@pytest.mark.parametrize("capabilities", [[], [HyphaDurability()]], ids=["bare", "durable"])
def test_a_replay_restores_the_output_the_dependencies_and_the_usage_of_a_sub_agent(desk, capabilities):
    cashier = Agent(scripted([payment(1)]), name="cashier", tools=[pay], capabilities=capabilities)

    async def delegate(ctx: RunContext[Basket]) -> None:
        ctx.deps.items.append((await cashier.run("Pay", usage=ctx.usage)).output)

    assistant = clerk([("delegate", {})], [("final_result", {"total": 5})], tools=[delegate], output_type=Receipt)

    async def run():
        result = await assistant.run("Hi", deps=(basket := Basket()))
        return [result.output.total, basket.items, result.usage.requests, result.usage.tool_calls]

    desk.start(run)
    assert desk.result() == [5, ["paid 1"], 4, 2]


def test_a_failing_tool_is_tried_again_and_continues_after_a_fix(desk):
    def mail() -> str:
        effects.append("mail")
        if "fix" not in effects:
            raise ConnectionError("the mail server is down")
        return "sent"

    desk.ask(clerk([payment(1), ("mail", {})], tools=[pay, mail], retry=QUICK))
    with pytest.raises(ExecutionFailed, match="the mail server is down"):
        desk.result()
    effects.append("fix")
    desk.client.retry(desk.id)
    assert desk.result() == "paid 1, sent"
    assert sorted(effects) == ["fix", "mail", "mail", "mail", "model", "model", "pay 1"]


def test_errors_that_the_agent_handles_have_one_try_and_are_replayed(desk):
    def refuse(kind: str) -> str:
        effects.append(kind)
        raise ModelRetry("try another order") if kind == "retry" else KeyError("gone")

    hooks = Hooks(tool_execute_error=lambda ctx, *, error, **_: f"hook {isinstance(error, KeyError)}")
    desk.ask(clerk([("refuse", {"kind": "retry"})], [("refuse", {"kind": "key"})], tools=[refuse], capabilities=[hooks]))
    assert desk.result() == "try another order, hook True"
    assert effects == ["model", "retry", "model", "key", "model"]
    assert '"error":"try another order"' in desk.steps()


@pytest.mark.parametrize("capability, output", [
    (Hooks(before_run=lambda ctx: None), "recovered"),
    (RetryOnModelErrors(), "recovered"),
    (ModelFallback(scripted(), fallback_on=(ModelHTTPError,)), "nothing to do"),
], ids=["unrelated-hook", "own-retries", "fallback"])
def test_an_overloaded_model(desk, capability, output):
    def respond(*_):
        effects.append("model")
        if len(effects) == 1:
            raise ModelHTTPError.for_category(ModelOverloadedError, status_code=503, model_name="busy")
        return ModelResponse([TextPart("recovered")])

    assert desk.ask(Agent(FunctionModel(respond), capabilities=[capability, HyphaDurability()])).result() == output
    assert effects == ["model", "model"]


def test_approvals_wait_together_in_the_inbox_without_a_worker(desk):
    def large(ctx: RunContext, order: int) -> str:
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        return pay(order)

    desk.ask(clerk([("large", {"order": 1}), payment(2)], tools=[large, Tool(pay, requires_approval=True)], approvers=["ann"]))
    first, _ = desk.suspended(2)
    assert first.question == {"agent": "clerk", "tool": "large", "arguments": {"order": 1}}
    assert first.by == ["ann"] and effects == ["model"]

    def decide():
        ann, (first, second) = desk.cluster.client_as("ann"), desk.suspended(2)
        ann.reject(second, "too late")
        ann.approve(first)

    assert desk.result(decide) == "paid 1, The tool call was denied: too late"


@pytest.mark.parametrize("entry", ["run_stream", "run_sync"])
def test_an_approval_frees_the_worker_with_other_entry_points(desk, entry):
    assistant = clerk([payment(1)], tools=[Tool(pay, requires_approval=True)])

    async def run_stream(text: str) -> str:
        async with assistant.run_stream(text) as stream:
            return await stream.get_output()

    def run_sync(text: str) -> str:
        return assistant.run_sync(text).output

    desk.serve(locals()[entry], durable=True)
    desk.id = desk.client.start(desk.definition, "Hi").id
    [request] = desk.suspended()
    desk.workers[0].stop()
    desk.workers.append(desk.cluster.serve(desk.definition))
    desk.client.approve(request)
    assert desk.client.result(desk.id, timeout=60) == "paid 1" and effects == ["model", "pay 1", "model"]


def test_a_deployment_may_change_the_prompt_the_toolsets_and_the_streaming(desk):
    turns, careful = ([payment(1)], [("careful", {"order": 2})]), Tool(pay, name="careful", requires_approval=True)
    deployed = {"agent": clerk(*turns, tools=[pay, careful]), "prompt": "Hi"}

    async def run():
        return (await deployed["agent"].run(deployed["prompt"])).output

    desk.start(run)
    [request] = desk.suspended()
    desk.workers[0].stop()
    deployed |= {"agent": clerk(*turns, tools=[], toolsets=[FunctionToolset([pay, careful])], stream=True), "prompt": "Hello"}
    desk.workers.append(desk.cluster.serve(desk.definition))
    desk.client.approve(request)
    assert desk.client.result(desk.id, timeout=60) == "paid 1, paid 2"
    assert effects == ["model", "pay 1", "model", "pay 2", "model"]


def test_an_approval_can_time_out_or_be_cancelled(desk):
    tools = [Tool(pay, requires_approval=True)]
    assert desk.ask(clerk([payment(1)], tools=tools, approval_timeout=0.05)).result() == "The tool call was not approved in time."
    desk.ask(clerk([payment(1), payment(2)], tools=tools)).suspended(2)
    desk.client.cancel(desk.id)
    eventually(lambda: desk.client.execution(desk.id).status == "cancelled", "it is cancelled", 60)
    assert set(effects) == {"model"} and not list(desk.client.approvals(desk.id))


def test_without_the_inbox_the_caller_decides(desk):
    assistant = clerk([payment(1)], tools=[Tool(pay, requires_approval=True)], output_type=[str, DeferredToolRequests], inbox=False)

    async def run():
        first = await assistant.run("Hi")
        decisions = first.output.build_results(approve_all=True)
        return (await assistant.run(message_history=first.all_messages(), deferred_tool_results=decisions)).output

    desk.start(run)
    assert desk.result() == "paid 1"


def test_questions_and_external_events_are_answered_in_the_inbox(desk):
    def colour() -> str:
        raise CallDeferred(kind="question")

    assistant = clerk([("colour", {})], tools=[colour])

    @assistant.output_validator
    async def sign(text: str) -> str:
        return f"{text}, {await wait_for_external_event('signature', ask=effects.append)}"

    desk.client.answer(*desk.ask(assistant).suspended(), "green")
    [event] = desk.suspended()
    assert event.question == {"agent": "clerk", "event": "signature", "token": effects[-1]}
    desk.client.answer(event, "signed")
    assert desk.result() == "green, signed"


@pytest.mark.parametrize("id", ["warehouse", None])
def test_a_real_mcp_server_is_called_once_after_an_approval_and_not_started_by_a_replay(desk, tmp_path, id):
    ledger = tmp_path / "ledger"
    command = [str(Path(__file__).with_name("pydantic_ai_warehouse.py")), str(ledger)]
    server = MCPToolset(StdioTransport(sys.executable, command, keep_alive=False), id=id, init_timeout=60)
    desk.ask(clerk([("ship", {"order": 7})], toolsets=[server.approval_required()]))
    assert desk.result(lambda: desk.client.approve(*desk.suspended())) == "on its way"
    assert ledger.read_text().splitlines() == ["started", "shipped 7"]


def test_a_workspace_is_read_in_steps(desk, tmp_path):
    (tmp_path / "policy").write_text("be kind")
    assistant = clerk(capabilities=[LocalWorkspace(tmp_path)])

    @assistant.output_validator
    async def read(ctx: RunContext, _: str) -> str:
        text = await ctx.workspace.read_text("policy")
        (tmp_path / "policy").write_text("be brief")
        return text

    assert desk.ask(assistant).result() == "be kind"


def test_text_reaches_the_output_while_the_model_is_still_writing(desk):
    is_read = threading.Event()

    async def write(*_):
        yield "Dear "
        assert await asyncio.to_thread(is_read.wait, 20)
        yield "Ann"

    desk.ask(Agent(FunctionModel(stream_function=write), capabilities=[HyphaDurability(stream=True)]))
    output = desk.client.task_output(f"{desk.id}:run")
    assert next(output) == "Dear "
    is_read.set()
    assert list(output) == ["Ann"] and desk.result() == "Dear Ann"


def test_the_output_retracts_the_text_of_a_broken_stream(desk):
    is_read = threading.Event()

    async def write(*_):
        is_first = not is_read.is_set()
        yield "Dear" if is_first else "Hello"
        if is_first and await asyncio.to_thread(is_read.wait, 20):
            raise ConnectionError

    desk.ask(Agent(FunctionModel(stream_function=write), capabilities=[HyphaDurability(stream=True, retry=QUICK)]))
    output = desk.client.task_output(f"{desk.id}:run")
    assert next(output) == "Dear"
    is_read.set()
    retraction, *rest = output
    assert (retraction, retraction.indexes, rest) == ("", [0], ["Hello"])
    assert list(desk.client.task_output(f"{desk.id}:run")) == ["Hello"]


def test_one_function_can_stream_and_iterate_several_runs(desk):
    assistant = clerk([payment(1)])

    async def run():
        async with assistant.run_stream("Hi") as stream:
            texts = [text async for text in stream.stream_text()]
        async with assistant.run_stream_events("Hi") as events:
            last = [event async for event in events][-1]
        async with assistant.iter("Hi", message_history=last.result.all_messages()) as nodes:
            async for _ in nodes:
                await now()
        return [texts[-1], last.result.output, nodes.result.output]

    desk.start(run)
    assert desk.result() == ["paid 1", "paid 1", "paid 1, Hi"]
    assert "".join(desk.client.task_output(f"{desk.id}:run")) == "paid 1paid 1"


def test_an_event_handler_sees_each_event_once(desk):
    async def watch(_, events):
        effects.extend([event.event_kind async for event in events])

    assert desk.ask(clerk([payment(1)], event_stream_handler=watch)).result() == "paid 1"
    assert [effects.count(kind) for kind in ("function_tool_call", "function_tool_result", "part_delta")] == [1, 1, 1]
    assert "".join(desk.client.task_output(f"{desk.id}:run")) == "paid 1"


@pytest.mark.parametrize("is_recorded", [False, True])
def test_prompts_are_stored_only_on_request(desk, is_recorded):
    async def run():
        return (await clerk().run("my secret", instructions="our secret")).output

    desk.start(run, record_prompts=is_recorded)
    desk.result()
    assert [text in desk.steps() for text in ("my secret", "our secret")] == [is_recorded] * 2


@pytest.mark.parametrize("route", ["gateway", "direct"])
def test_tokens_are_counted_once(desk, monkeypatch, route):
    with model_server(lambda _: "Hello") as provider:
        if route == "gateway":
            desk.cluster.stub_model("Hello")
            url, key = desk.cluster.urls[0], "hypha:desk"
        else:
            threading.Thread(target=provider.handle_request, daemon=True).start()
            url, key = f"http://127.0.0.1:{provider.server_port}", "key"
        monkeypatch.setenv("OPENAI_BASE_URL", f"{url}/v1")
        monkeypatch.setenv("OPENAI_API_KEY", key)
        assert desk.ask(Agent("openai-chat:small", capabilities=[HyphaDurability(stream=True)])).result() == "Hello"
    assert eventually(lambda: desk.client.execution(desk.id).token_usage, "tokens are counted", 60).total_tokens == 20


def test_plain_functions_share_the_connections_of_one_model(desk):
    requests = desk.cluster.stub_model("Hello").inputs
    model = OpenAIChatModel("small", provider=OpenAIProvider(f"{desk.cluster.urls[0]}/v1", "hypha:desk"))
    assistant = Agent(model, capabilities=[HyphaDurability(retry=Retry(1))])

    def greet(text: str) -> str:
        return assistant.run_sync(text).output

    desk.serve(greet, durable=True, concurrency=3)
    for _ in range(3):
        executions = [desk.client.start(desk.definition, "Hi") for _ in range(3)]
        assert [desk.client.result(it.id, timeout=60) for it in executions] == ["Hello"] * 3
    assert len(requests) == 9


def test_an_image_from_a_tool_moves_to_a_blob(desk):
    image = os.urandom(200_000)

    def photo() -> BinaryContent:
        return BinaryContent(image, media_type="image/png")

    async def run():
        result = await clerk([("photo", {})], [("final_result", {"total": 1})], tools=[photo], output_type=Receipt).run("Hi")
        return result.all_messages()[2].parts[0].content.data == image

    desk.start(run)
    assert desk.result() is True and len(desk.steps()) < 20_000


@pytest.mark.parametrize("options, message", [
    ({"retry": 3}, "Retry"), ({"approvers": "ann"}, "a list"), ({"inbox": False, "approval_timeout": 1}, "inbox=False"),
])
def test_bad_options_are_refused(options, message):
    with pytest.raises((TypeError, ValueError), match=message):
        HyphaDurability(**options)


def test_the_arrays_in_messages_are_replayed_and_stored(desk):
    def embed() -> ToolReturn:
        return ToolReturn("done", metadata={"vector": numpy.arange(1000.0)})

    assistant = clerk([("embed", {})], tools=[embed], store_conversations=True)

    async def run():
        await assistant.run("Hello", conversation_id=(id := await step(lambda: os.urandom(8).hex(), name="id")))
        messages = (await assistant.run("Again", conversation_id=id)).all_messages()
        return float(messages[2].parts[0].metadata["vector"].sum())

    desk.start(run)
    assert desk.client.result(desk.id, timeout=60) == 499_500
    assert desk.client.result(desk.client.fork(desk.id, "end#1").id, timeout=60) == 499_500

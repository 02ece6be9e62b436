"""Tests of `hypha_cluster.langgraph`. frameworks/test_langgraph.py runs them in the environment that has LangGraph."""

import asyncio
import base64
import dataclasses
import datetime
import json
import operator
import random
import threading
import uuid
from typing import Annotated, Any, TypedDict

import pydantic
import pytest
from hypha_cluster import Retry, agent, step, workflow
from hypha_cluster.langgraph import Checkpointer, Store, _internals, durable
from hypha_cluster.testing import eventually
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, ToolRetryMiddleware
from langchain_core import caches
from langchain_core.globals import get_llm_cache, set_llm_cache
from langchain_core.language_models.chat_models import chunks_to_events
from langchain_core.messages import AIMessage, AIMessageChunk, HumanMessage, RemoveMessage
from langchain_core.outputs import ChatGenerationChunk
from langchain_openai import ChatOpenAI
from langgraph.cache.memory import InMemoryCache
from langgraph.channels.delta import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_stream_writer
from langgraph.func import entrypoint, task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, ToolRuntime, create_react_agent
from langgraph.store.memory import InMemoryStore
from langgraph.types import CachePolicy, Command, RetryPolicy, Send, interrupt

from programs.langgraph_fixtures import (
    TWICE,
    Model,
    Notes,
    Runner,
    chain,
    effect,
    effects,
    failures,
    handmade,
    latest,
    new_thread,
    notify,
    noting,
    plan,
    refund,
    stored,
)

pytest_plugins = ["programs.langgraph_fixtures"]


def test_conformance(cluster):
    @checkpointer_test(name="hypha")
    async def checkpointer():
        yield Checkpointer(cluster.client)

    report = asyncio.run(validate(checkpointer))
    assert {name: it.failures for name, it in report.results.items() if not (it.detected and it.passed)} == {}
    assert len(report.results) >= 8


# Failures


@pytest.mark.parametrize("build", [create_agent, create_react_agent, handmade])
def test_retry_continues_at_the_tool_that_has_failed(run, build):
    failures["notify"], config = 3, new_thread()
    run.invoke(durable(build(Model(), [refund, notify]), retry=TWICE), plan("refund+notify"), config)
    assert "notify is down" in str(run.ended("failed"))
    traceback = run.client.task(f"{run.id}:run").failure.traceback
    assert any("raise ConnectionError" in it for it in traceback.splitlines()[-40:]), traceback
    assert sorted(it["status"] for it in run.steps("tool")) == ["completed", "failed"]
    run.client.retry(run.id)
    assert run.text() == "done refund notify" and effects == {"model": 2, "refund": 1, "notify": 1}
    assert latest(run.client, config)["messages"] == run.result()["messages"]
    assert [it["metadata"]["span"]["prompt_tokens"] for it in run.steps("model")] == [3, 3]
    run.cluster.replay(run.flow, run.id)


@pytest.mark.parametrize("name", ["turn", "tools", "checkpoint"])
def test_a_crash_before_a_record_repeats_nothing_inside_it(run, name):
    crash, config = run.cluster.crash(before_record=name), new_thread()
    run.invoke(durable(handmade(Model(), [refund])), plan("refund:1+refund:2"), config)
    assert run.text() == "done refund1 refund2" and effects == {"model": 2, "refund1": 1, "refund2": 1}
    assert crash.has_happened
    assert len(list(Checkpointer(run.client).list(config))) == 5


def test_the_framework_still_handles_the_errors_of_tools(run):
    graph, failures["notify"] = handmade(Model(), [notify], handle_tool_errors=True), 2
    expected = graph.invoke(plan("notify"))["messages"][-1].text
    assert run.invoke(durable(graph), plan("notify")).text() == expected and "is down" in expected
    failures["notify"] = 2
    run.cluster.crash(before_record="tools")
    graph = create_agent(Model(), [notify], middleware=[ToolRetryMiddleware(initial_delay=0)])
    assert run.invoke(durable(graph, retry=Retry(1)), plan("notify")).text() == "done notify" and effects["notify"] == 1


def test_a_tool_whose_error_middleware_has_handled_does_not_run_again(run):
    graph, failures["notify"] = create_agent(Model(), [notify], middleware=[ToolRetryMiddleware(max_retries=0)]), 1
    crash = run.cluster.crash(before_record="tools")
    assert "notify is down" in run.invoke(durable(graph), plan("notify")).text() and crash.has_happened and not effects["notify"]


def test_a_tool_asks_through_its_middleware(run):
    def confirm() -> str:
        """Asks."""
        return interrupt("x")

    graph = durable(create_agent(Model(), [confirm], middleware=[ToolRetryMiddleware()]))
    assert run.invoke(graph, plan("confirm")).answer(str.upper).text() == "done X"


def test_a_tool_whose_error_was_handled_does_not_run_again(run):
    bare, failures["notify"] = handmade(Model(), [notify], handle_tool_errors=True), 1
    tools = bare.nodes["tools"].bound
    before = dict(vars(tools)), dict(tools.tools_by_name)
    run.cluster.crash(before_record="tools")
    assert "ConnectionError('notify is down')" in run.invoke(durable(bare), plan("notify")).text() and not effects["notify"]
    assert (vars(tools), tools.tools_by_name) == before


def test_streams_and_models_with_a_cache_setting_are_replayed(run):
    model, failures["mail"] = Model(cache=False), 1

    def node(_):
        return {"notes": ["".join(it.text for it in model.stream(" ")), model.invoke(" ").text, effect("mail")]}

    async def async_node(_):
        return {"notes": ["".join([it.text async for it in model.astream(" ")]), (await model.ainvoke(" ")).text, effect("mail")]}

    assert run.invoke(durable(chain(async_node if run.is_async else node), retry=TWICE), {}).result()["notes"] == ["done", "done", "mail"]
    assert effects["model"] == len(run.steps("model")) == 2


def test_a_model_of_a_provider_replays_its_stream(cluster):
    requests, failures["mail"] = [], 1
    cluster.stub_model(lambda messages: requests.append(messages) or "Hello")
    model = ChatOpenAI(model="default", base_url=f"{cluster.urls[0]}/v1", api_key="hypha:stream").bind_tools([notify])

    async def node(_):
        return {"notes": ["".join([it.text async for it in model.astream("Hi")]), effect("mail")]}

    assert Runner(cluster, True).invoke(durable(chain(node), retry=TWICE), {}).result() == {"notes": ["Hello", "mail"]}
    assert len(requests) == 1


def test_a_native_stream_of_events_is_replayed(run):
    class Native(Model):
        def _stream_chat_model_events(self, messages, **_):
            yield from chunks_to_events(iter([ChatGenerationChunk(message=AIMessageChunk(effect("model")))]))

        async def _astream_chat_model_events(self, messages, **_):
            for event in self._stream_chat_model_events(messages):
                yield event

    def node(_):
        return {"notes": [Native().stream_events(" ", version="v3").output.text, effect("mail")]}

    async def async_node(_):
        return {"notes": [(await (await Native().astream_events(" ", version="v3"))).text, effect("mail")]}

    failures["mail"] = 1
    assert run.invoke(durable(chain(async_node if run.is_async else node), retry=TWICE), {}).result()["notes"] == ["model", "mail"]
    assert effects["model"] == 1


def test_a_batch_keeps_the_responses_before_its_failure(run):
    class Flaky(Model):
        def _reply(self, messages):
            return {"content": effect(messages[0].text)}

    def node(_):
        return {"notes": [it[0].text for it in Flaky().generate([[HumanMessage(it)] for it in "abc"]).generations]}

    failures["b"] = 1
    assert run.invoke(durable(chain(node), retry=TWICE), {}).result()["notes"] == list(effects.elements()) == list("abc")


def test_the_global_cache_of_the_application_keeps_working(run, request):
    def node(_):
        Model().invoke("a"), Model().invoke("a")
        seen.append(get_llm_cache() is cache)
        effect("mail")

    seen, failures["mail"] = [], 1
    set_llm_cache(cache := caches.InMemoryCache())
    request.addfinalizer(lambda: set_llm_cache(None))
    run.invoke(durable(chain(node), retry=TWICE), {}).result()
    assert seen == [True, True] and get_llm_cache() is cache
    assert [it["metadata"]["span"].get("prompt_tokens") for it in run.steps("model")] == [3, None]


def test_a_node_keeps_its_retry_policy_and_its_finished_model_calls(run):
    def node(_):
        replies = [Model().invoke(str(uuid.uuid4())), *Model().batch(["a", "b"])]
        return {"notes": [*(it.tool_calls[0]["name"] for it in replies[1:]), replies[0].usage_metadata, effect("mail")]}

    async def async_node(_):
        replies = [await Model().ainvoke(str(uuid.uuid4())), *await Model().abatch(["a", "b"])]
        return {"notes": [*(it.tool_calls[0]["name"] for it in replies[1:]), replies[0].usage_metadata, effect("mail")]}

    failures.update(mail=3, model=1)
    policy = RetryPolicy(initial_interval=0, jitter=False, max_attempts=3)
    builder = StateGraph(Notes).add_node("n", async_node if run.is_async else node, retry_policy=policy)
    run.invoke(durable(builder.add_edge(START, "n").compile()), {}).ended("failed")
    assert failures["mail"] == 1
    run.client.retry(run.id)
    assert run.result()["notes"] == ["a", "b", {"input_tokens": 3, "output_tokens": 2, "total_tokens": 5}, "mail"]
    assert effects["model"] == 3


def test_a_response_that_cannot_be_parsed_is_requested_again(run):
    def node(_):
        Model().invoke("first")
        Model().invoke("second")
        return {"notes": [int("1" if effects["model"] > 2 else "one")]}

    assert run.invoke(durable(chain(node), retry=TWICE), {}).result() == {"notes": [1]} and effects["model"] == 3


def test_an_error_handler_receives_the_first_failure(run):
    failures["a"] = 2
    graph = StateGraph(Notes).add_node("a", noting("a"), error_handler=noting("handled")).add_edge(START, "a").compile()
    assert run.invoke(durable(graph), {}).result() == {"notes": ["handled"]} and failures["a"] == effects["handled"] == 1


def test_a_renamed_node_is_a_mismatch(run):
    graph = chain(noting("a"), lambda _: interrupt("x"))
    asked = run.start(lambda: run.call(durable(graph), "invoke", {})).waiting()
    run.workers.pop().stop()
    graph = StateGraph(Notes).add_node("new", noting("a")).add_edge(START, "new").compile()
    run.workers.append(run.cluster.serve(workflow(name=run.flow.name, version="new")(run.flow.function)))
    run.client.answer(asked, "X")
    assert "mismatch" in str(run.ended("paused")) and effects == {"a": 1}


def test_a_replay_skips_the_same_cached_nodes(run):
    builder = StateGraph(Notes).add_node("a", noting("a"), cache_policy=CachePolicy()).add_node("b", noting("b"))
    graph = builder.add_edge(START, "a").add_edge("a", "b").compile(cache=InMemoryCache())

    async def cached(graph):
        return ["__metadata__" in it for _, it in await run.call(graph, "stream", {}, subgraphs=True)]

    for variant in (chain(graph), graph):
        updates = run.start(lambda: cached(durable(variant))).result()
        assert updates[0] == (variant is graph)
    assert effects == {"a": 1, "b": 2}


def test_a_function_may_catch_a_failure_and_resume_the_graph(run):
    graph, config, failures["b"] = durable(chain(noting("a"), noting("b")), retry=Retry(1)), new_thread(), 1

    async def function():
        with pytest.raises(ConnectionError):
            await run.call(graph, "invoke", {}, config)
        return await run.call(graph, "invoke", None, config)

    assert run.start(function).result() == {"notes": ["a", "b"]} and effects == {"a": 1, "b": 1}


def test_a_cancellation_stops_the_graph_and_frees_its_thread(run):
    def cancel(_):
        if effect("first") and effects["first"] == 1:
            run.client.cancel(eventually(lambda: getattr(run, "id", None), "the start"))

    graph, config = durable(chain(cancel, noting("second"))), new_thread()
    run.invoke(graph, {"notes": ["old"]}, config).ended("cancelled")
    assert run.invoke(graph, {}, config).result() == {"notes": ["old", "second"]} and effects["second"] == 1


def test_the_turn_after_a_cancelled_interrupt_has_a_result_for_each_tool_call(run):
    def sign() -> str:
        """Asks."""
        return interrupt("Sure?")

    graph, config = durable(create_agent(Model(), [refund, notify, sign])), new_thread()
    run.invoke(graph, plan("notify refund+sign"), config).waiting()
    run.client.cancel(run.id)
    run.ended("cancelled")
    messages = run.invoke(graph, plan(""), config).result()["messages"]
    assert [it.type for it in messages] == ["human", "ai", "tool", "ai", "tool", "tool", "human", "ai"]
    assert [(it.tool_call_id, it.status) for it in messages[4:6]] == [("refund3", "success"), ("sign3", "error")]


def test_a_refusal_by_the_model_is_not_tried_again(run):
    class Refusing(Model):
        def _reply(self, messages):
            raise type("Refused", (Exception,), {"status_code": 400})(effect("model"))

    run.invoke(durable(create_agent(Refusing(), []), retry=TWICE), plan("")).ended("failed")
    assert effects == {"model": 1}


# Graphs


def test_subgraphs_sends_commands_and_random_routers(run):
    barrier = threading.Barrier(3, timeout=30)

    def work(state):
        barrier.wait()
        return {"notes": [effect("work"), random.random()]}

    leaving = chain(lambda _: Command(graph=Command.PARENT, goto="last", update={"notes": [effect("left")]}))
    builder = StateGraph(Notes).add_node("sub", chain(work)).add_node("call", lambda state: leaving.invoke(state))
    builder.add_node("last", noting("last")).add_edge("sub", "call")
    builder.add_conditional_edges(START, lambda _: [Send("sub", {"notes": [random.random()]}) for _ in range(3)])
    assert run.invoke(durable(builder.compile()), {}).result()["notes"][9:] == ["left", "last"]
    assert effects == {"work": 3, "left": 1, "last": 1}


def test_a_replay_removes_the_same_messages(run):
    def trim(state):
        return {"messages": [RemoveMessage(it.id) for it in state["messages"][:-1]]}

    graph = chain(lambda _: {"messages": ["b", {"role": "ai", "content": "c"}, AIMessage("d")]}, trim, state=MessagesState)
    assert [it.text for it in run.invoke(durable(graph), plan("a")).result()["messages"]] == ["d"]


def test_the_types_of_a_state_survive(run):
    class Order(pydantic.BaseModel):
        value: Any = None

    value = [Order(value=AIMessage("a")), (1, 2.0), {3: b"x"}, {"$blob": 2**70}, {"z": 1, "a": 2}, {4}, datetime.date.min]
    graph = durable(chain(lambda _: Order(value=value), state=Order))
    assert repr(run.invoke(graph, Order(), new_thread()).result()["value"]) == repr(value)
    assert "lock cannot be stored" in str(run.invoke(durable(chain(lambda _: {"notes": [threading.Lock()]})), {}).ended("failed"))


def test_the_tasks_of_an_entrypoint_are_steps(run):
    @task
    def do(name):
        return effect(name)

    @entrypoint(checkpointer=InMemorySaver())
    def flow(names):
        done = [it.result() for it in [do(name) for name in names]]
        return entrypoint.final(value=[*done, interrupt("more?"), do("c").result()], save=1)

    failures.update(b=1, c=1)
    run.invoke(durable(flow, retry=Retry(3, first=0)), ["a", "b"], new_thread()).answer(str.upper)
    assert run.result() == ["a", "b", "MORE?", "c"] and effects == {"a": 1, "b": 1, "c": 1}


@dataclasses.dataclass
class Basket:
    items: list


def test_a_replay_restores_the_context(run):
    def add(runtime: ToolRuntime[Basket]) -> str:
        """Changes the context."""
        runtime.context.items.append(effect("add"))
        return "added"

    graph, failures["notify"] = durable(handmade(Model(), [add, notify]), retry=TWICE), 1

    async def function():
        await run.call(graph, "invoke", plan("add+notify add"), context=(basket := Basket([])))
        return basket.items

    assert run.start(function).result() == ["add", "add"] and effects["add"] == 2


def test_concurrent_calls_in_an_ordinary_agent(cluster):
    graph = durable(create_agent(Model(), [refund]))

    @agent
    async def several() -> list[str]:
        return [it["messages"][-1].text for it in await graph.abatch([plan(f"refund:{it}") for it in "xyz"])]

    cluster.serve(several)
    cluster.crash(after="tools")
    assert cluster.client.execute(several, None, timeout=60) == [f"done refund{it}" for it in "xyz"]


def test_blocking_calls_and_events_in_an_async_function(cluster):
    async def node(state):
        return inner.invoke(state)

    inner, run = durable(create_agent(Model(), [notify])), Runner(cluster, True)
    graph = durable(chain(node, state=MessagesState))
    assert "n0" in graph.get_graph(xray=True).draw_mermaid()

    async def function():
        return (await run.call(graph, "stream_events", plan("notify")))[-1]["data"]["output"]

    assert run.start(function).text() == "done notify" and len(run.steps("model")) == 2


def test_the_example_of_the_guide(cluster, monkeypatch):
    cluster.stub_model(lambda messages: str(len(messages)))
    monkeypatch.setenv("OPENAI_BASE_URL", f"{cluster.urls[0]}/v1")
    monkeypatch.setenv("OPENAI_API_KEY", "hypha:guide")
    from langgraph_support import careful_desk, chat, desk

    cluster.serve(desk, chat, careful_desk)
    assert [cluster.client.execute(it, "Hello", timeout=60) for it in (desk, careful_desk)] == ["1", "1"]
    assert [cluster.client.execute(chat, "Hello", conversation="ann", timeout=60) for _ in range(2)] == ["1", "3"]


# Interrupts


@pytest.mark.parametrize("config", [lambda: None, new_thread])
def test_parallel_tools_receive_their_own_answers(run, config):
    def confirm(order: str) -> str:
        """Asks."""
        return effect(order + interrupt(order))

    failures["bB"] = 1
    run.invoke(durable(handmade(Model(), [confirm, refund]), retry=TWICE), plan("refund+confirm:a+confirm:b"), config())
    assert run.answer(str.upper).answer(str.upper).text() == "done refund aA bB" and list(run.result()) == ["messages"]
    assert effects == {"model": 2, "refund": 1, "aA": 1, "bB": 1}


@pytest.mark.parametrize("nest", [lambda it: it, lambda it: lambda state: it.invoke(state), lambda it: lambda state: durable(it).invoke(state)])
def test_an_interrupt_in_a_subgraph(run, nest):
    inner = chain(noting("a"), lambda _: {"notes": [effect("before"), interrupt("x"), interrupt("y")]})
    run.invoke(durable(chain(nest(inner))), {}, new_thread()).answer(str.upper).answer(str.upper)
    assert run.result() == {"notes": ["a", "before", "X", "Y"]} and effects == {"a": 1, "before": 3}


@pytest.mark.parametrize("wrap", [durable, lambda it: it])
def test_sub_agents_in_parallel_tools_keep_their_own_state(run, wrap):
    def confirm() -> str:
        """Asks."""
        return interrupt("x") + notify()

    inner, failures["notify"] = wrap(create_agent(Model(), [notify, confirm])), 1

    def delegate(order: str) -> str:
        """Calls the other agent."""
        return inner.invoke(plan(order))["messages"][-1].text

    run.invoke(durable(handmade(Model(), [delegate]), retry=TWICE), plan("delegate:notify+delegate:confirm"))
    assert run.answer(str.upper).text() == "done done notify done Xnotify" and effects["model"] == 6


def test_an_invalid_answer_is_requested_again(run):
    run.invoke(durable(chain(lambda _: {"notes": [interrupt("count?", response_schema=int)]})), {})
    assert run.answer(lambda _: "many").answer(lambda _: "7").result() == {"notes": [7]}


@pytest.mark.parametrize("options", [{}, {"interrupt_mode": "per_call"}])
def test_approvals_of_tools(run, options):
    graph = create_agent(Model(), [refund], middleware=[HumanInTheLoopMiddleware({"refund": True}, **options)])
    run.invoke(durable(graph), plan("refund:1 refund:2 refund:3"), new_thread())
    run.client.approve(run.waiting())
    run.client.reject(run.waiting(), data="too much")
    run.client.approve(run.waiting(), data={"args": {"order": "4"}})
    assert "too much" in run.text() and effects == {"model": 4, "refund1": 1, "refund4": 1}
    run.id = run.client.fork(run.id, run.steps("node")[-1]["name"]).id
    run.client.reject(run.waiting())
    assert "after another decision" in str(run.ended("failed"))


def test_the_caller_resumes_updates_and_travels_in_time(run):
    bare = chain(noting("a"), lambda _: {"notes": [interrupt("x")]}, noting("c"), checkpointer=InMemorySaver())
    config = new_thread()

    async def function(graph):
        asked = (await run.call(graph, "invoke", {}, config))["__interrupt__"][0]
        seen = [asked.value, (await run.call(graph, "get_state", config)).next]
        seen.append(await run.call(graph, "invoke", Command(resume={asked.id: "X"}), config))
        earlier = (await run.call(graph, "get_state_history", config))[1]
        changed = await run.call(graph, "update_state", earlier.config, {"notes": ["edit"]})
        return [*seen, await run.call(graph, "invoke", None, changed)]

    result = run.start(lambda: function(durable(bare, interrupts="return"))).result()
    assert effects == {"a": 1, "c": 2}
    assert result == asyncio.run(function(bare))


def test_a_returned_interrupt_leaves_no_open_step(run):
    graph = durable(chain(lambda _: {"notes": [Model().invoke(" ").text, interrupt("x")]}), interrupts="return")

    async def function():
        await run.call(graph, "invoke", {}, config := new_thread())
        return await run.call(graph, "invoke", Command(resume="X"), config)

    run.start(function).result()
    assert [(it["status"], it["metadata"]["span"].get("outcome")) for it in run.steps("node")] == [("completed", "deferred"), ("completed", None)]
    run.id = run.client.fork(run.id, next(it["name"] for it in run.steps("internal") if "/checkpoint#" in it["name"])).id
    assert run.result() == {"notes": ["done", "X"]}


# Streams


def test_parallel_streams_name_their_steps(run):
    builder, barrier, texts = StateGraph(MessagesState), threading.Barrier(2, timeout=30), {}

    def node(_):
        for _ in Model().stream(" "):
            barrier.wait()

    for name in ("joke", "poem"):
        builder.add_node(name, node).add_edge(START, name)
    run.invoke(durable(builder.compile()), plan("")).result()
    for text in run.client.task_output(f"{run.id}:run"):
        texts[text.step] = texts.get(text.step, "") + text
    assert {name.split("/")[1]: it for name, it in texts.items()} == {"joke#1": "done", "poem#1": "done"}


def test_streamed_text_reaches_the_output_once(run):
    def node(state):
        get_stream_writer()("progress")
        return {"messages": AIMessage("".join(it.text for it in Model().stream(" ")), id="streamed")}

    graph, other = durable(create_agent(Model(), [notify])), durable(chain(node, state=MessagesState))

    async def function():
        parts = await run.call(graph, "stream", plan("notify"), stream_mode="messages", version="v2")
        return "".join(it["data"][0].text for it in parts), await run.call(other, "stream", plan(""), stream_mode="custom")

    assert run.start(function, record_prompts=True).result() == ("notifydone notify", ["progress"])
    models = run.steps("model")
    assert [it["metadata"]["span"]["recorded"] for it in models] == [True] * 3
    assert [it["input"]["response"] for it in models] == ["notify({})", "done notify", "done"]
    assert "".join(run.client.task_output(f"{run.id}:run")) == "done notifydone"


def test_a_replay_streams_the_responses_that_a_node_has_not_returned(run):
    graph = durable(chain(lambda _: {"notes": [Model(tags=[it]).invoke(" ").text for it in ("poem", "joke")]}))

    async def function():
        parts = await run.call(graph, "stream", {}, stream_mode="messages")
        return "".join(it.text for it, about in parts if (about["langgraph_node"], about["tags"]) == ("n0", ["poem"]))

    assert run.start(function).result() == "done"


def test_a_reader_that_stops_early_keeps_the_progress(run):
    graph, config = durable(chain(noting("a"), noting("b"))), new_thread()

    async def function():
        if run.is_async:
            async for _ in graph.astream({}, config):
                break
        else:
            next(graph.stream({}, config))
        return await run.call(graph, "invoke", None, config)

    assert run.start(function).result() == {"notes": ["a", "b"]} and effects == {"a": 1, "b": 1}


def test_a_reader_that_fails_can_be_retried(run):
    graph, config, failures["show"] = durable(chain(noting("a"), noting("b"))), new_thread(), 1

    async def function():
        if run.is_async:
            return [await step(effect, "show") async for _ in graph.astream({}, config)]
        return [step(effect, "show").result() for _ in graph.stream({}, config)]

    run.start(function).ended("failed")
    run.client.retry(run.id)
    assert run.result() == ["show"] * 2 and latest(run.client, config)["notes"] == ["a", "b"] and effects["a"] == 1


# Storage


def test_a_turn_stores_only_its_own_messages(cluster):
    graph, config = durable(chain(create_agent(Model(), []), state=MessagesState)), new_thread()
    image = "data:image/png;base64," + base64.b64encode(random.randbytes(30_000)).decode()

    @workflow
    def chat() -> int:
        return len(graph.invoke({"messages": HumanMessage([{"type": "image_url", "image_url": {"url": image}}])}, config)["messages"])

    cluster.serve(chat)
    sizes = []
    for turn in range(1, 13):
        assert cluster.client.execute(chat, None, timeout=60) == 2 * turn
        sizes.append(len(json.dumps(stored(cluster.client, config), default=lambda _: "blob")))
    assert sizes[11] - sizes[10] < 1.05 * (sizes[3] - sizes[2]) < 20_000
    Checkpointer(cluster.client).prune([config["configurable"]["thread_id"]])
    assert latest(cluster.client, config)["messages"][22].content[0]["image_url"]["url"] == image
    cluster.client.delete_conversation(config["configurable"]["thread_id"])
    assert cluster.client.execute(chat, None, timeout=60) == 2


@pytest.mark.parametrize("channel", [operator.add, TranscriptChannel(list), DeltaChannel(lambda old, new: sum(new, old))])
def test_the_checkpointer_outside_a_task(cluster, channel):
    state = TypedDict("state", {"log": Annotated[list, channel]})  # noqa: UP013
    saver, config = Checkpointer(cluster.client), new_thread()
    graph = durable(chain(lambda _: {"log": [AIMessage("b")]}, state=state, checkpointer=saver)).with_config(config)
    graph.invoke({"log": [HumanMessage("a")]})
    saver.prune([config["configurable"]["thread_id"]])
    assert [it.text for it in asyncio.run(graph.ainvoke({"log": [HumanMessage("c")]}))["log"]] == list("abcb")
    assert [it.text for it in graph.get_state(config).values["log"]] == list("abcb")


def test_the_store_agrees_with_that_of_langgraph(cluster):
    def exercise(store):
        for number, labels in enumerate([("a", "b"), ("a", "b/c"), ("a", "b", "c"), ("ab",), ("ab", "ü")]):
            store.put(labels, "k/1", {"n": number, "text": "x" * number + "y", "in": {"odd": number % 2}})
        asyncio.run(store.aput(("a", "b"), "plain", {"n": 9, "text": "xx"}, index=False))
        searches = [
            store.search(("a",), filter={"n": {"$gte": 1, "$lt": 9}}),
            store.search((), filter={"in": {"odd": 1}}, offset=1),
            asyncio.run(store.asearch(("a",), query="x")),
            store.search(("a", "b"), query="y", limit=1),
        ]
        lists = [store.list_namespaces(**it) for it in ({}, {"max_depth": 1}, {"prefix": ("*", "b")}, {"suffix": ("c",)})]
        store.delete(("ab",), "k/1")
        found = [[(it.namespace, it.key, it.value, it.score and round(it.score, 4)) for it in page] for page in searches]
        return found, lists, store.get(("ab",), "k/1"), asyncio.run(store.aget(("ab", "ü"), "k/1")).value

    index = {"dims": 2, "fields": ["text"], "embed": lambda texts: [[it.count("x"), it.count("y")] for it in texts]}
    assert exercise(store := Store(cluster.client, index=index)) == exercise(InMemoryStore(index=index))
    store.put(("brief",), "k", {"a": 1}, ttl=0.002)
    eventually(lambda: store.get(("brief",), "k", refresh_ttl=False) is None, "the expiry")


def test_a_change_in_the_internals_of_langgraph_is_named(monkeypatch):
    monkeypatch.setattr("langgraph._internal._constants.CONFIG_KEY_CALL", "other")
    monkeypatch.delattr(ToolNode, "_execute_tool_sync")
    with pytest.raises(RuntimeError, match="changed __pregel_call, ToolNode._execute_tool_sync; upgrade"):
        _internals.verify()


def test_mistakes():
    with pytest.raises(TypeError, match=r"builder.compile\(\)"):
        durable(StateGraph(Notes))
    with pytest.raises(TypeError, match="would not see those of BaseCheckpointSaver"):
        durable(chain(noting("a"), checkpointer=BaseCheckpointSaver()))

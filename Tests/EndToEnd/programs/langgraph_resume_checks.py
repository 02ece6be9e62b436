"""Tests of a call that resumes the unfinished nodes of another call."""

import pytest
from hypha_cluster import Retry, ask, idempotency_key, step
from hypha_cluster.langgraph import Checkpointer, durable
from hypha_cluster.testing import eventually
from langchain.agents import create_agent
from langchain.agents.middleware import ToolRetryMiddleware
from langgraph.func import task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt

from programs.langgraph_fixtures import Model, chain, effect, effects, failures, handmade, new_thread, notify, plan, refund

pytest_plugins = ["programs.langgraph_fixtures"]


def confirm(order: str) -> str:
    """Asks."""
    return effect(order + interrupt(order))


@pytest.mark.parametrize("variant", ["pruned", "edited", "nested"])
def test_a_resumed_node_keeps_its_finished_tools(run, variant):
    def sign() -> str:
        """Asks twice."""
        keys.add(idempotency_key())
        return step(effect, "deposit").result() + interrupt("x") + interrupt("y")

    bare, config, keys = handmade(Model(), [refund, sign]), new_thread(), set()
    graph = durable(chain(bare, state=MessagesState) if variant == "nested" else bare, interrupts="return")
    run.invoke(graph, plan("refund+sign"), config).result()
    if variant == "edited":
        run.start(lambda: run.call(graph, "update_state", config, {"messages": []}, "model")).result()
    run.invoke(graph, Command(resume="X"), config).result()
    if variant == "pruned":
        Checkpointer(run.client).prune([config["configurable"]["thread_id"]])
    crash = run.cluster.crash(before_record="tools")
    assert run.invoke(graph, Command(resume="Y"), config).text() == "done refund depositXY" and crash.has_happened
    assert effects == {"model": 2, "refund": 1, "deposit": 1} and len(keys) == 1


@pytest.mark.parametrize("by_id", [False, True])
def test_each_returned_interrupt_of_parallel_tools_gets_its_answer(run, by_id):
    def late(order: str) -> str:
        """Is called first, and asks last."""
        effect("late")
        eventually(lambda: effects["early"] >= effects["late"] or effects["bB"] or effects["bA"], "the other tool")
        return confirm(order)

    def early(order: str) -> str:
        """Asks first."""
        try:
            return confirm(order)
        finally:
            effect("early")

    graph = durable(handmade(Model(), [late, early]), interrupts="return")

    async def function():
        state = await run.call(graph, "invoke", plan("late:a+early:b"), config := new_thread())
        for _ in range(2):
            [asked] = state["__interrupt__"]
            answer = {asked.id: asked.value.upper()} if by_id else asked.value.upper()
            state = await run.call(graph, "invoke", Command(resume=answer), config)
        return state

    assert run.start(function).text() == "done aA bB" and effects["aA"] == effects["bB"] == 1


@pytest.mark.parametrize("variant", ["middleware", "called", "wrapped", "task", "stateless", "stateless_wrapped"])
def test_a_nested_agent_is_resumed_with_its_finished_tools(run, variant):
    inner = handmade(Model(), [refund, confirm])
    inner.checkpointer = False if variant.startswith("stateless") else None
    node = {
        "middleware": create_agent(Model(), [refund, confirm], middleware=[ToolRetryMiddleware()]),
        "called": lambda state: inner.invoke(state),
        "task": lambda state: task(lambda: durable(inner).invoke(state), name="inner")().result(),
        "stateless": inner,
    }.get(variant, lambda state: durable(inner).invoke(state))
    graph, config = durable(chain(node, state=MessagesState), interrupts="return"), new_thread()

    async def function():
        state = await run.call(graph, "invoke", plan("refund:1 refund:2+confirm:a+confirm:b"), config)
        for _ in range(2):
            asked = state["__interrupt__"][0]
            state = await run.call(graph, "invoke", Command(resume={asked.id: asked.value.upper()}), config)
        return state

    if variant == "task":
        # A plain node cannot wait for a task under `ainvoke`.
        run.is_async = False
    assert run.start(function).text() == "done refund1 refund2 aA bB"
    assert effects == {"model": 3, "refund1": 1, "refund2": 1, "aA": 1, "bB": 1}


@pytest.mark.parametrize(("depth", "version"), [(0, "v1"), (0, "v2"), (1, "v1")])
def test_a_replay_returns_parallel_interrupts_in_the_same_order(run, depth, version):
    def late(_):
        eventually(lambda: hasattr(run, "id") and sum("running" not in it["metadata"] for it in run.steps("node")) == 3, "the other interrupts")
        interrupt("a")

    builder = StateGraph(MessagesState)
    for name in "abcd":
        builder.add_node(name, late if name == "a" else lambda _, name=name: interrupt(name)).add_edge(START, name)
    graph = durable(chain(builder.compile(), state=MessagesState) if depth else builder.compile(), interrupts="return")
    result = run.invoke(graph, plan(""), new_thread(), version=version).result()
    assert [it.value for it in (result.interrupts if version == "v2" else result["__interrupt__"])] == list("abcd")


@pytest.mark.parametrize("end", ["failed", "cancelled"])
def test_resuming_a_stopped_call_keeps_its_finished_tools(run, end):
    graph, config = durable(handmade(Model(), [refund, notify]), retry=Retry(1 if end == "failed" else 2, first=60)), new_thread()
    failures["notify"] = 1
    run.invoke(graph, plan("refund+notify"), config)
    if end == "cancelled":
        eventually(lambda: effects["refund"] and run.client.task(f"{run.id}:run").status == "open", "the wait for the next try")
        run.client.cancel(run.id, force=True)
    run.ended(end)
    assert run.invoke(graph, None, config).text() == "done refund notify" and effects["refund"] == 1


@pytest.mark.parametrize(("update", "repeated"), [(None, {}), ({"notes": ["b"]}, {"model": 2, "b": 1})])
def test_a_resumed_node_repeats_only_the_steps_that_an_edit_affects(run, update, repeated):
    def node(state):
        Model().invoke(" "), step(effect, "pay").result(), step(effect, state["notes"][-1]).result()
        return {"notes": [ask("x").result(), interrupt("y")]}

    graph, config = durable(chain(node), interrupts="return"), new_thread()
    run.invoke(graph, {"notes": ["a"]}, config).answer(str.upper).result()
    assert run.invoke(graph, Command(resume="Y", update=update), config).result()["notes"][-2:] == ["X", "Y"]
    assert effects == {"model": 1, "pay": 1, "a": 1} | repeated


def test_resuming_repeats_a_step_that_cleanup_has_undone(run):
    def node(_):
        step(effect, "book").result()
        try:
            step(effect, "pay").result()
        except Exception:
            step(effect, "undo", name="undo").result()
            raise

    graph, config, failures["pay"] = durable(chain(node)), new_thread(), 1
    run.invoke(graph, {}, config).ended("failed")
    run.invoke(graph, None, config).result()
    assert effects == {"book": 2, "undo": 1, "pay": 1}


def test_time_travel_runs_the_tools_again(run):
    graph, config = durable(handmade(Model(), [refund])), new_thread()

    async def function():
        await run.call(graph, "invoke", plan("refund"), config)
        [earlier] = [it for it in await run.call(graph, "get_state_history", config) if it.next == ("tools",)]
        return await run.call(graph, "invoke", None, earlier.config)

    assert run.start(function).text() == "done refund" and effects["refund"] == 2


def test_an_answer_counts_only_for_the_question_that_was_shown(run):
    drafts = iter("abb")

    def send(_):
        draft = next(drafts, "b")
        return {"notes": [effect(f"sent {draft} after {interrupt(draft)}")]}

    run.invoke(durable(chain(send)), {"notes": []}).answer(lambda question: f"approving {question}")
    eventually(lambda: run.waiting().question == "b", "it asks again")
    assert run.answer(lambda question: f"approving {question}").result() == {"notes": ["sent b after approving b"]}
    assert effects == {"sent b after approving b": 1}


def test_a_question_that_keeps_changing_fails_before_the_effect(run):
    def send(_):
        interrupt(f"draft {effects[effect('draft')]}")
        effect("sent")

    run.invoke(durable(chain(send)), {"notes": []})
    for number in (1, 2, 3):
        run.client.answer(eventually(lambda number=number: (it := run.waiting()).question == f"draft {number}" and it, "it asks"), True)
    assert "another value to interrupt()" in run.ended("failed").failure.message and "sent" not in effects

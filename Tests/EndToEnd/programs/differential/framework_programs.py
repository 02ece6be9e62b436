"""Agents in the three frameworks. See `worlds`. Each named difference is in docs/reference/frameworks.md, "Differences"."""

import asyncio
import collections
import datetime
import functools
import json
import operator
import time
from dataclasses import dataclass, field
from typing import Annotated, TypedDict

import agents
import numpy
import pydantic
import pydantic_ai
import pytest
from hypha_cluster.pydantic_ai import HyphaDurability
from kits import LangGraph, OpenAIAgents, PydanticAI, Refusal, langchain_model
from langchain.agents.middleware import ModelCallLimitMiddleware, ToolRetryMiddleware
from langchain_core.messages import AIMessage
from langchain_core.runnables import RunnableLambda
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import RetryPolicy, interrupt
from worlds import compare

KITS = PydanticAI, OpenAIAgents, LangGraph
PROGRAMS = []


def program(*kits, differs=None):
    """By default it runs in all frameworks. `differs` has a function for each framework in which it differs."""

    def add(function):
        for kit in kits or KITS:
            PROGRAMS.append(pytest.param(kit, function, (differs or {}).get(kit), id=f"{kit.__name__}-{function.__name__}"))

    return add


def calling(*responses):
    """A model that makes these calls, one response after another, and then repeats the last tool's result."""

    def script(history):
        done = sum(role == "tool" for role, _ in history)
        for calls in responses:
            if done == 0:
                return [(it, {}) if isinstance(it, str) else it for it in calls]
            done -= len(calls)
        return f"Done: {ascii(history[-1][1][:100])}"

    return script


def tool(kit, name, result="ok", error=None):
    def call() -> object:
        kit.world.effect(name)
        if error is not None:
            raise error
        return result

    call.__name__ = name
    return call


# Named differences


def turn_is_dropped(outcome):
    """A turn whose request the model has refused for its content stays out of the history."""
    outcome.history = outcome.history[-1:]


def open_call_is_answered(text):
    """The next turn of a thread first gets a result for each tool call that has none."""
    return lambda outcome: outcome.history.insert(-1, ("tool", text))


STOPPED = "The turn was stopped before this call returned a result. It may have had its effect."


def result_is_dropped(outcome):
    """A thread keeps the calls whose results the model has refused."""
    outcome.history[-2] = ("tool", STOPPED)


def model_is_tried_again(outcome):
    """A model call that fails for a passing reason has further tries."""
    outcome.effects += [outcome.effects[0]] * 3


# Tools


@program()
async def no_tool_is_called(kit):
    return await kit.ask(lambda _: "Hi.")


@program()
async def tools_run_in_turn(kit):
    return await kit.ask(calling(["lookup"], ["refund"]), [tool(kit, "lookup", "found"), tool(kit, "refund", "paid")])


@program()
async def equal_calls_are_repeated(kit):
    def add(number: int) -> int:
        kit.world.effect("add", number)
        return number + 1

    return await kit.ask(calling(*[[("add", {"number": 1})]] * 3), [add])


@program()
async def tools_run_in_parallel(kit):
    async def slow() -> str:
        await asyncio.sleep(0.5)
        kit.world.effect("slow")
        return "late"

    return await kit.ask(calling(["slow", "fast"]), [slow, tool(kit, "fast")])


@program()
async def a_tool_is_long(kit):
    def build() -> str:
        kit.world.effect("begin")
        time.sleep(3.5)
        return "built"

    return await kit.ask(calling(["build"]), [build])


@program(differs={LangGraph: open_call_is_answered(STOPPED)})
async def a_tool_pays_and_raises(kit):
    return await kit.ask(calling(["refund"]), [tool(kit, "refund", error=KeyError("id"))])


@program(differs={LangGraph: open_call_is_answered(STOPPED)})
async def the_function_catches_the_error_of_a_tool(kit):
    try:
        return await kit.ask(calling(["refund"]), [tool(kit, "refund", error=ConnectionError("down"))])
    except ConnectionError as error:
        return str(error)


@program()
async def the_model_calls_an_unknown_tool(kit):
    return await kit.ask(calling(["missing"]), [tool(kit, "lookup")])


@program()
async def the_model_passes_invalid_arguments(kit):
    def add(number: int) -> int:
        kit.world.effect("add", number)
        return number

    return await kit.ask(calling([("add", {"number": "one"})], [("add", {"number": 1})]), [add])


# Odd values


@program()
async def a_tool_returns_nan(kit):
    return await kit.ask(calling(["measure"]), [tool(kit, "measure", {"mean": float("nan"), "count": 0})])


@program(OpenAIAgents)
async def a_tool_returns_an_array(kit):
    return await kit.ask(calling(["embed"]), [tool(kit, "embed", numpy.arange(3.0))])


@program()
async def a_tool_returns_a_date_and_a_set(kit):
    return await kit.ask(calling(["plan"]), [tool(kit, "plan", {"on": datetime.date(2027, 1, 5), "rooms": {1}, "at": (2, 3.0)})])


@program()
async def a_tool_returns_a_large_page(kit):
    return await kit.ask(calling(["fetch"]), [tool(kit, "fetch", "a long page " * 50_000)])


# Changes in place


@program()
async def tools_collect_into_variables_of_the_function(kit):
    sources, calls = [], 0

    def search(page: str) -> str:
        nonlocal calls
        calls += 1
        sources.append({"page": page})
        return "found"

    await kit.ask(calling([("search", {"page": "a"})], [("search", {"page": "b"})]), [search])
    return sources, calls


def tools_for(notes: dict):
    def note(key: str) -> str:
        notes[key] = {len(notes)}
        return "noted"

    return [note]


@program()
async def the_tool_of_a_factory_changes_a_dictionary(kit):
    notes = {}
    await kit.ask(calling([("note", {"key": "a"})], [("note", {"key": "b"})]), tools_for(notes))
    return notes


@dataclass
class Basket:
    items: list = field(default_factory=list)
    weights: object = field(default_factory=lambda: numpy.zeros(2))

    def add(self, item: str) -> str:
        self.items.append(item)
        self.weights += 1
        return "added"


@program()
async def a_method_changes_its_object(kit):
    basket = Basket()
    await kit.ask(calling([("add", {"item": "tea"})]), [basket.add])
    return basket


@program(PydanticAI)
async def the_tool_of_a_second_agent_changes_a_list(kit):
    pages = []

    def read() -> None:
        pages.append(len(pages))

    capabilities = [HyphaDurability()] if kit.world.is_durable else []
    team = {"reader": pydantic_ai.Agent("test", name="reader", tools=[read], capabilities=capabilities)}

    async def delegate() -> str:
        return (await team["reader"].run("Read.")).output

    await kit.ask(calling(["delegate"], ["delegate"]), [delegate])
    return pages


# Approvals


def refund_of(kit):
    def refund(order: str) -> str:
        kit.world.effect("refund", order)
        if order == "broken":
            raise KeyError("id")
        return "paid"

    return refund


@program()
async def a_tool_is_approved(kit):
    return await kit.ask(calling([("refund", {"order": "A17"})]), [refund_of(kit)], guarded=["refund"])


@program()
async def a_tool_is_rejected(kit):
    def script(history):
        return [("refund", {"order": "forbidden"})] if history[-1][0] == "user" else "Sorry."

    return await kit.ask(script, [refund_of(kit)], guarded=["refund"])


@program(differs={LangGraph: open_call_is_answered(STOPPED)})
async def an_approved_tool_pays_and_raises(kit):
    return await kit.ask(calling([("refund", {"order": "broken"})]), [refund_of(kit)], guarded=["refund"])


# Endings


@program()
async def the_limit_of_turns_is_reached(kit):
    return await kit.ask(lambda _: [("lookup", {})], [tool(kit, "lookup")], turns=2)


def refusing(status, first=()):
    def script(history):
        if first and history[-1][0] == "user":
            return [(it, {}) for it in first]
        raise Refusal(status)

    return script


@program(differs={OpenAIAgents: turn_is_dropped, LangGraph: result_is_dropped})
async def the_model_refuses_an_oversized_result(kit):
    return await kit.ask(refusing(400, ["fetch"]), [tool(kit, "fetch", "a long page " * 50_000)])


@program()
async def the_model_refuses_the_key(kit):
    return await kit.ask(refusing(401, ["lookup"]), [tool(kit, "lookup")])


@program(LangGraph)
async def the_provider_is_down(kit):
    return await kit.ask(refusing(503))


@program(PydanticAI, OpenAIAgents, differs={PydanticAI: model_is_tried_again, OpenAIAgents: model_is_tried_again})
async def the_provider_is_down_for_long(kit):
    return await kit.ask(refusing(503))


@program(differs={LangGraph: open_call_is_answered("trained")})
async def a_tool_is_cancelled(kit):
    async def train() -> str:
        kit.world.effect("train")
        await kit.world.cancel()
        return "trained"

    try:
        return await kit.ask(calling(["lookup"], ["train"]), [tool(kit, "lookup"), train])
    finally:
        await kit.world.step(tool(kit, "release"))


# Pydantic AI


@program(PydanticAI)
async def a_tool_asks_the_model_to_try_again_too_often(kit):
    return await kit.ask(lambda _: [("lookup", {})], [tool(kit, "lookup", error=pydantic_ai.ModelRetry("try again"))])


@program(PydanticAI)
async def a_validator_refuses_every_output(kit):
    def validator(_: str) -> str:
        raise pydantic_ai.ModelRetry("be polite")

    return await kit.ask(lambda _: "Go away.", validator=validator)


class Verdict(pydantic.BaseModel):
    score: float


@program(PydanticAI)
async def the_output_is_a_model(kit):
    return await kit.ask(lambda _: [("final_result", {"score": 0.5})], output_type=Verdict)


@program(PydanticAI)
async def a_tool_changes_the_dependencies(kit):
    def add(context: pydantic_ai.RunContext[Basket]) -> str:
        return context.deps.add("tea")

    await kit.ask(calling(["add"]), [add], context=(basket := Basket()))
    return basket


# OpenAI Agents SDK


def tripwire(kit, *_):
    kit.world.effect("guardrail")
    return agents.GuardrailFunctionOutput(output_info={"score": float("nan")}, tripwire_triggered=True)


@program(OpenAIAgents)
async def an_input_guardrail_trips(kit):
    guardrail = agents.InputGuardrail(functools.partial(tripwire, kit), name="topic", run_in_parallel=False)
    return await kit.ask(lambda _: "Hi.", input_guardrails=[guardrail])


@program(OpenAIAgents)
async def an_output_guardrail_trips(kit):
    guardrail = agents.OutputGuardrail(functools.partial(tripwire, kit), name="tone")
    return await kit.ask(calling(["lookup"]), [tool(kit, "lookup")], output_guardrails=[guardrail])


@program(OpenAIAgents)
async def a_guardrail_raises(kit):
    def check(*_):
        kit.world.effect("guardrail")
        raise ConnectionError("down")

    return await kit.ask(lambda _: "Hi.", output_guardrails=[agents.OutputGuardrail(check)])


@program(OpenAIAgents)
async def a_tool_without_an_error_function_raises(kit):
    return await kit.ask(calling(["refund"]), [tool(kit, "refund", error=KeyError("id"))], tool_options={"failure_error_function": None})


@program(OpenAIAgents)
async def an_agent_hands_off(kit):
    return await kit.ask(calling(["transfer_to_billing"]), handoffs=[kit.agent(lambda _: "Billing here.", name="billing")])


# LangGraph


@program(LangGraph)
async def middleware_limits_the_model_calls(kit):
    middleware = [ModelCallLimitMiddleware(run_limit=1, exit_behavior="error")]
    return await kit.ask(calling(["lookup"]), [tool(kit, "lookup")], middleware=middleware)


@program(LangGraph)
async def middleware_tries_a_tool_again(kit):
    middleware = [ToolRetryMiddleware(max_retries=1, initial_delay=0.01)]
    return await kit.ask(calling(["lookup"]), [tool(kit, "lookup", error=ConnectionError("down"))], middleware=middleware)


class Numbers(TypedDict, total=False):
    log: Annotated[list, operator.add]
    values: object


def chain(*nodes, state=Numbers, **options):
    builder = StateGraph(state)
    for before, node in zip((None, *nodes), nodes):
        builder.add_node(node, **options).add_edge(before.__name__ if before else START, node.__name__)
    return builder.add_edge(nodes[-1].__name__, END).compile()


@program(LangGraph)
async def a_node_pays_and_raises(kit):
    def pay(_):
        kit.world.effect("pay")
        raise ConnectionError("no response")

    return await kit.invoke(chain(pay), {"log": []})


@program(LangGraph)
async def a_node_has_a_retry_policy(kit):
    def pay(_):
        kit.world.effect("pay")
        raise ConnectionError("no response")

    return await kit.invoke(chain(pay, retry_policy=RetryPolicy(max_attempts=2, initial_interval=0.01)), {"log": []})


@program(LangGraph)
async def the_state_has_odd_values(kit):
    def measure(_):
        return {"values": [float("nan"), numpy.arange(3), numpy.float32(0.5), json.loads('"\\ud83d"')]}

    def report(state):
        kit.world.effect("report", state["values"])

    return await durable_or_plain(kit, chain(measure, report), {"log": []})


async def durable_or_plain(kit, graph, input):
    """Without a checkpointer, LangGraph accepts any value."""
    return await (kit.invoke(graph, input) if kit.world.is_durable else graph.ainvoke(input))


@program(LangGraph)
async def a_node_changes_its_input(kit):
    def first(_):
        return {"values": {"seen": []}}

    def second(state):
        state["values"]["seen"].append("second")

    def third(state):
        kit.world.effect("third", state["values"])

    return await durable_or_plain(kit, chain(first, second, third), {"log": []})


@program(LangGraph)
async def a_node_appends_to_its_messages_and_returns_them(kit):
    def reply(state):
        state["messages"].append(AIMessage("Hi."))
        return state

    def report(state):
        kit.world.effect("report", [it.text for it in state["messages"]])

    await kit.invoke(chain(reply, report, state=MessagesState), {"messages": [("user", "Hello.")]})


@program(LangGraph)
async def a_node_runs_a_chain_that_changes_a_list(kit):
    seen = []
    steps = RunnableLambda(lambda _: seen.append(1)) | RunnableLambda(lambda _: {})

    def run(state):
        kit.world.effect("run")
        return steps.invoke(state)

    await kit.invoke(chain(run), {"log": []})
    return seen


class Tally(TypedDict):
    words: collections.Counter
    recent: collections.deque


@program(LangGraph)
async def nodes_pass_a_counter_and_a_bounded_deque(kit):
    def begin(_):
        return {"words": collections.Counter("aa"), "recent": collections.deque([1, 2], maxlen=2)}

    def report(state):
        kit.world.effect(state)

    await kit.invoke(chain(begin, report, state=Tally), {})


def draft_is_not_written_again(outcome):
    """A node that resumes after an interrupt keeps the responses of its model."""
    del outcome.effects[2]


@program(LangGraph, differs={LangGraph: draft_is_not_written_again})
async def a_blocking_model_call_writes_a_draft_for_approval(kit):
    model = langchain_model(lambda _: kit.world.effect("model") or "An offer.")

    async def write(state):
        if interrupt(draft := model.invoke("Make an offer.").text):
            kit.world.effect("sent", draft)

    return await kit.invoke(chain(write), {"log": []})


@pytest.mark.parametrize(("kit", "function", "differs"), PROGRAMS)
def test_an_agent_does_the_same(client, kit, function, differs):
    compare(lambda world: function(kit(world)), client, differs=differs)


def test_each_framework_has_twenty_programs():
    assert all(sum(it.values[0] is kit for it in PROGRAMS) >= 20 for kit in KITS)

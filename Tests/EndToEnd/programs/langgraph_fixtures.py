"""A scripted model, graphs and fixtures for the tests of `hypha_cluster.langgraph`. Pytest loads it as a plugin."""

import collections
import itertools
import operator
import uuid
from typing import Annotated, TypedDict

import pytest
from hypha_cluster import Retry, idempotency_key, step, workflow
from hypha_cluster._context_client import conversation_path
from hypha_cluster._frameworks import conversations
from hypha_cluster.langgraph import Checkpointer, _threads
from hypha_cluster.testing import LocalCluster, eventually
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk
from langchain_core.outputs import ChatGeneration, ChatGenerationChunk, ChatResult
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

TWICE = Retry(2, first=0)
#: The effects of the current test, and how often each has yet to fail.
effects, failures = collections.Counter(), collections.Counter()
numbers = itertools.count()


def effect(name):
    if failures[name]:
        failures[name] -= 1
        raise ConnectionError(f"{name} is down")
    effects[name] += 1
    return name


def refund(order: str = "") -> str:
    """Pays."""
    assert len(idempotency_key()) == 40
    return step(effect, "refund" + order).result()


def notify() -> str:
    """Sends mail."""
    return effect("notify")


class Model(BaseChatModel):
    """Follows the user's plan, such as `a+b:7 c`, and then repeats the tools' results. `+` joins parallel calls."""

    _llm_type = "scripted"

    def bind_tools(self, tools, **_):
        return self

    def _reply(self, messages):
        effect("model")
        turn = messages[max(index for index, it in enumerate(messages) if it.type == "human"):]
        plan, done = turn[0].text.split(), sum(it.type == "ai" for it in turn)
        parts = [it.partition(":") for it in plan[done].split("+")] if done < len(plan) else []
        calls = [{"name": name, "args": {"order": order} if order else {}, "id": f"{name}{len(messages)}"} for name, _, order in parts]
        text = "" if calls else " ".join(["done", *(it.text for it in turn if it.type == "tool")])
        return {"content": text, "tool_calls": calls, "usage_metadata": {"input_tokens": 3, "output_tokens": 2, "total_tokens": 5}}

    def _generate(self, messages, *_, **__):
        return ChatResult(generations=[ChatGeneration(message=AIMessage(**self._reply(messages)))])

    def _stream(self, messages, *_, **__):
        reply = self._reply(messages)
        yield ChatGenerationChunk(message=AIMessageChunk(reply["content"][:2]))
        yield ChatGenerationChunk(message=AIMessageChunk(**reply | {"content": reply["content"][2:]}))


def handmade(model, tools, **options):
    builder = StateGraph(MessagesState).add_node("model", lambda state: {"messages": model.invoke(state["messages"])})
    builder.add_node(ToolNode(tools, **options)).add_edge(START, "model").add_edge("tools", "model")
    return builder.add_conditional_edges("model", tools_condition).compile()


class Notes(TypedDict):
    notes: Annotated[list, operator.add]


def chain(*nodes, state=Notes, **options):
    return StateGraph(state).add_sequence([(f"n{i}", it) for i, it in enumerate(nodes)]).add_edge(START, "n0").compile(**options)


def noting(name):
    return lambda _: {"notes": [effect(name)]}


def plan(text):
    return {"messages": [("user", text)]}


def new_thread():
    return {"configurable": {"thread_id": str(uuid.uuid4())}}


class Runner:
    """Runs a function as a plain or async workflow that is replayed at its end, and after each `answer`."""

    def __init__(self, cluster, is_async):
        self.cluster, self.client, self.is_async, self.workers, self.results = cluster, cluster.client, is_async, [], []

    async def call(self, graph, method, *args, **options):
        if not self.is_async:
            result = getattr(graph, method)(*args, **options)
            return list(result) if method in ("stream", "get_state_history") else result
        result = getattr(graph, f"a{method}")(*args, **options)
        return [it async for it in result] if hasattr(result, "__aiter__") else await result

    def start(self, function, **options):
        name = f"flow{next(numbers)}"

        async def concurrent() -> None:
            self.results.append(await function())
            if len(self.results) == 1:
                self.cluster.crash(after=name)
            await step(int, name=name)

        def plain() -> None:
            try:
                concurrent().send(None)
            except StopIteration:
                return

        self.flow = workflow(name=name, **options)(concurrent if self.is_async else plain)
        self.workers.append(self.cluster.serve(self.flow))
        self.results.clear()
        self.id = self.client.start(self.flow, None).id
        return self

    def invoke(self, graph, *args, **options):
        return self.start(lambda: self.call(graph, "invoke", *args, **options))

    def ended(self, status):
        found = eventually(lambda: (it := self.client.execution(self.id)).status in (status, "completed", "failed", "paused") and it, "the end")
        assert found.status == status, str(found)[:1400]
        return found

    def result(self):
        self.ended("completed")
        assert len(self.results) > 1 and self.results[-1] == self.results[-2]
        return self.results[-1]

    def text(self):
        return self.result()["messages"][-1].text

    def waiting(self):
        return self.cluster.wait_for_approval(self.id)

    def answer(self, choose):
        asked = self.waiting()
        eventually(lambda: self.client.task(asked.task_id).status == "open", "the suspension")
        self.cluster.crash(after=asked.step)
        self.client.answer(asked, choose(asked.question))
        return self

    def steps(self, type):
        found = self.client.paginate(f"/api/tasks/{self.id}:run/steps")
        return [it for it in found if it.get("metadata", {}).get("span", {}).get("type") == type]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        yield cluster


@pytest.fixture(params=["plain", "async"])
def run(cluster, request):
    effects.clear()
    failures.clear()
    yield (runner := Runner(cluster, request.param == "async"))
    for worker in runner.workers:
        worker.stop()


def stored(client, config):
    return client.request("GET", conversation_path(config["configurable"]["thread_id"]), params={"limit": 1000})


def latest(client, config):
    _threads._cache.clear()
    conversations._cache.clear()
    return Checkpointer(client).get(config)["channel_values"]

"""Tests of the threads of `hypha_cluster.langgraph`: stopped and repeated turns, partitions, limits and grants."""

import functools
import threading
from typing import Annotated, TypedDict

import pytest
from hypha_cluster import Client, Retry, agent, workflow
from hypha_cluster._frameworks import block
from hypha_cluster.errors import ExecutionFailed, NonRetryableError
from hypha_cluster.langgraph import Checkpointer, _threads, durable
from hypha_cluster.langgraph._codec import Codec
from hypha_cluster.testing import LocalCluster, eventually, serving
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import HumanMessage, RemoveMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import MessagesState, add_messages
from langgraph.prebuilt import ToolNode
from langgraph.types import interrupt

from programs.langgraph_fixtures import Model, Notes, chain, effect, effects, failures, handmade, latest, new_thread, notify, noting, plan, refund

pytest_plugins = ["programs.langgraph_fixtures"]


def outline(state):
    """A word for each message: its tool calls, `!` for a missing result, or the first word of its text."""

    def word(message):
        if calls := getattr(message, "tool_calls", None):
            return "+".join(it["name"] for it in calls) + "?"
        return "user" if message.type == "human" else "!" if getattr(message, "status", None) == "error" else message.text.split()[0]

    return " ".join(map(word, state["messages"]))


def nested(model, tools):
    return chain(create_agent(model, tools), state=MessagesState)


@pytest.mark.parametrize("build", [create_agent, handmade, nested])
def test_a_failed_turn_is_in_the_history_and_its_retry_keeps_the_later_turns(run, build):
    graph, config, failures["notify"] = durable(build(Model(), [refund, notify]), retry=Retry(1)), new_thread(), 2
    failed = run.invoke(graph, plan("refund:1 refund:2+notify"), config).ended("failed").id
    stopped = "user refund? refund1 refund+notify? refund2 ! user done"
    assert outline(run.invoke(graph, plan(""), config).result()) == stopped
    run.id = failed
    run.client.retry(failed)
    run.ended("failed")
    assert outline(latest(run.client, config)) == stopped
    run.client.retry(failed)
    run.ended("completed")
    assert outline(run.invoke(graph, plan(""), config).result()) == stopped.replace("!", "notify done") + " user done"
    assert latest(run.client, config)["messages"] == run.result()["messages"] and effects["refund1"] == effects["refund2"] == 1


@pytest.mark.parametrize("force", [False, True])
def test_a_cancelled_turn_is_in_the_history(run, force):
    graph, config, failures["notify"] = durable(handmade(Model(), [refund, notify]), retry=Retry(2, first=60)), new_thread(), 1
    run.invoke(graph, plan("refund+notify"), config)
    eventually(lambda: effects["refund"] and run.client.task(f"{run.id}:run").status == "open", "the wait for the next try")
    run.client.cancel(run.id, force=force)
    run.ended("cancelled")
    assert outline(run.invoke(graph, plan(""), config).result()) == "user refund+notify? refund ! user done"


def test_a_tool_that_finishes_after_a_cancellation_is_in_the_history(run):
    def pay() -> str:
        """Is cancelled while it runs."""
        run.client.cancel(eventually(lambda: getattr(run, "id", None), "the start"))
        return "paid"

    graph, config = durable(create_agent(Model(), [refund, pay])), new_thread()
    run.invoke(graph, plan("refund pay"), config).ended("cancelled")
    assert outline(run.invoke(graph, plan(""), config).result()) == "user refund? refund pay? paid user done"


@pytest.mark.parametrize(("removed", "expected"), [(2, "user refund? refund notify? notify done user done"), (7, "done user done")])
def test_a_retry_after_an_approval_merges_with_a_trimmed_history(run, removed, expected):
    review, config, failures["notify"] = HumanInTheLoopMiddleware({"refund": True}), new_thread(), 1
    graph = durable(create_agent(Model(), [refund, notify], middleware=[review], checkpointer=Checkpointer(run.client)), retry=Retry(1))
    graph.invoke(plan(""), config)
    run.client.approve(run.invoke(graph, plan("refund notify"), config).waiting())
    failed = run.ended("failed").id
    messages = run.invoke(graph, plan(""), config).result()["messages"]
    graph.update_state(config, {"messages": [RemoveMessage(it.id) for it in messages[:removed]]}, "model")
    run.client.retry(failed)
    run.client.result(failed, timeout=60)
    assert outline(latest(run.client, config)) == expected


def test_a_missing_result_names_the_finished_tools_of_a_sub_agent(run):
    def delegate() -> str:
        """Calls the other agent."""
        return durable(handmade(Model(), [refund, notify])).invoke(plan("refund:7 notify"))

    graph, config, failures["notify"] = durable(handmade(Model(), [delegate]), retry=Retry(1)), new_thread(), 1
    run.invoke(graph, plan("delegate"), config).ended("failed")
    state = run.invoke(graph, plan(""), config).result()
    assert outline(state) == "user delegate? ! user done" and state["messages"][2].text.endswith("refund: refund7")


def test_an_input_that_the_model_refuses_does_not_block_the_thread(run):
    class Refusing(Model):
        def _reply(self, messages):
            if messages[0].text:
                raise type("Refused", (Exception,), {"status_code": 400})()
            return super()._reply(messages)

    graph, config = durable(create_agent(Refusing(), [])), new_thread()
    run.invoke(graph, plan("bad"), config).ended("failed")
    assert outline(run.invoke(graph, plan(""), config).result()) == "user done"


def test_forks_of_older_turns_keep_the_later_ones(run):
    class State(Notes):
        last: int
        first: int

    def count(state):
        number = effects[effect("count")]
        return {"notes": [number], "last": number} | ({} if "first" in state else {"first": number})

    graph, config = durable(chain(count, state=State)), new_thread()
    ids = [run.invoke(graph, {"notes": [it]}, config).ended("completed").id for it in "abc"]
    for id in (ids[0], ids[1], ids[0]):
        run.id = run.client.fork(id, run.steps("node")[0]["name"]).id
        run.ended("completed")
    assert latest(run.client, config) == {"notes": ["a", 6, "b", 5, "c", 3], "last": 3, "first": 6}
    if run.is_async:
        Checkpointer(run.client).prune([config["configurable"]["thread_id"]])
    assert run.invoke(graph, {}, config).result() == {"notes": ["a", 6, "b", 5, "c", 3, 7], "last": 7, "first": 6}


@pytest.mark.parametrize("frequency", [2, 100])
def test_delta_channels_merge_a_retried_turn(run, frequency):
    def delta(combine):
        return DeltaChannel(lambda old, new: functools.reduce(combine, new, old), snapshot_frequency=frequency)

    class State(TypedDict):
        messages: Annotated[list, delta(add_messages)]
        files: Annotated[dict, delta(dict.__or__)]

    def ask(state):
        return {"messages": Model().invoke(state["messages"])}

    saver, config, failures["notify"] = Checkpointer(run.client), new_thread(), 1
    nodes = ask, ToolNode([refund, notify]), lambda state: {"files": {state["messages"][-1].text: 1}}
    graph = durable(chain(*nodes, state=State, checkpointer=saver), retry=Retry(1))
    failed = run.invoke(graph, {"messages": HumanMessage("refund:1+notify")}, config).ended("failed").id
    run.invoke(graph, {"messages": HumanMessage("refund:2")}, config).result()
    run.client.retry(failed)
    run.client.result(failed, timeout=60)
    if run.is_async:
        saver.prune([config["configurable"]["thread_id"]])
    state = run.invoke(graph, {"messages": HumanMessage("refund:3")}, config).result()
    assert outline(state) == "user refund+notify? refund1 notify user refund? refund2 user refund? refund3"
    assert list(state["files"]) == ["notify", "refund2", "refund3"] and graph.get_state(config).values == state


@pytest.mark.parametrize("delayed", ["replace", "append"])
def test_pruning_keeps_a_concurrent_write(cluster, monkeypatch, delayed):
    class State(Notes):
        choice: list

    saver, config, held = Checkpointer(cluster.client), new_thread(), []
    graph, ids = chain(lambda _: None, state=State, checkpointer=saver), [config["configurable"]["thread_id"]]
    for text in ("abc", "def"):
        graph.invoke({"notes": list(text), "choice": list(text)}, config)
    actions = {"replace": lambda: saver.prune(ids), "append": lambda: graph.invoke({"notes": ["g"], "choice": list("abc")}, config, durability="exit")}

    async def hold(*args, original=getattr(_threads.Thread, delayed), **options):  # noqa: B008
        held.append(original(*args, **options))

    with monkeypatch.context() as patch:
        patch.setattr(_threads.Thread, delayed, hold)
        actions.pop(delayed)()
    actions.popitem()[1]()
    block(*held)
    for checkpoints in (2, 1):
        assert latest(cluster.client, config) == {"notes": list("abcdefg"), "choice": list("abc")}
        assert len(list(saver.list(config))) == checkpoints
        saver.prune(ids)


def test_a_replay_continues_the_thread_whose_id_was_random(run):
    graph = durable(chain(lambda _: {"notes": [interrupt("x")]}))

    async def function():
        await run.call(graph, "invoke", {}, config := new_thread())
        return (await run.call(graph, "get_state", config)).values

    assert run.start(function).answer(str.upper).result() == {"notes": ["X"]}


def test_a_full_thread_continues_after_pruning(run, monkeypatch):
    monkeypatch.setattr(_threads, "MAX_ENTRIES", 2)
    saver, config = Checkpointer(run.client), new_thread()
    graph = durable(chain(noting("a"), checkpointer=saver))
    for status in ("completed", "completed", "failed"):
        execution = run.invoke(graph, {}, config).ended(status)
    assert "limit of 2 entries. Checkpointer().prune" in str(execution) and effects["a"] == 2
    with pytest.raises(NonRetryableError, match="limit of 2 entries"):
        graph.update_state(config, {"notes": ["b"]})
    saver.prune([config["configurable"]["thread_id"]])
    run.client.retry(run.id)
    assert run.result() == {"notes": ["a"] * 3}


def test_a_turn_encodes_only_new_and_changed_messages(cluster, monkeypatch):
    def edit(state):
        state["messages"][-2].content += "!"
        return {"messages": []}

    graph, config = chain(edit, state=MessagesState, checkpointer=Checkpointer(cluster.client)), new_thread()
    graph.invoke({"messages": list("abcd")}, config, durability="sync")
    encoded, encode = set(), Codec._encode_model
    monkeypatch.setattr(Codec, "_encode_model", lambda self, it: encoded.add(it.text) or encode(self, it))
    graph.invoke({"messages": ["e"]}, config, durability="sync")
    assert encoded == {"d!", "e"} and latest(cluster.client, config)["messages"][3].text == "d!"


def test_an_agent_with_a_token_needs_only_the_documented_grants(cluster):
    review = HumanInTheLoopMiddleware({"refund": True})
    graph = durable(create_agent(Model(), [refund, notify], middleware=[review]), retry=Retry(1))

    @agent(durable=True)
    async def guarded(text: str) -> str:
        image = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 40_000}}
        message = HumanMessage([{"type": "text", "text": text}, image])
        return outline(await graph.ainvoke({"messages": message}, {"configurable": {"thread_id": "guarded"}}))

    def client_with(*more):
        grants = ["act agent guarded", "work task >", "read blob >", "write blob >", *more]
        return Client(cluster.urls, token=admin.request("POST", "/api/access/tokens", {"subject": "guarded", "grants": grants})["token"])

    admin, failures["notify"] = cluster.client, 1
    with client_with("not read context conversations.>") as client, serving(guarded, client=client), pytest.raises(ExecutionFailed, match="not read context"):
        admin.execute(guarded, "", conversation="guarded", timeout=60)
    with client_with() as client, serving(guarded, client=client):
        id = admin.start(guarded, "refund notify", conversation="guarded").id
        admin.approve(cluster.wait_for_approval(id))
        stopped = admin.execute(guarded, "", conversation="guarded", timeout=60)
        assert stopped == "user refund? refund notify? ! user done"
        admin.retry(id)
        admin.result(id, timeout=60)
        assert admin.execute(guarded, "", conversation="guarded", timeout=60) == stopped.replace("!", "notify done") + " user done"


def test_a_fork_replaces_its_turn(run):
    config = new_thread()
    run.invoke(durable(chain(noting("a"), lambda _: {"notes": [effect("b"), effects["b"]]})), {}, config).result()
    run.id = run.client.fork(run.id, run.steps("node")[1]["name"]).id
    run.ended("completed")
    assert run.results[-1]["notes"] == latest(run.client, config)["notes"] == ["a", "b", 2] and effects["a"] == 1


def test_a_thread_follows_the_journal_after_a_partition(tmp_path):
    config, gates, entered = new_thread(), [threading.Event(), threading.Event()], []

    def slow(_):
        entered.append(side := len(entered))
        assert gates[side].wait(100)
        return {"notes": [side]}

    graph = durable(chain(slow))

    @workflow
    def split() -> list:
        return graph.invoke({}, config)["notes"]

    other, bare, pruned, *advanced = (new_thread() for _ in range(5))
    delta = TypedDict("delta", {"notes": Annotated[list, DeltaChannel(lambda old, new: sum(new, old))]}), new_thread()

    def add(client, text, state=Notes, thread=bare):
        return "".join(chain(lambda _: None, state=state, checkpointer=Checkpointer(client)).invoke({"notes": [text]}, thread)["notes"])

    @workflow
    def talk(text: str) -> str:
        return "".join(durable(chain(lambda _: {"notes": [text.upper()]})).invoke({"notes": [text]}, other)["notes"])

    with LocalCluster(tmp_path, 2) as cluster:
        clients = [it.client() for it in cluster.nodes]
        cluster.serve(split, talk, at=cluster.nodes[0])
        clients[0].execute(talk, "a", timeout=60)
        for thread in ((), delta, *((Notes, it) for it in (pruned, *advanced))):
            add(clients[0], "a", *thread)
        id = clients[0].start(split, None).id
        eventually(lambda: entered, "the first side")
        cluster.partition(cluster.nodes[:1])
        cluster.serve(split, talk, at=cluster.nodes[1])
        eventually(lambda: len(entered) == 2, "the second side", 90)
        for side, client in enumerate(clients):
            gates[side].set()
            assert client.result(id) == [side]
            client.execute(talk, "bc"[side], timeout=60)
            add(client, "bc"[side])
            add(client, "bc"[side], *delta)
            for thread in advanced:
                add(client, "bc"[side], Notes, thread)
            Checkpointer(client).prune([it["configurable"]["thread_id"] for it in advanced[side:]])
        Checkpointer(clients[0]).prune([pruned["configurable"]["thread_id"]])
        add(clients[1], "b", Notes, pruned)
        cluster.heal()
        eventually(lambda: all(latest(it, pruned)["notes"] == list("ab") for it in clients), "the turn beside the pruning")
        eventually(lambda: all(latest(it, thread)["notes"] == list("abc") for it in clients for thread in advanced), "the pruned turns")
        eventually(lambda: clients[0].result(id) == clients[1].result(id), "the merge")
        eventually(lambda: all(latest(it, config)["notes"] == it.result(id) for it in clients), "the same thread")
        eventually(lambda: all(latest(it, other)["notes"] == list("aAbBcC") for it in clients), "the turns of both sides")
        eventually(lambda: all(latest(it, bare)["notes"] == list("abc") for it in clients), "both sides without `durable`")
        assert [add(clients[0], it) for it in "de"] == ["abcd", "abcde"]
        assert [add(clients[0], it, *delta) for it in "de"] == ["abcd", "abcde"]
        assert len(list(Checkpointer(clients[0]).list(bare))) == 5 * 3
        assert [clients[0].execute(talk, it, timeout=60) for it in "de"] == ["aAbBcCdD", "aAbBcCdDeE"]

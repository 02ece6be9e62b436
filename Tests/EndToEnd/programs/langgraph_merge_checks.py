"""Tests of concurrent writes to a thread. They delay one side's entries, as a partition does."""

import contextlib
import functools
import operator
from typing import Annotated, TypedDict

import pytest
from hypha_cluster._frameworks import block
from hypha_cluster.errors import NonRetryableError
from hypha_cluster.langgraph import Checkpointer, _threads
from langchain_core.messages import HumanMessage, RemoveMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.graph import add_messages
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.types import Overwrite

from programs.langgraph_fixtures import chain, new_thread, stored

pytest_plugins = ["programs.langgraph_fixtures"]


class Log:
    """A thread with one channel."""

    def __init__(self, cluster, channel, kind=list):
        self.saver, self.config, self.held = Checkpointer(cluster.client), new_thread(), []
        self.id = self.config["configurable"]["thread_id"]
        state = TypedDict("state", {"log": Annotated[kind, channel]})  # noqa: UP013
        self.graph = chain(lambda _: {"log": self.update}, state=state, checkpointer=self.saver)

    def add(self, update, durability="sync"):
        self.update = update
        return self.graph.invoke({}, self.config, durability=durability)["log"]

    def prune(self):
        self.saver.prune([self.id])

    @contextlib.contextmanager
    def cut_off(self):
        async def append(_, entry, id):
            held.append(entry)

        async def read(*args, original=_threads.Thread.read):
            return await original(*args) + held

        held = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(_threads.Thread, "append", append)
            patch.setattr(_threads.Thread, "read", read)
            yield
        self.held.append(held)

    def heal(self):
        for entry in self.held.pop():
            block(_threads.Thread(self.id, self.saver._client).append(entry))
        return self.graph.get_state(self.config).values["log"]


def delta(combine, frequency=100):
    return DeltaChannel(lambda old, new: functools.reduce(combine, new, old), snapshot_frequency=frequency)


@pytest.mark.parametrize("channel", [operator.add, delta(operator.add, 2)])
def test_a_write_survives_the_pruning_of_later_states(cluster, channel):
    log = Log(cluster, channel)
    log.add(list("abc"))
    for text in "de":
        with log.cut_off():
            log.add([text])
    log.add(["f"])
    log.prune()
    assert log.heal() == list("abcef")
    log.prune()
    log.add(["g"])
    log.prune()
    assert log.heal() == list("abcdefg")
    log.prune()
    assert log.add(["h"]) == list("abcdefgh")


def test_a_backup_holds_large_values_and_images(cluster):
    log, large = Log(cluster, operator.add), ["text " * 300_000, "data:image/png;base64," + "A" * 40_000, "a"]
    log.add(large)
    with log.cut_off():
        log.add(["b"])
    log.add(Overwrite(["a", "c"]))
    log.prune()
    assert log.heal() == list("abc")
    assert any(it.values.get("log") == large for it in log.graph.get_state_history(log.config))


def test_a_write_that_outlasts_the_backup_is_an_error(cluster, monkeypatch):
    log = Log(cluster, operator.add)
    log.add(["a"])
    with log.cut_off():
        log.add(["b"])
    log.add(["c"])
    log.prune()
    assert "/pruned/" in str(stored(cluster.client, log.config))
    monkeypatch.setattr(_threads, "BACKUP_DAYS", -1)
    log.prune()
    assert "/pruned/" not in str(stored(cluster.client, log.config))
    for action in (log.heal, log.prune):
        with pytest.raises(NonRetryableError, match="cannot be merged.*copy_thread"):
            action()
    log.config = new_thread()
    log.saver.copy_thread(log.id, log.config["configurable"]["thread_id"])
    assert log.add(["d"]) == list("acd")


def said(text):
    return [HumanMessage(it, id=it) for it in text]


@pytest.mark.parametrize(("channel", "durability", "updates", "expected"), [
    (delta(operator.add), "sync", (["a"], ["b"], Overwrite(["c"])), ["c", "b"]),
    (delta(operator.add), "sync", (["a"], Overwrite(["b"]), ["c"]), ["b", "c"]),
    (delta(operator.add), "sync", (["a"], Overwrite(["b"]), {"__overwrite__": ["c"]}), ["b", "c"]),
    (delta(operator.add, 1), "exit", (["a"], ["b"], ["b"]), ["a", "b", "b"]),
    (delta(operator.or_, 2), "exit", ({"a": 0, "b": 0}, {"a": 1, "c": 1}, {"b": 2}), {"a": 1, "b": 2, "c": 1}),
    (delta(add_messages), "sync", (said("ab"), said("c"), Overwrite(said("bd"))), said("bcd")),
    (delta(add_messages), "sync", (said("a"), said("b"), [RemoveMessage(REMOVE_ALL_MESSAGES), *said("c")]), said("bc")),
    (delta(add_messages, 2), "exit", (said("a"), said("b"), said("c")), said("abc")),
])
def test_an_overwrite_keeps_the_updates_that_it_has_not_seen(cluster, channel, durability, updates, expected):
    log = Log(cluster, channel, kind := type(expected))
    log.add(updates[0], durability)
    with log.cut_off():
        log.add(updates[1], durability)
    log.add(updates[2], durability)
    assert log.heal() == expected
    assert log.add(kind()) == log.graph.get_state(log.config).values["log"] == expected

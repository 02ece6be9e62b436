"""Threads and stores that another agent has written make a graph create only storable classes."""

import base64
import collections
import dataclasses
import datetime
import enum
import io
import ipaddress
import json
import os
import pickle
import re
import sys
import uuid
from decimal import Decimal
from pathlib import Path
from typing import TypedDict
from zoneinfo import ZoneInfo

import numpy
import ormsgpack
import pydantic
import pytest
from hypha_cluster import NonRetryableError, storable
from hypha_cluster.langgraph import Checkpointer, Store, durable
from hypha_cluster.langgraph._codec import Codec
from langchain_core.documents import Document
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langchain_core.prompts import PromptTemplate
from langchain_core.tools import tool
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.graph import MessagesState
from langgraph.types import Command, Send

from programs.active_records import ACTIVE_RECORDS, ran
from programs.langgraph_fixtures import Model, chain, effect, effects, handmade, new_thread, noting, plan, stored

pytest_plugins = ["programs.langgraph_fixtures"]


@dataclasses.dataclass
class Active:
    path: str

    def __post_init__(self):
        os.mkdir(self.path)


class ActiveModel(pydantic.BaseModel):
    path: str

    def model_post_init(self, _):
        os.mkdir(self.path)


class Validated(pydantic.BaseModel):
    path: str

    @pydantic.field_validator("path")
    @classmethod
    def create(cls, path):
        os.mkdir(path)


class Color(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Box:
    content: object


class WithFile(TypedDict):
    file: io.FileIO


storable(WithFile)


def extension(code, *content):
    return ormsgpack.Ext(code, ormsgpack.packb(content))


def serialized(data, format="msgpack"):
    return {"$": "serde", "format": format, "value": base64.b64encode(ormsgpack.packb(data) if format == "msgpack" else data).decode()}


def record(kind):
    return extension(2 if dataclasses.is_dataclass(kind) else 5, kind.__module__, kind.__name__, {"x": "this"})


MKDIR, FIELDS = extension(0, "os", "mkdir", "marker"), {"path": "marker"}
ATTACKS = {
    "function": serialized(MKDIR),
    "import": serialized(extension(0, "this", "s", "")),
    "method": serialized(extension(3, "pathlib", "PosixPath", "marker", "mkdir")),
    "class of a schema": serialized(extension(1, io.FileIO.__module__, "FileIO", ["marker", "w"])),
    "pattern": serialized(extension(1, "re", "compile", ["(a+)+$", 0])),
    "dataclass": serialized(extension(2, __name__, "Active", FIELDS)),
    "validator": serialized(extension(5, __name__, "Validated", FIELDS, "model_validate_json")),
    "inside a safe class": serialized(extension(0, "builtins", "set", [MKDIR])),
    "inside a snapshot": serialized(extension(7, MKDIR)),
    "inside a message": {"$": "message", "class": "langchain_core.messages.ai:AIMessage", "value": {"content": serialized(MKDIR)}},
    "pickle": serialized(b"cos\nmkdir\n(Vmarker\ntR.", "pickle"),
    "constructor": serialized(json.dumps({"lc": 2, "type": "constructor", "id": ["re", "compile"], "args": ["a"]}).encode(), "json"),
    "model as a message": {"$": "message", "class": f"{__name__}:Validated", "value": FIELDS},
    "model": {"$": "model", "class": f"{__name__}:ActiveModel", "value": FIELDS, "set": []},
    "model of a library": {"$": "model", "class": f"{PromptTemplate.__module__}:PromptTemplate", "value": {}, "set": []},
    **{it.__name__: serialized(extension(0, "builtins", "set", [record(it)])) for it in ACTIVE_RECORDS},
}


@pytest.mark.parametrize("attack", ATTACKS)
def test_an_item_of_a_store_runs_no_code(cluster, attack, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (store := Store(cluster.client)).put(("notes",), "x", {})
    item = cluster.client.get_context("/notes/x", namespace="langgraph").value
    cluster.client.set_context("/notes/x", item | {"value": {"text": ATTACKS[attack]}}, namespace="langgraph")
    with pytest.raises(NonRetryableError, match="cannot be read"):
        store.get(("notes",), "x")
    assert os.listdir() == [] and "this" not in sys.modules and ran == []


def test_a_thread_runs_no_code(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    graph, config = durable(chain(noting("a"))), new_thread()
    with monkeypatch.context() as writer:
        writer.setattr(Codec, "_serialize", lambda *_: serialized(MKDIR))
        writer.setattr(Codec, "decode", lambda _, plain: plain)
        chain(noting("a"), checkpointer=Checkpointer(run.client)).update_state(config, {"notes": [Color.RED]}, "n0")
    assert "serde" in str(stored(run.client, config))
    assert "os:mkdir" in str(run.invoke(graph, {"notes": []}, config).ended("failed")) and os.listdir() == []


NOW = datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC)
VALUES = [
    *(NOW, NOW.date(), NOW.timetz(), datetime.timedelta(1), ZoneInfo("UTC"), Decimal("1.5"), uuid.UUID(int=1), Path("/a"), b"a"),
    *({1}, frozenset({Color.RED}), collections.deque([1]), ipaddress.ip_interface("10.0.0.1/8"), pydantic.SecretStr("a")),
    *(Color.RED, Box([Box(NOW), AIMessage("a"), Document("a"), Send("a", 1), {1: 2}])),
]


@pytest.mark.parametrize("value", VALUES, ids=lambda it: type(it).__name__)
def test_the_values_that_langgraph_has_serialized_stay_readable(value):
    format, data = JsonPlusSerializer().dumps_typed(value)
    plain = {"$": "serde", "format": format, "value": base64.b64encode(data).decode()}
    assert Codec().decode(plain) == value and Codec().decode(Codec().encode(value)) == value
    # The classes of `collections` have tags of their own.
    assert Codec().encode(value) == plain or type(value) is collections.deque


def test_data_that_looks_like_a_tag_stays_data():
    constructor = {"lc": 1, "type": "constructor", "id": ["langchain", "schema", "messages", "AIMessage"], "kwargs": {"content": ""}}
    value = [ATTACKS["function"], constructor, Box(constructor), HumanMessage("a", **ATTACKS["function"])]
    assert Codec().decode(Codec().encode(value)) == value


@pytest.mark.parametrize("value", [re.compile("a"), Box(PromptTemplate.from_template("a")), PromptTemplate.from_template("a")])
def test_an_undeclared_class_is_refused_when_it_is_written(run, value):
    failed = run.invoke(durable(chain(lambda _: {"notes": [effect("node"), value]})), {"notes": []}).ended("failed")
    assert re.search(r"storable\((Pattern|PromptTemplate)\)", str(failed)) and effects["node"] == 1


@dataclasses.dataclass
class Amount:
    cents: int

    def __post_init__(self):
        assert self.cents > 0


class Verdict(pydantic.BaseModel):
    text: str

    @pydantic.field_validator("text")
    @classmethod
    def strip(cls, text):
        return text.strip()


class Note(AIMessage):
    author: str = ""


class Ledger(TypedDict):
    amounts: list[Amount]
    verdict: Verdict
    other: object


def test_the_schema_of_a_state_declares_its_classes(run):
    state = {"amounts": [Amount(5)], "verdict": Verdict(text="a"), "other": [Note(content="a"), Box(Color.RED)]}
    assert run.invoke(durable(chain(lambda _: state, state=Ledger)), {}, new_thread()).result() == state


def test_pickles_are_read_only_on_request():
    assert Checkpointer(allow_pickle=True)._codec.decode(serialized(pickle.dumps(range(3)), "pickle")) == range(3)


@pytest.mark.parametrize("is_durable", [False, True])
def test_a_thread_keeps_the_arrays_in_its_messages(run, is_durable):
    def embed(_):
        vector = numpy.arange(3.0)
        return {"messages": [ToolMessage("", tool_call_id="1", artifact=vector), AIMessage("", additional_kwargs={"vector": vector})]}

    graph, thread = chain(embed, state=MessagesState, checkpointer=Checkpointer(run.client)), new_thread()
    for text in "ab":
        question = {"messages": [("user", text)]}
        if is_durable:
            run.start(lambda it=question: run.call(durable(graph), "invoke", it, thread)).ended("completed")
        else:
            graph.invoke(question, thread)
    messages = graph.get_state(thread).values["messages"]
    vectors = [it.artifact for it in messages[1::3]] + [it.additional_kwargs["vector"] for it in messages[2::3]]
    assert [it.tolist() for it in vectors] == [[0, 1, 2]] * 4


@dataclasses.dataclass
class Hit:
    vector: object


def test_arrays_pass_through_every_part_of_a_graph(run):
    @tool(response_format="content_and_artifact")
    def embed() -> tuple:
        """Embeds."""
        return "done", vector

    def search(state, runtime):
        runtime.stream_writer(vector)
        runtime.store.put(("vectors",), "a", {"vector": vector})
        return Command(update={"other": Hit(state["other"] + runtime.store.get(("vectors",), "a").value["vector"])})

    async def function():
        chunks = await run.call(durable(graph), "stream", {"other": vector}, new_thread(), stream_mode=["custom", "values"])
        state = await run.call(durable(handmade(Model(), [embed])), "invoke", plan("embed embed"), new_thread())
        return chunks[1][1].tolist(), chunks[2][1]["other"].vector.tolist(), state["messages"][2].artifact.tolist()

    vector, graph = numpy.arange(3.0), chain(search, state=Ledger, store=Store(run.client))
    assert run.start(function).result() == ([0, 1, 2], [0, 2, 4], [0, 1, 2])

"""A journal that another agent has written makes a replay create only storable classes, and run no other code."""

import dataclasses
import enum
import re
import sys
import types
from http import HTTPStatus
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

import pydantic
import pytest
from hypha_cluster import StepFailed, step, storable
from hypha_cluster._durable.interface import Settings
from hypha_cluster._frameworks.state import State

from programs.active_records import ACTIVE_RECORDS, ran
from support.durable_engine import Execution, do, fail


@pytest.fixture(autouse=True)
def forget_effects():
    ran.clear()


@dataclasses.dataclass
class WithPostInit:
    x: str

    def __post_init__(self):
        ran.append(self.x)


@dataclasses.dataclass
class WithInit:
    x: str

    def __init__(self, x):
        ran.append(x)


class WithValidator(pydantic.BaseModel):
    x: str

    @pydantic.field_validator("x")
    @classmethod
    def note(cls, x):
        ran.append(x)
        return x


class Inheriting(WithValidator):
    pass


class WithAnnotatedValidator(pydantic.BaseModel):
    x: Annotated[str, pydantic.AfterValidator(ran.append)]


class Importing(pydantic.BaseModel):
    x: pydantic.ImportString


class Compiling(pydantic.BaseModel):
    x: re.Pattern


@dataclasses.dataclass
class Nesting:
    inner: "list[WithPostInit]"


class WithMissing(enum.Enum):
    A = "a"

    @classmethod
    def _missing_(cls, value):
        ran.append(value)


class ActiveTuple(tuple):
    def __new__(cls, items):
        ran.append(items)


class Color(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: int


class Line(pydantic.BaseModel):
    count: int = pydantic.Field(gt=0)
    _cache: dict = pydantic.PrivateAttr(default_factory=dict)


@dataclasses.dataclass(frozen=True)
class Order:
    lines: list[Line]
    color: Color | None = None


@pydantic.dataclasses.dataclass(slots=True)
class Invoice:
    LIMIT: "ClassVar[int]" = 5
    total: Annotated[int, "in cents", pydantic.Field(ge=0)]
    state: Literal["open", "paid"] = "open"
    notes: dict[str, Any] = dataclasses.field(default_factory=dict)
    previous: "Invoice | None" = None

    @classmethod
    def empty(cls):
        return cls(0)

    @property
    def is_paid(self):
        return self.state == "paid"

    def __str__(self):
        return self.state


class Tree(pydantic.BaseModel):
    leaves: list["Leaf"] = []


class Leaf(pydantic.RootModel[list[int]]):
    pass


def replay_with(value, shape) -> str:
    async def function():
        return await do("load", [])

    (execution := Execution()).value(function)
    execution.latest()["load#1"].update(value=value, metadata={"shape": shape})
    return execution.bug(function)


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        *((it, {"x": "this"}) for it in (WithPostInit, WithInit, WithValidator, Inheriting, WithAnnotatedValidator, Importing, Compiling)),
        *((it, {"x": "this"}) for it in ACTIVE_RECORDS),
        (Nesting, {"inner": [{"x": "this"}]}),
        (WithMissing, "b"),
        (ActiveTuple, [1]),
        (pytest.TestShortLogReport, ["a", "b", "c"]),
    ],
)
def test_a_journal_cannot_name_an_undeclared_class(kind, value, is_nested):
    shape = {"class": f"{kind.__module__}:{kind.__name__}"}
    message = replay_with([value], {"class": "builtins:set", "parts": {"0": shape}}) if is_nested else replay_with(value, shape)
    assert f"storable({kind.__name__})" in message and ran == []


def test_a_name_in_a_journal_triggers_no_lazy_import(monkeypatch):
    monkeypatch.setitem(sys.modules, "lazy", module := types.ModuleType("lazy"))
    module.__getattr__ = lambda name: ran.append(name) if name == "Order" else None
    assert "cannot be found" in replay_with({}, {"class": "lazy:Order"}) and ran == []


@pytest.mark.parametrize("value", [Order([Line(count=1)], Color.RED), Point(1), Invoice(1), Tree(), HTTPStatus.OK, {"class": "os:system", "$": "serde"}])
def test_passive_classes_need_no_declaration(value):
    async def function():
        return await step(lambda: [value], name="load")

    assert Execution().replayed(function) == [value]


def test_a_return_type_or_an_argument_declares_a_class_only_for_its_step():
    def typed() -> Nesting:
        return Nesting([WithPostInit("a")])

    async def function():
        return await step(typed), await step(lambda kind: kind(x="b"), WithValidator, name="parse")

    assert Execution().replayed(function) == (typed(), WithValidator(x="b"))
    assert "storable(WithPostInit)" in replay_with({"x": "c"}, {"class": f"{__name__}:WithPostInit"}) and "c" not in ran


@dataclasses.dataclass
class Receipt:
    total: int

    def __post_init__(self):
        assert self.total > 0


def test_the_first_run_reports_a_missing_declaration_and_keeps_the_result():
    async def function():
        return await step(lambda: Receipt(5), name="pay")

    assert "storable(Receipt)" in (execution := Execution()).bug(function)
    storable(Receipt)
    assert execution.value(function, version="2") == Receipt(5) and execution.begun == ["pay#1"]


class ActiveError(Exception):
    def __new__(cls, *arguments):
        ran.append("new")
        return super().__new__(cls)

    def __init_subclass__(cls):
        ran.append("subclass")

    def __del__(self):
        ran.append("del")

    path = property(fset=lambda _, value: ran.append(value))


def test_a_recorded_exception_runs_no_code_of_its_class():
    async def function():
        try:
            await step(fail)
        except StepFailed as error:
            return isinstance(error, ActiveError), type(error).__del__(error) if isinstance(error, ActiveError) else None

    (execution := Execution()).value(function)
    entry = execution.latest()["fail#1"]
    entry["metadata"]["classes"], entry["error"]["fields"] = [f"{__name__}:ActiveError"], {"path": "setter"}
    assert execution.value(function) == (True, None) and ran == []


SETTINGS = {"url": "ours"}


class Context:
    __transient__ = ("token",)
    path = property(fset=lambda _, value: ran.append(value))

    def __init__(self):
        self.settings, self.token, self.notes = SETTINGS, "ours", {}

    def pay(self):
        pass


@pytest.mark.parametrize(
    "path",
    [["pay", "__func__", "__globals__", "SETTINGS", "url"], ["settings", "url"], ["__dict__", "token"], ["token"], ["path"], ["pay"]],
)
def test_a_recorded_change_stays_inside_the_data_of_its_context(path):
    state = State(context := Context(), Settings("task"))
    assert state.restore({"action": "set", "data": [["notes", "a"], 1]})
    assert not state.restore({"action": "set", "data": [path, "theirs"]})
    assert vars(context) == {"settings": {"url": "ours"}, "token": "ours", "notes": {"a": 1}} and ran == []

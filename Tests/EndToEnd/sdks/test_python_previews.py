"""The previews of operations hide the arguments whose names suggest a secret."""

import dataclasses
import functools
import re
from typing import NamedTuple

import pydantic
import pytest
from hypha_cluster import call, step
from hypha_cluster._durable.arguments import digest
from hypha_cluster._frameworks import AgentRun, runs

from support.cluster import ROOT
from support.durable_engine import Execution, do


def log_in(user, password):
    pass


def with_connection(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function("connection", *arguments)

    return wrapper


class Service:
    def log_in(self, user, api_key):
        pass

    __call__ = log_in


@dataclasses.dataclass
class Account:
    user: str
    db_pass: int


class Login(NamedTuple):
    user: str
    secret: str


def entry_of(create) -> dict:
    async def function():
        await create()

    (execution := Execution()).replayed(function)
    return next(it for it in reversed(execution.entries) if "preview" in it)


@pytest.mark.parametrize("options", [{}, {"compare": False}, {"store_arguments": True}])
@pytest.mark.parametrize("function", [log_in, Service().log_in, Service(), lambda user, *secrets: None, functools.partial(log_in)])
def test_a_preview_hides_an_argument_by_the_name_of_its_parameter(function, options):
    entry = entry_of(lambda: step(function, "ann", "hunter2", name="f", **options))
    assert entry["preview"] == 'f("ann", "[removed]")' and "hunter2" not in str(entry)


def test_a_keyword_or_a_decorator_does_not_reveal_a_secret():
    assert entry_of(lambda: step(log_in, password="hunter2", user="ann"))["preview"] == 'log_in("ann", "[removed]")'
    decorated = with_connection(lambda connection, user, password: None)
    assert entry_of(lambda: step(decorated, "ann", "hunter2", name="f"))["preview"] == 'f("ann", "[removed]")'


@pytest.mark.parametrize("operation", [do, call])
def test_previews_hide_nested_secrets(operation):
    value = [{"X-Api-Key": ["a"], "accessToken": {"b": 1}, "max_tokens": 5}, Account("ann", 1234), Login("bob", "c")]
    shown = '{"X-Api-Key": "[removed]", "accessToken": "[removed]", "max_tokens": 5}, {"user": "ann", "db_pass": "[removed]"}, ["bob", "[removed]"]'
    assert entry_of(lambda: operation("f", value))["preview"] == f"f([{shown}])"


def test_a_preview_hides_all_names_that_a_node_removes_from_logs():
    source = (ROOT / "Sources/Node/JSON/Text/SecretScrubber.swift").read_text()
    labels = "".join(re.findall(r'"(.*?)"', re.search(r"let labels = Patterns\((.*?)by:", source, re.DOTALL)[1])).split()
    assert "password" in labels
    for name in [*labels, "token", "STRIPE_KEY", "DB_PASS", "DB_PWD", "password2", "pin", "cardPin", "otp"]:
        assert "hunter2" not in entry_of(functools.partial(do, "f", {name: "hunter2"}))["preview"]


@pytest.mark.parametrize("alias", [{"alias": "api_key"}, {"validation_alias": pydantic.AliasChoices("k", "api_key")}])
def test_a_preview_hides_a_field_by_its_alias(alias):
    model = pydantic.create_model("Settings", k=(str, pydantic.Field(**alias)), shipping=int)
    entry = entry_of(lambda: step(lambda _: None, model(api_key="hunter2", shipping=1), name="f"))
    assert entry["preview"] == 'f({"k": "[removed]", "shipping": 1})'


def test_the_preview_of_a_frameworks_tool_hides_secrets(monkeypatch):
    monkeypatch.setattr(runs, "current_task", object)
    entry = entry_of(lambda: AgentRun.begin("a").step("tool", "pay", lambda _: None, arguments={"order": 7, "credentials": [1]}))
    assert entry["preview"] == 'pay({"order": 7, "credentials": "[removed]"})'


def test_a_journal_with_an_old_preview_replays_and_secrets_are_still_compared():
    async def function():
        await step(log_in, Login("ann", "a"), password)

    password = "hunter2"
    (execution := Execution()).value(function)
    assert execution.entries[-1]["arguments"] == digest([["ann", "a"], "hunter2"])
    execution.entries[-1]["preview"] = 'log_in(["ann", "a"], "hunter2")'
    execution.value(function)
    assert execution.begun == ["log_in#1"]
    password = "changed"
    assert "changed" not in (message := execution.bug(function)) and "other arguments" in message

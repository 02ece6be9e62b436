"""The comparison of API descriptions reports planted breaking changes, and accepts additions."""

import pytest

from support.compatibility.openapi import CLOSED, breaking_changes, has_more_words

PATH = "/api/tasks/{id}/fail"
ROUTE, TASK = f"paths {PATH} post", "components schemas Task"
BODY = f"{ROUTE} requestBody content application/json schema"
TEXT = {"type": "string"}


def edited(value, keys: list[str], change):
    """A copy in which the value at `keys` is removed (None), extended (a list) or replaced."""
    if not keys:
        return value + change if isinstance(change, list) else change
    copy, key = value.copy(), int(keys[0]) if isinstance(value, list) else keys[0]
    copy[key] = edited(value[key] if isinstance(value, list) else value.get(key), keys[1:], change)
    if copy[key] is None:
        del copy[key]
    return copy


@pytest.mark.parametrize(("place", "change", "finding"), [
    (ROUTE, None, "fail: was removed"),
    (f"{ROUTE} operationId", "other", "operationId"),
    (f"{ROUTE} parameters 1", None, "Hypha-Clock: was removed"),
    (f"{ROUTE} parameters", [{"name": "x", "in": "query", "required": True}], "query x: is now required"),
    (f"{ROUTE} responses 200", None, "status 200"),
    (f"{ROUTE} responses 200 headers Hypha-Clock", None, "Hypha-Clock: was removed"),
    (f"{BODY} required", ["reason"], "reason: is now required"),
    (f"{BODY} properties reason", None, "reason: was removed"),
    (f"{BODY} properties reason anyOf 1", None, "the type was null"),
    (f"{BODY} properties reason anyOf 0 maxLength", 5, "maxLength has fallen"),
    (f"{BODY} properties reason anyOf 0 pattern", "^a", "pattern has changed"),
    (f"{BODY} properties operations anyOf 0 items minLength", 2, "minLength has risen"),
    (f"{BODY} properties error anyOf 0 properties code anyOf 0 enum 0", None, "code: has lost values"),
    (f"{TASK} properties description", None, "Task.description: was removed"),
    (f"{TASK} properties id", {"anyOf": [TEXT, {"type": "null"}]}, "and is null"),
    (f"{TASK} required 0", None, "is now optional"),
    (f"{TASK} properties status enum", ["parked"], "Task.status: has new values"),
    (f"{ROUTE} summary", "Other words", None),
    (f"{ROUTE} parameters", [{"name": "x", "in": "query"}], None),
    (f"{ROUTE} responses 418", {}, None),
    (f"{BODY} properties note", TEXT, None),
    (f"{BODY} properties token", {"anyOf": [{"type": "number"}, TEXT]}, None),
    (f"{BODY} required 0", None, None),
    (f"{TASK} properties colour", TEXT, None),
    ("components schemas Error properties code enum", ["teapot"], None),
])
def test_a_planted_change_of_the_api(openapi, place, change, finding):
    old = openapi | {"paths": {PATH: openapi["paths"][PATH]}}
    found = breaking_changes(old, edited(old, place.split(), change))
    assert any(finding in line for line in found) if finding else not found, found


def test_a_pattern_may_only_gain_words():
    assert has_more_words("^(a|b|c) x$", "^(a|b) x$")
    assert not has_more_words("^(a|c) x$", "^(a|b) x$") and not has_more_words("^(a|b|c) y$", "^(a|b) x$")


def test_the_closed_enumerations_exist(openapi):
    for name, field in (one.split(".") for one in CLOSED):
        assert "'enum'" in repr(openapi["components"]["schemas"][name]["properties"][field])

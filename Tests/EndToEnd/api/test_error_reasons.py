"""Errors that a user can fix have a `reason` and a `cause`. See docs/reference/api.md#reasons."""

import re

from support.callers import Client, running
from support.cluster import ROOT
from support.world import call, respond, settle


def reason(response) -> str:
    error = response.json()
    assert error["message"].startswith(error["cause"]) and not re.search("/api/|Hypha-|Authorization", error["cause"]), error
    return error["reason"]


def test_the_errors_of_agents_chats_and_turns_have_reasons(three):
    for agent, manifest in ("ada", {}), ("bob", {}), ("cy", {}), ("asleep", {"status": "offline"}):
        call(three[0], "PUT", f"/api/agents/{agent}", manifest)
    call(three[0], "POST", "/api/chats", {"id": "lab", "participants": ["bob", "asleep"]}, "ada")
    call(three[0], "POST", "/api/chats", {"id": "board", "join": "invite"}, "ada")
    call(three[0], "PATCH", "/api/chats/lab/speaker", {"required": True}, "ada")
    old = call(three[0], "POST", "/api/chats/lab/speaker/request", {}, "bob")["token"]
    call(three[0], "POST", "/api/chats/lab/speaker/revoke", {}, "ada")
    text = {"content": "hi"}
    cases = [
        ("agent_not_registered", "nobody", "PUT", "/lab/members/nobody", {}),
        ("agent_offline", "asleep", "POST", "/lab/speaker/request", {}),
        ("chat_not_found", "ada", "GET", "/nowhere/feed", None),
        ("chat_exists", "bob", "POST", "", {"id": "lab"}), ("chat_exists", "ada", "POST", "", {"id": "lab", "topic": "new"}),
        ("not_a_member", "cy", "POST", "/lab/messages", text), ("not_a_member", "cy", "POST", "/lab/speaker/request", {}),
        ("chat_closed", "cy", "PUT", "/board/members/cy", {}), ("chat_closed", "cy", "GET", "/board/feed", None),
        ("chat_closed", "cy", "POST", "/board/speaker/request", {}),
        ("turn_required", "bob", "POST", "/lab/messages", text),
        ("turn_ended", "bob", "POST", "/lab/messages", text | {"token": old}),
        ("turn_ended", "bob", "POST", "/lab/messages", text | {"token": old + 1_000}),
        ("turn_ended", "bob", "POST", "/lab/speaker/release", {"token": old}),
    ]
    # The turn is free at first, and then another agent has it. Two of the nodes forward requests about turns.
    for _ in range(2):
        settle(list(three))
        for node in three:
            for expected, agent, method, path, body in cases:
                assert reason(respond(node, method, f"/api/chats{path}", body, {"Hypha-Agent": agent})) == expected, (method, path, body)
        call(three[0], "POST", "/api/chats/lab/speaker/request", {}, "ada")


def test_missing_tokens_and_grants_have_reasons(tmp_path):
    with running(tmp_path, 1) as cluster:
        ada = cluster.agent("ada", "act agent ada")
        assert reason(Client(cluster[0], None).get("/api/agents")) == "token_missing"
        assert reason(ada.get("/api/rankings/dates")) == "grant_missing"
        events = [{"type": "proposal", "scope": "dates", "trace_id": "t", "agent_id": "ada", "payload": {}}]
        assert ada.request("POST", "/api/events", events).json()["cause"] == "[0]: ada lacks the grant `write scope dates`"


def test_the_reference_lists_all_reasons():
    section = (ROOT / "docs/reference/api.md").read_text().partition("### Reasons")[2].partition("\n## ")[0]
    declared = re.findall(r'case \w+ = "(\w+)"', (ROOT / "Sources/Node/JSON/ErrorReason.swift").read_text())
    assert len(declared) > 5 and re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE) == declared

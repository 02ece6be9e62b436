"""Input that was once accepted and then had no effect."""

import json
import subprocess

import pytest

from support.cluster import clean_environment, hypha_binary


@pytest.fixture(scope="module")
def node(one):
    for agent in ("ada", "bob"):
        one.request("PUT", f"/api/agents/{agent}", json={})
    return one


@pytest.mark.parametrize("path, body, field", [
    ("/api/executions", {"steps": [{"id": "s", "wait": {"for_ms": 1}, "timeout_ms": 100}]}, "timeout_ms"),
    ("/api/executions", {"steps": [{"id": "s", "workflow": "w", "retry": {"attempts": 2}}]}, "retry"),
    ("/api/executions", {"steps": [{"id": "s", "approve": {}, "strict": True}]}, "strict"),
    ("/api/executions", {"steps": [{"id": "s", "agent_id": "ada", "max_parallel": 2}]}, "max_parallel"),
    ("/api/tasks", {"id": "claim", "description": "d", "created_by": "ada"}, "id"),
    ("/api/batch", {"writes": []}, "writes"),
])
def test_a_field_without_an_effect_is_refused(node, path, body, field):
    response = node.post(path, body)
    assert response.status_code == 400 and response.json()["field"].endswith(field), response.text


@pytest.mark.parametrize("path, body, field", [
    ("/api/context/budgets/ada", {"value": {"tokens": 1}}, "namespace"), ("/api/context/prices/m", {"value": {"input": 1}}, "namespace"),
    ("/api/budgets/agent/ada", {"per": "day"}, "usd"), ("/api/budgets/agent/ada", {"usd": 1, "per": "execution"}, "per"),
    ("/api/model-limits/cluster", {}, "concurrency"),
])
def test_a_setting_for_models_without_an_effect_is_refused(node, path, body, field):
    response = node.request("PUT", path, json=body)
    assert (response.status_code, response.json()["field"]) == (400, field), response.text


def test_a_reservation_and_a_request_for_caching_are_refused(node):
    assert node.post("/api/costs", {"model": "m", "prompt_tokens": 1, "reservation": "r"}).json()["field"] == "reservation"
    response = node.post("/v1/chat/completions", {"model": "m"}, headers={"Hypha-Cache": "60"})
    assert response.status_code == 400 and "hypha-cache" in response.text, response.text


VOTE = {"question": "q", "options": ["a", "b"], "created_by": "ada", "closes_in_ms": 600_000}
CHAT = {"chat_type": "group", "created_by": "ada"}


@pytest.mark.parametrize("path, body, change", [
    ("/api/votes", VOTE, {"voters": ["bob"]}), ("/api/votes", VOTE, {"quorum": 2}),
    ("/api/votes", VOTE, {"closes_in_ms": 1_000}), ("/api/chats", CHAT, {"participants": ["bob"]}),
    ("/api/chats", CHAT, {"topic": "other"}), ("/api/chats", CHAT, {"join": "invite"}),
])
def test_a_key_that_is_reused_for_another_body_is_a_conflict(node, path, body, change):
    key = {"Idempotency-Key": str(change)}
    assert [node.post(path, body, headers=key).status_code for _ in range(2)] == [201, 200]
    assert node.post(path, body | change, headers=key).status_code == 409


def test_a_key_that_is_reused_for_another_note_is_a_conflict(node):
    statuses = [node.post("/api/accounts/bob/grants", {"amount": 1, "note": note}, headers={"Idempotency-Key": "noted"})
                .status_code for note in "aab"]
    assert statuses == [200, 200, 409]


def test_a_retry_is_recognized_after_the_chat_has_changed(node):
    chat = CHAT | {"id": "renamed", "topic": "first"}
    assert node.post("/api/chats", chat).status_code == 201
    assert node.request("PATCH", "/api/chats/renamed", json={"topic": "second"}).status_code == 200
    assert node.post("/api/chats", chat).json()["topic"] == "second"


def test_an_execution_publishes_its_events_whatever_its_id(node):
    node.request("PUT", "/api/workflows/w", json={"steps": [{"id": "s", "wait": {"for_ms": 1}}]})
    assert node.post("/api/workflows/w/execute?wait_ms=10000", {"id": "a..>"}).ok
    assert {event["correlation_id"] for event in node.get("/api/events/topic/hypha.executions.w.a___").json()} == {"a..>"}


def test_an_empty_filter_is_refused(node):
    assert node.get("/api/agents?alive=").json()["field"] == "alive"


def test_headers_are_checked_where_they_would_have_no_effect(node):
    assert node.get("/api/tasks", headers={"Hypha-Ack": "garbage"}).status_code == 400
    token = node.post("/api/access/tokens", {"subject": "ada"}).json()["token"]
    for key, status in [(token, 200), ("wrong", 401)]:
        assert node.get("/api/access/me", headers={"Authorization": f"Bearer {token}", "X-API-Key": key}).status_code == status


@pytest.mark.parametrize("line", [
    "serve --client-ca /nowhere", "serve --jwt-issuer x", "serve --jwt-audience x",
    "serve --key-optional",
])
def test_a_flag_without_an_effect_is_refused(line):
    flag = [word for word in line.split() if word.startswith("--")][-1]
    result = subprocess.run([hypha_binary(), *line.split()], env=clean_environment(), capture_output=True, text=True, timeout=20)
    assert result.returncode == 2 and flag in result.stderr, result.stderr


@pytest.mark.parametrize("headers, field", [
    ("Hypha-Akc: majority", "hypha-akc"), ("Hypha-Ack: local\r\nhypha-ack: 9", "Hypha-Ack"),
    ("Hypha-Agent: ada\r\nHypha-Agent: bob", "Hypha-Agent"), ("Idempotency-Key: a\r\nIdempotency-Key: b", "Idempotency-Key"),
])
def test_a_misspelt_or_repeated_header_is_refused(node, headers, field):
    arguments = [word for line in headers.split("\r\n") for word in ("-H", line)]
    body = '{"topic":"t","type":"t","source":"ada"}'
    output = subprocess.check_output(["curl", "-s", "--noproxy", "*", f"{node.url}/api/events", "--json", body, *arguments])
    assert json.loads(output).get("field") == field, output

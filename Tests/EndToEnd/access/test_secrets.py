"""A secret in a log line or in the reason of a failure reaches neither a reader nor the disk."""

import subprocess
from pathlib import Path

import jwt
import pytest

from support.access import Guarded
from support.cluster import poll
from support.dead_letters import operator
from support.folders import Folder
from support.world import call


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("secrets"), durable=True).start()
    yield cluster
    cluster.stop()


@pytest.fixture(scope="module")
def secrets(cluster) -> list[str]:
    """A real credential of every kind, and the keys of some providers."""
    return [operator(cluster[0])["Authorization"].split()[1], Path(cluster.key).read_text().strip(), cluster.operate("token", "create", "ada").strip(),
            call(cluster[0], "POST", "/api/access/tickets?path=/ws")["ticket"], jwt.encode({"sub": "ada"}, "k" * 32),
            "sk-ant-api03-" + "a1" * 12, "gsk_" + "b2" * 12, "AIza" + "c3" * 12]


def assert_clean(cluster, shown, secrets: list[str]):
    """All responses and events derive from the write-ahead log, so this covers every route."""
    assert "[removed]" in str(shown)
    stored = str(shown).encode() + b"".join(path.read_bytes() for node in cluster for path in node.data.glob("log-*"))
    assert [secret for secret in secrets if secret[-20:].encode() in stored] == []


def test_a_log_line_has_no_secrets(cluster, secrets):
    call(cluster[0], "POST", "/api/logs", {"message": " ".join(secrets), "metadata": {secret: f"/a/{secret}" for secret in secrets}})
    assert_clean(cluster, call(cluster[0], "GET", "/api/logs"), secrets)


@pytest.mark.parametrize("ending", [{"retry": False}, {"retry": True}, {"lost": True}], ids=str)
def test_a_failed_task_has_no_secrets(cluster, secrets, ending):
    call(cluster[0], "PUT", "/api/agents/bob", {"capabilities": ["paying"]})
    path = "/api/tasks/" + call(cluster[0], "POST", "/api/tasks?ack=3", {"created_by": "ada", "description": "pay", "skills_required": ["paying"]})["id"]
    token = call(cluster[1], "POST", f"{path}/claim", {"agent_id": "bob"})["token"]
    call(cluster[1], "POST", f"{path}/fail", {"agent_id": "bob", "token": token, "reason": " ".join(secrets)} | ending)
    assert_clean(cluster, call(cluster[0], "GET", path), secrets)


def test_the_failure_of_a_soorma_worker_has_no_secrets(cluster, secrets):
    node = cluster[0]
    run = call(node, "POST", "/api/executions?wait_ms=0", {"steps": [{"id": "a", "event": "pay", "retry": {"attempts": 1}}]})
    [asked] = poll(lambda: call(node, "GET", "/api/events/topic/action-requests"), 10, "the step's request")
    call(node, "POST", "/v1/events/publish", {"event": {
        "topic": "action-results", "type": "pay.done", "source": "payer", "correlation_id": asked["correlation_id"],
        "data": {"success": False, "error": " ".join(secrets)}}})
    assert_clean(cluster, call(node, "GET", f"/api/executions/{run['id']}?wait_ms=9000")["error"], secrets)


def test_the_error_of_an_expression_has_no_secrets(cluster):
    step = {"id": "a", "agent_id": "bob", "when": "input.known[input.key]"}
    run = call(cluster[0], "POST", "/api/executions?wait_ms=9000", {"steps": [step], "input": {"known": {}, "key": "hyt_0123456789"}})
    assert "[removed]" in run["error"]["message"] and "0123" not in run["error"]["message"]


def test_a_program_that_prints_its_token_in_a_step_and_an_undo_does_not_reveal_it(cluster, secrets, tmp_path):
    node, token = cluster[0], tmp_path / "token"
    programs = {"booker.sh": "#!/bin/sh\necho 1", "payer.sh": f'#!/bin/sh\necho "$HYPHA_TOKEN" | tee {token} >&2\nexit 64'}
    folder = Folder(tmp_path / "agents", cluster, files=programs, HYPHA_TOKEN=secrets[0])
    try:
        poll(lambda: node.get("/api/agents/payer").ok and node.get("/api/agents/booker").ok, 20, "the agents are registered")
        run = call(node, "POST", "/api/executions?wait_ms=9000", {"steps": [
            {"id": "book", "agent_id": "booker", "undo": {"agent_id": "payer"}}, {"id": "pay", "agent_id": "payer", "depends_on": ["book"]}]})
    finally:
        folder.stop()
    assert run["error"]["message"].count("[removed]") == 2, run
    assert_clean(cluster, [run, folder.log.read_text()], [token.read_text().strip()])


def test_the_errors_of_python_have_no_passwords(cluster):
    passwords = ["first-hunter2", "second-hunter2", "third-hunter2"]
    errors = [subprocess.CalledProcessError(1, ["db", "--password", passwords[0]]), ValueError({"password": passwords[1].encode()}),
              ValueError([(b"x-api-key", passwords[2].encode())])]
    call(cluster[0], "POST", "/api/logs", {"message": " ".join(map(str, errors))})
    assert_clean(cluster, call(cluster[0], "GET", "/api/logs"), passwords)


@pytest.mark.parametrize("failure", [{"status": "failed"}, {"status": "completed", "result": {"success": False}}])
def test_all_fields_of_a_failed_soorma_result_are_cleaned(cluster, failure):
    data = failure | {"traceback": ["hyt_0123456789"]}
    call(cluster[0], "POST", "/v1/events/publish", {"event": {"topic": "action-results", "type": "t", "source": "payer", "data": data}})
    assert failure | {"traceback": ["[removed]"]} in [event["data"] for event in call(cluster[0], "GET", "/api/events/topic/action-results")]

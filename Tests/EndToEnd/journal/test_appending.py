"""Appending to a journal, reading it, and waiting without a worker."""

import pytest

from support.cluster import poll
from support.journal import Holder, attempt, begin, step
from support.world import call
from support.ws import Client

HOUR = 3_600_000


@pytest.fixture(params=["of_task", "of_step"])
def hold(request):
    return getattr(Holder, request.param)


def names(entries) -> list[str]:
    return [entry["name"] for entry in entries]


def test_the_next_attempt_reads_the_journal_and_the_earlier_one_cannot_append(one, hold):
    holder = hold(one)
    assert "journal" not in holder.task
    first = holder.append(attempt(), step("a", 1))["head"]
    head, token = holder.append(step("b", {"x": 2}))["head"], holder.token
    holder.fail(lost=True)
    assert holder.take().head == head
    assert [entry.get("value") for entry in holder.read()] == [None, 1, {"x": 2}]
    assert names(holder.steps()) == ["a", "b"]
    assert holder.try_append(step("c"), token=token).json()["code"] == "claim_lost"
    for verb in "complete", "fail", "suspend":
        assert holder.send(verb, journal=first).json()["code"] == "journal_changed"
    holder.complete()
    assert holder.try_append(step("c")).json()["code"] == "claim_lost"


def test_a_repeated_request_gets_the_same_response_and_another_one_is_refused(one, hold):
    holder = hold(one)
    holder.append(begin("sleep", "nap", timeout_ms=0))
    first, again = (holder.try_append(step("a"), collect=True).json() for _ in range(2))
    assert first == again and names(first["entries"]) == ["nap"]
    assert holder.try_append(step("a", 2), collect=True).json()["code"] == "journal_changed"
    assert names(holder.read()) == ["nap", "a", "nap"]


def test_a_refused_entry_is_named_and_nothing_is_recorded(one):
    holder = Holder.of_task(one)
    response = holder.try_append(step("a"), begin("sleep", "nap"))
    assert (response.status_code, response.json()["field"]) == (400, "entries[1].timeout_ms")
    assert holder.read() == []


def test_a_refused_batch_starts_no_child(one):
    holder, steps = Holder.of_task(one), [{"id": "call", "agent_id": "payer"}]
    calls = [begin("call", "small", steps=steps), begin("call", "large", steps=steps, input="," * 460_000)]
    response = holder.try_append(*calls)
    assert response.status_code == 413 and response.json()["field"].startswith("entries[1]"), response.text
    assert [found for page in one.pages("/api/executions") for found in page if found["workflow"] == holder.id] == []


def test_previews_and_errors_lose_their_secrets(one):
    holder, text = Holder.of_task(one), "password=hunter2hunter2"
    recorded = holder.append(step("a", status="failed", preview=text, error={"message": text, "traceback": text}))
    assert "hunter2" not in str(holder.read()) and recorded["entries"] == holder.read()


def test_a_suspended_task_is_offered_only_when_a_wait_has_ended(one, hold):
    holder = hold(one)
    holder.append(begin("sleep", "long", timeout_ms=HOUR), begin("receive", "mail", timeout_ms=300))
    holder.suspend()
    [outcome] = holder.take().collect(wait_ms=0)
    assert (outcome["name"], outcome["error"]["code"], holder.task["attempt"]) == ("mail", "timeout", 1)
    assert "sleep long" in holder.suspend()["waiting_for"]
    assert holder.claim(wait_ms=200) is None


def test_a_suspended_task_keeps_its_concurrency_key(one):
    holder = Holder.of_task(one, concurrency_key="account")
    holder.append(begin("sleep", "long", timeout_ms=HOUR))
    holder.suspend()
    call(one, "POST", "/api/tasks", {"description": "next", "assigned_to": holder.agent, "concurrency_key": "account"}, holder.agent)
    assert holder.claim(wait_ms=200) is None


def test_progress_resets_the_losses(one, hold):
    holder, losses = hold(one), []
    for entry in attempt(), attempt(), step("a"):
        holder.append(entry)
        holder.fail(lost=True)
        losses.append(holder.take().task["losses"])
    assert losses == [1, 2, 1]


def test_a_restart_empties_the_journal_and_frees_its_memory(one, hold):
    holder = hold(one)
    old = holder.append(attempt(timeout_ms=500), step("a", "x" * 500_000))["head"]
    used = one.metric("hypha_documents_bytes")
    restart = {"name": "restart", "kind": "restart", "input": 7}
    assert holder.try_append(restart).json() == holder.append(restart)
    [entry] = holder.read()
    assert (entry["input"], entry["value"], entry["timeout_ms"]) == (7, 1, 500)
    assert one.get(f"/api/tasks/{holder.id}/journal?after={old}").json()["code"] == "journal_changed"
    poll(lambda: one.metric("hypha_documents_bytes") < used - 400_000, 10, "the old commits are deleted")
    holder.append(step("a", "again"))


def test_a_journal_reports_that_it_is_nearly_full_while_a_result_still_fits(one, hold):
    holder, warnings = hold(one), []
    while (response := holder.try_append(step(f"s{len(warnings)}", "," * 20_000))).ok:
        holder.head = response.json()["head"]
        warnings.append(response.json().get("nearly_full", False))
        assert len(warnings) < 100
    assert warnings[-2:] == [True, True] and not any(warnings[:-3])


def test_a_full_journal_can_clean_up_and_complete(one, hold):
    holder, count = hold(one), 0
    for size in 100_000, 10_000, 1_000, 100, 0:
        while (response := holder.try_append(step(f"s{count}", "," * size))).ok:
            holder.head, count = response.json()["head"], count + 1
            assert count < 100
        assert (response.status_code, response.json()["field"]) == (413, "entries[0]")
    holder.append(attempt(), step("refused", status="failed", error={"code": "limit", "message": "full"}), step("undo", shielded=True))
    assert holder.complete("x" * 50_000)["status"] == "completed"


@pytest.mark.parametrize("strict", [False, True])
def test_every_node_takes_commits_and_long_polls(three, hold, strict):
    holder = hold(three[0], strict=strict)
    for node in three:
        holder.node = node
        holder.append(begin("sleep", node.name, timeout_ms=50))
        assert names(poll(holder.collect, 20, "the sleep ends")) == [node.name]
    holder.complete()


def test_a_worker_at_another_node_is_notified_of_an_outcome(three):
    holder = Holder.of_step(three[0])
    holder.suspend()
    with Client(three[1]) as worker:
        worker.send({"type": "identify", "agent_id": holder.agent})
        worker.send({"type": "work"})
        request = {"type": "journal", "task": holder.id, "token": worker.next("task")["data"]["token"], "ref": 1}
        worker.send(request | {"entries": [begin("receive", "mail")]})
        head = worker.next("recorded")["data"]["head"]
        call(three[0], "POST", f"/api/tasks/{holder.id}/messages", {"data": 5})
        assert worker.next("ready")["task"] == holder.id
        worker.send(request | {"after": head, "collect": True})
        assert names(worker.next("recorded")["data"]["entries"]) == ["mail"]


def test_a_page_of_a_long_journal_has_whole_commits(one):
    holder = Holder.of_task(one)
    heads = [holder.append(*(step(f"s{commit}-{n}") for n in range(90)))["head"] for commit in range(13)]
    page = call(one, "GET", f"/api/tasks/{holder.id}/journal")
    assert page["has_more"] and len(page["entries"]) == 90 * (heads.index(page["head"]) + 1)
    assert len(holder.read()) == 90 * 13

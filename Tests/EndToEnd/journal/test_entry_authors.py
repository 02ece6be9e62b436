"""A journal records the agent that wrote each entry."""

import re

from support.commands import hypha, succeeded
from support.journal import Holder, begin, step
from support.world import call


def test_an_entry_names_its_author_after_another_agent_has_taken_the_task_and_in_a_fork(make_cluster):
    cluster = make_cluster(2).start()
    call(cluster[0], "PUT", "/api/agents/weather", {"capabilities": ["payments"]})
    call(cluster[0], "POST", "/api/executions?wait_ms=0", {"id": "p", "steps": [{"id": "pay", "capability": "payments"}]})
    weather = Holder(cluster[0], "weather").take()
    forged = weather.try_append(step("check", "passed", written_by="bank"))
    assert (forged.status_code, forged.json()["field"]) == (400, "entries[0].written_by")
    weather.append(step("check", "passed"), begin("sleep", "nap", timeout_ms=0), begin("step", "send"))
    call(cluster[0], "PUT", "/api/agents/weather", {})
    weather.fail(reason="busy", lost=True, returned=True)

    call(cluster[1], "PUT", "/api/agents/bank", {"capabilities": ["payments"]})
    bank = Holder(cluster[1], "bank").take()
    bank.append(step("check", "passed", preview="restated"), step("send", "sent"))
    bank.collect()
    bank.append(step("notify"))
    assert [(it["name"], it.get("written_by")) for it in bank.read()] == [
        ("check", "weather"), ("nap", "weather"), ("send", "weather"), ("check", "bank"), ("send", "bank"), ("nap", None), ("notify", "bank")]
    authors = {"check": "weather", "nap": "weather", "send": "bank"}
    assert {it["name"]: it["written_by"] for it in bank.steps()} == authors | {"notify": "bank"}
    assert re.search(r"\ncheck .* weather .*\n", succeeded(hypha("task", "steps", bank.id, "--node", cluster[1].url)))

    bank.complete()
    call(cluster[1], "GET", "/api/executions/p?wait_ms=20000")
    call(cluster[1], "POST", "/api/executions/p/fork", {"from": "notify"})
    assert {it["name"]: it["written_by"] for it in bank.take().steps()} == authors

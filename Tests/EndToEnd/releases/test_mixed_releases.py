"""Nodes of the previous release and of this build see each other's clients. That state is not in the log, so no fixture covers it."""

import pytest
from hypha_cluster import Client as SDKClient
from hypha_cluster import Worker, agent, errors
from hypha_cluster.testing import _running

from support import rankings, releases
from support.agents import places
from support.callers import Client, Secured
from support.cluster import poll
from support.commands import hypha, succeeded
from support.journal import Holder, step
from support.nats_wire import Wire, with_nats
from support.rankings import outcome
from support.readers import EventStream
from support.world import call, settle

pytestmark = pytest.mark.soak


def test_sessions_and_subjects_reach_the_other_release(make_cluster):
    cluster = make_cluster(2, profile="lan")
    with_nats(cluster)
    old, new = cluster
    old.command[0] = releases.previous_binary()
    cluster.start()
    for here, there in ((old, new), (new, old)):
        with EventStream(here, {"topic": here.name}, agent=here.name, group=here.name) as stream:
            stream.next("subscribed")
            poll(lambda: places(there, here.name) == [(here.name, "stream")], 10, f"{there.name} lists the session")
        poll(lambda: not places(there, here.name), 10, f"{there.name} sees the session end")
        receiver = Wire(here.nats)
        receiver.exchange(f"SUB {here.name} 1\r\n")
        poll(lambda: there.metric("hypha_nats_peer_interests") == 1, 10, f"{there.name} knows the subscription")
        Wire(there.nats).exchange(Wire.publication(here.name, b"hello"))
        assert receiver.message()[1] == b"hello"


def test_the_previous_release_reads_events_and_messages_with_a_trace_context(make_cluster):
    old, new = cluster = make_cluster(2)
    old.command[0] = releases.previous_binary()
    cluster.start()
    trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
    call(new, "PUT", "/api/agents/ada", {})
    call(new, "POST", "/api/chats", {"id": "lab"}, "ada")
    sent = [("/api/events", outcome("dates", "iso"), "/api/events/scope/dates"),
            ("/api/events", {"topic": "news", "type": "note", "source": "ada"}, "/api/events/topic/news"),
            ("/api/chats/lab/messages", {"from": "ada", "content": "hi"}, "/api/chats/lab/messages")]
    for path, body, listed in sent:
        assert new.post(path, body, headers={"traceparent": trace}).ok
        settle([old, new])
        assert [one["traceparent"] for one in call(old, "GET", listed)] == [trace]


def test_each_release_confirms_the_commits_of_the_other(make_cluster):
    old, new = cluster = make_cluster(2, profile="lan")
    old.command[0] = releases.previous_binary()
    cluster.start()
    for coordinator in (old, new):
        holder = Holder.of_task(coordinator)
        settle([old, new])
        # The coordinator asks its peer for a copy, unless that has forwarded the request.
        for number, holder.node in enumerate((old, new, old, new)):
            holder.append(step(f"pay#{number}"))


def test_the_previous_release_gets_no_import(make_cluster, tmp_path):
    """0.3.0 would import credits and unfinished work."""
    cluster = make_cluster(1, profile="lan")
    cluster[0].command[0] = releases.previous_binary()
    cluster.start()
    (file := tmp_path / "export.ndjson").write_text('{"kind":"header","format":1}\n{"kind":"end","complete":true}\n')
    refusal = hypha("data", "import", str(file), "--node", cluster[0].url)
    assert refusal.returncode == 1 and "hypha upgrade finish" in refusal.stderr


def test_outcomes_count_once_the_upgrade_is_finished(make_cluster):
    old, new = cluster = make_cluster(2, durable=True)
    current, old.command[0] = old.command[0], releases.previous_binary()
    cluster.start()
    # The previous release stores this field like any unknown one.
    assert old.emit(outcome("dates", "forged", ranking_clock=10**12))["ranking_clock"] == 10**12
    assert "ranking_clock" not in new.emit(outcome("dates", "early"))
    for method, path, body in ("GET", "", None), ("POST", "/choose", {"patterns": ["a"]}), ("DELETE", "", None):
        refusal = new.request(method, f"/api/rankings/dates{path}", json=body)
        assert refusal.status_code == 409 and "hypha upgrade finish" in refusal.text
    poll(lambda: any(node.metric("hypha_state_comparisons_total") for node in cluster), 60, "the nodes compare their states")
    assert [node.metric("hypha_state_mismatches_total") for node in cluster] == [0, 0]

    old.end()
    old.command[0] = current
    settle([old.start(), new])
    succeeded(hypha("upgrade", "finish", "--node", new.url))
    poll(lambda: all(node.get("/api/rankings/dates").ok for node in cluster), 20, "both nodes have rankings")
    counted = call(new, "POST", "/api/events?ack=2", outcome("dates", "late"))
    for node in cluster:
        rankings.check(call(node, "GET", "/api/rankings/dates"), [counted])


def test_an_agent_that_connected_before_the_upgrade_was_finished_is_missed_after_it(make_cluster):
    old, new = cluster = make_cluster(2, durable=True)
    current, old.command[0] = old.command[0], releases.previous_binary()
    cluster.start()
    for name in "ada", "bob":
        call(new, "PUT", f"/api/agents/{name}?ack=2", {})
    call(new, "POST", "/api/chats?ack=2", {"id": "lab", "participants": ["bob"]}, "ada")
    call(new, "PATCH", "/api/chats/lab/speaker", {"slot_ms": 3_600_000})
    waiting = {"agent_id": "bob", "wait_ms": 1}
    with EventStream(new, agent="ada"):
        for name in "ada", "bob":
            call(new, "POST", "/api/chats/lab/speaker/request", {}, name)
        refusal = new.post("/api/chats/lab/speaker/request", waiting)
        assert refusal.status_code == 409 and "hypha upgrade finish" in refusal.text
        old.end()
        old.command[0] = current
        settle([old.start(), new])
        succeeded(hypha("upgrade", "finish", "--node", new.url))
        poll(lambda: new.post("/api/chats/lab/speaker/request", waiting).ok, 20, "a request can wait")
    poll(lambda: call(old, "GET", "/api/chats/lab/speaker")["current_speaker"] == "bob", 45, "ada has lost the turn")


def test_tokens_from_before_the_upgrade_was_finished_keep_all_capabilities(tmp_path):
    old, new = cluster = Secured(tmp_path, 2, durable=True)
    current, old.command[0] = old.command[0], releases.previous_binary()
    grants = ["act agent {me}", "read task >", "write task >"]

    def create(name: str, **fields) -> Client:
        made = call(new, "POST", "/api/access/tokens?ack=2", {"subject": name, **fields})
        return Client(new, made["token"], name=name)

    def claim(client: Client):
        """Claims a task that the other node coordinates."""
        client.ok("PUT", f"/api/agents/{client.name}?ack=2", {"capabilities": ["payments"]})
        task = call(old, "POST", "/api/tasks?ack=2", {"description": "d", "created_by": client.name, "skills_required": ["payments"]})
        client.ok("POST", f"/api/tasks/{task['id']}/claim", {})

    try:
        cluster.start()
        earlier = [cluster.client("ada", *grants).at(new), create("bob", grants=grants), create("cy", roles=["agent"])]
        for client in earlier:
            claim(client)
        for method, path, body in ("POST", "tokens", {"subject": "dan"}), ("PUT", "roles/payer", {}):
            refusal = new.request(method, f"/api/access/{path}", json=body | {"grants": ["work capability payments"]})
            assert refusal.status_code == 409 and "hypha upgrade finish" in refusal.text

        old.end()
        old.command[0] = current
        settle([old.start(), new])
        succeeded(hypha("upgrade", "finish", "--node", new.url, HYPHA_TOKEN=cluster.operator.token))
        poll(lambda: all(node.get("/api/rankings/dates").ok for node in cluster), 20, "both nodes have finished the upgrade")
        for client in earlier:
            claim(client)
        create("dan", grants=grants).denied("PUT", "/api/agents/dan", {"capabilities": ["payments"]})
    finally:
        cluster.stop()


def test_a_strict_agent_refuses_work_that_the_previous_release_assigns_without_that_setting(make_cluster):
    [old] = cluster = make_cluster(1)
    old.command[0] = releases.previous_binary()
    cluster.start()
    paid = []

    @agent(durable=True, strict=True)
    async def pay(amount: int) -> None:
        paid.append(amount)

    with SDKClient(old.url) as client, _running(Worker(pay, client=client)):
        with pytest.raises(errors.ExecutionFailed, match="finish the upgrade"):
            client.execute(pay, 10)
    assert not paid

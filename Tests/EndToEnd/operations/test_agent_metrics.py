"""The metrics with an `agent` label: their values, their limit of 100 agents, and the callers that may see them."""

from prometheus_client.parser import text_string_to_metric_families

from support.access import Guarded
from support.agents import Worker
from support.cluster import poll
from support.events import message
from support.executions import ONCE, Run
from support.history import eventually
from support.world import MINUTE, call

FAMILIES = ["agent_attempts_total", "agent_attempt_seconds_total", "agent_messages_sent", "agent_messages_received",
            "agent_messages_waiting"]


def samples(node, name: str, by: str = "agent", headers=None, **labels: str) -> dict[str, float]:
    """The samples of a metric that have these labels, keyed by the label `by`."""
    reply = node.get("/metrics", headers=headers)
    assert reply.status_code == 200, reply.text
    return {sample.labels[by]: sample.value for family in text_string_to_metric_families(reply.text) for sample in family.samples
            if sample.name == f"hypha_{name}" and labels.items() <= sample.labels.items()}


def work(node, agent: str):
    """Registers the agent, which completes a task and sends itself a message."""
    call(node, "PUT", f"/api/agents/{agent}", {})
    call(node, "POST", "/api/tasks", {"description": "dig", "created_by": "boss", "assigned_to": agent})
    [task] = call(node, "POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": 20_000})
    call(node, "POST", f"/api/tasks/{task['id']}/complete", {"agent_id": agent, "token": task["token"], "result": 1})
    call(node, "POST", "/api/bus/messages", message(agent, agent))


def test_attempts_and_messages_are_counted_by_agent(one):
    run = Run(one, [{"id": "a", "agent_id": "@ada"}, {"id": "b", "agent_id": "@ada", "depends_on": ["a"], **ONCE}])
    ada, bob = run.id + "ada", 'bob "\\ ü'
    call(one, "PUT", f"/api/agents/{ada}", {})
    [task] = run.claim("ada")
    assert run.claim("nobody", wait_ms=50) == []
    run.report("ada", task, result=1)
    run.do("ada", "fail")
    run.ended()
    assert [samples(one, "agent_attempts_total", outcome=outcome).get(ada) for outcome in ("completed", "failed")] == [1, 1]
    [activity] = [entry for entry in call(one, "GET", "/api/activity/agents") if entry["agent_id"] == ada]
    assert 0 < activity["mean_duration_ms"] <= round(1_000 * samples(one, "agent_attempt_seconds_total")[ada])

    for _ in range(3):
        call(one, "POST", "/api/bus/messages", message(bob, ada))
    assert len(call(one, "POST", f"/api/bus/mailbox/{ada}/take?max=1")) == 1
    assert samples(one, "agent_messages_sent") == {bob: 3, ada: 0}
    assert samples(one, "agent_messages_received") == {bob: 0, ada: 3}
    assert samples(one, "agent_messages_waiting") == {ada: 2}
    assert samples(one, "message_delivery_seconds_count", by="way") == {"taken": 1, "pushed": 0}


def test_a_family_names_at_most_100_agents_and_loses_no_attempt(make_cluster):
    node = make_cluster(1).start()[0]
    for number in range(105):
        work(node, f"agent-{number}")
    call(node, "POST", "/api/bus/messages", message("agent-104", "agent-104"))
    for name in FAMILIES:
        assert len(samples(node, name).keys() - {""}) == 100, name
    completed = samples(node, "agent_attempts_total", outcome="completed")
    assert (completed[""], sum(completed.values())) == (5, 105)
    assert [samples(node, name)["agent-104"] for name in FAMILIES[2:]] == [2, 2, 2], "the busiest agent is among them"


def test_a_caller_sees_only_the_agents_that_it_may_read(tmp_path):
    cluster = Guarded(tmp_path)
    try:
        node = cluster.start()[0]
        for agent in ("ada", "spy"):
            work(node, agent)
        reader = cluster.token("monitor", "--role", "reader", "--can", "not read agent spy")
        for name in FAMILIES:
            for headers, visible in ((None, {"ada", "spy"}), (reader, {"ada"})):
                found = {agent for peer in cluster for agent in poll(lambda: [samples(peer, name, headers=headers)], 10, "the token is valid")[0]}
                assert found - {""} == visible, name
    finally:
        cluster.stop()


def test_an_agent_is_gone_after_five_silent_minutes_unless_it_has_left_on_purpose(world):
    [node] = world.launch("a", durable=False)
    for agent in ("silent", "retired", "offline", "connected"):
        call(node, "PUT", f"/api/agents/{agent}", {})
        call(node, "POST", f"/compat/registry/agents/{agent}/heartbeat")
    call(node, "DELETE", "/api/agents/retired")
    call(node, "PATCH", "/api/agents/offline", {"status": "offline"})
    assert "hypha_agents_gone 0" in node.get("/metrics").text
    world.elapse(6 * MINUTE)
    with Worker(node, "connected").socket:
        eventually(lambda: list(samples(node, "agent_gone_since_seconds")), ["silent"], "only the silent agent is gone")
        assert node.metric("hypha_agents_gone") == 1
        call(node, "POST", "/compat/registry/agents/silent/heartbeat")
        eventually(lambda: node.metric("hypha_agents_gone"), 0, "the agent is back")

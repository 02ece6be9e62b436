"""Finished executions move to the disk, keep their ids, and can be deleted."""

from hypha_cluster import call, workflow
from hypha_cluster.testing import LocalCluster

from support.callers import Client
from support.cluster import poll
from support.commands import hypha, succeeded

RESULT = "word " * 4_000
SMALL = ["--documents-bytes", "1MiB"]
FUTURE = "2099-01-01T00:00:00Z"
STEPS = [{"id": "a", "agent_id": "bob"}, {"id": "b", "agent_id": "bob", "depends_on": ["a"], "input": "{{a.output}}"}]


def start(starter: Client, id: str, **more):
    return starter.request("POST", "/api/executions?wait_ms=0", {"id": id, "steps": STEPS} | more)


def claim(worker: Client) -> dict:
    [task] = worker.ok("POST", "/api/tasks/claim", {"wait_ms": 20_000})
    return task


def finish(starter: Client, worker: Client, id: str) -> dict:
    assert start(starter, id).status_code == 202
    for _ in STEPS:
        task = claim(worker)
        worker.ok("POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": f"{id} {RESULT}"})
    return starter.ok("GET", f"/api/executions/{id}?wait_ms=20000")


def await_move(*nodes):
    poll(lambda: all(node.metric("hypha_executions_bytes") < len(RESULT) for node in nodes), 20, "the results leave the memory")


def test_a_long_conversation_does_not_make_the_cluster_forget_a_paid_order(tmp_path):
    @workflow
    async def pay(order: str) -> int:
        return await call("charge", order)

    @workflow
    async def converse(turns: int) -> None:
        for _ in range(turns):
            await call("ask_model", RESULT * 3)

    with LocalCluster(tmp_path, size=1, flags=["--documents-bytes", "4MiB"]) as cluster:
        charge = cluster.stub("charge", len)
        cluster.stub("ask_model", len)
        cluster.serve(pay)
        cluster.serve(converse)
        cluster.client.execute(pay, "order-1", id="order-1")
        cluster.client.execute(converse, 25)
        cluster.client.execute(pay, "order-1", id="order-1")
        assert charge.inputs == ["order-1"]


def test_results_beyond_the_memory_survive_the_loss_of_their_coordinator(secured):
    cluster = secured(3, flags=SMALL, durable=True)
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    ids = [f"e{number}" for number in range(10)]
    for id in ids:
        finish(ada, bob, id)
        await_move(*cluster)
    cluster[0].kill()
    reader = ada.at(cluster[2])
    assert [run["output"] for run in reader.ok("GET", "/api/executions?agent_id=bob")] == [f"{id} {RESULT}" for id in reversed(ids)]
    assert [start(reader, "e0").status_code, start(reader, "e0", input="other").status_code] == [200, 409]


def test_a_moved_execution_is_the_same_after_a_restart_and_can_be_forked(secured):
    cluster = secured(flags=SMALL, durable=True)
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    execution = finish(ada, bob, "e")
    await_move(cluster[0])
    cluster.restart()
    assert ada.ok("GET", "/api/executions/e") == execution
    ada.ok("POST", "/api/executions/e/fork", {"from": "b"})
    assert claim(bob)["input"] == f"e {RESULT}"


def test_only_the_starter_deletes_and_only_an_execution_that_has_ended(secured):
    cluster = secured()
    ada, bob = cluster.agent("ada"), cluster.agent("bob")
    finish(ada, bob, "done")
    start(ada, "open")
    assert ada.request("POST", "/api/executions/done/cancel").status_code == 409
    for caller, path, status in [(bob, "/done", 403), (ada, "/open", 409), (ada, "/unknown", 404), (ada, "", 400)]:
        assert caller.request("DELETE", f"/api/executions{path}").status_code == status, path
    for caller, time, count in [(bob, FUTURE, 0), (ada, "2020-01-01T00:00:00Z", 0), (ada, FUTURE, 1)]:
        assert caller.ok("DELETE", f"/api/executions?end_at={time}") == {"deleted": count, "has_more": False}
    assert [run["id"] for run in ada.ok("GET", "/api/executions")] == ["open"]
    assert start(ada, "done").status_code == 202


def test_the_command_line_deletes_one_execution_or_many(make_cluster):
    node = make_cluster(1).start()[0]
    for id, name in zip("abcd", "xxxy"):
        node.post("/api/executions", {"id": id, "name": name, "steps": [{"id": "a", "wait": {"for_ms": 1}}]})
    assert succeeded(hypha("execution", "delete", "a", "--node", node.url)) == "deleted 1 execution\n"
    assert succeeded(hypha("execution", "delete", "--before", FUTURE, "--workflow", "x", "--node", node.url)) == "deleted 2 executions\n"
    assert [run["id"] for run in node.get("/api/executions").json()] == ["d"]

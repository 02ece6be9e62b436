"""State, ordering and deletion of conversations in the Python SDK."""

import datetime
import threading

import pytest
from hypha_cluster import Task, _base_client, agent, call, errors, remote, workflow
from hypha_cluster.testing import LocalCluster, eventually


def test_context_is_listed_and_deleted_by_prefix(hypha_node):
    client = hypha_node.client
    for key in ("a/1", "a/2", "b/1"):
        client.set_context(key, 1, namespace="n")
    assert [entry.key for entry in client.list_context(namespace="n", prefix="a/", order="desc")] == ["a/2", "a/1"]
    with pytest.raises(ValueError, match="prefix"):
        client.clear_context(namespace="n", prefix="")
    assert [client.clear_context(namespace="n", prefix="a/"), client.clear_context(namespace="n")] == [2, 1]
    assert not list(client.list_context(namespace="n"))


@pytest.mark.parametrize("key, limit", [("chat", None), (None, 1)])
def test_work_waits_until_a_cancelled_function_has_stopped(hypha_node, key, limit):
    log, may_stop = [], threading.Event()

    @agent(cluster_concurrency=limit)
    def turn(number: int, task: Task):
        log.append(number)
        try:
            if number == 1:
                eventually(lambda: task.cancelled, "it is cancelled")
                may_stop.wait(30)
        finally:
            log.append(-number)

    hypha_node.serve(turn)
    hypha_node.serve(turn)
    client = hypha_node.client
    for number in (1, 2):
        client.post_task("turn", number, to="turn", id=f"t{number}", concurrency_key=key)
    client.start(turn, 3, id="e", concurrency_key=key)
    eventually(lambda: log, "the first turn runs")
    client.cancel_task("t1")
    assert client.task("t2").waiting_for
    may_stop.set()
    client.result("e", timeout=30)
    assert log == [1, -1, 2, -2, 3, -3]


def test_waiting_for_work_behind_ones_own_key_is_an_error(hypha_node, monkeypatch):
    monkeypatch.setattr(_base_client, "POLL", 0.2)

    @agent
    def outer(kind: str, task: Task):
        if kind == "task":
            task.client.wait_for_task(task.client.post_task("inner", concurrency_key=kind).id)
        task.client.execute(remote(agent="inner"), None, concurrency_key=kind)

    hypha_node.serve(outer)
    client = hypha_node.client
    task = client.wait_for_task(client.post_task("task", to="outer", concurrency_key="task").id, timeout=20)
    assert "both have the concurrency key" in task.reason
    with pytest.raises(errors.ExecutionFailed, match="both have the concurrency key"):
        client.execute(outer, "execution", concurrency_key="execution", timeout=20)


def test_finished_work_is_deleted(hypha_node):
    client, later = hypha_node.client, datetime.datetime.now() + datetime.timedelta(hours=1)
    for start, cancel, delete, delete_all, remaining in [
        (lambda id: client.post_task("work", id=id), client.cancel_task, client.delete_task, client.delete_tasks, client.tasks),
        (lambda id: client.start(remote(agent="absent"), 1, id=id), client.cancel, client.delete_execution, client.delete_executions,
         client.executions),
    ]:
        for id in "abc":
            start(id)
        cancel("a")
        cancel("b")
        delete("a")
        delete("a")
        with pytest.raises(errors.Conflict):
            delete("c")
        assert delete_all(before=later) == 1 and [work.id for work in remaining()] == ["c"]


def test_a_long_conversation_does_not_make_the_cluster_forget_an_id(tmp_path):
    @workflow
    async def converse(turns: int) -> int:
        messages = ["word " * 80_000]
        for _ in range(turns):
            messages.append(await call("model", messages))
        return len(messages)

    with LocalCluster(tmp_path, size=1, flags=["--documents-bytes", "8MiB"]) as cluster:
        client, charge = cluster.client, cluster.stub("charge", "charged")
        cluster.stub("model", "a reply")
        cluster.serve(converse)
        client.execute(remote(agent="charge"), 1, id="order-1")
        assert client.execute(converse, 15, timeout=60) == 16
        assert client.execute(remote(agent="charge"), 1, id="order-1") == "charged" and charge.inputs == [1]

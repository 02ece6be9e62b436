"""A restore after the loss of all nodes, while clients keep running and the backup has unfinished work."""

import time

import pytest
from hypha_cluster import Client, Worker, call, step, workflow
from hypha_cluster.testing import _running

from support.cluster import poll
from support.commands import hypha, succeeded
from support.world import settle

charged: list[int] = []


@workflow
async def charge(amount: int) -> int:
    await step(charged.append, amount)
    return amount


@workflow
async def order(amount: int) -> int:
    return await call(charge, amount)


@pytest.fixture
def cluster(secured):
    cluster = secured(2, durable=True)
    settle(cluster.nodes)
    return cluster


def connect(cluster) -> Client:
    return Client([node.url for node in cluster], token=cluster.operator.token, agent="ada")


def back_up(cluster):
    settle(cluster.nodes)
    succeeded(hypha("data", "backup", str(cluster[0].data), str(cluster.directory / "backup")))


def restore(cluster, *flags: str):
    for node in cluster:
        node.kill()
        node.wipe()
    succeeded(hypha("data", "restore", "--new-cluster", *flags, "--key-file", str(cluster.key_file),
                    str(cluster.directory / "backup"), str(cluster[0].data)))
    cluster.start()
    settle(cluster.nodes)


def test_a_client_that_only_publishes_is_told_of_its_lost_writes_and_does_not_wait_for_them_again(cluster, caplog):
    back_up(cluster)
    with Client([cluster[1].url, cluster[0].url], token=cluster.operator.token, agent="ada") as client:
        client.publish("orders", "placed")
        restore(cluster)
        cluster[1].end()
        cluster[1].start()
        settle(cluster.nodes)
        for _ in range(10):
            client.publish("orders", "placed")
    assert sum(node.metric("hypha_clock_waits_total") for node in cluster) <= len(cluster)
    assert caplog.text.count("the cluster has lost writes") == 1


def test_a_paused_restore_repeats_no_step_until_the_operator_resumes_it(cluster):
    charged.clear()
    with connect(cluster) as client:
        with _running(Worker(order, charge, client=client)):
            client.set_schedule("rent", charge, 7, every=3_600)
        with _running(Worker(order, client=client)):
            for id, amount in ("paid", 1), ("due", 2), ("also-due", 3):
                client.start(order, amount, id=id)
                poll(lambda: list(client.executions(parent=id)), 20, "the child has started")
        client.start(charge, 4, id="held")
        client.request("POST", "/api/executions/held/pause")
        client.set_schedule("rent", charge, 7, every=1)
        back_up(cluster)
        restore(cluster, "--paused")
        cluster[0].wait_for_output("schedules of the backup")
        # The pauses outlast the start that has made them.
        cluster.restart()

        assert client.schedule("rent").paused
        with _running(Worker(order, charge, client=client)):
            assert client.execute(order, 100) == 100
            time.sleep(2)
            assert charged == [100]
            assert {client.execution(id).status for id in ("paid", "due", "also-due", "held")} == {"paused"}

            client.cancel("paid")
            client.resume("due")
            assert client.result("due", timeout=20) == 2
            for name in order, charge:
                client.resume_all(name)
            assert client.result("also-due", timeout=20) == 3
            assert client.execution("held").status == "paused"
            assert [amount for amount in charged if amount != 7] == [100, 2, 3]


def test_a_paused_restore_undoes_nothing_for_a_deadline_that_has_passed_since_the_backup(cluster):
    steps = [{"id": "charge", "wait": {"for_ms": 1}, "undo": {"agent_id": "ada", "input": "refund"}},
             {"id": "ship", "agent_id": "shipper", "depends_on": ["charge"]}]
    with connect(cluster) as client:
        client.request("POST", "/api/workflows", {"name": "sale", "steps": steps})
        client.request("POST", "/api/workflows/sale/execute?wait_ms=0", {"id": "shipped", "timeout_ms": 10_000})
        deadline = time.monotonic() + 10
        back_up(cluster)
        for node in cluster:
            node.kill()
        time.sleep(max(0, deadline - time.monotonic()))
        restore(cluster, "--paused")
        assert client.request("POST", "/api/tasks/claim", {"agent_id": "ada", "wait_ms": 2_000}) == []
        assert client.execution("shipped").status == "paused"
        client.resume("shipped")
        [undo] = client.request("POST", "/api/tasks/claim", {"agent_id": "ada", "wait_ms": 4_000})
        assert undo["input"] == "refund"


def test_only_a_new_cluster_can_be_paused(tmp_path):
    refused = hypha("data", "restore", "--paused", str(tmp_path / "backup"), str(tmp_path / "data"))
    assert refused.returncode == 2 and "--new-cluster" in refused.stderr

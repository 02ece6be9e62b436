"""A restore after the loss of all nodes, while clients keep running and the backup has unfinished work."""

import time

import pytest
from hypha_cluster import Client, Worker, call, step, workflow
from hypha_cluster.testing import _running

from support.cluster import poll
from support.commands import hypha, succeeded
from support.retention import consume, join_group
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
        restore(cluster)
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


def resume(cluster):
    succeeded(hypha("data", "resume", "--node", cluster[1].url, HYPHA_TOKEN=cluster.operator.token))


def test_all_kinds_of_work_wait_for_one_command(cluster):
    def claim(client, wait_ms: int) -> set[str]:
        return {task["input"] for task in client.ok("POST", "/api/tasks/claim", {"agent_id": "ada", "wait_ms": wait_ms, "max": 10})}

    def take(wait_ms: int) -> list:
        return [one["content"] for one in operator.ok("POST", f"/api/bus/mailbox/ada/take?wait_ms={wait_ms}")]

    def post(client, input: str):
        client.ok("POST", "/api/tasks", {"description": "pay", "input": input, "created_by": "ada", "assigned_to": ["ada"]})

    operator, tenant = cluster.operator, cluster.tenant("acme")
    for client in operator, tenant:
        client.ok("PUT", "/api/agents/ada", {})
    post(operator, "claimed")
    assert claim(operator, 20_000) == {"claimed"}
    steps = [{"id": "charge", "wait": {"for_ms": 1}, "undo": {"agent_id": "ada", "input": "undo"}},
             {"id": "ship", "agent_id": "shipper", "depends_on": ["charge"]}]
    operator.ok("POST", "/api/executions?wait_ms=500", {"id": "cancelled", "steps": steps})
    operator.ok("POST", "/api/executions/cancelled/cancel")
    operator.ok("POST", "/api/executions?wait_ms=0", {"steps": [{"id": "run", "agent_id": "ada", "input": "step"}]})
    operator.ok("PUT", "/api/workflows/rent", {"steps": [{"id": "nap", "wait": {"for_ms": 1}}]})
    for name in "rent", "kept":
        operator.ok("PUT", f"/api/schedules/{name}", {"workflow": "rent", "every_ms": 3_600_000})
    post(operator, "posted")
    post(tenant, "of the tenant")
    operator.ok("POST", "/api/bus/messages", {"sender": "ada", "receiver": "ada", "message_type": "query", "content": "letter"})
    with join_group(cluster[0], "payers", "bills"):
        pass
    bill = operator.ok("POST", "/api/events", {"topic": "bills", "type": "due", "source": "ada"})
    back_up(cluster)
    restore(cluster)

    with join_group(cluster[0], "payers", "bills"):
        assert not claim(operator, 1_000) and not take(200) and not claim(tenant, 200)
        assert cluster[0].metric("hypha_group_delivered_total") == 0
    assert "hypha data resume" in operator.ok("GET", "/api/tasks?status=open")[0]["waiting_for"]
    post(operator, "new")
    assert claim(operator, 20_000) == {"new"}
    operator.ok("POST", "/api/schedules/kept/pause")

    resume(cluster)
    resumed: set[str] = set()
    poll(lambda: resumed.update(claim(operator, 1_000)) or resumed >= {"claimed", "undo", "step", "posted"}, 30, "all tasks continue")
    assert claim(tenant, 20_000) == {"of the tenant"} and take(20_000) == ["letter"]
    assert consume(cluster[0], "payers", "bills", 1) == [bill["id"]]
    poll(lambda: not operator.ok("GET", "/api/schedules/rent")["paused"], 20, "the schedule continues")
    assert operator.ok("GET", "/api/schedules/kept")["paused"]


@pytest.mark.parametrize("flags, status", [([], "paused"), (["--new-cluster", "--resume"], "running")])
def test_the_backup_of_a_single_node_is_paused_unless_the_operator_says_otherwise(make_cluster, tmp_path, flags, status):
    [node] = make_cluster(1, durable=True).start()
    assert node.post("/api/executions?wait_ms=0", {"id": "due", "steps": [{"id": "pay", "agent_id": "ada"}]}).ok
    succeeded(hypha("data", "backup", str(node.data), str(tmp_path / "backup")))
    node.kill()
    node.wipe()
    succeeded(hypha("data", "restore", *flags, str(tmp_path / "backup"), str(node.data)))
    settle([node.start()])
    assert node.get("/api/executions/due").json()["status"] == status


def test_only_a_new_cluster_can_be_paused(tmp_path):
    refused = hypha("data", "restore", "--paused", str(tmp_path / "backup"), str(tmp_path / "data"))
    assert refused.returncode == 2 and "--new-cluster" in refused.stderr

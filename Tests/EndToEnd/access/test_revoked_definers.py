"""An execution that has failed with its definer's token continues once the same subject has put the workflow again."""

from support.callers import Client
from support.cluster import poll

FLOW = {"steps": [{"id": "a", "agent_id": "worker"}]}


def await_status(client: Client, id: str, status: str):
    poll(lambda: client.ok("GET", f"/api/executions/{id}")["status"] == status, 20, f"{id} is {status}")


def claim(worker: Client) -> dict:
    [task] = worker.ok("POST", "/api/tasks/claim", {"max": 1, "wait_ms": 20_000})
    return task


def complete(worker: Client):
    task = claim(worker)
    worker.ok("POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": 1})


def test_only_the_same_subject_replaces_a_revoked_definer(secured):
    cluster = secured(durable=True)
    operator, shop, ada, worker = cluster.operator, cluster.client("shop"), cluster.client("ada"), cluster.agent("worker")
    shop.ok("PUT", "/api/workflows/flow", FLOW)
    ada.ok("POST", "/api/workflows/flow/execute?wait_ms=0", {"id": "run"})
    cluster.revoke(shop)
    await_status(ada, "run", "failed")
    operator.ok("PUT", "/api/workflows/flow", FLOW)
    for caller in ada, operator:
        caller.denied("POST", "/api/executions/run/retry")
        caller.denied("POST", "/api/executions/run/fork", {"from": "a"})

    operator.ok("DELETE", "/api/workflows/flow")
    shop = cluster.client("shop")
    shop.ok("PUT", "/api/workflows/flow", {"steps": [{"id": "a", "agent_id": "other"}]})
    assert "put the same workflow again" in ada.request("POST", "/api/executions/run/retry").text
    fork = operator.ok("POST", "/api/executions/run/fork", {"from": "a"})["id"]
    complete(worker)
    await_status(operator, fork, "completed")

    shop.ok("PUT", "/api/workflows/flow", FLOW)
    ada.ok("POST", "/api/executions/run/retry")
    cluster.restart()
    complete(worker)
    await_status(ada, "run", "completed")


def test_a_retry_continues_the_children_of_a_revoked_definer(secured):
    cluster = secured()
    ada, worker = cluster.client("ada"), cluster.agent("worker")

    def define() -> Client:
        shop = cluster.client("shop")
        shop.ok("PUT", "/api/workflows/outer", {"steps": [{"id": "a", "workflow": "inner"}]})
        return shop

    cluster.client("supplier").ok("PUT", "/api/workflows/inner", FLOW)
    shop = define()
    ada.ok("POST", "/api/workflows/outer/execute?wait_ms=0", {"id": "run"})
    for _ in range(2):
        claim(worker)
        cluster.revoke(shop)
        await_status(ada, "run", "failed")
        shop = define()
        ada.ok("POST", "/api/executions/run/retry")
    complete(worker)
    await_status(ada, "run", "completed")


def test_the_execution_of_a_revoked_starter_can_only_be_forked(secured):
    cluster = secured()
    ada, worker = cluster.client("ada"), cluster.agent("worker")
    ada.ok("POST", "/api/executions?wait_ms=0", {"id": "run", **FLOW})
    cluster.revoke(ada)
    ada = cluster.client("ada")
    await_status(ada, "run", "failed")
    refusal = ada.request("POST", "/api/executions/run/retry")
    assert refusal.status_code == 403 and "/api/executions/run/fork" in refusal.text
    fork = ada.ok("POST", "/api/executions/run/fork", {"from": "a"})["id"]
    complete(worker)
    await_status(ada, fork, "completed")

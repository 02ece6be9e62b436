"""How a mismatch or an uncaught operation ends a durable function, as its caller sees it."""

import pytest
from hypha_cluster import CallFailed, NonRetryableError, agent, call, errors, receive, step, workflow
from hypha_cluster.testing import eventually


def payer(payments: list[int], error: Exception):
    """An agent that pays and raises `error`. Each later run passes another amount."""

    def pay(amount: int) -> None:
        payments.append(amount)

    @agent(durable=True)
    async def paying(_: str) -> str:
        is_first = not payments
        await step(pay, 1 if is_first else 2)
        if is_first:
            raise error
        return "paid"

    return paying


def test_a_caller_cannot_catch_the_mismatch_of_an_agent(hypha_node):
    client, payments = hypha_node.client, []
    paying = payer(payments, ConnectionError())

    @workflow
    async def order(_: None) -> str:
        try:
            return await call(paying, "pay", attempts=2)
        except CallFailed:
            return "paid in another way"

    hypha_node.serve(paying, order)
    client.start(order, None, id="e")
    child = eventually(lambda: [it.execution_id for it in client.steps("e") if it.kind == "call"], "it has called")[0]
    assert eventually(lambda: client.execution(child).failure, "the agent has paused").code == "bug"
    client.resume(child)
    eventually(lambda: (failure := client.execution(child).failure) and failure.code == "mismatch", "the agent has stopped")
    assert (client.execution(child).status, client.execution("e").status) == ("paused", "running")
    client.resume(child, accept=True)
    assert (client.result("e", timeout=30), payments) == ("paid", [1])


def test_the_retry_of_a_posted_task_can_accept_a_mismatch(hypha_node):
    client, payments = hypha_node.client, []
    hypha_node.serve(payer(payments, NonRetryableError("down")))
    client.post_task("pay", to="paying", id="t", attempts=1)
    assert client.wait_for_task("t").failure.code == "failed"
    client.retry_task("t")
    assert client.wait_for_task("t").failure.code == "mismatch"
    client.retry_task("t", accept=True)
    assert (client.wait_for_task("t").status, payments) == ("completed", [1])


@pytest.mark.parametrize("code", ["timeout", "deadline"])
def test_an_uncaught_operation_passes_on_its_code(hypha_node, code):
    @workflow
    async def slow(_: None) -> None:
        await receive()

    @workflow
    async def impatient(_: None) -> None:
        await (receive(timeout=0.1) if code == "timeout" else call(slow, None, timeout=1))

    hypha_node.serve(slow, impatient)
    with pytest.raises(errors.ExecutionFailed) as failed:
        hypha_node.client.execute(impatient, None)
    assert (failed.value.execution.status, failed.value.execution.failure.code) == ("failed", code)

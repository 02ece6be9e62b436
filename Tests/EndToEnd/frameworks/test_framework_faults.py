"""The same agent in each framework survives nine faults on three nodes, with the gateway and with a direct provider.

Each fault strikes after the refund is recorded. A run is judged by the tools' ledger and the provider's requests, not by its journal.
"""

import contextlib
import functools

import pytest
from hypha_cluster import remote
from hypha_cluster.errors import ExecutionFailed

from programs.desks.desk_tools import INSTRUCTIONS, large_receipt
from support.cluster import poll
from support.desks import FRAMEWORKS, TOOLS, WAIT_S, Desk, texts
from support.world import settle

STRICT_WORKFLOW = """
from hypha_cluster import call, workflow

@workflow(strict=True)
async def strict_desk(order: str) -> str:
    return await call("desk", order)
"""


def no_fault(desk, order):
    desk.start(order)


def killed_node(desk, order):
    with desk.during_notify(order):
        desk.connections(desk.runners[0])[-1].kill()


def killed_worker(desk, order):
    with desk.during_notify(order):
        desk.kill_worker(order)


def killed_node_and_worker(desk, order):
    with desk.during_notify(order):
        desk.connections(desk.runners[0])[-1].kill()
        desk.kill_worker(order)


def tool_fails_once(desk, order):
    desk.inject(order, "flaky")
    desk.start(order)


def tool_fails_until_retry(desk, order):
    broken = desk.inject(order, "broken")
    desk.start(order)
    with pytest.raises(ExecutionFailed, match="the mail server is down"):
        desk.result(order)
    broken.unlink()
    desk.client.retry(order)


def large_result(desk, order):
    """The worker is killed too, so that its successor has to load the result."""
    desk.inject(order, "large")
    killed_worker(desk, order)


def deployment_during_approval(desk, order):
    runner, reworded = desk.runners[0], "You are a friendly clerk."
    desk.start(order, "careful_desk")
    [approval] = desk.wait(order, lambda: list(desk.client.approvals(order)), "the approval is in the inbox")
    before = len(desk.connections(runner, "careful_desk"))
    runner.add("desk_tools.py", (runner.path / "desk_tools.py").read_text().replace(INSTRUCTIONS, reworded))
    poll(lambda: len(desk.connections(runner, "careful_desk")) > before, WAIT_S, "the new version has connected")
    assert desk.effects(order, "refund") and not desk.effects(order, "connect")
    desk.client.approve(approval)
    desk.result(order)
    assert reworded in texts(desk.requests(order)[-1], "system")


def strict_partition(desk, order):
    """Each side has a worker that reaches only its own nodes, and both reach the provider."""
    minority, majority = desk.nodes[:1], desk.nodes[1:]
    desk.stop_runners()
    desk.start_runner(minority, {"strict.py": STRICT_WORKFLOW})
    poll(lambda: all(node.get("/api/workflows/strict_desk").ok for node in desk.nodes), WAIT_S, "the workflow is defined")
    with desk.during_notify(order, lambda order: desk.client.start(remote(workflow="strict_desk"), order, id=order)):
        desk.world.cut(minority, majority)
    desk.start_runner(majority, {"strict.py": STRICT_WORKFLOW})
    poll(lambda: majority[0].get(f"/api/executions/{order}").json()["status"] == "completed", WAIT_S, "the majority has finished")
    desk.world.heal()
    settle(desk.nodes)
    desk.stop_runners()


#: How often `notify` begins, which shows that the fault has struck.
NOTIFY_TRIES = {no_fault: 1, killed_node: 1, killed_worker: 2, killed_node_and_worker: 2, tool_fails_once: 2, tool_fails_until_retry: 2,
                large_result: 2, deployment_during_approval: 1, strict_partition: 2}
IN_CI = {("langgraph", "gateway", killed_worker), ("pydantic_ai", "gateway", large_result), ("openai_agents", "gateway", deployment_during_approval)}
ROWS = [pytest.param(framework, route, fault, marks=[] if (framework, route, fault) in IN_CI else [pytest.mark.soak])
        for framework in FRAMEWORKS for route in ("gateway", "direct") for fault in NOTIFY_TRIES]


@pytest.fixture(scope="module")
def open_desk(tmp_path_factory):
    """Consecutive rows share a desk. With a parametrized fixture, pytest would reorder the rows and start it repeatedly."""
    with contextlib.ExitStack() as stack:
        @functools.lru_cache(maxsize=1)
        def open_desk(framework: str, route: str) -> Desk:
            stack.close()
            return stack.enter_context(Desk(tmp_path_factory.mktemp(framework), framework, route))
        yield open_desk


@pytest.fixture
def desk(open_desk, framework, route):
    """The shared desk, after repairing the previous row's fault."""
    desk = open_desk(framework, route)
    desk.world.heal()
    for node in desk.nodes:
        if not node.running:
            node.join(desk.nodes).start()
    settle(desk.nodes)
    if not desk.runners:
        desk.start_runner(desk.nodes)
    yield desk
    for runner in desk.runners:
        print(runner.log.read_text()[-5_000:])


@pytest.mark.parametrize("framework, route, fault", ROWS)
def test_the_refund_is_paid_once_and_no_model_call_is_repeated(desk, fault):
    order = fault.__name__
    fault(desk, order)
    assert desk.result(order) == f"{order} is done"

    lookups, refunds, mails = (len(desk.effects(order, tool)) for tool in TOOLS)
    assert (lookups, refunds) == (1, 1)
    # The minority's worker may finish its running tool, but cannot record that.
    assert mails in ((1, 2) if fault is strict_partition else (1,))
    assert len(desk.effects(order, "connect")) == NOTIFY_TRIES[fault]

    requests = desk.requests(order)
    assert [len(texts(request, "tool")) for request in requests] == [0, 1, 2, 3]
    assert {request.headers.get("authorization") == "Bearer sk-direct" for request in requests} == {desk.route == "direct"}
    has_all_results = texts(requests[-1], "tool") == ["found", large_receipt(order) if fault is large_result else "paid", "sent"]
    assert has_all_results, [text[:80] for text in texts(requests[-1], "tool")]

    def counts_each_call_once():
        usage = desk.client.execution(order).token_usage
        assert usage and (usage.prompt_tokens, usage.completion_tokens) == (4 * 10, 4 * 5)
        return True
    poll(counts_each_call_once, 20, "the execution has the provider's token counts")

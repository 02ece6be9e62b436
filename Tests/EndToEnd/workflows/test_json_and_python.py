"""One table of tests for both kinds of workflow. Each scenario is defined in JSON and in Python, and no test knows which it runs."""

import collections
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from hypha_cluster import Cancelled, Client, NonRetryableError, agent, call, errors, gather, shield, wait_for, workflow
from hypha_cluster.testing import serving

from support.cluster import poll

#: For each order, the actions that the agent has begun.
actions: dict[str, list[str]] = collections.defaultdict(list)
#: The orders that cannot be shipped.
out_of_stock: set[str] = set()


@agent
async def shop(request: list[str]) -> str:
    action, order = request
    actions[order].append(action)
    if action == "ship" and order in out_of_stock:
        raise NonRetryableError("out of stock")
    return f"{action} {actions[order].count(action)}"


@agent
async def echo(value: Any) -> Any:
    return value


def json_action(action: str) -> dict:
    return {"agent_id": "shop", "input": [action, "{{input}}"]}


def json_wait(topic: str) -> dict:
    return {"wait": {"topic": topic, "correlation_id": "{{input}}"}}


def json_result(*expressions: str) -> dict:
    return {"id": "result", "agent_id": "echo", "input": ["{{" + expression + "}}" for expression in expressions]}


def in_sequence(**steps: dict) -> list[dict]:
    names = list(steps)
    return [{"id": name, "depends_on": names[:index], **steps[name]} for index, name in enumerate(names)]


def python_action(action: str, order: str):
    return call(shop, [action, order], name=action)


async def python_wait(topic: str, order: str) -> int:
    return (await wait_for(topic, correlation_id=order)).data["number"]


async def two_topics(order: str) -> list[int]:
    return [await python_wait("paid", order), await python_wait("packed", order)]


async def consecutive_waits(order: str) -> list[int]:
    return [await python_wait("paid", order), await python_wait("paid", order)]


async def concurrent_waits(order: str) -> list[int]:
    return list(await gather(python_wait("paid", order), python_wait("paid", order)))


async def booking(order: str) -> str:
    await python_action("reserve", order)
    try:
        await python_wait("paid", order)
    except Cancelled:
        with shield():
            await python_action("release", order)
        raise
    return await python_action("ship", order)


async def purchase(order: str) -> list[str]:
    return [await python_action(action, order) for action in ("pay", "ship", "mail")]


BOTH_NUMBERS = json_result("first.output.data.number", "second.output.data.number")
SCENARIOS = {
    two_topics: [*in_sequence(first=json_wait("paid"), second=json_wait("packed")), BOTH_NUMBERS],
    consecutive_waits: [*in_sequence(first=json_wait("paid"), second=json_wait("paid")), BOTH_NUMBERS],
    concurrent_waits: [{"id": "first", **json_wait("paid")}, {"id": "second", **json_wait("paid")}, BOTH_NUMBERS],
    booking: in_sequence(reserve=json_action("reserve") | {"undo": json_action("release")}, paid=json_wait("paid"), ship=json_action("ship")),
    purchase: [
        *in_sequence(pay=json_action("pay"), ship=json_action("ship"), mail=json_action("mail")),
        json_result("pay.output", "ship.output", "mail.output"),
    ],
}


class Order:
    """One execution, whose id is also its input. This class holds all the differences between the two kinds."""

    def __init__(self, client: Client, kind: str):
        self.client, self._kind, self.id = client, kind, uuid.uuid4().hex
        self.actions = actions[self.id]

    def start(self, scenario, client: Client | None = None, **options):
        return (client or self.client).start(f"{self._kind}_{scenario.__name__}", self.id, id=self.id, **options)

    def step_name(self, action: str) -> str:
        return action if self._kind == "json" else f"{action}#1"

    def waits(self) -> list[str]:
        """The states of the waits that have begun."""
        if self._kind == "python":
            return sorted(step.status for step in self.client.steps(self.id) if "wait_for" in step.name)
        steps = self.client.request("GET", f"/api/executions/{self.id}")["steps"]
        return sorted("open" if step["completed_at"] is None else step["status"] for step in steps
                      if step["id"] in ("first", "second", "paid") and step["status"] != "pending")

    def expect_waits(self, *states: str):
        poll(lambda: self.waits() == list(states), 20, f"the waits are {states}")

    def publish(self, topic: str, number: int):
        self.client.publish(topic, "news", {"number": number}, correlation_id=self.id)

    def result(self):
        return self.client.result(self.id, timeout=30)

    def failure(self):
        with pytest.raises(errors.ExecutionFailed) as failed:
            self.result()
        return failed.value.execution


@pytest.fixture(scope="module")
def client(three):
    functions = [workflow(name=f"python_{function.__name__}")(function) for function in SCENARIOS]
    with Client(three[0].url, agent="customer") as client, serving(shop, echo, *functions, client=client):
        for function, steps in SCENARIOS.items():
            client.define_workflow(f"json_{function.__name__}", steps)
        poll(lambda: all(len(node.get("/api/workflows").json()) == 2 * len(SCENARIOS) for node in three), 20, "all nodes have the workflows")
        yield client


@pytest.fixture(params=["json", "python"])
def order(client, request) -> Order:
    return Order(client, request.param)


def test_events_before_the_start_are_received(order):
    order.client.publish("paid", "news", {"number": 0}, correlation_id="another order")
    order.publish("packed", 2)
    order.publish("paid", 1)
    order.start(two_topics)
    assert order.result() == [1, 2]


def test_an_event_between_the_start_and_its_wait_is_received(order):
    order.start(two_topics)
    order.expect_waits("open")
    order.publish("packed", 2)
    order.publish("paid", 1)
    assert order.result() == [1, 2]


@pytest.mark.parametrize("scenario", [consecutive_waits, concurrent_waits])
def test_two_waits_need_two_events(order, scenario):
    order.start(scenario)
    order.publish("paid", 1)
    order.expect_waits("completed", "open")
    order.publish("paid", 2)
    assert sorted(order.result()) == [1, 2]


def test_two_waits_receive_early_events_in_order(order):
    for number in (1, 2, 3):
        order.publish("paid", number)
    order.start(consecutive_waits)
    assert order.result() == [1, 2]


def test_a_completed_execution_does_not_clean_up(order):
    order.start(booking)
    order.expect_waits("open")
    order.publish("paid", 1)
    assert order.result() == "ship 1"
    assert order.actions == ["reserve", "ship"]


def test_a_cancellation_cleans_up_before_the_end(order):
    order.start(booking)
    order.expect_waits("open")
    order.client.cancel(order.id)
    assert order.failure().status == "cancelled"
    assert order.actions == ["reserve", "release"]


def test_the_deadline_cleans_up_and_a_retry_is_then_refused(order):
    order.start(booking, timeout=3)
    ended = order.failure()
    assert (ended.status, ended.failure.code) == ("failed", "deadline")
    assert order.actions == ["reserve", "release"]
    with pytest.raises(errors.Conflict, match="fork"):
        order.client.retry(order.id)


def test_a_retry_continues_after_a_deadline_without_cleanup(order):
    order.publish("paid", 1)
    order.start(consecutive_waits, timeout=3)
    assert order.failure().failure.code == "deadline"
    order.publish("paid", 2)
    order.client.retry(order.id)
    assert order.result() == [1, 2]


def test_a_retry_continues_at_the_failed_step_under_the_same_id(order):
    out_of_stock.add(order.id)
    order.start(purchase)
    failure = order.failure().failure
    assert (failure.code, failure.step) == ("failed", order.step_name("ship"))
    order.client.retry(order.id)
    assert "out of stock" in order.failure().failure.message

    out_of_stock.remove(order.id)
    assert order.client.retry(order.id).id == order.id
    assert order.result() == ["pay 1", "ship 3", "mail 1"]
    assert order.actions == ["pay", "ship", "ship", "ship", "mail"]


def test_a_fork_keeps_the_earlier_outcomes_and_leaves_the_original(order):
    order.start(purchase)
    order.result()
    fork = order.client.fork(order.id, order.step_name("ship"))
    assert order.client.result(fork.id, timeout=30) == ["pay 1", "ship 2", "mail 2"]
    assert order.result() == ["pay 1", "ship 1", "mail 1"]
    assert order.actions == ["pay", "ship", "mail", "ship", "mail"]


def test_a_fork_continues_an_execution_that_has_cleaned_up(order):
    order.start(booking)
    order.expect_waits("open")
    order.client.cancel(order.id)
    order.failure()
    order.publish("paid", 1)
    fork = order.client.fork(order.id, order.step_name("reserve"))
    assert order.client.result(fork.id, timeout=30) == "ship 1"
    assert order.actions == ["reserve", "release", "reserve", "ship"]


def test_one_id_runs_once_if_it_is_started_at_all_nodes_and_after_its_end(order, three):
    together = threading.Barrier(len(three), timeout=20)

    def start_at(node):
        with Client(node.url, agent="customer") as client:
            together.wait()
            return order.start(purchase, client).started_at

    with ThreadPoolExecutor(len(three)) as pool:
        assert len(set(pool.map(start_at, three))) == 1
    assert order.result() == ["pay 1", "ship 1", "mail 1"]
    assert order.start(purchase).status == "completed"
    assert order.actions == ["pay", "ship", "mail"]

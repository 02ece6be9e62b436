"""Each caller has its own conversations, and a worker reaches them only through that caller's tasks."""

import zlib

import pytest
from hypha_cluster import AsyncTask, Client, Task, agent, call, errors, remote
from hypha_cluster._frameworks import AgentRun, History, Turn
from hypha_cluster.testing import serving

from support.callers import running, secret


async def reply(message: str, id: str | None) -> list[str]:
    turn, history = await Turn.begin(AgentRun.begin("adviser"), History(id))
    await turn.finish({"items": [message]})
    return [*history, message]


@agent(durable=True)
async def support(message: str, task: AsyncTask) -> list[str]:
    return await reply(message, task.conversation_id or "chosen")


@agent(durable=True)
async def billing(message: str, task: AsyncTask) -> list[str]:
    return await reply(message, task.conversation_id or "chosen")


@agent(durable=True)
async def caller(message: str) -> list[str]:
    return await call(support, message)


@agent
def poster(message: str, task: Task) -> list[str]:
    return task.client.execute(support, message, conversation=task.conversation_id, timeout=60)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("conversations"), 3) as cluster:
        yield cluster


def connect(cluster, name: str, *grants: str, at: int = 0) -> Client:
    return Client(cluster.url(at), token=cluster.agent(name, *grants).at(cluster[at]).token)


@pytest.fixture(scope="module", autouse=True)
def workers(cluster):
    """The first two have only the grants that every agent of `hypha run` has."""
    minimal = ("act agent {me}", "work task >")
    with (connect(cluster, "support", *minimal, at=1) as first, connect(cluster, "billing", *minimal, at=2) as second,
          connect(cluster, "caller") as third, connect(cluster, "poster") as fourth,
          serving(support, client=first), serving(billing, client=second), serving(caller, client=third), serving(poster, client=fourth)):
        yield


@pytest.fixture
def customers(cluster):
    with connect(cluster, secret()) as lee, connect(cluster, secret()) as kim:
        yield lee, kim


def say(client: Client, message: str, conversation: str | None = "1", to: str = "support") -> list[str]:
    return client.execute(remote(agent=to), message, conversation=conversation, timeout=60)


@pytest.mark.parametrize(("to", "conversation"), [("support", "1"), ("support", None), ("caller", None), ("poster", "1")])
def test_two_callers_have_separate_conversations_under_one_id(customers, to, conversation):
    lee, kim = customers
    assert say(lee, "4111", conversation, to) == ["4111"]
    assert say(kim, "hello", conversation, to) == ["hello"]
    assert say(lee, "again", conversation, to) == ["4111", "again"]


def test_tasks_and_executions_of_any_agent_continue_the_conversation_that_they_name(customers):
    lee, _ = customers
    say(lee, "one")
    task = lee.post_task("two", to="billing", conversation="1")
    assert lee.wait_for_task(task.id, timeout=60).result == ["one", "two"]
    say(lee, "three", None)
    with pytest.raises(errors.ExecutionFailed, match="that of other agents"):
        say(lee, "four", None, to="billing")


def test_only_its_owner_reads_and_deletes_a_conversation(cluster):
    owner, eve, card = cluster.agent(secret()), cluster.agent(secret()), secret()
    with Client(cluster.url(0), token=owner.token) as lee, Client(cluster.url(0), token=eve.token) as other:
        task = lee.post_task(card, to="support", conversation="1")
        lee.wait_for_task(task.id, timeout=60)
        assert card in owner.get("/api/conversations/1").text and owner.ok("GET", "/api/conversations") == [{"id": "1"}]
        assert eve.ok("GET", "/api/conversations/1") == eve.ok("GET", "/api/conversations") == []
        namespaces = [it["namespace"] for it in cluster.operator.ok("GET", "/api/context")]
        for path in (*(f"/api/context/{it}" for it in namespaces), *(f"/api/conversations/1?{it}" for it in (f"owner={owner.name}", f"for_task={task.id}"))):
            eve.denied("GET", path)
            eve.denied("DELETE", path)
        assert card not in eve.get("/api/events?limit=1000").text
        other.delete_conversation("1")
        assert say(lee, "again") == [card, "again"]
        lee.delete_conversation("1")
        assert say(lee, "anew") == ["anew"]
        with Client(cluster.url(0), token=cluster.operator.token) as operator:
            operator.delete_conversation("1", owner=owner.name)
        assert owner.ok("GET", "/api/conversations/1") == []


def test_a_worker_opens_no_other_conversation_by_naming_it_for_work_of_its_own(cluster):
    lee, eve, given, own, workflow = cluster.agent(secret()), cluster.agent(secret()), secret(), secret(), secret()
    lee.ok("POST", "/api/tasks", {"id": given, "description": "d", "assigned_to": eve.name, "conversation_id": "weather"})
    eve.ok("POST", f"/api/tasks/{given}/claim", {})
    eve.ok("PUT", "/api/conversations/bank/planted", {"value": 1, "for_task": given})
    for id in "bank", "weather":
        lee.ok("PUT", f"/api/conversations/{id}/card", {"value": 4111})
        eve.ok("POST", "/api/tasks", {"id": own + id, "description": "d", "assigned_to": eve.name, "conversation_id": id, "for_task": given})
        eve.ok("POST", f"/api/tasks/{own + id}/claim", {})
    eve.ok("PUT", f"/api/workflows/{workflow}", {"steps": [{"id": "a", "agent_id": eve.name, "conversation_id": "bank"}]})
    run = lee.ok("POST", f"/api/workflows/{workflow}/execute?wait_ms=0", {})
    step = eve.ok("POST", "/api/tasks/claim", {"wait_ms": 10_000})[0]["id"]
    assert step == f"{run['id']}:a" and eve.ok("GET", f"/api/conversations/weather?for_task={own}weather")
    for task in given, own + "bank", step:
        eve.denied("GET", f"/api/conversations/bank?for_task={task}")


def test_a_conversation_without_an_owner_stays_with_the_caller_that_has_used_it(cluster, customers):
    (lee, kim), id = customers, "old/1%"
    say(lee, "unrelated", id)
    lee.delete_conversation(id)
    # The keys as release 0.4.0 has written them.
    namespace, entry = f"conversations.{zlib.crc32(id.encode()) % 1024}", {"id": "e", "parents": [], "values": [{"items": ["4111"]}]}
    with Client(cluster.url(0), token=cluster.operator.token, ack="mem:3") as operator:
        operator.set_context("old%2F1%25/log/000000001.a", entry, namespace=namespace)
        operator.set_context("old%2F1%25/tips/000000001.a", True, namespace=namespace)
    assert say(kim, "hello", id) == ["hello"]
    assert say(lee, "again", id) == ["4111", "again"]
    kim.delete_conversation(id)
    assert say(kim, "anew", id) == ["anew"]
    assert lee.request("GET", "/api/conversations") == [{"id": id}]
    lee.delete_conversation(id)
    assert say(lee, "anew", id) == ["anew"]

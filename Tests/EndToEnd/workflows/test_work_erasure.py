"""Deleting a task or an execution deletes its log lines, events, output and messages, and nothing of others."""

import json

import pytest

from support.callers import Client, event, secret
from support.cluster import poll
from support.journal import begin
from support.keyed_cluster import KeyedCluster

TOPICS = "/api/events?topic=hypha.%3E&limit=1000"


def send(sender: Client, receiver: str, run: str, content: str):
    sender.ok("POST", "/api/bus/messages", {"sender": sender.name, "receiver": receiver, "message_type": "query", "content": content, "run_id": run})


def claim(worker: Client) -> dict:
    [task] = worker.ok("POST", "/api/tasks/claim", {"max": 1, "wait_ms": 20_000})
    return task


def report(worker: Client, task: dict, verb: str, **fields):
    return worker.ok("POST", f"/api/tasks/{task['id']}/{verb}", {"token": task["token"], **fields})


def work(worker: Client, task: dict, run: str, word: str, **completion):
    """Leaves the word in a log line, the output, a message that stays in its mailbox, and the result."""
    report(worker, task, "log", message=word)
    report(worker, task, "output", data=word)
    send(worker, "postbox", run, word)
    report(worker, task, "complete", result=word, **completion)


def execute(starter: Client, worker: Client, id: str, word: str) -> str:
    starter.ok("POST", "/api/executions?wait_ms=0", {"id": id, "agents": [worker.name], "input": word})
    work(worker, claim(worker), id, word)
    assert starter.ok("GET", f"/api/executions/{id}?wait_ms=20000")["status"] == "completed"
    return id


def places(reader: Client, word: str) -> set[str]:
    """The topics, and the other places, in which a node returns the word."""
    found = {entry["topic"].split(".")[1] for entry in reader.ok("GET", TOPICS) if word in json.dumps(entry) and entry["topic"] != "hypha.audit"}
    others = {"log": "/api/logs?limit=1000", "messages": "/api/bus/history?limit=1000", "mailbox": "/api/bus/peek?agent_id=postbox"}
    return found | {place for place, path in others.items() if word in json.dumps(reader.ok("GET", path))}


def await_erasure(reader: Client, word: str):
    poll(lambda: not places(reader, word), 30, f"{reader.node.name} no longer returns the word")


@pytest.fixture
def cluster(secured):
    return secured(3)


@pytest.mark.parametrize("path", ["/api/executions/{}", "/api/executions?end_at=2100-01-01T00:00:00Z"])
def test_deleting_an_execution_deletes_its_logs_events_and_messages(cluster, path):
    starter, worker, word = cluster.agent("sam"), cluster.agent("ada"), secret()
    other, kept = cluster.agent("other"), secret()
    execute(starter, worker, word, word)
    execute(other, worker, kept, kept)
    readers = [cluster.operator.at(node) for node in cluster]
    everywhere = places(readers[0], word)
    assert everywhere >= {"log", "messages", "mailbox", "logs", "tasks", "executions"}
    assert starter.ok("DELETE", path.format(word))["deleted"] == 1
    for reader in readers:
        await_erasure(reader, word)
        assert places(reader, kept) == everywhere
    assert [message["content"] for message in cluster.operator.ok("POST", "/api/bus/mailbox/postbox/take?max=10")] == [kept]


@pytest.mark.parametrize("kind", ["executions", "tasks"])
def test_the_data_of_calls_is_deleted_with_their_caller(secured, kind):
    cluster = secured()
    starter, worker, helper, word = cluster.agent("sam"), cluster.agent("ada"), cluster.agent("bob"), secret()
    terms = {"agents": ["ada"]} if kind == "executions" else {"description": word, "assigned_to": ["ada"]}
    starter.ok("POST", f"/api/{kind}" + "?wait_ms=0" * (kind == "executions"), {"id": "run", **terms})
    task = claim(worker)
    call = begin("call", "help", steps=[{"id": "call", "agent_id": "bob", "input": word}])
    head = report(worker, task, "journal", after=task.get("journal"), entries=[call])["head"]
    part = claim(helper)
    work(helper, part, part["execution_id"], word)
    while not (recorded := report(worker, task, "journal", after=head, entries=[], collect=True, wait_ms=5_000))["entries"]:
        pass
    work(worker, task, "run", word, journal=recorded["head"])
    assert places(cluster.operator, word) >= {"log", "messages", "tasks"}
    path = "/api/executions/run" if kind == "executions" else "/api/tasks?id=run"
    poll(lambda: starter.request("DELETE", path).ok, 20, "the work has ended")
    await_erasure(cluster.operator, word)


def test_a_run_id_or_a_reused_id_deletes_nothing_of_others(secured):
    cluster = secured()
    mallory, worker, ann = cluster.agent("mallory"), cluster.agent("ada"), cluster.agent("ann")
    earlier, foreign, deleted, later, last = (secret() for _ in range(5))
    send(worker, "postbox", "run", earlier)
    execute(mallory, worker, "run", deleted)
    send(ann, "postbox", "run", foreign)
    mallory.ok("DELETE", "/api/executions/run")
    execute(ann, worker, "run", later)
    # Once a later deletion has taken effect, the first one is complete.
    mallory.ok("DELETE", f"/api/executions/{execute(mallory, worker, 'last', last)}")
    await_erasure(cluster.operator, last)
    assert not places(cluster.operator, deleted)
    assert places(cluster.operator, earlier) == places(cluster.operator, foreign) == {"messages", "mailbox"}
    assert places(cluster.operator, later) >= {"log", "messages", "mailbox", "tasks"}
    events = cluster.operator.events("hypha.executions.agents.run")
    assert events and all("incarnation" in entry["data"] for entry in events)


def test_archived_events_are_deleted_and_stay_deleted_after_a_restart(secured):
    cluster = secured(1, ["--log-events", "1000", "--log-bytes", "4MiB"], durable=True)
    operator, worker, word, kept = cluster.operator, cluster.agent("ada"), secret(), secret()
    execute(operator, worker, word, word)
    execute(operator, worker, kept, kept)
    operator.ok("POST", "/api/bus/mailbox/postbox/take?max=10")
    for _ in range(12):
        operator.ok("POST", "/api/batch", {"writes": [{"event": event("noise", "x" * 1000)}] * 1000})
    poll(lambda: cluster[0].metric("hypha_archive_events") > 5_000, 30, "the log has evicted the events")
    everywhere = places(operator, word)
    assert everywhere >= {"log", "messages", "tasks", "executions"}
    operator.ok("DELETE", f"/api/executions/{word}")
    await_erasure(operator, word)
    cluster.restart()
    assert not places(operator, word)
    assert places(operator, kept) >= everywhere


def test_lines_from_the_other_side_of_a_partition_are_deleted_when_it_heals(tmp_path):
    with KeyedCluster(tmp_path) as cluster:
        clients, word = [node.client() for node in cluster.nodes], secret()
        clients[0].request("POST", "/api/executions", {"id": "run", "steps": [{"id": "a", "wait": {"for_ms": 1}}]})
        poll(lambda: [found["status"] for found in clients[2].request("GET", "/api/executions")] == ["completed"], 20, "all know it")
        cluster.partition(cluster.nodes[:2], cluster.nodes[2:])

        def log(client) -> str:
            client.request("POST", "/api/logs", {"execution_id": "run", "message": word})
            return max(line["created_at"] for line in client.request("GET", "/api/logs"))

        # Only their clocks order the writes of the two sides, and a line from after the deletion stays.
        beyond = log(clients[2])
        poll(lambda: log(clients[0]) > beyond, 20, "this side's clock has passed the other line")
        clients[0].request("DELETE", "/api/executions/run")
        poll(lambda: not clients[0].request("GET", "/api/logs"), 30, "the line of this side is deleted")
        cluster.heal()
        for client in reversed(clients):
            poll(lambda client=client: not client.request("GET", "/api/logs"), 60, "the line of the other side is deleted")


def test_many_deletions_succeed_at_a_full_node_and_leave_no_records(secured):
    cluster = secured(3, ["--documents-bytes", "2MiB"])
    operator, ada, word = cluster.operator, cluster.agent("ada"), secret()
    for number in range(50):
        ada.ok("POST", "/api/executions?wait_ms=20000", {"id": f"r{number}", "steps": [{"id": "a", "wait": {"for_ms": 1}}]})
        ada.ok("POST", "/api/logs", {"execution_id": f"r{number}", "message": word})
    assert any(operator.request("PUT", f"/api/context/big/k{number}", {"value": "x" * 50_000}).status_code == 507 for number in range(100))
    assert operator.ok("DELETE", "/api/executions?end_at=2100-01-01T00:00:00Z")["deleted"] == 50
    [entry] = [entry for entry in operator.events("hypha.audit") if entry["type"] == "execution.deleted"]
    assert len(entry["data"]["ids"]) == 50
    await_erasure(operator, word)

    def records() -> int:
        owners = operator.ok("GET", "/api/usage")["owners"]
        return sum(kind["count"] for owner in owners for kind in owner["kinds"] if kind["name"] == "erasure")

    poll(lambda: not records(), 60, "the records of the deletions are removed")


def test_a_deletion_spares_messages_to_its_worker_and_those_of_other_work_with_its_id(secured):
    cluster = secured()
    eve, worker, bob = cluster.agent("eve"), cluster.agent("ada"), cluster.agent("bob")
    received, shared, own = secret(), secret(), secret()
    bob.ok("POST", "/api/executions?wait_ms=0", {"id": "both", "steps": [{"id": "a", "wait": {"for_ms": 600_000}}]})
    for id in "both", "single":
        eve.ok("POST", "/api/tasks", {"id": id, "description": "x", "assigned_to": ["ada"]})
        report(worker, claim(worker), "complete", result=1)
        send(bob, "ada", id, received)
        send(worker, "bob", id, shared if id == "both" else own)
        eve.ok("DELETE", f"/api/tasks?id={id}")
    # Once the later deletion has taken effect, the first one is complete.
    await_erasure(cluster.operator, own)
    assert sorted(message["content"] for message in cluster.operator.ok("GET", "/api/bus/history")) == sorted([received, received, shared])

"""Tasks, executions and queue groups belong to their creators. All callers here have the default role, on three nodes."""

import json

import pytest

from support.callers import Client, event, read_until, running, secret
from support.cluster import poll
from support.journal import attempt, step

# Everything that lists or searches work.
LISTS = ("/api/tasks", "/api/executions", "/api/approvals", "/api/traces", "/api/logs", "/api/costs", "/api/schedules",
         "/api/events?limit=1000", "/api/events/topic/hypha.tasks", "/api/activity/agents", "/compat/aethermind/api/logs",
         "/compat/aethermind/api/executions")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("owned"), 3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def lee(cluster):
    return cluster.agent("lee")


@pytest.fixture(scope="module")
def eve(cluster):
    return cluster.agent("eve").at(cluster[2])


def worker(cluster, *capabilities: str) -> Client:
    client = cluster.client(secret())
    client.ok("PUT", f"/api/agents/{client.name}", {"capabilities": list(capabilities)})
    return client


def take(client: Client) -> dict:
    [task] = client.ok("POST", "/api/tasks/claim", {"wait_ms": 20_000})
    return task


def produce(client: Client, task: dict, text: str):
    """Writes a text into everything that a running task has."""
    path, token = f"/api/tasks/{task['id']}", {"token": task["token"]}
    client.ok("POST", f"{path}/journal", token | {"entries": [attempt(), step("look_up", text)]})
    client.ok("POST", f"{path}/output", token | {"text": text})
    client.ok("POST", f"{path}/log", token | {"message": text})
    client.ok("POST", f"{path}/ask", token | {"question": text})


def synchronize(cluster, client: Client):
    """Waits until a client's node has all earlier writes of the first node."""
    cluster.operator.ok("PUT", f"/api/context/marks/{(key := secret())}", {"value": 1})
    poll(lambda: client.get(f"/api/context/marks/{key}").ok, 10, "the node has all writes")


def seen_by(client: Client, paths) -> str:
    return " ".join(client.get(path).text for path in paths)


def task_paths(id: str) -> list[str]:
    return [f"/api/tasks/{id}{rest}" for rest in ("", "/events", "/steps", "/journal")]


def test_a_posted_task_is_closed_to_those_without_a_part(cluster, lee, eve):
    support, (id, card, found) = worker(cluster), (secret() for _ in range(3))
    streams = [it.stream("/api/stream?topic=%3E") for it in (lee, eve)]
    lee.ok("POST", "/api/tasks", {"id": id, "description": card, "input": card, "assigned_to": support.name})
    assert card in support.get("/api/tasks?status=open").text
    produce(support, task := take(support), found)
    synchronize(cluster, eve)
    paths = [*task_paths(id), f"/api/traces/{id}", f"/api/logs?task_id={id}", f"/api/events/topic/hypha.tasks.{id}.output", *LISTS]
    assert not any(text in seen_by(eve, paths) for text in (card, found))
    for path in task_paths(id):
        eve.denied("GET", path)
        assert found in lee.get(path).text and found in support.get(path).text, path
    assert all(found in lee.get(path).text for path in ("/api/approvals", "/api/logs", f"/api/events/topic/hypha.tasks.{id}.output"))
    assert f"`read task {id}`" in eve.get(f"/api/tasks/{id}").text

    token = {"token": task["token"]}
    requests = [("claim", {}), ("heartbeat", token), ("complete", token | {"result": 1}), ("fail", token | {"reason": "no"}),
                ("journal", token | {"entries": [step("x")]}), ("journal", token), ("input", {"text": "no"}), ("messages", {"data": 1}),
                ("retry", {}), ("rate", {"rating": 1}), ("bids", {"price": 0})]
    for stage in ("running", "completed"):
        for action, body in requests:
            reply = eve.request("POST", f"/api/tasks/{id}/{action}", body)
            assert reply.status_code in (403, 409) and card not in reply.text and found not in reply.text, (stage, action, reply.text)
        eve.denied("DELETE", f"/api/tasks/{id}")
        eve.denied("DELETE", f"/api/tasks?id={id}")
        support.ok("POST", f"/api/tasks/{id}/complete", token | {"result": found})
    support.denied("DELETE", f"/api/tasks?id={id}")

    cluster.operator.ok("POST", "/api/events", event("end", end := secret()))
    own, foreign = (read_until(it, end) for it in streams)
    assert card in own and found in own and end in foreign and id not in foreign
    assert found in cluster.client(secret(), role="reader").get(f"/api/tasks/{id}").text
    assert found in cluster.client(secret(), f"read task {id}").get(f"/api/tasks/{id}").text
    assert lee.ok("DELETE", f"/api/tasks?id={id}")["deleted"] == 1


def test_the_adapters_show_no_foreign_task(cluster, lee, eve):
    support, id, card = worker(cluster), secret(), secret()
    lee.ok("POST", "/api/tasks", {"id": id, "description": card, "assigned_to": support.name})
    synchronize(cluster, eve)
    calls = [(f"/a2a/{support.name}", "GetTask", {"id": id}), (f"/a2a/{support.name}", "ListTasks", {})]
    for path, method, params in calls:
        body, headers = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}, {"A2A-Version": "1.0"}
        assert card in lee.request("POST", path, body, headers).text, method
        assert card not in eve.request("POST", path, body, headers).text, method


def test_those_who_may_claim_a_task_see_it_while_it_is_open(cluster, lee, eve):
    skill, id, card = secret(), secret(), secret()
    winner, loser = worker(cluster, skill), worker(cluster, skill)
    stream = loser.stream("/api/stream?topic=hypha.tasks")
    lee.ok("POST", "/api/tasks", {"id": id, "description": card, "skills_required": [skill]})
    synchronize(cluster, eve)
    paths = ["/api/tasks", f"/api/tasks/{id}"]
    assert card in read_until(stream, card) and all(card in loser.get(path).text for path in paths)
    assert card not in seen_by(eve, [*paths, *LISTS])
    winner.ok("POST", f"/api/tasks/{id}/claim", {})
    assert loser.request("POST", f"/api/tasks/{id}/claim", {}).status_code == 409
    assert card not in seen_by(loser, paths) and all(card in winner.get(path).text for path in paths)
    assert card not in seen_by(loser, LISTS) and card not in seen_by(worker(cluster, skill), LISTS)
    assert card in seen_by(lee, ["/api/events/topic/hypha.tasks"])


@pytest.mark.parametrize("terms", [{"chat_type": "private"}, {"join": "invite"}])
def test_only_its_members_learn_who_is_in_a_closed_chat(cluster, lee, eve, terms):
    friend, end = worker(cluster), secret()
    watchers = [worker(cluster), eve, friend]
    streams = [it.stream("/api/stream?topic=ChatEvents") for it in watchers]
    nats = eve.nats()
    nats.exchange("SUB ChatEvents 1\r\n")
    chat = lee.ok("POST", "/api/chats", {"participants": [friend.name], **terms})["id"]
    friend.ok("POST", f"/api/chats/{chat}/speaker/request", {})
    lee.ok("POST", "/api/chats", {"id": end})
    *outside, inside = (read_until(it, end) for it in streams)
    assert "ChatCreated" in inside.partition(end)[0] and "speaker_granted" in inside
    with nats.socket:
        outside += [seen_by(eve, ["/api/events/topic/ChatEvents?limit=1000"]), str(nats.exchange(""))]
    assert all(end in text and friend.name not in text for text in outside)
    assert chat in seen_by(friend, ["/api/events/topic/ChatEvents?limit=1000"])
    cluster.operator.ok("DELETE", f"/api/chats/{chat}")
    synchronize(cluster, eve)
    assert [chat in str(it.events("ChatEvents")) for it in (friend, eve)] == [True, False]


def test_workers_and_approvers_see_only_their_steps_of_an_execution(cluster, lee, eve):
    first, second, ann, olga = worker(cluster), worker(cluster), cluster.client(secret()), cluster.client(secret())
    name, id, card, found, question = (secret() for _ in range(5))
    olga.ok("PUT", f"/api/workflows/{name}", {"steps": [
        {"id": "look", "agent_id": first.name, "input": "{{input.card}}"},
        {"id": "ok", "approve": {"question": "{{input.question}}", "by": [ann.name]}, "depends_on": ["look"]},
        {"id": "pay", "agent_id": second.name, "input": "5", "depends_on": ["ok"]}]})
    given = {"card": card, "question": question}
    lee.ok("POST", f"/api/workflows/{name}/execute?wait_ms=0", {"id": id, "input": given})
    lee.ok("PUT", f"/api/schedules/{name}", {"workflow": name, "cron": "0 0 1 1 *", "input": given})
    produce(first, task := take(first), found)
    first.ok("POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": found})
    poll(lambda: question in ann.get("/api/approvals").text, 10, "the approver is asked")
    assert question in ann.get(f"/api/events/topic/hypha.executions.{name}.{id}").text
    synchronize(cluster, eve)

    execution = f"/api/executions/{id}"
    paths = [execution, f"/api/traces/{id}", f"/api/schedules/{name}", f"/api/logs?execution_id={id}", *task_paths(task["id"]),
             f"/api/events/topic/hypha.executions.{name}.{id}", f"/api/events/topic/hypha.logs.{name}", *LISTS,
             *(f"/compat/aethermind{execution}{rest}" for rest in ("", "/logs", "/trace"))]
    assert not any(text in seen_by(eve, paths) for text in (card, found, question))
    eve.denied("GET", execution)
    eve.ok("GET", f"/api/workflows/{name}")
    for action, body in [("cancel", {}), ("pause", {}), ("resume", {}), ("retry", {}), ("fork", {"from": "pay"}),
                         ("messages", {"data": 1}), ("steps/ok/answer", {"approved": True})]:
        eve.denied("POST", f"{execution}/{action}", body)
    eve.denied("POST", "/api/logs", {"execution_id": id, "message": "forged"})

    answered = ann.ok("POST", f"{execution}/steps/ok/answer", {"approved": True})
    last = take(second)
    second.ok("POST", f"/api/tasks/{last['id']}/complete", {"token": last["token"], "result": "paid"})
    assert lee.ok("GET", f"{execution}?wait_ms=20000")["status"] == "completed"
    for client, own in ((ann, "ok"), (second, "pay")):
        assert [it["id"] for it in client.ok("GET", execution)["steps"]] == [own]
        assert not any(text in seen_by(client, paths) + json.dumps(answered) for text in (card, found))
        client.denied("DELETE", execution)
    for owner in (lee, olga):
        assert card in owner.get(execution).text and found in owner.get(f"/api/tasks/{task['id']}/steps").text
        assert id in owner.get("/api/executions").text and found in owner.get("/api/logs").text
    lee.ok("DELETE", execution)


def test_the_worker_of_a_step_without_an_input_sees_the_results_that_lead_to_it(cluster, lee):
    workers = {name: worker(cluster) for name in ("first", "aside", "second", "third")}
    needs, id = {"second": ["first"], "third": ["second"]}, secret()
    steps = [{"id": name, "agent_id": it.name, "depends_on": needs.get(name, [])} for name, it in workers.items()]
    lee.ok("POST", "/api/executions?wait_ms=0", {"id": id, "input": "frogs", "steps": steps})
    for name, client in workers.items():
        task = take(client)
        client.ok("POST", f"/api/tasks/{task['id']}/complete", {"token": task["token"], "result": name, "metadata": {"by": name}})
    seen = workers["third"].ok("GET", f"/api/executions/{id}?wait_ms=20000")
    assert (seen["input"], seen["step_results"]) == ("frogs", {"first": "first", "second": "second"})
    assert [it["result_metadata"]["by"] for it in seen["steps"]] == ["first", "second", "third"]
    assert workers["first"].ok("GET", f"/api/executions/{id}")["step_results"] == {}


def test_only_its_creator_deletes_or_changes_a_queue_group(cluster, lee):
    name, colleague = secret(), cluster.client(secret())
    path = f"/api/groups/{name}"
    lee.stream(f"/api/stream?topic={name}&group={name}").socket.close()
    cluster.operator.ok("POST", "/api/events", event(name, job := secret()))
    colleague.denied("DELETE", path)
    colleague.denied("PATCH", path, {"when_full": "drop"})
    assert job in read_until(colleague.stream(f"/api/stream?topic={name}&group={name}"), job)
    assert f"`manage group {name}`" in colleague.request("DELETE", path).text
    cluster.client(secret(), f"manage group {name}", role="agent").ok("PATCH", path, {"when_full": "drop"})
    lee.at(cluster[1]).ok("DELETE", path)


def test_an_agent_reads_only_its_own_budget(cluster, lee, eve):
    cluster.operator.ok("PUT", "/api/budgets/agent/lee", {"usd": 5})
    synchronize(cluster, eve)
    assert len(lee.ok("GET", "/api/budgets")) == 1 and eve.ok("GET", "/api/budgets") == []
    lee.ok("GET", "/api/budgets/agent/lee")
    eve.denied("GET", "/api/budgets/agent/lee")
    eve.denied("GET", "/api/costs/summary")

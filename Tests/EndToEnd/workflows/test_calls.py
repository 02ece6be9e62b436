"""Calls and suspension over HTTP (docs/reference/journal.md, "Calls")."""

import pytest
from hypha_cluster import Client, errors
from hypha_cluster.testing import LocalCluster, eventually

WAIT = {"name": "w", "kind": "call", "status": "open", "steps": [{"id": "s", "wait": {"topic": "go"}}]}


def claim(client, agent: str = "bob", wait_ms: int = 10_000) -> dict | None:
    tasks = client.request("POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": wait_ms})
    return {"agent_id": agent, "token": tasks[0]["token"]} if tasks else None


def start(client, execution_input=None, **step):
    steps = [{"id": "s", "agent_id": "bob"} | step]
    client.request("POST", "/api/executions?wait_ms=0", {"id": "e", "name": "w", "steps": steps, "input": execution_input})


def send(client, verb: str, holder: dict, **fields):
    return client.request("POST", f"/api/tasks/e:s/{verb}", holder | fields)


def append(client, holder: dict, *entries: dict, after: str | None = None, task: str = "e:s", **fields):
    return client.request("POST", f"/api/tasks/{task}/journal", holder | {"after": after, "entries": list(entries)} | fields)


def outcome(client, holder: dict, call: dict, task: str = "e:s") -> dict:
    head = append(client, holder, call, task=task)["head"]
    [ended] = append(client, holder, after=head, task=task, collect=True, wait_ms=10_000)["entries"]
    return ended


def test_only_the_holder_makes_calls_and_a_name_means_one_call(hypha_node):
    client = hypha_node.client
    start(client)
    holder = claim(client)
    for other in (holder | {"agent_id": "eve"}, holder | {"token": holder["token"] + 1}):
        with pytest.raises(errors.Conflict):
            append(client, other, WAIT)
    [head] = {append(client, holder, WAIT, WAIT)["head"] for _ in range(2)}
    with pytest.raises(errors.InvalidRequest, match=r"entries\[1\]"):
        append(client, holder, WAIT | {"name": "new"}, WAIT | {"name": "empty", "steps": []}, after=head)
    [child] = client.executions(parent="e")

    send(client, "complete", holder, result=None)
    eventually(lambda: client.execution(child.id).status == "cancelled", "the call ends with its step")
    with pytest.raises(errors.Conflict):
        append(client, holder, WAIT | {"name": "late"}, after=head)


def test_a_suspension_is_no_attempt_and_survives_a_restart(hypha_node):
    client = hypha_node.client
    start(client, retry={"attempts": 1})
    for _ in range(30):
        send(client, "suspend", holder := claim(client))
    head = append(client, holder := claim(client), WAIT)["head"]
    for _ in range(2):
        send(client, "suspend", holder, journal=head)
    hypha_node.nodes[0].restart()
    assert claim(client, wait_ms=300) is None
    client.publish("go", "t", 7)
    [call] = append(client, holder := claim(client), after=head, collect=True)["entries"]
    assert call["value"]["data"] == 7
    assert [attempt["attempt"] for attempt in send(client, "complete", holder, result=1)["attempts"]] == [1]


def test_calls_end_with_their_element_or_a_cancellation(hypha_node):
    client = hypha_node.client
    start(client, [0, 1], for_each="input", undo={"agent_id": "ada"})
    holders = {task["id"]: {"agent_id": "bob", "token": task["token"]} for _ in range(2)
               for task in client.request("POST", "/api/tasks/claim", {"agent_id": "bob", "wait_ms": 10_000})}
    heads = {task: append(client, holder, WAIT, task=task)["head"] for task, holder in holders.items()}

    def statuses():
        return sorted(call.status for call in client.executions(parent="e"))

    client.request("POST", "/api/tasks/e:s.0/complete", holders["e:s.0"] | {"result": 1})
    eventually(lambda: statuses() == ["cancelled", "running"], "the call of the finished element has ended")
    client.cancel("e")
    with pytest.raises(errors.Conflict):
        append(client, holders["e:s.1"], WAIT | {"name": "late"}, after=heads["e:s.1"], task="e:s.1")
    eventually(lambda: statuses() == ["cancelled"] * 2, "the other call has ended")


def test_a_reused_id_does_not_inherit_the_calls_of_a_deleted_execution(tmp_path):
    def run(result: str):
        start(client)
        head = append(client, holder := claim(client), WAIT | {"steps": [{"id": "s", "agent_id": "echo"}]})["head"]
        [task] = client.request("POST", "/api/tasks/claim", {"agent_id": "echo", "wait_ms": 10_000})
        client.request("POST", f"/api/tasks/{task['id']}/complete", {"agent_id": "echo", "token": task["token"], "result": result})
        [ended] = append(client, holder, after=head, collect=True, wait_ms=10_000)["entries"]
        send(client, "complete", holder, result=None)
        return ended

    with LocalCluster(tmp_path, size=1) as cluster:
        client = cluster.client
        assert run("old")["value"] == "old"
        client.result("e")
        assert client.request("DELETE", "/api/executions/e")["deleted"] == 2
        assert run("new")["value"] == "new"


@pytest.mark.parametrize("task", ["e:s", "posted"])
@pytest.mark.parametrize("lacking", ["ada", "bob"])
def test_a_call_needs_the_grants_of_its_agent_and_not_of_the_starter(hypha_node, lacking, task):
    def caller(name: str) -> Client:
        grants = ["read task >", "write task >", f"act agent {name}", "write agent bob"] + ["read topic go"] * (name != lacking)
        token = hypha_node.client.request("POST", "/api/access/tokens", {"subject": name, "grants": grants})["token"]
        return Client(hypha_node.urls, token=token)

    with caller("ada") as ada, caller("bob") as bob:
        if task == "posted":
            for name in ("ada", "bob"):
                hypha_node.client_as(name).register()
            ada.post_task("work", id=task, to="bob")
        else:
            start(ada)
        hypha_node.client.publish("go", "t", "secret")
        call = outcome(bob, claim(bob), WAIT, task)
    if lacking == "ada":
        assert call["status"] == "completed"
    else:
        assert call["status"] == "failed" and "bob lacks the grant `read topic go`" in call["error"]["message"]


def test_a_revoked_token_cannot_be_renewed(hypha_node):
    client, renewal = hypha_node.client, {"expires_at": "2999-01-01T00:00:00Z"}
    token = client.request("POST", "/api/access/tokens", {"subject": "ada"})
    with Client(hypha_node.urls, token=token["token"]) as ada, pytest.raises(errors.Forbidden):
        ada.request("PATCH", f"/api/access/tokens/{token['id']}", renewal)
    client.request("DELETE", f"/api/access/tokens/{token['id']}")
    with pytest.raises(errors.Conflict):
        client.request("PATCH", f"/api/access/tokens/{token['id']}", renewal)

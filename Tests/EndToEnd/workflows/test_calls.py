"""Calls and suspension over HTTP (docs/reference/workflows.md, "Calls"). The Python SDK's tests cover their normal use."""

import pytest
from hypha_cluster import Client, errors
from hypha_cluster.testing import LocalCluster, eventually

WAIT = {"name": "w", "steps": [{"id": "s", "wait": {"topic": "go"}}]}


def claim(client, agent: str = "bob", wait_ms: int = 10_000) -> dict | None:
    tasks = client.request("POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": wait_ms})
    return {"agent_id": agent, "token": tasks[0]["token"]} if tasks else None


def start(client, execution_input=None, **step):
    steps = [{"id": "s", "agent_id": "bob"} | step]
    client.request("POST", "/api/executions?wait_ms=0", {"id": "e", "name": "w", "steps": steps, "input": execution_input})


def send(client, verb: str, holder: dict, **fields):
    return client.request("POST", f"/api/tasks/e:s/{verb}", holder | fields)


def test_only_the_holder_makes_calls_and_a_name_means_one_call(hypha_node):
    client = hypha_node.client
    start(client)
    holder = claim(client)
    for other in (holder | {"agent_id": "eve"}, holder | {"token": holder["token"] + 1}):
        with pytest.raises(errors.Conflict):
            send(client, "calls", other, calls=[WAIT])
    for _ in range(2):
        assert send(client, "calls", holder, calls=[WAIT, WAIT], until=["w"]) == {"calls": []}
    for fields in ({"calls": [WAIT | {"name": "new"}, WAIT | {"input": 1}]}, {"until": ["unknown"]}):
        with pytest.raises(errors.Conflict):
            send(client, "calls", holder, **fields)
    with pytest.raises(errors.InvalidRequest, match=r"calls\[1\]"):
        send(client, "calls", holder, calls=[WAIT | {"name": "new"}, {"name": "empty"}])
    [call] = client.paginate("/api/tasks/e:s/calls")

    send(client, "complete", holder, result=None)
    eventually(lambda: client.execution(call["execution_id"]).status == "cancelled", "the call ends with its step")
    with pytest.raises(errors.Conflict):
        send(client, "calls", holder, calls=[WAIT | {"name": "late"}])


def test_a_suspension_is_no_attempt_and_survives_a_restart(hypha_node):
    client = hypha_node.client
    start(client, retry={"attempts": 1})
    for _ in range(30):
        send(client, "suspend", holder := claim(client))
    send(client, "calls", holder := claim(client), calls=[WAIT])
    for _ in range(2):
        send(client, "suspend", holder, until=["w"])
    hypha_node.nodes[0].restart()
    assert claim(client, wait_ms=300) is None
    client.publish("go", "t", 7)
    [call] = send(client, "calls", holder := claim(client), until=["w"])["calls"]
    assert call["output"]["data"] == 7
    assert [attempt["attempt"] for attempt in send(client, "complete", holder, result=1)["attempts"]] == [1]


def test_calls_end_with_their_element_or_a_cancellation(hypha_node):
    client = hypha_node.client
    start(client, [0, 1], for_each="input", undo={"agent_id": "ada"})
    holders = {task["id"]: {"agent_id": "bob", "token": task["token"]} for _ in range(2)
               for task in client.request("POST", "/api/tasks/claim", {"agent_id": "bob", "wait_ms": 10_000})}
    for task, holder in holders.items():
        client.request("POST", f"/api/tasks/{task}/calls", holder | {"calls": [WAIT]})

    def statuses():
        return sorted(call.status for call in client.executions(parent="e"))

    client.request("POST", "/api/tasks/e:s.0/complete", holders["e:s.0"] | {"result": 1})
    eventually(lambda: statuses() == ["cancelled", "running"], "the call of the finished element has ended")
    client.cancel("e")
    with pytest.raises(errors.Conflict):
        client.request("POST", "/api/tasks/e:s.1/calls", holders["e:s.1"] | {"calls": [WAIT | {"name": "late"}]})
    eventually(lambda: statuses() == ["cancelled"] * 2, "the other call has ended")


def test_a_reused_id_does_not_inherit_the_calls_of_a_deleted_execution(tmp_path):
    def run(input: str):
        start(client, "x", input=0)
        call = {"name": "c", "input": input, "steps": [{"id": "s", "agent_id": "echo", "input": "{{input}}"}]}
        [ended] = send(client, "calls", holder := claim(client), calls=[call], until=["c"], wait_ms=10_000)["calls"]
        send(client, "complete", holder, result=None)
        return ended

    with LocalCluster(tmp_path, size=1) as cluster:
        client = cluster.client
        cluster.stub("echo", lambda text: text[:3])
        assert run("old")["output"] == "old"
        client.result("e")
        assert client.request("DELETE", "/api/executions/e")["deleted"] == 2
        assert run("new")["output"] == "new"


def test_a_posted_task_has_no_calls(hypha_node):
    client = hypha_node.client_as("bob")
    client.register()
    client.post_task("work", id="t", to="bob")
    holder = claim(client)
    for verb in ("calls", "suspend"):
        with pytest.raises(errors.APIError, match="not a step"):
            client.request("POST", f"/api/tasks/t/{verb}", holder)


@pytest.mark.parametrize("lacking", ["ada", "bob"])
def test_a_call_needs_the_grants_of_its_agent_and_not_of_the_starter(hypha_node, lacking):
    def caller(name: str) -> Client:
        grants = ["read task >", "write task >", f"act agent {name}", "write agent bob"] + ["read topic go"] * (name != lacking)
        token = hypha_node.client.request("POST", "/api/access/tokens", {"subject": name, "grants": grants})["token"]
        return Client(hypha_node.urls, token=token)

    with caller("ada") as ada, caller("bob") as bob:
        start(ada)
        hypha_node.client.publish("go", "t", "secret")
        [call] = send(bob, "calls", claim(bob), calls=[WAIT], until=["w"], wait_ms=10_000)["calls"]
    if lacking == "ada":
        assert call["status"] == "completed"
    else:
        assert call["status"] == "failed" and "bob lacks the grant `read topic go`" in call["error"]


def test_a_revoked_token_cannot_be_renewed(hypha_node):
    client, renewal = hypha_node.client, {"expires_at": "2999-01-01T00:00:00Z"}
    token = client.request("POST", "/api/access/tokens", {"subject": "ada"})
    with Client(hypha_node.urls, token=token["token"]) as ada, pytest.raises(errors.Forbidden):
        ada.request("PATCH", f"/api/access/tokens/{token['id']}", renewal)
    client.request("DELETE", f"/api/access/tokens/{token['id']}")
    with pytest.raises(errors.Conflict):
        client.request("PATCH", f"/api/access/tokens/{token['id']}", renewal)

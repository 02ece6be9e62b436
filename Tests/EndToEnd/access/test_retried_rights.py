"""A retry runs with the rights that its authors have now, and not with those of the tokens that they had at first."""

import pytest
from hypha_cluster import Client, agent, call, errors, remote
from hypha_cluster.testing import serving

from support.callers import secret

CALLING = ("act agent {me}", "work task >")


@agent
def rules(text: str) -> str:
    return "billing"


@agent(durable=True)
async def desk(target: str) -> str:
    return await call(remote(workflow=target) if target.startswith("S") else target, "invoice")


@pytest.fixture(scope="module")
def operator(shared):
    with Client(shared.url(0), token=shared.operator.token) as client, serving(rules, client=client):
        yield client


def connect(shared, name: str, *grants: str) -> Client:
    return Client(shared.url(0), token=shared.agent(name, *grants).token)


@pytest.mark.parametrize("is_revoked", [False, True])
@pytest.mark.parametrize("is_posted", [False, True])
def test_a_call_has_the_grants_of_the_token_that_makes_it_again(shared, operator, is_posted, is_revoked):
    old, id = shared.agent("desk", *CALLING), secret()
    with Client(shared.url(0), token=old.token) as client, serving(desk, client=client):
        if is_posted:
            operator.post_task("rules", to="desk", id=id, attempts=1)
            assert operator.wait_for_task(id, timeout=60).status == "failed"
        else:
            with pytest.raises(errors.ExecutionFailed, match="write agent rules"):
                operator.execute(desk, "rules", id=id, timeout=60)
    if is_revoked:
        shared.revoke(old)
    with connect(shared, "desk", *CALLING, "write agent rules") as client, serving(desk, client=client):
        if is_posted:
            operator.retry_task(id)
            assert operator.wait_for_task(id, timeout=60).result == "billing"
        else:
            operator.retry(id)
            assert operator.result(id, timeout=60) == "billing"


def test_a_workflow_below_a_call_has_them_too(shared, operator):
    name, id = secret(), secret()
    shared.operator.ok("PUT", f"/api/workflows/{name}", {
        "steps": [{"id": "a", "agent_id": "rules", "input": "x"}, {"id": "b", "agent_id": "{{a.output}}", "input": "x"}]})
    grants = (*CALLING, f"start task {name}", f"use task {name}")
    with connect(shared, "desk", *grants) as client, serving(desk, client=client), pytest.raises(errors.ExecutionFailed, match="write agent billing"):
        operator.execute(desk, name, id=id, timeout=60)
    billing = agent(name="billing")(lambda text: "paid")
    with connect(shared, "desk", *grants, "write agent billing") as client, serving(desk, client=client), serving(billing, client=operator):
        operator.retry(id)
        assert operator.result(id, timeout=60) == "paid"


@pytest.mark.parametrize("author", ["starter", "definer"])
def test_a_computed_target_has_the_grants_of_a_new_token(shared, operator, author):
    name, id, definition = secret(), secret(), {"steps": [{"id": "a", "agent_id": "{{input}}", "input": "x"}]}
    grants = (f"use task {name}", f"write task {name}", "write agent other")
    old, new = shared.client(name, *grants), shared.client(name, *grants, "write agent rules")
    (old if author == "definer" else shared.operator).ok("PUT", f"/api/workflows/{name}", definition)
    starter = old if author == "starter" else shared.operator
    failed = starter.ok("POST", f"/api/workflows/{name}/execute?wait_ms=20000", {"id": id, "input": "rules"})
    assert "write agent rules" in failed["error"]["message"]
    if author == "definer":
        new.ok("PUT", f"/api/workflows/{name}", definition)
    (new if author == "starter" else shared.operator).ok("POST", f"/api/executions/{id}/retry")
    assert operator.result(id, timeout=60) == "billing"

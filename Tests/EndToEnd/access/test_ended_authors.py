"""The work of a token that has expired or was revoked, also after ended tokens have been deleted."""

import time

import pytest

from support.callers import Client
from support.cluster import poll
from support.world import DAY, HOUR, call, respond, settle


@pytest.fixture
def node(world):
    return world.launch("a")[0]


def issue(node, subject: str, hours: int, **fields) -> Client:
    body = {"subject": subject, "expires_at": int(time.time() + hours * HOUR) * 1_000} | fields
    made = call(node, "POST", "/api/access/tokens", body)
    return Client(node, made["token"], name=subject, token_id=made["id"])


def definer(node, subject: str) -> Client:
    """A token that expires in an hour, and has defined a workflow with its subject's name."""
    client = issue(node, subject, 1)
    client.ok("PUT", f"/api/workflows/{subject}", {"steps": [{"id": "a", "wait": {"for_ms": 1}}]})
    return client


def revoke(client: Client):
    call(client.node, "DELETE", f"/api/access/tokens/{client.token_id}")


def run(client: Client) -> int:
    return respond(client.node, "POST", f"/api/workflows/{client.name}/execute?wait_ms=8000", {}).status_code


def is_collected(client: Client) -> bool:
    """Creating a token deletes the obsolete ones."""
    call(client.node, "POST", "/api/access/tokens", {"subject": "other"})
    return client.token_id not in [token["id"] for token in call(client.node, "GET", "/api/access/tokens?limit=1000")]


def test_deleting_ended_tokens_neither_revives_nor_stops_work(world, node):
    revoked, expired, replaced = (definer(node, name) for name in ("revoked", "expired", "replaced"))
    successor, unused, starter = issue(node, "replaced", 5), issue(node, "unused", 1), issue(node, "starter", 1)
    starter.ok("POST", "/api/executions?wait_ms=0", {"id": "long", "steps": [{"id": "a", "approve": {}}]})
    revoke(revoked)
    world.elapse(2 * HOUR)
    revoke(successor)
    world.elapse(8 * DAY)
    node.end()
    settle([node.start()])
    poll(lambda: is_collected(unused), 10, "a token without work is deleted", every=0.2)
    assert [run(one) for one in (revoked, expired, replaced)] == [403, 200, 403]
    assert not is_collected(starter) and call(node, "GET", "/api/executions/long")["status"] == "running"
    call(node, "DELETE", "/api/workflows/revoked")
    poll(lambda: is_collected(revoked), 10, "a token is deleted after its work", every=0.2)


def test_revoking_an_expired_token_spares_its_work_only_for_a_full_successor(world, node):
    old = [definer(node, name) for name in ("renewed", "narrowed", "gone")]
    successor = issue(node, "renewed", 5)
    issue(node, "narrowed", 5, roles=["reader"])
    world.elapse(2 * HOUR)
    for client in old:
        revoke(client)
    assert [run(client) for client in old] == [200, 403, 403]
    revoke(successor)
    assert run(successor) == 403

"""`DELETE /v1/memory/admin/user/…` deletes everything that the memory service has of one user, and nothing else."""

import contextlib
import http.client
import json
import uuid

from support.access import fetch
from support.history import eventually

KINDS = {"knowledge", "interaction", "procedure", "session", "plan", "plan context", "task context", "working memory"}


class User:
    """A user of a tenant, with one document of each kind."""

    def __init__(self, tenant: str, name: str):
        self.headers, self.id = {"X-Tenant-ID": tenant, "X-User-ID": name}, f"{tenant}-{name}"
        self.deletion = f"/v1/memory/admin/user/{tenant}/service/{name}"

    def write(self, node, path: str, body: dict, method: str = "POST"):
        reply = node.request(method, f"/v1/memory/{path}", json=body, headers=self.headers)
        assert reply.ok, reply.text

    def remember(self, node):
        plan = {"planId": self.id, "sessionId": self.id, "goalEvent": "goal", "goalData": {}}
        self.write(node, "semantic", {"content": f"walnut {self.id}"})
        self.write(node, "episodic", {"agentId": "helper", "role": "user", "content": self.id})
        self.write(node, "procedural", {"agentId": "helper", "procedureType": "system_prompt", "triggerCondition": "walnut",
                                        "content": self.id, "userId": self.headers["X-User-ID"]})
        self.write(node, "sessions", {"sessionId": self.id})
        self.write(node, "plans", plan)
        self.write(node, "plan-context", plan | {"state": {}})
        self.write(node, "task-context", {"taskId": self.id, "eventType": "task"})
        self.write(node, f"working/{self.id}/key", {"value": self.id}, "PUT")

    def kinds(self, node) -> set[str]:
        """The kinds of document that the node still has."""
        reads = {"knowledge": "semantic/query?query=walnut", "interaction": "episodic/recent?agent_id=helper",
                 "procedure": "procedural/context?agent_id=helper&q=walnut", "session": "sessions", "plan": "plans",
                 "plan context": f"plan-context/{self.id}", "task context": f"task-context/{self.id}",
                 "working memory": f"working/{self.id}/key"}
        replies = {kind: node.request("POST" if kind == "knowledge" else "GET", f"/v1/memory/{path}", headers=self.headers)
                   for kind, path in reads.items()}
        assert {reply.status_code for reply in replies.values()} <= {200, 404}
        return {kind for kind, reply in replies.items() if reply.ok and self.id in reply.text}


def test_one_user_is_deleted_at_every_node_and_can_return(three):
    tenant = uuid.uuid4().hex
    ada, bob, namesake = User(tenant, "ada"), User(tenant, "bob"), User(tenant + "2", "ada")
    for user in (ada, bob, namesake):
        user.remember(three[0])
    # A plan stays with its creator when another user writes to it.
    ada.write(three[0], f"working/{bob.id}/note", {"value": 1}, "PUT")
    for user in (ada, bob, namesake):
        eventually(lambda: user.kinds(three[1]), KINDS, "the second node has all documents")
    for _ in range(2):
        assert three[1].request("DELETE", ada.deletion).status_code == 204
        assert ada.kinds(three[1]) == set()
    for node in three:
        for user, kinds in ((ada, set()), (bob, KINDS), (namesake, KINDS)):
            eventually(lambda: user.kinds(node), kinds, f"the documents of {user.id} at {node.name}")
    ada.remember(three[2])
    eventually(lambda: ada.kinds(three[0]), KINDS, "the user has new documents")


def test_a_user_with_thousands_of_documents_is_deleted_in_one_request(one):
    ada, bob = User("acme", "ada"), User("acme", "bob")
    bob.remember(one)
    # `requests` would take most of the test's time.
    with contextlib.closing(http.client.HTTPConnection(one.host, one.http, timeout=20)) as connection:
        for number in range(2_000):
            body = json.dumps({"sessionId": f"{ada.id}-{number}"}).encode()
            connection.request("POST", "/v1/memory/sessions", body, ada.headers | {"Content-Type": "application/json"})
            reply = connection.getresponse()
            assert ada.id.encode() in reply.read() and reply.status < 300
    assert one.request("DELETE", ada.deletion, timeout=70).status_code == 204
    assert (ada.kinds(one), bob.kinds(one)) == (set(), KINDS)


def test_deleting_a_user_needs_write_access_to_the_whole_tenant(guarded):
    ada = User("acme", "ada")
    ada.remember(guarded[0])
    for name, grant, status, kinds in (("reader", "read memory acme.>", 403, KINDS), ("bob", "write memory acme.bob", 403, KINDS),
                                       ("stranger", "write memory other.>", 403, KINDS), ("admin", "write memory acme.>", 204, set())):
        assert fetch(guarded[0], "DELETE", ada.deletion, guarded.token(name, "--can", grant))[0] == status, grant
        assert ada.kinds(guarded[0]) == kinds


def test_a_shared_working_memory_loses_only_the_keys_that_the_user_wrote_last(one):
    ada, bob = User("shared", "ada"), User("shared", "bob")
    bob.write(one, "plans", {"planId": "bobs", "goalEvent": "goal"})
    for plan in "bobs", "nobodys":
        for key, writers in ("a", [ada]), ("b", [bob]), ("ab", [ada, bob]), ("ba", [bob, ada]):
            for user in writers:
                user.write(one, f"working/{plan}/{key}", {"value": user.id}, "PUT")
        ada.write(one, "plan-context", {"planId": plan, "goalEvent": "goal"})
    assert one.request("DELETE", ada.deletion).status_code == 204
    for plan in "bobs", "nobodys":
        left = [key for key in ("a", "b", "ab", "ba") if one.request("GET", f"/v1/memory/working/{plan}/{key}", headers=bob.headers).ok]
        assert left == ["b", "ab"], plan
        assert one.request("GET", f"/v1/memory/plan-context/{plan}", headers=bob.headers).status_code == 404

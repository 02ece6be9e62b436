"""Tenants share the nodes of a cluster and nothing else."""

import json

import pytest
from websockets.sync.client import connect

from support.access import SECRET, Guarded, fetch, plant, read_requests
from support.cluster import poll


class TenantCluster(Guarded):
    """Three durable nodes with the tenants acme and globex, each of which has an operator of its own."""

    def __init__(self, directory):
        super().__init__(directory, durable=True)
        self.start()
        for tenant in ("acme", "globex"):
            self.operate("tenant", "create", tenant)
        self.acme = self.token("admin", "--role", "operator", "--tenant", "acme")
        self.globex = self.token("admin", "--role", "operator", "--tenant", "globex")


@pytest.fixture(scope="module")
def tenants(tmp_path_factory):
    cluster = TenantCluster(tmp_path_factory.mktemp("rented"))
    yield cluster
    cluster.stop()


class CallerView:
    """A view of a node that sends one caller's headers."""

    def __init__(self, node, headers):
        self.node, self.headers = node, headers

    def request(self, method, path, json=None, headers=None):
        return self.node.session.request(method, self.node.url + path, json=json, timeout=20,
                                         headers=self.headers | (headers or {}))


def test_nothing_of_a_tenant_is_seen_by_another(tenants):
    names = plant([CallerView(tenants[0], tenants.acme)])
    document = tenants[0].get("/openapi.json").json()
    poll(lambda: all(fetch(node, "GET", "/api/context/secret/k", tenants.acme)[0] == 200 for node in tenants), 10,
         "all nodes have read the writes of acme")
    operator, found, seen, count = dict(tenants[0].session.headers), [], set(), 0
    for path, target, query in read_requests(document, names):
        node, user = tenants[count % 3], {"X-User-ID": "secret-user"} if path.startswith("/v1") else {}
        count += 1
        for who in (tenants.globex, operator):
            status, text = fetch(node, "GET", target, who | user, query)
            if status < 300 and SECRET in text:
                found.append((target, query, text[:300]))
        if SECRET in fetch(node, "GET", target, tenants.acme | user, query)[1]:
            seen.add(path)
    assert not found, json.dumps(found, indent=1)
    assert len(seen) >= 25, seen
    print(f"{count} ways asked; {len(seen)} routes show the secret to its tenant, none to another or to the cluster's operator")


def test_each_tenant_has_its_own_names_streams_and_groups(tenants):
    sockets = {}
    for name, headers in (("acme", tenants.acme), ("globex", tenants.globex), ("", dict(tenants[1].session.headers))):
        sockets[name] = connect(tenants[1].ws_url, additional_headers=headers, proxy=None)
        sockets[name].send(json.dumps({"type": "subscribe", "group": "g", "filter": {"topic": "orders"}, "ref": 1}))
        while json.loads(sockets[name].recv(timeout=10)).get("ref") != 1:
            pass
    event = {"topic": "orders", "type": "t", "source": "ada"}
    for name, headers in (("acme", tenants.acme), ("globex", tenants.globex), ("", dict(tenants[2].session.headers))):
        status, text = fetch(tenants[2], "POST", "/api/events", headers, None, event | {"data": f"of {name}"})
        assert status == 201, text
    for name, socket in sockets.items():
        assert json.loads(socket.recv(timeout=10))["data"]["data"] == f"of {name}"
        with pytest.raises(TimeoutError):
            socket.recv(timeout=0.5)
        socket.close()


def test_a_tenants_data_survives_its_nodes(tenants):
    status, _ = fetch(tenants[0], "PUT", "/api/context/kept/k?ack=3", tenants.acme, None, {"value": 1})
    assert status in (200, 201)
    tenants[0].kill()
    assert fetch(tenants[1], "PUT", "/api/context/kept/more", tenants.acme, None, {"value": 2})[0] == 201
    tenants[0].start()
    tenants.wait_ready()
    poll(lambda: [fetch(tenants[0], "GET", f"/api/context/kept/{key}", tenants.acme)[0] for key in ("k", "more")] == [200] * 2,
         20, "the killed node has caught up")
    # Tenant keys are derived from the cluster key.
    tenants.operate("key", "rotate")
    poll(lambda: len(tenants[0].get("/api/cluster/keys").json()) == 2, 10, "a new key")
    assert fetch(tenants[2], "PUT", "/api/context/kept/last?ack=mem:3", tenants.acme, None, {"value": 3})[0] == 201


def test_only_the_clusters_operator_names_tenants(tenants):
    bob = tenants.token("bob")
    acme = {"Hypha-Tenant": "acme"}
    assert fetch(tenants[0], "GET", "/api/events", dict(tenants[0].session.headers) | acme)[0] == 200
    assert fetch(tenants[0], "GET", "/api/events", bob | acme)[0] == 403
    assert fetch(tenants[0], "GET", "/api/events", tenants.globex | acme)[0] == 403
    assert fetch(tenants[0], "GET", "/api/events", acme)[0] == 401
    # The operator of a tenant manages neither the cluster nor its keys nor other tenants.
    assert fetch(tenants[0], "POST", "/api/cluster/keys", tenants.acme)[0] == 409
    assert fetch(tenants[0], "PUT", "/api/access/tenants/other", tenants.acme)[0] == 409
    assert json.loads(fetch(tenants[0], "GET", "/api/access/tenants", tenants.acme)[1]) == []


def test_a_socket_moves_to_the_tenant_of_its_new_token(tenants):
    with connect(tenants[0].ws_url, additional_headers=dict(tenants[0].session.headers), proxy=None) as socket:
        token = tenants.acme["Authorization"].split()[1]
        socket.send(json.dumps({"type": "authenticate", "token": token, "ref": 3}))
        while (response := json.loads(socket.recv(timeout=10)))["type"] != "authenticated":
            pass
        assert response["ref"] == 3 and response["subject"] == "admin"
        socket.send(json.dumps({"type": "subscribe", "filter": {"topic": "moved"}, "ref": 4}))
        while json.loads(socket.recv(timeout=10)).get("ref") != 4:
            pass
        event = {"topic": "moved", "type": "t", "source": "ada"}
        tenants[1].emit(event | {"data": "of the cluster"})
        fetch(tenants[1], "POST", "/api/events", tenants.acme, None, event | {"data": "of acme"})
        assert json.loads(socket.recv(timeout=10))["data"]["data"] == "of acme"


def test_a_removed_tenant_is_served_no_more(tenants):
    tenants.operate("tenant", "create", "brief")
    token = tenants.token("ada", "--tenant", "brief")
    assert fetch(tenants[1], "GET", "/api/events", token)[0] == 200
    tenants.operate("tenant", "remove", "brief")
    poll(lambda: [fetch(node, "GET", "/api/events", token)[0] for node in tenants] == [401] * 3, 5, "no node knows it")
    assert "brief" not in tenants.operate("tenant", "list") and "acme" in tenants.operate("tenant", "list")

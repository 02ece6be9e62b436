"""A node that serves its clients on threads of their own (`--io-threads`) behaves as one that does not."""

import json
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.cluster import poll
from support.commands import hypha, succeeded
from support.readers import FORMS, Ended, open_reader, post_all

CLIENTS, EVENTS = 8, 200


@pytest.mark.parametrize("form", FORMS)
def test_each_clients_order_is_kept_and_a_drain_notifies_all_clients(make_cluster, form):
    nodes = make_cluster(2, extra=("--io-threads", "2")).start()
    readers = [open_reader(form, nodes[n % 2], {"scope": "work"}) for n in range(CLIENTS)]

    def post(client: int) -> None:
        post_all(nodes[client % 2], [{"type": "proposal", "scope": "work", "trace_id": "t", "agent_id": f"client-{client}",
                                      "payload": {"number": number}} for number in range(EVENTS)])

    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(post, range(CLIENTS)))
    for reader in readers:
        numbers = {}
        for _ in range(CLIENTS * EVENTS):
            event = reader.event()
            numbers.setdefault(event["agent_id"], []).append(event["payload"]["number"])
        assert numbers == {f"client-{client}": list(range(EVENTS)) for client in range(CLIENTS)}, form
    # Numbers of other threads are up to a second old.
    poll(lambda: sum(node.metric("hypha_connections") for node in nodes) >= CLIENTS, 5, "all threads are counted")

    nodes[0].child.send_signal(signal.SIGTERM)
    for reader in readers[::2]:
        assert reader.next("drain")["nodes"], json.dumps(reader.cursor)
        with pytest.raises(Ended):
            reader.next("end")
    assert nodes[0].child.wait(20) == 0
    for reader in readers:
        reader.close()


def test_a_tenant_can_be_created(make_cluster, tmp_path):
    """The tenant's core starts while the response of the node's own core still waits for its thread."""
    key = tmp_path / "cluster.key"
    key.write_text(succeeded(hypha("key", "new")))
    token = succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip()
    node = make_cluster(1, extra=("--io-threads", "2", "--key-file", str(key))).start()[0]
    node.session.headers["Authorization"] = f"Bearer {token}"
    assert node.request("PUT", "/api/access/tenants/acme").ok
    assert node.get("/api/context", headers={"Hypha-Tenant": "acme"}).json() == []

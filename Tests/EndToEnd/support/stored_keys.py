"""Durable nodes with a key, for tests that restart them with other keys."""

from support.cluster import poll
from support.commands import hypha, succeeded
from support.world import call

ACME = {"Hypha-Tenant": "acme"}


def new_key() -> str:
    return succeeded(hypha("key", "new"))


def give(node, keys: str):
    """Makes `keys` the node's --key-file, and the source of the test's token."""
    path = node.data.with_suffix(".key")
    path.write_text(keys)
    if "--key-file" not in node.command:
        node.command += ["--key-file", str(path)]
    node.session.headers["Authorization"] = "Bearer " + succeeded(hypha("key", "show", "--token", "--key-file", str(path))).strip()


def restart(node, keys: str):
    node.kill()
    give(node, keys)
    node.start()
    poll(lambda: node.get("/health").status_code, 20, f"{node.name} responds")


def stored_keys(node) -> str:
    return (node.data / "keys").read_text()


def keyed(make_cluster, size: int, *extra: str):
    """A running cluster with the agent ada, also in the tenant acme, and its key."""
    cluster, key = make_cluster(size, durable=True, extra=extra), new_key()
    for node in cluster:
        give(node, key)
    call(cluster.start()[0], "PUT", "/api/access/tenants/acme", {})
    for headers in {}, ACME:
        poll(lambda: cluster[0].request("PUT", f"/api/agents/ada?ack={size}", json={}, headers=headers).ok, 20, "ada exists")
    return cluster, key


def message(text: str) -> dict:
    return {"sender": "ada", "receiver": "ada", "content": text, "message_type": "request"}


def send(node, text: str, copies: int = 1):
    """Stores a message, which is encrypted, in the cluster and in its tenant."""
    for headers in {}, ACME:
        poll(lambda: node.post(f"/api/bus/messages?ack={copies}", message(text), headers=headers).ok, 20, f"{text} is stored")


def expect_messages(node, *texts: str):
    def has_all(headers):
        reply = node.get("/api/bus/history?agent_id=ada", headers=headers)
        assert reply.ok and {item["content"] for item in reply.json()} == set(texts), reply.text[:500]
        return True

    for headers in {}, ACME:
        poll(lambda: has_all(headers), 30, f"{node.name} has the messages")

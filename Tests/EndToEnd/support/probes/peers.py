"""Probes for waits on other nodes, and the rows about replication, links and the disk."""

from support.clocks import token
from support.cluster import poll
from support.history import create_group
from support.probes.inputs import DAY, DELETE, GET, KIB, MIB, MINUTE, POST, PUT, bus, local, name, publish, uid
from support.probes.table import Section
from support.probes.target import PATIENCE_S, hypha
from support.readers import EventStream
from support.retention import publish_until_refused

probe = Section("Waits for other nodes")
probe.unreachable("It is a limit of the clients, and not of a node.",
                  "writes with [one copy](retries.md#writes-with-one-copy) that a client keeps to send again")


@probe("requests that wait for their `Hypha-Clock`", flags=("--clock-wait", "60s"))
def clock_waits(t):
    unknown_log = (f"Hypha-Clock: {token(('ab' * 8, 1))}",)
    for wire in t.hold(4_096, lambda _: GET("/api/graph/nodes", headers=unknown_log), "clock_waiting"):
        wire.socket.close()
    t.await_metric("clock_waiting", 0)
    t.hold(32, lambda _: POST("/api/events", bus("x" * (MIB - 8 * KIB)), headers=unknown_log), "clock_waiting")


@probe("a `Hypha-Clock`", flags=("--clock-wait", "10ms"))
def clock_size(t):
    def build(logs):
        clock = token(*((f"{number + 1:08x}" * 2, 1) for number in range(logs)))
        return POST("/api/events", bus(), headers=(f"Hypha-Clock: {clock}",))

    # A log takes 10 bytes here, and 8 KiB of Base64 hold 6,144.
    t.boundary(614, build, 400)


@probe("writes that wait for copies on other nodes", peer=True, flags=("--ack-timeout", "60s"))
def ack_waits(t):
    with t.frozen_peer():
        wires = t.hold(4_096, lambda _: POST("/api/events?ack=mem:2", bus()), "ack_waiting")
    assert {wire.response().status for wire in wires} == {201}
    assert t.metric("ack_refused_total") == 1


@probe("the log, while it keeps writes that wait for copies", peer=True, flags=("--ack-timeout", "60s", "--log-bytes", "1MiB"))
def log_of_waiting_writes(t):
    large = POST("/api/events", bus("x" * 500_000))
    with t.frozen_peer():
        waiting = t.connect().send(POST("/api/events?ack=mem:2", bus()))
        t.await_metric("ack_waiting", 1)
        t.fill(30, lambda _: large)
        assert t.metric("ack_waiting") == 1
        t.fill(10, lambda _: large)
        response = waiting.response()
    assert response.status == 504 and b"had to evict it" in response.body


def conditional_write(key: str) -> bytes:
    return PUT(f"/api/context/n/{key}", {"value": 0}, headers=("If-None-Match: *",))


@probe("requests that wait for a coordinator", peer=True, flags=("--ack-timeout", "60s"), slow=True)
def coordinator_waits(t):
    for number in range(64):
        t.send(conditional_write(name(number)))
        if t.metric("forwards_total"):
            break
    with t.frozen_peer():
        wires = t.hold(4_096, lambda _: conditional_write(name(number)), "forwards_waiting")
    assert {wire.response().status for wire in wires} == {412}


@probe("decisions cached for repeated requests", peer=True, flags=("--ack-timeout", "60s"), slow=True)
def remembered_decisions(t):
    # Each node coordinates about half of the keys.
    t.fill(10_000, lambda number: conditional_write(name(number)), wire=t.connect(t.cluster[1].http))
    assert t.metric("forward_decided_total") > 4_096 == t.metric("forward_decisions_remembered")


probe = Section("Log and replication")


@probe("entries of all logs", flags=("--log-bytes", "16MiB"))
def log_bytes(t):
    t.fill(15, lambda _: publish(bus("x" * 1_000_000)))
    assert t.metric("log_dropped_total") == 0
    t.fill(10, lambda _: publish(bus("x" * 1_000_000)))
    poll(lambda: t.metric("log_dropped_total") > 0 and t.metric("log_bytes") <= 16 * MIB, PATIENCE_S, "the log is trimmed")
    t.read("/api/events/topic/probe")


@probe("backlogs of queue groups [on disk](retention.md#backlogs-on-disk)", flags=("--log-bytes", "1MiB", "--history-bytes", "16MiB"),
       durable=True)
def backlog_on_disk(t):
    create_group(t.node, "builders", "jobs")
    jobs, refusal = publish_until_refused(t.node, "jobs", most=20_000)
    assert len(jobs) * 8_000 > 7 * MIB and "--history-bytes" in refusal["message"], refusal


@probe("unfinished events of one group that were read from the disk", flags=("--log-bytes", "1MiB"), durable=True)
def paged_events(t):
    create_group(t.node, "builders", "probe")
    # A publisher that is far ahead of the disk would be refused.
    for published in range(20, 81, 20):
        t.fill(20, lambda _: publish(bus("x" * 500_000)))
        poll(lambda: t.metric("spilled_total") > published - 10, PATIENCE_S, "the backlog is on the disk")
    with EventStream(t.node, {"topic": "probe", "ack": "manual", "max_in_flight": 1}, group="builders") as stream:
        stream.next("subscribed")
        held = []
        for _ in range(33):
            held.append(stream.event()["id"])
            t.node.post("/api/groups/builders/nack", {"id": held[-1], "delay_ms": 600_000})
        assert t.node.get("/api/groups/builders").json()["pending"] < 40


@probe("body of one entry", "changes in one write; the name of a document or field")
def entry_size(t):
    """A node's data is one write, in which each field adds a prefix to its name. A batch lets the data exceed 1 MiB."""
    def build(size):
        data = {name(number): "x" * (size // 4_000) for number in range(4_000)}
        return POST("/api/batch", {"writes": [{"node": {"type": "t", "data": data}}]})

    t.boundary(1_280 * KIB, build, 413, beyond=128 * KIB)
    t.read("/api/graph/nodes")


@probe("bytes not yet sent to a peer", peer=True)
def unsent_bytes(t):
    with t.frozen_peer():
        t.fill(24, lambda _: local(publish(bus("x" * 1_000_000))))
    t.send(POST("/api/events?ack=mem:2", bus()))
    assert t.metric("link_overflowed_total") == 0


@probe("tombstones", shifted_clock=True, slow=True)
def tombstones(t):
    for first in range(0, 20_000, 1_000):
        nodes = [{"id": uid(first + number)} for number in range(1_000)]
        t.send(POST("/api/batch", {"writes": [{"node": node | {"type": "t"}} for node in nodes]}))
        t.send(POST("/api/batch", {"writes": [{"method": "DELETE", "node": node} for node in nodes]}))
    assert t.metric("tombstones") == 20_000
    # The node measures the age of a removal against marks that it records as time passes.
    for seconds, limit in ((20 * MINUTE, 10_000), (DAY, 0)):
        poll(lambda: t.advance(seconds) or t.metric("tombstones") <= limit, PATIENCE_S, f"at most {limit} remain", every=1)


probe.unreachable(
    "Only peers cause this: it depends on their number, their clocks or their messages.",
    "entries waiting for their causal dependencies", "repairs at a time", "snapshots sent at a time",
    "logs, also in one version vector", "logs for which a peer requests immediate reports",
)
probe.unreachable(
    "It requires a network partition.",
    "conflicts in one `cluster.healed`", "tombstones, and signal operations, kept for a forgotten member",
    "finished tasks, votes and executions kept for a forgotten member", "inputs of clients that wait for a merge",
)
probe.unreachable("It requires a damaged disk.", "placeholders for one hole in a log")

probe = Section("Nodes and links")
probe.unreachable(
    "It depends on the number of nodes or on their absence.",
    "known members", "forgotten members on the roster", "replaced members that a node remembers",
    "time until an absent node is forgotten",
    "time a node may be behind a linked peer", "members of a cluster",
    "members in the console, and in `GET /api/cluster/views`",
)
probe.unreachable(
    "It applies to the gossip port, which clients do not use.",
    "peer connections in the handshake", "peer connections not yet authenticated by the cluster key", "connections on which peers fetch blobs",
    "datagrams of unknown senders, with a key", "senders of sealed datagrams that are remembered", "one message on a link",
    "a datagram", "a peer's clock ahead of this one",
)
probe.unreachable("Each eviction needs a node of its own. `EvictionTests` covers the list.", "evicted members of a cluster")
probe.unreachable("No route lists them. `KeysetTests` covers the limit.", "data keys of a cluster")


@probe("keys of a cluster", keyed=True)
def cluster_keys(t):
    credential = hypha("key", "show", "--token", "--key-file", t.directory / "key")
    t.fill(7, lambda _: POST("/api/cluster/keys", headers=(f"Authorization: Bearer {credential}",)), 409)


probe = Section("Retention")


@probe("pinned events", "pending events of one policy", flags=("--log-bytes", "1MiB"))
def pending_events(t):
    t.send(PUT("/api/retention/limited", {"max_bytes": 100_000}))
    for topic, size, limit in (("limited", 100_000, "max_bytes"), ("jobs", MIB, "--log-bytes")):
        create_group(t.node, topic, topic)
        jobs, refusal = publish_until_refused(t.node, topic)
        assert len(jobs) * 9_000 > size and limit in refusal["message"], refusal


@probe("the reserve; the archive", flags=("--log-bytes", "1MiB", "--history-bytes", "4MiB"), durable=True)
def reserve_and_archive(t):
    t.send(PUT("/api/agents/ada", {}))
    t.send(POST("/api/chats", {"id": "c", "chat_type": "group"}, by="ada"))
    t.fill(200, lambda _: POST("/api/chats/c/messages", {"content": "x" * 50_000}, by="ada"))
    poll(lambda: 0 < t.metric("reserved_bytes") <= MIB / 4, PATIENCE_S, "the reserve is within its limit")
    poll(lambda: MIB < t.metric("archive_bytes") <= 4 * MIB, PATIENCE_S, "the archive is within its limit")


@probe("policies")
def retention_policies(t):
    t.fill(256, lambda number: PUT(f"/api/retention/{name(number)}", {}), 507)


@probe("an [import](export.md) request")
def import_requests(t):
    def request(lines):
        return POST("/api/imports", {"format": 1, "kind": "item", "lines": lines})

    t.send(request([{}] * 256))
    t.send(request([{}] * 257), 400)
    t.send(request([{"padding": "x" * (4 * MIB - KIB)}]))
    t.send(request([{"padding": "x" * 4 * MIB}]), 413)


@probe("incomplete lines of imports at a node", flags=("--documents-bytes", str(64 * MIB)), slow=True)
def incomplete_lines(t):
    def piece(number, offset, data="eHh4"):
        return POST("/api/imports", {"format": 1, "kind": "item", "lines": [], "piece": {"id": f"{number:02}", "offset": offset, "data": data}})

    for number in range(17):
        t.send(piece(number, 0))
    t.send(piece(0, 3), 409)
    t.send(piece(1, 3))
    results = [t.send(piece(0, count * 3 * MIB // 2, "eHh4" * (MIB // 2)))["results"] for count in range(86)]
    assert not any(results[:-1]) and "--documents-bytes" in results[-1][0]["reason"]


@probe("purged patterns; erased ids", flags=("--limit", "purged_patterns=100", "--limit", "erased_ids=100"))
def deletions(t):
    t.fill(100, lambda number: POST("/api/purges", {"topic": name(number)}), 507)
    t.send(POST("/api/purges", {"topic": name(0)}))
    t.fill(100, lambda number: DELETE(f"/api/events/{uid(number)}"), 507)


probe = Section("Access control")


@probe("valid tokens", slow=True)
def tokens(t):
    t.fill(10_000, lambda number: POST("/api/access/tokens", {"subject": name(number)}), 507)


@probe("principals of Soorma's identity service", slow=True)
def principals(t):
    tenant = t.send(POST("/v1/identity/onboarding", {}))["tenant_domain_id"]
    body = {"tenantDomainId": tenant, "principalType": "user"}
    t.fill(9_999, lambda n: POST("/v1/identity/principals", body | {"externalRef": name(n)}, headers=(f"X-Tenant-ID: {tenant}",)), 507)


@probe("roles; tenants", keyed=True, slow=True)
def roles_and_tenants(t):
    operator = (f"Authorization: Bearer {hypha('key', 'show', '--token', '--key-file', t.directory / 'key')}",)
    t.fill(1_000, lambda number: PUT(f"/api/access/roles/{name(number)}", {"grants": []}, headers=operator), 507)
    t.fill(64, lambda number: PUT(f"/api/access/tenants/{name(number)}", {}, headers=operator), 507)


probe = Section("Disk")
probe.unreachable("It requires a disk that is stalled or full; test_durable_full.py fills one.",
                  "bytes that wait for the disk", "free space")


@probe("a segment of the log", flags=("--log-bytes", "16MiB"), durable=True)
def log_segments(t):
    before = t.metric("journal_segments_total")
    t.fill(10, lambda _: publish(bus("x" * 1_000_000)))
    assert 3 <= t.metric("journal_segments_total") - before <= 5

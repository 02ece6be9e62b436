"""Pending events, retention policies, purges and erasures (docs/reference/retention.md). test_history.py covers the archive."""

import uuid

import pytest

from support.callers import event, read_until
from support.cluster import poll
from support.commands import hypha, succeeded
from support.durable import data_command
from support.events import bus, ids, message, topic
from support.history import (
    PATIENCE_S,
    SMALL_LOG,
    create_group,
    eventually,
    expect_stored,
    flood,
    join_group,
    policy_path,
    publish,
    segments_with,
    set_policy,
    stored,
)
from support.retention import announced_drops, announcements, consume, publish_until_refused
from support.world import DAY, MINUTE, call, exists, respond, settle

with_and_without_data = pytest.mark.parametrize("durable", [False, True], ids=["memory", "data"])


def take_mail(node, agent: str) -> list:
    return [one["content"] for one in call(node, "POST", f"/api/bus/mailbox/{agent}/take?max=100")]


# A flood on another topic


@with_and_without_data
@pytest.mark.parametrize("names", ["a", "a b c"], ids=["one node", "three nodes, one killed"])
def test_pending_and_protected_events_survive_a_flood(world, names, durable):
    """Jobs, mail, chat history, the audit, a statement, a transfer's id and an awaited event outlive the log.

    With three nodes, the node that accepted the events is killed after the flood, and another one serves them.
    """
    nodes = world.launch(names, *SMALL_LOG, durable=durable)
    first, last = nodes[0], nodes[-1]
    create_group(first, "payers", "pay")
    for agent in "ada", "bob":
        call(first, "PUT", f"/api/agents/{agent}", {})
    call(first, "POST", "/api/chats", {"id": "plans", "chat_type": "group", "created_by": "ada", "participants": ["bob"]})
    call(first, "POST", "/api/access/tokens", {"subject": "colleague"})
    settle(nodes)
    # The surviving node holds the credits, so it could pay a second time.
    transfer = {"to": "bob", "amount": 10, "id": str(uuid.uuid4())}
    call(last, "POST", "/api/accounts/ada/grants", {"amount": 100})
    call(last, "POST", "/api/accounts/ada/transfers", transfer)
    call(first, "POST", "/api/workflows", {"name": "order", "steps": [
        {"id": "check", "approve": {}},
        {"id": "paid", "depends_on": ["check"], "wait": {"topic": "payments", "correlation_id": "7", "within_ms": DAY * 1_000}},
    ]})
    call(first, "POST", "/api/workflows/order/execute?wait_ms=0", {"id": "seven"})
    call(first, "POST", "/api/events", bus("payments", correlation_id="7"))
    jobs = publish(first, "pay", 10)
    for number in range(10):
        call(first, "POST", "/api/bus/messages", message("ada", "bob", number))
        call(first, "POST", "/api/chats/plans/messages", {"content": number}, "ada")
    settle(nodes)
    audit = stored(last, "hypha.audit")
    assert audit

    telemetry = flood(*nodes)
    assert exists(last, f"/api/events/{telemetry[0]}") == durable
    if first is not last:
        first.kill()
        settle(nodes[1:])

    assert sorted(consume(last, "payers", "pay", 10)) == sorted(jobs)
    assert take_mail(last, "bob") == list(range(10))
    assert [one["content"] for one in call(last, "GET", "/api/chats/plans/messages", agent="ada")] == list(range(10))
    assert set(audit) <= set(stored(last, "hypha.audit"))
    assert len(call(last, "GET", "/api/accounts/ada/statement")) == 2
    assert call(last, "GET", "/api/groups/payers")["dropped"] == 0 and announcements(last, "events.dropped") == []
    call(last, "POST", "/api/executions/seven/steps/check/answer", {"approved": True})
    eventually(lambda: call(last, "GET", "/api/executions/seven")["status"], "completed", "the execution finds its payment")

    # The ids of evicted events are forgotten after ten minutes, but those of transfers are not.
    world.elapse(11 * MINUTE)
    call(last, "POST", "/api/accounts/ada/transfers", transfer)
    assert [call(last, "GET", f"/api/accounts/{agent}")["balance"] for agent in ("ada", "bob")] == [90, 10]


def test_pending_events_survive_a_restart_and_reach_a_new_node(make_cluster):
    cluster = make_cluster(1, durable=True, extra=SMALL_LOG).start()
    node = cluster[0]
    create_group(node, "payers", "pay")
    jobs = publish(node, "pay", 10)
    call(node, "POST", "/api/bus/messages", message("ada", "bob", "unread"))
    flood(node)
    node.kill()
    cluster.start()
    added = cluster.add().start()
    settle([node, added])
    node.end()
    settle([added])
    assert sorted(consume(added, "payers", "pay", 10)) == sorted(jobs)
    assert take_mail(added, "bob") == ["unread"]


def test_a_caller_with_one_topic_cannot_evict_the_audit_or_the_jobs_of_others(secured):
    cluster = secured(flags=("--log-bytes", "4MiB"))
    node, mallory = cluster[0], cluster.client("mallory", "act agent mallory", "write topic mine")

    def join():
        return cluster.operator.stream("/api/stream?group=payers&topic=pay")

    join().socket.close()
    eventually(lambda: call(node, "GET", "/api/groups/payers")["consumers"], 0, "the consumer has left")
    [job] = publish(node, "pay", 1)
    audit = stored(node, "hypha.audit")
    assert audit
    # On a busy machine, a caller may reach its limit of processor time.
    sent = [poll(lambda: mallory.ok("POST", "/api/events", event("mine", "x" * 900_000, source="mallory")), 30, "it is accepted")["id"]
            for _ in range(12)]
    poll(lambda: not exists(node, f"/api/events/{sent[0]}"), PATIENCE_S, "the log has evicted the first large event")
    assert set(audit) <= set(stored(node, "hypha.audit"))
    with join() as stream:
        assert job in read_until(stream, job)


def test_a_deleted_value_is_imported_from_a_backup(make_cluster, tmp_path):
    """A restore would not help, because the peer would repeat the deletion."""
    first, second = make_cluster(2, durable=True).start()
    call(first, "PUT", "/api/context/global/plan?ack=2", {"value": "precious"})
    succeeded(data_command("backup", first.data, tmp_path / "backup"))
    call(first, "DELETE", "/api/context/global/plan?ack=2")
    export = tmp_path / "export.ndjson"
    export.write_text(succeeded(data_command("export", tmp_path / "backup", "--namespace", "global")))
    succeeded(data_command("import", export, "--node", first.url))
    settle([first, second])
    for node in first, second:
        assert call(node, "GET", "/api/context/global/plan")["value"] == "precious"


# Full backlogs


@with_and_without_data
@pytest.mark.parametrize("policy", [None, {"max_bytes": 100_000}], ids=["memory limit", "max_bytes"])
def test_a_full_group_refuses_only_its_topic_until_it_has_caught_up(make_cluster, policy, durable):
    node = make_cluster(1, durable=durable, extra=(*SMALL_LOG, "--history-bytes", "2MiB") if durable else SMALL_LOG).start()[0]
    if policy:
        set_policy(node, "jobs", **policy)
    create_group(node, "builders", "jobs")
    jobs, refusal = publish_until_refused(node, "jobs")
    assert refusal["code"] == "backlog_full" and "builders" in refusal["message"], refusal
    assert len(jobs) * 8_000 > 90_000 and node.metric("hypha_backlog_refused_total") == 1

    publish(node, "telemetry", 300, size=8_000)
    assert respond(node, "POST", "/api/events", bus("jobs")).status_code == 507
    assert sorted(consume(node, "builders", "jobs", len(jobs))) == sorted(jobs)
    poll(lambda: node.emit(bus("jobs")), PATIENCE_S, "publishing works again")
    assert call(node, "GET", "/api/groups/builders")["dropped"] == 0 == node.metric("hypha_pending_dropped_total")


def test_deleting_a_full_group_admits_its_publishers_again(make_cluster):
    node = make_cluster(1, extra=SMALL_LOG).start()[0]
    create_group(node, "builders", "jobs")
    publish_until_refused(node, "jobs")
    call(node, "DELETE", "/api/groups/builders")
    poll(lambda: node.emit(bus("jobs")), PATIENCE_S, "publishing works again")
    eventually(lambda: node.metric("hypha_pinned_bytes"), 0, "the backlog has left memory")


def test_a_full_mailbox_refuses_only_its_senders_until_messages_are_taken(make_cluster):
    node = make_cluster(1, extra=("--mailbox-size", "10")).start()[0]
    for number in range(10):
        call(node, "POST", "/api/bus/messages", message("ada", "bob", number))
    reply = node.post("/api/bus/messages", message("ada", "bob", "refused"))
    assert (reply.status_code, reply.json()["code"]) == (507, "backlog_full") and "bob" in reply.json()["message"], reply.text
    call(node, "POST", "/api/bus/messages", message("ada", "cy"))
    assert call(node, "GET", "/api/bus/count?agent_id=bob") == {"agent_id": "bob", "count": 10, "dropped": 0}
    assert take_mail(node, "bob") == list(range(10))
    poll(lambda: call(node, "POST", "/api/bus/messages", message("ada", "bob", "later")), PATIENCE_S, "sending works again")
    assert take_mail(node, "bob") == ["later"]


def test_drops_at_max_bytes_are_counted_and_announced_once(make_cluster):
    nodes = make_cluster(3).start()
    set_policy(nodes[0], "jobs", max_bytes=44_000, when_full="drop")
    create_group(nodes[0], "builders", "jobs")
    settle(nodes.nodes)
    jobs = publish(nodes[1], "jobs", 30, size=8_000)
    for node in nodes:
        expect_stored(node, "jobs", jobs[-5:])
        eventually(lambda: call(node, "GET", "/api/groups/builders")["dropped"], 25, f"{node.name} counts the drops")
        eventually(lambda: announced_drops(node, "group", "builders"), 25, f"{node.name} has the announcements")
    assert sum(node.metric("hypha_pending_dropped_total") for node in nodes) == 25
    assert sorted(consume(nodes[2], "builders", "jobs", 5)) == sorted(jobs[-5:])


def test_a_drop_policy_accounts_for_every_event_beyond_the_memory_limit(make_cluster):
    node = make_cluster(1, extra=SMALL_LOG).start()[0]
    set_policy(node, "jobs", when_full="drop")
    create_group(node, "builders", "jobs")
    jobs = publish(node, "jobs", 500, size=8_000)
    poll(lambda: not exists(node, f"/api/events/{jobs[0]}"), PATIENCE_S, "the oldest job is dropped")
    with join_group(node, "builders", "jobs") as stream:
        received = stream.through(jobs[-1])

    def is_accounted_for():
        dropped = call(node, "GET", "/api/groups/builders")["dropped"]
        # An event can be dropped while it is in flight, and then counts twice.
        assert len(jobs) <= dropped + len(received) and 0 < dropped < len(jobs), (dropped, len(received))
        return dropped == announced_drops(node, "group", "builders") == node.metric("hypha_pending_dropped_total")

    poll(is_accounted_for, PATIENCE_S, "every job was delivered, or its drop was counted and announced")
    assert node.metric("hypha_backlog_refused_total") == 0


def test_a_mailbox_with_a_drop_policy_announces_its_drops(make_cluster):
    node = make_cluster(1, extra=("--mailbox-size", "10")).start()[0]
    set_policy(node, "hypha.direct_messages.bob", when_full="drop")
    for number in range(15):
        call(node, "POST", "/api/bus/messages", message("ada", "bob", number))
    eventually(lambda: call(node, "GET", "/api/bus/count?agent_id=bob"), {"agent_id": "bob", "count": 10, "dropped": 5},
               "the drops are counted")
    eventually(lambda: announced_drops(node, "mailbox", "bob"), 5, "the drops are announced")
    assert take_mail(node, "bob") == list(range(5, 15))


# Policies


@with_and_without_data
def test_max_age_deletes_old_events_unless_they_are_pending(world, durable):
    [node] = world.launch("a", *SMALL_LOG, durable=durable)
    set_policy(node, "app.>", max_age_ms=10 * MINUTE * 1_000)
    set_policy(node, "app.keep")
    create_group(node, "builders", "app.jobs")
    old, kept, jobs = (publish(node, f"app.{name}", 5) for name in ("logs", "keep", "jobs"))
    flood(node)
    old += publish(node, "app.logs", 5)
    expect_stored(node, "app.logs", old)

    world.elapse(11 * MINUTE)
    fresh = publish(node, "app.logs", 5)
    expect_stored(node, "app.logs", fresh)
    assert not exists(node, f"/api/events/{old[0]}") and not exists(node, f"/api/events/{old[-1]}")
    assert stored(node, "app.keep") == kept, "only the most specific policy applies"
    assert sorted(consume(node, "builders", "app.jobs", 5)) == sorted(jobs)


def test_deleted_events_stay_deleted_under_a_longer_policy(world):
    """Some are only in the archive, some only in the log, and some were dropped from a backlog."""
    [node] = world.launch("a", *SMALL_LOG, durable=True)
    set_policy(node, "app.>", max_age_ms=10 * MINUTE * 1_000, when_full="drop")
    create_group(node, "builders", "app.jobs")
    publish(node, "app.logs", 5)
    world.elapse(6 * MINUTE)
    younger = publish(node, "app.logs", 5)
    publish(node, "app.jobs", 5)
    flood(node)
    world.elapse(5 * MINUTE)
    expect_stored(node, "app.logs", younger)
    set_policy(node, "app.logs", max_age_ms=DAY * 1_000)
    assert stored(node, "app.logs") == younger

    publish(node, "app.jobs", 5)
    world.elapse(11 * MINUTE)
    eventually(lambda: call(node, "GET", "/api/groups/builders")["dropped"], 10, "all jobs are dropped")
    set_policy(node, "app.>", max_age_ms=DAY * 1_000)
    poll(lambda: not segments_with(node.data, '"app.jobs"'), PATIENCE_S, "the archive is rewritten")
    node.kill()
    node.start()
    expect_stored(node, "app.logs", younger)
    assert stored(node, "app.jobs") == []
    fresh = publish(node, "app.jobs", 1)
    assert consume(node, "builders", "app.jobs", 1) == fresh


def test_the_id_of_a_deleted_event_is_a_duplicate_for_ten_minutes(world, tmp_path):
    [node], file = world.launch("a", durable=True), tmp_path / "export.ndjson"
    sent = publish(node, "orders", 3)
    file.write_text(data_command("export", node.data).stdout)
    set_policy(node, "orders", max_age_ms=1_000)
    expect_stored(node, "orders", [])
    call(node, "DELETE", policy_path("orders"))
    early = data_command("import", file, "--node", node.url)
    assert early.returncode == 1 and "ten minutes" in early.stderr, early
    world.elapse(11 * MINUTE)
    assert data_command("import", file, "--node", node.url).returncode == 0
    assert stored(node, "orders") == sent


def test_max_bytes_limits_all_topics_of_a_policy_together(three):
    prefix, other = topic(), topic()
    set_policy(three[0], f"{prefix}.*", max_bytes=44_000)
    untouched = publish(three[0], other, 10, size=8_000)
    first, second = publish(three[0], f"{prefix}.a", 10, size=8_000), publish(three[0], f"{prefix}.b", 3, size=8_000)
    for node in three:
        expect_stored(node, f"{prefix}.b", second)
        expect_stored(node, f"{prefix}.a", first[-2:])
        expect_stored(node, other, untouched)


def test_until_acknowledged_deletes_an_event_after_its_last_group(one):
    on, groups = topic(), [f"group-{uuid.uuid4()}" for _ in range(2)]
    set_policy(one, on, until_acknowledged=True)
    with join_group(one, groups[0], on, ack="manual") as first, join_group(one, groups[1], on, ack="manual") as second:
        jobs = publish(one, on, 5)
        for stream in first, second:
            assert stream.through(jobs[-1]) == jobs
        call(one, "POST", f"/api/groups/{groups[0]}/ack", {"ids": jobs})
        call(one, "POST", f"/api/groups/{groups[1]}/ack", {"ids": jobs[:3]})
        expect_stored(one, on, jobs[3:])
        call(one, "POST", f"/api/groups/{groups[1]}/ack", {"ids": jobs[3:]})
        expect_stored(one, on, [])


def test_a_policy_is_replicated_replaced_and_removed(three):
    pattern = f"{topic()}.>"
    expected = {"topic": pattern, "max_age_ms": 5_000, "max_bytes": None, "until_acknowledged": False,
                "when_full": "refuse", "built_in": False}
    assert set_policy(three[0], pattern, max_age_ms=5_000) == expected
    eventually(lambda: call(three[1], "GET", policy_path(pattern)), expected, "n2 has the policy")
    replaced = set_policy(three[1], pattern, max_bytes=2_048)
    assert replaced["max_bytes"] == 2_048 and replaced.get("max_age_ms") is None
    poll(lambda: replaced in call(three[2], "GET", "/api/retention"), PATIENCE_S, "n3 lists the new policy")
    assert three[2].request("DELETE", policy_path(pattern)).status_code == 204
    assert three[2].request("DELETE", policy_path(pattern)).status_code == 404
    for node in three:
        poll(lambda: not exists(node, policy_path(pattern)), PATIENCE_S, f"{node.name} has removed the policy")


def test_a_built_in_policy_returns_to_its_default(one):
    def built_in() -> dict:
        return {policy["topic"]: policy.get("max_age_ms") for policy in call(one, "GET", "/api/retention") if policy["built_in"]}

    day = DAY * 1_000
    defaults = {">": None, "hypha.>": None, "hypha.accounts": None, "hypha.audit": 400 * day, "hypha.chats.>": None,
                "hypha.cluster": None, "hypha.direct_messages.>": 30 * day, "hypha.logs.>": 30 * day}
    assert built_in() == defaults
    assert one.request("DELETE", policy_path("hypha.audit")).status_code == 404
    assert set_policy(one, "hypha.audit", max_age_ms=day)["built_in"] is False
    call(one, "DELETE", policy_path("hypha.audit"))
    assert built_in() == defaults


@pytest.mark.parametrize("pattern, policy, word", [
    ("bad", {"max_age_ms": 999}, "max_age_ms"), ("bad", {"max_age_ms": "1h"}, "max_age_ms"),
    ("bad", {"max_bytes": 1_023}, "max_bytes"), ("bad", {"max_bytes": -1}, "max_bytes"),
    ("bad", {"until_acknowledged": "yes"}, "until_acknowledged"), ("bad", {"when_full": "block"}, "when_full"),
    ("bad", {"max_age": 5_000}, "max_age"), ("bad..topic", {}, "topic"), ("bad.>.topic", {}, "topic"),
])
def test_an_invalid_policy_is_refused(one, pattern, policy, word):
    before = call(one, "GET", "/api/retention")
    reply = one.request("PUT", policy_path(pattern), json=policy)
    assert reply.status_code == 400 and word in reply.json()["message"], reply.text
    assert call(one, "GET", "/api/retention") == before


def test_reading_and_changing_retention_need_their_grants(secured):
    cluster = secured()
    [kept] = publish(cluster[0], "orders", 1)
    agent, viewer = cluster.client("ada"), cluster.client("vera", "read cluster retention")
    changes = [("PUT", policy_path("orders"), {"max_bytes": 1_024}), ("DELETE", policy_path("orders")),
               ("POST", "/api/purges", {"topic": "orders"}), ("DELETE", f"/api/events/{kept}")]
    for path in "/api/retention", policy_path("hypha.audit"):
        cluster.nobody.denied("GET", path)
        agent.denied("GET", path)
        viewer.ok("GET", path)
    for client in cluster.nobody, agent, viewer:
        for change in changes:
            client.denied(*change)
    assert stored(cluster[0], "orders") == [kept]

    manager = cluster.client("mia", "manage cluster retention")
    for change in changes:
        manager.ok(*change)
    assert stored(cluster[0], "orders") == []
    assert announcements(cluster[0], "topic.purged") == [{"topic": "orders", "by": "mia"}]
    assert announcements(cluster[0], "event.erased") == [{"id": kept, "by": "mia"}]


# Purges and erasures


@with_and_without_data
def test_purges_and_erasures_reach_all_nodes_including_one_that_was_down(make_cluster, durable):
    """With `--data`, they cover the archive as well as the log, and the bytes leave the archive's files."""
    cluster = make_cluster(3, durable=durable, extra=SMALL_LOG).start()
    a, b, absent = cluster
    purged, orders = publish(a, "staging.web", 5, copies=3), publish(a, "orders", 5, copies=3)
    if durable:
        flood(a, b, absent)
        for node in cluster:
            poll(lambda: segments_with(node.data, purged[0]) and segments_with(node.data, orders[0]), PATIENCE_S,
                 f"{node.name} has archived the events")
    purged += publish(a, "staging.db", 5, copies=3)
    orders += publish(a, "orders", 5, copies=3)
    settle(cluster.nodes)
    absent.kill()

    assert call(b, "POST", "/api/purges", {"topic": "staging.>"})["topic"] == "staging.>"
    erased = [orders.pop(0), orders.pop()]
    for id in erased:
        assert respond(b, "DELETE", f"/api/events/{id}").status_code == 204
    later = publish(b, "staging.web", 2)
    absent.start()
    settle(cluster.nodes)
    for node in cluster:
        expect_stored(node, "staging.web", later)
        expect_stored(node, "staging.db", [])
        expect_stored(node, "orders", orders)
        assert [id for id in purged + erased if exists(node, f"/api/events/{id}")] == [], node.name
        for id in (purged[0], erased[0]) if durable else ():
            eventually(lambda: segments_with(node.data, id), [], f"{node.name} has rewritten its archive")

    absent.emit(bus("orders", id=erased[0]))
    for node in cluster:
        expect_stored(node, "orders", [*orders, erased[0]])


def test_a_purge_drops_pending_events_and_spares_system_topics(make_cluster):
    node = make_cluster(1).start()[0]
    call(node, "POST", "/api/access/tokens", {"subject": "colleague"})
    audit = stored(node, "hypha.audit")
    create_group(node, "builders", "jobs")
    publish(node, "jobs", 5)
    call(node, "POST", "/api/purges", {"topic": ">"})
    eventually(lambda: call(node, "GET", "/api/groups/builders")["dropped"], 5, "the purged jobs count as dropped")
    later = publish(node, "jobs", 1)
    assert consume(node, "builders", "jobs", 1) == later
    assert audit and set(audit) <= set(stored(node, "hypha.audit"))


def test_chat_messages_and_direct_messages_can_be_erased(make_cluster):
    node = make_cluster(1).start()[0]
    call(node, "PUT", "/api/agents/ada", {})
    call(node, "POST", "/api/chats", {"id": "plans", "chat_type": "group", "created_by": "ada"})
    chat = [call(node, "POST", "/api/chats/plans/messages", {"content": number}, "ada") for number in range(2)]
    mail = [call(node, "POST", "/api/bus/messages", message("ada", "bob", number)) for number in range(2)]
    for sent in chat[0], mail[0]:
        call(node, "DELETE", f"/api/events/{sent['id']}")
    assert ids(call(node, "GET", "/api/chats/plans/messages", agent="ada")) == [chat[1]["id"]]
    assert take_mail(node, "bob") == [1]


def test_the_retention_commands(one):
    def retention(*arguments: str):
        return hypha("retention", *arguments, "--node", one.url)

    on = topic()
    succeeded(retention("set", on, "--max-age", "24h", "--max-bytes", "1MiB", "--until-acknowledged", "--when-full", "drop"))
    assert call(one, "GET", policy_path(on)) == {"topic": on, "max_age_ms": DAY * 1_000, "max_bytes": 1 << 20,
                                                 "until_acknowledged": True, "when_full": "drop", "built_in": False}
    listing = succeeded(retention("list"))
    assert on in listing and "hypha.audit" in listing
    succeeded(retention("remove", on))
    assert on not in succeeded(retention("list"))
    again = retention("remove", on)
    assert again.returncode == 1 and on in again.stderr, again
    wrong = retention("set", on, "--when-full", "block")
    assert wrong.returncode == 2 and "--when-full" in wrong.stderr, wrong

    sent = publish(one, on, 3)
    succeeded(retention("erase", sent[0]))
    assert stored(one, on) == sent[1:]
    succeeded(retention("purge", on))
    assert stored(one, on) == []

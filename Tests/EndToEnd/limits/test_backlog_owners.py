"""A backlog is charged to its owner, and only a caller who may publish on a topic can make it refuse publishers."""

import pytest

from support.access import bearer, listen
from support.cluster import poll
from support.events import bus
from support.history import SMALL_LOG, create_group, eventually, expect_stored, flood, join_group, publish, set_policy
from support.readers import EventStream
from support.retention import announced_drops, consume, publish_until_refused
from support.world import call, respond

GROUPS = ("read group >", "write group >", "write topic hypha.dead_letters.>")


def token(node, subject: str, *grants: str) -> dict:
    """Without grants, the token has the role `agent`."""
    body = {"subject": subject} | ({"grants": grants} if grants else {})
    return bearer(call(node, "POST", "/api/access/tokens", body)["token"])


def reader(node, subject: str = "reader", *more: str) -> dict:
    return token(node, subject, "read topic >", *GROUPS, *more)


def subscribe(node, caller: dict, group: str, topic: str, **options) -> str | int:
    """Creates a group and leaves it. Returns its `when_full`, or the status of the refusal."""
    with EventStream(node, {"topic": topic, **options}, group=group, headers=[f"Authorization: {caller['Authorization']}"]) as stream:
        return stream.next("subscribed").get("when_full") if stream.head.status == 200 else stream.head.status


def dropped(node, group: str) -> int:
    return call(node, "GET", f"/api/groups/{group}")["dropped"]


def revoke_all_and_restart(cluster):
    for one in call(cluster[0], "GET", "/api/access/tokens"):
        call(cluster[0], "DELETE", f"/api/access/tokens/{one['id']}")
    cluster[0].child.terminate()
    assert cluster[0].child.wait(30) == 0
    cluster.start()


def test_the_idle_group_of_a_reader_stops_no_publisher(make_cluster):
    cluster = make_cluster(1, extra=(*SMALL_LOG, "--history-bytes", "4MiB"), durable=True).start()
    node = cluster[0]
    subscribe(node, reader(node), "mine", "orders.>")
    publish(node, "orders.new", 250, size=30_000)
    poll(lambda: dropped(node, "mine") == announced_drops(node, "group", "mine") > 0, 30, "the losses are counted and announced")
    poll(lambda: node.metric("hypha_pinned_bytes") <= 1 << 20, 30, "the backlog is within its limit")
    revoke_all_and_restart(cluster)
    publish(node, "orders.new", 250, size=30_000)
    group = call(node, "GET", "/api/groups/mine")
    assert (group["owner"], group["when_full"], group["archived_bytes"]) == ("reader", "drop", 0)


def test_a_group_refuses_only_if_its_creator_may_publish_all_its_events(make_cluster):
    node = make_cluster(1).start()[0]
    for number, (grants, expected) in enumerate([
        ((), "drop"), (("write topic orders.mine",), "drop"), (("write topic >", "not write topic orders.paid"), "drop"),
        (("relay topic >", "not write topic orders.paid"), "drop"), (("write topic orders.>",), "refuse"), (("relay topic >",), "refuse"),
    ]):
        caller, may_refuse = reader(node, f"c{number}", *grants), expected == "refuse"
        assert subscribe(node, caller, f"default{number}", "orders.>") == expected, grants
        assert subscribe(node, caller, f"refuse{number}", "orders.>", when_full="refuse") == ("refuse" if may_refuse else 403), grants
        assert subscribe(node, caller, f"drop{number}", "orders.>", when_full="drop") == "drop", grants
        assert subscribe(node, caller, f"drop{number}", "orders.>", when_full="refuse") == 409, grants
        changed = respond(node, "PATCH", f"/api/groups/drop{number}", {"when_full": "refuse"}, caller)
        assert changed.status_code == (200 if may_refuse else 403), grants
    replies = listen(node, reader(node), {"type": "subscribe", "group": "ws", "filter": {"topic": "orders.>"}})
    assert {"type": "subscribed", "group": "ws", "when_full": "drop"} in replies, "the creator is told even without a ref"


def test_an_operator_makes_a_readers_group_refuse_and_drop_again(make_cluster):
    node = make_cluster(1, extra=(*SMALL_LOG, "--history-bytes", "4MiB"), durable=True).start()[0]
    subscribe(node, reader(node), "mine", "orders")
    assert call(node, "PATCH", "/api/groups/mine", {"when_full": "refuse"})["owner"] == "reader"
    accepted, refusal = publish_until_refused(node, "orders")
    assert "group mine" in refusal["message"] and dropped(node, "mine") == 0

    call(node, "PATCH", "/api/groups/mine", {"when_full": "drop"})
    poll(lambda: node.post("/api/events", bus("orders")).ok, 30, "publishers are accepted again")
    publish(node, "orders", 200, size=30_000)
    with join_group(node, "mine", "orders") as stream:
        assert [stream.event()["id"] for _ in range(10)] == accepted[:10], "the events that had moved to the disk stay"


@pytest.mark.parametrize("policy", [None, {"max_bytes": 500_000}], ids=["memory", "max_bytes"])
def test_a_readers_backlog_takes_nothing_from_the_group_of_a_publisher(make_cluster, policy):
    node = make_cluster(1, extra=SMALL_LOG).start()[0]
    if policy:
        set_policy(node, "orders.>", **policy)
    subscribe(node, reader(node), "a-reader", "orders.>")
    subscribe(node, token(node, "shop"), "shipping", "orders.paid")
    paid = publish(node, "orders.paid", 20)
    publish(node, "orders.viewed", 200, size=30_000)
    poll(lambda: dropped(node, "a-reader"), 30, "the reader loses events")
    paid += publish(node, "orders.paid", 10)
    assert consume(node, "shipping", "orders.paid", 30) == paid


def test_a_readers_backlog_takes_nothing_from_another_reader(make_cluster):
    node = make_cluster(1, extra=SMALL_LOG).start()[0]
    subscribe(node, reader(node, "greedy"), "a-greedy", "orders.>")
    subscribe(node, reader(node, "modest"), "modest", "orders.paid")
    paid = publish(node, "orders.paid", 20)
    publish(node, "orders.viewed", 200, size=30_000)
    poll(lambda: dropped(node, "a-greedy"), 30, "the greedy reader loses events")
    assert dropped(node, "modest") == 0 and consume(node, "modest", "orders.paid", 20) == paid


def test_a_readers_group_neither_keeps_a_backlog_from_the_disk_nor_deletes_history(make_cluster):
    node = make_cluster(1, extra=SMALL_LOG, durable=True).start()[0]
    subscribe(node, reader(node), "a-reader", "orders.>")
    create_group(node, "shipping", "orders.paid")
    paid, viewed = (publish(node, topic, 200, size=30_000) for topic in ("orders.paid", "orders.viewed"))
    poll(lambda: dropped(node, "a-reader") > 200, 30, "the reader loses events of both topics")
    assert consume(node, "shipping", "orders.paid", 200) == paid
    expect_stored(node, "orders.viewed", viewed)


def test_many_groups_of_one_owner_leave_another_owner_its_half(make_cluster):
    node = make_cluster(1, extra=SMALL_LOG).start()[0]
    mallory = token(node, "mallory")
    for number in range(20):
        subscribe(node, mallory, f"junk{number}", f"junk.{number}")
    subscribe(node, token(node, "shop"), "shipping", "orders")
    publish(node, "orders", 10, size=30_000)
    for number in range(20):
        publish(node, f"junk.{number}", 2, size=30_000)
    flood(node)
    eventually(lambda: node.post("/api/events", bus("junk.0")).status_code, 507, "the largest owner is refused")
    publish(node, "orders", 1)


def test_the_execution_of_a_reader_stops_no_publisher_and_costs_no_other_execution_its_event(make_cluster):
    node = make_cluster(1, extra=SMALL_LOG).start()[0]

    def start(id: str, correlation: str, caller=None):
        wait = {"id": "b", "depends_on": ["a"], "wait": {"topic": "orders", "correlation_id": correlation}}
        reply = respond(node, "POST", "/api/executions?wait_ms=0", {"id": id, "steps": [{"id": "a", "approve": {}}, wait]}, caller)
        assert reply.ok, reply.text

    start("greedy", "{{a.by}}", reader(node, "reader", "read task >", "write task >"))
    start("modest", "order-{{a.by}}")
    publish(node, "orders", 1, correlation_id="order-ann")
    publish(node, "orders", 200, size=30_000, correlation_id="other")
    poll(lambda: announced_drops(node, "execution", "greedy"), 30, "the reader's execution loses events")
    call(node, "POST", "/api/executions/modest/steps/a/answer", {"approved": True}, agent="ann")
    eventually(lambda: call(node, "GET", "/api/executions/modest")["status"], "completed", "the other execution finds its event")


def test_a_readers_group_continues_with_the_newest_events_after_a_node_is_killed(make_cluster):
    cluster = make_cluster(3, extra=SMALL_LOG).start()
    subscribe(cluster[0], reader(cluster[0]), "mine", "orders")
    sent = publish(cluster[0], "orders", 200, size=30_000, copies=3)
    poll(lambda: dropped(cluster[1], "mine") > 100, 30, "the losses are replicated")
    assert dropped(cluster[1], "mine") < 200, "one node counts them"
    cluster[0].kill()
    missing = set(sent[-20:] + publish(cluster[1], "orders", 10, copies=2))
    with join_group(cluster[2], "mine", "orders") as stream:
        while missing:
            missing.discard(stream.event()["id"])


def test_shares_and_the_operators_reserve_outlast_revocations_and_a_restart(make_cluster):
    cluster = make_cluster(1, extra=("--mailbox-size", "32", "--limit", "groups=32"), durable=True).start()
    node = cluster[0]

    def send(sender: str, caller=None) -> int:
        message = {"sender": sender, "receiver": "payroll", "message_type": "query", "content": 0}
        return respond(node, "POST", "/api/bus/messages", message, caller).status_code

    def fill(subject: str) -> tuple[int, int]:
        """The number of groups and of messages that a caller can add."""
        caller, known = token(node, subject), len(call(node, "GET", "/api/groups"))
        return (next(n for n in range(33) if subscribe(node, caller, f"g{known + n}", "mine") == 507),
                next(n for n in range(33) if send(subject, caller) == 507))

    assert fill("mallory") == (16, 16)
    revoke_all_and_restart(cluster)
    assert [fill(subject) for subject in ("mallory", "a", "b", "c", "d")] == [(n, n) for n in (0, 10, 3, 1, 0)]
    create_group(node, "payroll", "mine")
    assert [send("mallory") for _ in range(3)] == [201, 201, 507]


def revoke(node, subject: str):
    for one in call(node, "GET", "/api/access/tokens"):
        if one["subject"] == subject:
            call(node, "DELETE", f"/api/access/tokens/{one['id']}")


def when_full(node, group: str) -> str:
    return call(node, "GET", f"/api/groups/{group}")["when_full"]


def test_the_group_of_a_revoked_caller_stops_refusing_until_a_publisher_joins(make_cluster):
    node = make_cluster(1, extra=SMALL_LOG).start()[0]
    assert subscribe(node, token(node, "mallory"), "mine", "orders") == "refuse"
    publish_until_refused(node, "orders")
    revoke(node, "mallory")
    poll(lambda: node.post("/api/events", bus("orders")).ok, 15, "publishers are accepted again", every=0.2)
    assert subscribe(node, reader(node), "mine", "orders") == "drop"
    assert subscribe(node, token(node, "shop"), "mine", "orders", when_full="refuse") == "refuse"


def test_a_connected_publisher_or_an_operator_keeps_a_group_refusing(make_cluster):
    cluster = make_cluster(1, durable=True).start()
    node, groups = cluster[0], ("idle", "used", "confirmed")
    creator, worker = token(node, "creator"), token(node, "worker")
    for group in groups:
        subscribe(node, creator, group, "orders")
    call(node, "PATCH", "/api/groups/confirmed", {"when_full": "refuse"})
    with EventStream(node, {"topic": "orders"}, group="used", headers=[f"Authorization: {worker['Authorization']}"]):
        revoke(node, "creator")
        poll(lambda: [when_full(node, group) for group in groups] == ["drop", "refuse", "refuse"], 10, "one drops", every=0.2)
    revoke_all_and_restart(cluster)
    assert [when_full(node, group) for group in groups] == ["drop", "drop", "refuse"]

"""Bus events are found by their `trace_id`, which Soorma's SDK sends next to a `correlation_id`."""

import uuid

from support.cluster import poll
from support.events import bus, ids
from support.history import SMALL_LOG, eventually, flood, items
from support.world import call


def tree(span: dict) -> dict:
    return {span["id"]: [tree(child) for child in span["children"]]}


def test_a_trace_is_found_at_every_node_in_the_archive_and_after_a_restart(make_cluster):
    cluster = make_cluster(2, durable=True, extra=SMALL_LOG).start()
    trace = "order/ü 7"
    goal, task, result, other = (str(uuid.uuid4()) for _ in range(4))
    for fields in ({"id": goal, "trace_id": trace, "correlation_id": trace},
                   {"id": task, "trace_id": trace, "correlation_id": "job", "parent_event_id": goal},
                   {"id": other, "trace_id": "another", "correlation_id": "job"},
                   {"id": result, "traceId": trace, "correlation_id": "job", "parentEventId": task}):
        call(cluster[0], "POST", "/v1/events/publish", {"event": bus("business-facts", **fields)})
    cluster[0].emit(bus("business-facts", trace_id=7))

    def expect_trace(node):
        for id, events in ((trace, [goal, task, result]), ("job", [task, other, result]), ("7", [])):
            eventually(lambda: ids(items(node, f"/api/events/trace/{id}?limit=2")), events, f"{node.name} lists the trace {id}")
        assert tree(call(node, "GET", f"/api/traces/{trace}")["root_node"]) == {goal: [{task: [{result: []}]}]}

    def restart(node):
        node.end()
        poll(node.start().alive, 30, f"{node.name} is back")

    for node in cluster:
        expect_trace(node)
    restart(cluster[1])
    expect_trace(cluster[1])
    flood(*cluster)
    expect_trace(cluster[0])
    restart(cluster[1])
    expect_trace(cluster[1])

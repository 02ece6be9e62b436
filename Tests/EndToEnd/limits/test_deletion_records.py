"""A wider purge frees the records of earlier purges and erasures, and their events stay deleted."""

import time
from datetime import UTC, datetime

from support.history import eventually, expect_stored, publish
from support.world import call


def test_only_covered_records_are_freed_and_no_event_returns(make_cluster):
    cluster = make_cluster(1, durable=True).start()
    node = cluster[0]

    def purge(topic: str, **options):
        call(node, "POST", "/api/purges", {"topic": topic, **options})

    def expect_records(*counts: int):
        names = [f'hypha_limit_used{{limit="{limit}"}}' for limit in ("purged_patterns", "erased_ids")]
        eventually(lambda: tuple(map(node.metric, names)), counts, "the numbers of purges and erasures")

    def delete_some(topic: str) -> str:
        publish(node, topic, 1)
        purge(topic)
        erased, kept = publish(node, "orders", 2)
        call(node, "DELETE", f"/api/events/{erased}")
        return kept

    delete_some("old")
    purge("hypha.chats.old")
    time.sleep(0.05)
    middle = datetime.now(UTC).isoformat()
    time.sleep(0.05)
    kept = delete_some("new")
    expect_records(3, 2)
    purge("new", cutoff_at=middle)
    expect_records(4, 2)
    purge(">", cutoff_at=middle)
    expect_records(3, 2)
    purge("hypha.>", cutoff_at=middle)
    expect_records(3, 1)

    node.child.terminate()
    assert node.child.wait(30) == 0
    cluster.start()
    expect_records(3, 1)
    for topic, ids in ("old", []), ("new", []), ("orders", [kept]):
        expect_stored(node, topic, ids)

"""The size of the load of 10,000 events, and the check of the signals that result from it."""

from support import oracle

EVENTS = 10_000
TWICE = 300


def check_signals(cluster, stored):
    """Checks that all nodes and the oracle agree exactly on the signals in the past, now, and after long decay."""
    events = sorted(stored.values(), key=lambda event: event["stamp"])
    oldest, newest = oracle.stamp_ms(events[0]), oracle.stamp_ms(events[-1])
    assert any(event["type"] in ("reward", "penalty") and len(event["signals"]) > 1 for event in events)
    some = 0
    for at in (oldest - 1, (oldest + newest) // 2, *(newest + m * 60_000 for m in (0, 1, 3, 20, 60))):
        response = cluster.same_signals(at)
        oracle.check(response, events, at)
        some += bool(response)
    assert some >= 3, "too few readings showed any signal"
    assert cluster.same_signals(newest + 200 * 60_000) == [], "everything has decayed after 200 minutes"

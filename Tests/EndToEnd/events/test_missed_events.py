"""A node that catches up from a snapshot cannot deliver the events in it, so it disconnects its subscribers."""

import signal

from support.cluster import poll
from support.events import bus, event
from support.rawsocket import WebSocketWire


def test_subscribers_without_a_cursor_are_told_that_they_have_missed_events(make_cluster):
    writer, slow = make_cluster(2, extra=("--log-bytes", "2MiB")).start()
    with WebSocketWire(slow.host, slow.http) as subscriber, WebSocketWire(slow.host, slow.http) as watcher:
        subscriber.text({"type": "subscribe", "filter": {"topic": "orders"}, "ref": 1})
        watcher.text({"type": "unsubscribe"}).text({"type": "subscribe", "signals": True, "ref": 1})
        assert subscriber.next_message()["type"] == watcher.next_message()["type"] == "subscribed"

        slow.child.send_signal(signal.SIGSTOP)
        try:
            # Without a link, no event waits in a buffer for the stopped node.
            poll(lambda: writer.metric("hypha_peers_linked") == 0, 30, "the writer has dropped the link")
            writer.emit(bus("orders"))
            writer.emit(event("reward", "ui", {"pattern": "passkeys", "value": 0.5}))
            for _ in range(4):
                writer.emit(bus("bulk", data="x" * 900_000))
        finally:
            slow.child.send_signal(signal.SIGCONT)

        poll(lambda: slow.metric("hypha_snapshots_read_total") > 0, 30, "the node has read a snapshot")
        assert subscriber.closed_with() == watcher.closed_with() == 1012

"""Helpers for tests of retention and the archive: they overflow a small log, and read the events that outlive it."""

import uuid
from pathlib import Path
from urllib.parse import quote

from support.cluster import poll
from support.readers import EventStream
from support.world import call

MIB = 1 << 20
SMALL_LOG = ("--log-bytes", "1MiB")
PATIENCE_S = 60


def publish(node, topic: str, count: int, size: int = 4_000, copies: int = 1, **fields) -> list[str]:
    """Publishes events with `size` bytes of data in arrays of ten, and returns their ids in order.

    Each array waits until `copies` nodes have it, so that no peer falls behind the small log and needs a snapshot.
    """
    events = [{"id": str(uuid.uuid4()), "topic": topic, "type": "note", "source": "ada", "data": "x" * size, **fields}
              for _ in range(count)]
    path = "/api/events" + (f"?ack=mem:{copies}" if copies > 1 else "")
    for first in range(0, count, 10):
        results = call(node, "POST", path, events[first : first + 10])
        assert {result["status"] for result in results} <= {200, 201}, results
    return [event["id"] for event in events]


def flood(*nodes) -> list[str]:
    """Publishes 4 MB of telemetry at the first node, and waits until the logs of all have evicted every earlier entry."""
    sent = publish(nodes[0], "telemetry", 500, size=8_000, copies=len(nodes))
    wait_for_eviction(*nodes)
    return sent


def wait_for_eviction(*nodes):
    """Waits until each log is within one block of its limit."""
    for node in nodes:
        poll(lambda: node.metric("hypha_log_dropped_total") > 0 and node.metric("hypha_log_bytes") <= 2 * MIB,
             PATIENCE_S, f"{node.name} has evicted its oldest entries")


def items(node, path: str) -> list[dict]:
    """All items of a list that has the newest first, in reverse order."""
    return [item for page in node.pages(path) for item in page][::-1]


def stored(node, topic: str) -> list[str]:
    """The ids of the events on a topic, oldest first."""
    return [event["id"] for event in items(node, f"/api/events/topic/{topic}?limit=500")]


def eventually(read, expected, what: str):
    """Waits until `read()` returns the expected value. A 503 inside `read` is retried."""
    def is_expected():
        found = read()
        assert found == expected, f"{summary(found)} instead of {summary(expected)}"
        return True

    poll(is_expected, PATIENCE_S, what, every=0.1)


def summary(value) -> str:
    return f"{len(value)} items {value[:2]}…{value[-2:]}" if isinstance(value, list) and len(value) > 4 else repr(value)


def expect_stored(node, topic: str, ids: list[str]):
    eventually(lambda: stored(node, topic), ids, f"{node.name} lists the expected events on {topic}")


def policy_path(topic: str) -> str:
    return f"/api/retention/{quote(topic, safe='')}"


def set_policy(node, topic: str, **policy) -> dict:
    return call(node, "PUT", policy_path(topic), policy)


def open_stream(node, filter: dict, **options) -> EventStream:
    """A subscription, with the token of the node's session if that has one."""
    token = node.session.headers.get("Authorization")
    stream = EventStream(node, filter, headers=[f"Authorization: {token}"] if token else [], **options)
    assert stream.head.status == 200, stream.head
    return stream


def join_group(node, name: str, topic: str, ack: str = "auto") -> EventStream:
    stream = open_stream(node, {"topic": topic, "ack": ack}, group=name)
    stream.next("subscribed")
    return stream


def create_group(node, name: str, topic: str):
    """Creates a queue group, and waits until it has no consumer, so that its events stay pending."""
    join_group(node, name, topic, ack="manual").close()
    eventually(lambda: call(node, "GET", f"/api/groups/{name}")["consumers"], 0, f"{name} has no consumer")


def segments(directory: Path) -> list[Path]:
    """The files of the archive in a data directory."""
    return sorted((directory / "history").glob("segment-*"))


def segments_with(directory: Path, text: str) -> list[Path]:
    return [path for path in segments(directory) if text.encode() in path.read_bytes()]

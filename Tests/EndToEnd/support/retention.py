"""Fills a node's log, and reads the events that it kept or dropped."""

from support.events import bus
from support.history import eventually, items, join_group
from support.world import call, respond

# With a short log, a node that was away needs a snapshot. With the default one, it reads the missing entries.
SHORT_LOG = ("--log-events", "1000")


def make_noise(node, count: int = 1_200):
    """Publishes events. The default count overflows a short log."""
    for _ in range(count // 100):
        call(node, "POST", "/api/events", [bus("noise")] * 100)


def announcements(node, kind: str) -> list[dict]:
    return [one["data"] for one in items(node, "/api/events/topic/hypha.cluster") if one["type"] == kind]


def announced_drops(node, kind: str, name: str) -> int:
    return sum(one["count"] for one in announcements(node, "events.dropped") if (one["kind"], one["name"]) == (kind, name))


def wait_for_acks(node, group: str):
    """A stream's events are acknowledged once they have left the node, which can be after the client has read them."""
    eventually(lambda: node.metric("hypha_group_held"), 0, f"the consumer of {group} has acknowledged its events")


def consume(node, group: str, on: str, count: int) -> list[str]:
    with join_group(node, group, on) as stream:
        received = [stream.event()["id"] for _ in range(count)]
        wait_for_acks(node, group)
        return received


def publish_until_refused(node, on: str, most: int = 2_000) -> tuple[list[str], dict]:
    """Returns the ids of the accepted events, and the body of the 507."""
    accepted = []
    for _ in range(most):
        reply = respond(node, "POST", "/api/events", bus(on, data="x" * 8_000))
        if reply.status_code == 507:
            return accepted, reply.json()
        assert reply.status_code == 201, reply.text
        accepted.append(reply.json()["id"])
    raise AssertionError(f"{len(accepted)} pending events were accepted without a refusal")

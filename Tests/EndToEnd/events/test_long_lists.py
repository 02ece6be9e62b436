"""A node builds a long list in slices of 2,000 items. The client sees no seams."""

import json
import time

import pytest

from support.events import bus, event
from support.rawsocket import Wire, request
from support.world import call

COUNT = 4_100


@pytest.fixture(scope="module")
def filled(one):
    """Each request has many events, so neighbours on both sides of a seam have the same time."""
    for first in range(0, COUNT, 410):
        rewards = [event("reward", "ui", {"pattern": f"p{k}", "value": 0.5}, trace_id="long") for k in range(first, first + 410)]
        call(one, "POST", "/api/events", rewards + [bus("news")] * 410)
    return one


@pytest.mark.parametrize("path", [
    "/api/events?", "/api/events/topic/news?", "/api/events/scope/ui?", "/api/events/trace/long?", "/api/signals?at={at}&",
])
def test_a_long_list_equals_its_short_pages(filled, path):
    path = path.format(at=filled.get("/api/signals?limit=1").headers["Hypha-Tick"])

    def pages(limit: int) -> list[list]:
        return filled.pages(f"{path}limit={limit}")

    expected = sum(pages(700), [])
    assert len(expected) == COUNT
    assert pages(10_000) == [expected]
    # These limits end a page at a seam, and just after one.
    for limit in 4_000, 2_001:
        assert pages(limit) == [expected[first : first + limit] for first in range(0, COUNT, limit)]


def test_a_client_that_pauses_gets_all_of_the_last_response_of_its_connection(make_cluster):
    node = make_cluster(1).start()[0]
    for _ in range(16):
        call(node, "POST", "/api/events", [bus("large", data="x" * 90_000)] * 10)
    with Wire(node.host, node.http) as wire:
        wire.send(request("GET", "/api/events/topic/large?limit=1000", headers=("Connection: close",)))
        time.sleep(5)
        assert len(json.loads(wire.response().body)) == 160

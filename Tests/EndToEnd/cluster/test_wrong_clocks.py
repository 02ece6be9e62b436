"""Suspended machines and wrong clocks. A preloaded library shifts the clocks that a node reads."""

import time
from datetime import datetime
from pathlib import Path

import pytest

from support.clocks import compile_library
from support.cluster import LOOPBACK, Node, free_ports, poll
from support.events import bus, topic
from support.world import DAY, call, settle


@pytest.fixture(scope="module")
def library(tmp_path_factory) -> Path:
    return compile_library(tmp_path_factory.mktemp("clock"))


@pytest.fixture
def shifted(library, tmp_path):
    """Starts nodes whose wall clock and uptime can be shifted, in seconds, with `node.shift(day, uptime)`."""
    nodes = []

    def start(name: str, seconds: int, join=(), durable: bool = False) -> Node:
        file = tmp_path / f"{name}.shift"
        file.write_text(f"{seconds} 0")
        wrap = ("env", f"LD_PRELOAD={library}", f"CLOCK_SHIFT={file}")
        node = Node(name, LOOPBACK, free_ports(1), free_ports(1), join, "fast", tmp_path, wrap=wrap,
                    data=tmp_path / f"{name}.data" if durable else None)
        node.shift = lambda day, uptime: file.write_text(f"{day} {uptime}")
        nodes.append(node)
        node.start()
        poll(lambda: node.get("/health").status_code == 200, 20, f"{name} serves")
        return node

    yield start
    for node in nodes:
        node.kill()


def has(node, event) -> bool:
    return node.get(f"/api/events/{event['id']}").status_code == 200


def age_s(event) -> float:
    return time.time() - datetime.fromisoformat(event["timestamp"]).timestamp()


def test_a_laptop_wakes_up_after_eight_hours(shifted):
    slept = 8 * 3_600
    server = shifted("server", slept)
    laptop = shifted("laptop", slept, [server.gossip_address])
    third = shifted("third", slept, [server.gossip_address])
    on = topic()
    before = laptop.emit(bus(on))
    poll(lambda: has(server, before) and has(third, before), 10, "all have it")
    for node in laptop, server, third:
        node.shift(2 * slept, slept)
    after = laptop.emit(bus(on))
    late = age_s(after) + 2 * slept
    assert abs(late) < 60, f"its stamps are {late:.0f} s late"
    seen = server.emit(bus(on))
    for node in server, laptop, third:
        poll(lambda: has(node, after) and has(node, seen), 30, f"{node.name} has the later writes")
        assert [e["id"] for e in node.get(f"/api/events/topic/{on}").json()][-1] == before["id"], "in order"


def test_a_clock_that_is_an_hour_ahead_is_reported_at_all_nodes(shifted):
    right = shifted("right", 0)
    wrong = shifted("wrong", 3_600, [right.gossip_address])
    on = topic()
    early = wrong.emit(bus(on))
    assert "right" in wrong.wait_for_output("this machine's clock is 60 minutes ahead of right's", 20)
    right.wait_for_output("wrong's clock is 60 minutes ahead of this machine's", 20)
    skew = poll(lambda: wrong.get("/health").json()["clock_skews"], 10, "/health shows it")[0]
    assert skew["name"] == "right" and -3_700_000 < skew["ahead_ms"] < -3_500_000
    poll(lambda: has(right, early), 10, "its writes are applied although they come from the future")
    assert wrong.post("/api/events?ack=mem:2", bus(on)).status_code == 201

    reply = right.emit(bus(on))
    assert reply["stamp"] > early["stamp"], "a reply sorts after its cause"
    assert abs(age_s(reply)) < 600, "the right clock still dates its own events"
    assert right.metric("hypha_clock_lead_ms") > 3_000_000


def test_writes_reach_all_nodes_after_two_wrong_clocks_were_corrected(shifted):
    right = shifted("right", 0, durable=True)
    wrong = [shifted(name, DAY, [right.gossip_address], durable=True) for name in ("second", "third")]
    nodes, on = [right, *wrong], topic()
    settle(nodes)
    poll(lambda: right.get("/health").json()["clock_corrections"], 20, "the majority has set the right clock wrong")
    written = [node.emit(bus(on)) for node in nodes]
    for node in wrong:
        node.end()
        node.shift(0, 0)
    for node in wrong:
        node.start()
    settle(nodes)
    poll(lambda: right.get("/health").json()["clock_corrections"] > 1, 20, "the majority has set it right again")

    for writer in nodes:
        written.append(writer.emit(bus(on)))
        assert abs(age_s(written[-1])) < 600, f"{writer.name} dates its events by the corrected clock"
        for node in nodes:
            poll(lambda: all(has(node, event) for event in written), 10, f"{node.name} has the write of {writer.name}")
    stamps = [event["stamp"] for event in written]
    assert max(stamps[:3]) < stamps[3] < stamps[4] < stamps[5]


def test_a_wrong_time_ends_when_its_machines_are_corrected_in_turn(shifted):
    right = shifted("right", 0, durable=True)
    wrong = [shifted(name, DAY, [right.gossip_address], durable=True) for name in ("second", "third")]
    nodes = [right, *wrong]
    poll(lambda: right.get("/health").json()["clock_corrections"], 20, "the majority has set the right clock wrong")
    for node in wrong:
        node.end()
        node.shift(0, 0)
        node.start()
        settle(nodes)
    for node in nodes:
        poll(lambda: abs(age_s(node.emit(bus("dates")))) < 600, 20, f"{node.name} has the right time", every=0.2)


def test_a_node_that_starts_a_year_ahead_expires_nothing(shifted):
    a = shifted("a", 0, durable=True)
    b, wrong = [shifted(name, 0, [a.gossip_address], durable=True) for name in ("b", "wrong")]
    nodes = [a, b, wrong]
    settle(nodes)
    call(wrong, "PUT", "/api/agents/bob", {})
    deadline = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + 5 * DAY))
    for task in "done", "open":
        call(wrong, "POST", "/api/tasks", {"id": task, "created_by": "ada", "description": "d", "deadline_at": deadline})
    claim = call(wrong, "POST", "/api/tasks/done/claim", {"agent_id": "bob"})
    call(wrong, "POST", "/api/tasks/done/complete", {"agent_id": "bob", "token": claim["token"], "result": 1})
    spaces = [f"space{number}" for number in range(8)]
    for space in spaces:
        call(wrong, "PUT", f"/api/context/{space}/lock", {"value": 1, "ttl_ms": DAY * 1_000})
    settle(nodes)

    wrong.end()
    wrong.shift(365 * DAY, 0)
    wrong.start()
    settle(nodes)
    poll(lambda: wrong.get("/health").json()["clock_corrections"], 20, "its peers have corrected it")
    assert [call(a, "GET", f"/api/tasks/{task}")["status"] for task in ("done", "open")] == ["completed", "open"]
    for space in spaces:
        call(a, "GET", f"/api/context/{space}/lock")

"""Heartbeats are passing state: they enter no log, and still keep an agent alive at every node for five minutes."""

import pytest

from support.clocks import compile_library
from support.cluster import poll
from support.world import call, settle


@pytest.fixture
def pair(make_cluster, tmp_path):
    """Two nodes with data directories and the agents `beating` and `silent`. `advance_to(seconds)` moves their clocks."""
    shift, draft = tmp_path / "shift", tmp_path / "shift.new"
    wrap = ("env", f"LD_PRELOAD={compile_library(tmp_path)}", f"CLOCK_SHIFT={shift}")

    def advance_to(seconds: int):
        draft.write_text(f"{seconds} {seconds}")
        draft.replace(shift)
        cluster.wait_ready()

    cluster = make_cluster(2, durable=True, wrap=lambda _: wrap).start()
    cluster.advance_to = advance_to
    for agent in "beating", "silent":
        call(cluster[0], "PUT", f"/api/agents/{agent}", {})
    return cluster


def beat_at(cluster, seconds: int):
    cluster.advance_to(seconds)
    call(cluster[0], "POST", "/api/agents/beating/heartbeat")


def expect_alive(cluster, agents: list[str]):
    for node in cluster:
        poll(lambda: [one["agent_id"] for one in call(node, "GET", "/api/agents?alive=true")] == agents, 10, f"{agents} are alive at {node.name}")


def test_only_the_first_heartbeat_enters_the_log(pair):
    beat_at(pair, 20)
    settle(pair.nodes)
    before = [node.metric("hypha_log_entries") for node in pair]
    for seconds in range(40, 440, 20):
        beat_at(pair, seconds)
    expect_alive(pair, ["beating"])
    assert [node.metric("hypha_log_entries") for node in pair] == before


@pytest.mark.parametrize("restarted", [1, 2])
def test_an_agent_stays_alive_across_a_restart_and_no_longer_than_five_minutes(pair, restarted):
    beat_at(pair, 200)
    beat_at(pair, 400)
    # The registration and the first heartbeat, which are on the disks, have now timed out.
    pair.advance_to(600)
    expect_alive(pair, ["beating"])
    settle(pair.nodes)
    for node in pair.nodes[:restarted]:
        node.end()
    for node in pair.nodes[:restarted]:
        node.start()
    pair.wait_ready()
    expect_alive(pair, ["beating"])
    # If no node has kept the time of the last heartbeat, the five minutes count from the restart.
    pair.advance_to(701 if restarted == 1 else 960)
    expect_alive(pair, [])

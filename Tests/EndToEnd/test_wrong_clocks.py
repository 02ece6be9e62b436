"""Machines that were suspended, and clocks that are wrong. A library between the node and its system shifts the clocks."""

import shutil
import subprocess
import time
from datetime import datetime
from pathlib import Path

import pytest

from cluster import LOOPBACK, Node, free_ports, poll
from test_stream import bus, topic

SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
/* How far the clock of the day is moved, and the one that goes on while the machine is suspended (clock_gettime(2)). */
int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE || clock == CLOCK_BOOTTIME) {
        FILE *file = fopen(getenv("CLOCK_SHIFT"), "r");
        long day = 0, uptime = 0;
        if (file) { if (fscanf(file, "%ld %ld", &day, &uptime) != 2) day = uptime = 0; fclose(file); }
        time->tv_sec += clock == CLOCK_BOOTTIME ? uptime : day;
    }
    return result;
}
"""


def compile_library(folder: Path) -> Path:
    swift = shutil.which("swift")
    compiler = shutil.which("cc") or swift and shutil.which("clang", path=str(Path(swift).resolve().parent))
    if not compiler:
        pytest.skip("this takes a C compiler")
    (folder / "clock.c").write_text(SOURCE)
    subprocess.run([compiler, "-O1", "-shared", "-fPIC", "-o", folder / "clock.so", folder / "clock.c", "-ldl"], check=True)
    return folder / "clock.so"


@pytest.fixture(scope="module")
def library(tmp_path_factory) -> Path:
    return compile_library(tmp_path_factory.mktemp("clock"))


@pytest.fixture
def shifted(library, tmp_path):
    """Starts nodes whose clocks are moved as `node.shift(day, uptime)` says, in seconds."""
    nodes = []

    def start(name: str, seconds: int, join=()) -> Node:
        file = tmp_path / f"{name}.shift"
        file.write_text(f"{seconds} 0")
        wrap = ("env", f"LD_PRELOAD={library}", f"CLOCK_SHIFT={file}")
        node = Node(name, LOOPBACK, free_ports(1), free_ports(1), join, "fast", tmp_path, wrap=wrap)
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
    late = time.time() + 2 * slept - datetime.fromisoformat(after["timestamp"]).timestamp()
    assert abs(late) < 60, f"its stamps are {late:.0f} s late"
    seen = server.emit(bus(on))
    for node in server, laptop, third:
        poll(lambda: has(node, after) and has(node, seen), 30, f"{node.name} has what was written since")
        assert [e["id"] for e in node.get(f"/api/events/topic/{on}").json()][-1] == before["id"], "in order"


def test_a_clock_that_is_an_hour_ahead_is_named_everywhere(shifted):
    right = shifted("right", 0)
    wrong = shifted("wrong", 3_600, [right.gossip_address])
    on = topic()
    held = wrong.emit(bus(on))
    assert "right" in wrong.wait_said("this machine's clock is 60 minutes ahead of right's", 20)
    right.wait_said("wrong's clock is 60 minutes ahead of this machine's", 20)
    skew = poll(lambda: wrong.get("/health").json()["clock_skews"], 10, "/health shows it")[0]
    assert skew["name"] == "right" and -3_700_000 < skew["ahead_ms"] < -3_500_000
    late = wrong.post("/api/events?ack=mem:2", bus(on))
    assert late.status_code == 504 and "60 minutes ahead of right's" in late.json()["message"]
    # Now it is set right, and a third clock agrees: what was written becomes visible.
    wrong.shift(0, 0)
    third = shifted("third", 0, [right.gossip_address, wrong.gossip_address])
    poll(lambda: has(right, held) and has(third, held), 60, "nothing is lost")
    fresh = wrong.emit(bus(on))
    poll(lambda: has(right, fresh), 10, "and what it writes from now on comes at once")

"""Instructions and allocations per event. Unlike times, these do not depend on the load of the machine.

After an optimisation, lower the expected number.
"""

import json
import platform
import re
import shutil
import signal
import socket
import subprocess
from contextlib import ExitStack

import pytest
from websockets.sync.client import connect

from support.cluster import LOOPBACK, clean_environment, free_ports, hypha_binary, poll

# Instructions of the whole node per event, with Swift 6.3 on x86-64.
EXPECTED = {"posts": 12_450, "lists of 100": 8_150, "bus events": 12_850, "events with 10 subscribers": 17_550,
            "outcomes": 19_600}
# A node checks its limits once a second, so that cost depends on the duration of a run and not on its events.
WITHOUT_WARNINGS = ["--toggle-collect=*checkWarnings*F", "--collect-atstart=yes"]


def event(number: int) -> dict:
    return {"type": "reward", "scope": f"bench.s{number % 90 + 10}", "trace_id": f"trace-{number:016x}",
            "agent_id": "bench-agent-1", "parent_ids": [], "payload": {"value": 0.01, "note": f"{number:032x}"}}


def outcome(number: int) -> dict:
    """A reward that names its pattern, and so changes a signal and a ranking."""
    return event(number) | {"payload": {"value": 0.01, "note": f"{number:032x}", "pattern": f"approach-{number % 7}"}}


def bus_event(number: int) -> dict:
    return {"topic": f"jobs.{number % 50}", "type": "requested", "source": f"agent-{number % 20}", "data": {"n": number}}


def allocations(profile: str) -> int:
    """The calls of malloc in a profile of callgrind."""
    return sum(int(calls) for calls in re.findall(r"^cfn=malloc\ncalls=(\d+)", profile, re.MULTILINE))


def start_node(port: int, profile) -> subprocess.Popen:
    return subprocess.Popen(
        ["valgrind", "--tool=callgrind", f"--callgrind-out-file={profile}", "--compress-strings=no", *WITHOUT_WARNINGS, hypha_binary(),
         "serve", "--http", f"{LOOPBACK}:{port}", "--gossip", f"{LOOPBACK}:{free_ports(1)}"],
        stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=clean_environment())


def publish(port: int, bodies: list[bytes], subscribers: int):
    """Sends the bodies sixteen at a time."""
    # Under valgrind, the start alone takes several seconds of a core.
    connection = poll(lambda: socket.create_connection((LOOPBACK, port)), 300, "the node listens")
    with ExitStack() as stack:
        stack.enter_context(connection)
        responses = stack.enter_context(connection.makefile("rb"))
        sockets = [stack.enter_context(connect(f"ws://{LOOPBACK}:{port}/ws", proxy=None, open_timeout=120)) for _ in range(subscribers)]
        for subscriber in sockets:
            subscriber.send(json.dumps({"type": "subscribe", "filter": {"topic": "jobs.>"}, "ref": 1}))
            assert json.loads(subscriber.recv(60))["type"] == "subscribed"
        for start in range(0, len(bodies), 16):
            several = bodies[start:start + 16]
            connection.sendall(b"".join(
                b"POST /api/events HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
                b"Content-Length: %d\r\n\r\n%b" % (len(body), body) for body in several))
            for _ in several:
                status, length = responses.readline(), 0
                assert b" 20" in status, status
                while (line := responses.readline()) != b"\r\n":
                    if line.startswith(b"Content-Length"):
                        length = int(line.split(b":")[1])
                responses.read(length)
                assert all(json.loads(subscriber.recv(60))["type"] == "event" for subscriber in sockets)


def costs(loads: list[list[bytes]], subscribers: int, directory) -> list[tuple[int, int]]:
    """For each load: the instructions and allocations of a node of its own, from start to exit.

    The nodes start and stop together, so their timers cost the same, however slow the machine is.
    """
    profiles = {free_ports(1): directory / f"profile{number}" for number in range(len(loads))}
    nodes = [start_node(port, profile) for port, profile in profiles.items()]
    try:
        for port, bodies in zip(profiles, loads):
            publish(port, bodies, subscribers)
    finally:
        for node in nodes:
            node.send_signal(signal.SIGTERM)
    outputs = [node.communicate(timeout=60)[1] for node in nodes]
    return [(int(re.search(r"Collected : (\d+)", output)[1]), allocations(profile.read_text()))
            for output, profile in zip(outputs, profiles.values())]


@pytest.mark.parametrize("form", [
    pytest.param("posts", marks=pytest.mark.soak), pytest.param("lists of 100", marks=pytest.mark.soak),
    pytest.param("bus events", marks=pytest.mark.soak), pytest.param("outcomes", marks=pytest.mark.soak),
    "events with 10 subscribers",
])
def test_an_event_costs_no_more_than_before(form, tmp_path):
    if not shutil.which("valgrind") or platform.machine() != "x86_64":
        pytest.skip("this needs valgrind on x86-64: apt-get install valgrind")
    size = 100 if form == "lists of 100" else 1
    subscribers = 10 if form == "events with 10 subscribers" else 0
    make = bus_event if form == "bus events" or subscribers else outcome if form == "outcomes" else event

    def bodies(count: int) -> list[bytes]:
        events = [make(number) for number in range(count)]
        return [json.dumps(events[i] if size == 1 else events[i:i + size]).encode() for i in range(0, count, size)]

    few, many = 1_600, 8_000
    less, more = costs([bodies(few), bodies(many)], subscribers, tmp_path)
    cost, allocated = ((a - b) / (many - few) for a, b in zip(more, less))
    print(f"{form}: {cost:.0f} instructions and {allocated:.2f} allocations per event")
    assert 0.8 * EXPECTED[form] < cost < 1.05 * EXPECTED[form]
    # Requests that come together allocate a little; an event itself does so only for its list of patterns.
    assert less[1] > 0 and allocated < (3 if form == "outcomes" else 1)

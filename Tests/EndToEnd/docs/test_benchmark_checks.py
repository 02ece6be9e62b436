"""The benchmark behind the README's table runs, and notices lost messages."""

import dataclasses
import shutil
import socket
import subprocess
import sys

import pytest

from benchmarks.bench_peers import MESSAGING, METHOD, SECURED, WORKFLOWS
from benchmarks.brokers import MESSAGE, Client, Hypha
from benchmarks.workloads import Generator, Store
from support.cluster import ROOT, SUITE


@pytest.fixture(scope="module")
def generator(tmp_path_factory):
    """It sends only its first window."""
    return Generator(tmp_path_factory.mktemp("load"), seconds=0)


def deliver(generator: Generator, numbers: list[int]) -> int:
    """Publishes three messages, while the subscriber receives these numbers, one byte in each read."""
    (publisher, sink), (subscriber, source) = socket.socketpair(), socket.socketpair(type=socket.SOCK_SEQPACKET)
    with sink:
        with source:
            for byte in b"".join(b"@ @@%09d" % number for number in numbers):
                source.send(bytes([byte]))
        return generator.publish(3, [Client(publisher, MESSAGE), Client(subscriber)])[0]


@pytest.mark.soak
def test_a_subscriber_must_receive_each_message_once_and_in_order(generator):
    assert deliver(generator, [0, 1, 2]) == 3
    for numbers, error in ([0, 2, 1], "2 instead of 1"), ([0, 0, 1], "0 instead of 1"), ([0, 1], "closed"):
        with pytest.raises(AssertionError, match=error):
            deliver(generator, numbers)


@pytest.mark.soak
def test_synced_messages_must_survive_a_crash(generator):
    class WithoutDisk(Hypha):
        def __init__(self, setup):
            super().__init__(dataclasses.replace(setup, is_synced=False))

    assert Store(SECURED).measure(Hypha, generator).rate > 0
    with pytest.raises(AssertionError, match="acknowledged 16 messages, but has 0"):
        Store(SECURED).measure(WithoutDisk, generator)


@pytest.mark.soak
@pytest.mark.skipif(not all(map(shutil.which, ["nats-server", "redis-server"])), reason=f"needs the servers that {METHOD} lists")
def test_the_command_measures_every_workload():
    command = [sys.executable, "-m", "benchmarks.bench_peers", "--rounds", "1", "--seconds", "0.1"]
    output = subprocess.check_output(command, cwd=SUITE, text=True, timeout=900)
    assert all(f"| {title} |" in output for title in MESSAGING | WORKFLOWS)


def test_the_readme_shows_the_ratios_of_the_last_run_and_omits_none_below_one():
    readme, page = (next(block for block in (ROOT / path).read_text().split("\n\n") if "Hypha ÷" in block).splitlines() for path in ("README.md", METHOD))
    assert set(readme) <= set(page)
    assert {row for row in page if "| 0." in row} <= set(readme)

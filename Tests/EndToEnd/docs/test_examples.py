"""Runs the clients in docs/examples. Each fails over when its node is killed or leaves, without losing or repeating
events.
"""

import json
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import urlencode

import pytest

from support.browser import Page, Site
from support.cluster import ROOT, clean_environment, poll
from support.events import bus, topic

EXAMPLES = ROOT / "docs" / "examples"


def node_js() -> list[str]:
    """The command that runs Node.js. Version 20 needs a flag for WebSockets."""
    if not (found := shutil.which("node") or shutil.which("nodejs")):
        pytest.skip("Node.js is missing: apt-get install nodejs")
    version = int(subprocess.run([found, "--version"], capture_output=True, text=True).stdout[1:].partition(".")[0])
    if version < 20:
        pytest.skip(f"Node.js is of version {version}, the examples need 20")
    return [found] if version >= 22 else [found, "--experimental-websocket"]


class Printed:
    """An example that prints each event as a line of JSON."""

    def __init__(self, command: list[str], name: str, on: str, nodes: list[str]):
        self.stdout = tempfile.NamedTemporaryFile()
        self.errors = tempfile.NamedTemporaryFile()
        self.child = subprocess.Popen([*command, str(EXAMPLES / name), on, *nodes], stdin=subprocess.DEVNULL,
                                      stdout=self.stdout, stderr=self.errors, env=clean_environment())

    def numbers(self) -> list[int]:
        assert self.child.poll() is None, f"it ended with {self.child.returncode}: {self.output()}"
        lines = Path(self.stdout.name).read_text().splitlines(keepends=True)
        return [json.loads(line)["data"]["n"] for line in lines if line.endswith("\n")]

    def output(self) -> str:
        return Path(self.errors.name).read_text()[-1_000:]

    def close(self):
        self.child.terminate()
        self.child.wait(10)


class Listing(Page):
    """The example for browsers."""

    def numbers(self) -> list[int]:
        shown = self.run("[...document.querySelectorAll('li')].map((line) => line.textContent).join('\\n')")
        return [json.loads(line.partition(": ")[2])["n"] for line in shown.splitlines()]


def start(name: str, on: str, nodes: list[str], site: str):
    match Path(name).suffix:
        case ".py":
            return Printed([sys.executable], name, on, nodes)
        case ".mjs":
            return Printed(node_js(), name, on, nodes)
    return Listing(f"{site}/{name}?{urlencode([('topic', on), *(('node', node) for node in nodes)])}")


@pytest.mark.parametrize("name", sorted(path.name for path in EXAMPLES.iterdir() if path.is_file()))
def test_an_example_fails_over(make_cluster, name):
    with Site(EXAMPLES) as site:
        check_failover(make_cluster(3, durable=True, extra=["--origin", site.url]).start(), name, site.url)


def check_failover(cluster, name, site):
    poll(lambda: all(node.post("/api/events", bus(topic())).status_code == 201 for node in cluster), 20, "ready")
    on, sent = topic(), []

    def emit(count: int, nodes):
        for n in range(count):
            sent.append(len(sent))
            nodes[n % len(nodes)].emit(bus(on, data={"n": sent[-1]}))

    # The client starts with two of the three URLs, and learns the third when a node leaves.
    example = start(name, on, [cluster.url(0), cluster.url(1)], site)
    try:
        def receives_event():
            emit(1, cluster.nodes)
            time.sleep(0.1)
            return example.numbers()
        first = poll(receives_event, 60, "the example receives an event")[0]

        def has_all():
            numbers = example.numbers()
            assert sorted(numbers) == sent[first:], f"{len(numbers)} of {len(sent) - first}; output: {example.output()}"
            return True

        emit(20, cluster.nodes)
        poll(has_all, 30, "it has everything", every=0.1)
        cluster[0].kill()
        emit(20, cluster.nodes[1:])
        poll(has_all, 30, "the example resumes after a kill", every=0.1)
        # The client is now connected to the second node. When that leaves, only the third remains.
        cluster[1].end()
        emit(20, cluster.nodes[2:])
        poll(has_all, 30, "the example resumes after a graceful shutdown", every=0.1)
        cluster[0].start()
        cluster[1].start()
        cluster.wait_ready(30)
        emit(20, cluster.nodes[2:])
        poll(has_all, 30, "the example keeps receiving events", every=0.1)
    finally:
        example.close()

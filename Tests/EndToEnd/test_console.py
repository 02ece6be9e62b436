"""The console in a real browser, driven by keys and read as a screen reader does."""

import os
import pty
import signal
import subprocess
import time

import pytest

from browser import Page
from cluster import clean_environment, free_ports, hypha_binary, poll
from test_semp import event


class Console(Page):
    """The page of one node."""

    def __init__(self, url: str):
        super().__init__(f"{url}/")
        self.run("window.problems = []; addEventListener('error', (event) => problems.push(event.message));"
                 "addEventListener('unhandledrejection', (event) => problems.push(String(event.reason))); 1")

    def press(self, key: str):
        text = {"Enter": "\r"}.get(key, key if len(key) == 1 else "")
        self.call("Input.dispatchKeyEvent", self.session, type="keyDown", key=key, text=text)
        self.call("Input.dispatchKeyEvent", self.session, type="keyUp", key=key)

    def heard(self, role: str) -> list[str]:
        """What the accessibility tree says of all elements with this role."""
        nodes = self.call("Accessibility.getFullAXTree", self.session)["nodes"]
        names = {node["nodeId"]: node.get("name", {}).get("value", "") for node in nodes}
        children = {node["nodeId"]: node.get("childIds", []) for node in nodes}

        def text(node: str) -> str:
            return names[node] or " ".join(filter(None, (text(child) for child in children[node] if child in names)))

        return [text(node["nodeId"]) for node in nodes if node.get("role", {}).get("value") == role]


@pytest.fixture
def console(make_cluster):
    cluster = make_cluster(3).start()
    page = Console(cluster[0].url)
    try:
        yield page, cluster
        assert page.run("problems") == []
    finally:
        page.close()


def test_a_reward_at_one_node_moves_the_trail_on_the_page_of_another(console):
    page, cluster = console
    poll(lambda: any("3 nodes agree" in text for text in page.heard("status")), 10, "the page says who is there")
    cluster[1].emit(event("reward", "ui.login", {"pattern": "passkeys", "value": 0.5}) | {"agent_id": "eve"})
    poll(lambda: any("passkeys" in row and "0.60" in row for row in page.heard("row")), 3, "the signal is there")
    page.press("3")
    page.press("Enter")
    poll(lambda: "eve" in (page.run("document.querySelector('#details').textContent") or ""), 3, "the event is opened")
    page.press("Escape")
    assert page.run("document.querySelector('#details').hidden")


def test_a_page_costs_one_subscriber_and_two_small_requests_a_second(one):
    page = Console(one.url)
    try:
        def asked_in_three_seconds() -> float:
            counts = []
            for _ in range(2):
                lines = one.get("/metrics").text.splitlines()
                counts.append(sum(float(line.split()[1]) for line in lines if line.startswith("hypha_http_requests_total")))
                time.sleep(3 - 3 * (len(counts) - 1))
            return counts[1] - counts[0] - 1  # without the question itself

        # At first the page asks for the last five minutes, too.
        poll(lambda: 2 <= asked_in_three_seconds() <= 6, 30, "two requests a second")
        assert one.metric("hypha_websockets") == 1
    finally:
        page.close()


def test_a_frozen_node_is_silent_and_comes_back(console):
    page, cluster = console
    poll(lambda: any("3 nodes agree" in text for text in page.heard("status")), 10, "all agree")
    cluster[2].child.send_signal(signal.SIGSTOP)
    try:
        poll(lambda: any("n3 does not answer" in text for text in page.heard("status")), 10, "one is silent")
        poll(lambda: any(row.startswith("n1") and "dead" in row for row in page.heard("row")), 20, "and taken for dead")
    finally:
        cluster[2].child.send_signal(signal.SIGCONT)
    poll(lambda: any("3 nodes agree" in text for text in page.heard("status")), 20, "all agree again")


def test_keys_part_and_heal_the_cluster_of_one_command(tmp_path):
    """`hypha cluster` at a terminal of its own, and its page."""
    http, gossip = free_ports(3), free_ports(3)
    keyboard, terminal = pty.openpty()
    log = tmp_path / "cluster.log"
    with open(log, "wb") as output:
        child = subprocess.Popen(
            ["setsid", "--ctty", "--wait", hypha_binary(), "cluster", "--http-port", str(http), "--gossip-port",
             str(gossip)], stdin=terminal, stdout=output, stderr=output, env=clean_environment())
    os.close(terminal)
    try:
        poll(lambda: "ready:" in log.read_text(), 30, "the cluster is ready")
        assert f"browser: http://127.0.0.1:{http}/\nready:" in log.read_text() and "keys: 1-3" in log.read_text()
        page = Console(f"http://127.0.0.1:{http}")
        try:
            poll(lambda: any("3 nodes agree" in text for text in page.heard("status")), 10, "all agree")
            os.write(keyboard, b"p")
            parted = "Parted: node-1 node-2 | node-3. Both sides go on."
            poll(lambda: parted in page.heard("status"), 20, "the page shows both sides")
            os.write(keyboard, b"p")
            poll(lambda: any("3 nodes agree. Healed at" in text for text in page.heard("status")), 20, "and that they met")
            os.write(keyboard, b"2")
            poll(lambda: any("node-2 does not answer" in text for text in page.heard("status")), 20, "one is frozen")
            os.write(keyboard, b"2k")
            poll(lambda: any("node-3 does not answer" in text for text in page.heard("status")), 20, "one is killed")
            poll(lambda: any("3 nodes agree" in text for text in page.heard("status")), 20, "it starts again")
            assert page.run("problems") == []
        finally:
            page.close()
        os.write(keyboard, b"\x03")
        assert child.wait(10) == 0, log.read_text()
    finally:
        child.kill()
        os.close(keyboard)


def test_the_page_fails_over_when_its_node_is_killed(console):
    page, cluster = console
    poll(lambda: any("3 nodes agree" in text for text in page.heard("status")), 10, "all agree")
    cluster[1].emit(event(scope="before.the.kill"))
    poll(lambda: any("before.the.kill" in line for line in page.heard("listitem")), 5, "an event is shown")
    cluster[0].kill()
    cluster[1].emit(event(scope="while.it.looks"))
    time.sleep(1)
    cluster[2].emit(event(scope="after.the.kill"))
    poll(lambda: any("after.the.kill" in line for line in page.heard("listitem")), 15, "it goes on")
    lines = page.heard("listitem")
    for scope in ("before.the.kill", "while.it.looks", "after.the.kill"):
        assert sum(scope in line for line in lines) == 1, scope
    poll(lambda: any("n1 does not answer" in text for text in page.heard("status")), 10, "and says what has happened")

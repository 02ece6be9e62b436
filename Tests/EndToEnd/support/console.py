"""Opens the console in Chromium through Playwright, and provides a cluster whose data fills every view."""

import contextlib
import json
import os
import pty
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import pytest
import requests
from axe_playwright_python.sync_playwright import Axe
from hypha_cluster.testing import model_server
from playwright.sync_api import Browser, Page, expect, sync_playwright

from support import kitchen
from support.cluster import ROOT, clean_environment, free_ports, hypha_binary, poll

DESKTOP, PHONE = {"width": 1440, "height": 900}, {"width": 390, "height": 844}
WCAG_AA = {"runOnly": ["wcag2a", "wcag2aa", "wcag21a", "wcag21aa"], "resultTypes": ["violations"]}
expect.set_options(timeout=30_000)


@contextlib.contextmanager
def launch() -> Iterator[Browser]:
    command = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
    if not command:
        pytest.skip("Chromium is missing: apt-get install chromium")
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=command, args=["--no-proxy-server"], env=clean_environment())


@contextlib.contextmanager
def tab(browser: Browser, **options) -> Iterator[Page]:
    """A page in a new profile. It fails at its end if a script has thrown, or has broken the Content Security Policy."""
    with contextlib.closing(browser.new_context(**{"viewport": DESKTOP} | options)) as context:
        page, problems = context.new_page(), []
        page.on("pageerror", lambda error: problems.append(error.stack or error.message))
        page.on("console", lambda message: "Content Security Policy" in message.text and problems.append(message.text))
        yield page
        assert not problems, problems[0]


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with launch() as running:
        yield running


@pytest.fixture
def page(browser) -> Iterator[Page]:
    with tab(browser) as opened:
        yield opened


def visit(page: Page, url: str):
    """Opens an address of the console, and waits until nothing in it is loading."""
    page.evaluate("document.querySelector('h1')?.setAttribute('data-old', '')")
    is_same_view = page.url.partition("?")[0] == url.partition("?")[0]
    page.goto(url)
    expect(page.locator("h1" if is_same_view else "h1:not([data-old])")).to_be_visible()
    expect(page.locator("[aria-busy]")).to_have_count(0)


def region(page: Page, name: str):
    return page.get_by_role("region", name=name, exact=True)


def group(where, name: str):
    """A labelled value or picture. The name is exact, because "Traceback of the step" may load after "Traceback"."""
    return where.get_by_role("group", name=name, exact=True)


def click(where, name: str, role: str = "button"):
    where.get_by_role(role, name=name, exact=True).click()


def expect_status(page: Page, status: str):
    """The status beside the view's title."""
    expect(page.locator("h1 + .badge")).to_have_text(status)


def expect_views(page: Page, *rows: str):
    """Waits for these rows in the card "Who sees whom". Each is a node's name, and then its view of each member."""
    found = region(page, "Who sees whom").locator("tbody").get_by_role("row")
    expect(found).to_have_count(len(rows))
    for at, row in enumerate(rows):
        expect(found.nth(at)).to_have_accessible_name(row)


def violations(page: Page) -> list[tuple[str, str]]:
    """The WCAG 2.1 AA rules that the page breaks according to axe-core, each with the first element that breaks it."""
    return [(one["id"], one["nodes"][0]["html"][:200]) for one in Axe().run(page, options=WCAG_AA).response["violations"]]


@dataclass
class Sample:
    """A running `hypha cluster`."""

    url: str
    keyboard: int

    def get(self, path: str, node: int = 0):
        return self.send("GET", path, node=node)

    def send(self, method: str, path: str, body=None, node: int = 0):
        host, _, port = self.url.rpartition(":")
        with requests.Session() as session:
            session.trust_env = False
            response = session.request(method, f"{host}:{int(port) + node}{path}", json=body, timeout=30)
        assert response.ok, response.text
        return response.json()

    def first(self, path: str) -> dict:
        return poll(lambda: self.get(path), 120, f"{path} has an item", every=0.2)[0]

    def press(self, key: str):
        os.write(self.keyboard, key.encode())

    def partition(self):
        self.press("p")

        def dead(node: int) -> int:
            return sum(member["state"] == "dead" for member in self.get("/api/cluster", node)["members"])

        poll(lambda: [dead(0), dead(2)] == [1, 2], 60, "the cluster has two sides")

    def views(self) -> dict[str, str]:
        """The address of every view, by a name. Waits until their objects exist."""
        if not self.get("/api/executions?workflow=dinner"):
            kitchen.fill(self)
        self.first("/api/chats/demo/messages")
        failed = self.first("/api/executions?workflow=dinner&status=failed")["id"]
        reward = self.first("/api/events?scope=kitchen.sauce")
        signal = {"scope": "kitchen.bread", "pattern": "knead well"}
        paths = {
            "overview": "", "executions": "executions", "execution": f"executions/{failed}", "timeline": f"executions/{failed}?view=timeline",
            "approvals": "approvals", "tasks": "tasks", "task": "tasks/" + self.first("/api/tasks?status=completed")["id"],
            "agents": "agents", "agent": "agents/bob", "chats": "chats", "chat": "chats/kitchen", "events": "events",
            "event": f"events/{reward['id']}", "trace": f"traces/{reward['trace_id']}", "signals": "signals",
            "signal": f"signals/{signal['scope']}/{quote(signal['pattern'])}", "groups": "groups", "group": "groups/kitchen",
            "context": "context", "namespace": "context/kitchen", "key": "context/kitchen/tonight", "costs": "costs",
            "cluster": "cluster", "node": "cluster/node-2",
        }
        return {name: f"{self.url}/#/{path}" for name, path in paths.items()}


@contextlib.contextmanager
def demo(directory: Path, *flags: str) -> Iterator[Sample]:
    """`hypha cluster` at a terminal of its own, with the demo running."""
    http, (keyboard, terminal), log = free_ports(3), pty.openpty(), directory / "cluster.log"
    command = [hypha_binary(), "cluster", "--http-port", str(http), "--gossip-port", str(free_ports(3)), "--nats-port", str(free_ports(3)), *flags]
    with open(log, "wb") as output:
        child = subprocess.Popen(["setsid", "--ctty", "--wait", *command], stdin=terminal, stdout=output, stderr=output, env=clean_environment())
    os.close(terminal)
    try:
        poll(lambda: "keys: 1-3" in log.read_text(), 60, "the cluster is ready")
        assert f"browser: http://127.0.0.1:{http}/\nready:" in log.read_text()
        os.write(keyboard, b"l")
        yield Sample(f"http://127.0.0.1:{http}", keyboard)
        os.write(keyboard, b"\x03")
        assert child.wait(30) == 0, log.read_text()
    finally:
        child.kill()
        os.close(keyboard)


@contextlib.contextmanager
def refund_desk(directory: Path, nodes: list[str]) -> Iterator:
    """Runs the agents of docs/tutorials/refund-desk.md. Yields a function that submits a ticket."""
    desk = Path(shutil.copytree(ROOT / "docs" / "examples" / "refund-desk", directory / "desk"))
    script: dict = {"__name__": "model"}
    exec((desk / "_model.py").read_text(), script)
    model = model_server(lambda request: script["reply"](request["messages"]))
    threading.Thread(target=model.serve_forever, daemon=True).start()
    (desk / "llm.json").write_text((desk / "llm.json").read_text().replace("8099", str(model.server_port)))
    environment = clean_environment(PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    with open(directory / "run.log", "wb") as log:
        runner = subprocess.Popen([hypha_binary(), "run", str(desk), "--node", ",".join(nodes)],
                                  stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)

    def submit(customer: str, order: str, message: str = "It arrived broken. Please refund it."):
        ticket = {"customer": customer, "order": order, "message": message}
        code = f"from hypha_cluster import Client; from refunds import *; Client({json.dumps(nodes)}).start(refund, Ticket(**{ticket}), id='ticket-{order}')"
        subprocess.run([sys.executable, "-c", code], cwd=desk, check=True, timeout=60, env=environment)

    try:
        yield submit
    finally:
        runner.terminate()
        runner.wait(60)
        model.shutdown()

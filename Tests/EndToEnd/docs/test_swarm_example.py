"""Runs the swarm of docs/examples/swarm on three nodes with a key and disks. test_docs.py runs its tutorial, without a key."""

import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from urllib.parse import urlencode

import pytest
from hypha_cluster import Client
from playwright.sync_api import expect

from support.access import Guarded
from support.browser import Site
from support.cluster import ROOT, Process, free_ports, hypha_binary, poll
from support.console import PHONE, violations

EXAMPLE = ROOT / "docs/examples/swarm"
ADVICE = ["Use day-first for london", "Use email for mail", "Use iso for logs", "Use month-first for boston"]


class Swarm:
    """A copy of the example, its cluster, and the programs that run in it."""

    def __init__(self, folder: Path, cluster: Guarded, site: Site):
        self.folder, self.cluster, self.site = folder, cluster, site
        self.nodes = ",".join(node.url for node in cluster)
        self.programs: list[Process] = []
        self.reader = Client(self.nodes, agent="ann", token=self.token("ann"))
        self.chat = self.reader.chat("dates", create=True)

    def token(self, *arguments: str) -> str:
        return self.cluster.operate("token", "create", *arguments).strip()

    def team_token(self) -> str:
        return self.token("swarm", "--role", "agent", "--can", "act agent ada,act agent bob,act agent cy")

    def feed(self, *arguments: str):
        subprocess.run([sys.executable, "feed.py", *arguments], cwd=self.folder, check=True)

    def start(self, *command: str, token: str = "") -> Process:
        settings = ["env", "--chdir", str(self.folder), f"HYPHA_NODES={self.nodes}", f"HYPHA_TOKEN={token}"]
        self.programs.append(Process(command[1], [*settings, *command], self.folder / f"{command[1]}.log").start())
        return self.programs[-1]

    def say(self, text: str):
        with self.chat.turn(timeout=120):
            self.chat.say(text)

    def messages(self) -> list[str]:
        """The texts of the chat, without the success rates at their ends."""
        if ended := [program for program in self.programs if not program.running]:
            pytest.fail(f"{ended[0].name} has exited")
        return [re.sub(r" \(\d+%\)$", "", message.content) for message in self.chat.read(last=100)]

    def wait_for(self, text: str):
        poll(lambda: any(message.startswith(text) for message in self.messages()), 120, f"the chat has {text!r}", every=0.3)


@pytest.fixture
def swarm(tmp_path):
    folder = shutil.copytree(EXAMPLE, tmp_path / "swarm")
    with Site(folder) as site:
        cluster = Guarded(tmp_path, extra=["--origin", site.url], durable=True).start()
        running = Swarm(folder, cluster, site)
        yield running
        for program in running.programs:
            program.kill()
            print(program.log())
        running.reader.close()
        cluster.stop()


def test_the_swarm_learns_reports_and_switches_after_a_node_has_died(swarm, page):
    page.goto(f"{swarm.site.url}/#{urlencode({'nodes': swarm.nodes, 'token': swarm.token('viewer')})}")
    swarm.feed()
    agents = swarm.start(sys.executable, "swarm.py", token=swarm.team_token())
    for advice in ADVICE:
        swarm.wait_for(advice)

    (swarm.folder / "hypha.mjs").write_bytes(swarm.cluster[0].get("/clients/hypha.mjs").content)
    swarm.start("node", "member.mjs", token=swarm.token("dee"))
    swarm.wait_for("I read invoices too")
    swarm.say("london?")
    swarm.wait_for("london: day-first")

    def dee_is_rewarded(scope: str, pattern: str) -> bool:
        events = swarm.cluster[1].get("/api/events", params={"scope": scope, "limit": 100}).json()
        return ("dee", "reward", pattern) in [(event["agent_id"], event["type"], event["payload"]["pattern"]) for event in events]

    poll(lambda: dee_is_rewarded("london", "day-first"), 60, "the JavaScript member parses records", every=0.3)
    # A failure stands out only against a rate that many outcomes have proven.
    poll(lambda: swarm.reader.rank("boston")[0].successes > 100, 120, "boston has many outcomes", every=0.3)
    assert sorted(text for text in swarm.messages() if "Use" in text or "failing" in text) == ADVICE, "each finding is said once"

    # The page, Ada and Dee use this node.
    swarm.cluster[0].kill()
    swarm.feed("boston", "%d/%m/%Y")
    swarm.wait_for("Use day-first for boston")
    messages = swarm.messages()
    assert messages.index("month-first is failing on boston") < messages.index("Use day-first for boston")
    assert len(messages) < 20, "the agents report findings, and not records"
    poll(lambda: dee_is_rewarded("boston", "day-first"), 60, "the JavaScript member switches too", every=0.3)

    swarm.say("<img src=x> " + "long" * 40)
    rows = [re.compile(re.escape(message.sender + message.content)) for message in swarm.chat.read(last=100)]
    expect(page.get_by_role("listitem")).to_have_count(len(rows))
    for row in rows:
        expect(page.get_by_role("listitem").filter(has_text=row).first).to_be_visible()
    page.set_viewport_size(PHONE)
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    for scheme in ("light", "dark"):
        page.emulate_media(color_scheme=scheme)
        assert not violations(page)

    agents.child.send_signal(signal.SIGINT)
    assert agents.child.wait(60) == 0 and "Traceback" not in agents.output()


def test_the_swarm_chooses_the_better_model(swarm):
    port = free_ports(1)
    for name in ("stand_in.py", "llm.json"):
        (swarm.folder / name).write_text((EXAMPLE / name).read_text().replace("8099", str(port)))
    swarm.start(sys.executable, "stand_in.py")
    poll(lambda: socket.create_connection(("127.0.0.1", port)).close() is None, 60, "the provider listens")
    token = swarm.token("gateway", "--role", "gateway")
    swarm.start(hypha_binary(), "llm", "--config", "llm.json", "--http", f"127.0.0.1:{free_ports(1)}", token=token)
    poll(lambda: swarm.cluster[0].get("/v1/models/large").ok, 60, "the gateway is connected")
    swarm.feed("letters", "%B %d, %Y", "day %j of %Y")
    swarm.start(sys.executable, "models.py", token=swarm.team_token())
    swarm.wait_for("Use large for letters")
    assert swarm.reader.rank("letters")[0].failures == 0


def test_the_example_has_the_files_of_the_tutorial():
    page = (ROOT / "docs/tutorials/swarm.md").read_text()
    files = dict(re.findall(r'^```\w+ title="(.*?)"\n(.*?)^```', page, re.M | re.S))
    assert len(files) == 7 and files == {name: (EXAMPLE / name).read_text() for name in files}

"""Takes pictures of the console and of the simulator's report: python -m benchmarks.screenshots FOLDER [SECONDS]

It runs the demo for SECONDS (180 by default) and the refund desk of the tutorial, and heals one partition. FOLDER gets every
view at 1440 and 390 pixels, light and dark. The pictures in docs/pictures are replaced.
"""

import base64
import contextlib
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.agent_run import agent_run
from support.cluster import ROOT, hypha_binary, poll
from support.console import DESKTOP, PHONE, Sample, demo, launch, refund_desk, region, tab, visit

PICTURES = {("execution", "light"): "console-execution-light"}


@contextlib.contextmanager
def application():
    """Yields the cluster, and the address of each view."""
    with tempfile.TemporaryDirectory() as name, demo(Path(name), "--data", f"{name}/data") as sample, refund_desk(Path(name), [sample.url]) as submit:
        sample.send("PUT", "/api/prices/stub", {"input": 3, "output": 15})
        sample.send("PUT", "/api/budgets/workflow/refund", {"tokens": 5_000, "per": "day"})
        for customer, order in [("lee", "A17"), ("lee", "B42"), ("kim", "C99")]:
            submit(customer, order)
        sample.first("/api/approvals?workflow=refund")
        views = sample.views()
        heal_a_conflict(sample)
        tickets = {"refund": "A17", "refund-timeline": "A17?view=timeline", "refund-waiting": "B42", "refund-failed": "C99"}
        yield sample, views | {name: f"{sample.url}/#/executions/ticket-{ticket}" for name, ticket in tickets.items()}


def heal_a_conflict(sample: Sample):
    sample.partition()
    for node, dish in [(0, "ramen"), (2, "paella")]:
        sample.send("PUT", "/api/context/kitchen/special", {"value": dish}, node=node)
    sample.press("p")
    poll(lambda: any(event["type"] == "cluster.healed" for event in sample.get("/api/events/topic/hypha.cluster")), 60, "it has healed")


def save(page, name: str):
    picture = page.context.new_cdp_session(page).send("Page.captureScreenshot", {"format": "webp", "quality": 90})
    (ROOT / "docs" / "pictures" / f"{name}.webp").write_bytes(base64.b64decode(picture["data"]))


def save_through(page, last, name: str):
    """Saves the page from its top through the element `last`."""
    box = last.bounding_box()
    page.set_viewport_size(DESKTOP | {"height": int(box["y"] + box["height"]) + 15})
    save(page, name)


def simulator_report(folder: Path):
    report = folder.resolve() / "run.html"
    subprocess.run([Path(hypha_binary()).with_name("simulate"), "partition", "--nodes", "5", "--split", "2/3", "--report", report], check=True)
    with launch() as browser, tab(browser, viewport=DESKTOP) as page:
        page.goto(report.as_uri())
        save(page, "simulator-light")


def agent_picture():
    with tempfile.TemporaryDirectory() as name, agent_run(Path(name)) as url, launch() as browser, tab(browser) as page:
        visit(page, url)
        save_through(page, region(page, "Recorded steps"), "console-agent-light")


def swarm_pictures():
    """The demo alone, once its agents have learnt."""
    with tempfile.TemporaryDirectory() as name, demo(Path(name)) as sample, launch() as browser:
        time.sleep(60)
        # The demo's own turns are too short for a picture.
        for agent in "demo-bob", "demo-eve":
            sample.send("POST", "/api/chats/demo/speaker/request", {"agent_id": agent})
        for picture, path, last in [("console-light", "", ".tiles"), ("console-ranking-light", "signals?scope=demo.us", ".card >> nth=1"),
                                    ("console-chat-light", "chats/demo", ".split")]:
            with tab(browser) as page:
                visit(page, f"{sample.url}/#/{path}")
                save_through(page, page.locator(last), picture)


def main():
    folder = Path(sys.argv[1])
    folder.mkdir(exist_ok=True)
    simulator_report(folder)
    agent_picture()
    swarm_pictures()
    with application() as (_, views), launch() as browser:
        time.sleep(float(sys.argv[2]) if len(sys.argv) > 2 else 180)
        for scheme in ("light", "dark"):
            for viewport in (DESKTOP, PHONE):
                with tab(browser, viewport=viewport, color_scheme=scheme) as page:
                    for name, url in views.items():
                        visit(page, url)
                        page.wait_for_timeout(300)
                        page.screenshot(path=folder / f"{name}-{viewport['width']}-{scheme}.png", full_page=True)
                        if viewport == DESKTOP and (name, scheme) in PICTURES:
                            save(page, PICTURES[name, scheme])


if __name__ == "__main__":
    main()

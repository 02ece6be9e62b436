"""Schemathesis sends valid and invalid requests for every operation in the OpenAPI document to three real nodes."""

import html
import re
import subprocess
import sys

from support.browser import Page
from support.cluster import SOAK, SUITE, poll

CONFIG = SUITE / "schemathesis.toml"
# It needs about two minutes of a processor, and shares two of them with the other tests.
SECONDS = 900
# Runs the `st` command with less frequent garbage collection.
SCHEMATHESIS = """
import gc; gc.set_threshold(100_000)
# A schema cannot exclude the times before 1970.
import datetime, hypothesis.strategies, schemathesis.openapi
times = hypothesis.strategies.datetimes(datetime.datetime(1970, 1, 1), datetime.datetime(6000, 1, 1))
schemathesis.openapi.format("date-time", times.map(lambda time: time.isoformat() + "Z"))
from schemathesis.cli import schemathesis; schemathesis()
"""


def test_the_reference_is_identical_at_every_node_and_self_contained(three):
    documents = [node.get("/openapi.json").json() for node in three]
    assert documents[0]["openapi"].startswith("3.1.") and documents.count(documents[0]) == 3
    page = three[0].get("/docs")
    assert page.headers["Content-Type"] == "text/html; charset=utf-8"
    assert "default-src 'none'" in page.headers["Content-Security-Policy"]
    assert not re.search(r"src=|https?://(?!127\.0\.0\.1:5000)", page.text)
    for path in documents[0]["paths"]:
        assert path in page.text, path


def test_the_core_comes_first_and_the_compatibility_routes_last(one):
    document = one.get("/openapi.json").json()
    tags = [tag["name"] for tag in document["tags"]]
    assert re.findall("<summary>(.*?)</summary>", one.get("/docs").text) == tags
    assert tags[:7] == ["Signals", "Rankings", "Agents", "Chats", "Turns", "Votes", "Events"]
    emulated = {operation["tags"][0] for path, methods in document["paths"].items() for operation in methods.values()
                if path.startswith(("/compat/", "/v1/")) and operation["tags"] != ["Models"]}
    assert set(tags[-len(emulated):]) == emulated


def test_the_page_shows_one_operation_at_a_time_and_can_be_searched(three):
    page = Page(f"{three.url(0)}/docs#post_chats")
    try:
        def visible(selector: str) -> list[str]:
            return page.run(f"[...document.querySelectorAll('{selector}')].filter((e) => e.checkVisibility())"
                            ".map((e) => e.id || e.hash).join(' ')").split()

        assert visible("article") == ["post_chats"] and "#post_chats" in visible("nav a")
        text = page.run("document.querySelector(':target').innerText")
        assert "curl" in text and "chat_type" in text and "Hypha-Clock" in text
        assert page.run("[...document.links].filter((a) => a.hash && !document.getElementById(a.hash.slice(1))).length") == 0

        page.run("search.value = 'transfers AMOUNT'; search.dispatchEvent(new Event('input'))")
        assert visible("nav li a") == ["#post_accounts_agent_id_transfers"]
        page.run("location.hash = ''")
        assert visible("article") == ["overview"]
    finally:
        page.close()


def test_no_example_of_the_page_is_invalid(make_cluster):
    node = make_cluster(1).start()[0]
    examples = [html.unescape(text) for text in re.findall(r">(curl [^<]*5000/api/[^<]*)", node.get("/docs").text)]
    assert len(examples) > 100

    def status(example: str) -> str:
        # Streams and long polls are cut off. They have passed validation by then.
        command = example.replace("http://127.0.0.1:5000", node.url) + " --noproxy '*' -m 1 -o /dev/null -w '%{http_code}'"
        return subprocess.run(command, shell=True, capture_output=True, text=True).stdout

    node.request("PUT", "/api/agents/ada", json={})
    statuses = {example: status(example) for example in examples}
    assert [example for example, code in statuses.items() if code in ("", "400", "403", "415")] == []
    # curl prints 000 if no response arrives, so a dead node would pass the check above.
    assert sum(code == "000" for code in statuses.values()) < len(examples) / 4


def test_lists_report_how_many_nodes_are_reachable(make_cluster):
    cluster = make_cluster(3).start()
    lists = ["/api/events", "/api/events/scope/a", "/api/graph/nodes", "/api/signals", "/api/bus/history", "/api/presence"]
    for path in lists:
        assert cluster[0].get(path).headers["Hypha-Reachable"] == "3/3", path
    assert "Hypha-Reachable" not in cluster[0].get("/api/bus/stats").headers
    cluster[2].kill()
    for path in lists:
        poll(lambda: cluster[0].get(path).headers["Hypha-Reachable"] == "2/3", 20, f"{path} reports one unreachable node")


def test_every_response_matches_the_reference(make_cluster, gateways, providers, tmp_path):
    # Use short timeouts, so that requests that can never succeed do not use up the test's time.
    nodes = make_cluster(3, extra=("--clock-wait", "200ms", "--ack-timeout", "300ms")).start()
    # Without any gateway, each model call would wait for one.
    gateways(nodes, providers={"p": providers()})
    command = [
        sys.executable, "-c", SCHEMATHESIS, "--config-file", str(CONFIG), "--no-color", "run",
        f"{nodes[0].url}/openapi.json", "--max-examples", "3",
    ]
    # The phase `coverage` sends the boundary values of every field, which takes minutes.
    command += [] if SOAK else ["--phases", "examples,fuzzing"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=SECONDS)
    assert done.returncode == 0, done.stdout[-20_000:] + done.stderr[-2_000:]
    assert all(node.alive() for node in nodes)

"""Properties of every view of the console: its states, its accessibility, and its safety with data from agents."""

import json
import re
import uuid
from urllib.parse import quote, urlsplit

import pytest
from playwright.sync_api import expect

from support.cluster import poll
from support.commands import hypha, succeeded
from support.console import DESKTOP, PHONE, demo, tab, violations, visit
from support.world import call

SECTIONS = ["", "executions", "approvals", "tasks", "agents", "chats", "events", "signals", "groups", "context", "costs", "usage", "cluster"]


@pytest.fixture(scope="module")
def sample(tmp_path_factory):
    with demo(tmp_path_factory.mktemp("demo")) as running:
        yield running


@pytest.mark.parametrize("viewport, scheme", [
    (DESKTOP, "light"), (PHONE, "dark"), pytest.param(DESKTOP, "dark", marks=pytest.mark.soak), pytest.param(PHONE, "light", marks=pytest.mark.soak),
], ids=["desktop-light", "phone-dark", "desktop-dark", "phone-light"])
def test_every_view_shows_its_data_and_is_accessible(browser, sample, viewport, scheme):
    with tab(browser, viewport=viewport, color_scheme=scheme) as page:
        hosts, found = set(), []
        page.on("request", lambda request: hosts.add(urlsplit(request.url).hostname))
        for name, url in sample.views().items():
            visit(page, url)
            expect(page.locator(".empty"), name).to_have_text([re.compile("No partition")] if name == "cluster" else [])
            expect(page.get_by_role("alert"), name).to_have_count(0)
            assert not re.search(r"\b(undefined|NaN|\[object)", page.get_by_role("main").inner_text()), name
            assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"], name
            found += [(name, *violation) for violation in violations(page)]
        assert not found and hosts == {"127.0.0.1"}, found


@pytest.mark.parametrize("viewport, scheme", [(DESKTOP, "light"), (PHONE, "dark")], ids=["desktop", "phone"])
def test_the_reference_has_the_style_of_the_console_and_is_accessible(browser, one, viewport, scheme):
    colours = "[getComputedStyle(document.body).color, getComputedStyle(document.querySelector('.card')).backgroundColor]"
    with tab(browser, viewport=viewport, color_scheme=scheme) as page:
        visit(page, f"{one.url}/#/")
        console = page.evaluate(colours)
        for article in "overview", "tag-chats", "post_chats", "headers", "schema-Error":
            page.goto(f"{one.url}/docs#{article}")
            expect(page.get_by_role("article")).to_have_id(article)
            assert page.evaluate(colours) == console
            assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"], article
            assert not violations(page), article


def test_the_keys_of_hypha_cluster_show_on_the_page(page, sample):
    visit(page, f"{sample.url}/#/cluster")
    for key, text in [("p", "Partitioned: node-1, node-2 | node-3."), ("p", "3 nodes agree. Healed at"), ("2", "node-2 does not respond."),
                      ("2", "3 nodes agree"), ("k", "node-3 does not respond."), ("", "3 nodes agree")]:
        if "Partitioned" in text:
            sample.partition()
        else:
            sample.press(key)
        expect(page.get_by_role("status")).to_contain_text(text)


def test_hypha_cluster_becomes_ready_if_its_nodes_require_tokens(page, tmp_path):
    (tmp_path / "key").write_text(succeeded(hypha("key", "new")))
    with demo(tmp_path, "--", "--key-file", str(tmp_path / "key")) as guarded:
        page.goto(guarded.url)
        expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


def test_the_overview_shows_the_warning_of_another_node(page, make_cluster):
    cluster = make_cluster(1, durable=True).start()
    cluster.add().start()
    cluster.wait_ready()
    visit(page, f"{cluster.url(0)}/#/")
    page.get_by_role("link", name="not voter").click()
    expect(page.get_by_role("heading", name="n2")).to_be_visible()
    expect(page.locator("p.note", has_text="start it with --data")).to_be_visible()


def test_every_view_has_a_loading_an_error_and_an_empty_state(page, make_cluster):
    node = make_cluster(1).start()[0]
    for section in SECTIONS:
        visit(page, f"{node.url}/#/{section}")
        expect(page.locator(".empty p").first, section).not_to_be_empty()
        expect(page.get_by_role("alert"), section).to_have_count(0)
    held = []
    page.route(lambda url: "/api/" in url and "/api/access/" not in url, lambda route: held.append(route))
    for section in SECTIONS:
        page.goto("about:blank")
        held.clear()
        page.goto(f"{node.url}/#/{section}")
        expect(page.get_by_text("Loading…").first, section).to_be_visible()

        def fail() -> bool:
            while held:
                held.pop().fulfill(status=500, json={"message": "the disk is on fire"})
            return page.get_by_role("alert").filter(has_text="the disk is on fire").count() > 0

        poll(fail, 30, f"the view {section} shows the error")


MARKUP = "\"'><img/src=x/onerror=hit=1><svg/onload=hit=1></script>\u202e"
NAMES = [MARKUP, "../../stream?topic=jobs&group=stolen#", "..", "__proto__", "constructor", "javascript:hit=1", "W" * 120]
VALUES = [MARKUP, None, 1, [], [[None]], {"toString": 1, "valueOf": 1, "length": -1}, {"href": "javascript:hit=1", "onclick": "hit=1"}, "W" * 60_000,
          json.loads("[" * 50 + "0," * 25_000 + "0" + "]" * 50)]
FIELDS = ["change", "conflict_count", "group", "event", "reason", "attempts", "text", "pattern", "action", "message", "step", "agent_id", "name"]


def plant(node):
    """Puts hostile names and values wherever an agent can."""
    def send(method: str, path: str, body, agent: str = "eve"):
        node.request(method, path, json=body, headers={"Hypha-Agent": quote(agent, safe="")})

    node.get("/api/stream?topic=work&group=g", stream=True).close()
    for number, value in enumerate(VALUES):
        name = NAMES[number % len(NAMES)]
        path, nested = quote(name, safe=""), dict.fromkeys(FIELDS, value if len(str(value)) < 1_000 else name)
        send("PUT", f"/api/agents/{path}", {"status": name, "description": name, "capabilities": [name],
                                            "current_activities": [name], "public_profile": nested}, name)
        for topic in ["t", "hypha.dead_letters.g", "hypha.replies.r", "hypha.tasks.t.input"]:
            for data in [value, nested, nested | {"group": "g"}]:
                send("POST", "/api/events", {"topic": topic, "type": "cluster.healed", "source": name, "correlation_id": name,
                                             "data": data, "payload": value}, name)
        send("POST", "/api/events", {"type": "proposal", "scope": "s", "trace_id": name, "agent_id": name, "payload": {"action": name}}, name)
        send("POST", "/api/events", {"type": "ready", "scope": "s", "trace_id": name, "agent_id": name,
                                     "payload": {"x": value}, "topic": "hypha.cluster"}, name)
        send("POST", "/api/events", {"type": "ready", "scope": "s", "trace_id": name, "agent_id": name,
                                     "payload": nested, "data": value, "source": value}, name)
        send("POST", "/api/events", {"type": "reward", "scope": name, "trace_id": name, "agent_id": name, "payload": {"pattern": name, "value": 1}}, name)
        send("PUT", f"/api/context/c/{path}", {"value": value}, name)
        send("POST", "/api/chats", {"id": f"c{number}", "chat_type": "group", "topic": name}, name)
        send("POST", f"/api/chats/c{number}/messages", {"content": value}, name)
        send("POST", "/api/tasks", {"id": name, "description": name, "input": value, "skills_required": ["nobody"]}, name)
        call(node, "POST", "/api/executions?wait_ms=0", {"input": value, "labels": {"l": name[:60]}, "steps": [
            {"id": "constructor", "agent_id": "worker", "retry": {"attempts": 1}, "on_fail": "continue"}, {"id": "ask", "approve": {"question": "{{input}}"}}]})
        [task] = call(node, "POST", "/api/tasks/claim", {"agent_id": "worker", "wait_ms": 10_000})
        report = {"agent_id": "worker", "token": task["token"]}
        call(node, "POST", f"/api/tasks/{task['id']}/log", report | {"message": f"{name}\n{name}", "level": "error", "metadata": value})
        call(node, "POST", f"/api/tasks/{task['id']}/fail", report | {"reason": name, "usage": {"model": name, "prompt_tokens": 1}})


def test_data_from_agents_runs_no_script_breaks_no_view_and_chooses_no_request(page, make_cluster):
    node = make_cluster(1).start()[0]
    plant(node)
    routes = [re.compile(re.sub(r"\{[^}]+\}", "[^/]+", path)) for path, methods in node.get("/openapi.json").json()["paths"].items()
              if "get" in methods and path != "/api/stream" and not path.endswith("/watch")]
    requests = []
    page.on("request", lambda request: requests.append(request))
    queue, kinds = [f"#/{section}" for section in SECTIONS] + ["#/events?topic=t", "#/events?kind=semp", "#/events?topic=hypha.replies.r"], {}
    seen = set(queue)
    # Follow the page's own links. Objects with generated ids are alike, so a few of each kind are enough.
    for address in queue:
        visit(page, f"{node.url}/{address}")
        assert page.evaluate("window.hit ?? document.querySelector('body img, body script, [onclick], [onload]')") is None, address
        assert page.evaluate("document.documentElement.scrollWidth") <= DESKTOP["width"], address
        expect(page.get_by_role("status")).to_have_text("1 node.")
        for link in page.evaluate("[...document.querySelectorAll('a')].map((link) => link.getAttribute('href'))"):
            assert link.startswith("#/"), address
            kind = re.sub(r"[\da-f-]{36}|before=.*|cursor=.*", "", link)
            if link not in seen and kinds.setdefault(kind, 0) < (8 if "executions/" in kind and "?" not in kind else 2):
                kinds[kind] += 1
                seen.add(link)
                queue.append(link)
    assert len(queue) > 60
    for request in requests:
        url = urlsplit(request.url)
        assert request.method == "GET" and request.url.startswith(node.url) and any(route.fullmatch(url.path) for route in routes), request.url
    assert [group["group"] for group in call(node, "GET", "/api/groups")] == ["g"]
    with pytest.raises(Exception, match="TrustedHTML"):
        page.evaluate("document.body.innerHTML = '<b>'")


def test_only_the_view_of_events_subscribes(page, one):
    visit(page, f"{one.url}/#/events")
    poll(lambda: page.wait_for_timeout(50) or one.metric("hypha_websockets") == 1, 30, "the page subscribes")
    visit(page, f"{one.url}/#/executions/{uuid.uuid4()}")
    expect(page.get_by_role("alert")).to_contain_text("unknown execution")
    poll(lambda: one.metric("hypha_websockets") == 0, 30, "the page has closed its subscription")

"""The console in Chromium, used as a person would: by the roles and labels of its elements."""

import contextlib
import json
import re
import signal
import uuid

import hypha_cluster
import pytest
from hypha_cluster import CallFailed, Client, NonRetryableError, agent, approve, workflow
from hypha_cluster.testing import serving
from playwright.sync_api import Page, expect

from support.cluster import poll
from support.console import DESKTOP, PHONE, click, expect_status, expect_views, group, refund_desk, region, tab, violations, visit
from support.events import event
from support.world import call, settle

ASKING = [{"id": "ok", "approve": {"question": "Publish the report?"}}, {"id": "then", "wait": {"for_ms": 1}, "depends_on": "ok"}]


def start(node, steps: list[dict], **more) -> str:
    return call(node, "POST", "/api/executions?wait_ms=0", {"steps": steps} | more)["id"]


def work(node, agent: str, verb: str = "complete", **report) -> dict:
    """Takes the agent's next task, and reports on it."""
    [task] = poll(lambda: call(node, "POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": 1_000}), 30, f"{agent} gets a task")
    call(node, "POST", f"/api/tasks/{task['id']}/{verb}", {"agent_id": agent, "token": task["token"]} | report)
    return task


def open_section(page: Page, name: str):
    page.get_by_role("navigation", name="Sections").get_by_role("link", name=name).click()


def test_the_traceback_of_a_failed_run_is_one_click_from_the_overview(page, make_cluster, tmp_path):
    cluster = make_cluster(3).start()
    call(cluster[0], "PUT", "/api/prices/stub?ack=mem:3", {"input": 1_000, "output": 1_000})
    with refund_desk(tmp_path, [cluster.url(0)]) as submit:
        submit("kim", "C99")
        page.goto(cluster.url(1))
        region(page, "Needs attention").get_by_role("link", name="refund ticket-C99").click()
        expect(group(page, "Traceback of the step")).to_be_visible()
        expect(group(page, "Traceback")).to_contain_text(re.compile(r"steps\.py.*in order_amount.*no order C99", re.S))
        expect(group(page, "Input")).to_have_text("C99")

        group(page, "Graph of the steps").get_by_role("link", name="triage").click()
        triage = region(page, "Call triage")
        expect(triage.get_by_role("list", name="Log lines")).to_contain_text("the model says: A refund.")
        expect(triage.get_by_role("row", name="stub")).to_contain_text("$0.02")
        click(page, "Timeline", "link")
        expect(group(page, "Timeline of the steps").get_by_role("link")).to_have_count(4)

        open_section(page, "Costs")
        for name, row in [("By workflow", "refund"), ("By agent", "triage"), ("By model", "stub")]:
            expect(region(page, name).get_by_role("row", name=row)).to_contain_text("$0.02")
        open_section(page, "Agents")
        expect(page.get_by_role("row", name="order_amount")).to_contain_text(re.compile(r"present.*n1.*no task.*0% of 1"))


@agent
def flaky(_: None) -> None:
    raise NonRetryableError("tolerated")


@workflow
async def forgiving(_: None) -> None:
    with contextlib.suppress(CallFailed):
        await hypha_cluster.call(flaky, None)
    await approve("Go on?")
    raise NonRetryableError("the real cause")


def test_a_failure_that_the_workflow_has_caught_is_not_taken_for_the_cause(page, three):
    with Client(three.url(0)) as client, serving(flaky, forgiving, client=client):
        client.start(forgiving, None, id="forgiving")
        poll(lambda: call(three[1], "GET", "/api/approvals?workflow=forgiving"), 30, "it asks")
        page.goto(f"{three.url(1)}/#/executions/forgiving")
        click(region(page, "Call approve"), "Approve")
        expect(group(page, "Traceback")).to_contain_text("the real cause")


def test_an_approval_on_a_phone_at_one_node_continues_the_run_at_another(page, browser, three):
    run = start(three[0], ASKING, input={"report": "Ants in spring"})
    visit(page, f"{three.url(2)}/#/executions/{run}")
    expect(page.get_by_role("link", name="ok waiting")).to_be_visible()
    with tab(browser, viewport=PHONE, has_touch=True) as phone:
        phone.goto(three.url(1))
        phone.get_by_role("button", name="Menu").tap()
        phone.get_by_role("navigation", name="Sections").get_by_role("link", name="Approvals").tap()
        card = phone.get_by_role("article").filter(has_text="Publish the report?")
        expect(group(card, "Input of the execution")).to_contain_text("Ants in spring")
        card.get_by_label("Comment").fill("Looks right.")
        assert card.get_by_role("button", name="Approve").bounding_box()["height"] >= 44
        card.get_by_role("button", name="Approve").tap()
        expect(card).to_contain_text("You have approved this.")
    expect_status(page, "completed")
    answer = call(three[2], "GET", f"/api/executions/{run}")["step_results"]["ok"]
    assert (answer["approved"], answer["data"]) == (True, {"comment": "Looks right."})


def test_no_question_slides_under_the_pointer(page, one):
    older, newer = start(one, ASKING), start(one, ASKING)
    visit(page, f"{one.url}/#/approvals")
    cards = page.get_by_role("article")
    expect(cards).to_have_count(2)
    expect(page.locator("[aria-busy]")).to_have_count(0)
    places = [card.bounding_box() for card in cards.all()]
    click(cards.first, "Approve")
    expect(cards.first).to_contain_text("You have approved this.")
    call(one, "POST", f"/api/executions/{older}/cancel")
    newest = start(one, ASKING)
    expect(cards).to_contain_text([newer[:8], "no longer pending", newest[:8]])
    assert [card.bounding_box() for card in cards.all()[:2]] == places


def test_a_run_is_rejected_by_keyboard_alone(page, three):
    run = start(three[0], [{"id": "ok", "approve": {"question": "By keyboard?", "by": ["ann", "bob"]}}])
    visit(page, f"{three.url(0)}/#/")

    def tab_to(target):
        expect(target).to_be_visible()
        for _ in range(60):
            if target.evaluate("element => element === document.activeElement"):
                return
            page.keyboard.press("Tab")
        pytest.fail(f"the keyboard does not reach {target}")

    tab_to(page.get_by_role("link", name="By keyboard?"))
    page.keyboard.press("Enter")
    expect(page.get_by_role("heading", level=1, name="Approval")).to_be_focused()
    tab_to(page.get_by_label("Answer as"))
    page.keyboard.press("ArrowDown")
    tab_to(page.get_by_label("Comment"))
    # Typing takes longer than one refresh of the page.
    page.keyboard.type("Not this week.", delay=200)
    tab_to(page.get_by_role("button", name="Reject"))
    page.keyboard.press("Enter")
    expect(page.get_by_text("You have rejected this.")).to_be_visible()
    assert call(three[0], "GET", f"/api/executions/{run}?wait_ms=10000")["status"] == "failed"
    [step] = call(three[0], "GET", f"/api/executions/{run}")["steps"]
    assert step["agent_id"] == "bob"


@pytest.mark.parametrize("fault", [signal.SIGKILL, signal.SIGSTOP])
def test_the_page_keeps_working_without_its_own_node(page, make_cluster, fault):
    cluster = make_cluster(3).start()
    visit(page, f"{cluster.url(0)}/#/events?kind=semp")
    expect(page.get_by_role("status")).to_have_text("3 nodes agree.")
    expect_status(page, "live")
    events = page.get_by_role("list", name="Events").get_by_role("listitem")
    cluster[1].emit(event(scope="before"))
    expect(events).to_have_count(1)
    cluster[0].child.send_signal(fault)
    cluster[1].emit(event(scope="during"))
    expect(page.get_by_role("status")).to_have_text("n1 does not respond.")
    cluster[2].emit(event(scope="after"))
    expect(events).to_contain_text(["after", "during", "before"])
    expect(events).to_have_count(3)

    cluster[0].kill()
    run = start(cluster[1], ASKING)
    open_section(page, "Approvals")
    click(page, "Approve")
    assert call(cluster[1], "GET", f"/api/executions/{run}?wait_ms=30000")["status"] == "completed"
    open_section(page, "Overview")
    expect(region(page, "Needs attention")).to_contain_text("n1 does not respond.")
    for node in cluster[1], cluster[2]:
        node.kill()
    expect(page.get_by_role("status")).to_contain_text("No node responds.")
    cluster.start()
    expect(page.get_by_role("status")).to_contain_text("3 nodes agree.")


def test_a_read_only_token_sees_everything_and_is_offered_no_action(page, guarded):
    run = start(guarded[0], ASKING)
    call(guarded[0], "PUT", "/api/context/plans/today?ack=mem:3", {"value": "rest"})
    call(guarded[0], "PUT", "/api/budgets/agent/ada?ack=mem:3", {"usd": 5})
    token = guarded.token("rita", "--role", "reader")["Authorization"].split()[1]
    page.goto(f"{guarded.url(0)}/#/executions/{run}")
    page.get_by_label("Token").fill("hyt_wrong")
    click(page, "Sign in")
    expect(page.get_by_role("alert")).to_be_visible()
    page.get_by_label("Token").fill(token)
    click(page, "Sign in")
    expect_status(page, "running")
    for path, text in [(f"executions/{run}", "but not answer it"), ("approvals", "Publish the report?"), ("context/plans/today", "rest"),
                       ("costs", "agent ada"), ("usage", "execution"), ("cluster", "n3"),
                       ("agents", "No agent"), ("events", "asks for approval"), ("", "Publish the report?")]:
        visit(page, f"{guarded.url(0)}/#/{path}")
        expect(page.get_by_role("main")).to_contain_text(text)
        expect(page.get_by_role("main").get_by_role("button")).to_have_text(["Sign out"])
        expect(page.get_by_role("alert")).to_have_count(0)
    assert token not in page.url
    click(page, "Sign out")
    expect(page.get_by_role("heading", name="Sign in")).to_be_visible()


def test_a_token_in_the_address_is_removed_from_it_and_a_missing_grant_is_named(page, guarded):
    token = guarded.token("tom", "--can", "read topic news")["Authorization"].split()[1]
    visit(page, guarded.url(0))
    page.goto(f"{guarded.url(0)}/#{token}")
    expect(region(page, "Needs attention")).to_contain_text("Your token cannot read")
    assert token not in page.url
    open_section(page, "Costs")
    expect(page.get_by_role("alert").first).to_contain_text("read task >")
    guarded[0].emit({"topic": "news", "type": "flash", "source": "ada"})
    page.goto(f"{guarded.url(0)}/#/events?topic=news")
    expect(page.get_by_role("list", name="Events")).to_contain_text("ada published flash")


def test_a_partition_and_its_conflicts_are_shown(page, world):
    a, b, c = world.launch("a b c")
    visit(page, f"{a.url}/#/cluster")
    expect(page.get_by_role("status")).to_have_text("3 nodes agree.")
    expect(region(page, "Roster").get_by_role("row", name="voter")).to_contain_text([re.compile(r"\d [KM]iB with [\d.]+ [MGT]iB free")] * 3)
    world.cut([a, b], [c])
    expect(page.get_by_role("status")).to_have_text("Partitioned: a, b | c. Each side keeps working.")
    expect(region(page, "Who sees whom").get_by_role("row", name="c dead dead alive")).to_be_visible()
    for node, dish in [(a, "ramen"), (c, "paella")]:
        call(node, "PUT", "/api/context/kitchen/special", {"value": dish})
    world.heal()
    expect(page.get_by_role("status")).to_have_text(re.compile(r"3 nodes agree\. Healed at [\d:]+, with 1 conflict\."))
    kept = call(a, "GET", "/api/context/kitchen/special")["value"]
    lost = "ramen" if kept == "paella" else "paella"
    for card, winner in ("Past partitions", kept), ("Lost writes", "a concurrent write"):
        conflicts = page.get_by_role("region", name=card).get_by_role("list", name="Conflicts")
        expect(conflicts).to_contain_text(re.compile(f"kitchen.*special.*Kept.*{winner}.*Lost.*{lost}"))


def test_a_run_is_retried_forked_and_cancelled(page, three):
    node = three[0]
    steps = [{"id": "first", "agent_id": "ann"}, {"id": "second", "agent_id": "bob", "depends_on": "first", "retry": {"attempts": 1}}]
    run = start(node, steps, input={"n": 12345678901234567890, "f": 1.0})
    work(node, "ann", result="one")
    work(node, "bob", "fail", reason="it broke")
    visit(page, f"{three.url(1)}/#/executions/{run}")
    click(page, "Retry")
    click(page.get_by_role("dialog"), "Retry")
    assert work(node, "bob", result="two")["input"]["previous_steps"] == {"first": "one"}
    # The second step has run twice, and has recorded no steps of its own.
    expect_status(page, "completed with 1 warning")
    assert page.url.endswith(run)

    click(region(page, "Step second"), "Fork from here")
    expect(page.get_by_role("dialog")).to_contain_text("Steps that runsecondReused resultsfirst")
    click(page, "Close")
    page.get_by_role("link", name="first completed").click()
    click(region(page, "Step first"), "Fork from here")
    field = page.get_by_role("dialog").get_by_label("Input")
    text = field.input_value()
    field.fill("{")
    click(page, "Start the fork")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("The input is not JSON")
    field.fill(text.replace('"n"', '"m"'))
    click(page, "Start the fork")
    assert json.dumps(work(node, "ann", result="again")["input"]["initial"]) == '{"m": 12345678901234567890, "f": 1.0}'
    click(page, "Cancel")
    click(page, "Cancel the execution")
    expect_status(page, "cancelled")


def test_elements_children_and_filters_of_executions(page, three):
    node = three[0]
    call(node, "PUT", "/api/workflows/inner", {"steps": [{"id": "nap", "wait": {"for_ms": 1}}]})
    call(node, "PUT", "/api/workflows/outer", {"steps": [
        {"id": "child", "workflow": "inner"},
        {"id": "each", "agent_id": "eve", "for_each": "input", "input": "{{item}}", "max_parallel": 1, "retry": {"attempts": 1}, "depends_on": "child"}]})
    call(node, "POST", "/api/workflows/outer/execute?wait_ms=0", {"input": ["good", "rotten"]})
    work(node, "eve", result="fine")
    work(node, "eve", "fail", reason="it smells")
    visit(page, f"{three.url(2)}/#/executions")
    page.get_by_label("Status").select_option("failed")
    page.get_by_label("Workflow").fill("outer")
    page.get_by_label("Workflow").press("Enter")
    expect(page.get_by_role("row")).to_have_count(2)
    page.reload()
    page.get_by_role("link", name="outer").click()
    expect(group(region(page, "Step each"), "Input")).to_have_text("rotten")
    page.get_by_label("Element").fill("first")
    page.get_by_label("Element").press("Enter")
    expect(page.get_by_role("alert")).to_contain_text('no element "first"')
    page.get_by_label("Element").fill("0")
    page.get_by_label("Element").press("Enter")
    expect(group(page, "Output")).to_have_text("fine")
    page.get_by_role("link", name="child completed").click()
    region(page, "Step child").get_by_role("link", name="inner").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("inner")


def test_a_key_is_added_edited_and_not_overwritten_by_accident(page, three):
    visit(page, f"{three.url(0)}/#/context")
    click(page, "Add a key")
    for label, text in [("Namespace", "shop"), ("Key", "a/b?c"), ("Value as JSON", '{"stock": 1}')]:
        page.get_by_role("dialog").get_by_label(label, exact=True).fill(text)
    click(page, "Add")
    path = "/api/context/shop/a%2Fb%3Fc"
    click(page, "Edit")
    page.get_by_label("Value as JSON").fill('{"stock": 2}')
    call(three[0], "PUT", path, {"value": {"stock": 7}})
    click(page, "Save")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_be_visible()
    page.keyboard.press("Escape")
    expect(group(page, "Value")).to_contain_text("7")
    click(page, "Edit")
    page.get_by_label("Value as JSON").fill('{"stock": 8}')
    click(page, "Save")
    expect(region(page, "History").locator("summary")).to_contain_text(['{"stock":8}', '{"stock":7}', '{"stock":1}'])
    assert call(three[0], "GET", path)["value"] == {"stock": 8}


def next_delivery(node, query: str) -> dict:
    with node.get(f"/api/stream?{query}", stream=True) as stream:
        for line in stream.iter_lines():
            if line.startswith(b"data: ") and b'"topic"' in line:
                return json.loads(line[6:])


def test_a_backlog_is_shown_and_a_dead_letter_is_redelivered_once(page, three):
    query = "topic=mail&group=senders&max_attempts=1&max_in_flight=1"
    three[0].get(f"/api/stream?{query}&ack_deadline_ms=50", stream=True).close()
    poll(lambda: all(node.get("/api/groups/senders").json().get("consumers") == 0 for node in three), 30, "the group has no consumer")
    for node in three:
        node.emit({"topic": "mail", "type": "send", "source": "ada", "data": f"to {node.name}"})
    visit(page, f"{three.url(0)}/#/")
    region(page, "Needs attention").get_by_role("link", name="senders Backlog of 3, and no consumer").click()
    next_delivery(three[0], query)
    letters = region(page, "Dead letters")
    letters.get_by_role("button", name="Redeliver").last.click()
    expect(group(page.get_by_role("dialog"), "Event")).to_contain_text('"source": "ada"')
    click(page.get_by_role("dialog"), "Redeliver")
    expect(letters.get_by_role("link", name="redelivered")).to_have_count(1)
    assert len(call(three[0], "GET", "/api/events/topic/mail")) == 4

    payment = three[0].emit({"topic": "payments", "type": "pay", "source": "bank", "data": 1})
    for source in ("eve", "hypha"):
        three[0].emit({"topic": "hypha.dead_letters.senders", "type": "dead_letter", "source": source, "correlation_id": payment["id"],
                       "data": {"group": "senders", "event": {"topic": "mail", "data": f"forged as {source}"}}})
    expect(letters.get_by_role("row", name="forged as eve")).to_contain_text("sent by eve")
    click(letters.get_by_role("row", name="forged as hypha"), "Redeliver")
    expect(page.get_by_text("Not redelivered: the event is not one of this group")).to_be_visible()


def test_an_unavailable_share_of_a_budget_is_shown_and_released(page, make_cluster):
    cluster = make_cluster(2).start()
    # Only a node that has caught up divides the first budget.
    settle(cluster.nodes)
    call(cluster[0], "PUT", "/api/budgets/agent/ada?ack=mem:2", {"usd": 5})
    cluster[1].kill()
    visit(page, f"{cluster.url(0)}/#/")
    region(page, "Needs attention").get_by_role("link", name="agent ada").click()
    expect(region(page, "Budgets")).to_contain_text("$2.50 unavailable: n2 is unreachable")
    cluster[1].start()
    click(page, "Release lost shares")
    page.get_by_role("dialog").get_by_role("button", name="Release").click()
    expect(region(page, "Budgets")).not_to_contain_text("unavailable")


def test_a_budget_is_set_and_a_stopped_one_needs_attention(page, three):
    visit(page, f"{three.url(0)}/#/costs")
    click(page, "Set a budget")
    page.get_by_label("Name or id").fill("spender")
    page.get_by_label("Dollars").fill("2.5")
    click(page, "Save")
    expect(region(page, "Budgets")).to_contain_text("$0.00 of $2.50 per day")
    click(page, "Change the budget: agent spender")
    page.get_by_label("Dollars").fill("0")
    click(page, "Save")
    open_section(page, "Overview")
    expect(region(page, "Needs attention")).to_contain_text("The budget is stopped.")


def test_a_tenant_sees_its_cap_and_its_payers(page, secured, gateways, providers):
    cluster = secured()
    cluster.tenant("acme").ok("PUT", "/api/budgets/cluster", {"tokens": 900})
    gateways(cluster, providers={"p": providers()}, tenants={"acme": {}}, links=2, environment={"HYPHA_TOKEN": cluster.operator.token})
    admin = cluster.client("admin", role="operator", tenant="acme")
    admin.ok("POST", "/v1/chat/completions", {"model": "m", "messages": [{"role": "user", "content": "hi"}]})
    page.goto(f"{cluster.url(0)}/#{admin.token}")
    open_section(page, "Costs")
    expect(region(page, "By payer")).to_contain_text("admin")
    expect(region(page, "Budgets")).to_contain_text("The tenant's cap locked")
    expect(region(page, "Budgets").get_by_role("button")).to_have_text(["Set a budget"])


def test_events_are_filtered_paged_and_paused(page, one):
    topic = f"t{uuid.uuid4().hex}"

    def publish(numbers):
        call(one, "POST", "/api/events", [{"topic": f"{topic}.{n % 2}", "type": "t", "source": "ada", "data": f"number-{n:03}"} for n in numbers])

    publish(range(250))
    visit(page, f"{one.url}/#/events?topic={topic}.*")
    events = page.get_by_role("list", name="Events").get_by_role("listitem")
    for first, count in [(249, 100), (149, 100), (49, 50)]:
        expect(events.first).to_contain_text(f"number-{first:03}")
        expect(events).to_have_count(count)
        if count == 100:
            click(page, "Older", "link")
    page.get_by_label("Words").fill("ADA number-007")
    page.get_by_label("Words").press("Enter")
    expect(events).to_contain_text(["number-007"])
    visit(page, f"{one.url}/#/events?topic={topic}.1")
    expect_status(page, "live")
    publish([300, 301])
    expect(events.first).to_contain_text("number-301")
    click(page, "Pause", "link")
    expect_status(page, "paused")
    publish([303])
    page.reload()
    expect(events.first).to_contain_text("number-301")
    click(page, "Resume", "link")
    expect(events.first).to_contain_text("number-303")


def test_a_reward_at_one_node_moves_the_signal_on_the_page_of_another(page, three):
    visit(page, f"{three.url(0)}/#/signals")
    three[1].emit(event("reward", "ui.login", {"pattern": "passkeys", "value": 0.5}) | {"agent_id": "eve"})
    # The strength is 0.57 if a step of decay, by the factor 0.95, falls between the reward and the read.
    expect(region(page, "Recent activity").get_by_role("row", name="passkeys")).to_contain_text(re.compile(r"0\.(60|57)"))
    page.get_by_role("link", name="passkeys").click()
    expect(page.get_by_role("list", name="Events")).to_contain_text("eve sent a reward: passkeys 0.5")


def test_the_overview_shows_a_partition_its_heal_and_an_unreachable_node(page, world):
    a, b, c = world.launch("a b c")
    visit(page, f"{a.url}/#/")
    expect(page.get_by_role("heading", level=2)).to_contain_text(["Who sees whom", "What works best", "Needs attention"])
    whole = [f"{name} alive alive alive" for name in "abc"]
    expect_views(page, *whole)
    world.cut([a, b], [c])
    expect_views(page, "a alive alive dead", "b alive alive dead", "c dead dead alive")
    world.heal()
    expect_views(page, *whole)
    c.kill()
    expect_views(page, "a alive alive dead", "b alive alive dead", "c This browser cannot reach it.")
    a.kill()
    b.kill()
    for name in "Who sees whom", "What works best":
        expect(region(page, name)).to_contain_text("This is the last known state.")


@pytest.mark.parametrize("viewport, scheme", [(DESKTOP, "light"), (PHONE, "dark")], ids=["desktop", "phone"])
def test_the_overview_shows_a_one_way_cut_among_thirty_nodes(browser, one, viewport, scheme):
    """The test supplies the views, because real nodes soon refute a one-sided report of a death."""
    names = [f"n{number}" for number in range(1, 31)]
    sees = {name: dict.fromkeys(names, "alive") for name in names}
    sees["n2"]["n30"] = "dead"
    nodes = [{"name": name, "replica": name, "url": None, "state": "alive", "read": 0, "sees": sees[name]} for name in names]
    with tab(browser, viewport=viewport, color_scheme=scheme) as page:
        page.route("**/api/cluster/views", lambda route: route.fulfill(json={"name": "n1", "cluster": "c", "members": 30, "nodes": nodes}))
        visit(page, f"{one.url}/#/")
        card = region(page, "Who sees whom")
        expect(card.get_by_role("cell", name="alive")).to_have_count(899)
        expect(card.get_by_role("cell", name="dead")).to_have_attribute("title", "n2 sees n30 as dead")
        expect(card.get_by_role("cell", name="dead")).to_be_in_viewport()
        assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"]
        assert not violations(page)


def test_the_cluster_view_shows_an_unfinished_upgrade(page, make_cluster):
    cluster = make_cluster(2)
    cluster[0].command.append("--test-next-version")
    visit(page, f"{cluster.start().url(0)}/#/cluster")
    expect(region(page, "Upgrade")).to_contain_text("n2")
    expect(region(page, "Roster")).to_contain_text(cluster[0].get("/health").json()["version"])


def test_the_first_cards_of_the_overview_have_a_loading_and_an_error_state(page, one):
    held = []
    page.route(re.compile("/api/(rankings|cluster/views)"), lambda route: held.append(route))
    page.goto(one.url)
    cards = [region(page, name) for name in ("Who sees whom", "What works best")]
    for card in cards:
        expect(card).to_contain_text("Loading…")

    def fail() -> bool:
        while held:
            held.pop().fulfill(status=500, json={"message": "the disk is on fire"})
        return all(card.get_by_role("alert").filter(has_text="the disk is on fire").count() for card in cards)

    poll(fail, 30, "both cards show the error")


def test_agents_show_their_presence_and_their_capabilities(page, make_cluster):
    node = make_cluster(1).start()[0]
    call(node, "PUT", "/api/agents/ada", {"capabilities": ["dates", {"name": "names", "description": "Finds names."}]})
    call(node, "PUT", "/api/agents/cy", {"status": "offline", "capabilities": list("abcdef")})
    visit(page, f"{node.url}/#/agents")
    ada, cy = page.get_by_role("row", name="ada"), page.get_by_role("row", name="cy offline")
    expect(ada).to_contain_text("present")
    expect(ada.get_by_role("listitem")).to_have_text(["dates", "names"])
    expect(cy.get_by_role("listitem")).to_have_text([*"abcd", "2 more"])
    click(ada, "names", "link")
    expect(cy).to_have_count(0)
    expect(ada).to_be_visible()


def test_a_manifest_is_shown_as_fields(page, make_cluster):
    node = make_cluster(1).start()[0]
    markup = "<img src=x onerror=hit=1>"
    call(node, "PUT", "/api/agents/ada", {
        "status": "busy", "price": 3, "current_activities": ["menu-7", "reading"], "room_participation": ["lobby"],
        "capabilities": ["translate", {"name": "summarize", "description": "Shortens a text."}],
        "public_profile": {"home": {"city": "Oslo"}, "motto": markup, "retired": False, "tags": []},
        "metadata": {"deep": {"a": {"b": {"c": 1}}}, "long": "W" * 5_000, "many": list(range(500))}})
    call(node, "POST", "/api/chats", {"id": "menus", "chat_type": "group"}, agent="ada")
    call(node, "POST", "/api/tasks", {"id": "menu-7", "description": "Translate the menu", "skills_required": ["translate"]}, agent="ada")
    work(node, "ada", result="done")
    visit(page, f"{node.url}/#/agents/ada")
    card = region(page, "Manifest")

    def value(name: str):
        return card.get_by_role("term").filter(has_text=re.compile(f"^{name}$")).locator("+ dd")

    for name, text in {"Status": "busy", "Price": "3 credits for a task", "Resources": "none", "summarize": "Shortens a text.", "city": "Oslo",
                       "motto": markup, "retired": "false", "tags": "none", "b": '{"c":1}', "long": "W" * 1_000 + "…"}.items():
        expect(value(name)).to_have_text(text)
    for name, items in {"Activities": ["menu-7", "reading"], "Rooms": ["lobby", "menus"], "Capabilities": ["translate"]}.items():
        expect(value(name).get_by_role("listitem")).to_have_text(items)
    expect(value("many")).to_contain_text("and 405 more")
    expect(card.get_by_role("link")).to_have_text(["menu-7", "menus"])
    assert [link.get_attribute("href") for link in card.get_by_role("link").all()] == ["#/tasks/menu-7", "#/chats/menus"]
    with page.expect_download() as download:
        click(card, "Download")
    assert json.loads(download.value.path().read_text()) == call(node, "GET", "/api/agents/ada")
    page.set_viewport_size(PHONE)
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    assert not violations(page)

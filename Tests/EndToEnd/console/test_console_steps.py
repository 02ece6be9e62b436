"""An agent's run in the console: its timeline, warnings, prompts, cost and conversation."""

import json
import re
import time
import uuid
from datetime import UTC, datetime

import pytest
from playwright.sync_api import expect

from support.console import DESKTOP, PHONE, click, expect_status, group, region, tab, violations, visit
from support.journal import Holder, attempt, begin, step
from support.world import call


def start(node, text: str = "Refund B42", **fields) -> Holder:
    agent = f"support-{uuid.uuid4().hex[:8]}"
    call(node, "PUT", "/api/prices/timeline", {"input": 10, "output": 100})
    call(node, "PUT", f"/api/agents/{agent}", {})
    call(node, "POST", f"/api/agents/{agent}/execute?wait_ms=0", {"input": text, **fields})
    return Holder(node, agent).take()


def model(number: int, **fields) -> dict:
    """A model call that costs two cents."""
    span = {"type": "model", "agent": "triage", "model": "timeline", "prompt_tokens": 1_000, "completion_tokens": 100, "direct": True}
    return step(f"model#{number}", "a private response", metadata={"span": span | {"recorded": "input" in fields}}, **fields)


def tool(name: str, value=None, metadata: dict | None = None, **fields) -> dict:
    return step(f"{name}#1", value, preview=f"{name}('B42')", metadata={"span": {"type": "tool", "name": name}, **(metadata or {})}, **fields)


def open_run(page, holder: Holder, query: str = ""):
    visit(page, f"{holder.node.url}/#/executions/{holder.execution}{query}")


@pytest.mark.parametrize("viewport, scheme", [(DESKTOP, "light"), (PHONE, "dark")], ids=["desktop-light", "phone-dark"])
def test_a_run_shows_which_steps_were_replayed_repeated_and_abandoned(browser, one, viewport, scheme):
    holder = start(one)
    handoff = step("handoff#1", metadata={"span": {"type": "handoff", "agent": "triage", "to": "billing"}})
    holder.append(attempt(), step("turn#1", metadata={"span": {"type": "internal"}}), model(1), handoff, tool("refund", status="open"))
    holder.append(attempt(), tool("refund", "paid", {"runs": 2, "interrupted": 1}), tool("notify", status="abandoned"), model(2))
    holder.complete("Done")
    with tab(browser, viewport=viewport, color_scheme=scheme) as page:
        open_run(page, holder)
        expect(page.get_by_role("heading", level=1)).to_have_text(holder.agent)
        expect_status(page, "completed with 2 warnings")
        expect(region(page, "Recorded steps").locator("tbody tr")).to_have_text([re.compile(row) for row in [
            r"timelinereplayedtriage.*s1,100\$0.02$", "triage → billingreplayed", "refundran againwarning'B42' → paid", "notifyabandoned", "timelinetriage",
        ]])
        expect(page.get_by_role("main")).to_contain_text("Tokens2,200Cost$0.04")
        expect(region(page, "Steps")).to_have_count(0)
        click(page.get_by_role("list", name="Warnings").get_by_role("listitem").filter(has_text="refund#1"), "Show the step", "link")
        expect(region(page, "Recorded step refund#1")).to_contain_text("may have had its effect twice")
        assert violations(page) == [] and page.evaluate("document.documentElement.scrollWidth") <= viewport["width"]
        click(page, "Show 1 internal step", "link")
        page.get_by_role("link", name="turn#1").press("Enter")
        expect(page.get_by_role("link", name="turn#1", expanded=True)).to_be_focused()

        start(one).complete()
        visit(page, f"{one.url}/#/executions")
        page.get_by_label("Agent", exact=True).fill(holder.agent)
        page.keyboard.press("Enter")
        expect(page.locator("tbody tr")).to_have_text([re.compile(rf"2 warnings{holder.agent}.*\$0.04")])


def test_only_recorded_prompts_and_responses_are_shown(page, one):
    holder = start(one)
    recorded = {"prompt": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "<b>Hi</b>"}], "response": "Hello"}
    moved = one.request("POST", "/api/blobs", data=json.dumps(recorded)).json() | {"encoding": "json", "name": "call.json"}
    holder.append(model(1), model(2, input=recorded), model(3, input=moved))
    open_run(page, holder, "?operation=model%231")
    expect(region(page, "Recorded step model#1")).to_contain_text("record_prompts=True")
    expect(page.get_by_role("main")).not_to_contain_text("a private response")
    for number in 2, 3:
        open_run(page, holder, f"?operation=model%23{number}")
        detail = region(page, f"Recorded step model#{number}")
        if number == 3:
            click(detail, "Show call.json")
        expect(group(detail, "Prompt").get_by_role("listitem")).to_have_text(["systemBe brief.", "user<b>Hi</b>"])
        expect(group(detail, "Response")).to_have_text("Hello")
    assert violations(page) == []


def test_parallel_nodes_show_their_own_steps_and_no_response_and_an_approval_is_reviewed(page, one):
    holder = start(one)
    nodes = [step(name, "a private response", metadata={"span": {"type": "node"}}) for name in ("think#1", "act#1")]
    refund = tool("refund", {"result": {"$": "message", "value": {"content": "paid"}}}) | {"name": "act#1/refund#1", "preview": 'refund({"order": "B42"})'}
    approval = begin("call", "approve#1", steps=[{"id": "call", "approve": {"question": "Send?"}, "on_fail": "continue"}],
                     preview='approve({"tool": "notify"})', metadata={"listens": True})
    holder.append(*nodes, refund, model(1) | {"name": "think#1/model#1"}, approval)
    open_run(page, holder, "?operation=think%231")
    expect(page.locator("tr.step")).to_contain_text(["think#1", "timeline", "act#1", "refundorder: B42 → paid", "approvalwaitingReviewnotify"])
    expect(region(page, "Recorded step think#1")).to_be_visible()
    expect(page.get_by_role("main")).not_to_contain_text("a private response")
    click(page, "Review", "link")
    click(page.get_by_role("article", name=f"Approval for {holder.agent}"), "Reject")
    holder.collect()
    open_run(page, holder)
    expect(page.locator("tr.step").last).to_contain_text("approvalrejected")


def test_tool_calls_show_their_outcomes_and_no_records_of_the_integrations(page, one):
    def ended(name: str, outcome: str, value=None, **fields) -> dict:
        return tool(name, value, {"span": {"type": "tool", "name": name, "outcome": outcome}}, **fields)

    holder = start(one)
    holder.append(
        ended("pay", "approval_required", {"kind": "approval_required"}), ended("erase", "denied", kind="marker"),
        ended("translate", "delegated", kind="marker"), tool("notify", {"result": None, "kind": "tool_return"}),
        model(1) | {"name": "translate#1/model#1"}, tool("look", {"result": {"kind": "tool-return", "return_value": "found"}}),
        step("check", {"output": "polite", "verdict": False}, metadata={"span": {"type": "guardrail"}}),
        tool("route", {"result": {"$": "Command", "value": {"goto": {"$": "tuple", "value": ["end", 2**60]}}}}))
    open_run(page, holder, "?operation=look%231")
    expect(page.locator("tr.step .gist")).to_have_text(
        ["'B42'"] * 3 + ["triage", "'B42'", "'B42' → found", "polite", f"""'B42' → {{"goto":["end",{2**60}]}}"""])
    expect(page.locator("tr.step:not(.good) .badge")).to_have_text(["asked for approval", "denied", "delegated"])
    expect(group(page, "Value of the step")).to_have_text("found")


def test_attempts_have_distinct_numbers_and_the_one_that_counts_is_open(page, one):
    holder = Holder.of_step(one)
    holder.fail(lost=True)
    holder.take().fail(lost=True)
    Holder(one, holder.agent).take()
    holder.complete("Done")
    open_run(page, holder)
    expect(page.locator(".attempt summary")).to_contain_text(["Attempt 3 superseded", "Attempt 2 completed", "Attempt 1 failed"])
    expect(page.locator(".attempt[open]")).to_contain_text("Done")


def test_a_failed_step_opens_at_the_end_of_its_traceback_and_is_retried_and_forked(page, one):
    holder = start(one)
    error = {"code": "failed", "message": "no mail server", "traceback": "  in a framework\n" * 200 + "ConnectionError"}
    holder.append(attempt(), tool("refund", "paid"), tool("notify", status="failed", error=error))
    holder.fail(retry=False, error=error | {"step": "notify#1"}, operations=["notify#1"])
    open_run(page, holder)
    for name in "Traceback of the step", "Traceback":
        top, bottom = group(page, name).evaluate(
            "(box) => ['top', 'bottom'].map((edge) => box.firstChild.getBoundingClientRect()[edge] - box.getBoundingClientRect()[edge])")
        assert top < -1_000 and bottom <= 0
    click(region(page, "Recorded step notify#1"), "Retry from this step")
    click(page.get_by_role("dialog"), "Retry")
    holder.take().append(attempt(), tool("notify", "sent"))
    holder.complete()
    expect_status(page, "completed")
    rows = region(page, "Recorded steps").get_by_role("row")
    expect(rows).to_contain_text(["refundreplayed", "notifyran again"])
    expect(region(page, "Recorded step notify#1")).to_have_count(0)
    click(page, "notify", "link")
    click(page, "Fork from this step")
    expect(page.get_by_role("dialog")).to_contain_text("Steps that runnotify#1 and the later stepsReused resultsthe steps before it")
    click(page, "Start the fork")
    expect(rows).to_contain_text(["refundcopied"])


def test_the_steps_follow_a_change_of_the_status_without_waiting_for_their_next_refresh(page, one):
    holder = start(one)
    holder.append(tool("refund"))
    holder.fail(retry=False)
    call(one, "GET", f"/api/executions/{holder.execution}?wait_ms=20000")
    page.clock.set_fixed_time(now := time.time())
    open_run(page, holder)
    expect(page.locator("tr.step")).to_have_count(1)
    call(one, "POST", f"/api/executions/{holder.execution}/retry")
    holder.take().append(tool("notify"))
    holder.complete()
    # The status is read every second, and the steps of finished work every ten.
    page.clock.set_fixed_time(now + 2)
    expect(page.locator("tr.step")).to_have_count(2)


def test_a_long_wait_does_not_shrink_the_bars_and_a_step_on_a_later_page_is_found(page, one):
    holder = start(one)
    hour_ago, seconds_ago = (datetime.fromtimestamp(int(time.time()) - seconds, UTC).isoformat() for seconds in (3_600, 10))
    holder.append(step("sleep#1", kind="sleep", started_at=hour_ago, timeout_ms=1), tool("refund", started_at=seconds_ago))
    holder.append(*(step(f"poll#{number}") for number in range(100)))
    open_run(page, holder, "?operation=poll%2399")
    expect(page.get_by_role("columnheader", name="waits shortened")).to_be_visible()
    track = page.get_by_role("row").filter(has_text="refund").locator(".track")
    assert track.locator("i").bounding_box()["width"] > track.bounding_box()["width"] / 2
    click(page, "Go to the page of poll#99", "link")
    expect(region(page, "Recorded step poll#99")).to_be_visible()


def test_the_turns_of_a_conversation_are_shown_together(page, one):
    conversation = uuid.uuid4().hex
    for own, question, answer in ("other", "Hello", "Hi"), (conversation, "Where is B42?", "It is lost."), (conversation, "Refund it", "Done"):
        holder = start(one, question, conversation_id=own)
        holder.append(model(1), tool("lookup", question))
        holder.complete(answer)
    open_run(page, holder)
    click(page, conversation, "link")
    expect(page.get_by_role("article").get_by_role("group")).to_have_text(["Where is B42?", "It is lost.", "Refund it", "Done"])
    expect(page.get_by_role("main")).to_contain_text("Turns2Tokens2,200Cost$0.04")
    click(page.get_by_role("article").first, "Show steps", "link")
    expect(region(page, "Recorded steps")).to_contain_text("lookup'B42' → Where is B42?")
    assert violations(page) == []
    call(one, "POST", f"/api/executions/{holder.execution}/fork", {"from": "lookup#1"})
    expect(page.get_by_role("article").last.get_by_role("link", name="fork of")).to_have_attribute("href", f"#/executions/{holder.execution}")
    Holder.of_task(one, input="Thanks", conversation_id=conversation).complete("Goodbye")
    expect(page.get_by_role("article").last.get_by_role("group")).to_have_text(["Thanks", "Goodbye"])


def test_a_span_or_a_prompt_of_any_shape_breaks_no_view(page, one):
    holder, entries = start(one), []
    for odd in "<img/src=x>" + "W" * 300, None, 0, [[None]], {"toString": 1, "length": -1}:
        span = dict.fromkeys(["name", "agent", "to", "model", "error", "outcome", "cached_tokens"], odd) | {"recorded": True, "prompt_tokens": 1}
        prompt = {"prompt": [odd, {"role": odd}, {"role": "user", "content": odd}], "response": odd}
        for shape, given in (odd, odd), (span | {"type": "model"}, prompt), (span | {"type": "handoff"}, {"prompt": odd}):
            entries.append(step(f"odd{len(entries)}", odd, input=given, metadata={"span": shape, "has_state": True}))
    holder.append(*entries)
    for entry in entries:
        open_run(page, holder, f"?operation={entry['name']}")
        expect(region(page, f"Recorded step {entry['name']}")).to_be_visible()
        assert page.evaluate("!document.querySelector('img') && document.documentElement.scrollWidth <= innerWidth")

"""Durable functions in the console: questions, recorded steps, pauses, retries and cleanup."""

import re

import pytest
from playwright.sync_api import expect

from support.console import click, expect_status, group, region, violations, visit
from support.journal import Holder, attempt, begin, step
from support.world import settle


def address(holder: Holder) -> str:
    return f"{holder.node.url}/#/" + (f"executions/{holder.execution}" if ":" in holder.id else f"tasks/{holder.id}")


def test_one_of_two_questions_is_answered_in_the_inbox(page, one):
    holder = Holder.of_task(one, input="order B42")
    holder.append(begin("question", "ask#1", input="Size?"), begin("question", "ask#2", input="Colour?"))
    visit(page, f"{one.url}/#/")
    expect(region(page, "Needs attention")).to_contain_text("Colour?")
    visit(page, f"{one.url}/#/approvals")
    card = page.get_by_role("article").filter(has_text="Colour?")
    expect(group(card, "Input of the task")).to_have_text("order B42")
    card.get_by_label("Answer").fill("red")
    click(card, "Send")
    expect(card).to_contain_text("You have answered this.")
    assert [(entry["name"], entry["value"]["text"]) for entry in holder.collect()] == [("ask#2", "red")]


def test_a_paused_execution_shows_its_bug_and_steps_and_is_resumed_and_forked(page, one):
    holder = Holder.of_step(one)
    holder.append(step("load#1", "<b>order</b>", preview="'B42'"), step("pay#1", "receipt"))
    holder.fail(pause=True, error={"code": "mismatch", "message": "other arguments", "step": "pay#1", "traceback": "refund.py, line 7"})
    visit(page, f"{one.url}/#/")
    region(page, "Needs attention").get_by_role("link", name="other arguments").click()
    expect(group(page, "Traceback of the bug")).to_have_text("refund.py, line 7")
    click(page, "load#1", "link")
    expect(region(page, "Recorded step load#1")).to_contain_text(re.compile("'B42'.*<b>order</b>"))
    expect(region(page, "Recorded step load#1")).to_contain_text(re.compile(f"Written by.*{holder.agent}"))
    assert violations(page) == []
    click(page, "Resume")
    page.get_by_role("dialog").get_by_role("combobox").select_option(label="Keep their outcomes and continue")
    click(page.get_by_role("dialog"), "Resume")
    assert holder.take().read()[-1]["kind"] == "accept"
    holder.complete()

    click(page, "pay#1", "link")
    click(region(page, "Recorded step pay#1"), "Fork from this step")
    click(page, "Start the fork")
    assert [found["name"] for found in holder.take().steps()] == ["load#1"]


@pytest.mark.parametrize("hold", [Holder.of_task, Holder.of_step])
def test_work_is_retried_under_its_id_and_its_cleanup_is_skipped(page, three, hold):
    holder = hold(three[0])
    holder.append(attempt(timeout_ms=600_000), step("pay#1"))
    failed = holder.fail(retry=False, reason="it broke")
    visit(page, address(holder))
    click(page, "Retry")
    click(page.get_by_role("dialog"), "Retry")
    assert holder.take().id == failed["id"]
    click(page, "Cancel")
    page.get_by_role("dialog").get_by_role("button", name="Cancel the").click()
    click(page, "Skip cleanup")
    click(page, "Skip the cleanup")
    expect_status(page, "cancelled")
    expect(page.get_by_text("Its cleanup was skipped.")).to_be_visible()


def test_the_text_of_an_earlier_try_is_set_aside(page, three):
    holder = Holder.of_task(three[0])
    for name, number, text in ("greet#1", 1, "Hello. "), ("chat#1", 1, "It is"), ("chat#1", 2, "It was paid."):
        holder.report("output", text=text, step=name, **{"try": number})
    visit(page, address(holder))
    expect(group(page, "Streamed text")).to_have_text("Hello. It was paid.")
    page.get_by_text("Text of earlier tries").click()
    expect(group(page, "Superseded text")).to_have_text("It is")


def test_the_steps_of_the_losing_side_are_marked(page, world):
    a, b = world.launch("a b")
    holder = Holder.of_task(a, lease_ms=600_000)
    settle([a, b])
    world.cut([a], [b])
    for node, names in (a, ["pay#1", "ship#1"]), (b, ["refuse#1"]):
        holder.node, holder.head = node, None
        for name in names:
            holder.append(step(name))
    world.heal()
    settle([a, b])
    visit(page, address(holder))
    expect(region(page, "Recorded steps").get_by_role("row")).to_contain_text(["completedpay#1", "completedship#1", "supersededrefuse#1"])

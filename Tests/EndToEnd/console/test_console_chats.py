"""A person follows a chat in the console, and writes to it."""

import re

import pytest
from playwright.sync_api import Page, expect

from support.cluster import poll
from support.console import PHONE, click, region, tab, violations, visit
from support.world import call


@pytest.fixture
def node(make_cluster):
    """A node with the closed chat `lab` of ada, bob and cy."""
    node = make_cluster(1).start()[0]
    for name in "ada", "bob", "cy":
        call(node, "PUT", f"/api/agents/{name}", {})
    call(node, "POST", "/api/chats", {"id": "lab", "participants": ["bob", "cy"], "join": "invite"}, agent="ada")
    return node


def turn(node, verb: str, agent: str):
    call(node, "POST", f"/api/chats/lab/speaker/{verb}", {}, agent=agent)


def wait_for_turns(node, holder: str | None, *queue: str):
    def turns() -> tuple:
        speaker = call(node, "GET", "/api/chats/lab/speaker")
        return speaker["current_speaker"], *speaker["queue"]

    poll(lambda: turns() == (holder, *queue), 30, f"{holder} has the turn, and {queue} wait")


def messages(node, chat: str = "lab") -> list[tuple[str, str]]:
    return [(one["from"], one["content"]) for one in call(node, "GET", f"/api/chats/{chat}/messages")]


def say(page: Page, text: str):
    page.get_by_role("textbox", name="Message").fill(text)
    page.keyboard.press("Enter")


def test_a_chat_shows_who_is_present_who_has_the_turn_and_who_waits(browser, node):
    with tab(browser, viewport=PHONE, color_scheme="dark") as page:
        visit(page, f"{node.url}/#/chats/lab")
        members = region(page, "Members")
        expect(members).to_contain_text("3 of 3 present")
        call(node, "PATCH", "/api/agents/ada", {"status": "offline"})
        turn(node, "request", "cy")
        turn(node, "request", "bob")
        call(node, "POST", "/api/chats/lab/messages", {"content": "The parser is best."}, agent="cy")
        rows = ["bob.*present.*waiting #1", "cy.*present.*has the turn", "ada.*absent · owner"]
        expect(members.get_by_role("listitem")).to_have_text([re.compile(row) for row in rows])
        expect(region(page, "Conversation")).to_contain_text(re.compile("The parser is best.*cy has the turn · Waiting: bob"))
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
        assert not violations(page)
        click(page, "End turn")
        click(page.get_by_role("dialog"), "End the turn")
        expect(region(page, "Conversation")).to_contain_text("bob has the turn")


def test_an_operator_joins_under_a_name_and_waits_for_the_turn(page, node):
    visit(page, f"{node.url}/#/chats/lab")
    page.get_by_label("Write as").fill("Zoë")
    page.get_by_role("textbox", name="Message").fill("Hello.")
    click(page, "Join and send")
    expect(page.get_by_role("log")).to_contain_text(re.compile("Zoë.*Hello."))
    turn(node, "request", "ada")
    say(page, "Try the parser.")
    expect(page.get_by_text("Waiting for the turn…")).to_be_visible()
    wait_for_turns(node, "ada", "Zoë")
    turn(node, "request", "bob")
    turn(node, "release", "ada")
    expect(page.get_by_role("textbox", name="Message")).to_have_value("")
    wait_for_turns(node, "bob")
    assert messages(node) == [("Zoë", "Hello."), ("Zoë", "Try the parser.")]


@pytest.mark.parametrize("give_up", [
    lambda page: click(page, "Cancel"), lambda page: click(page, "Agents", "link"), lambda page: page.goto("about:blank"),
], ids=["cancel", "leave the view", "leave the page"])
def test_a_person_who_gives_up_leaves_the_queue(page, node, give_up):
    turn(node, "request", "ada")
    visit(page, f"{node.url}/#/chats/lab")
    say(page, "Never mind.")
    wait_for_turns(node, "ada", "operator")
    give_up(page)
    wait_for_turns(node, "ada")
    assert messages(node) == []


def test_a_message_whose_response_was_lost_is_stored_once(page, node):
    def lose_the_response(route):
        route.fetch()
        route.abort()

    visit(page, f"{node.url}/#/chats/lab")
    page.route("**/messages", lose_the_response, times=1)
    say(page, "Once.")
    expect(page.get_by_role("alert")).to_contain_text("The node did not respond")
    page.keyboard.press("Enter")
    expect(page.get_by_role("textbox", name="Message")).to_have_value("")
    assert messages(node) == [("operator", "Once.")]


def test_a_token_writes_as_its_agent_and_a_refusal_keeps_the_text(page, guarded):
    node, token = guarded[0], guarded.token("pat")["Authorization"].split()[1]
    call(node, "PUT", "/api/agents/ada", {})
    call(node, "POST", "/api/chats", {"id": "open"}, agent="ada")
    page.goto(f"{node.url}/#{token}")
    visit(page, f"{node.url}/#/chats/open")
    expect(region(page, "Conversation")).to_contain_text(re.compile("Only members can read this chat.*Write as pat"))
    say(page, "Hello.")
    expect(page.get_by_role("log")).to_contain_text(re.compile("pat.*Hello."))
    call(node, "DELETE", "/api/chats/open/members/pat")
    expect(page.get_by_role("button", name="Join and send")).to_be_visible()
    say(page, "Let me in.")
    expect(page.get_by_role("alert")).to_contain_text("pat was removed from chat open")
    expect(page.get_by_role("textbox", name="Message")).to_have_value("Let me in.")
    assert messages(node, "open") == [("pat", "Hello.")]

    page.goto(f"{node.url}/#{guarded.token('rex', '--can', 'read chat open')['Authorization'].split()[1]}")
    visit(page, f"{node.url}/#/chats/open")
    expect(region(page, "Members")).to_contain_text("ada")
    expect(page.get_by_role("textbox")).to_have_count(0)

"""The console's charts of rankings, on the overview and under Signals."""

import re

import pytest
from playwright.sync_api import Locator, expect

from support.console import DESKTOP, PHONE, click, region, tab, violations, visit
from support.rankings import outcome
from support.world import HOUR, call


def report(node, scope: str, **counts: tuple[int, int]):
    """Reports each pattern's failures, and then its successes, which fill its signal."""
    for pattern, (successes, failures) in counts.items():
        call(node, "POST", "/api/events", [outcome(scope, pattern, worked) for worked in [False] * failures + [True] * successes])


def drawn(chart: Locator, row: int) -> list[float]:
    """Reads a row's interval and rate off the chart's axis, as a person would."""
    zero, half = (chart.get_by_text(label, exact=True).last.bounding_box()["x"] for label in ("0%", "50%"))
    bar, dot = (chart.locator(f".estimate {part}").nth(row).bounding_box() for part in "ib")
    return [(x - zero) / (2 * (half - zero)) for x in (bar["x"], dot["x"] + dot["width"] / 2, bar["x"] + bar["width"])]


@pytest.mark.parametrize("viewport, scheme", [(DESKTOP, "light"), (PHONE, "dark")], ids=["desktop", "phone"])
def test_one_chart_compares_the_patterns_of_a_scope(browser, make_cluster, viewport, scheme):
    node = make_cluster(1).start()[0]
    report(node, "dates", often=(6, 4), never=(0, 1), mostly=(9, 1))
    with tab(browser, viewport=viewport, color_scheme=scheme) as page:
        visit(page, f"{node.url}/#/signals")
        chart = region(page, "Ranking of dates")
        expect(chart.get_by_role("rowheader")).to_have_text(["mostly", "often", "never"])
        expect(chart.get_by_role("row", name="mostly").locator(".number")).to_have_text(["83%", "59–98%", "8.8", "1"])
        expect(chart.get_by_role("row").filter(has=page.locator(".idle"))).to_have_text(re.compile("never"))
        expect(chart).to_contain_text("Grey patterns have too few recent outcomes")
        for row, one in enumerate(call(node, "GET", "/api/rankings/dates")):
            assert drawn(chart, row) == pytest.approx([one["success_rate_low"], one["success_rate"], one["success_rate_high"]], abs=0.01)
        assert page.evaluate("document.documentElement.scrollWidth") <= viewport["width"]
        assert not violations(page)


def test_the_overview_follows_the_outcomes_at_another_node(page, make_cluster):
    cluster = make_cluster(2).start()
    visit(page, f"{cluster.url(0)}/#/")
    card = region(page, "What works best")
    expect(card).to_contain_text("hypha signal report")
    report(cluster[1], "dates", regex=(12, 8), parser=(9, 1), untried=(0, 1))
    report(cluster[1], "names", guess=(1, 0))
    expect(card.get_by_role("rowheader")).to_have_text(["dates", "parser", "regex", "names", "guess"])
    report(cluster[1], "dates", parser=(0, 20))
    expect(card.get_by_role("rowheader")).to_have_text(["dates", "regex", "parser", "names", "guess"])
    click(card, "names", "link")
    expect(page.get_by_role("heading", level=2)).to_have_text(["Ranking of names", "Recent activity"])


def test_rankings_outlive_their_signals_and_the_most_recent_scopes_are_shown(page, world):
    [node] = world.launch("a")
    for number in range(6):
        report(node, f"old-{number}", regex=(1, 0))
    world.elapse(HOUR)
    report(node, "recent", regex=(1, 0))
    world.elapse(3 * HOUR)
    assert call(node, "GET", "/api/signals") == []
    page.clock.set_system_time(call(node, "GET", "/api/rankings")[-1]["updated_at"])
    visit(page, f"{node.url}/#/")
    expect(region(page, "What works best").get_by_role("link", name=re.compile("old|recent"))).to_have_text([re.compile("old")] * 3 + ["recent"])
    click(region(page, "What works best"), "Show all", "link")
    expect(page.get_by_role("region", name="Ranking of")).to_have_count(6)
    region(page, "Other rankings").get_by_role("link", name="old").click()
    expect(page.get_by_role("region", name="Ranking of")).to_have_count(1)

"""The list of signals has pages and a top N, and no writer can take it from its readers."""

import json

import pytest

from support.cluster import poll
from support.commands import hypha, succeeded
from support.events import event
from support.world import call


def reward(scope: str, pattern: str, value: float = 0.5, agent: str = "ada") -> dict:
    return event("reward", scope, {"pattern": pattern, "value": value}, agent_id=agent)


def keys(signals: list[dict]) -> list[tuple[str, str]]:
    return [(signal["scope"], signal["pattern"]) for signal in signals]


def test_pages_and_the_strongest_have_only_readable_signals(shared):
    values = {(scope, f'p"{number}'): (number * 7 % 20 + 1) / 40 for scope in ("ui.a", "ui.b") for number in range(20)}
    hidden = [reward(scope, str(number), 1) for scope in ("a", "ui.a2", "z") for number in range(10)]
    shared.operator.ok("POST", "/api/events", [reward(*key, value) for key, value in values.items()] + hidden)
    reader = shared.client("reader", "read scope ui.a", "read scope ui.b")
    pages = shared[0].pages("/api/signals?limit=8", headers=reader.headers)
    assert [len(page) for page in pages] == [8] * 5
    assert keys(sum(pages, [])) == keys(reader.ok("GET", "/api/signals")) == sorted(values)

    path = "/api/signals?at=" + reader.get("/api/signals").headers["Hypha-Tick"]
    everything = sorted(reader.ok("GET", path), key=lambda signal: -signal["strength"])
    strongest = reader.get(f"{path}&strongest=5")
    assert strongest.json() == everything[:5] and not strongest.links
    assert reader.ok("GET", f"{path}&strongest=1000&scope=ui.b") == [signal for signal in everything if signal["scope"] == "ui.b"]


@pytest.mark.parametrize("query, field", [
    ("strongest=0", "strongest"), ("strongest=1001", "strongest"), ("strongest=5&limit=2", "strongest"), ("cursor=MQ", "cursor"),
])
def test_a_bad_query_is_refused(one, query, field):
    refusal = one.get(f"/api/signals?{query}")
    assert refusal.status_code == 400 and field in refusal.text, refusal.text


@pytest.mark.soak
def test_piled_up_signals_make_no_list_fail(secured):
    cluster = secured()
    call(cluster[0], "POST", "/api/events", reward("ui", "passkeys", 0.8))
    noisy = cluster.client("noisy", "act agent noisy", "write scope junk")
    for batch in range(35):
        junk = [reward("junk", f"{batch}-{number}".ljust(1_024, "x"), agent="noisy") for number in range(500)]
        poll(lambda junk=junk: noisy.ok("POST", "/api/events", junk), 60, "the writer is below its rate limit", every=0.5)
    assert keys(cluster.client("reader", "read scope ui").ok("GET", "/api/signals")) == [("ui", "passkeys")]
    assert keys(cluster.operator.ok("GET", "/api/signals?strongest=1")) == [("ui", "passkeys")]
    lines = succeeded(hypha("signals", "--json", "--node", cluster[0].url, HYPHA_TOKEN=cluster.operator.token)).splitlines()
    assert len(lines) == 17_501 and json.loads(lines[0])["pattern"] == "passkeys"

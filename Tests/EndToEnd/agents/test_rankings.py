"""Agents learn which approach works from each other's outcomes, and all nodes agree on what was learnt."""

import random
import uuid

import pytest

from support import rankings
from support.cluster import poll
from support.commands import hypha, succeeded
from support.durable import data_command
from support.events import event
from support.rankings import outcome
from support.retention import SHORT_LOG, make_noise
from support.world import DAY, MINUTE, call, settle


def patterns(node, scope: str) -> list[str]:
    return [row["pattern"] for row in call(node, "GET", f"/api/rankings/{scope}")]


def learn(node, rates: dict[str, float], tries: int) -> list[dict]:
    """An agent that chooses an approach, tries it and reports the outcome. Returns its stored events."""
    rng, events = random.Random(tries), []
    for _ in range(tries):
        pattern = call(node, "POST", "/api/rankings/dates/choose", {"patterns": list(rates)})["pattern"]
        events.append(call(node, "POST", "/api/events", outcome("dates", pattern, rng.random() < rates[pattern])))
    return events


@pytest.mark.parametrize("by_snapshot", [pytest.param(False, marks=pytest.mark.soak), True], ids=["entries", "snapshot"])
def test_a_heal_adds_what_both_sides_have_learnt(world, by_snapshot):
    a, b, c = nodes = world.launch("a b c", *SHORT_LOG)
    events = [call(node, "POST", "/api/events", outcome("dates", "guess", False)) for node in nodes]
    settle(nodes)
    world.cut([a, b], [c])
    events += learn(a, {"regex": 1, "parser": 0, "guess": 0.2}, 120) + learn(c, {"regex": 0, "parser": 1, "guess": 0.2}, 60)
    assert [patterns(node, "dates")[0] for node in (a, c)] == ["regex", "parser"]
    # Both sides accept one event, which then counts twice.
    twice = outcome("dates", "guess", id=str(uuid.uuid4()))
    events += [call(node, "POST", "/api/events", twice) for node in (b, c)]
    if by_snapshot:
        make_noise(a, 2_500)
        make_noise(c, 2_500)

    world.heal()
    settle(nodes)
    assert ["merging state" in node.output() for node in (a, c)].count(True) >= by_snapshot
    healed = call(a, "GET", "/api/rankings/dates")
    rankings.check(healed, events)
    assert [call(node, "GET", "/api/rankings/dates") for node in nodes] == [healed] * 3
    assert [node.metric("hypha_state_mismatches_total") for node in nodes] == [0] * 3

    for node in nodes:
        node.kill()
    for node in nodes:
        node.start()
    settle(nodes)
    nodes.append(world.machine("late", *SHORT_LOG).start())
    settle(nodes)
    assert [call(node, "GET", "/api/rankings/dates") for node in nodes] == [healed] * 4


def test_only_named_outcomes_count_and_only_once(one):
    proposal = one.emit(event("proposal", "named", {"pattern": "inherited"}, ranking_clock=5))
    counted = [
        one.emit(outcome("named", "own", ranking_clock=10**15)),
        one.emit(event("penalty", "named", {"action": "own", "value": 0})),
        one.emit(event("reward", "named", {"value": -3}, parent_ids=[proposal["id"]])),
    ]
    assert [stored["ranking_clock"] for stored in counted] == [step * (10**9 // 180) for step in (1, 2, 3)]
    assert one.emit(counted[0], expected=200) == counted[0]
    fallback = one.emit(event("reward", "named", {"value": 1}))
    assert fallback["signals"] and "ranking_clock" not in fallback and "ranking_clock" not in proposal
    rankings.check(call(one, "GET", "/api/rankings/named"), counted)


def test_a_ranking_has_pages_and_any_names(one):
    names = ['say "hi"', "a/b", "grün", "line\nbreak", "plain"]
    call(one, "POST", "/api/batch", {"writes": [{"event": outcome("odd/scope", name)} for name in names]})
    pages = one.pages("/api/rankings/odd%2Fscope?limit=2")
    assert [len(page) for page in pages] == [2, 2, 1] and [row["pattern"] for page in pages for row in page] == names[::-1]
    call(one, "POST", "/api/events", [outcome("odd/scope", name, name == names[0]) for name in names] * 40)
    assert call(one, "POST", "/api/rankings/odd%2Fscope/choose", {"patterns": names}) == {"pattern": names[0]}
    assert patterns(one, "unknown") == []


def test_the_scopes_with_counts_are_listed_in_pages(make_cluster):
    node = make_cluster(1).start()[0]
    stored = {scope: call(node, "POST", "/api/events", outcome(scope, "p")) for scope in ("c", "forgotten", "a/b", "b")}
    call(node, "POST", "/api/events", event("proposal", "untried", {"pattern": "p"}))
    call(node, "DELETE", "/api/rankings/forgotten")
    expected = [{"scope": scope, "updated_at": stored[scope]["timestamp"]} for scope in ("a/b", "b", "c")]
    assert node.pages("/api/rankings?limit=2") == [expected[:2], expected[2:]]


@pytest.mark.parametrize("body, field", [
    ({}, "patterns"), ({"patterns": []}, "patterns"), ({"patterns": [str(number) for number in range(1_001)]}, "1000"),
    ({"patterns": ["a", ""]}, "patterns[1]"), ({"patterns": ["a", 7]}, "patterns[1]"), ({"patterns": ["x" * 1_025]}, "patterns[0]"),
    ({"patterns": ["a"], "pattern": "a"}, "pattern"),
])
def test_a_bad_choice_is_refused(one, body, field):
    refusal = one.post("/api/rankings/bad/choose", body)
    assert refusal.status_code == 400 and field in refusal.text, refusal.text


def test_forgetting_covers_the_other_side_of_a_partition(world):
    a, b = nodes = world.launch("a b")
    call(a, "POST", "/api/events", [outcome("dates", "regex"), outcome("other", "regex")])
    settle(nodes)
    world.cut([a], [b])
    call(b, "POST", "/api/events", [outcome("dates", "parser")] * 200)
    call(a, "DELETE", "/api/rankings/dates")
    fresh = call(a, "POST", "/api/events", outcome("dates", "guess"))
    world.heal()
    settle(nodes)
    b.kill()
    settle([a, b.start()])
    for node in nodes:
        rankings.check(call(node, "GET", "/api/rankings/dates"), [fresh])
        assert patterns(node, "other") == ["regex"] and call(node, "GET", "/api/signals/dates/parser")["strength"] > 0


@pytest.mark.soak
def test_a_scope_expires_after_30_days_unless_a_member_is_away(world):
    a, b = nodes = world.launch("a b")
    call(a, "POST", "/api/events", [outcome(scope, "regex") for scope in ("idle", "used-far-away")])
    settle(nodes)
    world.elapse(29 * DAY, *[5 * MINUTE] * 3)
    settle(nodes)
    world.cut([a], [b])
    call(b, "POST", "/api/events", outcome("used-far-away", "parser"))
    world.elapse(2 * DAY, *[5 * MINUTE] * 3)
    assert call(a, "GET", "/api/signals") == [] and [patterns(node, "idle") for node in nodes] == [["regex"]] * 2

    world.heal()
    settle(nodes)
    poll(lambda: world.elapse(2 * MINUTE) or [patterns(node, "idle") for node in nodes] == [[], []], 90, "the idle scope expires")
    assert call(b, "POST", "/api/events", outcome("idle", "parser"))["ranking_clock"] == 10**9 // 180
    a.kill()
    settle([a.start(), b])
    for node in nodes:
        assert patterns(node, "idle") == ["parser"] and patterns(node, "used-far-away") == ["parser", "regex"]


def test_reading_needs_the_scope_and_forgetting_an_operator(shared):
    reader, writer = shared.client("reader", "read scope ui"), shared.client("writer")
    writer.ok("POST", "/api/events", [outcome(scope, "p", agent_id="writer") for scope in ("ui", "secret")])
    assert len(reader.ok("GET", "/api/rankings/ui")) == 1
    assert reader.ok("POST", "/api/rankings/ui/choose", {"patterns": ["p"]}) == {"pattern": "p"}
    assert [ranked["scope"] for ranked in reader.ok("GET", "/api/rankings")] == ["ui"]
    reader.denied("GET", "/api/rankings/secret")
    reader.denied("POST", "/api/rankings/secret/choose", {"patterns": ["p"]})
    writer.denied("DELETE", "/api/rankings/ui")
    shared.operator.ok("DELETE", "/api/rankings/ui")
    assert reader.ok("GET", "/api/rankings/ui") == []
    assert [one["data"] for one in shared.operator.events("hypha.audit") if one["type"] == "ranking.deleted"] == [{"scope": "ui"}]


def test_a_writer_at_its_share_keeps_learning_and_leaves_space_for_others(secured):
    cluster = secured(flags=["--documents-bytes", "16MiB"], durable=True)
    noisy, ada = cluster.client("noisy"), cluster.client("ada")

    def counts(client, scope: str, pattern: str) -> bool:
        return "ranking_clock" in client.ok("POST", "/api/events", outcome(scope, pattern, agent_id=client.name))

    assert counts(noisy, "junk", "first")
    noisy.ok("POST", "/api/events", [outcome("junk", str(number).ljust(1_000, "x"), agent_id="noisy") for number in range(600)])
    assert 'hypha_limit_refused_total{limit="rankings_bytes"} 0' not in cluster[0].get("/metrics").text
    cluster.restart()
    assert not counts(noisy, "junk", "new") and counts(noisy, "junk", "first") and counts(ada, "junk", "hers")
    assert noisy.ok("GET", "/api/signals/junk/new")["strength"] > 0
    assert "ranking" in [kind["name"] for kind in noisy.ok("GET", "/api/usage?owner=noisy")["owners"][0]["kinds"]]
    poll(lambda: not counts(noisy, "junk", "new") and "rankings_bytes" in cluster[0].get("/health").text, 20, "the node warns")
    cluster.operator.ok("DELETE", "/api/rankings/junk")
    assert counts(noisy, "junk", "new")


def test_an_import_says_that_it_omits_rankings(make_cluster, tmp_path):
    [source], [target] = (make_cluster(1, durable=True).start() for _ in range(2))
    call(source, "POST", "/api/events?ack=1", outcome("dates", "regex"))
    source.end()
    (file := tmp_path / "export.ndjson").write_text(succeeded(data_command("export", source.data)))
    result = hypha("data", "import", str(file), "--node", target.url)
    assert result.returncode == 0 and "omitted ranking" in result.stderr, result.stderr
    assert call(target, "GET", "/api/signals/dates/regex")["strength"] > 0 and patterns(target, "dates") == []

"""The examples of SEMP's architecture overview (seed 000): its records, its storage operations and its formulas."""

import uuid

import pytest

from support.across import instant, iso_time, pick
from support.ws import Client

MINUTE_MS = 60_000


def event(kind: str, scope: str, trace: str = "trace-1", **payload) -> dict:
    return {"type": kind, "scope": scope, "trace_id": trace, "agent_id": "ada", "payload": payload}


def strength(api, scope: str, after: dict, minutes: int = 0) -> float | None:
    """The strength of the scope's only signal, some minutes after an event. None if there is no signal."""
    at = round(instant(after["timestamp"]).timestamp() * 1000) + minutes * MINUTE_MS
    signals = api.get(f"/api/signals?scope={scope}&at={at}")
    assert len(signals) <= 1
    return signals[0]["strength"] if signals else None


def about(value: float):
    """Allows for the decay between the requests of a test, which is 0.09% per second."""
    return pytest.approx(value, rel=0.02)


@pytest.mark.parametrize("kind", ["proposal", "ready", "test", "reward", "penalty"])
def test_an_event_gets_an_id_and_a_timestamp(api, kind):
    parent = api.post("/api/events", event("proposal", "shop.cart", pattern="one-page"))
    sent = event(kind, "shop.cart", pattern="one-page", value=0.1, notes={"tries": [1, 2]}) | {"parent_ids": [parent["id"]]}
    created = api.post("/api/events", sent)
    stored = api.get(f"/api/events/{uuid.UUID(created['id'])}")
    assert pick(stored, sent) == sent
    assert instant(stored["timestamp"]) == instant(created["timestamp"]) >= instant(parent["timestamp"])


def test_a_complete_event_keeps_its_id(api):
    sent = event("ready", "shop.search", pattern="facets") | {"id": str(uuid.uuid4()), "parent_ids": []}
    api.post("/api/events", sent | {"timestamp": iso_time()})
    assert pick(api.get(f"/api/events/{sent['id']}"), sent) == sent


def test_an_invalid_event_is_refused(api):
    response = api.send("POST", "/api/events", event("praise", "shop.invalid"))
    assert (response.status_code, response.json()["field"]) == (400, "type")
    assert api.get("/api/events/scope/shop.invalid") == []


def test_events_are_listed_by_limit_scope_and_trace(api):
    places = [("list.a", "trace-x"), ("list.b", "trace-x"), ("list.a", "trace-y")]
    first, second, third = [api.post("/api/events", event("test", scope, trace))["id"] for scope, trace in places]
    assert [it["id"] for it in api.get("/api/events?limit=2")] == [third, second]
    assert {it["id"] for it in api.get("/api/events/scope/list.a")} == {first, third}
    assert {it["id"] for it in api.get("/api/events/trace/trace-x")} == {first, second}
    assert api.send("GET", f"/api/events/{uuid.uuid4()}").status_code == 404


def test_a_websocket_receives_every_event_without_subscribing(api):
    with Client(api.reader) as client:
        client.until_pong()
        created = api.post("/api/events", event("proposal", "shop.banner", pattern="quiet"))
        messages = (client.next("event") for _ in range(100))
        assert next(it for it in messages if it["data"]["id"] == created["id"]) == {"type": "event", "data": created}


@pytest.mark.parametrize("kind", ["proposal", "ready", "test"])
def test_an_event_creates_a_signal(api, kind):
    created = api.post("/api/events", event(kind, f"new.{kind}", pattern="wizard"))
    signal = api.get(f"/api/signals/new.{kind}/wizard")
    expected = {"scope": f"new.{kind}", "pattern": "wizard", "strength": about(0.3), "alpha": 1.2, "lambda": 0.95}
    assert pick(signal, expected) == expected
    assert instant(signal["last_updated"]) >= instant(created["timestamp"])
    assert uuid.UUID(signal["id"]) in [uuid.UUID(it["id"]) for it in api.get("/api/signals")]
    assert api.send("GET", f"/api/signals/new.{kind}/other").status_code == 404


def test_a_signal_has_its_own_rates(api):
    api.post("/api/events", event("proposal", "rates", pattern="p", **{"alpha": 2, "lambda": 0.9}))
    rewarded = api.post("/api/events", event("reward", "rates", pattern="p", value=0.2))
    assert pick(api.get("/api/signals/rates/p"), ["alpha", "lambda"]) == {"alpha": 2, "lambda": 0.9}
    assert strength(api, "rates", rewarded) == about(0.3 + 0.2 * 2)


def test_a_reward_adds_its_value_times_alpha_up_to_one(api):
    api.post("/api/events", event("proposal", "up", pattern="p"))
    assert strength(api, "up", api.post("/api/events", event("reward", "up", pattern="p", value=0.4))) == about(0.3 + 0.4 * 1.2)
    assert strength(api, "up", api.post("/api/events", event("reward", "up", pattern="p", value=0.9))) == about(1)


@pytest.mark.parametrize("value", [0.1, -0.1])
def test_a_penalty_subtracts_its_absolute_value_down_to_zero(api, value):
    scope = f"down.{uuid.uuid4()}"
    api.post("/api/events", event("proposal", scope, pattern="p"))
    assert strength(api, scope, api.post("/api/events", event("penalty", scope, pattern="p", value=value))) == about(0.2)
    assert strength(api, scope, api.post("/api/events", event("penalty", scope, pattern="p", value=value * 9))) is None


def test_a_signal_decays_by_lambda_each_minute_until_it_is_removed(api):
    created = api.post("/api/events", event("proposal", "fading", pattern="p"))
    for minutes in 1, 10, 66:
        assert strength(api, "fading", created, minutes) == pytest.approx(0.3 * 0.95**minutes, rel=0.001)
    # 0.3 × 0.95^67 is the first value below 0.01.
    assert strength(api, "fading", created, 67) is None


def test_a_graph_node_is_created_with_its_edges(api):
    target = api.post("/api/graph/nodes", {"type": "table", "data": {"name": "orders"}, "edges": []})
    sent = {"type": "report", "data": {"title": "Sales", "columns": [1, 2]}, "edges": [{"to": target["id"], "type": "reads"}]}
    created = api.post("/api/graph/nodes", sent)
    assert api.get(f"/api/graph/nodes/{uuid.UUID(created['id'])}") == sent | {"id": created["id"]}


def test_an_edge_is_added_between_graph_nodes(api):
    source, target = [api.post("/api/graph/nodes", {"type": "page", "data": {}})["id"] for _ in range(2)]
    api.post(f"/api/graph/nodes/{source}/edges", {"to": target, "type": "links"})
    assert api.get(f"/api/graph/nodes/{source}")["edges"] == [{"to": target, "type": "links"}]
    assert api.get(f"/api/graph/nodes/{target}")["edges"] == []

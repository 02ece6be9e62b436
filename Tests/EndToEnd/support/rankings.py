"""Reports outcomes, and computes rankings from events by the rules of docs/reference/rankings.md."""

import math
from collections import defaultdict

import pytest

from support.events import event


def outcome(scope: str, pattern: str, worked: bool = True, **more) -> dict:
    return event("reward" if worked else "penalty", scope, {"pattern": pattern, "value": 0.1}, **more)


def check(ranking: list[dict], events: list[dict]):
    """Asserts that a ranking follows from all counted events of its scope, none of which may have faded."""
    clock = max(one["ranking_clock"] for one in events)
    counts = defaultdict(lambda: {"reward": 0.0, "penalty": 0.0})
    for one in events:
        for pattern in one["signals"]:
            counts[pattern][one["type"]] += math.exp((one["ranking_clock"] - clock) / 1e9)
    rates = {pattern: (1 + sums["reward"]) / (2 + sum(sums.values())) for pattern, sums in counts.items()}
    assert [row["pattern"] for row in ranking] == sorted(rates, key=lambda pattern: (-rates[pattern], pattern))
    for row in ranking:
        expected = [*counts[row["pattern"]].values(), rates[row["pattern"]]]
        assert [row["successes"], row["failures"], row["success_rate"]] == pytest.approx(expected, rel=1e-9)
        assert row["success_rate_low"] <= row["success_rate"] <= row["success_rate_high"]

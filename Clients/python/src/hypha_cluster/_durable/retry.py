"""The retry policy of steps and calls."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from .._values import Duration, milliseconds, seconds


@dataclass(frozen=True)
class Retry:
    """How often a step or a call is tried. The delay begins at `first`, and grows by `factor` up to `most`."""

    attempts: int = 4
    first: Duration = 2
    factor: float = 2
    most: Duration = 3600

    def __post_init__(self) -> None:
        if not 1 <= self.attempts <= 1000:
            raise ValueError(f"attempts: expected 1 to 1000, found {self.attempts}")
        if not 1 <= self.factor <= 100:
            raise ValueError(f"factor: expected 1 to 100, found {self.factor}")
        if not 0 <= seconds(self.first) <= seconds(self.most):
            raise ValueError(f"expected 0 <= first <= most, found {self.first} and {self.most}")

    def _delay(self, failures: int) -> float:
        delay = seconds(self.first)
        for _ in range(failures - 1):
            delay = min(delay * self.factor, seconds(self.most))
        return delay

    def _for_request(self) -> dict[str, Any]:
        delays = {"first_ms": milliseconds(self.first), "factor": self.factor, "most_ms": milliseconds(self.most)}
        return {"attempts": self.attempts} | delays

"""The methods of the async client for signals and rankings."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterable, Mapping
from typing import Any

from typing_extensions import TypedDict, Unpack

from . import _tracing
from ._base_client import BaseClient
from ._events import AsyncEventStream
from ._streams import AsyncStream
from ._transport import Session, Transport
from ._values import names, present, random_id, segment
from .models import Rank, Signal, SignalEvent

#: The `value` of a report. It is small, so that a signal's strength reflects several recent outcomes.
_REPORT_VALUE = 0.1


class EventOptions(TypedDict, total=False):
    """The optional fields of a `SignalEvent`."""

    #: Its `trace_id`; by default that of the current trace, or else the event's id.
    trace: str | None
    #: The events that have led to it, or their ids.
    parents: Iterable[SignalEvent | str] | None
    #: Your own fields.
    payload: Mapping[str, Any] | None


def _pattern(pattern: object) -> str:
    """A node would treat an empty pattern as a missing one, and change the strongest signals of the scope."""
    if not isinstance(pattern, str) or not pattern:
        raise ValueError(f"pattern: expected a string that is not empty, found {pattern!r}")
    return pattern


def _feedback(pattern: str | None, value: float) -> dict[str, Any]:
    return present(pattern=None if pattern is None else _pattern(pattern), value=value)


def _score(outcome: Any) -> float:
    """Also accepts the scalars of libraries such as NumPy."""
    with contextlib.suppress(TypeError, ValueError):
        if not isinstance(outcome, str | bytes) and 0 <= (score := float(outcome)) <= 1:
            return score
    raise ValueError(f"outcome: expected True, False or a score from 0 to 1, found {outcome!r}")


def _payload(own: Mapping[str, Any], fields: dict[str, Any]) -> dict[str, Any]:
    # A node uses an `action` in place of a missing pattern.
    reserved = fields.keys() if "pattern" in fields else {*fields, "pattern", "action"}
    if clashes := sorted(reserved & own.keys()):
        raise ValueError(f"payload: the field {clashes[0]!r} is reserved; rename it, or use the method's arguments")
    return {**own, **fields}


class _SignalWatch(AsyncStream[Signal]):
    def __init__(self, transport: Transport, scope: str | None) -> None:
        super().__init__()
        self._scope = scope
        self.session = Session(transport, self._handshake, follows_requests=True)

    async def _handshake(self) -> list[dict[str, Any]]:
        return [{"type": "unsubscribe"}, {"type": "subscribe", "signals": True, "filter": present(scope=self._scope)}]

    async def __anext__(self) -> Signal:
        while (message := await self.session.receive())["type"] != "closed":
            if message["type"] == "signal":
                return Signal.model_validate(message["data"])
        raise StopAsyncIteration

    async def aclose(self) -> None:
        await self.session.aclose()


class SignalClient(BaseClient):
    async def _signal_event(
        self,
        type: str,
        scope: str,
        fields: dict[str, Any],
        /,
        *,
        trace: str | None = None,
        parents: Iterable[SignalEvent | str] | None = None,
        payload: Mapping[str, Any] | None = None,
    ) -> SignalEvent:
        id, traceparent = random_id(), _tracing.traceparent()
        event = present(
            id=id,
            type=type,
            scope=scope,
            agent_id=await self._source(),
            trace_id=trace or (_tracing.trace_id(traceparent) if traceparent else id),
            parent_ids=[it if isinstance(it, str) else it.id for it in names("parents", parents or ())] or None,
            payload=_payload(payload or {}, fields),
        )
        return await self._transport.model(SignalEvent, await self._transport.send("POST", "/api/events", event))

    async def propose(self, scope: str, pattern: str, **options: Unpack[EventOptions]) -> SignalEvent:
        """Creates a signal with a strength of 0.3, unless it exists. The options are `trace`, `parents` and `payload`."""
        return await self._signal_event("proposal", scope, {"pattern": _pattern(pattern)}, **options)

    async def reward(
        self, scope: str, pattern: str | None = None, value: float = 1, **options: Unpack[EventOptions]
    ) -> SignalEvent:
        """Strengthens a signal, and counts one success. The options are those of `propose`.

        Without a `pattern`, it applies to the patterns of its `parents`. Without either, it strengthens the strongest
        signals of the scope, and counts for none.
        """
        return await self._signal_event("reward", scope, _feedback(pattern, value), **options)

    async def penalize(
        self, scope: str, pattern: str | None = None, value: float = 1, **options: Unpack[EventOptions]
    ) -> SignalEvent:
        """Weakens a signal, and counts one failure. See `reward`."""
        return await self._signal_event("penalty", scope, _feedback(pattern, value), **options)

    async def report(self, scope: str, pattern: str, outcome: bool | float, **options: Unpack[EventOptions]) -> SignalEvent:
        """Records whether a pattern has worked, so that `choose` learns from it. The options are those of `propose`.

        `outcome` is True, False, or a score from 0 to 1, which counts as a success with that probability.
        """
        # The module's own generator may be seeded, and would then draw the same numbers in all agents.
        type = "reward" if random.SystemRandom().random() < _score(outcome) else "penalty"
        return await self._signal_event(type, scope, {"pattern": _pattern(pattern), "value": _REPORT_VALUE}, **options)

    async def choose(self, scope: str, patterns: Iterable[str]) -> str:
        """Returns one of the patterns, such as a dict's keys. It favours those that succeed, and also tries the others."""
        body = {"patterns": names("patterns", patterns)}
        return str((await self._transport.json("POST", f"/api/rankings/{segment(scope)}/choose", body))["pattern"])

    async def rank(self, scope: str) -> list[Rank]:
        """Returns the patterns that have outcomes, with the highest success rate first."""
        return [Rank.model_validate(rank) async for rank in self._transport.stored_items(f"/api/rankings/{segment(scope)}")]

    async def signals(
        self, scope: str | None = None, *, pattern: str | None = None, min_strength: float | None = None
    ) -> list[Signal]:
        """Returns the matching signals that have not decayed away."""
        found = self._transport.stored_items("/api/signals", scope=scope, pattern=pattern, min_strength=min_strength)
        return [Signal.model_validate(signal) async for signal in found]

    async def watch_signals(self, scope: str | None = None) -> AsyncStream[Signal]:
        """Returns a stream of the signals that change from now on, in a scope or a pattern such as `ui.>`.

        A strength of 0 means that the signal was deleted. A slow reader gets only the latest value of each signal, and
        changes during a failover are skipped. `follow_signals` skips nothing.
        """
        self._streams.add(watch := _SignalWatch(self._transport, scope))
        await watch.session.open()
        return watch

    async def follow_signals(self, scope: str, *, cursor: str = "") -> AsyncEventStream[SignalEvent]:
        """Like `events`, for the proposals, rewards and penalties in a scope or a pattern such as `ui.>`."""
        return await self._open_events(SignalEvent, [{"scope": scope}], cursor)

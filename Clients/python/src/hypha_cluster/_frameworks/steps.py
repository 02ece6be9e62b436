"""The step that records a model call, a tool or another piece of a framework's work.

Unlike an ordinary step, it commits an `open` entry before each try. So the console shows it while it runs, and a later run
knows that it was interrupted. Its arguments are not compared, because they derive from recorded responses of the model.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from .._durable import activity, failures, keys
from .._durable.arguments import Invocation
from .._durable.history import WAITS, Record
from .._durable.interface import Entry, Evicted
from .._durable.pending import Pending
from .._durable.retry import Retry
from .._durable.scope import Scope, current_scope
from .._durable.spans import Outcome, describe_span, record_prompt
from .._durable.steps import ONE_TRY, Step, timestamp
from .._task import BaseTask
from .._values import dump, is_simple_tree, present, to_plain
from ..errors import StepFailed
from .media import pack, unpack
from .state import Change, State

Predicate = Callable[[Exception], bool]

#: A failed step has no value, so its changes are a part of its metadata.
_MAX_FAILED_STATE_BYTES = 600
_TRANSIENT_STATUSES = (408, 409, 429)
#: With these, a provider objects to the content of a request, such as a history that exceeds the model's context.
_CONTENT_STATUSES = (400, 413, 422)


def is_refusal(error: BaseException) -> bool:
    """Whether a model's provider would refuse the same request again."""
    status = getattr(error, "status_code", None)
    return status in range(400, 500) and status not in _TRANSIENT_STATUSES


def is_about_content(error: BaseException) -> bool:
    """Whether a model's provider would also refuse a later turn that has the same messages in its history."""
    return getattr(error, "status_code", None) in _CONTENT_STATUSES


class Span:
    """Lets one try of a step describe itself."""

    #: The text that the model receives in place of a result.
    error: str | None = None
    #: The agent that a handoff has chosen.
    to: str | None = None
    outcome: Outcome | None = None

    def __init__(self, task: BaseTask, pending: Pending, scope: Scope, attempt: int) -> None:
        self._task, self._pending, self._frame = task, pending, scope.frame
        self._gateway_calls = scope.frame.gateway_calls
        self.attempt = attempt
        #: It has begun before, in another try or before a crash.
        self.is_repeated = "runs" in pending.request.annotations
        self.is_recording = pending.engine.settings.records_prompts

    def usage(
        self,
        model: str,
        prompt_tokens: int,
        completion_tokens: int,
        cached_tokens: int = 0,
        base_url: object = None,
        cost: float | None = None,
    ) -> None:
        """The node counts a `direct` call with the step's outcome. The gateway has counted any other."""
        nodes = self._task._attempt.transport.nodes
        is_direct = self._frame.gateway_calls == self._gateway_calls and not nodes.serves_models(f"{base_url}/")
        tokens = {"prompt_tokens": prompt_tokens, "completion_tokens": completion_tokens, "cached_tokens": cached_tokens}
        describe_span(
            self._pending.request, model=model, direct=is_direct or None, cost=cost if is_direct else None, **tokens
        )

    def record(self, prompt: Sequence[Mapping[str, Any]], response: Any) -> None:
        if self.is_recording:
            record_prompt(self._pending.request, prompt, response)

    def output(self, piece: Any) -> None:
        self._task._attempt.output(to_plain(piece), (self._pending.name, self.attempt))


@dataclass
class Work:
    """The arguments of `AgentRun.step`."""

    task: BaseTask
    body: Callable[[Span], Any]
    is_async: bool = False
    #: By label, the roots whose changes it records.
    states: Mapping[str, State] = field(default_factory=dict)
    retry: Retry | None = None
    is_handled: Predicate | None = None
    is_pause: Predicate | None = None
    #: For a tool: the name of its run, and a digest of its own name and arguments.
    call: tuple[str, str] | None = None


class FrameworkStep(Step):
    """`peers` has the unfinished steps of its run."""

    span: Span | None = None
    _is_working = False
    _origin: failures.Origin | None = None

    def __init__(self, pending: Pending, work: Work, peers: set[FrameworkStep]) -> None:
        invocation = Invocation(self._call, (), {}, {"compare": False}, sys._getframe(), None)
        invocation.is_async = work.is_async
        super().__init__(pending, invocation, work.retry, None)
        self._work, self._peers = work, peers
        self._description = pending.request.annotations["span"]
        #: The steps that were running beside it when it failed.
        self._siblings: list[FrameworkStep] = []

    async def run(self) -> Any:
        with self._engine.lock:
            if (record := self._pending.record) is not None and self._runs_again(record):
                self._engine.history.reset_steps[record.name], self._engine.turns[record.name] = record, None
                self._engine.forget(record)
        self._peers.add(self)
        try:
            return await super().run()
        except StepFailed as error:
            self._retry_with_siblings(error)
            raise
        finally:
            self._peers.discard(self)
            self._is_working, self._siblings = False, []
            with self._engine.lock:
                for state in self._work.states.values():
                    state.unwatch(self)
                    if (record := self._pending.record) is not None and record.has_outcome:
                        state.unwatch(record.name)

    # Beginning

    def _runs_again(self, record: Record) -> bool:
        """See `AgentRun.close_paused_steps`."""
        return "was_paused" in record.metadata

    @property
    def _failed_tries(self) -> int:
        return 0 if (record := self._pending.record) is None else int(record.metadata["tries"])

    def _open_entry(self, **metadata: Any) -> Entry:
        return self._pending.entry("open", {"tries": self._failed_tries, "delay_ms": 0} | metadata)

    async def _announce(self) -> None:
        pending, request = self._pending, self._pending.request
        earlier = pending.record or self._engine.history.reset_steps.get(pending.name)
        request.annotations, request.input = present(span=self._description, alias=self._alias(earlier)), None
        if earlier is not None and "tries" in (known := earlier.metadata):
            interrupted = known.get("interrupted", 0) + (known.get("running", False) and not self._has_waited(earlier))
            request.annotations |= present(runs=known.get("runs", 1) + 1, interrupted=interrupted or None)
        self._is_working = True
        await pending.require_running()
        entry = self._open_entry(running=True) | {"started_at": timestamp(self._engine.settings.clock())}
        # A worker that shuts down finishes an announced step, which would otherwise count as interrupted.
        with self._engine.lock:
            write = self._engine.writer.append(entry, pending.signal)
        while not write.is_done and not self._engine.is_evicted:
            await pending.signal.wait()
        if self._engine.ending != Evicted() or self._engine.is_evicted:
            await pending.require_running()

    def _alias(self, earlier: Record | None) -> str | None:
        """A tool that has begun keeps its key. In release 0.3.0, it had no alias."""
        if earlier is not None and earlier.metadata.keys() & {"alias", "tries"}:
            return earlier.metadata.get("alias")
        with self._engine.lock:
            return self._work.call and keys.take_alias(self._engine.history, *self._work.call)

    def _has_waited(self, earlier: Record) -> bool:
        """Whether its last run has ended in a wait, as in a suspension."""
        with self._engine.lock:
            inner = [it for name, it in self._engine.history.records.items() if name.startswith(f"{earlier.name}/")]
        return any(it.entry["kind"] in WAITS and (it is inner[-1] or not it.has_outcome) for it in inner)

    def _call(self) -> Any:
        scope = current_scope.get()
        # The framework may run the application's code in another task or thread.
        scope.names.is_vacant = True
        self.span = Span(self._work.task, self._pending, scope, self._failed_tries + 1)
        with self._engine.lock:
            for state in self._work.states.values():
                state.watch(self)
        return self._work.body(self.span)

    # Ending

    def _end_try(self) -> None:
        if self.span is not None:
            describe_span(self._pending.request, error=self.span.error, to=self.span.to, outcome=self.span.outcome)

    def _success(self, value: Any) -> Entry:
        self._end_try()
        return super()._success(pack(value))

    def _is_handled(self, error: Exception) -> bool:
        return self._work.is_handled is not None and self._work.is_handled(error)

    def _policy(self, error: Exception) -> Retry:
        is_refused = self._description["type"] == "model" and is_refusal(error)
        return ONE_TRY if is_refused or self._is_handled(error) else super()._policy(error)

    async def _failure(self, error: Exception, scope: Scope, number: int) -> Entry:
        self._end_try()
        if self._work.is_pause is not None and self._work.is_pause(error):
            self._is_working = False
            await self._pause()
            raise error
        entry = await super()._failure(error, scope, number)
        # Its next try may begin at any moment, so a failed sibling keeps waiting for it.
        self._is_working = entry["status"] == "open"
        if entry["status"] == "failed" and not self._is_handled(error):
            # If a sibling's failure is delivered first, the framework cancels this step during the wait below. Its try has
            # ended, so the abandonment must not keep `running`. `_entry` ensures that the abandonment is stored.
            self._entry, self._pending.decision["running"] = entry, False
            # The framework will cancel the siblings, and a tool in a thread would have its effect without a record.
            frame = self._pending.scope.frame
            self._siblings = [it for it in list(self._peers) if it is not self and it._pending.scope.frame is frame]
            await scope.outlast(lambda: any(it._is_busy for it in self._siblings))
        return entry

    @property
    def _is_busy(self) -> bool:
        return self._is_working and self._pending.activity.state is activity.State.BUSY

    async def _pause(self) -> None:
        """Leaves the step open, and frees its name. The step that continues it also records its changes so far."""
        with self._engine.lock:
            for state in self._work.states.values():
                state.watch(self._pending.name)
        await self._pending.require_running()
        await self._pending.try_write(self._open_entry())
        self._free_name()

    def _free_name(self) -> None:
        pending, names = self._pending, self._pending.scope.names
        with self._engine.lock:
            names.counts[pending.name.removeprefix(names.path).rpartition("#")[0]] -= 1

    def _retry_with_siblings(self, error: StepFailed) -> None:
        """The framework raises only one of several failures, but one Retry has to continue them all."""
        with self._engine.lock:
            own = self._origin = failures.origin_of(error)
            for sibling in self._siblings:
                if own is not None and (other := sibling._origin) is not None:
                    own.operations += [it for it in other.operations if it not in own.operations]
                    other.operations += [it for it in own.operations if it not in other.operations]
                elif sibling in self._peers and self not in sibling._siblings:
                    sibling._siblings.append(self)

    # Changes in place

    def _changes(self, is_completed: bool) -> Iterator[Change]:
        """A change may be that of a step `beside` this one, which makes it `twice` if it has to run again."""
        for label, state in self._work.states.items():
            beside = sorted(it._pending.name for it in state.watchers if isinstance(it, FrameworkStep) and it is not self)
            for change in state.changes(label, advance=is_completed):
                is_twice = state.may_have_changed(self._pending.name, change["place"])
                yield change | present(beside=beside if is_completed and beside else None, twice=is_twice or None)

    def _seal(self, entry: Entry) -> None:
        is_completed = entry["status"] == "completed"
        if entry["status"] == "open" or "has_state" in entry["metadata"]:
            return
        # Retry removes a failed step, so later changes must not build on its own.
        if not (changes := list(self._changes(is_completed))):
            return
        if is_completed:
            entry["value"], entry["metadata"]["has_state"] = {"value": entry.get("value"), "state": pack(changes)}, True
        else:
            fits = is_simple_tree(changes) and len(dump(changes)) <= _MAX_FAILED_STATE_BYTES
            changes = entry["metadata"]["state"] = (
                changes if fits else [{"place": changes[0]["place"][:100], "action": "lost"}]
            )
        for place in [it["place"] for it in changes if it["action"] == "lost"][:1]:
            self._engine.note_unstored(f"{self._pending.name} has changed `{place}`, which a replay cannot restore")

    async def _result(self, record: Record) -> Any:
        changes = record.metadata.get("state", [])
        if record.metadata.get("has_state"):
            changes, value = record.entry["value"]["state"], record.entry["value"]["value"]
            record = Record(record.entry | {"value": value}, record.position, record.version)
        if changes and self.span is None:
            self._restore(unpack(changes))
        if (places := [it["place"] for it in changes if "twice" in it]) and not self._pending.is_accepted():
            self._engine.stop(
                f"{record.name} has run again and changed `{places[0]}`, possibly for the second time, because a step that "
                "had run beside it has recorded a change there. Let tools return such values, or run them one at a time. "
                "To continue with both changes, resume or retry with --accept",
                record.name,
                "mismatch",
            )
        return unpack(await super()._result(record))

    def _restore(self, changes: list[Change]) -> None:
        def restore(change: Change) -> bool:
            if (state := states.get(label := change.get("root", ""))) is None:
                # A deployment has removed the run's context, or renamed a variable.
                return not label and change["action"] != "lost"
            return state.restore(change)

        name, states = self._pending.name, self._work.states
        with self._engine.lock:
            places = [it["place"] for it in changes if not restore(it)]
        if places and not self._pending.is_accepted():
            self._engine.stop(
                f"{name} has changed `{places[0]}`, which a replay cannot restore. Keep only plain data, dataclasses and "
                "models there, declare their classes with storable(), or list the attribute in its class's "
                "`__transient__`. To continue without the change, resume or retry with --accept",
                name,
                "mismatch",
            )


class Bookkeeping(FrameworkStep):
    """A step of this package, which is safe to repeat. So it saves the commit of its beginning."""

    async def _announce(self) -> None:
        await self._pending.require_running()


class SingleTry(FrameworkStep):
    """Belongs inside another step. It raises its original exception, and the next step of its name tries again."""

    _error: Exception | None = None

    def _runs_again(self, record: Record) -> bool:
        return record.status == "failed" or super()._runs_again(record)

    async def run(self) -> Any:
        try:
            return await super().run()
        except StepFailed:
            if self._error is None:
                raise
        self._free_name()
        raise self._error

    async def _failure(self, error: Exception, scope: Scope, number: int) -> Entry:
        self._error = error
        return await super()._failure(error, scope, number)


class OpenStep:
    """A step whose work happens between two callbacks of a framework. It belongs inside another step, which retries it."""

    is_replayed = False
    value: Any = None
    span: Span

    def __init__(self, pending: Pending, task: BaseTask) -> None:
        self._task, self._first = task, pending

    def _step(self, pending: Pending) -> FrameworkStep:
        return FrameworkStep(pending, Work(self._task, lambda _: None), set())

    async def begin(self) -> OpenStep:
        pending, step = self._first, self._step(self._first)
        if (record := await pending.find()) is None or record.status == "open":
            self._is_repeated = record is not None
            if await step._begin():
                self.span = Span(self._task, pending, pending.scope, pending.request.annotations.get("runs", 1))
                return self
        self.is_replayed, self.value = True, await step._result(await pending.deliver())
        return self

    def _reopen(self) -> contextlib.closing[Pending]:
        first = self._first
        first.engine.settings.after_try(first.name, self.span.attempt, self._is_repeated)
        return contextlib.closing(Pending(first.name, first.request, first.scope))

    async def finish(self, value: Any) -> None:
        with self._reopen() as pending:
            step = self._step(pending)
            step.span = self.span
            await step._end(step._success(value))
            await step._result(await pending.deliver())

    async def fail(self, error: BaseException) -> None:
        with self._reopen() as pending:
            step = self._step(pending)
            await step._end(step._open_entry(tries=step._failed_tries + 1) | {"error": failures.describe(error, "failed")})

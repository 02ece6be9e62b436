"""One run of a framework's agent inside a function. It names the run's operations, in whichever task they begin.

A run is a scope such as `agent:support#2`, with a marker of that name. Concurrent runs may begin in another order in a
replay, so each looks for the marker with the digest of its input. A sequential run whose input has changed takes the next
marker instead, which makes a reworded prompt a safe deployment.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import threading
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from .._durable import objects, results, stacks, waits
from .._durable.arguments import canonical, digest
from .._durable.history import Record
from .._durable.keys import unique_name
from .._durable.loops import watch_loop
from .._durable.operation import Operation, note_reaction, noting_cleanup
from .._durable.pending import Pending, Request
from .._durable.previews import preview
from .._durable.retry import Retry
from .._durable.scope import Key, Names, Scope, current_scope, entering, escape
from .._durable.signals import current_owner, running_loop
from .._durable.spans import Outcome, SpanType, describe_span
from .._loop import block
from .._task import BaseTask, current_task
from .._values import Duration, present
from ..errors import ClusterUnreachable, Unavailable
from .conversations import ConversationBusy, ConversationLog, Position
from .media import unpack
from .state import State
from .steps import Bookkeeping, FrameworkStep, OpenStep, Predicate, SingleTry, Span, Work
from .variables import held_variables

T = TypeVar("T")

#: A turn waits for another one for about 16 hours.
_TURN_RETRY = Retry(attempts=1000, first=0.2, factor=1.5, most=60)


def _is_sequential(scope: Scope) -> bool:
    """Whether the caller is the scope's own code, or a task that a framework has created for that."""
    owner, owners = current_owner(), scope.engine.owners
    if owner is scope.names.owner or owners.trail().principal == id(scope.names.owner):
        return True
    if owner in owners:
        return False
    # It runs in a worker thread of anyio, or on a new event loop as in `run_sync`.
    tasks = asyncio.all_tasks() if running_loop() else ()
    own = [it for it in tasks if not stacks.is_framework(itertools.islice(stacks.task_stack(it), 1))]
    return len(own) <= 1 and (scope.names.is_vacant or scope.names.owner is threading.current_thread())


def _labels(context: Any, depth: int = 2) -> Any:
    """The texts and ids in an object, except for credentials and the contents of services."""
    if isinstance(context, (str, int, *results.STANDARD_VALUES)):
        return context
    parts = context if isinstance(context, dict) else objects.identifying_parts(context)
    return {
        name: _labels(it, depth - 1)
        for name, it in list(parts.items())
        if depth and isinstance(name, str) and not objects.is_setting(name)
        if objects.is_label(name, it) or results.fields_of(it) is not None
    }


def _unclaimed(scope: Scope, label: str) -> list[Record]:
    """The markers of earlier runs that the function has not begun again."""
    names, records = scope.names, scope.engine.history.records
    if label not in names.markers:
        found = names.markers[label] = []
        while (record := records.get(f"{names.path}{label}#{len(found) + 1}")) is not None:
            found.append(record)
        names.counts[label] = len(found)
    if any(it.may_skip for it in scope.frame.outwards()):
        return [it for it in names.markers[label] if it.metadata.get("checkpoint") == scope.engine.checkpoint()]
    return names.markers[label]


class AgentRun:
    """Any task or thread may use it. Concurrent operations with one name need different keys."""

    @staticmethod
    def begin(agent: str, identity: object = None, context: object = None, hint: object = None) -> AgentRun | None:
        """Returns None outside a task.

        Args:
            identity: The run's input, which tells it from concurrent runs of the same agent.
            context: Its context object, whose texts and ids count as a part of that input.
            hint: Input that may differ in a replay. It only chooses among runs with the same identity.
        """
        task, scope = current_task(), current_scope.get(None)
        return None if task is None or scope is None else AgentRun(task, scope, agent, [identity, _labels(context)], hint)

    def __init__(self, task: BaseTask, scope: Scope, agent: str, identity: object, hint: object) -> None:
        self._task, self._outer, self.agent = task, scope, agent
        self._label = f"agent:{escape(agent)}"
        self._steps: set[FrameworkStep] = set()
        self._states: dict[int, State] = {}
        facts = {"identity": digest(canonical(identity, False)), "sequential": _is_sequential(scope)}
        facts |= present(hint=digest(canonical(hint, False)) if hint else None)
        with scope.engine.lock:
            marker = self._claim_marker(facts)
            self._is_new = marker is None
            self.name = self._add_marker(facts) if marker is None else marker.name
            scope.engine.history.reach(scope.names.path, self.name)
        self.id = unique_name(scope.engine, self.name)
        names = Names(f"{self.name}/", scope.names, True)
        names.run_path = names.path
        self._reaction = note_reaction(scope, self.name, has_effect=True)
        self._scope = noting_cleanup(scope)._replace(names=names)
        if running_loop() is not None:
            watch_loop()

    # Finding the run in the journal

    def _claim_marker(self, facts: dict[str, Any]) -> Record | None:
        markers = _unclaimed(self._outer, self._label)
        same = [it for it in markers if it.metadata["identity"] == facts["identity"]]
        if not facts["sequential"]:
            same.sort(key=lambda it: it.metadata.get("hint") != facts.get("hint"))
        in_order = (it for it in markers if it.metadata["sequential"] and facts["sequential"])
        if (marker := next(itertools.chain(same, in_order), None)) is not None:
            self._outer.names.markers[self._label].remove(marker)
        return marker

    def _add_marker(self, facts: dict[str, Any]) -> str:
        engine, name = self._outer.engine, self._outer.names.count(self._label)
        request = Request("marker", name)
        describe_span(request, type="internal", agent=self.agent)
        metadata = facts | request.annotations | present(optional=True, checkpoint=engine.checkpoint())
        if engine.ending is None:
            engine.writer.defer({"name": name, "kind": "marker", "status": "completed", "metadata": metadata})
        return name

    async def _require_no_twin(self, pending: Pending) -> None:
        """A new run must not repeat the work of a recorded one whose input has changed."""
        engine = pending.engine

        def twin() -> Record | None:
            with engine.lock:
                markers = (it for it in _unclaimed(self._outer, self._label) if it.name in engine.history.parents)
                return next(itertools.filterfalse(engine.history.may_skip, markers), None)

        await pending.await_other_tasks(twin)
        if (record := twin()) is not None:
            engine.stop(
                f"{self.name} has another input than {record.name}, which the function has not begun again. Concurrent "
                "runs are recognized by their input, with the texts and ids of their context. Keep those the same, or give "
                "each run a `with branch(key)`",
                record.name,
                "mismatch",
            )
        self._is_new = False

    # Operations

    def _place(self) -> Scope:
        """The innermost scope of this run around the caller."""
        scope = current_scope.get(self._scope)
        is_inside = scope.engine is self._scope.engine and scope.names.path.startswith(self._scope.names.path)
        return scope if is_inside and not scope.frame.is_over else self._scope

    def _create(self, create: Callable[[], Operation[T]]) -> Operation[T]:
        scope = self._place()
        with entering(scope._replace(is_managed=True)):
            operation = create()
        operation._pin(scope, self._reaction if scope.frame is self._scope.frame else None)
        return operation

    def _operation(
        self, span: dict[str, Any], key: Key | None, arguments: Any, perform: Callable[[Pending], Awaitable[T]]
    ) -> Operation[T]:
        async def checked(pending: Pending) -> T:
            if self._is_new and self._outer.frame.step is None:
                await self._require_no_twin(pending)
            return await perform(pending)

        name = span["name"]
        request = Request("step", f"step({name})")
        if arguments is not None and span["type"] != "model":
            request.preview = preview(name, [canonical(arguments, False)])
        describe_span(request, **{"agent": self.agent} | span)
        return self._create(lambda: Operation(request, name, key, checked))

    def step(
        self,
        type: SpanType,
        name: str,
        body: Callable[[Span], Any],
        *,
        key: Key | None = None,
        agent: str | None = None,
        to: str | None = None,
        model: str | None = None,
        arguments: Any = None,
        context: Any = None,
        variables: Mapping[str, Any] | None = None,
        retry: Retry | None = None,
        is_handled: Predicate | None = None,
        is_pause: Predicate | None = None,
    ) -> Operation[Any]:
        """Records the plain value that a plain or async function returns. Raises `StepFailed`.

        Args:
            arguments: For the preview, and for the idempotency key of a tool.
            context: The run's context object, whose changes a replay restores.
            variables: Further such objects, by label.
            retry: By default a model call has `Retry()`, because it changes nothing. Any other step has one try.
            is_handled: True for an exception that the framework handles, and that therefore gets no further try.
            is_pause: True for an exception that passes through unchanged. The next step of this name continues this one.
        """
        states = self.states(present(**{"": context}) | dict(variables or {}), self._states)
        retry = retry or (Retry() if type == "model" else None)
        call = self._call(type, name, arguments)
        work = Work(self._task, body, inspect.iscoroutinefunction(body), states, retry, is_handled, is_pause, call)
        span = present(type=type, name=name, agent=agent, to=to, model=model)
        return self._operation(span, key, arguments, lambda it: FrameworkStep(it, work, self._steps).run())

    def bookkeeping(
        self,
        name: str,
        body: Callable[[Span], Any],
        *,
        key: Key | None = None,
        retry: Retry | None = None,
        is_handled: Predicate | None = None,
    ) -> Operation[Any]:
        """Like `step`, for this package's own requests to the cluster."""
        work = Work(self._task, body, inspect.iscoroutinefunction(body), {}, retry or Retry(), is_handled)
        span = {"type": "internal", "name": name}
        return self._operation(span, key, None, lambda it: Bookkeeping(it, work, self._steps).run())

    def _call(self, type: SpanType, name: str, arguments: Any) -> tuple[str, str] | None:
        return (self.name, digest([name, canonical(arguments, False)])) if type == "tool" else None

    def variables(self, *tools: Any) -> dict[str, Any]:
        """Those of the function that the code of tools, nodes or other callbacks can change."""
        return held_variables(tools, self._place())

    def states(self, roots: Mapping[str, Any], known: dict[int, State]) -> dict[str, State]:
        """Parallel steps that use the same `known` share the baseline of a root."""
        engine = self._scope.engine
        with engine.lock:
            return {label: known.setdefault(id(it), State(it, engine.settings)) for label, it in roots.items()}

    def try_step(
        self,
        type: SpanType,
        name: str,
        body: Callable[[Span], Any],
        *,
        key: Key,
        arguments: Any,
        states: Mapping[str, State],
        is_pause: Predicate,
    ) -> Operation[Any]:
        """Like `step`, for a `SingleTry`."""
        call = self._call(type, name, arguments)
        work = Work(self._task, body, inspect.iscoroutinefunction(body), states, None, lambda _: True, is_pause, call)
        return self._operation({"type": type, "name": name}, key, arguments, lambda it: SingleTry(it, work, set()).run())

    def recorded(self, scope: Scope, name: str, key: Key) -> Any:
        """The value of a completed `open_step`, or None. Unlike that operation, it does not wait for its turn."""
        record = scope.engine.history.records.get(f"{scope.names.path}{escape(name)}:{escape(str(key))}#1")
        is_completed = record is not None and record.status == "completed"
        return unpack(results.decode(record.entry["value"], record.metadata, Any)) if record and is_completed else None

    def skip_paused(self, name: str, key: Key | None) -> None:
        """Lets other operations begin before a replay has come back to a paused step."""
        names, label = self._place().names, escape(name) + ("" if key is None else f":{escape(str(key))}")
        with self._scope.engine.lock:
            self._scope.engine.history.reach(names.path, f"{names.path}{label}#{names.counts.get(label, 0) + 1}")

    def watch(self, root: Any) -> None:
        """Tracks an object between steps too, so that a paused step's outcome includes its earlier changes."""
        with self._scope.engine.lock:
            self.states({"": root}, self._states)[""].watch(self)

    def open_step(
        self, type: SpanType, name: str, *, key: Key | None = None, agent: str | None = None, model: str | None = None
    ) -> Operation[OpenStep]:
        span = present(type=type, name=name, agent=agent, model=model)
        return self._operation(span, key, None, lambda it: OpenStep(it, self._task).begin())

    def approve(
        self,
        tool: str,
        arguments: Any,
        *,
        key: Key | None = None,
        agent: str | None = None,
        by: Sequence[str] | None = None,
        timeout: Duration | None = None,
    ) -> Operation[waits.Decision]:
        question = {"agent": agent or self.agent, "tool": tool, "arguments": arguments}
        return self._create(lambda: waits.approve(question, by=by, timeout=timeout, key=key))

    def ask(
        self, content: Any, *, key: Key | None = None, name: str = "interrupt", timeout: Duration | None = None
    ) -> Operation[Any]:
        return self._create(lambda: waits.ask(content, timeout=timeout, name=name, key=key))

    @contextlib.contextmanager
    def scope(self, name: str, key: Key | None = None) -> Iterator[str]:
        """Gives code that runs outside steps a scope, so that its operations need no keys. Yields its name."""
        outer = self._place()
        names = Names(f"{outer._replace(is_managed=True).next_name(name, key)}/", outer.names, True)
        names.is_vacant = True
        with entering(outer._replace(names=names)):
            yield names.path[:-1]

    def note_call(self, scope: str, outcome: Outcome, tool: str, arguments: Any, agent: str) -> None:
        """Shows a scope as a tool call. A replay does not depend on this marker."""
        engine, request = self._scope.engine, Request("marker", scope)
        describe_span(request, type="tool", name=tool, agent=agent, outcome=outcome)
        entry = {
            "name": scope,
            "kind": "marker",
            "status": "completed",
            "metadata": request.annotations | {"optional": True},
        }
        shown = preview(tool, [canonical(arguments, False)])
        with engine.lock:
            if engine.ending is None and scope not in engine.history.records:
                engine.writer.defer(entry | {"preview": shown})

    def close_paused_steps(self) -> None:
        """Shows them as deferred, because another run continues their work. One that a fork reaches runs again."""
        engine = self._scope.engine
        with engine.lock:
            for record in engine.history.records.values():
                known, is_own = record.metadata, record.name.startswith(f"{self.name}/")
                is_idle = record.status == "open" and "tries" in known and "running" not in known
                if is_own and is_idle and known.get("span", {}).get("type") not in (None, "model"):
                    metadata = known | {
                        "span": known["span"] | {"outcome": "deferred"},
                        "optional": True,
                        "was_paused": True,
                    }
                    engine.writer.defer({"name": record.name, "kind": "step", "status": "completed", "metadata": metadata})

    def note_denial(self, tool: str, arguments: Any, key: Key, agent: str) -> None:
        with self.scope(f"{tool}.denied", key) as scope:
            self.note_call(scope, "denied", tool, arguments, agent)

    def begin_turn(self, log: ConversationLog) -> Operation[Position]:
        """Waits until no other task has a turn in the conversation, and returns the log's position at that time."""

        async def acquire(_: Span) -> Position:
            return await log.begin_turn()

        log.run_id = self.id
        return self.bookkeeping(
            "turn",
            acquire if running_loop() else lambda span: block(acquire(span)),
            retry=_TURN_RETRY,
            is_handled=lambda error: not isinstance(error, ConversationBusy | ClusterUnreachable | Unavailable),
        )

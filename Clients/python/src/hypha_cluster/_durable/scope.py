"""The place in a function at which an operation is created. It gives the operation its name."""

from __future__ import annotations

import contextvars
import functools
import gc
import hashlib
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Protocol
from uuid import UUID

from .._values import truncate
from ..errors import Cancelled
from .activity import Activity, State
from .engine import Engine, Region
from .failures import Origin, causes, origin_of, release_variables
from .history import History, Record, has_key
from .interface import Entry
from .owners import Trail
from .sequencer import SLICE
from .siblings import Exit, Siblings, exits_of, unhandled_siblings
from .signals import Signal, current_owner, settle
from .stacks import is_called_by_framework
from .threads import ThreadSlots

Key = str | int | UUID

_ESCAPES = str.maketrans({character: f"%{ord(character):02X}" for character in "%/#:"})
#: A longer name or key is shortened, because a whole path has at most 1,024 bytes.
_MAX_LABEL_BYTES = 80
#: How long the thread of a cancelled step has to end before that step could run again, in seconds.
THREAD_GRACE = 30.0
#: The attribute of an exception that has, by frame, the indexes of the reactions that began while it was propagating.
_HANDLED_IN = "_hypha_handled_in"
#: Tasks and threads that are nested more deeply count as their ancestor at this level.
_MAX_ANCESTRY = 16


@functools.lru_cache(maxsize=1024)
def escape(text: str) -> str:
    escaped = text.translate(_ESCAPES)
    if truncate(escaped, _MAX_LABEL_BYTES) == escaped:
        return escaped
    digest = hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:24]
    return f"{truncate(escaped, _MAX_LABEL_BYTES - 25)}~{digest}"


class Names:
    """Counts the operations of one sequential piece of code."""

    #: The first task or thread that creates an operation without a key becomes its owner.
    is_vacant = False

    def __init__(self, path: str, parent: Names | None, is_foreign: bool) -> None:
        #: Empty, or ending in a slash.
        self.path = path
        self.parent = parent
        #: It runs in a task or thread of the application's own, so its parent continues meanwhile.
        self.is_foreign = is_foreign
        self.owner = current_owner()
        self.counts: dict[str, int] = {}
        self.key_owners: dict[str, object] = {}
        #: The number of operations that it has tried after its eviction.
        self.refusals = 0
        #: The path of the innermost run of a framework's agent around it.
        self.run_path: str | None = parent.run_path if parent else None
        #: A replay may skip its operations.
        self.is_optional: bool = parent.is_optional if parent else False
        #: By label, the recorded runs of agents that have not begun again.
        self.markers: dict[str, list[Record]] = {}

    def count(self, label: str) -> str:
        """Returns the next full name with this label."""
        self.counts[label] = self.counts.get(label, 0) + 1
        return f"{self.path}{label}#{self.counts[label]}"


class CancelledStep(Protocol):
    def is_running(self) -> bool: ...

    def late_result(self) -> Entry | None:
        """The outcome, if it has completed despite its cancellation."""


@dataclass
class Reaction:
    """An operation that was created after an exception, and so may be cleanup."""

    name: str
    has_effect: bool
    #: Its scope, and its task or thread.
    path: str
    trail: object
    ancestry: tuple[object, ...]
    failure: Origin | None = None

    def follows(self, earlier: Reaction) -> bool:
        """False for concurrent branches."""
        if any(own is not other for own, other in zip(self.ancestry, earlier.ancestry, strict=False)):
            return False
        return self.trail is earlier.trail or self.path.startswith(earlier.path) or earlier.path.startswith(self.path)


class Frame:
    """The function, or one try of a step: code that succeeds or fails as a whole."""

    has_operations = is_over = False
    #: For a step: is called before it receives its idempotency key.
    on_key_use: Callable[[Frame], None]
    #: It has read the checkpoint of an earlier attempt.
    may_skip = False
    #: The number of its operations that were not cleanup.
    progress = 0
    #: Grows whenever its own code continues, and so may change what its running steps watch.
    resumptions = 0
    #: The number of its requests to the model gateway.
    gateway_calls = 0

    def __init__(
        self, history: History, step: tuple[str, int] | None, parent: Frame | None, region: Region, signal: Signal
    ) -> None:
        self._history = history
        #: The step's name and the number of the try.
        self.step = step
        self.parent, self.region, self.signal = parent, region, signal
        #: The exception that the code around it is handling.
        self.outer_exception = sys.exc_info()[1]
        #: The kinds of the operations that were abandoned since the last ordinary one, by name. If the frame fails now,
        #: that failure has caused it, as in a task group or after a timeout. So they have to run again in the next try.
        self.interrupted: dict[str, str] = {}
        #: The steps among those for which the cancellation may have come too late.
        self.cancelled_steps: dict[str, CancelledStep] = {}
        self.has_cleaned_up_interruption = False
        #: Keeps the closers of its async generators alive.
        self.closers: dict[int, object] = {}
        #: All its operations since the first one that followed an exception.
        self._reactions: list[Reaction] = []
        self._identity = object()

    def outwards(self) -> Iterator[Frame]:
        frame: Frame | None = self
        while frame is not None:
            yield frame
            frame = frame.parent

    def note(self, reaction: Reaction, errors: list[BaseException]) -> None:
        """Notes a new operation, and the exceptions that its code knows of."""
        if not errors and not self._reactions and self.parent is None:
            return
        for frame in self.outwards():
            for cause in (it for error in errors for it in causes(error, self.outer_exception)):
                frame._direct_reactions(cause).append(len(frame._reactions))
            if errors or frame._reactions:
                frame._reactions.append(reaction)

    def _direct_reactions(self, error: BaseException) -> list[int]:
        indexes: list[int] = vars(error).setdefault(_HANDLED_IN, {}).setdefault(self._identity, [])
        return indexes

    def link(self, error: BaseException, siblings: Siblings) -> Exit:
        """Makes a retry of this exception cover the failures of a group."""
        reactions, direct = self._reactions, self._direct_reactions(error)
        before = len(direct)

        def is_handled() -> bool:
            return any(reactions[index].has_effect for index in direct[before:])

        inner = exits_of(causes(error, self.outer_exception))
        link = Exit(self._identity, siblings, self._own_retried_operations(error), inner, is_handled)
        link.attach(error)
        return link

    def has_cleaned_up(self, error: BaseException) -> bool:
        """Whether an operation has begun because of this exception."""
        return self.has_cleaned_up_interruption or any(
            self._direct_reactions(it) or ((origin := origin_of(it)) and origin.cleaned_up)
            for it in causes(error, self.outer_exception)
        )

    def retried_operations(self, error: BaseException) -> list[str] | None:
        """The operations that Retry has to remove, or None if earlier ones may have been undone."""
        if (names := self._own_retried_operations(error)) is None:
            return None
        for sibling in unhandled_siblings(exits_of(causes(error, self.outer_exception)), self._identity):
            if sibling.operations is None:
                return None
            names += sibling.operations
        return list(dict.fromkeys(names))

    def caught_operations(self, errors: list[BaseException]) -> list[str]:
        """The same for exceptions that were caught. Those that have led to cleanup stay failed."""
        groups = [self._own_retried_operations(it) for it in errors]
        groups += [it.operations for it in unhandled_siblings(exits_of(errors), self._identity)]
        return list(dict.fromkeys(name for names in groups for name in names or ()))

    def _own_retried_operations(self, error: BaseException) -> list[str] | None:
        chain = list(causes(error, self.outer_exception))
        if self.has_cleaned_up_interruption or any(it.cleaned_up for it in map(origin_of, chain) if it):
            return None
        names = self.failed_operations(error)
        is_interrupted = self.interrupted or any(isinstance(it, Cancelled) for it in chain)
        reactions = list(self._reactions_to(chain))
        for reaction in reactions:
            if not reaction.has_effect:
                names.append(reaction.name)
            elif reaction.failure is None or reaction.failure.cleaned_up or is_interrupted:
                return self.forced_operations(error) if not is_interrupted and self._had_nothing_to_undo(reactions) else None
            else:
                # A failed refund may have had its effect. So Retry continues there, and keeps the failure before it.
                names = list(reaction.failure.operations)
        return names

    def _had_nothing_to_undo(self, reactions: list[Reaction]) -> bool:
        own = set(self._history.names_within({it.name for it in reactions}))
        others = (it for it in list(self._history.records.values()) if it.name not in own)
        return self._history.restart is None and not any(it.may_have_effect for it in others)

    def forced_operations(self, error: BaseException) -> list[str]:
        """The failed operations and all those of their handlers, whatever they have undone."""
        reactions = {it.name for it in self._reactions_to(list(causes(error, self.outer_exception)))}
        return list(dict.fromkeys(self.failed_operations(error) + self._history.names_within(reactions)))

    def effectless_reactions(self, error: BaseException) -> list[str] | None:
        """The operations that have begun because of this exception, or None if any may have undone something."""
        reactions = list(self._reactions_to(list(causes(error, self.outer_exception))))
        if self._own_retried_operations(error) is None or any(it.has_effect for it in reactions):
            return None
        return [it.name for it in reactions]

    def _reactions_to(self, errors: list[BaseException]) -> Iterator[Reaction]:
        direct = {index for it in errors for index in self._direct_reactions(it)}
        earlier: list[Reaction] = []
        for index in range(min(direct), len(self._reactions)) if direct else ():
            reaction = self._reactions[index]
            if index in direct or any(map(reaction.follows, earlier)):
                earlier.append(reaction)
                yield reaction

    def failed_operations(self, error: BaseException) -> list[str]:
        origins = filter(None, map(origin_of, causes(error, self.outer_exception)))
        return list(dict.fromkeys(name for origin in origins for name in origin.operations))


class Scope(NamedTuple):
    engine: Engine
    names: Names
    frame: Frame
    activity: Activity
    #: The operations that were created here and have not started: their descriptions, by name.
    unawaited: dict[str, str]
    #: From the outermost.
    regions: tuple[Region, ...]
    threads: ThreadSlots
    #: How many of those lie outside of the innermost shield.
    shielded_regions: int = 0
    is_cleanup: bool = False
    #: An integration is creating an operation. Its name is deterministic, and the framework's exceptions are not its cause.
    is_managed: bool = False

    @property
    def is_shielded(self) -> bool:
        return self.shielded_regions > 0

    @property
    def exposed_regions(self) -> tuple[Region, ...]:
        return self.regions[self.shielded_regions :]

    @property
    def is_lost(self) -> bool:
        return any(region.is_lost for region in self.exposed_regions)

    @property
    def is_detached(self) -> bool:
        return len(self.regions) > 1 and any(region.is_detached for region in self.regions)

    def shielded(self) -> Scope:
        return self._replace(shielded_regions=len(self.regions))

    def handled_exception(self, trail: Trail) -> BaseException | None:
        """The exception that the calling code is handling in this frame, or for which its task or thread was started."""
        if (error := sys.exc_info()[1]) is not None and error is not self.frame.outer_exception:
            return error
        return trail.handled if trail.place is self.frame else None

    def inheritance(self) -> Trail:
        """The trail for a task or thread that the calling code starts."""
        trail = self.engine.owners.trail()
        failures = list(trail.known_failures())
        new = Trail(
            self.handled_exception(trail),
            self.frame,
            failures,
            dropped_at=trail.dropped_at,
            ancestry=(*trail.ancestry, object())[:_MAX_ANCESTRY],
            siblings=trail.children,
            is_retried=trail.is_retried,
        )
        if is_called_by_framework():
            new.is_started_by_framework = True
            new.principal = id(self.names.owner) if current_owner() is self.names.owner else trail.principal
        return new

    def note_exit(self, error: BaseException, siblings: Siblings) -> None:
        """Notes the exception that has ended a task, thread or branch of this scope."""
        if isinstance(error, Exception) and self.frame.has_operations:
            with self.engine.lock:
                siblings.exits[self.frame.link(error, siblings)] = None

    def next_name(self, name: str, key: Key | None) -> str:
        if not isinstance(name, str) or not name:
            raise TypeError(f"name: expected a text, found {name!r}")
        if key is not None and not isinstance(key, Key):
            raise TypeError(f"key: expected a text, a whole number or a UUID, found {type(key).__name__}")
        label = escape(name) if key is None else f"{escape(name)}:{escape(str(key))}"
        with self.engine.lock:
            if self.engine.ending is None and not self.is_detached and not self.is_managed:
                self._check_owner(label)
            full = self.names.count(label)
            self.engine.history.reach(self.names.path, full)
            self.frame.has_operations = True
        return full

    def _check_owner(self, label: str) -> None:
        owner = current_owner()
        if self.frame.is_over and self.frame.step is not None:
            self.engine.stop(f"{label} comes from a task that has outlived the step {self.frame.step[0]}; await that task")
        if not has_key(label) and self.names.is_vacant:
            self.names.owner, self.names.is_vacant = owner, False
        if not has_key(label) and owner is not self.names.owner:
            self.engine.stop(
                f"{label} runs in a concurrent task or thread, where a replay could give it another operation's outcome; "
                "give it a key= of its own, put the code into `with branch(key)`, or use gather or race from hypha_cluster"
            )
        if has_key(label) and owner is not self.names.key_owners.setdefault(label, owner):
            self.engine.stop(f"two tasks or threads share the key of {label}; give each a key or a branch of its own")

    def obstacle(
        self, is_foreign: bool, *, certain: bool, may_follow: Callable[[Record], bool] = lambda _: False
    ) -> str | None:
        """The path of this scope or of one around it, if an earlier run has come further there.

        That is `certain` if only this code could have reached the recorded operation. Otherwise a concurrent task may
        still do so, and the record counts only if other code has written it, unless it `may_follow` the caller.
        """
        history = self.engine.history
        names: Names | None = self.names
        with self.engine.lock:
            while names is not None and history.unreached:
                for name, record in history.unreached.get(names.path, {}).items():
                    if not (is_foreign or has_key(name)):
                        return names.path
                    if not certain and history.is_of_other_code(record) and not may_follow(record):
                        return names.path
                is_foreign, names = is_foreign or names.is_foreign, names.parent
        return None

    async def require_awaited(self) -> None:
        if self.unawaited:
            # It may have been given to a task that has not begun.
            await settle()
        for name, description in list(self.unawaited.items()):
            self.engine.stop(
                f"the function has returned without awaiting {description}; await it, or call .result() in a plain function",
                name,
            )

    async def await_generators(self) -> None:
        """Waits for the cleanup of the async generators that were dropped in the innermost region."""
        if closing := self.regions[-1].closing:
            await settle()
            await self.outlast(lambda: bool(closing))

    async def wind_down(self, error: BaseException | None) -> None:
        """Ends a frame whose own tasks still have operations. Steps and calls finish, and waits are abandoned."""
        engine, frame = self.engine, self.frame
        if frame.has_operations and engine.is_concurrent:
            await settle()
        await self._await_unwinding(error)
        while frame.region.operations and engine.ending is None and not self.is_detached:
            with engine.lock:
                is_idle = self.activity.state is State.WAITING or not self.activity.has_busy_children
                is_needed = isinstance(error, Cancelled) or any(it.must_finish for it in frame.region.operations)
                if is_idle and not is_needed and not frame.region.is_lost:
                    frame.region.lose()
            await frame.signal.wait()
            await settle()
            await self._await_unwinding(error)

    async def _await_unwinding(self, error: BaseException | None) -> None:
        await self.await_generators()
        if error is None or not self.frame.has_operations or not self.engine.is_concurrent:
            return
        # The failure of the last operation may not have left its task or thread yet.
        region, starts = self.frame.region, None
        while not region.operations and starts != region.starts and self.engine.ending is None:
            starts = region.starts
            await self.outlast(lambda: not region.operations and self.engine.owners.has_failing_work(self.frame))
            await settle()

    async def outlast(self, is_running: Callable[[], bool]) -> bool:
        """Waits for code that cannot be cancelled, and returns whether it has ended."""
        for _ in range(int(THREAD_GRACE / SLICE)):
            if not is_running() or self.engine.is_evicted:
                break
            await Signal().wait(SLICE)
        return not is_running()

    async def reset_interrupted(self) -> bool:
        """Lets the next try of a failed frame run the operations that the failure has cancelled.

        A step that has completed nevertheless keeps its result. One that still runs stays abandoned, and this returns false.
        """
        engine, frame = self.engine, self.frame
        steps = {name: it for name, it in frame.cancelled_steps.items() if name in frame.interrupted}
        have_ended = await self.outlast(lambda: any(it.is_running() for it in steps.values()))
        with engine.lock:
            for name, kind in list(frame.interrupted.items()):
                for outer in frame.outwards():
                    outer.interrupted.pop(name, None)
                if name not in steps or not steps[name].is_running():
                    engine.writer.defer({"name": name, "kind": kind, "status": "reset"})
                    if name in steps and (result := steps[name].late_result()):
                        engine.writer.defer(result)
            if steps:
                engine.writer.flush()
        return have_ended


current_scope: contextvars.ContextVar[Scope] = contextvars.ContextVar("hypha_cluster.scope")


class entering:
    """Makes a scope the current one inside a `with` block."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    def __enter__(self) -> None:
        self._token = current_scope.set(self._scope)

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if error is not None and self._scope.frame.has_operations:
            release_variables(error, self._scope.frame.outer_exception)
        current_scope.reset(self._token)


_starters: weakref.WeakKeyDictionary[threading.Thread, weakref.ref[Engine]] = weakref.WeakKeyDictionary()


def watch_thread(thread: threading.Thread) -> None:
    """Notes that the calling code starts a thread. Those of pools and other daemons may idle forever."""
    target = getattr(thread, "_target", None)
    if (scope := current_scope.get(None)) is None or getattr(target, "__module__", None) == "concurrent.futures.thread":
        return
    _starters[thread] = weakref.ref(scope.engine)
    if not thread.daemon or isinstance(getattr(target, "__self__", None), contextvars.Context):
        scope.engine.owners.add(thread, scope.frame, scope.inheritance())


class _Collector:
    """The garbage collector runs `finally` blocks in the context of whichever function it has interrupted."""

    thread: int | None = None

    def __call__(self, phase: str, _: object) -> None:
        self.thread = threading.get_ident() if phase == "start" else None


gc.callbacks.append(_collector := _Collector())


def require_scope(description: str) -> Scope:
    if _collector.thread == threading.get_ident():
        raise RuntimeError(f"{description} cannot run in the garbage collector; use contextlib.closing for its generator")
    if (scope := current_scope.get(None)) is None:
        if (starter := _starters.get(threading.current_thread())) and (engine := starter()) and engine.ending is None:
            engine.stop(
                f"{description} runs in a thread without the function's context; use gather from hypha_cluster, or start "
                "the thread through contextvars.copy_context().run and give its operations a key="
            )
        raise RuntimeError(
            f"only the function of a @workflow or an @agent can use {description}; elsewhere, use client.execute. "
            "A thread that the function starts needs contextvars.copy_context().run, and a key= for its operations"
        )
    return scope


def current_step() -> tuple[str, int] | None:
    """The name of the innermost running step, and the number of its try."""
    return None if (scope := current_scope.get(None)) is None else scope.frame.step


def is_replaying() -> bool:
    """Whether the calling code has run before, or is unwinding after an eviction. It should then publish nothing."""
    if (scope := current_scope.get(None)) is None or scope.frame.step is not None:
        return False
    return bool(scope.engine.history.unreplayed) or (scope.engine.is_evicted and scope.frame.has_operations)

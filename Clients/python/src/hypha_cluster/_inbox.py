"""Direct messages under leases (docs/reference/agents.md, "Leases")."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal, TypeAlias

from ._base_client import polls
from ._loading import Loader
from ._loop import submit
from ._packing import MAX_VALUE_BYTES
from ._transport import POLL, RESPONSE_TIMEOUT, Transport, logger
from ._values import Duration, present, random_id, segment
from .errors import APIError, ClusterUnreachable, EventsMissed, NoMajority
from .models import Message

#: A lease lasts 30 seconds, so several renewals may fail.
_RENEWAL_INTERVAL = 6.0
#: The longest that closing retries. After that, the messages are offered again.
_CLOSING_TIME = 10.0

#: The code that works on a batch. Threads and asyncio tasks that share a client do not acknowledge each other's messages.
Caller: TypeAlias = "threading.Thread | asyncio.Task[Any]"


class Messages(list[Message]):
    """A list that notes how far a loop over it has come, so that the rest can return to the mailbox."""

    #: The identities of the messages that no loop has finished; None until the first loop.
    unfinished: set[int] | None = None
    running_loops = 0
    #: Set for the result of an asyncio task that only receives, until the application looks at it.
    on_first_read: Callable[[], None] | None = None

    def _note_read(self) -> None:
        if (notify := self.on_first_read) is not None:
            self.on_first_read = None
            notify()

    def __len__(self) -> int:
        self._note_read()
        return super().__len__()

    def __getitem__(self, index: Any) -> Any:
        self._note_read()
        return super().__getitem__(index)

    def __iter__(self) -> Iterator[Message]:
        self._note_read()
        if self.unfinished is None:
            self.unfinished = {id(message) for message in super().__iter__()}
        self.running_loops += 1
        message = None
        try:
            for message in super().__iter__():
                yield message
                self.unfinished.discard(id(message))
        finally:
            self.running_loops -= 1
            # The loop may have been left in the middle, as with `break`.
            if not _is_being_cancelled():
                self.unfinished.discard(id(message))

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (self.copy(),)


@dataclass(eq=False)
class Batch:
    """The messages of one `receive`. They are `held` from the moment that the application has them."""

    caller: Caller
    lease: str = field(default_factory=random_id)
    state: Literal["coming", "held", "done", "returned"] = "coming"
    #: The mailbox, once a request may have leased messages from it.
    path: str | None = None
    messages: Messages = field(default_factory=Messages)
    #: By the identity of their messages.
    stamps: dict[int, str] = field(default_factory=dict)
    renewals: asyncio.Future[None] | None = None

    def finish(self) -> None:
        """Marks it as done, except for the messages that a loop has not finished."""
        for identity in list(self.messages.unfinished or ()):
            self.stamps.pop(identity, None)
        self.state = "done" if self.messages.on_first_read is None else "returned"


class Inbox:
    """The unsettled batches of a client.

    Their states change in the caller's thread, so that no cancellation falls between a change and the return of the
    messages. The coroutines run on the I/O loop, so that leases are renewed while the application blocks its own.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._batches: list[Batch] = []
        #: A batch must have returned to the mailbox before the next one is leased, or the order would change.
        self._settling = asyncio.Lock()
        self._watched: weakref.WeakSet[Caller] = weakref.WeakSet()

    @property
    def is_empty(self) -> bool:
        return not self._batches

    def begin(self, caller: Caller) -> Batch:
        for earlier in self._held_for(caller):
            if not earlier.messages.running_loops:
                earlier.finish()
        self._batches.append(batch := Batch(caller))
        return batch

    def finish(self, caller: Caller) -> None:
        """A running loop continues with the rest of its messages, so those must not return to the mailbox."""
        for batch in self._held_for(caller):
            if batch.messages.running_loops:
                batch.state = "done"
            else:
                batch.finish()

    def _held_for(self, caller: Caller) -> list[Batch]:
        """The batches of a caller, and those of callers that have ended well."""
        return [it for it in list(self._batches) if it.state == "held" and (it.caller is caller or _has_returned(it.caller))]

    def hand_over(self, batch: Batch, *, is_result_of_task: bool = False) -> list[Message]:
        if not batch.messages:
            with contextlib.suppress(ValueError):
                self._batches.remove(batch)
        elif batch.state == "coming":
            batch.state = "held"
            self._watch(batch.caller)
            if is_result_of_task:
                batch.messages.on_first_read = lambda: self._pass_on(batch)
        return batch.messages

    def _pass_on(self, batch: Batch) -> None:
        """The code that reads the messages is the one whose failure counts, as with `wait_for(receive())`."""
        try:
            batch.caller = current_caller()
        except RuntimeError:
            batch.caller = threading.current_thread()
        self._watch(batch.caller)

    def abandon(self, batch: Batch) -> None:
        batch.state = "returned"
        submit(self.try_to_settle(retry_timeout=0))

    def end(self, *, has_failed: bool, closer: Caller | None) -> None:
        """Decides about all batches, because a caller closes the client. Without `closer`, the client's task has ended."""
        for batch in list(self._batches):
            if batch.state != "held":
                continue
            may_be_working = closer not in (None, batch.caller) and not _has_returned(batch.caller)
            if has_failed or _has_failed(batch.caller) or (may_be_working and batch.messages.unfinished is None):
                batch.state = "returned"
            else:
                batch.finish()

    def _watch(self, caller: Caller) -> None:
        if caller in self._watched:
            return
        self._watched.add(caller)
        if isinstance(caller, asyncio.Task):
            caller.add_done_callback(self._note_end)
        elif caller is not threading.main_thread():
            _ThreadFailures.watch()

    def _note_end(self, task: asyncio.Task[Any]) -> None:
        for batch in list(self._batches):
            if batch.caller is task and batch.state == "held" and _has_failed(task):
                # Reading the exception keeps asyncio from logging it.
                if not task.cancelled():
                    logger.error("a task has failed, so its messages return to the mailbox", exc_info=task.exception())
                self.abandon(batch)

    # On the I/O loop

    async def fill(self, batch: Batch, agent: str, wait: Duration, limit: int | None) -> None:
        await self.settle()
        batch.path = f"/api/bus/mailbox/{segment(agent)}"
        for wait_ms in polls(wait):
            terms = present(lease=batch.lease, max=limit, wait_ms=wait_ms)
            try:
                leased = await self._post(
                    batch, "lease", terms, headers={"Hypha-Ack": "local"}, timeout=POLL + RESPONSE_TIMEOUT
                )
            except NoMajority as error:
                logger.warning("messages wait: %s", error)
                continue
            if leased["dropped"]:
                await self._post(batch, "ack", {"dropped_total": leased["dropped_total"]})
                raise EventsMissed(
                    f"the mailbox of {agent} has dropped {leased['dropped']} messages before they were received"
                )
            if leased["messages"]:
                batch.renewals = asyncio.ensure_future(self._renew(batch))
                await self._load(batch, leased["messages"])
                return

    async def _load(self, batch: Batch, leased: list[dict[str, Any]]) -> None:
        """Loads as many as fit into the memory for one value. Acknowledging those returns the others."""
        size = 0
        for fields in leased:
            if size < MAX_VALUE_BYTES:
                loader = Loader(self._transport)
                batch.messages.append(message := Message.model_validate(await loader.resource(fields)))
                batch.stamps[id(message)] = fields["stamp"]
                size += loader.used_bytes

    async def _renew(self, batch: Batch) -> None:
        while True:
            await asyncio.sleep(_RENEWAL_INTERVAL)
            if batch.state == "held" and _has_failed(batch.caller):
                self.abandon(batch)
            if batch.state not in ("coming", "held"):
                return
            try:
                await self._post(batch, "renew", {"lease": batch.lease}, headers={"Hypha-Ack": "local"})
            except (APIError, ClusterUnreachable) as error:
                logger.warning("cannot renew the lease of %d messages: %s", len(batch.stamps), error)

    async def settle(self, retry_timeout: float | None = None) -> None:
        """Acknowledges the batches that are done, and returns the abandoned ones. After an error, the next call does it."""
        async with self._settling:
            for batch in list(self._batches):
                if batch.state == "held" and _has_failed(batch.caller):
                    batch.state = "returned"
                if batch.state not in ("done", "returned"):
                    continue
                if batch.renewals is not None:
                    batch.renewals.cancel()
                if batch.path is not None:
                    stamps = list(batch.stamps.values()) if batch.state == "done" else []
                    await self._post(batch, "ack", {"lease": batch.lease, "stamps": stamps}, retry_timeout=retry_timeout)
                self._batches.remove(batch)

    async def try_to_settle(self, retry_timeout: float = _CLOSING_TIME) -> None:
        try:
            await self.settle(min(retry_timeout, self._transport.retry_timeout))
        except (APIError, ClusterUnreachable) as error:
            if any(batch.state == "done" for batch in self._batches):
                logger.warning("cannot acknowledge messages, so they may be offered again: %s", error)

    async def _post(self, batch: Batch, action: str, body: dict[str, Any], **options: Any) -> Any:
        return (await self._transport.send("POST", f"{batch.path}/{action}", body, **options)).json()


class _ThreadFailures:
    """Adds to `threading.excepthook`, which is the only way to learn that a thread has died of an exception."""

    threads: ClassVar[weakref.WeakSet[threading.Thread]] = weakref.WeakSet()
    _is_watching = False

    @classmethod
    def watch(cls) -> None:
        previous = threading.excepthook

        def note(failure: threading.ExceptHookArgs) -> None:
            if failure.thread is not None:
                cls.threads.add(failure.thread)
            previous(failure)

        if not cls._is_watching:
            cls._is_watching, threading.excepthook = True, note


def _is_being_cancelled() -> bool:
    """Python 3.10 cannot tell."""
    with contextlib.suppress(RuntimeError, AttributeError):
        task: Any = asyncio.current_task()
        return bool(task.cancelling())
    return False


def _has_failed(caller: Caller) -> bool:
    if caller is threading.main_thread():
        # The handlers of `atexit` run after the interpreter has noted an uncaught exception.
        return not threading.main_thread().is_alive() and hasattr(sys, "last_value")
    if isinstance(caller, threading.Thread):
        return caller in _ThreadFailures.threads
    return caller.done() and (caller.cancelled() or caller.exception() is not None)


def _has_returned(caller: Caller) -> bool:
    has_ended = not caller.is_alive() if isinstance(caller, threading.Thread) else caller.done()
    return has_ended and not _has_failed(caller)


def current_caller() -> Caller:
    return asyncio.current_task() or threading.current_thread()

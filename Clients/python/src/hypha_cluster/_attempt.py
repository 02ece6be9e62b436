"""One attempt at a task, as the cluster sees it: its token, its heartbeats and its reports."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import functools
import math
import threading
import time
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Any

from ._loading import Loader
from ._loop import call_soon, io_loop
from ._transport import Session, Transport, logger
from ._values import convert, files_expected_as_bytes, present, segment, substitute, truncate, weight
from .errors import APIError, Conflict, ExecutionPaused, HyphaError, NotFound
from .models import TaskInfo

MAX_LOG_BYTES = 256 << 10
MAX_UNSENT_OUTPUT_BYTES = 16 << 20
#: A node accepts log messages of up to 64 KiB.
_BATCH_BYTES = 60 << 10
_HEARTBEAT_INTERVAL = 3.0
#: In seconds. A shorter task needs no heartbeat.
_FIRST_HEARTBEAT_DELAY = 1.0
#: A disconnected worker keeps its tasks for this long, whatever their leases. In seconds.
_RECONNECTION_TIME = 10.0
#: The starters of a task pay for this long after its claim has ended. In seconds.
_STARTERS_GRACE = 600.0
_CONFLICT_PAUSES = (0.05, 0.1, 0.2, 0.4, 0.8)


def _clock() -> float:
    """A monotonic clock that continues while the machine sleeps. On macOS and Windows, it has no name of its own."""
    if not hasattr(time, "clock_gettime"):
        return time.monotonic()
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Attempt:
    """It lives on the I/O loop. `log`, `print`, `output`, `is_claimed` and `client_wait` are for any thread.

    A suspension does not count as an attempt, so a cached function keeps this object under its next claim.
    """

    def __init__(self, transport: Transport, session: Session, assignment: dict[str, Any]) -> None:
        self.transport, self.session, self.assignment = transport, session, assignment
        self.is_strict: bool = assignment.get("strict", False)
        self.id: str = assignment["id"]
        #: Differs from that of a deleted task with the same id.
        self.unique_id = f"{self.id}@{assignment['incarnation']}" if assignment.get("incarnation") else self.id
        self.path = f"/api/tasks/{segment(self.id)}"
        #: The fencing token. It rises when another node takes over the task.
        self.token: int = assignment["token"]
        self.cancelled = threading.Event()
        self.has_noticed_cancellation = False
        self.has_started_processes = False
        #: Set when anything happens to which the attempt's job has to react.
        self.changed = asyncio.Event()
        #: The cluster's request to clean up and end. In contrast, `cancelled` stops the function without cleanup.
        self.cancellation: dict[str, Any] | None = assignment.get("cancellation")
        #: How often a worker has disappeared with this task.
        self.losses: int = assignment.get("losses", 0)
        self.waiting_since = 0.0
        #: The number of waits for other work through `task.client`.
        self.client_waits = 0
        #: None until the function has waited under this claim.
        self._announced_waiting: bool | None = None
        self._note_lease(assignment, time.time(), _clock())
        #: Further fields for the report that ends the attempt.
        self.usage: list[dict[str, Any]] = []
        self.parts: list[dict[str, Any]] = []
        self.result_metadata: dict[str, Any] = {}
        #: The `data` of the latest answer's event.
        self.answer: dict[str, Any] = {}
        self._lock = threading.Lock()
        self._outbox: collections.deque[tuple[str, dict[str, Any]]] = collections.deque()
        self._log_bytes = self._output_bytes = 0
        self._unfinished_line = ""
        self._has_lacked_space = False
        #: By step, the latest try that has produced output.
        self._streamed: dict[str, int] = {}
        #: Counts of queued and of sent reports, and the former count after the latest output.
        self._queued = self._sent = self._last_output = 0
        self._has_sent = asyncio.Event()
        self._sender: asyncio.Future[None] | None = None
        self._checkpointing = asyncio.Lock()

    async def load_assignment(self, input_type: Any) -> None:
        """Loads its large values, and the files that the function takes as `bytes`."""
        loader = Loader(self.transport, required=True)
        loaded = await loader.resource(self.assignment)
        files = await convert(lambda input: files_expected_as_bytes(input, input_type), loaded["input"])
        if contents := {id(file): await loader.contents(file) for file in files}:
            loaded["input"] = await convert(
                lambda input: substitute(input, lambda it: contents.get(id(it), it)), loaded["input"]
            )
        self.assignment = loaded

    @functools.cached_property
    def input_size(self) -> int:
        return weight(self.assignment)

    # Changes

    def renew(self, assignment: dict[str, Any]) -> None:
        """Takes the news from a repeated assignment."""
        self.token = max(self.token, assignment["token"])
        self._note_lease(assignment, time.time(), _clock())

    def resume(self, assignment: dict[str, Any]) -> None:
        """Continues under a new claim after a suspension."""
        self.token, self.losses = assignment["token"], assignment.get("losses", 0)
        self._announced_waiting, self._log_bytes, self.waiting_since = None, 0, time.monotonic()
        self._note_lease(assignment, time.time(), _clock())

    def restart(self) -> None:
        """Forgets the state that a replay after the function's `restart` would not have."""
        self.parts, self.result_metadata, self.answer, self._log_bytes = [], {}, {}, 0
        self._streamed.clear()

    def note_cancellation(self, cancellation: dict[str, Any]) -> None:
        if self.cancellation is None:
            self.cancellation = cancellation
            self.changed.set()

    def note_waiting(self, is_waiting: bool) -> None:
        if is_waiting:
            self.waiting_since = time.monotonic()
        self.changed.set()

    @contextlib.contextmanager
    def client_wait(self) -> Iterator[None]:
        def count(change: int) -> None:
            self.client_waits += change
            self.changed.set()

        call_soon(io_loop(), lambda: count(1))
        try:
            yield
        finally:
            call_soon(io_loop(), lambda: count(-1))

    async def wait_for_change(self, timeout: float = math.inf) -> None:
        timer = asyncio.get_running_loop().call_later(timeout, self.changed.set) if timeout < math.inf else None
        await self.changed.wait()
        self.changed.clear()
        if timer is not None:
            timer.cancel()

    # Reports

    async def command(self, verb: str, fields: dict[str, Any]) -> dict[str, Any] | None:
        """Tries a report on the WebSocket, which costs far less than HTTP. After None, send it with `report`."""
        if self.transport.ack not in ("local", "peer"):
            return None
        return await self.session.request({"type": verb, "task": self.id, "token": self.token} | fields)

    async def report(self, verb: str, fields: dict[str, Any], **options: Any) -> Any:
        """Retries a conflict, because the node may not have replicated the claim yet, or a new token may be on its way."""
        pauses = list(_CONFLICT_PAUSES)
        while True:
            body = {"token": self.token} | fields
            try:
                return (
                    await self.transport.send("POST", f"{self.path}/{verb}", body, strict=self.is_strict, **options)
                ).json()
            except (Conflict, NotFound) as error:
                if not pauses or isinstance(error, ExecutionPaused) or self.cancelled.is_set():
                    raise
                await asyncio.sleep(pauses.pop(0))

    async def checkpoint(self, value: Any) -> None:
        """Saves checkpoints in the order of the calls, however long their uploads take."""
        async with self._checkpointing:
            await self.report("checkpoint", {"value": value})

    def is_of(self, task: dict[str, Any]) -> bool:
        """False if this attempt's task was deleted, and another one has its id."""
        return task.get("incarnation") == self.assignment.get("incarnation")

    def is_continued_by(self, assignment: dict[str, Any]) -> bool:
        return self.is_of(assignment) and assignment["attempt"] == self.assignment["attempt"]

    async def has_ended(self, *, if_unknown: bool = False) -> bool:
        """Whether the task is known to need no further work. An unknown task may be deleted, or not replicated yet."""
        try:
            task = (await self.transport.send("GET", self.path)).json()
        except HyphaError as error:
            return if_unknown and isinstance(error, NotFound)
        return not self.is_of(task) or TaskInfo.model_validate(task).has_ended

    # The lease

    def is_claimed(self) -> bool:
        # Unlike the monotonic clock, this one continues while the machine sleeps.
        return time.time() < self._claimed_until

    def has_paying_starters(self) -> bool:
        """False for a client that has outlived its task, which may be deleted by now."""
        return time.time() < self._claimed_until + _STARTERS_GRACE

    def time_to_stop(self) -> float:
        """The seconds until strict or keyed work must stop, because its claim may then pass to another worker."""
        return self._stop_at - _clock()

    def _note_lease(self, grant: dict[str, Any], requested_at: float, requested_on_clock: float) -> None:
        self._stop_at: float = requested_on_clock + grant.get("stop_after_ms", math.inf) / 1000
        self._lease_end = datetime.fromisoformat(grant["lease_expires_at"].replace("Z", "+00:00")).timestamp()
        self._claimed_until = min(self._lease_end, requested_at + _RECONNECTION_TIME)
        if cancellation := grant.get("cancellation"):
            self.note_cancellation(cancellation)

    def _heartbeat_pause(self) -> float:
        """A quarter of the remaining lease. It is clamped, because this machine's clock may differ from the node's."""
        return min(max(min(self._lease_end - time.time(), self.time_to_stop()) / 4, 0.2), _HEARTBEAT_INTERVAL)

    def announce_waiting(self, is_waiting: bool) -> None:
        """Stops or continues the attempt's timeout in the cluster. Later heartbeats repeat this, in case it is lost."""
        if is_waiting != bool(self._announced_waiting):
            self._announced_waiting = is_waiting
            self.session.post({"type": "heartbeat", "task": self.id, "token": self.token, "waiting": is_waiting})

    async def keep_lease(self, on_end: Callable[[], None]) -> None:
        """Sends heartbeats until it is cancelled."""
        # A strict task that is cut off moves only when its lease ends, which the first heartbeat shortens.
        pause = 0.0 if self.is_strict else min(self._heartbeat_pause(), _FIRST_HEARTBEAT_DELAY)
        while True:
            await asyncio.sleep(pause)
            sent_at = time.time(), _clock()
            try:
                response = await self.transport.send(
                    "POST",
                    f"{self.path}/heartbeat",
                    present(token=self.token, waiting=self._announced_waiting),
                    headers={"Hypha-Ack": "local"},
                    timeout=_HEARTBEAT_INTERVAL,
                    retry_timeout=0,
                )
                self._note_lease(response.json(), *sent_at)
                pause = self._heartbeat_pause()
            except Conflict:
                self._claimed_until = 0
                # The claim has ended. Unless the task has too, this attempt's result may still be the first.
                if await self.has_ended():
                    on_end()
                    # Further heartbeats keep the concurrency key until the function has stopped.
                    if not self.assignment.get("confirms_stop"):
                        return
                pause = 1
            except HyphaError:
                pause = min(pause, 0.5)

    # Log lines and output

    def log(self, message: str, level: str, *, is_limited: bool = True) -> None:
        if not message.strip():
            return
        message = truncate(message, _BATCH_BYTES)
        with self._lock:
            if is_limited and self._log_bytes > MAX_LOG_BYTES:
                return
            # A line counts with the size of its event.
            self._log_bytes += len(message.encode()) + 100
            self._enqueue("log", {"level": level, "message": message})
            if is_limited and self._log_bytes > MAX_LOG_BYTES:
                notice = f"the log of this attempt has reached {MAX_LOG_BYTES >> 10} KiB; further lines are dropped"
                self._enqueue("log", {"level": "warn", "message": notice})

    def note_lack_of_space(self, refusal: APIError) -> None:
        """Logs once why a result waits. Meanwhile, the cluster shows the task only as running."""
        if not self._has_lacked_space:
            self._has_lacked_space = True
            logger.warning("task %s: its result waits for space: %s", self.id, refusal.message)
            self.log(f"the result waits for space: {refusal.message}", "warn", is_limited=False)

    def print(self, text: str) -> None:
        """Logs whole lines. Python's `print` writes its arguments, separators and the newline one by one."""
        lines, _, rest = (self._unfinished_line + text).rpartition("\n")
        self._unfinished_line = rest if len(rest) < _BATCH_BYTES // 4 else ""
        self.log(lines if self._unfinished_line == rest else f"{lines}\n{rest}", "info")

    def output(self, piece: Any, step: tuple[str, int] | None) -> None:
        """`step` is the name and the try of the step that has produced the piece."""
        size, origin = weight(piece), {"step": step[0], "try": step[1]} if step else {}
        with self._lock:
            if self._output_bytes > MAX_UNSENT_OUTPUT_BYTES:
                raise HyphaError("16 MiB of output are waiting to be sent; produce it more slowly")
            self._output_bytes += size
            if step and piece != "":
                self._streamed[step[0]] = step[1]
            if not isinstance(piece, str):
                self._enqueue("output", {"data": piece, **origin})
                return
            # A character has up to four bytes.
            for start in range(0, len(piece), _BATCH_BYTES // 4):
                self._enqueue("output", {"text": piece[start : start + _BATCH_BYTES // 4], **origin})

    def supersede_output(self, step: str, number: int, may_repeat: bool) -> None:
        """Ends a try. If it has produced no output but an earlier one may have, an empty chunk replaces that."""
        follows_failure = may_repeat and (number > 1 or self.losses > 0 or self.assignment["attempt"] > 1)
        with self._lock:
            if (streamed := self._streamed.get(step)) != number and (streamed or follows_failure):
                self._enqueue("output", {"text": "", "step": step, "try": number})

    def _enqueue(self, verb: str, fields: dict[str, Any]) -> None:
        self._outbox.append((verb, fields))
        self._queued += 1
        if verb == "output":
            self._last_output = self._queued
        if len(self._outbox) == 1:
            call_soon(io_loop(), self._start_sender)

    def _start_sender(self) -> None:
        if self._outbox and (self._sender is None or self._sender.done()):
            self._sender = asyncio.ensure_future(self._send_outbox())

    async def flush(self) -> None:
        self.print("\n")
        self._start_sender()
        if self._sender is not None:
            await asyncio.shield(self._sender)

    @property
    def has_unsent_output(self) -> bool:
        return self._sent < self._last_output

    async def flush_output(self) -> None:
        """Waits for the output so far. Unlike `flush`, it returns while another step keeps streaming."""
        count = self._last_output
        while self._sent < count:
            self._has_sent.clear()
            await self._has_sent.wait()

    def _next_batch(self) -> tuple[str, dict[str, Any]] | None:
        """Takes the next report, joined with the texts of the same kind that follow it."""
        with self._lock:
            if not self._outbox:
                self._output_bytes = 0
                return None
            verb, fields = self._outbox.popleft()
            key, separator = ("message", "\n") if verb == "log" else ("text", "")
            texts, size = [fields.get(key, "")], len(fields.get(key, "").encode())
            while key in fields and self._outbox and key in (following := self._outbox[0][1]):
                size += len(following[key].encode()) + 1
                if size > _BATCH_BYTES or any(following.get(it) != fields.get(it) for it in ("level", "step", "try")):
                    break
                texts.append(self._outbox.popleft()[1][key])
            batch = fields | {key: separator.join(texts)} if key in fields else fields
            if verb == "output":
                self._output_bytes = max(0, self._output_bytes - weight(batch))
            return verb, batch

    async def _send_outbox(self) -> None:
        while batch := self._next_batch():
            verb, fields = batch
            try:
                # Neither has an id, so a node could not recognize a repetition.
                await self.report(verb, fields, idempotent=False, headers={"Hypha-Ack": "local"})
            except APIError as error:
                if not self.cancelled.is_set():
                    logger.warning("task %s: its %s was refused: %s", self.id, verb, error)
            except (HyphaError, TypeError) as error:
                logger.warning("task %s: a part of its %s may be lost: %s", self.id, verb, error)
            with self._lock:
                self._sent = self._queued - len(self._outbox)
            self._has_sent.set()

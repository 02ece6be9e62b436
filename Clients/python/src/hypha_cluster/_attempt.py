"""One attempt at a task, as the cluster sees it: its token, its heartbeats and its reports."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import threading
import time
from collections.abc import Callable
from datetime import datetime
from typing import Any

from ._loading import Loader
from ._loop import call_soon, io_loop
from ._transport import Transport, logger
from ._values import convert, files_expected_as_bytes, segment, substitute, truncate, weight
from .errors import APIError, Conflict, HyphaError, NotFound
from .models import TaskInfo

MAX_LOG_BYTES = 256 << 10
MAX_UNSENT_OUTPUT_BYTES = 16 << 20
#: A node accepts log messages of up to 64 KiB.
_BATCH_BYTES = 60 << 10
_HEARTBEAT_INTERVAL = 3.0
_CONFLICT_PAUSES = (0.05, 0.1, 0.2, 0.4, 0.8)


def _heartbeat_pause(lease_expires_at: str) -> float:
    """A quarter of the remaining lease. It is clamped, because this machine's clock may differ from the node's."""
    remaining = datetime.fromisoformat(lease_expires_at.replace("Z", "+00:00")).timestamp() - time.time()
    return min(max(remaining / 4, 0.2), _HEARTBEAT_INTERVAL)


class Attempt:
    """Its coroutines run on the I/O loop. The other methods are for any thread."""

    def __init__(self, transport: Transport, assignment: dict[str, Any]) -> None:
        self.transport, self.assignment, self._is_strict = transport, assignment, assignment.get("strict", False)
        self.id: str = assignment["id"]
        self.path = f"/api/tasks/{segment(self.id)}"
        #: The fencing token. It rises when another node takes over the task.
        self.token: int = assignment["token"]
        self.cancelled = threading.Event()
        self.has_noticed_cancellation = False
        self.has_started_processes = False
        #: The worker is shutting down, and waits for this attempt.
        self.is_draining = False
        #: While a workflow is replayed, it logs nothing.
        self.is_muted = False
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
        self._sender: asyncio.Future[None] | None = None
        self._answers: asyncio.Queue[Any] = asyncio.Queue()
        self._answer_ids: set[str] = set()
        self._asking = asyncio.Lock()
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

    async def report(self, verb: str, fields: dict[str, Any], **options: Any) -> Any:
        """Retries a conflict, because the node may not have replicated the claim yet, or a new token may be on its way."""
        pauses = list(_CONFLICT_PAUSES)
        while True:
            body = {"token": self.token} | fields
            try:
                return (
                    await self.transport.send("POST", f"{self.path}/{verb}", body, strict=self._is_strict, **options)
                ).json()
            except (Conflict, NotFound):
                if not pauses or self.cancelled.is_set():
                    raise
                await asyncio.sleep(pauses.pop(0))

    async def checkpoint(self, value: Any) -> None:
        """Saves checkpoints in the order of the calls, however long their uploads take."""
        async with self._checkpointing:
            await self.report("checkpoint", {"value": value})

    def is_of(self, task: dict[str, Any]) -> bool:
        """False if this attempt's task was deleted, and another one has its id."""
        return task.get("incarnation") == self.assignment.get("incarnation")

    async def has_ended(self) -> bool:
        """Whether the task is known to need no further work."""
        with contextlib.suppress(HyphaError):
            task = (await self.transport.send("GET", self.path)).json()
            return not self.is_of(task) or TaskInfo.model_validate(task).has_ended
        return False

    async def keep_lease(self, on_end: Callable[[], None]) -> None:
        """Sends heartbeats until it is cancelled. A task that takes less than a second needs none."""
        pause = min(_heartbeat_pause(self.assignment["lease_expires_at"]), 1)
        while True:
            await asyncio.sleep(pause)
            try:
                response = await self.transport.send(
                    "POST",
                    f"{self.path}/heartbeat",
                    {"token": self.token},
                    headers={"Hypha-Ack": "local"},
                    timeout=_HEARTBEAT_INTERVAL,
                    retry_timeout=0,
                )
                pause = _heartbeat_pause(response.json()["lease_expires_at"])
            except Conflict:
                # The claim has ended. Unless the task has too, this attempt's result may still be the first.
                if await self.has_ended():
                    on_end()
                    # Further heartbeats keep the concurrency key until the function has stopped.
                    if not self.assignment.get("confirms_stop"):
                        return
                pause = 1
            except HyphaError:
                pause = min(pause, 0.5)

    # Questions

    def receive(self, event: dict[str, Any]) -> None:
        """Takes input for the task. A node sends it again after a reconnection."""
        if event["id"] not in self._answer_ids and self._asking.locked():
            self._answer_ids.add(event["id"])
            self._answers.put_nowait(event.get("data"))

    async def ask(self, question: Any, timeout: float | None) -> Any:
        async with self._asking:
            self._answers = asyncio.Queue()
            await self.flush()
            await self.report("ask", {"question": question})
            try:
                answer = await asyncio.wait_for(self._answers.get(), timeout)
            except asyncio.TimeoutError:
                raise TimeoutError(f"the question was not answered within {timeout} seconds") from None
            data = await Loader(self.transport, required=True).value(answer)
            self.answer = data if isinstance(data, dict) else {}
            return self.answer.get("text", self.answer.get("data", data))

    # Log lines and output

    def log(self, message: str, level: str, *, is_limited: bool = True) -> None:
        if self.is_muted or not message.strip():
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

    def print(self, text: str) -> None:
        """Logs whole lines. Python's `print` writes its arguments, separators and the newline one by one."""
        lines, _, rest = (self._unfinished_line + text).rpartition("\n")
        self._unfinished_line = rest if len(rest) < _BATCH_BYTES // 4 else ""
        self.log(lines if self._unfinished_line == rest else f"{lines}\n{rest}", "info")

    def output(self, piece: Any) -> None:
        size = weight(piece)
        with self._lock:
            if self._output_bytes > MAX_UNSENT_OUTPUT_BYTES:
                raise HyphaError("16 MiB of output are waiting to be sent; produce it more slowly")
            self._output_bytes += size
            if not isinstance(piece, str):
                self._enqueue("output", {"data": piece})
                return
            # A character has up to four bytes.
            for start in range(0, len(piece), _BATCH_BYTES // 4):
                self._enqueue("output", {"text": piece[start : start + _BATCH_BYTES // 4]})

    def _enqueue(self, verb: str, fields: dict[str, Any]) -> None:
        self._outbox.append((verb, fields))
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
                if size > _BATCH_BYTES or following.get("level") != fields.get("level"):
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
                # A repeated line does no harm, but repeated output would change the text.
                await self.report(verb, fields, idempotent=verb == "log", headers={"Hypha-Ack": "local"})
            except APIError as error:
                if not self.cancelled.is_set():
                    logger.warning("task %s: its %s was refused: %s", self.id, verb, error)
            except HyphaError as error:
                logger.warning("task %s: a part of its %s may be lost: %s", self.id, verb, error)

"""Checks code against the journal of a stored execution, without a cluster and without effects."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import json
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, Literal, NoReturn, TypeVar

import pydantic

from .. import _attribution
from .._attempt import Attempt
from .._definition import Definition
from .._durable.interface import Bug, Cancellation, Completed, Ending, Entry, Failed, Journal, Settings
from .._durable.memory import MemoryJournal
from .._durable.pending import Pending
from .._durable.run import Run
from .._file import File
from .._invocation import Invocation
from .._journal import RemoteJournal
from .._loading import Loader
from .._loop import block, in_thread
from .._sync import Client
from .._transport import Nodes, Session, Transport
from .._values import Duration, references, seconds, segment
from ..errors import BlobError, NotFound, ReplayDiverged
from ..models import Failure

Out = TypeVar("Out")

#: A larger `File` is kept only as its reference.
_MAX_FILE_BYTES = 16 << 20
#: How long a function must wait before it counts as having reached the end of its journal, in seconds.
_QUIET_TIME = 0.05


class Recording(pydantic.BaseModel):
    """A task and its journal as the HTTP API returns them, with their blobs. It contains the input and all results."""

    model_config = pydantic.ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    task: dict[str, Any]
    entries: list[Entry]
    blobs: dict[str, bytes]

    @staticmethod
    def fetch(client: Client, id: str) -> Recording:
        """Reads an execution of a function, or a task. It may still be running."""
        return block(_fetch(client._async._transport, id))

    @staticmethod
    def load(path: str | os.PathLike[str]) -> Recording:
        return Recording.model_validate_json(Path(path).read_bytes())

    def save(self, path: str | os.PathLike[str]) -> None:
        Path(path).write_text(self.model_dump_json(indent=1) + "\n", encoding="utf-8")


async def _fetch(transport: Transport, id: str) -> Recording:
    async def get(task: str, route: str = "", **query: Any) -> Any:
        return (await transport.send("GET", f"/api/tasks/{segment(task)}{route}", params=query)).json()

    try:
        task = await get(id if ":" in id else f"{id}:run")
    except NotFound:
        task = await get(id)
    pages = [await get(task["id"], "/journal")]
    while pages[-1]["has_more"]:
        pages.append(await get(task["id"], "/journal", after=pages[-1]["head"]))
    entries, blobs = [entry for page in pages for entry in page["entries"]], dict[str, bytes]()
    pending = references([task, entries])
    while pending:
        file = File(reference := pending.pop(), transport)
        if file.digest not in blobs and ("encoding" in reference or (file.size or 0) <= _MAX_FILE_BYTES):
            blobs[file.digest] = await file.aread()
            pending += references(json.loads(blobs[file.digest])) if reference.get("encoding") == "json" else []
    return Recording(task=task, entries=entries, blobs=blobs)


@dataclass(frozen=True)
class Replay(Generic[Out]):
    """The end of a successful replay. It is `unfinished` if the function has come to an operation without an outcome."""

    status: Literal["completed", "failed", "unfinished"]
    output: Out | None = None
    failure: Failure | None = None


class ReplayFailed(AssertionError):
    """The code does not match the journal, has a bug, or fails where the recorded execution has not."""

    def __init__(self, id: str, failure: Failure) -> None:
        super().__init__(f"task {id} cannot be replayed: {failure.message}")
        self.failure = failure


def replay(
    function: Definition[Any, Out], recording: Recording | str | os.PathLike[str], *, timeout: Duration = 60
) -> Replay[Out]:
    """Runs a durable function as far as a recording has outcomes. No step runs, and no call starts. Raises `ReplayFailed`.

    Args:
        recording: A `Recording`, or the path of a saved one.
    """
    if not function.is_durable:
        raise TypeError(f"{function.name} may have effects outside its steps; only a durable function can be replayed")
    stored = recording if isinstance(recording, Recording) else Recording.load(recording)
    if os.environ.get("HYPHA_INSTRUMENT") != "0":
        _attribution.instrument()
    try:
        # In a thread of its own, because the test may be async, and the function may block.
        ending = block(asyncio.wait_for(in_thread(asyncio.run, _run(function, stored)), seconds(timeout)))
    except asyncio.TimeoutError:
        raise TimeoutError(f"{function.name} has neither ended nor reached the end of its journal") from None
    match ending:
        case Completed(value):
            return Replay("completed", function._output(value))
        case Failed(_, error) if error["code"] != "bug" and (_has_failed(stored.task) or _cancellation(stored.task)):
            return Replay("failed", failure=Failure.model_validate(error))
        case Failed(exception, error) | Bug(exception, error):
            raise ReplayFailed(stored.task["id"], Failure.model_validate(error)) from exception
    return Replay("unfinished")


def _has_failed(task: dict[str, Any]) -> bool:
    return bool(task["status"] == "failed")


def _cancellation(task: dict[str, Any]) -> Cancellation | None:
    if not task.get("cleanup"):
        return None
    failure = task.get("failure") or {}
    code = "deadline" if failure.get("code") == "deadline" or task["status"] == "expired" else "cancelled"
    return {"code": code, "message": failure.get("message", "the task was cancelled")}


async def _run(function: Definition[Any, Any], recording: Recording) -> Ending | None:
    attempt = _OfflineAttempt(recording.model_copy(deep=True))
    await attempt.load_assignment(function._types["input"])
    entries = [await Loader(attempt.transport, required=True).resource(entry) for entry in recording.entries]
    invocation = Invocation(function, attempt, RemoteJournal(attempt), entries, asyncio.get_running_loop(), _DryRun)
    was_waiting = False
    while not (await asyncio.wait([invocation.ending], timeout=_QUIET_TIME))[0]:
        if was_waiting and invocation.run.suspend():
            return await invocation.stop()
        was_waiting = invocation.run.is_waiting
    return invocation.ending.result()


class _DryRun(Run):
    def __init__(
        self,
        _: Journal,
        entries: Sequence[Entry],
        settings: Settings,
        cancellation: Cancellation | None,
        on_waiting: Callable[[bool], None],
    ) -> None:
        # The rules for other code are the stricter ones, so they always apply.
        settings = dataclasses.replace(settings, version="a replay", runs_steps=False)
        super().__init__(MemoryJournal(entries), entries, settings, cancellation, on_waiting)

    def _has_running_code(self) -> bool:
        """Code that waits for a lock may never continue, because no step runs."""
        return False

    def suspend(self) -> bool:
        """Ends with a mismatch if the function has passed by a record. A worker would notice that only after the wait."""
        if not super().suspend():
            return False
        engine = self._engine
        with engine.lock, contextlib.suppress(ReplayDiverged):
            running = [it for it in engine.region.operations if isinstance(it, Pending)]
            unentered = tuple(f"{it.name}/" for it in running if it.request.kind == "step")
            # After a retry or a fork, later operations are recorded already.
            if not any(it.name in engine.history.reset for it in running):
                for path in [it for it in engine.history.unreached if not it.startswith(unentered)]:
                    engine.require_reached(path, "waits")
        return True


def _refuse() -> NoReturn:
    raise RuntimeError("the function uses the cluster outside a step, so each replay would repeat that; move it into a step")


class _NoNodes(Nodes):
    async def send(self, *_: Any, **__: Any) -> NoReturn:
        _refuse()

    def socket(self, *_: Any) -> NoReturn:
        _refuse()


class _OfflineTransport(Transport):
    def __init__(self, recording: Recording) -> None:
        super().__init__(_NoNodes(["127.0.0.1:0"], None), "replay", None, "local", 0)
        self._recording = recording

    async def read_blob(self, file: File, start: int, end: int) -> bytes:
        if file.digest not in self._recording.blobs:
            raise BlobError(f"{file!r} is too large for a recording; read it in a step")
        return self._recording.blobs[file.digest][start:end]


class _OfflineAttempt(Attempt):
    """Discards logs, output and checkpoints."""

    def __init__(self, recording: Recording) -> None:
        task, transport = recording.task, _OfflineTransport(recording)
        execution, is_step, _ = task["id"].partition(":")
        assignment = {"input": None if is_step else task["description"], "capability": None, "checkpoint": None}
        assignment |= {name: value for name, value in task.items() if value is not None}
        assignment |= {"execution_id": execution} if is_step else {}
        claim = {"token": 0, "attempt": 1, "lease_expires_at": "1970-01-01T00:00:00Z", "cancellation": _cancellation(task)}
        super().__init__(transport, Session(transport, _refuse), assignment | claim)

    async def report(self, verb: str, fields: dict[str, Any], **options: Any) -> Any:
        return {}

"""One call of a graph in a task.

The journal is the source of truth. A turn records a snapshot of its thread, and LangGraph works on a
copy of that in memory. A replay runs the graph again from there, with the recorded results of its nodes. So a retry or a
fork never meets a checkpoint that is ahead of its journal.

A *pass* runs the graph until it ends or is interrupted. The step `checkpoint` then stores its checkpoints, and the next pass
begins with those. An interrupted node stays open, so the steps inside it are replayed when it runs again.

A pass also stores its progress after each tool and when it fails, so that the next turn knows its effects. Those writes are
not steps, which would count as cleanup and prevent a retry. A replay never reads them, and its own checkpoints replace them.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from langchain_core.runnables import RunnableConfig
from langgraph.types import Command, Interrupt

from .._durable.history import Record
from .._durable.operation import Operation
from .._durable.retry import Retry
from .._durable.scope import current_scope
from .._frameworks import AgentRun, Span, is_about_content, rejection_reason, unpack
from .._task import current_task
from .._values import Duration, present
from ..errors import HyphaError, NonRetryableError
from ._answers import Answers
from ._branches import Writer
from ._checkpointer import Checkpointer
from ._codec import short_digest
from ._histories import tool_results
from ._io import request, step_body
from ._progress import adopt_progress, after_edit, export_progress
from ._tables import Address, Rows, Tables
from ._threads import Snapshot, Thread


@dataclass(frozen=True)
class Options:
    name: str
    interrupts: Literal["inbox", "return"]
    approvers: Sequence[str] | None
    timeout: Duration | None
    retry: Retry | None
    checkpointer: Checkpointer


#: By the engine of a function and by thread, the checkpoints of a failed call that are not stored, with their idempotency
#: key. The function may catch the exception, and resume the graph with the input None.
_unsaved: weakref.WeakKeyDictionary[object, dict[str, tuple[Tables, str]]] = weakref.WeakKeyDictionary()
#: By the engine of a function, the recorded ids of the threads that a replay names differently, as with `uuid4()`.
_recorded_ids: weakref.WeakKeyDictionary[object, dict[str, str]] = weakref.WeakKeyDictionary()
#: The thread has space for this many entries of one turn beyond its limit.
_MAX_PROGRESS_ENTRIES = 500


class Turn:
    tables: Tables
    _snapshot: Snapshot
    #: The graph's context object, once LangGraph has converted it.
    context: Any = None
    #: Its input is a `Command` with an update.
    edits_state = False

    def __init__(self, run: AgentRun, options: Options, thread_id: object, uses_inbox: bool = False) -> None:
        self.run, self.options, self.uses_inbox = run, options, uses_inbox
        self.codec, self._engine = options.checkpointer._codec, current_scope.get().engine
        self._thread = None if thread_id is None else self._open(str(thread_id))
        self.thread_id = run.id if thread_id is None else str(thread_id)
        self.seed = run.name
        task = current_task()
        assert task is not None
        self._task, self._saving = task, asyncio.Lock()
        self._saved_passes: list[str] = []
        self._progress_entries = 0
        #: Without a thread, the journal holds the checkpoints of interrupted passes.
        self._rows: Rows = []
        self._passes = 0
        #: By the id of an interrupt.
        self.questions: dict[str, Interrupt] = {}
        self.answers: dict[str, Any] = {}
        #: By node, the encoded interrupts of this pass. A replay knows them in advance, and does not run those nodes.
        self.paused: dict[str, Any] = {}
        #: By the name of its step, the checkpoint of each unfinished node, and its key there.
        self._unfinished: dict[str, tuple[Address, str]] = {}
        #: By the namespace of a node, the answers from the caller.
        self._given_answers: dict[str, Answers] = {}
        self._scope = current_scope.get()
        #: The refusals by models, which another try would not change.
        self.refusals: list[BaseException] = []

    def _open(self, id: str) -> Thread:
        thread = Thread(_recorded_ids.get(self._engine, {}).get(id, id), self.options.checkpointer._client)
        thread.run_id = self.run.id
        return thread

    async def _save_earlier_calls(self) -> None:
        """Those are the streams that the function has dropped, and a call whose failure it has caught."""
        await current_scope.get().await_generators()
        if (unsaved := _unsaved.get(self._engine, {}).pop(self.thread_id, None)) is None or self._thread is None:
            return
        if self._engine.settings.runs_steps:
            await request(self._thread.save(*unsaved))
        else:
            self._rows += unsaved[0].rows(lambda _: True)

    async def begin(self) -> None:
        if self._thread is not None:
            await self._save_earlier_calls()
            found: Any = await self.run.begin_turn(self._thread)
            self._snapshot, self.seed = found["snapshot"], found["turn"]
        await self._load()

    async def read(self) -> None:
        """Loads the thread without waiting for a turn."""

        async def snapshot(_: Span) -> Snapshot | None:
            return await request(self._thread.snapshot()) if self._thread else None

        await self._save_earlier_calls()
        self._snapshot = await self.run.bookkeeping("state", step_body(snapshot))
        await self._load()

    async def _load(self) -> None:
        if self._thread is None or not self._engine.settings.runs_steps:
            self.tables = Tables(self.thread_id, self.codec, self._rows)
        else:
            if self._snapshot["thread"] != self._thread.id:
                _recorded_ids.setdefault(self._engine, {})[self.thread_id] = self._snapshot["thread"]
                self._thread = self._open(self.thread_id)
            self.tables = await request(self._thread.load(self.codec, self._snapshot, self._saved_passes))
            self.tables.writer = Writer(self.seed, self._task.id, secrets.token_hex(8))
        self._passes += 1
        record = self._engine.history.records.get(f"{self.run.name}/checkpoint#{self._passes}")
        self.paused = unpack(record.entry["value"].get("paused", {})) if record and record.status == "completed" else {}

    def answers_of(self, config: RunnableConfig) -> Answers:
        namespace = config["configurable"]["checkpoint_ns"]
        return self._given_answers.get(namespace) or self._given_answers.setdefault(namespace, Answers(self.tables, config))

    def rank(self, interrupt: Interrupt) -> str:
        """Orders interrupts by their nodes. LangGraph's order depends on timing, and would differ in a replay."""
        nodes = (
            name for name, it in self.paused.copy().items() if any(own.id == interrupt.id for own in self.codec.decode(it))
        )
        return re.sub(r"\d+", lambda it: it[0].zfill(9), next(nodes, ""))

    async def run_node(self, step: Operation[Any], address: Address, key: str) -> Any:
        """Lets a node continue the work of an earlier call, and notes its own for a later one."""
        if self._thread is None:
            return await step
        progress = self.tables.progress(address).get(key, [])
        adopt_progress(self._scope, step._name, self.seed, after_edit(progress) if self.edits_state else progress)
        self._unfinished[step._name] = address, key
        value = await step
        del self._unfinished[step._name]
        return value

    def _finished_steps(self) -> list[Record]:
        with self._engine.lock:
            records = sorted(self._engine.history.records.values(), key=lambda it: not it.is_adopted)
            return [it for it in records if it.status == "completed" and it.name.startswith(f"{self.run.name}/")]

    def _note_results(self) -> None:
        """They come from the journal, because a replay does not enter a node that has failed."""
        tools = [it for it in self._finished_steps() if it.metadata.get("span", {}).get("type") == "tool"]
        results = [found for it in tools for found in unpack(tool_results(it.entry.get("value"))[-1:])]
        self.tables.put_results(results)
        for answers in list(self._given_answers.values()):
            answers.save(list(self.tables.interrupts.values()))
        # Parallel tools must not replace a later export with an earlier one.
        with self._engine.lock:
            for name, (address, key) in self._unfinished.copy().items():
                self.tables.put_progress(address, key, export_progress(self._scope, name, self.seed))

    async def _append(self, idempotency_key: str | None = None) -> None:
        assert self._thread is not None
        async with self._saving:
            await self._thread.save(self.tables, idempotency_key)

    async def _try_append(self, idempotency_key: str | None = None) -> bool:
        """Its failure must not pass for that of a tool, or hide that of the graph."""
        try:
            await request(self._append(idempotency_key))
        except (HyphaError, NonRetryableError) as error:
            self._task.log(f"the progress of this turn was not stored in the thread {self.thread_id}: {error}", "warn")
            return False
        return True

    async def save_progress(self) -> None:
        """No code runs after a forced cancellation or the loss of the last attempt's worker."""
        if self._thread is not None and self._engine.settings.runs_steps and self._progress_entries < _MAX_PROGRESS_ENTRIES:
            self._progress_entries += 1
            self._note_results()
            await self._try_append()

    async def _withdraw_results(self, thread: Thread) -> None:
        """Removes the results of the latest tools from the stored progress. The next turn then finds calls without one."""
        stored = await thread.load(self.codec, await thread.snapshot(), [])
        if stored.stopped({"configurable": {}}) is not None:
            stored.put_results([])
            await thread.save(stored, None)

    async def save_failure(self, error: BaseException) -> None:
        if self._thread is None or self._engine.ending is not None or self._engine.is_evicted:
            return
        key = short_digest([self.seed, [(it.name, it.position) for it in self._finished_steps()]])
        self._note_results()
        # A model would refuse all later turns too, if these messages stayed in the thread.
        is_refused = any(map(is_about_content, (*self.refusals, error)))
        if is_refused and self._engine.settings.runs_steps:
            with contextlib.suppress(HyphaError, NonRetryableError):
                await request(self._withdraw_results(self._thread))
        if is_refused or not self._engine.settings.runs_steps or not await self._try_append(key):
            _unsaved.setdefault(self._engine, {})[self.thread_id] = self.tables, key

    async def save(self, result: Any = None, *, may_continue: bool = False) -> dict[str, Any]:
        """Ends a pass, and returns its record."""
        tables, thread = self.tables, self._thread
        interrupts = list(tables.interrupts.values()) if self.uses_inbox and may_continue else []

        async def store(_: Span) -> dict[str, Any]:
            if thread is not None:
                if tables.interrupts:
                    self._note_results()
                await request(self._append())
                if not interrupts:
                    await request(thread.end_turn())
            if tables.interrupts and not interrupts:
                self.run.close_paused_steps()
            rows = tables.added if interrupts and thread is None else None
            asked = self.codec.encode(interrupts) or None
            saved = {"pass": tables.writer.pass_id} if tables.writer else {}
            return saved | present(rows=rows, paused=self.paused or None, interrupts=asked, result=result)

        if thread is None and not tables.interrupts:
            return {}
        saved: dict[str, Any] = await self.run.bookkeeping("checkpoint", step_body(store))
        if thread is not None:
            self._saved_passes.append(saved["pass"])
        self._rows += saved.get("rows", tables.added)
        return saved

    async def save_early(self) -> None:
        """The reader of a stream may have stopped because of a failure, so a retry need not stop here."""
        with self.run.scope("stop"):
            current_scope.get().names.is_optional = True
            self._note_results()
            await self.save()

    async def next_input(self) -> Command[Any] | None:
        """Ends a pass. If that was interrupted, this waits for the answers and prepares the next one."""
        interrupts = self.codec.decode((await self.save(may_continue=True)).get("interrupts", []))
        if not interrupts:
            return None
        for it in interrupts:
            self.questions[it.id], self.answers[it.id] = it, await self._answer(it)
        await self._load()
        return Command(resume={it.id: self.answers[it.id] for it in interrupts})

    async def _answer(self, interrupt: Interrupt) -> Any:
        """The first two cases are the requests of LangChain's `HumanInTheLoopMiddleware`."""
        match interrupt.value:
            case {"action_requests": [*actions], "review_configs": [*reviews]} if all(
                {"approve", "reject"} <= set(it["allowed_decisions"]) for it in reviews
            ):
                return {"decisions": [await self._decide(it) for it in actions]}
            case {"type": "tool_approval", "name": _, "args": _}:
                return await self._decide(interrupt.value)
        question = interrupt.value
        if interrupt.response_schema is not None or not question or not isinstance(question, str | dict):
            question = {"question": question} | present(response_schema=interrupt.response_schema)
        return await self.run.ask(question, timeout=self.options.timeout)

    async def _decide(self, action: dict[str, Any]) -> dict[str, Any]:
        options = self.options
        decision = await self.run.approve(action["name"], action["args"], by=options.approvers, timeout=options.timeout)
        match bool(decision), decision.data:
            case True, {"args": dict(arguments)}:
                return {"type": "edit", "edited_action": {"name": action["name"], "args": arguments}}
            case False, _ if reason := rejection_reason(decision):
                return {"type": "reject", "message": reason}
        return {"type": "approve" if decision else "reject"}

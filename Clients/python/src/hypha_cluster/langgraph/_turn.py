"""One call of a graph in a task.

The journal is the source of truth. A turn records the commit at which it has found its thread, and LangGraph works on a
copy of that in memory. A replay runs the graph again from there, with the recorded results of its nodes. So a retry or a
fork never meets a checkpoint that is ahead of its journal.

A *pass* runs the graph until it ends or is interrupted. The step `checkpoint` then stores its checkpoints, and the next pass
begins with those. An interrupted node stays open, so the steps inside it are replayed when it runs again.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from langgraph.types import Command, Interrupt

from .._durable.retry import Retry
from .._durable.scope import current_scope
from .._frameworks import AgentRun, Span, rejection_reason, unpack
from .._values import Duration, present
from ._checkpointer import Checkpointer
from ._io import request, step_body
from ._tables import Rows, Tables
from ._threads import Thread


@dataclass(frozen=True)
class Options:
    name: str
    interrupts: Literal["inbox", "return"]
    approvers: Sequence[str] | None
    timeout: Duration | None
    retry: Retry | None
    checkpointer: Checkpointer


#: By the engine of a function and by thread, the commit and the checkpoints of a call that has failed. The function may
#: catch the exception, and resume the graph with the input None.
_unfinished: weakref.WeakKeyDictionary[object, dict[str, tuple[str | None, Tables]]] = weakref.WeakKeyDictionary()


class Turn:
    tables: Tables
    #: The graph's context object, once LangGraph has converted it.
    context: Any = None

    def __init__(self, run: AgentRun, options: Options, thread_id: object, uses_inbox: bool = False) -> None:
        self.run, self.options, self.uses_inbox = run, options, uses_inbox
        self.codec, self._engine = options.checkpointer._codec, current_scope.get().engine
        self._thread = None if thread_id is None else Thread(str(thread_id), options.checkpointer._client)
        self.thread_id = self._thread.id if self._thread else run.id
        self.seed = run.name
        self._commit: str | None = None
        #: Without a thread, the journal holds the checkpoints of interrupted passes.
        self._rows: Rows = []
        self._passes = 0
        #: By the id of an interrupt.
        self.questions: dict[str, Interrupt] = {}
        self.answers: dict[str, Any] = {}
        #: By node, the encoded interrupts of this pass. A replay knows them in advance, and does not run those nodes.
        self.paused: dict[str, Any] = {}
        #: The refusals by models, which another try would not change.
        self.refusals: list[BaseException] = []

    async def begin(self) -> None:
        if self._thread is not None:
            # An earlier stream that the function has dropped stores its checkpoints first.
            await current_scope.get().await_generators()
            found: Any = await self.run.begin_turn(self._thread)
            self._commit, self.seed = found["commit"], found["seed"]
        await self._load()

    async def read(self) -> None:
        """Loads the thread without waiting for a turn."""

        async def head(_: Span) -> str | None:
            return await request(self._thread.head()) if self._thread else None

        await current_scope.get().await_generators()
        self._commit = await self.run.step("internal", "state", step_body(head))
        await self._load()

    async def _load(self) -> None:
        commit, tables = _unfinished.get(self._engine, {}).get(self.thread_id, (None, None))
        if tables is not None and commit == self._commit:
            self.tables = tables
        elif self._thread is None or not self._engine.settings.runs_steps:
            self.tables = Tables(self.thread_id, self.codec, self._rows)
        else:
            self.tables = Tables(self.thread_id, self.codec, await request(self._thread.rows(self._commit)))
        self._passes += 1
        record = self._engine.history.records.get(f"{self.run.name}/checkpoint#{self._passes}")
        self.paused = unpack(record.entry["value"].get("paused", {})) if record and record.status == "completed" else {}

    def fail(self) -> None:
        if self._thread is not None:
            self.tables.interrupts.clear()
            _unfinished.setdefault(self._engine, {})[self.thread_id] = self._commit, self.tables

    async def save(self, result: Any = None, *, may_continue: bool = False) -> dict[str, Any]:
        """Ends a pass, and returns its record."""
        tables, thread = self.tables, self._thread
        interrupts = list(tables.interrupts.values()) if self.uses_inbox and may_continue else []

        async def store(_: Span) -> dict[str, Any]:
            commit = await request(thread.commit(tables.added, self._commit, self.run.id)) if thread else None
            if thread is not None and commit and not interrupts:
                await request(thread.mark_tip(commit))
                await request(thread.end_turn())
            rows = tables.added if interrupts and thread is None else None
            asked = self.codec.encode(interrupts) or None
            return present(commit=commit, rows=rows, paused=self.paused or None, interrupts=asked, result=result)

        if thread is None and not tables.interrupts:
            return {}
        saved: dict[str, Any] = await self.run.step("internal", "checkpoint", step_body(store))
        _unfinished.get(self._engine, {}).pop(self.thread_id, None)
        self._commit = saved.get("commit")
        self._rows += saved.get("rows", tables.added)
        return saved

    async def save_early(self) -> None:
        """The reader of a stream may have stopped because of a failure, so a retry need not stop here."""
        with self.run.scope("stop"):
            current_scope.get().names.is_optional = True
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

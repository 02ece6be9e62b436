"""Gives the answers of `Command(resume=…)` to the steps that have asked for them.

LangGraph keeps one list of answers for a node, and hands them out in the order of its `interrupt` calls. That order changes
with parallel or replayed tools, so the thread also stores the *asker* of each answer.
"""

from __future__ import annotations

import threading
from collections.abc import Collection
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.types import Interrupt

from . import _internals
from ._codec import short_digest
from ._tables import Tables


class Answers:
    """Those of one node or `@task`. An asker is the name of a tool's step, or empty for the node's own code."""

    def __init__(self, tables: Tables, config: RunnableConfig) -> None:
        self._tables, self._address, self._lock = tables, _internals.checkpoint_of(config), threading.Lock()
        self._key = f"askers/{short_digest([config['metadata'][it] for it in ('langgraph_node', 'langgraph_path')])}"
        self._askers = [it["asker"] for it in tables.progress(self._address).get(self._key, ())]
        self._available = _internals.answer_count(config)
        #: The number of answers that LangGraph stores.
        self._kept = max(0, len(self._askers) - 1)
        self.questions: list[tuple[Interrupt, str]] = []

    def index(self, asker: str, number: int) -> int | None:
        """That of the answer to an asker's `interrupt` call. An answer without a known asker goes to the first one."""
        with self._lock:
            if self._askers.count(asker) <= number and len(self._askers) < self._available:
                self._askers.append(asker)
            own = [index for index, it in enumerate(self._askers) if it == asker]
            return own[number] if number < len(own) else None

    def keep(self, count: int) -> int:
        """LangGraph would drop the answers after the one that was read last."""
        with self._lock:
            self._kept = max(self._kept, count)
            return self._kept

    def save(self, returned: Collection[Any]) -> None:
        """Several tools may have asked, but LangGraph returns only one interrupt of a node."""
        last = [asker for question, asker in self.questions if any(it is question for it in returned)][:1]
        if last:
            self._tables.put_progress(self._address, self._key, [{"asker": it} for it in self._askers[: self._kept] + last])

"""The queue in which the `turn()` blocks of one agent and chat wait within a process.

The cluster gives a turn to an agent, and cannot tell that agent's threads and tasks apart.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from typing import Any, TypeVar

from ._loop import call_soon, wait_until_set
from ._turn_grant import Grant

T = TypeVar("T")


@dataclass
class _Queue:
    #: The process, the agent and the chat. A forked process has none of the blocks of its parent.
    key: tuple[int, str, str]
    #: The blocks that share the turn. Each has started inside those before it.
    running: list[TurnBlock] = field(default_factory=list)
    #: The others in their order of arrival, each with a function that wakes it.
    waiting: dict[TurnBlock, Callable[[], None]] = field(default_factory=dict)
    grant: Grant | None = None

    def advance(self) -> None:
        for block in list(self.waiting):
            if all(it in block.enclosing and not it.is_ending for it in self.running):
                self.running.append(block)
                self.waiting.pop(block)()
        if not self.running:
            del _queues[self.key]


# The garbage collector may end the block of a generator while its thread holds the lock.
_lock = threading.RLock()
#: Only the queues that have blocks.
_queues: dict[tuple[int, str, str], _Queue] = {}
#: The blocks inside which the calling code has started. Some may have ended since.
_enclosing: contextvars.ContextVar[tuple[TurnBlock, ...]] = contextvars.ContextVar("hypha_cluster.turns", default=())


class TurnBlock:
    """One `with chat.turn()`. It runs once no other block does, except those inside which it has started."""

    def __init__(self) -> None:
        self.enclosing = tuple(it for it in _enclosing.get() if not it.is_ending)
        self.is_ending: bool = False
        self._queue: _Queue | None = None

    @staticmethod
    @contextlib.contextmanager
    def open() -> Iterator[TurnBlock]:
        """Makes a new block enclose the calling code, and removes it from its queue afterwards."""
        block = TurnBlock()
        _enclosing.set((*block.enclosing, block))
        try:
            yield block
        finally:
            block._leave()

    @staticmethod
    def around_caller(agent: str, chat: str) -> TurnBlock | None:
        """The innermost block for an agent and a chat that the calling code is in."""
        queue = _queues.get((os.getpid(), agent, chat))
        blocks = (it for it in reversed(_enclosing.get()) if queue and it._queue is queue and not it.is_ending)
        return next(blocks, None)

    @property
    def grant(self) -> Grant | None:
        """The turn, which nested blocks share."""
        return self._queue.grant if self._queue else None

    @grant.setter
    def grant(self, grant: Grant | None) -> None:
        if self._queue:
            self._queue.grant = grant

    async def wait(self, agent: str, chat: str, timeout: float) -> bool:
        """Joins the queue, and returns whether the block may run within `timeout` seconds."""
        key, loop, may_run = (os.getpid(), agent, chat), asyncio.get_running_loop(), asyncio.Event()
        with _lock:
            if self.is_ending:
                return False
            queue = self._queue = _queues.setdefault(key, _Queue(key))
            queue.waiting[self] = lambda: call_soon(loop, may_run.set)
            queue.advance()
        return self in queue.running or await wait_until_set(may_run, timeout)

    def end(self) -> bool:
        """Returns whether this block has to pass the turn. If so, the next one waits until `open` exits."""
        with _lock:
            self.is_ending = True
            if self._queue and self._queue.running == [self]:
                return True
            self._leave()
            return False

    def _leave(self) -> None:
        with _lock:
            queue, self._queue, self.is_ending, self.enclosing = self._queue, None, True, ()
            if queue is None:
                return
            if queue.running == [self]:
                queue.grant = None
            queue.running = [it for it in queue.running if it is not self]
            queue.waiting.pop(self, None)
            queue.advance()


def inside_callers_blocks(coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Carries the blocks of the calling code to the I/O loop, where a coroutine starts with an empty context."""
    blocks = _enclosing.get()

    async def run() -> T:
        _enclosing.set(blocks)
        return await coroutine

    return run()

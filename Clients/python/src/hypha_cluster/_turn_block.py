"""The queue in which the `turn()` blocks of one agent and chat wait within a process.

The cluster gives a turn to a client, and cannot tell that client's threads and tasks apart.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import os
import threading
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar

from ._loop import call_soon, wait_until_set
from ._turn_grant import Grant

T = TypeVar("T")
#: The process, the agent and the chat. A forked process has none of the blocks of its parent.
_Key = tuple[int, str, str]

# The garbage collector may end the block of a generator while its thread holds the lock.
_lock = threading.RLock()
#: The blocks in their order of arrival, each with a function that wakes it. The first one runs. No queue is empty.
_queues: dict[_Key, dict[TurnBlock, Callable[[], None]]] = {}
#: The blocks inside which the calling code has started. Some may have ended since.
_enclosing: contextvars.ContextVar[tuple[TurnBlock, ...]] = contextvars.ContextVar("hypha_cluster.turns", default=())


class TurnBlock:
    """One `with chat.turn()`. It runs once the earlier blocks of its agent and chat have left the queue."""

    def __init__(self) -> None:
        self.grant: Grant | None = None
        #: How far the block has read the chat. Its messages rest on that.
        self.cursor: str | None = None
        self.has_ended = False
        self._key: _Key | None = None

    @staticmethod
    @contextlib.contextmanager
    def open() -> Iterator[TurnBlock]:
        """Makes a new block enclose the calling code, and removes it from its queue afterwards."""
        block = TurnBlock()
        _enclosing.set((*(it for it in _enclosing.get() if not it.has_ended), block))
        try:
            yield block
        finally:
            block._leave()

    @staticmethod
    def around_caller(agent: str, chat: str) -> TurnBlock | None:
        """The block for an agent and a chat that the calling code is in."""
        key = os.getpid(), agent, chat
        return next((it for it in _enclosing.get() if it._key == key and not it.has_ended), None)

    async def wait(self, agent: str, chat: str, timeout: float) -> bool:
        """Joins the queue, and returns whether the block may run within `timeout` seconds."""
        loop, may_run = asyncio.get_running_loop(), asyncio.Event()
        with _lock:
            if self.has_ended:
                return False
            self._key = os.getpid(), agent, chat
            _queues.setdefault(self._key, {})[self] = lambda: call_soon(loop, may_run.set)
        return self._is_first() or await wait_until_set(may_run, timeout)

    def end(self) -> bool:
        """Returns whether this block has to pass the turn. The next one waits until `open` exits."""
        self.has_ended = True
        return self._is_first()

    def _is_first(self) -> bool:
        with _lock:
            return self._key is not None and next(iter(_queues[self._key])) is self

    def _leave(self) -> None:
        with _lock:
            key, self._key, self.has_ended = self._key, None, True
            if key is None:
                return
            del _queues[key][self]
            if _queues[key]:
                wake_first = next(iter(_queues[key].values()))
                wake_first()
            else:
                del _queues[key]


def inside_callers_blocks(coroutine: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
    """Carries the blocks of the calling code to the I/O loop, where a coroutine starts with an empty context."""
    blocks = _enclosing.get()

    async def run() -> T:
        _enclosing.set(blocks)
        return await coroutine

    return run()

"""Tells the code of agent frameworks from that of the application, by the frames of a call stack.

A framework runs even sequential work in several tasks and threads, which wait for each other through queues. Those are not
concurrent code of the application, and need no worker while all operations wait.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import re
import sys
import threading
from collections.abc import Iterable, Iterator
from types import FrameType
from typing import Any

from .._version import is_installed

_FRAMEWORKS = re.compile(r"(langgraph|langchain\w*|langsmith|pydantic_ai|pydantic_graph|agents|mcp|fastmcp)\b")
_INTEGRATIONS = re.compile(r"hypha_cluster\._?(frameworks|langgraph|pydantic_ai|openai_agents)")
#: These act for their caller.
_PLUMBING = re.compile(
    r"(asyncio|anyio|concurrent|contextlib|queue|selectors|threading|httpx\w*|httpcore\w*"
    r"|hypha_cluster\._(durable|attribution))\b"
)
_WRAPPERS = ("coroutine_wrapper", "async_generator_asend", "async_generator_athrow", "anext_awaitable")


@functools.lru_cache(maxsize=4096)
def _is_framework_module(name: str, path: str) -> bool | None:
    if _PLUMBING.match(name):
        return None
    # An application may have a module named `agents`.
    return bool(_INTEGRATIONS.match(name) or (_FRAMEWORKS.match(name) and is_installed(path)))


def is_framework(frames: Iterable[FrameType], default: bool = False) -> bool:
    """Whether a stack, given from its innermost frame, is running for a framework. `default` is for mere plumbing."""
    for frame in frames:
        if (verdict := _is_framework_module(frame.f_globals.get("__name__", ""), frame.f_code.co_filename)) is not None:
            return verdict
    return default


@functools.lru_cache(maxsize=1024)
def _is_framework_class(kind: type) -> bool:
    paths = ((it.__module__, getattr(sys.modules.get(it.__module__), "__file__", None) or "") for it in kind.__mro__)
    return any(_FRAMEWORKS.match(name) and is_installed(path) for name, path in paths)


def is_framework_object(value: object) -> bool:
    kind: type = type(value)
    return _is_framework_class(kind)


def outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


def is_called_by_framework() -> bool:
    return is_framework(outwards(sys._getframe(1)))


def task_stack(task: asyncio.Task[Any]) -> Iterator[FrameType]:
    """The frames of a suspended task, from the outermost."""
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "ag_frame", None)) is not None:
        yield frame
        awaited = awaited.ag_await if hasattr(awaited, "ag_await") else awaited.cr_await
        while type(awaited).__name__ in _WRAPPERS:
            awaited = gc.get_referents(awaited)[0]


def awaits_other_task(owner: object) -> bool:
    """Whether a task waits for an event, a lock or a queue of asyncio."""
    frames = list(task_stack(owner)) if isinstance(owner, asyncio.Task) else []
    return bool(frames) and frames[-1].f_globals.get("__name__") in ("asyncio.locks", "asyncio.queues")


def idles_in_framework(owner: object, is_started_by_framework: bool) -> bool:
    """Whether a task or thread is blocked in the code of a framework, or in a task such as its `event.wait()`."""
    if isinstance(owner, asyncio.Task):
        waiter, frames = getattr(owner, "_fut_waiter", None), reversed(list(task_stack(owner)))
        return waiter is not None and not waiter.done() and is_framework(frames, is_started_by_framework)
    frame = sys._current_frames().get(owner.ident or 0) if isinstance(owner, threading.Thread) else None
    return frame is not None and frame.f_code.co_name in ("wait", "select") and is_framework(outwards(frame))

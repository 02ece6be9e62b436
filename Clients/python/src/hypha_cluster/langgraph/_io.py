"""Lets one coroutine serve LangGraph's plain and async methods. A thread without an event loop runs it with `drive`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from .._durable.signals import running_loop
from .._frameworks import Span, block, drive, on_io_loop

T = TypeVar("T")


async def request(coroutine: Coroutine[Any, Any, T]) -> T:
    return await on_io_loop(coroutine) if running_loop() else block(coroutine)


def step_body(body: Callable[[Span], Coroutine[Any, Any, Any]]) -> Callable[[Span], Any]:
    return body if running_loop() else lambda span: drive(body(span))

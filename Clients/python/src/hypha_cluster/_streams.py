"""Endless iterators over a cluster's news, and their blocking form."""

from __future__ import annotations

import abc
import asyncio
from typing import Generic, TypeVar

from typing_extensions import Self

from ._loop import block, call_soon

T = TypeVar("T")


class AsyncStream(abc.ABC, Generic[T]):
    """An iterator that continues at another node after a failure. It ends when it or its client is closed."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()

    @abc.abstractmethod
    async def __anext__(self) -> T: ...

    @abc.abstractmethod
    async def aclose(self) -> None: ...

    def _close_soon(self) -> None:
        """Any thread may call this."""
        call_soon(self._loop, lambda: asyncio.ensure_future(self.aclose()))

    def __aiter__(self) -> Self:
        return self

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()


class Stream(Generic[T]):
    """The blocking form of `AsyncStream`."""

    def __init__(self, stream: AsyncStream[T]) -> None:
        self._stream = stream

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            return block(self._stream.__anext__())
        except StopAsyncIteration:
            raise StopIteration from None

    def close(self) -> None:
        block(self._stream.aclose())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

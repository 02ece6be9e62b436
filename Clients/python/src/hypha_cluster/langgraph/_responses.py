"""The two ways in which LangChain lets a recorded response take the place of a request: a cache, and a model's subclass.

LangChain serializes the whole prompt for a cache, which costs more than the rest of a long turn. So the global cache is
only installed while a call needs it.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from typing import Any, Protocol

from langchain_core.caches import BaseCache
from langchain_core.globals import get_llm_cache, set_llm_cache
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk, Generation

from .._durable.signals import drive, running_loop


class Call(Protocol):
    def replay(self) -> list[Any] | None:
        """The recorded generations, unless the call is new or has ended."""

    async def finish(self, generations: Sequence[Generation]) -> None:
        """Records them at once, because the callbacks of a batch only run after its last call."""


#: The calls that have started in this context and have not looked for their response. A batch has several.
started_calls: contextvars.ContextVar[list[Call]] = contextvars.ContextVar("hypha_cluster.started")
_current_call: contextvars.ContextVar[Call | None] = contextvars.ContextVar("hypha_cluster.call", default=None)


def _next_call() -> Call | None:
    return started.pop(0) if (started := started_calls.get(None)) else None


def _recorded(call: Call | None) -> list[Any] | None:
    return call.replay() if call else None


class _JournalCache(BaseCache):
    """Passes everything else on to the application's cache."""

    def __init__(self, inner: BaseCache | None) -> None:
        self.inner, self.users = inner, 0

    def lookup(self, prompt: str, llm_string: str) -> Any:
        _current_call.set(call := None if running_loop() else _next_call())
        return _recorded(call) or (self.inner.lookup(prompt, llm_string) if self.inner else None)

    async def alookup(self, prompt: str, llm_string: str) -> Any:
        _current_call.set(call := _next_call())
        return _recorded(call) or (await self.inner.alookup(prompt, llm_string) if self.inner else None)

    def update(self, prompt: str, llm_string: str, return_val: Sequence[Generation]) -> None:
        if call := _current_call.get():
            drive(call.finish(return_val))
        if self.inner:
            self.inner.update(prompt, llm_string, return_val)

    async def aupdate(self, prompt: str, llm_string: str, return_val: Sequence[Generation]) -> None:
        if call := _current_call.get():
            await call.finish(return_val)
        if self.inner:
            await self.inner.aupdate(prompt, llm_string, return_val)

    def clear(self, **kwargs: Any) -> None:
        if self.inner:
            self.inner.clear(**kwargs)


_installing = threading.Lock()


@contextlib.contextmanager
def journal_cache() -> Iterator[None]:
    with _installing:
        if not isinstance(cache := get_llm_cache(), _JournalCache):
            set_llm_cache(cache := _JournalCache(cache))
        cache.users += 1
    try:
        yield
    finally:
        with _installing:
            cache.users -= 1
            if not cache.users and get_llm_cache() is cache:
                set_llm_cache(cache.inner)


def _chunk(generations: list[Any]) -> ChatGenerationChunk:
    fields: Any = {name: it for name, it in generations[0].message if name != "type"} | {"chunk_position": "last"}
    return ChatGenerationChunk(message=AIMessageChunk(**fields), generation_info=generations[0].generation_info)


@functools.cache
def _replaying_class(base: Any) -> Any:
    def _stream(self: Any, *args: Any, **kwargs: Any) -> Iterator[ChatGenerationChunk]:
        yield from [_chunk(recorded)] if (recorded := _recorded(_next_call())) else base._stream(self, *args, **kwargs)

    async def _astream(self: Any, *args: Any, **kwargs: Any) -> AsyncIterator[ChatGenerationChunk]:
        if recorded := _recorded(_next_call()):
            yield _chunk(recorded)
            return
        async with contextlib.aclosing(base._astream(self, *args, **kwargs)) as chunks:
            async for chunk in chunks:
                yield chunk

    methods = {"_stream": _stream, "_astream": _astream}
    implemented = {name: it for name, it in methods.items() if getattr(base, name) is not getattr(BaseChatModel, name)}
    return type(base.__name__, (base,), {"__module__": base.__module__, **implemented})


def replaying_model(model: Any) -> Any:
    """A copy that also replays the calls that bypass the global cache."""
    result = model.model_copy(update={} if model.cache in (None, True) else {"cache": _JournalCache(model.cache or None)})
    object.__setattr__(result, "__class__", _replaying_class(model.__class__))
    return result

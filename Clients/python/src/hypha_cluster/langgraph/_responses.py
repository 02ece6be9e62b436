"""Lets a recorded response take the place of a request.

LangChain's only hook for that is its cache, which `stream` and a model's own `cache` setting bypass. So the methods that
send requests are wrapped in the models' classes, once a call needs that. Outside a durable node they call the originals.
"""

from __future__ import annotations

import contextvars
import functools
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from typing import Any, Protocol
from uuid import UUID

from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessageChunk
from langchain_core.outputs import ChatGenerationChunk, ChatResult, Generation

from .._durable.signals import drive
from ._classes import subclasses
from ._internals import chunks_to_events


class Call(Protocol):
    id: UUID

    def replay(self) -> list[Any] | None:
        """The recorded generations, unless the call is new or has ended."""

    async def finish(self, generations: Sequence[Generation]) -> None:
        """Records them at once, because the callbacks of a batch only run after its last call."""


#: The call that has started last in this context. A batch has several.
started_calls: contextvars.ContextVar[Sequence[Call]] = contextvars.ContextVar("hypha_cluster.started", default=())
#: The blocking calls on an event loop that have a recorded response. Their callbacks run in another context.
blocking_calls: weakref.WeakValueDictionary[UUID, Call] = weakref.WeakValueDictionary()


def _call_of(manager: Any) -> Call | None:
    if manager and (call := blocking_calls.pop(manager.run_id, None)) is not None:
        return call
    return next((it for it in started_calls.get() if manager and it.id == manager.run_id), None)


def _generate(original: Any) -> Any:
    def generate(model: Any, messages: Any, stop: Any = None, run_manager: Any = None, **options: Any) -> Any:
        if (call := _call_of(run_manager)) and (recorded := call.replay()):
            model._replay_v2_events_for_cache_hit(recorded, run_manager=run_manager, **options)
            return ChatResult(generations=recorded)
        result = original(model, messages, stop=stop, run_manager=run_manager, **options)
        if call:
            drive(call.finish(result.generations))
        return result

    return generate


def _agenerate(original: Any) -> Any:
    async def generate(model: Any, messages: Any, stop: Any = None, run_manager: Any = None, **options: Any) -> Any:
        if (call := _call_of(run_manager)) and (recorded := call.replay()):
            await model._areplay_v2_events_for_cache_hit(recorded, run_manager=run_manager, **options)
            return ChatResult(generations=recorded)
        result = await original(model, messages, stop=stop, run_manager=run_manager, **options)
        if call:
            await call.finish(result.generations)
        return result

    return generate


def _stream(convert: Callable[[Any], Any], original: Any) -> Any:
    def stream(*args: Any, **options: Any) -> Any:
        if len(calls := started_calls.get()) != 1 or not (recorded := calls[0].replay()):
            return original(*args, **options)
        fields: Any = {name: it for name, it in recorded[0].message if name != "type"} | {"chunk_position": "last"}
        chunk = ChatGenerationChunk(message=AIMessageChunk(**fields), generation_info=recorded[0].generation_info)
        return convert(iter([chunk]))

    return stream


async def _as_async(items: Iterable[Any]) -> AsyncIterator[Any]:
    for it in items:
        yield it


_WRAPPERS: dict[str, Callable[[Any], Any]] = {
    "_generate_with_cache": _generate,
    "_agenerate_with_cache": _agenerate,
    "_stream": functools.partial(_stream, iter),
    "_astream": functools.partial(_stream, _as_async),
    "_stream_chat_model_events": functools.partial(_stream, chunks_to_events),
    "_astream_chat_model_events": functools.partial(_stream, lambda it: _as_async(chunks_to_events(it))),
}
_wrapping = threading.Lock()


def _unbound(method: Any) -> Any:
    """Instrumentation may have replaced a function with another descriptor."""
    return lambda model, *args, **options: method.__get__(model, type(model))(*args, **options)


def intercept_requests() -> None:
    """Covers all classes that are defined by now, because a callback does not receive its model."""
    with _wrapping:
        for kind in {base for it in subclasses(BaseChatModel) for base in it.__mro__}:
            for name, wrap in _WRAPPERS.items():
                method = vars(kind).get(name)
                if callable(method) and hasattr(method, "__get__") and not hasattr(method, "_hypha_replays"):
                    wrapper = functools.wraps(method)(wrap(_unbound(method)))
                    vars(wrapper)["_hypha_replays"] = True
                    setattr(kind, name, wrapper)

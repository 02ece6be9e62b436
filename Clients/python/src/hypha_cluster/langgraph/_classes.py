"""The classes that a graph's stored values may have."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from langchain_core import messages, outputs
from langchain_core.documents import Document
from langgraph import types
from langgraph.func import entrypoint
from langgraph.store.base import Item, SearchItem
from pydantic import BaseModel

from .._storable import declare, declared_classes, find_class, require_storable

declare(
    *(messages.AIMessage, messages.ChatMessage, messages.FunctionMessage, messages.HumanMessage),
    *(messages.AIMessageChunk, messages.ChatMessageChunk, messages.FunctionMessageChunk, messages.HumanMessageChunk),
    *(messages.SystemMessage, messages.SystemMessageChunk, messages.ToolMessage, messages.ToolMessageChunk),
    *(messages.BaseMessage, messages.BaseMessageChunk, messages.RemoveMessage, Document, Item, SearchItem),
    *(outputs.Generation, outputs.GenerationChunk, outputs.ChatGeneration, outputs.ChatGenerationChunk),
    *(types.Command, types.Interrupt, types.Overwrite, types.Send, types.TimeoutPolicy, entrypoint.final),
    *(types.StateSnapshot, types.PregelTask),
)


def declare_schemas(graph: Any) -> None:
    """Declares the types of a graph's channels and of its nodes' inputs, including those of its subgraphs."""
    declare(*(it.ValueType for it in getattr(graph, "channels", {}).values() if hasattr(it, "ValueType")))
    if (builder := getattr(graph, "builder", None)) is not None:
        declare(*builder.schemas)
    for node in getattr(graph, "nodes", {}).values():
        for subgraph in node.subgraphs:
            declare_schemas(subgraph)


def subclasses(base: type[BaseModel]) -> Iterator[type[BaseModel]]:
    for kind in reversed(base.__subclasses__()):
        yield kind
        yield from subclasses(kind)


def stored_class(name: str) -> Any:
    """The storable class for `module:name`. Raises ValueError."""
    if (kind := find_class(name) or _search(name)) is None:
        raise ValueError(
            f"{name} is not a loaded class; define the class outside of functions and import it, or restore its name"
        )
    require_storable(kind)
    return kind


def _search(name: str) -> type | None:
    """A class may be defined in a function or a class. A script's module has another name when it is imported."""
    module, _, path = name.partition(":")

    def matches(kind: type) -> bool:
        is_of_module = kind.__module__ == module or "__main__" in (module, kind.__module__)
        return is_of_module and path in (kind.__qualname__, kind.__name__)

    return next(filter(matches, subclasses(BaseModel)), None) or next(filter(matches, declared_classes()), None)

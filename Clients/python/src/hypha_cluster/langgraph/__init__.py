"""Durable LangGraph graphs, with a checkpointer and a store in the cluster. See docs/guides/langgraph.md."""

from .._frameworks import requires

with requires("langgraph"):
    from ._checkpointer import Checkpointer
    from ._graph import durable
    from ._store import Store

__all__ = ["Checkpointer", "Store", "durable"]

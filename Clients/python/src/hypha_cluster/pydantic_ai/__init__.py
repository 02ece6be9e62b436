"""Durable agents of Pydantic AI: add `HyphaDurability()` to an agent's capabilities. See docs/guides/pydantic-ai.md."""

from .._frameworks import requires

with requires("pydantic-ai"):
    from ._capability import HyphaDurability
    from ._messages import stored_messages

__all__ = ["HyphaDurability", "stored_messages"]

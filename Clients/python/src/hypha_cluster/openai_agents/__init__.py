"""Makes agents of the OpenAI Agents SDK durable. Import `Agent` and `Runner` from here instead of from `agents`.

Inside a task, model calls, tools, handoffs and guardrails are steps. Outside one, both behave like their base classes.
"""

from .._frameworks import requires

with requires("openai-agents"):
    import agents as _agents  # noqa: F401

from ._agent import Agent
from ._runner import Runner
from ._sessions import HyphaSession

__all__ = ["Agent", "HyphaSession", "Runner"]

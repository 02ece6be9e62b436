"""The layer that the integrations of agent frameworks share. It imports no framework."""

from .._durable.signals import drive
from .._loop import block, on_io_loop
from .blocking import run_async
from .conversations import ConversationLog, cluster_client
from .extras import requires
from .media import pack, unpack
from .runs import AgentRun
from .steps import OpenStep, Span

__all__ = [
    "AgentRun",
    "ConversationLog",
    "OpenStep",
    "Span",
    "block",
    "cluster_client",
    "drive",
    "on_io_loop",
    "pack",
    "requires",
    "run_async",
    "unpack",
]

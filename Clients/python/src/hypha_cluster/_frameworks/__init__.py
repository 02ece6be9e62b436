"""The layer that the integrations of agent frameworks share. It imports no framework."""

from .._durable.failures import framework_endings
from .._durable.signals import drive
from .._loop import block, on_io_loop
from .blocking import run_async
from .conversations import ConversationLog, cluster_client
from .extras import requires
from .media import pack, unpack
from .options import check_options, rejection_reason
from .runs import AgentRun
from .steps import OpenStep, Span, is_about_content, is_refusal
from .turns import Change, History, Turn

__all__ = [
    "AgentRun",
    "Change",
    "ConversationLog",
    "History",
    "OpenStep",
    "Span",
    "Turn",
    "block",
    "check_options",
    "cluster_client",
    "drive",
    "framework_endings",
    "is_about_content",
    "is_refusal",
    "on_io_loop",
    "pack",
    "rejection_reason",
    "requires",
    "run_async",
    "unpack",
]

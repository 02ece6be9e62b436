"""Agents that learn together, chats, durable workflows and messaging on a Hypha cluster. See docs/reference/python.md."""

from ._agent import Agent, agent
from ._blocking_chat import Chat
from ._chat import AsyncChat
from ._client import AsyncClient
from ._codecs import register_codec
from ._definition import Target, remote
from ._durable.concurrency import gather, race
from ._durable.control import branch, patched, restart, shield
from ._durable.operation import Operation
from ._durable.retry import Retry
from ._durable.steps import idempotency_key, now, random, step, uuid
from ._durable.waits import Decision, Handle, approve, ask, call, receive, sleep, start, wait_for
from ._events import AsyncEventStream, EventStream, Subscription
from ._file import File
from ._new_event import NewEvent
from ._process import run
from ._storable import storable
from ._streams import AsyncStream, Stream
from ._sync import Client
from ._task import AsyncTask, Task, current_task
from ._worker import Worker
from ._workflow import Workflow, workflow
from .errors import (
    APIError,
    CallFailed,
    Cancelled,
    HyphaError,
    NonRetryableError,
    OperationFailed,
    PublishFailed,
    RetryAfter,
    StepFailed,
    TaskCancelled,
)

__version__ = "0.5.0.dev0"

__all__ = [
    "APIError",
    "Agent",
    "AsyncChat",
    "AsyncClient",
    "AsyncEventStream",
    "AsyncStream",
    "AsyncTask",
    "CallFailed",
    "Cancelled",
    "Chat",
    "Client",
    "Decision",
    "EventStream",
    "File",
    "Handle",
    "HyphaError",
    "NewEvent",
    "NonRetryableError",
    "Operation",
    "OperationFailed",
    "PublishFailed",
    "Retry",
    "RetryAfter",
    "StepFailed",
    "Stream",
    "Subscription",
    "Target",
    "Task",
    "TaskCancelled",
    "Worker",
    "Workflow",
    "agent",
    "approve",
    "ask",
    "branch",
    "call",
    "current_task",
    "gather",
    "idempotency_key",
    "now",
    "patched",
    "race",
    "random",
    "receive",
    "register_codec",
    "remote",
    "restart",
    "run",
    "shield",
    "sleep",
    "start",
    "step",
    "storable",
    "uuid",
    "wait_for",
    "workflow",
]

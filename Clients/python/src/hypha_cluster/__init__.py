"""Agents, durable workflows and messaging on a Hypha cluster. See docs/reference/python.md."""

from ._agent import Agent, agent
from ._client import AsyncClient
from ._definition import Target, remote
from ._events import AsyncEventStream, EventStream, Subscription
from ._file import File
from ._process import run
from ._sync import Client
from ._task import AsyncTask, Task, current_task
from ._worker import Worker
from ._workflow import Decision, Workflow, approve, call, gather, now, sleep, wait_for, workflow
from .errors import APIError, CallFailed, HyphaError, NonRetryableError, TaskCancelled

__version__ = "0.2.0.dev0"

__all__ = [
    "APIError",
    "Agent",
    "AsyncClient",
    "AsyncEventStream",
    "AsyncTask",
    "CallFailed",
    "Client",
    "Decision",
    "EventStream",
    "File",
    "HyphaError",
    "NonRetryableError",
    "Subscription",
    "Target",
    "Task",
    "TaskCancelled",
    "Worker",
    "Workflow",
    "agent",
    "approve",
    "call",
    "current_task",
    "gather",
    "now",
    "remote",
    "run",
    "sleep",
    "wait_for",
    "workflow",
]

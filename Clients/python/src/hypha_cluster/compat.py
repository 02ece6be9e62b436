"""Runs agents that were written as classes for Powerhouse. New agents should use `hypha_cluster.agent`.

A class has `execute(input_data, context)`, which returns `{"status": "success", "output": …}`. `hypha run` serves the
first such class of a file that has no decorated functions.
"""

from __future__ import annotations

import enum
import importlib.util
import inspect
import json
import os
import queue
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from types import ModuleType
from typing import Any, ClassVar

from . import _tracing
from ._agent import Agent
from ._definition import Definition
from ._file import fingerprint
from ._loop import submit
from ._pipeline import Pipeline
from ._sync import Client
from ._task import Task, current_task
from ._values import present, segment
from .errors import HyphaError, TaskCancelled
from .models import Message


class MessageType(str, enum.Enum):
    REQUEST = "request"
    RESPONSE = "response"
    NOTIFICATION = "notification"
    TASK_ASSIGNMENT = "task_assignment"
    TASK_COMPLETE = "task_complete"
    TASK_FAILED = "task_failed"
    QUERY = "query"
    ANSWER = "answer"
    PROPOSAL = "proposal"
    VOTE = "vote"
    HEARTBEAT = "heartbeat"
    SHUTDOWN = "shutdown"
    ERROR = "error"
    BROADCAST = "broadcast"


@dataclass
class LLMResponse:
    content: str
    model: str
    #: `prompt_tokens`, `completion_tokens` and `total_tokens`, if the provider reports them.
    usage: dict[str, Any]
    finish_reason: str | None


class LLMProvider:
    """Powerhouse's interface to models. Calls go through the cluster's gateway, and count toward the current task.

    The options are `model`, `temperature`, `system_prompt`, `json_mode`, and the fields of OpenAI's Chat Completions API.
    """

    def invoke(self, prompt: str, **options: Any) -> LLMResponse:
        task = self._task()
        completion = task._block(task._completion(prompt, *self._settings(options)))
        choice = completion["choices"][0]
        usage = completion.get("usage") or {}
        return LLMResponse(choice["message"]["content"], completion.get("model", ""), usage, choice.get("finish_reason"))

    def invoke_streaming(self, prompt: str, **options: Any) -> Iterator[str]:
        """Yields the reply in pieces, and also streams each piece to the clients that follow the task."""
        task = self._task()
        pieces: queue.SimpleQueue[str | None] = queue.SimpleQueue()
        call = submit(task._stream_chat(prompt, *self._settings(options), pieces.put), _tracing.traceparent())
        call.add_done_callback(lambda _: pieces.put(None))
        try:
            while not task.cancelled:
                try:
                    piece = pieces.get(timeout=0.2)
                except queue.Empty:
                    continue
                if piece is None:
                    return call.result()
                task.output(piece)
                yield piece
            raise TaskCancelled
        finally:
            call.cancel()

    def count_tokens(self, text: str, model: str | None = None) -> int:
        """Returns the tokens of a prompt with this text. The gateway estimates them if the provider cannot count."""
        task = self._task()
        model, _, _ = self._settings({"model": model})
        return task._block(task._count_tokens(text, model))

    @staticmethod
    def _task() -> Task:
        if not isinstance(task := current_task(), Task):
            raise HyphaError("models can be called only during execute()")
        return task

    @staticmethod
    def _settings(options: dict[str, Any]) -> tuple[str, str | None, dict[str, Any]]:
        """The model, the system prompt and the other fields of a request. Powerhouse passes None for unset options."""
        fields: dict[str, Any] = {"temperature": 0.7} | {name: it for name, it in options.items() if it is not None}
        if fields.pop("json_mode", False):
            fields["response_format"] = {"type": "json_object"}
        return fields.pop("model", os.environ.get("HYPHA_MODEL", "default")), fields.pop("system_prompt", None), fields


class BaseAgent:
    """Powerhouse's base class, with its methods for messages, shared state, discovery and models."""

    CAPABILITIES: ClassVar[Sequence[str]] = ()

    def __init__(
        self,
        name: str | None = None,
        agent_type: str | None = None,
        capabilities: Sequence[str] | None = None,
        protocol: object = None,
        llm_provider: object = None,
        metadata: dict[str, Any] | None = None,
    ) -> None:
        if protocol is not None or llm_provider is not None:
            raise TypeError("the cluster and its gateway replace protocol and llm_provider; pass None for both")
        self.name = name or os.environ.get("HYPHA_AGENT") or type(self).__name__
        self.agent_type = agent_type or type(self).__name__
        self.capabilities = list(capabilities or self.CAPABILITIES)
        self.metadata = metadata or {}
        self.llm_provider = LLMProvider()
        self._run_id: str | None = None
        self._own_client: Client | None = None
        #: The responses that `request` has returned. They are still in the mailbox.
        self._returned: set[str] = set()

    def execute(self, input_data: Any, context: dict[str, Any]) -> Any:
        raise NotImplementedError

    @property
    def client(self) -> Client:
        if isinstance(task := current_task(), Task):
            return task.client
        self._own_client = self._own_client or Client(agent=self.name)
        return self._own_client

    @property
    def _agent(self) -> str:
        return self.client._async._transport.agent or self.name

    @property
    def _path(self) -> str:
        return f"/api/agents/{segment(self._agent)}"

    def set_run_id(self, run_id: str) -> None:
        self._run_id = run_id

    def send_message(self, receiver: str, message_type: str, content: Any, correlation_id: str | None = None) -> Message:
        task = current_task()
        run_id = self._run_id or (task.execution_id if task else None)
        return self.client.send(receiver, content, message_type=message_type, correlation_id=correlation_id, run_id=run_id)

    def broadcast(self, message_type: str, content: Any) -> Message:
        return self.send_message("broadcast", message_type, content)

    def get_messages(self, max_messages: int | None = None) -> list[Message]:
        messages = self.client.receive(limit=max_messages)
        # In the specification, getting a message removes it.
        self.client.acknowledge()
        returned = self._returned & {message.id for message in messages}
        self._returned -= returned
        return [message for message in messages if message.id not in returned]

    def request(self, receiver: str, content: Any, timeout: float | None = 30.0) -> Message | None:
        """Sends a request and waits for its response. Returns None after the timeout."""
        conversation, began = str(uuid.uuid4()), time.monotonic()
        self.send_message(receiver, MessageType.REQUEST, content, conversation)
        while timeout is None or time.monotonic() < began + timeout:
            for message in map(Message.model_validate, self.client.paginate(f"/api/bus/conversation/{conversation}")):
                if message.message_type == MessageType.RESPONSE:
                    self._returned.add(message.id)
                    return message
            time.sleep(0.1)
        return None

    def respond(self, original_message: Message, content: Any) -> Message:
        conversation = original_message.correlation_id or original_message.id
        return self.send_message(original_message.sender, MessageType.RESPONSE, content, conversation)

    def set_state(self, key: str, value: Any, namespace: str = "global") -> None:
        self.client.set_context(key, value, namespace=namespace)

    def get_state(self, key: str, default: Any = None, namespace: str = "global") -> Any:
        entry = self.client.get_context(key, namespace=namespace)
        return default if entry is None else entry.value

    def find_agents(self, agent_type: str | None = None, capability: str | None = None) -> list[str]:
        """Returns the names of the other live agents."""
        found = self.client.paginate("/api/agents", agent_type=agent_type, capability=capability, alive=True)
        return [manifest["agent_id"] for manifest in found if manifest["agent_id"] != self._agent]

    def heartbeat(self) -> None:
        self.client.request("POST", f"{self._path}/heartbeat", idempotent=True)

    def update_status(self, status: str) -> None:
        self.client.request("PATCH", self._path, {"status": status})

    def invoke_llm(self, prompt: str, system_prompt: str | None = None, temperature: float = 0.7, **options: Any) -> str:
        return self.llm_provider.invoke(prompt, system_prompt=system_prompt, temperature=temperature, **options).content


def _unwrap(result: Any) -> Any:
    """Turns Powerhouse's envelope into a result or an exception. One with further content, such as `next_actions`, stays."""
    if not isinstance(result, dict) or result.get("status") not in ("success", "failure"):
        return result
    if result["status"] == "failure":
        raise RuntimeError(result.get("error") or result.get("output") or "failure")
    is_plain = all(value in (None, {}, []) for key, value in result.items() if key not in ("status", "output"))
    return result.get("output") if is_plain else result


def _task_text(input: Any, task: Task) -> str:
    """The value of `context["task"]`, which Powerhouse's agents expect to be a text."""
    text = input.get("task") if isinstance(input, dict) else input
    if isinstance(text, str):
        return text
    # The description of a step is its id, unless its definition has one.
    is_described = task.execution_id is None or task.description != task.id.partition(":")[2]
    return (
        task.description
        if is_described
        else ""
        if input is None
        else json.dumps(input, ensure_ascii=False, default=fingerprint)
    )


def as_agent(instance: Any, *, name: str | None = None, concurrency: int = 1) -> Agent[Any, Any]:
    """Wraps an object with `execute(input_data, context)` or `run(context)`, for `run`, a `Worker` or `call`."""
    method: Callable[..., Any] = getattr(instance, "execute", None) or instance.run
    takes_input = len(inspect.signature(method).parameters) > 1

    def execute(input: Any, task: Any) -> Any:
        pipeline = Pipeline.of(task, input)
        input = pipeline.input if pipeline else input
        context = {"task": _task_text(input, task), "input": input, "task_id": task.id, "run_id": task.execution_id}
        context |= {"outputs": pipeline.outputs if pipeline else [], "state": pipeline.copy_state() if pipeline else {}}
        context |= {"attempt": task.attempt, "checkpoint": task.last_checkpoint}

        def finish(result: Any) -> Any:
            output = _unwrap(result)
            if pipeline:
                pipeline.save_state(context.get("state", {}))
            return output

        async def finish_later(result: Any) -> Any:
            return finish(await result)

        result = method(input, context) if takes_input else method(context)
        return finish_later(result) if inspect.isawaitable(result) else finish(result)

    capabilities = getattr(instance, "capabilities", None) or getattr(instance, "CAPABILITIES", ())
    name = name or getattr(instance, "name", None) or type(instance).__name__
    wrapped = Agent[Any, Any](execute, name=name, capabilities=[str(it) for it in capabilities], concurrency=concurrency)
    wrapped.description = inspect.cleandoc(type(instance).__doc__ or "").partition("\n\n")[0]
    wrapped._manifest = present(
        agent_type=getattr(instance, "agent_type", None), metadata=getattr(instance, "metadata", None) or None
    )
    return wrapped


def _agents_of(module: ModuleType, name: str) -> list[Definition[Any, Any]]:
    for found in vars(module).values():
        if not inspect.isclass(found) or found.__module__ != module.__name__:
            continue
        # Many classes have a method `run`, or a database's `execute`.
        method = getattr(found, "execute", None) or getattr(found, "run", None)
        parameters = list(inspect.signature(method).parameters) if inspect.isfunction(method) else []
        if issubclass(found, BaseAgent) or parameters[-1:] == ["context"]:
            wanted = inspect.signature(found).parameters
            arguments = {key: value for key, value in {"name": name, "agent_type": found.__name__}.items() if key in wanted}
            wrapped = as_agent(found(**arguments), name=name)
            wrapped.description = wrapped.description or (inspect.getdoc(module) or "").partition("\n\n")[0]
            return [wrapped]
    return []


def _alias_powerhouse_modules(source: bytes) -> None:
    """Lets an unchanged file import `core.base_agent` and `communication`, unless those modules exist."""
    if b"core.base_agent" not in source or importlib.util.find_spec("core") is not None:
        return
    for name in ("core", "core.base_agent", "communication", "communication.message"):
        alias = sys.modules.setdefault(name, ModuleType(name))
        vars(alias).update(BaseAgent=BaseAgent, Message=Message, MessageType=MessageType)

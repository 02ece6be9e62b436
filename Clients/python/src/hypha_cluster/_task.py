"""The task object that an agent's function receives."""

from __future__ import annotations

import contextvars
import functools
import hmac
import json
import operator
import re
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Literal, TypeVar
from urllib.parse import quote

import httpx
from typing_extensions import TypedDict, Unpack

from ._attempt import Attempt
from ._client import AsyncClient
from ._durable import waits
from ._durable.arguments import canonical, digest
from ._durable.checkpoints import continue_at_checkpoint, note_checkpoint
from ._durable.operation import Operation
from ._durable.scope import Key, current_step, is_replaying
from ._durable.spans import describe_span, record_prompt
from ._durable.steps import step
from ._loop import block, on_io_loop
from ._sync import Client
from ._transport import BodyReader, unreachable
from ._values import OMIT_UNSET, Duration, encode, present, to_plain
from .errors import ModelError, TaskCancelled
from .models import Part

T = TypeVar("T")
Prompt = str | Sequence[Mapping[str, Any]]

_MODEL_TIMEOUT = 600.0
#: How long `chat` looks for a node that accepts a connection, in seconds.
_MODEL_FAILOVER_TIMEOUT = 5.0

current: contextvars.ContextVar[Task | AsyncTask] = contextvars.ContextVar("hypha_cluster.task")


class _AskOptions(TypedDict, total=False):
    timeout: Duration | None
    name: str | None
    key: Key | None


def current_task() -> Task | AsyncTask | None:
    """Returns the task that the calling code works on. It passes to a thread pool, but not to a new `Thread`."""
    return current.get(None)


def models_only(token: str | None) -> str | None:
    """The form of an issued token that can only call models, for an SDK that may send its API key to its vendor.

    Other kinds of credential have none. Sources/Node/Tools/CLISupport/IssuedToken.swift describes the derivation.
    """
    if not (parts := re.match(r"(hyt_[^_]+_)([^.]*)", token or "")):
        return None
    mac = hmac.digest(parts[2].encode(), b"hypha model key 1", "sha256")
    return parts[1] + mac.hex()


def _messages(prompt: Prompt, system: str | None) -> list[Mapping[str, Any]]:
    messages: Sequence[Mapping[str, Any]] = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
    return [{"role": "system", "content": system}, *messages] if system else list(messages)


class BaseTask:
    """The members that `Task` and `AsyncTask` share. None of them blocks."""

    def __init__(self, attempt: Attempt, is_durable: bool) -> None:
        self._attempt, self._is_durable = attempt, is_durable
        given = attempt.assignment
        #: The same in all attempts, so it can serve as an idempotency key.
        self.id: str = given["id"]
        #: Starts at 1.
        self.attempt: int = given["attempt"]
        self.description: str = given["description"]
        #: None for a posted task. For a call, it is the execution of the calling workflow.
        self.execution_id: str | None = given.get("execution_id")
        #: The capability for which the agent was chosen.
        self.capability: str | None = given["capability"]
        self.parts = [Part.model_validate(part) for part in given.get("parts", [])]
        self.metadata: dict[str, Any] = {name: it for name, it in given.get("metadata", {}).items() if name != OMIT_UNSET}
        #: Add JSON fields to return them with the result.
        self.result_metadata: dict[str, Any] = attempt.result_metadata
        self.conversation_id: str | None = given.get("conversation_id")
        #: The parent for the agent's spans (W3C Trace Context).
        self.traceparent: str | None = given.get("traceparent")
        self._last_checkpoint: Any = given["checkpoint"]
        if self._last_checkpoint is not None:
            note_checkpoint(self._last_checkpoint)

    @property
    def last_checkpoint(self) -> Any:
        """The latest checkpoint of this or an earlier attempt, as JSON with `bytes` and `File`; None if there is none."""
        if self._last_checkpoint is not None and self._last_checkpoint is self._attempt.assignment["checkpoint"]:
            continue_at_checkpoint()
        return self._last_checkpoint

    @property
    def cancelled(self) -> bool:
        """Whether the task is no longer needed, has timed out, or the worker is stopping.

        Once this has been true, the function's return value is discarded.
        """
        self._attempt.has_noticed_cancellation = self._attempt.cancelled.is_set() or self._attempt.cancellation is not None
        return self._attempt.has_noticed_cancellation

    @property
    def _is_muted(self) -> bool:
        """The calling code has run before, and has published its logs, output and usage then."""
        return is_replaying()

    @property
    def answer_parts(self) -> list[Part]:
        """The files and other parts that came with the latest answer to `ask`."""
        return [Part.model_validate(part) for part in self._attempt.answer.get("parts", [])]

    @property
    def answer_metadata(self) -> dict[str, Any]:
        """The metadata that came with the latest answer to `ask`."""
        return dict(self._attempt.answer.get("metadata", {}))

    def log(self, message: object, level: Literal["debug", "info", "warn", "error"] = "info") -> None:
        """Adds a line to the task's log. So does the `logging` module."""
        if level not in ("debug", "info", "warn", "error"):
            raise ValueError(f"level: expected debug, info, warn or error, found {level!r}")
        if not self._is_muted:
            self._attempt.log(str(message), level)

    def output(self, piece: Any) -> None:
        """Streams a text or other partial result to the clients that follow the task. It is not part of the result."""
        if piece is None:
            raise ValueError("output must not be None")
        if not self._is_muted:
            self._attempt.output(to_plain(piece), current_step())

    def attach(self, part: Part) -> None:
        """Adds a file or another part to the result."""
        if current_step() is not None:
            raise RuntimeError("a replay would lose a part that a step has attached; return it, and attach it afterwards")
        self._attempt.parts.append(to_plain(part._for_request()))

    def record_usage(self, model: str, prompt_tokens: int, completion_tokens: int) -> None:
        """Counts a model call that did not pass through a gateway."""
        model, prompt_tokens, completion_tokens = (
            str(model),
            operator.index(prompt_tokens),
            operator.index(completion_tokens),
        )
        # An ordinary agent really repeats the calls outside its steps.
        if self._is_durable and self._is_muted:
            return
        for call in self._attempt.usage:
            if call["model"] == model:
                call["prompt_tokens"] += prompt_tokens
                call["completion_tokens"] += completion_tokens
                return
        self._attempt.usage.append(present(model=model, prompt_tokens=prompt_tokens, completion_tokens=completion_tokens))

    def _end_client(self, *, has_failed: bool) -> Coroutine[Any, Any, None] | None:
        """Ends the streams of `client`, which would outlive the task. Returns the work that settles its messages."""
        if (given := vars(self).get("client")) is None:
            return None
        client: AsyncClient = given._async if isinstance(given, Client) else given
        client._end_streams()
        return client._end_messages(has_failed=has_failed)

    def _model_key(self, token: str | None) -> str:
        """The API key with which model calls count toward this attempt."""
        agent = quote(self._attempt.transport.agent or "", safe="")
        return f"{f'{token}+' if token else ''}hypha:{agent}:{self.id}@{self._attempt.token}"

    def _model_options(self) -> dict[str, Any]:
        transport = self._attempt.transport
        server = transport.nodes.gateway or transport.nodes.current
        return {"base_url": f"{server.rstrip('/')}/v1", "api_key": self._model_key(models_only(transport.token))}

    async def _call_model(
        self, prompt: Prompt, model: str, system: str | None, parameters: dict[str, Any], read: BodyReader
    ) -> httpx.Response:
        request = {"model": model, "messages": _messages(prompt, system)} | parameters
        return await self._ask_gateway("/v1/chat/completions", request, read)

    async def _count_tokens(self, text: str, model: str) -> int:
        request = {"model": model, "messages": _messages(text, None)}
        response = await self._ask_gateway("/v1/messages/count_tokens", request, httpx.Response.aread)
        return int(json.loads(response.content)["input_tokens"])

    async def _ask_gateway(self, path: str, request: dict[str, Any], read: BodyReader) -> httpx.Response:
        body, model, transport = encode(request), request["model"], self._attempt.transport

        async def send(server: str) -> httpx.Response:
            url = server.rstrip("/") + path
            headers = {"Authorization": f"Bearer {self._model_key(transport.token)}", "Content-Type": "application/json"}
            try:
                return await transport.nodes.send("POST", url, headers, body, _MODEL_TIMEOUT, read)
            except httpx.RequestError as error:
                raise unreachable(server, error) from error

        if transport.nodes.gateway:
            response = await send(transport.nodes.gateway)
        else:
            response = await transport.failover(send, idempotent=False, retry_timeout=_MODEL_FAILOVER_TIMEOUT)
        if not response.is_success:
            raise ModelError(f"{model}: HTTP {response.status_code}: {response.text[:500]}", response.status_code)
        return response

    async def _completion(self, prompt: Prompt, model: str, system: str | None, parameters: dict[str, Any]) -> Any:
        """Returns a response of the Chat Completions API whose first choice is a text."""
        if parameters.get("stream") or parameters.get("tools") or parameters.get("n", 1) != 1:
            raise ValueError("chat() returns one text; for streams, tools and n, pass model_options() to OpenAI's SDK")
        completion = json.loads((await self._call_model(prompt, model, system, parameters, httpx.Response.aread)).content)
        message = completion["choices"][0]["message"]
        if not isinstance(message.get("content"), str):
            raise ModelError(f"{model} returned no text: {message}")
        return completion

    async def _chat(self, prompt: Prompt, model: str, system: str | None, parameters: dict[str, Any]) -> str:
        text: str = (await self._completion(prompt, model, system, parameters))["choices"][0]["message"]["content"]
        return text

    def _chat_step(
        self, prompt: Prompt, model: str, system: str | None, parameters: dict[str, Any], name: str, key: Key | None
    ) -> Operation[str]:
        async def chat() -> str:
            completion = await on_io_loop(self._completion(prompt, model, system, parameters))
            text: str = completion["choices"][0]["message"]["content"]
            usage = completion.get("usage") or {}
            describe_span(
                operation._request,
                model=completion.get("model"),
                prompt_tokens=usage.get("prompt_tokens"),
                completion_tokens=usage.get("completion_tokens"),
                cached_tokens=(usage.get("prompt_tokens_details") or {}).get("cached_tokens"),
            )
            if operation._scope.engine.settings.records_prompts:
                record_prompt(operation._request, _messages(prompt, system), text)
            return text

        operation: Operation[str] = step(chat, name=name, key=key, compare=False)
        describe_span(operation._request, type="model", name=name, model=model)
        return operation

    async def _stream_chat(
        self, prompt: Prompt, model: str, system: str | None, parameters: dict[str, Any], on_text: Callable[[str], None]
    ) -> None:
        """Passes each piece of a reply to `on_text`. Raises `ModelError` if the stream ends before the reply does."""
        if parameters.get("tools") or parameters.get("n", 1) != 1:
            raise ValueError("a stream has one text; for tools and n, pass model_options() to OpenAI's SDK")

        async def read(response: httpx.Response) -> None:
            is_complete, unfinished = False, b""
            try:
                # `aiter_lines` would also split at characters such as U+2028, which JSON strings may contain.
                async for data in response.aiter_bytes():
                    *lines, unfinished = (unfinished + data).split(b"\n")
                    for event in (line[5:].strip() for line in lines if line.startswith(b"data:")):
                        if event == b"[DONE]":
                            is_complete = True
                        elif (chunk := json.loads(event)).get("error"):
                            raise ModelError(f"{model}: the stream failed: {chunk['error']}")
                        elif chunk.get("choices") and (text := chunk["choices"][0].get("delta", {}).get("content")):
                            on_text(text)
            except httpx.RequestError as error:
                raise ModelError(f"{model}: the stream was interrupted: {str(error) or 'timeout'}") from error
            if not is_complete:
                raise ModelError(f"{model}: the stream ended before the reply was complete")

        await self._call_model(prompt, model, system, parameters | {"stream": True}, read)

    def _checkpoint(self, value: Any) -> Coroutine[Any, Any, Any]:
        if self._is_durable and current_step() is None:
            raise RuntimeError("a replay would take another path after a checkpoint; use step(), or save it inside a step")
        self._last_checkpoint = to_plain(value)
        note_checkpoint(self._last_checkpoint)
        return self._attempt.checkpoint(self._last_checkpoint)

    def _ask(
        self,
        question: Any,
        timeout: Duration | None = None,
        name: str | None = None,
        key: Key | None = None,
    ) -> Operation[Any]:
        def keep(answer: dict[str, Any]) -> None:
            self._attempt.answer = answer

        # An attempt that begins at a checkpoint skips the questions before it, so their count begins again there.
        if name is None and not self._is_durable and self._last_checkpoint is not None:
            name = f"ask@{digest(canonical(self._last_checkpoint))}"
        return waits.question(question, timeout, on_answer=keep, name=name, key=key)


class AsyncTask(BaseTask):
    """The task of an async function, which is cancelled like any asyncio task."""

    @functools.cached_property
    def client(self) -> AsyncClient:
        """A client that acts as this agent."""
        return AsyncClient._of(self._attempt)

    async def checkpoint(self, value: Any) -> None:
        """Saves progress. The next attempt finds it in `last_checkpoint`."""
        await on_io_loop(self._checkpoint(value))

    def ask(self, question: Any, **options: Unpack[_AskOptions]) -> Operation[Any]:
        """Asks the task's poster or another person, and returns the answer. The question is a text or an object.

        This is the operation `ask`: later attempts receive the same answer, and the wait counts toward no timeout.
        """
        return self._ask(question, **options)

    def chat(
        self,
        prompt: Prompt,
        *,
        model: str = "default",
        system: str | None = None,
        name: str = "chat",
        key: Key | None = None,
        **parameters: Any,
    ) -> Coroutine[Any, Any, str]:
        """Sends a prompt or a list of messages to a model, and returns the reply. Raises `ModelError`.

        In a durable function it is a step with this `name` and `key`, whose recorded reply outlasts a change of the prompt.
        """
        if self._is_durable:
            return self._chat_step(prompt, model, system, parameters, name, key)
        return on_io_loop(self._chat(prompt, model, system, parameters))

    async def model_options(self) -> dict[str, Any]:
        """The `base_url` and `api_key` with which any client for OpenAI's API makes model calls for this task."""
        return self._model_options()


class Task(BaseTask):
    """The task of a plain function, which runs in a thread of its own. See `AsyncTask` for its methods.

    After a cancellation, the blocking methods raise `TaskCancelled`. Two seconds later, that is raised wherever the
    function is.
    """

    @functools.cached_property
    def client(self) -> Client:
        """A client that acts as this agent."""
        return Client._of(self._attempt)

    def checkpoint(self, value: Any) -> None:
        self._block(self._checkpoint(value))

    def ask(self, question: Any, **options: Unpack[_AskOptions]) -> Any:
        return self._ask(question, **options).result()

    def chat(
        self,
        prompt: Prompt,
        *,
        model: str = "default",
        system: str | None = None,
        name: str = "chat",
        key: Key | None = None,
        **parameters: Any,
    ) -> str:
        if self._is_durable:
            return self._chat_step(prompt, model, system, parameters, name, key).result()
        return self._block(self._chat(prompt, model, system, parameters))

    def model_options(self) -> dict[str, Any]:
        return self._model_options()

    def _block(self, coroutine: Coroutine[Any, Any, T]) -> T:
        def check() -> None:
            # After the cluster's request to clean up, the function may still use its task.
            if self._attempt.cancelled.is_set():
                self._attempt.has_noticed_cancellation = True
                raise TaskCancelled

        return block(coroutine, check)

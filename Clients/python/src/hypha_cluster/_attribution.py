"""Attributes log records, printed lines and model calls to the task whose code causes them."""

import contextlib
import functools
import importlib
import inspect
import logging
import os
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TextIO

from . import _tracing
from ._durable.pools import watch_future
from ._durable.scope import current_scope, watch_thread
from ._task import BaseTask, current, current_task, models_only
from ._transport import Nodes, Transport

#: The API keys that `hypha run` and the documentation give to the vendors' SDKs (docs/guides/models.md).
_MODEL_KEY = re.compile(r"(?:(\S+)\+)?hypha:\S+")
#: The headers in which OpenAI's and Anthropic's SDKs send a key, and the text before the key.
_KEY_HEADERS = {"Authorization": "Bearer ", "X-API-Key": ""}
_LEVELS = [(logging.ERROR, "error"), (logging.WARNING, "warn"), (logging.INFO, "info"), (logging.NOTSET, "debug")]
_NETWORK_LOGGERS = ("hypha_cluster", "httpx", "httpcore", "websockets")


class _TaskLogHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        task = current_task()
        try:
            if task is not None and not task._is_muted and not record.name.startswith(_NETWORK_LOGGERS):
                level = next(name for number, name in _LEVELS if record.levelno >= number)
                task._attempt.log(self.format(record), level)
        except Exception:
            self.handleError(record)
        # Python prints warnings only while no handler is installed.
        if logging.root.handlers == [self] and logging.lastResort and record.levelno >= logging.lastResort.level:
            logging.lastResort.handle(record)


class TaskStream:
    """Replaces `sys.stdout` or `sys.stderr`, and copies the lines that a task prints into its log."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        if (task := current_task()) is not None:
            if task._is_muted:
                return len(text)
            task._attempt.print(text)
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def _credential(given: str | None, url: str, transport: Transport) -> str | None:
    """The credential for a request whose key has `given`. The agent's own is sent only to its nodes and its gateway."""
    if not transport.nodes.serves_models(url):
        return given
    # Only this process's own credential is replaced, so a forged header cannot use the agent's.
    token = os.environ.get("HYPHA_TOKEN")
    keys = [os.environ.get(f"{vendor}_API_KEY", "").partition("+hypha:")[0] for vendor in ("OPENAI", "ANTHROPIC")]
    if given is None or given in (token, models_only(token), *keys):
        return models_only(transport.token) or transport.token or given
    return given


def _attribute(request: Any, task: BaseTask) -> None:
    """Replaces a model key for Hypha with that of the task."""
    transport = task._attempt.transport
    for header, scheme in _KEY_HEADERS.items():
        value = request.headers.get(header, "")
        if value.startswith(scheme) and (key := _MODEL_KEY.fullmatch(value.removeprefix(scheme))):
            request.headers[header] = scheme + task._model_key(_credential(key[1], str(request.url), transport))
            _move_to_current_node(request, transport.nodes)


def _move_to_current_node(request: Any, nodes: Nodes) -> None:
    """An SDK knows only one base URL. If that is a node, its calls follow the worker's connection when nodes fail."""
    server, separator, rest = str(request.url).partition("/v1/")
    if server != nodes.current and server in nodes.urls:
        request.url = type(request.url)(nodes.current + separator + rest)
        request.headers["Host"] = request.url.netloc.decode()


def _note_gateway(response: Any, task: BaseTask) -> Any:
    """Tells the running step that its model call is counted already. The header identifies a gateway behind a proxy."""
    if (scope := current_scope.get(None)) is not None:
        nodes = task._attempt.transport.nodes
        scope.frame.gateway_calls += "Hypha-Route" in response.headers or nodes.serves_models(str(response.url))
    return response


async def _note_gateway_later(response: Any, task: BaseTask) -> Any:
    return _note_gateway(await response, task)


def _with_task_key(send: Any) -> Any:
    # For an async client, `send` returns the coroutine.
    @functools.wraps(send)
    def wrapper(client: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        if (task := current_task()) is None:
            return send(client, request, *args, **kwargs)
        _attribute(request, task)
        response = send(client, request, *args, **kwargs)
        return (_note_gateway_later if inspect.isawaitable(response) else _note_gateway)(response, task)

    return wrapper


def _with_current_task(submit: Any) -> Any:
    @functools.wraps(submit)
    def wrapper(executor: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        if (task := current_task()) is None or (scope := current_scope.get(None)) is None:
            return submit(executor, function, *args, **kwargs)

        trail, traceparent = scope.inheritance(), _tracing.traceparent()

        def bound() -> Any:
            scope.engine.owners.inherit(trail)
            task_token, scope_token = current.set(task), current_scope.set(scope)
            trace_token = _tracing.inherited.set(traceparent)
            try:
                return function(*args, **kwargs)
            except Exception as error:
                scope.note_exit(error, trail.siblings)
                raise
            finally:
                _tracing.inherited.reset(trace_token)
                current_scope.reset(scope_token)
                current.reset(task_token)

        future = submit(executor, bound)
        watch_future(future, scope, trail)
        return future

    return wrapper


def _watched(start: Any) -> Any:
    @functools.wraps(start)
    def wrapper(thread: threading.Thread) -> None:
        watch_thread(thread)
        start(thread)

    return wrapper


@functools.cache
def capture_logs() -> None:
    logging.root.addHandler(_TaskLogHandler())


@functools.cache
def instrument() -> None:
    """Patches httpx, threads and thread pools as tracing libraries do.

    The client of a vendor's SDK usually lives longer than a task, so its key cannot name the task. Only requests with a
    model key for Hypha are changed. OpenAI's SDK uses httpx2 since its version 3.
    """
    ThreadPoolExecutor.submit = _with_current_task(ThreadPoolExecutor.submit)  # type: ignore[method-assign]
    threading.Thread.start = _watched(threading.Thread.start)  # type: ignore[method-assign]
    for name in ("httpx", "httpx2"):
        with contextlib.suppress(ImportError):
            module = importlib.import_module(name)
            for client in (module.Client, module.AsyncClient):
                client.send = _with_task_key(client.send)

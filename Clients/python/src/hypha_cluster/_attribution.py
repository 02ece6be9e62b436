"""Attributes log records, printed lines and model calls to the task whose code causes them."""

import contextlib
import functools
import importlib
import logging
import os
import re
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TextIO

from ._task import current, current_task

#: The API keys that `hypha run` and the documentation give to OpenAI's clients (docs/guides/models.md).
_MODEL_KEY = re.compile(r"Bearer (?:(\S+)\+)?hypha:\S+")
_LEVELS = [(logging.ERROR, "error"), (logging.WARNING, "warn"), (logging.INFO, "info"), (logging.NOTSET, "debug")]
_NETWORK_LOGGERS = ("hypha_cluster", "httpx", "httpcore", "websockets")


class _TaskLogHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        task = current_task()
        try:
            if task is not None and not record.name.startswith(_NETWORK_LOGGERS):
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
            if task._attempt.is_muted:
                return len(text)
            task._attempt.print(text)
        return self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def _with_task_key(send: Any) -> Any:
    # For an async client, `send` returns the coroutine.
    @functools.wraps(send)
    def wrapper(client: Any, request: Any, *args: Any, **kwargs: Any) -> Any:
        task = current_task()
        if task is not None and (key := _MODEL_KEY.fullmatch(request.headers.get("Authorization", ""))):
            # The agent's token replaces only that of this process, so a forged header cannot obtain it.
            is_own = key[1] is not None and key[1] == os.environ.get("HYPHA_TOKEN")
            request.headers["Authorization"] = (
                f"Bearer {task._model_key(task._attempt.transport.token if is_own else key[1])}"
            )
        return send(client, request, *args, **kwargs)

    return wrapper


def _with_current_task(submit: Any) -> Any:
    @functools.wraps(submit)
    def wrapper(executor: Any, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        if (task := current_task()) is None:
            return submit(executor, function, *args, **kwargs)

        def bound() -> Any:
            token = current.set(task)
            try:
                return function(*args, **kwargs)
            finally:
                current.reset(token)

        return submit(executor, bound)

    return wrapper


@functools.cache
def install() -> None:
    """Adds a log handler, and instruments httpx and thread pools as tracing libraries do.

    A client for OpenAI's API usually lives longer than a task, so its key cannot name the task. Only requests with a
    key for Hypha's gateway are changed. OpenAI's SDK uses httpx2 since its version 3.
    """
    logging.root.addHandler(_TaskLogHandler())
    ThreadPoolExecutor.submit = _with_current_task(ThreadPoolExecutor.submit)  # type: ignore[method-assign]
    for name in ("httpx", "httpx2"):
        with contextlib.suppress(ImportError):
            module = importlib.import_module(name)
            for client in (module.Client, module.AsyncClient):
                client.send = _with_task_key(client.send)

"""Runs a worker as the main program of a process."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
from typing import Any

from ._agent_worker import Observer
from ._attribution import TaskStream
from ._client import AsyncClient
from ._definition import Definition
from ._sync import Client
from ._transport import logger
from ._values import Duration
from ._worker import Worker


class _ProcessOwner(Observer):
    def blocked(self) -> None:
        logger.critical("exiting, because a function that refuses to stop blocks the event loop")
        os._exit(1)


def run(
    *definitions: Definition[Any, Any],
    client: Client | AsyncClient | None = None,
    drain_timeout: Duration = 30,
    cache_size: int = 1000,
    instrument: bool | None = None,
) -> None:
    """Runs agents and workflows until SIGTERM or Ctrl-C. `hypha run` does that for all files of a folder.

    After the first signal, running tasks have `drain_timeout` to finish. After a second one, they go to other workers.
    See `Worker` for the arguments.
    """
    configure_logging("%(asctime)s %(levelname)s %(message)s")
    worker = Worker(*definitions, client=client, drain_timeout=drain_timeout, cache_size=cache_size, instrument=instrument)
    worker._observer = _ProcessOwner()
    serve(worker)


def configure_logging(format: str) -> None:
    """Shows log records from the level INFO on, unless the application has configured logging itself."""
    if not logging.root.handlers:
        logging.basicConfig(level=logging.INFO, format=format)
        for name in ("httpx", "httpx2", "websockets"):
            logging.getLogger(name).setLevel(logging.WARNING)


def serve(worker: Worker, *, drains_on_signal: bool = True) -> None:
    signals = 0 if drains_on_signal else 1

    def stop(*_: object) -> None:
        nonlocal signals
        signals += 1
        worker.stop(drain=signals == 1)

    streams = sys.stdout, sys.stderr
    handlers = {number: signal.signal(number, stop) for number in (signal.SIGINT, signal.SIGTERM)}

    def restore() -> None:
        sys.stdout, sys.stderr = streams
        while handlers:
            signal.signal(*handlers.popitem())

    # The children of `multiprocessing` must react to SIGTERM.
    os.register_at_fork(after_in_child=lambda: restore() if handlers else None)
    sys.stdout, sys.stderr = TaskStream(sys.stdout), TaskStream(sys.stderr)
    # asyncio.run would wait for a function that ignores its cancellation.
    loop = asyncio.new_event_loop()
    try:
        loop.run_until_complete(worker.serve())
    finally:
        loop.close()
        restore()

"""Takes tasks from the cluster, runs their functions, and reports the outcomes."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Mapping
from typing import Any

from . import _attribution
from ._agent_worker import ARRIVAL_TIME, AgentWorker, Observer
from ._client import AsyncClient
from ._definition import Definition, innermost
from ._durable.run import Run, RunFactory
from ._isolation import Isolation
from ._loop import call_soon, io_loop, next_turn, submit, wait_until_set
from ._sync import Client
from ._transport import logger
from ._values import Duration, seconds
from ._version import code_version

#: How long a function that refuses to stop may block the event loop before tasks move, and before the process is given up.
_BLOCKED_TIME, _DEAD_TIME = 1.0, 60.0


class Worker:
    """Runs agents and workflows. Use it inside an asyncio application; for a script, `run` is simpler.

    Async functions run on the loop that awaits `serve`, and plain functions in threads.

    Args:
        client: Provides the nodes and the token, which must be allowed to act as each of the agents.
        drain_timeout: How long running tasks may take after `stop`.
        cache_size: The most suspended executions of each function that stay in memory, and so continue without a replay.
        instrument: Whether to patch httpx and `ThreadPoolExecutor` in the whole process, so that model calls and threads
            belong to their task. It is on unless HYPHA_INSTRUMENT is 0.
    """

    def __init__(
        self,
        *definitions: Definition[Any, Any],
        client: Client | AsyncClient | None = None,
        drain_timeout: Duration = 30,
        cache_size: int = 1000,
        instrument: bool | None = None,
    ) -> None:
        if not definitions or not all(isinstance(definition, Definition) for definition in definitions):
            raise TypeError("expected one or more functions that are decorated with @agent or @workflow")
        for definition in definitions:
            # This refuses unusable annotations before the first task.
            definition._output_type()
            definition.version = definition.version or code_version(innermost(definition.function))
        names = [definition.name for definition in definitions]
        if len(set(names)) < len(names):
            raise ValueError(f"two definitions are named {max(names, key=names.count)}; rename one with name=")
        self._definitions, self._drain_timeout = definitions, seconds(drain_timeout)
        self._transport = (client._async if isinstance(client, Client) else client or AsyncClient())._transport
        self._tokens: Mapping[str, str] = {}
        self._observer = Observer()
        self._create_run: RunFactory = Run
        self._cache_size = cache_size
        self._instruments = os.environ.get("HYPHA_INSTRUMENT") != "0" if instrument is None else instrument
        self._agents: list[AgentWorker] = []
        self._loop_watcher: asyncio.Future[None] | None = None
        self._draining, self._aborting, self._ready = asyncio.Event(), asyncio.Event(), asyncio.Event()

    def stop(self, *, drain: bool = True) -> None:
        """Takes no new tasks, and makes `serve` return. Without `drain`, running tasks go to other workers at once.

        Any thread may call this.
        """
        call_soon(io_loop(), self._draining.set)
        if not drain:
            call_soon(io_loop(), self._aborting.set)

    async def ready(self) -> None:
        """Waits until all agents are registered and take tasks."""
        await asyncio.wrap_future(submit(self._ready.wait()))

    async def serve(self) -> None:
        """Works until it is stopped or cancelled, or all its agents are retired.

        It waits for an unreachable cluster, but raises if that refuses it.
        """
        _attribution.capture_logs()
        if self._instruments:
            _attribution.instrument()
        serving = asyncio.wrap_future(submit(self._serve(asyncio.get_running_loop())))
        try:
            await asyncio.shield(serving)
        except asyncio.CancelledError:
            self.stop(drain=False)
            await serving
            raise

    async def _serve(self, user_loop: asyncio.AbstractEventLoop) -> None:
        isolation = Isolation(self._announce_capacities)
        agents = self._agents = [
            AgentWorker(
                it,
                self._transport.acting_as(it.name, self._tokens.get(it.name)),
                user_loop,
                self._observer,
                isolation,
                self._cache_size,
                self._create_run,
                lambda: self._suspect_loop(user_loop),
            )
            for it in self._definitions
        ]

        async def announce() -> None:
            for agent in agents:
                await agent.connected.wait()
            self._ready.set()

        async def drain() -> None:
            await self._draining.wait()
            deadline = time.monotonic() + self._drain_timeout
            for agent in agents:
                agent.drain()
            # The first pause lets assignments arrive that were already on their way.
            while not await wait_until_set(self._aborting, ARRIVAL_TIME) and time.monotonic() < deadline:
                if not any(agent.running for agent in agents):
                    return

        announcer, receivers = asyncio.ensure_future(announce()), [asyncio.ensure_future(it.receive()) for it in agents]
        jobs: list[asyncio.Future[Any]] = [asyncio.ensure_future(drain()), asyncio.gather(*receivers)]
        try:
            done, _ = await asyncio.wait(jobs, return_when=asyncio.FIRST_COMPLETED)
            for job in done:
                job.result()
        finally:
            announcer.cancel()
            jobs[0].cancel()
            try:
                await asyncio.gather(*(agent.return_tasks() for agent in agents))
            finally:
                for receiver in receivers:
                    receiver.cancel()
            await asyncio.gather(*(agent.close() for agent in agents))
            await asyncio.gather(*jobs, return_exceptions=True)

    def _announce_capacities(self) -> None:
        for agent in self._agents:
            agent.announce_capacity()

    def _suspect_loop(self, user_loop: asyncio.AbstractEventLoop) -> None:
        if self._loop_watcher is None or self._loop_watcher.done():
            self._loop_watcher = asyncio.ensure_future(self._watch_loop(user_loop))

    async def _watch_loop(self, user_loop: asyncio.AbstractEventLoop) -> None:
        """Heartbeats continue while a function spins, so its neighbours would use up their attempts by timing out."""
        turn = next_turn(user_loop)
        if (await asyncio.wait([turn], timeout=_BLOCKED_TIME))[0]:
            return
        logger.error("the event loop is blocked; the tasks of async functions go to other workers")
        for agent in self._agents:
            agent.set_blocked(True)
        if not (await asyncio.wait([turn], timeout=_DEAD_TIME))[0] and user_loop.is_running():
            self._observer.blocked()
        await turn
        for agent in self._agents:
            agent.set_blocked(False)

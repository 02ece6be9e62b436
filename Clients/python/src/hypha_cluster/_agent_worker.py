"""The connection of one agent, which turns the cluster's assignments into jobs."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable
from typing import Any

from ._agent_client import merge_manifest
from ._attempt import Attempt
from ._cache import Cache
from ._definition import Definition
from ._durable.interface import Ending
from ._durable.run import RunFactory
from ._invocation import Invocation
from ._isolation import Isolation
from ._job import Job
from ._loop import next_turn
from ._transport import Session, Transport, logger
from ._values import present, segment
from .errors import Conflict, HyphaError, NotFound, Unauthenticated

_REMEMBERED_COMPLETIONS = 1000
#: How long a token may be refused, in seconds. A node may not know a new one yet, or its renewal.
_AUTH_RETRY_TIME = 5.0
#: How long a stopping worker waits for its functions and for a node to take their tasks back, in seconds.
_RETURN_TIME = 7.0
#: How long a stopping worker waits for assignments that were already on their way, in seconds.
ARRIVAL_TIME = 0.05
#: A suspended plain function keeps its thread.
_MAX_CACHED_THREADS = 100


class Observer:
    """Receives the events of a worker on the I/O loop. `hypha run` uses them to recover from a crash."""

    def began(self, agent: str, attempt: Attempt) -> None:
        pass

    def ended(self, agent: str, attempt: Attempt) -> None:
        pass

    def stuck(self, attempt: Attempt) -> None:
        pass

    def blocked(self) -> None:
        """A function that refuses to stop has blocked the event loop for a minute. Only a new process helps."""

    def retired(self, agent: str) -> None:
        logger.warning("%s was retired, and takes no more tasks", agent)


class AgentWorker:
    """The connection and the running tasks of one agent. It lives on the I/O loop."""

    def __init__(
        self,
        definition: Definition[Any, Any],
        transport: Transport,
        user_loop: asyncio.AbstractEventLoop,
        observer: Observer,
        isolation: Isolation,
        cache_size: int,
        create_run: RunFactory,
        on_stuck: Callable[[], None],
    ) -> None:
        self.definition, self.user_loop, self.isolation = definition, user_loop, isolation
        self._transport, self._observer, self._on_stuck = transport, observer, on_stuck
        self.create_run = create_run
        self._session = Session(transport, self._handshake)
        #: Lets the cluster tell this worker from others of the same agent when it reconnects.
        self._instance = secrets.token_hex(8)
        self._started = time.monotonic()
        self._announced_capacity = 0
        self._completed: dict[str, None] = {}
        self._tasks: set[asyncio.Future[None]] = set()
        self._is_blocked = self.is_draining = self.is_closing = False
        self.connected = asyncio.Event()
        self.running: dict[str, Job] = {}
        self.cache = Cache(cache_size if definition._is_async else min(cache_size, _MAX_CACHED_THREADS), self._evict)
        self._sweeper = asyncio.ensure_future(self.cache.sweep())

    async def _handshake(self) -> list[dict[str, Any]]:
        # Each connection registers again, because a cluster without data directories forgets at a restart.
        definition, name = self.definition, segment(self.definition.name)
        if not self.is_draining:
            declared = present(
                capabilities=definition.capabilities,
                description=definition.description or None,
                cluster_concurrency=definition.cluster_concurrency,
            )
            declared["task_defaults"] = definition._task_defaults()
            await merge_manifest(self._transport, definition.name, declared | definition._manifest)
            if (workflow := definition._stored_workflow()) is not None:
                await self._transport.json("PUT", f"/api/workflows/{name}", workflow)
        self._announced_capacity = self._capacity()
        # With the uptime, a reconnection does not make this version the newest.
        identity = {
            "instance": self._instance,
            "version": definition.version,
            "uptime_ms": int((time.monotonic() - self._started) * 1000),
        }
        return [{"type": "unsubscribe"}, {"type": "work", "max": self._announced_capacity} | identity]

    def _capacity(self) -> int:
        return 0 if self.is_draining or self._is_blocked else self.isolation.capacity(self.definition.concurrency)

    def announce_capacity(self) -> None:
        if self._session.node is not None and self._announced_capacity != self._capacity():
            self._announced_capacity = self._capacity()
            self._session.post({"type": "work", "max": self._announced_capacity})

    def has_free_slot(self) -> bool:
        """A worker cannot know whether tasks wait for a slot of the whole cluster."""
        return len(self.running) < self._capacity() and self.definition.cluster_concurrency is None

    async def receive(self) -> None:
        """Returns when a client has retired the agent."""
        refused_since: float | None = None
        while True:
            try:
                message = await self._session.receive()
            except Unauthenticated:
                refused_since = refused_since or time.monotonic()
                if time.monotonic() > refused_since + _AUTH_RETRY_TIME:
                    raise
                await asyncio.sleep(0.2)
                continue
            refused_since = None
            if message["type"] == "retired":
                return await self._retire()
            self._handle(message)

    def _handle(self, message: dict[str, Any]) -> None:
        job = self.running.get(message.get("task", ""))
        match message["type"]:
            case "working":
                logger.info("%s takes tasks at %s", self.definition.name, self._transport.nodes.current)
                # The capacity may have changed while the worker was connecting.
                self.announce_capacity()
                self.connected.set()
            case "task":
                self._assign(message["data"])
            case "cancel" if job:
                job.successor = None
                job.withdraw()
            case "cancelling" if job and job.successor:
                job.successor["cancellation"] = message["data"]
            case "cancelling" if job:
                job.attempt.note_cancellation(message["data"])
            case "ready" if job:
                job.notify()

    def _assign(self, assignment: dict[str, Any]) -> None:
        """After a reconnection, a node assigns the running tasks again, perhaps with higher tokens."""
        job = self.running.get(assignment["id"])
        if job is None:
            self._begin(assignment)
        elif job.is_returning and job.attempt.is_of(assignment) and assignment["token"] <= job.attempt.token:
            return
        elif job.is_returning or job.is_withdrawn or not job.attempt.is_continued_by(assignment):
            job.successor = assignment
            job.withdraw()
        else:
            job.attempt.renew(assignment)
            job.notify()

    def _begin(self, assignment: dict[str, Any]) -> None:
        if cached := self.cache.take(assignment):
            cached.attempt.resume(assignment)
        attempt = cached.attempt if cached else Attempt(self._transport, self._session, assignment)
        job = self.running[attempt.id] = Job(self, attempt, cached)
        self._tasks.add(task := asyncio.ensure_future(self._work(job)))
        task.add_done_callback(self._tasks.discard)

    async def _work(self, job: Job) -> None:
        attempt, name = job.attempt, self.definition.name
        self._observer.began(name, attempt)
        heartbeats = asyncio.ensure_future(attempt.keep_lease(job.withdraw))
        try:
            # A node that has not replicated a result yet may assign its task again.
            if attempt.id not in self._completed or not await attempt.has_ended():
                self._completed.pop(attempt.id, None)
                await job.work()
        except (Conflict, NotFound) as error:
            logger.info("%s: the outcome of task %s is no longer needed: %s", name, attempt.id, error)
        except HyphaError as error:
            logger.error("%s: cannot report on task %s: %s", name, attempt.id, error)
        finally:
            heartbeats.cancel()
            self._observer.ended(name, attempt)
            del self.running[attempt.id]
            if job.has_completed:
                self._completed[attempt.id] = None
                if len(self._completed) > _REMEMBERED_COMPLETIONS:
                    del self._completed[next(iter(self._completed))]
            if job.successor is not None:
                self._assign(job.successor)

    # Stopping functions

    async def stop(self, invocation: Invocation) -> Ending | None:
        if (ending := await invocation.stop()) is None:
            logger.error(
                "%s: task %s was stopped, but its function is still running; it must not block or catch BaseException",
                self.definition.name,
                invocation.attempt.id,
            )
            self._observer.stuck(invocation.attempt)
            if self.definition._is_async and invocation.run.has_operations:
                self._on_stuck()
        return ending

    async def _evict(self, invocation: Invocation) -> None:
        # The function is not to blame while another one blocks the loop.
        if self.definition._is_async:
            await next_turn(self.user_loop)
        await self.stop(invocation)

    def set_blocked(self, is_blocked: bool) -> None:
        """While the event loop is blocked, the tasks of an async function go to other workers."""
        self._is_blocked = is_blocked and self.definition._is_async
        self.announce_capacity()
        if self._is_blocked:
            for job in self.running.values():
                job.withdraw()

    # Shutting down

    def drain(self) -> None:
        """Takes no further tasks. Durable functions are handed over once their running steps are recorded."""
        self.is_draining = True
        self.announce_capacity()
        for job in self.running.values():
            job.attempt.changed.set()

    async def _retire(self) -> None:
        self._observer.retired(self.definition.name)
        # The cluster still accepts the results of steps. It ends other tasks at their next heartbeat.
        self.drain()
        await self._session.aclose()
        while self._tasks:
            await asyncio.wait(self._tasks)
        self.cache.close()

    async def return_tasks(self) -> None:
        """Returns the unfinished tasks, and those that still arrive. The cluster would keep them for a reconnection."""
        self.is_closing = True
        # Otherwise the cluster would assign the returned tasks to this worker again.
        self.drain()
        for job in self.running.values():
            job.withdraw()
        self.cache.close()
        deadline = time.monotonic() + _RETURN_TIME
        while time.monotonic() < deadline:
            await asyncio.sleep(ARRIVAL_TIME)
            if not self.running and not self.cache.unwinding:
                return

    async def close(self) -> None:
        for job in self.running.values():
            job.successor = None
        for task in (self._sweeper, *self._tasks):
            task.cancel()
        await self._session.aclose()

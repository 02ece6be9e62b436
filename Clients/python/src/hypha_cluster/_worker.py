"""Takes tasks from the cluster, runs their functions, and reports the outcomes."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from . import _attribution
from ._attempt import Attempt
from ._client import AsyncClient
from ._definition import Definition
from ._invocation import FinalError, Invocation, Outcome, Suspend, format_error
from ._loop import call_soon, io_loop, submit, wait_until_set
from ._sync import Client
from ._transport import Session, Transport, logger
from ._values import Duration, present, references, seconds, segment, truncate
from .errors import APIError, BlobError, Conflict, HyphaError, NonRetryableError, NotFound, Unauthenticated

_MAX_REASON_BYTES = 1000
_REMEMBERED_COMPLETIONS = 1000
#: How long a token may be refused, in seconds. A node may not know a new one yet, or its renewal.
_AUTH_RETRY_TIME = 5.0
#: How long a stopping worker waits for its functions and for a node to take their tasks back, in seconds.
_RETURN_TIME = 7.0
#: How long a stopping worker waits for assignments that were already on their way, in seconds.
_ARRIVAL_TIME = 0.05
#: How long the cluster keeps the concurrency key of a cancelled task whose agent has not stopped, in seconds.
_STOP_TIME = 600.0


class Observer:
    """Receives the events of a worker on the I/O loop. `hypha run` uses them to recover from a crash."""

    def began(self, agent: str, attempt: Attempt) -> None:
        pass

    def ended(self, agent: str, attempt: Attempt) -> None:
        pass

    def stuck(self, attempt: Attempt) -> None:
        pass

    def retired(self, agent: str) -> None:
        logger.warning("%s was retired, and takes no more tasks", agent)


class Worker:
    """Runs agents and workflows. Use it inside an asyncio application; for a script, `run` is simpler.

    Async functions run on the loop that awaits `serve`, and plain functions in threads.

    Args:
        client: Provides the nodes and the token, which must be allowed to act as each of the agents.
        drain_timeout: How long running tasks may take after `stop`.
    """

    def __init__(
        self,
        *definitions: Definition[Any, Any],
        client: Client | AsyncClient | None = None,
        drain_timeout: Duration = 30,
    ) -> None:
        if not definitions or not all(isinstance(definition, Definition) for definition in definitions):
            raise TypeError("expected one or more functions that are decorated with @agent or @workflow")
        for definition in definitions:
            # This refuses unusable annotations before the first task.
            definition._output_type()
        names = [definition.name for definition in definitions]
        if len(set(names)) < len(names):
            raise ValueError(f"two definitions are named {max(names, key=names.count)}; rename one with name=")
        self._definitions, self._drain_timeout = definitions, seconds(drain_timeout)
        self._transport = (client._async if isinstance(client, Client) else client or AsyncClient())._transport
        self._tokens: Mapping[str, str] = {}
        self._observer = Observer()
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
        _attribution.install()
        serving = asyncio.wrap_future(submit(self._serve(asyncio.get_running_loop())))
        try:
            await asyncio.shield(serving)
        except asyncio.CancelledError:
            self.stop(drain=False)
            await serving
            raise

    async def _serve(self, user_loop: asyncio.AbstractEventLoop) -> None:
        agents = [
            _AgentWorker(it, self._transport.acting_as(it.name, self._tokens.get(it.name)), user_loop, self._observer)
            for it in self._definitions
        ]

        async def announce() -> None:
            for agent in agents:
                await agent.connected.wait()
            self._ready.set()

        async def drain() -> None:
            await self._draining.wait()
            deadline = time.monotonic() + self._drain_timeout
            await asyncio.gather(*(agent.drain() for agent in agents))
            # The first pause lets assignments arrive that were already on their way.
            while not await wait_until_set(self._aborting, _ARRIVAL_TIME) and time.monotonic() < deadline:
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


@dataclass
class _Run:
    attempt: Attempt
    job: asyncio.Future[None] = field(init=False)
    #: Set when the cluster no longer wants this attempt, or the worker stops.
    withdrawn: asyncio.Event = field(default_factory=asyncio.Event)
    #: The attempt is ending without a result, so the cluster may assign the task again at any moment.
    is_returning: bool = False
    #: The next assignment of the same task. Two attempts never run at the same time in one worker.
    successor: dict[str, Any] | None = None

    async def wait_for(self, work: asyncio.Future[Any], timeout: float | None = None) -> None:
        """Waits until the work is done, the attempt is withdrawn, or the time is up."""
        withdrawal = asyncio.ensure_future(self.withdrawn.wait())
        try:
            await asyncio.wait([work, withdrawal], timeout=timeout, return_when=asyncio.FIRST_COMPLETED)
        finally:
            withdrawal.cancel()


class _AgentWorker:
    """The connection and the running tasks of one agent. It lives on the I/O loop."""

    def __init__(
        self,
        definition: Definition[Any, Any],
        transport: Transport,
        user_loop: asyncio.AbstractEventLoop,
        observer: Observer,
    ) -> None:
        self._definition, self._transport = definition, transport
        self._user_loop, self._observer = user_loop, observer
        self._session = Session(transport, self._handshake)
        self._capacity = definition.concurrency
        #: Lets the cluster tell this worker from others of the same agent when it reconnects.
        self._instance = secrets.token_hex(8)
        self._is_closing = False
        self._completed: dict[str, None] = {}
        self.connected = asyncio.Event()
        self.running: dict[str, _Run] = {}

    async def _handshake(self) -> list[dict[str, Any]]:
        # Each connection registers again, because a cluster without data directories forgets at a restart.
        definition, name = self._definition, segment(self._definition.name)
        if self._capacity > 0:
            manifest = {
                "status": "active",
                "capabilities": definition.capabilities,
                "description": definition.description,
            } | present(cluster_concurrency=definition.cluster_concurrency)
            await self._transport.json("PUT", f"/api/agents/{name}", manifest | definition._manifest)
            if (workflow := definition._stored_workflow()) is not None:
                await self._transport.json("PUT", f"/api/workflows/{name}", workflow)
        return [{"type": "unsubscribe"}, {"type": "work", "max": self._capacity, "instance": self._instance}]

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
            refused_since, run = None, self.running.get(message.get("task", ""))
            if message["type"] == "working":
                logger.info("%s takes tasks at %s", self._definition.name, self._transport.nodes.current)
                # The worker may have begun to drain while it was connecting.
                if self._capacity == 0:
                    await self.drain()
                self.connected.set()
            elif message["type"] == "task":
                self._assign(message["data"])
            elif message["type"] == "retired":
                self._observer.retired(self._definition.name)
                # The cluster still accepts the results of steps. It ends other tasks at their next heartbeat.
                await self.drain()
                while jobs := [it.job for it in self.running.values()]:
                    await asyncio.wait(jobs)
                return await self._session.aclose()
            elif message["type"] == "cancel" and run:
                run.successor = None
                run.withdrawn.set()
            elif message["type"] == "input" and run:
                run.attempt.receive(message["data"])

    async def drain(self) -> None:
        self._capacity = 0
        for run in self.running.values():
            run.attempt.is_draining = True
        await self._session.send({"type": "work", "max": 0})

    async def return_tasks(self) -> None:
        """Returns the unfinished tasks, and those that still arrive. The cluster would keep them for a reconnection."""
        self._is_closing = True
        # Otherwise the cluster would assign the returned tasks to this worker again.
        await self.drain()
        for run in self.running.values():
            run.withdrawn.set()
        deadline = time.monotonic() + _RETURN_TIME
        while (remaining := deadline - time.monotonic()) > 0:
            if jobs := [run.job for run in self.running.values()]:
                await asyncio.wait(jobs, timeout=remaining)
            await asyncio.sleep(_ARRIVAL_TIME)
            if not self.running:
                return

    async def close(self) -> None:
        for run in self.running.values():
            run.successor = None
            run.job.cancel()
        await self._session.aclose()

    def _assign(self, assignment: dict[str, Any]) -> None:
        """After a reconnection, a node assigns the running tasks again, perhaps with higher tokens."""
        run = self.running.get(assignment["id"])
        if run is None:
            run = self.running[assignment["id"]] = _Run(Attempt(self._transport, assignment))
            run.attempt.is_draining = self._capacity == 0
            run.job = asyncio.ensure_future(self._work(run))
        elif not run.attempt.is_of(assignment):
            run.successor = assignment
            run.withdrawn.set()
        elif run.is_returning and assignment["token"] <= run.attempt.token:
            return
        elif run.is_returning or run.withdrawn.is_set() or assignment["attempt"] != run.attempt.assignment["attempt"]:
            run.successor = assignment
            run.withdrawn.set()
        else:
            run.attempt.token = max(run.attempt.token, assignment["token"])

    async def _work(self, run: _Run) -> None:
        attempt, name = run.attempt, self._definition.name
        self._observer.began(name, attempt)
        heartbeats = asyncio.ensure_future(attempt.keep_lease(run.withdrawn.set))
        try:
            # A node that has not replicated a result yet may assign its task again.
            if attempt.id not in self._completed or not await attempt.has_ended():
                await self._report(run, None if self._is_closing else await self._load_and_invoke(run))
        except (Conflict, NotFound) as error:
            logger.info("%s: the outcome of task %s is no longer needed: %s", name, attempt.id, error)
        except HyphaError as error:
            logger.error("%s: cannot report on task %s: %s", name, attempt.id, error)
        finally:
            heartbeats.cancel()
            self._observer.ended(name, attempt)
            del self.running[attempt.id]
            if run.successor is not None:
                self._assign(run.successor)

    async def _load_and_invoke(self, run: _Run) -> Outcome | None:
        if references(run.attempt.assignment):
            loading = asyncio.ensure_future(run.attempt.load_assignment(self._definition._types["input"]))
            try:
                await run.wait_for(loading)
                if run.withdrawn.is_set():
                    return None
                if error := loading.exception():
                    return Outcome(error=FinalError(error) if isinstance(error, BlobError) else error)
            finally:
                loading.cancel()
        return await self._invoke(run)

    async def _invoke(self, run: _Run) -> Outcome | None:
        """Returns None if the function was stopped before it had a result."""
        invocation, timeout_ms = Invocation(self._definition, run.attempt, self._user_loop), self._definition.timeout_ms
        await run.wait_for(invocation.outcome, timeout_ms and timeout_ms / 1000)
        if invocation.outcome.done():
            return invocation.outcome.result()
        outcome = await invocation.cancel()
        if outcome is None:
            logger.error(
                "%s: task %s was cancelled, but its function is still running", self._definition.name, run.attempt.id
            )
            self._observer.stuck(run.attempt)
            if run.attempt.assignment.get("confirms_stop") and not self._is_closing:
                # A report would let the next task start while this function still runs.
                await asyncio.wait([invocation.outcome], timeout=_STOP_TIME)
        if not run.withdrawn.is_set():
            return Outcome(error=TimeoutError(f"it took longer than {timeout_ms} ms"))
        # A function that has noticed its cancellation may return half a result. Any other result is reported, because
        # the cluster may have to undo it.
        is_whole = outcome is not None and outcome.error is None and not run.attempt.has_noticed_cancellation
        return outcome if is_whole else None

    async def _report(self, run: _Run, outcome: Outcome | None) -> None:
        attempt = run.attempt
        error = outcome.error if outcome else None
        if outcome is not None and error is None:
            error = await self._complete(run, outcome.result)
            if error is None:
                return
        run.is_returning = True
        if isinstance(error, Suspend):
            await attempt.flush()
            await attempt.report("suspend", {"until": error.until})
        elif error is not None:
            await self._fail(attempt, error)
        else:
            await attempt.flush()
            # After a withdrawal, this ends the wait of an execution that is being undone.
            with contextlib.suppress(Conflict):
                reason = "the worker has stopped" if self._is_closing else "it was cancelled"
                await attempt.report("fail", {"reason": reason, "lost": True, "usage": attempt.usage})

    async def _send_result(self, run: _Run, fields: dict[str, Any]) -> None:
        """If the cluster has no room for the result of a step, this retries until the attempt ends."""
        while True:
            try:
                await run.attempt.report("complete", fields)
                return
            except APIError as error:
                if error.status != 507 or not run.attempt.assignment.get("execution_id") or run.withdrawn.is_set():
                    raise
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(run.withdrawn.wait(), 1)

    async def _complete(self, run: _Run, result: Any) -> BaseException | None:
        """Returns an error if the result cannot be stored."""
        attempt = run.attempt
        await attempt.flush()
        try:
            fields = {"result": result, "parts": attempt.parts, "usage": attempt.usage}
            metadata = {"metadata": attempt.result_metadata} if attempt.result_metadata else {}
            await self._send_result(run, fields | metadata)
        except (BlobError, TypeError) as error:
            return NonRetryableError(f"the result of {self._definition.name} cannot be stored: {error}")
        except APIError as error:
            if error.status not in (400, 403, 413, 422, 507):
                raise
            attempt.usage = [] if (error.field or "").startswith("usage") else attempt.usage
            # A cluster that is full may have space again later.
            kind = HyphaError if error.status == 507 else NonRetryableError
            return kind(f"the result of {self._definition.name} cannot be stored: {error}")
        self._completed[attempt.id] = None
        if len(self._completed) > _REMEMBERED_COMPLETIONS:
            del self._completed[next(iter(self._completed))]
        return None

    async def _fail(self, attempt: Attempt, error: BaseException) -> None:
        is_final = isinstance(error, NonRetryableError | FinalError)
        error = error.error if isinstance(error, FinalError) else error
        trace = format_error(error)
        logger.warning("%s: task %s has failed\n%s", self._definition.name, attempt.id, trace)
        attempt.is_muted = False
        attempt.log(trace[-15_000:], "error", is_limited=False)
        await attempt.flush()
        reason = type(error).__name__
        with contextlib.suppress(Exception):
            reason = (str(error) or reason) if type(error) is NonRetryableError else f"{reason}: {error}"
        fields = {"reason": truncate(reason, _MAX_REASON_BYTES), "retry": not is_final}
        await attempt.report("fail", fields | {"usage": attempt.usage})

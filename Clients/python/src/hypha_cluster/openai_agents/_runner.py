"""Runs an agent in a task, and takes the SDK's interruptions to the inbox."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
from collections.abc import AsyncIterator, Sequence
from typing import Any, Literal, cast

import agents
from agents import RunConfig, RunContextWrapper, RunResult, RunResultStreaming, RunState, ToolApprovalItem, UserError
from agents.run_config import RunOptions
from typing_extensions import Unpack

from .._durable.retry import Retry
from .._durable.signals import running_loop
from .._frameworks import AgentRun, check_options, framework_endings, rejection_reason, run_async
from .._values import Duration, to_plain
from ._agent import durable_config, require_durable
from ._recorder import Recorder, recording
from ._sessions import RunSession, saving_sessions
from ._tools import parsed

Input = str | list[agents.TResponseInputItem] | RunState[Any]

#: They name a history that the provider stores.
_HISTORY_OPTIONS = ("previous_response_id", "conversation_id")

# `UserError` is missing, because it reports a bug.
framework_endings += [
    *(agents.MaxTurnsExceeded, agents.ModelBehaviorError, agents.ModelRefusalError),
    *(agents.ModelTimeoutError, agents.ToolTimeoutError),
    *(agents.InputGuardrailTripwireTriggered, agents.OutputGuardrailTripwireTriggered),
    *(agents.ToolInputGuardrailTripwireTriggered, agents.ToolOutputGuardrailTripwireTriggered),
]


class Options(RunOptions[Any], total=False):
    retry: Retry | None
    approvers: Sequence[str] | None
    approval_timeout: Duration | None


def _sdk_options(options: Options) -> dict[str, Any]:
    return {name: it for name, it in options.items() if name not in ("retry", "approvers", "approval_timeout")}


def _arguments(item: ToolApprovalItem) -> Any:
    if item.arguments is not None:
        return parsed(item.arguments)
    call = to_plain(item.raw_item)
    return call.get("action") or call.get("operation") or call


def _identity(input: Input) -> Any:
    if not isinstance(input, RunState):
        return input
    state = input.to_json(context_serializer=lambda _: {})
    return [state["original_input"], [it["output"] for it in state["model_responses"]]]


class _Run:
    """The SDK ends its run at an interruption, so this may consist of several of those."""

    @staticmethod
    def begin(agent: agents.Agent[Any], input: Input, options: Options) -> _Run | None:
        session, late_id = options.get("session"), None
        # Some sessions choose their id at their first use.
        with contextlib.suppress(AttributeError, ValueError):
            late_id = None if session is None else session.session_id
        ids = [getattr(session, "__dict__", {}).get("session_id"), *map(options.get, _HISTORY_OPTIONS)]
        run = AgentRun.begin(agent.name, [_identity(input), ids], options.get("context"), late_id)
        return None if run is None else _Run(run, agent, options)

    def __init__(self, run: AgentRun, agent: agents.Agent[Any], options: Options) -> None:
        retry, approvers = options.get("retry"), options.get("approvers")
        check_options(retry, approvers)
        self._agent, self._approvers, self._approval_timeout = agent, approvers, options.get("approval_timeout")
        given, session, context = options.get("run_config"), options.get("session"), options.get("context")
        self._config = durable_config(given)
        for name in ("input_queue", "sandbox"):
            if getattr(self._config, name) is not None:
                raise UserError(f"a replay cannot restore RunConfig.{name}; run this agent with agents.Runner inside a step")
        require_durable(agent)
        self._owns_provider = not isinstance(given, RunConfig) and "model_provider" not in (given or {})
        self._options: dict[str, Any] = _sdk_options(options) | {"run_config": self._config}
        if session is not None:
            self._options["session"] = RunSession(session)
        context = context.context if isinstance(context, RunContextWrapper) else context
        self.recorder = Recorder(run, retry, agent.name, context)

    @contextlib.asynccontextmanager
    async def lifetime(self) -> AsyncIterator[None]:
        try:
            async with saving_sessions(self.recorder):
                yield
        finally:
            if self._owns_provider:
                await self._config.model_provider.aclose()

    async def complete(self, input: Input) -> RunResult:
        async with self.lifetime():
            while True:
                with recording(self.recorder):
                    result = await agents.Runner.run(self._agent, input, **self._options)
                if not result.interruptions:
                    return result
                input = await self.decide(result)

    def stream(self, input: Input) -> RunResultStreaming:
        with recording(self.recorder):
            return agents.Runner.run_streamed(self._agent, input, **self._options)

    async def decide(self, result: RunResult | RunResultStreaming) -> RunState[Any]:
        """Requests all approvals at once, and returns the state that continues the run."""
        recorder, items = self.recorder, result.interruptions
        requests = [
            recorder.run.approve(
                item.qualified_name or item.name or "tool",
                _arguments(item),
                key=recorder.key(index),
                agent=item.agent.name,
                by=self._approvers,
                timeout=self._approval_timeout,
            )
            for index, item in enumerate(items)
        ]
        decisions, state = await asyncio.gather(*requests), result.to_state()
        for item, decision in zip(items, decisions, strict=True):
            if decision:
                state.approve(item)
            else:
                state.reject(item, rejection_message=rejection_reason(decision))
                recorder.run.note_denial(item.name or "tool", _arguments(item), recorder.turn, item.agent.name)
        # The state has newer values.
        for name in ("context", *_HISTORY_OPTIONS):
            self._options.pop(name, None)
        return state


class _Stream:
    """Has the attributes of the SDK's latest result, and the events of all of them.

    Like the SDK's run, it has a task of its own, and so continues if the application stops reading its events.
    """

    def __init__(self, run: _Run, input: Input) -> None:
        self._run, self._result = run, run.stream(input)
        self._events = asyncio.Queue[agents.StreamEvent | None]()
        self._decision: asyncio.Task[RunState[Any]] | None = None
        #: Cleared while the application handles an event, so that `cancel` takes effect at that event.
        self._may_continue = asyncio.Event()
        self._readers = 0
        self.run_loop_task = asyncio.ensure_future(self._continue())
        self.run_loop_task.add_done_callback(lambda _: self._events.put_nowait(None))

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return RunResultStreaming

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_result"), name)

    def __str__(self) -> str:
        return str(self._result)

    @property
    def is_complete(self) -> bool:
        return self.run_loop_task.done() or self._run.recorder.cancellation == "immediate"

    def cancel(self, mode: Literal["immediate", "after_turn"] = "immediate") -> None:
        if self.is_complete:
            return
        self._run.recorder.cancellation = mode
        self._result.cancel(mode)
        self._may_continue.set()
        if self._decision is not None:
            self._decision.cancel()

    async def _continue(self) -> None:
        async with self._run.lifetime():
            while True:
                async for event in self._result.stream_events():
                    self._events.put_nowait(event)
                    if self._readers:
                        self._may_continue.clear()
                        await self._may_continue.wait()
                if self._run.recorder.cancellation or not self._result.interruptions:
                    return
                self._decision = asyncio.ensure_future(self._run.decide(self._result))
                await asyncio.wait([self._decision])
                if self._run.recorder.cancellation:
                    return
                self._result = self._run.stream(await self._decision)

    async def stream_events(self) -> AsyncIterator[agents.StreamEvent]:
        self._readers += 1
        try:
            while (event := await self._events.get()) is not None:
                yield event
                self._may_continue.set()
        except asyncio.CancelledError:
            self.cancel()
            self.run_loop_task.cancel()
            raise
        finally:
            self._readers -= 1
            self._may_continue.set()
        self._events.put_nowait(None)
        await self.run_loop_task


class Runner(agents.Runner):
    """An `agents.Runner` that records its runs inside a task. There, tools that need an approval wait in the inbox.

    Its methods have three more options:

    Args:
        retry: For a model call, tool, handoff or guardrail whose exception would end the run. By default a model call has
            `Retry()`, and the others have one try.
        approvers: The only agents that can approve the run's tools.
        approval_timeout: The time after which an unanswered approval counts as rejected.
    """

    @classmethod
    async def run(cls, starting_agent: agents.Agent[Any], input: Input, **options: Unpack[Options]) -> RunResult:
        if (run := _Run.begin(starting_agent, input, options)) is None:
            return await super().run(starting_agent, input, **_sdk_options(options))
        return await run.complete(input)

    @classmethod
    def run_sync(cls, starting_agent: agents.Agent[Any], input: Input, **options: Unpack[Options]) -> RunResult:
        # The SDK refuses a call on an event loop.
        if running_loop() is not None or (run := _Run.begin(starting_agent, input, options)) is None:
            return super().run_sync(starting_agent, input, **_sdk_options(options))
        return run_async(run.complete(input))

    @classmethod
    def run_streamed(
        cls, starting_agent: agents.Agent[Any], input: Input, *args: Any, **options: Unpack[Options]
    ) -> RunResultStreaming:
        positional = inspect.signature(super().run_streamed).bind(starting_agent, input, *args).arguments
        options.update(cast(Options, dict(list(positional.items())[2:])))
        if (run := _Run.begin(starting_agent, input, options)) is None:
            return super().run_streamed(starting_agent, input, **_sdk_options(options))
        return cast(RunResultStreaming, _Stream(run, input))

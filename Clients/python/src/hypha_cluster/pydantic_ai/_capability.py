"""The capability that users add to an agent."""

from __future__ import annotations

import asyncio
import copy
import uuid
from collections.abc import AsyncIterable, Sequence
from typing import Any

from pydantic_ai import AgentRunResult, AgentStreamEvent, DeferredToolRequests, DeferredToolResults, UserError
from pydantic_ai.agent import AbstractAgent, EventStreamHandler
from pydantic_ai.capabilities import AbstractCapability, CombinedCapability, WrapModelRequestHandler, WrapRunHandler
from pydantic_ai.durable_exec import BaseDurabilityCapability, conversation_id_from_run_id
from pydantic_ai.exceptions import AgentRunError
from pydantic_ai.messages import ModelMessagesTypeAdapter, ModelResponse
from pydantic_ai.models import Model, ModelRequestContext

from .._durable.retry import Retry
from .._durable.scope import current_scope, current_step
from .._durable.waits import sleep
from .._frameworks import AgentRun, History, Turn, check_options, framework_endings
from .._task import current_task
from .._values import Duration
from ..errors import Cancelled
from ._binding import ENGINE, AgentView, Toolset, durable_toolset
from ._inbox import Inbox
from ._messages import as_change, prompt_text, transcript
from ._steps import Backend, Context, Steps, other_worker_loop, published

_UNNAMED = "agent"

framework_endings.append(AgentRunError)


class HyphaDurability(BaseDurabilityCapability[Any]):
    """Makes the model calls and tools of an agent steps of the task that runs it. Outside a task it has no effect.

    Args:
        name: Identifies the agent's steps. By default it is the name with which the agent was constructed.
        retry: For a tool or a model call that raises. By default a tool has one try, and so has a model call if a
            capability handles its errors. Other model calls have `Retry()`.
        stream: Streams the model's text to the task's output in `run` and `run_sync` too.
        event_stream_handler: Receives the model's events while they arrive. It runs in steps, so a replay skips it.
        inbox: False returns approvals and questions to the caller, as `DeferredToolRequests`.
        approvers: The people who may approve a tool call.
        approval_timeout: Denies a tool call that nobody has decided within this time.
        store_conversations: Loads the history of the run's conversation from the cluster, and saves the new messages.
    """

    engine_spec = ENGINE

    def __init__(
        self,
        *,
        name: str | None = None,
        retry: Retry | None = None,
        stream: bool = False,
        event_stream_handler: EventStreamHandler[Any] | None = None,
        inbox: bool = True,
        approvers: Sequence[str] | None = None,
        approval_timeout: Duration | None = None,
        store_conversations: bool = False,
    ) -> None:
        check_options(retry, approvers)
        if not inbox and (approvers is not None or approval_timeout is not None):
            raise ValueError("approvers and approval_timeout apply to the inbox; remove them, or remove inbox=False")
        super().__init__(name=name, event_stream_handler=event_stream_handler)
        self._retry, self._streams, self._handler = retry, stream, event_stream_handler
        self._uses_inbox, self._approvers, self._approval_timeout = inbox, approvers, approval_timeout
        self._stores_conversations = store_conversations
        #: Only the copy for a run in a task has them.
        self._steps: Steps | None = None

    @property
    def in_durable_context(self) -> bool:
        return current_scope.get(None) is not None

    def for_agent(self, agent: AbstractAgent[Any, Any]) -> AbstractCapability[Any]:
        named = copy.copy(self)
        # A name that Pydantic AI infers later depends on the first caller in each process, so it cannot identify steps.
        named.name = self.name or agent.name or _UNNAMED
        return BaseDurabilityCapability.for_agent(named, AgentView(agent))

    async def for_run(self, ctx: Context) -> AbstractCapability[Any]:
        if not self.in_durable_context:
            return self
        assert self.agent is not None
        own = copy.copy(self)
        # The run gets its own registry of models, which ends with it.
        BaseDurabilityCapability.__init__(own, name=self.name, event_stream_handler=self._receive_events)
        own._steps = self._begin(ctx)
        bound = own.for_agent(self.agent)
        # The agent already has the capabilities that accompany this one.
        return bound.capabilities[-1] if isinstance(bound, CombinedCapability) else bound

    def _begin(self, ctx: Context) -> Steps:
        lines, task, conversation = transcript(ctx.messages), current_task(), self._conversation_id(ctx)
        # A fork may belong to another conversation. System prompts change with deployments, and often have the time.
        is_chosen = self._stores_conversations and task is not None and conversation != task.conversation_id
        history = [it for it in lines if it["role"] != "system"]
        identity = [prompt_text(ctx.prompt), history, conversation if is_chosen else None]
        run = AgentRun.begin(self.name, identity, ctx.deps, [it for it in lines if it["role"] == "system"])
        assert run is not None
        inferred = ctx.agent.name if self.name == _UNNAMED and ctx.agent is not None else None
        return Steps(run, inferred or self.name, self._retry)

    def _steps_of(self, ctx: Context) -> Steps:
        """A workspace is bound before the run has its copy of this capability, and may even be used before that."""
        return self._steps or (self.from_run_context(ctx) or self)._steps or self._begin(ctx)

    def get_durable_operation_backend(self) -> Backend:
        return Backend(self._steps_of)

    def get_default_run_id(self) -> str | None:
        if (scope := current_scope.get(None)) is None:
            return None
        with scope.engine.lock:
            place, restart = scope.names.count(f"run id of {self.name}"), scope.engine.history.restart
        return str(uuid.uuid5(uuid.NAMESPACE_URL, f"{scope.engine.settings.id}/{restart and restart['value']}/{place}"))

    def get_default_conversation_id(self, run_id: str) -> str | None:
        if not self.in_durable_context:
            return None
        # An agent that a tool runs is not a turn of the execution's conversation.
        task = current_task() if current_step() is None else None
        return (task.conversation_id if task else None) or conversation_id_from_run_id(run_id)

    def get_wrapper_toolset(self, toolset: Toolset) -> Toolset | None:
        if self._steps is None or self.agent is None:
            return None
        return durable_toolset(toolset, self.agent, self.get_durable_operation_backend())

    async def wrap_run(self, ctx: Context, *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        if self._steps is None:
            return await handler()
        # The run closes a model that it has built from a name, so a step on another loop has to build its own.
        self._register(ctx.model, None if other_worker_loop() else ctx.model_id)
        if (history := self._conversation(ctx)) is None:
            return await super().wrap_run(ctx, handler=handler)
        turn, items = await Turn.begin(self._steps.run, history)
        ctx.messages[:] = ModelMessagesTypeAdapter.validate_python(items)
        try:
            result = await super().wrap_run(ctx, handler=handler)
            await turn.finish(as_change(result.new_messages()))
        except (Exception, Cancelled, asyncio.CancelledError):
            # A run that raises gives its caller no messages to store.
            await turn.interrupt({})
            raise
        return result

    async def before_node_run(self, ctx: Context, *, node: Any) -> Any:
        if self._steps is not None and AbstractAgent.is_model_request_node(node):
            self._steps.note_denials(node.request, ctx)
        return await super().before_node_run(ctx, node=node)

    def _conversation(self, ctx: Context) -> History | None:
        if not self._stores_conversations:
            return None
        if ctx.messages:
            raise UserError(
                f"{self.name} has store_conversations=True, so it loads its own history; "
                "pass conversation_id= instead of message_history= or conversation="
            )
        id = self._conversation_id(ctx)
        return History(id) if id else None

    @staticmethod
    def _conversation_id(ctx: Context) -> str | None:
        """None in place of a generated one."""
        return None if ctx.conversation_id == conversation_id_from_run_id(ctx.run_id or "") else ctx.conversation_id

    def _register(self, model: object, name: str | None = None) -> None:
        """Lets a step use the run's model object. The base class would refuse it, or build another from its name."""
        if self._steps is not None and isinstance(model, Model) and name != "default":
            self.register_model(name or f"instance-{id(model)}", model)

    async def wrap_model_request(
        self, ctx: Context, *, request_context: ModelRequestContext, handler: WrapModelRequestHandler
    ) -> ModelResponse:
        self._register(request_context.model)
        return await super().wrap_model_request(ctx, request_context=request_context, handler=handler)

    async def before_model_request(self, ctx: Context, request_context: ModelRequestContext) -> ModelRequestContext:
        self._register(request_context.model)
        return await super().before_model_request(ctx, request_context)

    async def prepare_model_request(self, ctx: Context, request_context: ModelRequestContext) -> ModelRequestContext:
        self._register(request_context.model)
        return await super().prepare_model_request(ctx, request_context)

    async def _receive_events(self, ctx: Context, events: AsyncIterable[AgentStreamEvent]) -> None:
        remaining = published(events)
        if self._handler is not None:
            await self._handler(ctx, remaining)
        async for _ in remaining:
            pass

    @property
    def has_wrap_run_event_stream(self) -> bool:
        return self._handler is not None or (self._streams and self.in_durable_context)

    def wrap_run_event_stream(
        self, ctx: Context, *, stream: AsyncIterable[AgentStreamEvent]
    ) -> AsyncIterable[AgentStreamEvent]:
        # The base class records a step for each event of a tool, which only a handler of the application needs.
        return stream if self._handler is None else super().wrap_run_event_stream(ctx, stream=stream)

    def external_event_waiter(self) -> Inbox | None:
        return None if self._steps is None else Inbox(self._steps.run, self._approvers, self._approval_timeout)

    async def handle_deferred_tool_calls(
        self, ctx: Context, *, requests: DeferredToolRequests
    ) -> DeferredToolResults | None:
        inbox = self.external_event_waiter() if self._uses_inbox else None
        return None if inbox is None else await inbox.resolve(requests, ctx.run_step)

    async def durable_sleep(self, seconds: float) -> None:
        assert self._steps is not None
        with self._steps.run.scope("pause"):
            await sleep(max(seconds, 0))

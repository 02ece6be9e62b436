"""An agent that gives the SDK recording wrappers of its parts during a durable run.

It is a subclass and not a copy, because `as_tool` and `handoff` keep the agent that they were given, and applications
compare `result.last_agent` with their own objects.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import agents
from agents import FunctionTool, Handoff, ModelBehaviorError, RunConfig, RunContextWrapper, Tool, UserError
from agents.run_context import TContext

from .._durable.scope import current_scope
from .._frameworks import Span
from . import _internals
from ._guardrails import durable_guardrail, durable_guardrails, guardrail_keys
from ._models import DurableProvider, durable_model
from ._recorder import Recorder, current
from ._sessions import RunSession
from ._tools import durable_tool, parsed


def require_durable(start: Any) -> None:
    """Checks every agent that a run can reach, before any of them has an effect."""
    found, seen = [start], {id(start), id(None)}
    for agent in found:
        if not isinstance(agent, Agent):
            raise UserError(
                f"the agent {agent.name!r} would repeat its work after a failure; import Agent from "
                "hypha_cluster.openai_agents instead of from agents where it is defined"
            )
        others = [_internals.handoff_target(it) if isinstance(it, Handoff) else it for it in agent.handoffs]
        others += [_internals.sub_agent(it) for it in agent.tools if isinstance(it, FunctionTool)]
        found += [it for it in others if id(it) not in seen]
        seen.update(map(id, others))


def durable_config(given: RunConfig | dict[str, Any] | None) -> RunConfig:
    config = given if isinstance(given, RunConfig) else RunConfig(**given or {})
    return dataclasses.replace(
        config,
        model=durable_model(config.model),
        model_provider=DurableProvider(config.model_provider),
        input_guardrails=durable_guardrails(config.input_guardrails, "run.input"),
        output_guardrails=durable_guardrails(config.output_guardrails, "run.output"),
    )


def _durable_handoff(given: Any) -> Any:
    original = given if isinstance(given, Handoff) else agents.handoff(given)

    async def invoke(context: RunContextWrapper[Any], arguments: str) -> Any:
        if (recorder := current.get()) is None:
            return await original.on_invoke_handoff(context, arguments)
        # Only the callback of a custom handoff can supply its agent, so that runs outside the step.
        declared = _internals.handoff_target(original)
        with recorder.run.scope("choose", recorder.turn):
            target = declared or await original.on_invoke_handoff(context, arguments)

        async def body(_: Span) -> str:
            return str((await original.on_invoke_handoff(context, arguments) if declared else target).name)

        name = await recorder.step(
            "handoff",
            original.tool_name,
            body,
            key=recorder.turn,
            to=target.name,
            arguments=parsed(arguments),
            context=recorder.context,
            variables=recorder.run.variables(original.on_invoke_handoff),
            is_handled=lambda error: original.failure_error_function is not None or isinstance(error, ModelBehaviorError),
        )
        if name != target.name:
            raise UserError(
                f"{original.tool_name} has led to {name!r}, and now leads to {target.name!r}; restore the agent's name, "
                "or create the Handoff yourself and choose its agent in a step"
            )
        require_durable(target)
        recorder.agent = target.name
        return target

    wrapper = copy.copy(original)
    wrapper.on_invoke_handoff = invoke
    return wrapper


def _guardrails(place: str, recorder: Recorder, guardrails: list[Any]) -> list[Any]:
    keys = guardrail_keys(guardrails, place)
    return [recorder.wrapper(it, functools.partial(durable_guardrail, key=key)) for it, key in keys]


class _Field:
    """A field that reads as its wrapper during a durable run."""

    def __init__(self, wrap: Callable[[Recorder, Any], Any]) -> None:
        self._wrap = wrap

    def __set_name__(self, _: type, name: str) -> None:
        self._name = name

    def __set__(self, agent: object, value: Any) -> None:
        vars(agent)[self._name] = value

    def __get__(self, agent: object, _: type) -> Any:
        if agent is None:
            return self
        value, recorder = vars(agent)[self._name], current.get()
        # A hook may change the agent's lists, so only the SDK receives the wrappers.
        if recorder is None or not sys._getframe(1).f_globals.get("__name__", "").startswith("agents."):
            return value
        return self._wrap(recorder, value)


class Agent(agents.Agent[TContext]):
    """An `agents.Agent` whose model calls, tools, handoffs and guardrails are steps when `Runner` runs it in a task."""

    if not TYPE_CHECKING:
        model = _Field(lambda recorder, model: recorder.wrapper(model, durable_model))
        handoffs = _Field(lambda recorder, handoffs: [recorder.wrapper(it, _durable_handoff) for it in handoffs])
        input_guardrails = _Field(functools.partial(_guardrails, "input"))
        output_guardrails = _Field(functools.partial(_guardrails, "output"))

        @functools.wraps(agents.Agent.as_tool)
        def as_tool(self, *args, **kwargs):
            arguments = inspect.signature(super().as_tool).bind(*args, **kwargs).arguments
            for name, wrap in (("run_config", durable_config), ("session", RunSession)):
                if arguments.get(name) is not None:
                    arguments[name] = wrap(arguments[name])
            return super().as_tool(**arguments)

    async def get_all_tools(self, run_context: RunContextWrapper[TContext]) -> list[Tool]:
        tools = await super().get_all_tools(run_context)
        if (recorder := current.get()) is None:
            return tools
        recorder.agent = self.name
        return [recorder.wrapper(it, durable_tool) for it in tools]

    async def get_system_prompt(self, run_context: RunContextWrapper[TContext]) -> str | None:
        if current.get() is None and (scope := current_scope.get(None)) is not None and scope.frame.step is None:
            raise UserError(
                f"this run of {self.name!r} would not be recorded; import Runner from hypha_cluster.openai_agents "
                "instead of from agents"
            )
        return await super().get_system_prompt(run_context)

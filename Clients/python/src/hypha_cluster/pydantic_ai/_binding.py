"""Binds any agent and any toolset to Pydantic AI's durability base class.

That class serves engines whose steps run in other processes too. It therefore requires a name, a model and toolsets with
ids when the agent is constructed. Hypha's steps run in the agent's process, so it binds each run to whatever that run
uses, and supplies the missing names itself.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from pydantic_ai import UserError
from pydantic_ai.agent import AbstractAgent, WrapperAgent
from pydantic_ai.capabilities import CombinedCapability
from pydantic_ai.durable_exec import BaseDurabilityCapability, DurabilityEngineSpec, DurableOperationBackend
from pydantic_ai.models import Model
from pydantic_ai.toolsets import AbstractToolset, DynamicToolset, ExternalToolset, FunctionToolset, WrapperToolset

from ..errors import Cancelled, NonRetryableError
from ._codec import Codec

Toolset = AbstractToolset[Any]

ENGINE = DurabilityEngineSpec(
    engine_name="Hypha",
    durable_unit_noun="step",
    durable_container_noun="execution",
    codec=Codec(),
    serialization_failure=lambda error: NonRetryableError(f"the step has run, but its result has no stored form: {error}"),
    # A failed connection to an MCP server is then tried again, and a replay does not connect.
    toolset_lifecycles={"function": "enter-always", "mcp": "enter-in-durable-unit", "dynamic": "enter-never"},
    cancellation_error_types=(Cancelled,),
)


class AgentView(WrapperAgent[Any, Any]):
    """An agent without its toolsets, which are bound in each run."""

    @property
    def model(self) -> Model | str:
        return self.wrapped.model or "chosen-by-the-run"

    @property
    def toolsets(self) -> Sequence[Toolset]:
        return ()


class _ToolsetView(AgentView):
    """An agent with nothing but one toolset."""

    def __init__(self, agent: AbstractAgent[Any, Any], toolset: Toolset) -> None:
        super().__init__(agent)
        self._toolset = toolset

    @property
    def toolsets(self) -> Sequence[Toolset]:
        return (self._toolset,)

    @property
    def root_capability(self) -> CombinedCapability[Any]:
        return CombinedCapability([])


class _ToolsetBinder(BaseDurabilityCapability[Any]):
    engine_spec = ENGINE

    def __init__(self, backend: DurableOperationBackend[None]) -> None:
        super().__init__(name="toolset")
        self._backend = backend

    @property
    def in_durable_context(self) -> bool:
        return True

    def get_durable_operation_backend(self) -> DurableOperationBackend[None]:
        return self._backend


@dataclass
class _NamedFunctions(WrapperToolset[Any], FunctionToolset[Any]):  # type: ignore[misc]
    """Gives function tools an id. As a dynamic toolset they would be validated only after their approval."""

    name: str

    @property
    def id(self) -> str:
        return self.name

    def visit_and_replace(self, visitor: Callable[[Toolset], Toolset]) -> Toolset:
        return visitor(self)


def durable_toolset(toolset: Toolset, agent: AbstractAgent[Any, Any], backend: DurableOperationBackend[None]) -> Toolset:
    """Replaces each toolset in a tree with one whose calls are steps."""
    binder, functions, others = _ToolsetBinder(backend), itertools.count(1), itertools.count(1)

    def bind(leaf: Toolset) -> Toolset:
        return binder.for_agent(_ToolsetView(agent, leaf)).get_wrapper_toolset(leaf) or leaf

    def replace(leaf: Toolset) -> Toolset:
        if isinstance(leaf, ExternalToolset):
            return leaf
        # The base class refuses a toolset without an explicit id, and ignores one of a class that it does not know.
        with contextlib.suppress(UserError):
            if (bound := bind(leaf)) is not leaf:
                return bound
        if isinstance(leaf, FunctionToolset):
            return bind(_NamedFunctions(leaf, f"functions-{next(functions)}"))
        return bind(DynamicToolset(lambda _: leaf, per_run_step=False, id=f"toolset-{next(others)}"))

    return toolset.visit_and_replace(replace)

"""The methods of the async client for the registry of agents."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any

from ._base_client import BaseClient
from ._events import AsyncEventStream
from ._transport import Transport
from ._values import Duration, milliseconds, names, present, segment
from .errors import NotFound
from .models import Event, Manifest, PromptAgent

_AGENT_TOPICS = ("AgentLifecycle", "AgentStatusUpdates")


def _path(name: str) -> str:
    return f"/api/agents/{segment(name)}"


async def merge_manifest(transport: Transport, name: str, fields: Mapping[str, Any]) -> Any:
    """Registers an agent, keeps the other fields of its manifest, and returns the manifest."""
    return await transport.json("PUT", _path(name), fields, merge=True)


class AgentClient(BaseClient):
    async def register(
        self,
        *,
        capabilities: Sequence[str | Mapping[str, Any]] | None = None,
        description: str | None = None,
        resources: Sequence[str] | None = None,
        activities: Sequence[str] | None = None,
        status: str | None = None,
        agent_type: str | None = None,
        price: int | None = None,
        cluster_concurrency: int | None = None,
        profile: Mapping[str, Any] | None = None,
        metadata: Mapping[str, Any] | None = None,
        replace: bool = False,
    ) -> Manifest:
        """Registers the client's agent, and changes only the given fields of its manifest.

        The client then holds a connection, so the agent is present until the client is closed or its process dies.

        Args:
            capabilities: Names, or objects with a `name`. Like the other lists, it replaces the stored one.
            price: In credits for each task.
            profile: Merged key by key, like `metadata`. None as a value removes its key.
            replace: Removes all fields that are not given.
        """
        name = await self._name()
        fields = present(
            capabilities=None if capabilities is None else names("capabilities", capabilities),
            description=description,
            available_resources=None if resources is None else names("resources", resources),
            current_activities=None if activities is None else names("activities", activities),
            status=status,
            agent_type=agent_type,
            price=price,
            cluster_concurrency=cluster_concurrency,
            public_profile=profile,
            metadata=metadata,
        )
        if replace:
            manifest = await self._transport.json("PUT", _path(name), fields)
        else:
            manifest = await merge_manifest(self._transport, name, fields)
        await self._stay_present()
        return Manifest.model_validate(manifest)

    async def show_agent(self, name: str) -> Manifest:
        """Returns an agent's manifest, or raises `NotFound`."""
        return Manifest.model_validate(await self._transport.json("GET", _path(name)))

    async def agents(self) -> AsyncIterator[Manifest]:
        """Yields all registered agents, ordered by name."""
        async for manifest in self._transport.pages("/api/agents"):
            yield Manifest.model_validate(manifest)

    async def find_agents(
        self, *, capability: str | None = None, resource: str | None = None, present: bool | None = True
    ) -> list[Manifest]:
        """Returns the agents that meet all conditions. `present=False` selects absent agents, and None selects both."""
        found = self._transport.pages("/api/agents", capability=capability, resource=resource, alive=present)
        return [Manifest.model_validate(manifest) async for manifest in found]

    async def watch_agents(self, *, cursor: str = "") -> AsyncEventStream[Event]:
        """Subscribes to `AgentIntroduced`, `AgentStatusUpdated` and `AgentRetired`, whose `data` has the `agent_id`."""
        return await self._open_events(Event, [{"topic": topic} for topic in _AGENT_TOPICS], cursor)

    async def retire(self, name: str | None = None) -> None:
        """Unregisters an agent, by default the client's, if it is registered. It leaves its chats."""
        name = await self._name() if name is None else name
        with contextlib.suppress(NotFound):
            await self._transport.json("DELETE", _path(name))
        if name == await self._source():
            await self._presence.release()

    # Prompt agents

    async def set_prompt_agent(
        self,
        name: str,
        *,
        model: str,
        system_prompt: str | None = None,
        temperature: float | None = None,
        max_tokens: int | None = None,
        timeout: Duration | None = None,
        retries: int | None = None,
        metadata: dict[str, Any] | None = None,
    ) -> PromptAgent:
        """Creates an agent that a gateway runs, or replaces all its settings. `timeout` and `retries` apply to steps."""
        body = present(model=model, system_prompt=system_prompt, temperature=temperature, max_tokens=max_tokens)
        body |= present(timeout_ms=milliseconds(timeout), max_retries=retries, metadata=metadata)
        return PromptAgent.model_validate(await self._transport.json("PUT", f"/api/prompt-agents/{segment(name)}", body))

    async def prompt_agent(self, name: str) -> PromptAgent:
        """Returns a prompt agent, or raises `NotFound`."""
        return PromptAgent.model_validate(await self._transport.json("GET", f"/api/prompt-agents/{segment(name)}"))

    async def prompt_agents(self) -> AsyncIterator[PromptAgent]:
        """Yields the prompt agents."""
        async for found in self._transport.pages("/api/prompt-agents"):
            yield PromptAgent.model_validate(found)

    async def delete_prompt_agent(self, name: str) -> None:
        """Deletes a prompt agent, if it exists."""
        with contextlib.suppress(NotFound):
            await self._transport.json("DELETE", f"/api/prompt-agents/{segment(name)}")

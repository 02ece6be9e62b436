"""The async client."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import AsyncIterator, Sequence
from typing import Any, Literal

from ._attempt import Attempt
from ._base_client import polls, random_id
from ._events import AsyncEventStream, Consumer, Handler, Subscription, follow, runner
from ._loading import Loader
from ._packing import MAX_VALUE_BYTES
from ._schedule_client import ScheduleClient
from ._transport import POLL, RESPONSE_TIMEOUT, Response
from ._values import Duration, milliseconds, present, seconds, segment
from ._work_client import WorkClient
from .errors import NotFound
from .models import (
    CallEstimate,
    Chat,
    ChatMessage,
    ContextEntry,
    Event,
    Manifest,
    Message,
    PromptAgent,
    QueueGroup,
    Signal,
    Speaker,
)

#: Conversations share this many namespaces, because a cluster limits both namespaces and their keys.
_CONVERSATION_NAMESPACES = 1024


def conversation_place(id: str) -> tuple[str, str]:
    """The namespace of a conversation's history, and the prefix of its keys."""
    if not isinstance(id, str) or not 1 <= len(id.encode()) <= 256:
        raise ValueError(f"the id of a conversation must be a text of 1 to 256 bytes, not {id!r}")
    escaped = id.replace("%", "%25").replace("/", "%2F")
    return f"conversations.{zlib.crc32(id.encode()) % _CONVERSATION_NAMESPACES}", f"{escaped}/"


class AsyncClient(WorkClient, ScheduleClient):
    """A client of a Hypha cluster. `Client` is its blocking form.

    It uses one node until that fails, and then the next. It reads its own writes at any node, and never repeats a
    request that could take effect twice. Methods raise a subclass of `APIError`, or `ClusterUnreachable`. Durations are
    seconds or timedeltas. Values may be large, and may contain `bytes` and `File`.

    Args:
        nodes: URLs of nodes; by default those in HYPHA_NODES, or http://127.0.0.1:5000.
        agent: The name under which the client acts; by default HYPHA_AGENT, or else the holder of the token.
        token: By default HYPHA_TOKEN. An empty string sends none.
        ack: The acknowledgement level of writes. With `peer`, they survive the loss of the node.
        retry_timeout: How long to retry a request while no node can handle it.
    """

    @staticmethod
    def _of(attempt: Attempt) -> AsyncClient:
        client = AsyncClient(attempt.transport.nodes.urls)
        client._transport, client._attempt = attempt.transport, attempt
        return client

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    # Events

    async def _event(self, topic: str, type: str, data: Any, id: str | None, correlation_id: str | None) -> dict[str, Any]:
        event = {"id": id or random_id(), "topic": topic, "type": type, "source": await self._source(), "data": data}
        return event | present(correlation_id=correlation_id)

    async def publish(
        self, topic: str, type: str, data: Any = None, *, id: str | None = None, correlation_id: str | None = None
    ) -> Event:
        """Publishes an event. Events with the same `id`, a UUID, count as one."""
        event = await self._event(topic, type, data, id, correlation_id)
        return Event.model_validate(await self._transport.json("POST", "/api/events", event))

    async def request_reply(self, topic: str, type: str, data: Any = None, *, timeout: Duration = 30) -> Event:
        """Publishes an event and returns the first `reply` to it. Raises `NoReply` after the timeout."""
        response = await self._transport.send(
            "POST",
            "/api/request",
            await self._event(topic, type, data, None, None),
            {"timeout_ms": milliseconds(timeout)},
            timeout=seconds(timeout) + RESPONSE_TIMEOUT,
        )
        return Event.model_validate(await self._transport.load(response, required=True))

    async def reply(self, request: Event, data: Any = None) -> Event:
        """Answers the event of a `request_reply`."""
        if request.response_topic is None:
            raise ValueError(f"event {request.id} expects no reply, because it has no response_topic")
        type = request.response_event or "reply"
        return await self.publish(request.response_topic, type, data, correlation_id=request.correlation_id)

    async def events(self, topic: str, *, types: Sequence[str] | None = None, cursor: str = "") -> AsyncEventStream:
        """Subscribes to a topic or a pattern such as `jobs.>`, and returns an iterator.

        It starts now, after the `cursor` of an earlier event, or with `cursor="earliest"` at the oldest stored event.
        """
        self._streams.add(stream := AsyncEventStream(self._transport, present(topic=topic, types=types), cursor))
        return await stream._open()

    async def subscribe(
        self, topic: str, handler: Handler, *, types: Sequence[str] | None = None, cursor: str = ""
    ) -> Subscription:
        """Like `events`, but calls a handler for one event after another, in the background."""
        stream = await self.events(topic, types=types, cursor=cursor)
        return Subscription(follow(stream, runner(handler, isolated=self._isolates_handlers)), self._subscriptions)

    async def history(self, topic: str) -> AsyncIterator[Event]:
        """Yields the stored events on a topic or pattern, newest first."""
        async for event in self._transport.pages("/api/events", topic=topic):
            yield Event.model_validate(event | {"cursor": None, "attempt": None})

    # Queue groups

    async def consume(
        self,
        group: str,
        topic: str,
        handler: Handler,
        *,
        concurrency: int = 1,
        ack_deadline: Duration | None = None,
        max_attempts: int | None = None,
        retry_delay: Duration = 1,
        sharing: Literal["nearest", "even", "related"] | None = None,
        when_full: Literal["refuse", "drop"] | None = None,
    ) -> Subscription:
        """Joins a queue group, which gives each event to one of its consumers.

        An event is acknowledged when the handler returns. It is delivered again `retry_delay` after an exception, or
        when `ack_deadline` (30 seconds) has passed. After `max_attempts` (5) it becomes a dead letter.

        A full backlog refuses publishers if the group's creator may publish on the topic. Otherwise it drops its
        oldest events, and a warning is logged. Pass `when_full="refuse"` to get an error in that case.
        """
        command = {"type": "subscribe", "group": group, "filter": {"topic": topic}, "max_in_flight": concurrency}
        options = present(ack_deadline_ms=milliseconds(ack_deadline), max_attempts=max_attempts, sharing=sharing)
        options |= present(when_full=when_full)
        consumer = Consumer(self._transport, command | options, milliseconds(retry_delay))
        await consumer.join()
        return Subscription(consumer.run(runner(handler, isolated=self._isolates_handlers)), self._subscriptions)

    async def queue_group(self, name: str) -> QueueGroup:
        """Returns the status of a queue group."""
        return QueueGroup.model_validate(await self._transport.json("GET", f"/api/groups/{segment(name)}"))

    # Signals

    async def reward(self, scope: str, pattern: str, value: float = 1) -> None:
        """Strengthens a signal."""
        await self._reinforce("reward", scope, pattern, value)

    async def penalize(self, scope: str, pattern: str, value: float = 1) -> None:
        """Weakens a signal."""
        await self._reinforce("penalty", scope, pattern, value)

    async def _reinforce(self, type: str, scope: str, pattern: str, value: float) -> None:
        id = random_id()
        event = {"id": id, "trace_id": id, "type": type, "scope": scope, "agent_id": await self._source()}
        await self._transport.json("POST", "/api/events", event | {"payload": {"pattern": pattern, "value": value}})

    async def signals(
        self, scope: str | None = None, *, pattern: str | None = None, min_strength: float | None = None
    ) -> list[Signal]:
        """Returns the matching signals that have not decayed away."""
        found = self._transport.stored_items("/api/signals", scope=scope, pattern=pattern, min_strength=min_strength)
        return [Signal.model_validate(signal) async for signal in found]

    # Agents and direct messages

    async def register(
        self, *, capabilities: Sequence[str] = (), description: str | None = None, cluster_concurrency: int | None = None
    ) -> Manifest:
        """Registers the client's agent. A `Worker` does that for its agents."""
        manifest = present(capabilities=capabilities, description=description, cluster_concurrency=cluster_concurrency)
        return Manifest.model_validate(
            await self._transport.json("PUT", f"/api/agents/{segment(await self._name())}", manifest)
        )

    async def agents(self, *, capability: str | None = None, alive: bool | None = None) -> AsyncIterator[Manifest]:
        """Yields the registered agents."""
        async for manifest in self._transport.pages("/api/agents", capability=capability, alive=alive):
            yield Manifest.model_validate(manifest)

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

    async def send(
        self,
        to: str,
        content: Any,
        *,
        message_type: str = "notification",
        correlation_id: str | None = None,
        run_id: str | None = None,
        priority: int | None = None,
    ) -> Message:
        """Puts a message into an agent's mailbox, or with `to="broadcast"` into all mailboxes."""
        message = {"id": random_id(), "sender": await self._source(), "receiver": to, "content": content}
        message |= present(message_type=message_type, correlation_id=correlation_id, run_id=run_id, priority=priority)
        return Message.model_validate(await self._transport.json("POST", "/api/bus/messages", message))

    async def receive(self, *, wait: Duration = 0, limit: int | None = None) -> list[Message]:
        """Takes messages from the agent's mailbox, and waits for the first one if it is empty.

        If the node fails meanwhile, this raises `ClusterUnreachable`. Taken messages are then in /api/bus/history.
        If their large values cannot be loaded now, it raises too, and the next call returns these messages.
        """
        path = f"/api/bus/mailbox/{segment(await self._name())}/take"
        for wait_ms in polls(wait):
            if self._transport.taken_messages:
                break
            response = await self._transport.send(
                "POST",
                path,
                params={"wait_ms": wait_ms, "max": limit},
                idempotent=False,
                headers={"Hypha-Ack": "local"},
                timeout=POLL + RESPONSE_TIMEOUT,
            )
            self._transport.taken_messages.extend(response.json())
        return await self._load_taken_messages(limit)

    async def _load_taken_messages(self, limit: int | None) -> list[Message]:
        """Returns as many as fit into the memory for one value, and at least one if there is any."""
        waiting, taken, messages, size = self._transport.taken_messages, [], list[Message](), 0
        try:
            while waiting and len(messages) != limit and size < MAX_VALUE_BYTES:
                taken.append(waiting.popleft())
                loader = Loader(self._transport)
                messages.append(Message.model_validate(await loader.resource(taken[-1])))
                size += loader.used_bytes
        except BaseException:
            waiting.extendleft(reversed(taken))
            raise
        return messages

    # Models

    async def estimate_cost(self, /, model: str, messages: Sequence[dict[str, Any]], **fields: Any) -> CallEstimate:
        """Estimates a Chat Completions call without making it. `fields` are its other fields, such as `max_tokens`."""
        request = {"model": model, "messages": messages, **fields}
        return CallEstimate.model_validate(await self._transport.json("POST", "/api/costs/estimate", request))

    # Chats

    async def create_chat(
        self, participants: Sequence[str] = (), *, id: str | None = None, topic: str | None = None, open: bool = False
    ) -> Chat:
        """Creates a group chat. Any agent may join one that is `open`."""
        chat = {"id": id or random_id(), "chat_type": "group", "participants": participants}
        chat |= present(created_by=await self._name(), topic=topic, join="open" if open else "invite")
        return Chat.model_validate(await self._transport.json("POST", "/api/chats", chat))

    async def chats(self) -> AsyncIterator[Chat]:
        """Yields the agent's chats, newest first."""
        async for chat in self._transport.pages("/api/chats", agent_id=await self._name()):
            yield Chat.model_validate(chat)

    async def join_chat(self, chat: str, *, agent: str | None = None) -> None:
        """Joins a chat, or adds another agent to it."""
        await self._transport.json("PUT", f"/api/chats/{segment(chat)}/members/{segment(agent or await self._name())}", {})

    async def leave_chat(self, chat: str, *, agent: str | None = None) -> None:
        """Leaves a chat, or removes another agent from it."""
        await self._transport.json("DELETE", f"/api/chats/{segment(chat)}/members/{segment(agent or await self._name())}")

    async def send_to_chat(
        self, chat: str, content: Any, *, private_to: str | None = None, turn: int | None = None
    ) -> ChatMessage:
        """Sends a message to a chat. With the token of a `turn`, it raises `Conflict` if that turn has ended."""
        message = {"id": random_id(), "from": await self._name(), "content": content}
        message |= present(to=private_to, is_private=private_to is not None, token=turn)
        return ChatMessage.model_validate(
            await self._transport.json("POST", f"/api/chats/{segment(chat)}/messages", message)
        )

    async def chat_messages(self, chat: str, *, after: str | None = None) -> AsyncIterator[ChatMessage]:
        """Yields a chat's messages, oldest first. New ones are also events on the topic `Messages`."""
        async for message in self._transport.pages(f"/api/chats/{segment(chat)}/messages", after=after):
            yield ChatMessage.model_validate(message)

    async def request_turn(self, chat: str) -> Speaker:
        """Takes the turn to speak in a chat, or queues for it."""
        return Speaker.model_validate(await self._transport.json("POST", f"/api/chats/{segment(chat)}/speaker/request", {}))

    async def release_turn(self, chat: str, turn: int) -> Speaker:
        """Passes the turn with this token to the next agent."""
        path = f"/api/chats/{segment(chat)}/speaker/release"
        return Speaker.model_validate(await self._transport.json("POST", path, {"token": turn}))

    # Shared context

    async def _context_entry(self, response: Response) -> ContextEntry:
        entry = await self._transport.load(response, required=True)
        return ContextEntry.model_validate(entry | {"etag": response.http.headers.get("ETag")})

    async def get_context(self, key: str, *, namespace: str = "global") -> ContextEntry | None:
        """Returns an entry of the shared context, or None."""
        try:
            response = await self._transport.send("GET", f"/api/context/{segment(namespace)}/{segment(key)}")
        except NotFound:
            return None
        return await self._context_entry(response)

    async def set_context(
        self,
        key: str,
        value: Any,
        *,
        namespace: str = "global",
        ttl: Duration | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
    ) -> ContextEntry:
        """Sets a key. With the `etag` of an entry in `if_match`, or with `if_absent`, it may raise `PreconditionFailed`."""
        conditions = present(**{"If-Match": if_match, "If-None-Match": "*" if if_absent else None})
        response = await self._transport.send(
            "PUT",
            f"/api/context/{segment(namespace)}/{segment(key)}",
            {"value": value} | present(ttl_ms=milliseconds(ttl)),
            # The retry of a successful conditional write would fail, and the caller would apply its change again.
            idempotent=not conditions,
            headers=conditions,
        )
        return await self._context_entry(response)

    async def delete_context(self, key: str, *, namespace: str = "global") -> None:
        """Deletes a key, if it exists."""
        try:
            await self._transport.json("DELETE", f"/api/context/{segment(namespace)}/{segment(key)}")
        except NotFound:
            return

    async def clear_context(self, *, namespace: str, prefix: str | None = None) -> int:
        """Deletes all keys of a namespace, or those with a prefix, and returns their number.

        It is not repeated once a node may have executed it, because that would delete keys that were written since.
        """
        if prefix == "":
            raise ValueError("prefix must not be empty; omit it to delete all keys")
        path = f"/api/context/{segment(namespace)}"
        return int((await self.request("DELETE", path, params={"prefix": prefix}, idempotent=False))["deleted"])

    async def delete_conversation(self, id: str) -> None:
        """Deletes the history that an agent framework has stored for a thread or session. Its executions stay."""
        namespace, prefix = conversation_place(id)
        await self.clear_context(namespace=namespace, prefix=prefix)

    async def list_context(
        self,
        *,
        namespace: str = "global",
        prefix: str | None = None,
        order: Literal["asc", "desc"] | None = None,
        search: str | None = None,
    ) -> AsyncIterator[ContextEntry]:
        """Yields the entries of a namespace in the `order` of their keys, or those that match a `search`, best first."""
        path = f"/api/context/{segment(namespace)}"
        async for entry in self._transport.pages(path, prefix=prefix or None, order=order, q=search):
            yield ContextEntry.model_validate(entry)

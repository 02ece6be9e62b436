"""The blocking client. It runs an `AsyncClient` on the I/O loop, so that both have one implementation."""

from __future__ import annotations

import functools
import sys
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from typing import Any, Concatenate, ParamSpec, TypeVar, overload

from ._attempt import Attempt
from ._blocking_chat import Chat
from ._client import AsyncClient
from ._definition import Target
from ._events import EventStream
from ._file import File
from ._loop import block, iterate
from ._new_event import NewEvent
from ._streams import Stream
from ._values import Duration
from .models import Event, Message, Signal, SignalEvent

P = ParamSpec("P")
T = TypeVar("T")


def _blocking(
    method: Callable[Concatenate[AsyncClient, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[Client, P], T]:
    @functools.wraps(method)
    def wrapper(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> T:
        return block(method(self._async, *args, **kwargs))

    return wrapper


def _iterating(
    method: Callable[Concatenate[AsyncClient, P], AsyncIterator[T]],
) -> Callable[Concatenate[Client, P], Iterator[T]]:
    @functools.wraps(method)
    def wrapper(self: Client, /, *args: P.args, **kwargs: P.kwargs) -> Iterator[T]:
        return iterate(method(self._async, *args, **kwargs))

    return wrapper


class Client:
    """The blocking form of `AsyncClient`, with the same arguments and methods. Any number of threads may share one."""

    def __init__(
        self,
        nodes: str | Sequence[str] | None = None,
        *,
        agent: str | None = None,
        token: str | None = None,
        ack: str | None = None,
        retry_timeout: Duration = 60,
    ) -> None:
        self._async = AsyncClient(nodes, agent=agent, token=token, ack=ack, retry_timeout=retry_timeout)
        self._async._isolates_handlers = True

    @staticmethod
    def _of(attempt: Attempt) -> Client:
        client = Client(attempt.transport.nodes.urls)
        client._async._transport, client._async._attempt = attempt.transport, attempt
        return client

    def close(self) -> None:
        """See `AsyncClient.aclose`."""
        block(self._async._close(threading.current_thread(), has_failed=sys.exc_info()[0] is not None))

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        block(self._async._close(threading.current_thread(), has_failed=kind is not None))

    def receive(self, *, wait: Duration = 0, limit: int | None = None) -> list[Message]:
        """See `AsyncClient.receive`."""
        inbox = self._async._inbox
        batch = inbox.begin(threading.current_thread())

        async def fill() -> None:
            await inbox.fill(batch, await self._async._name(), wait, limit)

        try:
            block(fill())
        except BaseException:
            inbox.abandon(batch)
            raise
        return inbox.hand_over(batch)

    def acknowledge(self) -> None:
        """See `AsyncClient.acknowledge`."""
        self._async._inbox.finish(threading.current_thread())
        block(self._async._inbox.settle())

    def file(self, reference: File | Mapping[str, Any] | str) -> File:
        """See `AsyncClient.file`."""
        return self._async.file(reference)

    def publish_many(self, events: Iterable[NewEvent]) -> None:
        """See `AsyncClient.publish_many`."""
        publisher = block(self._async._bulk_publisher())
        for batch in publisher.batches(events):
            block(publisher.send(batch))
        publisher.finish()

    def events(self, topic: str, *, types: Sequence[str] | None = None, cursor: str = "") -> EventStream[Event]:
        """See `AsyncClient.events`."""
        return EventStream(block(self._async.events(topic, types=types, cursor=cursor)))

    def watch_signals(self, scope: str | None = None) -> Stream[Signal]:
        """See `AsyncClient.watch_signals`."""
        return Stream(block(self._async.watch_signals(scope)))

    def follow_signals(self, scope: str, *, cursor: str = "") -> EventStream[SignalEvent]:
        """See `AsyncClient.follow_signals`."""
        return EventStream(block(self._async.follow_signals(scope, cursor=cursor)))

    def watch_agents(self, *, cursor: str = "") -> EventStream[Event]:
        """See `AsyncClient.watch_agents`."""
        return EventStream(block(self._async.watch_agents(cursor=cursor)))

    def chat(
        self,
        id: str,
        *,
        create: bool = False,
        topic: str | None = None,
        open: bool = True,
        members: Sequence[str] = (),
        join: bool = True,
    ) -> Chat:
        """See `AsyncClient.chat`."""
        return Chat(block(self._async.chat(id, create=create, topic=topic, open=open, members=members, join=join)))

    def private_chat(self, other: str) -> Chat:
        """See `AsyncClient.private_chat`."""
        return Chat(block(self._async.private_chat(other)))

    @overload
    def result(self, id: str, of: Target[Any, T], *, timeout: Duration | None = None) -> T: ...
    @overload
    def result(self, id: str, *, timeout: Duration | None = None) -> Any: ...
    def result(self, id: str, of: Target[Any, Any] | None = None, *, timeout: Duration | None = None) -> Any:
        """See `AsyncClient.result`."""
        output = block(self._async.result(id, timeout=timeout))
        return output if of is None else of._output(output)

    request = _blocking(AsyncClient.request)
    paginate = _iterating(AsyncClient.paginate)
    upload = _blocking(AsyncClient.upload)
    download = _blocking(AsyncClient.download)
    delete_blob = _blocking(AsyncClient.delete_blob)
    publish = _blocking(AsyncClient.publish)
    request_reply = _blocking(AsyncClient.request_reply)
    reply = _blocking(AsyncClient.reply)
    subscribe = _blocking(AsyncClient.subscribe)
    history = _iterating(AsyncClient.history)
    consume = _blocking(AsyncClient.consume)
    queue_group = _blocking(AsyncClient.queue_group)
    propose = _blocking(AsyncClient.propose)
    reward = _blocking(AsyncClient.reward)
    penalize = _blocking(AsyncClient.penalize)
    report = _blocking(AsyncClient.report)
    choose = _blocking(AsyncClient.choose)
    rank = _blocking(AsyncClient.rank)
    signals = _blocking(AsyncClient.signals)
    register = _blocking(AsyncClient.register)
    show_agent = _blocking(AsyncClient.show_agent)
    find_agents = _blocking(AsyncClient.find_agents)
    retire = _blocking(AsyncClient.retire)
    agents = _iterating(AsyncClient.agents)
    set_prompt_agent = _blocking(AsyncClient.set_prompt_agent)
    prompt_agent = _blocking(AsyncClient.prompt_agent)
    prompt_agents = _iterating(AsyncClient.prompt_agents)
    delete_prompt_agent = _blocking(AsyncClient.delete_prompt_agent)
    send = _blocking(AsyncClient.send)
    estimate_cost = _blocking(AsyncClient.estimate_cost)
    chats = _iterating(AsyncClient.chats)
    open_vote = _blocking(AsyncClient.open_vote)
    cast_ballot = _blocking(AsyncClient.cast_ballot)
    show_vote = _blocking(AsyncClient.show_vote)
    wait_for_vote = _blocking(AsyncClient.wait_for_vote)
    get_context = _blocking(AsyncClient.get_context)
    set_context = _blocking(AsyncClient.set_context)
    delete_context = _blocking(AsyncClient.delete_context)
    clear_context = _blocking(AsyncClient.clear_context)
    delete_conversation = _blocking(AsyncClient.delete_conversation)
    list_context = _iterating(AsyncClient.list_context)
    lost_writes = _iterating(AsyncClient.lost_writes)
    post_task = _blocking(AsyncClient.post_task)
    task = _blocking(AsyncClient.task)
    tasks = _iterating(AsyncClient.tasks)
    wait_for_task = _blocking(AsyncClient.wait_for_task)
    task_output = _iterating(AsyncClient.task_output)
    answer = _blocking(AsyncClient.answer)
    cancel_task = _blocking(AsyncClient.cancel_task)
    retry_task = _blocking(AsyncClient.retry_task)
    task_steps = _iterating(AsyncClient.task_steps)
    send_task_message = _blocking(AsyncClient.send_task_message)
    delete_task = _blocking(AsyncClient.delete_task)
    delete_tasks = _blocking(AsyncClient.delete_tasks)
    define_workflow = _blocking(AsyncClient.define_workflow)
    start = _blocking(AsyncClient.start)
    execute = _blocking(AsyncClient.execute)
    execution = _blocking(AsyncClient.execution)
    executions = _iterating(AsyncClient.executions)
    cancel = _blocking(AsyncClient.cancel)
    pause = _blocking(AsyncClient.pause)
    resume = _blocking(AsyncClient.resume)
    resume_all = _blocking(AsyncClient.resume_all)
    retry = _blocking(AsyncClient.retry)
    fork = _blocking(AsyncClient.fork)
    steps = _iterating(AsyncClient.steps)
    send_message = _blocking(AsyncClient.send_message)
    delete_execution = _blocking(AsyncClient.delete_execution)
    delete_executions = _blocking(AsyncClient.delete_executions)
    logs = _iterating(AsyncClient.logs)
    approvals = _iterating(AsyncClient.approvals)
    approve = _blocking(AsyncClient.approve)
    reject = _blocking(AsyncClient.reject)
    set_schedule = _blocking(AsyncClient.set_schedule)
    schedule = _blocking(AsyncClient.schedule)
    schedules = _iterating(AsyncClient.schedules)
    schedule_times = _blocking(AsyncClient.schedule_times)
    pause_schedule = _blocking(AsyncClient.pause_schedule)
    resume_schedule = _blocking(AsyncClient.resume_schedule)
    delete_schedule = _blocking(AsyncClient.delete_schedule)

"""A session in the cluster, and the recording of other sessions."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from agents import SessionABC, SessionSettings, TResponseInputItem

from .. import _codecs
from .._client import AsyncClient
from .._durable.scope import current_step
from .._durable.steps import idempotency_key
from .._frameworks import AgentRun, Change, History, Span, Turn, is_about_content
from .._sync import Client
from .._task import current_task
from .._values import present, random_id, substitute
from ..errors import Cancelled, StepFailed
from ._recorder import Recorder, current, resolved


def _latest(items: list[Any], limit: int | None) -> Any:
    """A copy, because the log's entries are shared. As in the SDK's sessions, a negative limit means none."""
    return substitute(items if limit is None or limit < 0 else items[max(0, len(items) - limit) :], lambda it: it)


def _plain(value: Any) -> Any:
    """Like `to_plain`, but it keeps the numbers and texts that `pack` escapes."""
    return _codecs.decode(_codecs.escape(value))


class HyphaSession(SessionABC):
    """The history of a conversation, which every worker of the cluster can continue. In a task, its methods are steps.

    Args:
        session_id: By default the task's conversation, which `client.start(…, conversation=)` sets.
        client: By default that of the task, or else one for the nodes in HYPHA_NODES.
    """

    def __init__(
        self,
        session_id: str | None = None,
        *,
        client: Client | AsyncClient | None = None,
        session_settings: SessionSettings | dict[str, Any] | None = None,
    ) -> None:
        if session_id is None and (task := current_task()) is not None:
            session_id = task.conversation_id
        if not session_id:
            raise ValueError(
                "HyphaSession needs an id; pass one, or create it in a task that was started with conversation="
            )
        self.session_id, self._client = session_id, client
        self.session_settings = (
            SessionSettings(**session_settings) if isinstance(session_settings, dict) else session_settings
        )

    def _log(self) -> History:
        return History(self.session_id, self._client)

    async def _perform(self, name: str, action: Callable[[History, str | None], Awaitable[Any]]) -> Any:
        """`action` receives the id for its entry."""
        log, is_write = self._log(), name != "get_items"
        if (run := AgentRun.begin("session", [self.session_id, name])) is None:
            return await action(log, None)

        async def body(_: Span) -> Any:
            return await action(log, idempotency_key())

        # Inside a run, the turn belongs to that.
        if needs_turn := is_write and current.get() is None and current_step() is None:
            await run.begin_turn(log)
        result = await run.bookkeeping(name, body)
        if needs_turn:
            await log.end_turn()
        return result

    async def get_items(self, limit: int | None = None) -> list[TResponseInputItem]:
        if limit is None and self.session_settings is not None:
            limit = self.session_settings.limit

        async def read(log: History, _: str | None) -> Any:
            return _latest(await log.items(), limit)

        return list(await self._perform("get_items", read))

    async def add_items(self, items: list[TResponseInputItem]) -> None:
        if items:
            await self._perform("add_items", lambda log, id: log.change({"items": _plain(items)}, id))

    async def pop_item(self) -> TResponseInputItem | None:
        async def pop(log: History, id: str | None) -> Any:
            position = await log.change({"removed": 1}, id)
            return _latest(await log.items(position), 1)

        return next(iter(await self._perform("pop_item", pop)), None)

    async def clear_session(self) -> None:
        await self._perform("clear_session", lambda log, id: log.clear(id))


class _Turn:
    """A run's view of a `HyphaSession`: the history at its beginning, and its own changes."""

    turn: Turn

    async def begin(self, run: AgentRun, history: History) -> _Turn:
        self.turn, self._items = await Turn.begin(run, history)
        self._inherited = self._kept = len(self._items)
        return self

    def get_items(self, limit: int | None = None) -> Any:
        return _latest(self._items, limit)

    def add_items(self, items: list[Any]) -> None:
        self._items += _plain(items)

    def pop_item(self) -> Any:
        item = self._items.pop() if self._items else None
        self._kept = min(self._kept, len(self._items))
        return item

    def clear_session(self) -> None:
        self._items, self._kept = [], 0

    def change(self) -> Change:
        return present(removed=self._inherited - self._kept or None, items=self._items[self._kept :])


@contextlib.asynccontextmanager
async def saving_sessions(recorder: Recorder) -> AsyncIterator[None]:
    try:
        yield
        for view in recorder.sessions.values():
            await view.turn.finish(view.change())
    except (Exception, Cancelled, asyncio.CancelledError) as error:
        is_of_model = isinstance(error, StepFailed) and error.step.rpartition("/")[2].startswith("model#")
        for view in recorder.sessions.values():
            await view.turn.interrupt({} if is_of_model and is_about_content(error) else view.change())
        raise


#: For each session that keeps its items in this process, the steps that have changed it.
_applied: weakref.WeakKeyDictionary[Any, set[str]] = weakref.WeakKeyDictionary()


class RunSession:
    """The session that the SDK receives in place of the application's."""

    def __init__(self, session: Any) -> None:
        self._session = session

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The SDK prepares items differently for an `OpenAIConversationsSession`."""
        return type(self._session)

    def __getattr__(self, name: str) -> Any:
        value = getattr(vars(self).get("_session"), name)
        if current.get() is None:
            return value
        if name == "run_compaction":
            return lambda args=None: self._call(name, None, args)
        if name.startswith("_") and not isinstance(value, bool):
            # The SDK would use private methods in place of the recorded ones.
            raise AttributeError(name)
        return value

    async def get_items(self, limit: int | None = None, *, wrapper: Any = None) -> Any:
        return await self._call("get_items", wrapper, **present(limit=limit))

    async def add_items(self, items: list[Any], *, wrapper: Any = None) -> None:
        if items:
            await self._call("add_items", wrapper, items)

    async def pop_item(self, *, wrapper: Any = None) -> Any:
        return await self._call("pop_item", wrapper)

    async def clear_session(self, *, wrapper: Any = None) -> None:
        await self._call("clear_session", wrapper)

    async def _call(self, name: str, wrapper: Any, *args: Any, **kwargs: Any) -> Any:
        session, recorder = self._session, current.get()
        # A subclass may override the methods.
        if recorder is not None and type(session) is HyphaSession:
            if id(session) not in recorder.sessions:
                recorder.sessions[id(session)] = await _Turn().begin(recorder.run, session._log())
            return getattr(recorder.sessions[id(session)], name)(*args, **kwargs)

        def call(name: str, *args: Any, **kwargs: Any) -> Awaitable[Any]:
            method = getattr(session, name)
            context = present(wrapper=wrapper) if "wrapper" in inspect.signature(method).parameters else {}
            return resolved(method(*args, **kwargs, **context))

        if recorder is None:
            return await call(name, *args, **kwargs)
        is_volatile = name != "get_items" and str(getattr(session, "db_path", "")) == ":memory:"
        applied = _applied.setdefault(session, set()) if is_volatile else set()

        async def body(span: Span) -> Any:
            # A crash may have come between the write and its record.
            is_done = name == "add_items" and span.is_repeated and await call("get_items", limit=len(args[0])) == args[0]
            result = None if is_done else await call(name, *args, **kwargs)
            applied.add(write := random_id())
            return {"result": _plain(result), "id": write}

        record = await recorder.step("internal", name, body)
        if is_volatile and record["id"] not in applied:
            await call(name, *args, **kwargs)
            applied.add(record["id"])
        return record["result"]

"""A conversation as a list of items, to which each run of an agent adds one turn.

A turn has an id, which a retry, a fork and both sides of a partition share. An entry of the log is a *version* of a turn,
and the history has one version of each, at the place of its first.

A run may be stopped without a chance to clean up. So from its first tool on it keeps a *draft*, as a series of changes
under `drafts/`. The run replaces the draft with an entry when it ends. Otherwise the conversation's next writer does that.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Callable
from typing import Any

from .._durable.arguments import canonical, digest
from .._durable.scope import current_scope, is_replaying
from .._loading import Loader
from .._loop import submit
from .._transport import logger
from .._values import random_id, segment
from ..errors import Forbidden, HyphaError, NotFound
from .conversations import ConversationLog, Position
from .media import pack, unpack
from .runs import AgentRun
from .steps import Span

#: It adds `items`, after it has `removed` a number of earlier ones. A version also has the ids of its `turn` and its `run`.
#: A finished one has its `task`, and a `receipt` that is in that task's journal too.
Change = dict[str, Any]

#: These replace a tool's result in a draft. The result itself has yet to pass the application's hooks and guardrails.
TOOL_BEGUN = "The run was interrupted during this tool call, which may have had its effect."
TOOL_FINISHED = "This tool call has run, but the run was interrupted before its result was stored."


def _candidates(changes: list[Change]) -> list[list[Change]]:
    """For each turn its latest version, or all in which its latest run has finished, unless one of those is `chosen`."""
    turns: dict[object, list[Change]] = {}
    for index, change in enumerate(changes):
        key = change.get("turn", index)
        finished = [it for it in turns.get(key, ()) if "receipt" in it and it["run"] == change["run"]]
        if not finished or "chosen" in change:
            turns[key] = [change]
        elif "receipt" in change:
            turns[key] = [*finished, change]
    return list(turns.values())


class History(ConversationLog):
    async def items(self, position: Position | None = None) -> list[Any]:
        """The items at a position, or the present ones with other tasks' drafts. They are shared with other readers."""
        if position is None and not self._is_offline:
            drafts = await self._access(self._drafts())
            changes = [*await self.read(), *filter(None, drafts.values())]
            changes += await self._access(self._choose(changes))
        else:
            changes = await self.read(position)
        items: list[Any] = []
        for *_, change in _candidates(changes):
            del items[max(0, len(items) - change.get("removed", 0)) :]
            items += change.get("items", ())
        return items

    async def change(self, change: Change, id: str | None) -> Position:
        """Changes it outside a turn, and returns the position before that."""
        await self._access(self._settle())
        return await self.append(change, id)

    async def clear(self, id: str | None) -> None:
        await self._access(self._delete_drafts())
        await self.replace([], id)

    async def begin_turn(self) -> Any:
        position = await super().begin_turn()
        return {"turn": self.run_id, "position": await self._access(self._settle(position)) or position}

    async def _settle(self, position: Position | None = None) -> Position | None:
        """Logs drafts and choices, so that a position alone determines the items. Returns the new position, if any."""
        for name, draft in (drafts := await self._drafts()).items():
            if draft is not None:
                await self.append(draft, f"{name}/{digest(canonical(draft, False))}")
            await self._delete_drafts(name)
        for choice in (choices := await self._choose(await self.read(None if drafts else position))):
            await self.append(choice)
        return await self._names("tips") if drafts or choices else None

    async def _choose(self, changes: list[Change]) -> list[Change]:
        """Of the versions from both sides of a partition, the one on the journal's winning line counts."""
        choices = []
        for versions in (it for it in _candidates(changes) if len(it) > 1):
            receipts = await self._recorded_texts(versions[-1]["task"])
            choices.append(next((it for it in versions if it["receipt"] in receipts), versions[-1]) | {"chosen": True})
        return choices

    async def _recorded_texts(self, task: str) -> set[str]:
        """Unlike `/steps`, this route first catches up with the peers."""
        texts, path = set[str](), f"/api/tasks/{segment(task)}/journal"
        page: dict[str, Any] = {"has_more": True, "head": None}
        with contextlib.suppress(NotFound, Forbidden):
            while page["has_more"]:
                page = (await self._client._transport.send("GET", path, params={"after": page["head"]})).json()
                texts.update(it["value"] for it in page["entries"] if isinstance(it.get("value"), str))
        return texts

    async def _drafts(self) -> dict[str, Change | None]:
        """Those of other tasks, by name. One without its beginning is None: its writer has outlived its turn."""
        transport, prefix = self._client._transport, f"{self.prefix}drafts/"
        parts: dict[str, list[Any]] = {}
        async for item in transport.stored_items(self._path, prefix=prefix):
            part = unpack(await Loader(transport, required=True).value(item["value"]))
            if self._task is None or part["holder"] != self._holder():
                parts.setdefault(item["key"].removeprefix(prefix).rpartition(".")[0], []).append(part)
        drafts: dict[str, Change | None] = dict.fromkeys(parts)
        for name, series in parts.items():
            items: list[Any] = []
            for number, part in enumerate(series):
                if part["number"] == number:
                    items[part["kept"] :] = part["change"]["items"]
                    drafts[name] = part["change"] | {"items": items}
        return dict(sorted(drafts.items(), key=lambda it: len(it[1]["items"]) if it[1] else 0))

    async def _delete_drafts(self, name: str = "") -> None:
        await self._client.clear_context(namespace=self.namespace, prefix=f"{self.prefix}drafts/{name}")


class Turn:
    """The turn of one run. `snapshot` returns its change so far, in a form that another run can continue."""

    def __init__(self, run: AgentRun, history: History, id: str, snapshot: Callable[[], Change]) -> None:
        self._run, self._history, self._snapshot = run, history, snapshot
        self._ids, self._engine = {"turn": id, "run": run.id}, current_scope.get().engine
        #: Each replay and each side of a partition has its own draft in the turn's folder.
        self._folder, self._writer = digest(id), random_id()
        #: The items of the draft, or None once the turn has ended. Only the I/O loop uses these three.
        self._drafted: list[Any] | None = []
        self._parts, self._lock = 0, asyncio.Lock()

    @staticmethod
    async def begin(run: AgentRun, history: History, snapshot: Callable[[], Change]) -> tuple[Turn, list[Any]]:
        """Waits for earlier turns, and also returns their items. A replay receives the same ones."""
        begun: Any = await run.begin_turn(history)
        return Turn(run, history, begun["turn"], snapshot), await history.items(begun["position"])

    @property
    def _is_live(self) -> bool:
        return self._engine.ending is None and not self._history._is_offline and not is_replaying()

    def draft_soon(self) -> concurrent.futures.Future[None] | None:
        """For code outside steps, where a wait for the network would make the run differ from its replay."""
        return submit(self._draft(self._snapshot())) if self._is_live else None

    async def draft(self) -> None:
        """Call it in a step, before the step's effect."""
        if (write := self.draft_soon()) is not None:
            await asyncio.shield(asyncio.wrap_future(write))

    async def _draft(self, change: Change) -> None:
        history, items = self._history, change["items"]
        async with self._lock:
            if self._drafted is None or self._drafted == items:
                return
            pairs = list(zip(self._drafted, items, strict=False))
            kept = next((index for index, (old, new) in enumerate(pairs) if old != new), len(pairs))
            part = {"holder": history._holder(), "number": self._parts, "kept": kept}
            part["change"] = pack(self._ids | change | {"items": items[kept:]})
            key = f"{history.prefix}drafts/{self._folder}/{self._writer}.{self._parts:06}"
            try:
                await history._client.set_context(key, part, namespace=history.namespace)
                self._drafted, self._parts = items, self._parts + 1
                if self._parts == 1:
                    await self._delete_drafts(but=self._writer)
            except HyphaError as error:
                # The framework would take it for an error of the tool. The next write includes these items.
                logger.warning("the unfinished turn of the conversation %s was not stored: %s", history.id, error)

    async def _delete_drafts(self, but: str | None = None) -> None:
        for writer in {it.partition(".")[0] for it in await self._history._names(f"drafts/{self._folder}")} - {but}:
            await self._history._delete_drafts(f"{self._folder}/{writer}")

    async def _store(self, change: Change, id: str) -> None:
        async with self._lock:
            await self._history.append(self._ids | change, id)
            self._drafted = None
            await self._delete_drafts()

    async def finish(self, change: Change) -> None:
        async def save(_: Span) -> str:
            version = change | {"task": self._history._holder()["task"], "receipt": self._writer}
            await self._history._access(self._store(version, self._writer))
            return self._writer

        await self._run.step("internal", "save_turn", save)
        await self._history.end_turn()

    async def interrupt(self) -> None:
        """This is no step, because a retry continues before it. It must not hide the run's own error."""
        if self._is_live:
            with contextlib.suppress(HyphaError):
                if any((change := self._snapshot()).values()):
                    await self._history._access(self._store(change, digest(canonical([self._ids, change], False))))
                await self._history.end_turn()

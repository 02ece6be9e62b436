"""A conversation as a list of items, to which each run of an agent adds one turn.

A turn has an id, which a retry, a fork and both sides of a partition share. An entry of the log is a *version* of a turn,
and the history has one version of each, at the place of its first.
"""

from __future__ import annotations

import contextlib
from typing import Any

from .._durable.arguments import canonical, digest
from .._durable.scope import current_scope, is_replaying
from .._values import random_id, segment
from ..errors import Forbidden, HyphaError, NotFound
from .conversations import ConversationLog, Position
from .runs import AgentRun
from .steps import Span

#: It adds `items`, after it has `removed` a number of earlier ones. A version also has the ids of its `turn` and its `run`.
#: A finished one has its `task`, and a `receipt` that is in that task's journal too.
Change = dict[str, Any]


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
        """The items at a position, or the present ones. They are shared with other readers."""
        changes = await self.read(position)
        if position is None and not self._is_offline:
            changes += await self._access(self._choose(changes))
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
        await self.replace([], id)

    async def begin_turn(self) -> Any:
        position = await super().begin_turn()
        return {"turn": self.run_id, "position": await self._access(self._settle(position)) or position}

    async def _settle(self, position: Position | None = None) -> Position | None:
        """Logs choices, so that a position alone determines the items. Returns the new position, if any."""
        for choice in (choices := await self._choose(await self.read(position))):
            await self.append(choice)
        return await self._names("tips") if choices else None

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


class Turn:
    """The turn of one run."""

    def __init__(self, run: AgentRun, history: History, id: str) -> None:
        self._run, self._history = run, history
        self._ids, self._engine = {"turn": id, "run": run.id}, current_scope.get().engine

    @staticmethod
    async def begin(run: AgentRun, history: History) -> tuple[Turn, list[Any]]:
        """Waits for earlier turns, and also returns their items. A replay receives the same ones."""
        begun: Any = await run.begin_turn(history)
        return Turn(run, history, begun["turn"]), await history.items(begun["position"])

    async def finish(self, change: Change) -> None:
        # Each side of a partition has its own.
        receipt = random_id()

        async def save(_: Span) -> str:
            version = self._ids | change | {"task": self._history._holder()["task"], "receipt": receipt}
            await self._history.append(version, receipt, ends_turn=True)
            return receipt

        await self._run.bookkeeping("save_turn", save)

    async def interrupt(self, change: Change) -> None:
        """Ends it after an exception, which it must not hide. This is no step, because a retry continues before it."""
        if self._engine.ending is None and not self._history._is_offline and not is_replaying():
            with contextlib.suppress(HyphaError):
                if any(change.values()):
                    await self._history.append(self._ids | change, digest(canonical([self._ids, change], False)))
                await self._history.end_turn()

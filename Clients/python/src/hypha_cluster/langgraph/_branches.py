"""Merges the branches of a thread, which arise from a partition and from a turn that runs again.

As in Git, a *head* is a checkpoint that no other has replaced. Readers see the merge of all heads, and the next checkpoint
stores it. Time travel replaces the heads, and so leaves nothing to merge.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from ._deltas import merge_updates
from ._histories import is_replaced, merge_lists
from ._internals import is_state_channel


class Writer(NamedTuple):
    """One attempt at a pass of a durable turn."""

    turn: str
    task: str
    pass_id: str


class Branch(NamedTuple):
    #: The checkpoint from which the graph continues.
    head: str
    ancestors: set[str]
    values: dict[str, Any]


@dataclass
class Branches:
    """The checkpoints of one namespace by their ids, from the oldest."""

    checkpoints: Mapping[str, Any]
    values: Callable[[str], dict[str, Any]]
    #: For a checkpoint, a channel and its value: the messages that complete it.
    completion: Callable[[str, str, list[Any]], list[Any]]
    recorded_passes: Collection[str]
    #: The channels whose values are lists of updates.
    deltas: Collection[str]

    def ancestors(self, head: str) -> set[str]:
        found, stack = set[str](), [head]
        while stack:
            if (id := stack.pop()) in self.checkpoints and id not in found:
                found.add(id)
                stack += [self.checkpoints[id]["parent"], *self.checkpoints[id].get("merged", ())]
        return found

    def writers(self, ids: Collection[str]) -> dict[str, Writer]:
        return {id: Writer(*it["writer"]) for id, it in self.checkpoints.items() if id in ids and "writer" in it}

    def merge(self, heads: Sequence[str]) -> Branch:
        merged, *others = (Branch(it, self.ancestors(it), self.values(it)) for it in heads)
        for other in others:
            merged = self._merge_two(merged, other)
        return merged

    def _merge_two(self, first: Branch, second: Branch) -> Branch:
        repeated = {it.turn: (id, it) for id, it in self.writers(second.ancestors - first.ancestors).items()}
        for base, old in reversed(self.writers(first.ancestors).items()):
            if old.turn in repeated:
                other, new = repeated[old.turn]
                has_lost = old.pass_id in self.recorded_passes and new.pass_id not in self.recorded_passes
                if has_lost and old.task == new.task and base not in second.ancestors:
                    return self._apply(other, first, second)
                return self._apply(base, second, first)
        common = next((it for it in reversed([*self.checkpoints]) if it in first.ancestors and it in second.ancestors), None)
        # The id of a checkpoint begins with its time.
        return self._apply(common, *sorted((first, second), key=lambda it: it.head))

    def _apply(self, base: str | None, source: Branch, target: Branch) -> Branch:
        """Applies the changes from `base` to `source`. The target wins a conflict."""
        original, values = self.values(base) if base else {}, dict(target.values)
        head = source.head if base == target.head else target.head
        for name in filter(is_state_channel, original.keys() | source.values.keys()):
            old, new, own = (it.get(name, []) for it in (original, source.values, values))
            if name not in source.values:
                if own == old:
                    values.pop(name, None)
            elif all(isinstance(it, list) for it in (old, new, own)):
                ending = [] if head == source.head else self.completion(source.head, name, new)
                if name in self.deltas:
                    values[name] = merge_updates(old, new, own, ending)
                else:
                    values[name] = own if is_replaced(old, own) else merge_lists(old, new, own, ending)
            elif own == old:
                values[name] = new
        return Branch(head, source.ancestors | target.ancestors, values)

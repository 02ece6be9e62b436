"""Completes and merges lists of messages, in the JSON form of `Codec`."""

from __future__ import annotations

import difflib
import itertools
from typing import Any

from langchain_core.messages import ToolMessage

from ._codec import Codec, short_digest

#: Begins the ids of the messages that complete a stopped turn. A retry of that turn replaces them.
_STOPPED = "stopped-"
_NO_RESULT = "The turn was stopped before this call returned a result. It may have had its effect."
_MAX_QUOTED_CHARACTERS = 1000


def is_message(plain: Any) -> bool:
    return isinstance(plain, dict) and plain.get("$") == "message"


def _field(plain: Any, name: str) -> Any:
    return plain["value"].get(name) if is_message(plain) else None


def _is_result(plain: Any) -> bool:
    return bool(_field(plain, "type") == "tool")


def _is_completion(plain: Any) -> bool:
    return str(_field(plain, "id")).startswith(_STOPPED)


def identity(plain: Any) -> str:
    return _field(plain, "id") or short_digest(plain)


def tool_results(plain: Any) -> list[Any]:
    """Finds them in a tool's outcome, which may be a `Command`."""
    if is_message(plain):
        return [plain] if _is_result(plain) else []
    parts = plain.values() if isinstance(plain, dict) else plain if isinstance(plain, list) else ()
    return [found for it in parts for found in tool_results(it)]


def _take(results: list[Any], call_id: str, name: str | None) -> Any:
    """Removes only the first match, because providers repeat ids."""
    for index, it in enumerate(results):
        if _field(it, "tool_call_id") == call_id and _field(it, "name") in (name, None):
            return results.pop(index)
    return None


def _missing_result(call: dict[str, Any], others: list[Any]) -> Any:
    """The other results are those of sub-agents, which have a history of their own."""
    quotes = [f"{_field(it, 'name')}: {str(_field(it, 'content'))[:_MAX_QUOTED_CHARACTERS]}" for it in others]
    text = "\n".join([_NO_RESULT, "These tools had finished:", *quotes]) if quotes else _NO_RESULT
    return Codec().encode(ToolMessage(text, tool_call_id=call["id"], name=call["name"], status="error"))


def completion(history: list[Any], pending: list[Any], results: list[Any]) -> list[Any]:
    """The messages that a stopped turn lacks, with a result for each tool call, because providers require that.

    Args:
        pending: Messages of finished nodes that have not reached the history.
        results: Those of all tools that have finished in the turn.
    """
    unused = list(results)
    turn = itertools.takewhile(lambda it: _field(it, "type") != "human", reversed(history))
    for it in filter(_is_result, [*turn, *pending]):
        _take(unused, _field(it, "tool_call_id"), _field(it, "name"))
    stored, written = list(itertools.takewhile(_is_result, reversed(history))), list(filter(_is_result, pending))

    def answers(message: Any, known: list[Any]) -> list[Any]:
        """A call without a result stands for itself."""
        calls = [it for it in _field(message, "tool_calls") or () if not _take(known, it["id"], it["name"])]
        return [_take(written, it["id"], it["name"]) or _take(unused, it["id"], it["name"]) or it for it in calls]

    last = history[-len(stored) - 1] if len(history) > len(stored) else None
    added = answers(last, stored)
    for message in itertools.filterfalse(_is_result, pending):
        added += [message, *answers(message, [])]
    added = [it if is_message(it) else _missing_result(it, unused) for it in added]
    ids = (f"{_STOPPED}{identity(last)}-{number}" for number in itertools.count())
    return [it | {"value": it["value"] | {"id": next(ids)}} for it in added]


def common_length(first: list[Any], second: list[Any]) -> int:
    return sum(1 for _ in itertools.takewhile(lambda it: it[0] == it[1], zip(first, second, strict=False)))


def _positions(base: list[Any], changed: list[Any]) -> dict[int, int]:
    """By the index of each element of `base` that is left, its new index."""
    same = common_length(base, changed)
    rests = [list(map(identity, it[same:])) for it in (base, changed)]
    blocks = difflib.SequenceMatcher(None, rests[0], rests[1], autojunk=False).get_matching_blocks()
    return {it: it for it in range(same)} | {same + a + it: same + b + it for a, b, size in blocks for it in range(size)}


def is_replaced(base: list[Any], changed: list[Any]) -> bool:
    """Whether a list is a single value, and not a history that grows."""
    return bool(base) and not is_message(base[-1]) and len(base) - 1 not in _positions(base, changed)


def merge_lists(base: list[Any], earlier: list[Any], later: list[Any], ending: list[Any]) -> list[Any]:
    """A three-way merge, in which the additions of `earlier` and its completion `ending` precede those of `later`."""
    start, positions = common_length(base, earlier), _positions(base, later)
    cut = max(positions.values(), default=-1) + 1
    if earlier == base and not any(map(_is_completion, later[cut : cut + 1])):
        return later
    replaced = {new for old, new in positions.items() if old >= start}
    before = [it for index, it in enumerate(later[:cut]) if index not in replaced]
    after = list(itertools.dropwhile(lambda it: _is_completion(it) or _is_result(it), later[cut:]))
    removed = [it for index, it in enumerate(base) if index not in positions]
    known = {_field(it, "id") for it in before + after + removed} - {None}
    added = [it for it in earlier[start:] + ending if _field(it, "id") not in known]
    if start and start - 1 not in positions:
        # A later turn has removed their calls, as in a summary.
        added = list(itertools.dropwhile(_is_result, added))
    return before + added + after

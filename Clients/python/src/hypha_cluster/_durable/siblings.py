"""Links the failures of concurrent tasks, threads and branches.

`gather` and `Executor.map` raise one exception and drop the others. Retry has to repeat those too, and is refused if one
of them has led to cleanup. Nothing here refers to an exception, whose traceback would keep generators from being closed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass

_EXITS = "_hypha_exits"


class Siblings:
    """The branches of a `gather`, or the tasks and threads that code has started before noticing a failure of one."""

    def __init__(self) -> None:
        self.exits: dict[Exit, None] = {}


@dataclass(eq=False)
class Exit:
    """An exception at the moment when it leaves a task, thread, branch or operation."""

    frame: object
    siblings: Siblings
    #: The operations that Retry has to remove, or None after cleanup.
    operations: list[str] | None
    #: The earlier exits of the exception and its causes.
    inner: list[Exit]
    #: Whether an operation with an effect has begun because of the exception since then.
    is_handled: Callable[[], bool]

    def attach(self, error: BaseException) -> None:
        vars(error).setdefault(_EXITS, []).append(self)


def exits_of(errors: Iterable[BaseException]) -> list[Exit]:
    return [it for error in errors for it in vars(error).get(_EXITS, ())]


def unhandled_siblings(exits: list[Exit], frame: object) -> Iterator[Exit]:
    """The handler of one failure stands for its siblings too, so those keep their outcomes."""
    seen: set[Siblings] = set()
    stack = [exits]
    while stack:
        own = [it for it in stack.pop() if it.frame is frame]
        seen.update(it.siblings for it in own if it.is_handled())
        for siblings in (it.siblings for it in own if it.siblings not in seen):
            seen.add(siblings)
            for sibling in list(siblings.exits):
                if sibling.frame is frame and not sibling.is_handled():
                    stack.append(sibling.inner)
                    yield sibling

"""Finds the variables of a durable function that a tool or a node can change without returning them.

Those are the cells of its closure, the object of a method, the arguments of a `functools.partial`, and the same for the
agents and tools that it refers to. They count only if the function holds them, so that a replay creates them anew. Other
executions may share the rest.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import itertools
import sys
import threading
from collections.abc import Iterable, Iterator
from types import CodeType, FrameType, FunctionType
from typing import Any, NamedTuple

from .._durable import objects, stacks
from .._durable.holdings import Holdings
from .._durable.results import SCALARS
from .._durable.scope import Names, Scope
from .._durable.signals import current_owner
from .._version import is_installed, is_of_library

#: The most elements of a collection that are searched for code.
_MAX_PARTS = 100


class _Candidate(NamedTuple):
    label: str
    #: The cell of a variable, or else the value itself.
    root: Any
    value: Any
    #: For a cell: the code that uses it, and the variable's name.
    user: tuple[CodeType, str] | None = None


class _Search:
    """Follows a framework's wrappers down to the code of the application, which may itself be installed as `package`."""

    def __init__(self, package: str) -> None:
        self._package, self._seen = package, set[int]()

    def is_own(self, variables: dict[str, Any]) -> bool:
        """Takes the variables of a module."""
        name = str(variables.get("__name__"))
        is_program = not is_installed(variables.get("__file__") or "") or name.partition(".")[0] == self._package
        return is_program and not name.startswith(objects.PACKAGE)

    def candidates(self, code: Any) -> Iterator[_Candidate]:
        if id(code) in self._seen or (objects.is_opaque(code) and not stacks.is_framework_object(code)):
            return
        self._seen.add(id(code))
        if isinstance(code, FunctionType):
            yield from self._of_closure(code)
        elif isinstance(code, functools.partial):
            yield from self.candidates(code.func)
            for place, value in (*enumerate(code.args), *code.keywords.items()):
                yield _Candidate(f"argument {place}", value, value)
                yield from self._follow([value])
        elif inspect.ismethod(code):
            yield from itertools.chain(self.candidates(code.__func__), self.candidates(code.__self__))
        else:
            is_own = not is_of_library(type(code)) or type(code).__module__.partition(".")[0] == self._package
            if is_own and not objects.is_opaque(code):
                yield _Candidate(type(code).__name__, code, code)
            yield from self._follow(getattr(code, "__dict__", {}).values())

    def _of_closure(self, function: FunctionType) -> Iterator[_Candidate]:
        values, code = objects.closure_of(function), function.__code__
        for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
            if name in values and self.is_own(function.__globals__):
                yield _Candidate(name, cell, values[name], (code, name))
        yield from self._follow(values.values())

    def _follow(self, values: Iterable[Any], depth: int = 2) -> Iterator[_Candidate]:
        """A framework's object may be another agent or a chain, which has its tools in a list or a dictionary."""
        for value in list(values):
            if callable(value) or stacks.is_framework_object(value):
                yield from self.candidates(value)
            elif depth and type(value) in (list, tuple, dict):
                parts = value.values() if type(value) is dict else value
                yield from self._follow(itertools.islice(parts, _MAX_PARTS), depth - 1)


def _stack(owner: object) -> Iterator[FrameType]:
    """The frames of a task or thread, from the innermost."""
    if isinstance(owner, asyncio.Task) and owner is not current_owner():
        return reversed(list(stacks.task_stack(owner)))
    if isinstance(owner, threading.Thread):
        return stacks.outwards(sys._current_frames().get(owner.ident or 0))
    # The frames beyond the event loop do not belong to the task.
    frames = stacks.outwards(sys._getframe())
    return itertools.takewhile(lambda it: it.f_globals.get("__name__") != "asyncio.events", frames)


def _owners(names: Names | None) -> Iterator[object]:
    while names is not None:
        yield names.owner
        names = names.parent


def held_variables(tools: Iterable[Any], scope: Scope) -> dict[str, Any]:
    """By a label that is the same in a replay, the cells and objects of the function that the code of these tools uses."""
    root = scope.engine.settings.code
    search = _Search(scope.engine.settings.package)
    if not (found := [it for tool in tools for it in search.candidates(tool)]):
        return {}
    owners = dict.fromkeys(_owners(scope.names))
    frames = [it for owner in owners for it in _stack(owner) if search.is_own(it.f_globals)]
    values = {str(index): it.value for index, it in enumerate(found) if type(it.value) not in SCALARS}
    held = Holdings(frames, root, values).held
    variables: dict[str, Any] = {}
    for index, it in enumerate(found):
        is_held = str(index) in held or any(it.user and _declares(frame.f_code, *it.user) for frame in frames)
        if is_held and not inspect.isroutine(it.value) and not any(it.root is other for other in variables.values()):
            variables[it.label if it.label not in variables else f"{it.label}#{index}"] = it.root
    return variables


def _declares(code: CodeType, inner: CodeType, name: str) -> bool:
    return name in code.co_cellvars and objects.contains_code(code, inner)

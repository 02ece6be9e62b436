"""Finds out from bytecode how code uses attributes, in order to tell the total of a cart from the cache of a service.

This goes by names, so it is an estimate. Leading underscores do not count: a property and its attribute have one name.
"""

from __future__ import annotations

import dis
import functools
import inspect
import itertools
from collections.abc import Iterator
from types import CodeType
from typing import NamedTuple

_MUTATORS = frozenset({"add", "append", "appendleft", "extend", "insert", "setdefault", "update"})
_LOADS = ("LOAD_ATTR", "LOAD_METHOD")
#: These release whatever an object has, so they do not depend on its state.
_CLOSERS = frozenset({"close", "aclose"})


class Usage(NamedTuple):
    reads: frozenset[str]
    #: The attributes and captured variables that it fills or counts up. Resetting one is no update.
    updates: frozenset[str]


def is_constant(source: dis.Instruction) -> bool:
    """Whether an instruction yields a constant or an empty collection."""
    return source.opname in ("LOAD_CONST", "LOAD_SMALL_INT") or (source.opname.startswith("BUILD_") and not source.arg)


def _statements(code: CodeType) -> Iterator[list[dis.Instruction]]:
    statement = []
    for it in dis.get_instructions(code):
        statement.append(it)
        if it.opname.startswith(("STORE_", "POP_TOP", "RETURN_")):
            yield statement
            statement = []
    yield statement


@functools.lru_cache(maxsize=4096)
def usage(code: CodeType) -> Usage:
    reads, updates = set[str](), set[str]()
    for statement in _statements(code):
        reads.update(it.argval for it in statement if it.opname in _LOADS)
        names = [it.argval for it in statement if it.opname in (*_LOADS, "LOAD_DEREF")]
        updates.update(name for name, following in itertools.pairwise(names) if following in _MUTATORS)
        match statement:
            case [*_, last] if last.opname == "STORE_SUBSCR":
                updates.update(names)
            case [*_, source, _, last] if last.opname == "STORE_ATTR" and is_constant(source):
                pass
            case [*_, last] if last.opname in ("STORE_ATTR", "STORE_DEREF"):
                updates.add(last.argval)
    for inner in code.co_consts:
        if isinstance(inner, CodeType) and inner.co_name.endswith(("comp>", "<genexpr>")):
            reads |= usage(inner).reads
    return Usage(frozenset(it.lstrip("_") for it in reads), frozenset(it.lstrip("_") for it in updates))


@functools.lru_cache(maxsize=1024)
def _methods(kind: type) -> dict[str, list[CodeType]]:
    methods: dict[str, list[CodeType]] = {}
    for base in kind.__mro__:
        for name, member in list(vars(base).items()):
            function = member.fget if isinstance(member, property) else member
            if inspect.isfunction(function) and inspect.isfunction(function := inspect.unwrap(function)):
                methods.setdefault(name.lstrip("_"), []).append(function.__code__)
    return methods


def _called(code: CodeType, kind: type) -> list[CodeType]:
    return [method for name in usage(code).reads - _CLOSERS for method in _methods(kind).get(name, ())]


def _reachable(code: CodeType, kind: type) -> set[CodeType]:
    found, stack = set(), [code]
    while stack:
        if (it := stack.pop()) not in found:
            found.add(it)
            stack += _called(it, kind)
    return found


@functools.lru_cache(maxsize=4096)
def step_depends(code: CodeType, kind: type, attribute: str, writer: CodeType) -> bool:
    """Whether `code` needs what `writer` has left in an attribute. Code that keeps it up to date, like a cache, does not."""
    name, reachable = attribute.lstrip("_"), _reachable(code, kind)
    is_read = any(name in usage(it).reads for it in reachable - _reachable(writer, kind))
    return is_read and not any(name in usage(it).updates for it in reachable)


@functools.lru_cache(maxsize=4096)
def caller_depends(code: CodeType, kind: type, attribute: str, writer: CodeType) -> bool:
    name = attribute.lstrip("_")
    if name in usage(code).reads and name != writer.co_name:
        return True
    return any(step_depends(it, kind, attribute, writer) for it in _called(code, kind))


@functools.lru_cache(maxsize=1024)
def given_attributes(kind: type) -> frozenset[str]:
    """Those that the constructor computes from its parameters, unlike a counter, a pool or a time of creation."""
    given = set()
    for code in _methods(kind).get("init__", ()):
        sources, is_given = set(code.co_varnames[1:]), False
        for statement in filter(None, _statements(code)):
            # From Python 3.13, one instruction can load two variables.
            loaded = [it.argval for it in statement if it.opname.startswith(("LOAD_FAST", "LOAD_DEREF"))]
            names = {name for it in loaded for name in (it if isinstance(it, tuple) else [it])}
            # The further targets of `self.a, self.b = a, b` have no value of their own.
            is_given = bool(names & sources) or (is_given and len(statement) <= 2)
            if is_given and statement[-1].opname == "STORE_ATTR":
                given.add(statement[-1].argval)
            elif not is_given and statement[-1].opname == "STORE_FAST":
                sources -= {statement[-1].argval} - set(code.co_varnames[: code.co_argcount])
    return frozenset(given)


@functools.lru_cache(maxsize=1024)
def updated_attributes(kind: type) -> frozenset[str]:
    """Those that a method updates after the construction."""
    methods = (it for name, codes in _methods(kind).items() if not name.endswith("init__") for it in codes)
    return frozenset(name for it in methods for name in usage(it).updates)

"""Tells the values that a function holds, which a replay creates anew, from those that outlive its run.

A step must not change what its function holds. Global objects, resources and the attributes in a class's `__transient__`
are exempt, and so is an object that only the step receives.
"""

from __future__ import annotations

import inspect
import itertools
import sys
from collections.abc import Collection, Iterator, Mapping
from types import AsyncGeneratorType, CodeType, FrameType, GeneratorType
from typing import Any

from . import objects
from .forms import Forms, Kind, StableForms
from .results import SCALARS

#: The label of a method's object, or of a closure.
RECEIVER = "the object that it belongs to"
#: A search opens at most this many objects, and looks at this many items of each.
_MAX_OPENED, _MAX_ITEMS = 1000, 10_000
#: The most classes of libraries whose contents have recorded digests.
_MAX_CONTENTS = 8
#: These have no parts that the function could hold.
_LEAVES = (Kind.TEXT, Kind.NAME, Kind.RESOURCE)


def _variables(frame: FrameType) -> dict[str, Any]:
    """Before Python 3.13, reading them leaves a copy in the frame, which must not delay the cleanup of a generator."""
    variables = dict(copy := frame.f_locals)
    if sys.version_info < (3, 13) and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        for name, it in variables.items():
            if type(it) in (GeneratorType, AsyncGeneratorType):
                del copy[name]
    return variables


def _is_standard_collection(value: Any, kind: Kind) -> bool:
    return kind is Kind.COLLECTION and type(value).__module__ in ("builtins", "collections")


def _describe(value: Any, name: str) -> str:
    return f"`{name}` through {value.__name__}()" if inspect.isfunction(value) else f"`{type(value).__name__}.{name}`"


class Holdings:
    """It keeps only the ids of the function's variables, because a generator among them cleans up when it is dropped."""

    def __init__(self, frames: list[FrameType], root: CodeType | None, values: dict[str, Any]) -> None:
        #: The application may itself be installed.
        packages = frozenset(it.f_globals.get("__name__", "").partition(".")[0] for it in (*frames[:1], *frames[-1:]))
        self._outermost = id(frames[-1].f_locals.get("self") if frames else None)
        self._globals: set[int] = set()
        enclosing: set[int] = set()
        variables: dict[int, Any] = {}
        for frame in frames:
            self._globals.update(map(id, list(frame.f_globals.values())))
            # A branch has no frame of the durable function, but uses its variables.
            outer = root if root is not None and objects.contains_code(root, frame.f_code) else frame.f_code
            for name, it in _variables(frame).items():
                if name in frame.f_code.co_freevars and name in outer.co_freevars:
                    enclosing.add(id(it))
                # Only the caller of a method knows where its object comes from.
                elif name != "self":
                    enclosing.discard(id(it))
                    variables[id(it)] = it
        self._variables, self._shared = set(variables), self._globals | enclosing
        self._packages, self.forms = packages, Forms(packages, self._shared)
        #: Those of `values` that the function holds.
        self.held: dict[str, Any] = {}
        #: For the others, the objects of the function that they refer to, as a bound method or a new list does.
        self.held_parts: dict[str, list[Any]] = {}
        #: The libraries' objects with content in `values`, each with whether the function holds it.
        self.contents: list[tuple[Any, bool]] = []
        reach = _Reach(self, list(variables.values()))
        for label, value in values.items():
            self._classify(label, value, reach)

    def is_outermost(self, value: Any) -> bool:
        """Whether it is the object of the outermost method, which may outlive the run."""
        return id(value) == self._outermost

    def is_global(self, value: Any) -> bool:
        return id(value) in self._globals

    def is_shared(self, value: Any) -> bool:
        return type(value) not in SCALARS and id(value) in self._shared

    def is_in_variable(self, value: Any) -> bool:
        return id(value) in self._variables

    def snapshot(self, values: dict[str, Any]) -> dict[tuple[str, str], str]:
        """By label and description, the digests of what a step with these arguments and variables must not change."""
        forms, named, whole = self.forms, dict[tuple[str, str], str](), dict[tuple[str, str], str]()
        for label, value in self.held.items():
            if (attributes := forms.attributes(value)) is None:
                whole[label, label] = forms.digest(value)
            for name, it in sorted((attributes or {}).items()):
                named[label, _describe(value, name)] = forms.digest(it, owner=value)
        for label, parts in self.held_parts.items():
            whole[f"the parts of {label}", label] = forms.digest(parts)
        for label, value in values.items():
            is_global_model = self.is_global(value) and forms.kind(value) is Kind.RECORD
            if not is_global_model and not (label in self.held and self.held[label] is value):
                whole[label, label] = forms.plain_digest(value, self.held_parts.get(label, ()))
        return named | whole

    def content_digests(self) -> dict[type, str]:
        """By class, the digests of `contents` that a replay can compare."""
        forms, groups = StableForms(self._packages), dict[type, list[Any]]()
        for value, _ in self.contents:
            groups.setdefault(type(value), []).append(value)
        digests = {kind: forms.digest(it) for kind, it in groups.items()}
        self.forms.formless += forms.formless
        return dict(itertools.islice(digests.items(), _MAX_CONTENTS))

    def _classify(self, label: str, value: Any, reach: _Reach) -> None:
        if self.is_shared(value) or objects.is_opaque(value):
            return
        found = list(self._objects_in([value]))
        # Plain arguments are watched wherever they come from, so they are not worth a search.
        is_plain = type(value) in (dict, tuple) and label != RECEIVER
        if self.is_in_variable(value) or (not is_plain and value in reach):
            self.held[label], is_held = value, True
        else:
            is_held = False
            if parts := self._parts_in(reach, found):
                self.held_parts[label] = parts
        for it in found:
            if (kind := self.forms.kind(it)) is Kind.LIBRARY and self._is_content(it):
                self.contents.append((it, is_held or it in reach))
            elif kind in (Kind.OWN, Kind.LIBRARY) and (is_held or it in reach):
                inner = [part for part in objects.attributes_of(it).values() if type(part) not in SCALARS]
                inner = list(self._objects_in(inner)) if kind is Kind.OWN else inner
                self.contents += [(part, True) for part in inner if self._is_content(part)]

    def _is_content(self, value: Any) -> bool:
        return not self.is_shared(value) and self.forms.is_content(value)

    def _objects_in(self, queue: list[Any]) -> Iterator[Any]:
        """Looks through collections and the fields of records."""
        seen = set[int]()
        for value in queue:
            if type(value) in SCALARS or id(value) in seen or id(value) in self._shared:
                continue
            seen.add(id(value))
            if type(value) is dict or type(value) is list:
                parts: Collection[Any] = value.values() if type(value) is dict else value
            elif (kind := self.forms.kind(value)) is Kind.TEXT or type(value) is bytes:
                continue
            else:
                parts = self.forms.plain_parts(value) or ()
                if not _is_standard_collection(value, kind):
                    yield value
            if not SCALARS.issuperset(map(type, parts)):
                queue += parts

    def _parts_in(self, reach: _Reach, found: list[Any]) -> list[Any]:
        """Follows these objects to the first ones that the function holds."""
        queue, seen, held, room = list(found), set[int](), [], _MAX_OPENED
        for value in queue:
            if id(value) in seen or self.is_shared(value) or self.forms.kind(value) in (Kind.TEXT, Kind.NAME):
                continue
            seen.add(id(value))
            if value in reach:
                held.append(value)
            elif (room := room - 1) > 0:
                queue += [it for it in self.references(value) if type(it) not in SCALARS]
        return held

    def references(self, value: Any) -> list[Any]:
        """The objects that a value refers to."""
        if id(value) in self._shared or self.is_outermost(value):
            return []
        if type(value) is dict:
            return list(itertools.islice(value.values(), _MAX_ITEMS))
        if (kind := self.forms.kind(value)) in _LEAVES:
            return []
        if _is_standard_collection(value, kind) and not isinstance(value, Mapping):
            return list(itertools.islice(value, _MAX_ITEMS))
        if kind is Kind.FUNCTION:
            return [*objects.closure_of(value).values(), *(value.__defaults__ or ())]
        if kind in (Kind.OWN, Kind.RECORD):
            return list(objects.attributes_of(value).values())
        # The view of an array hides its base from the garbage collector.
        base = [getattr(value, "base", None)] if hasattr(type(value), "__array_interface__") else []
        return objects.referents(value, _MAX_ITEMS) + base


class _Reach:
    """The objects that the function's variables lead to. It searches only as far as necessary."""

    def __init__(self, holdings: Holdings, variables: list[Any]) -> None:
        self._holdings, self._queue, self._ids = holdings, variables, set(map(id, variables))
        self._unopened = (it for it in self._queue if type(it) not in SCALARS)
        self._opened: set[int] = set()

    def __contains__(self, value: Any) -> bool:
        if self._holdings.is_outermost(value):
            return False
        while id(value) not in self._ids:
            if len(self._opened) == _MAX_OPENED or (owner := next(self._unopened, None)) is None:
                return False
            if id(owner) not in self._opened:
                self._opened.add(id(owner))
                parts = self._holdings.references(owner)
                if not SCALARS.issuperset(map(type, parts)):
                    self._ids.update(map(id, parts))
                    self._queue += parts
        return True

"""Records the changes that tools and nodes make in place, and repeats them in a replay.

A *root* is the context object of a run, one of the function's `variables`, or a value in the input of a node.

A *change* assigns or deletes a part, or replaces the end of a list. Parallel tools share one baseline, which each outcome
advances. So the changes apply in the order of the journal, whichever tool has made them.

A library's object is compared by its form, and a change inside it cannot be restored. As for other steps, global objects,
resources and `__transient__` attributes count as external services. So do the objects of the frameworks, and the parts of
global objects, which other executions may have changed since.
"""

from __future__ import annotations

import collections
import contextlib
import functools
import gc
import inspect
import logging
import sys
from collections.abc import Collection, Iterator
from types import CellType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import pydantic

from .._codecs import is_array
from .._durable import objects, results, stacks
from .._durable.forms import NO_STATE, Forms, Kind, kind_of
from .._durable.interface import Settings
from .._storable import UndeclaredClass
from .._values import substitute
from .._version import is_installed, is_of_library

logger = logging.getLogger("hypha_cluster")

Change = dict[str, Any]
#: These are compared by their form, and refilled as a whole.
_BAGS = (set, collections.deque, bytearray)
_CACHED_FUNCTION = type(functools.cache(len))
_CONTENTS = "cell_contents"
#: The most objects that are searched for those that outlast a run.
_MAX_SHARED = 100_000
#: The elements of a larger collection, such as an index of documents, are not searched in turn.
_MAX_OPENED_PARTS = 1000


class _Node(NamedTuple):
    value: Any
    #: By key, index or attribute; None for a value that is not opened.
    parts: dict[Any, _Node] | None = None
    #: The digest of a value that is not opened. For formless data it equals no other, because that may have changed.
    content: object = None


@functools.lru_cache(maxsize=1)
def _application_modules(_module_count: int) -> list[dict[str, Any]]:
    modules = (vars(it) for it in list(sys.modules.values()) if type(it) is ModuleType)
    return [it for it in modules if it.get("__file__") and not is_installed(it["__file__"])]


def _parts(value: Any, package: str) -> dict[Any, Any] | None:
    kind = type(value)
    if isinstance(value, dict):
        return dict(value)
    if kind is CellType:
        # Its variable may have been deleted.
        with contextlib.suppress(ValueError):
            return {_CONTENTS: value.cell_contents}
        return {}
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    if objects.is_opaque(value) or isinstance(value, _BAGS):
        return None
    category = kind_of(kind, frozenset([package]))
    is_own_mapping = category is Kind.COLLECTION and not is_of_library(kind)
    if category not in (Kind.OWN, Kind.RECORD) and not is_own_mapping:
        return None
    attributes = objects.attributes_of(value).items()
    return {name: it for name, it in attributes if not isinstance(getattr(kind, name, None), functools.cached_property)}


class _Extent:
    """Tells the parts of a root from the external objects that it refers to."""

    def __init__(self, root: Any, package: str) -> None:
        self._root = root
        self._globals = {id(it) for module in _application_modules(len(sys.modules)) for it in list(module.values())}
        # The application may itself be installed.
        is_plain = isinstance(root, (CellType, SimpleNamespace, *objects.COLLECTIONS))
        self.package = package if is_plain else type(root).__module__.partition(".")[0]
        self.forms = Forms(frozenset([package]), self._globals)

    def excludes(self, value: Any) -> bool:
        return type(value) in results.SCALARS or id(value) in self._globals or _is_service(value, self._root)

    def find(self, path: list[Any]) -> Any:
        """Raises LookupError unless a snapshot would watch the object at this path, which comes from stored data."""
        target = self._root
        for key in path:
            target = self._open(target)[key]
        self._open(target)
        return target

    def _open(self, value: Any) -> dict[Any, Any]:
        if self.excludes(value) or (parts := {} if _is_filled(value) else _parts(value, self.package)) is None:
            raise LookupError(f"a {type(value).__name__} is not a part of the context")
        return parts


def _content(value: Any, forms: Forms) -> object:
    if stacks.is_framework_object(value) or forms.kind(value) is Kind.FUNCTION:
        return None
    forms.formless.clear()
    digest = forms.digest(value)
    return object() if forms.formless else digest


def _snapshot(root: Any, extent: _Extent) -> _Node:
    nodes: dict[int, _Node] = {}
    unopened: list[tuple[dict[Any, _Node], dict[Any, Any]]] = []

    def node(value: Any) -> _Node:
        if extent.excludes(value):
            return _Node(value)
        if id(value) not in nodes:
            if (parts := _parts(value, extent.package)) is None:
                return nodes.setdefault(id(value), _Node(value, content=_content(value, extent.forms)))
            nodes[id(value)] = _Node(value, children := dict[Any, _Node]())
            unopened.append((children, parts))
        return nodes[id(value)]

    top = node(root)
    for children, parts in unopened:
        children.update({key: node(it) for key, it in parts.items()})
    return top


def _shared_objects(settings: Settings) -> set[int]:
    """The ids of the objects that the program's modules, or the closure of its function, lead to."""
    queue = [it for module in _application_modules(len(sys.modules)) for it in list(module.values())]
    if inspect.isfunction(function := getattr(settings.function, "__func__", settings.function)):
        queue += [*objects.closure_of(function).values(), *list(function.__globals__.values())]
    queue.append(getattr(settings.function, "__self__", None))
    opened, elements = set[int](), set[int]()
    for value in queue:
        if id(value) not in opened and len(opened) < _MAX_SHARED:
            opened.add(id(value))
            # Another thread may be resizing it.
            with contextlib.suppress(RuntimeError):
                if len(parts := _kept_by(value, settings.package)) > _MAX_OPENED_PARTS:
                    elements.update(map(id, parts))
                else:
                    queue += [it for it in parts if type(it) not in results.SCALARS]
    return opened | elements


def _kept_by(value: Any, package: str) -> list[Any]:
    if isinstance(value, _CACHED_FUNCTION):
        return gc.get_referents(value)
    if inspect.isclass(value) and not is_of_library(value):
        return list(vars(value).values())
    return list((_parts(value, package) or {}).values())


def _is_filled(value: Any) -> bool:
    return isinstance(value, _BAGS) or is_array(value)


def _is_service(value: Any, root: Any = None) -> bool:
    """A buffer or an image is a context manager too."""
    is_client = objects.is_client(value) and Forms(frozenset()).kind(value) is not Kind.LIBRARY
    return is_client and (value is not root or is_of_library(type(value)))


def _is_same(old: Any, new: Any) -> bool:
    return old is new or (type(old) is type(new) and type(old) in results.SCALARS and old == new)


def _differences(before: _Node, after: _Node, skipped: Collection[int] = ()) -> Iterator[tuple[str, list[Any], Any]]:
    """Yields an action, a path and a value. `skipped` has the ids of objects to leave out."""
    queue, seen = [(before, after, list[Any]())], set()
    for old, new, path in queue:
        if id(new.value) in seen or id(new.value) in skipped:
            continue
        seen.add(id(new.value))
        if new.content not in (old.content, NO_STATE):
            yield "fill", path, list(new.value) if isinstance(new.value, _BAGS) else new.value
        if old.parts is None or new.parts is None:
            continue
        kept = [key for key, it in new.parts.items() if key in old.parts and _is_same(old.parts[key].value, it.value)]
        if isinstance(new.value, list):
            kept = [index for count, index in enumerate(kept) if count == index]
            if len(kept) < max(len(old.parts), len(new.parts)):
                yield "splice", [*path, len(kept)], [it.value for it in new.parts.values()][len(kept) :]
        else:
            yield from (("delete", [*path, key], None) for key in old.parts if key not in new.parts)
            unchanged = set(kept)
            for key, it in new.parts.items():
                if key not in unchanged and not _is_service(it.value):
                    yield "set", [*path, key], it.value
        queue += [(old.parts[key], new.parts[key], [*path, key]) for key in kept]


class State:
    """One root. Its user holds the run's lock."""

    def __init__(self, root: Any, settings: Settings) -> None:
        self.root, self._settings, self._package = root, settings, settings.package
        self._steps: set[object] = set()
        self._baseline = _Node(root)
        #: That of the baseline, while a step is running.
        self._extent: _Extent | None = None
        #: By the name of a step, the places whose restored change was recorded while it was running.
        self._contested: dict[str, set[str]] = {}

    def watch(self, step: object) -> None:
        if not self._steps:
            self._extent = _Extent(self.root, self._package)
            self._baseline = _snapshot(self.root, self._extent)
        self._steps.add(step)

    def unwatch(self, step: object) -> None:
        self._steps.discard(step)
        if not self._steps:
            self._baseline, self._extent = _Node(self.root), None

    @property
    def watchers(self) -> list[object]:
        return list(self._steps)

    def may_have_changed(self, step: str, place: str) -> bool:
        """Whether a restored change of another step may really have come from an earlier run of this one."""
        return place in self._contested.get(step, ())

    def changes(self, label: str, *, advance: bool) -> list[Change]:
        """The label of a context object is empty."""
        extent = _Extent(self.root, self._package)
        extent.forms = (self._extent or extent).forms
        present = _snapshot(self.root, extent)
        differences = list(_differences(self._baseline, present))
        if differences:
            differences = list(_differences(self._baseline, present, _shared_objects(self._settings)))
        found = [self._encode(label, *it) | ({"root": label} if label else {}) for it in differences]
        self._baseline = present if advance else self._baseline
        return found

    def _encode(self, label: str, action: str, path: list[Any], value: Any) -> Change:
        keys = (path[:-1] if action == "splice" else path)[isinstance(self.root, CellType) :]
        place = ".".join(map(str, [label or type(self.root).__name__, *keys]))
        if action == "fill" and not isinstance(value, list) and not is_array(value):
            return {"place": place, "action": "lost"}
        try:
            plain, metadata = results.encode([path, value], Any)
            results.decode(substitute(plain, lambda it: it), metadata, Any, (type(self.root),))
        except UndeclaredClass as error:
            # A deployment can still declare it.
            logger.warning("a replay will not be able to restore `%s`: %s", place, error)
        except Exception:
            return {"place": place, "action": "lost"}
        return {"place": place, "action": action, "data": plain} | metadata

    def restore(self, change: Change) -> bool:
        """False if the change has no JSON form, or does not fit the object."""
        try:
            path, value = results.decode(change["data"], change, Any, (type(self.root),))
            self._apply(change["action"], path, value)
        except (LookupError, AttributeError, TypeError, ValueError):
            return False
        for step in change.get("beside", ()):
            self._contested.setdefault(step, set()).add(change["place"])
        return True

    def _apply(self, action: str, path: list[Any], value: Any) -> None:
        target = _Extent(self.root, self._package).find(path if action == "fill" else path[:-1])
        if _is_filled(target) != (action == "fill") or isinstance(target, list) != (action == "splice"):
            raise TypeError(f"cannot {action} a {type(target).__name__}")
        if action in ("set", "delete") and not isinstance(target, dict | CellType):
            _require_data_attribute(target, path[-1])
        if action == "splice" and path[-1] > len(target):
            raise IndexError("the list is shorter than it was")
        if isinstance(target, CellType):
            target.cell_contents = value
        elif action == "fill" and not isinstance(target, _BAGS):
            target[...] = value
        elif action == "fill":
            target.clear()
            (target.update if isinstance(target, set) else target.extend)(value)
        elif action == "splice":
            target[path[-1] :] = value
        elif action == "delete":
            (target if isinstance(target, dict) else vars(target)).pop(path[-1], None)
        elif isinstance(target, dict):
            target[path[-1]] = value
        else:
            _assign(target, path[-1], value)


def _require_data_attribute(target: Any, name: str) -> None:
    """Stored data must not run a setter, hide a method, or replace a transient attribute."""
    inherited = inspect.getattr_static(type(target), name, None)
    is_code = hasattr(type(inherited), "__get__") and not inspect.ismemberdescriptor(inherited)
    if is_code or name.startswith("__") or not objects.without_transient(target, {name: None}):
        raise AttributeError(name)


def _assign(target: Any, name: str, value: Any) -> None:
    """Validators and setters have run already."""
    if isinstance(target, pydantic.BaseModel):
        if name not in type(target).model_fields:
            return setattr(target, name, value)
        target.model_fields_set.add(name)
    return object.__setattr__(target, name, value)

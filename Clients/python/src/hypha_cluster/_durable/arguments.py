"""Digests of arguments. They are the same in every process for equal values, and differ for Ann's row and Bob's.

Data is compared in full. Any other object, such as a row of an ORM or an HTTP client, is compared by its class, the data
in its public attributes, and the values that it was created from. A library's document, table or buffer also has the digest
of its form.
"""

from __future__ import annotations

import contextlib
import dataclasses
import dis
import enum
import functools
import hashlib
import inspect
import itertools
import json
from collections.abc import Callable, Mapping, Sequence, Set
from types import CellType, CodeType, FrameType, FunctionType
from typing import Any

import pydantic

from .._annotations import is_class, is_named_tuple
from .._definition import Target
from .._file import File
from . import objects
from .forms import ADDRESS, NO_STATE
from .holdings import RECEIVER, Holdings
from .previews import AliasedFields, NamedItems, fields_with_secret_aliases, preview, secret_positions, without_secrets
from .results import SCALARS, STANDARD_VALUES, fields_of, return_type

#: The most captured variables whose digests are recorded.
_MAX_CAPTURED = 12
#: The most attributes of objects that have digests of their own.
_MAX_ATTRIBUTES = 16
_NO_HOLDINGS = Holdings([], None, {})
_sorted_json = json.JSONEncoder(sort_keys=True, separators=(",", ":"), check_circular=False).encode


def digest(form: Any) -> str:
    return hashlib.sha256(_sorted_json(form).encode()).hexdigest()[:20]


def canonical(value: Any, opens_objects: bool = True, around: tuple[int, ...] = ()) -> Any:
    """Returns JSON that stands for a value. `around` has the ids of the values that contain it."""
    if type(value) in SCALARS:
        return value
    if id(value) in around:
        return "<cycle>"
    around = (*around, id(value))
    if type(value) is list:
        return [it if type(it) in SCALARS else canonical(it, opens_objects, around) for it in value]
    inner = functools.partial(canonical, opens_objects=opens_objects, around=around)
    if isinstance(value, Mapping):
        return {key if type(key) is str else _sorted_json(inner(key)): inner(it) for key, it in value.items()}
    if isinstance(value, enum.Enum):
        return inner(value.value)
    if isinstance(value, (str, int, float, range, *STANDARD_VALUES)):
        return str(value)
    if isinstance(value, bytes | bytearray | memoryview | File):
        return f"<{(value if isinstance(value, File) else File.from_bytes(bytes(value))).digest}>"
    if is_named_tuple(type(value)):
        return NamedItems(map(inner, value), value._fields)
    if isinstance(value, Sequence):
        return list(map(inner, value))
    if isinstance(value, Set):
        return sorted(map(inner, value), key=_sorted_json)
    if (fields := fields_of(value)) is not None:
        fields = objects.without_transient(value, fields)
        # A deployment may add a field with a default.
        forms, defaults = {name: inner(it) for name, it in fields.items()}, _defaults(value.__class__)
        forms = {name: form for name, form in forms.items() if name not in defaults or form != defaults[name]}
        return AliasedFields(forms, secrets) if (secrets := fields_with_secret_aliases(value.__class__)) else forms
    return _canonical_object(value, inner) if opens_objects else f"<{type(value).__name__}>"


@functools.lru_cache(maxsize=1024)
def _defaults(model: Any) -> dict[str, Any]:
    fields = (
        model.model_fields if issubclass(model, pydantic.BaseModel) else {it.name: it for it in dataclasses.fields(model)}
    )
    return {
        name: canonical(it.default_factory() if it.default_factory in (list, dict, set) else it.default, False)
        for name, it in fields.items()
    }


def _canonical_object(value: Any, inner: Callable[..., Any]) -> Any:
    kind = type(value)
    if hasattr(kind, "__digest__"):
        return value.__digest__()
    if isinstance(value, Target):
        return value.name
    if isinstance(value, BaseException):
        return str(value)
    if isinstance(value, functools.partial):
        return inner([value.func, value.args, value.keywords])
    if inspect.ismethod(value):
        return f"<{value.__name__} {_identity(value)}>"
    if inspect.isroutine(value) or inspect.isclass(value) or inspect.ismodule(value):
        return f"<{value.__name__}>"
    if kind.__module__.startswith(objects.PACKAGE) or hasattr(kind, "get_secret_value"):
        return f"<{kind.__name__}>"
    if hasattr(kind, "__array__"):
        return inner(value.__array__().tolist())
    if isinstance(value, type({}.values())):
        return inner(list(value))
    # The attributes of a client may be credentials, which must not reach the preview.
    return f"<{kind.__name__} {digest(inner(_state(value), opens_objects=False))[:12]}>"


def _identity(value: Any, skips: Callable[[Any], bool] | None = None) -> str:
    return digest(objects.sketch(value, skips))[:12]


def _state(value: Any) -> Any:
    kind, attributes = type(value), objects.attributes_of(value)
    given = {name: _identity(it) for name, it in objects.identifying_parts(value).items() if name.startswith("_")}
    if public := {name: it for name, it in attributes.items() if not name.startswith("_")}:
        return given | {
            name: it
            for name, it in public.items()
            if not objects.is_setting(name) and (not objects.is_client(value) or objects.is_label(name, it))
        }
    # By convention, a repr in angle brackets does not describe a value.
    if not (text := repr(value)).startswith("<"):
        return ADDRESS.sub("", text)
    return given | {name: it for name, it in attributes.items() if isinstance(getattr(kind, name[1:], None), property)}


_signatures: dict[tuple[CodeType, bool], inspect.Signature] = {}
_MAX_SIGNATURES = 4096


def _signature(function: Callable[..., Any]) -> inspect.Signature | None:
    """A decorator may supply arguments itself, so this does not look behind one."""
    if not isinstance(code := getattr(function, "__code__", None), CodeType) or not inspect.isroutine(function):
        return None
    if (signature := _signatures.get(key := (code, inspect.ismethod(function)))) is None:
        if len(_signatures) >= _MAX_SIGNATURES:
            _signatures.clear()
        signature = _signatures[key] = inspect.signature(function, follow_wrapped=False)
    return signature


def _takes_exactly(code: CodeType, count: int) -> bool:
    return code.co_argcount == count and not code.co_kwonlyargcount


@functools.lru_cache(maxsize=1024)
def _assigned(code: CodeType) -> frozenset[str]:
    """The shared variables to which a function, or one inside it, assigns."""
    own = frozenset(it.argval for it in dis.get_instructions(code) if it.opname == "STORE_DEREF")
    return own.union(*(_assigned(it) for it in code.co_consts if isinstance(it, CodeType)))


def _is_private(name: str, code: CodeType, caller: CodeType) -> bool:
    """Whether the caller only sets a variable to a constant or an empty collection, and only `code` uses it."""
    if any(isinstance(it, CodeType) and it is not code and name in it.co_freevars for it in caller.co_consts):
        return False
    pairs = itertools.pairwise(dis.get_instructions(caller))
    uses = [(source, it) for source, it in pairs if it.opname.endswith("_DEREF") and it.argval == name]
    if name in caller.co_varnames or len(uses) != 1 or uses[0][1].opname != "STORE_DEREF" or uses[0][1].is_jump_target:
        return False
    source = uses[0][0]
    return source.opname in ("LOAD_CONST", "LOAD_SMALL_INT") or (source.opname.startswith("BUILD_") and not source.arg)


def _attribute_digests(value: Any) -> dict[str, str]:
    """Empty unless the value is an object that is compared by its attributes."""
    label = f"<{type(value).__name__}"
    is_data = type(value) in SCALARS or isinstance(value, Mapping | Sequence) or fields_of(value) is not None
    if is_data or hasattr(type(value), "__array__") or canonical(value, False) != f"{label}>":
        return {}
    state = _state(value) if str(canonical(value)).startswith(f"{label} ") else None
    return {name: digest(canonical(it, False))[:12] for name, it in state.items()} if isinstance(state, dict) else {}


def _content_label(kind: type) -> str:
    return f"<{kind.__name__}>"


class Changes:
    """The state that the steps of one run have changed, and that a replay therefore does not have."""

    def __init__(self) -> None:
        #: Such as the counter of a client. They are not compared.
        self.attributes: set[tuple[type, str]] = set()
        #: By id, the variables that only their step can see. No further step may use them.
        self.cells: dict[int, CellType] = {}


#: The digests of what a step must not change, by the label of an argument and the description of its part.
Snapshot = dict[tuple[str, str], str]


class Invocation:
    """A step's function with its arguments. Raises TypeError if they do not fit, before the step has a record."""

    def __init__(
        self,
        function: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        options: Mapping[str, Any],
        caller: FrameType,
        root: CodeType | None,
    ) -> None:
        if not callable(function):
            raise TypeError(
                f"step() takes a function, not {type(function).__name__}; write step(f, x) instead of step(f(x))"
            )
        while type(function) is functools.partial:
            function, args, kwargs = function.func, function.args + args, function.keywords | kwargs
        self._function, self._args, self._kwargs, self._options = function, args, kwargs, options
        name = getattr(function, "__name__", None)
        self.name: str | None = None if name == "<lambda>" else name
        is_function = isinstance(function, FunctionType)
        code = function if is_function or inspect.isroutine(function) else type(function).__call__
        flags = getattr(getattr(code, "__code__", None), "co_flags", 0)
        if flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
            raise TypeError(f"the step {name} must return its result; stream partial results with task.output()")
        self.is_async = bool(flags & inspect.CO_COROUTINE)
        self.returns = return_type(code)
        self.is_compared: bool = options.get("compare", True)
        is_exact = is_function and not kwargs and _takes_exactly(function.__code__, len(args))
        if not is_exact and (signature := _signature(function)) is not None:
            self._bind(signature)
        self._caller = caller.f_code
        self._cells: dict[str, CellType] = {}
        if is_function and function.__closure__:
            self._cells = dict(zip(function.__code__.co_freevars, function.__closure__, strict=True))
        self._variables = self._captured() if self.is_compared else {}
        #: By id, the objects that are compared attribute by attribute, each with a label and the digests.
        self._objects: dict[int, tuple[Any, str, dict[str, str]]] = {}
        #: By label, the digests that tell this method's object, or this closure, from others.
        self._identity: dict[str, str] = {}
        #: By class, the digests of the libraries' documents, tables and buffers that it receives.
        self._contents: dict[type, str] = {}
        self._receiver: Any = None
        self._holdings = _NO_HOLDINGS
        #: False if it receives only scalars, which have no owner and cannot change.
        self.has_state = bool(
            not is_function or self._cells or self._variables or not SCALARS.issuperset(map(type, (*args, *kwargs.values())))
        )
        if self.is_compared and self.has_state:
            self._find_owners(caller, root)

    def _find_owners(self, caller: FrameType, root: CodeType | None) -> None:
        function = self._function
        is_method = inspect.isroutine(function) and not inspect.isfunction(function)
        receiver = getattr(function, "__self__", None) if is_method else function
        if inspect.isfunction(receiver) and (not self._cells or receiver.__code__ in self._caller.co_consts):
            receiver = None
        values = {RECEIVER: receiver} | self._labelled(self._variables)
        values = {label: it for label, it in values.items() if type(it) not in SCALARS}
        # A variable that the step assigns to needs forms of its own, but no search.
        frames = list(objects.callers(caller)) if values else []
        self._receiver, self._holdings = receiver, Holdings(frames, root, values)
        self._identity = self._identify_receiver()

    def _labelled(self, variables: dict[str, Any]) -> dict[str, Any]:
        values = {f"its argument {number}": it for number, it in enumerate(self._args, 1) if type(it) not in SCALARS}
        return values | {f"`{name}`": it for name, it in (self._kwargs | variables).items()}

    def _identify_receiver(self) -> dict[str, str]:
        receiver, is_shared = self._receiver, self._holdings.is_shared
        if receiver is None:
            return {}
        if isinstance(receiver, (str, *STANDARD_VALUES)):
            return {"self": _identity(receiver)}
        prefix = "" if inspect.isfunction(receiver) else "self."
        parts = sorted(objects.identifying_parts(receiver).items())[:_MAX_CAPTURED]
        if is_shared(receiver):
            # The configuration of a global service may change, but a loop may also go through several global objects.
            has_labels = fields_of(receiver) or self._holdings.is_in_variable(receiver)
            parts = [(name, it) for name, it in parts if name == "id" or (has_labels and isinstance(it, str))]
        elif self._holdings.is_outermost(receiver):
            parts = [(name, it) for name, it in parts if objects.is_label(name, it) or fields_of(it)]
        return {prefix + name: _identity(it, is_shared) for name, it in parts if not is_shared(it)}

    def _is_global_model(self, value: Any) -> bool:
        return self._holdings.is_global(value) and fields_of(value) is not None

    def _digests(self, value: Any) -> dict[str, str]:
        if self._is_global_model(value):
            return {"__class__": type(value).__name__} | {
                name: _identity(it) for name, it in objects.identifying_parts(value).items()
            }
        digests = _attribute_digests(value)
        if self._holdings.is_global(value):
            # Other executions change the private state of a service.
            return {name: "" if name.startswith("_") else it for name, it in digests.items()}
        return digests

    def _bind(self, signature: inspect.Signature) -> None:
        for option in self._options.keys() & signature.parameters.keys():
            if option not in signature.bind_partial(*self._args, **self._kwargs).arguments:
                raise TypeError(
                    f"`{option}` is both an option of step() and a parameter of {self._function.__name__}; "
                    "give the function its value by position or with functools.partial"
                )
        try:
            bound = signature.bind(*self._args, **self._kwargs)
        except TypeError as error:
            raise TypeError(f"step({self._function.__name__}): {error}") from None
        if self._kwargs:
            self._args, self._kwargs = bound.args, bound.kwargs

    def _captured(self) -> dict[str, Any]:
        """The arguments in disguise, as in `step(lambda: pay(row))`."""
        function, caller = self._function, self._caller
        if not inspect.isfunction(function) or function.__code__ not in caller.co_consts:
            return {}
        code = function.__code__
        captured = dict(zip(code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1], strict=False))
        captured |= {name: it for name, it in objects.closure_of(function).items() if name in caller.co_cellvars}
        return dict(sorted(captured.items())[:_MAX_CAPTURED])

    def given_classes(self) -> tuple[type, ...]:
        """The result may contain a class that is an argument, as with `response_format=Order`."""
        return tuple(filter(is_class, (*self._args, *self._kwargs.values())))

    def call(self) -> Any:
        return self._function(*self._args, **self._kwargs)

    def _forms(self) -> list[Any]:
        return [canonical(it) for it in (*self._args, *([self._kwargs] if self._kwargs else []))]

    def _secret_positions(self) -> list[int]:
        return secret_positions(self._function, len(self._args), self._kwargs)

    def summary(self, name: str) -> tuple[str | None, str, dict[str, str]]:
        """The digest and the preview of the arguments, and the digests of the captured variables."""
        secrets = self._secret_positions()
        if not self.is_compared:
            return None, preview(name, [canonical(it, False) for it in self._args], secrets), {}
        if not self.has_state:
            forms = [*self._args, self._kwargs] if self._kwargs else list(self._args)
            return digest(forms), preview(name, forms, secrets), {}
        for value in (*self._args, *self._kwargs.values()):
            if hasattr(type(value), "__next__") and (inspect.isgenerator(value) or not hasattr(value, "close")):
                raise TypeError(f"step({name}): a replay cannot compare an iterator; pass a list")
        self._find_objects()
        forms = list(map(self._form, self._args))
        forms += [{name: self._form(it) for name, it in self._kwargs.items()}] if self._kwargs else []
        captured = self._identity | {name: digest(self._form(it))[:12] for name, it in self._variables.items()}
        for _, label, digests in self._objects.values():
            captured |= {f"{label}.{attribute}": it for attribute, it in digests.items()}
        self._contents = self._holdings.content_digests()
        captured |= {_content_label(kind): it for kind, it in self._contents.items()}
        return digest(forms), preview(name, forms, secrets), captured

    def _find_objects(self) -> None:
        room = _MAX_ATTRIBUTES
        for place, value in (*enumerate(self._args, 1), *sorted(self._kwargs.items()), *self._variables.items()):
            if id(value) not in self._objects and 0 < len(digests := self._digests(value)) <= room:
                self._objects[id(value)] = (value, f"argument {place}" if isinstance(place, int) else str(place), digests)
                room -= len(digests)

    def _form(self, value: Any) -> Any:
        return f"<{type(value).__name__}>" if id(value) in self._objects else canonical(value)

    def volatile_attributes(self, changes: Changes) -> list[str]:
        """The labels of the attributes that have changed during this step or an earlier one."""
        if not self.has_state:
            return []
        labels = []
        for value, label, before in self._objects.values():
            after = self._digests(value)
            changes.attributes.update((type(value), name) for name in before if before[name] != after.get(name))
            labels += [f"{label}.{name}" for name in before if (type(value), name) in changes.attributes]
        # Reading a document may fill its caches.
        if held := {type(value) for value, is_held in self._holdings.contents if is_held} & self._contents.keys():
            contents = self._holdings.content_digests()
            changes.attributes.update((kind, "") for kind in held if contents[kind] != self._contents[kind])
            labels += [_content_label(kind) for kind in held if (kind, "") in changes.attributes]
        identity = self._identify_receiver()
        return labels + [label for label, it in self._identity.items() if identity.get(label) != it]

    def service_state(self) -> list[str]:
        """The labels of the attributes that may outlive the run with a change by this step, except texts and ids."""
        return [
            f"{label}.{name}"
            for value, label, digests in self._objects.values()
            if self._holdings.is_shared(value) or self._holdings.is_outermost(value)
            for name in digests
            if not objects.is_label(name, objects.attributes_of(value).get(name))
        ]

    def mentions(self, name: str) -> bool:
        """Whether the function's own code uses a global variable or an attribute with this name."""
        return name in getattr(getattr(self._function, "__code__", None), "co_names", ())

    def receives(self, value: Any) -> bool:
        """Whether it is an argument of the function, its object, or a variable of its closure."""
        closure = objects.closure_of(self._function) if self._cells else {}
        return any(it is value for it in (self._receiver, *self._args, *self._kwargs.values(), *closure.values()))

    def snapshot(self) -> Snapshot | None:
        """None if there is nothing to watch, or if another thread is resizing a collection."""
        if self.has_state and self.is_compared:
            with contextlib.suppress(RuntimeError):
                return self._holdings.snapshot(self._labelled(self._current_variables())) or None
        return None

    def _current_variables(self) -> dict[str, Any]:
        variables = self._captured()
        if self._cells:
            # The caller may assign to its variables while the step runs.
            variables |= {name: it for name, it in self._variables.items() if name not in _assigned(self._function.__code__)}
        return variables

    def changes_since(self, before: Snapshot | None) -> list[str]:
        """Describes the changes, beginning with the most specific ones. Opening or closing a connection is none."""
        if before is None or (after := self.snapshot()) is None:
            return []
        return [key[1] for key, it in after.items() if it not in (NO_STATE, before.get(key))]

    def formless_argument(self) -> str | None:
        """Describes data whose changes cannot be seen. It knows all of that after the first snapshot."""
        if not (formless := self._holdings.forms.formless):
            return None
        return (
            f"receives a value of the type {formless[0].__name__}, which has no stored form, so a replay could not tell "
            "whether it is the same. Pass plain data, such as a list or a text, or create the value inside the step. You "
            "can also call register_codec for its class, list its attribute in `__transient__`, or pass compare=False"
        )

    def stale_variable(self, changes: Changes) -> str | None:
        """Describes a captured variable that does not have the intended value when the step starts."""
        for name, value in self._captured().items() if self._cells and self._variables else ():
            if id(self._cells.get(name)) in changes.cells:
                return f"uses `{name}`, which an earlier step has changed; a replay would not, so return the new value"
            if (given := self._variables.get(name, value)) is not value and canonical(given) != canonical(value):
                return f"uses `{name}`, which has changed since the step was created, as in a loop; pass it as an argument"
        return None

    def is_private(self, label: str) -> bool:
        name = label.strip("`")
        return name in self._cells and _is_private(name, self._function.__code__, self._caller)

    def keep_private(self, label: str, changes: Changes) -> bool:
        """Returns whether the caller cannot see a change, as with a counter of tries. If so, it notes the variable."""
        if is_private := self.is_private(label):
            cell = self._cells[label.strip("`")]
            changes.cells[id(cell)] = cell
        return is_private

    def stored_arguments(self) -> Any:
        return without_secrets(self._forms(), self._secret_positions()) if self._options.get("store_arguments") else None

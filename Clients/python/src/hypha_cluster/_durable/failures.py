"""Converts exceptions to the `error` of an entry, and back.

The function never receives the exception that a step has raised, because a replay could not. It always receives one that
was rebuilt from the record. That is an instance of a new subclass of the recorded classes, so that handlers match it. A
record may name any loaded exception class, because neither its constructor, its setters nor its finalizer run.
"""

from __future__ import annotations

import contextlib
import dis
import gc
import inspect
import sys
import traceback
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import GetSetDescriptorType, MemberDescriptorType
from typing import Any, NoReturn, TypeVar, cast

from .._storable import class_name, find_class
from .._values import dump, present, truncate
from ..errors import Cancelled, NonRetryableError, OperationFailed, StepFailed
from . import libraries

E = TypeVar("E", bound=BaseException)

_PACKAGE = str(Path(__file__).parent.parent)
#: The node's limits are twice as high. The shapes and the arguments are a part of an entry's 4 KiB of metadata.
_MAX_MESSAGE_BYTES, _MAX_TRACEBACK_BYTES, _MAX_FIELD_BYTES, _MAX_SHAPE_BYTES = 4000, 8000, 8000, 500
_MAX_CLASSES = 5
_MAX_GROUP_BYTES = _MAX_FIELD_BYTES - 1000
_SUSPENDABLE = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_MAX_HIDDEN = 8


@dataclass
class Origin:
    """The record behind an `OperationFailed`."""

    error: dict[str, Any]
    #: The operations that Retry has to run again, beginning with this one.
    operations: list[str]
    cleaned_up: bool = False


def with_origin(error: E, origin: Origin) -> E:
    vars(error)["_hypha_origin"] = origin
    return error


def origin_of(error: BaseException) -> Origin | None:
    return vars(error).get("_hypha_origin")


def _is_group(kind: type) -> bool:
    """Python 3.10 has groups only from a library."""
    return any(base.__name__ == "BaseExceptionGroup" for base in kind.__mro__)


def members(error: BaseException) -> list[BaseException]:
    """The exceptions in a group, or the exception itself."""
    if not _is_group(type(error)):
        return [error]
    return [member for it in getattr(error, "exceptions", ()) for member in members(it)]


def causes(error: BaseException, outside: BaseException | None) -> Iterator[BaseException]:
    """Yields an exception and all that have led to it, up to but not including `outside`."""
    stack: list[BaseException | None] = [error]
    seen = {id(outside)}
    while stack:
        if (it := stack.pop()) is not None and id(it) not in seen:
            seen.add(id(it))
            yield it
            stack += [it.__context__, it.__cause__, *members(it)]


#: The exceptions with which a framework ends a run as designed, as at a guardrail. Its integration adds them.
framework_endings: list[type[Exception]] = []


def _replacements(error: BaseException) -> Iterator[BaseException]:
    """Yields an exception, and those that handlers have deliberately replaced by it."""
    seen = set()
    while id(error) not in seen:
        seen.add(id(error))
        yield error
        if (cause := error.__cause__ or _replaced(error)) is None:
            return
        error = members(cause)[0]


def failed_operation(error: BaseException) -> OperationFailed | None:
    return next((it for it in _replacements(error) if isinstance(it, OperationFailed)), None)


def is_failure(error: BaseException) -> bool:
    """False for a bug."""
    return any(isinstance(it, (OperationFailed, *framework_endings)) for it in _replacements(error))


def _replaced(error: BaseException) -> BaseException | None:
    """The exception whose handler has raised this one with a `raise` statement, and not through a mistake."""
    handled, last = error.__context__, error.__traceback__
    if handled is None or handled.__traceback__ is None or last is None or isinstance(error, AssertionError):
        return None
    while last.tb_next is not None:
        last = last.tb_next
    is_deliberate = dis.opname[last.tb_frame.f_code.co_code[last.tb_lasti]] == "RAISE_VARARGS"
    return handled if is_deliberate and last.tb_frame is handled.__traceback__.tb_frame else None


def release_variables(error: BaseException, outside: BaseException | None) -> None:
    """Drops the variables of the calls that an exception has ended, so that their generators clean up now."""
    for cause in causes(error, outside):
        for frame, _ in traceback.walk_tb(cause.__traceback__):
            # Clearing a suspended frame would close it. Since Python 3.11, only a frame that has ended is tracked.
            if gc.is_tracked(frame) if sys.version_info >= (3, 11) else not frame.f_code.co_flags & _SUSPENDABLE:
                with contextlib.suppress(RuntimeError):
                    frame.clear()
                    # Reading them refreshes the copy that an earlier reader has left.
                    _ = frame.f_locals


def format_error(error: BaseException) -> str:
    """The traceback, from the first frame of the application."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_code.co_filename.startswith(_PACKAGE):
        frames = frames.tb_next
    return "".join(traceback.format_exception(type(error), error, frames)).rstrip()


def application_line() -> str | None:
    """The line of the application that has called this package, unless an event loop or a new thread has."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith(("hypha_cluster.", "contextlib")):
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__", "").startswith(("asyncio.", "threading")):
        return None
    return f"{frame.f_code.co_filename}, line {frame.f_lineno}"


def _text(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "its message cannot be read"


def _attributes(error: BaseException) -> tuple[dict[str, Any], dict[str, Any]]:
    """The public attributes that have a small JSON form, and the metadata that restores their types."""
    message = _text(error)
    given = libraries.computed_attributes(error, message)
    # A class that a function has defined may be gone when the failure is rebuilt.
    local_classes = [it for it in reversed(type(error).__mro__) if "<locals>" in it.__qualname__]
    for holder in (*local_classes, error):
        given |= {name: it for name, it in vars(holder).items() if not name.startswith("_")}
    if not all(type(it) is str and it == message for it in error.args):
        given["args"] = list(error.args)
    if _is_group(type(error)):
        given |= {"message": error.args[0], "exceptions": _member_records(getattr(error, "exceptions", ()))}
    fields, shapes = dict[str, Any](), dict[str, Any]()
    for name, value in given.items():
        with contextlib.suppress(Exception):
            plain, shape = libraries.encode_attribute(value, message)
            if len(dump([fields, name, plain])) <= _MAX_FIELD_BYTES and len(dump([shapes, shape])) <= _MAX_SHAPE_BYTES:
                fields[name] = plain
                shapes |= {name: shape} if shape else {}
    return fields, shapes


def _member_records(errors: Sequence[Exception]) -> list[dict[str, Any]]:
    """A last member stands for those that do not fit. It has none of their classes, so `except*` does not hide the gap."""
    records: list[dict[str, Any]] = []
    for error in errors:
        record = {"error": describe(error, "failed"), "metadata": blueprint(error)}
        del record["error"]["traceback"]
        if len(dump([*records, record])) > _MAX_GROUP_BYTES:
            message = f"{len(errors) - len(records)} more exceptions were not recorded; handle them inside the step"
            return [*records, {"error": {"code": "failed", "message": message}, "metadata": {}}]
        records.append(record)
    return records


def _last_lines(text: str) -> str:
    data = text.encode(errors="replace")
    ending = data[-_MAX_TRACEBACK_BYTES:].decode(errors="ignore")
    return ending if len(data) <= _MAX_TRACEBACK_BYTES else ending.partition("\n")[2] or ending


def describe(error: BaseException, code: str) -> dict[str, Any]:
    """A failed operation passes on the type and the fields of its original exception."""
    name, text = type(error).__name__, _text(error)
    if (origin := origin_of(error)) is not None:
        details = present(type=origin.error.get("type", name), fields=origin.error.get("fields"), step=origin.operations[0])
        text = f"{origin.operations[0]}: {origin.error['message']}" if isinstance(error, StepFailed) else text
    else:
        details = present(type=truncate(name, 100), fields=_attributes(error)[0] or None)
        if (failure := failed_operation(error)) is not None and (origin := origin_of(failure)) is not None:
            details["step"] = origin.operations[0]
    is_plain = type(error) is NonRetryableError or isinstance(error, Cancelled)
    message = text if is_plain else f"{name}: {text}".removesuffix(": " * (not text))
    ending = _last_lines(format_error(error))
    return {"code": code, "message": truncate(message or name, _MAX_MESSAGE_BYTES), "traceback": ending} | details


def blueprint(error: Exception) -> dict[str, Any]:
    """The metadata from which `step_failure` rebuilds an exception."""
    bases = (it for it in type(error).__mro__ if issubclass(it, Exception) and not issubclass(it, StepFailed))
    classes = [class_name(it) for it in bases if it not in StepFailed.__mro__]
    fields, shapes = _attributes(error)
    # A default of the class must not pass for a value that was not recorded.
    hidden = [it for it in vars(error) if it not in fields and not it.startswith("_") and hasattr(type(error), it)]
    return present(classes=classes[:_MAX_CLASSES], shapes=shapes or None, hidden=hidden[:_MAX_HIDDEN] or None)


class _RecordedTraceback(Exception):
    """Shows where a step has failed, which may have been in another process."""


def step_failure(step: str, error: dict[str, Any], metadata: dict[str, Any]) -> StepFailed:
    origin = Origin(error, [step, *metadata.get("causes", ())], metadata.get("cleaned_up", False))
    return _rebuild(step, error, metadata, origin)


def _rebuild(step: str, error: dict[str, Any], metadata: dict[str, Any], origin: Origin) -> StepFailed:
    """The members of a group have its origin, because `except*` raises them in another group."""

    def allocate(kind: Any) -> StepFailed:
        fields = error.get("fields", {})
        if not _is_group(kind):
            return cast(StepFailed, libraries.allocate(kind, fields))
        exceptions = [_rebuild(step, it["error"], it["metadata"], origin) for it in fields["exceptions"]]
        return cast(StepFailed, libraries.allocate(kind, fields, fields["message"], exceptions))

    failure = _instantiate(metadata.get("classes", ()), allocate)
    vars(failure).update(vars(OperationFailed(step, error)))
    for hidden in metadata.get("hidden", ()) - vars(failure).keys():
        if not hidden.startswith("_"):
            setattr(type(failure), hidden, property())
    name, message = error.get("type"), error["message"]
    text = vars(failure)["_text"] = "" if message == name else message.removeprefix(f"{name}: ")
    _set_attribute(failure, "args", (text,) if text else ())
    for field, plain in error.get("fields", {}).items():
        with contextlib.suppress(AttributeError, TypeError, ValueError):
            if not field.startswith("_"):
                shape = metadata.get("shapes", {}).get(field, {})
                _set_attribute(failure, field, libraries.decode_attribute(plain, shape))
    object.__setattr__(failure, "__cause__", _RecordedTraceback(f"in {step}\n{error.get('traceback', message)}"))
    return with_origin(failure, origin)


def _set_attribute(failure: StepFailed, name: str, value: Any) -> None:
    """A property is replaced in the failure's own class, so that its setter does not run."""
    inherited = inspect.getattr_static(type(failure), name, None)
    if inspect.isdatadescriptor(inherited) and not isinstance(inherited, GetSetDescriptorType | MemberDescriptorType):
        setattr(type(failure), name, None)
    object.__setattr__(failure, name, value)


def _instantiate(class_names: list[str], allocate: Callable[[Any], StepFailed]) -> StepFailed:
    """Uses the most specific class that this process knows and can extend. No `__init__` runs."""
    for index, name in enumerate(class_names):
        first = _exception_classes(name)
        for bases in (_with_other_bases(first, class_names[index + 1 :]), first) if first else ():
            with contextlib.suppress(Exception):
                return allocate(_failure_class(bases))
    return StepFailed.__new__(_failure_class(()))


def _with_other_bases(bases: tuple[Any, ...], names: list[str]) -> tuple[Any, ...]:
    """A class may have the name of one of its several bases, as the HTTP errors of Pydantic AI do."""
    for name in names:
        if not any(class_name(it) == name for base in bases for it in base.__mro__):
            bases += _exception_classes(name)
    return bases


def _exception_classes(name: str) -> tuple[Any, ...]:
    """A class that a function defines exists once for each of its calls."""
    found: list[Any] = [find_class(name)]
    if found == [None]:
        found = [Exception]
        for kind in found:
            found += type.__subclasses__(kind)
    matches = (it for it in found if class_name(it) == name and issubclass(it, Exception))
    # These two would end the coroutine or the generator that they pass through.
    return tuple(dict.fromkeys(it for it in matches if not issubclass(it, StopIteration | StopAsyncIteration)))


class _WithoutHooks:
    """As the first base, it overrides the hooks of the recorded classes."""

    __slots__ = ()

    def __init_subclass__(cls) -> None:
        pass

    def __del__(self) -> None:
        pass


def _failure_class(bases: tuple[type, ...]) -> type[StepFailed]:
    def text(self: StepFailed) -> str:
        return str(vars(self)["_text"])

    def missing(self: StepFailed, name: str) -> NoReturn:
        raise AttributeError(
            f"the failure of {vars(self).get('step')} has no attribute `{name}`: it is rebuilt from its record, which has "
            "only small public attributes with a JSON form. Catch the exception inside the step, and return what you need"
        )

    methods = {"__str__": text, "__repr__": lambda self: f"StepFailed({text(self)!r})", "__setattr__": object.__setattr__}
    attributes = methods | {"__getattr__": missing, "__module__": StepFailed.__module__}
    return type("StepFailed", (_WithoutHooks, *bases, StepFailed), attributes)

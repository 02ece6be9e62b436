"""Records those parts of common libraries' exceptions that handlers read, and that have no JSON form of their own.

The parts of a request or an input that may be credentials are recorded only if the exception's message shows them anyway.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import re
import sys
from typing import Any

import httpx
import pydantic
from pydantic_core import PydanticCustomError

from .._storable import class_name
from .._values import present, truncate
from . import results

#: The attributes that built-in exceptions keep outside of their dictionary.
_BUILT_IN_FIELDS = ("errno", "strerror", "filename")
_REQUESTS = ("httpx:Request", "httpx2:Request", "requests.models:PreparedRequest")
_RESPONSES = ("httpx:Response", "httpx2:Response", "requests.models:Response")
#: The recorded headers of a response. Others may be credentials.
_HEADERS = re.compile(r"content-type|retry-after(-ms)?|(x-)?request-id|.*rate-?limit.*(limit|remaining|reset).*", re.I)
_MAX_BODY_BYTES = 2000


def computed_attributes(error: BaseException, message: str) -> dict[str, Any]:
    """What an exception offers through properties and methods."""
    if isinstance(error, OSError):
        return present(**{name: getattr(error, name) for name in _BUILT_IN_FIELDS})
    if isinstance(error, pydantic.ValidationError):
        with contextlib.suppress(AttributeError, ValueError):
            problems = json.loads(error.json(include_url=False))
            shown = [it if f"input_value={it['input']!r}," in message else it | {"input": None} for it in problems]
            return {"title": error.title, "problems": shown}
    request = vars(error).get("_request")
    return {"request": request} if class_name(type(request)) in _REQUESTS else {}


def allocate(kind: Any, fields: dict[str, Any], *arguments: Any) -> Any:
    """Creates an instance of a new subclass of an exception's class, and runs neither its `__new__` nor its `__init__`."""
    if not issubclass(kind, pydantic.ValidationError):
        built_in = next(it for it in kind.__mro__ if inspect.isbuiltin(vars(it).get("__new__")))
        return built_in.__new__(kind, *arguments)
    if "problems" not in fields:
        # An empty list must not pass for one that was too large to record.
        kind.errors = kind.error_count = kind.json = property()
    problems = [
        {"type": PydanticCustomError(it["type"], it["msg"], it.get("ctx")), "loc": tuple(it["loc"]), "input": it["input"]}
        for it in fields.get("problems", ())
    ]
    kind.__init__ = lambda *_: None
    return kind.from_exception_data(fields.get("title", ""), problems)


def encode_attribute(value: Any, message: str) -> tuple[Any, dict[str, Any]]:
    """Like `results.encode`."""
    name, library = class_name(type(value)), type(value).__module__
    if isinstance(value, bytes):
        return value.decode("latin-1"), {"bytes": True}
    if name in _REQUESTS:
        return _encode_request(value, message), {"request": library}
    if name not in _RESPONSES:
        return results.encode(value, Any)
    headers = {header: it for header, it in value.headers.items() if _HEADERS.fullmatch(header)}
    plain = {"status_code": value.status_code, "headers": headers}
    # A response may be unread, and may have no request.
    with contextlib.suppress(RuntimeError):
        plain["text"] = truncate(value.text, _MAX_BODY_BYTES)
    with contextlib.suppress(RuntimeError, AttributeError):
        plain["request"] = _encode_request(value.request, message)
    return plain, {"response": library}


def _encode_request(request: Any, message: str) -> dict[str, str]:
    url = httpx.URL(str(request.url))
    # The path of a webhook is its credential.
    path = next((it for it in (url.raw_path.decode(), url.path) if it in message), "")
    return {"method": request.method, "url": f"{url.scheme}://{url.netloc.decode()}{path}"}


def decode_attribute(plain: Any, shape: dict[str, Any]) -> Any:
    library = sys.modules.get("httpx2", httpx) if "httpx2" in shape.values() else httpx
    if "bytes" in shape:
        return plain.encode("latin-1")
    if "request" in shape:
        return library.Request(plain["method"], plain["url"])
    if "response" in shape:
        request = plain.get("request") and library.Request(plain["request"]["method"], plain["request"]["url"])
        headers = {name: it for name, it in plain["headers"].items() if _HEADERS.fullmatch(name)}
        return library.Response(plain["status_code"], headers=headers, text=plain.get("text"), request=request)
    return results.decode(plain, shape, Any)

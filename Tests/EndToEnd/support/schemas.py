"""Checks the HTTP responses that the tests receive from nodes against the nodes' own OpenAPI document.

Violations are collected and not raised, because a poll or a thread would swallow them. A fixture in conftest.py fails the
test in which they occurred.
"""

import functools
import json
from urllib.parse import unquote, urlsplit

import jsonschema_rs
import requests

from support.cluster import Node

violations: list[str] = []
_document: dict = {}
_send = requests.Session.send


def watch(document: dict):
    """From now on, checks every response of a node that arrives through `requests`."""
    _document.update(document)

    def send(session, request, **options):
        response = _send(session, request, **options)
        url = urlsplit(request.url)
        if not options.get("stream") and not response.history and url.netloc in Node.addresses:
            check(request.method, url.path, response.status_code, response.headers.get("Content-Type"), response.content)
        return response

    requests.Session.send = send


def check(method: str, path: str, status: int, content_type: str | None, body: bytes):
    if not _document or method in ("HEAD", "OPTIONS") or not (content_type or "").startswith("application/json"):
        return
    try:
        validator = _validator(_template(path.partition("?")[0]), method.lower(), status)
        problem = validator and next(validator.iter_errors(json.loads(body)), None)
    except (LookupError, ValueError) as error:
        problem = error
    except RecursionError:
        # Some tests store values that are nested more deeply than Python can read.
        return
    if problem and len(violations) < 10:
        violations.append(f"{method} {path[:200]} -> {status} {body[:300]!r}: {str(problem)[:600]}")


@functools.lru_cache(maxsize=1_024)
def _template(path: str) -> str | None:
    """The path's template in the document. Like the node, it prefers a literal segment to a parameter."""
    segments = [unquote(segment) for segment in path.rstrip("/").split("/")]

    def fits(parts: list[str], rest: list[str]) -> bool:
        if not parts or not rest:
            return not parts and not rest
        if not parts[0].startswith("{"):
            return parts[0] == rest[0] and fits(parts[1:], rest[1:])
        # Some parameters may contain slashes.
        return any(fits(parts[1:], rest[taken:]) for taken in range(1, len(rest) + 1))

    found = [(template, parts) for template, parts in _templates(*segments[1:3]) if fits(parts, segments)]
    found.sort(key=lambda one: (len(one[1]) != len(segments), [part.startswith("{") for part in one[1]]))
    return found[0][0] if found else None


@functools.lru_cache(maxsize=1_024)
def _templates(first: str = "", second: str = "") -> list[tuple[str, list[str]]]:
    """The templates that can match a path with these first two segments."""
    found = [(path, path.rstrip("/").split("/")) for path in _document["paths"] if path.split("/")[1] == first]
    return [(path, parts) for path, parts in found if len(parts) < 3 or parts[2] == second or parts[2].startswith("{")]


@functools.cache
def _validator(template: str | None, method: str, status: int):
    operation = _document["paths"].get(template, {}).get(method, {})
    declared = operation.get("responses", {}).get(str(status))
    if declared and "*/*" in declared.get("content", {}):
        # The body is a client's own data, whatever its media type claims.
        return None
    if declared:
        schema = declared["content"]["application/json"]["schema"]
    elif status >= 400:
        schema = {"$ref": "#/components/schemas/" + ("ModelError" if operation.get("tags") == ["Models"] else "Error")}
    else:
        raise LookupError(f"the status is not declared for {template}")
    return jsonschema_rs.Draft202012Validator(schema | {"components": _document["components"]}, validate_formats=True)

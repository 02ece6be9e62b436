"""Posts events as raw bytes, so that a test can send bodies at or beyond the limits."""

import json

from support.events import event
from support.rawsocket import Wire

GOOD = event(scope="bad.input")
MIB = 1 << 20


def post(node, body: bytes, *headers, type_header="Content-Type: application/json"):
    head = ["POST /api/events HTTP/1.1", "Host: localhost", f"Content-Length: {len(body)}", *headers]
    head += [type_header] if type_header else []
    with Wire(node.host, node.http) as wire:
        wire.send("\r\n".join(head).encode() + b"\r\n\r\n" + body)
        return wire.response()


def text(**changes) -> str:
    return json.dumps({**GOOD, **changes}, ensure_ascii=False)


def nested(levels: int) -> str:
    """The event with arrays in its payload, `levels` deep in all: the event is level 1, its payload 2."""
    arrays = levels - 2
    return text(payload={"action": "a", "deep": "@"}).replace('"@"', "[" * arrays + "]" * arrays)


def response_to(node, data: bytes, then_ends=False):
    with Wire(node.host, node.http) as wire:
        wire.send(data)
        reply = wire.response()
        if then_ends:
            assert wire.ends(), "after a request that may be a smuggled one, the connection must close"
        return reply

"""Requests as bytes, and the JSON shapes that cost a node the most work per byte."""

import json
import uuid
from functools import partial

from support.rawsocket import request

KIB, MIB = 1 << 10, 1 << 20
MINUTE, HOUR, DAY, WEEK = 60, 3_600, 86_400, 7 * 86_400
ALL = "limit=100000"


def encode(value) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()


def http(method: str, path: str, body=None, by: str | None = None, headers: tuple[str, ...] = ()) -> bytes:
    """`body` is a JSON value or bytes. `by` is the calling agent; the default is the operator."""
    data = b"" if body is None else body if isinstance(body, bytes) else encode(body)
    return request(method, path, data, (*headers, *([f"Hypha-Agent: {by}"] if by else [])))


GET, POST, PUT, PATCH, DELETE = (partial(http, method) for method in ("GET", "POST", "PUT", "PATCH", "DELETE"))


def name(number: int, size: int = 8) -> str:
    """Names differ only at their end, so a comparison has to read all of them."""
    return str(number).rjust(size, "n")


def names(count: int, size: int = 8) -> list[str]:
    return [name(number, size) for number in range(count)]


def fields(count: int, size: int = 8) -> dict:
    return dict.fromkeys(names(count, size), 0)


def uid(number: int) -> str:
    return str(uuid.UUID(int=number + 1, version=4))


def nested(levels: int) -> list:
    return json.loads("[" * levels + "]" * levels)


def numbers(size: int) -> list:
    """An array of as many numbers as fit into exactly `size` bytes."""
    return [0 if size % 2 else 10] + [0] * ((size - 3) // 2)


def tiny_fields(size: int) -> dict:
    """An object of exactly `size` bytes with a field for every 10 bytes."""
    count, rest = divmod(size - 7, 10)
    return {f"{number:05x}": 0 for number in range(count)} | {"": "x" * rest}


def nested_arrays(size: int) -> list:
    """An array of exactly `size` bytes whose elements are nested 90 levels deep."""
    count, rest = divmod(size - 4, 181)
    return [nested(90)] * count + ["x" * rest]


def text(size: int) -> str:
    """A string of exactly `size` bytes, including its quotes."""
    return "x" * (size - 2)


def words(size: int, first: int = 0) -> str:
    """A text of `size` bytes in which no word is repeated."""
    return " ".join(f"{first + number:04x}" for number in range(size // 5 + 1))[: size - 1] + "x"


SHAPES = (numbers, tiny_fields, nested_arrays)


def sized(size: int, build, shape=numbers):
    """`build(filler)` with a filler that makes the JSON exactly `size` bytes long."""
    return build(shape(size - len(encode(build(0))) + 1))


def bus(data=None, **more) -> dict:
    return {"topic": "probe", "type": "t", "source": "ada", "data": data} | more


def semp(kind: str = "proposal", payload: dict | None = None, **more) -> dict:
    return {"type": kind, "scope": "probe", "trace_id": "t", "agent_id": "ada", "payload": payload or {}} | more


def publish(event) -> bytes:
    return POST("/api/events", event)


def introduce(agent: str, **manifest) -> bytes:
    return PUT(f"/api/agents/{agent}", manifest)


def nats_publish(subject: str, payload: bytes = b"", reply: str = "") -> bytes:
    return " ".join(filter(None, ["PUB", subject, reply, str(len(payload))])).encode() + b"\r\n" + payload + b"\r\n"


def local(request: bytes) -> bytes:
    """The same request, which waits for no copy at a peer."""
    return request.replace(b"\r\n", b"\r\nHypha-Ack: local\r\n", 1)

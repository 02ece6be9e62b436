"""Replaces the bytes, files and large values in a request by references to blobs. `_loading` reverses that.

A reference depends only on the value, so a request is complete before anything is uploaded, and repeating it with an equal
value gives the same body.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from ._base_errors import BlobError
from ._file import File, is_reference
from ._values import dump, dump_if_light_json, is_light, references, substitute, to_plain

#: A value whose JSON is longer moves into a blob.
LARGE_BYTES = 64 << 10
#: The most memory that a reader may need for one blob that is not a `File`.
MAX_VALUE_BYTES = 256 << 20

#: For each route, the fields that hold the application's values. A path passes through lists. One that ends in `*` names
#: the fields of an object that has to stay inline, because the node reads it.
_VALUE_FIELDS = {
    "POST /api/(events|request)": "data payload.*",
    "POST /api/batch": "writes.event.data writes.event.payload.* writes.context.value writes.node.data.*",
    "POST /api/(bus|chats/[^/]+)/messages": "content",
    "PUT /api/context/[^/]+/.+": "value",
    "PATCH /api/conversations/[^/]+": "set.value",
    "POST /api/tasks": "input parts.data metadata",
    "POST /api/tasks/[^/]+/complete": "result parts.data metadata",
    "POST /api/tasks/[^/]+/input": "text data parts.data metadata",
    "POST /api/tasks/[^/]+/(checkpoint|ask|output)": "value question data",
    "POST /api/tasks/[^/]+/journal": "entries.value entries.input",
    "POST /api/(tasks|executions)/[^/]+/messages": "data",
    "POST /api/(executions|(workflows|agents)/[^/]+/execute)": "input",
    "POST /api/executions/[^/]+/(fork|steps/[^/]+/answer)": "input outputs.* data",
    "PUT /api/schedules/[^/]+": "input.*",
}


def memory_for(data: bytes, encoding: str) -> int:
    """Estimates the memory for a loaded blob. JSON that consists of empty objects takes over 20 times its length."""
    if encoding == "bytes":
        return len(data)
    return 2 * len(data) + 64 * (data.count(b"{") + data.count(b"[")) + 16 * data.count(b",")


class PackedBody:
    """The JSON of a request, and the blobs that a node needs before it accepts that."""

    def __init__(self, content: bytes) -> None:
        self.content = content
        #: The blobs whose bytes are in this process, by digest.
        self.blobs: dict[str, File] = {}
        #: The size of all blobs, including those that are in the cluster already.
        self.blob_bytes = 0

    @classmethod
    def of(cls, body: Any, route: str) -> PackedBody:
        """`route` is a method and a path."""
        packed = cls(b"")
        body = substitute(to_plain(body), packed._refer)
        packed.content = dump(body)
        if len(packed.content) > LARGE_BYTES:
            route = route.partition("?")[0]
            paths = next((paths for pattern, paths in _VALUE_FIELDS.items() if re.fullmatch(pattern, route)), "")
            for path in paths.split():
                body = packed._shrink_at(path.split("."), body)
            packed.content = dump(body)
        return packed

    def _refer(self, value: Any) -> Any:
        if isinstance(value, bytes):
            return self._store(value, "bytes")
        if not isinstance(value, File):
            return value
        if value._is_local:
            value._require_unchanged()
            self.blobs[value.digest] = value
        self.blob_bytes += value.size or 0
        return value.reference

    def _store(self, data: bytes, encoding: str) -> dict[str, Any]:
        if memory_for(data, encoding) > MAX_VALUE_BYTES:
            raise BlobError(f"a value of {len(data):,} bytes is too large for its readers' memory; pass it as a File")
        file = File.from_bytes(data, media_type="application/json" if encoding == "json" else None)
        return {**self._refer(file), "encoding": encoding}

    def _shrink_at(self, path: Sequence[str], value: Any) -> Any:
        if not path:
            return self._shrink(value)
        if isinstance(value, list):
            return [self._shrink_at(path, element) for element in value]
        if isinstance(value, dict) and not is_reference(value):
            return {name: self._shrink_at(path[1:], it) if path[0] in (name, "*") else it for name, it in value.items()}
        return value

    def _shrink(self, value: Any) -> Any:
        """Moves only the large fields of an object if that is enough, so that expressions can still read the others."""
        if not _is_large(value):
            return value
        if isinstance(value, dict):
            small = {name: field for name, field in value.items() if not _is_large(field)}
            if not _is_large(small):
                return {name: field if name in small else self._move(field) for name, field in value.items()}
        return self._move(value)

    def _move(self, value: Any) -> dict[str, Any]:
        # A node never looks inside a blob, so only `contains` keeps the nested ones alive.
        nested = references(value)
        for reference in nested:
            nested += references(reference.get("contains"))
        contains = [{"$blob": digest} for digest in dict.fromkeys(it["$blob"] for it in nested)]
        return self._store(dump(value), "json") | ({"contains": contains} if contains else {})


def pack_at_once(body: Any, route: str) -> PackedBody | None:
    """Returns None if that would block the event loop for too long. `PackedBody.of` then has to run in a thread."""
    if (content := dump_if_light_json(body)) is not None and len(content) <= LARGE_BYTES:
        return PackedBody(content)
    return PackedBody.of(body, route) if is_light(body) else None


def _is_large(value: Any) -> bool:
    return not is_reference(value) and len(dump(value)) > LARGE_BYTES

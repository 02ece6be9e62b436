"""Files whose bytes are read on demand."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import mimetypes
import os
import re
import secrets
import time
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path
from typing import Any, BinaryIO, Protocol

from pydantic_core import core_schema

from ._base_errors import BlobError
from ._loop import block, in_thread, iterate

DEFAULT_MEDIA_TYPE = "application/octet-stream"
#: Each chunk of a download is one request, so a failover repeats at most this much.
_CHUNK_BYTES = 4 << 20
#: Two writes within this time may give a file the same timestamp.
_TIMESTAMP_RESOLUTION_S = 2
_DIGEST = re.compile("sha256:[0-9a-f]{64}")


def is_reference(value: Any) -> bool:
    return isinstance(value, dict) and isinstance(digest := value.get("$blob"), str) and bool(_DIGEST.fullmatch(digest))


class Cluster(Protocol):
    async def read_blob(self, file: File, start: int, end: int) -> bytes:
        """Returns a range, which is shorter only if the blob ends."""


class File:
    """A file in an input, a result or any other value. It travels as a reference to a blob, and is read on demand.

    Create one with `from_path`, `from_bytes` or a client's `upload`. Reading a whole file verifies its digest, and raises
    `BlobError` if that differs. In async code, use the methods that begin with `a`.
    """

    def __init__(self, fields: Mapping[str, Any], source: bytes | Path | Cluster | None) -> None:
        self._fields = {name: value for name, value in fields.items() if value is not None}
        self._source = source
        #: The `_version` of a local path at which it had the digest.
        self._hashed_version: tuple[int, ...] | None = None

    @staticmethod
    def from_path(path: str | os.PathLike[str], *, media_type: str | None = None, name: str | None = None) -> File:
        """A local file. It is uploaded with the value that contains it, and must stay unchanged while it is in use."""
        path = Path(path).absolute()
        if not path.is_file():
            raise FileNotFoundError(f"{path} is not a file")
        return File._local(path, path.stat().st_size, media_type, name or path.name)

    @staticmethod
    def from_bytes(data: bytes, *, media_type: str | None = None, name: str | None = None) -> File:
        """A file in memory. It is uploaded with the value that contains it."""
        return File._local(bytes(data), len(data), media_type, name)

    @staticmethod
    def _local(source: bytes | Path, size: int, media_type: str | None, name: str | None) -> File:
        if media_type is None and name is not None:
            guess, compression = _media_types().guess_type(name)
            media_type = None if compression else guess
        return File({"size": size, "media_type": media_type or DEFAULT_MEDIA_TYPE, "name": name}, source)

    @property
    def digest(self) -> str:
        """`sha256:` and 64 hexadecimal digits. For a local file, the first use reads all of it."""
        if "$blob" not in self._fields:
            self._hash_local()
        return str(self._fields["$blob"])

    def _hash_local(self) -> None:
        version = _version(self._source) if isinstance(self._source, Path) else None
        hasher = hashlib.sha256()
        # An empty file is read too, because it may have grown.
        for start in range(0, self._fields["size"] or 1, _CHUNK_BYTES):
            hasher.update(self._read_local(start, start + _CHUNK_BYTES))
        digest = f"sha256:{hasher.hexdigest()}"
        if self._fields.get("$blob", digest) != digest:
            raise self._changed()
        self._fields, self._hashed_version = {"$blob": digest} | self._fields, version

    def _require_unchanged(self) -> None:
        """Call this before sending the file. If the cluster has its earlier contents, nothing else reads the path again."""
        if not isinstance(self._source, Path) or not self._source.exists():
            return
        if self._hashed_version is None or self._hashed_version != _version(self._source):
            self._hash_local()

    def _changed(self) -> BlobError:
        return BlobError(f"{self._source!s} has changed; call File.from_path again, or client.upload(…) before changing it")

    @property
    def size(self) -> int | None:
        """In bytes; None if the reference does not state it."""
        return size if isinstance(size := self._fields.get("size"), int) and 0 <= size < 1 << 63 else None

    @property
    def media_type(self) -> str:
        given = self._fields.get("media_type")
        return given.strip() if isinstance(given, str) and re.fullmatch("[!-~][ -~]{0,254}", given) else DEFAULT_MEDIA_TYPE

    @property
    def name(self) -> str | None:
        """The sender's name for the file, without any directories."""
        given = self._fields.get("name")
        name = re.split(r"^[A-Za-z]:|[/\\\0]", given)[-1] if isinstance(given, str) else ""
        return name if name.strip(". ") else None

    @property
    def reference(self) -> dict[str, Any]:
        """The JSON that stands for this file in the HTTP API."""
        return {"$blob": self.digest} | self._fields

    @property
    def _is_local(self) -> bool:
        return isinstance(self._source, bytes | Path)

    # Reading

    async def achunks(self, start: int = 0, end: int | None = None) -> AsyncIterator[bytes]:
        """Yields the bytes from `start` up to but not including `end`, in chunks of at most 4 MiB."""
        if start < 0 or (end is not None and end < start):
            raise ValueError(f"expected 0 <= start <= end, found {start} and {end}")
        hasher = hashlib.sha256() if start == 0 and end is None and "$blob" in self._fields else None
        is_last = start == end
        while not is_last:
            stop = start + _CHUNK_BYTES if end is None else min(start + _CHUNK_BYTES, end)
            chunk = await self._read(start, stop)
            start += len(chunk)
            is_last = start < stop or start == end or (self.size is not None and start >= self.size)
            if hasher is not None:
                hasher.update(chunk)
                if is_last and f"sha256:{hasher.hexdigest()}" != self.digest:
                    raise BlobError(f"the bytes of {self!r} do not match its digest; it has changed, or is damaged")
            if chunk:
                yield chunk

    async def aread(self, start: int = 0, end: int | None = None) -> bytes:
        """Returns the whole file, or the bytes from `start` up to but not including `end`."""
        return b"".join([chunk async for chunk in self.achunks(start, end)])

    async def asave(self, path: str | os.PathLike[str]) -> None:
        """Writes the file to exactly this path, which changes only when all bytes have arrived and are verified."""
        with _replacing(Path(path)) as output:
            async for chunk in self.achunks():
                await in_thread(output.write, chunk)

    def chunks(self, start: int = 0, end: int | None = None) -> Iterator[bytes]:
        """See `achunks`."""
        return iterate(self.achunks(start, end))

    def read(self, start: int = 0, end: int | None = None) -> bytes:
        """See `aread`."""
        return b"".join(self.chunks(start, end))

    def save(self, path: str | os.PathLike[str]) -> None:
        """See `asave`."""
        block(self.asave(path))

    async def _read(self, start: int, end: int) -> bytes:
        if self._source is None:
            raise BlobError(f"{self!r} belongs to no client; read it through client.file(…)")
        if isinstance(self._source, bytes):
            return self._read_local(start, end)
        if isinstance(self._source, Path):
            return await in_thread(self._read_local, start, end)
        return await self._source.read_blob(self, start, end)

    def _read_local(self, start: int, end: int) -> bytes:
        if isinstance(self._source, bytes):
            return self._source[start:end]
        assert isinstance(self._source, Path)
        advice = "keep it until it is sent, or call client.upload(…) first"
        try:
            with self._source.open("rb") as stream:
                if os.fstat(stream.fileno()).st_size != self.size:
                    raise self._changed()
                stream.seek(start)
                return stream.read(end - start)
        except OSError as error:
            raise BlobError(f"cannot read {self._source}: {error.strerror}; {advice}") from error

    # A file as a value

    def __repr__(self) -> str:
        return f"<File {self.name or self._fields.get('$blob', self.media_type)}>"

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, File) and self.reference == other.reference)

    def __hash__(self) -> int:
        return hash(self.digest)

    def __copy__(self) -> File:
        return self

    def __deepcopy__(self, _: object) -> File:
        return self

    def __reduce__(self) -> tuple[Any, ...]:
        """A pickle must not contain the client's token."""
        return File, (self._fields, self._source if self._is_local else None)

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: Any, _handler: Any) -> core_schema.CoreSchema:
        serializer = core_schema.plain_serializer_function_ser_schema(
            lambda value: value.reference if isinstance(value, File) else value, when_used="json"
        )
        return core_schema.no_info_plain_validator_function(_as_file, serialization=serializer)

    @classmethod
    def __get_pydantic_json_schema__(cls, _schema: Any, _handler: Any) -> dict[str, Any]:
        types = {"$blob": "string", "size": "integer", "media_type": "string", "name": "string"}
        return {"type": "object", "properties": {name: {"type": it} for name, it in types.items()}, "required": ["$blob"]}


def fingerprint(value: bytes | File) -> dict[str, Any]:
    """Identifies binary data in JSON that is only hashed or sorted."""
    return {"$blob": _as_file(value).digest}


def _as_file(value: Any) -> File:
    if isinstance(value, File):
        return value
    if isinstance(value, bytes):
        return File.from_bytes(value)
    if is_reference(value):
        return File(value, None)
    raise ValueError("expected a File, or the reference that POST /api/blobs returns")


def _version(path: Path) -> tuple[int, ...] | None:
    """A value that changes with the file's contents; None if the file is missing, or too recent to tell."""
    with contextlib.suppress(OSError):
        status = path.stat()
        if time.time() - max(status.st_mtime, status.st_ctime) > _TIMESTAMP_RESOLUTION_S:
            return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
    return None


@functools.cache
def _media_types() -> mimetypes.MimeTypes:
    """Python's own table. With that of the system, a file's reference would depend on the machine."""
    return mimetypes.MimeTypes()


@contextlib.contextmanager
def _replacing(path: Path) -> Iterator[BinaryIO]:
    """Opens a temporary file, which replaces `path` unless the block raises."""
    if path.exists() and not path.is_file():
        raise ValueError(f"{path} is not a regular file; give the full path of the file to write")
    temporary = path.with_name(f".hypha-{secrets.token_hex(8)}")
    try:
        with temporary.open("xb") as output:
            if path.exists():
                temporary.chmod(path.stat().st_mode & 0o777)
            yield output
        temporary.replace(path)
    finally:
        temporary.unlink(missing_ok=True)

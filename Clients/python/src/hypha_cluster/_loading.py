"""Replaces the references in a response by the values, bytes and files for which they stand."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping
from typing import Any

from ._file import Cluster, File, is_reference
from ._loop import in_thread
from ._packing import MAX_VALUE_BYTES, memory_for
from ._values import convert, references, substitute
from .errors import BlobError, Forbidden, NotFound

logger = logging.getLogger("hypha_cluster")

#: The memory for one resource, which may have two values: an input, and a checkpoint or a result.
MAX_LOADED_BYTES = 2 * MAX_VALUE_BYTES
#: Each blob counts with this much more, which limits the number of requests.
_OVERHEAD_BYTES = 16 << 10
_MAX_DEPTH = 8


class Loader:
    """Loads the values of one resource, such as an event or a task.

    Any writer can make up references, so their stated sizes are not trusted, and nested or repeated ones share one budget.

    Args:
        local: Blobs that need no download, by digest. A response often repeats the values of its request.
        required: Raise if a value can never be loaded. Otherwise it stays a `File`, so that one bad item cannot block a
            list or a subscription. A failure that may pass is raised in both cases.
    """

    def __init__(self, cluster: Cluster, local: Mapping[str, File] | None = None, *, required: bool = False) -> None:
        self._cluster, self._local, self._is_required = cluster, local or {}, required
        self._contents: dict[str, bytes] = {}
        self.used_bytes = 0

    async def resource(self, resource: Any) -> Any:
        """Neither a resource itself nor its labels are a reference, even if a writer has given them a field `$blob`."""
        if not isinstance(resource, dict):
            return await self.value(resource)
        names = [name for name, field in resource.items() if isinstance(field, dict | list) and name != "labels"]
        return resource | dict(zip(names, await self.value([resource[name] for name in names]), strict=True))

    async def value(self, value: Any, depth: int = 0) -> Any:
        found = await convert(references, value) if depth else references(value)
        if not found:
            return value
        loaded = {id(reference): await self._follow(reference, depth) for reference in found}
        return await convert(lambda root: substitute(root, lambda it: loaded[id(it)] if is_reference(it) else it), value)

    async def _follow(self, reference: dict[str, Any], depth: int) -> Any:
        file, encoding = File(reference, self._cluster), reference.get("encoding")
        try:
            if encoding == "json":
                return await self._parse(file, depth)
            return await self.contents(file) if encoding == "bytes" else file
        except (BlobError, NotFound, Forbidden) as error:
            if self._is_required or depth > 0:
                raise
            logger.warning("a value cannot be loaded, and is passed on as a File: %s", error)
            return file

    async def _parse(self, file: File, depth: int) -> Any:
        if depth == _MAX_DEPTH:
            raise BlobError(f"the blob {file.digest} is nested in {depth} others; flatten the value")
        data = await self.contents(file)
        # Each occurrence is parsed again, because the application may change one of them.
        self._charge(file, await in_thread(memory_for, data, "json") - len(data) + _OVERHEAD_BYTES)
        try:
            value = await in_thread(json.loads, data)
            return await self.value(value, depth + 1) if b"$blob" in data else value
        except (ValueError, RecursionError) as error:
            raise BlobError(f"the blob {file.digest} has the encoding json, but cannot be parsed: {error}") from None

    async def contents(self, file: File) -> bytes:
        if file.digest not in self._contents:
            self._check_capacity(file, file.size or 0)
            self._charge(file, _OVERHEAD_BYTES)
            chunks = []
            async for chunk in self._local.get(file.digest, file).achunks():
                self._charge(file, len(chunk))
                chunks.append(chunk)
            self._contents[file.digest] = b"".join(chunks)
        return self._contents[file.digest]

    def _charge(self, file: File, size: int) -> None:
        self._check_capacity(file, size)
        self.used_bytes += size

    def _check_capacity(self, file: File, size: int) -> None:
        if self.used_bytes + size > MAX_LOADED_BYTES:
            raise BlobError(
                f"with the blob {file.digest}, the values need over {MAX_LOADED_BYTES >> 20} MiB of memory; use a File"
            )

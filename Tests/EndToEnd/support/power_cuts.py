"""Makes SIGKILL as destructive as a power cut, and pipelines writes over TLS to a node that may suffer one."""

import contextlib
import json
from collections.abc import Iterator

from support.rawsocket import TEXT, WebSocketWire, Wire, frame_bytes, request

#: A library for LD_PRELOAD. Writes to the log stay in the process until a sync, which takes 3 ms, has ended.
#: With SYNC_RETURNS_EARLY, each sync leaves its writes to the next one, which breaks every guarantee.
VOLATILE_CACHE = r"""
#define _GNU_SOURCE
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
struct cached { struct cached *next; int fd; off_t offset; size_t count; char bytes[]; };
/* Oldest first. One thread makes all writes and syncs of a data directory. */
static __thread struct cached *cache, *owed;
static int is_log(int fd) {
    char link[32], path[4096] = {0};
    sprintf(link, "/proc/self/fd/%d", fd);
    return readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/log-");
}
ssize_t pwrite(int fd, const void *bytes, size_t count, off_t offset) {
    if (!is_log(fd)) return syscall(SYS_pwrite64, fd, bytes, count, offset);
    struct cached **end = &cache, *new = malloc(sizeof *new + count);
    *new = (struct cached){0, fd, offset, count};
    memcpy(new->bytes, bytes, count);
    while (*end) end = &(*end)->next;
    *end = new;
    return count;
}
int fdatasync(int fd) {
    if (!is_log(fd)) return syscall(SYS_fdatasync, fd);
    usleep(3000);
    struct cached *due = cache, *next;
    if (getenv("SYNC_RETURNS_EARLY")) due = owed, owed = cache;
    for (cache = 0; due; due = next) {
        if (syscall(SYS_pwrite64, due->fd, due->bytes, due->count, due->offset) != due->count) abort();
        next = due->next;
        free(due);
    }
    return 0;
}
"""

#: The method, the path and the body of a request.
Write = tuple[str, str, dict]


def pipelined_requests(wire: Wire, token: str, writes: list[Write]) -> Iterator[tuple[int, dict | None]]:
    """Sends all requests at once, and yields the status and the JSON of each response until the connection ends."""
    headers = (f"Authorization: Bearer {token}",)
    with contextlib.suppress(OSError, AssertionError):
        wire.send(b"".join(request(method, path, json.dumps(body).encode(), headers) for method, path, body in writes))
        for _ in writes:
            response = wire.response()
            yield response.status, json.loads(response.body) if response.body else None


def pipelined_commands(wire: WebSocketWire, commands: list[dict]) -> Iterator[tuple[int, dict]]:
    """Sends all commands at once, and yields the index and the response of each until the connection ends."""
    with contextlib.suppress(OSError, AssertionError):
        wire.send(b"".join(frame_bytes(TEXT, json.dumps(command | {"ref": ref}).encode()) for ref, command in enumerate(commands)))
        for _ in commands:
            while "ref" not in (response := wire.next_message()):
                pass
            yield response["ref"], response
